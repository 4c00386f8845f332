//! Checkpoints: copies of the tree at one position, made of hard links.
//!
//! A checkpoint contains no copied data. `CURRENT` is written last, so an incomplete checkpoint does not open as a
//! tree.

use std::path::Path;
use std::sync::Arc;

use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::Progress;
use crate::lsn::Position;
use crate::table::{TableFile, table_name};

use super::manifest::{ManifestState, whole_state};
use super::manifest_file::{Manifest, encode_state};
use super::stop::StopState;
use super::version::TreeVersion;
use super::{Tree, lock, manifest_dir, tables_dir};

/// A finished checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The checkpoint contains all records up to this position.
    pub position: Position,
    /// The table files.
    pub tables: Vec<TableFile>,
    /// The manifest, see [`super::manifest_tables`].
    pub manifest: Vec<u8>,
}

/// The flushed tables of a tree at one position. Their files are kept until this is dropped.
#[derive(Clone)]
pub struct PinnedTables {
    /// The tables contain all records up to this position.
    pub position: Position,
    /// The table files. See [`Tree::table_path`].
    pub tables: Vec<TableFile>,
    /// The manifest of a tree that has only these tables.
    pub manifest: Vec<u8>,
    _pin: Arc<TreeVersion>,
}

impl std::fmt::Debug for PinnedTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PinnedTables").field("position", &self.position).field("tables", &self.tables.len()).finish()
    }
}

/// The state in the manifest, and a version with the same tables, which keeps their files.
struct FlushedState {
    state: ManifestState,
    pin: Arc<TreeVersion>,
}

impl Tree {
    /// Flushes all records that were added before the call.
    ///
    /// # Errors
    /// As [`Tree::flush_step`].
    pub fn flush_all(&self) -> Result<()> {
        let target = self.applied().lsn;
        while self.flushed().lsn < target {
            if self.flush_step()? == Progress::Idle {
                self.freeze();
            }
        }
        Ok(())
    }

    /// Returns the current tables and keeps their files. Does not flush.
    #[must_use]
    pub fn pinned_tables(&self) -> PinnedTables {
        let FlushedState { state, pin } = self.flushed_state();
        let manifest = encode_state(&state).bytes;
        let tables = state.tables.iter().map(|t| t.file).collect();
        PinnedTables { position: state.flushed, tables, manifest, _pin: pin }
    }

    fn flushed_state(&self) -> FlushedState {
        let manifest = lock(&self.manifest);
        FlushedState { state: manifest.state().clone(), pin: self.version() }
    }

    /// Flushes the tree, and creates the directory `to` with a copy of it. `to` must be on the same file system, and
    /// its parent must exist. The checkpoint is durable when this returns.
    ///
    /// After a crash, `to` may exist without containing a tree (`Tree::exists`). Remove it before the next attempt.
    ///
    /// # Errors
    /// `Directory` if `to` exists, `DiskFull`, `Io` (`to` is removed then), `Stopped`.
    pub fn checkpoint(&self, to: &Path) -> Result<Checkpoint> {
        self.stop.check()?;
        let fs = &self.env.fs;
        if fs.exists(to).map_err(|e| Error::io("look for", to, e))? {
            let what = "exists already; choose a new directory for the checkpoint".into();
            return Err(Error::Directory { path: to.to_owned(), what });
        }
        self.flush_all()?;
        let FlushedState { state, pin: _pin } = self.flushed_state();
        if let Err(e) = self.link_tables(to, &state) {
            // If this fails, `to` still contains no tree, because `CURRENT` is missing.
            let _ = fs.remove_dir_all(to);
            return Err(e);
        }
        let manifest = encode_state(&state).bytes;
        let tables = state.tables.iter().map(|t| t.file).collect();
        Ok(Checkpoint { position: state.flushed, tables, manifest })
    }

    fn link_tables(&self, to: &Path, state: &ManifestState) -> Result<()> {
        let fs = &self.env.fs;
        let sync = |dir: &Path| fs.sync_dir(dir).map_err(|e| self.stop.fatal("sync", dir, &e));
        let tables = tables_dir(to);
        let manifest = manifest_dir(to);
        for dir in [&tables, &manifest] {
            fs.create_dir_all(dir).map_err(|e| Error::io("create", dir, e))?;
        }
        for placed in state.tables.iter() {
            let link = tables.join(table_name(placed.file.id));
            fs.hard_link(&self.table_path(placed.file.id), &link).map_err(|e| Error::io("link", &link, e))?;
        }
        sync(&tables)?;
        sync(to)?;
        let parent = to.parent().unwrap_or(to);
        sync(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })?;
        Manifest::create(fs, &manifest, state.clone(), &self.stop).map(drop)
    }
}

/// Installs the manifest of a checkpoint in the data directory `dir`, whose tables exist and are synced. Afterwards
/// `dir` contains a tree.
///
/// # Errors
/// `Corruption` if the manifest is damaged, `DiskFull`, `Io`, `Stopped`.
pub fn install_manifest(env: &Env, dir: &Path, bytes: &[u8]) -> Result<()> {
    let stop = StopState::new(Arc::clone(&env.fatal));
    let state = whole_state(bytes)?;
    let manifest = manifest_dir(dir);
    env.fs.create_dir_all(&manifest).map_err(|e| Error::io("create", &manifest, e))?;
    env.fs.sync_dir(dir).map_err(|e| stop.fatal("sync", dir, &e))?;
    Manifest::create(&env.fs, &manifest, state, &stop).map(drop)
}
