//! The block cache: decoded data blocks of all tables of a tree.
//!
//! This module also divides the memory for tables between blocks and the indexes and filters in [`MetaCache`]. Blocks use
//! what those leave, but always have a guaranteed minimum. Blocks that compaction reads are not cached, because they
//! would evict those of users.

use std::hash::{BuildHasher, BuildHasherDefault};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};

use super::admission::CacheAdmissionFilter;
use super::block::Block;
use super::cache_key::{CacheKey, CacheKeyHasher};
use super::meta_cache::MetaCache;
use super::tally::{GetCounts, ReadCounters, ReadCounts, ReadEvent};
use crate::limits::{Options, WORK_DIVISOR};

/// After this many changes of the memory share without a read of an unpinned index or filter, those are removed from
/// memory.
const UNUSED_MAX: u32 = 16;
/// Capacities change in steps of the guaranteed minimum divided by this number.
const STEPS: u64 = 8;

/// The minimum of the block cache, as a fraction of the memory limit.
const CACHE_DIVISOR: u64 = 8;
/// The maximum for all blocks that scans read ahead, as a fraction of the memory limit.
const RUNS_DIVISOR: u64 = 64;

/// Whether a read adds its blocks to the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CachePolicy {
    /// For reads of users.
    Keep,
    /// For compaction and verification, which read each block once.
    Bypass,
}

#[derive(Clone, Copy, Debug)]
struct ByteWeigher;

impl Weighter<CacheKey, Arc<Block>> for ByteWeigher {
    fn weight(&self, _: &CacheKey, block: &Arc<Block>) -> u64 {
        block.weight()
    }
}

/// Returns the new capacity of a cache that has `now` bytes and may use `most`, or `None` to leave it unchanged.
///
/// The capacity shrinks at once but grows only by several steps, because a change takes all locks of the cache.
const fn new_capacity(now: u64, most: u64, step: u64) -> Option<u64> {
    let new = if most > step { most - most % step } else { most };
    if new < now || new >= now.saturating_add(2 * step) { Some(new) } else { None }
}

/// Estimates how many blocks fit into this many bytes.
fn blocks_of(bytes: u64, block_bytes: usize) -> usize {
    usize::try_from(bytes / block_bytes.max(64) as u64).unwrap_or(usize::MAX).clamp(16, 1 << 22)
}

/// How the memory limit is divided.
impl Options {
    /// Returns the memory for blocks, indexes and filters if there are `memtables` memtables, and if views still use
    /// `held` bytes of flushed memtables.
    pub(crate) fn table_memory_bytes(&self, memtables: usize, held: u64) -> u64 {
        let memtables = memtables.saturating_mul(self.memtable_bytes);
        let missed = CacheAdmissionFilter::bytes_of(blocks_of(self.memory_limit, self.block_bytes));
        let others =
            (memtables.saturating_add(self.tail_memory_bytes) as u64).saturating_add(held).saturating_add(missed);
        self.memory_limit.saturating_sub(others.saturating_add(self.memory_limit / WORK_DIVISOR))
    }

    /// Returns the minimum for the block cache, including the indexes and filters that are not pinned.
    pub(crate) const fn cache_bytes_least(&self) -> u64 {
        self.memory_limit / CACHE_DIVISOR
    }

    /// Returns the maximum for pinned indexes and filters: what remains if all memtables are full and the cache has its
    /// minimum.
    pub(crate) fn pinned_bytes_most(&self) -> u64 {
        let least = self.cache_bytes_least();
        let most = self.table_memory_bytes(self.frozen_memtables_max.saturating_add(1), least);
        if most > least { most } else { least }
    }

    /// Returns a memory limit with which `bytes` of indexes and filters are pinned, unless the present one is enough. It is a power
    /// of two, and is enough whether or not the memtables grow with it.
    pub(crate) fn memory_limit_for(&self, bytes: u64) -> Option<u64> {
        let is_enough = |limit: &u64| {
            let new = Self::with_memory_limit(*limit);
            let memtable_bytes = self.memtable_bytes.max(new.memtable_bytes);
            let tail_memory_bytes = self.tail_memory_bytes.max(new.tail_memory_bytes);
            Self { memory_limit: *limit, memtable_bytes, tail_memory_bytes, ..self.clone() }.pinned_bytes_most()
                >= bytes
        };
        let mut higher = (0..u64::BITS).map(|power| 1 << power).filter(|limit| *limit > self.memory_limit);
        if bytes > self.pinned_bytes_most() { higher.find(is_enough) } else { None }
    }
}

/// The memory for blocks, indexes and filters, in bytes.
#[derive(Clone, Copy, Debug)]
struct MemorySplit {
    all: u64,
    /// The minimum for blocks and for indexes and filters that are not pinned.
    least: u64,
    /// The current capacities for blocks, and for indexes and filters that are not pinned.
    blocks: u64,
    meta: u64,
    /// Number of changes since a read needed an index or filter that is not pinned.
    unused: u32,
}

#[derive(Debug)]
pub(crate) struct BlockCache {
    blocks: Cache<CacheKey, Arc<Block>, ByteWeigher, BuildHasherDefault<CacheKeyHasher>>,
    meta: MetaCache,
    split: Mutex<MemorySplit>,
    next_table: AtomicU64,
    admission: CacheAdmissionFilter,
    /// Bytes that scans have reserved to read ahead, and their maximum.
    runs: AtomicU64,
    runs_most: u64,
    tally: ReadCounters,
}

impl BlockCache {
    /// Creates a cache for tables that are read once, outside of a tree. Their indexes and filters are always pinned.
    pub(crate) fn new(bytes: u64, block_bytes: usize) -> Self {
        Self::with(bytes, block_bytes, None)
    }

