//! What a primary adds to the work of its supervisor: base backups on replicas, events, and the predicted time of a restore.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use mainstay_backup::evidence::speed::Size;
use mainstay_backup::restore::speed::measure;
use mainstay_backup::supervisor::{Host, Listener, News};
use mainstay_backup::upkeep::due::CHECK_INTERVAL;
use mainstay_backup::upkeep::prune::Pruned;
use mainstay_backup::{BaseInfo, Error, Repository, oldest_moment};
use mainstay_engine::limits::records_between;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn, Options};
use mainstay_proto::v1::CreateBackupRequest;
use mainstay_replication::driver::{Driver, SCRATCH_DIR};
use mainstay_replication::rule::{Member, NodeId};
use mainstay_status::format::size::bytes;
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{Archive, Term};
use crate::events::{Kind, emit};

/// A replica with a larger lag does not take base backups.
const LAG_RECORDS_MAX: u64 = 10_000;
/// Up to this size, base backups move from the primary to a replica. The first one of a new cluster is that small.
const SMALL_BASE_BYTES: u64 = 64 << 20;
/// Maximum time without a message from a replica that takes a base backup.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two measurements of the speed of a restore.
const MEASURE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Pause after a measurement that failed or was too small, unless the backups have doubled since.
const MEASURE_RETRY_PAUSE: Duration = Duration::from_secs(600);
/// Memory for a measurement, in bytes.
const MEASURE_MEMORY: u64 = 64 << 20;
/// Time between two checks for the oldest moment that can be restored. A prune starts one, too.
const OLDEST_INTERVAL: Duration = Duration::from_secs(3600);

/// Chooses the node for the next base backup. `replicas` are the current ones with their applied LSNs. `last` is the node and the
/// size of the last backup.
///
/// Each node has its own tables, so a backup on another node uploads everything again. That is worse than some load on the primary.
fn choose_node(primary: NodeId, replicas: &[(NodeId, Lsn)], last: Option<(NodeId, u64)>) -> NodeId {
    match last {
        Some((node, bytes)) if node == primary && bytes > SMALL_BASE_BYTES => primary,
        Some((node, _)) if replicas.iter().any(|(replica, _)| *replica == node) => node,
        _ => replicas.iter().max_by_key(|(_, applied)| applied).map_or(primary, |(node, _)| *node),
    }
}

/// Returns the client address of the replica that should take the base backup after `last`, or `None` if this node should.
fn replica_for_base(driver: &Driver, committed: Lsn, last: Option<&BaseInfo>) -> Option<String> {
    let known = driver.peers();
    let configuration = driver.cluster().configuration.clone();
    let applied = |m: &Member| {
        let peer = known.get(&m.node).filter(|p| p.connected && m.part.has_data() && m.node != driver.me())?;
        (records_between(peer.applied.0, committed.0) <= LAG_RECORDS_MAX).then_some(peer.applied)
    };
    let members = configuration?.rule.members;
    let replicas: Vec<_> = members.iter().filter_map(|m| Some((m.node, applied(m)?))).collect();
    let chosen = choose_node(driver.me(), &replicas, last.map(|base| (NodeId(base.node), base.bytes)));
    members.iter().find(|m| m.node == chosen && chosen != driver.me()).map(|m| m.client_addr.clone())
}

impl Archive {
    /// The objectives `recovery.rpo` and `recovery.rto` in milliseconds, or 0 if they are not set.
    #[must_use]
    pub fn objectives(&self) -> (u64, u64) {
        let ms = |time: Option<Duration>| time.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        (ms(self.settings().rpo), ms(self.settings().rto))
    }

    /// Returns the predicted time of a restore in milliseconds. `None` if its speed was not measured, or only at a much smaller size.
    #[must_use]
    pub fn predicted_ms(&self) -> Option<u64> {
        let size = self.term()?.supervisor.size()?;
        (*self.inner.speed.lock())?.predict_ms(size)
    }

    /// The oldest moment that can be restored, or `None` if it is not known.
    #[must_use]
    pub fn oldest_moment(&self) -> Option<CommitTs> {
        *self.term()?.oldest.lock()
    }

    /// Finds out regularly how fast and how far back the repository can be restored.
    pub(super) async fn measure_regularly(self, term: Arc<Term>, store: Arc<Store>, repository: Repository) {
        let (mut measured, mut next_oldest) = (None, Duration::ZERO);
        let _ = term.supervisor.bases().wait_for(|bases| bases.newest().is_some()).await;
        let _ = self.archived().reached(Lsn(1)).await;
        loop {
            let now = store.env().clock.monotonic();
            let size = term.supervisor.size().unwrap_or_default();
            let is_outgrown = self.inner.speed.lock().is_none_or(|speed| speed.is_outgrown(size));
            let is_due = measured.is_none_or(|(at, before): (Duration, Size)| match is_outgrown {
                true => {
                    now >= at + MEASURE_RETRY_PAUSE
                        || size.base_bytes > before.base_bytes * 2
                        || size.log_bytes > before.log_bytes * 2
                }
                false => now >= at + MEASURE_INTERVAL,
            });
            if self.settings().rto.is_some() && is_due {
                measured = Some((now, size));
                self.measure(&repository, &store).await;
            }
            if now >= next_oldest
                && let Ok(oldest) = oldest_moment(&repository, store.identity().timeline).await
            {
                *term.oldest.lock() = oldest;
                next_oldest = now + OLDEST_INTERVAL;
            }
            if timeout(CHECK_INTERVAL, term.pruned.notified()).await.is_ok() {
                next_oldest = Duration::ZERO;
            }
        }
    }

