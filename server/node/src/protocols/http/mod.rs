//! Keys over HTTP, for `curl`, scripts and small services, and what all requests of the HTTP port have in common.

pub(super) mod batch;
pub(crate) mod failure;
mod forward;
mod history;
mod kv;
pub(crate) mod query;
pub(crate) mod same_site;
mod scan;
mod usage;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::http::HeaderName;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};

use super::forward::Forwarder;
pub(crate) use forward::PROTOCOL;
pub(crate) use scan::field;

/// LSN of the read or of the write.
const LSN: HeaderName = HeaderName::from_static("mainstay-lsn");

/// Returns the routes that read and write keys.
pub(crate) fn router(forwarder: &Arc<Forwarder>) -> Router {
    Router::new()
        .route("/v1/kv/{*key}", get(kv::read).put(kv::put).delete(kv::delete).post(kv::increment))
        .route(scan::PATH, get(scan::scan))
        .route("/v1/history", get(history::history))
        .route("/v1/usage", get(usage::usage))
        .route("/v1/batch", post(batch::batch))
        .route_layer(axum::middleware::from_fn(super::metered::http))
        .route_layer(from_fn_with_state(Arc::clone(forwarder), forward::to_primary))
        .with_state(forwarder.node().clone())
}
