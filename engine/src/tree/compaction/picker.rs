//! Picks what to compact next, from a description of the tables. It changes nothing.
//!
//! The first of these that applies is done:
//!
//! | | work | because |
//! |---|---|---|
//! | 1 | delete tables that no read can see | it frees space, and reads nothing |
//! | 2 | merge small history tables, if there are very many | each is an open file, and under steady writes a level is always due |
//! | 3 | compact the level that exceeds its limit most | writers are slowed down if it falls behind |
//! | 4 | merge tables in which scans have wasted steps | those steps have cost as much as the merge does |
//! | 5 | merge down a table that consists mostly of deletes | it frees what they hide |
//! | 6 | merge small history tables | reads at an older LSN search all of them |
//! | 7 | rewrite tables of the deepest level with old range deletes or useless entries | no merge may ever reach them |
//! | 8 | if the tree is idle, merge the upper levels down | it frees overwritten values |
//!
//! Each plan must keep the versions of a key ordered from level to level. `level0` and `inputs` have the rules for that.

use std::collections::BTreeSet;

use crate::KeyRange;
use crate::lsn::{CommitTs, HistoryFloor};
use crate::table::{RangeDelete, Span, successor};
use crate::tree::manifest::{LAST_LEVEL, LEVELS};
use crate::tree::waste;

use super::inputs::{MergeInputs, has_small_neighbor};
use super::layout::{LevelLayout, LevelTargets, TableSummary, flushes};
use super::level0;

/// A level that exceeds its target by more than this factor goes before level 0, however many tables wait there. Each merge of
/// level 0 rewrites the whole base level. If that kept growing, a backlog would get ever more expensive, and might never end.
const LEVEL0_SCORE_MAX: f64 = 2.0;
/// A table below level 0 is merged early if at least 1/2 of its entries are deletes.
const DELETES_DIVISOR: u64 = 2;
/// An early merge of a table with many deletes may read at most this many entries per delete.
const ENTRIES_PER_DELETE: u64 = 32;
/// Number of small history tables that trigger a merge.
const HISTORY_TABLES: usize = 16;
/// Number of small history tables that are merged before any level.
const HISTORY_TABLES_MAX: usize = 64;
/// Number of small history tables that trigger a merge in `pick_small`. Each table costs backups and restores requests.
const HISTORY_TABLES_FEW: usize = 3;
/// Approximate size of a merge of history tables in bytes. It must be short, because the levels wait for it.
const HISTORY_STEP_BYTES: u64 = 128 << 20;
/// History tables below this size are small, in bytes.
pub(super) const HISTORY_SMALL_BYTES: u64 = 16 << 20;
/// History tables without entries are small below this size, in bytes. This is an eighth of the size that a merge
/// creates.
const TIMES_SMALL_BYTES: u64 = 1 << 20;
/// A table of the deepest level is rewritten if at least 1/4 of its entries are useless.
const USELESS_DIVISOR: u64 = 4;
/// When the tree is idle, it is compacted further while more than 1/8 of its bytes are above the deepest level.
const SETTLED_DIVISOR: u64 = 8;

/// The next compaction to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Delete these tables, because no read can see anything in them.
    Delete(Vec<u128>),
    /// Move this table to a deeper level, because it overlaps nothing on the way.
    Move { id: u128, level: u8 },
    /// Merge these tables into a level.
    Merge { ids: Vec<u128>, level: u8 },
    /// Merge these history tables.
    MergeHistory(Vec<u128>),
}

/// The limits and the state that the picker needs besides the tables.
#[derive(Clone, Debug)]
pub(super) struct PickerOptions {
    /// Number of flushes in level 0 that triggers a merge.
    pub(super) level0_tables: usize,
    /// The value of `Options::level_base_bytes`; see [`LevelTargets::of`].
    pub(super) base_bytes: u64,
    /// A table whose entries have fewer bytes before compression is small. Merges absorb the small tables beside their outputs.
    pub(super) large_bytes: u64,
    pub(super) floor: HistoryFloor,
    /// Whether nothing writes to the tree. Then merge also what is not due yet.
    pub(super) idle: bool,
    /// Tables that stay unchanged, because they are damaged or not on this machine yet.
    pub(super) avoid: BTreeSet<u128>,
    pub(super) limit: MergeLimit,
}

