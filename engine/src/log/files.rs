//! Reads segment files for recovery, and looks for records in segments without a header.
//!
//! Frames from an earlier use of a file are recognized by their salt. `recovery` decides what the findings mean.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::frame;
use super::segment::{self, DecodedHeader, FRAMES_AT, HEADER_LEN, Header};
use crate::env::Env;
use crate::error::{Error, Result};
use crate::fs::{File, OpenMode};
use crate::limits::SEGMENT_BYTES_MAX;
use crate::lsn::Lsn;
use crate::record::Record;

/// A file that is named like a segment.
pub(super) struct SegmentCandidate {
    pub(super) seq: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) bytes: u64,
    pub(super) header: DecodedHeader,
}

/// Reads the headers of all segment files, in the order of their sequence numbers.
pub(super) fn find(env: &Env, log_dir: &Path, names: &[String]) -> Result<Vec<SegmentCandidate>> {
    let mut seqs: Vec<u64> = names.iter().filter_map(|n| segment::parse_name(n)).collect();
    seqs.sort_unstable();
    let candidate = |seq| {
        let path = segment::path(log_dir, seq);
        let file = env.fs.open(&path, OpenMode::Write).map_err(|e| Error::io("open", &path, e))?;
        let bytes = file.len().map_err(|e| Error::io("read", &path, e))?;
        if bytes > SEGMENT_BYTES_MAX {
            let what = format!("the file has {bytes} bytes, the maximum is {SEGMENT_BYTES_MAX}");
            return Err(Error::corruption(&path, 0, None, what));
        }
        let header = Header::decode(&read_first(&*file, &path, bytes.min(HEADER_LEN as u64))?);
        Ok(SegmentCandidate { seq, path, file, bytes, header })
    };
    seqs.into_iter().map(candidate).collect()
}

/// Reads the first `len` bytes of a segment. The caller has checked the length.
pub(super) fn read_first(file: &dyn File, path: &Path, len: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
    crate::fs::read_exact_at(file, &mut bytes, 0).map_err(|e| Error::io("read", path, e))?;
    Ok(bytes)
}

/// Length of the unfinished writes after the end of the log: up to the last frame with this salt, and at least the
/// zeros that should mark the end if they are not zero.
pub(super) fn torn_len(rest: &[u8], salt: u32) -> usize {
    let at_end = rest.get(..frame::HEADER_BYTES).unwrap_or(rest);
    let no_end = if at_end.iter().any(|b| *b != 0) { at_end.len() } else { 0 };
    let reach = |at: usize| at + rest.get(at..).map_or(0, frame::declared_len);
    frame::places(rest, salt).map(reach).max().unwrap_or(0).max(no_end).min(rest.len())
}

/// Maximum number of frames with an invalid record that are examined. Each may claim the maximum length, which takes
/// time.
const FALSE_FRAMES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderlessContent {
    /// No record above the end of the log.
    Unused,
    /// A record above the end of the log: its offset and LSN.
    Record(u64, Lsn),
    /// Too many invalid frames to decide; examined up to this offset.
    Unclear(u64),
}

impl HeaderlessContent {
    /// Describes the damage, if there is any.
    pub(super) fn damage(self) -> Option<String> {
        match self {
            HeaderlessContent::Unused => None,
            HeaderlessContent::Record(offset, lsn) => {
                Some(format!("the header is damaged, and the record at offset {offset} has LSN {lsn}"))
            }
            // Refuse to open rather than risk losing records.
            HeaderlessContent::Unclear(offset) => {
                Some(format!("the header is damaged, and invalid frames up to offset {offset} may be lost records"))
            }
        }
    }
}

/// The sequence number and the salt of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSalt {
    pub(super) seq: u64,
    pub(super) salt: u32,
}

/// The salt that segment `seq` would have, given the number and salt of an earlier segment. Both increase together.
pub(super) fn expected_salt(before: Option<SegmentSalt>, seq: u64) -> Option<u32> {
    // A file with a much higher number was not created by this log.
    let before = before.filter(|before| seq.saturating_sub(before.seq) <= 1 << 16)?;
    Some((before.seq..seq).fold(before.salt, |s, _| segment::next_salt(s)))
}

/// The content of a segment, complete or read in windows.
pub(super) trait SegmentBytes {
    /// Returns the bytes from `at` on, at least `need` of them unless the segment ends before.
    fn from(&mut self, at: u64, need: usize) -> Result<&[u8]>;
}

impl SegmentBytes for &[u8] {
    fn from(&mut self, at: u64, _: usize) -> Result<&[u8]> {
        Ok(usize::try_from(at).ok().and_then(|at| self.get(at..)).unwrap_or_default())
    }
}

