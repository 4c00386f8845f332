//! Collects what the page shows from all members of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1::admin_client::AdminClient;
use mainstay_proto::v1::{DiagnoseRequest, DiagnoseResponse, Member, TrafficRequest, TrafficResponse};
use mainstay_replication::rule::Part;
use mainstay_status::facts::{ArchiveFacts, ClusterFacts, PrimaryFacts, TestRestore};
use mainstay_status::problems::Problems;
use mainstay_status::recovery::{self, RecoverySummary};
use mainstay_status::tiles::Tiles;
use mainstay_status::{ClusterOverview, primary};
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::backups::{BackupOverview, ListingCache};
use super::viewer::Viewer;
use crate::access::VisibleCallers;
use crate::admin::{Node, WITHOUT_EVENTS};
use crate::metrics::callers::{CallerTotals, used};
use crate::metrics::read::{Histogram, durations, sample};
use crate::net::{AuthenticatedChannel, ChannelPool};
use crate::service::Failure;

const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum age of the cached view, however many browsers ask.
const VIEW_AGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct CachedView {
    collected: Instant,
    view: Arc<ConsoleView>,
}

/// What one member has answered.
pub(super) struct MemberDiagnosis {
    /// Its address for clients.
    pub(super) addr: String,
    pub(super) answer: Result<DiagnoseResponse, String>,
}

/// The traffic of all members with data.
pub(super) struct ClusterTraffic {
    pub(super) merged: TrafficResponse,
    /// The client addresses of the members that do not report theirs.
    pub(super) missing: Vec<String>,
}

/// The cluster as this node sees it.
#[derive(Debug)]
pub(super) struct ClusterMonitor {
    pub(super) node: Node,
    others: ChannelPool,
    view: Mutex<Option<CachedView>>,
    backups: ListingCache,
}

/// What the page shows all the time.
#[derive(Debug, Serialize)]
pub(super) struct ConsoleView {
    /// The node that answers.
    node: u64,
    time_us: u64,
    /// Whether a command needs TLS, and a user, to reach this node.
    uses_tls: bool,
    checks_users: bool,
    repository: Option<String>,
    /// What is lost if the disk of the primary, or the disks of all nodes, fail now. `None` without a primary.
    loss: Option<[String; 2]>,
    /// What the primary knows about its archive. `None` without a primary or without a repository.
    archive: Option<ArchiveView>,
    /// The objective `link.rpo`, if the cluster has links.
    link_objective_ms: Option<u64>,
    /// The repository that this node follows, if it is a standby.
    standby_of: Option<String>,
    /// The recoveries of the cluster, oldest first.
    recoveries: Vec<RecoverySummary>,
    tiles: Tiles,
    /// What `status` says about the RPO and the RTO.
    objective_sentences: Vec<String>,
    /// The cells of the table "If lost".
    loss_table: Vec<[String; 3]>,
    #[serde(flatten)]
    overview: ClusterOverview,
    /// [`Self::shown_to`] adds them, because all viewers share this view.
    #[serde(skip)]
    members: Vec<MemberView>,
}

/// The view as one viewer gets it.
#[derive(Debug, Serialize)]
pub(super) struct ShownView<'a> {
    #[serde(flatten)]
    view: &'a ConsoleView,
    viewer: Viewer,
    members: Vec<MemberView>,
}

/// The state of the archive, for the console. `None` means that a figure is not set or not known.
#[derive(Debug, Serialize)]
struct ArchiveView {
    /// The objectives `recovery.rpo` and `recovery.rto`.
    rpo_ms: Option<u64>,
    rto_ms: Option<u64>,
    /// Commit timestamps of the newest base backup, and of the newest write that can be restored.
    newest_base_us: Option<u64>,
    newest_restorable_us: Option<u64>,
    test_restore: Option<TestView>,
}

/// The last test restore.
#[derive(Debug, Serialize)]
struct TestView {
    ended_us: u64,
    took_ms: u64,
    /// Below 100, only this part of the data was read, and nothing was restored.
    percent: u64,
    error: String,
}

#[derive(Clone, Debug, Default, Serialize)]
struct MemberView {
    id: u64,
    addr: String,
    /// "voter", "witness", "learner", "spare" or "joining".
    part: String,
    /// The role of the member, or `None` if it does not answer.
    role: Option<String>,
    version: String,
    zone: String,
    /// The URL of the node's console, if the node says so.
    console: Option<String>,
    /// Size of the tables and memtables, and of the log. `None` if the node does not answer or has no data.
    data_bytes: Option<u64>,
    log_bytes: Option<u64>,
    trouble: String,
    /// Whether the node is taking a base backup. `None` if it does not answer, or if its release does not report that.
    is_backing_up: Option<bool>,
    /// Records that the node does not have on its disk yet, and the age of the oldest one. `None` if the primary does not know.
    lag_records: Option<u64>,
    lag_ms: Option<u64>,
    disk_free_bytes: Option<f64>,
    disk_size_bytes: Option<f64>,
    /// Successful requests since the node was started.
    writes: Requests,
    reads: Requests,
    /// The load of each caller since the node was started.
    callers: BTreeMap<String, CallerTotals>,
}

