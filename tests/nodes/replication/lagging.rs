//! Mode `async` while the replicas lag within the bound. Only a failure of the primary may lose writes, and never unnoticed.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::proxy::{Fault, Proxy};
use crate::support::{
    BINARY, Cluster, Scratch, Signal, TestNode, assert_same, json, kill_together, read_jsonl, sample, succeed, until,
    web, write_jsonl,
};
use mainstay_client::{Client, Write};

const ASYNC: [&str; 4] = ["--loss", "auto", "--max-lag", "20s"];
/// The rate of a slow network, in bytes per second.
const RATE: u32 = 200_000;

/// Three nodes that reach each other through proxies.
struct Distant {
    cluster: Cluster,
    lines: Vec<Proxy>,
    client: Client,
}

impl Distant {
    async fn start(scratch: &Scratch, mode: &str, args: &[&str]) -> Self {
        let mut cluster = Cluster::new(scratch, 3, mode, args);
        let mut lines = Vec::new();
        for node in &mut cluster.nodes {
            lines.push(Proxy::start(&node.peer));
            let peers = node.args.iter_mut().filter(|arg| arg.starts_with("1="));
            peers.for_each(|peers| *peers = Proxy::addresses(peers));
        }
        cluster.start();
        cluster.settled().await;
        Self { client: cluster.client(), cluster, lines }
    }

    fn set(&self, fault: Fault) {
        self.lines.iter().for_each(|line| line.set(fault));
    }

    /// Writes so much that the replicas need four seconds for it. Returns the primary.
    async fn fall_behind(&self, prefix: &str) -> u64 {
        let lead = self.cluster.settled().await.node_id;
        self.set(Fault::Slow(RATE));
        for i in 0..40 {
            self.client.put(format!("{prefix}/{i}"), noise(RATE as usize / 10)).await.unwrap();
        }
        lead
    }

    /// Makes sure that the proxies deliver nothing more for a process that has ended.
    async fn cut(&self) {
        self.set(Fault::Reset);
        for line in &self.lines {
            line.until_idle().await;
        }
        self.set(Fault::None);
    }

    async fn count(&self, prefix: &str) -> usize {
        self.cluster.primary().await;
        succeed(&["export", prefix, "--endpoints", &self.cluster.endpoint_list()]).lines().count()
    }
}

