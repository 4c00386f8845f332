//! Bugs that the simulation plants in the driver, to show that it finds them. Outside this crate's tests, they cost nothing.

/// A rule of the driver to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// A replica acknowledges records before it has synced them \[I3\].
    AckBeforeSync,
    /// The primary takes an acknowledgement for its whole log, and so commits beyond the last record of the replica.
    CommitBeyondReplica,
    /// A replica commits all that it has received \[I2\].
    CommitAllReceived,
    /// A replica goes on following its primary after it has voted for another one \[I5\].
    FollowAfterVote,
    /// A node votes before it has synced its log (R1).
    VoteBeforeSync,
    /// The primary relies on read leases that have ended (R22).
    EndlessReadLease,
    /// Votes and configurations stay in memory (R1, R7).
    SkipPromiseFile,
    /// The tables of a transfer are not synced.
    SkipTableSync,
    /// A replica stays on its timeline although it follows a primary with a new one.
    KeepTimeline,
}

#[cfg(test)]
impl Bug {
    pub(super) const ALL: [Self; 9] = [
        Self::AckBeforeSync,
        Self::CommitBeyondReplica,
        Self::CommitAllReceived,
        Self::FollowAfterVote,
        Self::VoteBeforeSync,
        Self::EndlessReadLease,
        Self::SkipPromiseFile,
        Self::SkipTableSync,
        Self::KeepTimeline,
    ];
}

#[cfg(test)]
thread_local! {
    pub(super) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(super) fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(super) const fn planted(_: Bug) -> bool {
    false
}
