//! Reads a catalog backward from its end, so that work on the recent past costs the same in an old repository as in a new one.
//!
//! The result has all base backups from some name on, and all timelines and epochs that lead from them to the end of the archive. So a
//! plan that starts from one of them is the same as with the whole catalog. Any other answer, such as "too early", proves nothing.

use futures::future::BoxFuture;
use futures::try_join;
use mainstay_engine::{CommitTs, Epoch, TimelineId};
use ulid::Ulid;

use super::base::read_summaries;
use super::end::next_base;
use super::owners::{EarlierTimeline, OwnerDoc, OwnershipState};
use super::salvage::{LoggedEpoch, logged_epochs, logged_epochs_of};
use super::{Catalog, CatalogProblem, Listings, PARALLEL_READS, SkippingRead, owner_of_all, timeline_ids};
use crate::error::Result;
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{BaseSummary, PositionDoc, RepoDoc};
use crate::repository::listing::{ListedObject, Listing};
use crate::repository::remembered::DocumentCache;

/// A predicate: whether a base backup is early enough that the caller needs no older one.
pub(crate) type BaseCutoff<'a> = &'a (dyn Fn(&BaseSummary) -> bool + Sync);

/// Number of old base backups that the store may have received late, as it does with restore points in a copy.
const LATE_BASES_MAX: usize = 3;

/// What a catalog of the recent past has left out.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnreadDocuments {
    /// The base backups that are older than those in the catalog.
    pub(crate) bases: Vec<ListedObject>,
    /// Timelines that were fenced and had ended before the base backups in the catalog.
    pub(crate) timelines: Vec<TimelineId>,
}

struct NewestBases<'a> {
    access: &'a Access,
    repo: &'a RepoDoc,
    documents: &'a DocumentCache,
    unread: Vec<ListedObject>,
    listed: Vec<ListedObject>,
    /// The base backups that were read, in order of their names.
    found: Vec<BaseSummary>,
    problems: Vec<CatalogProblem>,
}

impl NewestBases<'_> {
    async fn read(&mut self, count: usize) -> Result<()> {
        let next = self.unread.split_off(self.unread.len().saturating_sub(count));
        self.listed.extend(&next);
        let read = read_summaries(self.access, self.repo.cluster, next, self.documents, &mut self.problems).await?;
        self.found.splice(..0, read);
        Ok(())
    }

    /// Reads older base backups until one `is_early`. Names in the future do not count: a clock that was ahead gives an
    /// old base backup a late name.
    async fn read_back_to(&mut self, is_early: BaseCutoff<'_>, now: CommitTs) -> Result<()> {
        let is_last = |base: &BaseSummary| is_early(base) && base.id.timestamp_ms() <= now.0 / 1000;
        while !self.unread.is_empty() && !self.found.first().is_some_and(is_last) {
            self.read((self.listed.len() / 2).clamp(1, PARALLEL_READS)).await?;
        }
        Ok(())
    }

    /// Reads all unread base backups from `name` on.
    async fn read_from(&mut self, name: ObjectName) -> Result<()> {
        self.read(self.unread.iter().rev().position(|listed| listed.name == name).map_or(0, |later| later + 1)).await
    }

    /// A clock that is behind gives new base backups early names. This finds them by the time of the store. A tool that has copied the
    /// repository has mixed up those times, so the search ends after a few that are not new.
    async fn read_misnamed(&mut self) -> Result<()> {
        let Some(&oldest) = self.found.first() else { return Ok(()) };
        let written_us = self.listed.iter().find(|l| l.name == ObjectName::Base(oldest.id)).map(|l| l.written_us);
        let mut later: Vec<_> = self.unread.iter().filter(|l| Some(l.written_us) > written_us).copied().collect();
        later.sort_by_key(|listed| listed.written_us);
        let mut late = 0;
        while let Some(listed) = later.pop().filter(|_| late <= LATE_BASES_MAX) {
            let read =
                read_summaries(self.access, self.repo.cluster, vec![listed], self.documents, &mut Vec::new()).await?;
            if read.iter().any(|base| base.at.lsn > oldest.at.lsn) {
                self.read_from(listed.name).await?;
            } else {
                late += 1;
            }
        }
        Ok(())
    }

    /// Returns the lowest epoch of the base backups that were read for `timeline`.
    fn first_epoch(&self, timeline: TimelineId) -> Option<Epoch> {
        self.found.iter().filter(|base| base.timeline == timeline).map(|base| base.at.epoch).min()
    }
}

impl Catalog {
    /// Reads the part of a repository from the last base backup on that `is_early`, or else the whole catalog.
    pub(crate) async fn load_back_to(
        repository: &Repository,
        documents: &DocumentCache,
        is_early: BaseCutoff<'_>,
    ) -> Result<Self> {
        match Self::load_recent(repository, documents, is_early, 0).await? {
            Some(catalog) => Ok(catalog),
            None => Self::load_with(repository, documents).await,
        }
    }

