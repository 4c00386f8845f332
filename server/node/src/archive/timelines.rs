//! Compares the log of this node with the repository and its copy, to notice that another cluster continues the same data, or that the disk was
//! set back to an earlier state \[I14\].
//!
//! There are two clusters when a lost region returns after its standby was promoted, or when production is restored on a test machine.
//! A node archives nothing before the comparison, because its own objects would then look as if this cluster had always been there.
//! The clock of the object store decides what came first.
//!
//! A node that has seen no primary since its start does not lead before the comparison either, unless the repository does not answer.
//! An ordinary failover never waits for it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::compare::compare_log;
use mainstay_backup::owner::succession::{self, Decision, Facts, Observer, Relation, Seen, Succession, Wait};
use mainstay_backup::supervisor::known_repository::{Known, recall, show_life};
use mainstay_backup::supervisor::of_store::timeline_start;
use mainstay_backup::timers::scaled;
use mainstay_backup::{Error, LogSource, Remembered, Repository};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn, TimelineId};
use mainstay_replication::core::{Claim, LogEnd};
use mainstay_replication::driver::{Driver, RoleName, RoleView};
use tokio::join;

use super::succession::Origin;
use super::{Archive, COPY_TIMEOUT};
use crate::service::RoleChecks;

/// How long a node that has seen no primary waits for the repository before it leads.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a forced promotion waits for the repository.
pub(super) const PROMOTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two comparisons if this timeline continues the cluster.
const INTERVAL: Duration = Duration::from_secs(300);
/// Time between two comparisons while another cluster continues the same data.
const DISPUTED_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two comparisons while it is not known whether this node may archive.
pub(super) const SHORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two comparisons after the repository has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time between two checks whether this node has another timeline.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The claim of a node that leads without knowing whether another cluster has taken over. An operator can then decide for it by force.
const UNANSWERED: Claim = Claim::Disputed;

/// Whether clients should use this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Whose {
    /// The repository has not said yet.
    #[default]
    Unknown,
    /// It is the cluster that the repository belongs to.
    Own,
    /// It is an exercise or a clone, or was replaced.
    Other,
}

/// What the last comparison has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Standing {
    pub(super) whose: Whose,
    pub(super) is_answered: bool,
    /// Why this node archives nothing, unless another cluster explains it.
    pub(super) obstacle: Option<String>,
    /// Another cluster that continues the same data. Empty if there is none.
    other_cluster: String,
    is_behind: bool,
    /// A later comparison will decide whose cluster this is.
    pub(super) is_pending: bool,
    /// An operator has promoted this node while it had this timeline.
    pub(super) decided_after: Option<TimelineId>,
    pub(super) origin: Origin,
    /// What it means for restored data. The operator may have decided since.
    pub(super) facts: Facts,
}

/// What follows from a [`Relation`].
#[derive(Debug, PartialEq, Eq)]
struct Consequences {
    claim: Claim,
    whose: Whose,
    other_cluster: String,
    obstacle: Option<String>,
}

impl Consequences {
    const OWN: Self =
        Self { claim: Claim::Undisputed, whose: Whose::Own, other_cluster: String::new(), obstacle: None };

    fn new(claim: Claim, whose: Whose, obstacle: Option<String>) -> Self {
        Self { claim, whose, other_cluster: String::new(), obstacle }
    }
}

/// What the node has learned since it started.
#[derive(Debug, Default)]
struct Comparison {
    /// Its cluster was the newest one while this process was running. So it cannot have been dead when another one began.
    was_newest: bool,
    has_seen_primary: bool,
    /// What other timelines write to the repository and to its copy, until this one is there.
    first: Observer,
    copy: Observer,
    /// The timeline and the epoch in which the log was found to have everything that is archived.
    checked: Option<(TimelineId, Epoch)>,
    documents: Remembered,
    /// The timeline that was compared with the copy, and what its log lacked.
    with_copy: Option<(TimelineId, Option<String>)>,
}