    /// Measures how fast this node restores a part of the newest backup.
    async fn measure(&self, repository: &Repository, store: &Store) {
        let env = store.env().clone();
        let timeline = store.identity().timeline;
        // The node empties this directory when it starts.
        let dir = store.dir().join(SCRATCH_DIR).join(format!("speed-{:016x}", env.rng.next_u64()));
        match measure(repository, timeline, &dir, &Options::with_memory_limit(MEASURE_MEMORY)).await {
            Ok(speed) => {
                tracing::info!(?speed, "measured how fast a part of the newest backup is restored");
                *self.inner.speed.lock() = Some(speed);
                self.recorder().set_speed(speed);
            }
            Err(e) => tracing::warn!(error = %e, "cannot measure how fast a backup is restored"),
        }
        let _ = spawn_blocking(move || env.fs.remove_dir_all(&dir)).await;
    }
}

/// This node, as its supervisor sees it.
pub(super) struct Primary<'a> {
    pub(super) archive: &'a Archive,
    pub(super) term: &'a Term,
    pub(super) driver: &'a Driver,
    pub(super) store: &'a Store,
    pub(super) prune_fails: Mutex<bool>,
}

impl Primary<'_> {
    async fn take_base_on(&self, addr: &str) -> anyhow::Result<BaseInfo> {
        let mut replica = self.archive.inner.others.admin(addr)?;
        let request = replica.create_backup(CreateBackupRequest::default());
        let mut progress = timeout(REPLICA_TIMEOUT, request).await??.into_inner();
        while let Some(message) = timeout(REPLICA_TIMEOUT, progress.message()).await?? {
            if !message.base_id.is_empty() {
                let id = message.base_id.parse().map_err(anyhow::Error::msg)?;
                let found = self.term.supervisor.audits().repository.base(id).await;
                return found.context("this node does not find that backup; do both use the same repository?");
            }
        }
        anyhow::bail!("it did not confirm the backup")
    }
}

impl Host for Primary<'_> {
    fn base_taken(&self, result: Result<&BaseInfo, &Error>) {
        self.archive.report_backup(result);
    }

    fn pruned(&self, result: Result<Pruned, Error>) {
        report_prune(result, &mut self.prune_fails.lock());
        self.term.pruned.notify_one();
    }

    fn prediction(&self) -> Option<(Duration, Duration)> {
        let size = self.term.supervisor.size()?;
        (*self.archive.inner.speed.lock())?.predict(size)
    }

    fn delegate_base(&self) -> BoxFuture<'_, Option<BaseInfo>> {
        Box::pin(async move {
            let addr = replica_for_base(self.driver, self.store.committed().get(), self.archive.bases().newest())?;
            self.term.supervisor.audit().await;
            if self.term.supervisor.audits().needs_base() {
                // Only this node knows what has to be replaced.
                return None;
            }
            let taken = self.take_base_on(&addr).await.map_err(|error| format!("{error:#}"));
            taken
                .inspect_err(|error| {
                    tracing::warn!(addr, error, "a replica cannot take a base backup, so the primary takes it")
                })
                .ok()
        })
    }
}

/// Emits an event for what an audit has found.
#[derive(Debug)]
pub(super) struct AuditEvents;

impl Listener for AuditEvents {
    fn tell(&self, news: News) {
        match news {
            News::Damaged(text) => emit(Kind::RepositoryDamaged, text),
            News::Repaired(text) => emit(Kind::RepositoryRepaired, text),
        }
    }
}

/// Emits an event if backups were deleted. Of several failures in a row, only the first is an event.
pub(super) fn report_prune(pruned: Result<Pruned, Error>, fails: &mut bool) {
    let was_failing = std::mem::replace(fails, pruned.is_err());
    match pruned {
        Ok(pruned) => {
            let old = pruned.bases.iter().filter(|b| b.kept_for.is_empty()).count();
            if old > 0 {
                let bytes = bytes(pruned.tables.bytes + pruned.log.bytes);
                emit(
                    Kind::BackupsDeleted,
                    format!("deleted {old} old base backups, and {bytes} that only they needed"),
                );
            }
        }
        Err(Error::InUse { purpose, .. }) => tracing::info!(purpose, "old backups are deleted later"),
        Err(e) if !was_failing => {
            emit(Kind::PruneFailed, format!("cannot delete old backups, and will try again: {e}"))
        }
        Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_took_the_last_base_backup_takes_the_next_one() {
        let replicas = [(NodeId(2), Lsn(90)), (NodeId(3), Lsn(100))];
        let after = |node, bytes| choose_node(NodeId(1), &replicas, Some((NodeId(node), bytes))).0;
        assert_eq!([1, 2, 3].map(|node| after(node, 5 << 30)), [1, 2, 3]);
        assert_eq!(after(4, 5 << 30), 3, "that node is down or behind");
        assert_eq!([1, 2].map(|node| after(node, 1000)), [3, 2], "a small one leaves the primary");
        assert_eq!(choose_node(NodeId(1), &[], Some((NodeId(2), 5 << 30))), NodeId(1));
    }
}
