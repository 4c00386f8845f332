//! The tables that transfers have brought so far. They outlast an interruption, so that the next transfer fetches only the rest.
//!
//! A table gets its name only when it has its hash and is synced. So no file is reused whose sync has failed \[I3\]. The disk may
//! have damaged a table since, so one that this process has not seen arrive is read again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_engine::fs::{File, OpenMode, SYNC_BYTES, create_dir_synced, read_exact_at};
use mainstay_engine::table::{TableFile, parse_table_name, table_name};
use mainstay_engine::{Env, Error, Result};
use parking_lot::Mutex;

use super::planted::{Bug, planted};
use super::staged_transfer::{self, INCOMING, StagedTransfer, TABLES};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableDigest {
    pub(super) id: u128,
    pub(super) bytes: u64,
    pub(super) blake3: [u8; 32],
}

impl From<&TableFile> for TableDigest {
    fn from(table: &TableFile) -> Self {
        Self { id: table.id, bytes: table.bytes, blake3: table.blake3 }
    }
}

/// The directory that holds the tables of transfers until they are installed. All methods block.
#[derive(Debug)]
pub(super) struct IncomingTables {
    env: Env,
    data_dir: PathBuf,
    dir: PathBuf,
    verified: Mutex<BTreeMap<u128, TableDigest>>,
    /// False if the directory is known not to exist.
    may_exist: AtomicBool,
}

impl IncomingTables {
    pub(super) fn new(env: &Env, data_dir: &Path) -> Self {
        let dir = data_dir.join(INCOMING).join(TABLES);
        let may_exist = AtomicBool::new(true);
        Self { env: env.clone(), data_dir: data_dir.to_owned(), dir, verified: Mutex::default(), may_exist }
    }

    /// Removes all that earlier transfers have left, except for whole tables. Returns those that must be verified.
    pub(super) fn prepare(&self) -> Result<Vec<u128>> {
        self.may_exist.store(true, Ordering::Relaxed);
        staged_transfer::clean(&self.env, &self.data_dir)?;
        create_dir_synced(&*self.env.fs, &self.dir)?;
        let mut known = std::mem::take(&mut *self.verified.lock());
        let mut unverified = Vec::new();
        for name in self.env.fs.list(&self.dir).map_err(|e| Error::io("list", &self.dir, e))? {
            let Some(id) = parse_table_name(&name) else {
                self.remove(&name)?;
                continue;
            };
            match known.remove(&id) {
                Some(table) => _ = self.verified.lock().insert(id, table),
                None => unverified.push(id),
            }
        }
        Ok(unverified)
    }

    /// Hashes a table and notes it as verified, or removes it if it cannot be read.
    pub(super) fn verify(&self, id: u128) -> Result<()> {
        let path = self.dir.join(table_name(id));
        let read = || {
            let file = self.env.fs.open(&path, OpenMode::Write)?;
            Ok((hash_file(id, &*file)?, file))
        };
        match read().map_err(|e| Error::io("read", &path, e)) {
            Ok((table, file)) => {
                // Releases up to 0.7.0 name a table before they sync it.
                file.sync_data().map_err(|e| Error::failed_sync(&path, e))?;
                self.verified.lock().insert(id, table);
                Ok(())
            }
            Err(e) if e.is_shortage() => Err(e),
            Err(_) => self.remove(&table_name(id)),
        }
    }

    /// The verified tables.
    pub(super) fn list(&self) -> Vec<TableDigest> {
        self.verified.lock().values().copied().collect()
    }

    pub(super) fn has(&self, table: &TableDigest) -> bool {
        self.verified.lock().get(&table.id) == Some(table)
    }

    /// Removes the tables that are not among `wanted`.
    pub(super) fn keep_only(&self, wanted: &[TableDigest]) -> Result<()> {
        let wanted: BTreeMap<_, _> = wanted.iter().map(|table| (table.id, table)).collect();
        for table in self.list().into_iter().filter(|table| wanted.get(&table.id) != Some(&table)) {
            self.verified.lock().remove(&table.id);
            self.remove(&table_name(table.id))?;
        }
        debug_assert!(
            self.list().iter().all(|table| wanted.get(&table.id) == Some(&table)),
            "a table has arrived while the unwanted ones were removed"
        );
        Ok(())
    }

    /// Forgets which tables are verified, so that the next transfer verifies all of them again.
    pub(super) fn forget(&self) {
        self.verified.lock().clear();
    }

