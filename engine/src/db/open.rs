//! Opens and closes the store of a [`Db`](super::Db), with its lock and its threads.

use std::any::Any;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use super::transaction::TransactionThread;
use super::{REPOSITORY_KEY, WriteGate};
use crate::batch::Keyspace;
use crate::directory::{CREATING, NODE_LOCK, NOT_DATA, PROMISE, REMOTE, RESTORING, SCRATCH_DIR, STANDBY};
use crate::exec::{Progress, Wake, Worker, WorkerThread};
use crate::expiry::{self, Expiry, IndexSweep};
use crate::fs::{LockGuard, create_dir_synced};
use crate::limits::RETAINED_LOG_BYTES;
use crate::log::Slot;
use crate::record::TimelineStart;
use crate::store::{Identity, Store, Workers, unless_short};
use crate::{Env, Error, Lsn, Options, Result, TimelineId};

/// Time between two checks for expired keys. Reads do not depend on it.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why the store has stopped.
type Failure = Arc<OnceLock<String>>;

#[derive(Debug)]
pub(super) struct OpenDb {
    pub(super) store: Arc<Store>,
    pub(super) transaction: TransactionThread,
    /// Whether any key may have a time to live. If none does, a scan need not read the clock.
    pub(super) has_ttl: AtomicBool,
    pub(super) gate: Arc<WriteGate>,
    failure: Failure,
    archiver: Mutex<ArchiverSlot>,
    /// `None` after closing.
    threads: Option<Threads>,
    // Last field: the lock must be released after everything else is dropped.
    _lock: Box<dyn LockGuard>,
}

#[derive(Debug)]
enum ArchiverSlot {
    /// No archiver runs. If the data has a repository, the slot retains the log, so that the archive gets no gap.
    Absent {
        _slot: Option<Slot>,
    },
    Running {
        _guard: Box<dyn Any + Send>,
    },
}

/// Dropping this stops the threads in the order of the fields.
#[derive(Debug)]
struct Threads {
    _expirer: WorkerThread,
    _workers: Workers,
}

impl OpenDb {
    pub(super) fn new(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        let failure = Failure::default();
        let noted = Arc::clone(&failure);
        let env = Env { fatal: Arc::new(move |why| drop(noted.set(why.to_owned()))), ..env };
        // A refused directory must not get a lock file.
        has_store(&env, dir)?;
        create_dir_synced(&*env.fs, dir)?;
        // A node writes to the directory before it takes the lock of the store.
        let lock = crate::directory::lock(&env, dir, NODE_LOCK)?;
        if !has_store(&env, dir)? {
            let first = Options { segment_bytes: options.first_segment_bytes(), ..options.clone() };
            drop(Store::create(env.clone(), dir, &first, Identity::random(&env))?);
        }
        let has_log_limit = options.has_log_limit || options.retained_log_bytes != RETAINED_LOG_BYTES;
        let store = Arc::new(Store::open_embedded(env, dir, &Options { has_log_limit, ..options.clone() })?);
        store.enable_space_reclaim(options);
        crate::directory::clear(store.env(), &dir.join(SCRATCH_DIR))?;
        store.follow_wall_clock();
        begin(&store)?;
        // An unreadable key counts, too.
        let has_keys = |kind| store.view().scan_prefix(Keyspace::SYSTEM, &[kind], false).next().is_some();
        // The log of an outage stays until the backups start. It must not fill the disk of a program that never starts them.
        let log_bytes = store.log().disk_usage().bytes;
        let slot = has_keys(REPOSITORY_KEY).then(|| store.log().slot_with_allowance("archiver", Lsn::ZERO, log_bytes));
        let has_ttl = AtomicBool::new(has_keys(expiry::INDEX));
        let workers = store.start_background()?;
        let expirer = Expirer {
            store: Arc::clone(&store),
            failure: Arc::clone(&failure),
            expiry: Expiry::default(),
            sweep: IndexSweep::new(expiry::INDEX),
        };
        let expirer = WorkerThread::spawn("expiry", Wake::new(), expirer);
        let expirer = expirer.map_err(|e| Error::io("start a thread for", dir, e))?;
        let threads = Some(Threads { _expirer: expirer, _workers: workers });
        let archiver = Mutex::new(ArchiverSlot::Absent { _slot: slot });
        Ok(Self {
            store,
            transaction: Default::default(),
            has_ttl,
            gate: Default::default(),
            failure,
            archiver,
            threads,
            _lock: lock,
        })
    }

