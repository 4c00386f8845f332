//! Transactions: a closure reads and writes while all other writers wait.

use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::batch::{CheckedBatch, Lifetime};
use super::{Db, Entry, Snapshot};
use crate::tree::OverlayView;
use crate::{Error, Result};

/// Reads and writes that happen as one step, see [`Db::transaction`]. Its reads see its own writes.
// Its iterators must not outlive the closure, because later writes get the LSNs of the overlay. So they capture `'tx`.
#[derive(Debug)]
pub struct Transaction<'tx> {
    changes: CheckedBatch,
    overlay: OverlayView,
    has_ttl: &'tx AtomicBool,
}

impl Db {
    /// Runs `run` once. Writes its changes together if it returns `Ok`, and none if it fails or panics.
    ///
    /// Transactions are serializable, because other writes wait meanwhile. Reads of other threads do not wait. In `run`, a
    /// read of the `Db` itself sees all earlier writes, but not those of this transaction.
    ///
    /// ```
    /// # use mainstay_engine::{Db, Error};
    /// # let dir = tempfile::tempdir()?;
    /// # let db = Db::open(&dir)?;
    /// # db.put("queue/1", "resize")?;
    /// let job = db.transaction(|tx| {
    ///     let Some(job) = tx.prefix("queue/").next().transpose()? else { return Ok(None) };
    ///     tx.delete(job.key())?;
    ///     tx.put("running", job.value())?;
    ///     Ok::<_, Error>(Some(job))
    /// })?;
    /// # assert_eq!(job.unwrap().value(), b"resize");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Those of `run`, and see [`Db`]. A write to the `Db` itself from inside `run` fails with `InTransaction`.
    pub fn transaction<T, E: From<Error>>(
        &self,
        run: impl FnOnce(&mut Transaction<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        self.open.check_writable()?;
        self.store().write_exclusively(self.durability, |view| {
            let _running = self.open.transaction.enter();
            let mut tx = Transaction {
                changes: CheckedBatch::default(),
                overlay: OverlayView::on(view),
                has_ttl: &self.open.has_ttl,
            };
            let result = run(&mut tx);
            // The store may have stopped meanwhile.
            let batch = result.as_ref().ok().map(|_| self.open.check_running().and(tx.changes.into_batch()));
            Ok((batch.transpose()?.unwrap_or_default(), result))
        })?
    }
}

impl<'tx> Transaction<'tx> {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// As [`Db::get`].
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.snapshot()?.get(key)
    }

    /// Whether a key has a value.
    ///
    /// # Errors
    /// As [`Db::get`].
    pub fn contains_key(&mut self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.snapshot()?.contains_key(key)
    }

    /// Iterates over a range of keys as they are now.
    pub fn range<K: AsRef<[u8]>, R: RangeBounds<K>>(
        &mut self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = Result<Entry>> + use<'tx, K, R> {
        or_error(self.snapshot().map(|snapshot| snapshot.range(range)))
    }

    /// Iterates over the keys that start with `prefix`, as they are now.
    pub fn prefix<P: AsRef<[u8]>>(
        &mut self,
        prefix: P,
    ) -> impl DoubleEndedIterator<Item = Result<Entry>> + use<'tx, P> {
        or_error(self.snapshot().map(|snapshot| snapshot.prefix(prefix)))
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Snapshot(self.overlay.view(self.changes.batch()?)?))
    }

    /// Sets a key.
    ///
    /// # Errors
    /// `Limit` if this change or all together are too large. The transaction cannot succeed then.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.changes.put(key.as_ref(), value.as_ref(), None);
        self.changes.batch().map(drop)
    }

    /// Sets a key that disappears `ttl` after the transaction began.
    ///
    /// # Errors
    /// As [`Transaction::put`].
    pub fn put_with_ttl(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.has_ttl.store(true, Ordering::Relaxed);
        self.changes.put(key.as_ref(), value.as_ref(), Some(Lifetime { now: self.overlay.ts(), ttl }));
        self.changes.batch().map(drop)
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// As [`Transaction::put`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.changes.delete(key.as_ref());
        self.changes.batch().map(drop)
    }

    /// Deletes all keys that start with `prefix`.
    ///
    /// # Errors
    /// As [`Transaction::put`].
    pub fn delete_prefix(&mut self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.changes.delete_prefix(prefix.as_ref());
        self.changes.batch().map(drop)
    }
}

/// Returns the entries of `iter`, or yields its error as the only item.
fn or_error(iter: Result<super::Iter>) -> impl DoubleEndedIterator<Item = Result<Entry>> {
    let (iter, error) = iter.map_or_else(|e| (None, Some(Err(e))), |iter| (Some(iter), None));
    error.into_iter().chain(iter.into_iter().flatten())
}

/// The thread that runs the closure of a transaction, or 0. Its other writes would wait for themselves.
#[derive(Debug, Default)]
pub(super) struct TransactionThread(AtomicUsize);

/// Returns a number above 0 that no other running thread has.
fn this_thread() -> usize {
    thread_local!(static PLACE: u8 = const { 0 });
    PLACE.with(|place| std::ptr::from_ref(place).addr())
}

impl TransactionThread {
    #[inline]
    pub(super) fn is_inside(&self) -> bool {
        let running = self.0.load(Ordering::Relaxed);
        running != 0 && running == this_thread()
    }

    fn enter(&self) -> TransactionGuard<'_> {
        self.0.store(this_thread(), Ordering::Relaxed);
        TransactionGuard(self)
    }
}

struct TransactionGuard<'a>(&'a TransactionThread);

impl Drop for TransactionGuard<'_> {
    fn drop(&mut self) {
        self.0.0.store(0, Ordering::Relaxed);
    }
}
