//! Failures of nodes that need real processes: with gRPC, signals, threads and a restart by `exec`. The simulation in
//! `replication/src/driver/sim` has the others.

use std::time::Duration;

use crate::support::load::Load;
use crate::support::{Cluster, Scratch, Signal, TestNode, json, replaced, until};
use mainstay_client::{Client, ErrorClass, StatusResponse, Write};

/// Returns a client that uses only this node and does not retry.
fn client_of(node: &TestNode, timeout: Duration) -> Client {
    Client::builder().endpoints([node.client.clone()]).timeout(timeout).no_retries().connect().unwrap()
}

async fn started(scratch: &Scratch) -> (Cluster, Client) {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &[]);
    cluster.start();
    cluster.settled().await;
    let all = cluster.client();
    (cluster, all)
}

async fn put_many(client: &Client, from: u32, to: u32) {
    for chunk in (from..to).collect::<Vec<_>>().chunks(100) {
        let mut write = Write::new();
        for i in chunk {
            write = write.put(format!("k{i:06}").as_bytes(), format!("value {i} {}", "x".repeat(200)).as_bytes());
        }
        client.write(write).await.unwrap();
    }
}

/// Waits until one of these nodes is primary.
async fn primary_among(client: &Client, nodes: &[&TestNode]) -> StatusResponse {
    let ask = || async {
        let asked = nodes.iter().map(|n| async { client.status(&n.client).await.ok() });
        futures::future::join_all(asked).await.into_iter().flatten().find(|s| s.role == "primary")
    };
    until("a new primary", ask, Option::is_some).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_node_whose_log_is_too_old_fetches_the_data_of_the_primary() {
    let scratch = Scratch::new();
    let config = scratch.join("small.toml");
    std::fs::write(
        &config,
        "[storage]\nmemtable_bytes = 65536\nsegment_bytes = 25165824\nretained_log_bytes = 1048576\n",
    )
    .unwrap();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--config", config.to_str().unwrap()]);
    cluster.start();
    let all = cluster.client();
    put_many(&all, 0, 500).await;
    let before = cluster.settled().await.commit_lsn;
    cluster.node(3).kill();
    // More than the log retains for a stopped node.
    for i in 0..80 {
        all.put(format!("large {i}"), vec![i; 1 << 20]).await.unwrap();
    }
    let lead = primary_among(&all, &[&cluster.nodes[0], &cluster.nodes[1]]).await.node_id;
    let lead = cluster.node(lead).client.clone();
    let is_released = |s: &StatusResponse| s.storage.as_ref().is_some_and(|s| s.oldest_log_lsn > before + 1);
    let _ = until("old log to be released", || all.status(&lead), |s| s.as_ref().is_ok_and(is_released)).await;
    cluster.node(3).start();
    cluster.settled().await;
    let found = client_of(cluster.node(3), Duration::from_secs(20)).get_stale(b"k000007").await.unwrap().entry.unwrap();
    assert!(found.value.starts_with(b"value 7 "));
    assert!(replaced(&cluster.node(3).data).is_empty(), "the old data contained nothing that the primary lacks");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_primary_is_replaced_and_acknowledges_nothing_afterwards() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch).await;
    put_many(&all, 0, 200).await;
    let old = cluster.settled().await.node_id;
    cluster.node(old).signal(Signal::STOP);
    let others: Vec<&TestNode> = cluster.nodes.iter().filter(|n| n.id != old).collect();
    let new = primary_among(&all, &others).await;
    let to_new = client_of(others.iter().find(|n| n.id == new.node_id).unwrap(), Duration::from_secs(20));
    to_new.put(b"k", b"new epoch").await.unwrap();
    cluster.node(old).signal(Signal::CONT);
    // [I5]: the old primary must not acknowledge a write in its old epoch. The client may have
    // found the new primary by itself; then the write is valid.
    let expected: &[&[u8]] =
        match client_of(cluster.node(old), Duration::from_secs(3)).put(b"k", b"sent to the old").await {
            Ok(w) => {
                assert!(w.epoch >= new.epoch, "the old primary acknowledged a write");
                &[b"sent to the old"]
            }
            Err(e) if e.class() == ErrorClass::Indeterminate => &[b"new epoch", b"sent to the old"],
            Err(_) => &[b"new epoch"],
        };
    cluster.settled().await;
    let found = all.get(b"k").await.unwrap().unwrap().value;
    assert!(expected.contains(&found.as_slice()), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn two_data_nodes_and_a_witness_survive_the_failure_of_each_single_node() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "sync", &[]);
    cluster.node(3).args.extend(["--part".to_owned(), "witness".to_owned()]);
    cluster.start();
    let settled = async || cluster.settled().await;
    until("a cluster that survives a failure", settled, |s| s.tolerated_failures == 1).await;
    let load = Load::start(&cluster.endpoints());
    // The failures hit each data node both as primary and as replica.
    for round in 0..5 {
        load.more(50).await;
        // The node that takes over must have everything.
        let lead = cluster.whole().await.node_id;
        let fails = match round {
            1 => 3,
            4 => 3 - lead,
            _ => lead,
        };
        cluster.node(fails).kill();
        load.more(50).await;
        // With one copy less, the acknowledgement says so.
        assert!(fails == 3 || cluster.client().put("k", "v").await.unwrap().degraded);
        cluster.node(fails).start();
        cluster.whole().await;
    }
    let outcome = load.end().await;
    println!("longest pause of a writer: {:?}", outcome.pause);
    cluster.settled().await;
    outcome.check(&cluster.client()).await;
    assert!(!cluster.node(3).data.join("log").exists(), "a witness stores no data");
    for command in ["scrub", "repair"] {
        let report = json(&[command, "--endpoints", &cluster.endpoint_list()], &[0]);
        assert_eq!(report["nodes"].as_array().unwrap().len(), 2, "{report}");
    }
    // A witness with a new disk takes its old place.
    cluster.node(3).kill();
    std::fs::remove_dir_all(&cluster.node(3).data).unwrap();
    cluster.node(3).start();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_sees_every_committed_change_in_order() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let all = cluster.client();
    let first = all.put(b"a/0", b"0").await.unwrap();
    for i in 1..50u32 {
        all.put(format!("a/{i}").as_bytes(), i.to_string().as_bytes()).await.unwrap();
        all.put(b"b", b"other prefix").await.unwrap();
    }
    let mut watch = all.watch(first.lsn, b"a/", 0).await.unwrap();
    let mut before = 0;
    for i in 0..50u32 {
        let change = watch.next().await.unwrap().unwrap();
        assert!(change.lsn > before, "{change:?}");
        before = change.lsn;
        assert_eq!(change.operations.len(), 1, "{i}: {change:?}");
    }
}
