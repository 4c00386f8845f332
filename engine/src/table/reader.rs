//! Reads table files: point reads and blocks for cursors, through the block cache.
//!
//! Opening a table only reads its properties and range deletes. Index and filter are loaded by the first read that
//! needs them (see `meta_cache`), so that opening a large tree is fast. When a table is obsolete, its file is removed after
//! the last handle was dropped.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crate::codec::{Cursor, Malformed};
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::fs::{File, Fs, OpenMode};
use crate::lsn::{CommitTs, Lsn, TimedLsn};
use crate::suspects::SuspectFiles;

use super::block::{Block, Searched};
use super::cache::{BlockCache, CachePolicy};
use super::filter::{Filter, FilterProbe, key_hash};
use super::format::{
    BlockHandle, BlockKind, FOOTER_BYTES, FRAME_BYTES, Footer, FooterError, Origin, Properties, RAW_BYTES_MAX, VERSION,
    claimed_raw_len, decode_ranges, take_block, take_section,
};
use super::index::Index;
use super::meta_cache::{MetaBlock, MetaBlockRef};
use super::read_ahead::{FileBytes, ReadAhead};
use super::tally::{GetCounts, ReadEvent};
use super::times::CommitTimestamps;
use super::{FoundVersion, RangeDelete, budget, large_reads, successor, transaction_reads};

/// Each call of [`Table::may_have`] justifies loading the filter of this many entries, which has about as many bytes.
const ENTRIES_PER_QUESTION: u64 = 1024;

/// Permission to remove the files of a tree's obsolete tables. After the tree has ended, another tree may have files
/// with the same names.
#[derive(Debug, Default)]
pub(crate) struct FileRemovalPermit {
    stopped: RwLock<bool>,
    /// Number of obsolete tables whose files are not removed yet.
    pending: AtomicU64,
}

impl FileRemovalPermit {
    pub(crate) fn pending(&self) -> u64 {
        self.pending.load(Ordering::Acquire)
    }

    /// Forbids further removals, and waits for one in progress.
    pub(crate) fn stop(&self) {
        *self.stopped.write().unwrap_or_else(PoisonError::into_inner) = true;
    }
}

/// The path of a table's file. All handles of the table share it, also after a repair.
#[derive(Debug)]
struct SharedPath {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    obsolete: AtomicBool,
    /// `None` if the table does not belong to an open tree. Then its file is never removed.
    removal: Option<Arc<FileRemovalPermit>>,
}

