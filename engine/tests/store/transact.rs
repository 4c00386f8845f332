//! Transactions read everything in the log, and nothing changes between their reads and their write.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::error::ErrorClass;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::{Identity, Newest, Store, WriteId};
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Error, KeyRange, Lsn, Options, Result, TimelineId};

use crate::world::{DIR, KeyspaceStates, World, key};

/// Reads a key, and with `scan` also a range: its bounds, the direction and the number of keys.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) space: Keyspace,
    pub(crate) k: u8,
    pub(crate) scan: Option<(u8, u8, bool, usize)>,
    pub(crate) writes: bool,
}

/// A key with its version and value.
type Item = (Vec<u8>, Lsn, Vec<u8>);

impl Transaction {
    fn bounds(&self) -> (Vec<u8>, Vec<u8>) {
        let (from, to, _, _) = self.scan.unwrap_or_default();
        // An empty end means the end of the keyspace.
        if to.is_multiple_of(5) { (key(from), Vec::new()) } else { (key(from).min(key(to)), key(from).max(key(to))) }
    }

    fn read(&self, newest: &Newest) -> Result<Vec<Item>> {
        let data = |envelope: &[u8]| Value::decode(envelope).map(|v| v.data.to_vec());
        let mut out = Vec::new();
        if let Some(found) = newest.get(self.space, &key(self.k))? {
            out.push((key(self.k), found.lsn, data(&found.envelope)?));
        }
        if let Some((_, _, reverse, most)) = self.scan {
            let (start, end) = self.bounds();
            for entry in newest.scan(self.space, KeyRange::decode(&start, &end), reverse).take(most) {
                let entry = entry?;
                out.push((entry.key, entry.lsn, data(&entry.envelope)?));
            }
        }
        Ok(out)
    }

    fn expected(&self, mut spaces: KeyspaceStates) -> Vec<Item> {
        let state = spaces.remove(&self.space).unwrap_or_default();
        let item = |(key, (lsn, data)): (&Vec<u8>, &(Lsn, Vec<u8>))| (key.clone(), *lsn, data.clone());
        let mut out: Vec<Item> = state.get_key_value(&key(self.k)).map(item).into_iter().collect();
        if let Some((_, _, reverse, most)) = self.scan {
            let (start, end) = self.bounds();
            let within = state.iter().filter(|(k, _)| **k >= start && (end.is_empty() || **k < end));
            match reverse {
                true => out.extend(within.rev().take(most).map(item)),
                false => out.extend(within.take(most).map(item)),
            }
        }
        out
    }
}

impl World {
    pub(crate) fn transact(&mut self, transaction: &Transaction) -> Result<()> {
        let epoch = self.store().log().last().epoch;
        let all = self.records.len();
        let done = self.store().transact(WriteId::default(), epoch, |newest| {
            let read = transaction.read(newest)?;
            let mut batch = Batch::new();
            batch.put(b"read", format!("{}", read.len()).as_bytes())?;
            Ok((transaction.writes.then(|| batch.clone()), (newest.time(), read, batch)))
        })?;
        let (now, read, batch) = done.result;
        assert_eq!(read, transaction.expected(self.state(all, now)), "{transaction:?} after {all} records");
        // Later records must not matter.
        let depends_on = usize::try_from(done.depends_on.0).unwrap();
        if done.position.is_some() {
            assert_eq!(depends_on, all + 1);
            self.note(&batch);
            return Ok(());
        }
        if depends_on > all {
            self.note(&Batch::new());
        }
        assert_eq!(read, transaction.expected(self.state(depends_on, now)), "depends on {depends_on} of {all}");
        // Once the result is final, no view shows a value of a user that the transaction has found expired.
        let seen = depends_on.max(self.store().view().lsn().0 as usize);
        if transaction.space == Keyspace::USER && seen > 0 {
            assert_eq!(read, transaction.expected(self.state(seen, self.records[seen - 1].1)), "at {seen} of {all}");
        }
        Ok(())
    }
}

fn store(fs: &Arc<SimFs>, options: &Options) -> Arc<Store> {
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let (env, _) = Env::sim(Arc::clone(fs), SimClock::new(CommitTs(1_000_000)), 1);
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    Arc::new(Store::create(env, Path::new(DIR), options, identity).unwrap())
}

