//! A restore to the latest state that can read on, so that it may fence the owner between its download and its end.

use std::path::Path;

use futures::future::BoxFuture;
use mainstay_engine::TimelineId;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::Identity;
use mainstay_tasks::blocking;

use super::destination::Destination;
use super::plan::{RestorePlan, plan_latest};
use super::resume::ReplayStart;
use super::{Followed, Prepared, Restore, RestoreOptions, destination_for, with_fallback, with_pin};
use crate::error::Result;
use crate::repository::Repository;

/// Restored data without a timeline of its own. If it is dropped, the next restore into its directory continues it.
pub(crate) struct UnfinishedRestore<'a> {
    repository: &'a Repository,
    options: &'a RestoreOptions,
    dir: &'a Path,
    /// The last plan that was replayed.
    plan: RestorePlan,
    // Dropped before the lock of the directory.
    store: Builder,
    destination: Destination,
}

impl<'a> UnfinishedRestore<'a> {
    /// Downloads and replays a plan.
    pub(crate) async fn download(
        repository: &'a Repository,
        plan: &RestorePlan,
        dir: &'a Path,
        options: &'a RestoreOptions,
    ) -> Result<Self> {
        let attempt = |plan| Box::pin(async move { download(repository, &plan, dir, options).await }) as _;
        let Followed { plan, restored: Downloaded { store, destination } } =
            with_fallback(repository, plan, dir, options, attempt).await?;
        Ok(Self { repository, options, dir, plan, store, destination })
    }

    /// Replays what was archived since the last plan.
    pub(crate) async fn read_on(self) -> Result<Self> {
        let Self { repository, options, dir, store, destination, .. } = self;
        let mut plan = plan_latest(repository, Some(&self.plan)).await?;
        let access = repository.access().await?;
        // Only the download has met the objects that are unusable.
        plan.problems.retain(|problem| !self.plan.problems.contains(problem));
        plan.problems.extend(self.plan.problems);
        plan.problem_objects.extend(self.plan.problem_objects);
        let start = ReplayStart { manifest: None, position: store.position(), records: 0, slices: plan.slices.clone() };
        let restore = Restore::new(repository, &access, &plan, dir, &destination, options);
        let store = restore.replay(start, |_| Ok(store)).await?.store;
        Ok(Self { repository, options, dir, plan, store, destination })
    }

    /// Begins a timeline, and completes the directory. Returns the last plan.
    pub(crate) async fn finish(self, timeline: TimelineId) -> Result<RestorePlan> {
        let Self { repository, options, dir, plan, store, destination } = self;
        let access = repository.access().await?;
        let restore = Restore::new(repository, &access, &plan, dir, &destination, options);
        restore.finish(store, Identity { cluster: plan.cluster, timeline }, destination).await?;
        Ok(plan)
    }

    /// Removes what was restored.
    pub(crate) async fn discard(self) -> Result<()> {
        let Self { repository, store, destination, .. } = self;
        let fs = std::sync::Arc::clone(&repository.env().fs);
        blocking(move || {
            drop(store);
            destination.discard(&*fs)
        })
        .await
    }
}

struct Downloaded {
    // Dropped before the lock of the directory.
    store: Builder,
    destination: Destination,
}

fn download<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    dir: &'a Path,
    options: &'a RestoreOptions,
) -> BoxFuture<'a, Result<Downloaded>> {
    Box::pin(with_pin(repository, plan, dir, options, move |access, _| async move {
        let destination = destination_for(repository, plan, dir, options).await?;
        let restore = Restore::new(repository, &access, plan, dir, &destination, options);
        let Prepared { env, start } = restore.prepare(None, destination.has_replay).await?;
        let mut store = restore.replay_all(env, start).await?.store;
        let store = blocking(move || store.compact().map(|()| store)).await?;
        Ok(Downloaded { store, destination })
    }))
}
