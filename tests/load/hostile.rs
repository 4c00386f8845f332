//! Hostile and broken clients take all they can get, while others keep working.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::support::{Cluster, PATIENCE, Scratch, TestNode, json, until, web};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::body::Frame;
use mainstay_client::Client;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::v1;
use mainstay_proto::v1::admin_client::AdminClient;
use mainstay_proto::v1::kv_client::KvClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Endpoint};

/// Maximum number of open files of each node.
const FILES: &str = "1024";
/// More than the nodes can have open.
const SILENT: usize = 1100;
const UNFINISHED: usize = 1000;
/// Size of the part of an unfinished message that arrives.
const PART: usize = 500 << 10;
const LIMIT_MIB: u64 = 64;
/// Memory allowed beyond the limit, for code, threads, connections and messages of clients.
const EXTRA_MIB: u64 = 96;

async fn connect(node: &str) -> Channel {
    Endpoint::from_shared(format!("http://{node}")).unwrap().connect().await.unwrap()
}

/// Sends random bytes, again and again.
async fn send_noise(node: String, seed: u64) {
    let random = SeededRng::new(seed);
    loop {
        let Ok(mut stream) = TcpStream::connect(&node).await else { continue };
        let noise: Vec<u8> = (0..512).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        // Every other time, the noise comes after a valid start.
        let start: &[u8] = if random.next_u64().is_multiple_of(2) { b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" } else { b"" };
        let _ = stream.write_all(&[start, &noise].concat()).await;
        let _ = tokio::time::timeout(Duration::from_millis(100), stream.read(&mut [0; 64])).await;
    }
}

async fn send_slowly(node: String) {
    loop {
        let Ok(mut stream) = TcpStream::connect(&node).await else { continue };
        for byte in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".iter().cycle() {
            if stream.write_all(&[*byte]).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The start of a large message. The rest never comes.
struct Unfinished(Option<Bytes>);

impl hyper::body::Body for Unfinished {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.take().map_or(Poll::Pending, |part| Poll::Ready(Some(Ok(Frame::data(part)))))
    }
}

/// Sends the same message several times.
struct Repeated {
    message: Bytes,
    times: usize,
}

impl hyper::body::Body for Repeated {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let left = self.times.checked_sub(1);
        self.times = left.unwrap_or_default();
        Poll::Ready(left.map(|_| Ok(Frame::data(self.message.clone()))))
    }
}

/// Opens a connection on which the node can send little before the client takes something.
async fn connect_slowly(node: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{node}")).unwrap();
    endpoint.initial_stream_window_size(1 << 10).initial_connection_window_size(64 << 10).connect().await.unwrap()
}

/// Sends the start of many large messages. Returns when the node has rejected most of them. Dropping the result ends the
/// others.
async fn send_unfinished(node: String) -> Box<dyn Send> {
    let part = Bytes::from([&[0][..], &(20_u32 << 20).to_be_bytes(), &vec![7; PART]].concat());
    let mut requests = FuturesUnordered::new();
    for _ in 0..UNFINISHED / 100 {
        let channel = connect(&node).await;
        for _ in 0..100 {
            let request = Request::post(format!("http://{node}/mainstay.v1.Kv/Write"));
            let request = request.header("content-type", "application/grpc").header("te", "trailers");
            let request = request.body(Body::new(Unfinished(Some(part.clone())))).unwrap();
            let mut channel = channel.clone();
            requests.push(async move {
                std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
                channel.call(request).await
            });
        }
    }
    for _ in 0..UNFINISHED * 8 / 10 {
        let response = tokio::time::timeout(PATIENCE, requests.next()).await.expect("no rejection").unwrap().unwrap();
        // RESOURCE_EXHAUSTED.
        assert_eq!(response.headers()["grpc-status"], "8");
    }
    Box::new(requests)
}

/// Returns a message with its prefix.
fn framed(message: &impl prost::Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    [&[0][..], &u32::try_from(bytes.len()).unwrap().to_be_bytes(), &bytes].concat()
}

/// Sends messages to `Kv` this many times. Returns the response without taking its body.
async fn send(
    mut channel: Channel,
    method: &str,
    messages: Vec<u8>,
    times: usize,
) -> Result<Response<Body>, tonic::transport::Error> {
    let message = messages.into();
    let request = Request::post(format!("http://node/mainstay.v1.Kv/{method}"));
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    let request = request.body(Body::new(Repeated { message, times })).unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
    channel.call(request).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_clients_keep_working_beside_hostile_ones() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    for node in &mut cluster.nodes {
        node.under = ["sh", "-c", &format!("ulimit -n {FILES} && exec \"$@\""), "sh"].map(str::to_owned).to_vec();
        node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), format!("{LIMIT_MIB}MiB")));
    }
    cluster.start();
    let before = cluster.settled().await;
    let node = cluster.nodes.iter().find(|n| n.id == before.node_id).unwrap();
    // Without retries, any failure ends the test.
    let client = Client::builder().endpoints([&node.client]).timeout(PATIENCE / 3).no_retries().connect().unwrap();
    client.put("k", "v").await.unwrap();

    let mut hostile = JoinSet::new();
    for n in 0..4 {
        hostile.spawn(send_noise(node.client.clone(), n));
        hostile.spawn(send_noise(node.peer.clone(), n));
        hostile.spawn(send_slowly(node.client.clone()));
    }
    let http = node.ready.split_whitespace().find_map(|word| word.strip_prefix("http=")).unwrap();
    let mut silent = Vec::new();
    for (port, connections) in [(node.client.as_str(), SILENT), (&node.peer, 100), (http, 100)] {
        for _ in 0..connections {
            silent.push(TcpStream::connect(port).await.unwrap());
        }
    }
    let mut watches = Vec::new();
    for _ in 0..20 {
        // These clients take only the first change.
        watches.push(client.watch(0, "", 0).await.unwrap());
    }
    let unfinished = tokio::spawn(send_unfinished(node.client.clone()));
    let mut calls = 0;
    // Enough data for new tables, because they need files.
    while calls < 200 || !unfinished.is_finished() {
        let key = format!("k{calls}");
        client.put(key.as_bytes(), vec![7; 32 << 10]).await.unwrap();
        assert!(client.get(key).await.unwrap().is_some());
        calls += 1;
    }
    assert_eq!(web::get(node, "/livez").0, 200);
    json(&["status", "--endpoints", &node.client], &[0, 3]);
    let peak = node.peak_mib();
    println!("{calls} calls, {peak} MiB at most");
    assert!(!node.log().contains("Too many open files"), "{}", node.log());
    assert!(peak <= LIMIT_MIB + EXTRA_MIB, "{peak} MiB, with a limit of {LIMIT_MIB}");
    drop((hostile, silent, watches, unfinished.await.unwrap()));
    // The other nodes could always reach the primary.
    assert_eq!(cluster.settled().await.epoch, before.epoch);
}

