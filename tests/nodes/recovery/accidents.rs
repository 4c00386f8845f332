//! However an accident is made, `undo` and `restore --before` give what a map says.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::time::Duration;

use mainstay_client::{Client, Operation, Write};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mainstay_status::format::time::now_us;
use serde_json::json;

use crate::etcd::{self, bytes};
use crate::support::{Scratch, TestNode, check_refusal, is_full, mainstay, read_jsonl, succeed, until, web};

const KEYS: [&str; 6] = ["a/1", "a/2", "a/3", "b/1", "b/2", "c"];
const DAY_MS: u64 = 86_400_000;
/// Such a value is gone before the next write.
const AT_ONCE_MS: u64 = 200;

/// The value of each key, and its time to live in days or 0.
type Data = BTreeMap<String, (String, u64)>;

#[derive(Clone, Debug)]
enum Change {
    /// With a time to live in milliseconds, or 0.
    Put(Vec<String>, String, u64),
    Delete(Vec<String>),
    DeletePrefix(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Native,
    Http,
    Etcd,
}

/// A write, and what it has met.
struct Done {
    lsn: u64,
    before: Data,
    /// The keys that it has put or deleted, also if that changed nothing.
    covered: BTreeSet<String>,
    /// Whether `--before PREFIX` may choose it.
    is_removal: bool,
    /// Whether it makes `--before PREFIX` refuse an earlier removal.
    is_other_delete: bool,
}

/// A node with a repository and all protocols, and perhaps a linked one.
struct Site {
    node: TestNode,
    client: Client,
    linked: Option<TestNode>,
    scratches: [Scratch; 2],
}

impl Site {
    fn start(is_linked: bool) -> Self {
        let scratches = [Scratch::new(), Scratch::new()];
        let mut node = TestNode::new(&scratches[0], 1, &["--repository", &scratches[0].bucket()]);
        node.args.extend(["--set", "archive.interval_ms=50"].map(str::to_owned));
        etcd::enable(&mut node);
        node.start();
        let linked = is_linked.then(|| {
            let mut other = TestNode::new(&scratches[1], 1, &[]);
            let file = scratches[0].join("invitation");
            other.start();
            std::fs::write(&file, succeed(&["link", "invite", "--name", "eu", "--endpoints", &node.client])).unwrap();
            let join = ["link", "join", file.to_str().unwrap(), "--name", "us", "--timeout=60s"];
            succeed(&[&join[..], &["--endpoints", &other.client]].concat());
            other
        });
        Self { client: Client::connect([node.client.clone()]).unwrap(), node, linked, scratches }
    }

    async fn send(&self, protocol: Protocol, change: &Change) -> u64 {
        match protocol {
            Protocol::Native => {
                let write = match change.clone() {
                    Change::Put(keys, value, 0) => keys.into_iter().fold(Write::new(), |w, key| w.put(key, &*value)),
                    Change::Put(keys, value, ms) => {
                        keys.into_iter().fold(Write::new(), |w, key| w.put_ttl(key, &*value, Duration::from_millis(ms)))
                    }
                    Change::Delete(keys) => keys.into_iter().fold(Write::new(), Write::delete),
                    Change::DeletePrefix(prefix) => Write::new().delete_prefix(prefix),
                };
                self.client.write(write).await.unwrap().lsn
            }
            Protocol::Http => {
                let operations: Vec<_> = match change {
                    Change::Put(keys, value, ms) => {
                        let ttl = (*ms > 0).then(|| format!("{ms}ms"));
                        keys.iter().map(|key| json!({"op": "put", "key": key, "value": value, "ttl": ttl})).collect()
                    }
                    Change::Delete(keys) => keys.iter().map(|key| json!({"op": "delete", "key": key})).collect(),
                    Change::DeletePrefix(prefix) => vec![json!({"op": "delete_prefix", "key": prefix})],
                };
                let body = json!({ "operations": operations }).to_string();
                let (_, answer) = web::request(&web::http(&self.node), "POST", "/v1/batch", &[], &body);
                serde_json::from_str::<serde_json::Value>(&answer).unwrap()["lsn"].as_u64().expect(&answer)
            }
            Protocol::Etcd => self.send_as_etcd(change).await,
        }
    }

    async fn send_as_etcd(&self, change: &Change) -> u64 {
        let delete = |key: &str, range_end| {
            Request::RequestDeleteRange(DeleteRangeRequest { key: bytes(key), range_end, prev_kv: false })
        };
        let requests: Vec<_> = match change {
            Change::Put(keys, value, _) => {
                let put = |key| PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() };
                keys.iter().map(put).map(Request::RequestPut).collect()
            }
            Change::Delete(keys) => keys.iter().map(|key| delete(key, bytes(""))).collect(),
            Change::DeletePrefix(prefix) => vec![delete(prefix, etcd::prefix(prefix).range_end)],
        };
        let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        let mut kv = KvClient::new(etcd::channel(&self.node));
        let answer = kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
        answer.into_inner().header.unwrap().revision.cast_unsigned()
    }

