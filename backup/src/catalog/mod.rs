//! The contents of a repository: timelines, epochs, base backups and log objects.
//!
//! This decides which LSNs of each log object are part of the history: an epoch ends where the next
//! one starts \[I9\]. It needs only names and small documents, and never reads a log object.
//!
//! An archive can have millions of log objects, so nothing lists all of them. Callers name the range that they need. The documents of
//! base backups are large, so a catalog keeps only their summaries, and regular work reads only the newest ones (`recent.rs`).

pub mod base;
pub(crate) mod damage;
pub mod end;
pub mod history;
pub(crate) mod inference;
pub mod inventory;
pub mod latest;
pub(crate) mod log_listing;
pub(crate) mod log_ranges;
pub(crate) mod log_transfer;
pub mod owners;
mod partial;
mod recent;
pub mod restore_point;
mod salvage;
pub mod settings;
pub mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream, try_join};
use mainstay_engine::{ClusterId, Epoch, Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::catalog::base::{BaseInfo, read_summaries};
use crate::catalog::owners::{OwnerDoc, OwnershipState};
use crate::catalog::timeline::read_listed_timeline;
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName, UnknownNames, WalName};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary, EpochDoc, PositionDoc, RepoDoc, TimelineDoc};
use crate::repository::listing::{LIST_PAGE, ListedObject, Listing};
use crate::repository::remembered::DocumentCache;
use crate::repository::spelling::number;
use crate::repository::wal_object::is_possible_size;
use crate::repository::{Repository, read_document};
use crate::sim::{OmittedRule, omits};
use crate::window::Missing;
use log_listing::LogListing;
use recent::UnreadDocuments;

pub(crate) const PARALLEL_READS: usize = 16;
/// Number of log objects that a reader of the whole archive lists at a time. A busy day has 86,400.
pub(crate) const NAMES_AHEAD: usize = 100_000;
/// Number of epochs whose log objects are listed at the same time.
const PARALLEL_EPOCHS: usize = 4;

/// A log object and the range of it to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogSlice {
    /// The name of the log object.
    #[serde(with = "wal_name")]
    pub name: WalName,
    /// Stored size of the object in bytes.
    pub bytes: u64,
    /// First LSN to use.
    #[serde(with = "number")]
    pub from: Lsn,
    /// Last LSN to use.
    #[serde(with = "number")]
    pub to: Lsn,
}

/// A log object that a listing has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalRef {
    /// The name of the log object.
    pub name: WalName,
    /// Stored size of the object in bytes.
    pub bytes: u64,
}

/// The usable log in a range of records.
#[derive(Clone, Debug, Default)]
pub struct LogCoverage {
    /// The slices in order, without overlap.
    pub slices: Vec<LogSlice>,
    /// The gaps in order.
    pub missing: Vec<Missing>,
}

impl LogCoverage {
    /// Adds the coverage of a later range.
    pub(crate) fn extend(&mut self, later: Self) {
        self.slices.extend(later.slices);
        self.missing.extend(later.missing);
    }
}

/// Serializes a [`WalName`] as the name of its object.
mod wal_name {
    use super::{ObjectName, WalName};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(name: &WalName, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(name)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<WalName, D::Error> {
        match ObjectName::parse(&String::deserialize(d)?) {
            Some(ObjectName::Wal(name)) => Ok(name),
            _ => Err(D::Error::custom("not the name of a log object")),
        }
    }
}

/// Epochs and log objects of one timeline.
#[derive(Clone, Debug, Default)]
pub struct TimelineArchive {
    /// How each epoch began.
    pub epochs: BTreeMap<Epoch, EpochDoc>,
    /// The log objects that were listed.
    pub objects: Vec<WalRef>,
    /// Names of log objects that are unknown, so that their records are not known either.
    pub unknown: UnknownNames,
    /// Log objects that a reader has found to be unusable.
    pub unusable: BTreeSet<WalName>,
}

impl TimelineArchive {
    /// Reads the epochs of one timeline that can have the record `from` or later ones. [`TimelineArchive::list`] adds log objects.
    ///
    /// # Errors
    /// An error of the store; `Damaged` if the document of an epoch is invalid.
    pub async fn load(
        access: &Access,
        cluster: ClusterId,
        timeline: TimelineId,
        from: Lsn,
        documents: &DocumentCache,
    ) -> Result<Self> {
        let mut tail = end::EpochTailReader::open(access, cluster, timeline, None, documents).await?;
        tail.read_back_to(from).await?;
        Ok(tail.archive)
    }

