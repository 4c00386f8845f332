//! Measures how far flush and compaction are behind, to slow down writers accordingly.
//!
//! The measures depend on sizes that change little when a merge starts or ends, so that the speed of writers changes
//! gradually.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::compaction::layout::{LevelTargets, TableSummary, flushes};
use super::manifest::LEVELS;
use super::version::TreeVersion;
use super::{Tree, lock};
use crate::limits::Options;

/// Writers are slowed down when level 0 has this many times the number of flushes that triggers a compaction.
const LEVEL0_FROM: f64 = 2.0;
/// When level 0 has this many times the flushes that trigger a compaction, writers are only as fast as compaction.
const LEVEL0_FULL: f64 = 5.0;
/// Writers are slowed down when deeper levels exceed their target sizes by this many times a full level 0.
const DEBT_FROM: f64 = 6.0;
const DEBT_FULL: f64 = 20.0;
/// Upper limit of all measures of pressure. At 1, writers are as fast as the background work.
const MAX: f64 = 2.0;
/// Assumed speed of flush and compaction in bytes per second, until it is measured.
const RATE: u64 = 32 << 20;
/// Lower limit of the write rate in bytes per second, so that small writes continue after a failover to a replica with
/// a large backlog.
const WRITE_RATE_MIN: f64 = 65_536.0;
/// Compaction needs attention if it has not caught up this long after a measure has reached 1.
const BEHIND_MAX: Duration = Duration::from_secs(10);

/// Why writers are slowed down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Memtables are waiting to be flushed.
    Flush = 0,
    /// Tables of level 0 are waiting to be merged.
    Level0 = 1,
    /// Deeper levels exceed their target sizes.
    Levels = 2,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Slowdown {
    pub(crate) cause: Cause,
    /// The pressure: greater than 0 and at most 2. At 1, writers should be as fast as the background work.
    pub(crate) by: f64,
    /// Bytes per second that all writers together may write.
    pub(crate) rate: f64,
}

/// How far flush and compaction are behind, as of the newest tree version. `level0` and `levels` are in thousandths.
#[derive(Debug, Default)]
pub(super) struct WritePressure {
    frozen: AtomicU64,
    level0: AtomicU64,
    levels: AtomicU64,
    flush_rate: AtomicU64,
    merge_rate: AtomicU64,
    /// Whether compaction has found nothing that it can do about its backlog.
    is_blocked: AtomicBool,
    /// When `level0` or `levels` reached 1000. It is cleared when both are 0 again.
    behind_since: Mutex<Option<Duration>>,
}

fn part(now: f64, from: f64, full: f64) -> u64 {
    (((now - from) / (full - from)).clamp(0.0, MAX) * 1e3) as u64
}

fn observe(rate: &AtomicU64, bytes: u64, took: Duration) {
    let now = (bytes as f64 / took.as_secs_f64().max(1e-6)) as u64;
    let before = rate.load(Ordering::Relaxed);
    let next = if before == 0 { now } else { before / 4 * 3 + now / 4 };
    rate.store(next.max(1), Ordering::Relaxed);
}

impl WritePressure {
    pub(super) fn measure(&self, version: &TreeVersion, options: &Options, now: Duration) {
        self.frozen.store(version.frozen.len() as u64, Ordering::Relaxed);
        let trigger = options.level0_tables.max(1) as f64;
        let [level0, ..] = &version.levels;
        let level0: Vec<TableSummary> = level0.iter().map(TableSummary::of).collect();
        self.level0.store(part(flushes(&level0).count() as f64 / trigger, LEVEL0_FROM, LEVEL0_FULL), Ordering::Relaxed);
        let sizes: [u64; LEVELS] =
            std::array::from_fn(|n| version.levels.get(n).map_or(0, |t| t.iter().map(|t| t.bytes()).sum()));
        let targets = LevelTargets::of(&sizes, options.level_base_bytes);
        let over = |n: usize| sizes.get(n).map_or(0, |s| s.saturating_sub(targets.level(n)));
        let debt: u64 = (1..LEVELS - 1).map(over).sum();
        let full = trigger * options.memtable_bytes as f64;
        self.levels.store(part(debt as f64 / full, DEBT_FROM, DEBT_FULL), Ordering::Relaxed);
        let mut since = lock(&self.behind_since);
        match self.backlog() {
            0 => *since = None,
            1000.. => *since = since.or(Some(now)),
            _ => {}
        }
    }

