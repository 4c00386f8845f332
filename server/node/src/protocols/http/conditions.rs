//! The conditions of a batch in JSON. A read with `transaction=true` returns them, and the batch that commits sends them back.

use mainstay_engine::batch::{Condition, Expect, Keyspace};
use mainstay_engine::{KeyBound, KeyRange, Lsn};
use serde::de::{Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::json::{bytes, field};
use super::kv::parse_tag;
use crate::service::{Precondition, ScannedRange};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a condition")]
pub(super) struct JsonCondition {
    key: Option<String>,
    key_base64: Option<String>,
    exists: Option<bool>,
    version: Option<Version>,
    value: Option<String>,
    value_base64: Option<String>,
    range: Option<JsonRange>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a range")]
struct JsonRange {
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    lsn: u64,
    keys: u64,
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

pub(super) fn parse(json: JsonCondition) -> Result<Precondition, String> {
    let key = bytes("key", json.key, json.key_base64)?;
    let version = json.version.map(|version| version.0);
    let value = bytes("value", json.value, json.value_base64)?;
    let expect = match (json.exists, version, value, json.range) {
        (Some(true), None, None, None) => Expect::Exists,
        (Some(false), None, None, None) | (None, Some(0), None, None) => Expect::Absent,
        (None, Some(version), None, None) => Expect::Version(Lsn(version)),
        (None, None, Some(value), None) => Expect::Value(value),
        (None, None, None, Some(_)) if key.is_some() => return Err("a condition for a range takes no key".into()),
        (None, None, None, Some(range)) => return parse_range(range).map(Precondition::Range),
        _ => return Err("a condition takes exactly one of exists, version, value and range".into()),
    };
    let key = key.ok_or("the key is missing")?;
    Ok(Precondition::Key(Condition { keyspace: Keyspace::USER, key, expect }))
}

fn parse_range(json: JsonRange) -> Result<ScannedRange, String> {
    let start = bytes("start", json.start, json.start_base64)?.unwrap_or_default();
    let end = bytes("end", json.end, json.end_base64)?.unwrap_or_default();
    let range = KeyRange::decode(start, end);
    // Such a range has no keys, so its condition would always hold.
    if range.end.borrowed() < KeyBound::Key(&range.start[..]) {
        return Err("the range ends before its start".into());
    }
    Ok(ScannedRange { range, lsn: Lsn(json.lsn), keys: json.keys })
}

/// Returns the condition that a key still has this version. That of a missing key is 0.
pub(super) fn of_key(key: &[u8], version: Lsn) -> Value {
    Map::from_iter([field("key", key), ("version".to_owned(), version.0.into())]).into()
}

/// Returns the condition that a range is unchanged.
pub(super) fn of_range(scanned: &ScannedRange) -> Value {
    let mut fields = Map::from_iter([field("start", &scanned.range.start), field("end", scanned.range.end.encoded())]);
    fields.insert("lsn".to_owned(), scanned.lsn.0.into());
    fields.insert("keys".to_owned(), scanned.keys.into());
    Map::from_iter([("range".to_owned(), fields.into())]).into()
}
