//! A model of keys with leases and times to live, beside the sweeps of their indexes.
//!
//! The model knows no index. It follows the log, in which each key must be deleted when its time or its lease has ended, and not before.
//! Records stay uncommitted for a while, and a failover keeps only some of them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::clock::SimClock;
use mainstay_engine::expiry::{Expiry, IndexSweep, put_value};
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::Identity;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Env, Options};

use super::*;
use crate::service::Operation;
use crate::service::system_keys::SystemKey;
use crate::service::testing::TestService;

const INDEXES: [u8; 2] = [SystemKey::Expiry as u8, SystemKey::LeaseKey as u8];
const LEASES: u64 = 2;
/// Keys expire at multiples of this time, so that their entries are also written again.
const TICK_US: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifetime {
    Forever,
    Until(CommitTs),
    Lease(u64),
}

struct Model {
    node: Store,
    clock: Arc<SimClock>,
    rng: SeededRng,
    epoch: Epoch,
    expiry: Expiry,
    sweeps: [IndexSweep; 2],
    /// The keys after each record.
    states: BTreeMap<Lsn, BTreeMap<u8, Lifetime>>,
}

fn new_sweeps() -> [IndexSweep; 2] {
    INDEXES.map(|kind| IndexSweep::new(kind).with_writes_min(3))
}

impl Model {
    fn new(seed: u64) -> Self {
        let (fs, dir, clock) = (SimFs::new(seed), Path::new("/data"), SimClock::new(CommitTs(TICK_US)));
        fs.prepare_dir(dir).unwrap();
        let (env, _) = Env::sim(fs, Arc::clone(&clock), seed);
        let node = Store::create(env.clone(), dir, &Options::tiny(), Identity::random(&env)).unwrap();
        let (rng, states) = (SeededRng::new(seed), BTreeMap::from([Default::default()]));
        Self { node, clock, rng, epoch: Epoch(0), expiry: Expiry::default(), sweeps: new_sweeps(), states }
    }

    fn keys(&self) -> BTreeMap<u8, Lifetime> {
        self.states.last_key_value().unwrap().1.clone()
    }

    fn transact(&self, fill: impl Fn(&View, &mut Batch) -> Result<bool, Error>) {
        let decide = |newest: &Newest| {
            let mut batch = Batch::new();
            fill(newest.view(), &mut batch).map(|_| (Some(batch), ()))
        };
        self.node.transact(WriteId::default(), self.epoch, decide).unwrap();
    }

    /// Changes a key as a native client does, without reading it.
    fn write(&mut self) {
        let (key, mut keys, mut batch) = (self.rng.below(6) as u8, self.keys(), Batch::new());
        let expiry = CommitTs((self.node.time().0 / TICK_US + 1 + self.rng.below(4)) * TICK_US);
        keys.remove(&key);
        match self.rng.below(9) {
            0 => _ = batch.delete(&[key]).unwrap(),
            1 => _ = batch.delete_range(&[key], &[key + 1]).unwrap(),
            2 => {
                batch.put(&[key], b"").unwrap();
                keys.insert(key, Lifetime::Forever);
            }
            3..6 => {
                put_value(&mut batch, &[key], &Value { expiry: Some(expiry), ..Value::plain(b"") }).unwrap();
                keys.insert(key, Lifetime::Until(expiry));
            }
            _ => {
                let id = 1 + self.rng.below(LEASES);
                self.transact(|view, batch| stored::grant(view, batch, id, Grant { ttl: TTL_MIN, owner: None }));
                attach(batch.put(&[key], b"").unwrap(), &[key], id).unwrap();
                keys.insert(key, Lifetime::Lease(id));
            }
        }
        self.states.insert(self.node.append(self.epoch, &batch, &[]).unwrap().lsn, keys);
    }

    /// Lets the node write records of its own, which must delete exactly the keys whose lifetime `has_ended`.
    fn expect_deletes(&mut self, has_ended: impl Fn(Lifetime) -> bool, work: impl FnOnce(&mut Self)) {
        let mut reader = self.node.log().reader(self.node.log().last().lsn.next()).unwrap();
        work(self);
        while let Some(chunk) = reader.next(self.node.log().last().lsn, 1).unwrap() {
            let mut keys = self.keys();
            for op in ops(chunk.records().next().unwrap().unwrap().body) {
                if let Op::Delete { keyspace: Keyspace::USER, key } = op.unwrap() {
                    assert!(keys.remove(&key[0]).is_none_or(&has_ended), "{key:?} was deleted too early");
                }
            }
            self.states.insert(chunk.last, keys);
        }
        assert!(!self.keys().into_values().any(has_ended), "a key has outlived its end: {:?}", self.keys());
    }

