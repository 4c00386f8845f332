//! The inventory of a repository: what was written to it, and what was deleted on purpose. All else that is missing is a loss.
//!
//! It is a sequence of numbered entries, which are only created. An object gets its entry after it is written, and before it is
//! deleted. So an interruption never makes an object look lost. No restore depends on the inventory, and damage to it stops no writer.

mod contents;

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{ClusterId, Lsn, TimelineId};

use super::end::archived_lsn;
use super::owners::OwnershipState;
use super::{PARALLEL_READS, split_object_error, wal_object};
use crate::error::{Error, Result};
use crate::names::{ENTRIES_PER_GROUP, INSTANT_POINT, ListingScope, ObjectName};
use crate::repository::access::{Access, CreateResult};
use crate::repository::documents::{Document, FORMAT};
use crate::repository::listing::LIST_PAGE;
use crate::repository::remembered::DocumentCache;
use crate::repository::{Repository, read_document};
use contents::EntryDoc;
pub(crate) use contents::{Change, Inventory, Items, LogRange};

/// Maximum number of times that another writer may take the next number first.
const CONFLICTS_MAX: usize = 100;

/// Whether the inventory lists an object by its name. Nodes of any release remove the restore points of instant restores.
fn is_listed_by_name(name: &ObjectName) -> bool {
    match name {
        ObjectName::Base(_) => true,
        ObjectName::Point(point) => !point.to_string().starts_with(INSTANT_POINT),
        _ => false,
    }
}

/// Records a base backup or a restore point that was written.
pub(crate) async fn record_written(repository: &Repository, name: ObjectName) -> Result<()> {
    if !is_listed_by_name(&name) {
        return Ok(());
    }
    append(repository, Change::Written(Items { objects: [name].into(), log: Vec::new() })).await
}

/// Records that the log of a timeline reaches the record `last`.
pub(crate) async fn record_log(repository: &Repository, timeline: TimelineId, last: Lsn) -> Result<()> {
    let oldest = oldest_log(&repository.access().await?, timeline).await?.records;
    let first = oldest.map_or(last, |oldest| oldest.first);
    append(repository, Change::Written(Items::of_log(LogRange { timeline, first, last }))).await
}

/// Records that a copy has got records before its end.
pub(crate) async fn record_filled(repository: &Repository, range: LogRange) -> Result<()> {
    append(repository, Change::Filled(Items::of_log(range))).await
}

/// Returns what the inventory must know before these objects are deleted. A prune deletes a log only from its start.
pub(crate) fn deletion_of(names: &[ObjectName]) -> Items {
    let mut ends = BTreeMap::new();
    for name in names {
        if let ObjectName::Wal(name) = name {
            let end = ends.entry(name.timeline).or_insert(name.last);
            *end = name.last.max(*end);
        }
    }
    Items {
        objects: names.iter().copied().filter(is_listed_by_name).collect(),
        log: ends.into_iter().map(|(timeline, last)| LogRange { timeline, first: Lsn(1), last }).collect(),
    }
}

pub(crate) async fn record_deleted(repository: &Repository, deletion: Items) -> Result<()> {
    if deletion.is_empty() { Ok(()) } else { append(repository, Change::Deleted(deletion)).await }
}

/// Records that the operator accepts these losses, and any damage to the inventory itself.
pub(crate) async fn record_accepted(repository: &Repository, losses: Items) -> Result<()> {
    append(repository, Change::Accepted(losses)).await
}

/// Starts the inventory again with what the repository has now, because an older release has deleted objects without an entry.
///
/// # Errors
/// An error of the store.
pub fn restart(repository: &Repository) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        // A running prune has recorded objects as deleted that are still there.
        let pin = repository.pin("the inventory starts again").await?;
        let restarted = async { append(repository, Change::Restarted(present(repository).await?)).await };
        let restarted = restarted.await;
        pin.release().await;
        restarted
    })
}

/// Returns the inventory, or `None` if the repository has none.
pub(crate) async fn read(access: &Access) -> Result<Option<Inventory>> {
    match next_number(access).await? {
        0 => Ok(None),
        next => read_before(access, next).await.map(Some),
    }
}

async fn next_number(access: &Access) -> Result<u64> {
    // A directory is also listed when it is empty.
    for group in access.list_groups("inventory").await?.into_iter().rev() {
        let entries = access.list_objects(ListingScope::Inventory(group)).await?;
        if let Some(ObjectName::Inventory(number)) = entries.last().map(|entry| entry.name) {
            return Ok(number.saturating_add(1));
        }
    }
    Ok(0)
}

