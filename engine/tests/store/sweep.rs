//! Flips single bits in every structure of every kind of file. Each flip must be reported with file and offset, or be
//! in bytes that are never read.
//!
//! [`Kind`] lists the kinds of files. The test fails if the scenario creates an unknown kind of file, or does not
//! cover a kind or a structure of [`FLIPPED`].

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::fs::sim::{FaultKind, SimFs};
use mainstay_engine::fs::{File, Fs, LockGuard, OpenMode};
use mainstay_engine::inspect::{self, Known, LogFile, RecordFile, SegmentReader, TableView};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Error, KeyRange, Lsn, Options, TimelineId};

use super::reads::read;
use super::world::State;

const SEED: u64 = 20_260;
const DATA: &str = "/data";
const CHECKPOINT: &str = "/checkpoint";
const IDENTITY: Identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
/// Offset of the first frame in a segment. The header takes up [`HEADER`] bytes.
const FRAMES_AT: u64 = 4096;
const HEADER: u64 = 88;
/// Length of a frame header.
const FRAME: u64 = 24;

/// The kinds of files. A new one must be added to [`structures`] and [`check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Identity,
    Evidence,
    Segment,
    CutIntent,
    CutTail,
    Table,
    Manifest,
    Current,
    /// An empty file that is only locked.
    Lock,
    /// A released segment kept for reuse. Its old frames have another salt.
    Spare,
    /// A file that is replaced or renamed before it is read.
    Temporary,
}

const SWEPT: [Kind; 8] = [
    Kind::Identity,
    Kind::Evidence,
    Kind::Segment,
    Kind::CutIntent,
    Kind::CutTail,
    Kind::Table,
    Kind::Manifest,
    Kind::Current,
];

/// Parts of the names of structures that must be covered.
const FLIPPED: [&str; 16] = [
    "Batch record",
    "EpochStart record",
    "mark",
    "Flush table: block",
    "Compaction table: block",
    "History table: block",
    "table: ranges",
    "table: times",
    "table: filter",
    "table: index",
    "edit: state",
    "edit: flush",
    "edit: merge",
    "edit: move",
    "edit: forget",
    "epoch",
];

fn kind(path: &Path) -> Option<Kind> {
    let name = path.file_name()?.to_str()?;
    let folder = path.parent()?.file_name()?.to_str()?;
    Some(match (folder, name.rsplit_once('.').map_or(name, |(_, ending)| ending)) {
        ("data", "IDENTITY") => Kind::Identity,
        ("data", "EVIDENCE") => Kind::Evidence,
        // Both files are empty.
        ("data", "LOCK" | "CREATING") => Kind::Lock,
        ("log", "log") => Kind::Segment,
        ("log", "spare") => Kind::Spare,
        ("log", "cut") => Kind::CutIntent,
        ("diverged", "records") => Kind::CutTail,
        ("tables", "table") => Kind::Table,
        ("manifest", "manifest") => Kind::Manifest,
        ("manifest", "CURRENT") => Kind::Current,
        (_, "tmp") => Kind::Temporary,
        _ => return None,
    })
}

/// Records the name of every file created, including files deleted later.
#[derive(Debug)]
struct Recording {
    disk: Arc<SimFs>,
    names: Mutex<BTreeSet<PathBuf>>,
}

impl Recording {
    fn note(&self, path: &Path) {
        self.names.lock().unwrap().insert(path.to_owned());
    }
}

impl Fs for Recording {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        if mode == OpenMode::CreateNew {
            self.note(path);
        }
        self.disk.open(path, mode)
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.note(to);
        self.disk.rename(from, to)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.note(to);
        self.disk.hard_link(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        self.note(path);
        self.disk.lock(path)
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }
}

struct Made {
    disk: Arc<SimFs>,
    fs: Arc<dyn Fs>,
    env: Env,
    /// The content of the store.
    state: State,
    names: BTreeSet<PathBuf>,
}

fn options() -> Options {
    Options { segment_bytes: 8 << 10, ..Options::tiny() }
}

