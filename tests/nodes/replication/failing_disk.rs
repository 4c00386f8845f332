//! Tests a disk whose sync really fails: ext4 in a file on a small tmpfs. When the tmpfs is full,
//! the kernel cannot write back cached pages. It reports this to the next sync, drops the pages,
//! and then reports success. A process that continues after the first failure loses acknowledged
//! data, so it must exit \[I3\].
//!
//! The tests need root and loop devices. Each runs in its own mount namespace, so that nothing stays mounted.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mainstay_client::{Client, ErrorClass};
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, Env, Error, KeyRange, Options, TimelineId};
use mainstay_proto::v1::GetRequest;
use mainstay_proto::v1::kv_client::KvClient;

use crate::support::{Cluster, Scratch, Signal, TestNode, mainstay, succeed, until};

const INSIDE: &str = "MAINSTAY_TEST_INSIDE";
const CHILD: &str = "MAINSTAY_TEST_CHILD";
const ABORTED: Option<i32> = Some(6);

fn run(words: &[&str]) -> bool {
    Command::new(words[0]).args(&words[1..]).stderr(Stdio::null()).status().is_ok_and(|s| s.success())
}

/// A file system on a backing store that can fill up.
struct Disk {
    backing: PathBuf,
    mounted: PathBuf,
}

impl Disk {
    fn new(scratch: &Scratch, mib: u32) -> Option<Self> {
        let backing = scratch.join("backing");
        let mounted = scratch.join("disk");
        fs::create_dir(&backing).unwrap();
        fs::create_dir(&mounted).unwrap();
        let disk = Self { backing, mounted };
        let size = format!("size={mib}m");
        let made = run(&["mount", "-t", "tmpfs", "-o", &size, "none", disk.backing.to_str().unwrap()])
            && fs::File::create(disk.image()).and_then(|f| f.set_len(1 << 30)).is_ok()
            // Without a journal, because its own write-back would fail first.
            && run(&["mkfs.ext4", "-q", "-F", "-O", "^has_journal", "-N", "512", disk.image().to_str().unwrap()])
            && disk.mount();
        made.then_some(disk)
    }

    fn image(&self) -> PathBuf {
        self.backing.join("image")
    }

    /// Limit requests to one page. The loop driver reports success for a larger request even if
    /// only a part was written.
    fn mount(&self) -> bool {
        let mounted = self.mounted.to_str().unwrap();
        let device = || {
            let out = Command::new("findmnt").args(["-n", "-o", "SOURCE", mounted]).output().ok()?;
            String::from_utf8(out.stdout).ok()?.trim().strip_prefix("/dev/").map(str::to_owned)
        };
        run(&["mount", "-o", "loop,noatime", self.image().to_str().unwrap(), mounted])
            && device().is_some_and(|d| fs::write(format!("/sys/block/{d}/queue/max_sectors_kb"), "4").is_ok())
    }

    /// Remounts the disk, which drops data that was only in the page cache.
    fn remount(&self) {
        assert!(run(&["umount", self.mounted.to_str().unwrap()]), "the disk is still in use");
        assert!(self.mount());
    }

    /// Fills the backing store, so that new pages cannot be written back. Nobody may write meanwhile.
    fn fill(&self) {
        assert!(run(&["sync", "-f", self.mounted.to_str().unwrap()]));
        assert!(run(&["fallocate", "--dig-holes", self.image().to_str().unwrap()]));
        let mut ballast = fs::File::create(self.backing.join("ballast")).unwrap();
        for piece in [1 << 20, 64 << 10, 4 << 10] {
            while ballast.write_all(&vec![1; piece]).is_ok() {}
        }
    }

    /// Makes all writes wait until the result is dropped.
    fn freeze(&self) -> Frozen<'_> {
        assert!(run(&["fsfreeze", "--freeze", self.mounted.to_str().unwrap()]));
        Frozen(self)
    }

    fn make_room(&self) {
        fs::remove_file(self.backing.join("ballast")).unwrap();
    }
}

/// A frozen disk. A test that fails must thaw it before it drops its nodes, because they cannot be killed until then.
struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run(&["fsfreeze", "--unfreeze", self.0.mounted.to_str().unwrap()]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        for dir in [&self.mounted, &self.backing] {
            run(&["umount", "--lazy", dir.to_str().unwrap()]);
        }
    }
}

/// The name by which the test program knows a test of this file.
fn path_of(test: &str) -> String {
    let module = module_path!().split_once("::").unwrap().1;
    format!("{module}::{test}")
}

