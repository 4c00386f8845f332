//! [`Db`]: a database inside your program.
//!
//! It is a thin layer over [`Store`], and writes the same directory as a node.

mod batch;
mod gate;
mod iter;
mod open;
mod replace;
mod snapshot;
mod transaction;

use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use batch::WriteBatch;
#[doc(hidden)]
pub use gate::WriteGate;
pub use iter::{Entry, EntryRef, Iter};
pub use snapshot::Snapshot;
pub use transaction::Transaction;

use crate::batch::{Batch, Keyspace};
use crate::store::{Durability, Store};
use crate::value::Value;
use crate::{Env, Lsn, Options, Result};
use open::OpenDb;

/// First byte of the keys in the system keyspace that name the repositories of this data.
pub const REPOSITORY_KEY: u8 = b'a';

/// A database of ordered keys and values in a directory.
///
/// Clones share it, also between threads, and it closes when the last one is dropped. Calls block, so async programs
/// make them where that is allowed, such as in Tokio's `spawn_blocking`.
///
/// Every write is atomic, is on the disk when it returns, and returns its [`Lsn`]: its position in the log, at which
/// [`Db::snapshot_at`] can read, and to which a backup can be restored.
///
/// # Errors of writes
/// [`Error::class`](crate::Error::class) says whether a failed write may have happened. A key has up to 65,535 bytes, a
/// value 16 MiB, and a whole write 20 MiB. While the disk is nearly full, only deletes succeed. After a failed sync, every
/// write fails with [`Error::Stopped`](crate::Error::Stopped) until the database is opened again. A database that was opened
/// together with its backups refuses writes with [`Error::Fenced`](crate::Error::Fenced) while another one owns its repository.
#[derive(Clone, Debug)]
pub struct Db {
    open: Arc<OpenDb>,
    durability: Durability,
}

