//! Damages tables of real nodes, and repairs them. A read finds the damage, `status` and `scrub`
//! report it, and `repair` replaces the table. Without a good copy, a node of a cluster fetches all
//! data from another node.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::{
    Cluster, PATIENCE, Scratch, TestNode, assert_same, check_refusal, json, mainstay, package_index, read_jsonl,
    sample, succeed, until, write_jsonl,
};
use mainstay_client::{Client, Condition, ErrorClass, StatusResponse, Write};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::os::OsFs;
use mainstay_engine::inspect::TableView;
use serde_json::Value;

struct DamagedTable {
    id: String,
    path: PathBuf,
    /// The offset of the damaged block.
    offset: u64,
    /// A key in the damaged block, and one in an intact block.
    inside: String,
    outside: String,
    /// The undamaged content of the file.
    good: Vec<u8>,
}

fn flip(path: &Path, offset: u64) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
}

fn tables(data: &Path) -> Vec<String> {
    let names = std::fs::read_dir(data.join("tables")).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|n| n.ends_with(".table")).collect();
    names.sort();
    names
}

/// Waits until compaction is idle: the tables have not changed for a second.
fn settle(data: &Path) {
    let end = Instant::now() + PATIENCE;
    let mut since = Instant::now();
    let mut before = tables(data);
    while since.elapsed() < Duration::from_secs(1) {
        assert!(Instant::now() < end, "merges do not come to an end");
        std::thread::sleep(Duration::from_millis(20));
        let now = tables(data);
        if now != before {
            since = Instant::now();
            before = now;
        }
    }
}

/// Flips a byte in the middle block of the node's largest table.
fn damage_table(data: &Path) -> DamagedTable {
    settle(data);
    let listed = json(&["inspect", "table", data.to_str().unwrap()], &[0]);
    let rows = listed["tables"].as_array().unwrap().iter().filter(|t| !t["level"].is_null());
    let row = rows.max_by_key(|t| t["entries"].as_u64()).unwrap();
    let id = row["id"].as_str().unwrap().to_owned();
    let path = data.join("tables").join(format!("{id}.table"));
    let fs: Arc<dyn Fs> = Arc::new(OsFs::new());
    let view = TableView::open(&fs, &path).unwrap();
    let blocks: Vec<_> = view.blocks().unwrap().map(Result::unwrap).collect();
    assert!(blocks.len() >= 3, "{} blocks", blocks.len());
    let middle = blocks.len() / 2;
    let skip: u64 = blocks[..middle].iter().map(|b| b.entries).sum();
    let mut entries = view.entries();
    let mut inside = None;
    let mut outside = None;
    for _ in 0..=skip {
        let entry = entries.next().unwrap().unwrap();
        // The node's own keys are not text, and clients cannot read them.
        if entry.keyspace == Keyspace::USER {
            let key = String::from_utf8(entry.key.to_vec()).unwrap();
            outside.get_or_insert_with(|| key.clone());
            inside = Some(key);
        }
    }
    let offset = blocks[middle].offset;
    let good = std::fs::read(&path).unwrap();
    flip(&path, offset + 30);
    DamagedTable { id, path, offset, inside: inside.unwrap(), outside: outside.unwrap(), good }
}

/// Returns the only node in a report of `scrub` or `repair`.
fn only(report: &Value) -> &Value {
    assert_eq!(report["schema"], 1, "{report}");
    assert_eq!(report["nodes"].as_array().unwrap().len(), 1, "{report}");
    &report["nodes"][0]
}

/// Waits until `status` reports this many damaged files.
fn until_status(endpoint: &str, damaged: u64) -> Value {
    status_when(endpoint, |status| status["nodes"][0]["damaged_files"] == damaged)
}

