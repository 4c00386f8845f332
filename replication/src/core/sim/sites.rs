//! Two data centers and a witness in mode `sync`: who leaves the in-sync set, and when (R12, R39).

use std::time::Duration;

use super::scenario::{ANYTHING, FaultMix, clients, create, lose_disk};
use super::world::{World, ms};
use crate::core::{ConfigurationChange, Event};
use crate::rule::{Mode, NodeId, Part};
use crate::survival::{CommitBlocker, DurabilityImpact, FailureImpact};

const WAIT: Duration = ms(20_000);

/// Starts a cluster and its clients. Each letter is the zone of a node, and a capital is a witness.
pub(super) fn in_zones(w: &mut World, layout: &str, mode: Mode, min_in_sync: u8, degrade_after: Duration) {
    let witnesses = layout.chars().filter(char::is_ascii_uppercase).count() as u64;
    create(w, &FaultMix { nodes: Some((layout.len() as u64 - witnesses, witnesses)), mode: Some(mode), ..ANYTHING });
    for (i, zone) in layout.to_lowercase().chars().enumerate() {
        w.crash(i);
        let start = &mut w.nodes[i].start;
        start.zone = zone.into();
        start.min_in_sync = min_in_sync;
        start.degrade_after = degrade_after;
        w.nodes[i].reads = 2;
        w.start(i);
    }
    clients(w);
    wait(w, ms(3000));
}

/// Ends nodes for good. Nothing tells the others.
pub(super) fn destroy(w: &mut World, nodes: &[usize]) {
    for i in nodes {
        w.nodes[*i].process = None;
        w.nodes[*i].life += 1;
    }
}

/// Writes to every node, and returns whether a record is committed in time.
pub(super) fn commits_within(w: &mut World, time: Duration) -> Result<bool, String> {
    let before = w.ledger.acknowledged();
    (0..w.nodes.len()).for_each(|i| w.write(i));
    w.run(time, |w| w.ledger.acknowledged() > before)
}

fn cluster(layout: &str, min_in_sync: u8, degrade_after: Duration) -> World {
    let mut w = World::new(1, None);
    in_zones(&mut w, layout, Mode::Sync, min_in_sync, degrade_after);
    assert!(w.core(0).unwrap().leads().is_some());
    w
}

fn wait(w: &mut World, time: Duration) {
    assert_eq!(w.run(time, |_| false), Ok(false));
}

/// Returns the whole seconds until the next commit, or `None` after a minute.
fn pause(w: &mut World) -> Option<u64> {
    let began = w.now;
    wait(w, ms(100));
    commits_within(w, ms(60_000)).unwrap().then(|| (w.now - began).as_secs())
}

fn stall(w: &mut World, nodes: &[usize]) {
    let others = (0..w.nodes.len()).filter(|i| !nodes.contains(i));
    w.network.cuts = others.flat_map(|a| nodes.iter().flat_map(move |b| [(a, *b), (*b, a)])).collect();
}

/// Restarts a node until R13 keeps it out of the in-sync set for half a minute, although it has caught up.
fn flap(w: &mut World, i: usize) {
    for _ in 0..6 {
        assert_eq!(w.run(ms(20_000), |w| !w.core(0).unwrap().rule().unwrap().is_degraded()), Ok(true));
        w.crash(i);
        wait(w, ms(1500));
        w.start(i);
    }
    wait(w, ms(500));
}

#[test]
fn a_member_that_has_caught_up_replaces_one_that_only_the_minimum_keeps() {
    let mut w = cluster("aabbC", 2, ms(0));
    flap(&mut w, 1);
    destroy(&mut w, &[2, 3]);
    assert!(matches!(pause(&mut w), Some(..=1)));

    for returns in [2, 3] {
        let mut w = cluster("aabbC", 3, ms(0));
        destroy(&mut w, &[2, 3]);
        assert_eq!(pause(&mut w), None);
        w.start(returns);
        assert!(matches!(pause(&mut w), Some(..=1)), "{returns}");
    }
}

#[test]
fn a_member_is_also_replaced_before_the_first_commit_of_an_epoch() {
    let mut w = cluster("aabbC", 3, ms(0));
    destroy(&mut w, &[0, 1]);
    assert_eq!(pause(&mut w), None);
    let primary = super::timing::primary(&w);
    assert_eq!(w.core(primary).unwrap().survival().unwrap().commit_blocker(), Some(CommitBlocker::TooFewCopies(2)));
    destroy(&mut w, &[5 - primary]);
    (0..2).for_each(|i| w.start(i));
    assert!(matches!(pause(&mut w), Some(..=2)));
}

