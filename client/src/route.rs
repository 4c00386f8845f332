//! Finds the primary and keeps the connections to the nodes.
//!
//! While a call waits for a primary, the client asks all nodes at the same time. Each node answers as soon as it knows
//! a primary. The answer with the highest rank wins.
//!
//! If that primary stays out of reach, the client asks the other nodes to forward the question. One that gets an answer becomes
//! the *relay*: it forwards the calls until the primary answers itself.

mod members;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::{FindPrimaryRequest, FindPrimaryResponse};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;

use crate::cluster::{KnownCluster, PrimaryRank, WRONG_CLUSTER, epoch_of, with_epoch};
use crate::error::{Error, ErrorClass, PrimaryHint, Result, is_misconfigured};
use crate::frames::ConnectOptions;
use crate::pipeline::Pipeline;
use crate::retry::random_part;
use crate::task::BackgroundTask;
use crate::tls::Tls;
use crate::token::{AuthToken, CallerInterceptor, Connection};
use members::Members;

/// Time without an answer after which a call checks whether another node has become the primary.
pub(crate) const SILENCE: Duration = Duration::from_millis(100);
/// Maximum size of an HTTP/2 frame from a node, in bytes. Each costs the node a system call. On a slow network, a larger one would
/// take so long that the connection looks dead.
const FRAME_BYTES_MAX: u32 = 64 << 10;
/// Maximum size of data that a stream has received but the application has not read, in bytes.
const STREAM_BYTES_MAX: u32 = 1 << 20;
/// Maximum size of unread data on a connection, in bytes. It exceeds what all streams together may have, so that a scan
/// or a watch that the application does not read cannot hold up other calls.
const CONNECTION_BYTES_MAX: u32 = 1 << 30;
/// Maximum time to wait for the answer of a node. A node that knows no primary answers after half a second.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a primary after which the client looks for a relay. A failover usually takes less.
const RELAY_AFTER: Duration = Duration::from_millis(1500);
/// Time between two attempts to do without the relay.
const DIRECT_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum and maximum pause before the client asks the same node again.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownPrimary {
    /// The highest known rank.
    pub(crate) rank: PrimaryRank,
    /// The address of the primary with this rank, or empty if unknown.
    pub(crate) addr: Arc<str>,
    /// Whether `addr` is that of a relay instead.
    pub(crate) is_relay: bool,
}

/// A primary that has answered, directly or through a relay.
#[derive(Clone, Debug)]
struct FoundPrimary {
    addr: String,
    rank: PrimaryRank,
}

/// How a node has failed while the client looks for a primary. The greater value leaves less hope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Failures {
    /// This many questions in a row had no useful answer.
    InARow(u32),
    /// The client has a wrong port or the wrong kind of connection, so asking again does not help.
    Final,
}

impl Failures {
    const NONE: Self = Self::InARow(0);
}

#[derive(Debug)]
struct KnownNode {
    pipeline: Arc<Pipeline>,
    /// Version of the certificates with which `pipeline` connects.
    certificates: u64,
    /// Whether the node answered the last time it was asked for the primary.
    answers: bool,
    /// The node's rank, if it said in its last answer that it is the primary.
    leads: Option<PrimaryRank>,
    failures: Failures,
    /// The task that asks this node for the primary.
    asking: Option<BackgroundTask>,
    /// Set if the last connection was rejected.
    rejected: Option<Error>,
    /// Whether the node is only one of the [`Members`]: no endpoint, and no primary that an endpoint has named.
    is_learned: bool,
}

impl KnownNode {
    const fn new(pipeline: Arc<Pipeline>, certificates: u64) -> Self {
        Self {
            pipeline,
            certificates,
            answers: false,
            leads: None,
            failures: Failures::NONE,
            asking: None,
            rejected: None,
            is_learned: false,
        }
    }

    /// Whether the node decides when a call fails, and with which error. The address of a member may be useless to this client.
    const fn counts(&self) -> bool {
        !self.is_learned || (self.answers && self.rejected.is_none())
    }

