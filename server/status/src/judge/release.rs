//! The rule for the releases of the nodes: only the previous release may run beside this one.
//!
//! Nothing refuses an older node, because it has the same protocol and the same formats. But the others no longer make up for
//! what it lacks, so the operator must learn of it.

use crate::facts::NodeFacts;
use crate::{Finding, Kind};

/// A version without its patch number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Release {
    major: u64,
    minor: u64,
}

/// The previous release.
const PREVIOUS: Release = Release { major: 0, minor: 8 };
const THIS: &str = env!("CARGO_PKG_VERSION");

fn major_and_minor(version: &str) -> Option<Release> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let major = numbers.next()??;
    let minor = numbers.next()??;
    Some(Release { major, minor })
}

/// Whether a node must not run beside this release.
pub(crate) fn is_too_old(node: &NodeFacts) -> bool {
    major_and_minor(&node.version).is_none_or(|version| version < PREVIOUS)
}

pub(super) fn too_old(node: &NodeFacts) -> Option<Finding> {
    let Release { major, minor } = PREVIOUS;
    let text = || {
        format!(
            "node {} reports version {}, which is too old to run beside {THIS}; stop all nodes that are older than \
             {major}.{minor}.0, install {THIS} on them, and start them again",
            node.id, node.version
        )
    };
    is_too_old(node).then(|| Finding::new(Kind::ReleaseTooOld, text()).on(node.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_release_follows_the_version_of_the_workspace() {
        let Release { major, minor } = PREVIOUS;
        let this = major_and_minor(THIS).unwrap();
        assert!([(major, minor + 1), (major + 1, 0)].contains(&(this.major, this.minor)), "update PREVIOUS for {THIS}");
    }
}
