//! The index of a table: finds the data block that contains a key.
//!
//! Between two blocks there is a separator, a short key that is not below the last key of the first block. It is below
//! the first key of the second block, unless both contain versions of the same key. The section has `separator (varint
//! length + bytes) | block length varint` for each block.
//!
//! In memory, all separators share a prefix, and arrays contain the next eight bytes of each, their *heads*. Groups of
//! 32 heads form a search tree: `group_ends` has the last head of each group, and `far_ends` has the last one of each
//! group of `group_ends`. A search compares all heads of a group, because the processor then loads their cache lines in
//! parallel. A binary search would wait for one after the other.

use std::cmp::Ordering;

use crate::KeyBound;
use crate::codec::{Cursor, Malformed, put_slice, put_varint};

use super::Span;
use super::block::{HEAD, INTERNAL_KEY_MAX, head_of};
use super::format::{BlockHandle, FRAME_BYTES, RAW_BYTES_MAX};

/// Number of heads in a group. They fill four cache lines.
const GROUP: usize = 32;

/// Encodes an index while the blocks are written.
#[derive(Debug, Default)]
pub(super) struct IndexBuilder {
    bytes: Vec<u8>,
    /// The last finished block. Its separator depends on the first key of the next block.
    open: Option<FinishedBlock>,
}

#[derive(Debug)]
struct FinishedBlock {
    last_key: Vec<u8>,
    len: u64,
}

impl IndexBuilder {
    /// Sets the first key of the next block.
    pub(super) fn next_starts(&mut self, first: &[u8]) {
        if let Some(FinishedBlock { last_key, len }) = self.open.take() {
            self.put(separator(&last_key, first), len);
        }
    }

    pub(super) fn finished(&mut self, last: &[u8], len: u64) {
        self.open = Some(FinishedBlock { last_key: last.to_vec(), len });
    }

    pub(super) fn finish(&mut self) -> Vec<u8> {
        if let Some(FinishedBlock { last_key, len }) = self.open.take() {
            self.put(&last_key, len);
        }
        std::mem::take(&mut self.bytes)
    }

    fn put(&mut self, separator: &[u8], len: u64) {
        put_slice(&mut self.bytes, separator);
        put_varint(&mut self.bytes, len);
    }
}

/// Returns a short key that is not below `last` and not above `next`: a prefix of `next` if possible, otherwise `last`.
fn separator<'a>(last: &'a [u8], next: &'a [u8]) -> &'a [u8] {
    let shared = last.iter().zip(next).take_while(|(a, b)| a == b).count();
    // `next` is above `last`, so it either has a higher byte after their common prefix, or `last` ends there.
    match next.get(..=shared) {
        Some(short) if short < next && short.len() < last.len() => short,
        _ => last,
    }
}

/// Start offsets of all blocks, and the end of the last one.
#[derive(Debug)]
enum Offsets {
    Narrow(Vec<u32>),
    Wide(Vec<u64>),
}

impl Offsets {
    fn of(offsets: Vec<u64>) -> Self {
        let narrow: Result<Vec<u32>, _> = offsets.iter().map(|o| u32::try_from(*o)).collect();
        narrow.map_or(Self::Wide(offsets), Self::Narrow)
    }

