//! Tests of restore plans: targets, gaps, forks and timelines.

use std::sync::Arc;

use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::{archive_all, opaque_base, primary};
use crate::WriterId;
use crate::catalog::Catalog;
use crate::catalog::latest::choose_timeline;
use crate::error::Error;
use crate::restore::plan::{RestorePlan, Target, TargetMatch, plan};
use crate::testing::{FaultStore, History, T1, WRITER, names, range_of, remove, repository, ts_of};

async fn plan_for(store: &Arc<FaultStore>, target: Target<'_>) -> crate::Result<RestorePlan> {
    plan(&repository(store), target, None).await
}

/// A repository with a base backup at LSN 10 and an archive of the records 1 to 60 in small objects.
async fn archived() -> (Arc<FaultStore>, History) {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30).epoch(2, 30);
    archive_all(&store, &history, primary(2), 400).await;
    opaque_base(&store, history.position(10), WRITER).await;
    (store, history)
}

#[tokio::test]
async fn every_target_selects_its_record() {
    let (store, history) = archived().await;
    let p = plan_for(&store, Target::Latest).await.unwrap();
    assert_eq!((p.landing_lsn, p.landing_ts, p.answer, p.records), (Lsn(60), ts_of(60), TargetMatch::EndOfArchive, 50));
    for lsn in 10..=60 {
        let p = plan_for(&store, Target::Lsn(Lsn(lsn))).await.unwrap();
        assert_eq!((p.landing_lsn, p.landing_ts, p.records), (Lsn(lsn), history.position(lsn).ts, lsn - 10));
        let t = plan_for(&store, Target::Time(ts_of(lsn))).await.unwrap();
        assert_eq!(
            (t.landing_lsn, t.landing_ts, t.answer),
            (Lsn(lsn), ts_of(lsn), TargetMatch::Exact),
            "time of {lsn}"
        );
    }
    for lsn in 10..60 {
        let between = CommitTs(ts_of(lsn).0 + 3);
        let t = plan_for(&store, Target::Time(between)).await.unwrap();
        assert_eq!((t.landing_lsn, t.answer), (Lsn(lsn), TargetMatch::Idle { next_ts: ts_of(lsn + 1) }), "after {lsn}");
    }
}

#[tokio::test]
async fn a_target_outside_the_window_is_rejected_with_the_window() {
    let (store, _) = archived().await;
    for target in [Target::Time(CommitTs(ts_of(60).0 + 1)), Target::Lsn(Lsn(61))] {
        let error = plan_for(&store, target).await.unwrap_err();
        assert!(matches!(error, Error::AfterArchive { .. }) && error.to_string().contains("LSN 60"), "{error}");
    }
    // The log alone restores the moments before the first base backup, as long as it has the first record.
    assert!(plan_for(&store, Target::Lsn(Lsn(9))).await.unwrap().base.is_empty());
    let error = plan_for(&store, Target::Time(CommitTs(ts_of(1).0 - 1))).await.unwrap_err();
    assert!(matches!(error, Error::BeforeWindow { .. }) && error.to_string().contains("LSN 1 "), "{error}");
    remove(&store, &names(&store, "wal").await[0]).await;
    for target in [Target::Time(CommitTs(ts_of(10).0 - 1)), Target::Lsn(Lsn(9))] {
        let error = plan_for(&store, target).await.unwrap_err();
        assert!(matches!(error, Error::BeforeWindow { .. }) && error.to_string().contains("LSN 10"), "{error}");
    }
}

