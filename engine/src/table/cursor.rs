//! Iterates over the entries of a table, forwards or backwards, without copying them.
//!
//! If the table's index is not pinned, the cursor looks up many blocks at once and then releases the index. A scan can
//! have a cursor in each of hundreds of history tables, and all their indexes together may not fit into memory.

use std::ops::Range;
use std::sync::Arc;

use crate::codec::Malformed;
use crate::error::Result;
use crate::lsn::Lsn;
use crate::{KeyBound, KeyRange};

use super::block::{Block, HEAD};
use super::budget::{self, BYTES_PER_STEP};
use super::cache::CachePolicy;
use super::format::BlockHandle;
use super::index::Index;
use super::large_reads::{self, LARGE_BYTES};
use super::meta_cache::MetaBlockRef;
use super::read_ahead::{READ_AHEAD_BYTES, ReadAhead};
use super::reader::Table;
use super::{EntryRef, transaction_reads};

/// Number of blocks to look up at once in an index that is not pinned: at first, and at most.
const LOOKUP_FIRST: usize = 8;
const LOOKUP_MOST: usize = 128;
/// Blocks to look up at once for cursors that bypass the cache. There are few, and each reads its whole table.
const LOOKUP_BYPASS: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct BlockStep {
    number: usize,
    handle: BlockHandle,
    /// Whether the range may end in this block.
    last: bool,
}

/// The next block to look up in the index.
#[derive(Clone, Copy, Debug)]
enum NextBlock {
    /// The first block of the range.
    First,
    At(usize),
    None,
}

/// Iterates over the entries within bounds. After an error it is at its end.
#[derive(Debug)]
pub(crate) struct TableCursor {
    table: Arc<Table>,
    bounds: Arc<KeyRange>,
    reverse: bool,
    cache_policy: CachePolicy,
    /// The block after those in `ahead`.
    next_block: NextBlock,
    /// Blocks that were looked up in an unpinned index. The next one is the last element.
    ahead: Vec<BlockStep>,
    lookup_count: usize,
    /// The current block. It is also `None` after [`TableCursor::unload`].
    block: Option<Arc<Block>>,
    handle: BlockHandle,
    /// The size of the current block in memory if it has a single entry, as the block of a large value does. Otherwise 0.
    entry_bytes: usize,
    /// The remaining entries of `block` are `at..end`.
    at: usize,
    end: usize,
    read_ahead: ReadAhead,
    /// The current entry. `key` starts with the block's prefix.
    key: Vec<u8>,
    lsn: Lsn,
    value: Option<Range<usize>>,
    valid: bool,
}

impl TableCursor {
    /// Creates a cursor before the first entry. Call [`TableCursor::advance`] next.
    pub(crate) fn new(table: Arc<Table>, bounds: Arc<KeyRange>, reverse: bool, cache_policy: CachePolicy) -> Self {
        Self {
            table,
            bounds,
            reverse,
            cache_policy,
            next_block: NextBlock::First,
            ahead: Vec::new(),
            lookup_count: if cache_policy == CachePolicy::Bypass { LOOKUP_BYPASS } else { LOOKUP_FIRST },
            block: None,
            handle: BlockHandle::default(),
            entry_bytes: 0,
            at: 0,
            end: 0,
            read_ahead: ReadAhead::default(),
            key: Vec::new(),
            lsn: Lsn::ZERO,
            value: None,
            valid: false,
        }
    }

    pub(crate) fn table(&self) -> &Table {
        &self.table
    }

    pub(crate) const fn is_reverse(&self) -> bool {
        self.reverse
    }

