//! Deletes what the retention policy no longer keeps \[I10\].
//!
//! The document of a base backup is deleted first, and what only it needed after that. So a prune that is interrupted
//! leaves valid base backups and objects that nothing needs, which the next one deletes. A [pin](crate::repository::pin) keeps
//! backups and restores from relying on an object at the same time. If the store has no room for the pin, the prune first
//! deletes what no backup reuses: documents of base backups, and the log.
//!
//! Known limit: running nodes can take the space that a prune of a full repository needs.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, TryStreamExt};
use mainstay_engine::store::Identity;
use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use super::retention::{RetainedSet, is_in_use};
use crate::catalog::base::{BaseInfo, read_whole};
use crate::catalog::history::history;
use crate::catalog::inventory::{self, Items};
use crate::catalog::log_transfer::fetch_end;
use crate::catalog::restore_point::read_points;
use crate::catalog::{Catalog, PARALLEL_READS, TimelineArchive, split_object_error};
use crate::error::{Error, Result};
use crate::evidence::objectives::AGE_MAX_US;
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseSummary, TimelineDoc};
use crate::repository::listing::{LIST_PAGE, ListedObject};
use crate::repository::pin::{BATCH, Pin, delete_without_pin};
use crate::repository::{Repository, is_full};
use crate::timers::scaled;
use crate::upkeep::retention::{RetentionPolicy, decide};

/// Age until which an object stays although nothing needs it. An interrupted backup may have uploaded it, and then the
/// next one does not have to.
const UNUSED_AGE: Duration = Duration::from_hours(24);
/// Maximum number of objects to find before deleting them.
const FOUND_MAX: usize = 100_000;

/// What a prune decided about a base backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BaseDecision {
    /// The base backup that was judged.
    #[serde(flatten)]
    pub base: BaseInfo,
    /// The reasons to keep the base backup. It is deleted if there are none.
    pub kept_for: BTreeSet<String>,
}

impl BaseDecision {
    const fn order(&self) -> (CommitTs, u64, Ulid) {
        (self.base.ts, self.base.created_us, self.base.id)
    }
}

/// A number of objects and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ObjectTotals {
    /// Number of objects.
    pub objects: u64,
    /// Total size of the objects in bytes.
    pub bytes: u64,
}

impl ObjectTotals {
    const fn add(&mut self, more: Self) {
        self.objects += more.objects;
        self.bytes += more.bytes;
    }
}

/// The result of a prune. If nothing may be deleted, it says what would be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PruneResult {
    /// All base backups, oldest first.
    pub bases: Vec<BaseDecision>,
    /// Deleted tables and manifests.
    pub tables: ObjectTotals,
    /// Deleted log objects.
    pub log: ObjectTotals,
    /// Whether there are more objects to delete than were counted. Only a dry run stops counting.
    pub has_more: bool,
}

/// Deletes what `policy` does not keep. With `dry_run`, only says what it would delete. `own` is the running cluster that
/// calls this. Its timeline is never abandoned, even if it has not written anything for a long time.
///
/// # Errors
/// - `InUse` while a backup or restore runs. Some objects may be deleted then.
/// - `Unreadable` if a document cannot be read, because the objects that it needs are not known then.
/// - `ForeignCluster` if the repository does not belong to the cluster in `own`.
/// - `Undeleted` if the store refuses to delete a part of the old backups. The rest is deleted then.
/// - `CannotDelete`, or an error of the store.
pub fn prune<'a>(
    repository: &'a Repository,
    own: Option<Identity>,
    policy: &'a RetentionPolicy,
    dry_run: bool,
) -> BoxFuture<'a, Result<PruneResult>> {
    Box::pin(async move {
        Ok(prune_until(repository, own, policy, dry_run, &CancellationToken::new()).await?.unwrap_or_default())
    })
}

