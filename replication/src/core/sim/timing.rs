//! How long elections take, and what must not cause one.

use std::time::Duration;

use super::scenario::{Fault, FaultMix, clients, create, move_to_new_address};
use super::world::{SimNode, World, ms};
use crate::core::{Core, Event, ForcedPromotion, OmittedRule, SYNC_TIME_MAX};
use crate::rule::{Mode, NodeId, Part};

/// A cluster that works, with instant disks.
fn cluster(seed: u64, nodes: (u64, u64), mode: Mode) -> World {
    cluster_without(None, seed, nodes, mode)
}

pub(super) fn cluster_without(rule: Option<OmittedRule>, seed: u64, nodes: (u64, u64), mode: Mode) -> World {
    const NO_FAULTS: &[(u64, Fault)] = &[];
    let mut w = World::new(seed, rule);
    w.sync_time = Duration::ZERO;
    w.network.delay = Duration::from_micros(200);
    create(
        &mut w,
        &FaultMix { nodes: Some(nodes), mode: Some(mode), faults: NO_FAULTS, gap: ms(1), crashes_at_start: 0 },
    );
    writes(&mut w);
    let is_whole = |w: &World| {
        let mut primaries = (0..3).filter_map(|i| w.core(i)).filter(|core| core.leads().is_some());
        primaries.any(|core| core.rule().is_some_and(|rule| !rule.is_degraded()))
    };
    assert_eq!(w.run(ms(5000), |w| w.ledger.acknowledged() > 100 && is_whole(w)), Ok(true));
    w
}

fn writes(w: &mut World) {
    (0..w.nodes.len()).for_each(|i| w.write(i));
    w.after(ms(2), writes);
}

pub(super) fn primary(w: &World) -> usize {
    (0..w.nodes.len()).find(|i| w.core(*i).and_then(Core::leads).is_some()).unwrap()
}

/// Time until a record is committed in a new epoch.
fn time_to_commit(w: &mut World, limit: Duration) -> Duration {
    let began = w.now;
    let epoch = w.ledger.last_epoch();
    assert_eq!(w.run(limit, |w| w.ledger.last_epoch() > epoch), Ok(true), "no commit within {limit:?}");
    w.now - began
}

#[test]
fn a_killed_primary_is_replaced_within_350_ms() {
    for mode in [Mode::Quorum, Mode::Sync] {
        let times = (0..50).map(|seed| {
            let mut w = cluster(seed, (3, 0), mode);
            let primary = primary(&w);
            w.crash(primary);
            (time_to_commit(&mut w, ms(3000)), seed)
        });
        let slowest = times.max().unwrap();
        assert!(slowest.0 <= ms(350), "{mode}: {:?} with seed {}", slowest.0, slowest.1);
    }
}

/// A voter that has not learned of the confirmation still needs a majority of the two old voters.
#[test]
fn the_primary_may_fail_as_soon_as_it_says_so_after_a_join() {
    for seed in 0..20 {
        let mut w = cluster(seed, (2, 0), Mode::Quorum);
        let primary = primary(&w);
        w.start(2);
        assert_eq!(
            w.run(ms(10_000), |w| w.core(primary).unwrap().survival().unwrap().tolerated_failures() == 1),
            Ok(true),
            "seed {seed}"
        );
        w.crash(primary);
        time_to_commit(&mut w, ms(3000));
    }
}

