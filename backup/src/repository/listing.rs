//! Lists the objects of a repository.
//!
//! A store may return names from before the start of a listing. Every listing with a start must drop those with `is_after`, or a caller
//! that continues after its last name would never end.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{CommitTs, Epoch, Lsn, TimelineId};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};
use ulid::Ulid;

use super::access::{Access, with_timeout};
use super::documents::EpochDoc;
use super::spelling::TextForm;
use super::versions::PastObjectState;
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName, UnknownNames, WalName, hex_bytes};

/// Maximum number of names in one listing. An archiver that uploads one object per second creates 604,800 a week.
pub(crate) const LIST_MAX: usize = 8_000_000;
/// Number of names that stores return at once.
pub(crate) const LIST_PAGE: usize = 1_000;
/// Number of names in each part of a listing that has no limit.
const PART: usize = 100 * LIST_PAGE;
/// Time for each name of a listing. Most names come together with others.
const NAME_TIMEOUT: Duration = Duration::from_secs(60);

type Objects = BoxStream<'static, object_store::Result<ObjectMeta>>;

/// An object in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedObject {
    /// The name of the object.
    pub name: ObjectName,
    /// The size of the object in bytes.
    pub bytes: u64,
    /// When the object was written, by the clock of the store, in microseconds since the Unix epoch.
    pub written_us: u64,
}

/// The result of a listing.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The objects whose names this program understands.
    pub objects: Vec<ListedObject>,
    /// The other names. A newer release may have written them.
    pub unknown: UnknownNames,
}

/// The directories in `wal/`.
#[derive(Debug, Default)]
pub(crate) struct LogDirectories {
    /// The timelines that have a directory, also those without any document.
    pub(crate) timelines: BTreeSet<TimelineId>,
    pub(crate) unknown: UnknownNames,
}

impl Access {
    /// Lists a group of objects in order of their names, and ignores the names that are unknown.
    ///
    /// # Errors
    /// An error of the store; `Damaged` if there are too many objects.
    pub async fn list_objects(&self, what: ListingScope) -> Result<Vec<ListedObject>> {
        Ok(self.list_with_unknown(what).await?.objects)
    }

    /// As [`Access::list_objects`], but also returns the names that are unknown.
    pub(crate) async fn list_with_unknown(&self, what: ListingScope) -> Result<Listing> {
        self.list_until(what, None, |_| Some(true), |_| false).await
    }

