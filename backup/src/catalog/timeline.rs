//! Timelines: where each one began, and where its epochs start.
//!
//! Documents record this in the repository. They are created once and never changed.

use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};

use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::access::Access;
pub use crate::repository::documents::TimelineCause;
use crate::repository::documents::{EpochDoc, FORMAT, GapDoc, TimelineDoc};
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;
use crate::repository::{Repository, create_document, read_document};
use crate::window::Missing;

/// How a timeline began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineOrigin {
    /// The timeline that it continues; zero if there is none.
    pub parent: TimelineId,
    /// Last LSN of the parent in this history.
    pub fork_lsn: Lsn,
    /// The parent's chain hash at the fork, if known.
    pub fork_chain: Option<Chain>,
    /// First LSN of the timeline.
    pub start_lsn: Lsn,
    /// Why the timeline began.
    pub cause: TimelineCause,
}

/// Reads the document of a timeline.
///
/// # Errors
/// An error of the store; `Damaged` if the document is invalid or belongs to another cluster or timeline.
pub(crate) async fn read_timeline(access: &Access, cluster: ClusterId, timeline: TimelineId) -> Result<TimelineDoc> {
    let name = ObjectName::Timeline(timeline);
    let doc: TimelineDoc = read_document(access, &name).await?;
    check_names(doc, cluster, timeline)
}

/// As [`read_timeline`], for an object in a listing. Returns `None` if that is not the document of a timeline.
pub(crate) async fn read_listed_timeline(
    access: &Access,
    cluster: ClusterId,
    listed: ListedObject,
    documents: &DocumentCache,
) -> Result<Option<TimelineDoc>> {
    let ObjectName::Timeline(timeline) = listed.name else { return Ok(None) };
    check_names(documents.read(access, listed).await?, cluster, timeline).map(Some)
}

fn check_names(doc: TimelineDoc, cluster: ClusterId, timeline: TimelineId) -> Result<TimelineDoc> {
    if (doc.cluster, doc.timeline) == (cluster, timeline) {
        Ok(doc)
    } else {
        Err(Error::damaged(ObjectName::Timeline(timeline), "it belongs to another cluster or timeline"))
    }
}

/// Creates the document of the writer's timeline. If it exists already, returns the existing document.
///
/// # Errors
/// As [`read_timeline`].
pub(crate) async fn ensure_timeline(
    access: &Access,
    writer: &WriterId,
    origin: &TimelineOrigin,
    now: CommitTs,
) -> Result<TimelineDoc> {
    let doc = TimelineDoc {
        format: FORMAT,
        cluster: writer.cluster,
        timeline: writer.timeline,
        parent: origin.parent,
        fork_lsn: origin.fork_lsn,
        fork_chain: origin.fork_chain,
        start_lsn: origin.start_lsn,
        created_us: now.0,
        cause: origin.cause,
    };
    match create_document(access, &ObjectName::Timeline(writer.timeline), &doc).await? {
        Some(existing) => check_names(existing, writer.cluster, writer.timeline),
        None => Ok(doc),
    }
}

/// Creates the document of `epoch`, whose first archived record is `start` and follows `prev`.
///
/// # Errors
/// An error of the store; `Conflict` if one exists that starts after `start` or follows another history, or if another run of the writer's
/// node has begun the writer's epoch.
pub(crate) async fn ensure_epoch(
    access: &Access,
    writer: &WriterId,
    epoch: Epoch,
    prev: Position,
    start: Lsn,
    now: CommitTs,
) -> Result<()> {
    let name = ObjectName::Epoch(writer.timeline, epoch);
    let doc = EpochDoc {
        format: FORMAT,
        cluster: writer.cluster,
        timeline: writer.timeline,
        epoch,
        start_lsn: start,
        prev: prev.into(),
        node: writer.node,
        incarnation: writer.incarnation,
        created_us: now.0,
    };
    let Some(found) = create_document(access, &name, &doc).await? else { return Ok(()) };
    // Another node may have created this document when it archived the epoch from an earlier record on.
    let agrees = (found.cluster, found.timeline, found.epoch) == (doc.cluster, doc.timeline, doc.epoch)
        && (found.start_lsn < start
            || (found.start_lsn == start && (found.prev.lsn, found.prev.chain) == (doc.prev.lsn, doc.prev.chain)));
    // Two copies of a directory begin the same epoch. Only the first to say so may archive it.
    let has_twin = epoch == writer.epoch && found.node == writer.node && found.incarnation != writer.incarnation;
    if agrees && !has_twin { Ok(()) } else { Err(access.conflict(&name)) }
}

/// Records that a restore to a moment within these records is not possible.
pub(crate) async fn record_gap(
    repository: &Repository,
    access: &Access,
    writer: &WriterId,
    gap: Missing,
) -> Result<()> {
    let Missing { timeline, first, last } = gap;
    let WriterId { cluster, node, .. } = *writer;
    let created_us = repository.env().clock.wall().0;
    let doc = GapDoc { format: FORMAT, cluster, timeline, first_lsn: first, last_lsn: last, node, created_us };
    create_document(access, &ObjectName::Gap(timeline, first, last), &doc).await.map(drop)
}
