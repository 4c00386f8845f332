//! Appends that wake the log writer and the readers of the log once, after all locks are released.

use std::borrow::Borrow;

use super::{Store, WriteId};
use crate::batch::Batch;
use crate::error::Result;
use crate::log::SessionWrite;
use crate::lsn::{CommitTs, Epoch, Position};
use crate::record::Kind;

/// Writes that are appended one after the other, so that they are synced and replicated together. Each is a record of its own,
/// and other threads can append in between. The log writer and the readers of the log are woken when this is released or dropped.
#[derive(Debug)]
pub struct WriteGroup<'a> {
    store: &'a Store,
    has_records: bool,
}

impl Store {
    /// Starts a group of writes.
    #[must_use]
    pub const fn group(&self) -> WriteGroup<'_> {
        WriteGroup { store: self, has_records: false }
    }
}

impl WriteGroup<'_> {
    /// [`Store::append_as`] for a batch that depends on its commit timestamp. `make` runs with the lock that orders all
    /// writes, so it must be quick and must not call the store. Nothing is written if it returns `None`.
    ///
    /// # Errors
    /// Those of `make` and of [`Store::append`].
    pub fn append_at_time<B: Borrow<Batch>>(
        &mut self,
        id: WriteId,
        epoch: Epoch,
        make: impl FnOnce(CommitTs) -> Result<Option<B>>,
    ) -> Result<Option<Position>> {
        let order = self.store.order_if(Some(epoch), &[])?;
        let Some(batch) = make(order.now)? else { return Ok(None) };
        self.append_next(id, &order.last, order.now, batch.borrow()).map(Some)
    }

    /// Appends a batch after `last`. The caller holds the `order` lock.
    pub(super) fn append_next(
        &mut self,
        id: WriteId,
        last: &Position,
        now: CommitTs,
        batch: &Batch,
    ) -> Result<Position> {
        self.store.check_headroom(batch)?;
        self.append_to_reserve(id, last, now, batch)
    }

    /// Appends a batch after `last`, and lets it use the disk reserve. The caller holds the `order` lock.
    pub(super) fn append_to_reserve(
        &mut self,
        id: WriteId,
        last: &Position,
        now: CommitTs,
        batch: &Batch,
    ) -> Result<Position> {
        let store = self.store;
        store.with_space_for(batch, || store.check_room())?;
        // The result of the session is in the same record as the write, so no crash or failover can separate them.
        let result = id.result(last.epoch, now, store.session_expiry(now))?;
        let fill = |out: &mut Vec<u8>| batch.encode_with(&result, out);
        let write = SessionWrite { session: id.session, sequence: id.sequence };
        // Nobody is woken yet, so that one sync can cover all records of the group.
        let append = || store.log.append_quietly(Kind::Batch, last.epoch, now, write, fill);
        let position = store.append_with_space(batch, append)?;
        self.has_records = true;
        Ok(position)
    }

    /// Lets the records so far be synced and replicated. Call this before anything that may wait.
    pub fn release(&mut self) {
        if std::mem::take(&mut self.has_records) {
            self.store.log.appended().wake();
            self.store.wake_log.wake();
        }
    }
}

impl Drop for WriteGroup<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
