//! The HTTP port: the console, metrics, health checks, and keys for `curl`.
//!
//! It serves people, monitoring systems and load balancers. They have their own port, so that clients cannot keep them
//! out.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::middleware::from_fn_with_state;
use axum::serve::IncomingStream;
use tokio_util::sync::CancellationToken;

use crate::access::Gate;
use crate::console::{self, Trend};
use crate::net::{AcceptedStream, Connection, Listener};
use crate::protocols::cluster_header::{self, ClusterHeader};
use crate::protocols::forward::Forwarder;
use crate::protocols::guard;
use crate::protocols::http::{self, failure, same_site};

/// Serves requests until `end` is canceled. Open connections then have two seconds to finish.
pub(super) async fn serve(router: Router, listener: Listener, end: CancellationToken) {
    let shutdown = end.clone().cancelled_owned();
    let grace = async {
        end.cancelled().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
    };
    let router = router.layer(axum::middleware::from_fn(guard::refuse_grpc));
    let app = router.into_make_service_with_connect_info::<Connection>();
    tokio::select! {
        served = axum::serve(listener, app).with_graceful_shutdown(shutdown) => {
            if let Err(e) = served {
                tracing::error!(error = %e, "stopped listening for HTTP");
            }
        }
        () = grace => {}
    }
}

impl axum::serve::Listener for Listener {
    type Io = AcceptedStream;
    type Addr = Connection;

    async fn accept(&mut self) -> (AcceptedStream, Connection) {
        match self.next().await {
            Some(stream) => {
                let connection = stream.connection().clone();
                (stream, connection)
            }
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<Connection> {
        // axum only uses this for its own log lines.
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

impl Connected<IncomingStream<'_, Listener>> for Connection {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.remote_addr().clone()
    }
}

/// Returns everything that the port serves, with the checks of its callers.
pub(super) fn router(forwarder: &Arc<Forwarder>, gate: Gate, trend: Arc<Trend>) -> Router {
    let node = forwarder.node().clone();
    let header = from_fn_with_state(ClusterHeader::new(node.service.clone()), cluster_header::check);
    let guarded = http::router(forwarder).merge(console::router(node.clone(), trend));
    // Programs may use any name of the node for monitoring, because it shows no keys and changes nothing.
    console::monitoring(node.clone())
        .merge(guarded.layer(from_fn_with_state(node, same_site::check)))
        .fallback(failure::unknown_path)
        .method_not_allowed_fallback(failure::unknown_method)
        .layer(from_fn_with_state(gate, guard::check))
        .layer(header)
}
