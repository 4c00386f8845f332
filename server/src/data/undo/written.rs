//! Finds the last write of each key among many writes, with bounded memory. Keys are looked up in ascending order.

use mainstay_client::Operation;
use mainstay_engine::{KeyBound, KeyRange};

use super::decide::{Damage, Difference};
use super::spill::{Item, Place, SpillQueue};
use crate::data::past::PastWrites;
use crate::data::ranges::range_of;

/// The ranges of keys that writes have covered. Each write has a number, which is higher for a later one.
#[derive(Debug, Default)]
pub(super) struct WrittenRanges {
    /// The ranges that no lookup has reached. The rank of each is its encoded end, and the payload its number.
    ahead: SpillQueue,
    /// The ranges that contain the key of the last lookup.
    reached: Vec<ReachedRange>,
}

#[derive(Debug)]
struct ReachedRange {
    end: KeyBound,
    number: u64,
}

impl ReachedRange {
    /// Whether this range is at least as new and as long as another one.
    fn replaces(&self, other: &Self) -> bool {
        self.number >= other.number && self.end >= other.end
    }
}

impl WrittenRanges {
    pub(super) fn add(&mut self, range: KeyRange, number: u64) -> anyhow::Result<()> {
        let place = Place { key: range.start, rank: range.end.into_encoded() };
        self.ahead.push(Item { place, payload: number.to_le_bytes().into() })
    }

    /// Returns the number of the last write that has covered a key, or 0.
    pub(super) fn last_write_of(&mut self, key: &[u8]) -> anyhow::Result<u64> {
        self.reached.retain(|range| range.end.is_after(key));
        while self.ahead.first_key().is_some_and(|start| start <= key)
            && let Some(Item { place, payload }) = self.ahead.pop()?
        {
            let range =
                ReachedRange { end: KeyBound::decode(place.rank), number: u64::from_le_bytes(payload[..].try_into()?) };
            if range.end.is_after(key) && !self.reached.iter().any(|other| other.replaces(&range)) {
                self.reached.retain(|other| !range.replaces(other));
                self.reached.push(range);
            }
        }
        Ok(self.reached.iter().map(|range| range.number).max().unwrap_or(0))
    }

    /// Lets the lookups begin again with the first key. The writes that earlier lookups have reached are forgotten.
    pub(super) fn rewind(&mut self) {
        self.reached.clear();
    }
}

/// Tells the keys that a mistake has deleted from those that it has given a short time to live or a lease. Both are gone after the
/// mistake, so only its log shows the difference.
#[derive(Debug, Default)]
pub(super) struct LastOperations(WrittenRanges);

impl LastOperations {
    pub(super) async fn of(mut writes: PastWrites<'_>) -> anyhow::Result<Self> {
        let mut ranges = WrittenRanges::default();
        let mut count = 0;
        while let Some(write) = writes.next().await? {
            for operation in write.operations.into_iter().filter(|_| !write.is_expiry) {
                count += 1;
                // Puts have the odd numbers.
                let number = 2 * count + u64::from(matches!(operation, Operation::Put { .. }));
                ranges.add(range_of(operation), number)?;
            }
        }
        Ok(Self(ranges))
    }

    /// Counts a key that is gone as changed, if its last operation was a put. The keys must ascend.
    pub(super) fn correct(&mut self, difference: &mut Difference) -> anyhow::Result<()> {
        if difference.damage() == Damage::Deleted && self.0.last_write_of(&difference.key)? % 2 == 1 {
            difference.set_damage(Damage::Changed);
        }
        Ok(())
    }
}
