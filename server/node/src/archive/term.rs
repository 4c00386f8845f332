//! A term: the time for which this node archives one epoch to one repository.
//!
//! Everything that holds only for that time is in one [`Term`], which is dropped at its end. The next primary continues the archive,
//! so a node that leads again must not rely on what it knew before.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::supervisor::known_repository::{Known, recall, remember, show_life_when_idle};
use mainstay_backup::supervisor::of_store;
use mainstay_backup::upkeep::merge::merge_regularly;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{Archiver, ArchiverHandle, ArchiverOptions, LogSource, Repository};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, RoleName, RoleView};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::audit::Audits;
use super::copy::Copying;
use super::{Archive, Bases};
use crate::service::{Class, Code, Failure, RoleChecks, Service};

/// Maximum pause of the archiver if writes may be waiting for it.
const ENFORCING_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time until the archiver has uploaded its first object after an accepted gap.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(30);

/// What exists only while this node archives.
#[derive(Debug)]
pub(super) struct Term {
    timeline: TimelineId,
    pub(super) handle: Mutex<Option<ArchiverHandle>>,
    /// The error that ended the last archiver.
    pub(super) ended: Mutex<Option<String>>,
    /// The position after which the archive continues, if a gap was accepted.
    accepted: watch::Sender<Option<Position>>,
    pub(super) bases: watch::Sender<Bases>,
    /// The oldest moment that can be restored.
    pub(super) oldest: Mutex<Option<CommitTs>>,
    pub(super) audits: Arc<Audits>,
    /// Set if there is a copy.
    pub(super) copying: Option<Arc<Copying>>,
}

impl Term {
    /// Whether it archives this timeline to this repository.
    pub(super) fn is_for(&self, repository: &Repository, timeline: TimelineId) -> bool {
        self.timeline == timeline && self.audits.repository.address() == repository.address()
    }
}

/// A gap that was accepted in a term. The archive continues after this position.
#[derive(Debug)]
pub(super) struct AcceptedGap {
    term: Arc<Term>,
    after: Position,
}

impl Archive {
    /// Returns the current term, if this node archives.
    pub(super) fn term(&self) -> Option<Arc<Term>> {
        self.inner.term.lock().clone()
    }

    /// Archives whenever this node is the primary and may do so, until `stop` is canceled. The caller ends the last term.
    pub(super) async fn supervise(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        service: &Service,
        repository: &Repository,
        stop: &CancellationToken,
    ) {
        let mut role = driver.role();
        let mut may_archive = self.inner.may_archive.subscribe();
        while !stop.is_cancelled() {
            let view = role.borrow_and_update().clone();
            let own = Some((store.identity().timeline, view.epoch));
            if view.role != RoleName::Primary || *may_archive.borrow_and_update() != own {
                tokio::select! {
                    _ = role.changed() => {}
                    _ = may_archive.changed(), if view.role == RoleName::Primary => {}
                    () = stop.cancelled() => {}
                }
                continue;
            }
            recall(store, Known::First(repository)).await;
            let (epoch, end) = (view.epoch, stop.child_token());
            let (term, _tasks) = self.begin_term(driver, store, repository, epoch);
            let is_allowed = async {
                tokio::select! {
                    _ = may_archive.wait_for(|allowed| *allowed != own) => {}
                    () = driver.until_role_ends(epoch) => {}
                    () = end.cancelled() => {}
                }
                end.cancel();
            };
            let first_base = end.run_until_cancelled(async {
                let _ = term.bases.subscribe().wait_for(|bases| bases.start().is_some()).await;
                service.set_has_base(true);
            });
            tokio::join!(is_allowed, first_base, self.archive_epoch(&term, repository, driver, store, &view, &end));
            if !stop.is_cancelled() {
                self.end_term(service);
            }
        }
    }

