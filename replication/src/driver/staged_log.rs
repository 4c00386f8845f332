//! The log of a transfer, which gets the records that this node has beyond the checkpoint (R40).
//!
//! A damaged replica goes on acknowledging writes during its transfer, and commits rely on its copies. So these records are copied
//! from its old log. They are not applied, because they may not be committed.

use mainstay_engine::log::{Log, Slot};
use mainstay_engine::store::Store;
use mainstay_engine::{Env, EpochStartLsn, Error, Lsn, Position, Result};

use super::DriverSettings;
use super::staged_transfer::INCOMING;
use crate::lineage::shared_end;

/// Size of the records that are copied and synced at a time, in bytes.
const CHUNK_BYTES: usize = 4 << 20;

pub(super) struct StagedLog {
    log: Log,
    /// Retains the old log after the checkpoint.
    slot: Slot,
}

impl StagedLog {
    /// Opens the empty log of a transfer whose checkpoint is at `position`. `slot` retains the old log after that. Blocks.
    pub(super) fn open(env: &Env, settings: &DriverSettings, position: Position, slot: Slot) -> Result<Self> {
        let (log, _) = Log::open(env, &settings.dir.join(INCOMING), &settings.options, position.lsn, position)?;
        debug_assert_eq!(log.last().lsn, position.lsn, "the log of a transfer has records of an earlier attempt");
        Ok(Self { log, slot })
    }

    /// Syncs and closes the log.
    pub(super) fn close(&self) -> Result<()> {
        self.log.close()
    }

    /// Appends and syncs the further records of `old` that belong to the history with these epochs. Returns false if that is
    /// impossible, and `old` has left that history. Then the old data must be kept beside the new.
    ///
    /// # Errors
    /// The records cannot be read or written. The old data must stay in use, and a later checkpoint will contain them.
    pub(super) fn extend_from(&self, old: &Store, epochs: &[EpochStartLsn]) -> Result<bool> {
        let last = old.log().last().lsn;
        let Some(shared) = old.epochs().ok().and_then(|ours| shared_end(&ours, last, epochs)) else {
            // The histories cannot be compared, so any record of the old log may exist nowhere else.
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
            debug_assert!(chunk.last <= to, "a record is copied that does not belong to the primary's history");
            for record in chunk.records() {
                self.log.append_record(&record?)?;
            }
            self.log.sync_to(chunk.last)?;
            debug_assert_eq!(self.log.last().lsn, chunk.last, "the copy does not end where the old log is released");
            self.slot.advance(chunk.last);
        }
        Ok(())
    }
}
