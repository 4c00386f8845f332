//! Runs the chosen scenarios one after the other, and collects their reports.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use mainstay_replication::policy::MaxLag;

use super::fault::Sabotage;
use super::report::{self, DrillReport};
use super::scenario::modes::RunMode;
use super::store::ScratchStore;
use super::{Scenario, Selection, Verdict, linked, scenario, strategies};

/// Receives a line of text for each step of a drill.
pub type ProgressCallback<'a> = &'a dyn Fn(String);

/// The settings of a drill on scratch clusters. Each field is the flag of `mainstay drill run` with the same name.
#[derive(Clone)]
pub struct DrillOptions {
    pub mode: Vec<String>,
    pub max_lag: Option<MaxLag>,
    pub delay: [Duration; 2],
    pub degrade_after: Duration,
    pub nodes: u32,
    pub clients: u32,
    pub writes_per_second: u32,
    pub duration: Duration,
    pub records: u64,
    pub seed: u64,
    pub repeat: u32,
    pub report: Option<PathBuf>,
    pub dir: Option<PathBuf>,
    pub keep: bool,
    pub rpo_seconds: f64,
    pub rto_seconds: f64,
    pub archive_interval_ms: u64,
    pub sabotage: Option<Sabotage>,
    /// The user's object storage for scratch clusters. The caller removes its objects.
    pub scratch_repository: Option<Arc<ScratchStore>>,
}

/// Adds to each line which of all runs it belongs to.
pub(super) fn numbered(progress: ProgressCallback<'_>, done: usize, all: usize) -> impl Fn(String) {
    move |text| progress(if all > 1 { format!("[{} of {all}] {text}", done + 1) } else { text })
}

/// A drill that runs. Without the box, it would be compiled in the crate that awaits it.
pub type DrillFuture<'a> = LocalBoxFuture<'a, anyhow::Result<DrillReport>>;

/// Runs the chosen scenarios. Dropping the future kills their nodes.
///
/// # Errors
/// Fails if a cluster fails before the fault, or if the observer itself fails.
pub fn run_scenarios<'a>(
    choice: Selection,
    options: &'a DrillOptions,
    progress: ProgressCallback<'a>,
) -> DrillFuture<'a> {
    Box::pin(run_each(choice, options, progress))
}

/// Says why this machine cannot run a scenario.
async fn obstacle(scenario: Scenario, options: &DrillOptions) -> anyhow::Result<Option<String>> {
    if scenario.needs_proxies() && !super::can_cut() {
        return Ok(Some("it needs /proc or the program lsof, to see which node has opened a connection".to_owned()));
    }
    let Some(file_system) = scenario.file_system() else { return Ok(None) };
    file_system.obstacle(&options.dir.clone().unwrap_or_else(std::env::temp_dir)).await
}

async fn run_each(
    choice: Selection,
    options: &DrillOptions,
    progress: ProgressCallback<'_>,
) -> anyhow::Result<DrillReport> {
    let mut report = DrillReport::begin();
    report.options = Some(options.into());
    if let Some(store) = &options.scratch_repository {
        report.store = Some(store.measure().await?);
        report.host.note = "all nodes, clients and the ledger share one machine, its disk and its loopback";
    }
    let mut runs = Vec::new();
    for scenario in choice.scenarios() {
        if let Some(why) = obstacle(scenario, options).await? {
            report.skipped.push(report::SkippedScenario { scenario: scenario.as_str(), why });
            continue;
        }
        let modes = match scenario {
            Scenario::Modes => scenario::modes::compared(options.max_lag),
            Scenario::TwoSites => vec![RunMode { mode: "sync", max_lag: None }],
            _ => options.mode.iter().map(|mode| RunMode { mode, max_lag: options.max_lag }).collect(),
        };
        let nodes = if scenario == Scenario::TwoSites { scenario::two_sites::NODES } else { options.nodes };
        for RunMode { mode, max_lag } in modes {
            let options = DrillOptions { max_lag, nodes, ..options.clone() };
            let runs_of_this = if scenario.keeps_cluster() { 1 } else { options.repeat };
            runs.extend(
                (0..runs_of_this).map(|n| (scenario, mode, options.seed.wrapping_add(n.into()), options.clone())),
            );
        }
    }
    for (done, (scenario, mode, seed, options)) in runs.iter().enumerate() {
        let progress = numbered(progress, done, runs.len());
        report.runs.push(scenario::run_once(options, *scenario, mode, *seed, &progress).await?);
    }
    report.linked_runs = linked::run_all(choice, options, progress).await?;
    let verdicts = report.runs.iter().map(|r| r.verdict).chain(report.linked_runs.iter().map(|r| r.verdict));
    report.verdict = verdicts.chain(report.skipped.iter().map(|_| Verdict::Partial)).max().unwrap_or(Verdict::Partial);
    report.summary = report::summary(&report.runs);
    if choice == Selection::Strategies {
        report.strategies = strategies::worst_results(&report.runs);
    }
    Ok(report)
}
