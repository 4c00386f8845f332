//! Uploads base backups.
//!
//! A base backup consists of a checkpoint's tables and manifest, stored by content, and a document that lists them. The
//! document is uploaded last, because a restore may use every object that it lists.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::{Checkpoint, CheckpointFiles};
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use serde::Serialize;
use ulid::Ulid;

use crate::error::{Error, Result, StoreKind};
use crate::pin::Pin;
use crate::repository::access::{Access, Found};
use crate::repository::documents::{BaseDoc, BlobRef, FORMAT, TableId, TableRef};
use crate::repository::names::{ContentHash, ObjectName};
use crate::repository::spelling::{number, text};
use crate::repository::{Repository, create_document, new_ulid};
use crate::table_upload::{parallel_tables, upload_table};
use crate::wal_object::WriterId;

/// Maximum size of an engine manifest.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;

/// A checkpoint to upload.
#[derive(Clone, Debug)]
pub struct BaseSource {
    /// The files of the tables.
    pub files: CheckpointFiles,
    /// Position of the checkpoint: it contains every record up to here.
    pub position: Position,
    /// The tables.
    pub tables: Vec<TableFile>,
    /// The engine's manifest.
    pub manifest: Vec<u8>,
}

impl BaseSource {
    /// Describes the checkpoint that `Store::checkpoint` has created.
    #[must_use]
    pub fn new(files: CheckpointFiles, checkpoint: Checkpoint) -> Self {
        let Checkpoint { position, tables, manifest } = checkpoint;
        Self { files, position, tables, manifest }
    }
}

/// A base backup, without its list of tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BaseInfo {
    /// Name of the base backup.
    #[serde(with = "text")]
    pub id: Ulid,
    /// The timeline it was taken on.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// Epoch of the last record in it.
    #[serde(with = "number")]
    pub epoch: Epoch,
    /// LSN of the last record in it.
    #[serde(with = "number")]
    pub lsn: Lsn,
    /// Commit timestamp of the last record in it.
    #[serde(with = "number")]
    pub ts: CommitTs,
    /// Size of tables and manifest in bytes.
    pub bytes: u64,
    /// Number of tables.
    pub tables: u64,
    /// Bytes that had to be uploaded, because no earlier base backup contained them. Zero in a list.
    pub uploaded_bytes: u64,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

impl From<&BaseDoc> for BaseInfo {
    fn from(d: &BaseDoc) -> Self {
        Self {
            id: d.id,
            timeline: d.timeline,
            epoch: d.at.epoch,
            lsn: d.at.lsn,
            ts: d.at.ts,
            bytes: d.tables.iter().map(|t| t.bytes).fold(d.manifest.bytes, u64::saturating_add),
            tables: d.tables.len() as u64,
            uploaded_bytes: 0,
            created_us: d.created_us,
        }
    }
}

impl BaseDoc {
    /// Returns the state before the first record of a cluster, as a base backup without any objects.
    pub(crate) fn empty(cluster: ClusterId, timeline: TimelineId) -> Self {
        Self {
            format: FORMAT,
            id: Ulid::nil(),
            cluster,
            timeline,
            at: Position::default().into(),
            manifest: BlobRef { blake3: ContentHash::of(b""), bytes: 0 },
            tables: Vec::new(),
            node: 0,
            tool: String::new(),
            created_us: 0,
        }
    }

    /// Whether this stands for the state before the first record of a cluster, and is not in the repository.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.id.is_nil()
    }

    /// Returns the names of the tables and the manifest.
    pub(crate) fn objects(&self) -> impl Iterator<Item = ObjectName> {
        self.tables.iter().map(|t| ObjectName::Table(t.blake3)).chain([ObjectName::Manifest(self.manifest.blake3)])
    }
}

/// Returns the path of a table file in a checkpoint or data directory.
pub(crate) fn table_path(dir: &Path, id: u128) -> PathBuf {
    dir.join("tables").join(format!("{id:032x}.table"))
}

/// Downloads and verifies the manifest of a base backup.
pub(crate) async fn fetch_manifest(access: &Access, base: &BaseDoc) -> Result<Bytes> {
    let name = ObjectName::Manifest(base.manifest.blake3);
    let manifest = access.get(&name, MANIFEST_BYTES_MAX).await?;
    if manifest.len() as u64 != base.manifest.bytes || ContentHash::of(&manifest) != base.manifest.blake3 {
        return Err(Error::damaged(name, "its size or hash differs from the base backup's document"));
    }
    Ok(manifest)
}

