//! The data directories of two linked clusters, and a repository, that 582d390 has written.
//!
//! The cluster `eu` has three nodes in zones, and the repository. `us` has one node. They were linked when `eu` had data, and
//! `eu` has taken a base backup since. At the end, each cluster took writes while the other was down, and then lost its power.
//! `expected.jsonl` and `expected-us.jsonl` are their last exports, and `token` belongs to the user `ada` of `us`.
//!
//! | key | history |
//! |---|---|
//! | `cart` | a conflict that both clusters list: `us` has won against `eu` |
//! | `disputed` | a conflict that is not found yet: `eu` has written it at the end, and then `us` |
//! | `counter` | both have added to it before and after the backup, and lack the other's last increment |
//! | `deleted-in-eu`, `deleted-in-us` | a tombstone in one cluster, and still a value in the other |
//! | `etcd/…` | written to `eu` through its etcd port: one key three times, and two keys with a lease |
//!
//! A conflict is listed for only 30 days, so the clocks of the nodes were set to the year 2100. The time of a cluster never goes
//! back, so these tests see the same data in every year until then.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::{LeaseRevokeRequest, LeaseTimeToLiveRequest};
use serde_json::{Value, json};

use super::data::{check_records, unpack};
use super::{at, check_link, until_has};
use crate::etcd::{self, channel, prefix};
use crate::support::web::{http, secure};
use crate::support::{Cluster, OPEN, PATIENCE, Scratch, TestNode, assert_same, json, read_jsonl, succeed, until};

const RELEASE: &str = "582d390";
/// The ports for clients, which the links have stored. They are below those that other tests get.
pub(super) const EU_PORTS: [u16; 3] = [11301, 11302, 11303];
const US_PORT: u16 = 11304;
/// A test listens here while it uses those ports. Unlike a mutex, this also keeps out the tests of another checkout.
const LOCK_PORT: u16 = 11300;
/// The ID of the lease, and its time to live in seconds.
const LEASE: (i64, i64) = (7, 9_000_000_000);

/// Waits until no other test runs the sample, and the nodes of the last one are gone.
pub(super) async fn lock_ports() -> TcpListener {
    let lock = take_lock().await;
    // On a busy machine, a killed node can keep its ports for longer than its test waits.
    for port in EU_PORTS.into_iter().chain([US_PORT]) {
        let connect = || tokio::net::TcpStream::connect(("127.0.0.1", port));
        let is_refused =
            |answer: &io::Result<_>| answer.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
        until(&format!("the release of port {port}"), connect, is_refused).await.unwrap_err();
    }
    lock
}