    /// Whether the node had other data than that of this client when it was last asked.
    fn is_foreign(&self) -> bool {
        self.rejected.as_ref().is_some_and(|e| e.code() == WRONG_CLUSTER)
    }
}

/// The known primary and the connections of a client. Shared by all of its calls.
#[derive(Debug)]
pub(crate) struct Router {
    primary: watch::Sender<KnownPrimary>,
    nodes: Mutex<BTreeMap<String, KnownNode>>,
    members: Members,
    tls: Option<Tls>,
    caller: CallerInterceptor,
    /// Every call that waits for a primary holds a clone. The client asks the nodes as long as there are clones.
    waiting: Arc<()>,
    /// The lowest `failures` of all nodes.
    failures: watch::Sender<Failures>,
    /// When calls through a relay last let the client ask all nodes.
    tried_direct: Mutex<Instant>,
    /// The primary, if the last attempt to find a relay has reached it.
    hidden: Mutex<Option<FoundPrimary>>,
    /// The address of the newest primary that a node has named. It stays after a call to it has failed.
    named: Mutex<Option<String>>,
}

impl Router {
    /// Creates channels that connect when they are first used. Must be called in a tokio runtime.
    pub(crate) fn new(endpoints: &[String], tls: Option<Tls>, token: AuthToken) -> Result<Arc<Self>> {
        let primary = watch::Sender::default();
        let nodes = Mutex::default();
        let caller = CallerInterceptor { token, cluster: KnownCluster::default() };
        let route = Self {
            primary,
            nodes,
            members: Members::new(),
            tls,
            caller,
            waiting: Arc::default(),
            failures: watch::Sender::new(Failures::NONE),
            tried_direct: Mutex::new(Instant::now()),
            hidden: Mutex::default(),
            named: Mutex::default(),
        };
        for endpoint in endpoints {
            route.pipeline(endpoint)?;
        }
        Ok(Arc::new(route))
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, KnownNode>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn hidden(&self) -> MutexGuard<'_, Option<FoundPrimary>> {
        self.hidden.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn named(&self) -> MutexGuard<'_, Option<String>> {
        self.named.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn certificates(&self) -> u64 {
        self.tls.as_ref().map_or(0, Tls::version)
    }

    /// Returns the connection to a node. Creates it if there is none, if its runtime has ended, or if the certificates
    /// were renewed.
    pub(crate) fn pipeline(&self, endpoint: &str) -> Result<Arc<Pipeline>> {
        let certificates = self.certificates();
        let mut nodes = self.nodes();
        let node = nodes.get(endpoint).or_else(|| nodes.get(&plain(endpoint)));
        if let Some(node) = node.filter(|n| n.pipeline.is_usable() && n.certificates >= certificates) {
            return Ok(Arc::clone(&node.pipeline));
        }
        let addr = plain(endpoint);
        let pipeline = self.connect(&addr)?;
        if let Some(node) = nodes.get_mut(&addr) {
            node.pipeline = Arc::clone(&pipeline);
            node.certificates = certificates;
        } else {
            nodes.insert(addr, KnownNode::new(Arc::clone(&pipeline), certificates));
        }
        Ok(pipeline)
    }

    pub(crate) const fn cluster(&self) -> &KnownCluster {
        &self.caller.cluster
    }

    /// Accepts the next cluster that answers.
    pub(crate) fn forget_cluster(&self) {
        self.cluster().forget();
        *self.named() = None;
        self.members.addrs().clear();
        self.primary.send_replace(KnownPrimary::default());
    }

    /// Whether a primary is known, and belongs to the newest timeline.
    fn is_current(&self, primary: &KnownPrimary) -> bool {
        !primary.addr.is_empty() && primary.rank >= self.cluster().rank(0)
    }

    /// Returns the primary, if it is known.
    pub(crate) fn known(&self) -> Option<KnownPrimary> {
        let known = self.primary.borrow();
        self.is_current(&known).then(|| known.clone())
    }

    /// Whether a node has answered the last question for the primary.
    pub(crate) fn answers(&self, addr: &str) -> bool {
        self.nodes().get(addr).is_some_and(|node| node.answers)
    }

    /// Waits for a primary whose rank is at least `rank`.
    pub(crate) async fn primary(self: &Arc<Self>, rank: PrimaryRank) -> KnownPrimary {
        let good = |p: &KnownPrimary| p.rank >= rank && self.is_current(p);
        if let Some(known) = self.known().filter(good) {
            return known;
        }
        let _waiting = Arc::clone(&self.waiting);
        let mut news = self.primary.subscribe();
        loop {
            // The tasks that ask may belong to a runtime that ends. So look after them from time to time.
            self.ask_all();
            let found = tokio::time::timeout(ASK_TIMEOUT, news.wait_for(good)).await;
            if let Ok(Ok(primary)) = found {
                return primary.clone();
            }
        }
    }

    /// Waits until no node has given a useful answer to the last `times` questions for the primary.
    pub(crate) async fn unreachable(&self, times: u32) {
        let mut failures = self.failures.subscribe();
        if failures.wait_for(|lowest| *lowest >= Failures::InARow(times)).await.is_err() {
            // Cannot happen: `self` holds the sender.
            std::future::pending().await
        }
    }

    /// Waits for [`SILENCE`], and then for a primary whose rank is above `rank`.
    pub(crate) async fn superseded(self: &Arc<Self>, rank: PrimaryRank) {
        tokio::time::sleep(SILENCE).await;
        self.primary(rank + 1).await;
    }

    /// Stores a primary if its rank is above the known one. `itself` is true if the node itself reported
    /// that it is the primary. Such a report also adds the address if only the epoch is known.
    fn learn(&self, endpoint: &str, rank: PrimaryRank, itself: bool) {
        let addr = plain(endpoint);
        // A witness has no data, so it names the primary of its cluster to any client.
        let is_foreign = self.nodes().get(&addr).is_some_and(KnownNode::is_foreign);
        if is_foreign || self.pipeline(&addr).is_err() {
            return;
        }
        if itself {
            *self.hidden() = None;
            self.nodes().entry(addr.clone()).and_modify(|node| node.leads = Some(rank));
        } else {
            self.trust(&addr);
        }
        if !itself && rank > self.primary.borrow().rank {
            self.reconnect(&addr);
        }
        self.primary.send_if_modified(|known| {
            let newer =
                rank > known.rank || (itself && rank == known.rank && (known.addr.is_empty() || known.is_relay));
            if newer {
                *self.named() = Some(addr.clone());
                *known = KnownPrimary { rank, addr: addr.into(), is_relay: false };
            }
            newer
        });
    }

    /// Makes a node the relay if it reaches the primary, and the client still knows none.
    async fn try_relay(&self, addr: &str, kv: &mut KvClient<Connection>) {
        let mut question = tonic::Request::new(FindPrimaryRequest::default());
        ask_to_forward(&mut question);
        let answer = tokio::time::timeout(ASK_TIMEOUT, kv.find_primary(question)).await;
        let answer = answer.ok().and_then(|answer| answer.ok()).filter(|answer| answer.get_ref().is_primary);
        let found = answer.and_then(|answer| {
            let rank = with_epoch(self.cluster().rank_of(answer.metadata())?, answer.get_ref().epoch);
            self.set_members(addr, rank, &answer.get_ref().member_addrs);
            Some(FoundPrimary { addr: answer.into_inner().primary_addr, rank })
        });
        self.hidden().clone_from(&found);
        let Some(FoundPrimary { rank, .. }) = found else { return };
        self.primary.send_if_modified(|known| {
            let is_needed = rank >= known.rank && known.addr.is_empty();
            if is_needed {
                *known = KnownPrimary { rank, addr: addr.into(), is_relay: true };
            }
            is_needed
        });
    }

    /// Asks all nodes for the primary from time to time, so that calls leave the relay as soon as they can.
    pub(crate) fn try_direct(self: &Arc<Self>) {
        let mut tried = self.tried_direct.lock().unwrap_or_else(PoisonError::into_inner);
        if tried.elapsed() >= DIRECT_INTERVAL {
            *tried = Instant::now();
            drop(tried);
            self.ask_all();
        }
    }

    /// Creates a channel. It connects when it is first used, and again if a call finds the connection broken.
    fn connect(&self, addr: &str) -> Result<Arc<Pipeline>> {
        let bad = |text: String| Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text);
        let has_port =
            addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !has_port {
            return Err(bad(format!("endpoint {addr:?} is not HOST:PORT")));
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut endpoint =
            Endpoint::from_shared(format!("{scheme}://{addr}")).map_err(|e| bad(format!("endpoint {addr:?}: {e}")))?;
        if let Some(tls) = &self.tls {
            endpoint = endpoint.tls_config(tls.config()).map_err(|e| bad(malformed(&e)))?;
        }
        let options = ConnectOptions { addr: addr.to_owned(), tls: self.tls.clone(), caller: self.caller.clone() };
        let channel = endpoint
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(4))
            .keep_alive_while_idle(true)
            // Responses to canceled calls may still arrive. They must not end the other calls of the connection.
            .http2_max_concurrent_reset_streams(4096)
            .http2_max_local_error_reset_streams(None)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(STREAM_BYTES_MAX)
            .initial_connection_window_size(CONNECTION_BYTES_MAX)
            .connect_with_connector_lazy(options.connector());
        Ok(Arc::new(Pipeline::new(options, InterceptedService::new(channel, self.caller.clone()))))
    }

