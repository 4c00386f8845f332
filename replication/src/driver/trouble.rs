//! Why a node cannot do its part in replication.
//!
//! The role of a node names one trouble at a time. The latest one is the most useful, because each comes from an attempt that
//! is repeated: the attempt that gets further has overcome the earlier trouble.

use crate::rule::NodeId;

/// Why a node cannot do its part in replication. The texts are the causes, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// The core cannot create a cluster, join one, or run for primary.
    CannotJoinOrLead(String),
    /// An address in the settings does not lead to the expected node. The server finds this.
    WrongAddress(String),
    /// The primary does not open a stream for this node.
    RefusedByPrimary(String),
    /// The node lacks the disk space or the file handles to follow the primary.
    Shortage(String),
    /// The store has rejected records.
    CannotAppend {
        /// The node that has sent them.
        primary: NodeId,
        /// The error of the store.
        why: String,
    },
    /// A transfer of the primary's data has failed.
    TransferFailed(String),
    /// A transfer is running, and the one before has failed for this reason.
    TransferRepeated(String),
}

impl Trouble {
    /// Returns the cause.
    #[must_use]
    pub fn why(&self) -> &str {
        match self {
            Self::CannotJoinOrLead(why)
            | Self::WrongAddress(why)
            | Self::RefusedByPrimary(why)
            | Self::Shortage(why)
            | Self::CannotAppend { why, .. }
            | Self::TransferFailed(why)
            | Self::TransferRepeated(why) => why,
        }
    }
}
