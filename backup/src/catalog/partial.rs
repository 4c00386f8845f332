//! Reads only a part of a catalog. Each start of a writer adds an epoch, so regular work must not read all of them.

use std::collections::BTreeSet;

use futures::try_join;
use mainstay_engine::{Epoch, TimelineId};

use super::base::read_summaries;
use super::history::{bases, history};
use super::{Catalog, Listings, SkippingRead, read_epochs};
use crate::catalog::owners::{BaseRef, OwnershipState};
use crate::error::Result;
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::RepoDoc;
use crate::repository::listing::Listing;
use crate::repository::remembered::DocumentCache;

impl Catalog {
    /// Reads what a restore of a timeline needs from a base backup on.
    pub(crate) async fn load_since(repository: &Repository, timeline: TimelineId, base: BaseRef) -> Result<Self> {
        let repo = repository.verify_owner(None).await?;
        let access = repository.access().await?;
        let (Listing { objects: mut timelines, unknown }, epochs, bases) = try_join!(
            access.list_with_unknown(ListingScope::Timelines),
            access.list_epochs_from(timeline, base.epoch),
            access.list_bases_from(base.id)
        )?;
        timelines.retain(|listed| listed.name == ObjectName::Timeline(timeline));
        let mut catalog = Self::load_listed(&access, repo, Listings { timelines, epochs, bases, unknown }).await?;
        catalog.bases.retain(|base| base.timeline == timeline);
        Ok(catalog)
    }

    /// Reads all timelines and epochs, but only the newest base backup.
    pub(crate) async fn load_timelines(repository: &Repository) -> Result<Self> {
        let repo = repository.verify_owner(None).await?;
        let access = repository.access().await?;
        let cluster = repo.cluster;
        let documents = DocumentCache::default();
        let read = async {
            let mut listings = Listings::all(&access).await?;
            listings.bases.drain(..listings.bases.len().saturating_sub(1));
            Self::load_listed(&access, repo, listings).await
        };
        let (mut catalog, owners) = try_join!(read, OwnershipState::read(&access, cluster, &documents))?;
        catalog.set_owner(owners);
        Ok(catalog)
    }

    /// Reads all timelines and base backups, but only the epochs that decide about them: the first two and the last one of each
    /// timeline in `logs`, and those in and after which a base backup was taken. `written` has all epochs.
    pub(crate) async fn load_outline(repository: &Repository, logs: &BTreeSet<TimelineId>) -> Result<Self> {
        let repo = repository.verify_owner(None).await?;
        let access = repository.access().await?;
        let cluster = repo.cluster;
        let documents = DocumentCache::default();
        let mut listings = Listings::all(&access).await?;
        let epochs = std::mem::take(&mut listings.epochs);
        let mut catalog = Self::load_listed(&access, repo, listings).await?;
        catalog.written.extend(epochs.iter().map(|listed| (listed.name, listed.written_us)));
        let place = |timeline, epoch| epochs.partition_point(|listed| listed.name < ObjectName::Epoch(timeline, epoch));
        let ends = logs.iter().flat_map(|&t| [place(t, Epoch(0)), place(t, Epoch(u64::MAX)).saturating_sub(1)]);
        let places = ends.chain(catalog.bases.iter().map(|base| place(base.timeline, base.at.epoch)));
        let wanted: BTreeSet<_> = places.flat_map(|place| epochs.iter().skip(place).take(2)).copied().collect();
        for epoch in read_epochs(&access, cluster, Vec::from_iter(wanted), &documents).await? {
            let epoch = epoch?;
            catalog.archives.entry(epoch.timeline).or_default().epochs.insert(epoch.epoch, epoch);
        }
        catalog.set_owner(OwnershipState::read(&access, cluster, &documents).await?);
        Ok(catalog)
    }

    /// Reads how the history of a timeline begins: its first epoch, and its oldest base backup.
    pub(crate) async fn load_oldest(repository: &Repository, timeline: TimelineId) -> Result<Self> {
        let repo = repository.verify_owner(None).await?;
        let access = repository.access().await?;
        let cluster = repo.cluster;
        let mut listings = Listings::all(&access).await?;
        listings
            .epochs
            .dedup_by_key(|l| if let ObjectName::Epoch(timeline, _) = l.name { Some(timeline) } else { None });
        let mut unread = std::mem::take(&mut listings.bases).into_iter();
        let mut catalog = Self::load_listed(&access, repo, listings).await?;
        let history = history(&catalog, timeline)?;
        while let Some(next) = unread.next().filter(|_| bases(&catalog, &history).is_empty()) {
            catalog.bases =
                read_summaries(&access, cluster, vec![next], &DocumentCache::default(), &mut catalog.problems).await?;
        }
        Ok(catalog)
    }

    async fn load_listed(access: &Access, repo: RepoDoc, listings: Listings) -> Result<Self> {
        let SkippingRead { catalog, unusable } =
            Self::from_listings(access, repo, listings, &DocumentCache::default()).await?;
        unusable.into_iter().next().map_or(Ok(catalog), Err)
    }
}
