//! Table files: immutable sorted files, and how they are built, read and verified.
//!
//! ```text
//! data blocks          entries, sorted by keyspace byte and key (ascending), then LSN (descending)
//! range-delete section
//! times section        LSN and commit timestamp of the records that the table was made from
//! filter section
//! index section        separator key and length of each data block
//! properties block
//! footer               48 bytes, see `format::Footer`
//! ```
//! A section consists of blocks of one kind, whose contents are concatenated. Checksums cover every byte of a file, and
//! each depends on the table's id and the offset. This module does not know which tables belong to a tree.

use std::ops::Range;
use std::sync::Arc;

use crate::KeyBound;
use crate::batch::Keyspace;
use crate::codec::Malformed;
use crate::lsn::Lsn;

use block::Block;
use superseded::SupersededVersion;

mod admission;
pub(crate) mod block;
mod block_builder;
pub(crate) mod budget;
pub(crate) mod builder;
pub(crate) mod cache;
mod cache_key;
mod compressor;
pub(crate) mod cursor;
#[cfg(feature = "sim")]
mod decoders;
mod extents;
pub(crate) mod filter;
pub(crate) mod format;
mod index;
pub(crate) mod inspect;
pub(crate) mod large_reads;
mod last_buffer;
mod meta_cache;
pub(crate) mod read_ahead;
pub(crate) mod reader;
mod sample;
pub(crate) mod superseded;
mod tally;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod times;
pub(crate) mod transaction_reads;
pub(crate) mod verify;

pub(crate) use block::head_of;
pub use budget::{NotInMemory, Overrun, ReadBudget, from_memory, within_steps};
#[cfg(feature = "sim")]
pub(crate) use decoders::decoders;
pub use extents::{Extents, extents_for_prefix};
pub use large_reads::LargeReads;
pub(crate) use sample::KeySample;
pub(crate) use tally::GetCounts;
pub use transaction_reads::Prefetch;
pub use verify::verify_table;

/// A table file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TableFile {
    /// Random id, which is also stored in the file.
    pub id: u128,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// BLAKE3 hash of the whole file. Backup repositories name the file after it.
    pub blake3: [u8; 32],
    /// Number of entries, including deletes but not range deletes.
    pub entries: u64,
}

/// Returns the file name of a table.
#[must_use]
pub fn table_name(id: u128) -> String {
    format!("{id:032x}.table")
}

/// Parses the file name of a table. Returns `None` for any other name.
#[must_use]
pub fn parse_table_name(name: &str) -> Option<u128> {
    let hex = name.strip_suffix(".table")?;
    let id = u128::from_str_radix(hex, 16).ok()?;
    (table_name(id) == name).then_some(id)
}

/// One version of a key. `key` starts with the keyspace byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRef<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) lsn: Lsn,
    /// The envelope of a put; `None` for a delete.
    pub(crate) value: Option<&'a [u8]>,
}

/// The keys in `low..high`. An empty `high` means that there is no upper bound.
#[derive(Debug, Default)]
pub(crate) struct KeyBounds {
    pub(crate) low: Vec<u8>,
    pub(crate) high: Vec<u8>,
}

impl KeyBounds {
    pub(crate) fn new(low: Vec<u8>, high: Vec<u8>) -> Arc<Self> {
        Arc::new(Self { low, high })
    }

    /// Returns bounds that include all keys.
    pub(crate) fn all() -> Arc<Self> {
        Arc::default()
    }

    /// Returns the keys that a cursor has left after a seek: those from `to` on, or in reverse those below it. Returns `None` if
    /// there are none. An empty `to` is beyond all keys.
    pub(crate) fn after_seek(&self, to: &[u8], reverse: bool) -> Option<Arc<Self>> {
        let (low, high) = if reverse { (&*self.low, to) } else { (to, &*self.high) };
        (!to.is_empty() && below_end(low, high)).then(|| Self::new(low.to_vec(), high.to_vec()))
    }
}

/// The lowest and the highest of some values. Unlike a range, it includes both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span<T> {
    pub(crate) first: T,
    pub(crate) last: T,
}

/// Size of a line in the processor's cache, in bytes.
pub(crate) const CACHE_LINE: usize = 64;

/// Number of versions of a key that a cursor steps over before it seeks to the next key.
pub(crate) const VERSIONS_BEFORE_SEEK: u64 = 8;

/// Returns the lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns whether a key with its keyspace byte belongs to the system keyspace.
pub(crate) fn is_system_key(key: &[u8]) -> bool {
    key.first() == Some(&Keyspace::SYSTEM.0)
}

