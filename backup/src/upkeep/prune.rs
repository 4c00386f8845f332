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

use futures::future::BoxFuture;
use mainstay_engine::store::Identity;
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use parking_lot::Mutex;
use serde::Serialize;
use ulid::Ulid;

use crate::catalog::base::BaseInfo;
use crate::catalog::history::{TimelineRange, history};
use crate::catalog::restore_point::read_points;
use crate::catalog::{Catalog, TimelineArchive};
use crate::error::{Error, Result};
use crate::evidence::objectives::AGE_MAX_US;
use crate::names::{ContentHash, Listing, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::BaseDoc;
use crate::repository::listing::{LIST_PAGE, Listed};
use crate::repository::pin::{Pin, delete_without_pin};
use crate::repository::{Repository, is_full};
use crate::timers::scaled;
use crate::upkeep::retention::{Policy, decide};

/// Age until which an object stays although nothing needs it. An interrupted backup may have uploaded it, and then the
/// next one does not have to.
const UNUSED_AGE: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of objects to find before deleting them.
const FOUND_MAX: usize = 100_000;

/// What a prune decided about a base backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Judged {
    /// The base backup.
    #[serde(flatten)]
    pub base: BaseInfo,
    /// The reasons to keep it. It is deleted if there are none.
    pub kept_for: BTreeSet<String>,
}

impl Judged {
    const fn order(&self) -> (CommitTs, u64, Ulid) {
        (self.base.ts, self.base.created_us, self.base.id)
    }
}

/// A number of objects and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Amount {
    /// Number of objects.
    pub objects: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

impl Amount {
    const fn add(&mut self, more: Self) {
        self.objects += more.objects;
        self.bytes += more.bytes;
    }
}

/// The result of a prune. If nothing may be deleted, it says what would be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// All base backups, oldest first.
    pub bases: Vec<Judged>,
    /// Deleted tables and manifests.
    pub tables: Amount,
    /// Deleted log objects.
    pub log: Amount,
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
    policy: &'a Policy,
    dry_run: bool,
) -> BoxFuture<'a, Result<Pruned>> {
    Box::pin(async move {
        repository.verify_owner(own.map(|o| o.cluster)).await?;
        let own = own.map(|o| o.timeline);
        let wall = repository.env().clock.wall();
        // A wrong clock of this machine or of the store must not make backups look old.
        let sweep = |mode, store_time| async move {
            Sweep::new(repository, mode, store_time).await?.run(policy, wall.min(store_time), own).await
        };
        if dry_run {
            return sweep(Mode::DryRun, wall).await;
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
        let result = async { sweep(Mode::Pinned(&pin), CommitTs(pin.store_time().await?)).await }.await;
        pin.release().await;
        let mut pruned = result?;
        if let Some(earlier) = earlier {
            pruned.bases.extend(earlier.bases.into_iter().filter(|j| j.kept_for.is_empty()));
            pruned.bases.sort_by_key(Judged::order);
            pruned.log.add(earlier.log);
        }
        Ok(pruned)
    })
}

/// Returns when the store received the last base backup. That is a lower bound for its time, if it accepts no object at all.
async fn last_backup_time(repository: &Repository) -> Result<CommitTs> {
    let (bases, _) = repository.access().await?.list(Listing::Bases).await?;
    Ok(CommitTs(bases.iter().map(|l| l.written_us).max().unwrap_or(0)))
}

/// What a [`Sweep`] may delete.
#[derive(Clone, Copy)]
enum Mode<'a> {
    DryRun,
    /// No tables or manifests, because there is no room for a pin. `now_us` decides which other pins have expired.
    Full {
        now_us: u64,
    },
    Pinned(&'a Pin),
}

/// Deletes objects of one repository.
struct Sweep<'a> {
    access: Access,
    catalog: Catalog,
    mode: Mode<'a>,
    store_time: CommitTs,
    has_more: AtomicBool,
    /// The first refusal of the store to delete an object.
    refusal: Mutex<Option<Error>>,
}

