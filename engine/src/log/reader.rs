//! Log readers: return whole records in order, from memory for recent ones and otherwise from the files.
//!
//! Readers never block the writer. A released segment may be reused while it is being read. The reader then finds
//! invalid frames, and reports that the log no longer reaches back that far.

use std::sync::Arc;

use super::segment::Segment;
use super::tail::TailRead;
use super::{SharedLog, frame, lock};
use crate::error::{Error, Result};
use crate::lsn::{Epoch, Lsn, Position};
use crate::record::{Record, RecordError};
use crate::table::large_reads;

/// Bytes read from a file at once.
const READ_BYTES: usize = 256 << 10;

/// Consecutive whole records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// LSN of the first record.
    pub first: Lsn,
    /// LSN of the last record.
    pub last: Lsn,
    /// The encoded records; [`Chunk::records`] decodes them.
    pub bytes: Vec<u8>,
}

impl Chunk {
    /// Decodes the records in order and checks their checksums. Ends after an error.
    pub fn records(&self) -> impl Iterator<Item = Result<Record<'_>>> {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let record = Record::decode(rest);
            rest = record.as_ref().map_or(&[][..], |r| rest.get(r.bytes.len()..).unwrap_or_default());
            Some(record.map_err(Error::from))
        })
    }
}

/// A forward cursor over the log. It does not retain the log; use a [`super::Slot`] for that.
#[derive(Debug)]
pub struct Reader {
    shared: Arc<SharedLog>,
    /// The next record is the first one at or above this LSN.
    next: Lsn,
    cuts_seen: usize,
    files: Option<FrameCursor>,
}

impl Reader {
    /// A good size for the chunks of a long read. They stay in the processor's cache. From 128 KiB on, glibc may also map each one
    /// separately, which costs a page fault for every 4 KiB.
    pub const CHUNK_BYTES: usize = 120 << 10;

    pub(super) fn new(shared: &Arc<SharedLog>, from: Lsn) -> Result<Self> {
        let next = from.max(Lsn(1));
        let oldest = shared.oldest();
        if next < oldest {
            return Err(Error::LogGone { asked: from, oldest });
        }
        let cuts_seen = {
            let mut tail = lock(&shared.tail);
            tail.note_reader();
            tail.cut_count()
        };
        Ok(Self { shared: Arc::clone(shared), next, cuts_seen, files: None })
    }

