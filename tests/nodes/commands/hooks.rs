//! `events.hook` gets the chosen events, is retried, never holds up the node, and keeps its secrets.

use std::sync::{Arc, Mutex};

use axum::http::{StatusCode, Uri};
use serde_json::Value;

use crate::support::{Cluster, Scratch, TestNode, check_refusal, mainstay, succeed, system, until};

/// Asserts that neither the log, nor the events, nor a bundle contain the word `secret`.
fn keeps_secret(scratch: &Scratch, node: &TestNode) {
    let bundle = scratch.join("bundle.json");
    mainstay(&["debug", "bundle", bundle.to_str().unwrap(), "--endpoints", &node.client]);
    let bundle = std::fs::read_to_string(bundle).unwrap();
    assert!(bundle.contains(r#""events.hook": "(hidden)""#), "{bundle}");
    for text in [bundle, node.log()] {
        assert!(!text.contains("secret"), "{text}");
    }
}

/// Waits until the file has the address of the primary. Returns its ID.
async fn until_primary_in(file: &std::path::Path, cluster: &Cluster) -> u64 {
    let read = || async {
        let primary = cluster.primary().await.node_id;
        let addr = &cluster.nodes.iter().find(|n| n.id == primary).unwrap().client;
        (primary, std::fs::read_to_string(file).unwrap_or_default(), format!("{addr}\n"))
    };
    until("the address of the primary", read, |(_, found, addr)| found == addr).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_learns_of_a_new_primary() {
    let scratch = Scratch::new();
    let dns = scratch.join("dns");
    let all = scratch.join("all");
    let hook = format!(
        "events.hook=echo secret; echo secret >&2; cat >> {}; \
         if [ $MAINSTAY_HOOK_ROLE = primary ]; then echo $MAINSTAY_HOOK_PRIMARY_ADDR > {}; fi",
        all.display(),
        dns.display()
    );
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--set", &hook, "--set", "events.hook_on=role_changed"]);
    cluster.start();
    cluster.whole().await;
    // The command of a killed node would run on, and could overwrite the address of the next primary.
    let old = until_primary_in(&dns, &cluster).await;
    cluster.node(old).kill();
    until_primary_in(&dns, &cluster).await;
    for line in std::fs::read_to_string(all).unwrap().lines() {
        assert_eq!(serde_json::from_str::<Value>(line).unwrap()["event"], "role_changed", "{line}");
    }
    keeps_secret(&scratch, cluster.nodes.iter().find(|n| n.id != old).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_is_retried_until_its_answer_is_final() {
    let received = Arc::new(Mutex::new(Vec::<(String, Value)>::new()));
    let calls = Arc::clone(&received);
    let answer = move |uri: Uri, body: String| async move {
        let mut calls = calls.lock().unwrap();
        calls.push((uri.to_string(), serde_json::from_str(&body).unwrap()));
        [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK].get(calls.len() - 1).copied().unwrap_or(StatusCode::FORBIDDEN)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hook = format!("events.hook=http://bot:secret@{}/secret?key=secret", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
    let scratch = Scratch::new();
    let mut node =
        TestNode::new(&scratch, 1, &["--set", &hook, "--set", "events.hook_on=started,role_changed,hook_failed"]);
    check_refusal(&node.command().output().unwrap(), "its own failures", 2, &["hook_failed"]);
    node.args[3] = "events.hook_on=started,role_changed".to_owned();
    node.env = [("NO_PROXY", "*"), ("MAINSTAY_LOG", "debug")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    node.start();
    let events = || async { succeed(&["events", "--endpoints", &node.client]) };
    until("the failure", events, |text| text.contains("hook_failed") && text.contains("status 403")).await;
    let calls = received.lock().unwrap().clone();
    assert_eq!(calls[0].0, "/secret?key=secret");
    let attempts = calls.chunk_by(|(_, a), (_, b)| (&a["event"], &a["time"]) == (&b["event"], &b["time"]));
    assert_eq!(attempts.map(<[_]>::len).take(2).collect::<Vec<_>>(), [2, 1], "{calls:?}");
    assert!(calls[0].1["text"].as_str().unwrap().starts_with("node 1: "), "{calls:?}");
    keeps_secret(&scratch, &node);

    for bad in ["ftp://secret", "https://secret:port/"] {
        let out = mainstay(&["config", "print", "--set", &format!("events.hook={bad}")]);
        check_refusal(&out, bad, 2, &["events.hook", "URL"]);
        assert!(!String::from_utf8_lossy(&out.stderr).contains("secret"), "{out:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_hangs_holds_up_nothing_and_ends_with_the_node() {
    let scratch = Scratch::new();
    let file = scratch.join("pid");
    let hook = format!("events.hook=sleep 600 & echo $! > {}; wait", file.display());
    let mut node = TestNode::new(&scratch, 1, &["--set", &hook]);
    node.start();
    let read = || async { std::fs::read_to_string(&file).unwrap_or_default() };
    let pid = until("the hook", read, |pid| pid.ends_with('\n')).await;
    succeed(&["put", "k", "v", "--endpoints", &node.client]);
    node.stop();
    until("the end of the hook's child", async || system::has_ended(pid.trim().parse().unwrap()), |ended| *ended).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_is_neither_in_the_arguments_nor_in_the_environment_of_its_processes() {
    let scratch = Scratch::new();
    let seen = scratch.join("seen").display().to_string();
    let mut node = TestNode::new(&scratch, 1, &[]);
    let hook = format!(
        "TOKEN=secret true; {{ tr \"\\0\" \" \" < /proc/$$/cmdline; env; }} > {seen}.new; mv {seen}.new {seen}"
    );
    let file = scratch.join("mainstay.toml");
    std::fs::write(&file, format!("events.hook = '{hook}'")).unwrap();
    node.args.push(format!("--config={}", file.display()));
    node.start();
    let text = until("the hook", async || std::fs::read_to_string(&seen), Result::is_ok).await.unwrap();
    assert!(
        text.starts_with("/bin/sh -c") && text.contains("MAINSTAY_HOOK_EVENT=") && !text.contains("TOKEN=secret"),
        "{text}"
    );
}
