//! A repository that disappears leaves no gap, one that loses objects is repaired, a copy follows it, and `status` never promises more than can be restored.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{BINARY, Cluster, Scratch, TestNode, assert_same, json, read_jsonl, succeed, system, until};
use mainstay_bucket::{Answer, Behavior, Bucket, Request};
use mainstay_client::{Client, Write};
use serde_json::Value;

fn node(scratch: &Scratch) -> TestNode {
    TestNode::new(scratch, 1, &["--repository", &scratch.bucket(), "--archive-interval-ms", "50"])
}

async fn write(client: &Client, written: &mut BTreeMap<String, String>, n: usize) {
    for _ in 0..n {
        let key = format!("key-{:04}", written.len());
        client.write(Write::new().put(key.as_bytes(), b"value")).await.unwrap();
        written.insert(key, "value".to_owned());
    }
}

/// Waits until `status` says what the loss of all disks would cost. Returns the whole answer.
async fn until_loss(node: &TestNode, what: &str) -> Value {
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until(what, status, |s| s["sentences"][1].as_str().unwrap().contains(what)).await
}

fn restore_and_compare(scratch: &Scratch, written: &BTreeMap<String, String>) {
    let data = scratch.join("restored");
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", data.to_str().unwrap(), "--to-latest"]);
    let mut restored = TestNode::new(scratch, 9, &[]);
    restored.data = data;
    restored.start();
    assert_same(written, &read_jsonl(&succeed(&["export", "--endpoints", &restored.client])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_repository_that_is_moved_away_has_no_gap_when_it_returns() {
    let scratch = Scratch::new();
    let mut node = node(&scratch);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let mut written = BTreeMap::new();
    write(&client, &mut written, 5).await;
    until_loss(&node, "nothing acknowledged would be lost").await;
    client.wait_archived().await.unwrap();

    let bucket = scratch.join("bucket");
    let away = scratch.join("away");
    std::fs::rename(&bucket, &away).unwrap();
    // The node notices it even if there is nothing to archive.
    let status = until_loss(&node, "the repository has disappeared").await;
    assert!(status["attention"].to_string().contains("mount its disk"), "{status}");
    write(&client, &mut written, 5).await;
    // A new process must not create another repository either.
    node.kill();
    node.start();
    write(&client, &mut written, 5).await;
    until_loss(&node, "the repository has disappeared").await;
    assert!(!bucket.exists(), "the node created another repository");

    std::fs::rename(&away, &bucket).unwrap();
    client.wait_archived().await.unwrap();
    until_loss(&node, "nothing acknowledged would be lost").await;
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until("no warning", status, |s| s["attention"].as_array().is_some_and(Vec::is_empty)).await;
    node.kill();
    restore_and_compare(&scratch, &written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_operator_has_decided_for_a_replaced_cluster_status_names_what_still_hinders_it() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let args = ["--repository", &bucket.url(), "--archive-interval-ms", "50"];
    let mut old = TestNode::new(&scratch, 1, &args);
    old.args.extend(["--peers".to_owned(), format!("1={}", old.peer)]);
    old.start();
    old.archived("old").await;
    succeed(&["backup", "create", "--endpoints", &old.client]);
    old.kill();
    let mut new = TestNode::new(&scratch, 2, &[&args[..], &["--take-over"]].concat());
    succeed(&["restore", "--repository", &bucket.url(), "--data", new.data.to_str().unwrap(), "--to-latest"]);
    new.start();
    new.archived("new").await;
    new.kill();
    old.start();
    old.attention(&["another cluster has taken over"]).await;

    bucket.edit(|objects| objects.values_mut().for_each(|object| object.is_frozen = true));
    old.promote("--accept-loss");
    let status = old.attention(&["cold storage"]).await;
    assert!(!status["attention"].to_string().contains("taken over"), "{status}");
    bucket.edit(|objects| objects.values_mut().for_each(|object| object.is_frozen = false));
    old.archived("decided").await;
}

/// Gives a node credentials for a [`Bucket`].
pub(crate) fn with_credentials(node: &mut TestNode, prefix: &str) {
    let variables = [("AWS_ACCESS_KEY_ID", format!("{prefix}id")), ("AWS_SECRET_ACCESS_KEY", "secret".to_owned())];
    node.env.extend(variables.map(|(name, value)| (format!("{prefix}{name}"), value)));
}

/// Runs a command with the variables of a node.
fn run_as(node: &TestNode, args: &[&str], code: i32) -> String {
    let mut command = std::process::Command::new(BINARY);
    let out = command.args(args).args(["--endpoints", &node.client]).envs(node.env.clone()).output().unwrap();
    assert_eq!(out.status.code(), Some(code), "{args:?}: {out:?}");
    String::from_utf8(out.stdout).unwrap()
}

fn restored_keys(node: &TestNode, scratch: &Scratch, name: &str, from: &[&str]) -> BTreeMap<String, String> {
    let data = scratch.join(name);
    read_jsonl(&run_as(
        node,
        &[&["restore", "--to-latest", "--prefix", "key", "--data", data.to_str().unwrap()], from].concat(),
        0,
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_bucket_that_loses_objects_is_repaired_or_status_says_what_is_lost() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let locked = Behavior { no_overwrite: true, no_delete: true, ..Behavior::default() };
    bucket.set(locked);
    let url = bucket.url();
    let mut node =
        TestNode::new(&scratch, 1, &["--repository", &url, "--archive-interval-ms", "50", "--set", "backup.keep=7d"]);
    with_credentials(&mut node, "");
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let mut written = BTreeMap::new();
    write(&client, &mut written, 5).await;
    until_loss(&node, "nothing acknowledged would be lost").await;
    node.attention(&["may not delete"]).await;
    run_as(&node, &["backup", "create"], 0);

    // The newest log objects disappear.
    let before = bucket.names("wal/");
    write(&client, &mut written, 5).await;
    client.wait_archived().await.unwrap();
    // Otherwise, the node could repair that before the command looks.
    bucket.set(Behavior { read_only: true, ..locked });
    bucket.edit(|objects| objects.retain(|name, _| !name.starts_with("wal/") || before.contains(name)));
    assert!(run_as(&node, &["backup", "verify"], 4).contains("lacks its end"));
    bucket.set(locked);
    run_as(&node, &["backup", "create"], 0);
    assert!(node.log().contains("has written again"), "{}", node.log());
    let status = async || json(&["status", "--endpoints", &node.client], &[3]);
    let status = until("only the prune to fail", status, |s| s["attention"].as_array().unwrap().len() == 1).await;
    assert!(status["attention"].to_string().contains("may not delete"), "{status}");
    assert!(status["repository_sentences"][0].as_str().unwrap().contains("protected again"));

    // A rule deletes by age: everything but the newest log.
    let old = bucket.names("");
    write(&client, &mut written, 5).await;
    client.wait_archived().await.unwrap();
    bucket.edit(|objects| objects.retain(|name, _| !old.contains(name)));
    write(&client, &mut written, 1).await;
    client.wait_archived().await.unwrap();
    until("a new base backup", async || bucket.names("base/"), |bases| !bases.is_empty()).await;
    until_loss(&node, "nothing acknowledged would be lost").await;
    assert_same(&written, &restored_keys(&node, &scratch, "restored", &["--repository", &url]));

    // Frozen tables cannot be replaced here.
    bucket.edit(|objects| objects.iter_mut().for_each(|(name, object)| object.is_frozen = name.starts_with("sst/")));
    run_as(&node, &["backup", "create"], 1);
    let status = until_loss(&node, "everything may be lost").await;
    assert!(status["attention"].to_string().contains("thaw it"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_that_an_outage_interrupts_is_repeated_soon() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url()]);
    with_credentials(&mut node, "");
    node.start();
    node.attention(&[]).await;
    bucket
        .answer(|request| request.object().starts_with("manifest/").then(|| Answer::refusal(400, "Outage", "Later.")));
    run_as(&node, &["backup", "create"], 1);
    node.attention(&["cannot check whether it is complete", "Later"]).await;
    bucket.answer(|_| None);
    node.attention(&[]).await;
}

/// It would go on writing to the data directory, also after an operator has emptied that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_restore_ends_with_its_node() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let flags = ["--repository", &bucket.url(), "--set", "archive.test_restore_interval_s=1"];
    let mut node = TestNode::new(&scratch, 1, &flags);
    with_credentials(&mut node, "");
    bucket.set(Behavior { delay: Duration::from_millis(50), ..Behavior::default() });
    node.start();
    let target = node.data.join("seeds");
    let is_running = async || !system::commands_with(&target).is_empty();
    until("a test restore", is_running, |is_running| *is_running).await;
    bucket.set(Behavior { delay: Duration::from_secs(3600), ..Behavior::default() });
    node.kill();
    until("its end", is_running, |is_running| !is_running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_repaired_after_each_loss() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let mut node = node(&scratch);
    let url = bucket.url();
    node.args.extend(["--copy-to", &url, "--set", "archive.test_restore_interval_s=2"].map(str::to_owned));
    with_credentials(&mut node, "");
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let mut written = BTreeMap::new();
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    for loss in 1..=2 {
        write(&client, &mut written, 5).await;
        until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
        bucket.edit(|objects| objects.retain(|name, _| !name.starts_with("sst/") && !name.starts_with("wal/")));
        until("the repair", async || node.log(), |log| log.matches("is protected again").count() >= loss).await;
    }
    until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
    assert_same(&written, &restored_keys(&node, &scratch, "restored", &["--repository", &url]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_stays_current_without_delaying_anything_and_stops_a_returning_cluster() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let url = bucket.url();
    let key = scratch.join("copy.key").display().to_string();
    succeed(&["backup", "create-key", &key]);
    let mut node = node(&scratch);
    let settings = [format!("copy.key_file={key}"), "archive.test_restore_interval_s=4".to_owned()];
    node.args.extend(["--copy-to", &url, "--set", &settings[0], "--set", &settings[1]].map(str::to_owned));
    with_credentials(&mut node, "MAINSTAY_COPY_");
    bucket.answer(|_| Some(Answer::refusal(403, "AccessDenied", "Not yet.")));
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let mut written = BTreeMap::new();
    write(&client, &mut written, 5).await;
    until_loss(&node, "nothing acknowledged would be lost").await;
    node.attention(&["copy:", "Not yet"]).await;

    bucket.answer(|_| None);
    write(&client, &mut written, 5).await;
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until("a test restore", status, |s| s["test_restore_ok"] == true).await;
    until("one from the copy", status, |s| s["copy"]["test_restore_ok"] == true).await;
    until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
    let login = |r: &Request| r.parameter("X-Amz-Credential").unwrap_or_else(|| r.headers["authorization"].clone());
    assert!(bucket.requests().iter().all(|r| login(r).contains("MAINSTAY_COPY_id")));
    let offline = format!("file://{}", scratch.join("offline").display());
    assert!(run_as(&node, &["backup", "copy", "--to", &offline, "--latest"], 0).contains("can restore up to"));
    assert_same(&written, &restored_keys(&node, &scratch, "offline-data", &["--repository", &offline]));
    node.kill();

    let mut restored = TestNode::new(&scratch, 2, &["--repository", &url, "--key-file", &key, "--take-over"]);
    with_credentials(&mut restored, "");
    let data = restored.data.display().to_string();
    run_as(&restored, &["restore", "--to-latest", "--repository", &url, "--key-file", &key, "--data", &data], 0);
    restored.start();
    assert_same(&written, &read_jsonl(&succeed(&["export", "--endpoints", &restored.client])));
    restored.archived("taken over").await;
    node.start();
    let status = node.attention(&["another cluster"]).await;
    assert!(status["attention"].to_string().contains("no primary"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_the_repository_of_the_primary_takes_no_base_backup_for_it() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--set", "backup.schedule=* * * * * *"]);
    // The disk with the repository is mounted on no node, so each node has its own directory.
    let bucket = |id: u64| scratch.join(&format!("bucket{id}"));
    for node in &mut cluster.nodes {
        node.args.extend(["--repository".to_owned(), format!("file://{}", bucket(node.id).display())]);
    }
    cluster.start();
    let primary = cluster.settled().await.node_id;
    let count = |id| std::fs::read_dir(bucket(id).join("base")).map_or(0, Iterator::count);
    let replicas: Vec<u64> = cluster.nodes.iter().map(|n| n.id).filter(|id| *id != primary).collect();
    for id in &replicas {
        // The node may have been the first primary.
        let _ = std::fs::remove_dir_all(bucket(*id));
    }
    let before = count(primary);
    let _ = until("scheduled base backups", async || count(primary), |n| *n >= before + 2).await;
    for id in &replicas {
        assert!(!bucket(*id).exists(), "node {id} created another repository");
        // Now the replicas have a repository of the cluster, but not that of the primary.
        std::fs::create_dir(bucket(*id)).unwrap();
        std::fs::copy(bucket(primary).join("repo.json"), bucket(*id).join("repo.json")).unwrap();
    }
    let taken = async || replicas.iter().map(|id| count(*id)).sum::<usize>();
    let _ = until("a base backup of a replica", taken, |n| *n >= 1).await;
    let before = count(primary);
    let _ = until("a base backup of the primary", async || count(primary), |n| *n > before).await;
}

/// Returns the owners of a directory and of everything in it.
fn owners(path: &std::path::Path) -> Vec<u32> {
    let inside = std::fs::read_dir(path).into_iter().flatten().flat_map(|entry| owners(&entry.unwrap().path()));
    inside.chain([std::os::unix::fs::MetadataExt::uid(&path.metadata().unwrap())]).collect()
}

#[test]
fn doctor_leaves_no_repository_behind() {
    let scratch = Scratch::new();
    let bucket = scratch.join("bucket");
    let url = scratch.bucket();
    let node = TestNode::new(&scratch, 1, &[]);
    let doctor = ["doctor", "--data", node.data.to_str().unwrap(), "--repository", &url];
    let found = json(&[&doctor[..], &["--listen", &node.client, "--peer-listen", &node.peer]].concat(), &[0, 3, 4]);
    assert!(found.to_string().contains("listed and written") && !bucket.exists(), "{found}");
}

#[test]
#[ignore = "needs root"]
fn root_leaves_nothing_that_the_owner_of_a_repository_cannot_use() {
    const OWNER: u32 = 4711;
    let scratch = Scratch::new();
    let bucket = scratch.join("bucket");
    let url = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &url]);
    std::fs::create_dir(&bucket).unwrap();
    std::os::unix::fs::chown(&bucket, Some(OWNER), Some(OWNER)).unwrap();
    node.start();
    let base = json(&["backup", "create", "--endpoints", &node.client], &[0]);
    node.stop();
    json(&["backup", "pin", base["base"].as_str().unwrap(), "--repository", &url], &[0]);
    json(&["restore", "--to-latest", "--data", scratch.join("copy").to_str().unwrap(), "--repository", &url], &[0]);
    let owners = owners(&bucket);
    assert!(owners.len() > 10 && owners.iter().all(|user| *user == OWNER), "{owners:?}");
}
