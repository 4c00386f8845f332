//! Scans: iterate over the keys that a view can see.

use std::sync::Arc;

use crate::error::Result;
use crate::lsn::{CommitTs, Lsn};
use crate::value::Value;

use super::merge::Merge;
use super::version::Version;
use super::view::{Entry, View};

/// A key with its value, borrowed from a scan until its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanEntry<'a> {
    /// The key without its keyspace.
    pub key: &'a [u8],
    /// LSN of the record that wrote it, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`].
    pub envelope: &'a [u8],
}

/// In a reverse scan, the newest visible version of [`Scan::key`] so far. It is final when the next key is reached.
#[derive(Debug, Default)]
struct ReverseCandidate {
    lsn: Lsn,
    put: bool,
    envelope: Vec<u8>,
}

/// Number of entries that a scan may skip in a row before it marks the table or memtable as crowded.
const SKIP_BUDGET: u64 = 1024;

/// The number of skipped entries: deletes, and versions that are hidden, expired or too new.
#[derive(Debug, Default)]
struct SkipCounter {
    all: u64,
    /// Number of skipped entries in tables and in the active memtable since the last visible entry or the last mark.
    /// Frozen memtables do not count, because they are flushed soon.
    runs: [u64; 2],
}

impl SkipCounter {
    fn record_skip(&mut self, merge: &Merge, version: &Version) {
        self.all += 1;
        let [in_tables, in_active] = &mut self.runs;
        let run = match merge.memtable() {
            None => in_tables,
            Some(m) if std::ptr::eq(m, &*version.active) => in_active,
            Some(_) => return,
        };
        *run += 1;
        if *run >= SKIP_BUDGET && merge.mark_crowded() {
            *run = 0;
        }
    }
}

/// Iterates over a view, see [`View::scan`]. It ends after an error.
#[derive(Debug)]
pub struct Scan {
    merge: Merge,
    /// Keeps the memtables and tables that the scan reads.
    version: Arc<Version>,
    /// Whether there are range deletes.
    ranged: bool,
    reverse: bool,
    lsn: Lsn,
    ts: CommitTs,
    /// The last key that the scan decided on. Keys start with a keyspace byte, so the initial, empty key equals none.
    key: Vec<u8>,
    held: ReverseCandidate,
    passed: SkipCounter,
    /// In a reverse scan, whether `merge` is at an entry that was not processed yet.
    ahead: bool,
    ended: bool,
}

impl Scan {
    pub(super) fn new(view: &View, low: Vec<u8>, high: Vec<u8>, reverse: bool) -> Self {
        let merge = view.version().merge(low, high, reverse, view.lsn());
        let version = Arc::clone(view.version());
        let ranged = view.version().has_ranges();
        let key = Vec::new();
        let held = ReverseCandidate::default();
        let passed = SkipCounter::default();
        Self {
            merge,
            version,
            ranged,
            reverse,
            lsn: view.lsn(),
            ts: view.ts(),
            key,
            held,
            passed,
            ahead: false,
            ended: false,
        }
    }

    /// Returns the number of entries that the scan has skipped, because they are not visible. Compaction removes them
    /// if there are many in a row.
    #[must_use]
    pub const fn passed_over(&self) -> u64 {
        self.passed.all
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
        let moved = if self.reverse { self.backward() } else { self.forward() };
        self.ended = !matches!(moved, Ok(true));
        if !moved? {
            return Ok(None);
        }
        self.passed.runs = [0; 2];
        let key = self.key.get(1..).unwrap_or_default();
        if self.reverse {
            return Ok(Some(ScanEntry { key, lsn: self.held.lsn, envelope: &self.held.envelope }));
        }
        let entry = self.merge.entry();
        Ok(entry.and_then(|e| Some(ScanEntry { key, lsn: e.lsn, envelope: e.value? })))
    }

    /// Moves `merge` to the next visible version. The versions of a key come from new to old.
    fn forward(&mut self) -> Result<bool> {
        while self.merge.advance()? {
            let Some(entry) = self.merge.entry() else { break };
            if entry.lsn > self.lsn || entry.key == self.key {
                self.passed.record_skip(&self.merge, &self.version);
                continue;
            }
            self.key.clear();
            self.key.extend_from_slice(entry.key);
            if self.ranged && self.version.covering(entry.key, self.lsn) > entry.lsn {
                self.passed.record_skip(&self.merge, &self.version);
                continue;
            }
            if let Some(envelope) = entry.value
                && !Value::decode(envelope)?.expired_at(self.ts)
            {
                return Ok(true);
            }
            self.passed.record_skip(&self.merge, &self.version);
        }
        Ok(false)
    }

    /// Stores the next visible version in `held`. The versions of a key come from old to new.
    fn backward(&mut self) -> Result<bool> {
        loop {
            if !std::mem::take(&mut self.ahead) && !self.merge.advance()? {
                return Ok(false);
            }
            if !self.hold(true) {
                self.passed.record_skip(&self.merge, &self.version);
                continue;
            }
            while self.merge.advance()? {
                if self.merge.entry().is_some_and(|e| e.key != self.key) {
                    self.ahead = true;
                    break;
                }
                self.passed.record_skip(&self.merge, &self.version);
                self.hold(false);
            }
            let hidden = self.ranged && self.version.covering(&self.key, self.lsn) > self.held.lsn;
            if self.held.put && !hidden && !Value::decode(&self.held.envelope)?.expired_at(self.ts) {
                return Ok(true);
            }
            self.passed.record_skip(&self.merge, &self.version);
        }
    }

    /// Stores the current entry in `held`, unless it is too new. Also stores its key if the entry is the `first` one of
    /// that key.
    fn hold(&mut self, first: bool) -> bool {
        let Some(entry) = self.merge.entry().filter(|e| e.lsn <= self.lsn) else { return false };
        if first {
            self.key.clear();
            self.key.extend_from_slice(entry.key);
        }
        self.held.lsn = entry.lsn;
        self.held.put = entry.value.is_some();
        self.held.envelope.clear();
        self.held.envelope.extend_from_slice(entry.value.unwrap_or_default());
        true
    }
}

impl Iterator for Scan {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        let owned = |e: ScanEntry<'_>| Entry { key: e.key.to_vec(), lsn: e.lsn, envelope: e.envelope.to_vec() };
        self.next_entry().map(|entry| entry.map(owned)).transpose()
    }
}
