//! Lists the changes of keys from the log, for a period that the cluster's history of keys cannot answer.
//!
//! The list must mean the same as that history, which has a delete for each key that a range delete has removed. The log has only the
//! range, so the moment before the write must show those keys.

use std::collections::{BTreeMap, VecDeque};

use mainstay_client::{Change, KeyChange, Operation};
use mainstay_engine::KeyRange;
use mainstay_node::service::HISTORY_VALUE_BYTES;

use crate::data::past::{Past, PastKeys, PastWrites};
use crate::data::ranges::within;

/// Maximum memory for the writes from which the list is made, and what an operation costs besides its bytes.
const BYTES_MAX: usize = 64 << 20;
const OPERATION_BYTES: usize = 128;

/// Which changes to list.
pub(super) struct Query<'a> {
    pub(super) range: &'a KeyRange,
    pub(super) first_lsn: u64,
    pub(super) last_lsn: u64,
    pub(super) limit: usize,
    /// Whether all deletes of one write are one change.
    pub(super) groups_deletes: bool,
}

/// The newest changes of a period, oldest first.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) changes: VecDeque<KeyChange>,
    /// Whether older changes were left out.
    pub(super) more: bool,
}

/// What one write does to the selected keys.
struct WriteEffects {
    lsn: u64,
    commit_ts_us: u64,
    /// The last put or delete of each key that the write names.
    named: BTreeMap<Vec<u8>, KeyChange>,
    /// The deleted ranges, in order and without overlap.
    ranges: Vec<KeyRange>,
}

impl WriteEffects {
    fn of(write: Change, selected: &KeyRange) -> Self {
        let Change { lsn, commit_ts_us, operations, .. } = write;
        let mut named = BTreeMap::new();
        let mut ranges = Vec::new();
        for operation in operations {
            match operation {
                Operation::Put { key, .. } | Operation::Delete { key } if !selected.end.is_after(&key) => {}
                Operation::Put { key, value, .. } => {
                    let change = KeyChange {
                        value_bytes: value.len() as u64,
                        value: Some(value.get(..HISTORY_VALUE_BYTES).unwrap_or(&value).to_vec().into()),
                        ..change_of(&key, lsn, commit_ts_us)
                    };
                    named.insert(key, change);
                }
                Operation::Delete { key } => _ = named.insert(key.clone(), change_of(&key, lsn, commit_ts_us)),
                Operation::DeleteRange { start, end } => {
                    let range = KeyRange::decode(start, end);
                    named.retain(|key, _| !range.contains(key));
                    ranges.push(range);
                }
            }
        }
        Self { lsn, commit_ts_us, named, ranges: within(ranges, selected) }
    }

    /// Returns the number of lines, if each range has had one key.
    fn lines(&self, groups_deletes: bool) -> usize {
        let puts = self.named.values().filter(|change| change.value.is_some()).count();
        let deletes = self.named.len() - puts + self.ranges.len();
        puts + if groups_deletes { deletes.min(1) } else { deletes }
    }

    fn bytes(&self) -> usize {
        let named = self.named.keys().map(|key| 2 * key.len() + HISTORY_VALUE_BYTES);
        let ranges = self.ranges.iter().map(|range| range.start.len() + range.end.key().map_or(0, <[u8]>::len));
        named.chain(ranges).map(|bytes| bytes + OPERATION_BYTES).sum()
    }
}

struct SizedWrite {
    effects: WriteEffects,
    lines: usize,
    bytes: usize,
}

fn change_of(key: &[u8], lsn: u64, commit_ts_us: u64) -> KeyChange {
    KeyChange { key: key.to_vec().into(), lsn, commit_ts_us, ..KeyChange::default() }
}

pub(super) async fn list(past: &Past<'_>, query: &Query<'_>) -> anyhow::Result<Listing> {
    let mut listing = Listing::default();
    // The newest writes that fill the list.
    let mut newest = VecDeque::<SizedWrite>::new();
    let mut lines = 0;
    let mut bytes = 0;
    let mut writes = PastWrites::new(past, &query.range.start, query.first_lsn, query.last_lsn);
    while let Some(write) = writes.next().await? {
        let effects = WriteEffects::of(write, query.range);
        let write = SizedWrite { lines: effects.lines(query.groups_deletes), bytes: effects.bytes(), effects };
        if write.lines == 0 {
            continue;
        }
        lines += write.lines;
        bytes += write.bytes;
        newest.push_back(write);
        while let Some(oldest) =
            newest.pop_front_if(|oldest| lines - oldest.lines >= query.limit || bytes - oldest.bytes > BYTES_MAX)
        {
            lines -= oldest.lines;
            bytes -= oldest.bytes;
            listing.more = true;
        }
    }
    let mut keys = PastKeys::new(past, &query.range.start, query.last_lsn);
    for write in newest {
        listing.add_write(write.effects, &mut keys, query).await?;
    }
    Ok(listing)
}

impl Listing {
    fn add(&mut self, change: KeyChange, limit: usize) {
        self.changes.push_back(change);
        if self.changes.len() > limit {
            self.changes.pop_front();
            self.more = true;
        }
    }

    /// Adds the changes of a write in key order. A group of deletes comes first.
    async fn add_write(
        &mut self,
        write: WriteEffects,
        keys: &mut PastKeys<'_>,
        query: &Query<'_>,
    ) -> anyhow::Result<()> {
        let WriteEffects { lsn, commit_ts_us, mut named, ranges } = write;
        let mut group = None;
        // A group precedes the puts, so those wait for it.
        let mut puts = Vec::new();
        let mut add = |change: KeyChange| match (&mut group, &change.value) {
            _ if !query.groups_deletes => self.add(change, query.limit),
            (_, Some(_)) => puts.push(change),
            (None, None) => group = Some(change),
            (Some(KeyChange { more_keys, last_key, .. }), None) => {
                *more_keys += 1;
                *last_key = change.key;
            }
        };
        for range in ranges {
            let mut entries = keys.at(lsn - 1, &range).await?;
            while let Some((entry, _)) = entries.next().await? {
                while let Some(earlier) = named.first_entry().filter(|named| *named.key() < entry.key) {
                    add(earlier.remove());
                }
                if !named.contains_key(&entry.key) {
                    add(change_of(&entry.key, lsn, commit_ts_us));
                }
            }
        }
        named.into_values().for_each(add);
        group.into_iter().chain(puts).for_each(|change| self.add(change, query.limit));
        Ok(())
    }
}
