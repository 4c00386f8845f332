//! Builds data blocks in the format of `block`.

use std::ops::Range;

use crate::codec::{put_slice, put_varint, varint_len};
use crate::lsn::Lsn;

use super::EntryRef;
use super::block::{HEAD, KIND_DELETE, KIND_PUT, WIDE, head_of};

/// Maximum size of an entry in bytes without key and value, approximately.
const ENTRY_OVERHEAD: usize = 24;
/// Maximum size of a buffer that is kept for the next block, in bytes.
pub(super) const KEPT_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
struct BufferedEntry {
    key: Range<usize>,
    value: Option<Range<usize>>,
    lsn: Lsn,
}

/// Builds one data block after another. It reuses its memory.
#[derive(Debug, Default)]
pub(super) struct BlockBuilder {
    bytes: Vec<u8>,
    entries: Vec<BufferedEntry>,
}

impl BlockBuilder {
    pub(super) fn push(&mut self, entry: EntryRef<'_>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(entry.key);
        let key_end = self.bytes.len();
        let value = entry.value.map(|v| {
            self.bytes.extend_from_slice(v);
            key_end..self.bytes.len()
        });
        self.entries.push(BufferedEntry { key: start..key_end, value, lsn: entry.lsn });
    }

    /// Returns the approximate size of the block in bytes, as if keys had no common prefix.
    pub(super) const fn size(&self) -> usize {
        self.bytes.len() + self.entries.len() * ENTRY_OVERHEAD
    }

