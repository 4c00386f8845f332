//! Claims the repository for this node, and turns each [`Verdict`] into what the node may do, and into words for its operator.
//!
//! A node that has seen no primary since its start does not lead before the first verdict, unless the repository does not answer. An
//! ordinary failover never waits for it, and no election waits for a fence. The copy has no fences, so this module compares it itself.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::compare::compare_log;
use mainstay_backup::owner::succession::WaitReason;
use mainstay_backup::owner::{Claimant, Fence, SilenceTimer, Verdict, WriterInfo, WriterRole};
use mainstay_backup::supervisor::known_repository::{RepositoryRole, recall};
use mainstay_backup::supervisor::{StoreLog, of_store};
use mainstay_backup::{Error, Repository};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn, TimelineId};
use mainstay_replication::core::{Claim, LogEnd};
use mainstay_replication::driver::{Driver, RoleName, RoleView};
use tokio::join;
use tokio::sync::watch;
use tokio::time::timeout;

use super::copy_timelines::COPY_TIMEOUT;
use super::{CopyTimelines, Ownership, UNANSWERED, unanswered};
use crate::archive::writer_id;
use crate::service::{RoleChecks, is_client_write};

/// Pause after the repository has failed. `LONG_RETRY_PAUSE` applies if nothing waits for its answer.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const LONG_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time between two checks whether this node has another timeline, or has lost its fence.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const STOP_ONE: &str = "Stop the wrong one, and then run `mainstay cluster promote --accept-loss --node` with the primary of the \
                        right one, so that restores use it";
const CHOOSE: &str = "Continue with the archived writes by `mainstay restore --to-latest`, or with this node by `mainstay cluster \
                      promote --accept-loss --node ADDRESS`";

#[derive(Clone, Debug, PartialEq)]
pub(in crate::archive) enum UploadPermission {
    /// The primary may upload everything, because it owns the repository with this fence.
    Owner(Arc<Fence>),
    /// The primary may upload only the writes of its clients, because this timeline has fenced it.
    Fenced(TimelineId),
}

/// What this node may upload as the primary of one epoch.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::archive) struct EpochPermission {
    pub epoch: Epoch,
    pub permit: UploadPermission,
}

/// What a verdict means for this node.
struct Consequences {
    /// Whether the node may lead.
    claim: Claim,
    /// Why the node archives nothing.
    obstacle: Option<String>,
}

impl Consequences {
    const fn new(claim: Claim, obstacle: Option<String>) -> Self {
        Self { claim, obstacle }
    }
}

/// Says which other cluster continues the same data, and what to do.
fn other_cluster(verdict: &Verdict) -> Option<String> {
    const FENCED: &str = "This one is fenced, and confirms nothing as archived";
    Some(match verdict {
        Verdict::Replaced(newer) => format!(
            "another cluster has taken over with timeline {newer}, and lacks any writes that this one had not archived. \
             To let this node join it, use --join \
             HOST:PORT --replace-data {newer}. To continue with this cluster instead, stop the other one, and run `mainstay cluster \
             promote --accept-loss`"
        ),
        Verdict::Fenced(newer, None) => {
            format!("another cluster continues the same data with timeline {newer}. {FENCED}. {STOP_ONE}")
        }
        Verdict::Fenced(_, Some(which)) => {
            format!("two clusters continue the same data: {which}. {FENCED}. {STOP_ONE}")
        }
        Verdict::Disputed(which) => format!("two clusters continue the same data: {which}. {STOP_ONE}"),
        Verdict::Waiting(WaitReason::Stop(other)) => format!(
            "another cluster has written to timeline {other} since this data was restored, so this node archives nothing, even with \
             --take-over. If this node is a clone, restore it with --new-cluster. If it replaces that cluster, stop the old nodes: \
             archiving begins a minute later"
        ),
        Verdict::Waiting(WaitReason::Decision(other)) => format!(
            "another cluster has written to timeline {other} since this data was restored, so this node archives nothing, even \
             after `restore --take-over`. If this node is a clone, restore it with --new-cluster. If it replaces that cluster, stop the \
             old nodes, and then start it with `mainstay server --take-over`, or run `mainstay cluster promote --accept-loss --node ADDRESS`"
        ),
        _ => return None,
    })
}

/// Keeps this node's claim to one repository up to date, and publishes what the node may upload.
pub(in crate::archive) struct ClaimTask<'a> {
    ownership: &'a Ownership,
    copy: &'a CopyTimelines,
    /// What this node may upload, once it has compared its log with the repository.
    permission: watch::Sender<Option<EpochPermission>>,
    driver: &'a Arc<Driver>,
    store: &'a Arc<Store>,
    repository: &'a Repository,
    claimant: Claimant,
    in_copy: SilenceTimer,
    /// The timeline that was compared with the copy.
    compared_with_copy: Option<TimelineId>,
    /// The last record of the copy, if the log lacks it.
    lacks_of_copy: Option<LogEnd>,
}

