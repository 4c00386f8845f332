//! Merges sorted sources: by key (ascending) and LSN (descending), or in exactly the opposite order.
//!
//! Entries are borrowed from their source. The merge returns all versions, and ends after an error.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use crate::error::Result;
use crate::lsn::Lsn;
use crate::table::cache::Caching;
use crate::table::cursor::TableCursor;
use crate::table::reader::Table;
use crate::table::superseded::Superseded;
use crate::table::{Bounds, EntryRef, below_end, key_head};

use super::memtable::{Memtable, MemtableCursor};

/// A sorted source of entries.
#[derive(Debug)]
pub(crate) enum Source {
    Memtable(MemtableCursor),
    Table(TableCursor),
    Level(LevelCursor),
    History(HistoryCursor),
}

impl Source {
    fn advance(&mut self) -> Result<bool> {
        match self {
            Self::Memtable(m) => Ok(m.advance()),
            Self::Table(t) => t.advance(),
            Self::Level(l) => l.advance(),
            Self::History(h) => h.advance(),
        }
    }

    fn entry(&self) -> Option<EntryRef<'_>> {
        match self {
            Self::Memtable(m) => m.entry(),
            Self::Table(t) => t.entry(),
            Self::Level(l) => l.current.as_ref().and_then(TableCursor::entry),
            Self::History(h) => h.entry(),
        }
    }
}

/// A source that has a current entry, with the first bytes of that entry's key. Comparing those bytes is usually
/// enough, and faster than reading the entry.
#[derive(Clone, Copy, Debug)]
struct SourceHead {
    head: u128,
    source: usize,
}

/// Merges several sources. A new merge is before its first entry.
#[derive(Debug)]
pub(crate) struct Merge {
    /// Sources never move, because they are large.
    sources: Vec<Source>,
    /// Sources with a current entry, in reverse order of these entries. The last one has the merge's current entry.
    standing: Vec<SourceHead>,
    reverse: bool,
    primed: bool,
}

impl Merge {
    pub(crate) const fn new(sources: Vec<Source>, reverse: bool) -> Self {
        Self { sources, standing: Vec::new(), reverse, primed: false }
    }

    fn first(&self) -> Option<&Source> {
        self.sources.get(self.standing.last()?.source)
    }

    /// Returns the current entry, or `None` before the first one and at the end.
    pub(crate) fn entry(&self) -> Option<EntryRef<'_>> {
        self.first()?.entry()
    }

    /// Returns the memtable that the current entry is in, if any.
    pub(crate) fn memtable(&self) -> Option<&Memtable> {
        match self.first() {
            Some(Source::Memtable(m)) => Some(m.memtable()),
            _ => None,
        }
    }

    /// Returns the LSN that superseded the current entry, if it is in a history table.
    pub(crate) fn superseded(&self) -> Option<Lsn> {
        match self.first() {
            Some(Source::History(h)) => Some(h.by),
            _ => None,
        }
    }

    /// Marks the table or memtable of the current entry as crowded. Returns false if compaction cannot help: in tables
    /// it only removes deletes.
    pub(crate) fn mark_crowded(&self) -> bool {
        let table = match self.first() {
            Some(Source::Memtable(m)) => {
                m.memtable().mark_crowded();
                return true;
            }
            Some(Source::Table(t)) => Some(t.table()),
            Some(Source::Level(l)) => l.current.as_ref().map(TableCursor::table),
            Some(Source::History(_)) | None => None,
        };
        let table = table.filter(|_| self.entry().is_some_and(|e| e.value.is_none()));
        table.inspect(|t| t.mark_crowded()).is_some()
    }

    /// Moves to the next entry. Returns false at the end.
    pub(crate) fn advance(&mut self) -> Result<bool> {
        let moved = if self.primed { self.step() } else { self.prime() };
        if moved.is_err() {
            self.standing.clear();
        }
        moved
    }

    fn prime(&mut self) -> Result<bool> {
        self.primed = true;
        let mut standing = Vec::with_capacity(self.sources.len());
        for (n, source) in self.sources.iter_mut().enumerate() {
            if source.advance()? {
                standing.push(SourceHead { head: head(source, self.reverse), source: n });
            }
        }
        standing.sort_by(|a, b| self.order(b, a));
        self.standing = standing;
        Ok(!self.standing.is_empty())
    }

    fn step(&mut self) -> Result<bool> {
        // With a single remaining source, no order has to be determined.
        if let [SourceHead { source: n, .. }] = self.standing.as_slice() {
            let moved = self.sources.get_mut(*n).map_or(Ok(false), Source::advance)?;
            if !moved {
                self.standing.clear();
            }
            return Ok(moved);
        }
        let Some(SourceHead { source: n, .. }) = self.standing.pop() else { return Ok(false) };
        let Some(source) = self.sources.get_mut(n) else { return Ok(false) };
        if !source.advance()? {
            return Ok(!self.standing.is_empty());
        }
        let moved = SourceHead { head: head(source, self.reverse), source: n };
        // The same source often has the next entry too, which one comparison shows.
        let at = match self.standing.last() {
            Some(next) if self.order(next, &moved).is_lt() => {
                self.standing.partition_point(|other| self.order(other, &moved).is_gt())
            }
            _ => self.standing.len(),
        };
        self.standing.insert(at, moved);
        Ok(true)
    }

    fn order(&self, a: &SourceHead, b: &SourceHead) -> Ordering {
        let by_key = || {
            let entry = |s: &SourceHead| self.sources.get(s.source).and_then(Source::entry);
            let Some((a, b)) = entry(a).zip(entry(b)) else { return Ordering::Equal };
            let forward = a.key.cmp(b.key).then_with(|| b.lsn.cmp(&a.lsn));
            if self.reverse { forward.reverse() } else { forward }
        };
        a.head.cmp(&b.head).then_with(by_key)
    }
}

