//! Plans a restore: finds the record that a target stands for, and chooses the base backup and the log objects for it.
//!
//! A plan ends exactly at its target and has no gap in its log, or planning fails and says why \[I11\]. An object that turns out to
//! be unusable costs only what no other object has: the `Planner` notes it, and starts again.
//!
//! | module | decides |
//! |---|---|
//! | `target` | in which history to look, if several contain the target |
//! | `locate` | which record of one history an LSN or a time stands for |
//! | `before`, `change`, `removals` | which write has last changed a key, or removed several under a prefix |
//! | `planner` | which objects lead to that record |
//! | `recent` | how much of the catalog a plan needs |
//! | `latest` | whether the latest history continues a replayed or a local one |
//! | `past` | whether a repository as of an earlier time has its whole log |
//! | `clock` | whether the time of the cluster was right there |
//! | `reader` | which log objects a command reads that follows one history |
//! | `check` | whether the objects of a plan are there |

mod before;
mod change;
mod check;
mod clock;
mod coverage;
mod estimate;
mod latest;
mod locate;
mod past;
mod planner;
mod reader;
mod recent;
mod recorded_end;
mod removals;
mod target;

use std::collections::BTreeMap;
use std::fmt;

use futures::future::BoxFuture;
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, TimelineId};
use serde::{Deserialize, Serialize};

use crate::catalog::LogSlice;
use crate::catalog::settings::SettingsRecord;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::plural::counted;
use crate::repository::Repository;
use crate::repository::documents::{BaseDoc, TableRef};
use crate::repository::remembered::DocumentCache;
use crate::repository::spelling::{number, text, text_option};
use crate::window::utc;
use planner::{Planner, ResolvedTarget};
use recent::{PlanAnswer, PlanRequest};

pub use check::LatestRestore;
pub use coverage::{Gap, RestoreCoverage, coverage, coverage_of, oldest_moment};
pub use estimate::{DownloadEstimate, Rehearsal};
pub(crate) use latest::is_in_latest;
pub use latest::plan_latest;
pub(crate) use past::check_whole;
pub use past::{IntactState, last_intact};
pub use reader::{ArchiveReader, PeriodStart};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// The end of the archive.
    Latest,
    /// The last record committed at or before this time.
    Time(CommitTs),
    /// The record with this LSN.
    Lsn(Lsn),
    /// The restore point with this name.
    Point(&'a str),
    /// The record before the last one that changed this key. If there never was such a key, the record before the last range
    /// delete that removed a key with this prefix, or the last write of a client that removed several.
    Before(&'a str),
}

impl fmt::Display for Target<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Latest => f.write_str("latest"),
            Target::Time(ts) => f.write_str(&utc(*ts)),
            Target::Lsn(lsn) => write!(f, "LSN {lsn}"),
            Target::Point(name) => write!(f, "restore point {name}"),
            Target::Before(key) => write!(f, "before the last change of {key}"),
        }
    }
}

/// What kind of [`Target`] a plan has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TargetKind {
    /// [`Target::Latest`].
    Latest,
    /// [`Target::Before`].
    Before,
    /// A time, an LSN or a restore point.
    #[default]
    Moment,
}

/// How the last restored record relates to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetMatch {
    /// The record has the requested LSN or commit timestamp.
    Exact,
    /// No record has the requested commit timestamp, so this is the last one before it.
    Idle {
        /// Commit timestamp of the next record.
        #[serde(with = "number")]
        next_ts: CommitTs,
    },
    /// The record is the end of the archive.
    EndOfArchive,
}