fn put(store: &Store, range: Range<u64>) {
    for n in range {
        let mut batch = Batch::new();
        batch.put(format!("key-{:03}", n % 24).as_bytes(), format!("value {n}").repeat(6).as_bytes()).unwrap();
        if n % 7 == 0 {
            batch.delete(format!("key-{:03}", (n + 5) % 24).as_bytes()).unwrap();
        }
        store.write(&batch, &[], Durability::Synced).unwrap();
    }
}

/// Makes every kind of manifest edit.
fn edit_manifest(store: &Store, clock: &SimClock) {
    store.tree().flush_all().unwrap();
    store.tree().compact_all().unwrap();
    for round in 0..3 {
        // What was superseded before is now older than the history window.
        clock.advance(Duration::from_millis(2));
        // No other table overlaps this key, so its table is moved down without a merge.
        let mut batch = Batch::new();
        batch.put(format!("zz-{round}").as_bytes(), b"beside").unwrap();
        store.write(&batch, &[], Durability::Synced).unwrap();
        store.tree().flush_all().unwrap();
        for half in 0..2 {
            let from = 180 + 8 * round + 4 * half;
            put(store, from..from + 4);
            store.tree().flush_all().unwrap();
            while store.maintain_step().unwrap() == Progress::Worked {}
        }
    }
}

/// Creates a store with all kinds of files, and a checkpoint. With `crash_in_cut`, the process ends at that I/O call
/// of its truncation; otherwise the store is closed.
fn make(crash_in_cut: Option<u64>) -> Made {
    let disk = SimFs::new(SEED);
    disk.prepare_dir(Path::new(DATA)).unwrap();
    let clock = SimClock::new(CommitTs(1_000_000));
    let (env, _) = Env::sim(Arc::clone(&disk), Arc::clone(&clock), SEED);
    let recording = Arc::new(Recording { disk: Arc::clone(&disk), names: Mutex::default() });
    let env = Env { fs: Arc::clone(&recording) as Arc<dyn Fs>, ..env };
    let store = Store::create(env.clone(), Path::new(DATA), &options(), IDENTITY).unwrap();
    let slot = store.log().slot("kept", Lsn::ZERO);
    let settle = || while store.maintain_step().unwrap() == Progress::Worked {};
    for round in 0..4 {
        put(&store, round * 40..round * 40 + 40);
        store.tree().flush_all().unwrap();
        settle();
    }
    let first = store.append_epoch_start(Epoch(2)).unwrap();
    store.log().sync_to(first.lsn).unwrap();
    let mut batch = Batch::new();
    batch.delete_range(b"key-003", b"key-006").unwrap();
    batch.put_expiring(b"short", b"lived", CommitTs(u64::MAX / 2)).unwrap();
    store.write(&batch, &[], Durability::Synced).unwrap();
    put(&store, 160..170);
    store.tree().flush_all().unwrap();
    slot.advance(Lsn(110));
    settle();
    store.checkpoint(Path::new(CHECKPOINT)).unwrap();
    put(&store, 170..180);
    edit_manifest(&store, &clock);
    let state = read(&store.view()).unwrap();
    let committed = store.committed().get();
    for n in 0..3u8 {
        let mut batch = Batch::new();
        batch.put(&[n], b"never committed").unwrap();
        store.append(store.log().last().epoch, &batch, &[]).unwrap();
    }
    store.log().sync_to(store.log().last().lsn).unwrap();
    if let Some(k) = crash_in_cut {
        disk.fail_at_io(disk.io_count() + k, FaultKind::CrashAfter);
        let _ = store.truncate_above(committed);
        drop((slot, store));
        disk.clear_faults();
        disk.kill();
    } else {
        store.truncate_above(committed).unwrap();
        settle();
        store.close().unwrap();
        drop((slot, store));
    }
    let names = recording.names.lock().unwrap().clone();
    Made { fs: Arc::clone(&disk) as Arc<dyn Fs>, disk, env, state, names }
}

/// Creates a store like `make`, but ends the process while a truncation intent is on disk.
fn make_cutting() -> Made {
    let made = (1..200).map(|k| make(Some(k)));
    let truncating = |m: &Made| m.disk.files().iter().any(|f| kind(f) == Some(Kind::CutIntent));
    made.into_iter().find(truncating).expect("a cut writes its intent down")
}

