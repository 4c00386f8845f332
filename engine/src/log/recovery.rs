//! Recovery: finds the end of the log after a crash and decides whether records were lost \[I4\].
//!
//! An invalid record is a torn tail only if nothing proves that it was durable: no later frame, no header of a later
//! segment, and no evidence from the caller. Otherwise it is corruption, and nothing on disk is changed. No record is
//! ever skipped.
//!
//! Segments whose records are all in the tables are checked by their headers only, so opening does not get slower
//! when readers retain old log. After a failed sync, parts of the log may exist only in the page cache. They are
//! written again before they count as durable.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};

use super::ahead::WindowPremapper;
use super::files::{SegmentCandidate, SegmentSalt, expected_salt, find, find_record, read_first, torn_len};
use super::gate::GroupCommitGate;
use super::segment::{self, BlankSegment, DecodedHeader, FRAMES_AT, Header, RecordPlace, Segment};
use super::sink::SegmentSink;
use super::sizes::{self, SegmentSizer};
use super::slots::SlotRegistry;
use super::tail::TailCache;
use super::truncate::{self, INTENT, TruncationIntent};
use super::writer::{LogHead, SegmentPreparation, new_salt};
use super::{Log, SharedLog, frame};
use crate::env::Env;
use crate::error::{Error, RESTORE_ADVICE, Result};
use crate::fault::{Bug, planted};
use crate::fs::File;
use crate::limits::{Options, SEGMENT_BYTES_MAX};
use crate::lsn::{Lsn, Position};
use crate::open_files::FileWait;
use crate::record::Record;
use crate::watermark::Watermark;

/// What recovery found and repaired when it opened the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The end of the log. Everything up to here is durable now.
    pub(crate) end: Position,
    /// The oldest LSN that can be read.
    pub(crate) oldest: Lsn,
    /// Number of records read: those not in the tables, and earlier ones in the same segment.
    pub(crate) records: u64,
    /// Unfinished writes after the end, if there were any.
    pub torn: Option<TornTail>,
    /// Whether an interrupted truncation was completed.
    pub(crate) finished_cut: bool,
    /// Whether a new log was created.
    pub(crate) created: bool,
}

/// Bytes of unfinished writes, which recovery has replaced with zeros. None of them was ever acknowledged as durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file that contained the unfinished writes.
    pub path: PathBuf,
    /// Where the log ends in the segment, in bytes.
    pub offset: u64,
    /// Number of bytes from `offset` to the end of the unfinished writes.
    pub bytes: u64,
    /// The LSN that the first lost record would have had.
    pub lsn: Lsn,
}

pub(super) fn open(
    env: &Env,
    dir: &Path,
    options: &Options,
    known_durable: Lsn,
    base: Position,
) -> Result<(Log, Recovered)> {
    let log_dir = dir.join("log");
    env.fs.create_dir_all(&log_dir).map_err(|e| Error::io("create", &log_dir, e))?;
    env.fs.sync_dir(dir).map_err(|source| Error::Io { action: "sync", path: dir.to_owned(), source })?;
    let names = env.fs.list(&log_dir).map_err(|e| Error::io("list", &log_dir, e))?;
    let found = find(env, &log_dir, &names)?;
    let mut walk = LogScan::new(env, &log_dir, base, read_intent(env, &log_dir)?);
    walk.segments(found)?;
    walk.check_end(known_durable.max(base.lsn))?;
    walk.spares = names.iter().filter(|n| segment::is_spare_name(n)).map(|n| log_dir.join(n)).collect();
    // An overwrite that needs new space would stop the log on a full disk. If this fails, the log still works, and
    // `doctor` warns.
    let _ = env.fs.turn_off_copy_on_write(&log_dir);
    let (log, recovered) = walk.repair(options, dir)?;
    log.shared.leave_copy_on_write()?;
    Ok((log, recovered))
}

