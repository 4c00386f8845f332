//! A disk that becomes full: work stops in a defined order and before the disk itself fails, and resumes by itself
//! when there is space.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::env::SimFatal;
use mainstay_engine::exec::Progress;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::fs::{Fs, OpenMode};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::space::Room;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Error, KeyRange, Lsn, Options, TimelineId};

use crate::world::DIR;

const IDENTITY: Identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
const OTHERS: &str = "/others";

/// An embedded store and its acknowledged writes.
pub(crate) struct World {
    pub(crate) fs: Arc<SimFs>,
    env: Env,
    pub(crate) fatal: SimFatal,
    pub(crate) store: Option<Store>,
    rng: SeededRng,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    others: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let fs = SimFs::new(seed);
        fs.prepare_dir(Path::new(DIR)).unwrap();
        let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), seed);
        let store = Some(Store::create(env.clone(), Path::new(DIR), &Options::tiny(), IDENTITY).unwrap());
        fs.open(Path::new(OTHERS), OpenMode::CreateNew).unwrap();
        let rng = SeededRng::new(seed);
        let model = BTreeMap::new();
        Self { fs, env, fatal, store, rng, model, others: 0 }
    }

    pub(crate) fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn room(&self) -> Room {
        self.store().stats().space.room
    }

    /// Writes about a kilobyte of incompressible data. An error must not have changed anything.
    pub(crate) fn write(&mut self) -> Result<(), Error> {
        let key = format!("key-{:03}", self.rng.below(150)).into_bytes();
        self.put(&[key], 1000)
    }

    /// As [`World::write`], in keys that are spread over all tables.
    fn write_everywhere(&mut self) -> Result<(), Error> {
        let keys: Vec<_> = (0..20).map(|_| format!("key-{:03}+", self.rng.below(150)).into_bytes()).collect();
        self.put(&keys, 40)
    }

    fn put(&mut self, keys: &[Vec<u8>], value_bytes: usize) -> Result<(), Error> {
        let value = || (0..value_bytes).map(|_| self.rng.next_u64() as u8).collect::<Vec<u8>>();
        let puts: Vec<_> = keys.iter().map(|key| (key.clone(), value())).collect();
        let mut batch = Batch::new();
        puts.iter().for_each(|(key, value)| _ = batch.put(key, value).unwrap());
        let durability = [Durability::Synced, Durability::Written, Durability::Buffered][self.rng.below(3) as usize];
        let before = self.store().log().last();
        match self.store().write(&batch, &[], durability) {
            Ok(written) => {
                assert_eq!(self.store().view().lsn(), written.position.lsn, "acknowledged and not visible");
                self.model.extend(puts);
                Ok(())
            }
            Err(e) => {
                assert_eq!(self.store().log().last(), before, "refused, it says: {e}");
                Err(e)
            }
        }
    }

    /// Does all background work until nothing is left, or until disk space or file handles are missing.
    pub(crate) fn maintain(&self) {
        loop {
            match self.store().maintain_step() {
                Ok(Progress::Worked) => {}
                Ok(_) => return,
                Err(e) if e.is_shortage() => return,
                Err(e) => panic!("{e}"),
            }
        }
    }

    /// Writes until writes are rejected repeatedly. Returns the number of successful writes.
    pub(crate) fn fill(&mut self, what: &str) -> u32 {
        let mut taken = 0;
        let mut refused = 0;
        while refused < 4 {
            self.maintain();
            match self.write() {
                Ok(()) => (taken, refused) = (taken + 1, 0),
                Err(e) if e.is_shortage() => refused += 1,
                Err(e) => panic!("{what}: {e}"),
            }
            assert!(taken < 3_000, "{what}: it never fills up");
        }
        taken
    }

    /// Does this many writes, and the background work after each.
    pub(crate) fn fill_some(&mut self, writes: u32) {
        for _ in 0..writes {
            self.write().unwrap();
            self.maintain();
        }
    }

    pub(crate) fn check(&self, what: &str) {
        let view = self.store().view();
        let all = view.scan(Keyspace::USER, KeyRange::all(), false).map(|e| e.unwrap());
        let all: BTreeMap<_, _> = all.map(|e| (e.key, Value::decode(&e.envelope).unwrap().data.to_vec())).collect();
        assert!(all == self.model, "{what}: the store does not hold what it acknowledged");
        assert_eq!(self.fatal.messages(), Vec::<String>::new(), "{what}");
    }

    pub(crate) fn reopen(&mut self, what: &str) {
        self.store = None;
        self.fs.kill();
        let opened = Store::open_embedded(self.env.clone(), Path::new(DIR), &Options::tiny());
        self.store = Some(opened.unwrap_or_else(|e| panic!("{what}: it does not open: {e}")));
        self.check(what);
    }

    /// Sets the space used by other programs on the disk.
    fn others_take(&mut self, bytes: u64) {
        let file = self.fs.open(Path::new(OTHERS), OpenMode::Write).unwrap();
        if bytes > self.others {
            file.write_all_at(&vec![7; (bytes - self.others) as usize], self.others).unwrap();
        } else {
            file.set_len(bytes).unwrap();
        }
        self.others = bytes;
    }
}

