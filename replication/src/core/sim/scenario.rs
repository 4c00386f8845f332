//! A cluster, the faults that it goes through, and the quiet time after which it has to work again.

use std::collections::BTreeMap;
use std::time::Duration;

use super::world::{Disk, SimNode, World, ms};
use super::zones::{self, ZoneFault};
use crate::configuration::{Configuration, ConfigurationId};
use crate::core::election::VoteResult;
use crate::core::{ConfigurationChange, Core, CoreOptions, Event, ForcedPromotion, OmittedRule, Promise, Role};
use crate::rule::{DiskId, Member, Mode, NodeId, Part};

/// What can go wrong, or be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Crash,
    CrashAll,
    Pause,
    CutOff,
    CutOneWay,
    Partition,
    /// With this in a mix, the nodes have zones and the new release.
    Zones(ZoneFault),
    LoseMessages,
    SlowDisk,
    /// Records reach a node late; messages do not.
    SlowStream,
    StuckDisk,
    /// A vote cannot be stored, and the node goes on without it.
    FullDisk,
    LoseDisk,
    LoseLog,
    /// A node is started again at another address, which the others get with their next start.
    Move,
    /// An operator promotes a node without accepting a loss.
    Promote,
    /// A node believes that its primary's process is gone.
    PrimaryGone,
    ChangeMode,
    /// An operator chooses mode `async` with a bound.
    Bound,
    Remove,
    Join,
    /// An operator moves a vote.
    MoveVote,
    /// A node is down for so long that a spare may take its vote.
    Vanish,
    HandOver,
    /// A node is started again with the new release.
    Upgrade,
    /// The primary is cut off, and the other nodes believe that its process is gone.
    Reject,
    /// The primary is cut off, and the other nodes restart at once.
    RestartOthers,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FaultMix {
    /// Number of nodes with data and of witnesses; `None`: by the seed.
    pub(super) nodes: Option<(u64, u64)>,
    pub(super) mode: Option<Mode>,
    /// Faults with their weights.
    pub(super) faults: &'static [(u64, Fault)],
    /// Maximum time between two faults.
    pub(super) gap: Duration,
    /// How often, in percent, all nodes crash just after an epoch has started.
    pub(super) crashes_at_start: u64,
}

pub(super) const ANYTHING: FaultMix = FaultMix {
    nodes: None,
    mode: None,
    faults: &[
        (10, Fault::Crash),
        (2, Fault::CrashAll),
        (6, Fault::Pause),
        (6, Fault::CutOff),
        (6, Fault::CutOneWay),
        (6, Fault::Partition),
        (3, Fault::LoseMessages),
        (3, Fault::SlowDisk),
        (3, Fault::SlowStream),
        (3, Fault::StuckDisk),
        (3, Fault::FullDisk),
        (2, Fault::LoseDisk),
        (2, Fault::LoseLog),
        (2, Fault::Move),
        (2, Fault::Promote),
        (3, Fault::PrimaryGone),
        (4, Fault::ChangeMode),
        (4, Fault::Bound),
        (2, Fault::Remove),
        (3, Fault::Join),
        (4, Fault::HandOver),
        (3, Fault::Upgrade),
        (2, Fault::Reject),
        (2, Fault::RestartOthers),
    ],
    gap: ms(1000),
    crashes_at_start: 3,
};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunStats {
    pub(super) acknowledged: usize,
    pub(super) reads: usize,
    pub(super) epochs: usize,
    /// Lost disks made it impossible to go on without a loss.
    pub(super) is_stuck: bool,
}

/// Runs the scenario of this seed. Returns the first violation.
pub(super) fn run(seed: u64, mix: &FaultMix, omitted: Option<OmittedRule>) -> Result<RunStats, String> {
    let mut w = World::new(seed, omitted);
    create(&mut w, mix);
    go_through(w, *mix)
}

