//! Verifies the log of a data directory by the same rules as recovery \[I4\].
//!
//! Recovery stops at the first problem, while this examines every segment. The end of the log is either an incomplete
//! write, which is normal after a crash, or damage.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Finding, read_state, state_files};
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::log::inspect::{
    AfterEnd, CutTailFile, DurableClaim, IntentContent, LogFile, SegmentHeader, SegmentState, SegmentWalk, TailCheck,
    TruncationIntent, Unfinished, cut_tails, find_evidence, headerless_damage, log_files, read_cut_intent,
};
use crate::lsn::{Lsn, Position};

/// Bytes to verify in one step.
const STEP_BYTES: u64 = 1 << 20;
/// Maximum number of times to read a location again that a running process may be writing to.
const READS_MAX: u32 = 100;

/// What other files say about the log. Read them before the log, which may grow meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// Durable LSN according to the file `EVIDENCE`.
    pub durable: Lsn,
    /// The last position in the tables, according to the manifest. The log must contain it or start there.
    pub base: Option<Position>,
}

/// A segment with a readable header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedSegment {
    /// The file.
    pub file: LogFile,
    /// Number of valid records that continue the log.
    pub(crate) records: u64,
    /// Position of the last valid record.
    pub(crate) end: Position,
    /// Offset after the last valid record.
    pub(crate) end_offset: u64,
}

/// A file with a truncated tail of the log that was checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedTail {
    /// The file.
    pub file: CutTailFile,
    /// Number of its intact records.
    pub records: u64,
}

/// The result of [`check_log`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogCheck {
    /// The segments of the log, in order.
    pub segments: Vec<CheckedSegment>,
    /// Files without a header. They were created in advance, or they are damaged, and then there is a finding.
    pub blank: Vec<LogFile>,
    /// An incomplete write at the end of the log.
    pub unfinished: Option<Unfinished>,
    /// The position at which the next start will truncate the log, because a truncation is in progress.
    pub cut: Option<Position>,
    /// Saved truncated tails.
    pub tails: Vec<CheckedTail>,
    /// The damage that was found.
    pub findings: Vec<Finding>,
}

impl LogCheck {
    /// Returns the number of valid records in the log.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.segments.iter().map(|s| s.records).sum()
    }

    /// Returns the position of the last record; `None` if there is no segment.
    #[must_use]
    pub fn end(&self) -> Option<Position> {
        self.segments.last().map(|s| s.end)
    }
}

/// Verifies the log of a data directory against what its other files say about it. Damage to `EVIDENCE` is a finding, too.
///
/// # Errors
/// As [`check_log`].
pub fn check_log_in_directory(fs: &Arc<dyn Fs>, dir: &Path) -> Result<LogCheck> {
    // Read the evidence before the log: the log of a running node may grow meanwhile.
    let state = state_files(fs, dir)?;
    let manifest = read_state(fs, dir);
    let known = Known {
        durable: state.evidence.map_or(Lsn::ZERO, |known| known.durable),
        base: manifest.ok().filter(|m| m.finding.is_none()).map(|m| m.state.flushed),
    };
    let mut check = check_log(&**fs, dir, known)?;
    check.findings.extend(state.findings.into_iter().filter(|f| f.path.ends_with("EVIDENCE")));
    Ok(check)
}

/// Verifies `dir/log` and `dir/diverged`.
///
/// # Errors
/// `Io` if the directory cannot be listed or a file cannot be opened. Unreadable data is a finding.
pub fn check_log(fs: &dyn Fs, dir: &Path, known: Known) -> Result<LogCheck> {
    let log_dir = dir.join("log");
    let mut check = Check { fs, log_dir, known, cut: None, out: LogCheck::default(), last: None, missing: None };
    match read_cut_intent(fs, &check.log_dir)? {
        IntentContent::None => {}
        IntentContent::Cut(intent) => check.cut = Some(intent),
        IntentContent::Damaged(f) => check.out.findings.push(f),
    }
    for file in log_files(fs, &check.log_dir)? {
        check.file(file)?;
        if check.out.cut.is_some() {
            break;
        }
    }
    check.judge()?;
    let mut out = check.out;
    for tail in cut_tails(fs, dir)? {
        let TailCheck { records, finding } = tail.check(fs)?;
        out.findings.extend(finding);
        out.tails.push(CheckedTail { file: tail, records });
    }
    Ok(out)
}

/// Verifies a single segment, starting from the position in its header.
///
/// # Errors
/// As [`check_log`], and `Directory` if the file does not have the name of a segment.
pub fn check_segment(fs: &dyn Fs, path: &Path) -> Result<LogCheck> {
    let log_dir = path.to_owned();
    let known = Known::default();
    let out = LogCheck::default();
    let mut check = Check { fs, log_dir, known, cut: None, out, last: None, missing: None };
    check.file(LogFile::read(fs, path)?)?;
    check.judge()?;
    Ok(check.out)
}

