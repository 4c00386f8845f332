//! The memtable: the newest part of the tree, in memory.
//!
//! The entries are in an arena (`arena`), and a B+tree sorts them (`tree`). A filter excludes most keys that are not
//! present (`filter`). Those of the tree contain only committed records \[I2\].

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::batch::{Op, raw_ops};
use crate::codec::Malformed;
use crate::lsn::{CommitTs, Lsn, Position};
use crate::table::filter::key_hash;
use crate::table::times::Times;
use crate::table::{Hit, RangeDelete};

use super::manifest::Event;
use super::range_index::RangeIndex;

mod arena;
mod change;
mod chunk_pool;
mod filter;
mod iter;
mod pages;
mod slots;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use change::Change;
pub(crate) use chunk_pool::ChunkPool;
pub(crate) use iter::MemtableCursor;

use arena::Arena;
use change::Work;
use filter::{Filter, FilterSize};
use slots::Probe;
use tree::Tree;

/// Maximum number of operations to add before readers can take the lock.
const APPLY_OPS: usize = 128;

#[derive(Debug, Default)]
struct Inner {
    arena: Arena,
    tree: Tree,
    size: FilterSize,
    ranges: Vec<RangeDelete>,
    range_index: RangeIndex,
    /// Memory of the bounds in `ranges`.
    bound_bytes: usize,
    times: Times,
    events: Vec<Event>,
    end: Option<Position>,
}

/// A memtable. Views share it, because entries are only added and never changed.
#[derive(Debug)]
pub(crate) struct Memtable {
    inner: RwLock<Inner>,
    // These are read without the lock. A reader's view is created after the records that it can see were added, so it
    // sees their changes.
    filter: Filter,
    has_ranges: AtomicBool,
    crowded: AtomicBool,
    bytes: AtomicUsize,
}

impl Inner {
    fn add(&mut self, filter: &Filter, lsn: Lsn, key: (Option<u8>, &[u8]), value: Option<&[u8]>) {
        let addr = self.arena.push(lsn, key, value);
        filter.add(key_hash(self.arena.entry(addr).key), &mut self.size);
        self.tree.insert(&self.arena, addr);
    }

    fn bytes(&self) -> usize {
        let lists = self.range_index.bytes()
            + self.ranges.capacity() * size_of::<RangeDelete>()
            + self.events.capacity() * size_of::<Event>();
        // The capacity of a vector is at most twice its length.
        let times = 2 * self.times.as_bytes().len();
        self.arena.bytes() + self.tree.bytes() + self.size.bytes() + self.bound_bytes + lists + times
    }
}

impl Memtable {
    /// Creates the memory that the memtables of a tree reuse, enough for one memtable of `memtable_bytes`.
    pub(crate) fn pool(memtable_bytes: usize) -> ChunkPool {
        Arena::pool(memtable_bytes)
    }

    /// Creates an empty memtable that will be frozen at `memtable_bytes`.
    pub(crate) fn new(memtable_bytes: usize, pool: &ChunkPool) -> Self {
        Self {
            inner: RwLock::new(Inner { arena: Arena::new(pool.clone()), ..Inner::default() }),
            filter: Filter::new(memtable_bytes),
            has_ranges: AtomicBool::new(false),
            crowded: AtomicBool::new(false),
            bytes: AtomicUsize::new(0),
        }
    }

