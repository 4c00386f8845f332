//! Iterates over a memtable while others read and write it.
//!
//! The cursor copies a limited number of entries while it holds the lock, and returns them without it. It copies a large value only
//! in [`MemtableCursor::load`].

use std::ops::Range;
use std::sync::Arc;

use crate::error::Result;
use crate::lsn::Lsn;
use crate::table::budget::{self, BYTES_PER_STEP};
use crate::table::large_reads::{self, LARGE_BYTES};
use crate::table::{EntryRef, KeyVersion, VERSIONS_BEFORE_SEEK};
use crate::{KeyBound, KeyRange};

use super::Memtable;
use super::arena::ArenaEntry;
use super::slots::SearchKey;

/// Limits per lock: copied entries, visited entries and copied bytes.
const CHUNK_ITEMS: usize = 64;
const CHUNK_VISITS: u64 = 1024;
const CHUNK_BYTES: usize = 256 * 1024;
/// Number of entries to copy first. Many scans are short, or take most of their entries from tables.
const FIRST_ITEMS: usize = 2;
/// Initial memory for the copies, in bytes.
const FIRST_BYTES: usize = 512;

/// The entries that a cursor has copied while it held the lock.
#[derive(Debug, Default)]
struct Chunk {
    bytes: Vec<u8>,
    entries: Vec<CopiedEntry>,
    /// The length of the last entry's value if it is large, or else 0. Its range is at the end of `bytes`, or beyond it.
    large_bytes: usize,
}

/// An entry whose key and value are in [`Chunk::bytes`].
#[derive(Debug)]
struct CopiedEntry {
    key: Range<usize>,
    lsn: Lsn,
    value: Option<Range<usize>>,
}

impl Chunk {
    fn push(&mut self, entry: EntryRef<'_>) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(FIRST_BYTES);
        }
        let mut copy = |bytes: &[u8]| {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(bytes);
            start..self.bytes.len()
        };
        let key = copy(entry.key);
        let value = match entry.value {
            Some(large) if large.len() > LARGE_BYTES => {
                self.large_bytes = large.len();
                Some(key.end..key.end + large.len())
            }
            small => small.map(copy),
        };
        self.entries.push(CopiedEntry { key, lsn: entry.lsn, value });
    }

    fn unload(&mut self) {
        if let Some(CopiedEntry { key, .. }) = self.entries.last().filter(|_| self.large_bytes > 0) {
            self.bytes.truncate(key.end);
            self.bytes.shrink_to_fit();
        }
    }

    #[inline(always)]
    fn get(&self, index: usize) -> Option<EntryRef<'_>> {
        let CopiedEntry { key, lsn, value } = self.entries.get(index)?;
        let slice = |at: &Range<usize>| self.bytes.get(at.clone()).unwrap_or_default();
        Some(EntryRef { key: slice(key), lsn: *lsn, value: value.as_ref().map(slice) })
    }
}

/// Iterates over the entries within bounds, at or below an LSN.
#[derive(Debug)]
pub(crate) struct MemtableCursor {
    memtable: Arc<Memtable>,
    bounds: Arc<KeyRange>,
    reverse: bool,
    lsn: Lsn,
    /// Whether to return only the newest version of each key.
    newest_only: bool,
    /// The LSN of the memtable's last record when the chunk was copied.
    max_lsn: Lsn,
    /// The next chunk starts after this position.
    last: Option<KeyVersion>,
    /// Number of entries to copy next time.
    items: usize,
    chunk: Chunk,
    /// Index of the next entry in `chunk`. The current one is before it.
    next: usize,
    done: bool,
}

impl MemtableCursor {
    /// Creates a cursor before the first entry. Call [`MemtableCursor::advance`] next.
    pub(crate) fn new(memtable: Arc<Memtable>, bounds: Arc<KeyRange>, reverse: bool, lsn: Lsn) -> Self {
        Self {
            memtable,
            bounds,
            reverse,
            lsn,
            newest_only: false,
            max_lsn: Lsn::MAX,
            last: None,
            items: FIRST_ITEMS,
            chunk: Chunk::default(),
            next: 0,
            done: false,
        }
    }

    /// Leaves out all versions of a key except the newest one at or below the cursor's LSN.
    pub(crate) fn newest_only(self) -> Self {
        Self { newest_only: true, ..self }
    }

    /// Returns an LSN that no entry of the memtable exceeds, except for those that were added after the current one was read.
    pub(crate) const fn max_lsn(&self) -> Lsn {
        self.max_lsn
    }

    pub(crate) fn memtable(&self) -> &Memtable {
        &self.memtable
    }

