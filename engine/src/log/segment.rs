//! Segments, the files of the log. A segment has its full length before its first use, so that a commit writes only
//! data blocks and no file metadata.
//!
//! A segment becomes part of the log when its header is written. The writer does this only after all earlier records
//! are synced, and it syncs the header before the first frame. A readable header therefore proves everything before
//! it, and a frame proves the header.
//!
//! Released segments are reused without deleting their old frames, which are told apart by their salt. The salt
//! increases from segment to segment. Truncated segments are deleted instead, because sequence numbers and salts
//! repeat after a truncation.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use xxhash_rust::xxh3::xxh3_64;

use crate::codec::Cursor;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::fs::{File, OpenMode};
use crate::lsn::{Chain, CommitTs, Epoch, Lsn, Position};

/// Offset of the first frame; the header is before it.
pub(super) const FRAMES_AT: u64 = 4096;
/// Zeros are written in steps of this size, so that a commit never waits long.
const ZEROS_PER_STEP: usize = 1 << 20;
/// Size of one write within a step. A larger size makes the page cache use larger units, which doubled the time of
/// later small writes.
const ZEROS_PER_WRITE: usize = 16 << 10;
/// Zeros written after the header of a reused segment, so that the empty segment has an end.
const FIRST_ZEROS: u64 = 4096;
/// Minimum distance between index entries, in bytes. A reader starts at most this far before its record.
const INDEX_EVERY: u64 = 64 << 10;
const MAGIC: [u8; 8] = *b"mainstl\n";
const VERSION: u32 = 1;
pub(super) const HEADER_LEN: usize = 88;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) seq: u64,
    /// Length of the file, to detect a file that was shortened.
    pub(super) bytes: u64,
    pub(super) salt: u32,
    /// The position before the first record.
    pub(super) base: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodedHeader {
    Header(Header),
    /// No valid header: the segment is unused or damaged.
    Nothing,
    /// A valid header of a newer format.
    Newer(u32),
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_LEN);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&self.salt.to_le_bytes());
        for v in [self.seq, self.bytes, self.base.lsn.next().0] {
            out.extend_from_slice(&v.to_le_bytes());
        }
        for v in [self.base.epoch.0, self.base.lsn.0, self.base.ts.0] {
            out.extend_from_slice(&v.to_le_bytes());
        }
        out.extend_from_slice(&self.base.chain.0);
        out.extend_from_slice(&xxh3_64(&out).to_le_bytes());
        out
    }

    pub(super) fn decode(block: &[u8]) -> DecodedHeader {
        Self::read(block).unwrap_or(DecodedHeader::Nothing)
    }

    fn read(block: &[u8]) -> Option<DecodedHeader> {
        let head = block.get(..HEADER_LEN)?;
        let (fields, sum) = head.split_last_chunk::<8>()?;
        let mut c = Cursor::new(fields);
        if c.array().ok()? != MAGIC || u64::from_le_bytes(*sum) != xxh3_64(fields) {
            return None;
        }
        let version = c.u32().ok()?;
        if version != VERSION {
            return Some(DecodedHeader::Newer(version));
        }
        let salt = c.u32().ok()?;
        let seq = c.u64().ok()?;
        let bytes = c.u64().ok()?;
        let first = c.u64().ok()?;
        let base = Position {
            epoch: Epoch(c.u64().ok()?),
            lsn: Lsn(c.u64().ok()?),
            ts: CommitTs(c.u64().ok()?),
            chain: Chain(c.array().ok()?),
        };
        (first == base.lsn.next().0 && salt != 0).then_some(DecodedHeader::Header(Header { seq, bytes, salt, base }))
    }
}

pub(super) fn path(log_dir: &Path, seq: u64) -> PathBuf {
    log_dir.join(format!("{seq:016x}.log"))
}

/// The sequence number in the name of a segment file; `None` for other files.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    let hex = name.strip_suffix(".log")?;
    let plain = hex.len() == 16 && hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if plain { u64::from_str_radix(hex, 16).ok() } else { None }
}

/// Path of a released segment kept for reuse.
pub(super) fn spare_path(log_dir: &Path, seq: u64) -> PathBuf {
    log_dir.join(format!("{seq:016x}.spare"))
}

/// Whether a file name is that of a released segment kept for reuse.
pub(super) fn is_spare_name(name: &str) -> bool {
    name.strip_suffix(".spare").is_some_and(|number| parse_name(&format!("{number}.log")).is_some())
}

/// The salt of the next segment. It is never 0 and repeats only after 2^32 segments.
pub(super) const fn next_salt(before: u32) -> u32 {
    match before.wrapping_add(1) {
        0 => 1,
        salt => salt,
    }
}

