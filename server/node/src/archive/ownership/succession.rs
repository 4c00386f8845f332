//! Applies [`mainstay_backup::owner::succession`] to this node: to its hook, its writes, its links and its base backups.
//!
//! A node counts as restored while its data has the backup settings of another cluster. Only the successor stores its own ones. So a
//! restart decides nothing, and every node that joins the restored one knows as much.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mainstay_backup::evidence::recovery::Recovery;
use mainstay_backup::owner::Verdict;
use mainstay_backup::owner::succession::{
    OperatorDecision, QUIET_TIME, RepositoryState, SuccessionFacts, SuccessionVerdict, WaitReason, judge,
};
use mainstay_backup::supervisor::known_repository::remembers_any;
use mainstay_backup::supervisor::of_store::recoveries;
use mainstay_engine::TimelineId;
use mainstay_engine::store::Store;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_tasks::spawn_blocking;
use tokio::time::timeout;

use super::{ANSWER_TIMEOUT, Ownership, OwnershipStatus};
use crate::archive::promotion::PROMOTION_TIMEOUT;
use crate::archive::settings::{ActiveSettings, StoredSettings};
use crate::service::{ArchiveState, Code, Failure, Leadership, RetryClass, RoleChecks, Service};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::archive) enum DataOrigin {
    /// The node's own cluster has written the data, or has become the successor.
    #[default]
    Own,
    /// The node has not read its data yet.
    Unknown,
    /// The data comes from a restore or from the promotion of a standby.
    Restored,
}

/// Returns the origin of data whose stored settings are `record`. `record` is `None` if they cannot be read.
pub(in crate::archive) async fn origin_of(
    store: &Arc<Store>,
    record: Option<Option<&StoredSettings>>,
    is_own: bool,
) -> DataOrigin {
    let own = store.identity().timeline;
    let has_parent = store.tree().timeline().is_some_and(|t| t.parent != TimelineId(0) || t.timeline != own);
    let was_backed_up = match record {
        _ if is_own || !has_parent => return DataOrigin::Own,
        None => None,
        Some(Some(stored)) => Some(stored.has_repository()),
        // Releases before 0.4.0 stored no settings.
        Some(None) => remembers_any(store).await,
    };
    was_backed_up.map_or(DataOrigin::Unknown, |was| if was { DataOrigin::Restored } else { DataOrigin::Own })
}

/// Returns the record that a recovery has left for this node, if its timeline has begun.
pub(crate) async fn unstored_record(store: &Arc<Store>) -> Option<Recovery> {
    let identity = store.identity();
    let store = Arc::clone(store);
    let left = spawn_blocking(move || Recovery::left_in(&*store.env().fs, store.dir())).await.ok()??;
    (left.cluster == identity.cluster && left.parent != identity.timeline).then_some(left)
}

/// Leaves the beginning of a recovery's record for this node, which is about to be promoted. A promotion must not fail because of it.
pub(crate) async fn leave_record(store: &Arc<Store>, recovery: Recovery) {
    let identity = store.identity();
    let last = store.log().last();
    // If the recovery before has not led to a working cluster, the outage began before that.
    let (kept_until_us, last_sign_us) = match unstored_record(store).await {
        Some(earlier) => (earlier.kept_until_us, earlier.last_sign_us),
        None => (recovery.kept_until_us.max(last.ts.0), recovery.last_sign_us.max(last.ts.0)),
    };
    let recovery = Recovery {
        cluster: identity.cluster,
        parent: identity.timeline,
        target: "its newest write".to_owned(),
        kept_epoch: last.epoch,
        kept_until_us,
        last_sign_us,
        ..StoredSettings::add_to_recovery(
            timeout(PROMOTION_TIMEOUT, StoredSettings::of(store)).await.ok().flatten().as_ref(),
            recovery,
        )
    };
    let store = Arc::clone(store);
    if let Ok(Err(error)) = spawn_blocking(move || recovery.leave_in(&*store.env().fs, store.dir())).await {
        tracing::warn!(%error, "the promotion leaves no record of what it has cost");
    }
}

impl Ownership {
    /// Notes where the data comes from. A failed read does not take back what is known.
    pub(in crate::archive) fn set_origin(&self, origin: DataOrigin) {
        let is_news = |s: &mut OwnershipStatus| {
            origin != DataOrigin::Unknown && std::mem::replace(&mut s.origin, origin) != origin
        };
        self.status.send_if_modified(is_news);
    }

