//! The header `mainstay-cluster`: it tells clients which cluster and timeline the data of a node belongs to.
//!
//! Its value is `CLUSTER/TIMELINE/START`. Clients send it with their calls, so that a node does not execute a call that is
//! meant for other data. `START` only orders timelines. It is never compared for equality, because it is an estimate until
//! the first epoch of the timeline is committed.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use mainstay_engine::store::Identity;
use parking_lot::RwLock;

use super::native::status;
use crate::service::{Code, Failure, RetryClass, Service};

const HEADER: HeaderName = HeaderName::from_static("mainstay-cluster");

/// The header `mainstay-cluster` of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClusterHeader {
    service: Service,
    /// The value for a timeline whose start is committed.
    known: Arc<RwLock<Option<KnownValue>>>,
}

#[derive(Debug)]
struct KnownValue {
    identity: Identity,
    value: HeaderValue,
}

/// Whether a call is only executed if it names the right cluster. Operators choose a node by its address for the others.
fn is_bound(path: &str) -> bool {
    let bound = [
        "/mainstay.v1.Kv/",
        "/mainstay.v1.Users/",
        "/mainstay.v1.Links/",
        "/mainstay.v1.Admin/ChangeCluster",
        "/mainstay.v1.Admin/DropHistory",
        "/v1/",
    ];
    bound.iter().any(|prefix| path.starts_with(prefix))
}

/// Rejects calls for other clusters and timelines, and adds the header to every answer.
pub async fn check(State(header): State<ClusterHeader>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let named = request.headers().get(HEADER).filter(|_| is_bound(path));
    let mut response = match named.and_then(|named| header.refusal(named, path)) {
        Some(failure) if path.starts_with("/v1/") => failure.into_response(),
        Some(failure) => status(failure).into_http(),
        None => next.run(request).await,
    };
    // Not before the request, because a promotion starts a new timeline. A forwarded answer keeps the header of the primary.
    if let Some(value) = header.value() {
        response.headers_mut().entry(HEADER).or_insert(value);
    }
    response
}

impl ClusterHeader {
    /// Creates the header of a node.
    #[must_use]
    pub fn new(service: Service) -> Self {
        Self { service, known: Arc::default() }
    }

    /// Returns the value, or `None` if the node has no data.
    fn value(&self) -> Option<HeaderValue> {
        let identity = self.service.identity()?;
        if let Some(known) = &*self.known.read()
            && known.identity == identity
        {
            return Some(known.value.clone());
        }
        let committed = self.service.timeline_start(identity.timeline);
        // Clients find a primary before its first record is committed. They must learn its cluster from that answer.
        let start = committed.unwrap_or_else(|estimate| estimate).0.max(1);
        let value = HeaderValue::try_from(format!("{}/{}/{start}", identity.cluster, identity.timeline)).ok()?;
        if committed.is_ok() {
            *self.known.write() = Some(KnownValue { identity, value: value.clone() });
        }
        Some(value)
    }

    /// Returns why this node must not execute a request that names a cluster.
    fn refusal(&self, named: &HeaderValue, path: &str) -> Option<Failure> {
        let Some(own) = self.value() else {
            // A stream would stay open while this node gets the data of any cluster.
            let is_stream = path == "/mainstay.v1.Kv/Pipeline";
            return is_stream.then(|| Failure::not_ready("this node has no data yet"));
        };
        let text = "the request is for another cluster, or for another timeline of this cluster";
        ids(&own).ne(ids(named)).then(|| Failure::new(Code::WrongCluster, RetryClass::NotExecuted, text))
    }
}

/// Returns the cluster and the timeline in a header.
fn ids(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    value.as_bytes().split(|byte| *byte == b'/').take(2)
}
