//! Mode `async`: publishes how far writes are acknowledged and replicated, and what is needed to tell what a failover has lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::log::CutTail;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Lsn};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::freshness::Freshness;
use super::{Driver, Hello};
use crate::core::{Core, Failover, LogEnd};
use crate::rule::{DiskId, MEMBERS_MAX};

/// What other tasks may know without the core's lock.
#[derive(Debug, Default)]
pub(super) struct Published {
    acknowledged: Watermark,
    holds_writes: watch::Sender<bool>,
    /// How old the data of a primary is while it has not applied all acknowledged writes.
    freshness: Mutex<Freshness>,
    replicated: Watermark,
    /// The epoch that this node leads or has led last, and the failover that began it.
    failover: Mutex<Option<(Epoch, Failover)>>,
    /// For each member, the end of its log when it first said hello to this node as the primary of an epoch.
    log_ends: Mutex<(Epoch, BTreeMap<DiskId, LogEnd>)>,
    cut: watch::Sender<Option<CutTail>>,
    /// Whether the end of the local log may have been acknowledged although it is not committed.
    may_be_acknowledged: AtomicBool,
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
    pub fn failover(&self) -> Option<(Epoch, Failover)> {
        *self.early_acks.failover.lock()
    }

    /// Where the log of a member ended when it first connected to this node as the primary of `epoch`.
    #[must_use]
    pub fn log_end_of(&self, disk: DiskId, epoch: Epoch) -> Option<LogEnd> {
        let ends = self.early_acks.log_ends.lock();
        ends.1.get(&disk).copied().filter(|_| ends.0 == epoch)
    }

    /// The newest records that this node has cut although they may have been acknowledged.
    #[must_use]
    pub fn lost_tail(&self) -> watch::Receiver<Option<CutTail>> {
        self.early_acks.cut.subscribe()
    }

    /// Publishes how far the core has acknowledged writes. Runs after every event.
    pub(super) fn publish_acknowledged(&self, core: &Core) {
        let new = core.acknowledged();
        set(&self.early_acks.acknowledged, new.lsn);
        set(&self.early_acks.replicated, core.replicated());
        if self.holds_writes() != new.holds_writes {
            self.early_acks.holds_writes.send_replace(new.holds_writes);
        }
    }

    /// Publishes what changes less often.
    pub(super) fn publish_early_acks(&self, core: &Core) {
        if core.acknowledges_early() {
            self.early_acks.may_be_acknowledged.store(true, Ordering::Relaxed);
            if let Some(store) = self.store().filter(|_| core.leads().is_some()) {
                let proved = core.leadership().proved.min(self.now());
                let mut freshness = self.early_acks.freshness.lock();
                freshness.learn(proved, core.acknowledged().lsn, store.applied().get());
            }
        }
        if let Some(failover) = core.leads().zip(core.failover()) {
            *self.early_acks.failover.lock() = Some(failover);
        }
    }

    /// On a primary: returns a time before which every acknowledged write is applied, or zero if it knows none.
    pub(super) fn applied_until(&self, applied: Lsn) -> Duration {
        if applied >= self.acknowledged().get() {
            return Duration::MAX;
        }
        self.early_acks.freshness.lock().current_at(applied).unwrap_or_default()
    }

    /// Notes where the log of a member ends, before it cuts anything.
    pub(super) fn note_log_end(&self, hello: &Hello) {
        let mut ends = self.early_acks.log_ends.lock();
        if ends.0 < hello.epoch || ends.1.len() > MEMBERS_MAX {
            *ends = (hello.epoch, BTreeMap::new());
        }
        ends.1.entry(hello.from.disk).or_insert(LogEnd { epoch: hello.last.epoch, lsn: hello.last.lsn });
    }

    /// Whether records at the end of the local log may have been acknowledged although they are not committed.
    pub(super) fn tail_may_be_acknowledged(&self) -> bool {
        self.early_acks.may_be_acknowledged.load(Ordering::Relaxed)
    }

    /// Notes that the local log is a part of the primary's. The mode in which it was written no longer matters.
    pub(super) fn note_log_matches_primary(&self) {
        let inner = self.inner();
        self.early_acks.may_be_acknowledged.store(inner.core.acknowledges_early(), Ordering::Relaxed);
    }

    /// Reports records that were cut although they may have been acknowledged.
    pub(super) fn report_lost_tail(&self, tail: CutTail) {
        self.early_acks.cut.send_replace(Some(tail));
    }
}

fn set(watermark: &Watermark, lsn: Lsn) {
    let old = watermark.get();
    if lsn < old {
        watermark.reset_after_truncation(lsn);
    } else if lsn > old {
        watermark.raise(lsn);
    }
}
