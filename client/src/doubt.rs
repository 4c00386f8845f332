//! Remembers which acknowledged writes a change of the primary may have lost.
//!
//! A write with the level `local` is only on the primary's disk. Later answers of the same epoch say how far the writes are committed.
//! What remains when another epoch answers is in doubt.

use std::sync::{Mutex, MutexGuard, PoisonError};

use mainstay_proto::typed::Level;
use mainstay_proto::v1::{GetRequest, WriteResponse};

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::CallKind;

/// Maximum number of ranges that wait for the program. Further ones extend the last.
const RANGES_MAX: usize = 64;
/// The LSNs of a new timeline begin at least this far above those of the old one.
const TIMELINE_GAP: u64 = 1 << 31;

/// Acknowledged writes of a client that may be lost, because another node became the primary before they were known to be safe. They
/// may as well have survived. Read them, or write them again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InDoubt {
    /// [`crate::Written::lsn`] of the first write in doubt, or less.
    pub first_lsn: u64,
    /// The LSN of the last write in doubt.
    pub last_lsn: u64,
}

#[derive(Debug, Default)]
pub(crate) struct InDoubtWrites(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The newest epoch that has answered.
    epoch: u64,
    /// All writes of the present timeline.
    written: Option<InDoubt>,
    /// The writes of this epoch that are not known to be committed.
    uncommitted: Option<InDoubt>,
    in_doubt: Vec<InDoubt>,
}

fn extend(range: &mut Option<InDoubt>, lsn: u64) {
    let range = range.get_or_insert(InDoubt { first_lsn: lsn, last_lsn: lsn });
    *range = InDoubt { first_lsn: range.first_lsn.min(lsn), last_lsn: range.last_lsn.max(lsn) };
}

impl State {
    fn doubt(&mut self, range: Option<InDoubt>) {
        let is_full = self.in_doubt.len() >= RANGES_MAX;
        match (range, self.in_doubt.last_mut()) {
            (Some(range), Some(last)) if is_full || range.first_lsn <= last.last_lsn.saturating_add(1) => {
                let first_lsn = last.first_lsn.min(range.first_lsn);
                let last_lsn = last.last_lsn.max(range.last_lsn);
                *last = InDoubt { first_lsn, last_lsn };
            }
            (range, _) => self.in_doubt.extend(range),
        }
    }

    /// Notes that the primary of `epoch` has reached `lsn`, and committed everything up to `commit`.
    fn note(&mut self, epoch: u64, lsn: u64, commit: u64) {
        // An operator has accepted a loss, or restored a backup.
        let is_new_timeline = self.written.is_some_and(|w| lsn >= w.last_lsn.saturating_add(TIMELINE_GAP));
        if epoch != self.epoch && is_new_timeline {
            let all = self.written.take();
            self.doubt(all);
            self.epoch = epoch;
            self.uncommitted = None;
        } else if epoch > self.epoch {
            let open = self.uncommitted.take();
            self.doubt(open);
            self.epoch = epoch;
        }
        if epoch == self.epoch {
            let open = self.uncommitted.filter(|open| open.last_lsn > commit);
            self.uncommitted = open.map(|open| InDoubt { first_lsn: open.first_lsn.max(commit + 1), ..open });
        }
    }
}

impl InDoubtWrites {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes an acknowledgement.
    pub(crate) fn note(&self, written: &WriteResponse) {
        let &WriteResponse { epoch, lsn, .. } = written;
        let is_local = written.level() == Level::Local;
        let mut state = self.lock();
        state.note(epoch, lsn, if is_local { written.commit_lsn } else { lsn });
        if epoch < state.epoch {
            // The answer of the old primary has arrived late.
            return state.doubt(is_local.then_some(InDoubt { first_lsn: lsn, last_lsn: lsn }));
        }
        extend(&mut state.written, lsn);
        if is_local {
            extend(&mut state.uncommitted, lsn);
        }
    }
}

impl Client {
    /// Returns the writes of this client and its clones that have come into doubt since the last call. The client notices that with
    /// the first write that a new primary acknowledges. Writes at a [fallback](crate::Builder::fallback) are not covered.
    ///
    /// After a failover, these are writes with the level `local`. If an operator has accepted a loss or restored a backup, all
    /// earlier writes are in doubt.
    #[must_use]
    pub fn take_writes_in_doubt(&self) -> Vec<InDoubt> {
        std::mem::take(&mut self.in_doubt_writes().lock().in_doubt)
    }

    /// Waits until all writes that were acknowledged so far are committed or in doubt. Then does the same as
    /// [`Client::take_writes_in_doubt`]. So an empty list means that all of them are committed.
    ///
    /// # Errors
    /// The same as [`Client::get`]. It is not known then whether the writes are committed.
    pub async fn confirm_writes(&self) -> Result<Vec<InDoubt>> {
        if self.in_doubt_writes().lock().uncommitted.is_some() {
            self.until_committed().await?;
        }
        Ok(self.take_writes_in_doubt())
    }

    /// Waits until the primary has committed everything that it has.
    async fn until_committed(&self) -> Result<()> {
        let request = &GetRequest { settled: true, ..GetRequest::default() };
        let call = |a: Attempt| async move { a.kv().get(a.request(request.clone())).await };
        let read = self.at_primary_until(CallKind::Read, self.end(), call).await?.into_inner();
        self.in_doubt_writes().lock().note(read.epoch, read.lsn, read.lsn);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what is in doubt after these answers: epoch, LSN, and the commit LSN if the level is `local`.
    fn in_doubt(answers: &[(u64, u64, Option<u64>)]) -> Vec<(u64, u64)> {
        let in_doubt = InDoubtWrites::default();
        for &(epoch, lsn, commit) in answers {
            let level = if commit.is_some() { "local" } else { "committed" }.to_owned();
            in_doubt.note(&WriteResponse { epoch, lsn, level, commit_lsn: commit.unwrap_or(0), ..Default::default() });
        }
        in_doubt.lock().in_doubt.iter().map(|range| (range.first_lsn, range.last_lsn)).collect()
    }

    #[test]
    fn only_writes_that_were_not_known_to_be_committed_come_into_doubt() {
        assert_eq!(in_doubt(&[(1, 5, Some(4)), (1, 9, Some(6))]), []);
        assert_eq!(in_doubt(&[(1, 5, Some(4)), (1, 8, Some(4)), (1, 9, Some(6)), (2, 20, None)]), [(7, 9)]);
        assert_eq!(in_doubt(&[(1, 5, Some(4)), (1, 9, None), (2, 20, None)]), []);
        assert_eq!(in_doubt(&[(1, 5, None), (2, 20, None), (1, 6, Some(5))]), [(6, 6)], "a late answer");
        assert_eq!(in_doubt(&[(1, 5, None), (2, 9, None), (3, 9 + (1 << 32), None)]), [(5, 9)], "a new timeline");
    }
}