    /// Returns how much an entry adds to [`BlockBuilder::size`].
    pub(super) fn size_of(entry: EntryRef<'_>) -> usize {
        entry.key.len() + entry.value.map_or(0, <[u8]>::len) + ENTRY_OVERHEAD
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn key(&self, entry: &BufferedEntry) -> &[u8] {
        self.bytes.get(entry.key.clone()).unwrap_or_default()
    }

    /// Returns the last added key, or an empty one.
    fn last_key(&self) -> &[u8] {
        self.entries.last().map(|e| self.key(e)).unwrap_or_default()
    }

    /// Appends the encoded block to `out`. Call [`BlockBuilder::clear`] before the next block.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let first = self.entries.first().map(|e| self.key(e)).unwrap_or_default();
        // Keys are sorted, so a prefix of the first and the last key is a prefix of all keys.
        let prefix = first.iter().zip(self.last_key()).take_while(|(a, b)| a == b).count();
        let base = self.entries.iter().map(|e| e.lsn.0).min().unwrap_or_default();
        let tail = |entry| self.key(entry).get(prefix..).unwrap_or_default();
        let len = |entry| {
            let tail = tail(entry).len();
            let BufferedEntry { value, lsn, .. } = entry;
            let key = varint_len(tail as u64) + tail.saturating_sub(HEAD);
            key + varint_len(lsn.0 - base) + 1 + value.as_ref().map_or(0, Range::len)
        };
        // No entry is longer than its share of `size`.
        let wide =
            self.size() > usize::from(u16::MAX) && self.entries.iter().map(len).sum::<usize>() > usize::from(u16::MAX);
        out.push(if wide { WIDE } else { 0 });
        put_slice(out, first.get(..prefix).unwrap_or_default());
        put_varint(out, base);
        put_varint(out, self.entries.len() as u64);
        for entry in &self.entries {
            out.extend_from_slice(&head_of(tail(entry)).to_le_bytes());
        }
        let offsets = out.len();
        out.resize(offsets + self.entries.len() * if wide { 4 } else { 2 }, 0);
        let first_entry = out.len();
        for (n, entry) in self.entries.iter().enumerate() {
            let start = out.len() - first_entry;
            if wide {
                out[offsets + 4 * n..][..4].copy_from_slice(&(start as u32).to_le_bytes());
            } else {
                out[offsets + 2 * n..][..2].copy_from_slice(&(start as u16).to_le_bytes());
            }
            put_varint(out, tail(entry).len() as u64);
            out.extend_from_slice(tail(entry).get(HEAD..).unwrap_or_default());
            put_varint(out, entry.lsn.0 - base);
            match &entry.value {
                Some(at) => {
                    out.push(KIND_PUT);
                    out.extend_from_slice(self.bytes.get(at.clone()).unwrap_or_default());
                }
                None => out.push(KIND_DELETE),
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::table::block::Block;

    type Version = (Vec<u8>, u64, Option<Vec<u8>>);

    fn build(entries: &[Version]) -> Block {
        let mut b = BlockBuilder::default();
        for (key, lsn, value) in entries {
            b.push(EntryRef { key, lsn: Lsn(*lsn), value: value.as_deref() });
        }
        let mut raw = Vec::new();
        b.write(&mut raw);
        assert_eq!(b.last_key(), entries.last().map_or(&[][..], |e| &e.0));
        b.clear();
        assert!(b.is_empty());
        Block::decode(raw).unwrap()
    }

    fn at(block: &Block, index: usize) -> Version {
        let e = block.entry(index).unwrap();
        let mut key = block.prefix().to_vec();
        e.put_tail(&mut key);
        (key, e.lsn.0, e.value.map(|v| block.value(&v).to_vec()))
    }

    /// Generates keys that share heads, end within them or end with zeros, some of them with several versions.
    fn versions() -> impl Strategy<Value = Vec<Version>> {
        let key = prop_oneof![
            proptest::collection::vec(0u8..3, 0..14),
            proptest::collection::vec(0u8..2, 7..10),
            "[a-b]{0,4}(http://x/){0,2}[a-c]{0,9}".prop_map(String::into_bytes),
        ];
        let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40));
        proptest::collection::btree_map((key, 1u64..6), value, 1..60).prop_map(|map| {
            let mut all: Vec<Version> = map.into_iter().map(|((k, l), v)| (k, l, v)).collect();
            all.sort_by(|a, b| (&a.0, b.1).cmp(&(&b.0, a.1)));
            all
        })
    }

    proptest! {
        #[test]
        fn entries_can_be_read_and_searched(entries in versions(), probes in versions()) {
            let block = build(&entries);
            prop_assert_eq!(block.len(), entries.len());
            prop_assert_eq!((0..block.len()).map(|i| at(&block, i)).collect::<Vec<_>>(), entries.clone());
            for (key, lsn, _) in entries.iter().chain(&probes) {
                let want = entries.partition_point(|(k, l, _)| (k, std::cmp::Reverse(l)) < (key, std::cmp::Reverse(lsn)));
                let found = entries.get(want).is_some_and(|(k, _, _)| k == key);
                prop_assert_eq!(block.search(key, Lsn(*lsn)), Ok(crate::table::block::Searched { slot: want, found }), "{:?} at {}", key, lsn);
                let lower = entries.partition_point(|(k, _, _)| k < key);
                prop_assert_eq!(block.lower_bound(key), Ok(lower));
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>, key: Vec<u8>) {
            if let Ok(b) = Block::decode(bytes) {
                let _ = b.search(&key, Lsn(3));
                let count = (0..b.len().min(100)).filter(|i| b.entry(*i).is_ok_and(|e| e.value.is_none_or(|v| b.value(&v).len() == v.len()))).count();
                prop_assert!(count <= 100);
            }
        }

        #[test]
        fn a_changed_byte_never_panics(entries in versions(), at: proptest::sample::Index, xor in 1u8.., key: Vec<u8>) {
            let mut b = BlockBuilder::default();
            entries.iter().for_each(|(key, lsn, value)| b.push(EntryRef { key, lsn: Lsn(*lsn), value: value.as_deref() }));
            let mut raw = Vec::new();
            b.write(&mut raw);
            let at = at.index(raw.len());
            raw[at] ^= xor;
            if let Ok(b) = Block::decode(raw) {
                let _ = b.search(&key, Lsn(3));
                prop_assert!((0..b.len()).filter(|i| b.entry(*i).is_ok()).count() <= b.len());
            }
        }
    }

    #[test]
    fn a_large_block_has_wide_offsets() {
        let entries: Vec<Version> = (0..40u8).map(|n| (vec![1, n], 7, Some(vec![n; 2_000]))).collect();
        let block = build(&entries);
        assert_eq!((0..40).map(|i| at(&block, i)).collect::<Vec<_>>(), entries);
    }
}