/// Everything that a restore needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePlan {
    /// URL of the repository, without credentials.
    pub url: String,
    /// The backed-up cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The requested target, written for users.
    pub target: String,
    /// The kind of the requested target.
    #[serde(skip)]
    pub target_kind: TargetKind,
    /// The timeline whose history is restored.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The timeline of the last restored record, which is the parent of the new timeline.
    #[serde(with = "text")]
    pub landing_timeline: TimelineId,
    /// LSN of the last restored record.
    #[serde(with = "number")]
    pub landing_lsn: Lsn,
    /// Commit timestamp of the last restored record.
    #[serde(with = "number")]
    pub landing_ts: CommitTs,
    /// How the last restored record relates to the target.
    pub answer: TargetMatch,
    /// The base backup to start from. It [is empty](BaseDoc::is_empty) if the log is replayed from the first record.
    pub base: BaseDoc,
    /// The log objects to replay, in order, without gap or overlap.
    #[serde(rename = "pieces")]
    pub slices: Vec<LogSlice>,
    /// Number of records to replay.
    pub records: u64,
    /// Epoch of the new timeline's first record. It is higher than any epoch in the repository.
    #[serde(with = "number")]
    pub next_epoch: Epoch,
    /// The new timeline begins far above this LSN, so that it shares no LSN with another one in the repository.
    #[serde(with = "number", default)]
    pub used_lsn: Lsn,
    /// The newest timeline, if it is not the restored one. The user may have meant that one.
    #[serde(with = "text_option")]
    pub newer_timeline: Option<TimelineId>,
    /// Why this may not be what the user wants, and what was ignored in the repository. Written for users.
    pub problems: Vec<String>,
    /// For each entry of `problems` that is about a missing or unusable object, that object.
    #[serde(skip)]
    pub(crate) problem_objects: BTreeMap<String, ObjectName>,
    /// What else the user should know about the target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Only the keys with this prefix are wanted, so [`restore_keys`](crate::restore_keys) downloads only parts of the tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The objects that the restore does without, and what is wrong with each.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable: BTreeMap<String, String>,
    /// By how much the time of the cluster was ahead of the store's clock at a target time, if it
    /// [was wrong](crate::catalog::end::is_wrong_time).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_offset_us: Option<i64>,
    /// The entry of `problems` that says that the versions in the bucket show a longer log.
    #[serde(skip)]
    pub lost_end: Option<String>,
    /// The entry of `notes` that says that the end of the log could not be checked against the inventory or the versions in the bucket.
    #[serde(skip)]
    pub unchecked_end: Option<String>,
    /// The number of the owner's fence, if that is a database which has closed. The restored data may then take over at once.
    #[serde(skip)]
    pub closed_fence: Option<u64>,
    /// The newest settings that an owner has recorded, whatever the target is.
    #[serde(skip)]
    pub settings: Option<SettingsRecord>,
}

/// A note or a problem of a plan, as users see it.
#[derive(Clone, Copy, Debug)]
pub struct Remark<'a> {
    /// The word before the text: `note` or `warning`.
    pub level: &'static str,
    /// The sentence.
    pub text: &'a str,
}

impl RestorePlan {
    /// Returns the notes and the problems.
    pub fn remarks(&self) -> impl Iterator<Item = Remark<'_>> {
        let notes = self.notes.iter().map(|text| {
            let level = if self.unchecked_end.as_ref() == Some(text) { "warning" } else { "note" };
            Remark { level, text }
        });
        notes.chain(self.problems.iter().map(|text| Remark { level: "warning", text }))
    }

    /// Returns the number of bytes to download.
    #[must_use]
    pub fn fetch_bytes(&self) -> u64 {
        self.bytes_of(|_| true).saturating_add(self.base.manifest.bytes).saturating_add(self.log_bytes())
    }

    /// Returns the stored size of the log to replay.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.slices.iter().map(|p| p.bytes).fold(0, u64::saturating_add)
    }

    pub(crate) fn bytes_of(&self, is_chosen: impl Fn(&TableRef) -> bool) -> u64 {
        self.base.tables.iter().filter(|t| is_chosen(t)).map(|t| t.bytes).fold(0, u64::saturating_add)
    }
}

impl fmt::Display for RestorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "restore of cluster {} from {}", self.cluster, self.url)?;
        writeln!(f, "  target    {} on timeline {}", self.target, self.timeline)?;
        if self.base.is_empty() {
            writeln!(f, "  base      none; the log is replayed from its first record")?;
        } else {
            writeln!(f, "  base      {} at LSN {} ({})", self.base.id, self.base.at.lsn, utc(self.base.at.ts))?;
        }
        let tables = self.base.tables.len();
        let objects = self.slices.len();
        if self.prefix.is_some() {
            let bytes: u64 = self.slices.iter().map(|p| p.bytes).sum();
            writeln!(
                f,
                "  fetch     keys with the prefix from {}, and {} of {}",
                counted(tables, "table"),
                counted(objects, "log object"),
                counted(bytes, "byte")
            )?;
        } else {
            writeln!(
                f,
                "  fetch     {}, {}, {}",
                counted(tables, "table"),
                counted(objects, "log object"),
                counted(self.fetch_bytes(), "byte")
            )?;
        }
        writeln!(f, "  replay    {}", counted(self.records, "record"))?;
        write!(
            f,
            "  lands at  LSN {} ({}) on timeline {}",
            self.landing_lsn,
            utc(self.landing_ts),
            self.landing_timeline
        )?;
        match self.answer {
            TargetMatch::Exact => f.write_str(", exactly")?,
            TargetMatch::Idle { next_ts } => write!(f, "; the next record is from {}", utc(next_ts))?,
            TargetMatch::EndOfArchive => f.write_str(", the end of the archive")?,
        }
        if let Some(newer) = self.newer_timeline {
            write!(f, "\n  note      timeline {newer} is newer")?;
        }
        self.remarks().try_for_each(|Remark { level, text }| write!(f, "\n  {level:<9} {text}"))
    }
}

