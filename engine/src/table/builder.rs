//! Writes a table file from sorted entries.
//!
//! A builder that is dropped before `finish` removes its file. The caller syncs the directory and adds the table to the
//! manifest.

use std::cmp::Ordering;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::Malformed;
use crate::error::{Error, Result};
use crate::fs::{File, Fs, OpenMode, SYNC_BYTES};
use crate::lsn::{CommitTs, Lsn};
use crate::value::Value;

use super::block_builder::{BlockBuilder, KEPT_BYTES_MAX};
use super::compressor::Compressor;
use super::filter::{Filter, key_hash};
use super::format::{
    BlockHandle, BlockIdentity, BlockKind, Footer, Origin, Properties, encode_ranges, put_block, put_block_with,
    section_parts,
};
use super::index::IndexBuilder;
use super::superseded::SupersededVersion;
use super::times::CommitTimestamps;
use super::{EntryRef, RangeDelete, TableFile, table_name};

/// All writes but the last are multiples of this size, because BLAKE3 and the page cache are faster when aligned.
const WRITE_BYTES: usize = 256 * 1024;
/// Maximum size of a block in bytes, before its last entry.
const BLOCK_BYTES_CAP: usize = 1 << 20;

#[derive(Debug)]
pub(crate) enum BuildError {
    /// The table could not be written. Its file was removed.
    Failed(Error),
    /// The file could not be synced, so the caller must stop the tree \[I3\].
    Sync(PathBuf, std::io::Error),
}

impl From<Error> for BuildError {
    fn from(e: Error) -> Self {
        Self::Failed(e)
    }
}

#[derive(Debug)]
pub(crate) struct TableBuilder {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    file: Arc<dyn File>,
    id: u128,
    block_bytes: usize,
    block: BlockBuilder,
    compressor: Compressor,
    scratch: Vec<u8>,
    index: IndexBuilder,
    hashes: Vec<u64>,
    last_key: Vec<u8>,
    last_lsn: Lsn,
    buffer: Vec<u8>,
    written: u64,
    /// Length of the file at its last sync. After a failure, no later sync counts \[I3\].
    synced: std::io::Result<u64>,
    hasher: blake3::Hasher,
    properties: Properties,
    finished: bool,
}

impl TableBuilder {
    /// Creates the file `dir/{id}.table`.
    pub(crate) fn create(fs: &Arc<dyn Fs>, dir: &Path, id: u128, block_bytes: usize, origin: Origin) -> Result<Self> {
        let path = dir.join(table_name(id));
        let file = fs.open(&path, OpenMode::CreateNew).map_err(|e| Error::io("create", &path, e))?;
        Ok(Self {
            fs: Arc::clone(fs),
            path,
            file,
            id,
            block_bytes: block_bytes.clamp(64, BLOCK_BYTES_CAP),
            block: BlockBuilder::default(),
            compressor: Compressor::default(),
            scratch: Vec::new(),
            index: IndexBuilder::default(),
            hashes: Vec::new(),
            last_key: Vec::new(),
            last_lsn: Lsn::ZERO,
            buffer: Vec::new(),
            written: 0,
            synced: Ok(0),
            hasher: blake3::Hasher::new(),
            properties: Properties { origin, ..Properties::default() },
            finished: false,
        })
    }

