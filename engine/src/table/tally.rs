//! Counters of reads. Each thread has its own copy, so that threads do not compete for a cache line.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadEvent {
    /// A block for something other than a point read was in the cache.
    CacheHit,
    CacheMiss,
    /// A block for a point read was in the cache.
    GetHit,
    GetMiss,
    /// A point read that searched no index.
    GetUnsearched,
    /// A point read that searched at least one index.
    GetSearched,
    /// Further indexes that a point read searched after the first one.
    SearchedMore,
    /// A filter excluded a table.
    FilterExcluded,
    /// A filter did not exclude a table, but the table did not contain the key.
    FilterFalsePositive,
    /// An index or filter was read from its file.
    PartLoaded,
}

const EVENTS: usize = 10;
/// Number of copies. If there are more threads, some share one.
const COPIES: usize = 16;

/// One copy of the counters. The alignment keeps copies in separate cache lines, even on processors that load two at a
/// time.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Counters([AtomicU64; EVENTS]);

impl Counters {
    fn add(&self, event: ReadEvent, times: u64) {
        if let Some(counter) = self.0.get(event as usize) {
            counter.fetch_add(times, Ordering::Relaxed);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ReadCounters([Counters; COPIES]);

/// The work of one point read, counted when it is finished.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GetCounts {
    /// Number of searched indexes.
    pub(super) tables: u64,
    /// Number of data blocks that were in the cache, and that were not.
    pub(super) hits: u64,
    pub(super) misses: u64,
    /// Number of filters that excluded a table, and that wrongly did not.
    pub(crate) excluded: u64,
    pub(super) false_positives: u64,
}

/// The read counters, summed over all threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadCounts {
    /// Number of point reads, of the indexes that they searched and of the data blocks that they read.
    pub(crate) gets: u64,
    pub(crate) get_tables: u64,
    pub(crate) get_blocks: u64,
    /// Number of blocks for all reads that were in the cache, and that were not.
    pub(crate) cache_hits: u64,
    pub(crate) cache_misses: u64,
    pub(crate) filter_excluded: u64,
    pub(crate) filter_false_positives: u64,
    pub(crate) parts_loaded: u64,
}

static NEXT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN_COPY: usize = NEXT.fetch_add(1, Ordering::Relaxed) % COPIES;
}

impl ReadCounters {
    fn own(&self) -> Option<&Counters> {
        // A thread that is ending uses the first copy.
        self.0.get(OWN_COPY.try_with(|m| *m).unwrap_or_default())
    }

    pub(super) fn count(&self, event: ReadEvent) {
        if let Some(place) = self.own() {
            place.add(event, 1);
        }
    }

    /// Counts a finished point read. Counters that do not change are not touched: a common read, of one block in one
    /// table, changes only two.
    pub(super) fn count_get(&self, counts: &GetCounts) {
        let Some(place) = self.own() else { return };
        place.add(if counts.tables == 0 { ReadEvent::GetUnsearched } else { ReadEvent::GetSearched }, 1);
        let rare = [
            (ReadEvent::SearchedMore, counts.tables.saturating_sub(1)),
            (ReadEvent::FilterFalsePositive, counts.false_positives),
        ];
        let common = [
            (ReadEvent::GetHit, counts.hits),
            (ReadEvent::GetMiss, counts.misses),
            (ReadEvent::FilterExcluded, counts.excluded),
        ];
        for (event, times) in common.into_iter().chain(rare).filter(|(_, times)| *times > 0) {
            place.add(event, times);
        }
    }

    pub(super) fn counts(&self) -> ReadCounts {
        let sum = |event: ReadEvent| {
            let of = |p: &Counters| p.0.get(event as usize).map_or(0, |c| c.load(Ordering::Relaxed));
            self.0.iter().map(of).sum()
        };
        let hits = sum(ReadEvent::GetHit);
        let misses = sum(ReadEvent::GetMiss);
        let searched = sum(ReadEvent::GetSearched);
        ReadCounts {
            gets: searched + sum(ReadEvent::GetUnsearched),
            get_tables: searched + sum(ReadEvent::SearchedMore),
            get_blocks: hits + misses,
            cache_hits: hits + sum(ReadEvent::CacheHit),
            cache_misses: misses + sum(ReadEvent::CacheMiss),
            filter_excluded: sum(ReadEvent::FilterExcluded),
            filter_false_positives: sum(ReadEvent::FilterFalsePositive),
            parts_loaded: sum(ReadEvent::PartLoaded),
        }
    }
}
