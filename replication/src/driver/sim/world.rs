//! The machines of a simulated cluster, and the process that runs a driver on each of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_engine::rng::SeededRng;
use mainstay_engine::store::Store;
use mainstay_engine::table::parse_table_name;
use mainstay_engine::{CommitTs, Env, Options, Result};
use mainstay_tasks::sim::{self, Process};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::ledger::Ledger;
use super::ms;
use super::network::{Network, SimTransport};
use super::remote_tables::{Repository, Source};
use crate::core::CoreOptions;
use crate::driver::{Driver, DriverSettings, ExitReason, RoleName, spawn_owned};
use crate::policy::Policy;
use crate::rule::{Mode, NodeId, Part};

pub(super) const DIR: &str = "/data";
/// An offset in the first block of a table, which a node does not read when it starts.
pub(super) const DAMAGED_BYTE: u64 = 10;
/// How long a cluster without faults may need for anything. Failed transfers are repeated after up to 128 s.
const TIMEOUT: Duration = ms(200_000);
const WALL: CommitTs = CommitTs(1_800_000_000_000_000);

/// The simulated cluster that a story runs on. Nodes are numbered from 1.
pub(super) struct World {
    machines: Mutex<BTreeMap<u64, Machine>>,
    pub(super) network: Mutex<Network>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) repository: Mutex<Repository>,
    /// Runs what belongs to no node, such as the network.
    pub(super) outside: Arc<Process>,
}

pub(super) struct Machine {
    pub(super) settings: DriverSettings,
    pub(super) fs: Arc<SimFs>,
    /// The newest process, which may have ended.
    pub(super) process: Arc<Process>,
    driver: Weak<Driver>,
    /// Ends the process in order.
    pub(super) stop: CancellationToken,
    /// Whether the power has failed since the last start.
    pub(super) is_off: bool,
    pub(super) has_lost_disk: bool,
    /// The longest time that the disk needs for one piece of work, while it is healthy.
    pub(super) disk_latency: Duration,
    /// The time that each sync takes on top of that.
    sync_time: Duration,
    /// A fault has damaged tables, and has not ended.
    pub(super) is_damaged: bool,
    /// A crash for the next process.
    crash: Option<(OpClass, u64, FaultKind)>,
    /// A crash after this many accesses of all processes together.
    pub(super) crash_in_total: Option<(OpClass, u64)>,
}

impl World {
    /// Prepares the machines of a new cluster. None is started.
    pub(super) fn new(parts: &[Part], mode: Mode, min_in_sync: u8) -> Arc<Self> {
        let world = Arc::new(Self {
            machines: Default::default(),
            network: Default::default(),
            ledger: Default::default(),
            repository: Default::default(),
            outside: Process::new("outside", || ()),
        });
        for part in parts {
            let start = &mut world.machine(world.add(*part)).settings.core_options;
            start.join = false;
            start.mode = Some(mode);
            start.min_in_sync = min_in_sync;
        }
        world
    }

    /// Prepares a machine that joins the cluster when it is started. Returns its number.
    pub(super) fn add(&self, part: Part) -> u64 {
        let n = self.nodes().end() + 1;
        let start = CoreOptions {
            node: NodeId(n),
            addr: format!("host-{n}"),
            client_addr: String::new(),
            zone: String::new(),
            contacts: Vec::new(),
            part,
            join: true,
            rejoin: false,
            degrade_after: Duration::ZERO,
            mode: None,
            min_in_sync: 1,
            policy: Policy::default(),
            seed: sim::below(u64::MAX),
        };
        // Seconds of writes fill a segment, and exceed the log that is retained for a replica.
        let retained_log_bytes = 4 << (10 + 2 * sim::below(3));
        let options = Options {
            retained_log_bytes,
            has_log_limit: true,
            memtable_bytes: 8 << 10,
            table_bytes: 8 << 10,
            ..Options::tiny()
        };
        let settings = DriverSettings {
            core_options: start,
            dir: DIR.into(),
            directory: n,
            moved: false,
            read_leases: true,
            options,
            with_epoch: |_| None,
            table_source: None,
        };
        let process = Process::new("", || ());
        process.kill();
        self.machines.lock().insert(
            n,
            Machine {
                settings,
                fs: new_disk(),
                process,
                driver: Default::default(),
                stop: Default::default(),
                is_off: false,
                has_lost_disk: false,
                disk_latency: ms(3),
                sync_time: Duration::ZERO,
                is_damaged: false,
                crash: None,
                crash_in_total: None,
            },
        );
        n
    }

