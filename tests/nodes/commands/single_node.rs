//! Tests a single node through the command line.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::support::proxy::Proxy;
use crate::support::web::get;
use crate::support::{
    BINARY, PATIENCE, Scratch, TestNode, assert_same, mainstay, read_jsonl, sample, succeed, write_jsonl,
};
use serde_json::Value;

struct SingleNode {
    node: TestNode,
    scratch: Scratch,
}

impl SingleNode {
    fn start(args: &[&str]) -> Self {
        let scratch = Scratch::new();
        let mut node = TestNode::new(&scratch, 1, args);
        node.start();
        Self { node, scratch }
    }

    fn with_repository() -> Self {
        let scratch = Scratch::new();
        let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--archive-interval-ms", "50"]);
        node.start();
        Self { node, scratch }
    }

    fn run(&self, args: &[&str]) -> Output {
        mainstay(&[args, &["--endpoints", &self.node.client]].concat())
    }

    fn ok(&self, args: &[&str]) -> String {
        String::from_utf8(self.ok_bytes(args)).unwrap()
    }

    fn ok_bytes(&self, args: &[&str]) -> Vec<u8> {
        let out = self.run(args);
        assert_eq!(out.status.code(), Some(0), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        out.stdout
    }

    fn json(&self, args: &[&str]) -> Value {
        let v: Value = serde_json::from_str(&self.ok(&[args, &["-o", "json"]].concat())).unwrap();
        assert_eq!(v["schema"], 1, "{args:?}: {v}");
        v
    }

    /// Asserts the exit code, and that stderr contains these texts.
    fn fails(&self, args: &[&str], code: i32, says: &[&str]) {
        check(&self.run(args), &format!("{args:?}"), code, says);
    }

    fn run_with_input(&self, args: &[&str], input: &[u8]) -> Output {
        let mut c = Command::new(BINARY);
        c.args(args).args(["--endpoints", &self.node.client]);
        let mut child = c.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }
}

fn check(o: &Output, what: &str, code: i32, says: &[&str]) {
    let err = String::from_utf8_lossy(&o.stderr);
    assert_eq!(o.status.code(), Some(code), "{what}: {err}");
    for s in says {
        assert!(err.contains(s), "{what} does not say {s:?}: {err}");
    }
    assert!(!err.contains("panicked") && !err.contains('\x1b'), "{what}: {err}");
}

fn lsn(v: &Value) -> u64 {
    v["lsn"].as_u64().unwrap()
}

#[test]
fn a_key_can_be_written_read_listed_and_deleted() {
    let one = SingleNode::start(&[]);
    let first = one.json(&["put", "user/1", "Ada"]);
    assert_eq!((first["level"].as_str(), first["degraded"].as_bool()), (Some("committed"), Some(false)));
    assert!(one.ok(&["put", "user/2", "Grace"]).starts_with("lsn "));
    assert_eq!(one.ok(&["get", "user/1"]), "Ada");
    assert_eq!(one.ok(&["get", "user/1", "--stale"]), "Ada");
    let got = one.json(&["get", "user/1"]);
    assert_eq!((got["value"].as_str(), got["version"].as_u64()), (Some("Ada"), Some(lsn(&first))));
    assert_eq!(one.ok(&["scan", "user/"]), "user/1\tAda\nuser/2\tGrace\n");
    assert_eq!(one.ok(&["scan", "--reverse", "--limit", "1", "--keys-only"]), "user/2\n");
    assert_eq!(one.ok(&["scan", "--start", "user/2"]), "user/2\tGrace\n");

    let deleted = one.json(&["delete", "user/1"]);
    one.fails(&["get", "user/1"], 5, &["\"user/1\" not found"]);
    one.fails(&["get", "never"], 5, &["not found"]);
    let before = (lsn(&deleted) - 1).to_string();
    assert_eq!(one.ok(&["get", "user/1", "--at", &before]), "Ada");
    assert_eq!(one.json(&["delete", "--prefix", "user/", "--dry-run"])["keys"], 1);
    one.fails(&["delete", "--prefix", "user/"], 2, &["--yes"]);
    assert_eq!(one.ok(&["get", "user/2"]), "Grace");
    one.ok(&["delete", "--prefix", "user/", "--yes"]);
    assert_eq!(one.ok(&["scan"]), "");
}

/// A restore to an LSN from this error would return a later state than the one that was asked for.
#[test]
fn a_read_at_a_time_before_the_history_is_not_blamed_on_an_lsn() {
    let one = SingleNode::start(&[]);
    one.ok(&["put", "a", "1"]);
    one.ok(&["put", "a", "2"]);
    one.ok(&["cluster", "drop-history", "--yes"]);
    one.fails(&["get", "a", "--at", "-1h"], 1, &["that time is older than the history", "has no repository"]);
}

#[test]
fn binary_values_are_returned_unchanged() {
    let one = SingleNode::start(&[]);
    let bytes: Vec<u8> = (0..=255u8).cycle().take(100_000).collect();
    check(&one.run_with_input(&["put", "photo", "-"], &bytes), "put -", 0, &[]);
    assert_eq!(one.ok_bytes(&["get", "photo"]), bytes);
    assert!(one.json(&["get", "photo"])["value"]["base64"].is_string());
    one.ok(&["put", "empty", ""]);
    assert_eq!(one.ok(&["get", "empty"]), "");
}

#[test]
fn binary_keys_are_read_as_they_are_printed() {
    let one = SingleNode::start(&[]);
    one.ok(&["put", "--hex", "00ff01", "cafe"]);
    one.ok(&["put", "--base64", "AP8C", "yv4="]);
    assert_eq!(one.ok(&["get", "--hex", "00ff01"]), "cafe\n");
    assert_eq!(one.json(&["get", "--base64", "AP8B"])["value"], "yv4=");
    assert_eq!(one.ok(&["scan", "--hex", "00ff"]), "00ff01\tcafe\n00ff02\tcafe\n");
    one.fails(&["put", "--hex", "00ff01", "00", "--if-value", "beef"], 6, &[]);
    one.fails(&["get", "--hex", "0"], 2, &["two digits for each byte"]);
    one.ok(&["delete", "--hex", "--range", "00ff01", "00ff02", "--yes"]);
    assert_eq!(one.ok(&["scan", "--hex", "--keys-only"]), "00ff02\n");
}

#[test]
fn a_node_that_is_reached_through_a_mapped_port_restarts() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    // As a container does with a published port.
    let mapped = Proxy::before(&node.peer);
    node.args.extend(["--peers".into(), format!("1={}", mapped.addr)]);
    for value in ["first", "second"] {
        node.start();
        succeed(&["put", "a", value, "--endpoints", &node.client]);
        node.stop();
    }
}

