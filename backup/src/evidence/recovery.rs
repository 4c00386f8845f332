//! The record of a recovery, and what it proves about the achieved RPO and RTO \[I13\].
//!
//! A restore or a promotion begins the record in a file of the data directory. The node completes it as it learns more. Knowledge
//! only grows, so any two versions of a record can be [merged](Recovery::merge), and none is ever overwritten \[I10\].

mod failure_time;
mod old_archive;

use std::path::Path;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::fs::{Fs, read_file, write_atomic};
use mainstay_engine::record::Record;
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::catalog::{PARALLEL_READS, split_object_error};
use crate::error::{Error, Result};
use crate::evidence::objectives::intervals::TimeSpan;
use crate::names::{ContentHash, ListingScope, ObjectName};
use crate::owner::ExpectedWrites;
use crate::owner::succession::OperatorDecision;
use crate::repository::documents::{Document, FORMAT};
use crate::repository::spelling::{number, text, text_option};
use crate::repository::{Repository, create_document, read_document};
pub use failure_time::FailureTime;

/// Name of the file in the data directory.
pub(crate) const FILE: &str = "RECOVERY";
/// The key in the system keyspace under which a cluster keeps its last records.
pub const KEY: &[u8] = b"x";
/// The system key under which a cluster replicates the recovery file, with the first epoch of the new timeline.
pub const DECISION_KEY: &[u8] = b"d";
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Two clocks, or a clock and a time that an operator has typed, may differ by this much without contradicting each other.
const SLACK_US: u64 = 2_000_000;
/// An idle cluster archives a record at least this often. So it may have lived for this long after its last known
/// activity.
pub const IDLE_US_MAX: u64 = 40_000_000;
/// Maximum time in service after which a recovery no longer counts as a mere attempt, even if no client wrote.
const ATTEMPT_US_MAX: u64 = 24 * 3_600_000_000;

/// How a cluster was recovered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryMethod {
    /// A restore from a repository.
    #[default]
    Restore,
    /// The promotion of a standby.
    Standby,
    /// The promotion of a member that may lack committed writes.
    Promotion,
}

/// Writes of clients that are known to be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostWrites {
    /// Number of lost writes.
    pub writes: u64,
    /// Commit timestamp of the first lost write.
    pub first_us: u64,
    /// Commit timestamp of the last lost write.
    pub last_us: u64,
}

impl LostWrites {
    /// Counts one more write.
    pub fn add(lost: &mut Option<Self>, CommitTs(us): CommitTs) {
        let Self { writes, first_us, last_us } = lost.unwrap_or(Self { writes: 0, first_us: us, last_us: us });
        *lost = Some(Self { writes: writes + 1, first_us: first_us.min(us), last_us: last_us.max(us) });
    }
}

/// Earlier recoveries that were replaced before any client wrote. They belong to the same outage, and the times are those of its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EarlierAttempts {
    /// The timelines of the attempts, as text.
    pub timelines: Vec<String>,
    /// When the first attempt began.
    pub began_us: u64,
    /// The earliest time of the failure that an operator has given.
    pub failed_us: Option<u64>,
    /// The precision of `failed_us`, unless its value implies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_precision_us: Option<u64>,
    /// The last time at which the failed cluster is known to have worked.
    pub last_sign_us: u64,
    /// The `kept_until_us` of the attempt that the data comes from, if it comes from one.
    pub kept_until_us: Option<u64>,
}

/// Where the archive of the old cluster ended when its lost writes were counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OldArchiveEnd {
    /// The last archived record of the old cluster.
    #[serde(with = "number")]
    pub lsn: Lsn,
    /// The timeline of the old cluster.
    #[serde(with = "text")]
    pub timeline: TimelineId,
}

