//! Memory used by the decoders must be proportional to their input, whatever lengths the input claims. That of scans and
//! compactions must not grow with the number of tables that have large values.
//!
//! An allocator counts the memory, so this test has its own binary.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test fails by panicking and reads real files")]
#![allow(unsafe_code, reason = "an allocator that counts has to be one")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::decoders::{Decoder, all};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::tree::Tree;
use mainstay_engine::value::Value;
use mainstay_engine::{Env, KeyRange, Lsn, Options, Position};

/// Counts the current and the maximum memory of each thread.
struct Counting;

thread_local! {
    static NOW: Cell<isize> = const { Cell::new(0) };
    static MOST: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    // A thread may free memory after its counters are gone.
    let _ = NOW.try_with(|now| {
        now.set(now.get() + bytes);
        let _ = MOST.try_with(|most| most.set(most.get().max(now.get())));
    });
}

// SAFETY: all calls are forwarded to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // Both blocks exist while the data is copied.
        count(size as isize);
        count(-(layout.size() as isize));
        // SAFETY: guaranteed by the caller.
        unsafe { System.realloc(at, layout, size) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Returns the maximum additional memory that `work` used at any time, in bytes.
fn most(work: impl FnOnce()) -> u64 {
    let before = NOW.get();
    MOST.set(before);
    work();
    u64::try_from(MOST.get() - before).unwrap()
}

/// The allowed memory of a decoder: bytes for each byte of input, plus a constant.
fn bound(name: &str) -> (u64, u64) {
    match name {
        // LZ4 can compress data by a factor of 255.
        "table_frame" => (320, 4 << 10),
        // Includes a simulated disk, a cache and the buffers of a log.
        "table_file" => (320, 128 << 10),
        "log_segment" => (64, 128 << 10),
        _ => (64, 4 << 10),
    }
}

/// Variants of the input in which lengths and counts are far too high, or just within their limits.
fn hostile(bytes: &[u8]) -> Vec<Vec<u8>> {
    let words: [&[u8]; 11] = [
        &[0xff; 8],
        &[0xff; 4],
        &[0xff, 0xff, 0xff, 0x7f],
        &[0, 0, 0, 0x40],
        &[0, 0, 0, 1],
        &[0xff; 2],
        &[0, 0x20],
        // Varints.
        &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0x3f],
        &[0xff, 0xff, 0x7f],
    ];
    let mut out = vec![bytes.to_vec()];
    let step = bytes.len().div_ceil(if cfg!(feature = "slow-tests") { 400 } else { 60 }).max(1);
    for word in words {
        for at in (0..bytes.len()).step_by(step) {
            let mut over = bytes.to_vec();
            over.iter_mut().skip(at).zip(word).for_each(|(to, from)| *to = *from);
            out.push(over);
        }
        // Replaces a length of one byte with a longer varint.
        for at in (0..bytes.len()).step_by(4 * step) {
            let mut longer = bytes.to_vec();
            longer.splice(at..at + 1, word.iter().copied());
            out.push(longer);
        }
    }
    out
}

/// Returns the inputs for which the decoder used more memory than allowed, and how much it used.
fn over_bound(decoder: &Decoder, inputs: &[Vec<u8>]) -> (u64, Vec<String>) {
    let (per_byte, any) = bound(decoder.name);
    let mut worst = 0;
    let mut over = Vec::new();
    for bytes in inputs.iter().flat_map(|b| hostile(b)) {
        let had = most(|| {
            (decoder.run)(&bytes);
        });
        worst = worst.max(had);
        if had > per_byte * bytes.len() as u64 + any {
            over.push(format!("{}: {had} bytes for an input of {}: {bytes:02x?}", decoder.name, bytes.len()));
        }
    }
    (worst, over)
}

fn inputs(decoder: &Decoder) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(decoder.name);
    let mut names: Vec<_> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    names.sort();
    // Only a full run tries the whole corpus.
    let step = if std::env::var_os("MAINSTAY_TEST_FULL").is_some() { 1 } else { 20 };
    let files = names.iter().step_by(step).map(|p| std::fs::read(p).unwrap());
    (decoder.seeds)().into_iter().chain(files).filter(|b| b.len() <= 2048).collect()
}

