//! A batch: the operations of one record, which become durable, visible and replicated together.
//!
//! Layout: `varint op count`, then for each operation `tag u8 | keyspace u8 | key (varint length + bytes)`, followed
//! by the value envelope (put) or the end key (range delete), both as varint length + bytes. If a key occurs more
//! than once, the last operation wins.

use crate::KeyRange;
use crate::codec::{Cursor, Malformed, put_slice, put_varint, varint_len};
use crate::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX, METADATA_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsn::{CommitTs, Lsn};
use crate::value::Value;

/// A separate set of keys. It is stored as one byte in front of every key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace(pub u8);

impl Keyspace {
    /// Internal data, such as sessions. Clients cannot read it.
    pub const SYSTEM: Keyspace = Keyspace(0);
    /// Client data.
    pub const USER: Keyspace = Keyspace(1);
}

/// First byte of the keys in [`Keyspace::SYSTEM`] that have the results of sessions.
pub(crate) const SESSION: u8 = b's';

/// Whether a key has the result of a session. The tree may forget such a value as soon as there is a newer one, also for views that
/// exist already.
pub(crate) const fn is_session_key(keyspace: Keyspace, key: &[u8]) -> bool {
    matches!((keyspace, key), (Keyspace::SYSTEM, [SESSION, _, _, _, _, _, _, _, _]))
}

const TAG_PUT: u8 = 1;
const TAG_DELETE: u8 = 2;
const TAG_DELETE_RANGE: u8 = 3;

/// One operation, borrowed from a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// Sets a key.
    Put {
        /// Keyspace of the key.
        keyspace: Keyspace,
        /// The key.
        key: &'a [u8],
        /// The encoded [`Value`] envelope.
        envelope: &'a [u8],
    },
    /// Removes a key.
    Delete {
        /// Keyspace of the key.
        keyspace: Keyspace,
        /// The key.
        key: &'a [u8],
    },
    /// Removes all keys in a range.
    DeleteRange {
        /// Keyspace of the keys.
        keyspace: Keyspace,
        /// The keys. It is never empty.
        range: KeyRange<&'a [u8]>,
    },
}

impl<'a> Op<'a> {
    /// Returns what the operation does to a key: `Some` with its new envelope, or with `None` if it deletes the key.
    /// Returns `None` if it does not change the key.
    #[must_use]
    pub fn change_of(&self, space: Keyspace, key: &[u8]) -> Option<Option<&'a [u8]>> {
        match *self {
            Op::Put { keyspace, key: k, envelope } if keyspace == space && k == key => Some(Some(envelope)),
            Op::Delete { keyspace, key: k } if keyspace == space && k == key => Some(None),
            Op::DeleteRange { keyspace, range } if keyspace == space && range.contains(key) => Some(None),
            Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => None,
        }
    }
}

/// A condition for writing a batch. The primary checks it in LSN order, before the batch gets its LSN. It is not part
/// of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Keyspace of the key.
    pub keyspace: Keyspace,
    /// The key to check.
    pub key: Vec<u8>,
    /// The expected state.
    pub expect: Expect,
}

/// The expected state of a key in a [`Condition`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The key has a value.
    Exists,
    /// The key has no value.
    Absent,
    /// The key was last written by this LSN.
    Version(Lsn),
    /// The key's value equals these bytes.
    Value(Vec<u8>),
}

/// Why a batch was rejected. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The key is too long.
    #[error("key of {0} bytes is over the limit of {KEY_BYTES_MAX} bytes; shorten the key")]
    Key(usize),
    /// The value is too long.
    #[error("value of {0} bytes is over the limit of {VALUE_BYTES_MAX} bytes (16 MiB); split the value")]
    Value(usize),
    /// The metadata is too long.
    #[error("metadata of {0} bytes is over the limit of {METADATA_BYTES_MAX} bytes; put it into the value")]
    Metadata(usize),
    /// The batch is too large in bytes.
    #[error("batch of {0} bytes is over the limit of {BATCH_BYTES_MAX} bytes (20 MiB); split the batch")]
    Bytes(usize),
    /// The batch has too many operations.
    #[error("batch of over {BATCH_OPS_MAX} operations; split the batch")]
    Ops,
    /// The end of the range is not above its start.
    #[error("the range to delete is empty, because its end is not above its start; check the bounds")]
    EmptyRange,
}

