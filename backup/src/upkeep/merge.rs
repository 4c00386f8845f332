//! Merges small log objects into larger ones \[I10\].
//!
//! A quiet cluster archives a small object every few seconds. A [`Merger`] creates one object with the same records for
//! each group of small ones. Readers always use the object that reaches furthest, so they use the new one from then on.
//! The small ones are deleted a day later, because a restore may have planned to read them.
//!
//! All decisions depend only on what the repository contains. So a merger can be interrupted at any point, and several nodes
//! can merge the same objects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{Chain, CommitTs, Epoch, Lsn, Position};
use mainstay_tasks::blocking;

use crate::catalog::end::next_base;
use crate::catalog::log_transfer::{fetch_header, fetch_object, upload};
use crate::catalog::{LogSlice, TimelineArchive, wal_object};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName, WalName};
use crate::owner::Fence;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::EpochDoc;
use crate::repository::listing::{LIST_PAGE, ListedObject};
use crate::repository::pin::Pin;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::{RAW_BYTES_MAX, WalObject, WalObjectBuilder, WriterId};
use crate::timers::scaled;

/// Maximum size of a small object in bytes.
const SMALL_BYTES: u64 = 64 << 10;
/// Minimum number of neighboring small objects to merge.
const GROUP_MIN: usize = 10;
/// Maximum number of objects to merge into one. [`TimelineArchive::list`] relies on this limit.
const GROUP_MAX: usize = LIST_PAGE / 2;
/// Target size of the records in a merged object, in uncompressed bytes.
const MERGED_BYTES: usize = 8 << 20;
/// Age of a merged object at which the small ones are deleted. A restore that cannot create a pin has this time.
const COPIES_STAY: Duration = Duration::from_hours(24);
/// Age by which a merger that runs every hour has finished with an object.
const OVERDUE: Duration = Duration::from_hours(36);
/// Number of names to list at once.
const LISTED: usize = 10 * LIST_PAGE;
/// Number of names to list at once if each listing reads all names of an epoch, as in a directory.
const LISTED_AT_ONCE: usize = 10 * LISTED;
/// Number of small objects to read at the same time.
const PARALLEL: usize = 8;

/// What a [`Merger`] has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Number of large objects that were created.
    pub created: u64,
    /// Number of small objects that were deleted.
    pub deleted: u64,
}

/// Merges the small log objects of one timeline.
#[derive(Debug)]
pub struct Merger {
    repository: Repository,
    writer: WriterId,
    documents: DocumentCache,
    /// Earlier mergers have finished the log before this record, as far as is known. `None` until the first run.
    start: Option<Lsn>,
    progress: BTreeMap<Epoch, EpochProgress>,
}

/// Where the next run starts in an epoch.
#[derive(Clone, Copy, Debug)]
enum EpochProgress {
    /// Nothing changes before this record.
    From(Lsn),
    /// The epoch has ended, and nothing is left to do in it.
    Finished,
}

/// An object that contains others.
#[derive(Clone, Debug)]
struct MergedObject {
    name: WalName,
    /// When the object was written, by the clock of the store, in microseconds since the Unix epoch.
    written_us: u64,
    /// The objects whose records the merged object contains.
    small: Vec<WalName>,
}

/// What there is to merge and to delete in a part of an epoch.
#[derive(Debug, Default)]
struct Work {
    /// Groups of consecutive small objects that can be merged.
    groups: Vec<Vec<WalName>>,
    merged: Vec<MergedObject>,
    /// First record of the objects that the next run must look at.
    unfinished: Option<Lsn>,
    /// Whether a merger that runs every hour would have done some of this work long ago.
    is_overdue: bool,
    /// Where the next part starts. `None` if this is the last one.
    next: Option<Lsn>,
}

fn age(now: CommitTs, written_us: u64) -> Duration {
    Duration::from_micros(now.0.saturating_sub(written_us))
}

