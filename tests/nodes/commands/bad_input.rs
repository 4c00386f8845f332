//! Invalid input must be rejected with the right exit code and a message that says what to do, and
//! must change nothing. This file covers data directories, disks, limits, damaged logs and
//! restores. See `cli.rs` for flags and configuration, and `s3.rs` for buckets.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::{
    BINARY, Cluster, Scratch, Signal, TestNode, check_refusal, json, mainstay, read_jsonl, refused, succeed, system,
    until,
};
use mainstay_client::{Client, ErrorClass, Write};
use mainstay_engine::rng::{Rng, SeededRng};
use serde_json::Value;

/// Small segments are created quickly and fit on a small disk.
const SMALL: [&str; 2] = ["--set", "storage.segment_bytes=21MiB"];

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(contents(&path));
            all.insert(path, Vec::new());
        } else {
            let bytes = fs::read(&path).unwrap();
            all.insert(path, bytes);
        }
    }
    all
}

/// Asserts that no file has changed, except `PROMISE`, which counts the starts of a node.
fn assert_unchanged(before: &BTreeMap<PathBuf, Vec<u8>>, dir: &Path, what: &str) {
    let mut before = before.clone();
    let mut after = contents(dir);
    for all in [&mut before, &mut after] {
        ["PROMISE", "PROMISE.tmp", "PROMISE.old"].iter().for_each(|name| drop(all.remove(&dir.join(name))));
    }
    let names = |all: &BTreeMap<PathBuf, Vec<u8>>| all.keys().cloned().collect::<Vec<_>>();
    assert_eq!(names(&before), names(&after), "{what}");
    let differ: Vec<_> = before.iter().filter(|(path, bytes)| after[*path] != **bytes).map(|(path, _)| path).collect();
    assert!(differ.is_empty(), "{what} changed {differ:?}");
}

fn started(scratch: &Scratch, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, 1, args);
    node.start();
    node
}

fn put(node: &TestNode, key: &str, value: &str) -> u64 {
    json(&["put", key, value, "--endpoints", &node.client], &[0])["lsn"].as_u64().unwrap()
}

fn get(node: &TestNode, key: &str) -> String {
    succeed(&["get", key, "--endpoints", &node.client])
}

fn commit_lsn(node: &TestNode) -> u64 {
    json(&["status", "--endpoints", &node.client], &[0])["nodes"][0]["commit_lsn"].as_u64().unwrap()
}

#[test]
fn a_path_that_is_not_a_data_directory_is_rejected() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &SMALL);
    let file = scratch.join("file");
    fs::write(&file, "precious").unwrap();
    node.data.clone_from(&file);
    refused(&node, "a file", &["error: the data directory", file.to_str().unwrap(), "not a directory", "--data"]);
    node.data = file.join("below");
    refused(&node, "below a file", &[file.to_str().unwrap(), "not a directory", "--data"]);
    assert_eq!(fs::read(&file).unwrap(), b"precious");

    // Directories of other programs may also contain a folder `log`.
    node.data = scratch.join("var");
    fs::create_dir_all(node.data.join("log")).unwrap();
    fs::write(node.data.join("log/syslog"), "precious").unwrap();
    let before = contents(&node.data);
    refused(&node, "somebody's directory", &["is not a Mainstay data directory", "\"log\"", "--data"]);
    assert_unchanged(&before, &node.data, "a refusal");

    node.data = scratch.join("odd");
    fs::create_dir_all(node.data.join("IDENTITY")).unwrap();
    refused(&node, "a directory for a file", &["cannot read", "IDENTITY"]);
    assert_eq!(contents(&node.data).len(), 1);
}

