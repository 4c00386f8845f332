//! After a restore, the empty nodes of a cluster read the same tables in the repository.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Arc;

use mainstay_bucket::{Answer, Bucket, Request};
use parking_lot::{Condvar, Mutex};

use crate::support::{
    BINARY, Cluster, Scratch, TestNode, assert_same, json, read_jsonl, replaced, sample, stores, succeed, until, web,
    write_jsonl,
};

/// What the bucket does with the requests of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Open,
    /// A download of a whole table does not begin. Parts can be read.
    NoDownloads,
    /// No request for a table is answered.
    NoTables,
    /// All requests fail.
    Down,
}

/// The access of each node. The name of its credentials is its ID.
#[derive(Default)]
struct Gate {
    nodes: Mutex<BTreeMap<u64, Access>>,
    changed: Condvar,
}

impl Gate {
    fn pass(&self, request: &Request) -> Option<Answer> {
        let (_, login) = request.headers.get("authorization")?.split_once("Credential=")?;
        let node: u64 = login.split('/').next()?.parse().ok()?;
        let mut nodes = self.nodes.lock();
        let is_table = request.object().starts_with("sst/");
        loop {
            match nodes.get(&node)? {
                Access::Down => return Some(Answer::refusal(503, "ServiceUnavailable", "down")),
                Access::NoTables if is_table => self.changed.wait(&mut nodes),
                Access::NoDownloads if is_table && request.method == "HEAD" => self.changed.wait(&mut nodes),
                _ => return None,
            }
        }
    }
}

/// A lost cluster, and a new one whose node 1 has an instant restore. None of its nodes runs or may download tables yet.
struct Restored {
    cluster: Cluster,
    records: BTreeMap<String, String>,
    bucket: Bucket,
    /// The object of the restored base backup.
    base: String,
    gate: Arc<Gate>,
    /// The flags that name the repository and its key.
    flags: Vec<String>,
    scratch: Scratch,
}

impl Restored {
    async fn new(nodes: u64, is_encrypted: bool) -> Self {
        Self::with(nodes, is_encrypted, &["--instant"]).await
    }

    async fn with(nodes: u64, is_encrypted: bool, restore_flags: &[&str]) -> Self {
        let scratch = Scratch::new();
        let bucket = Bucket::start();
        let gate = Arc::<Gate>::default();
        let mut flags = vec!["--repository".to_owned(), bucket.url()];
        if is_encrypted {
            let key = scratch.join("key").display().to_string();
            succeed(&["backup", "create-key", &key]);
            flags.extend(["--key-file".to_owned(), key]);
        }
        let own = Arc::clone(&gate);
        bucket.answer(move |request| own.pass(request));
        let words: Vec<_> = flags.iter().map(String::as_str).collect();
        let mut old = TestNode::new(&scratch, 9, &words);
        let mut records = sample(2000);
        let file = scratch.join("records");
        write_jsonl(&file, &records);
        old.start();
        succeed(&["import", file.to_str().unwrap(), "--endpoints", &old.client]);
        old.restart_with_merged_tables(64 << 10);
        old.archived("before").await;
        succeed(&["backup", "create", "--endpoints", &old.client]);
        old.archived("after").await;
        old.kill();
        records.extend(["before", "after"].map(|key| (key.to_owned(), "1".to_owned())));

        // A test restore could not download anything either, and would keep prunes away.
        let more = ["--take-over", "--set", "archive.test_restore_interval_s=0"];
        let mut cluster = Cluster::new(&scratch, nodes, "quorum", &[&words[..], &more].concat());
        let data = cluster.node(1).data.display().to_string();
        succeed(&[&["restore", "--to-latest", "--data", &data], restore_flags, &words[..]].concat());
        for node in &mut cluster.nodes {
            node.env.push(("AWS_ACCESS_KEY_ID".to_owned(), node.id.to_string()));
            gate.nodes.lock().insert(node.id, Access::NoDownloads);
        }
        Self { cluster, records, base: bucket.names("base/").pop().unwrap(), bucket, gate, flags, scratch }
    }

