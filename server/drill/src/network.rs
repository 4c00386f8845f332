//! The network between sites, which are the nodes of a scratch cluster or whole linked clusters. The drill can delay and
//! cut it without privileges, because each site is reached through proxies.
//!
//! Bytes in a cut direction wait, and arrive when the cut ends, like packets that TCP resends. A cut never closes or
//! refuses a connection: the sites must detect the silence.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer, with a clock of its own")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use mainstay_tasks::spawn_blocking;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::system;

/// Maximum size of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks on their way in one direction of a connection.
const CHUNKS_MAX: usize = 256;
/// Size of one write to a rate-limited connection.
const PACKET_BYTES: usize = 2 << 10;

/// Direction in which messages do not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutDirection {
    /// To and from the site.
    Both,
    /// From the site to all others.
    From,
    /// From all others to the site.
    To,
}

/// A site that is cut off from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteCut {
    /// The number of the site.
    pub site: u32,
    /// The messages that do not arrive.
    pub direction: CutDirection,
}

impl SiteCut {
    fn stops(self, from: u32, to: u32) -> bool {
        match self.direction {
            CutDirection::Both => from == self.site || to == self.site,
            CutDirection::From => from == self.site,
            CutDirection::To => to == self.site,
        }
    }
}

/// A node and its proxy.
#[derive(Clone, Debug)]
pub(super) struct ProxiedNode {
    pub(super) node: u32,
    /// Port of the proxy, which the other nodes use.
    pub(super) proxy_port: u16,
    /// Port on which the node's process listens.
    pub(super) port: u16,
    /// Process ID; 0 while the node is not running.
    pub(super) pid: Arc<AtomicU32>,
}

#[derive(Debug, Default)]
struct NetworkConditions {
    /// Delay in each direction between sites that have no delay of their own.
    delay: Duration,
    /// Delay in each direction on all connections of a site.
    site_delays: BTreeMap<u32, Duration>,
    /// Bytes per second that a site receives on each connection.
    rates: BTreeMap<u32, u32>,
    cuts: Vec<SiteCut>,
    /// How often each site has lost power.
    outages: BTreeMap<u32, u32>,
}

/// The proxies. Dropping this stops them.
#[derive(Debug)]
pub struct Network {
    conditions: watch::Sender<NetworkConditions>,
    proxies: JoinSet<()>,
}

