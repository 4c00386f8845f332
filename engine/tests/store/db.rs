//! `Db`, as a program sees it: compared with a `BTreeMap` across reopening and crashes, and what it refuses.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::db::{Entry, Snapshot};
use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_engine::{CommitTs, Db, Durability, Env, Error, KeyRange, Lsn, Options, Result};
use proptest::collection::vec;
use proptest::prelude::*;

const PATIENCE: Duration = Duration::from_secs(60);

struct Disk {
    fs: Arc<SimFs>,
    clock: Arc<SimClock>,
    env: Env,
}

impl Disk {
    fn new(seed: u64) -> Self {
        let fs = SimFs::new(seed);
        let clock = SimClock::new(CommitTs(1_000_000));
        fs.prepare_dir(Path::new("/data")).unwrap();
        let (env, _) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), seed);
        Self { fs, clock, env: Env { fatal: Arc::new(|why| panic!("the program would end: {why}")), ..env } }
    }

    fn open(&self) -> Db {
        Db::open_in(self.env.clone(), "/data", &Options { history_window_us: u64::MAX / 4, ..Options::tiny() }).unwrap()
    }
}

type Key = Vec<u8>;
/// Each value, and the last second in which it exists.
type Model = BTreeMap<Key, (Vec<u8>, u64)>;
type Pairs = Vec<(Key, Vec<u8>)>;

#[derive(Clone, Debug)]
enum Change {
    Put(Key, Vec<u8>),
    /// A put with a time to live in whole seconds.
    PutWithTtl(Key, Vec<u8>, u64),
    Delete(Key),
    DeletePrefix(Key),
}

#[derive(Clone, Debug)]
enum Step {
    One(Change, Durability),
    Batch(Vec<Change>, Durability),
    /// A transaction. The flag says whether it succeeds.
    Transaction(Vec<Change>, bool, Durability),
    /// A compare-and-swap. The flag says whether it expects the right value.
    Swap(Key, bool, Option<Vec<u8>>),
    /// A range scan. The bits of the number say from which end each entry is taken.
    Range(Bound<Key>, Bound<Key>, u64),
    Past(prop::sample::Index),
    NextSecond,
    Reopen,
    /// The power fails at the call to the disk that comes after this many.
    Crash(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = || vec(prop::sample::select(&[0, b'a', b'b', 0xff][..]), 0..4);
    let value = || (any::<u8>(), 0..400usize).prop_map(|(byte, length)| vec![byte; length]);
    let change = || {
        prop_oneof![
            8 => (key(), value()).prop_map(|(k, v)| Change::Put(k, v)),
            3 => (key(), value(), 0..3u64).prop_map(|(k, v, s)| Change::PutWithTtl(k, v, s)),
            2 => key().prop_map(Change::Delete),
            1 => key().prop_map(Change::DeletePrefix),
        ]
    };
    let how = || prop::sample::select(&[Durability::Synced, Durability::Written, Durability::Buffered][..]);
    let step = prop_oneof![
        8 => (change(), how()).prop_map(|(c, d)| Step::One(c, d)),
        3 => (vec(change(), 0..6), how()).prop_map(|(c, d)| Step::Batch(c, d)),
        3 => (vec(change(), 0..6), any::<bool>(), how()).prop_map(|(c, ok, d)| Step::Transaction(c, ok, d)),
        2 => (key(), any::<bool>(), prop::option::of(value())).prop_map(|(k, ok, v)| Step::Swap(k, ok, v)),
        4 => (bound(key), bound(key), any::<u64>()).prop_map(|(a, b, ends)| Step::Range(a, b, ends)),
        1 => any::<prop::sample::Index>().prop_map(Step::Past),
        1 => Just(Step::NextSecond),
        1 => Just(Step::Reopen),
        1 => (1..30u64).prop_map(Step::Crash),
    ];
    vec(step, 1..150)
}

fn bound<S: Strategy<Value = Key>>(key: impl Fn() -> S) -> impl Strategy<Value = Bound<Key>> {
    (key(), 0..3).prop_map(|(key, kind)| match kind {
        0 => Bound::Included(key),
        1 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    })
}

fn ttl(seconds: u64) -> Duration {
    Duration::from_millis(seconds * 1000 + 500)
}

fn pairs(entries: impl Iterator<Item = Result<Entry>>) -> Result<Pairs> {
    entries.map(|entry| entry.map(Entry::into_inner)).collect()
}

fn alive(model: &Model, second: u64) -> Pairs {
    model
        .iter()
        .filter(|(_, (_, last))| *last >= second)
        .map(|(key, (value, _))| (key.clone(), value.clone()))
        .collect()
}

fn apply(model: &mut Model, change: &Change, second: u64) {
    match change {
        Change::Put(key, value) => drop(model.insert(key.clone(), (value.clone(), u64::MAX))),
        Change::PutWithTtl(key, value, s) => drop(model.insert(key.clone(), (value.clone(), second + s))),
        Change::Delete(key) => drop(model.remove(key)),
        Change::DeletePrefix(prefix) => model.retain(|key, _| !key.starts_with(prefix)),
    }
}

struct World {
    disk: Disk,
    second: u64,
    /// What a crash may leave: the state after the last synced write, and after each later one.
    states: Vec<Model>,
    /// What was visible after some writes, since the last crash.
    past: Vec<(Lsn, Pairs)>,
    held: Option<(Snapshot, Pairs)>,
}

impl World {
    fn model(&self) -> &Model {
        self.states.last().unwrap()
    }

