//! A recovery says what it has cost, and a report says whether the objectives were met.

use mainstay_backup::timers;
use mainstay_bucket::{Answer, Bucket};
use mainstay_client::Client;
use serde_json::Value;

use crate::support::{Cluster, Scratch, TestNode, json, mainstay, succeed, until};

const OBJECTIVES: [&str; 6] = ["--archive-interval-ms", "50", "--set", "recovery.rpo=10m", "--set", "recovery.rto=20m"];

/// Waits until the only recovery of a cluster satisfies `good`.
async fn recovery(endpoints: &str, good: impl Fn(&Value) -> bool) -> Value {
    let ask = async || json(&["cluster", "lost-writes", "--endpoints", endpoints], &[0, 3])["recoveries"].clone();
    until("the record of the recovery", ask, |all| all.as_array().unwrap().len() == 1 && good(&all[0])).await[0].clone()
}

fn is_complete(recovery: &Value) -> bool {
    recovery["first_write_us"].is_u64() && recovery["is_archive_read"] == true
}

/// Writes a report of the last hour. Returns its exit code, its JSON and its page.
fn report(scratch: &Scratch, source: &[&str]) -> (i32, Value, String) {
    let dir = scratch.join("report");
    let out = mainstay(&[&["report", dir.to_str().unwrap(), "--since", "1h"], source].concat());
    let read = |name| std::fs::read_to_string(dir.join(name)).unwrap_or_else(|e| panic!("{e}: {out:?}"));
    (out.status.code().unwrap(), serde_json::from_str(&read("report.json")).unwrap(), read("report.html"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_counts_what_the_archive_shows_and_its_record_outlives_the_cluster() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut old = TestNode::new(&scratch, 1, &[&["--repository", &bucket][..], &OBJECTIVES].concat());
    old.start();
    old.archived("first").await;
    let kept = json(&["put", "kept", "1", "--ttl", "1s", "--endpoints", &old.client], &[0])["lsn"].to_string();
    // The key expires. That delete must not count as a lost write of a client.
    let client = Client::connect([&old.client]).unwrap();
    client.watch(kept.parse::<u64>().unwrap() + 1, "kept", 0).await.unwrap().next().await.unwrap();
    for key in ["a", "b", "c"] {
        succeed(&["put", key, "1", "--ack", "archived", "--timeout", "60s", "--endpoints", &old.client]);
    }
    old.kill();

    let mut new = TestNode::new(&scratch, 2, &["--repository", &bucket, "--take-over"]);
    let data = new.data.display().to_string();
    succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-lsn", &kept, "--failed-at", "30 minutes ago"]);
    new.start();
    let open = recovery(&new.client, |r| r["is_archive_read"] == true).await;
    assert!(open["rto"]["ms"].is_u64() && open["first_write_us"].is_null(), "{open:#}");
    new.archived("new").await;
    let found = recovery(&new.client, is_complete).await;
    assert_eq!((found["kept_lsn"].to_string(), &found["lost_writes_at_least"]), (kept, &3.into()), "{found:#}");
    // The old cluster has outlived the given time, so that says nothing about the loss. It stands for a minute, so the RTO is a bound.
    let verdicts =
        ["rpo", "rto"].map(|name| (found[name]["is_upper_bound"].as_bool(), found[name]["is_met"].as_bool()));
    assert_eq!(verdicts, [(Some(true), Some(true)), (Some(true), Some(false))], "{found:#}");
    let incident = succeed(&["incident", "report", "--since", "1h", "--endpoints", &new.client]);
    for part in [
        "Clients could not write for at most 3",
        "At least 3 writes of clients are lost",
        "## Recovery: restored",
        "writes  ?",
    ] {
        assert!(incident.contains(part), "{part}: {incident}");
    }
    let events = async || succeed(&["events", "--endpoints", &new.client]);
    until("an event", events, |said| said.contains("recovered") && said.contains("20 min is NOT met")).await;

    let alone = ["--repository", &bucket, "--endpoints", &old.client];
    until("the record in the repository", async || report(&scratch, &alone).1, |r| is_complete(&r["recoveries"][0]))
        .await;
    new.kill();
    let (code, report, page) = report(&scratch, &alone);
    assert_eq!((code, &report["verdict"], &report["recoveries"][0]), (4, &"missed".into(), &found));
    assert!(page.contains("at least 3") && ["<script", "src=", "href="].iter().all(|remote| !page.contains(remote)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_a_standby_is_unknown_until_the_old_node_returns() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let url = bucket.url();
    let other_port = bucket.another_port();
    let mut old = TestNode::new(&scratch, 1, &[&["--repository", &url][..], &OBJECTIVES].concat());
    old.start();
    old.archived("kept").await;
    let mut standby = TestNode::new(&scratch, 2, &["--repository", &other_port.url(), "--standby"]);
    standby.start();
    bucket.answer(|_| Some(Answer::refusal(503, "ServiceUnavailable", "down")));
    for key in ["a", "b"] {
        succeed(&["put", key, "1", "--endpoints", &old.client]);
    }
    old.kill();
    bucket.answer(|_| None);
    let at = standby.client.clone();
    succeed(&["cluster", "promote", "--accept-loss", "--yes", "--failed-at", "now", "--node", &at, "--endpoints", &at]);
    // A script may repeat the command while the node restarts.
    let again = async || mainstay(&["cluster", "promote", "--accept-loss", "--yes", "--node", &at, "--endpoints", &at]);
    until("a refusal", again, |out| String::from_utf8_lossy(&out.stderr).contains("there is a primary")).await;
    standby.archived("new").await;
    let found = recovery(&at, is_complete).await;
    assert!(found["text"].as_str().unwrap().contains("Lost writes: unknown"), "{found:#}");
    assert_eq!((&found["method"], &found["rpo"]["is_upper_bound"]), (&"standby".into(), &false.into()));
    assert_eq!((&found["rpo"]["is_met"], &found["rto"]["objective_ms"]), (&true.into(), &1_200_000.into()));

    let timeline = found["timeline"].as_str().unwrap();
    old.args.extend(["--join", &standby.peer, "--replace-data", timeline].map(str::to_owned));
    old.spawn();
    recovery(&at, |r| r["lost_writes_at_least"] == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_with_a_loss_leaves_a_record_without_a_repository() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "async", &[]);
    cluster.start();
    let old = cluster.settled().await.node_id;
    let others: Vec<_> = (1..=3).filter(|id| *id != old).collect();
    others.iter().for_each(|id| cluster.node(*id).kill());
    succeed(&["put", "lost", "1", "--endpoints", &cluster.node(old).client]);
    cluster.node(old).kill();
    others.iter().for_each(|id| cluster.node(*id).start());
    let endpoints = cluster.endpoint_list();
    let promote = async || mainstay(&["cluster", "promote", "--accept-loss", "--yes", "--endpoints", &endpoints]);
    until("the promotion", promote, |out| out.status.success()).await;
    cluster.client().put("new", "1").await.unwrap();
    let found = recovery(&endpoints, is_complete).await;
    assert!(found["method"] == "promotion" && found["lost_writes_at_least"].is_null(), "{found:#}");
    cluster.node(old).start();
    recovery(&endpoints, |r| r["lost_writes_at_least"] == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_repository_alone_knows_the_lag_the_failover_and_the_drill() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[&["--repository", &bucket][..], &OBJECTIVES].concat());
    cluster.nodes.iter_mut().for_each(|node| node.env.push((timers::VARIABLE.to_owned(), "1".to_owned())));
    cluster.start();
    cluster.whole().await;
    let endpoints = cluster.endpoint_list();
    cluster.node(1).archived("k").await;
    let switch = async || mainstay(&["cluster", "switchover", "--endpoints", &endpoints]);
    until("a switchover", switch, |out| out.status.success()).await;
    // A restore warns while the repository has the new epoch, but none of its records.
    let put = async || mainstay(&["put", "k", "2", "--ack", "archived", "--endpoints", &endpoints]);
    until("an archived write of the new primary", put, |out| out.status.success()).await;
    // Everything that clients wrote is archived, so no age is too high.
    let work = scratch.join("work").display().to_string();
    let drill = ["drill", "run", "restore", "--repository", &bucket, "--dir", &work, "--rpo-seconds", "0"];
    let drilled = json(&[&drill[..], &["--endpoints", &endpoints]].concat(), &[0])["restore"].clone();
    assert!(drilled["rpo_basis"] == "cluster" && drilled["age_s"].as_f64() > Some(0.0), "{drilled:#}");

    let nobody = TestNode::new(&scratch, 9, &[]).client.clone();
    let alone = ["--repository", &bucket, "--endpoints", &nobody];
    let is_known = |(_, r, _): &(i32, Value, String)| {
        let has_failover = r["failovers"].to_string().contains("took_over");
        has_failover
            && r["tests"][0]["event"] == "drill_finished"
            && r["rpo"]["met_share"] == 1.0
            && r["rto"]["met_share"] == 1.0
    };
    let (code, report, _) = until("the history in the repository", async || report(&scratch, &alone), is_known).await;
    assert_eq!((code, &report["verdict"], &report["nodes"]), (0, &"met".into(), &Value::Array(vec![])));
    assert!(report["begins_with_backups"] == true && report["rpo"]["objective_ms"] == 600_000);
}

#[test]
fn a_drill_in_a_store_touches_only_its_prefix_and_says_what_it_leaves() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let url = bucket.url();
    let work = scratch.join("work").display().to_string();
    let small =
        ["--nodes", "1", "--mode", "async", "--records", "100", "--duration", "2s", "--writes-per-second", "20"];
    let drill = [&["drill", "run", "fat-finger", "--scratch-repository", &url, "--dir", &work][..], &small].concat();
    let report = json(&drill, &[0, 3]);
    let run = &report["runs"][0];
    assert!(
        report["store"]["latency_ms"].as_f64() > Some(0.0) && report["store"]["left_behind"].is_null(),
        "{report:#}"
    );
    assert!(run["dataset"]["archive_objects"].as_u64() > Some(0) && run["later_writes"].is_u64(), "{run:#}");
    let steps = run["steps"].as_array().unwrap();
    let total: f64 = steps.iter().map(|step| step["seconds"].as_f64().unwrap()).sum();
    assert!(steps[0]["name"] == "wait for the archive" && (total - run["recovery_s"].as_f64().unwrap()).abs() < 1e-6);
    assert_eq!(bucket.names(""), [""; 0]);
    for request in bucket.requests().iter().filter(|request| request.parameter("delete").is_none()) {
        let place = request.parameter("prefix").unwrap_or_else(|| request.object());
        assert!(place.starts_with("mainstay-drill-"), "{place}");
    }

    let is_delete =
        |request: &mainstay_bucket::Request| request.method == "DELETE" || request.parameter("delete").is_some();
    bucket.answer(move |request| is_delete(request).then(|| Answer::refusal(403, "AccessDenied", "no")));
    let left = json(&drill, &[3])["store"]["left_behind"].to_string();
    assert!(left.contains(&format!("{} objects under s3://", bucket.names("").len())), "{left}");
}
