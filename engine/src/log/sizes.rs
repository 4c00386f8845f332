//! Chooses the size of the next segment.
//!
//! A node's segments have the maximum size, except for the first two. Those of a database start small, and follow the rate and the size
//! of its writes.
//! Sizes are powers of two or the maximum, so that a steady load can reuse released segments.

use std::path::Path;
use std::time::Duration;

use crate::fs::Fs;
use crate::limits::{Options, SEGMENT_BYTES_MAX};

/// A segment should take this long to fill.
const FILL_TIME: Duration = Duration::from_secs(10);
/// A short burst makes the next segment at most this many times as large.
const GROWTH_MAX: u64 = 4;
/// A segment has at least this fraction of the size of the log, because each one is an open file.
const LOG_DIVISOR: u64 = 8;
/// A segment takes at most this fraction of the free disk space.
const DISK_DIVISOR: u64 = 8;

/// A new log creates this many segments at once: one to write to, and the next one.
const FIRST_SEGMENTS: u64 = 2;
/// The first segments have this fraction of the maximum size. That is what writes and deletes may still add when
/// another program has filled the disk.
const FIRST_DIVISOR: u64 = 8;
const FIRST_BYTES_MIN: u64 = 3 << 20;
/// The first segments are small only if the disk has room for this many full segments. A log that has two full segments
/// can reuse them without any free space, so it should get them while it can.
const AMPLE_SEGMENTS: u64 = 40;

/// Returns the size limit for the segment with number `seq` in `dir`. Small first segments make a start quick and cheap.
pub(super) fn limit_of(seq: u64, max: u64, fs: &dyn Fs, dir: &Path) -> u64 {
    let small = (max / FIRST_DIVISOR).next_multiple_of(FIRST_BYTES_MIN);
    let is_ample = || fs.free_bytes(dir).is_ok_and(|free| free / AMPLE_SEGMENTS >= max);
    if seq <= FIRST_SEGMENTS && small < max && is_ample() { small } else { max }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FilledSegment {
    pub(super) bytes: u64,
    /// Size of the frame that did not fit into the segment.
    pub(super) next_frame_bytes: u64,
    /// Size of the whole log, including what slots retain.
    pub(super) log_bytes: u64,
    /// When the segment became full, in monotonic time.
    pub(super) at: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSizer {
    min: u64,
    max: u64,
    next: u64,
    /// When the current segment was begun, in monotonic time.
    began: Duration,
}

impl SegmentSizer {
    pub(super) fn fixed(options: &Options) -> Self {
        let max = options.segment_bytes.min(SEGMENT_BYTES_MAX);
        Self { min: max, max, next: max, began: Duration::ZERO }
    }

    /// Starts again with segments of `min` bytes.
    pub(super) fn restart(&mut self, min: u64, now: Duration) {
        self.min = min;
        self.next = min;
        self.began = now;
    }

    pub(super) const fn min(&self) -> u64 {
        self.min
    }

    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn note(&mut self, FilledSegment { bytes, next_frame_bytes, log_bytes, at }: FilledSegment) {
        let took = at.saturating_sub(std::mem::replace(&mut self.began, at));
        let of_rate = (bytes as f64 * FILL_TIME.div_duration_f64(took).min(GROWTH_MAX as f64)) as u64;
        let wanted = of_rate.max(2 * next_frame_bytes).max(log_bytes / LOG_DIVISOR);
        self.next = wanted.next_power_of_two().clamp(self.min, self.max);
    }

    /// Makes the next segment smaller if only `free` bytes of the disk may be used.
    pub(super) fn limit(&mut self, free: u64) {
        let most = free / DISK_DIVISOR;
        if self.next > most {
            self.next = most.checked_ilog2().map_or(0, |bits| 1 << bits).max(self.min);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn sizes_follow_the_writes_within_their_limits() {
        for (bytes, seconds, next_frame_bytes, log_bytes, free, expected) in [
            (MIB, 0, 100, MIB, u64::MAX, 4 * MIB),
            (16 * MIB, 0, 100, MIB, u64::MAX, 24 * MIB),
            (4 * MIB, 10, 100, MIB, u64::MAX, 4 * MIB),
            (24 * MIB, 3600, 100, MIB, u64::MAX, MIB / 2),
            (MIB, 3600, 3 * MIB, MIB, u64::MAX, 8 * MIB),
            (MIB, 3600, 100, 64 * MIB, u64::MAX, 8 * MIB),
            (16 * MIB, 0, 100, MIB, 50 * MIB, 4 * MIB),
            (16 * MIB, 0, 100, MIB, 0, MIB / 2),
        ] {
            let filled = FilledSegment { bytes, next_frame_bytes, log_bytes, at: Duration::from_secs(seconds) };
            let [mut of_node, mut of_database] = [SegmentSizer::fixed(&Options::default()); 2];
            of_database.restart(MIB / 2, Duration::ZERO);
            for sizer in [&mut of_node, &mut of_database] {
                sizer.note(filled);
                sizer.limit(free);
            }
            assert_eq!((of_node.next(), of_database.next()), (24 * MIB, expected), "{filled:?}, {free} free");
        }
    }
}
