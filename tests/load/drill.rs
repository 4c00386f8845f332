//! Runs drills on real processes. They pass when nothing is lost, and fail when they are sabotaged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::support::{Scratch, TestNode, json, mainstay, succeed, system, wrong_clock};

fn drill(args: &[&str]) -> (i32, serde_json::Value) {
    let scratch = Scratch::new();
    let dir = scratch.join("report");
    let mut all = vec!["drill", "run"];
    all.extend(args);
    // A low rate, because a drill is only valid if the machine can keep it up.
    if !args.contains(&"--writes-per-second") {
        all.extend(["--writes-per-second", "100"]);
    }
    all.extend(["--records", "500", "--duration", "2s"]);
    all.extend(["--report", dir.to_str().unwrap()]);
    let out = mainstay(&all);
    let text = std::fs::read_to_string(dir.join("report.json"))
        .unwrap_or_else(|e| panic!("{e}: {}", String::from_utf8_lossy(&out.stderr)));
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();
    check_page(&dir.join("report.html"), &report, &String::from_utf8_lossy(&out.stdout));
    (out.status.code().unwrap(), report)
}

/// Checks that the output names the page, and that the page has the verdict, each reason and a timeline for each run.
fn check_page(path: &Path, report: &serde_json::Value, printed: &str) {
    assert!(printed.contains(path.to_str().unwrap()), "{printed}");
    let page = std::fs::read_to_string(path).unwrap();
    assert!(page.contains(&format!("drill: {}</title>", report["verdict"].as_str().unwrap())), "{page}");
    assert!(["<script", "src=", "href=", "url("].iter().all(|remote| !page.contains(remote)), "{page}");
    let runs = report["runs"].as_array().unwrap();
    let linked = report["linked_runs"].as_array().map_or(0, Vec::len);
    let has_modes = runs.iter().any(|run| run["scenario"] == "modes");
    assert_eq!(page.matches("class=\"narrow\"><svg").count(), runs.len() + linked + usize::from(has_modes));
    // A phone shows the timeline of a run only if that has not passed.
    let passed = runs.iter().chain(report["linked_runs"].as_array().into_iter().flatten());
    assert_eq!(page.matches("<details>").count(), passed.filter(|run| run["verdict"] == "pass").count());
    assert!(runs.is_empty() || page.contains("Each scratch cluster started with 500 records"), "{page}");
    assert!(runs.is_empty() || page.contains("<th>RPO result</th>") && page.contains("<th>RTO result</th>"), "{page}");
    if runs.iter().any(|run| run["costs"]["too_busy"].is_string()) {
        let warning = page.find("class=\"warning\">This machine was too busy");
        assert!(
            warning.is_some() && warning < page.find("<svg") && printed.contains("warning: This machine"),
            "{page}"
        );
    }
    assert!(!page.contains("-0.00") && page.contains("page cache"), "{page}");
    for run in runs {
        let name = format!(">{}: {}</td>", run["scenario"].as_str().unwrap(), run["mode"].as_str().unwrap());
        assert_eq!(page.matches(&name).count(), 1, "{page}");
        let outage = run["outage_s"].as_f64().map(|s| format!("{s:.2} s")).unwrap_or_default();
        assert!(page.contains(&outage) && printed.contains(&outage), "{outage}: {printed}");
        if run["scenario"] == "primary-crash" && run["max_lag"].is_null() {
            assert!([&page, printed].iter().all(|text| text.contains("mainly measures time")), "{printed}");
        }
    }
    let has_lost = |run: &serde_json::Value| run["reasons"].to_string().contains(" lost; none may be");
    if runs.iter().any(has_lost) {
        let scope = if runs[0]["scenario"] == "bad-deploy" { " outside the undone range" } else { "" };
        assert!(page.contains(&format!("objective no loss{scope}: <span class=\"missed\">")), "{page}");
    } else if report["verdict"] == "pass" && !runs.is_empty() {
        assert_eq!(page.matches("<span class=\"met\">").count(), 2, "{page}");
    }
}

