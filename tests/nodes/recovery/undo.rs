//! The history of keys, and undoing changes without a restore.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{BINARY, Cluster, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};
use mainstay_client::{Client, Write};
use mainstay_engine::rng::{Rng, SeededRng};

/// Returns the columns of `mainstay history` without the times, which differ in each run.
fn history(node: &TestNode, args: &[&str]) -> Vec<String> {
    let text = succeed(&[&["history", "--endpoints", &node.client], args].concat());
    let columns = text.lines().map(|l| l.split('\t').collect::<Vec<_>>());
    columns.map(|c| [&c[..1], &c[2..]].concat().join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_shows_every_change_of_a_key() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let first = client.put("a", "1").await.unwrap();
    let mut want = vec![format!("{} put a 1", first.lsn)];
    let lsn = client.write(Write::new().delete_range("a", "b")).await.unwrap().lsn;
    want.push(format!("{lsn} delete a"));
    client.put("ab", "other").await.unwrap();
    let last = client.put("a", vec![b'x'; 300]).await.unwrap();
    want.push(format!("{} put a {}…", last.lsn, "x".repeat(256)));
    assert_eq!(history(&node, &["a"]), want);
    assert_eq!(history(&node, &["--prefix", "a"]).len(), 4);
    assert_eq!(history(&node, &["a", "--limit", "1"]), want[2..]);
    let since = format!("@{}", last.commit_ts_us);
    assert_eq!(history(&node, &["a", "--since", &since]), want[2..]);
    let out = mainstay(&["history", "missing", "--endpoints", &node.client]);
    assert_eq!(out.status.code(), Some(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_shows_no_dropped_value_that_a_table_still_has() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    // Beside this value, the others are too small for a rewrite of their table.
    let random = SeededRng::new(1);
    let large: Vec<u8> = (0..10_000).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let write = Write::new().put("large", large).put("a/deleted", "old").put("a/overwritten", "old");
    client.write(write).await.unwrap();
    // This flushes the old values to a table.
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let kept = client.write(Write::new().delete("a/deleted").put("a/overwritten", "kept")).await.unwrap().lsn;
    succeed(&["cluster", "drop-history", "--yes", "--endpoints", &node.client]);
    let new = client.put("a/overwritten", "new").await.unwrap().lsn;
    let mut shown = history(&node, &["--prefix", "a/"]);
    shown.retain(|change| change.contains("put"));
    assert_eq!(shown, [format!("{kept} put a/overwritten kept"), format!("{new} put a/overwritten new")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_writes_the_old_values_and_nothing_else() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let ttl = Duration::from_secs(3600);
    let mut write = Write::new().put("user/kept", "same").put_ttl("user/expires", "soon", ttl).put("other", "1");
    for n in 0..1200 {
        write = write.put(format!("user/{n:04}"), format!("value {n}"));
    }
    let good = client.write(write).await.unwrap();
    let export = || succeed(&["export", "--endpoints", &node.client]);
    let before = export();

    client.write(Write::new().delete_range("user/", "user/1").put("user/new", "by mistake")).await.unwrap();
    client.write(Write::new().delete("user/expires").put("user/1100", "overwritten").put("other", "2")).await.unwrap();
    let moment = format!("@{}", good.commit_ts_us);
    let undo = ["undo", "--prefix", "user/", "--to", &moment, "--endpoints", &node.client];
    let planned = succeed(&[&undo[..], &["--dry-run"]].concat());
    let rows: Vec<_> = planned.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    // The head, five of the deleted keys, the changed one, the created one, and a note.
    let others = ["put user/1100 changed value 1100 overwritten", "delete user/new created (no key) by mistake"];
    assert!(
        rows.len() == 9 && rows[1] == "put user/0000 deleted value 0 (no key)" && rows[6..8] == others,
        "{planned}"
    );
    let all = node.run(&[&undo[..5], &["--dry-run", "-o", "json"]].concat());
    let numbers = "deleted 1001 keys, changed 1 and created 1: 1002 to put, 1 to delete";
    assert!(String::from_utf8_lossy(&all.stderr).contains(numbers), "{all:?}");
    assert_eq!(all.stdout.lines().count(), 1000 + 3);
    let done = json(&[&undo[..], &["--yes"]].concat(), &[0]);
    assert_eq!((&done["put"], &done["deleted"], &done["to_lsn"]), (&1002.into(), &1.into(), &good.lsn.into()));

    // Only the key outside the prefix still differs.
    let after = export();
    let changed: Vec<_> = before.lines().filter(|l| !after.contains(l) && !l.contains("user/expires")).collect();
    assert_eq!((before.lines().count(), changed), (after.lines().count(), vec![r#"{"key":"other","value":"1"}"#]));
    assert_ne!(client.get("user/expires").await.unwrap().unwrap().expiry_us, 0);
    assert_eq!(succeed(&[&undo[..], &["--dry-run"]].concat()), "");
    let out = mainstay(&["undo", "other", "--to", "2 days ago", "--yes", "--endpoints", &node.client]);
    check_refusal(&out, "a moment before the first write", 1, &["no data yet"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_and_export_continue_after_the_primary_dies() {
    const KEYS: usize = 200;
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let client = cluster.client();
    // The values must not fit into the buffers of a scan.
    let mut good = 0;
    for n in 0..KEYS {
        good = client.put(format!("k{n:03}"), vec![b'x'; 64 << 10]).await.unwrap().lsn;
    }
    let primary = cluster.settled().await.node_id;
    let endpoints = cluster.endpoint_list();
    let spawn = |args: &[&str]| {
        let mut command = Command::new(BINARY);
        command.args(args).args(["--endpoints", &endpoints, "--timeout", "60s"]).stdout(Stdio::piped()).spawn().unwrap()
    };
    // The export stops in the middle, because nothing reads its output.
    let mut export = spawn(&["export"]);
    let mut exported = BufReader::new(export.stdout.take().unwrap());
    exported.fill_buf().unwrap();
    let deleted = client.write(Write::new().delete_range("k", "l")).await.unwrap().lsn;
    let mut changes = client.watch(deleted + 1, "k000", 0).await.unwrap();
    let undo = spawn(&["undo", "--prefix", "k", "--to", &good.to_string(), "--yes"]);
    while changes.next().await.unwrap().unwrap().operations.is_empty() {}
    cluster.node(primary).kill();

    assert_eq!(exported.lines().count(), KEYS);
    assert!(export.wait().unwrap().success());
    let done = undo.wait_with_output().unwrap();
    assert!(done.status.success() && done.stdout.starts_with(format!("put {KEYS} keys").as_bytes()), "{done:?}");
    assert_eq!(succeed(&["scan", "--keys-only", "--endpoints", &endpoints]).lines().count(), KEYS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_delete_is_one_line_and_one_event_and_can_be_reverted_alone() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let key = |n: u32| format!("a/{n:04}");
    client.write((0..1500).fold(Write::new().put("b", "old"), |write, n| write.put(key(n), "old"))).await.unwrap();
    let before = client.put(key(7), "newer").await.unwrap().lsn;
    let lsn =
        client.write(Write::new().delete_range("a/", "a0").put("b", "wrong").put("c", "wrong")).await.unwrap().lsn;
    let want = [format!("{before} put a/0007 newer"), format!("{lsn} delete a/0000 … a/1499 1500 keys")];
    assert_eq!(history(&node, &["--prefix", "a/", "--limit", "2"]), want);
    let as_json = node.run(&["history", "--prefix", "a/", "-o", "json"]).stdout;
    assert_eq!(String::from_utf8(as_json).unwrap().matches("\"delete\"").count(), 1000);
    let event = format!("a client at 127.0.0.1 deleted a range of keys; `mainstay undo --write {lsn}`");
    until("the event", async || succeed(&["events", "--endpoints", &node.client]), |all| all.contains(&event)).await;

    // A condition cannot see that the first key was created and deleted again.
    client.put(key(0), "created").await.unwrap();
    client.delete(key(0)).await.unwrap();
    for _ in 0..21 {
        client
            .write((0..500).fold(Write::new(), |write, n| write.put(format!("{}/{n}", key(400)), "new")))
            .await
            .unwrap();
    }
    client.put(key(1), "good").await.unwrap();
    let out = node.run(&["undo", "--write", &lsn.to_string(), "--yes"]);
    let said = String::from_utf8(out.stderr).unwrap();
    let (command, names) = said.split_once('\n').unwrap();
    assert!(command.contains(&format!("`mainstay undo --write {lsn} --yes")), "{said}");
    let listed: Vec<_> = names.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!((out.status.code(), listed), (Some(3), vec!["a/0000", "a/0001"]), "{said}");
    let found = crate::support::read_jsonl(&succeed(&["export", "--endpoints", &node.client]));
    let values =
        [&key(0), &key(1), &key(7), &key(1499), "a/0400/0", "b", "c"].map(|k| found.get(k).map(String::as_str));
    assert_eq!(values, [None, Some("good"), Some("newer"), Some("old"), Some("new"), Some("old"), None]);
    assert_eq!(found.len(), 1499 + 500 + 1);
    for lsn in ["1", "999999"] {
        check_refusal(&node.run(&["undo", "--write", lsn, "--yes"]), lsn, 5, &["there is no write at LSN"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_fails_with_the_restore_that_feeds_it() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    node.archived("user/1").await;
    node.archived("user/2").await;
    succeed(&["delete", "--prefix", "user/", "--yes", "--endpoints", &node.client]);
    succeed(&["put", "user/2", "good", "--ack", "archived", "--endpoints", &node.client]);
    let pipe = |target: &str| {
        let line = format!("'{BINARY}' restore {target} --prefix user/ | '{BINARY}' import - --if-absent");
        let mut shell = Command::new("sh");
        shell.args(["-c", &line]).env("MAINSTAY_REPOSITORY", &bucket).env("MAINSTAY_ENDPOINTS", &node.client);
        shell.env("TMPDIR", scratch.path()).output().unwrap()
    };
    for target in ["--to-restore-point missing", "--to-time soon"] {
        let out = pipe(target);
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.code() == Some(1) && said.contains("the restore that printed this input has failed"),
            "{said}"
        );
    }
    assert!(pipe("--before user/").status.success());
    assert_eq!(succeed(&["scan", "user/", "--endpoints", &node.client]), "user/1\t1\nuser/2\tgood\n");
    let mut names = std::fs::read_dir(scratch.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(!names.any(|name| name.to_string_lossy().starts_with("mainstay-restore")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_readable_repository_the_history_stands_in_for_the_log_and_nothing_older_is_guessed() {
    history_without_log(&[], "has no repository").await;
    let elsewhere = Scratch::new();
    history_without_log(&["--repository", &elsewhere.bucket()], "set MAINSTAY_REPOSITORY").await;
}

async fn history_without_log(flags: &[&str], refusal: &str) {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--set=storage.retained_log_bytes=0"]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    client.write(Write::new().put("a/1", "old").put("a/2", "old")).await.unwrap();
    let lsn = client.delete_prefix("a/").await.unwrap().lsn;
    client.put("a/2", "created").await.unwrap();
    client.delete("a/2").await.unwrap();
    let is_gone = async || {
        client.put("filler", vec![0; 15 << 20]).await.unwrap();
        client.watch(lsn + 2, "a/", lsn + 2).await.is_err_and(|e| e.code() == "LOG_GONE")
    };
    until("the end of the log", is_gone, |is_gone| *is_gone).await;
    client.put("a/3", "new").await.unwrap();
    let summary = node.run(&[&["history", "--prefix=a/", "--summary"], flags].concat());
    assert!(
        summary.status.success() && String::from_utf8_lossy(&summary.stderr).contains("are missing"),
        "{summary:?}"
    );
    let lsn = lsn.to_string();
    let undo = [&["undo", "--prefix=a/", "--write", &lsn, "--yes"], flags].concat();
    let out = node.run(&undo);
    assert!(out.status.code() == Some(3) && String::from_utf8_lossy(&out.stderr).contains("it is unknown"), "{out:?}");
    assert_eq!(succeed(&["scan", "a/", "--endpoints", &node.client]), "a/1\told\na/3\tnew\n");
    succeed(&["cluster", "drop-history", "--yes", "--endpoints", &node.client]);
    check_refusal(&node.run(&undo), "no history", 1, &[refusal]);
}

#[test]
fn an_empty_key_gets_a_warning() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let lsn = json(&["put", "a", "1", "--endpoints", &node.client], &[0])["lsn"].to_string();
    for key in ["", "a"] {
        let out = node.run(&["undo", key, "--to", &lsn, "--yes"]);
        assert!(
            out.status.success() && String::from_utf8_lossy(&out.stderr).contains("KEY is empty") == key.is_empty(),
            "{out:?}"
        );
    }
}

#[test]
fn an_empty_selector_changes_no_key_without_all() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let put = |key| json(&["put", key, "1", "--endpoints", &node.client], &[0])["lsn"].to_string();
    let [first, _, last] = ["a", "b", "c"].map(put);
    let file = scratch.join("all.jsonl").display().to_string();
    std::fs::write(&file, r#"{"key":"a","end":"","delete":true}"#).unwrap();
    check_refusal(&node.run(&["import", &file]), "import", 1, &["--all"]);
    for command in [
        &["delete", "--prefix", ""][..],
        &["delete", "", "--prefix"],
        &["delete", "--prefix", "", "--hex"],
        &["delete", "--range", "", ""],
        &["delete", "--range", "b", ""],
        &["delete", "--range", "", "b"],
        &["delete", "--prefix", "a", "--all"],
        &["undo", "--prefix", "", "--to", &first],
        &["undo", "--prefix", "", "--write", &last],
    ] {
        check_refusal(&node.run(&[command, &["--yes"]].concat()), &command.join(" "), 2, &["--all"]);
    }
    for (command, left) in [
        (&["delete", "--range", "c", "", "--all"][..], "a\t1\nb\t1\n"),
        (&["undo", "--all", "--to", &first], "a\t1\n"),
        (&["delete", "--all"], ""),
    ] {
        succeed(&[command, &["--yes", "--endpoints", &node.client]].concat());
        assert_eq!(succeed(&["scan", "--endpoints", &node.client]), left, "{command:?}");
    }
}
