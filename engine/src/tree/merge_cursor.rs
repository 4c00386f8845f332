//! Merges sorted sources: by key (ascending) and LSN (descending), or in exactly the opposite order.
//!
//! Entries are borrowed from their source. The merge returns all versions that its sources return, and ends after an error.
//!
//! Only the source of the current entry has a large value in memory. The others keep the key, and read the value again when it is their
//! turn. So the memory of a merge does not grow with the number of tables times the size of their values.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use crate::error::Result;
use crate::fault::{Bug, planted};
use crate::lsn::Lsn;
use crate::table::cache::CachePolicy;
use crate::table::cursor::TableCursor;
use crate::table::filter::key_hash;
use crate::table::large_reads::LARGE_BYTES;
use crate::table::reader::Table;
use crate::table::superseded::SupersededVersion;
use crate::table::{EntryRef, FoundVersion, GetCounts, RangeDelete, VERSIONS_BEFORE_SEEK, key_head, successor};
use crate::{KeyBound, KeyRange};

use super::memtable::{Memtable, MemtableCursor};

#[derive(Debug)]
pub(crate) enum MergeSource {
    Memtable(MemtableCursor),
    Table(TableCursor),
    Level(LevelCursor),
    History(HistoryCursor),
}

impl MergeSource {
    /// Advances a table source with [`TableCursor::advance_in_block`], and returns the new key. Its value is not large,
    /// because that would have a block of its own.
    #[inline(always)]
    fn advance_in_block(&mut self) -> Option<&[u8]> {
        let (Self::Table(t) | Self::Level(LevelCursor { current: Some(t), .. })) = self else { return None };
        if t.advance_in_block() { Some(t.entry()?.key) } else { None }
    }

    fn advance(&mut self, skipped: &mut u64) -> Result<bool> {
        match self {
            Self::Memtable(m) => m.advance(skipped),
            Self::Table(t) => t.advance(),
            Self::Level(l) => l.advance(),
            Self::History(h) => h.advance(skipped),
        }
    }

    /// Returns the memory of the current value if it can be unloaded, or else 0.
    fn value_bytes(&self) -> usize {
        match self {
            Self::Memtable(m) => m.value_bytes(),
            Self::History(HistoryCursor { hit: Some(_), hit_bytes, .. }) => *hit_bytes,
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) => t.value_bytes(),
            Self::Level(l) => l.current.as_ref().map_or(0, TableCursor::value_bytes),
        }
    }

    /// Frees the current value if it has more than this many bytes.
    fn unload_above(&mut self, bytes: usize) {
        match self {
            _ if self.value_bytes() <= bytes => {}
            Self::Memtable(m) => m.unload(),
            Self::History(HistoryCursor { hit: Some(hit), .. }) => *hit = FoundVersion::copied(hit.lsn, None),
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) => t.unload(),
            Self::Level(l) => l.current.iter_mut().for_each(TableCursor::unload),
        }
    }

    fn load(&mut self) -> Result<()> {
        match self {
            Self::Memtable(m) => m.load(),
            Self::History(h) if h.hit.is_some() => h.reload_hit(),
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) => t.reload(),
            Self::Level(l) => l.current.as_mut().map_or(Ok(()), TableCursor::reload),
        }
    }

    fn key(&self) -> &[u8] {
        self.entry().map_or(&[], |entry| entry.key)
    }

    fn table(&self) -> Option<&Table> {
        match self {
            Self::Memtable(_) => None,
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) => Some(t.table()),
            Self::Level(l) => l.current.as_ref().map(TableCursor::table),
        }
    }

    /// Skips entries up to `to`, but at most to the end of the current table.
    fn seek(&mut self, to: &[u8]) -> Result<()> {
        let to = KeyBound::Key(to);
        match self {
            Self::Memtable(m) => m.seek(to),
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) => t.seek(to)?,
            Self::Level(l) => l.current.as_mut().map_or(Ok(()), |t| t.seek(to))?,
        }
        Ok(())
    }

    /// Seeks beyond a range delete that covers the current entry, unless the source may have a key that was written after it.
    fn jump_over(&mut self, range: &RangeDelete, reverse: bool) -> Result<()> {
        let to = if reverse { KeyBound::Key(range.keys.start.as_slice()) } else { range.keys.end.borrowed() };
        let is_older = self.table().is_some_and(|table| is_older_than(table.properties().max_lsn, range));
        match self {
            Self::Memtable(m) if is_older_than(m.max_lsn(), range) => m.seek(to),
            Self::Table(t) | Self::History(HistoryCursor { table: t, .. }) if is_older => t.seek(to)?,
            Self::Level(l) if is_older => l.jump_over(range, to)?,
            _ => {}
        }
        Ok(())
    }

    #[inline(always)]
    fn entry(&self) -> Option<EntryRef<'_>> {
        match self {
            Self::Table(t) | Self::Level(LevelCursor { current: Some(t), .. }) => t.entry(),
            Self::Level(_) => None,
            Self::Memtable(m) => m.entry(),
            Self::History(h) => h.entry(),
        }
    }
}

