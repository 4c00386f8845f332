//! Starts a node, connects its parts, and stops it.
//!
//! Requests of clients and messages of other nodes are handled by separate runtimes, so that neither can starve the
//! other.

mod addresses;
mod data_check;
mod heal;
mod lost_writes;
mod new_cluster;
mod observer;
mod signs;
mod stop;
mod takeover;

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use futures::future::LocalBoxFuture;
use mainstay_backup::timers;
use mainstay_engine::Env;
use mainstay_engine::store::{Identity, Store, Workers};
use mainstay_replication::core::Start;
use mainstay_replication::driver::{Driver, ExitReason, RoleName, Settings, give_up_disk};
use mainstay_replication::policy::Policy;
use mainstay_replication::rule::{NodeId, Part};
use mainstay_tasks::spawn_blocking;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admin::{Endpoints, Node};
use crate::archive::{ANSWER_TIMEOUT, Archive, Standby};
use crate::config::Config;
use crate::directory;
use crate::events;
use crate::host::{Host, RealBuckets};
use crate::net::{AdminToken, Tls};
use crate::peers::{GrpcPeers, GrpcTransport};
use crate::protocols::links::follow_links;
use crate::service::Service;
use crate::shell::{allocator, hook, ports, progress, servers, systemd};
use data_check::{DataCheck, Others, check_mode, check_owner, check_part, check_witness};
use new_cluster::NewCluster;
use ports::{HttpPort, Listeners, bind_and_lock};
pub use ports::{PORTS, PortEntry};
use servers::Servers;

/// Maximum time for an orderly stop. After that, the process ends anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time that the only voter waits to become the primary before it reports that it has started. It may be waiting for
/// an operator, and systemd must not kill it then.
const LEAD_TIMEOUT: Duration = ANSWER_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Time between two checks whether the node knows the present mode of its cluster.
const MODE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The value of [`signs::RESTARTED`] after a standby was promoted to replace its cluster.
const PROMOTED: &str = "promoted";

/// How a node has ended.
#[derive(Debug, Default)]
struct Ending {
    /// It was a standby, and was promoted to replace its cluster.
    has_taken_over: AtomicBool,
    /// The result of [`stop::hand_over`].
    handed_over: std::sync::OnceLock<Result<(), u64>>,
}

/// Runs a node until SIGTERM or SIGINT.
///
/// An async function is compiled in the crate that awaits it. The box keeps the node here, so that it is built beside the commands.
///
/// # Errors
/// The reason why the node cannot start or cannot continue, as a sentence for the operator.
#[must_use]
pub fn run(config: Config) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(run_until_signal(config))
}

async fn run_until_signal(mut config: Config) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let signaled = stop.clone();
    tokio::spawn(async move {
        wait_for_signal().await;
        signaled.cancel();
    });
    if timers::are_short() {
        tracing::warn!(
            "{} is set, which is only for tests: backups may be deleted while they are needed",
            timers::VARIABLE
        );
    }
    let env = Env::real();
    heal::rejoin(&mut config, &env)?;
    let tls = config.tls.as_ref().map(Tls::load).transpose()?;
    let token = config.admin_token_file.as_deref().map(AdminToken::read).transpose()?;
    let peers = Arc::new(GrpcPeers::new(tls.clone(), token.clone()));
    let host = Host { env, peers, buckets: Arc::new(RealBuckets), events: Default::default() };
    crate::limits::report_to(&host.events);
    let ending = Ending::default();
    let ended = match run_once(&config, &host, tls, token, stop.clone(), &ending).await {
        Ok(ended) => ended,
        Err(error) => heal::after(error, &config, &host, stop.clone()).await?,
    };
    match ended {
        ExitReason::Stopped => Ok(()),
        // The new process would know nothing of the signal.
        ExitReason::Replaced if stop.is_cancelled() => Ok(()),
        ExitReason::Replaced => {
            tracing::info!("the data was replaced or promoted; restarting with it");
            Err(restart(ending.has_taken_over.load(Ordering::Relaxed)))
        }
    }
}

/// Replaces this process with a new one that has the same arguments, so that no thread and no open file of the old data
/// remains. Returns only if that fails.
fn restart(has_taken_over: bool) -> anyhow::Error {
    use std::os::unix::process::CommandExt;
    let mut command = std::process::Command::new(crate::system::own_binary());
    let why = if has_taken_over { PROMOTED } else { "1" };
    let error = command.args(std::env::args_os().skip(1)).env(signs::RESTARTED, why).exec();
    anyhow::Error::from(error).context("cannot restart with the new data; start the node again")
}

async fn wait_for_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        // Without signal handlers, both signals end the process immediately, which is acceptable.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}

