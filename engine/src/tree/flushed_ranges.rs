//! The index of all range deletes that were flushed.
//!
//! It consists of a few tiers of very different sizes, so that a flush does not have to index all range deletes again. It may also
//! contain range deletes that compactions have dropped. Those are harmless, because they cover nothing.

use std::sync::Arc;

use crate::KeyRange;
use crate::lsn::Lsn;
use crate::table::RangeDelete;
use crate::table::reader::Table;

use super::range_index::RangeDeleteIndex;

/// Each tier has at least this many times the range deletes of all newer ones.
const FANOUT: usize = 8;
/// A tier with fewer range deletes is always merged with the next one, because each tier costs every read a search.
const TIER_MIN: usize = 1024;

/// The range deletes between two LSNs.
#[derive(Clone, Debug)]
struct Tier {
    index: Arc<RangeDeleteIndex>,
    count: usize,
    last: Lsn,
}

/// An index of range deletes that versions of the tree can share in parts.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushedRangeDeletes {
    /// Oldest first.
    tiers: Vec<Tier>,
}

impl FlushedRangeDeletes {
    pub(crate) fn of(ranges: &[RangeDelete]) -> Self {
        let mut out = Self::default();
        out.push(&ranges.iter().collect::<Vec<_>>());
        out
    }

    /// Adds the range deletes of a new flush. `tables` are all main tables of the tree.
    pub(super) fn update(&mut self, tables: &[&Table]) {
        let live: usize = tables.iter().map(|t| t.ranges().len()).sum();
        if self.tiers.iter().map(|tier| tier.count).sum::<usize>() > 2 * live {
            self.tiers.clear();
        }
        let mut count = self.missing(tables).len();
        if count > 0 {
            while let Some(tier) = self.tiers.pop_if(|tier| tier.count < TIER_MIN.max(FANOUT * count)) {
                count += tier.count;
            }
            self.push(&self.missing(tables));
        }
    }

    /// Returns the range deletes that are newer than all tiers.
    fn missing<'a>(&self, tables: &[&'a Table]) -> Vec<&'a RangeDelete> {
        let last = self.tiers.last().map_or(Lsn::ZERO, |tier| tier.last);
        tables.iter().flat_map(|t| t.ranges().iter().rev().take_while(|r| r.lsn > last)).collect()
    }

    fn push(&mut self, ranges: &[&RangeDelete]) {
        if let Some(last) = ranges.iter().map(|r| r.lsn).max() {
            let index = Arc::new(RangeDeleteIndex::of(ranges.iter().copied()));
            self.tiers.push(Tier { index, count: ranges.len(), last });
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.tiers.is_empty()
    }

    pub(crate) fn covering(&self, key: &[u8], at: Lsn) -> Lsn {
        let mut found = self.tiers.iter().rev().map(|tier| tier.index.covering(key, at));
        found.find(|lsn| *lsn > Lsn::ZERO).unwrap_or_default()
    }

    pub(crate) fn covering_range(&self, key: &[u8], at: Lsn) -> Option<RangeDelete> {
        self.tiers.iter().rev().find_map(|tier| tier.index.covering_range(key, at))
    }

    pub(crate) fn first_above(&self, key: &[u8], lsn: Lsn) -> Option<Lsn> {
        self.tiers.iter().filter(|tier| tier.last > lsn).find_map(|tier| tier.index.first_above(key, lsn))
    }

    /// Returns whether range deletes with LSNs above `above`, and at most `at`, cover all these keys.
    pub(crate) fn covers(&self, keys: KeyRange<&[u8]>, above: Lsn, at: Lsn) -> bool {
        let covering = |key: &[u8]| self.covering_range(key, at).filter(|range| range.lsn > above);
        // Each range delete of the chain covers the first key after the previous one.
        let mut chain = std::iter::successors(covering(keys.start), |range| range.keys.end.key().and_then(covering));
        chain.any(|range| keys.end <= range.keys.end.borrowed())
    }
}
