//! The operations that an import writes atomically. A batch keeps only the last operation of each key.

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::HashMap;
use foldhash::quality::RandomState;

use super::lost::LostWrite;
use super::record::Operation;

/// Maximum size of a batch. A larger record gets its own batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchSize {
    pub(super) records: usize,
    /// Bytes of keys and values.
    pub(super) bytes: u64,
}

impl BatchSize {
    /// The default is small, because the writes of other clients wait for whole batches.
    pub(super) const DEFAULT: Self = Self { records: 50, bytes: 64 << 10 };

    /// The size for a user who chooses the number of records.
    pub(super) const fn of_records(records: usize) -> Self {
        Self { records, bytes: 1 << 20 }
    }
}

/// Records that are written atomically.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Number of the first line, starting at 1.
    pub(super) first_line: u64,
    pub(super) last_line: u64,
    /// Number of lines with an operation that has not expired.
    pub(super) records: u64,
    /// Bytes of keys and values.
    pub(super) bytes: u64,
    /// One operation per key: the last one in the batch.
    pub(super) operations: Vec<Operation>,
    has_range: bool,
    /// Set if the batch is one lost write, whatever its size.
    pub(super) lost: Option<Box<LostWrite>>,
    by_key: HashMap<u64, usize>,
}

/// All batches share a hasher, so that their hashes can be compared.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);

pub(super) fn hash(key: &[u8]) -> u64 {
    HASHER.hash_one(key)
}

impl Batch {
    /// Returns the hashes of the keys.
    pub(super) fn keys(&self) -> impl Iterator<Item = u64> {
        self.by_key.keys().copied()
    }

    /// Whether this batch deletes a range. Such a batch must not run at the same time as another.
    pub(super) fn is_range(&self) -> bool {
        self.has_range
    }

    /// Whether `next`, whose key has this hash, must go into a new batch.
    pub(super) fn is_full(
        &self,
        next: &Operation,
        key_hash: u64,
        lost: &Option<Box<LostWrite>>,
        size: BatchSize,
    ) -> bool {
        if self.lost.is_some() || lost.is_some() {
            return self.records > 0 && self.lost != *lost;
        }
        let same = self.by_key.get(&key_hash).and_then(|i| self.operations.get(*i));
        let clash = same.is_some_and(|o| o.key != next.key) || next.is_range() || self.is_range();
        let is_large = self.operations.len() >= size.records || self.bytes + next.bytes() > size.bytes;
        self.records > 0 && (is_large || clash)
    }

    pub(super) fn add(&mut self, line: u64, operation: Operation, key_hash: u64) {
        if self.records == 0 {
            self.first_line = line;
        }
        self.last_line = line;
        self.records += 1;
        self.bytes += operation.bytes();
        self.has_range |= operation.is_range();
        let next = self.operations.len();
        let at = *self.by_key.entry(key_hash).or_insert(next);
        if self.has_range {
            // Only a lost write has other operations beside a range. The cluster executes its puts last, whatever their order was.
            self.operations.retain(|earlier| !operation.replaces(earlier));
            return self.operations.push(operation);
        }
        match self.operations.get_mut(at).filter(|earlier| operation.replaces(earlier)) {
            Some(earlier) => *earlier = operation,
            None => self.operations.push(operation),
        }
    }
}
