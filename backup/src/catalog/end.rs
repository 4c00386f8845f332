//! Finds the end of an archive, where a new archiver continues.

use futures::future::BoxFuture;
use mainstay_engine::{ClusterId, Epoch, Lsn, Position, TimelineId};

use crate::catalog::owners::{BaseRef, OwnerDoc};
use crate::catalog::timeline::read_timeline;
use crate::catalog::{LogCoverage, TimelineArchive, split_object_error};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary, EpochDoc};
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::{HEADER_BYTES, WalHeader};
use crate::repository::{Repository, read_document};

/// Maximum number of damaged objects to skip at the end of an archive. More than that are hardly an accident.
const DAMAGED_MAX: usize = 16;
/// Microseconds by which a commit timestamp may be ahead of the store. Synchronized clocks differ by much less.
pub(crate) const AHEAD_US: i64 = 5_000_000;
/// The lowest normal offset in microseconds: an upload rarely comes this long after its last write.
pub(crate) const LATE_US: i64 = -60_000_000;

/// The last upload to the archive of a timeline.
#[derive(Clone, Copy, Debug)]
pub struct LastUpload {
    /// Where the archive ends.
    pub end: Position,
    /// When the store received that record, by its clock, in microseconds since the Unix epoch.
    pub written_us: u64,
}

/// Where the archive of a timeline, or a part of it, ends.
#[derive(Clone, Copy, Debug)]
pub struct TimelineEnd {
    /// The timeline.
    pub timeline: TimelineId,
    /// The last record.
    pub end: Position,
}

/// Whether the time of a cluster was probably wrong, if a commit timestamp is this much after the moment at which the store received it.
#[must_use]
pub fn is_wrong_time(offset_us: i64) -> bool {
    !(LATE_US..=AHEAD_US).contains(&offset_us)
}

/// Returns the LSN at which the archive of a timeline ends, or `None` if the timeline has no archive. `known` is an LSN
/// that is known to be archived, or zero. It makes the search faster.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub async fn archived_lsn(
    repository: &Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    known: Lsn,
) -> Result<Option<Lsn>> {
    archived_lsn_with(repository, cluster, timeline, known, &DocumentCache::default()).await
}

/// As [`archived_lsn`], for a caller that asks regularly.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub fn archived_lsn_with<'a>(
    repository: &'a Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    known: Lsn,
    documents: &'a DocumentCache,
) -> BoxFuture<'a, Result<Option<Lsn>>> {
    Box::pin(async move {
        let access = repository.access().await?;
        let mut tail = EpochTailReader::open(&access, cluster, timeline, None, documents).await?;
        Ok(tail.end(known).await?.map(|end| end.lsn))
    })
}

/// Returns by how many microseconds the last commit timestamp in the archive of a timeline is after the moment at which the store
/// received it, by the store's clock. It is a little below zero if the time of the cluster was right, and the archive was not behind.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub async fn time_offset(repository: &Repository, cluster: ClusterId, timeline: TimelineId) -> Result<Option<i64>> {
    let access = repository.access().await?;
    let Some(LastUpload { end, written_us }) = last_upload(&access, cluster, timeline).await? else { return Ok(None) };
    Ok(Some(end.ts.0.cast_signed().saturating_sub(written_us.cast_signed())))
}

/// Returns where the archive of a timeline ends, and when the store received that.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub async fn last_upload(access: &Access, cluster: ClusterId, timeline: TimelineId) -> Result<Option<LastUpload>> {
    EpochTailReader::open(access, cluster, timeline, None, &DocumentCache::default()).await?.last_upload().await
}

/// Reads the newest epochs of a timeline, backward and only as far as a query needs.
pub(crate) struct EpochTailReader<'a> {
    pub(crate) access: &'a Access,
    cluster: ClusterId,
    pub(crate) timeline: TimelineId,
    /// The owner, if it has this timeline.
    pub(crate) owner: Option<&'a OwnerDoc>,
    documents: &'a DocumentCache,
    /// The epochs before this one are not listed yet.
    listed_from: Epoch,
    unread: Vec<ListedObject>,
    pub(crate) archive: TimelineArchive,
}

impl<'a> EpochTailReader<'a> {
    /// Reads the newest epoch.
    pub(crate) async fn open(
        access: &'a Access,
        cluster: ClusterId,
        timeline: TimelineId,
        owner: Option<&'a OwnerDoc>,
        documents: &'a DocumentCache,
    ) -> Result<Self> {
        let listed_from = owner.and_then(|owner| owner.end).map_or(Epoch(0), |end| end.epoch);
        let unread = access.list_epochs_from(timeline, listed_from).await?;
        let mut this = Self {
            access,
            cluster,
            timeline,
            owner,
            documents,
            listed_from,
            unread,
            archive: TimelineArchive::default(),
        };
        this.read_more().await?;
        Ok(this)
    }

