//! The work of the tree follows what has changed, not what is stored.
//!
//! Beside ten times the cold data, or ten times the invisible entries, the same work takes at most twice the bytes and steps.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::{OpClass, SimFs};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::table::{Overrun, ReadBudget};
use mainstay_engine::tree::{Tree, UsageQuery, View};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Env, KeyRange, Lsn, Options, Position};

use crate::world::DIR;

const MEMTABLE_BYTES: u64 = 256 << 10;
/// Cold keys are numbers below this one, with equal distances.
const COLD_END: u64 = 1_000_000;
const COLD_VALUE_BYTES: u64 = 1_000;
/// A history window that no test outlasts.
const FOREVER: u64 = u64::MAX / 2;

#[derive(Clone, Copy, Debug)]
struct Cost {
    /// Bytes of tables that flushes and compactions have written.
    bytes: u64,
    /// Entries that scans have stepped over, and blocks that they have read.
    steps: u64,
}

/// A tree on a simulated disk, which does all background work after each write.
struct Bench {
    fs: Arc<SimFs>,
    tree: Tree,
    rng: SeededRng,
    steps: u64,
    /// Whether each write also changes a system key, as one with a session does.
    has_session: bool,
}

impl Bench {
    fn new(seed: u64, history_window_us: u64, memtable_bytes: u64) -> Self {
        let fs = SimFs::new(seed);
        fs.prepare_dir(Path::new(DIR)).unwrap();
        let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), seed);
        let options = Options {
            memtable_bytes: memtable_bytes as usize,
            table_bytes: MEMTABLE_BYTES * 3 / 2,
            level_base_bytes: MEMTABLE_BYTES * 20,
            history_window_us,
            merge_threads: 1,
            ..Options::default()
        };
        let tree = Tree::create(env, Path::new(DIR), &options, Position::default()).unwrap();
        Self { fs, tree, rng: SeededRng::new(seed), steps: 0, has_session: false }
    }

    /// Returns a tree with this many megabytes that have settled in the deepest level.
    fn with_cold_data(seed: u64, history_window_us: u64, megabytes: u64) -> Self {
        let mut bench = Self::new(seed, history_window_us, MEMTABLE_BYTES);
        let count = megabytes * 1_000_000 / COLD_VALUE_BYTES;
        (0..count).for_each(|n| bench.put(&format!("{:06}", n * COLD_END / count), COLD_VALUE_BYTES));
        bench.tree.flush_all().unwrap();
        bench.tree.compact_all().unwrap();
        // The same work follows, whatever the size.
        Self { rng: SeededRng::new(seed), ..bench }
    }

    /// Applies a batch as one record, a microsecond after the previous record.
    fn write(&mut self, fill: impl FnOnce(&mut Batch)) {
        let mut batch = Batch::new();
        let last = self.tree.applied();
        fill(&mut batch);
        if self.has_session {
            batch.put_with(Keyspace::SYSTEM, b"s12345678", &Value::plain(&last.lsn.0.to_le_bytes())).unwrap();
        }
        self.tree.apply_batch(Position { lsn: last.lsn.next(), ts: CommitTs(last.ts.0 + 1), ..last }, &batch).unwrap();
        if self.tree.has_frozen() {
            self.maintain();
        }
    }

    /// Puts a value that cannot be compressed.
    fn put(&mut self, key: &str, value_bytes: u64) {
        let value: Vec<u8> = (0..value_bytes / 8).flat_map(|_| self.rng.next_u64().to_le_bytes()).collect();
        self.write(|batch| _ = batch.put(key.as_bytes(), &value).unwrap());
    }

    fn delete(&mut self, key: &str) {
        self.write(|batch| _ = batch.delete(key.as_bytes()).unwrap());
    }

    fn delete_range(&mut self, start: &str, end: &str) {
        self.write(|batch| _ = batch.delete_range(start.as_bytes(), end.as_bytes()).unwrap());
    }

    fn maintain(&self) {
        self.tree.freeze_crowded();
        while self.tree.flush_step().unwrap() == Progress::Worked
            || self.tree.compact_step().unwrap() == Progress::Worked
        {}
    }

    /// Returns the first keys with a prefix.
    fn scan(&mut self, view: &View, prefix: &str, reverse: bool, limit: usize) -> Vec<String> {
        let blocks = |tree: &Tree| tree.stats().cache_hits + tree.stats().cache_misses;
        let before = blocks(&self.tree);
        let mut scan = view.scan_prefix(Keyspace::USER, prefix.as_bytes(), reverse);
        let keys = scan.by_ref().take(limit).map(|entry| String::from_utf8(entry.unwrap().key).unwrap()).collect();
        self.steps += scan.passed_over() + blocks(&self.tree) - before;
        self.maintain();
        keys
    }

    fn first(&mut self, prefix: &str) -> Option<String> {
        self.scan(&self.tree.view(), prefix, false, 1).pop()
    }

    fn cost_of(&mut self, work: impl FnOnce(&mut Self)) -> Cost {
        let written = |tree: &Tree| tree.stats().flushed_bytes + tree.stats().compacted_bytes;
        let before = (written(&self.tree), self.steps);
        work(self);
        Cost { bytes: written(&self.tree) - before.0, steps: self.steps - before.1 }
    }

    /// Checks that the tables have an average size of at least a sixteenth of a memtable, apart from a few.
    fn check_table_count(&self, what: &str) {
        let stats = self.tree.stats();
        assert!(stats.tables() <= 40 + stats.table_bytes() / (MEMTABLE_BYTES / 16), "{what}: {stats:?}");
    }
}