#[tokio::test]
async fn a_gap_is_reported_for_every_kind_of_target() {
    let (whole, _) = archived().await;
    let objects = names(&whole, "wal").await;
    for name in &objects {
        let (store, _) = archived().await;
        remove(&store, name).await;
        let first = *range_of(name).start();
        let last = *range_of(name).end();
        let assert_gap = |r: crate::Result<RestorePlan>| match r {
            Err(Error::Gap { missing }) => {
                assert_eq!((missing[0].first.0, missing[0].last.0), (first.max(11), last), "{name}");
            }
            other => panic!("gap at {first}-{last}: {other:?}"),
        };
        let needed = last > 10;
        if last == 60 {
            // After the last object there is no gap: the archive just ends earlier.
            let p = plan_for(&store, Target::Latest).await.unwrap();
            assert_eq!(p.landing_lsn, Lsn(first - 1));
            assert!(matches!(plan_for(&store, Target::Lsn(Lsn(60))).await, Err(Error::AfterArchive { .. })));
            continue;
        }
        if !needed {
            plan_for(&store, Target::Latest).await.unwrap();
            continue;
        }
        assert_gap(plan_for(&store, Target::Latest).await);
        assert_gap(plan_for(&store, Target::Lsn(Lsn(60))).await);
        assert_gap(plan_for(&store, Target::Time(ts_of(60))).await);
        // The last record before this time may be in the gap.
        assert_gap(plan_for(&store, Target::Time(CommitTs(ts_of(last).0 + 3))).await);
        if first > 11 {
            let before = plan_for(&store, Target::Lsn(Lsn(first - 1))).await.unwrap();
            assert_eq!(before.landing_lsn, Lsn(first - 1));
            let before = plan_for(&store, Target::Time(ts_of(first - 1))).await.unwrap();
            assert_eq!(before.landing_lsn, Lsn(first - 1));
        }
    }
}

/// A base backup after the end of the archive shows that the log continued, so the records in between are missing.
#[tokio::test]
async fn a_time_between_the_end_of_the_archive_and_a_later_base_is_rejected() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 60);
    archive_all(&store, &history.cut(30), WRITER, 400).await;
    opaque_base(&store, history.position(10), WRITER).await;
    opaque_base(&store, history.position(45), WRITER).await;
    for ts in [CommitTs(ts_of(30).0 + 3), ts_of(31), ts_of(44), CommitTs(ts_of(44).0 + 3)] {
        match plan_for(&store, Target::Time(ts)).await {
            Err(Error::NotArchived { next, .. }) => assert_eq!(next, Lsn(31), "{ts}"),
            other => panic!("{ts}: {other:?}"),
        }
    }
    assert!(matches!(plan_for(&store, Target::Lsn(Lsn(35))).await, Err(Error::NotArchived { next: Lsn(31), .. })));
    for (ts, lsn) in [(ts_of(30), 30), (ts_of(29), 29), (ts_of(45), 45)] {
        let p = plan_for(&store, Target::Time(ts)).await.unwrap();
        assert_eq!((p.landing_lsn, p.answer), (Lsn(lsn), TargetMatch::Exact), "{ts}");
    }
    // A base backup right after the end of the archive leaves no gap.
    opaque_base(&store, history.position(31), WRITER).await;
    let p = plan_for(&store, Target::Time(CommitTs(ts_of(30).0 + 3))).await.unwrap();
    assert_eq!((p.landing_lsn, p.answer), (Lsn(30), TargetMatch::Idle { next_ts: ts_of(31) }));
}

#[tokio::test]
async fn the_newest_base_before_the_target_is_used_so_that_one_after_a_gap_helps() {
    let (store, history) = archived().await;
    opaque_base(&store, history.position(40), primary(2)).await;
    assert_eq!(plan_for(&store, Target::Lsn(Lsn(39))).await.unwrap().base.at.lsn, Lsn(10));
    assert_eq!(plan_for(&store, Target::Time(ts_of(40))).await.unwrap().base.at.lsn, Lsn(40));
    let gap = names(&store, "wal").await.into_iter().find(|n| range_of(n).contains(&25)).unwrap();
    remove(&store, &gap).await;
    assert_eq!(plan_for(&store, Target::Latest).await.unwrap().records, 20);
    assert!(matches!(plan_for(&store, Target::Lsn(Lsn(35))).await, Err(Error::Gap { .. })));
}