    /// Returns the current entry, or `None` before the first one and at the end.
    #[inline(always)]
    pub(crate) fn entry(&self) -> Option<EntryRef<'_>> {
        if !self.valid {
            return None;
        }
        let value = self.value.as_ref().zip(self.block.as_ref()).map(|(at, block)| block.value(at));
        Some(EntryRef { key: &self.key, lsn: self.lsn, value })
    }

    /// Returns the memory that the current value needs, if it has a block of its own.
    pub(crate) const fn value_bytes(&self) -> usize {
        self.entry_bytes
    }

    /// Frees a value that has a block of its own. Only the key and the LSN of the entry are valid until [`TableCursor::reload`].
    pub(crate) fn unload(&mut self) {
        self.block.take_if(|block| block.len() == 1);
    }

    pub(crate) fn reload(&mut self) -> Result<()> {
        if self.valid && self.block.is_none() {
            large_reads::reserve(self.entry_bytes)?;
            self.block = Some(self.table.block(self.handle, self.cache_policy)?);
        }
        Ok(())
    }

    /// Moves to the next entry. Returns false at the end.
    pub(crate) fn advance(&mut self) -> Result<bool> {
        self.valid = false;
        if !self.step().inspect_err(|_| self.continue_at(NextBlock::None))? {
            self.continue_at(NextBlock::None);
            return Ok(false);
        }
        self.valid = true;
        Ok(true)
    }

    /// As [`TableCursor::advance`], but much cheaper. Does nothing and returns false unless the current block has another intact entry.
    pub(crate) fn advance_in_block(&mut self) -> bool {
        self.valid && self.at < self.end && self.read_entry() == Ok(true)
    }

    /// Skips the keys below `to`, or in reverse the others. `to` must be beyond the current entry, so only a forward cursor can seek to
    /// the end of all keys. Call [`TableCursor::advance`] next.
    pub(crate) fn seek(&mut self, to: KeyBound<&[u8]>) -> Result<()> {
        self.valid = false;
        let KeyBound::Key(to) = to else {
            self.continue_at(NextBlock::None);
            return Ok(());
        };
        let bounds = self.bounds.borrowed();
        let left = if self.reverse { KeyRange::between(bounds.start, to) } else { KeyRange { start: to, ..bounds } };
        if left.is_empty() {
            self.continue_at(NextBlock::None);
            return Ok(());
        }
        self.bounds = Arc::new(left.to_vec());
        if let Some(block) = &self.block {
            let slot = block.lower_bound(to).map_err(|m| self.table.damaged(self.handle.offset, m))?;
            if self.reverse {
                self.end = slot.min(self.end);
            } else {
                self.at = slot;
            }
        }
        if self.at >= self.end {
            self.continue_at(NextBlock::First);
        }
        Ok(())
    }

    fn continue_at(&mut self, next: NextBlock) {
        self.block = None;
        self.entry_bytes = 0;
        self.next_block = next;
        self.ahead.clear();
        self.read_ahead = ReadAhead::default();
        self.at = 0;
        self.end = 0;
    }

    fn step(&mut self) -> Result<bool> {
        while self.at >= self.end {
            if !self.load()? {
                return Ok(false);
            }
        }
        self.read_entry().map_err(|m| self.table.damaged(self.handle.offset, m))
    }

    /// Makes the next remaining entry of the block the current one. An error changes nothing.
    #[inline(always)]
    fn read_entry(&mut self) -> std::result::Result<bool, Malformed> {
        let Some(block) = &self.block else { return Ok(false) };
        let index = if self.reverse { self.end - 1 } else { self.at };
        let entry = block.entry(index)?;
        self.key.truncate(block.prefix().len());
        entry.put_tail(&mut self.key);
        self.lsn = entry.lsn;
        self.value = entry.value;
        if self.reverse {
            self.end -= 1;
        } else {
            self.at += 1;
        }
        Ok(true)
    }

    /// Loads the next block of the range. Returns false at the end.
    #[inline(never)]
    fn load(&mut self) -> Result<bool> {
        let Some(step) = self.next_step()? else { return Ok(false) };
        // Drop the old block first, so that its memory can be reused.
        let passed = self.block.take().map_or(0, |block| block.len());
        let block = self.fetch(step)?;
        let bytes = block.weight() as usize;
        self.entry_bytes = if block.len() == 1 { bytes } else { 0 };
        budget::spend((passed + bytes.min(LARGE_BYTES) / BYTES_PER_STEP) as u64)?;
        // The block may come from the cache, but the caller copies it.
        large_reads::reserve(bytes)?;
        let damaged = |m| self.table.damaged(step.handle.offset, m);
        let at = block.lower_bound(&self.bounds.start).map_err(damaged)?;
        let end = match &self.bounds.end {
            KeyBound::Key(end) if step.last => block.lower_bound(end).map_err(damaged)?,
            _ => block.len(),
        };
        self.at = at;
        self.end = end;
        self.key.clear();
        self.key.reserve(block.prefix().len() + 2 * HEAD);
        self.key.extend_from_slice(block.prefix());
        self.block = Some(block);
        self.handle = step.handle;
        Ok(true)
    }

    fn next_step(&mut self) -> Result<Option<BlockStep>> {
        if let Some(step) = self.ahead.pop() {
            return Ok(Some(step));
        }
        if matches!(self.next_block, NextBlock::None) {
            return Ok(None);
        }
        let index = self.table.index_for(self.cache_policy)?;
        let most = if matches!(index, MetaBlockRef::Pinned(_)) { 1 } else { self.lookup_count };
        let first = self.step_in(&index, self.next_block);
        let mut next = first.map_or(NextBlock::None, |step| self.block_after(step));
        let mut ahead = std::mem::take(&mut self.ahead);
        while ahead.len() + 1 < most
            && let Some(step) = self.step_in(&index, next)
        {
            ahead.push(step);
            next = self.block_after(step);
        }
        drop(index);
        ahead.reverse();
        self.lookup_count = match self.cache_policy {
            CachePolicy::Keep => most.saturating_mul(4).clamp(LOOKUP_FIRST, LOOKUP_MOST),
            CachePolicy::Bypass => LOOKUP_BYPASS,
        };
        self.next_block = next;
        self.ahead = ahead;
        Ok(first)
    }

    /// Looks up the block `next` in the index. Returns `None` at the end of the range.
    fn step_in(&self, index: &Index, next: NextBlock) -> Option<BlockStep> {
        let KeyRange { start, end } = self.bounds.borrowed();
        let number = match next {
            NextBlock::At(number) => number,
            NextBlock::First if self.reverse => index.find_bound(end).min(index.len().saturating_sub(1)),
            NextBlock::First => index.find(start),
            NextBlock::None => return None,
        };
        let handle = index.place(number)?;
        let reaches_end = |block: usize| end.key().is_some_and(|end| index.reaches(block, end));
        // Keys increase from block to block, so all further blocks are out of range too.
        let is_beyond =
            if self.reverse { !index.reaches(number, start) } else { number.checked_sub(1).is_some_and(reaches_end) };
        if is_beyond {
            return None;
        }
        Some(BlockStep { number, handle, last: reaches_end(number) })
    }

    /// Returns the block that follows in the direction of the cursor.
    fn block_after(&self, step: BlockStep) -> NextBlock {
        if self.reverse {
            step.number.checked_sub(1).map_or(NextBlock::None, NextBlock::At)
        } else {
            NextBlock::At(step.number + 1)
        }
    }

    /// Returns the file offset up to which the cursor has read ahead.
    #[cfg(all(test, feature = "sim"))]
    pub(super) fn read_to(&self) -> u64 {
        let read = self.read_ahead.bytes();
        read.offset + read.bytes.len() as u64
    }

    fn fetch(&mut self, step: BlockStep) -> Result<Arc<Block>> {
        let handle = step.handle;
        let table = &self.table;
        if self.reverse || handle.len > READ_AHEAD_BYTES {
            return table.block(handle, self.cache_policy);
        }
        if self.cache_policy == CachePolicy::Keep
            && let Some(block) = table.cached(handle)
        {
            self.read_ahead.cache_hit();
            return Ok(block);
        }
        if !self.read_ahead.has(handle) && !self.read_ahead(step)? {
            let block = self.table.read_block(handle)?;
            self.table.offer(handle, &block);
            return Ok(block);
        }
        let block = Arc::new(self.table.block_in(handle, self.read_ahead.bytes())?);
        if self.cache_policy == CachePolicy::Keep {
            self.table.offer(handle, &block);
        }
        Ok(block)
    }

    /// Reads the block and some of those after it, if that is useful. Returns false if only the block itself should be
    /// read. An error of a block that the scan may never need must not fail the scan, so it also returns false then.
    fn read_ahead(&mut self, step: BlockStep) -> Result<bool> {
        if (step.last && self.cache_policy == CachePolicy::Keep) || transaction_reads::is_active() {
            return Ok(false);
        }
        let Some(bytes) = self.read_ahead.bytes_wanted(step.handle, self.cache_policy, self.table.cache()) else {
            return Ok(false);
        };
        let read = match self.table.pinned_index() {
            Some(index) => {
                let end = self.bounds.end.key();
                let within = |n: &usize| end.is_none_or(|end| !index.reaches(n - 1, end));
                let next = (step.number + 1..index.len()).take_while(within).filter_map(|n| index.place(n));
                self.table.read_ahead(&mut self.read_ahead, step.handle, next, bytes)
            }
            None => {
                let next = self.ahead.iter().rev().map(|s| s.handle);
                self.table.read_ahead(&mut self.read_ahead, step.handle, next, bytes)
            }
        };
        match read {
            Err(_) if self.cache_policy == CachePolicy::Keep => Ok(false),
            read => read.map(|()| true),
        }
    }
}
