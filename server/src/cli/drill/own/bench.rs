//! `mainstay bench`: puts load on a running cluster, and checks every write against the ledger.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::rounds::{Ended, Options, Rounds};
use super::tally::Measured;
use super::{PREFIX, exit, interruptible, judge, verdict_text};
use crate::cli::drill::Verdict;
use crate::cli::drill::console::Console;
use crate::cli::{Global, output};
use crate::codes::Exit;
use crate::format::time;

/// Number of records that stay unchanged during the run.
const RECORDS: u64 = 500;

/// Measure throughput, latency and lost writes of a running cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay bench --endpoints db1:7400,db2:7400,db3:7400
  mainstay bench --for 1h --writes-per-second 200 -o json
  mainstay bench --writes-per-second 100000 --clients 32     find the highest rate

It writes values of about 500 bytes under a new prefix, reads them back, and deletes them. It touches no other keys.
Exit codes: 0 nothing was lost, 3 something could not be checked or deleted, 4 a write was lost or a read was wrong.")]
pub struct BenchArgs {
    /// Time under load
    #[arg(long = "for", default_value = "10s", value_parser = time::parse_duration, value_name = "DURATION")]
    time: Duration,
    /// Writes per second of all clients together
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000), value_name = "N")]
    writes_per_second: u32,
    /// Number of clients that write; each has up to 128 writes in flight
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256), value_name = "N")]
    clients: u32,
    /// Start of all keys; the run adds a random name to it
    #[arg(long, default_value = PREFIX, value_name = "PREFIX")]
    prefix: String,
    /// Seed for values and the mix of writes
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Parent of the directory for the ledger [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    verdict: Verdict,
    reasons: Vec<String>,
    #[serde(flatten)]
    measured: Measured,
}

/// Runs the load, and prints what was measured.
///
/// # Errors
/// Fails if the load cannot start, for example because the user may not write.
pub async fn run(global: &Global, args: BenchArgs) -> anyhow::Result<Exit> {
    let BenchArgs { time, writes_per_second, clients, prefix, seed, dir } = args;
    let options =
        Options { prefix, clients, writes_per_second, records: RECORDS, seed, dir, keep: false, ends_at_loss: false };
    let console = Console::new();
    let stop = CancellationToken::new();
    let work = async {
        let mut rounds = Rounds::start(global, options, &console, stop.clone()).await?;
        rounds.during(tokio::time::timeout(time, stop.cancelled())).await.ok();
        anyhow::Ok(rounds.finish().await)
    };
    let Some((ended, is_interrupted)) = interruptible(&stop, work).await else { return Ok(Exit::Interrupted) };
    drop(console);
    let Ended { measured, failed, unchecked } = ended?;
    let (verdict, reasons) = judge(failed, unchecked);
    let report = Report { verdict, reasons, measured };
    let text = || format!("{}\n{}", report.measured.text(), verdict_text(verdict, &report.reasons));
    output::print(global.output, &report, text)?;
    Ok(exit(verdict, is_interrupted))
}
