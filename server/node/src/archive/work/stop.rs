//! The last uploads of a node that stops, and the decision whether it may exit with 0.
//!
//! A node is responsible for the archive from its election until it has applied a record of a later epoch. It succeeds only if a restore
//! would return each write of a client that it has acknowledged or inherited. It never archives an uncommitted record \[I2\].

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::log_source::find_record;
use mainstay_backup::restore::plan::plan_latest;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{LogSource, Repository};
use mainstay_engine::record::Record;
use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::RoleView;
use mainstay_tasks::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::ArchiveTasks;
use crate::archive::OwnerSessions;
use crate::archive::ownership::ClaimTask;
use crate::service::is_client_write;

/// Number of attempts at the last upload. Each request within an attempt is retried, too.
const ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time for an attempt that no write of a client needs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for uploads that may be in flight: a base backup, or the log of the previous primary.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// What a node knew about its repository when it last archived.
#[derive(Debug, Default)]
pub(super) struct ArchiveEnd {
    pub(super) epoch: Epoch,
    /// The last archived record.
    pub(super) lsn: Lsn,
    pub(super) has_base: bool,
    /// What the repository has lost.
    pub(super) damage: Option<String>,
}

impl ArchiveEnd {
    pub(super) fn of(sessions: &OwnerSessions, epoch: Epoch) -> Self {
        let has_base = sessions.bases().start().is_some() && sessions.status().state != ArchiverState::NoRepository;
        let damage = sessions.audit_status().and_then(|checked| Some(checked.damage?.what));
        Self { epoch, lsn: sessions.archived().get(), has_base, damage }
    }
}

