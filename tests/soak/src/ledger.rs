//! What was sent, what was answered, and what Mainstay has announced that it may lose.

use std::collections::BTreeSet;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// What a write does to each of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Put(String),
    Delete,
    /// Adds 1.
    Increment,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unknown,
    Refused,
    Acked { at: Instant, level: String, epoch: u64 },
}

impl Outcome {
    pub(crate) fn acked(level: &str, epoch: u64) -> Self {
        Self::Acked { at: Instant::now(), level: level.to_owned(), epoch }
    }

    pub(crate) fn has_level(&self, wanted: &str) -> bool {
        matches!(self, Self::Acked { level, .. } if level == wanted)
    }

    /// Whether it was acknowledged as safe from a failover.
    pub(crate) fn is_committed(&self) -> bool {
        matches!(self, Self::Acked { .. }) && !self.has_level("local")
    }
}

/// An atomic write. A key gets its next write only after the last one was acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) cluster: usize,
    pub(crate) keys: Vec<String>,
    pub(crate) change: Change,
    pub(crate) sent: Instant,
    pub(crate) outcome: Outcome,
    /// The linked clusters in which it was read, and when.
    pub(crate) seen: Vec<(usize, Instant)>,
}

/// An operation on a register, whose values are all different. 0 means that the key does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Read(u64),
    Write(u64),
    Swap { from: u64, to: u64 },
}

/// A [`RegisterOp`] that has or may have happened.
#[derive(Clone, Debug)]
pub(crate) struct RegisterCall {
    pub(crate) cluster: usize,
    pub(crate) key: String,
    pub(crate) access: RegisterOp,
    pub(crate) sent: Instant,
    /// `None` if the outcome is unknown.
    pub(crate) answered: Option<Instant>,
}

/// A time in which a client was sure to have the lock of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockInterval {
    pub(crate) cluster: usize,
    pub(crate) from: Instant,
    pub(crate) to: Instant,
}

/// A cluster may lose what it had up to some moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AllowedLoss {
    pub(crate) cluster: usize,
    /// `None` while the moment has not come.
    pub(crate) until: Option<Instant>,
    /// Whether it must still keep the writes that were acknowledged as archived.
    pub(crate) keeps_archived: bool,
    /// It must still keep the writes that were committed before this moment.
    pub(crate) saved_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct LedgerEntries {
    pub(crate) attempts: Vec<Attempt>,
    pub(crate) visits: Vec<RegisterCall>,
    pub(crate) holds: Vec<LockInterval>,
    pub(crate) excuses: Vec<AllowedLoss>,
    /// Clusters with an epoch whose primary has said that it handed over all writes.
    pub(crate) handed_over: Vec<(usize, u64)>,
    /// Whether a machine had a wrong clock.
    pub(crate) had_wrong_clock: bool,
    /// Whether the time of a cluster may have jumped.
    pub(crate) time_may_jump: bool,
    /// Reads that have seen half of a batch, with their cluster.
    pub(crate) torn: Vec<(usize, String)>,
    /// The attempts that the cache of their cluster has lacked, although it claimed to be newer.
    pub(crate) uncached: BTreeSet<usize>,
    /// The story says that nothing may be lost.
    pub(crate) is_strict: bool,
}

/// The record of one story, for all of its clusters.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<LedgerEntries>);

impl Ledger {
    pub(crate) fn entries(&self) -> MutexGuard<'_, LedgerEntries> {
        self.0.lock()
    }

    /// Records a write before it is sent. Returns its number.
    pub(crate) fn send(&self, cluster: usize, keys: Vec<String>, change: Change) -> usize {
        let attempts = &mut self.entries().attempts;
        attempts.push(Attempt {
            cluster,
            keys,
            change,
            sent: Instant::now(),
            outcome: Outcome::Unknown,
            seen: Vec::new(),
        });
        attempts.len() - 1
    }

    pub(crate) fn answer(&self, number: usize, outcome: Outcome) {
        self.entries().attempts[number].outcome = outcome;
    }

    /// Lets a cluster lose what it had at some moment.
    pub(crate) fn excuse(&self, cluster: usize, at: Instant, keeps_archived: bool) {
        self.entries().excuses.push(AllowedLoss { cluster, until: Some(at), keeps_archived, saved_at: None });
    }

    /// Lets a cluster lose what it has got between a snapshot or a mark, and its return there.
    pub(crate) fn excuse_since(&self, cluster: usize, saved_at: Option<Instant>, at: Instant) {
        self.entries().excuses.push(AllowedLoss { cluster, until: Some(at), keeps_archived: false, saved_at });
    }

    /// Lets a cluster lose everything until [`Ledger::close_excuses`]. A primary that was given up may still take writes.
    pub(crate) fn open_excuse(&self, cluster: usize) {
        self.entries().excuses.push(AllowedLoss { cluster, until: None, keeps_archived: false, saved_at: None });
    }

    pub(crate) fn close_excuses(&self, cluster: usize) {
        for allowed_loss in self.entries().excuses.iter_mut().filter(|allowed_loss| allowed_loss.cluster == cluster) {
            allowed_loss.until.get_or_insert_with(Instant::now);
        }
    }
}

impl LedgerEntries {
    fn excuses_at(&self, cluster: usize, at: Instant) -> impl Iterator<Item = &AllowedLoss> {
        let applies = move |e: &&AllowedLoss| e.cluster == cluster && e.until.is_none_or(|until| at <= until);
        self.excuses.iter().filter(applies).filter(|_| !self.is_strict)
    }

    /// Whether a cluster may have lost something that it got at this moment.
    pub(crate) fn is_excused(&self, cluster: usize, at: Instant) -> bool {
        self.excuses_at(cluster, at).next().is_some()
    }

    /// Whether a cluster must have this write, by what was known before `now`.
    pub(crate) fn is_binding(&self, attempt: &Attempt, cluster: usize, now: Instant) -> bool {
        let is_promised = matches!(attempt.outcome, Outcome::Acked { at, epoch, .. } if at <= now
            && (attempt.outcome.is_committed() || self.is_strict || self.handed_over.contains(&(cluster, epoch))));
        let keeps = |allowed_loss: &AllowedLoss| {
            let is_saved = matches!(attempt.outcome, Outcome::Acked { at, .. } if Some(at) < allowed_loss.saved_at);
            is_saved && attempt.outcome.is_committed()
                || allowed_loss.keeps_archived && attempt.outcome.has_level("archived")
        };
        let is_own = attempt.cluster == cluster && is_promised && self.excuses_at(cluster, attempt.sent).all(keeps);
        is_own || attempt.seen.iter().any(|(by, at)| *by == cluster && *at <= now && !self.is_excused(cluster, *at))
    }
}
