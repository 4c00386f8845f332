//! Describes what can be restored from a repository: the base backups, the window, and the gaps in it.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use serde::Serialize;

use super::planner::{Planner, TimelineHistory};
use crate::catalog::base::BaseInfo;
use crate::catalog::history::{TimelineRange, bases, history};
use crate::catalog::latest::choose_timeline;
use crate::catalog::{Catalog, LogCoverage, NAMES_AHEAD, split_object_error};
use crate::error::Result;
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::documents::BaseSummary;
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::repository::spelling::number;
use crate::window::{DatedLsn, LsnRange};

const DAY_US: u64 = 24 * 3_600_000_000;

/// What can be restored from a timeline of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoreCoverage {
    /// The base backups, oldest first.
    pub bases: Vec<BaseInfo>,
    /// Commit timestamps of the first and the last record that can be restored. `None` if nothing can be restored.
    pub window_us: Option<(u64, u64)>,
    /// The gaps, oldest first.
    pub gaps: Vec<Gap>,
    /// The log was listed from this time on. An earlier gap may be unknown, unless the cluster has recorded it.
    pub gaps_since_us: u64,
}

/// A range of records that were never archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// The first missing record.
    #[serde(with = "number")]
    pub first: Lsn,
    /// The last missing record.
    #[serde(with = "number")]
    pub last: Lsn,
    /// Commit timestamp of the last record before the gap.
    #[serde(with = "number")]
    pub from: CommitTs,
    /// Commit timestamp of the first base backup after the gap, from which everything can be restored again.
    #[serde(with = "number")]
    pub to: CommitTs,
}

/// Returns the earliest moment that can be restored in the history of `timeline`, if there is any.
///
/// # Errors
/// `NoRepository`, `Damaged`, or an error of the store.
pub async fn oldest_moment(repository: &Repository, timeline: TimelineId) -> Result<Option<CommitTs>> {
    Ok(oldest_record(repository, timeline).await?.map(|oldest| oldest.ts))
}

/// Returns the earliest record that can be restored in the history of `timeline`.
pub(super) async fn oldest_record(repository: &Repository, timeline: TimelineId) -> Result<Option<DatedLsn>> {
    let mut planner = Planner::with(repository, Catalog::load_oldest(repository, timeline).await?).await?;
    let history = planner.history(timeline)?;
    planner.first_usable(&history).await
}

/// Returns what can be restored from the newest timeline, as [`coverage_of`] does. It may leave out the base backups before `since`.
///
/// # Errors
/// As [`coverage_of`], and `Ambiguous` if an older timeline was still written after the newest one began.
pub fn coverage(repository: &Repository, since: CommitTs) -> BoxFuture<'_, Result<RestoreCoverage>> {
    Box::pin(async move {
        let documents = DocumentCache::default();
        let is_early = |base: &BaseSummary| base.at.ts <= since;
        if let Some(catalog) = Catalog::load_recent(repository, &documents, &is_early, 0).await?
            && !catalog.unread_bases().is_empty()
        {
            let mut planner = Planner::with(repository, catalog).await?;
            let timeline = choose_timeline(&planner.access, &planner.catalog, None).await?;
            if planner.history(timeline)?.bases.first().is_some_and(is_early)
                && let Ok(oldest) = split_object_error(Catalog::load_oldest(repository, timeline).await)?
                && let Some(oldest) = bases(&oldest, &history(&oldest, timeline)?).first()
            {
                let covered = planner.cover_around_damage(timeline, since).await?;
                return Ok(RestoreCoverage {
                    window_us: covered.window_us.map(|(_, to)| (oldest.at.ts.0, to)),
                    ..covered
                });
            }
        }
        coverage_of(repository, None, since, &documents).await
    })
}

/// Returns what can be restored from `timeline`, by default from the newest one. Finds only gaps after `since`, because
/// listing all log objects may take long. A caller that keeps `documents` reads each base backup only once.
///
/// # Errors
/// `NoRepository`, `UnknownTimeline`, and errors of the store.
pub fn coverage_of<'a>(
    repository: &'a Repository,
    timeline: Option<TimelineId>,
    since: CommitTs,
    documents: &'a DocumentCache,
) -> BoxFuture<'a, Result<RestoreCoverage>> {
    Box::pin(async move {
        let mut planner = Planner::new(repository, documents).await?;
        let timeline = choose_timeline(&planner.access, &planner.catalog, timeline).await?;
        planner.cover_around_damage(timeline, since).await
    })
}

/// The coverage of the first part of a range.
struct PartialCoverage {
    coverage: LogCoverage,
    /// The last record of that part.
    listed: Lsn,
}