    async fn of(nodes: u64) -> Self {
        Self::new(nodes, false).await
    }

    fn allow(&self, node: u64, access: Access) {
        self.gate.nodes.lock().insert(node, access);
        self.gate.changed.notify_all();
    }

    /// Prepares a learner with the same repository.
    fn newcomer(&mut self, id: u64, access: Access) -> &mut TestNode {
        self.allow(id, access);
        let node = self.cluster.newcomer(&self.scratch, id, "learner");
        node.args.extend(self.flags.clone());
        node.env.push(("AWS_ACCESS_KEY_ID".to_owned(), id.to_string()));
        node
    }

    fn is_fetching(&self, id: u64) -> bool {
        self.cluster.nodes.iter().any(|node| node.id == id && node.data.join("tables/REMOTE").exists())
    }

    /// Lets a node download its tables, and waits until it has all of them.
    async fn fetch(&self, id: u64) {
        self.allow(id, Access::Open);
        until("all tables", async || self.is_fetching(id), |is_fetching| !is_fetching).await;
    }

    async fn until_points(&self, count: usize) -> Vec<String> {
        let names = async || self.bucket.edit(|all| all.keys().filter(|n| n.contains("instant-")).cloned().collect());
        until("the restore points", names, |names: &Vec<_>| names.len() == count).await
    }

    async fn put(&mut self, key: &str) {
        let client = self.cluster.client();
        until("a write", async || client.put(key, "1").await, Result::is_ok).await.unwrap();
        self.records.insert(key.to_owned(), "1".to_owned());
    }

    /// Keeps as little as possible. Returns the reasons to keep the restored base backup, unless the repository was in use.
    fn prune(&self) -> Option<Vec<String>> {
        let mut prune = Command::new(BINARY);
        prune.args(["backup", "prune", "--keep", "1s", "-o", "json"]).args(&self.flags);
        let out = prune.envs(stores::no_cloud()).env(mainstay_backup::timers::VARIABLE, "1").output().unwrap();
        let pruned: serde_json::Value = serde_json::from_slice(&out.stdout).ok().filter(|_| out.status.success())?;
        let base = pruned["bases"].as_array()?.iter().find(|base| self.base.contains(base["id"].as_str().unwrap()))?;
        serde_json::from_value(base["kept_for"].clone()).ok()
    }

    async fn check_data(&self) {
        self.cluster.settled().await;
        let has_data = |node: &&TestNode| node.is_running() && !node.args.contains(&"witness".to_owned());
        for node in self.cluster.nodes.iter().filter(has_data) {
            assert_same(&self.records, &read_jsonl(&succeed(&["export", "--stale", "--endpoints", &node.client])));
        }
    }

    async fn until_status_says(&self, text: &str) -> serde_json::Value {
        let status = async || json(&["status", "--endpoints", &self.cluster.endpoint_list()], &[0, 3, 4, 6]);
        until(text, status, |status| status.to_string().contains(text)).await
    }
}