/// Returns whether a range delete is newer than everything in a source. Only the LSNs show that: a deeper level can be newer.
fn is_older_than(max_lsn: Lsn, range: &RangeDelete) -> bool {
    max_lsn < range.lsn || planted(Bug::JumpOverNewerKeys)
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
pub(crate) struct MergeCursor {
    /// Sources never move, because they are large.
    sources: Vec<MergeSource>,
    /// Sources with a current entry, in reverse order of these entries. The last one has the merge's current entry.
    heads: Vec<SourceHead>,
    reverse: bool,
    primed: bool,
    skipped: u64,
    /// Maximum size of a value that a source keeps while it waits for its turn.
    kept_bytes: usize,
    /// Whether a source may lack its value. Merges of small values never set this, and skip the checks.
    may_unload: bool,
}

impl MergeCursor {
    pub(crate) const fn new(sources: Vec<MergeSource>, reverse: bool) -> Self {
        Self {
            sources,
            heads: Vec::new(),
            reverse,
            primed: false,
            skipped: 0,
            kept_bytes: LARGE_BYTES,
            may_unload: false,
        }
    }

    /// Lets the sources keep large values of about this many bytes together, so that fewer are read twice.
    pub(crate) fn with_memory(self, bytes: usize) -> Self {
        Self { kept_bytes: LARGE_BYTES.max(bytes / self.sources.len().max(1)), ..self }
    }

    /// Whether the merge has met a large value, or [`MergeCursor::unload_above`] has freed one.
    pub(crate) const fn may_unload(&self) -> bool {
        self.may_unload
    }

    pub(crate) fn is_at_large_value(&self) -> bool {
        self.first().is_some_and(|source| source.value_bytes() > LARGE_BYTES)
    }

    /// Frees all values with more than this many bytes. The current entry is invalid until [`MergeCursor::load`] or the next step.
    pub(crate) fn unload_above(&mut self, bytes: usize) {
        for source in &mut self.sources {
            self.may_unload |= source.value_bytes() > bytes;
            source.unload_above(bytes);
        }
    }

    /// Makes sure that the current entry has its value.
    pub(crate) fn load(&mut self) -> Result<()> {
        self.change_first(MergeSource::load)
    }

    pub(crate) const fn skipped(&self) -> u64 {
        self.skipped
    }

    fn first(&self) -> Option<&MergeSource> {
        self.sources.get(self.heads.last()?.source)
    }

    /// Returns the current entry, or `None` before the first one and at the end.
    #[inline(always)]
    pub(crate) fn entry(&self) -> Option<EntryRef<'_>> {
        self.first()?.entry()
    }

    /// Returns the memtable that the current entry is in, if any.
    pub(crate) fn memtable(&self) -> Option<&Memtable> {
        match self.first() {
            Some(MergeSource::Memtable(m)) => Some(m.memtable()),
            _ => None,
        }
    }

    /// Returns the LSN that superseded the current entry, if it is in a history table.
    pub(crate) fn superseded(&self) -> Option<Lsn> {
        match self.first() {
            Some(MergeSource::History(h)) => Some(h.current.by),
            _ => None,
        }
    }

    /// Returns the main table that the current entry is in, if any.
    pub(crate) fn main_table(&self) -> Option<&Table> {
        self.first().filter(|source| !matches!(source, MergeSource::History(_)))?.table()
    }

    /// As [`MergeCursor::advance`], if a range delete covers the current entry. It may skip further entries that this one covers.
    pub(crate) fn advance_over(&mut self, range: &RangeDelete) -> Result<bool> {
        let reverse = self.reverse;
        self.change_first(|source| source.jump_over(range, reverse))?;
        self.advance()
    }

    /// As [`MergeCursor::advance`], but the source of the current entry may skip its entries up to `to`. The others do not move.
    pub(crate) fn advance_source_to(&mut self, to: &[u8]) -> Result<bool> {
        self.change_first(|source| source.seek(to))?;
        self.advance()
    }

    fn change_first(&mut self, change: impl FnOnce(&mut MergeSource) -> Result<()>) -> Result<()> {
        let first = self.heads.last().and_then(|head| self.sources.get_mut(head.source));
        first.map_or(Ok(()), change).inspect_err(|_| self.heads.clear())
    }

    /// Moves to the next entry. Returns false at the end.
    #[inline(always)]
    pub(crate) fn advance(&mut self) -> Result<bool> {
        // Most steps cannot fail. Passing a `Result` through each layer would take much of their time.
        Ok((!self.may_unload && self.step_in_block()) || self.advance_any()?)
    }

    /// Advances if the source of the current entry has another entry in the same block. Otherwise returns false.
    fn step_in_block(&mut self) -> bool {
        let Some(&SourceHead { source, .. }) = self.heads.last() else { return false };
        let Some(key) = self.sources[source].advance_in_block() else { return false };
        if self.heads.len() > 1 {
            let head = head(key, self.reverse);
            self.reorder(SourceHead { head, source });
        }
        true
    }

    fn advance_any(&mut self) -> Result<bool> {
        let moved = if self.primed { self.step() } else { self.prime() };
        if moved.is_err() {
            self.heads.clear();
        } else if self.may_unload {
            self.load()?;
        }
        moved
    }

    fn prime(&mut self) -> Result<bool> {
        self.primed = true;
        let mut heads = Vec::with_capacity(self.sources.len());
        for (n, source) in self.sources.iter_mut().enumerate() {
            if source.advance(&mut self.skipped)? {
                heads.push(SourceHead { head: head(source.key(), self.reverse), source: n });
                self.may_unload |= source.value_bytes() > LARGE_BYTES;
                source.unload_above(self.kept_bytes);
            }
        }
        heads.sort_by(|a, b| self.order(b, a));
        self.heads = heads;
        Ok(!self.heads.is_empty())
    }

    fn step(&mut self) -> Result<bool> {
        let Some(&SourceHead { source: n, .. }) = self.heads.last() else { return Ok(false) };
        let source = &mut self.sources[n];
        if !source.advance(&mut self.skipped)? {
            self.heads.pop();
            return Ok(!self.heads.is_empty());
        }
        self.may_unload |= source.value_bytes() > LARGE_BYTES;
        let head = head(source.key(), self.reverse);
        if self.reorder(SourceHead { head, source: n }) && self.may_unload {
            self.sources[n].unload_above(self.kept_bytes);
        }
        Ok(true)
    }

    /// Replaces the last head after its source has moved. Returns whether it is another source's turn.
    #[inline(always)]
    fn reorder(&mut self, moved: SourceHead) -> bool {
        let last = self.heads.len() - 1;
        // The same source often has the next entry too, which one comparison shows.
        let at = match self.heads[..last].split_last() {
            Some((next, later)) if self.order(next, &moved).is_lt() => {
                later.partition_point(|other| self.order(other, &moved).is_gt())
            }
            _ => last,
        };
        if at < last {
            self.heads.copy_within(at..last, at + 1);
        }
        self.heads[at] = moved;
        at < last
    }

    #[inline(always)]
    fn order(&self, a: &SourceHead, b: &SourceHead) -> Ordering {
        if a.head == b.head { self.order_by_key(a.source, b.source) } else { a.head.cmp(&b.head) }
    }

    fn order_by_key(&self, a: usize, b: usize) -> Ordering {
        let (Some(a), Some(b)) = (self.sources[a].entry(), self.sources[b].entry()) else { return Ordering::Equal };
        let forward = a.key.cmp(b.key).then_with(|| b.lsn.cmp(&a.lsn));
        if self.reverse { forward.reverse() } else { forward }
    }
}

