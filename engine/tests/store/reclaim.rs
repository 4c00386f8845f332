//! The space of deleted values comes back: by itself on an idle store, and on a full disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::space::Room;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Error, KeyRange, Lsn, Options, TimelineId};

use crate::world::DIR;

const WINDOW: Duration = Duration::from_secs(600);

type Data = BTreeMap<Vec<u8>, Vec<u8>>;

/// The ways in which values become useless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Range,
    /// Ranges that cover no table completely.
    SmallRanges,
    Points,
    Overwrites,
    Expiry,
}

struct World {
    fs: Arc<SimFs>,
    clock: Arc<SimClock>,
    env: Env,
    store: Option<Store>,
    rng: SeededRng,
    model: Data,
}

/// The proportions of a node's defaults.
fn options() -> Options {
    Options {
        segment_bytes: 96 << 10,
        memtable_bytes: 84 << 10,
        disk_reserve_bytes: 84 << 10,
        table_bytes: 128 << 10,
        frozen_memtables_max: 3,
        level0_tables: 4,
        level_base_bytes: 1680 << 10,
        memory_limit: 1 << 20,
        history_window_us: u64::try_from(WINDOW.as_micros()).unwrap(),
        ..Options::tiny()
    }
}

/// Consecutive numbers are far apart, so that all tables of level 0 overlap.
fn key(n: u64) -> Vec<u8> {
    format!("{:04}", n * 617 % 10_000).into_bytes()
}

fn content(view: &View) -> Data {
    let all = view.scan(Keyspace::USER, KeyRange::all(), false).map(|e| e.unwrap());
    all.map(|e| (e.key, Value::decode(&e.envelope).unwrap().data.to_vec())).collect()
}

impl World {
    fn new(seed: u64) -> Self {
        println!("seed {seed}");
        let fs = SimFs::new(seed);
        let clock = SimClock::new(CommitTs(1 << 40));
        fs.prepare_dir(Path::new(DIR)).unwrap();
        let (env, _) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), seed);
        let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
        let store = Some(Store::create(env.clone(), Path::new(DIR), &options(), identity).unwrap());
        Self { fs, clock, env, store, rng: SeededRng::new(seed), model: Data::new() }
    }

    fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn restart(&mut self) {
        self.store = None;
        self.fs.crash_losing_unsynced();
        self.store = Some(Store::open_embedded(self.env.clone(), Path::new(DIR), &options()).unwrap());
    }

    fn write(&mut self, batch: &Batch) -> Result<Lsn, Error> {
        let lsn = self.store().write(batch, &[], Durability::Synced)?.position.lsn;
        self.maintain();
        Ok(lsn)
    }

    fn put(&mut self, key: Vec<u8>, bytes: usize, expiry: Option<CommitTs>) -> Result<(), Error> {
        let data: Vec<u8> = (0..bytes).map(|_| self.rng.next_u64() as u8).collect();
        self.write(Batch::new().put_with(Keyspace::USER, &key, &Value { expiry, metadata: &[], data: &data })?)?;
        self.model.insert(key, data);
        Ok(())
    }

    fn delete_range(&mut self, start: &[u8], end: &[u8]) {
        self.write(Batch::new().delete_range(start, end).unwrap()).unwrap();
        self.model.retain(|key, _| key.as_slice() < start || key.as_slice() >= end);
    }

    /// Makes about three quarters of the values useless, or all of them.
    fn remove(&mut self, way: Way) {
        let keys: Vec<_> = self.model.keys().cloned().collect();
        match way {
            Way::Range => self.delete_range(b"0", b"a"),
            Way::SmallRanges => {
                (0..20).for_each(|n| self.delete_range(&key_at(n * 500), &key_at(n * 500 + 400)));
            }
            Way::Points => keys.into_iter().enumerate().filter(|(n, _)| n % 5 > 0).for_each(|(_, key)| {
                self.write(Batch::new().delete(&key).unwrap()).unwrap();
                self.model.remove(&key);
            }),
            Way::Overwrites => keys.into_iter().for_each(|key| self.put(key, 1, None).unwrap()),
            Way::Expiry => {
                // Only a record tells an embedded store the time.
                self.clock.advance(Duration::from_secs(2));
                self.write(&Batch::new()).unwrap();
                self.model.clear();
            }
        }
    }

    fn maintain(&self) {
        while has_worked(self.store().maintain_step()) {}
    }

    /// Lets time pass, with all the background work of an idle store.
    fn idle(&self, time: Duration) {
        for _ in 0..8 {
            self.work();
            self.clock.advance(time / 8);
        }
        self.work();
    }

    fn work(&self) {
        let store = self.store();
        let mut steps = 0;
        while has_worked(store.reclaim_step()) | has_worked(store.maintain_step()) {
            steps += 1;
            assert!(steps < 10_000, "the work never ends");
        }
    }

    fn table_bytes(&self) -> u64 {
        self.store().tree().pinned_tables().tables.iter().map(|t| t.bytes).sum()
    }

    /// Writes until the disk is full.
    fn fill(&mut self) {
        self.fs.set_capacity(1200 << 10);
        let refused = (0..10_000).find_map(|n| self.put(key(n), 4000, None).err()).unwrap();
        assert!(refused.is_kept_back(), "{refused}");
        assert_eq!(self.store().space().room, Room::WritesRefused);
    }

    fn check(&self, what: &str) {
        assert!(content(&self.store().view()) == self.model, "{what}: wrong data");
        assert_eq!(self.fs.times_full(), 0, "{what}: the disk itself had to refuse");
    }
}