    /// Replaces the connection to a node that did not answer. The old connection may need seconds to recover after the
    /// node has restarted.
    fn reconnect(&self, addr: &str) {
        if let Some(node) = self.nodes().get_mut(addr).filter(|n| !n.answers)
            && let Ok(pipeline) = self.connect(addr)
        {
            node.pipeline = pipeline;
        }
    }

    /// Updates the known primary after a failed call. The next call asks for the primary again, unless this one was
    /// only busy, or has decided the call.
    pub(crate) fn failed(&self, primary: &KnownPrimary, error: &Error) {
        if error.code() == WRONG_CLUSTER {
            // Forget the rank as well. It may be one that the primaries of this client's cluster never reach.
            self.primary.send_if_modified(|known| known.rank == primary.rank && std::mem::take(known).rank > 0);
            return;
        }
        if !error.is_final() && !matches!(error.code(), "OVERLOADED" | "QUOTA_EXCEEDED" | "DISK_FULL") {
            self.forget(primary);
        }
        // The client finds a successor that only a member names by asking, which checks its cluster first.
        if let Some(PrimaryHint { addr, epoch }) = error.hint().filter(|_| !self.is_learned(&primary.addr)) {
            self.learn(addr, with_epoch(primary.rank, epoch), false);
        }
    }