    /// Returns the current entry, or `None` before the first one and at the end.
    #[inline(always)]
    pub(crate) fn entry(&self) -> Option<EntryRef<'_>> {
        self.chunk.get(self.next.checked_sub(1)?)
    }

    /// Returns the length of the current value if it is large, or else 0.
    pub(crate) const fn value_bytes(&self) -> usize {
        if self.next == self.chunk.entries.len() { self.chunk.large_bytes } else { 0 }
    }

    /// Copies the current value if it is large. Until then, it is empty.
    pub(crate) fn load(&mut self) -> Result<()> {
        let is_missing = |entry: &EntryRef<'_>| entry.value.is_some_and(|value| value.len() < self.value_bytes());
        let Some(EntryRef { key, lsn, .. }) = self.entry().filter(is_missing) else { return Ok(()) };
        large_reads::reserve(self.value_bytes())?;
        let inner = self.memtable.read();
        let value = inner.find(key, lsn).and_then(|addr| inner.arena.entry(addr).value).unwrap_or_default();
        debug_assert_eq!(value.len(), self.value_bytes());
        self.chunk.bytes.extend_from_slice(value);
        Ok(())
    }

    /// Frees what [`MemtableCursor::load`] has copied.
    pub(crate) fn unload(&mut self) {
        self.chunk.unload();
    }

    /// Moves to the next entry. Returns false at the end. Adds the number of entries that it steps over to `skipped`. Fails only if
    /// the thread has exceeded its budget.
    pub(crate) fn advance(&mut self, skipped: &mut u64) -> Result<bool> {
        while self.next >= self.chunk.entries.len() {
            self.chunk.unload();
            self.next = 0;
            self.chunk.large_bytes = 0;
            self.chunk.bytes.clear();
            self.chunk.entries.clear();
            if self.done {
                return Ok(false);
            }
            let passed = self.fill();
            *skipped += passed;
            budget::spend(passed + (self.chunk.entries.len() + self.chunk.bytes.len() / BYTES_PER_STEP) as u64)?;
        }
        self.next += 1;
        Ok(true)
    }

    /// Skips the keys below `to`, or in reverse the others. `to` must be beyond the current entry. Call [`MemtableCursor::advance`] next.
    pub(crate) fn seek(&mut self, to: KeyBound<&[u8]>) {
        let is_skipped = |key: &[u8]| if self.reverse { !to.is_after(key) } else { to.is_after(key) };
        while self.chunk.get(self.next).is_some_and(|entry| is_skipped(entry.key)) {
            self.next += 1;
        }
        if self.next >= self.chunk.entries.len() {
            match to {
                KeyBound::Key(to) => self.last = Some(KeyVersion { key: to.to_vec(), lsn: Lsn::MAX }),
                KeyBound::End => self.done = true,
            }
            self.items = FIRST_ITEMS;
        }
    }

    /// Copies the next chunk. Returns the number of entries that it has visited and not copied.
    fn fill(&mut self) -> u64 {
        let inner = self.memtable.read();
        let reverse = self.reverse;
        let lsn = self.lsn;
        self.max_lsn = inner.end.map_or(Lsn::ZERO, |end| end.lsn);
        let walk_from = |from: Option<SearchKey<'_>>| {
            inner.trees.walk(&inner.arena, from.as_ref(), reverse).map(|addr| inner.arena.entry(addr)).peekable()
        };
        // No entry has one of these LSNs, so a walk from there leaves out all versions of a key.
        let beyond = if reverse { Lsn::MAX } else { Lsn::ZERO };
        let KeyRange { start, end } = self.bounds.borrowed();
        // Without a bound on this side, the walk starts at the end of the memtable and needs no search.
        let edge = if reverse { end.into_key() } else { (!start.is_empty()).then_some(start) };
        let mut walk = walk_from(match &self.last {
            Some(KeyVersion { key, lsn }) => Some(SearchKey { key, lsn: *lsn }),
            None => edge.map(|key| SearchKey { key, lsn: Lsn::MAX }),
        });
        if let Some(KeyVersion { key, lsn }) = &self.last {
            // Skip the last visited entry, unless it was overwritten.
            walk.next_if(|entry| entry.lsn == *lsn && entry.key == key);
        }
        let is_inside = |e: &ArenaEntry<'_>| if reverse { e.key >= start } else { end.is_after(e.key) };
        let mut visits = 0;
        self.done = true;
        while let Some(first) = walk.next_if(is_inside) {
            let mut newest = Some(first).filter(|entry| entry.lsn <= lsn);
            let mut versions = 1;
            while self.newest_only
                && let Some(entry) = walk.next_if(|entry| entry.key == first.key)
            {
                versions += 1;
                if versions == VERSIONS_BEFORE_SEEK {
                    if reverse || newest.is_none() {
                        newest = inner.find(first.key, lsn).map(|addr| inner.arena.entry(addr));
                    }
                    walk = walk_from(Some(SearchKey { key: first.key, lsn: beyond }));
                } else if entry.lsn <= lsn && (reverse || newest.is_none()) {
                    newest = Some(entry);
                }
            }
            visits += versions;
            if let Some(ArenaEntry { key, lsn, value }) = newest {
                self.chunk.push(EntryRef { key, lsn, value });
            }
            let is_full = self.chunk.bytes.len() >= CHUNK_BYTES || self.chunk.large_bytes > 0;
            if self.chunk.entries.len() >= self.items || visits >= CHUNK_VISITS || is_full {
                let KeyVersion { key, lsn } = self.last.get_or_insert_default();
                key.clear();
                key.extend_from_slice(first.key);
                *lsn = if self.newest_only { beyond } else { first.lsn };
                self.done = false;
                break;
            }
        }
        self.items = (self.items * 4).min(CHUNK_ITEMS);
        visits - self.chunk.entries.len() as u64
    }
}
