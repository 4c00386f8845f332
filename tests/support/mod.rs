//! Runs real nodes as child processes, and observes them only through their public interfaces.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses its own part")]
#![allow(clippy::disallowed_methods, reason = "an outside observer, not the simulated core")]

pub mod api;
pub mod load;
pub mod proxy;
pub mod stores;
pub mod system;
pub mod web;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use mainstay_client::{Client, ErrorClass, StatusResponse, Tls};
use mainstay_drill::process::NodeProcess;
pub use mainstay_drill::process::Signal;
use mainstay_engine::store::Store;
use mainstay_engine::{Env, Options};
use tokio::runtime::Runtime;

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_mainstay");
/// The flag with which a node without TLS accepts users, and serves their data to everybody.
pub const OPEN: &str = "--set=access.users=false";

/// Maximum time to wait for an expected event.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The runtime of proxies and HTTP requests. It also runs while a test blocks, or has no runtime.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// Returns an unused port that no other test in this process gets.
pub fn free_port() -> u16 {
    mainstay_drill::ports::unused(1).unwrap()[0]
}

/// Returns the path of an example program.
pub fn example(name: &str) -> PathBuf {
    let example = Path::new(BINARY).with_file_name("examples").join(name);
    assert!(example.exists(), "the example {name} is not built; `cargo test --workspace -- NAME` builds it");
    example
}

