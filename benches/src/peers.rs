//! Other systems on this machine for comparison: three etcd nodes, and a Redis primary with two replicas.
//!
//! Their clients are as direct as possible, so that the benchmark compares the servers.

mod etcd;

use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use crate::{Nodes, free_addr};
pub use etcd::Etcd;

/// A client of a key-value store. Clones share its connection.
pub trait Store: Clone + Send + Sync + 'static {
    /// Sets a key. Returns when the value is on more than one node.
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> impl Future<Output = anyhow::Result<()>> + Send;
    /// Reads the newest value of a key, which must exist.
    fn get(&self, key: Vec<u8>) -> impl Future<Output = anyhow::Result<()>> + Send;
}

impl Store for mainstay_client::Client {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        Ok(Self::put(self, key, value).await.map(drop)?)
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        Self::get(self, key).await?.context("the key is missing").map(drop)
    }
}

/// Starts a node of any system. Returns false if its program is not installed.
fn start(nodes: &mut Nodes, command: Command, endpoint: String) -> anyhow::Result<bool> {
    let program = command.get_program().to_owned();
    match nodes.spawn(command, endpoint) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        started => started.map(|()| true).with_context(|| format!("starting {}", program.display())),
    }
}

/// A client of Redis. Tasks that share it send their commands together.
#[derive(Clone, Debug)]
pub struct Redis(Arc<Connection>);

type Waiting = (Vec<u8>, oneshot::Sender<()>);

#[derive(Debug)]
struct Connection {
    waiting: Mutex<Vec<Waiting>>,
    stream: tokio::sync::Mutex<BufReader<TcpStream>>,
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// Reads a reply that is not an array. Fails if it is an error or a missing value.
async fn reply(stream: &mut BufReader<TcpStream>) -> anyhow::Result<()> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    if let Some(len) = line.strip_prefix('$') {
        let len: i64 = len.trim().parse()?;
        let mut value = vec![0; usize::try_from(len + 2).context("the key is missing")?];
        stream.read_exact(&mut value).await?;
    }
    ensure!(line.starts_with(['+', ':', '$']), "Redis says {line:?}");
    Ok(())
}

impl Redis {
    /// Starts a primary that syncs every write, and two replicas. Returns them with the primary's address, or `None` if
    /// Redis is not installed.
    ///
    /// # Errors
    /// The nodes do not start.
    pub async fn start() -> anyhow::Result<Option<(Nodes, String)>> {
        let mut nodes = Nodes::none()?;
        let addr = free_addr()?;
        for (node, own) in [addr.clone(), free_addr()?, free_addr()?].into_iter().enumerate() {
            let (host, port) = own.split_once(':').context("no port")?;
            std::fs::create_dir(nodes.data(node))?;
            let mut command = Command::new("redis-server");
            command.args(["--bind", host, "--port", port, "--dir"]).arg(nodes.data(node));
            command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
            if own != addr {
                command.arg("--replicaof").args(addr.split(':'));
            }
            if !start(&mut nodes, command, own)? {
                return Ok(None);
            }
        }
        for _ in 0..600 {
            if let Ok(client) = Self::connect(&addr).await
                && tokio::time::timeout(Duration::from_secs(20), client.put(b"ready".to_vec(), Vec::new()))
                    .await?
                    .is_ok()
            {
                return Ok(Some((nodes, addr)));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!("Redis did not start")
    }

    /// Creates a client with its own connection.
    ///
    /// # Errors
    /// Redis is not listening.
    pub async fn connect(addr: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        Ok(Self(Arc::new(Connection { waiting: Mutex::default(), stream: BufReader::new(stream).into() })))
    }

    /// Sends a command together with those of other tasks, and with `WAIT` if they write.
    async fn call(&self, command: Vec<u8>, writes: bool) -> anyhow::Result<()> {
        let Connection { waiting, stream } = &*self.0;
        let (done, mut is_done) = oneshot::channel();
        waiting.lock().unwrap_or_else(PoisonError::into_inner).push((command, done));
        let mut stream = stream.lock().await;
        if is_done.try_recv().is_ok() {
            return Ok(());
        }
        let all = std::mem::take(&mut *waiting.lock().unwrap_or_else(PoisonError::into_inner));
        let mut out = all.iter().map(|(command, _)| command.as_slice()).collect::<Vec<_>>().concat();
        if writes {
            out.extend(self::command(&[b"WAIT", b"1", b"0"]));
        }
        stream.write_all(&out).await?;
        for _ in 0..all.len() + usize::from(writes) {
            reply(&mut stream).await?;
        }
        for (_, done) in all {
            let _ = done.send(());
        }
        Ok(())
    }
}

impl Store for Redis {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        self.call(command(&[b"SET", &key, &value]), true).await
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        self.call(command(&[b"GET", &key]), false).await
    }
}