    /// Notes changes before they are written, because a write that fails may have happened.
    fn write<T>(&mut self, changes: &[Change], how: Durability, write: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut next = self.model().clone();
        changes.iter().for_each(|change| apply(&mut next, change, self.second));
        self.states.push(next);
        let done = write()?;
        if how == Durability::Synced {
            self.states.drain(..self.states.len() - 1);
        }
        Ok(done)
    }

    fn step(&mut self, db: &Db, step: &Step) -> Result<()> {
        match step {
            Step::One(change, how) => {
                let db = db.with_durability(*how);
                let lsn = self.write(std::slice::from_ref(change), *how, || match change {
                    Change::Put(key, value) => db.put(key, value),
                    Change::PutWithTtl(key, value, s) => db.put_with_ttl(key, value, ttl(*s)),
                    Change::Delete(key) => db.delete(key),
                    Change::DeletePrefix(prefix) => db.delete_prefix(prefix),
                })?;
                self.past.push((lsn, alive(self.model(), self.second)));
            }
            Step::Batch(changes, how) => {
                let db = db.with_durability(*how);
                let mut batch = db.batch();
                for change in changes {
                    match change {
                        Change::Put(key, value) => batch.put(key, value),
                        Change::PutWithTtl(key, value, s) => batch.put_with_ttl(key, value, ttl(*s)),
                        Change::Delete(key) => batch.delete(key),
                        Change::DeletePrefix(prefix) => batch.delete_prefix(prefix),
                    };
                }
                self.write(changes, *how, || batch.commit())?;
            }
            Step::Transaction(changes, succeeds, how) => self.transact(db, changes, *succeeds, *how)?,
            Step::Swap(key, is_right, new) => {
                let old = self.model().get(key).filter(|(_, last)| *last >= self.second).map(|(v, _)| v.clone());
                assert_eq!((&db.get(key)?, db.contains_key(key)?), (&old, old.is_some()));
                let expected = if *is_right { old } else { old.xor(Some(Vec::new())) };
                let change = new.clone().map_or(Change::Delete(key.clone()), |new| Change::Put(key.clone(), new));
                let swap = || db.compare_and_swap(key, expected.as_deref(), new.as_deref());
                assert_eq!(self.write(&[change][..usize::from(*is_right)], Durability::Synced, swap)?, *is_right);
            }
            Step::Range(start, end, ends) => self.check_range(db, (start.clone(), end.clone()), *ends)?,
            Step::Past(index) => {
                if let Some((snapshot, expected)) = self.held.replace((db.snapshot(), alive(self.model(), self.second)))
                {
                    assert_eq!(pairs(snapshot.iter())?, expected);
                }
                if !self.past.is_empty() {
                    let (lsn, expected) = index.get(&self.past);
                    assert_eq!(&pairs(db.snapshot_at(*lsn)?.iter())?, expected, "at {lsn}");
                }
            }
            Step::NextSecond => {
                self.second += 1;
                self.disk.clock.advance(Duration::from_secs(1));
            }
            Step::Reopen | Step::Crash(_) => unreachable!(),
        }
        Ok(())
    }

