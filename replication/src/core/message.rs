//! What nodes say to each other about leadership and configuration.

use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};

use crate::configuration::{Configuration, StoredConfiguration};
use crate::rule::{DiskId, NodeId, Part};

/// A node together with the disk that holds its votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    /// The ID of the node.
    pub node: NodeId,
    /// The disk that holds the node's votes.
    pub disk: DiskId,
}

/// The end of a log. Elections compare the epoch of the last record first, then its LSN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogEnd {
    /// Epoch of the last record.
    pub epoch: Epoch,
    /// LSN of the last record.
    pub lsn: Lsn,
}

/// How far a primary's log is committed and durable. Zero means that the primary does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrimaryProgress {
    /// The last committed record. It belongs to the primary's epoch.
    pub commit: Lsn,
    /// The last record on the primary's own disk.
    pub durable: Lsn,
}

/// The state that a node reports in its reply to a probe, and with its vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The newest epoch that the node voted in.
    pub epoch: Epoch,
    /// Primary or candidate of `epoch`.
    pub primary: Option<PeerId>,
    /// End of the node's log.
    pub last: LogEnd,
    /// Whether the node can vouch for its log. It cannot after losing data, until it has caught up.
    pub can_vouch: bool,
    /// The last record that the node knows to be committed, whether or not it has that record (R37).
    pub committed: LogEnd,
    /// Whether other nodes should lead in preference to this one (R36).
    pub is_unfit: bool,
    /// Whether the node has data.
    pub has_data: bool,
    /// Whether the node considers the primary alive.
    pub primary_alive: bool,
    /// The part that the node wants to have in a new cluster.
    pub part: Option<Part>,
    /// Address at which the node answers clients.
    pub client_addr: String,
    /// The newest configuration that the node holds.
    pub configuration: Option<Configuration>,
}

/// What nodes say to each other about leadership and configuration. Records travel on streams of their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks what a node knows. Changes nothing.
    Probe,
    /// The answer to a probe.
    Report(NodeReport),
    /// A candidate asks for a vote.
    RequestVote {
        /// The epoch that the candidate wants to lead.
        epoch: Epoch,
        /// The epoch whose primary has given up its read leases in favor of this candidate.
        take_over: Option<Epoch>,
    },
    /// The answer to a candidate.
    Vote {
        /// The epoch that was asked for.
        epoch: Epoch,
        /// Whether the vote was given.
        granted: bool,
        /// What the voter knows. If the vote was given, its log is on disk up to `last`.
        report: NodeReport,
    },
    /// The primary is alive.
    Heartbeat {
        /// The primary's epoch.
        epoch: Epoch,
        /// When the heartbeat was sent, by the primary's clock.
        sent: Duration,
        /// The configuration, if the receiver does not hold it yet.
        configuration: Option<Configuration>,
        /// Age of the oldest unfinished sync on the primary.
        sync_age: Duration,
        /// How far the primary's log is committed and durable.
        progress: PrimaryProgress,
    },
    /// The answer to a heartbeat.
    HeartbeatReply {
        /// The epoch of the heartbeat.
        epoch: Epoch,
        /// The time that the heartbeat carried.
        sent: Duration,
        /// The configuration that the node has on disk.
        stored: Option<StoredConfiguration>,
        /// Whether the voter granted a read lease.
        read_lease: bool,
        /// Age of the oldest unfinished sync on this node.
        sync_age: Duration,
        /// Whether other nodes should lead in preference to the sender (R36).
        is_unfit: bool,
        /// Whether the sender's disk is too full for writes that add data.
        is_full: bool,
        /// Whether the sender's disk is too slow for an election (R41).
        is_slow: bool,
        /// Whether some of the sender's tables are still in a repository.
        has_remote_tables: bool,
        /// The members that answer the sender's probes (R42).
        reaches: Vec<DiskId>,
    },
    /// The receiver's epoch is over.
    Stale {
        /// The epoch in force.
        epoch: Epoch,
    },
    /// The primary of this epoch has stepped down, because it hears too few nodes or its disk is stuck. Or its candidate has given up.
    SteppedDown {
        /// The epoch that ends.
        epoch: Epoch,
    },
    /// The primary of this epoch has stopped and asks the receiver to lead.
    TakeOver {
        /// The epoch that ends.
        epoch: Epoch,
    },
    /// A node without a configuration asks the primary to add it to the cluster.
    Join {
        /// The part that the node wants to have. A voter joins as `Joining`.
        part: Part,
    },
    /// The primary refuses to add the node to the cluster.
    JoinRefused {
        /// The reason, for the operator.
        why: String,
    },
}

/// A message with its sender and its addressee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The sender.
    pub from: PeerId,
    /// Address at which other nodes reach the sender.
    pub from_addr: String,
    /// Address at which the sender answers clients.
    pub client_addr: String,
    /// The zone of the sender, or empty.
    pub zone: String,
    /// The disk that the message is meant for. Any other disk ignores it (R2). `None`: any node at that address.
    pub to: Option<DiskId>,
    /// The message that the envelope carries.
    pub message: Message,
}
