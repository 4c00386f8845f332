//! Repairing a damaged table: the copy is verified before it is used, and a crash leaves either the damaged table or
//! the good one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_engine::exec::Progress;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::fs::sim::{FaultKind, SimFs};
use mainstay_engine::fs::{Fs, OpenMode};
use mainstay_engine::inspect::TableView;
use mainstay_engine::store::Store;
use mainstay_engine::table::parse_table_name;
use mainstay_engine::{Error, Lsn};

use super::reads::read;
use super::scrub::{DIR, StoreFixture, home, options};

const SPARE: &str = "/spare";

fn copy(fs: &SimFs, from: &Path, to: &Path) {
    let file = fs.open(to, OpenMode::CreateNew).unwrap();
    file.write_all_at(&fs.read_all(from).unwrap(), 0).unwrap();
    file.sync_data().unwrap();
    fs.sync_dir(to.parent().unwrap()).unwrap();
}

fn id(path: &Path) -> u128 {
    parse_table_name(path.file_name().unwrap().to_str().unwrap()).unwrap()
}

/// A store with a table whose first block is damaged, and a good copy of the table elsewhere.
fn damaged(seed: u64) -> (StoreFixture, PathBuf, PathBuf) {
    let fixture = home(seed);
    fixture.put('m', 60);
    fixture.store.tree().flush_all().unwrap();
    let table = fixture.table_from("m000");
    fixture.fs.prepare_dir(Path::new(SPARE)).unwrap();
    let good = Path::new(SPARE).join(table.file_name().unwrap());
    copy(&fixture.fs, &table, &good);
    fixture.fs.flip_bit(&table, 40, 3).unwrap();
    (fixture, table, good)
}

fn is_damaged(fixture: &StoreFixture) -> bool {
    matches!(fixture.get("m000"), Err(Error::Corruption { offset: 0, .. }))
}

#[test]
fn a_repair_restores_reads_and_merges() {
    let (fixture, table, good) = damaged(1);
    fixture.put('a', 40);
    fixture.store.tree().flush_all().unwrap();
    fixture.pass(4096);
    assert!(is_damaged(&fixture) && fixture.get("m059").unwrap() && fixture.store.damage().len() == 1);
    let before = fixture.store.view();
    fixture.store.repair_table(id(&table), &good).unwrap();
    assert!(fixture.get("m000").unwrap());
    assert_eq!((fixture.store.damage(), fixture.store.scrub_findings()), (vec![], vec![]));
    // A view created before the repair keeps the damaged file.
    assert!(before.get(mainstay_engine::batch::Keyspace::USER, b"m000").is_err());
    drop(before);
    fixture.pass(4096);
    assert_eq!(fixture.store.scrub_findings(), []);
    // Compaction no longer skips the table.
    assert_eq!(fixture.store.tree().compact_all().unwrap(), Progress::Worked);
    assert!(!fixture.files("table").contains(&table));
    let all = read(&fixture.store.view()).unwrap();
    assert_eq!(all.len(), 100);
    fixture.store.close().unwrap();
    let StoreFixture { env, store, .. } = fixture;
    drop(store);
    let store = Store::open_embedded(env, Path::new(DIR), &options()).unwrap();
    assert_eq!(read(&store.view()).unwrap(), all);
}

/// A scrub that is reading the damaged file while it is replaced reports nothing, even though a view still uses that
/// file.
#[test]
fn a_running_scrub_does_not_report_repaired_damage() {
    for steps in (0..150).step_by(3) {
        let (fixture, table, good) = damaged(steps);
        let _view = fixture.store.view();
        for _ in 0..steps {
            let _ = fixture.store.scrub_step(200);
        }
        fixture.store.repair_table(id(&table), &good).unwrap();
        assert_eq!((fixture.store.scrub_findings(), fixture.store.damage()), (vec![], vec![]), "after {steps} steps");
        fixture.pass(200);
        assert_eq!((fixture.store.scrub_findings(), fixture.store.damage()), (vec![], vec![]), "after {steps} steps");
    }
}

/// A pass that is reading the old file must not affect findings on the new one.
#[test]
fn damage_to_the_new_copy_is_still_reported_after_a_pass_over_the_old_file() {
    let (fixture, table, good) = damaged(7);
    let before = fixture.store.view();
    assert_eq!(fixture.store.scrub_step(200), Progress::Worked);
    fixture.store.repair_table(id(&table), &good).unwrap();
    fixture.fs.flip_bit(&table, 40, 3).unwrap();
    assert!(fixture.store.scrub_table(id(&table)));
    fixture.pass(200);
    assert_eq!(fixture.store.scrub_stats().files_gone, 1);
    assert_eq!((fixture.store.scrub_findings().len(), fixture.store.damage().len()), (1, 1));
    drop(before);
}

