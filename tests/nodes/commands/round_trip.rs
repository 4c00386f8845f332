//! Every key, value and expiry that a client can write survives `export | import`.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use mainstay_client::{Client, Entry, Metadata, Scan, Write};
use mainstay_engine::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use mainstay_engine::rng::{Rng, SeededRng};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{BINARY, PATIENCE, Scratch, TestNode, check_refusal, succeed, until, write_jsonl};

type Record = (Vec<u8>, Vec<u8>, Option<Duration>);

/// Texts that mean something to JSON, to CSV, or to the detection of a format.
const PIECES: [&str; 16] = [
    "\"",
    "\\",
    "\n",
    "\r",
    "\t",
    "\0",
    " ",
    ",",
    "\u{feff}",
    "\u{2028}",
    "😀",
    "\\N",
    "null",
    "{\"header\":",
    "\\u0000",
    "MQ==",
];

fn bytes(rng: &SeededRng) -> Vec<u8> {
    let piece = |_| {
        PIECES
            .get(rng.next_u64() as usize % 20)
            .map_or_else(|| vec![rng.next_u64() as u8], |text| text.as_bytes().into())
    };
    (0..rng.next_u64() % 7).flat_map(piece).collect()
}

fn client(node: &TestNode) -> Client {
    Client::builder().endpoints([&node.client]).timeout(PATIENCE).connect().unwrap()
}

async fn entries(node: &TestNode) -> Vec<Entry> {
    client(node).scan(Scan::all()).await.unwrap().try_collect().await.unwrap()
}

/// Writes the records to a node, moves them to another one, and compares. Returns the second node.
async fn check(scratch: &Scratch, records: Vec<Record>) -> TestNode {
    let [mut from, mut to] = [1, 2].map(|id| TestNode::new(scratch, id, &[]));
    from.start();
    to.start();
    let write = records
        .into_iter()
        .fold(Write::new(), |write, (key, value, ttl)| write.rewrite(key, value, ttl, &Metadata::default()));
    client(&from).write(write).await.unwrap();
    let began = Instant::now();
    let mut export = Command::new(BINARY)
        .args(["export", "--timeout", "2m", "--endpoints", &from.client])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let import = Command::new(BINARY)
        .args(["import", "-", "--timeout", "2m", "--endpoints", &to.client])
        .stdin(export.stdout.take().unwrap())
        .output()
        .unwrap();
    assert!(export.wait().unwrap().success() && import.status.success(), "{import:?}");
    assert!(!String::from_utf8_lossy(&import.stderr).contains("warning"), "{import:?}");
    // An expiry travels as a time to live, so it moves by as long as its record is on the way.
    let delay_us = began.elapsed().as_micros() as u64;
    let before = entries(&from).await;
    let after = entries(&to).await;
    assert_eq!(before.len(), after.len());
    for (n, (before, after)) in before.iter().zip(&after).enumerate() {
        assert!((&before.key, &before.value) == (&after.key, &after.value), "entry {n}");
        assert!(
            before.expiry_us.abs_diff(after.expiry_us) <= delay_us,
            "entry {n}: {} {}",
            before.expiry_us,
            after.expiry_us
        );
    }
    to
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_records_survive_an_export_and_an_import() {
    let seed = mainstay_tasks::sim::seeds::one(42);
    let rng = SeededRng::new(seed);
    let scratch = Scratch::new();
    let ttl =
        || rng.next_u64().checked_shr(rng.next_u64() as u32 % 128).map(|ms| Duration::from_millis(ms.max(3_600_000)));
    let edges = [Vec::new(), vec![0; KEY_BYTES_MAX], vec![0xff; KEY_BYTES_MAX]];
    let keys: std::collections::BTreeSet<_> = (0..2000).map(|_| bytes(&rng)).chain(edges).collect();
    let node = check(&scratch, keys.iter().map(|key| (key.clone(), bytes(&rng), ttl())).collect()).await;

    for code in [0, 2] {
        assert_eq!(node.run(&["delete", ""]).status.code(), Some(code));
    }
    assert!(entries(&node).await.iter().map(|entry| &entry.key).eq(keys.iter().skip(1)));
}

/// JSON needs six bytes for each zero byte of the key and the value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn the_longest_line_of_an_export_can_be_imported() {
    check(&Scratch::new(), vec![(vec![0; KEY_BYTES_MAX], vec![0; VALUE_BYTES_MAX], Some(Duration::from_secs(3600)))])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_import_of_a_failed_export_fails() {
    let scratch = Scratch::new();
    let [mut source, mut target] = [1, 2].map(|id| TestNode::new(&scratch, id, &[]));
    source.start();
    target.start();
    let client = Client::builder().endpoints([source.client.clone()]).timeout(PATIENCE).connect().unwrap();
    // That is more than all buffers on the way hold.
    for n in 0..120 {
        client.put(format!("k/{n}"), vec![b'x'; 500_000]).await.unwrap();
    }
    // With a handler here, a child does not ignore the signal even if the tests do.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    for cause in ["a wrong flag", "SIGTERM", "SIGHUP", "a crash", "no node"] {
        let timeout = if cause == "a wrong flag" { "soon" } else { "5s" };
        let args = ["export", "--endpoints", &source.client, "--timeout", timeout];
        let mut export = Command::new(BINARY).args(args).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(export.stdout.take().unwrap()).lines().map(Result::unwrap);
        let first = lines.next().unwrap();
        match cause {
            "SIGTERM" => kill_process(Pid::from_child(&export), Signal::TERM).unwrap(),
            "SIGHUP" => kill_process(Pid::from_child(&export), Signal::HUP).unwrap(),
            "a crash" => source.kill(),
            _ => {}
        }
        let file = scratch.join("end.jsonl");
        let last = lines.last().unwrap_or(first);
        assert_eq!(last, r#"{"error":"the command has failed, so this output is incomplete"}"#);
        std::fs::write(&file, last).unwrap();
        assert!(!export.wait().unwrap().success(), "{cause}");
        check_refusal(&target.run(&["import", file.to_str().unwrap()]), cause, 1, &["keys are missing"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_import_of_a_killed_export_or_restore_fails() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    let file = scratch.join("records.jsonl");
    let path = file.to_str().unwrap();
    // Each line has 128 bytes, so that buffers and pipes fill up exactly at the end of one.
    write_jsonl(&file, &(0..8000).map(|n| (format!("k/{n:04}"), "x".repeat(100))).collect());
    succeed(&["import", path, "--endpoints", &node.client]);
    node.archived("last").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let work = scratch.join("work").display().to_string();
    let export = ["export", "k/", "--endpoints", &node.client];
    let restore = ["restore", "--repository", &bucket, "--to-latest", "--prefix", "k/", "--data", &work];
    for args in [&export[..], &restore] {
        let mut source = Command::new(BINARY).args(args).stdout(Stdio::piped()).spawn().unwrap();
        let mut pipe = source.stdout.take().unwrap();
        let mut printed = vec![0; 128 << 10];
        pipe.read_exact(&mut printed).unwrap();
        until("more output", async || rustix::io::ioctl_fionread(&pipe).unwrap(), |bytes| *bytes > 0).await;
        source.kill().unwrap();
        source.wait().unwrap();
        pipe.read_to_end(&mut printed).unwrap();
        std::fs::write(&file, printed).unwrap();
        check_refusal(&node.run(&["import", path]), args[0], 1, &["cut off", "keys are missing"]);
    }
}
