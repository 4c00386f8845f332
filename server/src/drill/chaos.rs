//! `mainstay drill run chaos`: its flags, the question that it asks first, and its table.

use std::time::Duration;

use clap::Args;
use mainstay_client::StatusResponse;
use mainstay_drill::live::chaos::{
    ChaosOptions, ChaosReport, ChaosRun, FaultSummary, can_switch_over, wait_until_ready,
};
use mainstay_drill::live::command::CommandTemplate;
use mainstay_drill::live::rounds;
use mainstay_drill::page::{Table, write_report};
use mainstay_drill::report::html;
use mainstay_node::codes::Exit;
use mainstay_status::format::{size, time};
use tokio_util::sync::CancellationToken;

use super::bench::{PREFIX, measured_text, start_load, verdict_text};
use super::signals::{Ended, exit, interruptible};
use super::spinner::Spinner;
use super::{DrillArgs, RTO_SECONDS};
use crate::failure::usage;
use crate::{GlobalArgs, connect, output};

/// The default of `--recovery-timeout`.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(5);

/// Options of `chaos`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Options of chaos")]
pub(super) struct ChaosArgs {
    /// Begin new faults for this long [default: until each kind of fault has run --repeat times]
    #[arg(long = "for", value_parser = time::parse_duration, value_name = "DURATION")]
    time: Option<Duration>,
    /// Shell command that breaks a node; {node} is its host, {id} its number. Repeat the option for more kinds of faults
    #[arg(long, value_name = "COMMAND")]
    faults: Vec<CommandTemplate>,
    /// Shell command that brings the node back, half of --duration after each fault
    #[arg(long, value_name = "COMMAND", requires = "faults")]
    heal: Option<CommandTemplate>,
    /// Maximum number of nodes that one fault hits; the cluster must survive it [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4), value_name = "N", requires = "faults")]
    max_down: Option<u32>,
    /// Maximum time for a command, and for all nodes to be back after it [default: 5m]
    #[arg(long, value_parser = time::parse_duration, value_name = "DURATION")]
    recovery_timeout: Option<Duration>,
    /// Start of all keys; the run adds a random name to it [default: mainstay-bench/]
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Asks for confirmation, injects the faults, and prints what was measured.
///
/// # Errors
/// Fails before the first fault if the cluster is not healthy, or would not survive the faults.
pub(super) async fn run(global: &GlobalArgs, args: &DrillArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let options = ChaosOptions {
        time: args.chaos.time,
        repeat: args.repeat,
        faults: args.chaos.faults.clone(),
        heal: args.chaos.heal.clone(),
        max_down: if args.chaos.faults.is_empty() { 0 } else { args.chaos.max_down.unwrap_or(1) },
        pause: args.duration / 2,
        recovery_timeout: args.chaos.recovery_timeout.unwrap_or(RECOVERY_TIMEOUT),
        rto_seconds: args.rto_seconds.unwrap_or(RTO_SECONDS),
        seed: args.seed,
    };
    options.check(&wait_until_ready(&client, 0, global.timeout).await?).map_err(|e| usage(e.to_string()))?;
    let primary = wait_until_ready(&client, options.max_down, global.timeout).await?;
    if !output::confirm(&question(&primary, &options), args.chaos.yes)? {
        output::eprint("nothing was done");
        return Ok(Exit::Failed);
    }
    let spinner = Spinner::new();
    let progress = |text| spinner.line(text);
    let stop = CancellationToken::new();
    let load = rounds::LoadOptions {
        prefix: args.chaos.prefix.clone().unwrap_or_else(|| PREFIX.to_owned()),
        time: None,
        clients: args.clients,
        writes_per_second: args.writes_per_second,
        records: args.records,
        seed: args.seed,
        dir: args.dir.clone(),
        keep: args.keep,
        ends_at_loss: true,
    };
    let work = async {
        let mut rounds = start_load(global, load, &progress, &stop).await?;
        let mut chaos = ChaosRun::new(&options, &client, &progress, &stop, rounds.dir().to_owned(), &primary);
        chaos.inject_all(&mut rounds).await;
        anyhow::Ok(chaos.report(rounds.finish().await, &primary))
    };
    let Some(Ended { result: report, is_interrupted }) = interruptible(&stop, work).await else {
        output::eprint("a node may still be down, and keys may be left; see `mainstay status`");
        return Ok(Exit::Interrupted);
    };
    drop(spinner);
    let report = report?;
    let mut table = table(&report);
    let text = format!("{}\n\n{}", table.text(), remarks(&report));
    table.remarks = remarks(&report).lines().map(str::to_owned).collect();
    let written =
        write_report(args.report.as_deref(), &report, || Ok(html::chaos(&report, &table, options.rto_seconds)));
    output::print(global.output, &report, || text + written.as_deref().unwrap_or_default())?;
    written?;
    Ok(exit(report.verdict, is_interrupted))
}

fn question(primary: &StatusResponse, chaos: &ChaosOptions) -> String {
    let nodes: Vec<_> = primary.members.iter().map(|m| format!("{} at {}", m.node_id, m.client_addr)).collect();
    let at_once = if chaos.max_down > 1 { format!("up to {} nodes", chaos.max_down) } else { "one node".to_owned() };
    let mut lines = vec![format!("cluster  {}: nodes {}", primary.cluster_id, nodes.join(", "))];
    lines.extend(can_switch_over(primary).then(|| "fault    switchover".to_owned()));
    lines.extend(chaos.faults.iter().map(|command| format!("fault    {command}   (on {at_once} at a time)")));
    lines.extend(chaos.heal.iter().map(|command| format!("heal     {command}")));
    let limit = match (chaos.time, chaos.repeat) {
        (Some(time), _) => format!("for {}", size::millis(time.as_millis().try_into().unwrap_or(u64::MAX))),
        (None, 1) => "once with each fault".to_owned(),
        (None, times) => format!("{times} times with each fault"),
    };
    format!("This breaks a live cluster {limit}.\n{}\nContinue?", lines.join("\n"))
}

fn table(report: &ChaosReport) -> Table {
    let head = &["fault", "times", "on primary", "with effect", "longest pause", "re-protected", "lost"];
    let row = |k: &FaultSummary| {
        let counts = [k.times, k.on_primary, k.had_effect].map(|n| n.to_string());
        let times = [k.longest_gap_s, k.longest_reprotected_s].map(|s| format!("{s:.2} s"));
        [k.fault.clone()].into_iter().chain(counts).chain(times).chain([k.lost.to_string()]).collect()
    };
    Table { head, rows: report.summary.iter().map(row).collect(), remarks: Vec::new() }
}

fn remarks(report: &ChaosReport) -> String {
    format!("{}\n{}", measured_text(&report.measured), verdict_text(report.verdict, &report.reasons))
}