#[test]
fn a_single_table_can_be_checked_on_request() {
    let (fixture, table, good) = damaged(6);
    fixture.put('q', 60);
    fixture.store.tree().flush_all().unwrap();
    let whole = fixture.table_from("q000");
    assert!(fixture.store.tree().damaged_tables().is_empty());
    assert!(!fixture.store.scrub_table(id(&whole)) && !fixture.store.scrub_table(77));
    assert!(fixture.store.scrub_table(id(&table)));
    let told = fixture.store.tree().damaged_tables();
    let [t] = told.as_slice() else { panic!("{told:?}") };
    let fs: Arc<dyn Fs> = Arc::clone(&fixture.fs) as Arc<dyn Fs>;
    let is = TableView::open(&fs, &good).unwrap().properties();
    assert_eq!((t.file.id, &t.path, t.level, t.lsns), (is.id, &table, Some(0), is.lsns));
    assert_eq!((&t.keys, t.file.bytes, t.file.entries), (&is.keys, is.bytes, is.entries));
    assert_eq!(t.file.blake3, *blake3::hash(&fixture.fs.read_all(&good).unwrap()).as_bytes());
    assert_eq!(t.keys.as_ref().unwrap().first.key, b"m000");
    assert!(t.what.contains(table.to_str().unwrap()), "{}", t.what);
    assert_eq!(fixture.store.scrub_findings().len(), 1);
    fixture.store.repair_table(id(&table), &good).unwrap();
    assert!(!fixture.store.scrub_table(id(&table)));
    assert!(fixture.store.tree().damaged_tables().is_empty() && fixture.store.scrub_findings().is_empty());
    // Damage of a table that has been merged is no longer reported.
    fixture.fs.flip_bit(&whole, 40, 3).unwrap();
    assert!(fixture.store.scrub_table(id(&whole)));
    fixture.fs.flip_bit(&whole, 40, 3).unwrap();
    fixture.pass(4096);
    fixture.store.tree().compact_all().unwrap();
    assert!(fixture.store.tree().damaged_tables().is_empty());
}

/// Checks that a repair with an invalid copy is rejected and changes nothing.
fn refuses(with: impl Fn(&StoreFixture, &Path, &Path)) -> Result<(), Error> {
    let (fixture, table, good) = damaged(2);
    with(&fixture, &table, &good);
    let before = fixture.fs.read_all(&table).unwrap();
    let done = fixture.store.repair_table(id(&table), &good);
    if done.is_err() {
        assert_eq!(fixture.fs.read_all(&table).unwrap(), before, "changed by a repair that failed");
        assert!(fixture.fs.files().iter().all(|f| !f.to_str().unwrap().ends_with("tmp")), "{:?}", fixture.fs.files());
        assert!(is_damaged(&fixture) && fixture.fatal.messages().is_empty());
    }
    done
}

fn flip_source(fixture: &StoreFixture, _: &Path, good: &Path) {
    fixture.fs.flip_bit(good, 45, 1).unwrap();
}

#[test]
fn a_damaged_or_wrong_copy_is_rejected_without_effect() {
    let other = |fixture: &StoreFixture, _: &Path, good: &Path| {
        fixture.put('q', 60);
        fixture.store.tree().flush_all().unwrap();
        let other = fixture.table_from("q000");
        fixture.fs.remove_file(good).unwrap();
        copy(&fixture.fs, &other, good);
    };
    let short = |fixture: &StoreFixture, _: &Path, good: &Path| {
        fixture.fs.open(good, OpenMode::Write).unwrap().set_len(900).unwrap();
    };
    for (name, with) in
        [("damaged", &flip_source as &dyn Fn(&StoreFixture, &Path, &Path)), ("another", &other), ("cut short", &short)]
    {
        match refuses(with) {
            Err(Error::Corruption { path, .. }) => assert!(path.starts_with(SPARE), "{name}: {path:?}"),
            other => panic!("{name}: {other:?}"),
        }
    }
    assert!(matches!(refuses(|fixture, _, good| fixture.fs.remove_file(good).unwrap()), Err(Error::Io { .. })));
    let (fixture, _, good) = damaged(3);
    assert!(matches!(fixture.store.repair_table(77, &good), Err(Error::Directory { .. })));
}

/// Checks the test itself: without the verification, a damaged copy is used.
#[test]
fn a_repair_without_verification_is_detected() {
    let _bug = plant(Bug::RepairUnverified);
    assert!(refuses(flip_source).is_ok(), "a second check hides it");
}

