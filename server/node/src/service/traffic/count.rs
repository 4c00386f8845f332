//! Counts each request of a client once, on the node where it ends.
//!
//! The port that receives a request creates its [`RequestCount`], and says how the request has ended. The code that executes it only
//! adds an [`Execution`]. So a request counts once whether it is refused early, attempted several times, or canceled.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::metrics::RequestKind;
use crate::service::{Code, Service};

tokio::task_local! {
    /// The count of the request that this task works for.
    static CURRENT: RequestCount;
}

/// How a request has ended for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Ending {
    /// The response has no error code. The execution has the result, because a scan can still fail.
    #[error("answered")]
    Answered,
    /// The response is an error without a code, such as that of a malformed message or a missing key.
    #[error("rejected")]
    Rejected,
    /// The response is a failure, which counts with this code.
    #[error("failed")]
    Failed(Code),
    /// The client has stopped waiting before the response.
    #[error("abandoned")]
    Abandoned,
    /// Another node counts the request. Or it is a stream, whose requests count one by one.
    #[error("counted elsewhere")]
    Elsewhere,
}

/// What the code that executes a request knows about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Execution {
    pub(crate) kind: RequestKind,
    pub(crate) took: Duration,
    pub(crate) failure: Option<Code>,
}

/// Adds a request to the metrics when its last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct RequestCount(Arc<CountedRequest>);

#[derive(Debug)]
struct CountedRequest {
    service: Service,
    kind: RequestKind,
    began: Duration,
    ending: Mutex<Ending>,
    /// The last attempt on this node.
    execution: Mutex<Option<Execution>>,
}

impl RequestCount {
    /// Starts the count of a request. `ending` applies unless [`Self::end`] is called.
    pub(crate) fn new(service: &Service, kind: RequestKind, ending: Ending) -> Self {
        Self(Arc::new(CountedRequest {
            service: service.clone(),
            kind,
            began: service.driver.now(),
            ending: Mutex::new(ending),
            execution: Mutex::default(),
        }))
    }

    /// Returns the count of the request that this task works for. A request in a stream has none yet, so it gets its own.
    pub(crate) fn current(service: &Service, kind: RequestKind) -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_else(|_| Self::new(service, kind, Ending::Answered))
    }

    /// Makes this the current count while `work` runs.
    pub(crate) fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    pub(crate) fn executed(&self, execution: Execution) {
        *self.0.execution.lock() = Some(execution);
    }

    pub(crate) fn end(self, ending: Ending) {
        *self.0.ending.lock() = ending;
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let execution = *self.execution.get_mut();
        let kind = execution.map_or(self.kind, |execution| execution.kind);
        let failure = match (*self.ending.get_mut(), execution) {
            (Ending::Elsewhere, _) => return,
            (Ending::Failed(code), _) => Some(code),
            (Ending::Abandoned, _) => Some(kind.code_if_abandoned()),
            (Ending::Answered | Ending::Rejected, Some(execution)) => execution.failure,
            (Ending::Answered, None) => None,
            (Ending::Rejected, None) => Some(Code::BadRequest),
        };
        let took = match execution {
            Some(execution) => execution.took,
            None => self.service.driver.now().saturating_sub(self.began),
        };
        self.service.metrics.finished(kind, took, failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::ReadOptions;
    use crate::service::testing::{HOT, TestService};
    use crate::service::traffic::RequestSender;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_request_counts_once_however_often_it_is_executed() {
        let cases = [
            (0, Ending::Answered, Some("get ok")),
            (2, Ending::Answered, Some("get ok")),
            (0, Ending::Rejected, Some("get BAD_REQUEST")),
            (1, Ending::Rejected, Some("get ok")),
            (0, Ending::Failed(Code::Overloaded), Some("get OVERLOADED")),
            (2, Ending::Failed(Code::Overloaded), Some("get OVERLOADED")),
            (0, Ending::Abandoned, Some("get NOT_READY")),
            (1, Ending::Abandoned, Some("get NOT_READY")),
            (1, Ending::Elsewhere, None),
        ];
        for (attempts, ending, expected) in cases {
            let node = TestService::start().await;
            let count = RequestCount::new(&node.service, RequestKind::Get, ending);
            for _ in 0..attempts {
                let get = node.service.get_for(RequestSender::default(), &[HOT], ReadOptions::default());
                count.scope(get).await.unwrap();
            }
            assert_eq!(node.counted_requests(), [""; 0], "the request has not ended");
            drop(count);
            let expected = Vec::from_iter(expected.map(|labels| format!("{labels} 1")));
            assert_eq!(node.counted_requests(), expected, "{ending:?} after {attempts} attempts");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scan_that_fails_after_the_start_of_its_response_counts_as_failed() {
        let node = TestService::start().await;
        let count = RequestCount::new(&node.service, RequestKind::Get, Ending::Abandoned);
        let of_scan = count.clone();
        count.end(Ending::Answered);
        of_scan.executed(Execution { kind: RequestKind::Scan, took: Duration::ZERO, failure: Some(Code::NotFetched) });
        drop(of_scan);
        assert_eq!(node.counted_requests(), ["scan NOT_FETCHED 1"]);
    }
}
