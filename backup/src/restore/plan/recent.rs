//! Decides how much of the catalog a plan reads: first only the part since its target, and everything if that gives no plan.
//!
//! So the cost of a plan depends on how far back the target is, and not on the age of the repository.

use futures::future::BoxFuture;
use mainstay_engine::TimelineId;
use ulid::Ulid;

use super::coverage::oldest_record;
use super::planner::Planner;
use super::{RestorePlan, Target};
use crate::catalog::restore_point::bases_named;
use crate::catalog::{Catalog, split_object_error};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::documents::BaseSummary;
use crate::repository::remembered::DocumentCache;

/// How many further base backups each attempt reads. The last one before the target may come from a fenced owner.
const SPARE_BASES: [usize; 2] = [0, 3];

#[derive(Clone, Copy)]
pub(super) struct PlanRequest<'a> {
    pub(super) target: Target<'a>,
    pub(super) timeline: Option<TimelineId>,
    /// The prefix of the keys to restore, if not all are wanted.
    pub(super) prefix: Option<&'a str>,
    /// A plan that was replayed already.
    pub(super) earlier: Option<&'a RestorePlan>,
}

/// A plan, with what its planner has learned about the repository.
pub(super) struct PlanAnswer {
    pub(super) plan: RestorePlan,
    pub(super) planner: Planner,
}

impl<'a> PlanRequest<'a> {
    pub(super) fn answer(self, repository: &'a Repository) -> BoxFuture<'a, Result<PlanAnswer>> {
        Box::pin(async move {
            let documents = DocumentCache::default();
            match self.answer_from_recent(repository, &documents).await {
                Ok(Some(answer)) => return Ok(answer),
                // Only the whole catalog can tell a lost `repo.json` from an empty location.
                Ok(None) | Err(Error::NoRepository(_)) => {}
                Err(e) => return Err(e),
            }
            let mut planner = Planner::new(repository, &documents).await?;
            let plan = self.plan_around_damage(&mut planner).await?;
            Ok(PlanAnswer { plan, planner })
        })
    }

    /// Plans from the recent part of the catalog. Returns `None` if the rest of the catalog may change the answer.
    async fn answer_from_recent(
        self,
        repository: &Repository,
        documents: &DocumentCache,
    ) -> Result<Option<PlanAnswer>> {
        let point = match self.target {
            // Its search may go back to the beginning.
            Target::Before(_) => return Ok(None),
            Target::Point(name) => oldest_base_of_point(repository, name).await?,
            _ => None,
        };
        let is_early = |base: &BaseSummary| match self.target {
            Target::Time(ts) => base.at.ts <= ts,
            Target::Lsn(lsn) => base.at.lsn <= lsn,
            _ => {
                point.is_none_or(|id| base.id <= id) && self.earlier.is_none_or(|plan| base.at.lsn <= plan.landing_lsn)
            }
        };
        for spare in SPARE_BASES {
            let Some(catalog) = Catalog::load_recent(repository, documents, &is_early, spare).await? else { break };
            let mut planner = Planner::with(repository, catalog).await?;
            let Some(timeline) = self.timeline.or_else(|| planner.catalog.newest_timelines().pop()) else { break };
            // A moment in another timeline is compared with the same one in this history.
            let has_start = planner.history(timeline).is_ok_and(|history| history.bases.iter().any(is_early));
            if has_start || point.is_some() {
                match self.plan_around_damage(&mut planner).await {
                    Ok(plan) => return Ok(Some(PlanAnswer { plan, planner })),
                    // A restore repeats its plan while it waits for the archive.
                    Err(Error::AfterArchive { target, mut window }) => {
                        let Ok(Some(from)) = oldest_record(repository, timeline).await else { break };
                        window.from = from;
                        return Err(Error::AfterArchive { target, window });
                    }
                    Err(e @ (Error::NotArchived { .. } | Error::UnknownTarget(_) | Error::NewerData(_))) => {
                        return Err(e);
                    }
                    Err(e @ Error::Store { .. }) if !e.is_unusable() => return Err(e),
                    Err(_) => {}
                }
            }
            if planner.catalog.unread_bases().is_empty() {
                break;
            }
        }
        Ok(None)
    }

    async fn plan_around_damage(self, planner: &mut Planner) -> Result<RestorePlan> {
        planner.prefix = self.prefix.map(str::to_owned);
        let planned = loop {
            match self.plan(planner).await {
                Err(e) if planner.avoid(&e) => {}
                planned => break planned,
            }
        };
        planner.repository.check_format(&planner.access).await?;
        planned
    }

    async fn plan(self, planner: &mut Planner) -> Result<RestorePlan> {
        let mut plan = Box::pin(planner.plan(self.target, self.timeline)).await?;
        if let Some(earlier) = self.earlier {
            planner.continue_after(earlier, &mut plan).await?;
        }
        Ok(plan)
    }
}

/// Returns the oldest base backup of the restore point `name`, or `None` if it is unusable. The planner says why.
async fn oldest_base_of_point(repository: &Repository, name: &str) -> Result<Option<Ulid>> {
    let cluster = repository.verify_owner(None).await?.cluster;
    let access = repository.access().await?;
    Ok(split_object_error(bases_named(&access, cluster, name).await)?.unwrap_or_default().pop_first())
}
