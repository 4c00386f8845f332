//! Saves the writes of a fenced cluster on its own timeline. Nothing is confirmed.
//!
//! Writes from before the takeover are what the recovery has lost. A later one makes a split brain, which only an operator can end.
//! The mark of a split comes before that write, so no restore can overlook it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mainstay_engine::record::Record;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Lsn, TimelineId};
use mainstay_tasks::blocking;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{ArchiveSource, RESTART_PAUSE};
use crate::catalog::Catalog;
use crate::catalog::end::archived_lsn;
use crate::error::{Error, Result};
use crate::evidence::recovery::StoredRecoveries;
use crate::names::ObjectName;
use crate::owner::log_source::{RecordSource, find_record};
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;
use crate::upload::archive::StepResult;

/// Maximum time to wait for the successor's recovery record, which it uploads soon after its fence.
const RECORD_TIMEOUT: Duration = Duration::from_secs(45);
const RECORD_PAUSE: Duration = Duration::from_secs(2);
/// S3 states only whole seconds.
const SECOND_US: u64 = 1_000_000;

impl ArchiveSource {
    /// Saves the writes of clients until `stop` is canceled, and then once more. The timeline `owned` has the owner. Returns the
    /// record up to which the repository has all of them.
    pub fn save_fenced<'a>(
        &'a self,
        owned: TimelineId,
        is_client_write: fn(&Record<'_>) -> bool,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Lsn> {
        Box::pin(async move {
            let saved = Watermark::default();
            let fenced_us = self.store.time().0;
            let saving = async {
                while let Err(error) = self.save(owned, fenced_us, is_client_write, &saved, stop).await {
                    tracing::warn!(%error, "cannot save the writes of this fenced cluster");
                    if stop.is_cancelled() {
                        break;
                    }
                    stop.run_until_cancelled(sleep(RESTART_PAUSE)).await;
                }
            };
            let too_late = async {
                stop.cancelled().await;
                sleep(self.options.stop_timeout).await;
            };
            tokio::select! {
                () = saving => {}
                () = too_late => {}
                () = self.retention.follow(&self.store, &saved) => {}
            }
            saved.get()
        })
    }

    /// Makes one attempt to save the writes. `fenced_us` is when this cluster learned of the takeover.
    async fn save(
        &self,
        owned: TimelineId,
        fenced_us: u64,
        is_client_write: fn(&Record<'_>) -> bool,
        saved: &Watermark,
        stop: &CancellationToken,
    ) -> Result<()> {
        let WriterId { cluster, timeline, .. } = self.writer;
        let end = archived_lsn(&self.repository, cluster, timeline, Lsn::ZERO).await?;
        saved.raise(end.unwrap_or_default());
        // It ends with the last write, so an idle cluster uploads nothing.
        let writes = Self { committed: Watermark::default(), writer: self.writer.fenced(), ..self.clone() };
        let mut archiver = writes.archiver(saved, None, None).await;
        let mut searched = end.unwrap_or_default();
        let mut is_split = false;
        loop {
            let is_last =
                !matches!(stop.run_until_cancelled(self.committed.reached(searched.next())).await, Some(Ok(_)));
            let log = Arc::clone(&self.log);
            let committed = self.committed.get();
            let mut last = None;
            let search = move || {
                find_record(&*log, searched.max(log.start()?.lsn), committed, |record| {
                    last = is_client_write(record).then_some(record.header).or(last);
                    false
                })?;
                Ok::<_, Error>(last)
            };
            if let Some(write) = blocking(search).await? {
                if !is_split && (write.ts.0 >= fenced_us || write.ts.0 >= self.takeover_us(stop).await?) {
                    self.repository.check_present(cluster).await?;
                    self.repository.access().await?.create(&ObjectName::Split(owned, timeline), "split".into()).await?;
                    is_split = true;
                }
                writes.committed.raise(write.lsn);
                while archiver.step().await? != StepResult::CaughtUp {}
            }
            if is_last {
                return Ok(());
            }
            searched = committed;
            stop.run_until_cancelled(sleep(self.options.interval)).await;
        }
    }

    /// Returns the time of this cluster from which its successor has accepted writes, or 0 if that is not known.
    async fn takeover_us(&self, stop: &CancellationToken) -> Result<u64> {
        let end = Instant::now() + RECORD_TIMEOUT;
        let documents = DocumentCache::default();
        loop {
            match self.find_takeover_us(&documents).await? {
                None if Instant::now() < end && !stop.is_cancelled() => sleep(RECORD_PAUSE).await,
                found => return Ok(found.unwrap_or(0)),
            }
        }
    }

    async fn find_takeover_us(&self, documents: &DocumentCache) -> Result<Option<u64>> {
        let (catalog, StoredRecoveries { records, .. }) =
            tokio::try_join!(Catalog::salvage(&self.repository, documents), self.repository.recoveries())?;
        let next = catalog.ordered_timelines().into_iter().skip_while(|t| *t != self.writer.timeline).nth(1);
        let Some(doc) = next.and_then(|next| catalog.timelines.get(&next)) else { return Ok(None) };
        // It may have served on a timeline before that one, without ever reaching the repository.
        let is_successor =
            |timeline| timeline == doc.timeline || timeline == doc.parent && !catalog.timelines.contains_key(&timeline);
        let serving_us = records.iter().filter(|r| is_successor(r.timeline)).map(|r| r.serving_us).min();
        let Some((serving_us, &written_us)) = serving_us.zip(catalog.written.get(&ObjectName::Timeline(doc.timeline)))
        else {
            return Ok(None);
        };
        let asked_us = self.store.time().0;
        let store_us = self.repository.store_time_us().await?;
        let created_us = own_time_us(written_us, doc.created_us, store_us, asked_us..=self.store.time().0);
        Ok(Some(created_us.saturating_sub(doc.created_us.saturating_sub(serving_us))))
    }
}

/// Converts the store's time of an object to the own clock. The store had the time `store_us` at some moment in `own_us`.
///
/// That gives a range, and the result is its start. The time that the writer has `stated_us` counts only if it is in that range.
fn own_time_us(written_us: u64, stated_us: u64, store_us: u64, own_us: RangeInclusive<u64>) -> u64 {
    let rounding_us = if store_us.is_multiple_of(SECOND_US) { SECOND_US } else { 0 };
    let Some(age_us) = store_us.checked_sub(written_us) else { return 0 };
    let range =
        own_us.start().saturating_sub(age_us + rounding_us)..=(own_us.end() + rounding_us).saturating_sub(age_us);
    if range.contains(&stated_us) { stated_us } else { *range.start() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_clock_moves_the_takeover_beyond_what_the_store_shows() {
        // In milliseconds. The own clock is at 100 s when the store is asked.
        for (written, stated, store, expected) in [
            (10_000, 90_400, 20_000, 90_400),
            (10_000, 95_000, 20_000, 89_000),
            (10_000, 50_000, 20_000, 89_000),
            (510_001, 90_400, 520_001, 90_000),
            (30_000, 90_400, 20_000, 0),
        ] {
            assert_eq!(
                own_time_us(written * 1000, stated * 1000, store * 1000, 100_000_000..=100_100_000),
                expected * 1000
            );
        }
    }
}
