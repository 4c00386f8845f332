//! The state of one key as linked clusters see it. Nothing here reads or writes anything.

use std::collections::BTreeMap;

/// Microseconds on the link clock: a commit timestamp, plus how far the fastest clock of the group is ahead.
pub(crate) type LinkTime = u64;
/// The identity under which a cluster writes. The cluster draws a new one when it may have forgotten some writes.
pub(crate) type OriginId = u32;

/// An increment adds no part to a number that has this many. The metadata of a value has room for four times as many, which
/// other clusters may add at the same time.
const PARTS_MAX: usize = 32;

/// When and where a version was written. The default stands for "no value was written".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    pub time: LinkTime,
    /// Decides between two writes with the same time.
    pub origin: OriginId,
}

/// What one origin has added to a number since the number was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CounterPart {
    /// The sum of the increments.
    pub sum: i64,
    /// The time of the first increment.
    pub first: LinkTime,
    /// The time of the last increment.
    pub last: LinkTime,
}

/// The content of a put, as far as the merge rules need it.
pub(crate) trait Payload: Clone + PartialEq {
    /// Whether the content is a number that can be incremented.
    fn is_number(&self) -> bool;
}

/// The state of a key. Without a value and parts, it is the tombstone of a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StampedItem<V> {
    /// The stamp of the put or delete.
    pub stamp: Stamp,
    /// What the put has written.
    pub value: Option<V>,
    /// The commit timestamp at which the value expires.
    pub expiry: Option<u64>,
    /// The increments since the put or delete.
    pub parts: BTreeMap<OriginId, CounterPart>,
}

impl<V> Default for StampedItem<V> {
    fn default() -> Self {
        Self { stamp: Stamp::default(), value: None, expiry: None, parts: BTreeMap::new() }
    }
}

impl<V: Clone> StampedItem<V> {
    #[must_use]
    pub(crate) fn is_tombstone(&self) -> bool {
        self.value.is_none() && self.parts.is_empty()
    }

    /// Whether the item is only kept for other clusters. `now` is a commit timestamp.
    #[must_use]
    pub(crate) fn has_ended(&self, now: u64) -> bool {
        self.is_tombstone() || self.expiry.is_some_and(|expiry| expiry <= now)
    }

    /// Adds an increment with this stamp to the part of its origin. `now` is a commit timestamp. Returns `None` if the new
    /// number must be written as a put instead, so that the last writer wins.
    #[must_use]
    pub(crate) fn incremented(mut self, now: u64, Stamp { time, origin }: Stamp, by: i64) -> Option<Self> {
        match self.expiry.take() {
            // Parts would outlive the number.
            Some(expiry) if expiry > now => return None,
            Some(_) => self.value = None,
            None => {}
        }
        if self.parts.len() >= PARTS_MAX && !self.parts.contains_key(&origin) {
            return None;
        }
        let part = self.parts.entry(origin).or_insert(CounterPart { sum: 0, first: time, last: time });
        part.sum = part.sum.checked_add(by)?;
        part.last = time;
        Some(self)
    }

    #[must_use]
    pub(crate) fn newest(&self) -> LinkTime {
        self.parts.values().map(|p| p.last).fold(self.stamp.time, LinkTime::max)
    }
}
