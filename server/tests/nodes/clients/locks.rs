//! The locks of the client library.

use std::time::Duration;

use mainstay_client::{Client, ErrorKind, Write};

use super::forms::start;
use crate::support::{Cluster, PATIENCE, Scratch};

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_and_fences_the_one_before() {
    let scratch = Scratch::new();
    let (_node, client) = start(&scratch);
    let first = client.lock("lock", TTL).await.unwrap();
    assert!(client.try_lock("lock", TTL).await.unwrap().is_none());
    // A waiter that gives up leaves nothing behind.
    assert!(tokio::time::timeout(Duration::from_millis(200), client.lock("lock", TTL)).await.is_err());
    let (token, fence) = (first.token(), first.condition());
    client.write(Write::new().put("a", "1").condition(fence.clone())).await.unwrap();
    drop(first);
    let second = tokio::time::timeout(TTL / 2, client.lock("lock", TTL)).await.unwrap().unwrap();
    assert!(second.token() > token);
    let late = client.write(Write::new().put("a", "2").condition(fence)).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::ConditionFailed);
    second.unlock().await.unwrap();
    assert!(client.try_lock("lock", TTL).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_take_a_lock_in_turn_through_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let (lead, client) = (cluster.settled().await.node_id, cluster.client());
    let held = client.lock("lock", TTL).await.unwrap();
    let append = async |client: Client| {
        let lock = client.lock("lock", TTL).await.unwrap();
        let before = client.get("tokens").await.unwrap().map_or_else(Vec::new, |entry| entry.value);
        client.put("tokens", [before, lock.token().to_be_bytes().to_vec()].concat()).await.unwrap();
    };
    let waiters: Vec<_> = (0..6).map(|_| tokio::spawn(append(client.clone()))).collect();
    cluster.settled().await;
    cluster.node(lead).kill();
    assert_eq!(client.get("tokens").await.unwrap(), None);
    held.unlock().await.unwrap();
    tokio::time::timeout(PATIENCE, futures::future::try_join_all(waiters)).await.unwrap().unwrap();
    let tokens = client.get("tokens").await.unwrap().unwrap().value;
    assert!(tokens.len() == 6 * 8 && tokens.chunks(8).is_sorted(), "{tokens:?}");
}
