//! Maintenance in bounded steps: flushes, log segments, compaction.
//!
//! The background threads in `workers` call these steps; a store without threads calls [`Store::maintain_step`].

use super::Store;
use crate::error::{Error, Result};
use crate::exec::Progress;

/// Maximum number of segments that one step releases. A slot with an allowance can leave thousands, and flushes wait meanwhile.
const RELEASED_SEGMENTS_MAX: usize = 16;

impl Store {
    /// Does one bounded step of all background work, for a store without background threads: flush, compaction,
    /// preparing and releasing log segments, checking files in which a read has met damage.
    ///
    /// # Errors
    /// Those of the log and the tree. `DiskFull` and `TooManyFiles` are temporary: call again later.
    pub fn maintain_step(&self) -> Result<Progress> {
        if self.damage_step()? == Progress::Worked {
            return Ok(Progress::Worked);
        }
        match self.housekeeping_step()? {
            Progress::Idle => self.compact_step(),
            worked => Ok(worked),
        }
    }

    /// [`Store::maintain_step`] without compaction: the work that writers may have to wait for.
    pub(super) fn housekeeping_step(&self) -> Result<Progress> {
        match self.housekeep() {
            // Unneeded log may occupy the missing space.
            Err(full @ Error::DiskFull { .. }) if self.delete_unneeded_log()? == 0 => {
                if full.is_kept_back() && self.freeze_to_release_log() { Ok(Progress::Worked) } else { Err(full) }
            }
            Err(Error::DiskFull { .. }) => Ok(Progress::Worked),
            other => other,
        }
    }

    /// Releases some of the log that nobody needs. Returns whether there may be more.
    pub(super) fn release_step(&self) -> Result<bool> {
        let released = self.log.release_at_most(self.tree.flushed().lsn, RELEASED_SEGMENTS_MAX)?;
        self.measure_releasable_log();
        Ok(released == RELEASED_SEGMENTS_MAX)
    }

    /// Deletes all log that nobody needs. Returns the number of files deleted.
    pub(super) fn delete_unneeded_log(&self) -> Result<usize> {
        Ok(self.log.release(self.tree.flushed().lsn)? + self.log.remove_spares()?)
    }

    fn housekeep(&self) -> Result<Progress> {
        self.measure_headroom(0)?;
        if self.space.writes_refused() {
            self.freeze_to_release_log();
        }
        let flushed = self.tree.flushed().lsn;
        let applied = self.tree.applied().lsn;
        // The tree freezes a full memtable itself. One that fills slowly would keep its log for too long.
        if !self.tree.has_frozen() && self.log.log_flush_is_due(flushed, applied) {
            self.tree.freeze();
        }
        self.tree.freeze_crowded();
        match self.tree.flush_step() {
            Ok(Progress::Worked) => {
                // The flush has made log needless, room for another memtable, and a table that may make a compaction due.
                self.release_step()?;
                self.wake_apply.wake();
                self.wake_compaction.wake();
                return Ok(Progress::Worked);
            }
            // No writer waits for this flush yet, so the other work goes on.
            Err(e) if e.is_kept_back() && !self.tree.needs_flush() => {}
            other => drop(other?),
        }
        let prepared = self.log.prepare_step();
        if !matches!(prepared, Ok(Progress::Worked)) {
            let has_more = self.release_step()?;
            self.save_evidence()?;
            if has_more {
                return prepared.map(|_| Progress::Worked);
            }
        }
        prepared
    }

    /// Does one bounded step of the compaction that is due.
    pub(super) fn compact_step(&self) -> Result<Progress> {
        let progress = self.tree.compact_step()?;
        let given = self.log.spare_bytes();
        if progress == Progress::Idle && given > 0 && self.space.merge_waits_for(given) {
            // Spare segments occupy the space that the merge needs.
            self.log.remove_spares()?;
            return Ok(Progress::Worked);
        }
        Ok(progress)
    }
}