#[test]
fn a_failed_condition_rejects_the_write_and_gives_the_reason() {
    let one = SingleNode::start(&[]);
    let first = lsn(&one.json(&["put", "lock", "me", "--if-absent"])).to_string();
    one.fails(&["put", "lock", "you", "--if-absent"], 6, &["error:", "next:"]);
    one.fails(&["put", "lock", "you", "--if-value", "nobody"], 6, &["error:"]);
    let second = lsn(&one.json(&["put", "lock", "still me", "--if-version", &first])).to_string();
    one.fails(&["delete", "lock", "--if-version", &first], 6, &["error:"]);
    assert_eq!(one.ok(&["get", "lock"]), "still me");
    one.ok(&["delete", "lock", "--if-version", &second]);
    one.fails(&["get", "lock"], 5, &[]);
    one.fails(&["put", "a", "b", "--ack", "archived"], 1, &["no repository", "next:"]);
    one.fails(&["get", "a"], 5, &[]);
}

#[test]
fn a_key_with_a_ttl_shows_its_expiry() {
    let one = SingleNode::start(&[]);
    one.ok(&["put", "session", "s", "--ttl", "1h"]);
    assert!(one.json(&["get", "session"])["expires"].as_str().unwrap().ends_with('Z'));
    // The export contains the absolute time of expiry, not the remaining time.
    let line: Value = serde_json::from_str(&one.ok(&["export"])).unwrap();
    assert!(line["expiry_us"].as_u64().unwrap() > 0);
}

