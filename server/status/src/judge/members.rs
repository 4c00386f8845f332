//! The rules for the members of a cluster: it must survive as many failures as they and its mode allow.

use mainstay_replication::policy::{MaxLag, Policy};
use mainstay_replication::rule::{self, DiskId, Mode, NodeId, Part, Rule};

use crate::facts::{Member, NodeFacts, Primary, Replica};
use crate::failovers::amount;
use crate::format::size;
use crate::{Finding, Kind};

/// A replica that is further behind needs attention even if the cluster does not depend on it, in milliseconds.
const LAG_MAX_MS: u64 = 30_000;

pub(super) fn findings(node: &NodeFacts, p: &Primary) -> Vec<Finding> {
    let mut out = Vec::new();
    if let Some(bound) = p.bound {
        let left = p.members_that_are(Part::Voter).find(|m| !m.in_sync);
        if let Some(Member { id, .. }) = left.filter(|_| bound.automatic && p.is_degraded) {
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
    if p.is_degraded {
        let text = "degraded: writes have fewer copies than intended until all nodes have caught up";
        out.push(Finding::new(Kind::Degraded, text));
    }
    out.extend(p.replicas.iter().filter_map(|r| Some(replica(p, r)?.on(r.id))));
    let unreached = p.members_that_are(Part::Witness).filter(|m| m.caught_up == Some(false));
    out.extend(unreached.map(|m| {
        Finding::new(Kind::NodeLost, format!("the primary cannot reach the witness, node {}", m.id)).on(m.id)
    }));
    out.extend(redundancy(node, p));
    out
}

fn replica(p: &Primary, r: &Replica) -> Option<Finding> {
    let id = r.id;
    if r.needs_another_transfer {
        let text = format!(
            "node {id} must fetch all data again, because clients wrote more during its last transfer than the primary retains; \
             raise storage.retained_log_bytes, or replication.copy_rate if that limits the transfer"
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
        None if member.is_none_or(|m| m.caught_up != Some(true)) => {
            return Some(Finding::new(Kind::Unknown, format!("it is not known how far node {id} is behind")));
        }
        _ => return None,
    };
    Some(Finding::new(Kind::ReplicaLagging, text))
}

/// Compares the failures that the cluster survives now with those that it survives when all voters have caught up.
fn redundancy(node: &NodeFacts, p: &Primary) -> Option<Finding> {
    let voters = || p.members.iter().filter(|m| m.votes());
    if voters().count() == 1 {
        return None;
    }
    let Some(possible) = possible_failures(p).filter(|_| voters().all(|m| m.caught_up.is_some())) else {
        return Some(super::older_release(node, "how many failures the cluster should survive"));
    };
    let now = p.survived_failures();
    let mut text =
        format!("the cluster survives {now} of the {possible} node failures that its members and mode allow");
    for member in voters().filter(|m| m.caught_up == Some(false)) {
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

/// Asks the commit rule how many failures the cluster survives when all is well.
fn possible_failures(p: &Primary) -> Option<usize> {
    let mode = p.mode?;
    let voter = |m: &Member| {
        Some(rule::Member {
            node: NodeId(m.id),
            disk: DiskId(m.id),
            part: m.part.filter(|_| m.votes())?,
            in_sync: true,
            addr: String::new(),
            client_addr: String::new(),
            zone: String::new(),
        })
    };
    // The size of the bound makes no difference.
    let max_lag = p.bound.map(|_| MaxLag::Bytes(1));
    let rule = Rule {
        mode,
        min_in_sync: p.min_in_sync.or((mode != Mode::Sync).then_some(1))?,
        primary: DiskId(p.id),
        members: p.members.iter().filter_map(voter).collect(),
        policy: Policy { max_lag, accepts_loss: p.bound.is_some_and(|bound| bound.automatic), ..Policy::default() },
    };
    Some(rule.tolerated_failures(rule.voters()))
}
