//! A merge of tables: how it is split into parts that several threads can work on, and how it is finished.
//!
//! The history floor is fixed when the merge starts. Range deletes and commit timestamps belong to no single part, so
//! `finish` writes them. It also verifies that no entry was lost.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use crate::KeyRange;
use crate::error::{Error, Result};
use crate::lsn::{HistoryFloor, Lsn};
use crate::table::cache::CachePolicy;
use crate::table::cursor::TableCursor;
use crate::table::format::Origin;
use crate::table::read_ahead::READ_AHEAD_BYTES;
use crate::table::reader::Table;
use crate::table::times::CommitTimestamps;
use crate::table::{RangeDelete, Span};
use crate::tree::manifest::HISTORY;
use crate::tree::merge_cursor::{LevelCursor, MergeCursor, MergeSource};
use crate::tree::version::{TableInLevel, TreeVersion};
use crate::tree::{Tree, waste};

use super::layout::LevelLayout;
use super::other_tables::OtherTables;
use super::outputs::OutputTables;
use super::part::{MergeKind, MergePart, cut};
use super::picker::HISTORY_SMALL_BYTES;
use super::version_filter::VersionFilter;

/// Maximum size of the commit timestamps in one history table, in bytes.
const TIMES_BYTES: usize = 8 << 20;
/// Memory for the next values of all inputs of a part, in bytes. Larger values are read twice.
const WAITING_VALUES_BYTES: usize = 16 << 20;
/// Number of keys to sample, in order to divide a merge into parts of similar size.
const SAMPLES: u64 = 256;
/// The parts may read ahead this fraction of the memory limit, or `AHEAD_LEAST` bytes if that is more.
const MEMORY_DIVISOR: u64 = 16;
const AHEAD_LEAST: u64 = 4 << 20;

/// What all parts of a merge have in common. It does not change while they run.
#[derive(Debug)]
pub(super) struct Merge {
    pub(super) inputs: Vec<Arc<Table>>,
    pub(super) floor: HistoryFloor,
    /// Monotonic time of its start, and the size of its inputs from level 0 if it moves them down.
    pub(super) started: Duration,
    pub(super) level0_bytes: u64,
    /// Range deletes that must be kept, because they still hide something.
    ranges: Vec<RangeDelete>,
}

/// A merge that has not begun yet, with its parts in the order of their keys.
pub(super) struct SplitMerge {
    pub(super) merge: Merge,
    pub(super) parts: Vec<MergePart>,
}

impl SplitMerge {
    /// Prepares a merge of the tables `ids` into `level`. With `above`, it also drops the versions that those tables hide.
    pub(super) fn new(
        tree: &Tree,
        version: &TreeVersion,
        ids: &[u128],
        level: u8,
        floor: HistoryFloor,
        above: Option<&Arc<TreeVersion>>,
    ) -> Self {
        let ids: BTreeSet<u128> = ids.iter().copied().collect();
        let is_input = |t: &Table| ids.contains(&t.id());
        let inputs: Vec<Arc<Table>> = version.all_tables().filter(|t| is_input(t)).cloned().collect();
        debug_assert_eq!(inputs.len(), ids.len(), "an input of the merge is not in the tree");
        let max_ts = inputs.iter().map(|t| t.properties().max_ts).max().unwrap_or_default();
        let ranges = ranges_left(version, &inputs, &ids, floor.lsn);
        let [level0, ..] = &version.levels;
        let level0_bytes = level0.iter().filter(|t| level > 0 && is_input(t)).map(|t| t.properties().raw_bytes).sum();
        // No output may overlap a table that stays in a sorted level. In level 0 and among history tables, it may.
        let sorted_target = version.levels.get(usize::from(level)).filter(|_| level > 0);
        let staying = sorted_target.into_iter().flat_map(|tables| tables.iter()).filter(|t| !is_input(t));
        let boundaries: Vec<&[u8]> = staying.map(|t| &*t.properties().min_key).collect();

        let mut parts = Vec::new();
        for (number, keys) in split_keys(tree, &inputs, level).into_iter().enumerate() {
            let kind = if level == HISTORY {
                MergeKind::History(floor.lsn)
            } else {
                let others = OtherTables::of_merge(version, usize::from(level), is_input);
                let filter = VersionFilter::new(Arc::clone(&version.ranges), floor, others);
                MergeKind::Main(filter.with_above(above.cloned()))
            };
            let mut outputs = OutputTables::new(tree, Origin::Compaction, level, max_ts);
            outputs.set_boundaries(&boundaries);
            let cursor = read_inputs(version, &ids, &Arc::new(keys));
            parts.push(MergePart::new(number, kind, cursor, outputs, !ranges.is_empty()));
        }
        let started = tree.env.clock.monotonic();
        Self { merge: Merge { inputs, floor, started, level0_bytes, ranges }, parts }
    }
}