impl<'a> ClaimTask<'a> {
    pub(in crate::archive) fn new(
        ownership: &'a Ownership,
        copy: &'a CopyTimelines,
        driver: &'a Arc<Driver>,
        store: &'a Arc<Store>,
        repository: &'a Repository,
    ) -> Self {
        Self {
            ownership,
            copy,
            permission: watch::Sender::default(),
            driver,
            store,
            repository,
            claimant: Claimant::new(repository.clone(), ownership.process),
            in_copy: SilenceTimer::default(),
            compared_with_copy: None,
            lacks_of_copy: None,
        }
    }

    pub(in crate::archive) fn permissions(&self) -> watch::Receiver<Option<EpochPermission>> {
        self.permission.subscribe()
    }

    /// Polls for a verdict until the future is dropped. Runs on every node with data.
    pub(in crate::archive) async fn repeat(&mut self) {
        let Self { ownership, copy, driver, store, .. } = *self;
        let mut roles = driver.role();
        let mut began = driver.now();
        let mut own = store.identity().timeline;
        loop {
            if std::mem::replace(&mut own, store.identity().timeline) != own {
                // What was found about another cluster does not hold for a new timeline.
                ownership.status.send_modify(|s| s.reset(s.verdict.clone().filter(|v| *v == Verdict::Current)));
                began = driver.now();
            }
            let view = roles.borrow_and_update().clone();
            let in_copy = copy.newer_than(own);
            // A fence is good for only one epoch, and a deposed primary must not go on to fence its successor.
            let claimed = tokio::select! {
                claimed = self.claim(&view) => claimed,
                () = until_role_ends(driver, &view) => continue,
            };
            let held = self.claimant.fence();
            let pause = match claimed {
                _ if store.identity().timeline != own => continue,
                // The archiver has found the next fence meanwhile.
                Ok(Verdict::Current | Verdict::Disputed(_))
                    if view.role == RoleName::Primary && held.is_none() && in_copy.is_none() =>
                {
                    RETRY_PAUSE
                }
                Ok(verdict) => {
                    self.publish(&view, verdict.clone(), None);
                    self.claimant.pause_after(&verdict, driver.now().saturating_sub(began))
                }
                Err(error) => self.publish_error(&view, &error),
            };
            let next = driver.now() + pause;
            let is_same =
                || store.identity().timeline == own && copy.newer_than(own) == in_copy && self.claimant.fence() == held;
            while driver.now() < next && is_same() {
                let has_changed = |now: &RoleView| (now.role, now.epoch) != (view.role, view.epoch);
                if timeout(POLL_INTERVAL, roles.wait_for(has_changed)).await.is_ok() {
                    break;
                }
            }
        }
    }

    /// Claims the repository for an epoch that this node has led, although it stops. Returns `None` if a later primary or another
    /// cluster is responsible for the archive.
    ///
    /// # Errors
    /// Why this node cannot archive.
    pub(in crate::archive) async fn claim_last(&mut self, led: &RoleView) -> Result<Option<UploadPermission>, String> {
        loop {
            match (self.claim(led).await.map_err(|e| e.to_string())?, self.claimant.fence()) {
                (Verdict::Current | Verdict::Disputed(_), Some(fence)) => {
                    return Ok(Some(UploadPermission::Owner(fence)));
                }
                (Verdict::Fenced(owned, _), _) => return Ok(Some(UploadPermission::Fenced(owned))),
                (Verdict::Contested | Verdict::Waiting(WaitReason::Answer), _) => tokio::time::sleep(RETRY_PAUSE).await,
                (Verdict::Replaced(_) | Verdict::Foreign(_) | Verdict::Waiting(_), _) => return Ok(None),
                (Verdict::Behind(epoch, _), _) if epoch > led.epoch && !self.ownership.is_ahead_of_log() => {
                    return Ok(None);
                }
                (verdict, _) => return Err(self.consequences(&verdict, true).obstacle.unwrap_or_else(|| self.gone())),
            }
        }
    }

