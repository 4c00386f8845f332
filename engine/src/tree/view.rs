//! Views: consistent reads at one LSN, while the tree continues to change.
//!
//! A view uses the memtables and tables that existed when it was created. Obsolete table files are removed after the
//! last view that uses them.

use std::fmt;
use std::sync::Arc;

use crate::batch::Keyspace;
use crate::error::Result;
use crate::lsn::{CommitTs, Lsn};
use crate::table::filter::key_hash;
use crate::table::{InternalKey, internal_end, internal_key, internal_prefix_end};
use crate::value::Value;

use super::memtable::Memtable;
use super::merge::Merge;
use super::version::Version;

/// A consistent view of the data. It is cheap to create and to clone. A long-lived view keeps memory and files that the
/// tree no longer needs.
#[derive(Clone)]
pub struct View {
    version: Arc<Version>,
    lsn: Lsn,
    ts: CommitTs,
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// LSN of the record that wrote it, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`].
    pub envelope: Vec<u8>,
}

/// A key with its value, from a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key without its keyspace.
    pub key: Vec<u8>,
    /// LSN of the record that wrote it, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`].
    pub envelope: Vec<u8>,
}

impl View {
    pub(crate) const fn new(version: Arc<Version>, lsn: Lsn, ts: CommitTs) -> Self {
        Self { version, lsn, ts }
    }

    pub(super) const fn version(&self) -> &Arc<Version> {
        &self.version
    }

    /// Returns the LSN of the view.
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Returns the commit timestamp of the newest record in the view. Keys that expired by then are not visible.
    #[must_use]
    pub const fn ts(&self) -> CommitTs {
        self.ts
    }

    /// Returns the same view, but with the values that have expired and that no record has deleted yet.
    #[must_use]
    pub fn with_expired(&self) -> Self {
        Self::new(Arc::clone(&self.version), self.lsn, CommitTs(0))
    }

    /// Returns the same view, but without the values that have expired by `now`.
    pub(crate) fn not_before(self, now: CommitTs) -> Self {
        Self { ts: self.ts.max(now), ..self }
    }

    /// Returns the same view, but also with what is added to its active memtable later. It may see a part of a record.
    pub(crate) fn with_later_records(self) -> Self {
        Self { lsn: Lsn::MAX, ..self }
    }

    /// Returns false if the memtables show that no put of a key has followed `lsn`. It reads no table.
    pub(crate) fn may_have_put_after(&self, lsn: Lsn, keyspace: Keyspace, key: &[u8]) -> bool {
        let key = InternalKey::new(keyspace, key);
        let hash = key_hash(&key);
        let is_newer = |memtable: &Arc<Memtable>| memtable.get(&key, hash, self.lsn).is_some_and(|hit| hit.lsn > lsn);
        self.version.flushed.lsn > lsn || self.version.memtables().any(is_newer)
    }

    /// Returns the value of a key, or `None` if it does not exist, was deleted or has expired.
    ///
    /// # Errors
    /// `Corruption` with the damaged block, or `Io`. Other keys stay readable.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Found>> {
        self.get_with(keyspace, key, |lsn, envelope| Found { lsn, envelope: envelope.to_vec() })
    }

    /// As [`View::get`], but does not copy the value. Calls `read` with LSN and envelope if the key has a value.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn get_with<R>(&self, keyspace: Keyspace, key: &[u8], read: impl FnOnce(Lsn, &[u8]) -> R) -> Result<Option<R>> {
        look_up(&self.version, self.lsn, self.ts, keyspace, key, read)
    }

    /// As [`View::get_with`]. Also returns the LSN of the key's newest change, which may have deleted it, or `Lsn::ZERO` if
    /// there is none.
    pub(crate) fn get_change<R>(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        read: impl FnOnce(Lsn, &[u8]) -> R,
    ) -> Result<(Lsn, Option<R>)> {
        let key = InternalKey::new(keyspace, key);
        let Some(hit) = self.version.get(&key, self.lsn)? else {
            return Ok((self.version.covering(&key, self.lsn), None));
        };
        let Some(envelope) = hit.value() else { return Ok((hit.lsn, None)) };
        let is_visible = !Value::decode(envelope)?.expired_at(self.ts);
        Ok((hit.lsn, is_visible.then(|| read(hit.lsn, envelope))))
    }

    /// Returns the values of several keys, in the order of `keys`.
    ///
    /// # Errors
    /// As [`View::get`], for the first key that cannot be read.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keyspace: Keyspace, keys: &[K]) -> Result<Vec<Option<Found>>> {
        keys.iter().map(|key| self.get(keyspace, key.as_ref())).collect()
    }

    /// Whether a key was written or deleted after its version `lsn`. A value that has expired since is no change.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn changed_after(&self, lsn: Lsn, keyspace: Keyspace, key: &[u8]) -> Result<bool> {
        let key = InternalKey::new(keyspace, key);
        let newest = self.version.get(&key, self.lsn)?.map_or(Lsn::ZERO, |hit| hit.lsn);
        Ok(newest.max(self.version.covering(&key, self.lsn)) > lsn)
    }

    /// Iterates over the keys in `start..end`, in ascending order or, with `reverse`, in descending order. An empty
    /// `end` means the end of the keyspace.
    #[must_use]
    pub fn scan(&self, keyspace: Keyspace, start: &[u8], end: &[u8], reverse: bool) -> Scan {
        self.scan_between(internal_key(keyspace, start), internal_end(keyspace, end), reverse)
    }

    /// Iterates over the keys that start with `prefix`, in ascending order or, with `reverse`, in descending order.
    #[must_use]
    pub fn scan_prefix(&self, keyspace: Keyspace, prefix: &[u8], reverse: bool) -> Scan {
        self.scan_between(internal_key(keyspace, prefix), internal_prefix_end(keyspace, prefix), reverse)
    }

    fn scan_between(&self, low: Vec<u8>, high: Vec<u8>, reverse: bool) -> Scan {
        let merge = self.version.merge(low, high, reverse, self.lsn);
        let version = Arc::clone(&self.version);
        let ranged = self.version.has_ranges();
        let key = Vec::new();
        let held = ReverseCandidate::default();
        let passed = SkipCounter::default();
        Scan {
            merge,
            version,
            ranged,
            reverse,
            lsn: self.lsn,
            ts: self.ts,
            key,
            held,
            passed,
            ahead: false,
            ended: false,
        }
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("lsn", &self.lsn).field("ts", &self.ts).finish_non_exhaustive()
    }
}

/// Reads a key in a version of the tree at an LSN whose commit timestamp is `ts`.
pub(super) fn look_up<R>(
    version: &Version,
    lsn: Lsn,
    ts: CommitTs,
    keyspace: Keyspace,
    key: &[u8],
    read: impl FnOnce(Lsn, &[u8]) -> R,
) -> Result<Option<R>> {
    let Some(hit) = version.get(&InternalKey::new(keyspace, key), lsn)? else { return Ok(None) };
    let Some(envelope) = hit.value() else { return Ok(None) };
    Ok((!Value::decode(envelope)?.expired_at(ts)).then(|| read(hit.lsn, envelope)))
}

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
