//! Tests compaction in trees with many levels.

use super::*;
use crate::KeyRange;

/// Options for many small tables in several levels.
fn many_levels(history_window_us: u64) -> Options {
    Options { history_window_us, level_base_bytes: 3_000, table_bytes: 1_000, memory_limit: 1 << 20, ..Options::tiny() }
}

fn drain(tree: &Tree) {
    while tree.compact_step().unwrap() == Progress::Worked {}
}

fn numbered(n: u64) -> String {
    format!("{n:06}")
}

fn flush(tree: &Tree) {
    tree.flush_all().unwrap();
}

/// Overwrites 1500 keys at random until several levels are full. Returns the newest values.
fn grow(tree: &Tree, head: &mut RecordGenerator, rng: &dyn Rng) -> BTreeMap<String, String> {
    let mut now = BTreeMap::new();
    for n in 0..6_000u64 {
        let key = numbered(rng.below(1_500));
        let value = format!("{n}-{}", rng.next_u64());
        put(head, tree, &key, &value);
        now.insert(key, value);
        if tree.has_frozen() {
            tree.flush_step().unwrap();
            drain(tree);
        }
    }
    now
}

#[test]
fn levels_do_not_overlap_and_have_each_key_about_once() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(3), dir.path(), &many_levels(0), Position::default()).unwrap();
    let rng = SeededRng::new(3);
    let mut head = RecordGenerator::default();
    let now = grow(&tree, &mut head, &rng);
    flush(&tree);
    drain(&tree);
    let stats = tree.stats();
    let used = stats.levels.iter().skip(1).filter(|l| l.tables > 0).count();
    assert!(used >= 2 && stats.levels[6].tables > 10, "{stats:?}");
    while tree.settle_step().unwrap() == Progress::Worked {}
    let stats = tree.stats();
    assert!(stats.space_amplification() <= 1.25, "{} of {stats:?}", stats.space_amplification());
    for level in tree.version().levels.iter().skip(1) {
        for pair in level.windows(2) {
            assert!(pair[0].properties().max_key < pair[1].properties().min_key, "tables of a level overlap");
        }
    }
    let view = tree.view();
    for (key, value) in &now {
        assert_eq!(get(&view, key).as_ref(), Some(value), "{key}");
    }
    assert_eq!(scan(&view, b"", b"", false).len(), now.len());
}

#[test]
fn ascending_keys_are_written_once() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(4), dir.path(), &many_levels(0), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    for n in 0..2_000 {
        put(&mut head, &tree, &numbered(n), "value");
        if tree.has_frozen() {
            tree.flush_step().unwrap();
            drain(&tree);
        }
    }
    let stats = tree.stats();
    assert!(stats.moved_tables > 10 && stats.compactions == 0, "{stats:?}");
    assert!(stats.write_amplification() < 1.01, "{stats:?}");
}

#[test]
fn superseded_versions_move_to_history_tables_and_are_dropped_later() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(5), dir.path(), &many_levels(1_000), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    let lsns: Vec<Lsn> = (0..40).map(|n| put(&mut head, &tree, "k", &n.to_string())).collect();
    flush(&tree);
    let stats = tree.stats();
    assert_eq!((stats.levels[0].entries, stats.history.entries), (1, 39));
    let mut b = Batch::new();
    b.delete(b"k").unwrap();
    apply(&tree, &head.batch(1, &b));
    let deleted = head.0.lsn;
    put(&mut head, &tree, "k", "again");
    flush(&tree);
    drain(&tree);
    for (n, lsn) in lsns.iter().enumerate() {
        assert_eq!(get(&tree.view_at(*lsn).unwrap(), "k"), Some(n.to_string()));
    }
    assert_eq!(get(&tree.view_at(deleted).unwrap(), "k"), None, "deletes are history too");
    assert_eq!(get(&tree.view(), "k").as_deref(), Some("again"));
    for _ in 0..4 {
        apply(&tree, &head.batch(1_000, &Batch::new()));
        flush(&tree);
        drain(&tree);
    }
    let stats = tree.stats();
    // The commit timestamp of the last record remains.
    assert_eq!((stats.history.tables, stats.history.entries, stats.deleted_unread > 0), (1, 0, true), "{stats:?}");
    assert_eq!(get(&tree.view(), "k").as_deref(), Some("again"));
}

