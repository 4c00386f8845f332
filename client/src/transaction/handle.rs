//! The handle that the function of a transaction calls, and the reads and writes of one run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_proto::v1;
use mainstay_proto::v1::condition::Expect;
use mainstay_proto::v1::operation::Op;
use prost::bytes::Bytes;
use tokio::time::Instant;

use super::conflict::Conflicts;
use super::view::ReadView;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::lease::Lease;
use crate::range::KeyRange;
use crate::read::Entry;
use crate::write::{Ack, Condition, Write};

/// One run of the function of [`Client::transaction`]. Cheap to clone.
///
/// Its reads go to the primary. They see the data at the LSN of the first read, and the writes of this run. Those entries have the
/// version 0 and no expiry, because they are sent only with the commit.
///
/// # Panics
/// A write panics if the function has already returned, because it would be lost.
#[derive(Clone, Debug)]
pub struct Transaction {
    pub(super) client: Client,
    /// When the transaction times out.
    pub(super) end: Instant,
    /// How the earlier runs have ended.
    pub(super) conflicts: Conflicts,
    run: Arc<Mutex<TransactionRun>>,
}

/// The reads and writes of one run of a transaction's function.
#[derive(Debug, Default)]
pub(super) struct TransactionRun {
    /// Set by the first read.
    pub(super) view: Option<ReadView>,
    /// Why the view can no longer be read.
    pub(super) view_error: Option<Error>,
    pub(super) is_finished: bool,
    /// The keys that were read, with their versions.
    versions: BTreeMap<Bytes, Option<u64>>,
    /// One condition for each scan, on the part of its range that it has read.
    pub(super) ranges: Vec<v1::Condition>,
    pub(super) changes: BufferedWrites,
    /// The conditions and the options of the commit, without its operations.
    commit: Write,
}

#[derive(Debug, Default)]
pub(super) struct BufferedWrites {
    /// The last put of each key, or `None` for a delete. They are newer than `deleted_ranges`.
    pub(super) keys: BTreeMap<Bytes, Option<v1::Put>>,
    pub(super) deleted_ranges: Vec<v1::DeleteRange>,
}

/// The write that ends a run.
pub(super) struct Commit {
    pub(super) write: Write,
    /// How many of the first conditions of the write guard the reads.
    pub(super) reads: usize,
}

pub(super) fn unsent_entry(put: &v1::Put) -> Entry {
    Entry { key: put.key.to_vec(), value: put.value.to_vec(), version: 0, expiry_us: 0 }
}

impl BufferedWrites {
    fn add(&mut self, operation: Op) {
        match operation {
            Op::Put(put) => drop(self.keys.insert(put.key.clone(), Some(put))),
            Op::Delete(delete) => drop(self.keys.insert(delete.key, None)),
            Op::DeleteRange(range) => {
                self.keys.retain(|key, _| !KeyRange::new(&range.start, &range.end).contains(key));
                self.deleted_ranges.push(range);
            }
            Op::Increment(_) => unreachable!("a transaction has no increment"),
        }
    }

    pub(super) fn is_in_deleted_range(&self, key: &[u8]) -> bool {
        self.deleted_ranges.iter().any(|range| KeyRange::new(&range.start, &range.end).contains(key))
    }

    /// Returns the entry of a key, or `Some(None)` if it is deleted. Returns `None` if no buffered write covers it.
    fn get(&self, key: &[u8]) -> Option<Option<Entry>> {
        match self.keys.get(key) {
            Some(put) => Some(put.as_ref().map(unsent_entry)),
            None => self.is_in_deleted_range(key).then_some(None),
        }
    }

    fn into_operations(self) -> Vec<v1::Operation> {
        let keys = self.keys.into_iter().map(|(key, put)| put.map_or(Op::Delete(v1::Delete { key }), Op::Put));
        let ranges = self.deleted_ranges.into_iter().map(Op::DeleteRange);
        // The ranges come first, because each buffered key is newer than the ranges that contain it.
        ranges.chain(keys).map(|op| v1::Operation { op: Some(op) }).collect()
    }
}

impl TransactionRun {
    /// Returns `None` if the run has written nothing. Its reads are all from one LSN, so they need no check then.
    pub(super) fn into_commit(self) -> Option<Commit> {
        let mut write = self.commit;
        write.timeline = self.view.map(|view| view.timeline);
        write.request.operations = self.changes.into_operations();
        let reads = self.versions.len() + self.ranges.len();
        let keys = self.versions.into_iter().map(|(key, version)| v1::Condition {
            key,
            expect: Some(version.map_or(Expect::Exists(false), Expect::Version)),
            range: None,
        });
        // The function's own conditions come last. If its reads are outdated, another run may choose other ones.
        write.request.conditions.splice(..0, keys.chain(self.ranges));
        (!write.request.operations.is_empty()).then_some(Commit { write, reads })
    }
}

