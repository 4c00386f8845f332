//! A model of keys with leases and times to live, beside the sweeps of their indexes.
//!
//! The model knows no index. It follows the log, in which each key must be deleted when its time or its lease has ended, and not before.
//! Records stay uncommitted for a while, and a failover keeps only some of them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::clock::SimClock;
use mainstay_engine::expiry::{Expiry, IndexSweep};
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Identity, Store, WriteId};
use mainstay_engine::tree::View;
use mainstay_engine::{CommitTs, Env, KeyRange, Options};

use super::*;
use crate::service::system_keys::SystemKey;
use crate::service::testing::TestService;
use crate::service::{Ack, Operation, RoleChecks, Write, deadline};

const INDEXES: [u8; 2] = [SystemKey::Expiry as u8, SystemKey::LeaseKey as u8];
const KEYS: u64 = 6;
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
        let fs = SimFs::new(seed);
        let dir = Path::new("/data");
        let clock = SimClock::new(CommitTs(TICK_US));
        fs.prepare_dir(dir).unwrap();
        let (env, _) = Env::sim(fs, Arc::clone(&clock), seed);
        let node = Store::create(env.clone(), dir, &Options::tiny(), Identity::random(&env)).unwrap();
        let rng = SeededRng::new(seed);
        let states = BTreeMap::from([Default::default()]);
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

    /// Writes a batch as a native client does, without reading. Its few keys often repeat.
    fn write(&mut self) {
        let first = self.rng.below(KEYS - 1);
        let keys = Vec::from_iter((0..=self.rng.below(4)).map(|_| (first + self.rng.below(2)) as u8));
        self.write_keys(&keys);
    }

    fn write_keys(&mut self, written: &[u8]) {
        let mut keys = self.keys();
        let mut write = Write::new(Vec::new(), Ack::Committed, deadline(None), WriteId::default());
        for key in written {
            match self.add_operation(&mut write, *key) {
                Some(lifetime) => keys.insert(*key, lifetime),
                None => keys.remove(key),
            };
        }
        // Release 0.8.0 kept all entries. Only a value that names its lease shows which of them counts.
        let names_leases = written.iter().all(|key| matches!(keys.get(key), None | Some(Lifetime::Lease(_))));
        if !names_leases || self.rng.below(2) == 0 {
            drop_replaced_entries(&mut write.batch).unwrap();
        }
        self.states.insert(self.node.append(self.epoch, &write.batch, &[]).unwrap().lsn, keys);
    }

    /// Returns the lifetime of the key after the operation, or `None` if it deletes the key.
    fn add_operation(&self, write: &mut Write, key: u8) -> Option<Lifetime> {
        let now = self.node.time();
        let expiry = CommitTs((now.0 / TICK_US + 1 + self.rng.below(4)) * TICK_US);
        let ttl = Duration::from_micros(expiry.0 - now.0);
        let range = KeyRange::between([key], [key + 1]);
        let (operation, lifetime) = match self.rng.below(9) {
            0 => (Operation::Delete(&[key]), None),
            1 => (Operation::DeleteRange(range.borrowed()), None),
            2 => (Operation::Put(&[key], b"", None), Some(Lifetime::Forever)),
            3..6 => (Operation::Put(&[key], b"", Some(ttl)), Some(Lifetime::Until(expiry))),
            _ => {
                let id = self.some_lease();
                (Operation::PutLeased(&[key], b"", id), Some(Lifetime::Lease(id)))
            }
        };
        write.add(operation, now).unwrap();
        lifetime
    }

    /// Puts a key with a lease as release 0.2.0 did: only the index names the lease.
    fn write_unnamed_lease(&mut self) {
        let key = self.rng.below(KEYS) as u8;
        let id = self.some_lease();
        let mut batch = Batch::new();
        attach(batch.put(&[key], b"").unwrap(), &[key], id).unwrap();
        let mut keys = self.keys();
        keys.insert(key, Lifetime::Lease(id));
        self.states.insert(self.node.append(self.epoch, &batch, &[]).unwrap().lsn, keys);
    }

    fn some_lease(&self) -> u64 {
        let id = 1 + self.rng.below(LEASES);
        self.transact(|view, batch| stored::grant(view, batch, id, Grant { ttl: TTL_MIN, owner: None }));
        id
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
            24..26 => self.write_unnamed_lease(),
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

        // A whole pass leaves one entry for each key that needs one, unless a batch has given the key several.
        (0..KEYS as u8).for_each(|key| model.write_keys(&[key]));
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
        let left = model.node.view().with_expired().scan(Keyspace::USER, KeyRange::all(), false);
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
    let crate::service::Leadership { store, epoch, .. } = node.driver.require_primary().unwrap();
    ending::LeaseEnder::new(&node.service, store, epoch).end(timers::DueLease { id, granted: Lsn::MAX }).await.unwrap();
    assert_eq!(store.view().scan_prefix(Keyspace::USER, b"leased/", false).count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_operation_takes_a_key_from_the_lease_of_an_earlier_put_in_its_write() {
    let node = TestService::start().await;
    let ending = node.service.ensure_lease(0, NATIVE_TTL_MAX, None).await.unwrap().id;
    let other = node.service.ensure_lease(0, NATIVE_TTL_MAX, None).await.unwrap().id;
    let later = [
        Operation::Put(b"a", b"", None),
        Operation::Put(b"b", b"", Some(NATIVE_TTL_MAX)),
        Operation::PutLeased(b"c", b"", other),
        Operation::Increment(b"d", 1),
        Operation::Rewrite { key: b"e", value: b"", ttl: None, lease: 0, fields: b"" },
    ];
    let keys = ["a", "b", "c", "d", "e", "leased"];
    let earlier = keys.map(|key| Operation::PutLeased(key.as_bytes(), b"1", ending));
    node.write(earlier.into_iter().chain(later)).await.unwrap().unwrap();
    assert_eq!(node.service.lease_state(ending, true).await.unwrap().result.unwrap().keys, [b"leased"]);
    node.service.revoke_lease(ending, None::<fn(&[u8]) -> bool>).await.unwrap();
    let found = node.service.get(&keys, ReadOptions::default()).await.unwrap().entries;
    assert_eq!(Vec::from_iter(found.into_iter().map(|entry| entry.key)), keys[..5]);
}