#[test]
fn an_export_returns_all_imported_records() {
    let one = SingleNode::start(&[]);
    let records = sample(2000);
    let path = one.scratch.join("in.jsonl");
    write_jsonl(&path, &records);
    let done = one.json(&["import", path.to_str().unwrap(), "--batch-records", "64"]);
    assert_eq!(done["records"], 2000);
    assert!(done["last_lsn"].as_u64().unwrap() >= 2000 / 64);
    assert_same(&records, &read_jsonl(&one.ok(&["export"])));
    let some: BTreeMap<_, _> = records
        .iter()
        .filter(|(k, _)| k.starts_with("debian/package-001"))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    assert_same(&some, &read_jsonl(&one.ok(&["export", "debian/package-001"])));
    // Compressed input on stdin, with bytes that are not UTF-8.
    let line = b"{\"key_base64\":\"/w==\",\"value_base64\":\"AP8=\"}\n";
    let packed = zstd::encode_all(&line[..], 0).unwrap();
    check(&one.run_with_input(&["import", "-"], &packed), "import -", 0, &[]);
    assert!(one.ok(&["export"]).as_bytes().ends_with(line));
}

/// Batches are sent in parallel, but the last line for a key must still win.
#[test]
fn the_last_line_of_a_key_wins_across_batches_in_flight() {
    let one = SingleNode::start(&[]);
    let mut lines = String::new();
    for i in 0..600 {
        lines.push_str(&format!("{{\"key\":\"k{}\",\"value\":\"{i}\"}}\n", i % 3));
    }
    let args = ["import", "-", "--batch-records", "1", "--parallel", "32"];
    check(&one.run_with_input(&args, lines.as_bytes()), "import", 0, &[]);
    assert_eq!(one.ok(&["scan"]), "k0\t597\nk1\t598\nk2\t599\n");
}

#[test]
fn an_invalid_line_is_reported_and_its_batch_is_not_applied() {
    let one = SingleNode::start(&[]);
    let mut lines: Vec<String> = (1..=9).map(|i| format!("{{\"key\":\"k{i}\",\"value\":\"{i}\"}}")).collect();
    lines[5] = "{\"key\":\"k6\",\"value\":6}".to_owned();
    let out = one.run_with_input(&["import", "-", "--batch-records", "2"], lines.join("\n").as_bytes());
    check(&out, "import", 1, &["line 6: ", "the 4 records before it were"]);
    assert_eq!(one.ok(&["scan", "--keys-only"]), "k1\nk2\nk3\nk4\n");
}

#[test]
fn changes_can_be_followed_from_the_past() {
    let one = SingleNode::start(&[]);
    let first = lsn(&one.json(&["put", "a", "1"]));
    one.ok(&["put", "b", "2"]);
    one.ok(&["delete", "a"]);
    let last = lsn(&one.json(&["delete", "--range", "b", "c", "--yes"]));
    let args = ["watch", "--from", &first.to_string(), "--to", &last.to_string()];
    let seen: Vec<String> =
        one.ok(&args).lines().map(|l| l.split('\t').skip(2).collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(seen, ["put a 1", "put b 2", "delete a", "delete-range b c"]);
    let only = one.ok(&[&args[..], &["--prefix", "a", "-o", "json"]].concat());
    let ops: Vec<Value> = only.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    assert!(ops.iter().all(|o| o["schema"] == 1), "{only}");
    assert_eq!((ops[0]["op"].as_str(), ops[0]["key"].as_str()), (Some("put"), Some("a")));
}

#[test]
fn a_closed_pipe_ends_a_long_output_without_an_error() {
    let one = SingleNode::start(&[]);
    let path = one.scratch.join("in.jsonl");
    write_jsonl(&path, &sample(5000));
    one.ok(&["import", path.to_str().unwrap()]);
    for command in ["scan", "export"] {
        let mut c = Command::new(BINARY);
        c.args([command, "--endpoints", &one.node.client]).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = c.spawn().unwrap();
        let mut some = [0; 10];
        child.stdout.take().unwrap().read_exact(&mut some).unwrap();
        let out = child.wait_with_output().unwrap();
        check(&out, command, 0, &[]);
        assert_eq!(String::from_utf8_lossy(&out.stderr), "", "{command}");
    }
}

#[test]
fn status_leads_with_what_would_be_lost() {
    let one = SingleNode::start(&[]);
    one.ok(&["put", "a", "1"]);
    let text = one.ok(&["status"]);
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].starts_with("Survives no node failure now"), "{text}");
    assert_eq!(lines[1], "If this disk died now, everything would be lost: no repository is configured.");
    assert!(text.contains("primary") && lines[3].starts_with("NODE"), "{text}");
    let v = one.json(&["status"]);
    assert_eq!((v["survives_node_failures"].as_u64(), v["nodes"][0]["role"].as_str()), (Some(0), Some("primary")));
    one.fails(&["cluster", "promote", "--accept-loss"], 2, &["is primary"]);
}