impl Drop for SharedPath {
    fn drop(&mut self) {
        if let Some(removal) = self.removal.as_ref().filter(|_| self.obsolete.load(Ordering::Acquire)) {
            // Hold the lock while removing the file, so that `stop` waits.
            let stopped = removal.stopped.read().unwrap_or_else(PoisonError::into_inner);
            if !*stopped || planted(Bug::RemoveAfterEnd) {
                // The manifest no longer names the file. If this fails, the next open removes it.
                let _ = self.fs.remove_file(&self.path);
            }
            removal.pending.fetch_sub(1, Ordering::Release);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Table {
    // Closed first, so that the removal of an obsolete file frees its space.
    file: Arc<dyn File>,
    path: Arc<SharedPath>,
    cache: Arc<BlockCache>,
    number: u64,
    pub(super) id: u128,
    pub(super) bytes: u64,
    pub(super) properties_at: BlockHandle,
    pub(super) properties: Properties,
    /// Index and filter, if they are pinned.
    index: OnceLock<Index>,
    filter: OnceLock<Filter>,
    /// The memory of the index. It is estimated until the index is first loaded.
    index_bytes: AtomicU64,
    bottom: AtomicBool,
    /// Whether a table of the deepest level is read without its filter. Set when the filter is first needed.
    unfiltered: OnceLock<bool>,
    /// The range deletes, sorted by LSN.
    ranges: Arc<[RangeDelete]>,
    /// Number of steps that scans have wasted on deleted keys in this table.
    wasted_steps: AtomicU64,
    seeks: AtomicU64,
    /// Number of calls of [`Table::may_have`] without a pinned filter.
    questions: AtomicU64,
    /// Where reads report damage. `None` if the table does not belong to a tree.
    suspects: Option<SuspectFiles>,
}

impl Table {
    /// Opens a table and verifies its footer, properties and range deletes.
    pub(crate) fn open(fs: &Arc<dyn Fs>, path: &Path, cache: &Arc<BlockCache>) -> Result<Self> {
        let file = fs.open(path, OpenMode::Read).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => Error::corruption(path, 0, None, "the table file is missing"),
            _ => Error::io("open", path, e),
        })?;
        let bytes = file.len().map_err(|e| Error::io("measure", path, e))?;
        let raw = RawTable { file: &*file, path, bytes, suspects: None };
        let footer = raw.footer()?;
        let properties_at = footer.properties;
        let id = footer.id;
        let at = properties_at.offset;
        let properties = raw
            .block(properties_at, id, BlockKind::Properties)
            .and_then(|b| Properties::decode(&b).map_err(|m| Error::corruption(path, at, None, m.0)))?;
        let mut ranges = raw.section(properties.ranges, id, BlockKind::Ranges, |b| decode_ranges(&b))?;
        ranges.sort_by_key(|r| r.lsn);
        let shared =
            SharedPath { fs: Arc::clone(fs), path: path.to_owned(), obsolete: AtomicBool::new(false), removal: None };
        Ok(Self {
            path: Arc::new(shared),
            cache: Arc::clone(cache),
            number: cache.table_number(),
            id,
            bytes,
            properties_at,
            index_bytes: AtomicU64::new(properties.data_blocks.saturating_mul(Index::BYTES_PER_BLOCK)),
            properties,
            index: OnceLock::new(),
            filter: OnceLock::new(),
            bottom: AtomicBool::new(false),
            unfiltered: OnceLock::new(),
            ranges: ranges.into(),
            wasted_steps: AtomicU64::new(0),
            seeks: AtomicU64::new(0),
            questions: AtomicU64::new(0),
            suspects: None,
            file,
        })
    }

    /// Makes this a table of a tree: it removes its file when it is obsolete, and reports the damage that reads meet.
    pub(crate) fn of_tree(mut self, removal: &Arc<FileRemovalPermit>, suspects: &SuspectFiles) -> Self {
        self.suspects = Some(suspects.clone());
        // The table was just opened, so no other handle shares the path.
        if let Some(path) = Arc::get_mut(&mut self.path) {
            path.removal = Some(Arc::clone(removal));
        }
        self
    }

    /// Shares the path with `old`, whose file this table has replaced. Readers of `old` then keep this file from being
    /// removed too.
    pub(crate) fn in_place_of(mut self, old: &Self) -> Self {
        self.path = Arc::clone(&old.path);
        self
    }

    /// Marks a table of the deepest level. It is read without its filter if memory is short when the filter is first
    /// needed.
    pub(crate) fn mark_bottom(&self) {
        self.bottom.store(true, Ordering::Relaxed);
    }

    #[cfg(all(test, feature = "sim"))]
    pub(crate) fn is_bottom(&self) -> bool {
        self.bottom.load(Ordering::Relaxed)
    }

    pub(super) fn index(&self) -> Result<MetaBlockRef<'_, Index>> {
        self.index_for(CachePolicy::Keep)
    }