    fn get(&self, at: usize) -> Option<u64> {
        match self {
            Self::Narrow(offsets) => offsets.get(at).map(|o| u64::from(*o)),
            Self::Wide(offsets) => offsets.get(at).copied(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Index {
    shared: Vec<u8>,
    heads: Vec<u64>,
    /// The last head of each full group, and of each full group of those.
    group_ends: Vec<u64>,
    far_ends: Vec<u64>,
    /// Number of bytes of each head that belong to the separator and not to the padding.
    head_lens: Vec<u8>,
    /// The bytes of all separators after their heads, and the end of each in `rests`. Both are empty if no separator is
    /// that long.
    rests: Vec<u8>,
    rest_ends: Vec<u32>,
    offsets: Offsets,
}

impl Index {
    /// The memory for each block if separators differ within eight bytes. Longer ones need more.
    pub(super) const BYTES_PER_BLOCK: u64 = 13;

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let Span { first, last } = ends_of(bytes)?;
        let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        let mut c = Cursor::new(bytes);
        let mut offset = 0u64;
        let mut before = None;
        let mut heads = Vec::new();
        let mut head_lens = Vec::new();
        let mut offsets = vec![0];
        let mut rests = Vec::new();
        let mut rest_ends = Vec::new();
        while !c.is_empty() {
            let separator = c.slice(INTERNAL_KEY_MAX)?;
            if before.is_some_and(|b| separator < b) {
                return Err(Malformed("index is not sorted"));
            }
            before = Some(separator);
            let len = c.varint()?;
            if len > (RAW_BYTES_MAX + FRAME_BYTES) as u64 {
                return Err(Malformed("block too long"));
            }
            offset = offset.checked_add(len).ok_or(Malformed("block offset too large"))?;
            // Separators are sorted, so all of them start with the common prefix of the first and the last one.
            let tail = separator.get(shared..).ok_or(Malformed("index is not sorted"))?;
            heads.push(head_of(tail));
            head_lens.push(tail.len().min(HEAD) as u8);
            rests.extend_from_slice(tail.get(HEAD..).unwrap_or_default());
            rest_ends.push(u32::try_from(rests.len()).map_err(|_| Malformed("index too large"))?);
            offsets.push(offset);
        }
        if rests.is_empty() {
            rest_ends.clear();
        }
        heads.shrink_to_fit();
        head_lens.shrink_to_fit();
        rests.shrink_to_fit();
        rest_ends.shrink_to_fit();
        let shared = first.get(..shared).unwrap_or_default().to_vec();
        let offsets = Offsets::of(offsets);
        let ends_of_groups = |h: &[u64]| h.as_chunks::<GROUP>().0.iter().map(|[.., last]| *last).collect::<Vec<_>>();
        let group_ends = ends_of_groups(&heads);
        let far_ends = ends_of_groups(&group_ends);
        Ok(Self { shared, heads, group_ends, far_ends, head_lens, rests, rest_ends, offsets })
    }

    /// Returns the memory that the index uses, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        let offsets = match &self.offsets {
            Offsets::Narrow(offsets) => offsets.capacity() * 4,
            Offsets::Wide(offsets) => offsets.capacity() * 8,
        };
        let ends = self.group_ends.capacity() + self.far_ends.capacity();
        let words = (self.heads.capacity() + ends) * 8 + self.rest_ends.capacity() * 4;
        let bytes = self.shared.capacity() + self.head_lens.capacity() + self.rests.capacity();
        (size_of::<Self>() + offsets + words + bytes) as u64
    }

    /// Returns the number of data blocks.
    pub(super) const fn len(&self) -> usize {
        self.heads.len()
    }

    /// Returns the separator after a block, without the common prefix.
    fn tail(&self, block: usize) -> Tail<'_> {
        let end_of = |i: usize| self.rest_ends.get(i).map_or(0, |e| *e as usize);
        let from = block.checked_sub(1).map_or(0, end_of);
        Tail {
            head: self.heads.get(block).copied().unwrap_or_default(),
            head_len: self.head_lens.get(block).copied().unwrap_or_default(),
            rest: self.rests.get(from..end_of(block)).unwrap_or_default(),
        }
    }

    /// Returns the separator after a block. No key of the block is above it.
    pub(super) fn separator(&self, block: usize) -> Vec<u8> {
        let tail = self.tail(block);
        let head = tail.head.to_be_bytes();
        [&self.shared, head.get(..usize::from(tail.head_len)).unwrap_or(&head), tail.rest].concat()
    }

    /// Whether the separator after `block` is at or above `key`. If not, the block cannot contain the key.
    pub(super) fn reaches(&self, block: usize, key: &[u8]) -> bool {
        let (order, tail) = self.compare_start(key);
        order.then_with(|| Tail::of(tail).cmp(&self.tail(block))).is_le()
    }

    /// Compares the start of a key with the common prefix. Also returns the rest of the key.
    fn compare_start<'a>(&self, key: &'a [u8]) -> (Ordering, &'a [u8]) {
        // It is empty in a table with several keyspaces. With AVX-512, `memcmp` is very slow for the address of an empty vector.
        if self.shared.is_empty() {
            return (Ordering::Equal, key);
        }
        let (start, tail) = key.split_at_checked(self.shared.len()).unwrap_or((key, &[]));
        (start.cmp(&self.shared), tail)
    }

    /// Returns the location of a block.
    pub(super) fn place(&self, block: usize) -> Option<BlockHandle> {
        let from = self.offsets.get(block)?;
        let to = self.offsets.get(block + 1)?;
        Some(BlockHandle { offset: from, len: to - from })
    }

    /// As [`Index::find`], for the end of a range.
    pub(super) fn find_bound(&self, end: KeyBound<&[u8]>) -> usize {
        end.key().map_or(self.len(), |end| self.find(end))
    }

    /// Returns the first block that may contain `key` or a higher key, or `len()` if there is none.
    pub(super) fn find(&self, key: &[u8]) -> usize {
        let (order, tail) = self.compare_start(key);
        match order {
            Ordering::Less => return 0,
            Ordering::Greater => return self.len(),
            Ordering::Equal => {}
        }
        let tail = Tail::of(tail);
        let far = self.far_ends.partition_point(|h| *h < tail.head) * GROUP;
        let group = (far + below_in_group(&self.group_ends, far, tail.head)) * GROUP;
        let mut from = group + below_in_group(&self.heads, group, tail.head);
        if self.heads.get(from) != Some(&tail.head) {
            return from;
        }
        let ties = self.heads.get(from..).unwrap_or_default();
        // Usually only one head is equal.
        let alone = ties.get(1) != Some(&tail.head);
        let mut to = from + if alone { 1 } else { ties.partition_point(|h| *h == tail.head) };
        while from < to {
            let mid = from + (to - from) / 2;
            if self.tail(mid) < tail {
                from = mid + 1;
            } else {
                to = mid;
            }
        }
        from
    }
}