    /// The lowest LSN that the next record can have.
    #[must_use]
    pub const fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// Whether the next record is in memory, so that reading it does not block.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        lock(&self.shared.tail).has(self.next)
    }

    /// Returns the next records up to `upto`: at most `max_bytes`, but at least one record. `None` if there is none
    /// yet. Records above the durable LSN may still be truncated.
    ///
    /// # Errors
    /// `LogGone` if the records were released. `Record` if records that this reader has returned were truncated:
    /// start again from a position that is still valid. `Corruption`, `Io`.
    pub fn next(&mut self, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>> {
        loop {
            let found = {
                let tail = lock(&self.shared.tail);
                if tail.cut_count() != self.cuts_seen {
                    self.files = None;
                    if let Some(cut) = tail.lowest_cut_since(self.cuts_seen)
                        && cut.next() < self.next
                    {
                        let epoch = Epoch::default();
                        let after = self.next.prev();
                        return Err(RecordError::Discontinuous { epoch, lsn: cut.next(), after }.into());
                    }
                    self.cuts_seen = tail.cut_count();
                }
                tail.read(self.next, upto, max_bytes)
            };
            let chunk = match found {
                TailRead::Nothing => return Ok(None),
                TailRead::Found(pieces) => {
                    self.files = None;
                    large_reads::reserve(pieces.shared_bytes())?;
                    Some(pieces.into_chunk())
                }
                TailRead::Elsewhere => match self.read_files(upto, max_bytes) {
                    // The data may only look damaged because of a truncation.
                    Err(_) if lock(&self.shared.tail).cut_count() != self.cuts_seen => continue,
                    // Or because the segment was released and reused.
                    Err(_) if self.next < self.shared.oldest() => {
                        return Err(Error::LogGone { asked: self.next, oldest: self.shared.oldest() });
                    }
                    other => other?,
                },
            };
            if let Some(c) = &chunk {
                self.next = c.last.next();
            }
            return Ok(chunk);
        }
    }

    fn read_files(&mut self, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>> {
        let oldest = self.shared.oldest();
        if self.next < oldest {
            return Err(Error::LogGone { asked: self.next, oldest });
        }
        let upto = upto.min(self.shared.written());
        if self.next > upto {
            return Ok(None);
        }
        let frames = match self.files.take() {
            Some(f) => f,
            None => FrameCursor::seek(&self.shared, self.next)?,
        };
        let frames = self.files.insert(frames);
        let mut chunk = Chunk { first: Lsn::ZERO, last: Lsn::ZERO, bytes: Vec::new() };
        // There is another record in the files as long as the last one is below `upto`.
        while chunk.last < upto && chunk.bytes.len() < max_bytes.max(1) {
            let NextRecord { lsn, record } = frames.peek()?;
            let full = !chunk.bytes.is_empty() && chunk.bytes.len() + record.len() > max_bytes;
            if lsn > upto || full {
                break;
            }
            if lsn >= self.next {
                if chunk.bytes.is_empty() {
                    chunk.first = lsn;
                }
                chunk.last = lsn;
                chunk.bytes.extend_from_slice(record);
            }
            frames.skip();
        }
        Ok((!chunk.bytes.is_empty()).then_some(chunk))
    }
}

#[derive(Debug)]
pub(super) struct FrameCursor {
    shared: Arc<SharedLog>,
    segment: Arc<Segment>,
    /// Offset of `buf` in the file.
    buf_at: u64,
    buf: Vec<u8>,
    /// Offset of the next frame in `buf`.
    at: usize,
    /// LSN of the last record skipped.
    passed: Lsn,
    peeked: PeekedRecord,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeekedRecord {
    lsn: Lsn,
    record_len: usize,
    frame_len: usize,
}

/// The encoded record at a [`FrameCursor`].
pub(super) struct NextRecord<'a> {
    pub(super) lsn: Lsn,
    pub(super) record: &'a [u8],
}

impl FrameCursor {
    /// Creates a cursor at or before the first record at or above `lsn`.
    pub(super) fn seek(shared: &Arc<SharedLog>, lsn: Lsn) -> Result<Self> {
        let gone = || Error::LogGone { asked: lsn, oldest: shared.oldest() };
        let segment = shared.segment_for(lsn).ok_or_else(gone)?;
        let offset = segment.seek(lsn);
        let passed = segment.base.lsn;
        let shared = Arc::clone(shared);
        Ok(Self { shared, segment, buf_at: offset, buf: Vec::new(), at: 0, passed, peeked: PeekedRecord::default() })
    }

    /// Offset of the next frame in its segment.
    pub(super) const fn offset(&self) -> u64 {
        self.buf_at + self.at as u64
    }

    /// Returns the next record, which must have been written before this call.
    pub(super) fn peek(&mut self) -> Result<NextRecord<'_>> {
        if self.peeked.frame_len == 0 {
            self.peeked = self.verify_next()?;
        }
        let start = self.at + frame::HEADER_BYTES;
        let record = self.buf.get(start..start + self.peeked.record_len).unwrap_or_default();
        Ok(NextRecord { lsn: self.peeked.lsn, record })
    }

    /// Moves to the next record, and verifies it.
    fn verify_next(&mut self) -> Result<PeekedRecord> {
        // The buffer may be older than the frame. Read invalid data once more before reporting it.
        let mut read_again = false;
        loop {
            let bytes = self.buf.get(self.at..).unwrap_or_default();
            let what = match frame::decode(bytes, Some(self.segment.salt)) {
                Ok(f) if f.record.is_empty() => {
                    self.at += f.len;
                    continue;
                }
                Ok(f) => match Record::decode(f.record) {
                    Ok(r) => {
                        return Ok(PeekedRecord { lsn: r.header.lsn, record_len: r.bytes.len(), frame_len: f.len });
                    }
                    Err(e) => e.to_string(),
                },
                Err(frame::FrameError::Short(need)) => {
                    if self.refill(need)? {
                        continue;
                    }
                    "a frame exceeds the end of the segment".to_owned()
                }
                Err(frame::FrameError::Bad) => "a frame is missing".to_owned(),
            };
            if self.next_segment() {
                continue;
            }
            if read_again || !self.refill(frame::HEADER_BYTES)? {
                let at = self.buf_at + self.at as u64;
                return Err(self.report(Error::corruption(&self.segment.path, at, Some(self.passed.next()), what)));
            }
            read_again = true;
        }
    }

    /// Skips the record returned by the last `peek`.
    pub(super) fn skip(&mut self) {
        let peeked = std::mem::take(&mut self.peeked);
        self.passed = self.passed.max(peeked.lsn);
        self.at += peeked.frame_len;
        if self.at > READ_BYTES {
            // An idle reader must not keep a large record.
            self.buf_at = self.offset();
            self.buf = Vec::new();
            self.at = 0;
        }
    }

    /// Reads at least `need` bytes from the next frame on. Returns false if the segment ends before.
    fn refill(&mut self, need: usize) -> Result<bool> {
        let from = self.buf_at + self.at as u64;
        let room = usize::try_from(self.segment.bytes.saturating_sub(from)).unwrap_or(usize::MAX);
        if need > room {
            return Ok(false);
        }
        large_reads::reserve(need)?;
        // `need` may come from a damaged frame, but `room` limits it.
        let len = need.max(READ_BYTES).min(room);
        let mut buf =
            Some(std::mem::take(&mut self.buf)).filter(|buf| buf.len() == len).unwrap_or_else(|| vec![0; len]);
        self.buf_at = from;
        self.at = 0;
        let read = crate::fs::read_exact_at(&*self.segment.file, &mut buf, from);
        read.map_err(|e| self.report(Error::io("read", &self.segment.path, e)))?;
        self.buf = buf;
        Ok(true)
    }

    /// Reports damage to the suspect files, and returns the error. Every read error passes through here.
    fn report(&self, error: Error) -> Error {
        match self.shared.suspects.get() {
            Some(suspects) => suspects.report(error),
            None => error,
        }
    }

    /// Moves on to the segment that continues after the last skipped record, if there is one.
    fn next_segment(&mut self) -> bool {
        let next = {
            let segments = lock(&self.shared.segments);
            // A segment without records may have been released in between.
            segments.iter().find(|s| s.seq > self.segment.seq).cloned()
        };
        let Some(next) = next.filter(|n| n.base.lsn == self.passed) else { return false };
        self.buf_at = super::segment::FRAMES_AT;
        self.at = 0;
        self.buf.clear();
        self.segment = next;
        true
    }
}

impl SharedLog {
    pub(super) fn position_at(self: &Arc<Self>, lsn: Lsn) -> Result<Option<Position>> {
        self.check_stopped()?;
        let base = lock(&self.segments).front().map(|s| s.base);
        if let Some(base) = base
            && base.lsn == lsn
        {
            return Ok(Some(base));
        }
        if lsn == Lsn::ZERO {
            return Err(Error::LogGone { asked: lsn, oldest: self.oldest() });
        }
        let Some(chunk) = Reader::new(self, lsn)?.next(lsn, 1)? else { return Ok(None) };
        Ok(Some(Record::decode(&chunk.bytes)?.position()))
    }
}