/// Operations that are written together, as one record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    ops: Vec<u8>,
    count: usize,
    ranges: bool,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of operations.
    #[must_use]
    pub(crate) const fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no operations.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Length of the encoded batch in bytes; may be a few bytes too high.
    #[must_use]
    pub const fn encoded_len(&self) -> usize {
        self.ops.len() + 5
    }

    /// Allocates memory for further operations of about this many bytes, so that adding them copies nothing twice.
    pub fn reserve(&mut self, bytes: usize) {
        self.ops.reserve(bytes.min(BATCH_BYTES_MAX));
    }

    fn check_key(key: &[u8]) -> Result<(), LimitError> {
        if key.len() > KEY_BYTES_MAX { Err(LimitError::Key(key.len())) } else { Ok(()) }
    }

    fn check_room(&self, extra: usize) -> Result<(), LimitError> {
        if self.count >= BATCH_OPS_MAX {
            return Err(LimitError::Ops);
        }
        // With room for the result that the record of an exactly-once write stores.
        let total = self.ops.len() + extra + 96;
        if total > BATCH_BYTES_MAX { Err(LimitError::Bytes(total)) } else { Ok(()) }
    }

    /// Sets a client key to a value without expiry.
    ///
    /// # Errors
    /// The exceeded limit; the batch is unchanged then.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<&mut Self, LimitError> {
        self.put_with(Keyspace::USER, key, &Value::plain(value))
    }

    /// Sets a client key to a value that expires at `expiry`.
    ///
    /// # Errors
    /// The exceeded limit; the batch is unchanged then.
    pub fn put_expiring(&mut self, key: &[u8], value: &[u8], expiry: CommitTs) -> Result<&mut Self, LimitError> {
        self.put_with(Keyspace::USER, key, &Value { expiry: Some(expiry), metadata: &[], data: value })
    }

    /// Sets a key of any keyspace, with expiry and metadata.
    ///
    /// # Errors
    /// The exceeded limit; the batch is unchanged then.
    pub fn put_with(&mut self, keyspace: Keyspace, key: &[u8], value: &Value<'_>) -> Result<&mut Self, LimitError> {
        Self::check_key(key)?;
        if value.data.len() > VALUE_BYTES_MAX {
            return Err(LimitError::Value(value.data.len()));
        }
        if value.metadata.len() > METADATA_BYTES_MAX {
            return Err(LimitError::Metadata(value.metadata.len()));
        }
        self.check_room(key.len() + value.data.len() + value.metadata.len())?;
        let envelope = value.encoded_len();
        if self.ops.is_empty() {
            // Allocate for one operation only, since most batches have just one.
            self.ops
                .reserve_exact(2 + varint_len(key.len() as u64) + key.len() + varint_len(envelope as u64) + envelope);
        }
        self.ops.extend_from_slice(&[TAG_PUT, keyspace.0]);
        put_slice(&mut self.ops, key);
        put_varint(&mut self.ops, envelope as u64);
        value.encode(&mut self.ops);
        self.count += 1;
        Ok(self)
    }

    /// Deletes a client key.
    ///
    /// # Errors
    /// The exceeded limit; the batch is unchanged then.
    pub fn delete(&mut self, key: &[u8]) -> Result<&mut Self, LimitError> {
        self.delete_in(Keyspace::USER, key)
    }

    /// Deletes a key of any keyspace.
    ///
    /// # Errors
    /// The exceeded limit; the batch is unchanged then.
    pub fn delete_in(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<&mut Self, LimitError> {
        Self::check_key(key)?;
        self.check_room(key.len())?;
        self.ops.extend_from_slice(&[TAG_DELETE, keyspace.0]);
        put_slice(&mut self.ops, key);
        self.count += 1;
        Ok(self)
    }

    /// Deletes all client keys in `start..end`. An empty `end` means the end of the keyspace.
    ///
    /// # Errors
    /// The exceeded limit, or an empty range; the batch is unchanged then.
    pub fn delete_range(&mut self, start: &[u8], end: &[u8]) -> Result<&mut Self, LimitError> {
        self.delete_range_in(Keyspace::USER, KeyRange::decode(start, end))
    }

    /// Deletes all keys of one keyspace in a range.
    ///
    /// # Errors
    /// The exceeded limit, or an empty range; the batch is unchanged then.
    pub fn delete_range_in(&mut self, keyspace: Keyspace, range: KeyRange<&[u8]>) -> Result<&mut Self, LimitError> {
        Self::check_key(range.start)?;
        range.end.key().map(Self::check_key).transpose()?;
        if range.is_empty() {
            return Err(LimitError::EmptyRange);
        }
        let start = range.start;
        let end = range.end.encoded();
        self.check_room(start.len() + end.len())?;
        self.ops.extend_from_slice(&[TAG_DELETE_RANGE, keyspace.0]);
        put_slice(&mut self.ops, start);
        put_slice(&mut self.ops, end);
        self.count += 1;
        self.ranges = true;
        Ok(self)
    }

    /// Appends the encoded batch.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.count as u64);
        out.extend_from_slice(&self.ops);
    }

    /// Appends the encoded body, with the operations of `more` after those of this batch.
    pub(crate) fn encode_with(&self, more: &Self, out: &mut Vec<u8>) {
        put_varint(out, (self.count + more.count) as u64);
        out.extend_from_slice(&self.ops);
        out.extend_from_slice(&more.ops);
    }

    /// The operations in order.
    pub fn iter(&self) -> impl Iterator<Item = Op<'_>> {
        raw_ops(&self.ops)
    }

    /// Returns a batch with only the operations that `keep` accepts.
    ///
    /// # Errors
    /// That of `keep`.
    pub fn filtered(&self, mut keep: impl FnMut(&Op<'_>) -> crate::Result<bool>) -> crate::Result<Self> {
        let mut kept = Self::new();
        for op in self.iter() {
            if !keep(&op)? {
                continue;
            }
            match op {
                Op::Put { keyspace, key, envelope } => kept.put_with(keyspace, key, &Value::decode(envelope)?)?,
                Op::Delete { keyspace, key } => kept.delete_in(keyspace, key)?,
                Op::DeleteRange { keyspace, range } => kept.delete_range_in(keyspace, range)?,
            };
        }
        Ok(kept)
    }

    /// The encoded operations; decode them with [`raw_ops`].
    pub(crate) fn raw(&self) -> &[u8] {
        &self.ops
    }

    /// Returns the operations that were added since [`Batch::raw`] had this length.
    pub(crate) fn after(&self, bytes: usize) -> Self {
        let ops = self.ops.get(bytes..).unwrap_or_default();
        let ranges = raw_ops(ops).any(|op| matches!(op, Op::DeleteRange { .. }));
        Self { ops: ops.to_vec(), count: raw_ops(ops).count(), ranges }
    }

    pub(crate) const fn deletes_ranges(&self) -> bool {
        self.ranges
    }

    /// Whether the batch changes keys that clients can see.
    pub(crate) fn changes_user_keys(&self) -> bool {
        self.iter().any(|op| {
            let (Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. }) = op;
            keyspace == Keyspace::USER
        })
    }

    /// Whether the batch adds data of a client. In a batch with deletes, keys without data outside of [`Keyspace::USER`]
    /// do not count, because they may describe the deletes.
    pub(crate) fn adds_data(&self) -> bool {
        let deletes = self.iter().any(|op| !matches!(op, Op::Put { .. }));
        self.iter().any(|op| match op {
            Op::Put { keyspace: Keyspace::SYSTEM, .. } | Op::Delete { .. } | Op::DeleteRange { .. } => false,
            Op::Put { keyspace: Keyspace::USER, .. } => true,
            Op::Put { envelope, .. } => !(deletes && Value::decode(envelope).is_ok_and(|value| value.data.is_empty())),
        })
    }

    /// Decodes and validates a batch.
    ///
    /// # Errors
    /// `Malformed` if it violates the format or a limit.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let mut ranges = false;
        let CheckedOps { ops, count } = check(body, |op| ranges |= matches!(op, Op::DeleteRange { .. }))?;
        Ok(Self { ops: ops.to_vec(), count, ranges })
    }
}

