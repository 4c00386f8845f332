//! Tests the memtable against an ordered map of the standard library, and measures its speed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::batch::ops;
use crate::batch::{Batch, Keyspace, SESSION};
use crate::clock::{Clock, OsClock};
use crate::record::Record;
use crate::rng::{Rng, SeededRng};
use crate::table::testing::{Item, StoredOp, owned};
use crate::table::{internal_key, internal_range};
use crate::tree::tests::RecordGenerator;
use crate::value::Value;

impl Iterator for MemtableCursor {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        self.advance(&mut 0).unwrap().then(|| self.load().unwrap())?;
        self.entry().map(Item::of)
    }
}

#[derive(Default)]
struct Model {
    entries: BTreeMap<(Vec<u8>, Reverse<Lsn>), StoredOp>,
    ranges: Vec<RangeDelete>,
}

impl Model {
    fn apply(&mut self, record: &Record<'_>) {
        let lsn = record.header.lsn;
        let mut of_record = BTreeMap::new();
        for op in ops(record.body) {
            match op.unwrap() {
                Op::Put { keyspace, key, envelope } => {
                    of_record.insert(internal_key(keyspace, key), StoredOp::Put(envelope.to_vec()));
                }
                Op::Delete { keyspace, key } => {
                    of_record.insert(internal_key(keyspace, key), StoredOp::Delete);
                }
                Op::DeleteRange { keyspace, range } => {
                    let range = RangeDelete { keys: internal_range(keyspace, range), lsn };
                    of_record.retain(|k, _| !range.keys.contains(k));
                    self.ranges.push(range);
                }
            }
        }
        self.entries.extend(of_record.into_iter().map(|(k, v)| ((k, Reverse(lsn)), v)));
    }

    fn get(&self, key: &[u8], lsn: Lsn) -> Option<(Lsn, StoredOp)> {
        let from = (key.to_vec(), Reverse(lsn));
        let ((k, l), v) = self.entries.range(from..).next()?;
        (k == key).then(|| (l.0, v.clone()))
    }

    fn scan(&self, low: &[u8], high: &[u8], reverse: bool, lsn: Lsn) -> Vec<Item> {
        let inside = |k: &[u8]| k >= low && (high.is_empty() || k < high);
        let entries = self.entries.iter().filter(|((k, l), _)| l.0 <= lsn && inside(k));
        let items = entries.map(|((k, l), op)| Item { key: k.clone(), lsn: l.0, op: op.clone() });
        if reverse { items.rev().collect() } else { items.collect() }
    }
}

/// How a run generates its keys.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// Few symbols, including the lowest and the highest byte. Some keys are prefixes of others.
    Short,
    /// Long common prefixes of several lengths.
    Deep,
    /// Numbers: random, ascending, descending, or several ascending sequences.
    Random,
    Ascending,
    Descending,
    Streams,
    /// Few keys with many versions.
    Hot,
    /// Keys of 0 and 65,535 bytes, and a few in between.
    Extreme,
}

const SHAPES: [Shape; 8] = [
    Shape::Short,
    Shape::Deep,
    Shape::Random,
    Shape::Ascending,
    Shape::Descending,
    Shape::Streams,
    Shape::Hot,
    Shape::Extreme,
];

impl Shape {
    fn key(self, rng: &dyn Rng, n: u64) -> Vec<u8> {
        let symbols =
            |count: u64| -> Vec<u8> { (0..count).map(|_| [0, b'a', b'b', 255][rng.below(4) as usize]).collect() };
        match self {
            Shape::Short => symbols(rng.below(7)),
            Shape::Deep => {
                let mut key = vec![b'p'; [3, 8, 100, 300][rng.below(4) as usize]];
                key.extend(symbols(rng.below(12)));
                key
            }
            Shape::Random => format!("user{:012}", rng.below(100_000)).into_bytes(),
            Shape::Ascending => format!("user{n:012}").into_bytes(),
            Shape::Descending => format!("user{:012}", 1_000_000 - n).into_bytes(),
            Shape::Streams => format!("stream{}/{n:012}", n % 3).into_bytes(),
            Shape::Hot => vec![b'h', rng.below(3) as u8],
            Shape::Extreme => {
                let mut key = vec![b'x'; [0, 0, 1, 8, 65_530, 65_535][rng.below(6) as usize]];
                if let Some(last) = key.last_mut() {
                    *last = rng.below(3) as u8;
                }
                key
            }
        }
    }

