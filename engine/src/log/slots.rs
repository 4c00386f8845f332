//! Slots, which retain log for readers, and the release of segments that nobody needs.
//!
//! A slot that lags too far is dropped, so that a slow reader cannot fill the disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::{Shared, lock, segment};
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

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    slots: BTreeMap<u64, SlotInfo>,
    /// Whether slots stay when they are dropped.
    is_kept: bool,
}

/// All slots.
#[derive(Debug, Default)]
pub(super) struct Slots(Arc<Mutex<Table>>);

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
            s.at = s.at.max(lsn);
        }
    }

    /// Whether the slot lagged too far. This is final: create a new slot after transferring a checkpoint.
    #[must_use]
    pub fn lost(&self) -> bool {
        lock(&self.table).slots.get(&self.id).is_none_or(|s| s.lost)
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

impl Slots {
    pub(super) fn add(&self, name: &str, at: Lsn) -> Slot {
        let mut t = lock(&self.0);
        let id = t.next_id;
        t.next_id += 1;
        t.slots.insert(id, SlotInfo { name: name.to_owned(), at, lost: false });
        Slot { id, table: Arc::clone(&self.0) }
    }

    pub(super) fn keep(&self) {
        lock(&self.0).is_kept = true;
    }

    pub(super) fn list(&self) -> Vec<SlotInfo> {
        lock(&self.0).slots.values().cloned().collect()
    }

    /// Marks the slots that lag too far as lost. Returns the lowest LSN of the others.
    fn floor(&self, lags_too_far: impl Fn(Lsn) -> bool) -> Lsn {
        let mut t = lock(&self.0);
        let mut floor = Lsn::MAX;
        for s in t.slots.values_mut() {
            s.lost |= lags_too_far(s.at);
            if !s.lost {
                floor = floor.min(s.at);
            }
        }
        floor
    }
}

impl Shared {
    /// Slots that lag by more than `lag_bytes_max` are lost.
    pub(super) fn release(&self, flushed: Lsn, lag_bytes_max: u64) -> Result<usize> {
        self.check_stopped()?;
        // Segments must be released in order, so only one thread may do this.
        let _releasing = lock(&self.releasing);
        let in_use = self.retained();
        // The segment that contains `at` is not counted.
        let lag = |at: Lsn| in_use.iter().filter(|(base, _)| *base >= at).map(|(_, bytes)| bytes).sum::<u64>();
        let too_far = |at| lag(at) > lag_bytes_max;
        let mut removed = 0;
        while let Some(oldest) = self.pop_released(flushed, too_far) {
            let path = &oldest.path;
            let fits = {
                let prepare = lock(&self.prepare);
                oldest.bytes == prepare.sizes.next() && prepare.spares.len() < self.spares_max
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
                Some(spare) => lock(&self.prepare).spares.push_back(spare),
                None => self.counters.removed_segment(),
            }
            removed += 1;
        }
        Ok(removed)
    }

    /// See [`Log::remove_spares`](super::Log::remove_spares).
    pub(super) fn remove_spares(&self) -> Result<usize> {
        self.check_stopped()?;
        let mut prepare = lock(&self.prepare);
        let mut removed = 0;
        while let Some(spare) = prepare.spares.front() {
            self.env.fs.remove_file(spare).map_err(|e| Error::io("remove", spare, e))?;
            prepare.spares.pop_front();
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

    fn pop_released(&self, flushed: Lsn, lags_too_far: impl Fn(Lsn) -> bool) -> Option<Arc<super::Segment>> {
        let mut segments = lock(&self.segments);
        // Compute this under the lock each time, so that a reader that has just created a slot keeps its position.
        let floor = self.slots.floor(lags_too_far).min(flushed);
        // Recovery starts with the next segment, so its header must be durable.
        let next = segments.get(1)?;
        if next.base.lsn <= floor && next.header_synced() { segments.pop_front() } else { None }
    }
}
