//! Finds the log of one history, for a command that reads the past of a running cluster.
//!
//! The cluster names its timeline, so nothing is chosen here. The history has that timeline's ancestors, each up to its fork.

use std::sync::Arc;

use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};
use tokio::sync::Mutex;

use super::planner::{Planner, TimelineHistory};
use super::{RestorePlan, Target, plan};
use crate::catalog::{LogCoverage, LogSlice};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::remembered::DocumentCache;

/// The archived history of one timeline. Clones share what is known about the repository.
#[derive(Clone)]
pub struct ArchiveReader {
    repository: Repository,
    timeline: TimelineId,
    state: Arc<Mutex<ReaderState>>,
}

struct ReaderState {
    planner: Planner,
    documents: DocumentCache,
    /// The errors of the objects that turned out to be unusable.
    avoided: Vec<Error>,
}

/// The record after which the archive has all records of a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeriodStart {
    /// The last record before those of the period, or 0.
    pub after: Lsn,
    /// The time of that record, if the period began earlier, but the archive does not reach back that far.
    pub cut_at: Option<CommitTs>,
}

impl std::fmt::Debug for ArchiveReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArchiveReader").field("timeline", &self.timeline).finish_non_exhaustive()
    }
}

impl ArchiveReader {
    /// Reads the catalog of a repository.
    ///
    /// # Errors
    /// `UnknownTimeline` if the repository lacks the timeline, `NoRepository`, `NewerData`, or an error of the store.
    pub async fn open(repository: &Repository, timeline: TimelineId) -> Result<Self> {
        let documents = DocumentCache::default();
        let planner = Planner::new(repository, &documents).await?;
        repository.check_format(&planner.access).await?;
        let known = planner.catalog.known_timelines();
        if !known.contains(&timeline) {
            let known = known.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(Error::UnknownTimeline { timeline, known });
        }
        let state = ReaderState { planner, documents, avoided: Vec::new() };
        Ok(Self { repository: repository.clone(), timeline, state: Arc::new(Mutex::new(state)) })
    }

    /// The repository.
    #[must_use]
    pub const fn repository(&self) -> &Repository {
        &self.repository
    }

    /// Reads the catalog again, to see what the cluster has archived since.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn refresh(&self) -> Result<()> {
        self.state.lock().await.refresh(&self.repository).await
    }

    /// Does without the object that has caused an error. A merge may have replaced it, so the catalog is read again.
    ///
    /// # Errors
    /// `error`, if it names no further object.
    pub(crate) async fn avoid(&self, error: Error) -> Result<()> {
        self.state.lock().await.avoid(&self.repository, error).await
    }

    /// Plans a restore in this history.
    ///
    /// # Errors
    /// Those of [`plan`].
    pub async fn plan(&self, target: Target<'_>) -> Result<RestorePlan> {
        plan(&self.repository, target, Some(self.timeline)).await
    }

    /// Returns the last record of the history, as of the last [`ArchiveReader::refresh`].
    ///
    /// # Errors
    /// `NoBase`, or an error of the store.
    pub async fn end(&self) -> Result<Position> {
        let mut state = self.state.lock().await;
        loop {
            let history = state.planner.history(self.timeline)?;
            match state.planner.last_position(&history).await {
                Err(e) => state.avoid(&self.repository, e).await?,
                end => return end,
            }
        }
    }

    /// Finds the start of the period from `since` to the end of the archive. The archive must have a record at or after `since`.
    ///
    /// # Errors
    /// `Gap` or `Lost` if records are missing within the period, unless a prune has deleted them. Those of the store.
    pub async fn period_since(&self, since: CommitTs) -> Result<PeriodStart> {
        let mut state = self.state.lock().await;
        loop {
            let history = state.planner.history(self.timeline)?;
            match state.planner.period_since(&history, since).await {
                Err(e) => state.avoid(&self.repository, e).await?,
                start => return start,
            }
        }
    }

    /// Returns log objects that directly follow the record `after`, up to `last` at most. Returns none if no record is left.
    ///
    /// # Errors
    /// `Gap` or `Lost` if the next record is missing. Those of the store.
    pub(crate) async fn slices_after(&self, mut after: Lsn, last: Lsn) -> Result<Vec<LogSlice>> {
        let planner = &mut self.state.lock().await.planner;
        let history = planner.history(self.timeline)?;
        while after < last {
            // The log between two base backups is a portion whose names fit into memory [I12].
            let next_base = history.bases.iter().map(|base| base.at.lsn).find(|lsn| *lsn > after);
            let upto = next_base.map_or(last, |lsn| lsn.min(last));
            planner.forget_log();
            let LogCoverage { mut slices, missing } = planner.log_coverage(&history, after, upto).await?;
            slices.retain(|slice| missing.iter().all(|gap| slice.to < gap.first));
            if !slices.is_empty() {
                return Ok(slices);
            }
            if !missing.is_empty() {
                return Err(planner.missing_records_error(missing));
            }
            after = upto;
        }
        Ok(Vec::new())
    }
}

impl ReaderState {
    async fn refresh(&mut self, repository: &Repository) -> Result<()> {
        self.planner = Planner::new(repository, &self.documents).await?;
        for error in &self.avoided {
            self.planner.avoid(error);
        }
        Ok(())
    }

    async fn avoid(&mut self, repository: &Repository, error: Error) -> Result<()> {
        if !self.planner.avoid(&error) {
            return Err(error);
        }
        self.avoided.push(error);
        self.refresh(repository).await
    }
}

impl Planner {
    /// Goes back from one base backup to the one before, as long as the log between them is there.
    async fn period_since(&mut self, history: &TimelineHistory, since: CommitTs) -> Result<PeriodStart> {
        let mut upto = Lsn::MAX;
        let mut oldest = None;
        while let Some(base) = self.newest_base(history, |base| base.at.lsn < upto).await? {
            self.forget_log();
            let LogCoverage { slices, missing } = self.log_coverage(history, base.at.lsn, upto).await?;
            if let Some(gap) = missing.last() {
                // A prune leaves no log before its gap.
                let is_pruned = slices.iter().all(|slice| slice.from > gap.last);
                return match (oldest.filter(|_| is_pruned), self.missing_records_error(missing)) {
                    (Some(oldest), Error::Gap { .. }) => Ok(oldest),
                    (_, error) => Err(error),
                };
            }
            if base.at.ts < since || base.at.lsn == Lsn::ZERO {
                let after = match self.find_time(history, CommitTs(since.0.saturating_sub(1))).await {
                    Err(Error::BeforeWindow { .. }) => base.at.lsn,
                    found => found?.lsn,
                };
                return Ok(PeriodStart { after, cut_at: None });
            }
            upto = base.at.lsn;
            oldest = Some(PeriodStart { after: base.at.lsn, cut_at: Some(base.at.ts) });
        }
        oldest.ok_or(Error::NoBase { timeline: history.timeline })
    }
}
