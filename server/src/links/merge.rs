//! The rules by which linked clusters agree on the state of one key. Everything here is a pure function.
//!
//! For each cluster, a version is new (not seen), here, or gone (seen, but not here). A version only moves in this direction,
//! so clusters converge whatever the order of their merges, and however often one is repeated.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::service::stamps::item::{Item, Origin, Stamp, Time};

/// For each origin, the time up to which all its writes were taken into account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Times(pub BTreeMap<Origin, Time>);

impl Times {
    /// Whether the write with this stamp was taken into account.
    #[must_use]
    pub(super) fn covers(&self, stamp: Stamp) -> bool {
        self.0.get(&stamp.1).is_some_and(|time| *time >= stamp.0)
    }

    /// Raises each time to that of `other`.
    pub(super) fn extend(&mut self, other: &Times) {
        for (origin, time) in &other.0 {
            let known = self.0.entry(*origin).or_default();
            *known = (*known).max(*time);
        }
    }
}

/// The end of a range that starts with the first key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Until {
    /// All keys below this one.
    Key(Vec<u8>),
    /// All keys.
    End,
}

impl Until {
    /// The range without keys.
    pub(super) const START: Self = Self::Key(Vec::new());

    /// Whether the range contains a key.
    #[must_use]
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(end) => key < end.as_slice(),
            Self::End => true,
        }
    }
}

/// What a cluster has seen. Each entry counts for all keys of its range. Only a comparison that has not ended needs a second
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen(pub BTreeMap<Until, Times>);

impl Seen {
    /// The writes of one origin up to a time, for all keys.
    #[must_use]
    pub(super) fn all_keys(origin: Origin, time: Time) -> Self {
        Self(BTreeMap::from([(Until::End, Times(BTreeMap::from([(origin, time)])))]))
    }

    /// What was seen of a key.
    #[must_use]
    pub(super) fn of(&self, key: &[u8]) -> Cow<'_, Times> {
        self.union(|until| until.contains(key))
    }

    fn union(&self, counts: impl Fn(&Until) -> bool) -> Cow<'_, Times> {
        let mut entries = self.0.iter().filter(|(until, _)| counts(until)).map(|(_, times)| times);
        let mut all = entries.next().map(Cow::Borrowed).unwrap_or_default();
        entries.for_each(|times| all.to_mut().extend(times));
        all
    }

    /// Adds what another cluster has seen of the keys below `end`.
    pub(super) fn extend(&mut self, end: &Until, other: &Seen) {
        for (until, times) in &other.0 {
            self.0.entry(end.min(until).clone()).or_default().extend(times);
        }
        // Remove what an entry for more keys contains.
        let is_known = |until: &Until, times: &Times| {
            let wider = self.union(|other| other > until);
            times.0.iter().all(|(origin, time)| wider.covers(Stamp(*time, *origin)))
        };
        let needed = self.0.iter().filter(|(until, times)| **until > Until::START && !is_known(until, times));
        self.0 = needed.map(|(until, times)| (until.clone(), times.clone())).collect();
    }
}

/// Merges the states that two clusters have of a key. Each state is an item, or none, and what the cluster has seen of the
/// key. `now` is a commit timestamp. Returns the new item, and what was lost in a conflict.
#[must_use]
pub(super) fn merge<V: Clone>(
    now: u64,
    mine: Option<&Item<V>>,
    seen: &Times,
    theirs: Option<&Item<V>>,
    their_seen: &Times,
) -> (Option<Item<V>>, Option<Item<V>>) {
    let has_key = mine.is_some();
    let (mine, theirs) = (mine.cloned().unwrap_or_default(), theirs.cloned().unwrap_or_default());
    // Gone wins. But each cluster removes its own markers and expired values, because other clusters may still need them.
    let (my_rest, their_rest) = (without_gone(&mine, &theirs, their_seen), without_gone(&theirs, &mine, seen));
    let mine = if mine.has_ended(now) { mine } else { my_rest };
    let theirs = if theirs.has_ended(now) && has_key { theirs } else { their_rest };
    let (mut winner, mut loser) = if theirs.stamp > mine.stamp { (theirs, mine) } else { (mine, theirs) };
    let mut parts = std::mem::take(&mut winner.parts);
    for (origin, part) in std::mem::take(&mut loser.parts) {
        let newest = parts.entry(origin).or_insert(part);
        if part.last > newest.last {
            *newest = part;
        }
    }
    if loser.stamp == winner.stamp {
        loser = Item::default();
    }
    // What was added before the number was set is lost with the old number.
    (winner.parts, loser.parts) = parts.into_iter().partition(|(_, part)| part.first > winner.stamp.0);
    let some = |item: Item<V>| (item.stamp != Stamp::default() || !item.parts.is_empty()).then_some(item);
    (some(winner), some(loser))
}

/// Returns what is left of an item if another cluster has `other`, and has seen `seen`.
fn without_gone<V: Clone>(item: &Item<V>, other: &Item<V>, seen: &Times) -> Item<V> {
    let mut left = item.clone();
    if item.stamp != other.stamp && seen.covers(item.stamp) {
        left = Item { parts: left.parts, ..Item::default() };
    }
    left.parts.retain(|o, p| other.parts.contains_key(o) || !seen.covers(Stamp(p.first, *o)));
    left
}
