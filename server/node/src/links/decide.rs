//! All decisions about one linked key: what a change of another cluster does to it, and when its tombstone can go.
//!
//! Like `merge`, these are pure functions, and the simulation runs them. `record` and `upkeep` only carry out what they return.

use std::collections::BTreeMap;

use mainstay_engine::KeyBound;

use super::merge::{KeyState, MergeResult, merge};
use super::version_vectors::RangeVectors;
use crate::service::stamps::item::{Payload, Stamp, StampedItem};

/// The facts about a key that a merge needs besides its two states.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeyFacts {
    /// The key has a value with a lease. Such a value is not pulled, so its item is a tombstone.
    pub is_leased: bool,
    /// The cluster is joining, and has seen nothing of this key yet. Its own value only serves to save a transfer.
    pub is_from_before_join: bool,
    /// The other cluster has replaced this value since, and a later change has the new one.
    pub is_replaced: bool,
}

/// What this cluster does with the merged state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeAction {
    /// Nothing changes.
    Keep,
    /// Clients see no change, but the merged state goes into the log: other clusters need it.
    Resend,
    /// The merged state replaces that of this cluster.
    Store,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct MergeDecision<V> {
    pub merged: Option<StampedItem<V>>,
    /// The values and increments that have lost a conflict.
    pub losers: Vec<StampedItem<V>>,
    pub action: MergeAction,
    /// The other cluster needs the result, even if that is the state which it has sent.
    pub must_send_back: bool,
}

/// Decides what another cluster's state of a key does to this one. `now` is a commit timestamp. Returns `None` if the change
/// is ignored.
pub(super) fn decide<V: Payload>(
    now: u64,
    mine: &KeyState<'_, V>,
    theirs: &KeyState<'_, V>,
    facts: KeyFacts,
) -> Option<MergeDecision<V>> {
    // A leased value outlasts a tombstone. Two clusters with such values would send each other the tombstone forever.
    if facts.is_leased && theirs.item.is_some_and(|item| item.is_tombstone() && mine.seen.covers(item.stamp)) {
        return None;
    }
    let MergeResult { item: merged, mut losers, is_disputed } = match facts.is_from_before_join {
        true => MergeResult { item: theirs.item.cloned(), losers: Vec::new(), is_disputed: false },
        false => resolve(now, mine, theirs),
    };
    if facts.is_replaced {
        // Only the last of a series of overwrites has lost something.
        losers.retain(|loser| !loser.parts.is_empty() || theirs.item.is_none_or(|item| item.stamp != loser.stamp));
    }
    let must_send_back = is_disputed || !losers.is_empty();
    // A lock must not end because another cluster has deleted a key of the same name.
    let keeps_lease = facts.is_leased && merged.as_ref().is_none_or(StampedItem::is_tombstone);
    let action = if !keeps_lease && merged.as_ref() != mine.item {
        MergeAction::Store
    } else if must_send_back {
        MergeAction::Resend
    } else {
        MergeAction::Keep
    };
    Some(MergeDecision { merged, losers, action, must_send_back })
}

/// Merges two states of a key, and handles what depends on the content of values.
fn resolve<V: Payload>(now: u64, mine: &KeyState<'_, V>, theirs: &KeyState<'_, V>) -> MergeResult<V> {
    let MergeResult { item: mut merged, mut losers, is_disputed } = merge(now, mine, theirs);
    // A put or delete that knew the beginning of a part removes all of it. Later increments must not vanish without a trace.
    for (item, other_seen) in [(mine.item, theirs.seen), (theirs.item, mine.seen)] {
        for (origin, part) in item.iter().flat_map(|item| &item.parts) {
            let is_kept =
                merged.iter().chain(&losers).any(|i| i.parts.get(origin).is_some_and(|p| p.first == part.first));
            if !is_kept && !other_seen.covers(Stamp { time: part.last, origin: *origin }) {
                losers.push(StampedItem { parts: BTreeMap::from([(*origin, *part)]), ..StampedItem::default() });
            }
        }
    }
    // Increments may meet a value that expires or is no number. The result must not depend on the time or on the cluster.
    if let Some(item) = merged.as_mut().filter(|item| !item.parts.is_empty()) {
        if item.expiry.is_some_and(|expiry| item.parts.values().any(|part| part.first >= expiry)) {
            // A new number has begun after the value expired.
            item.value = None;
            item.expiry = None;
        } else if item.expiry.is_some() || item.value.as_ref().is_some_and(|value| !value.is_number()) {
            losers.push(StampedItem { parts: std::mem::take(&mut item.parts), ..StampedItem::default() });
        }
    }
    MergeResult { item: merged, losers, is_disputed }
}

