//! The archive has no gap after a restart of all nodes or the loss of the primary, even if much of
//! the log is not archived yet.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::support::{
    Cluster, PATIENCE, Scratch, TestNode, assert_same, check_refusal, json, mainstay, read_jsonl, succeed, until,
};
use mainstay_bucket::{Answer, Bucket};
use mainstay_client::{Client, Write};
use mainstay_proto::v1::StatusResponse;

const VALUE_BYTES: usize = 32 << 10;
const BATCH: usize = 16;
/// Enough data that the flushed tables reach beyond the first log segment.
const BATCHES: usize = 56;

/// Small segments and memtables.
fn arguments(scratch: &Scratch, bucket: &Bucket, retained: &str) -> Vec<String> {
    let config = scratch.join("small.toml");
    let text = format!(
        "[storage]\nmemory_limit = '32MiB'\nmemtable_bytes = '1MiB'\nsegment_bytes = '21MiB'\nretained_log_bytes = '{retained}'\n"
    );
    std::fs::write(&config, text).unwrap();
    ["--repository", &bucket.url(), "--config", config.to_str().unwrap()].map(str::to_owned).to_vec()
}

/// A value that does not compress by much, the same for the same key.
fn value(key: &str) -> String {
    let mut random = vec![0; VALUE_BYTES.div_ceil(4) * 3];
    blake3::Hasher::new().update(key.as_bytes()).finalize_xof().fill(&mut random);
    base64::Engine::encode(&base64::prelude::BASE64_URL_SAFE, random)
}

/// The acknowledged writes.
#[derive(Default)]
struct Written {
    records: BTreeMap<String, String>,
    lsn: u64,
}

impl Written {
    async fn batch(&mut self, client: &Client) {
        let from = self.records.len();
        let mut write = Write::new();
        for key in (from..from + BATCH).map(|i| format!("k{i:06}")) {
            let value = value(&key);
            write = write.put(key.as_bytes(), value.as_bytes());
            self.records.insert(key, value);
        }
        self.lsn = client.write(write).await.unwrap().lsn;
    }

    async fn batches(&mut self, client: &Client, n: usize) {
        for _ in 0..n {
            self.batch(client).await;
        }
    }

    /// Waits until the node has applied all writes, and flushed most of them to tables.
    async fn flushed(&self, client: &Client, endpoint: &str) {
        let few = |s: &StatusResponse| s.storage.as_ref().is_some_and(|s| s.memtable_bytes < 3 << 20);
        let _ = until(
            "a node to flush",
            || client.status(endpoint),
            |s| s.as_ref().is_ok_and(|s| s.commit_lsn >= self.lsn && s.applied_lsn >= self.lsn && few(s)),
        )
        .await;
    }
}

/// Returns the archived LSN and the last error of the archive.
async fn archived(client: &Client, endpoint: &str) -> (u64, String) {
    let status = client.status(endpoint).await.ok();
    let archive = status.and_then(|s| s.archive).unwrap_or_default();
    (archive.archived_lsn, archive.last_error)
}

/// Takes a base backup, and then lets the bucket refuse all log objects. Returns the LSN at which the archive stops.
async fn stop_archive(bucket: &Bucket, client: &Client, primary: &str) -> u64 {
    let _ = until("the first round", || archived(client, primary), |(lsn, _)| *lsn > 0).await;
    succeed(&["backup", "create", "--endpoints", primary]);
    bucket.answer(|request| {
        let is_upload = ["PUT", "POST"].contains(&&*request.method) && request.object().starts_with("wal/");
        is_upload.then(|| Answer::refusal(403, "AccessDenied", "Access Denied"))
    });
    client.delete("nothing").await.unwrap();
    until("a refused upload", || archived(client, primary), |(_, error)| !error.is_empty()).await.0
}

fn resume_archive(bucket: &Bucket) {
    bucket.answer(|_| None);
}

/// Waits until the archiver of a new primary has archived more than `before`.
async fn goes_on(client: &Client, endpoints: &[String], before: u64) {
    let ask = || async {
        let mut all = Vec::new();
        for endpoint in endpoints {
            all.push(archived(client, endpoint).await);
        }
        all
    };
    let is_over = |all: &Vec<(u64, String)>| all.iter().any(|(lsn, error)| *lsn > before || !error.is_empty());
    let all = until("the archive to go on", ask, is_over).await;
    assert!(all.iter().all(|(_, error)| error.is_empty()), "the archive ended at LSN {before}: {all:?}");
    let status = json(&["status", "--endpoints", &endpoints.join(",")], &[0, 3]);
    assert!(!status["attention"].to_string().contains("archive"), "{status:#}");
}

