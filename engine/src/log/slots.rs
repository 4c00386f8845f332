//! Slots, which retain log for readers, and the release of segments that nobody needs.
//!
//! A slot that lags too far is dropped, so that a slow reader cannot fill the disk. A slot with an *allowance* may lag further than
//! the others, but only while the disk has space to spare.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::{SharedLog, lock, segment};
use crate::error::{Error, Result};
use crate::lsn::Lsn;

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

    /// From now on, this slot has the same limit as all others.
    pub fn end_allowance(&self) {
        if let Some(s) = lock(&self.table).slots.get_mut(&self.id) {
            s.allowance = 0;
        }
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
        t.slots.insert(id, Entry { info: SlotInfo { name: name.to_owned(), at, lost: false }, allowance });
        Slot { id, table: Arc::clone(&self.0) }
    }

    pub(super) fn keep(&self) {
        lock(&self.0).is_kept = true;
    }

    pub(super) fn list(&self) -> Vec<SlotInfo> {
        lock(&self.0).slots.values().map(|s| s.info.clone()).collect()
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
    /// Whether a slot retains more log than it could without its allowance.
    pub(super) fn uses_allowance(&self) -> bool {
        let slots = lock(&self.slots.0);
        let oldest = slots.slots.values().filter(|s| s.allowance > 0 && !s.info.lost).map(|s| s.info.at).min();
        drop(slots);
        oldest.is_some_and(|at| self.bytes_between(at, Lsn::MAX) > self.retained_bytes)
    }

    /// Marks the slots as lost that depend on their allowance.
    pub(super) fn revoke_allowances(&self) {
        let in_use = self.retained();
        self.slots.floor(|slot| lag(&in_use, slot.info.at) > self.retained_bytes);
    }

    /// Releases at most `segments_max` segments. Slots that lag by more than `lag_bytes_max` and their allowance are lost.
    pub(super) fn release(&self, flushed: Lsn, lag_bytes_max: u64, segments_max: usize) -> Result<usize> {
        self.check_stopped()?;
        // Segments must be released in order, so only one thread may do this.
        let _releasing = lock(&self.releasing);
        let in_use = self.retained();
        let too_far = |slot: &Entry| lag(&in_use, slot.info.at) > lag_bytes_max.max(slot.allowance);
        let mut removed = 0;
        while removed < segments_max
            && let Some(oldest) = self.pop_released(flushed, too_far)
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
        self.retained().iter().filter(|(base, _)| (from..to).contains(base)).map(|(_, bytes)| bytes).sum()
    }

    /// The base LSN and the used bytes of each segment.
    fn retained(&self) -> Vec<(Lsn, u64)> {
        let used = lock(&self.head).offset;
        let segments = lock(&self.segments);
        let newest = segments.len().saturating_sub(1);
        segments.iter().enumerate().map(|(i, s)| (s.base.lsn, if i == newest { used } else { s.bytes })).collect()
    }

    /// Whether the oldest segment could be released if the tables contained everything up to `flushed`.
    pub(super) fn would_release(&self, flushed: Lsn) -> bool {
        lock(&self.segments).get(1).is_some_and(|next| next.base.lsn <= flushed && next.header_synced())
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

/// The size of the segments after the one that contains `at`. `in_use` has the base LSN and the size of each.
fn lag(in_use: &[(Lsn, u64)], at: Lsn) -> u64 {
    in_use.iter().filter(|(base, _)| *base >= at).map(|(_, bytes)| bytes).sum()
}