#[tokio::test]
async fn a_base_that_a_deposed_primary_took_after_the_next_epoch_is_ignored() {
    let (store, history) = archived().await;
    let deposed = history.cut(30).fork(1, 8);
    opaque_base(&store, deposed.position(35), primary(1)).await;
    assert_eq!(plan_for(&store, Target::Lsn(Lsn(38))).await.unwrap().base.at.lsn, Lsn(10));
}

const T2: TimelineId = TimelineId(0x72);
const T3: TimelineId = TimelineId(0x73);
const T4: TimelineId = TimelineId(0x74);
const JUMP: u64 = 1 << 32;

/// Archives T1 with the records 1 to 60, T2 from T1 at 40, T3 from T2, and T4 from T1 at 20.
async fn four_timelines() -> (Arc<FaultStore>, Vec<(TimelineId, History)>) {
    let store = FaultStore::new(1);
    let t1 = History::new().epoch(1, 60);
    let t2 = t1.cut(40).timeline(2, T2, T1, 40 + JUMP).epoch(2, 20);
    let t3 = t2.cut(50 + JUMP).timeline(3, T3, T2, 50 + 2 * JUMP).epoch(3, 20);
    let t4 = t1.cut(20).timeline(4, T4, T1, 20 + JUMP).epoch(4, 20);
    opaque_base(&store, t1.position(5), WRITER).await;
    archive_all(&store, &t1, WRITER, 400).await;
    let logs = [(T2, &t2, 40, 2), (T3, &t3, 50 + JUMP, 3), (T4, &t4, 20, 4)];
    for (timeline, history, fork, e) in logs {
        store.advance(std::time::Duration::from_secs(1));
        archive_all(&store, &history.from(fork), WriterId { timeline, ..primary(e) }, 400).await;
    }
    (store, vec![(T1, t1), (T2, t2), (T3, t3), (T4, t4)])
}

#[tokio::test]
async fn the_lsns_that_a_new_timeline_skips_are_not_a_gap() {
    let (store, histories) = four_timelines().await;
    let (timeline, t2) = &histories[1];
    let start = t2.position(40 + JUMP);
    opaque_base(&store, start, WriterId { timeline: *timeline, ..primary(2) }).await;
    for name in names(&store, &format!("wal/{timeline}")).await {
        remove(&store, &name).await;
    }
    let between = CommitTs(start.ts.0 - 1);
    assert!(between > t2.position(40).ts);
    let p = plan(&repository(&store), Target::Time(between), Some(*timeline)).await.unwrap();
    assert_eq!((p.landing_lsn, p.answer), (Lsn(40), TargetMatch::Idle { next_ts: start.ts }));
}

#[tokio::test]
async fn each_timeline_restores_its_own_history() {
    let (store, histories) = four_timelines().await;
    for (timeline, history) in &histories {
        let p = plan(&repository(&store), Target::Latest, Some(*timeline)).await.unwrap();
        let lsns: Vec<u64> = p.slices.iter().flat_map(|p| p.from.0..=p.to.0).collect();
        assert_eq!(lsns, history.lsns()[5..], "timeline {timeline}");
        assert_eq!((p.landing_timeline, p.next_epoch.0), (*timeline, 5));
    }
    // A target before the fork is on the parent timeline.
    let p = plan(&repository(&store), Target::Lsn(Lsn(15)), Some(T4)).await.unwrap();
    assert_eq!((p.timeline, p.landing_timeline), (T4, T1));
    // The default is the newest timeline.
    let p = plan_for(&store, Target::Latest).await.unwrap();
    assert_eq!((p.timeline, p.newer_timeline), (T4, None));
    let p = plan(&repository(&store), Target::Latest, Some(T1)).await.unwrap();
    assert!(p.to_string().contains(&format!("timeline {T4} is newer")), "{p}");
}

