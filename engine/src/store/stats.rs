//! The statistics of a store.

use super::Store;
use super::scrub::ScrubStats;
use super::stalls::StallStats;
use crate::log::LogStats;
use crate::open_files::OpenFilesStats;
use crate::space::SpaceStats;
use crate::tree::TreeStats;

/// All statistics of a store. Counters start at zero when the store is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StoreStats {
    /// Levels, flushes, compactions, cache, filters.
    pub tree: TreeStats,
    /// Syncs and their latency, buffers, segments.
    pub log: LogStats,
    /// Delays of writers, by reason.
    pub stalls: StallStats,
    /// Free disk space, and the work waiting for more.
    pub space: SpaceStats,
    /// The work waiting because too many files are open.
    pub open_files: OpenFilesStats,
    /// Progress of the scrub.
    pub scrub: ScrubStats,
}

impl StoreStats {
    /// Memory in use that counts toward [`Options::memory_limit`](crate::Options::memory_limit), in bytes: memtables,
    /// including flushed ones that views still use, the log's tail and buffers, and the indexes,
    /// filters and block cache of the tables. Temporary memory of merges, scans and flushes is not included; an
    /// eighth of the limit is set aside for it and for the buffers.
    #[must_use]
    pub const fn memory_bytes(&self) -> u64 {
        self.tree.memtable_bytes
            + self.tree.held.memtable_bytes
            + self.log.tail_bytes
            + self.log.buffer_bytes
            + self.tree.pinned_bytes
            + self.tree.unpinned_bytes
            + self.tree.cache_bytes
            + self.tree.admission_bytes
    }
}

impl Store {
    /// Returns all statistics.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        StoreStats {
            tree: self.tree.stats(),
            log: self.log.stats(),
            stalls: self.throttle.stalls().stats(self.env.clock.monotonic()),
            space: self.space(),
            open_files: self.open_files(),
            scrub: self.scrub_stats(),
        }
    }
}