/// Moves a key to the deepest level and deletes it. The delete moves down by one level only.
fn hidden_by_a_delete(tree: &Tree) -> Option<String> {
    let rng = SeededRng::new(6);
    let mut head = RecordGenerator::default();
    put(&mut head, tree, "000700", "old");
    grow(tree, &mut head, &rng);
    flush(tree);
    tree.compact_all().unwrap();
    let mut b = Batch::new();
    b.delete(b"000700").unwrap();
    apply(tree, &head.batch(1, &b));
    for n in 0..300 {
        put(&mut head, tree, &numbered(n * 5 + 1), "new");
        if tree.has_frozen() {
            tree.flush_step().unwrap();
            tree.compact(false, 1 << 20).unwrap();
        }
    }
    get(&tree.view(), "000700")
}

#[test]
fn a_delete_is_kept_while_it_hides_something() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(6), dir.path(), &many_levels(0), Position::default()).unwrap();
    assert_eq!(hidden_by_a_delete(&tree), None);
}

#[cfg(feature = "sim")]
#[test]
fn planted_bugs_in_compaction_are_detected() {
    use crate::fault::{Bug, plant};

    let dir = tempfile::tempdir().unwrap();
    let mut seen = false;
    {
        let _planted = plant(Bug::DropHidingDeletes);
        for seed in 0..20 {
            let path = dir.path().join(seed.to_string());
            std::fs::create_dir(&path).unwrap();
            let tree = Tree::create(env(seed), &path, &many_levels(0), Position::default()).unwrap();
            if hidden_by_a_delete(&tree).is_some() {
                seen = true;
                break;
            }
        }
    }
    assert!(seen, "a delete that was dropped too early was not detected");
    let tree = Tree::create(env(7), dir.path(), &many_levels(0), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    put(&mut head, &tree, "a", "1");
    flush(&tree);
    let _planted = plant(Bug::LoseInCompaction);
    let lost = tree.compact_all().unwrap_err();
    assert!(lost.to_string().contains("the compaction lost entries: 1 expected, 1 read, 0 written"), "{lost}");
}

#[test]
fn expired_values_are_dropped_without_further_writes() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(8), dir.path(), &many_levels(100), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    for n in 0..200 {
        let mut b = Batch::new();
        b.put_expiring(numbered(n).as_bytes(), b"a value", CommitTs(2_000)).unwrap();
        apply(&tree, &head.batch(1, &b));
    }
    flush(&tree);
    tree.compact_all().unwrap();
    assert_eq!(tree.stats().levels[6].entries, 200);
    for _ in 0..4 {
        let mut b = Batch::new();
        b.put(b"zzz", b"elsewhere").unwrap();
        apply(&tree, &head.batch(2_000, &b));
        flush(&tree);
        drain(&tree);
    }
    assert!(tree.stats().levels.iter().map(|l| l.entries).sum::<u64>() <= 4, "{:?}", tree.stats());
}

#[test]
fn a_thousand_range_deletes_hide_the_right_keys() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(9), dir.path(), &many_levels(1_000_000), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    for n in 0..3_000 {
        put(&mut head, &tree, &numbered(n), "v");
    }
    for n in 0..1_000 {
        let mut b = Batch::new();
        b.delete_range(numbered(n * 3).as_bytes(), numbered(n * 3 + 1).as_bytes()).unwrap();
        apply(&tree, &head.batch(1, &b));
        if n == 500 {
            flush(&tree);
        }
    }
    let view = tree.view();
    for n in 0..3_000 {
        assert_eq!(get(&view, &numbered(n)).is_some(), n % 3 != 0, "{n}");
    }
    assert_eq!(scan(&view, b"", b"", false).len(), 2_000);
    let before = tree.view_at(Lsn(3_000 + 10)).unwrap();
    assert_eq!(scan(&before, b"", b"", false).len(), 2_990);
}