fn assert_similar(what: &str, [small, large]: [Cost; 2]) {
    println!("{what}: {small:?}, {large:?}");
    assert!(large.bytes <= 2 * small.bytes && large.steps <= 2 * small.steps, "{what}: {small:?}, then {large:?}");
}

/// What an application does with a prefix.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// Adds jobs to a backlog, and takes the oldest.
    Queue,
    /// Overwrites a key that a dashboard scans.
    Counter,
    /// Appends points, trims old ones with a range delete, and looks for the oldest.
    Series,
    /// Creates small tenants, and deletes earlier ones by their prefix.
    Tenants,
    /// Creates a key for each holder, looks for others, and deletes it.
    Lock,
}

const SHAPES: [Shape; 5] = [Shape::Queue, Shape::Counter, Shape::Series, Shape::Tenants, Shape::Lock];
/// Number of keys that stay in a queue or a series, and of live tenants.
const BACKLOG: u64 = 500;

impl Shape {
    fn step(self, bench: &mut Bench, prefix: &str, n: u64) {
        let key = |n: u64| format!("{prefix}{n:08}");
        let oldest = n.saturating_sub(BACKLOG);
        match self {
            Self::Queue => {
                bench.put(&key(n), 100);
                assert_eq!(bench.first(prefix), Some(key(oldest)));
                (n >= BACKLOG).then(|| bench.delete(&key(oldest)));
            }
            Self::Counter => {
                (0..5).for_each(|_| bench.put(&key(0), 8));
                assert_eq!(bench.scan(&bench.tree.view(), prefix, n.is_multiple_of(2), 10), [key(0)]);
            }
            Self::Series => {
                bench.put(&key(n), 1_000);
                if n.is_multiple_of(50) {
                    bench.delete_range(prefix, &key(oldest));
                    assert_eq!(bench.first(prefix), Some(key(oldest)));
                }
            }
            Self::Tenants => {
                let tenant = |n: u64| key(n * 7_919 % 100_003);
                (0..3).for_each(|field| bench.put(&format!("{}/{field}", tenant(n)), 100));
                (n >= BACKLOG).then(|| bench.delete_range(&tenant(oldest), &format!("{}0", tenant(oldest))));
                assert_eq!(bench.scan(&bench.tree.view(), &tenant(n), false, 10).len(), 3);
            }
            Self::Lock => {
                let holder = key(n * 7_919 % 100_003);
                bench.put(&holder, 200);
                assert_eq!(bench.scan(&bench.tree.view(), prefix, false, 2), [&*holder]);
                bench.delete(&holder);
            }
        }
    }
}

