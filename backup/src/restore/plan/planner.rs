//! Knows which objects of a repository are usable, and chooses those that lead to a record.

use std::collections::BTreeMap;

use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};
use ulid::Ulid;

use super::{RestorePlan, TargetMatch};
use crate::catalog::history::{TimelineRange, bases, history};
use crate::catalog::log_transfer::fetch_end;
use crate::catalog::{Catalog, CatalogProblem, LogCoverage, LogSlice};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary};
use crate::repository::remembered::DocumentCache;
use crate::window::Missing;

/// Maximum number of objects to do without. A lifecycle rule can move millions to cold storage.
const UNUSABLE_MAX: usize = 100;
/// Number of names of log objects that a search through the archive keeps before it lists more.
const NAMES_KEPT: usize = 10_000;

pub(super) struct TimelineHistory {
    pub(super) timeline: TimelineId,
    pub(super) ranges: Vec<TimelineRange>,
    /// The base backups of the history, oldest first. Their objects may be unusable.
    pub(super) bases: Vec<BaseSummary>,
}

/// A base backup, and the log from there to a record.
struct Route {
    base: BaseDoc,
    slices: Vec<LogSlice>,
}

/// The last record to restore.
#[derive(Clone, Debug)]
pub(super) struct ResolvedTarget {
    /// The timeline whose history contains the record.
    pub(super) timeline: TimelineId,
    pub(super) lsn: Lsn,
    pub(super) ts: CommitTs,
    pub(super) target_match: TargetMatch,
    /// The target, written for users.
    pub(super) target: String,
    pub(super) warnings: Vec<String>,
}

impl ResolvedTarget {
    pub(super) const fn exact(timeline: TimelineId, lsn: Lsn, ts: CommitTs) -> Self {
        Self { timeline, lsn, ts, target_match: TargetMatch::Exact, target: String::new(), warnings: Vec::new() }
    }
}

/// What is known about a repository while a restore is planned.
pub(super) struct Planner {
    pub(super) repository: Repository,
    pub(super) access: Access,
    pub(super) catalog: Catalog,
    /// The prefix of the keys to restore, if not all are wanted.
    pub(super) prefix: Option<String>,
    /// The objects that were found to be unusable, and why.
    unusable: BTreeMap<ObjectName, String>,
    /// The base backups that need an unusable object, each with that object.
    faults: BTreeMap<Ulid, ObjectName>,
    /// The ranges whose log objects are in the catalog.
    listed: Vec<TimelineRange>,
}

impl Planner {
    /// Reads the whole catalog.
    pub(super) async fn new(repository: &Repository, documents: &DocumentCache) -> Result<Self> {
        Self::with(repository, Catalog::salvage(repository, documents).await?).await
    }

    pub(super) async fn with(repository: &Repository, catalog: Catalog) -> Result<Self> {
        let access = repository.access().await?;
        Ok(Self {
            repository: repository.clone(),
            access,
            catalog,
            prefix: None,
            unusable: BTreeMap::new(),
            faults: BTreeMap::new(),
            listed: Vec::new(),
        })
    }

    /// Notes the table, manifest, base backup or log object that an error calls unusable. Returns whether that is news, so that another attempt
    /// may succeed.
    pub(super) fn avoid(&mut self, error: &Error) -> bool {
        let Some(object) = error.unusable_object().filter(|_| self.unusable.len() < UNUSABLE_MAX) else { return false };
        match object {
            ObjectName::Wal(name) => _ = self.catalog.archives.entry(name.timeline).or_default().unusable.insert(name),
            ObjectName::Table(_) | ObjectName::Manifest(_) => {}
            // Its document has changed since the catalog was read. A prune may have deleted it.
            ObjectName::Base(id) if self.catalog.bases.iter().any(|base| base.id == id) => {
                self.catalog.bases.retain(|base| base.id != id);
                if !error.is_not_found() {
                    self.catalog.problems.push(CatalogProblem::ignoring(Some(object), error));
                }
                return true;
            }
            _ => return false,
        }
        self.unusable.insert(object, error.to_string()).is_none()
    }

    /// Returns the document of the newest base backup of a history that `is_wanted`, and needs no object that is known to be unusable.
    pub(super) async fn usable_base(
        &mut self,
        history: &TimelineHistory,
        is_wanted: impl Fn(&BaseSummary) -> bool,
    ) -> Result<Option<BaseDoc>> {
        for base in history.bases.iter().rev() {
            if !is_wanted(base) || self.faults.contains_key(&base.id) {
                continue;
            }
            let doc = base.read_whole(&self.access).await?;
            let fault = doc.objects().find(|object| self.unusable.contains_key(object));
            match fault {
                Some(object) => _ = self.faults.insert(base.id, object),
                None => return Ok(Some(doc)),
            }
        }
        Ok(None)
    }

