//! Replaces the file of a damaged table with an intact copy.
//!
//! Tables never change, so any file with the id, length and hash from the manifest is an intact copy, for example one
//! from a checkpoint or a base backup. The copy is written under a temporary name, synced, verified and opened before
//! it is renamed over the damaged file. After a crash the table is either damaged as before, or repaired.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::manifest::LEVELS;
use super::manifest_file::Manifest;
use super::stop::StopState;
use super::{Tree, lock, manifest_dir, tables_dir};
use crate::env::Env;
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::fs::{Fs, OpenMode, read_exact_at};
use crate::table::reader::Table;
use crate::table::{TableFile, table_name, verify_table};

/// Size of reads and writes in bytes.
const COPY_BYTES: u64 = 1 << 20;
const SUFFIX: &str = "repair.tmp";

impl Tree {
    /// Replaces the file of table `id` with a copy of `source`, another file of the same table. Then failed reads and
    /// compactions of this table work again. Running reads continue to use the old file.
    ///
    /// # Errors
    /// `Directory` if the tree has no such table; `Corruption` with the path of `source` if that is damaged or another
    /// table; `DiskFull`, `Io`. The tree is unchanged then. `Stopped` after a failed sync.
    pub(crate) fn repair_table(&self, id: u128, source: &Path) -> Result<()> {
        self.stop.check()?;
        let file = self.named(id)?;
        let copy = verified_copy(&self.env, &self.tables_dir, &file, source, &self.stop)?;
        // While this lock is held, no compaction can start, move the table or delete it.
        let mut compacting = lock(&self.compacting);
        if let Err(e) = self.named(id) {
            let _ = self.env.fs.remove_file(&copy);
            return Err(e);
        }
        compacting.cancel_merge_of(id);
        // Open the copy before the rename: if opening it failed afterwards, readers would keep the damaged file.
        let table = self.open_copy(id, &copy).inspect_err(|_| {
            let _ = self.env.fs.remove_file(&copy);
        })?;
        put_in_place(&self.env.fs, &self.tables_dir, id, &copy, &self.stop)?;
        self.change_version(|version| version.replace_table(&table));
        self.damaged.forget(id);
        Ok(())
    }

    /// Opens the copy that will replace the table's file.
    fn open_copy(&self, id: u128, copy: &Path) -> Result<Arc<Table>> {
        let placed = lock(&self.manifest).state().tables.get(id);
        let placed = placed.ok_or_else(|| unknown(&self.tables_dir, id))?;
        let bottom = placed.level > 0 && usize::from(placed.level) + 1 == LEVELS;
        self.open_table(&placed, copy, bottom)
    }

    /// Returns the table with this id from the manifest.
    fn named(&self, id: u128) -> Result<TableFile> {
        let manifest = lock(&self.manifest);
        let found = manifest.state().tables.get(id).map(|p| p.file);
        found.ok_or_else(|| unknown(&self.tables_dir, id))
    }
}

fn unknown(dir: &Path, id: u128) -> Error {
    Error::Directory { path: dir.to_owned(), what: format!("has no table {id:032x}; compaction may have replaced it") }
}

/// As [`Tree::repair_table`], for a data directory that no process has open. This also works if the damage prevents the
/// tree from being opened. The caller must hold the lock of the directory.
///
/// # Errors
/// As [`Tree::repair_table`], and errors of reading the manifest.
pub(crate) fn repair_closed(env: &Env, dir: &Path, id: u128, source: &Path) -> Result<()> {
    let stop = StopState::new(Arc::clone(&env.fatal));
    let manifest = Manifest::open(&env.fs, &manifest_dir(dir))?;
    let tables = tables_dir(dir);
    let file = manifest.state().tables.get(id).map(|p| p.file);
    let file = file.ok_or_else(|| unknown(&tables, id))?;
    remove_leftovers(&*env.fs, &tables)?;
    let copy = verified_copy(env, &tables, &file, source, &stop)?;
    put_in_place(&env.fs, &tables, id, &copy, &stop)
}

/// Copies `source` to a temporary file next to the tables, syncs it and verifies it. After an error the copy is
/// removed. The name is random, because another repair of the same table may be running.
fn verified_copy(env: &Env, dir: &Path, file: &TableFile, source: &Path, stop: &StopState) -> Result<PathBuf> {
    let fs = &env.fs;
    let path = dir.join(format!("{:032x}.{:016x}.{SUFFIX}", file.id, env.rng.next_u64()));
    let done = copy(fs, source, &path, file.bytes, stop).and_then(|()| {
        if planted(Bug::RepairUnverified) {
            return Ok(());
        }
        match verify_table(fs, &path) {
            Ok(copied) if copied == *file => Ok(()),
            Ok(_) => Err(Error::corruption(source, 0, None, "this is an intact table, but not the one to repair")),
            // The damage was found in the copy, but it comes from the source.
            Err(Error::Corruption { offset, lsn, what, .. }) => Err(Error::corruption(source, offset, lsn, what)),
            Err(e) => Err(e),
        }
    });
    match done {
        Ok(()) => Ok(path),
        Err(e) => {
            let _ = fs.remove_file(&path);
            Err(e)
        }
    }
}

fn copy(fs: &Arc<dyn Fs>, source: &Path, to: &Path, bytes: u64, stop: &StopState) -> Result<()> {
    let from = fs.open(source, OpenMode::Read).map_err(|e| Error::io("open", source, e))?;
    let len = from.len().map_err(|e| Error::io("measure", source, e))?;
    if len != bytes {
        let what = format!("the file has {len} bytes, but the table to repair has {bytes}");
        return Err(Error::corruption(source, 0, None, what));
    }
    let file = fs.open(to, OpenMode::CreateNew).map_err(|e| Error::io("create", to, e))?;
    let mut buffer = Vec::new();
    let mut at = 0;
    while at < bytes {
        buffer.resize(usize::try_from((bytes - at).min(COPY_BYTES)).unwrap_or_default(), 0);
        read_exact_at(&*from, &mut buffer, at).map_err(|e| Error::io("read", source, e))?;
        file.write_all_at(&buffer, at).map_err(|e| Error::io("write", to, e))?;
        at += buffer.len() as u64;
    }
    file.sync_data().map_err(|e| stop.fatal("sync", to, &e))
}

fn put_in_place(fs: &Arc<dyn Fs>, dir: &Path, id: u128, copy: &Path, stop: &StopState) -> Result<()> {
    let path = dir.join(table_name(id));
    fs.rename(copy, &path).map_err(|e| {
        let _ = fs.remove_file(copy);
        Error::io("rename", copy, e)
    })?;
    fs.sync_dir(dir).map_err(|e| stop.fatal("sync", dir, &e))
}

/// Removes temporary copies that remained after a crash.
pub(super) fn remove_leftovers(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    for name in names.iter().filter(|n| n.ends_with(SUFFIX)) {
        let path = dir.join(name);
        fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))?;
    }
    Ok(())
}
