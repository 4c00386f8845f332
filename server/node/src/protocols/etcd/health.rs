//! The version and the health checks, in the form that etcd's clients and probes expect. Everybody may ask for them.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use serde_json::json;

use super::{EtcdApi, VERSION};
use crate::protocols::http::query::QueryParameters;

/// Maximum age of the data of a healthy node.
pub(super) const AGE_MAX: Duration = Duration::from_secs(3);
/// Time after its start in which a node waits for a primary before it says that there is none.
const START_PATIENCE: Duration = Duration::from_secs(5);

pub(super) fn router(etcd: EtcdApi) -> Router {
    let version = json!({ "etcdserver": VERSION, "etcdcluster": VERSION }).to_string();
    Router::new()
        .route("/version", get(([(CONTENT_TYPE, "application/json")], version)))
        .route("/health", get(health))
        .route("/livez", get("ok\n"))
        .route("/livez/serializable_read", get("ok\n"))
        .route("/readyz", get(ready))
        .route("/readyz/linearizable_read", get(ready))
        .with_state(etcd)
}

impl EtcdApi {
    /// Whether this node has a primary, or had one a moment ago. An ordinary failover or restart must not end the watches of an
    /// apiserver.
    pub(super) async fn has_primary(&self) -> bool {
        let service = self.service();
        while !service.cluster().has_live_primary && service.data_age().is_none_or(|age| age > AGE_MAX) {
            if self.started.elapsed() > START_PATIENCE {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        true
    }
}

/// Returns why this node is not ready, if it is not.
async fn problem(etcd: &EtcdApi) -> Option<String> {
    let failed =
        etcd.node.checks().await.into_iter().find_map(|check| Some(format!("{}: {}", check.name, check.problem?)));
    // A replica names its last primary until there is another one. Only the age of its data shows that the primary works.
    let is_current = etcd.service().data_age().is_some_and(|age| age <= AGE_MAX);
    failed.or_else(|| (!is_current).then(|| "primary: this node has no recent data from a primary".to_owned()))
}

async fn health(State(etcd): State<EtcdApi>, uri: Uri) -> impl IntoResponse {
    // Liveness probes ask this way. A restart would not help a node that lacks a primary.
    let is_local = QueryParameters::all(&uri).switch("serializable") == Ok(true);
    let problem = if is_local { None } else { problem(&etcd).await };
    let status = if problem.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let answer = json!({ "health": problem.is_none().to_string(), "reason": problem.unwrap_or_default() });
    (status, [(CONTENT_TYPE, "application/json")], answer.to_string())
}

async fn ready(State(etcd): State<EtcdApi>) -> (StatusCode, String) {
    match problem(&etcd).await {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{problem}\n")),
    }
}