/// What limits the size of a merge, with the maximum size of its inputs in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum MergeLimit {
    None,
    /// The merge that is due does not fit on the disk.
    DiskSpace(u64),
    /// A program waits for the merge.
    Time(u64),
}

impl MergeLimit {
    pub(super) const fn allows(self, bytes: u64) -> bool {
        match self {
            Self::None => true,
            Self::DiskSpace(bytes_max) | Self::Time(bytes_max) => bytes <= bytes_max,
        }
    }
}

impl PickerOptions {
    pub(super) fn avoids(&self, t: &TableSummary) -> bool {
        self.avoid.contains(&t.id)
    }

    pub(super) const fn is_small(&self, t: &TableSummary) -> bool {
        t.raw_bytes < self.large_bytes
    }
}

/// Picks the most important compaction. The module documentation lists the priorities.
pub(super) fn pick(layout: &LevelLayout, options: &PickerOptions) -> Option<Plan> {
    let targets = LevelTargets::of(&layout.sizes(), options.base_bytes);
    pick_delete_only(layout, options)
        .or_else(|| pick_history(layout, options, HISTORY_TABLES_MAX))
        .or_else(|| {
            due_levels(layout, options, &targets).find_map(|level| pick_level(layout, options, &targets, level))
        })
        .or_else(|| pick_scanned(layout, options, &targets))
        .or_else(|| pick_tombstone_heavy(layout, options))
        .or_else(|| pick_history(layout, options, HISTORY_TABLES))
        .or_else(|| pick_bottom_rewrite(layout, options))
        .or_else(|| pick_idle(layout, options, &targets))
}

/// Picks a compaction like [`pick`], for a [`MergeLimit::Time`]. Level 0 is then
/// merged within itself if it is too much work to merge it down.
pub(super) fn pick_small(layout: &LevelLayout, options: &PickerOptions) -> Option<Plan> {
    pick(layout, options)
        .or_else(|| level0::pick_within(layout, options, options.level0_tables))
        .or_else(|| pick_history(layout, options, HISTORY_TABLES_FEW))
}

/// Picks tables in which no read at or above the floor can see anything: history tables that are too old, and tables
/// that range deletes cover completely.
pub(super) fn pick_delete_only(layout: &LevelLayout, options: &PickerOptions) -> Option<Plan> {
    let floor = options.floor.lsn;
    let over = layout.history.iter().filter(|t| t.superseded <= floor);
    let is_covered = |t: &&TableSummary| {
        // The table's own range deletes go with it. So newer ones must cover their keys, too, unless no other table has such keys.
        let is_needless = |r: &RangeDelete| {
            layout.touched_by(r).all(|(_, other)| other.id == t.id)
                || layout.ranges.covers(r.keys.borrowed(), r.lsn, floor)
        };
        let Span { first, last } = t.span();
        t.keys.is_some()
            && layout.ranges.covers(KeyRange::between(first, &successor(last)), t.max_lsn, floor)
            && t.ranges.iter().all(is_needless)
    };
    let covered = layout.tables().filter(is_covered);
    let ids: Vec<u128> = over.chain(covered).filter(|t| t.last_time <= floor).map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::Delete(ids))
}

/// Picks all tables except history tables, to merge them into the deepest level.
pub(super) fn pick_all_main(layout: &LevelLayout, _: &PickerOptions) -> Option<Plan> {
    let ids: Vec<u128> = layout.tables().map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::Merge { ids, level: LAST_LEVEL })
}

pub(super) fn pick_all_history(layout: &LevelLayout, _: &PickerOptions) -> Option<Plan> {
    let ids: Vec<u128> = layout.history.iter().map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::MergeHistory(ids))
}

