//! Follows the archive of a running cluster, for a standby that has no link to its nodes.
//!
//! The records come from the repository, in order and without a gap. The engine checks that each continues the log.
//!
//! A standby polls every second, and buckets charge for each request. So a poll is a single listing, which shows the new log
//! objects of all epochs. Records are returned only after the epochs were listed again, because a newer one may cut them off.

use std::fmt;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use mainstay_engine::{ClusterId, Lsn, TimelineId};
use tokio::time::Instant;

use crate::catalog::end::archived_lsn_with;
use crate::catalog::latest::check_ended;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::catalog::timeline::read_listed_timeline;
use crate::catalog::{Catalog, LogCoverage, LogSlice, NAMES_AHEAD, TimelineArchive, split_object_error, wal_object};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::documents::EpochDoc;
use crate::repository::listing::{LIST_PAGE, Listing};
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WalObject;
use crate::restore::plan::{RestorePlan, Target, plan};

/// A file with this name marks the data directory of a standby.
pub const STANDBY: &str = mainstay_engine::directory::STANDBY;
/// The contents of the `STANDBY` file until the standby has had everything that is archived.
pub const NEW_STANDBY: &[u8] = b"new";

/// Time between two checks whether a new timeline continues the followed one.
const TIMELINE_INTERVAL: Duration = Duration::from_secs(15);
/// A listing that is older than this does not count as the end of the archive.
const LISTING_AGE_MAX: Duration = Duration::from_secs(5);

/// Shortens a plan to what a new standby needs before it can follow the archive: the base backup. If that belongs to an older
/// timeline, the standby also needs the log up to the first record of the timeline that it follows.
///
/// # Errors
/// As [`plan`].
pub fn plan_seed(repository: &Repository, mut whole: RestorePlan) -> BoxFuture<'_, Result<RestorePlan>> {
    Box::pin(async move {
        if whole.base.is_empty() {
            return Err(Error::NoBase { timeline: whole.timeline });
        }
        let first = whole.slices.iter().find(|slice| slice.name.timeline == whole.landing_timeline);
        if let Some(first) = first.filter(|_| whole.base.timeline != whole.landing_timeline) {
            return plan(repository, Target::Lsn(first.from), Some(whole.timeline)).await;
        }
        whole.slices = Vec::new();
        whole.records = 0;
        whole.landing_lsn = whole.base.at.lsn;
        whole.landing_ts = whole.base.at.ts;
        Ok(whole)
    })
}

/// The archive of one timeline.
#[derive(Debug)]
pub struct ArchiveTail {
    repository: Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    is_named: bool,
    documents: DocumentCache,
    /// The newest epoch. `None` makes the next poll read everything, as after an error.
    newest: Option<EpochDoc>,
    /// Whether the archive is known to contain the last record of the caller. It may end before a base backup.
    has_last: bool,
    batch: Option<Batch>,
    listed_at: Instant,
    listed_end: Lsn,
    timelines_checked_at: Option<Instant>,
}

/// The log objects of one listing that were not returned yet.
struct Batch {
    objects: BoxStream<'static, Result<FetchedSlice>>,
    /// The first record of the next object.
    next: Lsn,
    /// Whether the listing showed nothing after these objects, such as a gap.
    is_all: bool,
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("next", &self.next).finish_non_exhaustive()
    }
}

/// The slices that follow a record.
struct NextSlices {
    slices: Vec<LogSlice>,
    /// Whether the archive ends with them.
    is_all: bool,
}

impl ArchiveTail {
    /// Creates a tail. Does not connect to the repository yet.
    #[must_use]
    pub fn new(repository: Repository, cluster: ClusterId, timeline: TimelineId) -> Self {
        Self {
            repository,
            cluster,
            timeline,
            is_named: false,
            documents: DocumentCache::default(),
            newest: None,
            has_last: false,
            batch: None,
            listed_at: Instant::now(),
            listed_end: Lsn::ZERO,
            timelines_checked_at: None,
        }
    }

    /// Notes that an operator has named the timeline. Then it does not matter whether other timelines continue it.
    #[must_use]
    pub const fn named(mut self) -> Self {
        self.is_named = true;
        self
    }

    /// When the last listing began. If [`ArchiveTail::next`] returns nothing, the caller has all that was archived by then.
    #[must_use]
    pub const fn listed_at(&self) -> Instant {
        self.listed_at
    }

    /// The last record that the archive had at the last listing with new ones, or zero.
    #[must_use]
    pub const fn listed_end(&self) -> Lsn {
        self.listed_end
    }

    /// Returns the encoded records that follow `after`, at most one log object. Returns nothing at the end of the archive.
    /// The following objects are downloaded meanwhile.
    ///
    /// # Errors
    /// `Gap` if records are missing, `UnknownNames` or `NewerData` if they need a newer program, `Superseded` if the cluster
    /// continues on a new timeline, `Ambiguous` if both are written, `Damaged`, or an error of the store.
    pub async fn next(&mut self, after: Lsn) -> Result<Vec<u8>> {
        let records = self.try_next(after).await;
        if records.is_err() {
            self.newest = None;
            self.timelines_checked_at = None;
        }
        records
    }

    async fn try_next(&mut self, after: Lsn) -> Result<Vec<u8>> {
        loop {
            if let Some(mut batch) = self.batch.take().filter(|batch| batch.next == after.next()) {
                if let Some(FetchedSlice { slice, object }) = batch.objects.next().await.transpose()? {
                    self.batch = Some(Batch { next: slice.to.next(), ..batch });
                    return records_of(&slice, &object);
                }
                if batch.is_all && self.listed_at.elapsed() <= LISTING_AGE_MAX {
                    break;
                }
            }
            self.batch = self.list(after).await?;
            if self.batch.is_none() {
                break;
            }
        }
        self.check_timelines().await?;
        Ok(Vec::new())
    }

