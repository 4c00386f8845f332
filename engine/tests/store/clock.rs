//! Commit timestamps continue across failovers, whatever the wall clocks of the nodes say.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Lsn, Options, TimelineId};

const DIR: &str = "/data";
const SECOND: u64 = 1_000_000;
const DAY: u64 = 86_400 * SECOND;
/// The true time when a test starts.
const NOW: u64 = 20_000 * DAY;

struct Machine {
    store: Store,
    clock: Arc<SimClock>,
}

fn node(wall: u64) -> Machine {
    let fs = SimFs::new(1);
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let clock = SimClock::new(CommitTs(wall));
    let (env, _) = Env::sim(fs, Arc::<SimClock>::clone(&clock), 1);
    let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
    let store = Store::create(env, Path::new(DIR), &Options::tiny(), identity).unwrap();
    Machine { store, clock }
}

impl Machine {
    fn put(&self, key: &[u8], expiry: Option<u64>) -> u64 {
        let mut batch = Batch::new();
        match expiry {
            Some(at) => batch.put_expiring(key, b"value", CommitTs(at)).unwrap(),
            None => batch.put(key, b"value").unwrap(),
        };
        self.store.append(self.store.log().last().epoch, &batch, &[]).unwrap().ts.0
    }

    fn receive(&self, from: &Machine) {
        let mut reader = from.store.log().reader(self.store.log().last().lsn.next()).unwrap();
        while let Some(chunk) = reader.next(Lsn::MAX, 1 << 20).unwrap() {
            self.store.append_replicated(&chunk.bytes).unwrap();
        }
    }

    fn lead(&self) -> u64 {
        let epoch = self.store.log().last().epoch.next();
        self.store.append_epoch_start(epoch).unwrap();
        self.store.log().last().ts.0
    }

    fn reopen(self) -> Self {
        let env = self.store.env().clone();
        self.store.close().unwrap();
        drop(self.store);
        let store = Store::open_embedded(env, Path::new(DIR), &Options::tiny()).unwrap();
        Self { store, ..self }
    }
}

#[test]
fn a_new_primary_continues_the_time_of_the_old_one() {
    for wall in [NOW - DAY, NOW - 600 * SECOND, NOW, NOW + 600 * SECOND, NOW + DAY] {
        let old = node(NOW);
        old.lead();
        let last = old.put(b"a", None);
        let new = node(wall);
        new.receive(&old);
        new.clock.advance(Duration::from_secs(5));
        let first = new.lead() - last;
        assert!(first.abs_diff(5 * SECOND) <= 5 * SECOND / 1000, "a clock at {wall}: {first} us passed, not 5 s");
    }
}

#[test]
fn a_lock_expires_in_time_after_a_primary_whose_clock_was_ahead() {
    let old = node(NOW + DAY);
    old.lead();
    old.put(b"a", None);
    let new = node(NOW);
    new.receive(&old);
    new.lead();
    new.put(b"lock", Some(new.store.time().0 + 2 * SECOND));
    let free = Condition { keyspace: Keyspace::USER, key: b"lock".to_vec(), expect: Expect::Absent };
    let mut take = Batch::new();
    take.put(b"lock", b"mine").unwrap();
    new.clock.advance(Duration::from_millis(1_990));
    assert!(new.store.append(Epoch(2), &take, std::slice::from_ref(&free)).is_err(), "the lock ended early");
    new.clock.advance(Duration::from_millis(20));
    new.store.append(Epoch(2), &take, &[free]).unwrap();
}

#[test]
fn a_target_from_outside_moves_the_time_by_a_thousandth() {
    let node = node(NOW);
    node.lead();
    let before = node.put(b"a", None);
    node.store.set_time_target(CommitTs(NOW + DAY));
    node.clock.set_wall(CommitTs(NOW - DAY));
    node.clock.advance(Duration::from_secs(1_000));
    let passed = node.put(b"a", None) - before;
    assert!(passed.abs_diff(1_001 * SECOND) < 10, "{passed} us in 1000 s");
}

#[test]
fn a_replica_learns_the_time_without_records() {
    let old = node(NOW);
    old.lead();
    let new = node(NOW + DAY);
    new.receive(&old);
    let new = new.reopen();
    old.clock.advance(Duration::from_secs(3_600));
    new.store.set_time(old.store.time());
    let started = new.lead();
    assert!(started.abs_diff(NOW + 3_600 * SECOND) < 10, "{started}");
}

#[test]
fn a_store_that_starts_alone_reads_its_wall_clock_but_never_goes_back() {
    let node = node(NOW);
    let mut batch = Batch::new();
    batch.put(b"a", b"value").unwrap();
    let write = |node: &Machine| node.store.write(&batch, &[], Durability::Synced).unwrap().position.ts.0;
    let first = write(&node);
    assert!(first.abs_diff(NOW) < 10, "{first}");
    node.clock.set_wall(CommitTs(NOW + DAY));
    let node = node.reopen();
    let second = write(&node);
    assert!(second.abs_diff(NOW + DAY) < 10, "{second}");
    node.clock.set_wall(CommitTs(NOW));
    let node = node.reopen();
    let third = write(&node);
    assert!((1..10).contains(&(third - second)), "{third} after {second}");
    node.clock.advance(Duration::from_secs(1));
    let passed = write(&node) - third;
    assert!(passed.abs_diff(SECOND) <= SECOND / 1000 + 1, "{passed} us in a second");
}
