//! Increments and conditional writes of many clients, with and without failovers.

use std::time::Duration;

use crate::support::{Cluster, Scratch, TestNode, succeed, until};
use mainstay_client::{Client, Condition, Write};
use mainstay_proto::v1;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::operation::Op;

/// Many tasks increment one key while the primary dies. Every result must occur exactly once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_increment_counts_once_during_a_failover() {
    let tasks = 16;
    let each = 60;
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let lead = cluster.settled().await.node_id;
    let client = cluster.client();
    let tasks: Vec<_> = (0..tasks)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                let mut results = Vec::new();
                for _ in 0..each {
                    results.push(client.increment("visits", 1).await.unwrap());
                }
                results
            })
        })
        .collect();
    let seen = || async { client.get_stale("visits").await.ok().and_then(|read| read.entry) };
    let _ = until("some increments", seen, |e| e.as_ref().is_some_and(|e| e.value.len() > 1)).await;
    cluster.node(lead).kill();
    let mut results = Vec::new();
    for task in tasks {
        results.extend(task.await.unwrap());
    }
    results.sort_unstable();
    let last = i64::try_from(results.len()).unwrap();
    assert_eq!(results, (1..=last).collect::<Vec<_>>());
    assert_eq!(client.get("visits").await.unwrap().unwrap().value, last.to_string().into_bytes());
}

/// Sends the same increments each time, with the same session and sequence number.
async fn send(addr: &str) -> Result<v1::WriteResponse, tonic::Status> {
    let increment = |key: &'static [u8], by| {
        let op = Op::Increment(v1::Increment { key: key.into(), by });
        v1::Operation { op: Some(op) }
    };
    let operations = vec![increment(b"a", 5), increment(b"b", -7), increment(b"a", 1)];
    let request = v1::WriteRequest { operations, session: 7, sequence: 3, ..Default::default() };
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let channel = endpoint.connect().await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
    KvClient::new(channel).write(request).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_increment_returns_the_first_result_after_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let lead = cluster.settled().await.node_id;
    let first = send(&cluster.node(lead).client.clone()).await.unwrap();
    assert_eq!(first.incremented, [5, -7, 6]);
    let client = cluster.client();
    assert_eq!(client.increment("a", 100).await.unwrap(), 106);
    let _ = cluster.settled().await;
    cluster.node(lead).kill();
    let endpoints = cluster.endpoints();
    let ask = || async {
        let answers = futures::future::join_all(endpoints.iter().map(|e| send(e))).await;
        answers.into_iter().find_map(Result::ok)
    };
    let again = until("the new primary", ask, Option::is_some).await.unwrap();
    assert_eq!((again.lsn, again.incremented), (first.lsn, first.incremented));
    assert_eq!(client.get("a").await.unwrap().unwrap().value, b"106");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_whole_numbers_in_range_are_incremented() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    for value in ["", "1.5", "ten", " 1", "9223372036854775807"] {
        client.put("n", value).await.unwrap();
        let e = client.increment("n", 1).await.unwrap_err();
        assert_eq!(e.code(), "NOT_A_NUMBER", "{value:?}: {e}");
        assert_eq!(client.get("n").await.unwrap().unwrap().value, value.as_bytes());
    }
    // Increments come after the other operations, and keep the time to live.
    let write = Write::new().increment("n", 2).put_ttl("n", "40", Duration::from_secs(600));
    assert_eq!(client.write(write).await.unwrap().incremented, [42]);
    assert_ne!(client.get("n").await.unwrap().unwrap().expiry_us, 0);
    client.delete("n").await.unwrap();
    assert_eq!(succeed(&["incr", "n", "--endpoints", &node.client]), "1\n");
    assert_eq!(succeed(&["incr", "n", "-3", "--endpoints", &node.client]), "-2\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_condition_returns_the_current_value() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let written = client.put("k", "new").await.unwrap();
    let write = Write::new().put("k", "x").condition(Condition::exists("k")).condition(Condition::value("k", "old"));
    let e = client.write(write).await.unwrap_err();
    let current = e.current().unwrap();
    assert_eq!((e.code(), current.condition, current.version), ("CONDITION_FAILED", 1, Some(written.lsn)), "{e}");
    assert_eq!(current.value.as_deref(), Some(&b"new"[..]));

    let e = client.write(Write::new().put("k", "x").condition(Condition::exists("absent"))).await.unwrap_err();
    assert_eq!(e.current().map(|c| (c.version, c.value.clone())), Some((None, None)));

    // The value must fit into a gRPC header.
    for (length, fits) in [(4096, true), (4097, false)] {
        client.put("long", vec![0xff; length]).await.unwrap();
        let e = client.write(Write::new().put("long", "x").condition(Condition::absent("long"))).await.unwrap_err();
        assert_eq!(e.current().unwrap().value.is_some(), fits, "{length}: {e}");
    }

    // Many clients change one value without a lock. Each failed attempt says how to continue.
    let tasks: Vec<_> = (0..8)
        .map(|task: u8| {
            let client = client.clone();
            tokio::spawn(async move {
                let mut seen = None;
                let mut value = Vec::new();
                loop {
                    let condition = seen.map_or_else(|| Condition::absent("list"), |v| Condition::version("list", v));
                    let write = Write::new().put("list", [&value[..], &[task]].concat()).condition(condition);
                    match client.write(write).await {
                        Ok(_) => break,
                        Err(e) => {
                            let current = e.current().unwrap_or_else(|| panic!("{e}")).clone();
                            seen = current.version;
                            value = current.value.unwrap_or_default();
                        }
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    let mut list = client.get("list").await.unwrap().unwrap().value;
    list.sort_unstable();
    assert_eq!(list, (0..8).collect::<Vec<u8>>());
}
