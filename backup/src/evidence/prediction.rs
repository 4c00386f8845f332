//! Predicts the time from the start of a restore until the whole cluster commits a write. That is what the RTO is compared with.
//!
//! It follows the runbook for the loss of all nodes: one machine restores, then all nodes start, and the empty ones get their data.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::speed::{RestoreSize, RestoreSpeed, RestoreTime, times};

/// The rate of a transfer in bytes per second, until one has been measured. A network of 1 Gbit/s reaches it.
const ASSUMED_RATE: u64 = 100 << 20;
/// The time in which a single node starts and commits, as `benches/all-nodes-lost.sh` measures it.
const START_ALONE: Duration = Duration::from_millis(100);
/// The same for several nodes. They hold an election, and the empty ones restart once.
const START_TOGETHER: Duration = Duration::from_millis(800);
/// Number of requests to the repository that a restored node, and then an empty one, send one after the other before the first commit.
const START_ROUND_TRIPS: u32 = 16;

/// Where the rate of a transfer comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RateSource {
    /// The primary has not transferred much data yet.
    #[default]
    Assumed,
    /// The last large transfer of the primary has had this rate.
    Measured,
    /// `replication.copy_rate` allows no more.
    Limit,
}

/// How fast a primary sends its data to other nodes, to all of them together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRate {
    /// The rate in bytes per second.
    pub bytes_per_second: u64,
    /// Where the rate comes from.
    pub source: RateSource,
}

impl TransferRate {
    /// Returns the measured rate or else the assumed one, unless the limit is lower.
    #[must_use]
    pub fn new(measured: Option<u64>, limit: Option<u64>) -> Self {
        let bytes_per_second = measured.unwrap_or(ASSUMED_RATE);
        match limit {
            Some(limit) if limit < bytes_per_second => Self { bytes_per_second: limit, source: RateSource::Limit },
            _ if measured.is_some() => Self { bytes_per_second, source: RateSource::Measured },
            _ => Self { bytes_per_second, source: RateSource::Assumed },
        }
    }

    /// Returns the time that a transfer takes.
    #[must_use]
    pub fn time(self, bytes: u64) -> Duration {
        times(Duration::from_secs(1), bytes as f64 / self.bytes_per_second.max(1) as f64)
    }
}

/// What decides how long the other nodes of a cluster delay its first write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterLayout {
    /// Number of nodes that vote, including witnesses.
    pub nodes: u64,
    /// Number of voters with data that start empty.
    pub empty_nodes: u64,
    /// How many of the empty nodes cannot read the repository.
    pub without_repository: u64,
    /// How fast the restored node sends its data.
    pub rate: TransferRate,
}

/// A single node.
impl Default for ClusterLayout {
    fn default() -> Self {
        Self { nodes: 1, empty_nodes: 0, without_repository: 0, rate: TransferRate::new(None, None) }
    }
}

/// The predicted recovery of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryPrediction {
    /// The cluster that it is about.
    pub layout: ClusterLayout,
    restore: RestoreTime,
    start: Duration,
    /// How much of the base backup, and of the data from the log, all transfers send before the first commit.
    sent_base_bytes: u64,
    sent_log_bytes: u64,
}

impl ClusterLayout {
    /// Predicts the recovery from backups of this size. Returns `None` if they are far beyond the sample of `speed`.
    #[must_use]
    pub fn predict(self, speed: &RestoreSpeed, size: RestoreSize) -> Option<RecoveryPrediction> {
        // With the restored node, these are a majority of the voters with data.
        let needed = self.empty_nodes.div_ceil(2);
        let has_enough_readers = self.empty_nodes.saturating_sub(self.without_repository) >= needed;
        // The first commit needs only a majority. So it waits for no full transfer if enough nodes can read the repository.
        let full_transfers = if has_enough_readers { 0 } else { self.without_repository };
        let (start, round_trips) =
            if self.nodes > 1 { (START_TOGETHER, START_ROUND_TRIPS * 2) } else { (START_ALONE, START_ROUND_TRIPS) };
        Some(RecoveryPrediction {
            layout: self,
            restore: speed.predict(size)?,
            start: start.saturating_add(speed.latency.saturating_mul(round_trips)),
            sent_base_bytes: size.base_bytes.saturating_mul(full_transfers),
            // The replay has written tables that the repository lacks.
            sent_log_bytes: size.log_bytes.saturating_mul(self.empty_nodes),
        })
    }
}

