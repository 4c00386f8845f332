//! A transfer between real nodes continues after an interruption.

use crate::support::{Cluster, Scratch, TestNode, assert_same, mainstay, read_jsonl, succeed, until, write_jsonl};

const TABLE_BYTES: u64 = 512 << 10;

/// Returns the size of the tables of a transfer that have arrived.
fn arrived_bytes(node: &TestNode) -> u64 {
    let files = std::fs::read_dir(node.data.join("incoming/tables")).into_iter().flatten().flatten();
    let tables = files.filter(|file| file.path().extension().is_some_and(|ending| ending == "table"));
    tables.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Checks that a node has resumed its transfer, with most of the tables that had arrived.
fn assert_resumed(log: &str) {
    let kept = log.split_once("resuming the transfer").and_then(|(_, rest)| rest.split_once(" bytes="));
    let kept = kept.and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
    assert!(kept >= Some(3 * TABLE_BYTES), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_keeps_its_tables_when_it_is_killed_during_the_transfer() {
    let scratch = Scratch::new();
    let settings = ["--set", "replication.copy_rate=1MB", "--set", "storage.memtable_bytes=1MiB"];
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &settings);
    cluster.start();
    // 12 MB of hexadecimal digits, which the tables cannot compress.
    let value = |n: u32| (0..625).map(|i| blake3::hash(format!("{n} {i}").as_bytes()).to_hex().to_string()).collect();
    let file = scratch.join("records.jsonl");
    let records = (0..300).map(|n| (format!("{n:03}"), value(n))).collect();
    write_jsonl(&file, &records);
    succeed(&["import", file.to_str().unwrap(), "--endpoints", &cluster.endpoint_list()]);
    // A table that the primary merges between the two attempts is of no use to the second.
    cluster.node(1).restart_with_merged_tables(TABLE_BYTES);
    cluster.settled().await;

    let node = cluster.newcomer(&scratch, 2, "learner");
    node.start();
    until("the first tables", || async { arrived_bytes(node) }, |bytes| *bytes >= 4 * TABLE_BYTES).await;
    let status = mainstay(&["status", "--endpoints", &cluster.endpoint_list()]);
    assert!(
        String::from_utf8_lossy(&[&status.stdout[..], &status.stderr].concat()).contains("it is fetching all data"),
        "{status:?}"
    );
    let node = cluster.node(2);
    node.kill();
    node.start();
    cluster.settled().await;
    let node = cluster.node(2);
    assert_same(&records, &read_jsonl(&succeed(&["export", "--stale", "--endpoints", &node.client])));
    assert!(!node.data.join("incoming").exists());
    assert_resumed(&node.log());
}
