//! What the zones of the nodes, and the distance between them, mean for users.

use mainstay_proto::v1::StatusResponse;
use serde::Serialize;

/// The zones of a cluster, as its primary reports them.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Zones {
    /// `None` without a primary, and if no voter has a zone.
    survives_zone_loss: Option<bool>,
    /// The zones that the cluster cannot do without.
    critical_zones: Vec<String>,
    preferred_zones: Vec<String>,
    /// The set of times: `site`, `continent` or `world`.
    times: Option<String>,
    /// The same for people. A cluster on one site without zones has none.
    #[serde(rename = "zone_sentences")]
    pub(crate) sentences: Vec<String>,
}

/// Whether the cluster survives the loss of any one zone now. `s` is the status of the primary. `None` if no voter has a zone.
#[must_use]
pub fn survives_zone_loss(s: &StatusResponse) -> Option<bool> {
    (!s.zones.is_empty()).then(|| s.zones.iter().all(|zone| zone.can_fail))
}

impl Zones {
    /// `s` is the status of the primary.
    pub(super) fn new(s: &StatusResponse) -> Self {
        let critical_zones: Vec<_> = s.zones.iter().filter(|z| !z.can_fail).map(|z| z.name.clone()).collect();
        Self {
            survives_zone_loss: survives_zone_loss(s),
            sentences: [survival(s, &critical_zones), preference(s), times(s)].into_iter().flatten().collect(),
            critical_zones,
            preferred_zones: s.preferred_zones.clone(),
            times: Some(s.times.clone()).filter(|times| !times.is_empty()),
        }
    }
}

fn survival(s: &StatusResponse, critical: &[String]) -> Option<String> {
    if survives_zone_loss(s)? {
        let names: Vec<_> = s.zones.iter().map(|zone| zone.name.as_str()).collect();
        let loss = if s.bounded_loss.is_some() { ", and loses writes within max_lag" } else { "" };
        return Some(format!("Survives the loss of any one zone now ({}){loss}.", names.join(", ")));
    }
    let voters = s.members.iter().filter(|m| m.part == "voter" || m.part == "witness");
    let unknown: Vec<_> = voters.filter(|m| m.zone.is_empty()).map(|m| m.node_id.to_string()).collect();
    let zones = critical.join(" or ");
    Some(if unknown.is_empty() {
        format!("Does not survive the loss of zone {zones} now.")
    } else {
        format!("May not survive the loss of zone {zones} now: node.zone is not set on node {}.", unknown.join(", "))
    })
}

fn preference(s: &StatusResponse) -> Option<String> {
    let own = &s.members.iter().find(|m| m.node_id == s.node_id && !s.preferred_zones.is_empty())?.zone;
    let preferred = s.preferred_zones.join(" or ");
    Some(if s.preferred_zones.contains(own) {
        format!("The primary is in a preferred zone ({preferred}).")
    } else {
        format!("The primary is outside the preferred zones; it returns to {preferred} when a node there has kept up.")
    })
}

fn times(s: &StatusResponse) -> Option<String> {
    let area = match s.times.as_str() {
        "continent" => "one continent",
        "world" => "the world",
        _ => return None,
    };
    let farthest = s.members.iter().filter_map(|m| Some((m.round_trip_us?, m.node_id))).max();
    let why = farthest.map(|(us, node)| format!("; a round trip to node {node} takes {} ms", us / 1000));
    Some(format!("Leases and timeouts are those for {area}{}.", why.unwrap_or_default()))
}
