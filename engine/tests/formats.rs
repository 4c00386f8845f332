//! Data directories written by earlier versions: each either opens with all its data, or is rejected with the name of
//! the unsupported format and remains unchanged.
//!
//! `engine/tests/fixtures` contains a directory for each combination of format versions. After changing a format
//! version, create the next one with `MAINSTAY_WRITE_FIXTURE=1 cargo test -p mainstay-engine --test formats`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test fails by panicking and reads real files")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::exec::Progress;
use mainstay_engine::inspect;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::table::verify_table;
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, EpochStartLsn, Error, KeyRange, Lsn, Options, TimelineId};

type State = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Versions {
    identity: u32,
    segment: u32,
    manifest: u32,
    table: u32,
    evidence: u8,
    /// Version of the truncated records, if there are any.
    cut_tail: Option<u8>,
}

enum Then {
    Opens,
    /// Rejected because of a file with this extension and format version.
    Refused(&'static str, u32),
}

const FIXTURES: [(&str, Versions, Then); 5] = [
    ("tables-1", versions_of([1, 1, 1, 1], None), Then::Refused("manifest", 1)),
    ("tables-2", versions_of([1, 1, 1, 2], None), Then::Refused("manifest", 1)),
    ("tables-3", versions_of([1, 1, 2, 3], None), Then::Refused("manifest", 2)),
    ("tables-4", versions_of([1, 1, 3, 4], None), Then::Opens),
    (CUT, versions_of([1, 1, 3, 4], Some(1)), Then::Opens),
];

/// Versions of the identity, segments, manifest and tables. There is only one version of the evidence file.
const fn versions_of([identity, segment, manifest, table]: [u32; 4], cut_tail: Option<u8>) -> Versions {
    Versions { identity, segment, manifest, table, evidence: 1, cut_tail }
}

/// The fixture with truncated records.
const CUT: &str = "tables-4-cut";

/// The expected content after `fill`.
fn filled() -> State {
    let key = |n: u32| format!("key-{n:02}").into_bytes();
    let mut state: State = (0..30).map(|n| (key(n), format!("value {n}").into_bytes())).collect();
    state.extend((5..10).map(|n| (key(n), format!("newer {n}").into_bytes())));
    state.remove(&key(11));
    state.retain(|k, _| !(key(20)..key(25)).contains(k));
    state.insert(b"later".to_vec(), b"kept".to_vec());
    state.extend((0..5).map(|n| (format!("log-{n}").into_bytes(), b"only in the log".to_vec())));
    state
}

/// Creates a store with overwritten and deleted keys, a range delete and expiring keys in its tables, and a few
/// records that are only in the log, including the first of an epoch.
fn fill(dir: &Path) {
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    let store = Store::create(Env::real(), dir, &Options::tiny(), identity).unwrap();
    let write = |make: &dyn Fn(&mut Batch)| {
        let mut batch = Batch::new();
        make(&mut batch);
        store.write(&batch, &[], Durability::Synced).unwrap();
    };
    let put = |key: String, value: String| write(&|b| _ = b.put(key.as_bytes(), value.as_bytes()).unwrap());
    (0..30).for_each(|n| put(format!("key-{n:02}"), format!("value {n}")));
    store.tree().flush_all().unwrap();
    (5..10).for_each(|n| put(format!("key-{n:02}"), format!("newer {n}")));
    write(&|b| _ = b.delete(b"key-11").unwrap().delete_range(b"key-20", b"key-25").unwrap());
    write(&|b| _ = b.put_expiring(b"past", b"gone", CommitTs(1)).unwrap());
    write(&|b| _ = b.put_expiring(b"later", b"kept", CommitTs(u64::MAX / 2)).unwrap());
    store.tree().flush_all().unwrap();
    while store.maintain_step().unwrap() == Progress::Worked {}
    let first = store.append_epoch_start(Epoch(4)).unwrap();
    store.log().sync_to(first.lsn).unwrap();
    (0..5).for_each(|n| put(format!("log-{n}"), "only in the log".to_owned()));
    store.close().unwrap();
}

/// Creates a store as `fill` does, then appends two records and truncates them.
fn fill_cutting(dir: &Path) {
    fill(dir);
    let store = Store::open_embedded(Env::real(), dir, &Options::tiny()).unwrap();
    let committed = store.committed().get();
    for n in 0..2 {
        let mut batch = Batch::new();
        batch.put(format!("cut-{n}").as_bytes(), b"never committed").unwrap();
        store.append(Epoch(4), &batch, &[]).unwrap();
    }
    store.truncate_above(committed).unwrap();
    store.close().unwrap();
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let name = entry.as_ref().unwrap().file_name();
        let entry = entry.as_ref().unwrap().path();
        if entry.is_dir() {
            copy(&entry, &to.join(name))
        } else {
            _ = std::fs::copy(entry, to.join(name)).unwrap();
        }
    }
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut out = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            out.extend(contents(&path));
        } else if path.file_name().unwrap() != "LOCK" {
            out.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    out
}

