//! `mainstay demo`: a cluster of three nodes that the user breaks with single keys. Without a terminal, it shows a short
//! tour instead. Everything is measured like in a drill.

mod screen;
mod view;

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio::signal::unix::SignalKind;

use super::signals::signaled;
use crate::cli::output::{self, Format};
use crate::cli::terminal;
use crate::codes::Exit;
use crate::drill::scenario::demo::{Accident, Live, Outcome};
use crate::drill::{CAN_CUT, Options};
use screen::{Key, Screen};
use view::{View, table};

/// Writes per second. Low, so that the demo leaves the machine usable and fills its disk slowly.
const WRITES_PER_SECOND: u32 = 100;
/// The demo ends after this time, because its data only grows.
const TIME_MAX: Duration = Duration::from_secs(30 * 60);

/// Try a cluster of three nodes on this machine, and break it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay demo            kill nodes and delete data with single keys
  mainstay demo | cat      without a terminal: a short tour that ends by itself
  mainstay demo -o json    the tour's measurements

The cluster runs in a new directory and is gone when the demo ends. It never touches a live cluster.
Exit code 4 if an acknowledged write was lost.")]
pub struct DemoArgs {}

/// The result of the demo.
#[derive(Serialize)]
struct Report<'a> {
    accidents: &'a [Outcome],
}

fn settings() -> Options {
    Options {
        mode: vec!["quorum".to_owned()],
        max_lag: None,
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
    }
}

/// Runs the demo until the user ends it. Nothing keeps running afterward.
///
/// # Errors
/// Fails if the cluster does not start or does not recover.
pub(crate) async fn run(format: Format, _: DemoArgs) -> anyhow::Result<Exit> {
    let outcomes = tokio::select! {
        // Handle signals before the first node starts.
        biased;
        // Dropping the demo ends its nodes and deletes its directory.
        () = signaled(SignalKind::terminate()) => return Ok(Exit::Interrupted),
        () = signaled(SignalKind::hangup()) => return Ok(Exit::Interrupted),
        () = signaled(SignalKind::interrupt()) => return Ok(Exit::Interrupted),
        outcomes = show(format) => outcomes?,
    };
    if !outcomes.is_empty() {
        output::print(format, &Report { accidents: &outcomes }, || table(&outcomes))?;
    }
    let is_good = outcomes.iter().all(|o| o.lost_writes == 0 && o.problems.is_empty());
    Ok(if is_good { Exit::Ok } else { Exit::NegativeVerdict })
}

async fn show(format: Format) -> anyhow::Result<Vec<Outcome>> {
    let settings = settings();
    output::eprint("starting three nodes, a bucket and some load…");
    let mut live = Live::start(&settings, &drop).await?;
    if format == Format::Table && terminal::is_interactive() {
        interact(&mut live).await
    } else {
        tour(&mut live).await
    }
}

/// Causes all accidents without asking.
async fn tour(live: &mut Live<'_>) -> anyhow::Result<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    for accident in [Accident::Kill, Accident::Cut, Accident::Delete] {
        if accident == Accident::Cut && !CAN_CUT {
            continue;
        }
        output::eprint(format!("{}…", view::doing(accident)));
        outcomes.push(live.cause(accident).await?);
    }
    Ok(outcomes)
}

/// Shows the cluster, and causes the accidents that the user chooses.
async fn interact(live: &mut Live<'_>) -> anyhow::Result<Vec<Outcome>> {
    let mut screen = Screen::open(View::new(live)?)?;
    let end = tokio::time::sleep(TIME_MAX);
    let mut end = pin!(end);
    loop {
        let key = tokio::select! {
            key = screen.next_key() => key?,
            () = &mut end => Key::Quit,
        };
        let Key::Cause(accident) = key else { break };
        screen.view.begin(accident);
        let mut happening = pin!(live.cause(accident));
        let outcome = loop {
            tokio::select! {
                outcome = &mut happening => break outcome?,
                // Other accidents have to wait until this one is over.
                key = screen.next_key() => if key? == Key::Quit {
                    return Ok(screen.view.outcomes);
                },
            }
        };
        screen.view.end(outcome);
    }
    Ok(screen.view.outcomes)
}
