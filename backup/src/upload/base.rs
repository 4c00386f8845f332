//! Uploads base backups.
//!
//! A base backup consists of a checkpoint's tables and manifest, stored by content, and a document that lists them. The
//! document is uploaded last, because a restore may use every object that it lists.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstay_engine::fs::Fs;
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::{Checkpoint, CheckpointFiles};
use mainstay_engine::{ClusterId, Position};

use crate::catalog::base::BaseInfo;
use crate::catalog::damage::DamageReports;
use crate::catalog::inventory;
use crate::error::{Error, Result, StoreKind};
use crate::names::{ContentHash, ObjectName};
use crate::repository::access::ObjectState;
use crate::repository::documents::{BaseDoc, BlobRef, FORMAT, TableRef};
use crate::repository::pin::Pin;
use crate::repository::table_upload::{parallel_tables, upload_table};
use crate::repository::wal_object::WriterId;
use crate::repository::{Repository, create_document, new_ulid};

/// A checkpoint to upload.
#[derive(Clone, Debug)]
pub struct BaseSource {
    /// The files of the tables.
    pub files: CheckpointFiles,
    /// The file system of the store. After an instant restore, only that one has all tables. `None` for that of the repository.
    pub fs: Option<Arc<dyn Fs>>,
    /// Position of the checkpoint: it contains every record up to here.
    pub position: Position,
    /// The tables of the checkpoint.
    pub tables: Vec<TableFile>,
    /// The engine's manifest.
    pub manifest: Vec<u8>,
}

impl BaseSource {
    /// Describes the checkpoint that `Store::checkpoint` has created.
    #[must_use]
    pub fn new(files: CheckpointFiles, checkpoint: Checkpoint) -> Self {
        let Checkpoint { position, tables, manifest } = checkpoint;
        Self { files, fs: None, position, tables, manifest }
    }
}

/// Uploads a checkpoint as a base backup, without the tables that the repository has already.
///
/// Calls `progress` with the bytes done and the total. Tables that are not uploaded again count as done.
///
/// # Errors
/// `Damaged` if a table file does not have the hash in the checkpoint; `ForeignCluster`, `Probe`, or an error of the
/// store. The next attempt reuses the uploaded tables.
pub async fn create_base(
    repository: &Repository,
    source: &BaseSource,
    writer: &WriterId,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<BaseInfo> {
    repository.prepare_for(writer.cluster).await?;
    // A prune must not delete a table that this backup finds in the repository and relies on.
    let pin = repository.pin(&format!("node {} creates a base backup", writer.node)).await?;
    let made = upload_base(repository, source, writer, &pin, &progress).await;
    pin.release().await;
    made
}

fn upload_base<'a>(
    repository: &'a Repository,
    source: &'a BaseSource,
    writer: &'a WriterId,
    pin: &'a Pin,
    progress: &'a (dyn Fn(u64, u64) + Send + Sync),
) -> BoxFuture<'a, Result<BaseInfo>> {
    Box::pin(async move {
        let access = repository.access().await?;
        repository.state_format(&access).await?;
        let reports = &access.damage_reports().await?;
        let manifest = BlobRef { blake3: ContentHash::of(&source.manifest), bytes: source.manifest.len() as u64 };
        let total = source.tables.iter().map(|t| t.bytes).fold(manifest.bytes, u64::saturating_add);
        let done = AtomicU64::new(0);
        let uploaded = AtomicU64::new(0);
        let advance = |bytes: u64| progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
        progress(0, total);
        let upload = |table: &TableFile| {
            let table = *table;
            let fs = Arc::clone(source.fs.as_ref().unwrap_or(&repository.env().fs));
            let access = &access;
            let advance = &advance;
            let uploaded = &uploaded;
            async move {
                let name = ObjectName::Table(ContentHash(table.blake3));
                let paced = |bytes| repository.uploads().wait(bytes).map(move |()| advance(bytes));
                let send = |replace| upload_table(access, fs, &source.files, &name, &table, replace, paced);
                if ensure_content(repository, reports, writer.cluster, &name, table.bytes, send).await? {
                    uploaded.fetch_add(table.bytes, Ordering::Relaxed);
                } else {
                    advance(table.bytes);
                }
                Ok::<_, Error>(())
            }
        };
        let uploads: Vec<_> = source.tables.iter().map(upload).collect();
        stream::iter(uploads).buffer_unordered(parallel_tables(&access)).try_collect::<()>().await?;
        if ensure_manifest(repository, reports, writer.cluster, source.manifest.clone().into()).await? {
            uploaded.fetch_add(manifest.bytes, Ordering::Relaxed);
        }
        advance(manifest.bytes);
        let env = repository.env();
        let doc = BaseDoc {
            format: FORMAT,
            id: new_ulid(env),
            cluster: writer.cluster,
            timeline: writer.timeline,
            at: source.position.into(),
            manifest,
            tables: source.tables.iter().map(TableRef::from).collect(),
            node: writer.node,
            tool: concat!("mainstay ", env!("CARGO_PKG_VERSION")).to_owned(),
            created_us: env.clock.wall().0,
        };
        let name = ObjectName::Base(doc.id);
        pin.check()?;
        if create_document(&access, &name, &doc).await?.is_some() {
            return Err(access.conflict(&name));
        }
        // If the repository disappeared meanwhile, the uploads may have gone into a directory that is not the repository.
        repository.check_present(writer.cluster).await?;
        inventory::record_written(repository, name).await?;
        Ok(BaseInfo { uploaded_bytes: uploaded.into_inner(), ..BaseInfo::from(&doc) })
    })
}

/// Makes sure that a table or a manifest of this size can be read. If it cannot, calls `send` with whether that has to replace an
/// object. Returns whether it was sent.
pub(crate) async fn ensure_content<F: Future<Output = Result<()>>>(
    repository: &Repository,
    reports: &DamageReports,
    cluster: ClusterId,
    name: &ObjectName,
    bytes: u64,
    send: impl FnOnce(bool) -> F,
) -> Result<bool> {
    let access = repository.access().await?;
    let unusable = match access.probe_state(name).await? {
        ObjectState::Readable(size) if size == bytes && !reports.is_damaged(&access, *name, bytes).await? => {
            return Ok(false);
        }
        ObjectState::Readable(_) => Some(("is damaged", "delete it")),
        ObjectState::Frozen => Some(("is in cold storage", "thaw it")),
        ObjectState::Missing => None,
    };
    repository.check_present(cluster).await?;
    match (send(unusable.is_some()).await, unusable) {
        (Err(Error::Store { url, kind: StoreKind::Denied | StoreKind::AlreadyExists, .. }), Some((what, next))) => {
            return Err(Error::CannotReplace { object: name.to_string(), url, what, next });
        }
        (sent, _) => sent?,
    }
    Ok(true)
}

/// Uploads a manifest unless the repository has a usable copy. Returns whether it was sent.
pub(crate) async fn ensure_manifest(
    repository: &Repository,
    reports: &DamageReports,
    cluster: ClusterId,
    manifest: Bytes,
) -> Result<bool> {
    let name = ObjectName::Manifest(ContentHash::of(&manifest));
    let access = repository.access().await?;
    let bytes = manifest.len() as u64;
    let send = |replace| async move {
        if replace { access.put_content(&name, manifest).await } else { access.create(&name, manifest).await.map(drop) }
    };
    ensure_content(repository, reports, cluster, &name, bytes, send).await
}