fn passes(args: &[&str]) {
    let (code, report) = drill(args);
    has_passed(code, &report);
}

fn has_passed(code: i32, report: &serde_json::Value) {
    let run = &report["runs"][0];
    let reasons = run["reasons"].as_array().unwrap();
    if !reasons.is_empty() && reasons.iter().all(|why| why.as_str().unwrap().contains("of the planned load")) {
        // The machine was too busy for a valid measurement. Even then, nothing may be lost.
        assert_eq!((code, run["verdict"].as_str()), (3, Some("partial")), "{run:#}");
    } else {
        assert_eq!((code, run["verdict"].as_str()), (0, Some("pass")), "{run:#}");
    }
    assert!(run["acked"].as_u64().unwrap() > 50 && run["rto"]["first_write_s"].as_f64().unwrap() > 0.0, "{run:#}");
    assert_eq!((run["counts"]["torn"].as_u64(), run["counts"]["wrong"].as_u64()), (Some(0), Some(0)), "{run:#}");
    assert!(run["outage_s"].as_f64() >= run["rto"]["first_write_s"].as_f64(), "{run:#}");
    assert_eq!(report["schema"], 1);
}

/// Checks that the drill fails for one of these reasons.
fn fails(args: &[&str], why: &[&str]) {
    let (code, report) = drill(args);
    let run = &report["runs"][0];
    assert_eq!((code, run["verdict"].as_str()), (4, Some("fail")), "{run:#}");
    let reasons = run["reasons"].to_string();
    assert!(why.iter().any(|why| reasons.contains(why)), "{run:#}");
}

#[test]
fn a_load_that_the_machine_cannot_take_is_lowered() {
    let (code, report) = drill(&["primary-crash", "--writes-per-second", "100000"]);
    assert!(report["runs"][0]["reasons"].to_string().contains("so the drill went on with"), "{report:#}");
    has_passed(code, &report);
}

#[test]
fn a_primary_crash_loses_nothing_in_quorum_and_sync() {
    passes(&["primary-crash"]);
    passes(&["primary-crash", "--mode", "sync"]);
}

#[test]
fn an_async_primary_that_is_only_restarted_loses_nothing_and_proves_nothing() {
    let (code, report) = drill(&["primary-crash", "--mode", "async"]);
    let run = &report["runs"][0];
    assert_eq!((code, run["verdict"].as_str()), (3, Some("partial")), "{run:#}");
    assert!(run["reasons"].to_string().contains("held back no data"), "{run:#}");
    assert!(run["acked"].as_u64() > Some(50) && run["rpo"]["writes"] == 0, "{run:#}");
    let step = &run["steps"][0];
    assert!(step["name"] == "wait for the operator" && step["seconds"].as_f64() >= Some(2.0), "{report:#}");
}

#[test]
fn an_async_cluster_fails_over_by_itself_within_its_bound() {
    passes(&["primary-crash", "--mode", "async", "--max-lag", "100ms", "--repeat", "2"]);
}

#[test]
fn a_replaced_primary_serves_no_stale_reads_and_rejoins() {
    passes(&["primary-pause"]);
    passes(&["partition"]);
}

#[test]
fn a_rolling_restart_loses_nothing() {
    passes(&["rolling-restart"]);
}

#[test]
fn a_mistaken_delete_is_undone_exactly() {
    passes(&["fat-finger"]);
}

#[test]
fn a_bad_deploy_is_undone_from_the_archive() {
    let (code, report) = drill(&["bad-deploy"]);
    has_passed(code, &report);
    let undo = &report["runs"][0]["undo"];
    assert_eq!(undo["printed"]["source"], "archive", "{undo:#}");
    let range = undo["to_lsn"].as_u64().unwrap() + 1..undo["until_lsn"].as_u64().unwrap();
    let lost = undo["lost_good_writes"].as_array().unwrap();
    assert!(lost.len() >= 2 && lost.iter().all(|write| range.contains(&write["lsn"].as_u64().unwrap())), "{undo:#}");
}

