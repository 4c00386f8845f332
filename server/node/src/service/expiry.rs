//! The primary deletes the keys that [`mainstay_engine::expiry`] finds due, several times a second. It also sweeps the indexes of
//! expiry and leases.
//!
//! Each of these loops needs a task of its own. They block their task while they read, and no delete may wait for the reads of others.

use std::sync::Arc;
use std::time::Duration;

use crate::service::Leadership;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::expiry::{Expiry, INDEX, IndexSweep, SCANS_PER_PASS, index_key, indexed_key};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, KeyRange, Lsn, Result};
use mainstay_replication::driver::Driver;
use mainstay_tasks::{block_in_place, periodic};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::RoleChecks;
use super::read::commit_time;
use super::stamps::mark_expired;
use super::system_keys::SystemKey;

/// Time between two scans of the index.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// The background work that removes expired keys and stale index entries.
#[derive(Debug)]
pub(super) struct ExpiryWorker {
    driver: Arc<Driver>,
    /// Is notified when keys are due whose deletes must read the disk.
    due_on_disk: Notify,
}

impl ExpiryWorker {
    pub(super) fn new(driver: Arc<Driver>) -> Self {
        Self { driver, due_on_disk: Notify::new() }
    }

    /// Deletes the expired keys that are in memory whenever this node is the primary, until `end` is canceled.
    pub(super) async fn delete_in_memory(&self, end: CancellationToken) {
        let mut expiry = Expiry::in_memory();
        let mut failures = 0;
        let mut skipped_at = None;
        while end.run_until_cancelled(periodic::wait(SCAN_INTERVAL)).await.is_some() {
            self.delete_due(&mut expiry, &mut failures, &end).await;
            if !expiry.take_skipped() {
                skipped_at = None;
                continue;
            }
            self.due_on_disk.notify_one();
            // If their deletes are late, reads must not be the first to notice. A long scan would have to start again.
            if let Some(time) = skipped_at.replace(self.driver.cluster_time()) {
                end.run_until_cancelled(commit_time(&self.driver, time)).await;
            }
        }
    }

    /// Deletes the keys that [`Self::delete_in_memory`] has skipped, until `end` is canceled.
    pub(super) async fn delete_on_disk(&self, end: CancellationToken) {
        let mut expiry = Expiry::default();
        let mut failures = 0;
        loop {
            tokio::select! {
                biased;
                () = end.cancelled() => return,
                () = periodic::wait(SCAN_INTERVAL * SCANS_PER_PASS) => expiry = Expiry::default(),
                () = periodic::wait(SCAN_INTERVAL), if failures > 0 => {}
                () = self.due_on_disk.notified() => {}
            }
            self.delete_due(&mut expiry, &mut failures, &end).await;
        }
    }

