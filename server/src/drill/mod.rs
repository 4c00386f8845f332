//! The arguments and the output of `mainstay drill`, `mainstay bench` and `mainstay demo`.

pub(super) mod bench;
mod chaos;
pub(super) mod demo;
pub(super) mod signals;
mod spinner;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use mainstay_backup::evidence::recovery::FailureTime;
use mainstay_drill::page::write_report;
use mainstay_drill::report::{DrillReport, create_dir, html, table};
use mainstay_drill::scenario::{modes, two_sites};
use mainstay_drill::store::ScratchStore;
use mainstay_drill::{
    DrillOptions, Sabotage, Scenario, Selection, Verdict, comparison, linked, restore, run_scenarios,
};
use mainstay_node::codes::Exit;
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::Mode;
use mainstay_status::format::{file, time};
use serde_json::json;
use tokio::signal::unix::SignalKind;

use super::failure::usage;
use super::{GlobalArgs, connect, output};
use chaos::ChaosArgs;
use signals::signaled;
use spinner::Spinner;

/// The default objectives of a drill that injects faults.
const RPO_SECONDS: f64 = 5.0;
const RTO_SECONDS: f64 = 60.0;

/// The default load. At the higher one, an unoptimized build keeps two cores too busy to measure latencies.
const WRITES_PER_SECOND: u32 = if crate::UNOPTIMIZED.is_some() { 100 } else { 400 };

/// Headings in the help.
const SCRATCH: &str = "Options of a scratch cluster";
const LOAD: &str = "Options of a scratch cluster and of chaos";

/// Break a scratch cluster and measure RPO and RTO
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay drill run all --report ./report
  mainstay drill run modes
  mainstay drill run restore --repository s3://bucket/prod
  mainstay drill list")]
pub enum DrillCommand {
    /// Run scenarios; exits with code 0 for pass, 3 for partial, 4 for fail
    Run(Box<DrillArgs>),
    /// List the scenarios
    #[command(after_help = "Examples:\n  mainstay drill list\n  mainstay drill list -o json")]
    List,
}

/// Run scenarios on a scratch cluster on this machine, chaos on your own cluster, or a restore of your own backups
#[derive(Clone, Debug, Args)]
#[command(override_usage = "\
mainstay drill run <SCENARIO> [OPTIONS]                     break a scratch cluster
       mainstay drill run chaos --endpoints <HOST:PORT> [OPTIONS]  break your own cluster
       mainstay drill run restore --repository <URL> [OPTIONS]     restore your own backups")]
#[command(after_help = "\
Examples:
  # On a scratch cluster:
  mainstay drill run primary-crash --mode async --max-lag 100ms --repeat 50
  mainstay drill run all --report ./new --compare ./old/report.json
  mainstay drill run modes --delay 2ms,60ms
  mainstay drill run region-loss --scratch-repository s3://bucket/drills --rpo-seconds 2
  # On your own cluster:
  mainstay drill run chaos --endpoints db1:7400 --for 2h --faults 'ssh {node} sudo ./crash.sh'
  # With your own backups:
  mainstay drill run restore --repository s3://bucket/prod --rpo-seconds 10 --rto-seconds 15m

