//! Finds the record of one history that an LSN, a time or "the latest" stands for.

use std::collections::BTreeSet;

use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};

use super::planner::{Planner, ResolvedTarget, TimelineHistory};
use super::{Target, TargetMatch};
use crate::catalog::history::TimelineRange;
use crate::catalog::log_transfer::{fetch_header, fetch_positions};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::documents::BaseSummary;
use crate::window::{DatedLsn, Missing, Window};

impl Planner {
    async fn last_base(&mut self, history: &TimelineHistory) -> Result<BaseSummary> {
        self.newest_base(history, |_| true).await?.ok_or(Error::NoBase { timeline: history.timeline })
    }

    /// Returns the last record that a usable object has, even if others are missing before it.
    pub(super) async fn last_usable(&mut self, history: &TimelineHistory) -> Result<DatedLsn> {
        let end = self.last_position(history).await?;
        Ok(DatedLsn { lsn: end.lsn, ts: end.ts })
    }

    /// Returns the whole position of that record.
    pub(super) async fn last_position(&mut self, history: &TimelineHistory) -> Result<Position> {
        let base = self.last_base(history).await?.at;
        match self.log_coverage(history, base.lsn, Lsn::MAX).await?.slices.last() {
            Some(slice) => self.end_of(slice).await,
            None => Ok(base.into()),
        }
    }

    /// Returns the oldest record that can be restored: the first one of the cluster, or that of the oldest base backup.
    pub(super) async fn first_usable(&mut self, history: &TimelineHistory) -> Result<Option<DatedLsn>> {
        Ok(match self.log_coverage(history, Lsn::ZERO, Lsn(1)).await?.slices.first() {
            Some(first) => {
                let header = fetch_header(&self.access, self.catalog.repo.cluster, &first.name).await?;
                Some(DatedLsn { lsn: Lsn(1), ts: header.min_ts })
            }
            None => history.bases.first().map(|base| DatedLsn { lsn: base.at.lsn, ts: base.at.ts }),
        })
    }

    async fn window(&mut self, history: &TimelineHistory) -> Result<Window> {
        let to = self.last_usable(history).await?;
        Ok(Window { from: self.first_usable(history).await?.unwrap_or(to), to })
    }

    async fn too_early<T>(&mut self, history: &TimelineHistory, target: Target<'_>) -> Result<T> {
        Err(Error::BeforeWindow { target: target.to_string(), window: self.window(history).await? })
    }

    async fn too_late<T>(&mut self, history: &TimelineHistory, target: Target<'_>) -> Result<T> {
        Err(Error::AfterArchive { target: target.to_string(), window: self.window(history).await? })
    }

    /// Finds the end of the archive. Warns if a document shows that the cluster had written more.
    pub(super) async fn find_latest(&mut self, history: &TimelineHistory) -> Result<ResolvedTarget> {
        let timeline = history.timeline;
        let base = self.last_base(history).await?;
        let access = self.access.clone();
        let (_, gaps) =
            futures::try_join!(self.slices(history, base.at.lsn, Lsn::MAX), access.list_objects(ListingScope::Gaps))?;
        let DatedLsn { lsn, ts } = self.last_usable(history).await?;
        let epochs = self.catalog.archive(timeline).epochs.values().map(|epoch| epoch.start_lsn);
        let forks = self.catalog.timelines.values().filter(|doc| doc.parent == timeline).map(|doc| doc.fork_lsn);
        let gaps = gaps.iter().filter_map(|gap| match gap.name {
            ObjectName::Gap(own, _, last) if own == timeline => Some(last),
            _ => None,
        });
        // A gap that ends at a fork is no news: an operator has left it with a forced promotion.
        let forks: BTreeSet<_> = forks.collect();
        let gaps: BTreeSet<_> = gaps.collect();
        // A base backup follows a gap. The catalog may have left it out, because a wrong clock has given it an early name.
        if let Some(&last) = gaps.last().filter(|last| **last > lsn && !self.catalog.unread_bases().is_empty()) {
            return Err(Error::Gap { missing: vec![Missing { timeline, first: lsn.next(), last }] });
        }
        let written = epochs.chain(&forks ^ &gaps).chain(history.ranges.last().map(|own| own.from));
        let lacking = written.max().filter(|written| *written > lsn);
        let warning = |written| {
            format!("the archive ends at LSN {lsn}, but the cluster had written at least up to LSN {written}")
        };
        let warnings = lacking.map(warning).into_iter().collect();
        Ok(ResolvedTarget {
            target_match: TargetMatch::EndOfArchive,
            warnings,
            ..ResolvedTarget::exact(timeline, lsn, ts)
        })
    }

