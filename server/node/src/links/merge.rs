//! The rules by which linked clusters agree on the state of one key. Everything here is a pure function.
//!
//! For each cluster, a version is new (not seen), here, or gone (seen, but not here). A version only moves in this direction,
//! so clusters converge whatever the order of their merges, and however often one is repeated.
//!
//! A cluster can also lack a version because it has forgotten it: its disks were rolled back, or its time is ahead. So
//! absence removes a version only from a cluster that has missed a delete \[I15\]. Otherwise the version is sent again.
//!
//! # Example
//!
//! Cluster A writes with origin 1, and cluster B with origin 2. The stamp `20@2` is the time 20 of origin 2. The version vector
//! `{1: 10, 2: 20}` says that a cluster has seen the writes of origin 1 up to time 10, and those of origin 2 up to time 20.
//!
//! **An overwrite.** A has put `a`. B has pulled that value, and has then put `b`.
//!
//! | | item | seen |
//! |---|---|---|
//! | A | `a` at `10@1` | `{1: 10}` |
//! | B | `b` at `20@2` | `{1: 10, 2: 20}` |
//!
//! B has seen `10@1` and has a later put, so `a` is gone. A has not seen `20@2`, so `b` is new. The result is `b`, without a loser.
//!
//! **A conflict.** Both clusters had `b`. A has put `c`, and B has put `d` before it could pull `c`.
//!
//! | | item | seen |
//! |---|---|---|
//! | A | `c` at `30@1` | `{1: 30, 2: 20}` |
//! | B | `d` at `31@2` | `{1: 10, 2: 31}` |
//!
//! Neither cluster has seen the other's stamp, so neither value is gone. The higher stamp wins in both clusters: the result is `d`,
//! and `c` is a loser, which goes into the list of conflicts. The stamps alone could not tell this case from the overwrite.
//!
//! **A counter.** Both clusters had the number 5. A has added 1, and B has added 2. An increment keeps the stamp of the number,
//! and goes into the *part* of its origin.
//!
//! | | item | seen |
//! |---|---|---|
//! | A | 5 at `40@1`, and the part +1 at `50@1` | `{1: 50, 2: 31}` |
//! | B | 5 at `40@1`, and the part +2 at `51@2` | `{1: 40, 2: 51}` |
//!
//! The stamps are equal, and each part is new to the other cluster. The result has both parts, so clients read 8. Nothing is lost.

use super::version_vectors::VersionVector;
use crate::service::stamps::item::{Stamp, StampedItem};

#[derive(Debug)]
pub(super) struct KeyState<'a, V> {
    pub item: Option<&'a StampedItem<V>>,
    /// The writes of the key that the cluster has seen.
    pub seen: &'a VersionVector,
    /// The tombstones that the cluster knows to be removed.
    pub removed: &'a VersionVector,
}

#[derive(Debug)]
pub(super) struct MergeResult<V> {
    pub item: Option<StampedItem<V>>,
    /// What has lost against a write that did not know it, and what this cluster removes only because the other one lacks it.
    pub losers: Vec<StampedItem<V>>,
    /// One of the clusters has seen a write and lacks it, so the other one needs the result even if nothing changes here.
    pub is_disputed: bool,
}

/// Merges the states that two clusters have of a key. `now` is a commit timestamp.
#[must_use]
pub(super) fn merge<V: Clone>(now: u64, mine: &KeyState<'_, V>, theirs: &KeyState<'_, V>) -> MergeResult<V> {
    let nothing = StampedItem::default();
    let my = mine.item.unwrap_or(&nothing);
    let their = theirs.item.unwrap_or(&nothing);
    // A cluster that has not seen a removed tombstone may still hold the value which that tombstone has deleted.
    let has_missed = |holder: &KeyState<'_, V>, other: &KeyState<'_, V>| !holder.seen.covers_all(other.removed);
    // Gone wins. But each cluster removes its own tombstones and expired values, because other clusters may still need them.
    let my_rest = match my.has_ended(now) {
        true => my.clone(),
        false => without_gone(my, their, theirs.seen, has_missed(mine, theirs)),
    };
    let their_rest = match their.has_ended(now) && mine.item.is_some() {
        true => their.clone(),
        false => without_gone(their, my, mine.seen, their.has_ended(now) || has_missed(theirs, mine)),
    };
    // A value that expires leaves a tombstone with its own stamp. That may have come from a cluster whose time is ahead.
    let has_expired_early = my.is_tombstone() && their_rest.stamp == my.stamp && !their_rest.has_ended(now);
    let (mut winner, mut loser) = match their_rest.stamp > my_rest.stamp || has_expired_early {
        true => (their_rest, my_rest),
        false => (my_rest, their_rest),
    };
    // Only its origin adds to a part, so the part with the later increment includes the other one.
    let mut parts = std::mem::take(&mut winner.parts);
    for (origin, part) in std::mem::take(&mut loser.parts) {
        let newest = parts.entry(origin).or_insert(part);
        if part.last > newest.last {
            *newest = part;
        }
    }
    // The same put or delete on both sides is no conflict.
    if loser.stamp == winner.stamp {
        loser = StampedItem::default();
    }
    // What was added before the number was set is lost with the old number.
    (winner.parts, loser.parts) = parts.into_iter().partition(|(_, part)| part.first > winner.stamp.time);

    // A cluster that has seen a write of the result and lacks it has forgotten that write. Only a new message brings it back.
    let lacks =
        |item: &StampedItem<V>, seen: &VersionVector| stamps(&winner).any(|s| seen.covers(s) && !explains(item, s));
    let they_lack = lacks(their, theirs.seen) && (theirs.item.is_some() || !winner.has_ended(now));
    let is_refused = !their.has_ended(now) && stamps(their).any(|stamp| !explains(&winner, stamp));
    let is_disputed = they_lack || is_refused || lacks(my, mine.seen);

    let some = |item: StampedItem<V>| (item.stamp != Stamp::default() || !item.parts.is_empty()).then_some(item);
    let absent = (!my.has_ended(now)).then(|| unexplained(my, &winner));
    let losers = [loser].into_iter().chain(absent).filter_map(some).collect();
    MergeResult { item: some(winner), losers, is_disputed }
}