fn status_when(endpoint: &str, is_awaited: impl Fn(&Value) -> bool) -> Value {
    let end = Instant::now() + PATIENCE;
    loop {
        let status = json(&["status", "--endpoints", endpoint], &[0, 3]);
        if is_awaited(&status) {
            return status;
        }
        assert!(Instant::now() < end, "{status}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Asserts that reading the damaged block fails and names its file and offset, and that other reads succeed.
fn check_damage_is_found(endpoint: &str, h: &DamagedTable, stale: &[&str]) {
    let get = |key: &str| mainstay(&[&["get", key, "--endpoints", endpoint], stale].concat());
    let place = format!("{} at offset {}", h.path.display(), h.offset);
    check_refusal(&get(&h.inside), "a read of the damaged block", 1, &[&place, "next: `mainstay repair`"]);
    let other = get(&h.outside);
    assert!(other.status.success(), "{}", String::from_utf8_lossy(&other.stderr));
    let status = until_status(endpoint, 1);
    let said = status["attention"].to_string();
    assert!(said.contains(&place) && said.contains("mainstay repair"), "{said}");
}

fn export(endpoint: &str, stale: &[&str]) -> BTreeMap<String, String> {
    read_jsonl(&succeed(&[&["export", "--endpoints", endpoint], stale].concat()))
}

/// Damages a table of a node with a repository, and repairs it from the base backup.
fn repair_from_the_repository(scratch: &Scratch, input: &Path, records: &BTreeMap<String, String>) {
    let bucket = scratch.bucket();
    let mut node = TestNode::new(scratch, 1, &["--repository", &bucket]);
    node.start();
    let at = node.client.clone();
    let data = node.data.clone();
    succeed(&["import", input.to_str().unwrap(), "--endpoints", &at]);
    succeed(&["backup", "create", "--endpoints", &at]);
    settle(&data);
    // Compaction has replaced tables since the first backup.
    succeed(&["backup", "create", "--endpoints", &at]);
    let whole = json(&["scrub", "--endpoints", &at], &[0]);
    assert!(whole["ok"] == true && only(&whole)["read"]["files"].as_u64() > Some(0), "{whole}");
    let nothing = json(&["repair", "--endpoints", &at], &[0]);
    assert_eq!((&nothing["ok"], only(&nothing)["tables"].as_array().unwrap().len()), (&true.into(), 0));

    let h = damage_table(&data);
    check_damage_is_found(&at, &h, &[]);
    node.stop();
    node.start();
    assert_eq!(json(&["status", "--endpoints", &at], &[3])["nodes"][0]["damaged_files"], 1, "after a restart");
    let found = json(&["scrub", "--endpoints", &at, "--rate", "0"], &[4]);
    let table = &only(&found)["tables"][0];
    assert_eq!((&found["ok"], &table["id"]), (&false.into(), &h.id.as_str().into()), "{found}");
    let first = table["keys"]["first"].as_str().unwrap();
    let last = table["keys"]["last"].as_str().unwrap();
    assert!((first..=last).contains(&h.inside.as_str()), "{found}");
    json(&["repair", "--endpoints", &at, "--dry-run"], &[4]);
    assert_ne!(std::fs::read(&h.path).unwrap(), h.good, "a dry run changed something");

    let done = json(&["repair", "--endpoints", &at], &[0]);
    assert_eq!((&done["ok"], &only(&done)["tables"][0]["id"]), (&true.into(), &h.id.as_str().into()), "{done}");
    assert!(only(&done)["tables"][0]["repaired_from"].as_str().unwrap().starts_with("file://"), "{done}");
    assert_eq!(std::fs::read(&h.path).unwrap(), h.good);
    assert!(mainstay(&["get", &h.inside, "--endpoints", &at]).status.success());
    assert_same(records, &export(&at, &[]));
    until_status(&at, 0);
    // After its restart, the node also warns until it knows where its archive ends.
    status_when(&at, |status| status["attention"].as_array().unwrap().is_empty());
    json(&["scrub", "--endpoints", &at], &[0]);
    node.stop();
    let left: Vec<_> = std::fs::read_dir(data.join("seeds")).map_or(vec![], Iterator::collect);
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn a_damaged_table_is_repaired_from_the_repository() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    let records = sample(3000);
    write_jsonl(&path, &records);
    repair_from_the_repository(&scratch, &path, &records);
}

#[test]
#[ignore = "needs the package index"]
fn a_damaged_table_of_the_package_index_is_repaired_from_the_repository() {
    let (path, records) = package_index();
    repair_from_the_repository(&Scratch::new(), &path, &records);
}

/// Like a bad sector: the disk cannot return some bytes. Reads and conditions that need them fail
/// without side effects, and all else works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_file_fails_the_read_and_is_named() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    write_jsonl(&path, &sample(3000));
    let config = scratch.join("small.toml");
    std::fs::write(&config, "[storage]\nmemtable_bytes = 65536\n").unwrap();
    let mut node = TestNode::new(&scratch, 1, &["--config", config.to_str().unwrap()]);
    node.start();
    let at = node.client.clone();
    succeed(&["import", path.to_str().unwrap(), "--endpoints", &at]);
    let h = damage_table(&node.data);
    flip(&h.path, h.offset + 30);
    std::fs::OpenOptions::new().write(true).open(&h.path).unwrap().set_len(h.offset).unwrap();
    let name = h.path.to_str().unwrap();
    let read = mainstay(&["get", &h.inside, "--endpoints", &at]);
    check_refusal(&read, "a read that the disk fails", 1, &["cannot read", name, "mainstay repair"]);
    let client = Client::connect([at.clone()]).unwrap();
    let got = client.get(h.inside.as_bytes()).await.unwrap_err();
    let put = Write::new().put(h.inside.as_bytes(), "value").condition(Condition::absent(h.inside.as_bytes()));
    let put = client.write(put).await.unwrap_err();
    for e in [got, put] {
        assert_eq!((e.code(), e.class()), ("READ_FAILED", ErrorClass::NotExecuted), "{e}");
        assert!(!e.to_string().contains("gave up"), "tried again in vain: {e}");
    }
    let status = until_status(&at, 1);
    assert!(status["attention"].to_string().contains(name), "{status}");
    let good = scratch.join("good");
    std::fs::write(&good, &h.good).unwrap();
    json(&["repair", "--endpoints", &at, "--from", good.to_str().unwrap()], &[0]);
    succeed(&["get", &h.inside, "--endpoints", &at]);
}

#[test]
fn damage_that_a_base_backup_meets_is_reported() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    write_jsonl(&path, &sample(3000));
    let mut node = TestNode::new(&scratch, 1, &["--set", "storage.memtable_bytes=64KiB"]);
    node.start();
    succeed(&["import", path.to_str().unwrap(), "--endpoints", &node.client]);
    let h = damage_table(&node.data);
    node.stop();
    // The node takes its first base backup by itself.
    node.args.extend(["--repository".to_owned(), scratch.bucket()]);
    node.start();
    let status = until_status(&node.client, 1);
    assert!(status["attention"].to_string().contains(h.path.to_str().unwrap()), "{status}");
}

/// Without a repository, only a good copy in a file helps. Other files are rejected, and change nothing.
#[test]
fn a_table_is_repaired_only_with_a_good_copy() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    let records = sample(3000);
    write_jsonl(&path, &records);
    let config = scratch.join("small.toml");
    std::fs::write(&config, "[storage]\nmemtable_bytes = 65536\n").unwrap();
    let mut node = TestNode::new(&scratch, 1, &["--config", config.to_str().unwrap()]);
    node.start();
    let at = node.client.clone();
    succeed(&["import", path.to_str().unwrap(), "--endpoints", &at]);
    let h = damage_table(&node.data);
    check_damage_is_found(&at, &h, &[]);
    let damaged = std::fs::read(&h.path).unwrap();

    let none = mainstay(&["repair", "--endpoints", &at]);
    let says = ["still damaged: 1 table\n", "no replicas and no base backup", "--from", "can be read (before "];
    check_refusal(&none, "nobody has a copy", 1, &says);
    assert!(String::from_utf8_lossy(&none.stdout).contains("no repository is configured"), "{none:?}");
    let good = scratch.join("good.table");
    let bad = scratch.join("bad.table");
    let cut = scratch.join("cut.table");
    std::fs::write(&good, &h.good).unwrap();
    std::fs::write(&bad, &h.good).unwrap();
    flip(&bad, h.offset + 31);
    std::fs::write(&cut, &h.good[..h.good.len() - 1]).unwrap();
    let from = |file: &Path, more: &[&str]| {
        mainstay(&[&["repair", "--endpoints", &at, "--from", file.to_str().unwrap()], more].concat())
    };
    let refused = from(&bad, &[]);
    check_refusal(&refused, "a damaged copy", 1, &["still damaged"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("the given file cannot be used"), "{refused:?}");
    check_refusal(&from(&cut, &[]), "a cut copy", 1, &["is not a good copy of a table", "mainstay inspect"]);
    check_refusal(&from(&path, &[]), "another kind of file", 1, &["is not a good copy of a table"]);
    check_refusal(&from(&scratch.join("absent"), &[]), "no file", 1, &["absent"]);
    check_refusal(&from(&good, &["--table", &"0".repeat(32)]), "another table's", 2, &["is a copy of table"]);
    let strange = ["repair", "--endpoints", &at, "--table", "00000000000000000000000000000007"];
    check_refusal(&mainstay(&strange), "a table that is not damaged", 5, &["mainstay scrub"]);
    assert_eq!(std::fs::read(&h.path).unwrap(), damaged, "a repair that was refused changed the table");

    let done = from(&good, &[]);
    assert!(done.status.success(), "{done:?}");
    assert_same(&records, &export(&at, &[]));
    until_status(&at, 0);
}

/// A file that cannot be opened may be intact, but the scrub must not report success.
#[test]
fn a_scrub_fails_if_it_cannot_read_a_file() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    let records = sample(3000);
    write_jsonl(&path, &records);
    let config = scratch.join("small.toml");
    std::fs::write(&config, "[storage]\nmemtable_bytes = 65536\n").unwrap();
    let mut node = TestNode::new(&scratch, 1, &["--config", config.to_str().unwrap()]);
    node.start();
    let at = node.client.clone();
    succeed(&["import", path.to_str().unwrap(), "--endpoints", &at]);
    settle(&node.data);
    let table = node.data.join("tables").join(&tables(&node.data)[0]);
    let away = scratch.join("away");
    std::fs::rename(&table, &away).unwrap();
    // A symbolic link to itself cannot be opened, not even by root.
    std::os::unix::fs::symlink(&table, &table).unwrap();
    let name = table.to_str().unwrap();
    let unread = mainstay(&["scrub", "--endpoints", &at, "--rate", "0"]);
    check_refusal(&unread, "a file that does not open", 1, &["files that could not be read: 1", name, "next: "]);
    assert!(String::from_utf8_lossy(&unread.stdout).contains(name), "{unread:?}");
    let report = json(&["scrub", "--endpoints", &at, "--rate", "0"], &[1]);
    assert_eq!((&report["ok"], only(&report)["tables"].as_array().unwrap().len()), (&false.into(), 0), "{report}");
    let named = only(&report)["read"]["unread"].as_array().unwrap();
    assert!(named.len() == 1 && named[0].as_str().unwrap().contains(name), "{report}");
    // Damage has the higher exit code, but does not hide unreadable files.
    let other = node.data.join("tables").join(&tables(&node.data)[1]);
    flip(&other, 40);
    let both = json(&["scrub", "--endpoints", &at, "--rate", "0"], &[4]);
    assert_eq!(only(&both)["read"]["unread"].as_array().unwrap().len(), 1, "{both}");
    flip(&other, 40);
    std::fs::remove_file(&table).unwrap();
    std::fs::rename(&away, &table).unwrap();
    json(&["scrub", "--endpoints", &at, "--rate", "0"], &[0]);
}

