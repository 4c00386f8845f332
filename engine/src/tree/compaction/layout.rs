//! Describes the tables of a tree for the selection of a compaction, and computes the target sizes of levels.

use std::fmt::Debug;
use std::sync::Arc;

use crate::KeyRange;
use crate::fault::{Bug, planted};
use crate::lsn::{CommitTs, Lsn};
use crate::table::cache::CachePolicy;
use crate::table::cursor::TableCursor;
use crate::table::reader::Table;
use crate::table::{RangeDelete, Span, is_system_key};
use crate::tree::flushed_ranges::FlushedRangeDeletes;
use crate::tree::manifest::LEVELS;
use crate::tree::version::TreeVersion;

/// Ratio between the target sizes of two adjacent levels.
pub(super) const FANOUT: u64 = 10;

/// The keys of a table, including those of its deletes.
pub(super) trait KeySet: Debug {
    /// Returns the lowest key at or above `from`. If that is unknown, it may return `from` itself.
    fn first_from(self: Arc<Self>, from: &[u8]) -> Option<Vec<u8>>;
}

impl KeySet for Table {
    fn first_from(self: Arc<Self>, from: &[u8]) -> Option<Vec<u8>> {
        let mut cursor =
            TableCursor::new(self, Arc::new(KeyRange::starting_at(from.to_vec())), false, CachePolicy::Keep);
        loop {
            // The merge will meet the same error, and report it.
            let Ok(_) = cursor.advance() else { return Some(from.to_vec()) };
            let entry = cursor.entry()?;
            if entry.value.is_some() || !planted(Bug::SkipTableOfDelete) {
                return Some(entry.key.to_vec());
            }
        }
    }
}

/// The properties of a table that matter for the selection.
#[derive(Clone, Debug, Default)]
pub(in crate::tree) struct TableSummary {
    pub(super) id: u128,
    pub(super) bytes: u64,
    /// Size of the entries before compression.
    pub(super) raw_bytes: u64,
    /// First and last key; `None` without entries.
    pub(super) keys: Option<Span<Vec<u8>>>,
    /// The table's keys. If `None`, the table counts as having every key between its first and its last.
    pub(super) key_set: Option<Arc<dyn KeySet>>,
    pub(super) entries: u64,
    pub(super) deletes: u64,
    pub(super) expiring: u64,
    /// Earliest and latest expiry.
    pub(super) expiry: Span<u64>,
    /// The range deletes, sorted by LSN.
    pub(super) ranges: Arc<[RangeDelete]>,
    pub(super) min_lsn: Lsn,
    pub(super) max_lsn: Lsn,
    /// Commit timestamp of the newest record that the table was made from. It is the same for all tables of a flush or merge.
    pub(super) max_ts: CommitTs,
    /// LSN of the newest record whose commit timestamp is in this table.
    pub(super) last_time: Lsn,
    /// Highest superseding LSN of a history table.
    pub(super) superseded: Lsn,
    /// Number of steps that scans have wasted on the table's deleted keys.
    pub(super) wasted_steps: u64,
    /// Number of scans that have had to seek in the table while it was in level 0.
    pub(super) seeks: u64,
}

impl TableSummary {
    pub(in crate::tree) fn of(table: &Arc<Table>) -> Self {
        let p = table.properties();
        Self {
            id: table.id(),
            bytes: table.bytes(),
            raw_bytes: p.raw_bytes,
            keys: (p.entries > 0).then(|| Span { first: p.min_key.clone(), last: p.max_key.clone() }),
            key_set: Some(Arc::clone(table) as Arc<dyn KeySet>),
            entries: p.entries,
            deletes: p.deletes,
            expiring: p.expiring,
            expiry: p.expiry,
            ranges: Arc::clone(table.ranges()),
            min_lsn: p.min_lsn,
            max_lsn: p.max_lsn,
            max_ts: p.max_ts,
            last_time: p.last_time.lsn,
            superseded: p.superseded,
            wasted_steps: table.wasted_steps(),
            seeks: table.seeks(),
        }
    }

    /// Returns the first and the last key. They are empty without entries, and so below all keys.
    pub(super) fn span(&self) -> Span<&[u8]> {
        self.keys
            .as_ref()
            .map_or_else(Span::default, |keys| Span { first: keys.first.as_slice(), last: keys.last.as_slice() })
    }

    /// Returns the lowest key at or above `from`, or one below that if it is unknown. This may read a block.
    pub(super) fn first_key_from(&self, from: &[u8]) -> Option<Vec<u8>> {
        let Span { first, last } = self.keys.as_ref().filter(|keys| from <= keys.last.as_slice())?;
        match &self.key_set {
            Some(keys) if first.as_slice() < from && from < last.as_slice() => Arc::clone(keys).first_from(from),
            _ => Some(from.max(first).to_vec()),
        }
    }