    pub(super) fn may_exist(&self) -> bool {
        self.may_exist.load(Ordering::Relaxed)
    }

    /// Removes the directory, because no further transfer will use it. A complete transfer stays until it is installed.
    pub(super) fn discard(&self) -> Result<()> {
        if StagedTransfer::find(&self.env, &self.data_dir)?.is_some() {
            return Ok(());
        }
        self.forget();
        staged_transfer::discard(&self.env, &self.data_dir)?;
        self.may_exist.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Creates the file for a table that is about to arrive. Its name is temporary, so that no later transfer reuses a part of it.
    pub(super) fn create(&self, table: TableDigest) -> Result<TableWriter> {
        debug_assert!(
            self.may_exist(),
            "a table arrives in a directory that is not prepared, so nothing would remove it"
        );
        let path = self.dir.join(format!("{:032x}.part", table.id));
        let file = self.env.fs.open(&path, OpenMode::CreateNew).map_err(|e| Error::io("create", &path, e))?;
        Ok(TableWriter { table, path, file, hash: blake3::Hasher::new(), written: 0 })
    }

    /// Syncs each file once, and gives the whole tables their names.
    pub(super) fn sync(&self, requests: &[SyncRequest]) -> Result<()> {
        for SyncRequest { path, file, whole } in requests.chunk_by(|a, b| a.path == b.path).filter_map(<[_]>::last) {
            if !planted(Bug::SkipTableSync) {
                file.sync_data().map_err(|e| Error::failed_sync(path, e))?;
            }
            if let Some(table) = whole {
                let named = self.dir.join(table_name(table.id));
                self.env.fs.rename(path, &named).map_err(|e| Error::io("rename", path, e))?;
                self.verified.lock().insert(table.id, *table);
            }
        }
        if requests.iter().any(|request| request.whole.is_some()) { self.sync_names() } else { Ok(()) }
    }

    pub(super) fn sync_names(&self) -> Result<()> {
        self.env.fs.sync_dir(&self.dir).map_err(|e| Error::failed_sync(&self.dir, e))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.dir.join(name);
        self.env.fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))
    }
}

fn hash_file(id: u128, file: &dyn File) -> std::io::Result<TableDigest> {
    const READ_BYTES: usize = 256 << 10;
    let bytes = file.len()?;
    let mut hash = blake3::Hasher::new();
    let mut buffer = Vec::new();
    for offset in (0..bytes).step_by(READ_BYTES) {
        buffer.resize(usize::try_from(bytes - offset).map_or(READ_BYTES, |left| left.min(READ_BYTES)), 0);
        read_exact_at(file, &mut buffer, offset)?;
        hash.update(&buffer);
    }
    Ok(TableDigest { id, bytes, blake3: hash.finalize().into() })
}

/// Asks [`IncomingTables::sync`] to sync what a [`TableWriter`] has written.
pub(super) struct SyncRequest {
    path: PathBuf,
    file: Arc<dyn File>,
    /// Set if the file is complete, and has the hash of this table.
    whole: Option<TableDigest>,
}

pub(super) struct TableWriter {
    table: TableDigest,
    path: PathBuf,
    file: Arc<dyn File>,
    hash: blake3::Hasher,
    written: u64,
}

impl TableWriter {
    /// The number of bytes that have not arrived yet.
    pub(super) const fn left(&self) -> u64 {
        self.table.bytes.saturating_sub(self.written)
    }

    /// Appends bytes. Returns a sync request after each [`SYNC_BYTES`], except at the end.
    pub(super) fn write(&mut self, data: &[u8]) -> Result<Option<SyncRequest>> {
        self.file.write_all_at(data, self.written).map_err(|e| Error::io("write", &self.path, e))?;
        self.hash.update(data);
        let before = self.written;
        self.written += data.len() as u64;
        let is_due = self.written / SYNC_BYTES > before / SYNC_BYTES && self.left() > 0;
        Ok(is_due.then(|| SyncRequest { path: self.path.clone(), file: Arc::clone(&self.file), whole: None }))
    }

    /// Returns the final sync request, or the path of the file if its size or hash is not the announced one.
    pub(super) fn finish(self) -> std::result::Result<SyncRequest, PathBuf> {
        let Self { table, path, file, hash, written } = self;
        if written != table.bytes || hash.finalize() != table.blake3 {
            return Err(path);
        }
        Ok(SyncRequest { path, file, whole: Some(table) })
    }
}
