//! Frees the space of deleted, overwritten and expired values when no further writes cause a compaction, and gives up
//! the history on request. `tree::compaction::sweep` does the work.

use crate::error::Result;
use crate::exec::Progress;
use crate::lsn::Lsn;
use crate::store::Store;
use crate::tree::SweepStep;

impl Store {
    /// Gives up the history before `lsn`, which must be applied, although the history window still includes it. The
    /// background threads then free its space. From then on, views at a lower LSN fail with `HistoryGone`.
    ///
    /// The request is not durable before [`Store::dropped_history`] has reached `lsn`.
    pub fn drop_history(&self, lsn: Lsn) {
        self.tree.drop_history(lsn);
        self.wake_compaction.wake();
    }

    /// The highest LSN for which [`Store::drop_history`] has finished, or else the history floor when the store was
    /// opened.
    #[must_use]
    pub fn dropped_history(&self) -> Lsn {
        self.tree.dropped_history()
    }

    /// Does one bounded step of the work that frees the space of values older than the history window. A store without
    /// background threads calls this after [`Store::maintain_step`], when it is idle or its disk is full.
    ///
    /// # Errors
    /// As [`Store::maintain_step`].
    pub fn reclaim_step(&self) -> Result<Progress> {
        self.reclaim(true)
    }

    /// Does one step of freeing space. Unless the store is idle, it only continues chosen rewrites or does urgent work.
    pub(in crate::store) fn reclaim(&self, is_idle: bool) -> Result<Progress> {
        match self.tree.sweep_step(is_idle, self.space.is_short())? {
            SweepStep::Nothing => return Ok(Progress::Idle),
            SweepStep::Worked => {}
            SweepStep::NeedsFlush => {
                if self.tree.has_frozen() {
                    return Ok(Progress::Idle);
                }
                self.tree.freeze();
                self.wake_memtable_flush.wake();
            }
            SweepStep::NeedsSpace => _ = self.delete_unneeded_log()?,
            SweepStep::Finished => {
                self.measure_headroom(0)?;
            }
        }
        Ok(Progress::Worked)
    }
}