/// Requests by duration.
#[derive(Clone, Debug, Default, Serialize)]
struct Requests {
    count: f64,
    /// Upper bounds in seconds, and the number of requests up to that duration.
    buckets: Histogram,
}

impl ClusterMonitor {
    pub(super) fn new(node: Node) -> Self {
        let others = node.channels();
        Self { node, others, view: Mutex::default(), backups: ListingCache::default() }
    }

    /// Asks all members. Returns their answers, this node first.
    pub(super) async fn ask(&self, events_since_us: u64) -> Vec<MemberDiagnosis> {
        let own = self.node.diagnosis(events_since_us).await;
        let status = own.status.clone().unwrap_or_default();
        let (me, others): (Vec<_>, Vec<_>) = status.members.into_iter().partition(|m| m.node_id == status.node_id);
        let addr = me.first().map(|m| &m.client_addr).or_else(|| self.node.configuration.get("listen.client"));
        let mut all = vec![MemberDiagnosis { addr: addr.cloned().unwrap_or_default(), answer: Ok(own) }];
        let asked = others.into_iter().map(|m| async move {
            let answer = self.ask_one(&m.client_addr, events_since_us).await;
            MemberDiagnosis { addr: m.client_addr, answer }
        });
        all.extend(futures::future::join_all(asked).await);
        all
    }

    async fn ask_one(&self, addr: &str, events_since_us: u64) -> Result<DiagnoseResponse, String> {
        let mut admin = self.others.admin(addr).map_err(|e| e.to_string())?;
        match tokio::time::timeout(ASK_TIMEOUT, admin.diagnose(DiagnoseRequest { events_since_us })).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::Unavailable => Err("cannot connect".to_owned()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("no answer within a second".to_owned()),
        }
    }

    /// Asks all members with data for their traffic.
    pub(super) async fn traffic(&self, separator: bytes::Bytes) -> Result<ClusterTraffic, Failure> {
        let service = &self.node.service;
        let request = &TrafficRequest { separator: separator.clone() };
        let cluster = service.cluster();
        let members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
        let asked = members.filter(|m| m.node != service.node_id() && m.part != Part::Witness).map(|m| async move {
            let call = async { self.others.admin(&m.client_addr).ok()?.traffic(request.clone()).await.ok() };
            tokio::time::timeout(ASK_TIMEOUT, call).await.ok().flatten().ok_or_else(|| m.client_addr.clone())
        });
        let mut all = vec![service.report_traffic(separator, self.node.host.now_us()).await?];
        let mut missing = Vec::new();
        for answer in futures::future::join_all(asked).await {
            answer.map_or_else(|addr| missing.push(addr), |traffic| all.push(traffic.into_inner()));
        }
        Ok(ClusterTraffic { merged: mainstay_status::traffic::merge(all), missing })
    }

    pub(super) async fn view(&self) -> Arc<ConsoleView> {
        let mut cached = self.view.lock().await;
        let now = Instant::now();
        if let Some(CachedView { collected, view }) = &*cached
            && now - *collected < VIEW_AGE
        {
            return Arc::clone(view);
        }
        let (diagnoses, consoles) = tokio::join!(self.ask(WITHOUT_EVENTS), self.consoles());
        let mut view = ConsoleView::new(&self.node, diagnoses);
        view.members.iter_mut().for_each(|m| m.console = consoles.get(&m.id).cloned());
        let view = Arc::new(view);
        *cached = Some(CachedView { collected: Instant::now(), view: Arc::clone(&view) });
        view
    }

    /// Returns the URLs of the members' consoles, so that the page can offer them when this node fails.
    async fn consoles(&self) -> BTreeMap<u64, String> {
        let cluster = self.node.service.cluster();
        let members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
        let members: Vec<_> = members.map(|m| (m.node.0, m.addr.clone())).collect();
        let asked = members
            .into_iter()
            .map(|(id, addr)| async move { Some((id, self.node.addresses.of(&addr).await.url("http")?)) });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns what can be restored.
    ///
    /// # Errors
    /// The repository does not answer.
    pub(super) async fn backups(&self) -> Result<Arc<BackupOverview>, Failure> {
        let newest_base_us = self.view().await.archive.as_ref().and_then(|a| a.newest_base_us);
        self.backups.get(&self.node, newest_base_us).await
    }

    /// Lists the repository again at the next request, because it has changed.
    pub(super) fn forget_backups(&self) {
        self.backups.forget();
    }

    /// Returns a client for the calls that only the primary executes.
    ///
    /// # Errors
    /// No primary is known.
    pub(super) fn primary(&self) -> Result<AdminClient<AuthenticatedChannel>, Failure> {
        let primary = self.node.service.role().borrow().primary_client_addr.clone();
        let addr = primary.ok_or_else(|| Failure::not_ready("the cluster has no primary now; try again later"))?;
        self.others.admin(&addr).map_err(|e| Failure::not_ready(e.to_string()))
    }
}

impl ConsoleView {
    pub(super) fn shown_to(&self, viewer: Viewer, visible: &VisibleCallers) -> ShownView<'_> {
        let mut members = self.members.clone();
        members.iter_mut().for_each(|member| member.callers.retain(|name, _| visible.contains(name)));
        ShownView { view: self, viewer, members }
    }

