//! The rules for zones: with the same nodes, no other mode or choice of voters should make the loss of a zone cheaper.
//!
//! They compare clusters in which all is well, so they give no advice while a voter is down or behind. Other findings report that.

use std::time::Duration;

use mainstay_replication::policy::Policy;
use mainstay_replication::rule::{CommitRule, Member, Mode, Part};
use mainstay_replication::survival::{AvailabilityImpact, DurabilityImpact, SurvivalFacts};

use crate::facts::{PrimaryFacts, mode_text};
use crate::format::time;
use crate::{Finding, Kind, spares};

pub(super) fn findings(p: &PrimaryFacts) -> Option<Finding> {
    let rule = p.rule().filter(|rule| !rule.zones().is_empty())?;
    if p.members.iter().any(|m| m.votes() && !m.caught_up) {
        return None;
    }
    misplaced_votes(p, &rule).or_else(|| better_mode(p, &rule))
}

/// What the loss of a zone costs.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ZoneCost {
    data: DurabilityImpact,
    stops_writes: bool,
}

/// Returns the cost of each zone.
fn costs(rule: &CommitRule) -> Vec<ZoneCost> {
    SurvivalFacts::healthy(rule.clone())
        .zones()
        .map(|(_, cost)| ZoneCost {
            data: cost.durability,
            stops_writes: cost.availability == AvailabilityImpact::Stop,
        })
        .collect()
}

fn worst(rule: &CommitRule) -> ZoneCost {
    let costs = costs(rule);
    ZoneCost {
        data: costs.iter().map(|cost| cost.data).fold(DurabilityImpact::Safe, Ord::max),
        stops_writes: costs.iter().any(|cost| cost.stops_writes),
    }
}

/// Whether one zone alone can commit. If so, a stall before the loss of that zone can cost data that the table calls
/// safe now.
fn commits_in_one_zone(rule: &CommitRule) -> bool {
    SurvivalFacts::healthy(rule.clone()).can_commit_in_one_zone()
}

fn is_better(new: &[ZoneCost], old: &[ZoneCost]) -> bool {
    new != old && new.iter().zip(old).all(|(new, old)| new.data <= old.data && new.stops_writes <= old.stops_writes)
}

/// Describes the benefit of the commit rule `new` over `old`.
fn gain(old: &CommitRule, new: &CommitRule) -> &'static str {
    let before = worst(old);
    let after = worst(new);
    match after.data {
        DurabilityImpact::Safe | DurabilityImpact::Bounded if before.stops_writes && !after.stops_writes => {
            "the cluster would survive the loss of any one zone"
        }
        DurabilityImpact::Safe if before.data != DurabilityImpact::Safe => {
            "the data would be safe if any one zone were lost"
        }
        _ if commits_in_one_zone(old) && !commits_in_one_zone(new) => "each commit would need two zones",
        _ => "the loss of a zone would cost less",
    }
}

/// Suggests moving votes to spares in other zones. A spare keeps a vote even when the zone of the former voter has
/// returned (R30).
fn misplaced_votes(p: &PrimaryFacts, present: &CommitRule) -> Option<Finding> {
    let ready = spares::ready(p);
    let mut rule = present.clone();
    let mut best = present.clone();
    let mut commands = Vec::new();
    let mut needed = 0;
    while let Some(VoteMove { voter, spare }) = next_move(&rule, &ready) {
        rule.members.retain(|m| m.node.0 != voter);
        rule.members.iter_mut().filter(|m| m.node.0 == spare).for_each(|m| m.part = Part::Voter);
        commands.push(format!("`mainstay cluster replace {voter} --with {spare}`"));
        let new = worst(&rule);
        let old = worst(&best);
        if is_better(&[new], &[old]) || new == old && commits_in_one_zone(&best) && !commits_in_one_zone(&rule) {
            best = rule.clone();
            needed = commands.len();
        }
    }
    let commands = commands[..needed].join(" and ");
    let text = format!(
        "too many voters share a zone, while a spare runs in another one. After {commands}, {}",
        gain(present, &best)
    );
    (needed > 0).then(|| Finding::new(Kind::VoteMisplaced, text))
}

/// The IDs of two nodes that exchange their parts.
struct VoteMove {
    voter: u64,
    spare: u64,
}

/// Returns a move that would spread the votes more evenly.
fn next_move(rule: &CommitRule, ready: &[u64]) -> Option<VoteMove> {
    let votes = |of: &&Member| rule.members.iter().filter(|m| m.part.votes() && m.zone == of.zone).count();
    let with_part = |part| rule.members.iter().filter(move |m| m.part == part && !m.zone.is_empty());
    let voter = with_part(Part::Voter).filter(|m| m.disk != rule.primary).max_by_key(votes)?;
    let spare = with_part(Part::Spare).filter(|m| ready.contains(&m.node.0)).min_by_key(votes)?;
    (votes(&voter) > votes(&spare) + 1).then_some(VoteMove { voter: voter.node.0, spare: spare.node.0 })
}

/// Suggests a mode in which the loss of a zone costs less. It never offers a lower minimum in mode `sync`: the operator
/// has chosen to stop writes instead of risking them in a stall.
fn better_mode(p: &PrimaryFacts, present: &CommitRule) -> Option<Finding> {
    let modes =
        [(Mode::Quorum, 1), (Mode::Sync, 2), (Mode::Sync, 1)].into_iter().filter(|(mode, _)| *mode != present.mode);
    let rules =
        modes.map(|(mode, min_in_sync)| CommitRule { mode, min_in_sync, policy: Policy::default(), ..present.clone() });
    let best = rules.fold(present.clone(), |best, rule| {
        if rule.check().is_ok() && is_better(&costs(&rule), &costs(&best)) { rule } else { best }
    });
    let mode = mode_text(best.mode, Some(best.min_in_sync));
    let limit = match p.degrade_after_ms.filter(|ms| *ms > 0).map(Duration::from_millis) {
        _ if best.mode != Mode::Sync || !commits_in_one_zone(&best) => String::new(),
        Some(wait) => {
            format!(". Between the zones, a stall of more than {} can still lose writes", time::duration(wait))
        }
        None => ". Also set node.degrade_after, or a stall between the zones can still lose writes".to_owned(),
    };
    let text = format!("with `mainstay cluster mode {mode}`, {}{limit}", gain(present, &best));
    (best != *present).then(|| Finding::new(Kind::BetterMode, text))
}
