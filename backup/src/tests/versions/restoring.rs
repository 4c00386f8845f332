//! Tests of single restores and copies as of an earlier time: what they cost, and what they say.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::{CommitTs, Env, Epoch, Lsn};
use object_store::ObjectStoreExt;
use object_store::path::Path;

use super::store::SECOND;
use super::world::{World, restored_keys};
use crate::names::{ObjectName, WalName};
use crate::repository::access::RetryPolicy;
use crate::repository::versions::ObjectLoss;
use crate::restore::plan::{IntactState, last_intact, plan_with_versions};
use crate::testing::{FaultStore, T1, contents, names, range_of};
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope};
use crate::{Error, Repository, RestoreOptions, Result, Target, execute, plan, verify};

/// Returns a cluster with a base backup, and `objects` log objects both before and after it.
async fn archived(objects: usize) -> World {
    let mut world = World::new(1, false, true).await;
    for n in 0..2 * objects {
        world.write();
        world.archive().await;
        if n + 1 == objects {
            world.back_up().await;
        }
    }
    world
}

async fn delete(world: &World, names: impl IntoIterator<Item = impl AsRef<str>>) {
    for name in names {
        world.store.delete(&Path::from(name.as_ref())).await.unwrap();
    }
}

async fn requests_of_restore(world: &World, repository: Repository) -> usize {
    world.store.requests.store(0, Ordering::Relaxed);
    assert_eq!(restored_keys(repository).await.unwrap().len(), world.confirmed.len());
    world.store.requests.load(Ordering::Relaxed)
}

/// Adds the versions of 20,000 log objects that were written and deleted, all with this record.
async fn add_deleted_log(world: &World, last: u64) {
    for first in 1..=20_000 {
        let name = format!("{}.{first}", WalName::new(T1, Epoch(1), Lsn(last), Lsn(last)));
        world.store.add(&name, Some(Bytes::new())).await;
        world.store.add(&name, None).await;
    }
}

async fn copy(from: &Repository, to: &Repository) -> Result<()> {
    let copier = Copier::start(from, to, None, CopyScope::All, CopyProgress::default()).await?;
    copier.copy_log().await.and(copier.copy_bases().await).and(copier.check().await)
}