    pub(super) fn index_for(&self, cache_policy: CachePolicy) -> Result<MetaBlockRef<'_, Index>> {
        let at = self.properties.index;
        self.meta_block(&self.index, cache_policy, || {
            let index = self.raw().section(at, self.id, BlockKind::Index, |b| Index::decode(&b))?;
            self.index_bytes.store(index.memory(), Ordering::Relaxed);
            Ok(index)
        })
    }

    /// Returns the memory that point reads need for this table: its index, and its filter unless they can do without that.
    pub(crate) fn lookup_bytes(&self) -> u64 {
        let filter = if self.bottom.load(Ordering::Relaxed) { 0 } else { self.properties.filter.len };
        self.index_bytes.load(Ordering::Relaxed).saturating_add(filter)
    }

    pub(super) fn pinned_index(&self) -> Option<&Index> {
        self.index.get()
    }

    pub(super) fn filter(&self) -> Result<MetaBlockRef<'_, Filter>> {
        let at = self.properties.filter;
        let load = || self.raw().section(at, self.id, BlockKind::Filter, |b| Filter::decode(&b));
        self.meta_block(&self.filter, CachePolicy::Keep, load)
    }

    /// Returns the pinned or cached meta block. If there is none, loads it with `load`, and pins it if there is room.
    fn meta_block<'a, P: MetaBlock>(
        &'a self,
        pin: &'a OnceLock<P>,
        cache_policy: CachePolicy,
        load: impl FnOnce() -> Result<P>,
    ) -> Result<MetaBlockRef<'a, P>> {
        if let Some(block) = pin.get() {
            return Ok(MetaBlockRef::Pinned(block));
        }
        let meta = self.cache.meta();
        if let Some(block) = meta.get(self.number) {
            return Ok(MetaBlockRef::Shared(block));
        }
        let block = load()?;
        self.cache.count(ReadEvent::PartLoaded);
        let bytes = block.memory();
        if meta.pin(bytes, self.properties.origin != Origin::History) {
            let mut first = false;
            let pinned = pin.get_or_init(|| {
                first = true;
                block
            });
            if !first {
                meta.unpin(bytes);
            }
            self.cache.divide_again();
            return Ok(MetaBlockRef::Pinned(pinned));
        }
        let block = Arc::new(block);
        if cache_policy == CachePolicy::Keep {
            meta.insert(self.number, &block);
            self.cache.divide_again();
        }
        Ok(MetaBlockRef::Shared(block))
    }

    pub(crate) const fn id(&self) -> u128 {
        self.id
    }

    pub(crate) fn is_local(&self) -> bool {
        self.file.is_local()
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path.path
    }

    pub(crate) const fn properties(&self) -> &Properties {
        &self.properties
    }

    /// Returns the range deletes, sorted by LSN.
    pub(crate) const fn ranges(&self) -> &Arc<[RangeDelete]> {
        &self.ranges
    }

    /// Removes the file when the last handle is dropped. If the tree has ended by then, the next open removes it.
    pub(crate) fn mark_obsolete(&self) {
        if !self.path.obsolete.swap(true, Ordering::AcqRel) {
            self.path.removal.as_ref().inspect(|removal| _ = removal.pending.fetch_add(1, Ordering::Release));
        }
    }

    pub(crate) fn add_wasted_steps(&self, steps: u64) {
        self.wasted_steps.fetch_add(steps, Ordering::Relaxed);
    }

    /// Returns the number of steps that scans have wasted on deleted keys in this table.
    pub(crate) fn wasted_steps(&self) -> u64 {
        self.wasted_steps.load(Ordering::Relaxed)
    }

    pub(crate) fn count_seek(&self) {
        self.seeks.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of scans that have had to seek in this table while it was in level 0.
    pub(crate) fn seeks(&self) -> u64 {
        self.seeks.load(Ordering::Relaxed)
    }

    pub(super) fn damaged(&self, offset: u64, m: Malformed) -> Error {
        self.raw().damaged(offset, m)
    }

    fn raw(&self) -> RawTable<'_> {
        RawTable { file: &*self.file, path: self.path(), bytes: self.bytes, suspects: self.suspects.as_ref() }
    }

    /// Reads the commit timestamps of the records that the table was made from.
    pub(crate) fn times(&self) -> Result<CommitTimestamps> {
        self.raw().section(self.properties.times, self.id, BlockKind::Times, CommitTimestamps::decode)
    }

    /// As [`Table::times`], through the cache. They are never pinned, because reads of current data do not need them.
    pub(crate) fn cached_times(&self) -> Result<Arc<CommitTimestamps>> {
        if let Some(times) = self.cache.meta().get(self.number) {
            return Ok(times);
        }
        let times = Arc::new(self.times()?);
        self.cache.meta().insert(self.number, &times);
        self.cache.divide_again();
        Ok(times)
    }

    /// Returns the last pair of the times section whose LSN is at or below `lsn`.
    pub(crate) fn time_at(&self, lsn: Lsn) -> Result<Option<TimedLsn>> {
        let first = self.properties.first_time;
        let last = self.properties.last_time;
        if self.properties.times.len == 0 || lsn < first.lsn {
            return Ok(None);
        }
        if lsn >= last.lsn {
            return Ok(Some(last));
        }
        Ok(self.cached_times()?.last_where(|l, _| l <= lsn))
    }

    /// Returns the last pair of the times section whose timestamp is at or below `ts`.
    pub(crate) fn lsn_at(&self, ts: CommitTs) -> Result<Option<TimedLsn>> {
        let first = self.properties.first_time;
        let last = self.properties.last_time;
        if self.properties.times.len == 0 || ts < first.ts {
            return Ok(None);
        }
        if ts >= last.ts {
            return Ok(Some(last));
        }
        Ok(self.cached_times()?.last_where(|_, t| t <= ts))
    }

    /// Removes the blocks of an obsolete table from the cache. If its index is no longer in memory, they stay until
    /// other blocks replace them.
    fn forget_blocks(&self) {
        if !self.path.obsolete.load(Ordering::Acquire) {
            return;
        }
        let lent;
        let index = match self.index.get() {
            Some(index) => index,
            None => {
                lent = self.cache.meta().get::<Index>(self.number);
                let Some(lent) = &lent else { return };
                lent
            }
        };
        let handles = (0..index.len()).filter_map(|n| index.place(n));
        handles.for_each(|handle| self.cache.forget(self.number, handle.offset));
    }

    pub(super) fn block(&self, at: BlockHandle, cache_policy: CachePolicy) -> Result<Arc<Block>> {
        if cache_policy == CachePolicy::Keep
            && let Some(block) = self.cache.get(self.number, at.offset)
        {
            return Ok(block);
        }
        let block = self.read_block(at)?;
        if cache_policy == CachePolicy::Keep {
            self.cache.offer(self.number, at.offset, &block);
        }
        Ok(block)
    }

    pub(super) fn read_block(&self, at: BlockHandle) -> Result<Arc<Block>> {
        let raw = self.raw().block(at, self.id, BlockKind::Data)?;
        Ok(Arc::new(Block::decode(raw).map_err(|m| self.damaged(at.offset, m))?))
    }

    /// Returns the block if it is in the cache.
    pub(super) fn cached(&self, at: BlockHandle) -> Option<Arc<Block>> {
        self.cache.get(self.number, at.offset)
    }

    pub(super) fn offer(&self, at: BlockHandle, block: &Arc<Block>) {
        self.cache.offer(self.number, at.offset, block);
    }

    pub(super) const fn cache(&self) -> &Arc<BlockCache> {
        &self.cache
    }

    /// Like [`Table::block`], but adds the cache hit or miss to the `counts` of a point read.
    fn block_for_get(&self, at: BlockHandle, counts: &mut GetCounts) -> Result<Arc<Block>> {
        if let Some(block) = self.cache.get_uncounted(self.number, at.offset) {
            counts.hits += 1;
            return Ok(block);
        }
        let block = self.read_block(at)?;
        counts.misses += 1;
        self.cache.offer(self.number, at.offset, &block);
        Ok(block)
    }

    /// Returns false if the table does not contain the key according to a pinned filter. Never reads from the file.
    pub(crate) fn may_hold(&self, probe: &FilterProbe) -> bool {
        self.filter.get().is_none_or(|filter| filter.passes(probe))
    }

    /// As [`Table::may_hold`], for flushes and merges. They load the filter once, after a number of questions that grows with its size.
    /// Otherwise, a few scattered deletes could load the filters of all tables.
    pub(crate) fn may_have(&self, key: &[u8]) -> bool {
        let hash = key_hash(key);
        let is_due =
            || self.questions.fetch_add(1, Ordering::Relaxed) == self.properties.entries / ENTRIES_PER_QUESTION;
        if self.filter.get().is_none() && self.is_local() && is_due() {
            // The read has reported any damage, and the answer is safe without the filter.
            let _ = self.check_filter(hash);
        }
        self.may_hold(&FilterProbe::of(hash))
    }

    /// Returns the newest version of `key` at or below `lsn`. `hash` is the key's
    /// [`key_hash`]. Adds the work to `counts`.
    pub(crate) fn get(&self, key: &[u8], hash: u64, lsn: Lsn, counts: &mut GetCounts) -> Result<Option<FoundVersion>> {
        let passed = match self.filter.get() {
            Some(filter) => Some(filter.may_contain(hash)),
            None => self.check_filter(hash)?,
        };
        if passed == Some(false) {
            counts.excluded += 1;
            return Ok(None);
        }
        let lent;
        let index = match self.index.get() {
            Some(index) => index,
            None => {
                lent = self.index()?;
                &*lent
            }
        };
        let found = self.look_up(index, key, lsn, counts)?;
        if passed.is_some() && found.is_none() {
            counts.false_positives += 1;
        }
        Ok(found)
    }

    /// Looks the key up in a filter that is not pinned. Returns `None` if the table is read without a filter.
    #[cold]
    fn check_filter(&self, hash: u64) -> Result<Option<bool>> {
        if self.bottom.load(Ordering::Relaxed) && *self.unfiltered.get_or_init(|| self.cache.meta().prefers_blocks()) {
            return Ok(None);
        }
        Ok(Some(self.filter()?.may_contain(hash)))
    }

    fn look_up(&self, index: &Index, key: &[u8], lsn: Lsn, counts: &mut GetCounts) -> Result<Option<FoundVersion>> {
        counts.tables += 1;
        let mut at = index.find(key);
        // The versions of a key can fill many blocks. This is a binary search among them, which starts with the first one.
        let mut from = at;
        let mut end = None;
        let mut hit = None;
        while let Some(handle) = index.place(at) {
            let block = self.block_for_get(handle, counts)?;
            let damaged = |m| self.damaged(handle.offset, m);
            let Searched { slot, found } = block.search(key, lsn).map_err(damaged)?;
            let to = if slot < block.len() {
                hit = None;
                if found {
                    let entry = block.entry(slot).map_err(damaged)?;
                    let lsn = entry.lsn;
                    let value = entry.value;
                    hit = Some(FoundVersion::in_block(lsn, block, value));
                }
                at
            } else {
                from = at + 1;
                end.unwrap_or_else(|| index.len().min(index.find(&successor(key)) + 1))
            };
            if from >= to {
                break;
            }
            at = from.midpoint(to - 1);
            end = Some(to);
        }
        Ok(hit)
    }

    /// Returns the version of `key` that a read at `lsn` sees, if this history table contains it.
    pub(crate) fn get_superseded(
        &self,
        key: &[u8],
        hash: u64,
        lsn: Lsn,
        counts: &mut GetCounts,
    ) -> Result<Option<FoundVersion>> {
        let p = &self.properties;
        if p.min_lsn > lsn || p.superseded <= lsn || key < p.min_key.as_slice() || key > p.max_key.as_slice() {
            return Ok(None);
        }
        let Some(hit) = self.get(key, hash, lsn, counts)? else { return Ok(None) };
        hit.not_superseded(lsn).map_err(|m| self.damaged(0, m))
    }

    /// Reads whole blocks, starting with block `at`, of up to `buffer_max` bytes in total. Returns `None`
    /// after the last block.
    pub(super) fn read_run(&self, at: usize, buffer_max: u64) -> Result<Option<FileBytes<Vec<u8>>>> {
        let index = self.index()?;
        let Some(first) = index.place(at) else { return Ok(None) };
        let next = (at + 1..index.len()).filter_map(|n| index.place(n));
        let bytes = self.raw().read(run_of(first, next, buffer_max))?;
        Ok(Some(FileBytes { bytes, offset: first.offset }))
    }

    /// Reads the block `first` and those of `next` that follow it directly, up to `bytes` in total.
    pub(super) fn read_ahead(
        &self,
        run: &mut ReadAhead,
        first: BlockHandle,
        next: impl Iterator<Item = BlockHandle>,
        bytes: u64,
    ) -> Result<()> {
        let raw = self.raw();
        let handle = run_of(first, next, bytes);
        let read = raw.len_of(handle).and_then(|len| raw.read_into(run.buffer(handle.offset, len), handle));
        read.inspect_err(|_| run.failed(handle))
    }

    /// Reads bytes of the file without verifying them.
    pub(super) fn read_raw(&self, at: BlockHandle) -> Result<Vec<u8>> {
        self.raw().read(at)
    }

    /// Decodes a data block from bytes that [`Table::read_run`] returned.
    pub(super) fn block_in(&self, handle: BlockHandle, run: FileBytes<&[u8]>) -> Result<Block> {
        let damaged = |m: Malformed| self.damaged(handle.offset, m);
        let early = || damaged(Malformed("the file is too short"));
        let from = usize::try_from(handle.offset.saturating_sub(run.offset)).unwrap_or(usize::MAX);
        let bytes = run.bytes.get(from..).and_then(|b| b.get(..usize::try_from(handle.len).unwrap_or(usize::MAX)));
        let bytes = bytes.ok_or_else(early)?;
        large_reads::reserve(claimed_raw_len(bytes))?;
        let mut c = Cursor::new(bytes);
        let raw = take_block(&mut c, self.id, handle.offset, BlockKind::Data).map_err(damaged)?;
        c.finish().map_err(damaged)?;
        Block::decode(raw).map_err(damaged)
    }
}