/// Returns the levels that exceed their limits, sorted by the ratio by which they do. The worst one comes first.
fn due_levels(layout: &LevelLayout, options: &PickerOptions, targets: &LevelTargets) -> impl Iterator<Item = usize> {
    let mut due = Vec::new();
    let waiting = flushes(layout.level(0)).count();
    if waiting > 0 && waiting >= options.level0_tables {
        due.push(((waiting as f64 / options.level0_tables.max(1) as f64).min(LEVEL0_SCORE_MAX), 0));
    }
    for (level, size) in layout.sizes().into_iter().enumerate().take(LEVELS - 1).skip(1) {
        let target = targets.level(level);
        if size > target {
            due.push((size as f64 / target.max(1) as f64, level));
        }
    }
    due.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    due.into_iter().map(|(_, level)| level)
}

/// Picks the cheapest way to make a level smaller: a move, or the table that overlaps the fewest bytes of the next level, relative to
/// its size.
fn pick_level(layout: &LevelLayout, options: &PickerOptions, targets: &LevelTargets, level: usize) -> Option<Plan> {
    if level == 0 {
        return level0::pick_due(layout, options, targets.base);
    }
    let tables = layout.level(level);
    for table in tables {
        if let Some(to) = move_down(layout, options, table, level) {
            return Some(Plan::Move { id: table.id, level: to as u8 });
        }
    }
    let cost = |t| layout.overlapping(level + 1, t).map(|o| o.bytes).sum::<u64>() as f64 / t.bytes.max(1) as f64;
    let mut by_cost: Vec<(f64, &TableSummary)> = tables.iter().map(|t| (cost(t), t)).collect();
    by_cost.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    by_cost.into_iter().find_map(|(_, t)| merge_down(layout, options, t, level)).map(MergeInputs::plan)
}

/// Returns the deepest level that a table can reach without passing one that it overlaps. That may be its own.
fn deepest_free_level(layout: &LevelLayout, table: &TableSummary, from: usize) -> usize {
    (from + 1..LEVELS).find(|level| layout.overlapping(*level, table).next().is_some()).unwrap_or(LEVELS) - 1
}

/// Returns the level to which a table can move unchanged, if there is one.
pub(super) fn move_down(
    layout: &LevelLayout,
    options: &PickerOptions,
    table: &TableSummary,
    from: usize,
) -> Option<usize> {
    let to = deepest_free_level(layout, table, from);
    let may_move = to > from && table.keys.is_some() && !options.avoids(table);
    (may_move && !has_small_neighbor(layout, options, table, to)).then_some(to)
}

/// Returns the inputs for a merge that takes a table below level 0 down. A table of the last level is rewritten there.
fn merge_down<'a>(
    layout: &'a LevelLayout,
    options: &PickerOptions,
    table: &'a TableSummary,
    from: usize,
) -> Option<MergeInputs<'a>> {
    let to = deepest_free_level(layout, table, from).max(from + 1).min(LEVELS - 1);
    MergeInputs::of(layout, options, &[table], to)
}

/// Picks tables whose deleted keys have cost scans as much as a merge does. It drops the deletes, or takes them closer to what they hide.
fn pick_scanned(layout: &LevelLayout, options: &PickerOptions, targets: &LevelTargets) -> Option<Plan> {
    level0::pick_scanned(layout, options, targets.base).or_else(|| {
        let tables = (1..LEVELS).flat_map(|level| layout.level(level).iter().map(move |t| (level, t)));
        let scanned = tables.filter(|(_, t)| t.wasted_steps >= waste::price(t.bytes));
        let mut merges = scanned.filter_map(|(level, t)| merge_down(layout, options, t, level));
        merges.find(MergeInputs::is_justified_by_scans).map(MergeInputs::plan)
    })
}

/// Picks a table below level 0 that consists mostly of deletes, unless they are too few for the tables that they fall into.
fn pick_tombstone_heavy(layout: &LevelLayout, options: &PickerOptions) -> Option<Plan> {
    let tables = (1..LEVELS).flat_map(|level| layout.level(level).iter().map(move |t| (level, t)));
    let mut heavy = tables.filter(|(_, t)| t.deletes > 0 && t.deletes.saturating_mul(DELETES_DIVISOR) >= t.entries);
    heavy.find_map(|(level, table)| {
        let inputs = merge_down(layout, options, table, level)?;
        let entries: u64 = inputs.tables().map(|t| t.entries).sum();
        (entries <= table.deletes.saturating_mul(ENTRIES_PER_DELETE)).then(|| inputs.plan())
    })
}

