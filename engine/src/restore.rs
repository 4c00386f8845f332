//! Builds a store from the tables of a base backup or another node, and from replayed records.
//!
//! The caller fetches the files. The identity is written last, so that an interrupted restore does not leave a store
//! \[I11\].

mod excerpt;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::Keyspace;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::{Progress, Wake, Worker, WorkerThread};
use crate::limits::{Options, first_lsn_of_timeline};
use crate::log::Log;
use crate::lsn::{Epoch, Lsn, Position};
use crate::record::{Record, TimelineStart};
use crate::store::{Identity, final_if_sync, unless_short};
use crate::tree::Tree;

pub use excerpt::Excerpt;

/// The initial content of a store that is being built.
enum InitialContent<'a> {
    /// The tables of this manifest.
    Manifest(&'a [u8]),
    /// No data. The first record follows this position.
    After(Position),
    /// The listed tables of a manifest, or no data without a manifest.
    Excerpt(Option<&'a [u8]>, &'a [u128]),
}

/// How often the replay checks for full memtables, per memtable of replayed records.
const CHECKS_PER_MEMTABLE: usize = 16;

/// Builds a store from tables and replayed records. The log is only created at the end: after an interruption, the
/// restore starts again from the same tables, so a log would only cost time.
#[derive(Debug)]
pub struct Builder {
    env: Env,
    dir: PathBuf,
    options: Options,
    // Stops before the tree is dropped.
    flusher: Option<WorkerThread>,
    wake_flusher: Wake,
    tree: Arc<Tree>,
    unchecked_bytes: usize,
}

struct Flusher(Arc<Tree>);

impl Worker for Flusher {
    fn step(&mut self) -> Progress {
        // The replaying thread runs into the same error when it has to wait for this flush.
        self.0.flush_step().unwrap_or(Progress::Idle)
    }
}

/// Where a new timeline joins the restored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Junction {
    /// The last restored record.
    pub last: Position,
    /// The first record of the new timeline.
    pub first: Position,
}

impl Builder {
    /// Starts building in `dir`, where the tables of the base backup already are, synced, as
    /// `tables/{id:032x}.table`. `manifest` is the content of its manifest. Without one the store starts empty, for a
    /// history that is replayed from the first record.
    ///
    /// # Errors
    /// `Directory` if `dir` contains a store, `Corruption` if the manifest is damaged or a table is missing,
    /// `DiskFull`, `Io`; `Stopped` after a failed sync, which ends the process.
    pub fn create(env: Env, dir: &Path, options: &Options, manifest: Option<&[u8]>) -> Result<Self> {
        let start = manifest.map_or(InitialContent::After(Position::default()), InitialContent::Manifest);
        Self::begin(env.clone(), dir, options, start).map_err(|e| final_if_sync(&env, e))
    }

    /// Starts building a store without the data of the records up to `at`: an empty store whose LSNs begin there, or one
    /// that measures how fast the later records are replayed.
    ///
    /// # Errors
    /// As [`Builder::create`].
    pub fn create_incomplete(env: Env, dir: &Path, options: &Options, at: Position) -> Result<Self> {
        Self::begin(env.clone(), dir, options, InitialContent::After(at)).map_err(|e| final_if_sync(&env, e))
    }

    fn begin(env: Env, dir: &Path, options: &Options, start: InitialContent<'_>) -> Result<Self> {
        crate::fs::create_dir_synced(&*env.fs, dir)?;
        if Identity::read(&env, dir)?.is_some() {
            let what = "contains a store already; choose another directory".into();
            return Err(Error::Directory { path: dir.to_owned(), what });
        }
        crate::store::remove_evidence(&env, dir)?;
        match start {
            InitialContent::Manifest(bytes) => crate::tree::install_manifest(&env, dir, bytes)?,
            InitialContent::After(at) => drop(Tree::create(env.clone(), dir, options, at)?),
            InitialContent::Excerpt(manifest, tables) => crate::tree::install_excerpt(&env, dir, manifest, tables)?,
        }
        let tree = Arc::new(Tree::open(env.clone(), dir, options)?);
        let wake_flusher = Wake::new();
        // Without the thread, the replay is only slower.
        let flusher = WorkerThread::spawn("flush", wake_flusher.clone(), Flusher(Arc::clone(&tree))).ok();
        let options = options.clone();
        Ok(Self { env, dir: dir.to_owned(), options, flusher, wake_flusher, tree, unchecked_bytes: 0 })
    }