impl Comparison {
    fn judge(&mut self, relation: Relation, decision: Decision) -> Consequences {
        let disputed = |other_cluster| Consequences { claim: Claim::Disputed, other_cluster, ..Consequences::OWN };
        match relation {
            Relation::Missing => Consequences::OWN,
            Relation::Unreadable(why) => Consequences::new(UNANSWERED, Whose::Unknown, Some(why)),
            Relation::Foreign(why) => Consequences::new(Claim::Undisputed, Whose::Other, Some(why)),
            Relation::NotReady => Consequences::new(Claim::Undisputed, Whose::Unknown, None),
            Relation::Behind(what) if self.has_seen_primary => {
                let why =
                    format!("{what}, so it archives nothing. Its disk was set back to an earlier state. {CHOOSE}");
                Consequences::new(Claim::Disputed, Whose::Unknown, Some(why))
            }
            Relation::Behind(what) => {
                let why = format!(
                    "{what}, so it does not lead. Start the other nodes, if there are any. If none has these writes, a disk was \
                     set back to an earlier state. {CHOOSE}"
                );
                Consequences::new(Claim::Behind(why), Whose::Unknown, None)
            }
            Relation::Replaced(newer) if !self.was_newest => {
                let why = format!(
                    "another cluster has taken over with timeline {newer}, after this one had stopped. To let this node join it, \
                     use --join HOST:PORT --replace-data {newer}. To continue with this cluster instead, stop the other one, \
                     and run `mainstay cluster promote --accept-loss`"
                );
                let denied = Consequences::new(Claim::Denied(why.clone()), Whose::Other, None);
                Consequences { other_cluster: why, ..denied }
            }
            Relation::Replaced(newer) => disputed(format!(
                "another cluster continues the same data with timeline {newer}, although this one is running; {STOP_ONE}"
            )),
            Relation::Disputed(which) => {
                self.was_newest = true;
                disputed(format!("two clusters continue the same data: {which}. {STOP_ONE}"))
            }
            Relation::Newest | Relation::Unlisted(..) => match succession::judge(relation.facts(decision)) {
                Succession::Undecided(Wait::Quiet(other)) => {
                    let why = format!(
                        "this node archives nothing until the cluster whose data it continues has not written to timeline {other} \
                         for a minute. If that cluster is gone, --take-over ends the wait. If this node is a clone, restore it \
                         with --new-cluster"
                    );
                    Consequences::new(Claim::Disputed, Whose::Other, Some(why))
                }
                Succession::Undecided(Wait::Stop(other)) => {
                    let other_cluster = format!(
                        "the cluster whose data this node continues is still writing to timeline {other}, so this node archives \
                         nothing. If this node is a clone, restore it with --new-cluster. If it replaces that cluster, stop the \
                         old nodes: archiving begins a minute later"
                    );
                    Consequences { other_cluster, ..Consequences::new(Claim::Disputed, Whose::Other, None) }
                }
                Succession::Trial | Succession::Undecided(Wait::Answer) => {
                    Consequences::new(Claim::Disputed, Whose::Unknown, None)
                }
                Succession::Successor => {
                    self.was_newest = true;
                    Consequences::OWN
                }
            },
        }
    }

    /// Finds the relation. A primary must have applied the first record of its epoch.
    async fn relate(
        &mut self,
        archive: &Archive,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        role: &RoleView,
    ) -> Result<Relation, Error> {
        let own = store.identity();
        let leads = role.role == RoleName::Primary;
        let relation = match Relation::find(repository, own, &self.documents).await? {
            Relation::Missing => return Ok(self.relate_to_missing(archive, driver, store, repository).await),
            Relation::Unlisted(..) => return self.relate_unlisted(archive, repository, store, leads).await,
            relation @ (Relation::Foreign(_) | Relation::Unreadable(_)) => return Ok(relation),
            relation => relation,
        };
        let term = Some((own.timeline, role.epoch));
        let must_check = if leads { self.checked != term } else { !driver.has_seen_primary() };
        if !must_check || matches!(relation, Relation::Replaced(_)) && !self.was_newest {
            return Ok(relation);
        }
        match lacking(driver, store, repository).await {
            Ok(None) => self.checked = term.filter(|_| leads),
            Ok(Some(what)) => return Ok(Relation::Behind(what)),
            Err(e @ Error::Store { .. }) => return Err(e),
            // The archiver compares again, and reports what is damaged.
            Err(_) => {}
        }
        Ok(relation)
    }

