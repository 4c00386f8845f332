//! A client with a fallback: when it changes its cluster, and what happens to calls in progress.

use std::time::Duration;

use mainstay_client::{Client, Condition, ErrorClass, ReadOptions, Side, Switching, Write};
use mainstay_proto::v1::condition::Expect;

use crate::node::{Act, Fake, unused_addr};
use crate::resilience::until;

pub(crate) const FALLBACK_BIT: u64 = 1 << 56;

fn node(addr: &str, cluster: &'static str, linked: &[&str]) -> Fake {
    let node = Fake::start_at(addr, "replica", 1, Act::Serve);
    *node.script.cluster.lock().unwrap() = Some(cluster);
    node.script.links.lock().unwrap().0 = linked.iter().map(|id| (*id).to_owned()).collect();
    node.lead(1);
    node
}

pub(crate) fn regions() -> (Fake, Fake) {
    (node("127.0.0.1:0", "eu/1/1", &["us"]), node("127.0.0.1:0", "us/1/1", &["eu"]))
}

pub(crate) fn client(first: &str, fallback: &str, timeout_s: u64) -> Client {
    let switching = Switching { return_after: Duration::ZERO, ..Switching::default() };
    let builder = Client::builder().endpoints([first]).fallback([fallback]).switching(switching);
    builder.timeout(Duration::from_secs(timeout_s)).connect().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_goes_to_the_fallback_only_if_the_first_cluster_cannot_have_executed_it() {
    let (mut eu, us) = regions();
    let c = client(&eu.addr, &us.addr, 60);
    c.check_fallback().await.unwrap();
    let spawn = |key: &'static str| {
        let c = c.clone();
        tokio::spawn(async move { c.put(key, "v").await })
    };
    eu.set(Act::Hang);
    let unanswered = spawn("unanswered");
    until("the write to arrive", async || eu.writes() > 0).await;
    eu.die();
    until("the client to notice it", async || c.status(&eu.addr).await.is_err_and(|e| e.code() == "UNREACHABLE")).await;
    let not_sent = spawn("not sent");
    c.get_stale("k").await.unwrap();
    assert_eq!(c.cluster_changed(Side::First).await, Side::Fallback);
    let e = unanswered.await.unwrap().unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::Indeterminate, "INDETERMINATE"), "{e}");
    assert_eq!(not_sent.await.unwrap().unwrap().lsn, FALLBACK_BIT + 1);
    assert_eq!(us.writes(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_leases_and_watches_stay_with_their_cluster() {
    let (eu, us) = regions();
    let c = client(&eu.addr, &us.addr, 60);
    let old = c.put("k", "v").await.unwrap().lsn;
    let lease = c.lease(Duration::from_secs(3600)).await.unwrap();
    let mut watch = c.watch(0, "", 9).await.unwrap();
    // The node answers, but rejects all calls.
    eu.set(Act::NotReady);
    eu.script.status.send_modify(|s| s.role = "replica".into());
    let new = c.put("k", "v").await.unwrap().lsn;
    assert_eq!((old, new), (1, FALLBACK_BIT + 1));
    lease.lost().await;
    assert_eq!(c.write(Write::new().put_leased("k", "v", &lease)).await.unwrap_err().code(), "LEASE_GONE");
    assert_eq!(watch.next().await.unwrap_err().code(), "CLUSTER_CHANGED");
    let at = |at_lsn| c.get_with("k", ReadOptions { at_lsn, ..ReadOptions::default() });
    assert_eq!(at(old).await.unwrap_err().code(), "CLUSTER_CHANGED");
    at(new).await.unwrap();
    let write = Write::new().condition(Condition::version("k", old)).condition(Condition::version("k", new));
    c.write(write.put("k", "v")).await.unwrap();
    let sent: Vec<_> = us.script.conditions.lock().unwrap().iter().map(|c| c.expect.clone().unwrap()).collect();
    assert_eq!(sent, [Expect::Version(FALLBACK_BIT + 1), Expect::Version(1)], "only the second one can match");

    // The client returns only to a cluster that has caught up.
    eu.set(Act::Serve);
    eu.lead(2);
    let asked = || eu.script.links.lock().unwrap().2;
    let before = asked();
    until("the client to ask several times", async || asked() > before + 4).await;
    assert_eq!(c.cluster(), Side::Fallback);
    eu.script.links.lock().unwrap().1 = true;
    assert_eq!(c.cluster_changed(Side::Fallback).await, Side::First);
    assert!(c.put("k", "v").await.unwrap().lsn < FALLBACK_BIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fallback_without_a_link_to_the_first_cluster_is_never_used() {
    let mut eu = node("127.0.0.1:0", "eu/1/1", &["us"]);
    let other = node("127.0.0.1:0", "test/1/1", &["staging"]);
    let c = client(&eu.addr, &other.addr, 4);
    assert_eq!(c.check_fallback().await.unwrap_err().code(), "WRONG_CLUSTER");
    eu.die();
    until("an error to name the reason", async || c.get("k").await.unwrap_err().to_string().contains("has no link"))
        .await;
    assert_eq!(c.cluster(), Side::First);
    let same = Client::builder().endpoints([&other.addr]).fallback([&other.addr]).connect();
    assert_eq!(same.unwrap_err().code(), "BAD_REQUEST");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_start_while_its_first_cluster_is_down() {
    let (_, us) = regions();
    client(&unused_addr(), &us.addr, 60).put("k", "v").await.unwrap();
    assert_eq!(us.writes(), 1);
}
