//! Tests of archiving, planning and restoring against an object store with faults.

mod aging;
mod archiving;
mod auditing;
mod bucket;
mod copying;
mod corpus;
mod credentials;
mod distance;
mod embedded;
mod encrypting;
mod engine;
mod far_store;
mod flawed;
mod following;
mod formats;
mod instant;
mod inventory;
mod listing_start;
mod locked;
mod measuring;
mod merging;
mod model;
mod mounts;
mod old_names;
mod ownership;
mod parts;
mod planning;
mod prefixes;
mod probing;
mod proof;
mod pruning;
mod read_retry;
mod refusing;
mod reporting;
mod restoring;
mod resuming;
mod trials;
mod verifying;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use mainstay_bucket::Bucket;
use mainstay_engine::tree::CheckpointFiles;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Lsn, Position};
use object_store::aws::AmazonS3Builder;

use crate::catalog::base::BaseInfo;
use crate::error::Result;
use crate::repository::Repository;
use crate::repository::access::RetryPolicy;
use crate::repository::client::s3_with;
use crate::repository::wal_object::WriterId;
use crate::testing::{FaultStore, History, MemoryLog, WRITER, opaque_checkpoint, repository};
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope};
use crate::upload::archive::{Archiver, ArchiverOptions, StepResult};
use crate::upload::base::{BaseSource, create_base};

/// Returns options without pauses, which check for new epochs at every step.
fn options(object_bytes: usize) -> ArchiverOptions {
    ArchiverOptions {
        interval: Duration::ZERO,
        object_bytes,
        epoch_check: Duration::ZERO,
        ..ArchiverOptions::default()
    }
}

/// Returns a repository with the prefix `path` in a bucket. It does not retry by itself.
fn in_bucket(bucket: &Bucket, path: &str) -> Repository {
    in_bucket_as(bucket, path, AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret"))
}

/// Returns a repository like [`in_bucket`], with the credentials of `builder`. The bucket is also its metadata service.
fn in_bucket_as(bucket: &Bucket, path: &str, builder: AmazonS3Builder) -> Repository {
    crate::repository::client::install_crypto_provider();
    let url = format!("s3://bucket/{path}");
    let endpoint = bucket.endpoint();
    let (store, versions) = s3_with(builder.with_metadata_endpoint(&endpoint), &format!("{url}?endpoint={endpoint}"));
    let policy = RetryPolicy { retries: 0, ..RetryPolicy::default() };
    Repository::in_store(store, &url, mainstay_engine::Env::real(), policy, None).with_versions(versions)
}

/// The primary of epoch `e`.
fn primary(e: u64) -> WriterId {
    WriterId { epoch: Epoch(e), node: e, ..WRITER }
}

struct TestArchiver {
    archiver: Archiver,
    committed: Watermark,
    archived: Watermark,
}

fn archiver(
    store: &Arc<FaultStore>,
    log: &Arc<MemoryLog>,
    writer: WriterId,
    committed: Lsn,
    options: ArchiverOptions,
) -> TestArchiver {
    let committed = Watermark::new(committed);
    let archived = Watermark::default();
    let source = Arc::clone(log) as Arc<dyn crate::owner::log_source::RecordSource>;
    let archiver = Archiver::new(repository(store), writer, source, committed.clone(), archived.clone(), options);
    TestArchiver { archiver, committed, archived }
}

async fn drain(archiver: &mut Archiver) -> Result<()> {
    while let StepResult::Archived(_) = archiver.step().await? {}
    Ok(())
}

/// Archives a whole history in objects of about `object_bytes`.
async fn archive_all(store: &Arc<FaultStore>, history: &History, writer: WriterId, object_bytes: usize) {
    let log = MemoryLog::new(history);
    let mut r = archiver(store, &log, writer, history.end().lsn, options(object_bytes));
    drain(&mut r.archiver).await.unwrap();
    assert_eq!(r.archived.get(), history.end().lsn);
}

/// Creates a base backup with the records up to `lsn`.
async fn base(repository: &Repository, history: &History, lsn: u64, writer: WriterId) {
    let dir = tempfile::tempdir().unwrap();
    create_base(repository, &history.checkpoint(dir.path(), lsn), &writer, |_, _| ()).await.unwrap();
}

/// Creates a base backup with two tables, for tests that do not restore it.
async fn opaque_base(store: &Arc<FaultStore>, position: Position, writer: WriterId) -> BaseInfo {
    let dir = tempfile::tempdir().unwrap();
    let tables = [(1, b"table one".to_vec()), (2, format!("table of {}", position.lsn).into_bytes())];
    let source = opaque_checkpoint(dir.path(), position, &tables);
    create_base(&repository(store), &source, &writer, |_, _| ()).await.unwrap()
}

/// Archives a whole history into any repository, in small objects.
async fn archive_into(repository: &Repository, history: &History, writer: WriterId) {
    let log = MemoryLog::new(history);
    let committed = Watermark::new(history.end().lsn);
    drain(&mut Archiver::new(repository.clone(), writer, log, committed, Watermark::default(), options(300)))
        .await
        .unwrap();
}

/// Restores the newest write, and returns its LSN.
async fn restore_latest(repository: &Repository) -> Result<u64> {
    let dir = tempfile::tempdir().unwrap();
    let plan = crate::plan(repository, crate::Target::Latest, None).await?;
    let options = crate::RestoreOptions { engine: mainstay_engine::Options::tiny(), ..Default::default() };
    Ok(crate::execute(repository, &plan, &dir.path().join("data"), &options).await?.lsn.0)
}

/// The server spawns these futures, so they must be `Send`.
#[test]
fn the_futures_can_be_spawned() {
    const fn is_send<T: Send>(_: &T) {}
    let repository = repository(&FaultStore::new(1));
    let source = BaseSource {
        fs: None,
        files: CheckpointFiles::detached("/nowhere".as_ref()),
        position: Position::default(),
        tables: Vec::new(),
        manifest: Vec::new(),
    };
    is_send(&create_base(&repository, &source, &WRITER, |_, _| ()));
    is_send(&crate::plan(&repository, crate::Target::Latest, None));
    is_send(&repository.bases());
    is_send(&async {
        let copier = Copier::start(&repository, &repository, None, CopyScope::All, CopyProgress::default()).await?;
        copier.copy_log().await.and(copier.copy_bases().await).and(copier.check().await)?;
        crate::upkeep::prune::prune(&repository, None, &"1d".parse().unwrap(), false).await
    });
}
