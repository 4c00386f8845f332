//! A term: the time for which this node owns its repository with one fence.
//!
//! Everything that holds only for that time is in one [`Term`], which is dropped at its end. The next primary continues the archive,
//! so a node that leads again must not rely on what it knew before.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::Fence;
use mainstay_backup::supervisor::known_repository::{Known, remember};
use mainstay_backup::supervisor::{Source, StoreLog, Supervisor, Upkeep};
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{ArchiverOptions, Repository};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Lsn, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, RoleName};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Archive;
use super::backups::{AuditEvents, Primary};
use super::copy::Copying;
use super::exposure::Searched;
use super::test_restore::Tested;
use crate::service::{Class, Code, Failure, RoleChecks, Service, is_client_write};

/// Maximum pause of the archiver if writes may be waiting for it.
const ENFORCING_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time until the archiver has uploaded its first object after an accepted gap.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a primary may upload.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Permit {
    /// Everything.
    Owner(Arc<Fence>),
    /// Only the writes of its clients, because this timeline has fenced it.
    Split(TimelineId),
}

/// What exists only while this node is the owner.
#[derive(Debug)]
pub(super) struct Term {
    pub(super) supervisor: Supervisor,
    /// The oldest moment that can be restored.
    pub(super) oldest: Mutex<Option<CommitTs>>,
    pub(super) pruned: Notify,
    pub(super) searched: Mutex<Searched>,
    /// The last test restore.
    pub(super) tested: Mutex<Option<Tested>>,
    /// Set if there is a copy.
    pub(super) copying: Option<Arc<Copying>>,
}

impl Archive {
    /// Returns the current term, if this node archives.
    pub(super) fn term(&self) -> Option<Arc<Term>> {
        self.inner.term.lock().clone()
    }

    /// Archives whenever this node is the primary and may do so, until `stop` is canceled. Returns the last epoch in which it
    /// did. The caller ends the last term.
    pub(super) async fn supervise(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        service: &Service,
        repository: &Repository,
        stop: &CancellationToken,
    ) -> Option<Epoch> {
        let (mut permits, mut last) = (self.inner.permit.subscribe(), None);
        while !stop.is_cancelled() {
            let given = permits.borrow_and_update().clone();
            if let Some((epoch, permit)) = given.clone() {
                let (source, end) = (self.source(driver, store, repository, epoch), stop.child_token());
                let is_allowed = async {
                    tokio::select! {
                        _ = permits.wait_for(|now| *now != given) => {}
                        () = driver.until_role_ends(epoch) => {}
                        () = end.cancelled() => {}
                    }
                    end.cancel();
                };
                let work = async {
                    match permit {
                        Permit::Owner(fence) => self.own(driver, service, source, fence, &end).await,
                        Permit::Split(owned) => source.save_split(owned, is_client_write, &end).await,
                    }
                    end.cancel();
                };
                tokio::join!(is_allowed, work);
                last = Some(epoch);
                if !stop.is_cancelled() {
                    self.end_term(service);
                }
            }
            if *permits.borrow_and_update() == given {
                stop.run_until_cancelled(permits.changed()).await;
            }
        }
        last
    }

    pub(super) fn source(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        epoch: Epoch,
    ) -> Source {
        let interval_max = if self.settings().enforce_rpo { ENFORCING_INTERVAL } else { Duration::MAX };
        let members = Arc::clone(driver);
        let is_only_copy = move || {
            let cluster = members.cluster();
            cluster.configuration.iter().flat_map(|c| c.everybody()).filter(|m| m.part.has_data()).count() == 1
        };
        Source {
            store: Arc::clone(store),
            log: StoreLog::new(store, is_only_copy),
            committed: store.committed().clone(),
            retained: self.inner.retained.clone(),
            repository: repository.clone(),
            writer: self.writer(driver, store, epoch),
            options: ArchiverOptions {
                interval: self.inner.options.interval.min(interval_max),
                observer: Some(self.observer(store)),
                ..self.inner.options.clone()
            },
        }
    }