#[test]
fn a_stall_before_a_loss_costs_nothing_only_with_the_wait() {
    for degrade_after in [WAIT, ms(0)] {
        let mut w = cluster("aabbC", 2, degrade_after);
        stall(&mut w, &[2, 3]);
        wait(&mut w, ms(5000));
        destroy(&mut w, &[0, 1]);
        stall(&mut w, &[]);
        assert_eq!(w.nodes[2..].iter().any(|n| w.ledger.is_in(n.disk.records())), degrade_after == WAIT);
        assert_eq!(matches!(pause(&mut w), Some(..=2)), degrade_after == WAIT);
    }
}

/// A layout, its minimum, and what happens to it.
type Case = (&'static str, u8, fn(&mut World));

fn add_spare(w: &mut World, zone: &str) {
    w.nodes[3].start.part = Part::Spare;
    w.nodes[3].start.zone = zone.into();
    w.nodes[3].reads = 2;
    w.start(3);
    w.event(0, Event::Change(ConfigurationChange::SpareAfter(ms(2000))));
    wait(w, ms(2000));
}

#[test]
fn every_automatic_removal_of_the_last_member_in_another_zone_waits() {
    let cases: [Case; 7] = [
        ("aabbC", 2, |w| stall(w, &[2, 3])),
        ("abC", 1, |w| w.nodes[1].disk.stuck_until = w.now + 3 * WAIT),
        ("aabbC", 2, |w| {
            flap(w, 1);
            stall(w, &[2, 3]);
        }),
        ("abC", 1, |w| {
            add_spare(w, "a");
            stall(w, &[1]);
        }),
        ("abC", 1, |w| {
            lose_disk(w, 1);
            w.nodes[1].disk.stream_gap = 3 * WAIT;
            w.start(1);
        }),
        ("aabbC", 2, |w| {
            stall(w, &[2, 3]);
            w.crash(0);
            w.start(0);
        }),
        ("aaabC", 2, |w| destroy(w, &[0, 3])),
    ];
    let pauses = cases.map(|(layout, min_in_sync, fault)| {
        let mut w = cluster(layout, min_in_sync, WAIT);
        fault(&mut w);
        pause(&mut w)
    });
    assert!(pauses.iter().all(|seconds| matches!(seconds, Some(19..=22))), "{pauses:?}");
}

fn cost_of_first_zone(w: &World) -> FailureImpact {
    w.core(0).unwrap().survival().unwrap().zones().next().unwrap().1
}

#[test]
fn an_empty_disk_is_no_copy_but_ends_the_wait_when_it_has_caught_up() {
    let mut w = cluster("abC", 1, WAIT);
    lose_disk(&mut w, 1);
    w.nodes[1].disk.stream_gap = 3 * WAIT;
    w.start(1);
    wait(&mut w, ms(12_000));
    assert_eq!(cost_of_first_zone(&w).durability, DurabilityImpact::AtRisk);
    w.nodes[1].disk.stream_gap = Duration::ZERO;
    assert_eq!((pause(&mut w), cost_of_first_zone(&w).durability), (Some(0), DurabilityImpact::Safe));
}

#[test]
fn nothing_waits_if_another_zone_keeps_a_copy_or_an_operator_decides() {
    let cases: [Case; 6] = [
        ("aabbC", 2, |w| destroy(w, &[1, 2])),
        ("aabbC", 2, |w| destroy(w, &[0, 1])),
        ("aaa", 1, |w| destroy(w, &[1])),
        ("aabbC", 2, |w| {
            flap(w, 2);
            destroy(w, &[3]);
        }),
        ("abC", 1, |w| {
            add_spare(w, "b");
            destroy(w, &[1]);
        }),
        ("aabbC", 2, |w| {
            destroy(w, &[2, 3]);
            wait(w, ms(5000));
            let outage = w.core(0).unwrap().survival().unwrap().commit_blocker();
            let Some(CommitBlocker::WaitsFor(node @ NodeId(3 | 4), left)) = outage else { panic!("{outage:?}") };
            assert!(left.abs_diff(ms(15_000)) < ms(500), "{left:?}");
            assert_eq!(cost_of_first_zone(w).relies_on, Some(node));
            w.event(0, Event::Change(ConfigurationChange::Remove(node)));
        }),
    ];
    let pauses = cases.map(|(layout, min_in_sync, fault)| {
        let mut w = cluster(layout, min_in_sync, WAIT);
        fault(&mut w);
        pause(&mut w)
    });
    assert!(pauses.iter().all(|seconds| matches!(seconds, Some(..=2))), "{pauses:?}");
}
