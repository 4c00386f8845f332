//! Samples the keys and entries of a table, to find out how its data is distributed.

use crate::error::Result;

use super::EntryRef;
use super::cache::Caching;
use super::reader::Table;

impl Table {
    /// Returns up to `count` keys in ascending order, each with the approximate bytes of data between the previous key
    /// and it. The keys separate blocks and need not exist in the table.
    ///
    /// # Errors
    /// `Corruption` of the index, or `Io`.
    pub(crate) fn sample_keys(&self, count: usize) -> Result<Vec<(Vec<u8>, u64)>> {
        let index = self.index_for(Caching::Bypass)?;
        let blocks = index.len();
        let count = count.min(index.len());
        let share = self.bytes.checked_div(count as u64).unwrap_or_default();
        Ok((1..=count).map(|n| (index.separator(n * blocks / count - 1), share)).collect())
    }

    /// Reads up to `count` blocks at equal distances, and calls `visit` with their entries in ascending order.
    ///
    /// # Errors
    /// `Corruption`, `Io`, or those of `visit`.
    pub(crate) fn sample_entries(&self, count: usize, mut visit: impl FnMut(EntryRef<'_>) -> Result<()>) -> Result<()> {
        let index = self.index_for(Caching::Bypass)?;
        let count = count.min(index.len());
        for place in (0..count).filter_map(|n| index.place(n * index.len() / count)) {
            let block = self.read_block(place)?;
            let mut key = block.prefix().to_vec();
            for slot in 0..block.len() {
                let entry = block.entry(slot).map_err(|m| self.damaged(place.offset, m))?;
                key.truncate(block.prefix().len());
                entry.put_tail(&mut key);
                visit(EntryRef { key: &key, lsn: entry.lsn, value: entry.value.as_ref().map(|at| block.value(at)) })?;
            }
        }
        Ok(())
    }
}
