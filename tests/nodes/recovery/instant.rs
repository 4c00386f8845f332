//! An instant restore: the node serves reads while its tables are still in the repository.

use crate::support::{
    Scratch, TestNode, assert_same, check_refusal, json, mainstay, read_jsonl, sample, succeed, until, write_jsonl,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_reads_before_its_tables_are_local_and_later_needs_no_repository() {
    let scratch = Scratch::new();
    let bucket = scratch.join("bucket");
    let away = scratch.join("away");
    let file = scratch.join("records");
    let mut records = sample(3000);
    write_jsonl(&file, &records);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--archive-interval-ms", "50"]);
    node.start();
    let endpoint = node.client.clone();
    let file = file.display().to_string();
    let at = ["--endpoints", endpoint.as_str()];
    succeed(&[&["import", &file], &at[..]].concat());
    succeed(&[&["backup", "create"], &at[..]].concat());
    succeed(&[&["put", "late", "value", "--ack", "archived"], &at[..]].concat());
    node.kill();

    node.data = scratch.join("restored");
    node.args.clear();
    let data = node.data.display().to_string();
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", &data, "--to-latest", "--instant"]);
    // Without the repository, the node starts and serves what is local.
    std::fs::rename(&bucket, &away).unwrap();
    node.start();
    let get = |key: &str| mainstay(&["get", key, "--endpoints", &endpoint, "--timeout", "2s"]);
    assert_eq!(get("late").stdout, b"value");
    let (old, value) = records.iter().next().map(|(k, v)| (k.clone(), v.clone())).unwrap();
    check_refusal(&get(&old), "a read without the repository", 8, &["still in the repository"]);
    let attention = json(&[&["status"], &at[..]].concat(), &[3])["attention"].to_string();
    assert!(attention.contains("this node needs the repository"), "{attention}");

    // It continues when the repository is back, also after it was killed.
    std::fs::rename(&away, &bucket).unwrap();
    let answer = until("the old key", async || get(&old), |out| out.status.success()).await;
    assert_eq!(answer.stdout, value.as_bytes());
    succeed(&[&["put", "new", "value"], &at[..]].concat());
    node.kill();
    node.start();
    until("the old key", async || get(&old), |out| out.stdout == value.as_bytes()).await;
    until("all tables to be local", async || node.data.join("tables/REMOTE").exists(), |exists| !exists).await;
    json(&[&["status"], &at[..]].concat(), &[0]);
    node.kill();
    std::fs::remove_dir_all(&bucket).unwrap();
    node.start();
    records.extend([("late".to_owned(), "value".to_owned()), ("new".to_owned(), "value".to_owned())]);
    assert_same(&records, &read_jsonl(&succeed(&[&["export"], &at[..]].concat())));
}
