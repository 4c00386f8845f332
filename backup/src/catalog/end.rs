//! Finds the end of an archive, where a new archiver continues.

use futures::future::BoxFuture;
use mainstay_engine::{ClusterId, Lsn, Position, TimelineId};

use crate::catalog::TimelineArchive;
use crate::error::{Error, Result};
use crate::names::{Listing, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::BaseDoc;
use crate::repository::listing::Listed;
use crate::repository::remembered::Remembered;
use crate::repository::wal_object::{HEADER_BYTES, WalHeader};
use crate::repository::{Repository, read_document};

/// Maximum number of damaged objects to skip at the end of an archive. More than that are hardly an accident.
const DAMAGED_MAX: usize = 16;
/// Clocks that are synchronized differ by much less.
pub(crate) const AHEAD_US: i64 = 5_000_000;
/// An upload that comes this long after its last write is unusual.
pub(crate) const LATE_US: i64 = -60_000_000;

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
    archived_lsn_with(repository, cluster, timeline, known, &Remembered::default()).await
}

/// As [`archived_lsn`], for a caller that asks regularly.
///
/// # Errors
/// The same.
pub fn archived_lsn_with<'a>(
    repository: &'a Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    known: Lsn,
    documents: &'a Remembered,
) -> BoxFuture<'a, Result<Option<Lsn>>> {
    Box::pin(async move {
        let access = repository.access().await?;
        let mut archive = TimelineArchive::load_with(&access, cluster, timeline, documents).await?;
        Ok(archive_end(&access, &mut archive, timeline, known).await?.map(|end| end.lsn))
    })
}

/// Returns by how many microseconds the last commit timestamp in the archive of a timeline is after the moment at which the store
/// received it, by the store's clock. It is a little below zero if the time of the cluster was right, and the archive was not behind.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub async fn time_offset(repository: &Repository, cluster: ClusterId, timeline: TimelineId) -> Result<Option<i64>> {
    let access = repository.access().await?;
    let Some((end, written_us)) = last_upload(&access, cluster, timeline).await? else { return Ok(None) };
    Ok(Some(end.ts.0.cast_signed().saturating_sub(written_us.cast_signed())))
}

/// Returns where the archive of a timeline ends, and when the store received that, in microseconds since the Unix epoch.
///
/// # Errors
/// An error of the store, or `Damaged`.
pub async fn last_upload(access: &Access, cluster: ClusterId, timeline: TimelineId) -> Result<Option<(Position, u64)>> {
    let mut archive = TimelineArchive::load(access, cluster, timeline).await?;
    let end = archive_end(access, &mut archive, timeline, Lsn::ZERO).await?;
    let Some((end, epoch)) = end.and_then(|end| Some((end, archive.epochs.get(&end.epoch)?))) else { return Ok(None) };
    let (log, _) = access.list_log(epoch, end.lsn, |_| false).await?;
    Ok(log.iter().map(|listed| listed.written_us).min().map(|written_us| (end, written_us)))
}

/// Returns the position of the newest base backup of a timeline that can be read.
pub(crate) async fn newest_base(access: &Access, timeline: TimelineId) -> Result<Option<Position>> {
    let (timelines, _) = access.list(Listing::Timelines).await?;
    if !timelines.iter().any(|listed| listed.name == ObjectName::Timeline(timeline)) {
        // A new timeline need not read the base backups of all others.
        return Ok(None);
    }
    next_base(access, &mut access.list(Listing::Bases).await?.0, timeline).await
}

/// Removes base backups from the end of a listing until one belongs to the timeline. Returns its position.
async fn next_base(access: &Access, bases: &mut Vec<Listed>, timeline: TimelineId) -> Result<Option<Position>> {
    // The names of base backups sort by time.
    while let Some(base) = bases.pop() {
        match read_document::<BaseDoc>(access, &base.name).await {
            Ok(base) if base.timeline == timeline => return Ok(Some(base.at.into())),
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
pub(crate) async fn archive_end(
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
    if known > Lsn::ZERO {
        archive.list(access, timeline, known, Lsn::MAX).await?;
    }
    let mut bases = if archive.last().is_some() { Vec::new() } else { access.list(Listing::Bases).await?.0 };
    while archive.last().is_none() && !archive.epochs.is_empty() {
        let from = next_base(access, &mut bases, timeline).await?.map_or(Lsn(1), |base| base.lsn.max(Lsn(1)));
        archive.list(access, timeline, from, Lsn::MAX).await?;
        if from == Lsn(1) {
            break;
        }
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
