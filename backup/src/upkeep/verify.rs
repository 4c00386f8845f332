//! Verifies a repository: names every object that is damaged, missing or in the place of another one.
//!
//! Objects are checked as a restore checks them. A restore that finds such an object fails, so verifying early leaves
//! time to take another base backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use mainstay_engine::{ClusterId, CommitTs, Lsn, Position, TimelineId};
use serde::Serialize;
use ulid::Ulid;

use crate::catalog::end::archived_lsn;
use crate::catalog::log_transfer::fetch_ahead;
use crate::catalog::owners::{OwnerDoc, Owners};
use crate::catalog::{PARALLEL_READS, Piece, TimelineArchive, wal_object};
use crate::error::{Error, Result};
use crate::names::{ContentHash, Listing, ObjectName, UnknownNames, WalName};
use crate::repository::access::{Access, Found};
use crate::repository::documents::{BaseDoc, Document, EpochDoc, GapDoc, TimelineDoc};
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::listing::Listed;
use crate::repository::pin::has_unfinished_prune;
use crate::repository::remembered::Remembered;
use crate::repository::spelling::{number, text};
use crate::repository::table_copy::{check_size, read_content};
use crate::repository::wal_object::{WalObject, is_possible_size};
use crate::repository::{Repository, read_document};
use crate::restore::plan::{Target, plan_with_versions};
use crate::timers::scaled;
use crate::upkeep::retention::GRACE;
use crate::window::Missing;

/// The problem of an object that is not damaged, but has an unknown name.
pub const UNKNOWN_NAME: &str = "has a name that this program does not understand; a newer one may have written it";

/// Maximum number of further listings while the findings change.
const LOOKS_MAX: usize = 3;

const FROZEN: &str = "is in cold storage; thaw it before a restore";

/// A problem of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Name of the object.
    pub object: String,
    /// What is wrong with it, as the rest of a sentence that starts with the name.
    pub problem: String,
}

/// A range of records that cannot be restored, and that a later base backup has made unnecessary for newer moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct AcceptedGap {
    /// The timeline.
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
pub struct Verified {
    /// Number of base backups.
    pub bases: u64,
    /// Number of log objects, tables and manifests.
    pub objects: u64,
    /// How many of them were read completely.
    pub objects_read: u64,
    /// Their size in bytes.
    pub bytes_read: u64,
    /// Everything that is wrong. Empty if the repository is intact.
    pub findings: Vec<Finding>,
    /// Records that were never archived, or whose loss the cluster has reported. They are no findings.
    pub accepted_gaps: Vec<AcceptedGap>,
    /// What could not be checked, and why. That is no finding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
}