    /// Returns the verdict. A primary becomes the owner if it may.
    async fn claim(&mut self, view: &RoleView) -> Result<Verdict, Error> {
        let Self { ownership, copy, driver, store, repository, .. } = *self;
        // A new primary must have applied what the old one remembered.
        let _ = store.applied().reached(view.epoch_start).await;
        let role = match view.role {
            RoleName::Primary => WriterRole::Primary,
            _ if driver.has_seen_primary() => WriterRole::Replica,
            _ => WriterRole::Starting,
        };
        // This node may be the first one of a returning cluster.
        if role == WriterRole::Starting && store.log().last().lsn > Lsn::ZERO {
            join!(copy.until_listed(), self.compare_with_copy());
        } else {
            self.lacks_of_copy = None;
        }
        let newer_in_copy = copy.newer_than(store.identity().timeline);
        match (newer_in_copy, self.lacks_of_copy) {
            (Some(newer), _) if !self.claimant.was_current() => return Ok(Verdict::Replaced(newer)),
            (None, Some(LogEnd { epoch, lsn })) => return Ok(Verdict::Behind(epoch, lsn)),
            _ => {}
        }
        recall(store, RepositoryRole::First(repository)).await;
        let writer = self.writer(role, view.epoch).await;
        Ok(match (self.claimant.claim(&writer).await?, newer_in_copy) {
            (Verdict::Current | Verdict::Gone, Some(newer)) => {
                Verdict::Disputed(format!("another cluster has begun timeline {newer} in the copy"))
            }
            // A missing repository says nothing about the cluster whose data this node continues.
            (Verdict::Gone, _) if !ownership.is_settled(driver) => Verdict::Unreadable(self.gone()),
            (verdict, _) => verdict,
        })
    }

    fn gone(&self) -> String {
        Error::RepositoryGone(self.repository.url().to_owned()).to_string()
    }

    async fn writer(&mut self, role: WriterRole, epoch: Epoch) -> WriterInfo {
        let Self { ownership, copy, driver, store, .. } = *self;
        let own = store.identity();
        let lineage = of_store::lineage(store).await;
        let stored = lineage.as_ref().map(|lineage| lineage.decision).unwrap_or_default();
        let decision = ownership.decision(driver).max(stored);
        // The node has waited for the copy once already.
        let is_new = !self.claimant.was_current() && copy.has_only_others(own.timeline);
        let in_copy = async {
            self.in_copy
                .last_write_to_copy(copy.repository().filter(|_| is_new)?, own, lineage.as_ref()?, decision)
                .await
                .ok()?
        };
        WriterInfo {
            id: writer_id(driver, store, epoch),
            copy: timeout(COPY_TIMEOUT, in_copy).await.ok().flatten(),
            role,
            log: StoreLog::new(store, || false),
            decision,
            lineage,
            is_embedded: false,
            is_client_write,
        }
    }

    /// Finds what the copy has and the log lacks. A copy that does not answer in time is asked again only if it had more before:
    /// it must not delay anything, and a primary compares it before it copies.
    async fn compare_with_copy(&mut self) {
        let own = self.store.identity();
        let Some(copy) = self.copy.repository() else { return };
        if self.compared_with_copy.replace(own.timeline) != Some(own.timeline) {
            self.lacks_of_copy = None;
        } else if self.lacks_of_copy.is_none() {
            return;
        }
        match timeout(COPY_TIMEOUT, compare_log(copy, own.cluster, own.timeline, StoreLog::new(self.store, || false)))
            .await
        {
            Ok(Ok(())) => self.lacks_of_copy = None,
            Ok(Err(Error::LogBehind { epoch, archived, .. })) => {
                self.lacks_of_copy = Some(LogEnd { epoch, lsn: archived })
            }
            _ => {}
        }
    }

