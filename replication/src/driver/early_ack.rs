//! Mode `async` with `max_lag`: publishes how far writes are acknowledged, and what a failover has lost.
//!
//! The core decides both. A new primary knows only the bound at first. It counts the lost records when the former primary
//! says where its log ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::log::CutTail;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Lsn};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::freshness::Freshness;
use super::{Driver, Hello};
use crate::core::{Core, Failover};

/// What the failover to this primary has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverLoss {
    /// The epoch that began with it.
    pub epoch: Epoch,
    /// The former primary and its bound.
    pub failover: Failover,
    /// Number of records that only the former primary had, once it has returned. Not all of them were acknowledged.
    pub records: Option<u64>,
}

/// What other tasks may know without the core's lock.
#[derive(Debug, Default)]
pub(super) struct Published {
    acknowledged: Watermark,
    holds_writes: watch::Sender<bool>,
    /// How old the data of a primary is while it has not applied all acknowledged writes.
    freshness: Mutex<Freshness>,
    loss: watch::Sender<Option<FailoverLoss>>,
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

    /// On a primary: what the failover to it has lost, if it may have lost anything.
    #[must_use]
    pub fn failover_loss(&self) -> watch::Receiver<Option<FailoverLoss>> {
        self.early_acks.loss.subscribe()
    }

    /// The newest records that this node has cut although they may have been acknowledged.
    #[must_use]
    pub fn lost_tail(&self) -> watch::Receiver<Option<CutTail>> {
        self.early_acks.cut.subscribe()
    }

    /// Publishes how far the core has acknowledged writes. Runs after every event.
    pub(super) fn publish_acknowledged(&self, core: &Core) {
        let new = core.acknowledged();
        let old = self.early_acks.acknowledged.get();
        if new.lsn < old {
            self.early_acks.acknowledged.reset_after_truncation(new.lsn);
        } else if new.lsn > old {
            self.early_acks.acknowledged.raise(new.lsn);
        }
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
        let loss = core.leads().zip(core.failover());
        if self.early_acks.loss.borrow().map(|l| (l.epoch, l.failover)) != loss {
            self.early_acks.loss.send_replace(loss.map(|(epoch, failover)| FailoverLoss {
                epoch,
                failover,
                records: None,
            }));
        }
    }

    /// On a primary: returns a time before which every acknowledged write is applied, or zero if it knows none.
    pub(super) fn applied_until(&self, applied: Lsn) -> Duration {
        if applied >= self.acknowledged().get() {
            return Duration::MAX;
        }
        self.early_acks.freshness.lock().current_at(applied).unwrap_or_default()
    }

    /// Counts the lost records if the former primary says hello. `epochs` are those of this log, with their first LSNs.
    pub(super) fn measure_loss(&self, hello: &Hello, epochs: &[(Epoch, Lsn)]) {
        self.early_acks.loss.send_if_modified(|loss| {
            let is_awaited = |l: &&mut FailoverLoss| l.failover.from == hello.from && l.epoch == hello.epoch;
            let Some(loss) = loss.as_mut().filter(is_awaited).filter(|l| l.records.is_none()) else { return false };
            let next = epochs.iter().find(|(epoch, _)| *epoch > hello.last.epoch);
            loss.records = next.map(|(_, start)| hello.last.lsn.0.saturating_sub(start.prev().0));
            loss.records.is_some()
        });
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
