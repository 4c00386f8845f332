//! Selects what to compact next.
//!
//! This is a pure function of the tables. It must keep the versions of each key ordered from level to level. So a table
//! of level 0 only moves down together with all older tables that overlap it, and every merge includes the overlapping
//! tables of the target level.

use std::collections::BTreeSet;

use crate::lsn::{CommitTs, Lsn};
use crate::tree::manifest::{LAST_LEVEL, LEVELS};

use super::layout::{Candidate, LevelLayout, Targets};

/// Maximum number of tables of level 0 in one merge.
const LEVEL0_MAX: usize = 16;
/// A level that exceeds its target by more than this factor goes before level 0, however many tables wait there. Each merge of
/// level 0 rewrites the whole base level. If that kept growing, a backlog would get ever more expensive, and might never end.
const LEVEL0_SCORE_MAX: f64 = 2.0;
/// A table above the deepest level is merged early if at least 1/2 of its entries are deletes.
const DELETES_DIVISOR: u64 = 2;
/// Number of small history tables that trigger a merge.
const HISTORY_TABLES: usize = 16;
/// Number of small history tables that are merged before anything else. Under steady writes a level is always due, so
/// they would otherwise never be merged, and each of them is an open file.
const HISTORY_TABLES_MAX: usize = 64;
/// The same as [`HISTORY_TABLES`] for a short run. Each table costs every backup and restore some requests.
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

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Delete these tables, because no read can see anything in them.
    Delete(Vec<u128>),
    /// Move this table to a deeper level, because it overlaps nothing on the way.
    Move(u128, u8),
    /// Merge these tables into a level.
    Merge(Vec<u128>, u8),
    /// Merge these history tables.
    MergeHistory(Vec<u128>),
}

/// Input for the selection besides the tables.
#[derive(Clone, Debug)]
pub(super) struct PickerOptions {
    /// Number of tables in level 0 that triggers a merge.
    pub(super) level0_tables: usize,
    /// See [`Targets::of`].
    pub(super) base_bytes: u64,
    pub(super) floor: (Lsn, CommitTs),
    /// Whether nothing writes to the tree. Then merge also what is not due yet.
    pub(super) idle: bool,
    /// Tables that stay unchanged, because they are damaged or not on this machine yet.
    pub(super) avoid: BTreeSet<u128>,
    /// Maximum size of a merge in bytes, limited by the free disk space.
    pub(super) bytes_max: u64,
}

impl PickerOptions {
    fn avoids(&self, t: &Candidate) -> bool {
        self.avoid.contains(&t.id)
    }

    /// Returns whether there is enough disk space to merge all these tables.
    fn fits<'a>(&self, tables: impl IntoIterator<Item = &'a Candidate>) -> bool {
        tables.into_iter().map(|t| t.bytes).sum::<u64>() <= self.bytes_max
    }

    fn has_room(&self, shape: &LevelLayout, plan: &Plan) -> bool {
        match plan {
            Plan::Delete(_) | Plan::Move(..) => true,
            Plan::Merge(ids, _) | Plan::MergeHistory(ids) => {
                self.fits(shape.tables().chain(&shape.history).filter(|t| ids.contains(&t.id)))
            }
        }
    }
}

pub(super) fn pick(shape: &LevelLayout, rules: &PickerOptions) -> Option<Plan> {
    let sizes = shape.sizes();
    let targets = Targets::of(&sizes, rules.base_bytes);
    pick_delete_only(shape, rules)
        .or_else(|| history(shape, rules, HISTORY_TABLES_MAX).filter(|p| rules.has_room(shape, p)))
        .or_else(|| {
            let mut due = scores(shape, rules, &targets);
            due.sort_by(|a, b| b.0.total_cmp(&a.0));
            due.into_iter().find_map(|(_, level)| pick_level(shape, rules, &targets, level))
        })
        .or_else(|| pick_tombstone_heavy(shape, rules, &targets).filter(|p| rules.has_room(shape, p)))
        .or_else(|| history(shape, rules, HISTORY_TABLES).filter(|p| rules.has_room(shape, p)))
        .or_else(|| reclaim(shape, rules).filter(|p| rules.has_room(shape, p)))
        .or_else(|| settle(shape, rules, &targets))
}

