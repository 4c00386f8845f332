//! What nodes say to each other about leadership and configuration.

use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};

use crate::configuration::{Configuration, ConfigurationId};
use crate::rule::{DiskId, NodeId, Part};

/// A node together with the disk that holds its votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    /// The node.
    pub node: NodeId,
    /// Its disk.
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

/// How far the log of a primary has come. Zero means that it does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrimaryProgress {
    /// The last committed record. It belongs to the primary's epoch.
    pub commit: Lsn,
    /// The last record on the primary's own disk.
    pub durable: Lsn,
}

/// What a node knows, for other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The newest epoch that it voted in.
    pub epoch: Epoch,
    /// Primary or candidate of that epoch.
    pub primary: Option<PeerId>,
    /// End of its log.
    pub last: LogEnd,
    /// Whether it can vouch for its log. It cannot after losing data, until it has caught up.
    pub can_vouch: bool,
    /// The last record that it knows to be committed, whether or not it has that record (R37).
    pub committed: LogEnd,
    /// Whether another node should lead before it (R36).
    pub is_unfit: bool,
    /// Whether it has data.
    pub has_data: bool,
    /// Whether it considers the primary alive.
    pub primary_alive: bool,
    /// What it wants to be in a new cluster.
    pub part: Option<Part>,
    /// Address at which it answers clients.
    pub client_addr: String,
    /// The newest configuration that it holds.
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
        /// The epoch that it wants to lead.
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
        /// Its epoch.
        epoch: Epoch,
        /// The primary's clock.
        sent: Duration,
        /// The configuration, if the receiver does not hold it yet.
        configuration: Option<Configuration>,
        /// Age of the oldest unfinished sync on the primary.
        sync_age: Duration,
        /// How far its log has come.
        progress: PrimaryProgress,
    },
    /// The answer to a heartbeat.
    HeartbeatReply {
        /// The epoch of the heartbeat.
        epoch: Epoch,
        /// The time that the heartbeat carried.
        sent: Duration,
        /// The configuration that the node has on disk.
        held: Option<(ConfigurationId, bool)>,
        /// Whether the voter granted a read lease.
        read_lease: bool,
        /// Age of the oldest unfinished sync on this node.
        sync_age: Duration,
        /// Whether another node should lead before it (R36).
        is_unfit: bool,
        /// Whether its disk is too full for writes that add data.
        is_full: bool,
        /// Whether its disk is too slow for an election (R41).
        is_slow: bool,
        /// Whether some of its tables are still in a repository. Releases up to 0.7.0 do not say so.
        has_remote_tables: bool,
        /// The members that answer its probes (R42). `None` from releases up to 0.7.0.
        reaches: Option<Vec<DiskId>>,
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
    /// A node without a configuration asks the primary to take it in.
    Join {
        /// What it wants to be: a voter joins as `Joining`.
        part: Part,
    },
    /// The primary does not take the node in.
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
    /// The message.
    pub message: Message,
}
