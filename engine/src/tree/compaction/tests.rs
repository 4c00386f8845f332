//! Tests the selection of compactions on generated tables. Every selection must keep the order of each key's versions.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;

use super::layout::{KeySet, LevelLayout, TableSummary, flushes};
use super::picker::{MergeLimit, PickerOptions, Plan, pick};
use crate::KeyRange;
use crate::lsn::{CommitTs, HistoryFloor, Lsn};
use crate::table::{RangeDelete, Span};
use crate::tree::flushed_ranges::FlushedRangeDeletes;
use crate::tree::manifest::{LAST_LEVEL, LEVELS};
use crate::tree::waste::price;

fn options() -> PickerOptions {
    PickerOptions {
        level0_tables: 2,
        base_bytes: 1000,
        large_bytes: 0,
        floor: HistoryFloor { lsn: Lsn(0), ts: CommitTs(0) },
        idle: false,
        avoid: BTreeSet::new(),
        limit: MergeLimit::None,
    }
}

fn table(id: u128, first: u8, last: u8, bytes: u64) -> TableSummary {
    TableSummary {
        id,
        bytes,
        raw_bytes: bytes,
        keys: Some(Span { first: vec![first], last: vec![last] }),
        entries: 10,
        // So a merge that is due does not wait.
        seeks: 1 << 20,
        min_lsn: Lsn(id as u64),
        max_lsn: Lsn(id as u64),
        max_ts: CommitTs(id as u64),
        ..TableSummary::default()
    }
}

impl KeySet for BTreeSet<u8> {
    fn first_from(self: Arc<Self>, from: &[u8]) -> Option<Vec<u8>> {
        self.iter().map(|key| vec![*key]).find(|key| key.as_slice() >= from)
    }
}

/// Returns a table that has only these keys, which must be ascending.
fn sparse(id: u128, keys: &[u8], bytes: u64) -> TableSummary {
    let key_set: Arc<BTreeSet<u8>> = Arc::new(keys.iter().copied().collect());
    TableSummary { key_set: Some(key_set), ..table(id, keys[0], keys[keys.len() - 1], bytes) }
}

fn merge(ids: &[u128], level: u8) -> Option<Plan> {
    Some(Plan::Merge { ids: ids.to_vec(), level })
}

fn layout(level0: Vec<TableSummary>, last: Vec<TableSummary>) -> LevelLayout {
    let mut out = LevelLayout::default();
    out.levels[0] = level0;
    out.levels[LEVELS - 1] = last;
    out
}

#[test]
fn nothing_is_selected_below_the_limits() {
    assert_eq!(pick(&LevelLayout::default(), &options()), None);
    assert_eq!(pick(&layout(vec![table(1, 1, 9, 10)], vec![]), &options()), None);
}

#[test]
fn tables_without_overlap_move_to_the_deepest_level_oldest_first() {
    let s = layout(vec![table(2, 5, 9, 10), table(1, 1, 4, 10)], vec![]);
    assert_eq!(pick(&s, &options()), Some(Plan::Move { id: 1, level: LAST_LEVEL }));
}

#[test]
fn a_table_moves_past_older_ones_that_it_does_not_overlap_even_with_range_deletes() {
    let ranges = [RangeDelete { keys: KeyRange::between(vec![1], vec![2]), lsn: Lsn(2) }].into();
    let s = |first| vec![TableSummary { ranges: Arc::clone(&ranges), ..table(2, first, 9, 10) }, table(1, 1, 4, 10)];
    let at = |first| pick(&layout(s(first), vec![table(11, 1, 2, 10)]), &options());
    assert_eq!((at(5), at(4)), (Some(Plan::Move { id: 2, level: LAST_LEVEL }), merge(&[1, 2, 11], LAST_LEVEL)));
}

#[test]
fn a_merge_rewrites_only_the_tables_that_its_keys_fall_into() {
    let last = (1..=6).map(|n| table(10 + n, 10 * n as u8, 10 * n as u8 + 5, 100)).collect();
    let s = layout(vec![sparse(2, &[10, 27, 65], 50), sparse(1, &[12, 43], 50)], last);
    assert_eq!(pick(&s, &options()), merge(&[1, 2, 11, 14, 16], LAST_LEVEL));
}

