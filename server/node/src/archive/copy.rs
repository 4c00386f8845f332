//! Keeps a copy of the repository current, while this node is the primary.
//!
//! The copy is made from the first repository, and nothing else waits for it. Its log and its base backups are copied side by side,
//! so that a long base backup does not raise its RPO.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::inventory;
use mainstay_backup::supervisor::Duty;
use mainstay_backup::supervisor::known_repository::{RepositoryRole, recall, remember};
use mainstay_backup::supervisor::{AuditScheduler, AuditStatus};
use mainstay_backup::timers::scaled;
use mainstay_backup::upkeep::copy::{Copier, CopyProgress, CopyScope};
use mainstay_backup::upkeep::due::{CHECK_INTERVAL, pause_after_prune};
use mainstay_backup::upkeep::merge::merge_regularly;
use mainstay_backup::upkeep::prune::prune;
use mainstay_backup::upkeep::retention::RetentionPolicy;
use mainstay_backup::window::LsnRange;
use mainstay_backup::{BaseInfo, Error, Repository, WriterId};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn, Position};
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::backups::report_prune;
use super::base_backups::BaseBackups;
use super::owner_session::OwnerSession;
use super::test_restore::TestRestoreResult;
use crate::events::{EventLog, Kind};

const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time between two polls for new restore points. A new base backup is copied at once.
const BASES_INTERVAL: Duration = Duration::from_secs(3600);
const BASES_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The state of the repository's copy, for `status`.
#[derive(Clone, Debug, Default)]
pub struct CopyStatus {
    /// The URL of the copy, without credentials.
    pub url: String,
    /// The last record that the copy can restore, if that is known.
    pub end: Option<Position>,
    /// Why copying has stopped.
    pub error: Option<String>,
    /// Whether the copy existed, and has disappeared.
    pub is_gone: bool,
    /// The last range of records that the copy has missed.
    pub gap: Option<LsnRange>,
    /// What the audits of the copy have found.
    pub audit_status: AuditStatus,
    /// The last test restore from the copy.
    pub test_result: Option<TestRestoreResult>,
}

/// The progress, audits and errors of the copy during one owner session.
#[derive(Debug)]
pub(super) struct CopyState {
    writer: WriterId,
    progress: CopyProgress,
    pub(super) audits: Arc<AuditScheduler>,
    pub(super) test_result: Mutex<Option<TestRestoreResult>>,
    errors: Mutex<CopyErrors>,
}

/// The last errors of the two parts that are copied side by side. A success clears only the error of its own part.
#[derive(Debug, Default)]
struct CopyErrors {
    log: Option<CopyError>,
    bases: Option<CopyError>,
}

impl CopyErrors {
    /// Returns the error to report. That of the log goes first.
    fn reported(&self) -> Option<&CopyError> {
        self.log.as_ref().or(self.bases.as_ref())
    }
}

#[derive(Clone, Debug)]
struct CopyError {
    text: String,
    /// Whether the copy has disappeared.
    is_gone: bool,
}

impl CopyError {
    fn of(error: &Error) -> Self {
        Self { text: error.to_string(), is_gone: matches!(error, Error::RepositoryGone(_)) }
    }
}

enum Interruption {
    /// What comes back may be an older state of the copy, so a new [`Copier`] has to look at it.
    Gone,
    /// The copy has lost something.
    Damaged,
}

/// The repairs that were tried for one loss of the copy.
#[derive(Default)]
struct Repair {
    /// When an audit found that loss.
    loss_found: Option<CommitTs>,
    started_over: Option<FreshStart>,
    has_taken_base: bool,
}

/// An attempt to copy the newest base backup and its log again.
struct FreshStart {
    /// The newest base backup at that time.
    base: Option<BaseInfo>,
    at: Instant,
}

