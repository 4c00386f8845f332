//! Shows what a starting node is doing: in its log, to systemd, and in health checks.
//!
//! A step of the start can take hours. Without these reports, a supervisor would restart the node before it finishes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ports::HttpPort;
use super::{http, systemd};
use crate::net::Tls;

/// Time between two reports to systemd.
const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two lines in the log. Shorter steps are not logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Reports what `activity` returns, until this is dropped. `None` means normal operation.
pub(super) async fn report(activity: impl Fn() -> Option<String>) -> Infallible {
    let mut status = None;
    let mut logged = None;
    let mut log_at = Instant::now() + LOG_INTERVAL;
    loop {
        let now = activity();
        if status.as_ref() != Some(&now) {
            systemd::status(now.as_deref().unwrap_or("running"));
            status = Some(now.clone());
        }
        systemd::extend_start();
        if now != logged && Instant::now() >= log_at {
            tracing::info!("{}", now.as_deref().unwrap_or("running normally"));
            logged = now;
            log_at = Instant::now() + LOG_INTERVAL;
        } else if now.is_none() && logged.is_none() {
            log_at = Instant::now() + LOG_INTERVAL;
        }
        mainstay_tasks::periodic::wait(INTERVAL).await;
    }
}

/// Does `work` while the parts of the node are not running. Meanwhile, reports `step` and answers health checks on `port`.
/// Returns `None` if `stop` is canceled first, so the work must be safe to abandon at any point.
pub(super) async fn before_ports<T>(
    work: impl Future<Output = T>,
    step: watch::Receiver<String>,
    port: Option<&HttpPort>,
    tls: Option<Arc<Tls>>,
    stop: &CancellationToken,
) -> Option<T> {
    let end = CancellationToken::new();
    let _ending = end.clone().drop_guard();
    match port.map(|port| port.listen(tls)) {
        Some(Ok(listener)) => drop(tokio::spawn(http::serve(health(step.clone()), listener, end.clone()))),
        Some(Err(error)) => tracing::warn!(%error, "cannot answer health checks yet"),
        None => {}
    }
    // The node may have reported that it is ready before this step, and systemd then expects watchdog pings.
    tokio::spawn(end.run_until_cancelled_owned(systemd::watchdog(tokio::runtime::Handle::current())));
    tokio::select! {
        done = work => Some(done),
        never = report(|| Some(step.borrow().clone())) => match never {},
        () = stop.cancelled() => {
            tracing::info!("the node stops before it has started, because it received a signal");
            systemd::stopping();
            None
        }
    }
}

/// Returns health checks that say that the node is alive, but not ready.
fn health(step: watch::Receiver<String>) -> Router {
    let not_ready = move || {
        let text = format!("[-]data: this node has no data yet\n{}\nnot ready\n", *step.borrow());
        std::future::ready((StatusCode::SERVICE_UNAVAILABLE, text))
    };
    Router::new().route("/livez", get("ok\n")).fallback(not_ready)
}
