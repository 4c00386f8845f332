//! Rejects writes early enough that the store can still free space by deletes. `crate::space` describes the stages.
//!
//! Internal records count as deletes. Asking the file system takes too long for every write, so each measurement
//! allows some bytes to be written.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::batch::Batch;
use crate::error::{Error, Result, Shortage};
use crate::log::LogEndWithBytes;
use crate::lsn::Lsn;
use crate::store::Store;

/// The free space is measured again after writes of this fraction of a log segment.
const MEASURE_DIVISOR: u64 = 16;
/// Deletes may use this fraction of a log segment after other writes are rejected, on the disk of the tables and in the log.
const DELETES_DIVISOR: u64 = 2;
/// Deletes of this fraction of the largest segment are accepted however full the disk is, as far as the log has allocated their
/// space. Another program may have filled the disk.
const GRACE_DIVISOR: u64 = 16;
/// Approximate size of a record's header, and of an entry in a memtable, without keys and values.
const OVERHEAD_BYTES: u64 = 64;

/// What may be written until the next measurement.
#[derive(Debug, Default)]
pub(in crate::store) struct WriteHeadroom {
    allowed_bytes: AtomicU64,
    /// Size of the last write that added data, if it was rejected.
    refused_bytes: AtomicU64,
    /// Size of the deletes since there was last enough space for them.
    grace_bytes: AtomicU64,
    /// The node whose full disk stops writes that add data, or 0.
    full_replica: AtomicU64,
    /// Some recent records. All but the first are not applied yet.
    marks: Mutex<VecDeque<LogMark>>,
}

/// A record, and the size of the log up to it.
#[derive(Debug)]
struct LogMark {
    lsn: Lsn,
    bytes: u64,
}

impl Store {
    /// Fails while writes that add data are rejected for lack of disk space. Internal records are still accepted then, so
    /// call this before writing one that a client could ask for again and again.
    ///
    /// # Errors
    /// `DiskFull`, `ReplicaFull`.
    pub fn check_disk_space(&self) -> Result<()> {
        self.check_replicas()?;
        if !self.space.writes_refused() {
            return Ok(());
        }
        self.with_space(|| {
            let room = self.measure_headroom(0)?;
            let room = Shortage { needed: room.needed + self.next_bytes(), ..room };
            if room.free < room.needed { Err(self.space.write_refusal(room)) } else { Ok(()) }
        })
    }

    /// Whether a write that adds data needs neither the disk reserve nor the space of retained log.
    pub(crate) fn has_disk_space(&self) -> bool {
        self.check_replicas().is_ok() && !self.space.writes_refused()
    }