/// Prunes until soon after `stop` is canceled, and then releases its pin and returns `None`. The next prune does not
/// repeat what is done.
///
/// # Errors
/// Those of [`prune`].
pub fn prune_until<'a>(
    repository: &'a Repository,
    own: Option<Identity>,
    policy: &'a RetentionPolicy,
    dry_run: bool,
    stop: &'a CancellationToken,
) -> BoxFuture<'a, Result<Option<PruneResult>>> {
    Box::pin(async move {
        let deleting = RwLock::new(());
        repository.verify_owner(own.map(|o| o.cluster)).await?;
        let own = own.map(|o| o.timeline);
        let wall = repository.env().clock.wall();
        // A wrong clock of this machine or of the store must not make backups look old.
        let sweep = |mode, store_time| async move {
            Sweep::new(repository, mode, store_time).await?.run(policy, wall.min(store_time), own).await
        };
        if dry_run {
            return sweep(Mode::DryRun, wall).await.map(Some);
        }
        let take_pin = || repository.pin_to_delete("old backups are being deleted");
        let (pin, earlier) = match take_pin().await {
            Err(e) if is_full(&e) => {
                let (store_time, now_us) = match repository.store_time_us().await {
                    Ok(us) => (CommitTs(us), us),
                    Err(_) => (last_backup_time(repository).await?, wall.0),
                };
                let earlier = match sweep(Mode::Full { now_us }, store_time).await {
                    // There may be room all the same, and the second sweep reports the refusal.
                    Err(Error::Undeleted(_)) => None,
                    earlier => Some(earlier?),
                };
                (take_pin().await?, earlier)
            }
            pin => (pin?, None),
        };
        let sweeping = async { sweep(Mode::Pinned(&pin, &deleting), CommitTs(pin.store_time().await?)).await };
        let result = tokio::select! {
            pruned = sweeping => pruned.map(Some),
            _ = stop.cancelled().then(|()| deleting.write()) => Ok(None),
        };
        pin.release().await;
        let Some(mut pruned) = result? else { return Ok(None) };
        if let Some(earlier) = earlier {
            pruned.bases.extend(earlier.bases.into_iter().filter(|j| j.kept_for.is_empty()));
            pruned.bases.sort_by_key(BaseDecision::order);
            pruned.log.add(earlier.log);
        }
        Ok(Some(pruned))
    })
}

/// Returns when the store received the last base backup. That is a lower bound for its time, if it accepts no object at all.
async fn last_backup_time(repository: &Repository) -> Result<CommitTs> {
    let bases = repository.access().await?.list_objects(ListingScope::Bases).await?;
    Ok(CommitTs(bases.iter().map(|l| l.written_us).max().unwrap_or(0)))
}

/// Runs `work` in concurrent batches. An error cancels nothing that has begun, because that may be a deletion.
async fn side_by_side<T>(work: Vec<impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    let mut work = work.into_iter();
    let mut done = Vec::new();
    while work.len() > 0 {
        done.extend(join_all(work.by_ref().take(PARALLEL_READS)).await.into_iter().collect::<Result<Vec<_>>>()?);
    }
    Ok(done)
}

/// What a [`Sweep`] may delete.
#[derive(Clone, Copy)]
enum Mode<'a> {
    DryRun,
    /// No tables or manifests, because there is no room for a pin. `now_us` decides which other pins have expired.
    Full {
        now_us: u64,
    },
    /// Anything, under a pin. Each deletion holds the lock, because none may arrive after the pin is released.
    Pinned(&'a Pin, &'a RwLock<()>),
}

/// Deletes objects of one repository.
struct Sweep<'a> {
    repository: &'a Repository,
    access: Access,
    catalog: Catalog,
    /// The timelines that may still have log objects.
    logs: BTreeSet<TimelineId>,
    mode: Mode<'a>,
    store_time: CommitTs,
    has_more: AtomicBool,
    /// The first refusal of the store to delete an object.
    refusal: Mutex<Option<Error>>,
    /// The deletions whose entry in the inventory had no room. The lock keeps the sweeps from competing for the next entry.
    unrecorded: tokio::sync::Mutex<Items>,
}

impl<'a> Sweep<'a> {
    async fn new(repository: &'a Repository, mode: Mode<'a>, store_time: CommitTs) -> Result<Self> {
        let access = repository.access().await?;
        let logs = access.list_logs().await?.timelines;
        let catalog = Catalog::load_outline(repository, &logs).await?;
        if !catalog.problems.is_empty() {
            let texts: Vec<_> = catalog.problems.iter().map(|problem| problem.text.as_str()).collect();
            return Err(Error::Unreadable(texts.join("; ")));
        }
        Ok(Self {
            repository,
            access,
            catalog,
            logs,
            mode,
            store_time,
            has_more: Default::default(),
            refusal: Default::default(),
            unrecorded: Default::default(),
        })
    }

