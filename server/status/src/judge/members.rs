//! The rules for the members of a cluster: it must survive as many failures as they and its mode allow.

use std::net::SocketAddr;

use mainstay_replication::rule::Part;
use mainstay_replication::survival::{CommitBlocker, SurvivalFacts};

use crate::facts::{MemberFacts, NodeFacts, PrimaryFacts, ReplicaFacts};
use crate::failovers::amount;
use crate::format::plural::counted;
use crate::format::size;
use crate::{Finding, Kind};

/// Lag in milliseconds above which a replica needs attention, even if the cluster does not depend on it.
const LAG_MAX_MS: u64 = 30_000;

pub(super) fn findings(p: &PrimaryFacts) -> Vec<Finding> {
    let mut out = Vec::from_iter(p.outage.map(|why| Finding::new(Kind::WritesBlocked, outage(p, why))));
    if let Some(bound) = p.bound {
        let left = p.members_that_are(Part::Voter).find(|m| !m.in_sync);
        if let Some(MemberFacts { id, .. }) = left.filter(|_| bound.automatic && p.is_degraded) {
            let text = format!("there is no automatic failover until node {id} has returned and caught up");
            out.push(Finding::new(Kind::Degraded, text).on(*id));
        }
        if bound.holds_writes {
            let text = format!(
                "writes wait, because the replicas are as far behind as max_lag ({}) allows",
                amount(bound.max_lag)
            );
            out.push(Finding::new(Kind::ReplicaLagging, text));
        }
    }
    if p.is_degraded && p.outage.is_none() {
        let text = "degraded: writes have fewer copies than intended until all nodes have caught up";
        out.push(Finding::new(Kind::Degraded, text));
    }
    out.extend(awaited_mode(p));
    out.extend(awaited_zones(p));
    out.extend(p.replicas.iter().filter_map(|r| Some(replica(p, r)?.on(r.id))));
    let unreached = p.members_that_are(Part::Witness).filter(|m| !m.caught_up);
    out.extend(unreached.map(|m| {
        Finding::new(Kind::NodeLost, format!("the primary cannot reach the witness, node {}", m.id)).on(m.id)
    }));
    out.extend(p.broken_connections.iter().map(|pair| broken_connection(p, *pair)));
    out.extend(redundancy(p));
    let unreachable = p.members.iter().filter(|m| p.members.len() > 1 && has_unspecified_address(m));
    out.extend(unreachable.map(|m| super::node::unknown_address(m.id)));
    out
}

/// Whether a member has announced an address such as `0.0.0.0`, as releases up to 0.8.0 do.
fn has_unspecified_address(member: &MemberFacts) -> bool {
    let is_unspecified = |addr: &str| addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
    is_unspecified(&member.addr) || is_unspecified(&member.peer_addr)
}

fn awaited_mode(p: &PrimaryFacts) -> Option<Finding> {
    let awaited = p.awaited_mode.as_ref()?;
    let present = p.mode_text();
    if p.awaits_restored_mode {
        let text = format!(
            "the restored cluster runs in mode {present}, and returns to mode {awaited} when enough nodes have caught up. To keep \
             the present mode, run `mainstay cluster mode {present}`"
        );
        // An operator who restores a single node may never want others.
        let kind = if p.members.len() > 1 { Kind::ModeLowered } else { Kind::SettingAwaited };
        return Some(Finding::new(kind, text));
    }
    let text = format!(
        "a promotion has lowered mode {awaited} to {present}, until enough nodes have joined. To keep the lower one, run \
         `mainstay cluster mode {present}`"
    );
    Some(Finding::new(Kind::ModeLowered, text))
}

/// A cluster that was restored in another region may never get these zones, so this is only a note.
fn awaited_zones(p: &PrimaryFacts) -> Option<Finding> {
    let text = format!(
        "the restored cluster will again prefer {} for its primary, once a voter runs there. To choose other zones or none, run \
         `mainstay cluster prefer-zones`",
        p.awaited_zones.join(" and ")
    );
    (!p.awaited_zones.is_empty()).then(|| Finding::new(Kind::SettingAwaited, text))
}

