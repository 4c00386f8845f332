//! The archive of a node whose uploads are refused for a while. `server/node/src/sim` has the stories with several nodes.

use std::sync::{Arc, Mutex};

use crate::support::{PATIENCE, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};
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
    records: usize,
    lsn: u64,
}

impl Written {
    async fn batch(&mut self, client: &Client) {
        let from = self.records;
        let mut write = Write::new();
        for key in (from..from + BATCH).map(|i| format!("k{i:06}")) {
            let value = value(&key);
            write = write.put(key.as_bytes(), value.as_bytes());
            self.records += 1;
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
    let scratch = Scratch::new();
    let bucket = Bucket::start();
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
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let (node, client, end) = alone(&scratch, &bucket, "4MiB").await;
    let mut written = Written::default();
    // While half of the room is left, `status` only names the refusal and that room.
    let warning = loop {
        let (said, needed) = attention(&node);
        if needed > 2 << 20 {
            break said;
        }
        let said: Vec<String> = serde_json::from_str(&said).unwrap();
        let (refusal, others) = said.split_first().unwrap();
        assert!(refusal.contains("Access Denied"), "at {needed} bytes: {said:?}");
        assert_eq!(others.len(), usize::from(needed > 0), "at {needed} bytes: {said:?}");
        assert!(
            others.iter().all(|room| room.contains("leaves room for") && !room.contains("gap")),
            "at {needed} bytes: {said:?}"
        );
        assert!(written.records < 2 * BATCHES * BATCH, "no warning");
        written.batch(&client).await;
    };
    assert!(warning.contains("storage.retained_log_bytes leaves room for 1."), "{warning}");
    assert!(warning.contains("then the archive gets a gap"), "{warning}");
    let text = mainstay(&["status", "--endpoints", &node.client]);
    assert_eq!(text.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&text.stdout).contains("\nattention: archive: 2."), "{text:?}");
    // The warning comes before any needed log is deleted.
    let storage = client.status(&node.client).await.unwrap().storage.unwrap();
    assert!(storage.oldest_log_lsn <= end + 1, "{storage:?}, the archive ends at {end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_with_a_damaged_log_continues_its_archive_after_a_gap() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let (mut node, client, end) = alone(&scratch, &bucket, "1GiB").await;
    let endpoint = node.client.clone();
    check_refusal(&node.run(&["backup", "create", "--accept-gap"]), "no gap to accept", 1, &["has no gap to accept"]);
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
