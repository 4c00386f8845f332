//! How the state of a key in a linked cluster is stored.
//!
//! A value has its stamp and its parts in its metadata. The tombstone of a delete is in a keyspace of its own. A put does not
//! remove the tombstone, so a tombstone only counts if the key has no value. A value with a lease is not pulled: for other clusters,
//! it is the tombstone of a delete.

use std::collections::{BTreeMap, HashSet};
use std::str;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::codec::{Cursor, put_slice};
use mainstay_engine::expiry::indexed_key;
use mainstay_engine::tree::{Entry, View};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, KeyRange, Lsn, Result};

use super::item::{self, CounterPart, LinkTime, OriginId, Payload, Stamp};
use crate::service::metadata::{EtcdMetadata, Field, PortableMetadata, next_field};
use crate::service::system_keys::SystemKey;

/// The tombstones of deletes, by the user's key.
pub(crate) const TOMBSTONES: Keyspace = Keyspace(2);
/// Values that are sent again without being changed. The record that puts one also deletes it, so they exist only in the log.
pub(crate) const RESENT: Keyspace = Keyspace(3);
/// The time in the stamp of all values from before the first link.
pub(crate) const PRE_LINK_TIME: LinkTime = 1;

/// Tags of the fields in the metadata.
const STAMP: u8 = 1;
const PARTS: u8 = 2;
const LEASED: u8 = 3;
/// The metadata field that marks a value with a lease.
pub(super) const LEASED_FIELD: [u8; 2] = [LEASED, 0];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PutContent {
    pub data: Bytes,
    /// The fields of the metadata that travel with the value.
    pub fields: Bytes,
}

impl Payload for PutContent {
    fn is_number(&self) -> bool {
        number(&self.data).is_some()
    }
}

pub(crate) type Item = item::StampedItem<PutContent>;

/// The state of a key in this cluster, with the facts that other clusters do not get.
#[derive(Clone, Debug)]
pub(crate) struct LocalItem {
    pub item: Item,
    pub lsn: Lsn,
    pub is_leased: bool,
    /// Set if the key has a value, which may have expired.
    pub etcd: Option<EtcdMetadata>,
}

#[derive(Debug, Default)]
pub(crate) struct ItemReader {
    /// The origin of values without a stamp.
    old_origin: OriginId,
    /// The keys whose value has a lease and no stamp. Nothing in such a value says that it has a lease.
    old_leased: HashSet<Vec<u8>>,
}

