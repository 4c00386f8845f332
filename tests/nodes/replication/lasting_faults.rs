//! Faults that leave writes working, but endanger the next election.

use serde_json::Value;

use crate::support::{Cluster, Scratch, free_port, json, until};

/// Waits until `status` promises no failover, and has a finding of this kind that contains `text`.
async fn until_warned(at: &str, kind: &str, text: &str) {
    let is_it = |finding: &Value| finding["kind"] == kind && finding["text"].as_str().unwrap().contains(text);
    let warns = |s: &Value| s["survives_node_failures"] == 0 && s["findings"].as_array().unwrap().iter().any(is_it);
    until(kind, async || json(&["status", "--endpoints", at], &[0, 3, 4]), warns).await;
}

async fn until_well(at: &str) {
    let status = async || json(&["status", "--endpoints", at], &[0, 3, 4]);
    until("all to be well", status, |s| s["verdict"] == "ok").await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn slow_disks_fail_over_and_slower_ones_need_attention() {
    let scratch = Scratch::new();
    let [source, library, delay] = ["slow.c", "slow.so", "delay"].map(|name| scratch.join(name).display().to_string());
    std::fs::write(&source, include_str!("slow_syncs.c")).unwrap();
    let compiled = std::process::Command::new("cc").args(["-shared", "-fPIC", &source, "-o", &library]).status();
    assert!(compiled.unwrap().success());
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    for id in 1..=3 {
        cluster.node(id).env = vec![("LD_PRELOAD".into(), library.clone()), ("SYNC_DELAY_FILE".into(), delay.clone())];
    }
    cluster.start();
    let at = cluster.endpoint_list();
    until_well(&at).await;
    std::fs::write(&delay, [0; 450]).unwrap();
    until_warned(&at, "disk_slow", "above 400 ms").await;
    std::fs::write(&delay, []).unwrap();
    until_well(&at).await;
    std::fs::write(&delay, [0; 300]).unwrap();
    // Several, because the log switches to direct writes only after the first ones.
    for _ in 0..5 {
        let began = std::time::Instant::now();
        crate::support::succeed(&["put", "key", "value", "--endpoints", &at, "--timeout", "60s"]);
        assert!(began.elapsed().as_millis() >= 300, "the log is not slow: a put took {:?}", began.elapsed());
    }
    let primary = cluster.whole().await.node_id;
    cluster.node(primary).kill();
    crate::support::succeed(&["put", "key", "value", "--endpoints", &at, "--timeout", "60s"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_counts_only_when_the_others_reach_its_address() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let at = cluster.endpoint_list();
    let id = cluster.settled().await.node_id % 3 + 1;
    until_well(&at).await;
    let node = cluster.node(id);
    node.stop();
    let old = std::mem::replace(&mut node.peer, format!("127.0.0.1:{}", free_port()));
    node.start();
    until_warned(&at, "connection_broken", &format!("node {id} at {old}")).await;
    node.stop();
    node.args = node.args.iter().map(|arg| arg.replace(&old, &node.peer)).collect();
    node.start();
    until_well(&at).await;
}
