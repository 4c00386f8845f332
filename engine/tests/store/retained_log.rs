//! The log of a slot stays while there is room, and is given up only if that lets a client's write proceed.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::log::{Slot, SlotBound};
use mainstay_engine::space::Room;
use mainstay_engine::store::{Durability, Store};
use mainstay_engine::value::Value;
use mainstay_engine::{Error, Lsn, Options, Result};

use crate::log_life::{put, store};
use crate::world::DIR;

/// The limit for all slots, unless a test chooses another.
const LIMIT: u64 = 4 << 20;
const SEGMENT: u64 = 16 << 10;

fn options() -> Options {
    Options { retained_log_bytes: LIMIT, segment_bytes: SEGMENT, history_window_us: 0, ..Options::tiny() }
}

/// How records reach a store.
#[derive(Clone, Copy, Debug)]
enum Source {
    Clients,
    Primary,
}

/// A store whose archive is cut off.
struct CutOffStore {
    fs: Arc<SimFs>,
    store: Arc<Store>,
    archive: Slot,
    /// The store that clients write to, if this one is a replica.
    primary: Option<Arc<Store>>,
}

impl CutOffStore {
    fn new(options: &Options, source: Source) -> Self {
        let (fs, _, opened) = store(5, options);
        let archive = opened.log().slot_with_allowance("archiver", Lsn::ZERO, u64::MAX);
        let primary = matches!(source, Source::Primary).then(|| store(6, options).2);
        Self { fs, store: opened, archive, primary }
    }

    fn leave_free(&self, bytes: u64) {
        self.fs.set_capacity(self.fs.allocated() + bytes);
    }

    fn log_bytes(&self) -> u64 {
        self.store.log().disk_usage().bytes
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        let Some(primary) = &self.primary else { return self.store.write(batch, &[], Durability::Written).map(drop) };
        let lsn = primary.write(batch, &[], Durability::Written)?.position.lsn;
        let chunk = primary.log().reader(lsn)?.next(lsn, 1)?.unwrap();
        maintain(primary);
        self.store.append_replicated(&chunk.bytes)?;
        self.store.log().sync_to(lsn)?;
        self.store.set_committed(lsn);
        while self.store.apply_step()? == Progress::Worked {}
        Ok(())
    }

    /// Overwrites a few keys until `is_done`, so that only the log grows.
    fn overwrite_until(&self, is_done: impl Fn() -> bool) -> Result<()> {
        for n in 0..100_000_u32 {
            if is_done() {
                return Ok(());
            }
            self.write(&put(&(n % 8).to_be_bytes(), 500))?;
            if n % 4 == 0 {
                maintain(&self.store);
            }
        }
        panic!("the log has grown to {} bytes", self.log_bytes());
    }

    fn grow_to(&self, bytes: u64) {
        self.overwrite_until(|| self.log_bytes() >= bytes).unwrap();
    }

    /// What other nodes and the metrics learn.
    fn seems_full(&self) -> bool {
        self.store.is_disk_full()
            || self.store.space().room == Room::WritesRefused
            || self.store.open_files().writes_refused
    }
}

/// Does the background work that has room.
fn maintain(store: &Store) {
    loop {
        match store.maintain_step() {
            Ok(Progress::Worked) => {}
            Err(error) if !error.is_shortage() => panic!("{error}"),
            _ => return,
        }
    }
}

#[test]
fn with_a_tenth_of_the_limit_free_no_write_is_refused() {
    for (source, allowance) in [(Source::Clients, u64::MAX), (Source::Clients, 0), (Source::Primary, u64::MAX)] {
        let own = CutOffStore::new(&options(), source);
        own.archive.set_allowance(allowance);
        own.leave_free(LIMIT / 10);
        let room = own.store.slot_room(&own.archive).unwrap();
        let largest = std::cell::Cell::new(0);
        let is_lost = || {
            assert!(!own.seems_full(), "{source:?} at {} bytes", own.log_bytes());
            largest.set(largest.get().max(own.log_bytes()));
            own.archive.lost()
        };
        own.overwrite_until(is_lost).unwrap();
        assert_eq!(room.bound, SlotBound::Disk);
        assert!(largest.get().abs_diff(room.bytes) <= 4 * SEGMENT, "{source:?}: {largest:?} of {room:?}");
        assert!(largest.get() > LIMIT / 10 - 6 * SEGMENT, "{source:?}: only {largest:?} were used");
        maintain(&own.store);
        assert!(!own.seems_full() && own.log_bytes() < 8 * SEGMENT, "{source:?}: {} bytes stay", own.log_bytes());
    }
}

#[test]
fn with_ten_times_the_limit_free_the_log_stays() {
    for source in [Source::Clients, Source::Primary] {
        let limit = 8 * SEGMENT;
        let own = CutOffStore::new(&Options { retained_log_bytes: limit, ..options() }, source);
        own.leave_free(10 * limit);
        own.grow_to(9 * limit);
        assert!(!own.archive.lost() && own.store.log().oldest() == Lsn(1), "{source:?}");
    }
}

