//! What a record changes in the tree.
//!
//! If a record changes a key several times, the last operation counts. A range delete also hides earlier operations of
//! its own record.

use std::collections::BTreeMap;

use crate::EpochStart;
use crate::batch::{Batch, CheckedOps, Op, check, raw_ops};
use crate::codec::Malformed;
use crate::lsn::Lsn;
use crate::record::{Kind, Record, TimelineStart};
use crate::table::{RangeDelete, internal_key, internal_range};
use crate::tree::manifest::TimelineEvent;

use super::arena::OVERHEAD;

/// The verified changes of a record. Puts and deletes are borrowed from the record.
#[derive(Debug)]
pub(crate) struct RecordChanges<'a> {
    pub(super) plan: InsertPlan<'a>,
    /// Maximum memory that puts and deletes need, in bytes.
    pub(super) bytes: usize,
    pub(crate) event: Option<TimelineEvent>,
}

#[derive(Debug)]
pub(super) enum InsertPlan<'a> {
    Nothing,
    /// A batch with a single put or delete.
    One(Op<'a>),
    /// The encoded operations of a batch without range deletes. They are added in order, so a later operation on a key
    /// replaces an earlier one.
    InOrder(&'a [u8]),
    /// A batch with range deletes: the last operation on each key, and the range deletes.
    Settled(BTreeMap<Vec<u8>, Option<&'a [u8]>>, Vec<RangeDelete>),
}

impl<'a> RecordChanges<'a> {
    pub(crate) fn of(record: &Record<'a>) -> Result<Self, Malformed> {
        let h = &record.header;
        let mut out = Self::nothing();
        match h.kind {
            Kind::Batch => {
                let mut ranges = false;
                let mut last = None;
                let CheckedOps { ops, count } = check(record.body, |op| {
                    ranges |= matches!(op, Op::DeleteRange { .. });
                    last = Some(op);
                })?;
                return Ok(Self::of_ops(ops, count, ranges, last, h.lsn));
            }
            Kind::EpochStart => {
                out.event = Some(TimelineEvent::Epoch(EpochStart { epoch: h.epoch, lsn: h.lsn, ts: h.ts }))
            }
            Kind::TimelineStart => out.event = Some(TimelineEvent::Timeline(TimelineStart::decode(record.body)?)),
        }
        Ok(out)
    }

    /// Returns a change that only adds LSN and commit timestamp.
    pub(crate) const fn nothing() -> Self {
        Self { plan: InsertPlan::Nothing, bytes: 0, event: None }
    }

    /// Returns the changes of a batch that is not encoded as a record.
    pub(crate) fn of_batch(batch: &'a Batch, lsn: Lsn) -> Self {
        Self::of_ops(batch.raw(), batch.len(), batch.deletes_ranges(), batch.iter().next(), lsn)
    }

    /// Plans the inserts for `count` encoded operations. `one` is the operation of a batch with a single one.
    fn of_ops(ops: &'a [u8], count: usize, ranges: bool, one: Option<Op<'a>>, lsn: Lsn) -> Self {
        let plan = match one {
            _ if ranges => settle(ops, lsn),
            Some(op) if count == 1 => InsertPlan::One(op),
            _ => InsertPlan::InOrder(ops),
        };
        Self { plan, bytes: ops.len() + count * OVERHEAD, event: None }
    }
}

fn settle(raw: &[u8], lsn: Lsn) -> InsertPlan<'_> {
    let mut entries: BTreeMap<Vec<u8>, Option<&[u8]>> = BTreeMap::new();
    let mut ranges = Vec::new();
    for op in raw_ops(raw) {
        match op {
            Op::Put { keyspace, key, envelope } => {
                entries.insert(internal_key(keyspace, key), Some(envelope));
            }
            Op::Delete { keyspace, key } => {
                entries.insert(internal_key(keyspace, key), None);
            }
            Op::DeleteRange { keyspace, range } => {
                let keys = internal_range(keyspace, range);
                // A range delete hides only lower LSNs, so remove earlier operations of the same record here.
                let hidden = entries.range::<[u8], _>(keys.bounds());
                let hidden: Vec<Vec<u8>> = hidden.map(|(key, _)| key.clone()).collect();
                for key in hidden {
                    entries.remove(&key);
                }
                ranges.push(RangeDelete { keys, lsn });
            }
        }
    }
    InsertPlan::Settled(entries, ranges)
}
