//! Tests of the object store's check and of a repository's owner.

use std::sync::Arc;

use mainstay_engine::ClusterId;

use super::flawed::{Flaw, Refusal, Request};
use crate::Repository;
use crate::error::{Error, NO_CONDITIONS};
use crate::repository::StorePermissions;
use crate::testing::{CLUSTER, FaultStore, Faults, names, repository};

/// For each check of [`Repository::test`], a store that fails it, and a part of the error.
const UNFIT: &[(Flaw, &str)] = &[
    (Flaw::Refuses(Request::Read, Refusal::Denied), "cannot read"),
    (Flaw::CreateIsNotAtomic, "several writers can create the same object"),
    (Flaw::Refuses(Request::Create, Refusal::Denied), "cannot create"),
    (Flaw::Refuses(Request::Create, Refusal::Unavailable), "cannot create"),
    (Flaw::Refuses(Request::Create, Refusal::Unsupported), NO_CONDITIONS),
    (Flaw::HidesNewObjects, "created objects do not appear"),
    (Flaw::ChangesContent, "reads return different bytes"),
    (Flaw::LateCreateOverwrites, "a create can overwrite an existing object"),
    (Flaw::Refuses(Request::CreateAgain, Refusal::Unavailable), "cannot create"),
    (Flaw::Refuses(Request::CreateAgain, Refusal::Unsupported), "cannot create"),
    (Flaw::RejectedCreateOverwrites, "a rejected create changed the object"),
    (Flaw::Refuses(Request::ReadRange, Refusal::Unsupported), "cannot read"),
    (Flaw::IgnoresRanges, "range reads return wrong bytes"),
    (Flaw::Refuses(Request::List, Refusal::Denied), "cannot list probe"),
    (Flaw::ListsNothing, "does not show an object that was just created"),
    (Flaw::ListsWrongSizes, "does not show an object that was just created"),
    (Flaw::IgnoresStart, "does not start after the requested name"),
    (Flaw::ListsOnlyFirstPage, "omits objects"),
    (Flaw::ListsOldestFirst, "not in the order"),
    (Flaw::ListsNewestFirst, "not in the order"),
    (Flaw::Refuses(Request::ListDirectories, Refusal::Unsupported), "cannot list wal"),
    (Flaw::Refuses(Request::UploadInParts, Refusal::Unsupported), "need multipart uploads"),
    (Flaw::Refuses(Request::Overwrite, Refusal::Unavailable), "cannot write"),
    (Flaw::Refuses(Request::Delete, Refusal::Unavailable), "cannot delete"),
];

#[tokio::test(start_paused = true)]
async fn each_check_of_a_store_can_fail_and_leaves_nothing_behind() {
    let mut missed = Vec::new();
    for &(flaw, says) in UNFIT {
        let store = FaultStore::new(1);
        let tested = flaw.repository(&store).test().await.map_err(|e| e.to_string());
        if !tested.as_ref().is_err_and(|error| error.contains(says)) {
            missed.push(format!("{flaw:?}: {tested:?}"));
        }
        let can_delete = !matches!(flaw, Flaw::Refuses(Request::Delete, _));
        assert_eq!(names(&store, "").await.is_empty(), can_delete, "{flaw:?}");
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[tokio::test]
async fn a_store_that_shuffles_its_listings_never_passes() {
    for seed in 0..500 {
        let tested = Flaw::ShufflesListings(seed).repository(&FaultStore::new(1)).test().await;
        assert!(tested.is_err_and(|e| e.to_string().contains("not in the order")), "seed {seed}");
    }
}

#[tokio::test]
async fn a_store_with_a_harmless_flaw_passes_with_the_rights_that_it_grants() {
    // In memory, an upload in parts always overwrites.
    let usual = StorePermissions { delete: true, overwrite: true, parts: false };
    for (flaw, expected) in [
        (Flaw::IncludesStart, usual),
        (Flaw::Refuses(Request::CreateAgain, Refusal::Denied), usual),
        (Flaw::Refuses(Request::Overwrite, Refusal::Denied), StorePermissions { overwrite: false, ..usual }),
        (Flaw::Refuses(Request::Delete, Refusal::Denied), StorePermissions { delete: false, ..usual }),
    ] {
        assert_eq!(flaw.repository(&FaultStore::new(1)).test().await.unwrap(), expected, "{flaw:?}");
    }
}

#[tokio::test]
async fn a_store_that_ignores_conditional_create_is_rejected_before_anything_is_written() {
    let store = FaultStore::new(1);
    store.set(Faults { overwrites: true, ..Faults::default() });
    let error = repository(&store).prepare_for(CLUSTER).await.unwrap_err();
    assert!(matches!(&error, Error::Probe { what, .. } if what.contains("conditional create is ignored")), "{error}");
    assert!(names(&store, "repo.json").await.is_empty() && names(&store, "probe").await.is_empty());
}

#[tokio::test]
async fn a_store_whose_listings_lack_new_objects_is_rejected() {
    let store = FaultStore::new(1);
    store.set(Faults { blind_list: true, ..Faults::default() });
    let error = repository(&store).prepare_for(CLUSTER).await.unwrap_err();
    assert!(error.to_string().contains("listing"), "{error}");
}

#[tokio::test]
async fn a_store_with_transient_errors_is_accepted() {
    for seed in 0..50 {
        let store = FaultStore::new(seed);
        store.set(Faults { unavailable: 10, lost_reply: 10, ..Faults::default() });
        repository(&store).prepare_for(CLUSTER).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    }
}

#[tokio::test]
async fn another_cluster_is_rejected_with_both_ids() {
    let store = FaultStore::new(1);
    repository(&store).prepare_for(CLUSTER).await.unwrap();
    repository(&store).prepare_for(CLUSTER).await.unwrap();
    let text = repository(&store).prepare_for(ClusterId(0xdd)).await.unwrap_err().to_string();
    assert!(text.contains(&CLUSTER.to_string()) && text.contains(&ClusterId(0xdd).to_string()), "{text}");
    let text = repository(&store).verify_owner(Some(ClusterId(0xdd))).await.unwrap_err().to_string();
    assert!(text.contains("belongs to cluster"), "{text}");
}

#[tokio::test]
async fn only_writers_create_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("new/repository");
    let url = format!("file://{}", dir.display());
    let error = Repository::open(&url).unwrap().verify_owner(None).await.unwrap_err();
    assert!(matches!(error, Error::NoRepository(_)) && !dir.exists(), "{error}");
    let repository = Repository::open(&url).unwrap();
    repository.prepare_for(CLUSTER).await.unwrap();
    assert_eq!(Repository::open(&url).unwrap().verify_owner(Some(CLUSTER)).await.unwrap().cluster, CLUSTER);
    let empty = format!("file://{}", root.path().display());
    assert!(matches!(Repository::open(&empty).unwrap().verify_owner(None).await, Err(Error::NoRepository(_))));
}

#[tokio::test]
async fn a_newer_repository_is_rejected() {
    use object_store::ObjectStoreExt;
    let store = FaultStore::new(1);
    let path = object_store::path::Path::from("repo.json");
    Arc::clone(&store).put(&path, br#"{"format": 9}"#.to_vec().into()).await.unwrap();
    let error = repository(&store).prepare_for(CLUSTER).await.unwrap_err();
    assert!(matches!(error, Error::NewerFormat { found: 9, .. }), "{error}");
}
