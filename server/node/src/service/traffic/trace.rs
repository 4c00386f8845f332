//! Follows a request through the tasks and threads that work for it.
//!
//! Its duration is the sum of its timers, so a scan leaves out the waits for its reader. When its trace is dropped, the
//! request's count gets its duration and result. It may also be kept as a slow request, even if its client has canceled it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Execution, KeySummary, Kind, RequestCount, RequestSender, SlowRequest};
use crate::metrics::RequestKind;
use crate::service::{Code, Failure, GetResult, ReadOptions, Service, Write, WriteOutcome};

/// The duration, entry counts and result of one request. Dropping it reports them.
#[derive(Debug)]
pub struct RequestTrace {
    service: Service,
    kind: Kind,
    sender: RequestSender,
    keys: KeySummary,
    /// `None` for a part of another request.
    count: Option<CountedAs>,
    progress: Mutex<Progress>,
}

/// How a request counts in the metrics.
#[derive(Debug)]
struct CountedAs {
    kind: RequestKind,
    count: RequestCount,
}

#[derive(Debug, Default)]
struct Progress {
    took: Duration,
    examined: u64,
    /// Number of entries returned, or `None` before the first page.
    returned: Option<u64>,
    /// `None` until the request has succeeded or failed.
    result: Option<Result<(), Code>>,
}

/// Adds the time until it is dropped to a trace.
#[derive(Debug)]
pub struct TraceTimer<'a> {
    trace: &'a RequestTrace,
    began: Instant,
}

impl RequestTrace {
    /// Starts a timer that adds to the duration of the request until it is dropped.
    #[must_use]
    pub fn timer(&self) -> TraceTimer<'_> {
        TraceTimer { trace: self, began: Instant::now() }
    }

    /// Sets the result. A scan that has started well can still fail.
    pub fn end(&self, failure: Option<Code>) {
        self.progress.lock().result = Some(failure.map_or(Ok(()), Err));
    }

    /// Counts entries that were read, whether they are returned or not.
    pub fn examined(&self, entries: u64) {
        self.progress.lock().examined += entries;
    }

    /// Counts returned entries. Returns whether they are the first.
    pub fn returned(&self, entries: usize) -> bool {
        let returned = &mut self.progress.lock().returned;
        returned.replace(returned.unwrap_or(0) + entries as u64).is_none()
    }

    /// Counts a page of results, also for the busiest keys. The request must have a single key or range.
    pub fn returned_page(&self, entries: usize, bytes: usize) {
        self.service.traffic.reads.offer(&self.sender, self.keys.first(), self.returned(entries).into(), bytes);
    }

    /// The sender of the request.
    #[must_use]
    pub fn sender(&self) -> &RequestSender {
        &self.sender
    }
}

impl Drop for TraceTimer<'_> {
    fn drop(&mut self) {
        self.trace.progress.lock().took += self.began.elapsed();
    }
}

impl Drop for RequestTrace {
    fn drop(&mut self) {
        let Progress { took, examined, returned, result } = *self.progress.get_mut();
        if let Some(CountedAs { kind, count }) = self.count.take() {
            let failure = result.map_or(Some(kind.code_if_abandoned()), Result::err);
            count.executed(Execution { kind, took, failure });
        }
        self.service.traffic.finished(self.kind, Instant::now(), took, || SlowRequest {
            sender: std::mem::take(&mut self.sender),
            keys: std::mem::take(&mut self.keys),
            examined,
            returned: returned.unwrap_or(0),
            error: result.map_or(Some("CANCELED"), |result| result.err().map(Code::as_str)),
        });
    }
}

impl Service {
    /// Starts the trace of a request.
    #[must_use]
    pub fn trace(&self, kind: Kind, sender: RequestSender, keys: KeySummary) -> RequestTrace {
        let counted_as = match kind {
            Kind::Get => RequestKind::Get,
            Kind::Write => RequestKind::Write,
            Kind::Scan => RequestKind::Scan,
            Kind::History => RequestKind::Other,
        };
        let mut trace = self.trace_part(kind, sender, keys);
        trace.count = Some(CountedAs { kind: counted_as, count: RequestCount::current(self, counted_as) });
        trace
    }

    /// Starts the trace of a part of a request. It can be kept as a slow request, but does not count in the metrics.
    #[must_use]
    pub fn trace_part(&self, kind: Kind, sender: RequestSender, keys: KeySummary) -> RequestTrace {
        RequestTrace { service: self.clone(), kind, sender, keys, count: None, progress: Mutex::default() }
    }

    /// [`Service::get`] for a request of a client, which is counted and timed.
    ///
    /// # Errors
    /// Those of `Service::get`.
    pub async fn get_for(
        &self,
        origin: RequestSender,
        keys: &[impl AsRef<[u8]>],
        at: ReadOptions,
    ) -> Result<GetResult, Failure> {
        let trace = self.trace(Kind::Get, origin, KeySummary::of_keys(keys));
        let _timer = trace.timer();
        let result = self.get(keys, at).await;
        trace.end(result.as_ref().err().map(|f| f.code));
        if let Ok(GetResult { entries, .. }) = &result {
            trace.returned(entries.len());
            self.traffic.get(trace.sender(), keys, entries.iter().map(|entry| (&*entry.key, entry.value.len())));
        }
        result
    }

    /// [`Service::write`] for a request of a client, which is counted and timed.
    ///
    /// # Errors
    /// Those of `Service::write`.
    pub async fn write_for(&self, origin: RequestSender, keys: KeySummary, write: Write) -> WriteOutcome {
        let trace = self.trace(Kind::Write, origin, keys);
        let _timer = trace.timer();
        let result = self.write(write).await;
        trace.end(result.as_ref().err().map(|f| f.code));
        result
    }
}
