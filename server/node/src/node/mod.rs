//! Starts a node on a [`Host`], connects its parts, and stops it. It knows nothing of the process, so a simulation can run it.
//!
//! The caller locks the data directory. Then it calls [`RunningNode::start`], [`RunningNode::run`] and [`RunningNode::close`], in this order.
//! `start.rs` has the steps of the start.

mod addresses;
mod data_check;
mod failover_events;
pub(crate) mod heal;
mod lost_writes;
mod new_cluster;
mod observer;
mod start;
mod stop;
mod takeover_time;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use mainstay_backup::restore::remote::FetchTask;
use mainstay_engine::store::{Store, Workers};
use mainstay_replication::driver::{Driver, ExitReason, RoleName, Transport};
use mainstay_replication::rule::Part;
use mainstay_tasks::{spawn, spawn_blocking};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::admin::{Endpoints, Node};
use crate::archive::{self, ANSWER_TIMEOUT, Standby};
use crate::config::Config;
use crate::directory;
use crate::events::Kind;
use crate::host::Host;
use data_check::{DataDirectoryCheck, check_mode};
use new_cluster::ClusterFounder;

/// Times from a signal until the last uploads are given up, and until the archive must have ended. The shipped services allow 60 s.
const UPLOADS_TIMEOUT: Duration = Duration::from_secs(50);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(56);
/// Maximum time that a node which stops just after its start waits for its data, to check that the repository has it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for the other tasks to end. After that, the process ends anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time that the only voter waits to become the primary before it reports that it has started. It may be waiting for
/// an operator, and systemd must not kill it then.
const LEAD_TIMEOUT: Duration = ANSWER_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Time between two checks whether the node knows the present mode of its cluster.
const MODE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a node gets for one start, besides its host.
pub(crate) struct LaunchOptions {
    /// Carries the messages of replication.
    pub(crate) transport: Arc<dyn Transport>,
    /// The runtime for the tasks of replication.
    pub(crate) runtime: Handle,
    /// The addresses that the two main ports are bound to.
    pub(crate) client_addr: SocketAddr,
    pub(crate) peer_addr: SocketAddr,
    pub(crate) endpoints: Endpoints,
    /// A number that a copy of the data directory does not have.
    pub(crate) directory: u64,
    /// Set if the node has asked for this start.
    pub(crate) restart: Option<RestartReason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartReason {
    /// The node has completed a transfer, or must set its data aside. The next start does the rest.
    NewData,
    /// The node was a standby, and was promoted to replace its cluster.
    Promoted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeExit {
    Stopped,
    Restart(RestartReason),
}

impl From<ExitReason> for NodeExit {
    fn from(reason: ExitReason) -> Self {
        match reason {
            ExitReason::Stopped => Self::Stopped,
            ExitReason::RestartToOpenTransfer => Self::Restart(RestartReason::NewData),
        }
    }
}

/// The stages that a node announces to its supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LifecycleStage {
    Ready,
    Stopping,
}

/// A node that can take requests. Dropping it ends its tasks.
pub(crate) struct RunningNode<'a> {
    pub(crate) node: Node,
    pub(crate) driver: Arc<Driver>,
    /// Canceled when all tasks must end.
    pub(crate) end: CancellationToken,
    config: &'a Config,
    is_restarted: bool,
    /// Whether the directory had data of its own at the start. That of a standby comes from the repository.
    has_own_data: bool,
    driving: JoinHandle<mainstay_engine::Result<ExitReason>>,
    data_check: DataDirectoryCheck<'a>,
    new_cluster: Option<ClusterFounder<'a>>,
    /// The result of [`stop::hand_over`].
    handed_over: Result<(), stop::NotHandedOver>,
    /// The result of the last uploads.
    archived: anyhow::Result<()>,
    /// Downloads the remote tables until it is dropped.
    _fetching: Option<FetchTask>,
}

impl Drop for RunningNode<'_> {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

