//! The tree: a log-structured merge tree of all committed records.
//!
//! Records go into a memtable in LSN order. Full memtables become tables of level 0 (`flush`), and `compaction` merges
//! those into deeper levels. The manifest lists the tables that belong to the tree. The tree starts no threads: callers
//! run `flush_step` and `compact_step`. Callers must only add committed records, because nothing can be removed from a
//! table again \[I2\].
//!
//! Lock order: flushing, the sweeper, compacting, manifest, published version. The applier comes before the published version.
//! The horizon and the damage list come last, and their locks are never held during I/O.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use arc_swap::Guard;

use crate::EpochStart;
use crate::batch::{Batch, Keyspace};
use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::Wake;
use crate::limits::{Options, TIMELINE_LSN_JUMP};
use crate::lsn::{CommitTs, HistoryFloor, Lsn, Position, TimedLsn};
use crate::open_files::FileWait;
use crate::record::{Record, RecordError, TimelineStart};
use crate::space::SpaceBudget;
use crate::suspects::SuspectFiles;
use crate::table::cache::BlockCache;
use crate::table::reader::{FileRemovalPermit, Table};
use crate::table::{parse_table_name, table_name};

mod changes;
mod checkpoint;
mod compaction;
mod copy;
mod damage;
#[cfg(feature = "sim")]
mod decoders;
mod excerpt;
mod expiry_filter;
mod floor;
mod flush;
mod flushed_ranges;
pub(crate) mod inspect;
mod manifest;
mod manifest_file;
mod memtable;
mod merge_cursor;
mod overlay;
mod pending;
mod pressure;
mod published;
mod range_index;
mod read_only;
mod repair;
mod retired;
mod scan;
mod scrub;
mod stats;
mod stop;
#[cfg(test)]
mod tests;
mod usage;
mod version;
mod view;
mod waste;

pub use changes::{Changes, KeyChange};
pub use checkpoint::{Checkpoint, PinnedTables, install_manifest};
pub(crate) use compaction::SweepStep;
pub use copy::{CheckpointFiles, TableCopy};
pub use damage::DamagedTable;
#[cfg(feature = "sim")]
pub(crate) use decoders::decoders;
pub(crate) use excerpt::{install_excerpt, main_tables};
pub use manifest::{ManifestSummary, manifest_tables};
pub(crate) use overlay::OverlayView;
pub(crate) use pending::UnappliedRecords;
pub use pressure::Cause;
pub use read_only::ReadOnly;
pub(crate) use repair::repair_closed;
pub use scan::{Scan, ScanEntry};
pub(crate) use scrub::TableScrub;
pub use stats::{DroppedStats, HeldStats, LevelStats, TreeStats};
pub use usage::{ChildUsage, Usage, UsageQuery, child_name};
pub use view::{Entry, Found, View};

use compaction::{CompactionState, Sweeper};
use damage::DamagedTables;
use expiry_filter::ExpiryFilter;
use manifest::{HISTORY, LAST_LEVEL, LeveledTable, ManifestState, TimelineEvent};
use manifest_file::Manifest;
use memtable::{ChunkPool, Memtable, RecordChanges};
use pressure::WritePressure;
use published::{PublishedState, ReadState};
use stats::TreeCounters;
use stop::StopState;
use version::{TableInLevel, TreeVersion};

#[derive(Debug)]
struct Applier {
    epochs: Vec<EpochStart>,
    timeline: Option<TimelineStart>,
}

/// A tree. Several threads can use it at the same time.
#[derive(Debug)]
pub struct Tree {
    env: Env,
    options: Options,
    tables_dir: PathBuf,
    cache: Arc<BlockCache>,
    stop: StopState,
    published: PublishedState,
    applier: Mutex<Applier>,
    manifest: Mutex<Manifest>,
    flushing: Mutex<()>,
    compacting: Mutex<CompactionState>,
    sweeper: Sweeper,
    horizon: floor::HistoryHorizon,
    damaged: DamagedTables,
    suspects: SuspectFiles,
    counters: TreeCounters,
    pressure: WritePressure,
    barrier: Barrier,
    space: OnceLock<Arc<SpaceBudget>>,
    flush_file: FileWait,
    merge_file: FileWait,
    pool: ChunkPool,
    pending_pool: ChunkPool,
    removal: Arc<FileRemovalPermit>,
    pub(crate) retired: retired::RetiredTables,
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.end();
    }
}

