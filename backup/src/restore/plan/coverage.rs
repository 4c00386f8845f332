//! Describes what can be restored from a repository: the base backups, the window, and the gaps in it.

use futures::future::BoxFuture;
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use serde::Serialize;

use super::Planner;
use crate::catalog::Catalog;
use crate::catalog::base::BaseInfo;
use crate::catalog::latest::choose_timeline;
use crate::error::Result;
use crate::repository::Repository;
use crate::repository::spelling::number;

/// What can be restored from a timeline of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Coverage {
    /// The base backups, oldest first.
    pub bases: Vec<BaseInfo>,
    /// Commit timestamps of the first and the last record that can be restored. `None` if nothing can be restored.
    pub window_us: Option<(u64, u64)>,
    /// The gaps, oldest first.
    pub gaps: Vec<Gap>,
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
    let mut planner = Planner::with(repository, Catalog::load_oldest(repository, timeline).await?).await?;
    let history = planner.history(timeline)?;
    Ok(planner.first_usable(&history).await?.map(|(_, ts)| ts))
}

/// Returns what can be restored from the newest timeline. See [`coverage_of`].
///
/// # Errors
/// As [`coverage_of`], and `Ambiguous` if an older timeline was still written after the newest one began.
pub async fn coverage(repository: &Repository, since: CommitTs) -> Result<Coverage> {
    coverage_of(repository, None, since).await
}

/// Returns what can be restored from `timeline`, by default from the newest one. Finds only gaps after `since`, because
/// listing all log objects may take long.
///
/// # Errors
/// `NoRepository`, `UnknownTimeline`, and errors of the store.
pub fn coverage_of(
    repository: &Repository,
    timeline: Option<TimelineId>,
    since: CommitTs,
) -> BoxFuture<'_, Result<Coverage>> {
    Box::pin(async move {
        let mut planner = Planner::new(repository).await?;
        let timeline = choose_timeline(&planner.access, &planner.catalog, timeline).await?;
        loop {
            match cover(&mut planner, timeline, since).await {
                Err(e) if planner.avoid(&e) => {}
                coverage => return coverage,
            }
        }
    })
}

async fn cover(planner: &mut Planner, timeline: TimelineId, since: CommitTs) -> Result<Coverage> {
    let history = planner.history(timeline)?;
    let all = &history.bases;
    let Some(oldest) = all.first() else { return Ok(Coverage::default()) };
    let start = all.iter().rfind(|b| b.at.ts <= since).unwrap_or(oldest).at;
    let path = planner.path(&history, start.lsn, Lsn::MAX).await?;
    let (_, last_ts) = planner.last_usable(&history).await?;
    let mut gaps = Vec::new();
    for missing in path.missing {
        // The records after the last base backup are not missing, but not archived yet.
        let Some(next) = all.iter().find(|b| b.at.lsn >= missing.last) else { continue };
        let from = match path.pieces.iter().rfind(|p| p.to < missing.first) {
            Some(piece) => planner.end_of(piece).await?.ts,
            None => start.ts,
        };
        gaps.push(Gap { first: missing.first, last: missing.last, from, to: next.at.ts });
    }
    Ok(Coverage { bases: all.iter().map(BaseInfo::from).collect(), window_us: Some((oldest.at.ts.0, last_ts.0)), gaps })
}
