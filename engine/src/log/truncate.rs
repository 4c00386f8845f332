//! Truncation of uncommitted records \[I8\]: save them under `diverged/`, write an intent file, then overwrite them
//! with zeros.
//!
//! Overwriting is not atomic, and frames that remain after a crash would claim that the missing ones were durable.
//! Therefore the intent is made durable first. From then on the log counts as truncated, and recovery completes the
//! work.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use xxhash_rust::xxh3::xxh3_64;

use super::reader::{FrameCursor, NextRecord};
use super::segment::{self, FRAMES_AT, Segment};
use super::writer::{GroupCommitGuard, LogHead, SegmentPreparation};
use super::{SharedLog, lock};
use crate::codec::{Cursor, Malformed};
use crate::env::Env;
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::fs::{File, OpenMode};
use crate::lsn::{Chain, CommitTs, Epoch, Lsn, Position};
use crate::record::{Record, RecordError};

pub(super) const DIVERGED: &str = "diverged";
const TAIL_TMP: &str = "tail.tmp";
pub(super) const INTENT: &str = "cut";
const INTENT_MAGIC: [u8; 8] = *b"maincut\n";
const INTENT_LEN: usize = 80;

/// Truncated records that were saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutTail {
    /// LSN of the first truncated record.
    pub from: Lsn,
    /// LSN of the last truncated record.
    pub to: Lsn,
    /// Size of the records, in bytes.
    pub bytes: u64,
    /// The file with the encoded records, one after another.
    pub path: PathBuf,
}

/// The content of the intent file. Once it is durable, recovery completes the truncation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TruncationIntent {
    /// The new end of the log.
    pub(crate) end: Position,
    /// Chain hash of the first truncated record. If the log has another record there, the truncation was completed
    /// earlier, and only the removal of the intent file was lost.
    pub(super) first_cut: Chain,
}

impl TruncationIntent {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(INTENT_LEN);
        out.extend_from_slice(&INTENT_MAGIC);
        for v in [self.end.epoch.0, self.end.lsn.0, self.end.ts.0] {
            out.extend_from_slice(&v.to_le_bytes());
        }
        out.extend_from_slice(&self.end.chain.0);
        out.extend_from_slice(&self.first_cut.0);
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&xxh3_64(&out).to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> std::result::Result<Self, Malformed> {
        let (fields, sum) = bytes.split_last_chunk::<8>().ok_or(Malformed("the truncation intent ends early"))?;
        let mut c = Cursor::new(fields);
        if c.array()? != INTENT_MAGIC || u64::from_le_bytes(*sum) != xxh3_64(fields) {
            return Err(Malformed("the truncation intent is damaged"));
        }
        let epoch = Epoch(c.u64()?);
        let lsn = Lsn(c.u64()?);
        let ts = CommitTs(c.u64()?);
        let end = Position { epoch, lsn, chain: Chain(c.array()?), ts };
        let first_cut = Chain(c.array()?);
        if c.u64()? != 0 || !c.is_empty() {
            return Err(Malformed("the truncation intent has reserved bytes that are not zero, or extra bytes"));
        }
        Ok(Self { end, first_cut })
    }
}

/// Wraps the error of a failed sync, which is always final. `Error::io` would report a lack of space as `DiskFull`.
fn sync_error(path: &Path, source: std::io::Error) -> Error {
    Error::Io { action: "sync", path: path.to_owned(), source }
}

/// Completes a truncation on disk: removes the segments `later`, overwrites `from..to` of `file` with zeros and
/// removes the intent file. Can be repeated after a crash.
pub(super) fn finish(
    env: &Env,
    log_dir: &Path,
    later: impl DoubleEndedIterator<Item = PathBuf>,
    file: &dyn File,
    path: &Path,
    zeros: Range<u64>,
) -> Result<()> {
    for p in later.rev() {
        if env.fs.exists(&p).map_err(|e| Error::io("look for", &p, e))? {
            env.fs.remove_file(&p).map_err(|e| Error::io("remove", &p, e))?;
        }
    }
    env.fs.sync_dir(log_dir).map_err(|e| sync_error(log_dir, e))?;
    if !planted(Bug::SkipZeroAfterCut) {
        segment::write_zeros(file, zeros.start, zeros.end).map_err(|e| Error::io("write", path, e))?;
    }
    file.sync_data().map_err(|e| sync_error(path, e))?;
    let intent = log_dir.join(INTENT);
    if env.fs.exists(&intent).map_err(|e| Error::io("look for", &intent, e))? {
        env.fs.remove_file(&intent).map_err(|e| Error::io("remove", &intent, e))?;
        env.fs.sync_dir(log_dir).map_err(|e| sync_error(log_dir, e))?;
    }
    Ok(())
}

/// Name of the file with the lost records `from..=to`, the last of which has this epoch. `committed`: they may have been
/// acknowledged as committed.
pub(super) fn cut_tail_name(epoch: u64, from: u64, to: u64, committed: bool) -> String {
    let mark = if committed { "-committed" } else { "" };
    format!("{epoch:016x}-{from:016x}-{to:016x}{mark}.records")
}

