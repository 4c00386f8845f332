//! Verifies a whole table file in steps. Never uses the block cache of a tree.

use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Result, bytes_are_lost};
use crate::finding::Finding;
use crate::fs::Fs;
use crate::lsn::Lsn;
use crate::value::Value;

use super::block::Block;
use super::cache::BlockCache;
use super::filter::{Filter, key_hash};
use super::format::{BlockHandle, FOOTER_BYTES, Origin, Properties};
use super::read_ahead::FileBytes;
use super::reader::Table;
use super::superseded::SupersededVersion;
use super::{KeyVersion, TableFile, parse_table_name};

/// Size of reads in bytes if nothing else waits for the disk.
const READ_BYTES: u64 = 1 << 20;
/// Maximum number of errors to report for one table.
const FINDINGS_MAX: usize = 16;

/// Verifies a whole table file: its checksums, the order and number of entries, and whether index and filter match
/// them.
///
/// # Errors
/// `Corruption` with file and offset, `Format` for another format version, or `Io`.
pub fn verify_table(fs: &Arc<dyn Fs>, path: &Path) -> Result<TableFile> {
    let mut check = TableCheck::open(fs, path)?;
    while check.step(READ_BYTES).is_some() {}
    check.finish().map_err(|found| {
        let first = found.into_iter().next();
        first.unwrap_or_else(|| Error::corruption(path, 0, None, "the table is damaged"))
    })
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Layout,
    /// Verify the data blocks, starting with this number.
    Blocks(usize),
    /// Read what follows the data blocks.
    Rest,
    Done,
}

/// A running verification of one table file. It opens the file again and bypasses all caches.
#[derive(Debug)]
pub(crate) struct TableCheck {
    table: Table,
    stage: Stage,
    walk: Walk,
    hasher: blake3::Hasher,
    hashed: u64,
    found: Vec<Error>,
}

impl TableCheck {
    /// Opens the file, and verifies footer, properties and range deletes.
    pub(crate) fn open(fs: &Arc<dyn Fs>, path: &Path) -> Result<Self> {
        let cache = Arc::new(BlockCache::new(0, 4096));
        let table = Table::open(fs, path, &cache)?;
        let mut check = Self {
            table,
            stage: Stage::Layout,
            walk: Walk::default(),
            hasher: blake3::Hasher::new(),
            hashed: 0,
            found: Vec::new(),
        };
        let named = path.file_name().and_then(|n| n.to_str()).and_then(parse_table_name);
        if named.is_some_and(|id| id != check.table.id) {
            check.fail(0, "the file contains another table than its name says");
        }
        Ok(check)
    }

    /// Verifies about `bytes` more, but at least one block. Returns the number of bytes read, or `None` when everything
    /// is verified.
    pub(crate) fn step(&mut self, bytes: u64) -> Option<u64> {
        match self.stage {
            Stage::Layout => {
                let read = self.layout();
                self.stage = if self.found.is_empty() { Stage::Blocks(0) } else { Stage::Rest };
                Some(read)
            }
            Stage::Blocks(number) => Some(self.blocks(number, bytes)),
            Stage::Rest if self.hashed < self.table.bytes && self.found.is_empty() => Some(self.hash_rest(bytes)),
            Stage::Rest => {
                self.compare();
                self.stage = Stage::Done;
                None
            }
            Stage::Done => None,
        }
    }

    /// Returns the table, or the errors in the order in which they were found.
    pub(crate) fn finish(self) -> std::result::Result<TableFile, Vec<Error>> {
        if !self.found.is_empty() {
            return Err(self.found);
        }
        let id = self.table.id;
        let bytes = self.table.bytes;
        let entries = self.table.properties.entries;
        Ok(TableFile { id, bytes, blake3: *self.hasher.finalize().as_bytes(), entries })
    }

    /// Ends the verification and returns what it found. With `expected`, also verifies that it is this table.
    ///
    /// # Errors
    /// The error that stopped the verification, if there are no findings.
    pub(crate) fn findings(self, path: &Path, expected: Option<&TableFile>) -> Result<Vec<Finding>> {
        match self.finish() {
            Err(found) => {
                let mut findings = Vec::new();
                let mut other = None;
                for e in found {
                    match Finding::of(e, 0) {
                        Ok(finding) => findings.push(finding),
                        Err(e) => other = Some(e),
                    }
                }
                other.filter(|_| findings.is_empty()).map_or(Ok(findings), Err)
            }
            Ok(file) if expected.is_some_and(|e| *e != file) => {
                let what = "this is an intact table, but not the one in the manifest".to_owned();
                Ok(vec![Finding { path: path.to_owned(), offset: 0, lsn: None, what }])
            }
            Ok(_) => Ok(Vec::new()),
        }
    }

