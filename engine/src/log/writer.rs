//! Appending and group commit: records are encoded under the `head` lock, and written and synced without it.
//!
//! Recovery relies on this order: everything in segment n is synced before the header of segment n+1 is written, and
//! that header is synced before the first frame after it.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::gate::{GatherPolicy, SyncPermit};
use super::segment::{self, BlankSegment, FRAMES_AT, Segment};
use super::sink::WriteSlice;
use super::sizes::{self, FilledSegment, SegmentSizer};
use super::{Progress, SessionWrite, SharedLog, frame, lock};
use crate::batch::LimitError;
use crate::codec::Malformed;
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::limits::{BATCH_BYTES_MAX, COMMIT_TS_MAX};
use crate::lsn::{CommitTs, Epoch, Lsn, Position};
use crate::record::{self, Header, Kind, Record, RecordError, TimelineStart};

/// When this many bytes are waiting in memory, the next appender first writes them.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the write buffers that are kept for reuse, in bytes.
const SPARE_BYTES_MAX: usize = 4 << 20;
/// Bytes kept free at the end of each segment, so that a mark (a frame without a record) always fits.
const MARK_BYTES: u64 = frame::HEADER_BYTES as u64;

/// Number of zeros written after each group. They mark the end of the log in a reused segment.
const END_BYTES: usize = frame::HEADER_BYTES;

/// Consecutive frames of one segment, written with one call.
#[derive(Debug)]
pub(super) struct SegmentWrite {
    segment: Arc<Segment>,
    offset: u64,
    bytes: Vec<u8>,
    /// Whether the segment's header must be written first.
    opens: bool,
    /// Highest LSN in or before these frames.
    last: Lsn,
}

impl SegmentWrite {
    /// Appends the zeros that mark the end of the log, as far as there is room. Returns the length without them.
    fn end(&mut self) -> usize {
        let len = self.bytes.len();
        let room = self.segment.bytes.saturating_sub(self.offset + self.bytes.len() as u64);
        let zeros = usize::try_from(room).unwrap_or(END_BYTES).min(END_BYTES);
        self.bytes.resize(len + zeros, 0);
        len
    }
}

#[derive(Debug)]
pub(super) struct LogHead {
    pub(super) last: Position,
    /// Size of the records that were appended since the log was opened or truncated.
    pub(super) bytes: u64,
    /// Highest durable LSN stated by a frame so far, written or not.
    pub(super) evidence: Lsn,
    pub(super) segment: Arc<Segment>,
    /// The offset in `segment` at which the next frame starts.
    pub(super) offset: u64,
    pub(super) pending: VecDeque<SegmentWrite>,
    /// Empty buffers. Appends fill one while the other is written.
    spares: [Vec<u8>; 2],
}

impl LogHead {
    pub(super) fn new(last: Position, evidence: Lsn, segment: Arc<Segment>, offset: u64) -> Self {
        Self { last, bytes: 0, evidence, segment, offset, pending: VecDeque::new(), spares: Default::default() }
    }

    /// The pending write to which the next frame is appended.
    fn write(&mut self) -> &mut SegmentWrite {
        if self.pending.back().is_none_or(|p| p.segment.seq != self.segment.seq) {
            let bytes = std::mem::take(&mut self.spares[0]);
            self.spares.swap(0, 1);
            self.push_write(bytes, false);
        }
        let last = self.pending.len() - 1;
        &mut self.pending[last]
    }

    fn push_write(&mut self, bytes: Vec<u8>, opens: bool) {
        let segment = Arc::clone(&self.segment);
        self.pending.push_back(SegmentWrite { segment, offset: self.offset, bytes, opens, last: self.last.lsn });
    }

    /// Memory of everything not being written at the moment, in bytes.
    fn memory(&self) -> usize {
        memory(&self.pending) + self.spares.iter().map(Vec::capacity).sum::<usize>()
    }

    fn keep_spare(&mut self, mut bytes: Vec<u8>) {
        if bytes.capacity() + self.spares[0].capacity() <= SPARE_BYTES_MAX {
            bytes.clear();
            self.spares[1] = std::mem::replace(&mut self.spares[0], bytes);
        }
    }

