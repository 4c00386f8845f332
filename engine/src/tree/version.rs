//! One version of the tree: its memtables and tables at some point in time.
//!
//! A version never changes, except that the active memtable gets new entries, whose LSNs are above those of all
//! existing views. Flush and compaction create new versions.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::KeyRange;
use crate::error::Result;
use crate::limits::Options;
use crate::lsn::{CommitTs, HistoryFloor, Lsn, Position, TimedLsn};
use crate::table::cache::BlockCache;
use crate::table::cache::CachePolicy;
use crate::table::cursor::TableCursor;
use crate::table::filter::{FilterProbe, key_hash};
use crate::table::reader::Table;
use crate::table::{FoundVersion, GetCounts, RangeDelete, key_head};

use super::flushed_ranges::FlushedRangeDeletes;
use super::manifest::{LEVELS, ManifestState};
use super::memtable::{Memtable, MemtableCursor};
use super::merge_cursor::{HistoryCursor, LevelCursor, MergeCursor, MergeSource};
use super::waste::FlushTrigger;

/// Number of filters of level 0 to check at once.
const FILTER_GROUP_SIZE: usize = 8;

/// An open table and its level, which is `HISTORY` for a history table.
#[derive(Debug)]
pub(crate) struct TableInLevel {
    pub(crate) level: u8,
    pub(crate) table: Arc<Table>,
}

#[derive(Clone, Debug)]
pub(crate) struct TreeVersion {
    pub(crate) active: Arc<Memtable>,
    /// Memtables that get no more records, newest first.
    pub(crate) frozen: Vec<Arc<Memtable>>,
    /// `levels[0]` is sorted from new to old. Other levels are sorted by key and do not overlap; tables without entries
    /// come first. Scans and other versions share unchanged levels.
    pub(crate) levels: [Arc<Vec<Arc<Table>>>; LEVELS],
    /// For each level except level 0, the [`key_head`] of the last key of each table. With it, a point read finds the
    /// right table without reading the others.
    ends: [Arc<Vec<u128>>; LEVELS],
    /// Tables of superseded versions. Only reads at an older LSN need them.
    pub(crate) history: Vec<Arc<Table>>,
    /// The range deletes of all tables.
    pub(crate) ranges: Arc<FlushedRangeDeletes>,
    /// All records up to this position are in tables.
    pub(crate) flushed: Position,
    pub(crate) floor: HistoryFloor,
    /// The block cache, which also counts point reads.
    cache: Arc<BlockCache>,
    pub(crate) flush_trigger: Arc<FlushTrigger>,
}

impl TreeVersion {
    pub(crate) fn new(active: Memtable, state: &ManifestState, cache: Arc<BlockCache>, options: &Options) -> Self {
        Self {
            active: Arc::new(active),
            frozen: Vec::new(),
            levels: Default::default(),
            ends: Default::default(),
            history: Vec::new(),
            ranges: Arc::default(),
            flushed: state.flushed,
            floor: state.floor,
            cache,
            flush_trigger: Arc::new(FlushTrigger::new(options)),
        }
    }

    /// Returns a version with newer memtables, newest first, for reads at `lsn`.
    pub(super) fn below(&self, newer: &[Arc<Memtable>], lsn: Lsn) -> Self {
        let mut memtables = newer.iter().chain(self.memtables()).map(Arc::clone);
        let active = memtables.next().unwrap_or_else(|| Arc::clone(&self.active));
        let frozen = memtables.collect();
        Self {
            active,
            frozen,
            levels: self.levels.clone(),
            ends: self.ends.clone(),
            // Reads at or above the flushed LSN need no history tables, and copying the list takes time.
            history: if lsn < self.flushed.lsn { self.history.clone() } else { Vec::new() },
            ranges: Arc::clone(&self.ranges),
            flushed: self.flushed,
            floor: self.floor,
            cache: Arc::clone(&self.cache),
            flush_trigger: Arc::clone(&self.flush_trigger),
        }
    }

    /// Returns a version without this main table and the tables below it. It has all newer versions of the table's keys.
    pub(super) fn above(&self, id: u128) -> Self {
        let mut above = self.clone();
        let mut is_passed = false;
        for (n, level) in above.levels.iter_mut().enumerate() {
            let at = level.iter().position(|t| t.id() == id);
            if is_passed || at.is_some() {
                let newer = at.filter(|_| n == 0).and_then(|at| level.get(..at));
                *level = Arc::new(newer.unwrap_or_default().to_vec());
                is_passed = true;
            }
        }
        above
    }

