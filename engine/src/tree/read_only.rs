//! Reads a tree without changing anything on disk, such as a checkpoint or the tables of a stopped store. Records that
//! are only in the log are not visible.

use std::path::Path;
use std::sync::Arc;

use super::manifest::whole_state;
use super::memtable::Memtable;
use super::version::TreeVersion;
use super::{Tree, View, open_tables, tables_dir};
use crate::env::Env;
use crate::error::Result;
use crate::limits::Options;
use crate::lsn::{Lsn, Position};
use crate::suspects::SuspectFiles;
use crate::table::cache::BlockCache;

/// A tree that is opened for reading only. Do not open the directory of a running store, because that store removes
/// table files. Open a checkpoint instead.
#[derive(Debug)]
pub struct ReadOnly(Tree);

impl ReadOnly {
    /// Opens the tree in the directory `dir`.
    ///
    /// # Errors
    /// As [`Tree::open`].
    pub fn open(env: Env, dir: &Path, options: &Options) -> Result<Self> {
        Tree::open_unchanged(env, dir, options).map(Self)
    }

    /// Returns a view of a checkpoint whose tables are in `dir`, and whose manifest has this content. Unlike
    /// [`ReadOnly::open`], it needs no other file.
    ///
    /// # Errors
    /// `Corruption` if the manifest or a table is damaged, `Format`, `Io`.
    pub fn view_of(env: &Env, dir: &Path, options: &Options, manifest: &[u8]) -> Result<View> {
        let state = whole_state(manifest)?;
        let cache = Arc::new(BlockCache::of(options));
        let active = Memtable::new(options.memtable_bytes, &Memtable::pool(options.memtable_bytes));
        let tables = open_tables(env, &tables_dir(dir), &cache, &Arc::default(), &SuspectFiles::default(), &state)?;
        let mut version = TreeVersion::new(active, &state, cache, options);
        version.change_tables(&[], &tables);
        Ok(View::new(Arc::new(version), state.flushed.lsn, state.flushed.ts))
    }

    /// Returns the position of the last record in the tree.
    #[must_use]
    pub fn position(&self) -> Position {
        self.0.flushed()
    }

    /// Returns the lowest LSN that [`ReadOnly::view_at`] accepts.
    #[must_use]
    pub fn history_floor(&self) -> Lsn {
        self.0.history_floor()
    }

    /// Returns a view of the newest data.
    #[must_use]
    pub fn view(&self) -> View {
        self.0.view()
    }

    /// Returns a view of the data at an older LSN.
    ///
    /// # Errors
    /// As [`Tree::view_at`].
    pub fn view_at(&self, lsn: Lsn) -> Result<View> {
        self.0.view_at(lsn)
    }
}
