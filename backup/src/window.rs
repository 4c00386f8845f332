//! The range that can be restored and the gaps in it, as errors and plans report them.

use std::fmt;

use mainstay_engine::{CommitTs, Lsn, TimelineId};

/// The records from `first` to `last`, including both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LsnRange {
    /// The first record.
    pub first: Lsn,
    /// The last record.
    pub last: Lsn,
}

/// A range of LSNs that no usable log object contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The timeline of the range.
    pub timeline: TimelineId,
    /// First missing LSN.
    pub first: Lsn,
    /// Last missing LSN.
    pub last: Lsn,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LSN {}-{} of timeline {}", self.first, self.last, self.timeline)
    }
}

/// The LSN of a record with its commit timestamp: the two ways to name the moment that a restore reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatedLsn {
    /// The LSN of the record.
    pub lsn: Lsn,
    /// The commit timestamp of the record.
    pub ts: CommitTs,
}

impl fmt::Display for DatedLsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LSN {} ({})", self.lsn, utc(self.ts))
    }
}

/// The range that can be restored, apart from gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The last record in the oldest base backup, or the first record of the cluster if the archive still has it.
    pub from: DatedLsn,
    /// The end of the archive.
    pub to: DatedLsn,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.from, self.to)
    }
}

/// Formats a commit timestamp in UTC with all its microseconds: `2026-11-23T10:00:00.000000Z`.
pub fn utc(ts: CommitTs) -> String {
    match i64::try_from(ts.0).ok().and_then(|us| jiff::Timestamp::from_microsecond(us).ok()) {
        Some(at) => format!("{at:.6}"),
        None => format!("@{}", ts.0),
    }
}

/// Formats a time in UTC, without its fraction: `2026-11-23T10:00:00Z`.
pub fn utc_seconds(ts: CommitTs) -> String {
    utc(CommitTs(ts.0 - ts.0 % 1_000_000)).replace(".000000Z", "Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_print_as_utc_dates_with_microseconds() {
        assert_eq!(utc(CommitTs(0)), "1970-01-01T00:00:00.000000Z");
        assert_eq!(utc(CommitTs(1_709_210_096_000_007)), "2024-02-29T12:34:56.000007Z");
        assert_eq!(utc(CommitTs(u64::MAX)), format!("@{}", u64::MAX));
    }
}
