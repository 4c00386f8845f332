//! Tests backup and restore with a real S3 server, and with stores that are missing, deny access,
//! or do not answer. `MAINSTAY_TEST_S3_URL` names the server; see `support::stores`.
//! The tests whose names end with `in_any_store` also run against Azurite.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use crate::support::proxy::{Fault, Proxy};
use crate::support::stores::{ACCESS_DENIED, S3, any_store, forbidding, shown, unique};
use crate::support::{
    BINARY, Cluster, PATIENCE, Scratch, TestNode, assert_same, check_refusal, json, kill_together, read_jsonl, sample,
    succeed, until,
};
use mainstay_client::{Ack, Client, Write};
use serde_json::Value;

/// Time limit that `docs/guides/repository.md` promises for a command whose store does not answer.
const GIVES_UP_WITHIN: Duration = Duration::from_secs(30);
const FAST: [&str; 2] = ["--archive-interval-ms", "50"];

/// The contents of the database after a write.
#[derive(Clone, Debug, Default)]
struct Moment {
    lsn: u64,
    ts: u64,
    all: BTreeMap<String, String>,
}

/// The contents after each write.
struct History {
    client: Client,
    moments: Vec<Moment>,
}

impl History {
    fn new(endpoints: &[String]) -> Self {
        Self { client: Client::connect(endpoints).unwrap(), moments: vec![Moment::default()] }
    }

    fn last(&self) -> &Moment {
        self.moments.last().unwrap()
    }

    /// Sends one atomic write. `None` deletes the key.
    async fn write<K: Into<String>>(&mut self, changes: impl IntoIterator<Item = (K, Option<String>)>) {
        let mut write = Write::new();
        let mut all = self.last().all.clone();
        for (key, value) in changes {
            let key = key.into();
            match value {
                Some(value) => {
                    write = write.put(key.as_bytes(), value.as_bytes());
                    all.insert(key, value);
                }
                None => {
                    write = write.delete(key.as_bytes());
                    all.remove(&key);
                }
            }
        }
        let done = self.client.write(write).await.unwrap();
        self.moments.push(Moment { lsn: done.lsn, ts: done.commit_ts_us, all });
    }

    /// Writes `n` records in a few batches.
    async fn load(&mut self, n: usize) {
        let records: Vec<_> = sample(n).into_iter().map(|(k, v)| (k, Some(v))).collect();
        for batch in records.chunks(100) {
            self.write(batch.to_vec()).await;
        }
    }

    /// Sends `rounds` writes, each with overwritten, deleted and new keys.
    async fn churn(&mut self, name: &str, rounds: usize) {
        for round in 0..rounds {
            let keys: Vec<String> = self.last().all.keys().skip(round).step_by(17).take(12).cloned().collect();
            let mut changes: Vec<(String, Option<String>)> = Vec::new();
            for (i, key) in keys.into_iter().enumerate() {
                changes.push((key, (i % 3 != 0).then(|| format!("{name} {round}.{i}"))));
            }
            changes.push((format!("new/{name}/{round}"), Some("é\n\"new\"".repeat(round))));
            self.write(changes).await;
        }
    }
}

/// Restores to `target`, starts a node on the result, and compares its data. Returns the node.
fn restore_and_compare(scratch: &Scratch, url: &str, name: &str, target: &[&str], expected: &Moment) -> TestNode {
    let data = scratch.join(name);
    let args = ["restore", "--repository", url, "--data", data.to_str().unwrap()];
    let report = json(&[&args, target].concat(), &[0]);
    // The node also writes records of its own, and other targets may include them.
    let lsn = report["lsn"].as_u64().unwrap();
    let is_exact = target[0] == "--to-lsn";
    assert!(lsn == expected.lsn || !is_exact && lsn > expected.lsn, "{target:?}: {report}");
    let mut node = TestNode::new(scratch, 1, &[]);
    node.data = data;
    node.start();
    assert_same(&expected.all, &read_jsonl(&succeed(&["export", "--endpoints", &node.client])));
    node
}

fn create_base(endpoints: &str) -> Value {
    json(&["backup", "create", "--endpoints", endpoints], &[0])
}

fn bases(url: &str) -> Vec<Value> {
    json(&["backup", "list", "--repository", url], &[0])["bases"].as_array().unwrap().clone()
}

fn status(endpoints: &str) -> Value {
    json(&["status", "--endpoints", endpoints], &[0, 3])
}

/// Waits until `status` reports an archive error with these texts, or none if `says` is empty.
async fn until_attention(endpoints: &str, says: &[&str]) -> Value {
    let told = |s: &Value| {
        let text = s["attention"].to_string();
        says.iter().all(|part| text.contains(part)) && text.contains("archive: cannot") != says.is_empty()
    };
    until(&format!("status to say {says:?}"), async || status(endpoints), told).await
}

