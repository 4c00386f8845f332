//! Finds out what the old cluster had archived beyond the data that a recovery has kept.

use futures::StreamExt;
use mainstay_engine::record::Record;
use mainstay_tasks::blocking;

use super::{LostWrites, OldArchiveEnd, Recovery};
use crate::catalog::end::{LastUpload, archived_lsn, is_wrong_time, last_upload};
use crate::catalog::history::{TimelineRange, history};
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::catalog::{Catalog, LogSlice, split_object_error};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;

/// Maximum number of log objects to search. A restore can go back by months, and the count is only a lower bound.
const OBJECTS_MAX: usize = 10_000;
const BYTES_MAX: u64 = 256 << 20;

impl Recovery {
    /// Adds the last activity of the old cluster in a repository, and the lost records for which `is_write` is true.
    /// The old cluster is the one with the newest timeline before those of the recovery and its earlier attempts.
    ///
    /// # Errors
    /// An error of the store, or a document is damaged.
    pub async fn read_old_archive(&mut self, repository: &Repository, is_write: fn(&Record<'_>) -> bool) -> Result<()> {
        let mut catalog = match Catalog::load_timelines(repository).await {
            Err(Error::NoRepository(_)) => return Ok(()),
            catalog => catalog?,
        };
        let access = repository.access().await?;
        let records = repository.recoveries().await?.records;
        let mut earlier = catalog.ordered_timelines();
        earlier.truncate(earlier.iter().position(|timeline| *timeline == self.timeline).unwrap_or(earlier.len()));
        let kept = history(&catalog, self.parent)?;
        let old = loop {
            let Some(old) = earlier.pop() else { return Ok(()) };
            let continues = kept.iter().any(|range| range.timeline == old);
            let Some(record) = records.iter().find(|r| r.timeline == old && self.may_repeat(r, continues)) else {
                break old;
            };
            if !self.has_attempt(record) {
                // Its record may have been lost before it learned of a write.
                let own = history(&catalog, old)?.pop();
                if count(access.clone(), slices(&mut catalog, &access, own).await?, is_write).await?.is_some() {
                    break old;
                }
                self.add_attempt(record);
            }
        };
        if let Ok(Some(LastUpload { end, written_us })) =
            split_object_error(last_upload(&access, self.cluster, old).await)?
        {
            let ahead_us = end.ts.0.saturating_sub(written_us);
            self.ahead_us = self.ahead_us.max(if is_wrong_time(ahead_us.cast_signed()) { ahead_us } else { 0 });
            self.note_old_activity(end.ts.0);
            self.old_end = self.old_end.max(Some(OldArchiveEnd { lsn: end.lsn, timeline: old }));
        }
        let not_kept = history(&catalog, old)?.into_iter().map(|range| {
            let shared = kept.iter().find(|own| own.timeline == range.timeline).map(|own| own.to.min(self.kept_lsn));
            TimelineRange { from: shared.map_or(range.from, |last| last.next().max(range.from)), ..range }
        });
        let slices = slices(&mut catalog, &access, not_kept.collect::<Vec<_>>()).await?;
        self.lost = self.lost.max(count(access, slices, is_write).await?);
        Ok(())
    }

    /// Counts the lost writes again if the archive of the old cluster has grown.
    ///
    /// # Errors
    /// Those of [`Recovery::read_old_archive`].
    pub async fn count_again(&mut self, repository: &Repository, is_write: fn(&Record<'_>) -> bool) -> Result<()> {
        let Some(OldArchiveEnd { lsn, timeline }) = self.old_end else { return Ok(()) };
        if archived_lsn(repository, self.cluster, timeline, lsn).await? > Some(lsn) {
            self.read_old_archive(repository, is_write).await?;
        }
        Ok(())
    }
}

async fn slices(
    catalog: &mut Catalog,
    access: &Access,
    ranges: impl IntoIterator<Item = TimelineRange>,
) -> Result<Vec<LogSlice>> {
    let mut slices = Vec::new();
    for TimelineRange { timeline, from, to } in ranges {
        if from <= to && slices.len() < OBJECTS_MAX {
            let archive = catalog.archives.entry(timeline).or_default();
            let listed = archive.list_ahead(access, timeline, from..=to, OBJECTS_MAX).await?;
            slices.extend(archive.cover(timeline, from, listed).slices);
        }
    }
    Ok(slices)
}

async fn count(access: Access, slices: Vec<LogSlice>, is_write: fn(&Record<'_>) -> bool) -> Result<Option<LostWrites>> {
    let mut bytes = 0;
    let has_room = |slice: &LogSlice| {
        bytes += slice.bytes;
        bytes <= BYTES_MAX
    };
    let mut objects = fetch_ahead(access, slices.into_iter().take(OBJECTS_MAX).take_while(has_room).collect());
    let mut lost = None;
    while let Some(fetched) = objects.next().await {
        let Ok(FetchedSlice { slice, object }) = split_object_error(fetched)? else { continue };
        let counted = blocking(move || {
            object.each::<Error>(|record| {
                if (slice.from..=slice.to).contains(&record.header.lsn) && is_write(record) {
                    LostWrites::add(&mut lost, record.header.ts);
                }
                Ok(())
            })?;
            Ok::<_, Error>(lost)
        });
        lost = counted.await?;
    }
    Ok(lost)
}
