//! The result of a run with linked clusters. A value that was not measured is `null`.

use mainstay_status::format::plural::counted;
use serde::Serialize;

use super::writes::{Attempt, Reply};
use crate::Verdict;
use crate::measure::{CallSample, SampleKind, SeriesPoint, series};

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct LastWrites {
    pub(crate) seconds: f64,
    pub(crate) writes: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct LinkedReport {
    pub(crate) scenario: &'static str,
    pub(crate) mode: String,
    pub(crate) seed: u64,
    pub(crate) verdict: Verdict,
    pub(crate) reasons: Vec<String>,
    pub(crate) acked: usize,
    pub(crate) unknown: usize,
    /// What `us` would miss, according to the status of `eu`.
    pub(crate) promised: Option<LastWrites>,
    /// What `us` missed of the writes that were acknowledged before the status of `eu`.
    pub(crate) missed: Option<LastWrites>,
    /// Writes that `us` also missed, but that were acknowledged after the status.
    pub(crate) missed_after_status: usize,
    /// Acknowledged writes that neither cluster has at the end.
    pub(crate) lost: Option<usize>,
    pub(crate) conflicts: usize,
    /// Time from the fault until a client of `eu` has written to `us`.
    pub(crate) first_write_s: Option<f64>,
    /// Time from the end of the fault until both clusters have all earlier writes.
    pub(crate) converged_s: Option<f64>,
    pub(crate) rto_seconds: f64,
    pub(crate) writes_per_second: u32,
    /// When the fault began, and when both clusters had all earlier writes, on the drill's clock.
    pub(crate) fault_at_s: Option<f64>,
    pub(crate) converged_at_s: Option<f64>,
    pub(crate) series: Vec<SeriesPoint>,
}

impl LinkedReport {
    pub(super) fn new(scenario: &'static str, mode: &str, seed: u64) -> Self {
        Self {
            scenario,
            mode: mode.to_owned(),
            seed,
            verdict: Verdict::Fail,
            reasons: Vec::new(),
            acked: 0,
            unknown: 0,
            promised: None,
            missed: None,
            missed_after_status: 0,
            lost: None,
            conflicts: 0,
            first_write_s: None,
            converged_s: None,
            rto_seconds: 0.0,
            writes_per_second: 0,
            fault_at_s: None,
            converged_at_s: None,
            series: Vec::new(),
        }
    }

    /// Compares the writes that `us` misses with a status that was requested at `asked_us`.
    pub(super) fn compare_promise(&mut self, ms: u64, writes: u64, asked_us: u64, missed: &[&Attempt]) {
        let ages_us: Vec<_> = missed.iter().filter_map(|a| asked_us.checked_sub(a.replied_us)).collect();
        let oldest_ms = ages_us.iter().max().map_or(0, |us| us / 1000);
        let count = ages_us.len() as u64;
        self.promised = Some(LastWrites { seconds: ms as f64 / 1e3, writes });
        self.missed = Some(LastWrites { seconds: oldest_ms as f64 / 1e3, writes: count });
        self.missed_after_status = missed.len() - ages_us.len();
        if oldest_ms > ms || count > writes {
            self.reasons.push(format!(
                "us missed {oldest_ms} ms and {}, but status said {ms} ms and {writes}",
                counted(count, "write")
            ));
        }
    }

    pub(super) fn end(&mut self, attempts: &[Attempt]) {
        let count = |reply| attempts.iter().filter(|a| a.reply == reply).count();
        self.acked = count(Reply::Acked);
        self.unknown = count(Reply::Unknown);
        let sample = |a: &Attempt| {
            let at = a.replied_us;
            let epoch = (a.reply == Reply::Acked).then_some(0);
            CallSample { kind: SampleKind::Write, intended_us: at, sent_us: at, done_us: at, ledger_us: 0, epoch }
        };
        let replied: Vec<_> = attempts.iter().map(sample).collect();
        // The ledger of linked clusters has no latencies.
        self.series = series(&replied).into_iter().map(|step| SeriesPoint { p99_ms: None, ..step }).collect();
        if let Some(s) = self.first_write_s.filter(|s| *s > self.rto_seconds) {
            self.reasons.push(format!("the outage took {s:.3} s, objective {} s", self.rto_seconds));
        }
        self.verdict = if self.reasons.is_empty() { Verdict::Pass } else { Verdict::Fail };
        if self.verdict == Verdict::Pass && self.acked == 0 {
            self.verdict = Verdict::Partial;
            self.reasons.push("nothing was acknowledged, so nothing could be lost".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_client::Side;

    use super::super::writes::Op;
    use super::*;

    #[test]
    fn a_broken_promise_fails_the_run() {
        let at =
            |replied_us| Attempt { id: 0, op: Op::Put, reply: Reply::Acked, replied_us, region: 0, side: Side::First };
        let missed = [at(700_000), at(900_000), at(1_000_001)];
        let verdict = |ms, writes| {
            let mut report = LinkedReport::new("", "", 1);
            report.compare_promise(ms, writes, 1_000_000, &missed.each_ref());
            report.end(&missed);
            report.verdict
        };
        assert_eq!([verdict(300, 2), verdict(299, 2), verdict(300, 1)], [Verdict::Pass, Verdict::Fail, Verdict::Fail]);
    }
}
