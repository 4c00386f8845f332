//! Probes the disk every second, to see how long a vote takes (R41), and whether an idle node's disk is stuck (R15).
//!
//! The log cannot tell the first: its writes in place can be fast while replacing a file is slow. Under load, it does show a stuck
//! disk. But an idle primary would notice that only when a client writes, and the client would have to wait for the failover.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::fs::write_atomic;
use mainstay_tasks::{spawn_blocking, timed};
use parking_lot::Mutex;

use super::Driver;
use crate::core::{STALL, Timeouts};

/// The file that a disk probe writes.
const NAME: &str = "DISKTEST";
/// A disk probe syncs the file and its directory.
const SYNCS_OF_TEST: u32 = 2;
const INTERVAL: Duration = Timeouts::SITE.timeout;

/// The results of the probes.
#[derive(Debug, Default)]
pub(super) struct DiskProbes(Mutex<DiskTestState>);

impl DiskProbes {
    pub(super) fn state(&self) -> DiskTestState {
        *self.0.lock()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskTestState {
    /// When the running probe began.
    running_since: Option<Duration>,
    /// Since when the probe has been running on an idle node.
    idle_since: Option<Duration>,
    /// How long the last two successful probes took.
    times: [Duration; 2],
}

impl DiskTestState {
    /// How long the probe has been running on an idle node, where no sync of the log can show that the disk is stuck.
    pub(super) fn idle_sync_age(&self, now: Duration) -> Duration {
        self.idle_since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Estimates the time of one sync. A single slow probe does not count, unless it has stalled.
    pub(super) fn sync_time(&self, now: Duration) -> Duration {
        let running = self.running_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let lasting = |earlier: Duration, later: Duration| if later >= STALL { later } else { earlier.min(later) };
        lasting(self.times[0], self.times[1]).max(lasting(self.times[1], running)) / SYNCS_OF_TEST
    }
}

impl Driver {
    /// How long syncs have taken lately; zero until that is measured.
    #[must_use]
    pub fn sync_time(&self) -> Duration {
        let now = self.now();
        self.disk.state().sync_time(now)
    }

    /// Replaces an empty file again and again.
    pub(super) async fn test_disk(self: Arc<Self>) {
        let mut last_seen = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let this = Arc::clone(&self);
            let began = self.now();
            self.disk.0.lock().running_since = Some(began);
            let mut test = spawn_blocking(move || this.run_disk_test(began));
            loop {
                let last = self.last().lsn;
                let is_idle = last_seen.replace(last) == Some(last);
                if is_idle {
                    self.disk.0.lock().idle_since.get_or_insert(self.now());
                }
                if tokio::time::timeout(INTERVAL, &mut test).await.is_ok() {
                    break;
                }
            }
            self.disk.0.lock().idle_since = None;
        }
    }

    /// Probes the disk, and notes the result on the blocking thread: tasks may wait while this node stores a vote.
    fn run_disk_test(&self, began: Duration) {
        let queued = self.now().saturating_sub(began);
        let (result, took) = timed(|| write_atomic(&*self.env.fs, &self.settings.dir, NAME, b""));
        let mut tests = self.disk.0.lock();
        tests.running_since = None;
        match result {
            Ok(()) => tests.times = [tests.times[1], queued + took],
            // It may not have reached its syncs. The disk is not stuck, and the next write to the log decides what the error means.
            Err(e) => tracing::debug!(error = %e, "the test of the disk failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_two_slow_tests_or_a_stall_and_until_a_fast_one() {
        let sync_ms = |times: [u64; 2], running| {
            let times = times.map(Duration::from_millis);
            let running_since = Some(Duration::ZERO);
            DiskTestState { running_since, idle_since: None, times }
                .sync_time(Duration::from_millis(running))
                .as_millis()
        };
        assert_eq!([sync_ms([2, 2000], 0), sync_ms([2, 2], 2000), sync_ms([4000, 2], 0)], [1, 1, 1]);
        assert_eq!([sync_ms([1000, 2000], 0), sync_ms([2, 2000], 1000)], [500, 500]);
        assert_eq!([sync_ms([2, 2], 4000), sync_ms([2, 4000], 0)], [2000, 2000]);
    }
}