/// The expected effect of a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// It is reported with this offset.
    Named(u64),
    /// The bytes are never read, for this reason.
    Harmless(&'static str),
}

#[derive(Debug)]
struct Structure {
    name: String,
    bytes: Range<u64>,
    fate: Fate,
}

fn named(name: impl Into<String>, bytes: Range<u64>) -> Structure {
    Structure { name: name.into(), fate: Fate::Named(bytes.start), bytes }
}

fn harmless(name: &str, bytes: Range<u64>, why: &'static str) -> Structure {
    Structure { name: name.to_owned(), bytes, fate: Fate::Harmless(why) }
}

/// All structures of a file, which cover it completely.
fn structures(fs: &Arc<dyn Fs>, path: &Path, kind: Kind) -> Vec<Structure> {
    let len = fs.open(path, OpenMode::Read).unwrap().len().unwrap();
    match kind {
        Kind::Identity | Kind::Evidence | Kind::CutIntent | Kind::Current => vec![named("all", 0..len)],
        Kind::Segment => segment(fs, path, len),
        Kind::CutTail => {
            let mut records = RecordFile::open(&**fs, path).unwrap();
            let mut out = Vec::new();
            let mut from = 0;
            while records.next().unwrap().is_some() {
                out.push(named("record", from..records.offset()));
                from = records.offset();
            }
            out
        }
        Kind::Table => {
            let table = TableView::open(fs, path).unwrap();
            let blocks = table.blocks().unwrap().map(Result::unwrap);
            let properties = table.properties();
            let of = |part: &str| format!("{:?} table: {part}", properties.origin);
            let mut out: Vec<_> =
                blocks.map(|b| named(of(&format!("block {}", b.number)), b.offset..b.offset + b.bytes)).collect();
            let sections = properties.sections.iter().filter(|s| s.name != "data" && s.bytes > 0);
            out.extend(sections.map(|s| named(of(s.name), s.offset..s.offset + s.bytes)));
            out
        }
        Kind::Manifest => {
            let mut out = vec![named("header", 0..24)];
            let see = |e: inspect::ManifestEdit| out.push(named(edit(&e), e.offset..e.offset + e.bytes));
            let view = inspect::read_manifest(fs, path, see).unwrap();
            assert!(view.finding.is_none() && view.torn.is_none(), "{view:?}");
            out
        }
        Kind::Lock | Kind::Spare | Kind::Temporary => panic!("{kind:?} is not swept"),
    }
}

fn edit(e: &inspect::ManifestEdit) -> String {
    let moved = e.added.iter().all(|t| e.removed.contains(&t.file.id));
    let does = match (e.offset, e.flushed.is_some(), e.added.is_empty()) {
        (24, ..) => "state",
        (_, true, _) => "flush",
        (_, false, true) => "forget",
        (_, false, false) if moved => "move",
        _ => "merge",
    };
    let epoch = if e.epochs.is_empty() { "" } else { ", epoch" };
    format!("edit: {does}{epoch}")
}

fn segment(fs: &Arc<dyn Fs>, path: &Path, len: u64) -> Vec<Structure> {
    let file = LogFile::read(&**fs, path).unwrap();
    let Some(header) = file.header() else {
        return vec![harmless(
            "blank",
            0..len,
            "a segment made ahead: it is no part of the log before it has a header",
        )];
    };
    let mut out = vec![
        named("header", 0..HEADER),
        harmless("rest of the header's block", HEADER..FRAMES_AT, "nothing is kept there"),
    ];
    let mut frames = SegmentReader::open(&**fs, path, &header).unwrap();
    while let Some(f) = frames.next().unwrap() {
        let record = f.record.map_or(0, |r| r.bytes.len() as u64);
        let start = f.offset;
        let end = f.offset + FRAME + record;
        let name = f.record.as_ref().map_or("mark".to_owned(), |r| format!("frame with a {:?} record", r.header.kind));
        out.push(named(name, start..end));
        out.push(harmless("padding of a frame", end..f.offset + f.bytes, "it only fills up to eight bytes"));
    }
    let tail = "behind the last frame: a frame there would need a checksum and the segment's salt";
    out.push(harmless("zeros", frames.offset()..len, tail));
    out
}

