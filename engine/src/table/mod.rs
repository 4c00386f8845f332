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

use crate::batch::Keyspace;
use crate::codec::Malformed;
use crate::lsn::Lsn;
use crate::{KeyBound, KeyRange};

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

/// The place of an entry in the order of a table or a memtable.
#[derive(Debug, Default)]
pub(crate) struct KeyVersion {
    pub(crate) key: Vec<u8>,
    pub(crate) lsn: Lsn,
}

/// The lowest and the highest of some values. Unlike a range, it includes both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span<T> {
    /// The lowest value.
    pub first: T,
    /// The highest value.
    pub last: T,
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

/// Deletes all versions of some keys that are older than `lsn`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeDelete<K = Vec<u8>> {
    /// These keys start with their keyspace byte.
    pub(crate) keys: KeyRange<K>,
    pub(crate) lsn: Lsn,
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

/// Returns a range of one keyspace, with the keyspace byte in front of its keys.
pub(crate) fn internal_range(keyspace: Keyspace, range: KeyRange<&[u8]>) -> KeyRange {
    let start = internal_key(keyspace, range.start);
    let end = match range.end {
        KeyBound::Key(end) => KeyBound::Key(internal_key(keyspace, end)),
        // A keyspace ends where the next one starts.
        KeyBound::End => keyspace.0.checked_add(1).map_or(KeyBound::End, |next| KeyBound::Key(vec![next])),
    };
    KeyRange { start, end }
}

/// Like [`internal_range`], for all keys with a prefix.
pub(crate) fn internal_prefix(keyspace: Keyspace, prefix: &[u8]) -> KeyRange {
    KeyRange::from_prefix(internal_key(keyspace, prefix))
}
