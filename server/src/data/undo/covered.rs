//! Follows the deletes after the writes that are being reverted. One that has found no key leaves a trace only in the log, but its
//! client still expects that key to be gone.

use std::collections::HashSet;

use mainstay_backup::key_map::{KeyBound, KeyMap};
use mainstay_client::{Change, Client, Operation};

use super::differences::Difference;
use super::series::deletes;
use super::written::{WriteDetails, common_prefix};

/// Maximum memory for later deletes, and what each costs besides its keys.
const BYTES_MAX: usize = 256 << 20;
const DELETE_BYTES: usize = 128;

/// The last delete of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Delete {
    lsn: u64,
    /// The commit timestamp, or 0 for a range delete, which is never an expiry.
    commit_ts_us: u64,
    /// The LSN of the delete before it, or 0.
    previous: u64,
}

/// The keys that later deletes have covered.
#[derive(Debug)]
pub(super) struct CoveredKeys {
    /// The LSNs of the reverted writes. `wanted` has their keys, and `prefix` is common to those.
    reverted: HashSet<u64>,
    wanted: KeyMap<()>,
    prefix: Vec<u8>,
    /// The key that the next part repeats ([`WriteDetails::next_part_key`]). That does not count as a later delete.
    next_part_key: Option<Vec<u8>>,
    /// The LSN of the last further part of the same delete.
    pub(super) last_part: Option<u64>,
    /// The first LSN that was not read yet.
    next: u64,
    deletes: KeyMap<Delete>,
    bytes: usize,
}

impl CoveredKeys {
    /// Starts after the writes. `selected` is the user's prefix, which may be the only one that the user may read.
    pub(super) fn after(WriteDetails { steps: writes, next_part_key, .. }: &WriteDetails, selected: &[u8]) -> Self {
        let ranges = || writes.iter().flat_map(|write| &write.ranges);
        // A further part can only be recognized with its keys beyond those.
        let common = common_prefix(ranges().flat_map(|(start, end)| [&start[..], &end[..]]));
        let common = if next_part_key.is_some() { selected } else { common };
        Self {
            reverted: writes.iter().map(|write| write.new).collect(),
            wanted: ranges().map(|(start, end)| (KeyBound::between(start, end), ())).collect(),
            prefix: if common.starts_with(selected) { common } else { selected }.to_vec(),
            next_part_key: next_part_key.clone(),
            last_part: None,
            next: writes.iter().map(|write| write.new + 1).min().unwrap_or(u64::MAX),
            deletes: KeyMap::new(),
            bytes: 0,
        }
    }

    /// Reads the log up to its end.
    pub(super) async fn catch_up(&mut self, client: &Client) -> anyhow::Result<()> {
        let end = client.lsn_at(0).await?;
        if self.next <= end {
            let mut changes = client.watch(self.next, &self.prefix[..], end).await?;
            while let Some(change) = changes.next().await? {
                self.add(&change);
                anyhow::ensure!(
                    self.bytes <= BYTES_MAX,
                    "too many deletes have followed; revert one --prefix at a time"
                );
            }
            self.next = end + 1;
        }
        Ok(())
    }

    fn add(&mut self, change: &Change) {
        let Change { lsn, commit_ts_us, operations, .. } = change;
        if self.reverted.contains(lsn) {
            return;
        }
        let is_part =
            matches!(&operations[..], [Operation::Delete { key }, _, ..] if Some(key) == self.next_part_key.as_ref());
        if is_part {
            (self.next_part_key, self.last_part) = (deletes(change).next_part_key().map(<[u8]>::to_vec), Some(*lsn));
        }
        for operation in operations.iter().skip(usize::from(is_part)) {
            let (range, commit_ts_us) = match operation {
                Operation::Put { .. } => continue,
                Operation::Delete { key } => (KeyBound::only(key), *commit_ts_us),
                Operation::DeleteRange { start, end } => (KeyBound::between(start, end), 0),
            };
            if range.start < range.end && self.wanted.overlaps(&range) {
                let before = self.deletes.get(&range.start).map(|delete| delete.lsn);
                self.bytes += usize::from(before.is_none()) * (DELETE_BYTES + 2 * range.start.bytes().len());
                self.deletes.insert(range, Delete { lsn: *lsn, commit_ts_us, previous: before.unwrap_or(0) });
            }
        }
    }

    /// Whether anything but the expiry of the new value has deleted a key after its write.
    pub(super) fn has(&self, difference: &Difference) -> bool {
        let found = self.deletes.get(&KeyBound::Key(difference.key.clone())).filter(|last| last.lsn > difference.lsn);
        found.is_some_and(|last| last.previous > difference.lsn || !difference.has_expired_at(last.commit_ts_us))
    }
}