/// Runs shapes side by side, each with its prefix, beside 4 and 40 MB.
fn check_beside_cold_data(seed: u64, shapes: &[(Shape, String)], window: u64, has_session: bool) {
    let what = format!("seed {seed}, {shapes:?}");
    let costs = [4, 40].map(|megabytes| {
        let mut bench = Bench { has_session, ..Bench::with_cold_data(seed, window, megabytes) };
        let cost = bench.cost_of(|bench| {
            for n in 0..6_000 {
                shapes.iter().for_each(|(shape, prefix)| shape.step(bench, prefix, n));
            }
        });
        bench.check_table_count(&what);
        cost
    });
    assert_similar(&what, costs);
}

#[test]
fn each_shape_of_work_costs_the_same_beside_more_cold_data() {
    SHAPES.into_iter().for_each(|shape| check_beside_cold_data(1, &[(shape, "500000/".into())], FOREVER, true));
}

/// The seed also chooses where among the cold keys each prefix sorts.
#[test]
fn a_mix_of_shapes_costs_the_same_beside_more_cold_data() {
    for seed in 0..if crate::is_full() { 40 } else { 2 } {
        let rng = SeededRng::new(seed);
        let place = || [0, COLD_END - 1, rng.below(COLD_END), rng.below(COLD_END)][rng.below(4) as usize];
        let shape = |n| (SHAPES[rng.below(5) as usize], format!("{:06}/{n}/", place()));
        let shapes: Vec<_> = (0..2 + rng.below(3)).map(shape).collect();
        check_beside_cold_data(seed, &shapes, [2_000, FOREVER][rng.below(2) as usize], rng.below(4) > 0);
    }
}

#[test]
fn a_delete_of_a_few_cold_keys_rewrites_a_few_tables() {
    let costs = [4, 40].map(|megabytes| {
        let mut bench = Bench::with_cold_data(1, 100, megabytes);
        let cost = bench.cost_of(|bench| {
            bench.delete_range("001000", "002000");
            (0..2_000).for_each(|n| bench.put(&format!("visit/{n:08}"), 1_000));
        });
        assert_eq!(bench.tree.stats().dropped.range_deleted, megabytes, "the deleted values are still there");
        cost
    });
    assert_similar("a prefix delete", costs);
}

#[test]
fn appends_are_written_once_also_with_a_session() {
    let mut bench = Bench { has_session: true, ..Bench::new(1, FOREVER, MEMTABLE_BYTES) };
    let cost = bench.cost_of(|bench| (0..20_000).for_each(|n| bench.put(&format!("event/{n:08}"), 1_000)));
    println!("appends: {cost:?}");
    assert!((19_000_000..22_000_000).contains(&cost.bytes), "20 MB of values: {cost:?}");
}

#[test]
fn the_tables_of_a_trimmed_series_are_deleted_without_a_rewrite() {
    // The series lies within a cold table, so its own tables stay in the level above.
    let mut bench = Bench::with_cold_data(1, 100, 40);
    let before = bench.tree.stats().table_bytes();
    let cost = bench.cost_of(|bench| (0..6_000).for_each(|n| Shape::Series.step(bench, "500000/", n)));
    let left = bench.tree.stats().table_bytes() - before;
    assert!(cost.bytes < 7_000_000 && left < 1_500_000, "6 MB of values: {cost:?}, {left} bytes are left");
}

#[test]
fn a_flush_writes_no_version_that_is_older_than_the_window() {
    let mut bench = Bench::new(1, 10, MEMTABLE_BYTES);
    let cost = bench.cost_of(|bench| (0..5_000).for_each(|_| bench.put("counter", 1_000)));
    assert!(cost.bytes < 1_000_000, "5 MB of values: {cost:?}");
    bench.tree.flush_all().unwrap();
    let oldest = bench.tree.view_at(Lsn(4_990)).unwrap().get(Keyspace::USER, b"counter").unwrap();
    assert_eq!(oldest.map(|found| found.lsn), Some(Lsn(4_990)), "the window is complete");
}

