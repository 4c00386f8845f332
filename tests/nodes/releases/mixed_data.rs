//! Data that an old release has left in a state that no later release can produce.
//!
//! `582d390-rolled-back` has two linked clusters of 0.3.0. `eu` wrote `changed`, `deleted` and `count`, and its disk was copied. Then
//! it changed all three and wrote `created`, up to LSN 19, and `us` pulled that. The directory `eu` is the copy.
//!
//! In `3da5262-unstamped`, `eu` is a standby of 0.2.0, which knows no stamps. Its cluster was upgraded and linked to `us`, and wrote
//! `changed`. Then the standby was promoted, and wrote `changed` and `created`.
//!
//! In `c9acc92e-unfenced`, four nodes took over a repository in turn, and wrote `key0` to `key3`. The third ran 0.5.0, which knows no
//! fences. `bucket` is the state after its turn. In `late-bucket`, it has written again after the turn of the fourth.

use std::collections::BTreeMap;

use super::data::extract;
use super::linked_data::{EU_PORTS, export, lock_ports, place, start_us};
use super::{at, restored};
use crate::support::{OPEN, Scratch, TestNode, json, read_jsonl, succeed, until};

/// Prepares the node of `eu` at the address that `us` knows.
fn eu_node(sample: &Scratch, id: u64, args: &[&str]) -> TestNode {
    let mut eu = TestNode::new(sample, id, &[&[OPEN, "--moved"], args].concat());
    eu.data = sample.join("eu");
    place(&mut eu, EU_PORTS[0]);
    eu
}

/// Waits until both clusters have exactly these keys, and checks that no write has lost a conflict.
async fn check_both(nodes: [&TestNode; 2], expected: &[(&str, &str)]) {
    let expected: BTreeMap<_, _> = expected.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    for node in nodes {
        until("the keys", async || export(&node.client), |found| *found == expected).await;
    }
    for node in nodes {
        let list = async || json(&at(&node.client, "link list"), &[0, 3]);
        until("the link", list, |list| list["links"][0]["rpo_records"] == 0 && list["markers"] == 0).await;
        assert_eq!(export(&node.client), expected);
        assert_eq!(succeed(&at(&node.client, "link conflicts -o json")), "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_that_were_upgraded_from_582d390_survive_a_disk_from_before_the_upgrade() {
    let _lock = lock_ports().await;
    let sample = Scratch::new();
    let scratch = Scratch::new();
    extract(&sample, "582d390-rolled-back");
    let mut us = start_us(&sample, &scratch);
    assert_eq!(export(&us.client)["count"], "3");
    us.stop();

    // A start that ends early has a later time than the forgotten writes, but must not count them as seen.
    let mut eu = eu_node(&sample, 1, &[]);
    eu.start();
    eu.kill();
    eu.start();
    assert_eq!(succeed(&at(&eu.client, "incr count 4")).trim(), "5");
    // The forgotten LSNs are used again.
    while json(&at(&eu.client, "put after new"), &[0])["lsn"].as_u64().unwrap() < 24 {}
    us.start();
    check_both([&us, &eu], &[("changed", "new"), ("created", "new"), ("after", "new"), ("count", "7")]).await;
    for (node, other) in [(&eu, "us"), (&us, "eu")] {
        assert_eq!(json(&at(&node.client, &format!("link compare {other}")), &[0])["differences"], 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_of_a_promoted_standby_that_knows_no_stamps_reach_the_linked_cluster() {
    let _lock = lock_ports().await;
    let sample = Scratch::new();
    let scratch = Scratch::new();
    extract(&sample, "3da5262-unstamped");
    let us = start_us(&sample, &scratch);
    assert_eq!(export(&us.client)["changed"], "old");
    let mut eu = eu_node(&sample, 2, &["--repository", &sample.bucket()]);
    eu.start();
    check_both([&us, &eu], &[("before", "old"), ("changed", "new"), ("created", "new")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_that_a_release_without_fences_has_taken_over_is_restored_and_continued() {
    let sample = Scratch::new();
    extract(&sample, "c9acc92e-unfenced");
    let bucket = sample.bucket();
    let latest_keys = || {
        let out = restored(&bucket, &["--to-latest"]);
        assert!(out.status.success(), "{out:?}");
        read_jsonl(std::str::from_utf8(&out.stdout).unwrap()).into_keys().collect::<Vec<_>>()
    };
    assert_eq!(latest_keys(), ["key0", "key1", "key2"]);
    let mut node = TestNode::new(&sample, 4, &[OPEN, "--repository", &bucket, "--take-over"]);
    succeed(&["restore", "--to-latest", "--repository", &bucket, "--data", node.data.to_str().unwrap()]);
    node.start();
    node.archived("key3").await;
    node.attention(&[]).await;
    assert_eq!(latest_keys(), ["key0", "key1", "key2", "key3"]);
    succeed(&["backup", "verify", "--repository", &bucket]);

    // No fence stops that release, so its late writes count.
    let late = restored(&format!("file://{}", sample.join("late-bucket").display()), &["--to-latest"]);
    assert!(
        !late.status.success() && String::from_utf8_lossy(&late.stderr).contains("cannot tell which timeline"),
        "{late:?}"
    );
}