/// Lets a cluster go through faults, and checks that it recovers.
pub(super) fn go_through(mut w: World, mix: FaultMix) -> Result<RunStats, String> {
    let omitted = w.omitted;
    clients(&mut w);
    if !w.run(ms(5000), |w| w.ledger.acknowledged() > 5)? {
        return Err("the new cluster does not accept writes".into());
    }
    w.crashes_at_start = mix.crashes_at_start;
    faults(&mut w, mix);
    let duration = ms(2000) + w.time_below(ms(12_000));
    w.run(duration, |_| false)?;
    // Without a rule, only wrong answers count, not the lack of any.
    let is_stuck = omitted.is_some() || heal(&mut w)?;
    let outcome = |w: &World| RunStats {
        acknowledged: w.ledger.acknowledged(),
        reads: w.ledger.reads,
        epochs: w.ledger.epochs(),
        is_stuck,
    };
    if is_stuck {
        return Ok(outcome(&w));
    }
    let before = w.ledger.acknowledged() + 5;
    let leads = |w: &World, i| {
        let core = w.core(i)?;
        core.configuration().filter(|c| core.leads().is_some() && c.confirmed).cloned()
    };
    let writes = |w: &World| w.ledger.acknowledged() > before && (0..w.nodes.len()).any(|i| leads(w, i).is_some());
    // A lost disk may have to be replaced first.
    let patience = if w.has_lost_data { ms(20_000) } else { ms(10_000) };
    if !w.run(patience, writes)? {
        return Err(format!("no write is committed after the faults{}", describe(&w)));
    }
    let needed = w.ledger.acknowledged();
    let is_whole = |w: &World| {
        let Some(configuration) = (0..w.nodes.len()).find_map(|i| leads(w, i)) else { return false };
        let rule = &configuration.rule;
        let reads = |m: &Member| w.nodes.iter().find(|n| n.disk.promise.disk == m.disk).map(|n| n.reads);
        let format = rule.members.iter().filter_map(reads).min();
        // A node that was removed knows it.
        let is_known = |core: &Core| core.myself().is_none() || rule.member(core.me().disk).is_some();
        format == Some(configuration.format)
            && (0..w.nodes.len())
                .filter(|i| w.nodes[*i].reads >= configuration.format)
                .filter_map(|i| w.core(i))
                .all(is_known)
            && rule.members.iter().all(|m| {
                let node = w.nodes.iter().find(|n| n.disk.promise.disk == m.disk);
                let has_all = node.is_some_and(|n| m.part == Part::Witness || n.disk.commit >= needed);
                m.part != Part::Joining && has_all && !rule.is_degraded()
            })
    };
    if !w.run(ms(30_000), is_whole)? {
        return Err(format!("some members do not catch up after the faults{}", describe(&w)));
    }
    Ok(outcome(&w))
}

/// The state of all nodes, for a person.
pub(super) fn describe(w: &World) -> String {
    let mut text = String::new();
    for (i, node) in w.nodes.iter().enumerate().filter(|(_, n)| n.life > 0) {
        let Disk { promise, commit, .. } = &node.disk;
        let role = w.core(i).map_or("down", |core| match core.role() {
            Role::Following if core.follows().is_some() => "replica",
            Role::Following => "searches",
            Role::Candidate(_) => "candidate",
            Role::Primary(_) => "primary",
        });
        let log: Vec<_> =
            node.disk.records().chunk_by(|a, b| a.epoch == b.epoch).map(|c| (c[0].epoch.0, c.len())).collect();
        text += &format!(
            "\nn{} {role} in epoch {}, commit {commit}, log by epoch {log:?}, catch up to {}",
            i + 1,
            promise.epoch,
            promise.catch_up_to
        );
        if let Some(c) = &promise.configuration {
            let ConfigurationId { epoch, version } = c.id;
            let rule = &c.rule;
            text += &format!(
                "\n   ({epoch},{version}) {}, {} min {}:",
                if c.confirmed { "confirmed" } else { "pending" },
                rule.mode,
                rule.min_in_sync
            );
            for m in &rule.members {
                let is_there = w.nodes.iter().any(|n| n.disk.promise.disk == m.disk);
                text += &format!(
                    " {}{}:{}{}",
                    m.node,
                    if is_there { "" } else { "(lost)" },
                    m.part.as_str(),
                    if m.in_sync { "+" } else { "" }
                );
            }
        }
    }
    text
}

fn new_disk(w: &World) -> Disk {
    let promise = Promise { disk: DiskId(w.below(u64::MAX - 1) + 1), ..Promise::default() };
    Disk { promise, ..Disk::default() }
}

