//! What readers know about a base backup.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use serde::Serialize;
use ulid::Ulid;

use super::{CatalogProblem, PARALLEL_READS};
use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary, BlobRef, FORMAT};
use crate::repository::listing::ListedObject;
use crate::repository::read_document;
use crate::repository::remembered::DocumentCache;
use crate::repository::spelling::{number, text};

/// Maximum size of an engine manifest.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// Bytes of documents to download at the same time, unless two are larger. That of a backup of 100 GiB has 0.6 MB.
const PARALLEL_BYTES: u64 = 8 << 20;
/// About the size of a table's entry in a document.
const BYTES_PER_TABLE: u64 = 184;

/// A base backup, as users see it.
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
    /// The node that created the base backup.
    #[serde(skip)]
    pub node: u64,
}

impl From<&BaseDoc> for BaseInfo {
    fn from(d: &BaseDoc) -> Self {
        Self::from(&BaseSummary::from(d))
    }
}

impl From<&BaseSummary> for BaseInfo {
    fn from(d: &BaseSummary) -> Self {
        Self {
            id: d.id,
            timeline: d.timeline,
            epoch: d.at.epoch,
            lsn: d.at.lsn,
            ts: d.at.ts,
            bytes: d.bytes,
            tables: d.tables,
            uploaded_bytes: 0,
            created_us: d.created_us,
            node: d.node,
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

impl BaseSummary {
    /// Downloads the document, which has the list of tables.
    pub(crate) async fn read_whole(&self, access: &Access) -> Result<BaseDoc> {
        if self.id.is_nil() {
            return Ok(BaseDoc::empty(self.cluster, self.timeline));
        }
        let name = ObjectName::Base(self.id);
        let doc: BaseDoc = read_document(access, &name).await?;
        if Self::from(&doc) == *self { Ok(doc) } else { Err(Error::damaged(name, "its content has changed")) }
    }
}

/// Returns how many documents of these sizes to download at the same time \[I12\].
pub(crate) fn parallel_reads(sizes: impl Iterator<Item = u64>) -> usize {
    ((PARALLEL_BYTES / sizes.fold(1, u64::max)) as usize).clamp(2, PARALLEL_READS)
}

/// Downloads the documents of base backups, a few at a time.
pub(crate) fn read_whole(access: &Access, bases: Vec<BaseSummary>) -> BoxStream<'_, Result<BaseDoc>> {
    let parallel = parallel_reads(bases.iter().map(|base| base.tables.saturating_mul(BYTES_PER_TABLE)));
    stream::iter(bases).map(move |base| async move { base.read_whole(access).await }).buffered(parallel).boxed()
}

/// Reads the summaries of base backups. Adds to `problems` why some are left out.
pub(super) async fn read_summaries(
    access: &Access,
    cluster: ClusterId,
    listed: Vec<ListedObject>,
    documents: &DocumentCache,
    problems: &mut Vec<CatalogProblem>,
) -> Result<Vec<BaseSummary>> {
    let parallel = parallel_reads(listed.iter().map(|l| l.bytes));
    let read = |l: ListedObject| async move { (l.name, documents.read_summary(access, l).await) };
    let mut read = stream::iter(listed).map(read).buffered(parallel);
    let mut bases = Vec::new();
    while let Some((name, result)) = read.next().await {
        match result {
            Ok(base) if base.cluster == cluster && ObjectName::Base(base.id) == name => bases.push(base),
            Ok(_) => {
                let text = format!("{name} belongs to another cluster or base backup and is ignored");
                problems.push(CatalogProblem::of(name, text));
            }
            // A prune has deleted it since the listing.
            Err(e) if e.is_not_found() => {}
            // A damaged base backup must not prevent a restore from another one.
            Err(e) if e.is_frozen() || matches!(e, Error::Damaged { .. } | Error::NewerFormat { .. }) => {
                problems.push(CatalogProblem::ignoring(Some(name), &e));
            }
            Err(e) => return Err(e),
        }
    }
    Ok(bases)
}

pub(crate) fn table_path(dir: &Path, id: u128) -> PathBuf {
    dir.join("tables").join(format!("{id:032x}.table"))
}

/// Downloads and verifies the manifest of a base backup.
pub(crate) async fn fetch_manifest(access: &Access, base: &BaseDoc) -> Result<Bytes> {
    let name = ObjectName::Manifest(base.manifest.blake3);
    let manifest = access.reporting(access.get(&name, MANIFEST_BYTES_MAX).await).await?;
    if manifest.len() as u64 != base.manifest.bytes || ContentHash::of(&manifest) != base.manifest.blake3 {
        access.report_damage(name).await;
        return Err(Error::damaged(name, "its size or hash differs from the base backup's document"));
    }
    Ok(manifest)
}