    fn transact(&mut self, db: &Db, changes: &[Change], succeeds: bool, how: Durability) -> Result<()> {
        let mut seen = self.model().clone();
        let second = self.second;
        let run = || {
            let done = db.with_durability(how).transaction(|tx| {
                for change in changes {
                    match change {
                        Change::Put(key, value) => tx.put(key, value)?,
                        Change::PutWithTtl(key, value, s) => tx.put_with_ttl(key, value, ttl(*s))?,
                        Change::Delete(key) => tx.delete(key)?,
                        Change::DeletePrefix(prefix) => tx.delete_prefix(prefix)?,
                    }
                    apply(&mut seen, change, second);
                    // Some reads follow several changes.
                    if !seen.len().is_multiple_of(3) {
                        assert_eq!(pairs(tx.prefix(""))?, alive(&seen, second));
                        assert_eq!(tx.get("a")?, seen.get(&b"a"[..]).filter(|v| v.1 >= second).map(|v| v.0.clone()));
                    }
                }
                if succeeds { Ok(()) } else { Err(Error::InTransaction) }
            });
            done.or_else(|e| if matches!(e, Error::InTransaction) && !succeeds { Ok(()) } else { Err(e) })
        };
        self.write(if succeeds { changes } else { &[] }, how, run)
    }

    fn check_range(&self, db: &Db, range: (Bound<Key>, Bound<Key>), ends: u64) -> Result<()> {
        use std::ops::RangeBounds;
        let all = alive(self.model(), self.second);
        let mut expected = all.iter().filter(|(key, _)| range.contains(key)).cloned();
        let mut found = db.range::<Key>(range.clone());
        for bit in 0..=all.len() + 1 {
            let (found, expected) = match ends.rotate_right(bit as u32) & 1 {
                0 => (found.next(), expected.next()),
                _ => (found.next_back(), expected.next_back()),
            };
            assert_eq!(found.transpose()?.map(Entry::into_inner), expected);
        }
        if let Bound::Included(prefix) = &range.0 {
            let expected: Pairs = all.iter().rev().filter(|(key, _)| key.starts_with(prefix)).cloned().collect();
            assert_eq!(pairs(db.prefix(prefix).rev())?, expected);
        }
        Ok(())
    }

    /// Closes the database, and opens it again. If the power fails before, it may lose what was not synced.
    fn restart(&mut self, db: Db, crashes: bool) -> Db {
        self.held = None;
        if crashes {
            self.disk.fs.fail_at_io(self.disk.fs.io_count() + 1, FaultKind::CrashBefore);
        }
        let closed = db.close();
        assert!(closed.is_ok() || self.disk.fs.power_is_off(), "{closed:?}");
        if closed.is_ok() {
            self.states.drain(..self.states.len() - 1);
        }
        self.disk.fs.clear_faults();
        self.disk.fs.crash();
        let db = self.disk.open();
        let found = pairs(db.iter()).unwrap();
        let mut possible: Vec<_> = self.states.drain(..).filter(|state| alive(state, self.second) == found).collect();
        assert!(!possible.is_empty(), "{found:?} never was the state since the last synced write");
        if possible.len() > 1 {
            // They may differ in their times to live, so the keys are written again.
            possible[0].retain(|_, (_, last)| *last >= self.second);
            for (key, (value, last)) in &mut possible[0] {
                db.put(key, value).unwrap();
                *last = u64::MAX;
            }
        }
        self.states.push(possible.swap_remove(0));
        self.past.retain(|_| closed.is_ok());
        db
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if crate::is_full() { 512 } else { crate::rounds(24, 64) }, ..ProptestConfig::default() })]

    #[test]
    fn it_behaves_as_a_map_across_reopening_and_crashes(seed: u64, steps in steps()) {
        let states = vec![Model::new()];
        let mut world = World { disk: Disk::new(seed), second: 0, states, past: Vec::new(), held: None };
        let mut db = world.disk.open();
        for step in &steps {
            match step {
                Step::Reopen => db = world.restart(db, false),
                Step::Crash(calls) => world.disk.fs.fail_at_io(world.disk.fs.io_count() + calls, FaultKind::CrashAfter),
                step => if let Err(e) = world.step(&db, step) {
                    assert!(world.disk.fs.power_is_off(), "{e}");
                    db = world.restart(db, false);
                }
            }
        }
        world.restart(db, true);
    }
}