/// Returns the range of `first` and as many of the `next` blocks as fit into `bytes`.
fn run_of(first: BlockHandle, next: impl Iterator<Item = BlockHandle>, bytes: u64) -> BlockHandle {
    let fits = |p: &BlockHandle| p.end().is_some_and(|end| end - first.offset <= bytes);
    let last = next.take_while(fits).last().unwrap_or(first);
    BlockHandle { offset: first.offset, len: last.offset + last.len - first.offset }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.forget_blocks();
        let meta = self.cache.meta();
        meta.unpin(self.index.get().map_or(0, MetaBlock::memory) + self.filter.get().map_or(0, MetaBlock::memory));
        meta.forget(self.number);
    }
}

/// Maximum length in bytes of blocks that are read into a buffer of the thread. This avoids the lock of the memory
/// allocator, which many reading threads would compete for.
const SCRATCH_BYTES: usize = 16 << 10;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Verified reads of a table file that may not be completely opened yet.
struct RawTable<'a> {
    file: &'a dyn File,
    path: &'a Path,
    bytes: u64,
    suspects: Option<&'a SuspectFiles>,
}

impl RawTable<'_> {
    /// Reports damage to the suspect files, and returns the error. Every read error passes through here.
    #[cold]
    fn report(&self, error: Error) -> Error {
        match self.suspects {
            Some(suspects) => suspects.report(error),
            None => error,
        }
    }

    fn damaged(&self, offset: u64, m: Malformed) -> Error {
        self.report(Error::corruption(self.path, offset, None, m.0))
    }

    fn read(&self, at: BlockHandle) -> Result<Vec<u8>> {
        let mut out = vec![0; self.len_of(at)?];
        self.read_into(&mut out, at)?;
        Ok(out)
    }

    /// Returns the length of a range, or an error if it extends past the end of the file.
    fn len_of(&self, at: BlockHandle) -> Result<usize> {
        let fits = at.end().is_some_and(|end| end <= self.bytes);
        let len = usize::try_from(at.len).ok().filter(|_| fits);
        len.ok_or_else(|| self.damaged(at.offset, Malformed("the file is too short")))
    }

    fn read_into(&self, out: &mut [u8], at: BlockHandle) -> Result<()> {
        let from_file = |out: &mut [u8]| budget::read(self.file, out, at.offset);
        transaction_reads::read(self.path, out, at.offset, from_file)
            .map_err(|e| self.report(Error::io("read", self.path, e)))
    }

    fn footer(&self) -> Result<Footer> {
        let short = || self.damaged(0, Malformed("the file is too short to be a table"));
        let offset = self.bytes.checked_sub(FOOTER_BYTES as u64).ok_or_else(short)?;
        let bytes = self.read(BlockHandle { offset, len: FOOTER_BYTES as u64 })?;
        Footer::decode(&bytes).map_err(|e| match e {
            FooterError::Malformed(m) => self.damaged(offset, m),
            FooterError::Version(found) => Error::Format { path: self.path.to_owned(), found, known: VERSION },
        })
    }

    fn block(&self, at: BlockHandle, id: u128, kind: BlockKind) -> Result<Vec<u8>> {
        let damaged = |m: Malformed| self.damaged(at.offset, m);
        if at.len > (RAW_BYTES_MAX + FRAME_BYTES) as u64 {
            return Err(damaged(Malformed("block too long")));
        }
        let len = self.len_of(at)?;
        large_reads::reserve(len)?;
        let take = |bytes: &mut [u8]| {
            self.read_into(bytes, at)?;
            let raw_len = claimed_raw_len(bytes);
            if raw_len > len {
                large_reads::reserve(raw_len)?;
            }
            let mut c = Cursor::new(bytes);
            let raw = take_block(&mut c, id, at.offset, kind).map_err(damaged)?;
            c.finish().map_err(damaged)?;
            Ok(raw)
        };
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.resize(SCRATCH_BYTES, 0);
            match scratch.get_mut(..len) {
                Some(bytes) => take(bytes),
                None => take(&mut vec![0; len]),
            }
        })
    }

    fn section<T>(
        &self,
        at: BlockHandle,
        id: u128,
        kind: BlockKind,
        decode: impl FnOnce(Vec<u8>) -> std::result::Result<T, Malformed>,
    ) -> Result<T> {
        let bytes = self.read(at)?;
        take_section(&bytes, id, at.offset, kind).and_then(decode).map_err(|m| self.damaged(at.offset, m))
    }
}
