//! What the links of a cluster mean for its users. Only what the other cluster has confirmed counts as being there \[I13\].

use mainstay_proto::v1::{LinkStatus, LinkedCluster, ListLinksResponse};
use serde::Serialize;

use crate::format::plural::counted;
use crate::format::size;

/// The links of a cluster.
#[derive(Debug, Serialize)]
pub struct LinksOverview {
    /// Name of this cluster.
    pub(crate) name: String,
    pub(crate) joining: bool,
    pub(crate) markers: u64,
    /// One for each other cluster.
    pub links: Vec<LinkOverview>,
}

/// A link. `None` means that a figure is unknown.
#[derive(Debug, Serialize)]
pub struct LinkOverview {
    /// The name of the other cluster.
    pub name: String,
    pub(crate) addresses: Vec<String>,
    /// What the link is doing.
    pub state: String,
    pub(crate) last_error: String,
    /// The age of the oldest write that the other cluster lacks.
    pub rpo_ms: Option<u64>,
    /// The number of records that the other cluster lacks.
    pub rpo_records: Option<u64>,
    /// How far this cluster is behind the other one.
    pub behind_ms: Option<u64>,
    pub(crate) clock_difference_ms: Option<i64>,
    /// Progress of a running comparison.
    pub compared_keys: Option<u64>,
    pub(crate) copied: u64,
    /// The number of conflicts.
    pub conflicts: u64,
    /// What the other cluster would miss if this one died now.
    pub(crate) sentence: String,
}

/// Returns the name of a cluster.
#[must_use]
pub fn name(cluster: Option<&LinkedCluster>) -> &str {
    cluster.map_or("", |cluster| &cluster.name)
}

/// Returns how many keys a running comparison has reached.
#[must_use]
pub fn compared_keys(link: &LinkStatus) -> Option<u64> {
    link.comparison.filter(|c| !c.finished).map(|c| c.keys)
}

/// What a caller without credentials may do with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AnonymousAccess {
    None,
    Read,
    Write,
}

/// How a cluster protects its keys. Linked clusters have the same keys, so the weaker protection counts for both.
#[derive(Clone, Copy, Debug)]
pub struct Protection {
    uses_tls: bool,
    checks_users: bool,
    anonymous: AnonymousAccess,
}

impl Protection {
    /// Describes a cluster. One that does not say whether it checks users does so if it uses TLS.
    #[must_use]
    pub fn new(uses_tls: bool, checks_users: Option<bool>, anonymous_role: &str) -> Self {
        let checks_users = checks_users.unwrap_or(uses_tls);
        let anonymous = match anonymous_role {
            _ if !checks_users => AnonymousAccess::Write,
            "admin" | "read-write" => AnonymousAccess::Write,
            "read-only" => AnonymousAccess::Read,
            _ => AnonymousAccess::None,
        };
        Self { uses_tls, checks_users, anonymous }
    }

    /// Says how another cluster is protected less than this one. The text follows the name of that cluster.
    #[must_use]
    pub fn lacking_in(self, other: Self) -> Option<&'static str> {
        if self.uses_tls && !other.uses_tls {
            Some("does not use TLS")
        } else if other.anonymous <= self.anonymous {
            None
        } else if other.checks_users {
            Some("gives callers without a user more rights (access.anonymous_role)")
        } else {
            Some("does not check users")
        }
    }
}

/// Returns the protection of a cluster, and that of the other cluster of one of its links.
fn protections(all: &ListLinksResponse, link: &LinkStatus) -> [Protection; 2] {
    [Protection::new(all.uses_tls, all.checks_users, ""), Protection::new(link.uses_tls, link.checks_users, "")]
}

/// Says how the other cluster of a link exposes the keys of this one.
pub(crate) fn exposure(all: &ListLinksResponse, link: &LinkStatus) -> Option<String> {
    let [here, there] = protections(all, link);
    let why = here.lacking_in(there)?;
    Some(format!("that cluster {why}, so anyone who can reach it can read and change all keys of this one, too"))
}