#[test]
fn small_tables_beside_the_outputs_are_absorbed() {
    let sizes = [10, 60, 60, 100, 100, 10, 100, 10, 100];
    let last: Vec<_> =
        (1..).zip(sizes).map(|(n, bytes)| table(10 + n, 10 * n as u8, 10 * n as u8 + 5, bytes)).collect();
    let s = layout(vec![sparse(2, &[40, 77], 100), sparse(1, &[41, 77], 100)], last.clone());
    let options = PickerOptions { large_bytes: 100, ..options() };
    assert_eq!(pick(&s, &options), merge(&[1, 2, 12, 13, 14, 18], LAST_LEVEL), "no output is beside table 16");
    assert_eq!(
        pick(&s, &PickerOptions { limit: MergeLimit::DiskSpace(300), ..options.clone() }),
        merge(&[1, 2, 14], LAST_LEVEL)
    );
    let beside = |bytes| pick(&layout(vec![table(2, 77, 78, bytes), table(1, 77, 78, bytes)], last.clone()), &options);
    assert_eq!(
        (beside(100), beside(99)),
        (Some(Plan::Move { id: 1, level: LAST_LEVEL }), merge(&[1, 2, 18], LAST_LEVEL))
    );
}

#[test]
fn the_two_tables_of_a_flush_count_once() {
    let flush = |n: u64| {
        let system = TableSummary { max_ts: CommitTs(n), ..table(u128::from(2 * n), 0, 0, 10) };
        [system, TableSummary { max_ts: CommitTs(n), ..table(u128::from(2 * n - 1), 1, 9, 10) }]
    };
    let last = vec![table(11, 0, 0, 10), table(12, 1, 9, 10)];
    assert_eq!(pick(&layout(flush(1).to_vec(), last.clone()), &options()), None);
    assert_eq!(
        pick(&layout([flush(2), flush(1)].concat(), last), &options()),
        merge(&[1, 2, 3, 4, 11, 12], LAST_LEVEL)
    );
}

#[test]
fn small_flushes_are_merged_with_each_other_until_they_justify_a_large_merge() {
    let options = PickerOptions { large_bytes: 100, base_bytes: 100_000, ..options() };
    let at = |sizes: &[u64]| {
        let level0 = (1..=sizes.len() as u128).rev().zip(sizes).map(|(id, bytes)| table(id, 1, 9, *bytes)).collect();
        pick(&layout(level0, vec![table(11, 1, 9, 10_000)]), &options)
    };
    assert_eq!(at(&[10, 10, 50]), merge(&[2, 3], 0));
    assert_eq!(at(&[1, 50, 60]), merge(&[1, 2], 0));
    assert_eq!(at(&[1, 10, 100]), None);
    assert_eq!(at(&[1, 3, 10, 100]), merge(&[1, 2, 3, 4, 11], LAST_LEVEL), "more would slow down writers");
    assert_eq!(at(&[100, 100]), merge(&[1, 2, 11], LAST_LEVEL));
}

#[test]
fn an_expensive_merge_waits_for_more_flushes_until_that_has_a_cost() {
    let options = PickerOptions { base_bytes: 100_000, ..options() };
    let merges = |flushes: u128, bytes, seeks, options: &PickerOptions| {
        let level0 = (1..=flushes).rev().map(|id| TableSummary { seeks, ..table(id, 1, 9, bytes) }).collect();
        pick(&layout(level0, vec![table(11, 1, 9, 50_000)]), options).is_some()
    };
    assert!(!merges(3, 1_000, 10, &options));
    assert!(merges(4, 1_000, 0, &options), "more would slow down writers");
    assert!(merges(2, 25_000, 0, &options), "the merge is cheap");
    assert!(merges(2, 1_000, 1_000, &options), "scans pay for the wait");
    assert!(merges(2, 1_000, 0, &PickerOptions { idle: true, ..options.clone() }), "no flush will follow");
    assert!(
        merges(2, 1_000, 0, &PickerOptions { limit: MergeLimit::DiskSpace(60_000), ..options.clone() }),
        "a larger merge may not fit"
    );
}

