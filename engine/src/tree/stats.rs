//! Statistics of the tree.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::compaction::version_filter::DropCounts;
use super::manifest::LEVELS;
use super::memtable::Memtable;
use super::published::Replaced;
use super::version::TreeVersion;
use super::{Tree, waste};
use crate::table::reader::Table;

/// Statistics of one level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// Number of tables.
    pub tables: u64,
    /// Size of the tables in bytes.
    pub bytes: u64,
    /// Number of entries, including deletes.
    pub entries: u64,
    /// Number of deletes.
    pub(crate) deletes: u64,
}

/// Resources that the tree no longer needs, but views and scans still use. They are freed with the last of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldStats {
    /// Number of replaced versions of the tree that are still used.
    pub(crate) versions: u64,
    /// Time since the oldest of them was replaced, in microseconds. The view or scan that uses it is older.
    pub(crate) oldest_us: u64,
    /// Memory of flushed memtables, in bytes.
    pub memtable_bytes: u64,
    /// Size of obsolete table files, in bytes.
    pub(crate) table_bytes: u64,
}

/// Entries that flushes and compactions dropped, by reason. The numbers of written and dropped entries must add up to
/// the number of read entries, or the flush or compaction fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedStats {
    /// Replaced by a newer version before the history window.
    pub(crate) superseded: u64,
    /// Deleted by a range delete before the history window.
    pub range_deleted: u64,
    /// Deletes that no longer hide any older version.
    pub(crate) deletes: u64,
    /// Expired before the history window.
    pub(crate) expired: u64,
    /// Old versions that left the history window.
    pub(crate) history: u64,
}

/// Statistics of a tree. Counters start at zero when the tree is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeStats {
    /// The levels, starting with level 0.
    pub levels: [LevelStats; LEVELS],
    /// History tables, which contain superseded versions for the history window.
    pub history: LevelStats,
    /// Resources that only readers still use.
    pub held: HeldStats,
    /// Memory of active and frozen memtables, in bytes.
    pub memtable_bytes: u64,
    /// Number of frozen memtables that wait to be flushed.
    pub frozen_memtables: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Bytes written by flushes.
    pub flushed_bytes: u64,
    /// Number of finished compactions.
    pub compactions: u64,
    /// Number of tables that moved to a deeper level unchanged.
    pub moved_tables: u64,
    /// Number of times that tables were deleted without being read, because no read could see anything in them.
    pub deleted_unread: u64,
    /// Bytes written by compactions.
    pub compacted_bytes: u64,
    /// Entries that flushes and compactions dropped.
    pub dropped: DroppedStats,
    /// Number of tables whose deleted keys have cost scans more than a rewrite of the table would.
    pub crowded_tables: u64,
    /// Number of damaged tables, which compaction leaves unchanged.
    pub damaged_tables: u64,
    /// Number of point reads, including those of [`View::multi_get`](super::View::multi_get) and of write conditions.
    pub gets: u64,
    /// Number of tables whose index these reads searched.
    pub get_tables: u64,
    /// Number of data blocks that these reads used, from the cache or from a file. See
    /// [`TreeStats::read_amplification`].
    pub get_blocks: u64,
    /// Number of blocks found in the cache, for point reads and scans.
    pub cache_hits: u64,
    /// Number of blocks read from files for point reads and scans.
    pub cache_misses: u64,
    /// Number of times that a filter excluded a table.
    pub filter_excluded: u64,
    /// Number of times that a filter did not exclude a table, but the table had no visible version of the key.
    pub filter_false_positives: u64,
    /// Memory of the block cache, in bytes.
    pub cache_bytes: u64,
    /// Memory to remember recently missed blocks, in bytes. The cache uses it to admit blocks that are missed
    /// repeatedly.
    pub admission_bytes: u64,
    /// Memory of pinned indexes and filters, in bytes. They stay in memory while their table is open.
    pub pinned_bytes: u64,
    /// Memory of the other indexes and filters, in bytes. These can be evicted.
    pub unpinned_bytes: u64,
    /// Number of indexes and filters read from files. If it keeps growing beyond two per table, the memory limit is too
    /// small for the tables in use.
    pub parts_loaded: u64,
}

impl TreeStats {
    /// Returns the number of all tables, including history tables.
    #[must_use]
    pub fn tables(&self) -> u64 {
        self.levels.iter().chain([&self.history]).map(|l| l.tables).sum()
    }

    /// Returns the size of all tables in bytes, including history tables.
    #[must_use]
    pub fn table_bytes(&self) -> u64 {
        self.levels.iter().chain([&self.history]).map(|l| l.bytes).sum()
    }

    /// Returns the size of all levels divided by the size of the deepest one. This shows how much larger the tree is
    /// than one with a single version of each key. History tables do not count.
    #[must_use]
    pub fn space_amplification(&self) -> f64 {
        let all: u64 = self.levels.iter().map(|l| l.bytes).sum();
        let deepest = self.levels.iter().rev().find(|l| l.bytes > 0).map_or(1, |l| l.bytes);
        all.max(1) as f64 / deepest as f64
    }

    /// Returns the average number of data blocks that a point read used, from the cache or from a file. It is below 1
    /// if many reads find their key in a memtable, or if filters exclude all tables. Returns 0 without reads.
    #[must_use]
    pub fn read_amplification(&self) -> f64 {
        self.get_blocks as f64 / self.gets.max(1) as f64
    }