/// Checks a file. Returns the file and offset of each finding.
fn check(made: &Made, path: &Path, kind: Kind) -> Vec<(PathBuf, u64)> {
    let fs = &made.fs;
    let root = if path.starts_with(CHECKPOINT) { CHECKPOINT } else { DATA };
    let dir = Path::new(root);
    let found = match kind {
        Kind::Identity | Kind::Evidence => inspect::state_files(fs, dir).unwrap().findings,
        Kind::Segment | Kind::CutIntent | Kind::CutTail => {
            let log = inspect::check_log(&**fs, dir, known(made)).unwrap();
            let mut found = log.findings;
            // Data after the end of the log is reported too, although it cannot be lost.
            found.extend(log.unfinished.filter(|u| u.offset > FRAMES_AT).map(|u| inspect::Finding {
                path: u.path,
                offset: u.offset,
                lsn: None,
                what: "unfinished".into(),
            }));
            found
        }
        Kind::Table => inspect::check_table(fs, path, None).unwrap().findings,
        Kind::Manifest | Kind::Current => {
            let checked = inspect::check_manifest(fs, dir).unwrap();
            let mut found = checked.findings;
            let torn = |offset| inspect::Finding { path: path.to_owned(), offset, lsn: None, what: "torn".into() };
            found.extend(checked.torn.map(torn));
            found
        }
        Kind::Lock | Kind::Spare | Kind::Temporary => panic!("{kind:?} is not swept"),
    };
    found.into_iter().map(|f| (f.path, f.offset)).collect()
}

fn known(made: &Made) -> Known {
    let dir = Path::new(DATA);
    let evidence = inspect::state_files(&made.fs, dir).unwrap().evidence;
    let base = inspect::read_state(&made.fs, dir).unwrap().state.flushed;
    Known { durable: evidence.map_or(Lsn::ZERO, |known| known.durable), base: Some(base) }
}

/// Whether damage in `path` may be reported for the file `said`. Damage in `CURRENT` shows as a missing manifest.
fn speaks_for(kind: Kind, path: &Path, said: &Path) -> bool {
    path == said || (kind == Kind::Current && said.parent() == path.parent())
}

/// The offsets to flip: all in a small structure; in a large one both ends and random ones.
fn places(bytes: &Range<u64>, rng: &SeededRng, most: u64) -> Vec<u64> {
    let len = bytes.end - bytes.start;
    if len <= most {
        return bytes.clone().collect();
    }
    let ends = (0..most / 4).flat_map(|n| [bytes.start + n, bytes.end - 1 - n]);
    ends.chain((0..most / 2).map(|_| bytes.start + rng.below(len))).collect()
}

/// Flips bits in a file. Returns unexpected results.
fn sweep_file(made: &Made, path: &Path, kind: Kind, rng: &SeededRng, flipped: &mut BTreeSet<String>) -> Vec<String> {
    let mut wrong = Vec::new();
    let before = check(made, path, kind);
    assert!(before.is_empty(), "{} before any flip: {before:?}", path.display());
    for s in structures(&made.fs, path, kind).into_iter().filter(|s| !s.bytes.is_empty()) {
        for offset in places(&s.bytes, rng, crate::rounds(12, 40)) {
            let bit = (offset % 8) as u8;
            made.disk.flip_bit(path, offset, bit).unwrap();
            let found = check(made, path, kind);
            made.disk.flip_bit(path, offset, bit).unwrap();
            flipped.insert(s.name.clone());
            let good = match s.fate {
                Fate::Named(at) => {
                    found.iter().any(|(p, o)| speaks_for(kind, path, p) && (*o == at || kind == Kind::Current))
                }
                // After the end of the log, a flipped bit looks like an incomplete write.
                Fate::Harmless(_) => {
                    found.is_empty() || (s.name == "zeros" && found == [(path.to_owned(), s.bytes.start)])
                }
            };
            if !good {
                let file = path.display();
                let name = &s.name;
                let fate = s.fate;
                wrong.push(format!("{file}: byte {offset} bit {bit} of {name} ({fate:?}): found {found:?}"));
            }
        }
    }
    wrong
}

