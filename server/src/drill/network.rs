//! The network between the nodes of a scratch cluster. The drill can cut it without privileges.
//!
//! Each node is reached through a proxy. The proxy asks the operating system which node's process
//! opened a connection, so it knows both ends. Bytes in a cut direction wait, and arrive when the
//! cut ends, like packets that TCP resends. A cut never closes or refuses a connection: nodes must
//! detect the silence.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer and reads /proc")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Whether the network can be cut. The proxies need Linux to find out which node connects.
pub(crate) const CAN_CUT: bool = cfg!(target_os = "linux");
/// Buffer size for one direction of a connection, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Direction in which messages do not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Both,
    /// From the node to all others.
    From,
    /// From all others to the node.
    To,
}

/// A node that is cut off from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) node: u32,
    pub(super) direction: Direction,
}

impl Cut {
    fn stops(self, from: u32, to: u32) -> bool {
        match self.direction {
            Direction::Both => from == self.node || to == self.node,
            Direction::From => from == self.node,
            Direction::To => to == self.node,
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

/// The proxies. Dropping this stops them.
#[derive(Debug)]
pub(super) struct Network {
    cut: watch::Sender<Option<Cut>>,
    _proxies: JoinSet<()>,
}

impl Network {
    /// Starts a proxy for each node.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub(super) fn start(proxied_nodes: Vec<ProxiedNode>) -> anyhow::Result<Self> {
        let cut = watch::Sender::new(None);
        let proxied_nodes: Arc<[ProxiedNode]> = proxied_nodes.into();
        let mut proxies = JoinSet::new();
        for proxied_node in proxied_nodes.iter().cloned() {
            let listener =
                std::net::TcpListener::bind(("127.0.0.1", proxied_node.proxy_port)).context("cannot start a proxy")?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            proxies.spawn(proxy(listener, proxied_node, Arc::clone(&proxied_nodes), cut.subscribe()));
        }
        Ok(Self { cut, _proxies: proxies })
    }

    /// Disconnects a node from the others; `None` reconnects it.
    pub(super) fn cut(&self, cut: Option<Cut>) {
        self.cut.send_replace(cut);
    }
}

async fn proxy(
    listener: TcpListener,
    to: ProxiedNode,
    proxied_nodes: Arc<[ProxiedNode]>,
    cut: watch::Receiver<Option<Cut>>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, peer)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let to = to.clone();
        let proxied_nodes = Arc::clone(&proxied_nodes);
        let cut = cut.clone();
        connections.spawn(async move {
            // On an error, nodes reconnect, as after any broken connection.
            let _ = connect(stream, peer, &to, &proxied_nodes, cut).await;
        });
    }
}

async fn connect(
    near: TcpStream,
    peer: SocketAddr,
    to: &ProxiedNode,
    proxied_nodes: &[ProxiedNode],
    cut: watch::Receiver<Option<Cut>>,
) -> anyhow::Result<()> {
    let from =
        connecting_node(peer.port(), to.proxy_port, proxied_nodes).context("the connection is not from a node")?;
    let far = TcpStream::connect(("127.0.0.1", to.port)).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let there = copy(near_in, far_out, cut.clone(), (from, to.node));
    let back = copy(far_in, near_out, cut, (to.node, from));
    tokio::try_join!(there, back)?;
    Ok(())
}

/// Copies one direction of a connection. The end of the stream is also delayed by a cut.
async fn copy(
    mut source: OwnedReadHalf,
    mut sink: OwnedWriteHalf,
    mut cut: watch::Receiver<Option<Cut>>,
    (from, to): (u32, u32),
) -> anyhow::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = source.read(&mut buffer).await;
        cut.wait_for(|c| !c.is_some_and(|c| c.stops(from, to))).await?;
        match buffer.get(..read?) {
            Some(bytes) if !bytes.is_empty() => sink.write_all(bytes).await?,
            _ => return Ok(sink.shutdown().await?),
        }
    }
}

/// Returns the node whose process has a connection from `local` to `remote`, both ports of the loopback address.
fn connecting_node(local: u16, remote: u16, proxied_nodes: &[ProxiedNode]) -> Option<u32> {
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = format!("socket:[{}]", inode(&table, local, remote)?);
    let owns = |proxied_node: &&ProxiedNode| {
        let files = std::fs::read_dir(format!("/proc/{}/fd", proxied_node.pid.load(Relaxed)));
        let mut links = files.into_iter().flatten().flatten().filter_map(|f| std::fs::read_link(f.path()).ok());
        links.any(|link| link.as_os_str() == socket.as_str())
    };
    proxied_nodes.iter().find(owns).map(|p| p.node)
}

/// Returns the inode of a connection from the kernel's table. Its columns are: number, local
/// address, remote address, state, queues, timer, retransmits, user, timeout, inode.
fn inode(table: &str, local: u16, remote: u16) -> Option<&str> {
    let has_port = |address: &str, port: u16| address.ends_with(&format!(":{port:04X}"));
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        match columns.as_slice() {
            [_, from, to, _, _, _, _, _, _, inode, ..] if has_port(from, local) && has_port(to, remote) => Some(*inode),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_cut_affects_only_its_directions() {
        let stops = |direction| {
            let cut = Cut { node: 1, direction };
            [cut.stops(1, 2), cut.stops(2, 1), cut.stops(2, 3)]
        };
        assert_eq!(stops(Direction::Both), [true, true, false]);
        assert_eq!(stops(Direction::From), [true, false, false]);
        assert_eq!(stops(Direction::To), [false, true, false]);
    }

    /// This process plays both nodes: it connects as node 1 and echoes as node 2.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn bytes_are_delayed_during_a_cut_and_arrive_after_it() {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = echo.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = echo.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        });
        let proxy_port = crate::drill::ports::unused(1).unwrap()[0];
        let pid = |pid| Arc::new(AtomicU32::new(pid));
        let network = Network::start(vec![
            ProxiedNode {
                node: 1,
                proxy_port: crate::drill::ports::unused(1).unwrap()[0],
                port: 9,
                pid: pid(std::process::id()),
            },
            ProxiedNode { node: 2, proxy_port, port, pid: pid(0) },
        ])
        .unwrap();
        let mut stream = TcpStream::connect(("127.0.0.1", proxy_port)).await.unwrap();
        let mut answer = [0; 1];
        for (n, direction) in [Direction::Both, Direction::From, Direction::To].into_iter().enumerate() {
            network.cut(Some(Cut { node: 1, direction }));
            stream.write_all(&[n as u8]).await.unwrap();
            let early = tokio::time::timeout(Duration::from_millis(50), stream.read_exact(&mut answer)).await;
            assert!(early.is_err(), "{direction:?}");
            network.cut(None);
            stream.read_exact(&mut answer).await.unwrap();
            assert_eq!(answer, [n as u8]);
        }
    }
}
