//! One turn of a system: the callers of a cell send their requests for some time.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use serde::Deserialize;
use tokio::time::Instant;

use super::cell::{Callers, Cell, Interface, Operation};
use super::client::AnyClient;
use super::system::{Protocol, System};
use crate::load::{key, random_value};
use crate::peers::Store;
use crate::usage::Usage;

/// What the callers have counted. `load.py` prints the same.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Sent {
    pub(super) operations: u64,
    seconds: f64,
    p99_ms: f64,
    processor_seconds: f64,
}

/// The result of a turn. The processor times are for one operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) per_second: f64,
    pub(super) p99_ms: f64,
    pub(super) node_us: f64,
    pub(super) client_us: f64,
    /// Bytes that one node writes to its disk for each byte of a value.
    pub(super) amplification: f64,
}

/// The callers of a cell for one system.
#[derive(Debug)]
pub(super) struct Load<'a> {
    system: &'a System,
    cell: Cell,
    /// Empty for Python, which connects in each turn.
    clients: Vec<AnyClient>,
}

impl<'a> Load<'a> {
    pub(super) async fn connect(system: &'a System, cell: Cell) -> anyhow::Result<Self> {
        let count = match (cell.interface, cell.callers) {
            (Interface::Python, _) => 0,
            (_, Callers::Tasks) => 1,
            _ => cell.number_of_callers(),
        };
        Ok(Self { system, cell, clients: system.clients(count).await? })
    }

    /// Measures one turn. After puts, it waits until the nodes are idle, so that no system pays for the work of the other.
    pub(super) async fn turn(&self, length: Duration) -> anyhow::Result<Turn> {
        let before = self.system.nodes.usage()?;
        let written_before = self.system.nodes.written_bytes()?;
        let sent = self.send(length).await?;
        let left_over = match self.cell.operation {
            Operation::Put => self.system.until_idle().await?,
            Operation::Get | Operation::Scan => Duration::ZERO,
        };
        // Mainstay's compaction would pile up in a longer turn, so it counts. Redis would just rewrite its log less often.
        let left_over = if self.system.is_mainstay { left_over } else { Duration::ZERO };
        let nodes = self.system.nodes.usage()?.since(&before);
        let written = self.system.nodes.written_bytes()? - written_before;
        let operations = sent.operations as f64;
        Ok(Turn {
            per_second: operations / (sent.seconds + left_over.as_secs_f64()),
            p99_ms: sent.p99_ms,
            node_us: nodes.processor.as_secs_f64() * 1e6 / operations,
            client_us: sent.processor_seconds * 1e6 / operations,
            amplification: written as f64 / operations / self.cell.size.value_bytes as f64,
        })
    }

    pub(super) async fn send(&self, length: Duration) -> anyhow::Result<Sent> {
        match self.cell.interface {
            Interface::Python => self.send_from_python(length),
            _ => self.send_from_tasks(length).await,
        }
    }

    async fn send_from_tasks(&self, length: Duration) -> anyhow::Result<Sent> {
        let own_usage = || Usage::of([std::process::id()]);
        let requests = Arc::new(Requests::new(self.cell));
        let before = own_usage()?;
        let start = Instant::now();
        let clients = self.clients.iter().cycle().take(self.cell.number_of_callers());
        let tasks =
            clients.map(|client| tokio::spawn(Arc::clone(&requests).send_until(client.clone(), start + length)));
        let mut latencies = Histogram::<u64>::new(2)?;
        for of_caller in try_join_all(tasks).await? {
            latencies.add(of_caller?)?;
        }
        Ok(Sent {
            operations: latencies.len(),
            seconds: start.elapsed().as_secs_f64(),
            p99_ms: latencies.value_at_quantile(0.99) as f64 / 1000.0,
            processor_seconds: own_usage()?.since(&before).processor.as_secs_f64(),
        })
    }

    fn send_from_python(&self, length: Duration) -> anyhow::Result<Sent> {
        let Cell { size, operation, callers, .. } = self.cell;
        let load = serde_json::json!({
            "is_redis": matches!(self.system.protocol, Protocol::Redis),
            "address": self.system.address,
            "operation": operation.name(),
            "callers": self.cell.number_of_callers(),
            "is_async": callers == Callers::Tasks,
            "value_bytes": size.value_bytes,
            "keys": size.keys,
            "scan_keys": size.scan_keys,
            "seconds": length.as_secs_f64(),
        });
        let mut python = Command::new("python3");
        python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/src/speed/load.py"), &load.to_string()]);
        python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python"));
        let output = python.output().context("starting python3")?;
        ensure!(output.status.success(), "Python has failed:\n{}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// The requests that the callers of a turn share.
struct Requests {
    cell: Cell,
    keys: Vec<Vec<u8>>,
    value: Vec<u8>,
}

impl Requests {
    fn new(cell: Cell) -> Self {
        Self { cell, keys: (0..cell.size.keys).map(key).collect(), value: random_value(cell.size.value_bytes) }
    }

    /// Sends one request after the other. Returns their latencies in microseconds.
    async fn send_until(self: Arc<Self>, client: AnyClient, end: Instant) -> anyhow::Result<Histogram<u64>> {
        let mut latencies = Histogram::new(2)?;
        let mut now = Instant::now();
        while now < end {
            self.send_one(&client).await?;
            let began = std::mem::replace(&mut now, Instant::now());
            latencies.record(u64::try_from((now - began).as_micros())?)?;
        }
        Ok(latencies)
    }

    async fn send_one(&self, client: &AnyClient) -> anyhow::Result<()> {
        let any_key = || self.keys[fastrand::usize(..self.keys.len())].clone();
        match self.cell.operation {
            Operation::Put => client.put(any_key(), self.value.clone()).await,
            Operation::Get => client.get(any_key()).await,
            Operation::Scan => {
                let end = fastrand::usize(self.cell.size.scan_keys..self.keys.len());
                client.scan(&self.keys[end - self.cell.size.scan_keys..end], &self.keys[end]).await
            }
        }
    }
}
