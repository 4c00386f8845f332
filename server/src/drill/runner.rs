//! Runs the chosen scenarios one after the other, and collects their reports.

use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use mainstay_replication::policy::MaxLag;

use super::fault::Sabotage;
use super::report::{self, DrillReport};
use super::{Choice, Verdict, linked, scenario, strategies};

/// Receives a line of text for each step of a drill.
pub(crate) type Progress<'a> = &'a dyn Fn(String);

/// The settings of a drill on scratch clusters. Each field is the flag of `mainstay drill run` with the same name.
pub(crate) struct Options {
    pub(crate) mode: Vec<String>,
    pub(crate) max_lag: Option<MaxLag>,
    pub(crate) nodes: u32,
    pub(crate) clients: u32,
    pub(crate) writes_per_second: u32,
    pub(crate) duration: Duration,
    pub(crate) records: u64,
    pub(crate) seed: u64,
    pub(crate) repeat: u32,
    pub(crate) report: Option<PathBuf>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) keep: bool,
    pub(crate) rpo_seconds: f64,
    pub(crate) rto_seconds: f64,
    pub(crate) archive_interval_ms: u64,
    pub(crate) sabotage: Option<Sabotage>,
}

/// Runs the chosen scenarios. Dropping the future kills their nodes.
///
/// # Errors
/// Fails if a cluster fails before the fault, or if the observer itself fails.
pub(crate) async fn run_scenarios(
    choice: Choice,
    options: &Options,
    progress: Progress<'_>,
) -> anyhow::Result<DrillReport> {
    let begun = Timestamp::now().to_string();
    let mut runs = Vec::new();
    let mut skipped = Vec::new();
    for scenario in choice.scenarios() {
        if let Some(file_system) = scenario.file_system()
            && let Some(why) = file_system.obstacle(&options.dir.clone().unwrap_or_else(std::env::temp_dir)).await?
        {
            skipped.push(report::Skipped { scenario: scenario.as_str(), why });
            continue;
        }
        for mode in &options.mode {
            let runs_of_this = if scenario.keeps_cluster() { 1 } else { options.repeat };
            for n in 0..u64::from(runs_of_this) {
                let seed = options.seed.wrapping_add(n);
                runs.push(scenario::run_once(options, scenario, mode, seed, progress).await?);
            }
        }
    }
    let linked_runs = linked::run_all(choice, options, progress).await?;
    let mut report = DrillReport {
        verdict: runs
            .iter()
            .map(|r| r.verdict)
            .chain(linked_runs.iter().map(|r| r.verdict))
            .chain(skipped.iter().map(|_| Verdict::Partial))
            .max()
            .unwrap_or(Verdict::Partial),
        version: env!("CARGO_PKG_VERSION"),
        begun,
        host: report::Host {
            os: std::env::consts::OS,
            architecture: std::env::consts::ARCH,
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            debug_build: cfg!(debug_assertions),
            note: "all nodes, clients, ledger and bucket share one machine, its disk and its loopback",
        },
        summary: report::summary(&runs),
        skipped,
        strategies: if choice == Choice::Strategies { strategies::worst_results(&runs) } else { Vec::new() },
        runs,
        linked_runs,
        report: None,
    };
    if let Some(dir) = &options.report {
        report.report = Some(report::write_json(dir, &report)?);
    }
    Ok(report)
}
