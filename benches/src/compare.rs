//! Compares Mainstay with other systems, or with another build, under the same load. The systems take short turns, so that all of
//! them see the same machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use hdrhistogram::Histogram;
use mainstay_client::Client;
use tokio::time::Instant;

use crate::counts::{SystemCalls, allocations};
use crate::load::median;
use crate::peers::{Etcd, Redis, Store};
use crate::usage::Usage;
use crate::{Nodes, figure};

const TURN: Duration = Duration::from_secs(1);
/// Number of separate clients.
const CLIENTS: usize = 64;
/// Number of keys. All of them exist before the reads.
const KEYS: u64 = 10_000;

#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    tasks: usize,
    /// Number of clients that the tasks share.
    clients: usize,
    writes: bool,
}

const LOADS: [Load; 6] = [
    Load { name: "put-1", tasks: 1, clients: 1, writes: true },
    Load { name: "put-64", tasks: 64, clients: CLIENTS, writes: true },
    Load { name: "put-256-shared", tasks: 256, clients: 1, writes: true },
    Load { name: "get-1", tasks: 1, clients: 1, writes: false },
    Load { name: "get-64", tasks: 64, clients: CLIENTS, writes: false },
    Load { name: "get-256-shared", tasks: 256, clients: 1, writes: false },
];

/// What to compare.
#[derive(Debug)]
pub struct Comparison {
    /// The server.
    pub binary: PathBuf,
    /// Another build of the server, which takes the place of etcd.
    pub against: Option<PathBuf>,
    /// Number of turns of each system under each load.
    pub rounds: usize,
    /// The file that the figures are appended to.
    pub json: Option<PathBuf>,
}

#[derive(Clone)]
enum Any {
    Mainstay(Client),
    Etcd(Etcd),
    Redis(Redis),
}

impl Store for Any {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        match self {
            Self::Mainstay(client) => Store::put(client, key, value).await,
            Self::Etcd(client) => client.put(key, value).await,
            Self::Redis(client) => client.put(key, value).await,
        }
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        match self {
            Self::Mainstay(client) => Store::get(client, key).await,
            Self::Etcd(client) => client.get(key).await,
            Self::Redis(client) => client.get(key).await,
        }
    }
}

struct System {
    name: &'static str,
    nodes: Nodes,
    clients: Vec<Any>,
}

impl System {
    fn mainstay(name: &'static str, binary: &Path) -> anyhow::Result<Self> {
        let nodes = Nodes::start(binary, 3, "quorum")?;
        let clients = (0..CLIENTS).map(|_| Client::connect(&nodes.endpoints).map(Any::Mainstay));
        Ok(Self { name, clients: clients.collect::<Result<_, _>>()?, nodes })
    }
}

/// The result of one turn. Times are in microseconds, and costs are for one operation.
struct Turn {
    per_second: f64,
    p99: f64,
    processor_of_nodes: f64,
    processor_of_clients: f64,
    switches_of_nodes: f64,
    records_per_sync: Option<f64>,
}

/// A figure of a turn besides its rate: the end of its name, its unit, and its value.
type Figure = (&'static str, &'static str, fn(&Turn) -> Option<f64>);

const FIGURES: [Figure; 6] = [
    ("cpu", "us", |turn| Some(turn.processor_of_nodes + turn.processor_of_clients)),
    ("cpu-nodes", "us", |turn| Some(turn.processor_of_nodes)),
    ("cpu-clients", "us", |turn| Some(turn.processor_of_clients)),
    ("switches", "of the nodes", |turn| Some(turn.switches_of_nodes)),
    ("per-sync", "records", |turn| turn.records_per_sync),
    ("p99", "us", |turn| Some(turn.p99)),
];