    fn new(node: &Node, diagnoses: Vec<MemberDiagnosis>) -> Self {
        let status = |d: &DiagnoseResponse| d.status.clone().unwrap_or_default();
        let answers: Vec<_> =
            diagnoses.iter().map(|d| (d.addr.clone(), d.answer.as_ref().map(status).map_err(Clone::clone))).collect();
        let own = answers.iter().find_map(|(_, a)| a.as_ref().ok()).cloned().unwrap_or_default();
        let facts = ClusterFacts::new(&answers, node.host.now_us());
        let lead = facts.primary();
        let best = primary(&answers).map_or(&own, |(_, s)| s);
        let find = |m: &Member| diagnoses.iter().find(|d| d.addr == m.client_addr).and_then(|d| d.answer.as_ref().ok());
        let mut members: Vec<_> = best.members.iter().map(|m| MemberView::new(m, find(m), lead)).collect();
        if members.is_empty() {
            // A node that has not joined a cluster yet knows only itself.
            let (addr, diagnosis) =
                diagnoses.first().map(|d| (d.addr.clone(), d.answer.as_ref().ok())).unwrap_or_default();
            let member = Member { node_id: own.node_id, client_addr: addr, ..Member::default() };
            members.push(MemberView::new(&member, diagnosis, lead));
        }
        members.sort_by_key(|m| m.id);
        let overview = ClusterOverview::of(&facts);
        let tiles = Tiles::new(&facts, &overview);
        Self {
            node: own.node_id,
            time_us: facts.now_us,
            uses_tls: node.tls.is_some(),
            checks_users: node.checks_users,
            repository: best.archive.as_ref().map(|a| a.repository.clone()).filter(|r| !r.is_empty()),
            loss: lead.map(|_| [tiles.primary_loss.figure.clone(), tiles.site_loss.figure.clone()]),
            archive: lead.and_then(|p| p.archive.as_ref()).map(ArchiveView::new),
            link_objective_ms: lead.and_then(|p| p.links.as_ref()).map(|links| links.rpo_ms),
            standby_of: own.standby.as_ref().map(|s| s.repository.clone()),
            recoveries: recovery::collect(Vec::new(), diagnoses.iter().filter_map(|d| d.answer.as_ref().ok())),
            tiles,
            objective_sentences: overview.objectives.sentences.clone(),
            loss_table: overview.loss_table.clone(),
            overview,
            members,
        }
    }
}

impl ArchiveView {
    fn new(a: &ArchiveFacts) -> Self {
        let test = |t: &TestRestore| TestView {
            ended_us: t.ended_us,
            took_ms: t.took_ms,
            percent: t.percent,
            error: t.error.clone().unwrap_or_default(),
        };
        Self {
            rpo_ms: a.rpo_ms,
            rto_ms: a.rto_ms,
            newest_base_us: a.base_us(),
            newest_restorable_us: a.window().newest_us,
            test_restore: a.repository.test.as_ref().map(test),
        }
    }
}

impl MemberView {
    fn new(m: &Member, diagnosis: Option<&DiagnoseResponse>, lead: Option<&PrimaryFacts>) -> Self {
        let peer = lead.and_then(|l| l.replicas.iter().find(|r| r.id == m.node_id));
        // The primary does not know the log of a node that has never answered it.
        let peer = peer.filter(|p| p.is_connected || p.durable_lsn > 0);
        let status = diagnosis.and_then(|d| d.status.as_ref());
        let storage = status.and_then(|s| s.storage.as_ref());
        let metrics = diagnosis.map_or("", |d| d.metrics.as_str());
        Self {
            id: m.node_id,
            addr: m.client_addr.clone(),
            part: m.part.clone(),
            role: status.map(|s| s.role.clone()),
            version: status.map(|s| s.version.clone()).unwrap_or_default(),
            zone: m.zone.clone(),
            console: None,
            data_bytes: storage.map(|s| s.table_bytes.saturating_add(s.memtable_bytes)),
            log_bytes: storage.map(|s| s.log_bytes),
            trouble: status.and_then(|s| Problems::of(s).summary()).unwrap_or_default(),
            is_backing_up: sample(metrics, "mainstay_backup_running").map(|running| running > 0.0),
            lag_records: peer.map(|p| p.lag_records),
            lag_ms: peer.and_then(|p| p.lag_ms),
            disk_free_bytes: sample(metrics, "mainstay_disk_free_bytes"),
            disk_size_bytes: sample(metrics, "mainstay_disk_size_bytes"),
            writes: Requests::read(metrics, "write"),
            reads: Requests::read(metrics, "get"),
            callers: used(metrics),
        }
    }
}

impl Requests {
    fn read(metrics: &str, operation: &str) -> Self {
        let mut buckets = durations(metrics, operation);
        // JSON has no number for the bound of the last bucket.
        let count = buckets.pop().map_or(0.0, |(_, all)| all);
        Self { count, buckets }
    }
}
