//! Mode `async` with a bound fails over by itself, and reports what that has lost.

use std::time::{Duration, Instant};

use crate::support::{
    Cluster, PATIENCE, Scratch, TestNode, check_refusal, json, kill_together, mainstay, refused, replaced, tls, until,
};
use mainstay_client::{Ack, Client, Consistency, Lease, Operation, ReadOptions, Tls, Write};

/// Runs a command as the administrator of a cluster with TLS. Returns its output.
fn admin(cluster: &Cluster, args: &[&str]) -> String {
    let certificate = cluster.certificate.as_ref().unwrap().display().to_string();
    let out = mainstay(&[args, &["--endpoints", &cluster.endpoint_list(), "--tls-cert", &certificate]].concat());
    assert!(matches!(out.status.code(), Some(0 | 3)), "{args:?}: {out:?}");
    String::from_utf8(out.stdout).unwrap()
}

/// Three data nodes and two witnesses. Without its replicas, the primary still has a majority, but commits nothing.
fn five_nodes(scratch: &Scratch) -> Cluster {
    let mut cluster = Cluster::with_tls(scratch, 5);
    let bucket = scratch.bucket();
    for node in &mut cluster.nodes {
        node.args.iter_mut().filter(|a| *a == "quorum").for_each(|a| *a = "async".into());
        let more = match node.id {
            1..=3 => vec!["--repository", &bucket, "--archive-interval-ms", "50"],
            _ => vec!["--part", "witness"],
        };
        node.args.extend(["--loss", "auto", "--max-lag", "16KiB"].into_iter().chain(more).map(str::to_owned));
    }
    cluster.start();
    cluster
}

/// Returns a client that uses only one node, and gives up soon.
fn impatient(cluster: &mut Cluster, id: u64) -> Client {
    let builder = Client::builder().endpoints([&cluster.node(id).client]).timeout(Duration::from_secs(1));
    builder.tls(tls(cluster.certificate.as_ref().unwrap())).no_retries().connect().unwrap()
}

fn replicas(cluster: &mut Cluster, primary: u64) -> impl Iterator<Item = &mut TestNode> {
    cluster.nodes.iter_mut().filter(move |n| n.id <= 3 && n.id != primary)
}