    fn records(self) -> u64 {
        if matches!(self, Shape::Extreme) { 120 } else { 2_500 }
    }
}

fn random_batch(shape: Shape, rng: &dyn Rng, n: &mut u64, ranges: bool) -> Batch {
    let mut b = Batch::new();
    for _ in 0..[1, 1, 1, 2, 5][rng.below(5) as usize] {
        *n += 1;
        let key = shape.key(rng, *n);
        match rng.below(20) {
            0 if ranges => {
                // This returns an error if the bounds are in the wrong order.
                let _ = b.delete_range(&key, &shape.key(rng, *n + 3));
            }
            1..4 => drop(b.delete(&key).unwrap()),
            // The same key twice in one record. The second operation counts.
            4 => drop(b.put(&key, b"first").unwrap().put(&key, b"second, longer").unwrap()),
            5 => drop(b.put_with(Keyspace::SYSTEM, &key, &Value::plain(b"sys")).unwrap()),
            _ => drop(b.put(&key, &vec![*n as u8; rng.below(20) as usize]).unwrap()),
        }
    }
    b
}

struct Run {
    shape: Shape,
    rng: SeededRng,
    head: RecordGenerator,
    memtable: Arc<Memtable>,
    model: Model,
    n: u64,
}

impl Run {
    fn new(shape: Shape, seed: u64) -> Self {
        let memtable = Arc::new(Memtable::new([1 << 10, 64 << 10, 32 << 20][seed as usize % 3], &ChunkPool::default()));
        Self {
            shape,
            rng: SeededRng::new(seed),
            head: RecordGenerator::default(),
            memtable,
            model: Model::default(),
            n: 0,
        }
    }

    fn apply(&mut self, batch: &Batch) {
        let bytes = self.head.batch(1, batch);
        let record = Record::decode(&bytes).unwrap();
        self.memtable.apply(record.position(), RecordChanges::of(&record).unwrap()).unwrap();
        self.model.apply(&record);
    }

    fn step(&mut self) {
        let batch = random_batch(self.shape, &self.rng, &mut self.n, true);
        self.apply(&batch);
    }

    fn random_lsn(&self) -> Lsn {
        if self.rng.below(3) == 0 { Lsn::MAX } else { Lsn(self.rng.below(self.head.0.lsn.0 + 2)) }
    }

    /// Returns an existing key, one close to it, or any other.
    fn random_key(&self) -> Vec<u8> {
        let n = 1 + self.rng.below(self.n + 2);
        let mut key = internal_key(Keyspace(self.rng.below(3) as u8), &self.shape.key(&self.rng, n));
        match self.rng.below(8) {
            0 => drop(key.pop()),
            1 => key.push(0),
            2 => key.push(255),
            _ => {}
        }
        key
    }

    fn check_gets(&self, what: &str) {
        for _ in 0..30 {
            let key = self.random_key();
            let lsn = self.random_lsn();
            let got = self.memtable.get(&key, key_hash(&key), lsn);
            assert_eq!(owned(got), self.model.get(&key, lsn), "{what}: get of {} bytes at {lsn}", key.len());
            let covers = |r: &&RangeDelete| r.lsn <= lsn && r.keys.contains(&key);
            let hidden = self.model.ranges.iter().filter(covers).map(|r| r.lsn).max().unwrap_or_default();
            assert_eq!(self.memtable.covering(&key, lsn), hidden, "{what}: cover at {lsn}");
        }
    }

    fn check_all_gets(&self, what: &str) {
        for ((key, Reverse(lsn)), op) in &self.model.entries {
            let hash = key_hash(key);
            assert_eq!(
                owned(self.memtable.get(key, hash, *lsn)),
                Some((*lsn, op.clone())),
                "{what}: at its own LSN {lsn}"
            );
            let before = owned(self.memtable.get(key, hash, lsn.prev()));
            assert_eq!(before, self.model.get(key, lsn.prev()), "{what}: between versions, before LSN {lsn}");
        }
    }

    fn scan(&self, low: &[u8], high: &[u8], reverse: bool, lsn: Lsn) -> Vec<Item> {
        let iter = MemtableCursor::new(
            Arc::clone(&self.memtable),
            Arc::new(KeyRange::decode(low, high).to_vec()),
            reverse,
            lsn,
        );
        iter.collect()
    }

