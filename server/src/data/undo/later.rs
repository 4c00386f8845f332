//! Follows the writes after a mistake, because an undo must leave their keys alone.
//!
//! A condition cannot do that. It misses a key that was put and deleted again, and a delete that has found no key. The client of such a
//! delete still expects the key to be gone, and only the log shows it.

use std::collections::HashSet;

use mainstay_backup::key_map::{KeyMap, to_span};
use mainstay_client::{Change, Client, History, Operation};

use super::decide::Difference;
use super::mistake::Mistake;
use super::series::deletes;
use super::written::WrittenRanges;
use crate::data::past::{Past, PastWrites, is_log_gone};
use crate::data::ranges::range_of;

/// The most changes that a node returns at once.
const CHANGES_MAX: u32 = 10_000;

/// The keys that clients and links have put or deleted after a mistake.
pub(super) struct LaterWrites<'a> {
    past: &'a Past<'a>,
    /// The LSNs of the reverted writes. `wanted` has their keys, and `prefix` is common to those.
    reverted: HashSet<u64>,
    wanted: KeyMap<()>,
    prefix: Vec<u8>,
    /// The key with which the next part of the same delete would begin ([`Mistake::next_part_key`]). That part only repeats the
    /// key, so the undo must not take it for a client that has deleted the key again.
    next_part_key: Option<Vec<u8>>,
    /// The LSN of the last further part of the same delete.
    pub(super) last_part: Option<u64>,
    /// Whether records are missing in the cluster's log, and cannot be read elsewhere. Its history of keys then stands in for them.
    pub(super) lacks_log: bool,
    /// The first LSN that was not read yet.
    next: u64,
    /// What was written later, with its LSN.
    written: WrittenRanges,
}

impl<'a> LaterWrites<'a> {
    /// `selected` is the user's prefix, which may be the only one that the user may read.
    pub(super) fn after(past: &'a Past<'a>, mistake: &Mistake, selected: &[u8]) -> Self {
        let ranges = mistake.pairs.iter().flat_map(|pair| &pair.ranges);
        // A further part is recognized by its repeated key and at least one more. Its other keys come after those of the mistake,
        // so they may lack the prefix of the mistake.
        let prefix = if mistake.next_part_key.is_some() { selected } else { mistake.prefix(selected) };
        Self {
            past,
            reverted: mistake.pairs.iter().map(|pair| pair.new).collect(),
            wanted: ranges.map(|range| (to_span(range.clone()), ())).collect(),
            prefix: prefix.to_vec(),
            next_part_key: mistake.next_part_key.clone(),
            last_part: None,
            lacks_log: false,
            next: mistake.pairs.first().map_or(u64::MAX, |pair| pair.new + 1),
            written: WrittenRanges::default(),
        }
    }

    /// Reads the log up to its end, and marks the keys of `batch` that it finds there. The keys must be in order.
    ///
    /// `own_lsns` are the writes of this command since the last call. They do not count.
    pub(super) async fn catch_up(&mut self, batch: &mut [Difference], own_lsns: &[u64]) -> anyhow::Result<()> {
        let last = self.past.client.lsn_at(0).await?;
        while own_lsns.contains(&self.next) {
            self.next += 1;
        }
        let mut writes = PastWrites::new(self.past, &self.prefix, self.next, last);
        loop {
            match writes.next().await {
                Ok(Some(change)) if own_lsns.contains(&change.lsn) => {}
                Ok(Some(change)) => self.add(change, batch)?,
                Ok(None) => break,
                Err(e) if is_log_gone(&e) => {
                    self.lacks_log = true;
                    break;
                }
                Err(e) => return Err(e),
            }
        }
        self.next = self.next.max(last + 1);
        Ok(())
    }

    fn add(&mut self, change: Change, batch: &mut [Difference]) -> anyhow::Result<()> {
        if change.is_expiry || self.reverted.contains(&change.lsn) {
            return Ok(());
        }
        let is_part = matches!(
            &change.operations[..],
            [Operation::Delete { key }, _, ..] if Some(key) == self.next_part_key.as_ref()
        );
        if is_part {
            self.next_part_key = deletes(&change).next_part_key().map(<[u8]>::to_vec);
            self.last_part = Some(change.lsn);
        }
        // The first operation of a further part is the repeated key.
        for range in change.operations.into_iter().skip(usize::from(is_part)).map(range_of) {
            if range.is_empty() || !self.wanted.overlaps(&to_span(range.clone())) {
                continue;
            }
            let first = batch.partition_point(|difference| difference.key < range.start);
            for difference in batch.iter_mut().skip(first).take_while(|difference| range.end.is_after(&difference.key))
            {
                difference.is_written_later = true;
            }
            self.written.add(range, change.lsn)?;
        }
        Ok(())
    }

    /// Marks the keys that were written later. The keys must ascend, also from one call to the next.
    pub(super) async fn mark(&mut self, batch: &mut [Difference]) -> anyhow::Result<()> {
        for difference in batch.iter_mut() {
            let last_write = self.written.last_write_of(&difference.key)?;
            difference.is_written_later |= last_write > difference.until_lsn;
        }
        if self.lacks_log {
            mark_from_history(&self.past.client, batch).await?;
        }
        Ok(())
    }

    /// Lets [`LaterWrites::mark`] begin again with the first key. It then knows only the writes that it has not seen before.
    pub(super) fn rewind(&mut self) {
        self.written.rewind();
    }
}

/// Marks the keys that have changed later according to the history of keys. That history lacks the deletes that have found no key, and
/// does not tell a delete from the end of a lease.
async fn mark_from_history(client: &Client, batch: &mut [Difference]) -> mainstay_client::Result<()> {
    let mut parts = vec![batch];
    while let Some(part) = parts.pop() {
        let Some((first, last)) = part.first().zip(part.last()) else { continue };
        let until_lsn = part.iter().map(|difference| difference.until_lsn).min().unwrap_or(0);
        let keys = History::range(&first.key[..], [&last.key[..], &[0]].concat());
        let history = client.history_with(keys.limit(CHANGES_MAX)).await?;
        for change in &history.changes {
            let found = part.binary_search_by(|difference| difference.key[..].cmp(&change.key)).ok();
            let Some(difference) = found.and_then(|index| part.get_mut(index)) else { continue };
            let is_expiry = change.value.is_none() && (1..=change.commit_ts_us).contains(&difference.wrong_expiry_us);
            difference.is_written_later |= change.lsn > difference.until_lsn && !is_expiry;
        }
        // The newest changes come first, so those of busy keys can hide the others.
        if history.more && history.changes.last().is_some_and(|change| change.lsn > until_lsn) && part.len() > 1 {
            let (left, right) = part.split_at_mut(part.len() / 2);
            parts.extend([left, right]);
        }
    }
    Ok(())
}