/// Returns the first bytes of the source's current key, as a number in the order of the merge.
fn head(source: &Source, reverse: bool) -> u128 {
    let head = key_head(source.entry().map_or(&[], |e| e.key));
    if reverse { !head } else { head }
}

/// Iterates over the tables of one level, which do not overlap and are sorted by key.
#[derive(Debug)]
pub(crate) struct LevelCursor {
    tables: Arc<Vec<Arc<Table>>>,
    /// The tables that were not read yet.
    left: Range<usize>,
    current: Option<TableCursor>,
    bounds: Arc<Bounds>,
    reverse: bool,
    caching: Caching,
}

impl LevelCursor {
    /// Tables without entries must come first.
    pub(crate) fn new(tables: &Arc<Vec<Arc<Table>>>, bounds: Arc<Bounds>, reverse: bool, caching: Caching) -> Self {
        let before = |t: &Arc<Table>| t.properties().entries == 0 || t.properties().max_key < bounds.low;
        let not_behind =
            |t: &Arc<Table>| t.properties().entries == 0 || below_end(&t.properties().min_key, &bounds.high);
        let from = tables.partition_point(before);
        let left = from..tables.partition_point(not_behind).max(from);
        Self { tables: Arc::clone(tables), left, current: None, bounds, reverse, caching }
    }

    fn advance(&mut self) -> Result<bool> {
        loop {
            if let Some(current) = &mut self.current
                && current.advance()?
            {
                return Ok(true);
            }
            let next = if self.reverse { self.left.next_back() } else { self.left.next() };
            let Some(table) = next.and_then(|n| self.tables.get(n)) else {
                self.current = None;
                return Ok(false);
            };
            let table = Arc::clone(table);
            let bounds = Arc::clone(&self.bounds);
            self.current = Some(TableCursor::new(table, bounds, self.reverse, self.caching));
        }
    }
}

/// Iterates over the versions in a history table that a read at `lsn` can see, or over all if there is no `lsn`.
#[derive(Debug)]
pub(crate) struct HistoryCursor {
    table: TableCursor,
    lsn: Option<Lsn>,
    /// The LSN that superseded the current version.
    by: Lsn,
    /// Whether the current version is a put, and the offset of its envelope.
    present: (bool, usize),
}

impl HistoryCursor {
    pub(crate) const fn new(table: TableCursor, lsn: Option<Lsn>) -> Self {
        Self { table, lsn, by: Lsn::ZERO, present: (false, 0) }
    }

    fn advance(&mut self) -> Result<bool> {
        while self.table.advance()? {
            let Some(entry) = self.table.entry() else { break };
            let s = Superseded::decode(entry.value.unwrap_or_default())?;
            (self.by, self.present) = (s.by, (s.put, s.envelope_at));
            if self.lsn.is_none_or(|lsn| entry.lsn <= lsn && lsn < s.by) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn entry(&self) -> Option<EntryRef<'_>> {
        let entry = self.table.entry()?;
        let (put, at) = self.present;
        let envelope = entry.value.and_then(|v| v.get(at..));
        Some(EntryRef { value: envelope.filter(|_| put), ..entry })
    }
}
