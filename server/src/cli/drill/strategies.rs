//! Compares the strategies of recovery. Each one is a scenario in which the primary's region is lost, under the same load.

use serde::Serialize;

use super::report::{Copies, RunReport};
use super::{Scenario, Verdict};
use crate::cli::output;

/// The strategies from the cheapest to the fastest, and the scenarios that measure them.
pub(super) const STRATEGIES: [(&str, Scenario); 4] = [
    ("backup and restore", Scenario::RegionLoss),
    ("pilot light", Scenario::PilotLight),
    ("warm standby", Scenario::WarmStandby),
    ("more regions", Scenario::ZoneLoss),
];

/// The worst results of all runs of a strategy.
#[derive(Debug, Serialize)]
pub(super) struct Strategy {
    strategy: &'static str,
    scenario: &'static str,
    runs: usize,
    lost_writes: u64,
    lost_s: f64,
    /// `None` if service did not come back in one of the runs.
    first_write_s: Option<f64>,
    sustained_s: Option<f64>,
    copies: Option<Copies>,
    verdict: Verdict,
}

pub(super) fn compare(runs: &[RunReport]) -> Vec<Strategy> {
    let row = |(strategy, scenario): (&'static str, Scenario)| {
        let runs: Vec<&RunReport> = runs.iter().filter(|r| r.scenario == scenario.as_str()).collect();
        let longest =
            |time: fn(&RunReport) -> Option<f64>| runs.iter().try_fold(0.0, |s: f64, r| Some(s.max(time(r)?)));
        Some(Strategy {
            strategy,
            scenario: scenario.as_str(),
            runs: runs.len(),
            lost_writes: runs.iter().map(|r| r.rpo.writes).max()?,
            lost_s: longest(|r| Some(r.rpo.seconds))?,
            first_write_s: longest(|r| r.rto.first_write_s),
            sustained_s: longest(|r| r.rto.sustained_s),
            copies: runs.first()?.copies,
            verdict: runs.iter().map(|r| r.verdict).max()?,
        })
    };
    STRATEGIES.into_iter().filter_map(row).collect()
}

pub(super) fn table(strategies: &[Strategy]) -> String {
    let head =
        ["strategy", "runs", "lost", "rpo s", "first write", "sustained", "copies", "elsewhere", "running", "verdict"];
    let seconds = |s: Option<f64>| s.map_or_else(|| "-".to_owned(), |s| format!("{s:.2} s"));
    let row = |s: &Strategy| {
        let copies = |count: fn(Copies) -> usize| s.copies.map_or_else(|| "-".to_owned(), |c| count(c).to_string());
        vec![
            s.strategy.to_owned(),
            s.runs.to_string(),
            s.lost_writes.to_string(),
            format!("{:.2}", s.lost_s),
            seconds(s.first_write_s),
            seconds(s.sustained_s),
            copies(|c| c.all),
            copies(|c| c.elsewhere),
            copies(|c| c.running_elsewhere),
            s.verdict.as_str().to_owned(),
        ]
    };
    format!(
        "{}\nThe worst run of each. COPIES counts disks and the bucket, ELSEWHERE those outside the lost region, RUNNING the \
         nodes there.\nAll regions are on this machine. Add the time to decide, to get machines, and to cross your network.",
        output::table(&head, strategies.iter().map(row))
    )
}
