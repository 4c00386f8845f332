//! A client that reaches only a replica.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_client::{Client, Consistency, ReadOptions, Scan};
use mainstay_drill::system::connection_owner;

use crate::support::proxy::Proxy;
use crate::support::{Cluster, PATIENCE, Scratch, until};

/// Stands before the advertised addresses. It lets other processes pass, but this one only while it is open.
#[derive(Default)]
struct Firewall {
    is_open: AtomicBool,
    passed: AtomicU32,
}

impl Firewall {
    fn guard(self: &Arc<Self>, node: &str) -> Proxy {
        let firewall = Arc::clone(self);
        let proxy = Proxy::start(node);
        let port = node.parse::<SocketAddr>().unwrap().port();
        proxy.admit(move |from| {
            let is_own = connection_owner(from.port(), port, &[std::process::id()]).is_some();
            let is_open = firewall.is_open.load(Relaxed);
            firewall.passed.fetch_add((is_own && is_open).into(), Relaxed);
            !is_own || is_open
        });
        proxy
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_forwards_for_a_client_until_the_primary_answers() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &Proxy::args());
    let firewall = Arc::<Firewall>::default();
    let _proxies: Vec<_> = cluster.nodes.iter().map(|node| firewall.guard(&node.client)).collect();
    cluster.start();
    // A learner stays a replica.
    let learner = cluster.newcomer(&scratch, 4, "learner");
    learner.start();
    let client = Client::builder().endpoints([&learner.client]).timeout(PATIENCE).connect().unwrap();
    let mut changes = client.watch(0, "n", 0).await.unwrap();
    assert_eq!(client.increment("n", 1).await.unwrap(), 1);
    assert_eq!(client.scan(Scan::prefix("n")).await.unwrap().next().await.unwrap().unwrap().value, b"1");
    assert!(changes.next().await.unwrap().is_some());
    let copy = client.transaction(async |tx| {
        let found = tx.scan(Scan::prefix("n")).try_next().await?.unwrap();
        tx.put("copy", found.value);
        tx.get("n").await
    });
    assert_eq!(copy.await.unwrap().unwrap().value, b"1");
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    client.revoke(lease).await.unwrap();
    assert!(client.links().await.unwrap().links.is_empty());

    // Each increment counts once, also those that meet the death of the primary.
    let primary = cluster.primary().await.node_id;
    let counting = async {
        for expected in 2..=50 {
            assert_eq!(client.increment("n", 1).await.unwrap(), expected);
        }
    };
    let killing = async {
        changes.next().await.unwrap();
        cluster.node(primary).kill();
    };
    tokio::join!(counting, killing);

    firewall.is_open.store(true, Relaxed);
    let passed = async || client.get("n").await.map(|_| firewall.passed.load(Relaxed)).unwrap();
    until("a connection to the primary", passed, |passed| *passed > 0).await;
    cluster.node(4).kill();
    assert_eq!(client.get("n").await.unwrap().unwrap().value, b"50");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_at_a_replica_waits_for_its_lsn() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let primary = cluster.client();
    cluster.newcomer(&scratch, 2, "learner").start();
    let at_lsn = cluster.settled().await.commit_lsn + 20;
    let replica = |timeout| Client::builder().endpoints([&cluster.nodes[1].client]).timeout(timeout).connect().unwrap();
    let options = ReadOptions { consistency: Consistency::Stale, at_lsn };
    let early = replica(Duration::from_millis(300)).get_with("k", options).await.unwrap_err();
    assert_eq!(early.class(), mainstay_client::ErrorClass::NotExecuted, "{early}");
    let writing = async { while primary.put("k", "v").await.unwrap().lsn < at_lsn {} };
    let patient = replica(PATIENCE);
    assert!(tokio::join!(patient.get_with("k", options), writing).0.unwrap().is_some());
}
