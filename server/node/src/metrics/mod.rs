//! The metrics of a node in Prometheus' format. [The reference](../../../../docs/reference/metrics.md) explains each.
//!
//! Requests are counted and timed as they happen. Everything else is read from the node's status and from the engine's
//! statistics when somebody asks, so it costs nothing in between.

pub mod callers;
mod links;
mod node;
pub mod read;
mod samples;
mod storage;
mod timer;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mainstay_engine::log::SyncLatency;
use mainstay_engine::store::Store;
use mainstay_replication::driver::Driver;
use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder, prometheus_text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

pub use callers::{CallerCounters, CallerRegistry};
use samples::SampleWriter;
pub use storage::{DiskUsage, StorageFacts};
use timer::DurationHistogram;

use crate::codes::Code;
use crate::events::EventLog;
use crate::limits;

/// Pause between two measurements of the commit stages.
const STAGES_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum time to follow a record through the commit stages.
const STAGES_TIMEOUT: Duration = Duration::from_secs(10);

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A write of one or more keys.
    Write,
    /// A read of one or more keys.
    Get,
    /// A scan, up to its first page.
    Scan,
    /// A watch, up to its start.
    Watch,
    /// A call for a lease, a history or the usage, or a pipeline that is refused.
    Other,
}

impl RequestKind {
    const ALL: [Self; 5] = [Self::Write, Self::Get, Self::Scan, Self::Watch, Self::Other];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Get => "get",
            Self::Scan => "scan",
            Self::Watch => "watch",
            Self::Other => "other",
        }
    }

    /// The code with which a request counts if its client has stopped waiting. The node reports the same for a timeout that it notices first.
    pub(crate) const fn code_if_abandoned(self) -> Code {
        if matches!(self, Self::Write) { Code::Indeterminate } else { Code::NotReady }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RequestLabels(&'static str, &'static str);

impl EncodeLabelSet for RequestLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> Result<(), std::fmt::Error> {
        [("operation", self.0), ("result", self.1)].encode(encoder)
    }
}

/// Counts and times what a node does. Clones share the values.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// The load of each caller.
    pub callers: CallerRegistry,
    /// 1 while this node takes a base backup. The node sets it before it asks for the text.
    pub backup_running: Gauge,
    requests: Family<RequestLabels, Counter>,
    /// One for each [`RequestKind`].
    succeeded: [Successes; RequestKind::ALL.len()],
    /// Time from appending a record until it is durable here, committed, and visible to reads.
    stages: [Stage; 3],
}

/// The successful requests of one kind.
#[derive(Clone, Debug)]
struct Successes {
    count: Counter,
    durations: Arc<DurationHistogram>,
}

/// A stage of the commit, and the times until records have reached it.
#[derive(Clone, Debug)]
struct Stage {
    name: &'static str,
    durations: Arc<DurationHistogram>,
}

impl Default for Metrics {
    fn default() -> Self {
        let requests = Family::<RequestLabels, Counter>::default();
        let succeeded = RequestKind::ALL.map(|r| Successes {
            count: requests.get_or_create_owned(&RequestLabels(r.as_str(), "ok")),
            durations: Arc::default(),
        });
        let stages = ["durable", "committed", "applied"].map(|name| Stage { name, durations: Arc::default() });
        Self { callers: CallerRegistry::default(), backup_running: Gauge::default(), requests, succeeded, stages }
    }
}

impl Metrics {
    /// Records a finished request. `failed` is the code of its failure.
    pub fn finished(&self, request: RequestKind, took: Duration, failed: Option<Code>) {
        if let Some(code) = failed {
            self.requests.get_or_create(&RequestLabels(request.as_str(), code.as_str())).inc();
            return;
        }
        if let Some(Successes { count, durations }) = self.succeeded.get(request as usize) {
            count.inc();
            durations.record(took);
        }
    }