    /// Creates the cache of a tree. [`BlockCache::set_share`] sets its size.
    pub(crate) fn of(options: &Options) -> Self {
        Self::with(options.memory_limit, options.block_bytes, Some(options))
    }

    fn with(bytes: u64, block_bytes: usize, options: Option<&Options>) -> Self {
        let items = blocks_of(bytes, block_bytes);
        let least = options.map_or(bytes, Options::cache_bytes_least);
        Self {
            blocks: Cache::with(items, bytes, ByteWeigher, BuildHasherDefault::default(), DefaultLifecycle::default()),
            meta: MetaCache::new(options),
            split: Mutex::new(MemorySplit { all: bytes, least, blocks: bytes, meta: 0, unused: 0 }),
            next_table: AtomicU64::new(0),
            admission: CacheAdmissionFilter::new(items),
            runs: AtomicU64::new(0),
            runs_most: bytes / RUNS_DIVISOR,
            tally: ReadCounters::default(),
        }
    }

    /// Sets the memory for blocks, indexes and filters together, in bytes.
    pub(crate) fn set_share(&self, bytes: u64) {
        let mut split = self.split.lock().unwrap_or_else(PoisonError::into_inner);
        split.all = bytes;
        split.unused = if self.meta.was_used() { 0 } else { split.unused.saturating_add(1) };
        if split.unused == UNUSED_MAX {
            self.meta.clear();
        }
        self.divide(&mut split);
    }

    /// Divides the memory again after an index or filter was loaded.
    pub(super) fn divide_again(&self) {
        self.divide(&mut self.split.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn divide(&self, split: &mut MemorySplit) {
        let step = (split.least / STEPS).max(1);
        let left = split.all.saturating_sub(self.meta.pinned().next_multiple_of(step)).max(split.least);
        if let Some(meta) = new_capacity(split.meta, left / 2, step) {
            split.meta = meta;
            self.meta.set_capacity(meta);
        }
        let blocks = left.saturating_sub(self.meta.lent().next_multiple_of(step));
        if let Some(blocks) = new_capacity(split.blocks, blocks, step) {
            split.blocks = blocks;
            self.blocks.set_capacity(blocks);
        }
    }

    pub(super) const fn meta(&self) -> &MetaCache {
        &self.meta
    }

    /// Returns a number for a new table handle.
    pub(super) fn table_number(&self) -> u64 {
        self.next_table.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn get(&self, table: u64, offset: u64) -> Option<Arc<Block>> {
        let found = self.get_uncounted(table, offset);
        self.count(if found.is_some() { ReadEvent::CacheHit } else { ReadEvent::CacheMiss });
        found
    }

    pub(super) fn forget(&self, table: u64, offset: u64) {
        self.blocks.remove(&CacheKey { table, block: offset });
    }

    /// As [`BlockCache::get`], for a point read, which updates all counters at its end.
    pub(super) fn get_uncounted(&self, table: u64, offset: u64) -> Option<Arc<Block>> {
        self.blocks.get(&CacheKey { table, block: offset })
    }

    /// Adds a block that was read from a file, if there is room or if it was missed before.
    pub(super) fn offer(&self, table: u64, offset: u64, block: &Arc<Block>) {
        let key = CacheKey { table, block: offset };
        if self.admission.admits(Self::hash_of(&key), || self.is_full()) {
            self.blocks.insert(key, Arc::clone(block));
        }
    }

    fn hash_of(key: &CacheKey) -> u64 {
        BuildHasherDefault::<CacheKeyHasher>::default().hash_one(key)
    }

    /// Whether a new block would evict others.
    fn is_full(&self) -> bool {
        let capacity = self.blocks.capacity();
        self.blocks.weight() > capacity - capacity / 16
    }

    /// Reserves memory for reading ahead. Returns false if the maximum is reached.
    pub(super) fn reserve_run(&self, bytes: u64) -> bool {
        let more = |held: u64| held.checked_add(bytes).filter(|sum| *sum <= self.runs_most);
        self.runs.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    pub(super) fn release_run(&self, bytes: u64) {
        self.runs.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn count(&self, event: ReadEvent) {
        self.tally.count(event);
    }

    /// Counts a finished point read.
    pub(crate) fn count_get(&self, counts: &GetCounts) {
        self.tally.count_get(counts);
    }

    /// Returns the counters of all reads.
    pub(crate) fn counts(&self) -> ReadCounts {
        self.tally.counts()
    }

    /// Returns the memory for the fingerprints of missed blocks, in bytes.
    pub(crate) const fn admission_bytes(&self) -> u64 {
        self.admission.bytes()
    }

    /// Returns the memory of the cached blocks, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.weight()
    }

    /// Returns the memory of pinned indexes and filters, in bytes.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        self.meta.pinned()
    }

    /// Returns the memory of the other indexes and filters, in bytes.
    pub(crate) fn unpinned_bytes(&self) -> u64 {
        self.meta.lent()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changes_of_the_memory_share_do_not_change_the_capacity() {
        let cache = BlockCache::of(&Options::with_memory_limit(64 << 20));
        let mut capacity = cache.blocks.capacity();
        let mut changes = 0;
        for n in 0..10_000u64 {
            // The share varies a little as memtables come and go and as indexes are loaded.
            let most = (30 << 20) + (n * 7919) % (1 << 20) + (n / 1000 % 2) * (10 << 20);
            cache.set_share(most);
            assert!(cache.blocks.capacity() <= most, "{n}");
            assert!(cache.blocks.capacity() + (4 << 20) >= most, "{n}");
            changes += usize::from(std::mem::replace(&mut capacity, cache.blocks.capacity()) != capacity);
        }
        assert!(changes < 50, "{changes} changes");
    }
}
