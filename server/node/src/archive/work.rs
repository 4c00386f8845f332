//! Starts and ends the tasks of the archive, and gives each one the parts that it needs.
//!
//! Some run as long as the node, some until the settings change, and some only during an owner session.

mod stop;

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::Fence;
use mainstay_backup::supervisor::known_repository::{RepositoryRole, remember};
use mainstay_backup::supervisor::{ArchiveSource, StoreLog, Supervisor, UpkeepOptions};
use mainstay_backup::upkeep::due::CHECK_INTERVAL;
use mainstay_backup::{ArchiverOptions, Repository};
use mainstay_engine::Epoch;
use mainstay_engine::store::Store;
use mainstay_replication::driver::Driver;
use mainstay_tasks::spawn;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::backups::NodeSupervisorHost;
use super::copy::{CopyState, CopyTask};
use super::ownership::{ClaimTask, CopyTimelines, EpochPermission, UploadPermission};
use super::{Archive, ArchiveParts, measure, unused_points, writer_id};
use crate::config::BackupConfig;
use crate::service::{RoleChecks, Service, is_client_write};
use stop::ArchiveEnd;

/// Maximum pause of the archiver if writes may be waiting for it.
const ENFORCING_INTERVAL: Duration = Duration::from_millis(250);

/// Does the work of the archive until `stop` is canceled. A standby follows the archive instead.
///
/// # Errors
/// The node stops with writes that a restore may lack, and that no running primary has.
pub(crate) async fn run(
    archive: Archive,
    driver: Arc<Driver>,
    service: Service,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    if let Some(standby) = archive.standby() {
        standby.follow_archive(&driver, &service, stop).await;
        return Ok(());
    }
    let task = archive.settings_task(&driver, &service);
    let started = async {
        archive.retention.until_retained().await;
        let store = driver.store()?;
        // The newest settings may be only in the log.
        let _ = store.applied().reached(store.committed().get()).await;
        Some(store)
    };
    let mut ended = Ok(());
    // A node that stops before it has started must still check its writes.
    if let Some(store) = stop.run_until_cancelled(started).await.unwrap_or_else(|| driver.store()) {
        task.load(store).await;
        let settings = stop.run_until_cancelled(task.run(store));
        let timeout = stop.run_until_cancelled(archive.ownership.lead_without_answer(&driver));
        let work = ArchiveTasks { archive: &archive, driver: &driver, store, service: &service };
        (.., ended) = tokio::join!(
            settings,
            timeout,
            stop.run_until_cancelled(service.acks.note_epochs(&driver)),
            work.repeat(&stop)
        );
    }
    archive.retention.retention.clear();
    ended
}

/// Runs the tasks of the archive on a node whose data is open.
struct ArchiveTasks<'a> {
    archive: &'a ArchiveParts,
    driver: &'a Arc<Driver>,
    store: &'a Arc<Store>,
    service: &'a Service,
}

