//! Compares the timeline of this node with the repository, to notice that another cluster continues the same data.
//!
//! That happens when a lost region returns after its standby was promoted, or when production is restored on a test machine.
//! A node starts without waiting for the repository. But it archives nothing before the first comparison, because its own
//! objects would then look as if this cluster had always been there. The clock of the object store decides what came first.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::TimelineArchive;
use mainstay_backup::repository::names::{Listing, ObjectName};
use mainstay_backup::{Error, Repository, Target, archived_lsn, plan};
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, TimelineId};
use mainstay_replication::core::Claim;
use mainstay_replication::driver::{Driver, RoleName};
use tokio_util::sync::CancellationToken;

use super::Archive;
use super::known_repository::touch;
use crate::directory::identity_written_us;

/// Time between two comparisons if this timeline continues the cluster.
const INTERVAL: Duration = Duration::from_secs(300);
/// Time between two comparisons while another cluster continues the same data.
const DISPUTED_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two comparisons while it is not known whether this node may archive.
const SHORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two checks whether this node has another timeline or epoch.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// If the older timeline is not written for this long, its cluster counts as stopped.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// How the timeline of this node relates to the others in the repository.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Relation {
    /// It continues the cluster.
    Newest,
    /// The repository says nothing about it. The archiver reports why.
    Unknown,
    /// This timeline is not applied yet.
    NotReady,
    /// This newer timeline began after this one had been written for the last time.
    Replaced(TimelineId),
    /// Both this timeline and another one are written.
    Disputed(String),
    /// This timeline is not in the repository yet. The one that it continues was written after this one began, the last time
    /// at this moment.
    ParentIsWritten(TimelineId, u64),
}

/// What the node has learned since it started.
#[derive(Debug, Default)]
struct Comparison {
    /// Its cluster was the newest one while this process was running. So it cannot have been dead when another one began.
    was_newest: bool,
    /// When the parent was last written, and since when this node has seen nothing newer.
    parent: Option<(u64, Duration)>,
}

impl Comparison {
    /// Returns whether the node may lead, and whether it may archive. `now` is a monotonic clock.
    fn judge(&mut self, relation: Relation, now: Duration) -> (Claim, bool, String) {
        match relation {
            Relation::Newest => {
                self.was_newest = true;
                (Claim::Undisputed, true, String::new())
            }
            Relation::Unknown => (Claim::Undisputed, true, String::new()),
            Relation::NotReady => (Claim::Undisputed, false, String::new()),
            Relation::Replaced(newer) if !self.was_newest => {
                let why = format!(
                    "another cluster has taken over with timeline {newer}, after this one had stopped. To let this node join it, \
                     use --join HOST:PORT --replace-data {newer}. To continue with this cluster instead, stop the other one, \
                     and run `mainstay cluster promote --accept-loss`"
                );
                (Claim::Denied(why.clone()), false, why)
            }
            Relation::Replaced(newer) => (
                Claim::Disputed,
                true,
                format!(
                    "another cluster continues the same data with timeline {newer}, although this one is running; {STOP_ONE}"
                ),
            ),
            Relation::Disputed(which) => {
                self.was_newest = true;
                (Claim::Disputed, true, format!("two clusters continue the same data: {which}. {STOP_ONE}"))
            }
            // This cluster has begun the timeline itself, after an operator accepted a loss.
            Relation::ParentIsWritten(..) if self.was_newest => (Claim::Undisputed, true, String::new()),
            Relation::ParentIsWritten(parent, at) => {
                let since = match self.parent {
                    Some((seen, since)) if seen == at => since,
                    _ => now,
                };
                self.parent = Some((at, since));
                if now.saturating_sub(since) >= QUIET_TIME {
                    self.was_newest = true;
                    return (Claim::Undisputed, true, String::new());
                }
                let why = format!(
                    "the cluster whose data this node continues is still writing to timeline {parent}, so this node archives \
                     nothing. If this node is a copy, restore it with --new-cluster. If it replaces that cluster, stop the \
                     old nodes: archiving begins a minute later"
                );
                (Claim::Disputed, false, why)
            }
        }
    }
}

