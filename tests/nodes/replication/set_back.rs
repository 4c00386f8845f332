//! A disk is rolled back to a snapshot, so its node has an older log than the archive or the other nodes have seen.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::proxy::{Fault, Proxy};
use crate::support::stores::S3;
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, free_port, json, mainstay, refused, succeed, until, web};

/// Kills the node, and copies its data.
fn disk_image(node: &mut TestNode) -> PathBuf {
    node.kill();
    let copy = node.data.with_extension("snapshot");
    assert!(Command::new("cp").arg("-a").args([&node.data, &copy]).status().unwrap().success());
    copy
}

/// Kills the node, and rolls its data back. The lock files keep their inodes, as in a snapshot of a whole disk.
fn set_back(node: &mut TestNode, image: &Path) {
    node.kill();
    let mut clear = Command::new("find");
    assert!(clear.arg(&node.data).args(["-type", "f", "!", "-name", "*LOCK", "-delete"]).status().unwrap().success());
    assert!(Command::new("cp").arg("-a").arg(image.join(".")).arg(&node.data).status().unwrap().success());
}

/// Returns a stopped node whose archive has the key `archived`, which it has lost.
async fn behind_its_archive(scratch: &Scratch, repository: &str) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &["--repository", repository, "--archive-interval-ms", "50"]);
    node.start();
    node.archived("old").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let copy = disk_image(&mut node);
    node.start();
    node.archived("archived").await;
    set_back(&mut node, &copy);
    node
}