/// The scrub finds a damaged table that nobody reads. `status` reports the file, and the node keeps running.
#[test]
fn the_scrub_finds_damage_and_status_reports_it() {
    let mut one = SingleNode::start(&["--set", "storage.memtable_bytes=65536", "--set", "storage.scrub_interval_s=1"]);
    let lines: Vec<u8> = (0..3000)
        .flat_map(|n| format!("{{\"key\":\"k{n:05}\",\"value\":\"some value {n}\"}}\n").into_bytes())
        .collect();
    assert_eq!(one.run_with_input(&["import", "-"], &lines).status.code(), Some(0));
    assert_eq!(one.json(&["status"])["nodes"][0]["trouble"], "");
    // Wait for the flush, because stopping the node does not flush tables.
    let end = std::time::Instant::now() + PATIENCE;
    let data = one.node.data.clone();
    let largest_table = || {
        let named = mainstay(&["inspect", "manifest", data.to_str().unwrap(), "-o", "json"]);
        let named: Value = serde_json::from_slice(&named.stdout).ok()?;
        let largest = named["tables"].as_array()?.iter().max_by_key(|table| table["entries"].as_u64())?;
        Some(format!("{}.table", largest["id"].as_str()?))
    };
    while largest_table().is_none() {
        assert!(std::time::Instant::now() < end, "no table was flushed");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    one.node.kill();
    // Use a table from the manifest: the next start deletes all others.
    let table = largest_table().expect("a table is named");
    let table = one.node.data.join("tables").join(table);
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&table, bytes).unwrap();
    one.node.start();
    let told = loop {
        let told: Value = serde_json::from_slice(&one.run(&["status", "-o", "json"]).stdout).unwrap();
        if told["nodes"][0]["trouble"] != "" {
            break told;
        }
        assert!(std::time::Instant::now() < end, "the scrub said nothing: {told}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    };
    let trouble = told["nodes"][0]["trouble"].as_str().unwrap();
    for part in ["damage on this node's disk", table.to_str().unwrap(), "`mainstay repair`"] {
        assert!(trouble.contains(part), "{part:?}: {trouble}");
    }
    let offset = trouble.split_once("at offset ").and_then(|(_, rest)| rest.split(':').next()?.parse().ok());
    assert!(offset.is_some_and(|block: usize| (1..=middle).contains(&block)), "{trouble}");
    assert_eq!(one.run(&["status"]).status.code(), Some(3));
    one.ok(&["put", "still", "alive"]);
    assert_eq!(one.ok_bytes(&["get", "still"]), b"alive");
}

#[test]
fn the_age_of_the_last_scrub_is_unknown_at_first_and_survives_a_restart() {
    let mut one = SingleNode::start(&["--set", "storage.scrub_rate=0"]);
    let has_age = |node: &TestNode| get(node, "/metrics").1.contains("\nmainstay_scrub_age_seconds ");
    one.ok(&["put", "k", "v"]);
    assert!(!has_age(&one.node));
    one.ok(&["scrub"]);
    one.node.kill();
    one.node.start();
    one.ok(&["get", "k"]);
    assert!(has_age(&one.node));
}

#[test]
fn status_names_a_memory_limit_that_is_enough_for_the_indexes() {
    let mut one = SingleNode::start(&["--set", "storage.memory_limit=16MiB", "--set", "storage.memtable_bytes=4MiB"]);
    // Neighbors differ only at their ends, so the indexes need nearly the whole keys.
    let records = (0..3000).map(|n| (format!("{:03}{}{n:04}", n / 20, "k".repeat(3000)), "v".repeat(4000))).collect();
    let file = one.scratch.join("records.jsonl");
    write_jsonl(&file, &records);
    one.ok(&["import", file.to_str().unwrap()]);
    // The size of an index is known once it is read, so no flush or merge may create a table after the export.
    one.node.restart_with_merged_tables(32 << 20);
    let findings = |one: &SingleNode| {
        one.ok(&["export"]);
        serde_json::from_slice::<Value>(&one.run(&["status", "-o", "json"]).stdout).unwrap()["findings"].to_string()
    };
    let low = findings(&one);
    let limit = low.split_once("raise storage.memory_limit to ").and_then(|(_, rest)| rest.split(',').next());
    assert!(low.contains("memory_low") && limit.is_some(), "{low}");
    one.node.stop();
    one.node.args[1] = format!("storage.memory_limit={}", limit.unwrap());
    one.node.start();
    assert_eq!(findings(&one), "[]");
}

#[test]
fn a_backup_is_listed_and_restored_to_the_record_asked_for() {
    let mut one = SingleNode::with_repository();
    let bucket = one.scratch.bucket();
    one.ok(&["put", "a", "before the base"]);
    let base = one.json(&["backup", "create"]);
    let list = |args: &[&str]| mainstay(&[&["backup", "list", "--repository", &bucket], args].concat());
    let listed: Value = serde_json::from_slice(&list(&["-o", "json"]).stdout).unwrap();
    // The node also creates a first base backup by itself.
    assert!(listed["bases"].as_array().unwrap().iter().any(|b| b["id"] == base["base"]), "{listed}");
    assert!(String::from_utf8(list(&[]).stdout).unwrap().contains(base["base"].as_str().unwrap()));
    let good = one.json(&["put", "a", "good", "--ack", "archived"]);
    one.ok(&["put", "a", "by mistake", "--ack", "archived"]);
    one.node.stop();

    let data = one.scratch.join("restored");
    let data_text = data.to_str().unwrap().to_owned();
    let at = lsn(&good).to_string();
    let restore = |more: &[&str]| {
        mainstay(&[&["restore", "--repository", &bucket, "--data", &data_text, "--to-lsn", &at], more].concat())
    };
    let dry = restore(&["--dry-run"]);
    check(&dry, "dry run", 0, &[]);
    assert!(String::from_utf8_lossy(&dry.stdout).contains(&format!("lands at  LSN {at}")) && !data.exists());
    let done = restore(&["-o", "json"]);
    check(&done, "restore", 0, &[]);
    let report: Value = serde_json::from_slice(&done.stdout).unwrap();
    assert_eq!((report["schema"].as_u64(), lsn(&report)), (Some(1), lsn(&good)), "{report}");
    assert!(report["phases"]["replay"].is_number(), "{report}");
    check(&restore(&[]), "restore into a directory in use", 1, &["error:", &data_text]);

    one.node.data = data;
    one.node.start();
    assert_eq!(one.ok(&["get", "a"]), "good");
}

#[test]
fn two_servers_do_not_share_a_data_directory() {
    let one = SingleNode::start(&[]);
    let mut second = TestNode::new(&one.scratch, 1, &[]);
    second.data.clone_from(&one.node.data);
    let out = second.command().output().unwrap();
    check(&out, "second server", 1, &["error:", one.node.data.to_str().unwrap()]);
    one.ok(&["put", "a", "the first one lives"]);
}

/// Asserts that a node rejects this directory and changes nothing in it.
fn refused(scratch: &Scratch, data: &Path, says: &[&str]) {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.data = data.to_owned();
    let before = listing(data);
    check(&node.command().output().unwrap(), "server", 1, says);
    assert_eq!(listing(data), before);
}

fn listing(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_directory_of_another_kind_or_a_newer_format_is_refused() {
    let mut one = SingleNode::start(&[]);
    one.ok(&["put", "a", "1"]);
    one.node.stop();
    let identity = one.node.data.join("IDENTITY");
    let mut bytes = std::fs::read(&identity).unwrap();
    // Layout: magic [8], format u32.
    bytes[8] = 200;
    std::fs::write(&identity, &bytes).unwrap();
    refused(&one.scratch, &one.node.data.clone(), &["error:", "200"]);
    bytes[0] ^= 1;
    std::fs::write(&identity, &bytes).unwrap();
    refused(&one.scratch, &one.node.data.clone(), &["error:", "not a Mainstay data directory"]);
    let file = one.scratch.join("file");
    std::fs::write(&file, "x").unwrap();
    let mut node = TestNode::new(&one.scratch, 1, &[]);
    node.data = file;
    check(&node.command().output().unwrap(), "server on a file", 1, &["error:"]);
}
