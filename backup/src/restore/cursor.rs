//! Reads the archived records of a history in order, and checks that each one continues the one before \[I9\].

use futures::StreamExt;
use futures::stream::BoxStream;
use mainstay_engine::record::Record;
use mainstay_engine::{Lsn, Position};

use super::plan::ArchiveReader;
use crate::catalog::LogSlice;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::error::{Error, Result};
use crate::repository::wal_object::WalObject;

/// A position in the archived log. It downloads the next objects ahead of its reader.
pub struct LogCursor {
    reader: ArchiveReader,
    /// The last record that was visited, or the one before the first.
    after: Lsn,
    /// The position of that record, if it was visited.
    previous: Option<Position>,
    /// No record after this one is downloaded.
    last: Lsn,
    objects: Option<BoxStream<'static, Result<FetchedSlice>>>,
    open: Option<OpenObject>,
}

struct OpenObject {
    slice: LogSlice,
    object: WalObject,
    /// The offset of the next record.
    offset: usize,
}

impl std::fmt::Debug for LogCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogCursor").field("after", &self.after).finish_non_exhaustive()
    }
}

impl LogCursor {
    /// Starts after the record `after`, and ends with `last`, which the archive must have.
    #[must_use]
    pub fn new(reader: &ArchiveReader, after: Lsn, last: Lsn) -> Self {
        Self { reader: reader.clone(), after, previous: None, last, objects: None, open: None }
    }

    /// Moves the end to a later record.
    pub(super) fn extend_to(&mut self, last: Lsn) {
        self.last = self.last.max(last);
    }

    /// Returns the next record, unless it comes after `upto`.
    ///
    /// # Errors
    /// `Gap` or `Lost` if that record is missing, `Damaged` if it does not continue the one before, or an error of the store.
    pub async fn next_upto(&mut self, upto: Lsn) -> Result<Option<Record<'_>>> {
        let upto = upto.min(self.last);
        if self.after >= upto || !self.open_object().await? {
            return Ok(None);
        }
        let Some(OpenObject { slice, object, offset }) = &mut self.open else { return Ok(None) };
        loop {
            let rest = object.raw.get(*offset..).unwrap_or_default();
            let record = Record::decode(rest).map_err(|e| Error::damaged(slice.name, e))?;
            let lsn = record.header.lsn;
            // The LSNs jump where a timeline begins.
            if lsn > upto {
                return Ok(None);
            }
            *offset += record.bytes.len();
            // Objects can overlap.
            if lsn < slice.from {
                continue;
            }
            if let Some(previous) = &self.previous {
                record.follows(previous).map_err(|e| Error::damaged(slice.name, e))?;
            }
            self.after = lsn;
            self.previous = Some(record.position());
            return Ok(Some(record));
        }
    }

    /// Opens the object with the next record. Returns false if there is none.
    async fn open_object(&mut self) -> Result<bool> {
        while self.open.as_ref().is_none_or(|open| open.slice.to <= self.after) {
            self.open = None;
            let Some(objects) = &mut self.objects else {
                let slices = self.reader.slices_after(self.after, self.last).await?;
                if slices.is_empty() {
                    return Ok(false);
                }
                self.objects = Some(fetch_ahead(self.reader.repository().access().await?, slices));
                continue;
            };
            match objects.next().await {
                Some(Ok(FetchedSlice { slice, object })) => self.open = Some(OpenObject { slice, object, offset: 0 }),
                Some(Err(error)) => {
                    self.objects = None;
                    self.reader.avoid(error).await?;
                }
                None => self.objects = None,
            }
        }
        Ok(true)
    }
}
