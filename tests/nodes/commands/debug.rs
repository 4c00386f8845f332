//! Checks that a bundle for support has what is needed, and neither keys nor values.

use crate::support::{Scratch, TestNode, check_refusal, json, mainstay, succeed};
use serde_json::Value;

#[test]
fn a_bundle_has_no_keys_and_values() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.start();
    let at = ["--endpoints", &node.client];
    succeed(&[&["put", "private-key", "private-value"][..], &at].concat());
    mainstay(&[&["put", "private-key", "private-other", "--if-value", "private-guess"][..], &at].concat());
    succeed(&[&["delete", "--prefix", "private-", "--yes"][..], &at].concat());

    let file = scratch.join("bundle.json");
    let bundle = ["debug", "bundle", file.to_str().unwrap(), "--timeout", "5s"];
    // Nothing listens on port 1, so the second node is missing.
    let written = json(&[&bundle[..], &["--endpoints", &format!("{},127.0.0.1:1", node.client)]].concat(), &[3]);
    assert_eq!((&written["nodes"], &written["missing"]), (&1.into(), &1.into()));
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(!text.contains("private"), "{text}");
    let bundle_text: Value = serde_json::from_str(&text).unwrap();
    let found = &bundle_text["nodes"][0];
    assert_eq!(found["configuration"]["node.id"], "1", "{text}");
    assert!(found["events"].as_array().unwrap().iter().any(|e| e["event"] == "role_changed"), "{text}");
    let has_metric =
        |name: &str| found["metrics"].as_array().unwrap().iter().any(|m| m.as_str().unwrap().contains(name));
    assert!(has_metric("mainstay_tables{level=\"0\"}") && has_metric("mainstay_requests_total"), "{text}");
    assert!(bundle_text["nodes"][1]["error"].is_string(), "{text}");

    let again = mainstay(&[&bundle[..], &at].concat());
    check_refusal(&again, "an existing file", 1, &["cannot create", "exists"]);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
}