    /// Begins a term, and starts what a primary does besides archiving. Dropping the tasks ends that.
    fn begin_term(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        epoch: Epoch,
    ) -> (Arc<Term>, JoinSet<()>) {
        let writer = self.writer(driver, store, epoch);
        let log = Arc::new(LogSource::new(Arc::clone(store.log())));
        let audits = Arc::new(Audits::new(repository, store.env(), writer, Some(log)));
        let copying = self.copy().map(|copy| Arc::new(Copying::new(&copy, store, writer)));
        let term = Arc::new(Term {
            timeline: writer.timeline,
            handle: Mutex::default(),
            ended: Mutex::default(),
            accepted: watch::Sender::default(),
            bases: watch::Sender::default(),
            oldest: Mutex::default(),
            audits: Arc::clone(&audits),
            copying: copying.clone(),
        });
        *self.inner.term.lock() = Some(Arc::clone(&term));
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().back_up(Arc::clone(&term), Arc::clone(driver), Arc::clone(store), repository.clone()));
        let (own, known) = (Arc::clone(store), repository.clone());
        tasks.spawn(async move { remember(&own, epoch, Known::First(&known)).await });
        tasks.spawn(self.clone().audit_regularly(Arc::clone(&audits)));
        tasks.spawn(self.clone().test_restores(Arc::clone(store), epoch, audits, copying.clone()));
        tasks.spawn(merge_regularly(repository.clone(), writer));
        tasks.spawn(show_life_when_idle(Arc::clone(store), epoch, repository.clone(), self.archived().clone()));
        if let Some(copying) = copying {
            tasks.spawn(self.clone().keep_copy(Arc::clone(driver), Arc::clone(store), repository.clone(), copying));
        }
        (term, tasks)
    }

    /// Ends the term, and forgets where the archive ends. If this node leads again, it would otherwise report everything since as not
    /// archived.
    pub(super) fn end_term(&self, service: &Service) {
        *self.inner.term.lock() = None;
        service.set_has_base(false);
        self.inner.archived.reset_after_truncation(Lsn::ZERO);
    }

    /// Archives until `stop` is canceled. Starts a new archiver after each gap that the operator accepts.
    async fn archive_epoch(
        &self,
        term: &Term,
        repository: &Repository,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        view: &RoleView,
        stop: &CancellationToken,
    ) {
        let mut accepted = term.accepted.subscribe();
        let mut gap_end: Option<Position> = None;
        loop {
            let end = CancellationToken::new();
            let archiver = self.archiver(repository, driver, store, view, gap_end).await;
            // In this order, `status` never shows the old error together with the state of the new archiver.
            *term.ended.lock() = None;
            *term.handle.lock() = Some(archiver.handle());
            let running = tokio::spawn(archiver.run(end.clone()));
            let ending = end.drop_guard();
            let at = gap_end.map_or(Lsn::ZERO, |end| end.lsn);
            let next = tokio::select! {
                () = stop.cancelled() => None,
                a = accepted.wait_for(|a| a.is_some_and(|a| a.lsn > at)) => {
                    a.ok().and_then(|a| *a)
                }
            };
            drop(ending);
            let why = match running.await {
                Ok(Ok(())) => None,
                Ok(Err(e)) => Some(e.to_string()),
                Err(e) => Some(e.to_string()),
            };
            if let Some(why) = &why {
                tracing::error!(error = %why, "the archiver stopped");
            }
            *term.ended.lock() = why;
            let Some(next) = next else { return };
            gap_end = Some(next);
        }
    }

    async fn archiver(
        &self,
        repository: &Repository,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        view: &RoleView,
        accept_gap: Option<Position>,
    ) -> Archiver {
        let (origin, epoch_start) = of_store::beginnings(store, view.epoch_start).await;
        let interval_max = if self.settings().enforce_rpo { ENFORCING_INTERVAL } else { Duration::MAX };
        let interval = self.inner.options.interval.min(interval_max);
        let options = ArchiverOptions { interval, origin, epoch_start, accept_gap, ..self.inner.options.clone() };
        Archiver::new(
            repository.clone(),
            self.writer(driver, store, view.epoch),
            super::own_log::OwnLog::new(driver, store),
            store.committed().clone(),
            self.inner.archived.clone(),
            options,
        )
    }

    /// Chooses the position where the archive will continue, and retains the log from there on.
    pub(super) async fn retain_after_gap(&self, driver: &Driver, store: &Arc<Store>) -> Result<AcceptedGap, Failure> {
        if driver.role().borrow().role != RoleName::Primary {
            let text = "only the primary can accept a gap in the archive, and this node is not the primary";
            return Err(Failure::new(Code::NotPrimary, Class::NotExecuted, text));
        }
        let is_at_gap = self.status().is_some_and(|(_, s)| s.state == ArchiverState::AtGap);
        let Some(term) = self.term().filter(|_| is_at_gap) else {
            let text = "the archive has no gap to accept; create the backup without --accept-gap";
            return Err(Failure::new(Code::BadRequest, Class::NeverRetry, text));
        };
        let (slot, after) = of_store::retain_after_gap(store).await;
        *self.inner.slot.lock() = Some(slot);
        let Some(after) = after else {
            let text = "this node's log has no record with which the archive could continue; write a key and try again";
            return Err(Failure::new(Code::NotReady, Class::NotExecuted, text));
        };
        Ok(AcceptedGap { term, after })
    }

    /// Makes the archiver continue after the gap. The base backup for what follows must exist by now.
    pub(super) async fn continue_after(
        &self,
        gap: AcceptedGap,
        made: v1::CreateBackupProgress,
    ) -> Result<v1::CreateBackupProgress, Failure> {
        gap.term.accepted.send_replace(Some(gap.after));
        let continued = self.inner.archived.reached(gap.after.lsn.next());
        let status = match tokio::time::timeout(CONTINUE_TIMEOUT, continued).await {
            Ok(Ok(_)) => self.status().map(|(_, s)| s).unwrap_or_default(),
            _ => {
                let why = self.status().and_then(|(_, s)| s.last_error);
                let why = why.unwrap_or_else(|| "the upload is slow; `mainstay status` shows its progress".to_owned());
                let text =
                    format!("created base backup {}, but the archive has not continued yet: {why}", made.base_id);
                return Err(Failure::new(Code::Archive, Class::Indeterminate, text));
            }
        };
        let (first, last) = status.gap.unwrap_or_default();
        Ok(v1::CreateBackupProgress { gap_first: first.0, gap_last: last.0, ..made })
    }
}