#[test]
fn a_node_that_does_not_start_can_be_repaired() {
    let scratch = Scratch::new();
    let path = scratch.join("sample.jsonl");
    let records = sample(2000);
    write_jsonl(&path, &records);
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    let at = node.client.clone();
    let data = node.data.to_str().unwrap().to_owned();
    succeed(&["import", path.to_str().unwrap(), "--endpoints", &at]);
    settle(&node.data);
    succeed(&["backup", "create", "--endpoints", &at]);
    let h = damage_table(&node.data);
    // Damage the footer, so that the node cannot start.
    flip(&h.path, h.good.len() as u64 - 20);
    // The base backup created this directory, which is empty.
    let seeds = node.data.join("seeds");
    std::fs::remove_dir(&seeds).unwrap();
    let running = mainstay(&["repair", "--data", &data, "--repository", &bucket]);
    check_refusal(&running, "a directory in use", 1, &["in use", "repair --node"]);
    assert!(!seeds.exists(), "a repair that was refused wrote to a running node's directory");
    node.kill();
    let refused = node.command().output().unwrap();
    check_refusal(&refused, "a start", 1, &["corruption in", h.path.to_str().unwrap()]);
    json(&["repair", "--data", &data, "--dry-run"], &[4]);
    let without = mainstay(&["repair", "--data", &data]);
    check_refusal(
        &without,
        "nobody has a copy",
        1,
        &["still damaged: 1 table\n", "delete the data directory", "restore"],
    );
    check_refusal(&mainstay(&["repair", "--data", "/nonexistent"]), "no directory", 5, &["is not the data directory"]);
    let strange = ["repair", "--data", &data, "--table", "00000000000000000000000000000007"];
    check_refusal(&mainstay(&strange), "a table that is not damaged", 5, &["--dry-run"]);
    let done = json(&["repair", "--data", &data, "--repository", &bucket], &[0]);
    assert_eq!(only(&done)["tables"][0]["id"], h.id.as_str(), "{done}");
    node.start();
    assert_same(&records, &export(&at, &[]));
    // A missing file is also damage.
    node.kill();
    std::fs::remove_file(&h.path).unwrap();
    json(&["repair", "--data", &data, "--repository", &bucket], &[0]);
    node.start();
    assert_same(&records, &export(&at, &[]));
}

