//! How old the data of a replica can be. No clocks are compared.
//!
//! Each acknowledgement contains the time of the replica's clock. The primary returns this time together with a commit LSN
//! that it read later, while no other node could lead. So this LSN covers all writes that were acknowledged before that
//! time, and a replica that has applied it is at least that fresh.

use std::time::Duration;

use mainstay_engine::Lsn;
use parking_lot::Mutex;

/// What a node can prove about the age of its data. All times are those of its own clock.
#[derive(Debug, Default)]
pub(super) struct Freshness(Mutex<Proofs>);

#[derive(Debug, Default)]
struct Proofs {
    /// All writes that were acknowledged before this time are applied.
    current_at: Option<Duration>,
    next: Option<PendingProof>,
}

/// The data is current at `time` as soon as `commit` is applied.
#[derive(Debug)]
struct PendingProof {
    time: Duration,
    commit: Lsn,
}

impl Proofs {
    fn advance(&mut self, applied: Lsn) {
        if let Some(proof) = self.next.take_if(|proof| proof.commit <= applied) {
            self.current_at = self.current_at.max(Some(proof.time));
        }
    }
}

impl Freshness {
    /// Notes that `commit` covers all writes that were acknowledged before `time`.
    pub(super) fn learn(&self, time: Duration, commit: Lsn, applied: Lsn) {
        let mut proofs = self.0.lock();
        proofs.advance(applied);
        // Keep an older LSN that is not applied yet. While writes arrive all the time, the newest one never is.
        proofs.next.get_or_insert(PendingProof { time, commit });
    }

    /// Returns the latest time before which no acknowledged write is missing.
    pub(super) fn current_at(&self, applied: Lsn) -> Option<Duration> {
        let mut proofs = self.0.lock();
        proofs.advance(applied);
        proofs.current_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_as_fresh_as_the_last_commit_that_was_applied() {
        let at = Duration::from_millis;
        let f = Freshness::default();
        assert_eq!(f.current_at(Lsn(100)), None, "nothing is proved before the primary answers");
        f.learn(at(10), Lsn(5), Lsn(4));
        assert_eq!(f.current_at(Lsn(4)), None);
        f.learn(at(20), Lsn(9), Lsn(4));
        assert_eq!(f.current_at(Lsn(5)), Some(at(10)), "a later commit must not delay the proof");
        f.learn(at(30), Lsn(9), Lsn(5));
        assert_eq!(f.current_at(Lsn(8)), Some(at(10)));
        assert_eq!(f.current_at(Lsn(9)), Some(at(30)));
    }
}