    pub(crate) fn newest_epoch(&self) -> Option<&EpochDoc> {
        self.archive.epochs.values().next_back()
    }

    /// Doubles the number of epochs that are read. Returns false if there are no more.
    async fn read_more(&mut self) -> Result<bool> {
        if self.unread.is_empty() && self.listed_from > Epoch(0) {
            let first_listed = ObjectName::Epoch(self.timeline, std::mem::take(&mut self.listed_from));
            self.unread = self.access.list_objects(ListingScope::EpochsOf(self.timeline)).await?;
            self.unread.retain(|listed| listed.name < first_listed);
        }
        let next = self.unread.split_off(self.unread.len().saturating_sub(self.archive.epochs.len().max(1)));
        let has_more = !next.is_empty();
        for doc in super::read_epochs(self.access, self.cluster, next, self.documents).await? {
            let doc = doc?;
            self.archive.epochs.insert(doc.epoch, doc);
        }
        Ok(has_more)
    }

    /// Reads all epochs that can have the record `from` or later ones.
    pub(super) async fn read_back_to(&mut self, from: Lsn) -> Result<()> {
        while !self.archive.epochs.values().any(|epoch| epoch.start_lsn <= from) && self.read_more().await? {}
        Ok(())
    }

    /// Returns where the usable archive ends. The search begins at `known`, unless the owner has recorded a later record.
    pub(crate) async fn end(&mut self, known: Lsn) -> Result<Option<Position>> {
        let recorded = self.owner.and_then(|owner| owner.base.map(|base| base.lsn).max(owner.end.map(|end| end.lsn)));
        let known = known.max(recorded.unwrap_or_default());
        loop {
            let end = archive_end(self.access, &mut self.archive, self.timeline, known).await?;
            if end.is_some() || !self.read_more().await? {
                return Ok(end);
            }
        }
    }

    pub(crate) async fn last_upload(&mut self) -> Result<Option<LastUpload>> {
        let end = self.end(Lsn::ZERO).await?;
        let epoch = self.archive.last().and_then(|slice| self.archive.epochs.get(&slice.name.epoch));
        let Some((end, epoch)) = end.zip(epoch) else { return Ok(None) };
        let log = self.access.list_log(epoch, end.lsn, |_| false).await?.objects;
        Ok(log.iter().map(|listed| listed.written_us).min().map(|written_us| LastUpload { end, written_us }))
    }

    /// Lists and returns the log in `from..=to`, and what is missing there.
    pub(crate) async fn cover(&mut self, from: Lsn, to: Lsn) -> Result<LogCoverage> {
        self.read_back_to(from).await?;
        self.archive.list(self.access, self.timeline, from, to).await?;
        Ok(self.archive.cover(self.timeline, from, to))
    }

    /// Returns the base backups from the one that the owner has recorded on, or else the newest one.
    pub(crate) async fn newest_bases(&self) -> Result<Vec<BaseSummary>> {
        // A new timeline need not read the base backups of all others.
        let is_new = self.archive.epochs.is_empty()
            && (self.owner.is_some() || self.access.size(&ObjectName::Timeline(self.timeline)).await?.is_none());
        if is_new {
            return Ok(Vec::new());
        }
        newest_bases(self.access, self.cluster, self.timeline, self.owner.and_then(|owner| owner.base)).await
    }
}

/// Returns the base backups of a timeline from `known` on. If there are none, returns the newest one that can be read.
pub(crate) async fn newest_bases(
    access: &Access,
    cluster: ClusterId,
    timeline: TimelineId,
    known: Option<BaseRef>,
) -> Result<Vec<BaseSummary>> {
    let mut found = Vec::new();
    let is_own = |base: &BaseSummary| base.timeline == timeline;
    if let Some(known) = known {
        let mut listed = access.list_bases_from(known.id).await?;
        while let Some(base) = next_base(access, &mut listed, is_own).await? {
            found.push(base);
        }
    }
    if found.is_empty() {
        let mut listed = access.list_objects(ListingScope::Bases).await?;
        let mut newest = next_base(access, &mut listed, |_| true).await?;
        // The base backups from before the timeline need not be read.
        if newest.as_ref().is_some_and(|base| !is_own(base)) {
            let is_last = up_to_newest_of(access, cluster, timeline).await?;
            if newest.as_ref().is_some_and(|base| !is_last(base)) {
                newest = next_base(access, &mut listed, is_last).await?;
            }
        }
        // A clock that is behind gives it an early name.
        if newest.as_ref().is_some_and(|base| !is_own(base)) {
            let mut last = Vec::from_iter(listed.into_iter().max_by_key(|listed| listed.written_us));
            newest = next_base(access, &mut last, is_own).await?;
        }
        found.extend(newest);
    }
    Ok(found)
}