/// Picks small history tables, if there are at least this many. The limit for tables without entries is lower: a
/// merge of larger ones would create as many tables as it reads.
fn pick_history(layout: &LevelLayout, options: &PickerOptions, at_least: usize) -> Option<Plan> {
    let small_below = |t: &TableSummary| if t.entries > 0 { HISTORY_SMALL_BYTES } else { TIMES_SMALL_BYTES };
    let is_small = |t: &&TableSummary| t.bytes < small_below(t) && !options.avoids(t);
    let small: Vec<&TableSummary> = layout.history.iter().filter(is_small).collect();
    if small.len() < at_least {
        return None;
    }
    let mut ids = Vec::new();
    let mut bytes = 0;
    for t in small {
        if bytes >= HISTORY_STEP_BYTES {
            break;
        }
        ids.push(t.id);
        bytes += t.bytes;
    }
    options.limit.allows(bytes).then_some(Plan::MergeHistory(ids))
}

/// Picks a table of the deepest level whose range deletes can be dropped, or that has many useless entries. `rewrite` compares
/// this with the other causes of a rewrite.
fn pick_bottom_rewrite(layout: &LevelLayout, options: &PickerOptions) -> Option<Plan> {
    let level = layout.deepest()?;
    layout.level(level).iter().find_map(|t| {
        let useless = t.deletes + if t.max_lsn <= options.floor.lsn { expired(t, options.floor.ts) } else { 0 };
        let is_mostly_useless = useless > 0 && useless.saturating_mul(USELESS_DIVISOR) >= t.entries;
        let taken = with_covered_tables(layout, options, t, level).or_else(|| is_mostly_useless.then(|| vec![t]))?;
        MergeInputs::of(layout, options, &taken, level).map(MergeInputs::plan)
    })
}

/// Returns a table and those in which its range deletes at or below the floor may cover something. A merge of these drops the range
/// deletes. Returns `None` if another level has such a table. It also waits until at least half of the range deletes are that old,
/// because the floor rises in small steps.
fn with_covered_tables<'a>(
    layout: &'a LevelLayout,
    options: &PickerOptions,
    table: &'a TableSummary,
    level: usize,
) -> Option<Vec<&'a TableSummary>> {
    let (old, new) = table.ranges.split_at(table.ranges.partition_point(|r| r.lsn <= options.floor.lsn));
    if old.len() < new.len().max(1) {
        return None;
    }
    let mut tables = vec![table];
    let mut ids = BTreeSet::from([table.id]);
    for (other_level, other) in old.iter().flat_map(|range| layout.touched_by(range)) {
        if other_level != level || options.avoids(other) {
            return None;
        }
        tables.extend(ids.insert(other.id).then_some(other));
    }
    Some(tables)
}

/// Estimates the number of expired entries, as if all expiry times were distributed evenly.
fn expired(t: &TableSummary, now: CommitTs) -> u64 {
    let Span { first, last } = t.expiry;
    if t.expiring == 0 || now.0 < first {
        return 0;
    }
    // The whole range of times has 2^64 values, which `u64` cannot represent.
    let upto = |end: u64| u128::from(end.saturating_sub(first)) + 1;
    u64::try_from(u128::from(t.expiring) * upto(now.0.min(last)) / upto(last)).unwrap_or(t.expiring)
}

/// When the tree is idle, merges the upper levels down if they are large compared to the deepest one.
fn pick_idle(layout: &LevelLayout, options: &PickerOptions, targets: &LevelTargets) -> Option<Plan> {
    let sizes = layout.sizes();
    let deepest = layout.deepest().unwrap_or(LEVELS - 1);
    let bottom = sizes.get(deepest).copied().unwrap_or_default();
    let above: u64 = sizes.iter().take(deepest).sum();
    if !options.idle || above == 0 || above.saturating_mul(SETTLED_DIVISOR) < bottom {
        return None;
    }
    (0..deepest).find_map(|level| pick_level(layout, options, targets, level))
}
