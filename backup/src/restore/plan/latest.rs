//! Compares the latest history with what a database has already: a restore that is under way, or its own log.

use mainstay_engine::{Lsn, Position, TimelineId};

use super::planner::Planner;
use super::recent::PlanRequest;
use super::{RestorePlan, Target};
use crate::catalog::Catalog;
use crate::catalog::latest::choose_timeline;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::documents::BaseSummary;
use crate::repository::remembered::DocumentCache;

/// Plans a restore to the latest state. If `earlier` was replayed already, the plan has only the log after it.
///
/// # Errors
/// Those of [`plan`](super::plan); `Diverged` if the latest history does not continue `earlier`.
pub async fn plan_latest(repository: &Repository, earlier: Option<&RestorePlan>) -> Result<RestorePlan> {
    Ok(PlanRequest { target: Target::Latest, timeline: None, prefix: None, earlier }.answer(repository).await?.plan)
}

/// Whether a chain hash proves that the latest history has a record of a local log \[I14\]. `own` returns the positions of that log.
/// A prune can have deleted the proof.
///
/// # Errors
/// Those of [`plan`](super::plan).
pub(crate) async fn is_in_latest(
    repository: &Repository,
    record: Position,
    own: impl Fn(Lsn) -> Option<Position>,
) -> Result<bool> {
    let documents = DocumentCache::default();
    let is_early = |base: &BaseSummary| base.at.lsn <= record.lsn;
    if let Some(catalog) = Catalog::load_recent(repository, &documents, &is_early, 0).await?
        && let Ok(true) = Planner::with(repository, catalog).await?.has(record, &own).await
    {
        return Ok(true);
    }
    Planner::new(repository, &documents).await?.has(record, &own).await
}

impl Planner {
    async fn has(&mut self, record: Position, own: impl Fn(Lsn) -> Option<Position>) -> Result<bool> {
        let history = self.history(choose_timeline(&self.access, &self.catalog, None).await?)?;
        let forks = history.ranges.iter().filter_map(|range| {
            let doc = self.catalog.timelines.get(&range.timeline)?;
            Some((doc.fork_lsn, doc.fork_chain?))
        });
        let mut known = forks.chain(history.bases.iter().map(|base| (base.at.lsn, base.at.chain)));
        if known.any(|(lsn, chain)| lsn >= record.lsn && own(lsn).is_some_and(|own| own.chain == chain)) {
            return Ok(true);
        }
        match self.log_coverage(&history, record.lsn.prev(), record.lsn).await?.slices.last() {
            Some(slice) => Ok(self.end_of(slice).await?.chain == record.chain),
            None => Ok(false),
        }
    }

    /// Removes from a plan the log that `earlier` has replayed.
    pub(super) async fn continue_after(&mut self, earlier: &RestorePlan, plan: &mut RestorePlan) -> Result<()> {
        let RestorePlan { landing_timeline, landing_lsn, .. } = *earlier;
        let history = self.history(plan.timeline)?;
        let has = |timeline: TimelineId| history.ranges.iter().any(|r| r.timeline == timeline && landing_lsn <= r.to);
        if !has(landing_timeline) || plan.landing_lsn < landing_lsn {
            let what = format!("timeline {} has taken over with other data", plan.timeline);
            return Err(Error::Diverged { timeline: landing_timeline, after: landing_lsn, what });
        }
        plan.slices = self.slices(&history, landing_lsn, plan.landing_lsn).await?;
        plan.records = plan.slices.iter().map(|slice| slice.to.0 - slice.from.0 + 1).sum();
        Ok(())
    }
}
