//! The last uploads of a node that stops, and the decision whether it may exit with 0.
//!
//! A node succeeds only if it has no write of a client, or a primary that does not stop has them all, or it has checked that a restore
//! would return them. A node archives from its election until it has applied a record of a later epoch. It never archives an
//! uncommitted record \[I2\], and a stop never makes it the successor of another cluster.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::log_source::find_record;
use mainstay_backup::restore::plan::LatestRestore;
use mainstay_backup::{Error, LogSource, Repository};
use mainstay_engine::record::Record;
use mainstay_engine::{Epoch, Lsn, TimelineId};
use mainstay_replication::driver::RoleView;
use mainstay_tasks::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::ArchiveTasks;
use crate::archive::ownership::ClaimTask;
use crate::archive::{ArchiveParts, OwnerSessions};
use crate::service::is_client_write;

/// Number of attempts at the last upload. Each request within an attempt is retried, too.
const ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time for an attempt that no write of a client needs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the next upload of those that may be in flight: a base backup, or the log of another node.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// What a node knew about its repository when it last archived.
#[derive(Debug, Default)]
pub(super) struct ArchiveEnd {
    pub(super) epoch: Epoch,
    /// The last archived record.
    pub(super) lsn: Lsn,
    /// What the repository has lost.
    pub(super) damage: Option<String>,
}

impl ArchiveEnd {
    pub(super) fn of(sessions: &OwnerSessions, epoch: Epoch) -> Self {
        let damage = sessions.audit_status().and_then(|checked| Some(checked.damage?.what));
        Self { epoch, lsn: sessions.archived().get(), damage }
    }
}