const STOP_ONE: &str = "Stop the wrong one, and then run `mainstay cluster promote --accept-loss --node` with the primary of the \
                        right one, so that restores use it";

/// `is_applied` says that this node leads and has applied the first record of its epoch.
async fn relate(repository: &Repository, store: &Arc<Store>, is_applied: bool) -> Result<Relation, Error> {
    let own = store.identity();
    match repository.verify_owner(Some(own.cluster)).await {
        Ok(_) => {}
        // Nothing may be written there.
        Err(e @ (Error::Store { .. } | Error::ForeignCluster { .. })) => return Err(e),
        Err(_) => return Ok(Relation::Unknown),
    }
    let access = repository.access().await?;
    let (listed, _) = access.list(Listing::Timelines).await?;
    if !listed.iter().any(|l| l.name == ObjectName::Timeline(own.timeline)) {
        return relate_to_parent(repository, store, is_applied).await;
    }
    if listed.len() == 1 {
        return Ok(Relation::Newest);
    }
    Ok(match plan(repository, Target::Latest, None).await.map(|plan| plan.timeline) {
        Ok(newest) | Err(Error::NoBase { timeline: newest }) if newest == own.timeline => Relation::Newest,
        Ok(newer) | Err(Error::NoBase { timeline: newer }) => Relation::Replaced(newer),
        Err(Error::Ambiguous(which)) => Relation::Disputed(which),
        Err(e @ Error::Store { .. }) => return Err(e),
        Err(_) => Relation::Unknown,
    })
}

async fn relate_to_parent(repository: &Repository, store: &Arc<Store>, is_applied: bool) -> Result<Relation, Error> {
    let own = store.identity();
    let Some(start) = store.tree().timeline().filter(|t| t.timeline == own.timeline) else {
        return Ok(if is_applied { Relation::Newest } else { Relation::NotReady });
    };
    let access = repository.access().await?;
    let archive = TimelineArchive::load(&access, own.cluster, start.parent).await?;
    // There is none if this is the first timeline, or if only the repository is new.
    let Some(epoch) = archive.epochs.values().next_back() else { return Ok(Relation::Newest) };
    let end = archived_lsn(repository, own.cluster, start.parent, Lsn::ZERO).await?.unwrap_or_default();
    let (log, _) = access.list_log(epoch, end, |_| false).await?;
    let written = log.iter().map(|l| l.written_us).max().unwrap_or_default();
    // Commit timestamps continue those of the cluster, so they do not say when this node began the timeline.
    let dir = store.dir().to_owned();
    let began = tokio::task::spawn_blocking(move || identity_written_us(&dir)).await.unwrap_or(u64::MAX);
    Ok(if written > began { Relation::ParentIsWritten(start.parent, written) } else { Relation::Newest })
}

impl Archive {
    /// Compares timelines until `stop` is canceled, on every node with data. A standby follows another cluster anyway.
    pub async fn compare_timelines(self, driver: Arc<Driver>, stop: CancellationToken) {
        let Some(repository) = self.inner.repository.clone().filter(|_| self.standby().is_none()) else { return };
        tokio::select! {
            () = self.compare_all(&driver, &repository) => {}
            () = stop.cancelled() => {}
        }
    }