    /// Returns the durations of all successful requests of a kind since the start of the node.
    pub(crate) fn durations(&self, request: RequestKind) -> SyncLatency {
        self.succeeded.get(request as usize).map(|ok| ok.durations.read()).unwrap_or_default()
    }

    /// Measures how long a record takes to each stage of its commit, until `end` is canceled. Follows a few records a
    /// second, so that writes do not pay for it.
    pub async fn measure_stages(self, driver: Arc<Driver>, end: CancellationToken) {
        let measuring = async {
            let _ = driver.ready().wait_for(|r| *r).await;
            // A witness has no store.
            while let Some(store) = driver.store() {
                tokio::time::sleep(STAGES_INTERVAL).await;
                // A record that was cut from the log never reaches the next stage.
                let _ = tokio::time::timeout(STAGES_TIMEOUT, self.measure_next(store)).await;
            }
        };
        tokio::select! {
            () = measuring => {}
            () = end.cancelled() => {}
        }
    }

    async fn measure_next(&self, store: &Store) -> Result<(), mainstay_engine::watermark::Closed> {
        let clock = &store.env().clock;
        let lsn = store.appended().reached(store.appended().get().next()).await?;
        let appended = clock.monotonic();
        for (stage, watermark) in self.stages.iter().zip([store.durable(), store.committed(), store.applied()]) {
            watermark.reached(lsn).await?;
            stage.durations.record(clock.monotonic().saturating_sub(appended));
        }
        Ok(())
    }