impl Work {
    /// Lists the objects of `epoch` from the record `from` on. `epochs` are those of the timeline.
    async fn list(
        access: &Access,
        epochs: &TimelineArchive,
        writer: &WriterId,
        epoch: &EpochDoc,
        from: Lsn,
        now: CommitTs,
    ) -> Result<Self> {
        let max = if epoch.has_sorted_log() && !access.is_local() { LISTED } else { LISTED_AT_ONCE };
        let listed = access.list_first_log(epoch, from..=Lsn::MAX, max).await?.objects;
        let written: BTreeMap<WalName, u64> =
            listed.iter().filter_map(|l| Some((wal_object(l)?.name, l.written_us))).collect();
        let objects = listed.iter().filter_map(wal_object).collect();
        let archive = TimelineArchive { epochs: epochs.epochs.clone(), objects, ..TimelineArchive::default() };
        let mut slices = archive.cover(writer.timeline, from, Lsn::MAX).slices;
        // The last objects may be contained in one that was not listed.
        let mut ends: Vec<Lsn> = written.keys().map(|name| name.last).collect();
        ends.sort_unstable();
        let end = if listed.len() < max { None } else { ends.iter().nth_back(LIST_PAGE).copied() };
        slices.retain(|p| end.is_none_or(|end| p.to < end));
        let mut part = Self::default();
        part.find_merged(&slices, &written);
        let last_row = part.find_groups(&slices);
        let row_start = last_row.first().map(|name| name.first);
        let recent =
            written.iter().filter(|(_, at)| age(now, **at) < 2 * scaled(COPIES_STAY)).map(|(name, _)| name.first).min();
        part.unfinished = recent;
        if let Some(end) = end {
            let after = slices.last().map_or(end, |p| p.to.next());
            part.next = Some(row_start.unwrap_or(after).max(from.next()));
        } else if archive.has_ended(epoch.epoch) {
            part.groups.push(last_row);
        } else {
            // More objects will follow.
            part.unfinished = recent.into_iter().chain(row_start).min();
        }
        part.groups.retain(|row| row.len() >= GROUP_MIN);
        let names = part.groups.iter().flatten().chain(part.merged.iter().map(|large| &large.name));
        part.is_overdue = names.filter_map(|name| written.get(name)).any(|at| age(now, *at) > scaled(OVERDUE));
        Ok(part)
    }

    /// Finds the objects that contain others. `slices` are those that readers use.
    fn find_merged(&mut self, slices: &[LogSlice], written: &BTreeMap<WalName, u64>) {
        let mut larges: BTreeMap<WalName, Vec<WalName>> = BTreeMap::new();
        for name in written.keys() {
            let used = slices.get(slices.partition_point(|p| p.to < name.first)).map(|p| p.name);
            if let Some(large) = used.filter(|l| l != name && l.first <= name.first && name.last <= l.last) {
                larges.entry(large).or_default().push(*name);
            }
        }
        let large =
            |(name, small)| MergedObject { name, written_us: written.get(&name).copied().unwrap_or(u64::MAX), small };
        self.merged = larges.into_iter().map(large).collect();
    }

    /// Finds the groups of consecutive small objects. Returns the last group, which may continue after `slices`.
    fn find_groups(&mut self, slices: &[LogSlice]) -> Vec<WalName> {
        let mut row: Vec<WalName> = Vec::new();
        for p in slices {
            let is_whole = (p.from, p.to) == (p.name.first, p.name.last);
            // An object is merged again only when those that it contains are deleted, so that `GROUP_MAX` limits their number.
            let is_small =
                is_whole && p.bytes <= SMALL_BYTES && self.merged.binary_search_by_key(&p.name, |l| l.name).is_err();
            let continues = row.last().is_none_or(|last| last.last.next() == p.from);
            if !is_small || !continues || row.len() == GROUP_MAX {
                self.groups.push(std::mem::take(&mut row));
            }
            if is_small {
                row.push(p.name);
            }
        }
        row
    }
}

/// Merges the small log objects of a writer once an hour, until the future is dropped. A copy has no fence. `report` gets
/// the error of each attempt, if it has one.
pub fn merge_regularly<'a>(
    repository: Repository,
    writer: WriterId,
    fence: Option<Arc<Fence>>,
    report: impl Fn(Option<&Error>) + Send + 'a,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut merger = Merger::new(repository, writer);
        loop {
            tokio::time::sleep(scaled(Duration::from_secs(3600))).await;
            if let Some(fence) = &fence
                && fence.check().await.is_err()
            {
                continue;
            }
            let merged = merger.run().await;
            report(merged.as_ref().err());
            match merged {
                Ok(MergeStats { created: 0, deleted: 0 }) => {}
                Ok(MergeStats { created, deleted }) => tracing::info!(created, deleted, "merged small log objects"),
                Err(e) => tracing::warn!(error = %e, "cannot merge small log objects; trying again in an hour"),
            }
        }
    })
}

impl Merger {
    /// Creates a merger for the timeline of `writer`.
    #[must_use]
    pub fn new(repository: Repository, writer: WriterId) -> Self {
        Self { repository, writer, documents: DocumentCache::default(), start: None, progress: BTreeMap::new() }
    }

