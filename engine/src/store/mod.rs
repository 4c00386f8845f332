//! The store: a write-ahead log and the tree built from it, in one data directory.
//!
//! In a node, the replication rule decides what is committed; in an embedded store, the store's own durable log does.
//! Readers never see a record above the commit LSN \[I2\].

mod apply;
mod cluster_clock;
mod damage;
#[cfg(feature = "sim")]
mod decoders;
mod disk_space;
mod evidence;
mod group;
mod identity;
mod maintain;
mod pace;
mod pending;
mod repair;
mod scrub;
mod scrub_progress;
mod session;
mod stalls;
mod stats;
mod transact;
mod workers;
mod write;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, Weak};

#[cfg(feature = "sim")]
pub(crate) use decoders::decoders;
pub(crate) use disk_space::unless_short;
pub use evidence::KnownWatermarks;
pub use group::WriteGroup;
pub use identity::Identity;
pub use pace::SizeClass;
pub use repair::ClosedStore;
pub use scrub::{ScrubPass, ScrubStats};
pub use session::{RenewedSession, WriteId};
pub use stalls::{StallStats, Stalls};
pub use stats::StoreStats;
pub use transact::{Newest, Transacted};
pub use workers::Workers;
pub use write::Written;

use crate::batch::Keyspace;
use crate::directory::CREATING;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::Wake;
use crate::fault::{Bug, planted};
use crate::fs::{LockGuard, OpenMode};
use crate::limits::Options;
use crate::log::{Log, Recovered};
use crate::lsn::{CommitTs, Lsn, Position, TimelineId};
use crate::record::Kind;
use crate::space::SpaceBudget;
use crate::tree::{Checkpoint, Found, Tree, View};
use crate::watermark::Watermark;
use crate::{EpochStart, EpochStartLsn};
pub(crate) use evidence::{read_evidence, remove as remove_evidence};

/// What an embedded write survives once the call has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Synced to disk: survives a power loss. Visible on return.
    Synced,
    /// Handed to the operating system: survives the end of the process, but not a power loss. Visible on return.
    Written,
    /// Kept in memory for up to 64 KiB or, with background threads, 5 ms: the end of the process may lose it,
    /// together with everything after it. Visible on return.
    Buffered,
}

/// An open data directory. Share it in an `Arc`; all methods take `&self`.
///
/// # Threads
/// A store starts no thread by itself. A node calls [`Store::start_workers`], and an embedded store
/// [`Store::start_background`]. Without either, the caller does the work with [`Store::maintain_step`].
///
/// | thread | runs in | work |
/// |---|---|---|
/// | `log-writer` | a node | writes and syncs the log; embedded writers do that themselves |
/// | `log-preparer` | an embedded store | prepares the next log segment |
/// | `applier` | a node | adds committed records to the tree; embedded writers do that themselves |
/// | `log-flusher` | an embedded store | hands buffered records to the operating system |
/// | `flush` | both | flushes memtables, and prepares and releases log segments |
/// | `compaction`, `compaction-2`, … | both | the first runs compactions, and the others help with large ones |
/// | `damage`, `scrub` | both | verify the files in which a read has met damage, and all files at intervals |
// Lock order: `order`, `truncating`, `applier`, `reclaimer`, `evidence`, and then the locks of the log and the tree, whose
// modules give their own order. `pending` comes after `order` and before those of the log and the tree. A group commit
// already holds the log, so it only tries `truncating` and `applier`.
#[derive(Debug)]
pub struct Store {
    env: Env,
    dir: PathBuf,
    identity: Mutex<Identity>,
    log: Arc<Log>,
    tree: Arc<Tree>,
    recovered: Recovered,
    committed: Watermark,
    applied: Watermark,
    clock: Mutex<cluster_clock::ClusterClock>,
    /// Serializes writers from checking conditions to assigning the LSN.
    order: Mutex<()>,
    /// Lower epochs are [closed](Store::close_epoch). Changes only while `order` is held.
    first_open_epoch: AtomicU64,
    pending: pending::UnappliedLog,
    pending_bytes_max: usize,
    applier: Mutex<apply::Applier>,
    /// A commit holds this or `order`, and a truncation holds both. So no record is committed while it is being
    /// truncated \[I8\].
    truncating: Mutex<()>,
    evidence: Mutex<KnownWatermarks>,
    /// Wakes the thread `log-writer` of a node.
    wake_log: Wake,
    after_syncs: Mutex<Option<Weak<dyn Fn() + Send + Sync>>>,
    wake_apply: Wake,
    throttle: pace::WriteThrottle,
    space: Arc<SpaceBudget>,
    headroom: disk_space::WriteHeadroom,
    reclaimer: disk_space::SpaceReclaimer,
    scrub: scrub::ScrubState,
    saved_damage: damage::SavedDamageList,
    wake_memtable_flush: Wake,
    wake_compaction: Wake,
    /// Wakes the additional compaction threads.
    wake_helpers: Vec<Wake>,
    wake_log_flush: Wake,
    /// Wakes the thread `log-preparer` of an embedded store.
    wake_preparer: Wake,
    /// Set while the thread `log-flusher` has been woken for buffered records but has not run yet.
    flusher_awaited: AtomicBool,
    /// How much longer new sessions last, as set by [`Store::prolong_sessions`].
    session_extra_us: AtomicU64,
    // Last field: the lock must be released after everything else is dropped.
    _lock: Box<dyn LockGuard>,
}