/// Fills disks of many sizes. Returns how often the disk itself reported that it was full.
fn fill_disks() -> u64 {
    let mut times_full = 0;
    // The smallest disk has just enough space to replace the evidence file.
    for (n, spare) in (1_100u64..200 << 10).step_by(crate::rounds(7_777, 1_777)).enumerate() {
        let what = format!("{spare} bytes to spare");
        let mut world = World::new(n as u64);
        world.fs.set_capacity(world.fs.allocated() + spare);
        world.fill(&what);
        let space = world.store().stats().space;
        assert_eq!(space.room, Room::WritesRefused, "{what}");
        assert!(space.trouble().is_some_and(|t| t.contains("rejected")), "{what}");
        times_full += world.fs.times_full();
        world.check(&what);
        // A full disk does not keep the store from opening, and written data is not lost.
        world.store().log().write_to(world.store().log().last().lsn).unwrap();
        world.reopen(&what);
        world.fill(&what);
        world.check(&what);
        // The next write succeeds as soon as there is space.
        world.fs.set_capacity(world.fs.allocated() + (256 << 10));
        world.write().unwrap_or_else(|e| panic!("{what}: there is room again: {e}"));
        world.maintain();
        assert_eq!(world.room(), Room::Enough, "{what}");
        for _ in 0..40 {
            world.write().unwrap();
        }
        world.store().close().unwrap();
        world.store = None;
        world.fs.crash_losing_unsynced();
        world.reopen(&what);
    }
    times_full
}

#[test]
fn writes_are_rejected_before_the_disk_is_full_and_resume_with_space() {
    assert_eq!(fill_disks(), 0, "the disk itself had to refuse");
}

#[test]
fn writing_until_the_disk_is_full_is_detected() {
    let _planted = plant(Bug::IgnoreReserve);
    assert!(!matches!(std::panic::catch_unwind(fill_disks), Ok(0)));
}

#[test]
fn compaction_stops_first_then_flushes_then_writes() {
    let mut world = World::new(3);
    world.fs.set_capacity(1 << 20);
    for _ in 0..60 {
        world.write().unwrap();
        world.maintain();
    }
    let mut seen = vec![world.room()];
    let mut flushes_when_compaction_waited = 0;
    while *seen.last().unwrap() != Room::WritesRefused {
        // Other programs fill the disk a little faster than the store.
        let free = world.store().stats().space.free_bytes.unwrap();
        let take = world.others + free.saturating_sub(70 << 10).max(512).min(free);
        world.others_take(take);
        let before = world.store().stats().tree.flushes;
        for _ in 0..2 {
            let _ = world.write_everywhere();
            world.maintain();
        }
        let room = world.room();
        if room == Room::CompactionWaits {
            flushes_when_compaction_waited += world.store().stats().tree.flushes - before;
        }
        if seen.last() != Some(&room) {
            seen.push(room);
        }
        assert!(seen.len() < 40, "{seen:?}");
    }
    let first = |room| seen.iter().position(|r| *r == room).unwrap_or_else(|| panic!("no {room:?} in {seen:?}"));
    assert!(first(Room::CompactionWaits) < first(Room::WritesRefused), "{seen:?}");
    assert!(flushes_when_compaction_waited > 0, "flushes go on while compaction waits: {seen:?}");
    assert_eq!(world.fs.times_full(), 0);
    world.check("full");
    world.others_take(0);
    world.write().unwrap();
    world.maintain();
    assert_eq!(world.room(), Room::Enough);
    world.check("room again");
}