/// Watches stay open, so they can use up the requests that a node accepts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_works_while_too_many_requests_are_in_progress() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    // With this limit, a node accepts 256 connections and 1024 requests.
    node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), "16MiB".into()));
    node.start();
    let client = Client::builder().endpoints([&node.client]).no_retries().connect().unwrap();
    client.put("k", "before").await.unwrap();
    let mut watches = Vec::new();
    for _ in 0..2 {
        let kv = KvClient::new(connect(&node.client).await);
        let watch = |mut kv: KvClient<Channel>| async move { kv.watch(v1::WatchRequest::default()).await };
        watches.extend(futures::future::join_all((0..600).map(|_| watch(kv.clone()))).await);
    }
    let rejected: Vec<_> = watches.iter().filter_map(|w| w.as_ref().err()).collect();
    assert!(rejected.len() >= 1200 - 1024);
    assert!(rejected.iter().all(|e| e.message().contains("too many requests are in progress")), "{:?}", rejected[0]);

    // All requests of this client are on one stream, which is already in progress.
    client.put("k", "during").await.unwrap();
    let mut admin = AdminClient::new(connect(&node.client).await);
    admin.status(v1::StatusRequest::default()).await.unwrap();
    assert_eq!(web::get(&node, "/livez").0, 200);
    drop(watches);
    let kv = KvClient::new(connect(&node.client).await);
    let get = || {
        let mut kv = kv.clone();
        async move { kv.get(v1::GetRequest { keys: vec![b"k"[..].into()], ..Default::default() }).await }
    };
    let found = until("a request to succeed", get, Result::is_ok).await.unwrap();
    assert_eq!(found.into_inner().found[0].value.as_ref(), b"during");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_take_no_answers_need_little_memory_and_block_nobody() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), format!("{LIMIT_MIB}MiB")));
    node.start();
    let client = Client::builder().endpoints([&node.client]).timeout(PATIENCE).no_retries().connect().unwrap();
    client.put("large", vec![7; 4 << 20]).await.unwrap();
    client.put("medium", vec![7; 3000]).await.unwrap();
    let get = |key: Vec<u8>| v1::GetRequest { keys: vec![key.into(); 4], ..Default::default() };
    let gets = |key: Vec<u8>| {
        let request = Some(v1::request::Request::Get(get(key)));
        framed(&v1::Requests { requests: vec![v1::Request { request, ..Default::default() }; 8] })
    };
    let watch = v1::WatchRequest { from_lsn: 1, ..Default::default() };
    // The first replies are small, but the client does not take them. So the large ones wait.
    let pipeline = [gets("medium".into()), gets("medium".into()), gets("large".into())].concat();
    for (method, messages, times, requests) in [
        ("Scan", framed(&v1::ScanRequest::default()), 1, 20),
        ("Watch", framed(&watch), 1, 20),
        ("Pipeline", pipeline, 1, 20),
        // The replies are small, but the client sends requests without end.
        ("Pipeline", gets(vec![7; 60_000]), usize::MAX, 2),
        ("Get", framed(&get("large".into())), 1, 20),
    ] {
        let channel = connect_slowly(&node.client).await;
        let open = (0..requests).map(|_| send(channel.clone(), method, messages.clone(), times));
        // Dropping a response would end its request.
        let hostile = tokio::spawn(futures::future::join_all(open.collect::<Vec<_>>()));
        // Small answers and writes do not wait.
        for n in 0..100 {
            client.put("small", n.to_string()).await.unwrap();
            assert_eq!(client.get("small").await.unwrap().unwrap().value, n.to_string().as_bytes());
        }
        if method == "Get" {
            // A large answer waits until the node has closed the connection of the others.
            assert_eq!(client.get("large").await.unwrap().unwrap().value.len(), 4 << 20);
        }
        let peak = node.peak_mib();
        println!("{method}: {peak} MiB at most");
        // Without a limit, it would be more than 600 MiB.
        assert!(peak <= LIMIT_MIB + 2 * EXTRA_MIB, "{method}: {peak} MiB, with a limit of {LIMIT_MIB}");
        hostile.abort();
    }
}

