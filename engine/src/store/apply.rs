//! Applies committed records to the tree, in LSN order, one applier at a time.
//!
//! Nothing above the commit LSN is applied \[I2\]. Only embedded writes that skip the sync are applied before they are
//! durable. A flush syncs the log first, so a table never contains a record that a crash could remove from the log.

use std::sync::{MutexGuard, PoisonError};

use super::Store;
use crate::error::Result;
use crate::exec::Progress;
use crate::fault::{Bug, planted};
use crate::log::Reader;
use crate::lsn::Lsn;

/// Maximum bytes applied in one step, so that a stop or a flush never waits long.
const STEP_BYTES: usize = Reader::CHUNK_BYTES;
/// Maximum bytes applied by a thread that others wait for.
const SMALL_STEP_BYTES: usize = 64 << 10;

/// The applier's position in the log.
#[derive(Debug, Default)]
pub(super) struct Applier {
    reader: Option<Reader>,
    /// Last LSN that the reader has returned.
    at: Lsn,
}

impl Store {
    /// Raises the commit LSN and wakes the applier. The commit LSN never exceeds the end of the log, where another
    /// record may still be appended.
    pub fn set_committed(&self, lsn: Lsn) {
        self.commit_within_log(lsn);
        self.wake_apply.wake();
    }

    /// [`Store::set_committed`] for few records at a time: they are visible when this returns, unless they are not durable or
    /// another thread is applying records.
    pub fn commit(&self, lsn: Lsn) {
        self.commit_within_log(lsn);
        self.apply_now();
    }

    fn commit_within_log(&self, lsn: Lsn) {
        let _truncating = self.truncating.lock().unwrap_or_else(PoisonError::into_inner);
        self.raise_committed(lsn.min(self.log.last().lsn));
    }

    /// Raises the commit LSN, as every commit must. The caller holds `truncating` or `order`, so the log cannot shrink.
    pub(super) fn raise_committed(&self, lsn: Lsn) {
        assert!(lsn <= self.appended().get(), "LSN {lsn} is committed before it is appended");
        self.committed.raise(lsn);
    }

    /// Adds the records up to `last` to the tree with `add`. Every record passes here, before a reader or a table can have it.
    pub(super) fn raise_applied<T>(&self, last: Lsn, add: impl FnOnce() -> Result<T>) -> Result<T> {
        // A failover may truncate an uncommitted record, but nothing can be removed from the tree again [I2].
        let is_committed = last <= self.committed.get() || planted(Bug::VisibleAboveCommit);
        assert!(is_committed, "LSN {last} is applied before it is committed [I2]");
        debug_assert!(last > self.applied.get(), "LSN {last} is applied twice");
        add().inspect(|_| self.applied.raise(last))
    }

    /// Applies a few records in this thread, because waking the applier takes longer. The applier does the rest, and it
    /// handles errors.
    pub(super) fn apply_now(&self) {
        let upto = self.apply_limit();
        if self.applied.get() >= upto {
            return;
        }
        if let Ok(applier) = self.applier.try_lock() {
            // An error occurs again in the applier.
            let _ = self.apply_some(applier, upto, SMALL_STEP_BYTES);
        }
        if self.applied.get() < upto {
            self.wake_apply.wake();
        }
        if self.tree.has_frozen() {
            self.wake_memtable_flush.wake();
        }
    }

    /// Commits and applies the records of a group that was just synced, as far as possible without waiting: the
    /// caller blocks the log. The writers apply the rest themselves.
    pub(super) fn commit_group(&self, durable: Lsn) {
        let Ok(truncating) = self.truncating.try_lock() else { return };
        self.raise_committed(durable.min(self.log.last().lsn));
        drop(truncating);
        while let Ok(applier) = self.applier.try_lock() {
            // A writer will run into the same error and report it.
            let applied = self.apply_some(applier, self.apply_limit(), STEP_BYTES);
            if !matches!(applied, Ok(Progress::Worked)) {
                break;
            }
        }
    }

    /// Highest LSN that may be applied now.
    fn apply_limit(&self) -> Lsn {
        if planted(Bug::VisibleAboveCommit) {
            return self.log.last().lsn;
        }
        // Replicas can commit a record before it is durable here, and a table must not have what a crash removes from the log.
        self.committed.get().min(self.log.durable().get())
    }