/// Kills the replicas, and writes a key that only the primary has. Returns the primary, the key and its version.
async fn write_alone(cluster: &mut Cluster) -> (u64, String, u64) {
    let end = Instant::now() + PATIENCE;
    for attempt in 0.. {
        let id = cluster.settled().await.node_id;
        kill_together(replicas(cluster, id));
        let key = format!("lost/{attempt}");
        match impatient(cluster, id).put(&*key, "1").await {
            Ok(written) => {
                assert_eq!(written.level, "local");
                return (id, key, written.lsn);
            }
            // On a busy machine, the primary can miss the witnesses as well.
            Err(e) => assert!(Instant::now() < end, "{e}"),
        }
        replicas(cluster, id).for_each(TestNode::start);
    }
    unreachable!()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_is_older_than_an_acknowledged_write_that_it_lacks() {
    let scratch = Scratch::new();
    let mut cluster = five_nodes(&scratch);
    let cache = cluster.client().cache("lost/").await.unwrap();
    let (_, key, _) = write_alone(&mut cluster).await;
    let written = Instant::now();
    let look = async || (written.elapsed(), cache.get(&key).unwrap());
    let (since, read) = until("some confirmations", look, |(since, _)| *since > Duration::from_secs(3)).await;
    assert!(read.entry.is_none() && read.age.unwrap() >= since, "{read:?}");
}

/// Checks that the primary shows nothing that it may lose, and stops at the bound.
async fn check_isolated(cluster: &mut Cluster, id: u64, lost: &str, lease: &Lease) {
    let addr = cluster.node(id).client.clone();
    let client = cluster.client();
    let alone = impatient(cluster, id);
    let status = || async { client.status(&addr).await.unwrap() };
    // A read of another key does not wait for the replicas.
    let read = || async { alone.get("kept").await.is_ok_and(|e| e.is_some()) || status().await.role != "primary" };
    until("a read of another key", read, |done| *done).await;
    assert!(
        alone.get(lost).await.is_err(),
        "a read must neither miss an acknowledged write nor show one that is not safe"
    );
    let other = alone.transaction(async |tx| tx.get("kept").await);
    assert!(other.await.is_err(), "the later reads of a transaction would miss the acknowledged write");
    let recent = ReadOptions { consistency: Consistency::MaxLag(Duration::from_millis(1)), at_lsn: 0 };
    assert!(alone.get_with(lost, recent).await.is_err(), "the data is as old as the write that it lacks");
    assert!(alone.write(Write::new().put_leased("lock", "1", lease)).await.is_err(), "a lock waits for its commit");
    let fill = || async {
        assert!(alone.put("large", vec![0; 20 << 10]).await.is_err(), "this write alone exceeds the bound");
        status().await
    };
    until("the bound", fill, |s| s.role != "primary" || s.bounded_loss.unwrap().holds_writes).await;
    assert!(alone.put("held", "1").await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_failover_loses_only_what_nobody_has_seen_and_reports_it() {
    let scratch = Scratch::new();
    let mut cluster = five_nodes(&scratch);
    let client = cluster.client();
    client.create_user("app", "read-write", &[], false).await.unwrap();
    let token = client.create_token("app").await.unwrap().token;
    let kept = client.write(Write::new().put("kept", "1").ack(Ack::Archived)).await.unwrap();
    admin(&cluster, &["backup", "create"]);
    let mut standby =
        TestNode::new(&scratch, 9, &["--repository", &scratch.bucket(), "--standby", crate::support::OPEN]);
    standby.start();
    let survives = "any 1 node now without an operator, and loses at most 16.00 KiB";
    until("status", || async { admin(&cluster, &["status"]) }, |text| text.contains(survives)).await;
    let mut changes = client.watch(kept.lsn + 1, "", 0).await.unwrap();

    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    let (old, lost, version) = write_alone(&mut cluster).await;
    check_isolated(&mut cluster, old, &lost, &lease).await;
    let timeline = client.status(&cluster.node(old).client).await.unwrap().timeline;
    cluster.node(old).kill();
    replicas(&mut cluster, old).for_each(TestNode::start);

    let ca = std::fs::read(scratch.join("certs/ca.crt")).unwrap();
    let user = Client::builder().endpoints(cluster.endpoints()).tls(Tls::new(ca)).token(token).connect().unwrap();
    let put = || async { user.write(Write::new().put("after", "1").ack(Ack::Archived)).await };
    let after = until("a write of the user", put, Result::is_ok).await.unwrap();
    assert!(after.lsn > version + 10, "no write gets the version of a lost one");
    assert_eq!(client.get(&*lost).await.unwrap(), None);
    loop {
        let operations = changes.next().await.unwrap().unwrap().operations;
        let puts =
            |name: &str| operations.iter().any(|o| matches!(o, Operation::Put { key, .. } if key == name.as_bytes()));
        assert!(!puts(&lost) && !puts("large"), "{operations:?}");
        if puts("after") {
            break;
        }
    }
    let get = || async { mainstay(&["get", "after", "--stale", "--endpoints", &standby.client]).stdout };
    until("the standby to follow", get, |value| value == b"1").await;
    assert_eq!(cluster.primary().await.timeline, timeline);
    check_reports(&mut cluster, old, &lost).await;
}

/// Checks the reports before and after the old primary returns.
async fn check_reports(cluster: &mut Cluster, old: u64, lost: &str) {
    let bound = "at most 16.00 KiB of acknowledged writes are lost";
    until("the event", || async { admin(cluster, &["events"]) }, |text| text.contains(bound)).await;
    let before = cluster.primary().await;
    let status = admin(cluster, &["status"]);
    cluster.node(old).start();
    until("the event", || async { admin(cluster, &["events"]) }, |text| text.contains("continued without")).await;
    let now = cluster.whole().await;
    // A busy machine can cause another failover.
    if now.epoch == before.epoch && before.failover_loss.is_some_and(|l| l.node_id == old) {
        assert!(status.contains(bound), "{status}");
        assert_eq!(before.failover_loss.unwrap().records, None);
        // The primary learns the size after the old one has reported it.
        until("the event", || async { admin(cluster, &["events"]) }, |text| text.contains("records were lost")).await;
        let now = cluster.primary().await;
        assert!(now.epoch != before.epoch || now.failover_loss.unwrap().records >= Some(1), "{now:?}");
    }
    let list = admin(cluster, &["cluster", "lost-writes"]);
    assert!(list.contains("possibly") && !list.contains("never"), "{list}");
    let export = admin(cluster, &["cluster", "lost-writes", "--export"]);
    assert!(export.contains(lost) && !export.contains("held"), "{export}");
    let node = cluster.node(old);
    assert!(replaced(&node.data).is_empty() && !node.log().contains("restarting"), "it cuts its tail: {}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_two_data_nodes_status_says_when_there_is_no_automatic_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "async", &[]);
    cluster.node(3).args.extend(["--part".into(), "witness".into()]);
    cluster.start();
    let nodes = cluster.endpoint_list();
    let mode = |flags: &[&str]| mainstay(&[&["cluster", "mode", "--endpoints", &nodes], flags].concat());
    check_refusal(&mode(&["async", "--loss", "auto"]), "no bound", 2, &["--max-lag"]);
    check_refusal(&mode(&["quorum", "--max-lag", "5s"]), "another mode", 2, &["mode async"]);
    let set = || async { mode(&["async", "--loss", "auto", "--max-lag", "5s"]) };
    until("the new mode", set, |out| out.status.success()).await;
    let status = || async { json(&["status", "--endpoints", &nodes], &[0, 3]) };
    let is_protected = |s: &serde_json::Value| s["bounded_loss"]["survives_node_failures"] == 1;
    let whole = until("an automatic failover to be possible", status, is_protected).await;
    assert_eq!((&whole["survives_node_failures"], &whole["bounded_loss"]["max_lag_ms"]), (&0.into(), &5000.into()));

    let replica = 3 - cluster.settled().await.node_id;
    cluster.node(replica).kill();
    let text = format!("no automatic failover until node {replica} has returned");
    until("the warning", status, |s| s["attention"].to_string().contains(&text)).await;
    // The exit code says that the write has fewer copies than intended.
    let put = || async { mainstay(&["put", "alone", "1", "--endpoints", &nodes]).status.code() };
    until("a write with one copy", put, |code| *code == Some(3)).await;

    let node = cluster.node(replica);
    node.args.extend(["--max-lag".into(), "1s".into()]);
    refused(node, "another bound", &["--loss auto and --max-lag 5s"]);
    node.args.truncate(node.args.len() - 2);
    node.start();
    until("an automatic failover to be possible again", status, is_protected).await;
    let primary = cluster.settled().await.node_id;
    cluster.node(primary).kill();
    let get = || async { mainstay(&["get", "alone", "--endpoints", &nodes]).stdout };
    until("the other node to take over", get, |value| value == b"1").await;
}
