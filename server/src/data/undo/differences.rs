//! Finds the keys that differ between the moments before and after a mistake, and reads their present values.

use mainstay_client::{Entry, Metadata};
use mainstay_engine::KeyRange;
use prost::Message;

use super::decide::{Damage, Difference, StoredValue};
use super::spill::{Item, Place, SpillQueue};
use super::spool::{Spool, SpoolWriter};
use crate::data::clock::ClusterClock;
use crate::data::past::{Entries, PastKeys};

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

/// Compares each pair of moments, and returns the differences in key order. The pairs must be in ascending order.
pub(super) async fn find(keys: &mut PastKeys<'_>, clock: &ClusterClock, pairs: &[MomentPair]) -> anyhow::Result<Spool> {
    let mut found = SpoolWriter::new();
    // The writes of a series can have their keys in any order.
    let mut unsorted = SpillQueue::default();
    for pair in pairs {
        let mut add = |difference: Difference| {
            if pairs.len() == 1 {
                return found.push(difference);
            }
            // If two writes have changed one key, the value from before the first one is written last.
            // Inverting the LSN gives that order.
            let place = Place { key: difference.key.to_vec(), rank: (!difference.until_lsn).to_be_bytes().into() };
            unsorted.push(Item { place, payload: difference.encode_to_vec() })
        };
        for range in &pair.ranges {
            compare(keys, clock, pair, range, &mut add).await?;
        }
    }
    while let Some(item) = unsorted.pop()? {
        found.push(Difference::decode(&item.payload[..])?)?;
    }
    found.finish()
}

async fn compare(
    keys: &mut PastKeys<'_>,
    clock: &ClusterClock,
    pair: &MomentPair,
    range: &KeyRange,
    add: &mut impl FnMut(Difference) -> anyhow::Result<()>,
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
            None => {
                let rest = KeyRange { start: key.clone(), end: range.end.clone() };
                let entries = keys.now(&rest).await?;
                present_keys.insert(KeyCursor::open(entries).await?)
            }
        };
        let present = present_keys.take(&key).await?;
        add(Difference {
            key: key.into(),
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