/// As [`pick`], if `bytes_max` limits the time and not the disk space. Level 0 is then merged within itself if it is too much work
/// to merge it down.
pub(super) fn pick_small(shape: &LevelLayout, rules: &PickerOptions) -> Option<Plan> {
    let within = || within_level0(shape, &PickerOptions { bytes_max: u64::MAX, ..rules.clone() });
    pick(shape, rules).or_else(|| {
        within().into_iter().chain(history(shape, rules, HISTORY_TABLES_FEW)).find(|plan| rules.has_room(shape, plan))
    })
}

/// Selects tables in which no read at or above the floor can see anything: history tables that are too old, and tables
/// that a range delete covers completely.
pub(super) fn pick_delete_only(shape: &LevelLayout, rules: &PickerOptions) -> Option<Plan> {
    let floor = rules.floor.0;
    let over = shape.history.iter().filter(|t| t.superseded <= floor && t.last_time <= floor);
    let covering: Vec<_> = shape.tables().flat_map(|t| &t.ranges).filter(|r| r.lsn <= floor).collect();
    let covered = shape
        .tables()
        .filter(|t| t.ranges.is_empty() && t.last_time <= floor && covering.iter().any(|r| t.covered_by(r)));
    let ids: Vec<u128> = over.chain(covered).map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::Delete(ids))
}

/// Selects all tables except history tables, to merge them into the deepest level.
pub(super) fn pick_all_main(shape: &LevelLayout, _: &PickerOptions) -> Option<Plan> {
    let ids: Vec<u128> = shape.tables().map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::Merge(ids, LAST_LEVEL))
}

/// Selects all history tables.
pub(super) fn pick_all_history(shape: &LevelLayout, _: &PickerOptions) -> Option<Plan> {
    let ids: Vec<u128> = shape.history.iter().map(|t| t.id).collect();
    (!ids.is_empty()).then_some(Plan::MergeHistory(ids))
}

/// Returns the levels that are due, with the ratio by which they exceed their limits.
fn scores(shape: &LevelLayout, rules: &PickerOptions, targets: &Targets) -> Vec<(f64, usize)> {
    let mut out = Vec::new();
    let waiting = shape.level(0).len();
    if waiting > 0 && waiting >= rules.level0_tables {
        out.push(((waiting as f64 / rules.level0_tables.max(1) as f64).min(LEVEL0_SCORE_MAX), 0));
    }
    for (level, size) in shape.sizes().into_iter().enumerate().take(LEVELS - 1).skip(1) {
        let target = targets.level(level);
        if size > target {
            out.push((size as f64 / target.max(1) as f64, level));
        }
    }
    out
}

fn pick_level(shape: &LevelLayout, rules: &PickerOptions, targets: &Targets, level: usize) -> Option<Plan> {
    match level {
        0 => level0_down(shape, rules, targets.base).or_else(|| within_level0(shape, rules)),
        _ => table_down(shape, rules, level),
    }
}

/// Moves the oldest table of level 0 down if it overlaps nothing. Otherwise merges the oldest tables with the
/// overlapping tables of the base level.
fn level0_down(shape: &LevelLayout, rules: &PickerOptions, base: usize) -> Option<Plan> {
    let oldest_first: Vec<&Candidate> = shape.level(0).iter().rev().take_while(|t| !rules.avoids(t)).collect();
    let oldest = *oldest_first.first()?;
    if let Some(to) = movable(shape, oldest, 0).filter(|to| *to >= base) {
        return Some(Plan::Move(oldest.id, to as u8));
    }
    let most = oldest_first.len().min(LEVEL0_MAX);
    let taken = (1..=most).rev().filter_map(|n| oldest_first.get(..n)).find(|taken| {
        let below = shape.overlapping(base, taken);
        rules.fits(taken.iter().chain(&below).copied())
    })?;
    merge_into(shape, rules, taken, base)
}

