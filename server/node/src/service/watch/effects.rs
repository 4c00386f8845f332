//! Turns the operations of a record into their effects on single keys, for protocols that know no range deletes.
//!
//! A record affects each key at most once, and deletes only keys that existed. A value that has expired counts as existing
//! until a record deletes it, because watchers learn of the expiry only from that record.

use std::collections::BTreeMap;
use std::ops::Bound::Unbounded;

use bytes::Bytes;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::{Scan, View};
use mainstay_engine::{Error, KeyBound, KeyRange, Lsn};
use mainstay_replication::driver::Driver;

use super::change::{ChangeOperation, PreviousValue, RecordChange, SharedRead, StoredValue};
use crate::service::{Failure, RoleChecks, Service};

/// The effects that a watch asks for.
#[derive(Clone, Copy, Debug)]
pub struct EffectFilter {
    /// Keys that were set.
    pub puts: bool,
    /// Keys that were deleted.
    pub deletes: bool,
    /// The value before each change.
    pub previous: bool,
}

/// What a record did to one key.
#[derive(Clone, Debug)]
pub struct KeyEffect {
    /// The record's LSN.
    pub lsn: Lsn,
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<StoredValue>,
    /// The value before, if there was one and it is wanted.
    pub previous: Option<PreviousValue>,
}

impl Service {
    /// Returns the effects of a change. The iterator reads deleted keys and previous values as it advances, so it may block.
    /// It fails with `HistoryGone` if they are no longer stored.
    pub fn effects(
        &self,
        mut change: RecordChange,
        filter: EffectFilter,
    ) -> impl Iterator<Item = Result<KeyEffect, Failure>> {
        let operations = last_for_each_key(std::mem::take(&mut change.operations)).into_iter();
        let mut effects = Effects { driver: &self.driver, change, filter, operations, before: None, deleted: None };
        std::iter::from_fn(move || effects.next().transpose())
    }
}

struct Effects<'a> {
    driver: &'a Driver,
    /// The change, without its operations.
    change: RecordChange,
    filter: EffectFilter,
    operations: std::vec::IntoIter<ChangeOperation>,
    /// The data before the record, once it is needed.
    before: Option<View>,
    /// The remaining keys of the current range delete.
    deleted: Option<Box<Scan>>,
}

impl Effects<'_> {
    fn next(&mut self) -> Result<Option<KeyEffect>, Failure> {
        let filter = self.filter;
        let lsn = self.change.lsn;
        let previous = |lsn, envelope: &[u8]| -> Result<_, Error> {
            Ok(if filter.previous {
                Some(PreviousValue { lsn, value: StoredValue::decode(&Bytes::copy_from_slice(envelope))? })
            } else {
                None
            })
        };
        loop {
            if let Some(deleted) = &mut self.deleted
                && let Some(found) = deleted.next_entry().map_err(Failure::of_read)?
            {
                let key = Bytes::copy_from_slice(found.key);
                let previous = previous(found.lsn, found.envelope)?;
                // The caller may wait for its client before it continues.
                deleted.pause();
                return Ok(Some(KeyEffect { lsn, key, value: None, previous }));
            }
            let (key, value) = match self.operations.next() {
                Some(ChangeOperation::Put(key, value)) if filter.puts => (key, Some(value)),
                Some(ChangeOperation::Delete(key)) if filter.deletes => (key, None),
                Some(ChangeOperation::DeleteRange(range)) if filter.deletes => {
                    self.deleted = Some(Box::new(self.before()?.scan(Keyspace::USER, range.borrowed(), false)));
                    continue;
                }
                Some(_) => continue,
                None => return Ok(None),
            };
            if value.is_some() {
                let previous = if filter.previous { self.replaced(&key)? } else { None };
                return Ok(Some(KeyEffect { lsn, key, value, previous }));
            }
            let found = self.before()?.get_with(Keyspace::USER, &key, previous).map_err(Failure::of_read)?;
            if found.is_some() {
                return Ok(Some(KeyEffect { lsn, key, value, previous: found.transpose()?.flatten() }));
            }
        }
    }

    /// Returns the value that a put has replaced. Most records put one key, which all watches then read only once.
    fn replaced(&mut self, key: &Bytes) -> Result<Option<PreviousValue>, Failure> {
        if let Some(shared) = self.change.shared.get().filter(|shared| shared.key == *key) {
            return Ok(shared.previous.clone());
        }
        let found = self.before()?.get(Keyspace::USER, key).map_err(Failure::of_read)?;
        let is_small = found.as_ref().is_none_or(|found| found.envelope.len() <= self.change.bytes);
        let previous = match found {
            Some(found) => {
                Some(PreviousValue { lsn: found.lsn, value: StoredValue::decode(&Bytes::from(found.envelope))? })
            }
            None => None,
        };
        if is_small {
            self.change.shared.get_or_init(|| SharedRead { key: key.clone(), previous: previous.clone() });
        }
        Ok(previous)
    }

    fn before(&mut self) -> Result<&View, Failure> {
        let view = match self.before.take() {
            Some(view) => view,
            None => self.driver.require_store()?.tree().view_with_expired(self.change.lsn.prev())?,
        };
        Ok(self.before.insert(view))
    }
}

/// Removes the operations, and the parts of range deletes, that a later operation overrides.
fn last_for_each_key(operations: Vec<ChangeOperation>) -> Vec<ChangeOperation> {
    if operations.len() < 2 {
        return operations;
    }
    let mut untouched = UntouchedRanges(BTreeMap::from([(Bytes::new(), KeyBound::End)]));
    let mut last = Vec::new();
    for operation in operations.into_iter().rev() {
        match &operation {
            ChangeOperation::Put(key, _) | ChangeOperation::Delete(key) => {
                last.extend(untouched.take_last(&KeyRange::only(key).map(Bytes::from)).map(|_| operation));
            }
            ChangeOperation::DeleteRange(range) => {
                last.extend(std::iter::from_fn(|| untouched.take_last(range)).map(ChangeOperation::DeleteRange));
            }
        }
    }
    last.reverse();
    last
}

/// The starts and ends of the disjoint ranges that no later operation changes.
struct UntouchedRanges(BTreeMap<Bytes, KeyBound<Bytes>>);

impl UntouchedRanges {
    /// Removes and returns the last untouched part of a range.
    fn take_last(&mut self, range: &KeyRange<Bytes>) -> Option<KeyRange<Bytes>> {
        let (start, end) = self.0.range::<[u8], _>((Unbounded, range.end.excluded())).next_back()?;
        let whole = KeyRange { start: start.clone(), end: end.clone() };
        let taken = whole.intersection(range)?;
        self.0.remove(&whole.start);
        if whole.start < taken.start {
            self.0.insert(whole.start, KeyBound::Key(taken.start.clone()));
        }
        if let KeyBound::Key(end) = &taken.end
            && whole.end.is_after(end)
        {
            self.0.insert(end.clone(), whole.end);
        }
        Some(taken)
    }
}
