//! The commit timestamps of records, as pairs of LSN and timestamp.
//!
//! Entries contain only an LSN, and these pairs map it to a time. A table has the pairs of all records that it was made
//! from, even of those without entries. Compaction drops pairs below the history floor.

use crate::codec::{Cursor, Malformed, put_varint};
use crate::lsn::{CommitTs, Lsn};

/// A search decodes at most this many pairs.
const PAIRS_PER_INDEX_ENTRY: u64 = 128;

/// Ascending pairs of LSN and commit timestamp. They are stored as differences and need about three bytes each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitTimestamps {
    bytes: Vec<u8>,
    first: Option<(Lsn, CommitTs)>,
    last: Option<(Lsn, CommitTs)>,
    count: u64,
    /// Some of the pairs, each with the offset of the next one in `bytes`. It is only in memory.
    index: Vec<((Lsn, CommitTs), usize)>,
}

impl CommitTimestamps {
    /// Appends a pair. Its LSN must be higher than the last one.
    pub(crate) fn push(&mut self, lsn: Lsn, ts: CommitTs) -> Result<(), Malformed> {
        let (prev_lsn, prev_ts) = self.last.unwrap_or_default();
        let out_of_order = Malformed("commit times are not sorted");
        let lsn_step = lsn.0.checked_sub(prev_lsn.0).filter(|s| *s > 0).ok_or(out_of_order)?;
        let ts_step = ts.0.checked_sub(prev_ts.0).ok_or(out_of_order)?;
        put_varint(&mut self.bytes, lsn_step);
        put_varint(&mut self.bytes, ts_step);
        self.count_pair((lsn, ts), self.bytes.len());
        Ok(())
    }

    /// Notes the next pair, which ends at this offset.
    fn count_pair(&mut self, pair: (Lsn, CommitTs), end: usize) {
        self.first.get_or_insert(pair);
        self.last = Some(pair);
        self.count += 1;
        if self.count.is_multiple_of(PAIRS_PER_INDEX_ENTRY) {
            self.index.push((pair, end));
        }
    }

    /// Returns the memory of the pairs and their index in bytes, without spare capacity.
    pub(crate) const fn used_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(self.index.as_slice())
    }

    pub(crate) const fn first(&self) -> Option<(Lsn, CommitTs)> {
        self.first
    }

    pub(crate) const fn last(&self) -> Option<(Lsn, CommitTs)> {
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

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Lsn, CommitTs)> + '_ {
        self.iter_after(None, 0)
    }

    /// Iterates over the pairs after `last`, which ends at this offset.
    fn iter_after(&self, mut last: Option<(Lsn, CommitTs)>, offset: usize) -> impl Iterator<Item = (Lsn, CommitTs)> {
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
    pub(crate) fn last_where(&self, holds: impl Fn(Lsn, CommitTs) -> bool) -> Option<(Lsn, CommitTs)> {
        let entries = self.index.partition_point(|((l, t), _)| holds(*l, *t));
        let (start, offset) = entries.checked_sub(1).and_then(|n| self.index.get(n)).copied().unzip();
        self.iter_after(start, offset.unwrap_or(0)).take_while(|(l, t)| holds(*l, *t)).last().or(start)
    }
}

fn step(c: &mut Cursor<'_>, last: Option<(Lsn, CommitTs)>) -> Result<(Lsn, CommitTs), Malformed> {
    let (lsn, ts) = last.unwrap_or_default();
    let over = Malformed("commit time or LSN too large");
    let lsn_step = c.varint()?;
    if lsn_step == 0 {
        return Err(Malformed("commit times are not sorted"));
    }
    let next_lsn = lsn.0.checked_add(lsn_step).ok_or(over)?;
    let next_ts = ts.0.checked_add(c.varint()?).ok_or(over)?;
    Ok((Lsn(next_lsn), CommitTs(next_ts)))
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
        assert_eq!(back.last_where(|l, _| l <= Lsn(7)), Some((Lsn(6), CommitTs(1_000_021))));
        assert_eq!(back.last_where(|l, _| l <= Lsn(1)), None);
    }

    #[test]
    fn a_search_decodes_few_of_many_pairs() {
        let pair = |n: u64| (Lsn(n * 2), CommitTs(n / 300));
        let mut pushed = CommitTimestamps::default();
        (1..=100_000).map(pair).for_each(|(lsn, ts)| pushed.push(lsn, ts).unwrap());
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