    fn consequences(&self, verdict: &Verdict, leads: bool) -> Consequences {
        match verdict {
            Verdict::Current | Verdict::Waiting(WaitReason::Answer) => Consequences::new(Claim::Undisputed, None),
            Verdict::Contested => Consequences::new(
                Claim::Undisputed,
                Some("another writer is trying to take over the repository".to_owned()),
            ),
            // If this node is the owner, its archiver reports the missing repository.
            Verdict::Gone => {
                Consequences::new(Claim::Undisputed, (leads && self.claimant.fence().is_none()).then(|| self.gone()))
            }
            Verdict::Foreign(why) => Consequences::new(Claim::Undisputed, Some(why.clone())),
            Verdict::Unreadable(why) => Consequences::new(UNANSWERED, Some(why.clone())),
            Verdict::Replaced(_) => Consequences::new(Claim::Denied(other_cluster(verdict).unwrap_or_default()), None),
            Verdict::Disputed(_)
            | Verdict::Fenced(..)
            | Verdict::Waiting(WaitReason::Stop(_) | WaitReason::Decision(_)) => {
                Consequences::new(Claim::Disputed, None)
            }
            Verdict::Waiting(WaitReason::Quiet(other)) => {
                let why = format!(
                    "this node archives nothing until the cluster whose data it continues has not written to timeline {other} for a \
                     minute, and this node has seen the repository work for 15 s. If that cluster is gone, --take-over ends the wait. If \
                     this node is a clone, restore it with --new-cluster"
                );
                Consequences::new(Claim::Disputed, Some(why))
            }
            &Verdict::Behind(epoch, archived) => {
                let copy =
                    self.lacks_of_copy.and(self.copy.repository()).map(|copy| format!("in the copy {}, ", copy.url()));
                let what = format!(
                    "{}{}",
                    copy.unwrap_or_default(),
                    Error::LogBehind { timeline: self.store.identity().timeline, epoch, archived }
                );
                if self.driver.has_seen_primary() {
                    let why = format!(
                        "{what}, so it archives nothing. Its disk was rolled back, or a copy of it has taken over. {CHOOSE}, which \
                         leaves the archived writes behind"
                    );
                    return Consequences::new(Claim::Disputed, Some(why));
                }
                let why = format!(
                    "{what}, so it does not lead. Start the other nodes, if there are any. If none has these writes, a disk was rolled \
                     back to an earlier state. {CHOOSE}, which {}",
                    if self.lacks_of_copy.is_some() {
                        "leaves those of the copy behind"
                    } else {
                        "first tries to apply them"
                    }
                );
                Consequences::new(Claim::Behind(why), None)
            }
        }
    }

    /// Tells the other parts of the node what a verdict means. `error` says why it still has no fence.
    fn publish(&self, view: &RoleView, verdict: Verdict, error: Option<String>) {
        let leads = view.role == RoleName::Primary;
        let Consequences { claim, obstacle } = self.consequences(&verdict, leads);
        let permit = match verdict {
            Verdict::Current | Verdict::Disputed(_) | Verdict::Gone => {
                self.claimant.fence().map(UploadPermission::Owner)
            }
            Verdict::Fenced(owned, _) => Some(UploadPermission::Fenced(owned)),
            _ => None,
        };
        if let Verdict::Behind(epoch, lsn) = verdict {
            // No other node may be elected without this record either.
            self.driver.set_archived(LogEnd { epoch, lsn });
        }
        // A replica may only be about to fetch the newer timeline, so its primary raises the alert. It must not
        // lead either way: the primary that it remembers may be gone.
        let is_silent = matches!(verdict, Verdict::Replaced(_) | Verdict::Fenced(_, None))
            && view.role == RoleName::Replica
            && view.primary.is_some();
        self.ownership.status.send_modify(|s| {
            s.other_cluster = other_cluster(&verdict).filter(|_| !is_silent);
            s.is_behind = leads && matches!(verdict, Verdict::Behind(..));
            s.verdict = Some(verdict);
            s.obstacle = obstacle.or(error);
        });
        self.driver.set_claim(claim);
        self.permission
            .send_replace(permit.filter(|_| leads).map(|permit| EpochPermission { epoch: view.epoch, permit }));
    }

    /// Reports that the repository has failed. Returns the time until the next attempt.
    fn publish_error(&self, view: &RoleView, error: &Error) -> Duration {
        // An owner stays the owner during an outage. Its archiver looks for the next fence after each upload [I17].
        if self.claimant.fence().is_some() {
            return LONG_RETRY_PAUSE;
        }
        let ownership = &self.ownership.status;
        // The repository has shown nothing newer, and only a later request has failed. So the node may lead.
        if self.claimant.is_latest() {
            self.publish(view, Verdict::Current, Some(error.to_string()));
            return if error.is_transient() { RETRY_PAUSE } else { LONG_RETRY_PAUSE };
        }
        if ownership.borrow().verdict == Some(Verdict::Waiting(WaitReason::Answer)) && view.role == RoleName::Primary {
            self.driver.set_claim(UNANSWERED);
        }
        ownership.send_if_modified(|s| {
            let is_news = !s.is_behind && s.is_in_service() != Some(false);
            if is_news {
                s.obstacle = Some(unanswered(&error.to_string()));
            }
            is_news
        });
        if view.role == RoleName::Replica && self.driver.has_seen_primary() { LONG_RETRY_PAUSE } else { RETRY_PAUSE }
    }
}

/// Waits until this node is no longer the primary that `role` describes. Waits forever for other roles.
async fn until_role_ends(driver: &Driver, role: &RoleView) {
    match role.role {
        RoleName::Primary => driver.until_role_ends(role.epoch).await,
        _ => std::future::pending().await,
    }
}