    /// Returns what the copy has and the log lacks. A copy that does not answer in time is asked again only if it had more before:
    /// it must not delay anything, and a primary compares it before it copies.
    async fn lacking_of_copy(
        &mut self,
        driver: &Arc<Driver>,
        store: &Store,
        copy: Option<Repository>,
    ) -> Option<String> {
        let (own, copy) = (store.identity(), copy?);
        let before = self.with_copy.take().filter(|(timeline, _)| *timeline == own.timeline).map(|(_, lacked)| lacked);
        let lacks = match before {
            Some(None) => None,
            before => match tokio::time::timeout(COPY_TIMEOUT, lacking(driver, store, &copy)).await {
                Ok(Ok(lacks)) => lacks.map(|what| format!("in the copy {}, {what}", copy.url())),
                _ => before.flatten(),
            },
        };
        self.with_copy.insert((own.timeline, lacks)).1.clone()
    }

    /// Finds the relation if the repository has not got this timeline yet.
    async fn relate_unlisted(
        &mut self,
        archive: &Archive,
        repository: &Repository,
        store: &Store,
        leads: bool,
    ) -> Result<Relation, Error> {
        let Some((start, began_us)) = timeline_start(store).await else {
            return Ok(if leads { Relation::Newest } else { Relation::NotReady });
        };
        // This cluster is the successor already, or has begun the timeline itself, after an operator accepted a loss.
        if self.was_newest {
            return Ok(Relation::Newest);
        }
        let first = self.first.last_write(repository, &start, began_us);
        let (first, copy) = join!(first, archive.last_write_to_copy(&mut self.copy, store));
        Ok(match (first?, copy) {
            (None, None) => Relation::Newest,
            (first, copy) => Relation::Unlisted(first, copy),
        })
    }

    /// Finds the relation if there is no repository.
    async fn relate_to_missing(
        &mut self,
        archive: &Archive,
        driver: &Driver,
        store: &Arc<Store>,
        repository: &Repository,
    ) -> Relation {
        if recall(store, Known::First(repository)).await {
            // Its disk may only be unmounted, so it says nothing about the old cluster.
            return match archive.succession(driver) {
                Some(Succession::Undecided(_)) => {
                    Relation::Unreadable(Error::RepositoryGone(repository.url().to_owned()).to_string())
                }
                _ => Relation::Missing,
            };
        }
        if !self.was_newest
            && let Some(write) = archive.last_write_to_copy(&mut self.copy, store).await
        {
            return Relation::Unlisted(None, Some(write));
        }
        // No cluster can have taken over from one that is only about to create its repository.
        self.was_newest = true;
        Relation::Missing
    }
}

/// Says what a repository has archived and the log lacks, and keeps the driver from electing a node without it.
async fn lacking(driver: &Arc<Driver>, store: &Store, repository: &Repository) -> Result<Option<String>, Error> {
    let (own, log) = (store.identity(), Arc::new(LogSource::new(Arc::clone(store.log()))));
    match compare_log(repository, own.cluster, own.timeline, log).await {
        Err(e @ Error::LogBehind { epoch, archived, .. }) => {
            driver.set_archived(LogEnd { epoch, lsn: archived });
            Ok(Some(e.to_string()))
        }
        compared => compared.map(|()| None),
    }
}

const STOP_ONE: &str = "Stop the wrong one, and then run `mainstay cluster promote --accept-loss --node` with the primary of the \
                        right one, so that restores use it";
const CHOOSE: &str = "Continue with the archived writes by `mainstay restore --to-latest`, or with the data of this node by \
                      `mainstay cluster promote --accept-loss --node ADDRESS`";

fn unanswered(why: &str) -> String {
    format!(
        "{why}; nothing is archived, and it is not known whether the repository has newer writes or another cluster"
    )
}

/// Waits until this node is no longer the primary that `role` describes. Waits forever for other roles.
async fn until_role_ends(driver: &Driver, role: &RoleView) {
    match role.role {
        RoleName::Primary => driver.until_role_ends(role.epoch).await,
        _ => std::future::pending().await,
    }
}

impl Archive {
    /// Keeps a node with data from leading until it has compared its log with the archive. Call this before the driver runs.
    /// `was_promoted`: an operator has made this node the primary just before this start.
    pub(crate) fn hold_back(&self, driver: &Arc<Driver>, was_promoted: bool) {
        if self.standby().is_some() {
            return;
        }
        self.inner.standing.send_modify(|s| s.origin = Origin::Unknown);
        if was_promoted {
            self.inner.standing.send_modify(|s| s.decided_after = Some(TimelineId(0)));
        } else {
            driver.set_claim(Claim::Unchecked);
        }
    }

