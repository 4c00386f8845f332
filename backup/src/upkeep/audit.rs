//! Checks that a repository still has what a restore to the newest write needs, and writes again what this node still has \[I9\].
//!
//! An audit is cheap. It lists the log since the newest base backup, and reads one byte of each table and of a few log objects. So it
//! finds objects that were deleted, emptied or moved to cold storage. It finds changed bytes only in the objects that a reader has reported.
//!
//! Known limit: an audit can miss a single frozen log object until the next test restore.

mod documents;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{Lsn, Position};
use mainstay_tasks::blocking;

use crate::catalog::base::BaseInfo;
use crate::catalog::damage::DamageReports;
use crate::catalog::end::up_to_newest_of;
use crate::catalog::history::{bases, history};
use crate::catalog::log_transfer::{fetch_header, upload};
use crate::catalog::owners::BaseRef;
use crate::catalog::timeline::{ensure_epoch, record_gap};
use crate::catalog::{Catalog, LogCoverage, LogSlice, PARALLEL_READS, split_object_error};
use crate::error::{Error, Result};
use crate::evidence::speed::RestoreSize;
use crate::names::ObjectName;
use crate::owner::log_source::{RecordSource, position_at};
use crate::repository::Repository;
use crate::repository::access::{Access, ObjectState};
use crate::repository::documents::BaseDoc;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;
use crate::restore::plan::LatestRestore;
use crate::upload::archive::object::read_object;
use crate::window::{DatedLsn, Missing, utc};
use documents::RawDocuments;

/// Number of log objects that are chosen at random, to find out whether they can be read.
const SAMPLES: usize = 8;
/// By default, S3 moves only objects of at least this size to cold storage.
const FREEZES_FROM: u64 = 128 << 10;
/// Target size of the records in a log object that is written again, in bytes.
const OBJECT_BYTES: usize = 4 << 20;
/// Time between two audits. A test restore and a base backup start one, too.
pub const AUDIT_INTERVAL: Duration = Duration::from_mins(30);
/// Maximum time between two audits while the repository is damaged or audits fail.
pub const SHORT_AUDIT_INTERVAL: Duration = Duration::from_secs(120);

/// Why the newest write cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepositoryDamage {
    /// What is wrong, and what cannot be restored. Written for users.
    pub what: String,
    /// The last record that can still be restored, and its commit timestamp. `None` if that is not known.
    pub restorable: Option<DatedLsn>,
    /// Whether a new base backup helps.
    pub needs_base: bool,
}

impl RepositoryDamage {
    fn of_base(what: String) -> Self {
        Self { what, restorable: None, needs_base: true }
    }

    /// Describes a log that can be restored only up to a record.
    fn of_log(what: &str, DatedLsn { lsn, ts }: DatedLsn) -> Self {
        let what = format!("{what}, so nothing after {} (LSN {lsn}) can be restored", utc(ts));
        Self { what, restorable: Some(DatedLsn { lsn, ts }), needs_base: true }
    }
}

/// The place from which the log cannot be replayed.
struct LogBreak {
    first: Lsn,
    /// What is wrong there. Written for users.
    what: String,
}

/// The result of [`Auditor::run`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditResult {
    /// What was missing and has been written again. Written for users.
    pub repaired: Vec<String>,
    /// What is still wrong.
    pub damage: Option<RepositoryDamage>,
    /// What a restore has to fetch. `None` without a base backup.
    pub size: Option<RestoreSize>,
}

/// Audits the timeline of one writer.
pub struct Auditor {
    repository: Repository,
    writer: WriterId,
    /// The log of this node. `None` for a copy.
    log: Option<Arc<dyn RecordSource>>,
    documents: RawDocuments,
    /// Nothing before this base backup is read.
    since: Option<BaseRef>,
    /// Position of the newest base backup that was seen.
    base_lsn: Lsn,
    /// Whether a run has planned a restore from the base backup of an earlier timeline.
    has_inherited: bool,
    /// The last record that has ever counted as restorable. The end of a copy goes back while it is repaired.
    reached: Lsn,
    /// Records that are lost. They become a gap when a base backup is beyond them.
    lost: Vec<Missing>,
    /// The reports of damage that the last run has seen.
    reports: DamageReports,
}

