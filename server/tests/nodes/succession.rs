//! A restored node is the successor of its cluster, a trial, or undecided.

use crate::support::{Node, Scratch, json, succeed, until};

/// Restores the newest write into the directory of a node, and returns what the command prints.
fn restore(node: &Node, repository: &str, more: &[&str]) -> String {
    let restore = ["restore", "--repository", repository, "--data", node.data.to_str().unwrap(), "--to-latest"];
    succeed(&[&restore, more].concat())
}

/// Returns the flags after `--data DIR` of the first command in a text, as a shell splits them.
fn printed_flags(said: &str) -> Vec<String> {
    let command = said.split('`').nth(1).unwrap().strip_prefix("mainstay server --data ").unwrap();
    let shell = std::process::Command::new("sh").args(["-c", &format!("printf '%s\\n' {command}")]).output().unwrap();
    String::from_utf8(shell.stdout).unwrap().lines().skip(1).map(str::to_owned).collect()
}

async fn until_copied(node: &Node) {
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_command_continues_all_that_the_old_cluster_had() {
    let scratch = Scratch::new();
    let (bucket, copy) = (scratch.bucket(), format!("file://{}", scratch.join("copy").display()));
    let mut old = Node::new(&scratch, 1, &["--repository", &bucket, "--copy-to", &copy, "--archive-interval-ms", "50"]);
    let settings = ["copy.keep=9d", "backup.schedule=0 3 * * *", "recovery.rpo=2s", "replication.mode=async"];
    old.args.extend(settings.iter().flat_map(|setting| ["--set", setting]).map(str::to_owned));
    old.start();
    old.archived("old").await;
    until_copied(&old).await;
    old.kill();

    let said = restore(&Node::new(&scratch, 3, &[]), &copy, &[]);
    let flags = printed_flags(&said).join(" ");
    assert!(
        flags.contains("backup.keep=9d") && !flags.contains("--copy-to") && said.contains("names no copy"),
        "{said}"
    );

    let mut new = Node::new(&scratch, 2, &[]);
    new.data = scratch.join("with space");
    let said = restore(&new, &bucket, &[]);
    assert!(said.contains("`mainstay cluster mode async`") && said.contains("--new-cluster"), "{said}");
    new.args = printed_flags(&said);
    assert!(settings[..3].iter().all(|setting| new.args.iter().any(|arg| arg == setting)), "{said}");
    new.args.push("--take-over".to_owned());
    new.start();
    new.archived("new").await;
    until_copied(&new).await;
    assert!(restore(&Node::new(&scratch, 4, &[]), &copy, &["--prefix", "new"]).contains("new"));
}
