//! Decides which versions a flush or merge keeps.
//!
//! - The newest version of a key stays in the main tables. It is dropped if it is a delete with no older version below
//!   it to hide. At or below the floor, it is also dropped if a range delete at or below the floor covers it, or if it
//!   has expired by the floor's time and has no older version below it.
//! - An older version goes into a history table if it was superseded above the history floor. The history table records
//!   which LSN superseded it, so reads at an older LSN need no delete to hide it.
//! - An older version that was superseded at or below the floor is dropped, because reads below the floor are rejected.
//! - The rewrite of a single table also drops the versions that other tables have superseded at or below the floor.

use std::sync::Arc;

use crate::error::Result;
use crate::fault::{Bug, planted};
use crate::lsn::{CommitTs, Lsn};
use crate::table::EntryRef;
use crate::tree::range_index::RangeIndex;
use crate::tree::version::Version;
use crate::value::Value;

/// What to do with a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Keep,
    /// Write it to a history table. Reads at this LSN and above do not see it.
    Superseded(Lsn),
    Drop(Reason),
}

/// Why a version is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A newer version replaced it, at or below the floor.
    Superseded = 0,
    /// A range delete covers it, at or below the floor.
    RangeDeleted = 1,
    /// It is a delete that hides nothing.
    Delete = 2,
    Expired = 3,
    /// It is in a history table, and is older than the history window.
    History = 4,
}

/// Number of dropped versions by [`Reason`].
pub(crate) type Dropped = [u64; 5];

/// First and last keys of the tables of one level, in ascending order. They do not overlap.
pub(crate) type KeySpans = Vec<(Vec<u8>, Vec<u8>)>;

/// Decides about the versions of each key, which must come from new to old.
#[derive(Debug)]
pub(crate) struct VersionFilter {
    ranges: Arc<RangeIndex>,
    floor: (Lsn, CommitTs),
    /// The keys of tables below the output, by level, each with the index of the first table that the merge has not
    /// passed.
    below: Vec<(KeySpans, usize)>,
    key: Vec<u8>,
    /// LSN of the previous version of `key`.
    newer: Option<Lsn>,
    /// The tables above the input, if their newer versions count.
    above: Option<Arc<Version>>,
}

impl VersionFilter {
    /// `below` has the keys of tables that may contain older versions.
    pub(crate) fn new(ranges: Arc<RangeIndex>, floor: (Lsn, CommitTs), below: Vec<KeySpans>) -> Self {
        let below = below.into_iter().map(|spans| (spans, 0)).collect();
        // Keys start with a keyspace byte, so the initial, empty key equals none.
        Self { ranges, floor, below, key: Vec::new(), newer: None, above: None }
    }

    /// Also drops the versions that `above` hides from all reads at or above the floor.
    pub(super) fn with_above(self, above: Option<Arc<Version>>) -> Self {
        Self { above, ..self }
    }

    pub(crate) fn judge(&mut self, entry: EntryRef<'_>) -> Result<Fate> {
        if entry.key != self.key {
            self.key.clear();
            self.key.extend_from_slice(entry.key);
            self.newer = None;
        }
        let Some(newer) = self.newer.replace(entry.lsn) else { return self.newest(entry) };
        let deleted = if self.ranges.is_empty() { None } else { self.ranges.first_above(entry.key, entry.lsn) };
        let by = deleted.map_or(newer, |d| d.min(newer));
        if by > self.floor.0 {
            return Ok(Fate::Superseded(by));
        }
        Ok(Fate::Drop(if by < newer { Reason::RangeDeleted } else { Reason::Superseded }))
    }

    fn newest(&mut self, entry: EntryRef<'_>) -> Result<Fate> {
        let (floor, floor_ts) = self.floor;
        if entry.lsn < floor && self.above.as_ref().is_some_and(|above| above.hides(entry.key, entry.lsn, floor)) {
            let is_ranged = self.ranges.first_above(entry.key, entry.lsn).is_some_and(|l| l <= floor);
            return Ok(Fate::Drop(if is_ranged { Reason::RangeDeleted } else { Reason::Superseded }));
        }
        let Some(envelope) = entry.value else {
            let useless = self.nothing_below(entry.key) || planted(Bug::DropHidingDeletes);
            return Ok(if useless { Fate::Drop(Reason::Delete) } else { Fate::Keep });
        };
        if entry.lsn > floor {
            return Ok(Fate::Keep);
        }
        if self.ranges.first_above(entry.key, entry.lsn).is_some_and(|l| l <= floor) {
            return Ok(Fate::Drop(Reason::RangeDeleted));
        }
        let gone = Value::decode(envelope)?.expired_at(floor_ts) && self.nothing_below(entry.key);
        Ok(if gone { Fate::Drop(Reason::Expired) } else { Fate::Keep })
    }

    /// Returns whether no table below can contain the key. Keys must come in ascending order.
    fn nothing_below(&mut self, key: &[u8]) -> bool {
        self.below.iter_mut().all(|(spans, at)| {
            while spans.get(*at).is_some_and(|(_, last)| last.as_slice() < key) {
                *at += 1;
            }
            spans.get(*at).is_none_or(|(first, _)| key < first.as_slice())
        })
    }
}
