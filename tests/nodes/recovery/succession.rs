//! A restored node is the successor of its cluster, a trial, or undecided.

use mainstay_bucket::{Answer, Bucket};

use crate::support::{Scratch, TestNode, check_refusal, json, succeed, until};

const ENFORCED: [&str; 6] =
    ["--archive-interval-ms", "50", "--set", "recovery.rpo=1s", "--set", "recovery.enforce_rpo=true"];

/// Restores the newest write into the directory of a node, and returns what the command prints.
fn restore(node: &TestNode, repository: &str, more: &[&str]) -> String {
    let restore = ["restore", "--repository", repository, "--data", node.data.to_str().unwrap(), "--to-latest"];
    succeed(&[&restore, more].concat())
}

/// Returns the flags after `--data DIR` of the first command in a text, as a shell splits them.
fn printed_flags(said: &str) -> Vec<String> {
    let command = said.split('`').nth(1).unwrap().strip_prefix("mainstay server --data ").unwrap();
    let shell = std::process::Command::new("sh").args(["-c", &format!("printf '%s\\n' {command}")]).output().unwrap();
    String::from_utf8(shell.stdout).unwrap().lines().skip(1).map(str::to_owned).collect()
}

async fn until_copied(node: &TestNode) {
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_command_continues_all_that_the_old_cluster_had() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let copy = format!("file://{}", scratch.join("copy").display());
    let mut old =
        TestNode::new(&scratch, 1, &["--repository", &bucket, "--copy-to", &copy, "--archive-interval-ms", "50"]);
    let settings = ["copy.keep=9d", "backup.schedule=0 3 * * *", "recovery.rpo=2s", "replication.mode=async"];
    old.args.extend(settings.iter().flat_map(|setting| ["--set", setting]).map(str::to_owned));
    old.start();
    old.archived("old").await;
    until_copied(&old).await;
    old.kill();

    let said = restore(&TestNode::new(&scratch, 3, &[]), &copy, &[]);
    let flags = printed_flags(&said).join(" ");
    assert!(
        flags.contains("backup.keep=9d") && !flags.contains("--copy-to") && said.contains("names no copy"),
        "{said}"
    );

    let mut new = TestNode::new(&scratch, 2, &[]);
    new.data = scratch.join("with space");
    let said = restore(&new, &bucket, &[]);
    assert!(said.contains("returns to mode async") && said.contains("--new-cluster"), "{said}");
    new.args = printed_flags(&said);
    assert!(settings[..3].iter().all(|setting| new.args.iter().any(|arg| arg == setting)), "{said}");
    new.args.push("--take-over".to_owned());
    new.start();
    new.archived("new").await;
    until_copied(&new).await;
    assert!(restore(&TestNode::new(&scratch, 4, &[]), &copy, &["--prefix", "new"]).contains("new"));
}

/// Gives a node a hook that appends each event and the role to a file. Returns a function that reads it.
fn add_hook(node: &mut TestNode) -> impl Fn() -> String + use<> {
    let file = node.data.with_extension("hook");
    let hook = format!("events.hook=echo $MAINSTAY_HOOK_EVENT $MAINSTAY_HOOK_ROLE >> {}", file.display());
    node.args.extend(["--set", &hook, "--set", "events.hook_on=info"].map(str::to_owned));
    move || std::fs::read_to_string(&file).unwrap_or_default()
}

async fn until_announced(calls: impl Fn() -> String) {
    until("the hook for a new primary", async || calls(), |calls| calls.contains("role_changed primary")).await;
}

async fn started(scratch: &Scratch, id: u64, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, id, args);
    node.start();
    node.archived("old").await;
    node
}

