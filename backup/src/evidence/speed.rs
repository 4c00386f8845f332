//! Predicts the time of a restore from what it has to fetch, and from the speed of a sample.
//!
//! This is the only formula for it. A dry run and a primary differ only in the sample that they take.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::catalog::base::BaseInfo;
use crate::catalog::log_listing::SECTIONS_MAX;
use crate::repository::in_flight::REQUESTS_MAX;
use crate::repository::listing::LIST_PAGE;

/// Size of the tables, and of the log objects, at which a sample is large enough.
pub(crate) const SAMPLE_BYTES: u64 = 64 << 20;
/// Maximum number of log objects in a sample.
pub(crate) const SAMPLE_OBJECTS: usize = 1_000;
/// Tables, or a log, of this size are restored within milliseconds. The first base backup of a new cluster may have no tables.
const BYTES_NEGLIGIBLE: u64 = 64 << 10;
/// Most of the time of a small sample is overhead, so it says nothing about more than this many times as much.
const SCALE_MAX: u64 = 10;
/// Number of requests that a restore sends one after the other, whatever its size.
const ROUND_TRIPS: u32 = 16;
/// A table needs two requests, and half as many tables are in progress as log objects.
const REQUESTS_PER_TABLE: u64 = 4;

/// What a restore has to fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreSize {
    /// Size of the base backup in bytes.
    pub base_bytes: u64,
    /// Number of tables in the base backup.
    pub tables: u64,
    /// Stored size of the log after the base backup, in bytes.
    pub log_bytes: u64,
    /// Number of log objects after the base backup.
    pub objects: u64,
}

impl RestoreSize {
    /// Returns the size of a base backup without any log.
    #[must_use]
    pub const fn of_base(base: &BaseInfo) -> Self {
        Self { base_bytes: base.bytes, tables: base.tables, log_bytes: 0, objects: 0 }
    }

    /// Returns the size with more log.
    #[must_use]
    pub const fn with_log(self, bytes: u64, objects: u64) -> Self {
        Self { log_bytes: self.log_bytes.saturating_add(bytes), objects: self.objects.saturating_add(objects), ..self }
    }
}

/// How fast a small part of a backup was restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpeed {
    /// Size of the tables in bytes.
    pub table_bytes: u64,
    /// Time to download the tables.
    pub tables: Duration,
    /// Stored size of the log in bytes.
    pub log_bytes: u64,
    /// Time to download and replay the log.
    pub log: Duration,
    /// Number of log objects.
    pub objects: u64,
    /// Time of a request that transfers nothing.
    pub latency: Duration,
}

/// The predicted time of a restore on one machine, in the order of its steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreTime {
    /// The requests that any restore needs, whatever its size.
    pub planning: Duration,
    /// The download of the base backup.
    pub download: Duration,
    /// The download and the replay of the log.
    pub replay: Duration,
}

impl RestoreTime {
    /// The time of all steps.
    #[must_use]
    pub const fn total(self) -> Duration {
        self.planning.saturating_add(self.download).saturating_add(self.replay)
    }
}

impl RestoreSpeed {
    /// Returns the time of a restore at this speed, however small the sample was.
    #[must_use]
    pub fn extrapolate(&self, size: RestoreSize) -> RestoreTime {
        // A sample waits for its first responses as long as a whole restore does, so that time does not scale.
        let of_bytes = |time: Duration, done: u64, all: u64| match all {
            ..=BYTES_NEGLIGIBLE => Duration::ZERO,
            _ => times(time.saturating_sub(self.latency), all as f64 / done.max(1) as f64),
        };
        let of_requests = |requests: u64, at_once: u64| times(self.latency, requests as f64 / at_once as f64);
        // Large objects take as long as their bytes, and small ones as long as their requests.
        let download = of_bytes(self.tables, self.table_bytes, size.base_bytes)
            .max(of_requests(size.tables.saturating_mul(REQUESTS_PER_TABLE), REQUESTS_MAX as u64));
        let replay =
            of_bytes(self.log, self.log_bytes, size.log_bytes).max(of_requests(size.objects, REQUESTS_MAX as u64));
        let listing = of_requests(size.objects, LIST_PAGE as u64 * SECTIONS_MAX);
        RestoreTime {
            planning: self.latency.saturating_mul(ROUND_TRIPS),
            download,
            replay: replay.saturating_add(listing),
        }
    }