    pub(super) fn history(&self, timeline: TimelineId) -> Result<TimelineHistory> {
        let ranges = history(&self.catalog, timeline)?;
        Ok(TimelineHistory { timeline, bases: bases(&self.catalog, &ranges), ranges })
    }

    /// Lists the log objects of a timeline with records in a range, unless that was done before.
    pub(super) async fn list(&mut self, range: TimelineRange) -> Result<()> {
        let TimelineRange { timeline, from, to } = range;
        if !self.listed.iter().any(|done| done.timeline == timeline && done.from <= from && to <= done.to) {
            self.catalog.list_log(&self.access, timeline, from, to).await?;
            self.listed.push(range);
        }
        Ok(())
    }

    /// Forgets the listed log objects if they are many. A search through the whole archive calls this between its steps \[I12\].
    pub(super) fn forget_log(&mut self) {
        if self.catalog.archives.values().map(|archive| archive.objects.len()).sum::<usize>() > NAMES_KEPT {
            self.catalog.archives.values_mut().for_each(|archive| archive.objects = Vec::new());
            self.listed.clear();
        }
    }

    /// Returns the usable log of a history with records in `after.next()..=upto`.
    pub(super) async fn log_coverage(
        &mut self,
        history: &TimelineHistory,
        after: Lsn,
        upto: Lsn,
    ) -> Result<LogCoverage> {
        let mut coverage = LogCoverage::default();
        for range in &history.ranges {
            let range = TimelineRange { from: range.from.max(after.next()), to: range.to.min(upto), ..*range };
            if range.from <= range.to {
                self.list(range).await?;
                coverage.extend(self.catalog.archive(range.timeline).cover(range.timeline, range.from, range.to));
            }
        }
        Ok(coverage)
    }

    /// Returns the error for records that no usable object has: `Lost` if an unusable one has them, or else `Gap`.
    pub(super) fn missing_records_error(&self, missing: Vec<Missing>) -> Error {
        let lost = missing.iter().find_map(|&gap| {
            let mut named = self.catalog.archive(gap.timeline).listed_slices();
            let LogSlice { name, bytes, .. } = named.find(|slice| slice.from <= gap.last && gap.first <= slice.to)?;
            let wrong_size = || format!("{name} is damaged: no log object has {bytes} bytes");
            let object = ObjectName::Wal(name);
            let why = self.unusable.get(&object).cloned().unwrap_or_else(wrong_size);
            Some(Error::Lost { object, why, missing: gap })
        });
        lost.unwrap_or(Error::Gap { missing })
    }

    /// Returns the usable log of a history with records in `after.next()..=upto`, and fails if any record is missing.
    pub(super) async fn slices(&mut self, history: &TimelineHistory, after: Lsn, upto: Lsn) -> Result<Vec<LogSlice>> {
        let LogCoverage { slices, missing } = self.log_coverage(history, after, upto).await?;
        if missing.is_empty() { Ok(slices) } else { Err(self.missing_records_error(missing)) }
    }

    /// Returns the empty state before a history, if the archive still begins with the first record of the cluster. A base backup
    /// that the catalog has left out would be a better start.
    pub(super) async fn empty_base(&mut self, history: &TimelineHistory) -> Result<Option<BaseDoc>> {
        let is_whole = self.catalog.unread.is_none();
        let Some(first) = history.ranges.first().filter(|range| is_whole && range.from == Lsn(1)) else {
            return Ok(None);
        };
        self.list(TimelineRange { to: Lsn(1), ..*first }).await?;
        let has_first = self.catalog.archive(first.timeline).listed_slices().any(|slice| slice.from == Lsn(1));
        Ok(has_first.then(|| BaseDoc::empty(self.catalog.repo.cluster, first.timeline)))
    }

    /// Returns the newest base backup of a history that `is_wanted`, or else the empty state if there is one.
    pub(super) async fn newest_base(
        &mut self,
        history: &TimelineHistory,
        is_wanted: impl Fn(&BaseSummary) -> bool,
    ) -> Result<Option<BaseSummary>> {
        match history.bases.iter().rfind(|base| is_wanted(base)) {
            Some(base) => Ok(Some(*base)),
            None => Ok(self.empty_base(history).await?.as_ref().map(BaseSummary::from)),
        }
    }

    pub(super) async fn end_of(&self, slice: &LogSlice) -> Result<Position> {
        fetch_end(&self.access, self.catalog.repo.cluster, slice).await
    }

