//! Restores single keys and whole clusters, and checks that backups can be restored.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::{
    BINARY, Cluster, Scratch, TestNode, check_refusal, json, kill_together, mainstay, read_jsonl, refused, replaced,
    succeed, until,
};

fn started(scratch: &Scratch, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &[&["--repository", &scratch.bucket()], args].concat());
    node.start();
    node
}

/// Writes a key and waits until it is archived. Returns its LSN.
fn put(endpoints: &str, key: &str, value: &str) -> u64 {
    json(&["put", key, value, "--ack", "archived", "--endpoints", endpoints], &[0])["lsn"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restored_on_one_node_takes_in_the_others_with_their_old_data() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket()]);
    cluster.start();
    let all = cluster.endpoint_list();
    let _ = until(
        "the first base backup",
        || async { mainstay(&["backup", "list", "--repository", &scratch.bucket(), "-o", "json"]).stdout },
        |bases| String::from_utf8_lossy(bases).contains("\"lsn\""),
    )
    .await;
    let good = put(&all, "key", "good");
    put(&all, "key", "bad");
    cluster.nodes.iter_mut().for_each(TestNode::stop);

    let data = scratch.join("restored");
    let lsn = good.to_string();
    let restore = ["restore", "--repository", &scratch.bucket(), "--data", data.to_str().unwrap(), "--to-lsn", &lsn];
    let timeline = json(&restore, &[0])["timeline"].as_str().unwrap().to_owned();
    let seed = cluster.node(1).peer.clone();
    for node in &mut cluster.nodes {
        node.args = vec!["--repository".into(), scratch.bucket(), "--take-over".into()];
        if node.id == 1 {
            node.data.clone_from(&data);
        } else {
            node.args.extend(["--join".into(), seed.clone()]);
            let flag = format!("--replace-data {timeline}");
            refused(node, "old data", &["was restored from a backup", &flag, "is only a clone"]);
            node.args.extend(["--replace-data".into(), timeline.clone()]);
        }
        node.start();
    }
    // The last change of the members takes effect a moment after all nodes have the data.
    let lead = async || cluster.settled().await;
    until("three voters", lead, |s| (s.node_id, s.members.len(), s.tolerated_failures) == (1, 3, 1)).await;
    for id in [2, 3] {
        let node = cluster.node(id);
        assert_eq!(succeed(&["get", "key", "--stale", "--endpoints", &node.client]).trim(), "good");
        let old = replaced(&node.data);
        assert!(old.len() == 1 && old[0].join("log").exists(), "{old:?}");
        // The next start changes nothing.
        node.stop();
        node.start();
    }
    cluster.settled().await;
    assert_eq!(replaced(&cluster.node(2).data).len(), 1);
    put(&all, "key", "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_with_its_old_votes_joins_a_restored_cluster_only_if_told_to() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &bucket]);
    cluster.node(3).args.extend(["--part".to_owned(), "witness".to_owned()]);
    cluster.start();
    cluster.settled().await;
    succeed(&["backup", "create", "--endpoints", &cluster.endpoint_list()]);
    kill_together(&mut cluster.nodes);
    let seed = cluster.node(1);
    seed.data = scratch.join("restored");
    seed.args = Vec::new();
    let restored =
        json(&["restore", "--repository", &bucket, "--data", seed.data.to_str().unwrap(), "--to-latest"], &[0]);
    let timeline = restored["timeline"].as_str().unwrap();
    seed.start();
    let seed = seed.peer.clone();
    refused(cluster.node(3), "an old witness", &[&format!("--join {seed} --replace-data {timeline}")]);
    for (id, part) in [(2, "voter"), (3, "witness")] {
        cluster.node(id).args = ["--join", &seed, "--replace-data", timeline, "--part", part].map(str::to_owned).into();
        cluster.node(id).start();
    }
    for _restart in 0..2 {
        until("the witness", async || cluster.settled().await, |s| s.members.iter().any(|m| m.part == "witness")).await;
        cluster.node(3).stop();
        cluster.node(3).start();
    }
}

/// Somebody restores a clone without `--new-cluster`, and a node has its address in `--join`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stays_with_its_cluster_when_a_restored_clone_runs_as_well() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket()]);
    cluster.start();
    put(&cluster.endpoint_list(), "key", "value");
    let _ = until(
        "the first base backup",
        || async { mainstay(&["backup", "list", "--repository", &scratch.bucket(), "-o", "json"]).stdout },
        |bases| String::from_utf8_lossy(bases).contains("\"lsn\""),
    )
    .await;
    let data = scratch.join("clone");
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", data.to_str().unwrap(), "--to-latest"]);
    let mut clone = TestNode::new(&scratch, 9, &[]);
    clone.data = data;
    clone.start();
    let node = cluster.node(3);
    node.stop();
    node.args = vec!["--join".into(), clone.peer.clone()];
    node.start();
    cluster.settled().await;
    // If the other nodes do not answer, the node does not know whether its cluster is gone. The flag of an earlier restore
    // changes nothing.
    cluster.nodes.iter_mut().for_each(TestNode::stop);
    let node = cluster.node(3);
    node.args.extend(["--replace-data".into(), "0123456789abcdef".into()]);
    refused(node, "a clone", &["was restored from a backup", "is only a clone"]);
    clone.stop();
    cluster.start();
    cluster.settled().await;
    assert!(replaced(&cluster.node(3).data).is_empty());
}