/// What is known about one recovery. Times are microseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The ID of the recovered cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The timeline that began with the recovery. It identifies the record.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The timeline of the last record that was kept.
    #[serde(with = "text")]
    pub parent: TimelineId,
    /// How the cluster was recovered.
    pub method: RecoveryMethod,
    /// Where the data came from: the URL of a repository without credentials, or a node.
    pub source: String,
    /// The state that was asked for, written for users.
    pub target: String,
    /// The last record that was kept.
    #[serde(with = "number")]
    pub kept_lsn: Lsn,
    /// The epoch of the last record that was kept.
    #[serde(with = "number")]
    pub kept_epoch: Epoch,
    /// No write is missing that was acknowledged before this time of the old cluster.
    pub kept_until_us: u64,
    /// The last time of the old cluster at which it is known to have worked.
    pub last_sign_us: u64,
    /// By how much the times of the old cluster were ahead of the others here.
    pub ahead_us: u64,
    /// When the old cluster failed, if the operator has said so.
    pub failed_us: Option<u64>,
    /// The precision of `failed_us`, unless its value [implies it](FailureTime::new).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_precision_us: Option<u64>,
    /// When the restore or the promotion began.
    pub began_us: u64,
    /// When the restore or the promotion ended.
    pub ended_us: u64,
    /// The first epoch in which the new timeline had a primary.
    #[serde(with = "number")]
    pub epoch: Epoch,
    /// The first record of `epoch`.
    #[serde(with = "number")]
    pub first_lsn: Lsn,
    /// Since when the first primary of the new timeline accepted writes.
    pub serving_us: u64,
    /// When it was decided that the data replaces the old cluster. `None` for a trial, and while that is undecided.
    pub successor_us: Option<u64>,
    /// When the first write of a client was acknowledged.
    pub first_write_us: Option<u64>,
    /// Whether the archive of the old cluster was searched for lost writes.
    pub is_archive_read: bool,
    /// The most lost writes that one archive or one node has shown. There may be more, also if this is `None`.
    pub lost: Option<LostWrites>,
    /// The objective `recovery.rpo` in milliseconds.
    pub rpo_objective_ms: Option<u64>,
    /// The objective `recovery.rto` in milliseconds.
    pub rto_objective_ms: Option<u64>,
    /// The fence of the database that had closed before the restore, and so had given the repository up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_fence: Option<u64>,
    /// Says that archived writes are missing although they were meant to be kept, and how to get them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<String>,
    /// Whether `ready_us` will be set. Release 0.5.0 did not look at the users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub notes_ready: bool,
    /// Since when the node was the successor, accepted writes, and had no suspended users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_us: Option<u64>,
    /// A time at which users were still suspended, although the RTO had passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overdue_us: Option<u64>,
    /// The earlier attempts at recovery from the same outage, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tries: Option<EarlierAttempts>,
    /// How much of the old archive `lost` covers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_end: Option<OldArchiveEnd>,
    /// Which archived writes the operator meant to keep. The repository does not get this, because release 0.6.0 would reject it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps: Option<ExpectedWrites>,
    /// The restored base backup, whose tables empty nodes may read in the repository. Only nodes store this field and the next ones.
    #[serde(default, rename = "instant_base", skip_serializing_if = "Option::is_none", with = "text_option")]
    pub restored_base: Option<Ulid>,
    /// Whether the operator has said at the restore that the old cluster is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
    /// The arguments of `cluster mode` for the mode of the old cluster, to which the new one returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_mode: Option<String>,
    /// The zones that the old cluster preferred for its primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_preferred_zones: Vec<String>,
}

/// An achieved RPO or RTO in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct AchievedObjective {
    /// The achieved value, or `None` if not even an upper bound is known.
    pub ms: Option<u64>,
    /// Whether the true value may be lower: the time of the failure is not known exactly, or the clients may have been idle for long enough
    /// to decide the verdict.
    pub is_upper_bound: bool,
    /// What is proved as a lower bound.
    pub at_least_ms: u64,
    /// The objective, if there was one.
    pub objective_ms: Option<u64>,
    /// Whether the objective was met. `None` without an objective, or if it lies between the two bounds.
    pub is_met: Option<bool>,
}

