//! The history of the recovery objectives: what is proved about each moment, and what has happened to a cluster.
//!
//! It lives in the repository, where objects are only added. So no restart, failover or restore takes anything back. Where intervals
//! overlap, the worse one counts, and time that none covers is unknown \[I16\].

pub mod intervals;
pub mod notes;
pub mod spans;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::ClusterId;
use serde::{Deserialize, Serialize};

use super::recovery::Recovery;
use super::speed::RestoreSpeed;
use crate::catalog::{PARALLEL_READS, split_object_error};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{Document, FORMAT};
use crate::repository::listing::ListedObject;
use crate::repository::{Repository, create_document, read_document};
use intervals::{Interval, TimeSpan, flatten, gaps};
use spans::SpanTotals;

const DAY_US: u64 = 24 * 3_600_000_000;
/// Maximum age of an object of the history, in microseconds. A prune deletes older ones.
pub(crate) const AGE_MAX_US: u64 = 400 * DAY_US;
/// Number of objects from before a period that are read with it. They say what applied at its start.
const EARLIER: usize = 8;

/// An event that belongs in a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReportEvent {
    /// When it happened, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The node that reported it.
    pub node: u64,
    /// The name of the event.
    pub event: String,
    /// What happened, as a sentence.
    pub text: String,
    /// With a new primary: its epoch.
    pub epoch: Option<u64>,
    /// The loss that the event measured, in milliseconds.
    pub rpo_ms: Option<u64>,
    /// The time of a restore or a failover that the event measured, in milliseconds.
    pub rto_ms: Option<u64>,
    /// With a drill: it says nothing about the first repository, so it changes no verdict.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_listed: bool,
}

/// What a node knew when it handed over its records. Times are those of the cluster, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// When the node handed over its records.
    pub time_us: u64,
    /// The objective `recovery.rpo` in milliseconds.
    pub rpo_ms: Option<u64>,
    /// The objective `recovery.rto` in milliseconds.
    pub rto_ms: Option<u64>,
    /// How fast the node had restored a sample.
    pub speed: Option<RestoreSpeed>,
    /// The commit timestamp of the last record whose upload it had recorded.
    pub archived_us: Option<u64>,
    /// The last audit that had found no damage.
    pub audited_us: Option<u64>,
    /// Whether the repository could not be restored.
    pub is_unrestorable: bool,
    /// When the store received the object, by its own clock. `None` in the answer of a node.
    #[serde(skip)]
    pub written_us: Option<u64>,
}

/// A part of the history. A document must encode to the bytes that were read, so what release 0.5.0 lacked is left out if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectiveHistory {
    /// The samples of release 0.5.0.
    pub spans: Vec<SpanTotals>,
    /// The events, and the [`notes`].
    pub entries: Vec<ReportEvent>,
    /// What is proved about the exposure.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposure: Vec<Interval>,
    /// What is known about the time of a restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restore: Vec<Interval>,
    /// One for each object and each node that this part comes from.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub summaries: Vec<NodeSummary>,
}

impl ObjectiveHistory {
    /// Adds any other part.
    pub fn extend(&mut self, other: Self) {
        self.spans.extend(other.spans);
        self.entries.extend(other.entries);
        self.exposure.extend(other.exposure);
        self.restore.extend(other.restore);
        self.summaries.extend(other.summaries);
    }

    /// Returns what counts of the records that one node has handed over at once. Only the owner of a moment can judge it.
    ///
    /// If a recovery had replaced their cluster by then, they end with its failure, or else with the takeover. The record of the
    /// recovery accounts for the writes that it had not archived.
    #[must_use]
    pub fn while_owner(mut self, recoveries: &[Recovery]) -> Self {
        let Some(&NodeSummary { time_us, archived_us: Some(archived_us), .. }) = self.summaries.last() else {
            return self;
        };
        let ends = recoveries.iter().filter_map(|r| {
            let successor_us = r.successor_us.filter(|us| us.saturating_add(r.ahead_us) < time_us)?;
            // A successor has archived a later record before it hands over anything.
            let is_replaced = archived_us <= r.kept_until_us.max(r.last_sign_us.min(successor_us));
            is_replaced.then(|| r.failed_us.unwrap_or(successor_us).saturating_add(r.ahead_us).max(archived_us))
        });
        let Some(end_us) = ends.min() else { return self };
        for all in [&mut self.exposure, &mut self.restore] {
            *all = all.iter().filter_map(|interval| interval.within(0, end_us)).collect();
        }
        self.entries.retain(|entry| entry.time_us <= end_us);
        for summary in &mut self.summaries {
            summary.time_us = end_us;
            summary.written_us = None;
        }
        self
    }

