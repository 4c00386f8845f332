//! What a `Db` with the default options costs, and what it gives up when its disk fills.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{CommitTs, Db, Durability, Env, Error, Lsn, Options};

const MIB: u64 = 1 << 20;

struct Disk {
    fs: Arc<SimFs>,
    clock: Arc<SimClock>,
    env: Env,
    rng: SeededRng,
}

impl Disk {
    fn new(mib: u64) -> Self {
        let fs = SimFs::new(1);
        let clock = SimClock::new(CommitTs(1_000_000));
        fs.prepare_dir(Path::new("/data")).unwrap();
        fs.set_capacity(mib * MIB);
        let (env, _) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), 1);
        Self { fs, clock, env, rng: SeededRng::new(1) }
    }

    fn open(&self) -> Db {
        Db::open_in(self.env.clone(), "/data", &Options::default()).unwrap().with_durability(Durability::Written)
    }

    /// Returns bytes that cannot be compressed.
    fn value(&self, bytes: usize) -> Vec<u8> {
        (0..bytes / 8).flat_map(|_| self.rng.next_u64().to_le_bytes()).collect()
    }

    /// Writes values of 64 KiB under new keys until the disk is full. Returns their number.
    fn fill(&self, db: &Db, prefix: &str) -> u64 {
        let (n, error) =
            (0..).find_map(|n| Some((n, db.put(format!("{prefix}{n:05}"), self.value(64 << 10)).err()?))).unwrap();
        assert!(matches!(error, Error::DiskFull { .. }), "{error}");
        n
    }

    fn read_to_open(&self) -> u64 {
        let before = self.fs.transferred().read;
        let _db = self.open();
        self.fs.transferred().read - before
    }
}

#[test]
fn one_key_fits_on_a_disk_of_four_mib() {
    let disk = Disk::new(4);
    let db = disk.open();
    db.put("key", "value").unwrap();
    db.close().unwrap();
    assert!(disk.read_to_open() < 2 * MIB && disk.fs.allocated() < 2 * MIB);
}

#[test]
fn little_is_read_after_a_clean_close() {
    let disk = Disk::new(512);
    let store = Store::create(disk.env.clone(), Path::new("/data"), &Options::default(), Identity::random(&disk.env));
    drop(store.unwrap());
    // The directory of a node or of an older release may have a segment of the full size.
    assert!(disk.read_to_open() > 24 * MIB);
    for values in [0, 10, 100, 1000] {
        let db = disk.open();
        (0..values).for_each(|n| _ = db.put(format!("{n}"), disk.value(64 << 10)).unwrap());
        db.close().unwrap();
        assert!(disk.read_to_open() < 3 * MIB, "{values} values");
    }
    assert_eq!(disk.open().iter().count(), 1000);
}

#[test]
fn writes_of_any_size_survive_a_crash_and_can_be_read_from_the_log() {
    let disk = Disk::new(1024);
    let db = disk.open();
    let sizes = [600 << 10, 8, 16 << 20, 8, 3 << 20];
    let _slot = db.store().log().slot("reader", Lsn::ZERO);
    let values = sizes.map(|bytes| disk.value(bytes));
    for (n, value) in values.iter().enumerate() {
        disk.clock.advance(Duration::from_secs(3600));
        db.put([n as u8], value).unwrap();
    }
    db.sync().unwrap();
    disk.fs.fail_at_io(disk.fs.io_count() + 1, mainstay_engine::fs::sim::FaultKind::CrashBefore);
    drop(db);
    disk.fs.clear_faults();
    disk.fs.crash();
    let db = disk.open();
    assert!(db.iter().map(|entry| entry.unwrap().into_inner().1).eq(values));
}

#[test]
fn short_runs_leave_tables_of_about_the_size_of_the_data() {
    for per_run in [128, 2048] {
        let disk = Disk::new(1024);
        for run in 0..crate::rounds(4, 20) * 2048 / per_run.max(256) {
            let db = disk.open();
            for n in 0..per_run {
                db.put(format!("{}", (run * per_run + n) * 7 % 2048), disk.value(4 << 10)).unwrap();
            }
            db.close().unwrap();
            disk.clock.advance(Duration::from_secs(3600));
            assert!(disk.fs.allocated() < 24 * MIB, "{} bytes after run {run}", disk.fs.allocated());
        }
        assert_eq!(disk.open().iter().count(), 2048);
    }
}

#[test]
fn an_overwritten_value_never_fills_the_disk_and_snapshots_stay_valid() {
    for mib in [8, if crate::is_full() { 256 } else { 32 }] {
        let disk = Disk::new(mib);
        let db = disk.open();
        let first = db.put("key", "first").unwrap();
        let snapshot = db.snapshot();
        let mut value = disk.value(64 << 10);
        for n in 0..mib * 16 * 2 + 100 {
            value[..8].copy_from_slice(&n.to_le_bytes());
            db.put("key", &value).unwrap_or_else(|e| panic!("write {n} on {mib} MiB: {e}"));
        }
        assert_eq!((snapshot.get("key").unwrap().unwrap(), db.get("key").unwrap().unwrap()), (b"first".into(), value));
        assert!(matches!(db.snapshot_at(first), Err(Error::HistoryGone { .. })));
    }
}

