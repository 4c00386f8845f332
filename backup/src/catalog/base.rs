//! What readers know about a base backup.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use serde::Serialize;
use ulid::Ulid;

use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BlobRef, FORMAT};
use crate::repository::spelling::{number, text};

/// Maximum size of an engine manifest.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;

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
    /// The node that has taken it.
    #[serde(skip)]
    pub node: u64,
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