/// Returns the environment of a process whose wall clock is off by `offset`, such as `+2h`.
pub fn wrong_clock(offset: &str) -> Vec<(String, String)> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(Path::new(&library).exists(), "install faketime: there is no {library}");
    let variables = [("LD_PRELOAD", &library[..]), ("FAKETIME", offset), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Whether tests repeat as often as they can, as before a release.
pub fn is_full() -> bool {
    std::env::var_os("MAINSTAY_TEST_FULL").is_some()
}

/// A temporary directory for a test. It is kept if the test fails.
pub struct Scratch(Option<tempfile::TempDir>);

impl Scratch {
    pub fn new() -> Self {
        // macOS starts with 256 open files, and its temporary directory is behind a link, which nodes would resolve.
        mainstay_cli::raise_open_files();
        Self(Some(tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap()))
    }

    pub fn path(&self) -> &Path {
        self.0.as_ref().unwrap().path()
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    pub fn bucket(&self) -> String {
        format!("file://{}", self.join("bucket").display())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("kept for inspection: {}", self.0.take().unwrap().keep().display());
        }
    }
}

/// A node, and its process while it runs.
pub struct TestNode {
    pub id: u64,
    pub client: String,
    pub peer: String,
    /// The HTTP address. It avoids the default port, which a node of another test would take once this one ends.
    pub http: String,
    /// Whether the node listens on `0.0.0.0`, with the ports of the addresses above.
    pub listens_on_all: bool,
    pub data: PathBuf,
    /// Flags in addition to the ID, the addresses and the data directory.
    pub args: Vec<String>,
    /// Environment variables in addition to those of the test.
    pub env: Vec<(String, String)>,
    /// A program that starts the node, with its arguments, such as `unshare -m`.
    pub under: Vec<String>,
    /// The binary under test, or that of a release.
    pub binary: PathBuf,
    log: PathBuf,
    process: Option<NodeProcess>,
    /// The line that the node printed when it was ready.
    pub ready: String,
}

impl TestNode {
    /// Prepares a node without starting it.
    pub fn new(scratch: &Scratch, id: u64, args: &[&str]) -> Self {
        Self {
            id,
            client: format!("127.0.0.1:{}", free_port()),
            peer: format!("127.0.0.1:{}", free_port()),
            http: format!("127.0.0.1:{}", free_port()),
            listens_on_all: false,
            data: scratch.join(&format!("node{id}")),
            args: args.iter().map(|a| (*a).to_owned()).collect(),
            env: Vec::new(),
            under: Vec::new(),
            binary: BINARY.into(),
            log: scratch.join(&format!("node{id}.log")),
            process: None,
            ready: String::new(),
        }
    }

    pub fn command(&self) -> Command {
        let mut words = self.under.iter().map(AsRef::as_ref).chain([self.binary.as_os_str()]);
        let mut c = Command::new(words.next().unwrap());
        c.args(words).envs(stores::no_cloud()).envs(self.env.iter().cloned());
        let ip = if self.listens_on_all { "0.0.0.0:" } else { "127.0.0.1:" };
        let [client, peer, http] = [&self.client, &self.peer, &self.http].map(|addr| addr.replace("127.0.0.1:", ip));
        c.args(["server", "--node-id", &self.id.to_string(), "--listen", &client, "--peer-listen", &peer]);
        c.args(["--http-listen", &http]).arg("--data").arg(&self.data).args(&self.args);
        c
    }

    /// Starts the process and waits for its ready line.
    pub fn start(&mut self) {
        self.spawn();
        let ready = self.process.as_mut().unwrap().blocking_ready(PATIENCE * 2);
        self.ready = ready.unwrap_or_else(|_| panic!("node {} does not start; its log:\n{}", self.id, self.log()));
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        self.process = Some(NodeProcess::spawn(&mut self.command(), &self.log).unwrap());
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&mut self) {
        kill_together([self]);
    }

    /// Stops the process with SIGTERM. Panics if it exits with an error.
    pub fn stop(&mut self) {
        if self.is_running() {
            self.signal(Signal::TERM);
            let end = self.ended();
            assert!(end.success(), "node {} ended with {end}; its log:\n{}", self.id, self.log());
        }
    }

    /// Restarts the only node of a cluster with all its data in tables of about `table_bytes`, which no merge is about to replace.
    pub fn restart_with_merged_tables(&mut self, table_bytes: u64) {
        self.stop();
        let store = Store::open_embedded(Env::real(), &self.data, &Options { table_bytes, ..Options::default() });
        let store = store.unwrap();
        store.tree().flush_all().unwrap();
        store.tree().compact_all().unwrap();
        store.close().unwrap();
        drop(store);
        self.start();
    }

    /// Waits for a process that exits by itself.
    pub fn ended(&mut self) -> std::process::ExitStatus {
        let end = self.process.take().unwrap().blocking_exited(PATIENCE * 2);
        end.unwrap_or_else(|_| panic!("node {} does not exit; its log:\n{}", self.id, self.log()))
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().signal(signal).unwrap();
        // A process goes on until one of its threads is scheduled and takes the signal. On a busy machine, that takes a while.
        let end = Instant::now() + PATIENCE;
        while signal == Signal::STOP && !system::is_stopped(self.pid()) {
            assert!(Instant::now() < end, "node {} does not stop", self.id);
            std::thread::yield_now();
        }
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Runs a subcommand against this node.
    pub fn run(&self, args: &[&str]) -> Output {
        mainstay(&[args, &["--endpoints", &self.client]].concat())
    }

    /// Writes a key as soon as the node accepts it, and waits until it is archived.
    pub async fn archived(&self, key: &str) {
        let put = async || self.run(&["put", key, "1", "--ack", "archived"]);
        until("an archived write", put, |out| out.status.success()).await;
    }

    /// Waits until `status` names these things as problems, or none if there are none. Returns the whole answer.
    pub async fn attention(&self, says: &[&str]) -> serde_json::Value {
        let status = async || json(&["status", "--endpoints", &self.client], &[0, 3]);
        let is_said = |s: &serde_json::Value| {
            let attention = s["attention"].to_string();
            if says.is_empty() { attention == "[]" } else { says.iter().all(|part| attention.contains(part)) }
        };
        until(&format!("status to say {says:?}"), status, is_said).await
    }

    /// Promotes this node with `--accept-loss` or `--exercise`.
    pub fn promote(&self, how: &str) {
        succeed(&["cluster", "promote", how, "--yes", "--node", &self.client, "--endpoints", &self.client]);
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }
}

/// Kills the running ones of these nodes at the same moment, and waits for them to exit. On a busy machine, an exit can take
/// longer than an election, so nodes that are killed one after the other may still choose a new primary.
pub fn kill_together<'a>(nodes: impl IntoIterator<Item = &'a mut TestNode>) {
    let running: Vec<&mut TestNode> = nodes.into_iter().filter(|node| node.is_running()).collect();
    for node in &running {
        node.signal(Signal::KILL);
    }
    for node in running {
        node.ended();
    }
}

/// A cluster of nodes.
pub struct Cluster {
    pub nodes: Vec<TestNode>,
    /// The certificate of clients, if the cluster uses TLS.
    pub certificate: Option<PathBuf>,
}

impl Cluster {
    /// Prepares `n` nodes, which create a cluster when they are started.
    pub fn new(scratch: &Scratch, n: u64, mode: &str, args: &[&str]) -> Self {
        let mut nodes: Vec<TestNode> = (1..=n).map(|id| TestNode::new(scratch, id, args)).collect();
        let peers = nodes.iter().map(|n| format!("{}={}", n.id, n.peer)).collect::<Vec<_>>().join(",");
        for node in &mut nodes {
            node.args.extend(["--peers".into(), peers.clone(), "--mode".into(), mode.to_owned()]);
        }
        Self { nodes, certificate: None }
    }

    /// Prepares `n` nodes that use TLS. The directory `certs` contains their certificates, and that of the administrator
    /// `admin`.
    pub fn with_tls(scratch: &Scratch, n: u64) -> Self {
        let dir = scratch.join("certs").display().to_string();
        succeed(&["cert", "create-ca", "--dir", &dir]);
        succeed(&["cert", "create-client", "admin", "--admin", "--dir", &dir]);
        let mut cluster = Self::new(scratch, n, "quorum", &[]);
        for node in &mut cluster.nodes {
            let name = format!("node{}", node.id);
            succeed(&["cert", "create-node", &name, "--dir", &dir]);
            node.args.extend(["--tls-cert".to_owned(), format!("{dir}/{name}.crt")]);
        }
        cluster.certificate = Some(scratch.join("certs/admin.crt"));
        cluster
    }

    pub fn start(&mut self) {
        for node in &mut self.nodes {
            node.start();
        }
        // There is a primary once a read is answered: with the value (0) or "not found" (5).
        let end = Instant::now() + PATIENCE;
        let endpoints = self.endpoint_list();
        let mut get = vec!["get", "no-such-key", "--endpoints", &endpoints];
        let certificate = self.certificate.as_ref().map(|c| c.display().to_string());
        get.extend(certificate.iter().flat_map(|c| ["--tls-cert", c]));
        while !matches!(mainstay(&get).status.code(), Some(0 | 5)) {
            assert!(Instant::now() < end, "there is no primary");
        }
    }

    pub fn node(&mut self, id: u64) -> &mut TestNode {
        self.nodes.iter_mut().find(|n| n.id == id).unwrap()
    }

    /// Prepares a node that joins this cluster with the role `part` when it is started.
    pub fn newcomer(&mut self, scratch: &Scratch, id: u64, part: &str) -> &mut TestNode {
        let join = self.nodes.iter().map(|n| n.peer.clone()).collect::<Vec<_>>().join(",");
        self.nodes.push(TestNode::new(scratch, id, &["--join", &join, "--part", part]));
        self.nodes.last_mut().unwrap()
    }

    /// Returns a client for all nodes.
    pub fn client(&self) -> Client {
        let builder = Client::builder().endpoints(self.endpoints());
        match &self.certificate {
            Some(certificate) => builder.tls(tls(certificate)).connect().unwrap(),
            None => builder.connect().unwrap(),
        }
    }

    /// Waits until the running nodes satisfy `good`. Returns the status of the primary with the highest epoch.
    async fn primary_when(&self, what: &str, good: impl Fn(&[Option<StatusResponse>]) -> bool) -> StatusResponse {
        let client = self.client();
        let running: Vec<&TestNode> = self.nodes.iter().filter(|n| n.is_running()).collect();
        let ask = || async {
            let asked = running.iter().map(|n| async { client.status(&n.client).await.ok() });
            futures::future::join_all(asked).await
        };
        let all = until(what, ask, |all| primary_in(all).is_some() && good(all)).await;
        primary_in(&all).unwrap().clone()
    }

    /// Waits until there is a primary.
    pub async fn primary(&self) -> StatusResponse {
        self.primary_when("a primary", |_| true).await
    }

    /// Waits until all running nodes are in sync with one primary and report no trouble. Clients may keep writing.
    pub async fn whole(&self) -> StatusResponse {
        self.primary_when("all nodes to follow one primary", is_whole).await
    }

    /// Waits until all running nodes have applied all committed writes. Clients must not write meanwhile.
    pub async fn settled(&self) -> StatusResponse {
        let has_all = |all: &[Option<StatusResponse>]| {
            let commit = primary_in(all).map_or(0, |s| s.commit_lsn);
            commit > 0 && all.iter().flatten().all(|s| s.role == "witness" || s.applied_lsn == commit)
        };
        self.primary_when("all nodes to have the same data", |all| is_whole(all) && has_all(all)).await
    }

    /// Kills all nodes but the primary, and then writes a key. The outcome of the write is unknown. Returns the primary.
    pub async fn write_alone(&mut self, key: &str, value: &str) -> u64 {
        let end = Instant::now() + PATIENCE;
        loop {
            let lead = self.settled().await.node_id;
            let builder = Client::builder().endpoints([&self.node(lead).client]).timeout(Duration::from_secs(1));
            let alone = builder.no_retries().connect().unwrap();
            alone.get(key).await.unwrap();
            kill_together(self.nodes.iter_mut().filter(|n| n.id != lead));
            let refused = alone.put(key, value).await.unwrap_err();
            if refused.class() == ErrorClass::Indeterminate {
                return lead;
            }
            // The primary noticed that it is alone before the write arrived.
            assert!(refused.class() == ErrorClass::NotExecuted && Instant::now() < end, "{refused}");
            self.nodes.iter_mut().filter(|n| n.id != lead).for_each(TestNode::start);
        }
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|n| n.client.clone()).collect()
    }

    pub fn endpoint_list(&self) -> String {
        self.endpoints().join(",")
    }
}