    fn check_scans(&self, what: &str) {
        for round in 0..4 {
            let (low, high) = if round == 0 { Default::default() } else { (self.random_key(), self.random_key()) };
            let lsn = self.random_lsn();
            for reverse in [false, true] {
                let equal = self.scan(&low, &high, reverse, lsn) == self.model.scan(&low, &high, reverse, lsn);
                assert!(equal, "{what}: scan {low:?}..{high:?} at {lsn}, reverse {reverse}");
                let mut newest = self.model.scan(&low, &high, false, lsn);
                newest.dedup_by(|older, newer| older.key == newer.key);
                if reverse {
                    newest.reverse();
                }
                let bounds = Arc::new(KeyRange::decode(low.clone(), high.clone()));
                let cursor = MemtableCursor::new(Arc::clone(&self.memtable), bounds, reverse, lsn).newest_only();
                assert!(cursor.eq(newest), "{what}: newest of {low:?}..{high:?} at {lsn}, reverse {reverse}");
            }
        }
    }
}

#[test]
fn equals_an_ordered_map_at_every_lsn() {
    for (seed, shape) in (0..SHAPES.len() as u64 * 3).map(|s| (s, SHAPES[s as usize % SHAPES.len()])) {
        let what = format!("{shape:?}, seed {seed}");
        let mut run = Run::new(shape, seed);
        run.check_gets(&what);
        run.check_scans(&what);
        for n in 0..shape.records() {
            run.step();
            if n < 60 || n % 50 == 0 {
                run.check_gets(&what);
            }
            if n < 10 || n % 250 == 0 {
                run.check_scans(&what);
            }
        }
        run.check_all_gets(&what);
        run.check_scans(&what);
        assert!(run.memtable.ranges() == run.model.ranges, "{what}");
    }
}

/// Searches on both sides of every entry, in a tree with several levels. The position after the last slot of a leaf is
/// the first slot of the next one.
#[test]
fn seeks_find_the_next_leaf() {
    for shape in [Shape::Random, Shape::Ascending, Shape::Hot, Shape::Deep] {
        let mut run = Run::new(shape, 77);
        (0..2_000).for_each(|_| run.step());
        let inner = run.memtable.read();
        let (levels, _) = inner.trees.of(&[Keyspace::USER.0]).unwrap().shape();
        assert!(levels >= 3, "{shape:?}: {levels} levels");
        for (key, Reverse(lsn)) in run.model.entries.keys() {
            for lsn in [*lsn, lsn.prev(), lsn.next(), Lsn::ZERO, Lsn::MAX] {
                let place = |addr| {
                    let e = inner.arena.entry(addr);
                    (e.key.to_vec(), Reverse(e.lsn))
                };
                let search_key = SearchKey { key, lsn };
                let mut want = run.model.entries.range((key.clone(), Reverse(lsn))..).map(|(k, _)| k.clone());
                let mut got = inner.trees.walk(&inner.arena, Some(&search_key), false).map(place);
                assert!(got.next() == want.next() && got.next() == want.next(), "{shape:?}: forward at {lsn}");
                let mut want = run.model.entries.range(..(key.clone(), Reverse(lsn))).rev().map(|(k, _)| k.clone());
                let mut got = inner.trees.walk(&inner.arena, Some(&search_key), true).map(place);
                assert!(got.next() == want.next() && got.next() == want.next(), "{shape:?}: backward at {lsn}");
            }
        }
    }
}

#[test]
fn an_iterator_does_not_see_new_records() {
    for (seed, shape) in (100..).zip(SHAPES) {
        let mut run = Run::new(shape, seed);
        (0..shape.records() / 3).for_each(|_| run.step());
        let lsn = run.head.0.lsn;
        for reverse in [false, true] {
            let want = run.model.scan(&[], &[], reverse, lsn);
            let mut iter = MemtableCursor::new(Arc::clone(&run.memtable), Arc::new(KeyRange::all()), reverse, lsn);
            for item in want {
                run.step();
                assert!(iter.next().unwrap() == item, "{shape:?}, reverse {reverse}");
            }
            assert!(iter.next().is_none(), "{shape:?}, reverse {reverse}");
        }
    }
}