/// Uploads a checkpoint as a base backup, without the tables that the repository has already.
///
/// Calls `progress` with the bytes done and the total. Tables that are not uploaded again count as done.
///
/// # Errors
/// `Damaged` if a table file does not have the hash in the checkpoint; `ForeignCluster`, `Probe`, or an error of the
/// store. After an error no base backup exists, and the next attempt reuses the uploaded tables.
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
        let manifest = BlobRef { blake3: ContentHash::of(&source.manifest), bytes: source.manifest.len() as u64 };
        let total = source.tables.iter().map(|t| t.bytes).fold(manifest.bytes, u64::saturating_add);
        let done = AtomicU64::new(0);
        let uploaded = AtomicU64::new(0);
        let advance = |bytes: u64| progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
        progress(0, total);
        let upload = |table: &TableFile| {
            let table = *table;
            let fs = Arc::clone(&repository.env().fs);
            let (access, advance, uploaded) = (&access, &advance, &uploaded);
            async move {
                let name = ObjectName::Table(ContentHash(table.blake3));
                let paced = |bytes| repository.uploads().wait(bytes).map(move |()| advance(bytes));
                let send = |replace| upload_table(access, fs, &source.files, &name, &table, replace, paced);
                if ensure_content(repository, writer.cluster, &name, table.bytes, send).await? {
                    uploaded.fetch_add(table.bytes, Ordering::Relaxed);
                } else {
                    advance(table.bytes);
                }
                Ok::<_, Error>(())
            }
        };
        let uploads: Vec<_> = source.tables.iter().map(upload).collect();
        stream::iter(uploads).buffer_unordered(parallel_tables(&access)).try_collect::<()>().await?;
        if ensure_manifest(repository, writer.cluster, source.manifest.clone().into()).await? {
            uploaded.fetch_add(manifest.bytes, Ordering::Relaxed);
        }
        advance(manifest.bytes);
        let table_ref = |t: &TableFile| TableRef {
            id: TableId(t.id),
            bytes: t.bytes,
            blake3: ContentHash(t.blake3),
            entries: t.entries,
        };
        let env = repository.env();
        let doc = BaseDoc {
            format: FORMAT,
            id: new_ulid(env),
            cluster: writer.cluster,
            timeline: writer.timeline,
            at: source.position.into(),
            manifest,
            tables: source.tables.iter().map(table_ref).collect(),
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
        Ok(BaseInfo { uploaded_bytes: uploaded.into_inner(), ..BaseInfo::from(&doc) })
    })
}

/// Makes sure that a table or a manifest of this size can be read. If it cannot, calls `send` with whether that has to replace an
/// object. Returns whether it was sent.
pub(crate) async fn ensure_content<F: Future<Output = Result<()>>>(
    repository: &Repository,
    cluster: ClusterId,
    name: &ObjectName,
    bytes: u64,
    send: impl FnOnce(bool) -> F,
) -> Result<bool> {
    let is_damaged = repository.damaged().lock().contains(name);
    let unusable = match repository.access().await?.look_at(name).await? {
        Found::Readable(size) if size == bytes && !is_damaged => return Ok(false),
        Found::Readable(_) => Some(("is damaged", "delete it")),
        Found::Frozen => Some(("is in cold storage", "thaw it")),
        Found::Missing => None,
    };
    repository.check_present(cluster).await?;
    match (send(unusable.is_some()).await, unusable) {
        (Err(Error::Store { url, kind: StoreKind::Denied | StoreKind::AlreadyExists, .. }), Some((what, next))) => {
            return Err(Error::CannotReplace { object: name.to_string(), url, what, next });
        }
        (sent, _) => sent?,
    }
    repository.damaged().lock().remove(name);
    Ok(true)
}

/// As [`ensure_content`], for a manifest.
pub(crate) async fn ensure_manifest(repository: &Repository, cluster: ClusterId, manifest: Bytes) -> Result<bool> {
    let name = ObjectName::Manifest(ContentHash::of(&manifest));
    let access = repository.access().await?;
    let bytes = manifest.len() as u64;
    let send = |replace| async move {
        if replace { access.put_content(&name, manifest).await } else { access.create(&name, manifest).await.map(drop) }
    };
    ensure_content(repository, cluster, &name, bytes, send).await
}
