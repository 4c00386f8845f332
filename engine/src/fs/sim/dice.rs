//! Random decisions of the simulated disk.
//!
//! Each decision has its own generator, derived from the seed, the purpose and the moment. So a new decision in one
//! place does not change the others.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rng::{Rng, SeededRng};

/// A random number generator for one purpose at one moment.
#[derive(Debug)]
pub(super) struct ScopedRng(SeededRng);

impl ScopedRng {
    pub(super) fn new(seed: u64, purpose: &str, moment: u64, which: u64) -> Self {
        let mixed = xxh3_64_with_seed(purpose.as_bytes(), seed)
            ^ xxh3_64_with_seed(&moment.to_le_bytes(), 1)
            ^ xxh3_64_with_seed(&which.to_le_bytes(), 2);
        Self(SeededRng::new(mixed))
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub(super) fn below(&self, bound: usize) -> usize {
        usize::try_from(self.0.below(bound as u64)).unwrap_or(0)
    }

    pub(super) fn coin(&self) -> bool {
        self.0.below(2) == 0
    }

    pub(super) fn fill(&self, buf: &mut [u8]) {
        for chunk in buf.chunks_mut(8) {
            let bytes = self.0.next_u64().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

/// Decides which unsynced changes of a file or of the names survive a crash.
#[derive(Debug)]
pub(super) enum CrashOutcome {
    /// None survive.
    Nothing,
    /// Each change survives with probability `keep` / 4. If `ordered`, no change after the first lost one survives, as
    /// on a file system with a journal.
    Random { rng: ScopedRng, keep: usize, ordered: bool, lost: bool },
}

impl CrashOutcome {
    /// Chooses the probability at random too, so that different seeds include "all survive" and "none survive".
    pub(super) fn random(rng: ScopedRng) -> Self {
        let keep = rng.below(5);
        let ordered = rng.below(3) == 0;
        Self::Random { rng, keep, ordered, lost: false }
    }

    /// Returns whether the next change survives.
    pub(super) fn survives(&mut self) -> bool {
        match self {
            Self::Nothing => false,
            Self::Random { rng, keep, ordered, lost } => {
                let kept = rng.below(4) < *keep && !(*ordered && *lost);
                *lost |= !kept;
                kept
            }
        }
    }

    /// Returns true with probability 1/2, independently of `keep`.
    pub(super) fn coin(&self) -> bool {
        match self {
            Self::Nothing => false,
            Self::Random { rng, .. } => rng.coin(),
        }
    }

    /// Fills a range that was allocated but never written with random bytes.
    pub(super) fn junk(&self, buf: &mut [u8]) {
        if let Self::Random { rng, .. } = self {
            rng.fill(buf);
        }
    }
}
