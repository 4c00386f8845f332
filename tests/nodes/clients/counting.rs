//! The metrics count each request once, on the node where it ends, in every protocol.

use std::collections::BTreeMap;

use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::{etcd as etcd_api, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

use crate::etcd;
use crate::support::api::Api;
use crate::support::web::{get, request};
use crate::support::{Cluster, OPEN, Scratch, TestNode, until};

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http,
    Native,
    Etcd,
    EtcdGateway,
}

const PROTOCOLS: [Protocol; 4] = [Protocol::Http, Protocol::Native, Protocol::Etcd, Protocol::EtcdGateway];

/// Starts a primary and a learner. They keep their roles, however slow the machine is.
async fn pair(scratch: &Scratch, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(scratch, 1, "quorum", args);
    cluster.newcomer(scratch, 2, "learner");
    for node in &mut cluster.nodes {
        etcd::enable(node);
        node.start();
    }
    cluster.settled().await;
    cluster
}

/// Returns the number of writes that a node has counted, by their result.
fn counted(node: &TestNode) -> BTreeMap<String, usize> {
    counted_as(node, "write")
}

fn counted_as(node: &TestNode, operation: &str) -> BTreeMap<String, usize> {
    let start = format!("mainstay_requests_total{{operation=\"{operation}\",result=\"");
    let parse = |line: &str| {
        let rest = line.strip_prefix(&start)?;
        let (result, count) = rest.split_once("\"} ")?;
        Some((result.to_owned(), count.parse().unwrap()))
    };
    get(node, "/metrics").1.lines().filter_map(parse).filter(|(_, count)| *count > 0).collect()
}

fn only(result: &str, count: usize) -> BTreeMap<String, usize> {
    [(result.to_owned(), count)].into()
}

fn native(node: &TestNode) -> KvClient<Channel> {
    KvClient::new(Channel::from_shared(format!("http://{}", node.client)).unwrap().connect_lazy())
}

fn native_put(key: &str) -> v1::WriteRequest {
    let op = Some(v1::operation::Op::Put(v1::Put { key: etcd::bytes(key), ..Default::default() }));
    v1::WriteRequest { operations: vec![v1::Operation { op }], ..Default::default() }
}

fn with_forwarding(write: v1::WriteRequest) -> tonic::Request<v1::WriteRequest> {
    let mut request = tonic::Request::new(write);
    request.metadata_mut().insert("mainstay-forward", "1".parse().unwrap());
    request
}

