//! Forwards the calls of native clients that ask for it, because they cannot reach the primary.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use mainstay_proto::v1::ErrorDetail;
use prost::Message;
use tonic::Status;

use super::status;
use crate::access::Caller;
use crate::net::MESSAGE_BYTES_MAX;
use crate::protocols::body::receive;
use crate::protocols::forward::{ForwardableProtocol, Forwarder, RequestEffect};
use crate::service::{Code, RetryClass};

/// A client asks for forwarding with this header.
pub(super) const HEADER: &str = "mainstay-forward";

pub(crate) const PROTOCOL: ForwardableProtocol = ForwardableProtocol {
    name: "native",
    is_not_executed: |response| {
        let detail = Status::from_header_map(response.headers()).and_then(|s| ErrorDetail::decode(s.details()).ok());
        detail.is_some_and(|d| d.code == Code::NotPrimary.as_str() && d.class == RetryClass::NotExecuted.as_str())
    },
};

/// Returns whether a call reads or writes, or `None` if it is never forwarded, such as a stream.
fn effect(path: &str) -> Option<RequestEffect> {
    match path.strip_prefix("/mainstay.v1.")?.split_once('/')? {
        ("Kv", "FindPrimary" | "Get" | "History" | "Usage" | "KeepLeaseAlive")
        | ("Users", "ListUsers")
        | ("Links", "ListLinks" | "ListConflicts") => Some(RequestEffect::Read),
        ("Kv", "Write" | "GrantLease" | "RevokeLease") | ("Users", _) => Some(RequestEffect::Write),
        _ => None,
    }
}

/// Lets the primary answer a call that has the header.
pub(crate) async fn to_primary(State(forwarder): State<Arc<Forwarder>>, request: Request, next: Next) -> Response {
    // Everybody may ask for the primary, but anonymous callers must not take the permits for forwarding.
    let is_wanted = request.headers().contains_key(HEADER) && request.extensions().get::<Caller>().is_some();
    let Some(effect) = effect(request.uri().path()).filter(|_| is_wanted && !forwarder.is_local(&request)) else {
        return next.run(request).await;
    };
    let (head, body) = request.into_parts();
    let forwarded = Box::pin(async {
        let body = receive(forwarder.node().service.arrivals(), head.extensions.get(), body, MESSAGE_BYTES_MAX).await?;
        forwarder.send(&PROTOCOL, effect, &head, body, &next).await
    });
    forwarded.await.unwrap_or_else(|failure| status(failure).into_http())
}
