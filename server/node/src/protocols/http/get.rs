//! `POST /v1/get`: several keys at the same LSN. The keys are in the body, because a URL is too short for many.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use mainstay_engine::Lsn;
use mainstay_status::format::text::unbase64;
use serde::Deserialize;
use serde_json::{Value, json};

use super::failure::HttpError;
use super::json::{self, limited};
use super::query::QueryParameters;
use super::write::receive_json;
use super::{LSN, conditions};
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Entry, Failure, GetResult};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with keys")]
struct JsonKeys {
    #[serde(default, deserialize_with = "limited")]
    keys: Vec<String>,
    #[serde(default, deserialize_with = "limited")]
    keys_base64: Vec<String>,
}

pub(super) async fn get(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
    body: Body,
) -> Result<Response, HttpError> {
    let query = QueryParameters::new(&uri, &["lsn", "transaction", "stale", "max_lag", "settled"])?;
    let keys = parse(&receive_json(&node, Some(&connection), body).await?)?;
    caller.authorize(Action::Read, keys.iter().map(|key| KeyScope::Prefix(key)))?;
    let GetResult { entries: found, lsn, .. } =
        node.service.get_for(caller.request_sender(), &keys, query.read_at()?).await?;
    let mut answer = json!({ "lsn": lsn.0 });
    if query.switch("transaction")? {
        answer["conditions"] = unchanged(&keys, &found);
    }
    let line = json::line_with_entries(&found, false, &answer);
    Ok(([(LSN, lsn.0)], json::respond_with_line(&node.service, &connection, line)).into_response())
}

pub(crate) fn parse(body: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    let JsonKeys { keys, keys_base64 } = json::parse("list of keys", body)?;
    match (keys.is_empty(), keys_base64.is_empty()) {
        (_, true) => Ok(keys.into_iter().map(String::into_bytes).collect()),
        (true, false) => json::convert("keys_base64", keys_base64, |key| unbase64(&key).ok_or("not base64".into())),
        (false, false) => Err(Failure::bad("keys and keys_base64 exclude each other")),
    }
}

/// Returns a condition for each key. `found` has those that exist, in the same order.
fn unchanged(keys: &[Vec<u8>], found: &[Entry]) -> Value {
    let mut found = found.iter().peekable();
    let mut version = |key: &[u8]| found.next_if(|entry| entry.key == key).map_or(Lsn::ZERO, |entry| entry.version);
    keys.iter().map(|key| conditions::of_key(key, version(key))).collect()
}
