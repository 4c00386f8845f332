//! Predicts the time of a restore from what it has to fetch, and from the speed of a sample.

use std::time::Duration;

use serde::{Deserialize, Serialize};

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
pub(crate) const ROUND_TRIPS: u32 = 16;

/// What a restore has to fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreSize {
    /// Size of the base backup in bytes.
    pub base_bytes: u64,
    /// Stored size of the log after the base backup, in bytes.
    pub log_bytes: u64,
    /// Number of log objects after the base backup.
    pub objects: u64,
}

impl RestoreSize {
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

impl RestoreSpeed {
    /// Predicts the time to download the base backup, and to replay the log after it. Returns `None` if either is far beyond its sample.
    #[must_use]
    pub fn predict(&self, size: RestoreSize) -> Option<(Duration, Duration)> {
        // A sample waits for its first responses as long as a whole restore does, so that time does not scale.
        let download = scale(self.tables.saturating_sub(self.latency), self.table_bytes, size.base_bytes, false)?;
        // A quiet cluster has small objects. Their number makes a sample large enough, as long as the objects stay small.
        let is_typical = self.objects >= SAMPLE_OBJECTS as u64
            && size.log_bytes / size.objects.max(1) <= (self.log_bytes / self.objects).saturating_mul(3);
        let replay = scale(self.log.saturating_sub(self.latency), self.log_bytes, size.log_bytes, is_typical)?;
        let waiting = |at_once: u64| {
            Duration::try_from_secs_f64(self.latency.as_secs_f64() * size.objects as f64 / at_once as f64).ok()
        };
        let (requests, listing) = (waiting(REQUESTS_MAX as u64)?, waiting(LIST_PAGE as u64 * SECTIONS_MAX)?);
        Some((
            download.saturating_add(self.latency.saturating_mul(ROUND_TRIPS)),
            replay.max(requests).saturating_add(listing),
        ))
    }

    /// Predicts the total time of a restore in milliseconds, never zero. Returns `None` if `predict` does.
    #[must_use]
    pub fn predict_ms(&self, size: RestoreSize) -> Option<u64> {
        let (download, replay) = self.predict(size)?;
        Some(u64::try_from(download.saturating_add(replay).as_millis()).unwrap_or(u64::MAX).max(1))
    }

    /// Whether a new sample is needed before there is no prediction any more.
    #[must_use]
    pub fn is_outgrown(&self, size: RestoreSize) -> bool {
        self.predict(RestoreSize { log_bytes: size.log_bytes.saturating_mul(2), ..size }).is_none()
    }
}

/// Returns the time for `all` bytes, if `done` took `time`.
fn scale(time: Duration, done: u64, all: u64, is_typical: bool) -> Option<Duration> {
    if all <= BYTES_NEGLIGIBLE {
        return Some(Duration::ZERO);
    }
    let is_enough = is_typical || done >= SAMPLE_BYTES || all / SCALE_MAX <= done;
    Duration::try_from_secs_f64(time.as_secs_f64() * is_enough.then(|| all as f64 / done as f64)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(base_bytes: u64, log_bytes: u64, objects: u64) -> RestoreSize {
        RestoreSize { base_bytes, log_bytes, objects }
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
        assert_eq!(speed.predict(size(64 << 30, 1000, 1)), Some((s(2048), s(0))));
        assert_eq!(speed.predict(size(0, 10 * MIB, 3)), Some((s(0), s(10))));
        assert_eq!(speed.predict(size(0, 12 * MIB, 3)), None);
        assert_eq!([4, 6].map(|n| speed.is_outgrown(size(0, n * MIB, 3))), [false, true]);
        assert_eq!(RestoreSpeed { log_bytes: 64 * MIB, ..speed }.predict_ms(size(0, 64 << 30, 3)), Some(1_024_000));
        assert_eq!(RestoreSpeed { table_bytes: 8 * MIB, ..speed }.predict(size(1 << 30, 0, 0)), None);
        assert_eq!(RestoreSpeed::default().predict_ms(size(64 << 10, 64 << 10, 100)), Some(1));
        assert_eq!(RestoreSpeed::default().predict(size(0, MIB, 1)), None);
    }

    #[test]
    fn the_latency_counts_for_each_log_object_and_once_for_the_start() {
        let ms = Duration::from_millis;
        let seconds = |speed: RestoreSpeed, size| speed.predict(size).map(|(_, replay)| replay.as_secs());
        // The cluster writes one record a second.
        let quiet = RestoreSpeed {
            log_bytes: 300_000,
            objects: 1000,
            log: ms(280),
            latency: ms(30),
            ..RestoreSpeed::default()
        };
        assert_eq!(quiet.predict(RestoreSize::default()), Some((ms(480), ms(0))));
        assert_eq!(seconds(quiet, size(0, 300 * 86_400, 86_400)), Some(21));
        assert_eq!(seconds(quiet, size(0, 12 * MIB, 1010)), None, "an import");
        // All objects of a small sample arrive together, but those of a day do not.
        let short = RestoreSpeed { log_bytes: 3 * MIB, objects: 100, log: ms(31), ..quiet };
        assert_eq!(seconds(short, size(0, 30 * MIB, 86_400)), Some(20));
    }
}
