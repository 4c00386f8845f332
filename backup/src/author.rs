//! Tells the writes of clients from those that a node makes itself. Each of those also changes a certain key of the system.

use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::expiry::INDEX;
use mainstay_engine::record::{Kind, Record};

/// First byte of the key of a lease.
pub const LEASE: u8 = b'l';
/// First byte of the key of a lease that has ended, but whose keys are not deleted yet.
pub const ENDED_LEASE: u8 = b'm';
/// The key of a linked cluster's state about its group. It is written with all changes that a link brings.
pub const LINK_STATE: u8 = b'o';

/// Who has changed the keys of users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    /// A client of this cluster.
    Client,
    /// Keys have expired, or their lease has ended.
    Expiry,
    /// A link. One record can combine several writes of the other cluster.
    Link,
}

impl Author {
    /// Returns `None` if the record changes no key of a user.
    #[must_use]
    pub fn of(record: &Record<'_>) -> Option<Self> {
        let mut author = Self::Client;
        let mut changes_key = false;
        for op in ops(if record.header.kind == Kind::Batch { record.body } else { &[] }).flatten() {
            match op {
                Op::Delete { keyspace: Keyspace::SYSTEM, key: [INDEX | LEASE | ENDED_LEASE, ..] } => {
                    author = Self::Expiry;
                }
                Op::Put { keyspace: Keyspace::SYSTEM, key: [LINK_STATE], .. } => author = Self::Link,
                Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. } => {
                    changes_key |= keyspace == Keyspace::USER;
                }
            }
        }
        changes_key.then_some(author)
    }
}

/// Whether a client has written a record. The node itself also changes keys: when they expire, when their lease ends, and for a link.
#[must_use]
pub fn is_client_write(record: &Record<'_>) -> bool {
    Author::of(record) == Some(Author::Client)
}