#[test]
fn a_crash_during_a_repair_leaves_the_damaged_table_or_the_good_one() {
    let mut repaired = 0;
    let mut not = 0;
    for n in 1.. {
        let kind = if n % 2 == 0 { FaultKind::CrashAfter } else { FaultKind::CrashBefore };
        let (fixture, table, good) = damaged(n);
        fixture.fs.fail_at_io(fixture.fs.io_count() + n.div_ceil(2), kind);
        let done = fixture.store.repair_table(id(&table), &good);
        if !fixture.fs.power_is_off() {
            assert!(done.is_ok());
            break;
        }
        let StoreFixture { fs, env, store, fatal } = fixture;
        drop(store);
        fs.crash();
        let store = Store::open_embedded(env.clone(), Path::new(DIR), &options()).unwrap();
        let fixture = StoreFixture { fs, env, fatal, store };
        let is = is_damaged(&fixture);
        assert!(!(is && done.is_ok()), "call {n}: done, and gone with the crash");
        assert!(is || fixture.get("m000").unwrap(), "call {n}");
        assert!(fixture.get("m059").unwrap(), "call {n}");
        assert!(fixture.fs.files().iter().all(|f| !f.to_str().unwrap().ends_with("repair.tmp")), "call {n}");
        if is {
            not += 1;
            fixture.store.repair_table(id(&table), &good).unwrap();
            assert!(fixture.get("m000").unwrap(), "call {n}");
        } else {
            repaired += 1;
        }
    }
    // Only a crash after the final directory sync is certain to leave the good table.
    assert!(repaired >= 1 && not > 10, "{repaired} {not}");
}

#[test]
fn a_repair_without_disk_space_changes_nothing() {
    let room = |fixture: &StoreFixture, _: &Path, _: &Path| fixture.fs.set_capacity(fixture.fs.allocated());
    assert!(matches!(refuses(room), Err(Error::DiskFull { .. })));
}

#[test]
fn a_store_that_does_not_open_can_be_repaired() {
    for missing in [false, true] {
        let (fixture, table, good) = damaged(5);
        assert!(matches!(Store::repair_closed(&fixture.env, Path::new(DIR), id(&table), &good), Err(Error::InUse(_))));
        let StoreFixture { fs, env, store, .. } = fixture;
        let last = store.committed().get();
        store.close().unwrap();
        drop(store);
        if missing {
            fs.remove_file(&table).unwrap();
        } else {
            let footer = fs.read_all(&table).unwrap().len() as u64 - 20;
            fs.flip_bit(&table, footer, 1).unwrap();
        }
        let refused = Store::open_embedded(env.clone(), Path::new(DIR), &options());
        assert!(matches!(refused, Err(Error::Corruption { path, .. }) if path == table));
        Store::repair_closed(&env, Path::new(DIR), id(&table), &good).unwrap();
        let store = Store::open_embedded(env, Path::new(DIR), &options()).unwrap();
        assert_eq!((read(&store.view()).unwrap().len(), store.committed().get()), (60, last));
        assert!(last > Lsn::ZERO);
    }
}

/// A pin created before the repair covers the new file as well: after the repaired table is merged, its file stays
/// until the pin is dropped.
#[test]
fn pinned_tables_stay_after_a_repair_until_the_pin_is_dropped() {
    let (fixture, table, good) = damaged(6);
    fixture.put('a', 40);
    fixture.store.tree().flush_all().unwrap();
    let pin = fixture.store.tree().pinned_tables();
    fixture.store.repair_table(id(&table), &good).unwrap();
    let other = fixture.store.tree().pinned_tables();
    assert_eq!(fixture.store.tree().compact_all().unwrap(), Progress::Worked);
    for pin in [other, pin] {
        for file in &pin.tables {
            let path = fixture.store.tree().table_path(file.id);
            assert!(fixture.fs.read_all(&path).is_ok(), "{} is pinned, and gone", path.display());
        }
    }
    assert_eq!(fixture.files("table").len() as u64, fixture.store.stats().tree.tables());
}

#[test]
fn concurrent_repairs_of_a_table_both_succeed() {
    let (fixture, table, good) = damaged(7);
    let stall = fixture.fs.stall_syncs();
    std::thread::scope(|scope| {
        let repair = || fixture.store.repair_table(id(&table), &good);
        let both = [scope.spawn(repair), scope.spawn(repair)];
        // Both repairs have written their copy.
        stall.wait_for(2);
        drop(stall);
        for one in both {
            one.join().unwrap().unwrap();
        }
    });
    assert!(fixture.get("m000").unwrap());
    assert!(fixture.fs.files().iter().all(|f| !f.to_str().unwrap().ends_with("tmp")), "{:?}", fixture.fs.files());
}