    pub(super) async fn find_lsn(&mut self, history: &TimelineHistory, lsn: Lsn) -> Result<ResolvedTarget> {
        let target = Target::Lsn(lsn);
        if let Some(error) = skipped_lsn(&history.ranges, lsn) {
            return Err(error);
        }
        let base = self.newest_base(history, |base| base.at.lsn <= lsn).await?;
        let Some(base) = base.filter(|_| lsn > Lsn::ZERO) else { return self.too_early(history, target).await };
        let coverage = self.log_coverage(history, base.at.lsn, lsn).await?;
        let ts = match (coverage.slices.last(), coverage.missing.last()) {
            (None, None) => base.at.ts,
            (Some(slice), None) => self.end_of(slice).await?.ts,
            (_, Some(&last)) => {
                let is_at_end = last.last == lsn && history.bases.last().is_none_or(|base| base.at.lsn < lsn);
                if is_at_end && last.timeline == history.timeline && self.ends_before(last.timeline, lsn).await? {
                    return self.too_late(history, target).await;
                }
                return self.fail_for(history, target, coverage.missing).await;
            }
        };
        Ok(ResolvedTarget::exact(history.timeline, lsn, ts))
    }

    /// Finds the last record committed at or before `ts`. Only the next record proves that it is the last one.
    pub(super) async fn find_time(&mut self, history: &TimelineHistory, ts: CommitTs) -> Result<ResolvedTarget> {
        let target = Target::Time(ts);
        let Some(base) = self.newest_base(history, |base| base.at.ts <= ts).await? else {
            return self.too_early(history, target).await;
        };
        let next_base = history.bases.iter().find(|base| base.at.ts > ts).map(|base| base.at);
        let coverage = self.log_coverage(history, base.at.lsn, next_base.map_or(Lsn::MAX, |at| at.lsn)).await?;
        // Timestamps increase along a history, so a binary search finds the first slice that ends after `ts`.
        let mut low = 0;
        let mut high = coverage.slices.len();
        let mut last = base.at.into();
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(slice) = coverage.slices.get(middle) else { break };
            let end = self.end_of(slice).await?;
            if end.ts <= ts {
                low = middle + 1;
                last = end;
            } else {
                high = middle;
            }
        }
        let mut next = next_base.map(Into::into);
        if let Some(slice) = coverage.slices.get(low).filter(|_| last.ts < ts) {
            let positions = fetch_positions(&self.access, slice).await?;
            last = positions.iter().rfind(|at| at.ts <= ts).copied().unwrap_or(last);
            next = positions.into_iter().find(|at| at.ts > ts);
        }
        let resolved = ResolvedTarget::exact(history.timeline, last.lsn, last.ts);
        let unproved: Vec<_> =
            coverage.missing.into_iter().filter(|m| next.is_none_or(|at| m.first < at.lsn)).collect();
        match next {
            _ if last.ts == ts && last.lsn > Lsn::ZERO => Ok(resolved),
            None if unproved.iter().all(|gap| gap.last < last.lsn) => self.too_late(history, target).await,
            Some(_) if unproved.is_empty() && last.lsn == Lsn::ZERO => self.too_early(history, target).await,
            Some(next) if unproved.is_empty() => {
                Ok(ResolvedTarget { target_match: TargetMatch::Idle { next_ts: next.ts }, ..resolved })
            }
            _ => self.fail_for(history, target, unproved).await,
        }
    }

    /// Fails for missing records, which may only not be archived yet.
    async fn fail_for<T>(&mut self, history: &TimelineHistory, target: Target<'_>, missing: Vec<Missing>) -> Result<T> {
        if let [Missing { timeline, first, .. }] = missing[..]
            && timeline == history.timeline
            && self.ends_before(timeline, first).await?
        {
            let is_accepted = |name| matches!(name, ObjectName::Gap(own, _, last) if own == timeline && last >= first);
            if !self.access.list_objects(ListingScope::Gaps).await?.iter().any(|gap| is_accepted(gap.name)) {
                return Err(Error::NotArchived { target: target.to_string(), next: first });
            }
        }
        Err(self.missing_records_error(missing))
    }

    /// Whether a timeline has no log object with this record or a later one.
    pub(super) async fn ends_before(&mut self, timeline: TimelineId, lsn: Lsn) -> Result<bool> {
        let has_later = |this: &Self| this.catalog.archive(timeline).listed_slices().any(|slice| slice.to >= lsn);
        // After a gap, months of log may follow.
        if !has_later(self) {
            self.list(TimelineRange { timeline, from: lsn, to: Lsn::MAX }).await?;
        }
        Ok(!has_later(self))
    }
}

/// Returns `InJump` if `lsn` lies between two timelines of the history, where no record exists.
fn skipped_lsn(history: &[TimelineRange], lsn: Lsn) -> Option<Error> {
    history.windows(2).find_map(|pair| match pair {
        [older, younger] if lsn > older.to && lsn < younger.from => {
            Some(Error::InJump { lsn, timeline: younger.timeline, fork: older.to, start: younger.from })
        }
        _ => None,
    })
}
