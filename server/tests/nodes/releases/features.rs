//! The fields of JSON documents and the metrics that exist only while a feature is in use. Each test has a list of its own.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mainstay_client::{Client, Metadata, Write};

use super::documents::{describe, describe_metrics, run};
use super::{at, until_has};
use crate::etcd;
use crate::support::web::{get, http, request, secure};
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, json, succeed};

/// The console shows a caller only after it next polls the metrics.
const CALLER: &str = "GET /v1/cluster.members[].callers.127.0.0.1.requests";

#[derive(Default)]
struct Seen(BTreeSet<String>);

impl Seen {
    /// Runs a command, and adds the fields of its output or its error.
    fn run(&mut self, endpoints: &str, name: &str, args: &str) {
        run(name, &at(endpoints, args), &mut self.0);
    }

    /// Sends a request such as `GET /v1/scan`, and adds the fields of the response.
    fn request(&mut self, address: &str, line: &str, body: &str) {
        let (method, path) = line.split_once(' ').unwrap();
        let (_, body) = request(address, method, path, &[], body);
        describe(&serde_json::from_str(&body).unwrap(), line, &mut self.0);
    }

    /// Adds what monitoring reads from a node: its metrics, and the status of its cluster.
    fn monitor(&mut self, node: &TestNode) {
        describe_metrics(&get(node, "/metrics").1, &mut self.0);
        self.request(&http(node), "GET /v1/cluster", "");
        self.run(&node.client, "status", "");
    }

