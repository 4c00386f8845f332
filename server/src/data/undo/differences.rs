//! Finds the keys that differ between the moments before and after a mistake, and reads their present values.

use mainstay_client::{Entry, Metadata};
use prost::Message;

use super::decide::{Damage, Difference, StoredValue};
use super::spill::{Item, Place, SpillQueue};
use crate::data::clock::ClusterClock;
use crate::data::past::{Entries, PastKeys};
use crate::data::ranges::KeyRange;

/// Maximum size of a write, in keys and in bytes.
const WRITE_KEYS: usize = 1000;
const WRITE_BYTES: usize = 1 << 20;

/// The moments before and after a mistake, or one write of it.
#[derive(Debug)]
pub(super) struct MomentPair {
    /// The key ranges to compare, in order and without overlap.
    pub(super) ranges: Vec<KeyRange>,
    pub(super) old: u64,
    pub(super) new: u64,
    /// The commit timestamp, if the moments are those around one write, and the log still has that write.
    pub(super) commit_ts_us: Option<u64>,
}

/// Differences in key order.
#[derive(Debug, Default)]
pub(super) struct Differences(SpillQueue);

impl Differences {
    /// Compares each pair of moments. The pairs must be in ascending order.
    pub(super) async fn find(
        keys: &mut PastKeys<'_>,
        clock: &ClusterClock,
        pairs: &[MomentPair],
    ) -> anyhow::Result<Self> {
        let mut found = Self::default();
        for pair in pairs {
            for range in &pair.ranges {
                found.compare(keys, clock, pair, range).await?;
            }
        }
        Ok(found)
    }

    pub(super) fn push(&mut self, difference: &Difference) -> anyhow::Result<()> {
        // If two writes of a series have changed one key, the value from before the first one is written last.
        let place = Place { key: difference.key.clone(), rank: (!difference.until_lsn).to_be_bytes().into() };
        self.0.push(Item { place, payload: difference.encode_to_vec() })
    }

    /// Removes as many differences as fit into one write.
    pub(super) fn next_batch(&mut self) -> anyhow::Result<Option<Vec<Difference>>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < WRITE_KEYS
            && bytes < WRITE_BYTES
            && let Some(item) = self.0.pop()?
        {
            let difference = Difference::decode(&item.payload[..])?;
            bytes += difference.bytes();
            batch.push(difference);
        }
        Ok(Some(batch).filter(|batch| !batch.is_empty()))
    }

    async fn compare(
        &mut self,
        keys: &mut PastKeys<'_>,
        clock: &ClusterClock,
        pair: &MomentPair,
        range: &KeyRange,
    ) -> anyhow::Result<()> {
        let mut old_keys = KeyCursor::open(keys.at(pair.old, range).await?).await?;
        let mut new_keys = KeyCursor::open(keys.at(pair.new, range).await?).await?;
        let mut present_keys = None;
        while let Some(key) = old_keys.key().into_iter().chain(new_keys.key()).min().map(<[u8]>::to_vec) {
            let old = old_keys.take(&key).await?;
            let new = new_keys.take(&key).await?;
            let Some(damage) = Damage::between(old.as_ref(), new.as_ref()) else { continue };
            // A key that has expired by itself is no damage.
            if let Some(old) = old.as_ref().filter(|old| new.is_none() && old.expiry_us != 0) {
                let time_us = match pair.commit_ts_us {
                    Some(commit_ts_us) => commit_ts_us,
                    None => clock.now_us_if(true).await?,
                };
                if old.has_expired_at(time_us) {
                    continue;
                }
            }
            // The conditions of the writes need the versions in the running cluster. The archive does not have them.
            let present_keys = match &mut present_keys {
                Some(open) => open,
                None => present_keys.insert(KeyCursor::open(keys.now(&(key.clone(), range.1.clone())).await?).await?),
            };
            let present = present_keys.take(&key).await?;
            self.push(&Difference {
                key,
                damage: damage.into(),
                until_lsn: pair.new,
                old,
                present,
                wrong_expiry_us: new.map_or(0, |new| new.expiry_us),
                is_written_later: false,
            })?;
        }
        Ok(())
    }
}

/// The entries of one moment, for lookups in ascending order.
struct KeyCursor {
    entries: Entries,
    next: Option<(Entry, Metadata)>,
}

impl KeyCursor {
    async fn open(mut entries: Entries) -> anyhow::Result<Self> {
        Ok(Self { next: entries.next().await?, entries })
    }

    fn key(&self) -> Option<&[u8]> {
        self.next.as_ref().map(|(entry, _)| &entry.key[..])
    }

    /// Returns the value of a key, and moves past it.
    async fn take(&mut self, key: &[u8]) -> anyhow::Result<Option<StoredValue>> {
        while let Some((entry, metadata)) = self.next.take_if(|(entry, _)| *entry.key <= *key) {
            self.next = self.entries.next().await?;
            if entry.key == key {
                return Ok(Some(StoredValue::new(entry, metadata)));
            }
        }
        Ok(None)
    }
}