    /// Fails after a failed sync of any file \[I3\]. The log and the tree each track only their own files.
    pub(super) fn check_running(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |why| Err(Error::Stopped(why.clone())))
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        if self.transaction.is_inside() {
            return Err(Error::InTransaction);
        }
        self.gate.check()?;
        self.check_running()
    }

    /// Lets a read in a transaction see the writes before it, which may still be waiting for their sync.
    #[inline]
    pub(super) fn catch_up(&self) -> Result<()> {
        if self.transaction.is_inside() && self.store.applied().get() < self.store.appended().get() {
            // The transaction must not commit a result that is based on an older state.
            self.store.sync().inspect_err(|e| drop(self.failure.set(e.to_string())))?;
        }
        Ok(())
    }

    pub(super) fn start_archiver<T: Send + 'static>(&self, start: impl FnOnce(&Arc<Store>) -> Result<T>) -> Result<()> {
        self.check_writable()?;
        let mut archiver = self.archiver.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*archiver, ArchiverSlot::Running { .. }) {
            return Err(refuse(self.store.dir(), "its backups are running already"));
        }
        self.store.append_epoch_start(self.store.log().last().epoch.next())?;
        self.store.sync()?;
        *archiver = ArchiverSlot::Running { _guard: Box::new(start(&self.store)?) };
        Ok(())
    }

    pub(super) fn close(&mut self) -> Result<()> {
        let Some(threads) = self.threads.take() else { return Ok(()) };
        drop(threads);
        // The next start needs the log that the archiver cannot upload now.
        self.store.log().keep_slots();
        *self.archiver.get_mut().unwrap_or_else(PoisonError::into_inner) = ArchiverSlot::Absent { _slot: None };
        let tidied = self.check_running().and_then(|()| unless_short(self.store.tidy_up()));
        self.store.close().and(tidied).and_then(|_| self.check_running())
    }
}

impl Drop for OpenDb {
    fn drop(&mut self) {
        // `Db::close` is the way to see an error. The next start recovers as after a crash.
        let _ = self.close();
    }
}

fn refuse(dir: &Path, what: impl Into<String>) -> Error {
    Error::Directory { path: dir.to_owned(), what: what.into() }
}

/// Whether a directory contains a store. Fails if a database must neither open it nor create one there.
pub(super) fn has_store(env: &Env, dir: &Path) -> Result<bool> {
    let names = match env.fs.list(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(false),
        listed => listed.map_err(|e| Error::io("open", dir, e))?,
    };
    let has = |name: &str| names.iter().any(|n| n == name);
    if has(PROMISE) || has(STANDBY) {
        let what = "it belongs to a node of a cluster, and a write here would bypass replication; connect with \
                    mainstay-client, or restore a backup into another directory";
        return Err(refuse(dir, what));
    }
    if Identity::read(env, dir)?.is_some() {
        let remote = dir.join("tables").join(REMOTE);
        if env.fs.exists(&remote).map_err(|e| Error::io("look for", &remote, e))? {
            return Err(refuse(
                dir,
                "only a node can fetch the tables of an instant restore; restore without --instant",
            ));
        }
        return Ok(true);
    }
    if has(RESTORING) {
        return Err(refuse(dir, "it contains an unfinished restore; wait for it, or run the same command again"));
    }
    match names.iter().find(|name| !has(CREATING) && !NOT_DATA.contains(&name.as_str())) {
        Some(name) => {
            Err(refuse(dir, format!("it contains {name:?} but no database; choose an empty or new directory")))
        }
        None => Ok(false),
    }
}

/// Writes what the first primary of new or restored data would write, so that nodes and repositories can continue this log.
fn begin(store: &Store) -> Result<()> {
    let last = store.log().last();
    if store.tree().epoch_history().last().is_some_and(|start| start.epoch == last.epoch) {
        return Ok(());
    }
    let epoch = last.epoch.next();
    if last.lsn == Lsn::ZERO {
        let Identity { cluster, timeline } = store.identity();
        let start = TimelineStart { cluster, timeline, parent: TimelineId(0), fork: Lsn::ZERO };
        store.append_timeline_start(epoch, start, Lsn(1))?;
    }
    store.append_epoch_start(epoch)?;
    store.sync().map(drop)
}

/// Deletes expired keys, and the stale entries of their index.
struct Expirer {
    store: Arc<Store>,
    failure: Failure,
    expiry: Expiry,
    sweep: IndexSweep,
}

impl Worker for Expirer {
    fn step(&mut self) -> Progress {
        if self.failure.get().is_some() {
            return Progress::Done;
        }
        let store = &self.store;
        let epoch = self.store.log().last().epoch;
        // Writers get the same errors from their own calls.
        let has_deleted = matches!(self.expiry.delete_due(store, epoch, &|_, _, _| Ok(())), Ok(Some(_)));
        let has_swept = self.sweep.is_due(store) && self.sweep.step(store, epoch).is_ok();
        if (has_deleted || has_swept) && store.sync().is_ok() {
            Progress::Worked
        } else {
            Progress::Sleep(EXPIRY_INTERVAL)
        }
    }
}