fn key_at(n: u64) -> Vec<u8> {
    format!("{n:04}").into_bytes()
}

fn has_worked(step: Result<Progress, Error>) -> bool {
    step.inspect_err(|e| assert!(e.is_shortage(), "{e}")).is_ok_and(|progress| progress == Progress::Worked)
}

#[test]
fn an_idle_store_frees_the_space_after_the_history_window_and_then_rests() {
    let ways = [Way::Range, Way::SmallRanges, Way::Points, Way::Overwrites, Way::Expiry];
    for (seed, (way, restarts)) in (0..).zip(ways.into_iter().flat_map(|way| [(way, false), (way, true)])) {
        let what = format!("{way:?}, with a restart: {restarts}");
        let mut world = World::new(seed);
        let expiry = (way == Way::Expiry).then(|| CommitTs(world.store().time().0 + 1_000_000));
        (0..150).for_each(|n| world.put(key(n), 4000, expiry).unwrap());
        let before = world.table_bytes();
        let old = world.model.clone();
        let lsn = world.store().applied().get();
        world.remove(way);
        if restarts {
            world.restart();
        }
        world.idle(WINDOW * 7 / 8);
        assert!(content(&world.store().view_at(lsn).unwrap()) == old, "{what}: the history is gone too early");
        world.idle(WINDOW);
        assert!(world.table_bytes() < before / 3, "{what}: {} of {before} bytes are left", world.table_bytes());
        assert!(matches!(world.store().view_at(lsn), Err(Error::HistoryGone { .. })), "{what}");
        world.check(&what);
        // A write now and then causes neither flushes nor rewrites.
        let work = |world: &World| (world.store().stats().tree.flushes, world.store().stats().tree.compactions);
        let done = work(&world);
        for _ in 0..4 {
            world.put(b"heartbeat".to_vec(), 10, None).unwrap();
            world.idle(WINDOW * 2);
        }
        assert_eq!(work(&world), done, "{what}");
        world.restart();
        world.check(&what);
    }
}

#[test]
fn deletes_free_a_full_disk_after_the_history_window_or_on_request() {
    let ways = [Way::Range, Way::SmallRanges, Way::Points];
    for (seed, (way, at_once)) in (0..).zip(ways.into_iter().flat_map(|way| [(way, false), (way, true)])) {
        let what = format!("{way:?}, at once: {at_once}");
        let mut world = World::new(seed);
        world.fill();
        let before = world.table_bytes();
        let old = world.model.clone();
        let lsn = world.store().applied().get();
        world.remove(way);
        world.idle(WINDOW / 2);
        assert!(content(&world.store().view_at(lsn).unwrap()) == old, "{what}: the history is gone too early");
        if at_once {
            let last = world.store().applied().get();
            world.store().drop_history(last);
            world.work();
            assert_eq!(world.store().dropped_history(), last, "{what}");
            world.restart();
        } else {
            world.idle(WINDOW);
        }
        assert!(world.table_bytes() < before / 3, "{what}: {} of {before} bytes are left", world.table_bytes());
        assert!(matches!(world.store().view_at(lsn), Err(Error::HistoryGone { .. })), "{what}");
        (0..60).for_each(|n| world.put(key(n), 4000, None).unwrap());
        world.check(&what);
    }
}

/// The log may have allocated a third segment just before the first one became unnecessary.
#[test]
fn writes_are_not_rejected_for_log_that_a_flush_would_release() {
    for capacity in (420..620).step_by(20) {
        let mut world = World::new(capacity);
        world.fs.set_capacity(capacity << 10);
        for n in 0.. {
            if world.put(key(n), 4000, None).is_err() {
                world.maintain();
                if world.put(key(n), 4000, None).is_err() {
                    break;
                }
            }
        }
        let segments = world.fs.files().into_iter().filter(|f| f.parent().is_some_and(|dir| dir.ends_with("log")));
        assert!(segments.count() <= 2, "{capacity} KiB: {:?}", world.fs.files());
    }
}