/// Returns a test for the base backup at which a backward search for the newest one of a timeline ends: one of that timeline, or one
/// from before its start.
pub(crate) async fn up_to_newest_of(
    access: &Access,
    cluster: ClusterId,
    timeline: TimelineId,
) -> Result<impl Fn(&BaseSummary) -> bool + use<>> {
    let start =
        split_object_error(read_timeline(access, cluster, timeline).await)?.map_or(Lsn::ZERO, |doc| doc.start_lsn);
    Ok(move |base: &BaseSummary| base.timeline == timeline || base.at.lsn < start)
}

/// Removes base backups from the end of a listing until one is wanted, and returns that.
pub(crate) async fn next_base(
    access: &Access,
    bases: &mut Vec<ListedObject>,
    is_wanted: impl Fn(&BaseSummary) -> bool,
) -> Result<Option<BaseSummary>> {
    // The names of base backups sort by time.
    while let Some(base) = bases.pop() {
        match read_document::<BaseDoc>(access, &base.name).await.map(|doc| BaseSummary::from(&doc)) {
            Ok(base) if is_wanted(&base) => return Ok(Some(base)),
            Ok(_) | Err(Error::Damaged { .. } | Error::NewerFormat { .. }) => {}
            // A prune has deleted it, or a lifecycle rule has frozen it.
            Err(e) if e.is_not_found() || e.is_frozen() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

/// Returns the position where the usable archive of a timeline ends.
///
/// This lists only the objects after `known`, or after the newest base backup. The archive may end before that base
/// backup. Then this goes back from one base backup to the one before, so that it never lists a large archive.
///
/// Damaged objects at the end do not count, so that the archiver writes their records again.
async fn archive_end(
    access: &Access,
    archive: &mut TimelineArchive,
    timeline: TimelineId,
    known: Lsn,
) -> Result<Option<Position>> {
    loop {
        let error = match end_of_usable(access, archive, timeline, known).await {
            Err(e @ Error::Damaged { .. }) => e,
            end => return end,
        };
        match error.unusable_object() {
            Some(ObjectName::Wal(name)) if archive.unusable.len() < DAMAGED_MAX && archive.unusable.insert(name) => {}
            _ => return Err(error),
        }
    }
}

async fn end_of_usable(
    access: &Access,
    archive: &mut TimelineArchive,
    timeline: TimelineId,
    known: Lsn,
) -> Result<Option<Position>> {
    let Some(first) = archive.epochs.values().map(|epoch| epoch.start_lsn).min() else { return Ok(None) };
    let mut from = Lsn::MAX;
    if known > Lsn::ZERO {
        from = known;
        archive.list(access, timeline, from, Lsn::MAX).await?;
    }
    let is_done = |archive: &TimelineArchive, from| archive.last().is_some() || from <= first;
    let mut bases = if is_done(archive, from) { Vec::new() } else { access.list_objects(ListingScope::Bases).await? };
    while !is_done(archive, from) {
        // A timeline that is younger than the last base backup of another one is listed whole. The search must not read them all.
        let base = next_base(access, &mut bases, |base| base.timeline == timeline || base.at.lsn < first).await?;
        from = base.filter(|base| base.timeline == timeline).map_or(first, |base| base.at.lsn);
        archive.list(access, timeline, from, Lsn::MAX).await?;
    }
    let Some(last) = archive.last() else { return Ok(None) };
    if last.to < last.name.last {
        // A newer epoch cuts off the end of this object. Its document contains the position before it.
        let newer = archive.epochs.values().find(|f| f.epoch > last.name.epoch && f.start_lsn == last.to.next());
        if let Some(newer) = newer {
            return Ok(Some(newer.prev.into()));
        }
    }
    let name = ObjectName::Wal(last.name);
    let head = access.get_range(&name, 0..HEADER_BYTES as u64).await?;
    let header = WalHeader::decode(&head).map_err(|e| Error::damaged(name, e))?;
    if !header.name.has_records_of(&last.name) {
        return Err(Error::damaged(name, "its header does not match its name"));
    }
    Ok(Some(header.end()))
}
