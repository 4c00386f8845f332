//! Adds up the rounds of a long load in constant memory: throughput, latency, interruptions and lost writes.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::time;
use serde::Serialize;

use crate::checker::{CheckResult, Counts};
use crate::ledger::Reply;
use crate::measure::{CallSample, SampleKind};

/// A time without an acknowledged write counts as an interruption from this length on. At a low rate, it must also be as
/// long as [`INTERRUPTION_WRITES`] writes take.
const INTERRUPTION_US: u64 = 200_000;
const INTERRUPTION_WRITES: u64 = 3;
/// Under too high a load, responses come in bursts. Only an interruption of this length then explains why writes are shed.
const OVERLOAD_INTERRUPTION_US: u64 = 2_000_000;
/// The latency of a failed write is recorded after about this time, even if the interruption goes on. That bounds the memory.
const UNANSWERED_US_MAX: u64 = 60_000_000;
/// The entry in `errors` for writes that were shed during an interruption.
const NOT_SENT: &str = "NOT_SENT";
/// Maximum lengths of the lists in the result.
const INTERRUPTIONS_MAX: usize = 100;
const FINDINGS_MAX: usize = 20;
const CODES_MAX: usize = 50;
/// The histograms count longer times as this one.
const LATENCY_MAX_US: u64 = 3_600_000_000;
/// Minimum time between two lines of progress.
const PROGRESS_EVERY_US: u64 = 9_000_000;

/// Latency of calls since they were due, without the time for the ledger. A failed write counts until the next acknowledgement after
/// its failure, because no retry could have succeeded earlier. A read that was sent counts until it ended.
#[derive(Debug, Serialize)]
pub struct Latency {
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub max_ms: f64,
}

impl Latency {
    fn of(us: &Histogram<u64>) -> Option<Self> {
        let at = |share| us.value_at_quantile(share) as f64 / 1e3;
        (!us.is_empty()).then(|| Self { p50_ms: at(0.5), p99_ms: at(0.99), p999_ms: at(0.999), max_ms: at(1.0) })
    }
}

/// A time without an acknowledged write.
#[derive(Debug, PartialEq, Serialize)]
pub struct Interruption {
    /// When the interruption began, in UTC.
    pub at: String,
    pub seconds: f64,
}

#[derive(Debug, Default, Serialize)]
pub struct Interruptions {
    /// Shorter times without an acknowledged write do not count.
    pub threshold_s: f64,
    pub count: u64,
    pub total_s: f64,
    /// The longest ones, in descending order.
    pub longest: Vec<Interruption>,
}

/// What a load has measured.
#[derive(Debug, Default, Serialize)]
pub struct Measurements {
    prefix: String,
    pub(crate) begun: String,
    pub seconds: f64,
    clients: u32,
    pub writes_per_second: u32,
    pub acked: u64,
    pub acked_per_second: f64,
    /// Writes that were refused, whose outcome is unknown, or that were shed during an interruption.
    pub failed: u64,
    /// The number of failed writes for each error code.
    pub errors: BTreeMap<String, u64>,
    /// Writes that were not sent, because too many were in flight.
    pub shed: u64,
    pub write_latency: Option<Latency>,
    /// Longest time that a write waited for the ledger. It can look like an interruption.
    pub ledger_max_ms: f64,
    pub reads: u64,
    pub reads_failed: u64,
    pub stale_reads: u64,
    pub read_latency: Option<Latency>,
    /// Longest time without an acknowledged write.
    pub(crate) longest_gap_s: f64,
    pub interruptions: Interruptions,
    /// How often writes were acknowledged in a new epoch.
    pub new_epochs: u64,
    pub counts: Counts,
    pub findings: Vec<String>,
}

