//! The store learns of the damage that any reader meets, and remembers it until the file is intact or gone.

use std::path::{Path, PathBuf};

use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::sim::{FaultKind, OpClass};
use mainstay_engine::fs::{read_file, write_atomic};
use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Result};

use super::scrub::{DIR, StoreFixture, home, options};

/// A bit in the first block of a table, and one in the first record of a segment.
const IN_TABLE: u64 = 40;
const IN_SEGMENT: u64 = 4096 + 50;

/// Returns a store with tables and several segments, and the slot that retains these. No record is in memory.
fn filled() -> (StoreFixture, Slot) {
    let fixture = home(1);
    let _kept = fixture.store.log().slot("kept", Lsn::ZERO);
    fixture.put('a', 120);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    restart(fixture)
}

fn read_log(fixture: &StoreFixture) -> Result<()> {
    let mut reader = fixture.store.log().reader(fixture.store.log().oldest())?;
    while reader.next(Lsn::MAX, 100)?.is_some() {}
    Ok(())
}

fn copy_tables(fixture: &StoreFixture) -> Result<()> {
    let dir = Path::new(DIR).join("checkpoint");
    let files = fixture.store.tree().checkpoint_files(&dir);
    for table in fixture.store.checkpoint(&dir)?.tables {
        let mut copy = files.open(&*fixture.fs, &table)?;
        while copy.left() > 0 {
            copy.read(1000)?;
        }
    }
    Ok(())
}

#[track_caller]
fn assert_damaged(fixture: &StoreFixture, files: &[&PathBuf]) {
    let damage = fixture.store.damage();
    let is_named = |file: &&PathBuf| damage.iter().any(|what| what.contains(file.to_str().unwrap()));
    assert!(damage.len() == files.len() && files.iter().all(is_named), "{damage:?} instead of {files:?}");
}

/// Opens the store again after a power loss, with a slot on its whole log.
fn restart(fixture: StoreFixture) -> (StoreFixture, Slot) {
    let StoreFixture { fs, env, fatal, store } = fixture;
    drop(store);
    fs.crash();
    let store = Store::open_embedded(env.clone(), Path::new(DIR), &options()).unwrap();
    let kept = store.log().slot("kept", Lsn::ZERO);
    (StoreFixture { fs, env, fatal, store }, kept)
}

#[test]
fn every_reader_of_a_table_reports_damage() {
    let readers: [fn(&StoreFixture) -> Result<()>; 4] = [
        |fixture| fixture.get("a000").map(drop),
        |fixture| fixture.store.view().get(Keyspace::USER, b"a000").map(drop),
        |fixture| super::reads::read(&fixture.store.view()).map(drop),
        copy_tables,
    ];
    for read in readers {
        let (fixture, _kept) = filled();
        let table = fixture.table_from("a000");
        fixture.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
        assert_eq!(read(&fixture).unwrap_err().damaged_file(), Some(&*table));
        fixture.settle();
        assert_damaged(&fixture, &[&table]);
    }
}

#[test]
fn a_reader_of_the_log_reports_damage_even_in_the_newest_segment() {
    let fixture = home(1);
    fixture.put('a', 10);
    let (fixture, _kept) = restart(fixture);
    assert_eq!(fixture.store.log().disk_usage().segments, 1);
    let segment = fixture.files("log")[0].clone();
    fixture.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    read_log(&fixture).unwrap_err();
    fixture.settle();
    assert_damaged(&fixture, &[&segment]);
    fixture.pass(4096);
    assert_damaged(&fixture, &[&segment]);
    fixture.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    fixture.pass(4096);
    assert_damaged(&fixture, &[]);
}

#[test]
fn a_read_that_fails_once_is_not_damage() {
    let (fixture, _kept) = filled();
    fixture.fs.fail_nth(OpClass::Read, 1, FaultKind::Eio);
    fixture.get("a000").unwrap_err();
    fixture.fs.fail_nth(OpClass::Read, 1, FaultKind::Eio);
    read_log(&fixture).unwrap_err();
    fixture.settle();
    assert_damaged(&fixture, &[]);
}

#[test]
fn damage_is_remembered_until_the_file_is_intact_or_gone() {
    let (fixture, _kept) = filled();
    let table = fixture.table_from("a000");
    let segment = fixture.files("log")[0].clone();
    fixture.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    fixture.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    assert!(fixture.get("a000").is_err() && read_log(&fixture).is_err());
    fixture.settle();
    let (fixture, _kept) = restart(fixture);
    fixture.settle();
    let (fixture, kept) = restart(fixture);
    assert_damaged(&fixture, &[&table, &segment]);
    drop(kept);
    fixture.settle();
    assert_damaged(&fixture, &[&table]);
    fixture.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    let (fixture, _kept) = restart(fixture);
    assert_damaged(&fixture, &[]);
    fixture.settle();
    assert_eq!(read_file(&*fixture.fs, &Path::new(DIR).join("DAMAGED"), 100).unwrap(), b"");
}

#[test]
fn a_report_that_was_not_checked_yet_survives_a_stop() {
    let (fixture, _kept) = filled();
    let segment = fixture.files("log")[0].clone();
    fixture.fs.flip_bit(&segment, IN_SEGMENT, 3).unwrap();
    read_log(&fixture).unwrap_err();
    fixture.store.close().unwrap();
    assert_damaged(&restart(fixture).0, &[&segment]);
}

/// Version 0.4.0 writes the ID of a table on each line, and skips other lines.
#[test]
fn the_list_of_damaged_files_keeps_its_format() {
    let (fixture, _kept) = filled();
    let table = fixture.table_from("a000");
    fixture.fs.flip_bit(&table, IN_TABLE, 3).unwrap();
    let line = format!("{}\n", table.file_stem().unwrap().to_str().unwrap());
    write_atomic(&*fixture.fs, Path::new(DIR), "DAMAGED", format!("\n../x\n{line}{:032x}\n", 7).as_bytes()).unwrap();
    let (fixture, _kept) = restart(fixture);
    assert_damaged(&fixture, &[&table]);
    fixture.settle();
    assert_eq!(read_file(&*fixture.fs, &Path::new(DIR).join("DAMAGED"), 100).unwrap(), line.as_bytes());
}