async fn take_lock() -> TcpListener {
    let end = Instant::now() + 10 * PATIENCE;
    loop {
        match TcpListener::bind(("127.0.0.1", LOCK_PORT)) {
            Ok(lock) => return lock,
            Err(e) => assert!(Instant::now() < end, "cannot listen at port {LOCK_PORT}: {e}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Gives a node the address that the other cluster knows, and an etcd port.
pub(super) fn place(node: &mut TestNode, port: u16) {
    node.client = format!("127.0.0.1:{port}");
    etcd::enable(node);
}

/// Starts `us`, which logs into `scratch`.
pub(super) fn start_us(sample: &Scratch, scratch: &Scratch) -> TestNode {
    let mut us = TestNode::new(scratch, 1, &[OPEN, "--moved"]);
    us.data = sample.join("us");
    place(&mut us, US_PORT);
    us.start();
    us
}

pub(super) fn export(endpoints: &str) -> BTreeMap<String, String> {
    read_jsonl(&succeed(&at(endpoints, "export")))
}

/// Returns each conflict as `KEY: LOST from CLUSTER`.
fn conflicts(endpoints: &str) -> Vec<String> {
    let line = |line: &str| {
        let conflict: Value = serde_json::from_str(line).unwrap();
        let [key, lost, from] = ["key", "lost", "lost_from"].map(|field| conflict[field].as_str().unwrap());
        format!("{key}: {lost} from {from}")
    };
    succeed(&at(endpoints, "link conflicts -o json")).lines().map(line).collect()
}

/// Checks what a client of etcd sees in `eu`.
async fn check_etcd(node: &TestNode) {
    let read = || async { KvClient::new(channel(node)).range(prefix("etcd/")).await };
    let keys = until("the keys of etcd", read, Result::is_ok).await.unwrap().into_inner().kvs;
    let found: Vec<_> = keys.iter().map(|kv| (kv.create_revision, kv.mod_revision, kv.version, kv.lease)).collect();
    assert_eq!(found, [(11, 11, 1, LEASE.0), (39, 39, 1, LEASE.0), (9, 37, 3, 0)], "{keys:?}");
    let describe = LeaseTimeToLiveRequest { id: LEASE.0, keys: true };
    let lease = LeaseClient::new(channel(node)).lease_time_to_live(describe).await.unwrap().into_inner();
    assert_eq!(lease.keys, ["etcd/leased/1", "etcd/leased/2"]);
    assert_eq!(lease.granted_ttl, LEASE.1);
}

/// Checks everything that `eu` knew when it lost its power.
async fn check_eu(endpoints: &str, node: &TestNode, expected: &BTreeMap<String, String>) {
    check_records(endpoints, expected);
    check_etcd(node).await;
    assert_eq!(conflicts(endpoints), ["cart: 3 pcs from eu"]);
    let list = || async { json(&at(endpoints, "link list"), &[0, 3]) };
    until("the link and the tombstone", list, |list| list["links"][0]["name"] == "us" && list["markers"] == 1).await;
    let ada = &json(&at(endpoints, "user list"), &[0])["users"][0];
    assert_eq!([&ada["name"], &ada["role"], &ada["prefixes"][0]], ["ada", "read-write", "ada/"]);
    assert_eq!(ada["quota"]["requests_per_second"], 500, "{ada}");
}

/// Checks that the clusters merge their last writes, and pull new ones.
async fn check_merge(eu: &str, us: &str, mut expected: BTreeMap<String, String>) {
    check_link(eu, us, "1").await;
    expected.remove("deleted-in-us").unwrap();
    let changed = [("counter", "1112"), ("disputed", "us"), ("last-in-us", "1"), ("new/eu", "1"), ("new/us", "1")];
    expected.extend(changed.map(|(key, value)| (key.to_owned(), value.to_owned())));
    until_has(eu, "counter", "1112").await;
    assert_same(&expected, &export(eu));
    // Keys with a lease are not pulled.
    expected.retain(|key, _| !key.starts_with("etcd/leased/"));
    assert_same(&expected, &export(us));
    for endpoints in [eu, us] {
        let both = ["cart: 3 pcs from eu", "disputed: eu from eu"];
        until("both conflicts", || async { conflicts(endpoints) }, |found| *found == both).await;
        let list = || async { json(&at(endpoints, "link list"), &[0, 3]) };
        until("the removal of the tombstones", list, |list| list["markers"] == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linked_clusters_of_582d390_open_with_everything_and_continue_their_link() {
    let _lock = lock_ports().await;
    let sample = Scratch::new();
    let scratch = Scratch::new();
    let expected = unpack(&sample, RELEASE);
    let mut us = start_us(&sample, &scratch);
    let expected_us = read_jsonl(&std::fs::read_to_string(sample.join("expected-us.jsonl")).unwrap());
    assert_same(&expected_us, &export(&us.client));
    us.stop();

    let mut cluster = Cluster::new(&sample, 3, "quorum", &[OPEN, "--repository", &sample.bucket(), "--moved"]);
    for ((node, port), zone) in cluster.nodes.iter_mut().zip(EU_PORTS).zip(["a", "b", "c"]) {
        place(node, port);
        node.args.extend(["--zone".to_owned(), zone.to_owned()]);
    }
    cluster.start();
    cluster.settled().await;
    let eu = cluster.endpoint_list();
    check_eu(&eu, &cluster.nodes[2], &expected).await;
    assert_eq!(json(&at(&eu, "status"), &[0, 3])["preferred_zones"], json!(["a", "b", "c"]));
    for node in &cluster.nodes {
        assert_same(&expected, &read_jsonl(&succeed(&at(&node.client, "export --stale"))));
    }

    us.start();
    check_merge(&eu, &us.client, expected).await;
    let revoke = LeaseRevokeRequest { id: LEASE.0 };
    LeaseClient::new(channel(&cluster.nodes[2])).lease_revoke(revoke).await.unwrap();
    assert_eq!(succeed(&at(&eu, "export etcd/leased/")), "");
    succeed(&at(&eu, "put new 1 --ack archived"));
}

/// The backup and the log after it have everything, so the restored cluster continues as `eu`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_of_582d390_is_restored_with_its_link_and_its_lease() {
    let _lock = lock_ports().await;
    let sample = Scratch::new();
    let scratch = Scratch::new();
    let expected = unpack(&sample, RELEASE);
    let mut eu = TestNode::new(&sample, 1, &[OPEN, "--take-over"]);
    eu.data = sample.join("restored");
    place(&mut eu, EU_PORTS[0]);
    let bucket = sample.bucket();
    succeed(&["backup", "verify", "--repository", &bucket]);
    succeed(&["restore", "--to-latest", "--repository", &bucket, "--data", eu.data.to_str().unwrap()]);
    eu.start();
    check_eu(&eu.client, &eu, &expected).await;
    let us = start_us(&sample, &scratch);
    check_merge(&eu.client, &us.client, expected).await;
}

/// Only a node with TLS checks tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_582d390_keeps_its_rights() {
    let _lock = lock_ports().await;
    let sample = Scratch::new();
    let scratch = Scratch::new();
    unpack(&sample, RELEASE);
    let mut us = Cluster::with_tls(&scratch, 1);
    us.node(1).data = sample.join("us");
    us.node(1).args.push("--moved".to_owned());
    us.start();
    let token = format!("authorization: Bearer {}", std::fs::read_to_string(sample.join("token")).unwrap().trim());
    for (line, status) in [("GET /v1/kv/ada/note", 200), ("GET /v1/kv/cart", 403), ("PUT /v1/kv/ada/note", 403)] {
        let (code, body) = secure(&http(us.node(1)), &scratch.join("certs"), None, line, &[&token], "");
        assert_eq!(code, status, "{line}: {body}");
    }
}
