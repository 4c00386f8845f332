//! Checks that `mainstay doctor` finds what is wrong, and that it leaves nothing behind.

use std::net::TcpListener;

use crate::support::{Scratch, TestNode, free_port, json, mainstay, succeed};
use serde_json::Value;

/// Returns the findings by the name of their check. The disk and the limits of the test machine may be bad.
fn doctor(args: &[&str]) -> impl Fn(&str) -> Value + use<> {
    let report = json(&[&["doctor"], args].concat(), &[0, 3, 4]);
    move |check| {
        let findings = report["findings"].as_array().unwrap();
        findings.iter().find(|f| f["check"] == check).unwrap_or_else(|| panic!("no {check}: {report:#}")).clone()
    }
}

#[test]
fn a_good_machine_passes_and_stays_unchanged() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let client = format!("127.0.0.1:{}", free_port());
    let peer = format!("127.0.0.1:{}", free_port());
    let bucket = scratch.bucket();
    let args = ["--data", data.to_str().unwrap(), "--listen", &client, "--peer-listen", &peer, "--repository", &bucket];
    let found = doctor(&args);
    for check in ["listen.client", "listen.peer", "repository"] {
        assert_eq!(found(check)["result"], "ok", "{}", found(check));
    }
    assert!(found("sync latency")["found"].as_str().unwrap().contains("syncs took"));
    assert!(!data.exists());
    let left: Vec<_> = std::fs::read_dir(scratch.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn each_problem_comes_with_its_fix() {
    let scratch = Scratch::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = taken.local_addr().unwrap().to_string();
    std::fs::create_dir(scratch.join("data")).unwrap();
    std::fs::write(scratch.join("data/precious"), "x").unwrap();
    let data = scratch.join("data");
    let peer = format!("127.0.0.1:{}", free_port());
    let mut args = vec!["--data", data.to_str().unwrap(), "--listen", &client, "--peer-listen", &peer];
    args.extend(["--join", "127.0.0.1:1", "--repository", "s3://bucket?endpoint=http://127.0.0.1:1&region=r"]);
    args.extend(["--timeout", "2s"]);
    let found = doctor(&args);
    for (check, result, says) in [
        ("listen.client", "problem", "in use"),
        ("data directory", "problem", "precious"),
        ("other node", "warning", "127.0.0.1:1"),
        ("repository", "problem", ""),
    ] {
        let finding = found(check);
        assert_eq!(finding["result"], result, "{finding}");
        assert!(finding["found"].as_str().unwrap().contains(says) && finding["fix"].is_string(), "{finding}");
    }
    let out = mainstay(&[&["doctor"][..], &args].concat());
    assert_eq!(out.status.code(), Some(4));
}

#[test]
fn a_certificate_is_checked_as_by_a_node() {
    let scratch = Scratch::new();
    let certs = scratch.join("certs");
    let data = scratch.join("data");
    let dir = certs.to_str().unwrap();
    succeed(&["cert", "create-ca", "--dir", dir]);
    succeed(&["cert", "create-node", "node1", "--dir", dir]);
    for (name, result) in [("node1.crt", "ok"), ("node2.crt", "problem")] {
        let file = certs.join(name);
        let found = doctor(&["--data", data.to_str().unwrap(), "--tls-cert", file.to_str().unwrap()]);
        assert_eq!(found("certificate")["result"], result, "{}", found("certificate"));
    }
}

#[test]
fn a_running_node_is_recognized() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let found = doctor(&["--data", node.data.to_str().unwrap(), "--listen", &node.client, "--peer-listen", &node.peer]);
    assert_eq!(found("ports")["result"], "ok");
    assert_eq!(found("repository")["result"], "warning", "it has no repository");
}