    /// Returns the bytes written to tables per flushed byte.
    #[must_use]
    pub fn write_amplification(&self) -> f64 {
        (self.flushed_bytes + self.compacted_bytes).max(1) as f64 / self.flushed_bytes.max(1) as f64
    }
}

/// Counters since the tree was opened.
#[derive(Debug, Default)]
pub(super) struct TreeCounters {
    pub(super) flushes: AtomicU64,
    pub(super) flushed_bytes: AtomicU64,
    pub(super) compactions: AtomicU64,
    pub(super) moved: AtomicU64,
    pub(super) deleted_unread: AtomicU64,
    pub(super) compacted_bytes: AtomicU64,
    dropped: [AtomicU64; 5],
    /// Bytes of keys and values that compactions processed, including unfinished ones.
    pub(super) merged_bytes: AtomicU64,
}

impl TreeCounters {
    pub(super) fn dropped(&self, by_reason: &DropCounts) {
        for (sum, n) in self.dropped.iter().zip(by_reason) {
            sum.fetch_add(*n, Ordering::Relaxed);
        }
    }

    fn dropped_stats(&self) -> DroppedStats {
        let [superseded, range_deleted, deletes, expired, history] =
            self.dropped.each_ref().map(|n| n.load(Ordering::Relaxed));
        DroppedStats { superseded, range_deleted, deletes, expired, history }
    }
}

impl Tree {
    pub(crate) fn flushes(&self) -> u64 {
        self.counters.flushes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of keys and values that compactions processed since the tree was opened.
    pub(crate) fn merged_bytes(&self) -> u64 {
        self.counters.merged_bytes.load(Ordering::Relaxed)
    }

    /// Returns the resources that only readers still use.
    pub(super) fn held(&self) -> HeldStats {
        let held = self.published.held();
        let now = self.version();
        let mut out = HeldStats { versions: held.len() as u64, ..HeldStats::default() };
        if let Some(oldest) = held.first() {
            let age = self.env.clock.monotonic().saturating_sub(oldest.at);
            out.oldest_us = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        }
        out.memtable_bytes = memtable_bytes(&held, &now);
        let mut tables: BTreeSet<u128> = now.all_tables().map(|t| t.id()).collect();
        for Replaced { version, .. } in &held {
            out.table_bytes += version.all_tables().filter(|t| tables.insert(t.id())).map(|t| t.bytes()).sum::<u64>();
        }
        out
    }

    /// Returns only [`HeldStats::memtable_bytes`]. This is called for every new version, which a writer may wait for,
    /// so it must be cheap.
    pub(super) fn held_memtable_bytes(&self) -> u64 {
        memtable_bytes(&self.published.held(), &self.version())
    }

    /// Returns the [memory limit](crate::Options::memory_limit) that the indexes of the tables need, if the present one is too low.
    /// Point reads then load whole indexes from their files again and again.
    ///
    /// The size of an index that was not read since the tree was opened is estimated. With long keys, the estimate is too low.
    #[must_use]
    pub fn needed_memory_limit(&self) -> Option<u64> {
        let bytes = self.version().tables().fold(0_u64, |sum, table| sum.saturating_add(table.lookup_bytes()));
        self.options.memory_limit_for(bytes)
    }

    /// Returns the statistics.
    #[must_use]
    pub fn stats(&self) -> TreeStats {
        let version = self.version();
        let reads = self.cache.counts();
        let c = &self.counters;
        let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
        TreeStats {
            levels: std::array::from_fn(|n| version.levels.get(n).map(|t| level(t)).unwrap_or_default()),
            history: level(&version.history),
            held: self.held(),
            memtable_bytes: version.memtables().map(|m| m.bytes() as u64).sum(),
            frozen_memtables: version.frozen.len() as u64,
            flushes: count(&c.flushes),
            flushed_bytes: count(&c.flushed_bytes),
            compactions: count(&c.compactions),
            moved_tables: count(&c.moved),
            deleted_unread: count(&c.deleted_unread),
            compacted_bytes: count(&c.compacted_bytes),
            dropped: c.dropped_stats(),
            crowded_tables: version.tables().filter(|t| t.wasted_steps() >= waste::price(t.bytes())).count() as u64,
            damaged_tables: self.damaged.len(),
            gets: reads.gets,
            get_tables: reads.get_tables,
            get_blocks: reads.get_blocks,
            cache_hits: reads.cache_hits,
            cache_misses: reads.cache_misses,
            filter_excluded: reads.filter_excluded,
            filter_false_positives: reads.filter_false_positives,
            cache_bytes: self.cache.bytes(),
            admission_bytes: self.cache.admission_bytes(),
            pinned_bytes: self.cache.pinned_bytes(),
            unpinned_bytes: self.cache.unpinned_bytes(),
            parts_loaded: reads.parts_loaded,
        }
    }
}

/// Returns the memory of memtables that are only in replaced versions.
fn memtable_bytes(held: &[Replaced], now: &TreeVersion) -> u64 {
    let mut seen: Vec<&Arc<Memtable>> = now.memtables().collect();
    let mut bytes = 0;
    for m in held.iter().flat_map(|old| old.version.memtables()) {
        if !seen.iter().any(|s| Arc::ptr_eq(s, m)) {
            seen.push(m);
            bytes += m.bytes() as u64;
        }
    }
    bytes
}

fn level(tables: &[Arc<Table>]) -> LevelStats {
    let mut out = LevelStats::default();
    for t in tables {
        let p = t.properties();
        out.tables += 1;
        out.bytes += t.bytes();
        out.entries += p.entries;
        out.deletes += p.deletes;
    }
    out
}
