//! Describes the tables of a tree for the selection of a compaction, and computes the target sizes of levels.

use std::sync::Arc;

use crate::lsn::Lsn;
use crate::table::reader::Table;
use crate::table::{RangeDelete, below_end};
use crate::tree::manifest::LEVELS;
use crate::tree::version::Version;

/// Ratio between the target sizes of two adjacent levels.
pub(super) const FANOUT: u64 = 10;

/// The properties of a table that matter for the selection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) id: u128,
    pub(super) bytes: u64,
    /// First and last key; `None` without entries.
    pub(super) keys: Option<(Vec<u8>, Vec<u8>)>,
    pub(super) entries: u64,
    pub(super) deletes: u64,
    pub(super) expiring: u64,
    /// Earliest and latest expiry.
    pub(super) expiry: (u64, u64),
    pub(super) ranges: Vec<RangeDelete>,
    pub(super) min_lsn: Lsn,
    pub(super) max_lsn: Lsn,
    /// LSN of the newest record whose commit timestamp is in this table.
    pub(super) last_time: Lsn,
    /// Highest superseding LSN of a history table.
    pub(super) superseded: Lsn,
    /// Whether scans skipped many deletes in a row in this table.
    pub(super) crowded: bool,
}

impl Candidate {
    pub(super) fn of(table: &Arc<Table>) -> Self {
        let p = table.properties();
        Self {
            id: table.id(),
            bytes: table.bytes(),
            keys: (p.entries > 0).then(|| (p.min_key.clone(), p.max_key.clone())),
            entries: p.entries,
            deletes: p.deletes,
            expiring: p.expiring,
            expiry: p.expiry,
            ranges: table.ranges().to_vec(),
            min_lsn: p.min_lsn,
            max_lsn: p.max_lsn,
            last_time: p.last_time.0,
            superseded: p.superseded,
            crowded: table.is_crowded(),
        }
    }

    /// Returns whether both tables may contain the same key.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (Some((a, b)), Some((c, d))) = (&self.keys, &other.keys) else { return false };
        a <= d && c <= b
    }

    /// Returns whether the range delete covers older entries of this table.
    pub(super) fn partly_covered_by(&self, r: &RangeDelete) -> bool {
        let Some((first, last)) = &self.keys else { return false };
        self.min_lsn < r.lsn && below_end(first, &r.end) && r.start <= *last
    }

    /// Returns whether the range delete covers all entries of this table.
    pub(super) fn covered_by(&self, r: &RangeDelete) -> bool {
        let Some((first, last)) = &self.keys else { return false };
        self.max_lsn < r.lsn && r.start <= *first && below_end(last, &r.end)
    }
}

/// All tables by level.
#[derive(Clone, Debug, Default)]
pub(super) struct LevelLayout {
    /// Level 0 is sorted from new to old, the others by key.
    pub(super) levels: [Vec<Candidate>; LEVELS],
    pub(super) history: Vec<Candidate>,
}

impl LevelLayout {
    pub(super) fn of(version: &Version) -> Self {
        let candidates = |tables: &[Arc<Table>]| tables.iter().map(Candidate::of).collect();
        Self {
            levels: std::array::from_fn(|n| version.levels.get(n).map(|t| candidates(t)).unwrap_or_default()),
            history: candidates(&version.history),
        }
    }

    pub(super) fn level(&self, level: usize) -> &[Candidate] {
        self.levels.get(level).map_or(&[], Vec::as_slice)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Candidate> {
        self.levels.iter().flatten()
    }

    pub(super) fn sizes(&self) -> [u64; LEVELS] {
        std::array::from_fn(|n| self.level(n).iter().map(|t| t.bytes).sum())
    }

    /// Returns the tables of a level that overlap the range from the first to the last key of `others`, and all tables
    /// without entries.
    pub(super) fn overlapping<'a>(&'a self, level: usize, others: &[&Candidate]) -> Vec<&'a Candidate> {
        let keys = || others.iter().filter_map(|o| o.keys.as_ref());
        let first = keys().map(|(first, _)| first).min();
        let last = keys().map(|(_, last)| last).max();
        let hull = Candidate { keys: first.cloned().zip(last.cloned()), ..Candidate::default() };
        self.level(level).iter().filter(|t| t.keys.is_none() || hull.overlaps(t)).collect()
    }
}

/// Target sizes of the levels in bytes, and the level into which level 0 is merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Targets {
    pub(crate) base: usize,
    pub(crate) bytes: [u64; LEVELS],
}

impl Targets {
    /// Computes the targets from the size of the largest level, like the dynamic level sizes of RocksDB. The targets
    /// then change little while data moves down. Each level above the deepest one is smaller by [`FANOUT`], until one
    /// has at most `base_bytes`. That is the base level, and the levels above it should be empty.
    pub(crate) fn of(sizes: &[u64; LEVELS], base_bytes: u64) -> Self {
        let last = LEVELS - 1;
        let largest = sizes.iter().skip(1).copied().max().unwrap_or_default();
        let mut bytes = [0; LEVELS];
        let mut base = last;
        let mut size = largest;
        let mut set = |level: usize, size: u64| {
            if let Some(b) = bytes.get_mut(level) {
                *b = size.max(base_bytes / FANOUT).max(1);
            }
        };
        set(last, size.max(base_bytes));
        while base > 1 && size > base_bytes {
            (base, size) = (base - 1, size / FANOUT);
            set(base, size);
        }
        // After the tree shrank, there can be data above the base level. Level 0 must not pass it.
        let first_used = (1..LEVELS).find(|l| sizes.get(*l).is_some_and(|s| *s > 0)).unwrap_or(last);
        Self { base: base.min(first_used), bytes }
    }

    pub(crate) fn level(&self, level: usize) -> u64 {
        self.bytes.get(level).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_levels_are_used_as_the_last_one_grows() {
        let of = |last: u64| Targets::of(&[0, 0, 0, 0, 0, 0, last], 1000);
        assert_eq!((of(0).base, of(0).bytes), (6, [0, 0, 0, 0, 0, 0, 1000]));
        assert_eq!(of(900).base, 6);
        assert_eq!((of(2000).base, of(2000).bytes), (5, [0, 0, 0, 0, 0, 200, 2000]));
        assert_eq!((of(50_000).base, of(50_000).bytes), (4, [0, 0, 0, 0, 500, 5000, 50_000]));
        assert_eq!(of(u64::MAX).base, 1);
    }

    #[test]
    fn a_level_above_the_base_is_emptied_first() {
        let t = Targets::of(&[0, 0, 7, 0, 0, 0, 900], 1000);
        assert_eq!((t.base, t.level(2)), (2, 0));
    }
}