pub(super) fn create(w: &mut World, mix: &FaultMix) {
    let (data, witnesses) = mix.nodes.unwrap_or_else(|| {
        let data = 2 + w.below(4);
        (data, if data == 2 || data == 4 || w.chance(10) { 1 } else { 0 })
    });
    let spare = 5u64.saturating_sub(data + witnesses);
    let modes = [Mode::Quorum, Mode::Quorum, Mode::Sync, Mode::Sync, Mode::SemiSync { k: 1 }, Mode::Async];
    let mode = mix.mode.unwrap_or_else(|| modes[usize::try_from(w.below(6)).unwrap()]);
    let min_in_sync = 1 + u8::from(mix.nodes.is_none() && w.chance(30));
    let has_zones = mix.faults.iter().any(|(_, fault)| matches!(fault, Fault::Zones(_)));
    let addr = |n: u64| format!("host-{n}");
    let founders: Vec<_> = (1..=data + witnesses).map(|n| (NodeId(n), addr(n))).collect();
    for n in 1..=data + witnesses + spare {
        let start = CoreOptions {
            client_addr: String::new(),
            node: NodeId(n),
            addr: addr(n),
            zone: if has_zones { zones::zone(n) } else { String::new() },
            contacts: founders.clone(),
            part: if n > data && n <= data + witnesses { Part::Witness } else { Part::Voter },
            join: n > data + witnesses,
            rejoin: false,
            degrade_after: if has_zones && mix.nodes.is_none() { ms(2000 * w.below(3)) } else { Duration::ZERO },
            mode: Some(mode),
            min_in_sync,
            policy: super::bounded_loss::first_policy(mix, mode),
            seed: w.below(u64::MAX),
        };
        // Clocks may differ in speed by less than the part of a lease that a primary leaves unused.
        let clock = (w.time_below(ms(100_000)), 0.98 + w.below(40) as f64 / 1000.0);
        let disk = new_disk(w);
        // Releases are mixed at first.
        let reads = if mix.nodes.is_none() { 1 + u32::from(w.chance(50)) } else { 1 };
        let reads = if has_zones || start.policy.max_lag.is_some() { 2 } else { reads };
        w.nodes.push(SimNode { start, disk, clock, reads, life: 0, process: None });
    }
    (0..founders.len()).for_each(|i| w.start(i));
}

/// Writes and reads at every node that believes it is the primary.
pub(super) fn clients(w: &mut World) {
    for i in 0..w.nodes.len() {
        if w.chance(50) {
            w.write(i);
        }
        w.read(i);
    }
    let pause = ms(1) + w.time_below(ms(40));
    w.after(pause, clients);
}

pub(super) fn faults(w: &mut World, mix: FaultMix) {
    if w.is_healing {
        return;
    }
    let total = mix.faults.iter().map(|(weight, _)| weight).sum();
    let mut at = w.below(total);
    let fault = mix.faults.iter().find(|(weight, _)| {
        let is_it = at < *weight;
        at = at.saturating_sub(*weight);
        is_it
    });
    let (_, fault) = fault.unwrap();
    inject(w, *fault);
    let gap = w.time_below(mix.gap);
    w.after(gap, move |w| faults(w, mix));
}

/// A random time, more often short than long.
fn some_time(w: &World) -> Duration {
    let longest = [ms(50), ms(300), ms(1500), ms(5000)][usize::try_from(w.below(4)).unwrap()];
    w.time_below(longest)
}

pub(super) fn restart_later(w: &mut World, i: usize, time: Duration) {
    let life = w.nodes[i].life;
    w.after(time, move |w| {
        if w.nodes[i].life == life && w.nodes[i].process.is_none() {
            w.start(i);
        }
    });
}

fn cut(w: &mut World, cuts: Vec<(usize, usize)>) {
    let time = some_time(w);
    w.trace(0, || format!("FAULT: nothing gets through {cuts:?} for {time:?}"));
    w.network.cuts.extend(&cuts);
    w.after(time, move |w| w.network.cuts.retain(|c| !cuts.contains(c)));
}

/// All nodes crash, and come back one after the other.
pub(super) fn crash_all(w: &mut World) {
    for i in (0..w.nodes.len()).filter(|i| w.nodes[*i].life > 0).collect::<Vec<_>>() {
        w.crash(i);
        let time = some_time(w);
        restart_later(w, i, time);
    }
}