/// Writes `n` keys in records of a thousand, moves them to the deepest level, and deletes all except the last one.
fn deleted_but_one(tree: &Tree, head: &mut RecordGenerator, n: u64) {
    for delete in [false, true] {
        for first in (0..n).step_by(1_000) {
            let mut b = Batch::new();
            for key in first..first + 1_000 {
                let key = numbered(key);
                if !delete {
                    b.put(key.as_bytes(), b"v").unwrap();
                } else if key != numbered(n - 1) {
                    b.delete(key.as_bytes()).unwrap();
                }
            }
            while tree.needs_flush() {
                tree.flush_step().unwrap();
            }
            apply(tree, &head.batch(1, &b));
        }
        if !delete {
            flush(tree);
            tree.compact_all().unwrap();
        }
    }
}

/// Returns the first key, and the number of entries that were skipped before it.
fn seek(view: &View, reverse: bool) -> (Option<String>, u64) {
    let mut scan = view.scan(Keyspace::USER, KeyRange::decode(b"", numbered(99_999).as_bytes()), reverse);
    let key = scan.next_entry().unwrap().map(|e| String::from_utf8(e.key.to_vec()).unwrap());
    (key, scan.passed_over())
}

#[test]
fn compaction_removes_deletes_that_a_scan_had_to_skip() {
    for reverse in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        // The deletes are newer than the history window, and no level is full.
        let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 30, ..many_levels(u64::MAX) };
        let options = Options { level_base_bytes: 1 << 30, table_bytes: 1 << 20, level0_tables: 4, ..options };
        let tree = Tree::create(env(10), dir.path(), &options, Position::default()).unwrap();
        let mut head = RecordGenerator::default();
        deleted_but_one(&tree, &mut head, 101_000);
        let before = tree.view();
        assert_eq!(seek(&before, reverse).0, None, "all keys below the bound are deleted");
        assert!(seek(&before, reverse).1 > 100_000);
        for round in 0.. {
            assert!(round < 4, "compaction did not merge it: {:?}", tree.stats());
            tree.freeze_crowded();
            flush(&tree);
            drain(&tree);
            let (key, passed) = seek(&tree.view(), reverse);
            assert_eq!(key, None);
            if passed <= 1_024 {
                break;
            }
        }
        let stats = tree.stats();
        assert_eq!((stats.dropped.deletes, stats.crowded_tables), (100_999, 0), "{stats:?}");
        // Older reads still see the deleted keys.
        assert_eq!(scan(&tree.view_at(Lsn(101)).unwrap(), b"", b"", false).len(), 101_000);
        assert_eq!(scan(&before, b"", b"", reverse).len(), 1);
        // There is nothing left to compact, so another scan does not start a compaction.
        seek(&tree.view(), reverse);
        assert_eq!(tree.compact_step().unwrap(), Progress::Idle);
    }
}

/// Entries that a scan skipped in tables and in frozen memtables must not cause a flush of the active memtable.
#[test]
fn entries_skipped_elsewhere_do_not_flush_the_active_memtable() {
    for reverse in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 30, ..many_levels(u64::MAX) };
        let tree = Tree::create(env(11), dir.path(), &options, Position::default()).unwrap();
        let mut head = RecordGenerator::default();
        let mut expiring = Batch::new();
        for n in 0..3_000 {
            expiring.put_expiring(numbered(n).as_bytes(), b"v", CommitTs(2)).unwrap();
        }
        apply(&tree, &head.batch(1, &expiring));
        flush(&tree);
        let mut deletes = Batch::new();
        deletes
            .delete(b"")
            .unwrap()
            .delete(numbered(1_500).as_bytes())
            .unwrap()
            .delete(numbered(3_500).as_bytes())
            .unwrap();
        apply(&tree, &head.batch(10, &deletes));
        assert_eq!(seek(&tree.view(), reverse), (None, 3_003));
        tree.freeze_crowded();
        assert!(!tree.has_frozen(), "a memtable of three entries was frozen");
        // A thousand entries in the frozen memtable and sixty in the active one, which come first in one of the
        // directions.
        let [mut frozen, mut active] = [Batch::new(), Batch::new()];
        for n in (0..1_000).chain(2_000..3_000) {
            frozen.delete(numbered(n).as_bytes()).unwrap();
        }
        for n in 1_200..1_260 {
            active.delete(numbered(n).as_bytes()).unwrap();
        }
        apply(&tree, &head.batch(1, &frozen));
        tree.freeze();
        apply(&tree, &head.batch(1, &active));
        assert_eq!(seek(&tree.view(), reverse).0, None);
        tree.freeze_crowded();
        assert_eq!(tree.stats().frozen_memtables, 1, "a memtable of sixty entries was frozen");
    }
}

