//! A tree for some of the keys of a checkpoint, whose table files may lack all other blocks; see [`crate::restore::Excerpt`].
//!
//! It keeps no history, and never merges: it only rewrites tables that it has flushed itself.

use std::path::Path;
use std::sync::Arc;

use super::manifest::{HISTORY, ManifestState, whole_state};
use super::manifest_file::Manifest;
use super::stop::StopState;
use super::version::TreeVersion;
use super::{Tree, View, manifest_dir, tables_dir};
use crate::batch::Keyspace;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::lsn::{CommitTs, HistoryFloor, Lsn};
use crate::table::cache::CachePolicy;
use crate::table::cursor::TableCursor;
use crate::table::internal_prefix;
use crate::table::reader::Table;

/// Maximum number of tables that are sampled at once. Their filters must fit into memory.
const SAMPLED_MAX: usize = 64;

/// Returns the IDs of the tables in a checkpoint's manifest, without those of the history.
pub(crate) fn main_tables(manifest: &[u8]) -> Result<Vec<u128>> {
    Ok(whole_state(manifest)?.tables.iter().filter(|t| t.level != HISTORY).map(|t| t.file.id).collect())
}

/// Creates the manifest of a tree that has only some tables of a checkpoint, or that is empty.
pub(crate) fn install_excerpt(env: &Env, dir: &Path, manifest: Option<&[u8]>, tables: &[u128]) -> Result<()> {
    let mut state: ManifestState = manifest.map(whole_state).transpose()?.unwrap_or_default();
    state.tables.retain(|id| tables.contains(&id));
    // Below this floor, flushes and rewrites drop every version but the newest.
    state.floor = HistoryFloor { lsn: Lsn::MAX, ts: CommitTs(0) };
    for dir in [tables_dir(dir), manifest_dir(dir)] {
        env.fs.create_dir_all(&dir).map_err(|e| Error::io("create", &dir, e))?;
    }
    Manifest::create(&env.fs, &manifest_dir(dir), state, &StopState::new(Arc::clone(&env.fatal))).map(drop)
}

/// Iterates over the tables with records after an LSN, newest first.
fn flushed_after(version: &TreeVersion, lsn: Lsn) -> impl Iterator<Item = &Arc<Table>> {
    version.tables().filter(move |table| table.properties().max_lsn > lsn)
}

impl Tree {
    /// Returns a view of the newest data at a time. [`Tree::view`] would wait for a record above the floor.
    pub(crate) fn excerpt_view(&self, ts: CommitTs) -> View {
        View::new(self.version(), self.applied().lsn, ts)
    }

    /// Reads the blocks of a table that a scan of a prefix reads, and so verifies their checksums.
    pub(crate) fn verify_prefix(&self, id: u128, prefix: &[u8]) -> Result<()> {
        let Some(table) = self.version().tables().find(|t| t.id() == id).cloned() else { return Ok(()) };
        let bounds = Arc::new(internal_prefix(Keyspace::USER, prefix));
        let mut cursor = TableCursor::new(table, bounds, false, CachePolicy::Keep);
        while cursor.advance()? {}
        Ok(())
    }

    /// Returns the size of the tables with records after an LSN.
    pub(crate) fn bytes_after(&self, lsn: Lsn) -> u64 {
        flushed_after(&self.version(), lsn).map(|table| table.bytes()).sum()
    }

    /// Rewrites the tables with records after an LSN if later records have replaced most of their data.
    pub(crate) fn shrink_after(&self, lsn: Lsn) -> Result<()> {
        // A handle would keep the file of a table after its rewrite, so collect only the IDs.
        let ids: Vec<u128> = flushed_after(&self.version(), lsn).take(SAMPLED_MAX).map(|table| table.id()).collect();
        for id in ids {
            let version = self.version();
            let Some(table) = version.tables().find(|t| t.id() == id) else { continue };
            if self.useless_bytes(&version, table, version.floor)? > table.bytes() / 2 {
                self.rewrite_at_once(&version, id)?;
            }
        }
        Ok(())
    }
}