#[test]
fn scans_cause_only_the_merges_that_their_wasted_steps_justify() {
    let options = PickerOptions { level0_tables: 8, base_bytes: 1 << 30, ..options() };
    let at = |wasted_steps| {
        let scanned = TableSummary { wasted_steps, deletes: 1, ..table(4, 2, 3, 1_000) };
        let level0 = vec![table(5, 1, 9, 1_000), scanned, table(3, 7, 8, 1_000), table(2, 3, 4, 1_000)];
        pick(&layout(level0, vec![table(11, 1, 5, 1_000_000), table(12, 6, 9, 1_000_000)]), &options)
    };
    assert_eq!(at(price(2_000) - 1), None);
    assert_eq!(at(price(2_000)), merge(&[3, 4], 0));
    assert_eq!(at(price(1_002_000) - 1), merge(&[2, 3, 4], 0), "the table in between is not left out");
    assert_eq!(at(price(1_002_000)), merge(&[2, 4, 11], LAST_LEVEL));
}

#[test]
fn a_backlog_in_level_0_does_not_let_the_base_level_grow_without_limit() {
    let target_of = |base_bytes| {
        let mut s = layout((100..200).rev().map(|id| table(id, 1, 9, 10)).collect(), vec![table(1, 1, 9, 5000)]);
        s.levels[LEVELS - 2] = vec![table(2, 1, 9, base_bytes)];
        let Some(Plan::Merge { level: to, .. }) = pick(&s, &options()) else { panic!("no merge") };
        to
    };
    assert_eq!([900, 1100, 9000].map(target_of), [LAST_LEVEL - 1, LAST_LEVEL, LAST_LEVEL]);
}

#[test]
fn a_damaged_table_only_blocks_merges_that_need_it() {
    let last = vec![table(11, 1, 2, 10), table(12, 50, 60, 10)];
    let s = layout(vec![table(2, 51, 52, 10), table(1, 1, 1, 10)], last);
    let options = PickerOptions { avoid: BTreeSet::from([11]), ..options() };
    assert_eq!(pick(&s, &options), merge(&[1, 2], 0), "level 0 as a whole needs it");
    let s = layout(vec![table(3, 1, 1, 10), table(2, 51, 52, 10), table(1, 1, 1, 100)], s.levels[LEVELS - 1].clone());
    assert_eq!(pick(&s, &options), merge(&[2, 3], 0), "the large table stays");
    let s = layout(vec![table(2, 51, 52, 10), table(1, 51, 51, 10)], s.levels[LEVELS - 1].clone());
    assert!(matches!(pick(&s, &options), Some(Plan::Merge { ids, .. }) if !ids.contains(&11)));
}

#[test]
fn a_smaller_merge_is_selected_if_the_disk_is_nearly_full() {
    let last = vec![table(11, 1, 5, 400), table(12, 20, 25, 400), table(13, 40, 60, 5_000)];
    let s = layout(vec![table(3, 4, 50, 10), table(2, 22, 23, 10), table(1, 1, 2, 10)], last);
    let at = |limit| pick(&s, &PickerOptions { limit, base_bytes: 10_000, ..options() });
    assert_eq!(at(MergeLimit::None), Some(Plan::Merge { ids: vec![1, 2, 3, 11, 12, 13], level: LAST_LEVEL }));
    assert_eq!(
        at(MergeLimit::DiskSpace(5_829)),
        Some(Plan::Merge { ids: vec![1, 2, 11, 12], level: LAST_LEVEL }),
        "not the newest of level 0"
    );
    assert_eq!(at(MergeLimit::DiskSpace(819)), Some(Plan::Merge { ids: vec![1, 11], level: LAST_LEVEL }));
    assert_eq!(at(MergeLimit::DiskSpace(409)), None, "no larger table of level 0, which would need more room");
    // Select a merge in another level, and another table of the same level.
    let mut s = LevelLayout::default();
    s.levels[5] = vec![table(1, 1, 4, 900), table(2, 6, 9, 300)];
    s.levels[6] = vec![table(11, 2, 3, 500), table(12, 7, 8, 900)];
    let at = |limit| pick(&s, &PickerOptions { limit, ..options() });
    assert_eq!(at(MergeLimit::None), Some(Plan::Merge { ids: vec![1, 11], level: LAST_LEVEL }));
    assert_eq!(at(MergeLimit::DiskSpace(1_300)), Some(Plan::Merge { ids: vec![2, 12], level: LAST_LEVEL }));
}