impl AchievedObjective {
    fn new(at_least_us: u64, us: Option<u64>, is_upper_bound: bool, objective_ms: Option<u64>) -> Self {
        let ms = us.map(|us| us.div_ceil(1000));
        let at_least_ms = (at_least_us / 1000).min(ms.unwrap_or(u64::MAX));
        let is_met = objective_ms.and_then(|objective| match ms {
            Some(ms) if ms <= objective => Some(true),
            _ => (at_least_ms > objective).then_some(false),
        });
        let is_upper_bound = is_upper_bound || ms.is_some() && objective_ms.is_some() && is_met.is_none();
        Self { ms, is_upper_bound, at_least_ms, objective_ms, is_met }
    }
}

fn earliest<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}

impl EarlierAttempts {
    fn failure(&self) -> Option<FailureTime> {
        Some(FailureTime::new(self.failed_us?, self.failed_precision_us))
    }
}

impl Recovery {
    /// When the old cluster failed, if the operator has said so.
    #[must_use]
    pub fn failure(&self) -> Option<FailureTime> {
        Some(FailureTime::new(self.failed_us?, self.failed_precision_us))
    }

    /// Returns the record with `time` as the time at which the old cluster failed.
    #[must_use]
    pub fn with_failure(self, time: Option<FailureTime>) -> Self {
        Self {
            failed_us: time.map(|time| time.us),
            failed_precision_us: time.and_then(FailureTime::stated_precision_us),
            ..self
        }
    }

    /// The earliest and the latest moment that the operator can have meant. The failure came before its recovery.
    fn failed_between(&self) -> Option<TimeSpan> {
        self.failure().map(|time| TimeSpan { from_us: time.us, to_us: time.latest_us(self.began_us) })
    }

    /// Returns the record without what only nodes know.
    #[must_use]
    pub fn into_archived(self) -> Self {
        Self {
            keeps: None,
            restored_base: None,
            takes_over: false,
            old_mode: None,
            old_preferred_zones: Vec::new(),
            ..self
        }
    }

    /// What the operator has said about the old cluster when the recovery began.
    #[must_use]
    pub const fn decision(&self) -> OperatorDecision {
        match self.method {
            RecoveryMethod::Standby | RecoveryMethod::Promotion => OperatorDecision::Promoted,
            RecoveryMethod::Restore if self.takes_over => OperatorDecision::AtRestore,
            RecoveryMethod::Restore => OperatorDecision::None,
        }
    }

    /// Returns the record with the times of the whole outage, which began before its first attempt.
    #[must_use]
    pub fn whole(self) -> Self {
        let Some(tries) = &self.tries else { return self };
        let kept_until_us = self.kept_until_us.min(tries.kept_until_us.unwrap_or(u64::MAX));
        let failure = earliest(self.failure(), tries.failure());
        Self {
            began_us: self.began_us.min(tries.began_us),
            last_sign_us: tries.last_sign_us.max(kept_until_us),
            kept_until_us,
            ..self.with_failure(failure)
        }
    }

    /// Whether `earlier` may have been an attempt at this recovery, as far as its record shows. It was not if its
    /// outage has ended, and this recovery `continues` its timeline.
    #[must_use]
    pub fn may_repeat(&self, earlier: &Self, continues: bool) -> bool {
        !(continues && earlier.outage_to_us().is_some())
            && earlier.first_write_us.is_none()
            && self.began_us.saturating_sub(earlier.serving_us) <= ATTEMPT_US_MAX
    }

