//! What the spares of a cluster can do and have done, by the status of the primary.

use mainstay_proto::v1::StatusResponse;

use crate::format::size;

fn with_part<'a>(s: &'a StatusResponse, part: &'a str) -> impl Iterator<Item = u64> + 'a {
    s.members.iter().filter(move |m| m.part == part).map(|m| m.node_id)
}

fn names(nodes: &[u64]) -> String {
    let ids: Vec<_> = nodes.iter().map(u64::to_string).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Returns the spares that have caught up.
#[must_use]
pub fn ready(s: &StatusResponse) -> Vec<u64> {
    s.members.iter().filter(|m| m.part == "spare" && m.caught_up()).map(|m| m.node_id).collect()
}

/// Says what the spares can do, if there are any.
pub(super) fn sentence(s: &StatusResponse) -> Option<String> {
    let all: Vec<_> = with_part(s, "spare").collect();
    let ready = ready(s);
    if ready.is_empty() {
        return (!all.is_empty()).then(|| format!("No spare can take a vote now (down or behind: {}).", names(&all)));
    }
    let after = size::millis(s.spare_after_ms);
    Some(format!("A spare takes the vote of a node that has been gone for {after} (ready: {}).", names(&ready)))
}

/// Describes the votes that spares have taken between two reports.
#[must_use]
pub fn used(before: &StatusResponse, now: &StatusResponse) -> Option<String> {
    let changed = |from, to| -> Vec<u64> {
        with_part(before, from).filter(|id| with_part(now, to).any(|other| other == *id)).collect()
    };
    // Only this exchange turns a voter into a spare.
    let gone = changed("voter", "spare");
    let spares = changed("spare", "voter");
    let taker = if spares.is_empty() { "a new spare".to_owned() } else { names(&spares) };
    let after = size::millis(now.spare_after_ms);
    let text = format!("{taker} took the vote of {}, which had been gone for {after}", names(&gone));
    (!gone.is_empty()).then(|| format!("{text}; a node that returns is a spare"))
}
