//! Checks the fields of a record, and converts them to an operation.

use std::borrow::Cow;
use std::sync::Once;
use std::time::Duration;

use mainstay_client::{Metadata, Write};
use mainstay_status::format::text::unbase64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::lost::LostWrite;
use crate::connect::{check_key, check_value};
use crate::output;

/// The fields that both JSON Lines and CSV have.
pub(super) const FIELDS: [&str; 7] = ["key", "key_base64", "value", "value_base64", "ttl_ms", "expiry_us", "delete"];
/// A lower expiry is before 1974, but would be plausible in seconds or milliseconds.
const PLAUSIBLE_EXPIRY_US: u64 = 100_000_000_000_000;

/// Returns the field that an unknown name may be meant for.
pub(super) fn resembled(name: &str) -> Option<&'static str> {
    let name = name.trim().to_lowercase();
    let starts = [("ttl", "ttl_ms"), ("expir", "expiry_us"), ("delete", "delete")];
    let by_start = starts.into_iter().find(|(start, _)| name.starts_with(start)).map(|(_, field)| field);
    by_start
        .or_else(|| FIELDS.into_iter().find(|field| field.len() > 5 && strsim::damerau_levenshtein(field, &name) <= 1))
}

/// Returns advice on the units of an expiry field, or "" for other fields. A name such as `expires` fits both.
pub(super) fn unit_of(field: &str) -> &'static str {
    match field {
        "ttl_ms" | "expiry_us" => {
            "; convert the numbers, too: \"ttl_ms\" is the time left in milliseconds, so multiply seconds by 1,000, and \
             \"expiry_us\" is a Unix time in microseconds, so multiply seconds by 1,000,000"
        }
        _ => "",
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
    /// Deletes all keys up to but not including this one. If it is empty, deletes to the end of the keyspace.
    DeleteRange(Vec<u8>),
}

impl Operation {
    pub(super) fn bytes(&self) -> u64 {
        let more = match &self.kind {
            OperationKind::Put { value, metadata, .. } => value.len() + metadata.fields.len(),
            OperationKind::Delete => 0,
            OperationKind::DeleteRange(end) => end.len(),
        };
        (self.key.len() + more) as u64
    }

    pub(super) fn add_to(self, write: Write) -> Write {
        match self.kind {
            OperationKind::Put { value, ttl, metadata } => write.rewrite(self.key, value, ttl, &metadata),
            OperationKind::Delete => write.delete(self.key),
            OperationKind::DeleteRange(end) => write.delete_range(self.key, end),
        }
    }

