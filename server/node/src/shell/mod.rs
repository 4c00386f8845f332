//! The process around a node: its signals, ports and threads, systemd, and the restart with new data.
//!
//! Requests of clients and messages of other nodes are handled by separate runtimes, so that neither can starve the other.

mod allocator;
mod hook;
mod http;
mod ports;
mod progress;
mod servers;
mod systemd;

use std::io::Write as _;
use std::sync::Arc;

use anyhow::Context;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use mainstay_backup::timers;
use mainstay_engine::Env;
use mainstay_replication::driver::Driver;
use mainstay_status::problems::Problem;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::admin::{Endpoints, Node};
use crate::archive::{Archive, Standby};
use crate::config::Config;
use crate::directory;
use crate::host::{Host, RealRepositoryOpener};
use crate::net::{AdminToken, Tls};
use crate::node::{LaunchOptions, LifecycleStage, NodeExit, RestartReason, RunningNode, heal};
use crate::peers::{GrpcPeers, GrpcTransport};
use crate::protocols::links::follow_links;
use ports::{HttpPort, PortsAndLock, ReadyLinePorts, bind_and_lock};
pub use ports::{PORTS, PortEntry};
use servers::ServerContext;

/// The variable that tells a process that it has replaced the one before on purpose.
const RESTARTED: &str = "MAINSTAY_RESTARTED";
/// The value of `RESTARTED` for [`RestartReason::Promoted`].
const PROMOTED: &str = "promoted";

/// Runs a node until SIGTERM or SIGINT.
///
/// An async function is compiled in the crate that awaits it. The box keeps the node here, so that it is built beside the commands.
///
/// # Errors
/// The reason why the node cannot start or cannot continue, as a sentence for the operator.
pub fn run(config: Config) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(run_until_signal(config))
}

async fn run_until_signal(config: Config) -> anyhow::Result<()> {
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
    let shell = Shell::new(config, stop)?;
    let exit = match shell.run_node().await {
        Ok(exit) => exit,
        Err(error) => shell.heal(error).await?,
    };
    match exit {
        // The new process would know nothing of a signal.
        NodeExit::Restart(why) if !shell.stop.is_cancelled() => {
            tracing::info!("the data was replaced or promoted; restarting with it");
            Err(restart(why))
        }
        NodeExit::Restart(_) | NodeExit::Stopped => Ok(()),
    }
}