impl Merge {
    pub(super) fn input_bytes(&self) -> u64 {
        self.inputs.iter().map(|t| t.bytes()).sum()
    }

    /// Passes on the wasted steps that this merge has not used up, as far as their deletes are still there. Otherwise small merges would
    /// reset the count again and again, and the large one that removes the deletes would never be justified.
    pub(super) fn pass_on_wasted_steps(&self, outputs: &[TableInLevel]) {
        let wasted: u64 = self.inputs.iter().map(|t| t.wasted_steps()).sum();
        let left = wasted.saturating_sub(waste::price(self.input_bytes()));
        let deletes: u64 = self.inputs.iter().map(|t| t.properties().deletes).sum();
        for TableInLevel { table, .. } in outputs {
            table.add_wasted_steps(left.saturating_mul(table.properties().deletes) / deletes.max(1));
        }
    }

    /// Writes range deletes and commit timestamps after all parts are merged, and makes the outputs durable.
    pub(super) fn finish(&self, parts: &mut [MergePart]) -> Result<()> {
        if !self.ranges.is_empty() {
            // Add the range deletes to an existing table. Create a table only if there is none.
            let last = parts.iter().rposition(|p| p.outputs.has_open_main()).unwrap_or_default();
            for (n, part) in parts.iter_mut().enumerate() {
                part.outputs.finish_main(if n == last { &self.ranges } else { &[] }, &CommitTimestamps::default())?;
            }
        }
        if let Some((first, others)) = parts.split_first_mut() {
            for part in others {
                part.outputs.finish_history(&CommitTimestamps::default())?;
            }
            self.keep_times(&mut first.outputs)?;
            first.outputs.sync()?;
        }
        let expected: u64 = self.inputs.iter().map(|t| t.properties().entries).sum();
        let read: u64 = parts.iter().map(|p| p.read).sum();
        let written: u64 = parts.iter().map(|p| p.outputs.entries()).sum();
        let dropped: u64 = parts.iter().flat_map(|p| &p.dropped).sum();
        if read == expected && written + dropped == expected {
            return Ok(());
        }
        let what = format!(
            "the compaction lost entries: {expected} expected, {read} read, {written} written, {dropped} dropped"
        );
        let path = self.inputs.first().map(|t| t.path().to_owned()).unwrap_or_default();
        Err(Error::corruption(&path, 0, None, what))
    }

    /// Writes the commit timestamps above the floor to history tables. In the main tables, every later merge would have
    /// to rewrite them.
    fn keep_times(&self, outputs: &mut OutputTables) -> Result<()> {
        let lsns = |t: &Arc<Table>| Span { first: t.properties().first_time.lsn, last: t.properties().last_time.lsn };
        let mut inputs: Vec<_> = self.inputs.iter().filter(|t| lsns(t).last > self.floor.lsn).cloned().collect();
        inputs.sort_by_key(lsns);
        let mut kept = CommitTimestamps::default();
        // Usually the inputs have separate ranges of LSNs. Only the timestamps of overlapping ones are in memory at the
        // same time.
        while let Some(mut group) = inputs.first().map(lsns) {
            let mut together = 1;
            while let Some(next) = inputs.get(together).map(lsns)
                && next.first <= group.last
            {
                together += 1;
                group.last = group.last.max(next.last);
            }
            let times = inputs.drain(..together).map(|t| t.times()).collect::<Result<Vec<_>>>()?;
            let mut above: Vec<_> = times.iter().map(|t| t.iter().filter(|pair| pair.lsn > self.floor.lsn)).collect();
            // The heap has the next pair of each table with the table's number, the lowest LSN first.
            let firsts =
                above.iter_mut().enumerate().filter_map(|(n, pairs)| pairs.next().map(|pair| Reverse((pair, n))));
            let mut heads: BinaryHeap<_> = firsts.collect();
            while let Some(mut first) = heads.peek_mut() {
                let Reverse((pair, n)) = *first;
                kept.push(pair.lsn, pair.ts)?;
                match above.get_mut(n).and_then(Iterator::next) {
                    Some(pair) => *first = Reverse((pair, n)),
                    None => _ = PeekMut::pop(first),
                }
                if kept.as_bytes().len() >= TIMES_BYTES {
                    outputs.finish_history(&std::mem::take(&mut kept))?;
                }
            }
        }
        outputs.finish_history(&kept)
    }
}

