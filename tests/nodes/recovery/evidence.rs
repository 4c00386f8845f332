//! What a cluster has proved about its objectives is in the repository, and nothing takes it back.

use mainstay_backup::timers;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Scratch, TestNode, json, mainstay, succeed, until};

fn node(scratch: &Scratch, id: u64, url: &str, rpo: &str) -> TestNode {
    let rpo = format!("recovery.rpo={rpo}");
    TestNode::new(
        scratch,
        id,
        &["--repository", url, "--archive-interval-ms", "50", "--set", &rpo, "--set", "recovery.rto=20m"],
    )
}

fn report(scratch: &Scratch, url: &str, node: &TestNode, period: &[&str]) -> Value {
    let dir = scratch.join("report").display().to_string();
    let args = ["report", &dir, "-o", "json", "--repository", url, "--endpoints", &node.client];
    let out = mainstay(&[&args, period].concat());
    let report: Value = serde_json::from_slice(&out.stdout).unwrap_or_else(|e| panic!("{e}: {out:?}"));
    let code = match report["verdict"].as_str() {
        Some("met") => 0,
        Some("missed") => 4,
        _ => 3,
    };
    assert_eq!(out.status.code(), Some(code), "{report:#}");
    report
}

fn status(node: &TestNode) -> Value {
    json(&["status", "--endpoints", &node.client], &[0, 3])
}

fn put(node: &TestNode, key: &str) -> String {
    json(&["put", key, "1", "--ack", "archived", "--timeout", "60s", "--endpoints", &node.client], &[0])["lsn"]
        .to_string()
}

