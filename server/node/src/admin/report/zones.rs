//! The part of a node's status about zones and distance.

use mainstay_proto::v1;
use mainstay_replication::driver::ClusterView;

/// Adds the distance setting and the preferred zones, and on a primary the round-trip times.
pub(super) fn add(cluster: &ClusterView, leads: bool, out: &mut v1::StatusResponse) {
    let Some(rule) = cluster.configuration.as_ref().map(|c| &c.rule) else { return };
    rule.policy.distance.as_str().clone_into(&mut out.times);
    out.preferred_zones.clone_from(&rule.policy.preferred_zones);
    if !leads {
        return;
    }
    for member in &mut out.members {
        let measured = cluster.round_trips.iter().find(|(node, _)| node.0 == member.node_id);
        member.round_trip_us = measured.map(|(_, took)| u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }
}