    /// Repeats `look` until a line begins with each of these texts. Some figures exist only after a node has measured them.
    async fn until(&mut self, starts: &[&str], look: impl Fn(&mut Self)) {
        let end = Instant::now() + PATIENCE;
        loop {
            look(self);
            let is_missing = |start: &&&str| !self.0.iter().any(|line| line.starts_with(**start));
            let missing: Vec<_> = starts.iter().filter(is_missing).collect();
            if missing.is_empty() {
                return;
            }
            assert!(Instant::now() < end, "programs may use this, but it no longer exists: {missing:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

fn started(scratch: &Scratch, id: u64, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, id, args);
    node.start();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_keep_their_fields_and_metrics() {
    let dirs = [Scratch::new(), Scratch::new()];
    let [mut eu, mut us] = dirs.each_ref().map(|scratch| started(scratch, 1, &[]));
    let mut seen = Seen::default();
    let invitation = json(&at(&eu.client, "link invite --name eu"), &[0]);
    describe(&invitation, "link invite", &mut seen.0);
    let file = dirs[0].join("invitation");
    std::fs::write(&file, invitation["invitation"].as_str().unwrap()).unwrap();
    seen.run(&us.client, "link join", &format!("{} --name us", file.display()));
    let measured = ["rpo_ms", "rpo_records", "behind_ms", "clock_difference_ms"];
    let measured = ["link list.links", "status.links.links", "GET /v1/cluster.links.links"]
        .map(|list| measured.map(|field| format!("{list}[].{field}")));
    let metrics = ["mainstay_link_rpo_seconds", "mainstay_link_behind_seconds", "mainstay_link_clock_difference"];
    let measured: Vec<_> = measured.iter().flatten().map(String::as_str).chain(metrics).collect();
    let look = |seen: &mut Seen, node: &TestNode| {
        seen.monitor(node);
        seen.run(&node.client, "link list", "");
    };
    seen.until(&measured, |seen| look(seen, &eu)).await;

    // A comparison cannot end while the other cluster is down.
    us.stop();
    succeed(&at(&eu.client, "put cart eu"));
    Client::connect([&eu.client]).unwrap().compare_link("us").await.unwrap();
    let down = ["link list.attention[]", "status.attention[]", "GET /v1/cluster.attention[]"];
    let comparing = ["mainstay_link_compared_keys", "GET /v1/cluster.links.links[].compared_keys"];
    seen.until(&[&down[..], &comparing, &[CALLER]].concat(), |seen| look(seen, &eu)).await;

    eu.stop();
    us.start();
    succeed(&at(&us.client, "put cart us"));
    eu.start();
    until_has(&eu.client, "cart", "us").await;
    seen.until(&["link conflicts.id"], |seen| seen.run(&eu.client, "link conflicts", "")).await;
    let conflict = json(&at(&eu.client, "link conflicts"), &[0]);
    seen.run(&eu.client, "link conflicts take", conflict["id"].as_str().unwrap());
    seen.run(&eu.client, "link compare", "us");
    seen.run(&eu.client, "link remove", "us --yes");
    super::check("links.txt", &seen.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn zones_spares_and_bounded_loss_keep_their_fields_and_metrics() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.newcomer(&scratch, 4, "spare");
    for (node, zone) in cluster.nodes.iter_mut().zip(["a", "a", "b", "c"]) {
        // The mode will change, and a node that restarts with another one exits.
        node.args.retain(|arg| arg != "--mode" && arg != "quorum");
        node.args.extend(["--zone".to_owned(), zone.to_owned()]);
    }
    cluster.start();
    cluster.settled().await;
    let endpoints = cluster.endpoint_list();
    let mut seen = Seen::default();
    seen.run(&endpoints, "cluster prefer-zones", "a,b");
    seen.run(&endpoints, "cluster spare-after", "1h");
    seen.run(&endpoints, "cluster mode", "sync --min-in-sync 1");
    let of_sync = ["status", "GET /v1/cluster"]
        .map(|document| ["min_in_sync", "if_lost[].zone"].map(|field| format!("{document}.{field}")));
    let of_sync: Vec<_> = of_sync.iter().flatten().map(String::as_str).chain(["mainstay_min_in_sync"]).collect();
    seen.until(&of_sync, |seen| cluster.nodes.iter().for_each(|node| seen.monitor(node))).await;
    for (bound, field) in [("1MiB", "max_lag_bytes"), ("5s", "max_lag_ms")] {
        seen.run(&endpoints, "cluster mode", &format!("async --loss auto --max-lag {bound}"));
        let fields = ["status", "GET /v1/cluster"].map(|document| format!("{document}.bounded_loss.{field}"));
        let mut late = vec![
            "mainstay_round_trip_seconds",
            "mainstay_clock_difference_seconds",
            "GET /v1/cluster.preferred_zones[]",
            CALLER,
        ];
        late.extend(fields.iter().map(String::as_str));
        seen.until(&late, |seen| cluster.nodes.iter().for_each(|node| seen.monitor(node))).await;
    }

    let primary = cluster.settled().await.node_id;
    cluster.node(primary).kill();
    let next = cluster.primary().await.node_id;
    let report = |seen: &mut Seen| seen.run(&endpoints, "incident report", "--since 1h");
    seen.until(&["incident report.missing[]"], report).await;
    let next = &*cluster.node(next);
    seen.until(&["status.attention[]", "GET /v1/cluster.attention[]"], |seen| seen.monitor(next)).await;
    cluster.node(primary).start();
    let loss = ["status.last_failover.lost_records", "GET /v1/cluster.last_failover.lost_records"];
    seen.until(&loss, |seen| cluster.nodes.iter().for_each(|node| seen.monitor(node))).await;
    seen.until(&["incident report.failovers[].evidence[]", "incident report.interruptions[]"], report).await;

    seen.run(&endpoints, "cluster mode", "quorum");
    let members = |seen: &mut Seen| seen.run(&endpoints, "cluster members", "");
    seen.until(&["cluster members.members[].round_trip_ms"], members).await;
    let replica = cluster.settled().await.node_id % 3 + 1;
    seen.run(&endpoints, "cluster replace", &format!("{replica} --with 4"));
    cluster.node(replica).kill();
    cluster.newcomer(&scratch, 5, "learner").start();
    cluster.settled().await;
    seen.run(&cluster.endpoint_list(), "cluster add-voter", "5");
    super::check("members.txt", &seen.0);
}

const USER_COMMANDS: [(&str, &str); 7] = [
    ("user create", "ada --role read-write --prefix ada/"),
    ("user quota", "ada --requests 500 --bytes 10MiB --in-flight 32"),
    ("user token", "ada"),
    ("user list", ""),
    ("user confirm", "--yes"),
    ("user revoke", "ada"),
    ("user delete", "ada"),
];

/// Requests for keys over HTTP, and their bodies.
const REQUESTS: [(&str, &str); 6] = [
    ("POST /v1/batch", r#"{"operations": [{"op": "put", "key": "a", "value": "1", "ttl": "1h"}]}"#),
    ("POST /v1/batch", r#"{"operations": [{"op": "put", "key_base64": "/w==", "value_base64": "/w=="}]}"#),
    (
        "POST /v1/batch",
        r#"{"conditions": [{"key": "a", "exists": false}], "operations": [{"op": "delete", "key": "a"}]}"#,
    ),
    ("POST /v1/batch", r#"{"operations": [{"op": "increment", "key": "n"}]}"#),
    ("GET /v1/scan?limit=1", ""),
    ("GET /v1/scan?limit=3", ""),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_http_and_objectives_keep_their_fields_and_metrics() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let settings = ["recovery.rpo=1h", "recovery.rto=1h"];
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.args.extend(settings.iter().flat_map(|setting| ["--set", setting]).map(str::to_owned));
    etcd::enable(&mut node);
    node.start();
    let mut seen = Seen::default();
    let predicted =
        ["status.predicted_restore_ms", "GET /v1/cluster.predicted_restore_ms", "mainstay_predicted_rto_seconds"];
    seen.until(&predicted, |seen| seen.monitor(&node)).await;
    let judged = ["status.rpo_met", "status.rto_met", "GET /v1/cluster.rpo_met", "GET /v1/cluster.rto_met"];
    seen.until(&judged, |seen| seen.monitor(&node)).await;
    seen.until(&["mainstay_oldest_restorable_timestamp_seconds"], |seen| seen.monitor(&node)).await;
    USER_COMMANDS.iter().for_each(|(name, args)| seen.run(&node.client, name, args));
    REQUESTS.iter().for_each(|(line, body)| seen.request(&http(&node), line, body));
    for line in ["GET /version", "GET /health"] {
        seen.request(&etcd::url(&node).replace("http://", ""), line, "");
    }
    let client = Client::connect([&node.client]).unwrap();
    client.ensure_lease(7, Duration::from_secs(3600)).await.unwrap();
    let metadata = Metadata { lease: 7, fields: vec![200, 1, 0xcc] };
    client.write(Write::new().rewrite("leased", "1", None, &metadata)).await.unwrap();
    seen.run(&node.client, "export", "");
    seen.run(&node.client, "bench", "--for 1s --writes-per-second 50");

    let standby = started(&scratch, 2, &["--repository", &bucket, "--standby"]);
    seen.until(&["mainstay_standby_lag_seconds"], |seen| seen.monitor(&standby)).await;

    let other = Scratch::new();
    let mut with_tls = Cluster::with_tls(&other, 1);
    with_tls.start();
    let (_, metrics) = secure(&http(with_tls.node(1)), &other.join("certs"), Some("admin"), "GET /metrics", &[], "");
    describe_metrics(&metrics, &mut seen.0);
    super::check("single-node.txt", &seen.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_audits_and_test_restores_keep_their_fields_and_metrics() {
    let [scratch, copy, offline] = [(); 3].map(|()| Scratch::new());
    let test_often = "archive.test_restore_interval_s=1";
    let mut node =
        started(&scratch, 1, &["--repository", &scratch.bucket(), "--copy-to", &copy.bucket(), "--set", test_often]);
    let mut seen = Seen::default();
    node.archived("k").await;
    // Most of these exist only after the node has measured them.
    let released = super::released("copy.txt");
    let is_monitored = |line: &&str| ["mainstay_", "status.", "GET /v1/cluster."].iter().any(|s| line.starts_with(s));
    let late: Vec<_> = released.iter().map(String::as_str).filter(is_monitored).collect();
    seen.until(&late, |seen| seen.monitor(&node)).await;
    seen.request(&http(&node), "GET /v1/history?prefix=k", "");
    seen.run(&node.client, "backup copy", &format!("--to {}", offline.bucket()));
    seen.run(&node.client, "cluster drop-history", "--yes");
    node.stop();
    node.args.clear();
    node.start();
    node.archived("k").await;
    seen.run(&node.client, "backup off", "--yes");
    super::check("copy.txt", &seen.0);
}