/// Returns how many heads of the group that starts at `from` are below `head`.
fn below_in_group(sorted: &[u64], from: usize, head: u64) -> usize {
    let rest = sorted.get(from..).unwrap_or_default();
    rest.iter().take(GROUP).filter(|h| **h < head).count()
}

/// The end of a key, ordered like its bytes. If heads are equal, the one with fewer key bytes is lower, because the
/// others are padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Tail<'a> {
    head: u64,
    head_len: u8,
    rest: &'a [u8],
}

impl<'a> Tail<'a> {
    fn of(tail: &'a [u8]) -> Self {
        Self { head: head_of(tail), head_len: tail.len().min(HEAD) as u8, rest: tail.get(HEAD..).unwrap_or_default() }
    }
}

/// Returns the first and the last separator.
fn ends_of(bytes: &[u8]) -> Result<Span<&[u8]>, Malformed> {
    let mut c = Cursor::new(bytes);
    let mut first = None;
    let mut last = &[][..];
    while !c.is_empty() {
        last = c.slice(INTERNAL_KEY_MAX)?;
        first.get_or_insert(last);
        c.varint()?;
    }
    Ok(Span { first: first.unwrap_or_default(), last })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keys() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let key =
            prop_oneof![proptest::collection::vec(0u8..3, 0..12), "ab{0,9}[a-c]{0,12}".prop_map(String::into_bytes)];
        proptest::collection::btree_set(key, 1..120).prop_map(|s| s.into_iter().collect())
    }

    /// The index has several groups and long separators, so that no field is empty.
    #[test]
    fn the_size_of_an_index_includes_all_its_fields() {
        // With short blocks offsets have four bytes, with long ones eight.
        for len in [10, RAW_BYTES_MAX as u64] {
            let mut bytes = Vec::new();
            for n in 0..3 * GROUP * GROUP {
                put_slice(&mut bytes, format!("{n:06} and more than fits a head").as_bytes());
                put_varint(&mut bytes, len);
            }
            let index = Index::decode(&bytes).unwrap();
            let counted = index.bytes();
            // Destructure the index, so that a new field must be added here.
            let Index { shared, heads, group_ends, far_ends, head_lens, rests, rest_ends, offsets } = index;
            let offsets = match (&offsets, len == 10) {
                (Offsets::Narrow(o), true) => o.capacity() * 4,
                (Offsets::Wide(o), false) => o.capacity() * 8,
                (other, _) => panic!("{other:?}"),
            };
            let parts = [
                (shared.capacity(), 1),
                (heads.capacity(), 8),
                (group_ends.capacity(), 8),
                (far_ends.capacity(), 8),
                (head_lens.capacity(), 1),
                (rests.capacity(), 1),
                (rest_ends.capacity(), 4),
            ];
            assert!(parts.iter().all(|(capacity, _)| *capacity > 0), "{parts:?}");
            let all: usize = parts.iter().map(|(capacity, bytes)| capacity * bytes).sum();
            assert_eq!(counted, (size_of::<Index>() + offsets + all) as u64);
        }
    }

    proptest! {
        #[test]
        fn every_key_is_found_in_its_block(keys in keys(), cuts: u64, probes in keys()) {
            // Start a new block after the keys that `cuts` selects. Sometimes versions of one key are in both blocks.
            let mut blocks: Vec<Vec<&Vec<u8>>> = vec![Vec::new()];
            for (n, key) in keys.iter().enumerate() {
                blocks.last_mut().unwrap().push(key);
                if cuts >> (n % 64) & 1 == 1 && n + 1 < keys.len() {
                    blocks.push(if n % 3 == 0 { vec![key] } else { Vec::new() });
                }
            }
            blocks.retain(|b| !b.is_empty());
            let mut b = IndexBuilder::default();
            for block in &blocks {
                b.next_starts(block[0]);
                b.finished(block[block.len() - 1], 10);
            }
            let index = Index::decode(&b.finish()).unwrap();
            prop_assert_eq!(index.len(), blocks.len());
            for probe in keys.iter().chain(&probes) {
                let at = index.find(probe);
                let first = blocks.iter().position(|b| b[b.len() - 1] >= probe).unwrap_or(blocks.len());
                // If no block contains the key, the search may return the block before.
                let holds = blocks.get(first).is_some_and(|b| b.contains(&probe));
                prop_assert!(at == first || (!holds && at + 1 == first), "{:?}: {} not {}", probe, at, first);
                prop_assert_eq!(at, (0..index.len()).find(|i| index.reaches(*i, probe)).unwrap_or(index.len()));
                prop_assert_eq!(at, (0..index.len()).find(|i| index.separator(*i) >= *probe).unwrap_or(index.len()));
            }
            prop_assert_eq!(index.place(blocks.len() - 1).and_then(BlockHandle::end), Some(10 * blocks.len() as u64));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>, key: Vec<u8>) {
            if let Ok(index) = Index::decode(&bytes) {
                prop_assert!(index.find(&key) <= index.len());
            }
        }
    }
}
