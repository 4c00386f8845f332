//! Decides whether a write is the end of a delete that was sent in several writes. Reverting it alone would bring back only some keys.
//!
//! `mainstay delete` begins each part with the last key of the part before, so its parts are known whatever others write in between.
//! Other programs leave no such trace. Their deletes count as a series if one directly follows another that removed many keys.

use mainstay_engine::{CommitTs, Lsn};

/// Number of deleted keys from which a write counts as large. It is the size of a batch of `mainstay import`.
pub const MANY: u64 = 50;
/// A part of `mainstay delete` has at least this many keys, unless it is the last one.
const PART_KEYS_MIN: u64 = 16;
/// Maximum time between two writes of a series, in microseconds.
const PAUSE_MAX_US: u64 = 60_000_000;

/// What one write deletes.
#[derive(Clone, Debug, Default)]
pub struct DeleteSummary {
    /// The LSN of the write.
    pub lsn: Lsn,
    /// The commit timestamp of the write.
    pub ts: CommitTs,
    /// Number of single keys that the write deletes.
    keys: u64,
    ends: Option<EndKeys>,
    /// Whether the write may name keys that the reader cannot see.
    pub may_have_more: bool,
    /// Whether the write deletes a range.
    pub has_range: bool,
    /// Number of keys that the write's range deletes have removed. Counting may stop at [`MANY`].
    pub in_ranges: u64,
}

/// The first and the last single key that a write deletes, in the order of its operations.
#[derive(Clone, Debug)]
struct EndKeys {
    first: Vec<u8>,
    last: Vec<u8>,
}

impl DeleteSummary {
    /// Describes a write from the single keys that it deletes, in its order.
    pub fn new<'a>(lsn: Lsn, ts: CommitTs, mut keys: impl Iterator<Item = &'a [u8]>, has_range: bool) -> Self {
        let mut summary = Self { lsn, ts, has_range, ..Self::default() };
        if let Some(first) = keys.next() {
            let (count, last) = keys.fold((1, first), |(count, _), key| (count + 1, key));
            summary.keys = count;
            summary.ends = Some(EndKeys { first: first.to_vec(), last: last.to_vec() });
        }
        summary
    }

    /// Returns the key with which the next part begins, if this can be a part that has one.
    #[must_use]
    pub fn next_part_key(&self) -> Option<&[u8]> {
        self.ends.as_ref().filter(|_| self.keys >= PART_KEYS_MIN).map(|ends| &ends.last[..])
    }

    /// Whether the write has removed [`MANY`] keys, or names that many.
    #[must_use]
    pub const fn is_many(&self) -> bool {
        self.keys + self.in_ranges >= MANY
    }

    /// Whether the write can have removed more than one key.
    #[must_use]
    pub const fn is_bulk(&self) -> bool {
        self.has_range || self.keys > 1
    }
}

/// A series of deletes, which grows toward its beginning.
#[derive(Clone, Debug)]
pub struct DeleteSeries {
    /// The oldest write that is known to belong to the series.
    pub first: DeleteSummary,
    /// Whether the series consists of the parts of `mainstay delete`.
    has_parts: bool,
    /// Whether the write before `first` was seen, and does not belong to the series.
    is_separated: bool,
}

impl DeleteSeries {
    /// Creates a series that so far has only its last write.
    #[must_use]
    pub const fn ending_with(last: DeleteSummary) -> Self {
        Self { first: last, has_parts: false, is_separated: false }
    }

    /// Returns the time before which no write is expected to continue the series. `None` if none can.
    #[must_use]
    pub fn open_since(&self) -> Option<CommitTs> {
        let is_open = self.first.is_bulk() && (self.first.keys > 1 || !self.is_separated);
        is_open.then(|| CommitTs(self.first.ts.0.saturating_sub(PAUSE_MAX_US)))
    }

    /// Whether the series begins with the last key of a write.
    #[must_use]
    pub fn repeats_end_of(&self, write: &DeleteSummary) -> bool {
        let ends = write.ends.as_ref().zip(self.first.ends.as_ref());
        self.first.keys > 1 && ends.is_some_and(|(older, newer)| older.last == newer.first)
    }

    /// Processes the next older write to the same range of keys. Returns whether it belongs to the series.
    pub fn see(&mut self, write: &DeleteSummary) -> bool {
        let is_part = self.repeats_end_of(write) && (write.keys >= PART_KEYS_MIN || write.may_have_more);
        let is_adjacent = !self.is_separated && !self.has_parts && self.first.is_bulk();
        let belongs = is_part || (is_adjacent && write.is_many());
        if belongs {
            self.first = write.clone();
            self.has_parts = is_part;
        }
        self.is_separated = !belongs;
        belongs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(lsn: u64, numbers: std::ops::Range<u32>) -> DeleteSummary {
        let keys: Vec<_> = numbers.map(u32::to_be_bytes).collect();
        DeleteSummary::new(Lsn(lsn), CommitTs(lsn), keys.iter().map(|key| &key[..]), false)
    }

    fn range(lsn: u64, in_ranges: u64) -> DeleteSummary {
        DeleteSummary { in_ranges, ..DeleteSummary::new(Lsn(lsn), CommitTs(lsn), [].into_iter(), true) }
    }

    #[test]
    fn a_series_has_parts_or_neighbors_with_many_keys() {
        let put = |lsn| keys(lsn, 0..0);
        for (what, writes, first) in [
            ("batches", vec![put(1), keys(2, 0..100), keys(3, 100..200), keys(4, 200..202)], 2),
            ("small batches", vec![keys(1, 0..49), keys(2, 49..98)], 2),
            ("a key in common by chance", vec![keys(1, 0..3), keys(2, 2..4)], 2),
            ("the keys were written again", vec![keys(1, 0..500), put(2), keys(3, 0..500)], 3),
            ("one key after many", vec![keys(1, 0..500), keys(2, 500..501)], 2),
            ("parts among puts", vec![keys(1, 0..500), put(2), keys(3, 499..999), put(4), keys(5, 998..1000)], 1),
            ("parts after another delete", vec![keys(1, 0..500), keys(2, 500..1000), keys(3, 999..1500)], 2),
            ("ranges", vec![range(1, 49), range(2, 50), range(3, 1)], 2),
        ] {
            let mut series = DeleteSeries::ending_with(writes.last().unwrap().clone());
            writes.iter().rev().skip(1).for_each(|write| _ = series.see(write));
            assert_eq!(series.first.lsn, Lsn(first), "{what}");
        }
    }
}
