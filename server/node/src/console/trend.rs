//! The last hour of load and lag, for the charts.
//!
//! Every five seconds, a node reads its counters and its status, so requests pay nothing for this. It also copies the samples of
//! the other members. So the hour before a failover outlives the old primary, and a restarted node gets it back.
//!
//! Known limit: a killed node takes up to five seconds of its own load with it, and a wrong clock shifts a node's samples.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use http_body_util::{BodyExt, Limited};
use mainstay_engine::log::SyncLatency;
use mainstay_proto::v1::StatusResponse;
use mainstay_replication::rule::MEMBERS_MAX;
use mainstay_status::facts::NodeFacts;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admin::Node;
use crate::metrics::RequestKind;
use crate::net::ChannelPool;
use crate::protocols::http::query::QueryParameters;
use crate::service::Failure;

/// Time between two samples. All nodes take them at the multiples of this time, which are numbered as *steps*.
pub(super) const STEP_US: u64 = 5_000_000;
/// Number of steps in an hour.
const STEPS: u64 = 720;
const SAMPLES_MAX: usize = STEPS as usize * MEMBERS_MAX;
/// The path on the port for clients that returns a [`SampleMessage`].
const PATH: &str = "/node/samples";
/// Time after a step by which the other nodes have taken their sample.
const ASK_AFTER: Duration = Duration::from_millis(300);
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after a step until it is shown, so that it has the samples of all nodes.
const SHOWN_AFTER_US: u64 = 1_000_000;
/// A node that has answered recently sends only its own samples of this many steps.
const RECENT_STEPS: u64 = 3;
const ANSWER_BYTES_MAX: usize = 8 << 20;

/// What one node has measured during one step. Other releases read this, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct Sample {
    step: u64,
    node: u64,
    /// The epoch that the node led at the end of the step, if it was the primary.
    led: Option<u64>,
    is_standby: bool,
    writes: Load,
    reads: Load,
    /// The ID of each replica with its lag in milliseconds, as far as that is known. A standby reports its own.
    lags: Vec<(u64, u64)>,
    archive_lag_ms: Option<u64>,
}

/// Successful requests of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
struct Load {
    per_second: f64,
    /// Upper bounds for the median and the 99th percentile of their duration. `None` without requests.
    p50_us: Option<u64>,
    p99_us: Option<u64>,
}

#[derive(Debug, Deserialize, Serialize)]
struct SampleMessage {
    /// ID of the cluster. It is empty on a node without data.
    cluster: String,
    samples: Vec<Sample>,
}

/// The whole cluster during one step. `None` means unknown.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct TrendPoint {
    /// End of the step.
    time_us: u64,
    /// The nodes whose samples are included.
    nodes: Vec<u64>,
    primary: Option<u64>,
    epoch: Option<u64>,
    writes: Option<Load>,
    reads: Option<Load>,
    replica_lag_ms: BTreeMap<u64, u64>,
    archive_lag_ms: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SampleKey {
    step: u64,
    node: u64,
}

/// The samples of all nodes, by step and node.
#[derive(Debug, Default)]
struct Samples(BTreeMap<SampleKey, Sample>);

/// The last hour of the cluster, as far as this node knows it.
#[derive(Debug)]
pub(crate) struct TrendHistory {
    node: Node,
    others: ChannelPool,
    samples: Mutex<Samples>,
    /// The IDs of this node and of its cluster at the last step.
    identity: Mutex<NodeIdentity>,
}

#[derive(Clone, Debug, Default)]
struct NodeIdentity {
    node: u64,
    cluster: String,
}

/// The durations of all requests up to one moment.
struct Reading {
    at: Instant,
    writes: SyncLatency,
    reads: SyncLatency,
}

impl TrendHistory {
    pub(crate) fn new(node: Node) -> Arc<Self> {
        let others = node.channels();
        Arc::new(Self { node, others, samples: Mutex::default(), identity: Mutex::default() })
    }

    /// Returns the route from which other nodes copy the samples.
    pub(crate) fn router(self: &Arc<Self>) -> Router {
        Router::new().route(PATH, get(share)).with_state(Arc::clone(self))
    }

    /// Returns the steps that have ended since a time, oldest first.
    pub(super) fn points(&self, since_us: u64) -> Vec<TrendPoint> {
        self.samples
            .lock()
            .points(since_us.div_ceil(STEP_US), self.node.host.now_us().saturating_sub(SHOWN_AFTER_US) / STEP_US)
    }

