//! All decisions about one linked key: what a change of another cluster does to it, and when its marker can go.
//!
//! Like `merge`, these are pure functions, and the simulation runs them. `copy` and `upkeep` only carry out what they return.

use std::collections::BTreeMap;

use super::merge::{Seen, Times, Until, merge};
use crate::service::stamps::item::{Item, Payload, Stamp};

/// The state of a key in one cluster.
#[derive(Debug)]
pub(super) struct Side<'a, V> {
    pub item: Option<&'a Item<V>>,
    /// What the cluster has seen of the key.
    pub seen: &'a Times,
}

/// What only this cluster knows about its state of a key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalFacts {
    /// The key has a value with a lease. Such a value is not copied, so its item is a marker.
    pub is_leased: bool,
    /// The cluster is joining, and has seen nothing of this key yet. What it has only saves transfers.
    pub is_from_before_join: bool,
}

/// What this cluster does with the merged state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Nothing changes.
    Keep,
    /// Clients see no change, but the merged state goes into the log: all clusters need the result of a conflict.
    Resend,
    /// The merged state replaces that of this cluster.
    Store,
}

/// The effect of another cluster's change on a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision<V> {
    pub merged: Option<Item<V>>,
    /// The values and increments that have lost a conflict.
    pub losers: Vec<Item<V>>,
    pub action: Action,
}

/// Decides what another cluster's state of a key does to this one. `now` is a commit timestamp. Returns `None` if the change
/// is ignored.
pub(super) fn decide<V: Payload>(
    now: u64,
    mine: &Side<'_, V>,
    theirs: &Side<'_, V>,
    facts: LocalFacts,
) -> Option<Decision<V>> {
    // A leased value outlasts a marker. Two clusters with such values would send each other the marker forever.
    if facts.is_leased && theirs.item.is_some_and(|item| item.is_marker() && mine.seen.covers(item.stamp)) {
        return None;
    }
    let (merged, losers) =
        if facts.is_from_before_join { (theirs.item.cloned(), Vec::new()) } else { resolve(now, mine, theirs) };
    // A lock must not end because another cluster has deleted a key of the same name.
    let keeps_lease = facts.is_leased && merged.as_ref().is_none_or(Item::is_marker);
    let action = if !keeps_lease && merged.as_ref() != mine.item {
        Action::Store
    } else if merged.is_some() && !losers.is_empty() {
        Action::Resend
    } else {
        Action::Keep
    };
    Some(Decision { merged, losers, action })
}

/// Merges two states of a key, and handles what depends on the content of values. Returns the new item and the losers.
fn resolve<V: Payload>(now: u64, mine: &Side<'_, V>, theirs: &Side<'_, V>) -> (Option<Item<V>>, Vec<Item<V>>) {
    let (mut merged, loser) = merge(now, mine.item, mine.seen, theirs.item, theirs.seen);
    let mut losers = Vec::from_iter(loser);
    // A put or delete that knew the beginning of a part removes all of it. Later increments must not vanish without a trace.
    for (item, other_seen) in [(mine.item, theirs.seen), (theirs.item, mine.seen)] {
        for (origin, part) in item.iter().flat_map(|item| &item.parts) {
            let is_kept =
                merged.iter().chain(&losers).any(|i| i.parts.get(origin).is_some_and(|p| p.first == part.first));
            if !is_kept && !other_seen.covers(Stamp(part.last, *origin)) {
                losers.push(Item { parts: BTreeMap::from([(*origin, *part)]), ..Item::default() });
            }
        }
    }
    // Increments may meet a value that expires or is no number. The result must not depend on the time or on the cluster.
    if let Some(item) = merged.as_mut().filter(|item| !item.parts.is_empty()) {
        if item.expiry.is_some_and(|expiry| item.parts.values().any(|part| part.first >= expiry)) {
            // A new number has begun after the value expired.
            (item.value, item.expiry) = (None, None);
        } else if item.expiry.is_some() || item.value.as_ref().is_some_and(|value| !value.is_number()) {
            losers.push(Item { parts: std::mem::take(&mut item.parts), ..Item::default() });
        }
    }
    (merged, losers)
}

/// Whether a linked cluster may still need a marker. Otherwise an older write that is on its way would bring the key back.
/// `links` has, for each link, the keys that it has compared and what the other cluster has seen.
pub(super) fn is_marker_needed(links: &[(Until, Seen)], key: &[u8], stamp: Stamp) -> bool {
    !links.iter().all(|(compared, seen)| compared.contains(key) && seen.of(key).covers(stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Payload for i64 {
        fn is_number(&self) -> bool {
            true
        }
    }

    /// The simulation does not have this case, because its clusters join without data.
    #[test]
    fn a_joining_cluster_takes_the_state_of_its_group_without_a_conflict() {
        let item = |time, value: i64| Item { stamp: Stamp(time, 1), value: Some(value), ..Item::default() };
        let (newer, older, seen) = (item(9, 9), item(5, 5), Times::default());
        let facts = LocalFacts { is_from_before_join: true, ..LocalFacts::default() };
        for (theirs, action) in [(Some(&older), Action::Store), (None, Action::Store), (Some(&newer), Action::Keep)] {
            let sides = [Some(&newer), theirs].map(|item| Side { item, seen: &seen });
            let expected = Decision { merged: theirs.cloned(), losers: Vec::new(), action };
            assert_eq!(decide(10, &sides[0], &sides[1], facts), Some(expected));
        }
    }
}