impl Drop for Restored {
    fn drop(&mut self) {
        self.gate.nodes.lock().clear();
        self.gate.changed.notify_all();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_commit_and_fail_over_before_any_has_fetched_a_table_of_an_encrypted_repository() {
    let mut r = Restored::new(3, true).await;
    r.cluster.start();
    r.put("first").await;
    r.check_data().await;
    assert!((1..=3).all(|id| r.is_fetching(id)));
    let says =
        "without loss, but that depends on the repository (mode quorum, 3 of 3 nodes connected, 0 complete copies)";
    assert_eq!(r.until_status_says(says).await["complete_copies"], 0);
    for node in &r.cluster.nodes {
        until("readiness", async || web::get(node, "/readyz"), |(code, _)| *code == 200).await;
    }
    let lead = r.cluster.primary().await.node_id;
    r.cluster.node(lead).kill();
    r.put("after the failover").await;
    r.cluster.node(lead).start();
    r.check_data().await;

    // The first node to finish removes only its own restore point, so a prune keeps the base backup for the others.
    r.until_points(3).await;
    r.fetch(1).await;
    r.until_points(2).await;
    r.until_status_says("1 complete copy").await;
    let node = &r.cluster.nodes[0];
    until("a new base backup", async || node.run(&["backup", "create"]), |out| out.status.success()).await;
    let has_only_points = |reasons: &Option<Vec<String>>| {
        reasons.as_ref().is_some_and(|all| all.iter().all(|reason| reason.starts_with("restore point")))
    };
    let reasons = until("a prune", async || r.prune(), has_only_points).await.unwrap();
    assert!(reasons.len() == 2 && r.bucket.names("base/").contains(&r.base), "{reasons:?}");
    r.fetch(2).await;
    r.fetch(3).await;
    r.until_points(0).await;
    until("a prune", async || r.prune(), Option::is_some).await;
    assert!(!r.bucket.names("base/").contains(&r.base));
    r.until_status_says("without loss (mode quorum, 3 of 3 nodes connected)").await;
    (1..=3).for_each(|id| r.allow(id, Access::Down));
    r.check_data().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_full_restore_empty_nodes_commit_at_once_and_fall_back_on_the_restored_node() {
    let mut r = Restored::with(3, true, &[]).await;
    r.cluster.start();
    r.put("first").await;
    r.check_data().await;
    assert_eq!([1, 2, 3].map(|id| r.is_fetching(id)), [false, true, true]);
    r.until_status_says("3 of 3 nodes connected, 1 complete copy").await;
    r.fetch(2).await;
    r.allow(3, Access::Down);
    until("the transfer", async || r.is_fetching(3), |is_fetching| !is_fetching).await;
    r.allow(3, Access::Open);
    r.check_data().await;
    r.until_points(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_and_a_witness_commit_without_a_transfer_although_the_restored_node_has_finished_and_restarted() {
    let mut r = Restored::of(3).await;
    r.cluster.node(3).args.extend(["--part", "witness"].map(str::to_owned));
    r.cluster.node(1).start();
    r.fetch(1).await;
    r.until_points(0).await;
    r.cluster.node(1).kill();
    r.cluster.start();
    r.put("first").await;
    r.check_data().await;
    assert!(r.is_fetching(2) && !r.is_fetching(3));
    r.until_points(1).await;
    r.until_status_says("2 of 2 nodes connected, 1 complete copy").await;
    r.fetch(2).await;
    r.until_points(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_use_the_repository_says_why_and_takes_a_full_transfer() {
    let mut r = Restored::new(1, true).await;
    r.cluster.start();
    let other_key = r.scratch.join("other-key").display().to_string();
    let own_directory = r.scratch.bucket();
    succeed(&["backup", "create-key", &other_key]);
    let [_, url, _, key] = r.flags.clone().try_into().unwrap();
    let cases: [(&[&str], Access, &str); 4] = [
        (&[], Access::Open, "without --repository"),
        (&["--repository", &own_directory, "--key-file", &key], Access::Open, "there is no repository at file:"),
        (&["--repository", &url, "--key-file", &other_key], Access::Open, "key"),
        (&["--repository", &url, "--key-file", &key], Access::NoTables, "has not answered within 5 s"),
    ];
    for (id, (flags, access, why)) in (2..).zip(cases) {
        r.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        r.newcomer(id, access).start();
        r.check_data().await;
        let log = r.cluster.node(id).log();
        let said = log.lines().find_map(|line| line.split_once("cannot use the restored base backup: "));
        assert!(said.is_some_and(|(_, said)| said.contains(why)) && !r.is_fetching(id), "{log}");
    }
    // Only the restore point of node 1 stays.
    r.until_points(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_cannot_fetch_hands_over_to_the_complete_node_and_takes_a_full_transfer() {
    let mut r = Restored::of(3).await;
    r.cluster.start();
    let lead = r.cluster.settled().await.node_id;
    let fetching = lead % 3 + 1;
    let complete = (lead + 1) % 3 + 1;
    r.fetch(complete).await;
    r.allow(lead, Access::Down);
    until("the transfer", async || r.is_fetching(lead), |is_fetching| !is_fetching).await;
    assert!(r.is_fetching(fetching));
    r.put("later").await;
    r.check_data().await;
    assert!(r.cluster.node(complete).log().contains("asked this node to take over"));
    r.until_points(2).await;
    r.allow(lead, Access::Open);
    r.until_points(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_the_repository_after_a_crash_at_each_step_of_the_installation() {
    const PARTS: [&str; 4] = ["IDENTITY", "log", "tables", "manifest"];
    let mut r = Restored::of(1).await;
    r.cluster.start();
    r.newcomer(2, Access::NoDownloads).start();
    r.cluster.settled().await;
    for moved in 0..=PARTS.len() {
        let node = r.cluster.node(2);
        node.stop();
        let incoming = node.data.join("incoming");
        std::fs::create_dir(&incoming).unwrap();
        PARTS[moved..].iter().for_each(|part| std::fs::rename(node.data.join(part), incoming.join(part)).unwrap());
        std::fs::write(incoming.join("COMPLETE"), [0; 17]).unwrap();
        if moved > 0 {
            std::fs::write(incoming.join("CLEARED"), "").unwrap();
        }
        node.start();
        r.check_data().await;
        assert!(r.is_fetching(2) && !incoming.exists() && !r.cluster.node(2).log().contains("damaged"));
        r.until_points(2).await;
    }
    r.fetch(2).await;
    r.until_points(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_repository_falls_silent_says_so_and_takes_a_transfer_once_the_primary_is_complete() {
    let mut r = Restored::of(1).await;
    r.cluster.start();
    r.newcomer(2, Access::NoDownloads).start();
    r.cluster.settled().await;
    r.allow(2, Access::NoTables);
    let status = r.until_status_says("node 1 has not fetched all of its own tables yet").await;
    assert!(status.to_string().contains("no answer within 10 s"), "{status:#}");
    r.fetch(1).await;
    until("the transfer", async || r.is_fetching(2), |is_fetching| !is_fetching).await;
    r.check_data().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_sets_its_damaged_data_aside_takes_a_full_transfer() {
    let mut r = Restored::of(1).await;
    r.cluster.start();
    r.newcomer(2, Access::NoDownloads).start();
    r.cluster.settled().await;
    assert!(r.is_fetching(2));
    let node = r.cluster.node(2);
    node.kill();
    std::fs::remove_dir_all(node.data.join("manifest")).unwrap();
    node.start();
    r.check_data().await;
    assert!(!r.is_fetching(2) && replaced(&r.cluster.node(2).data).len() == 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_restore_point_of_a_node_that_was_removed() {
    let mut r = Restored::of(1).await;
    r.cluster.start();
    r.newcomer(2, Access::NoDownloads).start();
    r.cluster.settled().await;
    r.fetch(1).await;
    let object = r.until_points(1).await.remove(0);
    let name = &object[object.find("instant-").unwrap()..][.."instant-".len() + 16];
    assert!(!r.until_status_says("1 complete copy").await.to_string().contains(name));
    r.cluster.nodes.pop().unwrap().kill();
    succeed(&["cluster", "remove", "2", "--endpoints", &r.cluster.endpoint_list()]);
    r.until_status_says(&format!("run `mainstay backup unpin {name}`")).await;
    succeed(&["backup", "unpin", name, "--repository", &r.bucket.url()]);
    let status = async || json(&["status", "--endpoints", &r.cluster.endpoint_list()], &[0, 3]).to_string();
    until("the end of the note", status, |status| !status.contains(name)).await;
}
