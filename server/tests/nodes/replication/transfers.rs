//! A transfer between real nodes continues after an interruption.

use std::path::{Path, PathBuf};

use crate::support::{
    BINARY, Cluster, Scratch, TestNode, assert_same, mainstay, read_jsonl, succeed, until, write_jsonl,
};

/// The tables of a transfer that have arrived.
fn arrived(node: &TestNode) -> Vec<PathBuf> {
    let files = std::fs::read_dir(node.data.join("incoming/tables")).into_iter().flatten().flatten();
    files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|ending| ending == "table")).collect()
}

/// Kills a new replica during its transfer, and lets it complete with the second binary. Returns its log.
async fn interrupt(primary: &Path, replica: [&Path; 2]) -> String {
    let scratch = Scratch::new();
    let settings = ["--set", "replication.copy_rate=1MB", "--set", "storage.memtable_bytes=1MiB"];
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &settings);
    cluster.node(1).binary = primary.into();
    cluster.start();
    // 12 MB of hexadecimal digits in ascending keys, so that the tables are not merged.
    let value = |n: u32| (0..625).map(|i| blake3::hash(format!("{n} {i}").as_bytes()).to_hex().to_string()).collect();
    let (file, records) = (scratch.join("records.jsonl"), (0..300).map(|n| (format!("{n:03}"), value(n))).collect());
    write_jsonl(&file, &records);
    succeed(&["import", file.to_str().unwrap(), "--endpoints", &cluster.endpoint_list()]);

    let node = cluster.newcomer(&scratch, 2, "learner");
    node.binary = replica[0].into();
    node.start();
    until("the first tables", || async { arrived(node) }, |tables| tables.len() >= 3).await;
    if replica[0] == Path::new(BINARY) {
        let status = mainstay(&["status", "--endpoints", &cluster.endpoint_list()]);
        assert!(
            String::from_utf8_lossy(&[&status.stdout[..], &status.stderr].concat()).contains("it is fetching all data"),
            "{status:?}"
        );
    }
    let node = cluster.node(2);
    node.kill();
    node.binary = replica[1].into();
    node.start();
    cluster.settled().await;
    let node = cluster.node(2);
    assert_same(&records, &read_jsonl(&succeed(&["export", "--stale", "--endpoints", &node.client])));
    assert!(!node.data.join("incoming").exists());
    node.log()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_keeps_its_tables_when_it_is_killed_during_the_transfer() {
    let log = interrupt(Path::new(BINARY), [Path::new(BINARY); 2]).await;
    assert!(log.contains("resuming the transfer"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the binary of release e130c006"]
async fn interrupted_transfers_to_and_from_e130c006_complete() {
    let released = crate::releases::binary("e130c006");
    let (old, new) = (released.as_path(), Path::new(BINARY));
    let log = interrupt(old, [new, new]).await;
    assert!(log.contains("resuming the transfer"), "{log}");
    interrupt(new, [new, old]).await;
    interrupt(new, [old, new]).await;
}
