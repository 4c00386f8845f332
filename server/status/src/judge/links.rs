//! The rules for the links to other clusters.

use mainstay_proto::typed::LinkState;
use mainstay_proto::v1::ListLinksResponse;

use crate::facts::LinkFacts;
use crate::format::size;
use crate::links::{at_most, exposure, name};
use crate::{Finding, Kind};

/// Difference between the times of two clusters that needs attention.
const CLOCKS_DIFFER_MS: u64 = 5000;

fn about(link: &str, kind: Kind, what: &str) -> Finding {
    let mut finding = Finding::new(kind, format!("link {link}: {what}"));
    finding.link = Some(link.to_owned());
    finding
}

/// Returns the findings about a cluster's links, without those about the objective `link.rpo`.
#[must_use]
pub fn judge_links(all: &ListLinksResponse) -> Vec<Finding> {
    let mut out = Vec::new();
    if all.joining {
        let text = "this cluster rejects reads and writes until it has the data of its linked cluster";
        out.push(Finding::new(Kind::LinkBehind, text));
    }
    for link in &all.links {
        let mut found = |kind, what: &str| out.push(about(name(link.cluster.as_ref()), kind, what));
        let is_down = link.state() == LinkState::Down;
        if is_down {
            let why = if link.last_error.is_empty() { "it is connecting" } else { &link.last_error };
            found(Kind::LinkDown, &format!("down for {}: {why}", size::millis(link.down_ms)));
        } else if !link.is_read {
            found(Kind::LinkDown, "that cluster does not read from this one; run `mainstay link list` there");
        }
        // The cluster may have been restored or rolled back to a disk snapshot, so its data can be of any age [I16].
        if link.behind_ms.is_none() && !is_down && !all.joining {
            found(Kind::LinkBehind, "this cluster has not caught up yet, so reads can return old values");
        }
        if let Some(what) = exposure(all, link).filter(|_| !link.insecure) {
            let advice = "Protect both in the same way, remove the link, or create it again with `mainstay link invite --insecure`";
            found(Kind::LinkUnprotected, &format!("{what}. {advice}"));
        }
        if link.is_partly_applied && !all.joining {
            found(Kind::LinkBehind, "until the comparison has ended, reads of several keys can be refused");
        }
        if let Some(ms) = link.clock_difference_ms.filter(|ms| ms.unsigned_abs() > CLOCKS_DIFFER_MS) {
            let how = if ms > 0 { "ahead" } else { "behind, or its messages take that long" };
            found(
                Kind::LinkClocksDiffer,
                &format!("the time of that cluster is {} {how}", size::millis(ms.unsigned_abs())),
            );
        }
    }
    let advice = "missing; run `mainstay link invite` and `link join`";
    out.extend(all.missing.iter().map(|cluster| about(&cluster.name, Kind::LinkDown, advice)));
    out
}

pub(super) fn findings(links: &LinkFacts) -> Vec<Finding> {
    let Some(all) = &links.state else {
        return vec![Finding::new(Kind::Unknown, "the state of the links is unknown; see `mainstay link list`")];
    };
    let late = all.links.iter().filter_map(|link| {
        let lacks = at_most(link.rpo_ms.filter(|ms| *ms > links.rpo_ms)?);
        let what = format!(
            "that cluster lacks the last {lacks}; the objective link.rpo allows {}",
            size::millis(links.rpo_ms)
        );
        Some(about(name(link.cluster.as_ref()), Kind::LinkBehind, &what))
    });
    judge_links(all).into_iter().chain(late).collect()
}
