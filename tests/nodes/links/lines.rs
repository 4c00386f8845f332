//! A link finds the other cluster, and stays up as long as data arrives.

use super::{Region, data, link, settle};
use crate::support::proxy::{Fault, Proxy};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_finds_a_primary_that_was_added_later() {
    let mut eu = Region::single("eu").await;
    let mut us = Region::single("us").await;
    // The links use the addresses of the members.
    eu.proxies = Vec::new();
    us.proxies = Vec::new();
    link(&eu, &us).await;
    eu.cluster.newcomer(&eu.scratch, 2, "voter").start();
    until("the new address", || us.list(), |list| list.links[0].addresses.len() == 2).await;

    // This time, only the other members can say where the primary is.
    us.node().stop();
    eu.cluster.newcomer(&eu.scratch, 3, "voter").start();
    until("the switchover", || eu.client.switch_over(3), Result::is_ok).await.unwrap();
    eu.client.put("after", "1").await.unwrap();
    us.cluster.start();
    us.has(&data(&[("after", "1")])).await;
}

/// The value takes longer than a node waits for the answer to a ping.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_value_passes_a_slow_line() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    let mut invitation = eu.invite().await;
    let line = Proxy::before(&eu.cluster.nodes[0].client);
    line.set(Fault::Slow(200_000));
    invitation.contact.as_mut().unwrap().addresses = vec![line.addr.clone()];
    us.join(&invitation, false).await.unwrap();
    settle(&[&eu, &us]).await;
    let lsn = eu.client.put("large", vec![b'x'; 1_500_000]).await.unwrap().lsn;
    until(&format!("the write at LSN {lsn}"), || eu.list(), |list| list.links[0].rpo_records == Some(0)).await;
    assert_eq!(us.client.get("large").await.unwrap().unwrap().value.len(), 1_500_000);
    assert!(!us.cluster.nodes[0].log().contains("cannot read from a linked cluster"));
}