#[test]
fn scattered_writes_share_their_merges_unless_scans_would_pay_for_that() {
    let [(quiet, _), (scanned, tables)] = [0, 2].map(|scans| {
        let mut bench = Bench::with_cold_data(1, 100, 4);
        let mut tables = 0;
        let cost = bench.cost_of(|bench| {
            for _ in 0..5_000 {
                let key = format!("{:06}", bench.rng.below(4_000) * COLD_END / 4_000);
                bench.put(&key, COLD_VALUE_BYTES);
                (0..scans).for_each(|_| assert_eq!(bench.first(&key).as_ref(), Some(&key)));
                tables = tables.max(bench.tree.stats().levels[0].tables);
            }
        });
        (cost.bytes, tables)
    });
    assert!(quiet * 3 < scanned * 2, "{quiet} bytes without scans, and {scanned} with them");
    assert!(tables <= 4, "scans had to seek in {tables} tables of level 0");
}

#[test]
fn small_flushes_leave_few_tables() {
    let mut bench = Bench { has_session: true, ..Bench::with_cold_data(1, 100, 4) };
    for n in 0..1_000 {
        bench.put(&format!("{:06}/{n:08}", n % 3 * 400_000), 100);
        bench.tree.freeze();
        bench.maintain();
    }
    let stats = bench.tree.stats();
    assert!(stats.tables() < 50 && stats.compacted_bytes - 4_000_000 < 10_000_000, "{stats:?}");
}

/// Returns the cost of finding the ten keys with the prefix `k`, from both ends.
fn cost_of_ten(bench: &mut Bench, view: &View) -> Cost {
    bench.cost_of(|bench| {
        [false, true].into_iter().for_each(|reverse| assert_eq!(bench.scan(view, "k", reverse, 11).len(), 10))
    })
}

#[test]
fn a_scan_seeks_over_the_versions_of_a_key() {
    for (is_flushed, is_old) in [(false, false), (false, true), (true, false), (true, true)] {
        let costs = [2_000, 20_000].map(|versions| {
            let mut bench = Bench::new(1, FOREVER, 64 << 20);
            (0..10).for_each(|n| bench.put(&format!("k{n}"), 8));
            (0..versions).for_each(|_| bench.put("k5", 8));
            is_flushed.then(|| bench.tree.flush_all().unwrap());
            let view = bench.tree.view_at(if is_old { Lsn(versions / 2) } else { Lsn::MAX }).unwrap();
            cost_of_ten(&mut bench, &view)
        });
        assert_similar(&format!("flushed {is_flushed}, at an old LSN {is_old}"), costs);
    }
}

#[test]
fn a_scan_jumps_over_a_deleted_range() {
    // The keys are in tables, or in the same memtable as the range delete when that is flushed.
    for memtable_bytes in [MEMTABLE_BYTES, 64 << 20] {
        let costs = [20_000, 200_000].map(|count| {
            let mut bench = Bench::new(1, FOREVER, memtable_bytes);
            (0..count).for_each(|n| bench.put(&format!("k{n:08}"), 16));
            let before = bench.tree.applied().lsn;
            bench.delete_range("k00000005", &format!("k{:08}", count - 5));
            bench.tree.flush_all().unwrap();
            bench.maintain();
            let all = bench.tree.view_at(before).unwrap().scan_prefix(Keyspace::USER, b"k", false).count();
            assert_eq!(all, count, "the history has the deleted keys");
            let view = bench.tree.view();
            cost_of_ten(&mut bench, &view)
        });
        assert_similar(&format!("memtables of {memtable_bytes} bytes"), costs);
    }
}

/// Single deletes must be stepped over until a flush or a merge removes them. That happens only once those steps have paid for it.
#[test]
fn scans_get_rid_of_deletes_when_they_have_wasted_as_much_as_that_costs() {
    for (count, is_settled) in [(2_000, false), (2_000, true), (20_000, false), (20_000, true)] {
        let what = format!("{count} deletes, settled {is_settled}");
        let mut bench = Bench::with_cold_data(1, FOREVER, 4);
        (0..=count).for_each(|n| bench.put(&format!("500000/{n:08}"), 16));
        is_settled.then(|| bench.tree.flush_all().and_then(|()| bench.tree.compact_all()).unwrap());
        (0..count).for_each(|n| bench.delete(&format!("500000/{n:08}")));
        let scan = |bench: &mut Bench| assert_eq!(bench.first("500000/"), Some(format!("500000/{count:08}")));
        let first = bench.cost_of(scan);
        assert!(count > 2_000 || (first.bytes == 0 && first.steps >= count), "{what}: one scan: {first:?}");
        let many = bench.cost_of(|bench| (0..1_000).for_each(|_| scan(bench)));
        assert!(many.steps < 500_000 && many.bytes <= 16 * (first.steps + many.steps), "{what}: {many:?}");
        let last = bench.cost_of(scan);
        assert!(last.bytes == 0 && last.steps < 50, "{what}: at the end: {last:?}");
    }
}