#[test]
fn after_any_failed_sync_every_write_fails_until_it_is_opened_again() {
    // The log syncs data. A directory is synced only by the threads in the background, and for a new segment.
    for class in [OpClass::SyncData, OpClass::SyncDir] {
        let disk = Disk::new(1);
        let db = disk.open();
        db.put("kept", "1").unwrap();
        disk.fs.fail_nth(class, 1, FaultKind::Eio);
        let failed = (0..100_000).find_map(|n| db.put(format!("{n}"), [0; 200]).err());
        assert!(matches!(failed, Some(Error::Stopped(_))), "{class:?}: {failed:?}");
        let buffered = db.with_durability(Durability::Buffered);
        let swap = buffered.compare_and_swap("a", None, Some(b"1")).err();
        for error in [buffered.put("a", "1").err(), db.delete("kept").err(), swap, db.sync().err()] {
            assert!(matches!(error, Some(Error::Stopped(_))), "{class:?}: {error:?}");
        }
        assert_eq!(db.get("kept").unwrap().unwrap(), b"1");
        drop(buffered);
        assert!(db.close().is_err());
        disk.fs.crash();
        let db = disk.open();
        db.put("a", "2").unwrap();
        assert!(db.contains_key("kept").unwrap());
    }
}

#[test]
fn concurrent_transactions_lose_no_update() {
    let db = Disk::new(1).open();
    std::thread::scope(|scope| {
        for how in [Durability::Synced, Durability::Synced, Durability::Written, Durability::Buffered] {
            let db = db.with_durability(how);
            scope.spawn(move || {
                for _ in 0..200 {
                    db.transaction(|tx| {
                        let old = tx.get("n")?.map_or(0, |n| u32::from_be_bytes(n.try_into().unwrap()));
                        tx.put("n", (old + 1).to_be_bytes())
                    })
                    .unwrap();
                }
            });
        }
    });
    assert_eq!(db.get("n").unwrap().unwrap(), 800u32.to_be_bytes());
}

#[test]
fn a_read_of_the_database_in_a_transaction_sees_the_writes_before_it() {
    let db = Disk::new(1).open();
    for way in 0..3 {
        // A writer has appended this record, and has not synced it yet.
        db.store().append(db.store().log().last().epoch, Batch::new().put(b"n", &[way]).unwrap(), &[]).unwrap();
        let read = db.transaction(|_| match way {
            0 => db.get("n"),
            1 => db.snapshot().get("n"),
            _ => Ok(pairs(db.prefix("n"))?.pop().map(|(_, value)| value)),
        });
        assert_eq!(read.unwrap(), Some(vec![way]));
    }
}

#[test]
fn its_time_follows_the_wall_clock_forward_and_runs_while_that_is_behind() {
    const DAY: Duration = Duration::from_secs(86_400);
    let day = |n: u64| CommitTs(n * 86_400_000_000);
    let disk = Disk::new(1);
    disk.clock.set_wall(day(8));
    let db = disk.open();
    db.put_with_ttl("before", "", DAY).unwrap();
    disk.clock.set_wall(day(10));
    assert!(!db.contains_key("before").unwrap());
    db.put_with_ttl("after", "", DAY).unwrap();
    assert!(db.store().log().last().ts >= day(10));
    drop(db);

    // The last run was a day ahead. This one only reads.
    disk.clock.set_wall(day(9));
    let db = disk.open();
    assert!(db.contains_key("after").unwrap());
    disk.clock.advance(DAY + DAY / 100);
    assert!(!db.contains_key("after").unwrap());
}

#[test]
fn a_transaction_or_batch_that_goes_wrong_writes_nothing_and_blocks_nothing() {
    let db = Disk::new(1).open();
    let inside = db.transaction(|tx| tx.put("a", "1").and_then(|()| db.put("b", "1")));
    assert!(matches!(inside, Err(Error::InTransaction)), "{inside:?}");
    let panics = || db.transaction(|tx| tx.put("a", "1").map(|()| panic!("in a transaction")));
    assert!(catch_unwind(AssertUnwindSafe(panics)).is_err());
    let long = vec![0; 70_000];
    let ignored = db.transaction(|tx| tx.put("a", "1").map(|()| drop(tx.put(&long, "1"))));
    assert!(matches!(ignored, Err(Error::Limit(_))), "{ignored:?}");
    assert!(matches!(db.batch().put(&long, "1").put("a", "1").commit(), Err(Error::Limit(_))));
    db.put("c", "1").unwrap();
    assert_eq!(pairs(db.iter()).unwrap(), [(b"c".to_vec(), b"1".to_vec())]);
}

