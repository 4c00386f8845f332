//! Facts of the history for which its documents have no field.
//!
//! Release 0.8.0 takes a document with a new field for damaged, but skips an event of an unknown kind. So each of these facts is an
//! event, with JSON as its text. That JSON may get more fields.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ObjectiveHistory, ReportEvent};
use crate::evidence::prediction::ClusterLayout;

/// A fact that is stored as an event.
pub trait Note: Serialize + DeserializeOwned {
    /// The name of the event.
    const EVENT: &str;

    /// Returns the event for this fact.
    fn to_event(&self, time_us: u64) -> ReportEvent {
        let text = serde_json::to_string(self).unwrap_or_default();
        ReportEvent { time_us, event: Self::EVENT.to_owned(), text, ..ReportEvent::default() }
    }
}

/// What the predictions of a primary rested on when it handed over its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PredictionBasis {
    /// The cluster whose recovery was predicted.
    pub layout: ClusterLayout,
    /// How many bytes the restored node would have had to send to the others.
    pub transfer_bytes: u64,
    /// The prediction for `restore --instant`, in milliseconds.
    pub instant_ms: Option<u64>,
    /// When the last test restore of all data had passed, in microseconds since the Unix epoch.
    pub tested_us: Option<u64>,
}

impl Note for PredictionBasis {
    const EVENT: &str = "prediction_basis";
}

/// Says that an election may have lost writes that were acknowledged before their commit. Only the old primary has those, so the archive
/// proves nothing about them. Times are those of the cluster, in microseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverDoubt {
    /// The time of the first record of the new epoch. It identifies the election.
    pub began_us: u64,
    /// The time of the last record before that epoch.
    pub kept_us: u64,
    /// No lost write was acknowledged before this time. Of several notes about one election, the latest time counts.
    pub oldest_us: u64,
    /// The disks of the nodes that may have been the old primary, and have not said what they have lost.
    pub awaited: Vec<u64>,
}

impl Note for FailoverDoubt {
    const EVENT: &str = "failover_doubt";
}

impl ObjectiveHistory {
    /// Returns all notes of one kind, each with the time at which it was made.
    pub fn notes<N: Note>(&self) -> impl Iterator<Item = (u64, N)> {
        let events = self.entries.iter().filter(|entry| entry.event == N::EVENT);
        events.filter_map(|entry| Some((entry.time_us, serde_json::from_str(&entry.text).ok()?)))
    }

    /// Returns what the predictions around a time rested on. Releases before 0.9.0 did not record that, and predicted for one node.
    #[must_use]
    pub fn basis_near(&self, time_us: u64) -> Option<PredictionBasis> {
        let events = self.entries.iter().filter(|entry| entry.event == PredictionBasis::EVENT);
        serde_json::from_str(&events.min_by_key(|entry| entry.time_us.abs_diff(time_us))?.text).ok()
    }

    /// Returns the best that is known about each election that was in doubt, in the order of their times.
    #[must_use]
    pub fn doubts(&self) -> Vec<FailoverDoubt> {
        let mut all: Vec<FailoverDoubt> = self.notes().map(|(_, doubt)| doubt).collect();
        all.sort_by_key(|doubt| (doubt.began_us, std::cmp::Reverse(doubt.oldest_us), doubt.awaited.len()));
        all.dedup_by_key(|doubt| doubt.began_us);
        all
    }
}