type BarrierFn = dyn Fn(Lsn) -> Result<()> + Send + Sync;

#[derive(Default)]
struct Barrier(OnceLock<Box<BarrierFn>>);

impl std::fmt::Debug for Barrier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Barrier")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each of these values is replaced as a whole, so it is valid even after a panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn manifest_dir(dir: &Path) -> PathBuf {
    dir.join("manifest")
}

fn tables_dir(dir: &Path) -> PathBuf {
    dir.join("tables")
}

fn check_readable(asked: Lsn, floor: Lsn, applied: Lsn) -> Result<()> {
    if asked > applied {
        return Err(Error::NotApplied { asked, applied });
    }
    if asked < floor {
        return Err(Error::HistoryGone { asked, floor });
    }
    Ok(())
}

impl Tree {
    /// Returns whether `dir` contains a tree.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn exists(env: &Env, dir: &Path) -> Result<bool> {
        manifest_file::exists(&*env.fs, &manifest_dir(dir))
    }

    /// Creates an empty tree in the data directory `dir`. `base` is the position before its first record, which is
    /// `Position::default()` for a new log. Everything is durable except the name of `dir`, which the caller must sync.
    ///
    /// # Errors
    /// `Directory` if there is a tree already, `DiskFull`, `Io`, `Stopped`.
    pub fn create(env: Env, dir: &Path, options: &Options, base: Position) -> Result<Self> {
        let stop = StopState::new(Arc::clone(&env.fatal));
        if Self::exists(&env, dir)? {
            let what = "contains a tree already; open it, or choose an empty directory".into();
            return Err(Error::Directory { path: dir.to_owned(), what });
        }
        for d in [tables_dir(dir), manifest_dir(dir)] {
            env.fs.create_dir_all(&d).map_err(|e| Error::io("create", &d, e))?;
        }
        env.fs.sync_dir(dir).map_err(|e| stop.fatal("sync", dir, &e))?;
        let state =
            ManifestState { flushed: base, floor: HistoryFloor::at(base.timed_lsn()), ..ManifestState::default() };
        let manifest = Manifest::create(&env.fs, &manifest_dir(dir), state, &stop)?;
        let tree = Self::with(env, dir, options, manifest, stop)?;
        tree.tidy()?;
        Ok(tree)
    }

    /// Opens the tree in the data directory `dir` as of its last flush. The caller then replays the log after
    /// [`Tree::flushed`]. Removes table files that the manifest does not name.
    ///
    /// # Errors
    /// `Directory` if there is no tree, `Corruption` if the manifest or a table is damaged, `Format`, `Io`, `Stopped`.
    /// Of each table, only footer, properties and range deletes are verified. Reads find damage in other parts.
    pub fn open(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        let tree = Self::open_unchanged(env, dir, options)?;
        tree.tidy()?;
        Ok(tree)
    }

    /// Opens the tree like [`Tree::open`], but changes nothing on disk, so that the caller can still refuse to start.
    /// Call [`Tree::tidy`] before anything else.
    pub(crate) fn open_unchanged(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        let stop = StopState::new(Arc::clone(&env.fatal));
        let manifest = Manifest::open(&env.fs, &manifest_dir(dir))?;
        Self::with(env, dir, options, manifest, stop)
    }

    /// Adds a hint to an error of the log if a damaged manifest may be the cause.
    pub(crate) fn explain(&self, e: Error) -> Error {
        lock(&self.manifest).explain(e)
    }

    /// Makes the manifest durable, and removes files that it does not name.
    pub(crate) fn tidy(&self) -> Result<()> {
        let mut manifest = lock(&self.manifest);
        manifest.settle(&self.stop)?;
        remove_unnamed(&self.env, &self.tables_dir, manifest.state())?;
        repair::remove_leftovers(&*self.env.fs, &self.tables_dir)?;
        manifest.remove_others()
    }

    fn with(env: Env, dir: &Path, options: &Options, mut manifest: Manifest, stop: StopState) -> Result<Self> {
        manifest.set_rotate_bytes(options.manifest_bytes);
        let tables_dir = tables_dir(dir);
        let cache = Arc::new(BlockCache::of(options));
        let state = manifest.state();
        let pool = Memtable::pool(options.memtable_bytes);
        let active = Memtable::new(options.memtable_bytes, &pool);
        let removal = Arc::default();
        let suspects = SuspectFiles::default();
        let mut version = TreeVersion::new(active, state, Arc::clone(&cache), options);
        let tables = open_tables(&env, &tables_dir, &cache, &removal, &suspects, state);
        version.change_tables(&[], &tables.map_err(|e| manifest.explain(e))?);
        let applier = Applier { epochs: state.epochs.clone(), timeline: state.timeline };
        let sweeper = Sweeper::new(state.floor.lsn);
        let published = PublishedState::new(version, state.flushed);
        let tree = Self {
            env,
            // With zero, no memtable could ever be frozen.
            options: Options { frozen_memtables_max: options.frozen_memtables_max.max(1), ..options.clone() },
            tables_dir,
            cache,
            stop,
            published,
            applier: Mutex::new(applier),
            manifest: Mutex::new(manifest),
            flushing: Mutex::new(()),
            compacting: Mutex::default(),
            sweeper,
            retired: retired::RetiredTables::default(),
            horizon: floor::HistoryHorizon::default(),
            damaged: DamagedTables::default(),
            suspects,
            counters: TreeCounters::default(),
            pressure: WritePressure::default(),
            barrier: Barrier::default(),
            space: OnceLock::new(),
            flush_file: FileWait::default(),
            merge_file: FileWait::default(),
            pool,
            pending_pool: UnappliedRecords::pool(options),
            removal,
        };
        tree.after_version_change();
        Ok(tree)
    }

    /// Adds the next committed record. New views see it.
    ///
    /// # Errors
    /// `Record` if it does not follow [`Tree::applied`], `Corruption` if its body is malformed, `Stopped`. The tree is
    /// unchanged after an error.
    pub fn apply(&self, record: &Record<'_>) -> Result<()> {
        self.stop.check()?;
        let mut applier = lock(&self.applier);
        let version = self.published.load();
        record.follows(&self.applied())?;
        let lsn = record.header.lsn;
        let malformed = |m: crate::codec::Malformed| Error::corruption(&self.tables_dir, 0, Some(lsn), m.0);
        let change = RecordChanges::of(record).map_err(malformed)?;
        let event = change.event;
        version.active.apply(record.position(), change).map_err(malformed)?;
        match event {
            Some(TimelineEvent::Epoch(e)) => applier.epochs.push(e),
            Some(TimelineEvent::Timeline(t)) => applier.timeline = Some(t),
            None => {}
        }
        self.published.set_applied(record.position());
        let full = version.active.bytes() >= self.options.memtable_bytes;
        if full && version.frozen.len() < self.options.frozen_memtables_max {
            self.freeze_active();
        }
        Ok(())
    }

    /// Adds the record that was just appended to the log at `at`, from its batch. Returns whether a memtable is full
    /// and must be flushed.
    ///
    /// # Errors
    /// `Record` if it does not follow [`Tree::applied`], `Stopped`. The tree is unchanged after an error.
    pub fn apply_batch(&self, at: Position, batch: &Batch) -> Result<bool> {
        self.stop.check()?;
        let _applier = lock(&self.applier);
        let version = self.published.load();
        let applied = self.applied();
        if at.lsn != applied.lsn.next() {
            return Err(RecordError::Discontinuous { epoch: at.epoch, lsn: at.lsn, after: applied.lsn }.into());
        }
        let malformed = |m: crate::codec::Malformed| Error::corruption(&self.tables_dir, 0, Some(at.lsn), m.0);
        version.active.apply(at, RecordChanges::of_batch(batch, at.lsn)).map_err(malformed)?;
        self.published.set_applied(at);
        if version.active.bytes() < self.options.memtable_bytes {
            return Ok(false);
        }
        if version.frozen.len() < self.options.frozen_memtables_max {
            self.freeze_active();
        }
        Ok(true)
    }

    /// Sets a function that makes the log durable up to an LSN. It runs before each flush: otherwise a crash could
    /// leave tables that are ahead of the log. Called once, at open.
    pub(crate) fn set_barrier(&self, barrier: impl Fn(Lsn) -> Result<()> + Send + Sync + 'static) {
        let _ = self.barrier.0.set(Box::new(barrier));
    }

    /// Sets the disk space that flushes and compactions must stay within. Called once, at open.
    pub(crate) fn set_space(&self, space: Arc<SpaceBudget>) {
        let _ = self.space.set(space);
    }

    /// Returns whether a flush is waiting because too many files are open.
    pub(crate) const fn flush_file(&self) -> &FileWait {
        &self.flush_file
    }

    /// Returns whether a compaction is waiting because too many files are open.
    pub(crate) const fn merge_file(&self) -> &FileWait {
        &self.merge_file
    }

    /// Returns true if the maximum number of frozen memtables is reached. Then call [`Tree::flush_step`] before adding
    /// records, or memory exceeds its limit.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.published.with(|v| v.frozen.len()) >= self.options.frozen_memtables_max
    }

    /// Returns true if a frozen memtable is waiting to be flushed.
    #[must_use]
    pub fn has_frozen(&self) -> bool {
        self.published.with(|v| !v.frozen.is_empty())
    }

    /// Returns the size in bytes of the next memtable to flush. This is the active one if none is frozen.
    pub(crate) fn next_flush_bytes(&self) -> u64 {
        self.published.with(|v| v.frozen.last().unwrap_or(&v.active).bytes()) as u64
    }

    /// Returns the size of all memtables in bytes.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.published.with(|v| v.memtables().map(|m| m.bytes() as u64).sum())
    }

    /// Returns the size at which a memtable is flushed, in bytes.
    pub(crate) const fn flush_bytes(&self) -> u64 {
        self.options.memtable_bytes as u64
    }

    /// Returns the size of the main tables in bytes.
    pub(crate) fn current_bytes(&self) -> u64 {
        self.published.with(|v| v.tables().map(|t| t.bytes()).sum())
    }

    /// Freezes the active memtable if scans have wasted enough steps on its deleted keys to justify a flush, and no other flush is waiting.
    pub fn freeze_crowded(&self) {
        if self.published.with(|v| v.frozen.is_empty() && v.flush_trigger.is_due(&v.active)) {
            self.freeze();
        }
    }

    /// Returns the signal with which scans request a call of [`Tree::freeze_crowded`].
    pub(crate) fn flush_wake(&self) -> Wake {
        self.version().flush_trigger.wake.clone()
    }

    /// Freezes the active memtable, whatever its size. Does nothing if it is empty.
    pub fn freeze(&self) {
        let _applier = lock(&self.applier);
        self.freeze_active();
    }

    /// Freezes the active memtable. The caller must hold the lock of the applier.
    fn freeze_active(&self) {
        if self.version().active.end().is_none() {
            return;
        }
        let next = Arc::new(Memtable::new(self.options.memtable_bytes, &self.pool).after(&self.version().active));
        self.change_version(|version| {
            let frozen = std::mem::replace(&mut version.active, next);
            version.frozen.insert(0, frozen);
        });
    }

    /// Returns the number of system keys with this first byte that were put since the tree was opened.
    pub(crate) fn system_puts(&self, kind: u8) -> u64 {
        self.published.with(|v| v.active.system_puts(kind))
    }

    /// Returns the position of the last added record.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.published.applied()
    }

    /// Returns the position up to which all records are in tables. The tree does not need the log before it.
    #[must_use]
    pub fn flushed(&self) -> Position {
        self.version().flushed
    }

    /// Returns the lowest LSN that [`Tree::view_at`] accepts.
    #[must_use]
    pub fn history_floor(&self) -> Lsn {
        self.version().floor.lsn
    }

    /// Returns the first record of each epoch, in ascending order.
    #[must_use]
    pub fn epoch_history(&self) -> Vec<EpochStart> {
        lock(&self.applier).epochs.clone()
    }

    /// Returns the first record after `lsn` that starts an epoch.
    #[must_use]
    pub fn epoch_start_after(&self, lsn: Lsn) -> Option<EpochStart> {
        lock(&self.applier).epochs.iter().find(|e| e.lsn > lsn).copied()
    }

    /// Returns the record that started the current timeline; `None` if the tree has none.
    #[must_use]
    pub fn timeline(&self) -> Option<TimelineStart> {
        lock(&self.applier).timeline
    }

    /// Returns the first LSN of a timeline that continues another one after `fork`, and whose start is applied.
    #[must_use]
    pub fn first_lsn_after(&self, fork: Lsn) -> Lsn {
        // It begins one or more jumps after the fork, and its first epoch follows at once.
        let near = self.epoch_start_after(fork).map_or_else(|| self.applied().lsn, |start| start.lsn);
        let jumps = (near.0.saturating_sub(fork.0) / TIMELINE_LSN_JUMP).max(1);
        Lsn(fork.0.saturating_add(jumps * TIMELINE_LSN_JUMP))
    }

    /// Returns a view of the newest data.
    #[must_use]
    pub fn view(&self) -> View {
        let ReadState { version, applied } = self.published.now();
        View::new(Guard::into_inner(version), applied.lsn, applied.ts)
    }

    /// Reads the newest version of a key, and calls `read` with its LSN and envelope if it has a value. This is cheaper
    /// than a view.
    ///
    /// # Errors
    /// `Corruption` with the damaged block, or `Io`. Other keys stay readable.
    pub(crate) fn get_with<R>(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        read: impl FnOnce(Lsn, &[u8]) -> R,
    ) -> Result<Option<R>> {
        let ReadState { version, applied } = self.published.now();
        view::look_up(&version, applied.lsn, &ExpiryFilter::at(applied.ts), keyspace, key, read)
    }

    /// Returns a view of the data at an older LSN, or of the newest data for `Lsn::MAX`. Expiry is evaluated as of that
    /// LSN. May read commit timestamps from a table file.
    ///
    /// # Errors
    /// `HistoryGone` below the history floor, `NotApplied` above the last added record, `Corruption`, `Io`.
    pub fn view_at(&self, lsn: Lsn) -> Result<View> {
        let ReadState { version, applied } = self.published.now();
        if lsn == Lsn::MAX || lsn == applied.lsn {
            return Ok(View::new(Guard::into_inner(version), applied.lsn, applied.ts));
        }
        check_readable(lsn, version.floor.lsn, applied.lsn)?;
        let ts = version.time_at(lsn)?;
        Ok(View::new(Guard::into_inner(version), lsn, ts))
    }

    /// Returns a view at an LSN that also shows the values that have expired, but that no record had deleted yet. It is much
    /// cheaper than [`Tree::view_at`], which searches for the time of the LSN.
    ///
    /// # Errors
    /// `HistoryGone` below the history floor, `NotApplied` above the last added record.
    pub fn view_with_expired(&self, lsn: Lsn) -> Result<View> {
        let ReadState { version, applied } = self.published.now();
        check_readable(lsn, version.floor.lsn, applied.lsn)?;
        Ok(View::new(Guard::into_inner(version), lsn, CommitTs(0)))
    }

    /// Returns a view of the data at an older time, which includes all records committed by then. May read commit
    /// timestamps from table files.
    ///
    /// # Errors
    /// `HistoryGone` before the history floor, `Corruption`, `Io`.
    pub fn view_at_time(&self, time: CommitTs) -> Result<View> {
        let ReadState { version, applied } = self.published.now();
        if time >= applied.ts {
            return Ok(View::new(Guard::into_inner(version), applied.lsn, applied.ts));
        }
        if time < version.floor.ts {
            // The floor itself is readable, so this time requires an LSN below it.
            return Err(Error::HistoryGone { asked: version.floor.lsn.prev(), floor: version.floor.lsn });
        }
        let TimedLsn { lsn, ts } = version.lsn_at(time)?;
        Ok(View::new(Guard::into_inner(version), lsn, ts))
    }

    pub(crate) const fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn tables_dir(&self) -> &Path {
        &self.tables_dir
    }

    /// Stops the tree after a failed sync \[I3\].
    pub(crate) fn sync_failed(&self, path: &Path, e: &std::io::Error) -> Error {
        self.stop.fatal("sync", path, e)
    }

    pub(crate) fn has_table_id(&self, id: u128) -> bool {
        self.published.with(|v| v.all_tables().any(|t| t.id() == id))
    }

    /// Returns the path of a table file. Pin the table first (see [`Tree::pinned_tables`]).
    #[must_use]
    pub fn table_path(&self, id: u128) -> PathBuf {
        self.tables_dir.join(table_name(id))
    }

    /// Forbids views and scans that outlive the tree to remove its files, because another tree may be opened in the
    /// directory. Waits for a removal in progress.
    pub(crate) fn end(&self) {
        self.removal.stop();
    }

    fn version(&self) -> Arc<TreeVersion> {
        self.published.version()
    }

    fn change_version(&self, change: impl FnOnce(&mut TreeVersion)) {
        self.published.change(self.env.clock.monotonic(), change);
        self.after_version_change();
    }

    /// Gives the block cache the memory that memtables do not need, and measures how much to slow down writers.
    fn after_version_change(&self) {
        let version = self.version();
        // Assume at least two memtables, so that the cache does not change its size with every flush. Memtables that
        // only readers still use count too.
        let memtables = version.memtables().count().max(2);
        self.cache.set_share(self.options.table_memory_bytes(memtables, self.held_memtable_bytes()));
        self.pressure.measure(&version, &self.options, self.env.clock.monotonic());
    }

    fn random_id(env: &Env) -> u128 {
        u128::from(env.rng.next_u64()) << 64 | u128::from(env.rng.next_u64())
    }

    /// Opens a table that a flush or a merge has written.
    fn open_output(&self, output: &LeveledTable) -> Result<TableInLevel> {
        let table = self.open_table(output, &self.table_path(output.file.id), output.level == LAST_LEVEL)?;
        Ok(TableInLevel { level: output.level, table })
    }

    /// Opens a new table, or a new file of an existing one, at `path`. `bottom` is true for the deepest level.
    fn open_table(&self, placed: &LeveledTable, path: &Path, bottom: bool) -> Result<Arc<Table>> {
        let id = placed.file.id;
        let table = Table::open(&self.env.fs, path, &self.cache)?.of_tree(&self.removal, &self.suspects);
        let version = self.version();
        let table = match version.all_tables().find(|t| t.id() == id) {
            Some(old) => table.in_place_of(old),
            None => table,
        };
        if bottom {
            table.mark_bottom();
        }
        Ok(Arc::new(table))
    }
}

