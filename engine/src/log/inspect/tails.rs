//! Reads the lost records under `diverged/`, and the intent of a truncation in progress.

use std::path::{Path, PathBuf};

use super::super::truncate::{DIVERGED, INTENT, TruncationIntent, cut_tail_name};
use super::BufferedFile;
use crate::error::{Error, Result};
use crate::finding::Finding;
use crate::fs::{Fs, read_file};
use crate::lsn::{Epoch, Lsn, Position};
use crate::record::{HEADER_BYTES, RECORD_BYTES_MAX, Record, RecordError};

/// The content of `log/cut`, which records a truncation in progress.
pub(crate) enum IntentContent {
    /// No truncation is in progress.
    None,
    Cut(TruncationIntent),
    Damaged(Finding),
}

pub(crate) fn read_cut_intent(fs: &dyn Fs, log_dir: &Path) -> Result<IntentContent> {
    let path = log_dir.join(INTENT);
    match read_file(fs, &path, 4096) {
        Ok(bytes) => Ok(match TruncationIntent::decode(&bytes) {
            Ok(intent) => IntentContent::Cut(intent),
            Err(e) => IntentContent::Damaged(Finding { path, offset: 0, lsn: None, what: e.0.into() }),
        }),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(IntentContent::None),
        Err(e) => Err(Error::io("read", &path, e)),
    }
}

/// A file of records that this node's log lost, as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutTailFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Epoch of the last record in it.
    pub epoch: Epoch,
    /// LSN of the first record.
    pub from: Lsn,
    /// LSN of the last record.
    pub to: Lsn,
    /// Whether the records may have been acknowledged as committed.
    pub committed: bool,
    /// Length of the file in bytes.
    pub bytes: u64,
}

/// The result of checking a file with a truncated tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailCheck {
    /// Number of the records before the first damage.
    pub records: u64,
    /// The first damage.
    pub finding: Option<Finding>,
}

impl CutTailFile {
    /// Reads the name and length of a file; `None` if it is not named like a file of truncated records.
    ///
    /// # Errors
    /// `Io`.
    pub fn read(fs: &dyn Fs, path: &Path) -> Result<Option<Self>> {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        let Some(CutTailName { epoch, from, to, committed }) = parse_cut_tail_name(name) else { return Ok(None) };
        let bytes = BufferedFile::open(fs, path)?.end;
        Ok(Some(Self { path: path.to_owned(), epoch, from, to, committed, bytes }))
    }

    /// Checks that all records are valid, consecutive, and match the file name. Returns their number and the first
    /// damage.
    ///
    /// # Errors
    /// `Io`.
    pub fn check(&self, fs: &dyn Fs) -> Result<TailCheck> {
        self.check_each(fs, |_| ())
    }

    /// Like [`CutTailFile::check`], and also passes each record to `see`.
    ///
    /// # Errors
    /// `Io`.
    pub fn check_each(&self, fs: &dyn Fs, mut see: impl FnMut(&Record<'_>)) -> Result<TailCheck> {
        let mut records = RecordFile::open(fs, &self.path)?;
        let mut count = 0;
        let mut first = None;
        let mut last = None::<Position>;
        let damaged = |offset, lsn, what: String| Finding { path: self.path.clone(), offset, lsn, what };
        loop {
            let offset = records.offset();
            let wanted = last.map_or(self.from, |p| p.lsn.next());
            match records.next() {
                Err(Error::Corruption { what, .. }) => {
                    return Ok(TailCheck { records: count, finding: Some(damaged(offset, Some(wanted), what)) });
                }
                Err(e) => return Err(e),
                Ok(None) => break,
                Ok(Some(r)) => {
                    if let Some(e) = last.and_then(|p| r.follows(&p).err()) {
                        return Ok(TailCheck {
                            records: count,
                            finding: Some(damaged(offset, Some(wanted), e.to_string())),
                        });
                    }
                    first.get_or_insert(r.header.lsn);
                    last = Some(r.position());
                    count += 1;
                    see(&r);
                }
            }
        }
        let said = (Some(self.from), Some((self.epoch, self.to)));
        if (first, last.map(|p| (p.epoch, p.lsn))) == said {
            return Ok(TailCheck { records: count, finding: None });
        }
        let what = "the records do not match the file name".to_owned();
        Ok(TailCheck { records: count, finding: Some(damaged(records.offset(), last.map(|p| p.lsn), what)) })
    }
}

/// The fields of a [`CutTailFile`] that its name has.
pub(crate) struct CutTailName {
    pub(crate) epoch: Epoch,
    pub(crate) from: Lsn,
    pub(crate) to: Lsn,
    pub(crate) committed: bool,
}

pub(crate) fn parse_cut_tail_name(name: &str) -> Option<CutTailName> {
    let stem = name.strip_suffix(".records")?;
    let (hex, committed) = stem.strip_suffix("-committed").map_or((stem, false), |hex| (hex, true));
    let mut numbers = hex.split('-').map(|n| u64::from_str_radix(n, 16).ok());
    let epoch = numbers.next()??;
    let from = numbers.next()??;
    let to = numbers.next()??;
    let parsed = CutTailName { epoch: Epoch(epoch), from: Lsn(from), to: Lsn(to), committed };
    (cut_tail_name(epoch, from, to, committed) == name).then_some(parsed)
}

/// All files of truncated records in a data directory, sorted by name.
///
/// # Errors
/// `Io`.
pub fn cut_tails(fs: &dyn Fs, dir: &Path) -> Result<Vec<CutTailFile>> {
    let dir = dir.join(DIVERGED);
    let names = match fs.list(&dir) {
        Ok(names) => names,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(Error::io("list", &dir, e)),
    };
    let files = names.iter().map(|n| CutTailFile::read(fs, &dir.join(n)));
    files.filter_map(Result::transpose).collect()
}

/// Reads a file of consecutive records.
#[derive(Debug)]
pub struct RecordFile {
    window: BufferedFile,
    at: u64,
}

impl RecordFile {
    /// Starts at the first record.
    ///
    /// # Errors
    /// `Io`.
    pub fn open(fs: &dyn Fs, path: &Path) -> Result<Self> {
        Ok(Self { window: BufferedFile::open(fs, path)?, at: 0 })
    }

    /// Offset of the next record.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.at
    }

    /// Returns the next record, whose checksum is valid; `None` at the end of the file.
    ///
    /// # Errors
    /// `Corruption` if there is no valid record, `Io`.
    #[expect(clippy::should_implement_trait, reason = "it lends from its window")]
    pub fn next(&mut self) -> Result<Option<Record<'_>>> {
        let at = self.at;
        let head = self.window.from(at, HEADER_BYTES)?;
        if head.is_empty() {
            return Ok(None);
        }
        let body = head.get(24..28).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b) as usize);
        let path = self.window.path().to_owned();
        let fail = |e: RecordError| Error::corruption(&path, at, None, e.to_string());
        // The decoder rejects a length above the limit before anything is read for it.
        let len = (HEADER_BYTES + body).min(RECORD_BYTES_MAX);
        let record = Record::decode(self.window.from(at, len)?).map_err(fail)?;
        self.at = at + record.bytes.len() as u64;
        Ok(Some(record))
    }
}
