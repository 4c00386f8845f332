//! Statistics of the log.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Number of buckets in [`SyncLatency`]. The last one starts at about 18 minutes.
const BUCKETS: usize = 31;

/// Histogram of sync durations. Bucket `n` counts durations from `2^n` up to `2^(n+1)` microseconds; bucket 0 also
/// counts shorter ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncLatency {
    /// Number of syncs in each bucket.
    pub buckets: [u64; BUCKETS],
    /// Total duration, in microseconds.
    pub total_us: u64,
    /// Longest duration, in microseconds.
    pub max_us: u64,
}

impl SyncLatency {
    /// An upper bound for the given quantile (0 to 1), in microseconds; 0 without any syncs.
    #[must_use]
    pub fn quantile_us(&self, part: f64) -> u64 {
        let all: u64 = self.buckets.iter().sum();
        let wanted = (all as f64 * part).ceil() as u64;
        let mut seen = 0;
        for (n, count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen > 0 && seen >= wanted {
                return (2u64 << n).min(self.max_us);
            }
        }
        0
    }
}

/// Statistics since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Syncs for waiting writers.
    pub syncs: u64,
    /// Records made durable by these syncs. Divided by `syncs`, this is the average group size.
    pub synced_records: u64,
    /// Memory of recent records kept for readers, in bytes.
    pub tail_bytes: u64,
    /// Memory of the write buffers, in bytes.
    pub buffer_bytes: u64,
    /// Segments created as new files.
    pub segments_made: u64,
    /// Segments created by reusing a released file.
    pub segments_recycled: u64,
    /// Released segments that were deleted.
    pub(crate) segments_removed: u64,
    /// Durations of the syncs.
    pub sync_latency: SyncLatency,
}

/// Memory of the write buffers, in bytes. Code that changes a buffer updates its value.
#[derive(Debug, Default)]
pub(super) struct BufferUsage {
    /// Appended records that are not being written yet, and the spare buffer.
    pub(super) head: AtomicUsize,
    /// The group being written.
    pub(super) group: AtomicUsize,
    /// The buffer for direct I/O.
    pub(super) blocks: AtomicUsize,
}

/// Resets the memory of the group when dropped.
#[derive(Debug)]
pub(super) struct GroupMemoryGuard<'a>(&'a AtomicUsize);

impl BufferUsage {
    pub(super) fn group(&self, bytes: usize) -> GroupMemoryGuard<'_> {
        self.group.store(bytes, Ordering::Relaxed);
        GroupMemoryGuard(&self.group)
    }
}

impl GroupMemoryGuard<'_> {
    pub(super) fn grows(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for GroupMemoryGuard<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct LogCounters {
    pub(super) buffers: BufferUsage,
    syncs: AtomicU64,
    synced_records: AtomicU64,
    made: AtomicU64,
    recycled: AtomicU64,
    removed: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
    total_us: AtomicU64,
    max_us: AtomicU64,
}

impl LogCounters {
    pub(super) fn made_segment(&self) {
        self.made.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn recycled_segment(&self) {
        self.recycled.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn removed_segment(&self) {
        self.removed.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn synced(&self, records: u64, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.synced_records.fetch_add(records, Ordering::Relaxed);
        let bucket = us.checked_ilog2().unwrap_or(0) as usize;
        if let Some(count) = self.buckets.get(bucket.min(BUCKETS - 1)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.total_us.fetch_add(us, Ordering::Relaxed);
        self.max_us.fetch_max(us, Ordering::Relaxed);
    }

    pub(super) fn stats(&self, tail_bytes: usize) -> LogStats {
        let get = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let mut sync_latency =
            SyncLatency { total_us: get(&self.total_us), max_us: get(&self.max_us), ..SyncLatency::default() };
        let BufferUsage { head, group, blocks } = &self.buffers;
        let buffers = [head, group, blocks].map(|bytes| bytes.load(Ordering::Relaxed) as u64);
        sync_latency.buckets.iter_mut().zip(&self.buckets).for_each(|(to, from)| *to = get(from));
        LogStats {
            syncs: get(&self.syncs),
            synced_records: get(&self.synced_records),
            tail_bytes: tail_bytes as u64,
            buffer_bytes: buffers.into_iter().sum(),
            segments_made: get(&self.made),
            segments_recycled: get(&self.recycled),
            segments_removed: get(&self.removed),
            sync_latency,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_come_from_buckets() {
        let c = LogCounters::default();
        assert_eq!(c.stats(0).sync_latency.quantile_us(0.5), 0);
        for us in [0, 1, 100, 130, 150, 160, 200, 250, 300, 5_000_000_000] {
            c.synced(3, Duration::from_micros(us));
        }
        let stats = c.stats(0);
        assert_eq!((stats.syncs, stats.synced_records), (10, 30));
        assert_eq!(stats.sync_latency.quantile_us(0.1), 2);
        assert_eq!(stats.sync_latency.quantile_us(0.5), 256);
        assert_eq!(stats.sync_latency.quantile_us(0.9), 512);
        assert_eq!(stats.sync_latency.quantile_us(1.0), 2 << 30);
        assert_eq!(stats.sync_latency.max_us, 5_000_000_000);
    }
}