    /// Takes and copies samples until `end` is canceled.
    pub(crate) async fn record(self: Arc<Self>, end: CancellationToken) {
        end.run_until_cancelled(self.record_forever()).await;
    }

    async fn record_forever(&self) {
        let metrics = self.node.service.metrics();
        let read = || Reading {
            at: Instant::now(),
            writes: metrics.durations(RequestKind::Write),
            reads: metrics.durations(RequestKind::Get),
        };
        let mut before = read();
        // The step at which each node last answered.
        let mut answered = HashMap::<u64, u64>::new();
        loop {
            tokio::time::sleep(Duration::from_micros(STEP_US - self.node.host.now_us() % STEP_US)).await;
            let step = (self.node.host.now_us() + STEP_US / 2) / STEP_US;
            let now = read();
            let writes = Load::new(&before.writes, &now.writes, now.at - before.at);
            let reads = Load::new(&before.reads, &now.reads, now.at - before.at);
            before = now;
            let status = self.node.report().await;
            *self.identity.lock() = NodeIdentity { node: status.node_id, cluster: status.cluster_id.clone() };
            self.samples.lock().add([Sample { step, writes, reads, ..Sample::of(&status) }], step);

            tokio::time::sleep(ASK_AFTER).await;
            let others = status.members.iter().filter(|m| m.node_id != status.node_id);
            let asked = others.map(|m| {
                let is_recent = answered.get(&m.node_id).is_some_and(|at| step < at + RECENT_STEPS);
                async move { (m.node_id, tokio::time::timeout(ASK_TIMEOUT, self.ask(&m.client_addr, is_recent)).await) }
            });
            let answers = futures::future::join_all(asked).await;
            answered.retain(|_, at| step < *at + RECENT_STEPS);
            for (node, answer) in answers {
                let Ok(Some(SampleMessage { cluster, samples })) = answer else { continue };
                // A node of another cluster may have got the address of a member.
                if cluster == status.cluster_id || cluster.is_empty() || status.cluster_id.is_empty() {
                    self.samples.lock().add(samples, step);
                    answered.insert(node, step);
                }
            }
        }
    }

    /// Returns `None` if the node does not answer, or runs a release that takes no samples.
    async fn ask(&self, addr: &str, is_recent: bool) -> Option<SampleMessage> {
        let request =
            hyper::Request::get(format!("{PATH}?recent={is_recent}")).body(tonic::body::Body::empty()).ok()?;
        let response = self.others.send(addr, request).await.ok().filter(|r| r.status().is_success())?;
        let answer = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.ok()?;
        serde_json::from_slice(&answer.to_bytes()).ok()
    }
}

async fn share(State(trend): State<Arc<TrendHistory>>, uri: Uri) -> Result<Response, Failure> {
    let is_recent = QueryParameters::all(&uri).switch("recent")?;
    let NodeIdentity { node: me, cluster } = trend.identity.lock().clone();
    let first = if is_recent { (trend.node.host.now_us() / STEP_US).saturating_sub(RECENT_STEPS) } else { 0 };
    let samples = {
        let all = trend.samples.lock();
        all.0
            .range(SampleKey { step: first, node: 0 }..)
            .map(|(_, s)| s)
            .filter(|s| !is_recent || s.node == me)
            .cloned()
            .collect()
    };
    Ok(super::json(&SampleMessage { cluster, samples }))
}

impl Sample {
    fn of(s: &StatusResponse) -> Self {
        let node = NodeFacts::new(s);
        let primary = node.primary();
        let lags = primary.iter().flat_map(|p| &p.replicas).filter_map(|r| Some((r.id, r.lag_ms?)));
        let own_lag = node.standby().and_then(|standby| Some((node.id, standby.lag_ms?)));
        Self {
            node: s.node_id,
            led: primary.map(|_| node.epoch),
            is_standby: node.standby().is_some(),
            lags: lags.chain(own_lag).collect(),
            archive_lag_ms: primary.and_then(|p| p.site_loss().ms()),
            ..Self::default()
        }
    }
}

impl Load {
    /// Describes the requests between two readings of a histogram.
    fn new(before: &SyncLatency, now: &SyncLatency, elapsed: Duration) -> Self {
        let mut new = *now;
        new.buckets.iter_mut().zip(before.buckets).for_each(|(n, old)| *n = n.saturating_sub(old));
        let count: u64 = new.buckets.iter().sum();
        let quantile = |part| (count > 0).then(|| new.quantile_us(part));
        let per_second = count as f64 / elapsed.as_secs_f64().max(0.001);
        Self { per_second: (per_second * 10.0).round() / 10.0, p50_us: quantile(0.5), p99_us: quantile(0.99) }
    }

