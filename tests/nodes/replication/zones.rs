//! Nodes in zones, near each other and far apart.

use std::time::{Duration, Instant};

use mainstay_client::{Client, StatusResponse};

use crate::support::proxy::{Fault, Proxy};
use crate::support::web::{exchange, http};
use crate::support::{Cluster, Scratch, check_refusal, json, mainstay, succeed, until};

fn in_zones(scratch: &Scratch, zones: [&str; 3]) -> Cluster {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &[]);
    for (node, zone) in cluster.nodes.iter_mut().zip(zones) {
        node.env.push(("MAINSTAY__NODE__ZONE".into(), zone.into()));
    }
    cluster
}

/// Waits until `mainstay status` prints a text.
async fn says(endpoints: &str, text: &str) {
    let status = async || String::from_utf8(mainstay(&["status", "--endpoints", endpoints]).stdout).unwrap();
    until(text, status, |out| out.contains(text)).await;
}

async fn has_metric(cluster: &Cluster, sample: &str) {
    let metrics = async || {
        let lead = cluster.primary().await.primary_addr;
        cluster.client().diagnose(&lead, u64::MAX).await.map(|d| d.metrics)
    };
    until(sample, metrics, |text| text.as_ref().is_ok_and(|text| text.contains(sample))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_says_whether_a_zone_can_fail_and_the_primary_returns_to_its_zone() {
    let scratch = Scratch::new();
    let mut cluster = in_zones(&scratch, ["a", "b", ""]);
    cluster.start();
    let endpoints = cluster.endpoint_list();
    says(&endpoints, "May not survive the loss of zone a or b now: node.zone is not set on node 3.").await;
    let move_to = |cluster: &mut Cluster, zone: &str| {
        let node = cluster.node(3);
        node.kill();
        node.env = vec![("MAINSTAY__NODE__ZONE".into(), zone.into())];
        node.start();
    };
    move_to(&mut cluster, "b");
    says(&endpoints, "Does not survive the loss of zone b now.").await;
    has_metric(&cluster, "mainstay_survives_zone_loss 0").await;
    move_to(&mut cluster, "c");
    says(&endpoints, "Survives the loss of any one zone now (a, b, c).").await;
    has_metric(&cluster, "mainstay_survives_zone_loss 1").await;

    let misspelled = mainstay(&["cluster", "prefer-zones", "a,x", "--endpoints", &endpoints]);
    check_refusal(&misspelled, "an unknown zone", 1, &["no voter with data is in zone x"]);
    let other = cluster.primary().await.node_id % 3 + 1;
    let zone = ["a", "b", "c"][usize::try_from(other - 1).unwrap()];
    succeed(&["cluster", "prefer-zones", zone, "--endpoints", &endpoints]);
    cluster.node(other).kill();
    says(&endpoints, "The primary is outside the preferred zones").await;
    says(&endpoints, "Does not survive the loss of zone").await;
    cluster.client().put("k", "v").await.unwrap();
    cluster.node(other).start();
    until("the return", || cluster.primary(), |s| s.node_id == other).await;
    assert_eq!(cluster.client().get("k").await.unwrap().unwrap().value, b"v");
    let status = async || json(&["status", "--endpoints", &endpoints], &[0, 3]);
    until("all zones", status, |s| s["survives_zone_loss"] == true && s["preferred_zones"][0] == zone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_enough_copies_is_an_outage_that_the_printed_command_ends() {
    let scratch = Scratch::new();
    let mut cluster = in_zones(&scratch, ["a", "b", "c"]);
    cluster.start();
    let endpoints = cluster.endpoint_list();
    says(&endpoints, "Survives the loss of any one zone now").await;
    let set_minimum = |n| succeed(&["cluster", "mode", "sync", "--min-in-sync", n, "--endpoints", &endpoints]);
    for (mode, minimum, says) in [("sync", "0", "0 is not in 1.."), ("quorum", "2", "only to mode sync")] {
        let out = mainstay(&["cluster", "mode", mode, "--min-in-sync", minimum, "--endpoints", &endpoints]);
        check_refusal(&out, mode, 2, &[says]);
    }
    set_minimum("1");
    let changed = set_minimum("3");
    assert!(
        changed.contains("mode sync --min-in-sync 3") && changed.contains("worse outcome; writes: stop"),
        "{changed}"
    );
    says(&endpoints, "stop until an operator acts").await;
    let addresses = [0, 1].map(|n| http(&cluster.nodes[n]));
    // At least one of the two forwards the write.
    let put = async || addresses.each_ref().map(|address| exchange(address, "PUT", "/v1/kv/k", &[], b"v").1);
    until("all copies", put, |heads| heads.iter().all(|head| head.contains("mainstay-degraded: false"))).await;

    cluster.node(3).kill();
    says(&endpoints, "Outage: the primary cannot commit writes now (mode sync --min-in-sync 3").await;
    says(&endpoints, "`mainstay cluster mode sync --min-in-sync 2`").await;
    has_metric(&cluster, r#"mainstay_findings{kind="writes_blocked",level="warning"} 1"#).await;
    has_metric(&cluster, "mainstay_min_in_sync 3").await;
    set_minimum("2");
    until("fewer copies", put, |heads| heads.iter().all(|head| head.contains("mainstay-degraded: true"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_80_ms_between_zones_the_primary_chooses_longer_times_and_reads_alone() {
    const ROUND_TRIP: Duration = Duration::from_millis(80);
    let scratch = Scratch::new();
    let mut cluster = in_zones(&scratch, ["a", "b", "c"]);
    let mut proxies = Vec::new();
    for node in &mut cluster.nodes {
        node.args.iter_mut().for_each(|peers| *peers = Proxy::addresses(peers));
        proxies.push(Proxy::start(&node.peer));
    }
    proxies.iter().for_each(|proxy| proxy.set(Fault::Delay(ROUND_TRIP / 2)));
    cluster.start();
    let is_measured = |s: &StatusResponse| s.members.iter().filter_map(|m| m.round_trip_us).count() == 2;
    let lead = until("longer times", || cluster.primary(), |s| s.times != "site" && is_measured(s)).await;
    let round_trips: Vec<_> = lead.members.iter().filter_map(|m| m.round_trip_us).collect();
    assert!(round_trips.iter().all(|us| u128::from(*us) >= ROUND_TRIP.as_micros()), "{round_trips:?}");
    says(&cluster.endpoint_list(), "Leases and timeouts are those for").await;

    let client = cluster.client();
    client.put("k", "v").await.unwrap();
    // No read that asks another node is that fast.
    let read = async || {
        let began = Instant::now();
        assert_eq!(client.get("k").await.unwrap().unwrap().value, b"v");
        began.elapsed()
    };
    let took = until("a read without the other nodes", read, |took| *took < ROUND_TRIP / 2).await;
    println!("times: {}, round trips: {round_trips:?} µs, a read: {took:?}", lead.times);
    cluster.node(lead.node_id).kill();
    client.put("k", "w").await.unwrap();
    assert_ne!(cluster.primary().await.times, "site", "the next primary keeps the times");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_may_be_old_go_to_the_nearest_node() {
    const FAR: Duration = Duration::from_millis(100);
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    cluster.client().put("k", "v").await.unwrap();
    cluster.settled().await;
    let mut proxies = Vec::new();
    for node in &cluster.nodes {
        proxies.push(Proxy::start(&node.client));
    }
    proxies[..2].iter().for_each(|proxy| proxy.set(Fault::Delay(FAR / 2)));
    // With one attempt, no second node answers in place of a far one.
    let client = Client::builder().endpoints(proxies.iter().map(|p| &p.addr)).no_retries().connect().unwrap();
    let three_reads = async || {
        let began = Instant::now();
        for _ in 0..3 {
            client.get_stale("k").await.unwrap();
        }
        began.elapsed()
    };
    until("three reads in a row from the near node", three_reads, |took| *took < FAR).await;
}
