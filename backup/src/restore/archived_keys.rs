//! The keys with a prefix at one archived moment after another. One download serves all moments, because the log leads from each one
//! to the next.

use std::path::Path;

use mainstay_engine::tree::Scan;
use mainstay_engine::{KeyRange, Lsn};
use mainstay_tasks::block_in_place;

use super::RestoreOptions;
use super::cursor::LogCursor;
use super::plan::{ArchiveReader, Target};
use super::prefix::{RestoredKeys, restore_prefix};
use crate::error::{Error, Result};

/// The keys with a prefix, at a moment that can move forward.
#[derive(Debug)]
pub struct ArchivedKeys {
    reader: ArchiveReader,
    keys: RestoredKeys,
    log: LogCursor,
}

impl ArchivedKeys {
    /// Restores the keys as of `lsn` into `dir`. The caller removes that directory.
    ///
    /// # Errors
    /// Those of [`plan`](super::plan::plan) and [`restore`](super::restore).
    pub async fn restore(
        reader: &ArchiveReader,
        prefix: &[u8],
        lsn: Lsn,
        dir: &Path,
        options: &RestoreOptions,
    ) -> Result<Self> {
        let plan = reader.plan(Target::Lsn(lsn)).await?;
        let keys = restore_prefix(reader.repository(), &plan, prefix, dir, options).await?.restored;
        Ok(Self { reader: reader.clone(), keys, log: LogCursor::new(reader, lsn, lsn) })
    }

    /// The LSN of the present moment.
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.keys.excerpt.position().lsn
    }

    /// Moves forward to `lsn`. The log up to `ahead` may be downloaded for later calls. The archive must have both records.
    ///
    /// # Errors
    /// Those of [`LogCursor::next_upto`]; `InJump` if no record has this LSN; or an error of the disk.
    pub async fn advance(&mut self, lsn: Lsn, ahead: Lsn) -> Result<()> {
        self.log.extend_to(ahead.max(lsn));
        while let Some(record) = self.log.next_upto(lsn).await? {
            block_in_place(|| self.keys.excerpt.replay(&record))?;
        }
        if self.lsn() != lsn {
            // The planner explains why no record has this LSN.
            self.reader.plan(Target::Lsn(lsn)).await?;
            return Err(Error::Unverified(format!("the keys are as of LSN {}, and not of LSN {lsn}", self.lsn())));
        }
        Ok(())
    }

    /// Iterates over the keys in a range, which must have the prefix. The scan keeps its moment while these keys advance. It reads
    /// from the disk.
    #[must_use]
    pub fn scan(&self, range: KeyRange<&[u8]>) -> Scan {
        self.keys.excerpt.scan_range(range)
    }
}
