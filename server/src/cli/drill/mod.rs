//! `mainstay drill`: breaks a scratch cluster, lets it recover, and measures what was lost and how
//! long recovery took. A drill observes the cluster only from outside: through the client library,
//! signals and the command line. It trusts only its own ledger, and only `own` touches a live cluster.

mod catalog;
mod cluster;
mod compare;
mod console;
pub mod demo;
mod fault;
mod ledger;
mod linked;
mod measure;
mod network;
pub mod own;
mod report;
mod scenario;
mod strategies;
mod verdict;
mod volume;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, Subcommand, ValueEnum};
use jiff::{SignedDuration, Timestamp};
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::Mode;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::failure::usage;
use super::{Global, output};
use crate::codes::Exit;

pub use catalog::{Choice, Scenario};
pub use fault::Sabotage;
pub use linked::Fault as LinkedFault;
pub use own::chaos::ChaosArgs;
pub use report::DrillOutcome;
pub use verdict::Verdict;

/// Break a scratch cluster and measure RPO and RTO
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay drill run all --report ./report
  mainstay drill run primary-crash --mode quorum,sync --repeat 20
  mainstay drill list")]
pub enum DrillCommand {
    /// Run scenarios; exits with code 0 for pass, 3 for partial, 4 for fail
    Run(Box<DrillArgs>),
    /// List the scenarios
    #[command(after_help = "Examples:\n  mainstay drill list\n  mainstay drill list -o json")]
    List,
}

/// Whether the network can be cut. The proxies need Linux to find out which node connects.
const CAN_CUT: bool = cfg!(target_os = "linux");

/// Run scenarios on a scratch cluster on this machine, or chaos on your own cluster
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay drill run primary-crash
  mainstay drill run primary-crash --mode async --max-lag 100ms --repeat 50
  mainstay drill run partition --mode sync --repeat 5
  mainstay drill run all --mode quorum --report ./report
  mainstay drill run region-loss --archive-interval-ms 250 --rpo-seconds 1 -o json
  mainstay drill run strategies --repeat 5
  mainstay drill run chaos --endpoints db1:7400 --for 2h --faults 'ssh {node} sudo ./crash.sh'

A drill runs in a new directory, which it deletes at the end. Only chaos touches a live cluster, and it asks first.
Exit codes: 0 all runs passed, 3 something could not be checked, 4 a check failed.")]
pub struct DrillArgs {
    /// Scenario to run
    #[arg(value_enum)]
    pub scenario: Choice,
    /// Replication modes, separated by commas: sync, quorum, semi-sync:K, async
    #[arg(long, default_value = "quorum", value_delimiter = ',', value_name = "MODE")]
    pub mode: Vec<String>,
    /// primary-crash in mode async: fail over without an operator, and check this bound for the loss, such as 100ms or 16KiB
    #[arg(long, value_parser = crate::config::parse_max_lag, value_name = "BOUND")]
    pub max_lag: Option<MaxLag>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9), value_name = "N")]
    pub nodes: u32,
    /// Number of clients that write
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "N")]
    pub clients: u32,
    /// Writes per second of all clients together
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=100_000), value_name = "N")]
    pub writes_per_second: u32,
    /// Time under load of one run, half of it before the fault; recovery time is added
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "DURATION")]
    pub duration: Duration,
    /// Number of records loaded before the run, of about 500 bytes each
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(100..=10_000_000), value_name = "N")]
    pub records: u64,
    /// Seed for keys, values and the mix of writes; repeated runs use the next seeds
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Number of times each fault is injected. Crashes, pauses and cuts repeat on one cluster, others on a new one
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
    pub repeat: u32,
    /// Write report.json into this directory
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Parent of the scratch directory [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Keep the scratch directory
    #[arg(long)]
    pub keep: bool,
    /// Objective for scenarios that may lose data: maximum age of lost acknowledged writes
    #[arg(long, default_value_t = 5.0, value_parser = seconds, value_name = "SECONDS")]
    pub rpo_seconds: f64,
    /// Objective: maximum time until service is back
    #[arg(long, default_value_t = 60.0, value_parser = seconds, value_name = "SECONDS")]
    pub rto_seconds: f64,
    /// Maximum time before a committed record is archived
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=600_000), value_name = "MS")]
    pub archive_interval_ms: u64,
    /// Negative control: make the run fail in a known way
    #[arg(long, value_enum, hide = true, value_name = "WAY")]
    pub sabotage: Option<Sabotage>,
    /// Options of `chaos`.
    #[command(flatten)]
    pub chaos: ChaosArgs,
}

