//! Tests with buckets that forbid deleting, overwriting or all writing.

use bytes::Bytes;
use mainstay_bucket::{Behavior, Bucket};
use ulid::Ulid;

use super::{archive_into, base, in_bucket, restore_latest};
use crate::error::Error;
use crate::names::ObjectName;
use crate::repository::documents::{Document, FORMAT, PinDoc};
use crate::repository::{Repository, StorePermissions};
use crate::testing::{CLUSTER, FaultStore, History, WRITER, names, repository};
use crate::upkeep::prune::prune;
use crate::{Merger, verify};

fn locked() -> Bucket {
    let bucket = Bucket::start();
    bucket.set(Behavior { no_overwrite: true, no_delete: true, ..Behavior::default() });
    bucket
}

#[tokio::test]
async fn everything_but_a_prune_works_with_the_rights_to_create_read_and_list() {
    let bucket = locked();
    let repository = in_bucket(&bucket, "p");
    let history = History::new().epoch(1, 60);
    archive_into(&repository, &history, WRITER).await;
    base(&repository, &history, 10, WRITER).await;
    let policy = "1d".parse().unwrap();
    let refused = prune(&repository, None, &policy, false).await.unwrap_err();
    assert!(matches!(refused, Error::CannotDelete(_)), "{refused}");
    // None of these waits for that prune.
    base(&repository, &history, 20, WRITER).await;
    repository.pin_base(&repository.bases().await.unwrap()[0].id.to_string()).await.unwrap();
    Merger::new(repository.clone(), WRITER).run().await.unwrap();
    assert_eq!(restore_latest(&repository).await.unwrap(), 60);
    assert_eq!(verify(&repository, 1.0, |_, _| ()).await.unwrap().findings, []);

    let reader = bucket.another_port();
    reader.set(Behavior { read_only: true, ..Behavior::default() });
    assert_eq!(restore_latest(&in_bucket(&reader, "p")).await.unwrap(), 60);

    // A prune with other credentials respects a pin until it has ended, although it is still there.
    let unlocked = bucket.another_port();
    let elsewhere = in_bucket(&unlocked, "p");
    let pin = repository.pin("a test restores").await.unwrap();
    assert!(matches!(prune(&elsewhere, None, &policy, false).await, Err(Error::InUse { .. })));
    pin.release().await;
    prune(&elsewhere, None, &policy, false).await.unwrap();
}

#[tokio::test]
async fn a_restore_does_not_wait_for_a_prune_that_has_died() {
    let repository = repository(&FaultStore::new(1));
    let history = History::new().epoch(1, 20);
    archive_into(&repository, &history, WRITER).await;
    base(&repository, &history, 10, WRITER).await;
    drop(repository.pin_to_delete("a test dies").await.unwrap());
    let restored = tokio::time::timeout(std::time::Duration::from_secs(60), restore_latest(&repository)).await;
    assert_eq!(restored.unwrap().unwrap(), 20);
}

#[tokio::test]
async fn old_pins_are_not_listed_again_and_again() {
    let store = FaultStore::new(1);
    let repository = repository(&store);
    repository.prepare_for(CLUSTER).await.unwrap();
    let access = repository.access().await.unwrap();
    for second in 1..500 {
        access.create(&ObjectName::Pin(Ulid::from_parts(second, 7)), Bytes::from_static(b"old")).await.unwrap();
    }
    let listed = || store.listed.load(std::sync::atomic::Ordering::Relaxed);
    let before = listed();
    repository.pin("a test restores").await.unwrap().release().await;
    assert_eq!(listed() - before, 1);
}

/// Releases up to 0.3.0 name a pin after its start, overwrite it to renew it, and read all that are named so.
#[tokio::test(start_paused = true)]
async fn pins_and_those_of_older_releases_respect_each_other() {
    let store = FaultStore::new(1);
    let repository: Repository = repository(&store);
    repository.prepare_for(CLUSTER).await.unwrap();
    let access = repository.access().await.unwrap();
    let id = Ulid::from_parts(repository.env().clock.wall().0 / 1000 - 86_400_000, 7);
    let doc = PinDoc { format: FORMAT, id, deletes: true, purpose: "an old release prunes".into(), created_us: 0 };
    let name = ObjectName::Pin(id);
    access.put_content(&name, doc.encode(&name).unwrap().into()).await.unwrap();
    let waiting = repository.pin("a test restores");
    tokio::pin!(waiting);
    assert!(tokio::time::timeout(std::time::Duration::from_secs(400), &mut waiting).await.is_err());
    access.delete(&[name]).await.unwrap();
    let pin = waiting.await.unwrap();
    let renewals = names(&store, "pin").await;
    assert!((2..=13).contains(&renewals.len()), "{renewals:?}");
    for name in &renewals {
        let id = name.strip_prefix("pin/").and_then(|name| name.strip_suffix(".json")).unwrap();
        let name = ObjectName::Pin(Ulid::from_string(id).unwrap());
        assert!(!PinDoc::decode(&name, &access.get(&name, 1000).await.unwrap()).unwrap().deletes);
    }
    pin.release().await;
    assert_eq!(names(&store, "pin").await, [""; 0]);
}

#[tokio::test]
async fn the_test_of_a_store_finds_its_rights_and_a_wrong_order() {
    let bucket = Bucket::start();
    assert_eq!(
        in_bucket(&bucket, "p").test().await.unwrap(),
        StorePermissions { delete: true, overwrite: true, parts: true }
    );
    assert_eq!(bucket.names(""), [""; 0]);
    assert_eq!(
        in_bucket(&locked(), "p").test().await.unwrap(),
        StorePermissions { delete: false, overwrite: false, parts: true }
    );
    bucket.set(Behavior { unordered: true, ..Behavior::default() });
    let unfit = in_bucket(&bucket, "p").test().await.unwrap_err();
    assert!(unfit.to_string().contains("not in the order"), "{unfit}");
}
