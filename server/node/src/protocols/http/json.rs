//! Keys, values and lists in the JSON of requests and responses.

use std::io::{self, Write};
use std::marker::PhantomData;

use axum::http::HeaderValue;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use mainstay_status::format::text::{append_base64, base64, unbase64};
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::net::Connection;
use crate::service::{Entry, Failure, Service};

/// Maximum number of items in a list of a request.
const ITEMS_MAX: usize = 10_000;
/// Upper bound for the names and numbers of an entry, in bytes.
const ENTRY_OVERHEAD: usize = 112;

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

/// Returns bytes as text, unless they need base64. JSON needs six bytes for a control character.
fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|_| bytes.iter().all(|b| *b >= b' ' || b.is_ascii_whitespace()))
}

/// Returns a field with text, or with base64 if the bytes are not text.
pub(crate) fn field(name: &str, bytes: &[u8]) -> (String, Value) {
    match as_text(bytes) {
        Some(text) => (name.to_owned(), text.into()),
        None => (format!("{name}_base64"), base64(bytes).into()),
    }
}

/// Returns a document as one line of text.
pub(super) fn line(document: &Value) -> Vec<u8> {
    // Cannot fail: a `Value` has only text as keys.
    let mut text = serde_json::to_vec(document).unwrap_or_default();
    text.push(b'\n');
    text
}

/// Returns a line with the list `entries`, and then the fields of `others`, which must have some.
///
/// The entries are written directly. Building a `Value` for each took longer than reading it, and copied its value twice.
pub(super) fn line_with_entries(entries: &[Entry], keys_only: bool, others: &Value) -> Vec<u8> {
    let others = line(others);
    let size = |entry: &Entry| (entry.key.len() + entry.value.len()).div_ceil(3) * 4 + ENTRY_OVERHEAD;
    let mut out = Vec::with_capacity(entries.iter().map(size).sum::<usize>() + others.len() + ENTRY_OVERHEAD);
    out.extend_from_slice(b"{\"entries\":[");
    for (number, entry) in entries.iter().enumerate() {
        if number > 0 {
            out.push(b',');
        }
        // Writing to memory cannot fail.
        let _ = write_entry(entry, keys_only, &mut out);
    }
    out.extend_from_slice(b"],");
    out.extend_from_slice(others.strip_prefix(b"{").unwrap_or_default());
    // A response counts with its length, so text must not keep the room that base64 would have needed.
    out.shrink_to_fit();
    out
}

fn write_entry(entry: &Entry, keys_only: bool, out: &mut Vec<u8>) -> io::Result<()> {
    out.push(b'{');
    if entry.expiry_us != 0 {
        write!(out, "\"expiry_us\":{},", entry.expiry_us)?;
    }
    write_field("key", &entry.key, out)?;
    if !keys_only {
        write_field("value", &entry.value, out)?;
    }
    write!(out, "\"version\":{}}}", entry.version.0)
}

/// Writes what [`field`] returns, and a comma.
fn write_field(name: &str, bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    if let Some(text) = as_text(bytes) {
        write!(out, "\"{name}\":")?;
        serde_json::to_writer(&mut *out, text)?;
        return write!(out, ",");
    }
    write!(out, "\"{name}_base64\":\"")?;
    append_base64(bytes, out);
    write!(out, "\",")
}

/// Returns a response with a document.
pub(super) fn respond(service: &Service, to: &Connection, document: &Value) -> Response {
    respond_with_line(service, to, line(document))
}

/// Returns a response that counts toward the node's reply budget until the client has taken it.
pub(super) fn respond_with_line(service: &Service, to: &Connection, line: Vec<u8>) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    (headers, service.answers().send(line.into(), to)).into_response()
}

#[cfg(test)]
mod tests {
    use mainstay_engine::Lsn;
    use serde_json::{Map, json};

    use super::*;

    #[test]
    fn entries_are_written_like_any_other_field() {
        let samples: [&[u8]; 7] =
            [b"", b"text", b"\"quoted\" \\ \n", "gr\u{fc}n".as_bytes(), b"\0", b"\xff\x01", &[0xfe; 1000]];
        let entry = |(number, bytes): (u64, &[u8])| Entry {
            key: bytes.to_vec().into(),
            value: bytes.repeat(2).into(),
            version: Lsn(number + 1),
            expiry_us: number % 2 * 99,
            metadata: Default::default(),
        };
        let all: Vec<_> = (0..).zip(samples).map(entry).collect();
        for (count, keys_only) in [(0, false), (1, false), (all.len(), false), (all.len(), true)] {
            let expected = all[..count].iter().map(|entry| {
                let mut fields = Map::from_iter([field("key", &entry.key), ("version".into(), entry.version.0.into())]);
                fields.extend((!keys_only).then(|| field("value", &entry.value)));
                fields.extend((entry.expiry_us != 0).then(|| ("expiry_us".into(), entry.expiry_us.into())));
                fields
            });
            let expected = json!({ "entries": Vec::from_iter(expected), "lsn": 9 });
            let written = line_with_entries(&all[..count], keys_only, &json!({ "lsn": 9 }));
            assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), expected);
        }
    }
}