/// Merges the newest tables of level 0 into one if a damaged table prevents them from moving down, so that reads search
/// fewer tables. Stops before a table that is larger than all newer ones together.
fn within_level0(shape: &LevelLayout, rules: &PickerOptions) -> Option<Plan> {
    if rules.bytes_max < u64::MAX {
        // If disk space is the problem, a larger table would need even more space to move down.
        return None;
    }
    let mut ids = Vec::new();
    let mut bytes = 0;
    for t in shape.level(0).iter().take_while(|t| !rules.avoids(t)) {
        if ids.len() > 1 && t.bytes > bytes {
            break;
        }
        ids.push(t.id);
        bytes += t.bytes;
    }
    (ids.len() >= rules.level0_tables.max(2)).then_some(Plan::Merge(ids, 0))
}

/// Selects the table of a level whose merge rewrites the fewest bytes of the next level, relative to its size.
fn table_down(shape: &LevelLayout, rules: &PickerOptions, level: usize) -> Option<Plan> {
    let mut best: Option<(f64, Plan)> = None;
    for t in shape.level(level).iter().filter(|t| !rules.avoids(t)) {
        if let Some(to) = movable(shape, t, level) {
            return Some(Plan::Move(t.id, to as u8));
        }
        let dragged: u64 = shape.overlapping(level + 1, &[t]).iter().map(|o| o.bytes).sum();
        let cost = dragged as f64 / t.bytes.max(1) as f64;
        if best.as_ref().is_none_or(|(c, _)| cost < *c)
            && let Some(plan) = merge_into(shape, rules, &[t], level + 1)
        {
            best = Some((cost, plan));
        }
    }
    best.map(|(_, plan)| plan)
}

fn merge_into(shape: &LevelLayout, rules: &PickerOptions, taken: &[&Candidate], to: usize) -> Option<Plan> {
    let below = shape.overlapping(to, taken);
    if below.iter().any(|t| rules.avoids(t)) || !rules.fits(taken.iter().chain(&below).copied()) {
        return None;
    }
    let ids = taken.iter().chain(&below).map(|t| t.id).collect();
    Some(Plan::Merge(ids, to as u8))
}

/// Returns the deepest level that the table can move to without passing overlapping keys. A table with range deletes
/// must be merged instead, or they would never be removed.
fn movable(shape: &LevelLayout, t: &Candidate, from: usize) -> Option<usize> {
    if t.keys.is_none() || !t.ranges.is_empty() {
        return None;
    }
    let meets = |level: &usize| shape.level(*level).iter().any(|o| o.overlaps(t));
    let stop = (from + 1..LEVELS).find(meets).unwrap_or(LEVELS);
    Some(stop - 1).filter(|to| *to > from)
}

/// Selects a table that consists mostly of deletes, or in which scans skipped many deletes. It is merged with the
/// versions that the deletes hide. Deletes that hide nothing are dropped.
fn pick_tombstone_heavy(shape: &LevelLayout, rules: &PickerOptions, targets: &Targets) -> Option<Plan> {
    let full = |t: &Candidate| t.deletes.saturating_mul(DELETES_DIVISOR) >= t.entries;
    let due = |level: usize, t: &Candidate| t.deletes > 0 && (t.crowded || (level > 0 && full(t))) && !rules.avoids(t);
    let down = |level: usize, t: &Candidate| match movable(shape, t, level) {
        // Rewrite the table even though it could move, because moving would keep the deletes.
        Some(to) => Some(Plan::Merge(vec![t.id], to as u8)),
        None if level == LEVELS - 1 => Some(Plan::Merge(vec![t.id], LAST_LEVEL)),
        None => merge_into(shape, rules, &[t], level + 1),
    };
    (0..LEVELS).find_map(|level| {
        let mut all = shape.level(level).iter().filter(|t| due(level, t));
        if level == 0 {
            return all.next().and_then(|_| level0_down(shape, rules, targets.base));
        }
        // A damaged table in the next level can block some of these tables.
        all.find_map(|t| down(level, t))
    })
}