    /// Adds a recovery that came before all known attempts, and in which no client wrote.
    pub fn add_attempt(&mut self, earlier: &Self) {
        let earlier = earlier.clone().whole();
        let later = self.tries.take().unwrap_or_default();
        let is_source = earlier.timeline == self.parent;
        if is_source {
            self.lost = self.lost.max(earlier.lost);
        }
        let failure = earliest(earlier.failure(), later.failure());
        self.tries = Some(EarlierAttempts {
            timelines: [vec![earlier.timeline.to_string()], later.timelines].concat(),
            began_us: earlier.began_us,
            failed_us: failure.map(|time| time.us),
            failed_precision_us: failure.and_then(FailureTime::stated_precision_us),
            last_sign_us: earlier.last_sign_us,
            kept_until_us: later.kept_until_us.or(is_source.then_some(earlier.kept_until_us)),
        });
    }

    /// Whether `other` is one of the earlier attempts at this recovery.
    #[must_use]
    pub fn has_attempt(&self, other: &Self) -> bool {
        self.tries.as_ref().is_some_and(|tries| tries.timelines.contains(&other.timeline.to_string()))
    }

    /// Notes that the old cluster has archived a record with this commit timestamp. If it has returned after the recovery, that does
    /// not make the outage shorter.
    pub fn note_old_activity(&mut self, us: u64) {
        if self.successor_us.is_none_or(|decided| us.saturating_sub(self.ahead_us) <= decided) {
            let sign_us = self.tries.as_mut().map_or(&mut self.last_sign_us, |tries| &mut tries.last_sign_us);
            *sign_us = us.max(*sign_us);
        }
    }

    /// Converts a time of the old cluster. Returns `None` if its clock must have been ahead by more than is known.
    fn corrected(&self, us: u64) -> Option<u64> {
        let is_plausible = self.kept_until_us.saturating_sub(self.ahead_us) <= self.ended_us.saturating_add(SLACK_US);
        is_plausible.then(|| us.saturating_sub(self.ahead_us))
    }

    /// The last time of the old cluster at which it is known to have taken a write, whether or not it could commit that.
    fn last_active_us(&self) -> u64 {
        self.last_sign_us.max(self.lost.map_or(0, |lost| lost.last_us))
    }

    /// The time from the last write that was kept until the old cluster took no more writes.
    #[must_use]
    pub fn rpo(&self) -> AchievedObjective {
        let active = self.corrected(self.last_active_us());
        // After an accident, the old cluster goes on, and its later writes are lost, too.
        let failed =
            self.failed_between().filter(|failed| active.is_some_and(|at| at <= failed.to_us.saturating_add(SLACK_US)));
        let end = active.and_then(|active| match failed {
            Some(failed) if active <= failed.to_us => Some(failed.to_us),
            // The time is a little too early, so later writes may be lost, too.
            Some(failed) => Some(failed.to_us.saturating_add(SLACK_US).min(self.began_us).max(active)),
            None if active <= self.began_us => Some(self.began_us),
            None => self.successor_us.map(|decided| decided.max(active)),
        });
        // After a choice between two clusters, the other one can have writes from before the last one that was kept.
        let kept_us = self.lost.map_or(self.kept_until_us, |lost| lost.first_us.min(self.kept_until_us));
        let us = end.zip(self.corrected(kept_us)).map(|(end, kept)| end.saturating_sub(kept));
        // Until a lost write is found, the clients may have been idle.
        let earliest_end_us =
            failed.map_or(0, |failed| failed.from_us.saturating_add(self.ahead_us)).max(self.last_active_us());
        let proved_us = self.lost.map_or(0, |lost| earliest_end_us.saturating_sub(lost.first_us));
        let is_upper_bound = failed.is_none_or(|failed| end != Some(failed.from_us));
        AchievedObjective::new(proved_us, us, is_upper_bound, self.rpo_objective_ms)
    }

    /// When the outage began, or the earliest time at which it can have begun.
    #[must_use]
    pub fn outage_from_us(&self) -> Option<u64> {
        self.failed_us.or_else(|| self.corrected(self.last_sign_us))
    }