impl Measurements {
    /// Says that more than 1 % of the writes or reads have failed. Then it proves little that nothing was lost.
    pub(super) fn too_many_failures(&self) -> impl Iterator<Item = String> + use<> {
        let calls = [("writes", self.failed, self.acked), ("reads", self.reads_failed, self.reads)];
        calls.into_iter().filter_map(|(calls, failed, succeeded)| {
            let all = failed + succeeded;
            (failed * 100 > all).then(|| format!("{failed} of {all} {calls} failed"))
        })
    }
}

/// The sums so far. Times are microseconds since the load began.
pub(super) struct LoadTally {
    sum: Measurements,
    writes_us: Histogram<u64>,
    reads_us: Histogram<u64>,
    /// The wall clock when the load began.
    begun_us: u64,
    /// End of the last round.
    end_us: u64,
    last_ack_us: u64,
    /// Writes that ended after the end of their round. Those of the next round may lie between them.
    late_writes: Vec<CallSample>,
    /// Writes that have failed or were shed since the last acknowledgement.
    unanswered: Vec<CallSample>,
    /// Latencies of the writes that were shed in interruptions below [`OVERLOAD_INTERRUPTION_US`]. Only the whole run shows whether
    /// they have failed, or the load was too high.
    briefly_shed_us: Histogram<u64>,
    /// Writes that were shed outside of interruptions.
    excess_writes: u64,
    recent_gap_us: u64,
    epoch: u64,
    progress_us: u64,
}

impl LoadTally {
    pub(super) fn new(prefix: &str, clients: u32, writes_per_second: u32) -> anyhow::Result<Self> {
        let threshold_us = INTERRUPTION_US.max(INTERRUPTION_WRITES * 1_000_000 / u64::from(writes_per_second));
        let interruptions = Interruptions { threshold_s: threshold_us as f64 / 1e6, ..Interruptions::default() };
        let prefix = prefix.to_owned();
        Ok(Self {
            sum: Measurements { prefix, clients, writes_per_second, interruptions, ..Measurements::default() },
            writes_us: Histogram::new_with_max(LATENCY_MAX_US, 3)?,
            reads_us: Histogram::new_with_max(LATENCY_MAX_US, 3)?,
            begun_us: 0,
            end_us: 0,
            last_ack_us: 0,
            late_writes: Vec::new(),
            unanswered: Vec::new(),
            briefly_shed_us: Histogram::new_with_max(LATENCY_MAX_US, 3)?,
            excess_writes: 0,
            recent_gap_us: 0,
            epoch: 0,
            progress_us: 0,
        })
    }

    /// Notes that the load begins now.
    pub(super) fn begin(&mut self) {
        self.begun_us = time::now_us();
        self.sum.begun = time::utc_seconds(self.begun_us);
    }

    /// Adds the calls of a round, which sent its last one before `end_us`.
    pub(super) fn add_calls(&mut self, samples: &[CallSample], end_us: u64) {
        for s in samples {
            let us = s.done_us.saturating_sub(s.intended_us + s.ledger_us);
            self.sum.ledger_max_ms = self.sum.ledger_max_ms.max(s.ledger_us as f64 / 1e3);
            match (s.kind, s.epoch) {
                (SampleKind::Write, Some(epoch)) => {
                    self.sum.acked += 1;
                    self.sum.new_epochs += u64::from(self.epoch > 0 && epoch > self.epoch);
                    self.epoch = self.epoch.max(epoch);
                    self.writes_us.saturating_record(us);
                }
                (SampleKind::Write, None) => self.sum.failed += 1,
                (SampleKind::Read, Some(_)) => {
                    self.sum.reads += 1;
                    self.reads_us.saturating_record(us);
                }
                (SampleKind::Read, None) => {
                    self.sum.reads_failed += 1;
                    if s.done_us > s.sent_us {
                        self.reads_us.saturating_record(us);
                    }
                }
                (SampleKind::Shed, _) => self.sum.shed += 1,
            }
        }
        self.late_writes.extend(samples.iter().filter(|s| s.kind != SampleKind::Read));
        self.late_writes.sort_by_key(|s| s.done_us);
        self.advance_to(end_us);
        if self.unanswered.first().is_some_and(|oldest| oldest.done_us + UNANSWERED_US_MAX < end_us) {
            self.count_unanswered(end_us);
        }
    }