    async fn compare_all(&self, driver: &Arc<Driver>, repository: &Repository) {
        let mut ready = driver.ready();
        let _ = ready.wait_for(|r| *r).await;
        let Some(store) = driver.store() else { return };
        let mut comparison = Comparison::default();
        loop {
            let own = store.identity().timeline;
            let role = driver.role().borrow().clone();
            let leads = role.role == RoleName::Primary;
            let is_applied = leads && store.applied().get() >= role.epoch_start;
            let mut pause = SHORT_INTERVAL;
            match relate(repository, store, is_applied).await {
                // It was replaced while it was compared.
                _ if store.identity().timeline != own => continue,
                Ok(relation) => {
                    let is_idle = matches!(relation, Relation::Replaced(_)) && comparison.was_newest;
                    match relation {
                        Relation::Newest => pause = INTERVAL,
                        Relation::Replaced(_) | Relation::Disputed(_) => pause = DISPUTED_INTERVAL,
                        Relation::NotReady if leads => pause = LOOK_INTERVAL,
                        _ => {}
                    }
                    // A replica may only be about to copy the newer timeline, so its primary raises the alert. It must not
                    // lead either way: the primary that it remembers may be gone.
                    let follows = role.role == RoleName::Replica && role.primary.is_some();
                    let is_silent = follows && matches!(relation, Relation::Replaced(_));
                    let (claim, may_archive, why) = comparison.judge(relation, driver.now());
                    driver.set_claim(claim);
                    *self.inner.other_cluster.lock() = if is_silent { String::new() } else { why };
                    if self.inner.may_archive.borrow().is_none() {
                        *self.inner.ended.lock() = None;
                    }
                    self.inner.may_archive.send_replace(may_archive.then_some(own));
                    if is_idle {
                        show_life(driver, store, repository).await;
                    }
                }
                Err(error) => {
                    if self.inner.may_archive.borrow().is_none() {
                        *self.inner.ended.lock() = Some(error.to_string());
                    }
                }
            }
            let next = driver.now() + pause;
            let has_changed = || {
                let now = driver.role().borrow().clone();
                store.identity().timeline != own || (now.role, now.epoch) != (role.role, role.epoch)
            };
            while driver.now() < next && !has_changed() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        }
    }

    /// Waits until this node may archive its timeline.
    pub(super) async fn until_compared(&self, store: &Store) {
        let mut may_archive = self.inner.may_archive.subscribe();
        // The sender is never dropped before this.
        let _ = may_archive.wait_for(|t| *t == Some(store.identity().timeline)).await;
    }

    /// Another cluster that continues the same data, and what to do. Empty if there is none.
    #[must_use]
    pub fn other_cluster(&self) -> String {
        let found = self.inner.other_cluster.lock().clone();
        if found.is_empty() { self.inner.other_peer.lock().clone() } else { found }
    }

    /// Remembers what the node has learned about other clusters from the nodes at the addresses of its members.
    pub(crate) fn set_other_peer(&self, found: Option<String>) {
        *self.inner.other_peer.lock() = found.unwrap_or_default();
    }
}

/// Writes a record, so that the archive shows that this cluster is running. Otherwise, its nodes would not lead after their
/// next start.
async fn show_life(driver: &Driver, store: &Arc<Store>, repository: &Repository) {
    let role = driver.role().borrow().clone();
    if role.role != RoleName::Primary {
        return;
    }
    let to = Arc::clone(store);
    let repository = repository.clone();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || touch(&to, role.epoch, &repository)).await {
        tracing::debug!(%error, "cannot write a record for the archive");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: TimelineId = TimelineId(7);

    #[test]
    fn only_a_cluster_that_was_dead_stops_leading() {
        let at = Duration::from_secs;
        let mut returned = Comparison::default();
        let denied = returned.judge(Relation::Replaced(T), at(1));
        assert!(matches!(&denied, (Claim::Denied(why), false, _) if why.contains("--replace-data")), "{denied:?}");
        // Production that nobody writes to goes on when somebody promotes a standby.
        let mut running = Comparison::default();
        assert_eq!(running.judge(Relation::Newest, at(1)), (Claim::Undisputed, true, String::new()));
        let disputed = running.judge(Relation::Replaced(T), at(2));
        assert!(matches!(disputed, (Claim::Disputed, true, _)), "{disputed:?}");
    }

    #[test]
    fn a_copy_archives_nothing_while_the_original_is_written() {
        let mut copy = Comparison::default();
        let mut may_archive =
            |written, now| copy.judge(Relation::ParentIsWritten(T, written), Duration::from_secs(now)).1;
        assert!(!may_archive(5, 0));
        assert!(!may_archive(5, 59));
        assert!(!may_archive(6, 60));
        assert!(!may_archive(6, 119));
        assert!(may_archive(6, 120));
    }
}