    /// When the outage ended, if it has.
    #[must_use]
    pub fn outage_to_us(&self) -> Option<u64> {
        let successor_us = self.successor_us?.max(self.serving_us);
        if self.notes_ready { self.ready_us } else { self.first_write_us.max(Some(successor_us)) }
    }

    /// The length of the outage.
    #[must_use]
    pub fn rto(&self) -> AchievedObjective {
        let us = self.outage_to_us().zip(self.outage_from_us()).map(|(end, start)| end.saturating_sub(start));
        let stopped = self.corrected(self.last_sign_us).filter(|sign| *sign <= self.began_us && self.is_archive_read);
        let failed = self.failed_between();
        let latest_start = failed
            .map(|failed| failed.to_us)
            .or(stopped.map(|sign| self.began_us.max(sign.saturating_add(IDLE_US_MAX))));
        let earliest_end = self.ready_us.or(self.overdue_us).max(self.successor_us).unwrap_or(0).max(self.serving_us);
        let at_least_us = latest_start.map_or(0, |start| earliest_end.saturating_sub(start));
        let is_upper_bound = failed.is_none_or(|failed| failed.from_us < failed.to_us);
        AchievedObjective::new(at_least_us, us, is_upper_bound, self.rto_objective_ms)
    }

    /// Whether a record that another node has kept aside belongs to what this recovery has lost.
    #[must_use]
    pub fn lacks(&self, record: &Record<'_>) -> bool {
        let header = record.header;
        header.epoch >= self.kept_epoch && header.lsn > self.kept_lsn && header.lsn < self.first_lsn
    }

    /// Adds what another version of the record knows.
    pub fn merge(&mut self, other: &Self) {
        self.ready_us = earliest(self.ready_us, other.ready_us);
        self.overdue_us = self.overdue_us.max(other.overdue_us);
        self.failed_precision_us = self.failed_precision_us.max(other.failed_precision_us);
        self.notes_ready |= other.notes_ready;
        self.tries = self.tries.take().max(other.tries.clone());
        self.old_end = self.old_end.max(other.old_end);
        self.successor_us = earliest(self.successor_us, other.successor_us);
        self.first_write_us = earliest(self.first_write_us, other.first_write_us);
        self.last_sign_us = self.last_sign_us.max(other.last_sign_us);
        self.ahead_us = self.ahead_us.max(other.ahead_us);
        self.left_behind = self.left_behind.take().max(other.left_behind.clone());
        self.is_archive_read |= other.is_archive_read;
        // An archive and a node can have the same writes, so their numbers must not be added.
        self.lost = self.lost.max(other.lost);
    }

    /// Adds a version of a record to a list, which is ordered by time.
    pub fn merge_into(self, all: &mut Vec<Self>) {
        match all.iter_mut().find(|known| known.timeline == self.timeline) {
            Some(known) => known.merge(&self),
            None => all.insert(all.partition_point(|known| known.began_us <= self.began_us), self),
        }
    }

    /// Leaves the beginning of a record for the node that will open `dir`.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn leave_in(&self, fs: &dyn Fs, dir: &Path) -> Result<()> {
        let bytes = serde_json::to_vec(self).map_err(|e| Error::io("write", &dir.join(FILE))(e.into()))?;
        Ok(write_atomic(fs, dir, FILE, &bytes)?)
    }

    /// Returns the record that a restore or a promotion has left in `dir`, if it can be read.
    #[must_use]
    pub fn left_in(fs: &dyn Fs, dir: &Path) -> Option<Self> {
        serde_json::from_slice(&read_file(fs, &dir.join(FILE), FILE_BYTES_MAX).ok()?).ok()
    }

    /// Removes the record's file from `dir`, and ignores errors.
    pub fn remove_from(fs: &dyn Fs, dir: &Path) {
        // A file that stays names a timeline that has a record already, or that this node has left.
        let _ = fs.remove_file(&dir.join(FILE));
    }
}

/// `recovery/<hash>.json`: one version of a record.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RecoveryDoc {
    format: u32,
    recovery: Recovery,
}

