//! Decides which blocks enter a full cache: only those that were missed before, not long ago.
//!
//! A block that is read once would otherwise evict blocks that are read often. This is the doorkeeper of TinyLFU
//! (Einziger, Friedman and Manes 2017), with a table of fingerprints instead of a Bloom filter. New fingerprints
//! overwrite old ones, so the table never has to be reset.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Number of fingerprints per block that fits into the cache.
const REMEMBERED: usize = 2;
/// One in this many misses checks whether the cache is full.
const ASKED: u64 = 256;

#[derive(Debug)]
pub(super) struct CacheAdmissionFilter {
    /// The fingerprints of missed blocks, or zero in an empty slot. The number of slots is a power of two.
    missed: Box<[AtomicU32]>,
    full: AtomicBool,
}

impl CacheAdmissionFilter {
    /// Creates a filter for a cache of about this many blocks.
    pub(super) fn new(blocks: usize) -> Self {
        Self { missed: (0..slots(blocks)).map(|_| AtomicU32::new(0)).collect(), full: AtomicBool::new(false) }
    }

    /// Returns the memory for a cache of about this many blocks, in bytes.
    pub(super) const fn bytes_of(blocks: usize) -> u64 {
        (slots(blocks) * size_of::<AtomicU32>()) as u64
    }

    /// Returns the memory in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        size_of_val(&*self.missed) as u64
    }

    /// Decides whether to cache a missed block with this hash. `is_full` tells whether the cache is full.
    pub(super) fn admits(&self, hash: u64, is_full: impl FnOnce() -> bool) -> bool {
        let at = hash as u32;
        let print = (hash >> 32) as u32 | 1;
        if hash.is_multiple_of(ASKED) {
            self.full.store(is_full(), Ordering::Relaxed);
        }
        if !self.full.load(Ordering::Relaxed) {
            return true;
        }
        let Some(slot) = self.missed.get(at as usize & (self.missed.len() - 1)) else { return true };
        if slot.load(Ordering::Relaxed) == print {
            return true;
        }
        slot.store(print, Ordering::Relaxed);
        false
    }
}

const fn slots(blocks: usize) -> usize {
    blocks.saturating_mul(REMEMBERED).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns hashes that are distributed like those of blocks.
    fn hash(n: u64) -> u64 {
        let z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (z ^ (z >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }

    #[test]
    fn a_full_cache_admits_only_blocks_that_are_missed_again_soon() {
        let admission = CacheAdmissionFilter::new(1000);
        assert_eq!((admission.bytes(), CacheAdmissionFilter::bytes_of(1000)), (8192, 8192));
        assert!((0..500).all(|n| admission.admits(hash(n), || false)));
        assert!(admission.admits(0, || false) && !admission.admits(256 << 40, || true));
        let first = (1000..1500).filter(|n| admission.admits(hash(*n), || true)).count();
        assert!(first < 5, "{first} were admitted at their first miss");
        let again = (1000..1500).filter(|n| admission.admits(hash(*n), || true)).count();
        assert!(again > 350, "only {again} of 500 repeatedly missed blocks were admitted");
        assert!((10_000..40_000).filter(|n| admission.admits(hash(*n), || true)).count() < 300);
        let late = (1000..1500).filter(|n| admission.admits(hash(*n), || true)).count();
        assert!(late < 5, "{late} were not forgotten");
        assert!(!admission.admits(hash(7), || true));
        assert!(admission.admits(0, || false) && admission.admits(hash(8), || false), "there is space again");
    }
}