/// The encoded operations of a valid batch, and their number.
pub(crate) struct CheckedOps<'a> {
    pub(crate) ops: &'a [u8],
    pub(crate) count: usize,
}

/// Iterates over encoded operations that are known to be valid: from a [`Batch`], or after [`check`].
pub(crate) fn raw_ops(raw: &[u8]) -> impl Iterator<Item = Op<'_>> {
    let mut c = Cursor::new(raw);
    std::iter::from_fn(move || if c.is_empty() { None } else { decode_op(&mut c).ok() })
}

/// Validates an encoded batch without copying it, and passes each operation to `see`. Returns the encoded operations
/// and their number.
///
/// # Errors
/// `Malformed` if it violates the format or a limit.
pub(crate) fn check<'a>(body: &'a [u8], mut see: impl FnMut(Op<'a>)) -> Result<CheckedOps<'a>, Malformed> {
    let mut c = Cursor::new(body);
    let count = usize::try_from(c.varint()?).map_err(|_| Malformed("operation count over bound"))?;
    // One more for the result of an exactly-once write.
    if count > BATCH_OPS_MAX + 1 || body.len() > BATCH_BYTES_MAX {
        return Err(Malformed("batch over its limits"));
    }
    let mut ops = c;
    for _ in 0..count {
        let op = decode_op(&mut c)?;
        if let Op::Put { envelope, .. } = op {
            Value::decode(envelope)?;
        }
        see(op);
    }
    c.finish()?;
    Ok(CheckedOps { ops: ops.take_rest(), count })
}

/// Iterates over an encoded batch without copying it. Use this only for batches that were validated before, or whose
/// record has a valid checksum. Iteration ends after an error.
pub fn ops(body: &[u8]) -> impl Iterator<Item = Result<Op<'_>, Malformed>> {
    let mut c = Cursor::new(body);
    let mut left = c.varint().unwrap_or(0);
    std::iter::from_fn(move || {
        if left == 0 {
            return None;
        }
        let op = decode_op(&mut c);
        left = if op.is_ok() { left - 1 } else { 0 };
        Some(op)
    })
}