    /// Merges what can be merged now, and deletes what was merged a day ago. A call looks at the last few days. If
    /// earlier mergers have left work undone there, it looks at the whole archive of the timeline, once.
    ///
    /// # Errors
    /// An error of the store. The next call continues.
    pub async fn run(&mut self) -> Result<MergeStats> {
        self.repository.check_present(self.writer.cluster).await?;
        let access = self.repository.access().await?;
        let start = match self.start {
            Some(start) => start,
            None => self.find_start(&access).await?,
        };
        self.start = Some(start);
        let mut merged = MergeStats::default();
        if self.run_from(&access, start, &mut merged).await? && start > Lsn::ZERO {
            self.start = Some(Lsn::ZERO);
            self.progress.clear();
            self.run_from(&access, Lsn::ZERO, &mut merged).await?;
        }
        Ok(merged)
    }

    /// Returns the LSN of a base backup before which an earlier merger has finished, or zero if the timeline has none. Such a merger
    /// was running at each base backup, and had deleted the copies from more than a day before.
    async fn find_start(&self, access: &Access) -> Result<Lsn> {
        let time = |listed: &ListedObject| match listed.name {
            ObjectName::Base(id) => CommitTs(id.timestamp_ms().saturating_mul(1000)),
            _ => CommitTs(0),
        };
        let mut listed = access.list_objects(ListingScope::Bases).await?;
        listed.retain(|l| age(self.repository.env().clock.wall(), time(l).0) > scaled(COPIES_STAY));
        let running = listed.last().map(time).unwrap_or_default();
        listed.retain(|l| age(running, time(l).0) > scaled(OVERDUE));
        let base = next_base(access, &mut listed, |_| true).await?;
        Ok(base.filter(|base| base.timeline == self.writer.timeline).map_or(Lsn::ZERO, |base| base.at.lsn))
    }

    /// Works on the log from the record `start` on. Returns whether it has done something that was overdue.
    async fn run_from(&mut self, access: &Access, start: Lsn, merged: &mut MergeStats) -> Result<bool> {
        let WriterId { cluster, timeline, .. } = self.writer;
        let epochs = TimelineArchive::load(access, cluster, timeline, start, &self.documents).await?;
        let mut was_overdue = false;
        for (&epoch, doc) in &epochs.epochs {
            let mut from = match self.progress.get(&epoch) {
                Some(EpochProgress::Finished) => continue,
                Some(EpochProgress::From(lsn)) => *lsn,
                None => doc.start_lsn.max(start),
            };
            let mut unfinished = None;
            loop {
                let now = self.repository.env().clock.wall();
                let part = Work::list(access, &epochs, &self.writer, doc, from, now).await?;
                let created = self.merge(access, part.groups).await?;
                let deleted = self.delete_copies(access, part.merged).await?;
                merged.created += created;
                merged.deleted += deleted.unwrap_or(0);
                was_overdue |= part.is_overdue && (created > 0 || deleted > Some(0));
                // The copies of new large objects are deleted by a later run, even if they are old.
                let must_return = created > 0 || deleted.is_none();
                unfinished = unfinished.or(if must_return { Some(from) } else { part.unfinished });
                match part.next {
                    Some(next) => from = next,
                    None => break,
                }
            }
            let done = if epochs.has_ended(epoch) { EpochProgress::Finished } else { EpochProgress::From(from) };
            self.progress.insert(epoch, unfinished.map_or(done, EpochProgress::From));
        }
        Ok(was_overdue)
    }

    /// Creates the large objects. Returns their number.
    async fn merge(&self, access: &Access, rows: Vec<Vec<WalName>>) -> Result<u64> {
        if rows.is_empty() {
            return Ok(0);
        }
        // A prune must not delete these objects before the large one exists.
        let pin = self.repository.pin("small log objects are being merged").await?;
        let merging = async {
            let mut created = 0;
            for row in rows {
                match self.merge_group(access, &pin, row).await {
                    Ok(n) => created += n,
                    Err(e @ Error::Damaged { .. }) => tracing::warn!(error = %e, "cannot merge small log objects"),
                    // A prune was faster.
                    Err(e) if e.is_not_found() => {}
                    Err(e) => return Err(e),
                }
            }
            Ok(created)
        };
        let created = merging.await;
        pin.release().await;
        created
    }

    async fn merge_group(&self, access: &Access, pin: &Pin, row: Vec<WalName>) -> Result<u64> {
        let mut objects = stream::iter(row).map(|name| self.read(access, name)).buffered(PARALLEL);
        let mut next = Vec::new();
        let mut bytes = 0;
        let mut created = 0;
        while let Some(object) = objects.try_next().await? {
            if bytes + object.raw.len() > MERGED_BYTES {
                created += self.create(access, pin, std::mem::take(&mut next)).await?;
                bytes = 0;
            }
            bytes += object.raw.len();
            next.push(object);
        }
        Ok(created + self.create(access, pin, next).await?)
    }