#[test]
fn a_data_directory_that_cannot_be_read_or_written_is_refused() {
    let scratch = Scratch::new();
    // Other users must be able to enter the scratch directory.
    fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let mut node = TestNode::new(&scratch, 1, &SMALL);
    node.data = scratch.join("closed");
    fs::create_dir(&node.data).unwrap();
    let root = fs::metadata(&node.data).unwrap().uid() == 0;
    if root {
        // The checkout may be closed to other users.
        node.binary = scratch.join("mainstay");
        assert!(Command::new("install").arg(BINARY).arg(&node.binary).status().unwrap().success());
    }
    for (mode, action) in [(0o500, "read"), (0o555, "write to")] {
        let mode = if root || action == "write to" { mode } else { 0 };
        fs::set_permissions(&node.data, fs::Permissions::from_mode(mode)).unwrap();
        let mut command = node.command();
        if root {
            // Root can access everything, so run the node as another user.
            command.uid(65_534).gid(65_534);
        }
        let out = command.output().unwrap();
        let what = format!("cannot {action} the data directory {}", node.data.display());
        check_refusal(&out, "closed", 1, &[&what, "Permission denied", "the user that owns it", "--data"]);
        fs::set_permissions(&node.data, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(contents(&node.data).is_empty());
    }
}

#[test]
fn a_directory_in_use_is_reported_before_a_port_in_use() {
    let scratch = Scratch::new();
    let node = started(&scratch, &SMALL);
    // `PROMISE` no longer changes once a write is acknowledged.
    put(&node, "a", "1");
    let promise = fs::read(node.data.join("PROMISE")).unwrap();
    let mut elsewhere = TestNode::new(&scratch, 2, &SMALL);
    elsewhere.data.clone_from(&node.data);
    // Start it once with the same ports, and once with other ports.
    for second in [&node, &elsewhere] {
        refused(second, "a second server", &[node.data.to_str().unwrap(), "in use by another process"]);
        assert_eq!(fs::read(node.data.join("PROMISE")).unwrap(), promise);
    }
    put(&node, "a", "the first one lives");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_another_cluster_is_rejected_and_does_no_harm() {
    let scratch = Scratch::new();
    let other = Scratch::new();
    let mut stranger = TestNode::new(&other, 1, &SMALL);
    // Each start begins a new epoch, so this node's epoch is higher than the cluster's.
    for _ in 0..4 {
        stranger.start();
        put(&stranger, "theirs", "precious");
        stranger.kill();
    }
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &SMALL);
    cluster.start();
    let lead = cluster.settled().await;
    let theirs = cluster_id(&stranger.data);
    let says = ["contains data of cluster", &theirs, "belongs to cluster", stranger.data.to_str().unwrap(), "--data"];
    for id in [3, 1] {
        cluster.node(id).kill();
        let own = std::mem::replace(&mut cluster.node(id).data, stranger.data.clone());
        let before = contents(&stranger.data);
        refused(cluster.node(id), "a stranger", &says);
        assert_unchanged(&before, &stranger.data, "a refusal");
        cluster.node(id).data = own;
        cluster.node(id).start();
        cluster.settled().await;
    }

    // The node cannot detect the mistake until another node answers. Then it must exit.
    cluster.node(1).kill();
    let own = std::mem::replace(&mut cluster.node(1).data, stranger.data.clone());
    for id in [2, 3] {
        cluster.node(id).signal(Signal::STOP);
    }
    cluster.node(1).start();
    for id in [2, 3] {
        cluster.node(id).signal(Signal::CONT);
    }
    assert_eq!(cluster.node(1).ended().code(), Some(1));
    assert!(cluster.node(1).log().contains("contains data of cluster"), "{}", cluster.node(1).log());
    succeed(&["put", "ours", "1", "--endpoints", &cluster.endpoint_list()]);
    cluster.node(1).data = own;
    cluster.node(1).start();
    let after = cluster.settled().await;
    assert_eq!(after.cluster_id, lead.cluster_id);
    // The other cluster's data is still intact.
    stranger.start();
    assert_eq!(get(&stranger, "theirs"), "precious");
}

#[test]
fn the_data_directory_of_another_node_is_rejected() {
    let scratch = Scratch::new();
    let mut seventh = TestNode::new(&scratch, 7, &SMALL);
    seventh.start();
    seventh.stop();
    let mut first = TestNode::new(&scratch, 1, &SMALL);
    first.data.clone_from(&seventh.data);
    let before = contents(&first.data);
    refused(&first, "node 1", &[first.data.to_str().unwrap(), "data of node 7", "this is node 1", "--node-id 7"]);
    assert_unchanged(&before, &first.data, "a refusal");
}

fn cluster_id(data: &Path) -> String {
    let id = fs::read(data.join("IDENTITY")).unwrap();
    format!("{:032x}", u128::from_le_bytes(id[16..32].try_into().unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_of_another_cluster_is_refused_and_not_written_to() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let args = [&SMALL[..], &["--repository", &bucket, "--archive-interval-ms", "50"]].concat();
    let mut owner = started(&scratch, &args);
    put(&owner, "a", "1");
    json(&["backup", "create", "--endpoints", &owner.client], &[0]);
    succeed(&["put", "a", "2", "--ack", "archived", "--endpoints", &owner.client]);
    owner.stop();
    let before = contents(&scratch.join("bucket"));
    let other = Scratch::new();
    // An empty node would not start with this repository.
    let mut second = started(&other, &SMALL);
    put(&second, "b", "1");
    second.stop();
    second.args = args.iter().map(|a| (*a).to_owned()).collect();
    second.start();
    let theirs = cluster_id(&owner.data);
    let own = cluster_id(&second.data);
    let says = [bucket.as_str(), &theirs, &own, "another prefix"];
    let out = mainstay(&["backup", "create", "--endpoints", &second.client]);
    check_refusal(&out, "backup create", 1, &says);
    let ask = async || json(&["status", "--endpoints", &second.client], &[0, 3]);
    let told = until("status to say so", ask, |s| s["attention"].to_string().contains("belongs to cluster")).await;
    for part in says {
        assert!(told["attention"].to_string().contains(part), "{told}");
    }
    put(&second, "b", "writes go on");
    assert_unchanged(&before, &scratch.join("bucket"), "another cluster's node");
}

/// Returns a command prefix that mounts a small disk at `dir`.
fn own_disk(dir: &Path, size: &str) -> Vec<String> {
    fs::create_dir(dir).unwrap();
    system::with_tmpfs(dir, size)
}

#[test]
#[ignore = "needs root or user namespaces on Linux"]
fn a_disk_that_is_too_small_is_reported() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &SMALL);
    node.under = own_disk(&node.data, "8m");
    refused(&node, "a full disk", &["disk full", node.data.to_str().unwrap(), "free some space"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or user namespaces on Linux"]
async fn a_full_disk_rejects_writes_until_there_is_space() {
    let scratch = Scratch::new();
    // The memtable is larger than the disk, because a flush would compress the values and free space.
    let sizes = ["--set", "storage.memtable_bytes=256MiB", "--set", "storage.disk_reserve=8MiB"];
    let mut node = TestNode::new(&scratch, 1, &[&SMALL[..2], &sizes].concat());
    // Room for the first segments, and for two more.
    node.under = own_disk(&node.data, "96m");
    node.start();
    let disk = mainstay_drill::system::in_namespace_of(node.pid(), &node.data);
    let ballast = disk.join("ballast");
    // Text that does not compress.
    let mut word = 1u64;
    let mut hex = || {
        word = word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        format!("{:016x}", word ^ (word >> 29))
    };
    let value: String = (0..1 << 16).map(|_| hex()).collect();
    let file = scratch.join("value");
    fs::write(&file, &value).unwrap();
    let write = |key: &str| {
        // The client retries until its timeout.
        let args = ["put", key, "-", "--timeout", "3s", "--endpoints", &node.client];
        Command::new(BINARY).args(args).stdin(fs::File::open(&file).unwrap()).output().unwrap()
    };
    assert!(write("first").status.success());
    // Fill the disk completely, so that there is no room for another segment.
    let mut filling = fs::File::create(&ballast).unwrap();
    while filling.write_all(&[0; 64 << 10]).is_ok() {}
    filling.set_len(filling.metadata().unwrap().len() - (512 << 10)).unwrap();
    drop(filling);
    let mut taken = vec!["first".to_owned()];
    let refused = loop {
        let key = format!("k{:03}", taken.len());
        let out = write(&key);
        if !out.status.success() {
            break (key, out);
        }
        taken.push(key);
        assert!(taken.len() < 100, "the disk never filled up");
    };
    let (key, out) = refused;
    let says = ["disk full while writing", node.data.to_str().unwrap(), "next: free some space", "drop-history"];
    check_refusal(&out, "a write to a full disk", 1, &says);
    // The rejected write must not exist, and all acknowledged writes must.
    let missing = mainstay(&["get", &key, "--endpoints", &node.client]);
    assert_eq!(missing.status.code(), Some(5));
    // The node rejected the write before the disk was full. `status` reports it.
    assert!(String::from_utf8_lossy(&out.stderr).contains("needed including the reserve"), "{out:?}");
    let trouble = |s: &Value| s["nodes"][0]["trouble"].as_str().unwrap_or_default().to_owned();
    let ask = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    let told = until("status to say so", ask, |s| !trouble(s).is_empty()).await;
    assert!(trouble(&told).contains("the disk is almost full") && trouble(&told).contains("rejected"), "{told}");
    for key in &taken {
        assert_eq!(get(&node, key), value, "{key}");
    }
    fs::remove_file(&ballast).unwrap();
    let again = until("the node to go on", async || write(&key), |o| o.status.success()).await;
    assert!(again.status.success());
    assert_eq!(get(&node, &key), value);
    until("status to be content", ask, |s| trouble(s).is_empty()).await;
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or user namespaces on Linux"]
async fn deletes_free_the_full_disks_of_a_cluster() {
    let scratch = Scratch::new();
    let sizes = ["--set", "storage.memtable_bytes=4MiB", "--set", "storage.disk_reserve=8MiB"];
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[&SMALL[..], &sizes].concat());
    for node in &mut cluster.nodes {
        node.under = own_disk(&node.data, "90m");
    }
    cluster.start();
    cluster.whole().await;
    let client = cluster.client();
    let all = cluster.endpoint_list();
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    client.write(Write::new().put("kept", "1").put_leased("leased", "1", &lease)).await.unwrap();
    let impatient = Client::builder().endpoints(cluster.endpoints()).timeout(Duration::from_secs(3)).connect().unwrap();
    // Random bytes cannot be compressed.
    let random = SeededRng::new(1);
    let value: Vec<u8> = (0..1 << 17).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let mut count = 0;
    while !impatient.put(format!("junk/{count}"), value.clone()).await.is_err_and(|e| e.code() == "DISK_FULL") {
        count += 1;
        assert!(count < 100, "the disks never filled up");
    }
    let full = cluster.primary().await.commit_lsn.to_string();
    client.revoke(lease).await.unwrap();
    client.delete("junk/0").await.unwrap();
    succeed(&["delete", "--prefix", "junk/", "--yes", "--endpoints", &all]);
    let old = ["get", "junk/1", "--at", &full, "--endpoints", &all];
    assert!(mainstay(&old).status.success());
    let unconfirmed = mainstay(&["cluster", "drop-history", "--endpoints", &all]);
    check_refusal(&unconfirmed, "a drop without confirmation", 2, &["`undo`", "--yes"]);

    let report = json(&["cluster", "drop-history", "--yes", "--endpoints", &all], &[0]);
    let is_freed =
        |node: &Value| node["freed_bytes"].as_u64() > Some(8 << 20) && node["table_bytes"].as_u64() < Some(1 << 20);
    assert_eq!(report["nodes"].as_array().unwrap().iter().filter(|node| is_freed(node)).count(), 3, "{report}");
    let gone = mainstay(&old);
    assert!(!gone.status.success() && String::from_utf8_lossy(&gone.stderr).contains("history"), "{gone:?}");
    until("a large put to succeed", || client.put("new", value.clone()), Result::is_ok).await.unwrap();
    assert!(client.get("kept").await.unwrap().is_some() && client.get("leased").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or user namespaces on Linux"]
async fn a_primary_with_a_larger_disk_leaves_its_replica_space_for_deletes() {
    let scratch = Scratch::new();
    let sizes = ["--set", "storage.memtable_bytes=4MiB", "--set", "storage.disk_reserve=8MiB"];
    let mut cluster = Cluster::new(&scratch, 2, "quorum", &[&SMALL[..], &sizes].concat());
    cluster.nodes[1].under = own_disk(&cluster.nodes[1].data, "90m");
    cluster.start();
    cluster.whole().await;
    let client = cluster.client();
    let all = cluster.endpoint_list();
    let impatient = Client::builder().endpoints(cluster.endpoints()).timeout(Duration::from_secs(3)).connect().unwrap();
    let random = SeededRng::new(1);
    let value: Vec<u8> = (0..1 << 16).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let mut count = 0;
    // Node 2 may lead at first. It hands over when its disk is full.
    while !impatient
        .put(format!("junk/{count}"), value.clone())
        .await
        .is_err_and(|e| e.code() == "DISK_FULL" && e.to_string().contains("the disk of node 2 is full"))
    {
        count += 1;
        assert!(count < 200, "the primary never rejected a write");
    }
    succeed(&["delete", "--prefix", "junk/", "--yes", "--endpoints", &all]);
    json(&["cluster", "drop-history", "--yes", "--endpoints", &all], &[0]);
    until("a large put to succeed", || client.put("new", value.clone()), Result::is_ok).await.unwrap();
}

/// The server must also check the limits, because other clients may not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_rejects_writes_that_are_too_large() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    let client = Client::connect([node.client.clone()]).unwrap();
    // A read waits until the first record of the epoch is committed.
    assert!(client.get("good").await.unwrap().is_none());
    let before = commit_lsn(&node);
    let mib = |n: usize| vec![b'x'; n << 20];
    let key = vec![b'k'; 64 << 10];
    let many = (0..100_001u32).fold(Write::new(), |w, i| w.put(i.to_be_bytes(), b""));
    for (what, write, limit) in [
        ("key", Write::new().put("good", "1").put(key.clone(), "1"), "limit of 65535 bytes"),
        ("key to delete", Write::new().put("good", "1").delete(key), "limit of 65535 bytes"),
        ("value", Write::new().put("good", "1").put("big", [mib(16), vec![0]].concat()), "16777216 bytes (16 MiB)"),
        ("batch", Write::new().put("good", "1").put("a", mib(10)).put("b", mib(11)), "20971520 bytes (20 MiB)"),
        ("operations", many, "100000 operations"),
        ("message", Write::new().put("good", "1").put("a", mib(13)).put("b", mib(13)), "25165824 bytes"),
    ] {
        let refused = client.write(write).await.unwrap_err();
        assert_eq!((refused.class(), refused.code()), (ErrorClass::NeverRetry, "LIMIT"), "{what}: {refused}");
        assert!(refused.to_string().contains(limit), "{what}: {refused}");
        assert_eq!(commit_lsn(&node), before, "{what}");
    }
    assert_eq!(succeed(&["scan", "--endpoints", &node.client]), "");
}

#[test]
fn an_import_reports_the_line_of_a_record_that_is_too_large() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    let file = scratch.join("in.jsonl");
    let good = |i: u32| format!("{{\"key\":\"k{i}\",\"value\":\"{i}\"}}\n");
    let big_key = format!("{{\"key\":\"{}\",\"value\":\"1\"}}\n", "k".repeat(64 << 10));
    let big_value = format!("{{\"key\":\"k\",\"value\":\"{}\"}}\n", "v".repeat((16 << 20) + 1));
    for (bad, limit) in [(big_key, "the limit is 65535"), (big_value, "the limit is 16777216 (16 MiB)")] {
        fs::write(&file, [good(1), good(2), good(3), bad, good(5)].concat()).unwrap();
        let args = ["import", file.to_str().unwrap(), "--batch-records", "2", "--endpoints", &node.client];
        check_refusal(&mainstay(&args), "import", 1, &["line 4: ", limit, "the 2 records before it"]);
        assert_eq!(succeed(&["scan", "--keys-only", "--endpoints", &node.client]), "k1\nk2\n");
    }
}

/// Returns the first log segment of a stopped node, and the end of its last record.
fn log_of(node: &TestNode) -> (PathBuf, usize) {
    let path = node.data.join("log/0000000000000001.log");
    let bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|b| *b != 0).unwrap() + 1;
    (path, end.next_multiple_of(8))
}

fn overwrite(path: &Path, at: usize, with: &[u8]) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at..at + with.len()].copy_from_slice(with);
    fs::write(path, bytes).unwrap();
}

#[test]
fn only_damage_below_the_durable_lsn_stops_the_start() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &SMALL);
    for i in 0..20 {
        put(&node, &format!("k{i:02}"), "value");
    }
    node.kill();

    // Above the durable LSN, an unfinished write is removed and reported. Nothing else is lost.
    let (path, end) = log_of(&node);
    overwrite(&path, end, &[0xab; 100]);
    node.start();
    let log = node.log();
    let report = log.lines().find(|l| l.contains("cut unfinished writes"));
    let report = report.unwrap_or_else(|| panic!("the cut is not reported:\n{log}"));
    // Only the bytes before the first zeros count: after them, there may be data from an earlier use of the file.
    for part in [format!("file={}", path.display()), format!("offset={end}"), "bytes=24".to_owned()] {
        assert!(report.contains(&part), "{report}");
    }
    assert_eq!(read_jsonl(&succeed(&["export", "--endpoints", &node.client])).len(), 20);
    assert!(put(&node, "k20", "value") > 20);
    node.kill();

    // Below the durable LSN, a single damaged bit must stop the start, and nothing may change.
    let (_, end) = log_of(&node);
    let good = fs::read(&path).unwrap();
    let middle = 4096 + (end - 4096) / 2;
    overwrite(&path, middle, &[good[middle] ^ 1]);
    let before = contents(&node.data);
    let out = node.command().output().unwrap();
    check_refusal(
        &out,
        "damage",
        1,
        &["corruption in", path.to_str().unwrap(), "at offset ", "restore this node from"],
    );
    let err = String::from_utf8(out.stderr).unwrap();
    let said: usize = err.split("at offset ").nth(1).unwrap().split([' ', ':']).next().unwrap().parse().unwrap();
    assert!(said <= middle && middle < said + 256, "damage at {middle}, said {said}: {err}");
    assert_unchanged(&before, &node.data, "a refusal");

    // After the bit is restored, the node starts again.
    fs::write(&path, &good).unwrap();
    node.start();
    assert_eq!(read_jsonl(&succeed(&["export", "--endpoints", &node.client])).len(), 21);
}