A drill runs in a new directory, which it deletes at the end. Only chaos touches a live cluster, and it asks first.
restore only reads the repository.
Exit codes: 0 all runs passed, 3 something could not be checked, 4 a check failed.")]
pub struct DrillArgs {
    /// Scenario to run
    #[arg(value_parser = choices())]
    scenario: Selection,
    /// Write report.html and report.json into this directory
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Show what has become better or worse since this earlier report
    #[arg(long, value_name = "OLD.json")]
    compare: Option<PathBuf>,
    /// Parent of the scratch directory [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the scratch directory
    #[arg(long)]
    keep: bool,
    /// RPO for scenarios that may lose data: maximum age of lost acknowledged writes [default: 5; restore: recovery.rpo]
    #[arg(long, value_parser = seconds, value_name = "SECONDS")]
    rpo_seconds: Option<f64>,
    /// RTO: maximum time until service is back [default: 60; restore: recovery.rto]
    #[arg(long, value_parser = seconds, value_name = "SECONDS")]
    rto_seconds: Option<f64>,
    /// Replication modes, separated by commas: sync, quorum, semi-sync:K, async
    #[arg(help_heading = SCRATCH)]
    #[arg(long, default_value = "quorum", value_delimiter = ',', value_name = "MODE")]
    mode: Vec<String>,
    /// primary-crash in mode async: fail over without an operator, and check this bound for the loss, such as 100ms or 16KiB.
    /// modes: the bound of async [default: 100ms]
    #[arg(help_heading = SCRATCH)]
    #[arg(long, value_parser = mainstay_node::config::parse_max_lag, value_name = "BOUND")]
    max_lag: Option<MaxLag>,
    /// modes: round-trip times to the near replica and to the far ones [default: 1ms,20ms]
    #[arg(help_heading = SCRATCH)]
    #[arg(long, value_parser = delays, value_name = "NEAR,FAR")]
    delay: Option<[Duration; 2]>,
    /// two-sites: the setting node.degrade_after; with 0s, the drill shows what a stall loses without it [default: 30s]
    #[arg(help_heading = SCRATCH)]
    #[arg(long, value_parser = time::parse_duration_or_zero, value_name = "DURATION")]
    degrade_after: Option<Duration>,
    /// Number of nodes
    #[arg(help_heading = SCRATCH)]
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9), value_name = "N")]
    nodes: u32,
    /// region-loss, instant-restore and fat-finger: archive to this object storage, under a new random prefix that is removed at the end
    #[arg(help_heading = SCRATCH)]
    #[arg(long, value_name = "URL")]
    scratch_repository: Option<String>,
    /// Time between two uploads of the committed records
    #[arg(help_heading = SCRATCH)]
    #[arg(long, default_value_t = 1000, value_parser = archive_interval, value_name = "MS")]
    archive_interval_ms: u64,
    /// Negative control: make the run fail in a known way
    #[arg(help_heading = SCRATCH)]
    #[arg(long, value_parser = sabotages(), hide = true, value_name = "WAY")]
    sabotage: Option<Sabotage>,
    /// Number of clients that write
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "N")]
    clients: u32,
    /// Writes per second of all clients together
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value_t = WRITES_PER_SECOND, value_parser = clap::value_parser!(u32).range(1..=100_000), value_name = "N")]
    writes_per_second: u32,
    /// Time under load of one run, half of it before the fault; the recovery and any wait for an upload are added
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "DURATION")]
    duration: Duration,
    /// Number of records loaded before the run, of about 500 bytes each
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(100..=10_000_000), value_name = "N")]
    records: u64,
    /// Seed for keys, values and the mix of writes; repeated runs use the next seeds
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Number of times each fault is injected. Crashes, pauses and cuts repeat on one cluster, others on a new one
    #[arg(help_heading = LOAD)]
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
    repeat: u32,
    /// Options of `chaos`.
    #[command(flatten)]
    chaos: ChaosArgs,
    /// Options of `restore`.
    #[command(flatten)]
    backups: BackupsArgs,
}

/// Options of `restore`. Their variables are read by hand, so that the other scenarios refuse only the flags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Options of restore")]
struct BackupsArgs {
    /// URL of the repository: file:///DIR, s3://BUCKET/PREFIX, gs://…, az://… [env: MAINSTAY_REPOSITORY]
    #[arg(long, value_name = "URL")]
    repository: Option<String>,
    /// File with the key of the repository, if it is encrypted [env: MAINSTAY_KEY_FILE]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Timeline, as shown by `backup list` [default: the newest one]
    #[arg(long, value_name = "ID", value_parser = mainstay_node::config::parse_timeline)]
    timeline: Option<mainstay_engine::TimelineId>,
    /// If the cluster is gone: when it failed. The RPO is then the age of the newest write at that time
    #[arg(long, value_name = "TIME", value_parser = time::parse_failure_time, allow_hyphen_values = true)]
    failed_at: Option<FailureTime>,
}

