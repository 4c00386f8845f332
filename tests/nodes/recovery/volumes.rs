//! Restores and standbys in directories that cannot be replaced: mount points and symbolic links.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::web::get;
use crate::support::{Scratch, TestNode, check_refusal, mainstay, refused, succeed, until};

fn back_up(scratch: &Scratch) {
    let mut node = TestNode::new(scratch, 9, &["--repository", &scratch.bucket()]);
    node.start();
    succeed(&["put", "key", "value", "--ack", "archived", "--endpoints", &node.client]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.stop();
}

fn restore(scratch: &Scratch, dir: &Path, more: &[&str]) -> Output {
    let bucket = scratch.bucket();
    mainstay(&[&["restore", "--to-latest", "--repository", &bucket, "--data", dir.to_str().unwrap()], more].concat())
}

async fn start_and_read(node: &mut TestNode) {
    node.start();
    let read = async || mainstay(&["get", "key", "--stale", "--endpoints", &node.client]);
    until("the restored key", read, |out| out.stdout == b"value").await;
}

#[tokio::test]
async fn a_restore_follows_a_link_and_leaves_lost_and_found_alone() {
    let scratch = Scratch::new();
    back_up(&scratch);
    let mut node = TestNode::new(&scratch, 1, &[]);
    let disk = scratch.join("disk");
    symlink(&disk, &node.data).unwrap();
    check_refusal(&restore(&scratch, &node.data, &[]), "a link to nothing", 1, &["is a link"]);
    fs::create_dir_all(disk.join("lost+found/kept")).unwrap();

    let printed = restore(&scratch, &node.data, &["--prefix", "k"]);
    assert!(printed.status.success() && !printed.stdout.is_empty(), "{printed:?}");
    assert_eq!(fs::read_dir(&disk).unwrap().count(), 1);

    for dir in [&node.data, &scratch.join("final-slash/")] {
        let out = restore(&scratch, dir, &[]);
        assert!(out.status.success(), "{out:?}");
    }
    start_and_read(&mut node).await;
    assert!(node.data.is_symlink() && disk.join("lost+found/kept").exists());
}

#[tokio::test]
async fn no_node_opens_an_unfinished_restore_but_a_standby_continues_it() {
    let scratch = Scratch::new();
    back_up(&scratch);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    fs::create_dir(&node.data).unwrap();
    for manifest in fs::read_dir(scratch.join("bucket/manifest")).unwrap() {
        flip(&manifest.unwrap().path());
    }
    // The log could replace the base backup.
    fs::rename(scratch.join("bucket/wal"), scratch.join("wal")).unwrap();
    assert!(!restore(&scratch, &node.data, &[]).status.success());
    refused(&node, "an unfinished restore", &["unfinished restore"]);
    fs::rename(scratch.join("wal"), scratch.join("bucket/wal")).unwrap();
    for manifest in fs::read_dir(scratch.join("bucket/manifest")).unwrap() {
        flip(&manifest.unwrap().path());
    }

    fs::write(node.data.join("precious"), "").unwrap();
    check_refusal(&restore(&scratch, &node.data, &[]), "a file of the user", 1, &["precious"]);
    fs::remove_file(node.data.join("precious")).unwrap();
    node.args.push("--standby".into());
    start_and_read(&mut node).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_hangup_removes_restored_keys_but_no_files_of_the_user_and_nohup_prevents_it() {
    use std::io::BufRead;
    use tokio::signal::unix::{SignalKind, signal};

    // With a handler here, a child does not ignore the signal even if the tests do.
    let _handler = signal(SignalKind::hangup()).unwrap();
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.start();
    // These do not fit into a pipe.
    let write = (0..20).fold(mainstay_client::Write::new(), |write, n| write.put(format!("k{n}"), [b'x'; 100_000]));
    mainstay_client::Client::connect([node.client.clone()]).unwrap().write(write).await.unwrap();
    node.archived("other").await;
    for (wrapper, code) in [("env", 130), ("nohup", 0)] {
        let dir = scratch.join(wrapper);
        fs::create_dir(&dir).unwrap();
        let mut command = Command::new(wrapper);
        command.args([crate::support::BINARY, "restore", "--to-latest", "--prefix", "k", "--data"]).arg(&dir);
        command.env("MAINSTAY_REPOSITORY", scratch.bucket());
        let mut child =
            command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).spawn().unwrap();
        let mut keys = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
        let mut said = std::io::BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        keys.next().unwrap().unwrap();
        fs::write(dir.join("keys.jsonl"), "").unwrap();
        assert!(Command::new("kill").args(["-HUP", &child.id().to_string()]).status().unwrap().success());
        assert!(code == 0 || said.any(|line| line.contains("stopping")));
        assert_eq!(keys.last().unwrap().unwrap().contains("incomplete"), code != 0);
        assert_eq!(child.wait().unwrap().code(), Some(code));
        let left: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["keys.jsonl"]);
    }
}

/// Damages a file, or undoes that.
fn flip(path: &Path) {
    fs::write(path, fs::read(path).unwrap().iter().map(|b| !b).collect::<Vec<_>>()).unwrap();
}

/// Returns a command that runs its arguments with a new ext4 at `dir`, of which 30 % are reserved for root.
fn on_ext4(dir: &Path) -> Vec<String> {
    let script =
        r#"mkdir "$0" && mkfs.ext4 -q -m 30 "$0.image" 512M >&2 && mount -o loop "$0.image" "$0" && exec "$@""#;
    ["unshare", "--mount", "sh", "-c", script, dir.to_str().unwrap()].map(str::to_owned).to_vec()
}

#[tokio::test]
#[ignore = "needs root and loop devices on Linux"]
async fn a_standby_starts_on_a_volume_and_shows_its_use_as_df_does() {
    let scratch = Scratch::new();
    back_up(&scratch);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--standby"]);
    node.under = on_ext4(&node.data);
    start_and_read(&mut node).await;
    let percentages = async || {
        let args = ["--mount", "--target", &node.pid().to_string(), "df", "--output=pcent"];
        let df =
            String::from_utf8(Command::new("nsenter").args(args).arg(&node.data).output().unwrap().stdout).unwrap();
        let metrics = get(&node, "/metrics").1;
        let metric = |name| metrics.lines().find_map(|l| l.strip_prefix(name)?.trim().parse::<f64>().ok());
        let used = 1.0 - metric("mainstay_disk_free_bytes")? / metric("mainstay_disk_size_bytes")?;
        Some((format!("{}%", (used * 100.0).ceil()), df.split_whitespace().last()?.to_owned()))
    };
    until("the percentage of df", percentages, |both| both.as_ref().is_some_and(|(own, df)| own == df)).await;
}
