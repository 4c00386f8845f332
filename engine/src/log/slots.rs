//! Slots, which retain log for readers, and the release of segments that nobody needs.
//!
//! A slot that lags too far is lost, so that a slow reader cannot fill the disk. A slot with an *allowance* may lag further than
//! the others. Any slot is also lost when a write needs the space of its log, unless it is *pinned*.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::{SharedLog, lock, segment};
use crate::error::{Error, Result};
use crate::lsn::Lsn;

/// A slot keeps its allowance while its segments take at most this fraction of the files that the process may open. Tables and
/// connections need the rest, also the connection that lets the slot advance.
const OPEN_FILES_DIVISOR: u64 = 4;
/// The allowance or limit with which a caller says that a slot may retain any amount of log.
const UNLIMITED_BYTES: u64 = u64::MAX;

/// The state of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotInfo {
    /// Name of the reader.
    pub name: String,
    /// The reader has received everything up to here.
    pub at: Lsn,
    /// Whether the slot lagged too far. It no longer retains any log, and the reader needs a checkpoint.
    pub lost: bool,
}

#[derive(Debug)]
struct Entry {
    info: SlotInfo,
    /// How far the slot may lag in bytes, if that is more than the limit for all slots.
    allowance: u64,
    is_pinned: bool,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    slots: BTreeMap<u64, Entry>,
    /// Whether slots stay when they are dropped.
    is_kept: bool,
}

#[derive(Debug, Default)]
pub(super) struct SlotRegistry(Arc<Mutex<Table>>);

/// Retains log for a reader until it is dropped.
#[derive(Debug)]
pub struct Slot {
    id: u64,
    table: Arc<Mutex<Table>>,
}

impl Slot {
    /// Records that the reader has received everything up to `lsn`. A lower LSN has no effect.
    pub fn advance(&self, lsn: Lsn) {
        if let Some(s) = lock(&self.table).slots.get_mut(&self.id) {
            s.info.at = s.info.at.max(lsn);
        }
    }

    /// Whether the slot lagged too far. This is final: create a new slot after transferring a checkpoint.
    #[must_use]
    pub fn lost(&self) -> bool {
        lock(&self.table).slots.get(&self.id).is_none_or(|s| s.info.lost)
    }

    /// The allowance from [`Log::slot_with_allowance`](super::Log::slot_with_allowance) in bytes, or 0 if it has ended.
    #[must_use]
    pub fn allowance(&self) -> u64 {
        lock(&self.table).slots.get(&self.id).filter(|s| !s.info.lost).map_or(0, |s| s.allowance)
    }

    /// Changes the allowance. With 0, this slot has the same limit as all others.
    pub fn set_allowance(&self, bytes: u64) {
        if let Some(s) = lock(&self.table).slots.get_mut(&self.id) {
            s.allowance = bytes;
        }
    }

    /// A pinned slot keeps its log even if writes are rejected for lack of disk space or file handles. Its limit still applies.
    pub fn set_pinned(&self, is_pinned: bool) {
        if let Some(s) = lock(&self.table).slots.get_mut(&self.id) {
            s.is_pinned = is_pinned;
        }
    }
}

/// What ends the growth of the log that a slot retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotBound {
    /// [`Options::retained_log_bytes`](crate::Options::retained_log_bytes), or the slot's allowance.
    Limit,
    /// The limit of open files.
    OpenFiles,
    /// The free disk space.
    Disk,
}

/// How much more log a slot can retain before it is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRoom {
    /// The size in bytes.
    pub bytes: u64,
    /// What allows no more.
    pub bound: SlotBound,
}

/// The segments after the one that contains the position of a slot.
#[derive(Clone, Copy, Debug, Default)]
struct Lag {
    bytes: u64,
    segments: u64,
}

/// A segment in use, which has the records after `base`.
struct RetainedSegment {
    base: Lsn,
    used_bytes: u64,
}

/// A segment that may be deleted, with the LSN of its last record.
pub(super) struct ReleasableSegment {
    end: Lsn,
    pub(super) bytes: u64,
}