fn duration(text: &str) -> Result<Duration, String> {
    let parsed: Result<SignedDuration, _> = text.parse();
    let positive = parsed.ok().and_then(|d| Duration::try_from(d).ok()).filter(|d| *d >= Duration::from_secs(2));
    positive.ok_or_else(|| "expected a duration of at least 2 s, such as 10s or 2m".to_owned())
}

fn seconds(text: &str) -> Result<f64, String> {
    let parsed = text.trim_end_matches('s').parse().ok().filter(|s: &f64| s.is_finite() && *s >= 0.0);
    parsed.ok_or_else(|| "expected a number of seconds, such as 5 or 0.5".to_owned())
}

impl DrillArgs {
    fn scenarios(&self) -> Vec<Scenario> {
        match self.scenario {
            Choice::Linked(_) => Vec::new(),
            Choice::One(scenario) => vec![scenario],
            Choice::All => Scenario::QUICK.into_iter().filter(|s| CAN_CUT || *s != Scenario::Partition).collect(),
            Choice::Strategies => strategies::STRATEGIES.map(|(_, scenario)| scenario).to_vec(),
            Choice::Chaos => Vec::new(),
        }
    }

    /// Rejects flags that would make the run fail later, or prove nothing.
    fn check(&self) -> anyhow::Result<()> {
        let scenarios = self.scenarios();
        if self.scenario == Choice::Chaos {
            if self.sabotage.is_some() || self.mode != ["quorum"] || self.nodes != 3 {
                return Err(usage("chaos takes the cluster as it is; leave out --mode, --nodes and --sabotage"));
            }
        } else if self.chaos != ChaosArgs::default() {
            return Err(usage("--for, --faults and the other options of chaos do not apply to a scratch cluster"));
        }
        for mode in &self.mode {
            mode.parse::<Mode>().map_err(|e| anyhow::anyhow!("--mode {mode}: {e}"))?;
            if self.nodes == 1 && mode != "async" {
                bail!("--mode {mode} needs more than one node");
            }
        }
        if self.max_lag.is_some() && (scenarios != [Scenario::PrimaryCrash] || self.mode != ["async"]) {
            bail!("--max-lag needs the scenario primary-crash and --mode async");
        }
        if scenarios.contains(&Scenario::Partition) && !CAN_CUT {
            bail!("partition needs Linux");
        }
        if self.scenario == Choice::Strategies && self.mode.len() > 1 {
            bail!("strategies compares them in one mode; give only one");
        }
        if scenarios.contains(&Scenario::ZoneLoss) {
            if self.nodes == 4 {
                bail!("zone-loss cannot use 4 nodes: one of three zones would have half of them");
            }
            if self.mode.iter().any(|mode| mode == "async") {
                bail!("zone-loss needs a mode that fails over without loss, which async does not");
            }
        }
        let needs_failover =
            |s: &&Scenario| s.keeps_cluster() || s.file_system().is_some() || **s == Scenario::ZoneLoss;
        if let Some(scenario) = scenarios.iter().find(needs_failover) {
            let name = scenario.as_str();
            if self.nodes < 3 {
                bail!("{name} needs at least 3 nodes: with two, the remaining node cannot take over");
            }
            if self.sabotage == Some(Sabotage::DropArchiveObject) {
                bail!("--sabotage drop-archive-object has no effect on {name}, which restores nothing");
            }
        }
        Ok(())
    }
}

/// The scenarios: name, fault, and what must hold.
fn list() -> Vec<[&'static str; 3]> {
    let chaos = [
        "chaos",
        "switchovers and your own commands, on your own cluster",
        "no acknowledged write is lost, no read is stale, and all nodes return",
    ];
    Scenario::value_variants()
        .iter()
        .map(|s| s.about())
        .map(|s| [s.name, s.fault, s.must_hold])
        .chain([chaos])
        .collect()
}

impl DrillCommand {
    /// Whether the command works on the cluster at `--endpoints`.
    #[must_use]
    pub fn is_chaos(&self) -> bool {
        matches!(self, DrillCommand::Run(args) if args.scenario == Choice::Chaos)
    }
}