fn decode_op<'a>(c: &mut Cursor<'a>) -> Result<Op<'a>, Malformed> {
    let tag = c.u8()?;
    let keyspace = Keyspace(c.u8()?);
    let key = c.slice(KEY_BYTES_MAX)?;
    match tag {
        TAG_PUT => Ok(Op::Put { keyspace, key, envelope: c.slice(VALUE_BYTES_MAX + 8192)? }),
        TAG_DELETE => Ok(Op::Delete { keyspace, key }),
        TAG_DELETE_RANGE => {
            let range = KeyRange::decode(key, c.slice(KEY_BYTES_MAX)?);
            if range.is_empty() {
                return Err(Malformed("empty range"));
            }
            Ok(Op::DeleteRange { keyspace, range })
        }
        _ => Err(Malformed("unknown operation")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn limits_are_named_and_leave_the_batch_unchanged() {
        let mut b = Batch::new();
        assert_eq!(b.put(&vec![0; KEY_BYTES_MAX + 1], b"").err(), Some(LimitError::Key(KEY_BYTES_MAX + 1)));
        assert_eq!(b.put(b"k", &vec![0; VALUE_BYTES_MAX + 1]).err(), Some(LimitError::Value(VALUE_BYTES_MAX + 1)));
        // Reads reject this length, so writes must do the same.
        let metadata = vec![0; METADATA_BYTES_MAX + 1];
        let value = Value { expiry: None, metadata: &metadata, data: b"" };
        let refused = b.put_with(Keyspace::USER, b"k", &value).err();
        assert_eq!(refused, Some(LimitError::Metadata(METADATA_BYTES_MAX + 1)));
        assert_eq!(b.delete_range(b"b", b"b").err(), Some(LimitError::EmptyRange));
        assert!(b.is_empty());
        assert!(b.put(&vec![0; KEY_BYTES_MAX], &vec![0; VALUE_BYTES_MAX]).is_ok());
        assert!(matches!(b.put(b"k", &vec![0; VALUE_BYTES_MAX]).err(), Some(LimitError::Bytes(_))));
        assert_eq!(b.len(), 1);
    }

    fn bytes(most: usize) -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(any::<u8>(), 0..most)
    }

    proptest! {
        #[test]
        fn decode_accepts_what_encode_wrote(ops in proptest::collection::vec((0u8..3, any::<u8>(), bytes(20), bytes(40)), 0..20)) {
            let mut b = Batch::new();
            for (kind, space, k, v) in &ops {
                let space = Keyspace(*space);
                let _ = match kind {
                    0 => b.put_with(space, k, &Value::plain(v)),
                    1 => b.delete_in(space, k),
                    _ => b.delete_range_in(space, KeyRange::decode(k, v)),
                };
            }
            let mut out = Vec::new();
            b.encode(&mut out);
            let back = Batch::decode(&out).unwrap();
            prop_assert_eq!(back.iter().count(), b.len());
            prop_assert_eq!(&back, &b);
        }

        #[test]
        fn arbitrary_bytes_never_panic_and_re_encode_to_themselves(bytes: Vec<u8>) {
            if let Ok(b) = Batch::decode(&bytes) {
                let mut out = Vec::new();
                b.encode(&mut out);
                prop_assert_eq!(&out, &bytes);
            }
            let _ = ops(&bytes).count();
        }
    }
}