#[test]
fn deletes_of_large_values_are_removed_after_fewer_scans() {
    for reverse in [false, true] {
        let [small, large] = [16, 2_000].map(|value_bytes| {
            let mut bench = Bench::new(1, FOREVER, 64 << 20);
            (0..100).for_each(|n| bench.put(&format!("job/{n:03}"), value_bytes));
            bench.tree.flush_all().unwrap();
            (0..100).for_each(|n| bench.delete(&format!("job/{n:03}")));
            let mut is_free =
                || bench.cost_of(|bench| _ = bench.scan(&bench.tree.view(), "job/", reverse, 1)).steps < 50;
            (0..100_000).position(|_| is_free()).unwrap()
        });
        assert!(4 * large < small, "reverse {reverse}: {small} and {large} scans");
    }
}

/// Returns a tree in which the key `b` has this many versions in one table, and as many in the memtable.
fn with_hot_key(writes: u64) -> Bench {
    let mut bench = Bench::new(1, FOREVER, 64 << 20);
    ["a", "c"].into_iter().for_each(|key| bench.put(key, 8));
    (0..writes).for_each(|_| bench.put("b", 8));
    bench.tree.flush_all().unwrap();
    (0..writes).for_each(|_| bench.put("b", 8));
    bench
}

#[test]
fn reads_of_the_past_load_the_commit_times_once() {
    let Bench { fs, tree, .. } = with_hot_key(5_000);
    tree.view_at(Lsn(7)).unwrap();
    let reads = fs.class_count(OpClass::Read);
    for n in (1..10_000).step_by(99) {
        assert_eq!(tree.view_at(Lsn(n)).unwrap().ts(), CommitTs(n));
        assert_eq!(tree.view_at_time(CommitTs(n)).unwrap().lsn(), Lsn(n));
        let mut times = BTreeMap::from([(Lsn(n), None), (Lsn(99_999), None)]);
        tree.view().find_times(&mut times).unwrap();
        assert_eq!(Vec::from_iter(times.into_values()), [Some(CommitTs(n)), None]);
    }
    assert_eq!(fs.class_count(OpClass::Read), reads);
}

#[test]
fn the_last_changes_of_a_key_cost_the_same_after_many_more() {
    let costs = [2_000, 20_000].map(|writes| {
        let Bench { tree, .. } = with_hot_key(writes);
        let mut changes = tree.view().changes(Keyspace::USER, KeyRange::all());
        let lsns: Vec<_> = changes.by_ref().take(3).map(|change| change.unwrap().lsn.0).collect();
        assert_eq!(lsns, [1, 2 * writes + 2, 2 * writes + 1]);
        changes.skip_key();
        assert_eq!(Vec::from_iter(changes.map(|change| change.unwrap().key)), [b"c"]);
        Cost { bytes: 0, steps: tree.stats().cache_hits + tree.stats().cache_misses }
    });
    assert_similar("the last changes", costs);
}