/// What decides whether one linked cluster still needs a tombstone.
#[derive(Debug)]
pub(super) struct LinkKnowledge {
    /// The link has compared the keys before this bound.
    pub compared: KeyBound,
    /// The writes that the other cluster has seen.
    pub seen: RangeVectors,
}

/// Whether a linked cluster may still need a tombstone. Otherwise an older write that is on its way would bring the key back.
pub(super) fn is_tombstone_needed(links: &[LinkKnowledge], key: &[u8], stamp: Stamp) -> bool {
    !links.iter().all(|link| link.compared.is_after(key) && link.seen.of(key).covers(stamp))
}

/// Returns what removing a tombstone adds to the removed ones. It counts only for the keys of which this and all linked clusters
/// have seen its stamp. Otherwise a cluster that is still comparing would seem to have missed a delete.
pub(super) fn removal(own: &RangeVectors, links: &[LinkKnowledge], stamp: Stamp) -> RangeVectors {
    let end = links.iter().map(|link| link.seen.end_of(stamp)).fold(own.end_of(stamp), KeyBound::min);
    let mut removed = RangeVectors::default();
    removed.extend(&end, &RangeVectors::all_keys(stamp.origin, stamp.time));
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::version_vectors::VersionVector;

    impl Payload for i64 {
        fn is_number(&self) -> bool {
            true
        }
    }

    /// The simulation does not have this case, because its clusters join without data.
    #[test]
    fn a_joining_cluster_takes_the_state_of_its_group_without_a_conflict() {
        let item = |time, value: i64| StampedItem {
            stamp: Stamp { time, origin: 1 },
            value: Some(value),
            ..StampedItem::default()
        };
        let newer = item(9, 9);
        let older = item(5, 5);
        let seen = VersionVector::default();
        let facts = KeyFacts { is_from_before_join: true, ..KeyFacts::default() };
        for (theirs, action) in
            [(Some(&older), MergeAction::Store), (None, MergeAction::Store), (Some(&newer), MergeAction::Keep)]
        {
            let sides = [Some(&newer), theirs].map(|item| KeyState { item, seen: &seen, removed: &seen });
            let expected = MergeDecision { merged: theirs.cloned(), losers: Vec::new(), action, must_send_back: false };
            assert_eq!(decide(10, &sides[0], &sides[1], facts), Some(expected));
        }
    }

    #[test]
    fn an_increment_becomes_a_put_before_a_number_has_too_many_parts() {
        let add = |item: StampedItem<i64>, origin| item.incremented(0, Stamp { time: 1, origin }, 1);
        let full = (1..=32).try_fold(StampedItem::default(), add).unwrap();
        assert!(add(full.clone(), 32).is_some() && add(full, 33).is_none());
    }

    #[test]
    fn a_value_replaces_the_tombstone_of_its_own_expiry_until_its_time_has_come() {
        let value = StampedItem {
            stamp: Stamp { time: 5, origin: 1 },
            value: Some(5i64),
            expiry: Some(20),
            ..StampedItem::default()
        };
        let tombstone = StampedItem { stamp: value.stamp, ..StampedItem::default() };
        let seen = VersionVector([(1, 5)].into());
        let [expired, live] =
            [&tombstone, &value].map(|item| KeyState { item: Some(item), seen: &seen, removed: &seen });
        let action = |now, mine, theirs| decide(now, mine, theirs, KeyFacts::default()).unwrap().action;
        assert_eq!([action(19, &expired, &live), action(20, &expired, &live)], [MergeAction::Store, MergeAction::Keep]);
        assert_eq!(action(19, &live, &expired), MergeAction::Keep);
    }
}
