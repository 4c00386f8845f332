//! Converts between etcd's ranges, keys and revisions and those of the store.

use std::borrow::Cow;

use bytes::Bytes;
use mainstay_engine::codec::Malformed;
use mainstay_engine::value::Value;
use mainstay_engine::{KeyRange, Lsn};
use mainstay_proto::etcd::KeyValue;

use crate::access::KeyScope;
use crate::service::metadata::EtcdMetadata;
use crate::service::traffic::OperationKeys;

/// The keys that the fields `key` and `range_end` of a request select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySpan<'a> {
    /// One key.
    One(&'a [u8]),
    /// The keys of a range that is not empty.
    Between(KeyRange<&'a [u8]>),
    /// No key, because the end is not after the start.
    Nothing,
}

impl<'a> KeySpan<'a> {
    /// Interprets the two fields.
    #[must_use]
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::Between(KeyRange::starting_at(key)),
            end if end > key => Self::Between(KeyRange::between(key, end)),
            _ => Self::Nothing,
        }
    }

    /// Returns the smallest range with all keys of these spans, unless they have at most one key.
    pub(super) fn around(spans: &[Self]) -> Option<KeyRange<Cow<'a, [u8]>>> {
        if spans.iter().all(|span| matches!(span, Self::One(_)) && Some(span) == spans.first()) {
            return None;
        }
        let ranges = spans.iter().filter_map(|span| match *span {
            Self::One(key) => Some(KeyRange::between(Cow::Borrowed(key), Cow::Owned([key, &[0]].concat()))),
            Self::Between(range) => Some(range.map(Cow::Borrowed)),
            Self::Nothing => None,
        });
        ranges.reduce(|a, b| KeyRange { start: a.start.min(b.start), end: a.end.max(b.end) })
    }

    /// Whether the span includes this key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match *self {
            Self::One(one) => key == one,
            Self::Between(range) => range.contains(key),
            Self::Nothing => false,
        }
    }

    /// Returns the keys for the busiest keys and the slow requests.
    pub(super) const fn target(self) -> Option<OperationKeys<'a>> {
        match self {
            Self::One(key) => Some(OperationKeys::Key(key)),
            Self::Between(range) => Some(OperationKeys::Range(range)),
            Self::Nothing => None,
        }
    }

    /// Returns the keys that a caller needs permission for.
    #[must_use]
    pub const fn keys(&self) -> Option<KeyScope<'a>> {
        match *self {
            Self::One(key) => Some(KeyScope::Prefix(key)),
            Self::Between(range) => Some(KeyScope::Range(range)),
            Self::Nothing => None,
        }
    }
}

/// Returns the revision of an LSN.
#[must_use]
pub fn revision(lsn: Lsn) -> i64 {
    i64::try_from(lsn.0).unwrap_or(i64::MAX)
}

/// Converts a value that was written at `lsn`.
///
/// # Errors
/// The envelope or its metadata is malformed.
pub fn key_value(key: &[u8], lsn: Lsn, envelope: &[u8]) -> Result<KeyValue, Malformed> {
    let DecodedValue { numbers, value } = decode(lsn, envelope)?;
    Ok(KeyValue { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), ..numbers })
}

/// A stored value as etcd sees it.
pub(super) struct DecodedValue<'a> {
    /// The revisions, the version and the lease. Its key and its value are empty.
    pub(super) numbers: KeyValue,
    pub(super) value: &'a [u8],
}

/// Decodes a value that was written at `lsn`. Copies nothing.
pub(super) fn decode(lsn: Lsn, envelope: &[u8]) -> Result<DecodedValue<'_>, Malformed> {
    let value = Value::decode(envelope)?;
    let field = EtcdMetadata::read(value.metadata, lsn)?;
    let numbers = KeyValue {
        create_revision: revision(Lsn(field.create_revision)),
        mod_revision: revision(lsn),
        version: field.version.cast_signed(),
        lease: field.lease.cast_signed(),
        ..KeyValue::default()
    };
    Ok(DecodedValue { numbers, value: value.data })
}
