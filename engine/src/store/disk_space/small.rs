//! Keeps the store of a [`Db`](crate::Db) as small as its data.
//!
//! A program may run too briefly for background work, so closing does what is due. And what is kept for convenience is given up
//! before a write fails for lack of space: first the history, then the log that slots retain. A node does neither. It needs its
//! history most during a runaway overwrite.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::exec::{Progress, pause};
use crate::limits::Options;
use crate::lsn::{Lsn, Position};
use crate::store::Store;

/// The log is flushed and started again if the next start would read more than this many of the smallest segments.
const UNFLUSHED_SEGMENTS_MAX: u64 = 2;
/// How often one write tries to free space. Other work may disturb an attempt.
const ATTEMPTS: usize = 3;
/// A write that frees space waits at most this often for other threads, and this long each time.
const PAUSES_MAX: u32 = 10_000;
const REMOVAL_PAUSES_MAX: u32 = 2000;
const PAUSE: Duration = Duration::from_millis(1);

/// Lets the store of a `Db` free disk space before a write fails; unset in a node. It is locked while space is freed.
pub(in crate::store) type SpaceReclaimer = OnceLock<Mutex<ReclaimAttempts>>;

/// What earlier writes have found out, so that a full disk does not make each one slow.
#[derive(Debug, Default)]
pub(in crate::store) struct ReclaimAttempts {
    estimate: Estimate,
    /// Number of obsolete tables that readers of the program seem to keep.
    kept_tables: u64,
}

/// The last applied record when the size of the history was estimated, and the result in bytes.
type Estimate = Option<(Lsn, u64)>;

impl Store {
    /// Lets the store of a `Db` free disk space before a write fails. Call it before the background threads start.
    pub(crate) fn enable_space_reclaim(&self, options: &Options) {
        let _ = self.reclaimer.set(Mutex::default());
        self.log.restart_sizes(options.first_segment_bytes());
    }

    /// Leaves little for the next start to read, and few tables. Call it after the background threads have stopped.
    ///
    /// # Errors
    /// Those of the log and the tree. The data is intact after a shortage.
    pub(crate) fn tidy_up(&self) -> Result<()> {
        self.sync()?;
        self.shorten_log(UNFLUSHED_SEGMENTS_MAX)?;
        self.tree.compact_small()?;
        // The next start deletes this file, and so has room for a flush even if another program has filled the disk.
        self.log.restart_sizes(self.log.segment_bytes_min());
        if self.log.prepared_bytes() > self.log.segment_bytes_min() {
            self.log.discard_prepared()?;
        }
        self.log.prepare_for(0)
    }

    /// Releases all log that no slot needs, unless it takes at most this many of the smallest segments. Continues with a small one.
    fn shorten_log(&self, segments: u64) -> Result<()> {
        let smallest = self.log.segment_bytes_min();
        if self.log.bytes_from(self.tree.flushed().lsn) > segments * smallest {
            // Each step frees space that the next one may need.
            self.log.restart_sizes(smallest);
            self.log.discard_prepared()?;
            self.delete_unneeded_log()?;
            self.tree.flush_all()?;
            self.delete_unneeded_log()?;
            self.log.begin_segment()?;
        }
        self.delete_unneeded_log().map(drop)
    }

    /// Runs a check that has no effect if it fails. If it lacks disk space, a database frees some and runs it again.
    #[inline]
    pub(in crate::store) fn with_space(&self, check: impl Fn() -> Result<()>) -> Result<()> {
        let checked = check();
        match self.reclaimer.get() {
            Some(attempts) if matches!(checked, Err(Error::DiskFull { .. })) => {
                self.free_space(&mut attempts.lock().unwrap_or_else(PoisonError::into_inner), &check)
            }
            _ => checked,
        }
    }

