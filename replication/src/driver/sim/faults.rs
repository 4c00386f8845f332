//! What happens to a cluster in a random story. Each fault ends by itself.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_tasks::sim::{self, below, chance};
use tokio::time::sleep;

use super::ms;
use super::world::{DAMAGED_BYTE, World};
use crate::core::ConfigurationChange;
use crate::driver::{Driver, RoleName};
use crate::policy::MaxLag;
use crate::rule::{Mode, NodeId, Part};

const NODES_MAX: u64 = 6;
pub(super) const MODES: [Mode; 6] =
    [Mode::Quorum, Mode::Quorum, Mode::Sync, Mode::Sync, Mode::SemiSync { k: 1 }, Mode::Async];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Stop,
    Pause,
    PowerOff,
    /// The power fails on all machines at once.
    Blackout,
    /// The node crashes in the middle of accesses to its disk.
    TornWrite,
    LostDisk,
    DamagedTables,
    /// A node needs a transfer, and one of its ends fails when some tables have arrived.
    InterruptedTransfer,
    /// Background work waits for a random time.
    BusyDisk,
    /// Every sync takes long.
    SlowDisk,
    StuckDisk,
    FullDisk,
    CutOff,
    CutOneWay,
    Partition,
    LostMessages,
    SlowStreams,
    Switchover,
    ChangeMode,
    Join,
    ChangeMembers,
}

use Fault::*;

pub(super) const FAULTS: [Fault; 22] = [
    Kill,
    Stop,
    Pause,
    PowerOff,
    Blackout,
    TornWrite,
    LostDisk,
    DamagedTables,
    InterruptedTransfer,
    BusyDisk,
    SlowDisk,
    StuckDisk,
    FullDisk,
    CutOff,
    CutOneWay,
    Partition,
    LostMessages,
    SlowStreams,
    Switchover,
    ChangeMode,
    Join,
    ChangeMembers,
];

pub(super) fn one_of<T: Clone>(all: &[T]) -> T {
    all[below(all.len() as u64) as usize].clone()
}

/// A random time, more often short than long.
fn some_time() -> Duration {
    sim::time_up_to(ms(one_of(&[100, 1500, 4000, 8000])))
}

/// Returns a random duration of a sync. The longer ones are too slow for an election.
pub(super) fn some_sync_time() -> Duration {
    ms(one_of(&[50, 150, 150, 300, 300, 380, 700, 2000]))
}

pub(super) fn some_node(w: &World) -> u64 {
    1 + below(*w.nodes().end())
}

/// Chooses the node for a fault. Elections and transfers are short, so half of the faults wait for one.
async fn target(w: &World) -> u64 {
    let is_changing = |driver: Arc<Driver>| {
        let is_pending = driver.cluster().configuration.as_ref().is_some_and(|c| !c.confirmed);
        is_pending || driver.slow_phase().is_some() || driver.status.role().role == RoleName::Candidate
    };
    for _ in 0..one_of(&[0, 1000]) {
        sleep(ms(3)).await;
        if let Some(n) = w.nodes().find(|n| w.driver(*n).is_some_and(is_changing) && chance(30)) {
            return if chance(70) { n } else { some_node(w) };
        }
    }
    w.primary().filter(|_| chance(50)).unwrap_or_else(|| some_node(w))
}

/// Lets a fault hit a random node, and returns when it has ended.
pub(super) async fn inject(w: Arc<World>, fault: Fault) {
    let n = target(&w).await;
    hit(w, fault, n).await;
}

async fn hit(w: Arc<World>, fault: Fault, n: u64) {
    let time = some_time();
    tracing::info!("FAULT {fault:?}, node {n}, {time:?}");
    let process = w.process(n);
    let fs = w.fs(n);
    let pairs = || w.nodes().flat_map(|a| w.nodes().map(move |b| (a, b)));
    let side = below(u64::MAX);
    let mut cuts = Vec::new();
    match fault {
        Kill => w.kill(n),
        Stop => w.machine(n).stop.cancel(),
        Pause => process.pause(),
        PowerOff => w.cut_power(n),
        Blackout => w.nodes().for_each(|n| w.cut_power(n)),
        TornWrite => return drop(tokio::time::timeout(2 * time, crash_again_and_again(&w, n)).await),
        LostDisk => match w.within(ms(10_000), || has_other_copy(&w, n).then_some(())).await {
            Some(()) => w.lose_disk(n),
            None => return tracing::info!("node {n} keeps its disk, which may have the only data"),
        },
        DamagedTables => return damage(&w, n).await,
        InterruptedTransfer => return Box::pin(interrupt_transfer(&w, n)).await,
        SlowDisk => w.set_sync_time(n, some_sync_time()),
        BusyDisk => process.set_disk_latency(ms(one_of(&[50, 400]))),
        StuckDisk => process.stall_disk(time),
        FullDisk => fs.set_capacity(fs.allocated() + one_of(&[0, 2 << 10, 40 << 10])),
        CutOff => cuts.extend(pairs().filter(|(a, b)| (*a == n) != (*b == n))),
        CutOneWay => cuts.extend(pairs().filter(|(a, b)| n == if side & 1 == 0 { *a } else { *b } && chance(70))),
        Partition => cuts.extend(pairs().filter(|(a, b)| (side >> a ^ side >> b) & 1 == 1)),
        LostMessages => {
            let network = &mut *w.network.lock();
            network.loss = below(60);
            network.message_delay = some_time() / 20;
        }
        SlowStreams => w.network.lock().stream_delay = some_time() / 10,
        Switchover | ChangeMode | Join | ChangeMembers => return operate(&w, fault),
    }
    w.network.lock().cuts.extend(&cuts);
    sleep(time).await;
    tracing::info!("END of {fault:?}, node {n}");
    match fault {
        LostDisk if chance(30) => mount_late(&w, n, fs).await,
        Kill | PowerOff | LostDisk => w.start(n),
        Blackout => {
            for n in w.nodes().cycle().skip(n as usize).take(w.nodes().count()) {
                w.start(n);
                sleep(some_time() / 4).await;
            }
        }
        Pause => process.resume(),
        SlowDisk => w.set_sync_time(n, Duration::ZERO),
        BusyDisk => process.set_disk_latency(w.machine(n).disk_latency),
        FullDisk => fs.set_capacity(u64::MAX),
        LostMessages => {
            let network = &mut *w.network.lock();
            network.loss = Default::default();
            network.message_delay = Default::default();
        }
        SlowStreams => w.network.lock().stream_delay = Duration::ZERO,
        // Another fault may have cut the same connection.
        _ => w.network.lock().cuts.retain(|cut| cuts.extract_if(.., |own| own == cut).next().is_none()),
    }
}

