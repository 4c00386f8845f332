//! Tests with the clients of S3 and Azure against a server on this machine: how refusals, damage and missing credentials are handled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mainstay_bucket::{Answer, Bucket};
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Env, Epoch, Lsn, TimelineId};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{archive_into, base, in_bucket, in_bucket_as, options, restore_latest};
use crate::error::{Error, StoreKind};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::{Access, RetryPolicy};
use crate::restore::plan::{Target, plan_with_versions};
use crate::testing::{CLUSTER, History, MemoryLog, WRITER};
use crate::upkeep::prune::prune;
use crate::upkeep::verify::verify;
use crate::upload::archive::{Archiver, ArchiverHandle, ArchiverState};

/// An archiver that runs until this is dropped.
struct Running {
    handle: ArchiverHandle,
    archived: Watermark,
    _stop: DropGuard,
}

/// Archives 20 records into the bucket.
fn start(bucket: &Bucket) -> Running {
    let archived = Watermark::default();
    let log = MemoryLog::new(&History::new().epoch(1, 20));
    let committed = Watermark::new(Lsn(20));
    let archiver = Archiver::new(in_bucket(bucket, "p"), WRITER, log, committed, archived.clone(), options(1 << 20));
    let handle = archiver.handle();
    let stop = CancellationToken::new();
    tokio::spawn(archiver.run(stop.clone()));
    Running { handle, archived, _stop: stop.drop_guard() }
}

/// Waits until an error is reported, and returns it.
async fn error_of(running: &Running) -> String {
    loop {
        if let Some(error) = running.handle.status().last_error {
            return error;
        }
        tokio::task::yield_now().await;
    }
}

/// Answers the first `n` uploads with `answer`.
fn refuse_uploads(bucket: &Bucket, n: usize, answer: fn() -> Answer) -> Arc<AtomicUsize> {
    let left = Arc::new(AtomicUsize::new(n));
    let counted = Arc::clone(&left);
    bucket.answer(move |request| {
        let less = |n: usize| n.checked_sub(1);
        let is_refused =
            request.method == "PUT" && counted.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok();
        is_refused.then(answer)
    });
    left
}

#[tokio::test]
async fn refused_uploads_do_not_stop_the_archive() {
    for (answer, says) in [
        ((|| Answer::refusal(503, "SlowDown", "Please reduce your request rate.")) as fn() -> Answer, "SlowDown"),
        (|| Answer::refusal(500, "InternalError", "Try again."), "InternalError: Try again."),
        (|| Answer::refusal(403, "AccessDenied", "User x may not."), "AccessDenied: User x may not."),
        (|| Answer::refusal(400, "InvalidRequest", "Use another region."), "InvalidRequest: Use another region."),
    ] {
        let bucket = Bucket::start();
        let left = refuse_uploads(&bucket, usize::MAX, answer);
        let running = start(&bucket);
        let error = error_of(&running).await;
        assert!(error.contains(says), "{error}");
        assert_ne!(running.handle.status().state, ArchiverState::Stopped);
        left.store(0, Ordering::Relaxed);
        assert_eq!(running.archived.reached(Lsn(20)).await, Ok(Lsn(20)), "after {says}");
    }
}