    /// Adds the log objects with records in `from..=to`.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list(&mut self, access: &Access, timeline: TimelineId, from: Lsn, to: Lsn) -> Result<()> {
        let wanted = self.epochs.values().filter_map(|epoch| {
            let first = from.max(epoch.start_lsn);
            let last = to.min(self.epoch_end(epoch.epoch).prev());
            (first <= last).then(|| LogListing { access, archive: self, timeline, epoch, first, last }.run())
        });
        let listings: Vec<_> = wanted.collect();
        for found in stream::iter(listings).buffered(PARALLEL_EPOCHS).try_collect::<Vec<_>>().await? {
            self.unknown.extend(&found.unknown);
            self.objects.extend(found.objects);
        }
        self.objects.sort_unstable();
        self.objects.dedup();
        Ok(())
    }

    /// Adds the log objects with `records`, but stops after about `max` objects. Returns the last LSN up to which all
    /// were added.
    pub(crate) async fn list_ahead(
        &mut self,
        access: &Access,
        timeline: TimelineId,
        records: RangeInclusive<Lsn>,
        max: usize,
    ) -> Result<Lsn> {
        let (from, mut upto) = records.into_inner();
        let mut left = max;
        for epoch in self.epochs.values() {
            let first = from.max(epoch.start_lsn);
            let last = upto.min(self.epoch_end(epoch.epoch).prev());
            if first > last {
                continue;
            }
            if left == 0 {
                upto = first.prev();
                break;
            }
            // One more page shows whether the last objects were merged.
            let wanted = left.next_multiple_of(LIST_PAGE);
            let Listing { objects: listed, unknown } =
                access.list_first_log(epoch, first..=last, wanted + LIST_PAGE).await?;
            let mut ends: Vec<_> = listed.iter().filter_map(wal_object).map(|object| object.name.last).collect();
            ends.sort_unstable();
            self.objects.extend(listed.iter().filter_map(wal_object));
            self.unknown.extend(&unknown);
            left = left.saturating_sub(listed.len());
            if let Some(&end) = ends.get(wanted).filter(|end| ends.len() >= wanted + LIST_PAGE && **end < last) {
                upto = end;
                break;
            }
        }
        // An object that ends much later may have the missing records. The search for it also passes objects of later parts.
        if let Some(gap) = self.cover(timeline, from, upto).missing.last().filter(|_| upto < Lsn::MAX) {
            let mut later = Self { epochs: self.epochs.clone(), ..Self::default() };
            later.list(access, timeline, gap.last, gap.last).await?;
            self.objects.extend(later.objects.into_iter().filter(|object| object.name.first <= gap.last));
            self.unknown.extend(&later.unknown);
        }
        self.objects.sort_unstable();
        self.objects.dedup();
        Ok(upto)
    }

    /// Returns the first LSN that no longer belongs to `epoch`, because a later epoch starts there.
    #[must_use]
    pub fn epoch_end(&self, epoch: Epoch) -> Lsn {
        self.epochs.range(epoch.next()..).map(|(_, f)| f.start_lsn).min().unwrap_or(Lsn::MAX)
    }

    /// Whether a later epoch has begun.
    pub(crate) fn has_ended(&self, epoch: Epoch) -> bool {
        self.epoch_end(epoch) < Lsn::MAX
    }

    /// Returns the ranges of the listed objects that are part of the history, by their names alone. An object only counts if
    /// its epoch has a document, which the archiver always writes first.
    pub(crate) fn listed_slices(&self) -> impl Iterator<Item = LogSlice> {
        self.slices_of(self.objects.iter().copied())
    }

