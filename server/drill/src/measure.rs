//! Computes recovery times, rates and latencies from samples. All times are from the drill's own
//! clock. Only durations are comparable with other processes.

use serde::Serialize;
use tokio::time::Instant;

/// Number of consecutive successful reads and writes for service to count as sustained.
const STREAK: usize = 10;
/// Minimum rate of sustained service, as a share of the rate before the fault.
const SUSTAINED_SHARE: f64 = 0.9;
/// Time for which the write rate must hold for service to count as sustained.
const SUSTAINED_WINDOW_US: u64 = 1_000_000;
/// Length of one step of the series in the report.
pub(crate) const SERIES_STEP_US: u64 = 250_000;

/// The drill's clock: microseconds since the drill began, monotonic.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn us(self) -> u64 {
        self.us_at(Instant::now())
    }

    pub(super) fn us_at(self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.0).as_micros()).unwrap_or(u64::MAX)
    }
}

/// The kind of call that a sample describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SampleKind {
    Read,
    Write,
    /// A write that was skipped, because too many were in flight.
    Shed,
}

/// The times and the result of one call, as its client saw them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallSample {
    pub kind: SampleKind,
    /// When the call was due. Latency is measured from here.
    pub intended_us: u64,
    pub sent_us: u64,
    pub done_us: u64,
    /// The part of the time that the call waited for the ledger.
    pub ledger_us: u64,
    /// Epoch of a successful write, or 0 for a successful read; `None` if the call failed.
    pub epoch: Option<u64>,
}

impl CallSample {
    const fn ok(&self) -> bool {
        self.epoch.is_some()
    }
}

/// Returns the acknowledged writes per second between two times.
pub fn rate(samples: &[CallSample], from_us: u64, to_us: u64) -> f64 {
    let acked =
        samples.iter().filter(|s| s.kind == SampleKind::Write && s.ok() && (from_us..to_us).contains(&s.done_us));
    acked.count() as f64 / (to_us.saturating_sub(from_us).max(1) as f64 / 1e6)
}

/// Returns the end of the first successful call that was sent after `since_us`.
pub(super) fn first(samples: &[CallSample], kind: SampleKind, since_us: u64) -> Option<u64> {
    samples.iter().filter(|s| s.kind == kind && s.ok() && s.sent_us >= since_us).map(|s| s.done_us).min()
}

/// Returns the end of the first write acknowledged in an epoch after `epoch`.
pub(super) fn first_write_of_epoch_after(samples: &[CallSample], epoch: u64) -> Option<u64> {
    samples
        .iter()
        .filter(|s| s.kind == SampleKind::Write && s.epoch.is_some_and(|e| e > epoch))
        .map(|s| s.done_us)
        .min()
}

/// Returns the end of the first write that shows a recovery. The arguments are those of [`sustained`].
pub(super) fn first_write(samples: &[CallSample], since_us: u64, old_epoch: u64) -> Option<u64> {
    match old_epoch {
        0 => first(samples, SampleKind::Write, since_us),
        _ => first_write_of_epoch_after(samples, old_epoch),
    }
}

/// Returns the end of the first call that failed after `since_us`.
pub(super) fn first_failure(samples: &[CallSample], since_us: u64) -> Option<u64> {
    samples.iter().filter(|s| !s.ok() && s.done_us >= since_us).map(|s| s.done_us).min()
}

/// Returns when service was back to stay. By then, ten writes and ten reads in a row had succeeded.
/// The write rate was at least 90 % of `baseline` for a second from the first of these writes,
/// without a failed call.
///
/// Writes count from the first one in an epoch after `old_epoch`, because a primary that is being replaced may still acknowledge
/// some. That epoch is 0 if the primary stays.
pub fn sustained(samples: &[CallSample], since_us: u64, old_epoch: u64, baseline: f64) -> Option<u64> {
    let of = |kind| {
        let mut s: Vec<&CallSample> = samples.iter().filter(|s| s.kind == kind && s.sent_us >= since_us).collect();
        s.sort_by_key(|s| s.done_us);
        s
    };
    let writes = of(SampleKind::Write);
    let reads = of(SampleKind::Read);
    let first_write_us = first_write(samples, since_us, old_epoch)?;
    let mut from = since_us;
    loop {
        let Streak { first_us: write_first, last_us: write_tenth } =
            consecutive_successes(&writes, from.max(first_write_us))?;
        let read_tenth = consecutive_successes(&reads, from)?.last_us;
        let end = write_first + SUSTAINED_WINDOW_US;
        if writes.last().is_none_or(|s| s.done_us < end) {
            return None;
        }
        let failed = writes.iter().chain(&reads).find(|s| !s.ok() && (write_first..end).contains(&s.done_us));
        if failed.is_none() && rate(samples, write_first, end) >= SUSTAINED_SHARE * baseline {
            return Some(write_tenth.max(read_tenth));
        }
        from = failed.map_or(write_first, |f| f.done_us) + 1;
    }
}