    /// Combines the requests of two nodes. The higher percentile is an upper bound for that of both.
    fn plus(self, other: Self) -> Self {
        Self {
            per_second: self.per_second + other.per_second,
            p50_us: self.p50_us.max(other.p50_us),
            p99_us: self.p99_us.max(other.p99_us),
        }
    }
}

impl Samples {
    /// Adds samples, and drops those that are more than an hour away from the step `now`.
    fn add(&mut self, samples: impl IntoIterator<Item = Sample>, now: u64) {
        for mut sample in samples {
            sample.lags.truncate(MEMBERS_MAX);
            self.0.insert(SampleKey { step: sample.step, node: sample.node }, sample);
        }
        self.0.retain(|key, _| key.step.abs_diff(now) <= STEPS);
        while self.0.len() > SAMPLES_MAX {
            self.0.pop_first();
        }
    }

    fn points(&self, first: u64, last: u64) -> Vec<TrendPoint> {
        let samples: Vec<_> =
            self.0.range(SampleKey { step: first, node: 0 }..).map(|(_, s)| s).take_while(|s| s.step <= last).collect();
        samples.chunk_by(|a, b| a.step == b.step).map(TrendPoint::new).collect()
    }
}

impl TrendPoint {
    /// Combines the samples of one step.
    fn new(samples: &[&Sample]) -> Self {
        let lead = samples.iter().filter(|s| s.led.is_some() || s.is_standby).max_by_key(|s| s.led);
        // Without the sample of the primary, the load is unknown, and not zero [I16].
        // Two primaries in one step have different clocks, so their samples are of different moments.
        let counted = || samples.iter().filter(|s| s.led.is_none() || s.led == lead.and_then(|lead| lead.led));
        let sum = |load: fn(&Sample) -> Load| lead.and(counted().map(|s| load(s)).reduce(Load::plus));
        Self {
            time_us: samples.first().map_or(0, |s| s.step * STEP_US),
            nodes: samples.iter().map(|s| s.node).collect(),
            primary: lead.and_then(|s| s.led.and(Some(s.node))),
            epoch: lead.and_then(|s| s.led),
            writes: sum(|s| s.writes),
            reads: sum(|s| s.reads),
            replica_lag_ms: lead.iter().flat_map(|s| &s.lags).copied().collect(),
            archive_lag_ms: lead.and_then(|s| s.archive_lag_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(step: u64, node: u64, led: Option<u64>, per_second: f64) -> Sample {
        Sample { step, node, led, reads: Load { per_second, ..Load::default() }, ..Sample::default() }
    }

    #[test]
    fn a_step_without_the_primary_is_unknown_and_the_newest_primary_counts() {
        let mut samples = Samples::default();
        samples.add([sample(1, 1, Some(1), 5.0), sample(1, 2, None, 2.0), sample(2, 2, None, 0.0)], 3);
        samples.add([sample(3, 2, Some(2), 1.0), sample(3, 3, Some(1), 4.0), sample(1, 2, None, 2.0)], 3);
        let points: Vec<_> = samples.points(0, 3).iter().map(|p| (p.primary, p.reads.map(|r| r.per_second))).collect();
        assert_eq!(points, [(Some(1), Some(7.0)), (None, None), (Some(2), Some(1.0))]);
    }

    #[test]
    fn only_an_hour_is_kept_whatever_other_nodes_send() {
        let mut samples = Samples::default();
        samples.add([0, 1000, 2000, u64::MAX].map(|step| sample(step, 1, None, 0.0)), 1500);
        assert_eq!(samples.0.len(), 2);
        samples.add((0..20_000).map(|node| sample(1500, node, None, 0.0)), 1500);
        assert_eq!(samples.0.len(), SAMPLES_MAX);
    }

    #[test]
    fn a_load_describes_only_the_requests_of_its_step() {
        let mut before = SyncLatency { max_us: 1 << 21, ..SyncLatency::default() };
        before.buckets[20] = 1000;
        let mut now = before;
        now.buckets[9] = 45;
        now.buckets[12] = 5;
        let load = |now| Load::new(&before, now, Duration::from_secs(5));
        assert_eq!(load(&now), Load { per_second: 10.0, p50_us: Some(1024), p99_us: Some(8192) });
        assert_eq!(load(&before), Load::default());
    }
}
