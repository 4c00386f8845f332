//! Tests the statistics of reads with exact numbers.

use super::*;
use crate::KeyRange;
use crate::table::filter::{Filter, key_hash};
use crate::table::internal_key;

/// Writes keys of one byte. Separators then equal the last key of their block, so it is known which block a search
/// reads.
fn fill(head: &mut RecordGenerator, tree: &Tree, keys: impl Iterator<Item = u8>) {
    for key in keys {
        let mut b = Batch::new();
        b.put(&[key], &[b'v'; 20]).unwrap();
        apply(tree, &head.batch(1, &b));
    }
    tree.flush_all().unwrap();
}

fn filter_of(keys: impl Iterator<Item = u8>) -> Filter {
    Filter::build(&keys.map(|k| key_hash(&internal_key(Keyspace::USER, &[k]))).collect::<Vec<_>>())
}

fn passes(filter: &Filter, key: &[u8]) -> bool {
    filter.may_contain(key_hash(&internal_key(Keyspace::USER, key)))
}

fn has(tree: &Tree, key: &[u8]) -> bool {
    tree.get_with(Keyspace::USER, key, |_, _| ()).unwrap().is_some()
}

/// Returns the number of point reads, of searched tables and of read blocks, then cache hits and misses, then excluded
/// tables and false positives of filters.
fn counts(tree: &Tree) -> [u64; 7] {
    let s = tree.stats();
    [s.gets, s.get_tables, s.get_blocks, s.cache_hits, s.cache_misses, s.filter_excluded, s.filter_false_positives]
}

#[test]
fn point_reads_count_tables_blocks_and_filters_exactly() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 1 << 20, memory_limit: 64 << 20, ..Options::tiny() };
    let tree = Tree::create(env(1), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    let even = || (0..=254u8).step_by(2);
    fill(&mut head, &tree, even());
    let blocks = tree.version().levels[0][0].properties().data_blocks;
    assert!(blocks > 5, "only {blocks} blocks");
    assert_eq!((counts(&tree), tree.stats().read_amplification()), ([0; 7], 0.0));

    // Existing keys need one table and one block each, and each block is read from the file once.
    assert!(even().all(|k| has(&tree, &[k])));
    assert_eq!(counts(&tree), [128, 128, 128, 128 - blocks, blocks, 0, 0]);
    assert_eq!((tree.stats().read_amplification(), tree.stats().parts_loaded), (1.0, 2));

    // For keys that do not exist, the filter excludes the table, or a false positive costs one block.
    let absent: Vec<[u8; 2]> = even().take(127).flat_map(|k| (0..8).map(move |n| [k, n])).collect();
    let filter = filter_of(even());
    let wrong = absent.iter().filter(|k| passes(&filter, *k)).count() as u64;
    assert!(wrong > 0 && absent.len() == 1016, "there were no false positives");
    assert!(!absent.iter().any(|k| has(&tree, k)));
    let gets = 128 + 1016;
    let looked = 128 + wrong;
    assert_eq!(counts(&tree), [gets, looked, looked, looked - blocks, blocks, 1016 - wrong, wrong]);
    assert_eq!(tree.stats().read_amplification(), looked as f64 / gets as f64);

    // A scan is not a point read, but its blocks count as cache hits.
    assert_eq!(tree.view().scan(Keyspace::USER, KeyRange::all(), false).count(), 128);
    assert_eq!(counts(&tree), [gets, looked, looked, looked, blocks, 1016 - wrong, wrong]);

    // A key in the memtable needs no table.
    put(&mut head, &tree, "\u{2}", "newer");
    assert!(has(&tree, &[2]));
    assert_eq!(counts(&tree), [gets + 1, looked, looked, looked, blocks, 1016 - wrong, wrong]);
}

#[test]
fn a_point_read_of_two_tables_counts_both() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 1 << 20, memory_limit: 64 << 20, level0_tables: 9, ..Options::tiny() };
    let tree = Tree::create(env(2), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    let even = || (0..=252u8).step_by(2);
    let odd = || (1..=255u8).step_by(2);
    fill(&mut head, &tree, even());
    fill(&mut head, &tree, odd());
    // A filter that is not pinned yet is checked by the table itself.
    let keys: Vec<[u8; 1]> = even().map(|k| [k]).collect();
    let view = tree.view();
    let asked = |filters: u64| {
        let before = counts(&tree);
        assert!(view.multi_get(Keyspace::USER, &keys).unwrap().iter().all(Option::is_some));
        let after = counts(&tree);
        let newer = filter_of(odd());
        let wrong = keys.iter().filter(|k| passes(&newer, *k)).count() as u64;
        assert!(wrong > 0, "there were no false positives");
        let new: Vec<u64> = after.iter().zip(before).map(|(a, b)| a - b).collect();
        assert_eq!(new[..3], [127, 127 + wrong, 127 + wrong]);
        assert_eq!((new[3] + new[4], new[5], new[6]), (127 + wrong, 127 - wrong, wrong));
        assert_eq!(tree.stats().parts_loaded, filters);
    };
    asked(4);
    asked(4);
}

#[test]
fn reads_of_many_threads_are_all_counted() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 1 << 20, memory_limit: 64 << 20, ..Options::tiny() };
    let tree = Tree::create(env(3), dir.path(), &options, Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    fill(&mut head, &tree, 0..=255);
    std::thread::scope(|s| {
        for _ in 0..40 {
            s.spawn(|| assert!((0..=255).all(|k| has(&tree, &[k]))));
        }
    });
    let stats = tree.stats();
    assert_eq!([stats.gets, stats.get_tables, stats.get_blocks], [40 * 256; 3]);
    assert_eq!(stats.cache_hits + stats.cache_misses, 40 * 256);
}