    pub(super) fn lead_without_repository(&self, driver: &Arc<Driver>) {
        let facts = Facts { repository: Seen::NotGiven, ..Facts::default() };
        self.inner.standing.send_modify(|s| {
            *s = Standing { whose: Whose::Own, is_answered: true, origin: s.origin, facts, ..Standing::default() };
        });
        driver.set_claim(Claim::Undisputed);
    }

    /// Lets the node lead if the repository has not answered in time.
    pub(super) async fn lead_without_answer(&self, driver: &Arc<Driver>) {
        tokio::time::sleep(ANSWER_TIMEOUT).await;
        if !self.inner.standing.borrow().is_answered {
            driver.set_claim(UNANSWERED);
            self.inner.standing.send_modify(|s| {
                s.obstacle = s.obstacle.take().or(Some(unanswered("cannot get an answer from the repository")))
            });
        }
    }

    /// Compares again and again, on every node with data.
    pub(super) async fn compare_timelines(&self, driver: &Arc<Driver>, store: &Arc<Store>, repository: &Repository) {
        let mut comparison = Comparison::default();
        let (mut roles, began) = (driver.role(), driver.now());
        let mut last_compared = store.identity().timeline;
        loop {
            let own = store.identity().timeline;
            if std::mem::replace(&mut last_compared, own) != own {
                self.forget_other_cluster();
            }
            let role = roles.borrow_and_update().clone();
            let has_changed = |now: &RoleView| (now.role, now.epoch) != (role.role, role.epoch);
            let in_copy = self.newer_in_copy(own);
            let compared = async {
                // The new primary must have applied what the old one remembered.
                let _ = store.applied().reached(role.epoch_start).await;
                // This node may be the first one of a returning cluster.
                let lacks = match !driver.has_seen_primary() && store.log().last().lsn > Lsn::ZERO {
                    true => {
                        join!(self.until_copy_is_listed(), comparison.lacking_of_copy(driver, store, self.copy())).1
                    }
                    false => None,
                };
                match (self.newer_in_copy(own), lacks) {
                    (Some(newer), _) => Ok(Relation::Replaced(newer)),
                    (None, Some(what)) => Ok(Relation::Behind(what)),
                    (None, None) => comparison.relate(self, driver, store, repository, &role).await,
                }
            };
            let related = tokio::select! {
                related = compared => related,
                () = until_role_ends(driver, &role) => continue,
            };
            // It was replaced while it was compared.
            if store.identity().timeline != own {
                continue;
            }
            let pause = match related {
                Ok(relation) => {
                    self.draw_consequences(driver, store, repository, &role, &mut comparison, relation).await
                }
                Err(error) => {
                    let is_archiving = *self.inner.may_archive.borrow() == Some((own, role.epoch));
                    self.inner.standing.send_if_modified(|s| {
                        let is_news = !is_archiving && !s.is_behind && s.whose != Whose::Other;
                        is_news.then(|| s.obstacle = Some(unanswered(&error.to_string()))).is_some()
                    });
                    if is_archiving || role.role == RoleName::Replica && driver.has_seen_primary() {
                        SHORT_INTERVAL
                    } else {
                        RETRY_PAUSE
                    }
                }
            };
            // A cluster that was given up by mistake shows its life soon after the takeover.
            let pause = pause.min(DISPUTED_INTERVAL.max(driver.now().saturating_sub(began) / 4));
            let next = driver.now() + pause;
            while driver.now() < next && store.identity().timeline == own && self.newer_in_copy(own) == in_copy {
                let changed = tokio::time::timeout(LOOK_INTERVAL.min(pause), roles.wait_for(has_changed));
                if changed.await.is_ok() {
                    break;
                }
            }
        }
    }

    /// What was found about another cluster does not hold for a new timeline. Keeping it until the repository answers would hide why
    /// it does not.
    fn forget_other_cluster(&self) {
        self.inner.standing.send_modify(|s| {
            if !std::mem::take(&mut s.other_cluster).is_empty() {
                (s.whose, s.facts) = (Whose::Unknown, Facts::default());
            }
        });
    }

