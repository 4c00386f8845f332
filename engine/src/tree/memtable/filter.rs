//! The Bloom filter of a memtable, which is read without a lock.
//!
//! A filter has ten bits per key. Each key sets six bits in one cache line. If there are more keys than expected,
//! another filter of twice the size is added. Relaxed atomics are sufficient: a reader's view is created after the LSNs
//! of its records were published, and publishing orders the earlier writes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::table::filter::{FilterBit, probes};

const WORDS: usize = 8;
const BITS_PER_KEY: usize = 10;
/// Maximum number of filters. Each has twice the size of the previous one, so this is never reached.
const PARTS: usize = 24;
/// The first filter expects one key per this many bytes of the memtable, within the two limits below.
const ENTRY_BYTES: usize = 128;
const FIRST_KEYS_MIN: usize = WORDS * 64 / BITS_PER_KEY;
const FIRST_KEYS_MAX: usize = 1 << 20;

/// A cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Block([AtomicU64; WORDS]);

#[derive(Debug)]
pub(super) struct MemtableFilter {
    parts: [OnceLock<Box<[Block]>>; PARTS],
    used: AtomicUsize,
    first_keys: usize,
}

/// State of the writer. It is protected by the lock of the memtable, so there is only one writer.
#[derive(Debug, Default)]
pub(super) struct FilterSize {
    /// Number of keys that the newest filter can still hold.
    room: usize,
    bytes: usize,
}

impl FilterSize {
    /// Returns the memory of all filters in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Returns the block that the upper half of `hash` selects.
fn block(part: &[Block], hash: u64) -> Option<&[AtomicU64; WORDS]> {
    part.get((((hash >> 32) * part.len() as u64) >> 32) as usize).map(|block| &block.0)
}

fn holds(part: &[Block], hash: u64) -> bool {
    // A branch for each bit would often be mispredicted.
    block(part, hash).is_some_and(|b| {
        probes(hash).fold(0, |missing, FilterBit { word, mask }| missing | (mask & !b[word].load(Ordering::Relaxed)))
            == 0
    })
}

impl MemtableFilter {
    /// Creates a filter for a memtable that is frozen at `memtable_bytes`.
    pub(super) fn new(memtable_bytes: usize) -> Self {
        let first_keys = (memtable_bytes / ENTRY_BYTES).clamp(FIRST_KEYS_MIN, FIRST_KEYS_MAX);
        Self { parts: [const { OnceLock::new() }; PARTS], used: AtomicUsize::new(0), first_keys }
    }

    /// Returns false if no key with this hash was added. May return true for other keys.
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        let used = self.used.load(Ordering::Acquire);
        self.parts.iter().take(used).rev().any(|p| p.get().is_some_and(|p| holds(p, hash)))
    }

    pub(super) fn add(&self, hash: u64, size: &mut FilterSize) {
        let used = self.used.load(Ordering::Relaxed);
        // Do not count another version of an existing key.
        let newest = used.checked_sub(1).and_then(|n| self.parts[n].get()).map(|p| &**p);
        if newest.is_some_and(|p| holds(p, hash)) {
            return;
        }
        let newest = if size.room == 0 && used < PARTS { Some(self.grow(used, size)) } else { newest };
        size.room = size.room.saturating_sub(1);
        for FilterBit { word, mask } in probes(hash) {
            if let Some(b) = newest.and_then(|p| block(p, hash)) {
                // There is only one writer, so no bit is set between load and store.
                b[word].store(b[word].load(Ordering::Relaxed) | mask, Ordering::Relaxed);
            }
        }
    }

    fn grow(&self, used: usize, size: &mut FilterSize) -> &[Block] {
        let keys = self.first_keys << used;
        let blocks = (keys * BITS_PER_KEY).div_ceil(WORDS * 64);
        let part = self.parts[used].get_or_init(|| (0..blocks).map(|_| Block::default()).collect());
        self.used.store(used + 1, Ordering::Release);
        size.room = keys;
        size.bytes += size_of_val(&**part);
        part
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::filter::key_hash;

    fn hash(n: u32) -> u64 {
        key_hash(&n.to_le_bytes())
    }

    #[test]
    fn there_are_no_false_negatives_and_few_false_positives() {
        for memtable_bytes in [0, 1 << 10, 1 << 20, 16 << 20] {
            let filter = MemtableFilter::new(memtable_bytes);
            let mut size = FilterSize::default();
            assert!(!filter.may_contain(hash(1)));
            for n in 0..50_000 {
                filter.add(hash(n), &mut size);
                assert!(filter.may_contain(hash(n)));
            }
            assert!((0..50_000).all(|n| filter.may_contain(hash(n))));
            let wrong = (50_000..150_000).filter(|n| filter.may_contain(hash(*n))).count();
            assert!(wrong < 12_000, "{wrong} of 100000 false positives, sized for {memtable_bytes}");
            let bits = size.bytes() * 8 / 50_000;
            assert!(bits < 50, "{bits} bits per key, sized for {memtable_bytes}");
        }
    }

    #[test]
    fn versions_of_one_key_count_once() {
        let filter = MemtableFilter::new(1 << 10);
        let mut size = FilterSize::default();
        (0..10_000).for_each(|_| filter.add(hash(7), &mut size));
        assert_eq!(size.bytes(), 64);
    }
}