    fn forget(&self, primary: &KnownPrimary) {
        self.primary.send_if_modified(|known| {
            let same = known == primary;
            if same {
                known.addr = Arc::default();
            }
            same
        });
    }

    /// Explains why the client refuses the newest primary that it can find. It cannot tell a cluster that was rolled back from a clone.
    fn lower_epoch(&self) -> Option<String> {
        let seen = self.primary.borrow().rank;
        let hidden = self.hidden().clone();
        let nodes = self.nodes();
        let leading =
            nodes.iter().filter_map(|(addr, node)| node.leads.map(|rank| FoundPrimary { addr: addr.clone(), rank }));
        let FoundPrimary { addr, rank } = leading.chain(hidden).max_by_key(|found| found.rank)?;
        (with_epoch(seen, 0)..seen).contains(&rank).then(|| {
            format!(
                "{addr} is the primary of epoch {}, but this client has seen epoch {}; if that lasts, the data may have been rolled back \
                 to older disks, and the application needs a new client",
                epoch_of(rank), epoch_of(seen)
            )
        })
    }

    /// Returns the error of a call that found no primary.
    pub(crate) fn no_primary(&self) -> Error {
        if let Some(text) = self.lower_epoch() {
            return Error::new(ErrorClass::NotExecuted, "NOT_PRIMARY", text);
        }
        if let Some(FoundPrimary { addr, .. }) = &*self.hidden() {
            let text =
                format!("this client cannot reach the primary at {addr}, and no other node has forwarded the call");
            return Error::new(ErrorClass::NotExecuted, "NOT_PRIMARY", text);
        }
        let named = self.named().clone();
        let known = self.nodes();
        let nodes: BTreeMap<_, _> = known.iter().filter(|(_, node)| node.counts()).collect();
        let all = nodes.len();
        let up = nodes.values().filter(|n| n.answers && n.rejected.is_none()).count();
        if up > 0 {
            // This client cannot tell a primary that has died from one that only it cannot reach.
            let what = match named.and_then(|addr| nodes.get_key_value(&addr)).filter(|(_, node)| !node.answers) {
                Some((addr, KnownNode { rejected: Some(why), .. })) => {
                    format!("cannot use the last known primary at {addr} ({why})")
                }
                Some((addr, _)) => format!("cannot reach the last known primary at {addr}"),
                None => "the cluster has no primary".to_owned(),
            };
            let text = format!("{what}: {up} of {all} nodes answer, and none of them is the primary");
            return Error::new(ErrorClass::NotExecuted, "NOT_PRIMARY", text);
        }
        if let Some(error) = nodes.values().find_map(|n| n.rejected.clone()) {
            return error;
        }
        let addrs: Vec<&str> = nodes.keys().map(|addr| addr.as_str()).collect();
        Error::new(ErrorClass::NotExecuted, "UNREACHABLE", format!("cannot connect to {}", addrs.join(", ")))
    }

