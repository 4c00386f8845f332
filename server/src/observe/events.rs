//! `mainstay events`: the events of all reachable nodes, in one list.

use std::io::Write;

use clap::Args;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::DiagnoseResponse;
use mainstay_status::EndpointResponse;
use mainstay_status::events::{Event, MergedEvent, merge};
use mainstay_status::format::json::json_line;
use mainstay_status::format::time;
use serde::Serialize;

use super::status::ask;
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Show what has happened in the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay events
  mainstay events --since 2h
  mainstay events --since 2026-11-23T10:00:00Z -o json | jq 'select(.level != \"info\")'

Each node keeps its last 1000 events. The times are those of the nodes' clocks. Exit code 3 if a node does not answer.")]
pub struct EventsArgs {
    /// Show only events since this time: 2h, '10 minutes ago', 2026-11-23T10:00:00Z
    #[arg(long, value_name = "TIME", default_value = "24h", allow_hyphen_values = true)]
    #[arg(value_parser = time::parse_since)]
    since: u64,
}

pub(crate) struct CollectedEvents {
    pub(crate) answers: Vec<EndpointResponse>,
    /// The nodes that answered.
    pub(crate) nodes: Vec<(String, DiagnoseResponse)>,
    pub(crate) events: Vec<MergedEvent>,
    /// The addresses of the nodes that did not answer.
    pub(crate) missing: Vec<String>,
}

/// Asks all nodes for their events.
///
/// # Errors
/// No node answers.
pub(crate) async fn collect(global: &GlobalArgs, since_us: u64) -> anyhow::Result<CollectedEvents> {
    let client = connect::client(global)?;
    let answers = ask(global).await?;
    let client = &client;
    let asked = answers.iter().map(|(addr, status)| async move {
        let answer = if status.is_ok() { client.diagnose(addr, since_us).await.ok() } else { None };
        (addr.clone(), answer)
    });
    let mut nodes = Vec::new();
    let mut missing = Vec::new();
    for (addr, answer) in futures::future::join_all(asked).await {
        match answer {
            Some(answer) => nodes.push((addr, answer)),
            None => missing.push(addr),
        }
    }
    let events = nodes.iter().flat_map(|(_, d)| &d.events).filter_map(|e| Event::parse(e.as_bytes())).collect();
    Ok(CollectedEvents { answers, nodes, events: merge(events), missing })
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    #[serde(flatten)]
    event: &'a MergedEvent,
}

pub(crate) async fn run(global: &GlobalArgs, args: EventsArgs) -> anyhow::Result<Exit> {
    let CollectedEvents { events, missing, .. } = collect(global, args.since).await?;
    let mut out = output::stdout();
    match global.output {
        OutputFormat::Json => {
            for event in &events {
                json_line(&mut out, &Line { time: time::utc(event.time_us), event })?;
            }
        }
        OutputFormat::Table if events.is_empty() => output::eprint("no events"),
        OutputFormat::Table => {
            let rows = events.iter().map(|e| {
                let nodes: Vec<_> = e.nodes.iter().map(ToString::to_string).collect();
                vec![time::utc_seconds(e.time_us), nodes.join(","), e.event.clone(), e.text.clone()]
            });
            writeln!(out, "{}", output::table(&["time", "node", "event", "what happened"], rows))?;
        }
    }
    out.flush()?;
    for addr in &missing {
        output::eprint(format!("{addr} does not answer, so events that only this node reported are missing"));
    }
    Ok(if missing.is_empty() { Exit::Ok } else { Exit::Warnings })
}
