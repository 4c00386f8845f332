//! Three nodes of a system, filled with the keys of one size.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures::future::try_join_all;
use mainstay_client::Client;
use tokio::time::Instant;

use super::cell::{Interface, Size};
use super::client::AnyClient;
use super::http::Http;
use crate::Nodes;
use crate::load::{key, random_value};
use crate::peers::{Etcd, Redis, Store};

/// A small key, which clients read before a turn.
const READY: &str = "ready";
/// Enough requests for a client to settle on its connection.
const WARM_UP_GETS: usize = 50;
/// Number of clients that write the keys.
const FILLERS: u64 = 16;

#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Mainstay,
    Http,
    Etcd,
    Redis,
}

#[derive(Debug)]
pub(super) struct System {
    pub(super) name: &'static str,
    pub(super) is_mainstay: bool,
    pub(super) nodes: Nodes,
    pub(super) protocol: Protocol,
    /// The primary, or for Mainstay's own clients, all nodes with commas between them.
    pub(super) address: String,
}

impl System {
    pub(super) async fn mainstay(name: &'static str, binary: &Path, interface: Interface) -> anyhow::Result<Self> {
        // Only this interface gets the port, because it makes the nodes retain their log.
        if interface == Interface::Etcd {
            let (nodes, address) = Nodes::with_etcd_port(binary, 3).await?;
            return Ok(Self { name, is_mainstay: true, nodes, protocol: Protocol::Etcd, address });
        }
        let nodes = Nodes::start(binary, 3, "quorum")?;
        if interface == Interface::Http {
            Client::connect(&nodes.endpoints)?.put(READY, READY).await?;
            let address = Http::primary(&nodes.http).await?;
            return Ok(Self { name, is_mainstay: true, nodes, protocol: Protocol::Http, address });
        }
        Ok(Self { name, is_mainstay: true, address: nodes.endpoints.join(","), nodes, protocol: Protocol::Mainstay })
    }

    /// Starts the system that Mainstay is compared with for this interface.
    pub(super) async fn peer(interface: Interface) -> anyhow::Result<Self> {
        let (name, protocol, started) = match interface {
            Interface::Rust | Interface::Python => ("redis", Protocol::Redis, Redis::start().await?),
            Interface::Http | Interface::Etcd => ("etcd", Protocol::Etcd, Etcd::start().await?),
        };
        let (nodes, address) = started.with_context(|| format!("{name} is not in PATH; install it"))?;
        Ok(Self { name, is_mainstay: false, nodes, protocol, address })
    }

    async fn connect(&self) -> anyhow::Result<AnyClient> {
        Ok(match self.protocol {
            Protocol::Mainstay => AnyClient::Mainstay(Client::connect(&self.nodes.endpoints)?),
            Protocol::Http => AnyClient::Http(Http::connect(&self.address).await?),
            Protocol::Etcd => AnyClient::Etcd(Etcd::connect(&self.address)?),
            Protocol::Redis => AnyClient::Redis(Redis::connect(&self.address).await?),
        })
    }

    /// Returns separate clients, whose connections are open.
    pub(super) async fn clients(&self, count: usize) -> anyhow::Result<Vec<AnyClient>> {
        let open = async || {
            let client = self.connect().await?;
            for _ in 0..WARM_UP_GETS {
                client.get(READY.into()).await?;
            }
            anyhow::Ok(client)
        };
        try_join_all((0..count).map(|_| open())).await
    }

    /// Writes each key once.
    pub(super) async fn fill(&self, size: Size) -> anyhow::Result<()> {
        self.connect().await?.put(READY.into(), READY.into()).await?;
        let write_share = async |filler| {
            let client = self.connect().await?;
            for number in (0..size.keys).filter(|number| number % FILLERS == filler) {
                client.put(key(number), random_value(size.value_bytes)).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..FILLERS).map(write_share)).await?;
        self.until_idle().await.map(drop)
    }

    /// Waits until the nodes have finished what writes have left to do, such as a compaction. Returns how long they were busy.
    pub(super) async fn until_idle(&self) -> anyhow::Result<Duration> {
        const STEP: Duration = Duration::from_millis(100);
        const WAIT_MAX: Duration = Duration::from_secs(120);
        let start = Instant::now();
        loop {
            let busy_for = start.elapsed();
            anyhow::ensure!(busy_for < WAIT_MAX, "{} does not become idle", self.name);
            let before = self.nodes.usage()?;
            tokio::time::sleep(STEP).await;
            if self.nodes.usage()?.since(&before).processor < STEP / 4 {
                return Ok(busy_for);
            }
        }
    }
}
