//! Tests of repositories into which two clusters wrote at the same time, such as production and a trial.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::clock::SimClock;
use mainstay_engine::{CommitTs, Env, Lsn, TimelineId};

use super::{archive_all, archive_into, opaque_base, primary};
use crate::error::Error;
use crate::restore::follow::ArchiveTail;
use crate::restore::plan::{Target, coverage, coverage_of, plan};
use crate::testing::{CLUSTER, FaultStore, History, T1, WRITER, repository, repository_with};
use crate::{Result, WriterId};

const TRIAL: TimelineId = TimelineId(0x72);
const LATER: TimelineId = TimelineId(0x73);
const JUMP: u64 = 1 << 32;
const MINUTE: Duration = Duration::from_secs(60);

/// Production writes the records 1 to 40. Then a trial continues record 30.
async fn with_trial(store: &Arc<FaultStore>) -> History {
    let production = History::new().epoch(1, 40);
    opaque_base(store, production.position(5), WRITER).await;
    archive_all(store, &production, WRITER, 400).await;
    store.advance(MINUTE);
    let trial = production.cut(30).timeline(2, TRIAL, T1, 30 + JUMP).epoch(2, 10);
    archive_all(store, &trial.from(30), WriterId { timeline: TRIAL, ..primary(2) }, 400).await;
    production
}

async fn chosen(store: &Arc<FaultStore>) -> Result<TimelineId> {
    plan(&repository(store), Target::Latest, None).await.map(|p| p.timeline)
}

fn assert_asks<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    let text = error.to_string();
    // The trial began and ended one minute after the start of the store's clock, and production a minute later.
    let names = [format!("--timeline {T1}"), format!("--timeline {TRIAL}")];
    assert!(matches!(error, Error::Ambiguous(_)) && names.iter().all(|n| text.contains(n)), "{text}");
    assert!(text.contains(&format!("{T1} was last written at 1970-01-01T00:02:01")), "{text}");
    assert!(text.contains(&format!("{TRIAL} at 1970-01-01T00:01:01")), "{text}");
}

#[tokio::test]
async fn a_restore_asks_if_an_older_timeline_was_still_written() {
    let store = FaultStore::new(1);
    let production = with_trial(&store).await;
    assert_eq!(chosen(&store).await.unwrap(), TRIAL);
    store.advance(MINUTE);
    let production = production.epoch(1, 5);
    archive_all(&store, &production, WRITER, 400).await;

    let repository = repository(&store);
    assert_asks(chosen(&store).await);
    assert_asks(plan(&repository, Target::Before("44"), None).await);
    assert_asks(coverage(&repository, CommitTs(0)).await);
    for (timeline, last) in [(T1, 45), (TRIAL, 39 + JUMP + 1)] {
        let p = plan(&repository, Target::Latest, Some(timeline)).await.unwrap();
        assert_eq!((p.timeline, p.landing_lsn), (timeline, Lsn(last)));
    }
    assert_eq!(coverage_of(&repository, Some(T1), CommitTs(0), &Default::default()).await.unwrap().bases.len(), 1);

    // A cluster that was restored from production after both had ended continues it.
    store.advance(MINUTE);
    let restored = production.timeline(3, LATER, T1, 45 + JUMP).epoch(3, 5);
    archive_all(&store, &restored.from(45), WriterId { timeline: LATER, ..primary(3) }, 400).await;
    assert_eq!(chosen(&store).await.unwrap(), LATER);
}

#[tokio::test]
async fn a_base_backup_shows_that_a_timeline_is_still_written() {
    let store = FaultStore::new(1);
    let production = with_trial(&store).await;
    store.advance(MINUTE);
    opaque_base(&store, production.end(), WRITER).await;
    assert_asks(chosen(&store).await);
}

/// Copying a repository gives all objects new times, in any order.
#[tokio::test]
async fn the_times_of_a_copy_do_not_count() {
    let store = FaultStore::new(1);
    store.advance(Duration::from_micros(Env::real().clock.wall().0) + 120 * MINUTE);
    let production = with_trial(&store).await;
    store.advance(MINUTE);
    let objects = crate::testing::names(&store, "wal").await;
    for name in &objects {
        crate::testing::touch(&store, name);
    }
    assert_eq!(chosen(&store).await.unwrap(), TRIAL);
    // The content of this document says that production went on.
    archive_all(&store, &production.epoch(2, 1), primary(2), 400).await;
    assert!(matches!(chosen(&store).await, Err(Error::Ambiguous(_))));
}

#[tokio::test]
async fn a_copy_that_is_made_at_once_is_recognized_too() {
    let store = FaultStore::new(1);
    let clock = SimClock::new(CommitTs(1_000_000));
    let node = repository_with(&store, Env { clock: Arc::clone(&clock) as _, ..Env::real() });
    let pass = |time| (store.advance(time), clock.advance(time));
    let old = History::new().epoch(1, 10);
    archive_into(&node, &old, WRITER).await;
    pass(MINUTE);
    let old = old.pause(MINUTE).epoch(1, 10);
    archive_into(&node, &old, WRITER).await;
    pass(MINUTE);
    let new = old.cut(15).pause(2 * MINUTE).timeline(2, LATER, T1, 15 + JUMP);
    archive_into(&node, &new.from(15), WriterId { timeline: LATER, ..primary(2) }).await;
    pass(MINUTE);
    store.tick();
    crate::testing::names(&store, "").await.iter().for_each(|name| crate::testing::touch(&store, name));
    assert_eq!(chosen(&store).await.unwrap(), LATER);
}

#[tokio::test]
async fn a_standby_asks_if_its_timeline_and_a_newer_one_are_written() {
    let store = FaultStore::new(1);
    let production = with_trial(&store).await;
    let tail = || ArchiveTail::new(repository(&store), CLUSTER, T1);
    let ended = tail().next(Lsn(40)).await;
    assert!(matches!(ended, Err(Error::Superseded { newer: TRIAL, .. })), "{ended:?}");
    store.advance(MINUTE);
    archive_all(&store, &production.epoch(1, 5), WRITER, 400).await;
    assert!(!tail().next(Lsn(40)).await.unwrap().is_empty());
    assert_asks(tail().next(Lsn(45)).await);
    assert!(tail().named().next(Lsn(45)).await.unwrap().is_empty());
}