fn add_one(newest: &Newest) -> Result<(Option<Batch>, u64)> {
    let number = match newest.get(Keyspace::USER, b"number")? {
        Some(found) => u64::from_le_bytes(Value::decode(&found.envelope)?.data.try_into().unwrap()),
        None => 0,
    };
    let mut batch = Batch::new();
    batch.put(b"number", &(number + 1).to_le_bytes())?;
    Ok((Some(batch), number + 1))
}

#[test]
fn threads_that_increment_a_number_lose_nothing() {
    const THREADS: usize = 4;
    const EACH: usize = 2_000;
    let store = store(&SimFs::new(1), &Options::tiny());
    let stop = AtomicBool::new(false);
    let mut results: Vec<u64> = std::thread::scope(|scope| {
        // Applies, flushes and merges meanwhile.
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                store.log().sync_to(store.log().last().lsn).unwrap();
                store.set_committed(Lsn::MAX);
                store.apply_committed().unwrap();
                store.maintain_step().unwrap();
            }
        });
        let add_all = || {
            let add = |_| store.transact(WriteId::default(), Epoch(0), add_one).unwrap().result;
            (0..EACH).map(add).collect::<Vec<_>>()
        };
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(add_all)).collect();
        let results = threads.into_iter().flat_map(|t| t.join().unwrap()).collect();
        stop.store(true, Ordering::SeqCst);
        results
    });
    results.sort_unstable();
    assert!(results.into_iter().eq(1..=(THREADS * EACH) as u64));
}

#[test]
fn a_transaction_sees_the_last_write_of_a_session_before_it_is_applied() {
    let store = store(&SimFs::new(1), &Options::tiny());
    let id = WriteId { session: 5, sequence: 3, request: 0 };
    let first = store.transact(id, Epoch(0), add_one).unwrap();
    assert_eq!(store.last_write(5).unwrap(), None, "the record is not applied yet");
    let again = store.transact(id, Epoch(0), |newest| Ok((None::<Batch>, newest.last_write(5)?))).unwrap();
    let (last, position) = again.result.unwrap();
    assert_eq!((last, Some(position.lsn), again.position), (id, first.position.map(|p| p.lsn), None));
    assert_eq!(again.depends_on, position.lsn);
}

#[test]
fn a_key_is_not_still_absent_after_a_put_wherever_that_is() {
    let store = store(&SimFs::new(1), &Options::tiny());
    let before = store.view().lsn();
    let still_absent = || {
        let look = |newest: &Newest| [b"put", b"not"].map(|key| newest.is_still_absent(before, Keyspace::USER, key));
        store.transact(WriteId::default(), Epoch(0), |newest| Ok((None::<Batch>, look(newest)))).unwrap().result
    };
    assert_eq!(still_absent(), [true, true]);
    store.append(Epoch(0), Batch::new().put(b"put", b"").unwrap(), &[]).unwrap();
    assert_eq!(still_absent(), [false, true], "in the log");
    store.sync().unwrap();
    assert_eq!(still_absent(), [false, true], "in the memtable");
    store.tree().freeze();
    store.tree().flush_step().unwrap();
    assert_eq!(still_absent(), [false, false], "in a table");
}

#[test]
fn a_transaction_of_an_old_primary_is_refused() {
    let store = store(&SimFs::new(1), &Options::tiny());
    store.append_epoch_start(Epoch(2)).unwrap();
    let refused = store.transact(WriteId::default(), Epoch(1), add_one);
    assert!(matches!(refused, Err(Error::Record(_))), "{refused:?}");
    assert_eq!(store.log().last().lsn, Lsn(1));
}

#[test]
fn too_many_records_that_are_not_applied_refuse_transactions_until_they_are() {
    let store = store(&SimFs::new(1), &Options { segment_bytes: 4 << 20, ..Options::tiny() });
    let mut batch = Batch::new();
    batch.put(b"large", &vec![1; 1 << 20]).unwrap();
    for _ in 0..8 {
        store.append(Epoch(0), &batch, &[]).unwrap();
    }
    let refused = store.transact(WriteId::default(), Epoch(0), add_one).unwrap_err();
    assert!(matches!(refused, Error::Overloaded { outstanding: 8, .. }), "{refused}");
    assert_eq!(refused.class(), ErrorClass::NotExecuted);
    store.append(Epoch(0), &batch, &[]).unwrap();
    store.log().sync_to(Lsn(9)).unwrap();
    store.set_committed(Lsn(9));
    store.apply_committed().unwrap();
    assert_eq!(store.transact(WriteId::default(), Epoch(0), add_one).unwrap().result, 1);
}
