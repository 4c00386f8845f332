//! The write-ahead log: a dense, hash-chained sequence of records on one disk, which can tell after a crash what was
//! durable \[I3, I4\].
//!
//! A record is durable only after its sync, and a failed write or sync stops the log for good. What a record means
//! and when it is committed is up to the caller.
//!
//! Lock order: `releasing`, group leadership (`gate`), `head`, `preparation`, `segments`, then `tail` or the slots.
//! Only the group leadership is held during the I/O of a commit.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::Wake;
use crate::limits::Options;
use crate::lsn::{CommitTs, Epoch, Lsn, Position};
use crate::open_files::FileWait;
use crate::record::{Kind, Record, TimelineStart};
use crate::space::SpaceBudget;
use crate::suspects::SuspectFiles;
use crate::watermark::Watermark;

mod ahead;
#[cfg(feature = "sim")]
mod decoders;
mod files;
mod frame;
mod gate;
pub(crate) mod inspect;
mod reader;
mod recovery;
mod scrub;
mod segment;
mod signal;
mod sink;
mod sizes;
mod slots;
mod stats;
mod tail;
mod truncate;
mod writer;

#[cfg(test)]
mod tests;

pub use crate::exec::Progress;
#[cfg(feature = "sim")]
pub(crate) use decoders::decoders;
pub use reader::{Chunk, Reader};
pub use recovery::{Recovered, TornTail};
pub(crate) use scrub::SegmentScrub;
pub use slots::{Slot, SlotBound, SlotInfo, SlotRoom};
pub use stats::{LogStats, SyncLatency};
pub use truncate::CutTail;

use gate::GroupCommitGate;
use segment::Segment;
use slots::SlotRegistry;
use tail::TailCache;
use writer::{LogHead, SegmentPreparation};

/// The log of one node.
#[derive(Debug)]
pub struct Log {
    shared: Arc<SharedLog>,
}

#[derive(Debug)]
struct SharedLog {
    env: Env,
    dir: PathBuf,
    log_dir: PathBuf,
    segment_bytes_max: u64,
    retained_bytes: u64,
    has_log_limit: bool,
    /// Maximum number of released segments kept for reuse.
    spares_max: usize,
    flush_due_bytes: u64,
    head: Mutex<LogHead>,
    preparation: Mutex<SegmentPreparation>,
    /// The segments in use, oldest first; never empty. The last one takes the appends.
    segments: Mutex<VecDeque<Arc<Segment>>>,
    tail: Mutex<TailCache>,
    gate: GroupCommitGate,
    slots: SlotRegistry,
    releasing: Mutex<()>,
    appended: Watermark,
    durable: Watermark,
    /// Highest LSN written to its file, synced or not.
    written: AtomicU64,
    /// Bytes of frames that are only in memory.
    pending_bytes: AtomicUsize,
    /// Number of truncations since the log was opened.
    cuts: AtomicU64,
    /// Used by the group leader only.
    sink: Mutex<sink::SegmentSink>,
    premapper: Arc<ahead::WindowPremapper>,
    counters: stats::LogCounters,
    /// Woken when the prepared segment has been taken.
    taken: OnceLock<Wake>,
    space: OnceLock<Arc<SpaceBudget>>,
    /// Where readers report damage.
    suspects: OnceLock<SuspectFiles>,
    /// Whether preparing the next segment waits for a file handle.
    segment_file: FileWait,
    stopped: OnceLock<String>,
}