#[test]
fn useless_tables_are_deleted_without_being_read() {
    let mut burier = table(3, 1, 1, 10);
    burier.ranges = vec![RangeDelete { keys: KeyRange::between(vec![4], vec![8]), lsn: Lsn(30) }].into();
    let ranges = Arc::new(FlushedRangeDeletes::of(&burier.ranges));
    let mut s = LevelLayout { ranges, ..layout(vec![burier], vec![table(1, 4, 5, 10), table(2, 6, 8, 10)]) };
    s.history = vec![TableSummary { superseded: Lsn(40), ..table(21, 1, 9, 10) }];
    let at =
        |floor| pick(&s, &PickerOptions { floor: HistoryFloor { lsn: Lsn(floor), ts: CommitTs(floor) }, ..options() });
    assert_eq!(at(29), None);
    assert_eq!(at(30), Some(Plan::Delete(vec![1])), "the range does not cover the other table");
    assert_eq!(at(40), Some(Plan::Delete(vec![21, 1])));
}

#[test]
fn a_covered_table_is_deleted_only_if_its_own_range_deletes_are_not_needed() {
    let at = |own_start: u8, newer_start: u8| {
        let range =
            |start: u8, end: u8, lsn| RangeDelete { keys: KeyRange::between(vec![start], vec![end]), lsn: Lsn(lsn) };
        let own = range(own_start, 10, 20);
        let newer = range(newer_start, 16, 30);
        let last = vec![table(11, 1, 5, 10), TableSummary { ranges: [own.clone()].into(), ..table(20, 10, 15, 10) }];
        let s = LevelLayout { ranges: Arc::new(FlushedRangeDeletes::of(&[own, newer])), ..layout(vec![], last) };
        pick(&s, &PickerOptions { floor: HistoryFloor { lsn: Lsn(50), ts: CommitTs(50) }, ..options() })
            == Some(Plan::Delete(vec![20]))
    };
    assert_eq!([at(6, 10), at(5, 10), at(5, 5)], [true, false, true]);
}

#[test]
fn old_range_deletes_are_merged_only_with_the_tables_that_they_touch() {
    let at = |lsns: &[u64], above: Vec<TableSummary>| {
        let ranges =
            lsns.iter().map(|lsn| RangeDelete { keys: KeyRange::between(vec![2], vec![3]), lsn: Lsn(*lsn) }).collect();
        let last = vec![table(11, 1, 5, 10), table(12, 10, 15, 10), TableSummary { ranges, ..table(99, 20, 25, 10) }];
        pick(
            &layout(above, last),
            &PickerOptions { floor: HistoryFloor { lsn: Lsn(50), ts: CommitTs(50) }, ..options() },
        )
    };
    assert_eq!(at(&[50, 51], vec![]), merge(&[11, 99], LAST_LEVEL));
    assert_eq!(at(&[50, 51, 52], vec![]), None, "most of them would stay");
    assert_eq!(at(&[50], vec![table(20, 2, 2, 10)]), None, "they still cover a table above");
}

#[test]
fn a_table_of_the_deepest_level_with_many_useless_entries_is_rewritten() {
    let at = |t: TableSummary, floor| {
        pick(
            &layout(vec![], vec![t]),
            &PickerOptions { floor: HistoryFloor { lsn: Lsn(50), ts: CommitTs(floor) }, ..options() },
        )
    };
    let full_of_deletes = TableSummary { deletes: 3, ..table(9, 1, 9, 10) };
    assert_eq!(at(full_of_deletes.clone(), 1), Some(Plan::Merge { ids: vec![9], level: LAST_LEVEL }));
    let young = TableSummary { max_lsn: Lsn(51), ..full_of_deletes };
    assert_eq!(
        at(young, 1),
        Some(Plan::Merge { ids: vec![9], level: LAST_LEVEL }),
        "deletes at the bottom hide nothing, ever"
    );
    let expiring = TableSummary { expiring: 10, expiry: Span { first: 100, last: 199 }, ..table(9, 1, 9, 10) };
    assert_eq!(at(TableSummary { max_lsn: Lsn(51), ..expiring.clone() }, 130), None, "older reads see them");
    assert_eq!(at(expiring.clone(), 110), None);
    assert_eq!(at(expiring, 130), Some(Plan::Merge { ids: vec![9], level: LAST_LEVEL }));
}