    /// What the operator has told this process about the cluster whose data it continues. A decision at the restore is not included,
    /// because only the repository shows whether it has lapsed.
    pub(super) fn decision(&self, driver: &Driver) -> OperatorDecision {
        let before = self.status.borrow().decided_after;
        match before.zip(driver.store()) {
            Some((before, store)) if before != store.identity().timeline => OperatorDecision::Promoted,
            _ if self.takes_over => OperatorDecision::TakeOver,
            _ => OperatorDecision::None,
        }
    }

    /// Returns whether this restored node is a successor, a trial or undecided. Returns `None` if it is not restored,
    /// or was the successor long enough to store its settings.
    pub(super) fn succession(&self, driver: &Driver) -> Option<SuccessionVerdict> {
        let decision = self.decision(driver);
        let has_repository = self.settings.repository().is_some();
        let ownership = self.status.borrow();
        let judge = |repository| judge(SuccessionFacts { repository, copy: None, decision });
        let judged = match ownership.verdict {
            _ if !ownership.is_decided() => judge(RepositoryState::Unanswered),
            _ if !has_repository => judge(RepositoryState::NotGiven),
            Some(Verdict::Foreign(_)) => judge(RepositoryState::Foreign),
            Some(Verdict::Waiting(wait)) => SuccessionVerdict::Undecided(wait),
            _ => SuccessionVerdict::Successor,
        };
        // A promoted node stores its settings before the repository can show that the old cluster is still writing.
        let meets_other = matches!(judged, SuccessionVerdict::Undecided(wait) if wait != WaitReason::Answer);
        (ownership.origin == DataOrigin::Restored || meets_other).then_some(judged)
    }

    /// Whether this node may act for its cluster, as far as a restore is concerned.
    pub(crate) fn is_settled(&self, driver: &Driver) -> bool {
        self.succession(driver).is_none_or(|succession| succession == SuccessionVerdict::Successor)
    }

    /// Whether this restored node is a trial, or has seen its old cluster write since the restore.
    pub(in crate::archive) fn runs_beside_old_cluster(&self, driver: &Driver) -> bool {
        matches!(
            self.succession(driver),
            Some(
                SuccessionVerdict::Trial | SuccessionVerdict::Undecided(WaitReason::Stop(_) | WaitReason::Decision(_))
            )
        )
    }

    /// Whether the data may be a test restore: it is not the successor, and no operator has said that it replaces the old cluster.
    pub(crate) fn may_be_test(&self, driver: &Driver) -> bool {
        !self.is_settled(driver) && self.decision(driver) == OperatorDecision::None
    }

    /// Fails if this node may be a test restore with the ID of its cluster. At that cluster's addresses, linked clusters would take it
    /// for the real one, and apply its changes.
    pub(crate) async fn check_may_serve_links(&self, driver: &Driver) -> Result<(), Failure> {
        if self.status.borrow().origin == DataOrigin::Unknown {
            return Err(Failure::not_ready("this node does not know yet whether its data was restored"));
        }
        if !self.may_be_test(driver) {
            return Ok(());
        }
        // After a crash, the record of the restore may be only in the log. Its absence proves nothing until that is applied.
        let Leadership { store, epoch_start, .. } = driver.require_primary()?;
        if store.applied().get() < epoch_start {
            return Err(Failure::not_ready("this node is restored, and has not applied its log yet"));
        }
        let store = Arc::clone(store);
        // Data with a new cluster ID has no such record, and only the links that it has created itself.
        let continues_cluster = move || {
            let own = store.identity();
            recoveries(&store).iter().any(|record| record.cluster == own.cluster && record.timeline == own.timeline)
        };
        if !spawn_blocking(continues_cluster).await.unwrap_or(true) {
            return Ok(());
        }
        let text = "this node is restored, and may only be a test, so it sends no changes; if it replaces its cluster, start it with \
                    --take-over";
        Err(Failure::not_ready(text))
    }