/// Returns what an operator should know about the links, although it may be intended.
#[must_use]
pub fn warnings(all: &ListLinksResponse) -> Vec<String> {
    let warning = |link: &LinkStatus| {
        let [here, there] = protections(all, link);
        let exposing = there.lacking_in(here).map(|why| {
            format!("this cluster {why}, so anyone who can reach it can read and change all keys of that one, too")
        });
        let what = exposure(all, link).filter(|_| link.insecure).or(exposing)?;
        Some(format!("link {}: {what}", name(link.cluster.as_ref())))
    };
    all.links.iter().filter_map(warning).collect()
}

/// Formats an upper bound for a time, so it rounds up.
pub fn at_most(ms: u64) -> String {
    let step = match ms {
        0..1_000 => 1,
        1_000..120_000 => 100,
        120_000..7_200_000 => 60_000,
        _ => 3_600_000,
    };
    size::millis(ms.div_ceil(step).saturating_mul(step))
}

impl LinksOverview {
    /// Describes the answer of a primary.
    #[must_use]
    pub fn new(all: &ListLinksResponse) -> Self {
        let here = name(all.cluster.as_ref());
        let link = |link: &LinkStatus| LinkOverview {
            name: name(link.cluster.as_ref()).to_owned(),
            addresses: link.addresses.clone(),
            state: link.state.clone(),
            last_error: link.last_error.clone(),
            rpo_ms: link.rpo_ms,
            rpo_records: link.rpo_records,
            behind_ms: link.behind_ms,
            clock_difference_ms: link.clock_difference_ms,
            compared_keys: compared_keys(link),
            copied: link.copied,
            conflicts: link.conflicts,
            sentence: sentence(here, link),
        };
        let links = all.links.iter().map(link).collect();
        Self { name: here.to_owned(), joining: all.joining, markers: all.markers, links }
    }
}

fn sentence(here: &str, link: &LinkStatus) -> String {
    let there = name(link.cluster.as_ref());
    let outcome = match link.rpo_ms.zip(link.rpo_records) {
        Some((_, 0)) => "would miss no committed write".to_owned(),
        Some((ms, 1)) => format!("would miss at most the last {} (1 write)", at_most(ms)),
        Some((ms, writes)) => format!("would miss at most the last {} ({})", at_most(ms), counted(writes, "write")),
        None => "may miss any write: it has not confirmed what it has".to_owned(),
    };
    format!("If region {here} died now, {there} {outcome}.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> Option<LinkedCluster> {
        Some(LinkedCluster { name: name.to_owned(), ..LinkedCluster::default() })
    }

    #[test]
    fn a_cluster_is_protected_less_if_it_lacks_tls_or_lets_strangers_do_more() {
        let descending = [(Some(true), ""), (Some(true), "read-only"), (Some(true), "read-write")];
        for (i, here) in descending.into_iter().enumerate() {
            let here = Protection::new(true, here.0, here.1);
            for (j, (checks_users, role)) in descending.into_iter().enumerate() {
                assert_eq!(here.lacking_in(Protection::new(true, checks_users, role)).is_some(), j > i, "{i} {j}");
                assert_eq!(here.lacking_in(Protection::new(false, checks_users, role)), Some("does not use TLS"));
            }
            assert_eq!(here.lacking_in(Protection::new(true, Some(false), "")).is_some(), i < 2);
            assert_eq!(here.lacking_in(Protection::new(true, None, "monitor")), None);
        }
    }

    fn link(rpo: Option<(u64, u64)>) -> LinkStatus {
        let (rpo_ms, rpo_records) = rpo.unzip();
        LinkStatus { cluster: named("us"), rpo_ms, rpo_records, ..LinkStatus::default() }
    }

    #[test]
    fn the_sentence_promises_only_what_was_confirmed() {
        let says = |rpo| sentence("eu", &link(rpo));
        assert_eq!(says(Some((400, 12))), "If region eu died now, us would miss at most the last 400 ms (12 writes).");
        assert!(says(Some((1401, 2))).contains("1.5 s") && says(Some((121_000, 2))).contains("3 min"));
        assert!(says(Some((0, 0))).contains("no committed write"));
        assert!(says(None).contains("may miss any write"));
    }
}