/// Maximum number of released segments kept for reuse: about as many as one flush releases, since a record can take
/// twice as much space in the log as in a memtable.
fn spares_max(options: &Options, segment_bytes: u64) -> usize {
    let flushed = (options.memtable_bytes as u64).saturating_mul(2).div_ceil(segment_bytes.max(1));
    usize::try_from(flushed).unwrap_or(usize::MAX).clamp(2, 8)
}

/// A flush is due when the log above the tables is longer than this many memtables, or segments.
const FLUSH_DUE_MEMTABLES: u64 = 4;

fn read_intent(env: &Env, log_dir: &Path) -> Result<Option<TruncationIntent>> {
    let path = log_dir.join(INTENT);
    if !env.fs.exists(&path).map_err(|e| Error::io("look for", &path, e))? {
        return Ok(None);
    }
    let bytes = crate::fs::read_file(&*env.fs, &path, 4096).map_err(|e| Error::io("read", &path, e))?;
    // The file was synced before it was renamed, so an invalid one is damaged and not torn.
    TruncationIntent::decode(&bytes).map(Some).map_err(|e| Error::corruption(&path, 0, None, e.to_string()))
}

struct ScannedSegment {
    path: PathBuf,
    file: Arc<dyn File>,
    header: Header,
    index: Vec<RecordPlace>,
    /// The offset at which the valid frames end.
    end: u64,
    header_only: bool,
}

struct LogScan<'a> {
    env: &'a Env,
    log_dir: &'a Path,
    base: Position,
    intent: Option<TruncationIntent>,
    /// Where the end of the intended truncation was found.
    cut_at: Option<ScannedPlace>,
    truncation_pending: bool,
    scanned: Vec<ScannedSegment>,
    /// The first missing sequence number. A gap among unused segments is harmless, because their removal may reach
    /// the disk in any order.
    missing: Option<u64>,
    /// Segments without a header, and those above a truncation.
    unused: Vec<PathBuf>,
    /// Segments before a gap, which were being released.
    released: Vec<PathBuf>,
    /// Released segments kept for reuse.
    spares: Vec<PathBuf>,
    /// Content of the last segment in `scanned`.
    last_bytes: Vec<u8>,
    end: Position,
    records: u64,
    /// The highest LSN that the log itself proves to be durable.
    evidence: Lsn,
    /// Frames of the last segment that are above `evidence`.
    unproven: VecDeque<RecordPlace>,
    /// Whether the log has a different record than the tables at `base.lsn`.
    history_differs: bool,
}

#[derive(Clone, Copy)]
struct ScannedPlace {
    /// An index in [`LogScan::scanned`].
    segment: usize,
    offset: u64,
}

struct ValidFrame {
    /// Offset of the next frame.
    next: u64,
    content: FrameContent,
}

enum FrameContent {
    Record(Position),
    Mark,
    /// The first record that the interrupted truncation removes.
    Cut,
}

impl<'a> LogScan<'a> {
    fn new(env: &'a Env, log_dir: &'a Path, base: Position, intent: Option<TruncationIntent>) -> Self {
        Self {
            env,
            log_dir,
            base,
            intent,
            cut_at: None,
            truncation_pending: false,
            scanned: Vec::new(),
            missing: None,
            unused: Vec::new(),
            released: Vec::new(),
            spares: Vec::new(),
            last_bytes: Vec::new(),
            end: base,
            records: 0,
            evidence: Lsn::ZERO,
            unproven: VecDeque::new(),
            history_differs: false,
        }
    }