    /// Reads the part of a repository from its newest base backup on.
    ///
    /// # Errors
    /// As [`Catalog::load`].
    pub fn load_latest(repository: &Repository) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move { Self::load_back_to(repository, &DocumentCache::default(), &|_| true).await })
    }

    /// Reads the part of a repository from the last base backup on that `is_early`, and `spare` base backups before that one. Returns
    /// `None` if there is no base backup, or if the document of a timeline or an epoch is lost.
    pub(crate) fn load_recent<'a>(
        repository: &'a Repository,
        documents: &'a DocumentCache,
        is_early: BaseCutoff<'a>,
        spare: usize,
    ) -> BoxFuture<'a, Result<Option<Self>>> {
        Box::pin(async move {
            let repo = &repository.verify_owner(None).await?;
            let access = &repository.access().await?;
            let (Listing { objects: timelines, mut unknown }, all_bases) = try_join!(
                access.list_with_unknown(ListingScope::Timelines),
                access.list_with_unknown(ListingScope::Bases)
            )?;
            unknown.extend(&all_bases.unknown);
            let mut bases = NewestBases {
                access,
                repo,
                documents,
                unread: all_bases.objects,
                listed: Vec::new(),
                found: Vec::new(),
                problems: Vec::new(),
            };
            let now = repository.env().clock.wall();
            let ((), owners) =
                try_join!(bases.read_back_to(is_early, now), OwnershipState::read(access, repo.cluster, documents))?;
            let all = timeline_ids(timelines.iter().map(|listed| listed.name));
            let owner = owner_of_all(owners, &all);
            bases.read_misnamed().await?;
            // The owner's record names its newest base backup, even if a wrong clock has given that one an early name.
            if let Some(recorded) = owner.as_ref().and_then(|owner| owner.base) {
                bases.read_from(ObjectName::Base(recorded.id)).await?;
            }
            bases.read(spare).await?;
            if bases.found.is_empty() {
                return Ok(None);
            }
            let mut listings = Listings { timelines, epochs: Vec::new(), bases: Vec::new(), unknown };
            let is_selected = match &owner {
                Some(owner) if select_by_owner(owner, &bases, &mut listings).await? => true,
                _ => select_from_all(&bases, &mut listings).await?,
            };
            if !is_selected {
                return Ok(None);
            }
            let SkippingRead { mut catalog, unusable } =
                Self::from_listings(access, repo.clone(), listings, documents).await?;
            let NewestBases { unread, listed, found, problems, .. } = bases;
            catalog.bases = found;
            catalog.problems.extend(problems);
            catalog.written.extend(listed.iter().map(|listed| (listed.name, listed.written_us)));
            catalog.owner = owner;
            let timelines = all.into_iter().filter(|timeline| !catalog.timelines.contains_key(timeline)).collect();
            catalog.unread = Some(UnreadDocuments { bases: unread, timelines });
            let is_known = |timeline| catalog.timelines.contains_key(timeline);
            let is_intact = unusable.is_empty() && catalog.known_timelines().iter().all(is_known);
            Ok(is_intact.then_some(catalog))
        })
    }

    /// Returns the base backups that a catalog of the recent past has left out, oldest first.
    pub(crate) fn unread_bases(&self) -> &[ListedObject] {
        self.unread.as_ref().map_or(&[], |unread| &unread.bases)
    }

    /// Adds base backups that were left out, if their timelines are in the catalog. The log after them may be unknown.
    pub(crate) async fn add_bases(
        &mut self,
        access: &Access,
        documents: &DocumentCache,
        is_wanted: impl Fn(Ulid) -> bool,
    ) -> Result<()> {
        let wanted = self.unread_bases().iter().filter(|l| matches!(l.name, ObjectName::Base(id) if is_wanted(id)));
        let mut bases =
            read_summaries(access, self.repo.cluster, wanted.copied().collect(), documents, &mut self.problems).await?;
        bases.retain(|base| self.timelines.contains_key(&base.timeline));
        self.bases.splice(..0, bases);
        Ok(())
    }

    pub(crate) fn unread_timelines(&self) -> impl Iterator<Item = TimelineId> {
        self.unread.iter().flat_map(|unread| unread.timelines.iter().copied())
    }

    /// Returns the last base backup of a timeline. If that was left out, this tries the last one before the next timeline began.
    pub(crate) async fn last_base_on(&self, access: &Access, timeline: TimelineId) -> Result<Option<BaseSummary>> {
        let last = self.bases_on(timeline).max_by_key(|base| base.at.lsn);
        if last.is_some() {
            return Ok(last.copied());
        }
        let Some(own) = self.timelines.get(&timeline) else { return Ok(None) };
        let next_us = self.timelines.values().map(|doc| doc.created_us).filter(|us| *us > own.created_us).min();
        let during = own.created_us / 1000..=next_us.unwrap_or(u64::MAX) / 1000;
        let is_during =
            |l: &&ListedObject| matches!(l.name, ObjectName::Base(id) if during.contains(&id.timestamp_ms()));
        let mut candidate = Vec::from_iter(self.unread_bases().iter().rfind(is_during).copied());
        next_base(access, &mut candidate, |base| base.timeline == timeline).await
    }
}