    async fn run(self, policy: &RetentionPolicy, now: CommitTs, own: Option<TimelineId>) -> Result<PruneResult> {
        let swept = self.sweep_all(policy, now, own).await;
        let recorded = inventory::record_deleted(self.repository, self.unrecorded.into_inner()).await;
        swept.and_then(|pruned| recorded.map(|()| pruned))
    }

    async fn sweep_all(&self, policy: &RetentionPolicy, now: CommitTs, own: Option<TimelineId>) -> Result<PruneResult> {
        let kept = self.decide(policy, now, own).await?;
        let judge = |base: &BaseSummary| BaseDecision { base: BaseInfo::from(base), kept_for: kept.reasons(base.id) };
        let mut bases: Vec<_> = self.catalog.bases.iter().map(judge).collect();
        bases.sort_by_key(BaseDecision::order);
        let old = bases.iter().filter(|j| j.kept_for.is_empty()).map(|j| ObjectName::Base(j.base.id));
        // If a document that stays cannot be read now, nothing may be deleted.
        let mut needed = HashSet::new();
        self.add_needed(|base| kept.bases.contains_key(&base.id), &mut needed).await?;
        if !self.delete(&old.collect::<Vec<_>>()).await? {
            let left: BTreeSet<_> =
                self.access.list_objects(ListingScope::Bases).await?.iter().map(|l| l.name).collect();
            let is_left = |base: &BaseSummary| left.contains(&ObjectName::Base(base.id));
            self.add_needed(|base| !kept.bases.contains_key(&base.id) && is_left(base), &mut needed).await?;
        }
        let tables = match self.mode {
            Mode::Full { .. } => ObjectTotals::default(),
            Mode::DryRun | Mode::Pinned(..) => self.sweep_tables(&needed).await?,
        };
        let mut log = ObjectTotals::default();
        let sweeps = self.logs.iter().map(|t| self.sweep_log(*t, self.catalog.archive(*t), kept.log.get(t).copied()));
        side_by_side(sweeps.collect()).await?.into_iter().for_each(|deleted| log.add(deleted));
        // Pins, test objects, reports and the history belong to no backup, so it is no error if they stay.
        let refusal = self.refusal.lock().take();
        self.sweep(ListingScope::Pins, |l| Some(self.is_old(l))).await?;
        self.sweep(ListingScope::Probes, |l| Some(self.is_old(l))).await?;
        self.delete(&self.access.obsolete_reports(|l| self.is_old(l)).await?).await?;
        let oldest_us = self.store_time.0.saturating_sub(AGE_MAX_US);
        // A copy gets an object later than its name says.
        let named_before = ObjectName::Objectives(now.0.saturating_sub(AGE_MAX_US));
        self.sweep(ListingScope::Objectives, |l| Some(l.written_us < oldest_us || l.name < named_before)).await?;
        if let Some(e) = refusal {
            return Err(Error::Undeleted(Box::new(e)));
        }
        Ok(PruneResult { bases, tables, log, has_more: self.has_more.load(Ordering::Relaxed) })
    }

    /// Decides what to keep. A database that starts on empty disks leaves a timeline each time. So this reads the log only of those
    /// timelines that would be deleted by their documents alone.
    async fn decide(&self, policy: &RetentionPolicy, now: CommitTs, own: Option<TimelineId>) -> Result<RetainedSet> {
        let catalog = &self.catalog;
        let since = policy.used_since(now);
        let points = read_points(&self.access, catalog.repo.cluster).await?;
        let children = self.children()?;
        let mut used = BTreeSet::from_iter(own);
        let mut continued = children.iter().map(|child| child.parent).filter(|parent| Some(*parent) != own).collect();
        let kept = decide(policy, now, catalog, &points, &used, &continued)?;
        let doomed =
            children.into_iter().filter(|c| self.logs.contains(&c.parent) && !kept.log.contains_key(&c.parent));
        for timeline in
            side_by_side(doomed.map(|child| self.left_behind_by(child)).collect()).await?.into_iter().flatten()
        {
            continued.remove(&timeline);
        }
        let silent = self.logs.difference(&continued).filter(|timeline| !is_in_use(catalog, **timeline, since));
        used.extend(
            side_by_side(silent.map(|timeline| self.archived_since(*timeline, since)).collect())
                .await?
                .into_iter()
                .flatten(),
        );
        decide(policy, now, catalog, &points, &used, &continued)
    }

