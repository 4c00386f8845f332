//! Clients that have one endpoint, and learn the other members from the primary.

use std::net::TcpListener;
use std::time::Duration;

use mainstay_client::{Client, Retry};

use crate::node::{Act, Fake, client, unused_addr};
use crate::resilience::until;

const OURS: &str = "a/1/10";

fn node(role: &str, epoch: u64, cluster: Option<&'static str>, members: &[&str]) -> Fake {
    let node = Fake::start(role, epoch, Act::Serve);
    *node.script.cluster.lock().unwrap() = cluster;
    *node.script.members.lock().unwrap() = members.iter().map(|addr| (*addr).to_owned()).collect();
    node
}

async fn kill(node: &mut Fake) {
    node.die();
    until("the port to be free", async || TcpListener::bind(&node.addr).is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_follows_failovers_to_members_that_replace_each_other() {
    let fourth = node("replica", 1, Some(OURS), &[]);
    let third = node("replica", 1, Some(OURS), &[]);
    let mut second = node("replica", 1, Some(OURS), &[&third.addr]);
    let mut first = node("primary", 1, Some(OURS), &[&unused_addr(), "no address", &second.addr]);
    let c = client(&[&first.addr], 60_000);
    c.put("k", "v").await.unwrap();
    kill(&mut first).await;
    second.lead(2);
    c.put("k", "v").await.unwrap();
    assert_eq!(second.writes(), 1);

    // The next primary has joined after the client's last question.
    kill(&mut second).await;
    fourth.lead(3);
    third.script.status.send_modify(|s| (s.epoch, s.primary_addr) = (3, fourth.addr.clone()));
    c.put("k", "v").await.unwrap();
    assert_eq!((third.writes(), fourth.writes()), (0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_address_of_a_member_never_leads_to_other_data() {
    let other_cluster = node("primary", 9, Some("b/1/20"), &[]);
    let test_restore = node("primary", 9, Some("a/2/20"), &[]);
    let without_data = node("primary", 9, None, &[]);
    let strangers = [&other_cluster, &test_restore, &without_data];
    let mut first = node("primary", 1, Some(OURS), &strangers.map(|node| node.addr.as_str()));
    let c = client(&[&first.addr], 3000);
    c.put("k", "v").await.unwrap();
    kill(&mut first).await;
    // The first call may still use the broken connection.
    c.get("k").await.unwrap_err();
    let error = c.put("k", "v").await.unwrap_err();
    assert_eq!((error.code(), error.to_string()), ("UNREACHABLE", format!("cannot connect to {}", first.addr)));
    assert_eq!(strangers.map(Fake::writes), [0; 3]);

    let returned = Fake::start_at(&first.addr, "primary", 2, Act::Serve);
    *returned.script.cluster.lock().unwrap() = Some(OURS);
    until("a write to its own cluster", async || c.put("k", "v").await.is_ok()).await;
    assert!(returned.writes() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_follow_the_member_that_it_uses_to_another_timeline() {
    let member = node("replica", 1, Some(OURS), &[]);
    let mut first = node("primary", 1, Some(OURS), &[&member.addr]);
    let c = client(&[&first.addr], 3000);
    c.put("k", "v").await.unwrap();
    kill(&mut first).await;
    member.lead(2);
    until("the failover", async || c.get("k").await.is_ok()).await;
    *member.script.cluster.lock().unwrap() = Some("a/2/20");
    // The fake checks the cluster only when a call begins, so this write is too large for the open pipeline.
    c.put("k", vec![0; 100_000]).await.unwrap_err();
    assert_eq!(member.writes(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_refusal_of_a_member_does_not_lead_to_another_timeline() {
    let test_restore = node("primary", 9, Some("a/2/20"), &[]);
    let member = node("replica", 1, Some(OURS), &[]);
    let mut first = node("primary", 1, Some(OURS), &[&member.addr]);
    let c = client(&[&first.addr], 3000);
    c.put("k", "v").await.unwrap();
    kill(&mut first).await;
    member.lead(2);
    until("the failover", async || c.get("k").await.is_ok()).await;
    member.set(Act::Refuse(test_restore.addr.clone(), 3));
    c.put("k", "v").await.unwrap_err();
    assert_eq!(test_restore.writes(), 0);
}

/// The members accept connections, but never answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_members_delay_neither_a_failover_behind_a_balancer_nor_an_error() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut balancer = node("primary", 1, Some(OURS), &[&silent.local_addr().unwrap().to_string()]);
    let builder = Client::builder().endpoints([&balancer.addr]).timeout(Duration::from_secs(3600));
    let c = builder.retry(Retry { attempts: 3, ..Retry::default() }).connect().unwrap();
    c.put("k", "v").await.unwrap();
    balancer.script.first.lock().unwrap().push(Act::Refuse(String::new(), 0));
    balancer.lead(2);
    assert_eq!(c.put("k", "v").await.unwrap().lsn, 3);
    kill(&mut balancer).await;
    c.get("k").await.unwrap_err();
    assert_eq!(c.get("k").await.unwrap_err().code(), "UNREACHABLE");
}