/// Removing a checkpoint frees the space of its tables, even when everything else is rejected.
#[test]
fn removing_a_checkpoint_frees_disk_space() {
    let mut world = World::new(4);
    world.fs.set_capacity(400 << 10);
    for _ in 0..150 {
        world.write().unwrap();
        world.maintain();
    }
    let checkpoint = Path::new("/data/checkpoint");
    let made = world.store().checkpoint(checkpoint).unwrap();
    assert!(made.tables.iter().map(|t| t.bytes).sum::<u64>() > 100 << 10);
    world.fill("with a checkpoint");
    world.check("with a checkpoint");
    world.fs.remove_dir_all(checkpoint).unwrap();
    for _ in 0..30 {
        world.write().unwrap();
        world.maintain();
    }
    assert_ne!(world.room(), Room::WritesRefused);
    world.check("without it");
}

/// A node appends records before it applies them, so it must reject records that it could not apply.
#[test]
fn a_node_rejects_records_that_it_could_not_apply() {
    let world = World::new(5);
    let store = world.store();
    let append = |n: u64| {
        let mut batch = Batch::new();
        batch.put(format!("key-{n}").as_bytes(), &[n as u8; 1000]).unwrap();
        let position = store.append_urgent(Epoch(0), &batch)?;
        store.log().sync_to(position.lsn)?;
        store.set_committed(position.lsn);
        while store.apply_step()? == Progress::Worked {}
        Ok::<_, Error>(position.lsn)
    };
    world.fs.set_capacity(world.fs.allocated() + (2 << 10));
    let mut n = 0;
    let refused = loop {
        world.maintain();
        match append(n) {
            Ok(_) => n += 1,
            Err(e) => break e,
        }
        assert!(n < 100);
    };
    assert!(refused.is_kept_back() && refused.to_string().contains("needed including the reserve"), "{refused}");
    assert_eq!((store.applied().get(), store.log().last().lsn), (Lsn(n), Lsn(n)), "all that was taken is visible");
    // A replica rejects them without decoding them.
    assert!(matches!(store.append_replicated(b"records"), Err(Error::DiskFull { .. })));
    world.fs.set_capacity(1 << 20);
    world.maintain();
    append(n).unwrap();
    assert_eq!(store.applied().get(), Lsn(n + 1));
}

/// Other records fill the memtables, and their flush is refused because the disk is full. A write that is already
/// durable is still acknowledged and visible.
#[test]
fn a_durable_write_is_visible_even_if_a_flush_lacks_disk_space() {
    let world = World::new(7);
    let store = world.store();
    let batch = |key: &[u8]| {
        let mut batch = Batch::new();
        batch.put(key, &[1; 1000]).unwrap();
        batch
    };
    // More than is applied in one step.
    for n in 0..1200u16 {
        store.append(Epoch(0), &batch(&n.to_be_bytes()), &[]).unwrap();
    }
    while store.log().prepare_step().unwrap() == Progress::Worked {}
    world.fs.set_capacity(world.fs.allocated());
    let written = store.write(Batch::new().delete(&[0, 0]).unwrap(), &[], Durability::Synced).unwrap();
    assert_eq!(store.view().lsn(), written.position.lsn);
    assert!(store.view().get(Keyspace::USER, &[0, 0]).unwrap().is_none());
    assert!(store.tree().needs_flush());
    assert!(store.write(&batch(b"more"), &[], Durability::Synced).is_err_and(|e| e.is_kept_back()));
    world.fs.set_capacity(8 << 20);
    world.maintain();
    assert!(!store.tree().needs_flush());
    assert_eq!(store.view().scan(Keyspace::USER, KeyRange::all(), false).count(), 1199);
}