impl<'a> Sweep<'a> {
    async fn new(repository: &Repository, mode: Mode<'a>, store_time: CommitTs) -> Result<Self> {
        let catalog = Catalog::load_outline(repository).await?;
        if !catalog.problems.is_empty() {
            return Err(Error::Unreadable(catalog.problems.join("; ")));
        }
        let (has_more, refusal) = Default::default();
        Ok(Self { access: repository.access().await?, catalog, mode, store_time, has_more, refusal })
    }

    async fn run(self, policy: &Policy, now: CommitTs, own: Option<TimelineId>) -> Result<Pruned> {
        let points = read_points(&self.access, self.catalog.repo.cluster).await?;
        let mut used = self.archived_since(policy.used_since(now)).await?;
        let mut continued = self.continued(&used).await?;
        continued.retain(|timeline| Some(*timeline) != own);
        used.extend(own);
        let kept = decide(policy, now, &self.catalog, &points, &used, &continued)?;
        let judge = |base: &BaseDoc| Judged { base: BaseInfo::from(base), kept_for: kept.reasons(base.id) };
        let mut bases: Vec<_> = self.catalog.bases.iter().map(judge).collect();
        bases.sort_by_key(Judged::order);
        let old = bases.iter().filter(|j| j.kept_for.is_empty()).map(|j| ObjectName::Base(j.base.id));
        let mut staying: BTreeSet<_> = kept.bases.keys().copied().map(ObjectName::Base).collect();
        if !self.delete(&old.collect::<Vec<_>>()).await? {
            staying.extend(self.access.list(Listing::Bases).await?.0.iter().map(|l| l.name));
        }
        let tables = match self.mode {
            Mode::Full { .. } => Amount::default(),
            Mode::DryRun | Mode::Pinned(_) => self.sweep_tables(&staying).await?,
        };
        let mut log = Amount::default();
        for (timeline, archive) in &self.catalog.archives {
            log.add(self.sweep_log(*timeline, archive, kept.log.get(timeline).copied()).await?);
        }
        // Pins, test objects and the history belong to no backup, so it is no error if they stay.
        let refusal = self.refusal.lock().take();
        self.sweep(Listing::Pins, |l| Some(self.is_old(l))).await?;
        self.sweep(Listing::Probes, |l| Some(self.is_old(l))).await?;
        let oldest_us = self.store_time.0.saturating_sub(AGE_MAX_US);
        // A copy gets an object later than its name says.
        let named_before = ObjectName::Objectives(now.0.saturating_sub(AGE_MAX_US));
        self.sweep(Listing::Objectives, |l| Some(l.written_us < oldest_us || l.name < named_before)).await?;
        if let Some(e) = refusal {
            return Err(Error::Undeleted(Box::new(e)));
        }
        Ok(Pruned { bases, tables, log, has_more: self.has_more.into_inner() })
    }

    /// Returns the timelines with a log object that was written since then.
    async fn archived_since(&self, since: CommitTs) -> Result<BTreeSet<TimelineId>> {
        let mut found = BTreeSet::new();
        for (timeline, archive) in &self.catalog.archives {
            let Some(epoch) = archive.epochs.keys().next_back() else { continue };
            let is_recent = |l: &Listed| Some(l.written_us >= since.0);
            if !self.access.find(Listing::Wal(*timeline, *epoch), LIST_PAGE, is_recent).await?.is_empty() {
                found.insert(*timeline);
            }
        }
        Ok(found)
    }

    /// Returns the timelines in the history of the owner that have nothing after their fork, and that still have a base backup or
    /// recent log. A database that starts on empty disks leaves one each time.
    async fn continued(&self, used: &BTreeSet<TimelineId>) -> Result<BTreeSet<TimelineId>> {
        let (catalog, mut found) = (&self.catalog, BTreeSet::new());
        let Some(newest) = catalog.owner.as_ref().and(catalog.newest_timelines().pop()) else { return Ok(found) };
        for TimelineRange { timeline, to, .. } in history(catalog, newest)? {
            let (mut archive, last_base) =
                (catalog.archive(timeline).clone(), catalog.bases_on(timeline).map(|b| b.at.lsn).max());
            let begins_later = archive.epochs.values().any(|epoch| epoch.start_lsn > to);
            if timeline == newest
                || begins_later
                || last_base > Some(to)
                || last_base.is_none() && !used.contains(&timeline)
            {
                continue;
            }
            archive.list(&self.access, timeline, to.next(), Lsn::MAX).await?;
            if archive.unknown.is_empty() && archive.named().all(|piece| piece.to <= to) {
                found.insert(timeline);
            }
        }
        Ok(found)
    }

