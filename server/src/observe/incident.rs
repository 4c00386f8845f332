//! `mainstay incident report`: collects what the nodes know about an incident. `mainstay_status::incident` judges it.

use clap::{Args, Subcommand};
use mainstay_client::LostWrites;
use mainstay_node::codes::Exit;
use mainstay_status::format::time;
use mainstay_status::incident::{self, IncidentFacts, IncidentReport};
use mainstay_status::{ClusterOverview, recovery};

use super::events::{CollectedEvents, collect};
use crate::{GlobalArgs, connect, output};

/// Write a report about an incident
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay incident report --since 2h > incident.md")]
pub enum IncidentCommand {
    /// Print what happened and why, how long clients were affected and what was lost, as Markdown
    Report(ReportArgs),
}

/// Print what happened and why, how long clients were affected and what was lost, as Markdown
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay incident report --since 2h > incident.md
  mainstay incident report --since 2026-11-23T10:00:00Z --until 2026-11-23T11:00:00Z
  mainstay incident report --since 30m -o json | jq .interrupted_ms

The report contains only what the reachable nodes can prove, and says what is missing. Exit code 3 if a node does not
answer.")]
pub struct ReportArgs {
    /// Start of the incident: 2h, '10 minutes ago', 2026-11-23T10:00:00Z
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time::parse_since)]
    since: u64,
    /// End of the incident
    #[arg(long, value_name = "TIME", default_value = "now", allow_hyphen_values = true)]
    #[arg(value_parser = time::parse_since)]
    until: u64,
}

pub(crate) async fn run(global: &GlobalArgs, command: IncidentCommand) -> anyhow::Result<Exit> {
    let IncidentCommand::Report(args) = command;
    if args.since >= args.until {
        return Err(crate::failure::usage("--since must be earlier than --until"));
    }
    let CollectedEvents { answers, nodes, mut events, mut missing } = collect(global, 0).await?;
    // The old primary was elected before the incident, and may explain its end only after it.
    let mut failovers = incident::failovers(&events);
    failovers.retain(|f| (args.since..=args.until).contains(&f.time_us));
    events.retain(|e| (args.since..=args.until).contains(&e.time_us));
    let client = connect::client(global)?;
    let mut lost: Vec<(String, LostWrites)> = Vec::new();
    for (addr, _) in &nodes {
        match client.lost_writes(addr).await {
            Ok(files) => lost.extend(files.into_iter().map(|f| (addr.clone(), f))),
            // A witness has no data, and so it has no lost writes.
            Err(e) if e.code() == "NOT_READY" => {}
            Err(_) if missing.contains(addr) => {}
            Err(_) => missing.push(addr.clone()),
        }
    }
    lost.retain(|(_, l)| (args.since..=args.until).contains(&l.commit_ts_us));
    let mut recoveries = recovery::collect(Vec::new(), nodes.iter().map(|(_, node)| node));
    recoveries.retain(|r| r.overlaps(args.since, args.until));
    let facts = IncidentFacts {
        recoveries,
        from_us: args.since,
        to_us: args.until,
        overview: ClusterOverview::new(&answers),
        events,
        failovers,
        lost,
        missing,
    };
    let report = IncidentReport::new(facts);
    output::print(global.output, &report, || report.to_string())?;
    Ok(if report.is_complete() { Exit::Ok } else { Exit::Warnings })
}