pub(super) fn stamp_field(stamp: Stamp) -> [u8; 14] {
    let mut field = [STAMP, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    field[2..10].copy_from_slice(&stamp.time.to_le_bytes());
    field[10..].copy_from_slice(&stamp.origin.to_le_bytes());
    field
}

/// Returns the stamp in the metadata of a value or a tombstone. It is always the first field.
pub(super) fn stamp_of(metadata: &[u8]) -> Option<Stamp> {
    let mut c = Cursor::new(metadata.strip_prefix(&[STAMP, 12])?);
    Some(Stamp { time: c.u64().ok()?, origin: c.u32().ok()? })
}

pub(crate) fn put_tombstone(batch: &mut Batch, key: &[u8], stamp: Stamp) -> Result<()> {
    batch.put_with(TOMBSTONES, key, &Value { expiry: None, metadata: &stamp_field(stamp), data: &[] })?;
    Ok(())
}

pub(crate) fn tombstone(envelope: &[u8]) -> Result<Item> {
    Ok(Item { stamp: stamp_of(Value::decode(envelope)?.metadata).unwrap_or_default(), ..Item::default() })
}

pub(crate) fn number(data: &[u8]) -> Option<i64> {
    str::from_utf8(data).ok()?.parse().ok()
}

/// Returns the bytes that a client reads.
pub(crate) fn visible_value(item: &Item) -> Bytes {
    let data = item.value.as_ref().map(|value| value.data.clone()).unwrap_or_default();
    if item.parts.is_empty() {
        return data;
    }
    let added: i128 = item.parts.values().map(|part| i128::from(part.sum)).sum();
    let sum = added + i128::from(number(&data).unwrap_or(0));
    sum.clamp(i64::MIN.into(), i64::MAX.into()).to_string().into()
}

/// Calls `with` with the stored form of an item that is not a tombstone.
pub(crate) fn encode<T>(item: &Item, with: impl FnOnce(Value<'_>) -> T) -> T {
    let mut metadata = stamp_field(item.stamp).to_vec();
    if !item.parts.is_empty() {
        let base = item.value.as_ref().and_then(|value| number(&value.data));
        let mut content = vec![u8::from(base.is_some())];
        content.extend(base.unwrap_or(0).to_le_bytes());
        for (origin, part) in &item.parts {
            content.extend(origin.to_le_bytes());
            content.extend([part.sum.to_le_bytes(), part.first.to_le_bytes(), part.last.to_le_bytes()].as_flattened());
        }
        metadata.push(PARTS);
        put_slice(&mut metadata, &content);
    }
    metadata.extend(item.value.iter().flat_map(|value| &value.fields));
    with(Value { expiry: item.expiry.map(CommitTs), metadata: &metadata, data: &visible_value(item) })
}

/// The content of the field [`PARTS`].
struct StoredParts {
    /// The number that the parts are added to, if a put has set one.
    base: Option<i64>,
    parts: BTreeMap<OriginId, CounterPart>,
}

fn decode_parts(content: &[u8]) -> Result<StoredParts> {
    let mut c = Cursor::new(content);
    let has_base = c.u8()? != 0;
    let base = i64::from_le_bytes(c.array()?);
    let mut parts = BTreeMap::new();
    while !c.is_empty() {
        parts.insert(c.u32()?, CounterPart { sum: i64::from_le_bytes(c.array()?), first: c.u64()?, last: c.u64()? });
    }
    Ok(StoredParts { base: has_base.then_some(base), parts })
}

impl ItemReader {
    /// Creates a reader that treats values from before the first link as having no lease.
    pub(crate) fn without_old_leases(old_origin: OriginId) -> Self {
        Self { old_origin, old_leased: HashSet::new() }
    }

    /// Creates a reader. It stays valid, because no value without a stamp is written after the first link.
    pub(crate) fn new(view: &View, old_origin: OriginId) -> Result<Self> {
        let mut items = Self::without_old_leases(old_origin);
        for entry in view.scan_prefix(Keyspace::SYSTEM, &[SystemKey::LeaseKey as u8], false) {
            let entry = entry?;
            let key = indexed_key(&entry)?;
            let is_old = |lsn, envelope: &[u8]| {
                lsn == entry.lsn && Value::decode(envelope).is_ok_and(|value| stamp_of(value.metadata).is_none())
            };
            if view.get_with(Keyspace::USER, &key, is_old)? == Some(true) {
                items.old_leased.insert(key);
            }
        }
        Ok(items)
    }

    pub(crate) fn value(&self, key: &[u8], lsn: Lsn, envelope: &Bytes) -> Result<LocalItem> {
        let Value { expiry, metadata, data } = Value::decode(envelope)?;
        let stamp = stamp_of(metadata);
        let mut is_leased = stamp.is_none() && self.old_leased.contains(key);
        let content =
            PutContent { data: envelope.slice_ref(data), fields: PortableMetadata::of(metadata)?.fields.into() };
        let stamp = stamp.unwrap_or(Stamp { time: PRE_LINK_TIME, origin: self.old_origin });
        let mut item = Item { stamp, value: Some(content), expiry: expiry.map(|e| e.0), parts: BTreeMap::new() };
        let mut fields = Cursor::new(metadata);
        while let Some(Field { tag, content }) = next_field(&mut fields)? {
            is_leased |= tag == LEASED;
            if tag == PARTS {
                let StoredParts { base, parts } = decode_parts(content)?;
                item.parts = parts;
                item.value = item.value.zip(base).map(|(v, base)| PutContent { data: base.to_string().into(), ..v });
            }
        }
        if is_leased {
            item = Item { stamp, ..Item::default() };
        }
        Ok(LocalItem { item, lsn, is_leased, etcd: Some(EtcdMetadata::read(metadata, lsn)?) })
    }

    /// Reads the item of a key. `view` must show expired values.
    pub(crate) fn get(&self, view: &View, key: &[u8]) -> Result<Option<LocalItem>> {
        if let Some(found) = view.get(Keyspace::USER, key)? {
            return self.value(key, found.lsn, &found.envelope.into()).map(Some);
        }
        view.get_with(TOMBSTONES, key, local_tombstone)?.transpose()
    }

    /// Iterates over the items in a range.
    pub(crate) fn scan(&self, view: &View, range: KeyRange<&[u8]>) -> impl Iterator<Item = Result<(Bytes, LocalItem)>> {
        let mut values = view.with_expired().scan(Keyspace::USER, range, false).peekable();
        let mut tombstones = view.scan(TOMBSTONES, range, false).peekable();
        std::iter::from_fn(move || {
            let is_tombstone = match (values.peek(), tombstones.peek()) {
                (Some(Ok(value)), Some(Ok(tombstone))) => tombstone.key < value.key,
                (None, _) | (_, Some(Err(_))) => true,
                _ => false,
            };
            let next = if is_tombstone { tombstones.next() } else { values.next() }?;
            Some(next.and_then(|Entry { key, lsn, envelope }| {
                if is_tombstone {
                    return Ok((key.into(), local_tombstone(lsn, &envelope)?));
                }
                tombstones.next_if(|tombstone| tombstone.as_ref().is_ok_and(|tombstone| tombstone.key == key));
                self.value(&key, lsn, &envelope.into()).map(|here| (key.into(), here))
            }))
        })
    }
}

fn local_tombstone(lsn: Lsn, envelope: &[u8]) -> Result<LocalItem> {
    Ok(LocalItem { item: tombstone(envelope)?, lsn, is_leased: false, etcd: None })
}
