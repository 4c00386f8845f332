//! Decides what needs attention, and so the verdict of `status`. These are pure functions of the facts.
//!
//! A cluster without a warning survives as many failures as its members and mode allow, serves its applications, knows of no
//! damage, and can prove what it claims about its repositories. So a fact that could not be measured is a warning \[I16\].

mod access;
mod links;
mod members;
mod node;
mod release;
mod repository;
#[cfg(test)]
pub(super) mod tests;
mod time;
mod zones;

use serde::Serialize;

use super::facts::{ClusterFacts, NodeFacts, PrimaryFacts};
use super::format::size;
use super::{Finding, Kind, Level};
pub use links::judge_links;
pub(crate) use release::is_too_old;
pub use time::offset_text;

/// The overall health of a cluster, derived from all findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// There is no warning.
    Ok,
    /// Something needs attention.
    Warning,
    /// There is no primary, or it cannot commit.
    Down,
}

impl Verdict {
    pub(crate) fn of(findings: &[Finding]) -> Self {
        if findings.iter().any(|f| matches!(f.kind, Kind::NoPrimary | Kind::WritesBlocked)) {
            Self::Down
        } else if findings.iter().any(|f| f.kind.level() == Level::Warning) {
            Self::Warning
        } else {
            Self::Ok
        }
    }
}

/// Returns all findings about a cluster.
#[must_use]
pub fn judge(facts: &ClusterFacts) -> Vec<Finding> {
    let primary = facts.primary();
    // These come first, because an old node also causes other findings.
    let mut out: Vec<_> = facts.nodes().filter_map(release::too_old).collect();
    for (addr, node) in &facts.endpoints {
        match node {
            Ok(node) => out.extend(node::own_state(addr, node)),
            Err(why) => {
                let member = primary.and_then(|p| p.members.iter().find(|m| m.addr == *addr));
                let mut silent = Finding::new(Kind::NodeLost, format!("{addr} does not answer: {why}"));
                silent.node = member.map(|m| m.id);
                out.push(silent);
            }
        }
    }
    // All nodes of a cluster find the same other cluster.
    out.extend(facts.nodes().find_map(node::other_cluster));
    out.extend(two_clusters(facts));
    out.extend(access::differences(facts));
    let Some((own, primary)) = facts.primary_node().map(|(_, node)| node).zip(primary) else {
        out.extend(facts.only_standby().is_none().then(|| Finding::new(Kind::NoPrimary, "no primary")));
        return out;
    };
    out.extend(facts.nodes().filter_map(|node| node::backup_problem(node, Some(primary))));
    out.extend(facts.nodes().filter_map(|node| members::differing_settings(node, primary)));
    out.extend(repository::given_up_log(facts, primary));
    out.extend(repository::unused_points(facts, primary));
    for finding in as_primary(own, primary) {
        // A node that answers neither this command nor the primary is listed once.
        let is_listed = |f: &Finding| f.kind == Kind::NodeLost && f.node == finding.node;
        if finding.kind != Kind::NodeLost || !out.iter().any(is_listed) {
            out.push(with_transfer(finding, facts));
        }
    }
    out
}

/// Adds the progress of a transfer to the finding about a node that is not connected. The primary does not know which
/// node receives its transfer.
fn with_transfer(mut finding: Finding, facts: &ClusterFacts) -> Finding {
    let lost = facts.nodes().find(|node| finding.kind == Kind::NodeLost && finding.node == Some(node.id));
    if let Some(transfer) = lost.and_then(|node| node.transfer) {
        let done = size::bytes(transfer.done_bytes);
        let total = size::bytes(transfer.total_bytes);
        finding.text += &format!(" yet: it is fetching all data, and has {done} of {total}");
    }
    finding
}

/// Returns the findings that follow from the answer of one node alone.
#[must_use]
pub fn judge_node(node: &NodeFacts) -> Vec<Finding> {
    let mut out = node::own_state("ADDRESS", node);
    out.extend(node::other_cluster(node));
    out.extend(node::backup_problem(node, None));
    out.extend(node.primary().into_iter().flat_map(|primary| as_primary(node, primary)));
    out
}

fn as_primary(node: &NodeFacts, primary: &PrimaryFacts) -> Vec<Finding> {
    let mut out = members::findings(primary);
    out.extend(zones::findings(primary));
    out.extend(access::suspended_users(node, primary));
    out.extend(time::findings(primary));
    out.extend(primary.links.iter().flat_map(links::findings));
    out.extend(primary.archive.iter().flat_map(|archive| repository::findings(node, primary, archive)));
    out
}

/// Names two nodes that belong to different clusters, or that lead different timelines.
fn two_clusters(facts: &ClusterFacts) -> Option<Finding> {
    let (first, node) = facts.primary_node().or_else(|| facts.answering().find(|(_, node)| node.identity.is_some()))?;
    let a = node.identity.as_ref()?;
    let (second, b) = facts.answering().find_map(|(addr, other)| {
        let b = other.identity.as_ref()?;
        (b.cluster != a.cluster || other.primary().is_some() && b.timeline != a.timeline).then_some((addr, b))
    })?;
    let text = format!(
        "the endpoints belong to two clusters: {first} to {} with timeline {}, and {second} to {} with timeline {}",
        a.cluster, a.timeline, b.cluster, b.timeline
    );
    Some(Finding::new(Kind::TwoClusters, text))
}
