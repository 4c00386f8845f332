//! Imports data into three nodes, takes a backup, damages a tenth of the data, restores the state
//! before the damage, and compares every record. Uses generated records, and the Debian package
//! index if it is available.

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::stores::S3;
use crate::support::{
    Cluster, Scratch, TestNode, assert_same, kill_together, package_index, read_jsonl, sample, succeed, write_jsonl,
};
use mainstay_client::{Client, Write};

/// Imports `input`, takes a backup, damages a tenth of the data, restores the state before, and compares.
async fn round_trip(scratch: &Scratch, bucket: &str, input: &Path, records: &BTreeMap<String, String>) {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &["--repository", bucket]);
    cluster.start();
    let endpoints = cluster.endpoint_list();

    let half = scratch.join("second-half.jsonl");
    let second: BTreeMap<_, _> = records.iter().step_by(2).map(|(k, v)| (k.clone(), v.clone())).collect();
    write_jsonl(&half, &second);

    succeed(&["import", input.to_str().unwrap(), "--endpoints", &endpoints]);
    succeed(&["backup", "create", "--endpoints", &endpoints]);
    // Write the same values again, so that the restore also has to replay the log.
    succeed(&["import", half.to_str().unwrap(), "--endpoints", &endpoints]);

    let client = Client::connect(cluster.endpoints()).unwrap();
    let before = client.put(b"zz-marker", b"the last good write").await.unwrap();
    damage_a_tenth(&client, records).await;
    client.wait_archived().await.unwrap();
    let damaged = read_jsonl(&succeed(&["export", "debian/", "--endpoints", &endpoints]));
    assert!(damaged.len() < records.len(), "the damage did nothing");
    kill_together(&mut cluster.nodes);
    for node in &cluster.nodes {
        std::fs::remove_dir_all(&node.data).unwrap();
    }

    let restored = scratch.join("restored");
    let lsn = before.lsn.to_string();
    let out = succeed(&[
        "restore",
        "--repository",
        bucket,
        "--data",
        restored.to_str().unwrap(),
        "--to-lsn",
        &lsn,
        "-o",
        "json",
    ]);
    let report: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(report["lsn"].as_u64(), Some(before.lsn), "{report}");

    let mut node = TestNode::new(scratch, 9, &[]);
    node.data = restored;
    node.start();
    let mut found = read_jsonl(&succeed(&["export", "--endpoints", &node.client]));
    assert_eq!(found.remove("zz-marker").as_deref(), Some("the last good write"));
    assert_same(records, &found);
    // New writes continue with a later epoch and later LSNs.
    let client = Client::connect([node.client.clone()]).unwrap();
    let after = client.put(b"zz-after", b"restored").await.unwrap();
    assert!(after.lsn > before.lsn + (1 << 32) && after.epoch > before.epoch, "{after:?}");
    node.stop();
}

async fn damage_a_tenth(client: &Client, records: &BTreeMap<String, String>) {
    let tenth: Vec<&String> = records.keys().step_by(10).collect();
    for some in tenth.chunks(500) {
        let mut write = Write::new();
        for (i, key) in some.iter().enumerate() {
            write = if i % 2 == 0 {
                write.put(key.as_bytes(), b"overwritten by mistake")
            } else {
                write.delete(key.as_bytes())
            };
        }
        client.write(write).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_records_are_restored_after_losing_all_nodes() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    let records = sample(3000);
    write_jsonl(&path, &records);
    round_trip(&scratch, &scratch.bucket(), &path, &records).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn generated_records_are_restored_from_s3() {
    let scratch = Scratch::new();
    let bucket = S3::of(&scratch).url();
    let path = scratch.join("sample.jsonl");
    let records = sample(1500);
    write_jsonl(&path, &records);
    round_trip(&scratch, &bucket, &path, &records).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the package index"]
async fn the_package_index_is_restored_after_losing_all_nodes() {
    let (path, records) = package_index();
    assert!(records.len() > 60_000, "{} records", records.len());
    let scratch = Scratch::new();
    round_trip(&scratch, &scratch.bucket(), &path, &records).await;
}
