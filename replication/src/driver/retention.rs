//! The log that this node retains for other nodes, and for how long.
//!
//! A slot exists only while some node can need its log. Each one is also limited by the retained bytes. From the start of a transfer
//! until the replica has caught up, its slots have an allowance of as much log as there is data. Beyond that, another transfer
//! would cost less than the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Position};
use parking_lot::Mutex;

use super::Driver;
use crate::configuration::Configuration;
use crate::rule::DiskId;

/// How long the log after a transfer is kept for the node that fetched it, until that node opens its stream.
const TRANSFER_GRACE: Duration = Duration::from_secs(120);
/// `TRANSFER_GRACE` grows by a second for this many bytes of the slot's allowance. The node must open all tables, and
/// delete its old ones.
const GRACE_BYTES_PER_SECOND: u64 = 1 << 30;

/// Retains log for replicas, transfers and lost writes.
#[derive(Debug, Default)]
pub(super) struct LogRetention(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    /// The log that each replica still needs, connected or not.
    replicas: BTreeMap<DiskId, Arc<Slot>>,
    transfers: Vec<SentTransfer>,
    /// Keeps the log after a start until it is known to be part of the cluster's history. If it is not, the records that
    /// only this node has are saved from it.
    history: Option<Slot>,
}

/// A transfer that was sent completely. Its receiver is known only when it says hello with this position.
#[derive(Debug)]
struct SentTransfer {
    position: Position,
    slot: Slot,
    expires_at: Duration,
}

impl LogRetention {
    /// Keeps the whole log until [`Driver::release_history`].
    pub(super) fn retain_history(&self, store: &Store) {
        let slot = store.log().slot("history", store.log().oldest().prev());
        let earlier = self.0.lock().history.replace(slot);
        debug_assert!(earlier.is_none(), "the node has opened a second store");
    }

    /// Keeps the log from `from` on for a replica, also while it is away. The slot takes over the allowance of the replica's
    /// transfer, or of its last stream.
    pub(super) fn retain_for_replica(
        &self,
        store: &Store,
        disk: DiskId,
        from: Lsn,
        transfer: Option<&Slot>,
    ) -> Arc<Slot> {
        let replicas = &mut self.0.lock().replicas;
        let allowance = transfer.or(replicas.get(&disk).map(Arc::as_ref)).map_or(0, Slot::allowance);
        let slot = Arc::new(store.log().slot_with_allowance(&format!("replica-{disk}"), from.prev(), allowance));
        replicas.insert(disk, Arc::clone(&slot));
        slot
    }

    /// Keeps `slot` for the node that has received a transfer at `position`.
    pub(super) fn retain_after_transfer(&self, position: Position, slot: Slot, now: Duration) {
        let grace = TRANSFER_GRACE + Duration::from_secs(slot.allowance() / GRACE_BYTES_PER_SECOND);
        self.0.lock().transfers.push(SentTransfer { position, slot, expires_at: now + grace });
    }

    /// Returns the slot of a transfer at `position`, for a replica whose log ends there.
    pub(super) fn claim_transfer(&self, position: Position) -> Option<Slot> {
        let transfers = &mut self.0.lock().transfers;
        let found = transfers.iter().position(|transfer| transfer.position == position)?;
        Some(transfers.remove(found).slot)
    }

    /// Releases the log for other nodes, because they get it from another primary.
    pub(super) fn release_for_others(&self) {
        let mut slots = self.0.lock();
        slots.replicas.clear();
        slots.transfers.clear();
    }

    /// Releases the log for disks that are not members, and for transfers whose receiver has not returned.
    pub(super) fn release_unneeded(&self, configuration: Option<&Configuration>, now: Duration) {
        let mut slots = self.0.lock();
        slots.replicas.retain(|disk, _| configuration.is_some_and(|c| c.all_members().any(|m| m.disk == *disk)));
        slots.transfers.retain(|transfer| now < transfer.expires_at);
    }
}

/// Returns a slot that keeps the log after `at` while this node sends or receives a transfer.
pub(super) fn transfer_slot(store: &Store, name: &str, at: Lsn) -> Slot {
    let tree = store.tree().stats();
    store.log().slot_with_allowance(name, at, tree.table_bytes() + tree.memtable_bytes)
}

impl Driver {
    /// Declares that the log is part of the cluster's history, so that none of it must be saved as lost writes. The driver
    /// finds that out when it leads or follows. A standby does neither, and has its whole log from the archive.
    pub fn release_history(&self) {
        self.retention.0.lock().history = None;
    }

    /// Explains to the operator why this node has not kept the log that was written during a transfer.
    pub(super) fn why_log_is_gone(&self) -> String {
        let advice = match self.settings.options.has_log_limit {
            true => "raise storage.retained_log_bytes there if its disk has room, or remove that setting",
            false => {
                "check its free disk space, raise replication.copy_rate if that limits the transfer, or write less"
            }
        };
        format!("clients wrote more during the transfer than node {} retains; {advice}", self.me())
    }
}
