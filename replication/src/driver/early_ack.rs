//! Mode `async`: publishes how far writes are acknowledged and replicated, and what is needed to tell what a failover has lost.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_engine::clock::Clock;
use mainstay_engine::log::CutTail;
use mainstay_engine::record::Kind;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Lsn, Result};
use mainstay_tasks::blocking;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::freshness::Freshness;
use super::{Driver, EPOCHS_MAX, Hello};
use crate::core::{Core, PrimaryDurable, UnplannedFailover};
use crate::rule::{DiskId, MEMBERS_MAX};

/// A failover to this node that may have lost acknowledged writes.
#[derive(Clone, Copy, Debug)]
pub struct EpochFailover {
    /// The epoch that began with it.
    pub epoch: Epoch,
    /// What this node knows about it.
    pub failover: UnplannedFailover,
}

/// The acknowledgement state that other tasks can read without the core's lock.
#[derive(Debug, Default)]
pub(super) struct SharedAckState {
    acknowledged: Watermark,
    holds_writes: watch::Sender<bool>,
    /// How old the data of a primary is while it has not applied all acknowledged writes.
    freshness: Freshness,
    replicated: Watermark,
    /// The epoch that this node leads or has led last, and the failover that began it.
    failover: Mutex<Option<EpochFailover>>,
    /// The last primary that this node had heard before it led, and the last record on its disk.
    predecessor: Mutex<Option<PrimaryDurable>>,
    first_hellos: Mutex<FirstHellos>,
    cut: watch::Sender<Option<CutTail>>,
    /// Whether the end of the local log may have been acknowledged although it is not committed.
    may_be_acknowledged: AtomicBool,
}

/// The first hello of each member to this node as the primary of `epoch`.
#[derive(Debug, Default)]
struct FirstHellos {
    epoch: Epoch,
    by_disk: BTreeMap<DiskId, Hello>,
}

impl SharedAckState {
    /// Publishes how far the core has acknowledged writes. Runs after every event.
    pub(super) fn publish_watermarks(&self, core: &Core) {
        let new = core.acknowledged();
        set(&self.acknowledged, new.lsn);
        set(&self.replicated, core.replicated());
        if *self.holds_writes.borrow() != new.holds_writes {
            self.holds_writes.send_replace(new.holds_writes);
        }
    }

    /// Publishes the acknowledgement state that changes rarely, such as freshness and the last failover.
    pub(super) fn publish(&self, core: &Core, store: Option<&Arc<Store>>, clock: &dyn Clock) {
        if core.acknowledges_early() {
            self.may_be_acknowledged.store(true, Ordering::Relaxed);
            if let Some(store) = store.filter(|_| core.leads().is_some()) {
                let proved = core.leadership().proved.min(clock.monotonic());
                self.freshness.learn(proved, core.acknowledged().lsn, store.applied().get());
            }
        }
        if core.leads().is_some() {
            *self.predecessor.lock() = core.last_primary();
        }
        if let Some(epoch) = core.leads()
            && let Some(failover) = core.failover()
        {
            *self.failover.lock() = Some(EpochFailover { epoch, failover });
        }
    }

    /// On a primary: returns a time up to `latest` before which every acknowledged write is applied, or zero if it knows none.
    pub(super) fn applied_until(&self, applied: Lsn, latest: Duration) -> Duration {
        if applied >= self.acknowledged.get() {
            return latest;
        }
        self.freshness.current_at(applied).unwrap_or_default().min(latest)
    }

    /// Notes where the log of a member ends, before it cuts anything.
    pub(super) fn note_log_end(&self, hello: &Hello) {
        let mut hellos = self.first_hellos.lock();
        if hellos.epoch < hello.epoch || hellos.by_disk.len() > MEMBERS_MAX {
            *hellos = FirstHellos { epoch: hello.epoch, by_disk: BTreeMap::new() };
        }
        hellos.by_disk.entry(hello.from.disk).or_insert_with(|| hello.clone());
    }

