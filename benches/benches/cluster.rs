//! Measures puts, gets and scans on one node, and on three nodes in each mode, and transactions on one key. The nodes are real
//! processes on this machine.
//!
//! `cargo bench -p mainstay-benches --bench cluster -- [modes|hot-key] [--quick] [--json FILE]`
//!
//! Two parts run only if they are named. `day [--gib N] [--keep DIR]` runs a mixed load on real data, through a backup and failures.
//! With `--keep`, the next run reuses the imported data. `cold-gets` reads from a slow disk.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use hdrhistogram::Histogram;
use mainstay_benches::day::{Day, cold_gets};
use mainstay_benches::load::{key, value};
use mainstay_benches::{Nodes, binary, figure, load};
use mainstay_client::{Client, Condition, Scan, Write};

#[derive(Clone)]
struct Plan {
    seconds: Duration,
    keys: u64,
    rounds: usize,
    json: Option<PathBuf>,
    binary: PathBuf,
    /// The only part to run.
    part: Option<String>,
}

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let mut plan =
        Plan { seconds: Duration::from_secs(5), keys: 50_000, rounds: 3, json: None, binary: binary()?, part: None };
    let mut gib = 1.0;
    let mut keep = None;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--quick" => (plan.seconds, plan.keys, plan.rounds) = (Duration::from_secs(2), 10_000, 1),
            "--json" => plan.json = Some(args.next().context("--json needs a file")?.into()),
            "--gib" => gib = args.next().and_then(|n| n.parse().ok()).context("--gib needs a number")?,
            "--keep" => keep = Some(args.next().context("--keep needs a directory")?.into()),
            "modes" | "hot-key" | "day" | "cold-gets" => plan.part = Some(arg),
            // Cargo passes this to every benchmark.
            "--bench" => {}
            other => anyhow::bail!(
                "unknown argument {other}; use modes, hot-key, day, cold-gets, --quick, --json, --gib or --keep"
            ),
        }
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    match plan.part.as_deref() {
        Some("day") => {
            let day = Day { binary: plan.binary, gib, phase: plan.seconds * 12, keep, json: plan.json };
            return runtime.block_on(day.run());
        }
        Some("cold-gets") => return runtime.block_on(cold_gets::run(&plan.binary, plan.json.as_deref())),
        _ => {}
    }
    let runs = |part| plan.part.as_deref().is_none_or(|only| only == part);
    if runs("hot-key") {
        runtime.block_on(hot_key(&plan))?;
    }
    if !runs("modes") {
        return Ok(());
    }
    println!("1 KiB values, 16-byte keys, medians of {} runs of {:?}", plan.rounds, plan.seconds);
    for (n, mode, name) in [
        (1, "async", "one node"),
        (3, "async", "three nodes async"),
        (3, "semi-sync:1", "three nodes semi-sync"),
        (3, "quorum", "three nodes quorum"),
        (3, "sync", "three nodes sync"),
    ] {
        let nodes = Nodes::start(&plan.binary, n, mode)?;
        runtime.block_on(measure(&plan, &nodes, name))?;
    }
    Ok(())
}

async fn measure(plan: &Plan, nodes: &Nodes, name: &str) -> anyhow::Result<()> {
    let client = Client::connect(&nodes.endpoints)?;
    let file = plan.json.as_deref();
    for clients in [1, 16, 64] {
        let (rate, p50, p99) = rounds(plan, &client, clients, Kind::Put).await?;
        figure(file, &format!("put-{clients}"), name, rate, "op/s", None)?;
        figure(file, &format!("put-{clients}-p50"), name, p50, "us", None)?;
        figure(file, &format!("put-{clients}-p99"), name, p99, "us", None)?;
    }
    for clients in [1, 16] {
        let (rate, p50, p99) = rounds(plan, &client, clients, Kind::Get).await?;
        figure(file, &format!("get-{clients}"), name, rate, "op/s", None)?;
        figure(file, &format!("get-{clients}-p50"), name, p50, "us", None)?;
        figure(file, &format!("get-{clients}-p99"), name, p99, "us", None)?;
    }
    let start = Instant::now();
    let mut scan = client.scan(Scan::all()).await?;
    let mut entries = 0u64;
    while scan.next().await?.is_some() {
        entries += 1;
    }
    figure(file, "scan", name, entries as f64 / start.elapsed().as_secs_f64(), "entries/s", None)
}

/// Compares transactions on one key with plain puts to different keys. All values are short, like a number.
async fn hot_key(plan: &Plan) -> anyhow::Result<()> {
    let file = plan.json.as_deref();
    let turn = Plan { seconds: plan.seconds / 4, rounds: 1, ..plan.clone() };
    let mut kinds = [(Kind::ShortPut, "short-put"), (Kind::Increment, "increment"), (Kind::PutIf, "put-if")]
        .map(|(kind, name)| (kind, name, Vec::new()));
    // They take short turns, because the speed of a machine changes within a minute.
    for _ in 0..5 * plan.rounds {
        for (kind, _, rates) in &mut kinds {
            // Each gets a new node, so that none pays for the compactions of another.
            let nodes = Nodes::start(&plan.binary, 1, "async")?;
            let client = Client::connect(&nodes.endpoints)?;
            client.put(key(0), "0").await?;
            rates.push(rounds(&turn, &client, 256, *kind).await?.0);
        }
    }
    let mut plain = None;
    for (_, name, rates) in kinds {
        let rate = load::median(rates).unwrap_or_default();
        figure(file, &format!("{name}-256"), "one node", rate, "op/s", None)?;
        match plain {
            Some(plain) => figure(file, &format!("{name}-share"), "one node", 100.0 * rate / plain, "% of puts", None)?,
            None => plain = Some(rate),
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum Kind {
    Put,
    Get,
    ShortPut,
    Increment,
    PutIf,
}

/// Returns the median rate in operations per second, and p50 and p99 of the latency in microseconds.
async fn rounds(plan: &Plan, client: &Client, clients: u64, kind: Kind) -> anyhow::Result<(f64, f64, f64)> {
    let mut rates = Vec::new();
    let mut latencies = Histogram::<u64>::new(3)?;
    for _ in 0..plan.rounds {
        let next = Arc::new(AtomicU64::new(0));
        let start = Instant::now();
        let tasks: Vec<_> = (0..clients)
            .map(|_| tokio::spawn(one(client.clone(), kind, plan.keys, plan.seconds, start, Arc::clone(&next))))
            .collect();
        for t in tasks {
            latencies.add(t.await??)?;
        }
        rates.push(next.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64());
    }
    let rate = load::median(rates).unwrap_or_default();
    Ok((rate, latencies.value_at_quantile(0.5) as f64, latencies.value_at_quantile(0.99) as f64))
}

async fn one(
    client: Client,
    kind: Kind,
    keys: u64,
    seconds: Duration,
    start: Instant,
    next: Arc<AtomicU64>,
) -> anyhow::Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3)?;
    let value = value(0, 1024);
    while start.elapsed() < seconds {
        let i = next.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15) % keys;
        let before = Instant::now();
        match kind {
            Kind::Put => drop(client.put(key(i), value.as_slice()).await?),
            Kind::ShortPut => drop(client.put(key(i), "1000000").await?),
            Kind::Increment => drop(client.increment(key(0), 1).await?),
            Kind::PutIf => {
                drop(client.write(Write::new().condition(Condition::exists(key(0))).put(key(0), "1000000")).await?)
            }
            Kind::Get => drop(client.get(key(i)).await?),
        }
        latencies.record(u64::try_from(before.elapsed().as_micros())?)?;
    }
    Ok(latencies)
}
