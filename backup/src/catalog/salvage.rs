//! Rebuilds lost documents of timelines and epochs from the log objects, for a restore.
//!
//! Without the document of an epoch, readers ignore its log objects, so the archive would seem to end before them. But the first
//! log object of an epoch says all that a restore needs of that document, and the first record of a timeline does the same.

use futures::{StreamExt, TryStreamExt, stream, try_join};
use mainstay_engine::record::{Kind, TimelineStart};
use mainstay_engine::{Epoch, Lsn, Position, TimelineId};

use super::{Catalog, CatalogProblem, PARALLEL_READS, SkippingRead, split_object_error, wal_object};
use crate::catalog::log_transfer::{fetch_header, fetch_object};
use crate::catalog::timeline::read_timeline;
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{EpochDoc, FORMAT, TimelineCause, TimelineDoc};
use crate::repository::remembered::DocumentCache;
use crate::repository::{Repository, read_document};

impl Catalog {
    /// As [`Catalog::load_with`], but does without the documents that are lost or damaged, and names them in `problems`.
    ///
    /// # Errors
    /// `NoRepository`; `Damaged` for `repo.json` or the data keys, which nothing can replace; or an error of the store.
    pub(crate) async fn salvage(repository: &Repository, documents: &DocumentCache) -> Result<Self> {
        match Self::salvage_owned(repository, documents).await {
            Err(missing @ Error::NoRepository(_)) => Err(repository
                .check_empty()
                .await
                .err()
                .filter(|e| matches!(e, Error::Damaged { .. }))
                .unwrap_or(missing)),
            salvaged => salvaged,
        }
    }

    async fn salvage_owned(repository: &Repository, documents: &DocumentCache) -> Result<Self> {
        let access = repository.access().await?;
        // The errors of `read` say more.
        let logged = async { Ok(logged_epochs(&access).await) };
        let (SkippingRead { mut catalog, unusable }, logged) = try_join!(Self::read(repository, documents), logged)?;
        catalog.problems.extend(unusable.iter().map(|e| CatalogProblem::ignoring(e.unusable_object(), e)));
        for LoggedEpoch { timeline, epoch } in logged? {
            if !catalog.archive(timeline).epochs.contains_key(&epoch) {
                catalog.rebuild_epoch(&access, timeline, epoch).await?;
            }
        }
        for timeline in catalog.known_timelines() {
            if !catalog.timelines.contains_key(&timeline) {
                catalog.rebuild_timeline(&access, timeline).await?;
            }
        }
        Ok(catalog)
    }

    /// Notes that a document is about to be replaced. It counts as old as the oldest object of its timeline, because a damaged one
    /// has the time of its damage. `logged_us` is the time of the oldest log object that the caller has seen.
    fn replace(&mut self, name: ObjectName, timeline: TimelineId, logged_us: Option<u64>, is_there: bool) {
        let written_us = self.written_on(timeline).chain(logged_us).min().unwrap_or_default();
        if self.written.insert(name, written_us).is_none() && !is_there {
            self.problems.push(CatalogProblem::of(name, format!("{name} is missing; the log objects take its place")));
        }
    }

    async fn rebuild_epoch(&mut self, access: &Access, timeline: TimelineId, epoch: Epoch) -> Result<()> {
        let listed = access.list_objects(ListingScope::Wal(timeline, epoch)).await?;
        let Some(first) = listed.iter().filter_map(wal_object).map(|object| object.name).min_by_key(|name| name.first)
        else {
            return Ok(());
        };
        let name = ObjectName::Epoch(timeline, epoch);
        let cluster = self.repo.cluster;
        // The epoch may have begun after its documents were listed.
        let found = split_object_error(read_document::<EpochDoc>(access, &name).await)?.ok();
        let found = found.filter(|doc| (doc.cluster, doc.timeline, doc.epoch) == (cluster, timeline, epoch));
        self.replace(name, timeline, listed.iter().map(|l| l.written_us).min(), found.is_some());
        let header = split_object_error(fetch_header(access, cluster, &first).await)?.ok();
        let (lsn, chain) = header.map_or((first.first.prev(), Default::default()), |h| (h.prev_lsn, h.prev_chain));
        let doc = found.unwrap_or(EpochDoc {
            // The names of the objects may be those of the first release.
            format: 1,
            cluster,
            timeline,
            epoch,
            start_lsn: first.first,
            prev: Position { lsn, chain, ..Position::default() }.into(),
            node: 0,
            incarnation: 0,
            created_us: header.map_or(0, |header| header.min_ts.0),
        });
        self.archives.entry(timeline).or_default().epochs.insert(epoch, doc);
        Ok(())
    }

