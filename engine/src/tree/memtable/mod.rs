//! The memtable: the newest part of the tree, in memory.
//!
//! The entries are in an arena (`arena`), and B+trees sort them (`trees`, `tree`). A filter excludes most keys that are not
//! present (`filter`). Those of the tree contain only committed records \[I2\].
//!
//! Most records of a node also store the result of their session. Only the newest one is ever read, so it overwrites the one before.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::batch::{Keyspace, Op, is_session_key, raw_ops};
use crate::codec::Malformed;
use crate::lsn::{CommitTs, Lsn, Position, TimedLsn};
use crate::table::filter::key_hash;
use crate::table::times::CommitTimestamps;
use crate::table::{EntryRef, FoundVersion, InternalKey, RangeDelete, is_system_key};
use crate::{KeyBound, KeyRange};

use super::manifest::TimelineEvent;
use super::range_index::RangeDeleteIndex;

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
mod trees;

pub(crate) use change::RecordChanges;
pub(crate) use chunk_pool::ChunkPool;
pub(crate) use iter::MemtableCursor;

use arena::{Arena, ArenaEntry, EntryAddress, SplitKey};
use change::InsertPlan;
use filter::{FilterSize, MemtableFilter};
use slots::SearchKey;
use trees::KeyspaceTrees;

/// Maximum number of operations to add before readers can take the lock.
const APPLY_OPS: usize = 128;
/// Number of entries that [`Memtable::for_each`] prefetches together, and of the cache lines for each.
const PREFETCH_ENTRIES: usize = 32;
const PREFETCH_LINES: usize = 3;

#[derive(Debug, Default)]
struct Inner {
    arena: Arena,
    trees: KeyspaceTrees,
    size: FilterSize,
    ranges: Vec<RangeDelete>,
    range_index: RangeDeleteIndex,
    /// Memory of the bounds in `ranges`.
    bound_bytes: usize,
    times: CommitTimestamps,
    events: Vec<TimelineEvent>,
    end: Option<Position>,
    /// Number of puts of system keys by their first byte, here and in the earlier memtables of the tree.
    system_puts: BTreeMap<u8, u64>,
}

/// A memtable. Views share it, because entries are only added and never changed, except for the results of sessions.
#[derive(Debug)]
pub(crate) struct Memtable {
    inner: RwLock<Inner>,
    // These are read without the lock. A reader's view is created after the records that it can see were added, so it
    // sees their changes.
    filter: MemtableFilter,
    has_ranges: AtomicBool,
    wasted_steps: AtomicU64,
    bytes: AtomicUsize,
}

impl Inner {
    fn add(&mut self, filter: &MemtableFilter, lsn: Lsn, NewEntry { key, value }: NewEntry<'_>) {
        if let SplitKey { keyspace: Some(space), rest: key } = key
            && is_session_key(Keyspace(space), key)
            && value.is_some_and(|value| self.overwrite(lsn, &InternalKey::new(Keyspace(space), key), value))
        {
            return;
        }
        let addr = self.arena.push(lsn, key, value);
        let key = self.arena.entry(addr).key;
        if let [_, kind, ..] = key
            && is_system_key(key)
            && value.is_some()
        {
            *self.system_puts.entry(*kind).or_default() += 1;
        }
        filter.add(key_hash(key), &mut self.size);
        self.trees.insert(&self.arena, key, addr);
    }

    /// Replaces the newest version of a key with a newer one of the same size. The order of the entries stays the same.
    fn overwrite(&mut self, lsn: Lsn, key: &[u8], value: &[u8]) -> bool {
        self.find(key, Lsn::MAX).is_some_and(|addr| self.arena.overwrite(addr, lsn, value))
    }

    /// Returns the newest version of `key` at or below `lsn`.
    fn find(&self, key: &[u8], lsn: Lsn) -> Option<EntryAddress> {
        let addr = self.trees.of(key)?.at_or_after(&self.arena, &SearchKey { key, lsn })?;
        (self.arena.entry(addr).key == key).then_some(addr)
    }

