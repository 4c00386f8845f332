//! Decides who may still use disk space when little is left, so that the store never runs into a full disk by
//! surprise.
//!
//! Compaction stops first, because it temporarily needs twice its space. Then writes that add data are rejected, while
//! all memtables can still be flushed, and a log segment and the disk reserve are left. Deletes may use half of that
//! segment's space. The rest is for the flushes and rewrites that free the space of deleted values.
//!
//! Records from a primary are rejected only when there is no space for a log segment or a flush. So a replica whose disk
//! is as full as the primary's accepts all that the primary has accepted. Refused work has not started and is tried again
//! later, so everything resumes by itself when there is space.
//!
//! Deletes may also use a sixteenth of the largest segment more, however full the disk is. Known limit: a replica that
//! no commit needs can use up its reserve, and deletes then cannot reach it.
//!
//! Writes do not count as rejected while the store can make room for them by giving up the log that slots retain.
//!
//! In a database, the segment and the reserve are smaller while it has few writes and little data.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::error::{Error, Result, Shortage};
use crate::fault::{Bug, planted};
use crate::fs::Fs;
use crate::limits::{Options, SEGMENT_BYTES_MAX};

/// Space that a flush needs in addition to the size of its memtable, for table metadata and the manifest.
const FLUSH_SLACK_BYTES: u64 = 8 << 10;
/// A rewrite that frees space leaves this fraction of the reserve to the manifest and other small files.
const SMALL_FILES_DIVISOR: u64 = 16;

/// What is waiting for disk space. Each stage includes the previous ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// Nothing is waiting.
    #[default]
    Enough,
    /// A merge is waiting.
    CompactionWaits,
    /// A flush is waiting.
    FlushWaits,
    /// Writes that add data are rejected. Reads continue, and deletes as long as there is space for them.
    WritesRefused,
}

/// The state of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceStats {
    /// What is waiting for disk space.
    pub room: Room,
    /// Free space in bytes. If the log or the tables are on a separate file system, the lowest value. `None` if no file system
    /// reports it.
    pub free_bytes: Option<u64>,
    /// How often work was refused for lack of space since the store was opened.
    pub refusals: u64,
}

#[derive(Clone, Copy, Debug)]
enum SpaceUse {
    Merge = 0,
    Flush = 1,
    Segment = 2,
    Write = 3,
}

/// The last refusal of one kind of work.
#[derive(Debug, Default)]
struct Wait {
    /// The space that the work needed; 0 if it is not waiting.
    needed: AtomicU64,
    /// Whether giving up retained log would have freed that space.
    log_suffices: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct SpaceBudget {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The tables and the log may be on separate file systems.
    tables_dir: PathBuf,
    log_dir: PathBuf,
    reserve_max: u64,
    /// The size of the data, if the reserve need not be larger.
    data: AtomicU64,
    /// The size of the next segment.
    segment: AtomicU64,
    segment_max: u64,
    /// One for each kind of [`SpaceUse`].
    waits: [Wait; 4],
    /// The size of the log that the store may give up.
    releasable: AtomicU64,
    /// Space reserved for the current flush and for the segment being prepared.
    flushing: AtomicU64,
    making: AtomicU64,
    /// Size of the outputs of the running merge.
    merged: AtomicU64,
    refusals: AtomicU64,
}

/// Permission to flush. Dropping it releases the reserved space.
#[derive(Debug)]
pub(crate) struct FlushReservation<'a>(&'a SpaceBudget);

impl Drop for FlushReservation<'_> {
    fn drop(&mut self) {
        self.0.flushing.store(0, Ordering::Relaxed);
    }
}

/// The space that the outputs of a merge occupy. It is not missing for writes, because it is free again when the merge
/// ends or is canceled.
#[derive(Debug)]
pub(crate) struct MergeReservation {
    space: Arc<SpaceBudget>,
    bytes: u64,
}

impl MergeReservation {
    pub(crate) fn new(space: &Arc<SpaceBudget>) -> Self {
        Self { space: Arc::clone(space), bytes: 0 }
    }

