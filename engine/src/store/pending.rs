//! Follows the log for transactions: they read the newest state, which includes records that are not applied yet.
//!
//! The log is read only when a transaction asks, so other writes pay nothing.

use std::sync::{Mutex, PoisonError, TryLockError};

use super::Store;
use crate::error::{Error, Result};
use crate::limits::Options;
use crate::log::Reader;
use crate::lsn::CommitTs;
use crate::tree::{UnappliedRecords, View};

const BYTES_MIN: usize = 4 << 20;

/// Whether a read of the newest state may wait for a disk or for another thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitPolicy {
    Allowed,
    Forbidden,
}

/// The records that are not applied yet, and where the log continues after them.
#[derive(Debug)]
struct PendingTail {
    pending: UnappliedRecords,
    reader: Reader,
    /// Number of truncations when the reader was created.
    truncations: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    End,
    /// The next record is not in memory.
    Disk,
    /// Too many records are not applied yet.
    Limit,
}

#[derive(Debug, Default)]
pub(super) struct UnappliedLog(Mutex<Option<PendingTail>>);

/// Maximum memory for records that are not applied yet \[I12\].
pub(super) fn bytes_max(options: &Options) -> usize {
    usize::try_from(options.memory_limit / 4).unwrap_or(usize::MAX).max(BYTES_MIN)
}

impl Store {
    /// Returns a view of everything in the log, at the time `now`. Returns `None` if it would have to wait.
    ///
    /// # Errors
    /// `Overloaded` if too many records are not applied yet, and those of reading the log.
    pub(super) fn newest(&self, now: CommitTs, wait: WaitPolicy) -> Result<Option<View>> {
        if self.tree.applied().lsn >= self.log.last().lsn {
            return Ok(Some(self.tree.view_with(None, now)));
        }
        let mut tail = match self.pending.0.try_lock() {
            Ok(tail) => tail,
            Err(TryLockError::Poisoned(e)) => e.into_inner(),
            Err(TryLockError::WouldBlock) if wait == WaitPolicy::Forbidden => return Ok(None),
            Err(TryLockError::WouldBlock) => self.pending.0.lock().unwrap_or_else(PoisonError::into_inner),
        };
        loop {
            let truncations = self.log.cuts();
            let applied = self.tree.applied().lsn;
            // After an error, the index is incomplete and must not be used again.
            let current = tail.take().filter(|f| f.truncations == truncations && f.pending.last() >= applied);
            let read = match current {
                Some(current) => Ok(current),
                None => self.log.reader(applied.next()).map(|reader| {
                    let pending = self.tree.pending_after(applied);
                    PendingTail { pending, reader, truncations }
                }),
            };
            match read.and_then(|mut tail| self.read_on(&mut tail, wait).map(|reached| (tail, reached))) {
                Ok((current, reached)) => {
                    let view = (reached == StopReason::End).then(|| self.tree.view_with(Some(&current.pending), now));
                    let bytes = current.pending.bytes();
                    *tail = Some(current);
                    if reached == StopReason::Limit {
                        let outstanding = self.log.last().lsn.0.saturating_sub(applied.0);
                        let outstanding = usize::try_from(outstanding).unwrap_or(usize::MAX);
                        return Err(Error::Overloaded { outstanding, bytes });
                    }
                    return Ok(view);
                }
                // The records were applied and released meanwhile.
                Err(Error::LogGone { .. }) if self.tree.applied().lsn > applied => {}
                Err(Error::Record(_)) if self.log.cuts() != truncations => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Reads the log as far as possible.
    fn read_on(&self, to: &mut PendingTail, wait: WaitPolicy) -> Result<StopReason> {
        let end = self.log.last().lsn;
        while to.pending.last() < end {
            if wait == WaitPolicy::Forbidden && !to.reader.is_in_memory() {
                return Ok(StopReason::Disk);
            }
            to.pending.remove_applied(self.tree.applied().lsn);
            if to.pending.bytes() > self.pending_bytes_max {
                return Ok(StopReason::Limit);
            }
            let Some(chunk) = to.reader.next(end, Reader::CHUNK_BYTES)? else { break };
            for record in chunk.records() {
                to.pending.add(&record?)?;
            }
        }
        Ok(StopReason::End)
    }
}
