//! Measures links between clusters: what a link costs the writers, how fast it pulls, and what the other cluster lacks.
//!
//! `cargo bench -p mainstay-benches --bench links -- [writers|copy|lag] [--quick] [--json FILE]`
//!
//! Each cluster has one node, and the network between them has no delay.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use mainstay_benches::load::{Args, Rate, repeat, value};
use mainstay_benches::{Nodes, Signal, binary, figure};
use mainstay_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;

const VALUE_BYTES: usize = 100;
/// The load under which the lag is measured.
const PUTS_PER_MS: u64 = 10;

struct Region {
    nodes: Nodes,
    client: Client,
}

impl Region {
    async fn start(binary: &Path) -> anyhow::Result<Self> {
        let nodes = Nodes::start(binary, 1, "async")?;
        let client = Client::connect(&nodes.endpoints)?;
        client.get("ready").await?;
        Ok(Self { nodes, client })
    }

    async fn linked(binary: &Path) -> anyhow::Result<[Self; 2]> {
        let both = [Self::start(binary).await?, Self::start(binary).await?];
        let invitation = both[0].client.invite_link("eu", &[]).await?;
        both[1].client.join_link(invitation, "us", &[], false).await?;
        both[0].until_pulled().await?;
        both[1].until_pulled().await?;
        Ok(both)
    }

    /// Waits until the other cluster has confirmed all writes of this one.
    async fn until_pulled(&self) -> anyhow::Result<()> {
        let end = Instant::now() + Duration::from_secs(600);
        while self.client.links().await?.links.first().is_none_or(|link| link.rpo_records != Some(0)) {
            ensure!(Instant::now() < end, "the link does not catch up");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    async fn write(&self, round: u64, puts: u64) -> anyhow::Result<Rate> {
        let work = repeat(&self.client, puts, move |client, n| async move {
            client.put(format!("{round}/{n}"), value(n, VALUE_BYTES)).await?;
            Ok(())
        });
        Rate::of(&self.nodes, puts, work).await
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse(&["writers", "copy", "lag"])?;
    let binary = binary()?;
    if args.wants("writers") {
        writers(&args, &binary).await?;
    }
    if args.wants("copy") {
        copy(&args, &binary).await?;
    }
    if args.wants("lag") {
        lag(&args, &binary).await?;
    }
    Ok(())
}

/// The other cluster shares the processors here, but would not in another region. So there are two figures with a link.
async fn writers(args: &Args, binary: &Path) -> anyhow::Result<()> {
    println!(
        "64 tasks put keys; rounds without a link, with a link whose reader has died, and with a working link take turns"
    );
    let (rounds, puts) = if args.quick { (1, 2000) } else { (9, 100_000) };
    let alone = Region::start(binary).await?;
    let [unread, _] = Region::linked(binary).await?;
    let [read, _reader] = Region::linked(binary).await?;
    let mut results =
        [("no link", &alone), ("link, not read", &unread), ("link, read", &read)].map(|r| (r, Vec::new()));
    for round in 0..rounds {
        for ((_, region), rates) in &mut results {
            rates.push(region.write(round, puts).await?);
        }
        read.until_pulled().await?;
    }
    for ((name, _), rates) in results {
        let rate = Rate::median(&rates);
        figure(args.json.as_deref(), "put", name, rate.per_second, "op/s", None)?;
        figure(args.json.as_deref(), "put-cpu", name, rate.processor_us, "us", None)?;
    }
    Ok(())
}

async fn copy(args: &Args, binary: &Path) -> anyhow::Result<()> {
    println!("the reader is paused while single puts are written, and then catches up");
    let (rounds, puts) = if args.quick { (1, 2000) } else { (5, 200_000) };
    let [eu, us] = Region::linked(binary).await?;
    let mut rates = Vec::new();
    for round in 0..rounds {
        us.nodes.signal(Signal::STOP)?;
        eu.write(round, puts).await?;
        let last = format!("last/{round}");
        eu.client.put(last.as_str(), "").await?;
        // Asking for the state of the link would cost more than a read.
        let copied = async {
            us.nodes.signal(Signal::CONT)?;
            while us.client.get(last.as_str()).await?.is_none() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(())
        };
        rates.push(Rate::of(&us.nodes, puts, copied).await?);
        us.client.get(format!("{round}/{}", puts - 1)).await?.context("a key was not pulled")?;
    }
    let rate = Rate::median(&rates);
    figure(args.json.as_deref(), "link-copy", "mainstay", rate.per_second, "changes/s", None)?;
    figure(args.json.as_deref(), "link-copy-cpu", "mainstay", rate.processor_us, "us", None)
}

async fn lag(args: &Args, binary: &Path) -> anyhow::Result<()> {
    println!("10,000 puts a second; the time until a watch at the other cluster gets a put, and the promise of status");
    let duration = Duration::from_secs(if args.quick { 1 } else { 15 });
    let [eu, us] = Region::linked(binary).await?;
    let mut load = JoinSet::new();
    load.spawn(write_steadily(eu.client.clone()));
    let mut changes = us.client.watch(0, "probe", 0).await?;
    let mut arrived = Histogram::<u64>::new(3)?;
    let mut promised = arrived.clone();
    let end = Instant::now() + duration;
    while Instant::now() < end {
        eu.client.put("probe", "").await?;
        let acked = Instant::now();
        tokio::time::timeout(Duration::from_secs(60), changes.next()).await.context("a put does not arrive")??;
        arrived.record(u64::try_from(acked.elapsed().as_micros())?)?;
        tokio::time::sleep(Duration::from_millis(7)).await;
        let rpo_ms = eu.client.links().await?.links.first().and_then(|link| link.rpo_ms);
        promised.record(1000 * rpo_ms.context("status promises nothing")?)?;
    }
    load.try_join_next().transpose()?.transpose()?;
    for (name, times) in [("link-lag", arrived), ("link-rpo", promised)] {
        for (part, quantile) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
            let ms = times.value_at_quantile(quantile) as f64 / 1000.0;
            figure(args.json.as_deref(), &format!("{name}-{part}"), "mainstay", ms, "ms", None)?;
        }
    }
    Ok(())
}

/// Starts puts every millisecond, however long the earlier ones take. Ends only if one fails.
async fn write_steadily(client: Client) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut writes = JoinSet::new();
    for n in 0u64.. {
        if n.is_multiple_of(PUTS_PER_MS) {
            ticks.tick().await;
        }
        let client = client.clone();
        writes.spawn(async move { client.put(format!("load/{n}"), value(n, VALUE_BYTES)).await });
        while let Some(written) = writes.try_join_next() {
            written??;
        }
    }
    Ok(())
}