#[tokio::test(start_paused = true)]
async fn a_restore_sends_at_most_twice_the_requests_and_none_for_older_versions_of_the_log() {
    for objects in [1, 100] {
        let mut world = archived(objects).await;
        world.fail_over().await;
        world.take_over().await;
        let ordinary = requests_of_restore(&world, world.open()).await;
        let time = world.store.pass(1).await;
        delete(&world, names(&world.store.current, "").await).await;
        let as_of = requests_of_restore(&world, world.open_at(time).await).await;
        println!("{objects} log objects: {as_of} requests instead of {ordinary}");
        assert!(as_of <= 2 * ordinary, "{as_of} requests instead of {ordinary}");
        add_deleted_log(&world, 1).await;
        assert_eq!(requests_of_restore(&world, world.open_at(time).await).await, as_of);
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_may_pass_later_versions_for_many_minutes() {
    let world = archived(3).await;
    let time = world.store.pass(1).await;
    add_deleted_log(&world, 1000).await;
    *world.store.page_time.lock() = Duration::from_secs(5);
    assert_eq!(restored_keys(world.open_at(time).await).await.unwrap().len(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_time_after_the_log_lost_its_end_is_refused_with_a_better_one() {
    let world = archived(3).await;
    let began = world.store.pass(1).await;
    let last = names(&world.store.current, "wal").await.pop().unwrap();
    delete(&world, [&last]).await;
    let late = world.open_at(world.store.pass(500).await).await;
    let end = range_of(&last).start() - 1;
    let store = FaultStore::new(1);
    let target = Repository::in_store(store, "memory://copy", Env::real(), RetryPolicy::default(), None);
    for refused in [
        plan(&late, Target::Latest, None).await.map(drop),
        plan(&late, Target::Before("write 003"), None).await.map(drop),
        copy(&late, &target).await,
    ] {
        let text = refused.unwrap_err().to_string();
        let says = [&last, "was deleted at 1970-04-11T00:00:02Z", &format!("--to-lsn {end}")];
        assert!(says.iter().all(|part| text.contains(part)), "{text}");
    }
    assert!(matches!(target.verify_owner(None).await, Err(Error::NoRepository(_))));
    assert_eq!(verify(&late, 1.0, |_, _| ()).await.unwrap().findings.len(), 1);
    plan(&late, Target::Lsn(Lsn(end)), None).await.unwrap();
    let IntactState { time: found, plan } = last_intact(&late, world.store.now(), Target::Latest, None).await.unwrap();
    assert_eq!((found, plan.landing_lsn.0), (began, *range_of(&last).end()));
    copy(&world.open_at(found).await, &target).await.unwrap();
    assert_eq!(restored_keys(target).await.unwrap().len(), 6);
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_restore_says_what_the_versions_show() {
    let mut world = archived(3).await;
    let now = async |world: &World| plan_with_versions(&world.open(), Target::Latest, None, None).await.unwrap();
    world.take_over().await;
    let intact = now(&world).await;
    assert!(intact.problems.is_empty() && intact.notes.is_empty(), "{intact}");
    world.store.pass(1).await;
    let of_newest = |name: &String| name.contains(&intact.timeline.to_string()) || name.starts_with("owner/");
    let newest: Vec<_> = names(&world.store.current, "").await.into_iter().filter(of_newest).collect();
    for lost in [newest, names(&world.store.current, "wal").await] {
        delete(&world, lost).await;
        let shorter = now(&world).await;
        assert!(matches!(&shorter.problems[..], [what] if what.contains("was deleted at")), "{shorter}");
        assert!(verify(&world.open(), 1.0, |_, _| ()).await.unwrap().findings.iter().any(|f| f.object == "wal/"));
    }
    let document = contents(&world.store.current).await.remove("repo.json").unwrap();
    delete(&world, ["repo.json"]).await;
    world.store.put(&Path::from("repo.json"), document.into()).await.unwrap();
    assert!(now(&world).await.notes[0].contains("an earlier repo.json was deleted at"));
}

#[tokio::test(start_paused = true)]
async fn the_search_passes_times_at_which_a_table_was_missing() {
    let world = archived(3).await;
    let began = world.store.pass(1).await;
    delete(&world, names(&world.store.current, "sst").await).await;
    let deleted = world.store.pass(77).await;
    delete(&world, ["repo.json"]).await;
    world.store.pass(1000).await;
    assert_eq!(world.open().loss_of(ObjectName::Repo).await, Some(ObjectLoss::Deleted(Some(deleted))));
    assert_eq!(last_intact(&world.open(), deleted, Target::Latest, None).await.unwrap().time, began);
    assert!(last_intact(&world.open(), CommitTs(began.0 - SECOND), Target::Latest, None).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_search_prefers_an_earlier_time_with_the_same_writes() {
    let world = archived(3).await;
    let began = world.store.pass(1).await;
    delete(&world, names(&world.store.current, "base").await).await;
    let late = world.store.pass(77).await;
    assert!(plan(&world.open_at(late).await, Target::Latest, None).await.unwrap().base.is_empty());
    assert_eq!(last_intact(&world.open(), late, Target::Latest, None).await.unwrap().time, began);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_repository_does_not_count_against_the_next_one_at_its_place() {
    let mut old = archived(3).await;
    old.take_over().await;
    let mut world = World::new(2, false, false).await;
    for name in names(&old.store.current, "wal").await.iter().filter(|name| !name.contains(&T1.to_string())) {
        world.store.add(name, Some(Bytes::new())).await;
        world.store.add(name, None).await;
    }
    world.write();
    world.archive().await;
    let past = world.open_at(world.store.pass(1).await).await;
    assert_eq!(verify(&past, 1.0, |_, _| ()).await.unwrap().findings, []);
    assert_eq!(restored_keys(past).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn nothing_that_would_write_or_outlast_the_command_accepts_an_earlier_time() {
    let world = archived(1).await;
    let past = world.open_at(world.store.pass(1).await).await;
    let changes = world.store.changes.load(Ordering::Relaxed);
    let plan = plan(&past, Target::Latest, None).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let instant = RestoreOptions { instant: true, ..RestoreOptions::default() };
    assert!(matches!(execute(&past, &plan, dir.path(), &instant).await, Err(Error::Option { .. })));
    assert!(matches!(copy(&past, &world.open()).await, Err(Error::NoCopy { .. })));
    assert!(past.pin("a test writes").await.unwrap_err().to_string().contains("cannot be changed"));
    assert_eq!(world.store.changes.load(Ordering::Relaxed), changes);
    let elsewhere = Repository::open("file:///var/backups").unwrap().at(CommitTs(SECOND)).unwrap_err();
    assert!(elsewhere.to_string().contains("only from s3://"), "{elsewhere}");
}

#[tokio::test(start_paused = true)]
async fn names_that_are_no_paths_are_skipped() {
    let world = archived(2).await;
    for name in ["base//notes.txt", "timeline/../x", "fence/\u{1}"] {
        world.store.add(name, Some(Bytes::new())).await;
    }
    let past = world.open_at(world.store.pass(1).await).await;
    assert_eq!(restored_keys(past).await.unwrap().len(), world.confirmed.len());
}
