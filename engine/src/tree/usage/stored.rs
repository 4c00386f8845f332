//! Estimates the stored bytes of each child.
//!
//! Memtables are read completely. In the tables, the search reads the middle block of the largest *run* of blocks that it knows nothing
//! about. The index then shows how far the first and the last child of that block reach, and two shorter runs remain. With few children,
//! no run is left in the end. With many, the runs that are left are so short that no large child can hide in one.
//!
//! Names come only from stored keys within the prefix. The separators of an index can be parts of other keys, which the caller may not see.

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::sync::Arc;

use crate::KeyRange;
use crate::batch::Keyspace;
use crate::error::Result;
use crate::table::reader::Table;
use crate::table::{internal_key, internal_prefix, large_reads};
use crate::tree::memtable::MemtableCursor;
use crate::tree::view::View;

use super::sizes::ChildSizes;
use super::{ChildUsage, Usage, UsageQuery, child_name};

/// What each of the two passes over the tables may read, in bytes.
const PASS_BYTES: u64 = 64 << 20;
/// Each block counts with this many bytes more than its size, for the wait for the disk. So a pass reads at most 2,048 blocks.
const BLOCK_OVERHEAD: u64 = 32 << 10;
/// Maximum size of the names in the result, in bytes.
const NAMES_BYTES_MAX: usize = 1 << 20;

/// Consecutive blocks of a table whose bytes belong to no child yet. Runs are ordered by their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BlockRun {
    bytes: u64,
    table: usize,
    start: usize,
    end: usize,
}

struct UsageSearch<'a> {
    query: UsageQuery<'a>,
    bounds: Arc<KeyRange>,
    tables: Vec<&'a Table>,
    sizes: ChildSizes,
    /// What the current pass may still read.
    bytes_left: u64,
    is_late: &'a dyn Fn() -> bool,
}

/// Returns the largest children, without their live keys.
pub(super) fn estimate(view: &View, query: UsageQuery<'_>, is_late: &dyn Fn() -> bool) -> Result<Usage> {
    let bounds = Arc::new(internal_prefix(Keyspace::USER, query.prefix));
    let tables = view
        .version()
        .all_tables()
        .map(|table| &**table)
        .filter(|table| table.properties().overlaps(&bounds))
        .collect();
    let mut search =
        UsageSearch { query, bounds, tables, sizes: ChildSizes::default(), bytes_left: PASS_BYTES, is_late };
    for memtable in view.version().memtables() {
        search.add_memtable(MemtableCursor::new(
            Arc::clone(memtable),
            Arc::clone(&search.bounds),
            false,
            view.lsn(),
        ))?;
    }
    let runs = search.find_children()?;
    search.bytes_left = PASS_BYTES;
    let runs = search.complete_largest(runs)?;
    let mut names_bytes = 0;
    let fits = |(name, _): &(Vec<u8>, u64)| {
        names_bytes += name.len();
        names_bytes <= NAMES_BYTES_MAX
    };
    let child = |(name, stored_bytes): (Vec<u8>, u64)| ChildUsage {
        is_prefix: search.is_prefix(&name),
        name,
        stored_bytes,
        ..ChildUsage::default()
    };
    let children: Vec<_> = search.sizes.largest(query.limit).into_iter().take_while(fits).map(child).collect();
    let stored_bytes = search.sizes.total + runs.iter().map(|run| run.bytes).sum::<u64>();
    Ok(Usage {
        total: ChildUsage { name: query.prefix.to_vec(), is_prefix: true, stored_bytes, ..ChildUsage::default() },
        unlisted: (search.sizes.len() - children.len()) as u64,
        is_complete: runs.is_empty() && search.sizes.has_all_names(),
        children,
    })
}

