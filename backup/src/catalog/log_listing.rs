//! Lists the log objects of an epoch with few round trips.
//!
//! A store returns a thousand names at a time, and each page says where the next one starts. But names are in order of their
//! last LSN, so a listing can start at any LSN. A long one is therefore split into sections, which are listed at once. In a
//! directory, or a store that ignores the start of a listing, that would only read all names once more for each section.

use futures::future::try_join_all;
use mainstay_engine::{Lsn, TimelineId};

use super::{TimelineArchive, WalRef, wal_object};
use crate::error::{Error, Result};
use crate::names::{ListingScope, UnknownNames, WalName};
use crate::repository::access::Access;
use crate::repository::documents::EpochDoc;
use crate::repository::listing::{LIST_MAX, LIST_PAGE, ListedObject, Listing};
use crate::repository::wal_object::RECORDS_MAX;

/// Number of pages after which a listing is split.
const PAGES_IN_A_ROW: usize = 2;
/// Maximum number of sections to list at the same time.
pub(crate) const SECTIONS_MAX: u64 = 16;

/// Lists the objects with records in `first..=last`.
pub(super) struct LogListing<'a> {
    pub(super) access: &'a Access,
    pub(super) archive: &'a TimelineArchive,
    pub(super) timeline: TimelineId,
    pub(super) epoch: &'a EpochDoc,
    pub(super) first: Lsn,
    pub(super) last: Lsn,
}

/// The result of a log listing. An object can occur twice.
#[derive(Default)]
pub(super) struct ListedLog {
    pub(super) objects: Vec<WalRef>,
    pub(super) unknown: UnknownNames,
}

impl ListedLog {
    fn add(&mut self, listing: &Listing) {
        self.objects.extend(listing.objects.iter().filter_map(wal_object));
        self.unknown.extend(&listing.unknown);
    }
}

/// Returns the names in the last pages.
fn tail(listed: &[ListedObject], pages: usize) -> impl Iterator<Item = WalName> {
    listed.iter().rev().take(pages * LIST_PAGE).filter_map(wal_object).map(|object| object.name)
}

fn end_of(names: impl Iterator<Item = WalName>) -> Lsn {
    names.map(|name| name.last).max().unwrap_or_default()
}

/// How far a listing has come.
struct Extent {
    end: Lsn,
    /// The average number of records that a page of names covers.
    page_records: u64,
}

/// Returns the extent of a listing that began at `start`.
fn extent(listed: &[ListedObject], start: Lsn) -> Extent {
    let end = end_of(tail(listed, listed.len()));
    let pages = listed.len().div_ceil(LIST_PAGE).max(1) as u64;
    Extent { end, page_records: end.0.saturating_sub(start.0) / pages }
}

impl LogListing<'_> {
    pub(super) async fn run(self) -> Result<ListedLog> {
        let mut found = ListedLog::default();
        // Ask only once. If the answer changed during the first listing, its first pages would pass for the whole log.
        let can_split = self.epoch.has_sorted_log() && self.access.can_seek_in_listings();
        let is_long = |listed: &[ListedObject]| {
            can_split && listed.len() >= PAGES_IN_A_ROW * LIST_PAGE && end_of(tail(listed, PAGES_IN_A_ROW)) < self.last
        };
        let is_enough = |listed: &[ListedObject]| is_long(listed) || self.is_enough(&found, listed);
        let start = self.access.list_log(self.epoch, self.first, is_enough).await?;
        found.add(&start);
        if !is_long(&start.objects) {
            return Ok(found);
        }
        let end = self.list_sections(&mut found, extent(&start.objects, self.first)).await?;
        self.list_from(&mut found, end.min(self.last)).await?;
        // Sections are listed in any order, so they can miss both a merged object and the objects that it has replaced.
        if let Some(gap) = self.first_gap(&found, &[]).filter(|gap| *gap < end) {
            self.list_from(&mut found, gap).await?;
        }
        Ok(found)
    }

    async fn list_from(&self, found: &mut ListedLog, from: Lsn) -> Result<()> {
        let listed = self.access.list_log(self.epoch, from, |listed| self.is_enough(found, listed)).await?;
        found.add(&listed);
        Ok(())
    }

    /// Lists rounds of sections after the first listing. Returns the LSN at which the archive or the wanted range has ended,
    /// or at which the store has proved to ignore their starts.
    async fn list_sections(&self, found: &mut ListedLog, first: Extent) -> Result<Lsn> {
        let Extent { end: mut from, page_records: mut page } = first;
        let mut sections = 4;
        while from < self.last && self.access.can_seek_in_listings() {
            // A section that is a little shorter than a page usually needs one request.
            let length = (page - page / 8).max(1);
            let start_of = |n: u64| Lsn(from.0.saturating_add(n.saturating_mul(length)));
            let starts: Vec<_> = (0..sections).map(start_of).take_while(|start| *start < self.last).collect();
            let end_after = |start: Lsn| Lsn(start.0.saturating_add(length).min(self.last.0));
            let list = |&start: &Lsn| {
                self.access.list_log(self.epoch, start, move |listed| end_of(tail(listed, 1)) >= end_after(start))
            };
            let listings: Vec<_> = starts.iter().map(list).collect();
            for (listed, start) in try_join_all(listings).await?.iter().zip(starts) {
                found.add(listed);
                Extent { end: from, page_records: page } = extent(&listed.objects, start);
                // The archive ended here. Later sections may have seen newer objects, but not those in between.
                if from < end_after(start) || listed.objects.len() < LIST_PAGE {
                    return Ok(from.max(start));
                }
            }
            if found.objects.len() > LIST_MAX {
                let prefix = ListingScope::Wal(self.epoch.timeline, self.epoch.epoch).path();
                return Err(Error::damaged(&prefix, "it contains too many objects"));
            }
            sections = (sections * 2).min(SECTIONS_MAX);
        }
        Ok(from)
    }

    /// Whether a listing may end after these whole pages.
    fn is_enough(&self, found: &ListedLog, listed: &[ListedObject]) -> bool {
        // List a whole page after `last`. If the last objects were merged, the page contains the merged one, and a restore
        // must use that: the others may be deleted soon. See [`crate::upkeep::merge`].
        let is_past = tail(listed, 1).all(|name| name.last >= self.last);
        // Pages without a wanted record cannot close a gap, so they are not worth another search.
        let is_whole =
            || tail(listed, 2).any(|name| name.first <= self.last) && self.first_gap(found, listed).is_none();
        // An object that ends even later cannot begin with a wanted record.
        is_past && (end_of(tail(listed, 1)).0.saturating_sub(self.last.0) > RECORDS_MAX || is_whole())
    }

    fn first_gap(&self, found: &ListedLog, listed: &[ListedObject]) -> Option<Lsn> {
        let objects = found.objects.iter().copied().chain(listed.iter().filter_map(wal_object)).collect();
        let part = TimelineArchive { epochs: self.archive.epochs.clone(), objects, ..TimelineArchive::default() };
        part.cover(self.timeline, self.first, self.last).missing.first().map(|missing| missing.first)
    }
}
