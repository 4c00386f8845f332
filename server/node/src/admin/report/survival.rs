//! The part of a primary's status that says what each loss would cost, and whether it can commit now.

use std::time::Duration;

use mainstay_backup::ArchiveStatus;
use mainstay_proto::v1;
use mainstay_replication::driver::Driver;
use mainstay_replication::rule::NodeId;
use mainstay_replication::survival::{CommitBlocker, FailureImpact};

/// Adds the cost of losing each zone or node, and any current outage. `out` must have the peers already.
pub(super) fn add(driver: &Driver, archiver: Option<&ArchiveStatus>, out: &mut v1::StatusResponse) {
    let Some(mut survival) = driver.survival() else { return };
    // A closed stream shows a second earlier than missing heartbeats that a replica is gone.
    out.peers.iter().filter(|peer| !peer.connected).for_each(|peer| survival.set_down(NodeId(peer.node_id)));
    if archiver.is_some_and(|archiver| archiver.last_error.is_some()) {
        survival.set_repository_down();
    }
    out.tolerated_failures = u32::try_from(survival.tolerated_failures()).unwrap_or(0);
    for (zone, impact) in survival.zones() {
        out.zones.push(v1::Zone { name: zone.to_owned(), can_fail: impact.is_survived() });
        out.if_lost.push(v1::LossCost { zone: zone.to_owned(), ..message(impact) });
    }
    out.if_lost.extend(survival.nodes().map(|(node, impact)| v1::LossCost { node_id: node.0, ..message(impact) }));
    let pair = |[first, second]: &[NodeId; 2]| v1::NodePair { first_id: first.0, second_id: second.0 };
    out.broken_connections = survival.broken_connections.iter().map(pair).collect();
    out.degrade_after_ms = Some(millis(survival.degrade_after));
    out.outage = survival.commit_blocker().map(|outage| match outage {
        CommitBlocker::TooFewCopies(copies) => {
            v1::Outage { copies: u32::try_from(copies).unwrap_or(1), ..Default::default() }
        }
        CommitBlocker::WaitsFor(node, left) => v1::Outage { copies: 0, awaited_node_id: node.0, left_ms: millis(left) },
    });
}

fn message(impact: FailureImpact) -> v1::LossCost {
    v1::LossCost {
        data: impact.durability.as_str().to_owned(),
        writes: impact.availability.as_str().to_owned(),
        relies_on: impact.relies_on.map_or(0, |node| node.0),
        wait_ms: millis(impact.wait),
        ..Default::default()
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