/// Names the settings of a node that its cluster does not follow. A lowered mode has its own finding.
pub(super) fn differing_settings(node: &NodeFacts, p: &PrimaryFacts) -> Option<Finding> {
    if node.differing_settings.is_empty() || p.awaited_mode.is_some() {
        return None;
    }
    let text = format!(
        "node {} was started with {}, but the cluster runs in mode {}. Change the cluster with `mainstay cluster mode MODE`, or restart the \
         node without that",
        node.id,
        node.differing_settings.join(" and "),
        p.mode_text()
    );
    Some(Finding::new(Kind::ModeDiffers, text).on(node.id))
}

fn broken_connection(p: &PrimaryFacts, pair: [u64; 2]) -> Finding {
    let [a, b] = pair.map(|id| match p.members.iter().find(|m| m.id == id) {
        Some(member) => format!("node {id} at {}", member.peer_addr),
        None => format!("node {id}"),
    });
    let text = format!("the connection between {a} and {b} is broken, so they cannot vote for each other");
    Finding::new(Kind::ConnectionBroken, text)
}

/// Says why writes wait, and names the command that ends that.
fn outage(p: &PrimaryFacts, why: CommitBlocker) -> String {
    match why {
        CommitBlocker::TooFewCopies(copies) => format!(
            "outage: only {copies} of the {} voters with data can store writes, which is too few for mode {}. Bring the others \
             back, or continue with fewer copies: `mainstay cluster mode sync --min-in-sync {copies}`",
            p.members_that_are(Part::Voter).count(),
            p.mode_text()
        ),
        CommitBlocker::WaitsFor(node, left) => format!(
            "outage: writes wait up to {} more for node {node}, the last in-sync node outside the primary's zone \
             (node.degrade_after). If it is gone for good, `mainstay cluster remove {node}` ends the wait, and leaves \
             new writes in one zone",
            size::millis_up(u64::try_from(left.as_millis()).unwrap_or(u64::MAX))
        ),
    }
}

fn replica(p: &PrimaryFacts, r: &ReplicaFacts) -> Option<Finding> {
    let id = r.id;
    if r.needs_another_transfer {
        let text = format!(
            "node {id} must fetch all data again, because clients wrote more during its last transfer than the primary retains; \
             check the primary's free disk space, and raise storage.retained_log_bytes or replication.copy_rate if they are set"
        );
        return Some(Finding::new(Kind::ReplicaLagging, text));
    }
    if !r.is_connected {
        return Some(Finding::new(Kind::NodeLost, format!("node {id} is not connected to the primary")));
    }
    let member = p.members.iter().find(|m| m.id == id);
    let text = match r.lag_ms {
        Some(ms) if ms > LAG_MAX_MS => format!("node {id} is {} behind", size::millis(ms)),
        _ if p.members_that_are(Part::Joining).any(|m| m.id == id) => {
            format!("node {id} gets its vote when it has caught up")
        }
        None if member.is_none_or(|m| !m.caught_up) => {
            return Some(Finding::new(Kind::Unknown, format!("it is not known how far node {id} is behind")));
        }
        _ => return None,
    };
    Some(Finding::new(Kind::ReplicaLagging, text))
}

/// Compares the failures that the cluster survives now with those that it survives when all voters have caught up.
fn redundancy(p: &PrimaryFacts) -> Option<Finding> {
    let voters = || p.members.iter().filter(|m| m.votes());
    if voters().count() == 1 {
        return None;
    }
    let Some(possible) = p.rule().map(|rule| SurvivalFacts::healthy(rule).tolerated_failures()) else {
        let text =
            "it is not known how many failures the cluster should survive in its mode; use the command of its release";
        return Some(Finding::new(Kind::Unknown, text));
    };
    let now = p.survived_failures();
    let survived =
        if now == 0 { "no node failure".to_owned() } else { format!("only {}", counted(now, "node failure")) };
    let mut text = format!("the cluster survives {survived} now, but should survive {possible}");
    for member in voters().filter(|m| !m.caught_up) {
        let lag =
            p.replicas.iter().find(|r| r.id == member.id && r.is_connected && r.lag_records > 0).map(|r| r.lag_ms);
        text.push_str(&match lag {
            Some(Some(ms)) => format!("; node {} is {} behind", member.id, size::millis(ms)),
            Some(None) => format!("; node {} has not caught up", member.id),
            None => format!("; node {} does not answer the primary", member.id),
        });
    }
    (usize::try_from(now).is_ok_and(|now| now < possible)).then(|| Finding::new(Kind::SurvivesTooFew, text))
}
