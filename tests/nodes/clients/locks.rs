//! The locks of the client library.

use std::time::Duration;

use futures::future::join_all;
use futures::poll;
use mainstay_client::{Client, ErrorClass, ErrorKind, Write};
use tokio::time::timeout;

use super::forms::start;
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, until, web};

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_and_fences_the_one_before() {
    let scratch = Scratch::new();
    let (_node, client) = start(&scratch);
    let first = client.lock("lock", TTL).await.unwrap();
    assert!(client.try_lock("lock", TTL).await.unwrap().is_none());
    // A waiter that gives up leaves nothing behind.
    assert!(timeout(Duration::from_millis(200), client.lock("lock", TTL)).await.is_err());
    let token = first.token();
    let fence = first.condition();
    client.write(Write::new().put("a", "1").condition(fence.clone())).await.unwrap();
    drop(first);
    let second = timeout(TTL / 2, client.lock("lock", TTL)).await.unwrap().unwrap();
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
    let lead = cluster.settled().await.node_id;
    let client = cluster.client();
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
    timeout(PATIENCE, futures::future::try_join_all(waiters)).await.unwrap().unwrap();
    let tokens = client.get("tokens").await.unwrap().unwrap().value;
    assert!(tokens.len() == 6 * 8 && tokens.chunks(8).is_sorted(), "{tokens:?}");
}

/// Returns the number of claims that the node has refused.
pub(crate) fn refused_claims(node: &TestNode) -> usize {
    let name = r#"mainstay_requests_total{operation="write",result="CONDITION_FAILED"} "#;
    web::get(node, "/metrics").1.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0)
}

/// Waits until a waiter has been refused twice, and so follows the key with a watch.
async fn until_one_waits(node: &TestNode) {
    until("a waiter", || async { refused_claims(node) }, |count| *count >= 2).await;
}

/// Lets this many waiters take the lock once. Returns their tokens in the order of their calls.
async fn take_turns(client: &Client, waiters: usize) -> Vec<u64> {
    let mut calls = Vec::new();
    for _ in 0..waiters {
        let mut call = Box::pin(async { client.lock("lock", TTL).await.unwrap().token() });
        assert!(poll!(tokio::task::unconstrained(&mut call)).is_pending());
        calls.push(call);
    }
    timeout(PATIENCE, join_all(calls)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_waiters_of_a_client_get_the_lock_in_order_with_one_claim_each() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch);
    // A client has only 256 watches.
    let tokens = take_turns(&client, 300).await;
    assert!(tokens.is_sorted(), "{tokens:?}");
    // Only the first one that finds a holder claims before and after it starts the watch.
    assert!(refused_claims(&node) <= 3, "{}", refused_claims(&node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_costs_one_claim_for_each_client() {
    let scratch = Scratch::new();
    let (node, first) = start(&scratch);
    let clients = [first, Client::connect([&node.client]).unwrap(), Client::connect([&node.client]).unwrap()];
    let tokens = join_all(clients.iter().map(|client| take_turns(client, 50))).await;
    assert!(tokens.iter().all(|own| own.is_sorted()), "{tokens:?}");
    assert!(refused_claims(&node) <= 3 * (150 + 2), "{}", refused_claims(&node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_waiters_and_other_keys_hold_up_nobody() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch);
    let held = client.lock("lock", TTL).await.unwrap();
    let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(client.lock("lock", TTL)));
    tokio::select! {
        biased;
        _ = &mut first => panic!("two holders"),
        _ = &mut second => panic!("two holders"),
        _ = &mut third => panic!("two holders"),
        () = until_one_waits(&node) => {}
    }
    timeout(PATIENCE, client.lock("lock2", TTL)).await.unwrap().unwrap().unlock().await.unwrap();
    let invalid = timeout(PATIENCE, client.lock("lock", Duration::ZERO)).await.unwrap();
    assert_eq!(invalid.unwrap_err().kind(), ErrorKind::BadRequest);
    held.unlock().await.unwrap();
    drop((second, first));
    timeout(PATIENCE, third).await.unwrap().unwrap().unlock().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_waiter_notices_that_the_key_of_its_own_client_was_deleted() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch);
    let wait = async || {
        let lock = client.lock("lock", 10 * TTL).await.unwrap();
        client.delete("lock").await.unwrap();
        lock
    };
    let _held = client.lock("lock", 10 * TTL).await.unwrap();
    let free = async {
        until_one_waits(&node).await;
        client.delete("lock").await.unwrap();
    };
    timeout(PATIENCE, async { tokio::join!(wait(), wait(), wait(), free) }).await.map(drop).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_primary_the_waiters_fail_together() {
    let scratch = Scratch::new();
    let node = TestNode::new(&scratch, 1, &[]);
    let client = Client::builder().endpoints([&node.client]).timeout(Duration::from_secs(1)).connect().unwrap();
    // One after the other, they would need a thousand seconds.
    let all = timeout(PATIENCE, join_all((0..1000).map(|_| client.lock("lock", TTL)))).await.unwrap();
    assert!(all.iter().all(|lock| lock.as_ref().is_err_and(|e| e.class() == ErrorClass::NotExecuted)));
}
