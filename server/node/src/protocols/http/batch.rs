//! `POST /v1/batch`: conditions and operations in JSON, executed as one atomic write.

use std::marker::PhantomData;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use mainstay_engine::Lsn;
use mainstay_engine::batch::{Condition, Expect, Keyspace};
use mainstay_status::format::text::unbase64;
use serde::de::{Error as _, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use super::failure::HttpError;
use super::kv::parse_tag;
use super::query::QueryParameters;
use super::write::{execute, position, receive};
use crate::access::{Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Failure, Operation, prefix_end};

/// Maximum number of conditions, and of operations.
const ITEMS_MAX: usize = 10_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with operations")]
struct Batch {
    #[serde(default, deserialize_with = "limited")]
    conditions: Vec<JsonCondition>,
    #[serde(deserialize_with = "limited")]
    operations: Vec<JsonOperation>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a condition")]
struct JsonCondition {
    key: Option<String>,
    key_base64: Option<String>,
    exists: Option<bool>,
    version: Option<Version>,
    value: Option<String>,
    value_base64: Option<String>,
}

/// A version as a number, or as the text of an ETag.
struct Version(u64);

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        struct NumberOrTag;
        impl Visitor<'_> for NumberOrTag {
            type Value = u64;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a version or an ETag")
            }

            fn visit_u64<E>(self, version: u64) -> Result<u64, E> {
                Ok(version)
            }

            fn visit_str<E: serde::de::Error>(self, tag: &str) -> Result<u64, E> {
                parse_tag(tag).ok_or_else(|| E::invalid_value(Unexpected::Str(tag), &self))
            }
        }
        json.deserialize_any(NumberOrTag).map(Self)
    }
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

pub(crate) enum KeyOperation {
    Put(Vec<u8>, Option<Duration>),
    Increment(i64),
    Delete,
    DeleteUpTo(Vec<u8>),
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
    let (conditions, changes) = parse(&receive(&node, Some(&connection), body).await?)?;
    let operations: Vec<_> =
        changes.iter().map(|(key, change)| (KeyScope::Prefix(key), operation(key, change))).collect();
    let written = execute(&node, &caller, &headers, conditions, &operations).await?;
    let answer = serde_json::json!({ "lsn": written.position.lsn.0, "incremented": written.incremented });
    Ok((position(&written), [(CONTENT_TYPE, "application/json")], format!("{answer}\n")).into_response())
}

type ParsedBatch = (Vec<Condition>, Vec<(Vec<u8>, KeyOperation)>);

pub(crate) fn parse(json: &[u8]) -> Result<ParsedBatch, Failure> {
    // The message can quote the input, so limit its length.
    let invalid = |e: serde_json::Error| Failure::bad(format!("the body is not a valid batch: {:.300}", e.to_string()));
    let batch: Batch = serde_json::from_slice(json).map_err(invalid)?;
    Ok((convert("conditions", batch.conditions, condition)?, convert("operations", batch.operations, change)?))
}

fn convert<T, U>(list: &str, items: Vec<T>, one: fn(T) -> Result<U, String>) -> Result<Vec<U>, Failure> {
    let numbered = items.into_iter().enumerate();
    numbered.map(|(n, item)| one(item).map_err(|why| Failure::bad(format!("{list}[{n}]: {why:.300}")))).collect()
}

fn condition(json: JsonCondition) -> Result<Condition, String> {
    let key = bytes("key", json.key, json.key_base64)?.ok_or("the key is missing")?;
    let expect =
        match (json.exists, json.version.map(|version| version.0), bytes("value", json.value, json.value_base64)?) {
            (Some(true), None, None) => Expect::Exists,
            (Some(false), None, None) | (None, Some(0), None) => Expect::Absent,
            (None, Some(version), None) => Expect::Version(Lsn(version)),
            (None, None, Some(value)) => Expect::Value(value),
            _ => return Err("a condition takes exactly one of exists, version and value".into()),
        };
    Ok(Condition { keyspace: Keyspace::USER, key, expect })
}

fn change(json: JsonOperation) -> Result<(Vec<u8>, KeyOperation), String> {
    let key = bytes("key", json.key, json.key_base64)?.filter(|key| !key.is_empty());
    let key = key.ok_or("the key is missing or empty")?;
    let ttl = json.ttl.as_deref().map(mainstay_status::format::time::parse_duration).transpose()?;
    let change = match (json.op, bytes("value", json.value, json.value_base64)?, ttl, json.by) {
        (Op::Put, Some(value), ttl, None) => KeyOperation::Put(value, ttl),
        (Op::Put, ..) => return Err("a put takes key, value and optionally ttl".into()),
        (Op::Increment, None, None, by) => KeyOperation::Increment(by.unwrap_or(1)),
        (Op::Increment, ..) => return Err("an increment takes key and optionally by".into()),
        (Op::Delete, None, None, None) => KeyOperation::Delete,
        (Op::DeletePrefix, None, None, None) => KeyOperation::DeleteUpTo(prefix_end(&key)),
        (Op::Delete | Op::DeletePrefix, ..) => return Err("a delete takes only a key".into()),
    };
    Ok((key, change))
}

fn operation<'a>(key: &'a [u8], change: &'a KeyOperation) -> Operation<'a> {
    match change {
        KeyOperation::Put(value, ttl) => Operation::Put(key, value, *ttl),
        KeyOperation::Increment(by) => Operation::Increment(key, *by),
        KeyOperation::Delete => Operation::Delete(key),
        KeyOperation::DeleteUpTo(end) => Operation::DeleteRange(key, end),
    }
}

/// Returns the bytes of a field that is given as text or in base64.
fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(base64)) => unbase64(&base64).map(Some).ok_or_else(|| format!("{name}_base64 is not base64")),
        _ => Err(format!("{name} and {name}_base64 exclude each other")),
    }
}

/// Reads a list, and stops at the limit. An item needs much more memory than its JSON.
fn limited<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut items = Vec::new();
            while let Some(item) = list.next_element()? {
                if items.len() == ITEMS_MAX {
                    return Err(A::Error::custom(format!("a list exceeds the limit of {ITEMS_MAX} items")));
                }
                items.push(item);
            }
            Ok(items)
        }
    }
    json.deserialize_seq(List(PhantomData))
}