    /// The position of the last record.
    #[must_use]
    pub fn position(&self) -> Position {
        self.tree.applied()
    }

    /// Returns the value of a key with its envelope, as of the last record.
    ///
    /// # Errors
    /// Those of the tree.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.tree.get_with(keyspace, key, |_, envelope| envelope.to_vec())
    }

    /// Whether any key with this prefix has a value so far.
    ///
    /// # Errors
    /// Those of the tree.
    pub fn has_prefix(&self, keyspace: Keyspace, prefix: &[u8]) -> Result<bool> {
        Ok(self.tree.view().scan_prefix(keyspace, prefix, false).next().transpose()?.is_some())
    }

    /// Applies one record.
    ///
    /// # Errors
    /// `Record` if it does not continue the store, and those of the tree.
    pub fn replay(&mut self, record: &Record<'_>) -> Result<()> {
        self.tree.apply(record)?;
        self.limit_memory(record.bytes.len())
    }

    /// Flushes, and merges up to 64 MiB of tables if the disk has room. Otherwise, data that is restored and backed up again and
    /// again would gain tables each time.
    ///
    /// # Errors
    /// Those of the tree.
    pub fn compact(&mut self) -> Result<()> {
        self.tree.flush_all()?;
        unless_short(self.tree.compact_small()).map(drop)
    }

    /// Wakes the flusher for full memtables, and flushes on this thread if too many are full.
    fn limit_memory(&mut self, added_bytes: usize) -> Result<()> {
        self.unchecked_bytes += added_bytes;
        if self.unchecked_bytes > self.options.memtable_bytes / CHECKS_PER_MEMTABLE {
            self.unchecked_bytes = 0;
            if self.tree.has_frozen() {
                self.wake_flusher.wake();
            }
            while self.tree.needs_flush() {
                self.tree.flush_step()?;
            }
        }
        Ok(())
    }

    /// Flushes everything, and creates the log that continues after it.
    fn create_log(&mut self) -> Result<Log> {
        self.flusher = None;
        self.tree.flush_all()?;
        let end = self.tree.flushed();
        let created = Log::open(&self.env, &self.dir, &self.options, end.lsn, end);
        created.map(|(log, _)| log).map_err(|e| final_if_sync(&self.env, e))
    }

    /// Completes a restore: starts a new timeline, flushes and syncs everything, and writes the identity. Returns the
    /// restored position and the first position of the new timeline. Its LSNs are far above `used`, the highest LSN that
    /// other timelines are known to have reached.
    ///
    /// # Errors
    /// `DiskFull`, `Io`; `Stopped` after a failed sync, which ends the process.
    pub fn finish(
        mut self,
        identity: Identity,
        parent: crate::TimelineId,
        epoch: Epoch,
        used: Lsn,
    ) -> Result<Junction> {
        let log = self.create_log()?;
        let landed = log.last();
        let start = TimelineStart { cluster: identity.cluster, timeline: identity.timeline, parent, fork: landed.lsn };
        let first = first_lsn_of_timeline(landed.lsn, used);
        let first = log.append_timeline(epoch, self.env.clock.wall(), &start, first)?;
        // No table may be ahead of the log.
        log.sync_to(first.lsn)?;
        let mut reader = log.reader(first.lsn)?;
        let chunk = reader.next(first.lsn, usize::MAX)?;
        let missing = || Error::Stopped("the first record of the timeline cannot be read".into());
        for record in chunk.ok_or_else(missing)?.records() {
            self.tree.apply(&record?)?;
        }
        self.tree.flush_all()?;
        log.close()?;
        self.write_identity(identity)?;
        Ok(Junction { last: landed, first })
    }

    /// Completes the copy of another node's data, on the same timeline.
    ///
    /// # Errors
    /// `DiskFull`, `Io`; `Stopped` after a failed sync, which ends the process.
    pub fn finish_seed(mut self, identity: Identity) -> Result<()> {
        self.create_log()?.close()?;
        self.write_identity(identity)
    }

    fn write_identity(&self, identity: Identity) -> Result<()> {
        identity.write(&self.env, &self.dir).map_err(|e| final_if_sync(&self.env, e))
    }
}