/// Opens the tables that the manifest names.
fn open_tables(
    env: &Env,
    dir: &Path,
    cache: &Arc<BlockCache>,
    removal: &Arc<FileRemovalPermit>,
    suspects: &SuspectFiles,
    state: &ManifestState,
) -> Result<Vec<TableInLevel>> {
    let deepest = state.tables.iter().map(|p| p.level).filter(|l| *l < HISTORY).max().unwrap_or_default();
    let mut tables = Vec::new();
    for LeveledTable { level, file } in state.tables.iter() {
        let path = dir.join(table_name(file.id));
        let table = Table::open(&env.fs, &path, cache)?.of_tree(removal, suspects);
        if table.id() != file.id || table.bytes() != file.bytes {
            return Err(Error::corruption(&path, 0, None, "the file is not the table in the manifest"));
        }
        let bottom = *level > 0 && *level == deepest;
        if bottom {
            table.mark_bottom();
        }
        tables.push(TableInLevel { level: *level, table: Arc::new(table) });
    }
    Ok(tables)
}

fn remove_unnamed(env: &Env, dir: &Path, state: &ManifestState) -> Result<()> {
    let names = env.fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let unnamed = |id: &u128| state.tables.get(*id).is_none();
    for id in names.iter().filter_map(|n| parse_table_name(n)).filter(unnamed) {
        let path = dir.join(table_name(id));
        env.fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))?;
    }
    Ok(())
}
