//! Single keys: `GET`, `PUT`, `POST` and `DELETE /v1/kv/KEY`.
//!
//! Keys are percent-encoded, and bodies are the bytes of the value. Versions are entity tags, so `If-Match` and
//! `If-None-Match: *` make a write conditional.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use mainstay_engine::Lsn;
use mainstay_engine::batch::{Condition, Expect, Keyspace};

use super::failure::{HttpError, refuse};
use super::query::{QueryParameters, decode};
use super::write::{Lifetime, execute, position, receive_value};
use super::{LSN, lease};
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Failure, GetResult, Operation, Precondition};

const PATH: &str = "/v1/kv/";

fn key(uri: &Uri) -> Result<Vec<u8>, Failure> {
    let key = uri.path().strip_prefix(PATH).unwrap_or_default();
    decode(key).ok_or_else(|| Failure::bad("the key contains a % without two hexadecimal digits; write %25"))
}

fn number(n: u64) -> HeaderValue {
    HeaderValue::from(n)
}

fn tag(version: Lsn) -> HeaderValue {
    // Digits and quotes are always valid.
    HeaderValue::try_from(format!("\"{version}\"")).unwrap_or(HeaderValue::from_static(""))
}

pub(super) async fn read(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let at = QueryParameters::new(&uri, &["lsn", "stale", "max_lag", "settled"])?.read_at()?;
    let key = key(&uri)?;
    caller.authorize(Action::Read, [KeyScope::Prefix(&key)])?;
    let GetResult { entries: found, lsn, .. } = node.service.get_for(caller.request_sender(), &[key], at).await?;
    let Some(entry) = found.into_iter().next() else {
        let refused = refuse(StatusCode::NOT_FOUND, "NOT_FOUND", "the key does not exist");
        return Ok(([(LSN, number(lsn.0))], refused).into_response());
    };
    let headers = [
        (LSN, number(lsn.0)),
        (ETAG, tag(entry.version)),
        (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        // A browser must never show a value as a page of this server, because the console may change the cluster.
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'")),
    ];
    Ok((headers, node.service.answers().send_held(entry.value, &connection)).into_response())
}

pub(super) async fn put(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let query = QueryParameters::new(&uri, &["ttl", "lease"])?;
    let lifetime = Lifetime::new(query.duration("ttl")?, query.get("lease", lease::parse_id)?).map_err(Failure::bad)?;
    let value = receive_value(&node, Some(&connection), body).await?;
    let key = key(&uri)?;
    write(&node, &caller, &headers, &key, lifetime.put(&key, &value)).await
}

pub(super) async fn delete(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    QueryParameters::new(&uri, &[])?;
    let key = key(&uri)?;
    write(&node, &caller, &headers, &key, Operation::Delete(&key)).await
}

pub(super) async fn increment(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let by = QueryParameters::new(&uri, &["increment"])?.number("increment")?;
    let by = by.ok_or_else(|| Failure::bad("a POST to a key needs ?increment=N; use PUT to write a value"))?;
    let key = key(&uri)?;
    write(&node, &caller, &headers, &key, Operation::Increment(&key, by)).await
}

async fn write(
    node: &Node,
    caller: &Caller,
    headers: &HeaderMap,
    key: &[u8],
    operation: Operation<'_>,
) -> Result<Response, HttpError> {
    let condition =
        expectation(headers)?.map(|expect| Condition { keyspace: Keyspace::USER, key: key.to_vec(), expect });
    let conditions = Vec::from_iter(condition.map(Precondition::Key));
    let written = execute(node, caller, headers, conditions, &[operation]).await?;
    let version = (operation != Operation::Delete(key)).then(|| [(ETAG, tag(written.position.lsn))]);
    Ok(match written.incremented.first() {
        Some(sum) => (position(&written), version, sum.to_string()).into_response(),
        None => (StatusCode::NO_CONTENT, position(&written), version, ()).into_response(),
    })
}

/// Returns the version in an ETag. Scans and batches return versions as numbers, so the quotes are optional.
pub(super) fn parse_tag(tag: &str) -> Option<u64> {
    tag.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(tag).parse().ok()
}

/// Returns what the headers require of the key.
fn expectation(headers: &HeaderMap) -> Result<Option<Expect>, Failure> {
    let text = |name| headers.get(name).map(|v| v.to_str().unwrap_or_default());
    match (text(IF_MATCH), text(IF_NONE_MATCH)) {
        (None, None) => Ok(None),
        (Some("*"), None) => Ok(Some(Expect::Exists)),
        (None, Some("*")) => Ok(Some(Expect::Absent)),
        (Some(tag), None) => {
            let version = parse_tag(tag).ok_or_else(|| Failure::bad("If-Match must be *, a version, or an ETag"))?;
            Ok(Some(Expect::Version(Lsn(version))))
        }
        _ => Err(Failure::bad("a write takes either If-Match, or If-None-Match: *")),
    }
}
