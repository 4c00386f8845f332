//! The console: a page that shows the whole cluster, and the JSON that it reads.
//!
//! Every node can show the cluster, because it asks the other members over their ports for clients. The page is part of the
//! binary and loads nothing from elsewhere.

mod backups;
mod cluster;
mod health;
mod trend;
mod viewer;

use std::sync::{Arc, OnceLock};

use axum::extract::{Path, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use mainstay_proto::v1;
use mainstay_status::format::json::json_line;
use serde::Serialize;

use crate::access::{Action, Caller, KeyScope, VisibleCallers};
use crate::admin::Node;
use crate::protocols::http::field;
use crate::protocols::http::query::QueryParameters;
use crate::protocols::http::same_site::{has_foreign_name, only_console};
use crate::service::{Code, Failure, RetryClass};
use cluster::{ClusterMonitor, MemberDiagnosis};
use mainstay_status::events::{MergedEvent, merge};
use mainstay_status::tiles::Tile;
pub(crate) use trend::TrendHistory;
use viewer::Viewer;

/// What the page may load. Nobody may show it in a frame, to trick an administrator into clicking.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The script of the page. It is one response, so that a browser never combines the parts of two releases.
/// The files share one scope.
const SCRIPT: &str = concat!(
    "\"use strict\";\n",
    include_str!("dom.js"),
    include_str!("bytes.js"),
    include_str!("session.js"),
    include_str!("tiles.js"),
    include_str!("events.js"),
    include_str!("actions.js"),
    include_str!("console.js"),
    include_str!("history.js")
);

const DAY_US: u64 = 24 * 3_600_000_000;

/// The name and the text of each runbook.
static RUNBOOKS: OnceLock<&[(&str, &str)]> = OnceLock::new();

/// Lets the console serve these runbooks. The binary embeds them, so that a change of the manual does not rebuild the node.
pub fn serve_runbooks(pages: &'static [(&'static str, &'static str)]) {
    RUNBOOKS.get_or_init(|| pages);
}

async fn runbook(Path(name): Path<String>) -> Response {
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    match RUNBOOKS.get().and_then(|pages| pages.iter().find(|(known, _)| *known == name)) {
        Some((_, text)) => (headers, *text).into_response(),
        None => (StatusCode::NOT_FOUND, headers, "this node has no such runbook; `mainstay runbook` lists them\n")
            .into_response(),
    }
}

/// Returns the routes for metrics and health checks.
pub(crate) fn monitoring(node: Node) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(health::live))
        .route("/readyz", get(health::ready))
        .route("/primary", get(health::primary))
        .route("/replica", get(health::replica))
        .with_state(node)
}

async fn metrics(State(node): State<Node>, Extension(caller): Extension<Caller>, headers: HeaderMap) -> Response {
    // Prometheus may use any name of the node. But so may a web page, if it lets its own name point here.
    let visible = if has_foreign_name(&node, &headers) { VisibleCallers::None } else { caller.visible_callers() };
    let text = visible.filter_metrics(node.metrics().await);
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

/// Returns the routes for the page and its requests.
pub(crate) fn router(node: Node, trend: Arc<TrendHistory>) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move {
            let headers = [
                (CONTENT_TYPE, kind),
                (CACHE_CONTROL, "no-cache"),
                (CONTENT_SECURITY_POLICY, POLICY),
                (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            ];
            (headers, text).into_response()
        })
    };
    Router::new()
        .route("/v1/cluster", get(cluster))
        .route("/v1/trend", get(last_hour).with_state(trend))
        .route("/v1/events", get(events))
        .route("/v1/traffic", get(traffic))
        .route("/v1/backups", get(backups).post(create_backup))
        .route("/v1/switchover", post(switch_over))
        .layer(from_fn(only_console))
        .route("/", file("text/html; charset=utf-8", include_str!("index.html")))
        .route("/console.css", file("text/css; charset=utf-8", include_str!("console.css")))
        .route("/console.js", file("text/javascript; charset=utf-8", SCRIPT))
        .route("/runbooks/{name}", get(runbook))
        .with_state(Arc::new(ClusterMonitor::new(node)))
}

/// Returns a versioned JSON document. `body` must serialize as an object.
fn json(body: &impl Serialize) -> Response {
    let mut text = Vec::new();
    match json_line(&mut text, body) {
        Ok(()) => ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], text).into_response(),
        Err(e) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{e}\n")).into_response(),
    }
}

