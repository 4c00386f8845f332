//! The JSON documents of a repository.
//!
//! Decoding is strict: a document with an unknown field, or with any byte that this program would not write, is
//! rejected. Documents never contain file paths, because a restore must not write to a path that comes from a
//! repository.

use mainstay_engine::table::TableFile;
use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::encryption::Key;
use super::spelling::{TextForm, number, text, text_option};
use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName, PointName, hex_bytes};

/// Format version of the documents. Since version 2, they end with a checksum.
pub const FORMAT: u32 = 2;
/// Format version of `repo.json` in an encrypted repository, which older programs must not use.
pub(crate) const ENCRYPTED_FORMAT: u32 = 3;
/// Maximum size of a document in bytes. This is enough for a base backup of 200,000 tables.
pub const DOCUMENT_BYTES_MAX: usize = 32 << 20;

/// The fields that all documents have.
#[derive(Deserialize)]
struct Head {
    format: u32,
}

/// What precedes the checksum, which is the last field.
const SUM: &str = ",\n  \"sum\": \"";
/// What follows the checksum or, without one, the last field.
const END: &str = "\n}\n";

/// A JSON document.
pub trait Document: Serialize + DeserializeOwned {
    /// Encodes the document.
    ///
    /// # Errors
    /// `Damaged` if it is larger than readers accept.
    fn encode(&self, name: &ObjectName) -> Result<Vec<u8>> {
        let mut bytes = serde_json::to_vec_pretty(self).map_err(|e| Error::damaged(name, e))?;
        let head: Head = serde_json::from_slice(&bytes).map_err(|e| Error::damaged(name, e))?;
        bytes.truncate(bytes.len().saturating_sub(END.trim_end().len()));
        if head.format > 1 {
            let sum = ContentHash::of(&bytes);
            bytes.extend_from_slice(format!("{SUM}{sum}\"").as_bytes());
        }
        bytes.extend_from_slice(END.as_bytes());
        if bytes.len() > DOCUMENT_BYTES_MAX {
            return Err(Error::damaged(name, format!("the document is too large ({} bytes)", bytes.len())));
        }
        Ok(bytes)
    }

    /// Decodes a document. `name` is only used in errors.
    ///
    /// # Errors
    /// `NewerFormat` or `Damaged`.
    fn decode(name: &ObjectName, bytes: &[u8]) -> Result<Self> {
        if bytes.len() > DOCUMENT_BYTES_MAX {
            return Err(Error::damaged(name, "the document is too large"));
        }
        let head: Head = serde_json::from_slice(bytes).map_err(|e| Error::damaged(name, e))?;
        if head.format > ENCRYPTED_FORMAT {
            return Err(Error::NewerFormat { object: name.to_string(), found: head.format, known: ENCRYPTED_FORMAT });
        }
        let fields = if head.format > 1 { without_sum(bytes) } else { bytes.to_vec() };
        let doc: Self = serde_json::from_slice(&fields).map_err(|e| Error::damaged(name, e))?;
        // This also compares the checksum.
        if doc.encode(name)? != bytes {
            return Err(Error::damaged(name, "it does not match its checksum, or is not in canonical form"));
        }
        Ok(doc)
    }
}

/// Removes the last field of a document, which is the checksum.
fn without_sum(bytes: &[u8]) -> Vec<u8> {
    let size = SUM.len() + 2 * size_of::<ContentHash>() + 1 + END.len();
    let mut fields = bytes.get(..bytes.len().saturating_sub(size)).unwrap_or_default().to_vec();
    fields.extend_from_slice(END.as_bytes());
    fields
}

/// `repo.json`: the cluster that the repository belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepoDoc {
    /// Format version.
    pub format: u32,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
    /// Hash function of tables and manifests. Always `blake3`.
    pub hash: String,
    /// How all other objects are encrypted. `None` if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cipher: Option<String>,
}

/// `format/<number>.json`: the data needs a program that reads this format of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataFormatDoc {
    /// Format version of this document.
    pub format: u32,
    /// The format of the cluster.
    pub data_format: u32,
}

/// `keys/<number>`: the data keys, encrypted with the operator's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeysDoc {
    /// Format version.
    pub format: u32,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// All data keys, oldest first. The last one encrypts new objects.
    pub keys: Vec<DataKey>,
}

/// A key that encrypts objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataKey {
    /// The key.
    #[serde(with = "text")]
    pub key: Key,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

