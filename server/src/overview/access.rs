//! Nodes whose settings for access differ. A cluster is only as closed as its most open node.

use mainstay_proto::v1::StatusResponse;

use super::Answer;

/// Names the nodes that do not check users, if another one does.
pub(super) fn open_nodes(answers: &[Answer]) -> impl Iterator<Item = String> {
    let with = |checks| {
        answers.iter().filter_map(move |(_, answer)| answer.as_ref().ok().filter(|s| s.checks_users == Some(checks)))
    };
    let guarded = with(true).next();
    with(false).filter_map(move |open| {
        Some(format!(
            "node {}: it does not check users, but node {} does, so it is open to everybody; restart the nodes with the same \
             access.users",
            open.node_id, guarded?.node_id
        ))
    })
}

/// Lists the roles that each node gives callers without a user, unless all give the same.
pub(super) fn roles_differ(answers: &[Answer]) -> Option<String> {
    let answered = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let guarded: Vec<_> = answered.filter(|s| s.checks_users == Some(true)).collect();
    if guarded.iter().all(|s| s.default_roles == guarded[0].default_roles) {
        return None;
    }
    let describe = |s: &StatusResponse| {
        let roles = if s.default_roles.is_empty() { "none" } else { &s.default_roles };
        format!("node {} has {roles}", s.node_id)
    };
    let all = guarded.into_iter().map(describe).collect::<Vec<_>>().join(", ");
    Some(format!("the roles for callers without a user differ: {all}; restart the nodes with the same roles"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_reported_only_if_they_differ() {
        let differ = |roles: [&str; 3]| {
            let node = |(node_id, roles): (u64, &str)| {
                let default_roles = roles.to_owned();
                (
                    String::new(),
                    Ok(StatusResponse { node_id, checks_users: Some(true), default_roles, ..Default::default() }),
                )
            };
            roles_differ(&(1..).zip(roles).map(node).collect::<Vec<_>>())
        };
        assert_eq!((differ([""; 3]), differ(["a"; 3])), (None, None));
        assert!(differ(["a", "", "b"]).unwrap().contains("node 1 has a, node 2 has none, node 3 has b;"));
    }
}
