//! Uploads single tables to a repository, from a file or from another repository.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use mainstay_engine::fs::Fs;
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::{CheckpointFiles, TableCopy};
use mainstay_tasks::{blocking, spawn, spawn_blocking};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName};
use crate::repository::access::{Access, CreateResult};
use crate::repository::documents::TableRef;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::parts::{MultipartWriter, PART_BYTES, SINGLE_PUT_BYTES};

/// Number of calls of [`upload_table`] to run at the same time. They share a limit on their memory. A local directory gets one
/// at a time: it may be on the disk of a node, whose writes wait for each sync of another file.
pub(crate) const fn parallel_tables(access: &Access) -> usize {
    if access.is_local() { 1 } else { TABLES_MAX }
}

/// Uploads a table. It overwrites an object of this name only if `replace` is true; otherwise, the same table counts as
/// success. Waits for `advance` before it sends each part, so that a rate limit also holds for parallel uploads.
///
/// # Errors
/// `Damaged` if the file does not have its hash, or if an object that may not be replaced differs; or an error of the
/// store or the file.
pub(crate) async fn upload_table<F: Future<Output = ()>>(
    access: &Access,
    fs: Arc<dyn Fs>,
    files: &CheckpointFiles,
    name: &ObjectName,
    table: &TableFile,
    replace: bool,
    advance: impl Fn(u64) -> F,
) -> Result<()> {
    let files = files.clone();
    let table = *table;
    let open = blocking(move || Ok(Source::File(Arc::new(Mutex::new(files.open(&*fs, &table)?)))));
    upload(access, open, name, table.bytes, replace, advance).await
}

/// As [`upload_table`], for a table in the repository `from`.
pub(crate) async fn transfer_table(from: &Access, to: &Access, table: &TableRef, replace: bool) -> Result<()> {
    let name = ObjectName::Table(table.blake3);
    let open = async { Ok(Source::Object(from.clone(), table.blake3, Box::default())) };
    upload(to, open, &name, table.bytes, replace, |_| async {}).await
}

async fn upload<F: Future<Output = ()>>(
    access: &Access,
    open: impl Future<Output = Result<Source>>,
    name: &ObjectName,
    bytes: u64,
    replace: bool,
    advance: impl Fn(u64) -> F,
) -> Result<()> {
    let limits = &access.transfers().uploads;
    let _admitted = limits.admit_table(bytes).await;
    let mut reader = TableReader { source: open.await?, bytes, offset: 0 };
    if bytes <= SINGLE_PUT_BYTES as u64 {
        let permit = limits.reserve(bytes).await;
        let whole = reader.read(bytes).await?;
        advance(bytes).await;
        if replace {
            return permit.run(access.put_content(name, whole)).await;
        }
        return match permit.run(access.create(name, whole)).await? {
            CreateResult::Done => Ok(()),
            CreateResult::Exists(_) => Err(Error::damaged(name, "its content does not match the hash in its name")),
        };
    }
    let mut parts = access.put_content_parts(name, replace).await?;
    match send_parts(access, &mut reader, &mut parts, advance).await {
        Ok(()) => parts.complete().await,
        Err(e) => {
            parts.abort().await;
            Err(e)
        }
    }
}

async fn send_parts<F: Future<Output = ()>>(
    access: &Access,
    reader: &mut TableReader,
    parts: &mut MultipartWriter,
    advance: impl Fn(u64) -> F,
) -> Result<()> {
    let mut sending = FuturesUnordered::new();
    while reader.left() > 0 {
        let bytes = reader.left().min(PART_BYTES as u64);
        let permit = access.transfers().uploads.reserve(bytes).await;
        let part = reader.read(bytes).await?;
        advance(bytes).await;
        let transfer = parts.add(part, reader.left() == 0).await?;
        if access.is_local() {
            transfer.await?;
        } else {
            sending.push(AbortOnDropHandle::new(spawn(async move { permit.run(transfer).await })));
        }
        while let Some(Some(sent)) = sending.next().now_or_never() {
            sent??;
        }
    }
    while let Some(sent) = sending.next().await {
        sent??;
    }
    Ok(())
}

enum Source {
    File(Arc<Mutex<TableCopy>>),
    /// A table in another repository, with its expected hash and the hash of the bytes read so far.
    Object(Access, ContentHash, Box<blake3::Hasher>),
}

/// Reads a table from its start, and verifies it.
struct TableReader {
    source: Source,
    bytes: u64,
    offset: u64,
}

impl TableReader {
    const fn left(&self) -> u64 {
        self.bytes - self.offset
    }

    /// Returns the next bytes. The last ones of a damaged table are never returned, so that it cannot become an object.
    async fn read(&mut self, bytes: u64) -> Result<Bytes> {
        let range = self.offset..self.offset + bytes;
        self.offset = range.end;
        let is_last = self.left() == 0;
        match &mut self.source {
            Source::File(copy) => {
                let copy = Arc::clone(copy);
                let read = blocking(move || match copy.lock().read(bytes as usize) {
                    Err(mainstay_engine::Error::Corruption { path, what, .. }) => {
                        Err(Error::damaged(path.display(), what))
                    }
                    read => Ok(Bytes::from(read?)),
                });
                read.await
            }
            Source::Object(access, expected, hash) => {
                let name = ObjectName::Table(*expected);
                let part = access.reporting(access.get_range(&name, range).await).await?;
                let mut before = hash.clone();
                let hashed = part.clone();
                **hash = spawn_blocking(move || before.update(&hashed).clone()).await?;
                if is_last && hash.finalize() != expected.0 {
                    access.report_damage(name).await;
                    return Err(Error::damaged(name, "its content does not match the hash in its name"));
                }
                Ok(part)
            }
        }
    }
}