/// Looks for a record above `above` in a segment without a header. Frames have the salt `expected`, if it is known.
/// Without it, old values that look like frames could be mistaken for records. A frame at the start always belongs to
/// the current use of the file, because the start is zeroed before reuse.
pub(super) fn find_record(
    bytes: &mut impl SegmentBytes,
    above: Lsn,
    expected: Option<u32>,
) -> Result<HeaderlessContent> {
    let mut at = FRAMES_AT;
    let mut false_frames = 0;
    let salt = frame_at(bytes, at, None)?.map(|frame| frame.salt).or(expected);
    loop {
        let rest = bytes.from(at, 1)?;
        if rest.is_empty() {
            return Ok(HeaderlessContent::Unused);
        }
        if let blank @ 1.. = frame::blank_len(rest) {
            at += blank as u64;
            continue;
        }
        let Some(FoundFrame { len, .. }) = frame_at(bytes, at, salt)? else {
            at += 8;
            continue;
        };
        let framed = frame::decode(bytes.from(at, len)?, salt).map(|f| Record::decode(f.record).map(|r| r.header.lsn));
        match framed {
            Ok(Ok(lsn)) if lsn > above => return Ok(HeaderlessContent::Record(at, lsn)),
            // Skip the whole frame: its content may look like a frame too.
            Ok(Ok(_)) => at += len as u64,
            Ok(Err(_)) if false_frames == FALSE_FRAMES_MAX => return Ok(HeaderlessContent::Unclear(at)),
            Ok(Err(_)) => {
                false_frames += 1;
                at += 8;
            }
            Err(_) => at += 8,
        }
    }
}

struct FoundFrame {
    len: usize,
    salt: u32,
}

/// Returns the frame at `at` if its header is valid and it ends within the segment.
fn frame_at(bytes: &mut impl SegmentBytes, at: u64, salt: Option<u32>) -> Result<Option<FoundFrame>> {
    let mut need = frame::HEADER_BYTES + 8;
    loop {
        let found = bytes.from(at, need)?;
        match frame::decode(found, salt) {
            Ok(f) => {
                let salt = found.get(4..8).and_then(|s| s.first_chunk()).map_or(0, |s| u32::from_le_bytes(*s));
                return Ok(Some(FoundFrame { len: f.len, salt }));
            }
            // If there are fewer bytes than requested, the segment ends before the frame.
            Err(frame::FrameError::Short(n)) if found.len() >= need => need = n,
            Err(_) => return Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame;
    use super::{FALSE_FRAMES_MAX, FRAMES_AT, HeaderlessContent, find_record, torn_len};
    use crate::lsn::Lsn;

    #[test]
    fn too_many_invalid_frames_are_reported_as_unclear() {
        // A valid frame around 40 bytes that are not a record.
        let mut frame = vec![0; frame::HEADER_BYTES];
        frame.extend_from_slice(&[7; 40]);
        frame::seal(&mut frame, 0, 9, Lsn(3));
        let segment = |count: usize| [vec![0; FRAMES_AT as usize], frame.repeat(count), vec![0; 64]].concat();
        let find = |bytes: &[u8], salt| find_record(&mut &bytes[..], Lsn(1), salt).unwrap();
        assert_eq!(find(&segment(FALSE_FRAMES_MAX), None), HeaderlessContent::Unused);
        let unclear = FRAMES_AT + (FALSE_FRAMES_MAX * frame.len()) as u64;
        assert_eq!(find(&segment(FALSE_FRAMES_MAX + 1), None), HeaderlessContent::Unclear(unclear));
        // Without a frame at the start, frames with another salt are from an earlier use.
        let behind = |count| [vec![0; 64], segment(count)].concat();
        assert_eq!(find(&behind(FALSE_FRAMES_MAX + 1), Some(9)), HeaderlessContent::Unclear(unclear + 64));
        assert_eq!(find(&behind(FALSE_FRAMES_MAX + 1), Some(8)), HeaderlessContent::Unused);
    }

    #[test]
    fn only_frames_of_this_segment_count_as_torn() {
        let mut frame = vec![0; frame::HEADER_BYTES];
        frame.extend_from_slice(&[7; 40]);
        frame::seal(&mut frame, 0, 9, Lsn(3));
        assert_eq!((torn_len(&[], 9), torn_len(&[0; 1000], 9)), (0, 0));
        // Old bytes after the zeros are ignored.
        let mut rest = vec![0; 24];
        rest.extend_from_slice(&[0xab; 5000]);
        assert_eq!(torn_len(&rest, 9), 0);
        // A frame with this salt counts, with everything before it; one with another salt does not.
        rest[1024..1024 + frame.len()].copy_from_slice(&frame);
        assert_eq!((torn_len(&rest, 9), torn_len(&rest, 8)), (1024 + frame.len(), 0));
        // The zeros that mark the end are missing.
        rest[23] = 1;
        assert_eq!(torn_len(&rest, 8), 24);
        assert_eq!(torn_len(&[1; 8], 8), 8);
        // The length in a torn frame is limited by the end of the segment.
        assert_eq!(torn_len(&rest[..1024 + 16], 9), 1024 + 16);
    }
}