    /// Returns the ranges of `objects` that are part of the history of this timeline, by their names alone.
    pub(crate) fn slices_of(&self, objects: impl Iterator<Item = WalRef>) -> impl Iterator<Item = LogSlice> {
        let mut ranges = BTreeMap::new();
        let mut end = Lsn::MAX;
        for (&epoch, doc) in self.epochs.iter().rev() {
            ranges.insert(epoch, (doc.start_lsn, end.prev()));
            end = end.min(doc.start_lsn);
        }
        objects.filter_map(move |WalRef { name, bytes }| {
            let &(start, end) = ranges.get(&name.epoch)?;
            let from = name.first.max(start);
            let to = name.last.min(end);
            (from <= to).then_some(LogSlice { name, bytes, from, to })
        })
    }

    /// Whether the object of `slice` has a possible size and has not been found unusable.
    pub(crate) fn is_usable(&self, slice: &LogSlice) -> bool {
        is_possible_size(slice.bytes) && !self.unusable.contains(&slice.name)
    }

    /// Returns slices that cover `from..=to` without overlap, and the ranges in between that no usable object contains.
    /// If `to` is `Lsn::MAX`, the range ends with the last object, even if that is unusable.
    #[must_use]
    pub fn cover(&self, timeline: TimelineId, from: Lsn, to: Lsn) -> LogCoverage {
        let to = if to == Lsn::MAX { self.listed_slices().map(|p| p.to).max().unwrap_or_default() } else { to };
        let mut usable: Vec<LogSlice> = self.listed_slices().filter(|p| self.is_usable(p)).collect();
        usable.sort_unstable_by_key(|p| (p.from, p.to));
        let mut chosen = Vec::new();
        let mut missing = Vec::new();
        let mut next = from;
        let mut rest = usable.into_iter().peekable();
        while next <= to {
            // Of all objects that contain `next`, take the one with the highest end.
            let mut best: Option<LogSlice> = None;
            while let Some(p) = rest.next_if(|p| p.from <= next) {
                if p.to >= next && best.is_none_or(|b| p.to > b.to) {
                    best = Some(p);
                }
            }
            if let Some(p) = best {
                let slice = LogSlice { from: next, to: p.to.min(to), ..p };
                chosen.push(slice);
                next = slice.to.next();
                continue;
            }
            let last = rest.peek().map_or(to, |p| p.from.prev().min(to));
            missing.push(Missing { timeline, first: next, last });
            next = last.next();
        }
        LogCoverage { slices: chosen, missing }
    }

    /// Returns the last usable slice, where the archive of this timeline ends.
    #[must_use]
    pub fn last(&self) -> Option<LogSlice> {
        self.listed_slices().filter(|p| self.is_usable(p)).max_by_key(|p| (p.to, p.name.epoch))
    }
}

/// Splits the error of a read: the inner one is for an unusable object, the outer one for a failure of the store.
pub(crate) fn split_object_error<T>(read: Result<T>) -> Result<Result<T>> {
    match read {
        Err(e) if !e.is_unusable() => Err(e),
        read => Ok(read),
    }
}

async fn read_epochs(
    access: &Access,
    cluster: ClusterId,
    listed: Vec<ListedObject>,
    documents: &DocumentCache,
) -> Result<Vec<Result<EpochDoc>>> {
    let read = |l: ListedObject| async move {
        let doc: EpochDoc = documents.read(access, l).await?;
        if doc.cluster != cluster || ObjectName::Epoch(doc.timeline, doc.epoch) != l.name {
            return Err(Error::damaged(l.name, "it belongs to another cluster, timeline or epoch"));
        }
        Ok(doc)
    };
    stream::iter(listed).map(read).buffered(PARALLEL_READS).map(split_object_error).try_collect().await
}