impl Planner {
    async fn cover_around_damage(&mut self, timeline: TimelineId, since: CommitTs) -> Result<RestoreCoverage> {
        loop {
            match self.cover(timeline, since).await {
                Err(e) if self.avoid(&e) => {}
                coverage => return coverage,
            }
        }
    }

    /// A busy year has 31 million log objects. So this lists only the start of the period, where a rule that deletes by age takes effect,
    /// and the last day. In between, it finds the gaps that the cluster has recorded.
    async fn cover(&mut self, timeline: TimelineId, since: CommitTs) -> Result<RestoreCoverage> {
        let history = self.history(timeline)?;
        let all = &history.bases;
        let (Some(oldest), Some(newest)) = (all.first(), all.last()) else {
            return Ok(RestoreCoverage { gaps_since_us: since.0, ..RestoreCoverage::default() });
        };
        let last_before = |ts| all.iter().rfind(|base| base.at.ts <= ts).unwrap_or(oldest).at;
        let last_ts = self.last_usable(&history).await?.ts;
        let mut start = last_before(since);
        let mut gaps = Vec::new();
        let mut gaps_since_us = since.0;
        for end in [last_before(CommitTs(last_ts.0.saturating_sub(DAY_US))), newest.at] {
            if start.lsn >= end.lsn {
                continue;
            }
            self.forget_log();
            let PartialCoverage { coverage, listed } = self.path_ahead(&history, start.lsn, end.lsn).await?;
            self.add_gaps(&history, start.ts, coverage, &mut gaps).await?;
            if listed < end.lsn {
                gaps_since_us = gaps_since_us.max(end.ts.0);
                for LsnRange { first, last } in self.recorded_gaps(&history, listed, end.lsn).await? {
                    self.forget_log();
                    let coverage = self.log_coverage(&history, first.prev().prev().max(listed.prev()), last).await?;
                    self.add_gaps(&history, start.ts, coverage, &mut gaps).await?;
                }
            }
            start = end;
        }
        let bases = all.iter().map(BaseInfo::from).collect();
        Ok(RestoreCoverage { bases, window_us: Some((oldest.at.ts.0, last_ts.0)), gaps, gaps_since_us })
    }

    /// As [`Planner::log_coverage`], but ends after about [`NAMES_AHEAD`] objects.
    async fn path_ahead(&mut self, history: &TimelineHistory, after: Lsn, upto: Lsn) -> Result<PartialCoverage> {
        let mut coverage = LogCoverage::default();
        for &TimelineRange { timeline, from, to } in &history.ranges {
            let from = from.max(after.next());
            let to = to.min(upto);
            if from > to {
                continue;
            }
            let Some(left) = NAMES_AHEAD.checked_sub(coverage.slices.len()) else {
                return Ok(PartialCoverage { coverage, listed: from.prev() });
            };
            let archive = self.catalog.archives.entry(timeline).or_default();
            let listed = archive.list_ahead(&self.access, timeline, from..=to, left.max(1)).await?;
            coverage.extend(archive.cover(timeline, from, listed));
            if listed < to {
                return Ok(PartialCoverage { coverage, listed });
            }
        }
        Ok(PartialCoverage { coverage, listed: upto })
    }

    /// Returns the parts of the accepted gaps of a history in `after.next()..=upto`, in order.
    async fn recorded_gaps(&self, history: &TimelineHistory, after: Lsn, upto: Lsn) -> Result<BTreeSet<LsnRange>> {
        let part = |listed: &ListedObject| {
            let ObjectName::Gap(timeline, first, last) = listed.name else { return None };
            let range = history.ranges.iter().find(|range| range.timeline == timeline)?;
            let part = LsnRange { first: first.max(after.next()), last: last.min(range.to).min(upto) };
            (part.first <= part.last).then_some(part)
        };
        Ok(self.access.list_objects(ListingScope::Gaps).await?.iter().filter_map(part).collect())
    }

    /// Adds the gaps in `coverage` to the earlier ones in `gaps`. `start` is a time before that part of the log.
    async fn add_gaps(
        &self,
        history: &TimelineHistory,
        start: CommitTs,
        coverage: LogCoverage,
        gaps: &mut Vec<Gap>,
    ) -> Result<()> {
        for missing in coverage.missing {
            let Some(next) = history.bases.iter().find(|base| base.at.lsn >= missing.last) else { continue };
            if let Some(last) = gaps.last_mut().filter(|last| last.last.next() >= missing.first) {
                last.last = last.last.max(missing.last);
                last.to = last.to.max(next.at.ts);
                continue;
            }
            let from = match coverage.slices.iter().rfind(|slice| slice.to < missing.first) {
                Some(slice) => self.end_of(slice).await?.ts,
                None => start,
            };
            gaps.push(Gap { first: missing.first, last: missing.last, from, to: next.at.ts });
        }
        Ok(())
    }
}