/// Where a truncation ends the log.
struct CutPoint {
    /// The last record that stays.
    end: Position,
    /// The segment that the log continues in, and the offset of the next frame there.
    segment: Arc<Segment>,
    offset: u64,
}

struct SavedTail {
    tail: CutTail,
    /// The chain hash of the first saved record.
    first_cut: Chain,
}

impl SharedLog {
    pub(super) fn truncate_above(
        self: &Arc<Self>,
        lsn: Lsn,
        committed: Lsn,
        acknowledged: bool,
    ) -> Result<Option<CutTail>> {
        self.check_stopped()?;
        if lsn < committed && !planted(Bug::CutBelowCommit) {
            return Err(Error::BelowCommit { asked: lsn, committed });
        }
        let leading = GroupCommitGuard::new(self, self.gate.acquire(&*self.env.clock));
        let tail = self.truncate_exclusively(lsn, committed, acknowledged)?;
        drop(leading);
        // The log may have returned to an older segment.
        self.leave_copy_on_write()?;
        Ok(tail)
    }

    pub(super) fn save_above(self: &Arc<Self>, lsn: Lsn, committed: bool) -> Result<Option<CutTail>> {
        let last = lock(&self.head).last;
        if lsn >= last.lsn {
            return Ok(None);
        }
        self.sync_to(last.lsn, |_| ())?;
        // No truncation may use the temporary file meanwhile.
        let _leading = GroupCommitGuard::new(self, self.gate.acquire(&*self.env.clock));
        self.save_tail(lsn, last, committed).map(|saved| Some(saved.tail))
    }

    fn truncate_exclusively(self: &Arc<Self>, lsn: Lsn, committed: Lsn, acknowledged: bool) -> Result<Option<CutTail>> {
        // The whole log must be on disk first, so that a crash leaves either the old log or the truncated one.
        let mut head = loop {
            self.write_group(true)?;
            let head = lock(&self.head);
            // Records may have been appended before `head` was locked.
            if head.pending.is_empty() {
                break head;
            }
        };
        if lsn >= head.last.lsn {
            return Ok(None);
        }
        let CutPoint { end, segment, offset } = self.find_cut(lsn)?;
        let SavedTail { tail, first_cut } = self.save_tail(end.lsn, head.last, acknowledged)?;
        assert!(tail.from > committed || planted(Bug::CutBelowCommit), "committed LSN {} is truncated [I8]", tail.from);
        assert_eq!(tail.to, self.appended.get(), "records are truncated before they are saved [I8]");
        let intent = TruncationIntent { end, first_cut };
        let written = crate::fs::write_atomic(&*self.env.fs, &self.log_dir, INTENT, &intent.encode());
        if let Err(e) = written {
            let path = self.log_dir.join(INTENT);
            return Err(match Error::from(e) {
                // If the intent file exists, the next start will complete the truncation, so the log must not
                // continue.
                short if short.is_shortage() && matches!(self.env.fs.exists(&path), Ok(false)) => short,
                other => self.fatal(&other),
            });
        }
        self.apply_cut(&mut head, end, &segment, offset)?;
        Ok(Some(tail))
    }

    /// Finds the last record at or below `lsn`.
    fn find_cut(self: &Arc<Self>, lsn: Lsn) -> Result<CutPoint> {
        // If `lsn` is the end of a segment, keep the next one, empty, because this one may be released.
        let segment = lock(&self.segments).iter().rev().find(|s| s.base.lsn <= lsn).cloned();
        let Some(segment) = segment else {
            return Err(Error::LogGone { asked: lsn, oldest: self.oldest() });
        };
        let mut end = segment.base;
        let mut offset = FRAMES_AT;
        if segment.base.lsn < lsn {
            let mut frames = FrameCursor::seek(self, lsn)?;
            loop {
                let NextRecord { lsn: found, record } = frames.peek()?;
                if found > lsn {
                    break;
                }
                end = Record::decode(record)?.position();
                frames.skip();
                offset = frames.offset();
            }
        }
        Ok(CutPoint { end, segment, offset })
    }

    /// Saves the records above `end` in a synced file of their own.
    fn save_tail(self: &Arc<Self>, end: Lsn, last: Position, committed: bool) -> Result<SavedTail> {
        self.write_tail(end, last, committed).inspect_err(|_| {
            // A partial file is useless, and may take up the disk space that is missing.
            let _ = self.env.fs.remove_file(&self.dir.join(DIVERGED).join(TAIL_TMP));
        })
    }