/// Whether nothing shows that a record or a base backup was ever uploaded. The first writer may have ended before that.
pub(crate) async fn is_without_data(repository: &Repository) -> Result<bool> {
    let cluster = repository.verify_owner(None).await?.cluster;
    let access = repository.access().await?;
    let owners = OwnershipState::read(&access, cluster, &DocumentCache::default()).await?;
    let knows_data = |doc: &OwnerDoc| {
        doc.is_closed
            || doc.base.is_some()
            || doc.end.is_some()
            || doc.earlier.iter().any(|earlier| earlier.end.is_some())
    };
    if owners.damage.is_some() || owners.owner.as_ref().is_some_and(knows_data) {
        return Ok(false);
    }
    let logs: Vec<_> = access.list_logs().await?.timelines.into_iter().map(ListingScope::Log).collect();
    for what in logs.into_iter().chain([ListingScope::Bases]) {
        if !access.find(what, LIST_PAGE, |_| Some(true)).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(crate) fn wal_object(l: &ListedObject) -> Option<WalRef> {
    if let ObjectName::Wal(name) = l.name { Some(WalRef { name, bytes: l.bytes }) } else { None }
}

pub(crate) fn timeline_ids(names: impl Iterator<Item = ObjectName>) -> Vec<TimelineId> {
    names.filter_map(|name| if let ObjectName::Timeline(timeline) = name { Some(timeline) } else { None }).collect()
}

/// Returns the owner, if its fence orders all of these timelines.
fn owner_of_all(owners: OwnershipState, timelines: &[TimelineId]) -> Option<OwnerDoc> {
    owners.owner.filter(|owner| owner.covers(timelines) && !omits(OmittedRule::OrderByFences))
}

#[derive(Default)]
struct Listings {
    timelines: Vec<ListedObject>,
    epochs: Vec<ListedObject>,
    bases: Vec<ListedObject>,
    unknown: UnknownNames,
}

impl Listings {
    async fn all(access: &Access) -> Result<Self> {
        let (timelines, epochs, bases) = try_join!(
            access.list_with_unknown(ListingScope::Timelines),
            access.list_with_unknown(ListingScope::Epochs),
            access.list_with_unknown(ListingScope::Bases)
        )?;
        let mut unknown = timelines.unknown;
        unknown.extend(&epochs.unknown);
        unknown.extend(&bases.unknown);
        Ok(Self { timelines: timelines.objects, epochs: epochs.objects, bases: bases.objects, unknown })
    }
}

/// Something in the repository that a reader does without.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogProblem {
    /// The object that is missing or unusable, if the problem is about one.
    pub object: Option<ObjectName>,
    /// What is ignored and why, for users.
    pub text: String,
}

impl CatalogProblem {
    pub(crate) const fn of(object: ObjectName, text: String) -> Self {
        Self { object: Some(object), text }
    }

    /// Describes a document that is ignored because reading it has failed.
    pub(crate) fn ignoring(object: Option<ObjectName>, error: &Error) -> Self {
        Self { object, text: format!("{error}; it is ignored") }
    }
}

/// The documents of a repository, and the log objects that were listed.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// URL of the repository.
    pub url: String,
    /// The document that names the repository's cluster.
    pub repo: RepoDoc,
    /// Documents of the timelines.
    pub timelines: BTreeMap<TimelineId, TimelineDoc>,
    /// Epochs and listed log objects by timeline.
    pub archives: BTreeMap<TimelineId, TimelineArchive>,
    /// Base backups, in order of their names.
    pub bases: Vec<BaseSummary>,
    /// When the store received each document, by its clock, in microseconds since the Unix epoch. Also has the damaged ones.
    pub written: BTreeMap<ObjectName, u64>,
    /// The record of the owner, if its fence orders all timelines.
    pub(crate) owner: Option<OwnerDoc>,
    /// What was ignored and why, such as damaged base backups.
    pub problems: Vec<CatalogProblem>,
    /// What was left out, if only the recent part of the repository was read.
    pub(crate) unread: Option<UnreadDocuments>,
}

