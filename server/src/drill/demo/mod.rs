//! `mainstay demo`: a cluster of three nodes that the user breaks with single keys. Without a terminal, it shows a short
//! tour instead. Everything is measured like in a drill.

mod screen;
mod view;

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use mainstay_drill::scenario::demo::{Accident, AccidentReport, DemoCluster};
use mainstay_drill::{DrillOptions, can_cut};
use mainstay_node::codes::Exit;
use serde::Serialize;
use tokio::signal::unix::SignalKind;

use super::signals::signaled;
use crate::output::{self, OutputFormat};
use crate::terminal;
use screen::{KeyCommand, Screen};
use view::{View, table};

/// Writes per second. Low, so that the demo leaves the machine usable and fills its disk slowly.
const WRITES_PER_SECOND: u32 = 100;
/// The demo ends after this time, because its data only grows.
const TIME_MAX: Duration = Duration::from_mins(30);

/// Try a cluster of three nodes on this machine, and break it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay demo          # kill nodes and delete data with single keys
  mainstay demo | cat    # without a terminal: a short tour that ends by itself
  mainstay demo -o json  # the tour's measurements

The cluster runs in a new directory and is gone when the demo ends. It never touches a live cluster.
Exit code 4 if an acknowledged write was lost.")]
pub struct DemoArgs {}

#[derive(Serialize)]
struct Report<'a> {
    accidents: &'a [AccidentReport],
}

fn settings() -> DrillOptions {
    DrillOptions {
        mode: vec!["quorum".to_owned()],
        max_lag: None,
        delay: mainstay_drill::scenario::modes::DELAY,
        degrade_after: mainstay_drill::scenario::two_sites::DEGRADE_AFTER,
        nodes: 3,
        clients: 4,
        writes_per_second: WRITES_PER_SECOND,
        duration: Duration::from_secs(1),
        records: 2000,
        seed: 1,
        repeat: 1,
        report: None,
        dir: None,
        keep: false,
        rpo_seconds: 0.0,
        rto_seconds: 60.0,
        archive_interval_ms: 1000,
        sabotage: None,
        scratch_repository: None,
    }
}

/// Runs the demo until the user ends it. Nothing keeps running afterward.
///
/// # Errors
/// Fails if the cluster does not start or does not recover.
pub(crate) async fn run(format: OutputFormat, _: DemoArgs) -> anyhow::Result<Exit> {
    let reports = tokio::select! {
        // Handle signals before the first node starts.
        biased;
        // Dropping the demo ends its nodes and deletes its directory.
        () = signaled(SignalKind::terminate()) => return Ok(Exit::Interrupted),
        () = signaled(SignalKind::hangup()) => return Ok(Exit::Interrupted),
        () = signaled(SignalKind::interrupt()) => return Ok(Exit::Interrupted),
        reports = show(format) => reports?,
    };
    if !reports.is_empty() {
        output::print(format, &Report { accidents: &reports }, || table(&reports))?;
    }
    let is_good = reports.iter().all(|r| r.lost_writes == 0 && r.problems.is_empty());
    Ok(if is_good { Exit::Ok } else { Exit::NegativeVerdict })
}

async fn show(format: OutputFormat) -> anyhow::Result<Vec<AccidentReport>> {
    let settings = settings();
    output::eprint("starting three nodes, a bucket and some load…");
    let mut cluster = DemoCluster::start(&settings, &drop).await?;
    if format == OutputFormat::Table && terminal::is_interactive() {
        interact(&mut cluster).await
    } else {
        tour(&mut cluster).await
    }
}

/// Causes all accidents without asking.
async fn tour(cluster: &mut DemoCluster<'_>) -> anyhow::Result<Vec<AccidentReport>> {
    let mut reports = Vec::new();
    for accident in [Accident::Kill, Accident::Cut, Accident::Delete] {
        if accident == Accident::Cut && !can_cut() {
            continue;
        }
        output::eprint(format!("{}…", view::doing(accident)));
        reports.push(cluster.cause(accident).await?);
    }
    Ok(reports)
}

/// Shows the cluster, and causes the accidents that the user chooses.
async fn interact(cluster: &mut DemoCluster<'_>) -> anyhow::Result<Vec<AccidentReport>> {
    let mut screen = Screen::open(View::new(cluster)?)?;
    let end = tokio::time::sleep(TIME_MAX);
    let mut end = pin!(end);
    loop {
        let key = tokio::select! {
            key = screen.next_key() => key?,
            () = &mut end => KeyCommand::Quit,
        };
        let KeyCommand::Cause(accident) = key else { break };
        screen.view.begin(accident);
        let mut happening = pin!(cluster.cause(accident));
        let report = loop {
            tokio::select! {
                report = &mut happening => break report?,
                // Other accidents have to wait until this one is over.
                key = screen.next_key() => if key? == KeyCommand::Quit {
                    return Ok(screen.view.reports);
                },
            }
        };
        screen.view.end(report);
    }
    Ok(screen.view.reports)
}
