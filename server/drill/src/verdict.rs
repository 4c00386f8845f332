//! Decides whether a run passed, by comparing measurements with objectives. A check that was not
//! made never counts as passed.

use mainstay_status::format::plural::{counted, counted_as};
use serde::Serialize;

use super::checker::{Counts, MeasuredLoss};

/// The result of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Everything was checked, and all checks passed.
    Pass,
    /// All checks passed, but something could not be checked.
    Partial,
    /// A check failed.
    Fail,
}

impl Verdict {
    /// Returns the name used in tables and JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Verdict::Pass => "pass",
            Verdict::Partial => "partial",
            Verdict::Fail => "fail",
        }
    }
}

/// The loss that a scenario allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AllowedLoss {
    /// No acknowledged write may be lost.
    Nothing,
    /// The newest writes may be lost, up to the RPO objective.
    Tail,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Objectives {
    pub(crate) allowed_loss: AllowedLoss,
    pub(crate) rpo_seconds: f64,
    pub(crate) rto_seconds: f64,
}

impl Objectives {
    /// Whether a loss is within the RPO. Lost writes can span no measurable time, but an RPO of 0 allows none.
    pub(crate) fn meets_rpo(&self, rpo: &MeasuredLoss) -> bool {
        rpo.writes == 0 || (self.allowed_loss == AllowedLoss::Tail && rpo.seconds < self.rpo_seconds)
    }

    /// Says why a loss within the RPO does not prove that objective.
    pub(crate) fn rpo_doubts(
        &self,
        rpo: &MeasuredLoss,
        writes_at_risk: Option<u64>,
        worst_lag_s: Option<f64>,
    ) -> Vec<String> {
        let mut doubts = Vec::new();
        if writes_at_risk == Some(0) {
            doubts.push("the drill saw no write at risk while it held back data; raise --writes-per-second".to_owned());
        }
        if rpo.is_lower_bound {
            doubts.push(format!("no write of the load has survived, so the loss is {rpo}; raise --duration"));
        }
        if let Some(s) = worst_lag_s.filter(|s| *s >= self.rpo_seconds) {
            doubts.push(format!("a fault at another moment could lose {s:.2} s, objective {} s", self.rpo_seconds));
        }
        doubts
    }

    pub(crate) fn meets_rto(&self, outage_s: Option<f64>) -> bool {
        outage_s.is_some_and(|s| s <= self.rto_seconds)
    }
}

/// The measurements of a run. Times are in seconds since the fault; `None` if the scenario has no such time.
#[derive(Clone, Debug, Default)]
pub(super) struct RunMeasurements {
    pub(super) acked_before_fault: u64,
    pub(super) counts: Counts,
    /// `None` if the drill has held back no data.
    pub(super) writes_at_risk: Option<u64>,
    /// Whether the run tests a failover in mode `async`, which loses what the primary has not sent.
    pub(super) is_async_failover: bool,
    pub(super) rpo: MeasuredLoss,
    /// The loss that a fault at the very end of an upload would cause.
    pub(super) worst_lag_s: Option<f64>,
    pub(super) stale_reads: u64,
    pub(super) prefix_rule_holds: bool,
    /// The figure that the RTO limits; `None` if service did not come back in time.
    pub(super) outage_s: Option<f64>,
    /// Other failures. Each one fails the run.
    pub(super) broken: Vec<String>,
    /// Checks that could not be made. Each one makes the result partial.
    pub(super) skipped: Vec<String>,
}

/// A verdict with its reasons.
#[derive(Debug)]
pub struct Judgment {
    /// The verdict.
    pub verdict: Verdict,
    /// Why the run has not passed.
    pub reasons: Vec<String>,
}