    /// Follows the writes that have ended by `end_us`, in that order.
    fn advance_to(&mut self, end_us: u64) {
        let later = self.late_writes.split_off(self.late_writes.partition_point(|s| s.done_us <= end_us));
        for write in std::mem::replace(&mut self.late_writes, later) {
            if write.epoch.is_some() { self.add_gap(write.done_us) } else { self.unanswered.push(write) }
        }
        self.end_us = end_us;
    }

    /// Counts the writes that have failed or were shed between the last acknowledgement and `until_us`.
    fn count_unanswered(&mut self, until_us: u64) {
        let gap_us = until_us.saturating_sub(self.last_ack_us);
        let is_interruption = gap_us as f64 / 1e6 >= self.sum.interruptions.threshold_s;
        for write in std::mem::take(&mut self.unanswered) {
            let us = until_us.saturating_sub(write.intended_us + write.ledger_us);
            match write.kind {
                SampleKind::Shed if !is_interruption => self.excess_writes += 1,
                SampleKind::Shed if gap_us < OVERLOAD_INTERRUPTION_US => self.briefly_shed_us.saturating_record(us),
                SampleKind::Shed => self.fail_shed_writes(us, 1),
                SampleKind::Write | SampleKind::Read => self.writes_us.saturating_record(us),
            }
        }
    }

    fn fail_shed_writes(&mut self, latency_us: u64, writes: u64) {
        self.sum.failed += writes;
        *self.sum.errors.entry(NOT_SENT.to_owned()).or_default() += writes;
        self.writes_us.saturating_record_n(latency_us, writes);
    }

    /// Adds the time from the last acknowledgement to `until_us`.
    fn add_gap(&mut self, until_us: u64) {
        self.count_unanswered(until_us);
        let from_us = std::mem::replace(&mut self.last_ack_us, until_us);
        let gap_us = until_us.saturating_sub(from_us);
        let seconds = gap_us as f64 / 1e6;
        self.recent_gap_us = self.recent_gap_us.max(gap_us);
        self.sum.longest_gap_s = self.sum.longest_gap_s.max(seconds);
        let all = &mut self.sum.interruptions;
        if seconds >= all.threshold_s {
            all.count += 1;
            all.total_s += seconds;
            let place = all.longest.partition_point(|other| other.seconds >= seconds);
            all.longest.insert(place, Interruption { at: time::utc_seconds(self.begun_us + from_us), seconds });
            all.longest.truncate(INTERRUPTIONS_MAX);
        }
    }

    /// Adds the last comparison of the keys under `prefix` with their ledger.
    pub(super) fn add_comparison(&mut self, prefix: &str, compared: &CheckResult) {
        let Counts { present, superseded, lost, resurrected, phantom, torn, wrong, unknown_landed, unknown_absent } =
            compared.counts;
        let sum = &mut self.sum.counts;
        sum.present += present;
        sum.superseded += superseded;
        sum.lost += lost;
        sum.resurrected += resurrected;
        sum.phantom += phantom;
        sum.torn += torn;
        sum.wrong += wrong;
        sum.unknown_landed += unknown_landed;
        sum.unknown_absent += unknown_absent;
        self.sum.stale_reads += compared.stale_reads;
        let room = FINDINGS_MAX.saturating_sub(self.sum.findings.len());
        self.sum
            .findings
            .extend(compared.findings.iter().take(room).map(|finding| format!("under {prefix}: {finding}")));
    }