    fn fail(&mut self, offset: u64, what: impl Into<String>) {
        self.note(Error::corruption(self.table.path(), offset, None, what));
    }

    fn note(&mut self, e: Error) {
        if self.found.len() < FINDINGS_MAX {
            self.found.push(e);
        }
    }

    /// Verifies index, filter and commit timestamps, and that there is no gap between the parts of the file.
    fn layout(&mut self) -> u64 {
        let p = &self.table.properties;
        let read = p.index.len + p.filter.len + p.times.len;
        let results = [
            self.table.index().map(drop),
            self.table.filter().map(drop),
            check_times(&self.table),
            check_places(&self.table),
        ];
        let index_holds = results[0].is_ok();
        for (n, result) in results.into_iter().enumerate() {
            match result {
                // This check fails without an index, whose own error was added before.
                Err(_) if n == 3 && !index_holds => {}
                Err(e) => self.note(e),
                Ok(()) => {}
            }
        }
        read
    }

    /// Verifies the blocks that fit into `bytes`, starting with `number`, but at least one.
    fn blocks(&mut self, number: usize, bytes: u64) -> u64 {
        let run = match self.table.read_run(number, bytes) {
            Ok(Some(run)) => run,
            Ok(None) => {
                self.stage = Stage::Rest;
                return 0;
            }
            // Read the blocks one by one to find the damaged one.
            Err(_) if bytes > 1 => return self.blocks(number, 1),
            Err(e) => {
                let offset = self.place(number).map_or(0, |p| p.offset);
                self.walk.skipped = true;
                self.stage = Stage::Blocks(number + 1);
                match e {
                    Error::Io { source, .. } if bytes_are_lost(&source) => {
                        self.fail(offset, format!("cannot be read: {source}"));
                    }
                    Error::Corruption { .. } => self.note(e),
                    // This error, such as too many open files, says nothing about the block, and the next read may fail
                    // too. So stop here.
                    e => {
                        self.note(e);
                        self.stage = Stage::Rest;
                    }
                }
                return 0;
            }
        };
        self.hasher.update(&run.bytes);
        self.hashed += run.bytes.len() as u64;
        let end = run.offset + run.bytes.len() as u64;
        let mut next = number;
        while let Some(handle) = self.place(next).filter(|p| p.end().is_some_and(|e| e <= end)) {
            let checked =
                self.table.block_in(handle, FileBytes { bytes: &run.bytes, offset: run.offset }).and_then(|block| {
                    let fail = |what: &'static str| Error::corruption(self.table.path(), handle.offset, None, what);
                    self.walk.block(&self.table, next, &block).map_err(fail)
                });
            if let Err(e) = checked {
                self.walk.skipped = true;
                self.note(e);
            }
            next += 1;
        }
        self.stage = Stage::Blocks(next);
        run.bytes.len() as u64
    }

    fn place(&self, number: usize) -> Option<BlockHandle> {
        self.table.index().ok().and_then(|i| i.place(number))
    }

    /// Hashes what follows the data blocks. It was verified when the table was opened and in the first step.
    fn hash_rest(&mut self, bytes: u64) -> u64 {
        let len = (self.table.bytes - self.hashed).min(bytes.max(1));
        match self.table.read_raw(BlockHandle { offset: self.hashed, len }) {
            Ok(read) => {
                self.hasher.update(&read);
                self.hashed += len;
            }
            Err(e) => self.note(e),
        }
        len
    }

    /// Compares the counted entries with the properties.
    fn compare(&mut self) {
        let p = &self.table.properties;
        let walk = &self.walk;
        if walk.skipped || !self.found.is_empty() {
            return;
        }
        let found = (walk.entries, walk.deletes, walk.expiring, walk.superseded);
        let said = (p.entries, p.deletes, p.expiring, p.superseded);
        let last = walk.last.as_ref().map_or(&[][..], |last| &last.key);
        let ends = walk.first.as_deref().unwrap_or_default() == p.min_key && last == p.max_key;
        if found != said || !ends || p.range_deletes != self.table.ranges().len() as u64 {
            let what = format!("found {} entries instead of {}, or other properties differ", walk.entries, p.entries);
            self.fail(self.table.properties_at.offset, what);
        }
    }
}

