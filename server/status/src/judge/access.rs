//! The rules for access: applications can log in, and a cluster is only as closed as its most open node.

use crate::facts::{ClusterFacts, NodeFacts, PrimaryFacts, ReportedValue};
use crate::format::plural::counted_as;
use crate::{Finding, Kind};

/// Names the nodes that do not check users if another one does, and those that give callers without a user other roles.
pub(super) fn differences(facts: &ClusterFacts) -> Vec<Finding> {
    let with = |checks| facts.nodes().filter(move |node| node.checks_users == Some(checks));
    let Some(first) = with(true).next() else { return Vec::new() };
    let open = |node: &NodeFacts| {
        let text = format!(
            "node {}: it does not check users, but node {} does, so it is open to everybody; restart the nodes with the same \
             access.users",
            node.id, first.id
        );
        Finding::new(Kind::AccessDiffers, text).on(node.id)
    };
    let mut out: Vec<_> = with(false).map(open).collect();
    if with(true).any(|node| node.default_roles != first.default_roles) {
        let describe =
            |node: &NodeFacts| format!("node {} has {}", node.id, node.default_roles.as_deref().unwrap_or("none"));
        let all = with(true).map(describe).collect::<Vec<_>>().join(", ");
        let text = format!("the roles for callers without a user differ: {all}; restart the nodes with the same roles");
        out.push(Finding::new(Kind::AccessDiffers, text));
    }
    out
}

pub(super) fn suspended_users(node: &NodeFacts, primary: &PrimaryFacts) -> Option<Finding> {
    let users = match primary.suspended_users {
        ReportedValue::Known(0) => return None,
        ReportedValue::Known(n) => counted_as(n, "user is", "users are"),
        ReportedValue::Unknown => {
            let text = format!("node {} could not tell whether users are suspended", node.id);
            return Some(Finding::new(Kind::Unknown, text).on(node.id));
        }
    };
    let text = format!(
        "{users} suspended, because the data was restored or writes were lost; delete those that should not exist, and run \
         `mainstay user confirm`"
    );
    Some(Finding::new(Kind::UsersSuspended, text))
}
