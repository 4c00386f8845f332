//! Adds stamps and markers to the writes of a cluster that has or had a link.
//!
//! This happens with the lock that orders all writes, so stamps grow with the log. A plain put or delete reads nothing. A
//! cluster that never had a link writes its batches as they are.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace, Op};
use mainstay_engine::store::{Newest, Store};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Error, Lsn, Position, Result};
use mainstay_proto::v1::LinkState;

use super::item::{self, Item, Items, LEASED_FIELD, put_marker, stamp_field, stamp_of};
use super::merge::{Origin, Part, Stamp};
use super::stored::{self, STATE};
use crate::service::expiry::{INDEX_PREFIX, put_value};
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, Class, Code, Failure, Service, Write};

/// Maximum number of keys that the range deletes of one write remove. Each needs a marker, and other writes wait meanwhile.
const RANGE_KEYS_MAX: usize = 10_000;

/// What a cluster needs to make stamps.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) struct Clock {
    origin: Origin,
    ahead: u64,
    old_origin: Origin,
}

/// What happens to the writes of clients.
#[derive(Clone, Copy, Debug)]
enum Mode {
    Unchanged,
    Stamped(Clock),
    Joining,
    Restored,
}

/// The [`Mode`] of the newest state, so that writes need not read it.
#[derive(Debug, Default)]
pub(super) struct CachedMode(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    mode: Option<(Epoch, Mode)>,
    /// The last record that changes the mode. A transaction that runs without the lock may have read an older state.
    valid_from: Lsn,
}

impl Clock {
    const fn stamp(self, now: CommitTs) -> Stamp {
        Stamp(now.0.saturating_add(self.ahead), self.origin)
    }
}

impl CachedMode {
    fn cached(&self) -> MutexGuard<'_, Cached> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, epoch: Epoch) -> Option<Mode> {
        self.cached().mode.filter(|(of, _)| *of == epoch).map(|(_, mode)| mode)
    }

    /// Every transaction that changes the origin, `ahead` or `joining` must call this.
    pub(super) fn forget(&self, newest: &Newest) {
        let mut cached = self.cached();
        *cached = Cached { mode: None, valid_from: cached.valid_from.max(newest.view().lsn().next()) };
    }

    fn read(&self, store: &Store, epoch: Epoch, newest: &Newest) -> Result<Mode> {
        if let Some(mode) = self.get(epoch) {
            return Ok(mode);
        }
        let mode = match stored::get::<LinkState>(newest.view(), &STATE)? {
            None => Mode::Unchanged,
            Some(state) if stored::is_restored(&state, store.identity()) => Mode::Restored,
            Some(state) if state.joining => Mode::Joining,
            Some(s) => Mode::Stamped(Clock { origin: s.origin, ahead: s.ahead_us, old_origin: s.old_origin }),
        };
        let mut cached = self.cached();
        if newest.view().lsn() >= cached.valid_from {
            cached.mode = Some((epoch, mode));
        }
        Ok(mode)
    }
}

/// The failure of a call to a cluster that does not have the data of its group yet.
pub(super) fn still_joining() -> Failure {
    let text = "the cluster is joining a linked cluster, and does not have all data yet; try again later";
    Failure::new(Code::NotReady, Class::NotExecuted, text)
}

/// The failure of a call to a restored cluster that has not drawn its new origin yet.
pub(super) fn just_restored() -> Failure {
    let text = "the cluster was restored, and is preparing its links; try again shortly";
    Failure::new(Code::NotReady, Class::NotExecuted, text)
}

impl Service {
    /// Appends a write that has no conditions, without reading anything. Returns `None` if it must be a transaction.
    pub(in crate::service) fn append_blind(
        &self,
        store: &Store,
        epoch: Epoch,
        write: &Write,
    ) -> Result<Option<Position>> {
        store.append_at_time(write.id, epoch, |now| match self.links.mode.get(epoch) {
            Some(Mode::Unchanged) => Ok(Some(Cow::Borrowed(&write.batch))),
            Some(Mode::Stamped(clock)) => Ok(stamped(&write.batch, clock.stamp(now), None)?.map(Cow::Owned)),
            _ => Ok(None),
        })
    }

    /// Returns the clock for the stamps of a transaction, if its writes get some.
    pub(in crate::service) fn link_clock(&self, store: &Store, epoch: Epoch, newest: &Newest) -> Result<Option<Clock>> {
        Ok(match self.links.mode.read(store, epoch, newest)? {
            Mode::Stamped(clock) => Some(clock),
            _ => None,
        })
    }

