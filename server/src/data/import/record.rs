//! Checks the fields of a record, and converts them to an operation.

use std::borrow::Cow;
use std::time::Duration;

use mainstay_client::{Metadata, Write};
use mainstay_engine::KeyBound;
use mainstay_status::format::text::unbase64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::lost::LostWrite;
use crate::connect::{check_key, check_value};

/// The fields that both JSON Lines and CSV have.
pub(super) const FIELDS: [&str; 7] = ["key", "key_base64", "value", "value_base64", "ttl_ms", "expiry_us", "delete"];
/// The units of the two fields for an expiry. A name such as `expires` fits both.
pub(super) const EXPIRY_UNITS: &str = "\"ttl_ms\" is the time left in milliseconds, so multiply seconds by 1,000, and \
                                       \"expiry_us\" is a Unix time in microseconds, so multiply seconds by 1,000,000";

/// Returns the field that an unknown name may be meant for.
pub(super) fn resembled(name: &str) -> Option<&'static str> {
    let name = name.trim().to_lowercase();
    let starts = [("ttl", "ttl_ms"), ("expir", "expiry_us"), ("delete", "delete")];
    let by_start = starts.into_iter().find(|(start, _)| name.starts_with(start)).map(|(_, field)| field);
    by_start
        .or_else(|| FIELDS.into_iter().find(|field| field.len() > 5 && strsim::damerau_levenshtein(field, &name) <= 1))
}

/// Returns advice on the units of an expiry field, or "" for other fields.
pub(super) fn unit_of(field: &str) -> String {
    match field {
        "ttl_ms" | "expiry_us" => format!("; convert the numbers, too: {EXPIRY_UNITS}"),
        _ => String::new(),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) key: Vec<u8>,
    pub(super) kind: OperationKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    /// Writes the key.
    Put { value: Vec<u8>, ttl: Option<Duration>, metadata: Metadata },
    /// Deletes the key.
    Delete,
    /// Deletes all keys from the key up to this end.
    DeleteRange(KeyBound),
}

impl Operation {
    pub(super) fn bytes(&self) -> u64 {
        let more = match &self.kind {
            OperationKind::Put { value, metadata, .. } => value.len() + metadata.fields.len(),
            OperationKind::Delete => 0,
            OperationKind::DeleteRange(end) => end.encoded().len(),
        };
        (self.key.len() + more) as u64
    }

    pub(super) fn add_to(self, write: Write) -> Write {
        match self.kind {
            OperationKind::Put { value, ttl, metadata } => write.rewrite(self.key, value, ttl, &metadata),
            OperationKind::Delete => write.delete(self.key),
            OperationKind::DeleteRange(end) => write.delete_range(self.key, end.into_encoded()),
        }
    }

    /// Whether this operation leaves nothing of an earlier one.
    pub(super) fn replaces(&self, earlier: &Self) -> bool {
        match &self.kind {
            _ if earlier.is_range() => false,
            OperationKind::DeleteRange(end) => self.key <= earlier.key && end.is_after(&earlier.key),
            _ => self.key == earlier.key,
        }
    }

    /// Lets the key of a put expire after this many microseconds.
    pub(super) const fn expire_after(&mut self, left_us: u64) {
        if let OperationKind::Put { ttl, .. } = &mut self.kind {
            *ttl = Some(Duration::from_millis(left_us.div_ceil(1000)));
        }
    }

    pub(super) fn ttl_ms(&self) -> Option<u64> {
        let OperationKind::Put { ttl, .. } = &self.kind else { return None };
        ttl.and_then(|ttl| ttl.as_millis().try_into().ok())
    }

    pub(super) const fn is_range(&self) -> bool {
        matches!(self.kind, OperationKind::DeleteRange(_))
    }
}

/// The fields of a JSON object or of a CSV row.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record<'a> {
    #[serde(borrow)]
    pub(super) key: Option<Cow<'a, str>>,
    pub(super) key_base64: Option<Cow<'a, str>>,
    pub(super) value: Option<Cow<'a, str>>,
    pub(super) value_base64: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "whole_number")]
    pub(super) ttl_ms: Option<u64>,
    #[serde(default, deserialize_with = "whole_number")]
    pub(super) expiry_us: Option<u64>,
    lease: Option<Cow<'a, str>>,
    metadata_base64: Option<Cow<'a, str>>,
    #[serde(default)]
    pub(super) delete: bool,
    pub(super) end: Option<Cow<'a, str>>,
    pub(super) end_base64: Option<Cow<'a, str>>,
    lost: Option<Box<LostWrite>>,
}