    fn segments(&mut self, found: Vec<SegmentCandidate>) -> Result<()> {
        // Segments before this one contain only records that are in the tables.
        let base = self.base.lsn;
        let is_older = |c: &SegmentCandidate| matches!(c.header, DecodedHeader::Header(h) if h.base.lsn <= base);
        let needed = found.iter().rev().find(|c| is_older(c)).map_or(0, |c| c.seq);
        let mut expected = None;
        for candidate in found {
            let seq = candidate.seq;
            if self.missing.is_none() && expected.is_some_and(|e| e != seq) {
                self.missing = expected;
                // The truncation had started to remove later segments.
                self.truncation_pending |= self.at_truncation();
            }
            let Some(next) = seq.checked_add(1) else {
                let what = "the sequence number is too high for a log of this node; move the file away";
                return Err(Error::Directory { path: candidate.path, what: what.into() });
            };
            expected = Some(next);
            if self.truncation_pending {
                self.unused.push(candidate.path);
                continue;
            }
            let path = candidate.path.clone();
            match self.segment(candidate, seq < needed) {
                // An interrupted truncation explains invalid data after its end.
                Err(Error::Corruption { .. }) if self.at_truncation() => {
                    self.truncation_pending = true;
                    if self.scanned.last().is_none_or(|w| w.header.seq != seq) {
                        self.unused.push(path);
                    }
                }
                other => other?,
            }
        }
        // No record follows the end of the intended truncation, so it had started.
        self.truncation_pending |= self.at_truncation();
        Ok(())
    }

    /// Whether the log ends exactly where the intended truncation would end it.
    fn at_truncation(&self) -> bool {
        self.cut_at.is_some() && self.intent.is_some_and(|i| i.end == self.end)
    }

    /// Checks the next segment. With `header_only`, all its records are in the tables, and only the header is checked.
    fn segment(&mut self, candidate: SegmentCandidate, header_only: bool) -> Result<()> {
        let SegmentCandidate { seq, path, file, bytes: len, header } = candidate;
        let header = match header {
            DecodedHeader::Newer(found) => return Err(Error::Format { path, found, known: 1 }),
            DecodedHeader::Nothing => return self.headerless(seq, &read_first(&*file, &path, len)?, path),
            DecodedHeader::Header(h) => h,
        };
        if self.missing.is_some() && header.base.lsn <= self.base.lsn {
            // All segments before the gap were being released, and their removal reached the disk out of order.
            self.forget_released();
        }
        if let Some(missing) = self.missing {
            let what = format!("log segment {missing:016x}.log is missing{RESTORE_ADVICE}");
            return Err(Error::Directory { path: self.log_dir.to_owned(), what });
        }
        if header.seq != seq || header.bytes != len {
            let what = format!(
                "the header is for segment {:016x} with {} bytes, but the file has {len}",
                header.seq, header.bytes
            );
            return Err(Error::corruption(&path, 0, None, what));
        }
        if let Some(unused) = self.unused.first() {
            let what = "the header is damaged or missing, but a later segment is in use";
            return Err(Error::corruption(unused, 0, Some(self.end.lsn.next()), what));
        }
        match self.scanned.last() {
            None => self.start(&header)?,
            // The previous segment was not read. This header states where it ended.
            Some(before) if before.header_only && header.base.lsn >= before.header.base.lsn => self.end = header.base,
            // This header was written only after everything up to its base was synced.
            Some(before) if header.base != self.end => {
                let what = format!("the next segment proves that records up to LSN {} were durable", header.base.lsn);
                return Err(Error::corruption(&before.path, before.end, Some(self.end.lsn.next()), what));
            }
            Some(_) => {}
        }
        self.evidence = self.evidence.max(header.base.lsn);
        self.unproven.clear();
        if !header_only {
            self.last_bytes = read_first(&*file, &path, len)?;
        }
        self.scanned.push(ScannedSegment { path, file, header, index: Vec::new(), end: FRAMES_AT, header_only });
        if !header_only {
            self.note_position(self.end, FRAMES_AT);
            self.frames();
        }
        Ok(())
    }

    /// Discards the segments before a gap, which are to be removed as well.
    fn forget_released(&mut self) {
        self.released.append(&mut self.unused);
        self.released.extend(self.scanned.drain(..).map(|w| w.path));
        self.missing = None;
        self.cut_at = None;
        self.history_differs = false;
        self.records = 0;
        self.end = self.base;
    }

