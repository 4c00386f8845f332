//! The primary deletes the keys that [`mainstay_engine::expiry`] finds due, several times a second. It also sweeps the indexes of
//! expiry and leases.

use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::expiry::{Expiry, INDEX, IndexSweep, index_key, indexed_key};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn, Result};
use mainstay_tasks::block_in_place;
use tokio_util::sync::CancellationToken;

use super::stamps::mark_expired;
use super::system_keys::SystemKey;
use super::{RoleChecks, Service};

/// Time between two scans of the index.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_millis(250);

impl Service {
    /// Deletes expired keys and the keys of leases that have ended, whenever this node is the primary, until `end` is canceled.
    pub async fn delete_expired_keys(self, end: CancellationToken) {
        tokio::select! {
            () = end.cancelled() => {}
            () = self.scan_index() => {}
            () = self.end_due_leases() => {}
        }
    }

    /// Removes stale entries from the indexes whenever this node is the primary, until `end` is canceled. It may wait long for the
    /// disk, so it must not share a task with [`Self::delete_expired_keys`].
    pub async fn sweep_indexes(self, end: CancellationToken) {
        let mut sweeps = [SystemKey::Expiry, SystemKey::LeaseKey].map(|kind| IndexSweep::new(kind as u8));
        while end.run_until_cancelled(mainstay_tasks::periodic::wait(SCAN_INTERVAL)).await.is_some() {
            let Ok((store, epoch, _)) = self.driver.require_primary() else { continue };
            tokio::select! {
                biased;
                () = end.cancelled() => {}
                () = self.driver.until_role_ends(epoch) => {}
                () = self.sweep_while_due(store, epoch, &mut sweeps) => {}
            }
        }
    }

    async fn sweep_while_due(&self, store: &Store, epoch: Epoch, sweeps: &mut [IndexSweep]) {
        // The next step runs while the record of this one commits.
        let mut previous = Lsn::ZERO;
        // The next primary must be able to catch up.
        while !self.driver.role().borrow().is_handing_over
            && let Some(sweep) = sweeps.iter_mut().find(|sweep| sweep.is_due(store))
        {
            // After an error, the store has noted any damage, and later writes cause another sweep.
            if let Ok(Some(last)) = block_in_place(|| sweep.step(store, epoch))
                && store.applied().reached(std::mem::replace(&mut previous, last)).await.is_err()
            {
                // The store is closing.
                return;
            }
            // The indexes take turns.
            sweeps.rotate_left(1);
            tokio::task::yield_now().await;
        }
    }

    /// Counts the keys that expire if the time moves forward by `skipped`, up to `max`. Reads from the disk.
    pub(crate) fn count_expiring(store: &Store, skipped: Duration, max: usize) -> Result<usize> {
        let view = store.view();
        let now = store.time().0;
        let then = now.saturating_add(u64::try_from(skipped.as_micros()).unwrap_or(u64::MAX));
        let mut count = 0;
        for entry in view.scan(Keyspace::SYSTEM, &index_key(INDEX, now, b""), &index_key(INDEX, then, b""), false) {
            let entry = entry?;
            count += usize::from(!view.changed_after(entry.lsn, Keyspace::USER, &indexed_key(&entry)?)?);
            if count == max {
                break;
            }
        }
        Ok(count)
    }

    async fn scan_index(&self) {
        let mut expiry = Expiry::default();
        let mut failures = 0u32;
        loop {
            mainstay_tasks::periodic::wait(SCAN_INTERVAL).await;
            let Ok((store, epoch, _)) = self.driver.require_primary() else { continue };
            let deleted = tokio::select! {
                deleted = delete_all_due(store, epoch, &mut expiry) => deleted,
                () = self.driver.until_role_ends(epoch) => Ok(()),
            };
            failures = if deleted.is_ok() { 0 } else { failures.saturating_add(1) };
            // A single failure is normal when another node becomes the primary.
            if let (Err(e), 2) = (deleted, failures) {
                tracing::warn!(error = %e, "cannot delete expired keys; trying again until it succeeds");
            }
        }
    }
}

async fn delete_all_due(store: &Store, epoch: Epoch, expiry: &mut Expiry) -> Result<()> {
    while let Some(last) = block_in_place(|| expiry.delete_due(store, epoch, &mark_expired))? {
        if store.applied().reached(last).await.is_err() {
            // The store is closing.
            break;
        }
    }
    Ok(())
}