impl ArchiveTasks<'_> {
    /// If a signal stops this node, archives the rest of the log, and checks that its writes survive the loss of its disk.
    ///
    /// # Errors
    /// A restore may lack acknowledged writes, and no running primary has them.
    pub(super) async fn archive_rest(
        &self,
        claim_task: &mut ClaimTask<'_>,
        repository: &Repository,
        end: ArchiveEnd,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let ArchiveParts { stop: notices, ownership, .. } = self.archive;
        let Some(&deadline) = notices.deadline.get() else { return Ok(()) };
        notices.announced.cancelled().await;
        if notices.heard().keeps_log || ownership.is_trial(self.driver) {
            return Ok(());
        }
        let url = repository.url();
        if !ownership.is_settled(self.driver) && !ownership.must_archive(self.driver) {
            // All before the fork has come from a repository.
            let fork = self.store.tree().timeline().map_or(Lsn::ZERO, |start| start.fork);
            anyhow::ensure!(
                !self.may_have_write(fork, notices.last_acknowledged(self.store, self.service)).await,
                "this restored node has stopped before it had taken over {url}, so its writes are not archived. Unless it is only \
                 a test, keep its data, and start it again with --take-over"
            );
            return Ok(());
        }
        let finishing = async {
            let end = self.upload_rest(claim_task, repository, end, deadline, stop).await?;
            self.check_committed(repository, deadline).await?;
            self.check_restore(repository, end, deadline).await
        };
        Box::pin(finishing).await.map_err(|why| {
            anyhow::anyhow!(
                "this node has stopped, but {url} may lack acknowledged writes. Keep its data, which may be their only copy. \
                 The reason: {why}"
            )
        })
    }

    /// Uploads the committed writes, unless a later primary or another cluster is responsible for the archive.
    async fn upload_rest(
        &self,
        claim_task: &mut ClaimTask<'_>,
        repository: &Repository,
        mut end: ArchiveEnd,
        deadline: Instant,
        stop: &CancellationToken,
    ) -> Result<ArchiveEnd, String> {
        let sessions = &self.archive.sessions;
        let committed = self.store.committed().get();
        let is_current =
            |role: &RoleView| role.epoch >= self.store.tree().applied().epoch && role.epoch_start <= committed;
        let role = self.service.acks.roles(self.driver).into_iter().find(is_current);
        let Some(role) = &role.filter(|_| self.archive.ownership.must_archive(self.driver)) else {
            return Ok(ArchiveEnd::default());
        };
        let deadline = match self.may_have_write(end.lsn, committed).await {
            true => deadline,
            false if end.epoch == role.epoch => return Ok(end),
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
                        end.lsn = end.lsn.max(self.upload(source, permit, stop).await.lsn);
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
            return Ok(ArchiveEnd::default());
        }
        end.lsn = end.lsn.max(sessions.archived().get());
        if self.may_have_write(end.lsn, committed).await {
            return Err(why.unwrap_or_else(|| "the uploads have failed, or did not end in time".to_owned()));
        }
        Ok(end)
    }

    /// Fails if this process has acknowledged a write that is not committed.
    async fn check_committed(&self, repository: &Repository, deadline: Instant) -> Result<(), String> {
        let committed = self.store.committed().get();
        if !self.may_have_write(committed, self.service.acks.last(self.store)).await {
            return Ok(());
        }
        // Only this process knows of these acknowledgements. If the archive has no later record, no successor has ended the exposure.
        let now = self.store.time();
        if let Some(from) = self.service.acks.unacknowledged_at(committed.next())
            && let Ok(Ok(restore)) =
                timeout_at(deadline.min(Instant::now() + IDLE_TIMEOUT), self.plan(repository)).await
            && restore.plan.landing_lsn <= committed
        {
            self.archive.evidence.add_exposure(self.store, from, now);
        }
        Err("too few replicas have its last writes, so these are not committed, and cannot be archived".to_owned())
    }

    /// Says why a restore may lack a write in this node's log that may have been acknowledged.
    async fn check_restore(&self, repository: &Repository, end: ArchiveEnd, deadline: Instant) -> Result<(), String> {
        let last = self.archive.stop.last_acknowledged(self.store, self.service);
        if !self.may_have_write(Lsn::ZERO, last).await {
            return Ok(());
        } else if let Some(damage) = end.damage {
            return Err(format!("the repository is damaged: {damage}"));
        }
        let may_arrive = self.archive.stop.heard().acknowledged.is_some() || self.driver.cluster().has_live_primary;
        let patience = if may_arrive { ARRIVAL_TIMEOUT } else { Duration::ZERO };
        let mut last_try = Instant::now() + patience;
        let mut arrived = Lsn::ZERO;
        let mut why = "the repository did not answer in time".to_owned();
        while let Ok(checked) = timeout_at(deadline, self.first_loss(repository, last)).await {
            match checked {
                Ok(None) => return Ok(()),
                Ok(Some(after)) => {
                    if std::mem::replace(&mut arrived, after) < after {
                        last_try = Instant::now() + patience;
                    }
                    why = format!("a restore would lack the writes after LSN {after}");
                }
                Err(error) => why = format!("a restore would fail: {error}"),
            }
            if timeout_at(last_try, sleep(RETRY_PAUSE)).await.is_err() {
                break;
            }
        }
        Err(why)
    }

    /// Returns the record after which a restore would lack a write of a client up to `last`, if it would.
    async fn first_loss(&self, repository: &Repository, last: Lsn) -> Result<Option<Lsn>, Error> {
        let mut restore = self.plan(repository).await?;
        let shared = self.shared_end(&mut restore, last).await?;
        if self.may_have_write(shared, last).await {
            return Ok(Some(shared));
        }
        restore.check().await.map(|()| None)
    }

    /// Plans a restore of this node's timeline, or of its parent if the repository has nothing of it.
    async fn plan(&self, repository: &Repository) -> Result<LatestRestore, Error> {
        let own = self.store.identity();
        let parent = self.store.tree().timeline().map(|start| start.parent).filter(|parent| *parent != TimelineId(0));
        let (_, planned) = tokio::try_join!(repository.verify_owner(Some(own.cluster)), async {
            Ok(LatestRestore::plan(repository, Some(own.timeline)).await)
        })?;
        match planned {
            Err(Error::UnknownTimeline { .. }) if parent.is_some() => LatestRestore::plan(repository, parent).await,
            planned => planned,
        }
    }

    /// Returns a record up to `last` that a restore would return, with all before it. Uncommitted records may differ in the archive.
    async fn shared_end(&self, restore: &mut LatestRestore, last: Lsn) -> Result<Lsn, Error> {
        let mut end = restore.plan.landing_lsn.min(last);
        if restore.plan.timeline != self.store.identity().timeline {
            end = end.min(self.store.tree().timeline().map_or(Lsn::ZERO, |start| start.fork));
        }
        for lsn in [end, end.min(self.store.committed().get())] {
            // The log has released only what was committed.
            if lsn < self.store.log().start().lsn {
                return Ok(lsn);
            }
            let log = Arc::clone(self.store.log());
            if let Ok(Ok(Some(record))) = spawn_blocking(move || log.position_at(lsn)).await
                && restore.has(record).await?
            {
                return Ok(lsn);
            }
        }
        Ok(Lsn::ZERO)
    }

    /// Whether a client may rely on a record after `after` and up to `last`. Only for its own epochs does a process know that none does.
    async fn may_have_write(&self, after: Lsn, last: Lsn) -> bool {
        let log = LogSource::new(Arc::clone(self.store.log()));
        let acks = &self.service.acks;
        let acknowledged = acks.last(self.store);
        let roles = acks.roles(self.driver);
        let counts = move |record: &Record<'_>| {
            let is_inherited = roles.iter().all(|role| role.epoch != record.header.epoch);
            (record.header.lsn <= acknowledged || is_inherited) && is_client_write(record)
        };
        !matches!(spawn_blocking(move || find_record(&log, after, last, counts)).await, Ok(Ok(None)))
    }
}