    /// Counts the error codes of writes.
    pub(super) fn add_failures(&mut self, replies: &[Reply]) {
        for reply in replies {
            if let Reply::Refused { code } | Reply::Unknown { code } = reply
                && (self.sum.errors.len() < CODES_MAX || self.sum.errors.contains_key(code))
            {
                *self.sum.errors.entry(code.clone()).or_default() += 1;
            }
        }
    }

    /// Returns the longest time without an acknowledged write since the last call, including one that has not ended.
    pub(super) fn take_longest_gap_s(&mut self) -> f64 {
        std::mem::take(&mut self.recent_gap_us).max(self.end_us.saturating_sub(self.last_ack_us)) as f64 / 1e6
    }

    pub(super) const fn lost(&self) -> u64 {
        self.sum.counts.lost
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failures().is_empty()
    }

    /// Describes the checks that have failed.
    pub(super) fn failures(&self) -> Vec<String> {
        let Counts { lost, resurrected, phantom, torn, wrong, .. } = self.sum.counts;
        let all = [
            (lost, "acknowledged write is lost", "acknowledged writes are lost"),
            (resurrected, "deleted key reappeared", "deleted keys reappeared"),
            (
                phantom,
                "key exists that nobody wrote, or whose write was refused",
                "keys exist that nobody wrote, or whose write was refused",
            ),
            (torn, "write is incomplete", "writes are incomplete"),
            (wrong, "value differs from what was written", "values differ from what was written"),
            (self.sum.stale_reads, "read was stale", "reads were stale"),
        ];
        all.iter().filter(|(n, ..)| *n > 0).map(|(n, one, many)| counted_as(n, one, many)).collect()
    }

    /// Returns a line of progress, if one is due.
    pub(super) fn progress(&mut self) -> Option<String> {
        (self.end_us >= self.progress_us + PROGRESS_EVERY_US).then(|| {
            self.progress_us = self.end_us;
            let Measurements { acked, failed, .. } = self.sum;
            let seconds = self.end_us / 1_000_000;
            format!("{seconds:>5} s  {} acknowledged, {failed} failed, {} lost", counted(acked, "write"), self.lost())
        })
    }

