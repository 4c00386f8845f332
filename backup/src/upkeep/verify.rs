//! Verifies a repository: names every object that is damaged, missing or in the place of another one.
//!
//! Objects are checked as a restore checks them. A restore that finds such an object fails, so verifying early leaves
//! time to take another base backup.
//!
//! The names of a busy year do not fit into memory. So a first pass counts them and finds the gaps, and a second one reads the sample.

mod content;
mod latest;
mod losses;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{ClusterId, CommitTs, Lsn, TimelineId};
use serde::Serialize;

use crate::catalog::base::parallel_reads;
use crate::catalog::damage::DamageReports;
use crate::catalog::end::archived_lsn;
use crate::catalog::inventory::Inventory;
use crate::catalog::log_ranges::LogRanges;
use crate::catalog::owners::OwnerDoc;
use crate::catalog::{NAMES_AHEAD, TimelineArchive, wal_object};
use crate::error::{Error, Result};
use crate::names::{ContentHash, ListingScope, ObjectName, UnknownNames};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary, Document, EpochDoc, GapDoc, TimelineDoc};
use crate::repository::listing::{ListedObject, Listing, LogDirectories};
use crate::repository::pin::has_unfinished_prune;
use crate::repository::spelling::{number, text};
use crate::repository::wal_object::is_possible_size;
use crate::repository::{Repository, read_document};
use crate::restore::plan::{RestorePlan, Target, plan_with_versions};
use crate::timers::scaled;
use crate::upkeep::retention::GRACE;
use crate::window::Missing;
use content::{BlobToVerify, ProgressCallback, contents};
pub use latest::verify_latest;
pub use losses::accept_losses;

/// Maximum number of further listings while the findings change.
const LOOKS_MAX: usize = 3;
/// Maximum number of findings. A lifecycle rule can freeze or delete millions of objects.
const FINDINGS_MAX: usize = 10_000;

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FindingKind {
    /// The object has the wrong content or size. A table or a manifest also counts as damaged if it is missing.
    Damaged,
    /// A document, or a part of the log, is gone.
    Missing,
    /// The object is intact, but belongs to another cluster, name or history.
    Misplaced,
    /// The object is in cold storage.
    Frozen,
    /// The object is not damaged, but has an unknown name.
    UnknownName,
    /// The object cannot be used for another reason, such as a newer format, or for a reason that only a plan states.
    Unusable,
    /// The finding stands for all those that are beyond the limit.
    TooMany,
}

/// A problem of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Name of the object.
    pub object: String,
    /// What is wrong with it, for programs.
    #[serde(skip)]
    pub kind: FindingKind,
    /// What is wrong with it, as the rest of a sentence that starts with the name.
    pub problem: String,
}

/// A range of records that cannot be restored, and that a later base backup has made unnecessary for newer moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct AcceptedGap {
    /// The timeline that has the gap.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The first missing record.
    #[serde(with = "number")]
    pub first_lsn: Lsn,
    /// The last missing record.
    #[serde(with = "number")]
    pub last_lsn: Lsn,
}

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VerifyResult {
    /// Number of base backups.
    pub bases: u64,
    /// Number of log objects, tables and manifests.
    pub objects: u64,
    /// Number of objects that were read completely.
    pub objects_read: u64,
    /// Size of the objects that were read, in bytes.
    pub bytes_read: u64,
    /// Everything that is wrong. Empty if the repository is intact.
    pub findings: Vec<Finding>,
    /// Records that were never archived, or whose loss the cluster has reported or the operator has accepted. They are no findings.
    pub accepted_gaps: Vec<AcceptedGap>,
    /// The documents, such as those of base backups and restore points, whose loss the operator has accepted.
    pub accepted_losses: Vec<String>,
    /// What could not be checked, and why. That is no finding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
}

impl VerifyResult {
    /// Returns the result if damage prevents all other checks.
    fn of_damage(object: String, what: &str) -> Self {
        let finding = Finding { object, kind: FindingKind::Damaged, problem: format!("is damaged: {what}") };
        Self { findings: vec![finding], ..Self::default() }
    }
}