/// The first release stored votes, but neither disks nor a configuration. A start of all nodes creates the cluster again.
#[test]
fn the_newest_log_creates_the_cluster_after_an_upgrade_from_the_first_release() {
    for seed in 0..6 {
        let mut w = cluster(seed, (3, 0), Mode::Quorum);
        let behind = (primary(&w) + 1) % 3;
        w.nodes[behind].disk.stream_gap = ms(100_000);
        assert_eq!(w.run(ms(500), |_| false), Ok(false));
        (0..3).for_each(|i| w.crash(i));
        for SimNode { disk, .. } in &mut w.nodes {
            disk.stream_gap = Duration::ZERO;
            disk.promise.configuration = None;
            disk.promise.primary = None;
        }
        let needed = w.ledger.acknowledged();
        assert!(w.nodes[behind].disk.records().len() < needed);
        w.start(behind);
        assert_eq!(w.run(ms(3000), |_| false), Ok(false));
        assert_eq!(w.core(behind).and_then(Core::rule), None, "the log of one node is not enough");
        (0..3).filter(|i| *i != behind).for_each(|i| w.start(i));
        time_to_commit(&mut w, ms(5000));
        assert!(w.run(ms(5000), |w| w.nodes.iter().take(3).all(|n| n.disk.commit > needed)).unwrap());
    }
}

/// The format is raised with the last upgrade, and not while an old release may still run somewhere.
#[test]
fn the_last_upgraded_member_raises_the_format() {
    let mut w = cluster(1, (2, 1), Mode::Sync);
    let format = |w: &World| w.core(primary(w)).and_then(Core::configuration).map(|c| c.format);
    let install = |w: &mut World, i: usize, reads| {
        w.crash(i);
        w.nodes[i].reads = reads;
        w.start(i);
        assert_eq!(w.run(ms(3000), |_| false), Ok(false));
    };
    install(&mut w, 0, 2);
    install(&mut w, 1, 2);
    assert_eq!(format(&w), Some(1));
    // The old release returns, and is replaced again.
    install(&mut w, 1, 1);
    install(&mut w, 2, 2);
    assert_eq!(format(&w), Some(1));
    w.crash(1);
    w.nodes[1].reads = 2;
    w.start(1);
    assert_eq!(w.run(ms(500), |_| false), Ok(false));
    w.crash(1);
    assert_eq!(w.run(ms(3000), |_| false), Ok(false));
    assert_eq!(format(&w), Some(1), "a member that is down may return with the old release");
    w.start(1);
    assert_eq!(w.run(ms(3000), |_| false), Ok(false));
    assert_eq!(format(&w), Some(2));
}

#[test]
fn a_vanished_primary_is_replaced_within_1500_ms() {
    for seed in 0..20 {
        let mut w = cluster(seed, (2, 1), Mode::Sync);
        let primary = primary(&w);
        w.network.cuts = (0..3).flat_map(|i| [(i, primary), (primary, i)]).collect();
        let time = time_to_commit(&mut w, ms(5000));
        assert!(time <= ms(1500), "{time:?} with seed {seed}");
    }
}

#[test]
fn a_primary_with_a_stuck_disk_hands_over() {
    let mut w = cluster(1, (3, 0), Mode::Quorum);
    let primary = primary(&w);
    w.nodes[primary].disk.stuck_until = w.now + ms(60_000);
    // The majority goes on committing until the disk counts as stuck.
    let time = time_to_commit(&mut w, ms(5000));
    assert!(time <= ms(3200), "{time:?}");
}

/// Replicas with a stuck disk leave the in-sync set once, and return a second after the disk works again.
#[test]
fn a_stuck_disk_counts_as_one_departure() {
    for seed in 0..20 {
        let mut w = cluster(seed, (2, 1), Mode::Sync);
        let primary = primary(&w);
        let is_degraded = |w: &World| w.core(primary).and_then(Core::rule).is_some_and(|rule| rule.is_degraded());
        w.nodes[1 - primary].disk.stuck_until = w.now + ms(8000);
        let works_again = w.now + ms(8000);
        assert_eq!(w.run(ms(4000), is_degraded), Ok(true));
        let returns = |w: &World| !is_degraded(w);
        let rest = works_again - w.now;
        assert_eq!(w.run(rest, returns), Ok(false), "the disk is still stuck, seed {seed}");
        assert_eq!(w.run(ms(1600), returns), Ok(true), "the disk works again, seed {seed}");
    }
}