#[test]
fn no_decoder_allocates_for_a_length_that_is_only_claimed() {
    let mut over = Vec::new();
    for decoder in all() {
        let (worst, found) = over_bound(&decoder, &inputs(&decoder));
        println!("{}: {worst} bytes at most", decoder.name);
        over.extend(found.into_iter().next());
    }
    assert!(over.is_empty(), "{}", over.join("\n"));
}

/// Checks the test itself, with decoders that trust a count or retain unneeded data.
#[test]
fn a_decoder_that_trusts_a_length_is_detected() {
    let believes = |bytes: &[u8]| {
        let n = bytes.first_chunk().map_or(0, |b| u32::from_le_bytes(*b));
        let out: Vec<u8> = Vec::with_capacity((n as usize).min(1 << 28));
        out.capacity() > 0
    };
    let input = [vec![3, 0, 0, 0, 1, 2, 3]];
    assert!(!over_bound(&Decoder::new("believes", believes, Vec::new), &input).1.is_empty());
    let checks = |bytes: &[u8]| {
        let n = bytes.first_chunk().map_or(0, |b| u32::from_le_bytes(*b)) as usize;
        let out: Vec<u8> = Vec::with_capacity(n.min(bytes.len()));
        out.capacity() > 0
    };
    assert!(over_bound(&Decoder::new("checks", checks, Vec::new), &input).1.is_empty());
}

const LARGE: usize = 2 << 20;

/// Returns the most memory that this thread has allocated during `work`, in large values.
fn peak_in_values(work: impl FnOnce()) -> usize {
    let before = NOW.get();
    MOST.set(before);
    work();
    (MOST.get() - before) as usize / LARGE
}

#[test]
fn scans_and_compactions_hold_few_large_values_and_a_paused_scan_none() {
    let dir = tempfile::tempdir().unwrap();
    let rng = SeededRng::new(1);
    let options = Options { memtable_bytes: 64 << 20, memory_limit: 1 << 20, merge_threads: 1, ..Options::default() };
    let tree = Tree::create(Env::real(), dir.path(), &options, Position::default()).unwrap();
    let noise: Vec<u8> = (0..LARGE / 4).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let zeros = vec![0; LARGE];
    let mut states = vec![BTreeMap::new()];
    // Key 30 has enough versions for scans to seek. The other keys are in 20 tables that overlap, and in the memtable.
    for (n, key) in [30; 20].into_iter().chain((0..21).flat_map(|n| [n, 40 + n, 70 + n % 5])).enumerate() {
        let value = match key {
            70.. => &noise[n..][..[10, 50_000][n % 2]],
            40..50 => &zeros,
            _ => &noise[n..][..LARGE],
        };
        let next = Position { lsn: Lsn(n as u64 + 1), ts: mainstay_engine::CommitTs(n as u64 + 1), ..tree.applied() };
        tree.apply_batch(next, Batch::new().put(&[key], value).unwrap()).unwrap();
        states.push(states[n].clone().into_iter().chain([(key, value)]).collect());
        (key >= 70 && n < 80).then(|| tree.flush_all().unwrap());
    }
    let scan = |lsn: usize, reverse: bool, pauses: bool| {
        let mut expected = states[lsn].iter();
        let mut scan = tree.view_at(Lsn(lsn as u64)).unwrap().scan(Keyspace::USER, KeyRange::all(), reverse);
        let before = NOW.get();
        while let Some(found) = scan.next_entry().unwrap() {
            let (key, value) = if reverse { expected.next_back() } else { expected.next() }.unwrap();
            assert!(found.key == [*key] && Value::decode(found.envelope).unwrap().data == *value, "{key} at {lsn}");
            if pauses {
                scan.pause();
                assert!(NOW.get() - before < LARGE as isize, "{} bytes in a pause", NOW.get() - before);
            }
        }
        assert_eq!(expected.len(), 0);
    };
    let check_scans = || {
        for lsn in [10, 50, states.len() - 1] {
            for (reverse, pauses) in [(false, false), (false, true), (true, false), (true, true)] {
                let values = peak_in_values(|| scan(lsn, reverse, pauses));
                assert!(values <= 3, "{values} values at LSN {lsn}, reverse: {reverse}");
            }
        }
    };
    check_scans();
    tree.flush_all().unwrap();
    let values = peak_in_values(|| _ = tree.compact_all().unwrap());
    assert!(values <= 12, "{values} values in a compaction");
    check_scans();
}
