//! Read-only access to log files, for inspection and checks.
//!
//! The files may belong to a running store: nothing is locked or written, and memory use is bounded by the largest
//! record.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files::SegmentBytes;
use super::frame::{self, FrameError};
use super::segment::{self, DecodedHeader, FRAMES_AT, Header};
use crate::error::{Error, Result};
use crate::fs::{File, Fs, OpenMode, read_exact_at};
use crate::lsn::{Lsn, Position};
use crate::record::Record;

mod tails;
mod walk;

pub(crate) use super::truncate::TruncationIntent;
#[cfg(feature = "sim")]
pub(super) use tails::parse_cut_tail_name;
pub use tails::{CutTailFile, RecordFile, TailCheck, cut_tails};
pub(crate) use tails::{IntentContent, read_cut_intent};
pub use walk::Unfinished;
pub(crate) use walk::{AfterEnd, DurableClaim, SegmentWalk, find_evidence, headerless_damage};

/// Bytes read from a file at once.
pub(super) const WINDOW_BYTES: usize = 256 << 10;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// Sequence number of the segment, which is also its name.
    pub(crate) sequence: u64,
    /// Length of the file in bytes.
    pub(crate) bytes: u64,
    /// Identifies the frames of the current use of the file.
    pub salt: u32,
    /// The position before the first record.
    pub base: Position,
}

impl From<Header> for SegmentHeader {
    fn from(h: Header) -> Self {
        Self { sequence: h.seq, bytes: h.bytes, salt: h.salt, base: h.base }
    }
}

/// Whether a segment is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// The segment has a header and is part of the log.
    Used(SegmentHeader),
    /// The segment has no valid header: it is unused or damaged.
    Blank,
    /// The segment has a newer format.
    Newer(u32),
}

/// A segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Sequence number in the file name.
    pub(crate) sequence: u64,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// State according to the header.
    pub state: SegmentState,
}

impl LogFile {
    /// Reads the header of a segment file.
    ///
    /// # Errors
    /// `Directory` if the file is not named like a segment, `Io`.
    pub fn read(fs: &dyn Fs, path: &Path) -> Result<Self> {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        let sequence = segment::parse_name(name).ok_or_else(|| Error::Directory {
            path: path.to_owned(),
            what: "is not named like a log segment ({sequence:016x}.log)".into(),
        })?;
        let io = |e| Error::io("read", path, e);
        let file = fs.open(path, OpenMode::Read).map_err(io)?;
        let bytes = file.len().map_err(io)?;
        let mut head = vec![0; usize::try_from(bytes.min(FRAMES_AT)).unwrap_or_default()];
        read_exact_at(&*file, &mut head, 0).map_err(io)?;
        let state = match Header::decode(&head) {
            DecodedHeader::Header(h) => SegmentState::Used(h.into()),
            DecodedHeader::Nothing => SegmentState::Blank,
            DecodedHeader::Newer(v) => SegmentState::Newer(v),
        };
        Ok(Self { path: path.to_owned(), sequence, bytes, state })
    }

    /// The header, if there is a valid one of this format.
    #[must_use]
    pub const fn header(&self) -> Option<SegmentHeader> {
        match self.state {
            SegmentState::Used(h) => Some(h),
            SegmentState::Blank | SegmentState::Newer(_) => None,
        }
    }
}

/// The segments in a directory `log/`, in order. Files that are deleted meanwhile are skipped.
///
/// # Errors
/// `Io`.
pub fn log_files(fs: &dyn Fs, log_dir: &Path) -> Result<Vec<LogFile>> {
    let names = fs.list(log_dir).map_err(|e| Error::io("list", log_dir, e))?;
    let mut out = Vec::new();
    for name in names.iter().filter(|n| segment::parse_name(n).is_some()) {
        match LogFile::read(fs, &log_dir.join(name)) {
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
            other => out.push(other?),
        }
    }
    out.sort_by_key(|f| f.sequence);
    Ok(out)
}

/// A file reader whose memory use is bounded by the largest range requested.
#[derive(Debug)]
pub(super) struct BufferedFile {
    file: Arc<dyn File>,
    path: PathBuf,
    /// Length of the file when it was opened.
    pub(super) end: u64,
    buf: Vec<u8>,
    buf_at: u64,
}

