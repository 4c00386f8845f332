//! Counts the instructions that a node needs for a get and for a put, in each protocol. Needs Valgrind and curl.
//!
//! Under Valgrind, rustix must get the auxiliary vector from libc. The kernel's one names memory that Valgrind has unmapped.
//!
//! ```text
//! cargo build --release -p mainstay --features rustix/use-libc-auxv
//! BENCH_BINARY=$PWD/target/release/mainstay cargo bench -p mainstay-benches --bench instructions
//! ```

#![expect(clippy::disallowed_methods, reason = "it reads the files of Valgrind")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use mainstay_drill::process::NodeProcess;
use mainstay_proto::v1::request::Request as Kind;
use mainstay_proto::{etcd, v1};
use tonic::transport::Channel;

const KEYS: u64 = 1024;
/// The result is the lowest of this many rounds, because the timers of the node add to each.
const ROUNDS: usize = 3;
const VALUE: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn key(n: u64) -> Bytes {
    format!("user/{}", n % KEYS).into()
}

fn get(n: u64) -> v1::GetRequest {
    v1::GetRequest { keys: vec![key(n)], ..Default::default() }
}

fn put(n: u64) -> v1::WriteRequest {
    let op = Some(v1::operation::Op::Put(v1::Put { key: key(n), value: VALUE.into(), ..Default::default() }));
    v1::WriteRequest { operations: vec![v1::Operation { op }], ..Default::default() }
}

/// Sends messages with `batch` requests each, one after the other. Returns the number of requests.
async fn pipeline(channel: &Channel, is_put: bool, batch: u64, messages: u64) -> anyhow::Result<u64> {
    let (mut requests, stream) = futures::channel::mpsc::channel(1);
    let mut replies = v1::kv_client::KvClient::new(channel.clone()).pipeline(stream).await?.into_inner();
    for message in 0..messages {
        let request = |number| {
            let kind = if is_put { Kind::Write(put(number)) } else { Kind::Get(get(number)) };
            v1::Request { number, timeout_ms: 0, request: Some(kind) }
        };
        requests
            .send(v1::Requests { requests: (message * batch..(message + 1) * batch).map(request).collect() })
            .await?;
        let mut left = batch as usize;
        while left > 0 {
            let replies = replies.next().await.context("the stream has ended")??.replies;
            ensure!(!replies.iter().any(|r| matches!(r.reply, Some(v1::reply::Reply::Error(_)))), "{replies:?}");
            left -= replies.len();
        }
    }
    Ok(batch * messages)
}

/// Sends a call for each key.
async fn calls(channel: &Channel, is_etcd: bool, is_put: bool) -> anyhow::Result<u64> {
    let mut native = v1::kv_client::KvClient::new(channel.clone());
    let mut etcd = etcd::kv_client::KvClient::new(channel.clone());
    for n in 0..KEYS {
        match (is_etcd, is_put) {
            (false, false) => drop(native.get(get(n)).await?),
            (false, true) => drop(native.write(put(n)).await?),
            (true, false) => drop(etcd.range(etcd::RangeRequest { key: key(n), ..Default::default() }).await?),
            (true, true) => {
                drop(etcd.put(etcd::PutRequest { key: key(n), value: VALUE.into(), ..Default::default() }).await?)
            }
        }
    }
    Ok(KEYS)
}

fn http(address: &str, is_put: bool) -> anyhow::Result<u64> {
    let url = format!("http://{address}/v1/kv/user/[0-{}]", KEYS - 1);
    let body = ["-XPUT", "-d", VALUE];
    let status = Command::new("curl")
        .args(["-sf", &url])
        .args(if is_put { &body[..] } else { &[] })
        .stdout(Stdio::null())
        .status();
    ensure!(status.context("starting curl")?.success(), "curl has failed");
    Ok(KEYS)
}

/// Returns the instructions since the last call.
fn take_count(node: &NodeProcess, dir: &Path) -> anyhow::Result<u64> {
    Command::new("callgrind_control")
        .args(["--dump", &node.id().to_string()])
        .output()
        .context("starting callgrind_control")?;
    let is_dump = |file: &std::fs::DirEntry| file.file_name().to_string_lossy().starts_with("counts.");
    let path = std::fs::read_dir(dir)?.flatten().find(is_dump).context("Valgrind has written no counts")?.path();
    let text = std::fs::read_to_string(&path)?;
    std::fs::remove_file(path)?;
    Ok(text
        .lines()
        .find_map(|line| line.strip_prefix("totals: "))
        .context("the counts have no total")?
        .trim()
        .parse()?)
}

// The worker answers the pings of the node while this thread waits for curl or Valgrind. Otherwise, the node closes the connections.
#[tokio::main(worker_threads = 1)]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let ports =
        mainstay_drill::ports::unused(4)?.into_iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>();
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=callgrind", "--callgrind-out-file=counts"])
        .arg(mainstay_benches::binary()?.canonicalize()?)
        .current_dir(&dir);
    command.args(["server", "--data", "data", "--listen", &ports[0], "--etcd-listen", &ports[1]]);
    command.args(["--http-listen", &ports[2], "--peer-listen", &ports[3]]);
    let mut node = NodeProcess::spawn(&mut command, &dir.path().join("log"))?;
    node.ready(Duration::from_secs(120)).await?;
    let connect =
        |n: usize| Channel::from_shared(format!("http://{}", ports[n])).map(|endpoint| endpoint.connect_lazy());
    let native = connect(0)?;
    let etcd = connect(1)?;
    mainstay_client::Client::connect([&ports[0]])?.put("ready", "").await?;
    pipeline(&native, true, KEYS, 1).await?;
    for (operation, is_put) in [("get", false), ("put", true)] {
        for protocol in ["pipeline of 64", "pipeline of 1", "gRPC", "etcd", "HTTP"] {
            let mut lowest = u64::MAX;
            take_count(&node, dir.path())?;
            for _ in 0..ROUNDS {
                let requests = match protocol {
                    "pipeline of 64" => pipeline(&native, is_put, 64, 512).await?,
                    "pipeline of 1" => pipeline(&native, is_put, 1, 2 * KEYS).await?,
                    "gRPC" => calls(&native, false, is_put).await?,
                    "etcd" => calls(&etcd, true, is_put).await?,
                    _ => http(&ports[2], is_put)?,
                };
                lowest = lowest.min(take_count(&node, dir.path())? / requests);
            }
            println!("{operation}, {protocol}: {lowest}");
        }
    }
    Ok(())
}
