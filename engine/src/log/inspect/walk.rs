//! Checks step by step whether the frames of a segment continue the log, by the same rules as recovery.
//!
//! The log may be in use: what looks invalid may be a write in progress, and is read again before it is reported.

use std::path::{Path, PathBuf};

use super::super::files::{SegmentSalt, expected_salt, find_record};
use super::super::frame;
use super::{BufferedFile, SegmentHeader, SegmentReader, TruncationIntent, WINDOW_BYTES};
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::lsn::{Lsn, Position};
use crate::record::RECORD_BYTES_MAX;

/// An incomplete write at the end of the log, interrupted by a crash or still in progress. Recovery replaces it with
/// zeros; nothing in it was ever acknowledged as durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    /// The segment.
    pub path: PathBuf,
    /// Where the log ends in the segment, in bytes.
    pub offset: u64,
    /// Number of bytes from there to the end of the incomplete write.
    pub bytes: u64,
    /// The LSN that the next record would have.
    pub lsn: Lsn,
}

/// Where the valid frames of a segment end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InvalidFrame {
    pub(crate) offset: u64,
    /// What is wrong at `offset`; `None` if there is no frame at all.
    pub(crate) what: Option<String>,
}

/// Verifies the frames of one segment, step by step.
#[derive(Debug)]
pub(crate) struct SegmentWalk {
    reader: SegmentReader,
    pub(crate) header: SegmentHeader,
    /// Position of the last valid record.
    pub(crate) end: Position,
    pub(crate) records: u64,
    /// The highest LSN that a valid frame states to be durable.
    pub(crate) evidence: Lsn,
    /// The LSN whose position is recorded in `met`.
    wanted: Option<Lsn>,
    pub(crate) met: Option<Position>,
    /// A truncation in progress.
    cut: Option<TruncationIntent>,
    pub(crate) at_cut: bool,
    invalid_frame: Option<InvalidFrame>,
}

impl SegmentWalk {
    /// Starts at the first frame of a segment.
    pub(crate) fn open(
        fs: &dyn Fs,
        path: &Path,
        header: SegmentHeader,
        wanted: Option<Lsn>,
        cut: Option<TruncationIntent>,
    ) -> Result<Self> {
        let reader = SegmentReader::open(fs, path, &header)?;
        let mut walk = Self {
            reader,
            header,
            end: header.base,
            records: 0,
            evidence: header.base.lsn,
            wanted,
            met: None,
            cut,
            at_cut: false,
            invalid_frame: None,
        };
        walk.note_position();
        Ok(walk)
    }

    /// Checks about this many bytes, at least one frame. Returns the number of bytes; `None` where the valid frames
    /// end.
    pub(crate) fn step(&mut self, bytes: u64) -> Result<Option<u64>> {
        let from = self.reader.offset();
        while self.reader.offset() - from < bytes.max(1) {
            if !self.frame()? {
                return Ok(None);
            }
        }
        Ok(Some(self.reader.offset() - from))
    }

    pub(crate) fn invalid_frame(&self) -> InvalidFrame {
        self.invalid_frame.clone().unwrap_or(InvalidFrame { offset: self.reader.offset(), what: None })
    }

    /// Reads the invalid frame again. Returns whether it is valid now.
    pub(crate) fn look_again(&mut self) -> Result<bool> {
        if self.at_cut {
            return Ok(false);
        }
        self.reader.look_again();
        self.invalid_frame = None;
        self.frame()
    }

    fn note_position(&mut self) {
        if self.wanted == Some(self.end.lsn) {
            self.met = Some(self.end);
        }
    }

