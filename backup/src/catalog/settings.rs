//! The settings for backups that are stored in the data itself, so that the next node that serves it continues them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The key of the record in the system keyspace.
pub const KEY: &[u8] = b"b";
/// The name of the repository's URL.
pub const REPOSITORY: &str = "archive.repository";
/// The name of the schedule.
pub const SCHEDULE: &str = "backup.schedule";
/// The name of the repository's retention policy.
pub const KEEP: &str = "backup.keep";

/// The backup settings, as they are stored in the system keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsRecord {
    /// The timeline that stored the settings. They do not apply to data that was restored from it.
    pub timeline: u64,
    /// The disks of the members. They keep the settings when an operator accepts a loss, although that begins a timeline.
    pub disks: Vec<u64>,
    /// ID of the repository's key, or empty.
    pub key_id: String,
    /// ID of the copy's key, or empty.
    pub copy_key_id: String,
    /// The values that differ from their defaults.
    pub values: BTreeMap<String, String>,
    /// The keys of the retention policies in `values` that the primary lacks, and so does not apply.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unapplied: BTreeSet<String>,
    /// The arguments of `cluster mode` that give the mode of the cluster. A restored cluster returns to it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mode: String,
    /// The zones in which the primary should run. A restored cluster prefers them, too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferred_zones: Vec<String>,
    /// The time of the cluster at which it has moved to this repository from another one, in microseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_us: Option<u64>,
}
