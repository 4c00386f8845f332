//! The line between two regions: proxies that delay every byte, and that the drill can cut.
//!
//! A cut closes no connection. Bytes wait until it ends, so the clusters must detect the silence.

use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Delay in each direction.
pub(super) const DELAY: Duration = Duration::from_millis(40);
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks on their way in one direction of a connection.
const CHUNKS_MAX: usize = 256;

/// The proxies. Dropping this stops them.
#[derive(Debug, Default)]
pub(super) struct Line {
    is_cut: watch::Sender<bool>,
    proxies: JoinSet<()>,
}

impl Line {
    /// Starts a proxy for each address, and returns their addresses.
    pub(super) async fn reach(&mut self, nodes: Vec<String>) -> anyhow::Result<Vec<String>> {
        let mut addrs = Vec::new();
        for node in nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.context("cannot start a proxy")?;
            addrs.push(listener.local_addr()?.to_string());
            self.proxies.spawn(proxy(listener, node, self.is_cut.subscribe()));
        }
        Ok(addrs)
    }

    pub(super) fn set_cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

async fn proxy(listener: TcpListener, node: String, is_cut: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        // On an error, the cluster connects again.
        connections.spawn(connect(near, node.clone(), is_cut.clone()));
    }
}

async fn connect(near: TcpStream, node: String, mut is_cut: watch::Receiver<bool>) -> anyhow::Result<()> {
    is_cut.wait_for(|is_cut| !is_cut).await?;
    let far = TcpStream::connect(node).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    tokio::try_join!(copy(near_in, far_out, is_cut.clone()), copy(far_in, near_out, is_cut))?;
    Ok(())
}

/// Copies one direction of a connection.
async fn copy(
    mut source: OwnedReadHalf,
    mut sink: OwnedWriteHalf,
    mut is_cut: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            if !matches!(source.read_buf(&mut chunk).await, Ok(1..)) {
                return anyhow::Ok(());
            }
            sender.send((Instant::now() + DELAY, chunk)).await?;
        }
    };
    let write = async {
        while let Some((due, chunk)) = chunks.recv().await {
            tokio::time::sleep_until(due).await;
            is_cut.wait_for(|is_cut| !is_cut).await?;
            sink.write_all(&chunk).await?;
        }
        is_cut.wait_for(|is_cut| !is_cut).await?;
        Ok(sink.shutdown().await?)
    };
    tokio::try_join!(read, write).map(drop)
}