    /// Returns `timeline` if it has a log object that was written at or after `since`.
    async fn archived_since(&self, timeline: TimelineId, since: CommitTs) -> Result<Option<TimelineId>> {
        let Some(epoch) = self.catalog.archive(timeline).epochs.values().next_back() else { return Ok(None) };
        let from = self.catalog.bases_on(timeline).map(|base| base.at.lsn).fold(epoch.start_lsn, Lsn::max);
        let has_recent = |listed: &[ListedObject]| listed.iter().any(|l| l.written_us >= since.0);
        Ok(has_recent(&self.access.list_log(epoch, from, has_recent).await?.objects).then_some(timeline))
    }

    /// Returns the timelines in the history of the owner whose parents have no document after the fork.
    fn children(&self) -> Result<Vec<&TimelineDoc>> {
        let catalog = &self.catalog;
        let Some(newest) = catalog.owner.as_ref().and(catalog.newest_timelines().pop()) else { return Ok(Vec::new()) };
        let is_at_end = |child: &&TimelineDoc| {
            catalog.archive(child.parent).epochs.values().all(|epoch| epoch.start_lsn <= child.fork_lsn)
                && catalog.bases_on(child.parent).all(|base| base.at.lsn <= child.fork_lsn)
        };
        Ok(history(catalog, newest)?
            .iter()
            .filter_map(|range| catalog.timelines.get(&range.timeline))
            .filter(is_at_end)
            .collect())
    }

    /// Returns the parent of a timeline, unless the hash of the fork proves that the child has all of its log \[I14\].
    async fn left_behind_by(&self, child: &TimelineDoc) -> Result<Option<TimelineId>> {
        let TimelineDoc { cluster, parent, fork_lsn, fork_chain, .. } = *child;
        let mut archive = self.catalog.archive(parent).clone();
        archive.list(&self.access, parent, fork_lsn, Lsn::MAX).await?;
        let is_fork = |at: Position| (at.lsn, Some(at.chain)) == (fork_lsn, fork_chain);
        let last = archive.listed_slices().filter(|slice| slice.to >= fork_lsn).max_by_key(|slice| slice.to);
        let is_continued = match last {
            _ if !archive.unknown.is_empty() => false,
            Some(slice) => split_object_error(fetch_end(&self.access, cluster, &slice).await)?.is_ok_and(is_fork),
            None if self.catalog.bases_on(parent).any(|base| is_fork(base.at.into())) => true,
            // A directory is also listed when it is empty.
            None => self.access.find(ListingScope::Log(parent), LIST_PAGE, |_| Some(true)).await?.is_empty(),
        };
        Ok((!is_continued).then_some(parent))
    }

    /// Whether an object is so old that no unfinished backup can need it.
    fn is_old(&self, object: &ListedObject) -> bool {
        self.store_time.0.saturating_sub(object.written_us) >= scaled(UNUSED_AGE).as_micros() as u64
    }

    /// Adds the tables and manifests of the base backups that `is_staying` chooses. It keeps only the start of each hash, so an object
    /// that nothing needs may stay by chance.
    async fn add_needed(&self, is_staying: impl Fn(&BaseSummary) -> bool, needed: &mut HashSet<u64>) -> Result<()> {
        let mut docs = read_whole(&self.access, self.catalog.bases.iter().copied().filter(is_staying).collect());
        let unreadable = |e: Error| if e.is_unusable() { Error::Unreadable(e.to_string()) } else { e };
        while let Some(doc) = docs.try_next().await.map_err(unreadable)? {
            needed.extend(
                doc.tables.iter().map(|table| table.blake3).chain([doc.manifest.blake3]).map(|hash| hash.start()),
            );
        }
        Ok(())
    }

