//! What a cluster knows of the writes and deletes of its group. Everything here is a pure function.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mainstay_engine::KeyBound;

use crate::service::stamps::item::{LinkTime, OriginId, Stamp};

/// For each origin, the time up to which all its writes were taken into account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VersionVector(pub BTreeMap<OriginId, LinkTime>);

impl VersionVector {
    /// Whether the write with this stamp was taken into account.
    #[must_use]
    pub(super) fn covers(&self, stamp: Stamp) -> bool {
        self.0.get(&stamp.origin).is_some_and(|time| *time >= stamp.time)
    }

    /// Whether all times of `other` were taken into account.
    #[must_use]
    pub(super) fn covers_all(&self, other: &VersionVector) -> bool {
        other.0.iter().all(|(origin, time)| self.covers(Stamp { time: *time, origin: *origin }))
    }

    /// Raises each time to that of `other`.
    pub(super) fn extend(&mut self, other: &VersionVector) {
        for (origin, time) in &other.0 {
            let known = self.0.entry(*origin).or_default();
            *known = (*known).max(*time);
        }
    }
}

/// The end of the range without keys. All ranges in this module start with the first key, so their end describes them.
pub(super) const NO_KEYS: KeyBound = KeyBound::Key(Vec::new());

/// Version vectors for ranges of keys. Each entry counts for all keys of its range. Only a comparison that has not
/// ended needs a second entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RangeVectors(pub BTreeMap<KeyBound, VersionVector>);

impl RangeVectors {
    /// The writes of one origin up to a time, for all keys.
    #[must_use]
    pub(super) fn all_keys(origin: OriginId, time: LinkTime) -> Self {
        Self(BTreeMap::from([(KeyBound::End, VersionVector(BTreeMap::from([(origin, time)])))]))
    }

    /// The times that count for a key.
    #[must_use]
    pub(super) fn of(&self, key: &[u8]) -> Cow<'_, VersionVector> {
        self.union(|until| until.is_after(key))
    }

    /// The times that count for all keys below `end`.
    #[must_use]
    pub(super) fn of_all(&self, end: &KeyBound) -> Cow<'_, VersionVector> {
        self.union(|until| until >= end)
    }

    /// The keys for which a stamp is covered.
    #[must_use]
    pub(super) fn end_of(&self, stamp: Stamp) -> KeyBound {
        self.0.iter().rfind(|(_, times)| times.covers(stamp)).map_or(NO_KEYS, |(until, _)| until.clone())
    }

    fn union(&self, counts: impl Fn(&KeyBound) -> bool) -> Cow<'_, VersionVector> {
        let mut entries = self.0.iter().filter(|(until, _)| counts(until)).map(|(_, times)| times);
        let mut all = entries.next().map(Cow::Borrowed).unwrap_or_default();
        entries.for_each(|times| all.to_mut().extend(times));
        all
    }

    /// Adds the times that `other` has for the keys below `end`.
    pub(super) fn extend(&mut self, end: &KeyBound, other: &RangeVectors) {
        for (until, times) in other.0.iter().filter(|(until, _)| *end.min(until) > NO_KEYS) {
            self.0.entry(end.min(until).clone()).or_default().extend(times);
        }
        // Remove what an entry for more keys contains.
        let is_known =
            |(until, times): &(&KeyBound, &VersionVector)| self.union(|other| other > *until).covers_all(times);
        let known: Vec<_> = self.0.iter().filter(is_known).map(|(until, _)| until.clone()).collect();
        self.0.retain(|until, _| !known.contains(until));
    }
}

/// The writes and the removed tombstones that a cluster has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CausalContext {
    pub writes: RangeVectors,
    /// The highest stamps of the tombstones that were removed, here or in another cluster. A tombstone stays until all linked
    /// clusters have seen it, so a cluster that has never forgotten anything has seen all of these.
    pub removed: RangeVectors,
}

impl CausalContext {
    /// Adds what another cluster has seen of the keys below `end`.
    pub(super) fn extend(&mut self, end: &KeyBound, other: &CausalContext) {
        self.writes.extend(end, &other.writes);
        self.removed.extend(end, &other.removed);
    }

    /// Whether adding `other` would count a removed tombstone as seen that may never have arrived, for a key below `end`.
    #[must_use]
    pub(super) fn would_skip(&self, end: &KeyBound, other: &CausalContext) -> bool {
        if other.removed.0.values().all(|times| self.writes.of_all(end).covers_all(times)) {
            return false;
        }
        let ends = [&self.writes, &other.writes, &other.removed].into_iter().flat_map(|ranges| ranges.0.keys());
        ends.map(|until| until.min(end)).filter(|until| **until > NO_KEYS).any(|until| {
            let mine = self.writes.of_all(until);
            let theirs = other.writes.of_all(until);
            let is_skipped = |(origin, time): (&OriginId, &LinkTime)| {
                !mine.covers(Stamp { time: *time, origin: *origin }) && theirs.0.get(origin) > mine.0.get(origin)
            };
            other.removed.of_all(until).0.iter().any(is_skipped)
        })
    }
}