    async fn rebuild_timeline(&mut self, access: &Access, timeline: TimelineId) -> Result<()> {
        let epoch = self.archive(timeline).epochs.values().next().cloned();
        let base = self.bases_on(timeline).map(|base| (base.at.lsn, base.created_us)).min();
        let Some((start_lsn, created_us)) =
            epoch.as_ref().map(|e| (e.start_lsn, e.created_us)).into_iter().chain(base).min()
        else {
            return Ok(());
        };
        let found = split_object_error(read_timeline(access, self.repo.cluster, timeline).await)?.ok();
        // The first base backup may be there before the archiver has written anything.
        self.replace(ObjectName::Timeline(timeline), timeline, None, found.is_some() || epoch.is_none());
        let mut doc = TimelineDoc {
            format: FORMAT,
            cluster: self.repo.cluster,
            timeline,
            parent: TimelineId(0),
            fork_lsn: Lsn::ZERO,
            fork_chain: None,
            start_lsn,
            created_us,
            cause: TimelineCause::Attached,
        };
        if found.is_none() {
            self.find_fork(access, &mut doc).await?;
        }
        self.timelines.insert(timeline, found.unwrap_or(doc));
        Ok(())
    }

    /// Completes the document of a timeline, if its first record can be read.
    async fn find_fork(&mut self, access: &Access, doc: &mut TimelineDoc) -> Result<()> {
        self.list_log(access, doc.timeline, doc.start_lsn, doc.start_lsn).await?;
        let firsts: Vec<_> =
            self.archive(doc.timeline).listed_slices().filter(|p| p.name.first == doc.start_lsn).collect();
        for slice in firsts {
            let Ok(object) = split_object_error(fetch_object(access, &slice.name).await)? else { continue };
            return object.each::<Error>(|record| {
                if record.header.kind == Kind::TimelineStart {
                    let start = TimelineStart::decode(record.body).map_err(|e| Error::damaged(slice.name, e))?;
                    doc.parent = start.parent;
                    doc.fork_lsn = start.fork;
                    doc.fork_chain = Some(object.header.prev_chain);
                }
                Ok(())
            });
        }
        Ok(())
    }
}

/// An epoch that has log objects, with or without a document.
pub(super) struct LoggedEpoch {
    pub(super) timeline: TimelineId,
    pub(super) epoch: Epoch,
}

/// Returns the epochs that have log objects.
pub(super) async fn logged_epochs(access: &Access) -> Result<Vec<LoggedEpoch>> {
    logged_epochs_of(access, Vec::from_iter(access.list_logs().await?.timelines)).await
}

/// Returns the epochs of `timelines` that have log objects.
pub(super) async fn logged_epochs_of(access: &Access, timelines: Vec<TimelineId>) -> Result<Vec<LoggedEpoch>> {
    let listings: Vec<_> = timelines.into_iter().map(|timeline| epochs_of(access, timeline)).collect();
    stream::iter(listings).buffered(PARALLEL_READS).try_concat().await
}

async fn epochs_of(access: &Access, timeline: TimelineId) -> Result<Vec<LoggedEpoch>> {
    Ok(access.list_epochs_with_log(timeline).await?.into_iter().map(|epoch| LoggedEpoch { timeline, epoch }).collect())
}
