//! The changes of keys, from all versions that the tree still has.
//!
//! Compaction drops deletes that hide nothing. But the version before such a delete is in a history table, together with the
//! LSN that superseded it, and that shows the delete.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::Keyspace;
use crate::error::Result;
use crate::lsn::{CommitTs, Lsn, TimedLsn};
use crate::table::{internal_range, successor};
use crate::{HistoryFloor, KeyRange};

use super::merge_cursor::MergeCursor;
use super::version::TreeVersion;
use super::view::View;

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key without its keyspace.
    pub key: Vec<u8>,
    /// LSN of the record that changed it.
    pub lsn: Lsn,
    /// The new encoded value, or `None` if the key was deleted.
    pub envelope: Option<Vec<u8>>,
}

/// Iterates over the changes of keys, see [`View::changes`]. It ends after an error.
#[derive(Debug)]
pub struct Changes {
    merge: MergeCursor,
    version: Arc<TreeVersion>,
    lsn: Lsn,
    /// The key and the LSN of the version that was found last.
    last_key: Vec<u8>,
    last_lsn: Lsn,
    /// The put before a delete that was returned last.
    next: Option<KeyChange>,
    /// Whether the older changes of the last key are left out.
    skips_key: bool,
    ended: bool,
}

impl View {
    /// Iterates over the changes of the keys in a range up to this view: by key, and from new to old.
    /// Changes above [`View::history_floor`] are complete, except that a delete of a key that
    /// did not exist or had expired may be missing. At or below it, only the newest change of a key may be left.
    #[must_use]
    pub fn changes(&self, keyspace: Keyspace, range: KeyRange<&[u8]>) -> Changes {
        let bounds = Arc::new(internal_range(keyspace, range));
        let merge = self.version().merge_all(&bounds, self.lsn());
        let version = Arc::clone(self.version());
        // Keys start with a keyspace byte, so the initial, empty key equals none.
        Changes {
            merge,
            version,
            lsn: self.lsn(),
            last_key: Vec::new(),
            last_lsn: Lsn::ZERO,
            next: None,
            skips_key: false,
            ended: false,
        }
    }

    /// Returns the oldest position whose data can be read.
    #[must_use]
    pub fn history_floor(&self) -> HistoryFloor {
        self.version().floor
    }

    /// Sets the commit timestamps of records. Those of records below [`View::history_floor`] may not be known anymore.
    ///
    /// # Errors
    /// `Corruption` or `Io` if a table cannot be read.
    pub fn find_times(&self, times: &mut BTreeMap<Lsn, Option<CommitTs>>) -> Result<()> {
        let exactly = |lsn: Lsn, found: Option<TimedLsn>| found.filter(|found| found.lsn == lsn).map(|found| found.ts);
        for (lsn, time) in times.iter_mut() {
            *time = self.version().memtables().find_map(|m| exactly(*lsn, m.time_at(*lsn))).or(*time);
        }
        for table in self.version().all_tables() {
            let first = table.properties().first_time.lsn;
            let last = table.properties().last_time.lsn;
            let mut within = times.range_mut(first..).take_while(|(lsn, _)| **lsn <= last).peekable();
            if within.peek().is_some() {
                let stored = table.cached_times()?;
                within.for_each(|(lsn, time)| *time = exactly(*lsn, stored.last_where(|at, _| at <= *lsn)).or(*time));
            }
        }
        Ok(())
    }
}

impl Changes {
    /// Leaves out the older changes of the key that was returned last. The cost does not depend on their number.
    pub fn skip_key(&mut self) {
        self.next = None;
        self.skips_key = true;
    }

    fn advance(&mut self) -> Result<bool> {
        let mut has_entry = self.merge.advance()?;
        if std::mem::take(&mut self.skips_key) {
            while self.merge.entry().is_some_and(|entry| entry.key == self.last_key) {
                has_entry = self.merge.advance_source_to(&successor(&self.last_key))?;
            }
        }
        Ok(has_entry)
    }

    fn step(&mut self) -> Result<Option<KeyChange>> {
        if let Some(put) = self.next.take() {
            return Ok(Some(put));
        }
        while self.advance()? {
            let superseded = self.merge.superseded();
            let Some(entry) = self.merge.entry() else { break };
            let newer = (entry.key == self.last_key).then_some(self.last_lsn);
            if entry.lsn > self.lsn || newer == Some(entry.lsn) {
                continue;
            }
            self.last_key.clear();
            self.last_key.extend_from_slice(entry.key);
            self.last_lsn = entry.lsn;
            let key = entry.key.get(1..).unwrap_or_default().to_vec();
            let change = KeyChange { key, lsn: entry.lsn, envelope: entry.value.map(<[u8]>::to_vec) };
            // A put without a newer version may have ended by a range delete, or by a delete that was dropped.
            let before = newer.unwrap_or(Lsn(self.lsn.0.saturating_add(1)));
            let ended = [superseded, self.version.first_covering(&self.last_key, entry.lsn, self.lsn)];
            let ended = ended.into_iter().flatten().min().filter(|ended| change.envelope.is_some() && *ended < before);
            let Some(lsn) = ended else { return Ok(Some(change)) };
            let delete = KeyChange { key: change.key.clone(), lsn, envelope: None };
            self.next = Some(change);
            return Ok(Some(delete));
        }
        Ok(None)
    }
}

impl Iterator for Changes {
    type Item = Result<KeyChange>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let next = self.step().transpose();
        self.ended = !matches!(next, Some(Ok(_)));
        next
    }
}