/// Selects small history tables, if there are at least this many. The limit for tables without entries is lower: a
/// merge of larger ones would create as many tables as it reads.
fn history(shape: &LevelLayout, rules: &PickerOptions, at_least: usize) -> Option<Plan> {
    let small_below = |t: &Candidate| if t.entries > 0 { HISTORY_SMALL_BYTES } else { TIMES_SMALL_BYTES };
    let is_small = |t: &&Candidate| t.bytes < small_below(t) && !rules.avoids(t);
    let small: Vec<&Candidate> = shape.history.iter().filter(is_small).collect();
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
    Some(Plan::MergeHistory(ids))
}

/// Selects a table of the deepest level with many useless entries. Without this, they would remain if no more writes
/// reach the table.
fn reclaim(shape: &LevelLayout, rules: &PickerOptions) -> Option<Plan> {
    let level = (1..LEVELS).rev().find(|l| !shape.level(*l).is_empty())?;
    shape.level(level).iter().filter(|t| !rules.avoids(t)).find_map(|t| {
        let settled = t.max_lsn <= rules.floor.0;
        if !t.ranges.is_empty() {
            return if settled { reclaim_ranges(shape, rules, t, level) } else { None };
        }
        let useless = t.deletes + if settled { expired(t, rules.floor.1) } else { 0 };
        let much = useless > 0 && useless.saturating_mul(USELESS_DIVISOR) >= t.entries;
        much.then(|| Plan::Merge(vec![t.id], level as u8))
    })
}

/// Merges a table with all tables that its range deletes cover, so that the range deletes can be dropped. This is not
/// possible if another level has older versions of such keys.
fn reclaim_ranges(shape: &LevelLayout, rules: &PickerOptions, t: &Candidate, level: usize) -> Option<Plan> {
    let touched = |o: &Candidate| o.id != t.id && t.ranges.iter().any(|r| o.partly_covered_by(r));
    let elsewhere = (0..LEVELS).filter(|l| *l != level).any(|l| shape.level(l).iter().any(touched));
    let beside: Vec<&Candidate> = shape.level(level).iter().filter(|o| touched(o)).collect();
    if elsewhere {
        return None;
    }
    // Include the tables in between, because the output would overlap them.
    let all: Vec<&Candidate> = std::iter::once(t).chain(beside).collect();
    let mut ids: Vec<u128> = shape.overlapping(level, &all).iter().map(|o| o.id).collect();
    if !ids.contains(&t.id) {
        ids.push(t.id);
    }
    let avoided = ids.iter().any(|id| rules.avoid.contains(id));
    (!avoided).then_some(Plan::Merge(ids, level as u8))
}

/// Estimates the number of expired entries, as if all expiry times were distributed evenly.
fn expired(t: &Candidate, now: CommitTs) -> u64 {
    let (first, last) = t.expiry;
    if t.expiring == 0 || now.0 < first {
        return 0;
    }
    // The whole range of times has 2^64 values, which `u64` cannot represent.
    let upto = |end: u64| u128::from(end.saturating_sub(first)) + 1;
    u64::try_from(u128::from(t.expiring) * upto(now.0.min(last)) / upto(last)).unwrap_or(t.expiring)
}

/// When the tree is idle, merges the upper levels down if they are large compared to the deepest one.
fn settle(shape: &LevelLayout, rules: &PickerOptions, targets: &Targets) -> Option<Plan> {
    let sizes = shape.sizes();
    let deepest = (1..LEVELS).rev().find(|l| !shape.level(*l).is_empty()).unwrap_or(LEVELS - 1);
    let bottom = sizes.get(deepest).copied().unwrap_or_default();
    let above: u64 = sizes.iter().take(deepest).sum();
    if !rules.idle || above == 0 || above.saturating_mul(SETTLED_DIVISOR) < bottom {
        return None;
    }
    (0..deepest).filter(|l| !shape.level(*l).is_empty()).find_map(|l| pick_level(shape, rules, targets, l))
}
