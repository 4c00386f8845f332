//! Tests of the compaction rate, in simulated time.

use std::path::Path;

use super::*;
use crate::batch::Batch;
use crate::clock::{Clock, SimClock};
use crate::env::Env;
use crate::fs::sim::SimFs;
use crate::limits::Options;
use crate::lsn::{ClusterId, CommitTs, TimelineId};
use crate::rng::{Rng, SeededRng};
use crate::store::{Durability, Identity};

const RATE: u64 = 16 << 10;

/// Options with which one [`flush_some`] fills one memtable.
fn one_flush_at_a_time() -> Options {
    Options { memtable_bytes: 16 << 10, memory_limit: 1 << 20, ..Options::tiny() }
}

fn store(options: &Options) -> (Arc<Store>, Arc<SimClock>) {
    let fs = SimFs::new(1);
    fs.prepare_dir(Path::new("/data")).unwrap();
    let clock = SimClock::new(CommitTs(1_000_000));
    let (env, _) = Env::sim(fs, Arc::clone(&clock), 1);
    let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
    (Arc::new(Store::create(env, Path::new("/data"), options, identity).unwrap()), clock)
}

/// Adds a table to level 0, with random keys out of 400.
fn flush_some(store: &Store, rng: &SeededRng) {
    for _ in 0..30 {
        let mut batch = Batch::new();
        batch.put(&rng.below(400).to_be_bytes(), &[rng.next_u64() as u8; 80]).unwrap();
        store.write(&batch, &[], Durability::Written).unwrap();
    }
    store.tree.flush_all().unwrap();
}

#[test]
fn merges_respect_their_rate_and_flushes_are_not_limited() {
    let options = Options { compaction_bytes_per_second: RATE, ..one_flush_at_a_time() };
    let (store, clock) = store(&options);
    let rng = SeededRng::new(1);
    let mut worker = CompactionThread::new(&store);
    let mut helper = MergeHelper { store: Arc::clone(&store) };
    // Start and size of each step that merged something.
    let mut merged = Vec::new();
    let mut waited = 0;
    let mut helped = 0;
    for round in 1..=80 {
        flush_some(&store, &rng);
        assert_eq!(store.tree.flushes(), round, "a flush waits for nobody");
        assert_eq!(store.tree.slow(), None, "round {round}: writers wait, so that the rate does not count");
        loop {
            let now = clock.monotonic();
            let before = store.tree.merged_bytes();
            let progress = worker.step();
            let bytes = store.tree.merged_bytes() - before;
            if bytes > 0 {
                merged.push((now, bytes));
            }
            if store.tree.has_part_waiting() {
                helped += 1;
                assert_eq!(helper.step(), Progress::Idle, "with a rate there is no help");
                assert_eq!(store.tree.merged_bytes(), before + bytes);
            }
            match progress {
                Progress::Sleep(pause) if now < worker.not_before => {
                    assert_eq!((pause, bytes), (worker.not_before - now, 0));
                    waited += 1;
                    // Waking the thread early has no effect.
                    clock.advance(pause / 2);
                    assert!(matches!(worker.step(), Progress::Sleep(p) if p == pause - pause / 2));
                    clock.advance(pause - pause / 2);
                }
                Progress::Sleep(_) => break,
                _ => {}
            }
        }
    }
    let all: u64 = merged.iter().map(|(_, bytes)| bytes).sum();
    assert!(
        merged.len() > 30 && waited > 30 && helped > 0 && all > 100 << 10,
        "too little: {waited}, {helped}, {merged:?}"
    );
    for step in merged.windows(2) {
        let time = step[1].0 - step[0].0;
        let least = Duration::from_secs_f64(step[0].1 as f64 / RATE as f64);
        assert!(time >= least, "{} bytes had {time:?}", step[0].1);
    }
    // No simulated time passes otherwise, so the average must match the configured rate.
    let first = merged[0];
    let last = merged[merged.len() - 1];
    let took = (last.0 - first.0).as_secs_f64();
    let least = (all - last.1) as f64 / RATE as f64;
    assert!(took < least * 1.01, "{all} bytes in {took} s, by the rate {least} s");
}

#[test]
fn the_rate_is_ignored_while_writers_are_delayed() {
    let options = Options { compaction_bytes_per_second: 1, ..one_flush_at_a_time() };
    let (store, clock) = store(&options);
    let rng = SeededRng::new(2);
    let mut worker = CompactionThread::new(&store);
    for _ in 0..12 {
        flush_some(&store, &rng);
    }
    let mut steps = 0;
    while store.tree.slow().is_some() {
        assert_eq!(worker.step(), Progress::Worked);
        steps += 1;
    }
    assert!(steps > 1, "one step was enough: this tests nothing");
    (0..4).for_each(|_| flush_some(&store, &rng));
    assert_eq!(store.tree.slow(), None);
    // The first step runs at once, and its bytes take hours at this rate.
    assert_eq!(worker.step(), Progress::Worked);
    assert!(matches!(worker.step(), Progress::Sleep(p) if p > Duration::from_secs(1000)));
    // Flush until writers are delayed again.
    for _ in 0..12 {
        flush_some(&store, &rng);
    }
    assert_eq!((worker.step(), clock.monotonic()), (Progress::Worked, Duration::ZERO));
}