    /// Returns [`Hello::fillers`]. The first commit of an epoch includes its fillers, so there are none after that. If the log
    /// cannot be read, they count as lost writes.
    pub(super) async fn uncommitted_fillers(&self, store: &Arc<Store>) -> Vec<Range<Lsn>> {
        if !self.tail_may_be_acknowledged() || store.tree().applied().epoch == store.log().last().epoch {
            return Vec::new();
        }
        let store = Arc::clone(store);
        blocking(move || find_fillers(&store)).await.unwrap_or_default()
    }

    /// Whether records at the end of the local log may have been acknowledged although they are not committed.
    pub(super) fn tail_may_be_acknowledged(&self) -> bool {
        self.may_be_acknowledged.load(Ordering::Relaxed)
    }

    /// Notes that the local log is a part of the primary's. The mode in which it was written no longer matters.
    pub(super) fn note_log_matches_primary(&self, core: &Core) {
        self.may_be_acknowledged.store(core.acknowledges_early(), Ordering::Relaxed);
    }

    /// Reports records that were cut although they may have been acknowledged.
    pub(super) fn report_lost_tail(&self, tail: CutTail) {
        self.cut.send_replace(Some(tail));
    }
}

impl Driver {
    /// On a primary with `max_lag`: writes up to here may be acknowledged before their commit. It returns to zero when the
    /// node stops leading.
    #[must_use]
    pub const fn acknowledged(&self) -> &Watermark {
        &self.early_acks.acknowledged
    }

    /// Whether new writes have to wait, because the replicas are `max_lag` behind.
    #[must_use]
    pub fn holds_writes(&self) -> bool {
        *self.early_acks.holds_writes.borrow()
    }

    /// Waits until [`Driver::holds_writes`] is false.
    pub async fn until_writes_are_free(&self) {
        // The sender is never dropped before this.
        let _ = self.early_acks.holds_writes.subscribe().wait_for(|holds| !holds).await;
    }

    /// On a primary: a record up to here survives a failover once it is committed. It returns to zero when the node stops leading.
    #[must_use]
    pub const fn replicated(&self) -> &Watermark {
        &self.early_acks.replicated
    }

    /// The last failover to this node that may have lost acknowledged writes, and the epoch that began with it.
    #[must_use]
    pub fn failover(&self) -> Option<EpochFailover> {
        *self.early_acks.failover.lock()
    }

    /// The last primary that this node had heard before it became the primary itself, and the last record that was on its disk then.
    #[must_use]
    pub fn predecessor(&self) -> Option<PrimaryDurable> {
        *self.early_acks.predecessor.lock()
    }

    /// What a member said about its log when it first connected to this node as the primary of `epoch`.
    #[must_use]
    pub fn first_hello_of(&self, disk: DiskId, epoch: Epoch) -> Option<Hello> {
        let hellos = self.early_acks.first_hellos.lock();
        hellos.by_disk.get(&disk).filter(|_| hellos.epoch == epoch).cloned()
    }

    /// The newest records that this node has cut although they may have been acknowledged.
    #[must_use]
    pub fn lost_tail(&self) -> watch::Receiver<Option<CutTail>> {
        self.early_acks.cut.subscribe()
    }
}

fn find_fillers(store: &Store) -> Result<Vec<Range<Lsn>>> {
    let mut runs = Vec::<Range<Lsn>>::new();
    let mut empty = Vec::new();
    Batch::new().encode(&mut empty);
    let mut reader = store.log().reader(store.committed().get().next())?;
    while let Some(chunk) = reader.next(Lsn::MAX, 1 << 20)? {
        for record in chunk.records() {
            let record = record?;
            let lsn = record.header.lsn;
            match runs.last_mut() {
                _ if record.header.kind == Kind::Batch && record.body != empty => {}
                Some(run) if run.end == lsn => run.end = lsn.next(),
                _ => runs.push(lsn..lsn.next()),
            }
        }
        runs.truncate(EPOCHS_MAX);
    }
    Ok(runs)
}

fn set(watermark: &Watermark, lsn: Lsn) {
    let old = watermark.get();
    if lsn < old {
        watermark.reset_after_truncation(lsn);
    } else if lsn > old {
        watermark.raise(lsn);
    }
}