impl BufferedFile {
    pub(super) fn open(fs: &dyn Fs, path: &Path) -> Result<Self> {
        let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", path, e))?;
        let end = file.len().map_err(|e| Error::io("measure", path, e))?;
        Ok(Self { file, path: path.to_owned(), end, buf: Vec::new(), buf_at: 0 })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the buffered bytes from `at` on, at least `need` of them unless the file ends before.
    pub(super) fn from(&mut self, at: u64, need: usize) -> Result<&[u8]> {
        let left = usize::try_from(self.end.saturating_sub(at)).unwrap_or(usize::MAX);
        let need = need.min(left);
        let buffered = (self.buf_at + self.buf.len() as u64).checked_sub(at).filter(|_| at >= self.buf_at);
        if buffered.is_none_or(|buffered| buffered < need as u64) {
            self.buf.resize(need.max(WINDOW_BYTES).min(left), 0);
            self.buf_at = at;
            let read = read_exact_at(&*self.file, &mut self.buf, at);
            if let Err(e) = read {
                self.buf.clear();
                return Err(Error::io("read", &self.path, e));
            }
        }
        let start = usize::try_from(at - self.buf_at).unwrap_or(usize::MAX);
        Ok(self.buf.get(start..).unwrap_or_default())
    }

    /// Discards the buffer, because the file may have changed.
    pub(super) fn forget(&mut self) {
        self.buf.clear();
    }
}

impl SegmentBytes for BufferedFile {
    fn from(&mut self, at: u64, need: usize) -> Result<&[u8]> {
        BufferedFile::from(self, at, need)
    }
}

/// A decoded frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameView<'a> {
    /// Offset in the file.
    pub offset: u64,
    /// Length including the padding.
    pub bytes: u64,
    /// The highest LSN that the node knew to be durable when it wrote the frame.
    pub durable: Lsn,
    /// The record, whose checksum is valid; `None` for a mark.
    pub record: Option<Record<'a>>,
}

/// Reads the frames of one segment.
#[derive(Debug)]
pub struct SegmentReader {
    window: BufferedFile,
    salt: u32,
    at: u64,
}

impl SegmentReader {
    /// Starts at the first frame of the segment with this header.
    ///
    /// # Errors
    /// `Io`.
    pub fn open(fs: &dyn Fs, path: &Path, header: &SegmentHeader) -> Result<Self> {
        Ok(Self { window: BufferedFile::open(fs, path)?, salt: header.salt, at: FRAMES_AT })
    }

    /// Offset of the next frame.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.at
    }

    /// Returns the next frame; `None` if there is no valid frame, which is the end of the log or damage.
    ///
    /// # Errors
    /// `Corruption` for a frame with an invalid record, `Io`.
    #[expect(clippy::should_implement_trait, reason = "it lends from its window")]
    pub fn next(&mut self) -> Result<Option<FrameView<'_>>> {
        let at = self.at;
        let Some(len) = self.frame_len()? else { return Ok(None) };
        let path = self.window.path().to_owned();
        let salt = self.salt;
        let bytes = self.window.from(at, len)?;
        let Ok(f) = frame::decode(bytes, Some(salt)) else { return Ok(None) };
        let record = match f.record {
            [] => None,
            bytes => {
                let record = Record::decode(bytes).map_err(|e| Error::corruption(&path, at, None, e.to_string()))?;
                if record.bytes.len() != bytes.len() {
                    return Err(Error::corruption(&path, at, None, "the record is shorter than its frame"));
                }
                Some(record)
            }
        };
        self.at = at + f.len as u64;
        Ok(Some(FrameView { offset: at, bytes: f.len as u64, durable: f.durable, record }))
    }

    /// Length of the next frame if it is complete.
    fn frame_len(&mut self) -> Result<Option<usize>> {
        let mut need = frame::HEADER_BYTES + 8;
        let room = self.window.end.saturating_sub(self.at);
        loop {
            let bytes = self.window.from(self.at, need)?;
            let have = bytes.len();
            match frame::decode(bytes, Some(self.salt)) {
                Ok(f) if f.len as u64 <= room => return Ok(Some(f.len)),
                Err(FrameError::Short(n)) if n > have && n as u64 <= room => need = n,
                Ok(_) | Err(_) => return Ok(None),
            }
        }
    }

    /// Reads the next frame again, since it may have been written meanwhile.
    pub(super) fn look_again(&mut self) {
        self.window.forget();
    }
}