/// Returns the verdict and its reasons. A pass has no reasons.
pub(super) fn evaluate(objectives: &Objectives, facts: &RunMeasurements) -> Judgment {
    let Counts { phantom, torn, wrong, resurrected, .. } = facts.counts;
    let mut fail = facts.broken.clone();
    let mut must = |holds: bool, why: String| {
        if !holds {
            fail.push(why);
        }
    };
    let rpo = &facts.rpo;
    match objectives.allowed_loss {
        AllowedLoss::Nothing => {
            must(
                objectives.meets_rpo(rpo),
                format!(
                    "{} lost; none may be",
                    counted_as(rpo.writes, "acknowledged write is", "acknowledged writes are")
                ),
            );
        }
        AllowedLoss::Tail => {
            must(objectives.meets_rpo(rpo), format!("lost {rpo}, objective {} s", objectives.rpo_seconds));
            must(
                rpo.after_fault == 0,
                format!(
                    "{} lost",
                    counted_as(
                        rpo.after_fault,
                        "write acknowledged after the fault is",
                        "writes acknowledged after the fault are"
                    )
                ),
            );
        }
    }
    must(resurrected == 0, format!("{} reappeared", counted(resurrected, "deleted key")));
    must(facts.stale_reads == 0, format!("{} stale", counted_as(facts.stale_reads, "read is", "reads are")));
    must(facts.prefix_rule_holds, "an earlier write is lost, but a later one is not".to_owned());
    must(
        phantom == 0,
        format!("{} that nobody wrote or that must not exist", counted_as(phantom, "key exists", "keys exist")),
    );
    must(torn == 0, format!("{} incomplete", counted_as(torn, "write is", "writes are")));
    must(wrong == 0, format!("{} from what was written", counted_as(wrong, "value differs", "values differ")));
    let late = |s| format!("the outage took {s:.3} s, objective {} s", objectives.rto_seconds);
    let why = facts.outage_s.map_or_else(|| "service did not come back in time".to_owned(), late);
    must(objectives.meets_rto(facts.outage_s), why);
    if !fail.is_empty() {
        return Judgment { verdict: Verdict::Fail, reasons: fail };
    }
    let mut partial = facts.skipped.clone();
    if facts.acked_before_fault == 0 {
        partial.push("nothing was acknowledged before the fault, so nothing could be lost".to_owned());
    }
    if facts.is_async_failover && facts.writes_at_risk.is_none() {
        let why = "the drill held back no data, so it does not show what a failover loses in mode async; \
                   `mainstay drill run modes` does";
        partial.push(why.to_owned());
    }
    partial.extend(objectives.rpo_doubts(rpo, facts.writes_at_risk, facts.worst_lag_s));
    let verdict = if partial.is_empty() { Verdict::Pass } else { Verdict::Partial };
    Judgment { verdict, reasons: partial }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> RunMeasurements {
        RunMeasurements {
            acked_before_fault: 100,
            prefix_rule_holds: true,
            outage_s: Some(2.0),
            ..RunMeasurements::default()
        }
    }

    fn verdict(allowed_loss: AllowedLoss, change: impl Fn(&mut RunMeasurements)) -> Verdict {
        let mut facts = good();
        change(&mut facts);
        let Judgment { verdict, reasons } =
            evaluate(&Objectives { allowed_loss, rpo_seconds: 5.0, rto_seconds: 60.0 }, &facts);
        assert_eq!(reasons.is_empty(), verdict == Verdict::Pass, "{reasons:?}");
        verdict
    }

    #[test]
    fn each_broken_objective_fails() {
        for allowed in [AllowedLoss::Nothing, AllowedLoss::Tail] {
            assert_eq!(verdict(allowed, |_| {}), Verdict::Pass);
            assert_eq!(verdict(allowed, |f| f.counts.phantom = 1), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.counts.resurrected = 1), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.stale_reads = 1), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.counts.torn = 1), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.counts.wrong = 1), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.prefix_rule_holds = false), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.outage_s = None), Verdict::Fail);
            assert_eq!(verdict(allowed, |f| f.outage_s = Some(60.1)), Verdict::Fail);
            assert_eq!(
                verdict(allowed, |f| f.rpo.after_fault = 1).max(verdict(allowed, |f| f.rpo.writes = 1)),
                Verdict::Fail
            );
            assert_eq!(verdict(allowed, |f| f.broken.push("the node fell".into())), Verdict::Fail);
        }
    }

    #[test]
    fn the_scenario_decides_which_loss_is_allowed() {
        let lose = |seconds: f64| move |f: &mut RunMeasurements| (f.rpo.writes, f.rpo.seconds) = (3, seconds);
        assert_eq!(verdict(AllowedLoss::Nothing, lose(0.0)), Verdict::Fail);
        assert_eq!(verdict(AllowedLoss::Tail, lose(4.9)), Verdict::Pass);
        assert_eq!(verdict(AllowedLoss::Tail, lose(5.1)), Verdict::Fail);
    }

    #[test]
    fn one_lost_write_misses_an_rpo_of_zero() {
        let objectives = Objectives { allowed_loss: AllowedLoss::Tail, rpo_seconds: 0.0, rto_seconds: 60.0 };
        let losing = |writes| {
            evaluate(
                &objectives,
                &RunMeasurements { rpo: MeasuredLoss { writes, ..MeasuredLoss::default() }, ..good() },
            )
            .verdict
        };
        assert_eq!([0, 1].map(losing), [Verdict::Pass, Verdict::Fail]);
    }

    #[test]
    fn a_failover_in_mode_async_passes_only_with_writes_at_risk() {
        for allowed in [AllowedLoss::Nothing, AllowedLoss::Tail] {
            let with = |at_risk| verdict(allowed, |f| (f.is_async_failover, f.writes_at_risk) = (true, at_risk));
            assert_eq!([None, Some(0), Some(1)].map(with), [Verdict::Partial, Verdict::Partial, Verdict::Pass]);
        }
    }

    #[test]
    fn a_skipped_check_is_not_a_pass() {
        assert_eq!(verdict(AllowedLoss::Nothing, |f| f.skipped.push("no replicas".into())), Verdict::Partial);
        assert_eq!(verdict(AllowedLoss::Nothing, |f| f.acked_before_fault = 0), Verdict::Partial);
        assert_eq!(verdict(AllowedLoss::Tail, |f| f.rpo.is_lower_bound = true), Verdict::Partial);
        assert_eq!(verdict(AllowedLoss::Tail, |f| f.worst_lag_s = Some(5.0)), Verdict::Partial);
        assert_eq!(verdict(AllowedLoss::Tail, |f| f.worst_lag_s = Some(4.9)), Verdict::Pass);
        assert_eq!(verdict(AllowedLoss::Nothing, |f| f.writes_at_risk = Some(0)), Verdict::Partial);
        let both = |f: &mut RunMeasurements| {
            f.skipped.push("no replicas".into());
            f.counts.wrong = 1;
        };
        assert_eq!(verdict(AllowedLoss::Nothing, both), Verdict::Fail, "a failure outranks what was skipped");
    }
}
