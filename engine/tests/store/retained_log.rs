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
struct Node {
    fs: Arc<SimFs>,
    store: Arc<Store>,
    archive: Slot,
    /// The store that clients write to, if this one is a replica.
    primary: Option<Arc<Store>>,
}

impl Node {
    fn new(options: &Options, source: Source) -> Self {
        let (fs, _, own) = store(5, options);
        let archive = own.log().slot_with_allowance("archiver", Lsn::ZERO, u64::MAX);
        let primary = matches!(source, Source::Primary).then(|| store(6, options).2);
        Self { fs, store: own, archive, primary }
    }

    fn leave_free(&self, bytes: u64) {
        self.fs.set_capacity(self.fs.allocated() + bytes);
    }

    fn log_bytes(&self) -> u64 {
        self.store.log().disk_usage().0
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
        let node = Node::new(&options(), source);
        node.archive.set_allowance(allowance);
        node.leave_free(LIMIT / 10);
        let room = node.store.slot_room(&node.archive).unwrap();
        let largest = std::cell::Cell::new(0);
        let is_lost = || {
            assert!(!node.seems_full(), "{source:?} at {} bytes", node.log_bytes());
            largest.set(largest.get().max(node.log_bytes()));
            node.archive.lost()
        };
        node.overwrite_until(is_lost).unwrap();
        assert_eq!(room.bound, SlotBound::Disk);
        assert!(largest.get().abs_diff(room.bytes) <= 4 * SEGMENT, "{source:?}: {largest:?} of {room:?}");
        assert!(largest.get() > LIMIT / 10 - 6 * SEGMENT, "{source:?}: only {largest:?} were used");
        maintain(&node.store);
        assert!(!node.seems_full() && node.log_bytes() < 8 * SEGMENT, "{source:?}: {} bytes stay", node.log_bytes());
    }
}

#[test]
fn with_ten_times_the_limit_free_the_log_stays() {
    for source in [Source::Clients, Source::Primary] {
        let limit = 8 * SEGMENT;
        let node = Node::new(&Options { retained_log_bytes: limit, ..options() }, source);
        node.leave_free(10 * limit);
        node.grow_to(9 * limit);
        assert!(!node.archive.lost() && node.store.log().oldest() == Lsn(1), "{source:?}");
    }
}

#[test]
fn a_limit_that_the_user_has_chosen_holds() {
    for is_pinned in [false, true] {
        let limit = 8 * SEGMENT;
        let node = Node::new(&Options { retained_log_bytes: limit, has_log_limit: true, ..options() }, Source::Clients);
        node.archive.set_pinned(is_pinned);
        assert_eq!(node.store.slot_room(&node.archive).unwrap().bound, SlotBound::Limit);
        node.grow_to(limit);
        assert!(!node.archive.lost());
        node.overwrite_until(|| node.archive.lost() || node.log_bytes() > limit + 3 * SEGMENT).unwrap();
        assert!(node.archive.lost());
    }
}

#[test]
fn only_the_write_of_a_client_costs_a_slot_its_log() {
    let mut internal = Batch::new();
    internal.put_with(Keyspace::SYSTEM, b"~", &Value::plain(&[0; 200])).unwrap();
    let mut delete = Batch::new();
    delete.delete(&[0; 200]).unwrap();
    for batch in [put(b"key", 1), delete] {
        let node = Node::new(&options(), Source::Clients);
        node.grow_to(20 * SEGMENT);
        // Another program fills the disk.
        node.leave_free(0);
        maintain(&node.store);
        let refused = (0..1000).find_map(|_| node.write(&internal).err());
        maintain(&node.store);
        assert!(matches!(refused, Some(Error::DiskFull { .. })), "{refused:?}");
        assert!(!node.archive.lost() && !node.seems_full());
        (0..10).for_each(|_| node.write(&batch).unwrap());
        assert!(node.archive.lost());
    }
}

#[test]
fn a_slot_keeps_its_log_if_the_write_fails_anyway() {
    let node = Node::new(&Options { disk_reserve_bytes: 30 * SEGMENT, ..options() }, Source::Clients);
    node.grow_to(20 * SEGMENT);
    node.leave_free(0);
    maintain(&node.store);
    assert!(matches!(node.write(&put(b"key", 1)), Err(Error::DiskFull { .. })));
    assert!(!node.archive.lost() && node.seems_full());
}

#[test]
fn the_log_is_given_up_only_for_its_own_disk() {
    for (full, helps) in [("tables", false), ("log", true)] {
        let node = Node::new(&options(), Source::Clients);
        node.grow_to(20 * SEGMENT);
        node.fs.set_room(&Path::new(DIR).join(full), 0);
        // The simulated disk stays full, so the writes end in any case.
        let refused = node.overwrite_until(|| false).unwrap_err();
        assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
        assert_eq!(node.archive.lost(), helps, "{full}");
    }
}

#[test]
fn a_slot_keeps_its_log_if_older_log_is_enough() {
    let node = Node::new(&options(), Source::Clients);
    let replica = node.store.log().slot("replica", Lsn::ZERO);
    node.leave_free(40 * SEGMENT);
    node.grow_to(10 * SEGMENT);
    node.archive.advance(node.store.applied().get());
    node.overwrite_until(|| replica.lost()).unwrap();
    assert!(!node.archive.lost());
}

#[test]
fn a_pinned_slot_stops_writes_until_it_advances() {
    for source in [Source::Clients, Source::Primary] {
        let node = Node::new(&options(), source);
        node.archive.set_pinned(true);
        node.leave_free(LIMIT / 10);
        assert_eq!(node.store.slot_room(&node.archive), None);
        let refused = node.overwrite_until(|| false).unwrap_err();
        assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
        assert!(node.seems_full() && !node.archive.lost() && node.store.log().oldest() == Lsn(1), "{source:?}");
        node.archive.advance(node.store.applied().get());
        maintain(&node.store);
        assert!(!node.seems_full(), "{source:?}");
    }
}

#[test]
fn an_allowance_takes_at_most_a_quarter_of_the_open_files() {
    let node = Node::new(&Options { retained_log_bytes: 4 * SEGMENT, ..options() }, Source::Clients);
    node.fs.set_open_files_max(120);
    assert_eq!(node.store.slot_room(&node.archive).unwrap().bound, SlotBound::OpenFiles);
    node.grow_to(30 * SEGMENT);
    assert!(!node.archive.lost());
    node.overwrite_until(|| node.archive.lost() || node.log_bytes() > 33 * SEGMENT).unwrap();
    assert!(node.archive.lost() && node.store.open_files().refusals == 0);
}

#[test]
fn the_log_is_given_up_before_a_lack_of_file_handles_rejects_a_write() {
    for source in [Source::Clients, Source::Primary] {
        let node = Node::new(&options(), source);
        node.fs.set_open_files_max(node.fs.open_files() + 60);
        let is_lost = || {
            assert!(!node.seems_full(), "{source:?}");
            node.archive.lost()
        };
        node.overwrite_until(is_lost).unwrap();
        assert!(node.store.open_files().refusals > 0);
    }
}
