//! Readers that outlive their store must not remove table files, because another store may own the directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::fs::{Fs, OpenMode};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::Scan;
use mainstay_engine::{ClusterId, CommitTs, Env, KeyRange, Options, TimelineId};

use crate::world::DIR;

const IDENTITY: Identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
const KEYS: usize = 200;

fn fill(store: &Store, value: &str) {
    for n in 0..KEYS {
        let mut batch = Batch::new();
        batch.put(format!("{n:06}").as_bytes(), value.as_bytes()).unwrap();
        store.write(&batch, &[], Durability::Written).unwrap();
    }
    store.tree().flush_all().unwrap();
    store.tree().compact_all().unwrap();
}

/// A store, a scan of it, and tables that only the scan still uses, because they were merged.
fn with_a_scan(fs: &Arc<SimFs>) -> (Store, Scan, Vec<PathBuf>) {
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let (env, _) = Env::sim(Arc::clone(fs), SimClock::new(CommitTs(1_000_000)), 1);
    let options = Options { history_window_us: 0, ..Options::tiny() };
    let store = Store::create(env, Path::new(DIR), &options, IDENTITY).unwrap();
    fill(&store, "the first value");
    let tables = store.tree().pinned_tables().tables.iter().map(|t| store.tree().table_path(t.id)).collect();
    let scan = store.view().scan(Keyspace::USER, KeyRange::all(), false);
    fill(&store, "the second value");
    (store, scan, tables)
}

/// Moves the data away and puts files with the same names in its place, like copying a node's data does.
fn replace(fs: &SimFs, tables: &[PathBuf]) {
    let dir = Path::new(DIR).join("tables");
    fs.rename(&dir, &Path::new(DIR).join("aside")).unwrap();
    fs.create_dir_all(&dir).unwrap();
    tables.iter().for_each(|t| drop(fs.open(t, OpenMode::CreateNew).unwrap()));
}

/// Returns whether all tables of the next store still exist after the scan has ended.
fn next_life_is_whole(end: impl FnOnce(Store)) -> bool {
    let fs = SimFs::new(1);
    let (store, mut scan, tables) = with_a_scan(&fs);
    let still_named = store.tree().pinned_tables().tables;
    let old: Vec<_> =
        tables.into_iter().filter(|p| still_named.iter().all(|t| store.tree().table_path(t.id) != *p)).collect();
    assert!(!old.is_empty() && old.iter().all(|p| fs.exists(p).unwrap()), "the scan holds what was merged away");
    end(store);
    replace(&fs, &old);
    assert_eq!(scan.by_ref().map(Result::unwrap).count(), KEYS, "the scan reads on");
    drop(scan);
    old.iter().all(|p| fs.exists(p).unwrap())
}

#[test]
fn a_scan_that_outlives_a_closed_store_removes_no_files() {
    let mut kept = None;
    // Keep the store open, as a node does that cannot wait for all readers.
    assert!(next_life_is_whole(|store| {
        store.close().unwrap();
        kept = Some(store);
    }));
}

#[test]
fn a_scan_that_outlives_a_dropped_store_removes_no_files() {
    assert!(next_life_is_whole(drop));
}

#[test]
fn removing_files_after_the_store_was_closed_is_detected() {
    let _bug = plant(Bug::RemoveAfterEnd);
    assert!(!next_life_is_whole(drop));
}

#[test]
fn merged_tables_are_removed_after_their_last_reader() {
    let fs = SimFs::new(1);
    let (store, scan, _) = with_a_scan(&fs);
    drop(scan);
    let files = fs.files().into_iter().filter(|f| f.extension().is_some_and(|e| e == "table")).count();
    assert_eq!(files, store.tree().pinned_tables().tables.len());
}