#[test]
fn each_sabotage_fails_the_repair_of_a_bad_deploy() {
    fails(&["bad-deploy", "--sabotage", "lose-acked"], &["acknowledged write is lost"]);
    fails(&["bad-deploy", "--sabotage", "skip-ledger-writes"], &["nobody wrote"]);
    // A short interval, so that the deleted object has writes from before the deploy.
    let gap = ["bad-deploy", "--sabotage", "drop-archive-object", "--archive-interval-ms", "100"];
    fails(&gap, &["not as before the bad deploy"]);
}

#[test]
fn a_lost_region_is_restored_from_the_bucket() {
    passes(&["region-loss"]);
}

#[test]
fn a_lost_region_is_restored_instantly() {
    passes(&["instant-restore"]);
}

#[test]
fn a_lost_account_is_restored_from_the_copy() {
    passes(&["account-loss"]);
}

#[test]
fn linked_clusters_keep_their_promise_and_converge_after_a_restore() {
    let (code, report) = drill(&["linked-restore", "--nodes", "1", "--mode", "async"]);
    let run = &report["linked_runs"][0];
    assert_eq!((code, run["verdict"].as_str()), (0, Some("pass")), "{run:#}");
    assert!(run["first_write_s"].as_f64().unwrap() > 0.0, "{run:#}");
}

#[test]
fn a_lost_increment_fails_the_drill_of_linked_clusters() {
    let (code, report) = drill(&["linked-cut", "--nodes", "1", "--mode", "async", "--sabotage", "lose-acked"]);
    let reasons = report["linked_runs"][0]["reasons"].as_array().unwrap();
    assert!(code == 4 && reasons.len() == 1 && reasons[0].as_str().unwrap().starts_with("count is"), "{report:#}");
}

#[test]
fn the_strategies_of_recovery_are_compared() {
    let (code, report) = drill(&["strategies", "--rpo-seconds", "60"]);
    let rows = report["strategies"].as_array().unwrap();
    let reasons = report["runs"].as_array().unwrap().iter().flat_map(|run| run["reasons"].as_array().unwrap());
    let reasons: Vec<_> = reasons.filter(|why| !why.to_string().contains("of the planned load")).collect();
    assert!([0, 3].contains(&code) && reasons.is_empty(), "{reasons:?}");
    let copies =
        |row: &serde_json::Value| ["all", "elsewhere", "running_elsewhere"].map(|n| row["copies"][n].as_u64().unwrap());
    assert_eq!(rows.iter().map(copies).collect::<Vec<_>>(), [[4, 1, 0], [5, 2, 0], [5, 2, 1], [4, 3, 2]]);
    assert!(rows.iter().all(|row| row["first_write_s"].is_f64()) && rows[3]["lost_writes"] == 0, "{rows:#?}");
}

#[test]
fn two_sites_lose_nothing_in_a_stall_only_if_writes_wait() {
    let (code, report) = drill(&["two-sites"]);
    has_passed(code, &report);
    assert_eq!(report["runs"][0]["results"].to_string().matches("called the data safe").count(), 2, "{report:#}");
    assert!(report["runs"][0]["outage_s"].as_f64() > Some(2.0), "the stall counts: {report:#}");

    let (code, report) = drill(&["two-sites", "--degrade-after", "0s"]);
    let run = &report["runs"][0];
    assert!(code == 4 && run["results"].to_string().contains("called the data at risk"), "{run:#}");
    assert!((1..run["acked"].as_u64().unwrap()).contains(&run["rpo"]["writes"].as_u64().unwrap()), "{run:#}");
}

