//! Other systems on this machine for comparison: three etcd nodes, and a Redis primary with two replicas.
//!
//! Their clients are as direct as possible, so that the benchmark compares the servers.

mod etcd;

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use crate::{Nodes, free_addr};
pub use etcd::Etcd;

const WAIT_FOR_ONE_REPLICA: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";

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

#[derive(Debug)]
struct Connection {
    waiting: Mutex<Waiting>,
    stream: tokio::sync::Mutex<BufReader<TcpStream>>,
}

/// Commands that are not sent yet.
#[derive(Debug, Default)]
struct Waiting {
    commands: Vec<u8>,
    /// One for each command.
    callers: Vec<oneshot::Sender<()>>,
}

fn append_command(words: &[&[u8]], out: &mut Vec<u8>) {
    out.reserve(words.iter().map(|word| word.len() + 16).sum::<usize>() + 64);
    // Writing to memory cannot fail.
    let _ = std::io::Write::write_fmt(out, format_args!("*{}\r\n", words.len()));
    for word in words {
        let _ = std::io::Write::write_fmt(out, format_args!("${}\r\n", word.len()));
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Reads a reply. Fails if it is an error, or if a value is missing.
async fn reply(stream: &mut BufReader<TcpStream>) -> anyhow::Result<()> {
    let mut line = String::new();
    let mut items_left = 1;
    while items_left > 0 {
        items_left -= 1;
        line.clear();
        stream.read_line(&mut line).await?;
        match line.trim().split_at_checked(1) {
            Some(("+" | ":", _)) => {}
            Some(("*", count)) => items_left += count.parse::<usize>()?,
            Some(("$", length)) => {
                let mut value = vec![0; length.parse::<usize>().context("the key is missing")? + 2];
                stream.read_exact(&mut value).await?;
            }
            _ => bail!("Redis says {line:?}"),
        }
    }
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
            // Replicas connect at once, and one that is behind on large values keeps its connection.
            command.args(["--repl-diskless-sync-delay", "0", "--client-output-buffer-limit", "replica 0 0 0"]);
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
    async fn call(&self, words: &[&[u8]], writes: bool) -> anyhow::Result<()> {
        let (done, mut is_done) = oneshot::channel();
        {
            let mut waiting = self.0.waiting.lock();
            append_command(words, &mut waiting.commands);
            waiting.callers.push(done);
        }
        let mut stream = self.0.stream.lock().await;
        if is_done.try_recv().is_ok() {
            return Ok(());
        }
        let Waiting { mut commands, callers } = std::mem::take(&mut *self.0.waiting.lock());
        if writes {
            commands.extend_from_slice(WAIT_FOR_ONE_REPLICA);
        }
        stream.write_all(&commands).await?;
        for _ in 0..callers.len() + usize::from(writes) {
            reply(&mut stream).await?;
        }
        for done in callers {
            let _ = done.send(());
        }
        Ok(())
    }

    /// Reads keys that must exist, with one command.
    pub(crate) async fn get_many(&self, keys: &[Vec<u8>]) -> anyhow::Result<()> {
        let words = Vec::from_iter(std::iter::once(&b"MGET"[..]).chain(keys.iter().map(Vec::as_slice)));
        self.call(&words, false).await
    }
}

impl Store for Redis {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        self.call(&[b"SET", &key, &value], true).await
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        self.call(&[b"GET", &key], false).await
    }
}
