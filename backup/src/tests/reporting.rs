//! Tests of what a repository keeps for reports.

use std::time::Duration;

use mainstay_engine::clock::SimClock;
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::{CommitTs, Env, Lsn, TimelineId};

use super::{archive_all, archiver, base, drain, opaque_base, options, primary};
use crate::evidence::objectives::intervals::{Interval, State};
use crate::evidence::objectives::{self, NodeSummary, StoredHistory};
use crate::evidence::recovery::Recovery;
use crate::testing::{CLUSTER, FaultStore, History, MemoryLog, T1, WRITER, damage, names, repository, repository_with};
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope};
use crate::upkeep::prune::prune;
use crate::{Merger, WriterId};

const T2: TimelineId = TimelineId(0x72);
const T3: TimelineId = TimelineId(0x73);
const JUMP: u64 = 1 << 32;
const DAY: Duration = Duration::from_hours(24);

fn recovery(timeline: TimelineId, parent: TimelineId, kept: u64) -> Recovery {
    Recovery { cluster: CLUSTER, timeline, parent, kept_lsn: Lsn(kept), ..Recovery::default() }
}

#[tokio::test]
async fn the_lost_writes_are_those_of_the_old_cluster_that_were_not_kept() {
    let store = FaultStore::new(1);
    let first = History::new().epoch(1, 40);
    opaque_base(&store, first.position(5), WRITER).await;
    archive_all(&store, &first, WRITER, 400).await;
    store.advance(DAY);
    let second = first.cut(30).timeline(2, T2, T1, 30 + JUMP).epoch(2, 7);
    archive_all(&store, &second.from(30), WriterId { timeline: T2, ..primary(2) }, 400).await;
    let is_write = |record: &Record<'_>| record.header.kind == Kind::Batch;
    for (mut recovery, lost, old) in [
        (recovery(T2, T1, 30), Some(10), &first),
        // The writes 31 to 40 were given up before.
        (recovery(T3, T1, 20), Some(10 + 7), &second),
        (recovery(T3, T1, 35), Some(7), &second),
        (recovery(T3, T2, 35 + JUMP), Some(2), &second),
        (recovery(T3, T2, 37 + JUMP), None, &second),
    ] {
        recovery.read_old_archive(&repository(&store), is_write).await.unwrap();
        assert_eq!(
            (recovery.lost.map(|lost| lost.writes), recovery.last_sign_us),
            (lost, old.end().ts.0),
            "{recovery:?}"
        );
    }
}

#[tokio::test]
async fn the_history_reaches_the_copy_and_is_pruned() {
    let store = FaultStore::new(1);
    let copy = FaultStore::new(2);
    let first = repository(&store);
    let second = repository(&copy);
    let log = History::new().epoch(1, 10);
    opaque_base(&store, log.position(5), WRITER).await;
    archive_all(&store, &log, WRITER, 400).await;
    let part = |from_us| objectives::ObjectiveHistory {
        exposure: vec![Interval::new(from_us, from_us + 1, State::Missed, Some(1))],
        ..objectives::ObjectiveHistory::default()
    };
    first.add_history(CLUSTER, &part(1)).await.unwrap();
    let found = Recovery { first_write_us: Some(7), ..recovery(T2, T1, 10) };
    for version in [&recovery(T2, T1, 10), &found, &found] {
        first.add_recovery(version).await.unwrap();
    }
    Copier::start(&first, &second, None, CopyScope::All, CopyProgress::default())
        .await
        .unwrap()
        .copy_bases()
        .await
        .unwrap();
    assert_eq!(second.history(0, &[]).await.unwrap().history, part(1));
    assert_eq!(second.recoveries().await.unwrap().records, std::slice::from_ref(&found));

    damage(&copy, &names(&copy, "objectives").await[0], 30).await;
    let StoredHistory { history, unusable, .. } = second.history(0, &[]).await.unwrap();
    assert_eq!((history.exposure.len(), unusable.len()), (0, 1));

    for (days, objects) in [(399, 1), (2, 0)] {
        store.advance(DAY * days);
        prune(&first, None, &"1d".parse().unwrap(), false).await.unwrap();
        assert_eq!(names(&store, "objectives").await.len(), objects);
    }
    assert_eq!(first.recoveries().await.unwrap().records, [found]);
}

#[tokio::test]
async fn the_log_proves_the_time_after_the_last_record_except_around_a_late_upload() {
    const S: u64 = 1_000_000;
    // The longer log is merged, and its later part is read in groups of a quarter of the RPO.
    for (seconds, merged, down, unproved) in [(100, 0, 50..70, (49, 72)), (600, 1, 450..470, (449, 474))] {
        let store = FaultStore::new(1);
        let repository = repository_with(&store, Env { clock: SimClock::new(CommitTs(S)), ..Env::real() });
        let log = (0..seconds).fold(History::new().epoch(1, 1), |log, _| log.pause(Duration::from_secs(1)).epoch(1, 1));
        base(&repository, &log, 1, WRITER).await;
        let mut archiving = archiver(&store, &MemoryLog::new(&log), WRITER, Lsn::ZERO, options(1));
        for lsn in 1..=log.end().lsn.0 {
            // The store dates an object one second after this time. It is down for 20 s.
            store.set_time(Duration::from_secs(if down.contains(&lsn) { down.end } else { lsn }));
            archiving.committed.raise(Lsn(lsn));
            drain(&mut archiving.archiver).await.unwrap();
        }
        store.advance(DAY / 24);
        assert_eq!(Merger::new(repository.clone(), WRITER).run().await.unwrap().created, merged);
        let known = objectives::ObjectiveHistory {
            exposure: vec![Interval::new(0, 10 * S, State::Measured, Some(10_000))],
            summaries: vec![NodeSummary { time_us: 10 * S, rpo_ms: Some(10_000), ..NodeSummary::default() }],
            ..objectives::ObjectiveHistory::default()
        };
        let mut proved = repository.prove_from_log(&known, 0, u64::MAX).await.unwrap();
        assert!(proved.exposure.iter().all(|interval| interval.is_upper_bound && interval.worst_ms <= Some(10_000)));
        proved.extend(known);
        let gaps: Vec<_> = proved.gaps(0, u64::MAX)[0].iter().map(|gap| (gap.from_us / S, gap.to_us / S)).collect();
        assert_eq!(gaps, [unproved, (seconds + 1, u64::MAX / S)]);
    }
}
