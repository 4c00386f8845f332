//! Gives up the log that slots retain, but only if that lets a client's write proceed.
//!
//! Nodes and databases follow this one rule, for every reader of the log. The oldest segments go first, and a slot is lost only if the
//! write needs one of its segments. Compaction, a full disk without writes, and the store's own records cost no reader its log.
//! A replica gives up log when it cannot take the records of its primary otherwise.

use std::sync::PoisonError;

use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::log::{Slot, SlotRoom};
use crate::lsn::Position;
use crate::store::Store;

/// How often one write tries to free space. Other work may disturb an attempt, and a reader may keep a deleted segment open.
pub(super) const ATTEMPTS: usize = 3;

/// Whose write needs space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Client,
    Internal,
}

impl Writer {
    fn of(batch: &Batch) -> Self {
        if batch.changes_user_keys() { Self::Client } else { Self::Internal }
    }
}

impl Store {
    /// Returns how much more log `slot` can retain before it is lost, or `None` if it can never be lost. Tables that grow
    /// meanwhile take the same disk space.
    #[must_use]
    pub fn slot_room(&self, slot: &Slot) -> Option<SlotRoom> {
        let writes = self.space.for_writes(self.tree.unflushed_bytes());
        let on_tables_disk = writes.free.saturating_sub(writes.needed);
        self.log.room_of(slot, on_tables_disk.min(self.space.segment_room()))
    }

    /// Notes how much log could be given up. A disk whose shortage that would end does not count as full.
    pub(in crate::store) fn measure_releasable_log(&self) {
        self.space.set_releasable_bytes(self.log.releasable_bytes(self.tree.flushed().lsn));
    }

    /// Runs a step of a client's write that has no effect if it fails. If it lacks disk space or a file handle, frees some and
    /// runs it again.
    #[inline]
    pub(in crate::store) fn with_space(&self, step: impl Fn() -> Result<()>) -> Result<()> {
        step().or_else(|error| self.after_shortage(error, Writer::Client, &step))
    }

    /// [`Store::with_space`] for a batch that may be internal.
    #[inline]
    pub(in crate::store) fn with_space_for(&self, batch: &Batch, step: impl Fn() -> Result<()>) -> Result<()> {
        step().or_else(|error| self.after_shortage(error, Writer::of(batch), &step))
    }

    /// Appends a batch. If its segment cannot be created, frees space and tries once more.
    #[inline]
    pub(in crate::store) fn append_with_space(
        &self,
        batch: &Batch,
        append: impl Fn() -> Result<Position>,
    ) -> Result<Position> {
        append().or_else(|error| {
            self.after_shortage(error, Writer::of(batch), &|| self.log.prepare_for(batch.encoded_len() as u64))?;
            append()
        })
    }

    /// Frees what `step` has lacked, and returns the result of another attempt. Returns `error` if nothing helps.
    #[cold]
    fn after_shortage(&self, mut error: Error, writer: Writer, step: &dyn Fn() -> Result<()>) -> Result<()> {
        if let (Some(attempts), Error::DiskFull { .. }) = (self.reclaimer.get(), &error) {
            return self.free_space(&mut attempts.lock().unwrap_or_else(PoisonError::into_inner), writer, step);
        }
        for _ in 0..ATTEMPTS {
            if !self.give_up_log(&error, writer)? {
                break;
            }
            match step() {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    /// Deletes retained log if that ends the shortage that `error` reports. Returns whether it did.
    pub(super) fn give_up_log(&self, error: &Error, writer: Writer) -> Result<bool> {
        let missing = match error {
            Error::DiskFull { kept_back: Some(shortage), .. } => self.space.log_to_free(*shortage),
            // Any segment is enough for another one, and is an open file.
            Error::DiskFull { kept_back: None, .. } | Error::TooManyFiles { .. } => Some(1),
            _ => None,
        };
        let Some(bytes) = missing.filter(|_| writer == Writer::Client) else { return Ok(false) };
        if !self.log.give_up(self.tree.flushed().lsn, bytes)? {
            return Ok(false);
        }
        // Work that still lacks a file handle or space says so again.
        self.log.segment_file().clear();
        self.tree.flush_file().clear();
        // The lost slots leave more log that nobody needs. The flush thread releases the rest of it.
        self.release_step()?;
        self.log.remove_spares()?;
        self.space.no_flush();
        self.wake_memtable_flush.wake();
        Ok(true)
    }
}