async fn cluster(
    State(cluster): State<Arc<ClusterMonitor>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Failure> {
    let view = cluster.view().await;
    Ok(json(&view.shown_to(Viewer::of(&caller)?, &caller.visible_callers())))
}

/// Returns the load and the lag of the cluster, by default for the last hour.
async fn last_hour(State(trend): State<Arc<TrendHistory>>, uri: Uri) -> Result<Response, Failure> {
    #[derive(Serialize)]
    struct Points {
        step_us: u64,
        points: Vec<trend::TrendPoint>,
    }
    let since = QueryParameters::new(&uri, &["since"])?.moment("since")?;
    Ok(json(&Points { step_us: trend::STEP_US, points: trend.points(since.unwrap_or(0)) }))
}

/// Returns the events of all reachable nodes, by default those of the last 24 hours.
async fn events(
    State(cluster): State<Arc<ClusterMonitor>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Failure> {
    #[derive(Serialize)]
    struct Events {
        events: Vec<MergedEvent>,
        /// Client addresses of the nodes that do not answer.
        missing: Vec<String>,
        last_failover: Tile,
    }
    let since = QueryParameters::new(&uri, &["since"])?.moment("since")?;
    let since = since.unwrap_or_else(|| cluster.node.host.now_us().saturating_sub(DAY_US));
    let mut all = Vec::new();
    let mut missing = Vec::new();
    let visible = caller.visible_callers();
    for MemberDiagnosis { addr, answer } in cluster.ask(since).await {
        match answer.map(|diagnosis| visible.filter(diagnosis)) {
            Ok(d) => all.extend(d.events.iter().filter_map(|e| crate::events::Event::parse(e.as_bytes()))),
            Err(_) => missing.push(addr),
        }
    }
    let events = merge(all);
    let last_failover = Tile::last_failover(&events, missing.is_empty(), cluster.node.host.now_us());
    Ok(json(&Events { events, missing, last_failover }))
}

/// Returns the busiest keys and the slow requests of all nodes. They contain keys, so no other request may share the result.
async fn traffic(
    State(cluster): State<Arc<ClusterMonitor>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Failure> {
    caller.authorize(Action::Read, [KeyScope::ALL])?;
    let separator = QueryParameters::new(&uri, &["separator"])?.bytes("separator").unwrap_or(b"/").to_vec();
    let traffic = cluster.traffic(separator.into()).await?;
    Ok(json(&mainstay_status::traffic::json(&traffic.merged, &traffic.missing, field)))
}

async fn backups(State(cluster): State<Arc<ClusterMonitor>>) -> Result<Response, Failure> {
    Ok(json(&*cluster.backups().await?))
}

async fn create_backup(State(cluster): State<Arc<ClusterMonitor>>) -> Result<Response, Failure> {
    #[derive(Serialize)]
    struct BackupResponse {
        base: String,
        lsn: u64,
    }
    let request = v1::CreateBackupRequest::default();
    let mut progress = cluster.primary()?.create_backup(request).await.map_err(failed)?.into_inner();
    let mut last = None;
    while let Some(message) = progress.message().await.map_err(failed)? {
        last = Some(message);
    }
    cluster.forget_backups();
    let last = last.filter(|m| !m.base_id.is_empty());
    let last = last.ok_or_else(|| {
        Failure::new(Code::Archive, RetryClass::Indeterminate, "the node ended the backup without confirming it")
    })?;
    Ok(json(&BackupResponse { base: last.base_id, lsn: last.lsn }))
}

/// Converts the status of a failed call to another node.
fn failed(status: tonic::Status) -> Failure {
    let (code, class) = match status.code() {
        tonic::Code::FailedPrecondition => (Code::Refused, RetryClass::NeverRetry),
        tonic::Code::Unavailable => (Code::NotReady, RetryClass::NotExecuted),
        tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
            let text = "the primary does not accept this node; give all nodes the same access.admin_token_file, or valid certificates";
            return Failure::new(Code::Refused, RetryClass::NeverRetry, text);
        }
        _ => (Code::Stopped, RetryClass::Indeterminate),
    };
    Failure::new(code, class, status.message())
}

async fn switch_over(State(cluster): State<Arc<ClusterMonitor>>, uri: Uri) -> Result<Response, Failure> {
    #[derive(Serialize)]
    struct SwitchoverResponse {
        primary: u64,
    }
    let to = QueryParameters::new(&uri, &["to"])?.number("to")?.unwrap_or(0);
    let answer = cluster.primary()?.switch_over(v1::SwitchOverRequest { to }).await.map_err(failed)?;
    Ok(json(&SwitchoverResponse { primary: answer.into_inner().primary_id }))
}
