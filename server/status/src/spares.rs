//! What the spares of a cluster can do and have done, by the status of the primary.

use mainstay_replication::rule::Part::{self, Spare, Voter};

use super::facts::PrimaryFacts;
use crate::format::size;

fn with_part(p: &PrimaryFacts, part: Part) -> impl Iterator<Item = u64> {
    p.members_that_are(part).map(|m| m.id)
}

fn names(nodes: &[u64]) -> String {
    let ids: Vec<_> = nodes.iter().map(u64::to_string).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Returns the spares that have caught up.
#[must_use]
pub fn ready(p: &PrimaryFacts) -> Vec<u64> {
    p.members_that_are(Spare).filter(|m| m.caught_up).map(|m| m.id).collect()
}

/// Says what the spares can do, if there are any.
pub(super) fn sentence(p: &PrimaryFacts) -> Option<String> {
    let all: Vec<_> = with_part(p, Spare).collect();
    let ready = ready(p);
    if ready.is_empty() {
        return (!all.is_empty()).then(|| format!("No spare can take a vote now (down or behind: {}).", names(&all)));
    }
    let after = size::millis(p.spare_after_ms);
    Some(format!("A spare takes the vote of a node that has been gone for {after} (ready: {}).", names(&ready)))
}

/// Describes the votes that spares have taken between two reports.
#[must_use]
pub fn used(before: &PrimaryFacts, now: &PrimaryFacts) -> Option<String> {
    let changed = |from, to| -> Vec<u64> {
        with_part(before, from).filter(|id| with_part(now, to).any(|other| other == *id)).collect()
    };
    // Only this exchange turns a voter into a spare.
    let gone = changed(Voter, Spare);
    let spares = changed(Spare, Voter);
    let taker = if spares.is_empty() { "a new spare".to_owned() } else { names(&spares) };
    let after = size::millis(now.spare_after_ms);
    let text = format!("{taker} took the vote of {}, which had been gone for {after}", names(&gone));
    (!gone.is_empty()).then(|| format!("{text}; a node that returns is a spare"))
}
