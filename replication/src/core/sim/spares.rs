//! Spares and other moves of a vote: under random faults, and with each of their rules left out.

use std::time::Duration;

use mainstay_tasks::sim::seeds;

use super::scenario::{Fault, FaultMix, create, go_through, lose_disk, restart_later};
use super::timing::{cluster_without, primary};
use super::world::{World, ms};
use crate::core::{ConfigurationChange, Core, Event, OmittedRule};
use crate::rule::{CommitRule, Mode, NodeId, Part};

const SPARES: FaultMix = FaultMix {
    nodes: None,
    mode: None,
    faults: &[
        (2, Fault::MoveVote),
        (6, Fault::Vanish),
        (3, Fault::Crash),
        (1, Fault::CrashAll),
        (2, Fault::CutOff),
        (2, Fault::Partition),
        (1, Fault::LoseMessages),
        (1, Fault::Pause),
        (2, Fault::SlowStream),
        (1, Fault::StuckDisk),
        (1, Fault::LoseDisk),
        (1, Fault::LoseLog),
        (1, Fault::ChangeMode),
        (1, Fault::Remove),
        (1, Fault::HandOver),
    ],
    gap: ms(800),
    crashes_at_start: 3,
};

/// The time after which a spare takes a vote in these tests.
const AFTER: Duration = ms(2000);
/// In a cluster of three, the node that joins as a spare.
const SPARE: usize = 3;

/// Installs the release that knows spares on all nodes.
fn upgrade(w: &mut World) {
    for i in 0..w.nodes.len() {
        if std::mem::replace(&mut w.nodes[i].reads, 2) < 2 && w.nodes[i].process.is_some() {
            w.crash(i);
            w.start(i);
        }
    }
}

/// An operator gives a vote to node `i`.
pub(super) fn move_vote(w: &mut World, i: usize, primaries: &[usize]) {
    let new = w.nodes[i].start.node;
    let old = NodeId(1 + w.below(w.nodes.len() as u64));
    let change =
        if w.chance(50) { ConfigurationChange::AddVoter(new) } else { ConfigurationChange::Replace { old, new } };
    primaries.iter().for_each(|i| w.event(*i, Event::Change(change.clone())));
}

pub(super) fn vanish(w: &mut World, i: usize) {
    w.crash(i);
    let time = ms(1000) + w.time_below(ms(1500));
    restart_later(w, i, time);
}

/// Five nodes, of which one or two are spares that wait for only a second.
fn with_impatient_spares(seed: u64) -> World {
    let mut w = World::new(seed, None);
    let nodes = [(3, 0), (3, 0), (2, 1), (4, 0)][usize::try_from(w.below(4)).unwrap()];
    create(&mut w, &FaultMix { nodes: Some(nodes), ..SPARES });
    upgrade(&mut w);
    for i in 0..w.nodes.len() {
        w.nodes[i].start.rejoin = w.chance(50);
        if w.nodes[i].life == 0 {
            w.nodes[i].start.part = Part::Spare;
            w.start(i);
        }
    }
    let is_whole = |w: &World| lead(w).is_some_and(|core| core.caught_up().len() == w.nodes.len());
    assert_eq!(w.run(ms(10_000), is_whole), Ok(true), "seed {seed}");
    edit_rule(&mut w, |rule| rule.policy.spare_after = Some(ms(1000)));
    w
}

/// Makes a change that no operator can ask for.
fn edit_rule(w: &mut World, change: impl FnOnce(&mut CommitRule)) {
    let first = primary(w);
    w.nodes[first].process.as_mut().unwrap().core.propose(change).unwrap();
    wait(w, ms(100));
}

#[test]
fn clusters_with_spares_lose_nothing_and_recover() {
    for seed in seeds::chosen(0..if cfg!(feature = "slow-tests") { 60 } else { 20 }) {
        seeds::passed(seed, go_through(with_impatient_spares(seed), SPARES));
    }
}

fn lead(w: &World) -> Option<&Core> {
    (0..w.nodes.len()).filter_map(|i| w.core(i)).find(|core| core.leads().is_some())
}

/// The part of node `i`, as the primary knows it.
fn part(w: &World, i: usize) -> Option<Part> {
    Some(lead(w)?.rule()?.by_node(w.nodes[i].start.node)?.part)
}

fn wait(w: &mut World, time: Duration) {
    assert_eq!(w.run(time, |_| false), Ok(false));
}

/// Whether new records are committed.
fn writes(w: &mut World) -> bool {
    wait(w, ms(1500));
    let before = w.ledger.acknowledged();
    w.run(ms(1000), |w| w.ledger.acknowledged() > before + 10).unwrap()
}