/// If a damaged table is in the way, the newest tables of level 0 are merged into one. A delete among them still hides
/// a key in an older table of level 0.
#[test]
fn a_delete_is_kept_while_an_older_table_of_its_level_has_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(11), dir.path(), &many_levels(0), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    let writes = |head: &mut RecordGenerator, keys: &[&str]| {
        for key in keys {
            put(head, &tree, key, "a value that is read in full");
        }
        flush(&tree);
    };
    // The damaged table must overlap a deeper one, or it would be moved down without being read. Its key "k" overlaps
    // nothing.
    writes(&mut head, &["l", "zz"]);
    tree.compact_all().unwrap();
    writes(&mut head, &["k", "m", "z"]);
    let damaged = tree.table_path(tree.version().levels[0][0].id());
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[40] ^= 8;
    std::fs::write(&damaged, &bytes).unwrap();
    for round in 0..8 {
        let mut b = Batch::new();
        b.delete(b"k").unwrap().put(b"y", &[round]).unwrap();
        apply(&tree, &head.batch(1, &b));
        flush(&tree);
        drain(&tree);
    }
    let stats = tree.stats();
    assert!(stats.damaged_tables == 1 && stats.compactions > 0 && stats.levels[0].deletes > 0, "{stats:?}");
    assert_eq!(get(&tree.view(), "k"), None);
}

#[test]
fn every_dropped_entry_is_counted_with_its_reason() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(12), dir.path(), &many_levels(10), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    for n in 0..200 {
        put(&mut head, &tree, &numbered(n), "v");
    }
    flush(&tree);
    tree.compact_all().unwrap();
    let covered = tree.pinned_tables().tables;
    for file in &covered {
        // No read needs these tables any more.
        let path = tree.table_path(file.id);
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, vec![0xee; bytes.len()]).unwrap();
    }
    let mut b = Batch::new();
    b.delete_range(b"0", b"1").unwrap().put(b"expires", b"v").unwrap();
    b.put_expiring(b"expired", b"v", CommitTs(300)).unwrap().put(b"twice", b"1").unwrap();
    apply(&tree, &head.batch(1, &b));
    put(&mut head, &tree, "twice", "2");
    // This flush is within the window of the first value, and the next one is beyond that of the third.
    flush(&tree);
    put(&mut head, &tree, "late", "3");
    put(&mut head, &tree, "late", "4");
    for _ in 0..6 {
        apply(&tree, &head.batch(1_000, &Batch::new()));
        flush(&tree);
        drain(&tree);
    }
    tree.compact_all().unwrap();
    let stats = tree.stats();
    assert_eq!(stats.damaged_tables, 0, "{stats:?}");
    let d = stats.dropped;
    assert_eq!((d.range_deleted, d.history, d.expired, d.superseded, d.deletes), (200, 1, 1, 1, 0), "{stats:?}");
    assert_eq!(stats.levels.iter().map(|l| l.entries).sum::<u64>(), 3, "{stats:?}");
}

#[test]
fn ten_thousand_range_deletes_cost_a_read_one_search_in_tables_and_one_in_the_memtable() {
    use crate::tree::range_index::tests::SEARCHES;

    let cost = |ranges: u64| {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 30, ..many_levels(u64::MAX) };
        let tree = Tree::create(env(13), dir.path(), &options, Position::default()).unwrap();
        let mut head = RecordGenerator::default();
        for first in (0..20_000).step_by(1_000) {
            let mut b = Batch::new();
            for n in first..first + 1_000 {
                b.put(numbered(n).as_bytes(), b"v").unwrap();
            }
            apply(&tree, &head.batch(1, &b));
        }
        flush(&tree);
        for n in 0..ranges {
            let mut b = Batch::new();
            b.delete_range(numbered(2 * n).as_bytes(), numbered(2 * n + 1).as_bytes()).unwrap();
            apply(&tree, &head.batch(1, &b));
            if n == ranges / 2 {
                flush(&tree);
            }
        }
        let view = tree.view();
        let blocks = |tree: &Tree| tree.stats().cache_hits + tree.stats().cache_misses;
        let before = blocks(&tree);
        let searches = SEARCHES.get();
        let iterators: Vec<_> =
            (0..100).map(|n| view.scan(Keyspace::USER, KeyRange::starting_at(numbered(n).as_bytes()), false)).collect();
        assert_eq!((blocks(&tree), SEARCHES.get()), (before, searches), "making an iterator looks at nothing");
        drop(iterators);
        for n in 0..1_000 {
            assert_eq!(get(&view, &numbered(n * 20 + 1)).as_deref(), Some("v"));
        }
        (blocks(&tree) - before, SEARCHES.get() - searches)
    };
    let none = cost(0);
    let one = cost(4);
    let many = cost(10_000);
    assert_eq!((none.1, one.1), (0, 2_000), "one search in the tables' range deletes, one in the memtable's");
    assert_eq!(many.1, one.1);
    assert!(many.0 < 2 * none.0, "{many:?} and {none:?}");
}

