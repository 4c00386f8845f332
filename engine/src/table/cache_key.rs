//! The keys of the caches for table blocks, and their hash.

use std::hash::Hasher;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct CacheKey {
    /// The table's number, which is unique in this process.
    pub(super) table: u64,
    /// The offset of a data block, or the kind of a meta block.
    pub(super) block: u64,
}

/// Hashes cache keys. They are small internal numbers, so no random seed is needed, and simulations stay deterministic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CacheKeyHasher(u64);

impl Hasher for CacheKeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|b| self.write_u64(u64::from(*b)));
    }

    fn write_u64(&mut self, v: u64) {
        let mut z = (self.0 ^ v).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = z ^ (z >> 31);
    }
}
