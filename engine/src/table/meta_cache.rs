//! The indexes, filters and commit timestamps of tables in memory.
//!
//! Up to a limit, the indexes and filters that reads of current data need are *pinned*: they stay in memory while their
//! table is open, and are accessed without a lock. All others, including those of history tables, are in a cache that
//! evicts the least used ones. One that is too large for the cache is read from its file each time.

use std::fmt;
use std::hash::BuildHasherDefault;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::cache_key::{CacheKey, CacheKeyHasher};
use super::filter::Filter;
use super::index::Index;
use super::times::CommitTimestamps;
use crate::limits::Options;

/// Size of a cache shard in bytes. The index and the filter of a large table fit into it.
const SHARD_BYTES: u64 = 4 << 20;
const SHARDS_MOST: u64 = 16;
/// Estimated memory overhead of a cached block in bytes.
const ENTRY_BYTES: u64 = 128;

#[derive(Clone, Debug)]
pub(super) enum AnyMetaBlock {
    Index(Arc<Index>),
    Filter(Arc<Filter>),
    Times(Arc<CommitTimestamps>),
}

/// The index, the filter or the commit timestamps of a table.
pub(super) trait MetaBlock: Sized {
    /// Distinguishes the meta blocks of a table in the cache.
    const KIND: u64;

    /// Returns the memory that the block uses, in bytes.
    fn memory(&self) -> u64;

    fn into_any(block: Arc<Self>) -> AnyMetaBlock;

    fn from_any(any: AnyMetaBlock) -> Option<Arc<Self>>;
}

impl MetaBlock for Index {
    const KIND: u64 = 0;

    fn memory(&self) -> u64 {
        self.bytes() + ENTRY_BYTES
    }

    fn into_any(block: Arc<Self>) -> AnyMetaBlock {
        AnyMetaBlock::Index(block)
    }

    fn from_any(any: AnyMetaBlock) -> Option<Arc<Self>> {
        if let AnyMetaBlock::Index(index) = any { Some(index) } else { None }
    }
}

impl MetaBlock for Filter {
    const KIND: u64 = 1;

    fn memory(&self) -> u64 {
        self.bytes() as u64 + ENTRY_BYTES
    }

    fn into_any(block: Arc<Self>) -> AnyMetaBlock {
        AnyMetaBlock::Filter(block)
    }

    fn from_any(any: AnyMetaBlock) -> Option<Arc<Self>> {
        if let AnyMetaBlock::Filter(filter) = any { Some(filter) } else { None }
    }
}

impl MetaBlock for CommitTimestamps {
    const KIND: u64 = 2;

    fn memory(&self) -> u64 {
        self.used_bytes() as u64 + ENTRY_BYTES
    }

    fn into_any(block: Arc<Self>) -> AnyMetaBlock {
        AnyMetaBlock::Times(block)
    }

    fn from_any(any: AnyMetaBlock) -> Option<Arc<Self>> {
        if let AnyMetaBlock::Times(times) = any { Some(times) } else { None }
    }
}

#[derive(Clone, Copy, Debug)]
struct ByteWeigher;

impl Weighter<CacheKey, AnyMetaBlock> for ByteWeigher {
    fn weight(&self, _: &CacheKey, block: &AnyMetaBlock) -> u64 {
        match block {
            AnyMetaBlock::Index(index) => index.memory(),
            AnyMetaBlock::Filter(filter) => filter.memory(),
            AnyMetaBlock::Times(times) => times.memory(),
        }
    }
}

#[derive(Debug)]
pub(super) enum MetaBlockRef<'a, P> {
    Pinned(&'a P),
    /// A block in the cache. If the cache evicts it, its memory is no longer counted, so do not keep it for long.
    Shared(Arc<P>),
}

impl<P> Deref for MetaBlockRef<'_, P> {
    type Target = P;

    fn deref(&self) -> &P {
        match self {
            Self::Pinned(block) => block,
            Self::Shared(block) => block,
        }
    }
}

