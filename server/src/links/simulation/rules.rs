//! The rules of linked clusters that a simulation can leave out.

use super::cluster::{Item, Value};
use crate::links::decide::{Action, Decision, LocalFacts, Side, decide};
use crate::links::merge::Times;
use crate::service::stamps::item::Stamp;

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
    /// A delete in another cluster does not remove a value with a lease.
    LeaseOutlastsDelete,
    /// A cluster with such a value ignores a marker that it has seen.
    KnownMarkerIsIgnored,
    /// Increments that a put or delete removes without knowing them are a conflict.
    LostIncrementsAreListed,
    /// Increments are not added to a value that expires or is no number.
    PartsNeedLastingNumber,
    /// An increment after the expiry of a value starts a new number.
    NumberBeginsAfterExpiry,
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

    /// Calls the server's [`decide`]. It has no switches, so this changes its input or its result to leave out a rule.
    pub(super) fn decide(
        self,
        now: u64,
        mut mine: Side<'_, Value>,
        mut theirs: Side<'_, Value>,
        is_leased: bool,
    ) -> Option<Decision<Value>> {
        static NOTHING: Times = Times(std::collections::BTreeMap::new());
        if !self.has(Rule::GoneWins) {
            (mine.seen, theirs.seen) = (&NOTHING, &NOTHING);
        }
        let facts = LocalFacts { is_leased: is_leased && self.has(Rule::LeaseOutlastsDelete), ..LocalFacts::default() };
        let Some(mut decision) = decide(now, &mine, &theirs, facts) else {
            let unleased = decide(now, &mine, &theirs, LocalFacts::default())?;
            let action = if unleased.losers.is_empty() { Action::Keep } else { Action::Resend };
            return (!self.has(Rule::KnownMarkerIsIgnored)).then_some(Decision { action, ..unleased });
        };
        let Decision { merged, losers, action } = &mut decision;
        let is_only_parts = |item: &mut Item| item.stamp == Stamp::default();
        match (self.without, merged) {
            (Some(Rule::OriginBreaksTies), Some(winner)) => {
                let is_mine = |loser: &&mut Item| mine.item.is_some_and(|mine| mine.stamp == loser.stamp);
                if let Some(loser) = losers.first_mut().filter(is_mine).filter(|l| l.stamp.0 == winner.stamp.0) {
                    std::mem::swap(winner, loser);
                    std::mem::swap(&mut winner.parts, &mut loser.parts);
                    *action = Action::Resend;
                }
            }
            (Some(Rule::LostIncrementsAreListed), _) => losers.retain_mut(|loser| !is_only_parts(loser)),
            (Some(Rule::PartsNeedLastingNumber), Some(winner)) if winner.value.is_some_and(|value| value.is_text) => {
                if let Some(loser) = losers.pop_if(is_only_parts) {
                    (winner.parts, *action) = (loser.parts, Action::Store);
                }
            }
            (Some(Rule::NumberBeginsAfterExpiry), Some(winner)) => {
                let has_expiry = |item: &&Item| item.stamp == winner.stamp && item.expiry.is_some();
                if let Some(expiring) = mine.item.into_iter().chain(theirs.item).find(has_expiry) {
                    (*winner, *action) =
                        (expiring.clone(), if mine.item == Some(expiring) { Action::Keep } else { Action::Store });
                }
            }
            _ => {}
        }
        Some(decision)
    }
}
