//! The result of a run with linked clusters. A value that was not measured is `null`.

use serde::Serialize;

use super::writes::{Attempt, Outcome};
use crate::cli::drill::Verdict;
use crate::cli::output;

/// The last writes of a cluster.
#[derive(Clone, Copy, Debug, Serialize)]
struct Tail {
    seconds: f64,
    writes: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(in crate::cli::drill) struct LinkedReport {
    pub(super) scenario: &'static str,
    pub(super) mode: String,
    pub(super) seed: u64,
    pub(in crate::cli::drill) verdict: Verdict,
    pub(super) reasons: Vec<String>,
    acked: usize,
    unknown: usize,
    /// What `us` would miss, according to the status of `eu`.
    promised: Option<Tail>,
    /// What it missed of the writes that were acknowledged before this status.
    missed: Option<Tail>,
    /// Writes that it also missed, but that were acknowledged after the status.
    missed_after_status: usize,
    /// Acknowledged writes that neither cluster has at the end.
    pub(super) lost: Option<usize>,
    pub(super) conflicts: usize,
    /// Time from the fault until a client of `eu` has written to `us`.
    pub(super) first_write_s: Option<f64>,
    /// Time from the end of the fault until both clusters have all earlier writes.
    pub(super) converged_s: Option<f64>,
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
        }
    }

    /// Compares the writes that `us` misses with a status that was requested at `asked_us`.
    pub(super) fn compare_promise(&mut self, ms: u64, writes: u64, asked_us: u64, missed: &[&Attempt]) {
        let ages_us: Vec<_> = missed.iter().filter_map(|a| asked_us.checked_sub(a.replied_us)).collect();
        let oldest_ms = ages_us.iter().max().map_or(0, |us| us / 1000);
        let count = ages_us.len() as u64;
        self.promised = Some(Tail { seconds: ms as f64 / 1e3, writes });
        self.missed = Some(Tail { seconds: oldest_ms as f64 / 1e3, writes: count });
        self.missed_after_status = missed.len() - ages_us.len();
        if oldest_ms > ms || count > writes {
            self.reasons
                .push(format!("us missed {oldest_ms} ms and {count} writes, but status said {ms} ms and {writes}"));
        }
    }

    pub(super) fn end(&mut self, attempts: &[Attempt]) {
        let count = |outcome| attempts.iter().filter(|a| a.outcome == outcome).count();
        self.acked = count(Outcome::Acked);
        self.unknown = count(Outcome::Unknown);
        self.verdict = if self.reasons.is_empty() { Verdict::Pass } else { Verdict::Fail };
        if self.verdict == Verdict::Pass && self.acked == 0 {
            self.verdict = Verdict::Partial;
            self.reasons.push("nothing was acknowledged, so nothing could be lost".to_owned());
        }
    }
}

/// Returns the lines of a table with a row for each run, and the reasons.
pub(in crate::cli::drill) fn table(runs: &[LinkedReport]) -> Vec<String> {
    let dash = || "-".to_owned();
    let seconds = |s: Option<f64>| s.map_or_else(dash, |s| format!("{s:.2} s"));
    let tail = |t: Option<Tail>| t.map_or_else(dash, |t| format!("{:.2} s, {}", t.seconds, t.writes));
    let row = |r: &LinkedReport| {
        vec![
            r.scenario.to_owned(),
            r.mode.clone(),
            r.seed.to_string(),
            r.acked.to_string(),
            tail(r.promised),
            format!("{} (+{})", tail(r.missed), r.missed_after_status),
            r.lost.map_or_else(dash, |n| n.to_string()),
            r.conflicts.to_string(),
            seconds(r.first_write_s),
            seconds(r.converged_s),
            r.verdict.as_str().to_owned(),
        ]
    };
    let head = [
        "scenario",
        "mode",
        "seed",
        "acked",
        "promised",
        "missed",
        "lost",
        "conflicts",
        "first write",
        "converged",
        "verdict",
    ];
    let mut out = vec![output::table(&head, runs.iter().map(row))];
    for r in runs {
        out.extend(r.reasons.iter().map(|why| format!("{} {} seed {}: {why}", r.scenario, r.mode, r.seed)));
    }
    out
}

#[cfg(test)]
mod tests {
    use mainstay_client::Side;

    use super::super::writes::Op;
    use super::*;

    #[test]
    fn a_broken_promise_fails_the_run() {
        let at = |replied_us| Attempt {
            id: 0,
            op: Op::Put,
            outcome: Outcome::Acked,
            replied_us,
            region: 0,
            side: Side::First,
        };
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