/// Returns the outage of a run in seconds, which is the figure that the RTO limits. It is the longest recovery, or any longer time
/// without an acknowledged write between the first fault and the end of the load.
pub fn outage_s(samples: &[CallSample], fault_us: u64, recovery_s: f64) -> f64 {
    let end_us = samples.iter().filter(|s| s.kind != SampleKind::Read).map(|s| s.sent_us).fold(fault_us, u64::max);
    recovery_s.max(longest_gap(samples, fault_us, end_us) as f64 / 1e6)
}

/// Returns the longest time without an acknowledged write between `from_us` and `to_us`, in microseconds.
pub(super) fn longest_gap(samples: &[CallSample], from_us: u64, to_us: u64) -> u64 {
    let acked =
        samples.iter().filter(|s| s.kind == SampleKind::Write && s.ok() && (from_us..to_us).contains(&s.done_us));
    let mut ends: Vec<u64> = acked.map(|s| s.done_us).chain([from_us, to_us]).collect();
    ends.sort_unstable();
    ends.windows(2).filter_map(|w| Some(w.last()? - w.first()?)).max().unwrap_or(0)
}

/// When the first and the last of several successes in a row have ended.
struct Streak {
    first_us: u64,
    last_us: u64,
}

/// Returns the first ten consecutive successes that ended at or after `from`.
fn consecutive_successes(calls: &[&CallSample], from: u64) -> Option<Streak> {
    let start = calls.partition_point(|s| s.done_us < from);
    let ten = calls.get(start..)?.windows(STREAK).find(|w| w.iter().all(|s| s.ok()))?;
    Some(Streak { first_us: ten.first()?.done_us, last_us: ten.last()?.done_us })
}

/// Latency of acknowledged writes, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// Returns the latency of acknowledged writes that were due between two times, from the moment when they were due.
pub fn latency(samples: &[CallSample], from_us: u64, to_us: u64) -> Option<Latency> {
    percentiles(samples, from_us, to_us, |s| s.done_us.saturating_sub(s.intended_us))
}

/// Returns [`latency`] with only the time in the client library: without the drill's timer and its ledger.
pub(super) fn call_latency(samples: &[CallSample], from_us: u64, to_us: u64) -> Option<Latency> {
    percentiles(samples, from_us, to_us, |s| s.done_us.saturating_sub(s.sent_us + s.ledger_us))
}

fn percentiles(samples: &[CallSample], from_us: u64, to_us: u64, time_us: fn(&CallSample) -> u64) -> Option<Latency> {
    let due =
        samples.iter().filter(|s| s.kind == SampleKind::Write && s.ok() && (from_us..to_us).contains(&s.intended_us));
    let mut us: Vec<u64> = due.map(time_us).collect();
    us.sort_unstable();
    let at = |share: f64| {
        let i = ((us.len() as f64 * share).ceil() as usize).clamp(1, us.len()) - 1;
        us.get(i).map(|us| *us as f64 / 1e3)
    };
    if us.is_empty() {
        return None;
    }
    Some(Latency { p50_ms: at(0.5)?, p99_ms: at(0.99)?, max_ms: at(1.0)? })
}

/// The results of the calls that ended in one step of the report's time series.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct SeriesPoint {
    /// Start of the step in seconds after the drill began.
    pub(crate) at_s: f64,
    pub(crate) acked: u64,
    pub(super) failed: u64,
    pub(super) reads_ok: u64,
    pub(super) reads_failed: u64,
    pub(super) p99_ms: Option<f64>,
}