#[tokio::test]
async fn a_skipped_lsn_or_an_unknown_timeline_is_rejected() {
    let (store, _) = four_timelines().await;
    for lsn in [21, 60, 19 + JUMP] {
        let error = plan(&repository(&store), Target::Lsn(Lsn(lsn)), Some(T4)).await.unwrap_err();
        assert!(matches!(error, Error::InJump { fork: Lsn(20), .. }), "{lsn}: {error}");
    }
    let error = plan(&repository(&store), Target::Latest, Some(TimelineId(9))).await.unwrap_err();
    assert!(error.to_string().contains(&T3.to_string()), "{error}");
}

#[tokio::test]
async fn a_gap_before_a_fork_is_a_gap_of_the_child_too() {
    let (store, _) = four_timelines().await;
    let gap = names(&store, "wal")
        .await
        .into_iter()
        .find(|n| n.contains(&T1.to_string()) && range_of(n).contains(&20))
        .unwrap();
    remove(&store, &gap).await;
    for target in [Target::Latest, Target::Lsn(Lsn(25 + JUMP))] {
        let error = plan(&repository(&store), target, Some(T4)).await.unwrap_err();
        assert!(
            matches!(&error, Error::Gap { missing } if missing[0].timeline == T1 && missing[0].last == Lsn(20)),
            "{error}"
        );
    }
}

/// A forced failover can choose a node whose last records differ from those in the archive.
#[tokio::test]
async fn a_timeline_that_continues_other_records_than_the_archive_cannot_be_restored() {
    let (store, history) = archived().await;
    let forced = history.cut(30).fork(1, 8).timeline(3, T2, T1, 38 + JUMP).epoch(3, 5);
    archive_all(&store, &forced.from(38), WriterId { timeline: T2, ..primary(3) }, 400).await;
    for lsn in [38, 40 + JUMP] {
        let error = plan(&repository(&store), Target::Lsn(Lsn(lsn)), Some(T2)).await.unwrap_err();
        assert!(matches!(error, Error::Diverged { timeline: T1, after: Lsn(38), .. }), "{lsn}: {error}");
    }
    assert_eq!(plan(&repository(&store), Target::Latest, Some(T1)).await.unwrap().landing_lsn, Lsn(60));
}

#[tokio::test]
async fn the_newest_timeline_is_not_guessed() {
    let (store, histories) = four_timelines().await;
    let mut catalog = Catalog::load(&repository(&store)).await.unwrap();
    catalog.timelines.values_mut().for_each(|d| d.created_us = u64::MAX - d.timeline.0);
    let access = repository(&store).access().await.unwrap();
    assert_eq!(choose_timeline(&access, &catalog, None).await.unwrap(), T4);
    assert_eq!(repository(&store).timelines_by_age().await.unwrap(), [T1, T2, T3, T4]);
    // Another restore was prepared before T4 began.
    let twin = TimelineId(0x75);
    store.advance(std::time::Duration::from_secs(1));
    let history = histories[0].1.cut(25).timeline(4, twin, T1, 25 + JUMP);
    archive_all(&store, &history.from(25), WriterId { timeline: twin, ..primary(4) }, 400).await;
    let tie = plan_for(&store, Target::Latest).await.unwrap_err();
    assert!(tie.to_string().contains(&format!("--timeline {T4} or --timeline {twin}")), "{tie}");
    assert_eq!(plan(&repository(&store), Target::Latest, Some(T2)).await.unwrap().timeline, T2);
}

#[tokio::test]
async fn without_a_base_or_the_first_record_there_is_no_plan() {
    let store = FaultStore::new(1);
    archive_all(&store, &History::new().epoch(1, 5).from(1), WRITER, 400).await;
    assert!(matches!(plan_for(&store, Target::Latest).await, Err(Error::NoBase { .. })));
}

#[tokio::test]
async fn a_plan_can_be_serialized_and_printed() {
    let (store, _) = archived().await;
    let p = plan_for(&store, Target::Time(ts_of(33))).await.unwrap();
    let text = serde_json::to_string(&p).unwrap();
    assert_eq!(serde_json::from_str::<RestorePlan>(&text).unwrap(), p);
    assert!(p.to_string().contains("replay    23 records"), "{p}");
}