/// Locks a mutex and ignores poisoning: no operation under these locks can be observed half-done, and a panic while
/// writing ends the process.
fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Log {
    /// Opens the log in `dir`, recovers it and makes the result durable.
    ///
    /// `base` is the position up to which the tables contain everything. The log must reach back to it and match it
    /// exactly; a new log starts there. `known_durable` is the highest LSN known to have been durable, or
    /// `Lsn::ZERO`.
    ///
    /// # Errors
    /// `Corruption` if durable records are damaged or missing, `Directory` if segments are missing or belong to
    /// another history, `Format`, `DiskFull`, `Io`. Opening can be repeated after any of them.
    pub fn open(
        env: &Env,
        dir: &Path,
        options: &Options,
        known_durable: Lsn,
        base: Position,
    ) -> Result<(Self, Recovered)> {
        recovery::open(env, dir, options, known_durable, base)
    }

    /// From now on, new segments are created only if `space` has room. Called once, on open.
    pub(crate) fn set_space(&self, space: Arc<SpaceBudget>) {
        let _ = self.shared.space.set(space);
    }

    /// From now on, readers report damage to `suspects`. Called once, on open.
    pub(crate) fn set_suspects(&self, suspects: SuspectFiles) {
        let _ = self.shared.suspects.set(suspects);
    }

    /// Appends a record with the next LSN and the commit timestamp `max(last + 1, wall)`. It can be read at once. It
    /// is durable after [`Log::sync_to`], or when `Log::durable` reaches it.
    ///
    /// # Errors
    /// Nothing was appended after: `Limit` if the body is too large, `Malformed` for a timeline start (use
    /// [`Log::append_timeline`]), `Record` for an epoch older than the log's, `DiskFull` or `TooManyFiles` if a new
    /// segment is needed and cannot be created. `Stopped`.
    pub fn append(
        &self,
        kind: Kind,
        epoch: Epoch,
        wall: CommitTs,
        session: u64,
        sequence: u64,
        body: &[u8],
    ) -> Result<Position> {
        self.append_with(kind, epoch, wall, session, sequence, |out| out.extend_from_slice(body))
    }

    /// [`Log::append`] with a body that `fill_body` writes in place. It must only append to its argument, and it runs
    /// under the log's lock.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub(crate) fn append_with(
        &self,
        kind: Kind,
        epoch: Epoch,
        wall: CommitTs,
        session: u64,
        sequence: u64,
        fill_body: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Position> {
        self.append_quietly(kind, epoch, wall, SessionWrite { session, sequence }, fill_body)
            .inspect(|_| self.appended().wake())
    }

    /// [`Log::append_with`] for a caller that wakes the waiters of [`Log::appended`] itself.
    pub(crate) fn append_quietly(
        &self,
        kind: Kind,
        epoch: Epoch,
        wall: CommitTs,
        write: SessionWrite,
        fill_body: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Position> {
        self.shared.append(kind, epoch, wall, write, fill_body)
    }

    /// Appends the first record of a timeline, with the LSN `new_lsn`.
    ///
    /// # Errors
    /// `Record` if `start.fork` is not the end of this log or `new_lsn` is not above it; otherwise as
    /// [`Log::append`].
    pub fn append_timeline(
        &self,
        epoch: Epoch,
        wall: CommitTs,
        start: &TimelineStart,
        new_lsn: Lsn,
    ) -> Result<Position> {
        self.shared.append_timeline(epoch, wall, start, new_lsn).inspect(|_| self.appended().wake())
    }

    /// Appends a record from another log, unchanged.
    ///
    /// # Errors
    /// `Record` if it does not continue this log; otherwise as [`Log::append`].
    pub fn append_record(&self, record: &Record<'_>) -> Result<Position> {
        self.shared.append_record(record).inspect(|_| self.appended().wake())
    }

    /// One step of the log writer: writes and syncs everything appended so far, after any group commit in progress.
    /// `Idle` if there is nothing to write.
    ///
    /// # Errors
    /// `Stopped`.
    pub fn step(&self) -> Result<Progress> {
        self.shared.step()
    }

    /// Whether preparing the next segment waits because too many files are open.
    pub(crate) fn segment_file(&self) -> &FileWait {
        &self.shared.segment_file
    }

    /// Prepares what the writer will need next: a window on the current segment, or up to 1 MiB of the next segment.
    /// `Idle` when everything is ready.
    ///
    /// # Errors
    /// `DiskFull`, `TooManyFiles`: the log remains usable, try again later. `Io` if the file cannot be created.
    /// `Stopped`.
    pub fn prepare_step(&self) -> Result<Progress> {
        self.shared.prepare_step()
    }

    /// Registers the thread that calls [`Log::prepare_step`]: it is woken when a prepared segment or window has been
    /// taken. Only the first call has an effect.
    pub(crate) fn set_preparer(&self, wake: &Wake) {
        let _ = self.shared.taken.set(wake.clone());
        self.shared.premapper.set_premap_thread(wake);
    }

    /// Waits until everything up to `lsn` is durable. The calling thread may do the sync, for itself or for a group.
    /// `lsn` must have been appended.
    ///
    /// # Errors
    /// `Stopped`. `Record` if `lsn` is above the end of the log.
    pub fn sync_to(&self, lsn: Lsn) -> Result<()> {
        self.shared.sync_to(lsn, |_| ())
    }

    /// [`Log::sync_to`] with a callback. If this thread syncs for a group, it calls `synced` with the durable LSN
    /// before it wakes the group. `synced` must not append, sync, or wait for a thread that does.
    ///
    /// # Errors
    /// As [`Log::sync_to`].
    pub(crate) fn sync_to_and(&self, lsn: Lsn, synced: impl FnOnce(Lsn)) -> Result<()> {
        self.shared.sync_to(lsn, synced)
    }

    /// Waits until everything up to `lsn` has been handed to the operating system. It then survives the end of this
    /// process, but not a power loss. `lsn` must have been appended.
    ///
    /// # Errors
    /// `Stopped`.
    pub fn write_to(&self, lsn: Lsn) -> Result<()> {
        self.shared.write_to(lsn)
    }

    /// Bytes appended but not yet handed to the operating system.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.shared.buffered_bytes()
    }

    /// Appends a mark, which states the durable LSN, unless the log already states it. With `sync`, also syncs it.
    ///
    /// # Errors
    /// As [`Log::append`].
    #[cfg(test)]
    fn mark(&self, sync: bool) -> Result<()> {
        self.shared.mark(sync)
    }

    /// Syncs everything and ends the log with a synced mark. The mark proves that the last record was durable, so
    /// later damage to it cannot be mistaken for a torn tail.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub fn close(&self) -> Result<()> {
        self.shared.sync_to(self.last().lsn, |_| ())?;
        self.shared.mark(true)
    }

    /// Number of truncations since the log was opened. As long as it does not change, appended records stay.
    pub(crate) fn cuts(&self) -> u64 {
        self.shared.cuts.load(Ordering::SeqCst)
    }

    /// Fails if the log has stopped.
    ///
    /// # Errors
    /// `Stopped`.
    pub(crate) fn check_stopped(&self) -> Result<()> {
        self.shared.check_stopped()
    }

    /// Highest LSN appended.
    #[must_use]
    pub(crate) fn appended(&self) -> &Watermark {
        &self.shared.appended
    }

    /// Highest LSN synced to this disk.
    #[must_use]
    pub(crate) fn durable(&self) -> &Watermark {
        &self.shared.durable
    }

    /// The position of the last record.
    #[must_use]
    pub fn last(&self) -> Position {
        lock(&self.shared.head).last
    }

    /// [`Log::last`], and the size of all records up to it that were appended since the log was opened or truncated.
    #[must_use]
    pub fn last_with_bytes(&self) -> LogEndWithBytes {
        let head = lock(&self.shared.head);
        LogEndWithBytes { last: head.last, bytes: head.bytes }
    }

    /// The position before the oldest record that can still be read.
    #[must_use]
    pub fn start(&self) -> Position {
        lock(&self.shared.segments).front().map(|s| s.base).unwrap_or_default()
    }

    /// The oldest LSN that can still be read.
    #[must_use]
    pub fn oldest(&self) -> Lsn {
        self.shared.oldest()
    }

    /// Returns the position of record `lsn`; `None` above the end of the log and within a timeline's LSN jump. Also
    /// works for the record before [`Log::oldest`].
    ///
    /// # Errors
    /// `LogGone` for older records, `Corruption`, `Io`, `Stopped`.
    pub fn position_at(&self, lsn: Lsn) -> Result<Option<Position>> {
        self.shared.position_at(lsn)
    }

    /// Creates a reader that starts at the first record at or above `from`.
    ///
    /// # Errors
    /// `LogGone` if that record was released.
    pub fn reader(&self, from: Lsn) -> Result<Reader> {
        Reader::new(&self.shared, from)
    }

    /// Removes all records above `lsn` and saves them under `<data>/diverged/`. Returns `None` if there are none. A
    /// crash leaves either the old log or the truncated one.
    ///
    /// # Errors
    /// Nothing was changed after: `BelowCommit` if `lsn` is below `committed` \[I8\], `LogGone` if it is below the
    /// oldest record, `DiskFull` or `TooManyFiles` if the records cannot be saved. `Corruption`, `Stopped`.
    pub fn truncate_above(&self, lsn: Lsn, committed: Lsn) -> Result<Option<CutTail>> {
        self.cut_above(lsn, committed, false)
    }

    /// Like [`Log::truncate_above`]. `acknowledged` means that clients may have been told that the writes succeeded.
    pub(crate) fn cut_above(&self, lsn: Lsn, committed: Lsn, acknowledged: bool) -> Result<Option<CutTail>> {
        self.shared.truncate_above(lsn, committed, acknowledged)
    }

    /// Saves every record above `lsn` under `<data>/diverged/` and leaves the log as it is. Returns `None` when there are
    /// none. `committed`: they may have been acknowledged as committed.
    ///
    /// # Errors
    /// `LogGone` when `lsn` is below the oldest record; `DiskFull`, `TooManyFiles`, `Corruption`, `Stopped`.
    pub fn save_above(&self, lsn: Lsn, committed: bool) -> Result<Option<CutTail>> {
        self.shared.save_above(lsn, committed)
    }

    /// Creates a slot, which retains all records above `at` until it advances, is dropped, or lags by more than
    /// `retained_log_bytes`. A [`Store`](crate::store::Store) also gives it up if that lets a client's write proceed. The name
    /// appears in `status` and need not be unique.
    #[must_use]
    pub fn slot(&self, name: &str, at: Lsn) -> Slot {
        self.slot_with_allowance(name, at, 0)
    }

    /// Creates a slot that may lag by `allowance` bytes, if that is more than `retained_log_bytes`, and the user has not chosen
    /// that limit. The allowance ends when its segments take a quarter of the files that the process may open.
    #[must_use]
    pub fn slot_with_allowance(&self, name: &str, at: Lsn, allowance: u64) -> Slot {
        self.shared.slots.add(name, at, allowance)
    }

    /// Returns how much more log `slot` can retain if the disk has room for `disk_bytes`. `None` if it can never be lost.
    pub(crate) fn room_of(&self, slot: &Slot, disk_bytes: u64) -> Option<SlotRoom> {
        self.shared.room_of(slot, disk_bytes)
    }

    /// All slots.
    #[must_use]
    pub fn slots(&self) -> Vec<SlotInfo> {
        self.shared.slots.list()
    }

    /// How far a slot at `at` lags, in bytes. The segment that contains `at` is not counted.
    #[must_use]
    pub fn lag_bytes(&self, at: Lsn) -> u64 {
        self.shared.bytes_between(at, Lsn::MAX)
    }

    /// Maximum lag of a slot, in bytes: `retained_log_bytes`.
    #[must_use]
    pub fn lag_bytes_max(&self) -> u64 {
        self.shared.retained_bytes
    }

    /// Releases the segments that neither the tables nor a slot need, where `flushed` is the end of the tables. Some
    /// files are kept for reuse, the others are deleted. Returns the number of segments released.
    ///
    /// # Errors
    /// `Stopped` after a failed directory sync; `Io` if a file cannot be renamed or removed.
    pub fn release(&self, flushed: Lsn) -> Result<usize> {
        self.release_at_most(flushed, usize::MAX)
    }

    /// [`Log::release`] for callers that must not wait until thousands of segments are deleted.
    pub(crate) fn release_at_most(&self, flushed: Lsn, segments: usize) -> Result<usize> {
        self.shared.release(flushed, segments)
    }

    /// The size of the segments that neither the tables nor a pinned slot need, if the tables end at `flushed`.
    pub(crate) fn releasable_bytes(&self, flushed: Lsn) -> u64 {
        self.shared.releasable(flushed).iter().map(|segment| segment.bytes).sum()
    }

    /// Releases as few of the oldest segments as take `bytes`. The slots that need them are lost. Returns false, and does nothing,
    /// if [`Log::releasable_bytes`] is less.
    pub(crate) fn give_up(&self, flushed: Lsn, bytes: u64) -> Result<bool> {
        self.shared.give_up(flushed, bytes)
    }

    /// From now on, a slot that is dropped still retains its log.
    pub(crate) fn keep_slots(&self) {
        self.shared.slots.keep();
    }

    /// Lets segments begin with `min` bytes, and grow with the writes.
    pub(crate) fn restart_sizes(&self, min: u64) {
        lock(&self.shared.preparation).sizer.restart(min, self.shared.env.clock.monotonic());
        self.shared.space.get().inspect(|space| space.set_segment_bytes(min));
    }

    pub(crate) fn segment_bytes_min(&self) -> u64 {
        lock(&self.shared.preparation).sizer.min()
    }

    /// The size of the next segment, or 0 if it has no file yet.
    pub(crate) fn prepared_bytes(&self) -> u64 {
        lock(&self.shared.preparation).blank.as_ref().map_or(0, |blank| blank.bytes)
    }

    /// Prepares a next segment with room for a record of about this size.
    pub(crate) fn prepare_for(&self, bytes: u64) -> Result<()> {
        self.shared.prepare_for(&mut lock(&self.shared.preparation), bytes + segment::FRAMES_AT)
    }

    /// Deletes the file of the next segment, if there is one.
    pub(crate) fn discard_prepared(&self) -> Result<()> {
        self.shared.discard_blank(&mut lock(&self.shared.preparation))
    }

    /// Syncs the log and continues it in a new segment, so that the current one can be released.
    pub(crate) fn begin_segment(&self) -> Result<()> {
        self.shared.begin_segment()
    }

    /// The size of the files that recovery reads if the tables end at `flushed`.
    pub(crate) fn bytes_from(&self, flushed: Lsn) -> u64 {
        let segments = lock(&self.shared.segments);
        let first = segments.partition_point(|s| s.base.lsn <= flushed).saturating_sub(1);
        segments.iter().skip(first).map(|s| s.bytes).sum()
    }

    /// Deletes the released segments kept for reuse, to free disk space. Returns their number.
    ///
    /// # Errors
    /// `Io` if a file cannot be removed; `Stopped`.
    pub(crate) fn remove_spares(&self) -> Result<usize> {
        self.shared.remove_spares()
    }

    /// Bytes that [`Log::remove_spares`] would free.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let preparation = lock(&self.shared.preparation);
        preparation.spares.len() as u64 * preparation.sizer.next()
    }

    /// Unused space in the current segment, in bytes.
    pub(crate) fn segment_room(&self) -> u64 {
        let head = lock(&self.shared.head);
        head.segment.bytes.saturating_sub(head.offset)
    }

    /// Whether the log above the tables has become so long that a flush is due even if the memtables are small. This
    /// happens with many records that contain no entries.
    #[must_use]
    pub(crate) fn log_flush_is_due(&self, flushed: Lsn, applied: Lsn) -> bool {
        self.shared.bytes_between(flushed, applied) > self.shared.flush_due_bytes
    }

    /// Statistics since the log was opened.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.shared.counters.stats(lock(&self.shared.tail).bytes())
    }

    /// Returns the size of all files of the log, with the prepared and the spare segments. Waits for the disk.
    ///
    /// # Errors
    /// `Io` if the directory or a file cannot be read.
    pub fn file_bytes(&self) -> Result<u64> {
        let fs = &self.shared.env.fs;
        let dir = &self.shared.log_dir;
        let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
        let bytes = |path: PathBuf| match fs.open(&path, crate::fs::OpenMode::Read).and_then(|file| file.len()) {
            // It was renamed or removed meanwhile.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(0),
            other => other.map_err(|e| Error::io("measure", &path, e)),
        };
        names.iter().map(|name| bytes(dir.join(name))).sum()
    }

    /// Bytes and number of the segments in use. Prepared and spare segments are not included.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        let segments = lock(&self.shared.segments);
        DiskUsage { bytes: segments.iter().map(|s| s.bytes).sum(), segments: segments.len() }
    }
}

