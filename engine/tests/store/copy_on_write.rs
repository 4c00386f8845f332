//! On a file system that copies on write, the log is still overwritten in place, so that a full disk does not stop it.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::env::SimFatal;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::{CopyOnWrite, FaultKind, SimFs};
use mainstay_engine::fs::{Fs, OpenMode};
use mainstay_engine::log::Log;
use mainstay_engine::lsn::Position;
use mainstay_engine::record::Kind;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, CommitTs, Db, Env, Epoch, Error, Lsn, Options, Result, TimelineId};

use crate::world::DIR;

/// A new log, and one of an older release, which left copy-on-write on.
const FIRST_RUNS: [CopyOnWrite; 2] = [CopyOnWrite::Optional, CopyOnWrite::Always];
/// Four of these fill a segment.
const BODY: [u8; 2800] = [7; 2800];

struct Disk {
    fs: Arc<SimFs>,
    env: Env,
    fatal: SimFatal,
}

impl Disk {
    fn new(seed: u64, kind: CopyOnWrite) -> Self {
        let fs = SimFs::new(seed);
        fs.prepare_dir(Path::new(DIR)).unwrap();
        fs.set_copy_on_write(kind);
        let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), seed);
        Self { fs, env, fatal }
    }

    /// Creates a disk with a log of two records, which an older release has written.
    fn with_old_log(seed: u64) -> Self {
        let disk = Self::new(seed, CopyOnWrite::Always);
        append(&disk.log().unwrap(), 2).unwrap();
        disk.fs.set_copy_on_write(CopyOnWrite::Optional);
        disk
    }

    /// Takes all free space, as another program would.
    fn fill(&self) {
        self.fs.set_capacity(self.fs.allocated());
    }

    fn log(&self) -> Result<Log> {
        Log::open(&self.env, Path::new(DIR), &Options::tiny(), Lsn::ZERO, Position::default()).map(|(log, _)| log)
    }

    /// Returns for each file of the log whether it has copy-on-write.
    fn copied(&self) -> Vec<bool> {
        let files = self.fs.files().into_iter().filter(|path| path.starts_with(Path::new(DIR).join("log")));
        files.map(|path| self.fs.open(&path, OpenMode::Read).unwrap().is_copy_on_write()).collect()
    }
}

fn append(log: &Log, records: usize) -> Result<()> {
    (0..records).try_for_each(|_| log.sync_to(log.append(Kind::Batch, Epoch(1), CommitTs(0), 0, 0, &BODY)?.lsn))
}

#[test]
fn a_store_on_a_full_disk_rejects_puts_and_serves_reads_and_deletes() {
    for first_run in FIRST_RUNS {
        let disk = Disk::new(1, first_run);
        let write = |store: &Store, key: &[u8], value: Option<&[u8]>| {
            let mut batch = Batch::new();
            match value {
                Some(value) => _ = batch.put(key, value).unwrap(),
                None => _ = batch.delete(key).unwrap(),
            }
            store.write(&batch, &[], Durability::Synced)
        };
        let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
        let store = Store::create(disk.env.clone(), Path::new(DIR), &Options::tiny(), identity).unwrap();
        write(&store, b"kept", Some(b"value")).unwrap();
        write(&store, b"junk", Some(b"value")).unwrap();
        while store.maintain_step().unwrap() == Progress::Worked {}
        drop(store);
        disk.fs.set_copy_on_write(CopyOnWrite::Optional);
        let store = Store::open_embedded(disk.env.clone(), Path::new(DIR), &Options::tiny()).unwrap();
        disk.fill();
        write(&store, b"junk", None).unwrap();
        assert!(matches!(write(&store, b"new", Some(&BODY)), Err(Error::DiskFull { .. })));
        let exists = |key: &[u8]| store.get(Keyspace::USER, key).unwrap().is_some();
        assert_eq!([exists(b"kept"), exists(b"junk"), exists(b"new")], [true, false, false]);
        assert_eq!(disk.fatal.messages(), Vec::<String>::new());
    }
}

#[test]
fn a_small_db_stays_small_and_deletes_on_a_full_disk() {
    for first_run in FIRST_RUNS {
        let disk = Disk::new(1, first_run);
        disk.fs.set_capacity(4 << 20);
        let open = || Db::open_in(disk.env.clone(), DIR, &Options::default()).unwrap();
        let db = open();
        db.put("junk", "value").unwrap();
        db.close().unwrap();
        disk.fs.set_copy_on_write(CopyOnWrite::Optional);
        let db = open();
        assert_eq!(disk.fs.times_full(), 0);
        disk.fs.set_capacity(0);
        db.delete("junk").unwrap();
        assert!(db.get("junk").unwrap().is_none());
    }
}

#[test]
fn only_segments_without_copy_on_write_are_reused() {
    let disk = Disk::with_old_log(1);
    let log = disk.log().unwrap();
    log.release(log.last().lsn).unwrap();
    append(&log, 5).unwrap();
    assert_eq!(disk.copied(), [false, false]);
    log.release(log.last().lsn).unwrap();
    disk.fill();
    append(&log, 5).unwrap();
}

#[test]
fn a_truncation_does_not_return_to_a_segment_with_copy_on_write() {
    let disk = Disk::with_old_log(1);
    let log = disk.log().unwrap();
    log.truncate_above(Lsn(1), Lsn::ZERO).unwrap();
    disk.fill();
    append(&log, 1).unwrap();
    drop(log);
    assert_eq!(disk.log().unwrap().last().lsn, Lsn(2));
}

#[test]
fn an_old_log_opens_without_space_for_a_new_segment() {
    let disk = Disk::with_old_log(1);
    disk.fs.set_capacity(disk.fs.allocated() + (8 << 10));
    append(&disk.log().unwrap(), 1).unwrap();
    assert_eq!(disk.copied(), [true]);
}

#[test]
fn a_start_adds_no_segment_where_copy_on_write_stays_on() {
    let disk = Disk::new(1, CopyOnWrite::Always);
    for _ in 0..3 {
        append(&disk.log().unwrap(), 1).unwrap();
    }
    assert_eq!(disk.copied(), [true]);
    append(&disk.log().unwrap(), 10).unwrap();
}

#[test]
fn no_failure_of_the_first_start_loses_a_record() {
    for kind in [FaultKind::CrashBefore, FaultKind::CrashAfter, FaultKind::Eio, FaultKind::NoSpace] {
        for step in 1..40 {
            let disk = Disk::with_old_log(step);
            disk.fs.fail_at_io(disk.fs.io_count() + step, kind);
            let is_acknowledged = disk.log().and_then(|log| append(&log, 1)).is_ok();
            assert!(is_acknowledged || step < 39, "the start has more steps than this test");
            disk.fs.crash();
            disk.fs.clear_faults();
            let log = disk.log().unwrap();
            assert!(log.last().lsn >= Lsn(2 + u64::from(is_acknowledged)), "{kind:?} at step {step}");
            disk.fill();
            append(&log, 1).unwrap();
        }
    }
}
