//! `mainstay cluster correct-time`: brings the time of the cluster to that of its machines.

use clap::Args;
use mainstay_client::CorrectTimeResponse;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::size;
use mainstay_status::offset_text;
use serde_json::json;

use super::print;
use crate::{GlobalArgs, connect, output};

/// Correct the time of the cluster if it differs from the clocks of its machines
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster correct-time --dry-run
  mainstay cluster correct-time

First make sure that the clocks of the machines are right. A cluster that is behind them is set forward, so
keys may expire at once. One that is ahead runs 10 % slow until it is right, because its time never goes back.")]
pub struct CorrectTimeArgs {
    /// Show what would happen; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Describes how the cluster's time differs from the clocks of its machines, and what the correction does.
fn describe(c: CorrectTimeResponse, is_done: bool) -> String {
    let more = if c.more { "at least " } else { "" };
    let keys = c.expiring_keys;
    let wait = size::millis(c.offset_ms.unsigned_abs().saturating_mul(10));
    let effect = match (c.offset_ms < 0, is_done) {
        (true, false) => format!("setting it forward lets {more}{} expire at once", counted(keys, "key")),
        (true, true) => format!("it was set forward, and {more}{} expired", counted_as(keys, "key has", "keys have")),
        (false, false) => format!("it would run 10 % slow for {wait}, and times to live would last that much longer"),
        (false, true) => format!("it runs 10 % slow for {wait}"),
    };
    format!("the time of the cluster {} {}; {effect}", if is_done { "was" } else { "is" }, offset_text(c.offset_ms))
}

pub(super) async fn run(
    global: &GlobalArgs,
    CorrectTimeArgs { dry_run, yes }: CorrectTimeArgs,
) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let mut found = client.correct_time(true).await?;
    if !dry_run {
        if !output::confirm(&format!("Correct the time? Now {}.", describe(found, false)), yes)? {
            output::eprint("nothing was changed");
            return Ok(Exit::Failed);
        }
        found = client.correct_time(false).await?;
    }
    let CorrectTimeResponse { offset_ms, expiring_keys, more } = found;
    let report = json!({ "offset_ms": offset_ms, "expiring_keys": expiring_keys, "more": more, "dry_run": dry_run });
    print(global, report, || describe(found, !dry_run))
}