/// Creates a repository with a base backup. Returns the LSNs of three later writes.
fn repository(scratch: &Scratch) -> (String, [u64; 3]) {
    let bucket = scratch.bucket();
    let args = [&SMALL[..], &["--repository", &bucket, "--archive-interval-ms", "10"]].concat();
    let mut node = started(scratch, &args);
    put(&node, "a", "0");
    json(&["backup", "create", "--endpoints", &node.client], &[0]);
    let archived = |value: &str| {
        let args = ["put", "a", value, "--ack", "archived", "--endpoints", &node.client];
        json(&args, &[0])["lsn"].as_u64().unwrap()
    };
    let lsns = ["1", "2", "3"].map(archived);
    node.kill();
    (bucket, lsns)
}

fn restore(bucket: &str, data: &Path, lsn: u64) -> std::process::Output {
    let lsn = lsn.to_string();
    mainstay(&["restore", "--repository", bucket, "--data", data.to_str().unwrap(), "--to-lsn", &lsn])
}

#[test]
fn a_restore_into_a_directory_with_files_is_rejected() {
    let scratch = Scratch::new();
    let (bucket, [lsn, ..]) = repository(&scratch);
    let data = scratch.join("there");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("precious"), "mine").unwrap();
    let before = contents(&data);
    check_refusal(
        &restore(&bucket, &data, lsn),
        "not empty",
        1,
        &[data.to_str().unwrap(), "not empty", "choose another directory"],
    );
    assert_unchanged(&before, &data, "a refused restore");
    check_refusal(&restore(&bucket, &data.join("precious"), lsn), "a file", 1, &["precious", "not a directory"]);
    assert_unchanged(&before, &data, "a refused restore");
    assert!(!scratch.join("there.restoring").exists());
    // An empty directory is allowed.
    let empty = scratch.join("empty");
    fs::create_dir(&empty).unwrap();
    assert!(restore(&bucket, &empty, lsn).status.success());
}

