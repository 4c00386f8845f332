//! Keys and leases over HTTP, for `curl` and the clients for Go and TypeScript, and what all requests of the HTTP port have in common.

pub(super) mod batch;
mod conditions;
pub(crate) mod failure;
mod forward;
pub(super) mod get;
mod history;
mod json;
mod kv;
mod lease;
pub(super) mod openapi;
pub(crate) mod query;
mod routes;
pub(crate) mod same_site;
mod scan;
mod usage;
mod watch;
mod write;

use std::sync::Arc;

use axum::http::HeaderName;
use axum::middleware::from_fn_with_state;
use axum::routing::MethodFilter;
use axum::{Extension, Router};
use tokio_util::sync::CancellationToken;

use super::forward::Forwarder;
pub(crate) use forward::PROTOCOL;
pub(crate) use json::field;
pub(crate) use routes::Route;

/// LSN of the read or of the write.
const LSN: HeaderName = HeaderName::from_static("mainstay-lsn");

/// Returns the routes for keys and leases, and that of the OpenAPI document. Watches end when `end` is canceled.
pub(crate) fn router(forwarder: &Arc<Forwarder>, end: CancellationToken) -> Router {
    let mut router = Router::new();
    for route in &routes::ROUTES {
        if let Ok(method) = MethodFilter::try_from(route.method.clone()) {
            router = router.route(route.path, (route.handler)(method));
        }
    }
    router
        .route_layer(Extension(watch::NodeEnd(end)))
        .route_layer(axum::middleware::from_fn(super::metered::http))
        .route_layer(from_fn_with_state(Arc::clone(forwarder), forward::to_primary))
        .route(openapi::PATH, axum::routing::get(openapi::document))
        .with_state(forwarder.node().clone())
}