    // Code under this lock only panics because of a bug, and then a release build aborts.
    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a record. Readers see it after the tree publishes its LSN. After an error nothing was added.
    pub(crate) fn apply(&self, at: Position, change: Change<'_>) -> Result<(), Malformed> {
        let mut inner = self.write();
        if !inner.arena.has_room(change.bytes) {
            return Err(Malformed("the memtable is full: it was not frozen in time"));
        }
        inner.times.push(at.lsn, at.ts)?;
        inner.end = Some(at);
        inner.events.extend(change.event);
        match change.work {
            Work::Nothing => {}
            Work::One(op) => {
                if let Some((space, key, value)) = parts(op) {
                    inner.add(&self.filter, at.lsn, (space, key), value);
                }
            }
            Work::InOrder(ops) => inner = self.add_all(inner, at.lsn, &mut raw_ops(ops).filter_map(parts)),
            Work::Settled(entries, ranges) => {
                inner.bound_bytes += ranges.iter().map(|r| r.start.capacity() + r.end.capacity()).sum::<usize>();
                ranges.iter().for_each(|r| inner.range_index.insert(r));
                inner.ranges.extend(ranges);
                self.has_ranges.store(true, Ordering::Release);
                inner = self.add_all(inner, at.lsn, &mut entries.iter().map(|(k, v)| (None, k.as_slice(), *v)));
            }
        }
        self.bytes.store(inner.bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Adds entries, and lets readers take the lock in between. This is safe because they do not read this LSN yet.
    fn add_all<'a>(
        &'a self,
        mut inner: RwLockWriteGuard<'a, Inner>,
        lsn: Lsn,
        entries: &mut dyn Iterator<Item = Parts<'_>>,
    ) -> RwLockWriteGuard<'a, Inner> {
        for (n, (space, key, value)) in entries.enumerate() {
            if n % APPLY_OPS == APPLY_OPS - 1 {
                drop(inner);
                inner = self.write();
            }
            inner.add(&self.filter, lsn, (space, key), value);
        }
        inner
    }

    /// Returns the allocated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Notes that a scan skipped many hidden entries in a row.
    pub(crate) fn mark_crowded(&self) {
        self.crowded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_crowded(&self) -> bool {
        self.crowded.load(Ordering::Relaxed)
    }

    /// Returns the position of the last record; `None` if there is none.
    pub(crate) fn end(&self) -> Option<Position> {
        self.read().end
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        self.read().events.clone()
    }

    pub(crate) fn ranges(&self) -> Vec<RangeDelete> {
        if self.has_ranges() { self.read().ranges.clone() } else { Vec::new() }
    }

    pub(crate) fn times(&self) -> Times {
        self.read().times.clone()
    }

    /// Returns the last pair of LSN and commit timestamp at or below `lsn`.
    pub(crate) fn time_at(&self, lsn: Lsn) -> Option<(Lsn, CommitTs)> {
        self.read().times.last_where(|l, _| l <= lsn)
    }

    /// Returns the last pair of LSN and commit timestamp whose timestamp is at or below `ts`.
    pub(crate) fn lsn_at(&self, ts: CommitTs) -> Option<(Lsn, CommitTs)> {
        self.read().times.last_where(|_, t| t <= ts)
    }

    /// Returns whether there is a range delete.
    pub(crate) fn has_ranges(&self) -> bool {
        self.has_ranges.load(Ordering::Acquire)
    }

    /// Returns the highest LSN, at most `at`, of a range delete that covers `key`.
    pub(crate) fn covering(&self, key: &[u8], at: Lsn) -> Lsn {
        if self.has_ranges() { self.read().range_index.covering(key, at) } else { Lsn::ZERO }
    }

    /// Returns the lowest LSN above `lsn` of a range delete that covers `key`.
    pub(crate) fn first_covering(&self, key: &[u8], lsn: Lsn) -> Option<Lsn> {
        if self.has_ranges() { self.read().range_index.first_above(key, lsn) } else { None }
    }

    /// Returns the newest version of `key` at or below `lsn`. `hash` is the key's [`key_hash`].
    pub(crate) fn get(&self, key: &[u8], hash: u64, lsn: Lsn) -> Option<Hit> {
        if !self.filter.may_contain(hash) {
            return None;
        }
        let inner = self.read();
        let addr = inner.tree.at_or_after(&inner.arena, &Probe { key, lsn })?;
        let entry = inner.arena.entry(addr);
        (entry.key == key).then(|| Hit::copied(entry.lsn, entry.value))
    }
}

/// The keyspace byte if it is separate, the key, and the value of a put.
type Parts<'a> = (Option<u8>, &'a [u8], Option<&'a [u8]>);

fn parts(op: Op<'_>) -> Option<Parts<'_>> {
    match op {
        Op::Put { keyspace, key, envelope } => Some((Some(keyspace.0), key, Some(envelope))),
        Op::Delete { keyspace, key } => Some((Some(keyspace.0), key, None)),
        // Batches with range deletes use [`Work::Settled`] instead.
        Op::DeleteRange { .. } => None,
    }
}