pub(crate) fn lock_directory(env: &Env, dir: &Path) -> Result<Box<dyn LockGuard>> {
    crate::directory::lock(env, dir, "LOCK")
}

/// Starts creating a store, and removes what an interrupted attempt left behind. Files of a store without an identity
/// and without the marker belong to a checkpoint or to a damaged store: they are never touched.
pub(crate) fn begin_creation(env: &Env, dir: &Path) -> Result<()> {
    let refused = |what: &str| Err(Error::Directory { path: dir.to_owned(), what: what.into() });
    if Identity::read(env, dir)?.is_some() {
        return refused("contains a store already; open it or choose another directory");
    }
    let mark = dir.join(CREATING);
    let interrupted = env.fs.exists(&mark).map_err(|e| Error::io("look for", &mark, e))?;
    for part in ["log", "tables", "manifest"] {
        let path = dir.join(part);
        if !env.fs.exists(&path).map_err(|e| Error::io("look for", &path, e))? {
            continue;
        }
        let holds = !env.fs.list(&path).map_err(|e| Error::io("list", &path, e))?.is_empty();
        if holds && !interrupted && !planted(Bug::ClearAnything) {
            return refused(
                "contains files of a store but no IDENTITY, so it is a checkpoint or a damaged store; nothing was changed; \
                 choose another directory, or move the files away",
            );
        }
    }
    if !interrupted {
        env.fs.open(&mark, OpenMode::CreateNew).map_err(|e| Error::io("create", &mark, e))?;
        // The marker must be durable before any other file exists.
        env.fs.sync_dir(dir).map_err(|source| Error::Io { action: "sync", path: dir.to_owned(), source })?;
    }
    for part in ["log", "tables", "manifest"] {
        crate::directory::clear(env, &dir.join(part))?;
    }
    remove_evidence(env, dir)
}

/// Removes the marker: the store is complete.
pub(crate) fn end_creation(env: &Env, dir: &Path) -> Result<()> {
    let mark = dir.join(CREATING);
    match env.fs.remove_file(&mark) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(Error::io("remove", &mark, e)),
        // If a crash brought the marker back, a later loss of the identity would look like an interrupted creation.
        Ok(()) => env.fs.sync_dir(dir).map_err(|source| Error::Io { action: "sync", path: dir.to_owned(), source }),
    }
}

/// Ends the process if the error is a failed sync \[I3\], since the file may look intact on the next read and still
/// be lost. Returns `Stopped` then, and any other error unchanged.
pub fn final_if_sync(env: &Env, e: Error) -> Error {
    match e {
        Error::Io { action: "sync", path, source } => {
            let why = format!("cannot sync {}: {source}", path.display());
            (env.fatal)(&why);
            Error::Stopped(why)
        }
        other => other,
    }
}