#[test]
fn only_async_loses_writes_and_only_sync_waits_for_a_slow_replica() {
    let (code, report) = drill(&["modes", "--rpo-seconds", "60"]);
    let runs = report["runs"].as_array().unwrap();
    let reasons = runs.iter().flat_map(|run| run["reasons"].as_array().unwrap());
    let reasons: Vec<_> = reasons.filter(|why| !why.to_string().contains("of the planned load")).collect();
    assert!([0, 3].contains(&code) && reasons.is_empty(), "{reasons:?}");
    let modes: Vec<_> = runs.iter().map(|run| run["mode"].as_str().unwrap()).collect();
    assert_eq!(modes, ["sync", "semi-sync:1", "quorum", "async, max-lag 100ms", "async"]);
    assert!(runs[..3].iter().all(|run| run["rpo"]["writes"] == 0), "{report:#}");
    assert!(runs[3..].iter().any(|run| run["rpo"]["writes"] != 0), "the lines held back nothing: {report:#}");
    assert!(runs.iter().all(|run| run["writes_at_risk"].as_u64() > Some(0)), "{report:#}");
    let spans_time = |run: &serde_json::Value| run["rpo"]["writes"].as_u64() < Some(2) || run["rpo"]["seconds"] != 0.0;
    assert!(runs.iter().all(spans_time), "{report:#}");
    // A busy machine only adds to a latency, so only its lower bound is checked.
    let median = |run: usize, phase: &str| runs[run]["costs"][phase]["p50_ms"].as_f64().unwrap();
    assert!(median(0, "latency") >= 20.0 && median(0, "latency_with_slow_replica") >= 100.0, "{:#}", runs[0]);
    assert!(median(2, "latency_with_slow_replica") >= 20.0, "{:#}", runs[2]);
    assert!(runs.iter().all(|run| run["rto"]["first_write_s"].as_f64().unwrap() > 0.2), "{report:#}");
}

/// Returns when each file and directory was last changed.
fn changes(path: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let inside = std::fs::read_dir(path).into_iter().flatten().flat_map(|entry| changes(&entry.unwrap().path()));
    inside.chain([(path.to_owned(), path.metadata().unwrap().modified().unwrap())]).collect()
}

#[tokio::test]
async fn real_backups_are_measured_against_their_objectives_and_not_changed() {
    let scratch = Scratch::new();
    let [key, report, work] = ["key", "report", "work"].map(|name| scratch.join(name).display().to_string());
    succeed(&["backup", "create-key", &key]);
    let repository = ["--repository", &scratch.bucket(), "--key-file", &key];
    let objectives = ["--set", "recovery.rpo=1h", "--set", "recovery.rto=15m"];
    let mut node = TestNode::new(&scratch, 1, &[&repository[..], &objectives, &[crate::support::OPEN]].concat());
    node.start();
    // The node of the drill would refuse this data if it checked no users.
    assert!(node.run(&["user", "create", "shop", "--role", "read-only"]).status.success());
    node.archived("a").await;
    assert!(node.run(&["backup", "create"]).status.success());
    node.archived("b").await;
    node.stop();
    let bucket = PathBuf::from(scratch.bucket().trim_start_matches("file://"));
    let before = changes(&bucket);

    let drill = |more: &[&str], code| json(&[&["drill", "run", "restore", "--dir", &work], more].concat(), &[code]);
    let passed = drill(&[&repository[..], &["--report", &report]].concat(), 0);
    let result = &passed["restore"];
    assert_eq!((result["keys"].as_u64(), result["rpo"]["objective_s"].as_f64()), (Some(2), Some(3600.0)), "{passed:#}");
    assert_eq!(result["rto"]["objective_s"], 900.0);
    assert!(result["first_read_s"].as_f64().unwrap() <= result["all_read_s"].as_f64().unwrap(), "{passed:#}");

    let old = format!("{report}/report.json");
    let slow = drill(&[repository, ["--rto-seconds", "0", "--compare", &old]].concat(), 4);
    assert_eq!(slow["restore"]["rto"]["is_met"], false, "{slow:#}");
    let change = &slow["comparison"]["changes"][0];
    assert_eq!((change["measure"].as_str(), change["is_better"].as_bool()), (Some("verdict"), Some(false)));
    let locked = drill(&repository[..2], 4);
    assert!(locked["restore"]["reasons"].to_string().contains("--key-file"), "{locked:#}");
    assert_eq!(changes(&bucket), before);
    assert_eq!(std::fs::read_dir(&work).unwrap().count(), 0, "the copy is deleted");
}