#[test]
fn handing_over_takes_less_than_100_ms() {
    for seed in 0..50 {
        let mut w = cluster(seed, (3, 0), Mode::Quorum);
        let primary = primary(&w);
        w.event(primary, Event::HandOver { to: None, patience: Duration::ZERO });
        let time = time_to_commit(&mut w, ms(3000));
        assert!(time <= ms(100), "{time:?} with seed {seed}");
    }
}

#[test]
fn the_chosen_node_takes_over_although_an_admitted_write_is_late() {
    for seed in 0..120 {
        let mut w = cluster(seed, (3, 0), Mode::Quorum);
        let old = primary(&w);
        let chosen = (old + 1) % 3;
        w.event(old, Event::HandOver { to: Some(NodeId(chosen as u64 + 1)), patience: Duration::ZERO });
        w.after(Duration::from_micros(100 * seed), move |w| w.append_admitted(old));
        let time = time_to_commit(&mut w, ms(3000));
        assert!(primary(&w) == chosen && time <= ms(100), "node {} after {time:?}, seed {seed}", primary(&w) + 1);
    }
}

#[test]
fn slow_syncs_cause_no_election() {
    for mode in [Mode::Quorum, Mode::Sync, Mode::SemiSync { k: 1 }] {
        for seed in 0..3 {
            let mut w = cluster(seed, (3, 0), mode);
            w.nodes.iter_mut().for_each(|n| n.disk.slow = ms(300));
            assert_eq!(w.run(ms(30_000), |w| w.ledger.epochs() > 1), Ok(false), "{mode}, seed {seed}");
        }
    }
}

/// Clusters in which the syncs of all nodes, or of one, take as long as they may. Each comes with a description.
fn with_slow_disks() -> impl Iterator<Item = (World, String)> {
    (0..24).map(|seed| {
        let (nodes, mode) = [((3, 0), Mode::Quorum), ((3, 0), Mode::Sync), ((2, 1), Mode::Sync)][seed % 3];
        let slow = [0..3, 0..1, 1..2, 2..3][seed % 4].clone();
        let mut w = cluster(seed as u64, nodes, mode);
        slow.clone().for_each(|i| w.nodes[i].disk.delay = SYNC_TIME_MAX);
        (w, format!("seed {seed}: {nodes:?} in mode {mode}, with slow disks {slow:?}"))
    })
}

#[test]
fn slow_disks_elect_a_primary_that_stays_and_its_commit_resets_the_timeout() {
    for (mut w, what) in with_slow_disks() {
        println!("{what}");
        w.crash(primary(&w));
        println!("{:?}", time_to_commit(&mut w, ms(15_000)));
        let epochs = w.ledger.epochs();
        assert_eq!(w.run(ms(5000), |w| w.ledger.epochs() > epochs), Ok(false));
        assert!((0..3).filter_map(|i| w.core(i)).all(|core| core.election_timeout() == ms(500)));
    }
}

#[test]
fn the_chosen_node_takes_over_with_slow_disks() {
    for (mut w, what) in with_slow_disks() {
        let old = primary(&w);
        let chosen = usize::from(old == 0);
        let epoch = w.ledger.last_epoch();
        w.event(old, Event::HandOver { to: Some(NodeId(chosen as u64 + 1)), patience: Duration::ZERO });
        time_to_commit(&mut w, ms(6000));
        assert_eq!(w.run(ms(5000), |_| false), Ok(false));
        assert_eq!((primary(&w), w.ledger.last_epoch()), (chosen, epoch.map(|e| e.next())), "{what}");
    }
}

#[test]
fn voters_do_not_wait_long_for_a_successor_that_has_crashed() {
    let mut w = cluster(1, (3, 0), Mode::Quorum);
    let old = primary(&w);
    let chosen = (old + 1) % 3;
    w.event(old, Event::HandOver { to: Some(NodeId(chosen as u64 + 1)), patience: Duration::ZERO });
    assert_eq!(w.run(ms(100), |w| w.core(old).unwrap().leads().is_none()), Ok(true));
    w.crash(chosen);
    time_to_commit(&mut w, ms(700));
}

