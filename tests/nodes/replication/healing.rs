//! A node that cannot open its files fetches the data from its cluster, but only if the cluster has everything.

use std::fs;
use std::path::Path;

use crate::support::{Cluster, Scratch, TestNode, json, kill_together, mainstay, replaced, succeed, until};

const VALUE: &str = "a value that is easy to find in the log";

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn damage_log(data: &Path) {
    let mut files = fs::read_dir(data.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let find = |file: &Path| fs::read(file).unwrap().windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes());
    let (at, file) = files.find_map(|file| Some((find(&file)?, file))).unwrap();
    flip(&file, at);
}

async fn healed(node: &TestNode) {
    let read = async || mainstay(&["get", "k", "--stale", "--endpoints", &node.client]);
    until(&format!("the data on node {}", node.id), read, |out| out.stdout == VALUE.as_bytes()).await;
    let kept = replaced(&node.data);
    assert!(
        kept.len() == 1 && (kept[0].join("log").exists() || node.data.join("moved-log").exists()),
        "node {} kept {kept:?}",
        node.id
    );
}

/// The damaged nodes are learners, so that all of them can heal at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn nodes_with_a_damaged_log_vote_identity_or_manifest_heal() {
    let damages: [fn(&Path); 7] = [
        damage_log,
        |data| flip(&data.join("PROMISE"), 20),
        |data| flip(&data.join("IDENTITY"), 20),
        |data| fs::write(data.join("IDENTITY"), "").unwrap(),
        |data| fs::remove_file(data.join("manifest/CURRENT")).unwrap(),
        |data| fs::remove_file(data.join("PROMISE")).unwrap(),
        |data| fs::rename(data.join("log"), data.join("moved-log")).unwrap(),
    ];
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    (2..=8).for_each(|id| cluster.newcomer(&scratch, id, "learner").start());
    // The second write proves that the first one was on disk, so its damage does not look like an unfinished write.
    for (key, value) in [("k", VALUE), ("later", "1")] {
        cluster.settled().await;
        cluster.client().put(key, value).await.unwrap();
    }
    cluster.settled().await;
    for (node, damage) in cluster.nodes[1..].iter_mut().zip(damages) {
        node.kill();
        damage(&node.data);
        // The directory knows the cluster and the part.
        node.args.clear();
        node.spawn();
    }
    for node in &cluster.nodes[1..] {
        healed(node).await;
    }
    let lead = cluster.settled().await;
    assert_eq!(lead.members.iter().filter(|m| m.part == "learner").count(), 7, "{lead:?}");
    let events = async || succeed(&["events", "--endpoints", &cluster.endpoint_list()]);
    until("an event", events, |text| text.contains("the damaged data moved")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_voter_keeps_its_files_until_the_others_have_elected_a_primary() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    cluster.client().put("k", VALUE).await.unwrap();
    cluster.settled().await;
    kill_together(&mut cluster.nodes);
    flip(&cluster.node(1).data.join("manifest/CURRENT"), 3);
    cluster.node(2).start();
    cluster.node(1).spawn();
    until("node 1 to wait", async || cluster.nodes[0].log(), |log| log.contains("Waiting for a primary")).await;
    assert!(!mainstay(&["get", "k", "--endpoints", &cluster.endpoint_list(), "--timeout", "3s"]).status.success());
    assert!(replaced(&cluster.node(1).data).is_empty());
    cluster.node(3).start();
    healed(cluster.node(1)).await;
    until("three voters", || cluster.settled(), |s| s.tolerated_failures == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_two_wiped_disks_status_names_the_command_that_helps() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    cluster.client().put("k", VALUE).await.unwrap();
    cluster.settled().await;
    kill_together(&mut cluster.nodes[1..]);
    for node in &mut cluster.nodes[1..] {
        fs::remove_dir_all(&node.data).unwrap();
        node.start();
    }
    let all = cluster.endpoint_list();
    let status = async || json(&["status", "--endpoints", &all], &[0, 3])["attention"].to_string();
    until("advice", status, |text| text.contains("--accept-loss --destroyed") && !text.contains("wait 10")).await;
    succeed(&["cluster", "promote", "--accept-loss", "--destroyed", "2,3", "--yes", "--endpoints", &all]);
    until("three voters", || cluster.settled(), |s| s.tolerated_failures == 1).await;
    assert_eq!(succeed(&["get", "k", "--endpoints", &all]), VALUE);
}
