//! Tables that a node reads from the repository until it has fetched them.
//!
//! An instant restore creates a data directory without its tables. [`RemoteTables`] is the file system of the node that
//! opens it: a table that does not exist locally is read from the repository. Meanwhile, `fetch` downloads whole tables. A
//! table becomes a local file only after its hash was verified.
//!
//! Known limit: unlike a full restore, the node cannot do without a table whose damage it finds later.

mod blocking_reader;
mod create;
mod fetch;
mod list;
mod offered;
mod point;
mod table;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_engine::Env;
use mainstay_engine::fs::{File, Fs, LockGuard, OpenMode};
use mainstay_engine::store::final_if_sync;
use parking_lot::Mutex;

use crate::catalog::base::table_path;
use crate::error::{Error, Result};
use crate::repository::Repository;
use blocking_reader::BlockingReader;
pub(crate) use create::{END_BYTES, create, naming_table, read_base};
pub use fetch::FetchTask;
use list::{RemoteTableEntry, RemoteTableList};
pub use offered::OfferedBase;
pub use point::NodeRestorePoint;
pub(crate) use point::point_name;
use table::RemoteTable;

/// Ends the name of a table that is being fetched.
const UNFINISHED: &str = "fetch";
/// Time without progress after which failures mean that the node cannot fetch its tables.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// Number of bytes from which the speed is estimated. Small tables arrive first, and say nothing about it.
const ESTIMATE_BYTES: u64 = 16 << 20;

/// What a node still has to fetch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingFetch {
    /// URL of the repository, without credentials.
    pub repository: String,
    /// Number of tables that are not local yet.
    pub tables: u64,
    /// Number of bytes that remain to be fetched.
    pub bytes: u64,
    /// Estimated time to fetch the rest, if the repository answers.
    pub time: Option<Duration>,
    /// Why the last attempt to fetch a table failed, if it did.
    pub error: Option<String>,
}

/// A file system in which some tables are still in a repository. Everything else is passed on to the real one. Clones share
/// their state.
#[derive(Clone, Debug)]
pub struct RemoteTables {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    dir: PathBuf,
    reader: Arc<BlockingReader>,
    /// The tables that are not local, and their links in checkpoints.
    tables: Mutex<BTreeMap<PathBuf, Arc<RemoteTable>>>,
    progress: Mutex<Progress>,
    /// The part of the reserved space that a transfer has taken.
    transferred: AtomicU64,
}

/// The tables that are not local.
struct Unfetched {
    tables: u64,
    /// Number of their bytes that have not arrived.
    bytes: u64,
}

#[derive(Debug, Default)]
struct Progress {
    /// When fetching started, and the number of bytes fetched since.
    started: Duration,
    bytes: u64,
    /// When fetching last made progress. The bytes of a table that has failed before do not count, because it may be damaged.
    advanced: Duration,
    error: Option<String>,
}

impl RemoteTables {
    /// Returns the file system for the data directory `dir`, or `None` if all its tables are local. The caller must have
    /// locked the directory. `connect` opens the repository with a URL, and no request is sent yet.
    ///
    /// # Errors
    /// `Damaged` or `NewerFormat` if the list of the tables cannot be used, `Url`, or an error of the file system.
    pub fn open(env: &Env, dir: &Path, connect: impl FnOnce(&str) -> Result<Repository>) -> Result<Option<Self>> {
        let tables = dir.join("tables");
        let Some(list) = RemoteTableList::read(&*env.fs, &tables)? else { return Ok(None) };
        for name in env.fs.list(&tables).map_err(Error::io("list", &tables))? {
            if Path::new(&name).extension().is_some_and(|e| e == UNFINISHED) {
                let path = tables.join(name);
                env.fs.remove_file(&path).map_err(Error::io("remove", &path))?;
            }
        }
        Self::new(env, dir, connect(&list.repository)?, list.tables).map(Some)
    }

    fn new(env: &Env, dir: &Path, repository: Repository, entries: Vec<RemoteTableEntry>) -> Result<Self> {
        let reader = Arc::new(BlockingReader::new(repository)?);
        let mut tables = BTreeMap::new();
        for entry in entries {
            let path = table_path(dir, entry.table.id.0);
            if !env.fs.exists(&path).map_err(Error::io("look up", &path))? {
                tables.insert(path, Arc::new(RemoteTable::new(entry, &reader)));
            }
        }
        let dir = dir.join("tables");
        let tables = Mutex::new(tables);
        let progress = Mutex::new(Progress { advanced: env.clock.monotonic(), ..Progress::default() });
        Ok(Self {
            inner: Arc::new(Inner { env: env.clone(), dir, reader, tables, progress, transferred: AtomicU64::new(0) }),
        })
    }

