//! The rolling upgrade from the previous release and its rollback, with the real binary of that release.

use std::path::{Path, PathBuf};

use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};

use super::{at, check_link, until_copied};
use crate::etcd::{self, bytes, channel, prefix};
use crate::support::load::{Load, Outcome};
use crate::support::web::get;
use crate::support::{BINARY, Cluster, OPEN, Scratch, TestNode, check_refusal, json, succeed, until};

fn previous_release() -> PathBuf {
    let path = std::env::var_os("MAINSTAY_PREVIOUS_BINARY").expect("set MAINSTAY_PREVIOUS_BINARY; see tests/README.md");
    assert!(Path::new(&path).is_file(), "{} does not exist", path.display());
    path.into()
}

/// Replaces the binary of a node while the others run, and waits until the cluster can lose a node again.
async fn replace(cluster: &mut Cluster, id: u64, binary: impl Into<PathBuf>) {
    let node = cluster.node(id);
    node.stop();
    node.binary = binary.into();
    node.start();
    cluster.whole().await;
}

/// Does what writes messages, records and documents of all kinds.
fn operate(cluster: &Cluster, round: &str) {
    let endpoints = cluster.endpoint_list();
    for command in ["cluster mode sync", "cluster mode quorum", "backup create", "cluster switchover"] {
        let words: Vec<_> = command.split(' ').chain(["--endpoints", &endpoints]).collect();
        succeed(&words);
    }
    succeed(&["user", "create", round, "--role", "read-only", "--endpoints", &endpoints]);
}

/// Prepares three nodes of a release.
fn cluster_of(scratch: &Scratch, released: &Path) -> Cluster {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &["--repository", &scratch.bucket(), OPEN]);
    cluster.nodes.iter_mut().for_each(|node| node.binary = released.into());
    cluster
}

/// Upgrades two nodes under load, goes back, and then upgrades all. Calls `while_mixed` before it goes back.
async fn upgrade(cluster: &mut Cluster, released: &Path, while_mixed: impl AsyncFnOnce(&Cluster)) -> Outcome {
    cluster.settled().await;
    let load = Load::start(&cluster.endpoints());
    load.more(100).await;
    for id in [1, 2] {
        replace(cluster, id, BINARY).await;
        load.more(100).await;
        operate(cluster, &format!("user{id}"));
    }
    while_mixed(cluster).await;
    for id in [2, 1] {
        replace(cluster, id, released).await;
        load.more(100).await;
    }
    operate(cluster, "undone");
    for id in [3, 2, 1] {
        replace(cluster, id, BINARY).await;
        load.more(100).await;
    }
    operate(cluster, "complete");
    let written = load.end().await;
    cluster.whole().await;
    written.check(&cluster.client()).await;
    written.all_succeeded();
    let users = succeed(&["user", "list", "--endpoints", &cluster.endpoint_list()]);
    assert!(["user1", "user2", "undone", "complete"].iter().all(|name| users.contains(name)), "{users}");
    written
}

async fn lead(cluster: &Cluster, primary: u64) {
    if cluster.whole().await.node_id != primary {
        cluster.client().switch_over(primary).await.unwrap();
    }
}

const LEASE: i64 = 7;

/// Moves the primary to a node, and writes a key with the lease through the etcd port of the next one, which forwards it.
async fn put_leased(cluster: &Cluster, primary: u64) {
    lead(cluster, primary).await;
    let replica = cluster.nodes.iter().find(|node| node.id == primary % 3 + 1).unwrap();
    let request = PutRequest { key: bytes(format!("leased/{primary}")), lease: LEASE, ..PutRequest::default() };
    let put = || async { KvClient::new(channel(replica)).put(request.clone()).await };
    until("a put with the lease", put, Result::is_ok).await.unwrap();
}

/// Returns the lease of each key that `put_leased` has written.
async fn leases(node: &TestNode) -> Vec<i64> {
    let read = || async { KvClient::new(channel(node)).range(prefix("leased/")).await };
    until("the keys", read, Result::is_ok).await.unwrap().get_ref().kvs.iter().map(|kv| kv.lease).collect()
}

/// The linked cluster keeps the old binary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of the previous release"]
async fn a_rolling_upgrade_keeps_leases_and_links_and_can_be_undone() {
    let released = previous_release();
    let dirs = [Scratch::new(), Scratch::new()];
    let mut cluster = cluster_of(&dirs[0], &released);
    cluster.nodes.iter_mut().for_each(etcd::enable);
    cluster.start();
    let mut linked = Cluster::new(&dirs[1], 1, "quorum", &[]);
    linked.node(1).binary.clone_from(&released);
    linked.start();
    let eu = cluster.endpoint_list();
    let us = linked.endpoint_list();
    cluster.settled().await;
    let invitation = cluster.client().invite_link("eu", &[]).await.unwrap();
    linked.client().join_link(invitation, "us", &[], false).await.unwrap();
    let grant = LeaseGrantRequest { id: LEASE, ttl: 3600 };
    LeaseClient::new(channel(&cluster.nodes[0])).lease_grant(grant).await.unwrap();
    put_leased(&cluster, 1).await;

    let while_mixed = async |cluster: &Cluster| {
        // Node 3 has the old binary. It forwards to a new primary, and then a new replica forwards to it.
        for primary in [2, 3] {
            put_leased(cluster, primary).await;
            check_link(&eu, &us, &format!("mixed{primary}")).await;
        }
        succeed(&at(&eu, "user quota user1 --requests 9"));
    };
    let written = upgrade(&mut cluster, &released, while_mixed).await;
    check_link(&eu, &us, "complete").await;
    written.check(&linked.client()).await;
    let users = json(&at(&eu, "user list"), &[0]);
    assert_eq!(users["users"][3]["quota"]["requests_per_second"], 9, "{users}");

    // The format of the cluster is still that of the release, so its binary can return even now.
    replace(&mut cluster, 1, &released).await;
    put_leased(&cluster, 1).await;
    assert_eq!(leases(&cluster.nodes[1]).await, [LEASE; 3]);
    LeaseClient::new(channel(&cluster.nodes[1])).lease_revoke(LeaseRevokeRequest { id: LEASE }).await.unwrap();
    assert_eq!(leases(&cluster.nodes[1]).await, [0; 0]);
}

