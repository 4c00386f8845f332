//! Nodes whose settings for access differ. A cluster is only as closed as its most open node.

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

/// Names two nodes that give callers without a user different roles.
pub(super) fn roles_differ(answers: &[Answer]) -> Option<String> {
    let guarded =
        || answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).filter(|s| s.checks_users == Some(true));
    let one = guarded().find(|s| !s.default_roles.is_empty())?;
    let other = guarded().find(|s| s.default_roles != one.default_roles)?;
    let others = if other.default_roles.is_empty() { "no such role" } else { &other.default_roles };
    Some(format!(
        "node {}: it has {}, but node {} has {others}, so rights depend on the node; restart the nodes with the same roles",
        one.node_id, one.default_roles, other.node_id
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::StatusResponse;

    use super::*;

    #[test]
    fn roles_are_reported_only_if_they_differ() {
        let differ = |roles: [&str; 2]| {
            let node = |(node_id, roles): (u64, &str)| {
                let default_roles = roles.to_owned();
                (
                    String::new(),
                    Ok(StatusResponse { node_id, checks_users: Some(true), default_roles, ..Default::default() }),
                )
            };
            roles_differ(&(1..).zip(roles).map(node).collect::<Vec<_>>())
        };
        assert_eq!((differ(["", ""]), differ(["a", "a"])), (None, None));
        assert!(differ(["", "a"]).unwrap().starts_with("node 2: it has a, but node 1 has no such role"));
        assert!(differ(["a", "b"]).unwrap().starts_with("node 1: it has a, but node 2 has b"));
    }
}