/// Returns the whole run in steps of a quarter second.
pub(super) fn series(samples: &[CallSample]) -> Vec<SeriesPoint> {
    let steps = samples.iter().map(|s| s.done_us / SERIES_STEP_US + 1).max().unwrap_or(0);
    let mut out: Vec<SeriesPoint> =
        (0..steps).map(|i| SeriesPoint { at_s: (i * SERIES_STEP_US) as f64 / 1e6, ..SeriesPoint::default() }).collect();
    let mut latencies: Vec<Vec<u64>> = vec![Vec::new(); out.len()];
    for s in samples {
        let i = usize::try_from(s.done_us / SERIES_STEP_US).unwrap_or(usize::MAX);
        let Some(step) = out.get_mut(i) else { continue };
        match (s.kind, s.ok()) {
            (SampleKind::Write, true) => {
                step.acked += 1;
                latencies.iter_mut().skip(i).take(1).for_each(|l| l.push(s.done_us.saturating_sub(s.intended_us)));
            }
            (SampleKind::Write | SampleKind::Shed, _) => step.failed += 1,
            (SampleKind::Read, true) => step.reads_ok += 1,
            (SampleKind::Read, false) => step.reads_failed += 1,
        }
    }
    for (step, mut us) in out.iter_mut().zip(latencies) {
        us.sort_unstable();
        step.p99_ms = us.get((us.len() * 99 / 100).min(us.len().saturating_sub(1))).map(|us| *us as f64 / 1e3);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(kind: SampleKind, done_ms: u64, epoch: Option<u64>) -> CallSample {
        let done_us = done_ms * 1000;
        CallSample { kind, intended_us: done_us - 2000, sent_us: done_us - 1000, done_us, ledger_us: 0, epoch }
    }

    /// 100 writes and 100 reads per second, which all fail between 1000 and 2000 ms.
    fn outage() -> Vec<CallSample> {
        let mut out = Vec::new();
        for ms in (10..5000).step_by(10) {
            let good = !(1000..2000).contains(&ms);
            let epoch = if ms < 1000 { 1 } else { 2 };
            out.push(at(SampleKind::Write, ms, good.then_some(epoch)));
            out.push(at(SampleKind::Read, ms + 5, good.then_some(0)));
        }
        out
    }

    #[test]
    fn an_outage_is_measured() {
        let s = outage();
        let fault = 998_000;
        assert_eq!(first_failure(&s, fault), Some(1_000_000));
        assert_eq!(first(&s, SampleKind::Read, fault), Some(2_005_000));
        assert_eq!(first(&s, SampleKind::Write, fault), Some(2_000_000));
        assert_eq!(first_write_of_epoch_after(&s, 1), Some(2_000_000));
        assert!((rate(&s, 0, 1_000_000) - 99.0).abs() < 1.0);
        assert_eq!(sustained(&s, fault, 0, 100.0), Some(2_095_000), "the tenth read");
        assert_eq!(series(&s).iter().map(|s| s.failed).sum::<u64>(), 100);
        assert_eq!(latency(&s, 0, 1_000_000).unwrap().p50_ms, 2.0);
        assert_eq!(latency(&s, 1_000_000, 1_500_000), None);
        assert_eq!(longest_gap(&s, 500_000, 3_000_000), 1_010_000);
        assert_eq!(longest_gap(&s, 2_000_000, 3_000_000), 10_000);
        assert_eq!(longest_gap(&[], 5, 25), 20, "no samples are one long gap");
    }

    #[test]
    fn writes_at_the_old_primary_do_not_sustain_service() {
        // The calls wait from 1000 to 1300 ms, and their backlog then makes up for the rate.
        let calls = |ms| {
            let (done_ms, epoch) = if ms < 1000 { (ms, 1) } else { (u64::max(ms, 1300), 2) };
            [at(SampleKind::Write, done_ms, Some(epoch)), at(SampleKind::Read, done_ms, Some(0))]
        };
        let s: Vec<_> = (10..5000).step_by(10).flat_map(calls).collect();
        assert_eq!(first_write(&s, 800_000, 1), Some(1_300_000));
        assert_eq!(sustained(&s, 800_000, 1, 100.0), Some(1_300_000));
    }

    #[test]
    fn the_outage_is_the_recovery_or_a_longer_pause() {
        let mut s = outage();
        assert_eq!([outage_s(&s, 100_000, 0.3), outage_s(&s, 100_000, 2.0)], [1.01, 2.0]);
        assert_eq!(outage_s(&s, 9_000_000, 0.3), 0.3, "the load has ended before the fault");
        s.push(at(SampleKind::Shed, 7991, None));
        assert_eq!(outage_s(&s, 100_000, 0.3), 3.0, "a pause that does not end");
    }

    #[test]
    fn a_late_failure_or_a_low_rate_is_not_sustained() {
        let mut s = outage();
        s.push(at(SampleKind::Write, 2501, None));
        assert_eq!(sustained(&s, 998_000, 0, 100.0), Some(2_600_000), "ten more after the failure");
        assert_eq!(sustained(&outage(), 998_000, 0, 150.0), None, "the rate is too low");
        let short: Vec<_> = outage().into_iter().filter(|s| s.done_us < 2_500_000).collect();
        assert_eq!(sustained(&short, 998_000, 0, 100.0), None, "the samples must cover a whole second");
        assert_eq!(sustained(&[], 0, 0, 0.0), None);
    }
}
