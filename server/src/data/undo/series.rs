//! Follows a series of deletes back through the log; [`mainstay_backup::restore::series`] decides what belongs to it.

use anyhow::Result;
use mainstay_backup::restore::series::{DeleteSeries, DeleteSummary, MANY};
use mainstay_client::{Change, Operation};
use mainstay_engine::{CommitTs, KeyRange, Lsn};

use crate::data::past::{Past, PastKeys, PastWrites, is_gap, is_log_gone};
use crate::data::ranges::{common_prefix, prefix_of};

/// How many records are searched for the previous write of a series, unless the user has said where it begins.
const RECORDS_MAX: u64 = 100_000;
/// Number of records that are read at once, at first and at most.
const WINDOW_FIRST: u64 = 16;
const WINDOW_MAX: u64 = 16_384;

/// The earlier writes of a series, newest first.
pub(super) struct EarlierWrites<'a> {
    past: &'a Past<'a>,
    /// The prefix that the user has named.
    selected: &'a [u8],
    /// Where the series begins according to the user.
    first: Option<u64>,
    series: DeleteSeries,
    /// The prefix under which the oldest known write has deleted.
    scope: Vec<u8>,
}

/// What a write has deleted within the scope of a series.
struct ScopedWrite {
    deletes: DeleteSummary,
    /// Its first [`MANY`] range deletes.
    ranges: Vec<KeyRange>,
}

impl<'a> EarlierWrites<'a> {
    pub(super) fn than(past: &'a Past<'a>, last: &Change, selected: &'a [u8], first: Option<u64>) -> Self {
        Self { past, selected, first, series: DeleteSeries::ending_with(deletes(last)), scope: scope(last, selected) }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Change>> {
        let Some(lsn) = self.find().await? else { return Ok(None) };
        let found = self.read_whole(lsn).await?;
        if let Some(write) = &found {
            self.series.first = deletes(write);
            self.scope = scope(write, self.selected);
        }
        Ok(found)
    }

    /// Reads a write under the selected prefix, because it may also have deleted keys outside of the scope.
    async fn read_whole(&self, lsn: u64) -> Result<Option<Change>> {
        PastWrites::new(self.past, self.selected, lsn, lsn).next().await
    }

    async fn find(&mut self) -> Result<Option<u64>> {
        let mut upto = self.series.first.lsn.0 - 1;
        let mut window = WINDOW_FIRST;
        let mut lowest = self.first.unwrap_or_else(|| upto.saturating_sub(RECORDS_MAX)).max(1);
        let mut is_adjacent = true;
        while lowest <= upto && self.series.open_since().is_some() {
            let from = upto.saturating_sub(window - 1).max(lowest);
            let writes = match self.read(from, upto).await {
                Err(e) if is_log_gone(&e) || is_gap(&e) => {
                    lowest = from + 1;
                    window = (upto - from).div_ceil(2).max(1);
                    continue;
                }
                writes => writes?,
            };
            for ScopedWrite { deletes: mut write, ranges } in writes.into_iter().rev() {
                if self.series.open_since().is_none_or(|since| write.ts < since && self.first.is_none()) {
                    return Ok(None);
                }
                if std::mem::take(&mut is_adjacent) {
                    write.in_ranges = self.count(&ranges, write.lsn.0 - 1).await?;
                }
                if self.series.repeats_end_of(&write) {
                    write = self.read_whole(write.lsn.0).await?.as_ref().map_or(write, deletes);
                    write.may_have_more = self.first.is_some();
                }
                if self.series.see(&write) {
                    return Ok(Some(write.lsn.0));
                }
            }
            upto = from - 1;
            window = (window * 8).min(WINDOW_MAX);
        }
        Ok(None)
    }

    /// Returns the writes to the scope.
    async fn read(&self, from: u64, upto: u64) -> Result<Vec<ScopedWrite>> {
        let mut changes = PastWrites::new(self.past, &self.scope, from, upto);
        if self.first.is_none() {
            changes = changes.without_opening_archive();
        }
        let mut writes = Vec::new();
        while let Some(change) = changes.next().await? {
            let deletes = deletes(&change);
            let ranges = change.operations.into_iter().filter_map(|operation| match operation {
                Operation::DeleteRange { start, end } => Some(KeyRange::decode(start, end)),
                Operation::Put { .. } | Operation::Delete { .. } => None,
            });
            writes.push(ScopedWrite { deletes, ranges: ranges.take(MANY as usize).collect() });
        }
        Ok(writes)
    }

    /// Counts the keys in ranges, up to `MANY`. Ranges that cannot be read count as `MANY`.
    async fn count(&self, ranges: &[KeyRange], at_lsn: u64) -> Result<u64> {
        let mut keys = 0;
        let mut before = PastKeys::new(self.past, &self.scope, at_lsn);
        for range in ranges {
            let Ok(entries) = before.at(at_lsn, range).await else { return Ok(MANY) };
            keys += entries.count(MANY - keys).await?;
        }
        Ok(keys)
    }
}

pub(super) fn deletes(write: &Change) -> DeleteSummary {
    let keys = write.operations.iter().filter_map(|operation| match operation {
        Operation::Delete { key } => Some(&key[..]),
        Operation::Put { .. } | Operation::DeleteRange { .. } => None,
    });
    let has_range = write.operations.iter().any(|operation| matches!(operation, Operation::DeleteRange { .. }));
    DeleteSummary::new(Lsn(write.lsn), CommitTs(write.commit_ts_us), keys, has_range)
}

/// Returns the selected prefix, or else the one that a write has deleted. Single keys give their common start up to a separator:
/// `user/17` and `user/18` give `user/`.
fn scope(write: &Change, selected: &[u8]) -> Vec<u8> {
    if let [Operation::DeleteRange { start, end }] = &write.operations[..]
        && selected.is_empty()
        && KeyRange::prefix(start).borrowed() == KeyRange::decode(&start[..], end)
    {
        return start.clone();
    }
    let common = common_prefix(write.operations.iter().filter_map(|operation| match operation {
        Operation::Put { .. } => None,
        Operation::Delete { key } => Some(&key[..]),
        Operation::DeleteRange { start, end } => Some(prefix_of(KeyRange::decode(&start[..], end))),
    }));
    let directory = common.iter().rposition(u8::is_ascii_punctuation).and_then(|last| common.get(..=last));
    directory.filter(|_| selected.is_empty()).unwrap_or(selected).to_vec()
}
