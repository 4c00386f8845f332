//! Bloom filters, which exclude tables that do not contain a key.
//!
//! A filter has ten bits per key. Each key sets six bits in one block of 512 bits, so that a lookup reads one cache
//! line. The encoded form is `probes u8 | bits, u64 LE`.

use xxhash_rust::xxh3::xxh3_64;

use crate::codec::{Cursor, Malformed};

const PROBES: u8 = 6;
const WORDS: usize = 8;
const BITS_PER_KEY: usize = 10;

pub(crate) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// A key to look up in many filters. Its bits are computed only once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FilterProbe {
    hash: u64,
    masks: [u64; WORDS],
}

impl FilterProbe {
    /// Creates the probe of a key with this [`key_hash`].
    pub(crate) fn of(hash: u64) -> Self {
        let mut masks = [0; WORDS];
        probes(hash).for_each(|FilterBit { word, mask }| masks[word] |= mask);
        Self { hash, masks }
    }
}

/// A block of 512 bits in one cache line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(64))]
struct Line([u64; WORDS]);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    blocks: Vec<Line>,
}

/// One bit of a filter's block.
pub(crate) struct FilterBit {
    pub(crate) word: usize,
    pub(crate) mask: u64,
}

/// Returns the bits that a hash sets in its block.
#[inline]
pub(crate) fn probes(hash: u64) -> impl Iterator<Item = FilterBit> {
    let mut h = hash as u32;
    (0..PROBES).map(move |_| {
        let bit = h >> 23;
        h = h.wrapping_mul(0x9e37_79b9);
        FilterBit { word: (bit / 64) as usize, mask: 1 << (bit % 64) }
    })
}

impl Filter {
    /// Builds a filter from the hashes of distinct keys.
    pub(crate) fn build(hashes: &[u64]) -> Self {
        let mut out = Self { blocks: vec![Line::default(); (hashes.len() * BITS_PER_KEY).div_ceil(512)] };
        for h in hashes {
            let at = out.slot(*h);
            if let Some(block) = out.blocks.get_mut(at) {
                probes(*h).for_each(|FilterBit { word, mask }| block.0[word] |= mask);
            }
        }
        out
    }

    fn slot(&self, hash: u64) -> usize {
        // The upper half of the hash selects the block, the lower half the bits.
        (((hash >> 32) * self.blocks.len() as u64) >> 32) as usize
    }

    /// Returns false if no key with this hash was added. May return true for other keys.
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        self.blocks.get(self.slot(hash)).is_some_and(|block| {
            probes(hash).fold(0, |missing, FilterBit { word, mask }| missing | (mask & !block.0[word])) == 0
        })
    }

    /// As [`Filter::may_contain`], for a key that is looked up in several filters.
    pub(crate) fn passes(&self, probe: &FilterProbe) -> bool {
        self.blocks.get(self.slot(probe.hash)).is_some_and(|line| {
            let missing = line.0.iter().zip(probe.masks).fold(0, |missing, (w, m)| missing | (m & !w));
            missing == 0
        })
    }

    /// Returns the size in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.blocks.len() * WORDS * 8
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + self.bytes());
        out.push(PROBES);
        self.blocks.iter().flat_map(|line| line.0).for_each(|w| out.extend_from_slice(&w.to_le_bytes()));
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        if c.u8()? != PROBES {
            return Err(Malformed("unknown filter format"));
        }
        let mut blocks = Vec::with_capacity(c.remaining() / (WORDS * 8));
        while !c.is_empty() {
            let mut line = Line::default();
            for w in &mut line.0 {
                *w = c.u64()?;
            }
            blocks.push(line);
        }
        Ok(Self { blocks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn few_false_positives() {
        let hashes: Vec<u64> = (0u32..10_000).map(|n| key_hash(&n.to_le_bytes())).collect();
        let f = Filter::build(&hashes);
        let wrong = (10_000u32..110_000).filter(|n| f.may_contain(key_hash(&n.to_le_bytes()))).count();
        assert!(wrong < 2_000, "{wrong} of 100000 false positives");
        assert!(!Filter::build(&[]).may_contain(7));
    }

    proptest! {
        #[test]
        fn no_false_negatives_and_it_round_trips(keys: Vec<Vec<u8>>) {
            let hashes: Vec<u64> = keys.iter().map(|k| key_hash(k)).collect();
            let f = Filter::build(&hashes);
            prop_assert!(hashes.iter().all(|h| f.may_contain(*h)));
            let others = (0..200_u64).map(|n| key_hash(&n.to_le_bytes()));
            prop_assert!(hashes.iter().copied().chain(others).all(|h| f.passes(&FilterProbe::of(h)) == f.may_contain(h)));
            prop_assert_eq!(Filter::decode(&f.encode()), Ok(f));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = Filter::decode(&bytes).map(|f| f.may_contain(1));
        }
    }
}
