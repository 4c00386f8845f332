//! The HTTP port: the console, metrics, health checks, and the HTTP API.
//!
//! It serves people, programs, monitoring systems and load balancers.

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use tokio_util::sync::CancellationToken;

use super::servers::FOR_CLIENTS;
use crate::access::AccessGate;
use crate::console::{self, TrendHistory};
use crate::net::{self, Listener};
use crate::protocols::cluster_header::{self, ClusterHeader};
use crate::protocols::forward::Forwarder;
use crate::protocols::http::{self, failure, same_site};
use crate::protocols::{counted, guard};

/// Serves requests until `end` is canceled.
pub(super) async fn serve(router: Router, listener: Listener, end: CancellationToken) {
    net::serve(router.layer(axum::middleware::from_fn(guard::refuse_grpc)), listener, FOR_CLIENTS, end).await;
}

/// Returns everything that the port serves, with the checks of its callers.
pub(super) fn router(
    forwarder: &Arc<Forwarder>,
    gate: AccessGate,
    trend: Arc<TrendHistory>,
    end: CancellationToken,
) -> Router {
    let node = forwarder.node().clone();
    let header = from_fn_with_state(ClusterHeader::new(node.service.clone()), cluster_header::check);
    let counted = from_fn_with_state(node.service.clone(), counted::layer);
    let guarded = http::router(forwarder, end).merge(console::router(node.clone(), trend));
    // Programs may use any name of the node for monitoring, because it changes nothing, and then shows no keys and no callers.
    console::monitoring(node.clone())
        .merge(guarded.layer(from_fn_with_state(node, same_site::check)))
        .method_not_allowed_fallback(failure::unknown_method)
        .route_layer(from_fn_with_state(gate, guard::check))
        // No credentials would make an unknown path work, so the caller is not asked for any.
        .fallback(failure::unknown_path)
        .layer(header)
        .layer(counted)
}
