//! A standby follows the archive of a cluster without a link to its nodes, and can take over.

use std::path::{Path, PathBuf};

use crate::support::{
    Scratch, TestNode, assert_same, check_refusal, json, mainstay, read_jsonl, refused, replaced, sample, succeed,
    system, until, write_jsonl,
};

/// Returns the log objects in a repository, oldest first.
fn log_objects(bucket: &Path) -> Vec<PathBuf> {
    let children = |dir: &PathBuf| std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect::<Vec<_>>();
    let epochs: Vec<_> = children(&bucket.join("wal")).iter().flat_map(children).collect();
    let mut all: Vec<_> = epochs.iter().flat_map(children).collect();
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_follows_the_archive_and_continues_after_its_promotion() {
    let scratch = Scratch::new();
    let file = scratch.join("records");
    let records = sample(300);
    write_jsonl(&file, &records);
    let bucket = scratch.bucket();
    let args = ["--repository", &bucket, "--archive-interval-ms", "50"];
    let mut primary = TestNode::new(&scratch, 1, &args);
    primary.start();
    succeed(&["put", "first", "1", "--ack", "archived", "--endpoints", &primary.client]);
    succeed(&["backup", "create", "--endpoints", &primary.client]);

    let mut standby = TestNode::new(&scratch, 2, &[&args[..], &["--standby"]].concat());
    standby.start();
    let at = standby.client.clone();
    succeed(&["import", &file.display().to_string(), "--endpoints", &primary.client]);
    succeed(&["put", "last", "2", "--ack", "archived", "--endpoints", &primary.client]);
    let get = |key: &str| mainstay(&["get", key, "--stale", "--endpoints", &at]).stdout;
    until("the last write", async || get("last"), |value| value == b"2").await;
    assert_eq!(get("first"), b"1");
    let status = until(
        "the standby to be up to date",
        async || json(&["status", "--endpoints", &at], &[0, 3]),
        |s| s["sentences"][1].as_str().unwrap().contains("had everything that was archived"),
    )
    .await;
    assert_eq!(status["nodes"][0]["role"], "standby", "{status}");
    let write = mainstay(&["put", "x", "1", "--endpoints", &at, "--timeout", "1s"]);
    assert_eq!(write.status.code(), Some(8), "{write:?}");

    // It continues after a restart, and never becomes an ordinary node by accident.
    standby.kill();
    let with = standby.args.clone();
    standby.args.retain(|a| a != "--standby");
    refused(&standby, "a standby without --standby", &["contains a standby"]);
    standby.args = with;
    succeed(&["put", "later", "3", "--ack", "archived", "--endpoints", &primary.client]);
    let later = log_objects(&scratch.path().join("bucket")).pop().unwrap();
    succeed(&["put", "latest", "3", "--ack", "archived", "--endpoints", &primary.client]);
    primary.kill();

    // A standby that cannot have all archived writes is not promoted.
    let hidden = scratch.join("hidden");
    std::fs::rename(&later, &hidden).unwrap();
    standby.start();
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--node", &at, "--endpoints", &at];
    check_refusal(
        &mainstay(&promote),
        "a standby before a gap",
        1,
        &["the archive lacks", "mainstay restore --to-latest"],
    );
    std::fs::rename(&hidden, &later).unwrap();

    // The promotion includes everything that was archived.
    succeed(&promote);
    let put = async || mainstay(&["put", "new", "4", "--ack", "archived", "--endpoints", &at]);
    until("the first write", put, |out| out.status.success()).await;
    let mut expected = records;
    let others = [("first", "1"), ("last", "2"), ("later", "3"), ("latest", "3"), ("new", "4")];
    expected.extend(others.map(|(k, v)| (k.to_owned(), v.to_owned())));
    assert_same(&expected, &read_jsonl(&succeed(&["export", "--endpoints", &at])));
    // The new timeline gets its own base backup at once.
    let bases = async || json(&["backup", "list", "--repository", &bucket], &[0])["bases"].as_array().unwrap().clone();
    until("a base backup", bases, |all| all.iter().any(|b| b["timeline"] != all[0]["timeline"])).await;
    // With the same flags, it is an ordinary node from now on.
    standby.kill();
    standby.start();
    assert_same(&expected, &read_jsonl(&succeed(&["export", "--endpoints", &at])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_releases_the_log_that_it_has_applied() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let args = ["--repository", &bucket, "--archive-interval-ms", "50", "--set", "storage.memtable_bytes=1MiB"];
    let mut primary = TestNode::new(&scratch, 1, &args);
    primary.start();
    succeed(&["backup", "create", "--endpoints", &primary.client]);
    let mut standby = TestNode::new(&scratch, 2, &[&args[..], &["--standby"]].concat());
    standby.start();
    let client = mainstay_client::Client::connect([primary.client.clone()]).unwrap();
    let oldest = async || client.status(&standby.client).await.ok()?.storage.map(|s| s.oldest_log_lsn);
    let first = until("the data of the standby", &oldest, Option::is_some).await;
    // More than one segment.
    for _ in 0..32 {
        client.put("k", vec![7; 1 << 20]).await.unwrap();
    }
    until("the release of a segment", &oldest, |oldest| *oldest > first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or user namespaces on Linux"]
async fn a_standby_without_proc_is_promoted_and_tests_its_backups() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut primary = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    primary.start();
    primary.archived("old").await;
    primary.kill();
    let args = ["--repository", &bucket, "--standby", "--set", "archive.test_restore_interval_s=1"];
    let mut standby = TestNode::new(&scratch, 2, &args);
    standby.under = system::with_tmpfs(Path::new("/proc"), "4k");
    standby.start();
    standby.promote("--accept-loss");
    standby.archived("new").await;
    assert_eq!(standby.run(&["get", "old"]).stdout, b"1");
    until("a test restore", async || standby.log(), |log| log.contains("test_restore_succeeded")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_names_the_command_with_which_it_follows_the_successor_and_keeps_its_old_data() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut old = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    old.start();
    old.archived("kept").await;
    succeed(&["backup", "restore-point", "good", "--endpoints", &old.client]);
    let mut standby = TestNode::new(&scratch, 2, &["--repository", &bucket, "--standby"]);
    standby.start();
    old.archived("mistake").await;
    let has = |node: &TestNode, key: &str| node.run(&["get", key, "--stale"]).status.code();
    until("the mistake", async || has(&standby, "mistake"), |code| *code == Some(0)).await;
    let at = standby.client.clone();
    let follow = ["cluster", "follow-successor", "--node", &at];
    assert!(succeed(&follow).contains("already follows") && replaced(&standby.data).is_empty());
    let member = mainstay(&["cluster", "follow-successor", "--node", &old.client]);
    check_refusal(&member, "a member", 1, &["not a standby"]);
    old.kill();

    let mut new = TestNode::new(&scratch, 3, &["--repository", &bucket]);
    let data = new.data.display().to_string();
    succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-restore-point", "good", "--take-over"]);
    new.start();
    new.archived("new").await;
    standby.attention(&[&format!("`mainstay {}`", follow.join(" "))]).await;

    // A standby that could not start again keeps what it has.
    let place = scratch.join("bucket");
    let hidden = scratch.join("hidden");
    new.kill();
    std::fs::rename(&place, &hidden).unwrap();
    check_refusal(&mainstay(&follow), "no repository", 1, &["keeps its data"]);
    std::fs::rename(&hidden, &place).unwrap();
    new.start();

    assert!(succeed(&follow).contains("follows timeline"));
    new.archived("newer").await;
    until("the new timeline", async || has(&standby, "newer"), |code| *code == Some(0)).await;
    assert_eq!(["kept", "new", "mistake"].map(|key| has(&standby, key)), [Some(0), Some(0), Some(5)]);
    standby.kill();
    standby.start();
    until("a healthy standby", async || standby.run(&["status"]), |out| out.status.success()).await;

    let mut aside = TestNode::new(&scratch, 4, &["--repository", &bucket, "--standby", "--moved"]);
    [aside.data] = replaced(&standby.data).try_into().unwrap();
    aside.start();
    until("the old data", async || has(&aside, "mistake"), |code| *code == Some(0)).await;
}
