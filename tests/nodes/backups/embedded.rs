//! An embedded database grows into a cluster, as in `docs/guides/embed.md`.

use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_backup::Backups;
use mainstay_bucket::Bucket;
use mainstay_client::Scan;
use mainstay_engine::Db;

use crate::support::stores::no_cloud;
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, example, json, refused, succeed, until};

fn bases(bucket: &str) -> usize {
    json(&["backup", "list", "--repository", bucket], &[0])["bases"].as_array().unwrap().len()
}

/// The program `examples/embed.rs`.
struct Shop(Child, Lines<BufReader<ChildStdout>>);

impl Shop {
    /// Sends a line. Returns the LSN and the number of orders when it is backed up.
    fn send(&mut self, line: &str) -> (String, usize) {
        writeln!(self.0.stdin.as_ref().unwrap(), "{line}").unwrap();
        let answer = self.1.next().unwrap().unwrap();
        let words: Vec<_> = answer.split([':', ' ']).collect();
        (words[0].to_owned(), words[2].parse().unwrap())
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_is_killed_restored_and_served_by_a_cluster_that_loses_its_first_node() {
    let scratch = Scratch::new();
    let store = Bucket::start();
    let old = TestNode::new(&scratch, 9, &[]);
    let bucket = store.url();
    let mut command = Command::new(example("embed"));
    command.arg(&old.data).arg(&bucket).envs(no_cloud());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut shop = Shop(child, lines);
    shop.send("tea");
    let (before, orders) = shop.send("cake");
    assert_eq!((orders, shop.send("oops").1), (2, 0));
    assert!(Db::open(&old.data).unwrap_err().to_string().contains("in use"));
    refused(&old, "the directory of a running program", &["in use"]);
    drop(shop);
    assert_eq!(Db::open(&old.data).unwrap().get("last").unwrap().unwrap(), b"2");

    assert_eq!(bases(&bucket), 1);
    succeed(&["backup", "verify", "--repository", &bucket]);
    succeed(&["drill", "run", "restore", "--repository", &bucket, "--rpo-seconds", "600", "--rto-seconds", "600"]);
    let mut first = TestNode::new(&scratch, 1, &["--repository", &bucket, "--take-over"]);
    let data = first.data.to_str().unwrap();
    let said = succeed(&["restore", "--repository", &bucket, "--to-lsn", &before, "--data", data]);
    assert!(said.contains("backup.schedule=every 6h") && said.contains("backup.keep=7d, 30 daily"), "{said}");
    assert!(said.contains("Db::open"), "{said}");
    assert_eq!(Db::open(data).unwrap().prefix("order/").count(), 2);

    first.start();
    let mut cluster = Cluster { nodes: vec![first], certificate: None };
    for id in [2, 3] {
        cluster.newcomer(&scratch, id, "voter").start();
    }
    cluster.node(1).archived("order/000003").await;
    until("a cluster that survives a failure", || cluster.whole(), |status| status.tolerated_failures == 1).await;
    cluster.node(1).kill();
    assert!(Db::open(&cluster.node(1).data).unwrap_err().to_string().contains("node of a cluster"));
    let client = cluster.client();
    client.put("order/000004", "milk").await.unwrap();
    let orders: Vec<_> = client.scan(Scan::prefix("order/")).await.unwrap().try_collect().await.unwrap();
    assert_eq!((orders.len(), &orders[1].value[..]), (4, &b"cake"[..]));
    let _ = until("the archive", || client.wait_archived(), Result::is_ok).await;
    let restored = succeed(&["restore", "--repository", &bucket, "--to-latest", "--prefix", "order/"]);
    assert!(restored.contains("tea") && restored.contains("milk"), "{restored}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_continues_the_repository_and_the_times_to_live_of_a_database() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &[]);
    let db = Db::open(&node.data).unwrap();
    let backups = Backups::builder(&bucket).schedule("every 6h").start(&db).unwrap();
    db.put("embedded", "1").unwrap();
    backups.flush(PATIENCE).unwrap();
    db.put_with_ttl("brief", "1", Duration::from_secs(2)).unwrap();
    db.close().unwrap();

    node.start();
    node.archived("served").await;
    until("the expiry", async || node.run(&["get", "brief"]).status.code(), |code| *code == Some(5)).await;
    node.attention(&[]).await;
    succeed(&["backup", "verify", "--repository", &bucket]);
    assert_eq!(bases(&bucket), 1);
    let restored = succeed(&["restore", "--repository", &bucket, "--to-latest", "--prefix", ""]);
    assert!(restored.contains("embedded") && restored.contains("served"), "{restored}");
}