#[test]
fn the_repair_of_a_stopped_node_finds_damage_to_its_log() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    for n in 0..20 {
        succeed(&["put", &format!("k{n}"), "value", "--endpoints", &node.client]);
    }
    node.kill();
    let data = node.data.to_str().unwrap();
    let intact = succeed(&["repair", "--data", data]);
    // The first records follow the header of the segment.
    let segment = node.data.join("log/0000000000000001.log");
    flip(&segment, 4096 + 200);
    check_refusal(&node.command().output().unwrap(), "a start", 1, &["corruption in"]);
    let found = json(&["repair", "--data", data, "--dry-run"], &[4]);
    assert!(only(&found)["other"][0].as_str().unwrap().contains(segment.to_str().unwrap()), "{found}");
    check_refusal(&mainstay(&["repair", "--data", data]), "a damaged log", 1, &["1 other file", "restore"]);
    assert!(intact.contains("no damage in the tables, the manifest and the log"), "{intact}");
}

/// Three nodes without a repository, and the data written to them.
struct Three {
    cluster: Cluster,
    all: String,
    records: BTreeMap<String, String>,
}

impl Three {
    fn start(scratch: &Scratch) -> Self {
        let path = scratch.join("sample.jsonl");
        let records = sample(3000);
        write_jsonl(&path, &records);
        let config = scratch.join("small.toml");
        std::fs::write(&config, "[storage]\nmemtable_bytes = 65536\n").unwrap();
        let mut cluster = Cluster::new(scratch, 3, "quorum", &["--config", config.to_str().unwrap()]);
        cluster.start();
        let all = cluster.endpoint_list();
        succeed(&["import", path.to_str().unwrap(), "--endpoints", &all]);
        Self { cluster, all, records }
    }