    /// Whether an object is so old that no unfinished backup can need it.
    fn is_old(&self, object: &Listed) -> bool {
        self.store_time.0.saturating_sub(object.written_us) >= scaled(UNUSED_AGE).as_micros() as u64
    }

    /// Deletes the tables and manifests that none of the base backups in `staying` contains.
    async fn sweep_tables(&self, staying: &BTreeSet<ObjectName>) -> Result<Amount> {
        let bases = self.catalog.bases.iter().filter(|b| staying.contains(&ObjectName::Base(b.id)));
        let hashes = |b: &BaseDoc| b.tables.iter().map(|t| t.blake3).chain([b.manifest.blake3]).collect::<Vec<_>>();
        let needed: HashSet<ContentHash> = bases.flat_map(hashes).collect();
        let is_garbage = |l: &Listed| match l.name {
            ObjectName::Table(hash) | ObjectName::Manifest(hash) => Some(!needed.contains(&hash) && self.is_old(l)),
            _ => Some(false),
        };
        let mut deleted = self.sweep(Listing::Tables, is_garbage).await?;
        deleted.add(self.sweep(Listing::Manifests, is_garbage).await?);
        Ok(deleted)
    }

    /// Deletes the log objects of a timeline that have no record from `keep` on. Deletes all if that is `None`.
    async fn sweep_log(&self, timeline: TimelineId, archive: &TimelineArchive, keep: Option<Lsn>) -> Result<Amount> {
        if let Some(keep) = keep {
            // The last object shows a new archiver where to continue. It may be older than the base backup.
            let mut recent = archive.clone();
            recent.list(&self.access, timeline, keep, Lsn::MAX).await?;
            if recent.last().is_none() {
                return Ok(Amount::default());
            }
        }
        let keep = keep.unwrap_or(Lsn::MAX);
        let Some(last) = archive.epochs.values().rfind(|epoch| epoch.start_lsn < keep) else {
            return Ok(Amount::default());
        };
        // The names sort by the epoch, and then by the last record.
        let is_garbage = |l: &Listed| match l.name {
            ObjectName::Wal(name) if name.last < keep => {
                Some(self.catalog.written.contains_key(&ObjectName::Epoch(timeline, name.epoch)))
            }
            ObjectName::Wal(name) if name.epoch < last.epoch => Some(false),
            _ => None,
        };
        self.sweep(Listing::Log(timeline), is_garbage).await
    }

    /// Deletes the objects that `is_garbage` selects. As in [`Access::find`], `None` ends the search.
    async fn sweep(&self, what: Listing, is_garbage: impl Fn(&Listed) -> Option<bool>) -> Result<Amount> {
        let mut deleted = Amount::default();
        loop {
            let found = self.access.find(what, FOUND_MAX, &is_garbage).await?;
            let bytes = found.iter().map(|l| l.bytes).sum();
            deleted.add(Amount { objects: found.len() as u64, bytes });
            let are_gone = self.delete(&found.iter().map(|l| l.name).collect::<Vec<_>>()).await?;
            let is_last = found.len() < FOUND_MAX;
            // The next search would find the objects that stay again.
            if is_last || !are_gone || matches!(self.mode, Mode::DryRun) {
                self.has_more.fetch_or(!is_last, Ordering::Relaxed);
                return Ok(deleted);
            }
        }
    }

    /// Deletes objects, unless this is a dry run. Returns false if the store refuses to delete some.
    async fn delete(&self, names: &[ObjectName]) -> Result<bool> {
        let refusal = match self.mode {
            Mode::DryRun => None,
            Mode::Full { now_us } => delete_without_pin(&self.access, names, now_us).await?,
            Mode::Pinned(pin) => pin.delete(names).await?,
        };
        Ok(refusal.map(|e| _ = self.refusal.lock().get_or_insert(e)).is_none())
    }
}