    /// Chooses the objects that lead to a record.
    pub(super) async fn route(&mut self, resolved: &ResolvedTarget) -> Result<RestorePlan> {
        let ResolvedTarget { timeline, lsn, .. } = *resolved;
        let history = self.history(timeline)?;
        let Route { base, slices } = self.objects_for(&history, lsn).await?;
        self.check_forks(&history.ranges, &base, &slices).await?;
        let unknown = self.catalog.archives.values().map(|a| &a.unknown).filter(|unknown| !unknown.is_empty());
        let unknown = unknown.map(|unknown| CatalogProblem {
            object: None,
            text: format!("{unknown}; writes after this point may be missing"),
        });
        let avoided = self
            .unusable
            .iter()
            .map(|(object, why)| CatalogProblem::of(*object, format!("{why}; the restore does without it")));
        let keys =
            self.access.key_warning().map(|text| CatalogProblem { object: self.access.skipped_keys_document(), text });
        let ignored = keys.into_iter().chain(self.catalog.problems.iter().cloned());
        let mut problems = resolved.warnings.clone();
        let mut problem_objects = BTreeMap::new();
        for CatalogProblem { object, text } in ignored.chain(unknown).chain(avoided) {
            problem_objects.extend(object.map(|object| (text.clone(), object)));
            if !problems.contains(&text) {
                problems.push(text);
            }
        }
        let owner = self.catalog.last_writer();
        Ok(RestorePlan {
            url: self.catalog.url.clone(),
            cluster: self.catalog.repo.cluster,
            target: resolved.target.clone(),
            target_kind: Default::default(),
            timeline,
            landing_timeline: slices.last().map_or(base.timeline, |p| p.name.timeline),
            landing_lsn: lsn,
            landing_ts: resolved.ts,
            answer: resolved.target_match,
            base,
            records: slices.iter().map(|p| p.to.0 - p.from.0 + 1).sum(),
            slices,
            // Readers order timelines without a fence by their first epochs, so the new one needs the highest.
            next_epoch: self.catalog.highest_epoch().next(),
            used_lsn: self.catalog.highest_lsn(),
            newer_timeline: self.catalog.newest_timelines().pop().filter(|newest| *newest != timeline),
            problems,
            problem_objects,
            unusable: self.unusable.iter().map(|(object, why)| (object.to_string(), why.clone())).collect(),
            time_offset_us: None,
            lost_end: None,
            unchecked_end: None,
            notes: Vec::new(),
            prefix: self.prefix.clone(),
            closed_fence: owner.filter(|owner| owner.is_closed).map(|owner| owner.fence.number),
            settings: owner
                .and_then(|owner| owner.settings.as_deref())
                .and_then(|json| serde_json::from_str(json).ok()),
        })
    }

    /// Returns the newest usable base backup before a record, and the log between the two.
    async fn objects_for(&mut self, history: &TimelineHistory, lsn: Lsn) -> Result<Route> {
        let newest = history.bases.iter().rfind(|base| base.at.lsn <= lsn);
        let base = match self.usable_base(history, |base| base.at.lsn <= lsn).await? {
            None => self.empty_base(history).await?,
            base => base,
        };
        let found = match base {
            Some(base) => self.slices(history, base.at.lsn, lsn).await.map(|slices| Route { base, slices }),
            None => Err(Error::NoBase { timeline: history.timeline }),
        };
        match (found, newest.and_then(|base| self.lost_base_error(base))) {
            (Err(Error::NoBase { .. } | Error::Gap { .. }), Some(lost)) => Err(lost),
            (found, _) => found,
        }
    }

    /// Returns the error for a base backup that nothing can replace, if [`Planner::usable_base`] has rejected it.
    pub(super) fn lost_base_error(&self, base: &BaseSummary) -> Option<Error> {
        let missing = Missing { timeline: base.timeline, first: base.at.lsn, last: base.at.lsn };
        let (&object, why) = self.unusable.get_key_value(self.faults.get(&base.id)?)?;
        Some(Error::Lost { object, why: format!("base backup {} is unusable, because {why}", base.id), missing })
    }

    /// Checks that each timeline continues the records that the archive has at its fork. After a forced failover, the
    /// archive may have others: those of a primary whose data was given up.
    async fn check_forks(&self, ranges: &[TimelineRange], base: &BaseDoc, slices: &[LogSlice]) -> Result<()> {
        for pair in ranges.windows(2) {
            let [older, younger] = pair else { continue };
            let doc = self.catalog.timelines.get(&younger.timeline).filter(|doc| doc.fork_lsn == older.to);
            let Some(expected) = doc.and_then(|doc| doc.fork_chain) else { continue };
            let found = match slices.iter().find(|p| p.name.timeline == older.timeline && p.to == older.to) {
                Some(slice) => self.end_of(slice).await?.chain,
                None if base.at.lsn == older.to => base.at.chain,
                // The plan starts after the fork, or ends before it.
                None => continue,
            };
            if found != expected {
                let what = format!("timeline {} began there after other records", younger.timeline);
                return Err(Error::Diverged { timeline: older.timeline, after: older.to, what });
            }
        }
        Ok(())
    }
}