    /// Applies every record that may be applied, and flushes when full memtables are in the way.
    ///
    /// # Errors
    /// Those of the log and the tree.
    pub fn apply_committed(&self) -> Result<()> {
        let mut checked_again = false;
        loop {
            if self.apply_step()? == Progress::Worked {
                checked_again = false;
            } else if self.tree.applied().lsn >= self.apply_limit() {
                return Ok(());
            } else if self.tree.needs_flush() {
                self.tree.flush_step()?;
                checked_again = false;
            } else if checked_again {
                // The gap is a timeline's LSN jump: there is no record left.
                return Ok(());
            } else {
                // Another thread may have flushed between the two checks.
                checked_again = true;
            }
        }
    }

    /// Flushes until the tree can take another record.
    ///
    /// # Errors
    /// As [`Tree::flush_step`](crate::tree::Tree::flush_step).
    pub(super) fn make_room(&self) -> Result<()> {
        if !self.tree.needs_flush() {
            return Ok(());
        }
        let begun = self.env.clock.monotonic();
        self.throttle.stalls().stop(begun);
        let flushed = self.with_space(|| {
            while self.tree.needs_flush() && self.tree.flush_step()? == Progress::Worked {}
            Ok(())
        });
        self.throttle.stalls().resume(self.env.clock.monotonic(), begun);
        flushed
    }

    /// [`Store::apply_committed`] for a writer whose record is already durable. The record must become visible, and
    /// no error may claim that nothing was written.
    ///
    /// # Errors
    /// Those of the log and the tree, except `DiskFull` and `TooManyFiles`.
    pub(super) fn apply_durable(&self) -> Result<()> {
        loop {
            match self.apply_committed() {
                // Now the flush is refused, and the next attempt does not wait for it. Or it was granted after all.
                // A shortage that keeps the log from being read ends the loop here.
                Err(e) if e.is_shortage() => while self.apply_step()? == Progress::Worked {},
                other => return other,
            }
        }
    }

    /// Whether applying must wait for a flush, because the maximum number of memtables is waiting. It does not wait for a
    /// flush that was refused for lack of space or file handles: reads and acknowledgements need the records. The active
    /// memtable then grows beyond its limit, by at most the writes already admitted.
    fn must_flush_first(&self) -> bool {
        self.tree.needs_flush() && !self.flush_is_refused()
    }

    /// Applies the next few records. `Idle` if nothing may be applied or a flush must come first.
    ///
    /// # Errors
    /// Those of the log and the tree.
    pub fn apply_step(&self) -> Result<Progress> {
        self.apply_some(self.applier(), self.apply_limit(), STEP_BYTES)
    }

    fn applier(&self) -> MutexGuard<'_, Applier> {
        self.applier.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies everything up to `lsn`, durable or not, and flushes when necessary.
    pub(super) fn apply_up_to(&self, lsn: Lsn) -> Result<()> {
        while self.tree.applied().lsn < lsn {
            if self.apply_some(self.applier(), lsn, STEP_BYTES)? == Progress::Idle {
                self.tree.flush_step()?;
            }
        }
        Ok(())
    }

    fn apply_some(&self, mut applier: MutexGuard<'_, Applier>, upto: Lsn, bytes_max: usize) -> Result<Progress> {
        let applied = self.tree.applied().lsn;
        if applied >= upto || self.must_flush_first() {
            return Ok(Progress::Idle);
        }
        // The reader is outdated if writers have applied records themselves.
        let mut reader = match applier.reader.take().filter(|_| applier.at == applied) {
            Some(r) => r,
            None => self.log.reader(applied.next())?,
        };
        // On an error the reader is dropped, and the next step creates a new one.
        let Some(chunk) = reader.next(upto, bytes_max)? else { return Ok(Progress::Idle) };
        self.raise_applied(chunk.last, || chunk.records().try_for_each(|record| self.tree.apply(&record?)))?;
        applier.at = chunk.last;
        applier.reader = Some(reader);
        Ok(Progress::Worked)
    }
}