impl Document for RecoveryDoc {}

/// The records of recoveries in a repository.
#[derive(Debug)]
pub struct StoredRecoveries {
    /// The records that could be read.
    pub records: Vec<Recovery>,
    /// Why each of the others could not.
    pub unusable: Vec<Error>,
}

impl Repository {
    /// Stores a version of a record. Storing the same one again changes nothing.
    ///
    /// # Errors
    /// Those of [`Repository::check_present`], or an error of the store.
    pub async fn add_recovery(&self, recovery: &Recovery) -> Result<()> {
        self.check_present(recovery.cluster).await?;
        let doc = RecoveryDoc { format: FORMAT, recovery: recovery.clone().into_archived() };
        let name = ObjectName::Recovery(ContentHash::of(&doc.encode(&ObjectName::Repo)?));
        create_document(&self.access().await?, &name, &doc).await.map(drop)
    }

    /// Returns the records of all recoveries, oldest first, and why some objects cannot be read.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn recoveries(&self) -> Result<StoredRecoveries> {
        let access = &self.access().await?;
        let read =
            |name: ObjectName| async move { split_object_error(read_document::<RecoveryDoc>(access, &name).await) };
        let names: Vec<_> =
            access.list_objects(ListingScope::Recoveries).await?.iter().map(|listed| listed.name).collect();
        let mut all = Vec::new();
        let mut unusable = Vec::new();
        for doc in stream::iter(names).map(read).buffered(PARALLEL_READS).try_collect::<Vec<_>>().await? {
            match doc {
                Ok(doc) => doc.recovery.merge_into(&mut all),
                Err(e) => unusable.push(e),
            }
        }
        Ok(StoredRecoveries { records: all, unusable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;

    /// The last write that was kept is from second 100. The restore began at 145, and the outage ended at 160.
    fn restore() -> Recovery {
        Recovery {
            kept_until_us: 100 * S,
            last_sign_us: 100 * S,
            failed_precision_us: Some(0),
            began_us: 145 * S,
            ended_us: 150 * S,
            serving_us: 155 * S,
            successor_us: Some(156 * S),
            notes_ready: true,
            ready_us: Some(160 * S),
            is_archive_read: true,
            rpo_objective_ms: Some(10_000),
            rto_objective_ms: Some(59_000),
            ..Recovery::default()
        }
    }

    fn shown(a: AchievedObjective) -> String {
        let figure = a.ms.map_or_else(|| "?".to_owned(), |ms| (ms / 1000).to_string());
        let verdict = a.is_met.map_or("unknown", |is_met| if is_met { "met" } else { "missed" });
        format!("{}{figure} {verdict}", if a.is_upper_bound { "<" } else { "" })
    }

    #[test]
    fn an_objective_between_the_two_bounds_is_neither_met_nor_missed() {
        let lost = |first, last| Some(LostWrites { writes: 3, first_us: first * S, last_us: last * S });
        let r = restore;
        for (what, recovery, rpo, rto) in [
            ("the failure has no time", r(), "<45 unknown", "<60 unknown"),
            ("a quick restore", Recovery { began_us: 105 * S, ready_us: Some(156 * S), ..r() }, "<5 met", "<56 met"),
            ("a slow restore", Recovery { serving_us: 205 * S, ready_us: None, ..r() }, "<45 unknown", "<? missed"),
            ("with the time", Recovery { failed_us: Some(104 * S), ..r() }, "4 met", "56 met"),
            ("it may have been idle", Recovery { failed_us: Some(120 * S), ..r() }, "<20 unknown", "40 met"),
            ("it was not", Recovery { failed_us: Some(120 * S), lost: lost(101, 102), ..r() }, "20 missed", "40 met"),
            ("a lagging archive", Recovery { failed_us: Some(155 * S), ..r() }, "<55 unknown", "5 met"),
            (
                "a late client",
                Recovery { failed_us: Some(104 * S), first_write_us: Some(900 * S), ..r() },
                "4 met",
                "56 met",
            ),
            (
                "an early administrator",
                Recovery { failed_us: Some(104 * S), first_write_us: Some(157 * S), ready_us: Some(200 * S), ..r() },
                "4 met",
                "96 missed",
            ),
            (
                "release 0.5.0",
                Recovery {
                    failed_us: Some(104 * S),
                    first_write_us: Some(900 * S),
                    notes_ready: false,
                    ready_us: None,
                    ..r()
                },
                "4 met",
                "<796 unknown",
            ),
            (
                "a choice between two clusters",
                Recovery { kept_until_us: 145 * S, last_sign_us: 145 * S, lost: lost(120, 121), ..r() },
                "<25 missed",
                "<15 met",
            ),
            ("a rollback", Recovery { last_sign_us: 140 * S, lost: lost(101, 130), ..r() }, "<45 missed", "<20 met"),
            ("a returned node", Recovery { lost: lost(101, 120), ..r() }, "<45 missed", "<60 unknown"),
            ("it outlived the failure", Recovery { failed_us: Some(90 * S), ..r() }, "<45 unknown", "70 missed"),
            ("it outlived the restore", Recovery { last_sign_us: 152 * S, ..r() }, "<56 unknown", "<8 met"),
            (
                "and still runs",
                Recovery { last_sign_us: 152 * S, successor_us: None, ..r() },
                "<? unknown",
                "<? unknown",
            ),
            (
                "a wrong clock",
                Recovery { kept_until_us: 700 * S, last_sign_us: 700 * S, ..r() },
                "<? unknown",
                "<? unknown",
            ),
            (
                "a known wrong clock",
                Recovery { kept_until_us: 700 * S, last_sign_us: 700 * S, ahead_us: 600 * S, ..r() },
                "<45 unknown",
                "<60 unknown",
            ),
        ] {
            assert_eq!([shown(recovery.rpo()), shown(recovery.rto())], [rpo, rto], "{what}");
        }
    }

    #[test]
    fn the_bounds_hold_for_every_moment_that_a_typed_time_can_mean() {
        for precision_us in [S, 60 * S] {
            for true_us in (100 * S + 1000..145 * S).step_by(300_000) {
                let typed = FailureTime { us: true_us - true_us % precision_us, precision_us };
                let lost = Some(LostWrites { writes: 1, first_us: 100 * S, last_us: 100 * S });
                let mut second_try = Recovery { lost, ..restore() };
                second_try.add_attempt(&restore().with_failure(Some(typed)));
                for r in [Recovery { lost, ..restore() }.with_failure(Some(typed)), second_try.whole()] {
                    for (achieved, us) in [(r.rpo(), true_us - 100 * S), (r.rto(), 160 * S - true_us)] {
                        let bounds = achieved.at_least_ms * 1000..=achieved.ms.unwrap() * 1000;
                        assert!(bounds.contains(&us) && achieved.is_upper_bound, "{true_us}: {achieved:?}");
                        assert!(bounds.end() - bounds.start() <= precision_us, "{true_us}: {achieved:?}");
                    }
                }
            }
        }
        let too_early = restore().with_failure(Some(FailureTime { us: 99 * S, precision_us: 0 }));
        assert_eq!(shown(too_early.rpo()), "<1 met");
    }

    #[test]
    fn the_order_of_versions_does_not_matter() {
        let lost = |writes| Some(LostWrites { writes, first_us: 1, last_us: 2 });
        let early = Recovery { ready_us: None, lost: lost(7), ..restore() };
        let late = Recovery { last_sign_us: 120 * S, lost: lost(5), ..restore() };
        for versions in [[&early, &late], [&late, &early]] {
            let mut all = Vec::new();
            versions.into_iter().for_each(|version| version.clone().merge_into(&mut all));
            assert_eq!(all, [Recovery { lost: lost(7), ..late.clone() }]);
        }
    }
}
