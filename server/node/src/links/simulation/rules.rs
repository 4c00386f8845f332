//! The rules of linked clusters that a simulation can leave out.

use super::cluster::{Item, Value};
use crate::links::decide::{KeyFacts, MergeAction, MergeDecision, decide};
use crate::links::merge::KeyState;
use crate::links::version_vectors::VersionVector;
use crate::service::stamps::item::Stamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
pub(super) enum Rule {
    /// A version is gone if a cluster has seen it and does not have it.
    GoneWins,
    /// Of two versions, the higher stamp wins, also if only the origins differ.
    OriginBreaksTies,
    /// The winner of a conflict is sent to all clusters.
    WinnerIsSent,
    LoserIsKept,
    /// The list of conflicts is pulled.
    ConflictsArePulled,
    /// A new stamp is higher than all stamps that the cluster has seen.
    StampsGrow,
    /// A pulled value keeps its stamp.
    PullKeepsStamp,
    DeleteLeavesTombstone,
    /// A tombstone stays until all linked clusters have seen it.
    TombstoneWaits,
    /// A link that has not compared a key says nothing about its tombstone.
    TombstoneWaitsForComparison,
    /// Changes, the position and what was seen are in the same record.
    OneRecord,
    /// A comparison counts at once for the keys that it has reached.
    ComparedKeysCount,
    /// A comparison skips changes of the keys that it has not reached.
    OtherKeysAreSkipped,
    /// What was seen does not count for the keys that a comparison has not reached.
    OtherKeysDoNotCount,
    /// A page comes in the order of the log.
    PagesInOrder,
    NewOrigin,
    /// A position names its timeline or its record.
    PositionNamesTimeline,
    /// Each origin has its own part of a number.
    NumbersHaveParts,
    JoinWithoutData,
    /// A delete in another cluster does not remove a value with a lease.
    LeaseOutlastsDelete,
    /// A cluster whose value has a lease ignores a tombstone that it has seen.
    KnownTombstoneIsIgnored,
    /// Increments that a put or delete removes without knowing them are a conflict.
    LostIncrementsAreListed,
    /// Increments are not added to a value that expires or is no number.
    PartsNeedLastingNumber,
    /// An increment after the expiry of a value starts a new number.
    NumberBeginsAfterExpiry,
    /// Stands for all later rules. Worlds without them have no accidents.
    AllForAccidents,
    /// Absence counts only against a cluster that has missed a removed tombstone.
    AbsenceNeedsMissedDelete,
    /// What was removed is passed on.
    RemovalsArePassedOn,
    /// A removed tombstone counts only for the keys of which all clusters have seen its stamp.
    RemovalCountsForSeenKeys,
    /// A cluster compares before it counts a removed tombstone as seen.
    MissedTombstonesAreCompared,
    /// What one cluster has seen and lacks is sent again.
    ForgottenIsSentAgain,
    /// A value that is removed by absence is listed.
    AbsentIsListed,
    /// A position has the hash of its record.
    PositionHasHash,
    /// A cluster whose reader is on another chain draws a new origin.
    ForkRenewsOrigin,
    /// A cluster that starts draws a new origin, unless all others confirm its log.
    StartRenewsOrigin,
    /// A value that was written without a stamp gets one.
    UnstampedGetsStamp,
}

/// All rules, or all but one.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) without: Option<Rule>,
}

impl Rules {
    pub(super) fn has(self, rule: Rule) -> bool {
        self.without != Some(rule) && (rule < Rule::AllForAccidents || self.allow_accidents())
    }

    /// The rules for accidents make up for the lack of two others. These are left out together with them.
    pub(super) const fn allow_accidents(self) -> bool {
        !matches!(self.without, Some(Rule::WinnerIsSent | Rule::TombstoneWaitsForComparison | Rule::AllForAccidents))
    }

    /// The same rules with the missing one.
    pub(super) fn completed(self) -> Self {
        Self { without: (!self.allow_accidents()).then_some(Rule::AllForAccidents) }
    }

    /// Calls the server's [`decide`]. It has no switches, so this changes its input or its result to leave out a rule.
    pub(super) fn decide(
        self,
        now: u64,
        mine: &KeyState<'_, Value>,
        theirs: &KeyState<'_, Value>,
        facts: KeyFacts,
    ) -> Option<MergeDecision<Value>> {
        let nothing = VersionVector::default();
        let unseen = VersionVector([(0, u64::MAX)].into());
        let mut mine = KeyState { ..*mine };
        let mut theirs = KeyState { ..*theirs };
        if !self.has(Rule::GoneWins) {
            mine.seen = &nothing;
            theirs.seen = &nothing;
        }
        if !self.has(Rule::AbsenceNeedsMissedDelete) {
            mine.removed = &unseen;
            theirs.removed = &unseen;
        }
        let facts = KeyFacts { is_leased: facts.is_leased && self.has(Rule::LeaseOutlastsDelete), ..facts };
        let Some(mut decision) = decide(now, &mine, &theirs, facts) else {
            let unleased = decide(now, &mine, &theirs, KeyFacts::default())?;
            let action = if unleased.must_send_back { MergeAction::Resend } else { MergeAction::Keep };
            return (!self.has(Rule::KnownTombstoneIsIgnored)).then_some(MergeDecision { action, ..unleased });
        };
        if !self.has(Rule::AbsentIsListed) {
            let winner = decision.merged.as_ref().map_or(Stamp::default(), |winner| winner.stamp);
            decision.losers.retain(|loser| loser.stamp <= winner);
        }
        if !self.has(Rule::ForgottenIsSentAgain) {
            decision.must_send_back = !decision.losers.is_empty() && self.has(Rule::WinnerIsSent);
            if decision.action == MergeAction::Resend && !decision.must_send_back {
                decision.action = MergeAction::Keep;
            }
        }
        let MergeDecision { merged, losers, action, .. } = &mut decision;
        let is_only_parts = |item: &mut Item| item.stamp == Stamp::default();
        match (self.without, merged) {
            (Some(Rule::OriginBreaksTies), Some(winner)) => {
                let is_mine = |loser: &&mut Item| mine.item.is_some_and(|mine| mine.stamp == loser.stamp);
                if let Some(loser) = losers.first_mut().filter(is_mine).filter(|l| l.stamp.time == winner.stamp.time) {
                    std::mem::swap(winner, loser);
                    std::mem::swap(&mut winner.parts, &mut loser.parts);
                    *action = MergeAction::Resend;
                }
            }
            (Some(Rule::LostIncrementsAreListed), _) => losers.retain_mut(|loser| !is_only_parts(loser)),
            (Some(Rule::PartsNeedLastingNumber), Some(winner)) if winner.value.is_some_and(|value| value.is_text) => {
                if let Some(loser) = losers.pop_if(is_only_parts) {
                    winner.parts = loser.parts;
                    *action = MergeAction::Store;
                }
            }
            (Some(Rule::NumberBeginsAfterExpiry), Some(winner)) => {
                let has_expiry = |item: &&Item| item.stamp == winner.stamp && item.expiry.is_some();
                if let Some(expiring) = mine.item.into_iter().chain(theirs.item).find(has_expiry) {
                    *winner = expiring.clone();
                    *action = if mine.item == Some(expiring) { MergeAction::Keep } else { MergeAction::Store };
                }
            }
            _ => {}
        }
        Some(decision)
    }
}
