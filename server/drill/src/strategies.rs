//! Compares the strategies of recovery. Each one is a scenario in which the primary's region is lost, under the same load.

use serde::Serialize;

use super::report::{CopyCounts, RunReport};
use super::{Scenario, Verdict};

/// The strategies from the cheapest to the fastest, and the scenarios that measure them.
pub(super) const STRATEGIES: [(&str, Scenario); 4] = [
    ("backup and restore", Scenario::RegionLoss),
    ("pilot light", Scenario::PilotLight),
    ("warm standby", Scenario::WarmStandby),
    ("more regions", Scenario::ZoneLoss),
];

/// The worst results of all runs of a strategy.
#[derive(Debug, Serialize)]
pub(crate) struct StrategySummary {
    pub(crate) strategy: &'static str,
    pub(crate) scenario: &'static str,
    pub(crate) runs: usize,
    pub(crate) lost_writes: u64,
    pub(crate) lost_s: f64,
    pub(crate) is_lower_bound: bool,
    /// `None` if service did not come back in one of the runs.
    pub(crate) first_write_s: Option<f64>,
    pub(crate) sustained_s: Option<f64>,
    pub(crate) outage_s: Option<f64>,
    pub(crate) copies: Option<CopyCounts>,
    pub(crate) verdict: Verdict,
}

pub(super) fn worst_results(runs: &[RunReport]) -> Vec<StrategySummary> {
    let row = |(strategy, scenario): (&'static str, Scenario)| {
        let runs: Vec<&RunReport> = runs.iter().filter(|r| r.scenario == scenario.as_str()).collect();
        let longest =
            |time: fn(&RunReport) -> Option<f64>| runs.iter().try_fold(0.0, |s: f64, r| Some(s.max(time(r)?)));
        Some(StrategySummary {
            strategy,
            scenario: scenario.as_str(),
            runs: runs.len(),
            lost_writes: runs.iter().map(|r| r.rpo.writes).max()?,
            lost_s: longest(|r| Some(r.rpo.seconds))?,
            is_lower_bound: runs.iter().any(|r| r.rpo.is_lower_bound),
            first_write_s: longest(|r| r.rto.first_write_s),
            sustained_s: longest(|r| r.rto.sustained_s),
            outage_s: longest(|r| r.outage_s),
            copies: runs.first()?.copies,
            verdict: runs.iter().map(|r| r.verdict).max()?,
        })
    };
    STRATEGIES.into_iter().filter_map(row).collect()
}
