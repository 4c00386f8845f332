//! Finds out whether the time of the cluster was wrong at the target of a restore, even if it was corrected since.
//!
//! The store receives a record after its commit. So a commit timestamp after that moment is wrong. One long before it is wrong, too,
//! unless the object was archived late, merged or copied. Then other objects of the same epoch can still show that the time was right.

use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::planner::Planner;
use super::{RestorePlan, TargetMatch};
use crate::catalog::end::{AHEAD_US, LATE_US, is_wrong_time};
use crate::catalog::log_transfer::fetch_header;
use crate::catalog::wal_object;
use crate::error::Result;
use crate::names::{ObjectName, WalName};
use crate::repository::wal_object::is_possible_size;

const fn offset(ts: CommitTs, written_us: u64) -> i64 {
    ts.0.cast_signed().saturating_sub(written_us.cast_signed())
}

impl Planner {
    /// Returns by how much the time of the cluster was ahead where a plan ends, if it was wrong.
    pub(super) async fn wrong_time(&mut self, plan: &RestorePlan) -> Result<Option<i64>> {
        let (timeline, base) = (plan.landing_timeline, &plan.base);
        // A next record whose time is ahead may have been written before the target.
        if let TargetMatch::Idle { next_ts } = plan.answer {
            let ranges = self.history(plan.timeline)?.ranges;
            let next = ranges.iter().find(|range| range.to > plan.landing_lsn);
            let next = next.map(|range| (range.timeline, range.from.max(plan.landing_lsn.next())));
            if let Some((timeline, lsn)) = next
                && let Some((_, written_us)) = self.first_upload(timeline, lsn).await?
                && offset(next_ts, written_us) > AHEAD_US
            {
                return Ok(Some(offset(next_ts, written_us)));
            }
        }
        let epoch = plan.slices.last().map_or(base.at.epoch, |slice| slice.name.epoch);
        let own = self.first_upload(timeline, plan.landing_lsn).await?.map(|(_, us)| offset(plan.landing_ts, us));
        let written = |name| self.catalog.written.get(&name).copied();
        let of_base =
            written(ObjectName::Base(base.id)).filter(|_| (base.timeline, base.at.epoch) == (timeline, epoch));
        let mut offsets: Vec<_> = own.into_iter().chain(of_base.map(|us| offset(base.at.ts, us))).collect();
        if offsets.iter().all(|us| *us < LATE_US)
            && let Some(doc) = self.catalog.archive(timeline).epochs.get(&epoch)
            && doc.start_lsn <= plan.landing_lsn
            && let Some(written_us) = written(ObjectName::Epoch(timeline, epoch))
            && let Some((name, _)) = self.first_upload(timeline, doc.start_lsn).await?
            && !self.catalog.archive(timeline).unusable.contains(&name)
        {
            offsets.push(offset(fetch_header(&self.access, plan.cluster, &name).await?.min_ts, written_us));
        }
        // The nearest object decides that was not uploaded late.
        let decisive = offsets.iter().find(|us| **us >= LATE_US).or(offsets.iter().max());
        Ok(decisive.copied().filter(|us| is_wrong_time(*us)))
    }

    /// Returns the first log object that the store received with a record, and when that was.
    async fn first_upload(&self, timeline: TimelineId, lsn: Lsn) -> Result<Option<(WalName, u64)>> {
        let epochs = &self.catalog.archive(timeline).epochs;
        let Some(epoch) = epochs.values().rfind(|epoch| epoch.start_lsn <= lsn) else { return Ok(None) };
        let (listed, _) = self.access.list_log(epoch, lsn, |_| true).await?;
        let uploads = listed.iter().filter(|l| is_possible_size(l.bytes));
        let uploads = uploads.filter_map(|l| Some((wal_object(l)?.0, l.written_us)));
        Ok(uploads.filter(|(name, _)| name.first <= lsn).min_by_key(|(_, written_us)| *written_us))
    }
}