impl Repair {
    /// Whether the copy has to start over now. For one loss, that is repeated only with another base backup, or after a pause.
    fn is_due(&mut self, audit_status: &AuditStatus, newest: Option<&BaseInfo>) -> bool {
        let needs_base = audit_status.damage.as_ref().is_some_and(|damage| damage.needs_base);
        // Test restores audit the copy, too. So one loss can end and the next one begin between two calls.
        let loss_found = audit_status.loss_times.map(|times| times.found);
        if !needs_base || loss_found != self.loss_found {
            *self = Self { loss_found, ..Self::default() };
        }
        let was_tried = self
            .started_over
            .as_ref()
            .is_some_and(|FreshStart { base, at }| base.as_ref() == newest && at.elapsed() <= scaled(BASES_INTERVAL));
        needs_base && !was_tried
    }
}

impl CopyState {
    pub(super) fn new(copy: &Repository, writer: WriterId, events: EventLog) -> Self {
        let audits = Arc::new(AuditScheduler::new(copy, writer, None, Arc::new(events)));
        Self {
            writer,
            progress: CopyProgress::default(),
            audits,
            test_result: Mutex::default(),
            errors: Mutex::default(),
        }
    }

    pub(super) fn end(&self) -> Lsn {
        self.progress.end(self.writer.timeline).map_or(Lsn::ZERO, |end| end.lsn)
    }

    fn gap(&self) -> Option<LsnRange> {
        self.progress.stats().gaps.last().map(|gap| LsnRange { first: gap.first_lsn, last: gap.last_lsn })
    }

    fn note_log(&self, error: Option<&Error>) {
        self.errors.lock().log = error.map(CopyError::of);
    }

    fn note_bases(&self, error: Option<&Error>) {
        self.errors.lock().bases = error.map(CopyError::of);
    }

    pub(super) fn status(&self, url: String) -> CopyStatus {
        let reported = self.errors.lock().reported().cloned();
        let is_gone = reported.as_ref().is_some_and(|error| error.is_gone);
        let error = reported.map(|error| error.text);
        let test_result = self.test_result.lock().clone();
        let end = self.progress.end(self.writer.timeline);
        let gap = self.gap();
        CopyStatus { url, end, error, is_gone, gap, audit_status: self.audits.status(), test_result }
    }
}

/// Copies the log and the base backups to the second repository during one owner session.
pub(super) struct CopyTask {
    pub(super) session: Arc<OwnerSession>,
    pub(super) base_backups: Arc<BaseBackups>,
    pub(super) events: EventLog,
    /// Minimum time between two copies of the log.
    pub(super) interval: Duration,
    pub(super) keep: Option<RetentionPolicy>,
}

impl CopyTask {
    /// Copies until the future is dropped, if there is a copy.
    pub(super) async fn run(self, driver: Arc<Driver>, store: Arc<Store>) {
        let Some(copy_state) = self.session.copy_state.clone() else { return };
        let first = &self.session.supervisor.audits().repository;
        let copy = &copy_state.audits.repository;
        let writer = copy_state.writer;
        recall(&store, RepositoryRole::Copy(copy)).await;
        let remembering = remember(&store, writer.epoch, RepositoryRole::Copy(copy));
        let merging =
            merge_regularly(copy.clone(), writer, None, |error| self.note_in_copy(&copy_state, Duty::MergeCopy, error));
        tokio::join!(remembering, merging, self.copy_forever(&driver, &store, first, &copy_state));
    }

    /// Records the result of a duty on the copy. Ignores its error while copying fails, since that error is reported.
    fn note_in_copy(&self, copy_state: &CopyState, duty: Duty, error: Option<&Error>) {
        if error.is_none() || copy_state.errors.lock().reported().is_none() {
            self.session.supervisor.note(duty, error);
        }
    }