/// Sends one put, which a replica forwards. Returns whether it has succeeded.
async fn put(node: &TestNode, protocol: Protocol) -> bool {
    match protocol {
        Protocol::Http => request(&node.http, "PUT", "/v1/kv/k", &[], "").0 == 204,
        Protocol::Native => native(node).write(with_forwarding(native_put("k"))).await.is_ok(),
        Protocol::Etcd => {
            let put = etcd_api::PutRequest { key: etcd::bytes("k"), ..Default::default() };
            etcd_api::kv_client::KvClient::new(etcd::channel(node)).put(put).await.is_ok()
        }
        Protocol::EtcdGateway => {
            let address = etcd::url(node).replace("http://", "");
            request(&address, "POST", "/v3/kv/put", &[], r#"{"key": "aw=="}"#).0 == 200
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_counts_what_it_answers_and_a_replica_what_it_refuses() {
    let scratch = Scratch::new();
    let mut cluster = pair(&scratch, &[]).await;
    let [primary, replica] = &mut cluster.nodes[..] else { unreachable!() };
    for node in [&*primary, &*replica] {
        for protocol in PROTOCOLS {
            until("a put", || put(node, protocol), |is_done| *is_done).await;
        }
    }
    assert_eq!(counted(primary).get("ok"), Some(&(2 * PROTOCOLS.len())));
    assert_eq!(counted(replica).get("ok"), None);

    // The primary refuses this one before it executes anything.
    let invalid = async || request(&replica.http, "PUT", "/v1/kv/k?ttl=never", &[], "").0;
    until("a refusal", invalid, |status| *status == 400).await;
    assert_eq!(counted(primary).get("BAD_REQUEST"), Some(&1));
    assert_eq!(counted(replica).get("BAD_REQUEST"), None);

    let names_primary = async || {
        let refusal = native(replica).write(native_put("k")).await.unwrap_err();
        refusal.message().contains("the primary is node 1")
    };
    until("a redirect", names_primary, |is_redirect| *is_redirect).await;
    assert_eq!(counted(replica).get("NOT_PRIMARY"), Some(&1));

    // The restart clears the counters, and closes the connection on which a write could get an unknown outcome.
    replica.kill();
    primary.kill();
    replica.start();
    for (earlier, protocol) in PROTOCOLS.into_iter().enumerate() {
        assert!(!put(replica, protocol).await);
        assert_eq!(counted(replica), only("NOT_READY", earlier + 1), "{protocol:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_watches_and_leases_over_http_count_once() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, &[]).await;
    let api = Api::new(&cluster.nodes[1]);
    api.call("POST /v1/get", r#"{"keys": ["a", "b"]}"#).await.lsn();
    let lease = api.call("POST /v1/leases?ttl=10m", "").await.json();
    for method in ["POST", "DELETE", "POST"] {
        api.call(&format!("{method} /v1/leases/{}", lease["id"].as_str().unwrap()), "").await;
    }
    let _open = api.resume("key=a", "").await.unwrap();
    api.resume("key=a", "malformed").await.unwrap_err();
    for (operation, result, counts) in [
        ("get", "ok", [1, 0]),
        ("other", "ok", [3, 0]),
        ("other", "LEASE_GONE", [1, 0]),
        ("watch", "ok", [0, 1]),
        ("watch", "BAD_REQUEST", [0, 1]),
    ] {
        let found = cluster.nodes.iter().map(|node| counted_as(node, operation).remove(result).unwrap_or(0));
        assert_eq!(Vec::from_iter(found), counts, "{operation} {result}");
    }
}

/// Cancels a write as soon as its key exists. Sends it again if a replica on a busy machine has failed to forward it.
async fn give_up_when_visible(primary: &TestNode, key: &str, write: impl AsyncFn()) {
    let is_visible = async || get(primary, &format!("/v1/kv/{key}")).0 == 200;
    let attempt = async || {
        tokio::select! {
            () = write() => is_visible().await,
            is_visible = until("the write", &is_visible, |is_visible| *is_visible) => is_visible,
        }
    };
    until("an executed write", attempt, |is_visible| *is_visible).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_client_gives_up_counts_once_as_indeterminate() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, &["--repository", &scratch.bucket(), OPEN]).await;
    let primary = &cluster.nodes[0];
    primary.archived("first").await;
    for node in &cluster.nodes {
        until("a put", || put(node, Protocol::Http), |is_done| *is_done).await;
    }
    // From now on, a write that waits for the archive is visible, but gets no response.
    std::fs::rename(scratch.join("bucket"), scratch.join("away")).unwrap();
    let total = |result: &str| -> usize { cluster.nodes.iter().filter_map(|node| counted(node).remove(result)).sum() };
    let succeeded = total("ok");
    let mut abandoned = total("INDETERMINATE");
    for node in &cluster.nodes {
        let key = format!("http-{}", node.id);
        let head = format!("PUT /v1/kv/{key} HTTP/1.1\r\nhost: {}\r\nmainstay-ack: archived\r\n\r\n", node.http);
        let over_http = async || {
            let mut connection = tokio::net::TcpStream::connect(&node.http).await.unwrap();
            connection.write_all(head.as_bytes()).await.unwrap();
            connection.read_u8().await.unwrap();
        };
        give_up_when_visible(primary, &key, over_http).await;

        let key = format!("native-{}", node.id);
        let write = v1::WriteRequest { ack: v1::Ack::Archived.into(), ..native_put(&key) };
        let over_grpc = async || drop(native(node).write(with_forwarding(write.clone())).await.unwrap_err());
        give_up_when_visible(primary, &key, over_grpc).await;

        abandoned += 2;
        until("both writes to count", async || total("INDETERMINATE"), |count| *count >= abandoned).await;
    }
    assert_eq!((total("INDETERMINATE"), total("ok")), (abandoned, succeeded));
}
