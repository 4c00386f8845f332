//! Reads data blocks.
//!
//! All keys of a block share a prefix. The first eight bytes after it, the *heads*, are in an array, so that a search
//! reads few cache lines. It only compares whole keys if their heads are equal.
//!
//! ```text
//! flags      u8: bit 0 is set if offsets are u32 instead of u16
//! prefix     varint length + bytes: the common prefix of all keys
//! base LSN   varint: the lowest LSN in the block
//! count      varint
//! heads      u64 LE per entry: the next eight bytes of the key as a big-endian number, padded with
//!            zeros
//! offsets    u16 or u32 LE per entry, from the start of the first entry
//! entries    length of the key after the prefix (varint) | its bytes after the head |
//!            LSN - base varint | kind u8 | envelope (only for puts, up to the end of the entry)
//! ```

use std::cmp::Ordering;
use std::hint::black_box;
use std::ops::Range;

use crate::codec::{Cursor, Malformed};
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsn::Lsn;

use super::{CACHE_LINE, last_buffer};

pub(super) const KIND_PUT: u8 = 1;
pub(super) const KIND_DELETE: u8 = 2;
/// Flag: offsets have four bytes.
pub(super) const WIDE: u8 = 1;
/// Number of key bytes in a head.
pub(super) const HEAD: usize = 8;
/// Maximum length of a key with its keyspace byte.
pub(super) const INTERNAL_KEY_MAX: usize = KEY_BYTES_MAX + 1;
const ENVELOPE_MAX: usize = VALUE_BYTES_MAX + 8192;
/// A processor loads only about this much at once, in bytes.
const PREFETCH_BYTES: usize = 10 * CACHE_LINE;

/// Returns the first eight bytes as a big-endian number, padded with zeros.
#[inline]
pub(crate) fn head_of(tail: &[u8]) -> u64 {
    if let Some(head) = tail.first_chunk::<HEAD>() {
        return u64::from_be_bytes(*head);
    }
    // A copy into an array would stall the processor, which reads back at once what it has written in pieces.
    tail.iter().enumerate().fold(0, |head, (n, byte)| head | u64::from(*byte) << (56 - 8 * n))
}

#[derive(Debug)]
pub(crate) struct Block {
    raw: Vec<u8>,
    prefix: Range<usize>,
    base: u64,
    /// Start of the heads. Offsets and entries follow.
    heads: usize,
    offsets: usize,
    entries: usize,
    count: usize,
    wide: bool,
}

#[derive(Clone, Debug)]
pub(super) struct BlockEntry<'a> {
    head: u64,
    /// Length of the key after the block's prefix.
    tail_len: usize,
    /// The key after prefix and head.
    rest: &'a [u8],
    pub(super) lsn: Lsn,
    /// Range of the envelope within the block; `None` for a delete.
    pub(super) value: Option<Range<usize>>,
}

impl BlockEntry<'_> {
    /// Appends the key without the block's prefix.
    #[inline]
    pub(super) fn put_tail(&self, out: &mut Vec<u8>) {
        // A copy of a fixed length needs no call of `memcpy`.
        let len = out.len() + self.tail_len;
        out.extend_from_slice(&self.head.to_be_bytes());
        if self.rest.is_empty() { out.truncate(len) } else { out.extend_from_slice(self.rest) }
    }

    /// Compares the key with another one. `tail` is the other key without the block's prefix, and `head` is its head.
    fn cmp_tail(&self, tail: &[u8], head: u64) -> Ordering {
        self.head.cmp(&head).then_with(|| {
            // If the heads are equal and one of the keys ends within them, the shorter key is the lower one.
            let rest = tail.get(HEAD..).unwrap_or_default();
            if rest.is_empty() || self.rest.is_empty() { self.tail_len.cmp(&tail.len()) } else { self.rest.cmp(rest) }
        })
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        last_buffer::put_back(std::mem::take(&mut self.raw));
    }
}

/// The result of [`Block::search`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Searched {
    /// The index of the entry, or the number of entries if there is none.
    pub(super) slot: usize,
    /// Whether the entry has the key. It is then the newest version at or below the LSN.
    pub(super) found: bool,
}

impl Block {
    pub(super) fn decode(raw: Vec<u8>) -> Result<Self, Malformed> {
        let mut c = Cursor::new(&raw);
        let flags = c.u8()?;
        if flags & !WIDE != 0 {
            return Err(Malformed("unknown data block format"));
        }
        let wide = flags & WIDE != 0;
        let prefix_len = c.slice(INTERNAL_KEY_MAX)?.len();
        let prefix_end = raw.len() - c.remaining();
        let base = c.varint()?;
        let count = usize::try_from(c.varint()?).map_err(|_| Malformed("entry count too large"))?;
        let heads = raw.len() - c.remaining();
        let arrays = count.checked_mul(HEAD + if wide { 4 } else { 2 }).ok_or(Malformed("entry count too large"))?;
        let entries =
            heads.checked_add(arrays).filter(|end| *end <= raw.len()).ok_or(Malformed("incomplete data block"))?;
        let offsets = heads + count * HEAD;
        Ok(Self { prefix: prefix_end - prefix_len..prefix_end, base, heads, offsets, entries, count, wide, raw })
    }

    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// Returns the memory that the block uses, in bytes.
    pub(super) fn weight(&self) -> u64 {
        (self.raw.capacity() + size_of::<Self>() + 16) as u64
    }

