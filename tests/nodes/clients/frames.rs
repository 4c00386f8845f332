//! The pipeline of the client library without HTTP/2: when it moves there, and that the node treats it like gRPC.

use std::time::Duration;

use bytes::BytesMut;
use futures::future::join_all;
use mainstay_client::{Builder, Client, ErrorClass, Tls};
use mainstay_proto::frames::{self, EMPTY, Hello, PREFACE};
use mainstay_proto::v1;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::proxy::{Fault, Proxy};
use crate::support::{Cluster, PATIENCE, Scratch, Signal, TestNode, tls, until};

/// More than the handshakes of a connection need, in bytes.
const BUSY_BYTES: usize = 32 << 10;

fn builder(proxy: &Proxy) -> Builder {
    Client::builder().endpoints([&proxy.addr]).timeout(PATIENCE)
}

/// Writes until a connection that the client opens besides its first one carries the requests. Returns how often it has
/// incremented `key`.
async fn until_frames(client: &Client, proxy: &Proxy, key: &str) -> i64 {
    let first = proxy.request_bytes().len();
    let mut count = 0;
    tokio::time::timeout(PATIENCE, async {
        while !proxy.request_bytes().iter().skip(first + 1).any(|bytes| *bytes > BUSY_BYTES) {
            for result in join_all((0..50).map(|_| client.increment(key, 1))).await {
                result.unwrap();
                count += 1;
            }
        }
    })
    .await
    .expect("the client does not use frames");
    count
}

