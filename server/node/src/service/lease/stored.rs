//! Leases in the system keyspace, and the index of their keys.
//!
//! One record ends a lease and deletes its keys. If they are too many, that record leaves a note, and any primary can
//! continue from there. No write can use the lease or its ID meanwhile.

use std::num::NonZeroU64;
use std::time::Duration;

use foldhash::{HashMap, HashMapExt};
use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace, LimitError, Op};
use mainstay_engine::codec::Cursor;
use mainstay_engine::expiry::{add_index_entry, index_key, indexed_key};
use mainstay_engine::limits::KEY_BYTES_MAX;
use mainstay_engine::tree::{Entry, View};
use mainstay_engine::value::Value;
use mainstay_engine::{Error, KeyRange, Lsn};

use super::LeaseOwner;
use crate::service::metadata::EtcdMetadata;
use crate::service::system_keys::SystemKey;
use crate::service::{Precondition, Write};

/// First byte of the key of a lease. Its value is the time to live in milliseconds, and its metadata the owner, if it has one.
const LIVE: u8 = SystemKey::Lease as u8;
/// First byte of the note of a lease that has ended. Its value is the index key at which the deletion continues.
const ENDED: u8 = SystemKey::EndedLease as u8;
/// First byte of the index of the keys of a lease.
const KEYS: u8 = SystemKey::LeaseKey as u8;

/// Maximum number of keys that one record deletes, and its size in bytes. Other writes wait while the keys are read.
const RECORD_KEYS: usize = 10_000;
const RECORD_BYTES: usize = 4 << 20;

fn lease_key(kind: u8, id: u64) -> Vec<u8> {
    index_key(kind, id, b"")
}

/// A lease that has not ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) ttl: Duration,
    pub(super) owner: LeaseOwner,
}

/// A lease that has not ended, as the store has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveLease {
    /// LSN of the record that granted the lease.
    pub(super) granted: Lsn,
    pub(super) grant: Grant,
}

/// The entry of a lease, or the note that it has ended with keys left.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseEntry {
    pub(super) id: u64,
    pub(super) lsn: Lsn,
    /// `None` if the lease has ended.
    pub(super) grant: Option<Grant>,
}

/// An entry in the index of the keys of leases.
#[derive(Debug)]
pub(in crate::service) struct Attachment {
    lease: u64,
    pub(in crate::service) key: Vec<u8>,
}

fn decode(envelope: &[u8]) -> Result<Grant, Error> {
    let value = Value::decode(envelope)?;
    let mut data = Cursor::new(value.data);
    let ttl = Duration::from_millis(data.u64()?);
    data.finish()?;
    Ok(Grant { ttl, owner: value.metadata.first_chunk().and_then(|bytes| NonZeroU64::new(u64::from_le_bytes(*bytes))) })
}

/// Whether a transaction can give keys to this lease.
///
/// # Errors
/// Reading failed.
pub fn exists(view: &View, id: u64) -> Result<bool, Error> {
    Ok(view.get_with(Keyspace::SYSTEM, &lease_key(LIVE, id), |_, _| ())?.is_some())
}

pub(super) fn find(view: &View, id: u64) -> Result<Option<LiveLease>, Error> {
    let read = |granted, envelope: &[u8]| decode(envelope).map(|grant| LiveLease { granted, grant });
    view.get_with(Keyspace::SYSTEM, &lease_key(LIVE, id), read)?.transpose()
}

/// Iterates over all leases, also those whose keys are still being deleted.
pub(super) fn all(view: &View) -> impl Iterator<Item = Result<LeaseEntry, Error>> {
    view.scan(Keyspace::SYSTEM, KeyRange::between(&[LIVE], &[ENDED + 1]), false).map(|entry| {
        let entry = entry?;
        let mut key = Cursor::new(&entry.key);
        let grant = (key.u8()? == LIVE).then(|| decode(&entry.envelope)).transpose()?;
        Ok(LeaseEntry { id: u64::from_be_bytes(key.array()?), lsn: entry.lsn, grant })
    })
}

