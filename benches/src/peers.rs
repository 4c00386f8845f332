//! Other systems on this machine for comparison: three etcd nodes, and a Redis primary with two replicas.
//!
//! Their clients are as direct as possible, so that the benchmark compares the servers.

mod etcd;

use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use crate::Nodes;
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

fn port() -> anyhow::Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

/// Starts a process, or returns `None` if the program is not installed.
fn start(nodes: &mut Nodes, program: &str, args: &[String]) -> anyhow::Result<Option<()>> {
    match nodes.spawn(Command::new(program).args(args)) {
        Ok(_) => {}
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e).context(format!("starting {program}")),
    }
    Ok(Some(()))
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
        let primary = port()?;
        for port in [primary, port()?, port()?] {
            let dir = nodes.dir.path().join(port.to_string());
            std::fs::create_dir(&dir)?;
            let dir = dir.display().to_string();
            let port_text = port.to_string();
            let mut args = vec!["--port", &port_text, "--dir", &dir, "--bind", "127.0.0.1", "--save", ""];
            args.extend(["--appendonly", "yes", "--appendfsync", "always"]);
            let of = primary.to_string();
            if port != primary {
                args.extend(["--replicaof", "127.0.0.1", &of]);
            }
            let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
            if start(&mut nodes, "redis-server", &args)?.is_none() {
                return Ok(None);
            }
        }
        let addr = format!("127.0.0.1:{primary}");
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