/// Plans a restore to `target` in the history of `timeline`, by default in that of the newest one.
///
/// # Errors
/// - The target is not clear: `Ambiguous`, `SeveralTargets`, `UnknownTarget`, `UnknownTimeline`, `WrongClock`.
/// - It is not in the repository: `NoBase`, `BeforeWindow`, `AfterArchive`, `NotArchived`, `InJump`.
/// - The objects do not suffice: `Gap`, `Lost`, `LogCut`, or `Diverged` if the archive has other records before a fork.
/// - `NoRepository`, `NewerData`, or an error of the store.
pub fn plan<'a>(
    repository: &'a Repository,
    target: Target<'a>,
    timeline: Option<TimelineId>,
) -> BoxFuture<'a, Result<RestorePlan>> {
    plan_keys(repository, target, timeline, None)
}

/// Plans a restore with a [`RestorePlan::prefix`]. If [`Target::Before`] names that prefix, its search stops early.
///
/// # Errors
/// Those of [`plan`].
pub fn plan_keys<'a>(
    repository: &'a Repository,
    target: Target<'a>,
    timeline: Option<TimelineId>,
    prefix: Option<&'a str>,
) -> BoxFuture<'a, Result<RestorePlan>> {
    Box::pin(async move { Ok(PlanRequest { target, timeline, prefix, earlier: None }.answer(repository).await?.plan) })
}

/// Plans a restore for an operator. The plan also says if the inventory or the versions in a bucket show that objects were deleted.
///
/// # Errors
/// Those of [`plan`].
pub fn plan_with_versions<'a>(
    repository: &'a Repository,
    target: Target<'a>,
    timeline: Option<TimelineId>,
    prefix: Option<&'a str>,
) -> BoxFuture<'a, Result<RestorePlan>> {
    Box::pin(async move {
        let request = PlanRequest { target, timeline, prefix, earlier: None };
        let PlanAnswer { mut plan, planner } = match target {
            Target::Latest => request.answer_with_inventory(repository).await?,
            _ => request.answer(repository).await?,
        };
        Box::pin(planner.ask_versions(&mut plan, timeline.is_some() || target != Target::Latest)).await;
        Ok(plan)
    })
}

impl RestorePlan {
    /// Returns a plan for the same record that does without the object which has caused `error`, and without those in `earlier`.
    /// Each call leaves one object less to choose from.
    ///
    /// # Errors
    /// `error` if it names no further object; `Lost` if no other object has the data; or those of [`plan`].
    pub(crate) async fn avoiding(
        &self,
        repository: &Repository,
        error: Error,
        earlier: &mut Vec<Error>,
    ) -> Result<Self> {
        let object = error.unusable_object();
        if object.is_none() || earlier.iter().any(|known| known.unusable_object() == object) {
            return Err(error);
        }
        earlier.push(error);
        let mut planner = Planner::new(repository, &DocumentCache::default()).await?;
        for error in earlier {
            planner.avoid(error);
        }
        let resolved = ResolvedTarget {
            target_match: self.answer,
            target: self.target.clone(),
            warnings: self.problems.clone(),
            ..ResolvedTarget::exact(self.timeline, self.landing_lsn, self.landing_ts)
        };
        loop {
            match planner.route(&resolved).await {
                Err(e) if planner.avoid(&e) => {}
                Err(e) => return Err(e),
                Ok(mut plan) => {
                    plan.unusable.extend(self.unusable.clone());
                    return Ok(Self {
                        target_kind: self.target_kind,
                        notes: self.notes.clone(),
                        prefix: self.prefix.clone(),
                        time_offset_us: self.time_offset_us,
                        unchecked_end: self.unchecked_end.clone(),
                        closed_fence: self.closed_fence,
                        newer_timeline: self.newer_timeline,
                        ..plan
                    });
                }
            }
        }
    }
}