/// The runtime for replication. Unlike a plain `Runtime`, it can be dropped in async code, for example when starting
/// fails.
struct PeersRuntime {
    runtime: Option<tokio::runtime::Runtime>,
    handle: tokio::runtime::Handle,
}

impl PeersRuntime {
    fn start() -> std::io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        // A worker that another thread wakes also wakes a second one, in vain. Only a large machine can use it for TLS.
        let workers = if std::thread::available_parallelism().is_ok_and(|cores| cores.get() >= 8) { 2 } else { 1 };
        let runtime = builder.worker_threads(workers).thread_name("peers").enable_all().build()?;
        runtime.spawn(systemd::watchdog(tokio::runtime::Handle::current()));
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for PeersRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn run_once(
    config: &Config,
    host: &Host,
    tls: Option<Arc<Tls>>,
    admin_token: Option<AdminToken>,
    stop: CancellationToken,
    how: &Ending,
) -> anyhow::Result<ExitReason> {
    let archive = Archive::new(config, host)?;
    let http = if Standby::needs_seed(config, &host.env)? { HttpPort::bind(config).await? } else { None };
    let step = watch::Sender::new("starting".to_owned());
    let opening = archive.open_standby(config, &step);
    let opened = progress::before_ports(opening, step.subscribe(), http.as_ref(), tls.clone(), &stop).await;
    if opened.transpose()?.is_none() {
        return Ok(ExitReason::Stopped);
    }
    let (listeners, _lock) = bind_and_lock(config, &host.env, http).await?;
    host.events.open(&host.env, &config.data, config.node_id);
    let (env, _fetching) = archive.open_remote_tables(config)?;
    let settings = settings(config, replication_start(config, &listeners, &env, archive.standby().is_some()));
    let peers_runtime = PeersRuntime::start().context("cannot start threads")?;
    let transport = Arc::new(GrpcTransport::new(tls.clone()));
    let entered = peers_runtime.handle.enter();
    let own_addr = settings.start.addr.clone();
    let own_port = listeners.peer_addr.port();
    let driver = Driver::new(env.clone(), settings, transport)?;
    drop(entered);
    let identity = Identity::read(&env, &config.data)?;
    let data_check = DataCheck { config, driver: &driver, peers: &*host.peers, own_addr, own_port, identity };
    if data_check.ask_others().await? == Others::Restored {
        return set_data_aside(config, host, &driver).await;
    }
    check_owner(config, &driver)?;
    check_witness(config, &driver, identity.is_some())?;
    check_part(config, &driver);
    let addresses = data_check.addresses(listeners.peer_addr);
    let new_cluster = NewCluster::prepare(config, &driver, &archive, identity.is_some());
    if identity.is_some() && archive.standby().is_none() {
        archive.ownership.hold_back(&driver, std::env::var_os(signs::RESTARTED).is_some_and(|why| why == PROMOTED));
    }
    let service = Service::new(config, Arc::clone(&driver), archive.terms.archived().clone(), host.events.clone());
    archive.ownership.inform(&driver, &service);

    let end = CancellationToken::new();
    let ending = end.clone().drop_guard();
    let mut driving = peers_runtime.handle.spawn(Arc::clone(&driver).run(end.clone()));
    let endpoints = Endpoints { addresses: listeners.addresses(config), tls: tls.clone(), admin_token };
    let node = Node::new(config, host, Arc::clone(&driver), service, archive.clone(), endpoints);
    let ready_line = ReadyLine { config, ports: listeners.describe() };
    let servers = Servers::new(config, node.clone(), Arc::clone(&driver), end.clone());
    let ports = servers.serve(listeners, &peers_runtime.handle)?;
    let tasks = start_tasks(config, &driver, &node, &end);

    let outcome = tokio::select! {
        outcome = run_driver(&driver, &node, ready_line, stop, &mut driving, how) => outcome,
        ended = data_check.repeat(&archive) => ended,
        ended = addresses.warn_if_unreachable(&driver) => ended,
        ended = check_new_cluster(new_cluster) => ended,
        never = progress::report(|| activity(&node, &driver)) => match never {},
        () = until_promoted(archive.standby(), how) => Ok(ExitReason::Replaced),
        () = follow_certificate(tls.as_deref(), host) => Err(anyhow::anyhow!("stopped checking the certificate files")),
    };
    drop(ending);
    until_stopped(driving, tasks.into_iter().chain(ports)).await;
    drop(peers_runtime);
    if outcome.is_err() && driver.store().is_none() && driver.cluster().configuration.is_none() {
        directory::clear(&env, &config.data);
    }
    let outcome = outcome?;
    close(&driver, how).await?;
    Ok(outcome)
}

/// Closes the store after the driver has ended.
async fn close(driver: &Driver, how: &Ending) -> anyhow::Result<()> {
    if let Some(store) = driver.store().cloned() {
        spawn_blocking(move || store.close()).await??;
    }
    if let Some(Err(given_up)) = how.handed_over.get() {
        stop::check_left_behind(driver, *given_up)?;
    }
    Ok(())
}

/// Returns what the node is doing, and what keeps it from going on.
fn activity(node: &Node, driver: &Driver) -> Option<String> {
    let activity = node.activity()?;
    let trouble = driver.role().borrow().trouble.clone().filter(|_| node.archive.standby().is_none());
    Some(trouble.map_or_else(|| activity.clone(), |trouble| format!("{activity} ({trouble})")))
}

async fn until_stopped<T>(driving: JoinHandle<T>, tasks: impl Iterator<Item = JoinHandle<()>>) {
    let stopping = async {
        if !driving.is_finished() {
            // The driver answers the waiting writes before it ends.
            let _ = driving.await;
        }
        futures::future::join_all(tasks).await;
    };
    if tokio::time::timeout(STOP_TIMEOUT, stopping).await.is_err() {
        tracing::warn!("stopping takes too long; ending the process now");
    }
}

/// Starts the work of a node that does not wait for requests. It ends when `end` is canceled.
fn start_tasks(config: &Config, driver: &Arc<Driver>, node: &Node, end: &CancellationToken) -> Vec<JoinHandle<()>> {
    let Node { host, service, archive, .. } = node;
    // The hook gets only the events after its start.
    let hook = tokio::spawn(hook::call_for_events(
        config,
        Host::clone(host),
        Arc::clone(driver),
        archive.clone(),
        end.clone(),
    ));
    vec![
        hook,
        tokio::spawn(signs::report(driver.signs(), host.events.clone(), end.clone())),
        tokio::spawn(observer::observe(node.clone(), end.clone())),
        tokio::spawn(takeover::measure(Arc::clone(driver), host.events.clone(), end.clone())),
        tokio::spawn(allocator::return_freed_memory(Arc::clone(driver), config.memory_limit, end.clone())),
        tokio::spawn(lost_writes::report(node.clone(), Arc::clone(driver), end.clone())),
        tokio::spawn(service.metrics().clone().measure_stages(Arc::clone(driver), end.clone())),
        tokio::spawn(follow_links(Arc::clone(&node.links), end.clone())),
        tokio::spawn(host.events.clone().store(end.clone())),
        tokio::spawn(service.clone().delete_expired_keys(end.clone())),
        tokio::spawn(service.clone().drop_history_on_request(end.clone())),
        tokio::spawn(crate::archive::run(archive.clone(), Arc::clone(driver), service.clone(), end.clone())),
    ]
}

async fn check_new_cluster(node: Option<NewCluster<'_>>) -> anyhow::Result<ExitReason> {
    match node {
        Some(node) => node.check().await,
        None => std::future::pending().await,
    }
}

async fn until_promoted(standby: Option<&Standby>, how: &Ending) {
    match standby {
        Some(standby) => how.has_taken_over.store(standby.promoted().await, Ordering::Relaxed),
        None => std::future::pending().await,
    }
}

async fn follow_certificate(tls: Option<&Tls>, host: &Host) {
    match tls {
        Some(tls) => tls.follow_files(&host.events).await,
        None => std::future::pending().await,
    }
}

fn settings(config: &Config, start: Start) -> Settings {
    Settings {
        start,
        dir: config.data.clone(),
        directory: directory::fingerprint(&config.data),
        moved: config.moved,
        read_leases: config.read_leases,
        options: config.engine_options(),
    }
}

/// Returns this node's identity, and how it finds its cluster.
fn replication_start(config: &Config, listeners: &Listeners, env: &Env, is_standby: bool) -> Start {
    let host = |addr: SocketAddr| match &config.advertise {
        Some(host) => format!("{host}:{}", addr.port()),
        None => addr.to_string(),
    };
    let join = config.join.iter().map(|addr| (NodeId(0), addr.clone()));
    Start {
        node: NodeId(config.node_id),
        addr: config.peers.get(&config.node_id).cloned().unwrap_or_else(|| host(listeners.peer_addr)),
        client_addr: host(listeners.client_addr),
        zone: config.zone.clone().unwrap_or_default(),
        contacts: config.peers.iter().map(|(id, addr)| (NodeId(*id), addr.clone())).chain(join).collect(),
        part: config.part,
        // A standby must never create a cluster.
        join: is_standby || !config.join.is_empty(),
        rejoin: config.rejoin,
        mode: config.mode,
        min_in_sync: config.min_in_sync,
        policy: Policy {
            max_lag: config.max_lag,
            accepts_loss: config.accepts_loss == Some(true),
            ..Policy::default()
        },
        seed: env.rng.next_u64(),
    }
}

/// Keeps the data of this node aside, because its cluster was restored from a backup. The process must restart then.
async fn set_data_aside(config: &Config, host: &Host, driver: &Driver) -> anyhow::Result<ExitReason> {
    let what = if driver.promise().part() == Some(Part::Witness) {
        give_up_disk(&host.env, &config.data)?;
        "the witness forgets its votes".to_owned()
    } else {
        driver.set_data_aside()?;
        format!("the old data moves to a directory replaced-* in {}", config.data.display())
    };
    let text = format!(
        "the cluster was restored from a backup without this node; {what}, and the node joins the restored cluster"
    );
    Ok(report_set_aside(host, text).await)
}

async fn report_set_aside(host: &Host, text: String) -> ExitReason {
    host.events.emit(events::Kind::DataSetAside, text);
    // The process restarts, so store the event now.
    let end = CancellationToken::new();
    end.cancel();
    host.events.clone().store(end).await;
    ExitReason::Replaced
}

/// The line on standard output that tells scripts and tests that the node is ready.
struct ReadyLine<'a> {
    config: &'a Config,
    /// The ports before the role, and those after it.
    ports: (String, String),
}