/// Runs a subcommand that must fail within the documented time.
fn gives_up(args: &[&str], env: &[(&str, &str)]) -> Output {
    let begun = Instant::now();
    let out = Command::new(BINARY).args(args).envs(env.iter().copied()).output().unwrap();
    assert!(begun.elapsed() < GIVES_UP_WITHIN, "{args:?} took {:?}", begun.elapsed());
    out
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn data_is_restored_to_an_lsn_to_a_time_and_to_the_latest_state_in_any_store() {
    let scratch = Scratch::new();
    let url = any_store(&scratch);
    let args = [&["--repository", &url], &FAST[..]].concat();
    let mut node = TestNode::new(&scratch, 1, &args);
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(400).await;
    let first = create_base(&node.client);
    // The node also writes records of its own, so the backup may end after the last write.
    let at_first = Moment { lsn: first["lsn"].as_u64().unwrap(), ..history.last().clone() };
    assert!(at_first.lsn >= history.last().lsn, "{first}");
    history.churn("between", 20).await;
    let second = create_base(&node.client);
    history.churn("after", 10).await;
    history.client.wait_archived().await.unwrap();

    let listed = bases(&url);
    let named: Vec<_> = listed.iter().map(|b| (b["id"].clone(), b["lsn"].clone())).collect();
    let made = [&first, &second].map(|b| (b["base"].clone(), b["lsn"].clone()));
    // The node also creates a first base backup by itself.
    assert!(made.iter().all(|base| named.contains(base)), "{named:?}");
    node.stop();

    let n = history.moments.len();
    let between = &history.moments[n - 20];
    let after = &history.moments[n - 4];
    let before_after = &history.moments[n - 5];
    let lsn = |m: &Moment| m.lsn.to_string();
    restore_and_compare(&scratch, &url, "base", &["--to-lsn", &lsn(&at_first)], &at_first).kill();
    restore_and_compare(&scratch, &url, "lsn", &["--to-lsn", &lsn(between)], between).kill();
    restore_and_compare(&scratch, &url, "time", &["--to-time", &format!("@{}", after.ts)], after).kill();
    // Just before a write, the state is that of the previous write.
    restore_and_compare(&scratch, &url, "idle", &["--to-time", &format!("@{}", after.ts - 1)], before_after).kill();
    let mut latest = restore_and_compare(&scratch, &url, "latest", &["--to-latest"], history.last());
    latest.stop();

    // The restored node uses the same bucket, with a new timeline.
    node.data = latest.data.clone();
    node.args.push("--take-over".to_owned());
    node.start();
    let mut onward = History::new(&[node.client.clone()]);
    onward.moments = vec![history.last().clone()];
    create_base(&node.client);
    onward.churn("onward", 3).await;
    onward.client.wait_archived().await.unwrap();
    node.stop();
    restore_and_compare(&scratch, &url, "onward", &["--to-latest"], onward.last()).kill();
    let old = first_timeline(&listed);
    let target = ["--to-lsn", &lsn(after), "--timeline", &old];
    restore_and_compare(&scratch, &url, "old", &target, after).kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn large_values_are_uploaded_in_parts_under_a_path_with_a_number_sign_in_any_store() {
    use mainstay_engine::rng::{Rng, SeededRng};
    let scratch = Scratch::new();
    let url = any_store(&scratch);
    let url = url.replacen(shown(&url), &format!("{}/a#b", shown(&url)), 1);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &url]);
    node.start();
    let rng = SeededRng::new(1);
    let value: Vec<u8> = (0..(12 << 20) / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let client = Client::builder().endpoints([&node.client]).timeout(PATIENCE).connect().unwrap();
    client.write(Write::new().put("large", value.clone()).ack(Ack::Archived)).await.unwrap();
    create_base(&node.client);
    node.stop();
    succeed(&["backup", "verify", "--repository", &url]);
    node.data = scratch.join("restored");
    succeed(&["restore", "--repository", &url, "--to-latest", "--data", node.data.to_str().unwrap()]);
    node.start();
    assert!(client.get("large").await.unwrap().unwrap().value == value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn the_key_is_changed_in_any_store() {
    let scratch = Scratch::new();
    let url = any_store(&scratch);
    let [old, new] = ["old.key", "new.key"].map(|name| scratch.join(name).to_str().unwrap().to_owned());
    for file in [&old, &new] {
        succeed(&["backup", "create-key", file]);
    }
    let mut node = TestNode::new(&scratch, 1, &[&["--repository", &url, "--key-file", &old], &FAST[..]].concat());
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(100).await;
    create_base(&node.client);
    history.churn("after", 3).await;
    history.client.wait_archived().await.unwrap();
    node.stop();
    let said = succeed(&["backup", "change-key", &new, "--repository", &url, "--key-file", &old]);
    assert!(said.contains("if the bucket keeps versions"), "{said}");
    succeed(&["backup", "verify", "--repository", &url, "--key-file", &new]);
    restore_and_compare(&scratch, &url, "latest", &["--to-latest", "--key-file", &new], history.last()).kill();
}

fn first_timeline(bases: &[Value]) -> String {
    bases[0]["timeline"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn a_lost_cluster_is_restored_after_a_failover_in_any_store() {
    let scratch = Scratch::new();
    let url = any_store(&scratch);
    let args = [&["--repository", &url], &FAST[..]].concat();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &args);
    cluster.start();
    let endpoints = cluster.endpoint_list();
    let mut history = History::new(&cluster.endpoints());
    history.load(200).await;
    create_base(&endpoints);
    history.churn("first reign", 5).await;
    let before = history.last().clone();
    cluster.node(1).kill();
    history.churn("second reign", 5).await;
    let last = history.client.write(Write::new().put("last", "one").ack(Ack::Archived)).await.unwrap();
    assert_eq!(last.level, "archived");
    let mut end = history.last().clone();
    end.lsn = last.lsn;
    end.all.insert("last".into(), "one".into());
    kill_together(&mut cluster.nodes);
    for node in &cluster.nodes {
        std::fs::remove_dir_all(&node.data).unwrap();
    }
    restore_and_compare(&scratch, &url, "latest", &["--to-latest"], &end).kill();
    restore_and_compare(&scratch, &url, "before", &["--to-lsn", &before.lsn.to_string()], &before).kill();
}

/// Runs the three commands that need a repository. All must fail and leave nothing behind.
fn commands_fail(scratch: &Scratch, endpoints: &str, url: &str, env: &[(&str, &str)], says: &[&str]) {
    let data = scratch.join("never");
    let restore = ["restore", "--to-latest", "--data", data.to_str().unwrap(), "--repository", url];
    let commands =
        [&["backup", "create", "--endpoints", endpoints][..], &["backup", "list", "--repository", url], &restore];
    // Each may wait for its timeout.
    let outputs =
        std::thread::scope(|s| commands.map(|args| s.spawn(move || gives_up(args, env))).map(|t| t.join().unwrap()));
    for (args, out) in commands.iter().zip(outputs) {
        check_refusal(&out, &format!("{args:?}"), 1, &[&[shown(url), "next: "], says].concat());
        assert!(out.stdout.is_empty(), "{args:?} printed {}", String::from_utf8_lossy(&out.stdout));
    }
    assert!(nothing_of(&data), "a failed restore left something behind");
}

/// Returns whether neither the directory nor its working directory exists.
fn nothing_of(data: &Path) -> bool {
    let name = data.file_name().unwrap().to_string_lossy().into_owned();
    let there = std::fs::read_dir(data.parent().unwrap()).unwrap();
    there.flatten().all(|e| !e.file_name().to_string_lossy().starts_with(&name))
}

/// Starts a node whose bucket does not exist, and checks that this is reported. Also returns the name of the bucket.
async fn without_bucket(scratch: &Scratch, s3: &S3) -> (TestNode, History, String) {
    let bucket = format!("mainstay-{}-{}", std::process::id(), unique(scratch));
    let url = s3.url_in(&bucket);
    let mut node = TestNode::new(scratch, 1, &[&["--repository", &url], &FAST[..]].concat());
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(100).await;
    let said = until_attention(&node.client, &[shown(&url), "NoSuchBucket"]).await;
    assert_eq!(said["nodes"][0]["archived_lsn"], 0, "{said}");
    commands_fail(scratch, &node.client, &url, &[], &["NoSuchBucket"]);
    (node, history, bucket)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn a_missing_bucket_is_reported() {
    let scratch = Scratch::new();
    without_bucket(&scratch, &S3::of(&scratch)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server that creates buckets for unsigned requests"]
async fn a_missing_bucket_is_used_once_it_exists() {
    let scratch = Scratch::new();
    let s3 = S3::of(&scratch);
    let (node, mut history, bucket) = without_bucket(&scratch, &s3).await;
    let url = s3.url_in(&bucket);
    assert!(s3.create_bucket(&bucket));
    history.churn("later", 3).await;
    until_attention(&node.client, &[]).await;
    history.client.wait_archived().await.unwrap();
    let base = create_base(&node.client);
    assert!(bases(&url).iter().any(|b| b["id"] == base["base"]), "{base}");
    restore_and_compare(&scratch, &url, "restored", &["--to-latest"], history.last()).kill();
}

/// Returns a stopped node that belongs to a cluster. An empty node waits until its repository has answered.
fn with_data(scratch: &Scratch, url: &str) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    node.stop();
    node.args = [&["--repository", url], &FAST[..]].concat().iter().map(|a| (*a).to_owned()).collect();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_denies_access_is_reported_and_writes_continue() {
    let scratch = Scratch::new();
    let bucket = forbidding(ACCESS_DENIED);
    let url = format!("s3://private/backups?endpoint={}&region=us-east-1", bucket.endpoint());
    let env = [("AWS_ACCESS_KEY_ID", "nobody"), ("AWS_SECRET_ACCESS_KEY", "a-secret-that-stays-one")];
    let mut node = with_data(&scratch, &url);
    node.env = env.map(|(k, v)| (k.to_owned(), v.to_owned())).to_vec();
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(100).await;
    let said = until_attention(&node.client, &[shown(&url), "403"]).await;
    assert!(!said.to_string().contains("a-secret"), "{said}");
    commands_fail(&scratch, &node.client, &url, &env, &["AccessDenied"]);
    assert_same(&history.last().all, &read_jsonl(&succeed(&["export", "--endpoints", &node.client])));
    assert!(!node.log().contains("a-secret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn commands_time_out_without_a_store_and_writes_continue() {
    let scratch = Scratch::new();
    // Nothing listens on port 1 of the loopback address.
    let url = "s3://away/backups?endpoint=http://127.0.0.1:1&region=us-east-1";
    let env = [("AWS_ACCESS_KEY_ID", "ci"), ("AWS_SECRET_ACCESS_KEY", "ci-secret")];
    let mut node = with_data(&scratch, url);
    node.env = env.map(|(k, v)| (k.to_owned(), v.to_owned())).to_vec();
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(100).await;
    commands_fail(&scratch, &node.client, url, &env, &["127.0.0.1:1"]);
    let said = until_attention(&node.client, &[shown(url), "127.0.0.1:1"]).await;
    let sentence = said["sentences"][1].as_str().unwrap();
    assert!(sentence.contains("everything may be lost: no archived data is known"), "{said}");
    assert!(said["archive_lag_records"].as_u64().unwrap() >= history.last().lsn, "{said}");
    assert!(said["archive_lag_ms"].as_u64().unwrap() > 0, "{said}");
    history.churn("meanwhile", 3).await;
    assert_same(&history.last().all, &read_jsonl(&succeed(&["export", "--endpoints", &node.client])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn an_archive_catches_up_after_an_outage() {
    let scratch = Scratch::new();
    let s3 = S3::of(&scratch);
    let proxy = Proxy::before(&s3.endpoint);
    let url = s3.through(&proxy.addr);
    let mut node = TestNode::new(&scratch, 1, &[&["--repository", &url], &FAST[..]].concat());
    node.start();
    let mut history = History::new(&[node.client.clone()]);
    history.load(200).await;
    create_base(&node.client);
    history.churn("before", 5).await;
    history.client.wait_archived().await.unwrap();
    let archived = history.last().clone();

    proxy.set(Fault::Reset);
    history.churn("during", 10).await;
    let said = until_attention(&node.client, &[shown(&url)]).await;
    let archived_lsn = said["nodes"][0]["archived_lsn"].as_u64().unwrap();
    assert!(archived_lsn >= archived.lsn && archived_lsn < history.last().lsn, "{said}");
    assert!(archived_lsn + said["archive_lag_records"].as_u64().unwrap() >= history.last().lsn, "{said}");
    let sentence = said["sentences"][1].as_str().unwrap();
    assert!(sentence.contains("would be lost") && !sentence.contains("last 0 ms"), "{said}");

    proxy.set(Fault::None);
    history.churn("after", 3).await;
    // The node may only notice after a pause of several seconds that the store is back.
    until_attention(&node.client, &[]).await;
    history.client.wait_archived().await.unwrap();
    node.kill();
    restore_and_compare(&scratch, &url, "latest", &["--to-latest"], history.last()).kill();
    let during = history.moments[history.moments.len() - 7].clone();
    restore_and_compare(&scratch, &url, "during", &["--to-lsn", &during.lsn.to_string()], &during).kill();
}

#[test]
#[ignore = "needs an S3 server"]
fn credentials_may_end_with_a_line_end() {
    let url = S3::of(&Scratch::new()).url();
    let mut list = Command::new(BINARY);
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        list.env(name, std::env::var(name).unwrap() + "\r\n");
    }
    let out = list.args(["backup", "list", "--repository", &url]).output().unwrap();
    assert!(String::from_utf8_lossy(&out.stderr).contains("there is no repository"), "{out:?}");
}
