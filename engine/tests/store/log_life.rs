//! How much log a store retains, how much of it is read on open, and that a checkpoint copies no data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{TryRecvError, sync_channel};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::sim::{SimFs, Transferred};
use mainstay_engine::record::Record;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::{ReadOnly, View};
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Error, KeyRange, Lsn, Options, TimelineId};

use crate::world::DIR;

/// Keys and values.
type State = BTreeMap<Vec<u8>, Vec<u8>>;

const IDENTITY: Identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };

pub(crate) fn store(seed: u64, options: &Options) -> (Arc<SimFs>, Env, Arc<Store>) {
    let fs = SimFs::new(seed);
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), seed);
    let store = Store::create(env.clone(), Path::new(DIR), options, IDENTITY).unwrap();
    (fs, env, Arc::new(store))
}

pub(crate) fn put(key: &[u8], len: usize) -> Batch {
    let mut batch = Batch::new();
    batch.put(key, &vec![b'v'; len]).unwrap();
    batch
}

pub(crate) fn maintain(store: &Store) {
    while store.maintain_step().unwrap() == Progress::Worked {}
}

fn flush(store: &Store) {
    store.tree().flush_all().unwrap();
    maintain(store);
}

/// Returns the bytes read on open after `records` records were flushed but retained for a reader, and a few more were
/// not flushed.
fn read_at_open(records: u32) -> (u64, u64) {
    let options = Options { retained_log_bytes: 1 << 30, table_bytes: 1 << 20, ..Options::tiny() };
    let (fs, env, store) = store(1, &options);
    let slot = store.log().slot("reader", Lsn::ZERO);
    for n in 0..records {
        store.write(&put(&(n % 500).to_be_bytes(), 300), &[], Durability::Written).unwrap();
        if n % 50 == 0 {
            maintain(&store);
        }
    }
    flush(&store);
    for n in 0..20_u32 {
        store.write(&put(&n.to_be_bytes(), 100), &[], Durability::Synced).unwrap();
    }
    let log = store.log().disk_usage().bytes;
    assert_eq!(store.log().oldest(), Lsn(1), "the slot keeps all");
    drop(slot);
    store.close().unwrap();
    drop(store);
    fs.crash();
    let before = fs.transferred().read;
    let store = Store::open_embedded(env, Path::new(DIR), &options).unwrap();
    let read = fs.transferred().read - before;
    assert_eq!(store.applied().get(), Lsn(u64::from(records) + 20));
    // The older log still exists, and is verified when it is read.
    let mut reader = store.log().reader(Lsn(1)).unwrap();
    let mut next = Lsn(1);
    while let Some(chunk) = reader.next(Lsn::MAX, 64 << 10).unwrap() {
        for record in chunk.records() {
            assert_eq!(record.unwrap().header.lsn, next);
            next = next.next();
        }
    }
    assert_eq!(next, Lsn(u64::from(records) + 21));
    (read, log)
}

#[test]
fn opening_reads_only_the_log_above_the_tables() {
    let (few, little) = read_at_open(400);
    let (many, much) = read_at_open(4_000);
    assert!(much > 8 * little, "{little} {much}");
    // More segments mean more headers and a longer manifest.
    assert!(many < few + much / 64 && many < much / 8, "opening read {few} of {little} and {many} of {much} bytes");
}

/// Neither an idle keyspace nor records without entries keep log from being released.
#[test]
fn the_length_of_the_log_is_bounded() {
    let options = Options::tiny();
    let bound = 6 * options.segment_bytes.max(options.memtable_bytes as u64);
    let system = Keyspace::SYSTEM;
    let mut idle = Batch::new();
    idle.put_with(system, b"once", &Value::plain(b"and never again")).unwrap();
    let mut delete = Batch::new();
    delete.delete(b"x").unwrap();
    for (what, batch) in [("puts", put(b"k", 200)), ("deletes", delete), ("nothing", Batch::new())] {
        let (_, _, store) = store(2, &options);
        store.write(&idle, &[], Durability::Synced).unwrap();
        let mut most = 0;
        for n in 0..6_000_u32 {
            store.write(&batch, &[], Durability::Written).unwrap();
            if n % 20 == 0 {
                maintain(&store);
                most = most.max(store.log().disk_usage().bytes);
            }
        }
        assert!(most <= bound, "{what}: {most} bytes of log, {bound} are allowed");
        assert!(store.log().stats().segments_recycled > 5, "{what}: {:?}", store.log().stats());
        assert!(store.view().get(system, b"once").unwrap().is_some());
    }
}

