//! Decides which requests of the HTTP port go to the primary.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::failure::{ErrorBody, HttpError};
use super::query::QueryParameters;
use super::write::receive;
use crate::admin::Node;
use crate::protocols::forward::{ForwardableProtocol, Forwarder, RequestEffect};

pub(crate) const PROTOCOL: ForwardableProtocol = ForwardableProtocol {
    name: "http",
    is_not_executed: |response| response.status() == StatusCode::SERVICE_UNAVAILABLE,
};

/// Lets the primary answer a request, unless it is a read that accepts older data.
pub(super) async fn to_primary(
    State(forwarder): State<Arc<Forwarder>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if QueryParameters::all(request.uri()).read_at()?.stale {
        return Ok(next.run(request).await);
    }
    let node = forwarder.node();
    let mut response = if forwarder.is_local(&request) {
        next.run(request).await
    } else {
        let (head, body) = request.into_parts();
        let body = receive(node, head.extensions.get(), body).await?;
        let effect = if head.method.is_safe() { RequestEffect::Read } else { RequestEffect::Write };
        forwarder.send(&PROTOCOL, effect, &head, body, &next).await.into_response()
    };
    // The service knows only the address for native clients, which is of no use to this caller.
    match response.extensions_mut().remove::<ErrorBody>() {
        Some(mut refusal) if !refusal.primary.is_empty() => {
            refusal.primary_http = http_url(node, &refusal.primary).await;
            Ok(refusal.respond(response.status()))
        }
        _ => Ok(response),
    }
}

async fn http_url(node: &Node, client_addr: &str) -> Option<String> {
    let members = node.service.cluster().configuration.as_ref()?.rule.members.clone();
    node.addresses.of(&members.iter().find(|m| m.client_addr == client_addr)?.addr).await.url("http")
}