/// A program that waits for a read takes no results of its scans. So the read must not wait until they are taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_read_large_values_while_it_scans_them() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::builder().endpoints([&node.client]).timeout(PATIENCE).no_retries().connect().unwrap();
    for n in 0..12 {
        client.put(format!("k{n}"), vec![7; 1 << 20]).await.unwrap();
    }
    let scan_and_read = |client: Client| async move {
        let mut entries = client.scan(mainstay_client::Scan::all()).await.unwrap();
        let mut read = 0;
        while let Some(entry) = entries.next().await.unwrap() {
            assert_eq!(client.get(entry.key).await.unwrap().unwrap().value.len(), 1 << 20);
            read += 1;
        }
        read
    };
    let tasks: JoinSet<_> = (0..8).map(|_| scan_and_read(client.clone())).collect();
    assert_eq!(tasks.join_all().await, [12; 8]);
}

/// The programs that scan are healthy, but process the values slowly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_scans_of_large_values_do_not_hold_up_other_clients() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let connect = || Client::builder().endpoints([&node.client]).timeout(PATIENCE).no_retries().connect().unwrap();
    let client = connect();
    let other = connect();
    for n in 0..12 {
        client.put(format!("k{n}"), vec![7; 1 << 20]).await.unwrap();
    }
    let mut slow = Vec::new();
    for _ in 0..8 {
        let mut entries = client.scan(mainstay_client::Scan::all()).await.unwrap();
        entries.next().await.unwrap().unwrap();
        slow.push(entries);
    }
    let quick = async {
        for client in [&client, &other] {
            let mut entries = client.scan(mainstay_client::Scan::all()).await.unwrap();
            let mut changes = client.watch(1, "", 0).await.unwrap();
            for _ in 0..12 {
                let entry = entries.next().await.unwrap().unwrap();
                assert_eq!(client.get(entry.key).await.unwrap().unwrap().value.len(), 1 << 20);
                changes.next().await.unwrap().unwrap();
            }
        }
    };
    // Earlier than the node would close a connection.
    tokio::time::timeout(PATIENCE / 2, quick).await.unwrap();
    for mut entries in slow {
        assert!(entries.next().await.unwrap().is_some());
    }
}

/// Each open scan needs a thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_rejects_too_many_open_scans() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    for n in 0..10 {
        client.put(format!("k{n}"), vec![7; 100_000]).await.unwrap();
    }
    let channel = connect_slowly(&node.client).await;
    let open = (0..300).map(|_| send(channel.clone(), "Scan", framed(&v1::ScanRequest::default()), 1));
    let scans = futures::future::join_all(open).await;
    let is_rejected = |r: &Response<Body>| r.headers().get("grpc-status").is_some_and(|status| status == "8");
    assert_eq!(scans.iter().flatten().filter(|r| is_rejected(r)).count(), 300 - 256);
    client.put("k", "v").await.unwrap();
    assert!(client.get("k").await.unwrap().is_some());
    drop(scans);
    client.scan(mainstay_client::Scan::all()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_closed_if_the_caller_does_not_answer() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let address = &node.client;
    // One caller sends nothing. The other one opens an HTTP/2 connection, but does not answer pings.
    let sent: [&[u8]; 2] = [b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"];
    let callers = sent.map(|sent| async move {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        // Ends when the node closes the connection.
        let closed = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "a connection that sent {sent:?} is still open");
    });
    futures::future::join_all(callers).await;
}
