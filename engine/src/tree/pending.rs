//! Records that are in the log but not applied yet. Only transactions read them, because they may still be truncated.

use std::sync::Arc;

use crate::codec::Malformed;
use crate::lsn::{CommitTs, Lsn};
use crate::record::Record;

use super::Tree;
use super::memtable::{Change, ChunkPool, Memtable};
use super::view::View;

/// Size in bytes at which a new memtable is started. Only whole memtables are removed.
const MEMTABLE_BYTES: usize = 1 << 20;

/// Consecutive records that are not applied yet, in memtables of their own.
#[derive(Debug)]
pub(crate) struct Pending {
    /// Newest first.
    memtables: Vec<Arc<Memtable>>,
    pool: ChunkPool,
    last: Lsn,
}

impl Pending {
    /// Creates an index for the records after `applied`.
    pub(crate) fn after(applied: Lsn) -> Self {
        Self { memtables: Vec::new(), pool: Memtable::pool(MEMTABLE_BYTES), last: applied }
    }

    /// The last record of the index, or of the tree when it was created.
    pub(crate) const fn last(&self) -> Lsn {
        self.last
    }

    /// Adds the next record.
    ///
    /// # Errors
    /// The record is malformed.
    pub(crate) fn add(&mut self, record: &Record<'_>) -> Result<(), Malformed> {
        let change = Change::of(record)?;
        let memtable = match self.memtables.first().filter(|m| m.bytes() < MEMTABLE_BYTES) {
            Some(memtable) => memtable,
            None => {
                self.memtables.insert(0, Arc::new(Memtable::new(MEMTABLE_BYTES, &self.pool)));
                &self.memtables[0]
            }
        };
        memtable.apply(record.position(), change)?;
        self.last = record.header.lsn;
        Ok(())
    }

    /// Removes memtables whose records are all applied.
    pub(crate) fn remove_applied(&mut self, applied: Lsn) {
        while self.memtables.last().and_then(|m| m.end()).is_some_and(|end| end.lsn <= applied) {
            self.memtables.pop();
        }
    }

    /// Memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.memtables.iter().map(|m| m.bytes()).sum()
    }
}

impl Tree {
    /// Returns a view of the applied records and the `pending` ones, for a read at the time `now`. Both can contain the
    /// same records, but none may be missing between them.
    pub(crate) fn view_with(&self, pending: Option<&Pending>, now: CommitTs) -> View {
        let (version, applied, _) = self.published.now();
        match pending.filter(|p| p.last > applied) {
            Some(pending) => View::new(Arc::new(version.below(&pending.memtables, pending.last)), pending.last, now),
            None => View::new(arc_swap::Guard::into_inner(version), applied, now),
        }
    }
}