/// Returns bytes that cannot be compressed.
fn noise(len: usize) -> Vec<u8> {
    let mut state = 1u64;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    (0..len).map(next).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_of_a_replica_is_the_age_of_the_oldest_write_that_it_lacks() {
    let scratch = Scratch::new();
    let distant = Distant::start(&scratch, "async", &["--loss", "auto", "--max-lag", "10m"]).await;
    let all = distant.cluster.endpoint_list();
    let status = async || json(&["status", "--endpoints", &all], &[0, 3]);
    until("all to be well", status, |s| s["verdict"] == "ok").await;
    let began = Instant::now();
    distant.fall_behind("first").await;
    let written = Instant::now();
    let lag =
        |s: &serde_json::Value| s["nodes"].as_array().unwrap().iter().map(|n| n["lag_ms"].as_u64().unwrap()).max();
    let timed = async || (written.elapsed(), status().await, began.elapsed());
    // The replicas keep acknowledging messages, but all writes that they lack are as old as the burst.
    let (at_least, seen, at_most) =
        until("an old lag", timed, |(since, s, _)| since.as_secs() >= 1 || lag(s) == Some(0)).await;
    let lag = Duration::from_millis(lag(&seen).unwrap());
    assert!(lag.is_zero() || (at_least.mul_f64(0.9)..at_most).contains(&lag), "{at_least:?} {at_most:?} {seen:#}");
    distant.set(Fault::None);
    until("all to be well again", status, |s| s["verdict"] == "ok").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_and_a_stop_wait_for_the_replicas() {
    let scratch = Scratch::new();
    let mut distant = Distant::start(&scratch, "async", &ASYNC).await;
    distant.fall_behind("first").await;
    succeed(&["cluster", "switchover", "--endpoints", &distant.cluster.endpoint_list()]);
    distant.set(Fault::None);
    let lead = distant.fall_behind("second").await;
    distant.cluster.node(lead).stop();
    distant.cut().await;
    assert_eq!((distant.count("first").await, distant.count("second").await), (40, 40));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_that_leaves_acknowledged_writes_behind_fails() {
    stop_with_a_write_that_no_replica_has(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_also_fails_if_the_primary_has_stepped_down_before() {
    stop_with_a_write_that_no_replica_has(true).await;
}

async fn stop_with_a_write_that_no_replica_has(steps_down: bool) {
    let scratch = Scratch::new();
    // Without its replicas, the primary still has a majority with the witnesses.
    let mut cluster = Cluster::new(&scratch, 5, "async", &ASYNC);
    cluster.nodes[3..].iter_mut().for_each(|node| node.args.extend(["--part".to_owned(), "witness".to_owned()]));
    // On a busy machine, the primary can miss the witnesses as well.
    for _attempt in 0..10 {
        cluster.nodes.iter_mut().filter(|node| !node.is_running()).for_each(TestNode::start);
        let lead = cluster.settled().await.node_id;
        kill_together(cluster.nodes[..3].iter_mut().filter(|node| node.id != lead));
        if cluster.node(lead).run(&["put", "k", "1", "--timeout", "2s"]).status.success() {
            if steps_down {
                kill_together(&mut cluster.nodes[3..]);
                let client = cluster.client();
                let address = &cluster.node(lead).client;
                let role = async || client.status(address).await.unwrap().role;
                until("the primary to step down", role, |role| role != "primary").await;
            }
            cluster.node(lead).signal(Signal::TERM);
            assert_eq!(cluster.node(lead).ended().code(), Some(1), "{}", cluster.node(lead).log());
            return assert!(cluster.node(lead).log().contains("before the replicas had its last"));
        }
    }
    panic!("no write was acknowledged without the replicas");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_kept_alive_outlasts_the_lag() {
    let scratch = Scratch::new();
    let distant = Distant::start(&scratch, "async", &ASYNC).await;
    let lease = distant.client.lease(Duration::from_secs(5)).await.unwrap();
    distant.client.write(Write::new().put_leased("lock", "1", &lease)).await.unwrap();
    distant.fall_behind("first").await;
    for i in 0..40 {
        distant.client.put(format!("second/{i}"), noise(RATE as usize / 10)).await.unwrap();
    }
    assert_eq!(distant.client.confirm_writes().await.unwrap_or_default(), []);
    distant.cluster.settled().await;
    assert!(lease.is_alive() && distant.client.get("lock").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_learns_which_writes_a_failover_may_have_lost() {
    let scratch = Scratch::new();
    let mut distant = Distant::start(&scratch, "async", &ASYNC).await;
    let kept = distant.client.write(Write::new().put("kept", "1").replicated()).await.unwrap();
    assert_eq!(kept.level, "replicated");
    for node in &distant.cluster.nodes {
        let (_, head, _) = web::exchange(&web::http(node), "PUT", "/v1/kv/kept", &["mainstay-ack: replicated"], b"1");
        assert!(head.contains("mainstay-ack: replicated"), "{head}");
    }
    // On a busy machine, a write may wait for its commit.
    let write = async || (distant.fall_behind("first").await, distant.client.put("last", "1").await.unwrap());
    let (lead, last) = until("an early acknowledgement", write, |(_, last)| last.level == "local").await;
    distant.cluster.node(lead).kill();
    distant.cut().await;
    let now = distant.cluster.primary().await.node_id;
    let in_doubt = distant.client.confirm_writes().await.unwrap();
    assert!(in_doubt[0].first_lsn > kept.lsn && in_doubt.last().unwrap().last_lsn == last.lsn, "{in_doubt:?}");

    // The next primary still knows the loss.
    let all = distant.cluster.endpoint_list();
    let status = async || json(&["status", "--endpoints", &all], &[0, 3]).to_string();
    distant.cluster.node(lead).start();
    until("the size of the loss", async || succeed(&["events", "--endpoints", &all]), |e| e.contains("loss_measured"))
        .await;
    distant.cluster.settled().await;
    succeed(&["cluster", "switchover", "--endpoints", &all]);
    let said = format!("node {now} took over without node {lead}");
    let text = async || String::from_utf8(distant.cluster.nodes[0].run(&["status"]).stdout).unwrap();
    until("the earlier loss", text, |text| text.contains(&said)).await;

    // A flag that is left out keeps its value.
    let changed = succeed(&["cluster", "mode", "async", "--max-lag", "2s", "--endpoints", &all]);
    assert!(changed.contains("--loss auto"), "{changed} {}", status().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_leaves_no_hole_when_the_primary_dies() {
    let scratch = Scratch::new();
    let mut distant = Distant::start(&scratch, "async", &ASYNC).await;
    let file = scratch.join("file");
    let records = sample(4000);
    write_jsonl(&file, &records);
    let all = distant.cluster.endpoint_list();
    let lead = distant.cluster.settled().await;
    let addr = distant.cluster.node(lead.node_id).client.clone();
    distant.set(Fault::Slow(RATE));
    let mut import = Command::new(BINARY);
    import.arg("import").arg(&file).args(["--max-rate", "1MB", "--timeout", "60s", "--endpoints", &all]);
    let import = import.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let appended = async || distant.client.status(&addr).await.unwrap().appended_lsn;
    until("a part of the import", appended, |lsn| *lsn > lead.appended_lsn + 20).await;
    distant.cluster.node(lead.node_id).kill();
    distant.cut().await;
    let out = import.wait_with_output().unwrap();
    if out.status.success() {
        assert_same(&records, &read_jsonl(&succeed(&["export", "--endpoints", &all])));
    } else {
        assert!(String::from_utf8_lossy(&out.stderr).contains("may be lost"), "{out:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_write_passes_however_long_it_takes_to_reach_the_replicas() {
    let scratch = Scratch::new();
    let distant = Distant::start(&scratch, "quorum", &[]).await;
    distant.set(Fault::Slow(RATE));
    let began = Instant::now();
    let builder = Client::builder().endpoints(distant.cluster.endpoints()).timeout(Duration::from_secs(120));
    builder.connect().unwrap().put("large", noise(RATE as usize * 35)).await.unwrap();
    assert!(began.elapsed() > Duration::from_secs(30), "the line is too fast to show anything");
}