/// Runs the command and prints its outcome.
///
/// # Errors
/// The errors of [`drill`].
pub async fn run(global: &Global, command: DrillCommand) -> anyhow::Result<Exit> {
    let format = global.output;
    let DrillCommand::Run(args) = command else {
        let rows = [list(), linked::LIST.into()].concat();
        let body: Vec<_> = rows
            .iter()
            .map(|[name, fault, holds]| json!({ "name": name, "fault": fault, "must_hold": holds }))
            .collect();
        output::print(format, &json!({ "scenarios": body }), || {
            let cells = rows.iter().map(|r| r.iter().map(|c| (*c).to_owned()).collect());
            output::table(&["scenario", "fault", "must hold"], cells)
        })?;
        return Ok(Exit::Ok);
    };
    if args.scenario == Choice::Chaos {
        args.check()?;
        return own::chaos::run(global, &args).await;
    }
    let outcome = drill(*args).await?;
    output::print(format, &outcome, || outcome.table())?;
    Ok(outcome.verdict.exit())
}

/// Runs the scenarios that the flags select.
///
/// # Errors
/// Fails if the flags are invalid, if a cluster fails before the fault, or if the observer itself fails.
pub async fn drill(args: DrillArgs) -> anyhow::Result<DrillOutcome> {
    args.check()?;
    let begun = Timestamp::now().to_string();
    let console = console::Console::new();
    let mut runs = Vec::new();
    let mut skipped = Vec::new();
    for scenario in args.scenarios() {
        if let Some(file_system) = scenario.file_system()
            && let Some(why) = file_system.obstacle(&args.dir.clone().unwrap_or_else(std::env::temp_dir)).await?
        {
            skipped.push(report::Skipped { scenario: scenario.as_str(), why });
            continue;
        }
        for mode in &args.mode {
            let runs_of_this = if scenario.keeps_cluster() { 1 } else { args.repeat };
            for n in 0..u64::from(runs_of_this) {
                let seed = args.seed.wrapping_add(n);
                let one = scenario::run_once(&args, scenario, mode, seed, &console);
                tokio::select! {
                    run = one => runs.push(run?),
                    // Dropping the run kills its nodes. Otherwise they would outlive this process.
                    () = signaled(SignalKind::terminate()) => bail!("stopped by SIGTERM; the scratch nodes are killed"),
                }
            }
        }
    }
    let linked_runs = tokio::select! {
        runs = linked::run_all(&args, &console) => runs?,
        () = signaled(SignalKind::terminate()) => bail!("stopped by SIGTERM; the scratch nodes are killed"),
    };
    drop(console);
    let mut outcome = DrillOutcome {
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
        strategies: if args.scenario == Choice::Strategies { strategies::compare(&runs) } else { Vec::new() },
        runs,
        linked_runs,
        report: None,
    };
    if let Some(dir) = &args.report {
        outcome.report = Some(report::write_json(dir, &outcome)?);
    }
    Ok(outcome)
}

/// Waits for a signal. From now on, it no longer ends the process by itself.
async fn signaled(kind: SignalKind) {
    match signal(kind) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: DrillArgs,
    }

    fn parse(flags: &[&str]) -> anyhow::Result<DrillArgs> {
        let args = TestCli::try_parse_from([&["x"], flags].concat())?.args;
        args.check()?;
        Ok(args)
    }

    #[test]
    fn invalid_flags_are_rejected() {
        let all = parse(&["all", "--mode", "quorum,async,semi-sync:1", "--duration", "4s"]).unwrap();
        assert_eq!((all.mode.len(), all.scenarios().contains(&Scenario::PrimaryCrash)), (3, true));
        for bad in [
            &["all", "--mode", "eventual"][..],
            &["primary-crash", "--nodes", "2"],
            &["fat-finger", "--nodes", "1"],
            &["fat-finger", "--duration", "1s"],
            &["all", "--sabotage", "drop-archive-object"],
            &["fat-finger", "--rpo-seconds", "-1"],
            &["primary-crash", "--for", "1h"],
            &["zone-loss", "--nodes", "4"],
            &["strategies", "--mode", "async"],
            &["chaos", "--mode", "async"],
            &["chaos", "--faults", "true"],
            &["chaos", "--heal", "echo {id}"],
            &["nothing"],
        ] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
        assert!(parse(&["region-loss", "--sabotage", "drop-archive-object"]).is_ok());
    }
}