/// Returns what is left of an item if another cluster has `other`, and has seen `seen`. Unless `absence_counts`, only a later
/// put or delete removes something.
fn without_gone<V: Clone>(
    item: &StampedItem<V>,
    other: &StampedItem<V>,
    seen: &VersionVector,
    absence_counts: bool,
) -> StampedItem<V> {
    let is_gone = |stamp| seen.covers(stamp) && (absence_counts || other.stamp > stamp);
    let mut left = item.clone();
    if item.stamp != other.stamp && is_gone(item.stamp) {
        left = StampedItem { parts: left.parts, ..StampedItem::default() };
    }
    left.parts.retain(|origin, part| {
        other.parts.contains_key(origin) || !is_gone(Stamp { time: part.first, origin: *origin })
    });
    left
}

/// The stamps of the put or delete, and of the last increment of each part.
fn stamps<V>(item: &StampedItem<V>) -> impl Iterator<Item = Stamp> {
    let parts = item.parts.iter().map(|(origin, part)| Stamp { time: part.last, origin: *origin });
    parts.chain([item.stamp]).filter(|stamp| *stamp != Stamp::default())
}

/// Whether an item contains the write with this stamp, or a later put or delete.
fn explains<V>(item: &StampedItem<V>, stamp: Stamp) -> bool {
    item.stamp >= stamp || item.parts.get(&stamp.origin).is_some_and(|part| part.last >= stamp.time)
}

/// Returns the value and the parts of an item that `winner` neither contains nor has replaced.
fn unexplained<V: Clone>(item: &StampedItem<V>, winner: &StampedItem<V>) -> StampedItem<V> {
    let mut rest = if explains(winner, item.stamp) { StampedItem::default() } else { item.clone() };
    rest.parts.clone_from(&item.parts);
    rest.parts.retain(|origin, part| !explains(winner, Stamp { time: part.first, origin: *origin }));
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    type Item = StampedItem<&'static str>;

    fn put(value: &'static str, time: u64, origin: u32) -> Item {
        Item { stamp: Stamp { time, origin }, value: Some(value), ..Item::default() }
    }

    /// Merges in both directions. Each cluster is its item, and the times of the origins 1 and 2 that it has seen.
    fn check(a: (&Item, [u64; 2]), b: (&Item, [u64; 2]), result: &Item, losers: &[Item]) {
        let removed = VersionVector::default();
        let [seen_by_a, seen_by_b] = [a.1, b.1].map(|times| VersionVector((1..).zip(times).collect()));
        let a = KeyState { item: Some(a.0), seen: &seen_by_a, removed: &removed };
        let b = KeyState { item: Some(b.0), seen: &seen_by_b, removed: &removed };
        for merged in [merge(100, &a, &b), merge(100, &b, &a)] {
            assert_eq!(merged.item.as_ref(), Some(result));
            assert_eq!(merged.losers, losers);
        }
    }

    #[test]
    fn the_example_of_the_module_comment_holds() {
        let b = put("b", 20, 2);
        check((&put("a", 10, 1), [10, 0]), (&b, [10, 20]), &b, &[]);

        let d = put("d", 31, 2);
        check((&put("c", 30, 1), [30, 20]), (&d, [10, 31]), &d, &[put("c", 30, 1)]);

        let add = |item: Item, by, time, origin| item.incremented(0, Stamp { time, origin }, by).unwrap();
        let at_a = add(put("5", 40, 1), 1, 50, 1);
        let at_b = add(put("5", 40, 1), 2, 51, 2);
        check((&at_a, [50, 31]), (&at_b, [40, 51]), &add(at_a.clone(), 2, 51, 2), &[]);
    }
}
