//! What a primary adds to the work of its supervisor: base backups on replicas, events, and the predicted time of a restore.

use std::time::Duration;

use anyhow::Context;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use mainstay_backup::supervisor::{self, AuditEvent, AuditListener};
use mainstay_backup::upkeep::due::PredictedRecovery;
use mainstay_backup::upkeep::prune::PruneResult;
use mainstay_backup::{BaseInfo, Error};
use mainstay_engine::Lsn;
use mainstay_engine::limits::records_between;
use mainstay_engine::store::Store;
use mainstay_replication::driver::Driver;
use mainstay_replication::rule::{Member, NodeId};
use mainstay_status::format::plural::counted;
use mainstay_status::format::size::bytes;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::base_backups::BaseBackups;
use super::evidence::EvidenceCollector;
use super::owner_session::OwnerSession;
use crate::events::{EventLog, Kind};
use crate::host::Host;

/// Maximum lag of a replica that takes base backups.
const LAG_RECORDS_MAX: u64 = 10_000;
/// Up to this size, base backups move from the primary to a replica. The first one of a new cluster is that small.
const SMALL_BASE_BYTES: u64 = 64 << 20;
/// Maximum time without a message from a replica that takes a base backup.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(600);

/// Who took the last base backup, and its size.
struct LastBase {
    node: NodeId,
    bytes: u64,
}

/// Chooses the node for the next base backup. `replicas` are the current ones with their applied LSNs.
///
/// Each node has its own tables, so a backup on another node uploads everything again. That is worse than some load on the primary.
fn choose_node(primary: NodeId, replicas: &[(NodeId, Lsn)], last: Option<LastBase>) -> NodeId {
    match last {
        Some(LastBase { node, bytes }) if node == primary && bytes > SMALL_BASE_BYTES => primary,
        Some(LastBase { node, .. }) if replicas.iter().any(|(replica, _)| *replica == node) => node,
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
    let chosen =
        choose_node(driver.me(), &replicas, last.map(|base| LastBase { node: NodeId(base.node), bytes: base.bytes }));
    members.iter().find(|m| m.node == chosen && chosen != driver.me()).map(|m| m.client_addr.clone())
}

pub(super) struct NodeSupervisorHost<'a> {
    pub(super) host: &'a Host,
    pub(super) base_backups: &'a BaseBackups,
    pub(super) evidence: &'a EvidenceCollector,
    pub(super) session: &'a OwnerSession,
    pub(super) driver: &'a Driver,
    pub(super) store: &'a Store,
    pub(super) prune_fails: Mutex<bool>,
}

impl NodeSupervisorHost<'_> {
    async fn take_base_on(&self, addr: &str) -> anyhow::Result<BaseInfo> {
        let mut progress = timeout(REPLICA_TIMEOUT, self.host.peers.create_backup(addr)).await??;
        while let Some(message) = timeout(REPLICA_TIMEOUT, progress.try_next()).await?? {
            if !message.base_id.is_empty() {
                let id = message.base_id.parse().map_err(anyhow::Error::msg)?;
                let found = self.session.supervisor.audits().repository.base(id).await;
                return found.context("this node does not find that backup; do both use the same repository?");
            }
        }
        anyhow::bail!("it did not confirm the backup")
    }
}

impl supervisor::SupervisorHost for NodeSupervisorHost<'_> {
    fn base_taken(&self, result: Result<&BaseInfo, &Error>) {
        self.base_backups.report(result);
    }

    fn pruned(&self, result: Result<PruneResult, Error>) {
        report_prune(result, &mut self.prune_fails.lock(), &self.host.events);
        self.session.pruned.notify_one();
    }

    fn prediction(&self) -> Option<PredictedRecovery> {
        let prediction = self.evidence.prediction(self.driver)?;
        Some(PredictedRecovery { of_base: prediction.of_base(), of_log: prediction.of_log() })
    }

    fn delegate_base(&self) -> BoxFuture<'_, Option<BaseInfo>> {
        Box::pin(async move {
            let addr = replica_for_base(self.driver, self.store.committed().get(), self.session.bases().newest())?;
            self.session.supervisor.audit().await;
            if self.session.supervisor.audits().needs_base() {
                // A replica has other tables, so its base backup would not replace the damaged ones.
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

impl AuditListener for EventLog {
    fn on_event(&self, event: AuditEvent) {
        match event {
            AuditEvent::Damaged(text) => self.emit(Kind::RepositoryDamaged, text),
            AuditEvent::Repaired(text) => self.emit(Kind::RepositoryRepaired, text),
        }
    }
}

/// Emits an event if backups were deleted. Of several failures in a row, only the first is an event.
pub(super) fn report_prune(pruned: Result<PruneResult, Error>, fails: &mut bool, events: &EventLog) {
    let was_failing = std::mem::replace(fails, pruned.is_err());
    match pruned {
        Ok(pruned) => {
            let old = pruned.bases.iter().filter(|b| b.kept_for.is_empty()).count();
            if old > 0 {
                let bytes = bytes(pruned.tables.bytes + pruned.log.bytes);
                events.emit(
                    Kind::BackupsDeleted,
                    format!("deleted {}, and {bytes} that no other backup needs", counted(old, "old base backup")),
                );
            }
        }
        Err(Error::InUse { purpose, .. }) => tracing::info!(purpose, "old backups are deleted later"),
        Err(e) if !was_failing => {
            events.emit(Kind::PruneFailed, format!("cannot delete old backups, and will try again: {e}"))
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
        let after = |node, bytes| choose_node(NodeId(1), &replicas, Some(LastBase { node: NodeId(node), bytes })).0;
        assert_eq!([1, 2, 3].map(|node| after(node, 5 << 30)), [1, 2, 3]);
        assert_eq!(after(4, 5 << 30), 3, "that node is down or behind");
        assert_eq!([1, 2].map(|node| after(node, 1000)), [3, 2], "a small one leaves the primary");
        assert_eq!(choose_node(NodeId(1), &[], Some(LastBase { node: NodeId(2), bytes: 5 << 30 })), NodeId(1));
    }
}
