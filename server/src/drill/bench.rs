//! `mainstay bench`: puts load on a running cluster, and checks every write against the ledger.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mainstay_drill::live::judge;
use mainstay_drill::live::rounds::{LoadOptions, LoadResult, RoundRunner};
use mainstay_drill::live::tally::{Interruption, Interruptions, Latency, Measurements};
use mainstay_drill::{Judgment, ProgressCallback, Verdict};
use mainstay_node::codes::Exit;
use mainstay_status::format::time;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::signals::{Ended, exit, interruptible};
use super::spinner::Spinner;
use crate::failure::usage;
use crate::{GlobalArgs, connect, output};

/// The default of `--prefix`.
pub(super) const PREFIX: &str = "mainstay-bench/";
const PREFIX_BYTES_MAX: usize = 200;
/// Number of records that stay unchanged during the run.
const RECORDS: u64 = 500;

/// Measure throughput, latency and lost writes of a running cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay bench --endpoints db1:7400,db2:7400,db3:7400
  mainstay bench --for 1h --writes-per-second 200 -o json
  mainstay bench --writes-per-second 100000 --clients 32  # find the highest rate

It writes values of about 500 bytes under a new prefix, reads them back, and deletes them. It touches no other keys.
Exit codes: 0 nothing was lost, 3 more than 1 % of the calls failed or something could not be checked or deleted,
4 a write was lost or a read was wrong.")]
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
    measured: Measurements,
}

/// Runs the load, and prints what was measured.
///
/// # Errors
/// Fails if the load cannot start, for example because the user may not write.
pub(crate) async fn run(global: &GlobalArgs, args: BenchArgs) -> anyhow::Result<Exit> {
    let BenchArgs { time, writes_per_second, clients, prefix, seed, dir } = args;
    let options = LoadOptions {
        prefix,
        time: Some(time),
        clients,
        writes_per_second,
        records: RECORDS,
        seed,
        dir,
        keep: false,
        ends_at_loss: false,
    };
    output::note_if_unoptimized();
    let spinner = Spinner::new();
    let progress = |text| spinner.line(text);
    let stop = CancellationToken::new();
    let work = async {
        let mut rounds = start_load(global, options, &progress, &stop).await?;
        rounds.during(tokio::time::timeout(time, stop.cancelled())).await.ok();
        anyhow::Ok(rounds.finish().await)
    };
    let Some(Ended { result: ended, is_interrupted }) = interruptible(&stop, work).await else {
        return Ok(Exit::Interrupted);
    };
    drop(spinner);
    let LoadResult { measured, failed, unchecked } = ended?;
    let Judgment { verdict, reasons } = judge(failed, unchecked);
    let report = Report { verdict, reasons, measured };
    let text = || format!("{}\n{}", measured_text(&report.measured), verdict_text(verdict, &report.reasons));
    output::print(global.output, &report, text)?;
    Ok(exit(verdict, is_interrupted))
}

/// Starts the load on the cluster that the global options name.
pub(super) async fn start_load<'a>(
    global: &GlobalArgs,
    options: LoadOptions,
    progress: ProgressCallback<'a>,
    stop: &CancellationToken,
) -> anyhow::Result<RoundRunner<'a>> {
    if options.prefix.len() > PREFIX_BYTES_MAX {
        return Err(usage(format!("--prefix has more than {PREFIX_BYTES_MAX} bytes")));
    }
    RoundRunner::start(|| connect::client(global), options, progress, stop.clone()).await
}

pub(super) fn measured_text(measured: &Measurements) -> String {
    let Measurements { acked, seconds, acked_per_second, writes_per_second, failed, shed, reads, reads_failed, .. } =
        measured;
    let mut lines = vec![format!(
        "writes         {acked} acknowledged in {seconds:.1} s: {acked_per_second:.0} a second of {writes_per_second} \
         planned"
    )];
    if *failed > 0 {
        let codes: Vec<_> = measured.errors.iter().map(|(code, n)| format!("{n} {code}")).collect();
        lines.push(format!("failed writes  {failed} ({})", codes.join(", ")));
    }
    if *shed > 0 {
        lines.push(format!("not sent       {shed} in all, because too many writes were in flight"));
    }
    lines.push(format!("write latency  {}", latency_text(measured.write_latency.as_ref())));
    lines.push(format!("reads          {reads} answered, {reads_failed} failed, {} stale", measured.stale_reads));
    lines.push(format!("read latency   {}", latency_text(measured.read_latency.as_ref())));
    let Interruptions { threshold_s, count, total_s, longest } = &measured.interruptions;
    lines.push(match longest.first() {
        Some(Interruption { at, seconds }) => {
            format!("interruptions  {count}, together {total_s:.2} s; the longest took {seconds:.2} s at {at}")
        }
        None => format!("interruptions  none of {threshold_s:.1} s or more"),
    });
    if measured.ledger_max_ms / 1e3 >= *threshold_s {
        let seconds = measured.ledger_max_ms / 1e3;
        lines.push(format!("               the ledger on this machine held up writes for up to {seconds:.2} s"));
    }
    lines.push(format!("new primaries  {}", measured.new_epochs));
    lines.push(format!("lost writes    {}", measured.counts.lost));
    lines.extend(measured.findings.iter().take(3).map(|finding| format!("               {finding}")));
    lines.join("\n")
}

fn latency_text(latency: Option<&Latency>) -> String {
    let Some(Latency { p50_ms, p99_ms, p999_ms, max_ms }) = latency else { return "-".to_owned() };
    format!("median {p50_ms:.1} ms, 99 % {p99_ms:.1} ms, 99.9 % {p999_ms:.1} ms, maximum {max_ms:.1} ms")
}

pub(super) fn verdict_text(verdict: Verdict, reasons: &[String]) -> String {
    let reasons = reasons.iter().map(|why| format!("\n  {why}"));
    format!("verdict        {}{}", verdict.as_str(), reasons.collect::<String>())
}
