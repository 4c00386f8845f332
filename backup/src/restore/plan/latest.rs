//! Plans that read only the newest timelines and base backups. A database adds a timeline at each start on an empty disk.

use mainstay_engine::{Lsn, Position, TimelineId};

use super::planner::Planner;
use super::{RestorePlan, Target};
use crate::catalog::Catalog;
use crate::catalog::latest::choose_timeline;
use crate::error::{Error, Result};
use crate::repository::Repository;

/// How many of the newest base backups are tried before the whole catalog is read. A fenced owner may have completed the newest one.
const BASES: [usize; 2] = [1, 4];

/// Plans a restore to the latest state. If `earlier` was replayed already, the plan has only the log after it.
///
/// # Errors
/// Those of [`plan`](super::plan); `Diverged` if the latest history does not continue `earlier`.
pub async fn plan_latest(repository: &Repository, earlier: Option<&RestorePlan>) -> Result<RestorePlan> {
    for bases in BASES {
        let Some(catalog) = Catalog::load_latest(repository, bases).await? else { break };
        match Planner::with(repository, catalog).await?.plan_after(earlier).await {
            // The whole catalog may have what is missing here.
            Err(e) if e.is_unusable() || !matches!(e, Error::Store { .. } | Error::NewerData(_)) => {}
            planned => return planned,
        }
    }
    let mut planner = Planner::new(repository).await?;
    loop {
        match planner.plan_after(earlier).await {
            Err(e) if planner.avoid(&e) => {}
            planned => return planned,
        }
    }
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
    let mut planner = Planner::new(repository).await?;
    let history = planner.history(choose_timeline(&planner.access, &planner.catalog, None).await?)?;
    let forks = history.ranges.iter().filter_map(|range| {
        let doc = planner.catalog.timelines.get(&range.timeline)?;
        Some((doc.fork_lsn, doc.fork_chain?))
    });
    let mut known = forks.chain(history.bases.iter().map(|base| (base.at.lsn, base.at.chain)));
    if known.any(|(lsn, chain)| lsn >= record.lsn && own(lsn).is_some_and(|own| own.chain == chain)) {
        return Ok(true);
    }
    match planner.path(&history, record.lsn.prev(), record.lsn).await?.pieces.last() {
        Some(piece) => Ok(planner.end_of(piece).await?.chain == record.chain),
        None => Ok(false),
    }
}

impl Planner {
    async fn plan_after(&mut self, earlier: Option<&RestorePlan>) -> Result<RestorePlan> {
        let mut plan = Box::pin(self.plan(Target::Latest, None)).await?;
        self.repository.check_format(&self.access).await?;
        if let Some(&RestorePlan { landing_timeline, landing_lsn, .. }) = earlier {
            let history = self.history(plan.timeline)?;
            let has =
                |timeline: TimelineId| history.ranges.iter().any(|r| r.timeline == timeline && landing_lsn <= r.to);
            if !has(landing_timeline) || plan.landing_lsn < landing_lsn {
                let what = format!("timeline {} has taken over with other data", plan.timeline);
                return Err(Error::Diverged { timeline: landing_timeline, after: landing_lsn, what });
            }
            plan.pieces = self.pieces(&history, landing_lsn, plan.landing_lsn).await?;
            plan.records = plan.pieces.iter().map(|piece| piece.to.0 - piece.from.0 + 1).sum();
        }
        Ok(plan)
    }
}