    pub(super) fn nodes(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.machines.lock().len() as u64
    }

    pub(super) fn machine(&self, n: u64) -> MappedMutexGuard<'_, Machine> {
        MutexGuard::map(self.machines.lock(), |all| all.get_mut(&n).unwrap())
    }

    pub(super) fn process(&self, n: u64) -> Arc<Process> {
        Arc::clone(&self.machine(n).process)
    }

    pub(super) fn fs(&self, n: u64) -> Arc<SimFs> {
        Arc::clone(&self.machine(n).fs)
    }

    /// The driver of a node whose process runs. Only look at it; [`World::ask`] lets it act.
    pub(super) fn driver(&self, n: u64) -> Option<Arc<Driver>> {
        let machine = self.machine(n);
        machine.driver.upgrade().filter(|_| !machine.process.is_killed() && !machine.fs.power_is_off())
    }

    /// Starts a request in the process of a node. It has no result if that has ended or ends.
    pub(super) fn ask<T: Send + 'static, F: Future<Output = T> + Send + 'static, R: FnOnce(Arc<Driver>) -> F>(
        &self,
        n: u64,
        request: R,
    ) -> impl Future<Output = Option<T>> + use<T, F, R> {
        let task = self.driver(n).map(|driver| self.process(n).spawn(request(driver)));
        async { task?.await.ok() }
    }

    /// Of the nodes that take themselves for the primary, that with the newest epoch.
    pub(super) fn primary(&self) -> Option<u64> {
        let roles = self.nodes().filter_map(|n| Some((n, self.driver(n)?.status.role().clone())));
        roles.filter(|(_, r)| r.role == RoleName::Primary).max_by_key(|(_, r)| r.epoch).map(|(n, _)| n)
    }

    /// Starts the process of a node, unless it runs.
    pub(super) fn start(self: &Arc<Self>, n: u64) {
        if !self.process(n).is_killed() {
            return;
        }
        let world = Arc::downgrade(self);
        let process = Process::new(format!("node {n}"), move || world.upgrade().into_iter().for_each(|w| w.observe(n)));
        process.set_disk_latency(self.machine(n).disk_latency);
        let mut machine = self.machine(n);
        machine.process = Arc::clone(&process);
        machine.driver = Weak::new();
        machine.stop = CancellationToken::new();
        let world = Arc::clone(self);
        process.spawn(async move {
            // By then, the tasks of the last process are dropped.
            tokio::time::sleep(ms(1)).await;
            let ended = world.run(n).await;
            tracing::info!("the process ends with {ended:?}");
            match ended {
                Ok(ExitReason::RestartToOpenTransfer) => world.ledger.lock().seen.transfers += 1,
                Ok(ExitReason::Stopped) => {}
                Err(e) => assert!(e.is_shortage() || world.fs(n).power_is_off(), "the node fails: {e}"),
            }
            world.restart(n);
        });
    }

    /// Does what the server does with a driver.
    async fn run(self: &Arc<Self>, n: u64) -> Result<ExitReason> {
        let mut settings = self.machine(n).settings.clone();
        settings.core_options.contacts =
            self.nodes().map(|n| (NodeId(n), self.machine(n).settings.core_options.addr.clone())).collect();
        let transport = Arc::new(SimTransport { world: Arc::clone(self), from: n });
        let env = self.boot(n);
        let source = Source(Arc::downgrade(self), n);
        source.start(&env)?;
        settings.table_source = Some(Arc::new(source));
        let driver = Driver::new(env, settings, transport)?;
        self.machine(n).driver = Arc::downgrade(&driver);
        let world = Arc::clone(self);
        let own = Arc::clone(&driver);
        let workers = spawn_owned(async move {
            own.ready().wait_for(|ready| *ready).await.unwrap();
            let store = own.store().unwrap();
            world.ledger.lock().seen.torn += u64::from(store.recovered().torn.is_some());
            let _workers = store.start_workers().unwrap();
            std::future::pending().await
        });
        let stop = self.machine(n).stop.clone();
        let ended = Arc::clone(&driver).run(stop).await?;
        workers.abort();
        let _ = workers.await;
        driver.store().map_or(Ok(()), |store| store.close()).map(|()| ended)
    }

    /// Turns the disk on. After a power failure, any part of what was not synced is lost.
    fn boot(self: &Arc<Self>, n: u64) -> Env {
        let fs = self.fs(n);
        if std::mem::take(&mut self.machine(n).is_off) {
            fs.crash();
        } else {
            fs.kill();
        }
        fs.clear_faults();
        if let Some((class, nth, kind)) = self.machine(n).crash.take() {
            fs.fail_nth(class, nth, kind);
        }
        if let Some((class, total)) =
            self.machine(n).crash_in_total.filter(|(class, total)| fs.class_count(*class) < *total)
        {
            fs.fail_nth(class, total - fs.class_count(class), FaultKind::CrashAfter);
        }
        let sync_time = self.machine(n).sync_time;
        self.set_sync_time(n, sync_time);
        let disk = Arc::clone(&fs);
        let fatal = Arc::new(move |why: &str| assert!(disk.power_is_off(), "the node aborts: {why}"));
        Env { fs, clock: sim::clock(WALL), rng: Arc::new(SeededRng::new(sim::below(u64::MAX))), fatal }
    }

    /// Runs whenever a task of the node has run.
    fn observe(self: &Arc<Self>, n: u64) {
        if let Some(driver) = self.driver(n) {
            let mut ledger = self.ledger.lock();
            let end = ledger.end();
            ledger.observe(&driver, &self.fs(n));
            if ledger.end().epoch != end.epoch {
                // An old primary could answer a read at this moment, even one that is paused.
                self.nodes()
                    .filter_map(|n| Some((self.driver(n)?, self.fs(n))))
                    .for_each(|(d, fs)| ledger.observe(&d, &fs));
            }
        }
        let has_started = self.machine(n).driver.strong_count() > 0;
        if has_started && self.fs(n).power_is_off() {
            self.restart(n);
        }
    }

    /// Ends the process, and starts it again as a supervisor would.
    fn restart(self: &Arc<Self>, n: u64) {
        if self.process(n).is_killed() {
            return;
        }
        if self.fs(n).power_is_off() && sim::chance(80) {
            self.cut_power(n);
        } else {
            self.kill(n);
        }
        let world = Arc::clone(self);
        self.outside.spawn(async move {
            sim::delay(ms(500)).await;
            world.start(n);
        });
    }

    /// Ends the process at once. Its port refuses connections, and the disk keeps all that was written.
    pub(super) fn kill(&self, n: u64) {
        tracing::info!("node {n} is down");
        let machine = self.machine(n);
        machine.process.kill();
        machine.fs.fail_at_io(machine.fs.io_count() + 1, FaultKind::CrashBefore);
    }

    /// Turns the machine off, so that nothing answers.
    pub(super) fn cut_power(&self, n: u64) {
        self.kill(n);
        tracing::info!("node {n} has no power");
        self.machine(n).is_off = true;
    }

    /// Lets the node crash at its `nth` access of a class, from now or from its next start. It then starts again by itself.
    pub(super) fn plan_crash(&self, n: u64, class: OpClass, nth: u64, kind: FaultKind) {
        match self.driver(n) {
            Some(_) => self.fs(n).fail_nth(class, nth, kind),
            None => self.machine(n).crash = Some((class, nth, kind)),
        }
    }

    pub(super) fn cancel_crashes(&self, n: u64) {
        self.machine(n).crash = None;
        if self.driver(n).is_some() {
            self.fs(n).clear_faults();
        }
    }

    /// Lets every sync of a node take this time, also after a restart.
    pub(super) fn set_sync_time(&self, n: u64, time: Duration) {
        self.machine(n).sync_time = time;
        let fs = self.fs(n);
        let count = move || fs.class_count(OpClass::SyncData) + fs.class_count(OpClass::SyncDir);
        self.process(n).set_sync_time(time, count);
    }

    /// Flips a bit in each table of a node, and lets the node read them. Returns those files with their new content.
    pub(super) async fn damage_tables(&self, n: u64) -> Vec<(PathBuf, Vec<u8>)> {
        let fs = self.fs(n);
        let tables = fs.files().into_iter().filter(|file| file.starts_with(Path::new(DIR).join("tables")));
        let damage = |table: PathBuf| {
            let bytes = fs.flip_bit(&table, DAMAGED_BYTE, 1).and_then(|()| fs.read_all(&table));
            Some((table, bytes.ok()?))
        };
        let damaged = tables.filter_map(damage).collect();
        let scan = |store: &Arc<Store>| store.view().scan_prefix(Keyspace::USER, b"", false).any(|e| e.is_err());
        self.ask(n, async move |driver| driver.store().map(scan)).await;
        damaged
    }

    /// The IDs of the whole tables that a node has received, and not installed yet.
    pub(super) fn incoming_tables(&self, n: u64) -> Vec<u128> {
        let dir = Path::new(DIR).join("incoming/tables");
        self.fs(n).files().iter().filter_map(|file| parse_table_name(file.strip_prefix(&dir).ok()?.to_str()?)).collect()
    }

    /// Ends the process, and gives the machine an empty disk.
    pub(super) fn lose_disk(&self, n: u64) {
        self.kill(n);
        tracing::info!("node {n} has lost its disk");
        self.machine(n).fs = new_disk();
        self.machine(n).has_lost_disk = true;
    }

    /// Waits until `find` has a result, but only for `time`.
    pub(super) async fn within<T>(&self, time: Duration, mut find: impl FnMut() -> Option<T>) -> Option<T> {
        let end = sim::now() + time;
        loop {
            let found = find();
            if found.is_some() || sim::now() >= end {
                return found;
            }
            tokio::time::sleep(ms(20)).await;
        }
    }

    /// Waits for something that must happen.
    pub(super) async fn until<T>(&self, what: &str, find: impl FnMut() -> Option<T>) -> T {
        self.within(TIMEOUT, find).await.unwrap_or_else(|| panic!("waits in vain for {what}{}", self.describe()))
    }

    /// The drivers of all members, if there is a primary and all of them follow it with the disks that it knows.
    pub(super) fn members(&self) -> Option<Vec<Arc<Driver>>> {
        let primary = self.driver(self.primary()?)?.promise();
        let configuration = primary.configuration.as_ref().filter(|c| c.confirmed)?;
        let members = configuration.rule.members.iter().map(|member| {
            let driver = self.driver(member.node.0)?;
            let own = driver.promise();
            let is_ready = member.part != Part::Joining && member.part.has_data() == driver.store().is_some();
            (is_ready && own.disk == member.disk && own.configuration == primary.configuration).then_some(driver)
        });
        members.collect()
    }

    /// Waits until all members have applied the primary's whole log, and checks their data. Returns the primary.
    pub(super) async fn settle(&self) -> u64 {
        let settled = || {
            let members = self.members()?;
            let last = self.driver(self.primary()?)?.last();
            let stores: Vec<_> = members.iter().filter_map(|driver| driver.store().cloned()).collect();
            stores.iter().all(|store| store.tree().applied() == last).then_some(stores)
        };
        let stores = self.until("all members to catch up", settled).await;
        let primary = self.primary().unwrap();
        for store in stores {
            assert_eq!(store.identity(), self.driver(primary).unwrap().identity(), "a member has another timeline");
            self.ledger.lock().check_data(&store);
        }
        primary
    }

    /// A line for each node.
    pub(super) fn describe(&self) -> String {
        let describe = |driver: Arc<Driver>| {
            let role = driver.status.role().clone();
            let promise = driver.promise();
            let marks =
                driver.store().map(|s| [s.appended(), s.durable(), s.committed(), s.applied()].map(|w| w.get().0));
            let rules = promise.configuration.iter().flat_map(|c| c.active()).map(|rule| {
                let members: Vec<_> = rule.members.iter().map(|m| (m.node.0, m.part, m.in_sync)).collect();
                format!("\n    {} with at least {} of {members:?}", rule.mode, rule.min_in_sync)
            });
            let trouble = role.trouble.map(|trouble| format!("{trouble:?}")).unwrap_or_default();
            let rules = rules.collect::<String>();
            let name = role.role.as_str();
            let epoch = role.epoch;
            let needs = promise.catch_up_to;
            format!(
                "{name} in epoch {epoch}, watermarks {:?}, must reach {needs}. {trouble}{rules}",
                marks.unwrap_or_default()
            )
        };
        self.nodes().map(|n| format!("\nnode {n}: {}", self.driver(n).map_or("down".into(), describe))).collect()
    }
}

fn new_disk() -> Arc<SimFs> {
    let fs = SimFs::new(sim::below(u64::MAX));
    fs.set_direct(sim::chance(30));
    fs
}