/// A version found by a point read.
#[derive(Clone, Debug)]
pub(crate) struct FoundVersion {
    pub(crate) lsn: Lsn,
    value: FoundValue,
}

#[derive(Clone, Debug)]
enum FoundValue {
    Deleted,
    Copied(Vec<u8>),
    InBlock(Arc<Block>, Range<usize>),
}

impl FoundVersion {
    pub(crate) fn copied(lsn: Lsn, value: Option<&[u8]>) -> Self {
        Self { lsn, value: value.map_or(FoundValue::Deleted, |v| FoundValue::Copied(v.to_vec())) }
    }

    fn in_block(lsn: Lsn, block: Arc<Block>, value: Option<Range<usize>>) -> Self {
        Self { lsn, value: value.map_or(FoundValue::Deleted, |at| FoundValue::InBlock(block, at)) }
    }

    /// Interprets the value as that of a history table. Returns `None` if a read at `lsn` does not see this version.
    fn not_superseded(mut self, lsn: Lsn) -> Result<Option<Self>, Malformed> {
        let Some(bytes) = self.value() else { return Err(Malformed("superseded version without a value")) };
        let s = SupersededVersion::decode(bytes)?;
        self.value = match self.value {
            FoundValue::InBlock(block, at) if s.put => FoundValue::InBlock(block, at.start + s.envelope_at..at.end),
            FoundValue::Copied(bytes) if s.put => {
                FoundValue::Copied(bytes.get(s.envelope_at..).unwrap_or_default().into())
            }
            _ => FoundValue::Deleted,
        };
        Ok((s.by > lsn).then_some(self))
    }

    /// The envelope of a put; `None` for a delete.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        match &self.value {
            FoundValue::Deleted => None,
            FoundValue::Copied(v) => Some(v),
            FoundValue::InBlock(block, at) => Some(block.value(at)),
        }
    }
}

/// Deletes the keys in `start..end` with all versions older than `lsn`. Both bounds start with the keyspace byte. An
/// empty `end` means that there is no upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeDelete {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Vec<u8>,
    pub(crate) lsn: Lsn,
}

impl RangeDelete {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && below_end(key, &self.end)
    }
}

/// Whether `key` is below the exclusive bound `end`. An empty bound is above every key.
pub(crate) fn below_end(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Returns the first sixteen bytes of a key as a number, padded with zeros. A higher key never has a lower number.
pub(crate) fn key_head(key: &[u8]) -> u128 {
    let head = key.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 16];
        padded.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
        padded
    });
    u128::from_be_bytes(head)
}

/// Length of the longest key, with its keyspace byte, that [`InternalKey`] stores without an allocation.
const SHORT_KEY: usize = 64;

/// A key with its keyspace byte in front. Keys of common length need no allocation.
#[derive(Debug)]
pub(crate) enum InternalKey {
    Short([u8; SHORT_KEY], usize),
    Long(Vec<u8>),
}

impl InternalKey {
    pub(crate) fn new(keyspace: Keyspace, key: &[u8]) -> Self {
        let mut short = [0; SHORT_KEY];
        let len = key.len() + 1;
        match short.get_mut(..len).and_then(<[u8]>::split_first_mut) {
            Some((first, rest)) => {
                *first = keyspace.0;
                rest.copy_from_slice(key);
                Self::Short(short, len)
            }
            None => Self::Long(internal_key(keyspace, key)),
        }
    }
}

impl std::ops::Deref for InternalKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes, len) => bytes.get(..*len).unwrap_or_default(),
            Self::Long(bytes) => bytes,
        }
    }
}

/// Returns the key with its keyspace byte in front.
pub(crate) fn internal_key(keyspace: Keyspace, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 1);
    out.push(keyspace.0);
    out.extend_from_slice(key);
    out
}

/// Returns the exclusive upper bound of a range.
pub(crate) fn internal_end(keyspace: Keyspace, end: KeyBound<&[u8]>) -> Vec<u8> {
    if let KeyBound::Key(end) = end {
        return internal_key(keyspace, end);
    }
    keyspace.0.checked_add(1).map(|next| vec![next]).unwrap_or_default()
}

/// Returns the exclusive upper bound of all keys with this prefix.
pub(crate) fn internal_prefix_end(keyspace: Keyspace, prefix: &[u8]) -> Vec<u8> {
    // The bound of `a ff ff` is `b`. If the prefix is empty or has only `ff` bytes, the bound is the end of the
    // keyspace.
    let Some(at) = prefix.iter().rposition(|byte| *byte < u8::MAX) else {
        return internal_end(keyspace, KeyBound::End);
    };
    let mut end = internal_key(keyspace, prefix.get(..=at).unwrap_or(prefix));
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}
