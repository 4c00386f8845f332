//! Records that are in the log but not applied yet. Only transactions read them, because they may still be truncated.

use std::sync::Arc;

use crate::codec::Malformed;
use crate::limits::Options;
use crate::lsn::{CommitTs, Lsn, TimedLsn};
use crate::record::Record;

use super::Tree;
use super::memtable::{ChunkPool, Memtable, RecordChanges};
use super::published::ReadState;
use super::view::View;

/// The memory that is kept for the next records, as a fraction of the memory limit, and at most in bytes.
const POOL_DIVISOR: u64 = 64;
const POOL_BYTES_MAX: u64 = 4 << 20;

/// Consecutive records that are not applied yet, in memtables of their own.
#[derive(Debug)]
pub(crate) struct UnappliedRecords {
    /// Newest first. They are small, because only whole memtables are removed.
    memtables: Vec<Arc<Memtable>>,
    pool: ChunkPool,
    last: Lsn,
}

impl UnappliedRecords {
    /// Creates the chunk pool that all unapplied records of a tree share.
    pub(super) fn pool(options: &Options) -> ChunkPool {
        Memtable::pool((options.memory_limit / POOL_DIVISOR).min(POOL_BYTES_MAX) as usize)
    }

    /// The LSN of the last added record, or else the applied LSN at creation.
    pub(crate) const fn last(&self) -> Lsn {
        self.last
    }

    /// Adds the next record.
    ///
    /// # Errors
    /// The record is malformed.
    pub(crate) fn add(&mut self, record: &Record<'_>) -> Result<(), Malformed> {
        let change = RecordChanges::of(record)?;
        if !self.memtables.first().is_some_and(|memtable| memtable.fits_into_one_chunk(&change)) {
            self.memtables.insert(0, Arc::new(Memtable::of_one_chunk(&self.pool)));
        }
        self.memtables[0].apply(record.position(), change)?;
        self.last = record.header.lsn;
        Ok(())
    }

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
    /// Creates an empty set of unapplied records that starts after `applied`.
    pub(crate) fn pending_after(&self, applied: Lsn) -> UnappliedRecords {
        UnappliedRecords { memtables: Vec::new(), pool: self.pending_pool.clone(), last: applied }
    }

    /// Returns a view of the applied records and the `pending` ones, for a read at the time `now`. Both can contain the
    /// same records, but none may be missing between them.
    pub(crate) fn view_with(&self, pending: Option<&UnappliedRecords>, now: CommitTs) -> View {
        let ReadState { version, applied: TimedLsn { lsn: applied, .. } } = self.published.now();
        match pending.filter(|p| p.last > applied) {
            Some(pending) => View::new(Arc::new(version.below(&pending.memtables, pending.last)), pending.last, now),
            None => View::new(arc_swap::Guard::into_inner(version), applied, now),
        }
    }
}
