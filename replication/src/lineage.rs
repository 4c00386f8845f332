//! Compares the logs of two nodes to find out how a replica can follow this log.
//!
//! As in Kafka (KIP-320), logs are compared by epoch and LSN. In addition, the chain hash detects different records
//! with the same epoch and LSN.

use mainstay_engine::limits::TIMELINE_LSN_JUMP;
use mainstay_engine::{Epoch, EpochStartLsn, Lsn, Position, Result};

/// The properties of a log that the comparison needs.
pub trait LogFacts {
    /// The position of the newest record.
    fn last(&self) -> Position;
    /// The oldest LSN that can still be read.
    fn oldest(&self) -> Lsn;
    /// Returns the position at `lsn`, or `None` if the log does not contain this record.
    ///
    /// # Errors
    /// The record cannot be read. It must not be treated as absent.
    fn position_at(&self, lsn: Lsn) -> Result<Option<Position>>;
    /// Returns the known epochs with their first LSNs, ascending.
    fn epochs(&self) -> Vec<EpochStartLsn>;
}

/// The result of comparing a replica's log with this log: how the replica can catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogComparison {
    /// The logs are equal up to the replica's end. The replica needs the records from this LSN on.
    Stream {
        /// First LSN that the replica needs.
        from: Lsn,
    },
    /// The replica ends with records that this log does not have. It must cut them and ask again.
    Truncate {
        /// Last LSN to keep.
        to: Lsn,
    },
    /// This log no longer contains the records that the replica needs. It must fetch a checkpoint.
    Checkpoint,
    /// The replica has committed records that this log does not have, or different records with the same numbers. It
    /// must not cut them \[I8\].
    Diverged,
}

/// Decides how a replica can follow this log. The replica's log ends at `last` and is committed up to `commit`. Its last
/// epoch begins at `epoch_start`, which is zero if the replica does not say.
///
/// # Errors
/// The log cannot be read.
pub fn compare(log: &dyn LogFacts, last: Position, epoch_start: Lsn, commit: Lsn) -> Result<LogComparison> {
    if last.lsn == Lsn::ZERO {
        return Ok(if log.oldest() <= Lsn(1) {
            LogComparison::Stream { from: Lsn(1) }
        } else {
            LogComparison::Checkpoint
        });
    }
    if let Some(here) = log.position_at(last.lsn)? {
        if (here.epoch, here.chain) == (last.epoch, last.chain) {
            return Ok(LogComparison::Stream { from: last.lsn.next() });
        }
        if here.epoch == last.epoch {
            return Ok(LogComparison::Diverged);
        }
    }
    if last.lsn < log.oldest() && last.lsn.next() != log.oldest() {
        // The replica's end is older than this log, so the two logs cannot be compared.
        return Ok(LogComparison::Checkpoint);
    }
    let epochs = log.epochs();
    // The replica's last epoch ends in this log before the first later epoch.
    let end = epochs.iter().find(|start| start.epoch > last.epoch).map_or(log.last().lsn, |start| start.lsn.prev());
    let mut to = end.min(last.lsn.prev());
    // If this log is still in an older epoch there, it has no record of the replica's.
    if (Lsn(1)..=to).contains(&epoch_start) && log.position_at(to)?.is_some_and(|here| here.epoch < last.epoch) {
        to = epoch_start.prev();
    }
    Ok(if to < commit { LogComparison::Diverged } else { LogComparison::Truncate { to } })
}

/// Returns the last LSN up to which two logs have the same records, or `None` if this is unknown. Each log is described
/// by the LSNs of its `EpochStart` records, ascending. `ours` ends at `last`; `theirs` may still grow.
///
/// An epoch has only one primary. So if two logs contain the same LSN of the same epoch, they are equal up to this LSN.
#[must_use]
pub fn shared_end(ours: &[EpochStartLsn], last: Lsn, theirs: &[EpochStartLsn]) -> Option<Lsn> {
    let theirs: Vec<_> = ranges(theirs, Lsn::MAX).collect();
    let shared = ranges(ours, last).filter_map(|own| {
        let other = theirs.iter().find(|other| other.epoch == own.epoch)?;
        let first = own.first.max(other.first);
        let last = own.last.min(other.last);
        (first <= last).then_some(last)
    });
    shared.last()
}

/// The records that one epoch has in a log.
struct EpochRange {
    epoch: Epoch,
    first: Lsn,
    last: Lsn,
}