/// Runs the rest of the calling test in its own namespace. Returns `None` in the outer process.
fn inside(test: &str, mib: u32) -> Option<(Scratch, Disk)> {
    if std::env::var_os(INSIDE).is_some() {
        let scratch = Scratch::new();
        let disk = Disk::new(&scratch, mib).expect("cannot mount a disk");
        return Some((scratch, disk));
    }
    let test_binary = std::env::current_exe().unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--"]).arg(test_binary).args(["--exact", &path_of(test), "--ignored"]).env(INSIDE, "1");
    let out = command.stdin(Stdio::null()).output().unwrap();
    let [printed, errors] = [&out.stdout, &out.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(out.status.success() && printed.contains("ok. 1 passed"), "in its namespace: {printed}{errors}");
    None
}

fn options() -> Options {
    Options { segment_bytes: 1 << 20, memtable_bytes: 256 << 10, ..Options::with_memory_limit(16 << 20) }
}

fn value(n: u64) -> Vec<u8> {
    (0..500).map(|i| (n + i) as u8 | 1).collect()
}

/// Not a test: the process that the other tests start. It prints which writes were acknowledged as synced.
#[test]
fn the_writer_that_is_watched() {
    let Ok(what) = std::env::var(CHILD) else { return };
    let dir = PathBuf::from(std::env::var("MAINSTAY_TEST_DIR").unwrap());
    if what == "read" {
        let store = Store::open_embedded(Env::real(), &dir, &options()).unwrap();
        for found in store.view().scan(Keyspace::USER, KeyRange::all(), false) {
            let found = found.unwrap();
            let n = u64::from_be_bytes(found.key.try_into().unwrap());
            assert_eq!(Value::decode(&found.envelope).unwrap().data, value(n));
            println!("has {n}");
        }
        return;
    }
    let durability = if what == "Synced" { Durability::Synced } else { Durability::Buffered };
    let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
    let store = std::sync::Arc::new(Store::create(Env::real(), &dir, &options(), identity).unwrap());
    let _threads = store.start_background().unwrap();
    for n in 1..200_000u64 {
        let durability = if n == 100 { Durability::Synced } else { durability };
        let mut batch = Batch::new();
        batch.put(&n.to_be_bytes(), &value(n)).unwrap();
        match store.write(&batch, &[], durability) {
            Ok(_) if durability == Durability::Synced => println!("synced {n}"),
            Ok(_) => {}
            // No space for a new segment. The write was rejected, which is correct.
            Err(Error::DiskFull { .. }) => std::process::exit(3),
            Err(e) => panic!("{e}"),
        }
        if n == 100 {
            _ = std::io::stdin().read(&mut [0]).unwrap();
        }
    }
    println!("never failed");
}

fn child(what: &str, dir: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &path_of("the_writer_that_is_watched"), "--nocapture", "--test-threads=1"]);
    command.env(CHILD, what).env("MAINSTAY_TEST_DIR", dir).stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

/// Asserts that the records have no gap, and include all up to `synced`.
fn check(dir: &Path, synced: u64, what: &str) {
    let out = child("read", dir).stdin(Stdio::null()).output().unwrap();
    assert!(out.status.success(), "{what}: {}", String::from_utf8_lossy(&out.stderr));
    let text = String::from_utf8(out.stdout).unwrap();
    // The first line starts with output of the test harness.
    let found: Vec<u64> = text.lines().filter_map(|l| l.rsplit_once("has ")?.1.parse().ok()).collect();
    let last = found.len() as u64;
    assert_eq!(found, (1..=last).collect::<Vec<_>>(), "{what}: not the beginning of what was written");
    assert!(last >= synced, "{what}: {last} are there, {synced} were acknowledged as synced");
}

/// Direct writes fail when they are written, and cached ones when they are synced.
fn names_the_failure(said: &str) -> bool {
    ["fatal: cannot sync ", "fatal: cannot write "].iter().any(|why| said.contains(why))
}

fn an_embedded_store_ends(durability: &str, disk: &Disk) {
    let dir = disk.mounted.join("store");
    let mut writer = child(durability, &dir).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(writer.stdout.take().unwrap()).lines().map(Result::unwrap);
    let number = |line: &str| line.rsplit_once("synced ").and_then(|(_, n)| n.parse::<u64>().ok());
    let mut synced = said.by_ref().filter_map(|l| number(&l)).find(|n| *n == 100).unwrap();
    disk.fill();
    writer.stdin.take().unwrap().write_all(b"go").unwrap();
    for line in said {
        assert!(!line.contains("never failed"), "no sync failed");
        synced = number(&line).unwrap_or(synced);
    }
    let out = writer.wait_with_output().unwrap();
    let err = String::from_utf8_lossy(&out.stderr).into_owned();
    println!("{durability}: {synced} acknowledged as synced, then: {}", err.trim());
    assert_eq!(out.status.signal(), ABORTED, "{durability}: {} and {err}", out.status);
    assert!(names_the_failure(&err), "{durability}: {err}");
    disk.make_room();
    check(&dir, synced, "with the page cache");
    disk.remount();
    check(&dir, synced, "from the disk alone");
}

#[test]
#[ignore = "needs root and loop devices on Linux"]
fn an_embedded_store_ends_at_the_first_failed_sync_and_keeps_what_it_acknowledged() {
    let name = "an_embedded_store_ends_at_the_first_failed_sync_and_keeps_what_it_acknowledged";
    let Some((_scratch, disk)) = inside(name, 48) else { return };
    an_embedded_store_ends("Synced", &disk);
}