impl RunningNode<'_> {
    /// Runs until `stop` is canceled, or the node cannot go on. Then waits for its own tasks, and for the `tasks` of the caller.
    pub(crate) async fn run(
        &mut self,
        stop: &CancellationToken,
        mut tasks: Vec<JoinHandle<()>>,
        announce: impl Fn(LifecycleStage),
    ) -> anyhow::Result<NodeExit> {
        // The report of an incident blames a crash for the end of the role before it, so no task may report a new role first.
        if !self.is_restarted {
            failover_events::report_crash(&self.node.host.events);
        }
        tasks.extend(self.start_tasks());
        let data_check = self.data_check.clone();
        let new_cluster = self.new_cluster.take();
        let archive = self.node.archive.clone();
        let archiving =
            spawn(archive::run(archive.clone(), Arc::clone(&self.driver), self.node.service.clone(), self.end.clone()));
        let addresses = data_check.addresses();
        let ended = tokio::select! {
            ended = self.run_driver(stop, announce) => ended.map(NodeExit::from),
            ended = data_check.repeat(&archive) => ended.map(NodeExit::Restart),
            ended = addresses.warn_if_unreachable(&data_check.driver) => ended,
            ended = check_new_cluster(new_cluster) => ended.map(|never| match never {}),
            why = until_promoted(archive.standby()) => Ok(NodeExit::Restart(why)),
        };
        self.end.cancel();
        let deadline = archive.stop.deadline.get().filter(|_| archive.settings.repository().is_some());
        let end = Instant::now() + STOP_TIMEOUT;
        let stopping = async {
            if !self.driving.is_finished() {
                // The driver answers the waiting writes before it ends.
                let _ = (&mut self.driving).await;
            }
            archive.stop.driver_ended.cancel();
            if deadline.is_some() {
                archive.stop.announce(&self.driver, &self.node.service, &*self.node.host.peers).await;
            }
            archive.stop.announced.cancel();
            futures::future::join_all(tasks).await;
        };
        if timeout_at(end, stopping).await.is_err() {
            tracing::warn!("stopping takes too long; ending the process now");
        }
        archive.stop.announced.cancel();
        self.archived =
            match timeout_at(deadline.map_or(end, |at| *at + (ARCHIVE_TIMEOUT - UPLOADS_TIMEOUT)), archiving).await {
                Ok(Ok(archived)) => archived,
                _ if deadline.is_none() => Ok(()),
                _ => Err(anyhow::anyhow!(
                    "the archive did not stop in time, so the repository may lack acknowledged writes"
                )),
            };
        if deadline.is_some() && self.has_own_data && self.driver.store().is_none() {
            self.archived = Err(anyhow::anyhow!(
                "this node has stopped before it had opened its data, so it has not checked that the repository has its writes"
            ));
        }
        ended
    }

    /// Closes the store. `ended` is the result of [`Self::run`].
    pub(crate) async fn close(mut self, ended: anyhow::Result<NodeExit>) -> anyhow::Result<NodeExit> {
        let driver = &self.driver;
        if ended.is_err() && driver.store().is_none() && driver.cluster().configuration.is_none() {
            directory::clear(&self.node.host.env, &self.config.data);
        }
        let exit = ended?;
        let left_behind = match self.handed_over {
            Ok(()) => Ok(()),
            Err(failed) => stop::check_left_behind(driver, failed).await,
        };
        if let Some(store) = driver.store().cloned() {
            spawn_blocking(move || store.close()).await??;
        }
        left_behind?;
        std::mem::replace(&mut self.archived, Ok(())).map(|()| exit)
    }

    /// Starts the work that does not wait for requests.
    fn start_tasks(&self) -> [JoinHandle<()>; 11] {
        let Self { node, driver, end, .. } = self;
        let service = &node.service;
        let events = &node.host.events;
        [
            spawn(failover_events::report(driver.failover_causes(), events.clone(), end.clone())),
            spawn(observer::observe(node.clone(), end.clone())),
            spawn(takeover_time::measure(Arc::clone(driver), events.clone(), end.clone())),
            spawn(lost_writes::report(node.clone(), Arc::clone(driver), end.clone())),
            spawn(service.metrics().clone().measure_stages(Arc::clone(driver), end.clone())),
            spawn(events.clone().store(end.clone())),
            spawn(service.clone().delete_expired_keys(end.clone())),
            spawn(service.clone().delete_expired_keys_on_disk(end.clone())),
            spawn(service.clone().end_due_leases(end.clone())),
            spawn(service.clone().sweep_indexes(end.clone())),
            spawn(service.clone().drop_history_on_request(end.clone())),
        ]
    }

    /// Waits for the end of the driver or for `stop`. Meanwhile, starts the store's workers as soon as there is a store,
    /// and says when the node is ready.
    async fn run_driver(
        &mut self,
        stop: &CancellationToken,
        announce: impl Fn(LifecycleStage),
    ) -> anyhow::Result<ExitReason> {
        let config = self.config;
        let driver = &self.driver;
        let node = &self.node;
        let events = &node.host.events;
        let mut ready = driver.ready();
        let mut workers: Option<Workers> = None;
        let mut role = driver.role();
        let mut announced = false;
        let mut checked = false;
        let mut lead_by = None;
        // A script may use a single node as soon as it is ready. Any other node may never lead.
        let had_members = driver.cluster().configuration.is_some();
        let expects_to_lead = node.archive.standby().is_none() && is_only_voter(config, driver);
        loop {
            let view = role.borrow_and_update().clone();
            let needs_operator =
                lead_by.is_some_and(|by| Instant::now() >= by || view.trouble.is_some() && had_members);
            if !announced && (!expects_to_lead || needs_operator || view.role == RoleName::Primary) {
                announce(LifecycleStage::Ready);
                let version = env!("CARGO_PKG_VERSION");
                events.emit(Kind::Started, format!("the node has started (version {version})"));
                announced = true;
            }
            if !checked && driver.cluster().has_live_primary {
                // Only a live primary knows the current mode: it may have changed while this node was stopped.
                check_mode(config, driver)?;
                heal::rejoined(config, &node.host.env);
                checked = true;
            }
            tokio::select! {
                ended = &mut self.driving => return Ok(ended.context("replication ended unexpectedly")??),
                () = stop.cancelled() => {
                    events.emit(Kind::Stopping, "the node stops, because it received a signal");
                    announce(LifecycleStage::Stopping);
                    let _ = node.archive.stop.deadline.set(Instant::now() + UPLOADS_TIMEOUT);
                    if self.has_own_data {
                        let _ = timeout(OPEN_TIMEOUT, ready.wait_for(|is_ready| *is_ready)).await;
                    }
                    self.handed_over = stop::hand_over(driver, events).await;
                    stop::finish_writes(driver, &node.service.acks).await;
                    node.archive.evidence.close_records(driver);
                    drop(workers);
                    return Ok(ExitReason::Stopped);
                }
                is_ready = async { ready.wait_for(|r| *r).await.map(drop) }, if workers.is_none() => {
                    is_ready.context("replication ended unexpectedly")?;
                    if let Some(store) = driver.store() {
                        retain_log(config, driver, node, store);
                        workers = Some(store.start_workers()?);
                        lead_by = Some(Instant::now() + LEAD_TIMEOUT);
                    }
                }
                () = tokio::time::sleep(MODE_CHECK_INTERVAL), if !announced || !checked => {}
                changed = role.changed(), if !announced || !checked => { changed.context("replication ended unexpectedly")?; }
            }
        }
    }
}