fn moment(us: &Value) -> String {
    mainstay_status::format::time::utc(us.as_u64().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_and_crashes_leave_a_good_period_met_and_silence_unknown() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let mut node = node(&scratch, 1, &url, "10m");
    for stop in [TestNode::stop, TestNode::kill, TestNode::stop, TestNode::kill] {
        node.start();
        put(&node, "first");
        until("a prediction", async || status(&node), |status| status["rto_met"] == true).await;
        let headline = report(&scratch, &url, &node, &[])["headline"].to_string();
        assert!(headline.contains("The archive shares a disk with the data"), "{headline}");
        put(&node, "last");
        stop(&mut node);
    }
    let first = report(&scratch, &url, &node, &[]);
    assert!(first["verdict"] == "met" && first["rto"]["met_share"] == 1.0, "{:#}", first["rto"]);
    assert!(first["backups"]["data_bytes"].is_u64() && first["audited_us"].is_u64() && first["backups"]["keep"] == "");
    let headline = first["headline"].to_string();
    assert!(
        ["(when the backups began)", "(RTO) were met", "may share a disk", "no second repository"]
            .iter()
            .all(|part| headline.contains(part)),
        "{headline}"
    );
    let command: Vec<_> = first["command"].as_str().unwrap().split(' ').collect();
    let again = report(&scratch, &url, &node, &command[3..7]);
    assert_eq!([&again["rpo"], &again["rto"], &again["steps"]], [&first["rpo"], &first["rto"], &first["steps"]]);
    let silent = report(&scratch, &url, &node, &["--until", "now"]);
    assert!(
        silent["verdict"] == "unknown" && silent["rpo"]["reasons"].to_string().contains("no evidence"),
        "{:#}",
        silent["rpo"]
    );
    let dir = scratch.join("report").display().to_string();
    let out = mainstay(&["report", &dir, "--until", "now", "--repository", &url, "--endpoints", &node.client]);
    let text = String::from_utf8_lossy(&out.stdout);
    assert!(text.contains("it is not known whether") && text.contains("of the requested"), "{text}");
    let page = std::fs::read_to_string(scratch.join("report/report.html")).unwrap();
    assert!(page.contains("<p class=\"warning\">This report covers only"), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_misses_both_objectives_and_a_drill_of_a_copy_does_not_count() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let offline = format!("file://{}", scratch.join("offline").display());
    let mut node = node(&scratch, 1, &url, "10m");
    node.start();
    put(&node, "key");
    succeed(&["backup", "create", "--endpoints", &node.client]);
    succeed(&["backup", "copy", "--repository", &url, "--to", &offline]);
    let work = scratch.join("work").display().to_string();
    let drill = json(
        &["drill", "run", "restore", "--repository", &offline, "--dir", &work, "--endpoints", &node.client],
        &[0, 3],
    );
    assert_eq!([&drill["restore"]["is_recorded"], &drill["restore"]["is_only_listed"]], [true, true]);
    let is_listed = |r: &Value| r["verdict"] == "met" && r["tests"].to_string().contains(r#""is_only_listed":true"#);
    until("a good report", async || report(&scratch, &url, &node, &[]), is_listed).await;

    std::fs::remove_dir_all(scratch.join("bucket/manifest")).unwrap();
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.stop();
    let damaged = report(&scratch, &url, &node, &[]);
    for outcome in [&damaged["rpo"], &damaged["rto"]] {
        assert!(outcome["is_met"] == false && outcome["unknown_share"].as_f64() > Some(0.0), "{outcome:#}");
    }
    assert_eq!(damaged["losses_of_objects"][0]["event"], "repository_damaged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_is_counted_again_when_the_old_cluster_goes_on() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let mut old = node(&scratch, 1, &url, "10m");
    let mut new = node(&scratch, 2, &url, "10m");
    new.args.push("--standby".to_owned());
    new.env.push((timers::VARIABLE.to_owned(), "1".to_owned()));
    old.start();
    put(&old, "kept");
    new.start();
    until(
        "a standby",
        async || mainstay(&["get", "kept", "--stale", "--endpoints", &new.client]),
        |out| out.status.success(),
    )
    .await;
    old.signal(Signal::STOP);
    succeed(&["cluster", "promote", "--accept-loss", "--yes", "--node", &new.client, "--endpoints", &new.client]);
    put(&new, "new");
    let stored = async || report(&scratch, &url, &TestNode::new(&scratch, 9, &[]), &[])["recoveries"][0].clone();
    let before = until("the recovery", stored, |r| r["is_archive_read"] == true).await;
    old.signal(Signal::CONT);
    for key in ["a", "b"] {
        succeed(&["put", key, "1", "--endpoints", &old.client]);
    }
    let counted =
        async || json(&["cluster", "lost-writes", "--endpoints", &new.client], &[0, 3])["recoveries"][0].clone();
    until("the new count", counted, |r| r["lost_writes_at_least"] == 2).await;
    // A report counts by itself, because the successor may have stopped.
    new.stop();
    succeed(&["put", "c", "1", "--endpoints", &old.client]);
    let after = until("the count of the report", stored, |r| r["lost_writes_at_least"] == 3).await;
    assert!(
        after["rto"] == before["rto"] && after["rpo"]["ms"].as_u64() > before["rpo"]["ms"].as_u64(),
        "{before:#} {after:#}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_proves_nothing_about_a_repository_that_it_has_left() {
    let scratch = Scratch::new();
    let old = scratch.bucket();
    let new = format!("file://{}", scratch.join("new").display());
    let mut first = node(&scratch, 1, &old, "10m");
    first.start();
    put(&first, "old");
    let seen = until("a good report", async || report(&scratch, &old, &first, &[]), |r| r["verdict"] == "met").await;
    first.stop();
    let until_then = ["--until", &moment(&seen["to_us"])];
    assert_eq!(report(&scratch, &old, &first, &until_then)["verdict"], "met", "the stop accounts for the idle time");
    let mut second = node(&scratch, 1, &new, "10m");
    second.start();
    put(&second, "new");
    let good = until("a good report", async || report(&scratch, &new, &second, &[]), |r| r["verdict"] == "met").await;
    assert_eq!(report(&scratch, &old, &second, &["--since", &moment(&good["from_us"])])["verdict"], "unknown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_advises_only_on_what_the_cluster_had() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &url, "--zone", "a", crate::support::OPEN]);
    node.start();
    let restore = async || {
        let dir = scratch.join(&format!("restored-{}", put(&node, "key"))).display().to_string();
        String::from_utf8(mainstay(&["restore", "--repository", &url, "--data", &dir, "--to-latest"]).stdout).unwrap()
    };
    let said = restore().await;
    assert!(
        said.contains("--take-over") && !["zones", "linked", "users"].iter().any(|word| said.contains(word)),
        "{said}"
    );
    succeed(&["cluster", "prefer-zones", "a", "--endpoints", &node.client]);
    succeed(&["user", "create", "shop", "--role", "read-write", "--endpoints", &node.client]);
    until("the advice", restore, |said| {
        said.contains("zones again once they have a voter: a") && said.contains("user confirm")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_headline_mentions_a_recovery_and_an_open_split() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let mut old = node(&scratch, 1, &url, "10m");
    let mut new = TestNode::new(&scratch, 2, &["--repository", &url, "--take-over"]);
    old.start();
    put(&old, "first");
    old.signal(Signal::STOP);
    succeed(&["restore", "--repository", &url, "--to-latest", "--data", new.data.to_str().unwrap()]);
    new.start();
    put(&new, "second");
    let headline = async || report(&scratch, &url, &new, &["--until", "now"])["headline"].to_string();
    assert!(!until("the recovery", headline, |text| text.contains("1 recovery")).await.contains("split"));
    old.signal(Signal::CONT);
    old.attention(&["another cluster"]).await;
    succeed(&["put", "third", "1", "--endpoints", &old.client]);
    until("the split", headline, |text| text.contains("A split brain is still open")).await;
}