/// Returns the first bytes of a key, as a number in the order of the merge.
fn head(key: &[u8], reverse: bool) -> u128 {
    let head = key_head(key);
    if reverse { !head } else { head }
}

/// Iterates over the tables of one level, which do not overlap and are sorted by key.
#[derive(Debug)]
pub(crate) struct LevelCursor {
    tables: Arc<Vec<Arc<Table>>>,
    /// The indexes of the tables that were not read yet.
    left: Range<usize>,
    current: Option<TableCursor>,
    bounds: Arc<KeyRange>,
    reverse: bool,
    cache_policy: CachePolicy,
}

impl LevelCursor {
    /// Creates a cursor over `tables`, in which those without entries must come first.
    pub(crate) fn new(
        tables: &Arc<Vec<Arc<Table>>>,
        bounds: Arc<KeyRange>,
        reverse: bool,
        cache_policy: CachePolicy,
    ) -> Self {
        let before = |t: &Arc<Table>| t.properties().entries == 0 || t.properties().max_key < bounds.start;
        let not_behind = |t: &Arc<Table>| t.properties().entries == 0 || bounds.end.is_after(&t.properties().min_key);
        let from = tables.partition_point(before);
        let left = from..tables.partition_point(not_behind).max(from);
        Self { tables: Arc::clone(tables), left, current: None, bounds, reverse, cache_policy }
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
            self.current = Some(TableCursor::new(table, bounds, self.reverse, self.cache_policy));
        }
    }

    /// Seeks to `to` in the current table, and leaves out the following tables that the range delete covers completely.
    fn jump_over(&mut self, range: &RangeDelete, to: KeyBound<&[u8]>) -> Result<()> {
        let is_covered = |n: &usize| {
            let properties = self.tables.get(*n).map(|table| table.properties());
            properties.is_some_and(|p| {
                is_older_than(p.max_lsn, range) && range.keys.contains(&p.min_key) && range.keys.contains(&p.max_key)
            })
        };
        if self.reverse {
            self.left.end -= self.left.clone().rev().take_while(is_covered).count();
        } else {
            self.left.start += self.left.clone().take_while(is_covered).count();
        }
        self.current.as_mut().map_or(Ok(()), |current| current.seek(to))
    }
}

