//! The store learns of the damage that any reader meets, and remembers it until the file is intact or gone.

use std::path::{Path, PathBuf};

use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::sim::{FaultKind, OpClass};
use mainstay_engine::fs::{read_file, write_atomic};
use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Result};

use super::scrub::{DIR, Home, home, options};

/// A bit in the first block of a table, and one in the first record of a segment.
const IN_TABLE: u64 = 40;
const IN_SEGMENT: u64 = 4096 + 50;

/// Returns a store with tables and several segments, and the slot that retains these. No record is in memory.
fn filled() -> (Home, Slot) {
    let home = home(1);
    let _kept = home.store.log().slot("kept", Lsn::ZERO);
    home.put('a', 120);
    home.store.tree().flush_all().unwrap();
    home.settle();
    restart(home)
}

fn read_log(home: &Home) -> Result<()> {
    let mut reader = home.store.log().reader(home.store.log().oldest())?;
    while reader.next(Lsn::MAX, 100)?.is_some() {}
    Ok(())
}

fn copy_tables(home: &Home) -> Result<()> {
    let dir = Path::new(DIR).join("checkpoint");
    let files = home.store.tree().checkpoint_files(&dir);
    for table in home.store.checkpoint(&dir)?.tables {
        let mut copy = files.open(&*home.fs, &table)?;
        while copy.left() > 0 {
            copy.read(1000)?;
        }
    }
    Ok(())
}

#[track_caller]
fn assert_damaged(home: &Home, files: &[&PathBuf]) {
    let damage = home.store.damage();
    let is_named = |file: &&PathBuf| damage.iter().any(|what| what.contains(file.to_str().unwrap()));
    assert!(damage.len() == files.len() && files.iter().all(is_named), "{damage:?} instead of {files:?}");
}

/// Opens the store again after a power loss, with a slot on its whole log.
fn restart(home: Home) -> (Home, Slot) {
    let Home { fs, env, fatal, store } = home;
    drop(store);
    fs.crash();
    let store = Store::open_embedded(env.clone(), Path::new(DIR), &options()).unwrap();
    let kept = store.log().slot("kept", Lsn::ZERO);
    (Home { fs, env, fatal, store }, kept)
}

#[test]
fn every_reader_of_a_table_reports_damage() {
    let readers: [fn(&Home) -> Result<()>; 4] = [
        |home| home.get("a000").map(drop),
        |home| home.store.view().get(Keyspace::USER, b"a000").map(drop),
        |home| super::reads::read(&home.store.view()).map(drop),
        copy_tables,
    ];
    for read in readers {
        let (home, _kept) = filled();
        let table = home.table_from("a000");
        home.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
        assert_eq!(read(&home).unwrap_err().damaged_file(), Some(&*table));
        home.settle();
        assert_damaged(&home, &[&table]);
    }
}

#[test]
fn a_reader_of_the_log_reports_damage_even_in_the_newest_segment() {
    let home = home(1);
    home.put('a', 10);
    let (home, _kept) = restart(home);
    assert_eq!(home.store.log().disk_usage().1, 1);
    let segment = home.files("log")[0].clone();
    home.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    read_log(&home).unwrap_err();
    home.settle();
    assert_damaged(&home, &[&segment]);
    home.pass(4096);
    assert_damaged(&home, &[&segment]);
    home.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    home.pass(4096);
    assert_damaged(&home, &[]);
}

#[test]
fn a_read_that_fails_once_is_not_damage() {
    let (home, _kept) = filled();
    home.fs.fail_nth(OpClass::Read, 1, FaultKind::Eio);
    home.get("a000").unwrap_err();
    home.fs.fail_nth(OpClass::Read, 1, FaultKind::Eio);
    read_log(&home).unwrap_err();
    home.settle();
    assert_damaged(&home, &[]);
}

#[test]
fn damage_is_remembered_until_the_file_is_intact_or_gone() {
    let (home, _kept) = filled();
    let (table, segment) = (home.table_from("a000"), home.files("log")[0].clone());
    home.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    home.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    assert!(home.get("a000").is_err() && read_log(&home).is_err());
    home.settle();
    let (home, _kept) = restart(home);
    home.settle();
    let (home, kept) = restart(home);
    assert_damaged(&home, &[&table, &segment]);
    drop(kept);
    home.settle();
    assert_damaged(&home, &[&table]);
    home.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    let (home, _kept) = restart(home);
    assert_damaged(&home, &[]);
    home.settle();
    assert_eq!(read_file(&*home.fs, &Path::new(DIR).join("DAMAGED"), 100).unwrap(), b"");
}

#[test]
fn a_report_that_was_not_checked_yet_survives_a_stop() {
    let (home, _kept) = filled();
    let segment = home.files("log")[0].clone();
    home.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    read_log(&home).unwrap_err();
    home.store.close().unwrap();
    assert_damaged(&restart(home).0, &[&segment]);
}

/// Version 0.4.0 writes the ID of a table on each line, and skips other lines.
#[test]
fn the_list_of_damaged_files_keeps_its_format() {
    let (home, _kept) = filled();
    let table = home.table_from("a000");
    home.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    let line = format!("{}\n", table.file_stem().unwrap().to_str().unwrap());
    write_atomic(&*home.fs, Path::new(DIR), "DAMAGED", format!("\n../x\n{line}{:032x}\n", 7).as_bytes()).unwrap();
    let (home, _kept) = restart(home);
    assert_damaged(&home, &[&table]);
    home.settle();
    assert_eq!(read_file(&*home.fs, &Path::new(DIR).join("DAMAGED"), 100).unwrap(), line.as_bytes());
}