fn with_bucket(scratch: &Scratch, bucket: &Bucket) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &["--repository", &bucket.url(), "--archive-interval-ms", "50"]);
    node.env.extend(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "test".to_owned())));
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trial_runs_no_hook_and_holds_back_no_write_until_it_is_meant_to_stay() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let _production = started(&scratch, 1, &["--repository", &bucket]).await;
    let copied = [&["--repository", &bucket, "--take-over"][..], &ENFORCED].concat();
    let own = format!("file://{}", scratch.join("own").display());
    for (id, how, args) in [(2, &[][..], &[][..]), (3, &["--new-cluster"], &copied)] {
        let mut trial = TestNode::new(&scratch, id, args);
        restore(&trial, &bucket, how);
        let calls = add_hook(&mut trial);
        trial.start();
        until("a warning", async || trial.log(), |log| log.contains("runs no hook")).await;
        let archived = async || trial.run(&["put", "k", "1", "--ack", "archived", "--timeout", "2s"]).stderr;
        until("a refusal", archived, |said| String::from_utf8_lossy(said).contains("no repository")).await;
        // The second write would exceed the backlog that an enforced RPO allows.
        let large = scratch.join("large").display().to_string();
        std::fs::write(&large, format!("{{\"key\":\"k\",\"value\":\"{}\"}}\n", "x".repeat(1 << 20))).unwrap();
        for _ in 0..2 {
            succeed(&["import", &large, "--endpoints", &trial.client]);
        }
        trial.stop();
        assert_eq!(calls(), "");

        if args.is_empty() {
            trial.start();
            succeed(&["backup", "off", "--yes", "--endpoints", &trial.client]);
        } else {
            trial.args[1].clone_from(&own);
            trial.start();
            trial.archived("own").await;
        }
        until_announced(calls).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_from_before_a_takeover_is_undecided_while_the_newest_timeline_is_written() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut first = started(&scratch, 1, &["--repository", &bucket]).await;
    first.kill();
    let mut production = TestNode::new(&scratch, 2, &["--repository", &bucket, "--take-over"]);
    let mut node = TestNode::new(&scratch, 3, &[&["--repository", &bucket][..], &ENFORCED].concat());
    restore(&production, &bucket, &[]);
    restore(&node, &bucket, &[]);
    let announced = add_hook(&mut production);
    production.start();
    production.archived("new").await;
    until_announced(announced).await;
    let timeline = production.attention(&[]).await["timeline"].as_str().unwrap().to_owned();

    let calls = add_hook(&mut node);
    node.start();
    node.attention(&["archives nothing", &timeline]).await;
    let refused = until("a refusal", async || node.run(&["put", "k", "1"]), |out| !out.status.success()).await;
    check_refusal(&refused, "a write beyond the RPO", 8, &["--take-over"]);
    // The exit code depends on whether a write came in time.
    node.signal(rustix::process::Signal::TERM);
    node.ended();

    // Having had the repository does not make it the node's own.
    node.args.drain(..2 + ENFORCED.len());
    node.start();
    until("an event", async || node.log(), |log| log.contains("this cluster takes no backups")).await;
    node.stop();
    assert_eq!(calls(), "");
    production.attention(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hook_that_waits_for_the_bucket_is_reported_with_a_way_out() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let mut node = with_bucket(&scratch, &bucket);
    node.start();
    node.archived("k").await;
    node.kill();
    bucket.answer(|_| Some(Answer::refusal(503, "ServiceUnavailable", "down")));
    let calls = add_hook(&mut node);
    node.start();
    let says = ["the hook for a new primary waits", "cluster promote --accept-loss"];
    until("a warning", async || node.log(), |log| says.iter().all(|part| log.contains(part))).await;
    node.attention(&says).await;
    assert!(!calls().contains("role_changed primary"), "{}", calls());
    node.promote("--accept-loss");
    until_announced(calls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_warns_of_each_repository_that_it_inherits() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let copy = format!("file://{}", scratch.join("copy").display());
    let mut node = started(&scratch, 1, &["--repository", &bucket, "--copy-to", &copy, "--moved"]).await;
    node.stop();
    assert!(!node.log().contains("inherits"));
    node.args = vec!["--moved".to_owned()];
    node.start();
    let says = [format!("inherits archive.repository = {bucket}"), format!("inherits copy.repository = {copy}")];
    until("two warnings", async || node.log(), |log| says.iter().all(|part| log.contains(part))).await;
}
