//! A decoder as the fuzz target sees it, and tools to define one.
//!
//! A fuzzer cannot guess checksums. Most decoders therefore run twice: on the input as it is, and with valid
//! checksums filled in or checksum errors ignored (see [`Bug::IgnoreChecksum`]).

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::fault::{Bug, plant};
use crate::rng::{Rng, SeededRng};

/// A decoder to be fuzzed.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    /// Name of the decoder and of its corpus directory.
    pub name: &'static str,
    /// Decodes the input and checks invariants, such as that encoding yields the same bytes. Panics if one is
    /// violated. Returns whether the input was accepted.
    pub run: fn(&[u8]) -> bool,
    /// Valid inputs, made by the encoder.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Decoder {
    /// Creates a decoder.
    #[must_use]
    pub const fn new(name: &'static str, run: fn(&[u8]) -> bool, seeds: fn() -> Vec<Vec<u8>>) -> Self {
        Self { name, run, seeds }
    }

    /// Decodes each file and `variations` random variations of it. Returns the number of files that were accepted.
    ///
    /// # Errors
    /// The first panic, with the input that caused it.
    pub(crate) fn replay(&self, files: &[(String, Vec<u8>)], variations: usize) -> Result<usize, String> {
        let decode = |name: &str, bytes: &[u8]| {
            catch_unwind(AssertUnwindSafe(|| (self.run)(bytes)))
                .map_err(|_| format!("{}: {name} made it panic; the bytes are {bytes:02x?}", self.name))
        };
        let mut accepted = 0;
        for (n, (name, bytes)) in files.iter().enumerate() {
            accepted += usize::from(decode(name, bytes)?);
            let rng = SeededRng::new(n as u64);
            for v in 0..variations {
                decode(&format!("{name}, variation {v}"), &variation(bytes, &rng))?;
            }
        }
        Ok(accepted)
    }
}

/// Changes the input randomly in a few places.
fn variation(bytes: &[u8], rng: &SeededRng) -> Vec<u8> {
    let mut out = bytes.to_vec();
    for _ in 0..=rng.below(3) {
        let place = |out: &Vec<u8>| usize::try_from(rng.below(out.len() as u64 + 1)).unwrap_or_default();
        let at = place(&out);
        match rng.below(6) {
            0 => out.truncate(at),
            1 => drop(out.splice(at..at, rng.next_u64().to_le_bytes())),
            2 => out.extend_from_within(at..),
            3 => drop(out.drain(at.min(place(&out))..at)),
            4 => {
                // Values that are likely to break a length or a count.
                let word = [u64::MAX, 0, 1, 1 << 31, 0x7f, 0x80][rng.below(6) as usize].to_le_bytes();
                out.iter_mut().skip(at).zip(word).for_each(|(to, from)| *to = from);
            }
            _ => out.iter_mut().skip(at).take(1).for_each(|b| *b ^= 1 << rng.below(8)),
        }
    }
    out
}

/// Runs `decode` normally and again with checksum errors ignored. Returns the result of the first run.
pub(crate) fn twice(decode: impl Fn() -> bool) -> bool {
    let accepted = decode();
    let _believed = (plant(Bug::IgnoreChecksum), plant(Bug::IgnoreChain));
    decode();
    accepted
}

/// Replaces the eight bytes at `at` with the checksum of everything before them.
pub(crate) fn with_checksum(bytes: &[u8], at: usize, sum: impl FnOnce(&[u8]) -> u64) -> Vec<u8> {
    let mut out = bytes.to_vec();
    if let Some((head, rest)) = out.split_at_mut_checked(at)
        && let Some(to) = rest.first_chunk_mut::<8>()
    {
        *to = sum(head).to_le_bytes();
    }
    out
}