    fn start(&mut self, header: &Header) -> Result<()> {
        if header.base.lsn > self.base.lsn {
            let what = format!(
                "the log starts after LSN {}, the tables end at {}: records between are missing; restore this node \
                 from a replica or a backup",
                header.base.lsn, self.base.lsn
            );
            return Err(Error::Directory { path: self.log_dir.to_owned(), what });
        }
        self.end = header.base;
        Ok(())
    }

    /// Handles a segment without a header. It was prepared but never used, unless it contains a record above the end
    /// of the log: then its header is damaged. Frames from an earlier use of the file are older than that.
    fn headerless(&mut self, seq: u64, mut bytes: &[u8], path: PathBuf) -> Result<()> {
        let before = self.scanned.last().map(|w| SegmentSalt { seq: w.header.seq, salt: w.header.salt });
        match find_record(&mut bytes, self.end.lsn, expected_salt(before, seq))?.damage() {
            None => {
                self.unused.push(path);
                Ok(())
            }
            Some(what) => Err(Error::corruption(&path, 0, Some(self.end.lsn.next()), what)),
        }
    }

    /// Notes that the log reaches `position`, and that the next frame starts at `offset` of the last segment.
    fn note_position(&mut self, position: Position, offset: u64) {
        if self.intent.is_some_and(|i| i.end == position) {
            self.cut_at = self.scanned.len().checked_sub(1).map(|segment| ScannedPlace { segment, offset });
        }
        self.history_differs |= position.lsn == self.base.lsn && position != self.base;
    }

    fn frames(&mut self) {
        let bytes = std::mem::take(&mut self.last_bytes);
        let mut at = FRAMES_AT;
        while let Some(ValidFrame { next, content }) = self.frame(&bytes, at) {
            match content {
                FrameContent::Record(position) => {
                    self.unproven.push_back(RecordPlace { lsn: position.lsn, offset: at });
                    if let Some(w) = self.scanned.last_mut() {
                        segment::index_push(&mut w.index, position.lsn, at);
                    }
                    self.end = position;
                    self.records += 1;
                    self.note_position(position, next);
                }
                FrameContent::Cut => {
                    self.truncation_pending = true;
                    break;
                }
                FrameContent::Mark => {}
            }
            while self.unproven.front().is_some_and(|record| record.lsn <= self.evidence) {
                self.unproven.pop_front();
            }
            at = next;
        }
        if let Some(w) = self.scanned.last_mut() {
            w.end = at;
        }
        self.last_bytes = bytes;
    }

    /// Returns the frame at `at`; `None` if it is invalid or does not continue the log.
    fn frame(&mut self, bytes: &[u8], at: u64) -> Option<ValidFrame> {
        let salt = self.scanned.last()?.header.salt;
        let f = frame::decode(bytes.get(usize::try_from(at).ok()?..)?, Some(salt)).ok()?;
        let next = at + f.len as u64;
        if next > bytes.len() as u64 {
            return None;
        }
        if f.record.is_empty() {
            self.evidence = self.evidence.max(f.durable);
            return Some(ValidFrame { next, content: FrameContent::Mark });
        }
        let record = Record::decode(f.record).ok()?;
        if record.bytes.len() != f.record.len() || (record.follows(&self.end).is_err() && !planted(Bug::IgnoreChain)) {
            return None;
        }
        if self.at_truncation() && self.intent.is_some_and(|i| i.first_cut == record.chain) {
            return Some(ValidFrame { next: at, content: FrameContent::Cut });
        }
        self.evidence = self.evidence.max(f.durable);
        Some(ValidFrame { next, content: FrameContent::Record(record.position()) })
    }