    /// Returns whether a read at `at` finds something newer than the version `lsn` of `key`. What cannot be read does
    /// not count.
    pub(super) fn hides(&self, key: &[u8], lsn: Lsn, at: Lsn) -> bool {
        self.covering(key, at) > lsn
            || matches!(self.get_counted(key, at, &mut GetCounts::default()), Ok(Some(hit)) if hit.lsn > lsn)
    }

    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active).chain(&self.frozen)
    }

    /// Iterates over all tables except history tables.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.levels.iter().flat_map(|l| l.iter())
    }

    pub(crate) fn all_tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.tables().chain(&self.history)
    }

    pub(super) fn level_of(&self, id: u128) -> Option<u8> {
        (0..).zip(&self.levels).find(|(_, tables)| tables.iter().any(|t| t.id() == id)).map(|(level, _)| level)
    }

    /// Panics if [`TreeVersion::change_tables`] would make two tables of a level below level 0 overlap. Reads would miss keys there.
    pub(super) fn assert_no_overlap(&self, removed: &[u128], added: &[TableInLevel]) {
        let removed: BTreeSet<&u128> = removed.iter().collect();
        for (level, tables) in (0..).zip(&self.levels).skip(1) {
            if !added.iter().any(|new| new.level == level) {
                continue;
            }
            let staying = tables.iter().filter(|t| !removed.contains(&t.id()));
            let new = added.iter().filter(|new| new.level == level).map(|new| &new.table);
            let mut after: Vec<&Arc<Table>> = staying.chain(new).collect();
            after.sort_by_key(|&t| &t.properties().min_key);
            assert!(is_sorted_run(after), "tables of level {level} would overlap");
        }
    }

    /// Returns whether each level below level 0 is sorted by key, and has no overlapping tables.
    pub(super) fn has_sorted_levels(&self) -> bool {
        self.levels.iter().skip(1).all(|level| is_sorted_run(level.iter()))
    }

    pub(super) fn raise_floor(&mut self, floor: HistoryFloor) {
        debug_assert!(floor >= self.floor, "the history floor goes back from {:?} to {floor:?}", self.floor);
        self.floor = floor;
    }

    pub(crate) fn change_tables(&mut self, removed: &[u128], added: &[TableInLevel]) {
        let removed: BTreeSet<u128> = removed.iter().copied().collect();
        let mut ranged = added.iter().any(|new| !new.table.ranges().is_empty());
        let mut retain = |tables: &mut Vec<Arc<Table>>| {
            tables.retain(|t| {
                let goes = removed.contains(&t.id());
                ranged |= goes && !t.ranges().is_empty();
                !goes
            });
        };
        let mut changed: [bool; LEVELS] = std::array::from_fn(|n| added.iter().any(|new| usize::from(new.level) == n));
        let grown = changed;
        for (level, changed) in self.levels.iter_mut().zip(&mut changed) {
            if level.iter().any(|t| removed.contains(&t.id())) {
                retain(Arc::make_mut(level));
                *changed = true;
            }
        }
        retain(&mut self.history);
        for TableInLevel { level, table } in added {
            match self.levels.get_mut(usize::from(*level)) {
                Some(tables) => Arc::make_mut(tables).push(Arc::clone(table)),
                None => self.history.push(Arc::clone(table)),
            }
        }
        for ((n, tables), _) in self.levels.iter_mut().enumerate().zip(grown).filter(|(_, grown)| *grown) {
            match n {
                // Tables that can have a key in common have separate ranges of LSNs. The order of the others does not matter.
                0 => Arc::make_mut(tables).sort_by_key(|t| std::cmp::Reverse(t.properties().max_lsn)),
                _ => sort_by_key(Arc::make_mut(tables).as_mut_slice()),
            }
        }
        let sorted = self.levels.iter().zip(&mut self.ends).zip(changed).skip(1);
        for ((tables, ends), _) in sorted.filter(|(_, changed)| *changed) {
            *ends = Arc::new(tables.iter().map(|t| key_head(&t.properties().max_key)).collect());
        }
        if ranged {
            let tables: Vec<&Table> = self.levels.iter().flat_map(|level| level.iter()).map(|t| &**t).collect();
            Arc::make_mut(&mut self.ranges).update(&tables);
        }
    }

    /// Replaces the handle of the table that has the same ID.
    pub(crate) fn replace_table(&mut self, table: &Arc<Table>) {
        let levels = self.levels.iter_mut().filter(|l| l.iter().any(|t| t.id() == table.id()));
        let all = levels.flat_map(|l| Arc::make_mut(l).iter_mut()).chain(&mut self.history);
        all.filter(|t| t.id() == table.id()).for_each(|t| *t = Arc::clone(table));
    }

    /// Returns the highest LSN, at most `lsn`, of a range delete that covers `key`, or `ZERO`. Range deletes can extend
    /// beyond the keys of their table, so this checks all of them.
    pub(crate) fn covering(&self, key: &[u8], lsn: Lsn) -> Lsn {
        let in_tables = self.ranges.covering(key, lsn);
        self.memtables().filter(|m| m.has_ranges()).map(|m| m.covering(key, lsn)).fold(in_tables, Lsn::max)
    }

    /// Returns a part of the range delete that [`TreeVersion::covering`] finds. It contains `key`.
    pub(crate) fn covering_range(&self, key: &[u8], lsn: Lsn) -> Option<RangeDelete> {
        let in_memtables = self.memtables().filter_map(|m| m.covering_range(key, lsn));
        in_memtables.chain(self.ranges.covering_range(key, lsn)).max_by_key(|range| range.lsn)
    }

    /// Returns the lowest LSN above `above`, and at most `upto`, of a range delete that covers `key`.
    pub(crate) fn first_covering(&self, key: &[u8], above: Lsn, upto: Lsn) -> Option<Lsn> {
        let in_memtables = self.memtables().filter_map(|m| m.first_covering(key, above));
        in_memtables.chain(self.ranges.first_above(key, above)).min().filter(|lsn| *lsn <= upto)
    }

    pub(crate) fn has_ranges(&self) -> bool {
        !self.ranges.is_empty() || self.memtables().any(|m| m.has_ranges())
    }

    /// Returns the newest version of `key` at or below `lsn`, unless a range delete hides it.
    pub(crate) fn get(&self, key: &[u8], lsn: Lsn) -> Result<Option<FoundVersion>> {
        let mut counts = GetCounts::default();
        let found = self.get_counted(key, lsn, &mut counts);
        self.cache.count_get(&counts);
        found
    }

    fn get_counted(&self, key: &[u8], lsn: Lsn, counts: &mut GetCounts) -> Result<Option<FoundVersion>> {
        let hash = key_hash(key);
        let mut found = self.find(key, hash, lsn, counts)?;
        // Versions in history tables were superseded by flushed records, so newer reads never need them.
        if lsn < self.flushed.lsn {
            for table in &self.history {
                let older = table.get_superseded(key, hash, lsn, counts)?;
                found = if older.as_ref().map(|h| h.lsn) > found.as_ref().map(|h| h.lsn) { older } else { found };
            }
        }
        let Some(found) = found else { return Ok(None) };
        Ok((found.lsn >= self.covering(key, lsn)).then_some(found))
    }

    /// Searches the memtables and main tables from new to old. Each has older versions of the key than the one before,
    /// so the first match is the newest version.
    fn find(&self, key: &[u8], hash: u64, lsn: Lsn, counts: &mut GetCounts) -> Result<Option<FoundVersion>> {
        if let Some(found) = self.memtables().find_map(|m| m.get(key, hash, lsn)) {
            return Ok(Some(found));
        }
        let [level0, sorted @ ..] = &self.levels;
        let [_, ends @ ..] = &self.ends;
        if let Some(found) = find_overlapping(level0, key, hash, lsn, counts)? {
            return Ok(Some(found));
        }
        let head = key_head(key);
        for (level, ends) in sorted.iter().zip(ends).filter(|(l, _)| !l.is_empty()) {
            let tied = ends.partition_point(|e| *e < head);
            let ties = ends.get(tied..).map_or(0, |e| e.iter().take_while(|e| **e == head).count());
            let ties = level.get(tied..tied + ties).unwrap_or_default();
            let at = tied + ties.partition_point(|t| t.properties().max_key.as_slice() < key);
            if let Some(found) = find_at(level, at, key, hash, lsn, counts)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Merges all entries with these keys. The result contains every version that a read at `lsn` can see, and
    /// others.
    pub(crate) fn merge(&self, keys: KeyRange, reverse: bool, lsn: Lsn) -> MergeCursor {
        let bounds = Arc::new(keys);
        let mut sources = self.sources(&bounds, reverse, lsn, true);
        if lsn < self.flushed.lsn {
            // Versions in history tables were superseded by flushed records, so only an older read needs them.
            let seen = |t: &&Arc<Table>| t.properties().min_lsn <= lsn && t.properties().superseded > lsn;
            let cursor =
                |t: &Arc<Table>| TableCursor::new(Arc::clone(t), Arc::clone(&bounds), reverse, CachePolicy::Keep);
            let seen = self.history.iter().filter(seen).filter(|t| t.properties().overlaps(&bounds));
            sources.extend(seen.map(|t| MergeSource::History(HistoryCursor::new(cursor(t), Some(lsn)))));
        }
        MergeCursor::new(sources, reverse)
    }

    /// Merges all versions of the keys within `bounds` up to `lsn`, and possibly newer ones.
    pub(crate) fn merge_all(&self, bounds: &Arc<KeyRange>, lsn: Lsn) -> MergeCursor {
        let mut sources = self.sources(bounds, false, lsn, false);
        let cursor = |t: &Arc<Table>| TableCursor::new(Arc::clone(t), Arc::clone(bounds), false, CachePolicy::Keep);
        let history = self.history.iter().filter(|t| t.properties().overlaps(bounds));
        sources.extend(history.map(|t| MergeSource::History(HistoryCursor::new(cursor(t), None))));
        MergeCursor::new(sources, false)
    }

    /// Returns cursors over the memtables and tables, without history tables.
    fn sources(&self, bounds: &Arc<KeyRange>, reverse: bool, lsn: Lsn, newest_only: bool) -> Vec<MergeSource> {
        let [level0, sorted @ ..] = &self.levels;
        let count = self.memtables().count() + level0.len() + sorted.iter().filter(|l| !l.is_empty()).count();
        let mut sources: Vec<MergeSource> = Vec::with_capacity(count);
        for m in self.memtables().filter(|m| m.end().is_some()) {
            let cursor = MemtableCursor::new(Arc::clone(m), Arc::clone(bounds), reverse, lsn);
            sources.push(MergeSource::Memtable(if newest_only { cursor.newest_only() } else { cursor }));
        }
        let cursor = |t: &Arc<Table>| TableCursor::new(Arc::clone(t), Arc::clone(bounds), reverse, CachePolicy::Keep);
        for table in level0.iter().filter(|t| t.properties().overlaps(bounds)) {
            // The picker lets an expensive merge of level 0 wait only while scans pay little for that.
            table.count_seek();
            sources.push(MergeSource::Table(cursor(table)));
        }
        for level in sorted.iter().filter(|l| !l.is_empty()) {
            let level = LevelCursor::new(level, Arc::clone(bounds), reverse, CachePolicy::Keep);
            sources.push(MergeSource::Level(level));
        }
        sources
    }

    /// Returns the commit timestamp of the newest record at or below `lsn`, which must not be below the floor.
    pub(crate) fn time_at(&self, lsn: Lsn) -> Result<CommitTs> {
        let mut best = self.floor.record();
        for m in self.memtables() {
            best = m.time_at(lsn).map_or(best, |t| best.max(t));
        }
        for t in self.all_tables() {
            if best.lsn == lsn {
                break;
            }
            best = t.time_at(lsn)?.map_or(best, |t| best.max(t));
        }
        Ok(best.ts)
    }

    /// Returns the newest record that was committed at or before `ts`, which must not be before the floor.
    pub(crate) fn lsn_at(&self, ts: CommitTs) -> Result<TimedLsn> {
        let mut best = self.floor.record();
        for m in self.memtables() {
            best = m.lsn_at(ts).map_or(best, |t| best.max(t));
        }
        for t in self.all_tables() {
            best = t.lsn_at(ts)?.map_or(best, |t| best.max(t));
        }
        Ok(best)
    }
}

/// Returns whether the keys of each table are above those of the tables before it. Tables without entries do not count.
pub(super) fn is_sorted_run<'a>(tables: impl IntoIterator<Item = &'a Arc<Table>>) -> bool {
    let with_entries = tables.into_iter().map(|t| t.properties()).filter(|p| p.entries > 0);
    with_entries.is_sorted_by(|before, after| before.max_key < after.min_key)
}

