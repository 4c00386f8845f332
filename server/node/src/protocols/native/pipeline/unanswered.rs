//! Counts the requests of a pipeline in the metrics, also those whose client closes the stream before their reply.

use std::time::Duration;

use crate::metrics::RequestKind;
use crate::service::{Code, Service};

/// The requests of a stream whose reply is not sent yet. Dropping it counts them as abandoned.
pub(super) struct UnansweredRequests {
    service: Service,
    gets: usize,
    writes: usize,
}

impl UnansweredRequests {
    pub(super) const fn new(service: Service) -> Self {
        Self { service, gets: 0, writes: 0 }
    }

    pub(super) const fn service(&self) -> &Service {
        &self.service
    }

    const fn of_kind(&mut self, kind: RequestKind) -> &mut usize {
        if matches!(kind, RequestKind::Get) { &mut self.gets } else { &mut self.writes }
    }

    pub(super) const fn add(&mut self, kind: RequestKind) {
        *self.of_kind(kind) += 1;
    }

    #[inline]
    pub(super) fn finish(&mut self, kind: RequestKind, took: Duration, failure: Option<Code>) {
        *self.of_kind(kind) -= 1;
        self.service.metrics().finished(kind, took, failure);
    }
}

impl Drop for UnansweredRequests {
    fn drop(&mut self) {
        for kind in [RequestKind::Get, RequestKind::Write] {
            for _ in 0..*self.of_kind(kind) {
                self.finish(kind, Duration::ZERO, Some(kind.code_if_abandoned()));
            }
        }
    }
}
