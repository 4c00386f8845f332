//! Decides which calls count in `mainstay_requests_total`, and reads from a response how its request has ended.
//!
//! A count must start before anything can refuse the request. The primary counts a forwarded request if its response is the one that the
//! client gets. Otherwise, the node that has forwarded it does.

use std::error::Error;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::Either;
use tonic::Status;

use super::forward::ForwardedMarker;
use super::http::Route;
use crate::metrics::RequestKind;
use crate::service::Service;
use crate::service::traffic::{Ending, RequestCount};

/// The streams that carry many requests. Such a stream itself counts only if it is refused.
const STREAMS: [&str; 2] = ["/mainstay.v1.Kv/Pipeline", "/etcdserverpb.Watch/Watch"];

/// Returns the kind of a call, or `None` if it does not count. A call that waits for a lock does not, because giving up is normal for it.
fn kind(request: &Request) -> Option<RequestKind> {
    let path = request.uri().path();
    if let Some(route) = Route::find(request.method(), path) {
        return Some(route.rules.counts_as);
    }
    Some(match path {
        "/mainstay.v1.Kv/Write"
        | "/etcdserverpb.KV/Put"
        | "/etcdserverpb.KV/DeleteRange"
        | "/etcdserverpb.KV/Txn"
        | "/etcdserverpb.KV/Compact" => RequestKind::Write,
        // The execution of a `Range` knows whether it is a scan.
        "/mainstay.v1.Kv/Get" | "/etcdserverpb.KV/Range" => RequestKind::Get,
        "/mainstay.v1.Kv/Scan" | "/etcdserverpb.KV/RangeStream" => RequestKind::Scan,
        "/mainstay.v1.Kv/Watch" | "/etcdserverpb.Watch/Watch" => RequestKind::Watch,
        "/mainstay.v1.Kv/History"
        | "/mainstay.v1.Kv/Usage"
        | "/mainstay.v1.Kv/Pipeline"
        | "/mainstay.v1.Kv/GrantLease"
        | "/mainstay.v1.Kv/KeepLeaseAlive"
        | "/mainstay.v1.Kv/RevokeLease"
        | "/etcdserverpb.Lease/LeaseGrant"
        | "/etcdserverpb.Lease/LeaseRevoke"
        | "/etcdserverpb.Lease/LeaseTimeToLive"
        | "/etcdserverpb.Lease/LeaseLeases" => RequestKind::Other,
        _ => return None,
    })
}

/// A request that has no response yet.
#[derive(Debug, Default)]
pub(super) struct OpenRequest {
    /// `None` if the request does not count here.
    count: Option<RequestCount>,
    is_stream: bool,
}

impl OpenRequest {
    /// Starts the count of a request that a client has sent to this node. A forwarded one has its count already.
    pub(super) fn of_client(service: &Service, request: &Request) -> Self {
        match request.extensions().get::<ForwardedMarker>() {
            Some(_) => Self::default(),
            None => Self::new(service, request, Ending::Abandoned),
        }
    }

    /// Starts the count of a forwarded request. If it gets no response, its sender repeats it or counts it.
    pub(super) fn of_node(service: &Service, request: &Request) -> Self {
        Self::new(service, request, Ending::Elsewhere)
    }

    fn new(service: &Service, request: &Request, without_response: Ending) -> Self {
        Self {
            count: kind(request).map(|kind| RequestCount::new(service, kind, without_response)),
            is_stream: STREAMS.contains(&request.uri().path()),
        }
    }

    /// Runs the work for this request.
    pub(super) fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        match &self.count {
            Some(count) => Either::Left(count.scope(work)),
            None => Either::Right(work),
        }
    }

    pub(super) fn end(self, response: &Response) {
        let Some(count) = self.count else { return };
        match ending(response) {
            Ending::Answered if self.is_stream => count.end(Ending::Elsewhere),
            ending => count.end(ending),
        }
    }
}

/// Counts the requests of a port. This must be its outermost layer.
pub(crate) async fn layer(State(service): State<Service>, request: Request, next: Next) -> Response {
    let open = OpenRequest::of_client(&service, &request);
    let response = open.run(next.run(request)).await;
    open.end(&response);
    response
}

/// Attaches an ending to the error of a gRPC call. The client does not receive it.
pub(super) fn with_ending(mut status: Status, ending: Ending) -> Status {
    status.set_source(Arc::new(ending));
    status
}

/// An HTTP response has its ending as an extension, and so has one from the primary. A gRPC error has it in its status.
fn ending(response: &Response) -> Ending {
    let status = response.extensions().get::<Status>();
    let of_status = || status?.source()?.downcast_ref::<Ending>();
    match response.extensions().get::<Ending>().or_else(of_status) {
        Some(ending) => *ending,
        None if status.is_none() && response.status().is_success() => Ending::Answered,
        None => Ending::Rejected,
    }
}
