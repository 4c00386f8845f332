//! Copies a repository into another one, which may have another key.
//!
//! A copy grows at its end, in the order of the history, and each object comes after all that it needs. So it can be restored at
//! any moment, and an interrupted copy continues by itself. Only `fill.rs` adds older history.
//!
//! The source gets nothing but reports of its damage. Not even a pin delays its prunes: a copy that falls behind one gets a gap.

mod bases;
mod catalogs;
mod fill;
mod log;
mod losses;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use mainstay_engine::{Epoch, Lsn, Position, TimelineId};
use parking_lot::Mutex;
use serde::Serialize;

use crate::catalog::end::{EpochTailReader, archived_lsn};
use crate::catalog::inference::{TimelineBeginning, rank};
use crate::catalog::latest::choose_timeline;
use crate::catalog::log_transfer::fetch_end;
use crate::catalog::timeline::record_gap;
use crate::catalog::{Catalog, TimelineArchive, inventory, split_object_error};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseSummary, TimelineDoc};
use crate::repository::listing::LIST_PAGE;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;
use crate::repository::{Repository, create_document, new_ulid};
use crate::restore::plan::{Target, check_whole, plan};
use crate::upkeep::audit::Auditor;
use crate::upkeep::verify::AcceptedGap;
use crate::window::Missing;
use catalogs::{CopyEnd, bases_of, load_copy, load_source};
use losses::SourceState;

/// Which part of a repository to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyScope {
    /// Everything that the source can restore.
    All,
    /// Everything that is newer than the copy. So nothing returns that a prune of the copy has deleted.
    Newer,
    /// Only the newest base backup, and the log after it.
    Latest,
    /// As `Latest` if the copy has no base backup, and as `Newer` otherwise.
    Continue,
}

/// What a [`Copier`] has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CopyStats {
    /// Number of copied base backups.
    pub bases: u64,
    /// Number of copied log records.
    pub records: u64,
    /// Uploaded bytes.
    pub bytes: u64,
    /// The newest ranges of records that the copy lacks, because the source no longer had them.
    pub gaps: Vec<AcceptedGap>,
}

const ITSELF: &str = "it is the repository itself; choose another URL";
/// Number of gaps that [`CopyStats`] lists.
const GAPS_MAX: usize = 100;
/// Minimum time between two checks whether another cluster writes to the copy.
const TIMELINES_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
struct TimelineCopyProgress {
    /// The record after which the copied log continues. `None` if a base backup must come first.
    log: Option<Position>,
    /// The position of the newest base backup in the copy.
    base: Option<Position>,
    /// Epochs that are known to have a document.
    epochs: BTreeSet<Epoch>,
    /// The last record that was uploaded, until the inventory has it.
    unrecorded: Option<Lsn>,
}

/// The progress of a [`Copier`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct CopyProgress(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    stats: CopyStats,
    timelines: BTreeMap<TimelineId, TimelineCopyProgress>,
}

impl CopyProgress {
    /// Returns what was copied so far.
    #[must_use]
    pub fn stats(&self) -> CopyStats {
        self.0.lock().stats.clone()
    }

    /// Returns the last record of a timeline that can be restored from the copy, as far as that is known.
    #[must_use]
    pub fn end(&self, timeline: TimelineId) -> Option<Position> {
        let progress = self.of(timeline);
        progress.log.into_iter().chain(progress.base).max_by_key(|at| at.lsn)
    }

    /// Returns the position of the newest base backup of a timeline in the copy.
    #[must_use]
    pub fn base(&self, timeline: TimelineId) -> Option<Position> {
        self.of(timeline).base
    }

    fn of(&self, timeline: TimelineId) -> TimelineCopyProgress {
        self.0.lock().timelines.get(&timeline).cloned().unwrap_or_default()
    }

    fn update(&self, timeline: TimelineId, change: impl FnOnce(&mut TimelineCopyProgress, &mut CopyStats)) {
        let State { stats, timelines } = &mut *self.0.lock();
        change(timelines.entry(timeline).or_default(), stats);
    }
}