    fn bytes(&self) -> usize {
        let lists = self.range_index.bytes()
            + self.ranges.capacity() * size_of::<RangeDelete>()
            + self.events.capacity() * size_of::<TimelineEvent>();
        // The capacity of a vector is at most twice its length.
        let times = 2 * self.times.used_bytes();
        self.arena.bytes() + self.trees.bytes() + self.size.bytes() + self.bound_bytes + lists + times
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
            filter: MemtableFilter::new(memtable_bytes),
            has_ranges: AtomicBool::new(false),
            wasted_steps: AtomicU64::new(0),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Creates a memtable for the entries that fill one chunk of memory. It reuses a chunk from the start, if the pool has one.
    pub(crate) fn of_one_chunk(pool: &ChunkPool) -> Self {
        let memtable = Self::new(arena::CHUNK, pool);
        memtable.write().arena.reuse_first_chunk();
        memtable
    }

    /// Returns whether a memtable from [`Memtable::of_one_chunk`] has room for a change.
    pub(crate) fn fits_into_one_chunk(&self, change: &RecordChanges<'_>) -> bool {
        // Range deletes and timestamps are outside of the chunk.
        self.bytes() < 2 * arena::CHUNK && self.read().arena.used_bytes() + change.bytes <= arena::CHUNK
    }

    /// Carries over the counts of system-key puts from the previous memtable.
    pub(crate) fn after(self, previous: &Self) -> Self {
        self.write().system_puts.clone_from(&previous.read().system_puts);
        self
    }

    pub(crate) fn system_puts(&self, kind: u8) -> u64 {
        self.read().system_puts.get(&kind).copied().unwrap_or(0)
    }

    // Code under this lock only panics because of a bug, and then a release build aborts.
    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a record. Readers see it after the tree publishes its LSN. After an error nothing was added.
    pub(crate) fn apply(&self, at: Position, change: RecordChanges<'_>) -> Result<(), Malformed> {
        let mut inner = self.write();
        if !inner.arena.has_room(change.bytes) {
            return Err(Malformed("the memtable is full: it was not frozen in time"));
        }
        inner.times.push(at.lsn, at.ts)?;
        inner.end = Some(at);
        inner.events.extend(change.event);
        match change.plan {
            InsertPlan::Nothing => {}
            InsertPlan::One(op) => {
                if let Some(entry) = NewEntry::of(op) {
                    inner.add(&self.filter, at.lsn, entry);
                }
            }
            InsertPlan::InOrder(ops) => inner = self.add_all(inner, at.lsn, &mut raw_ops(ops).filter_map(NewEntry::of)),
            InsertPlan::Settled(entries, ranges) => {
                inner.bound_bytes += ranges.iter().map(|r| heap_bytes(&r.keys)).sum::<usize>();
                ranges.iter().for_each(|r| inner.range_index.insert(r));
                inner.ranges.extend(ranges);
                self.has_ranges.store(true, Ordering::Release);
                let mut entries =
                    entries.iter().map(|(key, value)| NewEntry { key: SplitKey::whole(key), value: *value });
                inner = self.add_all(inner, at.lsn, &mut entries);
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
        entries: &mut dyn Iterator<Item = NewEntry<'_>>,
    ) -> RwLockWriteGuard<'a, Inner> {
        for (n, entry) in entries.enumerate() {
            if n % APPLY_OPS == APPLY_OPS - 1 {
                drop(inner);
                inner = self.write();
            }
            inner.add(&self.filter, lsn, entry);
        }
        inner
    }

    /// Visits all entries in order, without copying them. Nothing can be added meanwhile, so the memtable should be frozen.
    pub(crate) fn for_each<E>(&self, mut visit: impl FnMut(EntryRef<'_>) -> Result<(), E>) -> Result<(), E> {
        let Inner { arena, trees, .. } = &*self.read();
        let mut walk = trees.walk(arena, None, false);
        let mut next = Vec::new();
        loop {
            next.extend(walk.by_ref().take(PREFETCH_ENTRIES));
            if next.is_empty() {
                return Ok(());
            }
            next.iter().for_each(|addr| arena.prefetch(*addr, PREFETCH_LINES));
            for ArenaEntry { key, lsn, value } in next.drain(..).map(|addr| arena.entry(addr)) {
                visit(EntryRef { key, lsn, value })?;
            }
        }
    }

    /// Returns the allocated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Counts steps that a scan has wasted on deleted keys. Returns the number before.
    pub(crate) fn add_wasted_steps(&self, steps: u64) -> u64 {
        self.wasted_steps.fetch_add(steps, Ordering::Relaxed)
    }

    pub(crate) fn wasted_steps(&self) -> u64 {
        self.wasted_steps.load(Ordering::Relaxed)
    }

    /// Returns the position of the last record; `None` if there is none.
    pub(crate) fn end(&self) -> Option<Position> {
        self.read().end
    }

    pub(crate) fn events(&self) -> Vec<TimelineEvent> {
        self.read().events.clone()
    }

    pub(crate) fn ranges(&self) -> Vec<RangeDelete> {
        if self.has_ranges() { self.read().ranges.clone() } else { Vec::new() }
    }

    pub(crate) fn times(&self) -> CommitTimestamps {
        self.read().times.clone()
    }

    /// Returns the last pair of LSN and commit timestamp at or below `lsn`.
    pub(crate) fn time_at(&self, lsn: Lsn) -> Option<TimedLsn> {
        self.read().times.last_where(|l, _| l <= lsn)
    }

    /// Returns the last pair of LSN and commit timestamp whose timestamp is at or below `ts`.
    pub(crate) fn lsn_at(&self, ts: CommitTs) -> Option<TimedLsn> {
        self.read().times.last_where(|_, t| t <= ts)
    }

    pub(crate) fn has_ranges(&self) -> bool {
        self.has_ranges.load(Ordering::Acquire)
    }

    /// Returns the highest LSN, at most `at`, of a range delete that covers `key`.
    pub(crate) fn covering(&self, key: &[u8], at: Lsn) -> Lsn {
        if self.has_ranges() { self.read().range_index.covering(key, at) } else { Lsn::ZERO }
    }

    pub(crate) fn covering_range(&self, key: &[u8], at: Lsn) -> Option<RangeDelete> {
        if self.has_ranges() { self.read().range_index.covering_range(key, at) } else { None }
    }

    /// Returns the lowest LSN above `lsn` of a range delete that covers `key`.
    pub(crate) fn first_covering(&self, key: &[u8], lsn: Lsn) -> Option<Lsn> {
        if self.has_ranges() { self.read().range_index.first_above(key, lsn) } else { None }
    }

    /// Returns the newest version of `key` at or below `lsn`. `hash` is the key's [`key_hash`].
    pub(crate) fn get(&self, key: &[u8], hash: u64, lsn: Lsn) -> Option<FoundVersion> {
        if !self.filter.may_contain(hash) {
            return None;
        }
        let inner = self.read();
        let entry = inner.arena.entry(inner.find(key, lsn)?);
        Some(FoundVersion::copied(entry.lsn, entry.value))
    }
}

fn heap_bytes(keys: &KeyRange) -> usize {
    match &keys.end {
        KeyBound::Key(end) => keys.start.capacity() + end.capacity(),
        KeyBound::End => keys.start.capacity(),
    }
}

/// A put or a delete to add to a memtable.
#[derive(Clone, Copy)]
struct NewEntry<'a> {
    key: SplitKey<'a>,
    /// `None` for a delete.
    value: Option<&'a [u8]>,
}

impl<'a> NewEntry<'a> {
    fn of(op: Op<'a>) -> Option<Self> {
        let split = |keyspace: Keyspace, rest| SplitKey { keyspace: Some(keyspace.0), rest };
        match op {
            Op::Put { keyspace, key, envelope } => Some(Self { key: split(keyspace, key), value: Some(envelope) }),
            Op::Delete { keyspace, key } => Some(Self { key: split(keyspace, key), value: None }),
            // Batches with range deletes use [`InsertPlan::Settled`] instead.
            Op::DeleteRange { .. } => None,
        }
    }
}