    /// Decides whether the log ends in a torn tail or in corruption.
    fn check_end(&mut self, known_durable: Lsn) -> Result<()> {
        if self.history_differs {
            let what = format!(
                "the log and the tables differ at LSN {}, so they have different histories; restore this node from a \
                 replica or a backup",
                self.base.lsn
            );
            return Err(Error::Directory { path: self.log_dir.to_owned(), what });
        }
        if self.truncation_pending {
            return Ok(());
        }
        if let Some(i) = self.intent
            && self.cut_at.is_none()
            && i.end.lsn >= self.end.lsn
        {
            let what = format!("the log ends at LSN {}, before the end of the truncation in progress", self.end.lsn);
            return Err(Error::corruption(&self.log_dir.join(INTENT), 0, Some(i.end.lsn), what));
        }
        let Some(last) = self.scanned.last() else {
            // There is no log, which is only valid if nothing above `base` was durable.
            return self.check_not_below(known_durable, &segment::path(self.log_dir, 1), 0);
        };
        let x = self.end.lsn.next();
        let rest = usize::try_from(last.end).ok().and_then(|at| self.last_bytes.get(at..)).unwrap_or_default();
        for at in frame::places(rest, last.header.salt) {
            let found = rest.get(at..).unwrap_or_default();
            if let Some(durable) = frame::evidence(found, last.header.salt)
                && durable >= x
            {
                let offset = last.end + at as u64;
                let what = format!(
                    "no valid record here, but the frame at offset {offset} proves that LSN {durable} was durable"
                );
                return Err(Error::corruption(&last.path, last.end, Some(x), what));
            }
        }
        self.check_not_below(known_durable.max(self.evidence), &last.path, last.end)
    }

    fn check_not_below(&self, known: Lsn, path: &Path, offset: u64) -> Result<()> {
        if self.end.lsn >= known {
            return Ok(());
        }
        let what = format!("the log ends at LSN {}, but LSN {known} was durable", self.end.lsn);
        Err(Error::corruption(path, offset, Some(self.end.lsn.next()), what))
    }

    /// Writes the result of recovery to disk and makes it durable, before anything is appended.
    fn repair(mut self, options: &Options, dir: &Path) -> Result<(Log, Recovered)> {
        let finished_cut = self.truncation_pending;
        self.unused.splice(0..0, std::mem::take(&mut self.released));
        if let Some(ScannedPlace { segment, offset }) = self.cut_at.filter(|_| finished_cut) {
            self.unused.splice(0..0, self.scanned.split_off(segment + 1).into_iter().map(|w| w.path));
            if let Some(w) = self.scanned.last_mut() {
                w.end = offset;
                self.last_bytes = read_first(&*w.file, &w.path, w.header.bytes)?;
            }
        }
        let created = self.scanned.is_empty();
        // Delete spare files instead of reusing them. If the last process ended with a failed sync, the disk may
        // still have the file under its old name, as a part of the log.
        for spare in std::mem::take(&mut self.spares) {
            self.env.fs.remove_file(&spare).map_err(|e| Error::io("remove", &spare, e))?;
        }
        let torn = match self.scanned.last() {
            Some(last) => self.clean(last)?,
            None => None,
        };
        if created {
            let made = self.create(sizes::limit_of(1, segment_bytes(options), &*self.env.fs, self.log_dir))?;
            self.scanned.push(made);
        }
        let recovered = Recovered {
            end: self.end,
            oldest: self.scanned.first().map_or(Lsn::MAX, |w| w.header.base.lsn.next()),
            records: self.records,
            torn: torn.filter(|_| !finished_cut),
            finished_cut,
            created,
        };
        Ok((self.into_log(options, dir), recovered))
    }

    /// Removes unused segments and overwrites unfinished writes with zeros. Writes the records again that may exist
    /// only in the page cache.
    fn clean(&self, last: &ScannedSegment) -> Result<Option<TornTail>> {
        let io = |action, e| Error::io(action, &last.path, e);
        let start = usize::try_from(last.end).unwrap_or(usize::MAX);
        let rest = self.last_bytes.get(start..).unwrap_or_default();
        let dirty = torn_len(rest, last.header.salt);
        last.file.write_all_at(&last.header.encode(), 0).map_err(|e| io("write", e))?;
        if let Some(RecordPlace { offset: from, .. }) = self.unproven.front()
            && let Some(bytes) = usize::try_from(*from).ok().and_then(|from| self.last_bytes.get(from..start))
        {
            last.file.write_all_at(bytes, *from).map_err(|e| io("write", e))?;
        }
        // After a truncation with a failed sync, the zeros may exist only in the page cache, so write all of them
        // again.
        let to = if self.truncation_pending { last.header.bytes } else { last.end + dirty as u64 };
        truncate::finish(
            self.env,
            self.log_dir,
            self.unused.clone().into_iter(),
            &*last.file,
            &last.path,
            last.end..to,
        )?;
        Ok((dirty > 0).then(|| TornTail {
            path: last.path.clone(),
            offset: last.end,
            bytes: dirty as u64,
            lsn: self.end.lsn.next(),
        }))
    }

