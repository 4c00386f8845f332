//! Takes a repository over from another database: waits for that one, downloads, fences, and then reads the rest \[I17\].

use std::path::Path;
use std::time::Duration;

use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{ClusterId, Lsn, Options, TimelineId};
use tokio::time::{Instant, sleep};

use crate::catalog::is_without_data;
use crate::error::{Error, Result};
use crate::owner::succession::{OperatorDecision, QUIET_TIME};
use crate::owner::{Claimant, FenceTiming, ForkPoint};
use crate::repository::Repository;
use crate::restore::RestoreOptions;
use crate::restore::plan::{RestorePlan, plan_latest};
use crate::restore::unfinished::UnfinishedRestore;
use crate::timers::scaled;

/// First pause between two polls for whether the owner has closed. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A restore catches up with the archive before it fences, until a round takes less than this or `ROUNDS_MAX` rounds
/// have run. No database can write between the fence and the end of the restore.
const SHORT_ROUND: Duration = Duration::from_secs(2);
const ROUNDS_MAX: usize = 5;

pub(super) fn restore_options(options: &Options) -> RestoreOptions {
    let engine = Options { segment_bytes: options.first_segment_bytes(), ..options.clone() };
    RestoreOptions { engine, ..RestoreOptions::default() }
}

/// Whether a timeline that began at `fork` has all of the archive.
pub(super) async fn is_latest(repository: &Repository, fork: Option<ForkPoint>) -> Result<bool> {
    Ok(latest(repository).await?.is_none_or(|plan| {
        fork.is_some_and(|fork| {
            fork.lsn > Lsn::ZERO && (fork.parent, fork.lsn) == (plan.landing_timeline, plan.landing_lsn)
        })
    }))
}

/// Plans a restore to the latest state. Returns `None` if nothing was ever archived.
async fn latest(repository: &Repository) -> Result<Option<RestorePlan>> {
    match plan_latest(repository, None).await {
        Err(Error::NoBase { .. }) if is_without_data(repository).await? => Ok(None),
        planned => planned.map(Some),
    }
}

pub(super) struct SuccessionAttempt<'a> {
    pub(super) repository: &'a Repository,
    pub(super) claimant: &'a mut Claimant,
    pub(super) decision: OperatorDecision,
}

impl SuccessionAttempt<'_> {
    /// Waits until the owner has closed or counts as gone, or only until it has been silent for `enough`. Returns the number of the
    /// next fence, if it may be created already.
    async fn wait(&mut self, cluster: ClusterId, enough: Option<Duration>) -> Result<Option<u64>> {
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        loop {
            let waited = began.elapsed();
            match self.claimant.fence_timing(cluster, self.decision).await? {
                FenceTiming::Now(number) => return Ok(Some(number)),
                FenceTiming::Later { quiet, .. } if enough.is_some_and(|enough| quiet >= enough) => return Ok(None),
                FenceTiming::Later { quiet, .. } if waited.saturating_sub(quiet) >= scaled(QUIET_TIME) => {
                    return Err(Error::Owned(self.repository.url().to_owned()));
                }
                FenceTiming::Later { left, .. } => sleep(scaled(pause).min(left.max(PAUSE_MIN))).await,
            }
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    pub(super) async fn fence(mut self, own: Identity) -> Result<()> {
        if let Some(number) = self.wait(own.cluster, None).await?
            && self.claimant.fence_early(own, number).await?
        {
            Ok(())
        } else {
            Err(Error::Fenced(self.repository.url().to_owned()))
        }
    }

    /// Fills `dir` with the latest state on a new timeline, and fences the owner. Returns `None` if the state is that of a new database.
    pub(super) async fn restore(mut self, dir: &Path, options: &Options) -> Result<Option<RestorePlan>> {
        let repository = self.repository;
        let options = restore_options(options);
        let env = repository.env();
        let mut own = Identity::random(env);
        own.timeline = TimelineId(own.timeline.0 | 1);
        match repository.verify_owner(None).await {
            Err(Error::NoRepository(_)) => repository.prepare_for(own.cluster).await?,
            found => own.cluster = found?.cluster,
        }
        // The time in which the store must work overlaps the download.
        self.wait(own.cluster, Some(scaled(QUIET_TIME))).await?;
        let mut round = Instant::now();
        let Some(plan) = latest(repository).await? else {
            self.fence(own).await?;
            if !is_without_data(repository).await? {
                return Err(Error::Fenced(repository.url().to_owned()));
            }
            crate::restore::destination::remove_unfinished(&*env.fs, dir)?;
            drop(Store::create(env.clone(), dir, &options.engine, own)?);
            return Ok(None);
        };
        let mut restore = UnfinishedRestore::download(repository, &plan, dir, &options).await?;
        for _ in 0..ROUNDS_MAX {
            if std::mem::replace(&mut round, Instant::now()).elapsed() < SHORT_ROUND {
                break;
            }
            restore = restore.read_on().await.map_err(|e| overtaken(repository, e))?;
        }
        match self.fence(own).await {
            Err(e @ Error::Owned(_)) => return restore.discard().await.and(Err(e)),
            fenced => fenced?,
        }
        let restore = restore.read_on().await.map_err(|e| overtaken(repository, e))?;
        restore.finish(own.timeline).await.map(Some)
    }
}

/// Turns `Gap` into `Fenced`: the owner may have taken a base backup beyond its archived log. The next attempt starts
/// from that one.
fn overtaken(repository: &Repository, error: Error) -> Error {
    if matches!(error, Error::Gap { .. }) { Error::Fenced(repository.url().to_owned()) } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backups;

    /// Only the time of this runtime passes, so the owner has always just written.
    #[tokio::test(start_paused = true)]
    async fn an_owner_that_goes_on_writing_is_not_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}/bucket", dir.path().display());
        let laptop = dir.path().join("laptop");
        let (db, backups) = Backups::builder(&url).open(dir.path().join("production")).unwrap();
        let repository = &Repository::open(&url).unwrap();
        let succession = SuccessionAttempt {
            repository,
            claimant: &mut Claimant::new(repository.clone(), 1),
            decision: OperatorDecision::None,
        };
        let began = Instant::now();
        let refused = succession.restore(&laptop, &Options::default()).await;
        assert!(
            matches!(refused, Err(Error::Owned(_))) && began.elapsed() >= QUIET_TIME && !laptop.exists(),
            "{refused:?}"
        );
        db.put("key", "").unwrap();
        backups.close(db).unwrap();
    }
}