/// The end of a log, and how much was appended up to there. Both are from the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEndWithBytes {
    /// The last record.
    pub last: Position,
    /// Size of the records that were appended since the log was opened or truncated.
    pub bytes: u64,
}

/// What a log takes on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    /// Total size of the segments.
    pub bytes: u64,
    /// Number of the segments.
    pub segments: usize,
}

/// The session of a client's write, and the write's number in it, as the header of a record has them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionWrite {
    pub(crate) session: u64,
    pub(crate) sequence: u64,
}

impl SharedLog {
    fn check_stopped(&self) -> Result<()> {
        self.stopped.get().map_or(Ok(()), |why| Err(Error::Stopped(why.clone())))
    }

    /// Stops the log, because data may have been lost \[I3\]. Every later call fails.
    fn fatal(&self, error: &Error) -> Error {
        self.stop(error.to_string())
    }

    /// Stops the log like [`SharedLog::fatal`], with a message instead of an error.
    fn stop(&self, why: String) -> Error {
        if self.stopped.set(why.clone()).is_ok() {
            (self.env.fatal)(&why);
            self.appended.close();
            self.durable.close();
            self.gate.wake_all();
        }
        Error::Stopped(self.stopped.get().cloned().unwrap_or(why))
    }

    fn fatal_io(&self, action: &'static str, path: &Path, source: std::io::Error) -> Error {
        self.fatal(&Error::Io { action, path: path.to_owned(), source })
    }

    fn written(&self) -> Lsn {
        Lsn(self.written.load(Ordering::Acquire))
    }

    fn oldest(&self) -> Lsn {
        lock(&self.segments).front().map_or(Lsn::MAX, |s| s.base.lsn.next())
    }

    /// The segment that contains the first record at or above `lsn`, if there is one.
    fn segment_for(&self, lsn: Lsn) -> Option<Arc<Segment>> {
        let segments = lock(&self.segments);
        let after = segments.partition_point(|s| s.base.lsn < lsn);
        after.checked_sub(1).and_then(|i| segments.get(i)).cloned()
    }
}