/// Returns the TLS settings of a client with this certificate.
pub fn tls(certificate: &Path) -> Tls {
    let read = |path: PathBuf| std::fs::read(path).unwrap();
    let cert = read(certificate.to_owned());
    let key = read(certificate.with_extension("key"));
    Tls::new(read(certificate.with_file_name("ca.crt"))).identity(cert, key)
}

/// The primary with the highest epoch.
fn primary_in(all: &[Option<StatusResponse>]) -> Option<&StatusResponse> {
    all.iter().flatten().filter(|s| s.role == "primary").max_by_key(|s| s.epoch)
}

fn is_whole(all: &[Option<StatusResponse>]) -> bool {
    let Some(lead) = primary_in(all) else { return false };
    let is_member = |s: &StatusResponse| lead.members.iter().any(|m| m.node_id == s.node_id && m.part != "joining");
    let is_connected = |s: &StatusResponse| lead.peers.iter().any(|p| p.node_id == s.node_id && p.connected);
    let follows = |s: &StatusResponse| s.role == "witness" || s.role == "replica" && is_connected(s);
    let is_good = |s: &StatusResponse| {
        s.epoch == lead.epoch && s.trouble.is_empty() && is_member(s) && (s.node_id == lead.node_id || follows(s))
    };
    let is_explained = |a: &mainstay_proto::v1::ArchiveStatus| a.no_base || a.gone || !a.last_error.is_empty();
    let is_known = |a| is_explained(a) || a.base_ts_us > 0 && lead.archived_lsn > 0;
    let knows_archive = lead.archive.as_ref().is_none_or(is_known) || !lead.other_cluster.is_empty();
    knows_archive && !lead.degraded && all.iter().all(|s| s.as_ref().is_some_and(is_good))
}