    /// As [`Access::list_with_unknown`], for any number of objects. Each part has later names than the one before.
    pub(crate) fn list_in_parts(&self, what: ListingScope) -> BoxStream<'_, Result<Listing>> {
        // The state is the name after which the next part begins, or `None` after the last part.
        let next = move |after: Option<Option<ObjectName>>| async move {
            let Some(after) = after else { return Ok(None) };
            let mut part = self.list_unsorted(what, after, |_| Some(true), |found| found.len() >= PART).await?;
            let rest = part.objects.get(PART - 1).map(|last| Some(last.name));
            part.objects.sort_unstable();
            Ok(Some((part, rest)))
        };
        stream::try_unfold(Some(None), next).boxed()
    }

    /// Returns the number of names in all listings so far, to show progress.
    #[must_use]
    pub fn names_listed(&self) -> u64 {
        self.transfers().listed.load(Ordering::Relaxed)
    }

    /// Lists the objects of a group whose names sort after `after`.
    pub(crate) async fn list_after(&self, what: ListingScope, after: ObjectName) -> Result<Vec<ListedObject>> {
        Ok(self.list_until(what, Some(after), |_| Some(true), |_| false).await?.objects)
    }

    pub(crate) async fn list_epochs_from(&self, timeline: TimelineId, first: Epoch) -> Result<Vec<ListedObject>> {
        self.list_after(ListingScope::EpochsOf(timeline), ObjectName::Epoch(timeline, Epoch(first.0.saturating_sub(1))))
            .await
    }

    /// Lists the base backups from this one on. Their names sort by time.
    pub(crate) async fn list_bases_from(&self, first: Ulid) -> Result<Vec<ListedObject>> {
        self.list_after(ListingScope::Bases, ObjectName::Base(Ulid(first.0.saturating_sub(1)))).await
    }

    /// Returns up to `max` objects for which `select` returns true. `max` is a multiple of 1,000. `select`
    /// returns `None` if no object with a later name can be selected.
    ///
    /// # Errors
    /// An error of the store.
    pub(crate) async fn find(
        &self,
        what: ListingScope,
        max: usize,
        select: impl Fn(&ListedObject) -> Option<bool>,
    ) -> Result<Vec<ListedObject>> {
        Ok(self.list_until(what, None, select, |found| found.len() >= max).await?.objects)
    }

    /// Lists the log objects of an epoch that contain `from` or later records. Ends early when `is_enough` returns true
    /// for the objects found so far, if the store lists the epoch's objects in order. Also returns the names that are unknown.
    ///
    /// # Errors
    /// As [`Access::list_objects`].
    pub async fn list_log(
        &self,
        epoch: &EpochDoc,
        from: Lsn,
        is_enough: impl Fn(&[ListedObject]) -> bool,
    ) -> Result<Listing> {
        self.list_log_until(epoch, from, |found| epoch.has_sorted_log() && is_enough(found)).await
    }

    /// Lists the log objects of an epoch from the first of `records` on, but only the `max` objects with the lowest
    /// last records. It may end a page after the last of `records`.
    ///
    /// `max` is a multiple of 1,000. Without a sorted log, this reads the whole listing, but
    /// never keeps more than twice as many names.
    ///
    /// # Errors
    /// An error of the store.
    pub(crate) async fn list_first_log(
        &self,
        epoch: &EpochDoc,
        records: RangeInclusive<Lsn>,
        max: usize,
    ) -> Result<Listing> {
        let in_order = epoch.has_sorted_log();
        let (from, to) = records.into_inner();
        let is_past = |listed: &ListedObject| matches!(listed.name, ObjectName::Wal(name) if name.last >= to);
        let is_enough = |found: &mut Vec<ListedObject>| {
            if !in_order && found.len() >= 2 * max {
                keep_first(found, max);
            }
            in_order && (found.len() >= max || found.iter().nth_back(LIST_PAGE - 1).is_some_and(is_past))
        };
        let mut listing = self.list_log_until(epoch, from, is_enough).await?;
        keep_first(&mut listing.objects, max);
        listing.objects.sort_unstable();
        Ok(listing)
    }

    /// Lists the log objects of an epoch that contain `from` or later records, and those of all later epochs, with one request.
    /// Returns at most [`LIST_PAGE`] of them, and the names that are unknown. The epoch must have a sorted log.
    pub(crate) async fn list_log_onward(&self, epoch: &EpochDoc, from: Lsn) -> Result<Listing> {
        let before = WalName::new(epoch.timeline, epoch.epoch, Lsn::MAX, from.prev());
        self.list_until(ListingScope::Log(epoch.timeline), Some(ObjectName::Wal(before)), |_| Some(true), |_| true)
            .await
    }

    async fn list_log_until(
        &self,
        epoch: &EpochDoc,
        from: Lsn,
        is_enough: impl Fn(&mut Vec<ListedObject>) -> bool,
    ) -> Result<Listing> {
        let mut listing = self.list_log_once(epoch, from..=Lsn::MAX, is_enough).await?;
        self.list_gaps_again(epoch, from, &mut listing.objects).await?;
        Ok(listing)
    }

    /// Adds the objects that a listing has missed in an epoch, from `from` on. A gap counts only if a second listing confirms it.
    ///
    /// A listing is not atomic. That of a directory can miss a new object, and still contain the next one. But objects are created in
    /// order, so those in a gap exist when the second listing begins. Later ones are left out, because they could have new gaps.
    async fn list_gaps_again(&self, epoch: &EpochDoc, from: Lsn, found: &mut Vec<ListedObject>) -> Result<()> {
        if let Some(gaps) = span_of_gaps(found, epoch.epoch, from.max(epoch.start_lsn)) {
            found.extend(self.list_log_once(epoch, gaps, |_| false).await?.objects);
            found.sort_unstable();
            found.dedup_by_key(|listed| listed.name);
        }
        Ok(())
    }

    async fn list_log_once(
        &self,
        epoch: &EpochDoc,
        records: RangeInclusive<Lsn>,
        is_enough: impl Fn(&mut Vec<ListedObject>) -> bool,
    ) -> Result<Listing> {
        let (from, to) = records.into_inner();
        let in_order = epoch.has_sorted_log();
        let before =
            in_order.then(|| ObjectName::Wal(WalName::new(epoch.timeline, epoch.epoch, Lsn::MAX, from.prev())));
        let select = |listed: &ListedObject| match listed.name {
            ObjectName::Wal(name) if name.first > to && in_order => None,
            ObjectName::Wal(name) => Some(name.first <= to && name.last >= from),
            _ => Some(false),
        };
        self.list_until(ListingScope::Wal(epoch.timeline, epoch.epoch), before, select, is_enough).await
    }

    async fn list_until(
        &self,
        what: ListingScope,
        after: Option<ObjectName>,
        select: impl Fn(&ListedObject) -> Option<bool>,
        is_enough: impl Fn(&mut Vec<ListedObject>) -> bool,
    ) -> Result<Listing> {
        let mut listing = self.list_unsorted(what, after, select, is_enough).await?;
        // Log objects compare by their first records, which their names have last.
        listing.objects.sort_unstable();
        Ok(listing)
    }

    /// Returns the objects in the order of the store.
    async fn list_unsorted(
        &self,
        what: ListingScope,
        after: Option<ObjectName>,
        select: impl Fn(&ListedObject) -> Option<bool>,
        is_enough: impl Fn(&mut Vec<ListedObject>) -> bool,
    ) -> Result<Listing> {
        let prefix = what.path();
        let after = after.map(|name| name.path());
        let listed = self
            .read("list", &prefix, || async {
                let mut found = Vec::new();
                let mut unknown = UnknownNames::default();
                let mut stream = self.unfiltered_objects(&prefix, after.as_ref());
                while let Some(meta) = self.next_of(&mut stream).await? {
                    // A filter on the stream would apply one timeout to all skipped names together, and they can take minutes.
                    if !self.is_after(meta.location.as_ref(), after.as_ref()) {
                        continue;
                    }
                    self.transfers().listed.fetch_add(1, Ordering::Relaxed);
                    let Some(name) = ObjectName::parse(meta.location.as_ref()) else {
                        unknown.insert(meta.location.as_ref());
                        continue;
                    };
                    let listed = self.listed(name, &meta);
                    match select(&listed) {
                        Some(true) if found.len() < LIST_MAX => found.push(listed),
                        Some(true) => return Ok(None),
                        Some(false) => continue,
                        None => break,
                    }
                    if found.len() % LIST_PAGE == 0 && is_enough(&mut found) {
                        break;
                    }
                }
                Ok(Some(Listing { objects: found, unknown }))
            })
            .await?;
        listed.ok_or_else(|| Error::damaged(&prefix, "it contains too many objects"))
    }

    pub(super) fn listed(&self, name: ObjectName, meta: &ObjectMeta) -> ListedObject {
        let written_us = u64::try_from(meta.last_modified.timestamp_micros()).unwrap_or(0);
        ListedObject { name, bytes: self.content_size(&name, meta.size), written_us }
    }

    /// Returns the store's own listing, which may include `after` and earlier names.
    pub(super) fn unfiltered_objects(&self, dir: &Path, after: Option<&Path>) -> Objects {
        match after {
            Some(after) => self.store().list_with_offset(Some(dir), after),
            None => self.store().list(Some(dir)),
        }
    }

    /// Whether a name belongs in a listing that starts after `start`. SeaweedFS includes the start itself in a bucket with versions.
    /// Azurite before 3.37 ignores it, which this remembers.
    fn is_after(&self, name: &str, start: Option<&Path>) -> bool {
        let Some(start) = start.map(Path::as_ref) else { return true };
        if name < start {
            self.transfers().ignores_start.store(true, Ordering::Relaxed);
        }
        name > start
    }

    /// Whether a listing can start at a name without reading all earlier ones, as far as is known.
    pub(crate) fn can_seek_in_listings(&self) -> bool {
        !self.is_local() && !self.transfers().ignores_start.load(Ordering::Relaxed)
    }

    /// The timeout applies to each name: a large archive takes minutes to list, a thousand names at a time. A store of an earlier time
    /// may pass millions of versions between two names, so it has a timeout for each page instead.
    async fn next_of(&self, objects: &mut Objects) -> object_store::Result<Option<ObjectMeta>> {
        if self.past.is_some() {
            objects.try_next().await
        } else {
            with_timeout(NAME_TIMEOUT, objects.try_next()).await
        }
    }

    /// Whether a directory has any object. Disks and buckets with versions also list directories that are empty.
    pub(crate) async fn has_objects(&self, dir: &Path) -> Result<bool> {
        let first = || async { self.next_of(&mut self.unfiltered_objects(dir, None)).await };
        Ok(self.read("list", dir, first).await?.is_some())
    }

    /// In a store of an earlier time, returns what the first page of names after `after` stood for, also if they did not exist.
    pub(crate) async fn states(
        &self,
        what: ListingScope,
        after: Option<ObjectName>,
    ) -> Result<Vec<(ObjectName, PastObjectState)>> {
        let Some(past) = &self.past else { return Ok(Vec::new()) };
        let dir = what.path();
        let after = after.map(|name| name.path());
        let first_page = || {
            let states = past.states(Some(&dir), after.as_ref());
            let later = states.try_filter(|(name, _)| std::future::ready(self.is_after(name, after.as_ref())));
            later.take(LIST_PAGE).try_collect()
        };
        let states: Vec<_> = self.read("list", &dir, first_page).await?;
        Ok(states.into_iter().filter_map(|(name, state)| Some((ObjectName::parse(&name)?, state))).collect())
    }

    /// In a store of an earlier time, returns what a name stood for.
    pub(crate) async fn state(&self, name: ObjectName) -> Result<Option<PastObjectState>> {
        let Some(past) = &self.past else { return Ok(None) };
        let path = name.path();
        self.read("look up", name, || past.state(&path)).await.map(Some)
    }

    /// In a store of an earlier time, returns when it received an object, by its clock.
    pub(crate) async fn written(&self, name: ObjectName) -> Result<Option<CommitTs>> {
        Ok(if let Some(PastObjectState::Present { version, .. }) = self.state(name).await? {
            Some(version.written)
        } else {
            None
        })
    }

    /// Lists the directories for log objects.
    ///
    /// # Errors
    /// An error of the store.
    pub(crate) async fn list_logs(&self) -> Result<LogDirectories> {
        let prefix = Path::from("wal");
        let listed = self.read_small("list", &prefix, || self.store().list_with_delimiter(Some(&prefix))).await?;
        let mut found = BTreeSet::new();
        let mut unknown = UnknownNames::default();
        for directory in &listed.common_prefixes {
            match directory.filename().and_then(TimelineId::from_text) {
                Some(timeline) => _ = found.insert(timeline),
                // Somebody may have added it after the time of the store.
                None if self.past.is_some() && !self.has_objects(directory).await? => {}
                None => unknown.insert(directory.as_ref()),
            }
        }
        listed.objects.iter().for_each(|object| unknown.insert(object.location.as_ref()));
        Ok(LogDirectories { timelines: found, unknown })
    }

    /// Returns the numbers of the directories in `owner` or `inventory`.
    pub(crate) async fn list_groups(&self, folder: &str) -> Result<BTreeSet<u64>> {
        let prefix = Path::from(folder);
        let listed = self.read_small("list", &prefix, || self.store().list_with_delimiter(Some(&prefix))).await?;
        Ok(listed.common_prefixes.iter().filter_map(|group| u64::from_str_radix(group.filename()?, 16).ok()).collect())
    }

    /// Returns the epochs of a timeline that have log objects, also those without a document.
    pub(crate) async fn list_epochs_with_log(&self, timeline: TimelineId) -> Result<Vec<Epoch>> {
        let prefix = ListingScope::Log(timeline).path();
        let listed = self.read_small("list", &prefix, || self.store().list_with_delimiter(Some(&prefix))).await?;
        let epochs = listed.common_prefixes.iter().filter_map(|directory| hex_bytes(directory.filename()?));
        Ok(epochs.map(|bytes| Epoch(u64::from_be_bytes(bytes))).collect())
    }
}