impl Comparison {
    /// Measures three nodes of Mainstay, and three nodes of each other system that is installed.
    ///
    /// # Errors
    /// A system does not start, or an operation fails.
    pub async fn run(&self) -> anyhow::Result<()> {
        println!("100-byte values, three nodes; a write is on two of them when it returns");
        let systems = self.start().await?;
        for system in &systems {
            fill(&system.clients).await?;
        }
        for load in LOADS {
            let mut turns: Vec<_> = systems.iter().map(|_| Vec::new()).collect();
            for _ in 0..self.rounds {
                for (system, turns) in systems.iter().zip(&mut turns) {
                    turns.push(measure(system, load).await?);
                }
            }
            self.report(load, &systems, &turns)?;
        }
        for System { name, nodes, .. } in &systems {
            figure(
                self.json.as_deref(),
                "memory",
                name,
                nodes.most_memory()? as f64 / f64::from(1 << 20),
                "MiB",
                None,
            )?;
        }
        Ok(())
    }

    /// Prints the allocations and system calls for an operation. It must run in [`crate::counts::run_counted`].
    ///
    /// # Errors
    /// A node does not start, or an operation fails.
    pub async fn count(&self) -> anyhow::Result<()> {
        let other = self.against.iter().map(|binary| ("other build", binary));
        for (name, binary) in [("mainstay", &self.binary)].into_iter().chain(other) {
            let system = System::mainstay(name, binary)?;
            fill(&system.clients).await?;
            let sides = [("nodes", system.nodes.processes()), ("clients", vec![std::process::id()])];
            for load in LOADS {
                // This turn opens the connections.
                measure(&system, load).await?;
                let begin = |(_, processes): &(_, Vec<_>)| Ok((SystemCalls::start(processes), allocations(processes)?));
                let begun = sides.iter().map(begin).collect::<anyhow::Result<Vec<_>>>()?;
                let operations = run_tasks(&system.clients, load).await?.len() as f64;
                for ((side, processes), (calls, before)) in sides.iter().zip(begun) {
                    let counts = [("allocs", Some(allocations(processes)? - before)), ("syscalls", calls.stop())];
                    for (what, count) in counts {
                        let workload = format!("{}-{what}-{side}", load.name);
                        let Some(count) = count else {
                            println!("{name:<22} {workload:<26} unknown: this needs perf, and the right to use it");
                            continue;
                        };
                        figure(self.json.as_deref(), &workload, name, count as f64 / operations, "each", None)?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn start(&self) -> anyhow::Result<Vec<System>> {
        let mut systems = vec![System::mainstay("mainstay", &self.binary)?];
        if let Some(other) = &self.against {
            systems.push(System::mainstay("other build", other)?);
        } else if let Some((nodes, url)) = Etcd::start().await? {
            let clients = (0..CLIENTS).map(|_| Etcd::connect(&url).map(Any::Etcd)).collect::<Result<_, _>>()?;
            systems.push(System { name: "etcd", nodes, clients });
        }
        if let Some((nodes, addr)) = Redis::start().await? {
            let clients = try_join_all((0..CLIENTS).map(|_| Redis::connect(&addr))).await?;
            systems.push(System { name: "redis", nodes, clients: clients.into_iter().map(Any::Redis).collect() });
        }
        Ok(systems)
    }

    /// Prints the medians of each system. A ratio is the median of the ratios within each round, which share a machine.
    fn report(&self, load: Load, systems: &[System], turns: &[Vec<Turn>]) -> anyhow::Result<()> {
        let file = self.json.as_deref();
        let Some((own, others)) = turns.split_first() else { return Ok(()) };
        let ratio = |other: &[Turn], value: fn(&Turn) -> f64| {
            median(own.iter().zip(other).map(|(a, b)| value(a) / value(b))).unwrap_or_default()
        };
        let mut to_best = others.iter().map(|other| ratio(other, |turn| turn.per_second)).reduce(f64::min);
        for (system, turns) in systems.iter().zip(turns) {
            let rate = median(turns.iter().map(|turn| turn.per_second)).unwrap_or_default();
            figure(file, load.name, system.name, rate, "op/s", to_best.take())?;
            for (name, unit, value) in FIGURES {
                if let Some(value) = median(turns.iter().filter_map(value)) {
                    figure(file, &format!("{}-{name}", load.name), system.name, value, unit, None)?;
                }
            }
        }
        for (system, other) in systems.iter().skip(1).zip(others) {
            let unit = format!("% of {}", system.name);
            let share = |name: &str, value| {
                figure(file, &format!("{}-{name}", load.name), "mainstay", 100.0 * ratio(other, value), &unit, None)
            };
            share("share", |turn| turn.per_second)?;
            share("cpu-share", |turn| turn.processor_of_nodes + turn.processor_of_clients)?;
        }
        Ok(())
    }
}

/// Returns the key with this number. It has 16 bytes.
pub fn key(i: u64) -> Vec<u8> {
    format!("key-{i:012}").into_bytes()
}

/// Returns a value of this size. Half of it can be compressed.
pub fn value(bytes: u32) -> Vec<u8> {
    (0..bytes).map(|i| if i % 2 == 0 { b'v' } else { (i.wrapping_mul(2_654_435_761) >> 24) as u8 }).collect()
}

/// Writes all keys once.
async fn fill(clients: &[Any]) -> anyhow::Result<()> {
    let next = AtomicU64::new(0);
    let writers = clients.iter().map(|client| async {
        loop {
            let i = next.fetch_add(1, Ordering::Relaxed);
            if i >= KEYS {
                return anyhow::Ok(());
            }
            client.put(key(i), value(100)).await?;
        }
    });
    try_join_all(writers).await.map(drop)
}

async fn measure(System { nodes, clients, .. }: &System, load: Load) -> anyhow::Result<Turn> {
    let usage = || anyhow::Ok((nodes.usage()?, Usage::of([std::process::id()])?));
    let syncs_before = nodes.syncs()?;
    let before = usage()?;
    let start = Instant::now();
    let latencies = run_tasks(clients, load).await?;
    let took = start.elapsed();
    let after = usage()?;
    let syncs = nodes.syncs()?.zip(syncs_before).map(|(after, before)| after - before);
    let count = latencies.len() as f64;
    let (of_nodes, of_clients) = (after.0.since(&before.0), after.1.since(&before.1));
    Ok(Turn {
        per_second: count / took.as_secs_f64(),
        p99: latencies.value_at_quantile(0.99) as f64,
        processor_of_nodes: of_nodes.processor.as_secs_f64() * 1e6 / count,
        processor_of_clients: of_clients.processor.as_secs_f64() * 1e6 / count,
        switches_of_nodes: of_nodes.switches as f64 / count,
        records_per_sync: syncs.filter(|_| load.writes).map(|syncs| count / syncs),
    })
}

/// Runs the tasks of a load for one turn. Returns their latencies in microseconds.
async fn run_tasks(clients: &[Any], load: Load) -> anyhow::Result<Histogram<u64>> {
    let (end, next) = (Instant::now() + TURN, Arc::new(AtomicU64::new(0)));
    let clients = clients.iter().take(load.clients).cycle().take(load.tasks);
    let tasks = clients.map(|client| tokio::spawn(send(client.clone(), load, end, Arc::clone(&next))));
    let mut latencies = Histogram::new(2)?;
    for times in try_join_all(tasks).await? {
        latencies.add(times?)?;
    }
    Ok(latencies)
}

/// Sends one request after the other until `end`. Returns their latencies in microseconds.
async fn send(client: Any, load: Load, end: Instant, next: Arc<AtomicU64>) -> anyhow::Result<Histogram<u64>> {
    let mut latencies = Histogram::new(2)?;
    let mut now = Instant::now();
    while now < end {
        let i = next.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15) % KEYS;
        match load.writes {
            true => client.put(key(i), value(100)).await?,
            false => client.get(key(i)).await?,
        }
        let began = std::mem::replace(&mut now, Instant::now());
        latencies.record(u64::try_from((now - began).as_micros())?)?;
    }
    Ok(latencies)
}
