//! Takes base backups, audits and prunes whenever they are due. The record of the last owner says when they were last done.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::{Lsn, TimelineId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{ArchiveSource, Duty, Supervisor, SupervisorHost, detach};
use crate::catalog::base::BaseInfo;
use crate::catalog::end::newest_bases;
use crate::catalog::inventory;
use crate::catalog::owners::BaseRef;
use crate::restore::plan::{Target, plan};
use crate::timers::scaled;
use crate::upkeep::audit::AUDIT_INTERVAL;
use crate::upkeep::due::{
    BaseBackupState, CHECK_INTERVAL, DueFacts, DueReason, PRUNE_INTERVAL, RETRY_PAUSE, due, pause_after_prune,
};
use crate::upkeep::prune::prune_until;
use crate::upload::archive::ArchiverState;

/// Maximum time to wait until a prune has released its pin.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct DutyRunner<'a> {
    owner: &'a Supervisor,
    host: &'a dyn SupervisorHost,
    next_prune: Mutex<Instant>,
    /// Ends a prune, which holds the lock until it has released its pin.
    no_prunes: CancellationToken,
    pruning: Arc<tokio::sync::Mutex<()>>,
    /// The newest base backup at the last audit.
    audited: Mutex<Option<BaseInfo>>,
}

impl<'a> DutyRunner<'a> {
    pub(super) fn new(owner: &'a Supervisor, host: &'a dyn SupervisorHost) -> Self {
        let record = owner.fence.record().clone();
        let newest = owner.bases.borrow().newest().cloned();
        // Both are due after a base backup. A time in the future comes from a wrong clock.
        let time_left = |last_us: u64, interval, is_inherited| match owner.now().0.checked_sub(last_us) {
            Some(age_us) if newest.as_ref().map_or(is_inherited, |base| base.created_us <= last_us) => {
                scaled(interval).saturating_sub(Duration::from_micros(age_us))
            }
            _ => Duration::ZERO,
        };
        if owner.upkeep.is_embedded {
            owner.audits.defer(time_left(record.audited_us, AUDIT_INTERVAL, false));
        }
        let is_same = owner.upkeep.keep.as_ref().is_some_and(|keep| keep.to_string() == record.last_policy());
        let next_prune = Instant::now()
            + time_left(if is_same { record.pruned_us } else { 0 }, PRUNE_INTERVAL, owner.upkeep.is_embedded);
        Self {
            owner,
            host,
            next_prune: next_prune.into(),
            no_prunes: Default::default(),
            pruning: Default::default(),
            audited: newest.into(),
        }
    }

    fn newest(&self) -> Option<BaseInfo> {
        self.owner.bases.borrow().newest().cloned()
    }

    /// Works until `stop` is canceled, and completes what has begun by then. No audit waits for a base backup, which can take hours.
    pub(super) async fn keep_up(&self, stop: &CancellationToken) {
        let backing_up = async {
            // A database may be killed at any moment of a new timeline. Its base backup must not come before its document, or the
            // history of all later ones would be unknown.
            if self.owner.upkeep.is_embedded {
                stop.run_until_cancelled(self.owner.archived.reached(Lsn(1))).await;
            }
            while !stop.is_cancelled() {
                let failed = self.back_up().await;
                self.restart_inventory().await;
                self.prune().await;
                stop.run_until_cancelled(self.pause_after(failed)).await;
            }
        };
        let auditing = async {
            stop.run_until_cancelled(self.owner.archived.reached(Lsn(1))).await;
            while !stop.is_cancelled() {
                self.audit().await;
                stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await;
            }
        };
        tokio::join!(backing_up, auditing, stop.run_until_cancelled(self.find_inherited()));
    }

    /// Does what is due once, so that a program which runs briefly gets it done.
    pub(super) async fn finish(&self) {
        let failed = self.back_up().await;
        self.audit().await;
        if failed.is_none() && self.owner.audits.needs_base() {
            self.back_up().await;
        }
        self.restart_inventory().await;
        self.prune().await;
        self.owner.save().await;
    }