fn all(view: &View) -> State {
    let entries = view.scan(Keyspace::USER, KeyRange::all(), false).map(Result::unwrap);
    entries.map(|e| (e.key, Value::decode(&e.envelope).unwrap().data.to_vec())).collect()
}

/// Four writers at full speed with all background threads, while checkpoints are created. Each checkpoint must open
/// and match the log at its LSN.
#[test]
fn a_checkpoint_during_writes_is_the_state_at_its_lsn() {
    let options = Options { retained_log_bytes: 1 << 30, ..Options::tiny() };
    let (fs, env, store) = store(3, &options);
    let _slot = store.log().slot("the judge", Lsn::ZERO);
    let workers = store.start_background().unwrap();
    let checkpoint = || {
        let to = PathBuf::from(format!("{DIR}/checkpoint"));
        let at = store.checkpoint(&to).unwrap().position.lsn;
        let opened = ReadOnly::open(env.clone(), &to, &options).unwrap();
        assert_eq!(opened.position().lsn, at);
        let found = all(&opened.view());
        drop(opened);
        fs.remove_dir_all(&to).unwrap();
        (at, found)
    };
    assert_eq!(checkpoint(), (Lsn::ZERO, State::new()));
    let mut made = Vec::new();
    std::thread::scope(|s| {
        let (pause, pauses) = sync_channel(0);
        for t in 0..4_u8 {
            let store = &store;
            let pause = pause.clone();
            s.spawn(move || {
                for n in 0..1_500_u32 {
                    let durability = [Durability::Written, Durability::Synced, Durability::Buffered][n as usize % 3];
                    let mut batch = Batch::new();
                    // Overwrites, deletes and batches with two keys, on separate and shared keys.
                    batch.put(&[b'k', (n % 40) as u8], &[&[t][..], &n.to_be_bytes()].concat()).unwrap();
                    if n % 7 == 0 {
                        batch.delete(&[b'k', (n % 11) as u8]).unwrap();
                    } else {
                        batch.put(&[b'o', t, (n % 90) as u8], &n.to_be_bytes()).unwrap();
                    }
                    store.write(&batch, &[], durability).unwrap();
                    // Wait for the next checkpoint to begin. On a busy machine, the writers could otherwise finish without one.
                    if n == 750 {
                        pause.send(()).unwrap();
                    }
                }
            });
        }
        drop(pause);
        loop {
            let has_ended = pauses.try_recv() == Err(TryRecvError::Disconnected);
            made.push(checkpoint());
            if has_ended {
                break;
            }
        }
    });
    drop(workers);
    // Compare with the log, record by record. A checkpoint from before the first record is empty.
    made.retain(|(lsn, found)| *lsn > Lsn::ZERO || !found.is_empty());
    made.reverse();
    let checkpoints = made.len();
    let mut state = State::new();
    let mut reader = store.log().reader(Lsn(1)).unwrap();
    while let Some(chunk) = reader.next(Lsn::MAX, 64 << 10).unwrap() {
        for record in chunk.records() {
            let record = record.unwrap();
            apply(&mut state, &record);
            while let Some((lsn, found)) = made.pop_if(|(lsn, _)| *lsn <= record.header.lsn) {
                assert!(lsn == record.header.lsn && found == state, "the checkpoint at LSN {lsn} is another state");
            }
        }
    }
    assert!(made.is_empty() && checkpoints > 2, "{checkpoints} checkpoints, {} above the end", made.len());
}

fn apply(state: &mut State, record: &Record<'_>) {
    use mainstay_engine::batch::{Op, ops};
    for op in ops(record.body) {
        match op.unwrap() {
            Op::Put { key, envelope, .. } => {
                let value = Value::decode(envelope).unwrap().data.to_vec();
                state.insert(key.to_vec(), value);
            }
            Op::Delete { key, .. } => drop(state.remove(key)),
            Op::DeleteRange { .. } => unreachable!("no writer does"),
        }
    }
}