/// Copies the timelines of a repository, up to a chosen one.
#[derive(Debug)]
pub struct Copier {
    from: Repository,
    to: Repository,
    source: Access,
    target: Access,
    /// The newest timeline to copy.
    timeline: TimelineDoc,
    scope: CopyScope,
    progress: CopyProgress,
    at_start: SourceState,
    /// The cached documents of the source.
    documents: DocumentCache,
    /// The timelines that the copy may have, and the monotonic time at which it was last found to have no others.
    known: BTreeSet<TimelineId>,
    known_at: Mutex<Duration>,
    /// The objects of the last hour of the history of the objectives in the copy, once that was listed.
    newest_history: Mutex<Option<Vec<ObjectName>>>,
}

impl Copier {
    /// Creates the copy if it does not exist, copies the timelines before `timeline`, and makes that one restorable there. By default,
    /// it is the newest one. [`Copier::copy_log`] and [`Copier::copy_bases`] then continue it, and may run at the same time.
    ///
    /// # Errors
    /// `NoCopy`, `NoBase`, `Ambiguous`, `UnknownTimeline`, `Damaged`, `LogCut`, or those of [`Repository::prepare_for`].
    pub fn start<'a>(
        from: &'a Repository,
        to: &'a Repository,
        timeline: Option<TimelineId>,
        scope: CopyScope,
        progress: CopyProgress,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let documents = DocumentCache::default();
            let catalog = match timeline {
                // An earlier state must have all that leads to the end of its log.
                _ if from.as_of().is_some() => Catalog::load_with(from, &documents).await?,
                Some(timeline) => load_source(from, &documents, timeline, Lsn::MAX).await?,
                None => Catalog::load_back_to(from, &documents, &|_| true).await?,
            };
            let source = from.access().await?;
            let chosen = choose_timeline(&source, &catalog, timeline).await?;
            check_whole(from, &catalog, timeline).await?;
            let timeline = catalog.timelines.get(&chosen).cloned().ok_or(Error::NoBase { timeline: chosen })?;
            check_locations(from, to)?;
            let at_start = SourceState::read(from, chosen, scope).await?;
            to.prepare_for(catalog.repo.cluster).await?;
            let target = to.access().await?;
            check_distinct(from, to).await?;
            let known_at = Mutex::new(to.env().clock.monotonic());
            let CopyEnd { catalog: copy, last_base: last } = load_copy(to).await?;
            let catalog = match last {
                _ if catalog.unread.is_none() => catalog,
                Some(last) => load_source(from, &documents, chosen, last.at.lsn).await?,
                None if scope == CopyScope::Latest || scope == CopyScope::Continue && copy.bases.is_empty() => {
                    load_source(from, &documents, chosen, Lsn::MAX).await?
                }
                None => Catalog::load_with(from, &documents).await?,
            };
            let known = catalog.timelines.keys().chain(copy.timelines.keys()).copied();
            let known = known.chain(catalog.unread_timelines()).collect();
            let from = from.clone();
            let to = to.clone();
            let newest_history = Mutex::default();
            let this = Self {
                from,
                to,
                source,
                target,
                timeline,
                scope,
                progress,
                at_start,
                documents,
                known,
                known_at,
                newest_history,
            };
            let scope = match scope {
                CopyScope::Continue if copy.bases.is_empty() => CopyScope::Latest,
                scope => scope,
            };
            for doc in this.older_timelines(&catalog, &copy)?.into_iter().filter(|_| scope != CopyScope::Latest) {
                this.copy_older(&catalog, &copy, doc, scope).await?;
            }
            this.begin(&catalog, &copy, &this.timeline, scope).await?;
            Ok(this)
        })
    }

    /// Copies a timeline before the chosen one. Once the next one has begun in the copy, nothing can be added to it.
    async fn copy_older(&self, source: &Catalog, copy: &Catalog, doc: &TimelineDoc, scope: CopyScope) -> Result<()> {
        let finished = async {
            self.begin(source, copy, doc, scope).await?;
            self.log_of(doc).await?;
            self.bases_of(doc).await
        };
        match finished.await {
            // The source cannot restore the rest of this timeline either.
            Ok(()) | Err(Error::NoBase { .. } | Error::Gap { .. }) => {}
            // An operator has given up the rest that the copy has.
            Err(Error::Diverged { .. }) => return Ok(()),
            Err(e) => return Err(e),
        }
        if scope == CopyScope::All {
            self.fill(&self.whole_source().await?, doc).await?;
        }
        Ok(())
    }

    /// Returns the timelines to copy before the chosen one, oldest first. One that is older than the newest in the copy would look
    /// as if it had been written after that began.
    fn older_timelines<'a>(&self, source: &'a Catalog, copy: &Catalog) -> Result<Vec<&'a TimelineDoc>> {
        let chosen = self.timeline();
        let held = copy.known_timelines();
        let in_source = rank(source.beginnings());
        // The order in the copy, if it got all other timelines from now on.
        let mut all = copy.beginnings();
        let now = all.iter().map(|b| b.written_us).max().unwrap_or_default();
        for b in source.beginnings().into_iter().filter(|b| !held.contains(&b.timeline)) {
            let place = in_source.iter().position(|one| one.timeline == b.timeline).unwrap_or_default();
            all.push(TimelineBeginning { written_us: now + 1 + place as u64, ..b });
        }
        let ranked = rank(all);
        let own = ranked.iter().find(|one| one.timeline == chosen).map(|one| one.rank);
        let newest = ranked.iter().rfind(|one| held.contains(&one.timeline));
        if let Some(newer) = newest.filter(|one| Some(one.rank) > own).map(|one| one.timeline) {
            let what = format!("it has timeline {newer}, which is newer than timeline {chosen}");
            return Err(Error::NoCopy { url: self.to.url().to_owned(), what });
        }
        let between = ranked
            .iter()
            .filter(|older| Some(older.rank) < own && newest.is_none_or(|n| n == *older || n.rank < older.rank));
        Ok(between.filter_map(|one| source.timelines.get(&one.timeline)).collect())
    }

    /// Returns the newest timeline that is copied.
    #[must_use]
    pub const fn timeline(&self) -> TimelineId {
        self.timeline.timeline
    }

    /// Copies the log up to the end of the archive. If what follows the copy is missing or unusable, continues from a base backup.
    ///
    /// # Errors
    /// `Gap` or `Uncopied` if there is no such base backup yet; `Diverged`, `NewerData`, `NoCopy`, `RepositoryGone`, or an error of a store.
    pub fn copy_log(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.log_of(&self.timeline).await })
    }

    /// Copies the base backups that are newer than those of the copy, and the restore points. With [`CopyScope::Latest`], copies only the
    /// restore points whose names stand for another base backup in the copy. Then copies what a report needs.
    ///
    /// # Errors
    /// `Uncopied` if a base backup is unusable; the others are copied then. `NoCopy`, `RepositoryGone`, or an error of
    /// a store.
    pub fn copy_bases(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let bases = self.bases_of(&self.timeline).await;
            if matches!(bases, Ok(()) | Err(Error::Uncopied { .. })) {
                self.copy_reports().await?;
            }
            bases
        })
    }

    /// Copies the newest base backup again, as far as the copy has lost it, and continues the log from there.
    ///
    /// # Errors
    /// As [`Copier::copy_bases`], and `NoBase`.
    pub async fn start_over(&self) -> Result<()> {
        let timeline = self.timeline();
        let newest = self.source_bases(timeline, Lsn::MAX).await?.pop().ok_or(Error::NoBase { timeline })?;
        self.progress.update(timeline, |progress, _| progress.epochs.clear());
        self.continue_from(&self.timeline, &newest).await
    }

    /// Makes sure that the copy can restore all that it is taken to have, because an earlier run may have left less. With
    /// [`CopyScope::All`], that is all that the source can restore.
    ///
    /// # Errors
    /// `Uncopied` if it cannot, even after [`Copier::start_over`]; or those of that call.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut auditor = Auditor::new(self.to.clone(), writer(&self.timeline, Epoch(u64::MAX)), None);
            let end = self.progress.end(self.timeline()).unwrap_or_default().lsn;
            let mut damage = auditor.run(end).await?.damage;
            if damage.as_ref().is_some_and(|damage| damage.needs_base) {
                self.start_over().await?;
                self.copy_log().await?;
                damage = auditor.run(end).await?.damage;
            }
            if let Some(damage) = damage {
                return Err(Error::Uncopied { what: format!("{} is damaged", self.to.url()), why: damage.what });
            }
            if self.scope == CopyScope::All {
                self.complete().await?;
            }
            self.record_log(self.timeline()).await?;
            self.check_source().await
        })
    }

    /// Tells the inventory of the copy where the log of a timeline ends.
    async fn record_log(&self, timeline: TimelineId) -> Result<()> {
        let Some(last) = self.progress.of(timeline).unrecorded else { return Ok(()) };
        inventory::record_log(&self.to, timeline, last).await?;
        self.progress.update(timeline, |progress, _| _ = progress.unrecorded.take_if(|lsn| *lsn == last));
        Ok(())
    }

    /// Returns base backups of a timeline in the source, oldest first. They include the last one at or before `since`, and all later ones.
    async fn source_bases(&self, timeline: TimelineId, since: Lsn) -> Result<Vec<BaseSummary>> {
        self.kept_bases(&load_source(&self.from, &self.documents, timeline, since).await?, timeline)
    }

    /// Reads the epochs of a timeline in the source, from the record `from` on.
    async fn source_epochs(&self, timeline: TimelineId, from: Lsn) -> Result<TimelineArchive> {
        TimelineArchive::load(&self.source, self.timeline.cluster, timeline, from, &self.documents).await
    }

    /// Fails if the copy has disappeared, or if a cluster that was restored from it has begun to write there.
    async fn check_target(&self) -> Result<()> {
        self.to.check_present(self.timeline.cluster).await?;
        let now = self.to.env().clock.monotonic();
        if now < *self.known_at.lock() + TIMELINES_INTERVAL {
            return Ok(());
        }
        for listed in self.target.list_objects(ListingScope::Timelines).await? {
            if let ObjectName::Timeline(other) = listed.name
                && !self.known.contains(&other)
            {
                let what = format!("another cluster has begun timeline {other} there");
                return Err(Error::NoCopy { url: self.to.url().to_owned(), what });
            }
        }
        *self.known_at.lock() = now;
        Ok(())
    }

    /// Finds out where the copy of a timeline continues. Copies a base backup if it has no start.
    async fn begin(&self, source: &Catalog, copy: &Catalog, doc: &TimelineDoc, scope: CopyScope) -> Result<()> {
        let timeline = doc.timeline;
        let base = bases_of(copy, timeline)?.last().map(|base| Position::from(base.at));
        let end = EpochTailReader::open(&self.target, doc.cluster, timeline, None, &DocumentCache::default())
            .await?
            .end(Lsn::ZERO)
            .await?;
        if let Some(last) = end.into_iter().chain(base).max_by_key(|at| at.lsn) {
            self.check_source_has(source, timeline, last).await?;
        }
        // The log counts only if it continues a base backup.
        let mut log = end.filter(|_| !copy.bases.is_empty());
        if log.is_none()
            && let Some(fork) = self.fork_of(doc).await?
        {
            log = Some(Position { lsn: doc.start_lsn.prev(), ..fork });
        }
        self.accept_gap_before(copy, doc).await?;
        let log = log.or(base);
        self.progress
            .update(timeline, |progress, _| *progress = TimelineCopyProgress { log, base, ..Default::default() });
        let bases = self.kept_bases(source, timeline)?;
        let start = match (log, scope) {
            (Some(log), CopyScope::Latest) => bases.last().filter(|newest| newest.at.lsn > log.lsn),
            (Some(_), _) => None,
            (None, CopyScope::Latest) => Some(bases.last().ok_or(Error::NoBase { timeline })?),
            (None, _) => Some(bases.first().ok_or(Error::NoBase { timeline })?),
        };
        let Some(base) = start else { return self.state_timeline(doc).await };
        self.continue_from(doc, base).await?;
        // The writes before the first base backup of a cluster belong to it, too.
        let is_first = source.unread_bases().is_empty() && bases.first() == Some(base);
        if log.is_none() && self.scope != CopyScope::Latest && is_first && doc.start_lsn == Lsn(1) {
            let mut archive = self.source_epochs(timeline, Lsn(1)).await?;
            archive.list(&self.source, timeline, Lsn(1), base.at.lsn).await?;
            if archive.cover(timeline, Lsn(1), base.at.lsn).missing.is_empty() {
                self.progress.update(timeline, |progress, _| progress.log = Some(Position::default()));
            }
        }
        Ok(())
    }

    /// Records a gap if the log of the parent ends before a timeline that is new in the copy, or if the source has the same gap.
    async fn accept_gap_before(&self, copy: &Catalog, doc: &TimelineDoc) -> Result<()> {
        let TimelineDoc { cluster, parent, fork_lsn, .. } = *doc;
        if parent != TimelineId(0)
            && let Ok(Some(end)) = split_object_error(archived_lsn(&self.to, cluster, parent, fork_lsn).await)?
            && end < fork_lsn
            && (!copy.timelines.contains_key(&doc.timeline)
                || self.source.size(&ObjectName::Gap(parent, end.next(), fork_lsn)).await?.is_some())
        {
            let gap = Missing { timeline: parent, first: end.next(), last: fork_lsn };
            record_gap(&self.to, &self.target, &writer(doc, Epoch(0)), gap).await?;
        }
        Ok(())
    }

    /// Fails unless the source has the last record of the copy, or has had it \[I14\]. Otherwise, the source was rolled
    /// back to an earlier state, and its new records would count as copied.
    async fn check_source_has(&self, source: &Catalog, timeline: TimelineId, last: Position) -> Result<()> {
        let mut archive = self.source_epochs(timeline, last.lsn).await?;
        archive.list_ahead(&self.source, timeline, last.lsn..=Lsn::MAX, LIST_PAGE).await?;
        let is_same = match archive.cover(timeline, last.lsn, last.lsn).slices.first() {
            Some(slice) => split_object_error(fetch_end(&self.source, source.repo.cluster, slice).await)?
                .map_or(true, |end| end == last),
            None => {
                let is_later = |at: Position| at.lsn > last.lsn || at == last;
                archive.listed_slices().any(|slice| slice.to >= last.lsn)
                    || source.bases_on(timeline).any(|b| is_later(b.at.into()))
            }
        };
        let what = format!("{} has writes up to there that {} lacks", self.to.url(), self.from.url());
        if is_same { Ok(()) } else { Err(Error::Diverged { timeline, after: last.lsn, what }) }
    }

    /// Returns the record after which a timeline begins, if the copy can restore it.
    async fn fork_of(&self, doc: &TimelineDoc) -> Result<Option<Position>> {
        let plan = match plan(&self.to, Target::Lsn(doc.fork_lsn), Some(doc.parent)).await {
            Err(e @ Error::Store { .. }) => return Err(e),
            Err(_) => return Ok(None),
            Ok(plan) => plan,
        };
        let fork = match plan.slices.last() {
            Some(slice) => split_object_error(fetch_end(&self.target, doc.cluster, slice).await)?.ok(),
            None => Some(plan.base.at.into()),
        };
        Ok(fork.filter(|fork| doc.fork_chain.is_none_or(|expected| fork.chain == expected)))
    }

    /// Copies a base backup, and lets the log continue after it.
    async fn continue_from(&self, doc: &TimelineDoc, base: &BaseSummary) -> Result<()> {
        let timeline = doc.timeline;
        match self.copy_base(doc, base).await {
            Err(e) if e.is_unusable() && self.scope != CopyScope::Continue => return Err(self.lost_in_source(e)),
            copied => copied?,
        }
        let before = self.progress.of(timeline).log.map(|log| log.lsn);
        // If the copy has any log of the parent, readers expect all of this timeline.
        let has_parent = before.is_none() && self.target.list_logs().await?.timelines.contains(&doc.parent);
        let before = before.or(has_parent.then(|| doc.start_lsn.prev()));
        if let Some(first) = before.map(Lsn::next).filter(|first| *first <= base.at.lsn) {
            let gap = Missing { timeline, first, last: base.at.lsn };
            record_gap(&self.to, &self.target, &writer(doc, Epoch(0)), gap).await?;
            self.progress.update(timeline, |_, copied| {
                copied.gaps.push(AcceptedGap { timeline, first_lsn: first, last_lsn: gap.last });
                copied.gaps.drain(..copied.gaps.len().saturating_sub(GAPS_MAX));
            });
        }
        self.progress.update(timeline, |progress, _| progress.log = Some(base.at.into()));
        Ok(())
    }

    /// Creates the document of a timeline. From then on, a restore from the copy chooses that timeline.
    async fn state_timeline(&self, doc: &TimelineDoc) -> Result<()> {
        self.check_target().await?;
        let name = ObjectName::Timeline(doc.timeline);
        match create_document(&self.target, &name, doc).await? {
            Some(other) if (other.parent, other.fork_lsn) != (doc.parent, doc.fork_lsn) => {
                Err(self.target.conflict(&name))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the path that leads from one repository to another, which is empty or starts with a slash.
fn rest_of<'a>(outer: &Repository, inner: &'a Repository) -> Option<&'a str> {
    let options = |repository: &Repository| repository.address().split_once('?').map(|(_, options)| options.to_owned());
    let rest = inner.url().strip_prefix(outer.url().trim_end_matches('/'));
    rest.filter(|rest| (rest.is_empty() || rest.starts_with('/')) && options(outer) == options(inner))
}

fn is_inside(outer: &Repository, inner: &Repository) -> bool {
    rest_of(outer, inner).is_some_and(|rest| rest.len() > 1)
}

/// Fails if the URLs alone show that one repository cannot be a copy of the other.
fn check_locations(from: &Repository, to: &Repository) -> Result<()> {
    let refuse = |what: &str| Err(Error::NoCopy { url: to.url().to_owned(), what: what.to_owned() });
    if is_inside(from, to) || is_inside(to, from) {
        return refuse("one repository is inside the other");
    }
    // `check_distinct` would not see a new object in an earlier state.
    if from.as_of().is_some() && rest_of(from, to).is_some_and(|rest| rest.len() <= 1) {
        return refuse(ITSELF);
    }
    Ok(())
}

/// Fails if both URLs name the same location.
async fn check_distinct(from: &Repository, to: &Repository) -> Result<()> {
    let source = from.access().await?;
    let target = to.access().await?;
    let name = ObjectName::Probe(new_ulid(to.env()));
    target.create(&name, Bytes::from_static(b"copy")).await?;
    let seen = source.size(&name).await;
    target.discard(&name).await;
    let what = format!("{ITSELF}, or give the nodes --copy-to none");
    seen?.map_or(Ok(()), |_| Err(Error::NoCopy { url: to.url().to_owned(), what }))
}

/// The writer of the objects in a copy. No node has the ID zero.
const fn writer(doc: &TimelineDoc, epoch: Epoch) -> WriterId {
    WriterId { cluster: doc.cluster, timeline: doc.timeline, epoch, node: 0, incarnation: 0 }
}