#[tokio::test]
async fn only_the_proof_that_objects_are_overwritten_is_final() {
    let bucket = Bucket::start();
    bucket.answer(|request| (request.method == "PUT").then(|| Answer::new(200, "").with("etag", 1)));
    let running = start(&bucket);
    let error = error_of(&running).await;
    assert!(error.contains("conditional create is ignored"), "{error}");
    while running.handle.status().state != ArchiverState::Stopped {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn uploads_have_a_checksum_unless_the_store_rejects_it() {
    let bucket = Bucket::start();
    in_bucket(&bucket, "p").prepare_for(CLUSTER).await.unwrap();
    let sent = |bucket: &Bucket| {
        let uploads = bucket.requests().into_iter().filter(|r| r.method == "PUT");
        uploads.map(|r| r.headers.contains_key("x-amz-checksum-sha256")).collect::<Vec<_>>()
    };
    assert!(sent(&bucket).len() > 3 && sent(&bucket).iter().all(|has| *has), "{:?}", sent(&bucket));

    let bucket = Bucket::start();
    bucket.answer(|request| {
        let what = "Unsupported header 'x-amz-checksum-sha256' received for this API call.";
        let is_rejected = request.headers.contains_key("x-amz-checksum-sha256");
        is_rejected.then(|| Answer::refusal(400, "InvalidArgument", what))
    });
    in_bucket(&bucket, "p").prepare_for(CLUSTER).await.unwrap();
    assert_eq!(sent(&bucket).last(), Some(&false));
    assert!(bucket.names("").contains(&"p/repo.json".to_owned()), "{:?}", bucket.names(""));
}

#[tokio::test]
async fn an_object_that_is_too_short_is_damaged() {
    let bucket = Bucket::start();
    let repository = in_bucket(&bucket, "p");
    repository.prepare_for(CLUSTER).await.unwrap();
    let access = repository.access().await.unwrap();
    let name = ObjectName::Epoch(TimelineId(1), Epoch(1));
    access.create(&name, "0123456789".into()).await.unwrap();
    bucket.edit(|objects| objects.get_mut(&format!("p/{name}")).unwrap().bytes.truncate(5));
    assert_eq!(access.get_range(&name, 3..8).await.unwrap(), "34");
    let error = access.get_range(&name, 5..8).await.unwrap_err();
    assert!(matches!(&error, Error::Damaged { .. }) && error.to_string().contains("ends before byte 5"), "{error}");
}

#[tokio::test]
async fn a_number_sign_is_part_of_the_prefix() {
    let bucket = Bucket::start();
    in_bucket(&bucket, "a#b").prepare_for(CLUSTER).await.unwrap();
    assert_eq!(bucket.names(""), ["a#b/repo.json"]);
}

#[tokio::test]
async fn missing_credentials_are_explained_and_a_role_is_used_once_it_exists() {
    const ROLE: &str =
        r#"{"AccessKeyId":"role","SecretAccessKey":"s","Token":"t","Expiration":"2100-01-01T00:00:00Z"}"#;
    let bucket = Bucket::start();
    let repository = in_bucket_as(&bucket, "p", AmazonS3Builder::new());
    for (code, status) in [(403, "403 Forbidden"), (404, "404 Not Found")] {
        bucket.answer(move |request| request.target.starts_with("/latest/").then(|| Answer::new(code, "")));
        let error = repository.prepare_for(CLUSTER).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, Error::Store { kind: StoreKind::Transient, .. }), "{text}");
        assert!(text.contains("AWS_ACCESS_KEY_ID") && text.contains(status), "{text}");
    }
    bucket.answer(|request| {
        let body = if request.target.ends_with("/name") { ROLE } else { "name" };
        request.target.starts_with("/latest/").then(|| Answer::new(200, body))
    });
    repository.prepare_for(CLUSTER).await.unwrap();
    assert!(bucket.requests().last().unwrap().headers["authorization"].contains("Credential=role/"));
}

#[tokio::test]
async fn a_lock_is_a_refusal_in_the_words_of_each_store() {
    let bucket = Bucket::start();
    let s3 = in_bucket(&bucket, "p").stored(false).await.unwrap();
    let azure = MicrosoftAzureBuilder::new().with_account("a").with_container_name("c").with_access_key("a2V5");
    let azure = azure.with_endpoint(bucket.endpoint()).with_allow_http(true).build().unwrap();
    let azure = Access::new(Arc::new(azure), "az://c".into(), RetryPolicy::default(), None);
    let of_s3: fn(&str) -> Answer = |code| {
        let name = ObjectName::Keys(1);
        let error = format!("<Error><Key>p/{name}</Key><Code>{code}</Code><Message>No.</Message></Error>");
        Answer::new(200, format!("<DeleteResult>{error}</DeleteResult>"))
    };
    let of_azure: fn(&str) -> Answer = |status| {
        let part = format!("Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} No.\r\n\r\n");
        Answer::new(202, format!("--b\r\n{part}\r\n--b--\r\n")).with("content-type", "multipart/mixed; boundary=b")
    };
    for (access, answer, code, is_refusal) in [
        (&s3, of_s3, "AccessDenied", true),
        (&s3, of_s3, "ObjectLockedByBucketPolicy", true),
        (&s3, of_s3, "ServiceUnavailable", false),
        (&azure, of_azure, "409", true),
        (&azure, of_azure, "403", true),
        (&azure, of_azure, "503", false),
    ] {
        bucket.answer(move |_| Some(answer(code)));
        let error = access.delete(&[ObjectName::Keys(1)]).await.unwrap_err();
        assert!(error.to_string().contains(&format!("(code: {code})")), "{error}");
        assert_eq!((error.is_denied(), error.is_transient()), (is_refusal, !is_refusal), "{error}");
    }
}

/// Uses Azurite or an S3 server if there is one.
#[tokio::test]
async fn a_repository_is_tested_pruned_and_restored_in_any_store() {
    let bucket = Bucket::start();
    let mut repository = in_bucket(&bucket, "p");
    for (url, key) in
        [("MAINSTAY_TEST_S3_URL", "AWS_ACCESS_KEY_ID"), ("MAINSTAY_TEST_AZURE_URL", "AZURE_STORAGE_ACCOUNT_KEY")]
    {
        let Ok(url) = std::env::var(url) else { continue };
        // Without credentials, a machine in a cloud would use those of its role.
        assert!(std::env::var_os(key).is_some(), "{url} needs {key}");
        let (place, options) = url.split_once('?').unwrap_or((&url, ""));
        repository = Repository::open(&format!("{place}-pruned-{}?{options}", std::process::id())).unwrap();
    }
    let permissions = repository.test().await.unwrap();
    assert!(permissions.delete && permissions.overwrite, "{permissions:?}");
    let history = History::new().epoch(1, 40);
    // Without the first record, nothing needs the log before the base backup.
    archive_into(&repository, &history.from(1), WRITER).await;
    base(&repository, &history, 30, WRITER).await;
    super::parts::a_large_object_is_not_overwritten(&repository).await;
    assert!(repository.store_time_us().await.unwrap() > 0);
    for has_garbage in [true, false] {
        let pruned = prune(&repository, None, &"1d".parse().unwrap(), false).await.unwrap();
        assert_eq!(pruned.log.objects > 0, has_garbage);
    }
    assert_eq!(verify(&repository, 1.0, |_, _| ()).await.unwrap().findings, []);
    assert_eq!(restore_latest(&repository).await.unwrap(), 40);
}