/// `timeline/<id>.json`: how a timeline began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimelineDoc {
    /// Format version.
    pub format: u32,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The timeline.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The timeline that it continues; zero for the first one of a cluster.
    #[serde(with = "text")]
    pub parent: TimelineId,
    /// Last LSN of the parent that belongs to this history.
    #[serde(with = "number")]
    pub fork_lsn: Lsn,
    /// The parent's chain hash at the fork, if known.
    #[serde(with = "text_option")]
    pub fork_chain: Option<Chain>,
    /// First LSN of this timeline.
    #[serde(with = "number")]
    pub start_lsn: Lsn,
    /// Creation time of this document in microseconds since the Unix epoch.
    pub created_us: u64,
    /// Why the timeline began.
    pub cause: TimelineCause,
}

/// Why a timeline began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimelineCause {
    /// The cluster was created.
    Created,
    /// A restore.
    Restore,
    /// A failover that lost acknowledged writes.
    LossyFailover,
    /// A restore or a lossy failover. The log does not record which.
    Forked,
    /// Archiving started when the first records of the log were already gone, so the parent is not known.
    Attached,
}

/// `fence/<timeline>/<epoch>.json`: how an epoch began. Readers ignore records of older epochs from here on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EpochDoc {
    /// Format version.
    pub format: u32,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The timeline.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The epoch.
    #[serde(with = "number")]
    pub epoch: Epoch,
    /// LSN of the epoch's first archived record.
    #[serde(with = "number")]
    pub start_lsn: Lsn,
    /// The position before that record.
    pub prev: PositionDoc,
    /// The node that wrote this document.
    pub node: u64,
    /// Incarnation of that node.
    pub incarnation: u64,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

impl EpochDoc {
    /// Whether the names of its log objects sort by their last records. Those of the first release do not, so each listing reads all of them.
    pub(crate) const fn has_sorted_log(&self) -> bool {
        self.format > 1
    }
}

/// `gap/<timeline>/<first>-<last>.json`: records that are missing in the archive, and a node continued it nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GapDoc {
    /// Format version.
    pub format: u32,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The timeline.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The first missing record.
    #[serde(with = "number")]
    pub first_lsn: Lsn,
    /// The last missing record.
    #[serde(with = "number")]
    pub last_lsn: Lsn,
    /// The node that wrote this document.
    pub node: u64,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

/// A [`Position`] in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PositionDoc {
    /// Epoch.
    #[serde(with = "number")]
    pub epoch: Epoch,
    /// LSN.
    #[serde(with = "number")]
    pub lsn: Lsn,
    /// Chain hash.
    #[serde(with = "text")]
    pub chain: Chain,
    /// Commit timestamp.
    #[serde(with = "number")]
    pub ts: CommitTs,
}

impl From<Position> for PositionDoc {
    fn from(p: Position) -> Self {
        Self { epoch: p.epoch, lsn: p.lsn, chain: p.chain, ts: p.ts }
    }
}

impl From<PositionDoc> for Position {
    fn from(p: PositionDoc) -> Self {
        Self { epoch: p.epoch, lsn: p.lsn, chain: p.chain, ts: p.ts }
    }
}

/// `base/<ulid>.json`: a base backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaseDoc {
    /// Format version.
    pub format: u32,
    /// Name of the base backup.
    #[serde(with = "text")]
    pub id: Ulid,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The timeline it was taken on.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The position of the checkpoint: the tables contain every record up to here.
    pub at: PositionDoc,
    /// The engine's manifest.
    pub manifest: BlobRef,
    /// The tables, in the order of the checkpoint.
    pub tables: Vec<TableRef>,
    /// The node that created it.
    pub node: u64,
    /// Name and version of the program that created it.
    pub tool: String,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

/// A [`BaseDoc`] without its list of tables. The lists of a year would fill the memory of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseSummary {
    /// Name of the base backup.
    pub id: Ulid,
    /// The cluster.
    pub cluster: ClusterId,
    /// The timeline it was taken on.
    pub timeline: TimelineId,
    /// The position of the checkpoint.
    pub at: PositionDoc,
    /// Size of tables and manifest in bytes.
    pub bytes: u64,
    /// Number of tables.
    pub tables: u64,
    /// The node that created it.
    pub node: u64,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

impl From<&BaseDoc> for BaseSummary {
    fn from(doc: &BaseDoc) -> Self {
        let BaseDoc { id, cluster, timeline, at, node, created_us, .. } = *doc;
        let bytes = doc.tables.iter().map(|t| t.bytes).fold(doc.manifest.bytes, u64::saturating_add);
        Self { id, cluster, timeline, at, bytes, tables: doc.tables.len() as u64, node, created_us }
    }
}

