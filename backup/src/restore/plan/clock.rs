//! Finds out whether the time of the cluster was wrong at the target of a restore, even if it was corrected since.
//!
//! The store receives a record after its commit. So a commit timestamp after that moment is wrong. One long before it is wrong, too,
//! unless the object was archived late, merged or copied. Then other objects of the same epoch can still show that the time was right.
//! So only a time that was ahead is proved wrong, and can make a plan fail.

use futures::TryStreamExt;
use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::planner::{Planner, TimelineHistory};
use super::{RestorePlan, TargetMatch};
use crate::author::is_client_write;
use crate::catalog::end::{AHEAD_US, LATE_US, is_wrong_time};
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead, fetch_header};
use crate::catalog::wal_object;
use crate::error::{Error, Result};
use crate::names::{ObjectName, WalName};
use crate::repository::wal_object::is_possible_size;

/// A log object, and when the store received it.
struct Upload {
    name: WalName,
    written_us: u64,
}

const fn offset(ts: CommitTs, written_us: u64) -> i64 {
    ts.0.cast_signed().saturating_sub(written_us.cast_signed())
}

impl Planner {
    /// Returns by how much the time of the cluster was ahead at the target time of a plan, if it seems to have been wrong.
    ///
    /// # Errors
    /// `WrongClock` if it was ahead, and a client has written between the two readings of the target.
    pub(super) async fn check_time(&mut self, plan: &RestorePlan, target: CommitTs) -> Result<Option<i64>> {
        let offset_us = self.wrong_time(plan).await?;
        let Some(ahead_us) = offset_us.and_then(|us| u64::try_from(us).ok()) else { return Ok(offset_us) };
        let history = self.history(plan.timeline)?;
        let by_store = match self.find_time(&history, CommitTs(target.0.saturating_add(ahead_us))).await {
            Ok(found) => found.lsn,
            Err(e) if e.is_unusable() || matches!(e, Error::Store { .. }) => return Err(e),
            // The archive ends or has a gap there.
            Err(_) => self.end_of_log_after(&history, plan.landing_lsn).await?,
        };
        let by_cluster = plan.landing_lsn;
        if !self.may_have_write(&history, by_cluster, by_store).await? {
            return Ok(offset_us);
        }
        Err(Error::WrongClock { target: plan.target.clone(), ahead_us, timeline: plan.timeline, by_cluster, by_store })
    }

    /// Returns the last record that follows `lsn` without a gap.
    async fn end_of_log_after(&mut self, history: &TimelineHistory, lsn: Lsn) -> Result<Lsn> {
        let coverage = self.log_coverage(history, lsn, Lsn::MAX).await?;
        let gap = coverage.missing.first().map_or(Lsn::MAX, |gap| gap.first);
        Ok(coverage.slices.iter().rfind(|slice| slice.to < gap).map_or(lsn, |slice| slice.to))
    }

    /// Whether a client may have written a record after `after` and up to `last`.
    async fn may_have_write(&mut self, history: &TimelineHistory, after: Lsn, last: Lsn) -> Result<bool> {
        let coverage = self.log_coverage(history, after, last).await?;
        let mut has_write = !coverage.missing.is_empty();
        let mut objects = fetch_ahead(self.access.clone(), coverage.slices);
        while !has_write && let Some(FetchedSlice { slice, object }) = objects.try_next().await? {
            object.each::<Error>(|record| {
                has_write |= (slice.from..=slice.to).contains(&record.header.lsn) && is_client_write(record);
                Ok(())
            })?;
        }
        Ok(has_write)
    }

    /// Returns by how much the time of the cluster was ahead where a plan ends, if it was wrong.
    async fn wrong_time(&mut self, plan: &RestorePlan) -> Result<Option<i64>> {
        let timeline = plan.landing_timeline;
        let base = &plan.base;
        // A next record whose time is ahead may have been written before the target.
        if let TargetMatch::Idle { next_ts } = plan.answer {
            let ranges = self.history(plan.timeline)?.ranges;
            let next = ranges.iter().find(|range| range.to > plan.landing_lsn);
            let next = next.map(|range| (range.timeline, range.from.max(plan.landing_lsn.next())));
            if let Some((timeline, lsn)) = next
                && let Some(Upload { written_us, .. }) = self.first_upload(timeline, lsn).await?
                && offset(next_ts, written_us) > AHEAD_US
            {
                return Ok(Some(offset(next_ts, written_us)));
            }
        }
        let epoch = plan.slices.last().map_or(base.at.epoch, |slice| slice.name.epoch);
        let own = self.first_upload(timeline, plan.landing_lsn).await?;
        let own = own.map(|upload| offset(plan.landing_ts, upload.written_us));
        let written = |name| self.catalog.written.get(&name).copied();
        let of_base =
            written(ObjectName::Base(base.id)).filter(|_| (base.timeline, base.at.epoch) == (timeline, epoch));
        let mut offsets: Vec<_> = own.into_iter().chain(of_base.map(|us| offset(base.at.ts, us))).collect();
        if offsets.iter().all(|us| *us < LATE_US)
            && let Some(doc) = self.catalog.archive(timeline).epochs.get(&epoch)
            && doc.start_lsn <= plan.landing_lsn
            && let Some(written_us) = written(ObjectName::Epoch(timeline, epoch))
            && let Some(Upload { name, .. }) = self.first_upload(timeline, doc.start_lsn).await?
            && !self.catalog.archive(timeline).unusable.contains(&name)
        {
            offsets.push(offset(fetch_header(&self.access, plan.cluster, &name).await?.min_ts, written_us));
        }
        // The nearest object decides that was not uploaded late.
        let decisive = offsets.iter().find(|us| **us >= LATE_US).or(offsets.iter().max());
        Ok(decisive.copied().filter(|us| is_wrong_time(*us)))
    }

    /// Returns the first log object that the store received with a record, and when that was.
    async fn first_upload(&self, timeline: TimelineId, lsn: Lsn) -> Result<Option<Upload>> {
        let epochs = &self.catalog.archive(timeline).epochs;
        let Some(epoch) = epochs.values().rfind(|epoch| epoch.start_lsn <= lsn) else { return Ok(None) };
        let listed = self.access.list_log(epoch, lsn, |_| true).await?.objects;
        let uploads = listed.iter().filter(|l| is_possible_size(l.bytes));
        let uploads = uploads.filter_map(|l| Some(Upload { name: wal_object(l)?.name, written_us: l.written_us }));
        Ok(uploads.filter(|upload| upload.name.first <= lsn).min_by_key(|upload| upload.written_us))
    }
}