#[test]
fn the_result_of_a_session_overwrites_the_one_before_and_no_scan_misses_another_key() {
    let session = |n: u64| [&[SESSION][..], &(2 * n).to_be_bytes()].concat();
    // Each of these follows the key of a session.
    let other = |n: u64| [&session(n)[..], b"x"].concat();
    let mut run = Run::new(Shape::Random, 3);
    let write_all = |run: &mut Run, key: &dyn Fn(u64) -> Vec<u8>, value: &[u8]| {
        let mut batch = Batch::new();
        (0..300).for_each(|n| _ = batch.put_with(Keyspace::SYSTEM, &key(n), &Value::plain(value)).unwrap());
        run.apply(&batch);
    };
    write_all(&mut run, &other, b"other");
    // A result of another size is added as usual.
    for (value, versions) in [(&b"first"[..], 1), (b"later", 1), (b"renewed", 2), (b"another", 2)] {
        write_all(&mut run, &session, value);
        assert_eq!(run.scan(&[], &[], false, Lsn::MAX).len(), 300 + 300 * versions);
        for key in (0..300).map(|n| internal_key(Keyspace::SYSTEM, &session(n))) {
            let hit = run.memtable.get(&key, key_hash(&key), Lsn::MAX).unwrap();
            assert_eq!((hit.lsn, Value::decode(hit.value().unwrap()).unwrap().data), (run.head.0.lsn, value));
        }
    }
    for reverse in [false, true] {
        let mut others = 0;
        for item in MemtableCursor::new(Arc::clone(&run.memtable), Arc::new(KeyRange::all()), reverse, run.head.0.lsn) {
            others += usize::from(item.key.ends_with(b"x") && item.key.len() > 10);
            if others % 8 == 0 {
                write_all(&mut run, &session, b"another");
            }
        }
        assert_eq!(others, 300, "reverse {reverse}");
    }
}

#[test]
fn a_large_record_is_added_completely_or_not_at_all() {
    let mut run = Run::new(Shape::Random, 5);
    let mut b = Batch::new();
    for n in 0..10_000_u64 {
        b.put(&Shape::Random.key(&run.rng, n), &n.to_le_bytes()).unwrap();
    }
    run.apply(&b);
    run.check_all_gets("large");
    assert!(run.scan(&[], &[], false, Lsn::MAX) == run.model.scan(&[], &[], false, Lsn::MAX));

    let before = (run.memtable.bytes(), run.memtable.end());
    let bytes = run.head.batch(1, &b);
    let record = Record::decode(&bytes).unwrap();
    let old = Position { ts: CommitTs(0), ..record.position() };
    assert!(run.memtable.apply(old, RecordChanges::of(&record).unwrap()).is_err());
    let change = RecordChanges { bytes: 64 << 30, ..RecordChanges::of(&record).unwrap() };
    assert!(run.memtable.apply(record.position(), change).is_err());
    assert_eq!((run.memtable.bytes(), run.memtable.end()), before);
    assert!(run.scan(&[], &[], false, Lsn::MAX) == run.model.scan(&[], &[], false, Lsn::MAX));
}

#[test]
fn the_reported_memory_is_correct_and_leaves_are_full() {
    for (shape, least) in [(Shape::Ascending, 99), (Shape::Streams, 90), (Shape::Random, 60), (Shape::Descending, 90)] {
        let mut run = Run::new(shape, 9);
        run.memtable = Arc::new(Memtable::new(3 << 20, &ChunkPool::default()));
        assert!(run.memtable.bytes() == 0);
        let mut user = 0;
        for n in 0..20_000 {
            let mut b = Batch::new();
            let key = shape.key(&run.rng, n);
            b.put(&key, &[7; 100]).unwrap();
            user += key.len() + 100;
            let bytes = run.head.batch(1, &b);
            let record = Record::decode(&bytes).unwrap();
            run.memtable.apply(record.position(), RecordChanges::of(&record).unwrap()).unwrap();
        }
        let (_, full) = run.memtable.read().trees.of(&[Keyspace::USER.0]).unwrap().shape();
        assert!(full >= least, "{shape:?}: leaves are {full} % full");
        let per_user_byte = run.memtable.bytes() as f64 / user as f64;
        assert!((1.2..1.6).contains(&per_user_byte), "{shape:?}: {per_user_byte} bytes per byte");
    }
}

const TIMED: usize = 500_000;