/// Reads the format versions in a directory's files, without using the engine's decoders.
fn versions(dir: &Path) -> Versions {
    let files = contents(dir);
    let version = |extension: &str, at: &dyn Fn(&[u8]) -> usize| {
        let found = files.iter().filter(|(p, bytes)| p.extension().is_some_and(|e| e == extension) && bytes[0] > 0);
        let mut found: Vec<u32> = found.map(|(_, b)| u32::from_le_bytes(*b[at(b)..].first_chunk().unwrap())).collect();
        found.dedup();
        assert_eq!(found.len(), 1, "one version of {extension} files in {}: {found:?}", dir.display());
        found[0]
    };
    let identity = &files[&dir.join("IDENTITY")];
    let evidence = &files[&dir.join("EVIDENCE")];
    assert!(evidence.starts_with(b"msevid\0"), "{evidence:02x?}");
    let mut cut: Vec<u8> =
        files.iter().filter(|(p, _)| p.extension().is_some_and(|e| e == "records")).map(|(_, b)| b[28]).collect();
    cut.dedup();
    assert!(cut.len() < 2, "versions of cut records in {}: {cut:?}", dir.display());
    Versions {
        identity: u32::from_le_bytes(*identity[8..].first_chunk().unwrap()),
        segment: version("log", &|_| 8),
        manifest: version("manifest", &|_| 8),
        table: version("table", &|bytes| bytes.len() - 12),
        evidence: evidence[7],
        cut_tail: cut.first().copied(),
    }
}

fn read(store: &Store) -> State {
    let all = store.view().scan(Keyspace::USER, KeyRange::all(), false).map(|f| f.unwrap());
    all.map(|f| (f.key, Value::decode(&f.envelope).unwrap().data.to_vec())).collect()
}

#[test]
fn every_earlier_data_directory_opens_or_is_refused_by_format() {
    for (name, written, then) in FIXTURES {
        let fixture = fixtures().join(name);
        assert_eq!(versions(&fixture), written, "{name}");
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("data");
        copy(&fixture, &dir);
        let before = contents(&dir);
        // These files can be read even if the directory does not open.
        let fs = Env::real().fs;
        assert_eq!(
            inspect::state_files(&fs, &dir).unwrap().evidence,
            Some(inspect::KnownWatermarks { durable: Lsn(44), committed: Lsn(44) }),
            "{name}"
        );
        let tails = inspect::cut_tails(&*fs, &dir).unwrap();
        let checked: Vec<_> = tails.iter().map(|t| (t.epoch, t.from, t.to, t.check(&*fs).unwrap())).collect();
        let cut = [(Epoch(4), Lsn(45), Lsn(46), inspect::TailCheck { records: 2, finding: None })];
        assert_eq!(checked, if written.cut_tail.is_some() { &cut[..] } else { &[] }, "{name}");
        let opened = Store::open_embedded(Env::real(), &dir, &Options::tiny());
        match (then, opened) {
            (Then::Opens, Ok(store)) => {
                assert_eq!(read(&store), filled(), "{name}");
                assert_eq!(store.epochs().unwrap(), [EpochStartLsn { epoch: Epoch(4), lsn: Lsn(39) }], "{name}");
                let mut batch = Batch::new();
                batch.put(b"and", b"on").unwrap();
                store.write(&batch, &[], Durability::Synced).unwrap();
            }
            (Then::Refused(extension, version), Err(Error::Format { path, found, .. })) => {
                assert!(path.extension().is_some_and(|e| e == extension) && found == version, "{path:?} {found}");
                assert!(before == contents(&dir), "{name} was changed by the refusal");
                // The tables themselves are rejected as well.
                for table in before.keys().filter(|p| p.extension().is_some_and(|e| e == "table")) {
                    let refused = verify_table(&Env::real().fs, table);
                    assert!(
                        matches!(refused, Err(Error::Format { found, .. }) if found == written.table),
                        "{refused:?}"
                    );
                }
            }
            (_, other) => panic!("{name}: {other:?}"),
        }
    }
}

/// Every format version needs a fixture before the next change, when it can no longer be created.
#[test]
fn the_current_formats_have_a_fixture() {
    check_todays(fill, |v| format!("tables-{}", v.table));
    check_todays(fill_cutting, |v| format!("tables-{}-cut", v.table));
}

fn check_todays(fill: fn(&Path), name: impl Fn(Versions) -> String) {
    let scratch = tempfile::tempdir().unwrap();
    fill(scratch.path());
    let now = versions(scratch.path());
    let store = Store::open_embedded(Env::real(), scratch.path(), &Options::tiny()).unwrap();
    assert_eq!(read(&store), filled());
    drop(store);
    if std::env::var_os("MAINSTAY_WRITE_FIXTURE").is_some() {
        let to = fixtures().join(name(now));
        if to.exists() {
            // Keep the existing fixture.
            return;
        }
        let fresh = tempfile::tempdir().unwrap();
        fill(fresh.path());
        copy(fresh.path(), &to);
        return;
    }
    let known = FIXTURES.iter().any(|(_, v, then)| *v == now && matches!(then, Then::Opens));
    assert!(known, "{now:?} is written and has no fixture: see the head of this file");
}