fn sweep() -> Vec<String> {
    let rng = SeededRng::new(SEED);
    let mut wrong = Vec::new();
    let mut swept = BTreeSet::new();
    let mut flipped = BTreeSet::new();
    for (made, only) in [(make(None), None), (make_cutting(), Some(Kind::CutIntent))] {
        for path in made.names.iter().chain(&made.disk.files()) {
            if kind(path).is_none() {
                wrong.push(format!("{}: a file of a kind that no sweep knows", path.display()));
            }
        }
        for path in made.disk.files() {
            let Some(kind) = kind(&path).filter(|k| SWEPT.contains(k) && only.is_none_or(|o| o == *k)) else {
                continue;
            };
            swept.insert(kind);
            wrong.extend(sweep_file(&made, &path, kind, &rng, &mut flipped));
        }
    }
    if swept != BTreeSet::from(SWEPT) {
        wrong.push(format!("swept only {swept:?}"));
    }
    for part in FLIPPED.iter().filter(|part| !flipped.iter().any(|name| name.contains(*part))) {
        wrong.push(format!("nothing was flipped in any {part:?}, only in {flipped:?}"));
    }
    wrong
}

#[test]
fn a_flipped_bit_in_any_file_is_reported_or_harmless() {
    let wrong = sweep();
    assert!(wrong.is_empty(), "seed {SEED}: {} flips:\n{}", wrong.len(), wrong.join("\n"));
}

/// Checks the test itself: without checksums, it must fail.
#[test]
fn without_checksums_the_sweep_fails() {
    let _bug = plant(Bug::IgnoreChecksum);
    assert!(!sweep().is_empty());
}

#[test]
fn an_unknown_kind_of_file_is_detected() {
    for path in ["/data/NOVEL", "/data/log/0000000000000001.index", "/data/tables/1.filter", "/data/extra/x.table"] {
        assert_eq!(kind(Path::new(path)), None, "{path}");
    }
}

/// Opening a store with a flipped bit either fails and names a file, or succeeds with every acknowledged write, or
/// the reads that need the damaged data fail. The offline check of the log must agree with recovery.
#[test]
fn a_store_with_a_flipped_bit_refuses_to_open_or_reads_correctly() {
    let rng = SeededRng::new(SEED);
    let first = make(None);
    let mut flips = Vec::new();
    for path in first.disk.files().into_iter().filter(|p| p.starts_with(DATA)) {
        let Some(kind) = kind(&path).filter(|k| SWEPT.contains(k)) else { continue };
        let all = structures(&first.fs, &path, kind);
        let few = all.len().div_ceil(12);
        for s in all.into_iter().step_by(few).filter(|s| !s.bytes.is_empty()) {
            flips.push((path.clone(), kind, s.bytes.start + rng.below(s.bytes.end - s.bytes.start)));
        }
    }
    assert!(flips.len() > 50, "{}", flips.len());
    for (path, kind, offset) in flips {
        let made = make(None);
        made.disk.flip_bit(&path, offset, (offset % 8) as u8).unwrap();
        let what = format!("seed {SEED}: byte {offset} of {}", path.display());
        let checked = (kind == Kind::Segment).then(|| {
            let known = known(&made);
            (known.base.unwrap().lsn, inspect::check_log(&*made.fs, Path::new(DATA), known).unwrap().findings)
        });
        let opened = Store::open_embedded(made.env.clone(), Path::new(DATA), &options());
        if let Some((flushed, found)) = checked {
            // Recovery reads only the headers of segments whose records are in the tables.
            let needed = found.iter().any(|f| f.lsn.is_none_or(|l| l > flushed));
            let differ = if opened.is_err() { found.is_empty() } else { needed };
            assert!(!differ, "{what}: the check found {found:?}, recovery {:?}", opened.err());
        }
        let refused = |e: Error| {
            let said = matches!(
                e,
                Error::Corruption { .. } | Error::Directory { .. } | Error::Format { .. } | Error::Malformed(_)
            );
            assert!(said, "{what}: {e}");
        };
        match opened.and_then(|store| read(&store.view())) {
            Ok(state) => assert_eq!(state, made.state, "{what}"),
            Err(e) => refused(e),
        }
    }
}

