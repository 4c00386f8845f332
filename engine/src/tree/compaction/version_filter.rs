//! Decides which versions a flush or merge keeps.
//!
//! - The newest version of a key stays in the main tables. It is dropped if it is a delete with no older version below
//!   it to hide. It is also dropped if it has expired by the time of the history floor, and has no older version below it.
//! - A range delete supersedes the versions that it covers, like a newer version. It must be flushed with or before them, because
//!   reads at the flushed LSN or above do not look into history tables.
//! - An older version goes into a history table if it was superseded above the history floor. The history table records
//!   which LSN superseded it, so reads at an older LSN need no delete to hide it.
//! - An older version that was superseded at or below the floor is dropped, because reads below the floor are rejected.
//! - The rewrite of a single table also drops the versions that other tables have superseded at or below the floor.
//!
//! # An example of history tables
//!
//! The tree has five versions, and is flushed up to LSN 60. A merge takes them into the deepest level, with the floor at LSN 40:
//!
//! | key | LSN | version | superseded at | goes |
//! |---|---|---|---|---|
//! | `a` | 50 | put 3 | | into a main table |
//! | `a` | 20 | put 2 | 50 | into a history table, with LSN 50: reads from 40 to 49 need it |
//! | `a` | 10 | put 1 | 20 | nowhere: only reads from 10 to 19 could see it |
//! | `b` | 60 | delete | | nowhere: no main table has an older `b` to hide |
//! | `b` | 30 | put 7 | 60 | into a history table, with LSN 60 |
//!
//! A read sees a version in a history table from the version's own LSN until just before the LSN that superseded it:
//!
//! | read at LSN | `a` | `b` | because |
//! |---|---|---|---|
//! | 60 | 3 | absent | a read at the flushed LSN searches only the main tables, so history costs it nothing |
//! | 55 | 3 | 7 | the history table's `a` has ended at 50, but its `b` lasts until 60 |
//! | 45 | 2 | 7 | the main table's `a` is too new |
//! | 15 | | | the read fails with `HistoryGone` |
//!
//! When the floor reaches 60, no read can see anything in the history table, and compaction deletes the file without reading it.

use std::sync::Arc;

use crate::error::Result;
use crate::fault::{Bug, planted};
use crate::lsn::{HistoryFloor, Lsn};
use crate::table::EntryRef;
use crate::tree::flushed_ranges::FlushedRangeDeletes;
use crate::tree::version::TreeVersion;
use crate::value::Value;

use super::other_tables::OtherTables;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilterDecision {
    Keep,
    /// Write the version to a history table. Reads at this LSN and above do not see it.
    Superseded(Lsn),
    Drop(DropReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropReason {
    /// A newer version replaced this one, at or below the history floor.
    Superseded = 0,
    /// A range delete at or below the history floor covers the version.
    RangeDeleted = 1,
    /// The version is a delete that hides nothing.
    Delete = 2,
    Expired = 3,
    /// The version is in a history table, and is older than the history window.
    History = 4,
}

/// Number of dropped versions by [`DropReason`].
pub(crate) type DropCounts = [u64; 5];

/// Decides which versions a flush or merge keeps. The versions of each key must come from new to old.
#[derive(Debug)]
pub(in crate::tree) struct VersionFilter {
    ranges: Arc<FlushedRangeDeletes>,
    floor: HistoryFloor,
    others: OtherTables,
    key: Vec<u8>,
    /// LSN of the previous version of `key`.
    newer: Option<Lsn>,
    /// The memtables and tables above the input, if their newer versions count.
    above: Option<Arc<TreeVersion>>,
}

impl VersionFilter {
    pub(in crate::tree) const fn new(
        ranges: Arc<FlushedRangeDeletes>,
        floor: HistoryFloor,
        others: OtherTables,
    ) -> Self {
        // Keys start with a keyspace byte, so the initial, empty key equals none.
        Self { ranges, floor, others, key: Vec::new(), newer: None, above: None }
    }

    /// Also drops the versions that `above` hides from all reads at or above the floor.
    pub(super) fn with_above(self, above: Option<Arc<TreeVersion>>) -> Self {
        Self { above, ..self }
    }

    pub(in crate::tree) fn judge(&mut self, entry: EntryRef<'_>) -> Result<FilterDecision> {
        if entry.key != self.key {
            self.key.clear();
            self.key.extend_from_slice(entry.key);
            self.newer = None;
        }
        let deleted = self.ranges.first_above(entry.key, entry.lsn);
        let Some(newer) = self.newer.replace(entry.lsn) else { return self.newest(entry, deleted) };
        let by = deleted.map_or(newer, |d| d.min(newer));
        if by > self.floor.lsn {
            return Ok(FilterDecision::Superseded(by));
        }
        Ok(FilterDecision::Drop(if by < newer { DropReason::RangeDeleted } else { DropReason::Superseded }))
    }

    /// Decides about the newest version of a key. `deleted` is the LSN of the earliest range delete that covers it.
    fn newest(&mut self, entry: EntryRef<'_>, deleted: Option<Lsn>) -> Result<FilterDecision> {
        let HistoryFloor { lsn: floor, ts: floor_ts } = self.floor;
        if deleted.is_some_and(|lsn| lsn <= floor) {
            return Ok(FilterDecision::Drop(DropReason::RangeDeleted));
        }
        if entry.lsn < floor && self.above.as_ref().is_some_and(|above| above.hides(entry.key, entry.lsn, floor)) {
            return Ok(FilterDecision::Drop(DropReason::Superseded));
        }
        let useless = match entry.value {
            None => Some(DropReason::Delete),
            Some(envelope) if entry.lsn <= floor && Value::decode(envelope)?.expired_at(floor_ts) => {
                Some(DropReason::Expired)
            }
            Some(_) => None,
        };
        if let Some(why) = useless
            && (!self.others.may_have_older(entry.key)
                || (why == DropReason::Delete && planted(Bug::DropHidingDeletes)))
        {
            return Ok(FilterDecision::Drop(why));
        }
        // A delete above is dropped once no main table has an older version. If it came before the range delete, reads between
        // the two would then find this version in its history table.
        let is_next = |lsn: &Lsn| !self.others.may_have_newer(entry.key, *lsn) || planted(Bug::IgnoreVersionsAbove);
        Ok(deleted.filter(is_next).map_or(FilterDecision::Keep, FilterDecision::Superseded))
    }
}