#[test]
fn nodes_that_were_all_moved_find_each_other() {
    let mut w = cluster(1, (2, 1), Mode::Sync);
    (0..3).for_each(|i| w.crash(i));
    (0..3).for_each(|i| move_to_new_address(&mut w, i));
    (0..3).for_each(|i| w.start(i));
    time_to_commit(&mut w, ms(3000));
    let rule = w.core(primary(&w)).and_then(Core::rule).unwrap();
    let are_new = rule.members.iter().zip(&w.nodes).all(|(m, node)| m.addr == node.start.addr);
    assert!(are_new, "{rule:?}");
}

/// The old primary holds a lease of one other node only. That node must keep it, although an operator promotes it.
#[test]
fn a_promoted_node_keeps_its_lease() {
    let mut w = cluster(1, (3, 0), Mode::Quorum);
    let primary = primary(&w);
    let next = (primary + 1) % 3;
    let third = (primary + 2) % 3;
    clients(&mut w);
    w.network.cuts = [(primary, third), (third, primary)].into();
    assert_eq!(w.run(ms(400), |_| false), Ok(false));
    w.network.cuts.extend([(primary, next), (next, primary)]);
    [next, third].iter().for_each(|i| w.event(*i, Event::PrimaryGone));
    for _ in 0..200 {
        w.event(next, Event::Force(ForcedPromotion::default()));
        assert_eq!(w.run(ms(3), |_| false), Ok(false));
    }
    assert!(w.ledger.epochs() > 1);
}

#[test]
fn a_learner_leads_when_all_voters_are_declared_destroyed() {
    let mut w = cluster(1, (3, 0), Mode::Quorum);
    w.nodes[3].start.part = Part::Learner;
    w.start(3);
    let has_all = |w: &World| w.nodes[3].disk.commit >= w.ledger.acknowledged();
    assert!(w.run(ms(5000), |w| w.core(3).is_some_and(|core| core.myself().is_some()) && has_all(w)).unwrap());
    (0..3).for_each(|i| w.crash(i));
    assert_eq!(w.run(ms(3000), |_| false), Ok(false));
    let epochs = w.ledger.epochs();
    let mut promote = |accept_loss, destroyed: &[u64]| {
        let destroyed = destroyed.iter().map(|n| NodeId(*n)).collect();
        w.event(3, Event::Force(ForcedPromotion { accept_loss, destroyed, decides: false }));
        w.run(ms(1000), |w| w.ledger.epochs() > epochs)
    };
    assert_eq!(promote(false, &[1, 2, 3]), Ok(false));
    assert_eq!(promote(true, &[]), Ok(false));
    assert_eq!(promote(true, &[1, 2]), Ok(false), "node 3 may have every record");
    assert_eq!(promote(true, &[1, 2, 3]), Ok(true));
    let needed = w.ledger.acknowledged();
    assert!(w.run(ms(1000), |w| w.ledger.acknowledged() > needed).unwrap());
    let members = &w.core(3).and_then(Core::rule).unwrap().members;
    assert_eq!(members.iter().map(|m| (m.node, m.part)).collect::<Vec<_>>(), [(NodeId(4), Part::Voter)]);
}

#[test]
fn the_last_node_leads_when_the_others_are_declared_destroyed() {
    let mut w = cluster(1, (2, 1), Mode::Sync);
    let primary = primary(&w);
    let last = 1 - primary;
    [primary, 2].iter().for_each(|i| w.crash(*i));
    let epoch = w.ledger.last_epoch();
    assert_eq!(w.run(ms(5000), |w| w.ledger.last_epoch() > epoch), Ok(false), "one of three voters is no majority");
    let destroyed = [primary, 2].iter().map(|i| w.nodes[*i].start.node).collect::<Vec<NodeId>>();
    w.event(last, Event::Force(ForcedPromotion { accept_loss: false, destroyed, decides: false }));
    time_to_commit(&mut w, ms(1000));
    assert_eq!(w.core(last).and_then(Core::rule).map(|r| r.members.len()), Some(1));
}