#[test]
fn a_budget_counts_the_entries_that_a_scan_cannot_see() {
    let mut bench = Bench::new(1, FOREVER, 64 << 20);
    bench.put("other", 8);
    let check = |what: &str, view: View| {
        for reverse in [false, true] {
            let scan = |prefix: &[u8]| view.scan_prefix(Keyspace::USER, prefix, reverse);
            let budget = ReadBudget::with_disk(1_000);
            let mut jobs = scan(b"job");
            assert_eq!(budget.run(|| jobs.next().is_none()), Err(Overrun::Steps), "{what}");
            assert!(jobs.passed_over() < 2_500, "{what}: {} steps", jobs.passed_over());
            assert_eq!(budget.run(|| scan(b"other").count()), Ok(1), "{what}");
            assert_eq!(scan(b"job").count(), 0, "{what}");
        }
    };
    (0..10_000).for_each(|n| bench.put(&format!("job{n}"), 8));
    check("later keys in a memtable", bench.tree.view_at(Lsn(1)).unwrap());
    bench.tree.flush_all().unwrap();
    check("later keys in a table", bench.tree.view_at(Lsn(1)).unwrap());
    (0..10_000).for_each(|n| bench.delete(&format!("job{n}")));
    check("deletes in a memtable", bench.tree.view());
    let deleted = bench.tree.applied().lsn;
    bench.put("other", 8);
    bench.put("other", 8);
    bench.tree.flush_all().unwrap();
    check("deletes in a table", bench.tree.view_at(deleted).unwrap());
    bench.tree.compact_all().unwrap();
    bench.put("other", 8);
    assert_eq!(
        ReadBudget::with_disk(1_000).run(|| bench.tree.view().scan(Keyspace::USER, KeyRange::all(), false).count()),
        Ok(1)
    );
}

/// A rewritten key has a few versions in each of many tables, and a deleted prefix has no live key.
#[test]
fn the_largest_children_are_found_among_many_small_ones_with_bounded_reads() {
    let reads = [10, 100].map(|megabytes| {
        let mut bench = Bench::with_cold_data(1, FOREVER, megabytes);
        for n in 0..400 {
            bench.put("500000.hot", 8_000);
            bench.put(&format!("700000.gone/{n}"), 4_000);
            bench.put(&format!("{:06}", bench.rng.below(COLD_END)), 8_000);
        }
        bench.delete_range("700000.gone/", "700000.gone0");
        let before = bench.fs.class_count(OpClass::Read);
        let usage = bench.tree.view().usage(UsageQuery::new(b"", b"/", 5), &|| false).unwrap();
        let is_near = |found: u64, known: u64| found.abs_diff(known) < known / 20;
        let [hot, gone, ..] = &usage.children[..] else { panic!("{usage:?}") };
        assert!(hot.name == b"500000.hot" && is_near(hot.stored_bytes, 3_200_000), "{usage:?}");
        assert!(gone.name == b"700000.gone/" && is_near(gone.stored_bytes, 1_600_000), "{usage:?}");
        assert_eq!([hot, gone].map(|child| (child.live_keys, child.is_counted)), [(1, true), (0, true)]);
        assert!(
            is_near(usage.total.stored_bytes, megabytes * 1_000_000 + 8_000_000) && !usage.is_complete,
            "{usage:?}"
        );
        bench.fs.class_count(OpClass::Read) - before
    });
    // Counting the live keys reads all of the smaller tree, and reaches its bound in the larger one.
    assert!(reads[1] < reads[0] * 3 && reads[1] < 5_000, "{reads:?}");
}

#[test]
fn a_few_large_prefixes_are_listed_completely_and_counted_up_to_a_bound() {
    let mut bench = Bench::new(1, FOREVER, MEMTABLE_BYTES);
    for n in 0..600 {
        bench.write(|batch| {
            (0..1_000).for_each(|m| _ = batch.put(format!("user/{n:03}{m:03}").as_bytes(), b"").unwrap())
        });
    }
    ["order/1", "order/2", "zebra"].iter().for_each(|key| bench.put(key, 80));
    bench.tree.flush_all().unwrap();
    let usage = bench.tree.view().usage(UsageQuery::new(b"", b"/", 2), &|| false).unwrap();
    let [user, order] = &usage.children[..] else { panic!("{usage:?}") };
    assert!(usage.is_complete && usage.unlisted == 1, "{usage:?}");
    assert!(!user.is_counted && (300_000..600_000).contains(&user.live_keys), "{usage:?}");
    assert_eq!((&order.name[..], order.live_keys, order.live_bytes, order.is_counted), (&b"order/"[..], 2, 174, true));
    let users = bench.tree.view().usage(UsageQuery::new(b"user/", b"/", 3), &|| false).unwrap();
    assert!(users.children.len() == 3 && !users.is_complete, "{users:?}");
    assert!(users.total.stored_bytes.abs_diff(user.stored_bytes) < user.stored_bytes / 1000, "{users:?}");
}