/// Asserts that a server exits with code 1 and prints these texts.
pub fn refused(node: &TestNode, what: &str, says: &[&str]) {
    let mut server = node.command().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let end = Instant::now() + PATIENCE;
    while server.try_wait().unwrap().is_none() {
        if Instant::now() > end {
            server.kill().unwrap();
            panic!("{what} was not refused: the server is still running");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    check_refusal(&server.wait_with_output().unwrap(), what, 1, says);
}

/// Returns the directories with replaced data. They are kept, because they contain records that exist nowhere else.
pub fn replaced(data: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(data).unwrap().map(|e| e.unwrap().path());
    paths.filter(|p| p.file_name().unwrap().to_string_lossy().starts_with("replaced-")).collect()
}

/// Runs a subcommand and waits for it to exit.
pub fn mainstay(args: &[&str]) -> Output {
    Command::new(BINARY).args(args).envs(stores::no_cloud()).stdin(Stdio::null()).output().unwrap()
}

/// Asserts that a command failed with this exit code and a single error, and that stderr contains these texts.
pub fn check_refusal(out: &Output, what: &str, code: i32, says: &[&str]) {
    let err = String::from_utf8_lossy(&out.stderr);
    assert_eq!(out.status.code(), Some(code), "{what}: {err}");
    assert_eq!(err.lines().filter(|l| l.starts_with("error: ")).count(), 1, "{what}: {err}");
    assert!(!err.contains("<Error>") && !err.contains("<?xml"), "{what}: {err}");
    for s in says {
        assert!(err.contains(s), "{what} does not say {s:?}: {err}");
    }
    assert!(!err.contains("panicked") && !err.contains('\x1b'), "{what}: {err}");
}

/// Runs a subcommand that must succeed. Returns its output.
pub fn succeed(args: &[&str]) -> String {
    let out = mainstay(args);
    assert!(out.status.success(), "{args:?} ended with {}:\n{}", out.status, String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Runs a subcommand with JSON output. Panics unless it exits with one of these codes.
pub fn json(args: &[&str], codes: &[i32]) -> serde_json::Value {
    let out = mainstay(&[args, &["-o", "json"]].concat());
    let code = out.status.code().unwrap();
    let [printed, errors] = [&out.stdout, &out.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(codes.contains(&code), "{args:?} ended with {code}:\n{errors}{printed}");
    serde_json::from_slice(&out.stdout).unwrap()
}

/// Polls until the result satisfies `good`. Panics after a timeout with the last result.
pub async fn until<T: std::fmt::Debug, F: Future<Output = T>>(
    what: &str,
    mut ask: impl FnMut() -> F,
    good: impl Fn(&T) -> bool,
) -> T {
    let began = Instant::now();
    loop {
        let result = ask().await;
        if good(&result) {
            return result;
        }
        assert!(began.elapsed() < PATIENCE, "timed out while waiting for {what}; last result: {result:?}");
        // Many questions start a process. During a long wait, they would take the processor from the nodes and other tests.
        tokio::time::sleep((began.elapsed() / 5).clamp(Duration::from_millis(20), Duration::from_millis(250))).await;
    }
}

/// Returns deterministic records that look like the package index.
pub fn sample(n: usize) -> BTreeMap<String, String> {
    (0..n)
        .map(|i| {
            let key = format!("debian/package-{:05}/1.{}-{}", i * 7 % n, i % 13, i % 3);
            let value = format!(
                "Package: package-{i}\nVersion: 1.{}\nDescription: sample \"record\" {i} with \\ and ünïcode\nDepends: {}\n",
                i % 13,
                (0..i % 40).map(|d| format!("lib{d}")).collect::<Vec<_>>().join(", ")
            );
            (key, value)
        })
        .collect()
}

/// Writes records in the import format.
pub fn write_jsonl(path: &Path, records: &BTreeMap<String, String>) {
    let mut out = String::new();
    for (key, value) in records {
        out.push_str(&serde_json::json!({ "key": key, "value": value }).to_string());
        out.push('\n');
    }
    std::fs::write(path, out).unwrap();
}

/// Parses the output of `mainstay export`.
pub fn read_jsonl(text: &str) -> BTreeMap<String, String> {
    text.lines()
        .map(|l| {
            let v: serde_json::Value = serde_json::from_str(l).unwrap();
            (v["key"].as_str().unwrap().to_owned(), v["value"].as_str().unwrap().to_owned())
        })
        .collect()
}

/// Asserts that both are equal. Prints only the first few differences.
pub fn assert_same(expected: &BTreeMap<String, String>, found: &BTreeMap<String, String>) {
    let missing: Vec<_> = expected.keys().filter(|k| !found.contains_key(*k)).take(5).collect();
    let extra: Vec<_> = found.keys().filter(|k| !expected.contains_key(*k)).take(5).collect();
    let differ: Vec<_> =
        expected.iter().filter(|(k, v)| found.get(*k).is_some_and(|f| f != *v)).map(|(k, _)| k).take(5).collect();
    assert!(
        missing.is_empty() && extra.is_empty() && differ.is_empty(),
        "{} expected, {} found; missing {missing:?}, extra {extra:?}, different {differ:?}",
        expected.len(),
        found.len()
    );
}

/// Returns the file with Debian's package index, and its 63,440 records.
pub fn package_index() -> (PathBuf, BTreeMap<String, String>) {
    let path = std::env::var_os("MAINSTAY_DEBIAN_DATA").expect("set MAINSTAY_DEBIAN_DATA; see tests/README.md");
    let text = zstd::decode_all(std::fs::File::open(&path).unwrap()).unwrap();
    (path.into(), read_jsonl(std::str::from_utf8(&text).unwrap()))
}