fn check_places(table: &Table) -> Result<()> {
    let p = &table.properties;
    let footer = table.bytes.saturating_sub(FOOTER_BYTES as u64);
    let index = table.index()?;
    let blocks = (0..index.len()).filter_map(|n| index.place(n));
    let rest = [p.ranges, p.times, p.filter, p.index, table.properties_at, BlockHandle { offset: footer, len: 0 }];
    let mut end = 0;
    for handle in blocks.chain(rest) {
        if handle.offset != end {
            return Err(Error::corruption(table.path(), end, None, "there are bytes without a checksum"));
        }
        end = handle.end().unwrap_or(u64::MAX);
    }
    if index.len() as u64 == p.data_blocks {
        return Ok(());
    }
    Err(Error::corruption(
        table.path(),
        p.index.offset,
        None,
        "the number of blocks in the index does not match the properties",
    ))
}

fn check_times(table: &Table) -> Result<()> {
    let p = &table.properties;
    let times = table.times()?;
    let said = (p.first_time, p.last_time);
    if said == (times.first().unwrap_or_default(), times.last().unwrap_or_default()) {
        return Ok(());
    }
    Err(Error::corruption(
        table.path(),
        table.properties_at.offset,
        None,
        "the properties do not match the commit times",
    ))
}

#[derive(Debug, Default)]
struct Walk {
    entries: u64,
    deletes: u64,
    expiring: u64,
    superseded: Lsn,
    first: Option<Vec<u8>>,
    last: Option<KeyVersion>,
    key: Vec<u8>,
    /// Whether a block could not be read. Then counts and keys are incomplete.
    skipped: bool,
}

impl Walk {
    /// Verifies the entries of a block. Returns the problem as an error.
    fn block(&mut self, table: &Table, number: usize, block: &Block) -> std::result::Result<(), &'static str> {
        let index = table.index().map_err(|_| "the index cannot be read")?;
        let filter = table.filter().map_err(|_| "the filter cannot be read")?;
        if block.len() == 0 {
            return Err("the block has no entries");
        }
        // The separator before a block is not above any key of the block.
        let before = number.checked_sub(1).map(|n| index.separator(n)).unwrap_or_default();
        for i in 0..block.len() {
            self.step(&table.properties, &filter, block, i)?;
            if self.key < before || !index.reaches(number, &self.key) {
                return Err("the index does not match the block");
            }
        }
        Ok(())
    }

    fn step(
        &mut self,
        p: &Properties,
        filter: &Filter,
        block: &Block,
        index: usize,
    ) -> std::result::Result<(), &'static str> {
        let entry = block.entry(index).map_err(|m| m.0)?;
        self.key.clear();
        self.key.extend_from_slice(block.prefix());
        entry.put_tail(&mut self.key);
        if !filter.may_contain(key_hash(&self.key)) {
            return Err("the filter lacks a key");
        }
        if entry.lsn < p.min_lsn || entry.lsn > p.max_lsn {
            return Err("an entry has an LSN outside of the table's range");
        }
        let place = (&self.key, std::cmp::Reverse(entry.lsn));
        if self.last.as_ref().is_some_and(|last| (&last.key, std::cmp::Reverse(last.lsn)) >= place) {
            return Err("the entries are not sorted");
        }
        self.first.get_or_insert_with(|| self.key.clone());
        let KeyVersion { key, lsn } = self.last.get_or_insert_default();
        key.clone_from(&self.key);
        *lsn = entry.lsn;
        self.entries += 1;
        match &entry.value {
            None => self.deletes += 1,
            Some(at) if p.origin == Origin::History => {
                let by = SupersededVersion::decode(block.value(at)).map_err(|m| m.0)?.by;
                self.superseded = self.superseded.max(by);
            }
            Some(at) => {
                let value = Value::decode(block.value(at)).map_err(|m| m.0)?;
                self.expiring += u64::from(value.expiry.is_some());
            }
        }
        Ok(())
    }
}
