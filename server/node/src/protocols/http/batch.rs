//! `POST /v1/batch`: conditions and operations in JSON, executed as one atomic write.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use mainstay_engine::{KeyBound, KeyRange};
use mainstay_status::format::time::parse_duration;
use serde::Deserialize;

use super::conditions::{self, JsonCondition};
use super::failure::HttpError;
use super::json::{self, bytes, convert, limited};
use super::lease;
use super::query::QueryParameters;
use super::write::{Lifetime, execute, position, receive_json};
use crate::access::Caller;
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Failure, Operation, Precondition};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with operations")]
struct Batch {
    #[serde(default, deserialize_with = "limited")]
    conditions: Vec<JsonCondition>,
    #[serde(deserialize_with = "limited")]
    operations: Vec<JsonOperation>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an operation")]
struct JsonOperation {
    op: Op,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    lease: Option<String>,
    by: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Op {
    Put,
    Increment,
    Delete,
    DeletePrefix,
}

enum KeyOperation {
    Put(Vec<u8>, Lifetime),
    Increment(i64),
    Delete,
    DeleteUpTo(KeyBound),
}

pub(super) async fn batch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    QueryParameters::new(&uri, &[])?;
    if headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH) {
        return Err(Failure::bad("a batch has its conditions in the body, not in If-Match or If-None-Match").into());
    }
    let ParsedBatch { conditions, changes } = parse(&receive_json(&node, Some(&connection), body).await?)?;
    let operations: Vec<_> = changes.iter().map(operation).collect();
    let written = execute(&node, &caller, &headers, conditions, &operations).await?;
    let answer = serde_json::json!({ "lsn": written.position.lsn.0, "incremented": written.incremented });
    Ok((position(&written), json::respond(&node.service, &connection, &answer)).into_response())
}

pub(crate) struct ParsedBatch {
    conditions: Vec<Precondition>,
    changes: Vec<KeyChange>,
}

struct KeyChange {
    key: Vec<u8>,
    change: KeyOperation,
}

pub(crate) fn parse(body: &[u8]) -> Result<ParsedBatch, Failure> {
    let batch: Batch = json::parse("batch", body)?;
    let conditions = convert("conditions", batch.conditions, conditions::parse)?;
    Ok(ParsedBatch { conditions, changes: convert("operations", batch.operations, change)? })
}

fn change(json: JsonOperation) -> Result<KeyChange, String> {
    let key = bytes("key", json.key, json.key_base64)?.filter(|key| !key.is_empty());
    let key = key.ok_or("the key is missing or empty")?;
    let ttl = json.ttl.as_deref().map(parse_duration).transpose()?;
    let lease = json.lease.as_deref().map(lease::parse_id).transpose()?;
    let change = match (json.op, bytes("value", json.value, json.value_base64)?, Lifetime::new(ttl, lease)?, json.by) {
        (Op::Put, Some(value), lifetime, None) => KeyOperation::Put(value, lifetime),
        (Op::Put, ..) => return Err("a put takes key, value and optionally ttl or lease".into()),
        (Op::Increment, None, Lifetime::Forever, by) => KeyOperation::Increment(by.unwrap_or(1)),
        (Op::Increment, ..) => return Err("an increment takes key and optionally by".into()),
        (Op::Delete, None, Lifetime::Forever, None) => KeyOperation::Delete,
        (Op::DeletePrefix, None, Lifetime::Forever, None) => KeyOperation::DeleteUpTo(KeyRange::prefix(&key).end),
        (Op::Delete | Op::DeletePrefix, ..) => return Err("a delete takes only a key".into()),
    };
    Ok(KeyChange { key, change })
}

fn operation(KeyChange { key, change }: &KeyChange) -> Operation<'_> {
    match change {
        KeyOperation::Put(value, lifetime) => lifetime.put(key, value),
        KeyOperation::Increment(by) => Operation::Increment(key, *by),
        KeyOperation::Delete => Operation::Delete(key),
        KeyOperation::DeleteUpTo(end) => Operation::DeleteRange(KeyRange { start: key, end: end.borrowed() }),
    }
}
