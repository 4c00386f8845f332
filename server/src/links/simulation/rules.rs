//! The rules of linked clusters that a simulation can leave out.

use super::cluster::Item;
use crate::links::merge::{Times, merge};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// A version is gone if a cluster has seen it and does not have it.
    GoneWins,
    /// Of two versions, the higher stamp wins, also if only the origins differ.
    OriginBreaksTies,
    /// The winner of a conflict is sent to all clusters.
    WinnerIsSent,
    /// The loser of a conflict is kept.
    LoserIsKept,
    /// The list of conflicts is copied.
    ConflictsAreCopied,
    /// A new stamp is higher than all stamps that the cluster has seen.
    StampsGrow,
    /// A copy keeps its stamp.
    CopyKeepsStamp,
    /// A delete leaves a marker.
    DeleteLeavesMarker,
    /// A marker stays until all linked clusters have seen it.
    MarkerWaits,
    /// A link that has not compared a key says nothing about its marker.
    MarkerWaitsForComparison,
    /// Copies, the position and what was seen are in the same record.
    OneRecord,
    /// A comparison counts at once for the keys that it has reached.
    ComparedKeysCount,
    /// It skips changes of the other keys.
    OtherKeysAreSkipped,
    /// What was seen does not count for the other keys.
    OtherKeysDoNotCount,
    /// A page comes in the order of the log.
    PagesInOrder,
    /// A restored cluster has a new origin.
    NewOrigin,
    /// A position names its timeline.
    PositionNamesTimeline,
    /// Each origin has its own part of a number.
    NumbersHaveParts,
    /// A cluster joins without data.
    JoinWithoutData,
}

/// All rules, or all but one.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) without: Option<Rule>,
}

impl Rules {
    pub(super) fn has(self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Calls the server's [`merge`]. It has no switches, so this changes its input or its result to leave out a rule.
    pub(super) fn merge(
        self,
        now: u64,
        mine: Option<&Item>,
        seen: &Times,
        theirs: Option<&Item>,
        their_seen: &Times,
    ) -> (Option<Item>, Option<Item>) {
        if !self.has(Rule::GoneWins) {
            return merge(now, mine, &Times::default(), theirs, &Times::default());
        }
        match merge(now, mine, seen, theirs, their_seen) {
            (Some(winner), Some(loser))
                if !self.has(Rule::OriginBreaksTies)
                    && winner.stamp.0 == loser.stamp.0
                    && mine.is_some_and(|mine| mine.stamp == loser.stamp) =>
            {
                (
                    Some(Item { parts: winner.parts.clone(), ..loser.clone() }),
                    Some(Item { parts: loser.parts, ..winner }),
                )
            }
            merged => merged,
        }
    }
}