    /// Lists the log objects after `after`. Returns `None` if there are none.
    async fn list(&mut self, after: Lsn) -> Result<Option<Batch>> {
        self.listed_at = Instant::now();
        let NextSlices { slices, is_all } = match self.poll(after).await? {
            Some(found) => found,
            None => self.list_all(after.next()).await?,
        };
        let Some(last) = slices.last() else { return Ok(None) };
        self.listed_end = if is_all { last.to } else { last.to.max(self.listed_end) };
        self.has_last = true;
        let access = self.repository.access().await?;
        self.repository.check_format(&access).await?;
        Ok(Some(Batch { objects: fetch_ahead(access, slices), next: after.next(), is_all }))
    }

    /// Looks for new log objects with one listing. Returns `None` if it shows anything unusual.
    async fn poll(&mut self, after: Lsn) -> Result<Option<NextSlices>> {
        let next = after.next();
        let Some(epoch) = self.newest.as_ref().filter(|epoch| epoch.start_lsn <= next) else { return Ok(None) };
        if !epoch.has_sorted_log() {
            return Ok(None);
        }
        let access = self.repository.access().await?;
        // The listing includes the object with the last record, because an empty one also results if the repository is gone.
        let Listing { objects: listed, unknown } = access.list_log_onward(epoch, after).await?;
        let has_lost_last = std::mem::replace(&mut self.has_last, !listed.is_empty()) && listed.is_empty();
        if has_lost_last || !unknown.is_empty() || listed.len() >= LIST_PAGE {
            return Ok(None);
        }
        let objects: Vec<_> = listed.iter().filter_map(wal_object).filter(|object| object.name.last >= next).collect();
        if objects.is_empty() {
            return Ok(Some(NextSlices { slices: Vec::new(), is_all: true }));
        }
        let archive = TimelineArchive { objects, ..self.load_epochs(next).await? };
        let LogCoverage { slices, missing } = archive.cover(self.timeline, next, Lsn::MAX);
        Ok((missing.is_empty() && !slices.is_empty()).then_some(NextSlices { slices, is_all: true }))
    }

    /// Lists the log of each epoch from `next` on. A standby that is far behind gets a part of it.
    async fn list_all(&mut self, next: Lsn) -> Result<NextSlices> {
        let mut archive = self.load_epochs(next).await?;
        let access = self.repository.access().await?;
        let listed = archive.list_ahead(&access, self.timeline, next..=Lsn::MAX, NAMES_AHEAD).await?;
        if listed < Lsn::MAX {
            let end = archived_lsn_with(&self.repository, self.cluster, self.timeline, Lsn::ZERO, &self.documents);
            self.listed_end = split_object_error(end.await)?.ok().flatten().unwrap_or(listed);
        }
        let LogCoverage { mut slices, missing } = archive.cover(self.timeline, next, listed);
        if let Some(gap) = missing.first() {
            slices.retain(|p| p.to < gap.first);
        }
        // Objects with unknown names may contain the next records.
        let is_all = missing.is_empty() && archive.unknown.is_empty();
        if !is_all {
            self.newest = None;
            if slices.is_empty() {
                return Err(if missing.is_empty() {
                    Error::UnknownNames(archive.unknown)
                } else {
                    Error::Gap { missing }
                });
            }
        }
        Ok(NextSlices { slices, is_all: is_all && listed == Lsn::MAX })
    }

    async fn load_epochs(&mut self, from: Lsn) -> Result<TimelineArchive> {
        self.repository.verify_owner(Some(self.cluster)).await?;
        let access = self.repository.access().await?;
        let archive = TimelineArchive::load(&access, self.cluster, self.timeline, from, &self.documents).await?;
        self.newest = archive.epochs.values().next_back().cloned();
        Ok(archive)
    }

    /// Fails if another timeline continues this one, or if the repository is gone. A bucket is asked only now and then.
    async fn check_timelines(&mut self) -> Result<()> {
        let access = self.repository.access().await?;
        if !access.is_local() && self.timelines_checked_at.is_some_and(|at| at.elapsed() < TIMELINE_INTERVAL) {
            return Ok(());
        }
        self.repository.verify_owner(Some(self.cluster)).await?;
        let timelines = if self.is_named { Vec::new() } else { access.list_objects(ListingScope::Timelines).await? };
        for listed in timelines.into_iter().filter(|listed| listed.name != ObjectName::Timeline(self.timeline)) {
            let Some(other) = read_listed_timeline(&access, self.cluster, listed, &self.documents).await? else {
                continue;
            };
            if other.parent == self.timeline {
                let catalog = Catalog::load_with(&self.repository, &self.documents).await?;
                check_ended(&access, &catalog, self.timeline, other.timeline).await?;
                return Err(Error::Superseded { timeline: self.timeline, newer: other.timeline });
            }
        }
        self.timelines_checked_at = Some(Instant::now());
        Ok(())
    }
}

fn records_of(slice: &LogSlice, object: &WalObject) -> Result<Vec<u8>> {
    let mut records = Vec::new();
    object.each::<Error>(|record| {
        if (slice.from..=slice.to).contains(&record.header.lsn) {
            records.extend_from_slice(record.bytes);
        }
        Ok(())
    })?;
    Ok(records)
}