pub(super) fn inject(w: &mut World, fault: Fault) {
    let count = w.nodes.len();
    let i = usize::try_from(w.below(count as u64)).unwrap();
    let time = some_time(w);
    w.trace(i, || format!("FAULT: {fault:?}"));
    let was_started = w.nodes[i].life > 0;
    let primaries: Vec<_> = (0..count).filter(|i| w.core(*i).is_some_and(|c| c.leads().is_some())).collect();
    w.has_lost_data |= matches!(fault, Fault::LoseDisk | Fault::LoseLog);
    match fault {
        Fault::Crash | Fault::LoseLog | Fault::LoseDisk | Fault::Move | Fault::Upgrade if !was_started => {}
        Fault::Crash => {
            // Half of the crashes hit a primary.
            let i = primaries.first().copied().filter(|_| w.chance(50)).unwrap_or(i);
            w.crash(i);
            restart_later(w, i, time);
        }
        Fault::CrashAll => crash_all(w),
        Fault::Pause => w.pause(i, time),
        Fault::CutOff => {
            let i = primaries.first().copied().filter(|_| w.chance(50)).unwrap_or(i);
            cut(w, (0..count).flat_map(|other| [(i, other), (other, i)]).collect());
        }
        Fault::CutOneWay => {
            let other = usize::try_from(w.below(count as u64)).unwrap();
            cut(w, vec![(i, other)]);
        }
        Fault::Partition => {
            let side = w.below(1 << count);
            let differ = |a: usize, b: usize| (side >> a ^ side >> b) & 1 == 1;
            let pairs = (0..count).flat_map(|a| (0..count).map(move |b| (a, b)));
            cut(w, pairs.filter(|(a, b)| differ(*a, *b)).collect());
        }
        Fault::LoseMessages => {
            w.network.loss = w.below(60);
            w.network.delay = ms(1) + some_time(w) / 10;
            w.after(time, |w| (w.network.loss, w.network.delay) = (0, ms(1)));
        }
        Fault::Zones(fault) => zones::inject(w, fault, i, &primaries),
        Fault::SlowDisk => w.nodes[i].disk.slow = ms(300),
        Fault::SlowStream => w.nodes[i].disk.stream_gap = time,
        Fault::StuckDisk => w.nodes[i].disk.stuck_until = w.now + time * 2,
        Fault::FullDisk => w.nodes[i].disk.full_until = w.now + time * 2,
        Fault::LoseDisk => {
            lose_disk(w, i);
            restart_later(w, i, time);
        }
        Fault::LoseLog => {
            lose_log(w, i);
            restart_later(w, i, time);
        }
        Fault::Move => {
            w.crash(i);
            move_to_new_address(w, i);
            restart_later(w, i, time);
        }
        Fault::Upgrade => {
            w.crash(i);
            w.nodes[i].reads = 2;
            restart_later(w, i, time);
        }
        Fault::MoveVote => super::spares::move_vote(w, i, &primaries),
        Fault::Vanish => super::spares::vanish(w, i),
        Fault::Promote => w.event(i, Event::Force(ForcedPromotion::default())),
        Fault::PrimaryGone => w.event(i, Event::PrimaryGone),
        Fault::ChangeMode | Fault::Remove | Fault::Join | Fault::HandOver => change(w, fault, i, &primaries),
        Fault::Bound => super::bounded_loss::change_bound(w, &primaries),
        Fault::Reject | Fault::RestartOthers => leave_alone(w, fault, &primaries),
    }
}

/// Ends a node and gives it an empty disk.
pub(super) fn lose_disk(w: &mut World, i: usize) {
    w.crash(i);
    let fresh = new_disk(w);
    let disk = w.nodes[i].disk.promise.disk;
    w.nodes[i].disk = fresh;
    if w.omitted == Some(OmittedRule::DiskId) {
        w.nodes[i].disk.promise.disk = disk;
    }
    w.nodes[i].start.join = true;
}

/// Ends a node and deletes its log.
pub(super) fn lose_log(w: &mut World, i: usize) {
    w.crash(i);
    let disk = &mut w.nodes[i].disk;
    let end = mainstay_engine::Lsn(disk.records().len() as u64);
    disk.promise.catch_up_to = disk.promise.catch_up_to.max(end);
    disk.log = None;
    disk.synced = 0;
    disk.commit = 0;
}

/// Gives a node another address, and changes it in the settings of all nodes.
pub(super) fn move_to_new_address(w: &mut World, i: usize) {
    let new = format!("{}-moved", w.nodes[i].start.addr);
    let old = std::mem::replace(&mut w.nodes[i].start.addr, new.clone());
    let contacts = w.nodes.iter_mut().flat_map(|n| &mut n.start.contacts);
    contacts.filter(|(_, addr)| *addr == old).for_each(|(_, addr)| addr.clone_from(&new));
}