/// The indexes and filters of all tables of a tree.
pub(super) struct MetaCache {
    cache: Cache<CacheKey, AnyMetaBlock, ByteWeigher, BuildHasherDefault<CacheKeyHasher>>,
    pinned: AtomicU64,
    /// The limits for pinning. `None` for tables that are read once outside of a tree: all meta blocks are pinned.
    bounds: Option<PinLimits>,
    used: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct PinLimits {
    /// Maximum of pinned memory in bytes.
    most: u64,
    /// Above this many pinned bytes, new filters of the deepest level are no longer loaded.
    bottom: u64,
}

impl fmt::Debug for MetaCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetaCache").field("pinned", &self.pinned).field("bounds", &self.bounds).finish_non_exhaustive()
    }
}

impl MetaCache {
    /// Creates the cache of a tree with these options, or without limits.
    pub(super) fn new(options: Option<&Options>) -> Self {
        let bytes = options.map_or(0, |o| o.memory_limit / 16);
        let shards = usize::try_from((bytes / SHARD_BYTES).clamp(1, SHARDS_MOST)).unwrap_or(1);
        let items = usize::try_from(bytes >> 14).unwrap_or(usize::MAX).clamp(64, 1 << 16);
        let shape = OptionsBuilder::new().shards(shards).estimated_items_capacity(items).weight_capacity(bytes).build();
        let weigher = ByteWeigher;
        let hasher = BuildHasherDefault::default();
        let life = DefaultLifecycle::default();
        let cache = match shape {
            Ok(shape) => Cache::with_options(shape, weigher, hasher, life),
            // This only fails if an option is missing.
            Err(_) => Cache::with(items, bytes, weigher, hasher, life),
        };
        let bounds = options.map(|o| PinLimits { most: o.pinned_bytes_most(), bottom: o.memory_limit / 4 });
        Self { cache, pinned: AtomicU64::new(0), bounds, used: AtomicBool::new(false) }
    }

    pub(super) fn get<P: MetaBlock>(&self, table: u64) -> Option<Arc<P>> {
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        P::from_any(self.cache.get(&CacheKey { table, block: P::KIND })?)
    }

    pub(super) fn insert<P: MetaBlock>(&self, table: u64, block: &Arc<P>) {
        self.cache.insert(CacheKey { table, block: P::KIND }, P::into_any(Arc::clone(block)));
    }

    /// Removes the meta blocks of a closed table from the cache.
    pub(super) fn forget(&self, table: u64) {
        self.cache.remove(&CacheKey { table, block: Index::KIND });
        self.cache.remove(&CacheKey { table, block: Filter::KIND });
        self.cache.remove(&CacheKey { table, block: CommitTimestamps::KIND });
    }

    /// Counts this many bytes as pinned, if the limit allows it. `needed` is false for history tables, which reads of
    /// current data do not need.
    pub(super) fn pin(&self, bytes: u64, needed: bool) -> bool {
        let most = self.bounds.map_or(u64::MAX, |b| if needed { b.most } else { 0 });
        let more = |pinned: u64| pinned.checked_add(bytes).filter(|sum| *sum <= most);
        self.pinned.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    pub(super) fn unpin(&self, bytes: u64) {
        self.pinned.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Whether so much memory is pinned that it is better used for blocks than for filters of the deepest level.
    pub(super) fn prefers_blocks(&self) -> bool {
        self.bounds.is_some_and(|b| self.pinned() > b.bottom)
    }

    pub(super) fn pinned(&self) -> u64 {
        self.pinned.load(Ordering::Relaxed)
    }

    /// Returns the memory of the cached meta blocks, in bytes.
    pub(super) fn lent(&self) -> u64 {
        self.cache.weight()
    }

    pub(super) fn set_capacity(&self, bytes: u64) {
        self.cache.set_capacity(bytes);
    }

    /// Returns whether a cached meta block was requested since the last call.
    pub(super) fn was_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    pub(super) fn clear(&self) {
        self.cache.clear();
    }
}
