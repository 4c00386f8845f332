//! The reads of a transaction. The first one fixes the cluster, the timeline and the LSN of all others, and of the commit.

use mainstay_proto::v1;
use prost::bytes::Bytes;
use tonic::Status;

use super::Transaction;
use crate::attempt::Attempt;
use crate::client::Client;
use crate::cluster::timeline_start_of;
use crate::error::{Error, ErrorClass, Result, refusal};
use crate::fallback::CLUSTER_CHANGED;
use crate::nodes::{Answered, CallKind};
use crate::switch::ActivePeriod;

/// A value of `at_time_us` that is after all commits, so that a get reads the newest data.
const END_OF_TIME_US: u64 = u64::MAX;

/// The cluster and the timeline of a read. Its LSN and its versions mean nothing elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterTimeline {
    period: ActivePeriod,
    /// When the timeline began.
    start: u64,
}

impl ClusterTimeline {
    fn of(period: ActivePeriod, attempt: &Attempt) -> Self {
        Self { period, start: timeline_start_of(attempt.primary.rank) }
    }

    /// Fails if an attempt would go to a cluster or timeline other than the given one.
    pub(crate) fn check(
        timeline: Option<Self>,
        period: ActivePeriod,
        attempt: &Attempt,
    ) -> std::result::Result<(), Status> {
        if timeline.is_some_and(|timeline| timeline != Self::of(period, attempt)) {
            let text = "the client has changed to another cluster or timeline during the transaction";
            return Err(refusal(CLUSTER_CHANGED, "never_retry", text));
        }
        Ok(())
    }
}

/// The timeline and the LSN at which a run reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadView {
    pub(super) timeline: ClusterTimeline,
    /// The LSN as the node has returned it, without the mark of a fallback.
    pub(super) lsn: u64,
}

impl ReadView {
    /// Converts an LSN of the cluster to the one that the application sees.
    pub(super) const fn convert(self, lsn: u64) -> u64 {
        self.timeline.period.side.convert(lsn)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReadAt {
    pub(super) at_lsn: u64,
    pub(super) settled: bool,
}

/// The entries that a node has returned for one get or scan request.
pub(super) struct Page {
    pub(super) entries: Vec<v1::KeyValue>,
    pub(super) lsn: u64,
    /// Whether the request has no further entries.
    pub(super) is_last: bool,
}

/// A page, and the view from which it was read.
struct PageInView {
    page: Page,
    view: ReadView,
}

impl Transaction {
    pub(super) async fn read_keys(&self, keys: &[Bytes]) -> Result<Vec<v1::KeyValue>> {
        let get = |a: Attempt, ReadAt { at_lsn, settled }| async move {
            // In mode `async`, a get waits only for the acknowledged writes of its own keys, unless it names a time. The
            // first read fixes the LSN for all other keys of the run, so it must wait for their writes, too.
            let at_time_us = if at_lsn == 0 { END_OF_TIME_US } else { 0 };
            let request = v1::GetRequest { keys: keys.to_vec(), at_lsn, at_time_us, settled, ..Default::default() };
            let read = a.get(&request).await?;
            Ok(Page { entries: read.found, lsn: read.lsn, is_last: true })
        };
        Ok(self.read(CallKind::Read, get).await?.entries)
    }

    /// Reads from the view. Returns the LSNs as the application sees them.
    pub(super) async fn read<F>(&self, kind: CallKind, call: impl Fn(Attempt, ReadAt) -> F) -> Result<Page>
    where
        F: Future<Output = std::result::Result<Page, Status>>,
    {
        loop {
            let known = self.readable_view()?;
            let at = |client, period| self.read_at(client, period, known, kind, &call);
            let read = match self.client.fallback() {
                None => at(&self.client, ActivePeriod::default()).await,
                Some(fallback) => Box::pin(fallback.repeat(self.end, at)).await,
            };
            let PageInView { mut page, view } = read.map_err(|error| self.note_failed_read(error))?;
            // Of concurrent first reads, the fastest one counts, and the others are repeated.
            if *self.run().view.get_or_insert(view) == view {
                page.entries.iter_mut().for_each(|entry| entry.version = view.convert(entry.version));
                return Ok(Page { lsn: view.convert(page.lsn), ..page });
            }
        }
    }

    /// Remembers if the view is lost, because the function may ignore the error. Returns the error for the function.
    fn note_failed_read(&self, error: Error) -> Error {
        let error = self.conflicts.explain(error);
        if matches!(error.code(), "HISTORY_GONE" | CLUSTER_CHANGED) {
            self.run().view_error = Some(error.clone());
        }
        error
    }

    fn readable_view(&self) -> Result<Option<ReadView>> {
        let run = self.run();
        if run.is_finished {
            let text = "the function of this transaction has already returned";
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text));
        }
        self.check_time()?;
        run.view_error.clone().map_or(Ok(run.view), Err)
    }

    async fn read_at<F>(
        &self,
        client: &Client,
        period: ActivePeriod,
        known: Option<ReadView>,
        kind: CallKind,
        call: &impl Fn(Attempt, ReadAt) -> F,
    ) -> Result<PageInView>
    where
        F: Future<Output = std::result::Result<Page, Status>>,
    {
        let unsettled = client.outcomes().unsettled().filter(|_| known.is_none());
        // After a conflict, wait for the writes that are being committed. Otherwise, a client that writes without a pause always wins.
        let settled = known.is_none() && (self.conflicts.count > 0 || unsettled.is_some());
        let at = ReadAt { at_lsn: known.map_or(0, |view| view.lsn), settled };
        let attempt = |a: Attempt| async move {
            ClusterTimeline::check(known.map(|view| view.timeline), period, &a)?;
            let timeline = ClusterTimeline::of(period, &a);
            let page = call(a, at).await?;
            let view = known.unwrap_or(ReadView { timeline, lsn: page.lsn });
            Ok(PageInView { page, view })
        };
        let Answered { answer: read, .. } = client.open_at_primary(kind, self.end, attempt).await?;
        client.outcomes().settle(unsettled);
        Ok(read)
    }
}