/// Parses a whole number. Also accepts `3600000.0` and `3.6E+06`, as spreadsheets and similar programs write it.
pub(super) fn parse_whole_number(text: &str) -> Option<u64> {
    /// Above this, a float no longer has every whole number.
    const EXACT_MAX: f64 = (1u64 << 53) as f64;
    let text = text.trim();
    if text.contains(['e', 'E']) {
        let number: f64 = text.parse().ok()?;
        return ((0.0..=EXACT_MAX).contains(&number) && number.fract() == 0.0).then_some(number as u64);
    }
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    whole.parse().ok().filter(|_| fraction.bytes().all(|digit| digit == b'0'))
}

/// Deserializes a whole number, which may be in a string.
fn whole_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let Some(value) = Option::<serde_json::Value>::deserialize(deserializer)? else { return Ok(None) };
    let whole = value.as_u64().or_else(|| parse_whole_number(value.to_string().trim_matches('"')));
    whole.map(Some).ok_or_else(|| D::Error::custom(format!("{value} is not a whole number of at least 0")))
}

/// What a line asks for.
pub(super) struct ParsedLine {
    pub(super) operation: Operation,
    /// When the key expires. The operation does not know that yet, because its time to live depends on the time of the cluster.
    pub(super) expiry_us: Option<u64>,
    /// The lost write that the line is a part of.
    pub(super) lost: Option<Box<LostWrite>>,
}

/// Checks the fields of a record.
pub(super) fn check(mut record: Record<'_>) -> Result<ParsedLine, String> {
    let lost = record.lost.take();
    let expiry_us = record.expiry_us.filter(|us| *us != 0);
    let operation = operation(record)?;
    let is_open = |op: &Operation| matches!(&op.kind, OperationKind::DeleteRange(end) if op.key.is_empty() || *end == KeyBound::End);
    // A script with unset variables writes such a line. The conditions of a lost write protect the newer keys.
    if lost.is_none() && is_open(&operation) {
        return Err("\"key\" or \"end\" is empty; to delete up to an end of the keyspace, use `mainstay delete --range START END --all`".to_owned());
    }
    Ok(ParsedLine { operation, expiry_us, lost })
}

fn operation(parsed: Record<'_>) -> Result<Operation, String> {
    let key = bytes("key", parsed.key, parsed.key_base64)?;
    let has_end = parsed.end.is_some() || parsed.end_base64.is_some();
    if parsed.delete {
        let value = parsed.value.or(parsed.value_base64).or(parsed.lease).or(parsed.metadata_base64);
        let ttl = parsed.ttl_ms.or(parsed.expiry_us);
        if value.is_some() || ttl.is_some() {
            return Err("\"delete\" cannot have a value, a lease or an expiry".to_owned());
        }
        if !has_end {
            check_key(&key)?;
            return Ok(Operation { key, kind: OperationKind::Delete });
        }
        let end = KeyBound::decode(bytes("end", parsed.end, parsed.end_base64)?);
        if !end.is_after(&key) {
            return Err("\"end\" must be after \"key\"".to_owned());
        }
        return Ok(Operation { key, kind: OperationKind::DeleteRange(end) });
    }
    if has_end {
        return Err("\"end\" needs \"delete\":true".to_owned());
    }
    let value = bytes("value", parsed.value, parsed.value_base64)?;
    check_key(&key)?;
    check_value(&value)?;
    let expires = match (parsed.ttl_ms, parsed.expiry_us) {
        (Some(_), Some(_)) => return Err("give only one of \"ttl_ms\" and \"expiry_us\"".to_owned()),
        (Some(0), None) => return Err("\"ttl_ms\" must be greater than 0".to_owned()),
        (None, None | Some(0)) => false,
        _ => true,
    };
    let lease = parsed.lease.map_or(Ok(0), |id| id.parse()).map_err(|_| "\"lease\" is not a decimal number")?;
    if lease != 0 && expires {
        return Err("a record cannot have both a lease and an expiry".to_owned());
    }
    let fields = bytes("metadata", None, Some(parsed.metadata_base64.unwrap_or_default()))?;
    let ttl = parsed.ttl_ms.map(Duration::from_millis);
    Ok(Operation { key, kind: OperationKind::Put { value, ttl, metadata: Metadata { lease, fields } } })
}

fn bytes(name: &str, text: Option<Cow<'_, str>>, base64: Option<Cow<'_, str>>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_owned().into_bytes()),
        (None, Some(b)) => unbase64(&b).ok_or_else(|| format!("\"{name}_base64\" is not base64")),
        (None, None) => Err(format!("missing \"{name}\"")),
        (Some(_), Some(_)) => Err(format!("give only one of \"{name}\" and \"{name}_base64\"")),
    }
}