    pub(super) fn end(mut self) -> Measurements {
        // Writes that were in flight at the end count, so their time counts, too.
        let end_us = self.late_writes.last().map_or(self.end_us, |last| last.done_us);
        self.advance_to(end_us);
        self.add_gap(end_us);
        // A load is too high if it sheds a third of its writes even while the cluster responds.
        if 2 * self.excess_writes <= self.sum.acked {
            for bucket in self.briefly_shed_us.clone().iter_recorded() {
                self.fail_shed_writes(bucket.value_iterated_to(), bucket.count_at_value());
            }
        }
        let seconds = end_us.max(1) as f64 / 1e6;
        Measurements {
            seconds,
            acked_per_second: self.sum.acked as f64 / seconds,
            write_latency: Latency::of(&self.writes_us),
            read_latency: Latency::of(&self.reads_us),
            ..self.sum
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes that take 1 ms in the cluster and 3 ms in the ledger.
    fn acked(ms: impl Iterator<Item = u64>, epoch: u64) -> Vec<CallSample> {
        let write = |ms| {
            let intended_us = ms * 1000 - 4000;
            let done_us = ms * 1000;
            CallSample {
                kind: SampleKind::Write,
                intended_us,
                sent_us: intended_us,
                done_us,
                ledger_us: 3000,
                epoch: Some(epoch),
            }
        };
        ms.map(write).collect()
    }

    fn shed(ms: impl Iterator<Item = u64>) -> Vec<CallSample> {
        let at = |us| CallSample {
            kind: SampleKind::Shed,
            intended_us: us,
            sent_us: us,
            done_us: us,
            ledger_us: 0,
            epoch: None,
        };
        ms.map(|ms| at(ms * 1000)).collect()
    }

    #[test]
    fn writes_that_are_shed_during_an_interruption_fail_and_count_in_the_latency() {
        let mut tally = LoadTally::new("p/", 1, 1000).unwrap();
        tally.add_calls(&[acked(1001..=2000, 1), shed(2100..3000)].concat(), 3_000_000);
        tally.add_calls(&[shed(3000..3500), acked(3500..3600, 1)].concat(), 3_600_000);
        let measured = tally.end();
        assert_eq!((measured.failed, measured.shed, measured.errors[NOT_SENT]), (1400, 1400, 1400));
        assert_eq!(Vec::from_iter(measured.too_many_failures()), ["1400 of 2500 writes failed"]);
        // 1,100 writes take 1 ms, and the others from 1 to 1,400 ms.
        let latency = measured.write_latency.unwrap();
        assert_eq!([latency.p50_ms, latency.max_ms].map(f64::floor), [150.0, 1400.0]);
    }

    #[test]
    fn under_too_high_a_load_only_a_long_interruption_fails_writes() {
        let failed = |pause_ms: u64| {
            let mut tally = LoadTally::new("p/", 1, 1000).unwrap();
            let bursts = (100..=6000).step_by(100).chain([6000 + pause_ms]);
            tally.add_calls(&[acked(bursts, 1), shed(10..6000 + pause_ms)].concat(), (6000 + pause_ms) * 1000);
            tally.end().failed
        };
        assert_eq!([900, 3000].map(failed), [0, 3000]);
    }

    #[test]
    fn a_cluster_that_pauses_again_and_again_is_not_overloaded() {
        let mut tally = LoadTally::new("p/", 1, 1000).unwrap();
        for ms in [0, 2400, 4800] {
            // A few writes are shed while the backlog drains.
            let calls = [acked(ms + 10..ms + 600, 1), shed(ms + 20..ms + 30), shed(ms + 700..ms + 2400)];
            tally.add_calls(&calls.concat(), (ms + 2400) * 1000);
        }
        assert_eq!(tally.end().failed, 3 * 1700);
    }

    #[test]
    fn an_endless_interruption_needs_bounded_memory() {
        let mut tally = LoadTally::new("p/", 1, 10).unwrap();
        for round in 0..100 {
            tally.add_calls(&shed((0..100).map(|n| round * 10_000 + n * 100)), (round + 1) * 10_000_000);
            assert!(tally.unanswered.len() <= 700);
        }
        assert_eq!(tally.end().failed, 10_000);
    }

    #[test]
    fn an_interruption_across_two_rounds_counts_once() {
        let mut tally = LoadTally::new("p/", 1, 100).unwrap();
        // One write of the first round is acknowledged long after the second round has its first answers.
        tally.add_calls(&acked((10..=700).step_by(10).chain([1900]), 1), 1_000_000);
        tally.add_calls(&acked((1500..2000).step_by(10), 2), 2_000_000);
        assert_eq!(tally.take_longest_gap_s(), 0.8);
        let measured = tally.end();
        assert_eq!((measured.interruptions.count, measured.longest_gap_s, measured.new_epochs), (1, 0.8, 1));
        assert_eq!((measured.acked, measured.write_latency.unwrap().max_ms), (121, 1.0));
    }

    #[test]
    fn an_interruption_that_never_ends_counts() {
        let mut tally = LoadTally::new("p/", 1, 100).unwrap();
        tally.add_calls(&acked((10..=500).step_by(10), 1), 3_000_000);
        assert_eq!(tally.end().interruptions.longest[0].seconds, 2.5);
    }

    #[test]
    fn a_long_run_keeps_only_the_longest_interruptions() {
        let mut tally = LoadTally::new("p/", 1, 100).unwrap();
        tally.add_calls(&acked((1..=1000).map(|n| n * 1000).chain([1_005_000]), 1), 1_005_001_000);
        let all = tally.end().interruptions;
        assert_eq!((all.count, all.longest.len(), all.longest[0].seconds), (1001, INTERRUPTIONS_MAX, 5.0));
    }
}
