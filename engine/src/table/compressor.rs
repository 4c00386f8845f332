//! Compresses the blocks of a table with LZ4, and stops trying while that gains nothing.
//!
//! Encrypted or already compressed values would cost each flush and merge a fifth of its time. So after some blocks that have hardly
//! shrunk, only samples are compressed. The first sample that shrinks ends that.

use super::block_builder::KEPT_BYTES_MAX;

/// A block is incompressible if LZ4 saves less than this fraction of it.
const GAIN_DIVISOR: usize = 32;
/// The distance between two samples is this fraction of the incompressible bytes before them. That limits the compressible ones that
/// can be missed.
const SKIP_DIVISOR: usize = 32;
/// Maximum distance between two samples, in bytes.
const SKIP_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Compressor {
    output: Vec<u8>,
    /// Bytes since the last block that has shrunk.
    incompressible_bytes: usize,
    /// Bytes that may still be skipped before the next sample.
    skip_bytes: usize,
}

impl Compressor {
    /// Replaces the bytes from `start` on with a shorter, compressed form. Returns false if it leaves them as they are.
    pub(super) fn compress(&mut self, buffer: &mut Vec<u8>, start: usize) -> bool {
        let raw = &buffer[start..];
        self.incompressible_bytes = self.incompressible_bytes.saturating_add(raw.len());
        if let Some(left) = self.skip_bytes.checked_sub(raw.len()) {
            self.skip_bytes = left;
            return false;
        }
        // This is the size that LZ4 requires, so compression cannot fail.
        let bound = lz4::block::compress_bound(raw.len()).unwrap_or_default();
        if self.output.len() < bound {
            self.output = vec![0; bound];
        }
        let len = lz4::block::compress_to_buffer(raw, None, false, &mut self.output).unwrap_or(raw.len());
        if len < raw.len() - raw.len() / GAIN_DIVISOR {
            self.incompressible_bytes = 0;
        }
        self.skip_bytes = (self.incompressible_bytes / SKIP_DIVISOR).min(SKIP_BYTES_MAX);
        let is_shorter = len < raw.len();
        if is_shorter {
            buffer.truncate(start);
            buffer.extend_from_slice(&self.output[..len]);
        }
        if bound > KEPT_BYTES_MAX {
            self.output = Vec::new();
        }
        is_shorter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compresses runs of noise and of zeros in turn, and returns the share of all blocks that could have shrunk and did not.
    fn missed_share(noisy_blocks: usize, zero_blocks: usize) -> f64 {
        const BLOCKS: usize = 4000;
        let mut noise = vec![0; 4096];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let mut compressor = Compressor::default();
        let missed = (0..BLOCKS).filter(|n| {
            let is_noise = n % (noisy_blocks + zero_blocks) < noisy_blocks;
            !compressor.compress(&mut if is_noise { noise.clone() } else { vec![0; 4096] }, 0) && !is_noise
        });
        missed.count() as f64 / BLOCKS as f64
    }

    #[test]
    fn incompressible_blocks_cost_their_neighbors_little_space() {
        assert_eq!(missed_share(30, 1), 0.0);
        let runs =
            [33, 50, 100, 333, 1000].into_iter().flat_map(|noisy| [1, 5, 100].map(|zeros| missed_share(noisy, zeros)));
        let worst = runs.fold(0.0, f64::max);
        assert!(worst > 0.0, "no block was skipped");
        assert!(worst < 0.04, "{worst}");
    }
}
