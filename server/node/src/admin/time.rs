//! The time of the cluster, compared with the clocks of its machines, and its correction.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_proto::v1;
use mainstay_replication::driver::Driver;
use mainstay_status::offset_text;
use mainstay_tasks::blocking;

use super::Node;
use crate::events::Kind;
use crate::service::{Failure, Leadership, ReadOptions, RoleChecks, count_expiring};

/// Maximum number of expiring keys that are counted.
const COUNT_MAX: usize = 1_000_000;

/// Returns how the time of the cluster relates to its machines, on a primary.
pub(super) fn status(driver: &Driver) -> Option<v1::ClusterTime> {
    Some(v1::ClusterTime { offset_ms: driver.time_offset()? / 1000, slowed: driver.store()?.is_time_slowed() })
}

impl Node {
    /// Corrects the time of the cluster. With `dry_run`, only says what that would do.
    ///
    /// # Errors
    /// This node is not the primary, or cannot read the index of expiring keys.
    pub async fn correct_time(&self, dry_run: bool) -> Result<v1::CorrectTimeResponse, Failure> {
        // A primary that was cut off knows only its own clock.
        self.service.system_view(ReadOptions::default()).await?;
        let Leadership { store, epoch, .. } = self.driver.require_primary()?;
        let read = Arc::clone(store);
        let offset_ms = status(&self.driver).ok_or_else(Failure::epoch_ended)?.offset_ms;
        let skipped = Duration::from_millis(offset_ms.min(0).unsigned_abs());
        let expiring = blocking(move || count_expiring(&read, skipped, COUNT_MAX)).await?;
        if !dry_run {
            let extension = self.service.prolong_sessions(store, epoch, skipped).await?;
            self.driver.correct_time();
            drop(extension);
            // No later primary goes back behind a committed record.
            let shared = Arc::clone(store);
            let lsn = blocking(move || shared.append(epoch, &Batch::new(), &[])).await?.lsn;
            tokio::select! {
                biased;
                () = self.driver.until_role_ends(epoch) => return Err(Failure::epoch_ended()),
                _ = store.applied().reached(lsn) => {}
            }
            self.host.events.emit(
                Kind::TimeCorrected,
                format!("an operator corrects the time of the cluster, which was {}", offset_text(offset_ms)),
            );
        }
        Ok(v1::CorrectTimeResponse { offset_ms, expiring_keys: expiring as u64, more: expiring == COUNT_MAX })
    }
}
