//! Scans: iterate over the keys that a view can see.
//!
//! The cost of a scan must follow what it returns. Its sources seek over the old versions of a key, and over deleted ranges. Single
//! deletes must be stepped over, so the scan counts those steps, and `waste` decides when a flush or a compaction removes them.

use std::sync::Arc;

use crate::KeyRange;
use crate::error::Result;
use crate::lsn::Lsn;
use crate::table::budget::BYTES_PER_STEP;
use crate::table::large_reads::{self, LARGE_BYTES};
use crate::table::{EntryRef, RangeDelete};

use super::expiry_filter::ExpiryFilter;
use super::merge_cursor::MergeCursor;
use super::version::TreeVersion;
use super::view::{Entry, View};

/// A key with its value, borrowed from a scan until its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanEntry<'a> {
    /// The key without its keyspace.
    pub key: &'a [u8],
    /// LSN of the record that wrote the value, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`](crate::value::Value).
    pub envelope: &'a [u8],
}

/// In a reverse scan, the newest visible version of [`Scan::key`] so far. It is final when the next key is reached.
#[derive(Debug, Default)]
struct ReverseCandidate {
    lsn: Lsn,
    put: bool,
    envelope: Vec<u8>,
}

impl ReverseCandidate {
    fn set(&mut self, entry: EntryRef<'_>) {
        self.lsn = entry.lsn;
        self.put = entry.value.is_some();
        self.envelope.clear();
        self.envelope.extend_from_slice(entry.value.unwrap_or_default());
    }
}

/// A scan reports its wasted steps in batches of this size, to the source of its current entry.
const WASTE_UNIT: u64 = 16;
/// A scan that pauses keeps values up to this size, in bytes.
const PAUSED_VALUE_BYTES: usize = 32 << 10;

#[derive(Debug, Default)]
struct SkipCounter {
    /// Number of skipped entries: deletes, and versions that are hidden, expired or too new.
    all: u64,
    /// The steps that a flush or a compaction can save, and that are not reported yet.
    wasted: u64,
}

impl SkipCounter {
    /// Counts the bytes of a value that a delete hides.
    const fn record_deleted_value(&mut self, value: &[u8]) {
        self.wasted += (value.len() / BYTES_PER_STEP) as u64;
    }

    /// Counts the current entry of the merge as a wasted step. It is a delete, or the range delete with this LSN covers it.
    fn record_waste(&mut self, merge: &MergeCursor, version: &TreeVersion, range_lsn: Lsn) {
        self.all += 1;
        self.wasted += 1;
        if self.wasted < WASTE_UNIT {
            return;
        }
        let steps = std::mem::take(&mut self.wasted);
        // No compaction can remove an entry before the range delete that covers it is flushed.
        let unflushed = (range_lsn > version.flushed.lsn).then_some(&*version.active);
        if let Some(memtable) = merge.memtable().or(unflushed) {
            version.flush_trigger.add_wasted_steps(memtable, steps);
        } else if let Some(table) = merge.main_table() {
            table.add_wasted_steps(steps);
        }
    }
}

/// Iterates over a view, see [`View::scan`]. It ends after an error.
#[derive(Debug)]
pub struct Scan {
    merge: MergeCursor,
    /// Keeps the memtables and tables that the scan reads.
    version: Arc<TreeVersion>,
    /// Whether the tree version has any range deletes.
    ranged: bool,
    /// The part of a range delete that has covered an entry last. It often covers the next one, too.
    deleted: Option<RangeDelete>,
    reverse: bool,
    lsn: Lsn,
    expiry: ExpiryFilter,
    /// The last key that the scan decided on. Keys start with a keyspace byte, so the initial, empty key equals none.
    key: Vec<u8>,
    held: ReverseCandidate,
    skipped: SkipCounter,
    /// In a reverse scan, whether `merge` is at an entry that was not processed yet.
    ahead: bool,
    ended: bool,
}

impl Scan {
    pub(super) fn new(view: &View, keys: KeyRange, reverse: bool) -> Self {
        Self {
            merge: view.version().merge(keys, reverse, view.lsn()),
            version: Arc::clone(view.version()),
            ranged: view.version().has_ranges(),
            deleted: None,
            reverse,
            lsn: view.lsn(),
            expiry: view.expiry().clone(),
            key: Vec::new(),
            held: ReverseCandidate::default(),
            skipped: SkipCounter::default(),
            ahead: false,
            ended: false,
        }
    }

    /// Returns the number of entries that the scan has stepped over, because they are not visible. Those that it could seek over do
    /// not count.
    #[must_use]
    pub const fn passed_over(&self) -> u64 {
        self.skipped.all + self.merge.skipped()
    }

    /// Frees the large values that the scan holds. Call this before a long wait. The scan keeps its view and its position, and reads
    /// again what it still needs.
    pub fn pause(&mut self) {
        self.held.envelope = Vec::new();
        self.merge.unload_above(PAUSED_VALUE_BYTES);
    }

