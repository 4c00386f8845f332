//! The settings of a node.

use crate::support::{json, succeed};

const LIST: &str = "settings.txt";

#[test]
fn released_settings_are_accepted() {
    let released = super::released(LIST);
    assert!(released.len() > 30, "{released:?}");
    // Some settings need one of these.
    let others = ["config", "print", "--set", "archive.repository=file:///backups", "--set", "tls.cert=node1.crt"];
    for setting in &released {
        let mode: &[&str] =
            if setting.starts_with("replication.max_lag=") { &["--set", "replication.mode=async"] } else { &[] };
        succeed(&[&others[..], mode, &["--set", setting]].concat());
    }
    if super::is_recording() {
        let today = json(&["config", "print"], &[0]);
        let is_missing = |key: &&String| !released.iter().any(|line| line.starts_with(&format!("{key}=")));
        let missing: Vec<_> = today["values"].as_object().unwrap().keys().filter(is_missing).collect();
        assert!(missing.is_empty(), "add these to {LIST}, with valid values: {missing:?}");
    }
}