    /// Whether an operator expects the writes of this cluster in the repository: it is no trial, and is not known to be replaced.
    pub(in crate::archive) fn must_archive(&self, driver: &Driver) -> bool {
        let is_in_service = self.status.borrow().is_in_service();
        is_in_service != Some(false) && !self.may_be_test(driver)
    }

    /// Tells the service whether its writes can be archived, and which RPO to enforce.
    pub(crate) fn inform(&self, driver: &Driver, service: &Service) {
        let succession = self.succession(driver);
        let is_fenced = matches!(self.status.borrow().verdict, Some(Verdict::Fenced(..)));
        let ActiveSettings { repository, backups, .. } = &*self.settings.active();
        let archiving = match (repository, succession) {
            (None, _) | (_, Some(SuccessionVerdict::Trial)) => ArchiveState::Off,
            (_, Some(SuccessionVerdict::Undecided(_))) => ArchiveState::Undecided,
            _ if is_fenced => ArchiveState::Fenced,
            (_, Some(SuccessionVerdict::Successor) | None) => ArchiveState::On,
        };
        service.set_archive(archiving, backups.rpo.filter(|_| backups.enforce_rpo && archiving != ArchiveState::Off));
    }

    /// Fails if this node must not write a base backup. After a restore, first waits for the repository's verdict.
    pub(in crate::archive) async fn check_own(&self, driver: &Driver) -> Result<(), Failure> {
        let mut ownership = self.status.subscribe();
        let is_known = |s: &OwnershipStatus| match s.verdict {
            Some(Verdict::Waiting(WaitReason::Quiet(_))) => false,
            Some(Verdict::Waiting(WaitReason::Answer)) => s.obstacle.is_some(),
            Some(_) => true,
            None => s.origin == DataOrigin::Own || s.obstacle.is_some(),
        };
        let _ = timeout(QUIET_TIME + QUIET_TIME / 4, ownership.wait_for(is_known)).await;
        let ownership = ownership.borrow().clone();
        let other = || "another cluster uses the repository; `mainstay status` says which".to_owned();
        let class = match ownership.is_in_service() {
            _ if matches!(ownership.verdict, Some(Verdict::Fenced(..))) => RetryClass::NeverRetry,
            Some(false) => RetryClass::NeverRetry,
            None if !self.is_settled(driver) => RetryClass::NotExecuted,
            Some(true) | None => return Ok(()),
        };
        Err(Failure::new(Code::Archive, class, ownership.obstacle.unwrap_or_else(other)))
    }

    /// Waits until it is known whether this node is restored. A node that cannot open its data must still report that.
    pub(crate) async fn until_origin_is_known(&self) {
        let mut ownership = self.status.subscribe();
        let _ = timeout(ANSWER_TIMEOUT, ownership.wait_for(|s| s.origin != DataOrigin::Unknown)).await;
    }

    pub(crate) fn is_trial(&self, driver: &Driver) -> bool {
        self.succession(driver) == Some(SuccessionVerdict::Trial)
    }

    /// Whether the hook may get any event. A restored node runs it only as the successor.
    pub(crate) fn may_run_hook(&self, driver: &Driver) -> bool {
        let is_restored = self.status.borrow().origin == DataOrigin::Restored;
        !self.is_trial(driver) && (!is_restored || self.is_settled(driver))
    }

    /// Whether a hook may send clients to this cluster. After an ordinary failover or an operator's decision, that does not wait for
    /// the repository.
    pub(crate) fn may_announce(&self, driver: &Driver) -> bool {
        let ownership = self.status.borrow().clone();
        let is_confirmed = || self.decision(driver) == OperatorDecision::Promoted || driver.followed_until().is_some();
        ownership.is_in_service().unwrap_or_else(is_confirmed)
            && ownership.origin != DataOrigin::Unknown
            && self.is_settled(driver)
    }

    pub(crate) fn set_hook_is_held(&self, is_held: bool) {
        self.hook_is_held.store(is_held, Ordering::Relaxed);
    }

    /// Whether the hook for a new primary has not run on this node, because the repository fails.
    #[must_use]
    pub fn hook_waits_for_repository(&self, driver: &Driver) -> bool {
        let is_held = self.hook_is_held.load(Ordering::Relaxed) && driver.role().borrow().role == RoleName::Primary;
        let ownership = self.status.borrow();
        is_held && !ownership.is_decided() && ownership.obstacle.is_some()
    }
}