#[test]
fn expired_keys_are_removed_without_another_write() {
    let disk = Disk::new(1);
    let db = disk.open();
    db.put_with_ttl("forever", "1", Duration::MAX).unwrap();
    let lsn = db.put_with_ttl("a", "1", Duration::from_secs(60)).unwrap();
    disk.clock.advance(Duration::from_secs(61));
    assert_eq!(db.store().applied().wait(lsn.next(), PATIENCE), Ok(true));
    let stored = db.store().view().with_expired().scan(Keyspace::USER, KeyRange::all(), false);
    assert_eq!(stored.map(|entry| entry.unwrap().key).collect::<Vec<_>>(), [b"forever"]);
}

#[test]
fn a_directory_is_in_use_until_the_last_clone_is_dropped() {
    fn shared<T: Clone + Send + Sync + 'static>(value: &T) -> T {
        value.clone()
    }
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("new/data");
    let clone = shared(&Db::open(&data).unwrap());
    clone.with_durability(Durability::Buffered).put("a", "1").unwrap();
    assert!(matches!(Db::open(&data), Err(Error::InUse(_))));
    let mut outlives = clone.iter();
    drop(clone);
    assert!(Db::open(&data).unwrap().contains_key("a").unwrap());
    assert_eq!(outlives.next().unwrap().unwrap().key(), b"a");
}

#[test]
fn it_opens_again_at_once_while_another_thread_starts_programs() {
    let dir = tempfile::tempdir().unwrap();
    std::thread::scope(|scope| {
        let opening = scope.spawn(|| (0..100).for_each(|_| drop(Db::open_with(&dir, &Options::tiny()).unwrap())));
        while !opening.is_finished() {
            std::process::Command::new("true").status().unwrap();
        }
    });
}

#[test]
fn a_crash_while_its_data_is_replaced_leaves_old_data_new_data_or_an_unfinished_restore() {
    let mut seen = std::collections::BTreeSet::new();
    for calls in 1.. {
        let disk = Disk::new(calls);
        let open = |dir| Db::open_in(disk.env.clone(), dir, &Options::tiny());
        let db = disk.open();
        db.put("key", "old").unwrap();
        open("/data/seeds/new").unwrap().put("key", "new").unwrap();
        disk.fs.fail_at_io(disk.fs.io_count() + calls, FaultKind::CrashAfter);
        let replaced = db.replace(Path::new("/data/seeds/new"));
        disk.fs.clear_faults();
        disk.fs.crash();
        let found = match open("/data") {
            Ok(db) => String::from_utf8(db.get("key").unwrap().unwrap()).unwrap(),
            Err(e) if e.to_string().contains("unfinished restore") => "unfinished".to_owned(),
            Err(e) => panic!("after {calls} calls: {e}"),
        };
        if replaced.is_ok() {
            assert_eq!(found, "new");
            break;
        }
        seen.insert(found);
    }
    assert!(seen.contains("old") && seen.contains("unfinished"), "{seen:?}");
}

#[test]
fn the_directories_of_others_are_refused_and_stay_unchanged() {
    for (has_data, file, says) in [
        (true, "PROMISE", "node of a cluster"),
        (false, "PROMISE", "node of a cluster"),
        (true, "STANDBY", "node of a cluster"),
        (true, "tables/REMOTE", "--instant"),
        (false, "restoring", "unfinished restore"),
        (false, "notes.txt", "notes.txt"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        if has_data {
            Db::open(&dir).unwrap();
        }
        std::fs::write(dir.path().join(file), "").unwrap();
        let names = || std::fs::read_dir(&dir).unwrap().count();
        let before = names();
        let error = Db::open(&dir).unwrap_err().to_string();
        assert!(error.contains(says) && names() == before, "{file}: {error}");
    }
}
