//! A cluster forgets writes without being told. The other one must keep them, and give them back.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::{StreamExt, stream};
use mainstay_client::{History, Write};
use mainstay_proto::v1;
use mainstay_proto::v1::follow_request::Request;

use super::{Region, cut, data, link, reconnect, settle};
use crate::support::{Cluster, until, wrong_clock};

impl Region {
    fn copy_disk(&mut self) -> PathBuf {
        let copy = self.scratch.join("copy");
        self.node().kill();
        assert!(Command::new("cp").arg("-a").arg(&self.node().data).arg(&copy).status().unwrap().success());
        self.cluster.start();
        copy
    }

    /// Rolls the cluster back to a copy of its disk.
    fn set_back(&mut self, copy: PathBuf) {
        let node = self.node();
        node.kill();
        node.data = copy;
        node.args.push("--moved".into());
        self.cluster.start();
    }

    fn restart(&mut self) {
        self.node().stop();
        self.cluster.start();
    }
}

/// `eu` then writes more records than it has lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_disk_is_set_back_gets_its_writes_back() {
    let mut eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    eu.client.write(Write::new().put("changed", "old").put("deleted", "old").increment("count", 1)).await.unwrap();
    settle(&[&eu, &us]).await;
    let copy = eu.copy_disk();
    let later = Write::new().put("changed", "new").put("created", "new").delete("deleted").increment("count", 2);
    eu.client.write(later).await.unwrap();
    settle(&[&eu, &us]).await;
    let end = eu.cluster.primary().await.commit_lsn + 5;
    cut(&[&eu, &us]).await;

    eu.set_back(copy);
    // A start that ends early has a later time than the forgotten writes, but must not count them as seen.
    eu.node().kill();
    eu.cluster.start();
    eu.client.write(Write::new().put("after", "new").increment("count", 4)).await.unwrap();
    while eu.client.put("filler", "x").await.unwrap().lsn < end {}
    reconnect(&[&eu, &us]);
    let expected = data(&[("changed", "new"), ("created", "new"), ("after", "new"), ("filler", "x"), ("count", "7")]);
    us.has(&expected).await;
    eu.has(&expected).await;
    settle(&[&eu, &us]).await;
    assert_eq!((eu.compare(&us).await, us.compare(&eu).await, us.lost().await), (0, 0, vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_cluster_has_confirmed_before_it_was_set_back_no_longer_counts() {
    let mut eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    let copy = eu.copy_disk();
    us.client.put("us", "1").await.unwrap();
    eu.client.put("eu", "1").await.unwrap();
    settle(&[&eu, &us]).await;
    cut(&[&eu, &us]).await;
    eu.set_back(copy);
    eu.client.put("after", "1").await.unwrap();
    // Only us reads.
    reconnect(&[&eu]);
    us.has(&data(&[("us", "1"), ("eu", "1"), ("after", "1")])).await;
    until("the doubt", || us.list(), |list| list.links[0].rpo_records.is_none()).await;
    reconnect(&[&us]);
    settle(&[&eu, &us]).await;
    eu.has(&us.data().await.unwrap()).await;
}

/// Reads from a cluster like a linked one, and returns the first message.
async fn first_message(region: &Region, start: &v1::FollowStart) -> v1::FollowResponse {
    let call = async |mut links: v1::links_client::LinksClient<_>| {
        let request = v1::FollowRequest { request: Some(Request::Start(start.clone())) };
        let mut messages = links.follow(stream::iter([request]).chain(stream::pending())).await?.into_inner();
        Ok(tonic::Response::new(messages.message().await?.unwrap()))
    };
    region.call(call).await.unwrap()
}

/// A reader sees other records if machines are rolled back with their memory. The test plays the linked cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_draws_a_new_origin_if_a_reader_has_read_other_records() {
    let eu = Region::single("eu").await;
    let cluster = Some(v1::LinkedCluster { cluster_id: "test".into(), name: "us".into(), number: 1 });
    let contact = Some(v1::LinkContact { cluster, addresses: eu.addresses(), ..Default::default() });
    let accept = v1::AcceptRequest { secret: eu.invite().await.secret, contact, link_id: 7, ..Default::default() };
    eu.call(async |mut links| links.accept(accept.clone()).await).await.unwrap();
    let start = v1::FollowStart { version: 1, cluster_id: "test".into(), link_id: 7, ..Default::default() };
    let v1::FollowResponse { lsn, chain, state, .. } = first_message(&eu, &start).await;
    let v1::LinkState { origin, timeline, .. } = state.unwrap();

    let same = v1::FollowStart { timeline, lsn, chain, origins: vec![origin], ..start };
    assert!(!first_message(&eu, &same).await.restart);
    let other = v1::FollowStart { chain: vec![1; 16].into(), ..same };
    for _ in 0..2 {
        let first = first_message(&eu, &other).await;
        assert!(first.restart);
        assert_eq!(first.state.unwrap().earlier_origins, [origin]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn a_cluster_whose_time_is_ahead_is_reported_and_deletes_nothing_elsewhere() {
    let ahead = wrong_clock("+1h");
    let mut us = Region::start("us", |scratch| {
        let mut cluster = Cluster::new(scratch, 1, "quorum", &[]);
        cluster.node(1).env = ahead;
        cluster
    })
    .await;
    // The clock of the machine is right again, but the time of a cluster never goes back.
    us.node().env.clear();
    us.restart();
    let eu = Region::single("eu").await;
    eu.client.write(Write::new().put_ttl("session", "x", Duration::from_secs(1800)).put("plain", "x")).await.unwrap();
    link(&eu, &us).await;
    let is_ahead = |list: &v1::ListLinksResponse| list.links[0].clock_difference_ms.is_some_and(|ms| ms > 3_000_000);
    until("the difference", || eu.list(), is_ahead).await;

    // A new primary looks at all expired values. Then it has neither the value nor its tombstone.
    us.restart();
    let deletes =
        || async { us.client.history_with(History::key("session")).await.map(|history| history.changes.len()).ok() };
    until("the end of the value", deletes, |changes| *changes == Some(2)).await;
    us.client.delete("plain").await.unwrap();
    until("the tombstone", || eu.client.get("plain"), |found| matches!(found, Ok(None))).await.unwrap();
    settle(&[&eu, &us]).await;
    assert_eq!(eu.compare(&us).await, 0);
    settle(&[&eu, &us]).await;
    assert_eq!((eu.data().await.unwrap(), us.data().await.unwrap()), (data(&[("session", "x")]), data(&[])));
}