    pub(super) fn prefix(&self) -> &[u8] {
        self.raw.get(self.prefix.clone()).unwrap_or_default()
    }

    /// Returns a value whose range an entry of this block contains.
    pub(super) fn value(&self, at: &Range<usize>) -> &[u8] {
        self.raw.get(at.clone()).unwrap_or_default()
    }

    fn heads(&self) -> &[[u8; HEAD]] {
        self.raw.get(self.heads..self.offsets).unwrap_or_default().as_chunks().0
    }

    /// Returns where an entry starts in the block. For `index == count`, returns the end of the last entry.
    #[inline]
    fn offset(&self, index: usize) -> Result<usize, Malformed> {
        if index == self.count {
            return Ok(self.raw.len());
        }
        let array = self.raw.get(self.offsets..self.entries).unwrap_or_default();
        let at = if self.wide {
            array.as_chunks::<4>().0.get(index).map(|o| u32::from_le_bytes(*o) as usize)
        } else {
            array.as_chunks::<2>().0.get(index).map(|o| usize::from(u16::from_le_bytes(*o)))
        };
        at.map(|at| self.entries + at).ok_or(Malformed("entry index out of range"))
    }

    #[inline(always)]
    pub(super) fn entry(&self, index: usize) -> Result<BlockEntry<'_>, Malformed> {
        let head = self.heads().get(index).ok_or(Malformed("entry index out of range"))?;
        let from = self.offset(index)?;
        let to = self.offset(index + 1)?;
        let bytes = self.raw.get(from..to).filter(|_| from >= self.entries);
        let mut c = Cursor::new(bytes.ok_or(Malformed("entry offset out of range"))?);
        let tail_len = usize::try_from(c.varint()?).unwrap_or(usize::MAX);
        if tail_len > INTERNAL_KEY_MAX - self.prefix.len() {
            return Err(Malformed("key too long"));
        }
        let rest = c.bytes(tail_len.saturating_sub(HEAD))?;
        let lsn = Lsn(self.base.checked_add(c.varint()?).ok_or(Malformed("LSN too large"))?);
        let value = match c.u8()? {
            KIND_PUT if c.remaining() <= ENVELOPE_MAX => Some(to - c.remaining()..to),
            KIND_PUT => return Err(Malformed("value too long")),
            KIND_DELETE => {
                c.finish()?;
                None
            }
            _ => return Err(Malformed("unknown entry kind")),
        };
        Ok(BlockEntry { head: u64::from_le_bytes(*head), tail_len, rest, lsn, value })
    }

    /// Brings the prefix, the heads and the offsets into the processor's cache. These cache misses overlap, while a search would wait
    /// for one after the other.
    fn prefetch_arrays(&self) {
        let arrays = self.raw.get(..self.entries.min(PREFETCH_BYTES)).unwrap_or_default();
        black_box(arrays.iter().step_by(CACHE_LINE).chain(arrays.last()).fold(0, |sum, byte| sum ^ byte));
    }

    /// Returns the index of the first entry whose key is not below `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> Result<usize, Malformed> {
        self.search(key, Lsn::MAX).map(|searched| searched.slot)
    }

    /// Finds the first entry at or after `(key, lsn)`, in the order of the block.
    pub(super) fn search(&self, key: &[u8], lsn: Lsn) -> Result<Searched, Malformed> {
        self.prefetch_arrays();
        let prefix = self.prefix();
        let (start, tail) = key.split_at_checked(prefix.len()).unwrap_or((key, &[]));
        match start.cmp(prefix) {
            Ordering::Less => return Ok(Searched { slot: 0, found: false }),
            Ordering::Greater => return Ok(Searched { slot: self.count, found: false }),
            Ordering::Equal => {}
        }
        let head = head_of(tail);
        let heads = self.heads();
        let low = heads.partition_point(|h| u64::from_le_bytes(*h) < head);
        let ties = heads.get(low..).unwrap_or_default();
        let high = low + tied(ties, head);
        let mut from = low;
        let mut to = high;
        let mut found = false;
        while from < to {
            let mid = from + (to - from) / 2;
            let entry = self.entry(mid)?;
            match entry.cmp_tail(tail, head).then_with(|| lsn.cmp(&entry.lsn)) {
                Ordering::Less => from = mid + 1,
                _ => {
                    to = mid;
                    found = entry.cmp_tail(tail, head).is_eq();
                }
            }
        }
        // `found` belongs to the entry at `from`, because that is the last entry that `to` was set to.
        Ok(Searched { slot: from, found })
    }
}

/// Returns how many of the first heads equal `head`. Usually there is only one.
fn tied(heads: &[[u8; HEAD]], head: u64) -> usize {
    let equal = |h: &[u8; HEAD]| u64::from_le_bytes(*h) == head;
    match heads.get(1) {
        Some(second) if equal(second) => heads.partition_point(equal),
        _ => usize::from(heads.first().is_some_and(equal)),
    }
}