/// Searches tables that can overlap, from new to old. Their filters are checked in groups, so that the processor loads
/// them in parallel.
fn find_overlapping(
    tables: &[Arc<Table>],
    key: &[u8],
    hash: u64,
    lsn: Lsn,
    counts: &mut GetCounts,
) -> Result<Option<FoundVersion>> {
    if tables.is_empty() {
        return Ok(None);
    }
    let probe = FilterProbe::of(hash);
    for group in tables.chunks(FILTER_GROUP_SIZE) {
        let passed = group.iter().rev().fold(0_u32, |passed, t| passed << 1 | u32::from(t.may_hold(&probe)));
        counts.excluded += group.len() as u64 - u64::from(passed.count_ones());
        for (n, table) in group.iter().enumerate() {
            if passed >> n & 1 == 1
                && let Some(found) = table.get(key, hash, lsn, counts)?
            {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

fn find_at(
    tables: &[Arc<Table>],
    at: usize,
    key: &[u8],
    hash: u64,
    lsn: Lsn,
    counts: &mut GetCounts,
) -> Result<Option<FoundVersion>> {
    let table = tables.get(at).filter(|t| t.properties().min_key.as_slice() <= key);
    table.map_or(Ok(None), |t| t.get(key, hash, lsn, counts))
}

/// Sorts tables by their first key. Those without entries come first, and searches never select them.
fn sort_by_key(tables: &mut [Arc<Table>]) {
    tables.sort_by(|a, b| {
        let a = a.properties();
        let b = b.properties();
        (a.entries > 0, &a.min_key).cmp(&(b.entries > 0, &b.min_key))
    });
}
