//! Tests repairs while a merge or a scrub reads the damaged file.

use super::*;
use crate::finding::ScrubStep;
use crate::inspect::TableView;

#[test]
fn a_repair_cancels_a_merge_that_reads_the_damaged_file() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 1 << 20, memory_limit: 8 << 20, history_window_us: 0, ..Options::tiny() };
    let tree = Tree::create(env(8), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    for round in 0..3 {
        for n in 0..400 {
            put(&mut head, &tree, &format!("{n:06}"), &format!("value {n} of {round}"));
        }
        tree.flush_all().unwrap();
        // The first table moves down unchanged, and the others are merged with it.
        while round == 0 && tree.compact_step().unwrap() == Progress::Worked {}
    }
    let id = tree.pinned_tables().tables[0].id;
    let path = tree.table_path(id);
    let good = dir.path().join("good");
    let mut bytes = std::fs::read(&path).unwrap();
    std::fs::write(&good, &bytes).unwrap();
    let last = TableView::open(&tree.env.fs, &path).unwrap().blocks().unwrap().last().unwrap().unwrap();
    bytes[last.offset as usize + 30] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    // Merge a few entries, but do not reach the damage.
    while tree.merged_bytes() == 0 {
        assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
    }
    assert_eq!(tree.stats().compactions, 0);
    tree.repair_table(id, &good).unwrap();
    while tree.compact_step().unwrap() == Progress::Worked {}
    let stats = tree.stats();
    assert!(stats.compactions == 1 && stats.damaged_tables == 0, "{stats:?}");
    assert_eq!(tree.damage(), Vec::<String>::new());
    assert_eq!(get(&tree.view(), "000399").as_deref(), Some("value 399 of 2"));
    assert_eq!(scan(&tree.view(), b"", b"", false).len(), 400);
}

/// A scrub found the damage before the repair, but reports it afterwards.
#[test]
fn damage_reported_after_the_repair_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(9), dir.path(), &Options::tiny(), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    put(&mut head, &tree, "key", "value");
    tree.flush_all().unwrap();
    let mut scrub = tree.tables_to_scrub().remove(0);
    let path = scrub.path().to_owned();
    let good = dir.path().join("good");
    let mut bytes = std::fs::read(&path).unwrap();
    std::fs::write(&good, &bytes).unwrap();
    bytes[30] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let found = loop {
        match scrub.step(&tree, 4096) {
            ScrubStep::Read(_) => {}
            ScrubStep::Whole(found) => break found,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(found.len(), 1);
    tree.repair_table(scrub.id(), &good).unwrap();
    tree.note_damage(&scrub, found[0].what.clone());
    assert_eq!((tree.damage(), tree.stats().damaged_tables), (vec![], 0));
}
