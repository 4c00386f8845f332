//! Tests of uploads in parts with the client of S3: they never overwrite an object by accident \[I10\].

use std::sync::Arc;

use bytes::Bytes;
use mainstay_bucket::{Answer, Behavior, Bucket, Request};
use mainstay_engine::tree::CheckpointFiles;
use mainstay_engine::{Epoch, Lsn, Position};

use super::distance::noise;
use super::in_bucket;
use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName, WalName};
use crate::repository::access::CreateResult;
use crate::repository::parts::{ConditionalMultipartSupport, PART_BYTES};
use crate::repository::table_upload::upload_table;
use crate::repository::{Key, Repository};
use crate::testing::{CLUSTER, FaultStore, T1, opaque_checkpoint, repository};

const LARGE: usize = 9 << 20;

fn completes(request: &Request) -> bool {
    request.method == "POST" && request.parameter("uploadId").is_some()
}

fn log_name() -> ObjectName {
    ObjectName::Wal(WalName::new(T1, Epoch(1), Lsn(1), Lsn(9)))
}

fn log_parts(bucket: &Bucket) -> usize {
    bucket.requests().iter().filter(|r| r.object().contains("wal/") && r.parameter("partNumber").is_some()).count()
}

/// Uploads a table and returns its name.
async fn upload(repository: &Repository, content: &[u8], replace: bool) -> Result<ObjectName> {
    repository.prepare_for(CLUSTER).await?;
    let dir = tempfile::tempdir().unwrap();
    let table = opaque_checkpoint(dir.path(), Position::default(), &[(1, content.to_vec())]).tables[0];
    let name = ObjectName::Table(ContentHash(table.blake3));
    let access = repository.access().await?;
    let fs = Arc::clone(&repository.env().fs);
    upload_table(&access, fs, &CheckpointFiles::detached(dir.path()), &name, &table, replace, |_| async {})
        .await
        .map(|()| name)
}

/// Checks that a large object is not overwritten, whether the server enforces the condition or not.
pub(super) async fn a_large_object_is_not_overwritten(repository: &Repository) {
    let access = repository.access().await.unwrap();
    let name = ObjectName::Probe(crate::repository::new_ulid(repository.env()));
    let first = Bytes::from(vec![1; LARGE]);
    assert!(access.create_large(&name, first.clone()).await.unwrap() == CreateResult::Done);
    assert!(access.create_large(&name, vec![2; LARGE].into()).await.unwrap() == CreateResult::Exists(first));
    println!("condition for uploads in parts: {:?}", access.parts_condition().await);
    access.discard(&name).await;
}

#[tokio::test]
async fn a_log_object_in_parts_is_created_once() {
    let bucket = Bucket::start();
    bucket.set(Behavior { no_overwrite: true, ..Behavior::default() });
    let access = in_bucket(&bucket, "p").access().await.unwrap();
    let ours = Bytes::from(noise(1, LARGE));
    let theirs = Bytes::from(noise(2, LARGE));
    assert!(access.create_large(&log_name(), ours.clone()).await.unwrap() == CreateResult::Done);
    assert_eq!((access.parts_condition().await, log_parts(&bucket)), (ConditionalMultipartSupport::Enforced, 2));
    assert!(access.create_large(&log_name(), theirs).await.unwrap() == CreateResult::Exists(ours.clone()));
    assert!(access.create_large(&log_name(), ours).await.unwrap() == CreateResult::Done);
    assert_eq!(bucket.names(""), [format!("p/{}", log_name())]);
}

#[tokio::test]
async fn a_store_that_does_not_enforce_the_condition_gets_each_log_object_in_one_request() {
    let ignores: fn() -> Answer = || Answer::new(200, "<Result><ETag>1</ETag></Result>");
    for (answer, expected) in [
        (ignores, ConditionalMultipartSupport::Ignored),
        (
            || Answer::refusal(400, "NotImplemented", "A header is not implemented."),
            ConditionalMultipartSupport::Rejected,
        ),
        (|| Answer::refusal(403, "AccessDenied", "Access Denied"), ConditionalMultipartSupport::Unknown),
    ] {
        let bucket = Bucket::start();
        bucket.answer(move |r| (completes(r) && r.headers.contains_key("if-none-match")).then(answer));
        let repository = in_bucket(&bucket, "p");
        repository.prepare_for(CLUSTER).await.unwrap();
        let access = repository.access().await.unwrap();
        assert!(access.create_large(&log_name(), vec![1; LARGE].into()).await.unwrap() == CreateResult::Done);
        assert_eq!((access.parts_condition().await, log_parts(&bucket)), (expected, 0));
        assert_eq!(bucket.requests().iter().filter(|r| completes(r)).count(), 4, "one test is enough");
        if expected == ConditionalMultipartSupport::Rejected {
            upload(&repository, &vec![1; LARGE], false).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_table_is_only_overwritten_on_request() {
    let root = tempfile::tempdir().unwrap();
    let bucket = Bucket::start();
    let directory = Repository::open(&format!("file://{}", root.path().display())).unwrap();
    for repository in [in_bucket(&bucket, "p"), directory] {
        for content in [vec![1; 100], vec![2; LARGE]] {
            bucket.set(Behavior { no_overwrite: true, ..Behavior::default() });
            let name = upload(&repository, &content, false).await.unwrap();
            upload(&repository, &content, false).await.unwrap();
            bucket.set(Behavior::default());
            let access = repository.access().await.unwrap();
            object_store::ObjectStoreExt::put(access.store(), &name.path(), "cut".into()).await.unwrap();
            let error = upload(&repository, &content, false).await.unwrap_err();
            assert!(matches!(error, Error::Damaged { .. }), "{error}");
            assert_eq!(access.size(&name).await.unwrap(), Some(3));
            upload(&repository, &content, true).await.unwrap();
            assert!(access.get(&name, u64::MAX).await.unwrap() == content);
        }
    }
}

#[tokio::test]
async fn a_conflict_without_an_object_is_no_success() {
    let bucket = Bucket::start();
    let conflict = || Answer::refusal(409, "ConditionalRequestConflict", "Try again.");
    bucket.answer(move |r| (completes(r) && !r.object().contains("probe")).then(conflict));
    let repository = in_bucket(&bucket, "p");
    assert!(upload(&repository, &vec![1; LARGE], false).await.is_err());
    let access = repository.access().await.unwrap();
    assert!(access.create_large(&log_name(), vec![1; LARGE].into()).await.unwrap() == CreateResult::Done);
    assert_eq!((access.size(&log_name()).await.unwrap(), log_parts(&bucket)), (Some(LARGE as u64), 2));
}

#[tokio::test]
async fn encrypted_parts_form_one_object() {
    let store = FaultStore::new(1);
    *store.key.lock().unwrap() = Some(Key::generate().unwrap());
    let repository = repository(&store);
    for size in [2 * PART_BYTES, 2 * PART_BYTES + 1] {
        let content = noise(1, size);
        let name = upload(&repository, &content, false).await.unwrap();
        assert!(repository.access().await.unwrap().get(&name, u64::MAX).await.unwrap() == content, "{size}");
    }
}