/// Accepts the names of these values, and lists them in the help.
fn one_of<T: Copy + Send + Sync + 'static>(
    values: impl IntoIterator<Item = T>,
    describe: fn(T) -> (&'static str, &'static str),
) -> impl TypedValueParser<Value = T> {
    let values: Vec<T> = values.into_iter().collect();
    let names = values.iter().map(|value| describe(*value)).map(|(name, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(names)
        .try_map(move |name| values.iter().copied().find(|value| describe(*value).0 == name).ok_or("unknown name"))
}

fn choices() -> impl TypedValueParser<Value = Selection> {
    let linked = linked::FAULTS.map(|fault| Selection::Linked(Some(fault)));
    let groups = [Selection::Linked(None), Selection::All, Selection::Strategies, Selection::Chaos, Selection::Restore];
    one_of(Scenario::ALL.map(Selection::One).into_iter().chain(linked).chain(groups), |choice| match choice {
        Selection::One(scenario) => (scenario.as_str(), scenario.description().help),
        Selection::Linked(Some(fault)) => {
            let [name, help, _] = linked::LIST[fault as usize];
            (name, help)
        }
        Selection::Linked(None) => ("linked", "The three scenarios with linked clusters, one after the other"),
        Selection::All => ("all", "The first eight scenarios, one after the other"),
        Selection::Strategies => ("strategies", "Compare four ways to survive a lost region"),
        Selection::Chaos => ("chaos", "Random faults on your own cluster at --endpoints"),
        Selection::Restore => {
            ("restore", "A full restore of your own backups at --repository, into a scratch directory")
        }
    })
}

fn sabotages() -> impl TypedValueParser<Value = Sabotage> {
    one_of([Sabotage::SkipLedgerWrites, Sabotage::DropArchiveObject, Sabotage::LoseAcked], |way| match way {
        Sabotage::SkipLedgerWrites => ("skip-ledger-writes", "Some writes are not recorded in the ledger"),
        Sabotage::DropArchiveObject => {
            ("drop-archive-object", "A log object is deleted from the bucket before the restore")
        }
        Sabotage::LoseAcked => {
            ("lose-acked", "After the recovery, an acknowledged key is deleted without a record in the ledger")
        }
    })
}

fn duration(text: &str) -> Result<Duration, String> {
    let parsed = time::parse_duration(text).ok().filter(|d| *d >= Duration::from_secs(2));
    parsed.ok_or_else(|| "expected a duration of at least 2 s, such as 10s or 2m".to_owned())
}

fn delays(text: &str) -> Result<[Duration; 2], String> {
    let (near, far) = text.split_once(',').ok_or("expected two times, such as 1ms,20ms")?;
    let [near, far] = [time::parse_duration(near.trim())?, time::parse_duration(far.trim())?];
    if near > far || far > modes::DELAY_MAX {
        return Err(format!("expected the near replica first, and at most {:?} for the far ones", modes::DELAY_MAX));
    }
    Ok([near, far])
}

fn seconds(text: &str) -> Result<f64, String> {
    let parsed = text.trim_end_matches('s').parse().ok().filter(|s: &f64| s.is_finite() && *s >= 0.0);
    parsed.map_or_else(|| time::parse_duration(text).map(|time| time.as_secs_f64()), Ok)
}

fn archive_interval(text: &str) -> Result<u64, String> {
    time::parse_units(text, Duration::from_millis(1), 10..=600_000)
}

impl DrillArgs {
    fn restore_options(&self, global: &GlobalArgs) -> anyhow::Result<restore::RestoreDrillOptions> {
        let BackupsArgs { repository, key_file, timeline, failed_at } = self.backups.clone();
        let repository = repository.or_else(|| std::env::var("MAINSTAY_REPOSITORY").ok());
        Ok(restore::RestoreDrillOptions {
            repository: repository.ok_or_else(|| usage("restore needs --repository URL"))?,
            key_file: key_file.or_else(|| std::env::var_os("MAINSTAY_KEY_FILE").map(file::expand_home)),
            timeline: timeline.map(|id| id.to_string()),
            dir: self.dir.clone(),
            keep: self.keep,
            rpo_seconds: self.rpo_seconds,
            rto_seconds: self.rto_seconds,
            failed_at,
            cluster: connect::client(global).ok(),
        })
    }

    fn options(&self, scratch_repository: Option<Arc<ScratchStore>>) -> DrillOptions {
        DrillOptions {
            mode: self.mode.clone(),
            delay: self.delay.unwrap_or(modes::DELAY),
            degrade_after: self.degrade_after.unwrap_or(two_sites::DEGRADE_AFTER),
            max_lag: self.max_lag,
            nodes: self.nodes,
            clients: self.clients,
            writes_per_second: self.writes_per_second,
            duration: self.duration,
            records: self.records,
            seed: self.seed,
            repeat: self.repeat,
            report: self.report.clone(),
            dir: self.dir.clone(),
            keep: self.keep,
            rpo_seconds: self.rpo_seconds.unwrap_or(RPO_SECONDS),
            rto_seconds: self.rto_seconds.unwrap_or(RTO_SECONDS),
            archive_interval_ms: self.archive_interval_ms,
            sabotage: self.sabotage,
            scratch_repository,
        }
    }

    /// Rejects flags that belong to another scenario.
    fn check_scope(&self) -> anyhow::Result<()> {
        let is_chaos = self.scenario == Selection::Chaos;
        let is_restore = self.scenario == Selection::Restore;
        let has_mode = self.mode != ["quorum"];
        let shapes_cluster = has_mode || self.nodes != 3 || self.sabotage.is_some();
        let has_store = self.scratch_repository.is_some();
        let takes_store =
            self.scenario == Selection::All || ScratchStore::SCENARIOS.map(Selection::One).contains(&self.scenario);
        let rules = [
            (is_chaos && shapes_cluster, "chaos takes the cluster as it is; leave out --mode, --nodes and --sabotage"),
            (is_chaos && self.compare.is_some(), "--compare does not apply to chaos, whose faults are random"),
            (
                is_restore && (shapes_cluster || self.repeat != 1),
                "restore restores once, into a single node; leave out --mode, --nodes, --repeat and --sabotage",
            ),
            (
                !is_chaos && self.chaos != ChaosArgs::default(),
                "--for, --faults and the other options of chaos do not apply to a scratch cluster",
            ),
            (
                !is_restore && self.backups != BackupsArgs::default(),
                "--repository, --key-file, --timeline and --failed-at need the scenario restore; the others have a scratch bucket",
            ),
            (
                has_store && !takes_store,
                "--scratch-repository needs the scenario region-loss, instant-restore, fat-finger or all",
            ),
            (
                has_store && self.sabotage == Some(Sabotage::DropArchiveObject),
                "--sabotage drop-archive-object needs a bucket on this machine",
            ),
            (
                self.scenario == Selection::One(Scenario::Modes) && has_mode,
                "modes compares all modes; leave out --mode",
            ),
            (
                self.delay.is_some() && !self.scenario.scenarios().contains(&Scenario::Modes),
                "--delay needs the scenario modes",
            ),
            (
                self.scenario == Selection::One(Scenario::TwoSites)
                    && (has_mode && self.mode != ["sync"] || self.nodes != 3),
                "two-sites has four nodes and a witness in mode sync; leave out --mode and --nodes",
            ),
            (
                self.degrade_after.is_some() && !self.scenario.scenarios().contains(&Scenario::TwoSites),
                "--degrade-after needs the scenario two-sites",
            ),
        ];
        rules.into_iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, text)| Err(usage(text)))
    }

    /// Rejects flags that would make the run fail later, or prove nothing.
    fn check(&self) -> anyhow::Result<()> {
        self.check_scope()?;
        let scenarios = self.scenario.scenarios();
        for mode in &self.mode {
            mode.parse::<Mode>().map_err(|e| anyhow::anyhow!("--mode {mode}: {e}"))?;
            if self.nodes == 1 && mode != "async" {
                bail!("--mode {mode} needs more than one node");
            }
        }
        let takes_bound =
            scenarios == [Scenario::Modes] || (scenarios == [Scenario::PrimaryCrash] && self.mode == ["async"]);
        if self.max_lag.is_some() && !takes_bound {
            bail!("--max-lag needs the scenario primary-crash and --mode async, or the scenario modes");
        }
        if self.scenario == Selection::Strategies && self.mode.len() > 1 {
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
        let needs_failover = |s: &&Scenario| {
            s.keeps_cluster()
                || s.file_system().is_some()
                || matches!(s, Scenario::ZoneLoss | Scenario::Modes | Scenario::TwoSites)
        };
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
    let restore = [
        "restore",
        "none: your own backups are restored into a scratch directory",
        "the restore of one node meets your RPO and RTO",
    ];
    let scenarios = Scenario::ALL.map(Scenario::description).map(|s| [s.name, s.fault, s.must_hold]);
    scenarios.into_iter().chain([chaos, restore]).chain(linked::LIST).collect()
}

impl DrillCommand {
    /// Whether the command works on the cluster at `--endpoints`.
    #[must_use]
    pub fn is_chaos(&self) -> bool {
        matches!(self, DrillCommand::Run(args) if args.scenario == Selection::Chaos)
    }
}

/// Runs the command and prints its report.
///
/// # Errors
/// Fails if the flags are invalid, or if the drill cannot do its work.
pub(super) async fn run(global: &GlobalArgs, command: DrillCommand) -> anyhow::Result<Exit> {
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
    // Find a wrong path now, and not after minutes of measuring.
    let old = args.compare.as_deref().map(comparison::read).transpose()?;
    args.report.as_deref().map(create_dir).transpose()?;
    output::note_if_unoptimized();
    if args.scenario == Selection::Chaos {
        return chaos::run(global, &args).await;
    }
    let Some(mut report) = measure(global, &args).await? else {
        output::eprint("interrupted; the scratch nodes are killed");
        return Ok(Exit::Interrupted);
    };
    if let Some(old) = old {
        report.comparison = Some(comparison::compare(&old, &serde_json::to_value(&report)?));
    }
    let written = write_report(args.report.as_deref(), &report, || html::drill(&report));
    output::print(format, &report, || table::text(&report) + written.as_deref().unwrap_or_default())?;
    written?;
    let has_left_objects = report.store.is_some_and(|store| store.left_behind.is_some());
    Ok(if has_left_objects && report.verdict == Verdict::Pass {
        Exit::Warnings
    } else {
        signals::exit(report.verdict, false)
    })
}

/// Runs the drill, and cleans up however it ends. Returns `None` after Ctrl-C.
async fn measure(global: &GlobalArgs, args: &DrillArgs) -> anyhow::Result<Option<DrillReport>> {
    let store = args.scratch_repository.as_deref().map(ScratchStore::new).transpose()?.map(Arc::new);
    let spinner = Spinner::new();
    let progress = |text| spinner.line(text);
    let drill = async {
        match args.scenario {
            Selection::Restore => {
                let options = args.restore_options(global)?;
                if let Ok(repository) = mainstay_backup::Repository::open(&options.repository) {
                    crate::backup::relation::warn(global, &repository).await;
                }
                restore::run(&options, &progress).await
            }
            choice => run_scenarios(choice, &args.options(store.clone()), &progress).await,
        }
    };
    // Dropping the run kills its nodes. Otherwise they would outlive this process.
    let mut report = tokio::select! {
        biased;
        () = signaled(SignalKind::interrupt()) => Ok(None),
        () = signaled(SignalKind::terminate()) => Err(anyhow::anyhow!("stopped by SIGTERM; the scratch nodes are killed")),
        report = drill => report.map(Some),
    };
    drop(spinner);
    let Some(store) = store else { return report };
    let left_behind = tokio::select! {
        left = store.remove() => left,
        () = signaled(SignalKind::interrupt()) => Some(store.interrupted()),
    };
    match report.as_mut().ok().and_then(|report| report.as_mut()?.store.as_mut()) {
        Some(store) => store.left_behind = left_behind,
        None => left_behind.into_iter().for_each(|left| output::eprint(format!("warning: {left}"))),
    }
    report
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
            assert_eq!(parse(&[scenario.as_str()]).unwrap().scenario, Selection::One(scenario));
        }
        assert_eq!(Scenario::QUICK, Scenario::ALL[..8]);
        for way in sabotages().possible_values().unwrap() {
            let args = parse(&["region-loss", "--sabotage", way.get_name()]).unwrap();
            assert_eq!(json!(args.sabotage), way.get_name());
        }
    }

    #[test]
    fn invalid_flags_are_rejected() {
        let all = parse(&["all", "--mode", "quorum,async,semi-sync:1", "--duration", "4s"]).unwrap();
        assert_eq!((all.mode.len(), all.scenario.scenarios().contains(&Scenario::PrimaryCrash)), (3, true));
        for bad in [
            &["all", "--mode", "eventual"][..],
            &["primary-crash", "--nodes", "2"],
            &["primary-crash", "--degrade-after", "5s"],
            &["two-sites", "--mode", "async"],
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
            &["modes", "--mode", "sync"],
            &["modes", "--nodes", "2"],
            &["modes", "--delay", "20ms"],
            &["modes", "--delay", "20ms,1ms"],
            &["modes", "--delay", "1ms,1s"],
            &["partition", "--delay", "1ms,20ms"],
            &["region-loss", "--repository", "file:///r"],
            &["restore", "--repeat", "2"],
            &["partition", "--scratch-repository", "file:///r"],
            &["region-loss", "--failed-at", "5m"],
            &["nothing"],
        ] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
        assert!(parse(&["region-loss", "--sabotage", "drop-archive-object"]).is_ok());
    }
}
