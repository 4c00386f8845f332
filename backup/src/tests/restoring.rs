//! Tests of base backups and restores: a restore has exactly the requested records, or it fails and creates nothing.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_engine::batch::Keyspace;
use mainstay_engine::clock::SimClock;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_engine::store::Store;
use mainstay_engine::table::TableFile;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Chain, ClusterId, CommitTs, Env, Lsn, Options, Position};

use super::{archive_all, base, opaque_base, primary};
use crate::error::Error;
use crate::names::ContentHash;
use crate::repository::Repository;
use crate::repository::table_copy::copy_table;
use crate::restore::plan::{RestorePlan, Target, plan};
use crate::restore::{RestoreOptions, RestoreResult, execute};
use crate::testing::{
    CLUSTER, FaultStore, Faults, History, MemoryLog, T1, WRITER, damage, names, opaque_checkpoint, remove, repository,
    repository_with, ts_of,
};
use crate::upload::base::create_base;

/// A repository with 30 archived records and a base backup of the first ten.
async fn archived() -> (Arc<FaultStore>, History) {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20).epoch(2, 10);
    archive_all(&store, &history, primary(2), 400).await;
    base(&repository(&store), &history, 10, WRITER).await;
    (store, history)
}

async fn restore(repository: &Repository, p: &RestorePlan, dir: &Path) -> crate::Result<RestoreResult> {
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    execute(repository, p, dir, &options).await
}

/// Returns the LSNs of the records in a restored store. Each record of a [`History`] writes its LSN as a key.
fn records(dir: &Path) -> Vec<u64> {
    let store = Store::open(Env::real(), dir, &Options::tiny()).unwrap();
    let exists = |lsn: &u64| store.get(Keyspace::USER, lsn.to_string().as_bytes()).unwrap().is_some();
    (1..=100).filter(exists).collect()
}

#[tokio::test]
async fn a_restore_has_exactly_the_records_up_to_its_target() {
    let (store, history) = archived().await;
    let root = tempfile::tempdir().unwrap();
    for lsn in 10..=30u64 {
        for (kind, target) in [("lsn", Target::Lsn(Lsn(lsn))), ("time", Target::Time(ts_of(lsn)))] {
            let p = plan(&repository(&store), target, None).await.unwrap();
            let dir = root.path().join(format!("{kind}-{lsn}"));
            let restored = restore(&repository(&store), &p, &dir).await.unwrap();
            let at = history.position(lsn);
            assert_eq!((restored.lsn, restored.ts, restored.epoch), (at.lsn, at.ts, at.epoch));
            assert_eq!((restored.records, restored.cluster), (lsn - 10, CLUSTER));
            assert!(restored.first_lsn.0 >= lsn + (1 << 32) && restored.timeline != T1);
            // The records 1 and 21 start an epoch and write no key.
            assert_eq!(records(&dir), (2..=lsn).filter(|l| *l != 21).collect::<Vec<_>>());
        }
    }
}

#[tokio::test]
async fn a_restore_leaves_no_temporary_files_and_never_writes_into_existing_data() {
    let (store, _) = archived().await;
    let root = tempfile::tempdir().unwrap();
    let p = plan(&repository(&store), Target::Latest, None).await.unwrap();
    let dir = root.path().join("data");
    let fs = Env::real().fs;
    fs.create_dir_all(&dir).unwrap();
    restore(&repository(&store), &p, &dir).await.unwrap();
    assert_eq!(fs.list(root.path()).unwrap(), ["data"]);
    assert!(!fs.exists(&dir.join("restoring")).unwrap());
    let error = restore(&repository(&store), &p, &dir).await.unwrap_err();
    assert!(error.to_string().contains("is not empty"), "{error}");
}

