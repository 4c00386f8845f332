//! Measures durations without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

// The engine's histogram of sync durations suits other durations, too.
use mainstay_engine::log::SyncLatency;

/// Counts durations in buckets, each twice as wide as the one before.
#[derive(Debug, Default)]
pub(super) struct DurationHistogram {
    buckets: [AtomicU64; 31],
    total_us: AtomicU64,
    max_us: AtomicU64,
}

impl DurationHistogram {
    pub(super) fn record(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = us.checked_ilog2().unwrap_or(0) as usize;
        if let Some(count) = self.buckets.get(bucket.min(self.buckets.len() - 1)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.total_us.fetch_add(us, Ordering::Relaxed);
        self.max_us.fetch_max(us, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> SyncLatency {
        SyncLatency {
            buckets: self.buckets.each_ref().map(|n| n.load(Ordering::Relaxed)),
            total_us: self.total_us.load(Ordering::Relaxed),
            max_us: self.max_us.load(Ordering::Relaxed),
        }
    }
}