#[tokio::test]
async fn a_create_outlasts_a_second_of_conflicts() {
    let bucket = Bucket::start();
    let store = Arc::clone(in_bucket(&bucket, "p").stored(false).await.unwrap().store());
    let repository = Repository::in_store(store, "s3://bucket/p", Env::real(), RetryPolicy::default(), None);
    let clock = Env::real().clock;
    let first_attempts = Mutex::new(BTreeMap::new());
    bucket.answer(move |request| {
        let now = (request.method == "PUT").then(|| clock.monotonic())?;
        let is_early = now < *first_attempts.lock().entry(request.object()).or_insert(now) + Duration::from_secs(1);
        is_early.then(|| Answer::refusal(409, "ConditionalRequestConflict", "Another request is in progress."))
    });
    repository.prepare_for(CLUSTER).await.unwrap();
    assert_eq!(bucket.names(""), ["p/repo.json"]);
}

#[tokio::test]
async fn a_denied_read_names_the_right_to_list() {
    let bucket = Bucket::start();
    let access = in_bucket(&bucket, "p").stored(false).await.unwrap();
    let names_right = |error: Error| error.to_string().contains("s3:ListBucket");
    bucket.answer(|_| Some(Answer::refusal(403, "AccessDenied", "Access Denied")));
    assert!(names_right(access.get(&ObjectName::Repo, 1).await.unwrap_err()));
    assert!(names_right(access.size(&ObjectName::Repo).await.unwrap_err()));
    assert!(!names_right(access.create(&ObjectName::Repo, "".into()).await.unwrap_err()));
    bucket.answer(|_| Some(Answer::refusal(403, "InvalidAccessKeyId", "No such key.")));
    assert!(!names_right(access.get(&ObjectName::Repo, 1).await.unwrap_err()));
}

#[tokio::test]
async fn the_used_lsn_needs_only_the_newest_base_backup() {
    let bucket = Bucket::start();
    let history = History::new().epoch(1, 20);
    let repository = in_bucket(&bucket, "p");
    archive_into(&repository, &history, WRITER).await;
    for lsn in [5, 10, 15] {
        base(&repository, &history, lsn, WRITER).await;
    }
    let before = bucket.requests().len();
    assert_eq!(repository.used_lsn().await.unwrap(), Lsn(15));
    assert_eq!(bucket.requests()[before..].iter().filter(|r| r.object().starts_with("p/base/")).count(), 1);
}

#[tokio::test]
async fn a_restore_warns_if_it_cannot_look_for_deleted_log() {
    let bucket = Bucket::start();
    let repository = in_bucket(&bucket, "p");
    let history = History::new().epoch(1, 20);
    archive_into(&repository, &history, WRITER).await;
    base(&repository, &history, 10, WRITER).await;
    for (status, code, says) in
        [(403, "AccessDenied", "s3:ListBucketVersions"), (501, "NotImplemented", "NotImplemented")]
    {
        bucket.answer(move |request| request.target.contains("versions").then(|| Answer::refusal(status, code, "No.")));
        let plan = plan_with_versions(&repository, Target::Latest, None, None).await.unwrap();
        assert!(
            plan.problems.is_empty()
                && plan.remarks().any(|remark| remark.level == "warning" && remark.text.contains(says)),
            "{plan}"
        );
        let verified = verify(&repository, 0.0, |_, _| ()).await.unwrap();
        assert!(verified.findings.is_empty() && verified.unchecked == plan.unchecked_end, "{verified:?}");
    }
}

#[tokio::test]
async fn an_object_whose_name_is_no_path_is_named_for_deletion() {
    let bucket = Bucket::start();
    let repository = in_bucket(&bucket, "p");
    archive_into(&repository, &History::new().epoch(1, 20), WRITER).await;
    bucket.edit(|objects| drop(objects.insert("p/base//notes.txt".to_owned(), objects["p/repo.json"].clone())));
    let error = restore_latest(&repository).await.unwrap_err().to_string();
    assert!(error.contains("p/base//notes.txt") && error.contains("delete it"), "{error}");
}

#[tokio::test]
async fn requests_about_versions_need_no_credentials_in_a_public_bucket() {
    let bucket = Bucket::start();
    in_bucket_as(&bucket, "p", AmazonS3Builder::new().with_skip_signature(true)).protection().await.unwrap();
    let targets: Vec<_> = bucket.requests().into_iter().map(|request| request.target).collect();
    assert!(targets.iter().any(|target| target.contains("versioning")), "{targets:?}");
    assert!(targets.iter().all(|target| target.starts_with("/bucket") && !target.contains("X-Amz")), "{targets:?}");
}