    /// Waits until the node has deleted the keys that a write has put.
    async fn until_expired(&self, lsn: u64, prefix: &str, mut keys: usize) {
        let mut changes = self.client.watch(lsn + 1, prefix, 0).await.unwrap();
        while keys > 0 {
            let operations = changes.next().await.unwrap().unwrap().operations;
            keys -= operations.iter().filter(|operation| matches!(operation, Operation::Delete { .. })).count();
        }
    }

    async fn restore(&self, args: &[&str]) -> Output {
        self.node.archived("archived").await;
        mainstay(&[&["restore", "--no-wait", "--repository", &self.scratches[0].bucket()], args].concat())
    }
}

fn parse(lines: &[u8]) -> Data {
    let entry = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let days = line["expiry_us"].as_u64().map_or(0, |us| (us - now_us()).div_ceil(1000 * DAY_MS));
        (line["key"].as_str().unwrap().to_owned(), (line["value"].as_str().unwrap().to_owned(), days))
    };
    str::from_utf8(lines).unwrap().lines().map(entry).collect()
}

fn said(out: &Output) -> String {
    String::from_utf8_lossy(&out.stderr).into_owned()
}

/// Random writes under one prefix.
struct Story<'a> {
    site: &'a Site,
    rng: &'a SeededRng,
    prefix: String,
    data: Data,
    done: Vec<Done>,
}

impl Story<'_> {
    fn pick<T: Copy>(&self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn keys(&self) -> impl Iterator<Item = String> {
        KEYS.iter().map(|key| format!("{}{key}", self.prefix))
    }

    fn choose(&self, protocol: Protocol, deletes: u64) -> Change {
        let keys: BTreeSet<_> =
            (0..=self.rng.below(4)).map(|_| format!("{}{}", self.prefix, self.pick(&KEYS))).collect();
        let keys = keys.into_iter().collect();
        let ttl = if protocol == Protocol::Etcd { 0 } else { self.pick(&[0, 0, 0, DAY_MS, 30 * DAY_MS, AT_ONCE_MS]) };
        match self.rng.below(10) {
            n if n >= deletes => Change::Put(keys, self.pick(&["x", "y"]).to_owned(), ttl),
            n if n % 2 == 0 => Change::Delete(keys),
            _ => Change::DeletePrefix(format!("{}{}", self.prefix, self.pick(&["", "", "a/", "b/"]))),
        }
    }

    /// Makes a write. Of ten, `deletes` are deletes.
    async fn write(&mut self, deletes: u64) {
        let protocol = self.pick(&[Protocol::Native, Protocol::Http, Protocol::Etcd]);
        let change = self.choose(protocol, deletes);
        let lsn = self.site.send(protocol, &change).await;
        let before = self.data.clone();
        println!("LSN {lsn}: {protocol:?} {change:?}");
        let mut covered: BTreeSet<_> = match &change {
            Change::Put(keys, ..) | Change::Delete(keys) => keys.iter().cloned().collect(),
            Change::DeletePrefix(prefix) => self.keys().filter(|key| key.starts_with(prefix)).collect(),
        };
        self.data.retain(|key, _| !covered.contains(key));
        let removed = before.len() - self.data.len();
        let is_removal = match &change {
            Change::Put(keys, _, AT_ONCE_MS) => {
                self.site.until_expired(lsn, &self.prefix, keys.len()).await;
                false
            }
            Change::Put(keys, value, ms) => {
                self.data.extend(keys.iter().map(|key| (key.clone(), (value.clone(), ms / DAY_MS))));
                false
            }
            // As in etcd, only the deletes that find a key are written.
            _ if protocol == Protocol::Etcd => {
                covered.retain(|key| before.contains_key(key));
                removed > 1
            }
            Change::Delete(_) => removed > 1,
            Change::DeletePrefix(_) => removed > 0,
        };
        let is_other_delete = match &change {
            Change::Put(..) => false,
            Change::Delete(keys) if keys.len() == 1 && protocol != Protocol::Etcd => true,
            _ => removed == 1 && !is_removal,
        };
        if !covered.is_empty() {
            self.done.push(Done { lsn, before, covered, is_removal, is_other_delete });
        }
    }

    async fn end_a_lease(&self) {
        let client = &self.site.client;
        let prefix = &self.prefix;
        let lease = client.lease(Duration::from_secs(600)).await.unwrap();
        let write = (0..3).fold(Write::new(), |write, n| write.put_leased(format!("{prefix}leased/{n}"), "x", &lease));
        client.write(write).await.unwrap();
        client.revoke(lease).await.unwrap();
    }

    async fn check_restore(&self) {
        let out = self.site.restore(&["--before", &self.prefix, "--prefix", &self.prefix]).await;
        let Some(last) = self.done.iter().rfind(|write| write.is_removal) else {
            return assert_eq!(out.status.code(), Some(5), "{}", said(&out));
        };
        if let Some(later) = self.done.iter().find(|write| write.lsn > last.lsn && write.is_other_delete) {
            let targets = [last, later].map(|write| format!("--to-lsn {} for", write.lsn - 1));
            return check_refusal(&out, "a later delete", 1, &[&targets[0], &targets[1]]);
        }
        assert!(out.status.success() && said(&out).contains(&format!("at LSN {} (", last.lsn)), "{}", said(&out));
        assert_eq!(parse(&out.stdout), last.before, "{}", said(&out));
    }

    async fn check_undo(&self, accident: usize) {
        let (Done { lsn, before, covered, .. }, later) = self.done[accident..].split_first().unwrap();
        let after = later.first().map_or(&self.data, |next| &next.before);
        let out = self.site.node.run(&["undo", "--write", &lsn.to_string(), "--yes"]);
        let mut expected = self.data.clone();
        for key in covered {
            if later.iter().all(|write| !write.covered.contains(key)) {
                expected.remove(key);
                expected.extend(before.get(key).map(|old| (key.clone(), old.clone())));
            } else if before.get(key) != after.get(key) && before.get(key) != self.data.get(key) {
                let is_named = said(&out).contains(&format!("{key} was changed meanwhile"));
                assert!(is_named && out.status.code() == Some(3), "{key} in the undo of LSN {lsn}: {}", said(&out));
            }
        }
        assert_eq!(out.status.success(), said(&out).lines().all(|line| !line.contains("meanwhile")), "{out:?}");
        let export = |node: &TestNode| parse(&node.run(&["export", &self.prefix]).stdout);
        assert_eq!(export(&self.site.node), expected, "undo of LSN {lsn}: {}", said(&out));
        if let Some(linked) = &self.site.linked {
            until("the linked cluster", async || export(linked), |found| *found == expected).await;
        }
    }
}

