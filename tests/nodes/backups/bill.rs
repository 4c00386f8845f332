//! Measures what the requests of a cluster and its standby cost at the prices of S3.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mainstay_bucket::{Behavior, Bucket, Request};

use crate::support::web::get;
use crate::support::{Cluster, Scratch, TestNode, until};

/// Time in which requests are counted. It is a multiple of the intervals of the frequent ones.
const COUNTED: Duration = Duration::from_secs(300);
const MONTH: Duration = Duration::from_secs(30 * 86_400);

/// Returns the dollars per month of three nodes, and those of their standby.
async fn monthly(is_busy: bool, failovers: usize) -> [f64; 2] {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let args = ["--repository", &bucket.url(), "--set", "archive.test_restore_interval_s=0"];
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &args);
    cluster.start();
    for _ in 0..failovers {
        let primary = cluster.whole().await.node_id;
        cluster.node(primary).stop();
        cluster.node(primary).start();
    }
    cluster.whole().await;
    until("a base backup", async || bucket.names("base/"), |names| !names.is_empty()).await;
    let port = bucket.another_port();
    let mut standby = TestNode::new(&scratch, 4, &["--repository", &port.url(), "--standby"]);
    standby.start();
    until("the standby", async || get(&standby, "/readyz").0, |code| *code == 200).await;
    // Writes must arrive during each upload, as they do with a real bucket.
    bucket.set(Behavior { delay: Duration::from_millis(30), ..Behavior::default() });
    let client = cluster.client();
    let spent = || [&bucket, &port].map(|port| port.requests().iter().map(Request::price).sum::<f64>());
    let before = spent();
    let earlier = bucket.requests().len();
    let started = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    while started.elapsed() < COUNTED {
        ticks.tick().await;
        if is_busy {
            client.put("key", "value").await.unwrap();
        }
    }
    let after = spent();
    let mut kinds = BTreeMap::<_, u32>::new();
    for request in bucket.requests().iter().skip(earlier) {
        let place = request.parameter("prefix").unwrap_or_else(|| request.object());
        let verb = if request.is_listing() { "LIST" } else { &request.method };
        *kinds.entry(format!("{verb} {}", place.split('/').next().unwrap_or_default())).or_default() += 1;
    }
    println!("requests of the cluster (busy: {is_busy}, failovers: {failovers}): {kinds:?}");
    [0, 1].map(|i| (after[i] - before[i]) * MONTH.div_duration_f64(started.elapsed()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "a measurement that takes more than five minutes"]
async fn the_monthly_cost_of_requests() {
    let cases = [("idle", false, 0), ("idle, after 10 failovers", false, 10), ("busy", true, 0)];
    let running = cases.map(|(name, is_busy, failovers)| (name, tokio::spawn(monthly(is_busy, failovers))));
    for (name, measuring) in running {
        let [cluster, standby] = measuring.await.unwrap();
        println!("{name}: cluster ${cluster:.2}, standby ${standby:.2}");
    }
}