async fn behind_a_proxy(scratch: &Scratch) -> (TestNode, Proxy) {
    let mut node = TestNode::new(scratch, 1, &Proxy::args());
    node.start();
    let proxy = Proxy::start(&node.client);
    (node, proxy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_client_moves_to_frames_with_its_certificate_or_token_and_keeps_only_its_rights() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    cluster.node(1).args.extend(Proxy::args().map(String::from));
    let proxy = Proxy::start(&cluster.node(1).client);
    cluster.start();
    let admin = builder(&proxy).tls(tls(&scratch.join("certs/admin.crt"))).no_retries().connect().unwrap();
    let count = until_frames(&admin, &proxy, "count").await;
    assert_eq!(admin.increment("count", 0).await, Ok(count));
    let large = vec![7; 5 << 20];
    admin.put("large", large.clone()).await.unwrap();
    assert!(admin.get("large").await.unwrap().is_some_and(|found| found.value == large));

    admin.create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    let token = admin.create_token("app").await.unwrap();
    let ca = Tls::from_ca_file(scratch.join("certs/ca.crt")).unwrap();
    let app = builder(&proxy).tls(ca).token(token.token).no_retries().connect().unwrap();
    until_frames(&app, &proxy, "app/count").await;
    assert_eq!(app.get("count").await.unwrap_err().code(), "PERMISSION_DENIED");
    admin.delete_user("app").await.unwrap();
    let refused = until("a refusal", || app.get("app/count"), Result::is_err).await;
    assert_eq!(refused.unwrap_err().code(), "UNAUTHENTICATED");
}

/// Checks that a client tries frames once, sends nothing but the preface, and then continues without a failure.
async fn check_stays_with_grpc(client: &Client, proxy: &Proxy) {
    let attempt = async || {
        client.put("k", "v").await.unwrap();
        proxy.request_bytes().get(1).copied()
    };
    for _ in 0..50 {
        attempt().await;
    }
    until("an attempt", attempt, |bytes| bytes.is_some_and(|bytes| bytes > 0)).await;
    for _ in 0..200 {
        attempt().await;
    }
    assert_eq!(proxy.request_bytes()[1..], [PREFACE.len()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_stays_with_grpc_behind_a_proxy_for_http() {
    let scratch = Scratch::new();
    let (node, proxy) = behind_a_proxy(&scratch).await;
    let client = builder(&proxy).no_retries().connect().unwrap();
    client.put("k", "v").await.unwrap();
    // That port answers the preface as a proxy does, with an error of HTTP.
    proxy.divert(&node.http);
    check_stays_with_grpc(&client, &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_stays_with_grpc_if_its_next_connection_leads_to_another_node() {
    let scratch = Scratch::new();
    let (_node, proxy) = behind_a_proxy(&scratch).await;
    let mut other = TestNode::new(&scratch, 2, &[]);
    other.start();
    let client = builder(&proxy).no_retries().connect().unwrap();
    client.put("k", "v").await.unwrap();
    proxy.divert(&other.client);
    check_stays_with_grpc(&client, &proxy).await;
}

/// Only the balancer can be reached. After a switchover, the gRPC connection finds the new primary there, but the old one still
/// has the frames.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_leaves_frames_that_lead_to_a_former_primary() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &Proxy::args());
    cluster.start();
    let old = cluster.settled().await.node_id;
    let balancer = Proxy::start(&cluster.node(old).client);
    let client = builder(&balancer).connect().unwrap();
    until_frames(&client, &balancer, "count").await;
    let new = old % 3 + 1;
    until("a switchover", async || cluster.client().switch_over(new).await, Result::is_ok).await.unwrap();
    balancer.divert(&cluster.node(new).client);
    balancer.close(0);
    client.put("k", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_notices_that_frames_no_longer_arrive_in_either_direction() {
    let notice = async |fault| {
        let scratch = Scratch::new();
        let (_node, proxy) = behind_a_proxy(&scratch).await;
        let client = builder(&proxy).timeout(Duration::from_secs(3600)).no_retries().connect().unwrap();
        until_frames(&client, &proxy, "count").await;
        proxy.set(fault);
        let e = tokio::time::timeout(PATIENCE, client.put("k", "v")).await.unwrap().unwrap_err();
        assert_eq!((e.code(), e.class()), ("BROKEN", ErrorClass::Indeterminate), "{fault:?}: {e}");
        proxy.set(Fault::None);
        until("a write", || client.put("k", "v"), Result::is_ok).await.unwrap();
    };
    join_all([Fault::HoldRequests, Fault::HoldResponses].map(notice)).await;
}

/// A client that sends frames by hand.
struct Raw(TcpStream, BytesMut);

impl Raw {
    /// Returns `None` if the node refuses the hello.
    async fn open(node: &TestNode, hello: &Hello) -> Option<Self> {
        let mut this = Self(TcpStream::connect(&node.client).await.unwrap(), BytesMut::new());
        this.0.write_all(PREFACE).await.unwrap();
        this.next::<String>().await.unwrap();
        this.send(hello).await;
        this.next::<()>().await.map(|()| this)
    }

    async fn send(&mut self, message: &impl Message) {
        let mut frame = Vec::new();
        frames::put(message, &mut frame);
        self.0.write_all(&frame).await.unwrap();
    }

    /// Returns `None` when the node has closed the connection.
    async fn next<M: Message + Default>(&mut self) -> Option<M> {
        loop {
            if let Some(message) = frames::take(&mut self.1, usize::MAX).unwrap() {
                return Some(message);
            }
            let read = tokio::time::timeout(PATIENCE, self.0.read_buf(&mut self.1)).await.expect("silence");
            read.ok().filter(|bytes| *bytes > 0)?;
        }
    }

    /// Returns the replies and the number of heartbeats until the node closes the connection.
    async fn rest(mut self) -> (Vec<v1::Reply>, usize) {
        let mut all = Vec::new();
        let mut heartbeats = 0;
        while let Some(v1::Replies { replies }) = self.next().await {
            heartbeats += usize::from(replies.is_empty());
            all.extend(replies);
        }
        (all, heartbeats)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_node_keeps_an_idle_client_and_drops_a_silent_one() {
    let scratch = Scratch::new();
    let (node, _) = behind_a_proxy(&scratch).await;
    let mut idle = Raw::open(&node, &Hello::default()).await.unwrap();
    let silent = Raw::open(&node, &Hello::default()).await.unwrap();
    let answer = async {
        // That takes longer than the node waits for the silent one.
        for _ in 0..8 {
            idle.0.write_all(&EMPTY).await.unwrap();
            idle.next::<()>().await.expect("a heartbeat");
        }
    };
    assert_eq!(tokio::join!(silent.rest(), answer).0, (Vec::new(), 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_closes_frames_for_another_cluster_and_those_that_are_malformed_or_too_large() {
    let scratch = Scratch::new();
    let (node, _) = behind_a_proxy(&scratch).await;
    for cluster in [&b"another/cluster/1"[..], b"no\nheader"] {
        assert!(Raw::open(&node, &Hello { cluster: cluster.into(), ..Hello::default() }).await.is_none());
    }
    let mut many_parts = Vec::new();
    frames::put(&v1::Requests { requests: vec![v1::Request::default(); 1 << 20] }, &mut many_parts);
    for bad in [&[0, 0xff, 0, 0, 0][..], &[9, 0, 0, 0, 0], &[0, 0, 0, 0, 1, 0xff], &many_parts] {
        let mut raw = Raw::open(&node, &Hello::default()).await.unwrap();
        // The node may close it before everything has arrived.
        let _ = raw.0.write_all(bad).await;
        // A node that waits for more would answer heartbeats forever.
        let closed = async {
            while let Some(v1::Replies { replies }) = raw.next().await {
                assert_eq!(replies, []);
                let _ = raw.0.write_all(&EMPTY).await;
            }
        };
        assert!(tokio::time::timeout(PATIENCE, closed).await.is_ok(), "{:?}", &bad[..5]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_answers_the_frames_that_it_has_read() {
    let scratch = Scratch::new();
    let (mut node, _) = behind_a_proxy(&scratch).await;
    let mut raw = Raw::open(&node, &Hello::default()).await.unwrap();
    let put = v1::Put { key: "k".into(), value: "v".into(), ..v1::Put::default() };
    let operations = vec![v1::Operation { op: Some(v1::operation::Op::Put(put)) }];
    let request = Some(v1::request::Request::Write(v1::WriteRequest { operations, ..Default::default() }));
    let requests = (1..=2000).map(|number| v1::Request { number, timeout_ms: 0, request: request.clone() });
    raw.send(&v1::Requests { requests: requests.collect() }).await;
    let mut answered = 0;
    while answered == 0 {
        answered = raw.next::<v1::Replies>().await.unwrap().replies.len();
    }
    node.signal(Signal::TERM);
    assert_eq!(answered + raw.rest().await.0.len(), 2000);
    assert!(node.ended().success());
}