pub(super) fn write_zeros(file: &dyn File, from: u64, to: u64) -> std::io::Result<()> {
    let mut at = from;
    let zeros = [0; ZEROS_PER_WRITE];
    while at < to {
        let n = usize::try_from(to - at).unwrap_or(ZEROS_PER_WRITE).min(ZEROS_PER_WRITE);
        file.write_all_at(&zeros[..n], at)?;
        at += n as u64;
    }
    Ok(())
}

fn sync_names(env: &Env, log_dir: &Path) -> Result<()> {
    if planted(Bug::SkipDirectorySync) {
        return Ok(());
    }
    // Not `Error::io`, which would report a lack of space as `DiskFull`: every failed sync is final.
    env.fs.sync_dir(log_dir).map_err(|source| Error::Io { action: "sync", path: log_dir.to_owned(), source })
}

/// A segment being prepared. It has no header, and only frames from an earlier use.
#[derive(Debug)]
pub(super) struct BlankSegment {
    pub(super) seq: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) bytes: u64,
    step: PreparationStep,
}

#[derive(Debug)]
enum PreparationStep {
    /// Write zeros from this offset on.
    Fill(u64),
    Sync,
    /// Rename this released segment.
    Adopt(PathBuf),
    None,
}

impl BlankSegment {
    /// Creates the file. It is durable only when [`BlankSegment::fill`] returns true.
    pub(super) fn create(env: &Env, log_dir: &Path, seq: u64, bytes: u64) -> Result<Self> {
        let path = path(log_dir, seq);
        let file = env.fs.open(&path, OpenMode::CreateNew).map_err(|e| Error::io("create", &path, e))?;
        Ok(Self { seq, path, file, bytes, step: PreparationStep::Fill(0) })
    }

    /// Prepares the released segment `spare` for reuse. Returns `None` if its size is different, or if it has
    /// copy-on-write, so that it reserves no space.
    pub(super) fn of_spare(env: &Env, log_dir: &Path, seq: u64, bytes: u64, spare: PathBuf) -> Result<Option<Self>> {
        let io = |e| Error::io("open", &spare, e);
        let file = env.fs.open(&spare, OpenMode::Write).map_err(io)?;
        let fits = file.len().map_err(io)? == bytes && !file.is_copy_on_write();
        Ok(fits.then(|| Self { seq, path: path(log_dir, seq), file, bytes, step: PreparationStep::Adopt(spare) }))
    }

    /// The current path of the file.
    pub(super) fn name(&self) -> &Path {
        if let PreparationStep::Adopt(spare) = &self.step { spare } else { &self.path }
    }

    /// Does the next step of the preparation. Returns true when the segment is ready.
    pub(super) fn fill(&mut self, env: &Env, log_dir: &Path) -> Result<bool> {
        match &self.step {
            PreparationStep::Fill(from) => {
                let to = (from + ZEROS_PER_STEP as u64).min(self.bytes);
                write_zeros(&*self.file, *from, to).map_err(|e| Error::io("write", &self.path, e))?;
                self.step = if to < self.bytes { PreparationStep::Fill(to) } else { PreparationStep::Sync };
            }
            PreparationStep::Sync => {
                self.file.sync_data().map_err(|e| Error::io("sync", &self.path, e))?;
                sync_names(env, log_dir)?;
                self.step = PreparationStep::None;
            }
            PreparationStep::Adopt(spare) => {
                // Clear the old header and the first old frames before the file gets the name of a segment.
                if !planted(Bug::KeepOldHeader) {
                    let to = (FRAMES_AT + FIRST_ZEROS).min(self.bytes);
                    write_zeros(&*self.file, 0, to).map_err(|e| Error::io("write", spare, e))?;
                }
                self.file.sync_data().map_err(|e| Error::io("sync", spare, e))?;
                env.fs.rename(spare, &self.path).map_err(|e| Error::io("rename", spare, e))?;
                self.step = PreparationStep::Sync;
                sync_names(env, log_dir)?;
                self.step = PreparationStep::None;
            }
            PreparationStep::None => {}
        }
        Ok(matches!(self.step, PreparationStep::None))
    }

    /// Bytes that still have to be written.
    pub(super) const fn left(&self) -> u64 {
        if let PreparationStep::Fill(from) = self.step { self.bytes - from } else { 0 }
    }

    /// Makes the segment part of the log.
    pub(super) fn into_segment(self, salt: u32, base: Position) -> Segment {
        Segment {
            seq: self.seq,
            path: self.path,
            file: self.file,
            bytes: self.bytes,
            salt,
            base,
            index: Mutex::default(),
            next_noted: AtomicU64::new(0),
            header_synced: AtomicBool::new(false),
        }
    }
}