/// Returns the ranges of the epochs of a log that ends at `last`.
fn ranges(epochs: &[EpochStartLsn], last: Lsn) -> impl Iterator<Item = EpochRange> {
    epochs.iter().enumerate().map(move |(i, start)| {
        let end = epochs.get(i + 1).map_or(last, |next| {
            // The LSNs skip a range at the start of a timeline, and the older epoch has no records in it. For an epoch
            // with more records than this range, the result is too low. Then too many records are saved as lost writes,
            // never too few.
            let jumps = next.lsn.0.saturating_sub(start.lsn.0) / TIMELINE_LSN_JUMP;
            Lsn(next.lsn.0.saturating_sub(1 + jumps * TIMELINE_LSN_JUMP))
        });
        EpochRange { epoch: start.epoch, first: start.lsn, last: end }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use mainstay_engine::{Chain, CommitTs};

    /// A log that consists of `runs` of `(epoch, first, last)`. All records of an epoch have the same chain hash.
    struct Fake {
        runs: Vec<(u64, u64, u64)>,
        oldest: u64,
    }

    fn pos(epoch: u64, lsn: u64) -> Position {
        Position { epoch: Epoch(epoch), lsn: Lsn(lsn), chain: Chain([epoch as u8; 16]), ts: CommitTs(lsn) }
    }

    impl LogFacts for Fake {
        fn last(&self) -> Position {
            self.runs.last().map(|r| pos(r.0, r.2)).unwrap()
        }
        fn oldest(&self) -> Lsn {
            Lsn(self.oldest)
        }
        fn position_at(&self, lsn: Lsn) -> Result<Option<Position>> {
            let run = self.runs.iter().find(|r| (r.1..=r.2).contains(&lsn.0));
            Ok(run.filter(|_| lsn.0 >= self.oldest).map(|run| pos(run.0, lsn.0)))
        }
        fn epochs(&self) -> Vec<EpochStartLsn> {
            self.runs.iter().map(|r| EpochStartLsn { epoch: Epoch(r.0), lsn: Lsn(r.1) }).collect()
        }
    }

    #[test]
    fn joins() {
        let log = Fake { runs: vec![(1, 1, 10), (3, 11, 20)], oldest: 1 };
        let cases = [
            (pos(3, 20), 20, LogComparison::Stream { from: Lsn(21) }),
            (pos(1, 10), 5, LogComparison::Stream { from: Lsn(11) }),
            (pos(0, 0), 0, LogComparison::Stream { from: Lsn(1) }),
            // An old primary with an uncommitted tail of epoch 1.
            (pos(1, 14), 9, LogComparison::Truncate { to: Lsn(10) }),
            (pos(1, 30), 10, LogComparison::Truncate { to: Lsn(10) }),
            // A tail of an epoch that this log never had.
            (pos(2, 12), 10, LogComparison::Truncate { to: Lsn(10) }),
            // A replica that has more records of the current epoch than the primary.
            (pos(3, 25), 18, LogComparison::Truncate { to: Lsn(20) }),
            // Committed records that this log does not have are never cut [I8].
            (pos(1, 14), 12, LogComparison::Diverged),
        ];
        for (last, commit, expected) in cases {
            assert_eq!(compare(&log, last, Lsn::ZERO, Lsn(commit)).unwrap(), expected, "{last:?} {commit}");
        }
    }

    #[test]
    fn a_whole_epoch_is_cut_only_if_this_log_has_none_of_it() {
        let log = Fake { runs: vec![(1, 1, 10), (3, 11, 20), (4, 21, 30)], oldest: 1 };
        for (last, start, to) in
            [(pos(2, 8), 4, 3), (pos(2, 15), 4, 3), (pos(2, 8), 0, 7), (pos(2, 15), 13, 10), (pos(3, 25), 11, 20)]
        {
            assert_eq!(
                compare(&log, last, Lsn(start), Lsn(2)).unwrap(),
                LogComparison::Truncate { to: Lsn(to) },
                "{last:?}"
            );
        }
    }

    #[test]
    fn records_with_equal_numbers_but_different_chain_hashes_diverge() {
        let log = Fake { runs: vec![(1, 1, 10)], oldest: 1 };
        let other = Position { chain: Chain([9; 16]), ..pos(1, 7) };
        assert_eq!(compare(&log, other, Lsn::ZERO, Lsn(0)).unwrap(), LogComparison::Diverged);
    }

    #[test]
    fn a_replica_needs_a_checkpoint_if_the_log_no_longer_has_its_next_record() {
        let log = Fake { runs: vec![(1, 1, 100)], oldest: 50 };
        assert_eq!(compare(&log, pos(1, 20), Lsn::ZERO, Lsn(20)).unwrap(), LogComparison::Checkpoint);
        assert_eq!(compare(&log, pos(0, 0), Lsn::ZERO, Lsn(0)).unwrap(), LogComparison::Checkpoint);
        assert_eq!(compare(&log, pos(1, 60), Lsn::ZERO, Lsn(60)).unwrap(), LogComparison::Stream { from: Lsn(61) });
    }

    #[test]
    fn two_logs_are_equal_until_one_of_them_starts_another_epoch() {
        let epochs = |list: &[(u64, u64)]| {
            list.iter().map(|(e, l)| EpochStartLsn { epoch: Epoch(*e), lsn: Lsn(*l) }).collect::<Vec<_>>()
        };
        let end = |ours: &[(u64, u64)], last, theirs: &[(u64, u64)]| {
            shared_end(&epochs(ours), Lsn(last), &epochs(theirs)).map(|l| l.0)
        };
        let jump = TIMELINE_LSN_JUMP;
        // Their log contains all of ours.
        assert_eq!(end(&[(1, 2), (3, 50)], 80, &[(1, 2), (3, 50), (4, 90)]), Some(80));
        assert_eq!(end(&[(1, 2)], 80, &[(1, 2)]), Some(80));
        // The next epoch began before our last record, in one timeline and in a new one.
        assert_eq!(end(&[(1, 2)], 80, &[(1, 2), (2, 71)]), Some(70));
        assert_eq!(end(&[(1, 2)], 80, &[(1, 2), (2, 70 + jump + 1), (3, 70 + jump + 9)]), Some(70));
        assert_eq!(end(&[(1, 2)], 80, &[(1, 2), (3, 70 + 2 * jump + 1)]), Some(70));
        // Our log has an epoch that theirs does not have.
        assert_eq!(end(&[(1, 2), (2, 61)], 80, &[(1, 2), (3, 71)]), Some(60));
        // After a restore, an epoch number may have been used twice.
        assert_eq!(end(&[(1, 2), (2, 61)], 80, &[(1, 2), (2, 40 + jump + 1)]), Some(40));
        // The oldest epochs are not known any more.
        assert_eq!(end(&[(1, 2)], 80, &[(7, 900)]), None);
        assert_eq!(end(&[], 1, &[(1, 2)]), None);
    }
}