    /// Returns all metrics as text. `certificate_expires` is the end of the node's certificate, if it has one.
    #[must_use]
    pub fn text(
        &self,
        status: &mainstay_proto::v1::StatusResponse,
        storage: Option<&StorageFacts>,
        certificate_expires: Option<Timestamp>,
        events: &EventLog,
    ) -> String {
        let mut registry = Registry::with_prefix("mainstay");
        registry.register("requests", "Finished requests by operation and result", self.requests.clone());
        registry.register("backup_running", "1 while this node takes a base backup", self.backup_running.clone());
        let mut samples = SampleWriter(&mut registry);
        samples.durations(
            "request_duration_seconds",
            "Duration of successful requests",
            RequestKind::ALL
                .iter()
                .zip(&self.succeeded)
                .map(|(r, ok)| (vec![("operation", r.as_str().into())], ok.durations.read())),
        );
        samples.durations(
            "commit_stage_duration_seconds",
            "Time from appending a record until it is durable on this node, committed, and visible; measured for a few \
             records a second",
            self.stages.iter().map(|stage| (vec![("stage", stage.name.into())], stage.durations.read())),
        );
        self.callers.add(&mut samples);
        node::add(&mut samples, status);
        samples.gauge(
            "certificate_expiry_timestamp_seconds",
            "Time when the certificate of this node expires, in seconds since 1970",
            certificate_expires.map(|t| t.as_second() as f64),
        );
        samples.counters(
            "events",
            "Events of this node by name, since it was started",
            events.counts().map(|(kind, n)| (vec![("event", kind.as_str().to_owned())], n as f64)),
        );
        samples.counters(
            "limit_reached",
            "Requests that were refused and connections that were closed, by limit",
            limits::counts().map(|(limit, n)| (vec![("limit", limit.to_owned())], n as f64)),
        );
        storage::add_process(&mut samples);
        if let Some(storage) = storage {
            storage.add(&mut samples);
        }
        let mut out = String::new();
        if prometheus_text::encode(&mut out, &registry).is_err() {
            // Writing to a string does not fail, so this is a bug in a metric. The others are still useful.
            let _ = writeln!(out, "\n# a metric could not be encoded");
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mainstay_proto::v1::{ArchiveStatus, ClockDifference, PeerStatus, StandbyStatus, StatusResponse, TestRestore};

    use super::*;

    /// Returns the metrics of a primary for which everything is known.
    fn everything() -> String {
        let link = mainstay_proto::v1::LinkStatus {
            rpo_ms: Some(1),
            rpo_records: Some(1),
            behind_ms: Some(1),
            clock_difference_ms: Some(1),
            comparison: Some(Default::default()),
            ..Default::default()
        };
        let status = StatusResponse {
            role: "primary".into(),
            mode: "sync".into(),
            zones: vec![mainstay_proto::v1::Zone::default()],
            members: vec![mainstay_proto::v1::Member { round_trip_us: Some(1), ..Default::default() }],
            archived_lsn: 1,
            peers: vec![PeerStatus { node_id: 2, ..PeerStatus::default() }],
            bounded_loss: Some(mainstay_proto::v1::BoundedLoss { automatic: true, ..Default::default() }),
            clocks: Some(ClockDifference::default()),
            time: Some(mainstay_proto::v1::ClusterTime::default()),
            commit_ts_us: 5_000_000,
            archive: Some(ArchiveStatus {
                repository: "file:///r".into(),
                base_ts_us: 1_000_000,
                test_restore: Some(TestRestore::default()),
                rpo_ms: 1,
                rto_ms: 1,
                predicted_rto_ms: 1,
                oldest_restorable_us: 1,
                check: Some(mainstay_proto::v1::RepositoryCheck {
                    checked_us: 1,
                    last_loss_us: 1,
                    ..Default::default()
                }),
                copy: Some(mainstay_proto::v1::CopyStatus {
                    test_restore: Some(TestRestore::default()),
                    ..Default::default()
                }),
                ..ArchiveStatus::default()
            }),
            links: Some(mainstay_proto::v1::ListLinksResponse { links: vec![link], ..Default::default() }),
            standby: Some(StandbyStatus { lag_ms: Some(1), ..StandbyStatus::default() }),
            ..StatusResponse::default()
        };
        let mut storage = StorageFacts::default();
        storage.stats.space.free_bytes = Some(1);
        storage.disk_bytes = Some(1);
        storage.scrub_age = Some(Duration::ZERO);
        let metrics = Metrics::default();
        let _caller = metrics.callers.usage("billing".to_owned());
        metrics.text(&status, Some(&storage), Some(Timestamp::UNIX_EPOCH), &EventLog::default())
    }

    #[test]
    fn the_reference_explains_every_metric() {
        let text = everything();
        let exported: BTreeSet<&str> =
            text.lines().filter_map(|l| l.strip_prefix("# TYPE ")?.split(' ').next()).collect();
        assert!(text.contains("mainstay_backup_age_seconds 4.0"), "{text}");
        let page = include_str!("../../../../docs/reference/metrics.md");
        let explained: BTreeSet<&str> =
            page.lines().filter_map(|l| l.strip_prefix("| `")?.split(['`', '{']).next()).collect();
        assert!(exported.len() > 30, "{text}");
        assert_eq!(exported, explained);
    }

    #[test]
    fn durations_and_results_are_counted() {
        let metrics = Metrics::default();
        metrics.finished(RequestKind::Get, Duration::from_micros(100), None);
        metrics.finished(RequestKind::Get, Duration::from_secs(100), None);
        metrics.finished(RequestKind::Write, Duration::ZERO, Some(Code::DiskFull));
        let text = metrics.text(&StatusResponse::default(), None, None, &EventLog::default());
        for line in [
            "mainstay_requests_total{operation=\"get\",result=\"ok\"} 2",
            "mainstay_requests_total{operation=\"write\",result=\"DISK_FULL\"} 1",
            "mainstay_request_duration_seconds_bucket{operation=\"get\",le=\"0.000128\"} 1",
            "mainstay_request_duration_seconds_bucket{operation=\"get\",le=\"+Inf\"} 2",
            "mainstay_request_duration_seconds_count{operation=\"get\"} 2",
        ] {
            assert!(text.lines().any(|l| l == line), "no line {line} in\n{text}");
        }
        assert!(!text.contains("mainstay_tolerated_failures"), "a node without a role must not claim safety");
    }
}
