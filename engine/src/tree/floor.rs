//! Computes how far the history floor may rise. Flushes, compaction and sweeps all ask here.
//!
//! The *horizon* is the newest record that is older than the history window, or at which the history was given up. No wall clock is
//! involved, so a wrong one cannot shorten the window. The floor follows the horizon as far as the tables reach.

use std::sync::Mutex;
use std::time::Duration;

use super::memtable::Memtable;
use super::{Tree, lock};
use crate::error::Result;
use crate::lsn::{CommitTs, HistoryFloor, Lsn};

/// Unless a caller needs it exactly, the horizon is computed again after this fraction of the history window.
const WINDOW_DIVISOR: u64 = 64;

#[derive(Debug, Default)]
pub(super) struct HistoryHorizon(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
struct State {
    newest: Option<SeenRecord>,
    /// The history before this LSN may be dropped, even if it is within the window.
    given_up: Lsn,
    /// The last computed horizon. `found_for` is the start of the window for which it was computed.
    found: HistoryFloor,
    found_for: Option<CommitTs>,
}

/// The last applied record, and when it was first seen, in monotonic time.
#[derive(Clone, Copy, Debug)]
struct SeenRecord {
    lsn: Lsn,
    at: Duration,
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
        if state.newest.is_none_or(|seen| seen.lsn != applied) {
            state.newest = Some(SeenRecord { lsn: applied, at: now });
        }
    }

    /// Returns the commit timestamp before which versions are older than the window.
    fn window_start(&self) -> CommitTs {
        let applied = self.applied();
        let seen = lock(&self.horizon.0).newest.filter(|seen| seen.lsn == applied.lsn);
        let quiet = seen.map(|seen| self.env.clock.monotonic().saturating_sub(seen.at)).unwrap_or_default();
        let quiet_us = u64::try_from(quiet.as_micros()).unwrap_or(u64::MAX);
        CommitTs(applied.ts.0.saturating_add(quiet_us).saturating_sub(self.options.history_window_us).min(applied.ts.0))
    }

    /// Returns the newest record that is older than the window, or at which history was dropped. It may be unflushed.
    pub(super) fn horizon(&self) -> Result<HistoryFloor> {
        let start = self.window_start();
        let given_up = self.given_up_history();
        let applied = self.applied();
        let version = self.version();
        let mut found = version.floor.record();
        if start >= applied.ts || given_up >= applied.lsn {
            found = applied.timed_lsn();
        } else {
            let given_up = Some(given_up).filter(|lsn| *lsn > found.lsn);
            let in_memtables =
                version.memtables().flat_map(|m| [m.lsn_at(start), given_up.and_then(|lsn| m.time_at(lsn))]);
            found = in_memtables.flatten().fold(found, Ord::max);
            // Without the timestamps of a remote or damaged table the horizon stays lower, which is safe.
            for table in version.all_tables().filter(|t| t.is_local()) {
                for at in [table.lsn_at(start), given_up.map_or(Ok(None), |lsn| table.time_at(lsn))] {
                    match at {
                        Ok(record) => found = found.max(record.unwrap_or_default()),
                        Err(e) => self.note_error(e)?,
                    }
                }
            }
        }
        let mut state = lock(&self.horizon.0);
        state.found = state.found.max(HistoryFloor::at(found));
        state.found_for = Some(start);
        Ok(state.found)
    }

    /// Returns the floor for the flush of a memtable. The versions that it has kept for longer than the window need no history table.
    pub(super) fn floor_of_flush(&self, memtable: &Memtable) -> HistoryFloor {
        let before_window = memtable.lsn_at(self.window_start()).unwrap_or_default();
        HistoryFloor::at(before_window).max(self.version().floor)
    }

    /// Returns the floor for the next compaction. It may use a horizon that was computed a short time ago.
    pub(super) fn next_floor(&self) -> Result<HistoryFloor> {
        let start = self.window_start();
        let version = self.version();
        let State { found, found_for, .. } = *lock(&self.horizon.0);
        let is_recent = found_for
            .is_some_and(|then| start.0 < then.0.saturating_add(self.options.history_window_us / WINDOW_DIVISOR));
        let horizon = if is_recent { found } else { self.horizon()? };
        // The manifest stores the floor. A tree opens at its last flush, which must not be below the floor.
        let flushed = HistoryFloor::at(version.flushed.timed_lsn());
        Ok(horizon.min(flushed).max(version.floor))
    }
}