    /// Returns the length of the file so far, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.written + (self.buffer.len() + self.block.size()) as u64
    }

    /// Adds an entry. Entries must be sorted by key (ascending) and LSN (descending).
    pub(crate) fn add(&mut self, entry: EntryRef<'_>) -> Result<()> {
        // Every key starts with a keyspace byte, so it is above the initial, empty `last_key`.
        match entry.key.cmp(&self.last_key) {
            Ordering::Greater => {
                if self.properties.entries == 0 {
                    self.properties.min_key = entry.key.to_vec();
                }
                self.hashes.push(key_hash(entry.key));
            }
            Ordering::Equal if entry.lsn < self.last_lsn => {}
            _ => {
                return Err(Error::corruption(&self.path, self.bytes(), Some(entry.lsn), "the entries are not sorted"));
            }
        }
        if !self.block.is_empty() && self.block.size() + BlockBuilder::size_of(entry) > self.block_bytes {
            self.finish_block()?;
        }
        if self.block.is_empty() {
            self.index.next_starts(entry.key);
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(entry.key);
        self.last_lsn = entry.lsn;
        self.count(entry);
        self.block.push(entry);
        Ok(())
    }

    /// Adds a version to a history table. Reads at `by` and above do not see it.
    pub(crate) fn add_superseded(&mut self, entry: EntryRef<'_>, by: Lsn) -> Result<()> {
        let mut value = std::mem::take(&mut self.scratch);
        value.clear();
        SupersededVersion::encode(&mut value, by, entry.value);
        let added = self.add(EntryRef { value: Some(&value), ..entry });
        self.scratch = value;
        added
    }

    pub(crate) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    fn count(&mut self, entry: EntryRef<'_>) {
        let p = &mut self.properties;
        p.entries += 1;
        match entry.value {
            Some(bytes) if p.origin == Origin::History => {
                p.superseded = SupersededVersion::decode(bytes).map_or(p.superseded, |s| p.superseded.max(s.by));
            }
            Some(envelope) => {
                if let Some(CommitTs(at)) = Value::decode(envelope).ok().and_then(|v| v.expiry) {
                    p.expiry.first = if p.expiring == 0 { at } else { p.expiry.first.min(at) };
                    p.expiry.last = p.expiry.last.max(at);
                    p.expiring += 1;
                }
            }
            None => p.deletes += 1,
        }
        self.cover_lsn(entry.lsn);
    }

    fn cover_lsn(&mut self, lsn: Lsn) {
        let p = &mut self.properties;
        p.min_lsn = if p.max_lsn == Lsn::ZERO { lsn } else { p.min_lsn.min(lsn) };
        p.max_lsn = p.max_lsn.max(lsn);
    }

    fn finish_block(&mut self) -> Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let before = self.buffer.len();
        let identity = BlockIdentity { id: self.id, offset: self.written + before as u64, kind: BlockKind::Data };
        let raw_len = put_block_with(&mut self.buffer, identity, &mut self.compressor, |out| {
            self.block.write(out);
            self.block.clear();
        });
        self.properties.raw_bytes += raw_len as u64;
        self.properties.data_blocks += 1;
        self.index.finished(&self.last_key, (self.buffer.len() - before) as u64);
        self.write_full_pieces()
    }

    fn put(&mut self, kind: BlockKind, raw: &[u8]) -> Result<BlockHandle> {
        let offset = self.written + self.buffer.len() as u64;
        let before = self.buffer.len();
        put_block(&mut self.buffer, BlockIdentity { id: self.id, offset, kind }, raw);
        let len = (self.buffer.len() - before) as u64;
        self.write_full_pieces()?;
        Ok(BlockHandle { offset, len })
    }

    fn put_section(&mut self, kind: BlockKind, payload: &[u8]) -> Result<BlockHandle> {
        let offset = self.written + self.buffer.len() as u64;
        let mut len = 0;
        for part in section_parts(payload) {
            len += self.put(kind, part)?.len;
        }
        Ok(BlockHandle { offset, len })
    }

    fn write_full_pieces(&mut self) -> Result<()> {
        match self.buffer.len() / WRITE_BYTES {
            0 => Ok(()),
            pieces => self.write_out(pieces * WRITE_BYTES),
        }
    }

    /// Writes the first `len` bytes of the buffer.
    fn write_out(&mut self, len: usize) -> Result<()> {
        let bytes = &self.buffer[..len];
        self.hasher.update(bytes);
        self.file.write_all_at(bytes, self.written).map_err(|e| Error::io("write", &self.path, e))?;
        self.written += len as u64;
        self.buffer.drain(..len);
        self.buffer.shrink_to(KEPT_BYTES_MAX);
        if self.synced.as_ref().is_ok_and(|synced| self.written - synced >= SYNC_BYTES) {
            self.synced = self.file.sync_data().map(|()| self.written);
        }
        Ok(())
    }

    /// Writes the rest of the file and syncs it. `max_ts` is the commit timestamp of the newest record that the entries
    /// were made from.
    pub(crate) fn finish(
        mut self,
        ranges: &[RangeDelete],
        times: &CommitTimestamps,
        max_ts: CommitTs,
    ) -> std::result::Result<TableFile, BuildError> {
        self.finish_block()?;
        ranges.iter().for_each(|r| self.cover_lsn(r.lsn));
        self.properties.range_deletes = ranges.len() as u64;
        self.properties.max_ts = max_ts;
        self.properties.first_time = times.first().unwrap_or_default();
        self.properties.last_time = times.last().unwrap_or_default();
        self.properties.max_key = std::mem::take(&mut self.last_key);
        self.properties.ranges = self.put_section(BlockKind::Ranges, &encode_ranges(ranges))?;
        self.properties.times = self.put_section(BlockKind::Times, times.as_bytes())?;
        let filter = Filter::build(&std::mem::take(&mut self.hashes));
        self.properties.filter = self.put_section(BlockKind::Filter, &filter.encode())?;
        let index = self.index.finish();
        self.properties.index = self.put_section(BlockKind::Index, &index)?;
        let properties = self.put(BlockKind::Properties, &self.properties.encode())?;
        self.buffer.extend_from_slice(&Footer { id: self.id, properties }.encode());
        self.write_out(self.buffer.len())?;
        let earlier = std::mem::replace(&mut self.synced, Ok(self.written));
        earlier.and_then(|_| self.file.sync_data()).map_err(|e| BuildError::Sync(self.path.clone(), e))?;
        self.finished = true;
        Ok(TableFile {
            id: self.id,
            bytes: self.written,
            blake3: *self.hasher.finalize().as_bytes(),
            entries: self.properties.entries,
        })
    }
}

impl Drop for TableBuilder {
    fn drop(&mut self) {
        if !self.finished {
            // Free the disk space. If this fails, opening the tree removes the file, because the manifest does not name
            // it.
            let _ = self.fs.remove_file(&self.path);
        }
    }
}

impl From<Malformed> for BuildError {
    fn from(m: Malformed) -> Self {
        Self::Failed(m.into())
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::fs::sim::{OpClass, SimFs};

    /// Writes a table that needs three syncs before its last one.
    fn build(sim: &Arc<SimFs>) -> std::result::Result<TableFile, BuildError> {
        let fs = Arc::clone(sim) as Arc<dyn Fs>;
        let mut table = TableBuilder::create(&fs, Path::new("/"), 1, 4096, Origin::default()).unwrap();
        let mut noise = vec![0; SYNC_BYTES as usize / 2];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        (0..7).for_each(|n| table.add(EntryRef { key: &[1, n], lsn: Lsn(1), value: Some(&noise) }).unwrap());
        table.finish(&[], &CommitTimestamps::default(), CommitTs(1))
    }

    #[test]
    fn a_table_is_synced_little_by_little_and_no_failure_is_forgotten() {
        let good = SimFs::new(1);
        let bad = SimFs::new(1);
        build(&good).unwrap();
        assert_eq!(good.class_count(OpClass::SyncData), 4);
        bad.fail_next_sync();
        assert!(matches!(build(&bad), Err(BuildError::Sync(..))));
    }
}
