//! Ends the leases that were not kept alive.
//!
//! A waiting client needs the end of a lease on time. So each lease that is due ends by itself, and whatever it must read from a disk
//! or a bucket is read on other threads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mainstay_engine::Epoch;
use mainstay_engine::batch::Batch;
use mainstay_engine::expiry::SCANS_PER_PASS;
use mainstay_engine::store::{Newest, Store, Transacted, WriteId};
use mainstay_engine::table::{Overrun, ReadBudget};
use mainstay_tasks::{block_in_place, blocking, periodic};
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::stored;
use super::timers::DueLease;
use crate::service::expiry::SCAN_INTERVAL;
use crate::service::read::ON_WORKER;
use crate::service::write::{FetchPool, attempt_within, decide_and_append};
use crate::service::{Failure, Leadership, RoleChecks, Service};

/// Maximum number of leases that the primary ends from memory before it waits for their records to commit.
const ENDS_AT_ONCE: usize = 64;

/// A record that ends a lease. The result says whether all its keys are deleted.
type EndRecord = Transacted<Result<bool, Failure>>;

/// What the ends of leases share during one epoch.
pub(super) struct LeaseEnder<'a> {
    service: &'a Service,
    store: &'a Arc<Store>,
    epoch: Epoch,
    turns: Semaphore,
    /// Not that of the clients' writes, which may all be waiting for the disk.
    fetch_pool: FetchPool,
    has_warned: AtomicBool,
}

/// Ends leases that were not kept alive, whenever this node is the primary, until `end` is canceled.
pub(in crate::service) async fn end_due_leases(service: &Service, end: CancellationToken) {
    while end.run_until_cancelled(periodic::wait(SCAN_INTERVAL)).await.is_some() {
        let Ok(Leadership { store, epoch, epoch_start: start }) = service.driver.require_primary() else { continue };
        if store.applied().get() < start {
            // The store may not have all leases yet.
            continue;
        }
        let ender = LeaseEnder::new(service, store, epoch);
        tokio::select! {
            biased;
            () = end.cancelled() => {}
            () = service.driver.until_role_ends(epoch) => {}
            () = ender.keep_starting_timers() => {}
            () = ender.keep_ending() => {}
        }
    }
}

fn append_end(service: &Service, epoch: Epoch, DueLease { id, granted }: DueLease) -> Result<EndRecord, Failure> {
    let end = |newest: &Newest, batch: &mut Batch| Ok(stored::end(newest.view(), batch, id, granted)?);
    decide_and_append(&service.stamps, service.driver.require_store()?, epoch, WriteId::default(), end)
}

impl<'a> LeaseEnder<'a> {
    pub(super) fn new(service: &'a Service, store: &'a Arc<Store>, epoch: Epoch) -> Self {
        let turns = Semaphore::new(ENDS_AT_ONCE);
        Self { service, store, epoch, turns, fetch_pool: FetchPool::default(), has_warned: AtomicBool::new(false) }
    }

    /// Repeats the search for leases from time to time, to find those whose grant was not acknowledged.
    async fn keep_starting_timers(&self) {
        let epoch = self.epoch;
        let start = || {
            let service = self.service.clone();
            blocking(move || service.leases.start_timers(epoch))
        };
        loop {
            self.until_success(start).await;
            sleep(SCAN_INTERVAL * SCANS_PER_PASS).await;
        }
    }

    async fn keep_ending(&self) {
        let mut begun = BTreeSet::new();
        let mut ending = FuturesUnordered::new();
        let mut next_scan = periodic::next(SCAN_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_scan) => next_scan = periodic::next(SCAN_INTERVAL),
                Some(lease) = ending.next() => {
                    begun.remove(&lease);
                    continue;
                }
            }
            if begun.is_empty() {
                self.has_warned.store(false, Ordering::Relaxed);
            }
            let now = self.service.driver.now();
            let Ok(due) = self.service.leases.timers(self.epoch).map(|mut timers| timers.due(now)) else { return };
            for lease in due.into_iter().filter(|lease| begun.insert(*lease)) {
                ending.push(async move {
                    self.until_success(|| self.end(lease)).await;
                    lease
                });
            }
        }
    }

    async fn until_success<F: Future<Output = Result<(), Failure>>>(&self, work: impl Fn() -> F) {
        let mut has_failed = false;
        while let Err(e) = work().await {
            // A single failure is normal when another node becomes the primary.
            if std::mem::replace(&mut has_failed, true) && !self.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(error = %e, "cannot end leases; trying again until it succeeds");
            }
            periodic::wait(SCAN_INTERVAL).await;
        }
    }

    /// Writes the records that end a lease. The leases take turns, so one with many keys does not delay others.
    pub(super) async fn end(&self, lease: DueLease) -> Result<(), Failure> {
        loop {
            let turn = self.turns.acquire().await;
            let record = match self.append_from_memory(lease) {
                Ok(record) => record?,
                Err(_) => {
                    drop(turn);
                    Box::pin(self.append_from_disk(lease)).await?
                }
            };
            self.store.applied().reached(record.depends_on).await.map_err(|_| Failure::epoch_ended())?;
            if record.result? {
                self.service.leases.timers(self.epoch)?.remove(lease.id, lease.granted);
                return Ok(());
            }
        }
    }

    fn append_from_memory(&self, lease: DueLease) -> Result<Result<EndRecord, Failure>, Overrun> {
        let append = |budget| attempt_within(budget, || append_end(self.service, self.epoch, lease));
        match append(ON_WORKER) {
            Err(Overrun::Steps) => block_in_place(|| append(ReadBudget::in_memory(u64::MAX))),
            result => result,
        }
    }

    async fn append_from_disk(&self, lease: DueLease) -> Result<EndRecord, Failure> {
        let view = self.store.view();
        let keys = self.fetch_pool.on_thread(move || stored::next_keys_to_end(&view, lease.id)).await??;
        let service = self.service.clone();
        let epoch = self.epoch;
        let append = move || append_end(&service, epoch, lease);
        self.fetch_pool.on_thread_with(self.store.view(), &keys, append).await?
    }
}
