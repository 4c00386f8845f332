//! Measures what watches cost the writers of one node. Rounds with and without watches take turns.
//!
//! `cargo bench -p mainstay-benches --bench watches -- [prefixes|fan-out] [--quick] [--json FILE]`

use std::time::Duration;

use anyhow::Context;
use hdrhistogram::Histogram;
use mainstay_benches::load::{Args, Rate, repeat, value};
use mainstay_benches::{Nodes, binary, figure};
use mainstay_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;

const VALUE_BYTES: usize = 100;
const WATCHES_PER_CLIENT: usize = 100;

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse(&["prefixes", "fan-out"])?;
    let nodes = Nodes::start(&binary()?, 1, "async")?;
    let client = Client::connect(&nodes.endpoints)?;
    client.put("ready", "").await?;
    if args.wants("fan-out") {
        fan_out(&args, &nodes, &client).await?;
    }
    if args.wants("prefixes") {
        prefixes(&args, &nodes, &client).await?;
    }
    Ok(())
}

/// Starts a task for each prefix that receives `changes` changes.
async fn watch(nodes: &Nodes, prefixes: &[String], changes: u64) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
    let mut tasks = JoinSet::new();
    for prefixes in prefixes.chunks(WATCHES_PER_CLIENT) {
        let client = Client::connect(&nodes.endpoints)?;
        for prefix in prefixes {
            let mut watch = client.watch(0, prefix.as_str(), 0).await?;
            tasks.spawn(async move {
                for _ in 0..changes {
                    watch.next().await?.context("the watch has ended")?;
                }
                Ok(())
            });
        }
    }
    Ok(tasks)
}

async fn prefixes(args: &Args, nodes: &Nodes, client: &Client) -> anyhow::Result<()> {
    println!("64 tasks write keys that lie between the prefixes of the watches");
    let rounds = if args.quick { 1 } else { 9 };
    let puts = if args.quick { 2000 } else { 100_000 };
    let mut results = [(0, Vec::new()), (1000, Vec::new())];
    for _ in 0..rounds {
        for (watches, rates) in &mut results {
            let prefixes: Vec<_> = (0..*watches).map(|n| format!("{n}/watched/")).collect();
            let mut watchers = watch(nodes, &prefixes, 1).await?;
            let work = repeat(client, puts, |client, n| async move {
                client.put(format!("{}/written/{n}", n % 1000), value(n, VALUE_BYTES)).await?;
                Ok(())
            });
            rates.push(Rate::of(nodes, puts, work).await?);
            anyhow::ensure!(watchers.try_join_next().is_none(), "a watch has ended");
            watchers.shutdown().await;
        }
    }
    for (watches, rates) in results {
        let name = format!("{watches} watches");
        let rate = Rate::median(&rates);
        figure(args.json.as_deref(), "put", &name, rate.per_second, "op/s", None)?;
        figure(args.json.as_deref(), "put-cpu", &name, rate.processor_us, "us", None)?;
    }
    Ok(())
}

async fn fan_out(args: &Args, nodes: &Nodes, client: &Client) -> anyhow::Result<()> {
    println!("1,000 writes a second to one prefix; every watch must receive all of them");
    let rounds = if args.quick { 1 } else { 5 };
    let puts = if args.quick { 300 } else { 3000 };
    let empty = Histogram::<u64>::new(3)?;
    let mut results = [0, 100].map(|watches| (watches, empty.clone(), Vec::new()));
    for _ in 0..rounds {
        for (watches, latencies, rates) in &mut results {
            let watchers = watch(nodes, &vec!["hot/".to_owned(); *watches], puts).await?;
            let work = async {
                write_steadily(client, puts, latencies).await?;
                watchers.join_all().await.into_iter().collect()
            };
            rates.push(Rate::of(nodes, puts, work).await?);
        }
    }
    for (watches, latencies, rates) in results {
        let name = format!("{watches} watches");
        let rate = Rate::median(&rates);
        for (workload, value, unit) in [
            ("steady-events", rate.per_second * watches as f64, "events/s"),
            ("steady-put-p50", latencies.value_at_quantile(0.5) as f64, "us"),
            ("steady-put-p99", latencies.value_at_quantile(0.99) as f64, "us"),
            ("steady-put-cpu", rate.processor_us, "us"),
        ] {
            figure(args.json.as_deref(), workload, &name, value, unit, None)?;
        }
    }
    Ok(())
}

/// Starts a write every millisecond, however long the earlier ones take.
async fn write_steadily(client: &Client, puts: u64, latencies: &mut Histogram<u64>) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut writes = JoinSet::new();
    for n in 0..puts {
        ticks.tick().await;
        let client = client.clone();
        let start = Instant::now();
        writes
            .spawn(async move { client.put(format!("hot/{n}"), value(n, VALUE_BYTES)).await.map(|_| start.elapsed()) });
    }
    for took in writes.join_all().await {
        latencies.record(u64::try_from(took?.as_micros())?)?;
    }
    Ok(())
}
