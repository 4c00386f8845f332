//! Computes how far the history floor may rise. Flushes, compaction and sweeps all ask here.
//!
//! The *horizon* is the newest record that is older than the history window, or at which the history was given up. No wall clock is
//! involved, so a wrong one cannot shorten the window. The floor follows the horizon as far as the tables reach.

use std::sync::Mutex;
use std::time::Duration;

use super::memtable::Memtable;
use super::{Tree, lock};
use crate::error::Result;
use crate::lsn::{CommitTs, Lsn};

/// Unless a caller needs it exactly, the horizon is computed again after this fraction of the history window.
const WINDOW_PART: u64 = 64;

#[derive(Debug, Default)]
pub(super) struct HistoryHorizon(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The last applied record, and the monotonic time when it was first seen.
    newest: Option<(Lsn, Duration)>,
    /// The history before this LSN may be dropped, even if it is within the window.
    given_up: Lsn,
    /// The last computed horizon. `found_for` is the start of the window for which it was computed.
    found: (Lsn, CommitTs),
    found_for: Option<CommitTs>,
}

impl Tree {
    /// Lets the history floor rise to `lsn`, regardless of the history window.
    pub(crate) fn drop_history(&self, lsn: Lsn) {
        let lsn = lsn.min(self.applied().lsn);
        let mut state = lock(&self.horizon.0);
        state.given_up = state.given_up.max(lsn);
        state.found_for = None;
    }

    /// The highest LSN that [`Tree::drop_history`] was called with.
    pub(super) fn given_up_history(&self) -> Lsn {
        lock(&self.horizon.0).given_up
    }

    /// Notes when the last record was first seen, so that the history window keeps moving while nothing is written.
    pub(super) fn note_last_record(&self) {
        let applied = self.applied().lsn;
        let now = self.env.clock.monotonic();
        let mut state = lock(&self.horizon.0);
        state.newest = state.newest.filter(|(lsn, _)| *lsn == applied).or(Some((applied, now)));
    }

    /// Returns the commit timestamp before which versions are older than the window.
    fn window_start(&self) -> CommitTs {
        let applied = self.applied();
        let seen = lock(&self.horizon.0).newest.filter(|(lsn, _)| *lsn == applied.lsn);
        let quiet = seen.map(|(_, at)| self.env.clock.monotonic().saturating_sub(at)).unwrap_or_default();
        let quiet_us = u64::try_from(quiet.as_micros()).unwrap_or(u64::MAX);
        CommitTs(applied.ts.0.saturating_add(quiet_us).saturating_sub(self.options.history_window_us).min(applied.ts.0))
    }

    /// Returns the newest record that is older than the window, or at which history was dropped. It may be unflushed.
    pub(super) fn horizon(&self) -> Result<(Lsn, CommitTs)> {
        let start = self.window_start();
        let given_up = self.given_up_history();
        let applied = self.applied();
        let version = self.version();
        let mut found = version.floor;
        if start >= applied.ts || given_up >= applied.lsn {
            found = (applied.lsn, applied.ts);
        } else {
            let given_up = Some(given_up).filter(|lsn| *lsn > found.0);
            let in_memtables =
                version.memtables().flat_map(|m| [m.lsn_at(start), given_up.and_then(|lsn| m.time_at(lsn))]);
            found = in_memtables.flatten().fold(found, Ord::max);
            // Without the timestamps of a remote or damaged table the horizon stays lower, which is safe.
            for table in version.all_tables().filter(|t| t.is_local()) {
                for at in [table.lsn_at(start), given_up.map_or(Ok(None), |lsn| table.time_at(lsn))] {
                    found = found.max(at.or_else(|e| self.note_error(e).map(|()| None))?.unwrap_or_default());
                }
            }
        }
        let mut state = lock(&self.horizon.0);
        state.found = state.found.max(found);
        state.found_for = Some(start);
        Ok(state.found)
    }

    /// Returns the floor for the flush of a memtable. The versions that it has kept for longer than the window need no history table.
    pub(super) fn floor_of_flush(&self, memtable: &Memtable) -> (Lsn, CommitTs) {
        memtable.lsn_at(self.window_start()).unwrap_or_default().max(self.version().floor)
    }

    /// Returns the floor for the next compaction. It may use a horizon that was computed a short time ago.
    pub(super) fn next_floor(&self) -> Result<(Lsn, CommitTs)> {
        let start = self.window_start();
        let version = self.version();
        let State { found, found_for, .. } = *lock(&self.horizon.0);
        let is_recent =
            found_for.is_some_and(|then| start.0 < then.0.saturating_add(self.options.history_window_us / WINDOW_PART));
        let horizon = if is_recent { found } else { self.horizon()? };
        Ok(horizon.min((version.flushed.lsn, version.flushed.ts)).max(version.floor))
    }
}
