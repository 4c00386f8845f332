//! What `undo` and the reads of the past do beyond the history window when something is missing, and while clients go on writing.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use mainstay_client::{Ack, Client, Write};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Pid, Signal, kill_process};

use super::deploys::forget;
use crate::security::plain_users::{ADMIN, client, with_users};
use crate::support::{BINARY, Scratch, TestNode, check_refusal, mainstay, read_jsonl, succeed, until};

fn start(scratch: &Scratch, more: &[&str]) -> (TestNode, Client) {
    let mut node =
        TestNode::new(scratch, 1, &[&["--repository", &scratch.bucket(), "--archive-interval-ms=50"], more].concat());
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    (node, client)
}

/// Makes a write that gets a log object of its own. Returns its LSN.
async fn archived(client: &Client, write: Write) -> String {
    client.write(write.ack(Ack::Archived)).await.unwrap().lsn.to_string()
}

fn drop_history(node: &TestNode) {
    succeed(&["cluster", "drop-history", "--yes", "--endpoints", &node.client]);
}

fn said(out: &Output) -> String {
    String::from_utf8_lossy(&out.stderr).into_owned()
}

fn scan(node: &TestNode, prefix: &str) -> String {
    succeed(&["scan", prefix, "--endpoints", &node.client]).replace(['\t', '\n'], " ")
}