/// Returns the keys and values that a restore of the newest write finds.
fn restored(scratch: &Scratch, repository: &str, more: &[&str]) -> String {
    let data = scratch.join("restored").display().to_string();
    succeed(&[&["restore", "--repository", repository, "--data", &data, "--to-latest", "--prefix", ""], more].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_behind_the_copy_or_empty_does_not_lead() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let copy = format!("file://{}", scratch.join("copy").display());
    let flags = ["--repository", &bucket, "--copy-to", &copy, "--archive-interval-ms", "50"];
    let mut node = TestNode::new(&scratch, 1, &flags);
    let copied = async |node: &TestNode, key| {
        node.archived(key).await;
        let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
        until("a current copy", status, |s| s["copy"]["rpo_records"] == 0).await;
    };
    node.start();
    copied(&node, "old").await;
    // The first repository is on the same machine.
    let image = disk_image(&mut node);
    let first = scratch.join("bucket");
    assert!(Command::new("cp").arg("-a").args([&first, &scratch.join("image")]).status().unwrap().success());
    node.start();
    copied(&node, "copied").await;
    set_back(&mut node, &image);
    std::fs::remove_dir_all(&first).unwrap();
    refused(&TestNode::new(&scratch, 2, &flags), "an empty node", &[&format!("{copy} belongs to a cluster")]);
    std::fs::rename(scratch.join("image"), &first).unwrap();
    node.start();
    node.attention(&["in the copy", "does not lead"]).await;
    assert!(restored(&scratch, &copy, &[]).contains("copied"));

    node.promote("--accept-loss");
    copied(&node, "new").await;
    let latest = restored(&scratch, &copy, &[]);
    assert!(latest.contains("new") && latest.contains("old") && !latest.contains("copied"), "{latest}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn a_node_that_learns_late_that_it_is_behind_serves_but_archives_nothing() {
    let scratch = Scratch::new();
    let s3 = S3::of(&scratch);
    let proxy = Proxy::before(&s3.endpoint);
    let bucket = s3.through(&proxy.addr);
    let mut node = behind_its_archive(&scratch, &bucket).await;
    proxy.set(Fault::Reset);
    node.start();
    // The log becomes longer than the archive, so only the hash shows the difference.
    for i in 0..10 {
        until("a write", async || node.run(&["put", &format!("new/{i}"), "1"]), |out| out.status.success()).await;
    }
    node.attention(&["it is not known whether the repository has newer writes"]).await;
    proxy.set(Fault::None);
    let status = node.attention(&["archives nothing", "rolled back"]).await;
    assert!(web::get(&node, "/metrics").1.contains("mainstay_archive_diverged 1"));
    assert!(node.run(&["put", "served", "1"]).status.success());
    assert!(!node.run(&["put", "promised", "1", "--ack", "archived", "--timeout", "2s"]).status.success());
    assert!(!node.run(&["backup", "create"]).status.success());
    let latest = restored(&scratch, &bucket, &[]);
    assert!(latest.contains("archived") && !latest.contains("new/"), "{latest}");

    node.promote("--accept-loss");
    node.archived("decided").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    assert!(web::get(&node, "/metrics").1.contains("mainstay_archive_diverged 0"));
    // The old timeline never archived the last writes before the promotion.
    assert!(succeed(&["backup", "verify", "--repository", &bucket]).contains("accepted gap"));
    node.attention(&["left behind"]).await;
    let latest = mainstay(&["restore", "--repository", &bucket, "--to-latest", "--prefix", ""]);
    let [keys, said] = [&latest.stdout, &latest.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(latest.status.code() == Some(3) && keys.contains("served") && said.contains("left behind"), "{latest:?}");
    assert!(restored(&scratch, &bucket, &["--timeline", status["timeline"].as_str().unwrap()]).contains("archived"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_starts_over_although_the_node_has_reached_its_lsn_again() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let image = disk_image(cluster.node(1));
    cluster.start();
    let client = cluster.client();
    client.put("c/lost", "v").await.unwrap();
    let cache = client.cache("c/").await.unwrap();
    set_back(cluster.node(1), &image);

    // The cache does not see the node before it has written again.
    let address = std::mem::replace(&mut cluster.node(1).client, format!("127.0.0.1:{}", free_port()));
    cluster.start();
    cluster.client().put("c/new", "v").await.unwrap();
    cluster.node(1).kill();
    cluster.node(1).client = address;
    cluster.start();
    let keys = async || cache.entries().unwrap().0.into_iter().map(|entry| entry.key).collect::<Vec<_>>();
    until("the keys of the node", keys, |keys| *keys == [b"c/new"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_if_the_cluster_has_lost_what_it_has_passed() {
    // The node is behind the watches, or has used their LSNs again.
    for new_writes in [0, 20] {
        let scratch = Scratch::new();
        let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
        cluster.start();
        let image = disk_image(cluster.node(1));
        cluster.start();
        let client = cluster.client();
        let mut busy = client.watch(0, "k", 0).await.unwrap();
        for _ in 0..5 {
            let lsn = client.put("k", "lost").await.unwrap().lsn;
            assert_eq!(busy.next().await.unwrap().unwrap().lsn, lsn);
        }
        let quiet = client.watch(0, "k", 0).await.unwrap();
        set_back(cluster.node(1), &image);
        cluster.start();
        for _ in 0..new_writes {
            client.put("k", "new").await.unwrap();
        }
        for mut watch in [busy, quiet] {
            let ended = tokio::time::timeout(PATIENCE, watch.next()).await.expect("the watch goes on");
            assert_eq!(ended.unwrap_err().code(), "LOG_GONE", "{new_writes}");
        }

        // A restart loses nothing.
        let mut watch = client.watch(0, "k", 0).await.unwrap();
        cluster.node(1).kill();
        cluster.start();
        let lsn = client.put("k", "last").await.unwrap().lsn;
        assert_eq!(watch.next().await.unwrap().unwrap().lsn, lsn);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_starts_beyond_the_log_gets_a_warning() {
    const SAYS: &str = "the log ends at LSN";
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let client = cluster.client();
    let node = &cluster.nodes[0];
    let last = client.put("k", "v").await.unwrap().lsn;
    client.watch(last + 1, "", 0).await.unwrap();
    let out = node.run(&["watch", "--from", "1000000", "--to", "1"]);
    assert!(String::from_utf8_lossy(&out.stderr).contains(SAYS), "{out:?}");
    let log = until("the warning", async || node.log(), |log| log.contains(SAYS)).await;
    assert!(log.lines().filter(|line| line.contains(SAYS)).all(|line| line.contains("LSN 1000000")), "{log}");
}