#[test]
fn files_of_a_failed_restore_do_not_hinder_the_next_one() {
    let scratch = Scratch::new();
    let (bucket, [first, _, last]) = repository(&scratch);
    let data = scratch.join("restored");
    let work = scratch.join("restored.restoring");
    let objects = contents(&scratch.join("bucket"));
    // The names start with the last LSN. After this one, the node may have archived records of its own.
    let from = format!("{last:016x}");
    let has_last = |p: &&PathBuf| {
        let name = p.file_name().unwrap().to_str().unwrap();
        name.ends_with(".wal") && name > from.as_str()
    };
    let newest = objects.keys().find(has_last).expect("the last write is not in the archive").clone();
    let good = objects[&newest].clone();
    overwrite(&newest, good.len() - 1, &[good[good.len() - 1] ^ 1]);
    let name = newest.file_name().unwrap().to_str().unwrap();
    check_refusal(&restore(&bucket, &data, last), "a damaged object", 1, &["is damaged", name]);
    assert!(!data.exists() && work.exists());

    // The next restore continues in the same directory, also to another target.
    assert!(restore(&bucket, &data, first).status.success());
    assert!(!work.exists());
    fs::remove_dir_all(&data).unwrap();
    fs::write(&newest, good).unwrap();
    assert!(restore(&bucket, &data, last).status.success());
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&work).unwrap();
    fs::write(work.join("precious"), "mine").unwrap();
    let says = [work.to_str().unwrap(), "in the way", "move it away"];
    check_refusal(&restore(&bucket, &data, first), "no restore's directory", 1, &says);
    assert_eq!(fs::read(work.join("precious")).unwrap(), b"mine");
    fs::remove_dir_all(&work).unwrap();
    assert!(restore(&bucket, &data, first).status.success());
}