    /// Adds stamps and markers to the batch of a transaction, if the cluster needs them.
    pub(in crate::service) fn stamp(
        &self,
        store: &Store,
        epoch: Epoch,
        newest: &Newest,
        batch: Batch,
    ) -> std::result::Result<Batch, Abort> {
        match self.links.mode.read(store, epoch, newest)? {
            Mode::Unchanged => Ok(batch),
            _ if !batch.iter().any(|op| keyspace(&op) == Keyspace::USER) => Ok(batch),
            Mode::Joining => Err(Abort::Refused(still_joining())),
            Mode::Restored => Err(Abort::Refused(just_restored())),
            Mode::Stamped(clock) => stamped(&batch, clock.stamp(newest.time()), Some(newest.view()))?.ok_or_else(|| {
                let text = format!(
                    "in a linked cluster, one write can delete at most {RANGE_KEYS_MAX} keys by range or prefix; delete \
                     smaller ranges"
                );
                Abort::Refused(Failure::new(Code::Limit, Class::NeverRetry, text))
            }),
        }
    }
}

const fn keyspace(op: &Op<'_>) -> Keyspace {
    let (Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. }) = op;
    *keyspace
}

/// Returns a batch with stamps and markers, or `None` if it deletes ranges and there is no view, or they have too many keys.
fn stamped(batch: &Batch, stamp: Stamp, view: Option<&View>) -> Result<Option<Batch>> {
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
                if keyspace == Keyspace::USER {
                    put_marker(&mut stamped, key, stamp)?;
                }
            }
            Op::DeleteRange { keyspace, start, end } => {
                stamped.delete_range_in(keyspace, start, end)?;
                if keyspace != Keyspace::USER {
                    continue;
                }
                let Some(view) = view else { return Ok(None) };
                let stored = view.with_expired().scan(keyspace, start, end, false).map(|entry| entry.map(|e| e.key));
                let just_put =
                    put.range(start..).take_while(|key| end.is_empty() || **key < end).map(|k| Ok(k.to_vec()));
                for key in stored.chain(just_put) {
                    in_ranges += 1;
                    if in_ranges > RANGE_KEYS_MAX {
                        return Ok(None);
                    }
                    put_marker(&mut stamped, &key?, stamp)?;
                }
            }
        }
    }
    Ok(Some(stamped))
}

/// Returns the keys that a batch gives to leases.
fn leased_keys(batch: &Batch) -> Result<BTreeSet<Vec<u8>>> {
    let mut keys = BTreeSet::new();
    for op in batch.iter() {
        if let Op::Put { keyspace: Keyspace::SYSTEM, key, envelope } = op
            && key.first() == Some(&(SystemKey::LeaseKey as u8))
        {
            let start = key.get(INDEX_PREFIX..).unwrap_or_default();
            keys.insert([start, Value::decode(envelope)?.data].concat());
        }
    }
    Ok(keys)
}

/// Adds an increment to this cluster's part of a number. The caller has checked that the key has a number or no value. Returns
/// false if the caller must write the new number as a put, so that the last writer wins.
pub(in crate::service) fn add_part(
    clock: Clock,
    newest: &Newest,
    key: &[u8],
    by: i64,
    batch: &mut Batch,
) -> Result<bool> {
    let items = Items::without_old_leases(clock.old_origin);
    let here = match batch.iter().filter_map(|op| op.change_of(Keyspace::USER, key)).last() {
        None => items.get(&newest.view().with_expired(), key)?,
        Some(Some(envelope)) if stamp_of(Value::decode(envelope)?.metadata).is_some() => {
            Some(items.value(key, Lsn::ZERO, &Bytes::copy_from_slice(envelope))?)
        }
        // A put or delete of the same write has the same time, and a part must begin later.
        Some(_) => return Ok(false),
    };
    let mut item = match here {
        Some(here) if here.is_leased || here.etcd.is_some_and(|field| field.lease != 0) => return Ok(false),
        Some(here) => here.item,
        None => Item::default(),
    };
    match item.expiry.take() {
        // Parts would outlive the number.
        Some(expiry) if expiry > newest.time().0 => return Ok(false),
        Some(_) => item.value = None,
        None => {}
    }
    let Stamp(time, origin) = clock.stamp(newest.time());
    let part = item.parts.entry(origin).or_insert(Part { sum: 0, first: time, last: time });
    let Some(sum) = part.sum.checked_add(by) else { return Ok(false) };
    (part.sum, part.last) = (sum, time);
    item::encode(&item, |value| put_value(batch, key, &value)).map_err(Error::from)?;
    Ok(true)
}

/// Leaves a marker for an expired value with this metadata, if it has a stamp. Older writes may still be on their way.
pub(in crate::service) fn mark_expired(batch: &mut Batch, key: &[u8], metadata: &[u8]) -> Result<()> {
    stamp_of(metadata).map_or(Ok(()), |stamp| put_marker(batch, key, stamp))
}