impl Store {
    /// Creates a new store in `dir`, which must be absent or not contain a store.
    ///
    /// # Errors
    /// `Directory` if a store exists already, `InUse`, `DiskFull`, `Io`; `Stopped` after a failed sync, which ends
    /// the process.
    pub fn create(env: Env, dir: &Path, options: &Options, identity: Identity) -> Result<Self> {
        Self::make(env.clone(), dir, options, identity).map_err(|e| final_if_sync(&env, e))
    }

    fn make(env: Env, dir: &Path, options: &Options, identity: Identity) -> Result<Self> {
        crate::fs::create_dir_synced(&*env.fs, dir)?;
        let lock = lock_directory(&env, dir)?;
        begin_creation(&env, dir)?;
        Tree::create(env.clone(), dir, options, Position::default())?;
        drop(Log::open(&env, dir, options, Lsn::ZERO, Position::default())?);
        identity.write(&env, dir)?;
        end_creation(&env, dir)?;
        Self::open_locked(env, dir, options, identity, lock)
    }

    /// Opens an existing store: recovers the log and loads the tree. Committed records that had not been flushed are
    /// applied again once the commit LSN is raised.
    ///
    /// # Errors
    /// `Directory` if there is no store, `Format`, `InUse`, `Corruption`, `Io`. After `Corruption` nothing has been
    /// changed.
    pub fn open(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        let missing = || Error::Directory { path: dir.to_owned(), what: "contains no store".into() };
        if !env.fs.exists(dir).map_err(|e| Error::io("open", dir, e))? {
            return Err(missing());
        }
        let lock = lock_directory(&env, dir)?;
        let identity = Identity::read_from(&*env.fs, dir)?.ok_or_else(missing)?;
        end_creation(&env, dir).map_err(|e| final_if_sync(&env, e))?;
        Self::open_locked(env.clone(), dir, options, identity, lock).map_err(|e| final_if_sync(&env, e))
    }