#[test]
fn deletes_move_down_to_what_they_hide_or_are_dropped() {
    let mut s = LevelLayout::default();
    s.levels[5] =
        vec![TableSummary { deletes: 5, ..table(1, 1, 4, 10) }, TableSummary { deletes: 4, ..table(2, 6, 9, 10) }];
    s.levels[6] = vec![table(11, 2, 3, 9_000), table(12, 7, 8, 9_000)];
    assert_eq!(
        pick(&s, &options()),
        Some(Plan::Merge { ids: vec![1, 11], level: LAST_LEVEL }),
        "half of it is deletes"
    );
    s.levels[5].remove(0);
    assert_eq!(pick(&s, &options()), None);
    s.levels[5][0].wasted_steps = price(9_000) - 1;
    assert_eq!(pick(&s, &options()), None);
    s.levels[5][0].wasted_steps = price(9_010);
    assert_eq!(pick(&s, &options()), merge(&[2, 12], LAST_LEVEL), "scans have to skip them");
    s.levels[6][1] = table(12, 20, 30, 9_000);
    assert_eq!(pick(&s, &options()), merge(&[2], LAST_LEVEL), "rewritten, not moved");
    let scanned = TableSummary { wasted_steps: price(10), deletes: 1, ..table(3, 2, 3, 10) };
    assert_eq!(pick(&layout(vec![], vec![scanned]), &options()), merge(&[3], LAST_LEVEL));
    s.levels[5] = vec![TableSummary { deletes: 10, ..table(1, 1, 4, 10) }];
    s.levels[6][0].entries = 1_000;
    assert_eq!(pick(&s, &options()), None, "a few deletes do not justify the rewrite of a large table");
}

#[test]
fn a_damaged_table_does_not_block_deletes_elsewhere() {
    let mut s = LevelLayout::default();
    s.levels[5] =
        vec![TableSummary { deletes: 5, ..table(1, 1, 4, 10) }, TableSummary { deletes: 5, ..table(2, 6, 9, 10) }];
    s.levels[6] = vec![table(11, 2, 3, 9_000), table(12, 7, 8, 9_000)];
    let options = PickerOptions { avoid: BTreeSet::from([11]), ..options() };
    assert_eq!(pick(&s, &options), Some(Plan::Merge { ids: vec![2, 12], level: LAST_LEVEL }));
}

#[test]
fn expired_entries_are_estimated_for_the_whole_range_of_times() {
    let at = |expiry, floor| {
        let t = TableSummary { expiring: 10, expiry, ..table(9, 1, 9, 10) };
        pick(
            &layout(vec![], vec![t]),
            &PickerOptions { floor: HistoryFloor { lsn: Lsn(50), ts: CommitTs(floor) }, ..options() },
        )
    };
    let due = Some(Plan::Merge { ids: vec![9], level: LAST_LEVEL });
    assert_eq!(at(Span { first: 0, last: u64::MAX }, 1), None);
    assert_eq!(at(Span { first: 0, last: u64::MAX }, u64::MAX / 2), due);
    assert_eq!(at(Span { first: 0, last: u64::MAX }, u64::MAX), due);
    assert_eq!(at(Span { first: u64::MAX, last: u64::MAX }, u64::MAX), due);
}

#[test]
fn small_history_tables_are_merged() {
    let history: Vec<_> = (0..16).map(|n| TableSummary { superseded: Lsn(9), ..table(n, 1, 9, 10) }).collect();
    let s = LevelLayout { history, ..LevelLayout::default() };
    assert_eq!(pick(&s, &options()), Some(Plan::MergeHistory((0..16).collect())));
}

#[test]
fn history_tables_without_entries_are_not_merged_repeatedly() {
    let pick = |count: u128, bytes: u64| {
        let times = |n| TableSummary { entries: 0, keys: None, last_time: Lsn(9), ..table(n, 1, 9, bytes) };
        pick(&LevelLayout { history: (0..count).map(times).collect(), ..LevelLayout::default() }, &options())
    };
    // A merge creates tables of 8 MiB from them, and a smaller last one.
    assert_eq!(pick(100, 1 << 20), None);
    // Flushes without entries create much smaller tables.
    assert!(matches!(pick(100, 4096), Some(Plan::MergeHistory(ids)) if ids.len() == 100));
    assert_eq!(pick(1, 4096), None);
}

