//! An index of range deletes.
//!
//! `newest` has the highest LSN for each range of keys, which is enough for reads of current data: they need one
//! search, however many range deletes there are. `blocks` have all LSNs, for older reads and for compaction. Each block
//! divides the keys of 256 range deletes into fragments that do not overlap, with the LSNs that cover each fragment.
//! This limits the memory, even if many ranges overlap.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::lsn::Lsn;
use crate::table::RangeDelete;
use crate::{KeyBound, KeyRange};

/// Number of range deletes in a block. Each can add its LSN to every fragment of the block.
const BLOCK_RANGES: usize = 256;

#[derive(Clone, Debug)]
struct Fragment<T> {
    end: KeyBound,
    lsns: T,
}

impl<T> Fragment<T> {
    /// Returns the part of the range delete at `lsn` that this fragment holds. `start` is the fragment's key in its map.
    fn deleted_at<'a>(&'a self, start: &'a [u8], lsn: Lsn) -> RangeDelete<&'a [u8]> {
        RangeDelete { keys: KeyRange { start, end: self.end.borrowed() }, lsn }
    }
}

/// Fragments by their start. They do not overlap.
type Fragments<T> = BTreeMap<Vec<u8>, Fragment<T>>;

#[derive(Clone, Debug, Default)]
struct Block {
    /// The LSNs of each fragment are ascending.
    fragments: Fragments<Vec<Lsn>>,
    ranges: usize,
    first: Lsn,
    last: Lsn,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RangeDeleteIndex {
    newest: Fragments<Lsn>,
    /// Sorted by LSN.
    blocks: Vec<Block>,
    bytes: usize,
}

impl RangeDeleteIndex {
    pub(crate) fn of<'a>(ranges: impl Iterator<Item = &'a RangeDelete>) -> Self {
        let mut ranges: Vec<&RangeDelete> = ranges.collect();
        ranges.sort_by_key(|r| r.lsn);
        let mut out = Self::default();
        ranges.into_iter().for_each(|r| out.insert(r));
        out
    }

    /// Returns the approximate memory in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a range delete. Its LSN must not be lower than the previous one.
    pub(crate) fn insert(&mut self, r: &RangeDelete) {
        #[cfg(test)]
        tests::INSERTS.set(tests::INSERTS.get() + 1);
        if r.keys.is_empty() {
            return;
        }
        self.cover(r);
        if self.blocks.last().is_none_or(|b| b.ranges == BLOCK_RANGES) {
            self.blocks.push(Block { first: r.lsn, ..Block::default() });
        }
        if let Some(block) = self.blocks.last_mut() {
            self.bytes += block.insert(r);
        }
    }

    /// Replaces all fragments within the range with a single one.
    fn cover(&mut self, r: &RangeDelete) {
        self.bytes += cut_around(&mut self.newest, &r.keys);
        let inside = self.newest.range::<[u8], _>(r.keys.bounds());
        let inside: Vec<Vec<u8>> = inside.map(|(start, _)| start.clone()).collect();
        for start in inside {
            if let Some(f) = self.newest.remove(&start) {
                self.bytes = self.bytes.saturating_sub(size(&start, &f));
            }
        }
        let fragment = Fragment { end: r.keys.end.clone(), lsns: r.lsn };
        self.bytes += size(&r.keys.start, &fragment);
        self.newest.insert(r.keys.start.clone(), fragment);
    }

    /// Returns the highest LSN, at most `at`, of a range delete that covers `key`, or `ZERO`.
    pub(crate) fn covering(&self, key: &[u8], at: Lsn) -> Lsn {
        self.covering_fragment(key, at).map_or(Lsn::ZERO, |found| found.lsn)
    }

    /// Returns a part of the range delete that [`RangeDeleteIndex::covering`] finds. It contains `key`.
    pub(crate) fn covering_range(&self, key: &[u8], at: Lsn) -> Option<RangeDelete> {
        let found = self.covering_fragment(key, at)?;
        Some(RangeDelete { keys: found.keys.to_vec(), lsn: found.lsn })
    }