impl ArchiveTasks<'_> {
    /// Runs the tasks with the active settings, and restarts them whenever the settings change.
    async fn repeat(&self, stop: &CancellationToken) -> anyhow::Result<()> {
        let Self {
            archive: ArchiveParts { settings, ownership, sessions, evidence, retention, .. },
            driver,
            store,
            service,
            ..
        } = *self;
        let mut changes = settings.subscribe();
        loop {
            let active = Arc::clone(&changes.borrow_and_update());
            let end = stop.child_token();
            let changed = async {
                end.run_until_cancelled(changes.changed()).await;
                end.cancel();
            };
            if let Some(repository) = &active.repository {
                repository.follow_data_format(driver.format());
                let objectives = settings.objectives();
                evidence.begin_records(store, repository, objectives.rpo_ms, objectives.rto_ms);
                let recording =
                    end.run_until_cancelled(evidence.keep_records(driver, store, &service.acks, repository));
                let copy = CopyTimelines::new(active.copy.clone());
                let mut claim_task = ClaimTask::new(ownership, &copy, driver, store, repository);
                let archiving = self.supervise(repository, claim_task.permissions(), &end);
                let comparing = end.run_until_cancelled(claim_task.repeat());
                let releasing =
                    end.run_until_cancelled(retention.release_log(driver, store, repository, sessions.archived()));
                let ranking =
                    end.run_until_cancelled(retention.follow_priority(ownership, driver, active.backups.enforce_rpo));
                let listing = end.run_until_cancelled(copy.repeat());
                let (.., archived) =
                    tokio::join!(changed, listing, comparing, ranking, releasing, recording, archiving);
                let ended = if stop.is_cancelled() {
                    Some(self.archive_rest(&mut claim_task, repository, archived, stop).await)
                } else {
                    None
                };
                evidence.finish_records(store, repository).await;
                if let Some(ended) = ended {
                    return ended;
                }
            } else {
                retention.retention.clear();
                ownership.lead_without_repository(driver);
                changed.await;
                if stop.is_cancelled() {
                    return Ok(());
                }
            }
            sessions.end(service);
            retention.forget_problem();
        }
    }

    /// Archives whenever this node is the primary and may do so, until `stop` is canceled. Returns what it knew at the end.
    /// The caller ends the last owner session.
    async fn supervise(
        &self,
        repository: &Repository,
        mut permits: watch::Receiver<Option<EpochPermission>>,
        stop: &CancellationToken,
    ) -> ArchiveEnd {
        let mut last = ArchiveEnd::default();
        while !stop.is_cancelled() {
            let given = permits.borrow_and_update().clone();
            if let Some(EpochPermission { epoch, permit }) = given.clone() {
                let source = self.source(repository, epoch);
                let end = stop.child_token();
                let is_allowed = async {
                    tokio::select! {
                        _ = permits.wait_for(|now| *now != given) => {}
                        () = self.driver.until_role_ends(epoch) => {}
                        () = end.cancelled() => {}
                    }
                    end.cancel();
                };
                let work = async {
                    let uploaded = self.upload(source, permit, &end).await;
                    end.cancel();
                    uploaded
                };
                let ((), uploaded) = tokio::join!(is_allowed, work);
                last = ArchiveEnd { lsn: last.lsn.max(uploaded.lsn), ..uploaded };
                if !stop.is_cancelled() {
                    self.archive.sessions.end(self.service);
                }
            }
            if *permits.borrow_and_update() == given {
                stop.run_until_cancelled(permits.changed()).await;
            }
        }
        last
    }

    fn source(&self, repository: &Repository, epoch: Epoch) -> ArchiveSource {
        let Self { archive, driver, store, .. } = *self;
        let interval = archive.options.interval;
        let interval =
            if archive.settings.active().backups.enforce_rpo { interval.min(ENFORCING_INTERVAL) } else { interval };
        let members = Arc::clone(driver);
        let is_only_copy = move || {
            let cluster = members.cluster();
            cluster.configuration.iter().flat_map(|c| c.all_members()).filter(|m| m.part.has_data()).count() == 1
        };
        ArchiveSource {
            store: Arc::clone(store),
            log: StoreLog::new(store, is_only_copy),
            committed: store.committed().clone(),
            retention: archive.retention.retention.clone(),
            repository: repository.clone(),
            writer: writer_id(driver, store, epoch),
            options: ArchiverOptions {
                interval,
                observer: Some(archive.evidence.observer(driver, store, &self.service.acks, repository)),
                ..archive.options.clone()
            },
        }
    }

    /// Uploads what is permitted until `end` is canceled.
    async fn upload(&self, source: ArchiveSource, permit: UploadPermission, end: &CancellationToken) -> ArchiveEnd {
        let epoch = source.writer.epoch;
        match permit {
            UploadPermission::Fenced(owned) => {
                let lsn = source.save_fenced(owned, is_client_write, end).await;
                ArchiveEnd { epoch, lsn, damage: None }
            }
            UploadPermission::Owner(fence) => {
                self.own(source, fence, end).await;
                ArchiveEnd::of(&self.archive.sessions, epoch)
            }
        }
    }

    /// Does the work of the owner until `end` is canceled, or this node is fenced.
    async fn own(&self, mut source: ArchiveSource, fence: Arc<Fence>, end: &CancellationToken) {
        let Self { archive, driver, store, service, .. } = *self;
        let ArchiveParts { host, settings, sessions, evidence, base_backups, .. } = archive;
        evidence.begin_session(&source, &fence).await;
        source.options.hurry = service.upload_now();
        let repository = source.repository.clone();
        let writer = source.writer;
        let BackupConfig { schedule, keep, copy_keep, rto, .. } = settings.active().backups.clone();
        let upkeep = UpkeepOptions { schedule, keep, rto, is_embedded: false, listener: Arc::new(host.events.clone()) };
        let copy_state = settings.copy().map(|copy| Arc::new(CopyState::new(&copy, writer, host.events.clone())));
        let session = sessions.begin(
            Supervisor::new(source, fence, sessions.archived().clone(), upkeep),
            copy_state,
            Arc::clone(&service.acks),
        );
        settings.notes().iter().for_each(|note| tracing::warn!("{note}"));
        evidence.observe(driver, store, None);
        let copy = CopyTask {
            session: Arc::clone(&session),
            base_backups: Arc::clone(base_backups),
            events: host.events.clone(),
            interval: archive.options.interval,
            keep: copy_keep,
        };
        let own = Arc::clone(store);
        let _tasks = [
            spawn(Arc::clone(evidence).complete_records(Arc::clone(store), writer.epoch, repository.clone())),
            spawn(Arc::clone(evidence).ask_members(Arc::clone(driver), Arc::clone(&session))),
            spawn(measure::repeat(Arc::clone(&session), Arc::clone(evidence), Arc::clone(store), rto.is_some())),
            spawn(archive.test_restores.clone().run(Arc::clone(store), writer.epoch, Arc::clone(&session))),
            spawn(unused_points::repeat(Arc::clone(&session), Arc::clone(driver), repository.clone())),
            spawn(copy.run(Arc::clone(driver), Arc::clone(store))),
            spawn(async move { remember(&own, writer.epoch, RepositoryRole::First(&repository)).await }),
        ]
        .map(AbortOnDropHandle::new);
        let first_base = async {
            let _ = session.supervisor.bases().wait_for(|bases| bases.start().is_some()).await;
            service.set_has_base(true);
            std::future::pending().await
        };
        // The fetch of an instant restore reports the damaged tables that it meets.
        let failing_fetch = async {
            while let Some(fetch) = archive.tables.get().and_then(|tables| tables.remaining()) {
                if fetch.error.is_some() {
                    session.supervisor.audits().expect_reports();
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            std::future::pending().await
        };
        let primary = NodeSupervisorHost {
            host,
            base_backups,
            evidence,
            session: &session,
            driver,
            store,
            prune_fails: Mutex::default(),
        };
        tokio::select! {
            ended = session.supervisor.run(&primary, end) => ended.unwrap_or_else(|error| tracing::info!(%error, "the archiver stopped")),
            () = first_base => {}
            () = failing_fetch => {}
        }
        evidence.end_session(driver, store);
    }
}
