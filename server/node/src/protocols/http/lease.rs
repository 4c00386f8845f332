//! Leases: `POST /v1/leases` grants one, `POST /v1/leases/ID` renews it, and `DELETE /v1/leases/ID` revokes it.

use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use serde_json::json;

use super::json;
use super::query::QueryParameters;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Failure, Lease};

pub(super) async fn grant(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let ttl = QueryParameters::new(&uri, &["ttl"])?.duration("ttl")?;
    let ttl = ttl.ok_or_else(|| Failure::bad("a lease needs a time to live, such as ?ttl=10s"))?;
    caller.authorize(Action::Write, [KeyScope::Lease(0)])?;
    let lease = node.service.ensure_lease(0, ttl, caller.lease_owner()?).await?;
    Ok(respond(&node, &connection, lease))
}

pub(super) async fn renew(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let id = id_in_path(&uri)?;
    caller.authorize(Action::Write, [KeyScope::Lease(id)])?;
    let lease = node.service.keep_lease_alive(id).await?;
    Ok(respond(&node, &connection, lease))
}

pub(super) async fn revoke(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Failure> {
    caller.revoke_lease(&node.service, id_in_path(&uri)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn respond(node: &Node, to: &Connection, lease: Lease) -> Response {
    // The ID is text, because JavaScript rounds large numbers.
    json::respond(&node.service, to, &json!({ "id": lease.id.to_string(), "ttl_ms": lease.ttl.as_millis() }))
}

fn id_in_path(uri: &Uri) -> Result<u64, Failure> {
    QueryParameters::new(uri, &[])?;
    parse_id(uri.path().rsplit('/').next().unwrap_or_default()).map_err(Failure::bad)
}

/// Parses the ID of a lease. No lease has the ID 0, which the service would take for "no lease".
pub(super) fn parse_id(text: &str) -> Result<u64, String> {
    let id = text.parse().ok().filter(|id| *id != 0);
    id.ok_or_else(|| "this is not the ID of a lease; pass the id that POST /v1/leases has returned".to_owned())
}
