//! Runs the demo without a terminal, and checks that nothing of it remains, however it ends.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::{BINARY, PATIENCE, Scratch, system};

fn demo(scratch: &Scratch) -> Command {
    let mut demo = Command::new(BINARY);
    demo.args(["demo", "-o", "json"]).env("TMPDIR", scratch.path()).stdin(Stdio::null());
    demo
}

#[test]
fn the_tour_kills_a_node_and_restores_data_without_loss() {
    let scratch = Scratch::new();
    let out = demo(&scratch).output().unwrap();
    let err = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{}: {err}\n{}", out.status, String::from_utf8_lossy(&out.stdout));
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let accidents = report["accidents"].as_array().unwrap();
    assert_eq!(accidents.len(), 3, "{report:#}");
    assert!(accidents[0]["accident"].as_str().unwrap().starts_with("SIGKILL to the primary"), "{report:#}");
    for accident in accidents {
        assert_eq!(accident["lost_writes"], 0, "{report:#}");
        assert!(accident["back_after_s"].as_f64().unwrap() > 0.0, "{report:#}");
        assert!(accident["acked_writes"].as_u64().unwrap() > 100, "{report:#}");
    }
    assert_eq!(accidents.last().unwrap()["restored_records"], 1900, "{report:#}");
    assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 0, "the demo left files");
}

/// Returns the number of nodes whose data is below `dir`.
fn nodes(dir: &Path) -> usize {
    system::commands_with(dir).len()
}

fn wait_for_nodes(dir: &Path, count: usize) {
    let end = Instant::now() + PATIENCE;
    while nodes(dir) != count {
        assert!(Instant::now() < end, "{} nodes are running, not {count}", nodes(dir));
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Starts the demo, and sends it a signal as soon as its nodes run.
fn end_with(signal: &str, scratch: &Scratch) {
    let mut child = demo(scratch).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_for_nodes(scratch.path(), 3);
    assert!(Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap().success());
    child.wait().unwrap();
}

#[test]
fn no_node_survives_the_demo() {
    let killed = Scratch::new();
    end_with("-KILL", &killed);
    wait_for_nodes(killed.path(), 0);
    // Any other end also deletes the data. SIGHUP means that the terminal was closed.
    for signal in ["-HUP", "-TERM", "-INT"] {
        let scratch = Scratch::new();
        end_with(signal, &scratch);
        assert_eq!(nodes(scratch.path()), 0, "after {signal}");
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 0, "the demo left files after {signal}");
    }
}