async fn interrupt_transfer(w: &Arc<World>, n: u64) {
    let interrupt = async {
        for _ in 0..4000 {
            sleep(ms(3)).await;
            if let Some(receiver) = w.nodes().find(|n| !w.incoming_tables(*n).is_empty()) {
                let end = w.primary().filter(|_| chance(50)).unwrap_or(receiver);
                return hit(Arc::clone(w), one_of(&[Kill, PowerOff, TornWrite, CutOff, Switchover]), end).await;
            }
        }
    };
    tokio::join!(hit(Arc::clone(w), one_of(&[LostDisk, DamagedTables, Join]), n), interrupt);
}

/// The disk of a node was only not mounted. The node runs without it for a while, and then rejoins with it.
async fn mount_late(w: &Arc<World>, n: u64, disk: Arc<SimFs>) {
    w.start(n);
    sim::delay(ms(20_000)).await;
    if has_other_copy(w, n) {
        w.lose_disk(n);
        tracing::info!("node {n} has its earlier disk again");
        w.machine(n).fs = disk;
        w.machine(n).settings.core_options.rejoin = true;
        w.start(n);
    }
}

/// Damages the tables of a node, and leaves it time for a transfer. That may have no intact source, so an operator repairs the rest.
async fn damage(w: &Arc<World>, n: u64) {
    if std::mem::replace(&mut w.machine(n).is_damaged, true) {
        return;
    }
    let mut tables = w.damage_tables(n).await;
    let mut is_repaired = || {
        tables.retain(|(table, damaged)| w.fs(n).read_all(table).is_ok_and(|bytes| bytes.starts_with(damaged)));
        tables.is_empty().then_some(())
    };
    if w.within(ms(15_000), &mut is_repaired).await.is_none() {
        tracing::info!("an operator repairs node {n}");
        w.kill(n);
        tables.iter().for_each(|(table, _)| w.fs(n).flip_bit(table, DAMAGED_BYTE, 1).unwrap());
        w.start(n);
    }
    w.machine(n).is_damaged = false;
}

/// The later crashes also hit the recovery from the earlier ones.
async fn crash_again_and_again(w: &World, n: u64) {
    loop {
        let class = one_of(&[OpClass::Write, OpClass::SyncData, OpClass::SyncData, OpClass::SyncDir, OpClass::Name]);
        let kind = one_of(&[FaultKind::CrashBefore, FaultKind::CrashBefore, FaultKind::CrashAfter]);
        w.plan_crash(n, class, 1 + below(one_of(&[3, 40])), kind);
        sleep(ms(300) + sim::time_up_to(ms(1500))).await;
    }
}

/// Whether another voter has data from which the cluster can go on, at worst with an operator.
fn has_other_copy(w: &World, n: u64) -> bool {
    w.members().into_iter().flatten().any(|driver| driver.me().0 != n && driver.promise().part() == Some(Part::Voter))
}

/// An operator asks for something, which may be refused.
fn operate(w: &Arc<World>, what: Fault) {
    let node = NodeId(some_node(w));
    let primary = w.primary().unwrap_or(1);
    let is_learner = |n: &u64| w.driver(*n).and_then(|d| d.promise().part()).is_some_and(|part| !part.votes());
    let learner = w.nodes().find(is_learner).map(NodeId);
    let change = match what {
        Join if *w.nodes().end() < NODES_MAX && w.primary().is_some() => {
            return w.start(w.add(one_of(&[Part::Voter, Part::Voter, Part::Witness, Part::Learner, Part::Spare])));
        }
        Switchover => {
            let to = chance(50).then_some(node);
            return drop(w.ask(primary, async move |driver| driver.hand_over(to, ms(2000)).await));
        }
        ChangeMode if chance(40) => bounded(),
        ChangeMode => ConfigurationChange::Mode { mode: one_of(&MODES), min_in_sync: 1 + u8::from(chance(20)) },
        _ => one_of(&[
            ConfigurationChange::Remove(node),
            ConfigurationChange::AddVoter(learner.unwrap_or(node)),
            ConfigurationChange::Replace { old: node, new: learner.unwrap_or(node) },
            ConfigurationChange::SpareAfter(*crate::core::SPARE_AFTER_RANGE.start()),
        ]),
    };
    tracing::info!("{change:?}");
    drop(w.ask(primary, async move |driver| driver.change(change).await));
}

/// Mode `async` with a random bound.
pub(super) fn bounded() -> ConfigurationChange {
    let accepts_loss = chance(50);
    ConfigurationChange::Bounded { max_lag: one_of(&[MaxLag::Time(ms(500)), MaxLag::Bytes(8 << 10)]), accepts_loss }
}