impl Transaction {
    pub(super) fn new(client: Client, end: Instant, conflicts: Conflicts) -> Self {
        Self { client, end, conflicts, run: Arc::default() }
    }

    pub(super) fn run(&self) -> MutexGuard<'_, TransactionRun> {
        self.run.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the run and returns it. Fails if it has lost its read view.
    pub(super) fn finish(&self) -> Result<TransactionRun> {
        let mut run = self.run();
        let finished = TransactionRun { is_finished: true, view: run.view, ..TransactionRun::default() };
        let mut run = std::mem::replace(&mut *run, finished);
        run.view_error.take().map_or(Ok(run), Err)
    }

    /// Returns the LSN of the data that this run reads, or `None` before its first read.
    #[must_use]
    pub fn lsn(&self) -> Option<u64> {
        self.run().view.map(|view| view.convert(view.lsn))
    }

    /// Reads a key.
    ///
    /// # Errors
    /// Those of [`Client::get`]. After `HISTORY_GONE` or `CLUSTER_CHANGED`, the function runs again, whatever it returns.
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<Entry>> {
        Ok(self.get_many([key]).await?.pop())
    }

    /// Whether a key has a value.
    ///
    /// # Errors
    /// The same as [`Transaction::get`].
    pub async fn contains_key(&self, key: impl Into<Vec<u8>>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Reads several keys with one request. Returns those that exist, in the order of `keys`.
    ///
    /// # Errors
    /// The same as [`Transaction::get`].
    pub async fn get_many<K: Into<Vec<u8>>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Entry>> {
        let keys: Vec<Bytes> = keys.into_iter().map(|key| key.into().into()).collect();
        let own: Vec<_> = keys.iter().map(|key| self.run().changes.get(key)).collect();
        let others: Vec<_> =
            keys.iter().zip(&own).filter(|(_, own)| own.is_none()).map(|(key, _)| key.clone()).collect();
        let found = if others.is_empty() { Vec::new() } else { self.read_keys(&others).await? };
        let mut found = found.into_iter().peekable();
        let mut run = self.run();
        let entries = keys.into_iter().zip(own).filter_map(|(key, own)| {
            own.unwrap_or_else(|| {
                let entry = found.next_if(|entry| entry.key == key);
                run.versions.insert(key, entry.as_ref().map(|entry| entry.version));
                entry.map(Entry::from)
            })
        });
        Ok(entries.collect())
    }

    /// Applies a method of [`Write`] to the commit.
    fn write(&self, change: impl FnOnce(Write) -> Write) {
        let run = &mut *self.run();
        assert!(!run.is_finished, "the function of this transaction has already returned");
        run.commit = change(std::mem::take(&mut run.commit));
        run.commit.request.operations.drain(..).filter_map(|operation| operation.op).for_each(|op| run.changes.add(op));
    }

    /// Sets a key.
    pub fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.write(|write| write.put(key, value));
    }

    /// Sets a key that expires `ttl` after the commit.
    pub fn put_ttl(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, ttl: Duration) {
        self.write(|write| write.put_ttl(key, value, ttl));
    }

    /// Sets a key that is deleted when the lease ends. If it has already ended, the transaction fails with `LEASE_GONE`.
    pub fn put_leased(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, lease: &Lease) {
        self.write(|write| write.put_leased(key, value, lease));
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl Into<Vec<u8>>) {
        self.write(|write| write.delete(key));
    }

    /// Deletes all keys from `start` up to, but not including, `end`. If `end` is empty, deletes up to the last key.
    pub fn delete_range(&self, start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) {
        self.write(|write| write.delete_range(start, end));
    }

    /// Deletes all keys that start with `prefix`.
    pub fn delete_prefix(&self, prefix: impl Into<Vec<u8>>) {
        self.write(|write| write.delete_prefix(prefix));
    }

    /// Adds a condition to the commit, such as [`Lock::condition`](crate::Lock::condition). If it is not met, the transaction fails
    /// with `CONDITION_FAILED`, and does not run again. A transaction without writes checks no condition.
    pub fn condition(&self, condition: Condition) {
        self.write(|write| write.condition(condition));
    }

    /// Sets what the commit waits for, like [`Write::ack`].
    pub fn ack(&self, ack: Ack) {
        self.write(|write| write.ack(ack));
    }

    /// Lets the commit wait until no failover can lose it, like [`Write::replicated`].
    pub fn replicated(&self) {
        self.write(Write::replicated);
    }
}
