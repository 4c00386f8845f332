//! Changes that are written together.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Db;
use crate::batch::{Batch, Keyspace, LimitError};
use crate::expiry::put_value;
use crate::limits::COMMIT_TS_MAX;
use crate::value::Value;
use crate::{CommitTs, KeyRange, Lsn, Result};

/// Changes that become visible and durable together, or not at all. If a key occurs twice, the last change counts.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = mainstay_engine::Db::open(&dir)?;
/// db.batch().put("done/7", "paid").delete("open/7").commit()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "nothing is written before `commit`"]
pub struct WriteBatch<'a> {
    db: &'a Db,
    changes: CheckedBatch,
}

impl<'a> WriteBatch<'a> {
    pub(super) fn new(db: &'a Db) -> Self {
        Self { db, changes: CheckedBatch::default() }
    }

    /// Sets a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut Self {
        self.changes.put(key.as_ref(), value.as_ref(), None);
        self
    }

    /// Sets a key that disappears `ttl` after this call.
    pub fn put_with_ttl(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> &mut Self {
        self.db.open.has_ttl.store(true, Ordering::Relaxed);
        self.changes.put(key.as_ref(), value.as_ref(), Some(Lifetime { now: self.db.store().time(), ttl }));
        self
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.changes.delete(key.as_ref());
        self
    }

    /// Deletes all keys that start with `prefix`.
    pub fn delete_prefix(&mut self, prefix: impl AsRef<[u8]>) -> &mut Self {
        self.changes.delete_prefix(prefix.as_ref());
        self
    }

    /// Writes the changes, and empties the batch if that succeeds.
    ///
    /// # Errors
    /// `Limit` if a change or all together are too large, and see [`Db`].
    pub fn commit(&mut self) -> Result<Lsn> {
        let lsn = self.db.write(self.changes.batch()?)?;
        self.changes = CheckedBatch::default();
        Ok(lsn)
    }
}

/// The changes of a batch or a transaction. None is written after one has exceeded a limit.
#[derive(Debug, Default)]
pub(super) struct CheckedBatch {
    batch: Batch,
    exceeded: Option<LimitError>,
}

/// A time to live, and the time from which it counts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lifetime {
    pub(super) now: CommitTs,
    pub(super) ttl: Duration,
}

impl CheckedBatch {
    /// Sets a key, which expires if it has a lifetime.
    pub(super) fn put(&mut self, key: &[u8], data: &[u8], life: Option<Lifetime>) {
        let micros = |ttl: Duration| u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX);
        let expiry = life.map(|Lifetime { now, ttl }| CommitTs(now.0.saturating_add(micros(ttl)).min(COMMIT_TS_MAX)));
        self.add(|batch| put_value(batch, key, &Value { expiry, metadata: &[], data }));
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        self.add(|batch| batch.delete(key).map(drop));
    }

    pub(super) fn delete_prefix(&mut self, prefix: &[u8]) {
        self.add(|batch| batch.delete_range_in(Keyspace::USER, KeyRange::prefix(prefix).borrowed()).map(drop));
    }

    fn add(&mut self, change: impl FnOnce(&mut Batch) -> std::result::Result<(), LimitError>) {
        if self.exceeded.is_none() {
            self.exceeded = change(&mut self.batch).err();
        }
    }

    pub(super) fn into_batch(self) -> Result<Batch> {
        self.exceeded.map_or(Ok(self.batch), |e| Err(e.into()))
    }

    pub(super) fn batch(&self) -> Result<&Batch> {
        self.exceeded.clone().map_or(Ok(&self.batch), |e| Err(e.into()))
    }
}
