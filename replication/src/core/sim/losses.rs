//! Holds the primary to its promises: a random node or zone is destroyed, and must cost no more than [`SurvivalFacts::if_lost`] said.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_tasks::sim::seeds;

use super::scenario::{ANYTHING, Fault, FaultMix, describe, faults};
use super::sites::{commits_within, destroy, in_zones};
use super::world::{World, ms};
use crate::rule::{Member, Mode, NodeId};
use crate::survival::{AvailabilityImpact, DurabilityImpact, FailureImpact, SurvivalFacts};

const LAYOUTS: [&str; 9] = ["aabbC", "aabbC", "aabbC", "abC", "aab", "abb", "abc", "aabbc", "aaabb"];

/// What happens before the loss.
const BEFORE: FaultMix = FaultMix {
    faults: &[
        (4, Fault::Crash),
        (4, Fault::CutOff),
        (3, Fault::Vanish),
        (2, Fault::SlowStream),
        (2, Fault::ChangeMode),
        (1, Fault::Bound),
        (1, Fault::Remove),
        (1, Fault::HandOver),
    ],
    gap: ms(1500),
    ..ANYTHING
};

fn pick<T: Clone>(w: &World, all: &[T]) -> T {
    all[usize::try_from(w.below(all.len() as u64)).unwrap()].clone()
}

/// Returns what the primary knows, unless that is outdated by a fault that it cannot have noticed yet.
fn promises(w: &World) -> Option<SurvivalFacts> {
    let (i, core) = (0..w.nodes.len()).find_map(|i| Some((i, w.core(i).filter(|c| c.leads().is_some())?)))?;
    let crate::core::Role::Primary(state) = core.role() else { return None };
    let survival = core.survival().filter(|_| !state.is_handing_over())?;
    let is_as_known = |other: usize| {
        let disk = w.nodes[other].disk.promise.disk;
        let is_recent = |at| w.clock(i).saturating_sub(at) < ms(200);
        let answers = other == i || state.peers.get(&disk).and_then(|peer| peer.last_heard_at).is_some_and(is_recent);
        let follows = w.core(other).is_some_and(|c| c.promise().epoch == state.epoch && c.primary_is_alive());
        w.nodes[other].disk.promise.epoch <= state.epoch && (answers && follows || !survival.caught_up.contains(&disk))
    };
    (0..w.nodes.len()).all(is_as_known).then_some(survival)
}

/// Returns the promise that was checked, if the cluster had a primary.
fn lose_one(seed: u64) -> Result<Option<FailureImpact>, String> {
    let mut w = World::new(seed, None);
    let layout = pick(&w, &LAYOUTS);
    let mode = pick(&w, &[Mode::Sync, Mode::Sync, Mode::Sync, Mode::Quorum, Mode::SemiSync { k: 1 }]);
    let min_in_sync = pick(&w, &[1, 2, 2, if layout == "abC" { 1 } else { 3 }]);
    let degrade_after = pick(&w, &[ms(0), ms(0), ms(6000)]);
    in_zones(&mut w, layout, mode, min_in_sync, degrade_after);
    faults(&mut w, BEFORE);
    w.run(w.time_below(ms(8000)), |_| false)?;
    if w.chance(50) {
        // A change takes only milliseconds, so a random moment would hardly ever meet one.
        w.run(ms(3000), |w| {
            (0..w.nodes.len()).filter_map(|i| w.core(i)).any(|c| c.leads().is_some() && !c.is_change_complete())
        })?;
        w.run(w.time_below(ms(30)), |_| false)?;
    }
    w.run(ms(5000), |w| promises(w).is_some())?;
    let Some(survival) = promises(&w) else { return Ok(None) };
    let in_zone = |zone: &str| w.nodes.iter().filter(|n| n.start.zone == zone).map(|n| n.start.node).collect();
    let zones = survival.zones().map(|(zone, impact)| (in_zone(zone), impact));
    let rows: Vec<_> = zones.chain(survival.nodes().map(|(node, impact)| (vec![node], impact))).collect();
    let (lost, impact) = pick(&w, &rows);
    compare(&mut w, &survival, &lost, impact)
        .map_err(|why| format!("{layout} without {lost:?}, {impact:?}: {why}{}", describe(&w)))?;
    Ok(Some(impact))
}

fn compare(w: &mut World, survival: &SurvivalFacts, lost: &[NodeId], impact: FailureImpact) -> Result<(), String> {
    let mut rest = w.nodes.iter().filter(|n| !lost.contains(&n.start.node)).map(|n| &n.disk);
    // A primary that survives completes its sync.
    let kept = |disk: &super::world::Disk| {
        if disk.promise.disk == survival.rule().primary { disk.records().len() } else { disk.synced }
    };
    if impact.durability != DurabilityImpact::AtRisk && !rest.any(|disk| w.ledger.is_in(&disk.records()[..kept(disk)]))
    {
        return Err("a committed record is lost".into());
    }
    w.is_healing = true;
    w.network.cuts.clear();
    for i in 0..w.nodes.len() {
        w.nodes[i].disk.stream_gap = Duration::ZERO;
        // No promise may depend on a node that is down or behind.
        if lost.contains(&w.nodes[i].start.node) || !survival.caught_up.contains(&w.nodes[i].disk.promise.disk) {
            destroy(w, &[i]);
        }
    }
    w.run(ms(100), |_| false)?;
    let may_return = |m: &Member| survival.rule().is_degraded() && !m.in_sync && lost.contains(&m.node);
    let is_settled = survival.configuration.confirmed
        && !survival.rule().members.iter().any(may_return)
        && survival.caught_up.iter().all(|d| survival.informed.contains(d));
    match impact.availability {
        AvailabilityImpact::Continue if !commits_within(w, ms(700))? => Err("writes pause".into()),
        AvailabilityImpact::Resume if !commits_within(w, impact.wait + ms(4000))? => Err("writes do not resume".into()),
        // During a change, the outcome depends on the messages that are on their way.
        AvailabilityImpact::Stop if is_settled && commits_within(w, ms(4000))? => Err("writes do not stop".into()),
        _ => Ok(()),
    }
}

#[test]
fn a_loss_costs_what_the_primary_has_said() {
    let mut seen = BTreeMap::new();
    for seed in seeds::chosen(0..400) {
        let impact = seeds::passed(seed, lose_one(seed));
        *seen.entry(impact.map(|impact| (impact.durability, impact.availability))).or_insert(0) += 1;
    }
    println!("{seen:?}");
    assert!(seeds::is_given() || seen.len() >= 6, "too few kinds of promises were checked");
}
