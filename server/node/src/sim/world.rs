//! The machines of two regions, and the process that runs a node on each of them.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::fs::sim::{FaultKind, SimFs};
use mainstay_engine::rng::SeededRng;
use mainstay_engine::{CommitTs, Env};
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_tasks::sim::{self, Process};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::bucket::Bucket;
use super::clients::Load;
use super::exits::OnlyCopy;
use super::ledger::Ledger;
use super::network::Network;
use super::{ms, secs};
use crate::admin::{Endpoints, Node};
use crate::archive::Archive;
use crate::config::{Config, ConfigLayers, ValueOrigin};
use crate::directory;
use crate::host::Host;
use crate::node::{LaunchOptions, NodeExit, RestartReason, RunningNode, heal};

/// The numbers of the machines, which are also those of their nodes.
pub(super) const EAST: [u64; 3] = [1, 2, 3];
pub(super) const WEST: [u64; 3] = [4, 5, 6];
pub(super) const DIR: &str = "/data";
/// How long anything may take once nothing hinders it. A failed prune is repeated after ten minutes.
pub(super) const TIMEOUT: Duration = secs(900);
/// The time that the shipped services allow for a stop.
const STOP_TIMEOUT: Duration = secs(60);
/// Midnight, so that the time of day in a message is the time of the story.
pub(super) const WALL: CommitTs = CommitTs(20_833 * 86_400_000_000);

pub(super) struct World {
    machines: Mutex<BTreeMap<u64, Machine>>,
    pub(super) buckets: Mutex<BTreeMap<String, Arc<Bucket>>>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) load: watch::Sender<Option<Load>>,
    /// The percentage of the load's writes that have the level `local`.
    pub(super) local_acks: Mutex<u64>,
    pub(super) steps: Mutex<Vec<String>>,
    /// Runs what belongs to no node, such as the network.
    pub(super) outside: Arc<Process>,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("World")
    }
}

pub(super) struct Machine {
    /// The configuration file.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) fs: Arc<SimFs>,
    /// The default of `storage.retained_log_bytes`. The real one is too large for a story that exceeds it.
    pub(super) default_log_limit: u64,
    /// The longest time that the disk needs for one piece of work.
    pub(super) disk_latency: Duration,
    /// Whether the machine reaches only the machines that are cut off with it, and no bucket.
    pub(super) is_cut_off: bool,
    /// Whether the power has failed since the last start.
    pub(super) is_off: bool,
    /// The newest process, which may have ended.
    pub(super) process: Arc<Process>,
    /// How the newest process has ended by itself. An error stands for the exit code 1.
    pub(super) exit: Option<Result<(), String>>,
    live: Option<LiveNode>,
    /// The node while its port for peers is open.
    pub(super) for_peers: Option<LiveNode>,
    stop: CancellationToken,
    /// When the newest process got its signal.
    pub(super) signaled_at: Option<Duration>,
    /// What the repository must have if the newest process has exited with 0.
    pub(super) must_be_archived: Option<OnlyCopy>,
}

/// A node whose ports are open.
#[derive(Clone)]
pub(super) struct LiveNode {
    pub(super) node: Node,
    pub(super) driver: Arc<Driver>,
}

pub(super) fn now_us() -> u64 {
    WALL.0 + sim::now().as_micros() as u64
}

pub(super) fn peer_addr(n: u64) -> SocketAddr {
    ([10, 0, 0, n as u8], 7401).into()
}

pub(super) fn new_disk() -> Arc<SimFs> {
    let fs = SimFs::with_clock(sim::below(u64::MAX), sim::clock(WALL));
    fs.set_direct(false);
    fs
}

pub(super) fn env(fs: &Arc<SimFs>) -> Env {
    let disk = Arc::clone(fs);
    let fatal = Arc::new(move |why: &str| assert!(disk.power_is_off(), "the node aborts: {why}"));
    Env { fs: Arc::clone(fs) as _, clock: sim::clock(WALL), rng: Arc::new(SeededRng::new(sim::below(u64::MAX))), fatal }
}

