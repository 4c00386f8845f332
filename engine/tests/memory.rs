//! Compares the memory limit with the memory that the operating system reports for this process, which is why the
//! test has its own binary.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and asks the real system"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, Env, KeyRange, Options, TimelineId};

const LIMIT: u64 = 64 << 20;
/// Allowance for code, threads and allocator overhead.
const BESIDE: u64 = 64 << 20;
const ARENAS: &str = "MALLOC_ARENA_MAX";
const KEYS: u64 = 300_000;
/// Number of writes of each thread, enough for many flushes and merges.
const WRITES: u64 = 200_000;

/// The maximum memory of this process so far, in bytes.
fn peak() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

fn key(n: u64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    key
}

fn batch(at: u64, rng: &SeededRng) -> Batch {
    let mut value = [0_u8; 300];
    value[..8].copy_from_slice(&rng.next_u64().to_le_bytes());
    value[100..108].copy_from_slice(&rng.next_u64().to_le_bytes());
    let mut batch = Batch::new();
    batch.put(&key(at), &value).unwrap();
    batch
}

/// Restarts the test with a single allocator arena. By default, glibc creates one per thread and keeps freed memory
/// there, up to twice the limit in total.
fn again_with_one_arena() {
    let mut again = std::process::Command::new(std::env::current_exe().unwrap());
    let status = again.args(std::env::args_os().skip(1)).env(ARENAS, "1").status().unwrap();
    assert!(status.success(), "with one arena: {status}");
}

/// Maximum values of the store's own statistics.
#[derive(Default)]
struct Most {
    all: AtomicU64,
    buffers: AtomicU64,
}

impl Most {
    fn look(&self, store: &Store) {
        let stats = store.stats();
        self.all.fetch_max(stats.memory_bytes(), Ordering::Relaxed);
        self.buffers.fetch_max(stats.log.buffer_bytes, Ordering::Relaxed);
    }
}

/// Writes all keys, then overwrites random ones, with a read after every other write.
fn fill_and_overwrite(store: &Store, rng: &SeededRng, most: &Most) {
    for n in 0..2 * KEYS {
        let at = if n < KEYS { n } else { rng.next_u64() % KEYS };
        store.write(&batch(at, rng), &[], Durability::Buffered).unwrap();
        if n % 2 == 0 {
            let at = rng.next_u64() % n.clamp(1, KEYS);
            assert!(store.get(Keyspace::USER, &key(at)).unwrap().is_some());
        }
        if n % 1_000 == 0 {
            most.look(store);
        }
    }
}

/// Overwrites random keys. Some writes are synced.
fn overwrite(store: &Store, rng: &SeededRng, most: &Most) {
    for n in 0..WRITES {
        let durability = if n % 500 == 0 { Durability::Synced } else { Durability::Written };
        store.write(&batch(rng.below(KEYS), rng), &[], durability).unwrap();
        if n % 1_000 == 0 {
            most.look(store);
        }
    }
}

/// Scans long and short ranges in both directions. Returns the number of entries read.
fn scan(store: &Store, rng: &SeededRng, over: &AtomicBool) -> u64 {
    let mut seen = 0;
    while !over.load(Ordering::Relaxed) {
        let from = rng.next_u64().to_be_bytes();
        let reverse = rng.below(2) == 0;
        let (start, end): (&[u8], &[u8]) = if reverse { (b"", &from) } else { (&from, b"") };
        let mut scan = store.view().scan(Keyspace::USER, KeyRange::decode(start, end), reverse);
        for _ in 0..[100, 20_000][rng.below(2) as usize] {
            let Some(entry) = scan.next_entry().unwrap() else { break };
            assert!(entry.key.len() == 16 && entry.envelope.len() >= 300);
            seen += 1;
        }
    }
    seen
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "needs the feature slow-tests")]
fn a_busy_store_respects_its_memory_limit() {
    if std::env::var_os(ARENAS).is_none() {
        return again_with_one_arena();
    }
    let seed = 7;
    println!("seed {seed}");
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
    let options = Options::with_memory_limit(LIMIT);
    let store = Arc::new(Store::create(Env::real(), dir.path(), &options, identity).unwrap());
    let workers = store.start_background().unwrap();
    let most = Most::default();
    let over = AtomicBool::new(false);
    fill_and_overwrite(&store, &SeededRng::new(seed), &most);
    let alone = most.all.load(Ordering::Relaxed);
    let peak_alone = peak();
    let scanned = std::thread::scope(|s| {
        let store = &store;
        let most = &most;
        let over = &over;
        let writers: Vec<_> =
            (1..=2).map(|n| s.spawn(move || overwrite(store, &SeededRng::new(seed + n), most))).collect();
        let scans: Vec<_> = (3..=4).map(|n| s.spawn(move || scan(store, &SeededRng::new(seed + n), over))).collect();
        s.spawn(move || {
            let rng = SeededRng::new(seed + 5);
            while !over.load(Ordering::Relaxed) {
                assert!(store.get(Keyspace::USER, &key(rng.below(KEYS))).unwrap().is_some());
            }
        });
        let ended: Vec<_> = writers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        over.store(true, Ordering::Relaxed);
        ended.into_iter().for_each(|e| e.unwrap());
        scans.into_iter().map(|s| s.join().unwrap()).sum::<u64>()
    });
    let stats = store.stats();
    let [all, buffers] = [&most.all, &most.buffers].map(|m| m.load(Ordering::Relaxed));
    let mib = [all, alone, buffers].map(|b| b as f64 / f64::from(1 << 20));
    println!("MiB accounted for at most, with one thread, of these buffers: {mib:.1?}; {scanned} scanned");
    assert!(stats.tree.flushes > 10 && stats.tree.compactions > 0, "too little happened: {stats:?}");
    assert!(scanned > 10_000 && buffers > 16 << 10, "too little happened: {stats:?}");
    assert!(alone > LIMIT / 2, "{alone} bytes: this tests nothing");
    assert!(all < LIMIT + LIMIT / 10, "{all} bytes accounted for, the limit is {LIMIT}: {stats:?}");
    let peak = peak();
    let mib = f64::from(1 << 20);
    println!("{:.0} MiB resident at most, {:.0} with one thread", peak as f64 / mib, peak_alone as f64 / mib);
    assert!(peak < LIMIT + BESIDE, "{peak} bytes resident, the limit is {LIMIT}: {stats:?}");
    drop(workers);
}
