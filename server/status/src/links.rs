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

/// How a cluster protects its keys: whether it uses TLS, and whether it checks users, if it says so.
pub type SecuritySettings = (bool, Option<bool>);

/// Returns a warning if only one cluster of a link uses TLS, or checks users.
#[must_use]
pub fn protection_differs(link: &str, here: SecuritySettings, there: SecuritySettings) -> Option<String> {
    let both = [("use TLS", here.0, there.0), ("check users", here.1.unwrap_or(here.0), there.1.unwrap_or(there.0))];
    let (what, is_here, _) = both.into_iter().find(|(_, here, there)| here != there)?;
    let (open, other) = if is_here { ("that", "this") } else { ("this", "that") };
    Some(format!(
        "link {link}: {open} cluster does not {what}, so anyone who can reach it can read and change all keys of {other} one, too"
    ))
}

/// Returns what an operator should know about the links, although it may be intended.
#[must_use]
pub fn warnings(all: &ListLinksResponse) -> Vec<String> {
    let here = (all.uses_tls, all.checks_users);
    all.links
        .iter()
        .filter_map(|link| protection_differs(name(link.cluster.as_ref()), here, (link.uses_tls, link.checks_users)))
        .collect()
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
