//! Checks the cluster's own report of a recovery against the drill's ledger.

use anyhow::Context;
use mainstay_status::format::plural::counted_as;
use serde::{Deserialize, Serialize};

use super::{STEP_TIMEOUT, ScenarioRun};
use crate::checker::MeasuredLoss;
use crate::scratch::{run_json, wait_for};

/// The drill and the nodes read their clocks at slightly different moments.
const SLACK_S: f64 = 0.25;

/// What `mainstay report` says about the recovery. Times are in seconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct ReportedRecovery {
    rpo_at_least_s: f64,
    rpo_at_most_s: f64,
    rto_s: f64,
    lost_writes_at_least: u64,
    /// The time that the nodes took to die. The report counts from its end, and the ledger from its start.
    #[serde(skip)]
    dying_s: f64,
    /// The outage has ended between these times since the fault, as the drill has seen it.
    #[serde(skip)]
    back_earliest_s: f64,
    #[serde(skip)]
    back_latest_s: f64,
}

#[derive(Deserialize)]
struct Figure {
    ms: u64,
    at_least_ms: u64,
}

#[derive(Deserialize)]
struct ReportOutput {
    rpo: Figure,
    rto: Figure,
    lost_writes_at_least: Option<u64>,
    is_archive_read: bool,
}

/// Makes the report of a cluster whose nodes were dead at `dead_us`, and whose successor was started at `started_us`.
pub(super) async fn read(
    run: &ScenarioRun<'_>,
    endpoints: &[String],
    dead_us: u64,
    started_us: u64,
) -> anyhow::Result<ReportedRecovery> {
    let dir = run.scratch.join("report").display().to_string();
    let endpoints = endpoints.join(",");
    let args = ["report", &dir, "--since", "1d", "--repository", &run.repository, "--endpoints", &endpoints];
    let recovery = || async {
        let report = run_json(&args).await.ok()?.printed;
        let printed = report.pointer("/recoveries/0")?.clone();
        serde_json::from_value::<ReportOutput>(printed).ok().filter(|recovery| recovery.is_archive_read)
    };
    let output = wait_for("the recovery in the report", STEP_TIMEOUT, recovery).await.context("`mainstay report`")?;
    let s = |ms: u64| ms as f64 / 1e3;
    Ok(ReportedRecovery {
        rpo_at_least_s: s(output.rpo.at_least_ms),
        rpo_at_most_s: s(output.rpo.ms),
        rto_s: s(output.rto.ms),
        lost_writes_at_least: output.lost_writes_at_least.unwrap_or(0),
        dying_s: run.since_fault(dead_us),
        back_earliest_s: run.since_fault(started_us),
        back_latest_s: run.since_fault(run.clock.us()),
    })
}

impl ReportedRecovery {
    /// Returns the figures of both, side by side, and says why their RTOs differ.
    pub(super) fn beside(&self, ledger: &MeasuredLoss, sustained_s: Option<f64>) -> String {
        let sustained = sustained_s.map_or_else(|| "unknown".to_owned(), |s| format!("{s:.2} s"));
        format!(
            "RPO {:.2} s in the ledger, at most {:.2} s in the cluster's own report. RTO {sustained} until clients have sustained \
             service; the cluster's report counts until the new cluster owns the repository and accepts writes: {:.2} s",
            ledger.seconds, self.rpo_at_most_s, self.rto_s
        )
    }

    /// Returns how the report contradicts the ledger. `unknown` writes may have been executed without an acknowledgement.
    pub(super) fn contradictions(&self, ledger: &MeasuredLoss, unknown: u64) -> Vec<String> {
        let Self {
            rpo_at_least_s,
            rpo_at_most_s,
            rto_s,
            lost_writes_at_least,
            dying_s,
            back_earliest_s: earliest,
            back_latest_s: latest,
        } = *self;
        let lost_s = ledger.seconds;
        let lost = ledger.writes;
        let all = [
            (lost_s > rpo_at_most_s + SLACK_S)
                .then(|| format!("at most {rpo_at_most_s:.2} s were lost, but the ledger has {lost_s:.2} s")),
            (rpo_at_least_s > lost_s + dying_s + SLACK_S)
                .then(|| format!("at least {rpo_at_least_s:.2} s were lost, but the ledger has {lost_s:.2} s")),
            (lost_writes_at_least > lost + unknown).then(|| {
                format!(
                    "at least {} lost, but the ledger has {lost}",
                    counted_as(lost_writes_at_least, "write was", "writes were")
                )
            }),
            (!(earliest - SLACK_S..=latest + SLACK_S).contains(&(rto_s + dying_s))).then(|| {
                format!("the outage took {rto_s:.2} s, but it ended between {earliest:.2} s and {latest:.2} s")
            }),
        ];
        all.into_iter().flatten().map(|what| format!("the cluster's report says that {what}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bound_of_the_report_must_hold() {
        let ledger = MeasuredLoss { writes: 40, seconds: 0.8, ..MeasuredLoss::default() };
        let good = ReportedRecovery {
            rpo_at_least_s: 0.0,
            rpo_at_most_s: 0.9,
            rto_s: 2.0,
            lost_writes_at_least: 42,
            dying_s: 0.1,
            back_earliest_s: 1.5,
            back_latest_s: 3.0,
        };
        assert_eq!(good.contradictions(&ledger, 2), [""; 0]);
        let both = good.beside(&ledger, Some(2.5));
        assert!(both.contains("RTO 2.50 s until clients") && both.contains("accepts writes: 2.00 s"), "{both}");
        for wrong in [
            ReportedRecovery { rpo_at_most_s: 0.5, ..good },
            ReportedRecovery { rpo_at_least_s: 1.2, ..good },
            ReportedRecovery { lost_writes_at_least: 43, ..good },
            ReportedRecovery { rto_s: 1.0, ..good },
            ReportedRecovery { rto_s: 3.3, ..good },
        ] {
            assert_eq!(wrong.contradictions(&ledger, 2).len(), 1, "{wrong:?}");
        }
    }
}