#[test]
fn deletes_leave_the_space_that_it_takes_to_free_their_values() {
    let mut world = World::new(1);
    world.fill();
    world.remove(Way::SmallRanges);
    let absent = |n: u64| (0..8).flat_map(|i| SeededRng::new(n * 8 + i).next_u64().to_le_bytes()).collect::<Vec<u8>>();
    let refused = (0..10_000).position(|n| world.write(Batch::new().delete(&absent(n)).unwrap()).is_err());
    assert!(refused.is_some_and(|n| n > 100), "{refused:?}");
    let last = world.store().append_urgent(world.store().log().last().epoch, &Batch::new()).unwrap().lsn;
    world.store().log().sync_to(last).unwrap();
    world.store().commit(last);
    world.store().drop_history(last);
    world.work();
    (0..60).for_each(|n| world.put(key(n), 4000, None).unwrap());
    world.check("at the end");
}

#[test]
fn deletes_are_accepted_on_a_disk_that_another_program_has_filled() {
    let mut world = World::new(2);
    (0..10).for_each(|n| world.put(key(n), 4000, None).unwrap());
    world.fs.set_capacity(world.fs.allocated() + (2 << 10));
    world.maintain();
    assert!(world.put(key(10), 1, None).is_err());
    assert!(world.write(Batch::new().delete(&key(0)).unwrap().put(b"k", b"v").unwrap()).is_err());
    // As in a linked cluster, which marks its deletes.
    let mut batch = Batch::new();
    batch
        .delete(b"k")
        .unwrap()
        .put_with(Keyspace(2), b"k", &Value { expiry: None, metadata: b"m", data: b"" })
        .unwrap();
    world.write(&batch).unwrap();
    world.remove(Way::Range);
    world.check("at the end");
}

#[test]
fn a_replica_with_a_little_less_space_accepts_all_that_its_primary_has_accepted() {
    let mut primary = World::new(3);
    let mut replica = World::new(4);
    primary.fs.set_capacity(1200 << 10);
    replica.fs.set_capacity((1200 << 10) - options().disk_reserve_bytes);
    let ship = |primary: &World| {
        let store = replica.store();
        let mut reader = primary.store().log().reader(store.log().last().lsn.next()).unwrap();
        let last = store.append_replicated(&reader.next(Lsn::MAX, 1 << 20).unwrap().unwrap().bytes).unwrap().lsn;
        store.log().sync_to(last).unwrap();
        store.commit(last);
        replica.maintain();
    };
    let mut n = 0;
    while primary.put(key(n), 4000, None).is_ok() {
        ship(&primary);
        n += 1;
    }
    primary.remove(Way::Range);
    ship(&primary);
    assert_eq!(replica.store().space().room, Room::WritesRefused);
    replica.idle(WINDOW * 2);
    assert_eq!(replica.store().space().room, Room::Enough);
    replica.model = primary.model;
    replica.check("at the end");
}

/// Each view is either right or rejected, whatever was rewritten, and wherever a crash has interrupted that.
#[test]
fn reads_of_the_past_are_right_or_rejected() {
    for seed in 0..if crate::is_full() { 40 } else { 4 } {
        let mut world = World::new(seed);
        let mut past = Vec::new();
        for round in 0..400 {
            let n = world.rng.below(120);
            match world.rng.below(40) {
                0 => world.delete_range(&key_at(n * 80), &key_at((n * 80 + 900).min(9999))),
                1..10 => {
                    world.write(Batch::new().delete(&key(n)).unwrap()).unwrap();
                    world.model.remove(&key(n));
                }
                10 => world.idle(WINDOW / 4),
                11 => world.store().tree().flush_all().unwrap(),
                12 => {
                    world.store().drop_history(Lsn(world.store().applied().get().0.saturating_sub(n / 4)));
                    for _ in 0..world.rng.below(30) {
                        world.store().reclaim_step().unwrap();
                        world.store().maintain_step().unwrap();
                    }
                }
                13 => world.restart(),
                _ => world.put(key(n), 2000, None).unwrap(),
            }
            if round % 5 == 0 {
                past.push((world.store().applied().get(), world.model.clone()));
            }
            if round % 20 == 0 {
                past.retain(|(lsn, data)| match world.store().view_at(*lsn) {
                    Err(Error::HistoryGone { .. }) => false,
                    view => {
                        assert!(content(&view.unwrap()) == *data, "seed {seed}: wrong data at LSN {lsn}");
                        true
                    }
                });
            }
        }
        world.check("at the end");
    }
}

#[test]
fn a_sweep_that_finds_nothing_reads_a_small_part_of_the_tables() {
    let mut world = World::new(1);
    (0..3000).for_each(|n| world.put(key(n), 200, None).unwrap());
    world.clock.advance(WINDOW * 2);
    world.write(&Batch::new()).unwrap();
    let before = world.fs.transferred().read;
    world.work();
    let read = world.fs.transferred().read - before;
    let all = world.table_bytes();
    assert!((all / 20..all / 3).contains(&read), "it has read {read} of {all} bytes");
}