/// A catalog without the timeline and epoch documents that are unusable.
struct SkippingRead {
    catalog: Catalog,
    /// Why each of those documents was skipped.
    unusable: Vec<Error>,
}

impl Catalog {
    /// Reads the documents of a repository. Damaged base backups are ignored and reported in `problems`.
    /// [`Catalog::list_log`] adds log objects.
    ///
    /// # Errors
    /// `NoRepository`, an error of the store, or `Damaged` if the document of an epoch or a timeline is invalid.
    pub fn load(repository: &Repository) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move { Self::load_with(repository, &DocumentCache::default()).await })
    }

    /// Reads the documents of a repository, and downloads only those that are not in the cache.
    pub(crate) async fn load_with(repository: &Repository, documents: &DocumentCache) -> Result<Self> {
        let SkippingRead { catalog, unusable } = Self::read(repository, documents).await?;
        unusable.into_iter().next().map_or(Ok(catalog), Err)
    }

    /// Reads the catalog, and skips the timeline and epoch documents that are unusable.
    async fn read(repository: &Repository, documents: &DocumentCache) -> Result<SkippingRead> {
        let repo = repository.verify_owner(None).await?;
        let access = repository.access().await?;
        let read = async { Self::from_listings(&access, repo.clone(), Listings::all(&access).await?, documents).await };
        let (mut read, owners) = try_join!(read, OwnershipState::read(&access, repo.cluster, documents))?;
        read.catalog.set_owner(owners);
        Ok(read)
    }

    /// The newest settings for backups that the owner has recorded.
    #[must_use]
    pub fn settings(&self) -> Option<settings::SettingsRecord> {
        serde_json::from_str(self.owner.as_ref()?.settings.as_ref()?).ok()
    }

    /// Whether clients have written to a fenced cluster since the owner took over. Only an operator can end that.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn has_open_split(&self, repository: &Repository) -> Result<bool> {
        let Some(owner) = &self.owner else { return Ok(false) };
        Ok(owner.splits(&repository.access().await?).await?.iter().any(|split| *split != owner.fence.timeline))
    }

    fn set_owner(&mut self, owners: OwnershipState) {
        self.owner = owner_of_all(owners, &timeline_ids(self.written.keys().copied()));
    }

    /// Reads a catalog without an owner from `listings`.
    async fn from_listings(
        access: &Access,
        repo: RepoDoc,
        listings: Listings,
        documents: &DocumentCache,
    ) -> Result<SkippingRead> {
        let Listings { timelines, epochs, bases, unknown } = listings;
        let mut problems = Vec::new();
        if !unknown.is_empty() {
            problems.push(CatalogProblem { object: None, text: unknown.to_string() });
        }
        let written = timelines.iter().chain(&epochs).chain(&bases).map(|l| (l.name, l.written_us)).collect();
        let reads: Vec<_> =
            timelines.into_iter().map(|l| read_listed_timeline(access, repo.cluster, l, documents)).collect();
        let (docs, epochs, bases) = try_join!(
            stream::iter(reads).buffered(PARALLEL_READS).map(split_object_error).try_collect::<Vec<_>>(),
            read_epochs(access, repo.cluster, epochs, documents),
            read_summaries(access, repo.cluster, bases, documents, &mut problems),
        )?;
        let mut unusable = Vec::new();
        let docs = docs.into_iter().filter_map(|read| read.map_err(|e| unusable.push(e)).ok()?);
        let timelines = docs.map(|doc| (doc.timeline, doc)).collect();
        let mut archives: BTreeMap<TimelineId, TimelineArchive> = BTreeMap::new();
        for epoch in epochs.into_iter().filter_map(|read| read.map_err(|e| unusable.push(e)).ok()) {
            archives.entry(epoch.timeline).or_default().epochs.insert(epoch.epoch, epoch);
        }
        let url = access.url().to_owned();
        let catalog = Self { url, repo, timelines, archives, bases, written, owner: None, problems, unread: None };
        Ok(SkippingRead { catalog, unusable })
    }

    /// Adds the log objects of a timeline with records in `from..=to`.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_log(&mut self, access: &Access, timeline: TimelineId, from: Lsn, to: Lsn) -> Result<()> {
        match self.archives.get_mut(&timeline) {
            Some(archive) => archive.list(access, timeline, from, to).await,
            None => Ok(()),
        }
    }

    /// Returns every timeline that has a document, an epoch or a base backup.
    #[must_use]
    pub fn known_timelines(&self) -> BTreeSet<TimelineId> {
        let based = self.bases.iter().map(|b| b.timeline);
        let named = self.written.keys().filter_map(|name| match *name {
            ObjectName::Timeline(timeline) | ObjectName::Epoch(timeline, _) => Some(timeline),
            _ => None,
        });
        self.timelines.keys().chain(self.archives.keys()).copied().chain(based).chain(named).collect()
    }

    /// Returns the archive of a timeline, or an empty one if it has none.
    #[must_use]
    pub fn archive(&self, timeline: TimelineId) -> &TimelineArchive {
        static EMPTY: LazyLock<TimelineArchive> = LazyLock::new(TimelineArchive::default);
        self.archives.get(&timeline).unwrap_or(&EMPTY)
    }

    pub(crate) fn bases_on(&self, timeline: TimelineId) -> impl Iterator<Item = &BaseSummary> {
        self.bases.iter().filter(move |base| base.timeline == timeline)
    }

    /// Returns when the store received the documents of a timeline that can be read. Damage changes that time.
    pub(crate) fn written_on(&self, timeline: TimelineId) -> impl Iterator<Item = u64> {
        let own = self.timelines.get(&timeline).map(|_| ObjectName::Timeline(timeline));
        let epochs = self.archive(timeline).epochs.keys().map(move |epoch| ObjectName::Epoch(timeline, *epoch));
        let bases = self.bases_on(timeline).map(|base| ObjectName::Base(base.id));
        own.into_iter().chain(epochs).chain(bases).filter_map(|name| self.written.get(&name).copied())
    }

    /// Returns the highest epoch. Every log object belongs to an epoch with a document.
    #[must_use]
    pub fn highest_epoch(&self) -> Epoch {
        let named = self.written.keys().filter_map(|name| match *name {
            ObjectName::Epoch(_, epoch) => Some(epoch),
            _ => None,
        });
        named
            .chain(self.bases.iter().map(|b| b.at.epoch))
            .chain(self.earlier_ends().map(|end| end.epoch))
            .chain(self.owner.iter().flat_map(|owner| &owner.earlier).map(|earlier| earlier.epoch))
            .max()
            .unwrap_or_default()
    }

    /// Returns the highest LSN at which a timeline or an epoch began, or a base backup was taken.
    pub(crate) fn highest_lsn(&self) -> Lsn {
        let starts = self.archives.values().flat_map(|a| a.epochs.values()).map(|e| e.start_lsn);
        let starts = starts.chain(self.timelines.values().map(|doc| doc.start_lsn));
        starts
            .chain(self.bases.iter().map(|b| b.at.lsn))
            .chain(self.earlier_ends().map(|end| end.lsn))
            .max()
            .unwrap_or_default()
    }

    /// Returns where the timelines before that of the owner have ended. A part of a catalog may not have their documents.
    fn earlier_ends(&self) -> impl Iterator<Item = PositionDoc> {
        self.owner.iter().flat_map(|owner| &owner.earlier).filter_map(|earlier| earlier.end)
    }
}