    fn put(&mut self, key: &str, value: &str) {
        succeed(&["put", key, value, "--endpoints", &self.all]);
        self.records.insert(key.to_owned(), value.to_owned());
    }

    fn data(&mut self, id: u64) -> PathBuf {
        self.cluster.node(id).data.clone()
    }

    /// Runs a subcommand with `--node`, and returns its JSON.
    fn json(&self, verb: &[&str], node: &str, codes: &[i32]) -> Value {
        json(&[verb, &["--node", node, "--endpoints", &self.all]].concat(), codes)
    }

    /// Asserts that every node has all data, and no damage.
    async fn is_whole(&self) {
        self.cluster.settled().await;
        for node in self.cluster.endpoints() {
            until_status(&node, 0);
            self.json(&["scrub"], &node, &[0]);
            assert_same(&self.records, &export(&node, &["--stale"]));
        }
        assert_same(&self.records, &export(&self.all, &[]));
        self.cluster.nodes[0].attention(&[]).await;
    }
}

/// No repository has a copy of the damaged table. A replica fetches all data from the primary. A
/// primary first moves its role to another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_damaged_node_fetches_all_data_from_another_one_by_itself() {
    for is_primary in [false, true] {
        // A new cluster each time: no block of it has been read and cached.
        let scratch = Scratch::new();
        let mut three = Three::start(&scratch);
        let lead = three.cluster.settled().await.node_id;
        let damaged = (1..=3).find(|id| (*id == lead) == is_primary).unwrap();
        let node = three.cluster.node(damaged).client.clone();
        let data = three.data(damaged);
        let h = damage_table(&data);
        let client = three.cluster.client();
        let before = client.status(&node).await.unwrap().starts;
        let stale: &[&str] = if is_primary { &[] } else { &["--stale"] };
        let place = format!("{} at offset {}", h.path.display(), h.offset);
        let read = mainstay(&[&["get", &h.inside, "--endpoints", &node], stale].concat());
        check_refusal(&read, "a read of the damaged block", 1, &[&place]);
        three.put("zz", &format!("after the damage of node {damaged}"));
        // The node starts again with the transfer.
        let has_new_data = |s: &StatusResponse| s.starts > before && s.damaged_files == 0;
        let _ = until("the transfer", || client.status(&node), |s| s.as_ref().is_ok_and(has_new_data)).await;
        three.is_whole().await;
    }
}

