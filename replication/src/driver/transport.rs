//! What nodes send to each other besides the core's messages, and the trait that carries all of it.
//!
//! The server maps these types to its wire format. A transport never retries: the driver decides what an error means.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use mainstay_engine::{ClusterId, Epoch, EpochStartLsn, Lsn, Position, TimelineId};
use tokio::sync::mpsc;
use tokio_util::bytes::Bytes;

use super::SenderInfo;
use crate::core::{Envelope, PeerId};
use crate::rule::DiskId;

/// Version of the peer protocol.
pub const PROTOCOL: u32 = 2;

/// A replica asks for the primary's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Protocol version of the replica.
    pub protocol: u32,
    /// The replica.
    pub from: PeerId,
    /// The primary's disk. Any other node refuses the stream.
    pub to: DiskId,
    /// The epoch that the replica follows.
    pub epoch: Epoch,
    /// Cluster of the replica's data.
    pub cluster: ClusterId,
    /// Timeline of the replica's data.
    pub timeline: TimelineId,
    /// End of the replica's log.
    pub last: Position,
    /// LSN of the `EpochStart` record of the last epoch in that log; zero if it is not known.
    pub last_epoch_start: Lsn,
    /// With `max_lag`: runs of uncommitted records that change nothing (R27), at most [`EPOCHS_MAX`].
    pub fillers: Vec<Range<Lsn>>,
    /// What the replica knows to be committed.
    pub commit: Lsn,
}

/// A replica reports its progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ack {
    /// The epoch that it follows.
    pub epoch: Epoch,
    /// The primary's log is on its disk up to here.
    pub durable: Lsn,
    /// The last LSN that is visible to the replica's readers.
    pub applied: Lsn,
    /// The replica's monotonic clock.
    pub time: Duration,
}

/// The primary's answer to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The primary's cluster.
    pub cluster: ClusterId,
    /// The primary's timeline.
    pub timeline: TimelineId,
    /// What the replica does next.
    pub method: CatchUpMethod,
}

/// How a replica continues after its hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpMethod {
    /// Records from this LSN on follow.
    Stream(Lsn),
    /// Cut the log above this LSN and say hello again.
    Truncate(Lsn),
    /// The logs do not connect: fetch a checkpoint.
    Checkpoint,
}

/// A message from the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrimaryMessage {
    /// The answer to the hello.
    Welcome(Welcome),
    /// Records and the commit LSN.
    Append {
        /// Whole records, possibly none.
        records: Vec<u8>,
        /// The primary's commit LSN.
        commit: Lsn,
        /// The primary's clock, microseconds.
        sent_at_us: u64,
        /// [`Ack::time`] of an acknowledgement, if `commit` covers all writes that were acknowledged to clients before it.
        current_at: Option<Duration>,
    },
    /// This node does not serve the replica. The reason is for the operator.
    Refusal(String),
}

/// Maximum number of epochs in [`CheckpointPart::Start`].
pub const EPOCHS_MAX: usize = 1024;

/// Maximum number of tables in a [`CheckpointRequest`]: several TiB of them, in a message of 8.5 MiB.
pub const REQUEST_TABLES_MAX: usize = 1 << 18;

/// A node asks for the primary's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointRequest {
    /// Cluster of the node's data, or zero if it has none.
    pub cluster: ClusterId,
    /// BLAKE3 hashes of the tables that the node has from an interrupted transfer, or can read elsewhere. The primary need not
    /// send these.
    pub tables: Vec<[u8; 32]>,
    /// Whether the primary may answer with [`CheckpointPart::Offer`].
    pub accepts_offer: bool,
}

/// The base backup from which the data of a primary was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseOffer {
    /// The cluster that the base backup belongs to.
    pub cluster: ClusterId,
    /// The ID of the base backup.
    pub base: u128,
}

/// Parts of a checkpoint on their way to a new replica, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointPart {
    /// In place of a checkpoint. The node asks again, and names the tables of this base backup if it can read them.
    Offer(BaseOffer),
    /// Begins a checkpoint.
    Start {
        /// Cluster to adopt.
        cluster: ClusterId,
        /// Timeline to adopt.
        timeline: TimelineId,
        /// Where the log continues.
        position: Position,
        /// LSNs of the newest `EpochStart` records of the primary's log, ascending, at most [`EPOCHS_MAX`].
        epochs: Vec<EpochStartLsn>,
        /// The manifest's bytes.
        manifest: Vec<u8>,
    },
    /// A table begins.
    Table {
        /// The ID of the table.
        id: u128,
        /// The length of the table in bytes.
        bytes: u64,
        /// The BLAKE3 hash of the table.
        blake3: [u8; 32],
    },
    /// Bytes of the table that began last.
    Data(Bytes),
}

/// A peer could not be reached, or the connection broke.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{addr}: {what}")]
pub struct TransportError {
    /// Address of the peer.
    pub addr: String,
    /// What happened.
    pub what: String,
}

/// Carries messages between nodes. Implementations set a deadline for every call and use keep-alives on every connection.
#[async_trait]
pub trait Transport: Send + Sync + fmt::Debug + 'static {
    /// Sends a message of the core, with what this node says about itself. Returns at once; the message is lost if the node
    /// cannot be reached soon.
    fn send(&self, addr: &str, envelope: Envelope, sender: SenderInfo);

    /// Opens a replication stream: acknowledgements go in, messages come out.
    async fn replicate(
        &self,
        addr: &str,
        hello: Hello,
    ) -> Result<(mpsc::Sender<Ack>, mpsc::Receiver<Result<PrimaryMessage, TransportError>>), TransportError>;

    /// Fetches a checkpoint.
    async fn fetch_checkpoint(
        &self,
        addr: &str,
        request: CheckpointRequest,
    ) -> Result<mpsc::Receiver<Result<CheckpointPart, TransportError>>, TransportError>;

    /// Whether the machine answers, but no process listens at this address. Waits at most for `patience`.
    async fn is_refused(&self, addr: &str, patience: Duration) -> bool;
}
