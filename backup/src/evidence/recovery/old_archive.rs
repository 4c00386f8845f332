//! Finds out what the old cluster had archived beyond the data that a recovery has kept.

use futures::StreamExt;
use mainstay_engine::record::Record;

use super::{Lost, Recovery};
use crate::blocking::blocking;
use crate::catalog::end::{is_wrong_time, last_upload};
use crate::catalog::history::history;
use crate::catalog::log_transfer::fetch_ahead;
use crate::catalog::{Catalog, Piece, apart};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;

/// A restore can go back by months. The count is a lower bound, so it may end after this much of the log.
const OBJECTS_MAX: usize = 10_000;
const BYTES_MAX: u64 = 256 << 20;

impl Recovery {
    /// Adds the last sign of life of the old cluster in a repository, and the lost records for which `is_write` is true. The old
    /// cluster is the one with the newest timeline before that of the recovery.
    ///
    /// # Errors
    /// An error of the store, or a document is damaged.
    pub async fn read_old_archive(&mut self, repository: &Repository, is_write: fn(&Record<'_>) -> bool) -> Result<()> {
        let mut catalog = match Catalog::load(repository).await {
            Err(Error::NoRepository(_)) => return Ok(()),
            catalog => catalog?,
        };
        let Some(old) =
            catalog.ordered_timelines().into_iter().take_while(|timeline| *timeline != self.timeline).last()
        else {
            return Ok(());
        };
        let access = repository.access().await?;
        if let Ok(Some((end, written_us))) = apart(last_upload(&access, self.cluster, old).await)? {
            self.last_sign_us = self.last_sign_us.max(end.ts.0);
            let ahead_us = end.ts.0.saturating_sub(written_us);
            self.ahead_us = self.ahead_us.max(if is_wrong_time(ahead_us.cast_signed()) { ahead_us } else { 0 });
        }
        let (kept, mut pieces) = (history(&catalog, self.parent)?, Vec::new());
        for range in history(&catalog, old)? {
            let shared = kept.iter().find(|own| own.timeline == range.timeline).map(|own| own.to.min(self.kept_lsn));
            let from = shared.map_or(range.from, |last| last.next().max(range.from));
            if from <= range.to && pieces.len() < OBJECTS_MAX {
                catalog.list_log(&access, range.timeline, from, range.to).await?;
                pieces.extend(catalog.archive(range.timeline).cover(range.timeline, from, range.to).0);
            }
        }
        self.lost = self.lost.max(count(access, pieces, is_write).await?);
        Ok(())
    }
}

async fn count(access: Access, pieces: Vec<Piece>, is_write: fn(&Record<'_>) -> bool) -> Result<Option<Lost>> {
    let mut bytes = 0;
    let has_room = |piece: &Piece| {
        bytes += piece.bytes;
        bytes <= BYTES_MAX
    };
    let mut objects = fetch_ahead(access, pieces.into_iter().take(OBJECTS_MAX).take_while(has_room).collect());
    let mut lost = None;
    while let Some(fetched) = objects.next().await {
        let Ok((piece, object)) = apart(fetched)? else { continue };
        let counted = blocking(move || {
            object.each::<Error>(|record| {
                if (piece.from..=piece.to).contains(&record.header.lsn) && is_write(record) {
                    Lost::add(&mut lost, record.header.ts);
                }
                Ok(())
            })?;
            Ok(lost)
        });
        lost = counted.await?;
    }
    Ok(lost)
}
