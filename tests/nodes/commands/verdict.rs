//! The nodes collect the facts that `status` judges. `server/status/src/judge/tests.rs` tests the rules.

use mainstay_bucket::{Answer, Bucket};
use serde_json::Value;

use crate::backups::repository::with_credentials;
use crate::support::{Cluster, Scratch, TestNode, check_refusal, json, succeed, until};

fn has(status: &Value, kind: &str) -> bool {
    status["findings"].as_array().unwrap().iter().any(|finding| finding["kind"] == kind)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_survives_too_few_failures_needs_attention() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let lead = cluster.settled().await.node_id;
    let at = cluster.node(lead).client.clone();
    let status = async || json(&["status", "--endpoints", &at], &[0, 3]);
    until("all to be well", status, |s| s["verdict"] == "ok").await;
    cluster.node(lead % 3 + 1).kill();
    let seen = until("the warning", status, |s| has(s, "survives_too_few")).await;
    assert_eq!(seen["survives_node_failures"], 0);
    cluster.node(lead % 3 + 1).start();
    until("all to be well again", status, |s| s["verdict"] == "ok" && s["survives_node_failures"] == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_status_says_about_a_repository_is_about_that_repository() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    let plain = node.args.clone();
    node.args.extend(["--set", "archive.test_restore_interval_s=1"].map(str::to_owned));
    node.start();
    node.archived("key").await;
    let seen = until("a test restore", || node.attention(&[]), |s| s["test_restore_ok"] == true).await;
    assert!(has(&seen, "same_disk") && !seen["sentences"][1].to_string().contains("disk died"), "{seen:#}");
    node.stop();
    node.args.clone_from(&plain);
    node.start();
    until("the same result after a restart", || node.attention(&[]), |s| s["test_restore_ok"] == true).await;

    node.stop();
    let bucket = Bucket::start();
    with_credentials(&mut node, "");
    node.args = plain.into_iter().map(|arg| if arg == scratch.bucket() { bucket.url() } else { arg }).collect();
    node.start();
    node.archived("key").await;
    let seen = node.attention(&[]).await;
    assert!(seen["test_restore_ok"].is_null() && !has(&seen, "same_disk"), "{seen:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_answers_reads_once_it_has_caught_up_and_notices_that_the_archive_ends() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let args = ["--repository", &bucket.url(), "--archive-interval-ms", "50"];
    let mut primary = TestNode::new(&scratch, 1, &args);
    with_credentials(&mut primary, "");
    primary.start();
    primary.archived("first").await;
    succeed(&["backup", "create", "--endpoints", &primary.client]);
    primary.archived("later").await;
    primary.kill();

    bucket.answer(|request| {
        // The plan for a new standby reads only the header of the last object.
        let is_log =
            !request.is_listing() && request.object().contains("wal/") && !request.headers.contains_key("range");
        is_log.then(|| Answer::refusal(403, "AccessDenied", "not now"))
    });
    let mut standby = TestNode::new(&scratch, 2, &[&args[..], &["--standby"]].concat());
    with_credentials(&mut standby, "");
    standby.env.push(("MAINSTAY_SHORT_TIMERS".to_owned(), "1".to_owned()));
    for _ in 0..2 {
        standby.start();
        standby.attention(&["standby 2", "not now"]).await;
        let read = standby.run(&["get", "later", "--stale", "--timeout", "1s"]);
        check_refusal(&read, "a read from a new standby", 8, &["has not caught up"]);
        standby.kill();
    }
    bucket.answer(|_| None);
    standby.start();
    let get = async |node: &TestNode| {
        until("the key", async || node.run(&["get", "later", "--stale"]), |out| out.stdout == b"1").await
    };
    get(&standby).await;
    standby.attention(&["nothing has been archived"]).await;

    standby.kill();
    bucket.answer(|request| request.is_listing().then(|| Answer::refusal(403, "AccessDenied", "not now")));
    standby.start();
    get(&standby).await;
}