/// Adds a new lease. Returns false if the ID is in use.
pub(super) fn grant(view: &View, batch: &mut Batch, id: u64, Grant { ttl, owner }: Grant) -> Result<bool, Error> {
    if exists(view, id)? || view.get(Keyspace::SYSTEM, &lease_key(ENDED, id))?.is_some() {
        return Ok(false);
    }
    let millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).to_le_bytes();
    let owner = owner.map(|owner| owner.get().to_le_bytes());
    let value = Value { metadata: owner.as_ref().map_or(&[], |bytes| bytes), ..Value::plain(&millis) };
    batch.put_with(Keyspace::SYSTEM, &lease_key(LIVE, id), &value)?;
    Ok(true)
}

/// Adds a native put of a key that is deleted when the lease ends.
pub(in crate::service) fn put(write: &mut Write, key: &[u8], value: &[u8], id: u64) -> Result<(), LimitError> {
    write.forbid_early_ack();
    let mut metadata = Vec::new();
    EtcdMetadata::next(None, id).write(&mut metadata);
    write.batch.put_with(Keyspace::USER, key, &Value { metadata: &metadata, ..Value::plain(value) })?;
    attach(&mut write.batch, key, id)?;
    let condition = Condition { keyspace: Keyspace::SYSTEM, key: lease_key(LIVE, id), expect: Expect::Exists };
    let condition = Precondition::Key(condition);
    if write.conditions.last() != Some(&condition) {
        write.conditions.push(condition);
    }
    Ok(())
}

/// Gives a key that this batch puts to a lease, unless `id` is 0. The value must name that lease.
pub(in crate::service) fn attach(batch: &mut Batch, key: &[u8], id: u64) -> Result<(), LimitError> {
    if id == 0 { Ok(()) } else { add_index_entry(batch, KEYS, id, key) }
}

/// Returns the lease and the key that an operation adds to the index.
pub(in crate::service) fn attachment(op: &Op<'_>) -> Result<Option<Attachment>, Error> {
    let Op::Put { keyspace: Keyspace::SYSTEM, key: [KEYS, entry @ ..], envelope } = op else { return Ok(None) };
    let Some((id, start)) = entry.split_first_chunk() else { return Ok(None) };
    Ok(Some(Attachment { lease: u64::from_be_bytes(*id), key: [start, Value::decode(envelope)?.data].concat() }))
}

/// Returns the lease that a value names, or 0.
fn named_lease(envelope: &[u8]) -> Result<u64, Error> {
    Ok(EtcdMetadata::read(Value::decode(envelope)?.metadata, Lsn::ZERO)?.lease)
}

/// Leaves each key of a batch with only the lease of its last put. The operations of a batch share their LSN, so the entry of an
/// earlier put would look current.
pub(in crate::service) fn drop_replaced_entries(batch: &mut Batch) -> Result<(), Error> {
    let is_entry = |op: &Op<'_>| matches!(op, Op::Put { keyspace: Keyspace::SYSTEM, key: [KEYS, ..], .. });
    if !batch.iter().any(|op| is_entry(&op)) {
        return Ok(());
    }
    let mut last_leases = HashMap::new();
    let mut has_repeated_key = false;
    for op in batch.iter() {
        if let Op::Put { keyspace: Keyspace::USER, key, envelope } = op {
            has_repeated_key |= last_leases.insert(key, named_lease(envelope)?).is_some();
        }
    }
    if has_repeated_key {
        let is_current = |entry: Attachment| last_leases.get(&entry.key[..]) == Some(&entry.lease);
        *batch = batch.filtered(|op| Ok(attachment(op)?.is_none_or(is_current)))?;
    }
    Ok(())
}

