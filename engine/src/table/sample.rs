//! Samples the keys and entries of a table, to find out how its data is distributed.

use std::ops::Range;

use crate::KeyRange;
use crate::error::Result;

use super::EntryRef;
use super::cache::CachePolicy;
use super::format::BlockHandle;
use super::index::Index;
use super::meta_cache::MetaBlockRef;
use super::reader::Table;

/// A key that separates two blocks of a table, and need not exist in it. Samples are ordered by their keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeySample {
    pub(crate) key: Vec<u8>,
    /// Approximate size of the data between the table's previous sample and this one.
    pub(crate) bytes: u64,
}

/// The data blocks of a table, by their numbers.
pub(crate) struct DataBlocks<'a> {
    table: &'a Table,
    index: MetaBlockRef<'a, Index>,
}

impl DataBlocks<'_> {
    /// Returns the blocks that can have keys within the bounds. Only the first and the last of them can have other keys.
    pub(crate) fn within(&self, bounds: &KeyRange) -> Range<usize> {
        let last = self.index.find_bound(bounds.end.borrowed());
        self.index.find(&bounds.start)..last + 1
    }

    /// Returns the size of these blocks in the file. Those beyond the last one have none.
    pub(crate) fn bytes(&self, blocks: Range<usize>) -> u64 {
        let offset = |block| self.index.place(block).map_or(self.table.data_bytes(), |handle| handle.offset);
        offset(blocks.end).saturating_sub(offset(blocks.start))
    }

    /// Returns the block that contains the middle byte of these blocks.
    pub(crate) fn middle(&self, blocks: Range<usize>) -> usize {
        let half = self.bytes(blocks.clone()) / 2;
        let mut low = blocks.start;
        let mut high = blocks.end;
        while high - low > 1 {
            let middle = low.midpoint(high);
            *if self.bytes(blocks.start..middle) <= half { &mut low } else { &mut high } = middle;
        }
        low
    }

    /// Reads a block past the cache, and calls `visit` with its entries in ascending order.
    pub(crate) fn read(&self, block: usize, visit: impl FnMut(EntryRef<'_>) -> Result<()>) -> Result<()> {
        self.index.place(block).map_or(Ok(()), |handle| self.table.visit_block(handle, visit))
    }
}

impl Table {
    /// Returns the size of all data blocks in the file.
    pub(crate) const fn data_bytes(&self) -> u64 {
        self.properties.ranges.offset
    }

    /// Loads the index.
    pub(crate) fn data_blocks(&self) -> Result<DataBlocks<'_>> {
        Ok(DataBlocks { table: self, index: self.index()? })
    }

    /// Returns up to `count` keys in ascending order.
    ///
    /// # Errors
    /// `Corruption` of the index, or `Io`.
    pub(crate) fn sample_keys(&self, count: usize) -> Result<Vec<KeySample>> {
        let index = self.index_for(CachePolicy::Bypass)?;
        let blocks = index.len();
        let count = count.min(index.len());
        let share = self.bytes.checked_div(count as u64).unwrap_or_default();
        Ok((1..=count).map(|n| KeySample { key: index.separator(n * blocks / count - 1), bytes: share }).collect())
    }

    /// Reads up to `count` blocks at equal distances, and calls `visit` with their entries in ascending order.
    ///
    /// # Errors
    /// `Corruption`, `Io`, or those of `visit`.
    pub(crate) fn sample_entries(&self, count: usize, mut visit: impl FnMut(EntryRef<'_>) -> Result<()>) -> Result<()> {
        let index = self.index_for(CachePolicy::Bypass)?;
        let count = count.min(index.len());
        let mut handles = (0..count).filter_map(|n| index.place(n * index.len() / count));
        handles.try_for_each(|handle| self.visit_block(handle, &mut visit))
    }

    fn visit_block(&self, handle: BlockHandle, mut visit: impl FnMut(EntryRef<'_>) -> Result<()>) -> Result<()> {
        let block = self.read_block(handle)?;
        let mut key = block.prefix().to_vec();
        for slot in 0..block.len() {
            let entry = block.entry(slot).map_err(|m| self.damaged(handle.offset, m))?;
            key.truncate(block.prefix().len());
            entry.put_tail(&mut key);
            visit(EntryRef { key: &key, lsn: entry.lsn, value: entry.value.as_ref().map(|at| block.value(at)) })?;
        }
        Ok(())
    }
}