#[test]
#[ignore = "needs root and loop devices on Linux"]
fn buffered_writes_end_with_the_sync_that_fails_behind_them() {
    let Some((_scratch, disk)) = inside("buffered_writes_end_with_the_sync_that_fails_behind_them", 48) else { return };
    an_embedded_store_ends("Buffered", &disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices on Linux"]
async fn a_node_ends_at_the_first_failed_sync_and_keeps_what_it_acknowledged() {
    let name = "a_node_ends_at_the_first_failed_sync_and_keeps_what_it_acknowledged";
    let Some((scratch, disk)) = inside(name, 128) else { return };
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.data = disk.mounted.join("node");
    node.start();
    let client = Client::builder().endpoints([node.client.clone()]).no_retries().connect().unwrap();
    let mut acked = 0;
    for n in 0..10_000u64 {
        if n == 50 {
            node.signal(Signal::STOP);
            disk.fill();
            node.signal(Signal::CONT);
        }
        match client.put(n.to_be_bytes(), value(n)).await {
            Ok(_) => acked = n + 1,
            Err(_) => break,
        }
    }
    assert!((50..10_000).contains(&acked), "{acked}");
    let ended = node.ended();
    println!("{acked} acknowledged, then {ended}");
    assert_eq!(ended.signal(), ABORTED, "{}", node.log());
    assert!(names_the_failure(&node.log()), "{}", node.log());
    disk.make_room();
    for from_disk in [false, true] {
        if from_disk {
            disk.remount();
        }
        node.start();
        let client = Client::connect([node.client.clone()]).unwrap();
        for n in 0..acked {
            let found = client.get(n.to_be_bytes()).await.unwrap();
            assert!(found.is_some_and(|f| f.value == value(n)), "{n} is missing, from the disk alone: {from_disk}");
        }
        node.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices on Linux"]
async fn an_idle_primary_with_a_stuck_disk_is_replaced_before_a_client_writes() {
    let name = "an_idle_primary_with_a_stuck_disk_is_replaced_before_a_client_writes";
    let Some((scratch, disk)) = inside(name, 256) else { return };
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.node(1).data = disk.mounted.join("node");
    cluster.start();
    let client = cluster.client();
    // On a busy machine, something else can end the term first.
    for _ in 0..3 {
        if cluster.settled().await.node_id != 1 {
            succeed(&["cluster", "switchover", "--to", "1", "--endpoints", &cluster.endpoint_list()]);
        }
        cluster.settled().await;
        let (old, epoch) = crate::commands::causes::reported_primary(&cluster).await;
        if old != 1 {
            continue;
        }
        let frozen = disk.freeze();
        let others = [cluster.node(2).client.clone(), cluster.node(3).client.clone()];
        let asking = &client;
        let ask = || async {
            let asked = others.iter().map(|n| async move { asking.status(n).await.ok() });
            futures::future::join_all(asked).await.into_iter().flatten().find(|s| s.role == "primary")
        };
        let new = until("another primary", ask, Option::is_some).await.unwrap();
        assert!(new.epoch > epoch, "{new:?}");
        client.put("k", "v").await.unwrap();
        drop(frozen);
        cluster.settled().await;
        if crate::commands::causes::has_cause(&cluster, 1, epoch, "disk_stuck", &["disk_stuck"]).await {
            return;
        }
    }
    panic!("no failover has the cause disk_stuck: {:#}", crate::commands::causes::failovers(&cluster));
}

/// If the read did not wait, a client that reads the key and then decides would write again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices on Linux"]
async fn a_read_after_an_unknown_outcome_waits_for_the_write() {
    let Some((scratch, disk)) = inside("a_read_after_an_unknown_outcome_waits_for_the_write", 128) else { return };
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.data = disk.mounted.join("node");
    node.start();
    let builder = Client::builder().endpoints([node.client.clone()]).timeout(Duration::from_secs(2));
    let client = builder.no_retries().connect().unwrap();
    let _ = until("a read", || client.get("k"), Result::is_ok).await;
    for key in ["grpc", "command"] {
        let frozen = disk.freeze();
        let mut read = if key == "grpc" {
            let unknown = client.put(key, "v").await.unwrap_err();
            assert_eq!(unknown.class(), ErrorClass::Indeterminate, "{unknown}");
            let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", node.client)).unwrap();
            let mut kv = KvClient::new(endpoint.connect().await.unwrap());
            let keys = vec![key.as_bytes().into()];
            let request = GetRequest { keys, settled: true, ..Default::default() };
            tokio::spawn(async move { kv.get(request).await.unwrap().into_inner().found.len() })
        } else {
            let put = mainstay(&["put", key, "v", "--timeout", "2s", "--endpoints", &node.client]);
            assert_eq!(put.status.code(), Some(7), "{put:?}");
            let endpoint = node.client.clone();
            tokio::task::spawn_blocking(move || {
                usize::from(mainstay(&["get", key, "--settled", "--endpoints", &endpoint]).status.code() == Some(0))
            })
        };
        assert!(
            tokio::time::timeout(Duration::from_millis(300), &mut read).await.is_err(),
            "{key}: the read did not wait"
        );
        drop(frozen);
        assert_eq!(read.await.unwrap(), 1, "{key}");
    }
}
