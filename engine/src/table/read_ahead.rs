//! Decides how many blocks a cursor reads at once.
//!
//! Compaction and verification read whole tables, so they always read ahead. Most scans are short and find their blocks
//! in the cache. So a scan reads single blocks at first, and reads ahead after a few cache misses: four blocks, then
//! twice as many each time. All scans of a tree share a limit for the memory that this takes.

use std::ops::Range;
use std::sync::Arc;

use super::cache::BlockCache;
use super::cache::CachePolicy;
use super::format::BlockHandle;

/// Maximum number of bytes to read at once. Reads that bypass the cache always use it.
pub(crate) const READ_AHEAD_BYTES: u64 = 256 << 10;

/// Number of blocks that a scan reads one by one before it reads ahead.
const SINGLE: u32 = 2;
/// Number of blocks in the first read-ahead of a scan.
const FIRST_BLOCKS: u64 = 4;

#[derive(Debug)]
struct MemoryReservation {
    cache: Arc<BlockCache>,
    bytes: u64,
}

impl MemoryReservation {
    /// Tries to reserve `to` bytes in total. Never releases any.
    fn grow(&mut self, to: u64) {
        let more = to.saturating_sub(self.bytes);
        if self.cache.reserve_run(more) {
            self.bytes += more;
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.cache.release_run(self.bytes);
    }
}

/// The blocks that a cursor has read ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    bytes: Vec<u8>,
    at: u64,
    reservation: Option<MemoryReservation>,
    /// Number of blocks that were not in the cache.
    misses: u32,
    /// Number of bytes to read next time.
    next: u64,
    /// A range that could not be read at once. Its blocks are read one by one.
    unreadable: Range<u64>,
}

/// Consecutive blocks as the file has them, with the offset of the first one.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileBytes<B> {
    pub(super) bytes: B,
    pub(super) offset: u64,
}

impl ReadAhead {
    /// A block was in the cache, so the next ones may be there too: read less ahead.
    pub(super) fn cache_hit(&mut self) {
        self.next /= 2;
    }

    pub(super) fn has(&self, handle: BlockHandle) -> bool {
        let end = self.at + self.bytes.len() as u64;
        handle.offset >= self.at && handle.end().is_some_and(|e| e <= end)
    }

    /// Returns the bytes of the last read.
    pub(super) fn bytes(&self) -> FileBytes<&[u8]> {
        FileBytes { bytes: &self.bytes, offset: self.at }
    }

    /// Returns how many bytes to read at once from `place` on, or `None` to read only this block.
    pub(super) fn bytes_wanted(
        &mut self,
        handle: BlockHandle,
        cache_policy: CachePolicy,
        cache: &Arc<BlockCache>,
    ) -> Option<u64> {
        if cache_policy == CachePolicy::Bypass {
            return Some(READ_AHEAD_BYTES);
        }
        self.misses = self.misses.saturating_add(1);
        if self.misses <= SINGLE || self.unreadable.contains(&handle.offset) {
            return None;
        }
        let wanted = self.next.clamp((FIRST_BLOCKS * handle.len).min(READ_AHEAD_BYTES), READ_AHEAD_BYTES);
        let reservation =
            self.reservation.get_or_insert_with(|| MemoryReservation { cache: Arc::clone(cache), bytes: 0 });
        reservation.grow(wanted);
        // If other scans have reserved the rest, use what this scan has.
        let wanted = wanted.min(reservation.bytes);
        self.next = wanted * 2;
        (wanted > handle.len).then_some(wanted)
    }

    /// Returns a buffer for `len` bytes that start at file offset `at`.
    pub(super) fn buffer(&mut self, at: u64, len: usize) -> &mut [u8] {
        // Allocate exactly this much, because the memory is limited and counted.
        self.bytes.reserve_exact(len.saturating_sub(self.bytes.len()));
        self.bytes.resize(len, 0);
        self.at = at;
        &mut self.bytes
    }

    /// Notes that `place` could not be read at once. Its blocks are then read one by one, which finds the damaged one.
    /// Do not try longer reads again, because a disk may take seconds for each attempt.
    pub(super) fn failed(&mut self, handle: BlockHandle) {
        self.bytes.clear();
        self.unreadable = handle.offset..handle.offset.saturating_add(handle.len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Options;

    fn wanted(run: &mut ReadAhead, at: u64, cache: &Arc<BlockCache>) -> Option<u64> {
        run.bytes_wanted(BlockHandle { offset: at, len: 4096 }, CachePolicy::Keep, cache)
    }

    #[test]
    fn a_scan_reads_further_ahead_with_every_cache_miss() {
        let cache = Arc::new(BlockCache::of(&Options::with_memory_limit(64 << 20)));
        let mut run = ReadAhead::default();
        let first: Vec<_> = (0..9).map(|n| wanted(&mut run, n << 20, &cache).map(|w| w >> 10)).collect();
        let most = Some(READ_AHEAD_BYTES >> 10);
        assert_eq!(first, [None, None, Some(16), Some(32), Some(64), Some(128), most, most, most]);
        run.cache_hit();
        run.cache_hit();
        assert_eq!(wanted(&mut run, 9 << 20, &cache), Some(READ_AHEAD_BYTES / 2), "two blocks were in the cache");
        let bypass =
            ReadAhead::default().bytes_wanted(BlockHandle { offset: 0, len: 4096 }, CachePolicy::Bypass, &cache);
        assert_eq!(bypass, Some(READ_AHEAD_BYTES));
    }

    #[test]
    fn after_an_error_blocks_are_read_one_by_one() {
        let cache = Arc::new(BlockCache::of(&Options::with_memory_limit(64 << 20)));
        let mut run = ReadAhead::default();
        assert!((0..5).filter_map(|n| wanted(&mut run, n << 20, &cache)).count() == 3);
        run.failed(BlockHandle { offset: 5 << 20, len: 64 << 10 });
        let blocks: Vec<_> = (0..17).map(|n| wanted(&mut run, (5 << 20) + (n << 12), &cache)).collect();
        assert_eq!(blocks.iter().position(Option::is_some), Some(16), "{blocks:?}");
    }

    #[test]
    fn scans_share_a_limit_for_reading_ahead() {
        // The scans share 1 MiB, enough for four reads of maximum size.
        let cache = Arc::new(BlockCache::of(&Options::with_memory_limit(64 << 20)));
        let mut runs: Vec<ReadAhead> = (0..40).map(|_| ReadAhead::default()).collect();
        let held =
            |runs: &[ReadAhead]| runs.iter().filter_map(|r| r.reservation.as_ref()).map(|r| r.bytes).sum::<u64>();
        for n in 0..20 {
            for run in &mut runs {
                let asked = wanted(run, n << 20, &cache);
                let own = run.reservation.as_ref().map_or(0, |r| r.bytes);
                assert!(asked.is_none_or(|w| w <= own), "more than it reserved");
            }
            assert!(held(&runs) <= 1 << 20, "{} bytes", held(&runs));
        }
        assert!(held(&runs) > 1 << 19, "the test had no effect");
        let mut late = ReadAhead::default();
        assert!((0..20).filter_map(|n| wanted(&mut late, n << 20, &cache)).all(|w| w <= 1 << 16));
        drop(runs);
        assert_eq!((0..20).filter_map(|n| wanted(&mut late, n << 20, &cache)).max(), Some(READ_AHEAD_BYTES));
    }
}