/// Verifies all documents, and that no object is missing. Reads the content of a random `share` of the other objects,
/// from 0 to 1, and of those that a reader has reported. Calls `progress` with the bytes read and the total.
///
/// Without versions, the loss of log objects that are newer than the inventory leaves no trace. For those, there is [`missing_end`].
///
/// # Errors
/// `NoRepository`, or an error of the store. What it could not read is then unknown, not damaged.
pub async fn verify(
    repository: &Repository,
    share: f64,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<VerifyResult> {
    let access = match repository.access().await {
        // Nothing can be read without the data keys.
        Err(Error::Damaged { object, what }) => return Ok(VerifyResult::of_damage(object, &what)),
        access => access?,
    };
    let timelines = access.list_objects(ListingScope::Timelines).await?;
    let mut verifier = Verifier::new(repository, access, share);
    match repository.verify_owner(None).await {
        Ok(repo) => verifier.cluster = repo.cluster,
        Err(Error::Damaged { object, what }) => verifier.report(object, FindingKind::Damaged, what),
        Err(Error::NoRepository(_)) if !timelines.is_empty() => verifier.report_missing(&ObjectName::Repo),
        Err(e) => return Err(e),
    }
    if verifier.out.findings.is_empty() {
        Box::pin(verifier.run(&progress)).await?;
    }
    if verifier.access.key_warning().is_some() {
        let problem = "has a newer document that cannot be read, so no node can start to archive here";
        verifier.report("keys/", FindingKind::Unusable, problem);
    }
    if repository.may_have_versions() {
        match plan_with_versions(repository, Target::Latest, None, None).await {
            Ok(plan) => verifier.report_end(&plan),
            Err(Error::LogCut { what, .. }) => verifier.report_lost_end(&what),
            Err(e @ Error::Store { .. }) if !e.is_unusable() => return Err(e),
            Err(_) => {}
        }
    }
    Ok(verifier.out)
}

/// Returns a finding if the archive of a timeline ends before `archived`, although a running cluster has archived that record.
///
/// # Errors
/// An error of the store.
pub async fn missing_end(repository: &Repository, timeline: TimelineId, archived: Lsn) -> Result<Option<Finding>> {
    let access = repository.access().await?;
    let end =
        async { archived_lsn(repository, repository.verify_owner(None).await?.cluster, timeline, archived).await };
    let first = match end.await {
        Ok(end) => end.unwrap_or_default().next(),
        Err(e @ Error::Store { .. }) if !e.is_frozen() => return Err(e),
        // `verify` reports that.
        Err(_) => return Ok(None),
    };
    let is_accepted =
        |l: &ListedObject| matches!(l.name, ObjectName::Gap(t, _, last) if t == timeline && last >= archived);
    if first > archived || access.list_objects(ListingScope::Gaps).await?.iter().any(is_accepted) {
        return Ok(None);
    }
    let problem = format!("lacks its end: the cluster has archived LSN {first}-{archived}, which cannot be restored");
    Ok(Some(Finding { object: ListingScope::Log(timeline).path().to_string(), kind: FindingKind::Missing, problem }))
}

/// Chooses the objects to read. Another seed chooses other objects.
#[derive(Clone)]
struct Sample {
    share: f64,
    seed: u64,
    /// The reported objects are always read.
    reports: DamageReports,
}

impl Sample {
    /// Returns the position of an object in a random order.
    fn rank(&self, name: &ObjectName) -> u32 {
        (ContentHash::of(format!("{} {name}", self.seed).as_bytes()).start() >> 32) as u32
    }

    fn contains(&self, name: &ObjectName) -> bool {
        self.share >= 1.0
            || self.reports.names(*name)
            || self.share > 0.0 && f64::from(self.rank(name)) < self.share * (f64::from(u32::MAX) + 1.0)
    }
}

/// What the first pass has found.
struct Names {
    bases: Vec<BaseSummary>,
    /// The last record of each timeline that has a log object in the sample.
    sampled_logs: BTreeMap<TimelineId, Lsn>,
}

/// The records of a timeline that the repository must have.
#[derive(Clone, Copy)]
struct NeededLog {
    /// The start of the timeline, if that is known to be needed.
    first: Option<Lsn>,
    /// The record after which an epoch or another timeline continues.
    last: Lsn,
}

struct Verifier {
    now: CommitTs,
    access: Access,
    cluster: ClusterId,
    inventory: Inventory,
    out: VerifyResult,
    /// The objects that have a finding.
    reported: HashSet<String>,
    sample: Sample,
    sample_bytes: u64,
}

impl Verifier {
    fn new(repository: &Repository, access: Access, share: f64) -> Self {
        Self {
            now: repository.as_of().unwrap_or_else(|| repository.env().clock.wall()),
            access,
            cluster: ClusterId(0),
            inventory: Inventory::default(),
            out: VerifyResult::default(),
            reported: HashSet::new(),
            sample: Sample { share, seed: repository.env().rng.next_u64(), reports: DamageReports::default() },
            sample_bytes: 0,
        }
    }

    /// Adds a finding. The first one about an object explains the others.
    fn report(&mut self, object: impl ToString, kind: FindingKind, problem: impl ToString) {
        let object = object.to_string();
        if self.is_accepted(&object) {
            return;
        }
        let finding = match self.out.findings.len() {
            ..FINDINGS_MAX => Finding { object, kind, problem: problem.to_string() },
            _ => Finding {
                object: self.access.url().to_owned(),
                kind: FindingKind::TooMany,
                problem: "has more problems, which are not listed".to_owned(),
            },
        };
        if self.reported.insert(finding.object.clone()) {
            self.out.findings.push(finding);
        }
    }

    /// Reports what the versions in a bucket say about the end of the log.
    fn report_end(&mut self, plan: &RestorePlan) {
        match &plan.lost_end {
            Some(what) => self.report_lost_end(what),
            None => plan.unchecked_end.iter().for_each(|why| self.note_unchecked(why)),
        }
    }

    fn note_unchecked(&mut self, why: &str) {
        let earlier = self.out.unchecked.take().map(|earlier| earlier + "; ");
        self.out.unchecked = Some(earlier.unwrap_or_default() + why);
    }

    fn report_lost_end(&mut self, what: &str) {
        self.report("wal/", FindingKind::Missing, format!("may lack its end: {what}"));
    }

    fn count(&mut self, bytes: u64, is_sampled: bool) {
        self.out.objects += 1;
        self.out.objects_read += u64::from(is_sampled);
        self.sample_bytes += if is_sampled { bytes } else { 0 };
    }

    fn report_unknown(&mut self, unknown: &UnknownNames) {
        for name in unknown.iter() {
            let problem = "has a name that this program does not understand; a newer one may have written it";
            self.report(name, FindingKind::UnknownName, problem);
        }
    }

    fn report_missing(&mut self, object: &ObjectName) {
        self.report(object, FindingKind::Missing, "is missing");
    }

    fn report_damaged(&mut self, object: &ObjectName, what: &str) {
        self.report(object, FindingKind::Damaged, format!("is damaged: {what}"));
    }

    fn report_frozen(&mut self, object: &ObjectName) {
        self.report(object, FindingKind::Frozen, "is in cold storage; thaw it before a restore");
    }

    /// Checks that no document and no log object is missing, and counts the objects.
    async fn check_names(&mut self) -> Result<Names> {
        self.out = Default::default();
        self.reported = Default::default();
        self.sample_bytes = Default::default();
        // The inventory names only what was there before the listings.
        let owner = self.read_inventory().await?;
        let timelines: Vec<TimelineDoc> = self
            .documents(ListingScope::Timelines, |d: &TimelineDoc| (d.cluster, ObjectName::Timeline(d.timeline)))
            .await?;
        let epochs: Vec<EpochDoc> = self
            .documents(ListingScope::Epochs, |d: &EpochDoc| (d.cluster, ObjectName::Epoch(d.timeline, d.epoch)))
            .await?;
        let mut bases = Vec::new();
        let mut seen = HashSet::new();
        let listed = self.list(ListingScope::Bases).await?;
        self.report_lost_documents(&listed).await?;
        let count = |this: &mut Self, base: BaseDoc| {
            if this.inventory.accepted_objects.contains(&ObjectName::Base(base.id)) {
                return;
            }
            contents(&base, &mut seen).for_each(|c| this.count(c.bytes, this.sample.contains(&c.name)));
            bases.push(BaseSummary::from(&base));
        };
        self.read_documents(listed, |d: &BaseDoc| (d.cluster, ObjectName::Base(d.id)), count).await?;
        let gap = |d: &GapDoc| (d.cluster, ObjectName::Gap(d.timeline, d.first_lsn, d.last_lsn));
        let accepted: Vec<GapDoc> = self.documents(ListingScope::Gaps, gap).await?;
        self.out.bases = bases.len() as u64;
        let mut archives: BTreeMap<TimelineId, TimelineArchive> = BTreeMap::new();
        for epoch in epochs {
            archives.entry(epoch.timeline).or_default().epochs.insert(epoch.epoch, epoch);
        }
        let timelines: BTreeMap<_, _> = timelines.into_iter().map(|d| (d.timeline, d)).collect();
        let logs = self.undocumented_logs(&timelines).await?;
        // A parent of which the repository has nothing is not missing: the cluster came from another repository, or from etcd.
        let based = bases.iter().map(|b| b.timeline);
        let recorded = self.inventory.logs().map(|range| range.timeline);
        let named: BTreeSet<_> = archives.keys().copied().chain(based).chain(logs).chain(recorded).collect();
        for timeline in named.iter().filter(|t| !timelines.contains_key(t)) {
            self.report_missing(&ObjectName::Timeline(*timeline));
        }
        let mut logs = BTreeMap::new();
        let mut sampled_logs = BTreeMap::new();
        for timeline in named.into_iter().chain(timelines.keys().copied()).collect::<BTreeSet<_>>() {
            let sampled = self.out.objects_read;
            let log = self.list_log(timeline, archives.entry(timeline).or_default()).await?;
            sampled_logs
                .extend(log.last_named().filter(|_| self.out.objects_read > sampled).map(|last| (timeline, last)));
            logs.insert(timeline, log);
        }
        let is_pruning = has_unfinished_prune(&self.access).await?;
        for ((timeline, archive), log) in archives.iter().zip(logs.values()) {
            let forks = timelines.values().filter(|d| d.parent == *timeline).map(|d| d.fork_lsn);
            // If the parent has any log, this timeline has all of its own, until a prune may delete what precedes a base backup.
            let is_old =
                |b: &BaseSummary| Duration::from_micros(self.now.0.saturating_sub(b.created_us)) >= scaled(GRACE);
            let origin =
                timelines.get(timeline).filter(|_| !bases.iter().any(|b| b.timeline == *timeline && is_old(b)));
            let start = origin.filter(|d| logs.get(&d.parent).is_some_and(|log| log.last_named().is_some()));
            let fork = forks.max();
            let begun = archive.epochs.values().map(|f| f.start_lsn.prev()).max().unwrap_or_default();
            let end = end_at_takeover(owner.as_ref(), *timeline, fork).map_or(begun, |end| end.min(begun));
            let needed = NeededLog { first: start.map(|d| d.start_lsn), last: end.max(fork.unwrap_or_default()) };
            // Until a prune has ended, the log may start anywhere.
            let bases = if is_pruning { &[][..] } else { &bases };
            for gap in self.find_gaps(*timeline, archive, log, bases, needed) {
                self.report_gap(archive, gap, &accepted);
            }
        }
        Ok(Names { bases, sampled_logs })
    }

    /// Lists and counts the log objects of a timeline.
    async fn list_log(&mut self, timeline: TimelineId, archive: &TimelineArchive) -> Result<LogRanges> {
        let access = self.access.clone();
        let mut log = LogRanges::default();
        let mut parts = access.list_in_parts(ListingScope::Log(timeline));
        while !log.is_full()
            && let Some(Listing { objects: listed, unknown }) = parts.try_next().await?
        {
            self.report_unknown(&unknown);
            self.count_log(&listed);
            log.add(archive, &listed);
        }
        self.count_log(&log.list_gaps_again(&access, archive).await?);
        Ok(log)
    }

    fn count_log(&mut self, listed: &[ListedObject]) {
        for ListedObject { name, bytes, .. } in listed {
            self.count(*bytes, self.sample.contains(name));
            if !is_possible_size(*bytes) {
                self.report_damaged(name, &format!("no log object has {bytes} bytes"));
            }
        }
    }

    /// Returns the timelines that have log objects and no document, and reports unknown names beside them. An empty directory is no
    /// evidence: it may be older or newer than the repository.
    async fn undocumented_logs(&mut self, documents: &BTreeMap<TimelineId, TimelineDoc>) -> Result<Vec<TimelineId>> {
        let LogDirectories { timelines: logs, unknown } = self.access.list_logs().await?;
        let mut found = Vec::new();
        for timeline in logs.into_iter().filter(|timeline| !documents.contains_key(timeline)) {
            found.extend(self.access.has_objects(&ListingScope::Log(timeline).path()).await?.then_some(timeline));
        }
        self.report_unknown(&unknown);
        Ok(found)
    }

    async fn run(&mut self, progress: &(dyn Fn(u64, u64) + Send + Sync)) -> Result<()> {
        self.sample.reports = self.access.damage_reports().await?;
        let mut names = self.check_names().await?;
        // The listings are not from one moment. A running cluster may have added what seems to be missing.
        let mut before = Vec::new();
        for _ in 0..LOOKS_MAX {
            if self.out.findings.is_empty() || self.out.findings == before {
                break;
            }
            before.clone_from(&self.out.findings);
            names = self.check_names().await?;
        }
        self.report_lost_log().await;
        let total = self.sample_bytes;
        // A merge may have added objects since the first pass.
        let progress = |bytes: u64| progress(bytes.min(total), total);
        progress(0);
        for (timeline, last) in names.sampled_logs {
            self.read_sample_of_log(timeline, last, &progress).await?;
        }
        self.check_bases(names.bases, &progress).await
    }

    /// Reads the sample of a timeline's log, up to the record `last`.
    async fn read_sample_of_log(
        &mut self,
        timeline: TimelineId,
        last: Lsn,
        progress: ProgressCallback<'_>,
    ) -> Result<()> {
        let access = self.access.clone();
        let sample = self.sample.clone();
        let mut before = None;
        let mut parts = access.list_in_parts(ListingScope::Log(timeline));
        while let Some(part) = parts.try_next().await? {
            let objects = part.objects.iter().filter(|l| sample.contains(&l.name)).filter_map(wal_object);
            self.read_log(objects.filter(|object| object.name.last <= last).collect(), &mut before, progress).await?;
        }
        Ok(())
    }

    /// Checks each table and manifest of these base backups once.
    async fn check_bases(&mut self, bases: Vec<BaseSummary>, progress: ProgressCallback<'_>) -> Result<()> {
        let mut bases = bases.into_iter();
        let mut seen = HashSet::new();
        let sample = self.sample.clone();
        while bases.len() > 0 {
            let mut next: Vec<BlobToVerify> = Vec::new();
            while next.len() < NAMES_AHEAD
                && let Some(base) = bases.next()
            {
                let read = base.read_whole(&self.access).await;
                if let Some(doc) = self.unless_unusable(ObjectName::Base(base.id), read)? {
                    next.extend(contents(&doc, &mut seen));
                }
            }
            let (read, unread) = next.into_iter().partition(|c| sample.contains(&c.name));
            self.read_contents(read, progress).await?;
            self.look_up(unread).await?;
        }
        Ok(())
    }

    async fn list(&mut self, what: ListingScope) -> Result<Vec<ListedObject>> {
        let listing = self.access.list_with_unknown(what).await?;
        self.report_unknown(&listing.unknown);
        Ok(listing.objects)
    }

    /// Returns the documents of a group. `owner` returns the cluster and the name that belong to a document.
    async fn documents<D: Document>(
        &mut self,
        what: ListingScope,
        owner: impl Fn(&D) -> (ClusterId, ObjectName),
    ) -> Result<Vec<D>> {
        let listed = self.list(what).await?;
        let mut docs = Vec::new();
        self.read_documents(listed, owner, |_, doc| docs.push(doc)).await?;
        Ok(docs)
    }

    /// Passes the intact documents to `take`, and reports the others.
    async fn read_documents<D: Document>(
        &mut self,
        listed: Vec<ListedObject>,
        owner: impl Fn(&D) -> (ClusterId, ObjectName),
        mut take: impl FnMut(&mut Self, D),
    ) -> Result<()> {
        let access = self.access.clone();
        let parallel = parallel_reads(listed.iter().map(|l| l.bytes));
        let read = |l: ListedObject| {
            let access = &access;
            async move { (l.name, read_document::<D>(access, &l.name).await) }
        };
        let mut read = stream::iter(listed).map(read).buffered(parallel);
        while let Some((name, result)) = read.next().await {
            match self.unless_unusable(name, result)? {
                Some(doc) if owner(&doc) == (self.cluster, name) => take(self, doc),
                Some(_) => {
                    self.report(name, FindingKind::Misplaced, "contains the document of another object or cluster")
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Reports a listed object that cannot be read, and returns `None` for it.
    fn unless_unusable<T>(&mut self, name: ObjectName, read: Result<T>) -> Result<Option<T>> {
        match read {
            Ok(object) => return Ok(Some(object)),
            Err(Error::Damaged { what, .. }) => self.report_damaged(&name, &what),
            Err(e @ Error::NewerFormat { .. }) => {
                self.report(name, FindingKind::Unusable, format!("cannot be read: {e}"))
            }
            Err(e) if e.is_frozen() => self.report_frozen(&name),
            // It was deleted after the listing.
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(e),
        }
        Ok(None)
    }

    /// Reports missing documents of epochs, and returns the gaps in the log.
    fn find_gaps(
        &mut self,
        timeline: TimelineId,
        archive: &TimelineArchive,
        log: &LogRanges,
        bases: &[BaseSummary],
        needed: NeededLog,
    ) -> Vec<Missing> {
        let undocumented: Vec<_> = log.epochs().filter(|e| !archive.epochs.contains_key(e)).collect();
        for epoch in &undocumented {
            self.report_missing(&ObjectName::Epoch(timeline, *epoch));
        }
        // Without these documents, it is not known where the epochs end.
        if !undocumented.is_empty() {
            self.note_unchecked(&format!(
                "the log of timeline {timeline} may have gaps, which only its documents would show"
            ));
            return Vec::new();
        }
        let missing = |gap: RangeInclusive<Lsn>| Missing { timeline, first: *gap.start(), last: *gap.end() };
        let recorded = self.inventory.log_of(timeline);
        let (Some(first), Some(last)) = (log.first_slice(), log.last_record()) else {
            return recorded.map(|all| missing(all.first..=all.last)).into_iter().collect();
        };
        let end =
            if log.is_full() { last } else { last.max(needed.last).max(recorded.map_or(last, |range| range.last)) };
        // The log before a base backup may have been deleted. Then the archive starts with the object that continues a
        // base backup.
        let mut before: Vec<Lsn> = bases.iter().filter(|b| b.timeline == timeline).map(|b| b.at.lsn).collect();
        before.sort_unstable();
        let continues_base = before.iter().any(|b| b.next() >= first.from && *b <= first.to);
        let start = match (needed.first, before.iter().rfind(|b| **b < first.from)) {
            (Some(start), _) => start,
            (None, Some(base)) if !continues_base => base.next(),
            _ => first.from,
        };
        log.gaps(recorded.map_or(start, |range| range.first.min(start)), end).map(missing).collect()
    }
}

/// Returns up to where a timeline must be archived if it was taken over. Its last writer may have been fenced
/// after it had begun an epoch, and before it had uploaded the records before that. `fork` is where the last of its children began.
fn end_at_takeover(owner: Option<&OwnerDoc>, timeline: TimelineId, fork: Option<Lsn>) -> Option<Lsn> {
    let owner = owner.filter(|owner| owner.fence.timeline != timeline)?;
    match owner.earlier.iter().find(|earlier| earlier.timeline == timeline) {
        Some(earlier) => earlier.end.map(|end| end.lsn),
        // The record names only the last timelines.
        None => fork,
    }
}