impl ArchiveTasks<'_> {
    /// Archives the rest of the log, if a signal stops this node.
    ///
    /// # Errors
    /// A restore may lack acknowledged writes, and no other node is known to archive them.
    pub(super) async fn archive_rest(
        &self,
        claim_task: &mut ClaimTask<'_>,
        repository: &Repository,
        end: ArchiveEnd,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let Some(&deadline) = self.archive.deadline.get() else { return Ok(()) };
        // The driver closes it when nothing more can be committed.
        let _ = timeout_at(deadline, self.store.committed().reached(Lsn::MAX)).await;
        let mut roles = self.service.acks.roles(self.driver);
        roles.retain(|role| role.epoch >= self.store.tree().applied().epoch);
        let Some(newest) = roles.first() else { return Ok(()) };
        let committed = self.store.committed().get();
        if !self.archive.ownership.must_archive(self.driver) {
            // A stop must not make a trial the successor, so this does not finish the wait.
            let fork = self.store.tree().timeline().map_or(Lsn::ZERO, |start| start.fork);
            anyhow::ensure!(
                !(claim_task.is_about_to_take_over() && self.may_have_write(fork, committed).await),
                "this node has stopped just before it took over {}, so its writes are not archived. Unless it is a trial, start it \
                 again with --take-over",
                repository.url()
            );
            return Ok(());
        }
        let finishing = async {
            let end = match roles.iter().find(|role| role.epoch_start <= committed) {
                Some(role) => self.upload_rest(claim_task, repository, (role, end), deadline, stop).await?,
                None => Some(end),
            };
            let Some(end) = end else { return Ok(()) };
            self.check_restore(repository, end, newest.epoch_start.prev(), deadline).await
        };
        Box::pin(finishing).await.map_err(|why| {
            anyhow::anyhow!(
                "this node has stopped, but {} may lack acknowledged writes. Keep its data, which may be their only copy. \
                 The reason: {why}",
                repository.url()
            )
        })
    }

    /// Uploads the committed writes in the name of `role`. Returns `None` if a later primary or another cluster is responsible.
    async fn upload_rest(
        &self,
        claim_task: &mut ClaimTask<'_>,
        repository: &Repository,
        (role, mut end): (&RoleView, ArchiveEnd),
        deadline: Instant,
        stop: &CancellationToken,
    ) -> Result<Option<ArchiveEnd>, String> {
        let (sessions, committed) = (&self.archive.sessions, self.store.committed().get());
        let deadline = match self.may_have_write(end.lsn, committed).await {
            true => deadline,
            false if end.epoch == role.epoch => return Ok(Some(end)),
            false => deadline.min(Instant::now() + IDLE_TIMEOUT),
        };
        let mut why = sessions.status().last_error;
        let is_responsible = async {
            for _ in 0..ATTEMPTS {
                let mut source = self.source(repository, role.epoch);
                source.options.stop_timeout = Duration::MAX;
                match claim_task.claim_last(role).await {
                    Ok(None) => return false,
                    Ok(Some(permit)) => {
                        sessions.end(self.service);
                        let new = self.upload(source, permit, stop).await;
                        (end.lsn, end.has_base) = (end.lsn.max(new.lsn), new.has_base);
                        why = sessions.status().last_error;
                    }
                    Err(error) => why = Some(error),
                }
                if !self.may_have_write(end.lsn, committed).await {
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
            true
        };
        if timeout_at(deadline, Box::pin(is_responsible)).await == Ok(false) {
            return Ok(None);
        }
        end.lsn = end.lsn.max(sessions.archived().get());
        if self.may_have_write(end.lsn, committed).await {
            return Err(why.unwrap_or_else(|| "the uploads have failed, or did not end in time".to_owned()));
        }
        Ok(Some(end))
    }

    /// Says why a restore may lack a write that is acknowledged, or that this node has inherited up to `inherited`.
    async fn check_restore(
        &self,
        repository: &Repository,
        end: ArchiveEnd,
        inherited: Lsn,
        deadline: Instant,
    ) -> Result<(), String> {
        let (committed, acknowledged) = (self.store.committed().get(), self.service.acks.last(self.store));
        if self.may_have_write(committed, acknowledged).await {
            // Only this process knows of these acknowledgements. If the archive has no later record, no successor has ended the exposure.
            let (now, end) = (self.store.time(), self.restore_end(repository));
            if let Some(from) = self.service.acks.unacknowledged_at(committed.next())
                && matches!(timeout_at(deadline.min(Instant::now() + IDLE_TIMEOUT), end).await, Ok(Ok(lsn)) if lsn <= committed)
            {
                self.archive.evidence.add_exposure(self.store, from, now);
            }
            return Err(
                "too few replicas have its last writes, so these are not committed, and cannot be archived".to_owned()
            );
        }
        let last = acknowledged.max(inherited);
        let restorable = if end.has_base && end.damage.is_none() { end.lsn } else { Lsn::ZERO };
        if !self.may_have_write(restorable, last).await {
            return Ok(());
        } else if let Some(damage) = end.damage {
            return Err(format!("the repository is damaged: {damage}"));
        }
        let last_try = deadline.min(Instant::now() + ARRIVAL_TIMEOUT);
        loop {
            let why = match timeout_at(deadline, self.restore_end(repository)).await {
                Ok(Ok(lsn)) if !self.may_have_write(lsn, last).await => return Ok(()),
                Ok(Ok(lsn)) => format!("a restore would lack the writes after LSN {lsn}"),
                Ok(Err(error)) => format!("a restore would fail: {error}"),
                Err(_) => "the repository did not answer in time".to_owned(),
            };
            if timeout_at(last_try, sleep(RETRY_PAUSE)).await.is_err() {
                return Err(why);
            }
        }
    }

    /// Returns the last record of this node's history that a restore to the latest state would have.
    async fn restore_end(&self, repository: &Repository) -> mainstay_backup::Result<Lsn> {
        let plan = plan_latest(repository, None).await?;
        Ok(match self.store.tree().timeline() {
            _ if plan.landing_timeline == self.store.identity().timeline => plan.landing_lsn,
            Some(start) if start.timeline == plan.landing_timeline => plan.landing_lsn,
            Some(start) if start.parent == plan.landing_timeline => plan.landing_lsn.min(start.fork),
            _ => Lsn::ZERO,
        })
    }

    /// Whether a client may rely on a record after `after` and up to `last`. Only for its own epochs does a process know that none does.
    async fn may_have_write(&self, after: Lsn, last: Lsn) -> bool {
        let (log, acks) = (LogSource::new(Arc::clone(self.store.log())), &self.service.acks);
        let (acknowledged, roles) = (acks.last(self.store), acks.roles(self.driver));
        let counts = move |record: &Record<'_>| {
            let is_inherited = roles.iter().all(|role| role.epoch != record.header.epoch);
            (record.header.lsn <= acknowledged || is_inherited) && is_client_write(record)
        };
        !matches!(spawn_blocking(move || find_record(&log, after, last, counts)).await, Ok(Ok(None)))
    }
}