impl Network {
    /// Creates a network without proxies. It delays every byte by `delay` in each direction.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            conditions: watch::Sender::new(NetworkConditions { delay, ..NetworkConditions::default() }),
            proxies: JoinSet::new(),
        }
    }

    /// Creates a network with a proxy for each node. A proxy asks the operating system which node's process has opened
    /// a connection, so it knows both ends.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub(super) fn between_nodes(nodes: Vec<ProxiedNode>) -> anyhow::Result<Self> {
        let mut network = Self::new(Duration::ZERO);
        for ProxiedNode { node, proxy_port, port, .. } in nodes.clone() {
            let nodes = nodes.clone();
            let source = move |from_port| connecting_node(from_port, proxy_port, &nodes);
            network.add_proxy(&format!("127.0.0.1:{proxy_port}"), source, node, format!("127.0.0.1:{port}"))?;
        }
        Ok(network)
    }

    /// Starts a proxy at `listen` (port 0 for any) that forwards to `address` at the site `to`. `source` returns the site that
    /// connects from a given port. Returns the address of the proxy.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub fn add_proxy(
        &mut self,
        listen: &str,
        source: impl Fn(u16) -> Option<u32> + Clone + Send + 'static,
        to: u32,
        address: String,
    ) -> anyhow::Result<String> {
        let listener = std::net::TcpListener::bind(listen).context("cannot start a proxy")?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let proxy_address = listener.local_addr()?.to_string();
        let conditions = self.conditions.subscribe();
        self.proxies.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, peer)) = listener.accept().await {
                // Errors are ignored: the sites reconnect, as after any broken connection.
                while connections.try_join_next().is_some() {}
                let source = source.clone();
                let address = address.clone();
                let conditions = conditions.clone();
                connections.spawn(async move {
                    // Finding the source can take milliseconds, in which other connections must not wait.
                    let from = spawn_blocking(move || source(peer.port())).await?;
                    let from = from.context("the connection is not from a site")?;
                    let route = Route { from, to, conditions };
                    tokio::select! {
                        result = forward(near, &address, route.clone()) => result,
                        result = route.wait_for_outage() => result,
                    }
                });
            }
        });
        Ok(proxy_address)
    }

    /// Copies one direction of a connection from the site `from` to the site `to`, with its delay, rate and cuts.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn copy(
        &self,
        source: impl AsyncRead + Unpin,
        sink: OwnedWriteHalf,
        from: u32,
        to: u32,
    ) -> anyhow::Result<()> {
        copy(source, sink, Route { from, to, conditions: self.conditions.subscribe() }).await
    }

    /// Disconnects these sites from the others, and reconnects the rest.
    pub fn cut(&self, cuts: impl IntoIterator<Item = SiteCut>) {
        self.conditions.send_modify(|conditions| conditions.cuts = cuts.into_iter().collect());
    }

    /// Closes the connections of a site, and drops the bytes that are on their way, as if its machine had lost power.
    pub fn drop_connections(&self, site: u32) {
        self.conditions.send_modify(|conditions| *conditions.outages.entry(site).or_default() += 1);
    }

    /// Limits the bytes per second that a site receives on each connection. 0 means no limit.
    pub fn set_rate(&self, site: u32, rate: u32) {
        self.conditions.send_modify(|conditions| {
            conditions.rates.insert(site, rate);
        });
    }

    /// Sets the round-trip time between a site and the others. Between two such sites, the longer time applies.
    pub fn set_round_trip(&self, site: u32, time: Duration) {
        self.conditions.send_modify(|conditions| {
            conditions.site_delays.insert(site, time / 2);
        });
    }
}

/// One direction of a connection.
#[derive(Clone)]
struct Route {
    from: u32,
    to: u32,
    conditions: watch::Receiver<NetworkConditions>,
}

impl Route {
    fn delay(&self) -> Duration {
        let conditions = self.conditions.borrow();
        let of_sites = [self.from, self.to].into_iter().filter_map(|site| conditions.site_delays.get(&site));
        of_sites.max().copied().unwrap_or(conditions.delay)
    }

    /// Writes as fast as the rate limit of the receiving site allows.
    async fn deliver(&self, mut bytes: &[u8], sink: &mut OwnedWriteHalf) -> std::io::Result<()> {
        loop {
            let rate = self.conditions.borrow().rates.get(&self.to).copied().filter(|rate| *rate > 0);
            let Some((rate, (packet, rest))) = rate.zip(bytes.split_at_checked(PACKET_BYTES)) else {
                return sink.write_all(bytes).await;
            };
            tokio::time::sleep(Duration::from_secs(PACKET_BYTES as u64) / rate).await;
            sink.write_all(packet).await?;
            bytes = rest;
        }
    }

    async fn wait_for_outage(mut self) -> anyhow::Result<()> {
        let outages =
            |conditions: &NetworkConditions| [self.from, self.to].map(|site| conditions.outages.get(&site).copied());
        let before = outages(&self.conditions.borrow());
        self.conditions.wait_for(|conditions| outages(conditions) != before).await?;
        Ok(())
    }

    async fn wait_until_open(&mut self) -> anyhow::Result<()> {
        self.conditions.wait_for(|conditions| !conditions.cuts.iter().any(|cut| cut.stops(self.from, self.to))).await?;
        Ok(())
    }
}

async fn forward(near: TcpStream, address: &str, mut there: Route) -> anyhow::Result<()> {
    // Otherwise, a refused connection would reveal through the cut that the other site is down.
    there.wait_until_open().await?;
    let far = TcpStream::connect(address).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let back = Route { from: there.to, to: there.from, ..there.clone() };
    tokio::try_join!(copy(near_in, far_out, there), copy(far_in, near_out, back)).map(drop)
}

