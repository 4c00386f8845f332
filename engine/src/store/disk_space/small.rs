//! Keeps the store of a [`Db`](crate::Db) as small as its data.
//!
//! A program may run too briefly for background work, so closing does what is due. And what is kept for convenience is given up
//! before a write fails for lack of space: first the history, then the log that slots retain. A node keeps its history, which it
//! needs most during a runaway overwrite.

use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use super::retained::{ATTEMPTS, Writer};
use crate::error::{Error, Result};
use crate::exec::{Progress, pause};
use crate::limits::Options;
use crate::lsn::Lsn;
use crate::store::Store;

/// The log is flushed and started again if the next start would read more than this many of the smallest segments.
const UNFLUSHED_SEGMENTS_MAX: u64 = 2;
/// A write that frees space waits at most this often for other threads, and this long each time.
const PAUSES_MAX: u32 = 10_000;
const REMOVAL_PAUSES_MAX: u32 = 2000;
const PAUSE: Duration = Duration::from_millis(1);

/// Lets the store of a `Db` free disk space before a write fails; unset in a node. It is locked while space is freed.
pub(in crate::store) type SpaceReclaimer = OnceLock<Mutex<ReclaimAttempts>>;

/// What earlier writes have found out, so that a full disk does not make each one slow.
#[derive(Debug, Default)]
pub(in crate::store) struct ReclaimAttempts {
    estimate: Option<HistoryEstimate>,
    /// Number of obsolete tables that readers of the program seem to keep.
    kept_tables: u64,
}

/// What giving up the history frees. The estimate is valid until another record is applied.
#[derive(Clone, Copy, Debug)]
struct HistoryEstimate {
    applied: Lsn,
    bytes: u64,
}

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

    /// Frees the space that `check` lacks, and returns its last result.
    pub(super) fn free_space(
        &self,
        attempts: &mut ReclaimAttempts,
        writer: Writer,
        check: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        // Returns how many bytes are missing, and the error. `None` if the check succeeds.
        let missing = || match check() {
            Err(full @ Error::DiskFull { kept_back, .. }) => {
                Ok(Some((kept_back.map_or(1, |s| s.needed.saturating_sub(s.free)), full)))
            }
            other => other.map(|()| None),
        };
        for _ in 0..ATTEMPTS {
            self.wait_for_removals(attempts);
            // No write is refused while a flush would free a segment.
            unless_short(self.shorten_log(1))?;
            let Some((bytes, _)) = missing()? else { return Ok(()) };
            let history = self.history_bytes(&mut attempts.estimate, bytes)?;
            let gives_up = history > 0 && history + self.log.releasable_bytes(self.tree.flushed().lsn) >= bytes;
            if gives_up {
                attempts.estimate = None;
                self.give_up_history(|| Ok(missing()?.is_none()))?;
            }
            self.wait_for_removals(attempts);
            let Some((bytes, full)) = missing()? else { return Ok(()) };
            // If the history is enough, the next attempt sees what is left of it.
            let has_freed_log = history < bytes && self.give_up_log(&full, writer)?;
            if !has_freed_log && !gives_up {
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

    /// Estimates what giving up the history frees. It reads samples of the tables, unless `enough` is found without them.
    fn history_bytes(&self, estimate: &mut Option<HistoryEstimate>, enough: u64) -> Result<u64> {
        let applied = self.tree.applied().lsn;
        if let Some(known) = estimate.filter(|known| known.applied == applied) {
            return Ok(known.bytes);
        }
        let freed = self.tree.history_bytes(enough)?;
        let bytes = freed.in_history_tables + self.space.gain_of(freed.in_main_tables);
        *estimate = (bytes < enough).then_some(HistoryEstimate { applied, bytes });
        Ok(bytes)
    }

    /// Gives up all history, and helps to free its space until `is_enough`. The background threads do the rest.
    fn give_up_history(&self, is_enough: impl Fn() -> Result<bool>) -> Result<()> {
        let applied = self.tree.applied().lsn;
        let mut pauses = 0;
        // If another program has filled the disk, this makes room for the flush.
        self.log.discard_prepared()?;
        self.drop_history(applied);
        while self.dropped_history() < applied && pauses < PAUSES_MAX && !is_enough()? {
            let step = || match self.reclaim(false)? {
                Progress::Idle if self.tree.is_merging() => self.tree.compact_step(),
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
