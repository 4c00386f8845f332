//! The HTTP server of all ports. It sets every limit of hyper and h2, because their defaults suit web pages.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service as _;
use tracing::Instrument;

use super::arrivals::SpareWindow;
use super::executor::{Executor, without_own_wake_ups};
use super::stream::{AcceptedStream, Protocol};
use super::{Connection, Listener, frames, trace};

/// Time that open connections have to finish when the node stops.
const GRACE: Duration = Duration::from_secs(2);
/// Maximum size of the head of a request in HTTP/1, in bytes. The path can have 64 KiB.
const HEAD_BYTES_MAX: usize = 80 << 10;
/// Maximum time to discard the rest of a refused request, and maximum pause in it.
const LINGER_MAX: Duration = Duration::from_secs(30);
const LINGER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// How a port uses HTTP/2.
#[derive(Clone, Copy, Debug)]
pub struct Http2Options {
    /// Maximum number of streams of a connection. A client that needs more waits without an error, so the node must refuse
    /// calls before that.
    pub streams: u32,
    /// Number of bytes of a request that can arrive before they are read.
    pub stream_window: u32,
    /// The same for a whole connection. h2 also closes a connection that has one unread frame of a few bytes for each 512 bytes of
    /// this window.
    pub connection_window: u32,
    /// Silence after which the node sends a ping.
    pub ping_after: Duration,
    /// The time that the caller has to answer a ping.
    pub ping_timeout: Duration,
}

impl Http2Options {
    fn builder(self) -> http2::Builder<Executor> {
        let mut builder = http2::Builder::new(Executor);
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.streams)
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window)
            .keep_alive_interval(self.ping_after)
            .keep_alive_timeout(self.ping_timeout)
            // All calls can time out while the node is paused. That must not end the other calls of their connection.
            .max_pending_accept_reset_streams(4 * self.streams as usize)
            // Counts for the life of a connection, also the late parts of refused requests. Each can queue a frame.
            .max_local_error_reset_streams(1 << 16)
            .max_header_list_size(16 << 10)
            .max_frame_size(16 << 10)
            .max_send_buf_size(400 << 10);
        builder
    }
}

/// Serves requests until `end` is canceled.
pub async fn serve(router: Router, mut listener: Listener, http2: Http2Options, end: CancellationToken) {
    // Otherwise, each request would build the services of its route.
    let router = router.with_state(());
    let connections = TaskTracker::new();
    while let Some(Some(stream)) = end.run_until_cancelled(listener.next()).await {
        let router = router.clone();
        let end = end.clone();
        match stream.protocol {
            Protocol::Http1 => connections.spawn(serve_http1(router, stream, end)),
            Protocol::Http2 => connections.spawn(serve_http2(router, stream, http2, end)),
            Protocol::Frames => {
                let patience = http2.ping_after + http2.ping_timeout;
                connections.spawn(without_own_wake_ups(Box::pin(frames::serve(router, stream, patience, end))))
            }
        };
    }
    drop(listener);
    connections.close();
    let _ = timeout(GRACE, connections.wait()).await;
}

async fn serve_http2(router: Router, stream: AcceptedStream, settings: Http2Options, end: CancellationToken) {
    let Http2Options { stream_window, connection_window, .. } = settings;
    let from = Connection {
        window: Some(SpareWindow::new(stream_window, connection_window).into()),
        ..stream.connection.clone()
    };
    let service = service_fn(move |request| respond(router.clone(), from.clone(), request));
    let mut serving = pin!(settings.builder().serve_connection(TokioIo::new(stream), service));
    match end.run_until_cancelled(&mut serving).await {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::debug!(?error, "a connection has failed"),
        None => {
            serving.as_mut().graceful_shutdown();
            let _ = serving.await;
        }
    }
}

async fn serve_http1(router: Router, mut stream: AcceptedStream, end: CancellationToken) {
    let from = stream.connection.clone();
    {
        let service = service_fn(move |request| respond(router.clone(), from.clone(), request));
        let mut builder = http1::Builder::new();
        // A timeout would close idle connections just as a balancer writes. They free their permit when it is needed.
        builder.header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX).keep_alive(true).half_close(false);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(&mut stream), service));
        if end.run_until_cancelled(&mut serving).await.is_none() {
            serving.as_mut().graceful_shutdown();
            let _ = serving.await;
        }
    }
    // Closing a socket with unread bytes resets the connection. A client that is still sending would not see its response.
    let discard = async {
        let _ = stream.shutdown().await;
        let mut unread = vec![0; 16 << 10];
        while let Ok(Ok(1..)) = timeout(LINGER_PAUSE_MAX, stream.read(&mut unread)).await {}
    };
    end.run_until_cancelled(timeout(LINGER_MAX, discard)).await;
}

async fn respond(
    mut router: Router,
    from: Connection,
    mut request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    request.extensions_mut().insert(from);
    let limit = grpc_timeout(request.headers());
    let span = trace::span(&request);
    let response = span.in_scope(|| router.call(request)).instrument(span);
    let Some(limit) = limit else { return response.await };
    let late = |_| Ok(tonic::Status::deadline_exceeded("the deadline of the call has passed").into_http());
    timeout(limit, response).await.unwrap_or_else(late)
}

/// Returns how long a gRPC client waits for its response.
#[must_use]
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let n: u64 = number.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(n.saturating_mul(3600))),
        "M" => Some(Duration::from_secs(n.saturating_mul(60))),
        "S" => Some(Duration::from_secs(n)),
        "m" => Some(Duration::from_millis(n)),
        "u" => Some(Duration::from_micros(n)),
        "n" => Some(Duration::from_nanos(n)),
        _ => None,
    }
}