    fn covering_fragment(&self, key: &[u8], at: Lsn) -> Option<RangeDelete<&[u8]>> {
        let (start, newest) = find(&self.newest, key)?;
        if newest.lsns <= at {
            return Some(newest.deleted_at(start, newest.lsns));
        }
        let before = self.blocks.partition_point(|b| b.first <= at);
        self.blocks.iter().take(before).rev().find_map(|b| b.at_most(key, at))
    }

    /// Returns the lowest LSN above `lsn` of a range delete that covers `key`.
    pub(crate) fn first_above(&self, key: &[u8], lsn: Lsn) -> Option<Lsn> {
        find(&self.newest, key).filter(|(_, newest)| newest.lsns > lsn)?;
        let before = self.blocks.partition_point(|b| b.last <= lsn);
        self.blocks.iter().skip(before).find_map(|b| b.above(key, lsn))
    }
}

impl Block {
    /// Adds a range delete, and returns the number of bytes by which the memory grew.
    fn insert(&mut self, r: &RangeDelete) -> usize {
        self.ranges += 1;
        self.last = r.lsn;
        let mut grown = cut_around(&mut self.fragments, &r.keys);
        // Add the LSN to the existing fragments within the range, and create new ones between them.
        let mut gaps = Vec::new();
        let mut at = Some(r.keys.start.clone());
        for (start, f) in self.fragments.range_mut::<[u8], _>(r.keys.bounds()) {
            if let Some(from) = at.take().filter(|a| a < start) {
                gaps.push(KeyRange::between(from, start.clone()));
            }
            f.lsns.push(r.lsn);
            grown += size_of::<Lsn>();
            at = f.end.clone().into_key();
        }
        if let Some(from) = at.filter(|a| r.keys.end.is_after(a)) {
            gaps.push(KeyRange { start: from, end: r.keys.end.clone() });
        }
        for KeyRange { start, end } in gaps {
            let fragment = Fragment { end, lsns: vec![r.lsn] };
            grown += size(&start, &fragment);
            self.fragments.insert(start, fragment);
        }
        grown
    }

    fn at_most(&self, key: &[u8], at: Lsn) -> Option<RangeDelete<&[u8]>> {
        let (start, fragment) = find(&self.fragments, key)?;
        let (visible, _) = fragment.lsns.split_at(fragment.lsns.partition_point(|l| *l <= at));
        visible.last().map(|lsn| fragment.deleted_at(start, *lsn))
    }

    fn above(&self, key: &[u8], lsn: Lsn) -> Option<Lsn> {
        let (_, Fragment { lsns, .. }) = find(&self.fragments, key)?;
        lsns.get(lsns.partition_point(|l| *l <= lsn)).copied()
    }
}

trait HeapSize {
    fn bytes(&self) -> usize;
}

impl HeapSize for Lsn {
    fn bytes(&self) -> usize {
        0
    }
}

impl HeapSize for Vec<Lsn> {
    fn bytes(&self) -> usize {
        self.len() * size_of::<Lsn>()
    }
}

fn size<T: HeapSize>(start: &[u8], f: &Fragment<T>) -> usize {
    start.len() + f.end.key().map_or(0, <[u8]>::len) + f.lsns.bytes() + 2 * size_of::<Fragment<T>>()
}

/// Splits the fragments at both ends of a range, so that each is either within it or outside of it. Returns the number of bytes by
/// which the memory grew.
fn cut_around<T: HeapSize + Clone>(fragments: &mut Fragments<T>, keys: &KeyRange) -> usize {
    cut(fragments, &keys.start) + keys.end.key().map_or(0, |end| cut(fragments, end))
}

/// Splits the fragment that contains `key`, unless it starts there. Returns the number of bytes by which the memory
/// grew.
fn cut<T: HeapSize + Clone>(fragments: &mut Fragments<T>, key: &[u8]) -> usize {
    let before = fragments.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(key))).next_back();
    if let Some((_, f)) = before
        && f.end.is_after(key)
    {
        let behind = f.clone();
        f.end = KeyBound::Key(key.to_vec());
        let grown = size(key, &behind);
        fragments.insert(key.to_vec(), behind);
        return grown;
    }
    0
}