#[tokio::test]
async fn the_next_restore_continues_with_the_tables_of_a_failed_one() {
    let (store, _) = archived().await;
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let latest = plan(&repository(&store), Target::Latest, None).await.unwrap();
    let other = plan(&repository(&store), Target::Lsn(Lsn(25)), None).await.unwrap();
    let name = names(&store, "wal").await.pop().unwrap();
    damage(&store, &name, 230).await;
    assert!(matches!(restore(&repository(&store), &latest, &dir).await, Err(Error::Damaged { .. })));
    let fs = Env::real().fs;
    assert!(!dir.exists() && fs.exists(&root.path().join("data.restoring")).unwrap());
    // The tables are not needed any more. Another target can use them, too.
    for name in names(&store, "sst").await {
        remove(&store, &name).await;
    }
    let restored = restore(&repository(&store), &other, &dir).await.unwrap();
    assert!(restored.bytes < other.fetch_bytes());
    assert_eq!(fs.list(root.path()).unwrap(), ["data"]);
    assert_eq!(records(&dir), (2..=25).filter(|l| *l != 21).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_damaged_or_missing_object_fails_the_restore() {
    let (store, _) = archived().await;
    let root = tempfile::tempdir().unwrap();
    let p = plan(&repository(&store), Target::Latest, None).await.unwrap();
    let mut objects: Vec<String> = p.slices.iter().map(|p| p.name.to_string()).collect();
    objects.extend(names(&store, "sst").await);
    objects.extend(names(&store, "manifest").await);
    for (i, name) in objects.iter().enumerate() {
        let dir = root.path().join(i.to_string());
        damage(&store, name, 4).await;
        let error = restore(&repository(&store), &p, &dir).await.unwrap_err();
        assert!(error.to_string().contains(name.as_str()) && !dir.exists(), "{name}: {error}");
        damage(&store, name, 4).await;
    }
    // Each failure above leaves a directory for this plan, so that only the object can be the cause here.
    for (i, name) in objects.iter().enumerate() {
        remove(&store, name).await;
        let dir = root.path().join(i.to_string());
        assert!(restore(&repository(&store), &p, &dir).await.is_err() && !dir.exists(), "{name}");
    }
}

#[tokio::test]
async fn a_restore_that_differs_from_its_plan_fails() {
    let (store, history) = archived().await;
    let root = tempfile::tempdir().unwrap();
    let p = plan(&repository(&store), Target::Latest, None).await.unwrap();
    let mut other_base = p.clone();
    other_base.base.at = Position { chain: Chain([1; 16]), ..history.position(10) }.into();
    let mut too_short = p.clone();
    too_short.slices.pop();
    for (name, p) in [("other base", other_base), ("too short", too_short)] {
        let error = restore(&repository(&store), &p, &root.path().join(name)).await.unwrap_err();
        assert!(matches!(error, Error::Unverified(_)), "{name}: {error}");
    }
    let _bug = plant(Bug::RestoreStopsEarly);
    let error = restore(&repository(&store), &p, &root.path().join("data")).await.unwrap_err();
    assert!(matches!(error, Error::Unverified(_)) && !root.path().join("data").exists(), "{error}");
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn an_s3_bucket_can_be_used_as_a_repository() {
    let url = std::env::var("MAINSTAY_TEST_S3_URL").expect("set MAINSTAY_TEST_S3_URL; see tests/README.md");
    // Without credentials, a machine in a cloud would use those of its role.
    assert!(std::env::var_os("AWS_ACCESS_KEY_ID").is_some(), "MAINSTAY_TEST_S3_URL needs AWS_ACCESS_KEY_ID");
    archive_back_up_and_restore(&Repository::open(&url).unwrap()).await;
    super::parts::a_large_object_is_not_overwritten(&Repository::open(&url).unwrap()).await;
    let (bucket, rest) = url.trim_start_matches("s3://").split_once('/').unwrap();
    let missing = format!("s3://{bucket}-missing/{rest}");
    let error = Repository::open(&missing).unwrap().prepare_for(CLUSTER).await.unwrap_err().to_string();
    assert!(error.contains(&format!("{bucket}-missing")) && error.contains("NoSuchBucket"), "{error}");
}

#[tokio::test]
async fn a_directory_can_be_used_as_a_repository() {
    let root = tempfile::tempdir().unwrap();
    let url = format!("file://{}", root.path().join("repo").display());
    archive_back_up_and_restore(&Repository::open(&url).unwrap()).await;
}

pub(super) async fn archive_back_up_and_restore(repository: &Repository) {
    let root = tempfile::tempdir().unwrap();
    let history = History::new().epoch(1, 20);
    let committed = Watermark::new(Lsn(20));
    let archived = Watermark::default();
    let log = MemoryLog::new(&history);
    let mut archiver = crate::Archiver::new(repository.clone(), WRITER, log, committed, archived, super::options(400));
    super::drain(&mut archiver).await.unwrap();

    // A large table is uploaded and downloaded in parts.
    let large = opaque_checkpoint(&root.path().join("large"), history.position(3), &[(6, vec![8; 20 << 20])]);
    create_base(repository, &large, &WRITER, |_, _| ()).await.unwrap();
    assert!(copy_table(repository, CLUSTER, &large.tables[0], &root.path().join("table"), |_| ()).await.unwrap());

    base(repository, &history, 7, WRITER).await;
    let p = plan(repository, Target::Lsn(Lsn(13)), None).await.unwrap();
    let dir = root.path().join("data");
    assert_eq!(restore(repository, &p, &dir).await.unwrap().lsn, Lsn(13));
    assert_eq!(records(&dir), (2..=13).collect::<Vec<_>>());
}

#[tokio::test]
async fn transient_faults_do_not_stop_a_backup_or_a_restore() {
    for seed in 0..10 {
        let store = FaultStore::new(seed);
        let history = History::new().epoch(1, 20);
        archive_all(&store, &history, WRITER, 400).await;
        store.set(Faults { unavailable: 20, lost_reply: 10, phantom_conflict: 5, ..Faults::default() });
        base(&repository(&store), &history, 10, WRITER).await;
        let p = plan(&repository(&store), Target::Latest, None).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let root = tempfile::tempdir().unwrap();
        let restored = restore(&repository(&store), &p, &root.path().join("data")).await;
        assert_eq!(restored.unwrap_or_else(|e| panic!("seed {seed}: {e}")).lsn, Lsn(20), "seed {seed}");
    }
}

#[tokio::test]
async fn a_second_base_uploads_only_new_tables() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20);
    opaque_base(&store, history.position(10), WRITER).await;
    let second = opaque_base(&store, history.position(20), WRITER).await;
    assert_eq!((second.tables, second.uploaded_bytes), (2, b"table of 20".len() as u64));
    let bases = repository(&store).bases().await.unwrap();
    assert_eq!(bases.iter().map(|b| b.lsn.0).collect::<Vec<_>>(), [10, 20]);
}

#[tokio::test]
async fn a_table_with_a_wrong_hash_creates_no_base() {
    let store = FaultStore::new(1);
    for size in [100, (20 << 20) + 5] {
        let dir = tempfile::tempdir().unwrap();
        let mut source = opaque_checkpoint(dir.path(), Position::default(), &[(5, vec![7; size])]);
        source.tables[0].blake3[0] ^= 1;
        let error = create_base(&repository(&store), &source, &WRITER, |_, _| ()).await.unwrap_err();
        assert!(matches!(error, Error::Damaged { .. }), "{error}");
        assert!(names(&store, "base").await.is_empty() && names(&store, "sst").await.is_empty());
        source.tables[0].blake3[0] ^= 1;
        let first = AtomicU64::new(u64::MAX);
        let last = AtomicU64::new(0);
        let progress = |done, total| {
            first.fetch_min(done, Ordering::Relaxed);
            last.fetch_max(done, Ordering::Relaxed);
            assert_eq!(total, size as u64 + 8);
        };
        create_base(&repository(&store), &source, &WRITER, progress).await.unwrap();
        assert_eq!((first.into_inner(), last.into_inner()), (0, size as u64 + 8));
        for name in [names(&store, "base").await, names(&store, "sst").await].concat() {
            remove(&store, &name).await;
        }
    }
}

#[tokio::test]
async fn a_single_table_is_downloaded_and_verified() {
    let store = FaultStore::new(1);
    opaque_base(&store, History::new().epoch(1, 10).end(), WRITER).await;
    let root = tempfile::tempdir().unwrap();
    let bytes = b"table one";
    let table = TableFile { id: 1, bytes: bytes.len() as u64, blake3: *blake3::hash(bytes).as_bytes(), entries: 0 };
    let to = |name: &str| root.path().join(name);
    assert!(copy_table(&repository(&store), CLUSTER, &table, &to("a"), |_| ()).await.unwrap());
    let fs = Env::real().fs;
    assert_eq!(mainstay_engine::fs::read_file(&*fs, &to("a"), 100).unwrap(), bytes);
    let other = TableFile { blake3: [7; 32], ..table };
    assert!(!copy_table(&repository(&store), CLUSTER, &other, &to("b"), |_| ()).await.unwrap());
    let foreign = copy_table(&repository(&store), ClusterId(77), &table, &to("c"), |_| ()).await;
    assert!(matches!(foreign, Err(Error::ForeignCluster { .. })), "{foreign:?}");
    let short = TableFile { bytes: 3, ..table };
    let wrong_size = copy_table(&repository(&store), CLUSTER, &short, &to("d"), |_| ()).await;
    assert!(matches!(wrong_size, Err(Error::Damaged { .. })), "{wrong_size:?}");
    assert_eq!(fs.list(root.path()).unwrap(), ["a"]);
    let hash = ContentHash(table.blake3).to_string();
    let name = names(&store, "sst").await.into_iter().find(|n| n.contains(&hash)).unwrap();
    damage(&store, &name, 3).await;
    let damaged = copy_table(&repository(&store), CLUSTER, &table, &to("e"), |_| ()).await;
    assert!(matches!(damaged, Err(Error::Damaged { .. })), "{damaged:?}");
}

/// After a failed sync, data may be lost even if it can still be read.
#[tokio::test]
async fn a_failed_sync_fails_the_restore() {
    let (store, _) = archived().await;
    let p = plan(&repository(&store), Target::Latest, None).await.unwrap();
    let dir = Path::new("/here/data");
    for class in [OpClass::SyncData, OpClass::SyncDir] {
        for kind in [FaultKind::Eio, FaultKind::NoSpace] {
            for nth in 1.. {
                let fs = SimFs::new(nth);
                let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), nth);
                fs.fail_nth(class, nth, kind);
                let Err(error) = restore(&repository_with(&store, env.clone()), &p, dir).await else {
                    assert!(nth > 5, "{class:?} {kind:?}: only {nth} syncs");
                    break;
                };
                // The engine ends the process if its own data cannot be synced. A full disk is not fatal while it creates an
                // empty log segment.
                let is_expected = match error {
                    Error::NotSynced { .. } | Error::Engine(mainstay_engine::Error::DiskFull { .. }) => {
                        fatal.messages().is_empty()
                    }
                    Error::Engine(_) => fatal.messages().len() == 1,
                    _ => false,
                };
                assert!(is_expected, "{class:?} {kind:?} {nth}: {error}, {:?}", fatal.messages());
                assert!(!env.fs.exists(dir).unwrap(), "{class:?} {kind:?} {nth}");
            }
        }
    }
}

#[tokio::test]
async fn a_failed_sync_of_a_single_table_ends_the_process() {
    let store = FaultStore::new(1);
    opaque_base(&store, History::new().epoch(1, 10).end(), WRITER).await;
    let bytes = b"table one";
    let table = TableFile { id: 1, bytes: bytes.len() as u64, blake3: *blake3::hash(bytes).as_bytes(), entries: 0 };
    for kind in [FaultKind::Eio, FaultKind::NoSpace] {
        let fs = SimFs::new(1);
        let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1);
        fs.fail_nth(OpClass::SyncData, 1, kind);
        let result = copy_table(&repository_with(&store, env), CLUSTER, &table, Path::new("/copy"), |_| ()).await;
        assert!(matches!(result, Err(Error::Engine(mainstay_engine::Error::Stopped(_)))), "{result:?}");
        let messages = fatal.messages();
        assert!(messages.len() == 1 && messages[0].contains("cannot sync /copy"), "{messages:?}");
    }
}