#[test]
fn an_invalid_repository_url_is_a_usage_error() {
    let scratch = Scratch::new();
    let url = "s3://bucket/prefix?endpont=http://127.0.0.1:1";
    let node = TestNode::new(&scratch, 1, &["--repository", url]);
    let says = ["s3://bucket/prefix", "\"endpont\"", "endpoint"];
    check_refusal(&node.command().output().unwrap(), "server", 2, &says);
    assert!(!node.data.exists());
    check_refusal(&mainstay(&["backup", "list", "--repository", url]), "backup list", 2, &says);
    let data = node.data.to_str().unwrap();
    check_refusal(&mainstay(&["restore", "--to-latest", "--repository", url, "--data", data]), "restore", 2, &says);
    assert!(!node.data.exists());
}

#[test]
fn a_damaged_promise_is_refused() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &SMALL);
    node.stop();
    let promise = node.data.join("PROMISE");
    overwrite(&promise, 9, &[!fs::read(&promise).unwrap()[9]]);
    let before = contents(&node.data);
    refused(&node, "server", &["corruption in", promise.to_str().unwrap(), "vote is damaged", "mainstay restore"]);
    assert_unchanged(&before, &node.data, "a refusal");
}

#[test]
fn a_segment_size_above_the_limit_is_rejected() {
    let scratch = Scratch::new();
    let config = scratch.join("m.toml");
    fs::write(&config, "[storage]\nsegment_bytes = \"2GiB\"\n").unwrap();
    let mut node = TestNode::new(&scratch, 1, &["--config", config.to_str().unwrap()]);
    node.data = scratch.join("data");
    let says = ["storage.segment_bytes", "2GiB", "m.toml", "1073741824 (1.00 GiB)"];
    check_refusal(&node.command().output().unwrap(), "server", 2, &says);
    check_refusal(&mainstay(&["config", "check", config.to_str().unwrap()]), "config check", 2, &says);
    assert!(!node.data.exists());
}

#[test]
fn a_directory_is_rejected_as_configuration_file() {
    let scratch = Scratch::new();
    let dir = scratch.path().to_str().unwrap();
    check_refusal(&mainstay(&["config", "check", dir]), "config check", 2, &["cannot read", dir, "directory"]);
}