/// Returns the inventory after all entries before the number `next`. The last group of them is enough.
async fn read_before(access: &Access, next: u64) -> Result<Inventory> {
    let first = (next - 1) / ENTRIES_PER_GROUP * ENTRIES_PER_GROUP;
    let read = |number| async move {
        let name = ObjectName::Inventory(number);
        Ok::<_, Error>((number, split_object_error(read_document::<EntryDoc>(access, &name).await)?))
    };
    let mut entries = stream::iter(first..next).map(read).buffered(PARALLEL_READS);
    let mut inventory = Inventory::default();
    while let Some((number, entry)) = entries.try_next().await? {
        match entry {
            Ok(entry) if entry.number == number => inventory.apply(entry.change),
            _ => inventory.lost_entry = Some(number),
        }
    }
    Ok(inventory)
}

/// Adds an entry. If it would be the first one of its group, adds the whole inventory before it.
fn append(repository: &Repository, change: Change) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let access = repository.access().await?;
        // The directory of a disk that is not mounted is not the repository.
        let (_, next) = futures::try_join!(repository.verify_owner(None), next_number(&access))?;
        for number in (next..u64::MAX).take(CONFLICTS_MAX) {
            let begins_group = number % ENTRIES_PER_GROUP == 0;
            let change = if begins_group { whole_before(repository, number).await? } else { change.clone() };
            let name = ObjectName::Inventory(number);
            let doc = EntryDoc { format: FORMAT, number, created_us: repository.env().clock.wall().0, change };
            match access.create(&name, doc.encode(&name)?.into()).await {
                Ok(CreateResult::Done) if !begins_group => return Ok(()),
                // Another entry has this number, even if it cannot be read.
                Ok(_) | Err(Error::Damaged { .. }) => {}
                Err(e) => return Err(e),
            }
        }
        let purpose = "other writers keep changing its inventory".to_owned();
        Err(Error::InUse { url: repository.url().to_owned(), purpose })
    })
}

/// Returns the first entry of a group.
async fn whole_before(repository: &Repository, number: u64) -> Result<Change> {
    if number == 0 {
        return Ok(Change::Restarted(present(repository).await?));
    }
    let access = repository.access().await?;
    let mut inventory = read_before(&access, number).await?;
    // An older release writes them without an entry.
    inventory.adopt(present_objects(&access).await?);
    Ok(inventory.into_whole())
}

/// Returns what the repository has now.
async fn present(repository: &Repository) -> Result<Items> {
    let access = repository.access().await?;
    let (objects, logs) = futures::try_join!(present_objects(&access), access.list_logs())?;
    let cluster = repository.verify_owner(None).await?.cluster;
    let owner = OwnershipState::read(&access, cluster, &DocumentCache::default()).await?.owner;
    let earlier = owner.map(|owner| owner.earlier).unwrap_or_default();
    let log_of = |timeline| {
        // Without this hint, the search for the end of an old timeline reads all base backups since then.
        let end = earlier.iter().find(|earlier| earlier.timeline == timeline).and_then(|earlier| earlier.end);
        present_log(repository, cluster, timeline, end.map_or(Lsn::ZERO, |end| end.lsn))
    };
    let log: Vec<_> = stream::iter(logs.timelines).map(log_of).buffered(PARALLEL_READS).try_collect().await?;
    Ok(Items { objects: objects.into_iter().collect(), log: log.into_iter().flatten().collect() })
}

async fn present_objects(access: &Access) -> Result<Vec<ObjectName>> {
    let (bases, points) =
        futures::try_join!(access.list_objects(ListingScope::Bases), access.list_objects(ListingScope::Points))?;
    Ok(bases.iter().chain(&points).map(|listed| listed.name).filter(is_listed_by_name).collect())
}

/// `known` is a record that was archived, or zero.
async fn present_log(
    repository: &Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    known: Lsn,
) -> Result<Option<LogRange>> {
    let FirstLogPage { records: oldest, has_more } = oldest_log(&repository.access().await?, timeline).await?;
    let Some(oldest) = oldest.filter(|_| has_more) else { return Ok(oldest) };
    let end = split_object_error(archived_lsn(repository, cluster, timeline, known).await)?;
    Ok(Some(LogRange { last: end.ok().flatten().unwrap_or(oldest.last), ..oldest }))
}

/// What the first page of a timeline's log objects shows.
struct FirstLogPage {
    records: Option<LogRange>,
    /// Whether another page may follow.
    has_more: bool,
}

async fn oldest_log(access: &Access, timeline: TimelineId) -> Result<FirstLogPage> {
    let page = access.find(ListingScope::Log(timeline), LIST_PAGE, |_| Some(true)).await?;
    let names = || page.iter().filter_map(wal_object).map(|object| object.name);
    let first = names().map(|name| name.first).min();
    // A later epoch can cut off the end of an earlier one.
    let last = names().map(|name| (name.epoch, name.last)).max();
    let range = first.zip(last).map(|(first, (_, last))| LogRange { timeline, first, last });
    Ok(FirstLogPage { records: range, has_more: page.len() >= LIST_PAGE })
}