impl Machine {
    fn new() -> Self {
        let process = Process::new("", || ());
        process.kill();
        Self {
            settings: Default::default(),
            fs: new_disk(),
            default_log_limit: 1 << 30,
            disk_latency: ms(2),
            is_cut_off: false,
            is_off: false,
            process,
            exit: None,
            live: None,
            for_peers: None,
            stop: Default::default(),
            signaled_at: None,
            must_be_archived: None,
        }
    }
}

impl World {
    pub(super) fn new() -> Arc<Self> {
        let world = Arc::new(Self {
            machines: Default::default(),
            buckets: Default::default(),
            ledger: Default::default(),
            load: Default::default(),
            local_acks: Default::default(),
            steps: Default::default(),
            outside: Process::new("outside", || ()),
        });
        world.outside.spawn(Arc::clone(&world).run_clients());
        world
    }

    /// Ends all processes. Returns a hash of each disk.
    pub(super) fn end(&self) -> Vec<u64> {
        let all = self.numbers();
        all.iter().for_each(|n| self.end_process(*n));
        all.iter().map(|n| self.machine(*n).fs.hash()).collect()
    }

    /// Adds a line to the story that a failure prints.
    pub(super) fn tell(&self, step: impl Display) {
        tracing::info!("== {step}");
        let minutes = sim::now().as_secs() / 60;
        let seconds = sim::now().as_secs_f64() % 60.0;
        self.steps.lock().push(format!("{:02}:{:02}:{seconds:04.1} {step}", minutes / 60, minutes % 60));
    }

