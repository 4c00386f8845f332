//! The types that identify a position in the log: `Lsn`, `Epoch`, `CommitTs`, `Chain` and `TimelineId`.

use std::fmt;

/// Log sequence number of a record. LSNs are consecutive within a timeline. The first record has LSN 1, so
/// [`Lsn::ZERO`] means "before everything". The LSN of a write is also the *version* of its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The position before the first record.
    pub const ZERO: Lsn = Lsn(0);
    /// Above every LSN. As a read position it means "newest".
    pub const MAX: Lsn = Lsn(u64::MAX);

    /// The next LSN.
    #[must_use]
    pub const fn next(self) -> Lsn {
        Lsn(self.0.saturating_add(1))
    }

    /// The previous LSN; `ZERO` stays `ZERO`.
    #[must_use]
    pub const fn prev(self) -> Lsn {
        Lsn(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The term of one primary. Strictly increasing, so that nodes can reject an older primary \[I5\].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch after this one.
    #[must_use]
    pub const fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Commit timestamp of a record, in microseconds since the Unix epoch (UTC). Strictly increasing within a timeline:
/// the primary uses `max(previous + 1, clock of the cluster)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommitTs(pub u64);

impl fmt::Display for CommitTs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}us", self.0)
    }
}

/// The LSN of a record with its commit timestamp. Both grow together, so the order is that of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimedLsn {
    pub(crate) lsn: Lsn,
    pub(crate) ts: CommitTs,
}

/// The first record of an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochStart {
    /// The epoch that the record begins.
    pub epoch: Epoch,
    /// The LSN of the record.
    pub lsn: Lsn,
    /// The commit timestamp of the record.
    pub ts: CommitTs,
}

/// Where an epoch starts in a log. Nodes compare their histories by a list of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStartLsn {
    /// The epoch.
    pub epoch: Epoch,
    /// The LSN of its first record.
    pub lsn: Lsn,
}

impl From<EpochStart> for EpochStartLsn {
    fn from(start: EpochStart) -> Self {
        Self { epoch: start.epoch, lsn: start.lsn }
    }
}

/// The oldest record at which the data can still be read. Flushes and merges drop the versions that only older reads could see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryFloor {
    /// Reads at a lower LSN are rejected.
    pub lsn: Lsn,
    /// Commit timestamp of that record. A value that has expired by this time may be dropped.
    pub ts: CommitTs,
}

impl HistoryFloor {
    /// Returns the floor at which `record` is the oldest readable one.
    pub(crate) const fn at(record: TimedLsn) -> Self {
        Self { lsn: record.lsn, ts: record.ts }
    }

    /// Returns the oldest readable record.
    pub(crate) const fn record(self) -> TimedLsn {
        TimedLsn { lsn: self.lsn, ts: self.ts }
    }
}

/// Hash over all records up to and including one: `chain = H(previous chain, record hash)`. Two logs with the same
/// `(epoch, lsn, chain)` are identical up to there \[I4\].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain(pub [u8; 16]);

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

impl fmt::Debug for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chain({self})")
    }
}

/// Random ID of a timeline, a line of history. A restore or a forced failover that loses records starts a new one; an
/// ordinary failover only starts an [`Epoch`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimelineId(pub u64);

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Random ID of a cluster. Nodes, data directories and repositories of different clusters reject each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A position in the log, with a hash of everything before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Epoch of the record at `lsn`.
    pub epoch: Epoch,
    /// LSN of the record.
    pub lsn: Lsn,
    /// Chain hash up to and including the record.
    pub chain: Chain,
    /// Commit timestamp of the record.
    pub ts: CommitTs,
}

impl Position {
    pub(crate) const fn timed_lsn(self) -> TimedLsn {
        TimedLsn { lsn: self.lsn, ts: self.ts }
    }
}