/// Only the first start of each node has settings for backups. After that, each version uses those that the other has stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of the previous release"]
async fn a_rolling_upgrade_keeps_the_stored_settings_and_the_copy_and_can_be_undone() {
    let released = previous_release();
    let scratch = Scratch::new();
    let elsewhere = Scratch::new();
    let bucket = scratch.bucket();
    let copy = elsewhere.bucket();
    let settings = ["--repository", &bucket, "--copy-to", &copy, "--set", "recovery.rpo=77s"];
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[&settings[..], &[OPEN]].concat());
    cluster.nodes.iter_mut().for_each(|node| node.binary.clone_from(&released));
    cluster.start();
    let endpoints = cluster.endpoint_list();
    cluster.nodes[0].archived("first").await;
    until_copied(&endpoints, &copy, &[]).await;
    cluster.nodes.iter_mut().for_each(|node| drop(node.args.drain(..settings.len())));

    // The guide waits for exit code 0 before it restarts the next node.
    let while_mixed = async |_: &Cluster| {
        let status = async || json(&at(&endpoints, "status"), &[0, 3]);
        let status = until("a status without a warning", status, |status| status["verdict"] == "ok").await;
        assert!(status.to_string().contains("The older one can return at any time"), "{status}");
    };
    upgrade(&mut cluster, &released, while_mixed).await;
    // The format of the cluster is still that of the release, so its binary can return even now.
    replace(&mut cluster, 1, &released).await;
    for primary in [2, 1] {
        lead(&cluster, primary).await;
        let node = &*cluster.node(primary);
        node.archived(&format!("archived/{primary}")).await;
        assert!(get(node, "/metrics").1.contains("mainstay_rpo_objective_seconds 77"));
        until_copied(&endpoints, &copy, &[]).await;
    }
}

#[test]
#[ignore = "needs the binary of the previous release"]
fn an_import_into_the_previous_release_refuses_only_to_judge_an_expiry() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.binary = previous_release();
    node.start();
    let file = scratch.join("records.csv").display().to_string();
    std::fs::write(&file, "key,value,ttl_ms\na,1,3600000\nb,2,\n").unwrap();
    succeed(&["import", &file, "--endpoints", &node.client]);
    std::fs::write(&file, "key,value,expiry_us\nc,1,4000000000000000\n").unwrap();
    check_refusal(&node.run(&["import", &file]), "an expiry", 1, &["upgrade the primary"]);
    assert_eq!(node.run(&["scan", "--keys-only"]).stdout, b"a\nb\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of the previous release"]
async fn the_previous_release_reports_a_history_that_has_notes() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--set", "recovery.rto=1h"]);
    node.start();
    node.archived("key").await;
    let has_note = async || {
        let files = std::fs::read_dir(scratch.join("bucket/objectives")).into_iter().flatten().flatten();
        files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).any(|text| text.contains("prediction_basis"))
    };
    until("a note in the history", has_note, |is_stored| *is_stored).await;
    node.archived("later").await;
    node.stop();
    let dir = scratch.join("report").display().to_string();
    let args = ["report", &dir, "-o", "json", "--repository", &bucket, "--endpoints", &node.client];
    let out = std::process::Command::new(previous_release()).args(args).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap_or_else(|e| panic!("{e}: {out:?}"));
    assert_eq!(report["problems"], serde_json::json!([]));
    assert!(report["rto"]["worst_ms"].is_u64(), "{report:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of the previous release"]
async fn the_inventory_starts_again_after_a_prune_of_the_previous_release() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let verify = ["backup", "verify", "--repository", &bucket];
    let verified = async || json(&verify, &[0, 4]);
    let lose_oldest_base = || {
        let bases = std::fs::read_dir(scratch.join("bucket/base")).unwrap();
        std::fs::remove_file(bases.map(|entry| entry.unwrap().path()).min().unwrap()).unwrap();
    };
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    for key in ["a", "b", "c"] {
        node.archived(key).await;
        succeed(&at(&node.client, "backup create"));
    }
    node.stop();

    // No backup is old enough for a prune, so the test deletes one in its place.
    lose_oldest_base();
    json(&verify, &[4]);
    std::fs::create_dir(scratch.join("bucket/damage")).unwrap();
    let report = format!("bucket/damage/manifest_{}.{}", "0".repeat(64), "0".repeat(16));
    std::fs::write(scratch.join(&report), "damaged\n").unwrap();
    node.binary = previous_release();
    node.args.extend(["--set", "backup.keep=7d"].map(String::from));
    node.start();
    let is_outdated = |result: &serde_json::Value| result["unchecked"].to_string().contains("older release has pruned");
    until("a prune of the previous release", verified, is_outdated).await;
    node.stop();
    json(&verify, &[0]);
    let older_verify = std::process::Command::new(previous_release()).args(verify).output().unwrap();
    assert!(older_verify.status.success(), "{older_verify:?}");

    node.binary = BINARY.into();
    node.start();
    until("a new start of the inventory", verified, |result| result["unchecked"].is_null()).await;
    node.stop();
    json(&verify, &[0]);
    lose_oldest_base();
    json(&verify, &[4]);
}