#[test]
fn checking_arbitrary_bytes_never_panics() {
    let rng = SeededRng::new(SEED);
    let made = make(None);
    let files: Vec<PathBuf> = made.disk.files().into_iter().filter(|f| kind(f).is_some()).collect();
    let data = Path::new(DATA);
    for _ in 0..400 {
        let path = &files[rng.below(files.len() as u64) as usize];
        let before = made.disk.read_all(path).unwrap();
        let file = made.fs.open(path, OpenMode::Write).unwrap();
        for _ in 0..=rng.below(4) {
            let junk: Vec<u8> = (0..rng.below(64)).map(|_| rng.next_u64() as u8).collect();
            file.write_all_at(&junk, rng.below(before.len() as u64 + 10)).unwrap();
        }
        if rng.below(4) == 0 {
            file.set_len(rng.below(before.len() as u64 + 100)).unwrap();
        }
        let _ = inspect::check_log(&*made.fs, data, Known::default());
        let _ = inspect::check_tables(&made.fs, data);
        let _ = inspect::check_manifest(&made.fs, data);
        let _ = inspect::state_files(&made.fs, data);
        let _ = inspect::check_segment(&*made.fs, path);
        if let Ok(table) = TableView::open(&made.fs, path) {
            let _ = table.blocks().map(Iterator::count);
            let mut entries = table.entries_in(Keyspace::USER, KeyRange::between(b"key-004", b"key-009"));
            while matches!(entries.next(), Ok(Some(_))) {}
        }
        file.set_len(0).unwrap();
        file.write_all_at(&before, 0).unwrap();
    }
    assert_eq!(inspect::check_log(&*made.fs, data, known(&made)).unwrap().findings, []);
}

/// Each kind of evidence is enough to tell damage at the end of the log from a torn tail.
#[test]
fn each_kind_of_evidence_proves_damage_at_the_end_of_the_log() {
    let disk = SimFs::new(SEED);
    disk.prepare_dir(Path::new(DATA)).unwrap();
    let (env, _) = Env::sim(Arc::clone(&disk), SimClock::new(CommitTs(1_000_000)), SEED);
    let store = Store::create(env, Path::new(DATA), &options(), IDENTITY).unwrap();
    put(&store, 0..10);
    drop(store);
    let data = Path::new(DATA);
    let log = PathBuf::from("/data/log/0000000000000001.log");
    let file = LogFile::read(&*disk, &log).unwrap();
    let mut frames = SegmentReader::open(&*disk, &log, &file.header().unwrap()).unwrap();
    let mut starts = Vec::new();
    while let Some(f) = frames.next().unwrap() {
        starts.push(f.offset);
    }
    let [.., before, last] = starts[..] else { panic!("{starts:?}") };
    let found = |at: u64, known: Known| {
        disk.flip_bit(&log, at + FRAME + 30, 2).unwrap();
        let check = inspect::check_log(&*disk, data, known).unwrap();
        let alone = inspect::check_segment(&*disk, &log).unwrap();
        disk.flip_bit(&log, at + FRAME + 30, 2).unwrap();
        if known == Known::default() {
            assert_eq!((&alone.findings, &alone.unfinished), (&check.findings, &check.unfinished));
        }
        let named: Vec<_> = check.findings.iter().map(|f| (f.offset, f.lsn)).collect();
        (named, check.unfinished.map(|u| (u.offset, u.lsn)))
    };
    // Nothing proves that the last record was durable, but its frame proves it for the previous one.
    assert_eq!(found(last, Known::default()), (vec![], Some((last, Lsn(10)))));
    assert_eq!(found(before, Known::default()), (vec![(before, Some(Lsn(9)))], None));
    let known = Known { durable: Lsn(10), base: None };
    assert_eq!(found(last, known), (vec![(last, Some(Lsn(10)))], None));
    assert_eq!(found(last, Known { durable: Lsn(9), base: None }), (vec![], Some((last, Lsn(10)))));
}
