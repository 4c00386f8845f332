//! The commit timestamps of records, as pairs of LSN and timestamp.
//!
//! Entries contain only an LSN, and these pairs map it to a time. A table has the pairs of all records that it was made
//! from, even of those without entries. Compaction drops pairs below the history floor.

use crate::codec::{Cursor, Malformed, put_varint};
use crate::lsn::{CommitTs, Lsn, TimedLsn};

/// A search decodes at most this many pairs.
const PAIRS_PER_INDEX_ENTRY: u64 = 128;

/// Ascending pairs of LSN and commit timestamp. They are stored as differences and need about three bytes each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitTimestamps {
    bytes: Vec<u8>,
    first: Option<TimedLsn>,
    last: Option<TimedLsn>,
    count: u64,
    /// Some of the pairs, at which a search can start to decode. It is only in memory.
    index: Vec<IndexEntry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexEntry {
    pair: TimedLsn,
    /// Offset of the next pair in the encoded bytes.
    end: usize,
}

impl CommitTimestamps {
    /// Appends a pair. Its LSN must be higher than the last one.
    pub(crate) fn push(&mut self, lsn: Lsn, ts: CommitTs) -> Result<(), Malformed> {
        let previous = self.last.unwrap_or_default();
        let out_of_order = Malformed("commit times are not sorted");
        let lsn_step = lsn.0.checked_sub(previous.lsn.0).filter(|s| *s > 0).ok_or(out_of_order)?;
        let ts_step = ts.0.checked_sub(previous.ts.0).ok_or(out_of_order)?;
        put_varint(&mut self.bytes, lsn_step);
        put_varint(&mut self.bytes, ts_step);
        self.count_pair(TimedLsn { lsn, ts }, self.bytes.len());
        Ok(())
    }

    /// Notes the next pair, which ends at this offset.
    fn count_pair(&mut self, pair: TimedLsn, end: usize) {
        self.first.get_or_insert(pair);
        self.last = Some(pair);
        self.count += 1;
        if self.count.is_multiple_of(PAIRS_PER_INDEX_ENTRY) {
            self.index.push(IndexEntry { pair, end });
        }
    }

    /// Returns the memory of the pairs and their index in bytes, without spare capacity.
    pub(crate) const fn used_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(self.index.as_slice())
    }

    pub(crate) const fn first(&self) -> Option<TimedLsn> {
        self.first
    }

    pub(crate) const fn last(&self) -> Option<TimedLsn> {
        self.last
    }

    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn decode(mut bytes: Vec<u8>) -> Result<Self, Malformed> {
        let mut times = Self::default();
        let mut c = Cursor::new(&bytes);
        while !c.is_empty() {
            let pair = step(&mut c, times.last)?;
            times.count_pair(pair, bytes.len() - c.remaining());
        }
        bytes.shrink_to_fit();
        times.index.shrink_to_fit();
        Ok(Self { bytes, ..times })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = TimedLsn> + '_ {
        self.iter_after(None, 0)
    }

    /// Iterates over the pairs after `last`, which ends at this offset.
    fn iter_after(&self, mut last: Option<TimedLsn>, offset: usize) -> impl Iterator<Item = TimedLsn> {
        let mut c = Cursor::new(self.bytes.get(offset..).unwrap_or_default());
        std::iter::from_fn(move || {
            if c.is_empty() {
                return None;
            }
            // The bytes come from `push`, or `decode` verified them.
            last = step(&mut c, last).ok();
            last
        })
    }

    /// Returns the last pair for which `holds` is true. It must be true up to some pair and false for all later ones.
    pub(crate) fn last_where(&self, holds: impl Fn(Lsn, CommitTs) -> bool) -> Option<TimedLsn> {
        let holding = self.index.partition_point(|entry| holds(entry.pair.lsn, entry.pair.ts));
        let indexed = holding.checked_sub(1).and_then(|n| self.index.get(n));
        let start = indexed.map(|entry| entry.pair);
        let following = self.iter_after(start, indexed.map_or(0, |entry| entry.end));
        following.take_while(|pair| holds(pair.lsn, pair.ts)).last().or(start)
    }
}

fn step(c: &mut Cursor<'_>, last: Option<TimedLsn>) -> Result<TimedLsn, Malformed> {
    let TimedLsn { lsn, ts } = last.unwrap_or_default();
    let over = Malformed("commit time or LSN too large");
    let lsn_step = c.varint()?;
    if lsn_step == 0 {
        return Err(Malformed("commit times are not sorted"));
    }
    let next_lsn = lsn.0.checked_add(lsn_step).ok_or(over)?;
    let next_ts = ts.0.checked_add(c.varint()?).ok_or(over)?;
    Ok(TimedLsn { lsn: Lsn(next_lsn), ts: CommitTs(next_ts) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pairs_come_back_and_order_is_kept() {
        let mut t = CommitTimestamps::default();
        for n in 1..50 {
            t.push(Lsn(n * 2), CommitTs(1_000_000 + n * 7)).unwrap();
        }
        assert!(t.push(Lsn(98), CommitTs(2_000_000)).is_err());
        assert!(t.push(Lsn(99), CommitTs(3)).is_err());
        let back = CommitTimestamps::decode(t.as_bytes().to_vec()).unwrap();
        assert_eq!(back, t);
        assert_eq!(back.iter().count(), 49);
        assert_eq!(back.last_where(|l, _| l <= Lsn(7)), Some(TimedLsn { lsn: Lsn(6), ts: CommitTs(1_000_021) }));
        assert_eq!(back.last_where(|l, _| l <= Lsn(1)), None);
    }

    #[test]
    fn a_search_decodes_few_of_many_pairs() {
        let pair = |n: u64| TimedLsn { lsn: Lsn(n * 2), ts: CommitTs(n / 300) };
        let mut pushed = CommitTimestamps::default();
        (1..=100_000).map(pair).for_each(|TimedLsn { lsn, ts }| pushed.push(lsn, ts).unwrap());
        let times = CommitTimestamps::decode(pushed.as_bytes().to_vec()).unwrap();
        assert_eq!(times, pushed);
        for n in (1..600).chain(99_400..=100_000) {
            let steps = std::cell::Cell::new(0);
            let found = times.last_where(|lsn, _| {
                steps.set(steps.get() + 1);
                lsn <= Lsn(n * 2 + 1)
            });
            assert_eq!(found, Some(pair(n)));
            assert!(steps.get() < 150, "{} steps to pair {n}", steps.get());
        }
        assert_eq!(times.last_where(|_, ts| ts <= CommitTs(1)), Some(pair(599)));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            if let Ok(t) = CommitTimestamps::decode(bytes) {
                prop_assert_eq!(t.iter().count() as u64, t.count());
            }
        }
    }
}