/// Three voters and a spare. Returns the primary, and another voter with data.
fn with_spare(omitted: Option<OmittedRule>, nodes: (u64, u64), mode: Mode) -> (World, usize, usize) {
    let mut w = cluster_without(omitted, 1, nodes, mode);
    upgrade(&mut w);
    w.nodes[SPARE].start.part = Part::Spare;
    w.start(SPARE);
    wait(&mut w, ms(5000));
    let first = primary(&w);
    w.event(first, Event::Change(ConfigurationChange::SpareAfter(AFTER)));
    wait(&mut w, ms(100));
    assert_eq!(part(&w, SPARE), Some(Part::Spare));
    (w, first, usize::from(first == 0))
}

#[test]
fn a_spare_takes_the_vote_in_every_mode_and_the_voter_returns_as_a_spare() {
    for mode in [Mode::Quorum, Mode::Sync, Mode::SemiSync { k: 1 }, Mode::SemiSync { k: 2 }, Mode::Async] {
        let (mut w, _, other) = with_spare(None, (3, 0), mode);
        w.crash(other);
        wait(&mut w, AFTER + ms(200));
        assert_eq!((part(&w, SPARE), part(&w, other)), (Some(Part::Voter), Some(Part::Spare)), "{mode}");
        assert!(writes(&mut w), "{mode}");
        assert!(!lead(&w).and_then(Core::rule).is_some_and(CommitRule::is_degraded), "{mode}");
        w.start(other);
        wait(&mut w, ms(500));
        assert_eq!(lead(&w).unwrap().caught_up().len(), 4, "{mode}");
        assert_eq!(part(&w, other), Some(Part::Spare), "{mode}");
    }
}

/// The new primary cannot commit its first record, because that needs two copies.
#[test]
fn a_spare_ends_the_wait_for_a_primary_that_is_gone() {
    let (mut w, first, _) = with_spare(None, (2, 1), Mode::Sync);
    w.event(first, Event::Change(ConfigurationChange::Mode { mode: Mode::Sync, min_in_sync: 2 }));
    wait(&mut w, ms(3000));
    w.crash(first);
    wait(&mut w, AFTER);
    assert!(writes(&mut w));
    assert_eq!(part(&w, SPARE), Some(Part::Voter));
}

/// In mode `async`, the primary goes on alone.
#[test]
fn a_spare_waits_for_a_majority() {
    let (mut w, first, other) = with_spare(None, (3, 0), Mode::Async);
    w.crash(other);
    w.crash(3 - first - other);
    wait(&mut w, 2 * AFTER);
    assert_eq!(part(&w, SPARE), Some(Part::Spare));
    w.start(other);
    wait(&mut w, AFTER);
    assert_eq!((part(&w, SPARE), part(&w, other)), (Some(Part::Voter), Some(Part::Voter)));
}

#[test]
fn the_spare_in_the_zone_of_the_lost_voter_goes_first() {
    let (mut w, _, other) = with_spare(None, (3, 0), Mode::Quorum);
    w.nodes[4].start.part = Part::Spare;
    w.crash(other);
    for i in [other, 4] {
        w.nodes[i].start.zone = "b".into();
        w.start(i);
    }
    wait(&mut w, ms(1500));
    w.crash(other);
    wait(&mut w, 2 * AFTER);
    assert_eq!((part(&w, SPARE), part(&w, 4)), (Some(Part::Spare), Some(Part::Voter)));
}

/// The spare gets no records. A voter is away for a while, and later the primary dies.
#[test]
fn a_spare_that_is_behind_gets_no_vote() {
    let run = |omitted| {
        let (mut w, first, other) = with_spare(omitted, (3, 0), Mode::Quorum);
        w.nodes[SPARE].disk.stream_gap = ms(100_000);
        w.crash(other);
        wait(&mut w, AFTER + ms(200));
        w.start(other);
        wait(&mut w, ms(500));
        w.crash(first);
        // Only until the next exchange, in which a node that keeps up gets the vote of the dead primary.
        wait(&mut w, AFTER / 2);
        let before = w.ledger.acknowledged();
        w.run(AFTER / 4, |w| w.ledger.acknowledged() > before + 10).unwrap()
    };
    assert!(run(None));
    assert!(!run(Some(OmittedRule::CaughtUp)), "only one voter can store records");
}

#[test]
fn a_replacement_never_leaves_fewer_copies() {
    let copies_after = |omitted, gap| {
        let (mut w, first, other) = with_spare(omitted, (3, 0), Mode::Quorum);
        w.nodes[SPARE].disk.stream_gap = gap;
        wait(&mut w, ms(1000));
        let committed = w.ledger.acknowledged();
        let old = w.nodes[other].start.node;
        let new = w.nodes[SPARE].start.node;
        w.event(first, Event::Change(ConfigurationChange::Replace { old, new }));
        wait(&mut w, ms(100));
        let has_copy = |i: &usize| part(&w, *i) == Some(Part::Voter) && w.nodes[*i].disk.synced >= committed;
        ((0..4).filter(has_copy).count(), part(&w, other))
    };
    assert_eq!(copies_after(None, Duration::ZERO), (3, None));
    assert_eq!(copies_after(None, ms(100_000)), (3, Some(Part::Voter)));
    assert_eq!(copies_after(Some(OmittedRule::CaughtUp), ms(100_000)), (2, None));
}