    /// Returns what counts for the RPO and for the RTO, in order and without overlap.
    #[must_use]
    pub fn proved(&self) -> [Vec<Interval>; 2] {
        let mut ends: Vec<_> = self.summaries.iter().filter_map(|summary| summary.archived_us).collect();
        ends.sort_unstable();
        let holds = |interval: &Interval| interval.after_us.is_none_or(|us| ends.binary_search(&us).is_ok());
        let judged = |interval: Interval| match interval.written_us {
            Some(us) => interval.judged(self.known_at(us, |summary| Some(summary.rpo_ms))?),
            None => Some(interval),
        };
        let rpo = self.spans.iter().filter_map(|span| span.interval(&span.rpo));
        let rto = self.spans.iter().filter_map(|span| span.interval(&span.rto));
        [
            flatten(self.exposure.iter().copied().filter(holds).filter_map(judged).chain(rpo)),
            flatten(self.restore.iter().copied().chain(rto)),
        ]
    }

    /// Returns the parts of a period about which it says nothing for an objective that is set.
    #[must_use]
    pub fn gaps(&self, from_us: u64, to_us: u64) -> [Vec<TimeSpan>; 2] {
        let [rpo, rto] = self.proved();
        let is_predicted = self.summaries.iter().any(|summary| summary.rto_ms.is_some());
        let gaps_in = |proved| gaps(proved, from_us, to_us);
        [gaps_in(&rpo), if is_predicted { gaps_in(&rto) } else { Vec::new() }]
    }

    /// Returns the first `value` in the summaries up to a time, from the newest one, or else in the later ones.
    pub fn known_at<T>(&self, time_us: u64, value: impl Fn(&NodeSummary) -> Option<T>) -> Option<T> {
        let known = self.summaries.iter().filter_map(|summary| Some((summary.time_us, value(summary)?)));
        known.min_by_key(|(us, _)| (*us > time_us, us.abs_diff(time_us))).map(|(_, value)| value)
    }
}

/// `objectives/<time>.json`: a part of the history. It says nothing about a later time than that of its name.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ObjectivesDoc {
    pub(crate) format: u32,
    pub(crate) history: ObjectiveHistory,
}

impl Document for ObjectivesDoc {}

/// The history that a repository has.
#[derive(Debug, Default)]
pub struct StoredHistory {
    /// All that could be read.
    pub history: ObjectiveHistory,
    /// No object that was left out says anything about this or a later time.
    pub complete_from_us: u64,
    /// Why some objects cannot be read.
    pub unusable: Vec<Error>,
}

/// Lists the history since a time, and at least this many `earlier` objects if there are any.
pub(crate) async fn list_history(access: &Access, since_us: u64, earlier: usize) -> Result<Vec<ListedObject>> {
    // A running cluster adds an object every hour.
    let recent =
        access.list_after(ListingScope::Objectives, ObjectName::Objectives(since_us.saturating_sub(DAY_US))).await?;
    let has_earlier = recent.partition_point(|listed| listed.name < ObjectName::Objectives(since_us)) >= earlier;
    if has_earlier { Ok(recent) } else { Ok(access.list_objects(ListingScope::Objectives).await?) }
}

impl Repository {
    /// Stores a part of the history.
    ///
    /// # Errors
    /// Those of [`Repository::check_present`], or an error of the store.
    pub async fn add_history(&self, cluster: ClusterId, history: &ObjectiveHistory) -> Result<()> {
        self.check_present(cluster).await?;
        let access = self.access().await?;
        let doc = ObjectivesDoc { format: FORMAT, history: history.clone() };
        let mut time_us =
            history.summaries.iter().map(|summary| summary.time_us).fold(self.env().clock.wall().0, u64::max);
        // Another node may have used the same microsecond.
        while create_document(&access, &ObjectName::Objectives(time_us), &doc).await?.is_some() {
            time_us += 1;
        }
        Ok(())
    }

    /// Returns at least the history since a time. Each object counts only for the time [of its owner](ObjectiveHistory::while_owner).
    ///
    /// # Errors
    /// An error of the store.
    pub async fn history(&self, since_us: u64, recoveries: &[Recovery]) -> Result<StoredHistory> {
        let access = &self.access().await?;
        let mut listed = list_history(access, since_us, EARLIER + 1).await?;
        let before = listed.partition_point(|listed| listed.name < ObjectName::Objectives(since_us));
        let mut stored = StoredHistory::default();
        if let Some(ObjectName::Objectives(us)) =
            listed.drain(..before.saturating_sub(EARLIER)).next_back().map(|l| l.name)
        {
            stored.complete_from_us = us;
        }
        let read = |(name, written_us)| async move {
            Ok::<_, Error>((split_object_error(read_document::<ObjectivesDoc>(access, &name).await)?, written_us))
        };
        let listed: Vec<_> = listed.iter().map(|listed| (listed.name, listed.written_us)).collect();
        let mut docs = stream::iter(listed).map(read).buffered(PARALLEL_READS);
        while let Some((doc, written_us)) = docs.try_next().await? {
            match doc {
                Ok(ObjectivesDoc { mut history, .. }) => {
                    history.summaries.iter_mut().for_each(|summary| summary.written_us = Some(written_us));
                    stored.history.extend(history.while_owner(recoveries));
                }
                Err(e) => stored.unusable.push(e),
            }
        }
        Ok(stored)
    }
}
