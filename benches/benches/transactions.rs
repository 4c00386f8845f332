//! Measures the transactions of the client on three nodes: their price, their conflicts, and how long they hold up other writers.
//!
//! `cargo bench -p mainstay-benches --bench transactions`

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::TryStreamExt;
use futures::future::try_join_all;
use mainstay_benches::{Nodes, binary};
use mainstay_client::{Client, Condition, Error, Scan, Transaction, Write};

const TURN: Duration = Duration::from_secs(3);
const ROUNDS: usize = 5;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let nodes = Nodes::start(&binary()?, 3, "quorum")?;
    let client = Client::connect(&nodes.endpoints)?;
    client.put("ready", "").await?;
    for _ in 0..ROUNDS {
        let by_hand = repeat(64, async |task| update_by_hand(&client, &format!("own/{task}")).await).await?;
        let runs = AtomicU64::new(0);
        let own = repeat(64, async |task| update(&client, &[&format!("own/{task}")], &runs).await).await?;
        let share = 100.0 * own.len() as f64 / by_hand.len() as f64;
        println!("own keys, 64 tasks: {share:.0} % of the rate by hand; {} against {}", tail(own), tail(by_hand));
    }
    let mut conflicts = Vec::new();
    for _ in 0..4 * ROUNDS {
        let runs = AtomicU64::new(0);
        try_join_all((0..50).map(|_| update(&client, &["a", "b"], &runs))).await?;
        conflicts.push(runs.into_inner() - 50);
    }
    conflicts.sort_unstable();
    println!("50 transfers at once, conflicts: {conflicts:?}");
    let clients = (0..8).map(|_| Client::connect(&nodes.endpoints)).collect::<Result<Vec<_>, _>>()?;
    for tasks in [1, 8] {
        let runs = AtomicU64::new(0);
        let times = repeat(tasks, async |task| update(&clients[task], &["a", "b"], &runs).await).await?;
        let done = times.len();
        let runs = runs.into_inner();
        println!("the same keys, {tasks} clients: {done} commits in {runs} runs; {}", tail(times));
    }
    hold_up(&client).await
}

/// Lets tasks repeat an operation for one turn. Returns the duration of each.
async fn repeat(tasks: usize, operation: impl AsyncFn(usize) -> Result<(), Error>) -> Result<Vec<Duration>> {
    let end = Instant::now() + TURN;
    let task = async |task| {
        let mut times = Vec::new();
        while let Some(began) = Some(Instant::now()).filter(|now| *now < end) {
            operation(task).await?;
            times.push(began.elapsed());
        }
        Ok::<_, Error>(times)
    };
    Ok(try_join_all((0..tasks).map(task)).await?.concat())
}

fn tail(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100];
    format!("median {:.1?}, p99 {:.1?}, longest {:.1?}", at(50), at(99), at(100))
}

async fn update(client: &Client, keys: &[&str], runs: &AtomicU64) -> Result<(), Error> {
    let function = async |tx: Transaction| {
        runs.fetch_add(1, Relaxed);
        for key in keys {
            tx.get(*key).await?;
            tx.put(*key, "1000");
        }
        Ok(())
    };
    client.transaction(function).await
}

async fn update_by_hand(client: &Client, key: &str) -> Result<(), Error> {
    let unchanged = client.get(key).await?.map_or(Condition::absent(key), |old| Condition::version(key, old.version));
    client.write(Write::new().put(key, "1000").condition(unchanged)).await.map(drop)
}

/// Measures the puts of one writer beside transactions that scan.
async fn hold_up(client: &Client) -> Result<()> {
    let write_all = async |prefix: &str, keys: u64, value: Option<&[u8]>| {
        for first in (0..keys).step_by(10_000) {
            let keys = (first..first + 10_000).map(|n| format!("{prefix}{n:09}"));
            let add =
                |write: Write, key| if let Some(value) = value { write.put(key, value) } else { write.delete(key) };
            client.write(keys.fold(Write::new(), add)).await?;
        }
        Ok::<_, Error>(())
    };
    let beside = async |what: &str, prefix: &str, writes: bool| {
        let function = async |tx: Transaction| {
            tx.scan(Scan::prefix(prefix).keys_only()).try_for_each(async |_| Ok(())).await?;
            if writes {
                tx.put("result", "");
            }
            Ok(())
        };
        let (puts, scans) = tokio::try_join!(
            repeat(1, async |_| client.put("other", "").await.map(drop)),
            repeat(1, async |_| client.transaction(function).await)
        )?;
        println!("{what}: {}; puts beside them: {}", tail(scans), tail(puts));
        anyhow::Ok(())
    };
    write_all("large/", 100_000, Some(&[7; 100])).await?;
    beside("scans of 100,000 keys that write nothing", "large/", false).await?;
    beside("scans of 100,000 keys that write", "large/", true).await?;
    write_all("job/", 1_000_000, Some(&[7; 100])).await?;
    write_all("job/", 1_000_000, None).await?;
    beside("scans of a queue after a million deletes", "job/", true).await
}
