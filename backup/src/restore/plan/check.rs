//! Checks that a restore to the end of the archive would succeed, without downloading its data.

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{Position, TimelineId};

use super::planner::Planner;
use super::recent::{PlanAnswer, PlanRequest};
use super::{RestorePlan, Target};
use crate::catalog::PARALLEL_READS;
use crate::catalog::damage::DamageReports;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::{Access, ObjectState};

/// A restore to the end of the archive that is only planned.
pub struct LatestRestore {
    /// The plan.
    pub plan: RestorePlan,
    planner: Planner,
}

impl std::fmt::Debug for LatestRestore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LatestRestore").field("plan", &self.plan).finish_non_exhaustive()
    }
}

async fn check_objects(access: &Access, reports: &DamageReports, plan: &RestorePlan) -> Result<()> {
    let base = &plan.base;
    let tables = base.tables.iter().map(|table| (ObjectName::Table(table.blake3), table.bytes));
    let manifest = (!base.is_empty()).then_some((ObjectName::Manifest(base.manifest.blake3), base.manifest.bytes));
    // The plan has listed the log objects.
    let log = plan.slices.iter().map(|slice| (ObjectName::Wal(slice.name), slice.bytes));
    let objects: Vec<_> = tables.chain(manifest).chain(log.filter(|(name, _)| reports.names(*name))).collect();
    let check = |(name, bytes)| async move {
        let what = match access.probe_state(&name).await? {
            ObjectState::Missing => "it is missing from the repository",
            ObjectState::Frozen => "it is in cold storage",
            ObjectState::Readable(size) if size != bytes => "it has the wrong size",
            ObjectState::Readable(_) if reports.is_damaged(access, name, bytes).await? => "its content has changed",
            ObjectState::Readable(_) => return Ok(()),
        };
        Err(Error::damaged(name, what))
    };
    stream::iter(objects).map(check).buffered(PARALLEL_READS).try_collect().await
}

impl LatestRestore {
    /// Plans a restore to the end of `timeline`, by default of the newest one.
    ///
    /// # Errors
    /// Those of [`plan`](super::plan).
    pub async fn plan(repository: &Repository, timeline: Option<TimelineId>) -> Result<Self> {
        let request = PlanRequest { target: Target::Latest, timeline, prefix: None, earlier: None };
        let PlanAnswer { plan, planner } = request.answer(repository).await?;
        Ok(Self { plan, planner })
    }

    /// Checks that the objects are there, and not known to be damaged. Like a restore, it does without the others if it can.
    ///
    /// # Errors
    /// `Lost` if it cannot; `Damaged` without the data keys; or an error of the store.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Planner { repository, access, .. } = &self.planner;
            // This process has the data keys in its memory, and a restore has to read them.
            let (reports, _) = futures::try_join!(access.damage_reports(), repository.key_warning(self.plan.cluster))?;
            let mut plan = self.plan.clone();
            let mut unusable = Vec::new();
            while let Err(error) = check_objects(access, &reports, &plan).await {
                plan = plan.avoiding(repository, error, &mut unusable).await?;
            }
            Ok(())
        })
    }

    /// Whether the restore would return this record of a local log, and so all records before it \[I14\].
    ///
    /// # Errors
    /// An error of the store.
    pub fn has(&mut self, record: Position) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let Self { plan, planner } = self;
            let history = planner.history(plan.timeline)?;
            let range = history.ranges.iter().find(|range| (range.from..=range.to).contains(&record.lsn));
            let Some(range) = range.filter(|_| record.lsn <= plan.landing_lsn) else { return Ok(false) };
            if record.lsn == plan.base.at.lsn {
                return Ok(record.chain == plan.base.at.chain);
            }
            match planner.log_coverage(&history, record.lsn.prev(), record.lsn).await?.slices.last() {
                Some(slice) => Ok(planner.end_of(slice).await?.chain == record.chain),
                // Only the base backup has the record, so its hash is not known. An epoch that has lasted until then has one history.
                None => Ok(record.epoch <= plan.base.at.epoch
                    && record.lsn < planner.catalog.archive(range.timeline).epoch_end(record.epoch)),
            }
        })
    }
}
