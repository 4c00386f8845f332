//! Measures how long syncs take (R41), and tests the disk of an idle node (R15).
//!
//! Under load, the log shows when the disk is stuck. Without this test, an idle primary would notice it only when a client
//! writes, and the client would have to wait for the failover.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_engine::fs::write_atomic;
use mainstay_engine::log::LogStats;
use mainstay_tasks::spawn_blocking;

use super::Driver;
use crate::core::Times;

/// The file that the test writes.
const NAME: &str = "DISKTEST";
/// The test syncs the file and its directory.
const SYNCS_OF_TEST: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskTimes {
    /// Since when a test has been running.
    pub(super) tested_since: Option<Duration>,
    /// The mean time of a sync in the last two measurements.
    samples: [Duration; 2],
}

impl DiskTimes {
    /// One slow sync, or a pause of the process, does not make a slow disk.
    pub(super) fn sync_time(&self) -> Duration {
        self.samples[0].min(self.samples[1])
    }

    const fn add(&mut self, sample: Duration) {
        self.samples = [self.samples[1], sample];
    }
}

impl Driver {
    /// How long syncs have taken lately; zero until that is measured.
    #[must_use]
    pub fn sync_time(&self) -> Duration {
        self.disk.lock().sync_time()
    }

    /// Measures the syncs of the log, or those of a test if the log has not grown for a while.
    pub(super) async fn watch_disk(self: Arc<Self>) {
        let (mut last, mut stats) = (Lsn::MAX, LogStats::default());
        loop {
            tokio::time::sleep(Times::SITE.timeout).await;
            let before = std::mem::replace(&mut stats, self.store().map(|s| s.log().stats()).unwrap_or_default());
            let total_us = stats.sync_latency.total_us - before.sync_latency.total_us;
            if let Some(mean_us) = total_us.checked_div(stats.syncs - before.syncs) {
                self.disk.lock().add(Duration::from_micros(mean_us));
            }
            if std::mem::replace(&mut last, self.last().lsn) == last {
                self.test_disk().await;
            }
        }
    }

    /// Replaces an empty file.
    async fn test_disk(self: &Arc<Self>) {
        let (this, began) = (Arc::clone(self), self.now());
        self.disk.lock().tested_since = Some(began);
        match spawn_blocking(move || write_atomic(&*this.env.fs, &this.settings.dir, NAME, b"")).await {
            Ok(Ok(())) => self.disk.lock().add(self.now().saturating_sub(began) / SYNCS_OF_TEST),
            // A disk that reports an error is not stuck. The next write to the log decides what the error means.
            Ok(Err(e)) => tracing::debug!(error = %e, "the test of the disk failed"),
            Err(_) => {}
        }
        self.disk.lock().tested_since = None;
    }
}