    /// Predicts the time of a restore. Returns `None` if the base backup or the log is far beyond its sample.
    #[must_use]
    pub fn predict(&self, size: RestoreSize) -> Option<RestoreTime> {
        let covers = |done: u64, all: u64| all <= BYTES_NEGLIGIBLE || done >= SAMPLE_BYTES || all / SCALE_MAX <= done;
        // A quiet cluster has small objects. Their number makes a sample large enough, as long as the objects stay small.
        let is_typical = self.objects >= SAMPLE_OBJECTS as u64
            && size.log_bytes / size.objects.max(1) <= (self.log_bytes / self.objects).saturating_mul(3);
        let covers_log = is_typical || covers(self.log_bytes, size.log_bytes);
        (covers(self.table_bytes, size.base_bytes) && covers_log).then(|| self.extrapolate(size))
    }

    /// Whether a new sample is needed before there is no prediction any more.
    #[must_use]
    pub fn is_outgrown(&self, size: RestoreSize) -> bool {
        self.predict(RestoreSize { log_bytes: size.log_bytes.saturating_mul(2), ..size }).is_none()
    }
}

/// Multiplies a time, and saturates.
pub(super) fn times(time: Duration, factor: f64) -> Duration {
    Duration::try_from_secs_f64(time.as_secs_f64() * factor).unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(base_bytes: u64, log_bytes: u64, objects: u64) -> RestoreSize {
        RestoreSize { base_bytes, tables: 0, log_bytes, objects }
    }

    fn seconds(speed: RestoreSpeed, size: RestoreSize) -> Option<(u64, u64)> {
        speed.predict(size).map(|time| (time.download.as_secs(), time.replay.as_secs()))
    }

    #[test]
    fn a_small_sample_predicts_little() {
        let s = Duration::from_secs;
        let speed = RestoreSpeed {
            table_bytes: 64 * MIB,
            tables: s(2),
            log_bytes: MIB,
            log: s(1),
            objects: 1,
            ..RestoreSpeed::default()
        };
        assert_eq!(seconds(speed, size(64 << 30, 1000, 1)), Some((2048, 0)));
        assert_eq!(seconds(speed, size(0, 10 * MIB, 3)), Some((0, 10)));
        assert_eq!(speed.predict(size(0, 12 * MIB, 3)), None);
        assert_eq!([4, 6].map(|n| speed.is_outgrown(size(0, n * MIB, 3))), [false, true]);
        assert_eq!(seconds(RestoreSpeed { log_bytes: 64 * MIB, ..speed }, size(0, 64 << 30, 3)), Some((0, 1024)));
        assert_eq!(RestoreSpeed { table_bytes: 8 * MIB, ..speed }.predict(size(1 << 30, 0, 0)), None);
        assert_eq!(seconds(RestoreSpeed::default(), size(64 << 10, 64 << 10, 100)), Some((0, 0)));
        assert_eq!(RestoreSpeed::default().predict(size(0, MIB, 1)), None);
    }

    #[test]
    fn the_latency_counts_for_each_object_and_once_for_the_start() {
        let ms = Duration::from_millis;
        // The cluster writes one record a second.
        let quiet = RestoreSpeed {
            log_bytes: 300_000,
            objects: 1000,
            log: ms(280),
            latency: ms(30),
            ..RestoreSpeed::default()
        };
        assert_eq!(quiet.predict(RestoreSize::default()).map(RestoreTime::total), Some(ms(480)));
        assert_eq!(seconds(quiet, RestoreSize { tables: 21_600, ..RestoreSize::default() }), Some((20, 0)));
        assert_eq!(seconds(quiet, size(0, 300 * 86_400, 86_400)), Some((0, 21)));
        assert_eq!(seconds(quiet, size(0, 12 * MIB, 1010)), None, "an import");
        // All objects of a small sample arrive together, but those of a day do not.
        let short = RestoreSpeed { log_bytes: 3 * MIB, objects: 100, log: ms(31), ..quiet };
        assert_eq!(seconds(short, size(0, 30 * MIB, 86_400)), Some((0, 20)));
    }
}