#[test]
fn a_voter_that_returns_in_time_keeps_its_vote() {
    let run = |omitted| {
        let (mut w, _, other) = with_spare(omitted, (3, 0), Mode::Quorum);
        w.crash(other);
        wait(&mut w, AFTER - ms(300));
        w.start(other);
        wait(&mut w, 2 * AFTER);
        part(&w, other)
    };
    assert_eq!(run(None), Some(Part::Voter));
    assert_eq!(run(Some(OmittedRule::SpareWaits)), Some(Part::Spare));
}

/// Both nodes still have the settings with which they joined.
#[test]
fn new_disks_do_not_change_the_number_of_voters() {
    let voters = |omitted, wipes_spare| {
        let (mut w, first, other) = with_spare(omitted, (3, 0), Mode::Quorum);
        w.crash(other);
        wait(&mut w, AFTER + ms(200));
        w.start(other);
        w.event(first, Event::Change(ConfigurationChange::SpareAfter(ms(60_000))));
        let wiped = if wipes_spare { SPARE } else { other };
        lose_disk(&mut w, wiped);
        w.start(wiped);
        wait(&mut w, ms(12_000));
        assert_eq!(lead(&w).unwrap().caught_up().len(), 4);
        lead(&w).unwrap().rule().unwrap().voters().len()
    };
    assert_eq!([true, false].map(|wipes_spare| voters(None, wipes_spare)), [3, 3]);
    assert_eq!([true, false].map(|wipes_spare| voters(Some(OmittedRule::KeptPart), wipes_spare)), [2, 4]);
}

/// The primary dies before the exchange is confirmed. The old rule then needs the vote of the node that was gone.
#[test]
fn a_voter_that_is_becoming_a_spare_still_votes() {
    let run = |omitted| {
        let (mut w, first, other) = with_spare(omitted, (3, 0), Mode::Quorum);
        let third = 3 - first - other;
        w.crash(other);
        let is_pending = |w: &World| w.nodes[third].disk.promise.configuration.as_ref().is_some_and(|c| !c.confirmed);
        assert_eq!(w.run(2 * AFTER, is_pending), Ok(true));
        w.crash(first);
        w.start(other);
        writes(&mut w)
    };
    assert!(run(None));
    assert!(!run(Some(OmittedRule::FormerVoter)));
}

/// The spare has not stored the configuration of the exchange. Only the answers to its probes say that it has the vote.
#[test]
fn a_spare_leads_although_it_has_missed_its_exchange() {
    let (mut w, first, other) = with_spare(None, (2, 1), Mode::Sync);
    w.crash(other);
    wait(&mut w, ms(1500));
    let missed = w.nodes[SPARE].disk.promise.configuration.clone();
    wait(&mut w, AFTER);
    assert_eq!(part(&w, SPARE), Some(Part::Voter));
    [first, SPARE].iter().for_each(|i| w.crash(*i));
    w.nodes[SPARE].disk.promise.configuration = missed;
    w.start(SPARE);
    assert!(writes(&mut w));
}

#[test]
fn a_removed_node_rejoins_only_at_its_next_start() {
    let (mut w, first, other) = with_spare(None, (3, 0), Mode::Quorum);
    let restart = |w: &mut World| {
        w.crash(other);
        w.start(other);
        wait(w, ms(3000));
    };
    w.nodes[other].start.rejoin = true;
    restart(&mut w);
    w.event(first, Event::Change(ConfigurationChange::Remove(w.nodes[other].start.node)));
    wait(&mut w, ms(5000));
    assert_eq!(part(&w, other), None);
    w.nodes[other].start.rejoin = false;
    restart(&mut w);
    assert_eq!(part(&w, other), None);
    w.nodes[other].start.rejoin = true;
    restart(&mut w);
    assert_eq!(part(&w, other), Some(Part::Voter));
}

/// Only the new node receives the configuration with its join before the primary dies.
#[test]
fn a_node_joins_again_if_a_failover_has_undone_its_join() {
    let mut w = cluster_without(None, 1, (3, 0), Mode::Quorum);
    let first = primary(&w);
    let new = 3;
    let others = (0..3).filter(|i| *i != first);
    w.start(new);
    w.network.cuts.extend(others.clone().flat_map(|i| [(first, i), (i, first)]));
    assert_eq!(w.run(ms(900), |w| w.core(new).is_some_and(Core::is_being_added)), Ok(true));
    w.crash(first);
    w.network.cuts.clear();
    wait(&mut w, ms(10_000));
    assert_eq!(part(&w, new), Some(Part::Voter));
}