#[test]
fn under_steady_writes_history_tables_are_merged_in_small_steps() {
    let history = |count: u128| {
        (100..100 + count).map(|n| TableSummary { superseded: Lsn(9), ..table(n, 1, 9, 10 << 20) }).collect()
    };
    let due = layout(vec![table(2, 1, 9, 10), table(1, 1, 9, 10)], vec![]);
    let few = pick(&LevelLayout { history: history(63), ..due.clone() }, &options());
    assert!(!matches!(few, Some(Plan::MergeHistory(_))), "level 0 is due: {few:?}");
    let many = pick(&LevelLayout { history: history(64), ..due }, &options());
    assert_eq!(many, Some(Plan::MergeHistory((100..113).collect())));
}

#[test]
fn an_idle_tree_is_compacted_until_nothing_is_left_to_do() {
    let s = layout(vec![table(1, 3, 4, 300)], vec![table(11, 1, 9, 1000)]);
    assert_eq!(pick(&s, &options()), None);
    let idle = PickerOptions { idle: true, ..options() };
    assert!(matches!(pick(&s, &idle), Some(Plan::Merge { ids, .. }) if ids == [1, 11]));
    assert_eq!(pick(&layout(vec![table(1, 3, 4, 100)], vec![table(11, 1, 9, 1000)]), &idle), None, "little enough");
}

/// Generates the tables of a level that do not overlap.
fn sorted(first_id: u128) -> impl Strategy<Value = Vec<TableSummary>> {
    proptest::collection::vec((0u8..6, 0u8..6, 1u64..800), 0..6).prop_map(move |steps| {
        let mut at = 0u8;
        let mut out = Vec::new();
        for (n, (gap, len, bytes)) in steps.into_iter().enumerate() {
            let first = at + gap;
            out.push(table(first_id + n as u128, first, first + len, bytes));
            at = first + len + 1;
        }
        out
    })
}

/// Generates level 0, from new to old. Its tables have few keys, and some belong to the same flush.
fn any_level0() -> impl Strategy<Value = Vec<TableSummary>> {
    let keys = proptest::collection::btree_set(0u8..70, 1..5);
    let wasted = prop_oneof![Just(0), price(0)..price(3_000)];
    proptest::collection::vec((keys, 1u64..300, wasted, any::<bool>()), 0..6).prop_map(|tables| {
        let mut flush = 0;
        let of = |((keys, bytes, wasted_steps, is_new), id): ((BTreeSet<u8>, _, _, bool), _)| {
            flush += u64::from(is_new);
            TableSummary { wasted_steps, max_ts: CommitTs(flush), ..sparse(id, &Vec::from_iter(keys), bytes) }
        };
        let mut level0: Vec<_> = tables.into_iter().zip(1..).map(of).collect();
        level0.reverse();
        level0
    })
}

fn any_layout() -> impl Strategy<Value = LevelLayout> {
    (any_level0(), sorted(100), sorted(200), sorted(300), sorted(400)).prop_map(|(l0, a, b, c, d)| {
        let mut s = LevelLayout::default();
        s.levels[0] = l0;
        s.levels[3] = a;
        s.levels[4] = b;
        s.levels[5] = c;
        s.levels[6] = d;
        s
    })
}

fn keys_of(table: &TableSummary) -> impl Iterator<Item = u8> {
    (0..=u8::MAX).filter(|key| table.first_key_from(&[*key]) == Some(vec![*key]))
}

fn spans(table: &TableSummary, key: u8) -> bool {
    (table.span().first[0]..=table.span().last[0]).contains(&key)
}

/// Returns level, age and tables. The versions of a key must be in ascending positions from new to old.
fn places(s: &LevelLayout) -> Vec<(usize, usize, &TableSummary)> {
    let level = |l: usize| s.levels[l].iter().enumerate().map(move |(n, t)| (l, if l == 0 { n } else { 0 }, t));
    (0..LEVELS).flat_map(level).collect()
}