    /// Returns what is not fetched yet, or `None` if all tables are local.
    #[must_use]
    pub fn remaining(&self) -> Option<RemainingFetch> {
        let Unfetched { tables, bytes } = self.unfetched();
        if tables == 0 {
            return None;
        }
        let error = self.error();
        let progress = self.inner.progress.lock();
        let elapsed = self.inner.env.clock.monotonic().saturating_sub(progress.started).as_secs_f64();
        let seconds = bytes as f64 * elapsed / progress.bytes as f64;
        let is_known = progress.bytes >= bytes.clamp(1, ESTIMATE_BYTES) && error.is_none();
        Some(RemainingFetch {
            repository: self.inner.reader.repository.url().to_owned(),
            tables,
            bytes,
            time: Duration::try_from_secs_f64(seconds).ok().filter(|_| is_known),
            error,
        })
    }

    /// Whether all tables are local.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.inner.tables.lock().keys().any(|path| self.is_table(path))
    }

    /// Whether fetching has made no progress for some seconds, and fails. A slow repository does not count.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.is_waiting() && self.error().is_some() && !self.is_complete()
    }

    /// Records how much of the disk a transfer takes that would replace all tables. It takes the reserved space first.
    pub fn set_transferred_bytes(&self, bytes: u64) {
        self.inner.transferred.store(bytes, Ordering::Relaxed);
    }

    /// Whether fetching has made no progress for some seconds.
    fn is_waiting(&self) -> bool {
        self.inner.env.clock.monotonic() >= self.inner.progress.lock().advanced + STALLED_AFTER
    }

    fn error(&self) -> Option<String> {
        let error = self.inner.progress.lock().error.clone();
        error.or_else(|| self.inner.reader.silence().filter(|_| self.is_waiting()))
    }

    fn unfetched(&self) -> Unfetched {
        let mut unfetched = Unfetched { tables: 0, bytes: 0 };
        for (_, table) in self.inner.tables.lock().iter().filter(|(path, _)| self.is_table(path)) {
            unfetched.tables += 1;
            unfetched.bytes += table.bytes_left();
        }
        unfetched
    }

    /// Whether `path` is in the directory of the tables, and so is not a link in a checkpoint.
    fn is_table(&self, path: &Path) -> bool {
        path.parent() == Some(&self.inner.dir)
    }

    fn remote(&self, path: &Path) -> Option<Arc<RemoteTable>> {
        self.inner.tables.lock().get(path).cloned()
    }

    fn fs(&self) -> &dyn Fs {
        &*self.inner.env.fs
    }
}

/// Ends the process if `error` is a failed sync of `path`, because a node runs on that disk \[I3\].
fn final_if_not_synced(env: &Env, path: &Path, error: Error) -> Error {
    let Error::NotSynced { source, .. } = error else { return error };
    final_if_sync(env, mainstay_engine::Error::failed_sync(path, source)).into()
}

impl Fs for RemoteTables {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match self.remote(path) {
            Some(table) if mode == OpenMode::Read => Ok(table),
            _ => self.fs().open(path, mode),
        }
    }

    fn open_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        self.fs().open_direct(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.fs().create_dir_all(path)
    }

    fn turn_off_copy_on_write(&self, path: &Path) -> io::Result<()> {
        self.fs().turn_off_copy_on_write(path)
    }

    /// A table that replaces another one was verified by the engine, so it is local from now on.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs().rename(from, to)?;
        self.inner.tables.lock().retain(|path, _| path != to && !path.starts_with(from));
        Ok(())
    }

    /// Links to remote tables are only in memory. Checkpoints do not outlive the process either.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut tables = self.inner.tables.lock();
        match tables.get(from).cloned() {
            Some(table) => {
                tables.insert(to.to_owned(), table);
                Ok(())
            }
            None => self.fs().hard_link(from, to),
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let is_remote = self.inner.tables.lock().remove(path).is_some();
        if is_remote { Ok(()) } else { self.fs().remove_file(path) }
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.fs().remove_dir_all(path)?;
        self.inner.tables.lock().retain(|table, _| !table.starts_with(path));
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = self.fs().list(path)?;
        let tables = self.inner.tables.lock();
        let remote = tables.keys().filter(|table| table.parent() == Some(path)).filter_map(|table| table.file_name());
        names.extend(remote.map(|name| name.to_string_lossy().into_owned()));
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        if self.remote(path).is_some() { Ok(true) } else { self.fs().exists(path) }
    }

    fn keep_dir(&self, path: &Path) -> io::Result<()> {
        self.fs().keep_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.fs().sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        self.fs().lock(path)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.fs().resolve(path)
    }

    fn modified(&self, path: &Path) -> io::Result<std::time::SystemTime> {
        self.fs().modified(path)
    }

    /// The space for the remaining tables is not free, even while the repository is down.
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let reserved = self.unfetched().bytes.saturating_sub(self.inner.transferred.load(Ordering::Relaxed));
        Ok(self.fs().free_bytes(path)?.saturating_sub(reserved))
    }

    fn open_files_max(&self) -> u64 {
        self.fs().open_files_max()
    }
}