    fn backlog(&self) -> u64 {
        self.level0.load(Ordering::Relaxed).max(self.levels.load(Ordering::Relaxed))
    }

    /// Notes whether the last step of compaction has done or left any work.
    pub(super) fn set_compacting(&self, is_compacting: bool) {
        self.is_blocked.store(!is_compacting && self.backlog() > 0, Ordering::Relaxed);
    }

    pub(super) fn flushed(&self, bytes: u64, took: Duration) {
        observe(&self.flush_rate, bytes, took);
    }

    /// Measures the speed of compactions that merged `bytes` of level 0.
    pub(super) fn merged(&self, bytes: u64, took: Duration) {
        observe(&self.merge_rate, bytes, took);
    }
}

impl Tree {
    pub(crate) fn slow(&self) -> Option<Slowdown> {
        let p = &self.pressure;
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let rate = |n: &AtomicU64| if load(n) == 0 { RATE } else { load(n) };
        // While only one memtable is being flushed, there is no reason to slow down.
        let frozen = load(&p.frozen);
        let flush = if frozen >= 2 { self.flush_pressure(frozen) } else { 0 };
        let mut level0 = load(&p.level0);
        let mut levels = load(&p.levels);
        if level0.max(levels) > 0 && self.cannot_merge() {
            // Waiting would not help.
            level0 = 0;
            levels = 0;
        }
        let (by, cause) = [(flush, Cause::Flush), (level0, Cause::Level0), (levels, Cause::Levels)]
            .into_iter()
            .max_by_key(|(by, _)| *by)
            .filter(|(by, _)| *by > 0)?;
        let rate = if cause == Cause::Flush { rate(&p.flush_rate) } else { rate(&p.merge_rate) };
        let by = by as f64 / 1e3;
        // The measured speed can be far too high, because it leaves out the merges of deeper levels. This bounds level 0 anyway.
        let brake = (MAX - level0 as f64 / 1e3).min(1.0);
        Some(Slowdown { cause, by, rate: (rate as f64 * brake / (by * by)).max(WRITE_RATE_MIN) })
    }

    fn cannot_merge(&self) -> bool {
        self.pressure.is_blocked.load(Ordering::Relaxed) || self.merge_file.waits()
    }

    /// Describes a backlog of compaction that has lasted, for an operator.
    #[must_use]
    pub fn compaction_trouble(&self) -> Option<String> {
        let since = (*lock(&self.pressure.behind_since))?;
        let tables = self.published.with(|version| version.levels[0].len());
        let effect = match self.cannot_merge() {
            true => "cannot merge its backlog, so reads get slower",
            false => "cannot keep up with the writes, so reads get slower and a primary holds back writes",
        };
        (self.env.clock.monotonic().saturating_sub(since) >= BEHIND_MAX)
            .then(|| format!("compaction {effect} (tables in level 0: {tables})"))
    }

    /// Returns 0 if half of the possible memtables are full, and 1000 if all are.
    fn flush_pressure(&self, frozen: u64) -> u64 {
        let active = self.published.with(|v| v.active.bytes()) as f64 / self.options.memtable_bytes.max(1) as f64;
        let all = (self.options.frozen_memtables_max + 1) as f64;
        part((frozen as f64 + active.min(1.0)) / all, 0.5, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measure_is_zero_below_its_range_and_limited_above() {
        assert_eq!([1.0, 2.0, 3.5, 5.0, 99.0].map(|n| part(n, 2.0, 5.0)), [0, 0, 500, 1000, 2000]);
    }

    #[test]
    fn speeds_are_averaged() {
        let p = WritePressure::default();
        p.flushed(100, Duration::from_secs(1));
        assert_eq!(p.flush_rate.load(Ordering::Relaxed), 100);
        p.flushed(1_000, Duration::from_secs(1));
        assert_eq!(p.flush_rate.load(Ordering::Relaxed), 325);
    }
}