    /// Checks the next frame. Returns whether it continues the log.
    fn frame(&mut self) -> Result<bool> {
        let offset = self.reader.offset();
        let after = match self.reader.next() {
            Err(Error::Corruption { what, .. }) => Err(Some(what)),
            Err(e) => return Err(e),
            Ok(None) => Err(None),
            Ok(Some(f)) => match f.record {
                None => Ok((f.durable, None)),
                Some(r) if self.cut.is_some_and(|cut| cut.end == self.end && cut.first_cut == r.chain) => {
                    self.at_cut = true;
                    Err(None)
                }
                Some(r) => match r.follows(&self.end) {
                    Ok(()) => Ok((f.durable, Some(r.position()))),
                    Err(e) => Err(Some(e.to_string())),
                },
            },
        };
        match after {
            Ok((durable, position)) => {
                self.evidence = self.evidence.max(durable);
                self.records += u64::from(position.is_some());
                self.end = position.unwrap_or(self.end);
                self.note_position();
                Ok(true)
            }
            Err(what) => {
                self.reader.at = offset;
                self.invalid_frame = Some(InvalidFrame { offset, what });
                Ok(false)
            }
        }
    }
}

/// What follows the last valid frame of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AfterEnd {
    /// The first frame that proves that a missing record was durable.
    pub(crate) evidence: Option<DurableClaim>,
    /// Length of the incomplete write.
    pub(crate) unfinished_bytes: u64,
}

/// The valid frame at `offset` states that the log was durable up to `durable`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurableClaim {
    pub(crate) offset: u64,
    pub(crate) durable: Lsn,
}

/// Examines the data after the end of the log at `from`. `lsn` is that of the first missing record. Frames from an earlier use of
/// the file have another salt, and are ignored.
pub(crate) fn find_evidence(fs: &dyn Fs, path: &Path, salt: u32, from: u64, lsn: Lsn) -> Result<AfterEnd> {
    let mut window = BufferedFile::open(fs, path)?;
    let end = window.end;
    let first = window.from(from, frame::HEADER_BYTES)?;
    let first = first.get(..frame::HEADER_BYTES).unwrap_or(first);
    let no_end = if first.iter().any(|b| *b != 0) { first.len() as u64 } else { 0 };
    let mut found = None;
    let mut last = from + no_end;
    scan(fs, path, from, |at, bytes| {
        if bytes.get(4..8) != Some(&salt.to_le_bytes()) {
            return;
        }
        let said = bytes.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize);
        last = last.max(at + frame::frame_len(said.min(RECORD_BYTES_MAX)) as u64);
        if found.is_none()
            && let Some(durable) = frame::evidence(bytes, salt).filter(|d| *d >= lsn)
        {
            found = Some(DurableClaim { offset: at, durable });
        }
    })?;
    Ok(AfterEnd { evidence: found, unfinished_bytes: last.min(end).saturating_sub(from) })
}

/// Describes the damage of segment `seq`, which has no header, after a log that ends at `end`. `before` is the
/// header of an earlier segment.
pub(crate) fn headerless_damage(
    fs: &dyn Fs,
    path: &Path,
    seq: u64,
    end: Lsn,
    before: Option<SegmentHeader>,
) -> Result<Option<String>> {
    let before = before.map(|header| SegmentSalt { seq: header.sequence, salt: header.salt });
    Ok(find_record(&mut BufferedFile::open(fs, path)?, end, expected_salt(before, seq))?.damage())
}

/// Bytes needed to examine one offset: a frame header and the checksum of its record.
const LOOK_BYTES: usize = frame::HEADER_BYTES + 8;

/// Calls `look` for every offset from `from` on at which a frame could start, except in pages of zeros.
fn scan(fs: &dyn Fs, path: &Path, from: u64, mut look: impl FnMut(u64, &[u8])) -> Result<()> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut window = BufferedFile::open(fs, path)?;
    let mut at = from;
    while at < window.end {
        let bytes = window.from(at, WINDOW_BYTES + LOOK_BYTES)?;
        let whole = bytes.len().min(WINDOW_BYTES);
        let mut next = 0;
        while next < whole {
            let rest = bytes.get(next..).unwrap_or_default();
            if rest.starts_with(&ZEROS) {
                next += ZEROS.len();
                continue;
            }
            look(at + next as u64, rest);
            next += 8;
        }
        at += whole.max(8) as u64;
    }
    Ok(())
}