/// Selects the timelines and epochs since the base backups, by the order in the owner's record. A database adds a timeline at each start
/// on an empty disk, so this reads no document of the older ones. Returns false, and changes nothing, if one of them may matter.
async fn select_by_owner(owner: &OwnerDoc, bases: &NewestBases<'_>, listings: &mut Listings) -> Result<bool> {
    let recent: Vec<_> = owner.order().skip_while(|timeline| bases.first_epoch(*timeline).is_none()).collect();
    let Some(&first) = recent.first().filter(|_| bases.found.iter().all(|base| recent.contains(&base.timeline))) else {
        return Ok(false);
    };
    let logged = logged_epochs_of(bases.access, recent.clone()).await?;
    let Some(Listing { objects: mut epochs, unknown }) = list_epochs(bases.access, logged).await? else {
        return Ok(false);
    };
    // A writer of an older release ignores fences, and begins an epoch when it returns.
    let has_ended = |&EarlierTimeline { timeline, epoch, end }: &EarlierTimeline| {
        let is_later =
            |l: &ListedObject| matches!(l.name, ObjectName::Epoch(t, later) if t == timeline && later > epoch);
        let is_before = |end: PositionDoc| bases.found.iter().all(|base| end.ts <= base.at.ts);
        epoch > Epoch(0) && !epochs.iter().any(is_later) && end.is_none_or(is_before)
    };
    if !owner.earlier.iter().all(|earlier| recent.contains(&earlier.timeline) || has_ended(earlier)) {
        return Ok(false);
    }
    epochs.retain(|listed| match listed.name {
        ObjectName::Epoch(timeline, epoch) if timeline == first => Some(epoch) >= bases.first_epoch(first),
        ObjectName::Epoch(timeline, _) => recent.contains(&timeline),
        _ => false,
    });
    listings.epochs = epochs;
    listings.unknown.extend(&unknown);
    listings.timelines.retain(|listed| recent.iter().any(|timeline| listed.name == ObjectName::Timeline(*timeline)));
    Ok(true)
}

/// Lists all epochs. Returns `None` if one that was found to be `logged` lacks its document, which comes before its log.
async fn list_epochs(access: &Access, logged: Vec<LoggedEpoch>) -> Result<Option<Listing>> {
    let listing = access.list_with_unknown(ListingScope::Epochs).await?;
    let is_listed = |LoggedEpoch { timeline, epoch }| {
        listing.objects.binary_search_by_key(&ObjectName::Epoch(timeline, epoch), |l| l.name).is_ok()
    };
    Ok(logged.into_iter().all(is_listed).then_some(listing))
}

/// Selects all timelines, and the epochs since the base backups. Of the older epochs, it selects those that say when their timeline began
/// and ended. Returns false if an epoch lacks its document.
async fn select_from_all(bases: &NewestBases<'_>, listings: &mut Listings) -> Result<bool> {
    let NewestBases { access, repo, documents, .. } = *bases;
    let logged = logged_epochs(access).await?;
    let Some(Listing { objects: listed, unknown }) = list_epochs(access, logged).await? else { return Ok(false) };
    listings.unknown.extend(&unknown);
    let only_timelines = Listings { timelines: listings.timelines.clone(), ..Listings::default() };
    let timelines = Catalog::from_listings(access, repo.clone(), only_timelines, documents).await?.catalog.timelines;
    let oldest = bases.found.iter().map(|base| base.at.lsn).min();
    let timeline_of =
        |l: &ListedObject| if let ObjectName::Epoch(timeline, _) = l.name { Some(timeline) } else { None };
    for epochs in listed.chunk_by(|a, b| timeline_of(a) == timeline_of(b)) {
        let Some(timeline) = epochs.first().and_then(timeline_of) else { continue };
        let is_later = timelines.get(&timeline).is_none_or(|doc| Some(doc.start_lsn) > oldest);
        let from = if is_later { Some(Epoch(0)) } else { bases.first_epoch(timeline) };
        let is_wanted = |(n, listed): &(usize, &ListedObject)| {
            *n < 2 || n + 2 >= epochs.len() || from.is_some_and(|from| listed.name >= ObjectName::Epoch(timeline, from))
        };
        listings.epochs.extend(epochs.iter().enumerate().filter(is_wanted).map(|(_, listed)| *listed));
    }
    Ok(true)
}