    fn end_lease(&mut self, id: u64) {
        let end = |model: &mut Self| model.transact(|view, batch| stored::end(view, batch, id, Lsn::MAX));
        self.expect_deletes(|lifetime| lifetime == Lifetime::Lease(id), end);
    }

    fn expire(&mut self) {
        self.commit(Lsn::MAX);
        let now = self.node.time();
        let delete = |m: &mut Self| _ = m.expiry.delete_due(&m.node, m.epoch, &|_, _, _| Ok(())).unwrap();
        self.expect_deletes(|lifetime| matches!(lifetime, Lifetime::Until(end) if end <= now), delete);
    }

    /// Returns whether a step was due.
    fn sweep(&mut self, index: usize) -> bool {
        let is_due = self.sweeps[index].is_due(&self.node);
        self.expect_deletes(|_| false, |m| _ = is_due.then(|| m.sweeps[index].step(&m.node, m.epoch).unwrap()));
        is_due
    }

    fn some_uncommitted_lsn(&self) -> Lsn {
        let committed = self.node.committed().get().0;
        Lsn(committed + self.rng.below(self.node.log().last().lsn.0 - committed + 1))
    }

    fn commit(&self, lsn: Lsn) {
        let lsn = lsn.min(self.node.log().last().lsn);
        self.node.log().sync_to(lsn).unwrap();
        self.node.set_committed(lsn);
        self.node.apply_committed().unwrap();
    }

    /// The next primary has a part of the uncommitted records. It may be in the middle of a pass from an earlier epoch.
    fn fail_over(&mut self) {
        let last = self.some_uncommitted_lsn();
        self.node.truncate_above(last).unwrap();
        self.states.retain(|lsn, _| *lsn <= last);
        self.epoch = self.epoch.next();
        self.node.append_epoch_start(self.epoch).unwrap();
        if self.rng.below(2) == 0 {
            self.sweeps = new_sweeps();
        }
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0 => self.fail_over(),
            1 => self.end_lease(1 + self.rng.below(LEASES)),
            2 => self.expire(),
            3 => _ = self.node.tree().flush_all().and_then(|_| self.node.tree().compact_all()).unwrap(),
            4..7 => self.clock.advance(Duration::from_micros(self.rng.below(TICK_US))),
            7..12 => self.commit(self.some_uncommitted_lsn()),
            12..24 => _ = self.sweep(self.rng.below(2) as usize),
            _ => self.write(),
        }
    }
}

#[test]
fn no_key_outlives_its_time_or_its_lease_beside_sweeps_and_failovers() {
    for seed in mainstay_tasks::sim::seeds::chosen(1..=100) {
        println!("MAINSTAY_SEED={seed}");
        let mut model = Model::new(seed);
        (0..500).for_each(|_| model.step());

        // A whole pass leaves one entry for each key that needs one.
        model.expire();
        model.commit(Lsn::MAX);
        model.sweeps = new_sweeps();
        while model.sweep(0) || model.sweep(1) {}
        model.commit(Lsn::MAX);
        let entries = INDEXES.map(|kind| model.node.view().scan_prefix(Keyspace::SYSTEM, &[kind], false).count());
        assert_eq!(entries.iter().sum::<usize>(), model.keys().values().filter(|l| **l != Lifetime::Forever).count());

        (1..=LEASES).for_each(|id| model.end_lease(id));
        model.clock.advance(Duration::from_micros(5 * TICK_US));
        model.expire();
        model.commit(Lsn::MAX);
        let left = model.node.view().with_expired().scan(Keyspace::USER, b"", b"", false);
        assert_eq!(BTreeMap::from_iter(left.map(|entry| (entry.unwrap().key[0], Lifetime::Forever))), model.keys());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_needs_several_records_ends_without_a_pause() {
    let node = TestService::start().await;
    let id = node.service.ensure_lease(0, NATIVE_TTL_MAX, None).await.unwrap().id;
    let keys = Vec::from_iter((0..25_000).map(|n| format!("leased/{n}")));
    for keys in keys.chunks(5_000) {
        node.write(keys.iter().map(|key| Operation::PutLeased(key.as_bytes(), b"", id))).await.unwrap().unwrap();
    }
    let (store, epoch, _) = node.driver.require_primary().unwrap();
    node.service.with_timer(epoch, id, |_, timer| timer.ends = None).unwrap();
    node.service.end_due(store, epoch).await.unwrap();
    assert_eq!(store.view().scan_prefix(Keyspace::USER, b"leased/", false).count(), 0);
}
