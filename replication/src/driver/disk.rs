//! Tests the disk of an idle node (R15).
//!
//! Under load, the log shows when the disk is stuck. Without this test, an idle primary would notice it only when a client
//! writes, and the client would have to wait for the failover.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_engine::fs::write_atomic;
use mainstay_tasks::spawn_blocking;

use super::Driver;
use crate::core::Times;

/// The file that the test writes.
const NAME: &str = "DISKTEST";

impl Driver {
    /// Since when a test of the disk has been running.
    pub(super) fn disk_tested_since(&self) -> Option<Duration> {
        *self.disk_tested_since.lock()
    }

    fn set_disk_tested_since(&self, since: Option<Duration>) {
        *self.disk_tested_since.lock() = since;
    }

    /// Replaces an empty file whenever the log has not grown for a while.
    pub(super) async fn test_disk(self: Arc<Self>) {
        let mut before = Lsn::MAX;
        loop {
            tokio::time::sleep(Times::SITE.timeout).await;
            let last = self.last().lsn;
            if std::mem::replace(&mut before, last) != last {
                continue;
            }
            self.set_disk_tested_since(Some(self.now()));
            let this = Arc::clone(&self);
            let test = spawn_blocking(move || write_atomic(&*this.env.fs, &this.settings.dir, NAME, b""));
            // A disk that reports an error is not stuck. The next write to the log decides what the error means.
            if let Ok(Err(e)) = test.await {
                tracing::debug!(error = %e, "the test of the disk failed");
            }
            self.set_disk_tested_since(None);
        }
    }
}