/// Returns a file of the repository whose path contains `part`.
fn object(root: &Path, part: &str) -> PathBuf {
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.to_str().unwrap().contains(part) {
                return path;
            }
        }
    }
    panic!("there is no {part}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_restored_as_they_were_before_a_change() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    put(&node.client, "user/1", "Ada");
    put(&node.client, "other", "1");
    put(&node.client, "user/1", "wrong");
    put(&node.client, "user/2", "later");
    let bucket = scratch.bucket();
    let data = scratch.join("scratch");
    let restore = ["restore", "--repository", &bucket, "--data", data.to_str().unwrap()];
    let printed = succeed(&[&restore[..], &["--before", "user/1", "--prefix", "user/"]].concat());
    assert_eq!(read_jsonl(&printed), [("user/1".to_owned(), "Ada".to_owned())].into());
    assert!(!data.exists());
    let unsure = mainstay(&[&restore[..], &["--before", "user/1", "--dry-run"]].concat());
    assert!(String::from_utf8_lossy(&unsure.stderr).contains("a later change of the key is not found"), "{unsure:?}");
    let unknown = mainstay(&[&restore[..], &["--before", "nothing", "--no-wait"]].concat());
    check_refusal(&unknown, "an unknown key", 5, &["nothing", "has not changed"]);

    // The archive does not show yet that the cluster has been idle. The next record does.
    let early = mainstay(&[&restore[..], &["--to-time", "now", "--no-wait"]].concat());
    check_refusal(&early, "a time after the archive", 1, &["after the end of the archive", "--to-latest"]);
    let future = mainstay(&[&restore[..], &["--to-time", "2100-01-01"]].concat());
    check_refusal(&future, "a future time", 1, &["in the future"]);
    put(&node.client, "user/1", "right");
    let mut command = Command::new(BINARY);
    command.args(restore).args(["--to-time", "now", "--prefix", "user/1"]);
    let mut waiting = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let first_line = BufReader::new(waiting.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    put(&node.client, "user/1", "too late");
    let printed = String::from_utf8(waiting.wait_with_output().unwrap().stdout).unwrap();
    assert!(first_line.contains("waiting up to"), "{first_line}");
    assert_eq!(read_jsonl(&printed), [("user/1".to_owned(), "right".to_owned())].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_in_the_repository_is_found_by_verify_and_by_the_test_restore() {
    let scratch = Scratch::new();
    let config = scratch.join("config.toml");
    std::fs::write(&config, "[archive]\ntest_restore_interval_s = 1\n").unwrap();
    let node = started(&scratch, &["--config", config.to_str().unwrap()]);
    put(&node.client, "key", "value");
    let status = || async { json(&["status", "--endpoints", &node.client], &[0, 3]) };
    let _ = until("a test restore", status, |s| s["test_restore_ok"] == true).await;
    assert!(succeed(&["status", "--endpoints", &node.client]).contains("Last test restore: "));
    // Its result is stored beside the users.
    succeed(&["user", "list", "--endpoints", &node.client]);
    let verify = ["backup", "verify", "--endpoints", &node.client];
    assert!(json(&verify, &[0])["objects_read"].as_u64().unwrap() > 0);
    let manifest = object(&scratch.join("bucket"), "/manifest/");
    let mut bytes = std::fs::read(&manifest).unwrap();
    bytes[9] ^= 1;
    std::fs::write(&manifest, bytes).unwrap();
    let found = json(&verify, &[4]);
    let name = manifest.file_name().unwrap().to_str().unwrap();
    assert!(found["findings"][0]["object"].as_str().unwrap().contains(name), "{found:#}");
    let failed = until("the test restore to fail", status, |s| s["test_restore_ok"] == false).await;
    assert!(failed["attention"].to_string().contains(name), "{failed:#}");
    let scratch = node.data.join("seeds/test-restore");
    let _ = until("the scratch directory to disappear", || async { scratch.exists() }, |exists| !exists).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_warns_if_it_uses_an_older_timeline_or_does_without_an_object() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &[]);
    let early = put(&node.client, "key", "early").to_string();
    put(&node.client, "key", "right");
    let right = json(&["backup", "create", "--endpoints", &node.client], &[0])["commit_time"].clone();
    put(&node.client, "key", "wrong");
    node.stop();
    let bucket = scratch.bucket();
    let data = scratch.join("scratch").display().to_string();
    let mut second = TestNode::new(&scratch, 2, &["--repository", &bucket, "--take-over"]);
    succeed(&["restore", "--repository", &bucket, "--data", second.data.to_str().unwrap(), "--to-lsn", &early]);
    second.start();
    put(&second.client, "other", "1");
    succeed(&["backup", "create", "--endpoints", &second.client]);
    second.stop();
    let check = |target: &[&str], value: &str, says: &str| {
        let out =
            mainstay(&[&["restore", "--repository", &bucket, "--data", &data, "--prefix", "key"], target].concat());
        assert!(out.status.code() == Some(3) && String::from_utf8_lossy(&out.stderr).contains(says), "{out:?}");
        assert_eq!(read_jsonl(&String::from_utf8_lossy(&out.stdout)), [("key".to_owned(), value.to_owned())].into());
    };
    check(&["--to-time", right.as_str().unwrap()], "right", "so this restores --timeline ");
    for manifest in std::fs::read_dir(scratch.join("bucket/manifest")).unwrap() {
        std::fs::write(manifest.unwrap().path(), "damaged").unwrap();
    }
    check(&["--to-time", right.as_str().unwrap()], "right", "the restore does without it");
    std::fs::remove_dir_all(scratch.join("bucket/sst")).unwrap();
    let planned = json(&["restore", "--repository", &bucket, "--data", &data, "--to-latest", "--dry-run"], &[3]);
    assert_eq!(planned["plan"]["base"]["at"]["lsn"], 0, "{planned:#}");
}

/// Before the new timeline has a base backup, a restore starts from one of the old timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_restored_counts_as_archived_before_the_next_base_backup() {
    let scratch = Scratch::new();
    let mut old = started(&scratch, &[]);
    put(&old.client, "key", "old");
    let bases =
        || json(&["backup", "list", "--repository", &scratch.bucket()], &[0])["bases"].as_array().unwrap().len();
    let _ = until("a base backup", async || bases(), |n| *n > 0).await;
    old.stop();
    let restore = |name: &str| {
        let data = scratch.join(name);
        let restored = ["--data", data.to_str().unwrap(), "--to-latest"];
        succeed(&[&["restore", "--repository", &scratch.bucket()], &restored[..]].concat());
        data
    };
    let data = restore("restored");
    // Without this directory, no base backup can be uploaded.
    let manifests = scratch.join("bucket/manifest");
    let kept = scratch.join("kept");
    std::fs::rename(&manifests, &kept).unwrap();
    std::fs::write(&manifests, "").unwrap();
    let mut new = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--take-over"]);
    new.data = data;
    new.start();
    put(&new.client, "key", "new");
    let before = bases();
    let status = async || json(&["status", "--endpoints", &new.client], &[0, 3]);
    let _ = until("a status", status, |s| s["sentences"][1].to_string().contains("nothing acknowledged would be lost"))
        .await;
    assert_eq!(bases(), before);
    // A restore needs the directory, so a stop would fail.
    new.kill();
    std::fs::remove_file(&manifests).unwrap();
    std::fs::rename(&kept, &manifests).unwrap();
    new.data = restore("again");
    new.start();
    assert_eq!(succeed(&["get", "key", "--endpoints", &new.client]).trim(), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_stops_at_a_signal_and_releases_its_pin() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &[]);
    let noise: String = (1..6_000u64).map(|n| format!("{:x}", n.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    put(&node.client, "large", &noise);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.stop();
    let pins = || std::fs::read_dir(scratch.join("bucket/pin")).unwrap().count();
    let before = pins();
    let bucket = scratch.bucket();
    let data = scratch.join("restored");
    let restore = ["restore", "--repository", &bucket, "--data", data.to_str().unwrap(), "--to-latest"];
    for signal in ["-TERM", "-INT"] {
        let slow =
            Command::new(BINARY).args(restore).args(["--max-rate", "3000"]).stderr(Stdio::piped()).spawn().unwrap();
        let _ = until("the download", async || scratch.join("restored.restoring").exists(), |exists| *exists).await;
        assert_eq!(pins(), before + 1);
        assert!(Command::new("kill").args([signal, &slow.id().to_string()]).status().unwrap().success());
        check_refusal(&slow.wait_with_output().unwrap(), signal, 130, &["interrupted", "same command again"]);
        assert_eq!(pins(), before);
        succeed(&restore);
        std::fs::remove_dir_all(&data).unwrap();
    }
}

#[tokio::test]
async fn a_dry_run_predicts_the_whole_restore_and_leaves_nothing_behind() {
    let scratch = Scratch::new();
    let target = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    node.archived("early").await;
    node.archived("late").await;
    for data in [target.path().to_owned(), target.join("new/data")] {
        let data = data.to_str().unwrap();
        let planned = json(&["restore", "--repository", &bucket, "--data", data, "--to-latest", "--dry-run"], &[0]);
        let [download, all] =
            ["estimated_download_seconds", "estimated_seconds"].map(|name| planned[name].as_f64().unwrap());
        assert!(0.0 < download && download <= all, "{planned:#}");
        assert_eq!(std::fs::read_dir(target.path()).unwrap().count(), 0);
    }
    let of_killed_run = target.join("mainstay-dry-run-1");
    std::fs::create_dir_all(of_killed_run.join("tables")).unwrap();
    succeed(&["restore", "--repository", &bucket, "--data", target.path().to_str().unwrap(), "--to-latest"]);
    assert!(!of_killed_run.exists());
}