    fn write_tail(self: &Arc<Self>, end: Lsn, last: Position, committed: bool) -> Result<SavedTail> {
        let fs = &*self.env.fs;
        let dir = self.dir.join(DIVERGED);
        fs.create_dir_all(&dir).map_err(|e| Error::io("create", &dir, e))?;
        let mut frames = FrameCursor::seek(self, end.next())?;
        let tmp = dir.join(TAIL_TMP);
        if fs.exists(&tmp).map_err(|e| Error::io("look for", &tmp, e))? {
            fs.remove_file(&tmp).map_err(|e| Error::io("remove", &tmp, e))?;
        }
        let file = fs.open(&tmp, OpenMode::CreateNew).map_err(|e| Error::io("create", &tmp, e))?;
        let mut first: Option<Position> = None;
        let mut bytes = 0;
        loop {
            let NextRecord { lsn, record } = frames.peek()?;
            if lsn > end {
                if first.is_none() {
                    first = Some(Record::decode(record)?.position());
                }
                file.write_all_at(record, bytes).map_err(|e| Error::io("write", &tmp, e))?;
                bytes += record.len() as u64;
            }
            frames.skip();
            if lsn >= last.lsn {
                break;
            }
        }
        let first = first.ok_or(RecordError::Short)?;
        let epoch = last.epoch.0;
        let from = first.lsn;
        let to = last.lsn;
        let path = dir.join(cut_tail_name(epoch, from.0, to.0, committed));
        file.sync_data().map_err(|e| self.save_failed("sync", &tmp, e))?;
        fs.rename(&tmp, &path).map_err(|e| Error::io("rename", &tmp, e))?;
        for d in [&dir, &self.dir] {
            fs.sync_dir(d).map_err(|e| self.save_failed("sync", d, e))?;
        }
        Ok(SavedTail { tail: CutTail { from, to, bytes, path }, first_cut: first.chain })
    }

    fn save_failed(&self, action: &'static str, path: &Path, e: std::io::Error) -> Error {
        self.fatal_io(action, path, e)
    }

    /// Hides the records above `end`, which is in segment `seq`, from readers. Returns the later segments.
    pub(super) fn hide_above(&self, end: Lsn, seq: u64) -> Vec<Arc<Segment>> {
        let mut segments = lock(&self.segments);
        // A reader that finds a segment or record missing must also see the truncation.
        self.written.store(end.0, Ordering::Release);
        lock(&self.tail).cut(end);
        let keep = segments.partition_point(|s| s.seq <= seq);
        segments.split_off(keep).into_iter().collect()
    }

    fn apply_cut(&self, head: &mut LogHead, end: Position, segment: &Arc<Segment>, offset: u64) -> Result<()> {
        let mut preparation = lock(&self.preparation);
        // Increase this first, so that a writer that finds another record in place of its own also sees the
        // truncation.
        self.cuts.fetch_add(1, Ordering::SeqCst);
        // Readers must know of the truncation before the data is overwritten.
        let gone = self.hide_above(end.lsn, segment.seq);
        lock(&self.sink).cut();
        self.appended.reset_after_truncation(end.lsn);
        self.durable.reset_after_truncation(end.lsn);
        segment.forget_above(end.lsn);
        let blank = preparation.blank.take();
        self.cancel_preparation();
        let later: Vec<PathBuf> = gone.iter().map(|s| s.path.clone()).chain(blank.map(|b| b.path)).collect();
        *preparation =
            SegmentPreparation::new(segment.seq + 1, std::mem::take(&mut preparation.spares), preparation.sizer);
        *head = LogHead::new(end, Lsn::ZERO, Arc::clone(segment), offset);
        finish(&self.env, &self.log_dir, later.into_iter(), &*segment.file, &segment.path, offset..segment.bytes)
            .map_err(|e| self.fatal(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intent_round_trips_and_any_flipped_bit_is_rejected() {
        let end = Position { epoch: Epoch(3), lsn: Lsn(9), chain: Chain([1; 16]), ts: CommitTs(8) };
        let intent = TruncationIntent { end, first_cut: Chain([2; 16]) };
        let bytes = intent.encode();
        assert_eq!((bytes.len(), TruncationIntent::decode(&bytes)), (INTENT_LEN, Ok(intent)));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(TruncationIntent::decode(&bad).is_err(), "bit {bit}");
        }
        assert!(TruncationIntent::decode(&bytes[..40]).is_err());
    }

    #[test]
    fn reserved_and_extra_bytes_are_rejected() {
        let end = Position { epoch: Epoch(3), lsn: Lsn(9), chain: Chain([1; 16]), ts: CommitTs(8) };
        let bytes = TruncationIntent { end, first_cut: Chain([2; 16]) }.encode();
        for at in 64..72 {
            let mut bad = bytes.clone();
            bad[at] = 1;
            let sum = xxh3_64(&bad[..72]);
            bad[72..].copy_from_slice(&sum.to_le_bytes());
            assert!(TruncationIntent::decode(&bad).is_err(), "byte {at}");
        }
        let mut longer = bytes[..72].to_vec();
        longer.extend_from_slice(&[0; 8]);
        longer.extend_from_slice(&xxh3_64(&longer).to_le_bytes());
        assert!(TruncationIntent::decode(&longer).is_err());
    }
}
