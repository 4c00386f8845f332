//! What this process knows about the acknowledgements that it gave as a primary.
//!
//! The log cannot say that: a write may be acknowledged before its commit, or long after its timestamp. Nothing here is stored, so a
//! write of another process counts as acknowledged from its timestamp on. A later time would understate the risk \[I16\].

use std::collections::VecDeque;

use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use mainstay_replication::driver::{Driver, RoleName, RoleView};
use parking_lot::Mutex;

use super::EpochLsn;
use crate::service::RoleChecks;

const EPOCHS_MAX: usize = 16;
const SAMPLES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct AckHistory {
    /// The last epochs that this process has led, the newest one first. Some may have committed nothing.
    roles: Mutex<VecDeque<RoleView>>,
    early: Mutex<EarlyAcks>,
    /// In ascending order.
    samples: Mutex<VecDeque<AckSample>>,
}

/// At `time`, no record after `last` was acknowledged yet.
#[derive(Debug)]
struct AckSample {
    last: Lsn,
    time: CommitTs,
}

/// Acknowledgements before the commit, with the level `local` or within `max_lag`.
#[derive(Debug, Default)]
struct EarlyAcks {
    last: EpochLsn,
    has_ended: bool,
}

/// The time in which acknowledged writes were at risk that a failover has then lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostAcks {
    /// The earliest time at which one of them can have been acknowledged.
    pub(crate) since: CommitTs,
    /// When the epoch began that lacks them.
    pub(crate) until: CommitTs,
}

impl AckHistory {
    /// Notes each epoch that this node leads, until the future is dropped.
    pub(crate) async fn note_epochs(&self, driver: &Driver) {
        let mut roles = driver.role();
        while let Ok(view) = roles.wait_for(|view| view.role == RoleName::Primary).await.map(|view| view.clone()) {
            self.roles.lock().truncate(EPOCHS_MAX);
            self.roles.lock().push_front(view.clone());
            driver.until_role_ends(view.epoch).await;
        }
    }

    /// The roles in which this process has led, the newest one first.
    pub(crate) fn roles(&self, driver: &Driver) -> Vec<RoleView> {
        let now = Some(driver.role().borrow().clone()).filter(|now| now.role == RoleName::Primary);
        now.into_iter().chain(self.roles.lock().clone()).collect()
    }

    /// Whether this process was the primary of an epoch.
    pub(crate) fn has_led(&self, epoch: Epoch) -> bool {
        self.roles.lock().iter().any(|role| role.epoch == epoch)
    }

    /// Whether a client may have an acknowledgement for a write that was never committed.
    pub(crate) fn may_have_acknowledged(&self, write: Position) -> bool {
        !self.has_led(write.epoch) || (EpochLsn { epoch: write.epoch, lsn: write.lsn }) <= self.early.lock().last
    }

    /// Notes that an uncommitted write is about to be acknowledged. Returns false if it must not be.
    pub(super) fn allow_early(&self, epoch: Epoch, lsn: Lsn) -> bool {
        let mut early = self.early.lock();
        if !early.has_ended {
            early.last = early.last.max(EpochLsn { epoch, lsn });
        }
        !early.has_ended
    }

    /// Forbids further acknowledgements before the commit, because the node is about to stop committing.
    pub(crate) fn end_early(&self) {
        self.early.lock().has_ended = true;
    }

    /// The last record that is committed, or that this process has acknowledged.
    pub(crate) fn last(&self, store: &Store) -> Lsn {
        self.last_early(store).min(store.appended().get()).max(store.committed().get())
    }

    /// The last write that was acknowledged before its commit, until the first commit of a later epoch includes or removes it.
    fn last_early(&self, store: &Store) -> Lsn {
        let EpochLsn { epoch, lsn } = self.early.lock().last;
        if store.tree().applied().epoch > epoch { Lsn::ZERO } else { lsn }
    }

    /// Says when writes were at risk that this node has acknowledged, if a later epoch has removed them.
    pub(crate) fn lost(&self, store: &Store) -> Option<LostAcks> {
        let EpochLsn { epoch, lsn } = self.early.lock().last;
        let later = store.tree().epoch_history().into_iter().find(|later| later.epoch > epoch)?;
        if later.lsn > lsn {
            return None;
        }
        Some(LostAcks { since: self.unacknowledged_at(later.lsn)?, until: later.ts })
    }

    /// Samples the last acknowledged LSN together with the current time. Call it regularly.
    pub(crate) fn sample(&self, store: &Store) {
        let time = store.time();
        let last = self.last_early(store).max(store.committed().get());
        let mut samples = self.samples.lock();
        while samples.back().is_some_and(|sample| sample.last >= last) {
            samples.pop_back();
        }
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(AckSample { last, time });
    }

    /// Returns a time before which neither this write nor a later one was acknowledged.
    pub(crate) fn earliest(&self, store: &Store, write: Position) -> CommitTs {
        // Any later primary may have acknowledged a retry of the write.
        let later: Vec<_> =
            store.tree().epoch_history().iter().map(|start| start.epoch).filter(|e| *e > write.epoch).collect();
        if !self.has_led(write.epoch) || !later.iter().all(|epoch| self.has_led(*epoch)) {
            return write.ts;
        }
        self.unacknowledged_at(write.lsn).map_or(write.ts, |time| write.ts.max(time))
    }

    /// The last known time at which this process had acknowledged neither this record nor a later one.
    pub(crate) fn unacknowledged_at(&self, first: Lsn) -> Option<CommitTs> {
        self.samples.lock().iter().rfind(|sample| sample.last < first).map(|sample| sample.time)
    }
}
