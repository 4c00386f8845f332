//! What happens to the LSNs that a restore has undone: clients may have seen them, but they no longer exist.

use mainstay_client::{Client, Consistency, ReadOptions, Scan};

use crate::support::{Scratch, TestNode, check_refusal, json, mainstay, succeed};

/// Writes a key and waits until it is archived. Returns its LSN.
fn put(node: &TestNode, value: &str) -> u64 {
    json(&["put", "key", value, "--ack", "archived", "--endpoints", &node.client], &[0])["lsn"].as_u64().unwrap()
}

/// Restores the cluster and starts it on one node.
fn restored(scratch: &Scratch, name: &str, target: &[&str]) -> TestNode {
    let data = scratch.join(name);
    let restore = ["restore", "--repository", &scratch.bucket(), "--data", data.to_str().unwrap()];
    succeed(&[&restore[..], target].concat());
    let mut node = TestNode::new(scratch, 1, &["--repository", &scratch.bucket(), "--take-over"]);
    node.data = data;
    node.start();
    node
}

/// Returns the first change of a watch, or the code of its error.
async fn watched(client: &Client, from: u64) -> Result<Vec<u8>, String> {
    let code = |e: mainstay_client::Error| e.code().to_owned();
    let mut changes = client.watch(from, "key", 0).await.map_err(code)?;
    let change = changes.next().await.map_err(code)?.unwrap();
    match change.operations.into_iter().next().unwrap() {
        mainstay_client::Operation::Put { value, .. } => Ok(value),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undone_lsns_are_gone_and_earlier_ones_stay_valid() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--take-over"]);
    node.start();
    put(&node, "first");
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let kept = put(&node, "kept");
    put(&node, "undone");
    let last = put(&node, "undone, too");
    node.stop();

    let mut node = restored(&scratch, "restored", &["--to-lsn", &kept.to_string()]);
    let start = put(&node, "new");
    // The same holds after another restore, which undoes nothing.
    for again in [false, true] {
        if again {
            node.stop();
            node = restored(&scratch, "again", &["--to-latest"]);
        }
        let client = Client::connect([node.client.clone()]).unwrap();
        for lsn in [kept + 1, last] {
            let undone = ReadOptions { consistency: Consistency::Primary, at_lsn: lsn };
            assert_eq!(client.get_with("key", undone).await.unwrap_err().code(), "HISTORY_GONE", "{lsn}");
            assert_eq!(client.scan(Scan::all().read(undone)).await.unwrap_err().code(), "HISTORY_GONE", "{lsn}");
            // A client that has seen this LSN continues after it. The log begins at the last restore.
            assert_eq!(watched(&client, lsn + 1).await, Err("LOG_GONE".to_owned()), "{lsn}");
            let undo = ["undo", "key", "--to", &lsn.to_string(), "--yes", "--endpoints", &node.client];
            check_refusal(&mainstay(&undo), "an undone LSN", 1, &["undone"]);
        }
        for (lsn, value) in [(kept, "kept"), (start, "new")] {
            let options = ReadOptions { consistency: Consistency::Primary, at_lsn: lsn };
            assert_eq!(client.get_with("key", options).await.unwrap().unwrap().value, value.as_bytes());
        }
        if !again {
            // The first one is a client that has seen nothing of what was undone.
            for from in [kept + 1, start] {
                assert_eq!(watched(&client, from).await, Ok(b"new".to_vec()), "{from}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_restore_to_the_same_moment_uses_no_lsn_again() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--archive-interval-ms", "50", "--take-over"]);
    node.start();
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let kept = put(&node, "kept").to_string();
    let mut seen = put(&node, "undone");
    // This client lives through all restores.
    let client = Client::connect([&node.client]).unwrap();
    client.get("key").await.unwrap();
    let restore = |node: &mut TestNode, name: &str, target: &[&str]| {
        node.stop();
        node.data = scratch.join(name);
        succeed(&[&["restore", "--repository", &bucket, "--data", node.data.to_str().unwrap()], target].concat());
        node.start();
    };
    for name in ["first", "second"] {
        restore(&mut node, name, &["--to-lsn", &kept]);
        assert_eq!(client.get("key").await.unwrap().unwrap().value, b"kept");
        let written = put(&node, name);
        assert!(written > seen + 1000, "{name}: {written} after {seen}");
        assert_eq!(watched(&client, seen + 1).await, Err("LOG_GONE".to_owned()), "{name}");
        seen = written;
    }
    // The archive knows where the longer jump ends.
    restore(&mut node, "latest", &["--to-latest"]);
    assert_eq!(client.get("key").await.unwrap().unwrap().value, b"second");
    node.archived("last").await;
    succeed(&["backup", "verify", "--repository", &bucket]);
}
