//! The arguments and the output of `mainstay drill`, `mainstay bench` and `mainstay demo`.

pub(super) mod bench;
mod chaos;
pub(super) mod demo;
mod signals;
mod spinner;
mod table;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::bail;
use clap::builder::PossibleValue;
use clap::{Args, Subcommand, ValueEnum};
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::Mode;
use serde_json::json;
use tokio::signal::unix::SignalKind;

use super::failure::usage;
use super::{Global, output};
use crate::codes::Exit;
use crate::drill::{CAN_CUT, Choice, Options, Sabotage, Scenario, linked, run_scenarios};
use crate::format::time;
use chaos::ChaosArgs;
use signals::signaled;
use spinner::Spinner;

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
    scenario: Choice,
    /// Replication modes, separated by commas: sync, quorum, semi-sync:K, async
    #[arg(long, default_value = "quorum", value_delimiter = ',', value_name = "MODE")]
    mode: Vec<String>,
    /// primary-crash in mode async: fail over without an operator, and check this bound for the loss, such as 100ms or 16KiB
    #[arg(long, value_parser = crate::config::parse_max_lag, value_name = "BOUND")]
    max_lag: Option<MaxLag>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9), value_name = "N")]
    nodes: u32,
    /// Number of clients that write
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "N")]
    clients: u32,
    /// Writes per second of all clients together
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=100_000), value_name = "N")]
    writes_per_second: u32,
    /// Time under load of one run, half of it before the fault; recovery time is added
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "DURATION")]
    duration: Duration,
    /// Number of records loaded before the run, of about 500 bytes each
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(100..=10_000_000), value_name = "N")]
    records: u64,
    /// Seed for keys, values and the mix of writes; repeated runs use the next seeds
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Number of times each fault is injected. Crashes, pauses and cuts repeat on one cluster, others on a new one
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
    repeat: u32,
    /// Write report.json into this directory
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Parent of the scratch directory [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the scratch directory
    #[arg(long)]
    keep: bool,
    /// Objective for scenarios that may lose data: maximum age of lost acknowledged writes
    #[arg(long, default_value_t = 5.0, value_parser = seconds, value_name = "SECONDS")]
    rpo_seconds: f64,
    /// Objective: maximum time until service is back
    #[arg(long, default_value_t = 60.0, value_parser = seconds, value_name = "SECONDS")]
    rto_seconds: f64,
    /// Maximum time before a committed record is archived
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=600_000), value_name = "MS")]
    archive_interval_ms: u64,
    /// Negative control: make the run fail in a known way
    #[arg(long, value_enum, hide = true, value_name = "WAY")]
    sabotage: Option<Sabotage>,
    /// Options of `chaos`.
    #[command(flatten)]
    chaos: ChaosArgs,
}

impl ValueEnum for Choice {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<Choice>> = LazyLock::new(|| {
            let linked = linked::FAULTS.map(|fault| Choice::Linked(Some(fault)));
            let groups = [Choice::Linked(None), Choice::All, Choice::Strategies, Choice::Chaos];
            Scenario::ALL.map(Choice::One).into_iter().chain(linked).chain(groups).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let (name, help) = match *self {
            Choice::One(scenario) => (scenario.as_str(), scenario.about().help),
            Choice::Linked(Some(fault)) => {
                let [name, help, _] = linked::LIST[fault as usize];
                (name, help)
            }
            Choice::Linked(None) => ("linked", "The three scenarios with linked clusters, one after the other"),
            Choice::All => ("all", "The first six scenarios, one after the other"),
            Choice::Strategies => ("strategies", "Compare four ways to survive a lost region"),
            Choice::Chaos => ("chaos", "Random faults on your own cluster at --endpoints"),
        };
        Some(PossibleValue::new(name).help(help))
    }
}

impl ValueEnum for Sabotage {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self::SkipLedgerWrites, Self::DropArchiveObject, Self::LoseAcked]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let (name, help) = match self {
            Self::SkipLedgerWrites => ("skip-ledger-writes", "Some writes are not recorded in the ledger"),
            Self::DropArchiveObject => {
                ("drop-archive-object", "A log object is deleted from the bucket before the restore")
            }
            Self::LoseAcked => {
                ("lose-acked", "After the recovery, an acknowledged key is deleted without a record in the ledger")
            }
        };
        Some(PossibleValue::new(name).help(help))
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let parsed = time::parse_duration(text).ok().filter(|d| *d >= Duration::from_secs(2));
    parsed.ok_or_else(|| "expected a duration of at least 2 s, such as 10s or 2m".to_owned())
}

