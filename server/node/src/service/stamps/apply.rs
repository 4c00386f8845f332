//! Adds stamps and tombstones to a batch.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace, Op};
use mainstay_engine::expiry::put_value;
use mainstay_engine::store::Newest;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, Lsn, Result};

use super::StampClock;
use super::encoding::{self, Item, ItemReader, LEASED_FIELD, put_tombstone, stamp_field, stamp_of};
use crate::service::lease;

/// Maximum number of keys that the range deletes of one write remove. Each needs a tombstone, and other writes wait meanwhile.
pub(super) const RANGE_KEYS_MAX: usize = 10_000;

/// A cluster without links leaves tombstones for only this many keys of a write. No cluster waits for them, but their removal
/// shows one that is linked again that it has missed deletes.
const UNLINKED_TOMBSTONES: usize = 16;

pub(super) const fn keyspace(op: &Op<'_>) -> Keyspace {
    let (Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. }) = op;
    *keyspace
}

/// Returns a batch with stamps and tombstones, or `None` if it deletes ranges and there is no view, or they have too many keys.
pub(super) fn stamped(batch: &Batch, clock: StampClock, now: CommitTs, view: Option<&View>) -> Result<Option<Batch>> {
    let stamp = clock.stamp(now);
    let mut tombstones_left = if clock.has_links { usize::MAX } else { UNLINKED_TOMBSTONES };
    let field = stamp_field(stamp);
    // A write with a lease checks that the lease exists, so it is a transaction.
    let leased = if view.is_some() { leased_keys(batch)? } else { BTreeSet::new() };
    let mut stamped = Batch::new();
    let mut in_ranges = 0;
    // The keys that a later range of the same batch may delete.
    let has_ranges = view.is_some() && batch.iter().any(|op| matches!(op, Op::DeleteRange { .. }));
    let mut put = BTreeSet::<&[u8]>::new();
    for op in batch.iter() {
        match op {
            Op::Put { keyspace, key, envelope } => {
                let value = Value::decode(envelope)?;
                if has_ranges && keyspace == Keyspace::USER {
                    put.insert(key);
                }
                let is_leased = leased.contains(key);
                // An increment has kept the stamp of its number.
                let metadata = if keyspace != Keyspace::USER || stamp_of(value.metadata).is_some() {
                    Cow::Borrowed(value.metadata)
                } else if value.metadata.is_empty() && !is_leased {
                    Cow::Borrowed(&field[..])
                } else {
                    Cow::Owned([&field[..], if is_leased { &LEASED_FIELD } else { &[] }, value.metadata].concat())
                };
                stamped.put_with(keyspace, key, &Value { metadata: &metadata, ..value })?;
            }
            Op::Delete { keyspace, key } => {
                stamped.delete_in(keyspace, key)?;
                if keyspace == Keyspace::USER && tombstones_left > 0 {
                    tombstones_left -= 1;
                    put_tombstone(&mut stamped, key, stamp)?;
                }
            }
            Op::DeleteRange { keyspace, range } => {
                stamped.delete_range_in(keyspace, range)?;
                if keyspace != Keyspace::USER {
                    continue;
                }
                let Some(view) = view else { return Ok(None) };
                let stored = view.with_expired().scan(keyspace, range, false).map(|entry| entry.map(|e| e.key));
                let just_put = put.range::<[u8], _>(range.bounds()).map(|k| Ok(k.to_vec()));
                for key in stored.chain(just_put).take(tombstones_left) {
                    in_ranges += 1;
                    tombstones_left -= 1;
                    if in_ranges > RANGE_KEYS_MAX {
                        return Ok(None);
                    }
                    put_tombstone(&mut stamped, &key?, stamp)?;
                }
            }
        }
    }
    Ok(Some(stamped))
}

fn leased_keys(batch: &Batch) -> Result<BTreeSet<Vec<u8>>> {
    let mut keys = BTreeSet::new();
    for op in batch.iter() {
        keys.extend(lease::attachment(&op)?.map(|entry| entry.key));
    }
    Ok(keys)
}

/// Adds an increment to this cluster's part of a number. The caller has checked that the key has a number or no value. Returns
/// false if the caller must write the new number as a put, so that the last writer wins.
pub(in crate::service) fn add_part(
    clock: StampClock,
    newest: &Newest,
    key: &[u8],
    by: i64,
    batch: &mut Batch,
) -> Result<bool> {
    let items = ItemReader::without_old_leases(clock.old_origin);
    let local = match batch.iter().filter_map(|op| op.change_of(Keyspace::USER, key)).last() {
        None => items.get(&newest.view().with_expired(), key)?,
        Some(Some(envelope)) if stamp_of(Value::decode(envelope)?.metadata).is_some() => {
            Some(items.value(key, Lsn::ZERO, &Bytes::copy_from_slice(envelope))?)
        }
        // A put or delete of the same write has the same time, and a part must begin later.
        Some(_) => return Ok(false),
    };
    let item = match local {
        Some(local) if local.is_leased || local.etcd.is_some_and(|field| field.lease != 0) => return Ok(false),
        Some(local) => local.item,
        None => Item::default(),
    };
    let Some(item) = item.incremented(newest.time().0, clock.stamp(newest.time()), by) else { return Ok(false) };
    encoding::encode(&item, |value| put_value(batch, key, &value)).map_err(Error::from)?;
    Ok(true)
}

/// Leaves a tombstone for an expired value with this metadata, if it has a stamp. Older writes may still be on their way.
pub(in crate::service) fn mark_expired(batch: &mut Batch, key: &[u8], metadata: &[u8]) -> Result<()> {
    stamp_of(metadata).map_or(Ok(()), |stamp| put_tombstone(batch, key, stamp))
}