#[test]
fn the_history_is_given_up_before_the_log_of_a_slot() {
    let disk = Disk::new(32);
    let db = disk.open();
    let slot = db.store().log().slot("archiver", Lsn::ZERO);
    let first = db.put("key", "first").unwrap();
    let mut has_lost_only_history = false;
    for _ in 0..800 {
        db.put("key", disk.value(64 << 10)).unwrap();
        has_lost_only_history |= db.snapshot_at(first).is_err() && !slot.lost();
    }
    assert!(has_lost_only_history && slot.lost());
}

#[test]
fn a_limit_for_the_log_holds_for_the_archive_unless_it_is_the_default() {
    let default = Options::default().retained_log_bytes;
    for (retained_log_bytes, holds) in [(default, false), (default / 2, true), (2 * default, true)] {
        let disk = Disk::new(1 << 20);
        let db = Db::open_in(disk.env.clone(), "/data", &Options { retained_log_bytes, ..Options::default() }).unwrap();
        let slot = db.store().log().slot_with_allowance("archiver", Lsn::ZERO, u64::MAX);
        let room = db.store().slot_room(&slot).unwrap();
        assert_eq!(room.bytes <= retained_log_bytes, holds, "{room:?}");
    }
}

#[test]
fn nothing_is_given_up_if_that_frees_too_little() {
    let disk = Disk::new(32);
    let db = disk.open();
    let slot = db.store().log().slot("archiver", Lsn::ZERO);
    let first = db.put("key", "first").unwrap();
    (0..40).for_each(|_| _ = db.put("key", disk.value(64 << 10)).unwrap());
    assert!(matches!(db.put("large", disk.value(16 << 20)), Err(Error::DiskFull { .. })));
    assert!(!slot.lost() && db.snapshot_at(first).is_ok());
    db.put("small", "").unwrap();
}

#[test]
fn deletes_make_room_on_a_full_disk_at_once() {
    for mib in [8, if crate::is_full() { 96 } else { 16 }] {
        let disk = Disk::new(mib);
        let db = disk.open();
        let values = disk.fill(&db, "a");
        assert!(values * (64 << 10) > mib * MIB / 3, "only {values} values fit into {mib} MiB");
        assert_eq!(db.store().log().disk_usage().segments, 1, "a flush would have freed a segment");
        (0..values).step_by(2).for_each(|n| _ = db.delete(format!("a{n:05}")).unwrap());
        let again = disk.fill(&db, "b");
        assert!(again > values / 4, "{again} values in the place of half of {values}");
        db.delete_prefix("").unwrap();
        assert!(disk.fill(&db, "c") > values * 2 / 3);
        db.close().unwrap();
    }
}

#[test]
fn deletes_make_room_after_another_program_has_taken_all_space() {
    for reopens in [false, true] {
        let disk = Disk::new(64);
        let db = disk.open();
        (0..160).for_each(|n| _ = db.put(format!("{n}"), disk.value(64 << 10)).unwrap());
        db.close().unwrap();
        let mut db = disk.open();
        while db.store().maintain_step().unwrap() == mainstay_engine::exec::Progress::Worked {}
        if reopens {
            drop(db);
            disk.fs.set_capacity(disk.fs.allocated());
            db = disk.open();
        } else {
            disk.fs.set_capacity(disk.fs.allocated());
        }
        assert!(matches!(db.put("key", disk.value(64 << 10)), Err(Error::DiskFull { .. })));
        (0..1000).for_each(|n| _ = db.delete(format!("absent {n}")).unwrap());
        db.delete_prefix("").unwrap();
        db.put("key", disk.value(64 << 10)).unwrap();
        db.close().unwrap();
    }
}

#[test]
fn closing_keeps_the_log_that_a_slot_needs() {
    let disk = Disk::new(1024);
    let db = disk.open();
    db.start_archiver(|store| Ok(store.log().slot("archiver", Lsn::ZERO))).unwrap();
    // This makes the next start retain the log, too.
    let mut batch = mainstay_engine::batch::Batch::new();
    let system = mainstay_engine::batch::Keyspace::SYSTEM;
    let key = [mainstay_engine::db::REPOSITORY_KEY];
    batch.put_with(system, &key, &mainstay_engine::value::Value::plain(b"")).unwrap();
    db.store().write(&batch, &[], Durability::Synced).unwrap();
    (0..100).for_each(|_| _ = db.put("key", disk.value(64 << 10)).unwrap());
    db.close().unwrap();
    // This record does not fit into the segment that closing has begun, so that one stays empty.
    let db = disk.open();
    let last = db.put("key", disk.value(1 << 20)).unwrap();
    db.close().unwrap();
    let db = disk.open();
    let mut reader = db.store().log().reader(Lsn(1)).unwrap();
    let mut records = 0;
    while let Some(chunk) = reader.next(Lsn::MAX, 1 << 20).unwrap() {
        records += chunk.records().count() as u64;
    }
    assert_eq!(records, last.0);
}