fn seconds(text: &str) -> Result<f64, String> {
    let parsed = text.trim_end_matches('s').parse().ok().filter(|s: &f64| s.is_finite() && *s >= 0.0);
    parsed.ok_or_else(|| "expected a number of seconds, such as 5 or 0.5".to_owned())
}

impl DrillArgs {
    fn into_options(self) -> Options {
        Options {
            mode: self.mode,
            max_lag: self.max_lag,
            nodes: self.nodes,
            clients: self.clients,
            writes_per_second: self.writes_per_second,
            duration: self.duration,
            records: self.records,
            seed: self.seed,
            repeat: self.repeat,
            report: self.report,
            dir: self.dir,
            keep: self.keep,
            rpo_seconds: self.rpo_seconds,
            rto_seconds: self.rto_seconds,
            archive_interval_ms: self.archive_interval_ms,
            sabotage: self.sabotage,
        }
    }

    /// Rejects flags that would make the run fail later, or prove nothing.
    fn check(&self) -> anyhow::Result<()> {
        let scenarios = self.scenario.scenarios();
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
    let scenarios = Scenario::ALL.map(Scenario::about).map(|s| [s.name, s.fault, s.must_hold]);
    scenarios.into_iter().chain([chaos]).chain(linked::LIST).collect()
}

impl DrillCommand {
    /// Whether the command works on the cluster at `--endpoints`.
    #[must_use]
    pub fn is_chaos(&self) -> bool {
        matches!(self, DrillCommand::Run(args) if args.scenario == Choice::Chaos)
    }
}

/// Runs the command and prints its report.
///
/// # Errors
/// Fails if the flags are invalid, or if the drill cannot do its work.
pub(super) async fn run(global: &Global, command: DrillCommand) -> anyhow::Result<Exit> {
    let format = global.output;
    let DrillCommand::Run(args) = command else {
        let rows = list();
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
    args.check()?;
    let choice = args.scenario;
    if choice == Choice::Chaos {
        return chaos::run(global, &args).await;
    }
    let options = args.into_options();
    let spinner = Spinner::new();
    let progress = |text| spinner.line(text);
    let report = tokio::select! {
        report = run_scenarios(choice, &options, &progress) => report?,
        // Dropping the run kills its nodes. Otherwise they would outlive this process.
        () = signaled(SignalKind::terminate()) => bail!("stopped by SIGTERM; the scratch nodes are killed"),
    };
    drop(spinner);
    output::print(format, &report, || table::text(&report))?;
    Ok(report.verdict.exit())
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
    fn the_command_line_names_scenarios_and_sabotage_as_reports_do() {
        for scenario in Scenario::ALL {
            assert_eq!(Choice::from_str(scenario.as_str(), false), Ok(Choice::One(scenario)));
        }
        assert_eq!(Scenario::QUICK, Scenario::ALL[..6]);
        for way in Sabotage::value_variants() {
            assert_eq!(json!(way), way.to_possible_value().unwrap().get_name());
        }
    }

    #[test]
    fn invalid_flags_are_rejected() {
        let all = parse(&["all", "--mode", "quorum,async,semi-sync:1", "--duration", "4s"]).unwrap();
        assert_eq!((all.mode.len(), all.scenario.scenarios().contains(&Scenario::PrimaryCrash)), (3, true));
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