/// Writers and background threads run into a full disk together. None of them stops for good, the disk itself never
/// fails, and all resume when there is space.
#[test]
fn background_threads_survive_a_full_disk() {
    let mut world = World::new(8);
    world.fs.set_capacity(world.fs.allocated() + (120 << 10));
    let store = Arc::new(world.store.take().unwrap());
    let workers = store.start_background().unwrap();
    let write = |thread: u64, n: u64| {
        let rng = SeededRng::new(thread << 32 | n);
        let value: Vec<u8> = (0..1000).map(|_| rng.next_u64() as u8).collect();
        let mut batch = Batch::new();
        batch.put(format!("{thread}-{n:06}").as_bytes(), &value).unwrap();
        match store.write(&batch, &[], Durability::Synced) {
            Ok(_) => true,
            Err(Error::DiskFull { .. }) => false,
            Err(e) => panic!("{e}"),
        }
    };
    let fill = |thread: u64| {
        let mut taken = 0;
        let mut refused = 0;
        while refused < 50 {
            if write(thread, taken) {
                taken += 1;
                refused = 0;
            } else {
                refused += 1;
                std::thread::yield_now();
            }
            assert!(taken < 1_000, "it never fills up");
        }
        taken
    };
    let all = |work: &(dyn Fn(u64) -> u64 + Sync)| -> Vec<u64> {
        std::thread::scope(|s| {
            let threads: Vec<_> = (0..3).map(|t| s.spawn(move || work(t))).collect();
            threads.into_iter().map(|t| t.join().unwrap()).collect()
        })
    };
    let taken = all(&fill);
    assert_eq!(store.view().scan(Keyspace::USER, KeyRange::all(), false).count() as u64, taken.iter().sum::<u64>());
    world.fs.set_capacity(8 << 20);
    let more = all(&|thread| {
        let first = taken[thread as usize];
        let mut n = 0;
        while n < 100 {
            // Writes are only rejected until the flush thread has checked again.
            n += u64::from(write(thread, first + n));
        }
        n
    });
    let count = taken.iter().chain(&more).sum::<u64>();
    assert_eq!(store.view().scan(Keyspace::USER, KeyRange::all(), false).count() as u64, count);
    drop(workers);
    store.close().unwrap();
    assert_eq!((world.fs.times_full(), world.fatal.messages()), (0, Vec::new()));
}

#[test]
fn no_flush_is_done_that_cannot_free_log() {
    let world = World::new(4);
    // Not enough space for another segment, but enough for a flush with the reserve. The whole log is in the current
    // segment.
    world.fs.set_capacity(world.fs.allocated() + (12 << 10));
    world.maintain();
    for n in 0..40_u32 {
        let mut batch = Batch::new();
        batch.put(&n.to_be_bytes(), b"v").unwrap();
        let lsn = world.store().append_urgent(Epoch(0), &batch).unwrap().lsn;
        world.store().log().sync_to(lsn).unwrap();
        world.store().commit(lsn);
        world.maintain();
    }
    let stats = world.store().stats();
    assert_ne!(stats.space.room, Room::Enough, "this tests nothing");
    // This little data does not fill a memtable.
    assert!(stats.tree.flushes <= 1, "{} flushes of next to nothing", stats.tree.flushes);
}