    /// Opens a store that commits by its own log: every recovered record is committed and visible. Do not use it for
    /// a node, where the replication rule decides.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_embedded(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        let store = Self::open(env, dir, options)?;
        store.set_committed(store.log.last().lsn);
        store.apply_committed()?;
        Ok(store)
    }

    fn open_locked(
        env: Env,
        dir: &Path,
        options: &Options,
        identity: Identity,
        lock: Box<dyn LockGuard>,
    ) -> Result<Self> {
        let evidence = KnownWatermarks::read(&env, dir)?;
        let tree = Arc::new(Tree::open_unchanged(env.clone(), dir, options)?);
        let flushed = tree.flushed();
        let known_durable = flushed.lsn.max(evidence.durable);
        let opened = Log::open(&env, dir, options, known_durable, flushed);
        let (log, recovered) = opened.map_err(|e| tree.explain(e))?;
        // Unnamed files may be removed only now: the log has confirmed that the manifest is complete.
        tree.tidy()?;
        // Keep the directories open, so that a later sync cannot fail for lack of a file handle.
        for dir in [dir.to_owned(), dir.join("log"), dir.join("tables"), dir.join("manifest")] {
            env.fs.keep_dir(&dir).map_err(|e| Error::io("open", &dir, e))?;
        }
        log.set_suspects(tree.suspects().clone());
        let log = Arc::new(log);
        let committed = flushed.lsn.max(evidence.committed.min(log.last().lsn));
        let store = Self {
            dir: dir.to_owned(),
            identity: Mutex::new(identity),
            applier: Mutex::new(apply::Applier::default()),
            committed: Watermark::new(committed),
            applied: Watermark::new(flushed.lsn),
            clock: Mutex::default(),
            pending: pending::UnappliedLog::default(),
            pending_bytes_max: pending::bytes_max(options),
            order: Mutex::new(()),
            first_open_epoch: AtomicU64::new(0),
            truncating: Mutex::new(()),
            evidence: Mutex::new(evidence),
            wake_log: Wake::new(),
            after_syncs: Mutex::default(),
            wake_apply: Wake::new(),
            throttle: pace::WriteThrottle::default(),
            space: Arc::new(SpaceBudget::new(&env.fs, dir, options)),
            headroom: disk_space::WriteHeadroom::default(),
            reclaimer: disk_space::SpaceReclaimer::new(),
            scrub: scrub::ScrubState::recall(&env, dir),
            saved_damage: damage::SavedDamageList::default(),
            wake_memtable_flush: tree.flush_wake(),
            wake_compaction: Wake::new(),
            wake_helpers: (1..options.merge_threads).map(|_| Wake::new()).collect(),
            wake_log_flush: Wake::new(),
            wake_preparer: Wake::new(),
            flusher_awaited: AtomicBool::new(false),
            session_extra_us: AtomicU64::new(0),
            env,
            log,
            tree,
            recovered,
            _lock: lock,
        };
        // Flushes during recovery may use the disk reserve, so the space limits are set afterwards.
        store.apply_committed()?;
        store.tree.set_space(Arc::clone(&store.space));
        store.log.set_space(Arc::clone(&store.space));
        // Records may be applied before they are durable. A flush syncs the log first, so that no table is ever ahead
        // of it.
        let log = Arc::clone(&store.log);
        store.tree.set_barrier(move |lsn| log.sync_to(lsn));
        store.recall_damage()?;
        Ok(store)
    }

    /// The data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The environment the store was opened with.
    #[must_use]
    pub const fn env(&self) -> &Env {
        &self.env
    }

    /// The cluster and the timeline of this directory.
    #[must_use]
    pub fn identity(&self) -> Identity {
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the new timeline in `IDENTITY`, after its `TimelineStart` record was appended.
    ///
    /// # Errors
    /// `DiskFull`, `Io`, `Stopped`.
    pub fn set_timeline(&self, timeline: TimelineId) -> Result<()> {
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        let next = Identity { timeline, ..*identity };
        next.write(&self.env, &self.dir).map_err(|e| self.final_if_sync(e))?;
        // Publish the new timeline only after it is durable.
        *identity = next;
        Ok(())
    }

    /// What recovery found at open.
    #[must_use]
    pub const fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    /// The log, for tail readers and slots.
    #[must_use]
    pub const fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// The LSM tree that indexes the log.
    #[must_use]
    pub const fn tree(&self) -> &Arc<Tree> {
        &self.tree
    }

    /// Highest LSN appended, durable or not.
    #[must_use]
    pub fn appended(&self) -> &Watermark {
        self.log.appended()
    }

    /// Highest LSN synced to this disk.
    #[must_use]
    pub fn durable(&self) -> &Watermark {
        self.log.durable()
    }

    /// Highest LSN known to be committed.
    #[must_use]
    pub const fn committed(&self) -> &Watermark {
        &self.committed
    }

    /// Highest LSN visible to reads.
    #[must_use]
    pub const fn applied(&self) -> &Watermark {
        &self.applied
    }

    /// Returns the current value of a key; `None` if it is absent, deleted or expired. To read several keys at one
    /// point in time, use [`Store::view`].
    ///
    /// # Errors
    /// `Corruption` naming the damaged block, or `Io`. Other keys remain readable.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Found>> {
        self.get_with(keyspace, key, |lsn, envelope| Found { lsn, envelope: envelope.to_vec() })
    }

    /// [`Store::get`] without copying: calls `read` with the version and the value envelope if the key has a value.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub(crate) fn get_with<R>(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        read: impl FnOnce(Lsn, &[u8]) -> R,
    ) -> Result<Option<R>> {
        self.tree.get_with(keyspace, key, read)
    }

    /// A consistent view of everything applied so far.
    #[must_use]
    pub fn view(&self) -> View {
        self.tree.view()
    }

    /// A view at an earlier LSN.
    ///
    /// # Errors
    /// `HistoryGone` below the history floor, `NotApplied` above the applied LSN.
    pub fn view_at(&self, lsn: Lsn) -> Result<View> {
        self.tree.view_at(lsn)
    }

    /// A view at an earlier time: at the newest record committed by then.
    ///
    /// # Errors
    /// `HistoryGone` before the history floor.
    pub fn view_at_time(&self, time: CommitTs) -> Result<View> {
        self.tree.view_at_time(time)
    }

    /// LSN of the `EpochStart` record of every epoch in this log, ascending, the not yet applied ones included.
    ///
    /// # Errors
    /// Those of reading the log.
    pub fn epochs(&self) -> Result<Vec<EpochStartLsn>> {
        loop {
            // Read the position before the history: records applied in between are then found twice, not never.
            let applied = self.tree.applied().lsn;
            match self.epochs_after(applied, self.tree.epoch_history()) {
                // The records were applied, flushed and released in the meantime: start over.
                Err(Error::LogGone { .. }) if self.tree.applied().lsn > applied => {}
                other => return other,
            }
        }
    }

    /// Adds the epochs that begin in the log above `applied`.
    fn epochs_after(&self, applied: Lsn, in_tree: Vec<EpochStart>) -> Result<Vec<EpochStartLsn>> {
        let mut epochs: Vec<_> = in_tree.into_iter().map(EpochStartLsn::from).collect();
        let mut reader = self.log.reader(applied.next())?;
        while let Some(chunk) = reader.next(self.log.last().lsn, 1 << 20)? {
            for record in chunk.records() {
                let h = record?.header;
                let is_new = epochs.last().is_none_or(|last| last.epoch < h.epoch);
                if h.kind == Kind::EpochStart && is_new {
                    epochs.push(EpochStartLsn { epoch: h.epoch, lsn: h.lsn });
                }
            }
        }
        Ok(epochs)
    }

    /// Truncates uncommitted records above `lsn` and saves them under `diverged/`.
    ///
    /// # Errors
    /// `BelowCommit` \[I8\]. Any other error stops the store.
    pub fn truncate_above(&self, lsn: Lsn) -> Result<Option<crate::log::CutTail>> {
        self.cut_above(lsn, false)
    }

    /// [`Store::truncate_above`]. `acknowledged`: clients may have been told that the records were written, and the name of
    /// the saved file says so.
    ///
    /// # Errors
    /// As [`Store::truncate_above`].
    pub fn cut_above(&self, lsn: Lsn, acknowledged: bool) -> Result<Option<crate::log::CutTail>> {
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let _cutting = self.truncating.lock().unwrap_or_else(PoisonError::into_inner);
        let committed = self.committed.get().max(self.tree.applied().lsn);
        // Held during the whole truncation: the evidence file must never name a truncated record.
        let mut saved = self.evidence.lock().unwrap_or_else(PoisonError::into_inner);
        let lowered = KnownWatermarks { durable: saved.durable.min(lsn), committed: saved.committed.min(lsn) };
        if lsn >= committed && lowered != *saved {
            lowered.write(&self.env, &self.dir).map_err(|e| self.final_if_sync(e))?;
            *saved = lowered;
        }
        self.log.cut_above(lsn, committed, acknowledged)
    }

    /// Creates a checkpoint in the new directory `to`: hard links to the tables of everything applied so far.
    ///
    /// # Errors
    /// As [`Tree::checkpoint`].
    pub fn checkpoint(&self, to: &Path) -> Result<Checkpoint> {
        self.tree.checkpoint(to)
    }

    /// Syncs everything and records how far the log is durable. Call it once, after the workers have stopped. Open
    /// views and scans stay readable, but no longer remove files, since another store may own the directory by then.
    ///
    /// # Errors
    /// `DiskFull`, `Io`, `Stopped`.
    pub fn close(&self) -> Result<()> {
        self.tree.end();
        self.save_damage(self.tree.suspects().names())?;
        self.log.close()?;
        self.apply_committed()?;
        self.save_evidence()
    }

    /// Stops the store if the error is a failed sync \[I3\]: the file may look intact afterwards and still be lost.
    fn final_if_sync(&self, e: Error) -> Error {
        match e {
            Error::Io { action: "sync", path, source } => self.tree.sync_failed(&path, &source),
            other => other,
        }
    }

    /// Updates the evidence file if the durable or the commit LSN has advanced.
    pub(crate) fn save_evidence(&self) -> Result<()> {
        let mut saved = self.evidence.lock().unwrap_or_else(PoisonError::into_inner);
        let now = KnownWatermarks { durable: self.log.durable().get(), committed: self.committed.get() };
        if now.durable > saved.durable || now.committed > saved.committed {
            now.write(&self.env, &self.dir).map_err(|e| self.final_if_sync(e))?;
            *saved = now;
        }
        Ok(())
    }
}