    /// Whether this store's own disk is too full for writes that add data, even without the log that it can give up. Does not ask
    /// the file system.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.space.is_full()
    }

    /// Rejects writes that add data while a replica that they need has a full disk, so that it keeps its reserve for
    /// deletes. Node IDs are above 0.
    pub fn set_full_replica(&self, node: Option<u64>) {
        self.headroom.full_replica.store(node.unwrap_or(0), Ordering::Relaxed);
    }

    fn check_replicas(&self) -> Result<()> {
        match self.headroom.full_replica.load(Ordering::Relaxed) {
            0 => Ok(()),
            node => Err(Error::ReplicaFull { node }),
        }
    }

    /// Uses up `bytes` of what may be written without a measurement. Returns whether that much was left.
    fn take_allowance(&self, bytes: u64) -> bool {
        let take = |allowed: u64| allowed.checked_sub(bytes);
        self.headroom.allowed_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// Counts records from the primary, which are never rejected here. So a replica knows at once when its disk is full.
    ///
    /// # Errors
    /// As [`Store::measure_headroom`].
    pub(in crate::store) fn count_replicated(&self, bytes: u64) -> Result<()> {
        if self.take_allowance(bytes) { Ok(()) } else { self.measure_headroom(bytes).map(drop) }
    }

    /// The size of a write that must fit before writes count as accepted.
    fn next_bytes(&self) -> u64 {
        self.headroom.refused_bytes.load(Ordering::Relaxed).max(self.space.segment_bytes() / MEASURE_DIVISOR)
    }

    /// Rejects a batch if it would leave too little disk space. The caller holds the `order` lock.
    ///
    /// # Errors
    /// `DiskFull`, `ReplicaFull`, and those of the log.
    pub(in crate::store) fn check_headroom(&self, batch: &Batch) -> Result<()> {
        let bytes = batch.encoded_len() as u64 + (batch.len() as u64 + 1) * OVERHEAD_BYTES;
        self.check_replicas().or_else(|full| if batch.adds_data() { Err(full) } else { Ok(()) })?;
        if self.take_allowance(bytes) {
            return Ok(());
        }
        // A large record of a database also needs a segment of its own.
        let needs_segment = self.reclaimer.get().is_some() && bytes > self.space.segment_bytes();
        self.with_space_for(batch, || self.measure_for(batch, if needs_segment { 2 * bytes } else { bytes }))
    }

    /// Rejects a batch that needs more space than is free.
    fn measure_for(&self, batch: &Batch, bytes: u64) -> Result<()> {
        let room = self.measure_headroom(bytes)?;
        let segment = self.space.segment_bytes();
        let needed = room.needed + bytes;
        if batch.adds_data() {
            self.headroom.refused_bytes.store(if room.free < needed { bytes } else { 0 }, Ordering::Relaxed);
            if room.free < needed {
                self.space.set_write_room(Shortage { needed, ..room });
                // A flush may release log.
                self.wake_memtable_flush.wake();
                return Err(self.space.write_refusal(Shortage { needed, ..room }));
            }
            return if self.log_is_ending(bytes) { Err(self.space.segment_refusal()) } else { Ok(()) };
        }
        let needed = needed.saturating_sub(segment / DELETES_DIVISOR);
        if room.free >= needed {
            return Ok(());
        }
        let take =
            |used: u64| Some(used + bytes).filter(|used| *used <= self.space.segment_bytes_max() / GRACE_DIVISOR);
        let taken = self.headroom.grace_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        taken.map(drop).map_err(|_| self.space.write_refusal(Shortage { needed, ..room }))
    }

    /// Finds out whether there is space for writes, and how much may be written after `bytes` without asking again.
    ///
    /// # Errors
    /// Those of deleting log that nobody needs.
    pub(in crate::store) fn measure_headroom(&self, bytes: u64) -> Result<Shortage> {
        if self.reclaimer.get().is_some() {
            self.space.set_data_bytes(self.tree.current_bytes());
        }
        let segment = self.space.segment_bytes();
        let step = segment / MEASURE_DIVISOR;
        let measure = || self.space.for_writes(self.unapplied_bytes(step) + self.tree.unflushed_bytes());
        let next = self.next_bytes();
        self.measure_releasable_log();
        let mut room = measure();
        if room.free < room.needed + bytes + next && self.log.remove_spares()? > 0 {
            room = measure();
        }
        self.space.set_write_room(Shortage { needed: room.needed + next, ..room });
        if room.free >= room.needed {
            self.headroom.grace_bytes.store(0, Ordering::Relaxed);
        }
        let allowed = if self.space.segment_refused() { 0 } else { room.free.saturating_sub(room.needed + bytes) };
        self.headroom.allowed_bytes.store(allowed.min(step), Ordering::Relaxed);
        Ok(room)
    }

    /// Whether a write would use the log that is left for deletes, because there is no space for another segment.
    fn log_is_ending(&self, bytes: u64) -> bool {
        self.space.segment_refused()
            && self.log.segment_room() < bytes + self.space.segment_bytes() / DELETES_DIVISOR
            && self.log.prepare_step().is_err()
    }

    /// Returns the size of the records that are not applied yet. It may be too high by about `step`.
    fn unapplied_bytes(&self, step: u64) -> u64 {
        let mut marks = self.headroom.marks.lock().unwrap_or_else(PoisonError::into_inner);
        let applied = self.tree.applied().lsn;
        let LogEndWithBytes { last, bytes } = self.log.last_with_bytes();
        // The log counts from zero after a truncation.
        if applied >= last.lsn || marks.back().is_some_and(|mark| mark.bytes > bytes) {
            marks.clear();
        }
        if marks.back().is_none_or(|mark| bytes >= mark.bytes + step) {
            marks.push_back(LogMark { lsn: last.lsn, bytes });
        }
        while marks.get(1).is_some_and(|mark| mark.lsn <= applied) {
            marks.pop_front();
        }
        marks.front().map_or(0, |mark| bytes.saturating_sub(mark.bytes))
    }
}
