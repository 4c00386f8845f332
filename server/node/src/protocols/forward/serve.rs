//! Executes the requests that other nodes forward.
//!
//! A status of 400 to 499 without the header [`LENGTH`] tells the sender that the request was not executed.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use http_body_util::BodyExt;
use mainstay_replication::driver::RoleName;
use tonic::codegen::Service as _;
use xxhash_rust::xxh3::xxh3_64;

use super::envelope::Envelope;
use super::{CHECKSUM, COMMITTED, ForwardableProtocol, LENGTH, PATH, whole};
use crate::access::{Action, Caller};
use crate::admin::Node;
use crate::net::{CertificateKind, Connection, MESSAGE_BYTES_MAX};
use crate::protocols::body::receive;
use crate::protocols::counted::OpenRequest;

/// Maximum size of an envelope. The largest message must fit, with its headers.
const ENVELOPE_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (1 << 20);

const NOT_PRIMARY: (StatusCode, &str) = (StatusCode::MISDIRECTED_REQUEST, "it is no longer the primary");
const DAMAGED: (StatusCode, &str) = (StatusCode::BAD_REQUEST, "the request did not arrive intact");

struct Receiver {
    node: Node,
    routers: Vec<(&'static ForwardableProtocol, Router)>,
}

/// Returns the router for forwarded requests on the port for clients. Each of the `routers` must check its callers.
pub(crate) fn router(node: Node, routers: Vec<(&'static ForwardableProtocol, Router)>) -> Router {
    Router::new().route(PATH, post(execute)).with_state(Arc::new(Receiver { node, routers }))
}

async fn execute(
    State(receiver): State<Arc<Receiver>>,
    Extension(connection): Extension<Connection>,
    Extension(sender): Extension<Caller>,
    body: Body,
) -> Result<Response, (StatusCode, &'static str)> {
    // Without TLS, the request has no certificate, so only its own token counts. But the sender names its address.
    let is_node = match receiver.node.tls {
        Some(_) => connection.certificate.as_ref().is_some_and(|c| c.kind == CertificateKind::Node),
        None => sender.authorize(Action::Administer, []).is_ok(),
    };
    if !is_node {
        return Err((StatusCode::FORBIDDEN, "only nodes may send a request in the name of another caller"));
    }
    let service = &receiver.node.service;
    let bytes = receive(service.arrivals(), Some(&connection), body, ENVELOPE_BYTES_MAX).await.map_err(|_| DAMAGED)?;
    let envelope = Envelope::open(&bytes).ok_or(DAMAGED)?;
    let is_primary = || service.role().borrow().role == RoleName::Primary;
    if !is_primary() {
        return Err(NOT_PRIMARY);
    }
    if envelope.is_foreign(service) {
        return Err((StatusCode::MISDIRECTED_REQUEST, "a node of another cluster has its address"));
    }
    let found = receiver.routers.iter().find(|(protocol, _)| protocol.name == envelope.protocol);
    let (protocol, router) = found.ok_or((StatusCode::NOT_FOUND, "it does not serve this protocol"))?;
    let request = envelope.into_request(connection).ok_or(DAMAGED)?;
    let open = OpenRequest::of_node(service, &request);
    let Ok(response) = open.run(router.clone().call(request)).await;
    if (protocol.is_not_executed)(&response) && !is_primary() {
        return Err(NOT_PRIMARY);
    }
    open.end(&response);
    let (mut head, body) = response.into_parts();
    let Ok(body) = body.collect().await else { return Ok(StatusCode::INTERNAL_SERVER_ERROR.into_response()) };
    let trailers = body.trailers().cloned();
    let data = body.to_bytes();
    head.headers.insert(LENGTH, data.len().into());
    head.headers.insert(CHECKSUM, xxh3_64(&data).into());
    head.headers.insert(COMMITTED, service.committed().0.into());
    Ok(Response::from_parts(head, whole(data, trailers)))
}
