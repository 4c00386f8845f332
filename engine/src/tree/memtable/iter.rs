//! Iterates over a memtable while others read and write it.
//!
//! The cursor copies a limited number of entries while it holds the lock, and returns them without it.

use std::ops::Range;
use std::sync::Arc;

use crate::lsn::Lsn;
use crate::table::{Bounds, EntryRef, below_end};

use super::Memtable;
use super::slots::Probe;

/// Limits per lock: copied entries, visited entries and copied bytes.
const CHUNK_ITEMS: usize = 64;
const CHUNK_VISITS: usize = 1024;
const CHUNK_BYTES: usize = 256 * 1024;
/// Number of entries to copy first. Many scans are short and need no more.
const FIRST_ITEMS: usize = 8;

/// Copied entries.
#[derive(Debug, Default)]
struct Chunk {
    bytes: Vec<u8>,
    entries: Vec<(Range<usize>, Lsn, Option<Range<usize>>)>,
}

impl Chunk {
    fn push(&mut self, entry: EntryRef<'_>) {
        let mut copy = |bytes: &[u8]| {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(bytes);
            start..self.bytes.len()
        };
        let key = copy(entry.key);
        let value = entry.value.map(&mut copy);
        self.entries.push((key, entry.lsn, value));
    }

    fn get(&self, index: usize) -> Option<EntryRef<'_>> {
        let (key, lsn, value) = self.entries.get(index)?;
        let slice = |at: &Range<usize>| self.bytes.get(at.clone()).unwrap_or_default();
        Some(EntryRef { key: slice(key), lsn: *lsn, value: value.as_ref().map(slice) })
    }
}

/// Iterates over the entries within bounds, at or below an LSN.
#[derive(Debug)]
pub(crate) struct MemtableCursor {
    memtable: Arc<Memtable>,
    bounds: Arc<Bounds>,
    reverse: bool,
    lsn: Lsn,
    /// The last visited entry. The next chunk starts after it.
    last: Option<(Vec<u8>, Lsn)>,
    /// Number of entries to copy next time.
    items: usize,
    chunk: Chunk,
    /// Index of the next entry in `chunk`. The current one is before it.
    next: usize,
    done: bool,
}

impl MemtableCursor {
    /// Creates a cursor before the first entry. Call [`MemtableCursor::advance`] next.
    pub(crate) fn new(memtable: Arc<Memtable>, bounds: Arc<Bounds>, reverse: bool, lsn: Lsn) -> Self {
        let chunk = Chunk::default();
        Self { memtable, bounds, reverse, lsn, last: None, items: FIRST_ITEMS, chunk, next: 0, done: false }
    }

    pub(crate) fn memtable(&self) -> &Memtable {
        &self.memtable
    }

    /// Returns the current entry, or `None` before the first one and at the end.
    pub(crate) fn entry(&self) -> Option<EntryRef<'_>> {
        self.chunk.get(self.next.checked_sub(1)?)
    }

    /// Moves to the next entry. Returns false at the end.
    pub(crate) fn advance(&mut self) -> bool {
        while self.next >= self.chunk.entries.len() {
            self.next = 0;
            self.chunk.bytes.clear();
            self.chunk.entries.clear();
            if self.done {
                return false;
            }
            self.fill();
        }
        self.next += 1;
        true
    }

    fn fill(&mut self) {
        let inner = self.memtable.read();
        let edge = if self.reverse { &self.bounds.high } else { &self.bounds.low };
        let from = match &self.last {
            Some((key, lsn)) => Some(Probe { key, lsn: *lsn }),
            None => (!edge.is_empty()).then_some(Probe { key: edge, lsn: Lsn::MAX }),
        };
        let mut walk = inner.trees.walk(&inner.arena, from.as_ref(), self.reverse).peekable();
        if let Some((key, lsn)) = &self.last {
            // Skip the last visited entry, unless it was overwritten.
            walk.next_if(|addr| matches!(inner.arena.entry(*addr), entry if entry.lsn == *lsn && entry.key == key));
        }
        let mut visits = 0;
        let mut bytes = 0;
        self.done = true;
        for addr in walk {
            let entry = inner.arena.entry(addr);
            let inside = if self.reverse {
                entry.key >= self.bounds.low.as_slice()
            } else {
                below_end(entry.key, &self.bounds.high)
            };
            if !inside {
                break;
            }
            visits += 1;
            if entry.lsn <= self.lsn {
                bytes += entry.key.len() + entry.value.map_or(0, <[u8]>::len);
                self.chunk.push(EntryRef { key: entry.key, lsn: entry.lsn, value: entry.value });
            }
            if self.chunk.entries.len() >= self.items || visits >= CHUNK_VISITS || bytes >= CHUNK_BYTES {
                let (key, lsn) = self.last.get_or_insert_default();
                key.clear();
                key.extend_from_slice(entry.key);
                *lsn = entry.lsn;
                self.done = false;
                break;
            }
        }
        self.items = (self.items * 2).min(CHUNK_ITEMS);
    }
}
