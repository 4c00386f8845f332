//! What the zones of the nodes, and the distance between them, mean for users.

use std::time::Duration;

use mainstay_replication::rule::{Mode, Part, are_apart};
use serde::Serialize;

use super::facts::PrimaryFacts;
use crate::format::time;

/// The zones of a cluster, as its primary reports them.
#[derive(Debug, Default, Serialize)]
pub struct ZonesOverview {
    /// Whether any one zone can fail. `None` without a primary, and if no voter has a zone.
    survives_zone_loss: Option<bool>,
    /// The zones that the cluster cannot do without.
    critical_zones: Vec<String>,
    preferred_zones: Vec<String>,
    /// The primary's setting `node.degrade_after`.
    degrade_after_ms: Option<u64>,
    /// The area that leases and timeouts are set for: `site`, `continent` or `world`.
    times: Option<String>,
    /// Sentences about the zones, for people. A cluster on one site without zones has none.
    #[serde(rename = "zone_sentences")]
    pub sentences: Vec<String>,
}

impl ZonesOverview {
    pub(super) fn new(p: &PrimaryFacts) -> Self {
        let critical_zones: Vec<_> = p.zones.iter().filter(|z| !z.can_fail).map(|z| z.name.clone()).collect();
        Self {
            survives_zone_loss: p.survives_zone_loss(),
            sentences: [survival(p, &critical_zones), stall(p), preference(p), times(p)]
                .into_iter()
                .flatten()
                .collect(),
            critical_zones,
            preferred_zones: p.preferred_zones.clone(),
            degrade_after_ms: p.degrade_after_ms,
            times: p.times.clone(),
        }
    }
}

fn survival(p: &PrimaryFacts, critical: &[String]) -> Option<String> {
    if p.survives_zone_loss()? {
        let names: Vec<_> = p.zones.iter().map(|zone| zone.name.as_str()).collect();
        let loss = if p.bound.is_some() { ", and loses writes within max_lag" } else { "" };
        return Some(format!("Survives the loss of any one zone now ({}){loss}.", names.join(", ")));
    }
    let voters = p.members.iter().filter(|m| m.votes());
    let unknown: Vec<_> = voters.filter(|m| m.zone.is_none()).map(|m| m.id.to_string()).collect();
    let zones = critical.join(" or ");
    Some(if unknown.is_empty() {
        format!("Does not survive the loss of zone {zones} now.")
    } else {
        format!("May not survive the loss of zone {zones} now: node.zone is not set on node {}.", unknown.join(", "))
    })
}

/// Says how long a stall can be before the primary's zone has the only copy of new writes.
fn stall(p: &PrimaryFacts) -> Option<String> {
    let rule = p.rule()?;
    let wait = Duration::from_millis(p.degrade_after_ms?);
    let setting = format!("node.degrade_after is {} on the primary", time::duration(wait));
    let own = &rule.member(rule.primary)?.zone;
    let voters = rule.members.iter().filter(|m| m.part == Part::Voter);
    let (outside, inside): (Vec<_>, Vec<_>) = voters.partition(|m| are_apart(own, &m.zone));
    if rule.commit_mode() != Mode::Sync || outside.is_empty() {
        return (!wait.is_zero())
            .then(|| format!("{setting}, but it applies only in mode sync with data in several zones."));
    }
    let spares = rule.members.iter().filter(|m| m.part == Part::Spare && !are_apart(own, &m.zone)).count();
    let when = if wait.is_zero() { "within seconds" } else { "after that time" };
    Some(match usize::from(rule.min_in_sync).saturating_sub(inside.len()) {
        0 if outside.iter().any(|m| m.in_sync) => {
            format!("{setting}: if the other zones stall, writes can continue {when} in zone {own} alone.")
        }
        0 => format!("{setting}, but writes do not wait for another zone until a node there is in sync again."),
        missing if missing <= spares => format!(
            "If the other zones stall, a spare can take their vote. Writes then continue in zone {own} alone, despite \
             --min-in-sync ({setting})."
        ),
        _ if wait.is_zero() => format!("Each commit needs a copy outside zone {own}, because of --min-in-sync."),
        _ => format!("{setting}, but with this --min-in-sync, each commit needs a copy outside zone {own} anyway."),
    })
}

fn preference(p: &PrimaryFacts) -> Option<String> {
    let own = &p.members.iter().find(|m| m.id == p.id && !p.preferred_zones.is_empty())?.zone;
    let preferred = p.preferred_zones.join(" or ");
    Some(if own.as_ref().is_some_and(|zone| p.preferred_zones.contains(zone)) {
        format!("The primary is in a preferred zone ({preferred}).")
    } else {
        format!("The primary is outside the preferred zones; it returns to {preferred} when a node there has kept up.")
    })
}

fn times(p: &PrimaryFacts) -> Option<String> {
    let area = match p.times.as_deref()? {
        "continent" => "one continent",
        "world" => "the world",
        _ => return None,
    };
    let farthest = p.members.iter().filter_map(|m| Some((m.round_trip_us?, m.id))).max();
    let why = farthest.map(|(us, node)| format!("; a round trip to node {node} takes {} ms", us / 1000));
    Some(format!("Leases and timeouts are those for {area}{}.", why.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::tests::{cluster, in_zones};

    #[test]
    fn only_a_minimum_that_no_spare_can_meet_keeps_writes_in_two_zones() {
        for (nodes, layout, mode, min_in_sync, expected) in [
            (5, "aabbC", Mode::Sync, 2, "is 30s on the primary: if the other zones stall"),
            (5, "aabbC", Mode::Sync, 3, "needs a copy outside zone a"),
            (6, "aabbC+a", Mode::Sync, 3, "continue in zone a alone, despite"),
            (5, "aabbC", Mode::Quorum, 1, "applies only in mode sync"),
        ] {
            let mut facts = cluster(nodes);
            let p = in_zones(&mut facts, layout, mode, min_in_sync);
            assert_eq!(stall(p), None, "the primary has just lost its role");
            p.degrade_after_ms = Some(30_000);
            assert!(stall(p).unwrap().contains(expected), "{:?}", stall(p));
        }
    }
}