/// Returns records that each put a 16-byte key, generated by `key`, and a 100-byte value.
fn timed_records(key: impl Fn(u64) -> u64) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let mut head = RecordGenerator::default();
    (0..TIMED as u64)
        .map(|n| {
            let k = format!("{:016}", key(n)).into_bytes();
            let mut b = Batch::new();
            b.put(&k, &[n as u8; 100]).unwrap();
            (internal_key(Keyspace::USER, &k), head.batch(1, &b))
        })
        .unzip()
}

/// Returns the processor time of this thread, which depends less on other processes than elapsed time does.
fn thread_ns(clock: &OsClock) -> u128 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").ok();
    let ran = stat.and_then(|s| s.split(' ').next()?.parse().ok());
    ran.unwrap_or_else(|| clock.monotonic().as_nanos())
}

fn ns_each(clock: &OsClock, count: usize, work: impl FnOnce()) -> u128 {
    let start = thread_ns(clock);
    work();
    (thread_ns(clock) - start) / count as u128
}

/// Measures a random read within 64 MiB, which is about the time of a cache miss.
fn miss_ns(clock: &OsClock, rng: &dyn Rng) -> u128 {
    let words: Vec<u64> = (0..8 << 20).map(|_| rng.below(8 << 20)).collect();
    let mut at = 0;
    let out = ns_each(clock, TIMED, || (0..TIMED as u64).for_each(|n| at = (words[at as usize] ^ n) % (8 << 20)));
    assert!(at < 8 << 20);
    out
}

fn median(mut of: Vec<u128>) -> u128 {
    of.sort_unstable();
    of[of.len() / 2]
}

/// Prints nanoseconds per call. Run with `--release -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement, not a check"]
fn timings() {
    let clock = OsClock;
    let rng = SeededRng::new(1);
    let order: Vec<u64> = (0..TIMED as u64).map(|_| rng.below(100_000_000)).collect();
    for (name, (keys, records)) in
        [("ascending", timed_records(|n| n)), ("random", timed_records(|n| order[n as usize]))]
    {
        let decoded: Vec<Record<'_>> = records.iter().map(|r| Record::decode(r).unwrap()).collect();
        let mut rows: [Vec<u128>; 8] = Default::default();
        for _ in 0..5 {
            let m = Arc::new(Memtable::new(32 << 20, &ChunkPool::default()));
            rows[0].push(ns_each(&clock, TIMED, || {
                for r in &decoded {
                    m.apply(r.position(), RecordChanges::of(r).unwrap()).unwrap();
                }
            }));
            let mut alone = Inner::default();
            rows[7].push(ns_each(&clock, TIMED, || {
                for (k, r) in keys.iter().zip(&decoded) {
                    let addr = alone.arena.push(r.header.lsn, SplitKey::whole(k), r.body.get(..103));
                    alone.trees.insert(&alone.arena, alone.arena.entry(addr).key, addr);
                }
            }));
            drop(alone);
            let sought: Vec<Vec<u8>> = (0..TIMED).map(|_| keys[rng.below(TIMED as u64) as usize].clone()).collect();
            let found = |keys: &[Vec<u8>]| keys.iter().filter(|k| m.get(k, key_hash(k), Lsn::MAX).is_some()).count();
            rows[1].push(ns_each(&clock, TIMED, || assert_eq!(found(&sought), TIMED)));
            let absent: Vec<Vec<u8>> = sought.iter().map(|k| [k.as_slice(), b"!"].concat()).collect();
            rows[2].push(ns_each(&clock, TIMED, || assert_eq!(found(&absent), 0)));
            let scan = || MemtableCursor::new(Arc::clone(&m), Arc::new(KeyRange::all()), false, Lsn::MAX).count();
            rows[3].push(ns_each(&clock, TIMED, || assert_eq!(scan(), TIMED)));
            rows[4].push((m.bytes() / TIMED) as u128);
            rows[6].push(miss_ns(&clock, &rng));
            let mut plain = BTreeMap::new();
            rows[5].push(ns_each(&clock, TIMED, || {
                for (k, r) in keys.iter().zip(&decoded) {
                    plain.insert((k.clone(), Reverse(r.header.lsn)), r.body.to_vec());
                }
            }));
        }
        let [apply, get, absent, scan, bytes, plain, miss, insert] = rows.map(median);
        println!("{name}: insert {insert} ns, a record's apply {apply} ns, get {get} ns, absent {absent} ns");
        println!("{name}: scan {scan} ns per entry");
        println!("{name}: {bytes} bytes per entry; a standard map's insert {plain} ns; a cache miss {miss} ns");
    }
}
