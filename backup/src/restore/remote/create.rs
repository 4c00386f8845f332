//! Opens tables that stay in the repository: for an instant restore, and to look into a base backup.

use std::path::Path;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, try_join};
use mainstay_engine::fs::{Fs, OpenMode, read_exact_at};
use mainstay_engine::inspect::TableView;
use mainstay_engine::tree::{ReadOnly, View};
use mainstay_engine::{Env, Error as EngineError, Options};
use mainstay_tasks::blocking;

use super::RemoteTables;
use super::list::{RemoteTableEntry, RemoteTableList, TableEnd};
use crate::catalog::base::{fetch_manifest, table_path};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, TableRef};
use crate::repository::in_flight::TransferLimiter;
use crate::repository::table_copy::read_range;

/// Number of bytes to read at the end of each table. This is usually enough to open it.
pub(crate) const END_BYTES: u64 = 8 << 10;
/// The parts of a table that the engine reads when it opens the table.
const OPENED: [&str; 3] = ["ranges", "properties", "footer"];
/// Stands for the directory of tables that are only read in the repository.
const NOWHERE: &str = "base backup";
/// Memory limit of the engine while it reads a base backup in the repository, in bytes.
const READ_MEMORY: u64 = 64 << 20;

/// Lists `tables` as remote tables of the directory `dir`, and returns the file system for it. `restore_point` is the name of
/// the restore point that will keep the tables in the repository.
///
/// # Errors
/// `Damaged` if a table is missing, or an error of the store, the engine or the file system.
pub(crate) async fn create(
    repository: &Repository,
    env: &Env,
    dir: &Path,
    tables: &[TableRef],
    restore_point: &str,
) -> Result<RemoteTables> {
    let entries = read_ends(&repository.access().await?, tables).try_collect().await?;
    write_list(repository, env, dir, entries, restore_point).await
}

/// Lists `entries` as remote tables of the directory `dir`, and returns the file system for it.
pub(super) async fn write_list(
    repository: &Repository,
    env: &Env,
    dir: &Path,
    entries: Vec<RemoteTableEntry>,
    restore_point: &str,
) -> Result<RemoteTables> {
    let repository = repository.clone();
    let env = env.clone();
    let dir = dir.to_owned();
    let point = restore_point.to_owned();
    blocking(move || {
        let remote = RemoteTables::new(&env, &dir, repository.clone(), entries.clone())?;
        let fs: Arc<dyn Fs> = Arc::new(remote);
        let entries = entries.into_iter().map(|e| with_needed_end(&fs, &dir, e)).collect::<Result<Vec<_>>>()?;
        RemoteTableList::new(repository.address().to_owned(), point, entries.clone())
            .write(&*env.fs, &dir.join("tables"))?;
        RemoteTables::new(&env, &dir, repository, entries)
    })
    .await
}

/// Calls `read` with the data of a base backup, including expired values. Downloads little more than that reads, and writes no file.
///
/// # Errors
/// `Damaged`, or an error of the store or the engine.
pub(crate) async fn read_base<T: Send + 'static>(
    repository: &Repository,
    base: &BaseDoc,
    read: impl FnOnce(&View) -> mainstay_engine::Result<T> + Send + 'static,
) -> Result<T> {
    let access = repository.access().await?;
    let (manifest, entries) = try_join!(fetch_manifest(&access, base), read_ends(&access, &base.tables).try_collect())?;
    let repository = repository.clone();
    let found = blocking(move || {
        let env = repository.env().clone();
        let dir = Path::new(NOWHERE);
        let env = Env { fs: Arc::new(RemoteTables::new(&env, dir, repository, entries)?), ..env };
        let view = ReadOnly::view_of(&env, dir, &Options::with_memory_limit(READ_MEMORY), &manifest)?;
        Ok(read(&view.with_expired())?)
    });
    found.await.map_err(|e| naming_table(e, &base.tables))
}

/// Lets an error of the engine about a damaged table name the object.
pub(crate) fn naming_table(error: Error, tables: &[TableRef]) -> Error {
    let Error::Engine(e @ (EngineError::Corruption { path, .. } | EngineError::Format { path, .. })) = &error else {
        return error;
    };
    match tables.iter().find(|table| path.ends_with(table_path(Path::new(""), table.id.0))) {
        Some(table) => Error::damaged(ObjectName::Table(table.blake3), e),
        None => error,
    }
}

pub(super) fn read_ends(access: &Access, tables: &[TableRef]) -> BoxStream<'static, Result<RemoteTableEntry>> {
    let ends: Vec<_> = tables.iter().map(|t| (END_BYTES, read_end(access.clone(), *t))).collect();
    TransferLimiter::new(access).in_order(ends.into_iter()).boxed()
}

async fn read_end(access: Access, table: TableRef) -> Result<RemoteTableEntry> {
    let end = read_range(&access, &table, table.bytes.saturating_sub(END_BYTES)..table.bytes).await?;
    Ok(RemoteTableEntry { table, end: TableEnd(end.to_vec()) })
}

/// Returns the entry with all that the engine reads when it opens the table, and not more.
fn with_needed_end(fs: &Arc<dyn Fs>, dir: &Path, entry: RemoteTableEntry) -> Result<RemoteTableEntry> {
    let path = table_path(dir, entry.table.id.0);
    let sections = TableView::open(fs, &path)?.properties().sections;
    let needed = sections.iter().filter(|s| s.bytes > 0 && OPENED.contains(&s.name)).map(|s| s.offset);
    let from = needed.min().unwrap_or_default();
    let mut end = vec![0; usize::try_from(entry.table.bytes.saturating_sub(from)).unwrap_or_default()];
    let file = fs.open(&path, OpenMode::Read).map_err(Error::io("open", &path))?;
    read_exact_at(&*file, &mut end, from).map_err(Error::io("read", &path))?;
    Ok(RemoteTableEntry { table: entry.table, end: TableEnd(end) })
}