    /// Sets the size of the outputs so far.
    pub(crate) fn set(&mut self, bytes: u64) {
        self.space.merged.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for MergeReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl SpaceBudget {
    /// Monitors the file systems of the data directory, its tables and its log.
    pub(crate) fn new(fs: &Arc<dyn Fs>, dir: &Path, options: &Options) -> Self {
        Self {
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
            tables_dir: dir.join("tables"),
            log_dir: dir.join("log"),
            // Prevents an overflow when the values are added.
            reserve_max: options.disk_reserve_bytes.min(1 << 60),
            data: AtomicU64::new(u64::MAX),
            segment: AtomicU64::new(options.segment_bytes.min(SEGMENT_BYTES_MAX)),
            segment_max: options.segment_bytes.min(SEGMENT_BYTES_MAX),
            waits: Default::default(),
            releasable: AtomicU64::new(0),
            flushing: AtomicU64::new(0),
            making: AtomicU64::new(0),
            merged: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
        }
    }

    /// The directory that the work writes to.
    fn place(&self, space_use: SpaceUse) -> &Path {
        match space_use {
            SpaceUse::Merge | SpaceUse::Flush | SpaceUse::Write => &self.tables_dir,
            SpaceUse::Segment => &self.log_dir,
        }
    }

    fn free(&self, space_use: SpaceUse) -> u64 {
        self.free_at(self.place(space_use))
    }

    /// Returns the free bytes at `dir`. If they are unknown, assumes enough: writing will report a full disk.
    fn free_at(&self, dir: &Path) -> u64 {
        self.known_free_at(dir).unwrap_or(u64::MAX)
    }

    fn known_free_at(&self, dir: &Path) -> Option<u64> {
        self.fs.free_bytes(dir).or_else(|_| self.fs.free_bytes(&self.dir)).ok()
    }

    fn wait(&self, space_use: SpaceUse) -> &Wait {
        let [merge, flush, segment, write] = &self.waits;
        match space_use {
            SpaceUse::Merge => merge,
            SpaceUse::Flush => flush,
            SpaceUse::Segment => segment,
            SpaceUse::Write => write,
        }
    }

    fn waits(&self, space_use: SpaceUse) -> bool {
        self.wait(space_use).needed.load(Ordering::Relaxed) > 0
    }

    /// Whether the work waits, and giving up retained log would not change that.
    fn is_blocked(&self, space_use: SpaceUse) -> bool {
        let wait = self.wait(space_use);
        wait.needed.load(Ordering::Acquire) > 0 && !wait.log_suffices.load(Ordering::Relaxed)
    }

    fn begin_wait(&self, space_use: SpaceUse, shortage: Shortage) {
        let wait = self.wait(space_use);
        let log_suffices = self.log_to_free(shortage).is_some_and(|bytes| bytes <= self.releasable_bytes());
        wait.log_suffices.store(log_suffices, Ordering::Relaxed);
        wait.needed.store(shortage.needed.max(1), Ordering::Release);
    }

    fn end_wait(&self, space_use: SpaceUse) {
        self.wait(space_use).needed.store(0, Ordering::Relaxed);
    }

    /// Returns how much log must be deleted to end a shortage. `None` if the disk of the log has the space, and so is another one.
    pub(crate) fn log_to_free(&self, Shortage { free, needed }: Shortage) -> Option<u64> {
        (self.free(SpaceUse::Segment) < needed).then(|| needed.saturating_sub(free).max(1))
    }

    /// The size of the log that the store may give up, as last measured.
    pub(crate) fn releasable_bytes(&self) -> u64 {
        self.releasable.load(Ordering::Relaxed)
    }

    pub(crate) fn set_releasable_bytes(&self, bytes: u64) {
        self.releasable.store(bytes, Ordering::Relaxed);
    }

    /// Refuses `space_use` unless `needed` bytes are free.
    fn ask(&self, space_use: SpaceUse, needed: u64) -> Result<()> {
        let free = self.free(space_use);
        if free >= needed || planted(Bug::IgnoreReserve) {
            self.end_wait(space_use);
            return Ok(());
        }
        Err(self.refuse(space_use, needed, free))
    }

    fn refuse(&self, space_use: SpaceUse, needed: u64, free: u64) -> Error {
        self.begin_wait(space_use, Shortage { free, needed });
        self.refusal(space_use, needed, free)
    }

    fn refusal(&self, space_use: SpaceUse, needed: u64, free: u64) -> Error {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        Error::DiskFull { path: self.place(space_use).to_owned(), kept_back: Some(Shortage { free, needed }) }
    }

    /// Refuses to continue a merge if there is too little space for the bytes it still has to write.
    pub(crate) fn for_merge(&self, left: u64) -> Result<()> {
        let others = self.flushing.load(Ordering::Relaxed) + self.making.load(Ordering::Relaxed);
        self.ask(SpaceUse::Merge, left + others + self.segment_bytes() + self.reserve_bytes())
    }

    /// Maximum size of a merge for which there is enough space now, in bytes.
    pub(crate) fn merge_room(&self) -> u64 {
        let others = self.flushing.load(Ordering::Relaxed) + self.making.load(Ordering::Relaxed);
        self.free(SpaceUse::Merge).saturating_sub(others + self.segment_bytes() + self.reserve_bytes())
    }

    /// Refuses to continue a rewrite that frees space if the bytes it still has to write do not fit. It may use the
    /// reserve.
    pub(crate) fn for_rewrite(&self, left: u64) -> Result<()> {
        let others = self.flushing.load(Ordering::Relaxed) + self.making.load(Ordering::Relaxed);
        let needed = left + others + self.small_files_bytes();
        let free = self.free(SpaceUse::Merge);
        if free >= needed { Ok(()) } else { Err(self.refusal(SpaceUse::Merge, needed, free)) }
    }

    /// Space that stays free for small files, in bytes.
    fn small_files_bytes(&self) -> u64 {
        (self.reserve_bytes() / SMALL_FILES_DIVISOR).max(FLUSH_SLACK_BYTES)
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment.load(Ordering::Relaxed)
    }

    pub(crate) fn set_segment_bytes(&self, bytes: u64) {
        self.segment.store(bytes, Ordering::Relaxed);
    }

    fn reserve_bytes(&self) -> u64 {
        self.reserve_for(self.data.load(Ordering::Relaxed))
    }

    fn reserve_for(&self, data_bytes: u64) -> u64 {
        // Between two measurements, the log can take another segment, and a memtable another chunk.
        self.reserve_max.min(data_bytes.max(2 * self.segment_bytes()))
    }

    /// Returns how much more space writes have after the data has shrunk by `bytes`. The reserve may shrink, too.
    pub(crate) fn gain_of(&self, bytes: u64) -> u64 {
        let data = self.data.load(Ordering::Relaxed);
        bytes + self.reserve_for(data).saturating_sub(self.reserve_for(data.saturating_sub(bytes)))
    }

    pub(crate) const fn segment_bytes_max(&self) -> u64 {
        self.segment_max
    }

    /// Limits the reserve to the size of the data, because no rewrite needs more.
    pub(crate) fn set_data_bytes(&self, bytes: u64) {
        self.data.store(bytes, Ordering::Relaxed);
    }

    /// The space on the disk of the log, without the reserve.
    pub(crate) fn segment_room(&self) -> u64 {
        self.free(SpaceUse::Segment).saturating_sub(self.reserve_bytes())
    }

    /// Returns the space that is free for the tables, and how much writes must leave of it if `unflushed` bytes are not
    /// in tables yet.
    pub(crate) fn for_writes(&self, unflushed: u64) -> Shortage {
        let free = self.free(SpaceUse::Write).saturating_add(self.merged.load(Ordering::Relaxed));
        let kept =
            FLUSH_SLACK_BYTES + self.making.load(Ordering::Relaxed) + self.segment_bytes() + self.reserve_bytes();
        Shortage { free, needed: if planted(Bug::IgnoreReserve) { 0 } else { unflushed + kept } }
    }

    /// Records how much space is free for a write that adds data, and how much it needs.
    pub(crate) fn set_write_room(&self, room: Shortage) {
        if room.free < room.needed { self.begin_wait(SpaceUse::Write, room) } else { self.end_wait(SpaceUse::Write) }
    }

    /// Whether writes that add data are rejected, even with the space of the retained log.
    pub(crate) fn is_full(&self) -> bool {
        self.is_blocked(SpaceUse::Write) || self.is_blocked(SpaceUse::Segment)
    }

    /// Whether any work waits for space.
    pub(crate) fn is_short(&self) -> bool {
        self.waits.iter().any(|wait| wait.needed.load(Ordering::Relaxed) > 0)
    }

    pub(crate) fn writes_refused(&self) -> bool {
        self.waits(SpaceUse::Write)
    }

    /// Returns the error for a write that would leave too little space for the tables.
    pub(crate) fn write_refusal(&self, Shortage { free, needed }: Shortage) -> Error {
        self.refusal(SpaceUse::Write, needed, free)
    }

    /// Returns the error for a write that would use the end of the last log segment for which there is space.
    pub(crate) fn segment_refusal(&self) -> Error {
        self.refusal(SpaceUse::Segment, self.segment_bytes() + self.reserve_bytes(), self.free(SpaceUse::Segment))
    }

    /// Whether the waiting merge could continue if `bytes` more were free.
    pub(crate) fn merge_waits_for(&self, bytes: u64) -> bool {
        let needed = self.wait(SpaceUse::Merge).needed.load(Ordering::Relaxed);
        needed > 0 && self.free(SpaceUse::Merge).saturating_add(bytes) >= needed
    }

    /// Records that no merge is due.
    pub(crate) fn no_merge(&self) {
        self.end_wait(SpaceUse::Merge);
    }

    /// Refuses to flush a memtable of this size if there is too little space. The flush may use the reserve if
    /// writers or the log are waiting for it.
    pub(crate) fn for_flush(&self, bytes: u64, awaited: bool) -> Result<FlushReservation<'_>> {
        let own = bytes + FLUSH_SLACK_BYTES;
        let making = self.making.load(Ordering::Relaxed);
        let is_urgent = awaited || self.segment_refused() || self.writes_refused();
        let kept = if is_urgent { 0 } else { self.segment_bytes() + self.reserve_bytes() };
        self.ask(SpaceUse::Flush, own + making + kept)?;
        self.flushing.store(own, Ordering::Relaxed);
        Ok(FlushReservation(self))
    }

    /// Whether a flush of this size would fit into the reserve.
    pub(crate) fn reserve_holds(&self, bytes: u64) -> bool {
        self.free(SpaceUse::Flush) >= bytes + FLUSH_SLACK_BYTES + self.making.load(Ordering::Relaxed)
    }

    /// Records that no flush is due.
    pub(crate) fn no_flush(&self) {
        self.end_wait(SpaceUse::Flush);
    }

    /// Records that a flush failed because the disk is full.
    pub(crate) fn flush_failed(&self, bytes: u64) {
        self.refuse(SpaceUse::Flush, bytes + FLUSH_SLACK_BYTES, 0);
    }

    /// Refuses to create a log segment of this size if there is too little space.
    pub(crate) fn for_segment(&self, bytes: u64) -> Result<()> {
        self.ask(SpaceUse::Segment, bytes + self.flushing.load(Ordering::Relaxed) + self.reserve_bytes())?;
        self.making.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Records how many bytes of the segment being prepared still have to be written; 0 if it is complete.
    pub(crate) fn segment_left(&self, bytes: u64) {
        self.making.store(bytes, Ordering::Relaxed);
        if bytes == 0 {
            self.end_wait(SpaceUse::Segment);
        }
    }

    /// Records that preparing a segment failed because the disk is full.
    pub(crate) fn segment_failed(&self, bytes: u64) {
        self.making.store(0, Ordering::Relaxed);
        self.refuse(SpaceUse::Segment, bytes + self.reserve_bytes(), 0);
    }

    pub(crate) fn segment_refused(&self) -> bool {
        self.waits(SpaceUse::Segment)
    }

    pub(crate) fn flush_waits(&self) -> bool {
        self.waits(SpaceUse::Flush)
    }

    /// Rejects a write that needs a refused flush, unless the flush has been permitted meanwhile.
    pub(crate) fn refuse_write(&self) -> Result<()> {
        match self.wait(SpaceUse::Flush).needed.load(Ordering::Relaxed) {
            0 => Ok(()),
            needed => Err(self.refusal(SpaceUse::Flush, needed, self.free(SpaceUse::Flush))),
        }
    }

    /// Returns what waits. `stuck` means that the maximum number of memtables is waiting.
    fn room(&self, stuck: bool) -> Room {
        if self.is_full() || (self.is_blocked(SpaceUse::Flush) && stuck) {
            Room::WritesRefused
        } else if self.waits(SpaceUse::Flush) {
            Room::FlushWaits
        } else if self.waits(SpaceUse::Merge) {
            Room::CompactionWaits
        } else {
            Room::Enough
        }
    }

    /// Returns the statistics. `stuck` is as for [`SpaceBudget::room`].
    pub(crate) fn stats(&self, stuck: bool) -> SpaceStats {
        let room = self.room(stuck);
        let refusals = self.refusals.load(Ordering::Relaxed);
        let places = [&self.dir, &self.tables_dir, &self.log_dir];
        let free_bytes = places.into_iter().filter_map(|dir| self.known_free_at(dir)).min();
        SpaceStats { room, free_bytes, refusals }
    }
}

impl SpaceStats {
    /// A message for the operator; `None` if nothing is waiting.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let what = match self.room {
            Room::Enough => return None,
            Room::CompactionWaits => "compaction is waiting",
            Room::FlushWaits => "compaction and flushes are waiting",
            Room::WritesRefused => "writes that add data are rejected, reads and deletes continue",
        };
        let free = self.free_bytes.map(|bytes| format!(" ({} free)", crate::error::bytes(bytes))).unwrap_or_default();
        Some(format!("the disk is almost full{free}: {what}; free some space, and work resumes by itself"))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;

    #[test]
    fn a_merge_waits_only_until_there_is_enough_space() {
        let fs = crate::fs::sim::SimFs::new(1);
        let dir = Path::new("/data");
        ["tables", "log"].iter().for_each(|d| fs.prepare_dir(&dir.join(d)).unwrap());
        let fs_seam: Arc<dyn Fs> = Arc::<crate::fs::sim::SimFs>::clone(&fs);
        let options = Options::tiny();
        let space = SpaceBudget::new(&fs_seam, dir, &options);
        let kept = options.segment_bytes + options.disk_reserve_bytes;
        fs.set_capacity(kept + (40 << 10));
        assert_eq!(space.merge_room(), 40 << 10);
        assert!(!space.merge_waits_for(u64::MAX), "none was refused");
        assert!(space.for_merge(50 << 10).is_err());
        assert!(!space.merge_waits_for((10 << 10) - 1) && space.merge_waits_for(10 << 10));
        assert!(space.for_merge(space.merge_room()).is_ok() && !space.merge_waits_for(u64::MAX));
    }

    #[test]
    fn a_write_is_accepted_once_its_flush_is_permitted() {
        let fs = crate::fs::sim::SimFs::new(1);
        let dir = Path::new("/data");
        ["tables", "log"].iter().for_each(|d| fs.prepare_dir(&dir.join(d)).unwrap());
        let fs_seam: Arc<dyn Fs> = Arc::<crate::fs::sim::SimFs>::clone(&fs);
        let space = SpaceBudget::new(&fs_seam, dir, &Options::tiny());
        fs.set_capacity(4 << 10);
        assert!(space.for_flush(4 << 10, true).is_err() && space.refuse_write().is_err_and(|e| e.is_kept_back()));
        fs.set_capacity(1 << 20);
        // The writer saw the refusal, but the flush has been permitted before it gets here.
        drop(space.for_flush(4 << 10, true).unwrap());
        assert!(space.refuse_write().is_ok() && !space.flush_waits());
        assert_eq!(space.stats(true).refusals, 2);
    }
}
