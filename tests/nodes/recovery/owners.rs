//! A repository changes its owner, and nothing that was archived or configured is lost silently.

use mainstay_backup::timers;
use mainstay_bucket::{Answer, Bucket};

use crate::support::{Scratch, TestNode, json, succeed, until};

fn restore(node: &TestNode, repository: &str, target: &[&str]) -> String {
    succeed(&[&["restore", "--repository", repository, "--data", node.data.to_str().unwrap()], target].concat())
}

fn with_short_timers(mut node: TestNode) -> TestNode {
    node.env.push((timers::VARIABLE.to_owned(), "1".to_owned()));
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_between_a_restore_and_its_fence_are_reported_with_the_command_that_gets_them() {
    let scratch = Scratch::new();
    // Only the limit on this interval keeps the restored node waiting.
    let args = ["--repository", &scratch.bucket(), "--archive-interval-ms", "3600000"];
    let [mut old, mut new] = [1, 2].map(|id| with_short_timers(TestNode::new(&scratch, id, &args)));
    old.start();
    old.archived("early").await;
    restore(&new, &scratch.bucket(), &["--to-latest"]);
    old.archived("late").await;
    old.stop();
    new.args.push("--take-over".to_owned());
    new.start();
    let said = new.attention(&["left behind"]).await["attention"].to_string();
    let command = said.split('`').find(|part| part.starts_with("mainstay restore")).unwrap();
    let words: Vec<_> = command.split(' ').skip(1).map(|word| word.trim_matches('\'')).collect();
    assert!(succeed(&words).contains("late"));
    let record =
        async || json(&["cluster", "lost-writes", "--endpoints", &new.client], &[0, 3])["recoveries"][0].clone();
    until("the record", record, |r| r["text"].to_string().contains(command) && r["lost_writes_at_least"].is_u64())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_and_a_promotion_name_the_newest_settings() {
    let scratch = Scratch::new();
    let elsewhere = Scratch::new();
    let bucket = scratch.bucket();
    let copy = elsewhere.bucket();
    let mut old = TestNode::new(&scratch, 1, &["--repository", &bucket, "--set", "backup.keep=7d"]);
    old.start();
    old.archived("first").await;
    let good = json(&["put", "good", "1", "--endpoints", &old.client], &[0])["lsn"].to_string();
    old.stop();
    old.args.truncate(2);
    old.args.extend(["--set", "backup.keep=366d", "--set", "recovery.rpo=9s", "--copy-to", &copy].map(str::to_owned));
    old.start();
    old.archived("bad").await;
    let status = async || json(&["status", "--endpoints", &old.client], &[0, 3]);
    until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
    old.stop();

    let is_complete = |said: &str| ["keep=366d", "rpo=9s", &copy].iter().all(|part| said.contains(part));
    let said = restore(&TestNode::new(&scratch, 2, &[]), &bucket, &["--to-lsn", &good]);
    assert!(is_complete(&said) && !said.contains("keep=7d"), "{said}");
    let said = restore(&TestNode::new(&scratch, 3, &[]), &copy, &["--to-lsn", &good]);
    assert!(said.contains("settings of the restored moment"), "{said}");
    let mut standby = TestNode::new(&scratch, 4, &["--repository", &bucket, "--standby"]);
    standby.start();
    let said = succeed(&[
        "cluster",
        "promote",
        "--accept-loss",
        "--yes",
        "--node",
        &standby.client,
        "--endpoints",
        &standby.client,
    ]);
    assert!(is_complete(&said), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_no_old_epoch_before_it_archives() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url(), "--archive-interval-ms", "50"]);
    for _ in 0..6 {
        // Only the audit, which runs beside the archiver, may need them.
        let mut old = bucket.names("fence/");
        old.truncate(old.len().saturating_sub(2));
        bucket
            .answer(move |r| old.contains(&r.object()).then(|| Answer::refusal(403, "AccessDenied", "Access Denied")));
        node.start();
        node.archived("k").await;
        // A stop plans a restore, which needs them.
        bucket.answer(|_| None);
        node.stop();
    }
    assert!(bucket.names("fence/").len() >= 6);
}
