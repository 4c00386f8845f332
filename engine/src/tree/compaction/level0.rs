//! Picks the compactions of level 0, whose tables overlap.
//!
//! A table may go down only together with all older tables that overlap it. A merge within the level takes whole flushes that are
//! adjacent in age, because its outputs take their place in the order.

use crate::tree::waste;

use super::inputs::MergeInputs;
use super::layout::{FANOUT, LevelLayout, TableSummary, flushes};
use super::picker::{MergeLimit, PickerOptions, Plan, move_down};

/// Maximum number of flushes in one merge.
const FLUSHES_MAX: usize = 16;
/// A merge within level 0 stops before a flush that is more than this many times as large as the newer ones together.
const TIER_RATIO: u64 = 2;
/// Level 0 may hold this many times the flushes that trigger a compaction. Beyond that, writers are slowed down.
const BACKLOG_FACTOR: usize = 2;

/// Picks the work for a level 0 that is due. It moves a table down if it can, and otherwise merges the oldest flushes into the base level.
/// It merges within the level if the flushes are too small to justify that, or if a damaged table is in the way.
pub(super) fn pick_due(layout: &LevelLayout, options: &PickerOptions, base: usize) -> Option<Plan> {
    if let Some(plan) = pick_move(layout, options, base) {
        return Some(plan);
    }
    let down = oldest_flushes(layout, options, base);
    match options.limit {
        MergeLimit::None => match down {
            Some(inputs) if is_premature(layout, options, &inputs) => pick_within(layout, options, 2),
            Some(inputs) if can_wait(layout, options, &inputs) => None,
            Some(inputs) => Some(inputs.plan()),
            None => pick_within(layout, options, options.level0_tables),
        },
        // More flushes, or a larger table of level 0, would need even more space to go down.
        MergeLimit::DiskSpace(_) => down.map(MergeInputs::plan),
        // The caller cannot wait for more flushes. If nothing can go down, `pick_small` merges within the level.
        MergeLimit::Time(_) => down.map(MergeInputs::plan),
    }
}

/// Picks the oldest table that can move to the base level or deeper. It must not pass an older table that may have one of its keys.
fn pick_move(layout: &LevelLayout, options: &PickerOptions, base: usize) -> Option<Plan> {
    let oldest_first = || layout.level(0).iter().rev().take(2 * FLUSHES_MAX);
    oldest_first().enumerate().find_map(|(n, table)| {
        let is_free = !oldest_first().take(n).any(|older| older.overlaps(table));
        move_down(layout, options, table, 0)
            .filter(|to| is_free && *to >= base)
            .map(|to| Plan::Move { id: table.id, level: to as u8 })
    })
}

/// Returns the inputs for a merge of as many of the oldest flushes as possible.
fn oldest_flushes<'a>(layout: &'a LevelLayout, options: &PickerOptions, base: usize) -> Option<MergeInputs<'a>> {
    let flushes: Vec<&[TableSummary]> = flushes(layout.level(0)).collect();
    let oldest: Vec<&TableSummary> =
        flushes.iter().rev().take(FLUSHES_MAX).flat_map(|flush| flush.iter().rev()).collect();
    let mut candidates = (1..=oldest.len()).rev().filter_map(|count| oldest.get(..count));
    candidates.find_map(|taken| MergeInputs::of(layout, options, taken, base))
}

/// Returns whether level 0 has only a few small flushes, and the merge would rewrite far more than those.
fn is_premature(layout: &LevelLayout, options: &PickerOptions, inputs: &MergeInputs<'_>) -> bool {
    let level0 = layout.level(0);
    let bytes: u64 = level0.iter().map(|t| t.bytes).sum();
    let raw_bytes: u64 = level0.iter().map(|t| t.raw_bytes).sum();
    flushes(level0).count() < options.level0_tables.saturating_mul(BACKLOG_FACTOR)
        && raw_bytes < options.large_bytes.saturating_mul(options.level0_tables as u64)
        && inputs.bytes() > bytes * FANOUT
}

/// Returns whether a merge should wait for further flushes, which then share the cost of rewriting the base level. That halves the bytes
/// of scattered writes. Filters keep gets cheap meanwhile, but scans seek in each table, so they end the wait.
fn can_wait(layout: &LevelLayout, options: &PickerOptions, inputs: &MergeInputs<'_>) -> bool {
    let level0 = layout.level(0);
    let bytes: u64 = level0.iter().map(|t| t.bytes).sum();
    let seeks: u64 = level0.iter().map(|t| t.seeks).sum();
    let rewritten = inputs.bytes().saturating_sub(bytes);
    !options.idle
        && flushes(level0).count() < options.level0_tables.saturating_mul(BACKLOG_FACTOR)
        && rewritten > bytes.max(options.base_bytes / FANOUT)
        && seeks.saturating_mul(waste::STEPS_PER_SEEK) < waste::price(rewritten / 2)
}

/// Picks the newest adjacent flushes of similar size for a merge within level 0, if there are `at_least` of them.
pub(super) fn pick_within(layout: &LevelLayout, options: &PickerOptions, at_least: usize) -> Option<Plan> {
    let flushes: Vec<&[TableSummary]> = flushes(layout.level(0)).collect();
    (0..flushes.len().min(FLUSHES_MAX)).find_map(|first| {
        let mut bytes = 0;
        let is_similar = |flush: &&&[TableSummary]| {
            let newer = bytes;
            let own = flush.iter().map(|t| t.bytes).sum::<u64>();
            bytes += own;
            (newer == 0 || own <= newer * TIER_RATIO) && !flush.iter().any(|t| options.avoids(t))
        };
        let run: Vec<_> = flushes.iter().skip(first).take_while(is_similar).copied().collect();
        let inputs = MergeInputs::exactly(options, run.iter().copied().flatten(), 0);
        inputs.filter(|_| run.len() >= at_least.max(2)).map(MergeInputs::plan)
    })
}

/// Picks a merge that the wasted steps of scans justify: of the tables with those steps into the base level, or else of the newest one
/// with the flushes before it.
pub(super) fn pick_scanned(layout: &LevelLayout, options: &PickerOptions, base: usize) -> Option<Plan> {
    let is_scanned = |t: &TableSummary| t.wasted_steps > 0;
    let wasted: u64 = layout.level(0).iter().map(|t| t.wasted_steps).sum();
    if wasted < waste::price(0) {
        return None;
    }
    let mut taken: Vec<&TableSummary> = Vec::new();
    for table in layout.level(0) {
        if is_scanned(table) || taken.iter().any(|newer| newer.overlaps(table)) {
            taken.push(table);
        }
    }
    let down = MergeInputs::of(layout, options, &taken, base).filter(MergeInputs::is_justified_by_scans);
    let within = || {
        let flushes = flushes(layout.level(0)).skip_while(|flush| !flush.iter().any(is_scanned));
        let flushes: Vec<&[TableSummary]> = flushes.take(FLUSHES_MAX).collect();
        let run = |count: usize| MergeInputs::exactly(options, flushes.iter().take(count).copied().flatten(), 0);
        (2..=flushes.len()).rev().filter_map(run).find(MergeInputs::is_justified_by_scans)
    };
    down.or_else(within).map(MergeInputs::plan)
}