    async fn read(&self, access: &Access, name: WalName) -> Result<WalObject> {
        let object = fetch_object(access, &name).await?;
        if object.header.cluster != self.writer.cluster {
            return Err(Error::damaged(name, "it belongs to another cluster"));
        }
        Ok(object)
    }

    /// Creates one object with the records of several. Returns the number of created objects.
    async fn create(&self, access: &Access, pin: &Pin, objects: Vec<WalObject>) -> Result<u64> {
        if objects.len() < 2 {
            return Ok(0);
        }
        let writer = self.writer;
        let (name, bytes) = blocking(move || {
            let mut merged: Option<WalObjectBuilder> = None;
            for object in &objects {
                let name = object.header.name;
                let lsn = object.header.prev_lsn;
                let chain = object.header.prev_chain;
                // The epoch and the time before the first record are not known, but zero is a valid lower bound.
                let before = Position { lsn, chain, ..Position::default() };
                let merged = merged.get_or_insert_with(|| WalObjectBuilder::new(before, RAW_BYTES_MAX));
                object.each::<Error>(|record| match merged.push(record) {
                    Ok(true) => Ok(()),
                    _ => Err(Error::damaged(name, "it does not continue the log object before it")),
                })?;
            }
            let merged = merged.and_then(|m| m.finish(&writer).ok());
            merged.map(|(header, bytes)| (header.name, bytes)).ok_or_else(|| Error::Task("merged no records".into()))
        })
        .await?;
        pin.check()?;
        self.repository.check_present(self.writer.cluster).await?;
        upload(access, &name, bytes).await.map(|()| 1)
    }

    /// Deletes the small objects whose records have been in a large one for a day. Returns their number, or `None` if a
    /// backup or a restore prevents it.
    async fn delete_copies(&self, access: &Access, larges: Vec<MergedObject>) -> Result<Option<u64>> {
        let wall = self.repository.env().clock.wall();
        let is_due = |large: &MergedObject, now| age(now, large.written_us) >= scaled(COPIES_STAY);
        if !larges.iter().any(|large| is_due(large, wall)) {
            return Ok(Some(0));
        }
        let pin = match self.repository.pin_to_delete("merged log objects are being deleted").await {
            Err(Error::InUse { .. }) => return Ok(None),
            // They stay until a prune with other credentials deletes this part of the log.
            Err(Error::CannotDelete(_)) => return Ok(Some(0)),
            pin => pin?,
        };
        let deleting = async {
            // A wrong clock must not make an object look old.
            let now = wall.min(CommitTs(pin.store_time().await?));
            let mut deleted = 0;
            for large in larges.iter().filter(|large| is_due(large, now)) {
                let copies = self.copies(access, large).await?;
                if let Some(e) = pin.delete(&copies).await? {
                    // Younger objects are probably locked, too. What the runs of the next day cannot delete stays until a prune.
                    tracing::info!(error = %e, "the store refuses to delete merged log objects, so they stay");
                    break;
                }
                deleted += copies.len() as u64;
            }
            Ok(deleted)
        };
        let deleted = deleting.await;
        pin.release().await;
        match deleted {
            // A backup or a restore waits. The next run continues.
            Err(Error::InUse { .. }) => Ok(None),
            deleted => deleted.map(Some),
        }
    }

    /// Returns the small objects that can be deleted, because the large one is undamaged and has the same records.
    async fn copies(&self, access: &Access, large: &MergedObject) -> Result<Vec<ObjectName>> {
        let object = match self.read(access, large.name).await {
            Err(e @ Error::Damaged { .. }) => {
                tracing::warn!(error = %e, "the small log objects with the same records stay");
                return Ok(Vec::new());
            }
            // A prune has deleted it.
            Err(e) if e.is_not_found() => return Ok(Vec::new()),
            object => object?,
        };
        let mut chains = BTreeMap::new();
        object.each::<Error>(|record| {
            chains.insert(record.header.lsn, record.position().chain);
            Ok(())
        })?;
        let check = |name: WalName| async move {
            match fetch_header(access, self.writer.cluster, &name).await {
                // The chain hash covers all records up to this one.
                Ok(header) => Ok((name, Some(header.end_chain))),
                // No restore can use a damaged object.
                Err(e) if e.is_not_found() || matches!(e, Error::Damaged { .. }) => Ok((name, None)),
                Err(e) => Err(e),
            }
        };
        let ends: Vec<_> =
            stream::iter(large.small.iter().copied()).map(check).buffered(PARALLEL).try_collect().await?;
        let is_copy = |(name, end): &(WalName, Option<Chain>)| end.is_none() || *end == chains.get(&name.last).copied();
        Ok(ends.iter().filter(|e| is_copy(e)).map(|(name, _)| ObjectName::Wal(*name)).collect())
    }
}