impl std::fmt::Debug for Auditor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auditor").field("url", &self.repository.url()).finish_non_exhaustive()
    }
}

impl Auditor {
    /// Creates an auditor. It can write documents again only if an earlier run has seen them.
    #[must_use]
    pub fn new(repository: Repository, writer: WriterId, log: Option<Arc<dyn RecordSource>>) -> Self {
        Self {
            repository,
            writer,
            log,
            documents: RawDocuments::default(),
            since: None,
            base_lsn: Lsn::ZERO,
            has_inherited: false,
            reached: Lsn::ZERO,
            lost: Vec::new(),
            reports: DamageReports::default(),
        }
    }

    /// Says that the repository has had this base backup, so that later runs need not read older ones.
    pub(crate) fn begin_at(&mut self, base: BaseRef) {
        if self.since.replace(base) != Some(base) {
            self.base_lsn = base.lsn;
        }
    }

    /// Whether a reader has reported damage since the last run.
    pub(crate) async fn has_new_reports(&self) -> Result<bool> {
        Ok(self.repository.access().await?.damage_reports().await?.has_more_than(&self.reports))
    }

    /// Checks that everything up to `archived` can be restored, and repairs what it can. Reads the needed objects that were reported as damaged.
    ///
    /// # Errors
    /// `NewerEpoch`, `RepositoryGone` or an error of the store. The state of the repository is unknown then.
    pub fn run(&mut self, archived: Lsn) -> BoxFuture<'_, Result<AuditResult>> {
        Box::pin(async move {
            let mut audit = AuditResult::default();
            self.reached = self.reached.max(archived);
            audit.damage = match self.check(self.reached, &mut audit).await {
                Ok(damage) => damage,
                Err(e) if e.is_frozen() || matches!(e, Error::Damaged { .. } | Error::UnknownTimeline { .. }) => {
                    let next = if e.is_frozen() { "" } else { "; bring it back, or use a new URL" };
                    let what = match e.unusable_object() {
                        Some(ObjectName::Timeline(_) | ObjectName::Epoch(..)) => {
                            format!("the repository cannot be checked: {e}{next}")
                        }
                        _ => format!("nothing can be restored: {e}{next}"),
                    };
                    Some(RepositoryDamage { what, restorable: None, needs_base: false })
                }
                Err(e) => return Err(e),
            };
            // Objects are also missing if the whole repository has disappeared meanwhile.
            if audit.damage.is_some()
                && let Err(gone @ Error::RepositoryGone(_)) = self.repository.check_present(self.writer.cluster).await
            {
                return Err(gone);
            }
            Ok(audit)
        })
    }

    async fn check(
        &mut self,
        archived: Lsn,
        AuditResult { repaired, size, .. }: &mut AuditResult,
    ) -> Result<Option<RepositoryDamage>> {
        let timeline = self.writer.timeline;
        repaired.extend(
            self.documents.keep(&self.repository, &self.writer, archived, self.since.map(|base| base.epoch)).await?,
        );
        let access = self.repository.access().await?;
        self.reports = access.damage_reports().await?;
        let mut catalog = match self.since {
            Some(base) => Catalog::load_since(&self.repository, timeline, base).await?,
            None => {
                let is_last = up_to_newest_of(&access, self.writer.cluster, timeline).await?;
                Catalog::load_back_to(&self.repository, &DocumentCache::default(), &is_last).await?
            }
        };
        if let Some(newest) = catalog.archive(timeline).epochs.keys().next_back() {
            self.writer.check_epoch(*newest)?;
        }
        let lineage = history(&catalog, timeline)?;
        let base = bases(&catalog, &lineage).pop().filter(|base| base.timeline == timeline);
        if base.is_none() && self.base_lsn == Lsn::ZERO && (lineage.len() > 1 || self.has_inherited) {
            return self.check_inherited(archived).await;
        }
        let base = match base.filter(|base| base.at.lsn >= self.base_lsn) {
            Some(base) => split_object_error(base.read_whole(&access).await)?.ok(),
            None => None,
        };
        let Some(base) = base else {
            let what = "the document of the newest base backup is missing or cannot be read";
            return Ok((self.base_lsn > Lsn::ZERO).then(|| RepositoryDamage::of_base(what.to_owned())));
        };
        self.base_lsn = base.at.lsn;
        self.accept_gaps(&access, base.at.lsn).await?;
        let from = base.at.lsn.next();
        catalog.list_log(&access, timeline, from, archived).await?;
        let LogCoverage { mut slices, missing } = catalog.archive(timeline).cover(timeline, from, archived);
        let of_base = RestoreSize::of_base(&BaseInfo::from(&base));
        *size = Some(slices.iter().fold(of_base, |size, slice| size.with_log(slice.bytes, 1)));
        let mut lost = Vec::new();
        for range in missing {
            match self.write_again(&access, range).await {
                Ok(true) => repaired.push(format!("the log of LSN {}-{}", range.first, range.last)),
                Ok(false) => lost.push(range),
                Err(error) => {
                    tracing::warn!(%error, "cannot archive lost records again");
                    lost.push(range);
                }
            }
        }
        self.lost.clone_from(&lost);
        if let Some(damage) = self.check_tables(&access, &base).await? {
            return Ok(Some(damage));
        }
        let hole =
            lost.first().map(|m| LogBreak { first: m.first, what: format!("it has lost LSN {}-{}", m.first, m.last) });
        slices.retain(|p| hole.as_ref().is_none_or(|hole| p.to < hole.first));
        let Some(LogBreak { first, what }) = self.check_log(&access, &slices).await?.or(hole) else { return Ok(None) };
        // The object before may be unreadable, too. Only the base backup is known to be good then.
        let before = slices.iter().rfind(|p| p.to < first && p.to == p.name.last);
        let end = match before {
            Some(slice) => fetch_header(&access, self.writer.cluster, &slice.name).await.ok().map(|h| h.end()),
            None => None,
        };
        let Position { lsn, ts, .. } = end.unwrap_or(base.at.into());
        Ok(Some(RepositoryDamage::of_log(&what, DatedLsn { lsn, ts })))
    }

    /// Checks a restore from the base backup of an earlier timeline. After an instant restore, this timeline may have none for hours.
    async fn check_inherited(&mut self, archived: Lsn) -> Result<Option<RepositoryDamage>> {
        let checked = async {
            let restore = LatestRestore::plan(&self.repository, Some(self.writer.timeline)).await?;
            self.has_inherited |= restore.plan.landing_lsn >= archived;
            restore.check().await?;
            Ok(DatedLsn { lsn: restore.plan.landing_lsn, ts: restore.plan.landing_ts })
        };
        let damage = match checked.await {
            Ok(end) if end.lsn >= archived => return Ok(None),
            Ok(end) => RepositoryDamage::of_log("it has lost log", end),
            Err(e @ Error::Store { .. }) if !e.is_unusable() => return Err(e),
            Err(e) => RepositoryDamage::of_base(format!("the newest write cannot be restored: {e}")),
        };
        // Otherwise, the timeline has never had a restore, and `status` says that it lacks a base backup.
        Ok(self.has_inherited.then_some(damage))
    }

    /// Records the lost records before a base backup as a gap, so that readers neither wait for them nor report them again.
    async fn accept_gaps(&mut self, access: &Access, base: Lsn) -> Result<()> {
        for missing in self.lost.iter().filter(|missing| missing.last <= base) {
            record_gap(&self.repository, access, &self.writer, *missing).await?;
        }
        self.lost.retain(|missing| missing.last > base);
        Ok(())
    }

    /// Archives missing records again. Returns false if the log no longer has them.
    async fn write_again(&self, access: &Access, missing: Missing) -> Result<bool> {
        let Some(log) = &self.log else { return Ok(false) };
        let source = Arc::clone(log);
        let Some(mut prev) = blocking(move || position_at(&*source, missing.first.prev())).await? else {
            return Ok(false);
        };
        while prev.lsn < missing.last {
            let source = Arc::clone(log);
            let writer = self.writer;
            let object =
                match blocking(move || read_object(&*source, &writer, prev, missing.last, OBJECT_BYTES, None)).await {
                    Ok(Some(object)) => object,
                    Ok(None) | Err(Error::LogGap { .. }) => return Ok(false),
                    Err(e) => return Err(e),
                };
            let name = object.header.name;
            self.repository.check_present(self.writer.cluster).await?;
            ensure_epoch(access, &self.writer, name.epoch, prev, name.first, self.repository.env().clock.wall())
                .await?;
            upload(access, &name, object.bytes).await?;
            prev = object.header.end();
        }
        Ok(true)
    }

    /// Checks the tables and the manifest of a base backup.
    async fn check_tables(&self, access: &Access, base: &BaseDoc) -> Result<Option<RepositoryDamage>> {
        let manifest = (ObjectName::Manifest(base.manifest.blake3), base.manifest.bytes);
        let tables = base.tables.iter().map(|t| (ObjectName::Table(t.blake3), t.bytes));
        let check = |(name, bytes)| async move {
            let problem = problem_of(access, &self.reports, name, bytes).await?;
            Ok::<_, Error>(problem.map(|problem| (name, problem)))
        };
        let checks: Vec<_> = tables.chain([manifest]).map(check).collect();
        let found: Vec<_> = stream::iter(checks).buffered(PARALLEL_READS).try_collect().await?;
        let mut unusable = found.into_iter().flatten();
        let Some((name, problem)) = unusable.next() else { return Ok(None) };
        let more = match unusable.count() {
            0 => String::new(),
            n => format!(" (and {n} more of its objects are unusable)"),
        };
        let what = format!("the newest base backup, {}, cannot be restored: {name} {problem}{more}", base.id);
        Ok(Some(RepositoryDamage::of_base(what)))
    }

    /// Checks some log objects. Returns the first of them that is unusable.
    async fn check_log(&self, access: &Access, slices: &[LogSlice]) -> Result<Option<LogBreak>> {
        let is_suspect = |p: &LogSlice| self.reports.names(ObjectName::Wal(p.name));
        // Lifecycle rules choose by age and by size.
        let likely =
            [slices.first(), slices.iter().find(|p| p.bytes >= FREEZES_FROM), slices.iter().max_by_key(|p| p.bytes)];
        let rng = &self.repository.env().rng;
        let random = (0..SAMPLES).filter_map(|_| slices.get(rng.next_u64().checked_rem(slices.len() as u64)? as usize));
        let mut chosen: Vec<_> =
            likely.into_iter().flatten().chain(random).chain(slices.iter().filter(|p| is_suspect(p))).collect();
        chosen.sort_unstable_by_key(|p| p.from);
        chosen.dedup();
        for slice in chosen {
            let name = ObjectName::Wal(slice.name);
            if let Some(problem) = problem_of(access, &self.reports, name, slice.bytes).await? {
                return Ok(Some(LogBreak { first: slice.from, what: format!("{name} {problem}") }));
            }
        }
        Ok(None)
    }
}

/// Says why an object of this size cannot be read, as the rest of a sentence.
async fn problem_of(
    access: &Access,
    reports: &DamageReports,
    name: ObjectName,
    bytes: u64,
) -> Result<Option<&'static str>> {
    Ok(match access.probe_state(&name).await? {
        ObjectState::Readable(size) if size != bytes => Some("has the wrong size"),
        ObjectState::Readable(_) => reports.is_damaged(access, name, bytes).await?.then_some("is damaged"),
        ObjectState::Frozen => Some("is in cold storage (thaw it, or use a new URL)"),
        ObjectState::Missing => Some("is missing"),
    })
}