    /// Returns whether both tables may contain the same key.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (Some(ours), Some(theirs)) = (&self.keys, &other.keys) else { return false };
        ours.first <= theirs.last && theirs.first <= ours.last
    }

    /// Returns whether both tables have system keys, or both have others. Only then can a merge make one table of them.
    pub(super) fn has_same_kind_of_keys(&self, other: &Self) -> bool {
        // System keys sort first, so the first key shows whether a table has any, and the last one whether it has others.
        let has_system_keys = |t: &Self| is_system_key(t.span().first);
        let has_other_keys = |t: &Self| !is_system_key(t.span().last);
        (has_system_keys(self) && has_system_keys(other)) || (has_other_keys(self) && has_other_keys(other))
    }
}

/// Groups the tables of level 0, which are sorted from new to old, by the flush or merge that has written them. The groups have
/// separate ranges of LSNs, so the order of two groups is that of their versions of any key.
pub(in crate::tree) fn flushes(level0: &[TableSummary]) -> impl Iterator<Item = &[TableSummary]> {
    let mut min_lsn = Lsn::MAX;
    level0.chunk_by(move |newer, older| {
        min_lsn = min_lsn.min(newer.min_lsn);
        newer.max_ts == older.max_ts || min_lsn <= older.max_lsn
    })
}

/// All tables by level.
#[derive(Clone, Debug, Default)]
pub(super) struct LevelLayout {
    /// Level 0 is sorted from new to old. The others are sorted by key, and start with their tables without entries.
    pub(super) levels: [Vec<TableSummary>; LEVELS],
    pub(super) history: Vec<TableSummary>,
    pub(super) ranges: Arc<FlushedRangeDeletes>,
}

/// The tables of a sorted level, divided at a key.
pub(super) struct SplitLevel<'a> {
    /// The tables that end before the key.
    pub(super) before: &'a [TableSummary],
    /// The others. Only the first of them can contain the key.
    pub(super) rest: &'a [TableSummary],
}

impl LevelLayout {
    pub(super) fn of(version: &TreeVersion) -> Self {
        let candidates = |tables: &[Arc<Table>]| tables.iter().map(TableSummary::of).collect();
        Self {
            levels: std::array::from_fn(|n| version.levels.get(n).map(|t| candidates(t)).unwrap_or_default()),
            history: candidates(&version.history),
            ranges: Arc::clone(&version.ranges),
        }
    }

    pub(super) fn level(&self, level: usize) -> &[TableSummary] {
        self.levels.get(level).map_or(&[], Vec::as_slice)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &TableSummary> {
        self.levels.iter().flatten()
    }

    pub(super) fn sizes(&self) -> [u64; LEVELS] {
        std::array::from_fn(|n| self.level(n).iter().map(|t| t.bytes).sum())
    }

    /// Returns the deepest level below level 0 that has tables.
    pub(super) fn deepest(&self) -> Option<usize> {
        (1..LEVELS).rev().find(|level| !self.level(*level).is_empty())
    }

    /// Divides a level below level 0 at a key.
    pub(super) fn split_at(&self, level: usize, key: &[u8]) -> SplitLevel<'_> {
        let tables = self.level(level);
        let (before, rest) = tables.split_at(tables.partition_point(|t| t.span().last < key));
        SplitLevel { before, rest }
    }

    /// Returns the tables of a level below level 0 that overlap a table.
    pub(super) fn overlapping<'a>(
        &'a self,
        level: usize,
        table: &'a TableSummary,
    ) -> impl Iterator<Item = &'a TableSummary> {
        self.split_at(level, table.span().first).rest.iter().take_while(|t| t.overlaps(table))
    }

    /// Returns the tables in which a range delete may cover entries, each with its level.
    pub(super) fn touched_by<'a>(&'a self, range: &'a RangeDelete) -> impl Iterator<Item = (usize, &'a TableSummary)> {
        let starts_in_time = |t: &&TableSummary| range.keys.end.is_after(t.span().first);
        let level0 =
            self.level(0).iter().filter(starts_in_time).filter(|t| *range.keys.start <= *t.span().last).map(|t| (0, t));
        let sorted = (1..LEVELS).flat_map(move |level| {
            self.split_at(level, &range.keys.start).rest.iter().take_while(starts_in_time).map(move |t| (level, t))
        });
        level0.chain(sorted).filter(|(_, t)| t.min_lsn < range.lsn)
    }
}

/// Target sizes of the levels in bytes, and the level into which level 0 is merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LevelTargets {
    pub(crate) base: usize,
    pub(crate) bytes: [u64; LEVELS],
}

impl LevelTargets {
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
            base -= 1;
            size /= FANOUT;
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
        let of = |last: u64| LevelTargets::of(&[0, 0, 0, 0, 0, 0, last], 1000);
        assert_eq!((of(0).base, of(0).bytes), (6, [0, 0, 0, 0, 0, 0, 1000]));
        assert_eq!(of(900).base, 6);
        assert_eq!((of(2000).base, of(2000).bytes), (5, [0, 0, 0, 0, 0, 200, 2000]));
        assert_eq!((of(50_000).base, of(50_000).bytes), (4, [0, 0, 0, 0, 500, 5000, 50_000]));
        assert_eq!(of(u64::MAX).base, 1);
    }

    #[test]
    fn a_level_above_the_base_is_emptied_first() {
        let t = LevelTargets::of(&[0, 0, 7, 0, 0, 0, 900], 1000);
        assert_eq!((t.base, t.level(2)), (2, 0));
    }
}