    /// Frees the value that was returned last if it is large, and lets other threads read theirs.
    #[cold]
    fn finish_value(&mut self) -> Result<()> {
        self.held.envelope.clear();
        self.held.envelope.shrink_to(PAUSED_VALUE_BYTES);
        if !self.merge.is_at_large_value() {
            large_reads::release();
        } else if !self.ahead {
            self.merge.unload_above(LARGE_BYTES);
            large_reads::release();
        }
        if self.ahead { self.merge.load() } else { Ok(()) }
    }

    /// Returns the key that [`Scan::next_entry`] has just returned.
    pub(crate) fn last_key(&self) -> &[u8] {
        self.key.get(1..).unwrap_or_default()
    }

    /// Returns the next key with its value, if possible without a copy. Returns `None` at the end.
    ///
    /// # Errors
    /// `Corruption` with the damaged block, or `Io`. The scan ends after an error.
    pub fn next_entry(&mut self) -> Result<Option<ScanEntry<'_>>> {
        if self.ended {
            return Ok(None);
        }
        if self.merge.may_unload() {
            self.finish_value().inspect_err(|_| self.ended = true)?;
        }
        // An error leaves this set, and so ends the scan.
        self.ended = true;
        let has_entry = if self.reverse { self.backward()? } else { self.forward()? };
        self.ended = !has_entry;
        if self.ended {
            return Ok(None);
        }
        let key = self.key.get(1..).unwrap_or_default();
        if self.reverse {
            return Ok(Some(ScanEntry { key, lsn: self.held.lsn, envelope: &self.held.envelope }));
        }
        let Some(EntryRef { lsn, value: Some(envelope), .. }) = self.merge.entry() else { return Ok(None) };
        Ok(Some(ScanEntry { key, lsn, envelope }))
    }

    /// Moves `merge` to the next entry that no range delete covers.
    #[inline(always)]
    fn advance(&mut self) -> Result<bool> {
        Ok(self.merge.advance()? && (!self.ranged || self.leave_deleted_ranges()?))
    }

    /// Moves `merge` on while a range delete covers its entry. Returns false at the end.
    fn leave_deleted_ranges(&mut self) -> Result<bool> {
        while let Some(entry) = self.merge.entry() {
            if !self.deleted.as_ref().is_some_and(|range| entry.lsn < range.lsn && range.keys.contains(entry.key)) {
                if self.version.covering(entry.key, self.lsn) <= entry.lsn {
                    return Ok(true);
                }
                self.deleted = self.version.covering_range(entry.key, self.lsn);
            }
            let Some(range) = &self.deleted else { return Ok(true) };
            self.skipped.record_deleted_value(entry.value.unwrap_or_default());
            self.skipped.record_waste(&self.merge, &self.version, range.lsn);
            self.merge.advance_over(range)?;
        }
        Ok(false)
    }

    /// Moves `merge` to the next visible version. The versions of a key come from new to old.
    fn forward(&mut self) -> Result<bool> {
        let mut is_deleted = false;
        while self.advance()? {
            let Some(entry) = self.merge.entry() else { break };
            // The version is too new for the view, or a newer one has already decided about the key.
            if entry.lsn > self.lsn || entry.key == self.key {
                self.skipped.all += 1;
                self.skipped.record_deleted_value(entry.value.filter(|_| is_deleted).unwrap_or_default());
                continue;
            }
            is_deleted = entry.value.is_none();
            self.key.clear();
            self.key.extend_from_slice(entry.key);
            match entry.value {
                None => self.skipped.record_waste(&self.merge, &self.version, Lsn::ZERO),
                Some(envelope) if !self.expiry.shows(entry.key, envelope)? => self.skipped.all += 1,
                Some(_) => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Stores the next visible version in `held`. The versions of a key come from old to new.
    #[inline(never)]
    fn backward(&mut self) -> Result<bool> {
        while std::mem::take(&mut self.ahead) || self.advance()? {
            let Some(entry) = self.merge.entry() else { break };
            self.key.clear();
            self.key.extend_from_slice(entry.key);
            self.held.put = false;
            let mut next = Some(entry);
            while let Some(entry) = next {
                self.ahead = entry.key != self.key;
                if self.ahead {
                    break;
                }
                if entry.lsn <= self.lsn && entry.value.is_none() {
                    self.skipped.record_deleted_value(if self.held.put { &self.held.envelope } else { &[] });
                    self.skipped.record_waste(&self.merge, &self.version, Lsn::ZERO);
                } else {
                    self.skipped.all += 1;
                }
                if entry.lsn <= self.lsn {
                    self.held.set(entry);
                }
                next = if self.advance()? { self.merge.entry() } else { None };
            }
            if self.held.put && self.expiry.shows(&self.key, &self.held.envelope)? {
                // One of the versions is returned.
                self.skipped.all -= 1;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Iterator for Scan {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        let owned = |e: ScanEntry<'_>| Entry { key: e.key.to_vec(), lsn: e.lsn, envelope: e.envelope.to_vec() };
        self.next_entry().map(|entry| entry.map(owned)).transpose()
    }
}
