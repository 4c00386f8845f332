//! The keys and values. Both follow from a number, so that a reader can check them.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};

const VALUE_BYTES: usize = 1024;
/// Number of keys in each write of the import. etcd allows no more.
const BATCH: u64 = 128;
const BATCHES_AT_ONCE: usize = 16;

pub(super) type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The numbers of the keys that a restore must have.
pub(super) struct Expected {
    /// The import has written all keys below this number.
    pub(super) imported: u64,
    pub(super) acknowledged: BTreeSet<u64>,
}

pub(super) fn keys_in(gib: f64) -> u64 {
    (gib * f64::from(1 << 30)) as u64 / VALUE_BYTES as u64
}

/// Returns a key at a random place among the others.
pub(super) fn key(number: u64) -> Vec<u8> {
    format!("{:016x}-{number:x}", fastrand::Rng::with_seed(number).u64(..)).into_bytes()
}

pub(super) fn number_of(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(key).ok()?.split_once('-')?.1, 16).ok()
}

/// Returns a value that cannot be compressed.
pub(super) fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number).fill(&mut value);
    value
}

/// Writes the keys below `keys` as fast as the cluster takes them.
pub(super) async fn import<F: Future<Output = anyhow::Result<()>>>(
    keys: u64,
    put_all: impl Fn(Pairs) -> F,
) -> anyhow::Result<()> {
    let batch = |first: u64| put_all((first..keys.min(first + BATCH)).map(|n| (key(n), value(n))).collect());
    stream::iter((0..keys).step_by(BATCH as usize)).map(batch).buffer_unordered(BATCHES_AT_ONCE).try_collect().await
}