/// If `log/` and `tables/` are on separate disks, the free space of each is checked separately.
#[test]
fn free_space_is_measured_for_each_file_system() {
    let mut world = World::new(11);
    world.fs.set_capacity(16 << 20);
    let plenty = 8 << 20;
    for _ in 0..30 {
        world.write().unwrap();
        world.maintain();
    }
    assert_eq!(world.room(), Room::Enough);
    world.fs.set_room(Path::new("/data/log"), 5 << 10);
    // There is always space for flushes, but no log is released.
    let refused = loop {
        match world.write() {
            Ok(()) => assert!(world.store().log().disk_usage().segments < 100, "it never fills up"),
            Err(e) => break e,
        }
    };
    assert!(matches!(&refused, Error::DiskFull { path, .. } if path == Path::new("/data/log")), "{refused}");
    assert_eq!((world.room(), world.store().stats().space.free_bytes), (Room::WritesRefused, Some(5 << 10)));
    world.fs.set_room(Path::new("/data/log"), plenty);
    world.write().unwrap();
    world.maintain();
    assert_eq!(world.room(), Room::Enough);
    world.fs.set_room(Path::new("/data/tables"), 1 << 10);
    world.fill("the tables' disk is full");
    assert_eq!((world.room(), world.store().stats().space.free_bytes), (Room::WritesRefused, Some(1 << 10)));
    let refused = world.write().unwrap_err();
    assert!(matches!(&refused, Error::DiskFull { path, .. } if path == Path::new("/data/tables")), "{refused}");
    world.fs.set_room(Path::new("/data/tables"), plenty);
    world.maintain();
    world.write().unwrap();
    world.maintain();
    assert_eq!(world.room(), Room::Enough);
    world.check("room again");
}

fn spares(world: &World) -> usize {
    world.fs.files().into_iter().filter(|f| f.extension().is_some_and(|e| e == "spare")).count()
}

/// Level 0 is full of tables with the same keys, above a last level with all keys, and there are spare segments.
fn deep(seed: u64) -> World {
    let world = World::new(seed);
    let rng = SeededRng::new(seed);
    let write = |keys: u32| {
        for n in 0..keys {
            let value: Vec<u8> = (0..1000).map(|_| rng.next_u64() as u8).collect();
            let mut batch = Batch::new();
            batch.put(format!("key-{:04}", n * 37 % 200).as_bytes(), &value).unwrap();
            world.store().write(&batch, &[], Durability::Written).unwrap();
        }
        world.store().tree().flush_all().unwrap();
        world.store().log().release(world.store().tree().flushed().lsn).unwrap();
    };
    write(200);
    world.store().tree().compact_all().unwrap();
    write(400);
    while world.store().log().prepare_step().unwrap() == Progress::Worked {}
    world
}

fn level0(world: &World) -> u64 {
    world.store().stats().tree.levels[0].tables
}

#[test]
fn spare_segments_are_deleted_only_if_their_space_is_needed() {
    let world = deep(12);
    let had = spares(&world);
    assert!(had > 0, "this tests nothing");
    world.fs.set_capacity(world.fs.allocated() + (512 << 10));
    world.maintain();
    assert_eq!((world.room(), spares(&world)), (Room::Enough, had), "gone for nothing");
    world.fs.set_capacity(world.fs.allocated() + (8 << 10));
    world.maintain();
    assert_eq!((world.room(), spares(&world)), (Room::WritesRefused, 0));
}

#[test]
fn a_merge_too_large_for_the_disk_does_not_block_smaller_ones() {
    let world = deep(13);
    let before = level0(&world);
    assert!(before > 40, "this tests nothing");
    // A merge takes sixteen tables of level 0, which is 64 KiB including overlapping tables; the reserve is 28 KiB.
    world.fs.set_capacity(world.fs.allocated() + (73 << 10));
    world.maintain();
    assert!(level0(&world) + 30 < before, "{} of {before} tables are still in level 0", level0(&world));
    assert_eq!(world.store().view().scan(Keyspace::USER, KeyRange::all(), false).count(), 200);
    assert_eq!(world.fs.times_full(), 0);
}