fn three(scratch: &Scratch, bucket: &Bucket) -> Cluster {
    let args = arguments(scratch, bucket, "1GiB");
    Cluster::new(scratch, 3, "quorum", &args.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Starts a cluster with a base backup and many flushed writes that are not archived. Also returns
/// the LSN where the archive ends, and the primary.
async fn with_much_to_archive(cluster: &mut Cluster, bucket: &Bucket) -> (Client, Written, u64, u64) {
    cluster.start();
    let endpoints = cluster.endpoints();
    let all = Client::builder().endpoints(endpoints.clone()).timeout(PATIENCE).connect().unwrap();
    let lead = cluster.primary().await.node_id;
    let end = stop_archive(bucket, &all, &cluster.node(lead).client).await;
    let mut written = Written::default();
    written.batches(&all, BATCHES).await;
    for endpoint in &endpoints {
        written.flushed(&all, endpoint).await;
    }
    // On a busy machine, these writes can cause a failover.
    (all, written, end, cluster.primary().await.node_id)
}

/// Stops all nodes, which archives all committed writes. Then restores the newest state and compares it.
fn restore_and_compare(scratch: &Scratch, bucket: &Bucket, cluster: &mut Cluster, expected: &BTreeMap<String, String>) {
    for node in cluster.nodes.iter_mut().filter(|n| n.is_running()) {
        node.stop();
    }
    let restored = scratch.join("restored");
    let data = restored.to_str().unwrap();
    succeed(&["restore", "--repository", &bucket.url(), "--data", data, "--to-latest"]);
    let mut node = TestNode::new(scratch, 9, &[]);
    node.data = restored;
    node.start();
    assert_same(expected, &read_jsonl(&succeed(&["export", "--endpoints", &node.client])));
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn the_archive_has_no_gap_after_all_nodes_were_killed() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let mut cluster = three(&scratch, &bucket);
    let (all, written, end, _) = with_much_to_archive(&mut cluster, &bucket).await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    resume_archive(&bucket);
    cluster.start();
    goes_on(&all, &cluster.endpoints(), end).await;
    restore_and_compare(&scratch, &bucket, &mut cluster, &written.records);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn the_archive_has_no_gap_after_a_failover() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let mut cluster = three(&scratch, &bucket);
    let (all, mut written, end, lead) = with_much_to_archive(&mut cluster, &bucket).await;
    cluster.node(lead).kill();
    resume_archive(&bucket);
    let others: Vec<String> = cluster.nodes.iter().filter(|n| n.id != lead).map(|n| n.client.clone()).collect();
    goes_on(&all, &others, end).await;
    written.batch(&all).await;
    restore_and_compare(&scratch, &bucket, &mut cluster, &written.records);
}

/// Starts a single node with a base backup, and stops its archive at the LSN that it returns.
async fn alone(scratch: &Scratch, bucket: &Bucket, retained: &str) -> (TestNode, Client, u64) {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.args = arguments(scratch, bucket, retained);
    node.start();
    let client = Client::builder().endpoints([node.client.clone()]).timeout(PATIENCE).connect().unwrap();
    let end = stop_archive(bucket, &client, &node.client).await;
    (node, client, end)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_is_stopped_just_after_its_fence_archives_the_rest() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let (mut node, client, _) = alone(&scratch, &bucket, "1GiB").await;
    client.put("last", "1").await.unwrap();
    node.kill();
    // The first attempt to record the fence gets no answer.
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = Arc::new(Mutex::new(Some(held)));
    let first = Arc::clone(&held);
    bucket.answer(move |request| {
        let is_record = request.method == "PUT" && request.object().ends_with("-0000000000000001.json");
        let held = first.lock().unwrap().take_if(|_| is_record)?;
        held.recv().ok().and(None)
    });
    node.start();
    until("the fence", async || held.lock().unwrap().is_none(), |is_held| *is_held).await;
    node.stop();
    assert!(succeed(&["restore", "--repository", &bucket.url(), "--to-latest", "--prefix", ""]).contains("last"));
    drop(release);
}

/// Returns the list of problems, and the size of the log that is not archived.
fn attention(node: &TestNode) -> (String, u64) {
    let status = json(&["status", "--endpoints", &node.client], &[0, 3]);
    (status["attention"].to_string(), status["archive_needs_log_bytes"].as_u64().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_before_unarchived_log_is_deleted() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let (node, client, end) = alone(&scratch, &bucket, "4MiB").await;
    let mut written = Written::default();
    // There must be no other warning while the archive only needs the current segment.
    let warning = loop {
        let (said, needed) = attention(&node);
        if needed > 2 << 20 {
            break said;
        }
        let said: Vec<String> = serde_json::from_str(&said).unwrap();
        assert!(matches!(&said[..], [refusal] if refusal.contains("Access Denied")), "at {needed} bytes: {said:?}");
        assert!(written.records.len() < 2 * BATCHES * BATCH, "no warning");
        written.batch(&client).await;
    };
    assert!(warning.contains("storage.retained_log_bytes") && warning.contains("4.00 MiB"), "{warning}");
    let text = mainstay(&["status", "--endpoints", &node.client]);
    assert_eq!(text.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&text.stdout).contains("\nattention: archive: 2."), "{text:?}");
    // The warning comes before any needed log is deleted.
    let storage = client.status(&node.client).await.unwrap().storage.unwrap();
    assert!(storage.oldest_log_lsn <= end + 1, "{storage:?}, the archive ends at {end}");
}

async fn oldest_log_lsn(client: &Client, endpoint: &str) -> u64 {
    client.status(endpoint).await.map_or(0, |s| s.storage.unwrap_or_default().oldest_log_lsn)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn archiving_resumes_after_a_gap() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let (mut node, client, end) = alone(&scratch, &bucket, "1MiB").await;
    let endpoint = node.client.clone();
    let listed = json(&["backup", "list", "--repository", &bucket.url()], &[0]);
    let accept = ["backup", "create", "--accept-gap", "--endpoints", &endpoint];
    check_refusal(&mainstay(&accept), "no gap to accept", 1, &["has no gap to accept"]);

    let mut written = Written::default();
    written.batch(&client).await;
    let first = Instant::now();
    while oldest_log_lsn(&client, &endpoint).await <= end + 1 {
        assert!(written.records.len() < 2 * BATCHES * BATCH, "the log keeps everything");
        written.batch(&client).await;
    }
    // The node no longer has the first of these writes, but it must not forget when they were written.
    let age = first.elapsed().as_millis();
    let status = json(&["status", "--endpoints", &endpoint], &[0, 3]);
    assert!(u128::from(status["archive_lag_ms"].as_u64().unwrap()) >= age, "{age} ms: {status:#}");
    node.kill();
    resume_archive(&bucket);
    node.start();
    let continues = |(lsn, error): &(u64, String)| {
        let says = [format!("LSN {}-", end + 1), "never archived".into(), "takes a new base backup by itself".into()];
        assert!(error.is_empty() || says.iter().all(|s| error.contains(s)), "{error}");
        *lsn > end && error.is_empty()
    };
    let _ = until("the archive to continue after the gap", || archived(&client, &endpoint), continues).await;
    let lsn = |v: &serde_json::Value| v.as_u64().unwrap();
    let bases = json(&["backup", "list", "--repository", &bucket.url()], &[0]);
    let cut = bases["bases"].as_array().unwrap().iter().map(|base| lsn(&base["lsn"])).max().unwrap();
    assert!(cut > end + 1, "{bases:#}, the archive ended at {end}");
    assert_eq!(attention(&node).0, "[]");
    let verified = || json(&["backup", "verify", "--repository", &bucket.url()], &[0]);
    assert_eq!(verified()["accepted_gaps"][0]["first_lsn"], end + 1);
    // The gap stays accepted after a restart.
    let (before, _) = archived(&client, &endpoint).await;
    written.batch(&client).await;
    node.kill();
    node.start();
    goes_on(&client, std::slice::from_ref(&endpoint), before).await;
    let then = written.records.clone();
    let at = written.lsn.to_string();
    written.batch(&client).await;
    node.stop();

    let bucket = bucket.url();
    let restore = |name: &str, target: &[&str]| {
        let data = scratch.join(name);
        mainstay(&[&["restore", "--repository", &bucket, "--data", data.to_str().unwrap()], target].concat())
    };
    // The first base backup may be slightly ahead of the archive.
    let reachable = end.max(lsn(&listed["bases"][0]["lsn"]));
    // Base backups inside the gap can be restored exactly. The log may continue slightly before the last of them.
    let bases = json(&["backup", "list", "--repository", &bucket], &[0]);
    let bases: Vec<u64> = bases["bases"].as_array().unwrap().iter().map(|base| lsn(&base["lsn"])).collect();
    for inside in [reachable + 1, cut - 1].into_iter().filter(|inside| !bases.contains(inside)) {
        let refused = restore("inside", &["--to-lsn", &inside.to_string()]);
        check_refusal(&refused, &format!("LSN {inside}"), 1, &["the archive lacks LSN"]);
    }
    assert!(restore("behind", &["--to-lsn", &at]).status.success());
    let mut restored = TestNode::new(&scratch, 9, &[]);
    restored.data = scratch.join("behind");
    restored.start();
    assert_same(&then, &read_jsonl(&succeed(&["export", "--endpoints", &restored.client])));
    restored.stop();
    for (name, at) in [("cut", cut), ("before", reachable)] {
        assert!(restore(name, &["--to-lsn", &at.to_string()]).status.success(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_with_a_damaged_log_continues_its_archive_after_a_gap() {
    let (scratch, bucket) = (Scratch::new(), Bucket::start());
    let (mut node, client, end) = alone(&scratch, &bucket, "1GiB").await;
    let endpoint = node.client.clone();
    let mut written = Written::default();
    written.batches(&client, BATCHES).await;
    written.flushed(&client, &endpoint).await;
    node.kill();
    let segment = node.data.join("log/0000000000000001.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[2 << 20] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    resume_archive(&bucket);
    node.start();
    let continues = |(lsn, error): &(u64, String)| *lsn >= written.lsn && error.is_empty();
    let _ = until("the archive to continue after the gap", || archived(&client, &endpoint), continues).await;
    let _ = until("the release of the segment", async || attention(&node).0, |said| said == "[]").await;
    let verified = json(&["backup", "verify", "--repository", &bucket.url()], &[0]);
    assert!(verified["accepted_gaps"][0]["first_lsn"].as_u64() > Some(end) && !segment.exists(), "{verified}");
}