impl ReadyLine<'_> {
    fn print(&self, driver: &Driver) {
        let role = driver.role().borrow().clone();
        let (id, (before, after)) = (self.config.node_id, &self.ports);
        let line = format!("ready node={id}{before} role={} epoch={}{after}", role.role.as_str(), role.epoch);
        let mut out = std::io::stdout().lock();
        // Ignore errors: standard output may be closed.
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

/// Waits for the end of the driver or for `stop`. Meanwhile, starts the store's workers as soon as there is a store,
/// and prints the ready line.
async fn run_driver(
    driver: &Arc<Driver>,
    node: &Node,
    ready_line: ReadyLine<'_>,
    stop: CancellationToken,
    driving: &mut JoinHandle<mainstay_engine::Result<ExitReason>>,
    how: &Ending,
) -> anyhow::Result<ExitReason> {
    let mut ready = driver.ready();
    let mut workers: Option<Workers> = None;
    let mut role = driver.role();
    let mut printed = false;
    let mut checked = false;
    let mut lead_by = None;
    // A script may use a single node as soon as it is ready. Any other node may never lead.
    let had_members = driver.cluster().configuration.is_some();
    let expects_to_lead = node.archive.standby().is_none() && is_only_voter(ready_line.config, driver);
    loop {
        let view = role.borrow_and_update().clone();
        let needs_operator = lead_by.is_some_and(|by| Instant::now() >= by || view.trouble.is_some() && had_members);
        if !printed && (!expects_to_lead || needs_operator || view.role == RoleName::Primary) {
            ready_line.print(driver);
            systemd::ready();
            let version = env!("CARGO_PKG_VERSION");
            signs::report_crash(&node.host.events);
            node.host.events.emit(events::Kind::Started, format!("the node has started (version {version})"));
            printed = true;
        }
        if !checked && driver.cluster().has_live_primary {
            // Only a live primary knows the current mode: it may have changed while this node was stopped.
            check_mode(ready_line.config, driver)?;
            heal::rejoined(ready_line.config, &node.host.env);
            checked = true;
        }
        tokio::select! {
            ended = &mut *driving => return Ok(ended.context("replication ended unexpectedly")??),
            () = stop.cancelled() => {
                node.host.events.emit(events::Kind::Stopping, "the node stops, because it received a signal");
                systemd::stopping();
                let _ = how.handed_over.set(stop::hand_over(driver, &node.host.events).await);
                node.archive.evidence.close_records(driver);
                drop(workers);
                return Ok(ExitReason::Stopped);
            }
            is_ready = ready.wait_for(|r| *r), if workers.is_none() => {
                is_ready.context("replication ended unexpectedly")?;
                if let Some(store) = driver.store() {
                    retain_log(ready_line.config, driver, node, store);
                    workers = Some(store.start_workers()?);
                    lead_by = Some(Instant::now() + LEAD_TIMEOUT);
                }
            }
            () = tokio::time::sleep(MODE_CHECK_INTERVAL), if !printed || !checked => {}
            changed = role.changed(), if !printed || !checked => { changed.context("replication ended unexpectedly")?; }
        }
    }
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