/// `point/<name>.json`: a restore point, which is a base backup that stays until this document is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PointDoc {
    /// Format version.
    pub format: u32,
    /// Name of the restore point.
    #[serde(with = "text")]
    pub name: PointName,
    /// The cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The base backup.
    #[serde(with = "text")]
    pub base: Ulid,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

/// `pin/<ulid>.json`: a marker that something uses the repository. See [`crate::repository::pin`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinDoc {
    /// Format version.
    pub format: u32,
    /// Name of the pin.
    #[serde(with = "text")]
    pub id: Ulid,
    /// Whether the owner deletes objects. Otherwise, it relies on them.
    pub deletes: bool,
    /// What the owner does, written for users.
    pub purpose: String,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
}

/// An object that is named after its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobRef {
    /// Hash of the content.
    #[serde(with = "text")]
    pub blake3: ContentHash,
    /// Size in bytes.
    pub bytes: u64,
}

/// A table of a base backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableRef {
    /// The engine's id, which names the file in a data directory.
    #[serde(with = "text")]
    pub id: TableId,
    /// Size in bytes.
    pub bytes: u64,
    /// Hash of the content.
    #[serde(with = "text")]
    pub blake3: ContentHash,
    /// Number of entries.
    pub entries: u64,
}

impl From<&TableFile> for TableRef {
    fn from(t: &TableFile) -> Self {
        Self { id: TableId(t.id), bytes: t.bytes, blake3: ContentHash(t.blake3), entries: t.entries }
    }
}

/// The engine's id of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableId(pub u128);

impl Document for RepoDoc {}
impl Document for DataFormatDoc {}
impl Document for KeysDoc {}
impl Document for TimelineDoc {}
impl Document for EpochDoc {}
impl Document for GapDoc {}
impl Document for BaseDoc {}
impl Document for PointDoc {}
impl Document for PinDoc {}

impl TextForm for TableId {
    fn to_text(&self) -> String {
        format!("{:032x}", self.0)
    }
    fn from_text(text: &str) -> Option<Self> {
        hex_bytes::<16>(text).map(|b| Self(u128::from_be_bytes(b)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn base() -> BaseDoc {
        let hash = ContentHash([0xab; 32]);
        BaseDoc {
            format: FORMAT,
            id: Ulid(77),
            cluster: ClusterId(1),
            timeline: TimelineId(2),
            at: PositionDoc { epoch: Epoch(3), lsn: Lsn(4), chain: Chain([5; 16]), ts: CommitTs(6) },
            manifest: BlobRef { blake3: hash, bytes: 7 },
            tables: vec![TableRef { id: TableId(8), bytes: 9, blake3: hash, entries: 10 }],
            node: 11,
            tool: "mainstay 0.1.0".into(),
            created_us: 12,
        }
    }

    #[test]
    fn documents_round_trip_and_hold_no_path() {
        let name = ObjectName::Base(Ulid(77));
        let bytes = base().encode(&name).unwrap();
        assert_eq!(BaseDoc::decode(&name, &bytes).unwrap(), base());
        assert!(!String::from_utf8(bytes).unwrap().contains('/'));
    }

    #[test]
    fn a_newer_format_is_not_reported_as_damage() {
        let name = ObjectName::Repo;
        let newer = br#"{"format": 99, "cluster": "x", "something": []}"#;
        assert!(matches!(
            RepoDoc::decode(&name, newer),
            Err(Error::NewerFormat { found: 99, known: ENCRYPTED_FORMAT, .. })
        ));
        assert!(matches!(RepoDoc::decode(&name, b"{}"), Err(Error::Damaged { .. })));
    }

    #[test]
    fn a_document_that_is_not_in_canonical_form_is_rejected() {
        let name = ObjectName::Base(Ulid(77));
        let text = String::from_utf8(base().encode(&name).unwrap()).unwrap();
        for bad in [
            text.replace("  ", " "),
            text.replace("\"node\"", "\"extra\": 1, \"node\""),
            text.replace("abab", "ABAB"),
            format!("{text} "),
        ] {
            assert!(BaseDoc::decode(&name, bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let name = ObjectName::Base(Ulid(77));
        let good = base().encode(&name).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(BaseDoc::decode(&name, &bad).is_err(), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let name = ObjectName::Repo;
            prop_assert!(RepoDoc::decode(&name, &bytes).is_err());
            prop_assert!(EpochDoc::decode(&name, &bytes).is_err());
        }
    }
}