    fn drop_empty_write(&mut self) {
        if self.pending.back().is_some_and(|p| p.bytes.is_empty() && !p.opens)
            && let Some(write) = self.pending.pop_back()
        {
            self.keep_spare(write.bytes);
        }
    }
}

fn memory(writes: &VecDeque<SegmentWrite>) -> usize {
    writes.iter().map(|p| p.bytes.capacity()).sum()
}

#[derive(Debug)]
pub(super) struct SegmentPreparation {
    pub(super) next_seq: u64,
    pub(super) blank: Option<BlankSegment>,
    pub(super) ready: bool,
    /// Released segments kept for reuse, the next one first.
    pub(super) spares: VecDeque<PathBuf>,
    pub(super) sizer: SegmentSizer,
}

impl SegmentPreparation {
    pub(super) const fn new(next_seq: u64, spares: VecDeque<PathBuf>, sizer: SegmentSizer) -> Self {
        Self { next_seq, blank: None, ready: false, spares, sizer }
    }
}

/// Ends the current group commit when dropped. If the thread panics meanwhile, the log is stopped first, since it is
/// unknown what was written and other threads are waiting for it.
pub(super) struct GroupCommitGuard<'a> {
    log: &'a SharedLog,
    permit: SyncPermit,
    /// Whether the thread was already panicking, so that this panic has nothing to do with the log.
    panicked_before: bool,
}

impl<'a> GroupCommitGuard<'a> {
    pub(super) fn new(log: &'a SharedLog, permit: SyncPermit) -> Self {
        Self { log, permit, panicked_before: std::thread::panicking() }
    }
}

impl Drop for GroupCommitGuard<'_> {
    fn drop(&mut self) {
        let Self { log, permit, panicked_before } = self;
        if std::thread::panicking() && !*panicked_before {
            log.stop("a thread panicked while writing the log".to_owned());
        }
        log.gate.end(permit, &*log.env.clock);
    }
}