    /// Does the work of the owner until `end` is canceled, or this node is fenced.
    pub(super) async fn own(
        &self,
        driver: &Arc<Driver>,
        service: &Service,
        mut source: Source,
        fence: Arc<Fence>,
        end: &CancellationToken,
    ) {
        source.options.hurry = service.upload_now();
        let (Source { store, repository, writer, .. }, settings) = (source.clone(), self.settings());
        let upkeep = Upkeep {
            schedule: settings.schedule,
            keep: settings.keep,
            rto: settings.rto,
            is_embedded: false,
            listener: Arc::new(AuditEvents),
        };
        let term = Arc::new(Term {
            supervisor: Supervisor::new(source, fence, self.archived().clone(), upkeep),
            oldest: Mutex::default(),
            pruned: Notify::new(),
            searched: Mutex::default(),
            tested: Mutex::default(),
            copying: self.copy().map(|copy| Arc::new(Copying::new(&copy, writer))),
        });
        *self.inner.term.lock() = Some(Arc::clone(&term));
        self.notes().iter().for_each(|note| tracing::warn!("{note}"));
        self.observe(driver, &store, None);
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().complete_records(Arc::clone(&store), writer.epoch, repository.clone()));
        tasks.spawn(self.clone().measure_regularly(Arc::clone(&term), Arc::clone(&store), repository.clone()));
        tasks.spawn(self.clone().test_restores(Arc::clone(&store), writer.epoch, Arc::clone(&term)));
        if let Some(copying) = term.copying.clone() {
            tasks.spawn(self.clone().keep_copy(Arc::clone(driver), Arc::clone(&store), repository.clone(), copying));
        }
        let own = Arc::clone(&store);
        tasks.spawn(async move { remember(&own, writer.epoch, Known::First(&repository)).await });
        let first_base = async {
            let _ = term.supervisor.bases().wait_for(|bases| bases.start().is_some()).await;
            service.set_has_base(true);
            std::future::pending().await
        };
        let host = Primary { archive: self, term: &term, driver, store: &store, prune_fails: Mutex::default() };
        tokio::select! {
            ended = term.supervisor.run(&host, end) => ended.unwrap_or_else(|error| tracing::info!(%error, "the archiver stopped")),
            () = first_base => {}
        }
        self.observe(driver, &store, self.exposed(driver, &store, false));
        self.recorder().pause();
    }

    /// Ends the term, and forgets where the archive ends. If this node leads again, it would otherwise report everything since as not
    /// archived.
    pub(super) fn end_term(&self, service: &Service) {
        *self.inner.term.lock() = None;
        service.set_has_base(false);
        self.inner.archived.reset_after_truncation(Lsn::ZERO);
    }

    /// Returns the last record of the gap at which the archive has stopped.
    pub(super) fn gap_end(&self, driver: &Driver) -> Result<Lsn, Failure> {
        if driver.role().borrow().role != RoleName::Primary {
            let text = "only the primary can accept a gap in the archive, and this node is not the primary";
            return Err(Failure::new(Code::NotPrimary, Class::NotExecuted, text));
        }
        let gap = self.status().and_then(|(_, s)| s.gap.filter(|_| s.state == ArchiverState::AtGap));
        let text = "the archive has no gap to accept; create the backup without --accept-gap";
        gap.map(|(_, last)| last).ok_or_else(|| Failure::new(Code::BadRequest, Class::NeverRetry, text))
    }

    /// Waits until the archive has continued after a gap, and adds the gap to the result of a base backup.
    pub(super) async fn until_continued(
        &self,
        gap_end: Lsn,
        made: v1::CreateBackupProgress,
    ) -> Result<v1::CreateBackupProgress, Failure> {
        let continued = self.inner.archived.reached(gap_end.next());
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
