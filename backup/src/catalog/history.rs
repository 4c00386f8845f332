//! The history of a timeline: which LSN ranges and which base backups belong to it.

use std::collections::BTreeSet;

use mainstay_engine::{Lsn, TimelineId};

use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::documents::BaseSummary;

/// A range of one timeline that belongs to a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineRange {
    /// The timeline that the range is part of.
    pub timeline: TimelineId,
    /// First LSN of the timeline; 1 if its document is missing.
    pub from: Lsn,
    /// Last LSN in this history; `Lsn::MAX` for the newest timeline, which has no end yet.
    pub to: Lsn,
}

/// Returns the history of the timeline `newest`: its own range and those of its ancestors, oldest first.
///
/// It ends at an ancestor of which the repository has nothing: a restored cluster may use a new repository.
///
/// # Errors
/// `UnknownTimeline` if an ancestor has an archive or a base backup, but no document; `Damaged` if a timeline is its own
/// ancestor.
pub fn history(catalog: &Catalog, newest: TimelineId) -> Result<Vec<TimelineRange>> {
    let mut out = Vec::new();
    let mut seen = BTreeSet::new();
    let mut timeline = newest;
    let mut to = Lsn::MAX;
    loop {
        if !seen.insert(timeline) {
            return Err(Error::damaged(ObjectName::Timeline(timeline), "the timeline is its own ancestor"));
        }
        let Some(doc) = catalog.timelines.get(&timeline) else {
            if timeline == newest {
                out.push(TimelineRange { timeline, from: Lsn(1), to });
            } else if catalog.known_timelines().contains(&timeline) {
                let known = catalog.timelines.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                return Err(Error::UnknownTimeline { timeline, known });
            }
            break;
        };
        // If the child forked before this timeline's first record, this timeline is not part of the history.
        if doc.start_lsn <= to {
            out.push(TimelineRange { timeline, from: doc.start_lsn, to });
        }
        if doc.parent == TimelineId(0) {
            break;
        }
        timeline = doc.parent;
        to = doc.fork_lsn.min(to);
    }
    out.reverse();
    Ok(out)
}

/// Returns the base backups that belong to a history, in order of their LSN. A deposed primary may have taken one after
/// the next epoch started; such a base backup contains records that are not part of the history.
pub(crate) fn bases(catalog: &Catalog, history: &[TimelineRange]) -> Vec<BaseSummary> {
    let belongs = |b: &&BaseSummary| {
        let within = history.iter().any(|r| r.timeline == b.timeline && b.at.lsn <= r.to && b.at.lsn.next() >= r.from);
        within && b.at.lsn < catalog.archive(b.timeline).epoch_end(b.at.epoch)
    };
    let mut out: Vec<_> = catalog.bases.iter().filter(belongs).copied().collect();
    out.sort_by_key(|b| (b.at.lsn, b.created_us, b.id));
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mainstay_engine::ClusterId;

    use super::*;
    use crate::catalog::TimelineArchive;
    use crate::repository::documents::{FORMAT, RepoDoc, TimelineCause, TimelineDoc};

    fn docs(list: &[(u64, u64, u64, u64)]) -> Catalog {
        let doc = |&(id, parent, fork, start)| {
            let doc = TimelineDoc {
                format: FORMAT,
                cluster: ClusterId(1),
                timeline: TimelineId(id),
                parent: TimelineId(parent),
                fork_lsn: Lsn(fork),
                fork_chain: None,
                start_lsn: Lsn(start),
                created_us: id,
                cause: TimelineCause::Restore,
            };
            (TimelineId(id), doc)
        };
        let repo =
            RepoDoc { format: FORMAT, cluster: ClusterId(1), created_us: 0, hash: "blake3".into(), cipher: None };
        let timelines = list.iter().map(doc).collect();
        Catalog {
            url: String::new(),
            repo,
            timelines,
            archives: Default::default(),
            bases: Default::default(),
            written: Default::default(),
            owner: None,
            problems: Default::default(),
            unread: None,
        }
    }

    #[test]
    fn a_history_contains_each_ancestor_up_to_its_fork() {
        let docs = docs(&[(1, 0, 0, 1), (2, 1, 50, 1000), (3, 2, 1010, 2000), (4, 1, 20, 1000)]);
        let range = |t, from, to| TimelineRange { timeline: TimelineId(t), from: Lsn(from), to };
        let expected = [range(1, 1, Lsn(50)), range(2, 1000, Lsn(1010)), range(3, 2000, Lsn::MAX)];
        assert_eq!(history(&docs, TimelineId(3)).unwrap(), expected);
        assert_eq!(history(&docs, TimelineId(4)).unwrap(), [range(1, 1, Lsn(20)), range(4, 1000, Lsn::MAX)]);
    }

    #[test]
    fn a_fork_before_the_first_record_of_its_parent_leaves_the_parent_out() {
        let docs = docs(&[(1, 0, 0, 1), (2, 1, 50, 1000), (3, 2, 40, 2000)]);
        let range = |t, from, to| TimelineRange { timeline: TimelineId(t), from: Lsn(from), to };
        assert_eq!(history(&docs, TimelineId(3)).unwrap(), [range(1, 1, Lsn(40)), range(3, 2000, Lsn::MAX)]);
    }

    #[test]
    fn circles_and_parents_without_a_document_are_refused() {
        assert!(matches!(history(&docs(&[(1, 2, 5, 9), (2, 1, 5, 9)]), TimelineId(1)), Err(Error::Damaged { .. })));
        let mut docs = docs(&[(1, 2, 5, 9)]);
        // The parent is in another repository.
        let own = TimelineRange { timeline: TimelineId(1), from: Lsn(9), to: Lsn::MAX };
        assert_eq!(history(&docs, TimelineId(1)).unwrap(), [own]);
        docs.archives = BTreeMap::from([(TimelineId(2), TimelineArchive::default())]);
        assert!(matches!(history(&docs, TimelineId(1)), Err(Error::UnknownTimeline { .. })));
    }
}