impl SharedLog {
    pub(super) fn append(
        &self,
        kind: Kind,
        epoch: Epoch,
        wall: CommitTs,
        SessionWrite { session, sequence }: SessionWrite,
        fill_body: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Position> {
        if kind == Kind::TimelineStart {
            return Err(Malformed("a timeline start must be appended with append_timeline").into());
        }
        self.append_frame(|out, last| {
            let lsn = last.lsn.next();
            let header = Header { kind, epoch, lsn, ts: next_ts(last, wall), session, sequence };
            encode(out, last, &header, fill_body)
        })
    }

    pub(super) fn append_timeline(
        &self,
        epoch: Epoch,
        wall: CommitTs,
        start: &TimelineStart,
        new_lsn: Lsn,
    ) -> Result<Position> {
        let kind = Kind::TimelineStart;
        self.append_frame(|out, last| {
            if start.fork != last.lsn || new_lsn <= last.lsn {
                return Err(RecordError::Discontinuous { epoch, lsn: new_lsn, after: last.lsn }.into());
            }
            let ts = next_ts(last, wall);
            let header = Header { kind, epoch, lsn: new_lsn, ts, session: 0, sequence: 0 };
            encode(out, last, &header, |body| body.extend_from_slice(&start.encode()))
        })
    }

    pub(super) fn append_record(&self, record: &Record<'_>) -> Result<Position> {
        self.append_frame(|out, last| {
            record.follows(last)?;
            out.extend_from_slice(record.bytes);
            Ok(record.position())
        })
    }

    /// Appends the frame that `fill` encodes after the current end of the log. An error changes nothing.
    ///
    /// The caller wakes the waiters of `appended`. They need the locks that are held here.
    fn append_frame(&self, fill: impl FnOnce(&mut Vec<u8>, &Position) -> Result<Position>) -> Result<Position> {
        self.check_stopped()?;
        if self.pending_bytes.load(Ordering::Relaxed) > PENDING_BYTES_MAX {
            self.step()?;
        }
        let mut guard = lock(&self.head);
        let head = &mut *guard;
        // The log may have stopped while this thread waited for the lock.
        self.check_stopped()?;
        let last = head.last;
        let write = head.write();
        let start = write.bytes.len();
        // The record is encoded in place. Its frame header comes later, because it has the salt of the segment that `place` chooses.
        write.bytes.resize(start + frame::HEADER_BYTES, 0);
        let filled = fill(&mut write.bytes, &last);
        let record_len = write.bytes.len() - start - frame::HEADER_BYTES;
        let placed = filled.and_then(|p| self.place(head, start, record_len).map(|()| p));
        let position = match placed {
            Ok(position) => position,
            Err(e) => {
                // `place` moves nothing if it fails.
                head.write().bytes.truncate(start);
                head.drop_empty_write();
                return Err(e);
            }
        };
        let offset = head.offset;
        self.seal(head, record_len);
        head.last = position;
        head.bytes += record_len as u64;
        head.segment.note(position.lsn, offset);
        let write = head.write();
        write.last = position.lsn;
        let end = write.bytes.len() - (frame::frame_len(record_len) - frame::HEADER_BYTES - record_len);
        // Readers get the record from memory, so replication need not wait for the write to the file.
        lock(&self.tail).push(position.lsn, &write.bytes[end - record_len..end], self.written());
        self.appended.raise_quietly(position.lsn);
        Ok(position)
    }

    /// Ensures that the current segment has room for the unsealed frame at `start` of the last pending write; otherwise moves
    /// the frame to the next segment.
    fn place(&self, head: &mut LogHead, start: usize, record_len: usize) -> Result<()> {
        self.check_len(record_len)?;
        let frame_len = frame::frame_len(record_len) as u64;
        if head.offset + frame_len + MARK_BYTES <= head.segment.bytes {
            return Ok(());
        }
        let next = self.next_segment(head, frame_len)?;
        let moved = head.write().bytes.split_off(start);
        head.drop_empty_write();
        self.open_segment(head, next, moved);
        Ok(())
    }

    /// Rejects a record that does not fit into any segment.
    pub(super) fn check_len(&self, record_len: usize) -> Result<()> {
        let frame_len = frame::frame_len(record_len) as u64;
        if record_len > record::RECORD_BYTES_MAX || FRAMES_AT + frame_len + MARK_BYTES > self.segment_bytes_max {
            return Err(LimitError::Bytes(record_len.saturating_sub(record::HEADER_BYTES)).into());
        }
        Ok(())
    }

    fn open_segment(&self, head: &mut LogHead, next: Arc<Segment>, bytes: Vec<u8>) {
        head.segment = Arc::clone(&next);
        head.offset = FRAMES_AT;
        // The new header is written only after everything up to here is synced, so it proves that.
        head.evidence = head.last.lsn;
        head.push_write(bytes, true);
        lock(&self.segments).push_back(next);
    }

    /// Completes the frame at the end of the last pending write. A `record_len` of 0 makes it a mark.
    fn seal(&self, head: &mut LogHead, record_len: usize) {
        // Each frame states what was durable before it. Recovery uses that to tell damage from a torn write [I4].
        let durable = self.durable.get();
        let salt = head.segment.salt;
        let write = head.write();
        let start = write.bytes.len() - record_len - frame::HEADER_BYTES;
        frame::seal(&mut write.bytes, start, salt, durable);
        let len = write.bytes.len() - start;
        head.offset += len as u64;
        head.evidence = head.evidence.max(durable);
        self.counters.buffers.head.store(head.memory(), Ordering::Relaxed);
        self.pending_bytes.fetch_add(len, Ordering::Relaxed);
    }

    pub(super) fn mark(&self, sync: bool) -> Result<()> {
        self.check_stopped()?;
        {
            let mut guard = lock(&self.head);
            let head = &mut *guard;
            if head.evidence < self.durable.get() {
                if head.offset + MARK_BYTES > head.segment.bytes {
                    // The header of a new segment proves the same as a mark.
                    let next = self.next_segment(head, 0)?;
                    self.open_segment(head, next, Vec::new());
                }
                let write = head.write();
                let start = write.bytes.len();
                write.bytes.resize(start + frame::HEADER_BYTES, 0);
                self.seal(head, 0);
            }
        }
        if sync { self.step().map(|_| ()) } else { Ok(()) }
    }

    /// Starts a new segment and syncs the log; see [`Log::begin_segment`](super::Log::begin_segment).
    pub(super) fn begin_segment(&self) -> Result<()> {
        self.check_stopped()?;
        let mut head = lock(&self.head);
        let next = self.next_segment(&head, 0)?;
        self.open_segment(&mut head, next, Vec::new());
        drop(head);
        self.step().map(drop)
    }

    /// Continues in a new segment if the current one has copy-on-write and a new one would not. An older release or a
    /// copy of the directory leaves such segments. Fails only if the log has stopped.
    pub(super) fn leave_copy_on_write(&self) -> Result<()> {
        let current = Arc::clone(&lock(&self.head).segment);
        if !current.file.is_copy_on_write() || self.env.fs.turn_off_copy_on_write(&self.log_dir).is_err() {
            return Ok(());
        }
        let mut preparation = lock(&self.preparation);
        if preparation.blank.is_none() {
            // The sizer does not know yet whether this is the small log of a database.
            let created = BlankSegment::create(&self.env, &self.log_dir, preparation.next_seq, current.bytes);
            preparation.blank = created.ok();
        }
        drop(preparation);
        // Without space for another segment, the current one is still usable.
        self.begin_segment().or_else(|_| self.check_stopped())
    }

    pub(super) fn step(&self) -> Result<Progress> {
        self.check_stopped()?;
        if lock(&self.head).pending.is_empty() && self.durable.get() >= self.appended.get() {
            return Ok(Progress::Idle);
        }
        let leading = GroupCommitGuard::new(self, self.gate.acquire(&*self.env.clock));
        let done = self.write_group(true);
        drop(leading);
        done.map(|()| Progress::Worked)
    }

    pub(super) fn write_to(&self, lsn: Lsn) -> Result<()> {
        self.check_stopped()?;
        if self.written() >= lsn {
            return Ok(());
        }
        let done = || self.written() >= lsn || self.appended.get() < lsn || self.stopped.get().is_some();
        // Do not wait for more writers: a write costs no more than two wake-ups.
        if let Some(permit) = self.gate.queue(&*self.env.clock, GatherPolicy::No, done) {
            let leading = GroupCommitGuard::new(self, permit);
            let written = self.write_group(false);
            drop(leading);
            written?;
        }
        self.check_stopped()
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    /// Syncs the log up to `lsn`. If this thread does the sync, it calls `synced` before it wakes the other writers;
    /// see [`Log::sync_to_and`](super::Log::sync_to_and).
    pub(super) fn sync_to(&self, lsn: Lsn, synced: impl FnOnce(Lsn)) -> Result<()> {
        self.check_stopped()?;
        if self.durable.get() >= lsn {
            return Ok(());
        }
        let last = lock(&self.head).last;
        if last.lsn < lsn {
            return Err(RecordError::Discontinuous { epoch: last.epoch, lsn, after: last.lsn }.into());
        }
        // Also stop waiting if a truncation has removed the record.
        let done = || self.durable.get() >= lsn || self.appended.get() < lsn || self.stopped.get().is_some();
        if let Some(permit) = self.gate.queue(&*self.env.clock, GatherPolicy::Yes, done) {
            let leading = GroupCommitGuard::new(self, permit);
            let written = self.write_group(true);
            if written.is_ok() {
                synced(self.durable.get());
            }
            drop(leading);
            written?;
        }
        self.check_stopped()?;
        if self.durable.get() >= lsn {
            Ok(())
        } else {
            let last = lock(&self.head).last;
            Err(RecordError::Discontinuous { epoch: last.epoch, lsn, after: last.lsn }.into())
        }
    }

    /// Writes everything appended so far, and syncs it if `sync` is set. The caller must be the group leader.
    pub(super) fn write_group(&self, sync: bool) -> Result<()> {
        self.check_stopped()?;
        let buffers = &self.counters.buffers;
        let (mut writes, group, last) = {
            let mut head = lock(&self.head);
            self.pending_bytes.store(0, Ordering::Relaxed);
            let writes = std::mem::take(&mut head.pending);
            buffers.head.store(head.memory(), Ordering::Relaxed);
            let group = buffers.group(memory(&writes));
            (writes, group, head.last.lsn)
        };
        if planted(Bug::AckBeforeSync) && sync {
            self.durable.raise(last);
        }
        // The sink also knows what earlier groups wrote without a sync.
        let mut sink = lock(&self.sink);
        let start = if sync { self.env.clock.monotonic() } else { Duration::ZERO };
        let mut synced = false;
        let count = writes.len();
        for (n, write) in writes.iter_mut().enumerate() {
            let had = write.bytes.capacity();
            let len = write.end();
            group.grows(write.bytes.capacity() - had);
            let segment = &write.segment;
            if write.opens {
                // Recovery takes a header as proof that all earlier segments are durable, so the previous one is synced first.
                if let Some(before) = sink.take_unsynced() {
                    before.file.sync_data().map_err(|e| self.fatal_io("sync", &before.path, e))?;
                }
                segment.write_header().map_err(|e| self.fatal_io("write the header of", &segment.path, e))?;
            }
            let slice = WriteSlice { segment, bytes: &write.bytes, len, offset: write.offset };
            let written = sink.write(&self.env, &slice, sync && n + 1 == count);
            buffers.blocks.store(sink.memory(), Ordering::Relaxed);
            synced = written.map_err(|e| self.fatal_io("write", &segment.path, e))?;
            self.written.store(write.last.0, Ordering::Release);
        }
        if sync {
            if let Some(segment) = sink.take_unsynced() {
                segment.file.sync_data().map_err(|e| self.fatal_io("sync", &segment.path, e))?;
                synced = true;
            }
            if synced {
                let took = self.env.clock.monotonic().saturating_sub(start);
                self.counters.synced(last.0.saturating_sub(self.durable.get().0), took);
            }
            // Acknowledgements follow `durable`, so it may rise only after the write and the sync [I3].
            assert!(last <= self.written(), "LSN {last} counts as durable before it is written [I3]");
            debug_assert!((self.durable.get()..=self.appended.get()).contains(&last), "LSN {last} is out of order");
            self.durable.raise(last);
        }
        drop(sink);
        if let Some(write) = writes.pop_back()
            && write.bytes.capacity() <= SPARE_BYTES_MAX
        {
            let mut head = lock(&self.head);
            head.keep_spare(write.bytes);
            buffers.head.store(head.memory(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the next segment, which has room for a frame of this size. Completes its preparation if necessary.
    fn next_segment(&self, head: &LogHead, frame_len: u64) -> Result<Arc<Segment>> {
        let mut preparation = lock(&self.preparation);
        self.prepare_for(&mut preparation, frame_len)?;
        if frame_len > 0 {
            let log_bytes = lock(&self.segments).iter().map(|s| s.bytes).sum();
            let at = self.env.clock.monotonic();
            preparation.sizer.note(FilledSegment { bytes: head.offset, next_frame_bytes: frame_len, log_bytes, at });
        }
        preparation.ready = false;
        let blank = preparation.blank.take().ok_or(Malformed("the prepared segment is missing"))?;
        preparation.next_seq = blank.seq + 1;
        if let Some(wake) = self.taken.get() {
            wake.wake();
        }
        Ok(Arc::new(blank.into_segment(segment::next_salt(head.segment.salt), head.last)))
    }

    /// Completes the preparation of a next segment with room for a frame of this size.
    pub(super) fn prepare_for(&self, preparation: &mut SegmentPreparation, frame_len: u64) -> Result<()> {
        let needed = (FRAMES_AT + frame_len + MARK_BYTES).min(self.segment_bytes_max);
        if preparation.blank.as_ref().is_some_and(|blank| blank.bytes < needed) {
            self.discard_blank(preparation)?;
        }
        while !preparation.ready {
            self.advance_preparation(preparation, needed)?;
        }
        Ok(())
    }

    pub(super) fn prepare_step(&self) -> Result<Progress> {
        self.check_stopped()?;
        if self.premapper.make() {
            return Ok(Progress::Worked);
        }
        let mut preparation = lock(&self.preparation);
        if preparation.ready {
            return Ok(Progress::Idle);
        }
        self.advance_preparation(&mut preparation, 0)?;
        Ok(Progress::Worked)
    }

    /// Deletes the segment that is being prepared. It has no header, so recovery ignores it if a crash brings it back.
    pub(super) fn discard_blank(&self, preparation: &mut SegmentPreparation) -> Result<()> {
        let Some(blank) = preparation.blank.take() else { return Ok(()) };
        preparation.ready = false;
        self.cancel_preparation();
        self.env.fs.remove_file(blank.name()).map_err(|e| Error::io("remove", blank.name(), e))
    }

    /// Does one step of preparing the next segment. A newly created segment gets at least `needed` bytes.
    fn advance_preparation(&self, preparation: &mut SegmentPreparation, needed: u64) -> Result<()> {
        let mut blank = match preparation.blank.take() {
            Some(blank) => blank,
            None => {
                let created = self.create_blank(preparation, needed);
                self.segment_file.note(&created);
                created?
            }
        };
        let filled = blank.fill(&self.env, &self.log_dir);
        if let Some(space) = self.space.get() {
            match &filled {
                Ok(_) => space.segment_left(blank.left()),
                Err(_) => space.segment_failed(blank.bytes),
            }
        }
        match filled {
            Ok(ready) => {
                preparation.ready = ready;
                preparation.blank = Some(blank);
                Ok(())
            }
            // The file contains nothing yet: delete it to free its space.
            Err(e @ Error::DiskFull { .. }) => {
                self.env.fs.remove_file(blank.name()).map_err(|e| Error::io("remove", blank.name(), e))?;
                Err(e)
            }
            Err(e) => Err(self.fatal(&e)),
        }
    }

    /// Creates the next segment, from a released one if possible.
    fn create_blank(&self, preparation: &mut SegmentPreparation, needed: u64) -> Result<BlankSegment> {
        if let Some(space) = self.space.get().filter(|_| preparation.sizer.min() < self.segment_bytes_max) {
            preparation.sizer.limit(space.segment_room());
            space.set_segment_bytes(preparation.sizer.next());
        }
        let seq = preparation.next_seq;
        let limit = sizes::limit_of(seq, self.segment_bytes_max, &*self.env.fs, &self.log_dir);
        let bytes =
            preparation.sizer.next().min(limit).max(needed.next_multiple_of(FRAMES_AT)).min(self.segment_bytes_max);
        let path = segment::path(&self.log_dir, seq);
        // Left over from an attempt that could not delete its file.
        if self.env.fs.exists(&path).map_err(|e| Error::io("look for", &path, e))? {
            self.env.fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        while let Some(spare) = preparation.spares.pop_front() {
            let opened = BlankSegment::of_spare(&self.env, &self.log_dir, seq, bytes, spare.clone());
            if opened.is_err() {
                // Keep it for the next attempt.
                preparation.spares.push_front(spare.clone());
            }
            if let Some(blank) = opened? {
                self.counters.recycled_segment();
                return Ok(blank);
            }
            self.env.fs.remove_file(&spare).map_err(|e| Error::io("remove", &spare, e))?;
        }
        if let Some(space) = self.space.get() {
            space.for_segment(bytes)?;
        }
        let blank =
            BlankSegment::create(&self.env, &self.log_dir, seq, bytes).inspect_err(|_| self.cancel_preparation())?;
        self.counters.made_segment();
        Ok(blank)
    }
}

impl SharedLog {
    /// Releases the disk space that was reserved for a segment whose preparation was abandoned.
    pub(super) fn cancel_preparation(&self) {
        if let Some(space) = self.space.get() {
            space.segment_left(0);
        }
    }
}

/// A random salt for the first segment.
pub(super) fn new_salt(env: &crate::env::Env) -> u32 {
    (env.rng.next_u64() as u32).max(1)
}

/// The commit timestamp of the next record: strictly increasing, and the wall clock's time if possible.
fn next_ts(last: &Position, wall: CommitTs) -> CommitTs {
    CommitTs(wall.0.min(COMMIT_TS_MAX).max(last.ts.0.saturating_add(1)))
}

fn encode(
    out: &mut Vec<u8>,
    last: &Position,
    header: &Header,
    fill_body: impl FnOnce(&mut Vec<u8>),
) -> Result<Position> {
    if header.epoch < last.epoch || header.ts.0 > COMMIT_TS_MAX {
        let epoch = header.epoch;
        let lsn = header.lsn;
        return Err(RecordError::Discontinuous { epoch, lsn, after: last.lsn }.into());
    }
    let start = out.len();
    let chain = record::encode(out, last.chain, header, fill_body);
    let body = out.len() - start - record::HEADER_BYTES;
    if body > BATCH_BYTES_MAX {
        return Err(LimitError::Bytes(body).into());
    }
    Ok(Position { epoch: header.epoch, lsn: header.lsn, chain, ts: header.ts })
}