async fn check_new_cluster(node: Option<ClusterFounder<'_>>) -> anyhow::Result<Infallible> {
    match node {
        Some(node) => node.check().await,
        None => std::future::pending().await,
    }
}

async fn until_promoted(standby: Option<&Standby>) -> RestartReason {
    let Some(standby) = standby else { return std::future::pending().await };
    if standby.ended().await { RestartReason::Promoted } else { RestartReason::NewData }
}

async fn report_set_aside(host: &Host, text: String) {
    host.events.emit(Kind::DataSetAside, text);
    // The process restarts, so store the event now.
    let end = CancellationToken::new();
    end.cancel();
    host.events.clone().store(end).await;
}

/// Lets all readers of the log retain what they need. This must come before the store's workers, which delete the rest.
fn retain_log(config: &Config, driver: &Driver, node: &Node, store: &Store) {
    if node.archive.standby().is_some() {
        driver.release_history();
    } else {
        node.archive.retention.retain_log(store);
    }
    node.links.retain_log(store);
    if config.etcd_listen.is_some() {
        node.service.retain_window(store, Duration::from_secs(config.history_window_s));
    }
}

/// Whether neither the flags nor the stored members name another node that votes.
fn is_only_voter(config: &Config, driver: &Driver) -> bool {
    let cluster = driver.cluster();
    let mut members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
    config.peers.is_empty()
        && config.join.is_empty()
        && members.all(|m| m.node == driver.me() || matches!(m.part, Part::Learner | Part::Spare))
}