    async fn copy_forever(&self, driver: &Arc<Driver>, store: &Arc<Store>, first: &Repository, copy_state: &CopyState) {
        while self.session.bases().start().is_none() || self.session.archived.get() == Lsn::ZERO {
            sleep(CHECK_INTERVAL / 10).await;
        }
        let copy = &copy_state.audits.repository;
        let timeline = copy_state.writer.timeline;
        if self.keep.is_some()
            && self.session.supervisor.follows_unrecorded_prune()
            && let Err(error) = inventory::restart(copy).await
        {
            tracing::warn!(%error, "`backup verify` may report as lost what an older release has pruned from the copy");
        }
        let mut repair = Repair::default();
        loop {
            match Copier::start(first, copy, Some(timeline), CopyScope::Continue, copy_state.progress.clone()).await {
                Ok(copier) => loop {
                    let interruption = tokio::select! {
                        gone = self.copy_log(&copier, copy_state) => gone,
                        damaged = self.copy_bases(store, &copier, copy_state, &mut repair) => damaged,
                    };
                    match interruption {
                        Interruption::Gone => break,
                        Interruption::Damaged => {
                            self.repair_copy(driver, store, &copier, copy_state, &mut repair).await
                        }
                    }
                },
                Err(e) => {
                    copy_state.note_log(Some(&e));
                    // This writes `repo.json` again, if only that has disappeared.
                    if matches!(e, Error::RepositoryGone(_)) {
                        copy_state.audits.run(copy_state.end()).await;
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Copies the newest base backup and its log again. If that does not help, takes a new one, but only once.
    async fn repair_copy(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        copier: &Copier,
        copy_state: &CopyState,
        repair: &mut Repair,
    ) {
        repair.started_over = Some(FreshStart { base: self.session.bases().newest().cloned(), at: Instant::now() });
        let copied = async { copier.start_over().await.and(copier.copy_log().await) };
        copy_state.note_log(copied.await.as_ref().err());
        copy_state.audits.run(copy_state.end()).await;
        if copy_state.audits.needs_base()
            && !std::mem::replace(&mut repair.has_taken_base, true)
            && let Ok(mut progress) = self.base_backups.create(driver, Arc::clone(store), Default::default()).await
        {
            while progress.recv().await.is_some() {}
        }
    }

    async fn copy_log(&self, copier: &Copier, copy_state: &CopyState) -> Interruption {
        loop {
            let archived = self.session.archived.get();
            let gap = copy_state.gap();
            let copied = copier.copy_log().await;
            copy_state.note_log(copied.as_ref().err());
            if let Some(LsnRange { first, last }) = copy_state.gap().filter(|new| Some(*new) != gap) {
                let text = format!(
                    "the copy cannot restore a moment in LSN {first}-{last}, because the first repository no longer had these \
                     records; it continues from a base backup"
                );
                self.events.emit(Kind::CopyGap, text);
            }
            match copied {
                Ok(()) => _ = tokio::join!(self.session.archived.reached(archived.next()), sleep(self.interval)),
                Err(Error::RepositoryGone(_)) => return Interruption::Gone,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Copies base backups, and audits and prunes the copy.
    async fn copy_bases(
        &self,
        store: &Store,
        copier: &Copier,
        copy_state: &CopyState,
        repair: &mut Repair,
    ) -> Interruption {
        let audits = &copy_state.audits;
        let mut copied = None;
        let mut next_look = Instant::now();
        let mut next_prune = Instant::now();
        let mut prune_fails = false;
        loop {
            let newest = self.session.bases().newest().cloned();
            let before = copy_state.progress.stats().bases;
            if newest != copied || Instant::now() >= next_look {
                let result = copier.copy_bases().await;
                copy_state.note_bases(result.as_ref().err());
                next_look = Instant::now() + scaled(if result.is_ok() { BASES_INTERVAL } else { BASES_RETRY_PAUSE });
                copied.clone_from(&newest);
            }
            let is_new = copy_state.progress.stats().bases > before;
            if is_new || audits.is_due().await {
                audits.run(copy_state.end()).await;
            }
            if repair.is_due(&audits.status(), newest.as_ref()) {
                return Interruption::Damaged;
            }
            if let Some(keep) = self.keep.as_ref().filter(|_| is_new || Instant::now() >= next_prune) {
                let pruned = prune(&audits.repository, Some(store.identity()), keep, false).await;
                next_prune = Instant::now() + pause_after_prune(pruned.as_ref().err());
                self.note_in_copy(copy_state, Duty::PruneCopy, pruned.as_ref().err());
                report_prune(pruned, &mut prune_fails, &self.events);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