    /// Starts asking every node for the primary, until no call waits for it.
    fn ask_all(self: &Arc<Self>) {
        self.connect_members();
        self.nodes().iter_mut().for_each(|(addr, node)| self.start_asking(addr, node));
    }

    fn start_asking(self: &Arc<Self>, addr: &str, node: &mut KnownNode) {
        if node.asking.as_ref().is_none_or(|task| !task.is_running()) {
            node.failures = Failures::NONE;
            if node.counts() {
                self.failures.send_replace(Failures::NONE);
            }
            node.asking = Some(BackgroundTask::spawn(Arc::clone(self).ask(addr.to_owned())));
        }
    }

    async fn ask(self: Arc<Self>, addr: String) {
        if !self.wait_for_turn(&addr).await {
            return;
        }
        let mut news = self.primary.subscribe();
        let mut answered = Instant::now();
        let mut is_first = true;
        let mut relay_at = answered + RELAY_AFTER;
        // Ask at least once, even if another node has already named a primary: it may belong to an older timeline.
        while is_first || self.is_awaited(&addr) {
            is_first = false;
            let Ok(pipeline) = self.pipeline(&addr) else { return };
            let timeline = self.cluster().rank(0);
            // The epoch of an older timeline does not count.
            let after_epoch = epoch_of(news.borrow_and_update().rank.max(timeline));
            let mut kv = KvClient::new(pipeline.channel.clone());
            let question = kv.find_primary(FindPrimaryRequest { after_epoch });
            let answer = tokio::time::timeout(ASK_TIMEOUT, question).await;
            let rejected = match &answer {
                Ok(Ok(answer)) => self.check_cluster(&addr, answer.metadata()).err(),
                Ok(Err(status)) => {
                    let other = self.cluster().check(&addr, status.metadata()).err();
                    other.or_else(|| Error::rejected(&addr, status))
                }
                Err(_) => None,
            };
            if matches!(answer, Ok(Err(_))) && self.cluster().rank(0) > timeline {
                // The node has a newer timeline. Ask again, now that the client knows it.
                continue;
            }
            let is_ours = rejected.is_none();
            let is_final = matches!(&answer, Ok(Err(status)) if is_misconfigured(status));
            let answer = answer.ok().and_then(|answer| answer.ok());
            self.set_answers(&addr, answer.as_ref().map(tonic::Response::get_ref), rejected, is_final);
            if let Some(answer) = answer {
                answered = Instant::now();
                // Another node may just have named a newer timeline, to which this epoch does not belong.
                let timeline = self.cluster().rank_of(answer.metadata()).unwrap_or(timeline);
                let answer = answer.into_inner();
                let rank = with_epoch(timeline, answer.epoch);
                // Any other node is asked again, because it may get the data of our cluster.
                if is_ours {
                    self.take_answer(&addr, rank, &answer);
                }
                if is_ours && answer.is_primary {
                    // A call that still waits needs a newer primary. This node will not know it first, so ask it less
                    // often.
                    let _ = tokio::time::timeout(PAUSE_MAX, news.changed()).await;
                }
                if is_ours && !answer.is_primary && Instant::now() >= relay_at && self.known().is_none() {
                    relay_at = Instant::now() + RELAY_AFTER;
                    // A new primary must not wait for this answer.
                    tokio::select! {
                        () = self.try_relay(&addr, &mut kv) => {}
                        _ = news.wait_for(|known| !known.addr.is_empty()) => {}
                    }
                }
            } else {
                self.reconnect(&addr);
            }
            // The pause grows after five seconds without an answer. It is random, so that clients do not ask at the
            // same time.
            let pause = (answered.elapsed() / 200).clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::time::sleep(pause.mul_f64(0.8 + 0.4 * random_part())).await;
        }
    }