/// Removes a key that this batch changes from the index of a lease, unless `id` is 0. The entry would have no effect, but it
/// would stay until the next sweep.
///
/// # Errors
/// The batch is full.
pub fn detach(batch: &mut Batch, key: &[u8], id: u64) -> Result<(), LimitError> {
    if id != 0 {
        let entry = index_key(KEYS, id, key);
        // The entry of a longer key has only its start, and may belong to another key.
        if entry.len() < KEY_BYTES_MAX {
            batch.delete_in(Keyspace::SYSTEM, &entry)?;
        }
    }
    Ok(())
}

/// Returns the key of an entry in the index of the lease `id`, unless a later operation has changed the key.
///
/// The LSN decides, because the values of release 0.2.0 name no lease. But releases up to 0.8.0 kept the entries of all puts of a batch.
fn attached_key(view: &View, id: u64, entry: &Entry) -> Result<Option<Vec<u8>>, Error> {
    let key = indexed_key(entry)?;
    let has_lease =
        |lsn, envelope: &[u8]| Ok::<_, Error>(lsn == entry.lsn && [0, id].contains(&named_lease(envelope)?));
    let is_attached = view.get_with(Keyspace::USER, &key, has_lease)?.transpose()?;
    Ok((is_attached == Some(true)).then_some(key))
}

/// Iterates over the keys of a lease.
pub(super) fn keys(view: &View, id: u64) -> impl Iterator<Item = Result<Vec<u8>, Error>> {
    let entries = view.scan_prefix(Keyspace::SYSTEM, &lease_key(KEYS, id), false);
    entries.filter_map(move |entry| entry.and_then(|entry| attached_key(view, id, &entry)).transpose())
}

/// Returns the keys that the next record of [`end`] has to read. It reads only the index.
pub(super) fn next_keys_to_end(view: &View, id: u64) -> Result<Vec<Vec<u8>>, Error> {
    let mut entries = KeyRange::prefix(&lease_key(KEYS, id));
    if let Some(next) = continuation(view, id)? {
        entries.start = next;
    }
    let mut keys = Vec::new();
    let mut bytes = 0;
    for entry in view.scan(Keyspace::SYSTEM, entries.borrowed(), false).take(RECORD_KEYS) {
        let key = indexed_key(&entry?)?;
        bytes += key.len();
        keys.push(key);
        if bytes >= RECORD_BYTES {
            break;
        }
    }
    Ok(keys)
}

/// Returns the index key at which the deletion continues, if a lease has ended with keys left.
fn continuation(view: &View, id: u64) -> Result<Option<Vec<u8>>, Error> {
    let Some(note) = view.get(Keyspace::SYSTEM, &lease_key(ENDED, id))? else { return Ok(None) };
    Ok(Some(lease_key(KEYS, id).max(Value::decode(&note.envelope)?.data.to_vec())))
}

/// Ends a lease unless it was granted after `up_to`, or continues to delete its keys. Returns whether nothing is left to do.
pub(super) fn end(view: &View, batch: &mut Batch, id: u64, up_to: Lsn) -> Result<bool, Error> {
    let mut entries = KeyRange::prefix(&lease_key(KEYS, id));
    let note = lease_key(ENDED, id);
    if find(view, id)?.is_some_and(|lease| lease.granted <= up_to) {
        batch.delete_in(Keyspace::SYSTEM, &lease_key(LIVE, id))?;
    } else if let Some(next) = continuation(view, id)? {
        entries.start = next;
        batch.delete_in(Keyspace::SYSTEM, &note)?;
    } else {
        return Ok(true);
    }
    for (count, entry) in view.scan(Keyspace::SYSTEM, entries.borrowed(), false).enumerate() {
        let entry = entry?;
        if count >= RECORD_KEYS || batch.encoded_len() >= RECORD_BYTES {
            batch.put_with(Keyspace::SYSTEM, &note, &Value::plain(&entry.key))?;
            return Ok(false);
        }
        batch.delete_in(Keyspace::SYSTEM, &entry.key)?;
        if let Some(key) = attached_key(view, id, &entry)? {
            batch.delete(&key)?;
        }
    }
    Ok(true)
}