/// The primary only detects its damage when a new node fetches its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn damage_found_during_a_transfer_is_reported_and_repaired() {
    let scratch = Scratch::new();
    let mut three = Three::start(&scratch);
    let lead = three.cluster.settled().await.node_id;
    let h = damage_table(&three.data(lead));
    three.cluster.newcomer(&scratch, 4, "voter").start();
    let client = three.cluster.client();
    let fourth = three.cluster.node(4).client.clone();
    let path = h.path.to_str().unwrap();
    let says = |s: &StatusResponse| s.trouble.contains("cannot fetch the data") && s.trouble.contains(path);
    let _ = until("node 4 to name the damage", || client.status(&fourth), |s| s.as_ref().is_ok_and(says)).await;
    three.is_whole().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_nodes_hand_over_to_the_intact_one() {
    let scratch = Scratch::new();
    let mut three = Three::start(&scratch);
    let lead = three.cluster.settled().await.node_id;
    // Among equal replicas, this one would be the successor.
    let other = (1..=3).find(|id| *id != lead).unwrap();
    let damaged = [other, lead].map(|id| (three.cluster.node(id).client.clone(), damage_table(&three.data(id))));
    let client = three.cluster.client();
    let mut starts = Vec::new();
    for (node, h) in &damaged {
        starts.push(client.status(node).await.unwrap().starts);
        assert!(!mainstay(&["get", &h.inside, "--stale", "--endpoints", node]).status.success());
    }
    for ((node, _), before) in damaged.iter().zip(starts) {
        let has_new_data = |s: &StatusResponse| s.starts > before && s.damaged_files == 0;
        let _ = until("the transfer", || client.status(node), |s| s.as_ref().is_ok_and(has_new_data)).await;
    }
    three.is_whole().await;
}
