//! `GET /v1/usage`: the largest prefixes and keys on the next level of a prefix.

use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use super::json::{field, respond};
use super::query::QueryParameters;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::Failure;

pub(super) async fn usage(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let query = QueryParameters::new(&uri, &["prefix", "separator", "limit", "stale"])?;
    let prefix = query.bytes("prefix").unwrap_or_default();
    let separator = query.bytes("separator").unwrap_or(b"/");
    caller.authorize(Action::Read, [KeyScope::Prefix(prefix)])?;
    let limit = query.number("limit")?.unwrap_or(0);
    let usage = node.service.usage(prefix.to_vec().into(), separator.to_vec().into(), limit, query.read_at()?).await?;
    let answer = mainstay_status::usage::json(&usage, field);
    Ok(respond(&node.service, &connection, &answer))
}
