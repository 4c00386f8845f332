//! Keys, values and lists in the JSON of requests and responses.

use std::marker::PhantomData;

use axum::http::HeaderValue;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use mainstay_status::format::text::{base64, unbase64};
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::net::Connection;
use crate::service::{Entry, Failure, Service};

/// Maximum number of items in a list of a request.
const ITEMS_MAX: usize = 10_000;

/// Parses the body of a request. `what` names the expected document.
pub(super) fn parse<T: DeserializeOwned>(what: &str, body: &[u8]) -> Result<T, Failure> {
    // The message can quote the input, so limit its length.
    let invalid =
        |e: serde_json::Error| Failure::bad(format!("the body is not a valid {what}: {:.300}", e.to_string()));
    serde_json::from_slice(body).map_err(invalid)
}

/// Converts the items of a list. An error names the item.
pub(super) fn convert<T, U>(list: &str, items: Vec<T>, one: fn(T) -> Result<U, String>) -> Result<Vec<U>, Failure> {
    let numbered = items.into_iter().enumerate();
    numbered.map(|(n, item)| one(item).map_err(|why| Failure::bad(format!("{list}[{n}]: {why:.300}")))).collect()
}

/// Returns the bytes of a field that is given as text or in base64.
pub(super) fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(base64)) => unbase64(&base64).map(Some).ok_or_else(|| format!("{name}_base64 is not base64")),
        _ => Err(format!("{name} and {name}_base64 exclude each other")),
    }
}

/// Reads a list, and stops at the limit. An item needs much more memory than its JSON.
pub(super) fn limited<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Vec<T>, D::Error> {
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

/// Returns a field with text, or with base64 if the bytes are not text. JSON needs six bytes for a control character.
pub(crate) fn field(name: &str, bytes: &[u8]) -> (String, Value) {
    match str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(|b| *b >= b' ' || b.is_ascii_whitespace()) => (name.to_owned(), text.into()),
        _ => (format!("{name}_base64"), base64(bytes).into()),
    }
}

pub(super) fn entry(entry: &Entry, keys_only: bool) -> Value {
    let mut fields = Map::from_iter([field("key", &entry.key), ("version".to_owned(), entry.version.0.into())]);
    fields.extend((!keys_only).then(|| field("value", &entry.value)));
    fields.extend((entry.expiry_us != 0).then(|| ("expiry_us".to_owned(), entry.expiry_us.into())));
    fields.into()
}

/// Returns a document as one line of text.
pub(super) fn line(document: &Value) -> Vec<u8> {
    // Cannot fail: a `Value` has only text as keys.
    let mut text = serde_json::to_vec(document).unwrap_or_default();
    text.push(b'\n');
    text
}

/// Returns a response that counts toward the node's reply budget until the client has taken it.
pub(super) fn respond(service: &Service, to: &Connection, document: &Value) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    (headers, service.answers().send(line(document).into(), to)).into_response()
}
