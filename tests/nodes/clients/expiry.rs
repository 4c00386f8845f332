//! The primary deletes expired keys by itself, and watchers see the deletes. If it cannot, no fresh read returns those keys.

use std::time::Duration;

use futures::TryStreamExt;
use mainstay_client::{Changes, Client, Operation, Scan, Write};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{RequestOp, TxnRequest};

use crate::etcd::{channel, enable, prefix};
use crate::support::web::{http, request};
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, succeed, until};

async fn next(changes: &mut Changes) -> Vec<Operation> {
    let change = tokio::time::timeout(PATIENCE, changes.next()).await;
    change.unwrap().unwrap().unwrap().operations
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_sees_the_delete_of_an_expired_key() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let ttl = Duration::from_millis(100);
    let written = client.write(Write::new().put_ttl("session", "s", ttl)).await.unwrap();
    let mut changes = client.watch(written.lsn, "", 0).await.unwrap();
    assert!(matches!(&next(&mut changes).await[..], [Operation::Put { ttl_ms: 1..=100, .. }]));
    assert_eq!(next(&mut changes).await, [Operation::Delete { key: b"session".into() }]);
    assert_eq!(client.get("session").await.unwrap(), None);
    assert_eq!(succeed(&["export", "--endpoints", &node.client]), "");

    // After a restart, the node still knows which keys expire.
    let ttl = Duration::from_secs(2);
    let written = client.write(Write::new().put_ttl("session", "s", ttl)).await.unwrap();
    node.stop();
    node.start();
    let mut changes = client.watch(written.lsn + 1, "", 0).await.unwrap();
    assert_eq!(next(&mut changes).await, [Operation::Delete { key: b"session".into() }]);
}

/// Reads a key with each kind of fresh read, all at once. Returns whether each has found it, or `None` if it has failed.
async fn read_in_each_way(node: &TestNode, key: &str) -> [Option<bool>; 7] {
    let client = Client::builder().endpoints([&node.client]).timeout(Duration::from_secs(5)).connect().unwrap();
    let get = async { client.get(key).await.ok().map(|entry| entry.is_some()) };
    let scan = async { client.scan(Scan::prefix(key)).await.ok()?.try_next().await.ok().map(|entry| entry.is_some()) };
    let second_read = client.transaction(async |tx| tx.get("first").await.and(tx.get(key).await));
    let transaction = async { second_read.await.ok().map(|entry| entry.is_some()) };
    let over_http = async |path: String| {
        let address = http(node);
        let (code, text) = tokio::task::spawn_blocking(move || request(&address, "GET", &path, &[], "")).await.unwrap();
        (code != 503).then(|| text.contains("valid"))
    };
    let range =
        async { KvClient::new(channel(node)).range(prefix(key)).await.ok().map(|found| found.get_ref().count > 0) };
    let txn = async {
        let success = vec![RequestOp { request: Some(Request::RequestRange(prefix(key))) }];
        let done = KvClient::new(channel(node)).txn(TxnRequest { success, ..TxnRequest::default() }).await.ok()?;
        Some(format!("{done:?}").contains("valid"))
    };
    let http_get = over_http(format!("/v1/kv/{key}"));
    let http_scan = over_http(format!("/v1/scan?prefix={key}"));
    tokio::join!(get, scan, transaction, http_get, http_scan, range, txn).into()
}

/// Stops the replica until no read returns the token. Returns false if a busy machine has spoiled the attempt: the token can expire
/// before the replica stops, and the primary can lose its role.
async fn only_the_expired_key_fails(cluster: &mut Cluster) -> bool {
    cluster.whole().await;
    let write = Write::new().put("other", "valid").put_ttl("token", "valid", Duration::from_secs(5));
    cluster.client().write(write).await.unwrap();
    let primary = cluster.primary().await.node_id;
    cluster.node(3 - primary).kill();
    let node = &*cluster.node(primary);
    let is_withheld = |found: &[Option<bool>; 7]| !found.contains(&Some(true));
    let token = until("the expiry of the token", || read_in_each_way(node, "token"), is_withheld).await;
    let other = read_in_each_way(node, "other").await;
    let stale = node.run(&["get", "token", "--stale"]);
    cluster.node(3 - primary).start();
    token == [None; 7] && other == [Some(true); 7] && stale.status.success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_fresh_read_returns_an_expired_key_while_the_primary_cannot_commit() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "sync", &["--set", "replication.min_in_sync=2"]);
    cluster.node(3).args.extend(["--part".to_owned(), "witness".to_owned()]);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    let mut attempts = 0;
    while !only_the_expired_key_fails(&mut cluster).await {
        attempts += 1;
        assert!(attempts < 10, "the primary has never served just the other key");
    }
    let read = async || read_in_each_way(&cluster.nodes[cluster.primary().await.node_id as usize - 1], "token").await;
    let is_gone = |found: &[Option<bool>; 7]| {
        assert!(!found.contains(&Some(true)), "{found:?}");
        *found == [Some(false); 7]
    };
    until("the token to be gone", read, is_gone).await;
}