/// Returns the range deletes of the inputs that are above the floor, or that hide something outside of the inputs.
fn ranges_left(version: &TreeVersion, inputs: &[Arc<Table>], ids: &BTreeSet<u128>, floor: Lsn) -> Vec<RangeDelete> {
    if inputs.iter().all(|t| t.ranges().is_empty()) {
        return Vec::new();
    }
    let layout = LevelLayout::of(version);
    let is_needed = |r: &&RangeDelete| r.lsn > floor || layout.touched_by(r).any(|(_, t)| !ids.contains(&t.id));
    inputs.iter().flat_map(|t| t.ranges().iter()).filter(is_needed).cloned().collect()
}

/// Divides the keys into ranges, one per merging thread if there is enough data. A merge within level 0 is meant to
/// reduce the number of tables, so it is not divided.
fn split_keys(tree: &Tree, inputs: &[Arc<Table>], level: u8) -> Vec<KeyRange> {
    let bytes: u64 = inputs.iter().map(|t| t.bytes()).sum();
    // Small history tables would have to be merged again.
    let least =
        if level == HISTORY { tree.options.table_bytes.max(HISTORY_SMALL_BYTES) } else { tree.options.table_bytes };
    let parts_with_data = bytes / least.max(1);
    // Each part reads ahead in each input.
    let ahead: u64 = inputs.iter().map(|t| t.bytes().min(READ_AHEAD_BYTES)).sum();
    let parts_in_memory = (tree.options.memory_limit / MEMORY_DIVISOR).max(AHEAD_LEAST) / ahead.max(1);
    let parts =
        usize::try_from(parts_with_data.min(parts_in_memory)).unwrap_or(usize::MAX).min(tree.options.merge_threads);
    if level == 0 || parts < 2 {
        return vec![KeyRange::all()];
    }
    let samples = inputs.iter().map(|t| {
        let count = t.bytes().saturating_mul(SAMPLES) / bytes.max(1);
        t.sample_keys(usize::try_from(count).unwrap_or_default() + 1)
    });
    match samples.collect::<Result<Vec<_>>>() {
        Ok(samples) => cut(samples.concat(), parts),
        // The merge will find the same error and report the damaged table.
        Err(_) => vec![KeyRange::all()],
    }
}

/// Returns a cursor over all entries of the inputs `ids` within the bounds. It bypasses the cache, whose blocks reads still need.
fn read_inputs(version: &TreeVersion, ids: &BTreeSet<u128>, bounds: &Arc<KeyRange>) -> MergeCursor {
    let picked = |tables: &[Arc<Table>]| tables.iter().filter(|t| ids.contains(&t.id())).cloned().collect::<Vec<_>>();
    let cursor = |t: Arc<Table>| TableCursor::new(t, Arc::clone(bounds), false, CachePolicy::Bypass);
    let [level0, sorted @ ..] = &version.levels;
    let alone = picked(level0).into_iter().chain(picked(&version.history));
    let mut sources: Vec<MergeSource> = alone.map(|t| MergeSource::Table(cursor(t))).collect();
    for tables in sorted.iter().map(|l| picked(l)).filter(|t| !t.is_empty()) {
        sources.push(MergeSource::Level(LevelCursor::new(
            &Arc::new(tables),
            Arc::clone(bounds),
            false,
            CachePolicy::Bypass,
        )));
    }
    MergeCursor::new(sources, false).with_memory(WAITING_VALUES_BYTES)
}