/// Replaces this process with a new one that has the same arguments, so that no thread and no open file of the old data
/// remains. Returns only if that fails.
fn restart(why: RestartReason) -> anyhow::Error {
    use std::os::unix::process::CommandExt;
    let mut command = std::process::Command::new(crate::system::own_binary());
    let why = if why == RestartReason::Promoted { PROMOTED } else { "1" };
    let error = command.args(std::env::args_os().skip(1)).env(RESTARTED, why).exec();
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

/// What the process has before it looks at the data.
struct Shell {
    config: Config,
    host: Host,
    tls: Option<Arc<Tls>>,
    admin_token: Option<AdminToken>,
    /// Canceled by a signal.
    stop: CancellationToken,
}

impl Shell {
    fn new(mut config: Config, stop: CancellationToken) -> anyhow::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "this is the host")]
        let env = Env::real();
        heal::rejoin(&mut config, &env)?;
        let tls = config.tls.as_ref().map(Tls::load).transpose()?;
        let admin_token = config.admin_token_file.as_deref().map(AdminToken::read).transpose()?;
        let peers = Arc::new(GrpcPeers::new(tls.clone(), admin_token.clone()));
        let host = Host { env, peers, buckets: Arc::new(RealRepositoryOpener), events: Default::default() };
        crate::limits::report_to(&host.events);
        Ok(Self { config, host, tls, admin_token, stop })
    }

    /// Seeds a new standby, takes the ports and the data directory, and runs the node. [`RunningNode::start`] has the further steps.
    async fn run_node(&self) -> anyhow::Result<NodeExit> {
        let Self { config, host, tls, admin_token, stop } = self;
        let archive = Archive::new(config, host)?;
        // A new standby first restores a base backup, which can take long. Meanwhile, only health checks get an answer.
        let http = if Standby::needs_seed(config, &host.env)? { HttpPort::bind(config).await? } else { None };
        let step = watch::Sender::new("starting".to_owned());
        let opening = archive.open_standby(config, &step);
        let opened = progress::before_ports(opening, step.subscribe(), http.as_ref(), tls.clone(), stop).await;
        if opened.transpose()?.is_none() {
            return Ok(NodeExit::Stopped);
        }
        let PortsAndLock { listeners, lock: _lock } = bind_and_lock(config, &host.env, http).await?;
        let peers_runtime = PeersRuntime::start().context("cannot start threads")?;
        let launch = LaunchOptions {
            transport: Arc::new(GrpcTransport::new(tls.clone())),
            runtime: peers_runtime.handle.clone(),
            client_addr: listeners.client_addr,
            peer_addr: listeners.peer_addr,
            endpoints: Endpoints {
                addresses: listeners.addresses(config),
                lacks_address: listeners.announced(config).lacks_host(),
                tls: tls.clone(),
                admin_token: admin_token.clone(),
            },
            directory: directory::fingerprint(&config.data),
            restart: std::env::var_os(RESTARTED)
                .map(|why| if why == PROMOTED { RestartReason::Promoted } else { RestartReason::NewData }),
        };
        let Some(mut running) = RunningNode::start(config, host, archive, launch).await? else {
            return Ok(NodeExit::Restart(RestartReason::NewData));
        };
        let ports = listeners.describe();
        let driver = Arc::clone(&running.driver);
        let servers = ServerContext::new(config, running.node.clone(), Arc::clone(&driver), running.end.clone());
        let mut tasks = servers.serve(listeners, &peers_runtime.handle)?;
        tasks.extend(self.start_tasks(&running));
        let announce = |stage| match stage {
            LifecycleStage::Ready => {
                print_ready_line(&driver, &ports);
                systemd::ready();
            }
            LifecycleStage::Stopping => systemd::stopping(),
        };
        let ended = running.run(stop, tasks, announce).await;
        drop(peers_runtime);
        running.close(ended).await
    }

    /// Starts the tasks that need more than the host. They end with the node.
    fn start_tasks(&self, RunningNode { node, driver, end, .. }: &RunningNode<'_>) -> Vec<JoinHandle<()>> {
        let own = node.clone();
        let members = Arc::clone(driver);
        let reporting = progress::report(move || activity(&own, &members));
        let tls = self.tls.clone();
        let events = self.host.events.clone();
        let reloading = async move {
            if let Some(tls) = tls {
                tls.follow_files(&events).await;
            }
        };
        let hook = hook::call_for_events(
            &self.config,
            self.host.clone(),
            Arc::clone(driver),
            node.archive.clone(),
            end.clone(),
        );
        vec![
            tokio::spawn(hook),
            tokio::spawn(allocator::return_freed_memory(Arc::clone(driver), self.config.memory_limit, end.clone())),
            tokio::spawn(follow_links(Arc::clone(&node.links), end.clone())),
            tokio::spawn(end.clone().run_until_cancelled_owned(reporting).map(drop)),
            tokio::spawn(end.clone().run_until_cancelled_owned(reloading).map(drop)),
        ]
    }

    /// Answers health checks while a node with damaged data waits for its cluster.
    async fn heal(&self, error: anyhow::Error) -> anyhow::Result<NodeExit> {
        let healing = heal::after(error, &self.config, &self.host)?;
        let step = watch::Sender::new("the data is damaged; waiting for a primary to fetch it from".to_owned());
        // The node can repair itself without health checks.
        let http = HttpPort::bind(&self.config).await.unwrap_or_default();
        let healed =
            progress::before_ports(healing, step.subscribe(), http.as_ref(), self.tls.clone(), &self.stop).await;
        Ok(healed.transpose()?.map_or(NodeExit::Stopped, |()| NodeExit::Restart(RestartReason::NewData)))
    }
}

/// Returns what the node is doing, and what keeps it from going on.
fn activity(node: &Node, driver: &Driver) -> Option<String> {
    let activity = node.activity()?;
    let trouble =
        driver.role().borrow().trouble.as_ref().map(Problem::from).filter(|_| node.archive.standby().is_none());
    Some(trouble.map_or_else(|| activity.clone(), |trouble| format!("{activity} ({trouble})")))
}

/// Tells scripts and tests that the node is ready.
fn print_ready_line(driver: &Driver, ReadyLinePorts { before_role, after_role }: &ReadyLinePorts) {
    let id = driver.me().0;
    let role = driver.role().borrow().clone();
    let line = format!("ready node={id}{before_role} role={} epoch={}{after_role}", role.role.as_str(), role.epoch);
    let mut out = std::io::stdout().lock();
    // Ignore errors: standard output may be closed.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
