//! Lets every node answer requests that need the primary, for clients that do not look for it or cannot reach it.
//!
//! A node checks the caller, receives the whole request, and sends it to the primary's port for clients (`send.rs`). The
//! primary passes it through the same router as if the caller had connected to it (`serve.rs`). It never forwards it again.
//! A write is repeated, or reported as not executed, only with proof that no earlier attempt can execute it \[I1\].

pub(super) mod envelope;
mod send;
mod serve;

use axum::http::HeaderName;
use axum::response::Response;

pub(crate) use send::{Forwarder, PRIMARY_TIMEOUT, RequestEffect};
pub(crate) use serve::router;

/// The path on the port for clients that takes forwarded requests.
pub(super) const PATH: &str = "/node/forward";
/// Marks a response as that of the forwarded request itself. The value is the length of its body.
const LENGTH: HeaderName = HeaderName::from_static("mainstay-forwarded-length");
/// The checksum of the body of a forwarded response.
const CHECKSUM: HeaderName = HeaderName::from_static("mainstay-forwarded-checksum");
/// The commit LSN of the primary when it answered.
const COMMITTED: HeaderName = HeaderName::from_static("mainstay-forwarded-lsn");

#[derive(Debug)]
pub(crate) struct ForwardableProtocol {
    /// The name by which the primary finds the router.
    pub(super) name: &'static str,
    /// Whether a response proves that its request was not executed.
    pub(super) is_not_executed: fn(&Response) -> bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ForwardedMarker;

/// Returns a body that is in memory. gRPC has its status in the trailers.
fn whole(data: bytes::Bytes, trailers: Option<axum::http::HeaderMap>) -> axum::body::Body {
    use http_body_util::BodyExt;
    let body = axum::body::Body::from(data);
    match trailers {
        Some(trailers) => axum::body::Body::new(body.with_trailers(std::future::ready(Some(Ok(trailers))))),
        None => body,
    }
}