/// Copies one direction of a connection. The end of the stream and a failed read are delayed like bytes.
async fn copy(mut source: impl AsyncRead + Unpin, mut sink: OwnedWriteHalf, mut route: Route) -> anyhow::Result<()> {
    // Reading continues while a chunk waits, so that the delays do not add up.
    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let entry = route.clone();
    let read = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let result = source.read_buf(&mut chunk).await;
            let is_last = !matches!(result, Ok(1..));
            sender.send((Instant::now() + entry.delay(), result.map(|_| chunk))).await?;
            if is_last {
                return anyhow::Ok(());
            }
        }
    };
    let write = async {
        while let Some((due, chunk)) = chunks.recv().await {
            // The timer of the runtime rounds up to a millisecond, which is more than the delay between near sites.
            if due > Instant::now() {
                spawn_blocking(move || std::thread::sleep(due - Instant::now())).await?;
            }
            route.wait_until_open().await?;
            route.deliver(&chunk?, &mut sink).await?;
        }
        Ok(sink.shutdown().await?)
    };
    tokio::try_join!(read, write).map(drop)
}

/// Returns the node whose process has a connection from `local` to `remote`, both ports of the loopback address.
fn connecting_node(local: u16, remote: u16, proxied_nodes: &[ProxiedNode]) -> Option<u32> {
    let running: Vec<_> =
        proxied_nodes.iter().map(|p| (p.pid.load(Relaxed), p.node)).filter(|(pid, _)| *pid != 0).collect();
    let owner = system::connection_owner(local, remote, &running.iter().map(|(pid, _)| *pid).collect::<Vec<_>>())?;
    running.into_iter().find_map(|(pid, node)| (pid == owner).then_some(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_affects_only_its_directions() {
        let stops = |direction| {
            let cut = SiteCut { site: 1, direction };
            [cut.stops(1, 2), cut.stops(2, 1), cut.stops(2, 3)]
        };
        assert_eq!(stops(CutDirection::Both), [true, true, false]);
        assert_eq!(stops(CutDirection::From), [true, false, false]);
        assert_eq!(stops(CutDirection::To), [false, true, false]);
    }

    /// Returns the port of a server that echoes one connection.
    async fn echo() -> u16 {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = echo.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = echo.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        });
        port
    }

    #[tokio::test]
    async fn bytes_are_delayed_in_both_directions_and_the_end_arrives() {
        let delay = Duration::from_millis(20);
        let mut network = Network::new(delay);
        let proxy = network.add_proxy("127.0.0.1:0", |_| Some(1), 2, format!("127.0.0.1:{}", echo().await)).unwrap();
        let mut stream = TcpStream::connect(proxy).await.unwrap();
        let begun = Instant::now();
        stream.write_all(b"a").await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), b'a');
        assert!(begun.elapsed() >= 2 * delay);
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }

    /// This process plays both nodes: it connects as node 1 and echoes as node 2.
    #[tokio::test]
    async fn bytes_are_delayed_during_a_cut_and_arrive_after_it() {
        let port = echo().await;
        let proxy_port = crate::ports::unused(1).unwrap()[0];
        let pid = |pid| Arc::new(AtomicU32::new(pid));
        let network = Network::between_nodes(vec![
            ProxiedNode {
                node: 1,
                proxy_port: crate::ports::unused(1).unwrap()[0],
                port: 9,
                pid: pid(std::process::id()),
            },
            ProxiedNode { node: 2, proxy_port, port, pid: pid(0) },
        ])
        .unwrap();
        let mut stream = TcpStream::connect(("127.0.0.1", proxy_port)).await.unwrap();
        let mut answer = [0; 1];
        for (n, direction) in [CutDirection::Both, CutDirection::From, CutDirection::To].into_iter().enumerate() {
            network.cut(Some(SiteCut { site: 1, direction }));
            stream.write_all(&[n as u8]).await.unwrap();
            let early = tokio::time::timeout(Duration::from_millis(50), stream.read_exact(&mut answer)).await;
            assert!(early.is_err(), "{direction:?}");
            network.cut(None);
            stream.read_exact(&mut answer).await.unwrap();
            assert_eq!(answer, [n as u8]);
        }
    }
}
