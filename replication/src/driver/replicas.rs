//! What a primary knows about the streams of its replicas. This is for `status`: the core counts acknowledgements by itself.
//!
//! A replica's old stream can end long after its new one has begun, so only the newest stream changes what is known.

use std::collections::BTreeMap;

use mainstay_engine::Lsn;
use parking_lot::Mutex;

use super::{Ack, Driver};
use crate::rule::NodeId;

/// What the primary knows about one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// Whether its stream is up.
    pub connected: bool,
    /// The last LSN on the replica's disk.
    pub durable: Lsn,
    /// The last LSN that is visible on the replica.
    pub applied: Lsn,
    /// The log after its last transfer of the data was released before it had caught up, so it must fetch again. This repeats
    /// until more log is retained, the transfer is faster, or clients write less.
    pub needs_another_transfer: bool,
}

/// The streams that a replica has opened, and what the newest one says about it.
#[derive(Debug, Default)]
struct ReplicaStreams {
    opened: u64,
    /// While the replica catches up after a transfer of the data: where the log ended when it returned with the transfer.
    catches_up_to: Option<Lsn>,
    progress: PeerProgress,
}

/// The replicas that have said hello to this node.
#[derive(Debug, Default)]
pub(super) struct Replicas(Mutex<BTreeMap<NodeId, ReplicaStreams>>);

impl Replicas {
    /// Notes a hello. `catches_up_to` is the end of the log if the replica returns with a transfer. Returns true if the log that it
    /// needs is gone although it has not caught up since a transfer.
    pub(super) fn note_hello(&self, node: NodeId, catches_up_to: Option<Lsn>, is_log_gone: bool) -> bool {
        let mut all = self.0.lock();
        let streams = all.entry(node).or_default();
        streams.catches_up_to = catches_up_to.or(streams.catches_up_to);
        let needs_another_transfer = is_log_gone && streams.catches_up_to.take().is_some();
        streams.progress.needs_another_transfer |= needs_another_transfer;
        needs_another_transfer
    }

    /// Notes that a replica has opened a stream. Returns the number of the stream. The replica's own count of its
    /// starts would not do, because a rollback of its disk lowers it.
    pub(super) fn open_stream(&self, node: NodeId) -> u64 {
        let mut all = self.0.lock();
        let streams = all.entry(node).or_default();
        streams.opened += 1;
        streams.progress.connected = true;
        // The replica may have replaced what it had on disk earlier.
        streams.progress.durable = Lsn::ZERO;
        streams.opened
    }

    pub(super) fn is_newest_stream(&self, node: NodeId, stream: u64) -> bool {
        self.0.lock().get(&node).is_some_and(|streams| streams.opened == stream)
    }

    pub(super) fn note_ack(&self, node: NodeId, stream: u64, ack: &Ack) {
        self.change(node, stream, |streams| {
            streams.catches_up_to.take_if(|end| ack.durable >= *end);
            let progress = &mut streams.progress;
            progress.needs_another_transfer &= streams.catches_up_to.is_some();
            progress.durable = progress.durable.max(ack.durable);
            progress.applied = progress.applied.max(ack.applied);
        });
    }

    pub(super) fn close_stream(&self, node: NodeId, stream: u64) {
        self.change(node, stream, |streams| streams.progress.connected = false);
    }

    /// Changes what is known about a replica, unless it has opened a newer stream.
    fn change(&self, node: NodeId, stream: u64, change: impl FnOnce(&mut ReplicaStreams)) {
        let mut all = self.0.lock();
        if let Some(streams) = all.get_mut(&node).filter(|streams| streams.opened == stream) {
            change(streams);
        }
    }
}

impl Driver {
    /// What a primary knows about its replicas.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerProgress> {
        let all = self.replicas.0.lock();
        all.iter().map(|(node, streams)| (*node, streams.progress.clone())).collect()
    }
}