    /// Learns the primary of `rank` from the answer of a node of this client's cluster.
    fn take_answer(self: &Arc<Self>, addr: &str, rank: PrimaryRank, answer: &FindPrimaryResponse) {
        if answer.is_primary {
            self.set_members(addr, rank, &answer.member_addrs);
            self.learn(addr, rank, true);
        } else if !answer.primary_addr.is_empty() {
            match self.is_learned(addr) {
                true => self.add_member(&answer.primary_addr),
                false => self.learn(&answer.primary_addr, rank, false),
            }
        }
    }

    /// Whether a call waits for a primary. If not, the task that asks this node must end.
    fn is_awaited(&self, addr: &str) -> bool {
        let mut nodes = self.nodes();
        let is_awaited = Arc::strong_count(&self.waiting) > 1;
        if let Some(node) = nodes.get_mut(addr).filter(|_| !is_awaited) {
            // Under the lock. Otherwise, a call that starts to wait now may find this task although it ends.
            node.asking = None;
        }
        is_awaited
    }

    /// Notes the result of a question. If the failures of all nodes are final, calls do not wait for their timeout.
    fn set_answers(&self, addr: &str, answer: Option<&FindPrimaryResponse>, rejected: Option<Error>, is_final: bool) {
        let answers = answer.is_some();
        let is_primary = rejected.is_none() && answer.is_some_and(|answer| answer.is_primary);
        let mut nodes = self.nodes();
        if let Some(node) = nodes.get_mut(addr) {
            node.answers = answers;
            node.leads = node.leads.filter(|_| is_primary);
            node.failures = match node.failures {
                _ if answers && rejected.is_none() => Failures::NONE,
                _ if is_final => Failures::Final,
                // Something has changed at this address.
                Failures::Final => Failures::InARow(1),
                Failures::InARow(count) => Failures::InARow(count + 1),
            };
            node.rejected = rejected;
        }
        let lowest = nodes.values().filter(|n| n.counts()).map(|n| n.failures).min();
        self.failures.send_replace(lowest.unwrap_or(Failures::NONE));
    }
}

/// Asks the node to forward a request to the primary.
pub(crate) fn ask_to_forward<T>(request: &mut tonic::Request<T>) {
    request.metadata_mut().insert("mainstay-forward", tonic::metadata::MetadataValue::from_static("1"));
}

/// Returns the address without `http://`, `https://` and a final slash.
pub(crate) fn plain(endpoint: &str) -> String {
    endpoint.trim().trim_start_matches("http://").trim_start_matches("https://").trim_end_matches('/').to_owned()
}

/// Describes malformed certificates.
fn malformed(e: &tonic::transport::Error) -> String {
    let cause = std::error::Error::source(e).map_or_else(String::new, |cause| format!(": {cause}"));
    format!("the certificates for TLS are malformed{cause}")
}