impl UsageSearch<'_> {
    /// Returns the child that a stored key belongs to, or `None` if the key does not have the prefix.
    fn child_of<'k>(&self, internal_key: &'k [u8]) -> Option<&'k [u8]> {
        let key = internal_key.get(1..).filter(|_| internal_key.starts_with(&self.bounds.start))?;
        Some(child_name(key, self.query.prefix.len(), self.query.separator).unwrap_or(key))
    }

    fn is_prefix(&self, name: &[u8]) -> bool {
        child_name(name, self.query.prefix.len(), self.query.separator).is_some()
    }

    fn bounds_of(&self, name: &[u8]) -> KeyRange {
        if self.is_prefix(name) {
            internal_prefix(Keyspace::USER, name)
        } else {
            KeyRange::only(&internal_key(Keyspace::USER, name))
        }
    }

    fn may_read(&self) -> bool {
        self.bytes_left > 0 && !(self.is_late)()
    }

    fn add_memtable(&mut self, mut cursor: MemtableCursor) -> Result<()> {
        let mut name = Vec::new();
        let mut bytes = 0;
        while cursor.advance(&mut 0)?
            && let Some(entry) = cursor.entry()
            && let Some(child) = self.child_of(entry.key)
        {
            if child != name {
                if bytes > 0 {
                    self.sizes.add(&name, std::mem::take(&mut bytes));
                }
                child.clone_into(&mut name);
            }
            bytes += (entry.key.len() + entry.value.map_or(0, <[u8]>::len).max(cursor.value_bytes())) as u64;
        }
        if bytes > 0 {
            self.sizes.add(&name, bytes);
        }
        Ok(())
    }

    /// Divides the largest runs. Returns those that are left.
    fn find_children(&mut self) -> Result<Vec<BlockRun>> {
        let mut runs = BinaryHeap::new();
        for (n, table) in self.tables.iter().enumerate() {
            let properties = table.properties();
            let all = BlockRun { bytes: table.data_bytes(), table: n, start: 0, end: properties.data_blocks as usize };
            match [&properties.min_key, &properties.max_key].map(|key| self.child_of(key)) {
                [Some(first), Some(last)] if first == last => self.sizes.add(first, all.bytes),
                [Some(_), Some(_)] => runs.push(all),
                _ => {
                    let blocks = table.data_blocks()?;
                    let Range { start, end } = blocks.within(&self.bounds);
                    runs.push(BlockRun { bytes: blocks.bytes(start..end), start, end: end.min(all.end), ..all });
                }
            }
        }
        while self.may_read()
            && let Some(run) = runs.pop()
        {
            runs.extend(self.divide(run, None)?);
        }
        Ok(runs.into_vec())
    }

    /// Looks for the largest children in the runs, because they can have smaller parts in many tables. Returns the runs that are left.
    fn complete_largest(&mut self, runs: Vec<BlockRun>) -> Result<Vec<BlockRun>> {
        let mut by_table = BTreeMap::<usize, Vec<BlockRun>>::new();
        runs.into_iter().for_each(|run| by_table.entry(run.table).or_default().push(run));
        for (name, _) in self.sizes.largest(self.query.limit) {
            let bounds = self.bounds_of(&name);
            for (table, runs) in &mut by_table {
                if !self.tables[*table].properties().overlaps(&bounds) || !self.may_read() {
                    continue;
                }
                let blocks = self.tables[*table].data_blocks()?.within(&bounds);
                while let Some(at) = runs.iter().position(|run| run.start < blocks.end && blocks.start < run.end)
                    && self.may_read()
                {
                    let run = runs.swap_remove(at);
                    runs.extend(self.divide(run, Some(run.start.max(blocks.start)))?);
                }
            }
        }
        Ok(by_table.into_values().flatten().collect())
    }

    /// Reads a block of a run, by default the middle one. Adds what that shows, and returns the rest of the run.
    fn divide(&mut self, run: BlockRun, block: Option<usize>) -> Result<impl Iterator<Item = BlockRun> + use<>> {
        let blocks = self.tables[run.table].data_blocks()?;
        let block = block.unwrap_or_else(|| blocks.middle(run.start..run.end));
        // The children in the block with their uncompressed bytes. `None` stands for keys outside of the prefix.
        let mut parts = Vec::<(Option<Vec<u8>>, u64)>::new();
        blocks.read(block, |entry| {
            let child = self.child_of(entry.key);
            let bytes = (entry.key.len() + entry.value.map_or(0, <[u8]>::len)) as u64;
            match parts.last_mut().filter(|(last, _)| last.as_deref() == child) {
                Some((_, sum)) => *sum += bytes,
                None => parts.push((child.map(<[u8]>::to_vec), bytes)),
            }
            Ok(())
        })?;
        large_reads::release();
        let stored = blocks.bytes(block..block + 1);
        let raw = parts.iter().map(|(_, bytes)| bytes).sum::<u64>();
        self.bytes_left = self.bytes_left.saturating_sub(raw.max(stored) + BLOCK_OVERHEAD);
        let mut before = 0;
        for (name, bytes) in &parts {
            // This rounds the parts so that they add up to the block.
            let share = stored * (before + bytes) / raw - stored * before / raw;
            name.iter().for_each(|name| self.sizes.add(name, share));
            before += bytes;
        }
        let mut known = block..block + 1;
        if let Some((Some(first), _)) = parts.first() {
            known.start = (blocks.within(&self.bounds_of(first)).start + 1).clamp(run.start, block);
            self.sizes.add(first, blocks.bytes(known.start..block));
        }
        if let Some((Some(last), _)) = parts.last() {
            known.end = (blocks.within(&self.bounds_of(last)).end - 1).clamp(block + 1, run.end);
            self.sizes.add(last, blocks.bytes(block + 1..known.end));
        }
        let rest = [run.start..known.start, known.end..run.end];
        let rest = rest.map(|Range { start, end }| BlockRun { bytes: blocks.bytes(start..end), start, end, ..run });
        Ok(rest.into_iter().filter(|run| run.start < run.end))
    }
}