impl Repository {
    /// Returns an LSN that no timeline in the repository has passed by much. A new timeline begins far above it.
    ///
    /// A promotion waits for this, so it reads only the newest base backup, whose document lists all tables.
    ///
    /// # Errors
    /// As [`Catalog::load`].
    pub async fn used_lsn(&self) -> Result<Lsn> {
        Ok(Catalog::load_timelines(self).await?.highest_lsn())
    }

    /// Returns a base backup.
    ///
    /// # Errors
    /// An error of the store, also if there is no such base backup; or `Damaged`.
    pub async fn base(&self, id: Ulid) -> Result<BaseInfo> {
        let doc: BaseDoc = read_document(&self.access().await?, &ObjectName::Base(id)).await?;
        Ok(BaseInfo::from(&doc))
    }

    /// Returns the base backups, oldest first. Damaged ones are skipped, with a warning in the log.
    ///
    /// # Errors
    /// `NoRepository` or an error of the store.
    pub async fn bases(&self) -> Result<Vec<BaseInfo>> {
        let repo = self.verify_owner(None).await?;
        let access = self.access().await?;
        let listed = access.list_objects(ListingScope::Bases).await?;
        let mut problems = Vec::new();
        let mut bases = read_summaries(&access, repo.cluster, listed, &DocumentCache::default(), &mut problems).await?;
        for problem in problems {
            tracing::warn!(problem = %problem.text, "skipped a base backup");
        }
        bases.sort_by_key(|b| (b.created_us, b.id));
        Ok(bases.iter().map(BaseInfo::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::epoch_doc;

    const T: TimelineId = TimelineId(7);

    fn archive(epochs: &[(u64, u64)], objects: &[(u64, u64, u64)]) -> TimelineArchive {
        let name = |&(e, first, last)| WalRef { name: WalName::new(T, Epoch(e), Lsn(first), Lsn(last)), bytes: 300 };
        TimelineArchive {
            epochs: epochs.iter().map(|&(e, s)| (Epoch(e), epoch_doc(T, e, s))).collect(),
            objects: objects.iter().map(name).collect(),
            ..TimelineArchive::default()
        }
    }

    fn ranges(slices: &[LogSlice]) -> Vec<(u64, u64, u64)> {
        slices.iter().map(|p| (p.name.epoch.0, p.from.0, p.to.0)).collect()
    }

    #[test]
    fn objects_of_a_deposed_primary_end_at_the_next_epoch() {
        let a = archive(&[(1, 1), (2, 21)], &[(1, 1, 10), (1, 11, 30), (1, 31, 40), (2, 21, 35)]);
        let LogCoverage { slices, missing } = a.cover(T, Lsn(1), Lsn::MAX);
        assert_eq!(ranges(&slices), [(1, 1, 10), (1, 11, 20), (2, 21, 35)]);
        assert_eq!(missing, []);
        assert_eq!(a.last().unwrap().to, Lsn(35));
    }

    #[test]
    fn any_later_epoch_ends_an_epoch() {
        let a = archive(&[(1, 1), (3, 11)], &[(1, 1, 20), (3, 11, 12)]);
        assert_eq!(ranges(&a.cover(T, Lsn(1), Lsn::MAX).slices), [(1, 1, 10), (3, 11, 12)]);
    }

    #[test]
    fn an_object_of_an_undocumented_epoch_is_ignored() {
        let a = archive(&[(1, 1)], &[(1, 1, 10), (2, 11, 20)]);
        let LogCoverage { slices, missing } = a.cover(T, Lsn(1), Lsn(20));
        assert_eq!(ranges(&slices), [(1, 1, 10)]);
        assert_eq!(missing, [Missing { timeline: T, first: Lsn(11), last: Lsn(20) }]);
    }

    #[test]
    fn overlapping_records_are_used_once_and_every_gap_is_reported() {
        let a = archive(&[(1, 1)], &[(1, 5, 10), (1, 5, 7), (1, 8, 14), (1, 20, 25), (1, 30, 31)]);
        let LogCoverage { slices, missing } = a.cover(T, Lsn(3), Lsn(40));
        assert_eq!(ranges(&slices), [(1, 5, 10), (1, 11, 14), (1, 20, 25), (1, 30, 31)]);
        let gaps: Vec<_> = missing.iter().map(|m| (m.first.0, m.last.0)).collect();
        assert_eq!(gaps, [(3, 4), (15, 19), (26, 29), (32, 40)]);
        assert_eq!(a.cover(T, Lsn(21), Lsn(22)).missing, []);
    }
}