/// Iterates over the versions in a history table: over all if there is no `lsn`, or else over those that a read at `lsn` needs.
#[derive(Debug)]
pub(crate) struct HistoryCursor {
    table: TableCursor,
    lsn: Option<Lsn>,
    /// The decoded value of the table's current entry.
    current: SupersededVersion,
    /// The current key, and the number of its versions so far.
    key: Vec<u8>,
    versions: u64,
    /// The current version, if a point read has found it. The table's cursor is beyond its key then.
    hit: Option<FoundVersion>,
    /// The length of the value of `hit`, also while the value is unloaded.
    hit_bytes: usize,
}

impl HistoryCursor {
    pub(crate) const fn new(table: TableCursor, lsn: Option<Lsn>) -> Self {
        let current = SupersededVersion { by: Lsn::ZERO, put: false, envelope_at: 0 };
        Self { table, lsn, current, key: Vec::new(), versions: 0, hit: None, hit_bytes: 0 }
    }

    fn advance(&mut self, skipped: &mut u64) -> Result<bool> {
        self.hit = None;
        while self.table.advance()? {
            let Some(entry) = self.table.entry() else { break };
            self.current = SupersededVersion::decode(entry.value.unwrap_or_default())?;
            let Some(lsn) = self.lsn else { return Ok(true) };
            if entry.key != self.key {
                entry.key.clone_into(&mut self.key);
                self.versions = 0;
            }
            self.versions += 1;
            let is_visible = if self.versions < VERSIONS_BEFORE_SEEK {
                entry.lsn <= lsn && lsn < self.current.by
            } else {
                self.finish_key(lsn)?
            };
            if is_visible {
                return Ok(true);
            }
            *skipped += 1;
        }
        Ok(false)
    }

    /// Seeks to the next key, and returns whether a point read finds a version of the current one.
    fn finish_key(&mut self, lsn: Lsn) -> Result<bool> {
        let to = if self.table.is_reverse() { self.key.clone() } else { successor(&self.key) };
        self.table.seek(KeyBound::Key(&to))?;
        self.look_up(lsn)?;
        Ok(self.hit.is_some())
    }

    fn look_up(&mut self, lsn: Lsn) -> Result<()> {
        self.hit = self.table.table().get_superseded(&self.key, key_hash(&self.key), lsn, &mut GetCounts::default())?;
        self.hit_bytes = self.hit.as_ref().and_then(FoundVersion::value).map_or(0, <[u8]>::len);
        Ok(())
    }

    fn reload_hit(&mut self) -> Result<()> {
        match &self.hit {
            Some(hit) if hit.value().is_none() && self.hit_bytes > 0 => self.look_up(hit.lsn),
            _ => Ok(()),
        }
    }

    #[inline(always)]
    fn entry(&self) -> Option<EntryRef<'_>> {
        if let Some(hit) = &self.hit {
            return Some(EntryRef { key: &self.key, lsn: hit.lsn, value: hit.value() });
        }
        let entry = self.table.entry()?;
        let envelope = entry.value.and_then(|v| v.get(self.current.envelope_at..));
        Some(EntryRef { value: envelope.filter(|_| self.current.put), ..entry })
    }
}