/// Verifies all documents, and that no object is missing. Reads the content of a random `share` of the other objects,
/// from 0 to 1. Calls `progress` with the bytes read and the total.
///
/// Without versions, two kinds of loss leave no trace: the document of a base backup, and the last log objects, for which there is [`missing_end`].
///
/// # Errors
/// `NoRepository`, or an error of the store. What it could not read is then unknown, not damaged.
pub async fn verify(
    repository: &Repository,
    share: f64,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<Verified> {
    let access = match repository.access().await {
        // Nothing can be read without the data keys.
        Err(Error::Damaged { object, what }) => {
            let findings = vec![Finding { object, problem: format!("is damaged: {what}") }];
            return Ok(Verified { findings, ..Verified::default() });
        }
        access => access?,
    };
    let (timelines, _) = access.list(Listing::Timelines).await?;
    let mut verifier = Verifier {
        now: repository.as_of().unwrap_or_else(|| repository.env().clock.wall()),
        access,
        cluster: ClusterId(0),
        out: Verified::default(),
        sample: Sample { share, seed: repository.env().rng.next_u64() },
    };
    match repository.verify_owner(None).await {
        Ok(repo) => verifier.cluster = repo.cluster,
        Err(Error::Damaged { object, what }) => verifier.report(object, what),
        Err(Error::NoRepository(_)) if !timelines.is_empty() => verifier.report_missing(&ObjectName::Repo),
        Err(e) => return Err(e),
    }
    if verifier.out.findings.is_empty() {
        verifier.run(&progress).await?;
    }
    if verifier.access.key_warning().is_some() {
        verifier.report("keys/", "has a newer document that cannot be read, so no node can start to archive here");
    }
    if repository.may_have_versions() {
        match plan_with_versions(repository, Target::Latest, None, None)
            .await
            .map(|plan| (plan.lost_end, plan.unchecked_end))
        {
            Ok((None, unchecked)) => verifier.out.unchecked = unchecked,
            Ok((Some(what), _)) | Err(Error::LogCut { what, .. }) => {
                verifier.report("wal/", format!("may lack its end: {what}"))
            }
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
    let is_accepted = |l: &Listed| matches!(l.name, ObjectName::Gap(t, _, last) if t == timeline && last >= archived);
    if first > archived || access.list(Listing::Gaps).await?.0.iter().any(is_accepted) {
        return Ok(None);
    }
    let problem = format!("lacks its end: the cluster has archived LSN {first}-{archived}, which cannot be restored");
    Ok(Some(Finding { object: Listing::Log(timeline).path().to_string(), problem }))
}

/// Chooses the objects to read. Another seed chooses other objects.
#[derive(Clone, Copy)]
struct Sample {
    share: f64,
    seed: u64,
}

impl Sample {
    fn contains(self, name: &ObjectName) -> bool {
        let hash = ContentHash::of(format!("{} {name}", self.seed).as_bytes());
        let number = hash.0.iter().take(4).fold(0u32, |n, b| n << 8 | u32::from(*b));
        f64::from(number) < self.share * (f64::from(u32::MAX) + 1.0)
    }
}

/// An object to check, and the base backup that needs it.
struct Content {
    name: ObjectName,
    blake3: ContentHash,
    bytes: u64,
    base: Ulid,
}

struct Verifier {
    now: CommitTs,
    access: Access,
    cluster: ClusterId,
    out: Verified,
    sample: Sample,
}

impl Verifier {
    /// Adds a finding. The first one about an object explains the others.
    fn report(&mut self, object: impl ToString, problem: impl ToString) {
        let object = object.to_string();
        if self.out.findings.iter().all(|f| f.object != object) {
            self.out.findings.push(Finding { object, problem: problem.to_string() });
        }
    }

    fn report_unknown(&mut self, unknown: &UnknownNames) {
        for name in unknown.iter() {
            self.report(name, UNKNOWN_NAME);
        }
    }

    fn report_missing(&mut self, object: &ObjectName) {
        self.report(object, "is missing");
    }

    /// Checks that no document and no log object is missing. Returns the log objects and the base backups.
    async fn check_names(&mut self) -> Result<(Vec<(WalName, u64)>, Vec<BaseDoc>)> {
        self.out = Verified::default();
        let timelines: Vec<TimelineDoc> =
            self.documents(Listing::Timelines, |d: &TimelineDoc| (d.cluster, ObjectName::Timeline(d.timeline))).await?;
        let epochs: Vec<EpochDoc> =
            self.documents(Listing::Epochs, |d: &EpochDoc| (d.cluster, ObjectName::Epoch(d.timeline, d.epoch))).await?;
        let bases: Vec<BaseDoc> =
            self.documents(Listing::Bases, |d: &BaseDoc| (d.cluster, ObjectName::Base(d.id))).await?;
        let gap = |d: &GapDoc| (d.cluster, ObjectName::Gap(d.timeline, d.first_lsn, d.last_lsn));
        let accepted: Vec<GapDoc> = self.documents(Listing::Gaps, gap).await?;
        let Owners { owner, damage, .. } = Owners::read(&self.access, self.cluster, &Remembered::default()).await?;
        if let Some((name, why)) = damage {
            self.report(name, format!("cannot be read, so the order of the timelines is inferred: {why}"));
        }
        self.out.bases = bases.len() as u64;
        let mut archives: BTreeMap<TimelineId, TimelineArchive> = BTreeMap::new();
        for epoch in epochs {
            archives.entry(epoch.timeline).or_default().epochs.insert(epoch.epoch, epoch);
        }
        let timelines: BTreeMap<_, _> = timelines.into_iter().map(|d| (d.timeline, d)).collect();
        let logs = self.undocumented_logs(&timelines).await?;
        // A parent of which the repository has nothing is not missing: the cluster came from another repository, or from etcd.
        let based = bases.iter().map(|b| b.timeline);
        let named: BTreeSet<_> = archives.keys().copied().chain(based).chain(logs).collect();
        for timeline in named.iter().filter(|t| !timelines.contains_key(t)) {
            self.report_missing(&ObjectName::Timeline(*timeline));
        }
        for timeline in named.into_iter().chain(timelines.keys().copied()).collect::<BTreeSet<_>>() {
            let (mut listed, unknown) = self.access.list(Listing::Log(timeline)).await?;
            for epoch in archives.entry(timeline).or_default().epochs.values() {
                self.access.list_gaps_again(epoch, epoch.start_lsn, &mut listed).await?;
            }
            self.report_unknown(&unknown);
            for l in listed.iter().filter(|l| !is_possible_size(l.bytes)) {
                self.report(l.name, format!("is damaged: no log object has {} bytes", l.bytes));
            }
            archives.entry(timeline).or_default().objects = listed.iter().filter_map(wal_object).collect();
        }
        let is_pruning = has_unfinished_prune(&self.access).await?;
        for (timeline, archive) in &archives {
            let forks = timelines.values().filter(|d| d.parent == *timeline).map(|d| d.fork_lsn);
            // If the parent has any log, this timeline has all of its own, until a prune may delete what precedes a base backup.
            let is_old = |b: &BaseDoc| Duration::from_micros(self.now.0.saturating_sub(b.created_us)) >= scaled(GRACE);
            let origin =
                timelines.get(timeline).filter(|_| !bases.iter().any(|b| b.timeline == *timeline && is_old(b)));
            let start = origin.filter(|d| archives.get(&d.parent).is_some_and(|a| !a.objects.is_empty()));
            let fork = forks.max();
            let begun = archive.epochs.values().map(|f| f.start_lsn.prev()).max().unwrap_or_default();
            let end = begun.min(end_at_takeover(owner.as_ref(), *timeline, fork)).max(fork.unwrap_or_default());
            let needed = (start.map(|d| d.start_lsn), end);
            // Until a prune has ended, the log may start anywhere.
            let bases = if is_pruning { &[][..] } else { &bases };
            for gap in self.find_gaps(*timeline, archive, bases, needed) {
                self.report_gap(archive, gap, &accepted);
            }
        }
        Ok((archives.into_values().flat_map(|a| a.objects).collect(), bases))
    }

    /// Returns the timelines that have log objects and no document, and reports unknown names beside them. An empty directory is no
    /// evidence: it may be older or newer than the repository.
    async fn undocumented_logs(&mut self, documents: &BTreeMap<TimelineId, TimelineDoc>) -> Result<Vec<TimelineId>> {
        let (logs, unknown) = self.access.list_logs().await?;
        let mut found = Vec::new();
        for timeline in logs.into_iter().filter(|timeline| !documents.contains_key(timeline)) {
            found.extend(self.access.has_objects(&Listing::Log(timeline).path()).await?.then_some(timeline));
        }
        self.report_unknown(&unknown);
        Ok(found)
    }

    async fn run(&mut self, progress: &(impl Fn(u64, u64) + Send + Sync)) -> Result<()> {
        let (mut objects, mut bases) = self.check_names().await?;
        // The listings are not from one moment. A running cluster may have added what seems to be missing.
        let mut before = Vec::new();
        for _ in 0..LOOKS_MAX {
            if self.out.findings.is_empty() || self.out.findings == before {
                break;
            }
            before.clone_from(&self.out.findings);
            (objects, bases) = self.check_names().await?;
        }
        let contents = contents(&bases);
        self.out.objects = (objects.len() + contents.len()) as u64;
        objects.retain(|(name, _)| self.sample.contains(&ObjectName::Wal(*name)));
        let (read, unread): (Vec<_>, Vec<_>) = contents.into_iter().partition(|c| self.sample.contains(&c.name));
        let total = objects.iter().map(|o| o.1).chain(read.iter().map(|c| c.bytes)).sum();
        self.out.objects_read = (objects.len() + read.len()) as u64;
        let progress = |bytes| progress(bytes, total);
        progress(0);
        self.read_log(objects, &progress).await?;
        self.read_contents(read, &progress).await?;
        self.look_up(unread).await
    }

    /// Reads the documents of a group. `owner` returns the cluster and the name that belong to a document.
    async fn documents<D: Document>(
        &mut self,
        what: Listing,
        owner: impl Fn(&D) -> (ClusterId, ObjectName),
    ) -> Result<Vec<D>> {
        let (listed, unknown) = self.access.list(what).await?;
        self.report_unknown(&unknown);
        let access = self.access.clone();
        let read = |l: Listed| {
            let access = &access;
            async move { (l.name, read_document::<D>(access, &l.name).await) }
        };
        let mut read = stream::iter(listed).map(read).buffered(PARALLEL_READS);
        let mut docs = Vec::new();
        while let Some((name, result)) = read.next().await {
            match result {
                Ok(doc) if owner(&doc) == (self.cluster, name) => docs.push(doc),
                Ok(_) => self.report(name, "contains the document of another object or cluster"),
                Err(Error::Damaged { what, .. }) => self.report(name, format!("is damaged: {what}")),
                Err(e @ Error::NewerFormat { .. }) => self.report(name, format!("cannot be read: {e}")),
                Err(e) if e.is_frozen() => self.report(name, FROZEN),
                // It was deleted after the listing.
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(e),
            }
        }
        Ok(docs)
    }

    /// Reports missing documents of epochs, and returns the gaps in the log. `needed` is a range that must be there: it begins at the
    /// start of the timeline, if that is known to be needed, and ends where an epoch or another timeline continues.
    fn find_gaps(
        &mut self,
        timeline: TimelineId,
        archive: &TimelineArchive,
        bases: &[BaseDoc],
        needed: (Option<Lsn>, Lsn),
    ) -> Vec<Missing> {
        let epochs: BTreeSet<_> = archive.objects.iter().map(|(name, _)| name.epoch).collect();
        let undocumented: Vec<_> = epochs.into_iter().filter(|e| !archive.epochs.contains_key(e)).collect();
        for epoch in &undocumented {
            self.report_missing(&ObjectName::Epoch(timeline, *epoch));
        }
        let (pieces, _) = archive.cover(timeline, Lsn(1), Lsn::MAX);
        // Without these documents, it is not known where the epochs end.
        let (Some(first), Some(last), true) = (pieces.first(), pieces.last(), undocumented.is_empty()) else {
            return Vec::new();
        };
        let end = last.to.max(needed.1);
        // The log before a base backup may have been deleted. Then the archive starts with the object that continues a
        // base backup.
        let mut before: Vec<Lsn> = bases.iter().filter(|b| b.timeline == timeline).map(|b| b.at.lsn).collect();
        before.sort_unstable();
        let continues_base = before.iter().any(|b| b.next() >= first.from && *b <= first.to);
        let start = match (needed.0, before.iter().rfind(|b| **b < first.from)) {
            (Some(start), _) => start,
            (None, Some(base)) if !continues_base => base.next(),
            _ => first.from,
        };
        archive.cover(timeline, start, end).1
    }

    /// Reports a gap, unless it was accepted.
    fn report_gap(&mut self, archive: &TimelineArchive, gap: Missing, accepted: &[GapDoc]) {
        let Missing { timeline, first, last } = gap;
        if accepted.iter().any(|a| a.timeline == timeline && a.first_lsn <= first && last <= a.last_lsn) {
            self.out.accepted_gaps.push(AcceptedGap { timeline, first_lsn: first, last_lsn: last });
            return;
        }
        let epoch = archive.epochs.values().filter(|f| f.start_lsn <= first).map(|f| f.epoch).max();
        let name = WalName::new(timeline, epoch.unwrap_or_default(), first, last);
        let problem = format!("is missing: nothing in LSN {first}-{last} can be restored");
        self.report(ObjectName::Wal(name), problem);
    }

    async fn read_log(&mut self, objects: Vec<(WalName, u64)>, progress: &(impl Fn(u64) + Send + Sync)) -> Result<()> {
        let whole = |&(name, bytes): &(WalName, u64)| Piece { name, bytes, from: name.first, to: name.last };
        let mut read = fetch_ahead(self.access.clone(), objects.iter().map(whole).collect()).zip(stream::iter(objects));
        let (mut timeline, mut before) = (TimelineId(0), Position::default());
        while let Some((result, (name, bytes))) = read.next().await {
            self.out.bytes_read += bytes;
            progress(self.out.bytes_read);
            match result {
                Ok((_, WalObject { header, .. })) => {
                    // A timeline can fork at an LSN at which the archive of its parent has another record.
                    let continues =
                        name.timeline != timeline || header.prev_lsn != before.lsn || header.prev_chain == before.chain;
                    if header.cluster != self.cluster {
                        self.report(name, "belongs to another cluster");
                    } else if !continues {
                        self.report(name, "does not continue the log object before it");
                    }
                    (timeline, before) = (name.timeline, header.end());
                }
                Err(Error::Damaged { what, .. }) => self.report(name, format!("is damaged: {what}")),
                Err(e) if e.is_frozen() => self.report(name, FROZEN),
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    async fn read_contents(&mut self, all: Vec<Content>, progress: &(impl Fn(u64) + Send + Sync)) -> Result<()> {
        let access = self.access.clone();
        let read = |c: Content| {
            let access = &access;
            async move {
                let result = match check_size(access, &c.name, c.bytes).await {
                    Ok(()) => read_content(access, &c.name, c.blake3, c.bytes, None, &|_| ()).await,
                    wrong => wrong,
                };
                (c, result)
            }
        };
        let mut read = stream::iter(all).map(read).buffer_unordered(TABLES_MAX);
        while let Some((c, result)) = read.next().await {
            self.out.bytes_read += c.bytes;
            progress(self.out.bytes_read);
            match result {
                Ok(()) => {}
                Err(Error::Damaged { what, .. }) => self.report_content(&c, &what).await?,
                Err(e) if e.is_not_found() => self.report_content(&c, "it is missing").await?,
                Err(e) if e.is_frozen() => self.report(c.name, FROZEN),
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Checks that objects exist with the right size, and are not in cold storage.
    async fn look_up(&mut self, all: Vec<Content>) -> Result<()> {
        let access = self.access.clone();
        let look_up = |c: Content| {
            let access = &access;
            async move {
                let result = match access.look_at(&c.name).await {
                    Ok(Found::Readable(size)) if size == c.bytes => Ok(false),
                    Ok(Found::Frozen) => Ok(true),
                    _ => check_size(access, &c.name, c.bytes).await.map(|()| false),
                };
                (c, result)
            }
        };
        let mut looked_up = stream::iter(all).map(look_up).buffer_unordered(PARALLEL_READS);
        while let Some((c, result)) = looked_up.next().await {
            match result {
                Err(Error::Damaged { what, .. }) => self.report_content(&c, &what).await?,
                Ok(true) => self.report(c.name, FROZEN),
                result => _ = result?,
            }
        }
        Ok(())
    }

    /// Reports a table or a manifest, unless its base backup was deleted meanwhile.
    async fn report_content(&mut self, c: &Content, what: &str) -> Result<()> {
        if self.access.size(&ObjectName::Base(c.base)).await?.is_some() {
            self.report(c.name, format!("is damaged: {what}; the base backup {} needs it", c.base));
        }
        Ok(())
    }
}

/// Returns the tables and manifests of all base backups, each once.
fn contents(bases: &[BaseDoc]) -> Vec<Content> {
    let mut all = BTreeMap::new();
    for b in bases {
        let tables = b.tables.iter().map(|t| (ObjectName::Table(t.blake3), t.blake3, t.bytes));
        for (name, blake3, bytes) in
            tables.chain([(ObjectName::Manifest(b.manifest.blake3), b.manifest.blake3, b.manifest.bytes)])
        {
            all.entry(name).or_insert(Content { name, blake3, bytes, base: b.id });
        }
    }
    all.into_values().collect()
}

/// Returns up to where a timeline must be archived if it was taken over, and otherwise `Lsn::MAX`. Its last writer may have been fenced
/// after it had begun an epoch, and before it had uploaded the records before that. `fork` is where the last of its children began.
fn end_at_takeover(owner: Option<&OwnerDoc>, timeline: TimelineId, fork: Option<Lsn>) -> Lsn {
    let Some(owner) = owner.filter(|owner| owner.fence.timeline != timeline) else { return Lsn::MAX };
    match owner.earlier.iter().find(|earlier| earlier.timeline == timeline) {
        Some(earlier) => earlier.end.map(|end| end.lsn),
        // The record names only the last timelines.
        None => fork,
    }
    .unwrap_or(Lsn::MAX)
}