struct Check<'a> {
    fs: &'a dyn Fs,
    log_dir: PathBuf,
    known: Known,
    cut: Option<TruncationIntent>,
    out: LogCheck,
    /// The reader of the last segment in `out.segments`.
    last: Option<SegmentWalk>,
    /// Number of the first missing segment file.
    missing: Option<u64>,
}

impl Check<'_> {
    fn fail(&mut self, path: &Path, offset: u64, lsn: Option<Lsn>, what: String) {
        self.out.findings.push(Finding { path: path.to_owned(), offset, lsn, what });
    }

    fn end(&self) -> Lsn {
        self.out.end().map_or(Lsn::ZERO, |p| p.lsn)
    }

    fn base(&self) -> Lsn {
        self.known.base.map_or(Lsn::ZERO, |p| p.lsn)
    }

    fn file(&mut self, file: LogFile) -> Result<()> {
        let before = self.out.segments.last().map(|s| &s.file).into_iter().chain(self.out.blank.last());
        if let Some(expected) = before.map(|f| f.sequence + 1).max().filter(|e| *e != file.sequence) {
            self.missing.get_or_insert(expected);
            // A truncation has already removed the segments after its position.
            if self.at_intended_end() {
                self.out.cut = self.out.end();
                return Ok(());
            }
        }
        match file.state {
            SegmentState::Newer(v) => {
                self.fail(&file.path, 0, None, format!("unknown format {v}"));
                Ok(())
            }
            SegmentState::Used(header) => self.segment(file, header),
            SegmentState::Blank => {
                let before = self.out.segments.last().and_then(|s| s.file.header());
                let end = self.out.end().map_or(self.base(), |p| p.lsn);
                let Some(what) = headerless_damage(self.fs, &file.path, file.sequence, end, before)? else {
                    self.out.blank.push(file);
                    return Ok(());
                };
                // The header is written before the first frame. If there is one now, a running process wrote it
                // meanwhile.
                let again = LogFile::read(self.fs, &file.path)?;
                if let Some(header) = again.header() {
                    return self.segment(again, header);
                }
                if self.at_intended_end() {
                    self.out.cut = self.out.end();
                    return Ok(());
                }
                self.fail(&file.path, 0, Some(self.end().next()), what);
                Ok(())
            }
        }
    }

    fn segment(&mut self, file: LogFile, header: SegmentHeader) -> Result<()> {
        let after_missing = self.missing_segments(&header);
        if header.sequence != file.sequence || header.bytes != file.bytes {
            let seq = header.sequence;
            let bytes = header.bytes;
            let what =
                format!("the header is for segment {seq:016x} with {bytes} bytes, but the file has {}", file.bytes);
            self.fail(&file.path, 0, None, what);
        }
        if let Some(blank) = self.out.blank.first().cloned() {
            let what = "the header is damaged or missing, but a later segment is in use".to_owned();
            self.fail(&blank.path, 0, Some(self.end().next()), what);
            self.out.blank.clear();
        }
        match self.out.segments.last().cloned() {
            None if self.known.base.is_some() && header.base.lsn > self.base() => {
                let starts = header.base.lsn;
                let tables = self.base();
                let what = format!(
                    "the log starts after LSN {starts}, the tables end at {tables}: records between are missing"
                );
                self.fail(&file.path, 0, Some(tables.next()), what);
            }
            None => {}
            Some(_) if after_missing => {}
            Some(before) if before.end != header.base => {
                if self.at_intended_end() {
                    self.out.cut = self.out.end();
                    return Ok(());
                }
                self.ends_early(&before, &header)?;
            }
            Some(_) => {}
        }
        let mut walk = SegmentWalk::open(self.fs, &file.path, header, Some(self.base()), self.cut)?;
        self.walk(&mut walk, &file)?;
        let records = walk.records;
        let end = walk.end;
        let end_offset = walk.invalid_frame().offset;
        self.out.segments.push(CheckedSegment { file, records, end, end_offset });
        if walk.at_cut {
            self.out.cut = Some(walk.end);
        }
        self.last = Some(walk);
        Ok(())
    }

    /// Reads a segment up to its last valid frame. Unreadable data is a finding.
    fn walk(&mut self, walk: &mut SegmentWalk, file: &LogFile) -> Result<()> {
        loop {
            match walk.step(STEP_BYTES) {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(e) => {
                    let finding = Finding::of(e, walk.invalid_frame().offset)?;
                    self.fail(&file.path, finding.offset, Some(walk.end.lsn.next()), finding.what);
                    break;
                }
            }
        }
        if let Some((at_base, base)) = walk.met.zip(self.known.base)
            && at_base != base
        {
            let what = format!("the log and the tables differ at LSN {}, so they have different histories", base.lsn);
            self.fail(&file.path, 0, Some(base.lsn), what);
        }
        Ok(())
    }

    /// Handles missing files before this segment. Returns whether they are damage.
    fn missing_segments(&mut self, header: &SegmentHeader) -> bool {
        let Some(missing) = self.missing.take() else { return false };
        if header.base.lsn <= self.base() {
            // All records before this segment are in tables, so the process was removing the old segments.
            self.out.segments.clear();
            self.out.blank.clear();
            self.last = None;
            return false;
        }
        let path = self.log_dir.join(format!("{missing:016x}.log"));
        self.fail(&path, 0, Some(self.end().next()), "the segment is missing".into());
        true
    }

    /// Reports that the segment `before` ends before the next one starts. The next segment was created when all earlier
    /// records were durable.
    fn ends_early(&mut self, before: &CheckedSegment, header: &SegmentHeader) -> Result<()> {
        // If the segment was removed or reused meanwhile, this is not damage.
        match LogFile::read(self.fs, &before.file.path) {
            Ok(again) if again.state == before.file.state => {}
            Err(Error::Io { source, .. }) if source.kind() != std::io::ErrorKind::NotFound => {}
            Ok(_) | Err(_) => return Ok(()),
        }
        if self.out.findings.iter().any(|f| f.path == before.file.path && f.offset == before.end_offset) {
            return Ok(());
        }
        let why =
            self.last.as_ref().and_then(|w| w.invalid_frame().what).unwrap_or_else(|| "there is no record".into());
        let what = format!("{why}; the next segment proves that records up to LSN {} were durable", header.base.lsn);
        self.fail(&before.file.path, before.end_offset, Some(before.end.lsn.next()), what);
        Ok(())
    }

    /// Returns whether the log ends at the position of a truncation in progress.
    fn at_intended_end(&self) -> bool {
        self.cut.is_some_and(|cut| self.out.end() == Some(cut.end))
    }

    /// Decides whether the end of the log is an incomplete write or damage.
    fn judge(&mut self) -> Result<()> {
        if self.out.cut.is_none() && self.at_intended_end() {
            self.out.cut = self.out.end();
        }
        if self.out.cut.is_some() {
            self.out.findings.retain(|f| f.lsn.is_none_or(|l| Some(l) <= self.out.cut.map(|c| c.lsn)));
            return Ok(());
        }
        if let Some(TruncationIntent { end, .. }) = self.cut.filter(|cut| cut.end.lsn >= self.end()) {
            let what = format!("the log ends at LSN {}, before the end of the truncation in progress", self.end());
            self.fail(&self.log_dir.join("cut"), 0, Some(end.lsn), what);
        }
        let Some(mut walk) = self.last.take() else {
            let durable = self.known.durable.max(self.base());
            if durable > Lsn::ZERO && self.out.findings.is_empty() {
                let what = format!("there is no log, but LSN {durable} was durable");
                self.fail(&self.log_dir.clone(), 0, Some(durable), what);
            }
            return Ok(());
        };
        let Some(mut last) = self.out.segments.pop() else { return Ok(()) };
        let path = last.file.path.clone();
        let mut reads = 0;
        let after = loop {
            let at = walk.invalid_frame().offset;
            let next = walk.end.lsn.next();
            let after = find_evidence(self.fs, &path, walk.header.salt, at, next)?;
            reads += 1;
            // A running process may have written here since the last read.
            if after.unfinished_bytes == 0 || reads > READS_MAX || !walk.look_again()? {
                break after;
            }
            self.walk(&mut walk, &last.file)?;
        };
        last.records = walk.records;
        last.end = walk.end;
        last.end_offset = walk.invalid_frame().offset;
        let end = last.end;
        let offset = last.end_offset;
        self.out.segments.push(last);
        self.judge_end(&walk, path, offset, end, after);
        Ok(())
    }

    fn judge_end(&mut self, walk: &SegmentWalk, path: PathBuf, offset: u64, end: Position, after: AfterEnd) {
        if self.out.findings.iter().any(|f| f.path == path && f.offset == offset) {
            return;
        }
        let next = end.lsn.next();
        let why = walk.invalid_frame().what.map(|w| format!("{w}; ")).unwrap_or_default();
        let known = self.known.durable.max(walk.evidence).max(self.base());
        if let Some(DurableClaim { offset: at, durable }) = after.evidence {
            let what = format!(
                "{why}no valid record here, but the frame at offset {at} proves that LSN {durable} was durable"
            );
            self.fail(&path, offset, Some(next), what);
        } else if end.lsn < known {
            let what = format!("{why}the log ends at LSN {}, but LSN {known} was durable", end.lsn);
            self.fail(&path, offset, Some(next), what);
        } else if after.unfinished_bytes > 0 {
            self.out.unfinished = Some(Unfinished { path, offset, bytes: after.unfinished_bytes, lsn: next });
        }
    }
}