    fn create(&self, bytes: u64) -> Result<ScannedSegment> {
        for path in self.unused.iter().rev() {
            self.env.fs.remove_file(path).map_err(|e| Error::io("remove", path, e))?;
        }
        let mut blank = BlankSegment::create(self.env, self.log_dir, 1, bytes)?;
        while !blank.fill(self.env, self.log_dir)? {}
        let made = blank.into_segment(new_salt(self.env), self.base);
        let header = made.header();
        made.file.write_all_at(&header.encode(), 0).map_err(|e| Error::io("write the header of", &made.path, e))?;
        made.file.sync_data().map_err(|source| Error::Io { action: "sync", path: made.path.clone(), source })?;
        Ok(ScannedSegment {
            path: made.path,
            file: made.file,
            header,
            index: Vec::new(),
            end: FRAMES_AT,
            header_only: false,
        })
    }

    fn into_log(self, options: &Options, dir: &Path) -> Log {
        let offset = self.scanned.last().map_or(FRAMES_AT, |w| w.end);
        let recovered = |w: ScannedSegment| Arc::new(Segment::recovered(w.path, w.file, &w.header, w.index));
        let segments: VecDeque<Arc<Segment>> = self.scanned.into_iter().map(recovered).collect();
        #[expect(clippy::expect_used, reason = "`repair` makes a segment when there is none")]
        let newest = Arc::clone(segments.back().expect("a log has a segment"));
        let end = self.end.lsn;
        let next_seq = newest.seq + 1;
        newest.forget_above(end);
        let premapper = Arc::new(WindowPremapper::default());
        let shared = SharedLog {
            env: self.env.clone(),
            dir: dir.to_owned(),
            log_dir: self.log_dir.to_owned(),
            segment_bytes_max: segment_bytes(options),
            retained_bytes: options.retained_log_bytes,
            has_log_limit: options.has_log_limit,
            spares_max: spares_max(options, segment_bytes(options)),
            flush_due_bytes: segment_bytes(options)
                .max(options.memtable_bytes as u64)
                .saturating_mul(FLUSH_DUE_MEMTABLES),
            head: Mutex::new(LogHead::new(self.end, self.evidence, newest, offset)),
            preparation: Mutex::new(SegmentPreparation::new(next_seq, VecDeque::new(), SegmentSizer::fixed(options))),
            segments: Mutex::new(segments),
            tail: Mutex::new(TailCache::new(end, options.tail_memory_bytes)),
            gate: GroupCommitGate::default(),
            slots: SlotRegistry::default(),
            releasing: Mutex::default(),
            space: OnceLock::new(),
            suspects: OnceLock::new(),
            segment_file: FileWait::default(),
            appended: Watermark::new(end),
            durable: Watermark::new(end),
            written: AtomicU64::new(end.0),
            pending_bytes: AtomicUsize::new(0),
            cuts: AtomicU64::new(0),
            sink: Mutex::new(SegmentSink::new(&premapper)),
            premapper,
            counters: super::stats::LogCounters::default(),
            taken: OnceLock::new(),
            stopped: OnceLock::new(),
        };
        Log { shared: Arc::new(shared) }
    }
}

fn segment_bytes(options: &Options) -> u64 {
    options.segment_bytes.min(SEGMENT_BYTES_MAX)
}