    /// Until a new timeline has a base backup, finds out whether a restore can start from one of its parent.
    async fn find_inherited(&self) {
        let ArchiveSource { repository, writer, store, .. } = &self.owner.source;
        let _ = self.owner.archived.reached(Lsn(1)).await;
        // The base backup of a small database is done sooner than the plan.
        if self.owner.is_new_database() {
            sleep(CHECK_INTERVAL).await;
        }
        let has_parent = store.tree().timeline().is_some_and(|start| start.parent != TimelineId(0));
        while has_parent && matches!(*self.owner.bases.borrow(), BaseBackupState::None) {
            // The plan finds any gap.
            if let Ok(plan) = plan(repository, Target::Latest, Some(writer.timeline)).await {
                self.owner.bases.send_modify(|bases| {
                    if bases.newest().is_none() && !plan.base.is_empty() {
                        *bases = BaseBackupState::Inherited(BaseInfo::from(&plan.base));
                    }
                });
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn due(&self) -> Option<DueReason> {
        let Supervisor { source, upkeep, bases, audits, .. } = self.owner;
        let bases = bases.borrow().clone();
        let since = bases.newest().map_or(Lsn::MAX, |base| base.lsn);
        let epochs = source.store.tree().epoch_history().iter().rev().take_while(|start| start.lsn > since).count();
        let is_damaged = audits.needs_base();
        let now_us = self.owner.now().0;
        due(
            &upkeep.schedule,
            &DueFacts { bases, epochs, is_damaged, now_us, prediction: self.host.prediction(), rto: upkeep.rto },
        )
    }

    /// Takes a base backup if one is due. Returns the reason if one still is.
    async fn back_up(&self) -> Option<DueReason> {
        if !matches!(self.due()?, DueReason::First | DueReason::Damage) {
            // A replica may have taken one for an operator.
            self.find_newer().await;
            self.due()?;
            if let Some(base) = self.host.delegate_base().await {
                // The schedule follows this clock, because that of the replica may be wrong.
                self.owner.add_base(&self.owner.source.repository, BaseInfo { created_us: self.owner.now().0, ..base });
                *self.next_prune.lock() = Instant::now();
                return None;
            }
        }
        let needs_prune = !self.owner.is_new_database();
        if !self.owner.take_base(self.host).await {
            return self.due();
        }
        if needs_prune {
            *self.next_prune.lock() = Instant::now();
        }
        self.due().filter(|due| *due == DueReason::Damage)
    }

    async fn find_newer(&self) -> Option<()> {
        let ArchiveSource { repository, writer, .. } = &self.owner.source;
        let known = self.newest()?;
        let found = newest_bases(
            &repository.access().await.ok()?,
            writer.cluster,
            writer.timeline,
            Some(BaseRef::from(&known)),
        )
        .await
        .ok()?;
        // One of an earlier epoch may come from a fenced copy of the directory.
        let newer = found
            .iter()
            .filter(|base| base.id != known.id && base.at.lsn >= known.lsn && base.at.epoch == writer.epoch);
        newer.max_by_key(|base| (base.at.lsn, base.created_us)).map(|base| self.owner.add_base(repository, base.into()))
    }

    async fn pause_after(&self, failed: Option<DueReason>) {
        let damage = || self.owner.audits.status().damage;
        let before = damage();
        sleep(CHECK_INTERVAL).await;
        // Another base backup hardly helps before the damage changes.
        let same_damage = async {
            while failed.is_some_and(|due| due != DueReason::First) && damage() == before {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let _ = timeout(scaled(RETRY_PAUSE), same_damage).await;
    }

    async fn audit(&self) {
        let newest = self.newest();
        let is_new = std::mem::replace(&mut *self.audited.lock(), newest.clone()) != newest;
        // Perhaps only `repo.json` has disappeared.
        let is_gone = self.owner.status().state == ArchiverState::NoRepository;
        if is_new || is_gone || !self.owner.is_new_database() && self.owner.audits.is_due().await {
            self.owner.audit().await;
            self.owner.save().await;
        }
    }

    /// Starts the inventory again if an older release has pruned. A failure does not delay a prune, which may have to make room for it.
    async fn restart_inventory(&self) {
        if !self.owner.fence.record().has_unrecorded_prune() {
            return;
        }
        let repository = self.owner.source.repository.clone();
        let restarted = detach(async move { inventory::restart(&repository).await }).await;
        self.owner.note(Duty::Inventory, restarted.as_ref().err());
        if restarted.is_ok() {
            self.owner.fence.record().note_restart_of_inventory();
            self.owner.save().await;
        }
    }

    /// Ends a running prune, and lets no other one begin.
    pub(super) async fn end_prunes(&self) {
        self.no_prunes.cancel();
        let _ = timeout(RELEASE_TIMEOUT, self.pruning.lock()).await;
    }

    async fn prune(&self) {
        let is_due =
            self.newest().is_some() && Instant::now() >= *self.next_prune.lock() && !self.no_prunes.is_cancelled();
        let Some(keep) = self.owner.upkeep.keep.clone().filter(|_| is_due) else { return };
        let repository = self.owner.source.repository.clone();
        let fence = Arc::clone(&self.owner.fence);
        let own = self.owner.source.store.identity();
        let stop = self.no_prunes.clone();
        let pruning = Arc::clone(&self.pruning).lock_owned().await;
        let pruned = detach(async move {
            let _held = pruning;
            fence.check().await?;
            Ok(prune_until(&repository, Some(own), &keep, false, &stop).await?.inspect(|_| {
                fence.record().note_prune(&keep.to_string(), repository.env().clock.wall());
            }))
        });
        let Some(pruned) = pruned.await.transpose() else { return };
        *self.next_prune.lock() = Instant::now() + pause_after_prune(pruned.as_ref().err());
        self.owner.note(Duty::Prune, pruned.as_ref().err());
        self.host.pruned(pruned);
        self.owner.save().await;
    }
}