#[test]
fn a_lost_bucket_is_replaced() {
    passes(&["bucket-loss"]);
}

#[test]
#[ignore = "needs root and loop devices on Linux"]
fn a_full_disk_and_a_slow_disk_lose_nothing() {
    passes(&["disk-full"]);
    passes(&["slow-disk"]);
}

#[test]
fn a_scenario_that_cannot_mount_its_disk_is_skipped_visibly() {
    let nothing = Scratch::new();
    let mut drill = std::process::Command::new(crate::support::BINARY);
    let out = drill.args(["drill", "run", "slow-disk"]).env("PATH", nothing.path()).output().unwrap();
    let says = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.code() == Some(3) && says.starts_with("slow-disk is skipped: it needs Linux, root"), "{out:?}");
}

/// As on macOS, the drill has no `/proc`. On Linux, `lsof` needs it, and gets it back.
#[test]
#[ignore = "needs root and lsof on Linux"]
fn without_proc_the_drill_asks_lsof_or_says_what_it_skips() {
    let scratch = Scratch::new();
    let path = std::env::var("PATH").unwrap();
    let with_lsof = |script: &str| {
        // A process writes it, because a file that a forked thread of this one still has open cannot be run.
        let install =
            r#"printf '#!/bin/sh\n%s\n' "$1" >"$0/lsof" && chmod +x "$0/lsof" && shift && PATH=$0:$PATH exec "$@""#;
        let mut drill = std::process::Command::new("sh");
        drill.args(["-c", install]).arg(scratch.path()).arg(script).args(system::with_tmpfs(Path::new("/proc"), "4k"));
        drill.args([crate::support::BINARY, "drill", "run", "partition", "--records=500", "--duration=2s", "-ojson"]);
        let out = drill.arg("--writes-per-second=100").output().unwrap();
        let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap_or_else(|_| panic!("{out:?}"));
        (out.status.code().unwrap(), report)
    };
    let (code, report) = with_lsof(&format!(r#"PATH='{path}' exec unshare --mount-proc lsof "$@""#));
    has_passed(code, &report);
    let (code, report) = with_lsof("exit 127");
    assert!(code == 3 && report["skipped"][0]["why"].as_str().unwrap().contains("lsof"), "{report:#}");
}

#[test]
fn a_lost_acknowledged_write_fails_the_drill() {
    fails(
        &["primary-crash", "--sabotage", "lose-acked"],
        &["acknowledged write is lost", "acknowledged writes are lost"],
    );
}

#[test]
fn an_unrecorded_key_fails_the_drill() {
    fails(&["fat-finger", "--sabotage", "skip-ledger-writes"], &["nobody wrote"]);
}

#[test]
fn a_gap_in_the_archive_fails_the_drill() {
    // If the deleted object is the newest one, the archive ends early instead of having a gap.
    let reasons = ["the archive lacks", "was archived before the fault, but the restore ended at"];
    // A short interval, so that there are log objects to delete.
    fails(&["region-loss", "--sabotage", "drop-archive-object", "--archive-interval-ms", "100"], &reasons);
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn a_cluster_whose_time_is_ahead_does_not_make_its_backups_look_new() {
    let clock = wrong_clock("+1h");
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.env.extend(clock);
    node.start();
    assert!(node.run(&["backup", "create"]).status.success());
    node.archived("a").await;
    node.stop();
    // An hour later, the last write has the timestamp of the present.
    let mut drill = std::process::Command::new(crate::support::BINARY);
    drill.args(["drill", "run", "restore", "--repository", &scratch.bucket(), "--rpo-seconds", "1800"]);
    let out = drill.envs(wrong_clock("+1h")).env("NO_FAKE_STAT", "1").output().unwrap();
    let says = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.code() == Some(4) && says.contains("ahead of the repository's clock"), "{out:?}");
}