    /// Tells the other parts of the node what a relation means. Returns the time until the next comparison.
    async fn draw_consequences(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        role: &RoleView,
        comparison: &mut Comparison,
        relation: Relation,
    ) -> Duration {
        let own = store.identity().timeline;
        let leads = role.role == RoleName::Primary;
        comparison.has_seen_primary = driver.has_seen_primary();
        let facts = relation.facts(self.decision(driver));
        let pause = match relation {
            Relation::Newest => scaled(INTERVAL),
            Relation::Replaced(_) | Relation::Disputed(_) => scaled(DISPUTED_INTERVAL),
            _ => SHORT_INTERVAL,
        };
        let is_replaced = matches!(relation, Relation::Replaced(_));
        let is_behind = matches!(relation, Relation::Behind(_)) && leads;
        // Without a sign of life in the archive, the nodes of an idle cluster would not lead after their next start.
        let shows_life = is_replaced && comparison.was_newest && leads;
        // A replica may only be about to fetch the newer timeline, so its primary raises the alert. It must not
        // lead either way: the primary that it remembers may be gone.
        let is_silent = is_replaced && role.role == RoleName::Replica && role.primary.is_some();
        let is_pending =
            relation == Relation::NotReady || matches!(succession::judge(facts), Succession::Undecided(Wait::Quiet(_)));
        let may_archive = relation.allows_archiving(comparison.was_newest, facts.decision);
        let Consequences { claim, whose, other_cluster, obstacle } = comparison.judge(relation, facts.decision);
        let other_cluster = if is_silent { String::new() } else { other_cluster };
        self.inner.standing.send_modify(|s| {
            *s = Standing { whose, is_answered: true, obstacle, other_cluster, is_behind, is_pending, facts, ..*s };
        });
        driver.set_claim(claim);
        self.inner.may_archive.send_replace((may_archive && leads).then_some((own, role.epoch)));
        if shows_life {
            show_life(store, role.epoch, repository).await;
        }
        pause
    }

    /// Notes that an operator is about to promote this node by force. Returns the LSN that a new timeline must stay clear of, as far as
    /// the repositories say that in time.
    pub(crate) async fn prepare_promotion(&self, timeline: TimelineId) -> Lsn {
        self.inner.standing.send_modify(|s| {
            // A repeated promotion must not take back the one that has begun this timeline.
            s.decided_after.get_or_insert(timeline);
            // If the promotion fails, the next comparison finds this again.
            if std::mem::take(&mut s.is_behind) {
                s.obstacle = None;
            }
        });
        let used = async |repository: Option<Repository>| {
            tokio::time::timeout(PROMOTION_TIMEOUT, repository?.used_lsn()).await.ok()?.ok()
        };
        let (in_first, in_copy) = join!(used(self.repository()), used(self.copy()));
        in_first.max(in_copy).unwrap_or_default()
    }

    /// Whether the archive has writes that the log of this primary lacks.
    #[must_use]
    pub fn is_ahead_of_log(&self) -> bool {
        self.inner.standing.borrow().is_behind
    }

    /// Another cluster that continues the same data, and what to do. Empty if there is none.
    #[must_use]
    pub fn other_cluster(&self) -> String {
        let found = self.inner.standing.borrow().other_cluster.clone();
        if found.is_empty() { self.inner.other_peer.lock().clone() } else { found }
    }

    /// Remembers what the node has learned about other clusters from the nodes at the addresses of its members.
    pub(crate) fn set_other_peer(&self, found: Option<String>) {
        *self.inner.other_peer.lock() = found.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: TimelineId = TimelineId(7);

    #[test]
    fn only_a_cluster_that_was_dead_stops_leading() {
        let denied = Comparison::default().judge(Relation::Replaced(T), Decision::None);
        assert!(matches!(&denied.claim, Claim::Denied(why) if why.contains("--replace-data")), "{denied:?}");
        // Production that nobody writes to goes on when somebody promotes a standby.
        let mut running = Comparison::default();
        assert_eq!(running.judge(Relation::Newest, Decision::None), Consequences::OWN);
        let disputed = running.judge(Relation::Replaced(T), Decision::None);
        assert_eq!(disputed.claim, Claim::Disputed);
    }
}