    pub(super) fn machine(&self, n: u64) -> MappedMutexGuard<'_, Machine> {
        MutexGuard::map(self.machines.lock(), |all| all.entry(n).or_insert_with(Machine::new))
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.machines.lock().keys().copied().collect()
    }

    pub(super) fn process(&self, n: u64) -> Arc<Process> {
        Arc::clone(&self.machine(n).process)
    }

    /// Changes settings for the next start, each as `key=value`. An empty value removes one.
    pub(super) fn set(&self, nodes: &[u64], settings: &[&str]) {
        for n in nodes {
            let pairs = settings.iter().map(|setting| setting.split_once('=').unwrap());
            let own = &mut self.machine(*n).settings;
            own.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
            own.retain(|_, value| !value.is_empty());
        }
    }

    pub(super) fn config(&self, n: u64) -> Config {
        let mut layers = ConfigLayers::defaults();
        for (key, value) in &self.machine(n).settings {
            layers.set(key, value.clone(), ValueOrigin::Flag(key.clone())).unwrap();
        }
        layers.set("node.id", n.to_string(), ValueOrigin::Default).unwrap();
        let config = Config::without_data(&layers).unwrap();
        let has_log_limit = config.engine_options().has_log_limit;
        Config {
            data: DIR.into(),
            retained_log_bytes: if has_log_limit {
                config.retained_log_bytes
            } else {
                self.machine(n).default_log_limit
            },
            // A few hundred writes fill a segment and a table.
            segment_bytes: 32 << 10,
            memtable_bytes: 16 << 10,
            // A test restore would start a real process.
            test_restore_interval_s: 0,
            ..config
        }
    }

    /// Returns a running node, for inspection only. [`World::ask`] lets it act.
    pub(super) fn live(&self, n: u64) -> Option<LiveNode> {
        self.machine(n).live.clone()
    }

    /// Starts a request in the process of a node. It has no result if that has ended or ends.
    pub(super) fn ask<T: Send + 'static, F: Future<Output = T> + Send + 'static, R: FnOnce(LiveNode) -> F>(
        &self,
        n: u64,
        request: R,
    ) -> impl Future<Output = Option<T>> + use<T, F, R> {
        let task = self.live(n).map(|live| self.process(n).spawn(request(live)));
        async { task?.await.ok() }
    }

    /// Of the nodes that take themselves for the primary, that with the newest epoch.
    pub(super) fn primary(&self, nodes: &[u64]) -> Option<u64> {
        let roles = nodes.iter().filter_map(|n| Some((*n, self.live(*n)?.driver.role().borrow().clone())));
        roles.filter(|(_, r)| r.role == RoleName::Primary).max_by_key(|(_, r)| r.epoch).map(|(n, _)| n)
    }

    /// Starts the processes that do not run.
    pub(super) fn start(self: &Arc<Self>, nodes: &[u64]) {
        self.tell(format!("start {nodes:?}"));
        nodes.iter().filter(|n| self.process(**n).is_killed()).for_each(|n| self.start_process(*n, None));
    }

    fn start_process(self: &Arc<Self>, n: u64, restart: Option<RestartReason>) {
        let world = Arc::clone(self);
        let process = Process::new(format!("node {n}"), || ());
        let stop = CancellationToken::new();
        let mut machine = self.machine(n);
        process.set_disk_latency(machine.disk_latency);
        machine.process = Arc::clone(&process);
        machine.stop = stop.clone();
        machine.exit = None;
        machine.signaled_at = None;
        machine.must_be_archived = None;
        process.spawn(async move {
            // By then, the tasks of the last process are dropped.
            sleep(ms(1) + sim::time_up_to(ms(50))).await;
            let exit = world.run_node(n, restart, &stop).await.map_err(|e| format!("{e:#}"));
            world.end_process(n);
            match exit {
                Ok(NodeExit::Restart(why)) if !stop.is_cancelled() => world.start_process(n, Some(why)),
                exit => {
                    world.machine(n).exit =
                        Some(exit.map(drop).inspect_err(|why| world.tell(format!("node {n} fails: {why}"))))
                }
            }
        });
    }

    /// Does what the shell does.
    async fn run_node(
        self: &Arc<Self>,
        n: u64,
        restart: Option<RestartReason>,
        stop: &CancellationToken,
    ) -> anyhow::Result<NodeExit> {
        let mut config = self.config(n);
        let env = self.boot(n);
        let network = Arc::new(Network { world: Arc::clone(self), from: n, env: env.clone() });
        let host = Host {
            env,
            peers: Arc::clone(&network) as _,
            buckets: Arc::clone(&network) as _,
            events: Default::default(),
        };
        heal::rejoin(&mut config, &host.env)?;
        directory::has_node(&host.env, &config.data)?;
        let _lock = directory::lock(&host.env, &config.data)?;
        let launch = LaunchOptions {
            transport: network,
            runtime: tokio::runtime::Handle::current(),
            client_addr: SocketAddr::new(peer_addr(n).ip(), 7400),
            peer_addr: peer_addr(n),
            endpoints: Endpoints::default(),
            directory: n,
            restart,
        };
        let Some(mut running) = RunningNode::start(&config, &host, Archive::new(&config, &host)?, launch).await? else {
            return Ok(NodeExit::Restart(RestartReason::NewData));
        };
        let live = LiveNode { node: running.node.clone(), driver: Arc::clone(&running.driver) };
        self.machine(n).live = Some(live.clone());
        self.machine(n).for_peers = Some(live.clone());
        mainstay_tasks::spawn(Arc::clone(self).note_commits(Arc::clone(&live.driver)));
        mainstay_tasks::spawn(Arc::clone(self).note_confirmations(live.clone()));
        let world = Arc::clone(self);
        let end = running.end.clone();
        let ports = mainstay_tasks::spawn(async move {
            end.cancelled().await;
            world.machine(n).live = None;
            live.node.archive.stop.announced.cancelled().await;
            let only_copy = world.only_copy(n, &live);
            world.machine(n).must_be_archived = only_copy;
            world.machine(n).for_peers = None;
        });
        let ended = running.run(stop, vec![ports], |_| ()).await;
        running.close(ended).await
    }

    /// Turns the disk on. After a power failure, any part of what was not synced is lost.
    fn boot(&self, n: u64) -> Env {
        let Machine { fs, is_off, .. } = &mut *self.machine(n);
        if std::mem::take(is_off) {
            fs.crash()
        } else {
            fs.kill()
        }
        fs.clear_faults();
        env(fs)
    }

    fn end_process(&self, n: u64) {
        let mut machine = self.machine(n);
        machine.process.kill();
        machine.fs.fail_at_io(machine.fs.io_count() + 1, FaultKind::CrashBefore);
        machine.live = None;
        machine.for_peers = None;
    }

    /// Stops nodes in order, one after the other, and checks each exit code 0. Returns whether all have exited with 0.
    pub(super) async fn stop(self: &Arc<Self>, nodes: &[u64]) -> bool {
        self.tell(format!("stop {nodes:?}"));
        let mut checks = Vec::new();
        for n in nodes {
            self.machine(*n).signaled_at = Some(sim::now());
            self.machine(*n).stop.cancel();
            let ended = self.within(STOP_TIMEOUT, || self.process(*n).is_killed().then_some(())).await;
            assert!(ended.is_some(), "progress: node {n} does not stop");
            checks.push(self.check_exit(*n));
        }
        futures::future::join_all(checks).await;
        nodes.iter().all(|n| self.machine(*n).exit == Some(Ok(())))
    }

    /// Ends processes at once. Their ports refuse connections, and the disks keep all that was written.
    pub(super) fn kill(&self, nodes: &[u64]) {
        self.tell(format!("kill {nodes:?}"));
        nodes.iter().for_each(|n| self.end_process(*n));
    }

    /// Turns machines off, so that nothing answers.
    pub(super) fn cut_power(&self, nodes: &[u64]) {
        self.tell(format!("{nodes:?} lose their power"));
        for n in nodes {
            self.end_process(*n);
            self.machine(*n).is_off = true;
        }
    }

    /// Ends the processes, and gives the machines empty disks.
    pub(super) fn lose_disks(&self, nodes: &[u64]) {
        self.ledger.lock().lost_disk_us = Some(now_us());
        self.tell(format!("{nodes:?} lose their disks"));
        nodes.iter().for_each(|n| self.replace_disk(*n, new_disk()));
    }

    pub(super) fn replace_disk(&self, n: u64, fs: Arc<SimFs>) {
        self.end_process(n);
        let mut machine = self.machine(n);
        machine.fs = fs;
        machine.is_off = false;
    }

    /// Lets processes hang for a time, as in the migration of a virtual machine.
    pub(super) async fn pause(&self, nodes: &[u64], time: Duration) {
        self.tell(format!("{nodes:?} hang for {time:?}"));
        nodes.iter().for_each(|n| self.process(*n).pause());
        sleep(time).await;
        nodes.iter().for_each(|n| self.process(*n).resume());
    }

    /// Cuts machines off from the others and from the buckets, or connects them again.
    pub(super) fn set_cut_off(&self, nodes: &[u64], is_cut_off: bool) {
        self.tell(format!("{nodes:?} {} their network", if is_cut_off { "lose" } else { "get back" }));
        nodes.iter().for_each(|n| self.machine(*n).is_cut_off = is_cut_off);
    }

    /// Waits until `find` has a result, but only for `time`.
    pub(super) async fn within<T>(&self, time: Duration, mut find: impl FnMut() -> Option<T>) -> Option<T> {
        let end = sim::now() + time;
        loop {
            match find() {
                None if sim::now() < end => sleep(ms(20)).await,
                found => return found,
            }
        }
    }

    /// Waits for something that must happen.
    pub(super) async fn until<T>(&self, what: &str, find: impl FnMut() -> Option<T>) -> T {
        self.within(TIMEOUT, find).await.unwrap_or_else(|| panic!("progress: waits in vain for {what}"))
    }
}
