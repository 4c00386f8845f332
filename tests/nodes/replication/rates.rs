//! An import, a transfer of the data to a new node and the upload of a base backup keep to their rates.
//!
//! Only lower bounds of the durations are checked, which a slow machine cannot violate.

use std::time::{Duration, Instant};

use crate::support::{Cluster, Scratch, check_refusal, mainstay, succeed, write_jsonl};

#[tokio::test(flavor = "multi_thread")]
async fn bulk_transfers_keep_to_their_rates() {
    let scratch = Scratch::new();
    let rates = ["--set", "replication.copy_rate=1MB", "--set", "backup.upload_rate=1MB"];
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[&rates[..], &["--repository", &scratch.bucket()]].concat());
    cluster.start();
    let at = cluster.endpoint_list();
    // 4 MB of hexadecimal digits, which cannot be compressed to less than 2 MB.
    let value = |n: u32| (0..625).map(|i| blake3::hash(format!("{n} {i}").as_bytes()).to_hex().to_string()).collect();
    let file = scratch.join("records.jsonl");
    write_jsonl(&file, &(0..100).map(|n| (n.to_string(), value(n))).collect());
    let at_least = Duration::from_millis(1900);

    let start = Instant::now();
    succeed(&["import", file.to_str().unwrap(), "--max-rate", "2MB", "--endpoints", &at]);
    assert!(start.elapsed() >= at_least, "the import took {:?}", start.elapsed());
    // A scheduled backup may have uploaded some tables during the import.
    let backup = Instant::now();
    let uploaded = crate::support::json(&["backup", "create", "--endpoints", &at], &[0])["uploaded_bytes"].as_u64();
    assert!(
        backup.elapsed().as_micros() + 100_000 >= uploaded.unwrap().into(),
        "{uploaded:?} in {:?}",
        backup.elapsed()
    );

    let start = Instant::now();
    cluster.newcomer(&scratch, 2, "learner").start();
    cluster.settled().await;
    assert!(start.elapsed() >= at_least, "the transfer took {:?}", start.elapsed());

    let low = mainstay(&["config", "print", "--set", "replication.copy_rate=10KiB"]);
    check_refusal(&low, "a rate that lets the receiver give up", 2, &["at least 1MB"]);
}