    async fn sweep_tables(&self, needed: &HashSet<u64>) -> Result<ObjectTotals> {
        let is_garbage = |l: &ListedObject| match l.name {
            ObjectName::Table(hash) | ObjectName::Manifest(hash) => {
                Some(!needed.contains(&hash.start()) && self.is_old(l))
            }
            _ => Some(false),
        };
        let mut deleted = self.sweep(ListingScope::Tables, is_garbage).await?;
        deleted.add(self.sweep(ListingScope::Manifests, is_garbage).await?);
        Ok(deleted)
    }

    /// Deletes the log objects of a timeline that have no record from `keep` on. Deletes all if that is `None`.
    async fn sweep_log(
        &self,
        timeline: TimelineId,
        archive: &TimelineArchive,
        keep: Option<Lsn>,
    ) -> Result<ObjectTotals> {
        let keep = keep.unwrap_or(Lsn::MAX);
        let Some(last) = archive.epochs.values().rfind(|epoch| epoch.start_lsn < keep) else {
            return Ok(ObjectTotals::default());
        };
        if keep < Lsn::MAX {
            // The last object shows a new archiver where to continue. It may be older than the base backup.
            let mut recent = archive.clone();
            recent.list(&self.access, timeline, keep, Lsn::MAX).await?;
            if recent.last().is_none() {
                return Ok(ObjectTotals::default());
            }
        }
        // The names sort by the epoch, and then by the last record.
        let is_garbage = |l: &ListedObject| match l.name {
            ObjectName::Wal(name) if name.last < keep => {
                Some(self.catalog.written.contains_key(&ObjectName::Epoch(timeline, name.epoch)))
            }
            ObjectName::Wal(name) if name.epoch < last.epoch => Some(false),
            _ => None,
        };
        self.sweep(ListingScope::Log(timeline), is_garbage).await
    }

    /// Deletes the objects that `is_garbage` selects. As in [`Access::find`], `None` ends the search.
    async fn sweep(
        &self,
        what: ListingScope,
        is_garbage: impl Fn(&ListedObject) -> Option<bool>,
    ) -> Result<ObjectTotals> {
        let mut deleted = ObjectTotals::default();
        loop {
            let found = self.access.find(what, FOUND_MAX, &is_garbage).await?;
            let bytes = found.iter().map(|l| l.bytes).sum();
            deleted.add(ObjectTotals { objects: found.len() as u64, bytes });
            let are_gone = self.delete(&found.iter().map(|l| l.name).collect::<Vec<_>>()).await?;
            let is_last = found.len() < FOUND_MAX;
            // The next search would find the objects that stay again.
            if is_last || !are_gone || matches!(self.mode, Mode::DryRun) {
                self.has_more.fetch_or(!is_last, Ordering::Relaxed);
                return Ok(deleted);
            }
        }
    }

    /// Tells the inventory of a deletion. In a full store, that has to wait until the deletion has made room.
    async fn record(&self, deletion: Items) -> Result<()> {
        let mut unrecorded = self.unrecorded.lock().await;
        if matches!(self.mode, Mode::Pinned(..)) {
            match inventory::record_deleted(self.repository, deletion.clone()).await {
                Err(e) if is_full(&e) => {}
                recorded => return recorded,
            }
        }
        unrecorded.objects.extend(deletion.objects);
        unrecorded.log.extend(deletion.log);
        Ok(())
    }

    /// Deletes objects, unless this is a dry run. Returns false if the store refuses to delete some.
    async fn delete(&self, names: &[ObjectName]) -> Result<bool> {
        if !matches!(self.mode, Mode::DryRun) {
            self.record(inventory::deletion_of(names)).await?;
        }
        let refusal = match self.mode {
            Mode::DryRun => None,
            Mode::Full { now_us } => delete_without_pin(&self.access, names, now_us).await?,
            Mode::Pinned(pin, deleting) => {
                let mut refusal = None;
                for batch in names.chunks(BATCH) {
                    let _held = deleting.read().await;
                    refusal = refusal.or(pin.delete(batch).await?);
                }
                refusal
            }
        };
        Ok(refusal.map(|e| _ = self.refusal.lock().get_or_insert(e)).is_none())
    }
}