proptest! {
    #[test]
    fn newer_versions_never_end_up_below_older_ones(
        s in any_layout(),
        idle: bool,
        large_bytes in 0u64..400,
        avoid in proptest::collection::btree_set(1u128..404, 0..3),
        bytes_max in proptest::option::of(1u64..2_000),
    ) {
        let limit = bytes_max.map_or(MergeLimit::None, MergeLimit::DiskSpace);
        let options = PickerOptions { idle, large_bytes, avoid: avoid.clone(), limit, ..options() };
        let Some(plan) = pick(&s, &options) else { return Ok(()) };
        let is_move = matches!(plan, Plan::Move { .. });
        let (ids, to) = match plan {
            Plan::Merge { ids, level: to } => (ids, usize::from(to)),
            Plan::Move { id, level: to } => (vec![id], usize::from(to)),
            Plan::Delete(_) | Plan::MergeHistory(_) => return Ok(()),
        };
        prop_assert!(ids.iter().all(|id| !avoid.contains(id)), "a damaged table is used");
        let merged: u64 = s.tables().filter(|t| ids.contains(&t.id)).map(|t| t.bytes).sum();
        prop_assert!(is_move || bytes_max.is_none_or(|most| merged <= most), "{merged} bytes are merged where {bytes_max:?} are allowed");
        if to == 0 {
            let at = |id: &u128| s.levels[0].iter().position(|t| t.id == *id);
            let mut at: Vec<_> = ids.iter().map(|id| at(id).unwrap()).collect();
            at.sort_unstable();
            prop_assert!(at.windows(2).all(|w| w[0] + 1 == w[1]), "a table in between was left out");
            let is_split = |flush: &[TableSummary]| flush.iter().any(|t| ids.contains(&t.id) != ids.contains(&flush[0].id));
            prop_assert!(!flushes(&s.levels[0]).any(is_split), "a part of a flush was left out");
            return Ok(());
        }
        let all = places(&s);
        let inputs: Vec<_> = all.iter().filter(|(_, _, t)| ids.contains(&t.id)).collect();
        prop_assert_eq!(inputs.len(), ids.len());
        for (level, age, other) in all.iter().filter(|(_, _, t)| !ids.contains(&t.id)) {
            let meets = |t: &TableSummary| if is_move { t.overlaps(other) } else { keys_of(t).any(|key| spans(other, key)) };
            for (from, input_age, input) in inputs.iter().filter(|(_, _, t)| meets(t)) {
                prop_assert!(*level != to, "a key of table {} falls into {}, which stays", input.id, other.id);
                let older = (*level, *age) > (*from, *input_age);
                let passed = older && *level <= to;
                prop_assert!(!passed, "table {} goes below {}, which is older", input.id, other.id);
            }
        }
    }

    #[test]
    fn it_comes_to_an_end(s in any_layout(), large_bytes in 0u64..400) {
        // Apply the selected merges without dropping any entry, and check that the total work is limited.
        let mut s = s;
        let options = PickerOptions { idle: true, large_bytes, ..options() };
        for round in 0.. {
            prop_assert!(round < 300, "it never settles: {s:?}");
            let Some(plan) = pick(&s, &options) else { break };
            let (ids, to) = match plan {
                Plan::Merge { ids, level: to } => (ids, usize::from(to)),
                Plan::Move { id, level: to } => (vec![id], usize::from(to)),
                Plan::Delete(_) | Plan::MergeHistory(_) => unreachable!("no table is useless"),
            };
            let mut taken = Vec::new();
            let at = s.levels[0].iter().position(|t| ids.contains(&t.id));
            for level in &mut s.levels {
                taken.extend(level.extract_if(.., |t| ids.contains(&t.id)));
            }
            let keys = Vec::from_iter(taken.iter().flat_map(keys_of).collect::<BTreeSet<u8>>());
            let bytes = taken.iter().map(|t| t.bytes).sum::<u64>();
            if to == 0 {
                let TableSummary { min_lsn, max_lsn, max_ts, .. } = taken[0];
                s.levels[0].insert(at.unwrap(), TableSummary { min_lsn, max_lsn, max_ts, ..sparse(1000 * (round + 1), &keys, bytes) });
                continue;
            }
            let stay = s.levels[to].clone();
            let outputs = keys.chunk_by(|a, b| !stay.iter().any(|t| (*a..*b).contains(&t.span().first[0])));
            for (n, part) in (0..).zip(outputs) {
                s.levels[to].push(sparse(1000 * (round + 1) + n, part, (bytes * part.len() as u64 / keys.len() as u64).max(1)));
            }
            s.levels[to].sort_by(|a, b| a.keys.cmp(&b.keys));
        }
    }
}