impl Lag {
    fn of(in_use: &[RetainedSegment], at: Lsn) -> Self {
        let after = in_use.iter().filter(|segment| segment.base >= at);
        after.fold(Self::default(), |lag, segment| Self {
            bytes: lag.bytes + segment.used_bytes,
            segments: lag.segments + 1,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = lock(&self.table);
        if !table.is_kept {
            table.slots.remove(&self.id);
        }
    }
}

impl SlotRegistry {
    pub(super) fn add(&self, name: &str, at: Lsn, allowance: u64) -> Slot {
        let mut t = lock(&self.0);
        let id = t.next_id;
        t.next_id += 1;
        let info = SlotInfo { name: name.to_owned(), at, lost: false };
        t.slots.insert(id, Entry { info, allowance, is_pinned: false });
        Slot { id, table: Arc::clone(&self.0) }
    }

    pub(super) fn keep(&self) {
        lock(&self.0).is_kept = true;
    }

    pub(super) fn list(&self) -> Vec<SlotInfo> {
        lock(&self.0).slots.values().map(|s| s.info.clone()).collect()
    }

    /// Returns the lowest LSN of the pinned slots.
    fn pinned_floor(&self) -> Lsn {
        let table = lock(&self.0);
        let pinned = table.slots.values().filter(|s| s.is_pinned && !s.info.lost);
        pinned.map(|s| s.info.at).min().unwrap_or(Lsn::MAX)
    }

    /// Marks the slots that lag too far as lost. Returns the lowest LSN of the others.
    fn floor(&self, lags_too_far: impl Fn(&Entry) -> bool) -> Lsn {
        let mut t = lock(&self.0);
        let mut floor = Lsn::MAX;
        for s in t.slots.values_mut() {
            s.info.lost |= lags_too_far(s);
            if !s.info.lost {
                floor = floor.min(s.info.at);
            }
        }
        floor
    }
}

impl SharedLog {
    /// Releases at most `segments_max` segments. Slots that lag too far are lost.
    pub(super) fn release(&self, flushed: Lsn, segments_max: usize) -> Result<usize> {
        let in_use = self.retained();
        self.release_without(flushed, segments_max, |slot| self.lags_too_far(slot, Lag::of(&in_use, slot.info.at)))
    }

    fn lags_too_far(&self, slot: &Entry, lag: Lag) -> bool {
        let lacks_files = || !slot.is_pinned && lag.segments > self.allowed_segments();
        lag.bytes > self.retained_bytes && (lag.bytes > self.allowance_of(slot) || lacks_files())
    }

    fn allowance_of(&self, slot: &Entry) -> u64 {
        if self.has_log_limit { 0 } else { slot.allowance }
    }

    /// The number of segments that an allowance covers at most. Each one is an open file.
    fn allowed_segments(&self) -> u64 {
        self.env.fs.open_files_max() / OPEN_FILES_DIVISOR
    }

    /// Returns how much more log `slot` can retain if the disk has room for `disk_bytes`. `None` if it can never be lost.
    pub(super) fn room_of(&self, slot: &Slot, disk_bytes: u64) -> Option<SlotRoom> {
        let in_use = self.retained();
        let table = lock(&self.slots.0);
        let slot = table.slots.get(&slot.id)?;
        let lag = Lag::of(&in_use, slot.info.at);
        let limit = self.retained_bytes.max(self.allowance_of(slot));
        let of_files = self.allowed_segments().saturating_sub(lag.segments).saturating_mul(self.segment_bytes_max);
        let of_files = of_files.max(self.retained_bytes.saturating_sub(lag.bytes));
        let rooms = [
            (limit < UNLIMITED_BYTES)
                .then_some(SlotRoom { bytes: limit.saturating_sub(lag.bytes), bound: SlotBound::Limit }),
            (!slot.is_pinned).then_some(SlotRoom { bytes: disk_bytes, bound: SlotBound::Disk }),
            (!slot.is_pinned).then_some(SlotRoom { bytes: of_files, bound: SlotBound::OpenFiles }),
        ];
        rooms.into_iter().flatten().min_by_key(|room| room.bytes)
    }

    /// Returns the segments that neither the tables nor a pinned slot need, oldest first.
    pub(super) fn releasable(&self, flushed: Lsn) -> Vec<ReleasableSegment> {
        let floor = self.slots.pinned_floor().min(flushed);
        let segments = lock(&self.segments);
        let with_next = segments.iter().zip(segments.iter().skip(1));
        let releasable = with_next.take_while(|(_, next)| next.base.lsn <= floor && next.header_synced());
        releasable.map(|(segment, next)| ReleasableSegment { end: next.base.lsn, bytes: segment.bytes }).collect()
    }

    /// Deletes as few of the oldest segments as free `bytes`. The slots that need them are lost. Returns false, and does nothing,
    /// if there is less to delete.
    pub(super) fn give_up(&self, flushed: Lsn, bytes: u64) -> Result<bool> {
        let mut freed = 0;
        let last = self.releasable(flushed).into_iter().find(|segment| {
            freed += segment.bytes;
            freed >= bytes
        });
        let Some(ReleasableSegment { end, .. }) = last else { return Ok(false) };
        self.release_without(end, usize::MAX, |slot| !slot.is_pinned && slot.info.at < end)?;
        Ok(true)
    }

    /// Releases at most `segments_max` segments. The slots that are `too_far` behind are lost.
    fn release_without(&self, flushed: Lsn, segments_max: usize, too_far: impl Fn(&Entry) -> bool) -> Result<usize> {
        self.check_stopped()?;
        // Segments must be released in order, so only one thread may do this.
        let _releasing = lock(&self.releasing);
        let mut removed = 0;
        while removed < segments_max
            && let Some(oldest) = self.pop_released(flushed, &too_far)
        {
            let path = &oldest.path;
            let fits = {
                let preparation = lock(&self.preparation);
                oldest.bytes == preparation.sizer.next() && preparation.spares.len() < self.spares_max
            };
            let spare = fits.then(|| segment::spare_path(&self.log_dir, oldest.seq));
            let gone = match &spare {
                Some(spare) => self.env.fs.rename(path, spare).map_err(|e| Error::io("rename", path, e)),
                None => self.env.fs.remove_file(path).map_err(|e| Error::io("remove", path, e)),
            };
            if let Err(e) = gone {
                // Put it back, so that later segments are not released before it.
                lock(&self.segments).push_front(oldest);
                return Err(e);
            }
            // Sync after each file: a crash must not leave a gap in the log, and a spare must not be overwritten
            // while it could still become a segment again.
            self.env.fs.sync_dir(&self.log_dir).map_err(|e| self.fatal_io("sync", &self.log_dir, e))?;
            match spare {
                Some(spare) => lock(&self.preparation).spares.push_back(spare),
                None => self.counters.removed_segment(),
            }
            removed += 1;
        }
        Ok(removed)
    }

    /// Deletes the released segments kept for reuse, and returns their number.
    pub(super) fn remove_spares(&self) -> Result<usize> {
        self.check_stopped()?;
        let mut preparation = lock(&self.preparation);
        let mut removed = 0;
        while let Some(spare) = preparation.spares.front() {
            self.env.fs.remove_file(spare).map_err(|e| Error::io("remove", spare, e))?;
            preparation.spares.pop_front();
            self.counters.removed_segment();
            removed += 1;
        }
        Ok(removed)
    }

    /// Total size of the segments whose base is in `from..to`.
    pub(super) fn bytes_between(&self, from: Lsn, to: Lsn) -> u64 {
        self.retained().iter().filter(|s| (from..to).contains(&s.base)).map(|s| s.used_bytes).sum()
    }

    fn retained(&self) -> Vec<RetainedSegment> {
        let used = lock(&self.head).offset;
        let segments = lock(&self.segments);
        let newest = segments.len().saturating_sub(1);
        segments
            .iter()
            .enumerate()
            .map(|(i, s)| RetainedSegment { base: s.base.lsn, used_bytes: if i == newest { used } else { s.bytes } })
            .collect()
    }

    fn pop_released(&self, flushed: Lsn, lags_too_far: impl Fn(&Entry) -> bool) -> Option<Arc<super::Segment>> {
        let mut segments = lock(&self.segments);
        // Compute this under the lock each time, so that a reader that has just created a slot keeps its position.
        let floor = self.slots.floor(lags_too_far).min(flushed);
        // Recovery starts with the next segment, so its header must be durable.
        let next = segments.get(1)?;
        if next.base.lsn <= floor && next.header_synced() { segments.pop_front() } else { None }
    }
}