    /// Removes stale entries from the indexes whenever this node is the primary, until `end` is canceled.
    pub(super) async fn sweep_indexes(&self, end: CancellationToken) {
        let mut sweeps = [SystemKey::Expiry, SystemKey::LeaseKey].map(|kind| IndexSweep::new(kind as u8));
        while end.run_until_cancelled(periodic::wait(SCAN_INTERVAL)).await.is_some() {
            let Ok(Leadership { store, epoch, .. }) = self.driver.require_primary() else { continue };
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

    /// Deletes what is due if this node is the primary. `failures` counts the calls in a row that have failed.
    async fn delete_due(&self, expiry: &mut Expiry, failures: &mut u32, end: &CancellationToken) {
        let deleted = match self.driver.require_primary() {
            Ok(Leadership { store, epoch, .. }) => tokio::select! {
                deleted = delete_all_due(store, epoch, expiry) => deleted,
                () = self.driver.until_role_ends(epoch) => Ok(()),
                () = end.cancelled() => Ok(()),
            },
            Err(_) => Ok(()),
        };
        *failures = if deleted.is_ok() { 0 } else { failures.saturating_add(1) };
        // A single failure is normal when another node becomes the primary.
        if let Err(e) = deleted
            && *failures == 2
        {
            tracing::warn!(error = %e, "cannot delete expired keys; trying again until it succeeds");
        }
    }
}

/// Counts the keys that expire if the time moves forward by `skipped`, up to `max`. Reads from the disk.
pub(crate) fn count_expiring(store: &Store, skipped: Duration, max: usize) -> Result<usize> {
    let view = store.view();
    let now = store.time().0;
    let then = now.saturating_add(u64::try_from(skipped.as_micros()).unwrap_or(u64::MAX));
    let mut count = 0;
    for entry in
        view.scan(Keyspace::SYSTEM, KeyRange::between(&index_key(INDEX, now, b""), &index_key(INDEX, then, b"")), false)
    {
        let entry = entry?;
        count += usize::from(!view.changed_after(entry.lsn, Keyspace::USER, &indexed_key(&entry)?)?);
        if count == max {
            break;
        }
    }
    Ok(count)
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

#[cfg(test)]
mod tests {
    use mainstay_engine::tree::View;

    use super::*;
    use crate::service::testing::{HOT, TestService, soon, until_held};
    use crate::service::{Operation, ReadOptions};

    const HOUR: Duration = Duration::from_secs(3600);

    async fn until_deleted(store: &Store, key: &str) {
        let is_stored = |view: &View| view.with_expired().get(Keyspace::USER, key.as_bytes()).unwrap().is_some();
        let mut view = store.view();
        while is_stored(&view) {
            soon(key, store.applied().reached(view.lsn().next())).await.unwrap();
            view = store.view();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn leases_and_keys_in_memory_end_while_others_wait_for_the_disk() {
        let node = TestService::start().await;
        let service = &node.service;
        let store = node.driver.store().unwrap();
        let cold_lease = service.ensure_lease(0, Duration::from_secs(1), None).await.unwrap().id;
        let renewed = service.ensure_lease(0, HOUR, None).await.unwrap().id;
        let cold_keys = ["a/expiring", "a/leased/1", "a/leased/2"];
        let puts = [
            Operation::Put(cold_keys[0].as_bytes(), &[7; 300], Some(HOUR)),
            Operation::PutLeased(cold_keys[1].as_bytes(), &[7; 300], cold_lease),
            Operation::PutLeased(cold_keys[2].as_bytes(), &[7; 300], cold_lease),
        ];
        node.write(puts).await.unwrap().unwrap();
        store.tree().flush_all().unwrap();
        let lock = service.ensure_lease(0, Duration::from_secs(1), None).await.unwrap().id;
        let puts = [Operation::PutLeased(b"lock", b"", lock), Operation::Put(HOT.as_bytes(), b"", Some(HOUR))];
        node.write(puts).await.unwrap().unwrap();
        // This loads what the work needs, except for the blocks of the cold keys.
        service.get(&["a/leased/0"], ReadOptions::default()).await.unwrap();
        for entry in store.view().scan(Keyspace::SYSTEM, KeyRange::all(), false) {
            store.get(Keyspace::SYSTEM, &entry.unwrap().key).unwrap();
        }

        let end = CancellationToken::new();
        let _stop = end.clone().drop_guard();
        tokio::spawn(service.clone().delete_expired_keys(end.clone()));
        // That task skips the keys that have expired before its first scan.
        soon("the first scan", service.expiry.due_on_disk.notified()).await;
        let stall = node.fs.stall_reads();
        node.skip_time(2 * HOUR);
        tokio::spawn(service.clone().delete_expired_keys_on_disk(end.clone()));
        tokio::spawn(service.clone().end_due_leases(end));
        // The keys of a lease are read side by side.
        until_held(&stall, cold_keys.len()).await;
        until_deleted(store, "lock").await;
        until_deleted(store, HOT).await;
        soon("a renewal", service.keep_lease_alive(renewed)).await.unwrap();
        drop(stall);
        for key in cold_keys {
            until_deleted(store, key).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_primary_commits_the_expiry_of_a_key_whose_delete_is_late() {
        let node = TestService::start().await;
        let store = node.driver.store().unwrap();
        let written = node.write([Operation::Put(b"token", &[7; 300], Some(HOUR))]).await.unwrap().unwrap();
        store.tree().flush_all().unwrap();
        node.skip_time(2 * HOUR);
        let end = CancellationToken::new();
        let _stop = end.clone().drop_guard();
        tokio::spawn(node.service.clone().delete_expired_keys(end));
        soon("a record", store.applied().reached(written.position.lsn.next())).await.unwrap();
        assert!(store.view().get(Keyspace::USER, b"token").unwrap().is_none());
        assert!(store.view().with_expired().get(Keyspace::USER, b"token").unwrap().is_some());
    }
}
