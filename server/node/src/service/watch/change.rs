//! The changes that a record makes to the keys of users.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_backup::author::Author;
use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Error, KeyRange, Lsn};

use super::SeenRecord;

/// Whether an operation can change a key of a range.
pub(super) fn can_change(op: &Op<'_>, keys: &KeyRange<Bytes>) -> bool {
    match *op {
        Op::Put { key, .. } | Op::Delete { key, .. } => keys.contains(key),
        Op::DeleteRange { range, .. } => keys.overlaps(range),
    }
}

/// A value with all that is stored with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The user's bytes.
    pub data: Bytes,
    /// The encoded fields of [`crate::service::metadata`].
    pub metadata: Bytes,
    /// When the value expires.
    pub expiry: Option<CommitTs>,
}

impl StoredValue {
    pub(super) fn decode(envelope: &Bytes) -> Result<Self, Error> {
        let Value { expiry, metadata, data } = Value::decode(envelope)?;
        Ok(Self { data: envelope.slice_ref(data), metadata: envelope.slice_ref(metadata), expiry })
    }

    /// Returns the milliseconds from a commit until the value expires. That is at least 1, because 0 means that it does not expire.
    #[must_use]
    pub fn ttl_ms(&self, committed: CommitTs) -> u64 {
        self.expiry.map_or(0, |expiry| expiry.0.saturating_sub(committed.0).div_ceil(1000).max(1))
    }
}

/// The value of a key before a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousValue {
    /// LSN of the record that wrote the value.
    pub lsn: Lsn,
    /// The value.
    pub value: StoredValue,
}

/// What one watch has read for all others.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SharedRead {
    pub(super) key: Bytes,
    pub(super) previous: Option<PreviousValue>,
}

/// One operation of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeOperation {
    /// A key was set.
    Put(Bytes, StoredValue),
    /// A key was deleted, if it existed.
    Delete(Bytes),
    /// All keys of a range were deleted.
    DeleteRange(KeyRange<Bytes>),
}

/// The changes that one record makes. A progress message has no operations, only an LSN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordChange {
    /// The record's LSN.
    pub lsn: Lsn,
    /// The record's epoch.
    pub epoch: Epoch,
    /// The record's commit timestamp.
    pub ts: CommitTs,
    /// The record's operations, in order. They share one copy of the record.
    pub operations: Vec<ChangeOperation>,
    /// Whether the node has deleted the keys, because their time to live or their lease has ended.
    pub is_expiry: bool,
    /// Whether this is the first record after a restore or a forced failover.
    pub follows_gap: bool,
    /// What a client needs to resume after this change, if this node has it.
    pub seen: Option<SeenRecord>,
    /// The memory that the change holds.
    pub(super) bytes: usize,
    /// A key and its previous value, which one watch has read for all others. The value has at most `bytes`.
    pub(super) shared: Arc<OnceLock<SharedRead>>,
}

impl RecordChange {
    /// Reads the changes of a record.
    ///
    /// # Errors
    /// The record is malformed.
    pub fn decode(record: &Record<'_>) -> Result<Self, Error> {
        let body = Bytes::copy_from_slice(record.body);
        let decode = |op: Result<Op<'_>, Error>| {
            Ok(match op? {
                Op::Put { key, envelope, .. } => {
                    ChangeOperation::Put(body.slice_ref(key), StoredValue::decode(&body.slice_ref(envelope))?)
                }
                Op::Delete { key, .. } => ChangeOperation::Delete(body.slice_ref(key)),
                Op::DeleteRange { range, .. } => ChangeOperation::DeleteRange(range.map(|key| body.slice_ref(key))),
            })
        };
        let header = record.header;
        let mut operations = user_ops(header.kind, &body).map(decode).collect::<Result<Vec<_>, Error>>()?;
        operations.shrink_to_fit();
        let bytes = size_of::<Self>() + body.len() + size_of_val(operations.as_slice());
        let follows_gap = follows_gap(record);
        // Most records begin with a put, and need no second pass.
        let is_expiry = matches!(operations.first(), Some(ChangeOperation::Delete(_)))
            && Author::of(record) == Some(Author::Expiry);
        Ok(Self {
            lsn: header.lsn,
            epoch: header.epoch,
            ts: header.ts,
            operations,
            is_expiry,
            follows_gap,
            seen: Some(record.position().into()),
            bytes,
            shared: Arc::default(),
        })
    }

    /// Returns the part of the change that concerns a range, or `None` if there is none.
    #[must_use]
    pub fn within(&self, range: &KeyRange<Bytes>) -> Option<Self> {
        let select = |op: &ChangeOperation| match op {
            ChangeOperation::Put(key, _) | ChangeOperation::Delete(key) => range.contains(key).then(|| op.clone()),
            ChangeOperation::DeleteRange(deleted) => range.intersection(deleted).map(ChangeOperation::DeleteRange),
        };
        let operations: Vec<_> = self.operations.iter().filter_map(select).collect();
        let is_wanted = self.follows_gap || !operations.is_empty();
        is_wanted.then(|| Self { operations, shared: Arc::clone(&self.shared), ..*self })
    }
}

/// Whether a record starts a timeline that continues another one.
pub(super) fn follows_gap(record: &Record<'_>) -> bool {
    record.header.kind == Kind::TimelineStart && record.header.lsn > Lsn(1)
}

/// Returns the operations of a record on the keys of users.
pub(super) fn user_ops(kind: Kind, body: &[u8]) -> impl Iterator<Item = Result<Op<'_>, Error>> {
    let batch = if kind == Kind::Batch { body } else { &[] };
    ops(batch).map(|op| op.map_err(Error::from)).filter(|op| match op {
        Ok(Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. }) => {
            *keyspace == Keyspace::USER
        }
        Err(_) => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_sees_only_the_part_of_a_range_with_its_prefix() {
        let keys = |[start, end]: [&'static str; 2]| KeyRange::decode(Bytes::from(start), Bytes::from(end));
        for (range, prefix, seen) in [
            (["a", "c"], "", Some(["a", "c"])),
            (["a", ""], "", Some(["a", ""])),
            (["a", "c"], "b/", Some(["b/", "b0"])),
            (["a", ""], "b/", Some(["b/", "b0"])),
            (["b/5", "c"], "b/", Some(["b/5", "b0"])),
            (["b/5", "b/7"], "b/", Some(["b/5", "b/7"])),
            (["a", "b"], "b/", None),
            (["b0", "c"], "b/", None),
        ] {
            let found = KeyRange::prefix(prefix.as_bytes()).map(Bytes::from).intersection(&keys(range));
            assert_eq!(found, seen.map(keys), "{range:?} {prefix}");
        }
    }
}
