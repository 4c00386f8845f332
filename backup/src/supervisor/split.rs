//! Saves the writes of a fenced cluster whose clients go on writing. That is a split brain, which only an operator can end.
//!
//! Nothing is uploaded before a client has written, so that an idle cluster makes no restore ambiguous. Nothing is confirmed.

use std::sync::Arc;

use futures::future::BoxFuture;
use mainstay_engine::record::Record;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Lsn, TimelineId};
use mainstay_tasks::blocking;
use tokio_util::sync::CancellationToken;

use super::{RESTART_PAUSE, Source};
use crate::catalog::end::archived_lsn;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::owner::log_source::RecordSource;
use crate::repository::wal_object::WriterId;

/// Bytes of the log to search at once.
const SEARCH_BYTES: usize = 1 << 20;

impl Source {
    /// Saves the log on its own timeline until `stop` is canceled, while the timeline `owned` has the owner.
    pub fn save_split<'a>(
        &'a self,
        owned: TimelineId,
        is_client_write: fn(&Record<'_>) -> bool,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let saved = Watermark::default();
            let save = || async {
                let WriterId { cluster, timeline, .. } = self.writer;
                let marked = stop.run_until_cancelled(async {
                    let end = archived_lsn(&self.repository, cluster, timeline, Lsn::ZERO).await?;
                    self.until_write_after(end.unwrap_or_default(), is_client_write).await?;
                    self.repository.check_present(cluster).await?;
                    self.repository.access().await?.create(&ObjectName::Split(owned, timeline), "split".into()).await
                });
                match marked.await.transpose()? {
                    Some(_) => self.archiver(&saved, None, None).await.run(stop.clone()).await,
                    None => Ok(()),
                }
            };
            let saving = async {
                while let Err(error) = save().await {
                    tracing::warn!(%error, "cannot save the writes of this fenced cluster");
                    stop.run_until_cancelled(tokio::time::sleep(RESTART_PAUSE)).await;
                }
            };
            tokio::select! {
                () = saving => {}
                () = self.retained.follow(&self.store, &saved) => {}
            }
        })
    }

    /// Waits until a write of a client is committed after the record `at`.
    async fn until_write_after(&self, mut at: Lsn, is_client_write: fn(&Record<'_>) -> bool) -> Result<()> {
        loop {
            let committed =
                self.committed.reached(at.next()).await.map_err(|_| Error::Task("the store has closed".to_owned()))?;
            let log = Arc::clone(&self.log);
            let search = move || {
                let Some(chunk) = log.read(at.max(log.start()?.lsn).next(), committed, SEARCH_BYTES)? else {
                    return Ok::<_, Error>(Some(committed));
                };
                Ok((!chunk.records().flatten().any(|record| is_client_write(&record))).then_some(chunk.last))
            };
            let Some(searched) = blocking(search).await? else { return Ok(()) };
            at = searched;
        }
    }
}