    /// Appends a batch. If there is no space for its segment, a database frees some and tries once more.
    #[inline]
    pub(in crate::store) fn append_with_space(
        &self,
        batch: &Batch,
        append: impl Fn() -> Result<Position>,
    ) -> Result<Position> {
        match append() {
            Err(Error::DiskFull { .. }) if self.reclaimer.get().is_some() => {
                self.with_space(|| self.log.prepare_for(batch.encoded_len() as u64)).and_then(|()| append())
            }
            appended => appended,
        }
    }

    #[cold]
    fn free_space(&self, attempts: &mut ReclaimAttempts, check: &dyn Fn() -> Result<()>) -> Result<()> {
        // Returns how many bytes are missing, or `None` if the check succeeds.
        let missing = || match check() {
            Err(Error::DiskFull { kept_back, .. }) => {
                Ok(Some(kept_back.map_or(1, |s| s.needed.saturating_sub(s.free))))
            }
            other => other.map(|()| None),
        };
        for _ in 0..ATTEMPTS {
            self.wait_for_removals(attempts);
            // No write is refused while a flush would free a segment.
            unless_short(self.shorten_log(1))?;
            let Some(bytes) = missing()? else { return Ok(()) };
            let history = self.history_bytes(&mut attempts.estimate, bytes)?;
            let gives_up = history > 0 && history + self.retained_bytes() >= bytes;
            if gives_up {
                attempts.estimate = None;
                self.give_up_history(|| Ok(missing()?.is_none()))?;
            }
            self.wait_for_removals(attempts);
            let Some(bytes) = missing()? else { return Ok(()) };
            // Otherwise, the next attempt sees what is left of the history.
            if history < bytes && bytes <= self.retained_bytes() {
                self.log.release_with_slots(self.tree.flushed().lsn)?;
                self.log.remove_spares()?;
            } else if !gives_up {
                break;
            }
        }
        check()
    }

    /// Waits until other threads have removed the files of obsolete tables.
    fn wait_for_removals(&self, attempts: &mut ReclaimAttempts) {
        for _ in 0..REMOVAL_PAUSES_MAX {
            if self.tree.obsolete_tables() <= attempts.kept_tables {
                break;
            }
            pause(PAUSE);
        }
        attempts.kept_tables = self.tree.obsolete_tables();
    }

    /// The size of the log that only slots need.
    fn retained_bytes(&self) -> u64 {
        self.log.disk_usage().0.saturating_sub(self.log.bytes_from(self.tree.flushed().lsn))
    }

    /// Estimates what giving up the history frees. It reads samples of the tables, unless `enough` is found without them.
    fn history_bytes(&self, estimate: &mut Estimate, enough: u64) -> Result<u64> {
        let applied = self.tree.applied().lsn;
        if let Some((_, bytes)) = estimate.filter(|(lsn, _)| *lsn == applied) {
            return Ok(bytes);
        }
        let (in_history, in_main) = self.tree.history_bytes(enough)?;
        let bytes = in_history + self.space.gain_of(in_main);
        *estimate = (bytes < enough).then_some((applied, bytes));
        Ok(bytes)
    }

    /// Gives up all history, and helps to free its space until `is_enough`. The background threads do the rest.
    fn give_up_history(&self, is_enough: impl Fn() -> Result<bool>) -> Result<()> {
        let (applied, mut pauses) = (self.tree.applied().lsn, 0);
        // If another program has filled the disk, this makes room for the flush.
        self.log.discard_prepared()?;
        self.drop_history(applied);
        while self.dropped_history() < applied && pauses < PAUSES_MAX && !is_enough()? {
            let step = || match self.reclaim(false)? {
                Progress::Idle if self.tree.merging().0 => self.tree.compact_step(),
                Progress::Idle => self.tree.flush_step(),
                worked => Ok(worked),
            };
            match unless_short(step())? {
                Some(Progress::Worked) => {}
                Some(_) => {
                    pauses += 1;
                    pause(PAUSE);
                }
                None => break,
            }
        }
        Ok(())
    }
}

/// Returns `None` if the work has lacked disk space or a file handle.
pub(crate) fn unless_short<T>(result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|e| if e.is_shortage() { Ok(None) } else { Err(e) })
}
