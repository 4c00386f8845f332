//! The time of a cluster whose machines have wrong clocks.

use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mainstay_client::{Client, Write};

use crate::support::{
    BINARY, Cluster, PATIENCE, Scratch, TestNode, json, kill_together, succeed, until, web, wrong_clock,
};

/// Returns by how many minutes the time of a new write is ahead of the real time.
async fn minutes_ahead(cluster: &Cluster) -> i64 {
    let client = cluster.client();
    let written = until("a write", || client.put("probe", "1"), Result::is_ok).await.unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    ((written.commit_ts_us / 1_000_000).cast_signed() - now.cast_signed() + 30).div_euclid(60)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn a_node_that_returns_with_a_wrong_clock_does_not_move_the_time() {
    let ahead = wrong_clock("+2h");
    // The third node has run all the time, or has restarted as well.
    for restarts in [false, true] {
        let scratch = Scratch::new();
        let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
        cluster.start();
        succeed(&["put", "session", "1", "--ttl", "30m", "--endpoints", &cluster.endpoint_list()]);
        cluster.settled().await;
        kill_together(cluster.nodes.iter_mut().filter(|node| node.id < 3 || restarts));
        cluster.node(2).env.clone_from(&ahead);
        cluster.nodes[1..].iter_mut().filter(|node| !node.is_running()).for_each(TestNode::start);
        assert_eq!(minutes_ahead(&cluster).await, 0, "{restarts}");
        assert_eq!(cluster.nodes[2].run(&["get", "session"]).stdout, b"1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn an_early_cluster_is_reported_and_runs_slow() {
    let ahead = wrong_clock("+1h");
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.env = ahead;
    node.start();
    node.archived("k").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.stop();
    node.env.clear();
    node.start();
    node.attention(&["ahead of the clocks of its machines", "cluster correct-time"]).await;
    until("an event", async || node.log(), |log| log.contains("time_differs")).await;
    let data = scratch.join("restored").display().to_string();
    let restore = ["restore", "--repository", &bucket, "--data", &data, "--to-time", "now", "--dry-run"];
    for out in [node.run(&["undo", "k", "--to", "-1s", "--dry-run"]), node.run(&restore)] {
        assert!(String::from_utf8_lossy(&out.stderr).contains("warning: "), "{out:?}");
    }
    succeed(&["cluster", "correct-time", "--yes", "--endpoints", &node.client]);
    let offset = node.attention(&["runs slow"]).await["time_offset_ms"].as_i64().unwrap();
    let status = async || json(&["status", "--endpoints", &node.client], &[3]);
    until("a smaller difference", status, |s| s["time_offset_ms"].as_i64().unwrap() < offset - 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn a_late_cluster_is_set_forward() {
    let behind = wrong_clock("-1h");
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.nodes.iter_mut().for_each(|node| node.env.clone_from(&behind));
    cluster.start();
    let all = cluster.endpoint_list();
    succeed(&["put", "short", "1", "--ttl", "30m", "--endpoints", &all]);
    succeed(&["put", "long", "1", "--ttl", "3h", "--endpoints", &all]);
    let increment = async |node: &TestNode| {
        let send =
            async || web::request(&web::http(node), "POST", "/v1/kv/n?increment=1", &["idempotency-key: once"], "");
        until("an increment", send, |(status, _)| *status == 200).await
    };
    let first = increment(&cluster.nodes[0]).await;
    for id in 1..=3 {
        cluster.settled().await;
        cluster.node(id).stop();
        cluster.node(id).env.clear();
        cluster.node(id).start();
    }
    cluster.nodes[0].attention(&["behind the clocks of its machines"]).await;
    let planned = json(&["cluster", "correct-time", "--dry-run", "--endpoints", &all], &[0]);
    assert_eq!((planned["expiring_keys"].as_u64(), minutes_ahead(&cluster).await), (Some(1), -60), "{planned}");
    succeed(&["cluster", "correct-time", "--yes", "--endpoints", &all]);
    cluster.nodes[0].attention(&[]).await;
    let lead = cluster.settled().await.node_id;
    cluster.node(lead).kill();
    assert_eq!(minutes_ahead(&cluster).await, 0);
    assert_eq!(
        succeed(&["export", "--endpoints", &all]).matches("\"key\"").count(),
        3,
        "only long, n and probe are left"
    );
    assert_eq!(increment(cluster.node(lead % 3 + 1)).await, first, "a retry gets the first response");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn commands_judge_expiry_by_the_time_of_the_cluster() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    let client = Client::builder().endpoints([&node.client]).timeout(PATIENCE).connect().unwrap();
    client.write(Write::new().put_ttl("session", "1", Duration::from_secs(3600))).await.unwrap();
    let expiry_us = async || client.get("session").await.unwrap().map(|entry| entry.expiry_us);
    let expected_us = expiry_us().await.unwrap();
    node.archived("first").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let lsn = client.lsn_at(0).await.unwrap().to_string();
    node.archived("second").await;
    let file = scratch.join("session.jsonl").display().to_string();
    for offset in ["+2h", "-2h"] {
        let run = |args: &[&str]| {
            let mut command = Command::new(BINARY);
            let out =
                command.args(args).args(["--endpoints", &node.client]).envs(wrong_clock(offset)).output().unwrap();
            assert!(out.status.success(), "{offset}: {out:?}");
            out.stdout
        };
        let restored = run(&["restore", "--repository", &bucket, "--to-lsn", &lsn, "--prefix", "session"]);
        std::fs::write(&file, restored).unwrap();
        for args in [&["import", &file][..], &["undo", "session", "--to", &lsn, "--yes"]] {
            client.put("session", "wrong").await.unwrap();
            run(args);
            let found_us = expiry_us().await;
            let is_right = found_us.is_some_and(|us| us.abs_diff(expected_us) < PATIENCE.as_micros() as u64);
            assert!(is_right, "{offset}: {args:?}: {found_us:?} instead of {expected_us}");
        }
    }
}