/// Cuts a primary off while the other nodes believe that it is gone, or restart.
fn leave_alone(w: &mut World, fault: Fault, primaries: &[usize]) {
    let count = w.nodes.len();
    let Some(primary) = primaries.first().copied() else { return };
    let others: Vec<_> = (0..count).filter(|i| *i != primary && w.nodes[*i].process.is_some()).collect();
    cut(w, others.iter().flat_map(|i| [(primary, *i), (*i, primary)]).collect());
    for i in others {
        if fault == Fault::Reject {
            w.event(i, Event::PrimaryGone);
        } else {
            w.crash(i);
            restart_later(w, i, ms(1));
        }
    }
}

/// An operator changes something.
fn change(w: &mut World, fault: Fault, i: usize, primaries: &[usize]) {
    match fault {
        Fault::ChangeMode => {
            let modes = [Mode::Quorum, Mode::Sync, Mode::SemiSync { k: 1 }, Mode::Async];
            let mode = modes[usize::try_from(w.below(4)).unwrap()];
            let min_in_sync = 1 + u8::from(w.chance(20));
            primaries.iter().for_each(|i| w.event(*i, Event::Change(ConfigurationChange::Mode { mode, min_in_sync })));
        }
        Fault::Remove => {
            let node = w.nodes[i].start.node;
            primaries.iter().for_each(|i| w.event(*i, Event::Change(ConfigurationChange::Remove(node))));
        }
        Fault::Join => {
            if let Some(spare) = (0..w.nodes.len()).find(|i| w.nodes[*i].life == 0) {
                w.start(spare);
            }
        }
        Fault::HandOver => {
            let to = w.chance(50).then_some(w.nodes[i].start.node);
            primaries.iter().for_each(|i| w.event(*i, Event::HandOver { to, patience: Duration::ZERO }));
        }
        _ => {}
    }
}

/// Two nodes that have moved at once cannot find each other without a primary. As the manual says, an operator then names the
/// new addresses in `--peers`. That takes a restart, so this ends the node.
fn introduce_moved_nodes(w: &mut World, i: usize) {
    let Some(core) = w.core(i) else { return };
    let members = || core.configuration().into_iter().flat_map(Configuration::all_members);
    let has_moved = |start: &&CoreOptions| members().any(|m| m.node == start.node && m.addr != start.addr);
    let moved = w.nodes.iter().map(|n| &n.start).filter(has_moved).map(|s| (s.node, s.addr.clone()));
    let (itself, mut others): (Vec<_>, Vec<_>) = moved.partition(|(node, _)| *node == core.me().node);
    others.retain(|other| !core.options.contacts.contains(other));
    if !itself.is_empty() && !others.is_empty() {
        w.crash(i);
        let contacts = &mut w.nodes[i].start.contacts;
        contacts.retain(|known| !others.contains(known));
        contacts.extend(others);
    }
}

/// Ends all faults. Returns whether lost disks keep every node from leading.
fn heal(w: &mut World) -> Result<bool, String> {
    w.trace(0, || "FAULTS END".into());
    w.is_healing = true;
    w.crashes_at_start = 0;
    w.network.loss = 0;
    w.network.delay = ms(1);
    w.network.cuts.clear();
    for i in 0..w.nodes.len() {
        let disk = &mut w.nodes[i].disk;
        disk.slow = Duration::ZERO;
        disk.stream_gap = Duration::ZERO;
        disk.stuck_until = Duration::ZERO;
        disk.full_until = Duration::ZERO;
        // An empty node knows only the addresses that it was started with. If the others have moved, an operator corrects them.
        if w.core(i).is_some_and(|core| core.configuration().is_none()) {
            w.crash(i);
        }
        introduce_moved_nodes(w, i);
        if w.nodes[i].life > 0 && w.nodes[i].process.is_none() {
            w.start(i);
        }
    }
    // What was paused or crashed before is back then.
    w.run(ms(5200), |_| false)?;
    let cores = || w.nodes.iter().filter_map(|n| n.process.as_ref()).map(|p| &p.core);
    let reports: BTreeMap<_, _> = cores().map(|c| (c.me().disk, c.report(c.facts.last))).collect();
    let can_lead = cores().any(|core| {
        let others = reports.iter().filter(|(disk, _)| **disk != core.me().disk).map(|(d, r)| (*d, r)).collect();
        matches!(core.tally_votes(core.facts.last, &others, &ForcedPromotion::default()), VoteResult::Leads { .. })
    });
    let has_lost = w.has_lost_data;
    if !can_lead && !has_lost {
        return Err(format!("no node can ever lead again{}", describe(w)));
    }
    if !can_lead {
        w.trace(0, || format!("no node can lead{}", describe(w)));
    }
    Ok(!can_lead)
}