/// Returns the fragment that contains `key`, with its start.
fn find<'a, T>(fragments: &'a Fragments<T>, key: &[u8]) -> Option<(&'a Vec<u8>, &'a Fragment<T>)> {
    #[cfg(test)]
    tests::SEARCHES.set(tests::SEARCHES.get() + 1);
    let last = fragments.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
    last.filter(|(_, f)| f.end.is_after(key))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;

    use super::*;
    use proptest::prelude::*;

    thread_local! {
        /// Number of searches by this thread.
        pub(crate) static SEARCHES: Cell<u64> = const { Cell::new(0) };
        /// Number of range deletes that this thread has indexed.
        pub(crate) static INSERTS: Cell<u64> = const { Cell::new(0) };
    }

    type Bounds = (Vec<u8>, Vec<u8>);

    fn key(n: usize) -> Vec<u8> {
        format!("{n:06}").into_bytes()
    }

    /// Range deletes that trim a queue, that grow, that are nested, and that overlap.
    #[test]
    fn reads_need_one_search_and_memory_grows_linearly() {
        let n = 10_000;
        let apart = |i: usize| (key(2 * i), key(2 * i + 1));
        let growing = |i: usize| (key(0), key(i + 1));
        let nested = |i: usize| (key(i), key(2 * n - i));
        let across = |i: usize| (key(i * 7_919 % n), key(i * 7_919 % n + n / 2));
        let shapes: [&dyn Fn(usize) -> Bounds; 4] = [&apart, &growing, &nested, &across];
        for (shape, range) in shapes.into_iter().enumerate() {
            let of = |i: usize| RangeDelete { keys: KeyRange::between(range(i).0, range(i).1), lsn: Lsn(i as u64 + 1) };
            let ranges: Vec<_> = (0..n).map(of).collect();
            let index = RangeDeleteIndex::of(ranges.iter());
            assert!(index.bytes() / n <= 8 * 2 * BLOCK_RANGES + 500, "shape {shape}: {} bytes each", index.bytes() / n);
            for i in (0..2 * n).step_by(if cfg!(feature = "slow-tests") { 97 } else { 997 }) {
                let covers = || ranges.iter().filter(|r| r.keys.contains(&key(i))).map(|r| r.lsn);
                let before = SEARCHES.get();
                assert_eq!(index.covering(&key(i), Lsn::MAX), covers().max().unwrap_or_default(), "shape {shape}");
                assert_eq!(SEARCHES.get() - before, 1, "shape {shape}");
                let at = Lsn(i as u64 / 2);
                assert_eq!(index.covering(&key(i), at), covers().filter(|l| *l <= at).max().unwrap_or_default());
                assert_eq!(index.first_above(&key(i), at), covers().filter(|l| *l > at).min());
            }
        }
    }

    proptest! {
        #[test]
        fn it_equals_a_linear_search(ranges in proptest::collection::vec((0u8..12, 0u8..13), 0..20), times in 1usize..40) {
            // Repeat the ranges, so that there are several blocks.
            let list: Vec<RangeDelete> = ranges.iter().cycle().take(ranges.len() * times).zip(1..).map(|((a, b), lsn)| RangeDelete {
                keys: if *b == 12 { KeyRange::starting_at(vec![*a]) } else { KeyRange::between(vec![*a], vec![*b]) },
                lsn: Lsn(lsn),
            }).collect();
            let index = RangeDeleteIndex::of(list.iter().rev());
            for key in 0u8..14 {
                let covers = || list.iter().filter(|r| r.keys.contains(&[key])).map(|r| r.lsn);
                for lsn in (0..list.len() as u64 + 2).step_by(times).map(Lsn) {
                    let covering = covers().filter(|l| *l <= lsn).max().unwrap_or_default();
                    prop_assert_eq!(index.covering(&[key], lsn), covering);
                    let range = index.covering_range(&[key], lsn);
                    prop_assert_eq!(range.as_ref().map_or(Lsn::ZERO, |r| r.lsn), covering);
                    if let Some(range) = range {
                        let whole = &list[range.lsn.0 as usize - 1];
                        prop_assert!(range.keys.contains(&[key]) && (0u8..14).all(|k| !range.keys.contains(&[k]) || whole.keys.contains(&[k])));
                    }
                    prop_assert_eq!(index.first_above(&[key], lsn), covers().filter(|l| *l > lsn).min());
                }
            }
        }
    }
}
