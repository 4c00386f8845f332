//! The log of a transfer, which gets the records that this node has beyond the checkpoint (R40).
//!
//! A damaged replica goes on acknowledging writes during its transfer. They are copied from its old log, and not applied, because
//! they may not be committed.

use mainstay_engine::log::{Log, Slot};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Error, Lsn, Result};

use crate::lineage::shared_end;

/// Size of the records that are copied and synced at a time, in bytes.
const CHUNK_BYTES: usize = 4 << 20;

pub(super) struct StagedLog {
    pub(super) log: Log,
    /// Retains the old log after the checkpoint.
    pub(super) slot: Slot,
}

impl StagedLog {
    /// Appends and syncs the further records of `old` that belong to the history with these epochs. Returns false if that is
    /// impossible, and `old` has left that history. Then the old data must be kept beside the new.
    ///
    /// # Errors
    /// The records cannot be read or written. The old data must stay in use, and a later checkpoint will contain them.
    pub(super) fn extend_from(&self, old: &Store, epochs: &[(Epoch, Lsn)]) -> Result<bool> {
        let last = old.log().last().lsn;
        let Some(shared) = old.epochs().ok().and_then(|ours| shared_end(&ours, last, epochs)) else {
            return Ok(last == Lsn::ZERO);
        };
        match self.copy(old.log(), shared) {
            // The chain hashes differ, so a disk was rolled back.
            Err(Error::Record(_)) => Ok(false),
            Err(e) if shared < last && (matches!(e, Error::LogGone { .. }) || e.damaged_file().is_some()) => Ok(false),
            copied => copied.map(|()| true),
        }
    }

    fn copy(&self, old: &Log, to: Lsn) -> Result<()> {
        let end = self.log.last().lsn;
        if end >= to {
            return Ok(());
        }
        let mut reader = old.reader(end.next())?;
        while let Some(chunk) = reader.next(to, CHUNK_BYTES)? {
            chunk.records().try_for_each(|record| self.log.append_record(&record?).map(drop))?;
            self.log.sync_to(chunk.last)?;
            self.slot.advance(chunk.last);
        }
        Ok(())
    }
}
