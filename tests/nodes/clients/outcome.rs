//! What a client sees when the reply to a write is late or lost.

use std::time::Instant;

use crate::support::{Cluster, PATIENCE, Scratch, check_refusal, mainstay, until};
use mainstay_client::Client;
use mainstay_proto::v1;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::operation::Op;
use prost::Message;

/// Scripts use the exit code to decide whether to repeat a command \[I1\].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writing_commands_end_with_exit_code_7_when_the_outcome_is_unknown() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let file = scratch.join("records.jsonl");
    std::fs::write(&file, "{\"key\":\"a\",\"value\":\"1\"}\n").unwrap();
    let commands: [&[&str]; 3] = [&["put", "k", "v"], &["delete", "k"], &["import", file.to_str().unwrap()]];
    for command in commands {
        let end = Instant::now() + PATIENCE;
        let mut code = None;
        while code != Some(7) {
            let lead = cluster.settled().await.node_id;
            let others: Vec<u64> = (1..=3).filter(|id| *id != lead).collect();
            others.iter().for_each(|id| cluster.node(*id).kill());
            let options = ["--endpoints", &cluster.node(lead).client, "--timeout", "1s"];
            let out = mainstay(&[command, &options[..]].concat());
            others.iter().for_each(|id| cluster.node(*id).start());
            code = out.status.code();
            // With code 8, the primary noticed that it is alone before the write arrived.
            if code != Some(8) || Instant::now() > end {
                check_refusal(&out, command[0], 7, &["unknown", "next: "]);
            }
        }
    }
}

/// Sends the same write each time, with the same session and sequence number.
async fn send(addr: &str) -> Result<v1::WriteResponse, tonic::Status> {
    send_value(addr, "first").await
}

async fn send_value(addr: &str, value: &str) -> Result<v1::WriteResponse, tonic::Status> {
    let put = v1::Put { key: b"k"[..].into(), value: value.as_bytes().to_vec().into(), ..Default::default() };
    let operations = vec![v1::Operation { op: Some(Op::Put(put)) }];
    let request = v1::WriteRequest { operations, session: 7, sequence: 3, ..Default::default() };
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let channel = endpoint.connect().await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
    let mut node = KvClient::new(channel);
    node.write(request).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_is_applied_once_even_after_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let lead = cluster.primary().await.node_id;
    let primary = cluster.node(lead).client.clone();
    let copies = futures::future::join_all((0..10).map(|_| send(&primary))).await;
    let first = copies[0].clone().unwrap();
    assert!(copies.iter().all(|c| c.as_ref().is_ok_and(|c| *c == first)), "{copies:?}");
    // Another write with the same number, for example from a forked process, must not get this result.
    let check_other = async |addr: &str| {
        let refused = send_value(addr, "other").await.unwrap_err();
        let detail = v1::ErrorDetail::decode(refused.details()).unwrap();
        assert_eq!((detail.code.as_str(), detail.class.as_str()), ("BAD_REQUEST", "never_retry"), "{refused}");
    };
    check_other(&primary).await;

    let client = Client::connect(cluster.endpoints()).unwrap();
    client.put("k", "second").await.unwrap();
    // While a node still fetches the data, the cluster cannot do without the first one.
    cluster.settled().await;
    cluster.node(lead).kill();
    let new = cluster.primary().await.node_id;
    let new = cluster.node(new).client.clone();
    let again = until("the new primary to answer", || send(&new), Result::is_ok).await.unwrap();
    assert_eq!((again.epoch, again.lsn, again.commit_ts_us), (first.epoch, first.lsn, first.commit_ts_us));
    check_other(&new).await;
    assert_eq!(client.get("k").await.unwrap().unwrap().value, b"second");
}

/// Both nodes with data must have a write, but the witness keeps the primary in its role without the other one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_settled_read_waits_for_a_write_with_an_unknown_outcome() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "semi-sync:1", &[]);
    cluster.node(3).args.extend(["--part", "witness"].map(str::to_owned));
    cluster.start();
    let lead = cluster.settled().await.node_id;
    let primary = cluster.node(lead).client.clone();
    let run = |args: &[&str]| mainstay(&[args, &["--endpoints", &primary, "--timeout", "1s"]].concat());
    cluster.node(3 - lead).kill();
    let client = cluster.client();
    let write =
        async || (run(&["put", "k", "v"]), client.status(&primary).await.is_ok_and(|s| s.appended_lsn > s.commit_lsn));
    let (unknown, _) = until("an undecided write", write, |(out, waits)| *waits && out.status.code() == Some(7)).await;
    check_refusal(&unknown, "put", 7, &["get --settled"]);
    until("a read that does not wait", async || run(&["get", "k"]).status.code(), |code| *code == Some(5)).await;
    assert_eq!(run(&["get", "k", "--settled"]).status.code(), Some(8));
    cluster.node(3 - lead).start();
    let decided =
        until("the outcome", async || run(&["get", "k", "--settled"]), |out| out.status.code() != Some(8)).await;
    assert_eq!(decided.stdout, b"v", "{decided:?}");
}
