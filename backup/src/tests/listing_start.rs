//! Tests with stores that return names from before the start of a listing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use mainstay_bucket::{Answer, Bucket};
use mainstay_engine::{Epoch, Lsn};
use object_store::ObjectStoreExt;

use super::flawed::Flaw;
use super::{archive_into, base, in_bucket, restore_latest};
use crate::catalog::TimelineArchive;
use crate::names::{ListingScope, ObjectName, WalName};
use crate::testing::{FaultStore, Faults, History, T1, WRITER, epoch_doc};
use crate::upkeep::prune::prune;
use crate::upkeep::verify::verify;

fn log_object(lsn: u64) -> ObjectName {
    ObjectName::Wal(WalName::new(T1, Epoch(1), Lsn(lsn), Lsn(lsn)))
}

async fn store_with_log(objects: u64) -> Arc<FaultStore> {
    let store = FaultStore::new(1);
    for lsn in 1..=objects {
        // An object that is too small would count as a gap, and cause another listing.
        store.put(&log_object(lsn).path(), Bytes::from_static(&[0; 1000]).into()).await.unwrap();
    }
    store
}

#[tokio::test(start_paused = true)]
async fn a_listing_has_only_later_names_even_if_the_earlier_ones_take_minutes() {
    for (flaw, seconds_per_name) in [(Flaw::IncludesStart, 0), (Flaw::IgnoresStart, 25)] {
        let store = store_with_log(10).await;
        let access = flaw.repository(&store).stored(false).await.unwrap();
        store.set(Faults { slow_list: seconds_per_name, ..Faults::default() });
        let listed = access.list_after(ListingScope::Log(T1), log_object(8)).await.unwrap();
        let names: Vec<_> = listed.iter().map(|listed| listed.name).collect();
        assert_eq!(names, [log_object(9), log_object(10)], "{flaw:?}");
        assert_eq!(access.can_seek_in_listings(), flaw == Flaw::IncludesStart);
    }
}

#[tokio::test]
async fn a_listing_in_parts_ends_and_has_each_name_once() {
    const OBJECTS: u64 = 100_001;
    let store = store_with_log(OBJECTS).await;
    let access = Flaw::IgnoresStart.repository(&store).stored(false).await.unwrap();
    let parts: Vec<_> = access.list_in_parts(ListingScope::Log(T1)).take(3).try_collect().await.unwrap();
    assert_eq!(parts.len(), 2);
    let names = parts.iter().flat_map(|part| &part.objects).map(|listed| listed.name);
    assert!(names.eq((1..=OBJECTS).map(log_object)));
}

#[tokio::test]
async fn a_long_log_is_not_listed_again_for_each_section() {
    const OBJECTS: usize = 30_000;
    let store = store_with_log(OBJECTS as u64).await;
    let access = Flaw::IgnoresStart.repository(&store).stored(false).await.unwrap();
    let mut archive = TimelineArchive::default();
    archive.epochs.insert(Epoch(1), epoch_doc(T1, 1, 1));
    archive.list(&access, T1, Lsn(1), Lsn::MAX).await.unwrap();
    assert_eq!(archive.objects.len(), OBJECTS);
    let listed = store.listed.load(Ordering::Relaxed);
    assert!(listed < 2 * OBJECTS, "{listed}");
}

#[tokio::test]
async fn a_listing_is_complete_if_it_is_the_one_that_finds_the_flaw() {
    let store = store_with_log(3000).await;
    let access = Flaw::IgnoresStart.repository(&store).stored(false).await.unwrap();
    let mut archive = TimelineArchive::default();
    archive.epochs.insert(Epoch(1), epoch_doc(T1, 1, 1));
    archive.list(&access, T1, Lsn(501), Lsn::MAX).await.unwrap();
    assert_eq!(archive.objects.len(), 2500);
}

#[tokio::test]
async fn a_listing_of_versions_has_only_later_names() {
    let version = |lsn| {
        let key = log_object(lsn);
        let written = "<LastModified>2020-01-01T00:00:00Z</LastModified>";
        format!("<Version><Key>p/{key}</Key><VersionId>1</VersionId>{written}</Version>")
    };
    let versions = [1, 2, 3].map(version).concat();
    let page = format!("<ListVersionsResult><IsTruncated>false</IsTruncated>{versions}</ListVersionsResult>");
    let bucket = Bucket::start();
    bucket.answer(move |_| Some(Answer::new(200, page.clone())));
    let access = in_bucket(&bucket, "p").versions().await.unwrap();

    let states = access.states(ListingScope::Log(T1), Some(log_object(2))).await.unwrap();
    assert_eq!(states.iter().map(|(name, _)| *name).collect::<Vec<_>>(), [log_object(3)]);
    let listed = access.list_after(ListingScope::Log(T1), log_object(2)).await.unwrap();
    assert_eq!(listed.iter().map(|listed| listed.name).collect::<Vec<_>>(), [log_object(3)]);
}

#[tokio::test]
async fn a_repository_is_pruned_verified_and_restored() {
    let repository = Flaw::IgnoresStart.repository(&FaultStore::new(1));
    let history = History::new().epoch(1, 40);
    // Without the first record, nothing needs the log before the base backup.
    archive_into(&repository, &history.from(1), WRITER).await;
    base(&repository, &history, 30, WRITER).await;
    let pruned = prune(&repository, None, &"1d".parse().unwrap(), false).await.unwrap();
    assert!(pruned.log.objects > 0);
    assert_eq!(verify(&repository, 1.0, |_, _| ()).await.unwrap().findings, []);
    assert_eq!(restore_latest(&repository).await.unwrap(), 40);
}