/// Returns the cost of a checkpoint: the number of calls, and the bytes read and written.
fn checkpoint_cost(entries: u32, len: usize) -> (usize, u64, u64, u64) {
    // Ensures that there is a single table.
    let options = Options {
        memtable_bytes: 64 << 20,
        table_bytes: 64 << 20,
        segment_bytes: 4 << 20,
        ..Options::with_memory_limit(256 << 20)
    };
    let (fs, _, store) = store(4, &options);
    for n in 0..entries {
        store.write(&put(&n.to_be_bytes(), len), &[], Durability::Buffered).unwrap();
    }
    flush(&store);
    let calls = fs.io_count();
    let Transferred { read, written } = fs.transferred();
    let made = store.checkpoint(&Path::new(DIR).join("checkpoint")).unwrap();
    let Transferred { read: now_read, written: now_written } = fs.transferred();
    (made.tables.len(), fs.io_count() - calls, now_read - read, now_written - written)
}

#[test]
fn a_checkpoint_links_tables_and_copies_nothing() {
    let small = checkpoint_cost(200, 20);
    let large = checkpoint_cost(4_000, 1_500);
    let (tables, calls, read, written) = large;
    assert_eq!((tables, calls, read), (small.0, small.1, small.2), "the cost depends on what is in the tables");
    // The numbers in the manifest have more digits.
    assert!(tables == 1 && calls < 20 && read == 0 && written < small.3 + 16, "{small:?} {large:?}");
}

/// A reader retains log until it lags too far. Then it is told, its log is released, and the store continues to work.
#[test]
fn a_slot_retains_log_up_to_its_limit() {
    let options = Options::tiny();
    let (_, _, store) = store(5, &options);
    let slot = store.log().slot("stuck", Lsn::ZERO);
    let mut reader = store.log().reader(Lsn(1)).unwrap();
    assert!(reader.next(Lsn::MAX, 1).unwrap().is_none());
    let mut lost_at = None;
    for n in 0..3_000_u32 {
        store.write(&put(&n.to_be_bytes(), 100), &[], Durability::Written).unwrap();
        if n % 20 == 0 {
            maintain(&store);
            let bytes = store.log().disk_usage().bytes;
            assert!(bytes <= options.retained_log_bytes + 6 * options.segment_bytes, "{bytes} bytes at {n}");
            if slot.lost() && lost_at.is_none() {
                lost_at = Some(bytes);
            }
        }
    }
    assert!(lost_at.is_some(), "the slot was never lost");
    assert!(matches!(reader.next(Lsn::MAX, 1), Err(Error::LogGone { .. })));
}

/// Overwrites a few keys until `is_done`, so that only the log grows. Returns the largest size of the log.
fn overwrite_until(store: &Store, is_done: impl Fn() -> bool) -> u64 {
    let mut largest = 0;
    for n in 0..50_000_u32 {
        if is_done() {
            return largest;
        }
        store.write(&put(&(n % 8).to_be_bytes(), 500), &[], Durability::Written).unwrap();
        if n % 4 == 0 {
            maintain(store);
        }
        largest = largest.max(store.log().disk_usage().bytes);
    }
    panic!("the log has grown to {largest} bytes");
}

#[test]
fn a_slot_retains_its_allowance_until_that_ends() {
    let options = Options { history_window_us: 0, ..Options::tiny() };
    let (_, _, store) = store(5, &options);
    let allowance = 8 * options.retained_log_bytes;
    let [kept, ended] = ["kept", "ended"].map(|name| store.log().slot_with_allowance(name, Lsn::ZERO, allowance));
    let plain = store.log().slot("plain", Lsn::ZERO);
    overwrite_until(&store, || store.log().disk_usage().bytes > allowance / 2);
    assert_eq!([kept.lost(), ended.lost(), plain.lost()], [false, false, true]);
    ended.set_allowance(0);
    maintain(&store);
    assert_eq!([kept.lost(), ended.lost()], [false, true]);
    let largest = overwrite_until(&store, || kept.lost());
    assert!((allowance..allowance + 6 * options.segment_bytes).contains(&largest), "{largest}");
}

/// The thread that releases the log also flushes.
#[test]
fn a_long_log_is_released_in_short_steps() {
    let options = Options { history_window_us: 0, ..Options::tiny() };
    let (_, _, store) = store(5, &options);
    let slot = store.log().slot_with_allowance("replica", Lsn::ZERO, u64::MAX);
    overwrite_until(&store, || store.log().disk_usage().bytes > 100 * options.segment_bytes);
    drop(slot);
    let mut before = store.log().disk_usage().bytes;
    while store.maintain_step().unwrap() == Progress::Worked {
        let now = store.log().disk_usage().bytes;
        assert!(before.saturating_sub(now) <= 16 * options.segment_bytes, "from {before} to {now} bytes");
        before = now;
    }
    assert!(before < 16 * options.segment_bytes, "{before}");
}
