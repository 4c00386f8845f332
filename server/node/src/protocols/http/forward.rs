//! Decides which requests of the HTTP port go to the primary.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::failure::{ErrorBody, HttpError};
use super::query::QueryParameters;
use super::routes::Route;
use super::write::{IDEMPOTENCY_KEY, receive_json};
use crate::admin::Node;
use crate::protocols::forward::{ForwardableProtocol, Forwarder, RequestEffect};
use crate::service::Failure;
use crate::service::traffic::Ending;

/// Marks the response of another node, so that a client can look for a shorter way to the primary.
const FORWARDED: HeaderName = HeaderName::from_static("mainstay-forwarded");

pub(crate) const PROTOCOL: ForwardableProtocol = ForwardableProtocol {
    name: "http",
    is_not_executed: |response| response.status() == StatusCode::SERVICE_UNAVAILABLE,
};

/// Lets the primary answer a request, unless it is a watch, or a read that accepts older data.
pub(super) async fn to_primary(
    State(forwarder): State<Arc<Forwarder>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let Some(effect) = effect(&request)? else { return Ok(next.run(request).await) };
    let node = forwarder.node();
    let mut response = if forwarder.is_local(&request) {
        next.run(request).await
    } else {
        let (head, body) = request.into_parts();
        let body = receive_json(node, head.extensions.get(), body).await?;
        forwarder.send(&PROTOCOL, effect, &head, body, &next).await.into_response()
    };
    if matches!(response.extensions().get(), Some(Ending::Elsewhere)) {
        response.headers_mut().insert(FORWARDED, HeaderValue::from_static("true"));
    }
    // The service knows only the address for native clients, which is of no use to this caller.
    match response.extensions_mut().remove::<ErrorBody>() {
        Some(mut refusal) if !refusal.primary.is_empty() => {
            refusal.primary_http = http_url(node, &refusal.primary).await;
            Ok(refusal.respond(response.status()))
        }
        _ => Ok(response),
    }
}

/// Returns what a request does at the primary, or `None` if this node serves it.
fn effect(request: &Request) -> Result<Option<RequestEffect>, Failure> {
    if QueryParameters::all(request.uri()).read_at()?.stale {
        return Ok(None);
    }
    Ok(match Route::find(request.method(), request.uri().path()).and_then(|route| route.rules.forwarded_as) {
        Some(RequestEffect::Write) if request.headers().contains_key(IDEMPOTENCY_KEY) => {
            Some(RequestEffect::RepeatableWrite)
        }
        effect => effect,
    })
}

async fn http_url(node: &Node, client_addr: &str) -> Option<String> {
    let members = node.service.cluster().configuration.as_ref()?.rule.members.clone();
    node.addresses.of(&members.iter().find(|m| m.client_addr == client_addr)?.addr).await.url("http")
}
