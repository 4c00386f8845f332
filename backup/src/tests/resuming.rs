//! Tests of restores that cannot finish: they end early, leave no pin, and the next one continues.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::OpenMode;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Env, Lsn, Options};

use super::{archive_all, base};
use crate::error::Error;
use crate::restore::RestorePhase;
use crate::testing::{FaultStore, History, WRITER, names, remove, repository, repository_with};
use crate::{RemoteTables, RestoreOptions, RestorePlan, Target, execute, plan};

const RECORDS: u64 = 1200;

/// Returns a repository with a base backup of the first ten records.
async fn archived(history: &History) -> (Arc<FaultStore>, RestorePlan) {
    let store = FaultStore::new(1);
    archive_all(&store, history, WRITER, 3000).await;
    base(&repository(&store), history, 10, WRITER).await;
    let plan = plan(&repository(&store), Target::Latest, None).await.unwrap();
    (store, plan)
}

fn options(instant: bool) -> RestoreOptions {
    RestoreOptions { engine: Options::tiny(), instant, ..RestoreOptions::default() }
}

/// Starts a restore, and stops it after two thirds of the records.
async fn interrupt(store: &Arc<FaultStore>, plan: &RestorePlan, dir: &Path, instant: bool) {
    let mut options = options(instant);
    let stop = options.stop.clone();
    options.progress = Arc::new(move |phase, done, total| {
        if phase == RestorePhase::Replay && done > total / 3 * 2 {
            stop.cancel();
        }
    });
    let error = execute(&repository(store), plan, dir, &options).await.unwrap_err();
    assert!(error.to_string().contains("the restore was stopped") && !dir.exists(), "{error}");
    assert_eq!(names(store, "pin").await, [""; 0]);
}

/// Checks that a restored store has the content of `history` up to `lsn`.
fn check(store: &Arc<FaultStore>, dir: &Path, history: &History, lsn: u64) {
    let remote = RemoteTables::open(&Env::real(), dir, |_| Ok(repository(store))).unwrap();
    let env = remote.map_or_else(Env::real, |remote| Env { fs: Arc::new(remote), ..Env::real() });
    let data = Store::open(env, dir, &Options::tiny()).unwrap();
    let expected = history.content(Lsn(lsn));
    for key in (1..=RECORDS).map(|n| n.to_string()) {
        let found = data
            .get(Keyspace::USER, key.as_bytes())
            .unwrap()
            .map(|value| Value::decode(&value.envelope).unwrap().data.to_vec());
        assert_eq!(found, expected.get(&key).map(|value| value.clone().into_bytes()), "{key}");
    }
}

#[tokio::test]
async fn the_next_restore_continues_the_replay() {
    let history = History::new().epoch(1, RECORDS);
    for instant in [false, true] {
        let (store, plan) = archived(&history).await;
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        interrupt(&store, &plan, &dir, instant).await;
        remove(&store, &plan.slices[1].name.to_string()).await;
        let restored = execute(&repository(&store), &plan, &dir, &options(instant)).await.unwrap();
        assert_eq!((restored.lsn, restored.records), (Lsn(RECORDS), RECORDS - 10));
        check(&store, &dir, &history, RECORDS);
    }
}

#[tokio::test]
async fn tables_that_were_damaged_meanwhile_are_not_used() {
    let history = History::new().epoch(1, RECORDS);
    let (store, plan) = archived(&history).await;
    for is_of_base in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        interrupt(&store, &plan, &dir, false).await;
        let fs = Env::real().fs;
        let tables = root.path().join("data.restoring/tables");
        let of_base = |name: &String| plan.base.tables.iter().any(|t| name.starts_with(&format!("{:032x}", t.id.0)));
        for name in fs.list(&tables).unwrap().iter().filter(|name| of_base(name) == is_of_base) {
            fs.open(&tables.join(name), OpenMode::Write).unwrap().write_all_at(b"damage", 20).unwrap();
        }
        execute(&repository(&store), &plan, &dir, &options(false)).await.unwrap();
        check(&store, &dir, &history, RECORDS);
    }
}

#[tokio::test]
async fn a_replay_starts_again_for_an_earlier_target_other_records_or_the_other_kind_of_restore() {
    let history = History::new().epoch(1, RECORDS);
    let (store, latest) = archived(&history).await;
    let earlier = plan(&repository(&store), Target::Lsn(Lsn(50)), None).await.unwrap();
    let other = history.cut(20).fork(1, RECORDS - 20);
    let (other_store, mut forked) = archived(&other).await;
    // Only the records tell the two plans apart.
    forked.base = latest.base.clone();
    for name in [names(&store, "sst").await, names(&store, "manifest").await].concat() {
        crate::testing::replace(&other_store, &name, &crate::testing::contents(&store).await[&name]).await;
    }
    for (from, plan, history, was_instant, instant) in [
        (&store, &earlier, &history, false, false),
        (&store, &earlier, &history, true, true),
        (&other_store, &forked, &other, false, false),
        (&store, &latest, &history, true, false),
    ] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        interrupt(&store, &latest, &dir, was_instant).await;
        execute(&repository(from), plan, &dir, &options(instant)).await.unwrap();
        check(from, &dir, history, plan.landing_lsn.0);
    }
}

#[tokio::test]
async fn a_disk_that_is_too_small_is_refused_before_the_download() {
    let (store, plan) = archived(&History::new().epoch(1, 30)).await;
    let dir = Path::new("/here/data");
    let Options { segment_bytes, disk_reserve_bytes, .. } = Options::tiny();
    for (instant, margin) in [(false, segment_bytes), (true, segment_bytes + disk_reserve_bytes)] {
        let fs = SimFs::new(1);
        let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1);
        let repository = repository_with(&store, env.clone());
        fs.set_room(Path::new("/here"), plan.bytes_of(|_| true) + margin);
        let error = execute(&repository, &plan, dir, &options(instant)).await.unwrap_err();
        assert!(matches!(error, Error::Directory { .. }) && error.to_string().contains("of free space"), "{error}");
        let written = env.fs.list(Path::new("/here/data.restoring/tables")).unwrap();
        assert!(!written.iter().any(|name| name.contains(".table")), "{written:?}");
        assert_eq!(names(&store, "pin").await, [""; 0]);
        fs.set_room(Path::new("/here"), plan.fetch_bytes() + margin);
        execute(&repository, &plan, dir, &options(instant)).await.unwrap();
    }
}

#[tokio::test]
async fn an_instant_restore_fails_if_its_log_leaves_no_room_for_the_tables() {
    let (store, plan) = archived(&History::new().epoch(1, 30)).await;
    let fs = SimFs::new(1);
    let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1);
    let progress = Arc::new(move |_, _, _| fs.set_room(Path::new("/here"), 100));
    let options = RestoreOptions { progress, ..options(true) };
    let repository = repository_with(&store, env);
    let error = execute(&repository, &plan, Path::new("/here/data"), &options).await.unwrap_err();
    assert!(error.to_string().contains("until all tables are fetched"), "{error}");
    assert!(repository.restore_points().await.unwrap().is_empty());
}