/// Returns the first and the last record that are missing between `from` and the last listed object of an epoch.
fn span_of_gaps(found: &[ListedObject], epoch: Epoch, from: Lsn) -> Option<RangeInclusive<Lsn>> {
    let records = |listed: &ListedObject| match listed.name {
        ObjectName::Wal(name) if name.epoch == epoch => Some((name.first, name.last)),
        _ => None,
    };
    let mut objects: Vec<_> = found.iter().filter_map(records).collect();
    objects.sort_unstable();
    let mut next = from;
    let mut span = None::<RangeInclusive<Lsn>>;
    for (first, last) in objects {
        if first > next {
            span = Some(span.map_or(next, |span| *span.start())..=first.prev());
        }
        next = next.max(last.next());
    }
    span
}

/// Removes all log objects but the `max` ones with the lowest last records.
fn keep_first(found: &mut Vec<ListedObject>, max: usize) {
    if found.len() > max {
        found.select_nth_unstable_by_key(max, |listed| match listed.name {
            ObjectName::Wal(name) => name.last,
            _ => Lsn::MAX,
        });
        found.truncate(max);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::super::access::RetryPolicy;
    use super::*;
    use crate::testing::{FaultStore, Faults, epoch_doc};

    #[tokio::test(start_paused = true)]
    async fn the_timeout_of_a_listing_applies_to_each_name() {
        let store = FaultStore::new(1);
        let policy = RetryPolicy { retries: 0, ..RetryPolicy::default() };
        let access = Access::new(Arc::clone(&store) as Arc<dyn ObjectStore>, "memory://test".into(), policy, None);
        for epoch in 0..100 {
            let name = ObjectName::Epoch(TimelineId(1), Epoch(epoch));
            access.create(&name, Bytes::from_static(b"an epoch")).await.unwrap();
        }
        store.set(Faults { slow_list: 59, ..Faults::default() });
        assert_eq!(access.list_objects(ListingScope::Epochs).await.unwrap().len(), 100);
        store.set(Faults { slow_list: 61, ..Faults::default() });
        let late = access.list_objects(ListingScope::Epochs).await.unwrap_err();
        assert!(late.is_transient() && late.to_string().contains("no answer within 60 s"), "{late}");
    }

    #[tokio::test]
    async fn a_log_that_is_not_sorted_is_listed_from_its_first_records_on() {
        let access = Access::new(FaultStore::new(1), "memory://test".into(), RetryPolicy::default(), None);
        let name = |n| ObjectName::Wal(WalName::new(TimelineId(1), Epoch(1), Lsn(n), Lsn(n)));
        for n in 1..=3000 {
            access.create(&name(n), Bytes::new()).await.unwrap();
        }
        let epoch = EpochDoc { format: 1, ..epoch_doc(TimelineId(1), 1, 1) };
        let found = access.list_first_log(&epoch, Lsn(101)..=Lsn::MAX, 1000).await.unwrap().objects;
        assert_eq!(found.iter().map(|l| l.name).collect::<Vec<_>>(), (101..=1100).map(name).collect::<Vec<_>>());
    }
}
