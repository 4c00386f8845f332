//! Reads from any node with a bound for the age of the data.

use std::time::{Duration, Instant};

use crate::support::load::Load;
use crate::support::{Cluster, Scratch, Signal, check_refusal, mainstay, succeed, until};
use mainstay_client::{Client, Consistency, ReadOptions};

const MAX_LAG: Duration = Duration::from_millis(700);

fn recent() -> ReadOptions {
    ReadOptions { consistency: Consistency::MaxLag(MAX_LAG), at_lsn: 0 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_bounded_reads_only_while_it_can_prove_the_bound() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let all = cluster.client();
    all.put("k", "0").await.unwrap();
    let lead = cluster.settled().await.node_id;
    let replica = (1..=3).find(|id| *id != lead).unwrap();
    let alone = Client::connect([cluster.node(replica).client.clone()]).unwrap();
    for node in &cluster.nodes {
        let client = Client::connect([node.client.clone()]).unwrap();
        let _ = until("a bounded read", || client.get_with("k", recent()), Result::is_ok).await;
        assert!(client.get_stale("k").await.unwrap().age.is_some());
    }

    // A replica that was suspended gets old messages first. They prove nothing about what was written meanwhile.
    for n in 1..=10 {
        cluster.node(replica).signal(Signal::STOP);
        let value = n.to_string();
        all.put("k", value.as_bytes()).await.unwrap();
        let acknowledged = Instant::now();
        let reading = tokio::spawn({
            let alone = alone.clone();
            async move { alone.get_with("k", recent()).await }
        });
        until("the write to be too old to miss", || async { acknowledged.elapsed() > MAX_LAG }, |old| *old).await;
        cluster.node(replica).signal(Signal::CONT);
        match reading.await.unwrap() {
            Ok(found) => assert_eq!(found.unwrap().value, value.as_bytes()),
            Err(e) => assert_eq!(e.code(), "TOO_STALE", "{e}"),
        }
        let _ = until("the replica to catch up", || alone.get_with("k", recent()), Result::is_ok).await;
    }

    let others: Vec<u64> = (1..=3).filter(|id| *id != replica).collect();
    others.iter().for_each(|id| cluster.node(*id).kill());
    let refused =
        until("the bound to be exceeded", || alone.get_with("k", recent()), Result::is_err).await.unwrap_err();
    assert_eq!(refused.code(), "TOO_STALE", "{refused}");
    let stale = alone.get_stale("k").await.unwrap();
    assert!(stale.age.unwrap() >= MAX_LAG && stale.entry.unwrap().value == b"10");
    let at = ["--endpoints", &cluster.node(replica).client];
    assert_eq!(succeed(&[&["get", "k", "--max-lag", "1h"], &at[..]].concat()), "10");
    let out = mainstay(&[&["get", "k", "--max-lag", "500ms"], &at[..]].concat());
    check_refusal(&out, "a read that allows too little lag", 1, &["but the read allows 500 ms", "next: "]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_read_leases_a_primary_answers_no_read_alone() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 2, "quorum", &[]);
    for node in &mut cluster.nodes {
        node.env.push(("MAINSTAY__REPLICATION__READ_LEASES".into(), "false".into()));
    }
    cluster.start();
    let load = Load::start(&cluster.endpoints());
    load.more(200).await;
    for node in &cluster.nodes {
        let client = Client::connect([&node.client]).unwrap();
        let _ = until("a bounded read under load", || client.get_with("k", recent()), Result::is_ok).await;
    }
    load.end().await;
    let lead = cluster.settled().await.node_id;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(Duration::from_secs(1)).connect().unwrap();
    let _ = until("a read", || client.get("k"), Result::is_ok).await;
    // A lease of this node would last for another 200 ms.
    cluster.node(3 - lead).kill();
    client.get("k").await.unwrap_err();
}