fn files_under(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_under(&path) } else { vec![path] }).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_of_an_event_works_without_history_and_log() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch, &[]);
    let keys = [&b"a/1"[..], b"a/2", b"a/3", b"a/\xff"];
    let good = archived(&client, keys.into_iter().fold(Write::new(), |write, key| write.put(key, "old"))).await;
    let lsn = archived(&client, Write::new().delete_prefix("a/")).await;
    client.delete("a/2").await.unwrap();
    client.put("a/3", "new").await.unwrap();
    let command = format!("`mainstay undo --write {lsn}`");
    until("the event", async || succeed(&["events", "--endpoints", &node.client]), |all| all.contains(&command)).await;
    forget(&client, &node.client).await;

    assert_eq!(succeed(&["get", "--hex", "612fff", "--at", &good, "--endpoints", &node.client]), "6f6c64\n");
    let summary =
        crate::support::json(&["history", "--prefix=a/", "--since=1d", "--summary", "--endpoints", &node.client], &[0]);
    assert_eq!((&summary["puts"], &summary["deletes"]), (&5.into(), &5.into()), "{summary}");
    assert_eq!((summary["largest"][1]["lsn"].to_string(), &summary["largest"][1]["deletes"]), (lsn.clone(), &4.into()));
    let listed =
        succeed(&["history", "--prefix=a/", "--since=1d", "--until", &lsn, "--limit=1", "--endpoints", &node.client]);
    assert!(listed.starts_with(&lsn) && listed.ends_with("4 keys\n") && listed.lines().count() == 1, "{listed}");

    let out = node.run(&["undo", "--write", &lsn, "--yes"]);
    assert!(out.status.code() == Some(3) && said(&out).contains("a/2 was changed meanwhile"), "{out:?}");
    assert_eq!(scan(&node, "a/"), r"a/1 old a/3 new a/\xff old ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repository_that_cannot_prove_the_past_is_refused() {
    let [scratch, other, copy] = [(); 3].map(|()| Scratch::new());
    let key = scratch.join("key").display().to_string();
    succeed(&["backup", "create-key", &key]);
    let (node, client) = start(&scratch, &["--key-file", &key]);
    start(&other, &[]).0.archived("a").await;
    archived(&client, Write::new().put("a", "good")).await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let bad = archived(&client, Write::new().put("a", "bad")).await;
    succeed(&["backup", "copy", "--to", &copy.bucket(), "--key-file", &key, "--endpoints", &node.client]);
    let bucket = PathBuf::from(scratch.bucket().trim_start_matches("file://"));
    let before = files_under(&bucket.join("wal"));
    archived(&client, Write::new().put("a", "later")).await;
    let later: Vec<_> = files_under(&bucket.join("wal")).into_iter().filter(|path| !before.contains(path)).collect();
    client.put("a", "bad").await.unwrap();
    forget(&client, &node.client).await;

    let undo = |more: &[&str]| node.run(&[&["undo", "a", "--write", &bad, "--yes"], more].concat());
    check_refusal(&undo(&[]), "no key", 1, &["MAINSTAY_KEY_FILE"]);
    let elsewhere = format!("file://{}", scratch.join("elsewhere").display());
    check_refusal(&undo(&["--repository", &elsewhere]), "no repository", 1, &["MAINSTAY_REPOSITORY", "credentials"]);
    let foreign = undo(&["--repository", &other.bucket()]);
    check_refusal(&foreign, "another cluster", 1, &["timeline", "another cluster"]);
    assert!(!said(&foreign).contains("waiting"), "{foreign:?}");
    let lagging = undo(&["--repository", &copy.bucket(), "--key-file", &key]);
    check_refusal(&lagging, "a copy that lags", 1, &["the archive ends at", "does not have that record"]);
    later.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    check_refusal(&undo(&["--key-file", &key]), "a gap", 1, &["does not guess"]);
    assert_eq!(scan(&node, "a"), "a bad ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_ancestors_of_the_timeline_count() {
    let scratch = Scratch::new();
    let (mut node, client) = start(&scratch, &["--take-over"]);
    let good = archived(&client, Write::new().put("k/1", "good").put("k/2", "good")).await;
    let bad = archived(&client, Write::new().put("k/1", "bad").put("k/2", "bad")).await;
    let undone = archived(&client, Write::new().put("k/1", "undone")).await;
    node.stop();
    node.data = scratch.join("restored");
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", node.data.to_str().unwrap(), "--to-lsn", &bad]);
    node.start();
    node.archived("k/2").await;
    forget(&client, &node.client).await;

    let undo = |to: &str, until: &str| node.run(&["undo", "--prefix=k/", "--to", to, "--until", until, "--yes"]);
    check_refusal(&undo(&good, &undone), "an undone LSN", 1, &["undone"]);
    check_refusal(&undo(&bad, &good), "moments in the wrong order", 2, &["is before --to"]);
    assert_eq!(undo(&good, &bad).status.code(), Some(3));
    assert_eq!(scan(&node, "k/"), "k/1 good k/2 1 ");
    let listed = succeed(&["history", "k/1", "--since=1d", "--endpoints", &node.client]);
    assert_eq!(listed.lines().filter_map(|line| line.rsplit('\t').next()).collect::<Vec<_>>(), ["good", "bad", "good"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_right_after_a_restore_waits_for_the_new_timeline() {
    let scratch = Scratch::new();
    let (mut node, client) = start(&scratch, &["--take-over"]);
    let good = archived(&client, Write::new().put("key", "good")).await;
    archived(&client, Write::new().put("key", "bad")).await;
    node.stop();
    // The node registers its timeline within moments. So the command reads a copy, which catches up when this test says so.
    let copy_to = |name: &str| {
        let url = format!("file://{}", scratch.join(name).display());
        succeed(&["backup", "copy", "--repository", &scratch.bucket(), "--to", &url]);
        url
    };
    let late = copy_to("late");
    node.data = scratch.join("restored");
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", node.data.to_str().unwrap(), "--to-latest"]);
    node.start();
    drop_history(&node);
    node.archived("other").await;
    copy_to("current");

    let get = ["get", "key", "--at", &good, "--repository", &late, "--endpoints", &node.client];
    let mut waiting = Command::new(BINARY).args(get).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(waiting.stderr.take().unwrap()).lines().map(Result::unwrap);
    let about_the_timeline = lines.find(|line| line.contains("timeline")).unwrap();
    assert!(about_the_timeline.starts_with("waiting up to"), "{about_the_timeline}");
    renameat_with(CWD, scratch.join("current"), CWD, scratch.join("late"), RenameFlags::EXCHANGE).unwrap();
    let rest: Vec<_> = lines.collect();
    assert_eq!(waiting.wait_with_output().unwrap().stdout, b"good", "{rest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_reads_only_its_own_keys_in_the_archive() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let admin = client(&cluster, ADMIN);
    admin.create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    let token = admin.create_token("app").await.unwrap().token;
    let good = archived(&admin, Write::new().put("app/1", "mine").put("secret/1", "theirs")).await;
    let bad = archived(&admin, Write::new().delete("app/1").delete("secret/1")).await;
    let run = |token: &str, args: &[&str]| {
        let flags = ["--endpoints", &cluster.endpoint_list(), "--token-without-tls"];
        Command::new(BINARY).args(args).args(flags).env("MAINSTAY_TOKEN", token).output().unwrap()
    };
    assert!(run(ADMIN, &["cluster", "drop-history", "--yes"]).status.success());
    for args in [
        &["get", "secret/1", "--at", &good][..],
        &["export", "--at", &good],
        &["history", "--prefix=secret/", "--since=1d"],
        &["history", "--prefix=secret/", "--since=1d", "--summary"],
        &["history", "--prefix=secret/", "--since=1d", "--until", &bad],
        &["undo", "--write", &bad, "--dry-run"],
        &["undo", "--all", "--to", &good, "--dry-run"],
    ] {
        let out = run(&token, args);
        let printed = String::from_utf8_lossy(&out.stdout);
        assert!(
            said(&out).contains("may only use") && !out.status.success() && !printed.contains("secret"),
            "{args:?}: {out:?}"
        );
    }
    let before = run("", &["restore", "--repository", &scratch.bucket(), "--before=app/1", "--prefix=app/"]);
    check_refusal(&before, "a node that rejects the shell", 1, &["a node is running", "MAINSTAY_TOKEN", "--no-wait"]);
    let out = run(&token, &["undo", "--write", &bad, "--prefix=app/", "--yes"]);
    assert!(out.status.success() && said(&out).contains("this command reads"), "{out:?}");
    assert_eq!(run(ADMIN, &["scan"]).stdout, b"app/1\tmine\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_undo_continues_and_revives_no_key_that_a_client_deletes_meanwhile() {
    const KEYS: usize = 20_000;
    let scratch = Scratch::new();
    let (node, client) = start(&scratch, &[]);
    let key = |n: usize| format!("k/{n:05}");
    let good = client.write((0..KEYS).fold(Write::new(), |write, n| write.put(key(n), "good"))).await.unwrap();
    let bad = client.write(Write::new().delete_prefix("k/").ack(Ack::Archived)).await.unwrap().lsn;
    drop_history(&node);
    let mut changes = client.watch(bad + 1, key(0), 0).await.unwrap();
    let mut first = tokio::process::Command::new(BINARY);
    first.args([
        "undo",
        "--prefix=k/",
        "--to",
        &format!("@{}", good.commit_ts_us),
        "--yes",
        "--endpoints",
        &node.client,
    ]);
    let mut first = first.stderr(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    tokio::select! {
        biased;
        change = changes.next() => drop(change.unwrap()),
        _ = first.wait() => panic!("the undo has written nothing: {:?}", first.wait_with_output().await),
    }
    first.start_kill().unwrap();
    let first = said(&first.wait_with_output().await.unwrap());
    let command = first.split('`').nth(1).expect(&first).replacen("mainstay", "\"$0\"", 1);
    assert!(command.contains(&format!("--to {} --until ", good.lsn)), "{first}");

    // Some of these deletes fall between the undo's look at the log and its write.
    let mut second = Box::pin(tokio::process::Command::new("sh").args(["-c", &command, BINARY]).output());
    let mut expected: std::collections::BTreeMap<_, _> = (0..KEYS).map(|n| (key(n), "good".to_owned())).collect();
    let mut deletes = 0;
    let second = loop {
        let keys = || (0..KEYS / 1000).map(|batch| key(batch * 1000 + deletes % 500));
        client.write(keys().fold(Write::new(), Write::delete)).await.unwrap();
        keys().for_each(|key| _ = expected.remove(&key));
        deletes += 1;
        if let Some(out) = futures::FutureExt::now_or_never(&mut second) {
            break out.unwrap();
        }
    };
    assert!(matches!(second.status.code(), Some(0 | 3)), "{second:?}");
    crate::support::assert_same(&expected, &read_jsonl(&succeed(&["export", "k/", "--endpoints", &node.client])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_keys_are_private_and_are_removed_after_a_signal() {
    let [scratch, temporary] = [(); 2].map(|()| Scratch::new());
    let (node, client) = start(&scratch, &[]);
    let good =
        archived(&client, (0..20_000).fold(Write::new(), |write, n| write.put(format!("k/{n}"), [b'x'; 100]))).await;
    drop_history(&node);
    for signal in [Signal::TERM, Signal::INT] {
        let mut export = Command::new(BINARY);
        export.args(["export", "--at", &good, "--endpoints", &node.client]).env("TMPDIR", temporary.path());
        let mut export = export.stdout(Stdio::piped()).spawn().unwrap();
        // The export stops in the middle, because nothing reads its output.
        let mut exported = BufReader::new(export.stdout.take().unwrap());
        exported.fill_buf().unwrap();
        let modes = || {
            let entries = std::fs::read_dir(temporary.path()).unwrap();
            Vec::from_iter(entries.map(|entry| entry.unwrap().metadata().unwrap().permissions().mode() & 0o777))
        };
        assert_eq!(modes(), [0o700]);
        kill_process(Pid::from_child(&export), signal).unwrap();
        exported.lines().for_each(drop);
        export.wait().unwrap();
        assert_eq!(modes(), [0; 0], "{signal:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn before_refuses_while_the_archive_lacks_writes_of_a_running_node() {
    let [scratch, copy] = [(); 2].map(|()| Scratch::new());
    let (mut node, client) = start(&scratch, &[]);
    client.put("user/1", "last year").await.unwrap();
    archived(&client, Write::new().delete_prefix("user/")).await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    succeed(&["backup", "copy", "--to", &copy.bucket(), "--endpoints", &node.client]);
    client.put("user/1", "today").await.unwrap();
    client.delete_prefix("user/").await.unwrap();
    let endpoint = node.client.clone();
    let before = |url: &str| {
        mainstay(&["restore", "--before=user/", "--prefix=user/", "--repository", url, "--endpoints", &endpoint])
    };
    let value = |out: Output| read_jsonl(str::from_utf8(&out.stdout).unwrap())["user/1"].clone();
    assert_eq!(value(before(&scratch.bucket())), "today");
    check_refusal(&before(&copy.bucket()), "a copy that lags", 1, &["has written up to LSN", "--no-wait"]);
    node.stop();
    assert_eq!(value(before(&copy.bucket())), "last year");
}
