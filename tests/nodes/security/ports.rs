//! The ports take ordinary load, and say when a client reaches a limit.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use futures::{StreamExt, stream};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::watch_client::WatchClient;
use mainstay_proto::etcd::{PutRequest, WatchRequest};
use prost::Message;

use crate::etcd::{bytes, channel, cluster, enable, prefix, url};
use crate::support::web::{get, request};
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, succeed, until};

/// Asserts that the metrics and the events of a node name a limit and its setting.
fn is_reported(node: &TestNode, limit: &str) {
    let metrics = get(node, "/metrics").1;
    let count =
        metrics.lines().find_map(|l| l.strip_prefix(&format!("mainstay_limit_reached_total{{limit=\"{limit}\"}} ")));
    assert!(count.unwrap().parse::<f64>().unwrap() > 0.0, "{metrics}");
    let events = succeed(&["events", "--endpoints", &node.client]);
    let event = events.lines().find(|line| line.contains(&format!("limit {limit}:")));
    assert!(event.is_some_and(|line| line.contains("storage.memory_limit")), "{events}");
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the frames of a call that puts the key `k`.
fn put_frames(stream: u32, authority: &str, value: &str) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/etcdserverpb.KV/Put"),
        (":authority", authority),
        ("content-type", "application/grpc"),
    ];
    let literal = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let block: Vec<u8> =
        headers.iter().flat_map(|(name, value)| [vec![0], literal(name), literal(value)].concat()).collect();
    let message = PutRequest { key: bytes("k"), value: bytes(value), ..Default::default() }.encode_to_vec();
    [frame(1, 4, stream, &block), frame(0, 1, stream, &[&[0, 0, 0, 0, message.len() as u8], &message[..]].concat())]
        .concat()
}

/// Opens a connection with these frames. Returns when a stream has got a message.
fn until_answered(node: &TestNode, frames: &[u8], stream: u32) {
    let mut socket = TcpStream::connect(url(node).trim_start_matches("http://")).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[]), frames].concat()).unwrap();
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).unwrap();
        let is_ours = head[5..] == stream.to_be_bytes();
        assert!(head[3] != 7 && !(is_ours && head[3] == 3), "GOAWAY or RST_STREAM: {head:?} {payload:?}");
        if is_ours && head[3] == 0 {
            return;
        }
    }
}

#[tokio::test]
async fn calls_that_time_out_leave_their_connection_alone() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let canceled = |n: u32| [put_frames(2 * n + 1, "db", "early"), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat();
    let frames: Vec<u8> = (0..300).flat_map(canceled).chain(put_frames(1001, "db", "last")).collect();
    until_answered(&cluster.nodes[0], &frames, 1001);
}

#[tokio::test]
async fn a_list_of_hosts_or_a_url_is_accepted_as_the_authority() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    for authority in ["db1:2379,db2:2379", "http://127.0.0.1:2379", "#initially=[127.0.0.1:2379]"] {
        until_answered(&cluster.nodes[0], &put_frames(1, authority, authority), 1);
        assert_eq!(cluster.client().get("k").await.unwrap().unwrap().value, authority.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_with_too_many_streams_gets_an_error_and_others_notice_nothing() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &["--set", "storage.memory_limit=40MiB"]);
    enable(cluster.node(1));
    cluster.start();
    let node = &cluster.nodes[0];
    let crowded = channel(&cluster.nodes[0]);
    let open = |_| async { WatchClient::new(crowded.clone()).watch(stream::empty::<WatchRequest>()).await };
    let all = tokio::time::timeout(PATIENCE, stream::iter(0..1300).map(open).buffered(50).collect::<Vec<_>>());
    let (open, refused): (Vec<_>, Vec<_>) = all.await.expect("no call hangs").into_iter().partition(Result::is_ok);
    assert_eq!((open.len(), refused[0].as_ref().unwrap_err().message()), (1280, "etcdserver: too many requests"));
    KvClient::new(channel(node)).range(prefix("k")).await.unwrap();
    is_reported(node, "calls_of_connection");
    drop(open);
    until("room on the connection", async || KvClient::new(crowded.clone()).range(prefix("k")).await, Result::is_ok)
        .await
        .unwrap();
}

#[tokio::test]
async fn slow_http_clients_keep_their_connections_and_health_checks_get_through() {
    let scratch = Scratch::new();
    // 256 connections.
    let mut node = TestNode::new(&scratch, 1, &["--set", "storage.memory_limit=16MiB"]);
    node.start();
    let begin = |n| {
        let mut socket = TcpStream::connect(&node.http).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(socket, "PUT /v1/kv/k{n} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\n").unwrap();
        socket
    };
    let mut slow: Vec<_> = (0..200).map(begin).collect();
    for socket in &mut slow {
        socket.write_all(b"v").unwrap();
        let mut answer = [0; 12];
        socket.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"HTTP/1.1 204");
    }
    for n in 0..150 {
        slow.push(begin(n));
        assert_eq!(get(&node, "/livez").0, 200);
    }
    is_reported(&node, "connections");
}

#[test]
fn a_client_that_sends_too_much_can_read_the_refusal() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    // Unlike reqwest, this client sends the whole body before it reads.
    let mut socket = TcpStream::connect(&node.http).unwrap();
    let body = vec![7; 40 << 20];
    let mut response = String::new();
    let headers = format!("host: localhost\r\nconnection: close\r\ncontent-length: {}", body.len());
    write!(socket, "PUT /v1/kv/k HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    socket.write_all(&body).unwrap();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
}

#[test]
fn an_http_client_at_the_port_for_grpc_learns_its_mistake() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let (code, text) = request(&node.client, "PUT", "/v1/kv/k", &[], "v");
    assert!(code == 400 && text.contains("the HTTP port is 7402"), "{code} {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_waits_a_moment_for_the_port_of_its_predecessor() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    let predecessor = TcpListener::bind(&node.peer).unwrap();
    node.spawn();
    // The node opens its port for clients first.
    while TcpStream::connect(&node.client).is_err() {
        assert!(!node.log().contains("error"), "{}", node.log());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop(predecessor);
    let client = mainstay_client::Client::connect([&node.client]).unwrap();
    assert!(client.put("k", "v").await.is_ok(), "{}", node.log());
}