impl RecoveryPrediction {
    /// How many bytes the restored node sends to the others before the first commit.
    #[must_use]
    pub const fn transfer_bytes(&self) -> u64 {
        self.sent_base_bytes.saturating_add(self.sent_log_bytes)
    }

    /// The part of the time that a new base backup would save.
    #[must_use]
    pub fn of_log(&self) -> Duration {
        self.restore.replay.saturating_add(self.layout.rate.time(self.sent_log_bytes))
    }

    /// The part of the time that remains with a new base backup.
    #[must_use]
    pub fn of_base(&self) -> Duration {
        self.with_base(self.restore.download.saturating_add(self.layout.rate.time(self.sent_base_bytes)))
    }

    /// The time until the first write in milliseconds.
    #[must_use]
    pub fn ms(&self) -> u64 {
        millis(self.of_base().saturating_add(self.of_log()))
    }

    /// The time until the first write with `restore --instant`, in milliseconds.
    #[must_use]
    pub fn instant_ms(&self) -> u64 {
        // The restored node can send a table only when it has downloaded it, but it does both at once.
        let base = match self.sent_base_bytes {
            0 => Duration::ZERO,
            bytes => self.restore.download.max(self.layout.rate.time(bytes)),
        };
        millis(self.with_base(base).saturating_add(self.of_log()))
    }

    const fn with_base(&self, base: Duration) -> Duration {
        self.restore.planning.saturating_add(base).saturating_add(self.start)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_cluster_waits_for_the_transfers_that_its_first_commit_needs() {
        // The download takes 10 s, and the replay 2 s. One transfer of the base backup takes 100 s, and one of the log 10 s.
        let second = Duration::from_secs(1);
        let speed = RestoreSpeed {
            table_bytes: 1000 * MIB,
            tables: second,
            log_bytes: 500 * MIB,
            log: second,
            ..RestoreSpeed::default()
        };
        let size = RestoreSize { base_bytes: 10_000 * MIB, log_bytes: 1000 * MIB, ..RestoreSize::default() };
        for (nodes, empty_nodes, without_repository, seconds, instant_seconds) in [
            (1, 0, 0, 12, 2),
            (3, 2, 0, 32, 22),
            (3, 2, 1, 32, 22),
            (3, 2, 2, 232, 222),
            (3, 1, 0, 22, 12),
            (3, 1, 1, 122, 112),
            (5, 4, 2, 52, 42),
            (5, 4, 3, 352, 342),
        ] {
            let layout = ClusterLayout { nodes, empty_nodes, without_repository, ..ClusterLayout::default() };
            let predicted = layout.predict(&speed, size).unwrap();
            assert_eq!(
                [predicted.ms() / 1000, predicted.instant_ms() / 1000],
                [seconds, instant_seconds],
                "{layout:?}"
            );
        }
    }

    #[test]
    fn the_limit_caps_a_measured_or_assumed_rate() {
        for (measured, limit, bytes_per_second, source) in [
            (None, None, ASSUMED_RATE, RateSource::Assumed),
            (None, Some(2 * ASSUMED_RATE), ASSUMED_RATE, RateSource::Assumed),
            (None, Some(MIB), MIB, RateSource::Limit),
            (Some(9 * MIB), None, 9 * MIB, RateSource::Measured),
            (Some(9 * MIB), Some(10 * MIB), 9 * MIB, RateSource::Measured),
            (Some(9 * MIB), Some(MIB), MIB, RateSource::Limit),
        ] {
            assert_eq!(TransferRate::new(measured, limit), TransferRate { bytes_per_second, source });
        }
    }
}