/// Where the frame of a record starts in its segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordPlace {
    pub(super) lsn: Lsn,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) seq: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) bytes: u64,
    pub(super) salt: u32,
    /// The position before the first record.
    pub(super) base: Position,
    index: Mutex<Vec<RecordPlace>>,
    /// Frames below this offset need no index entry, so that most appends do not take the lock.
    next_noted: AtomicU64,
    header_synced: AtomicBool,
}

impl Segment {
    /// Creates a segment that recovery has found.
    pub(super) fn recovered(path: PathBuf, file: Arc<dyn File>, h: &Header, index: Vec<RecordPlace>) -> Self {
        Self {
            seq: h.seq,
            path,
            file,
            bytes: h.bytes,
            salt: h.salt,
            base: h.base,
            index: Mutex::new(index),
            next_noted: AtomicU64::new(0),
            header_synced: AtomicBool::new(true),
        }
    }

    pub(super) fn header(&self) -> Header {
        Header { seq: self.seq, bytes: self.bytes, salt: self.salt, base: self.base }
    }

    /// Whether the header is durable, so that recovery can start with this segment.
    pub(super) fn header_synced(&self) -> bool {
        self.header_synced.load(Ordering::Acquire)
    }

    /// Writes and syncs the header.
    pub(super) fn write_header(&self) -> std::io::Result<()> {
        self.file.write_all_at(&self.header().encode(), 0)?;
        self.file.sync_data()?;
        self.header_synced.store(true, Ordering::Release);
        Ok(())
    }

    /// Adds the frame of record `lsn` at `offset` to the index if necessary.
    pub(super) fn note(&self, lsn: Lsn, offset: u64) {
        if offset < self.next_noted.load(Ordering::Relaxed) {
            return;
        }
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let next = index_push(&mut index, lsn, offset);
        self.next_noted.store(next, Ordering::Relaxed);
    }

    /// Returns the offset of a frame at or before the first record at or above `lsn`.
    pub(super) fn seek(&self, lsn: Lsn) -> u64 {
        let index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let after = index.partition_point(|entry| entry.lsn <= lsn);
        after.checked_sub(1).and_then(|i| index.get(i)).map_or(FRAMES_AT, |entry| entry.offset)
    }

    /// Removes index entries above `lsn`.
    pub(super) fn forget_above(&self, lsn: Lsn) {
        self.index.lock().unwrap_or_else(PoisonError::into_inner).retain(|entry| entry.lsn <= lsn);
        self.next_noted.store(0, Ordering::Relaxed);
    }
}

/// Adds an index entry if the last one is far enough away. Returns the lowest offset of the next entry.
pub(super) fn index_push(index: &mut Vec<RecordPlace>, lsn: Lsn, offset: u64) -> u64 {
    let next = index.last().map_or(FRAMES_AT, |entry| entry.offset) + INDEX_EVERY;
    if offset < next {
        return next;
    }
    index.push(RecordPlace { lsn, offset });
    offset + INDEX_EVERY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_of_a_header_is_noticed() {
        let base = Position { epoch: Epoch(2), lsn: Lsn(9), chain: Chain([3; 16]), ts: CommitTs(44) };
        let header = Header { seq: 5, bytes: 1 << 20, salt: 77, base };
        let block = header.encode();
        assert_eq!(block.len(), HEADER_LEN);
        assert_eq!(Header::decode(&block), DecodedHeader::Header(header));
        for bit in 0..block.len() * 8 {
            let mut bad = block.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(&bad), DecodedHeader::Nothing, "bit {bit}");
        }
        assert_eq!(Header::decode(&block[..50]), DecodedHeader::Nothing);
    }

    #[test]
    fn file_names_round_trip_and_others_are_rejected() {
        let p = path(Path::new("x"), 0x1f);
        assert_eq!(p, Path::new("x/000000000000001f.log"));
        assert_eq!(parse_name("000000000000001f.log"), Some(0x1f));
        for other in ["1f.log", "000000000000001F.log", "000000000000001f", "+00000000000001f.log", "cut"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
        let spare = spare_path(Path::new("x"), 0x1f);
        assert_eq!(spare, Path::new("x/000000000000001f.spare"));
        assert!(is_spare_name("000000000000001f.spare"));
        for other in ["1f.spare", "000000000000001f.log", ".spare", "000000000000001f.log.spare"] {
            assert!(!is_spare_name(other), "{other}");
        }
    }

    #[test]
    fn salts_are_never_zero_and_do_not_repeat() {
        assert_eq!([1, 7, u32::MAX - 1, u32::MAX].map(next_salt), [2, 8, u32::MAX, 1]);
    }
}
