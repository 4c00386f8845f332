//! Nodes fail, stop and return. Writes are acknowledged as the mode defines, a new primary is
//! elected without an operator, and no acknowledged write is lost.

use std::time::Duration;

use crate::support::load::Load;
use crate::support::{Cluster, Scratch, Signal, TestNode, json, replaced, until};
use mainstay_client::{Client, ErrorClass, StatusResponse, Write};

/// Returns a client that uses only this node and does not retry.
fn client_of(node: &TestNode, timeout: Duration) -> Client {
    Client::builder().endpoints([node.client.clone()]).timeout(timeout).no_retries().connect().unwrap()
}

async fn started(scratch: &Scratch, mode: &str) -> (Cluster, Client) {
    let mut cluster = Cluster::new(scratch, 3, mode, &[]);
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
async fn each_mode_acknowledges_when_its_rule_is_met_and_not_before() {
    for (mode, min_in_sync, survives_one_replica_down, survives_two) in [
        ("quorum", "1", true, false),
        ("sync", "1", true, false),
        ("sync", "3", false, false),
        ("semi-sync:1", "1", true, false),
        ("async", "1", true, true),
    ] {
        let scratch = Scratch::new();
        let mut cluster = Cluster::new(&scratch, 3, mode, &["--min-in-sync", min_in_sync]);
        cluster.start();
        let lead = cluster.settled().await.node_id;
        let written = cluster.client().put(b"k", b"all up").await.unwrap();
        assert_eq!((written.level.as_str(), written.degraded), ("committed", false), "{mode}");
        let replicas: Vec<u64> = (1..=3).filter(|id| *id != lead).collect();
        for (down, goes_on) in [(replicas[0], survives_one_replica_down), (replicas[1], survives_two)] {
            cluster.node(down).kill();
            let hasty = client_of(cluster.node(lead), Duration::from_secs(if goes_on { 20 } else { 2 }));
            let put = hasty.put(b"k", format!("without {down}").as_bytes()).await;
            if goes_on {
                put.unwrap_or_else(|e| panic!("{mode} without node {down}: {e}"));
            } else {
                // [I1]: the write is not acknowledged. If the primary has noticed that it is alone, it does not even execute it.
                // [I2]: the write is not visible.
                let class = put.unwrap_err().class();
                assert_ne!(class, ErrorClass::NeverRetry, "{mode} without node {down}");
                let seen = hasty.get_stale(b"k").await.unwrap().entry.unwrap();
                assert_ne!(seen.value, format!("without {down}").as_bytes(), "{mode}");
                break;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_replica_catches_up_and_serves_stale_reads() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
    put_many(&all, 0, 1000).await;
    cluster.node(3).kill();
    put_many(&all, 1000, 2000).await;
    cluster.node(3).start();
    cluster.settled().await;
    let stale = client_of(cluster.node(3), Duration::from_secs(20)).get_stale(b"k001999").await.unwrap().entry.unwrap();
    assert!(stale.value.starts_with(b"value 1999"));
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
async fn an_old_primary_removes_uncommitted_records_and_keeps_a_copy() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
    put_many(&all, 0, 1000).await;
    let old = cluster.write_alone("k000000", "never committed").await;
    let epoch = all.status(&cluster.node(old).client).await.unwrap().epoch;
    cluster.node(old).kill();
    cluster.nodes.iter_mut().filter(|n| n.id != old).for_each(TestNode::start);
    put_many(&all, 1000, 1500).await;
    assert!(all.get(b"k000999").await.unwrap().is_some());

    cluster.node(old).start();
    let new = cluster.settled().await;
    assert!(new.epoch > epoch && new.node_id != old, "{new:?}");
    let returned = cluster.node(old);
    let value = client_of(returned, Duration::from_secs(20)).get_stale(b"k000000").await.unwrap().entry.unwrap().value;
    assert!(value.starts_with(b"value 0 "), "the uncommitted tail was cut");
    // [I8]: the removed records are kept.
    assert_eq!(std::fs::read_dir(returned.data.join("diverged")).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_primary_is_replaced_and_acknowledges_nothing_afterwards() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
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

/// A primary that was paused during a failover and then runs alone cannot know of the failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_primary_rejects_reads_that_could_be_stale() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
    all.put(b"k", b"old epoch").await.unwrap();
    let old = cluster.settled().await.node_id;
    let alone = client_of(cluster.node(old), Duration::from_secs(10));
    assert_eq!(alone.get(b"k").await.unwrap().unwrap().value, b"old epoch");
    cluster.node(old).signal(Signal::STOP);
    let others: Vec<&TestNode> = cluster.nodes.iter().filter(|n| n.id != old).collect();
    let new = primary_among(&all, &others).await;
    let others: Vec<u64> = others.iter().map(|n| n.id).collect();
    client_of(cluster.node(new.node_id), Duration::from_secs(20)).put(b"k", b"new epoch").await.unwrap();
    others.iter().for_each(|id| cluster.node(*id).signal(Signal::STOP));
    cluster.node(old).signal(Signal::CONT);
    let refused = alone.get(b"k").await.unwrap_err();
    assert!(matches!(refused.code(), "NOT_READY" | "NOT_PRIMARY"), "{refused}");
    assert_eq!(alone.get_stale(b"k").await.unwrap().entry.unwrap().value, b"old epoch");
    others.iter().for_each(|id| cluster.node(*id).signal(Signal::CONT));
    cluster.settled().await;
    assert_eq!(all.get(b"k").await.unwrap().unwrap().value, b"new epoch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mode_sync_continues_without_a_lost_node_and_says_that_it_is_degraded() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "sync").await;
    assert!(!all.put(b"k", b"all").await.unwrap().degraded);
    let lead = cluster.settled().await;
    let lost = (1..=3).find(|id| *id != lead.node_id).unwrap();
    cluster.node(lost).kill();
    assert!(all.put(b"k", b"two").await.unwrap().degraded, "one copy less, and the acknowledgement says so");
    cluster.node(lost).start();
    cluster.settled().await;
    assert!(!all.put(b"k", b"three").await.unwrap().degraded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_continues_when_the_operator_declares_the_others_destroyed() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
    put_many(&all, 0, 200).await;
    all.put(b"last", b"one").await.unwrap();
    let before = cluster.settled().await;
    let last = cluster.node(2).client.clone();
    for id in [1, 3] {
        cluster.node(id).kill();
    }
    std::fs::remove_dir_all(&cluster.node(1).data).unwrap();
    std::fs::remove_file(cluster.node(3).data.join("IDENTITY")).unwrap();
    let why = |e: &str| e.contains("a majority of the voters does not answer") && e.contains("1,3");
    // Node 2 first has to detect that the others are gone.
    let refusal = async || all.promote(&last, false, &[]).await.unwrap_err().to_string();
    until("a refusal", refusal, |e| why(e)).await;
    for destroyed in [&[][..], &[7]] {
        let refused = all.promote(&last, true, destroyed).await.unwrap_err().to_string();
        assert!(why(&refused), "{refused}");
    }
    let promoted = all.promote(&last, true, &[1, 3]).await.unwrap();
    assert!(promoted.lossy && promoted.epoch > before.epoch, "{promoted:?}");
    // The nodes return without usable data, fetch it, and vote again.
    cluster.node(1).start();
    cluster.node(3).start();
    // The last change of the members takes effect a moment after all nodes have the data.
    let after = async || cluster.settled().await;
    until("three voters", after, |s| (s.members.len(), s.tolerated_failures) == (3, 1)).await;
    assert_eq!(all.get(b"last").await.unwrap().unwrap().value, b"one");
    // What the third node still had is kept, because it could be the only copy.
    assert!(replaced(&cluster.node(3).data)[0].join("log").exists());
}

/// Nodes 1 and 3 committed records without node 2, and the disk of node 1 was replaced. Only node 3 has them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn no_primary_is_elected_without_the_only_node_with_all_records() {
    let scratch = Scratch::new();
    let (mut cluster, all) = started(&scratch, "quorum").await;
    cluster.node(2).signal(Signal::STOP);
    put_many(&all, 0, 500).await;
    let last = all.put(b"last", b"one").await.unwrap();
    cluster.node(1).kill();
    cluster.node(3).kill();
    std::fs::remove_dir_all(&cluster.node(1).data).unwrap();
    cluster.node(1).start();
    cluster.node(2).signal(Signal::CONT);
    let without_3 = [cluster.node(1).client.clone(), cluster.node(2).client.clone()];
    let hasty = Client::builder().endpoints(&without_3).timeout(Duration::from_secs(3)).connect().unwrap();
    hasty.put(b"k", b"without node 3").await.unwrap_err();
    for node in &without_3 {
        assert_ne!(all.status(node).await.unwrap().role, "primary");
        let refused = all.promote(node, false, &[]).await.unwrap_err();
        assert_eq!(refused.code(), "REFUSED", "{refused}");
    }
    cluster.node(3).start();
    let lead = cluster.settled().await;
    assert!(lead.epoch > last.epoch);
    assert_eq!(all.get(b"last").await.unwrap().unwrap().value, b"one");
    for i in 0..500 {
        assert!(all.get(format!("k{i:06}")).await.unwrap().is_some(), "record {i} is lost");
    }
    assert!(all.get(b"k").await.unwrap().is_none(), "a write that was refused is there");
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
async fn nodes_start_in_any_order_and_continue_after_all_were_moved() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    for id in [3, 2, 1] {
        cluster.node(id).start();
    }
    let all = cluster.client();
    put_many(&all, 0, 300).await;
    for id in [1, 2, 3] {
        cluster.node(id).stop();
    }
    // The same data directories, but other addresses.
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    for id in [2, 3, 1] {
        cluster.node(id).start();
    }
    let all = cluster.client();
    assert!(all.get(b"k000299").await.unwrap().is_some());
    let written = all.put(b"k", b"again").await.unwrap();
    assert!(written.epoch >= 2);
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