    /// Whether this operation leaves nothing of an earlier one.
    pub(super) fn replaces(&self, earlier: &Self) -> bool {
        match &self.kind {
            _ if earlier.is_range() => false,
            OperationKind::DeleteRange(end) => self.key <= earlier.key && (end.is_empty() || earlier.key < *end),
            _ => self.key == earlier.key,
        }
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

/// Deserializes a whole number. Also accepts `3600000.0`, as spreadsheets and similar programs write it.
fn whole_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let Some(number) = Option::<serde_json::Number>::deserialize(deserializer)? else { return Ok(None) };
    let whole = number.as_u64().or_else(|| number.to_string().strip_suffix(".0")?.parse().ok());
    whole.map(Some).ok_or_else(|| D::Error::custom(format!("{number} is not a whole number of at least 0")))
}

/// What a line asks for.
pub(super) struct ParsedLine {
    /// `None` if the record has expired.
    pub(super) operation: Option<Operation>,
    /// The lost write that the line is a part of.
    pub(super) lost: Option<Box<LostWrite>>,
}

/// Checks the fields of a record.
pub(super) fn check(mut record: Record<'_>, now_us: u64) -> Result<ParsedLine, String> {
    let lost = record.lost.take();
    let operation = operation(record, now_us)?;
    let is_open =
        |op: &Operation| matches!(&op.kind, OperationKind::DeleteRange(end) if op.key.is_empty() || end.is_empty());
    // A script with unset variables writes such a line. The conditions of a lost write protect the newer keys.
    if lost.is_none() && operation.as_ref().is_some_and(is_open) {
        return Err("\"key\" or \"end\" is empty; to delete up to an end of the keyspace, use `mainstay delete --range START END --all`".to_owned());
    }
    Ok(ParsedLine { operation, lost })
}

/// Returns the operation of a record, or `None` if the record has expired.
fn operation(parsed: Record<'_>, now_us: u64) -> Result<Option<Operation>, String> {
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
            return Ok(Some(Operation { key, kind: OperationKind::Delete }));
        }
        let end = bytes("end", parsed.end, parsed.end_base64)?;
        if !end.is_empty() && end <= key {
            return Err("\"end\" must be after \"key\"".to_owned());
        }
        return Ok(Some(Operation { key, kind: OperationKind::DeleteRange(end) }));
    }
    if has_end {
        return Err("\"end\" needs \"delete\":true".to_owned());
    }
    let value = bytes("value", parsed.value, parsed.value_base64)?;
    check_key(&key)?;
    check_value(&value)?;
    let ttl_ms = match (parsed.ttl_ms, parsed.expiry_us) {
        (Some(_), Some(_)) => return Err("give only one of \"ttl_ms\" and \"expiry_us\"".to_owned()),
        (Some(0), None) => return Err("\"ttl_ms\" must be greater than 0".to_owned()),
        (None, None | Some(0)) => None,
        (Some(ms), None) => Some(ms),
        (None, Some(at)) if at <= now_us => {
            warn_of_unit(at);
            return Ok(None);
        }
        (None, Some(at)) => Some((at - now_us).div_ceil(1000)),
    };
    let lease = parsed.lease.map_or(Ok(0), |id| id.parse()).map_err(|_| "\"lease\" is not a decimal number")?;
    if lease != 0 && ttl_ms.is_some() {
        return Err("a record cannot have both a lease and an expiry".to_owned());
    }
    let fields = bytes("metadata", None, Some(parsed.metadata_base64.unwrap_or_default()))?;
    let ttl = ttl_ms.map(Duration::from_millis);
    Ok(Some(Operation { key, kind: OperationKind::Put { value, ttl, metadata: Metadata { lease, fields } } }))
}

fn warn_of_unit(expiry_us: u64) {
    static WARNED: Once = Once::new();
    if expiry_us < PLAUSIBLE_EXPIRY_US {
        let advice = "it is a Unix time in microseconds, so multiply seconds by 1,000,000, and milliseconds by 1,000";
        WARNED.call_once(|| {
            output::eprint(format!(
                "warning: \"expiry_us\" {expiry_us} is before 1974, and such records are left out; {advice}"
            ))
        });
    }
}

fn bytes(name: &str, text: Option<Cow<'_, str>>, base64: Option<Cow<'_, str>>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_owned().into_bytes()),
        (None, Some(b)) => unbase64(&b).ok_or_else(|| format!("\"{name}_base64\" is not base64")),
        (None, None) => Err(format!("missing \"{name}\"")),
        (Some(_), Some(_)) => Err(format!("give only one of \"{name}\" and \"{name}_base64\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::json::parse;
    use super::*;

    #[test]
    fn expiry_becomes_a_ttl() {
        let line = |rest: &str| format!("{{\"key\":\"a\",\"value\":\"1\",{rest}}}");
        let ttl_of = |o: Operation| match o.kind {
            OperationKind::Put { ttl, .. } => ttl.map(|t| t.as_millis()),
            other => panic!("{other:?}"),
        };
        let ttl = |rest: &str| parse(&line(rest), 1_000_000).map(|line| line.operation.map(ttl_of));
        assert_eq!(ttl("\"ttl_ms\":5"), Ok(Some(Some(5))));
        assert_eq!(ttl("\"ttl_ms\":3600000.0"), Ok(Some(Some(3_600_000))));
        assert!(ttl("\"ttl_ms\":1.5").is_err());
        assert_eq!(ttl("\"expiry_us\":1005000"), Ok(Some(Some(5))));
        assert_eq!(ttl("\"expiry_us\":999"), Ok(None));
        assert_eq!(ttl("\"expiry_us\":0"), Ok(Some(None)));
        assert!(ttl("\"expiry_us\":1,\"ttl_ms\":1").is_err());
    }
}