/// Deletes a key and then its range. The value is merged while the delete is still above it, and the delete is dropped after that.
/// Returns what a read between the two deletes finds.
fn between_two_deletes() -> Option<String> {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { level0_tables: 8, ..many_levels(u64::MAX) };
    let tree = Tree::create(env(14), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    put(&mut head, &tree, "k", "old");
    flush(&tree);
    tree.compact_all().unwrap();
    apply(&tree, &head.batch(1, Batch::new().delete(b"k").unwrap()));
    let deleted = head.0.lsn;
    flush(&tree);
    apply(&tree, &head.batch(1, Batch::new().delete_range(b"a", b"z").unwrap()));
    flush(&tree);
    tree.version().levels[6][0].add_wasted_steps(waste::price(1_000));
    let before = tree.stats().compactions;
    drain(&tree);
    assert_eq!((tree.stats().compactions - before, tree.stats().levels[0].deletes), (1, 1));
    tree.compact_all().unwrap();
    assert_eq!(get(&tree.view_at(deleted.prev()).unwrap(), "k").as_deref(), Some("old"));
    get(&tree.view_at(deleted).unwrap(), "k")
}

#[test]
fn a_range_delete_does_not_prolong_the_history_of_a_deleted_value() {
    assert_eq!(between_two_deletes(), None);
    let _planted = plant(Bug::IgnoreVersionsAbove);
    assert_eq!(between_two_deletes().as_deref(), Some("old"), "the test does not reach the rule");
}

#[test]
fn a_flush_drops_the_deletes_of_keys_that_the_filters_below_exclude() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 30, table_bytes: 1 << 20, ..many_levels(0) };
    let tree = Tree::create(env(15), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    (0..=5_000).step_by(10).for_each(|n| _ = put(&mut head, &tree, &numbered(n), "v"));
    flush(&tree);
    (0..5_000).for_each(|n| apply(&tree, &head.batch(1, Batch::new().delete(numbered(n).as_bytes()).unwrap())));
    flush(&tree);
    assert!((500..1_000).contains(&tree.stats().levels[0].deletes), "{:?}", tree.stats());
    assert_eq!(scan(&tree.view(), b"", b"", false).len(), 1);
}

#[test]
fn a_flush_does_not_index_all_range_deletes_again() {
    use crate::tree::range_index::tests::INSERTS;

    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 30, ..many_levels(u64::MAX) };
    let tree = Tree::create(env(16), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    (0..21_000).step_by(500).for_each(|n| _ = put(&mut head, &tree, &numbered(n), "v"));
    flush(&tree);
    let mut delete = |keys: std::ops::Range<u64>| {
        let mut b = Batch::new();
        let before = INSERTS.get();
        keys.for_each(|n| _ = b.delete_range(numbered(n).as_bytes(), numbered(n + 1).as_bytes()).unwrap());
        apply(&tree, &head.batch(1, &b));
        flush(&tree);
        drain(&tree);
        (INSERTS.get() - before, head.0.lsn)
    };
    let (_, first) = delete(0..20_000);
    for n in [20_000, 20_010, 20_020] {
        assert!(delete(n..n + 10).0 < 100);
    }
    for reverse in [false, true] {
        assert_eq!([first, Lsn::MAX].map(|lsn| scan(&tree.view_at(lsn).unwrap(), b"", b"", reverse).len()), [2, 1]);
    }
}
