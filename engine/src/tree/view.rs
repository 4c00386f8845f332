//! Views: consistent reads at one LSN, while the tree continues to change.
//!
//! A view uses the memtables and tables that existed when it was created. Obsolete table files are removed after the
//! last view that uses them.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::KeyRange;
use crate::batch::Keyspace;
use crate::error::Result;
use crate::lsn::{CommitTs, Lsn};
use crate::table::filter::key_hash;
use crate::table::{InternalKey, internal_prefix, internal_range};

use super::expiry_filter::ExpiryFilter;
use super::memtable::Memtable;
use super::scan::Scan;
use super::version::TreeVersion;

/// A consistent view of the data. It is cheap to create and to clone. A long-lived view keeps memory and files that the
/// tree no longer needs.
#[derive(Clone)]
pub struct View {
    version: Arc<TreeVersion>,
    lsn: Lsn,
    expiry: ExpiryFilter,
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// LSN of the record that wrote the value, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`](crate::value::Value).
    pub envelope: Vec<u8>,
}

/// A key with its value, from a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key without its keyspace.
    pub key: Vec<u8>,
    /// LSN of the record that wrote the value, which is the version of the key.
    pub lsn: Lsn,
    /// The encoded [`Value`](crate::value::Value).
    pub envelope: Vec<u8>,
}

/// The state of a key, and the record that has caused it.
pub(crate) struct NewestChange<R> {
    /// The last record that has written or deleted the key, or `Lsn::ZERO` if there is none.
    pub(crate) lsn: Lsn,
    pub(crate) value: Option<R>,
}

impl View {
    pub(crate) const fn new(version: Arc<TreeVersion>, lsn: Lsn, ts: CommitTs) -> Self {
        Self { version, lsn, expiry: ExpiryFilter::at(ts) }
    }

    pub(super) const fn version(&self) -> &Arc<TreeVersion> {
        &self.version
    }

    pub(super) const fn expiry(&self) -> &ExpiryFilter {
        &self.expiry
    }

    /// Returns the LSN of the view.
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Returns the commit timestamp of the newest record in the view. Keys that expired by then are not visible.
    #[must_use]
    pub const fn ts(&self) -> CommitTs {
        self.expiry.ts
    }

    /// Returns the same view, but with the values that have expired and that no record has deleted yet.
    #[must_use]
    pub fn with_expired(&self) -> Self {
        Self::new(Arc::clone(&self.version), self.lsn, CommitTs(0))
    }

    /// Returns the same view, but without the values that have expired by `now`.
    pub(crate) fn not_before(mut self, now: CommitTs) -> Self {
        self.expiry.ts = self.expiry.ts.max(now);
        self
    }

    /// Returns the same view, but its reads fail with `Overdue` instead of returning a value of a user that has expired by `time`.
    #[must_use]
    pub const fn refusing_expired_by(mut self, time: CommitTs) -> Self {
        self.expiry.overdue_at = time;
        self
    }

    /// Returns the same view, which also notes what it hides: see [`View::latest_hidden_expiry`].
    pub(crate) fn noting_expired(mut self) -> Self {
        self.expiry.latest_hidden = Some(Arc::default());
        self
    }

    /// Returns the latest expiry of the users' values that reads have treated as absent since [`View::noting_expired`], or 0.
    pub(crate) fn latest_hidden_expiry(&self) -> CommitTs {
        CommitTs(self.expiry.latest_hidden.as_ref().map_or(0, |latest| latest.load(Ordering::Relaxed)))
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
        look_up(&self.version, self.lsn, &self.expiry, keyspace, key, read)
    }

    /// As [`View::get_with`], but also says when the key has changed last.
    pub(crate) fn get_change<R>(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        read: impl FnOnce(Lsn, &[u8]) -> R,
    ) -> Result<NewestChange<R>> {
        let key = InternalKey::new(keyspace, key);
        let Some(hit) = self.version.get(&key, self.lsn)? else {
            return Ok(NewestChange { lsn: self.version.covering(&key, self.lsn), value: None });
        };
        let Some(envelope) = hit.value() else { return Ok(NewestChange { lsn: hit.lsn, value: None }) };
        let is_visible = self.expiry.shows(&key, envelope)?;
        Ok(NewestChange { lsn: hit.lsn, value: is_visible.then(|| read(hit.lsn, envelope)) })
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

    /// Iterates over the keys in a range, in ascending order or, with `reverse`, in descending order.
    #[must_use]
    pub fn scan(&self, keyspace: Keyspace, range: KeyRange<&[u8]>, reverse: bool) -> Scan {
        Scan::new(self, internal_range(keyspace, range), reverse)
    }

    /// Iterates over the keys that start with `prefix`, in ascending order or, with `reverse`, in descending order.
    #[must_use]
    pub fn scan_prefix(&self, keyspace: Keyspace, prefix: &[u8], reverse: bool) -> Scan {
        Scan::new(self, internal_prefix(keyspace, prefix), reverse)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("lsn", &self.lsn).field("ts", &self.ts()).finish_non_exhaustive()
    }
}

/// Reads a key in a version of the tree at an LSN.
pub(super) fn look_up<R>(
    version: &TreeVersion,
    lsn: Lsn,
    expiry: &ExpiryFilter,
    keyspace: Keyspace,
    key: &[u8],
    read: impl FnOnce(Lsn, &[u8]) -> R,
) -> Result<Option<R>> {
    let key = InternalKey::new(keyspace, key);
    let Some(hit) = version.get(&key, lsn)? else { return Ok(None) };
    let Some(envelope) = hit.value() else { return Ok(None) };
    Ok(expiry.shows(&key, envelope)?.then(|| read(hit.lsn, envelope)))
}