impl Db {
    /// Opens the database in `dir`, or creates one if the directory is absent or empty.
    ///
    /// # Errors
    /// `InUse` if it is open already, in any process. `Directory` if it contains other files, or belongs to a node of a
    /// cluster. `Corruption`, `Format`, `DiskFull`, `Io`.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(dir, &Options::default())
    }

    /// [`Db::open`] with other options, such as [`Options::with_memory_limit`].
    ///
    /// # Errors
    /// As [`Db::open`].
    pub fn open_with(dir: impl AsRef<Path>, options: &Options) -> Result<Self> {
        // The program may change its working directory.
        let dir = std::path::absolute(&dir).map_err(|e| crate::Error::io("open", dir.as_ref(), e))?;
        Self::open_in(Env::real(), dir, options)
    }

    /// [`Db::open_with`] on another file system or clock, such as simulated ones. [`Env::fatal`] is not called.
    ///
    /// # Errors
    /// As [`Db::open`].
    pub fn open_in(env: Env, dir: impl AsRef<Path>, options: &Options) -> Result<Self> {
        Ok(Self { open: Arc::new(OpenDb::new(env, dir.as_ref(), options)?), durability: Durability::Synced })
    }

    /// Returns a clone whose writes wait only for `durability`. [`Db::sync`] and any synced write make them durable.
    ///
    /// Writes that are not synced go through mapped memory. As with any mapped file, a failure of the disk at that
    /// moment can end the process with `SIGBUS`.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self { open: Arc::clone(&self.open), durability }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// `Corruption` or `Io` if it cannot be read. Other keys stay readable.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.get_with(key, <[u8]>::to_vec)
    }

    /// Whether a key has a value.
    ///
    /// # Errors
    /// As [`Db::get`].
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get_with(key, |_| ())?.is_some())
    }

    /// [`Db::get`] without the copy: returns what `read` makes of the value.
    ///
    /// # Errors
    /// As [`Db::get`].
    #[inline]
    pub fn get_with<R>(&self, key: impl AsRef<[u8]>, read: impl FnOnce(&[u8]) -> R) -> Result<Option<R>> {
        self.open.catch_up()?;
        let store = self.store();
        let found = store.get_with(Keyspace::USER, key.as_ref(), |_, envelope| {
            // The store has decoded it, but knows only the time of its last record.
            let value = Value::decode(envelope).ok()?;
            (value.expiry.is_none() || !value.expired_at(store.time())).then(|| read(value.data))
        })?;
        Ok(found.flatten())
    }

    /// Iterates over all keys as they are now, in the order of their bytes. `.rev()` starts at the end.
    pub fn iter(&self) -> Iter {
        self.prefix(b"")
    }

    /// Iterates over a range of keys, such as `"a".."n"` or `"a"..`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Iter {
        Iter::range(self.view(), &range)
    }

    /// Iterates over the keys that start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Iter {
        Iter::prefix(self.view(), prefix.as_ref())
    }

    /// Returns the present state, which later writes do not change.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.view())
    }

    /// Returns the state just after the write with this LSN. States are kept for [`Options::history_window_us`], which is
    /// ten minutes by default, unless a write needs their space on the disk.
    ///
    /// # Errors
    /// `HistoryGone` if it is no longer kept, `NotApplied` if there is no such write yet.
    pub fn snapshot_at(&self, lsn: Lsn) -> Result<Snapshot> {
        self.store().view_at(lsn).map(Snapshot)
    }

    fn view(&self) -> crate::tree::View {
        // After an error, the transaction fails.
        let _ = self.open.catch_up();
        let view = self.store().view();
        // The flag was set before any write that the view has.
        if self.open.has_ttl.load(Ordering::Relaxed) { view.not_before(self.store().time()) } else { view }
    }

    /// Sets a key.
    ///
    /// # Errors
    /// See [`Db`].
    #[doc(alias = "insert")]
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lsn> {
        self.write(Batch::new().put(key.as_ref(), value.as_ref())?)
    }

    /// Sets a key that disappears after `ttl`, unless it is written again. That time also passes while the database is closed,
    /// and when the clock of the machine is set forward.
    ///
    /// # Errors
    /// See [`Db`].
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<Lsn> {
        self.batch().put_with_ttl(key, value, ttl).commit()
    }

    /// Deletes a key, if it exists.
    ///
    /// # Errors
    /// See [`Db`].
    #[doc(alias = "remove")]
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Lsn> {
        self.write(Batch::new().delete(key.as_ref())?)
    }

    /// Deletes all keys that start with `prefix`. That takes the same time for any number of them. An empty prefix
    /// deletes everything.
    ///
    /// # Errors
    /// See [`Db`].
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Lsn> {
        self.batch().delete_prefix(prefix).commit()
    }

    /// Starts collecting changes that are written together.
    pub fn batch(&self) -> WriteBatch<'_> {
        WriteBatch::new(self)
    }

    /// Sets a key to `new` if it has the `expected` value, and returns whether it had. `None` stands for no value.
    ///
    /// # Errors
    /// See [`Db`].
    pub fn compare_and_swap(&self, key: impl AsRef<[u8]>, expected: Option<&[u8]>, new: Option<&[u8]>) -> Result<bool> {
        self.transaction(|tx| {
            if tx.get(&key)?.as_deref() != expected {
                return Ok(false);
            }
            match new {
                Some(value) => tx.put(&key, value)?,
                None => tx.delete(&key)?,
            }
            Ok(true)
        })
    }

    fn write(&self, batch: &Batch) -> Result<Lsn> {
        self.open.check_writable()?;
        Ok(self.store().write(batch, &[], self.durability)?.position.lsn)
    }

    /// Makes all writes so far durable.
    ///
    /// # Errors
    /// `Stopped` if the disk fails.
    #[doc(alias = "persist", alias = "flush")]
    pub fn sync(&self) -> Result<()> {
        self.open.check_running()?;
        self.store().sync().map(drop)
    }

    /// Drops this clone, and returns the error that dropping it would hide. While there are other clones, it only syncs.
    ///
    /// The last clone moves the log into tables and merges up to 64 MiB of them, so that the next start has little to read.
    ///
    /// # Errors
    /// `Stopped`, `DiskFull`, `Io`.
    pub fn close(self) -> Result<()> {
        let synced = self.sync();
        synced.and(Arc::into_inner(self.open).map_or(Ok(()), |mut open| open.close()))
    }

    /// Returns the underlying store, for its statistics and checkpoints.
    #[must_use]
    #[inline]
    pub fn store(&self) -> &Store {
        &self.open.store
    }

    /// For `mainstay-backup`: begins an epoch, so that a repository can tell this writer from earlier ones, and calls
    /// `start`. That must take a slot on the log. Its result is dropped before the database closes.
    ///
    /// # Errors
    /// Those of `start` and of a write. `Directory` if there is an archiver already.
    pub fn start_archiver<T: Send + 'static>(&self, start: impl FnOnce(&Arc<Store>) -> Result<T>) -> Result<()> {
        self.open.start_archiver(start)
    }

    /// For `mainstay-backup`: whether `dir` has a database. Fails as [`Db::open`] if that would refuse the directory.
    #[doc(hidden)]
    pub fn exists(dir: &Path) -> Result<bool> {
        open::has_store(&Env::real(), dir)
    }

    /// For `mainstay-backup`: the store. The directory is in use until the result is dropped, too.
    #[doc(hidden)]
    #[must_use]
    pub fn shared_store(&self) -> Arc<Store> {
        Arc::clone(&self.open.store)
    }

    /// For `mainstay-backup`: returns the gate that can refuse the writes of this database.
    #[doc(hidden)]
    #[must_use]
    pub fn write_gate(&self) -> Arc<WriteGate> {
        Arc::clone(&self.open.gate)
    }

    /// For `mainstay-backup`: closes the database, and replaces its data with the store in `new`, which is within its scratch
    /// directory. No other process can open it in between.
    ///
    /// # Errors
    /// `InUse` if there is another clone, and those of [`Db::close`].
    #[doc(hidden)]
    pub fn replace(self, new: &Path) -> Result<()> {
        let dir = self.store().dir().to_owned();
        let mut open = Arc::into_inner(self.open).ok_or_else(|| crate::Error::InUse(dir.clone()))?;
        open.close()?;
        replace::replace(open.store.env(), &dir, new)
    }
}

impl IntoIterator for &Db {
    type Item = Result<Entry>;
    type IntoIter = Iter;

    fn into_iter(self) -> Iter {
        self.iter()
    }
}
