//! Stores that are built from replayed records.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::error::{Error, Result};
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_engine::log::Chunk;
use mainstay_engine::restore::{Builder, Junction};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::Entry;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, KeyRange, Lsn, Options, Position, TimelineId};

use crate::world::DIR;

const IDENTITY: Identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
const SEED: u64 = 24;

fn disk(seed: u64) -> (Arc<SimFs>, Env) {
    let fs = SimFs::new(seed);
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), seed);
    (fs, env)
}

fn content(store: &Store) -> Vec<Entry> {
    store.view().scan(Keyspace::USER, KeyRange::all(), false).collect::<Result<_>>().unwrap()
}

/// Writes many memtables of random records. Returns them, and the data that results.
fn history() -> (Vec<Chunk>, Vec<Entry>, Position) {
    let (_, env) = disk(SEED);
    let store = Store::create(env, Path::new(DIR), &Options::tiny(), IDENTITY).unwrap();
    let rng = SeededRng::new(SEED);
    let key = |n: u64| format!("{n:03}").into_bytes();
    for _ in 0..600 {
        let mut batch = Batch::new();
        let n = rng.below(300);
        match rng.below(20) {
            0 => batch.delete_range(&key(n), &key(n + 10)),
            1..4 => batch.delete(&key(n)),
            _ => batch.put(&key(n), &vec![b'v'; rng.below(300) as usize]),
        }
        .unwrap();
        store.append(Epoch(0), &batch, &[]).unwrap();
    }
    let mut reader = store.log().reader(Lsn(1)).unwrap();
    let chunks = std::iter::from_fn(|| reader.next(Lsn::MAX, 4 << 10).unwrap()).collect();
    store.log().sync_to(store.log().last().lsn).unwrap();
    store.set_committed(Lsn::MAX);
    store.apply_committed().unwrap();
    (chunks, content(&store), store.log().last())
}

fn replay(env: &Env, chunks: &[Chunk]) -> Result<Builder> {
    let mut builder = Builder::create(env.clone(), Path::new(DIR), &Options::tiny(), None)?;
    for record in chunks.iter().flat_map(Chunk::records) {
        builder.replay(&record?)?;
    }
    Ok(builder)
}

#[test]
fn a_replay_writes_no_log_and_its_result_equals_the_source() {
    let (chunks, expected, last) = history();
    let (fs, env) = disk(SEED);
    let builder = replay(&env, &chunks).unwrap();
    assert_eq!(builder.position(), last);
    assert!(!fs.exists(&Path::new(DIR).join("log")).unwrap(), "the replay wrote a log");
    let Junction { last: landed, first } = builder.finish(IDENTITY, TimelineId(3), Epoch(4), Lsn::ZERO).unwrap();
    assert_eq!(landed, last);
    let store = Store::open_embedded(env, Path::new(DIR), &Options::tiny()).unwrap();
    assert!(content(&store) == expected, "seed {SEED}");
    assert_eq!(store.tree().timeline().map(|t| (t.timeline, t.fork)), Some((IDENTITY.timeline, last.lsn)));
    // The first record of the timeline is for the archive and for other nodes.
    assert_eq!((store.log().start(), store.log().last()), (last, first));
    let mut batch = Batch::new();
    batch.put(b"next", b"value").unwrap();
    let next = store.write(&batch, &[], Durability::Synced).unwrap();
    assert_eq!(next.position.lsn, first.lsn.next());
}

#[test]
fn an_interrupted_replay_leaves_no_store() {
    let (chunks, expected, _) = history();
    for class in [OpClass::Write, OpClass::SyncData, OpClass::SyncDir, OpClass::Name] {
        let mut failed = 0;
        for nth in (1..).step_by(5) {
            let (fs, env) = disk(nth);
            fs.fail_nth(class, nth, FaultKind::Eio);
            let built = replay(&env, &chunks).and_then(|b| b.finish(IDENTITY, TimelineId(3), Epoch(4), Lsn::ZERO));
            if fs.class_count(class) < nth {
                built.unwrap();
                break;
            }
            failed += 1;
            fs.clear_faults();
            fs.crash_losing_unsynced();
            let what = format!("seed {SEED}, {class:?} {nth}: {built:?}");
            match Store::open_embedded(env, Path::new(DIR), &Options::tiny()) {
                Ok(store) => assert!(content(&store) == expected, "{what}"),
                Err(e) => assert!(matches!(e, Error::Directory { .. }) && built.is_err(), "{what}, then {e}"),
            }
        }
        assert!(failed > 0, "{class:?} was never needed");
    }
}