#[test]
fn a_limit_that_the_user_has_chosen_holds() {
    for is_pinned in [false, true] {
        let limit = 8 * SEGMENT;
        let own =
            CutOffStore::new(&Options { retained_log_bytes: limit, has_log_limit: true, ..options() }, Source::Clients);
        own.archive.set_pinned(is_pinned);
        assert_eq!(own.store.slot_room(&own.archive).unwrap().bound, SlotBound::Limit);
        own.grow_to(limit);
        assert!(!own.archive.lost());
        own.overwrite_until(|| own.archive.lost() || own.log_bytes() > limit + 3 * SEGMENT).unwrap();
        assert!(own.archive.lost());
    }
}

#[test]
fn only_the_write_of_a_client_costs_a_slot_its_log() {
    let mut internal = Batch::new();
    internal.put_with(Keyspace::SYSTEM, b"~", &Value::plain(&[0; 200])).unwrap();
    let mut delete = Batch::new();
    delete.delete(&[0; 200]).unwrap();
    for batch in [put(b"key", 1), delete] {
        let own = CutOffStore::new(&options(), Source::Clients);
        own.grow_to(20 * SEGMENT);
        // Another program fills the disk.
        own.leave_free(0);
        maintain(&own.store);
        let refused = (0..1000).find_map(|_| own.write(&internal).err());
        maintain(&own.store);
        assert!(matches!(refused, Some(Error::DiskFull { .. })), "{refused:?}");
        assert!(!own.archive.lost() && !own.seems_full());
        (0..10).for_each(|_| own.write(&batch).unwrap());
        assert!(own.archive.lost());
    }
}

#[test]
fn a_slot_keeps_its_log_if_the_write_fails_anyway() {
    let own = CutOffStore::new(&Options { disk_reserve_bytes: 30 * SEGMENT, ..options() }, Source::Clients);
    own.grow_to(20 * SEGMENT);
    own.leave_free(0);
    maintain(&own.store);
    assert!(matches!(own.write(&put(b"key", 1)), Err(Error::DiskFull { .. })));
    assert!(!own.archive.lost() && own.seems_full());
}

#[test]
fn the_log_is_given_up_only_for_its_own_disk() {
    for (full, helps) in [("tables", false), ("log", true)] {
        let own = CutOffStore::new(&options(), Source::Clients);
        own.grow_to(20 * SEGMENT);
        own.fs.set_room(&Path::new(DIR).join(full), 0);
        // The simulated disk stays full, so the writes end in any case.
        let refused = own.overwrite_until(|| false).unwrap_err();
        assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
        assert_eq!(own.archive.lost(), helps, "{full}");
    }
}

#[test]
fn a_slot_keeps_its_log_if_older_log_is_enough() {
    let own = CutOffStore::new(&options(), Source::Clients);
    let replica = own.store.log().slot("replica", Lsn::ZERO);
    own.leave_free(40 * SEGMENT);
    own.grow_to(10 * SEGMENT);
    own.archive.advance(own.store.applied().get());
    own.overwrite_until(|| replica.lost()).unwrap();
    assert!(!own.archive.lost());
}

#[test]
fn a_pinned_slot_stops_writes_until_it_advances() {
    for source in [Source::Clients, Source::Primary] {
        let own = CutOffStore::new(&options(), source);
        own.archive.set_pinned(true);
        own.leave_free(LIMIT / 10);
        assert_eq!(own.store.slot_room(&own.archive), None);
        let refused = own.overwrite_until(|| false).unwrap_err();
        assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
        assert!(own.seems_full() && !own.archive.lost() && own.store.log().oldest() == Lsn(1), "{source:?}");
        own.archive.advance(own.store.applied().get());
        maintain(&own.store);
        assert!(!own.seems_full(), "{source:?}");
    }
}

#[test]
fn an_allowance_takes_at_most_a_quarter_of_the_open_files() {
    let own = CutOffStore::new(&Options { retained_log_bytes: 4 * SEGMENT, ..options() }, Source::Clients);
    own.fs.set_open_files_max(120);
    assert_eq!(own.store.slot_room(&own.archive).unwrap().bound, SlotBound::OpenFiles);
    own.grow_to(30 * SEGMENT);
    assert!(!own.archive.lost());
    own.overwrite_until(|| own.archive.lost() || own.log_bytes() > 33 * SEGMENT).unwrap();
    assert!(own.archive.lost() && own.store.open_files().refusals == 0);
}

#[test]
fn the_log_is_given_up_before_a_lack_of_file_handles_rejects_a_write() {
    for source in [Source::Clients, Source::Primary] {
        let own = CutOffStore::new(&options(), source);
        own.fs.set_open_files_max(own.fs.open_files() + 60);
        let is_lost = || {
            assert!(!own.seems_full(), "{source:?}");
            own.archive.lost()
        };
        own.overwrite_until(is_lost).unwrap();
        assert!(own.store.open_files().refusals > 0);
    }
}