async fn compare_with_a_map(is_linked: bool) {
    let seed = mainstay_tasks::sim::seeds::one(u64::from(is_linked));
    let site = &Site::start(is_linked);
    let rng = &SeededRng::new(seed);
    for round in 0..if is_full() {
        200
    } else if cfg!(feature = "slow-tests") {
        20
    } else {
        6
    } {
        let mut story = Story { site, rng, prefix: format!("{round}/"), data: Data::new(), done: Vec::new() };
        for _ in 0..6 {
            story.write(2).await;
            if rng.below(20) == 0 {
                succeed(&["backup", "create", "--endpoints", &site.node.client]);
            }
        }
        let accident = story.done.len();
        while story.done.len() == accident {
            story.write(6).await;
        }
        for _ in 0..rng.below(4) {
            story.write(5).await;
        }
        story.end_a_lease().await;
        story.check_restore().await;
        story.check_undo(accident).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_accident_is_reverted_exactly() {
    compare_with_a_map(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_accident_in_a_linked_cluster_is_reverted_exactly() {
    compare_with_a_map(true).await;
}

/// Returns the arguments of the first command of Mainstay in a message.
fn advice(out: &Output) -> Vec<String> {
    let text = said(out);
    let command = text.split("`mainstay ").nth(1).and_then(|rest| rest.split(['`', '|']).next()).expect(&text);
    command.split_whitespace().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_delete_in_parts_is_reverted_whole_or_not_reported_as_done() {
    const USERS: usize = 10_001;
    let site = Site::start(true);
    let client = &site.client;
    let fill =
        |prefix: &str, keys| (0..keys).fold(Write::new(), |write, n| write.put(format!("{prefix}{n:05}/name"), "x"));
    client.write(fill("user/", USERS)).await.unwrap();
    client.write(fill("user/+", 500)).await.unwrap();
    let meant = site.send(Protocol::Etcd, &Change::DeletePrefix("user/+".into())).await;
    // An application writes under the same prefix all the time, before the keys that are being deleted.
    let mut command = tokio::process::Command::new(crate::support::BINARY);
    command.args(["delete", "--prefix", "user/", "--yes", "--endpoints", &site.node.client]);
    let mut deleting = Box::pin(command.output());
    let mut changes = client.watch(meant + 1, "user/0", 0).await.unwrap();
    let mut first = 0;
    let mut added = 0;
    let deleted = loop {
        tokio::select! {
            deleted = &mut deleting => break deleted.unwrap(),
            part = changes.next() => {
                first = if first == 0 { part.unwrap().unwrap().lsn } else { first };
                added += 1;
                client.put(format!("user/-{added}"), "new").await.unwrap();
            }
        }
    };
    let last = String::from_utf8_lossy(&deleted.stdout).split_whitespace().nth(1).unwrap().to_owned();
    assert!(said(&deleted).contains(&format!("from LSN {first} to LSN {last}")), "{deleted:?}");

    let before = site.restore(&["--before", "user/", "--prefix", "user/"]).await;
    // The last part has removed only one key.
    check_refusal(&before, "a series", 1, &[&format!("--to-lsn {} for the moment before the series", first - 1)]);
    let one = site.node.run(&["undo", "--write", &last, "--dry-run"]);
    assert_eq!((one.status.code(), &advice(&one)[..3]), (Some(3), &advice(&deleted)[..3]), "{}", said(&one));
    let part = site.node.run(&["undo", "--write", &first.to_string(), "--dry-run"]);
    assert!(said(&part).contains("1000 to put") && advice(&part) == advice(&one), "{}", said(&part));
    let narrow = site.node.run(&["undo", "--write", &advice(&one)[2], "--prefix", "user/009", "--dry-run"]);
    assert!(narrow.status.success() && said(&narrow).contains("100 to put"), "{}", said(&narrow));
    let too_far = site.node.run(&["undo", "--write", &format!("{meant}..{last}"), "--yes"]);
    assert!(too_far.status.code() == Some(5) && said(&too_far).contains(&format!("begins at LSN {first}")));

    client.delete("user/05000/name").await.unwrap();
    let all = advice(&deleted);
    let all = site.node.run(&[&all.iter().map(String::as_str).collect::<Vec<_>>()[..], &["--yes"]].concat());
    assert_eq!((all.status.code(), said(&all).matches("meanwhile").count()), (Some(3), 1), "{}", said(&all));
    let found = read_jsonl(&succeed(&["export", "user/", "--endpoints", &site.node.client]));
    assert_eq!((found.len(), found.get("user/05000/name")), (USERS - 1 + added, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_brought_back_is_named() {
    let site = Site::start(false);
    let client = &site.client;
    let node = &site.node;
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    let short = Duration::from_secs(2);
    let write =
        Write::new().put("a/plain", "old").put_leased("a/leased", "old", &lease).put_ttl("a/short", "old", short);
    let good = client.write(write).await.unwrap();
    let bad = client.write(Write::new().delete_prefix("a/").put("a/leased", "wrong")).await.unwrap();
    client.revoke(lease).await.unwrap();
    let expiry_us = good.commit_ts_us + 2_000_000;
    until("the expiry", async || now_us(), |now| *now > expiry_us).await;

    let restored = site.restore(&["--to-lsn", &good.lsn.to_string(), "--prefix", "a/"]).await;
    assert!(said(&restored).contains("printed 3 keys"), "{restored:?}");
    let scratch = Scratch::new();
    let file = scratch.join("restored.jsonl").display().to_string();
    std::fs::write(&file, &restored.stdout).unwrap();
    let check = async || succeed(&["import", &file, "--dry-run", "--endpoints", &node.client]);
    until("the expiry by the time of the cluster", check, |said| said.contains("2 records, 1 had expired")).await;
    let undone = node.run(&["undo", "--write", &bad.lsn.to_string(), "--yes"]);
    assert!(said(&undone).contains("a/short would have expired") || bad.commit_ts_us >= expiry_us, "{undone:?}");
    assert!(said(&undone).contains("a/leased was left as it is") && undone.status.code() == Some(3), "{undone:?}");

    client.write((0..100).fold(Write::new(), |write, n| write.put(format!("s/{n:02}"), "x"))).await.unwrap();
    let first = client.write(Write::new().delete_range("s/", "s/50")).await.unwrap().lsn;
    client.put("elsewhere", "x").await.unwrap();
    let last = client.write(Write::new().delete_range("s/50", "s0")).await.unwrap().lsn;
    let half = node.run(&["undo", "--write", &last.to_string(), "--dry-run"]);
    assert_eq!((half.status.code(), &advice(&half)[2]), (Some(3), &format!("{first}..{last}")));

    let soon = format!("@{}", now_us() + 3_600_000_000);
    for (args, code) in [(&["export", "--at", &soon][..], 0), (&["undo", "a/plain", "--to", &soon, "--yes"], 3)] {
        let out = node.run(args);
        assert!(out.status.code() == Some(code) && said(&out).contains("in the future"), "{out:?}");
    }

    let wrong = client.put("a/plain", "wrong").await.unwrap().lsn.to_string();
    succeed(&["cluster", "drop-history", "--yes", "--endpoints", &node.client]);
    let late = node.run(&["undo", "a/plain", "--write", &wrong, "--yes"]);
    assert!(late.status.success() && said(&late).contains("this command reads"), "{late:?}");
    assert_eq!(client.get("a/plain").await.unwrap().unwrap().value, b"old");
}
