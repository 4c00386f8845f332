//! Tests of the archiver: no gap, no fork, and no record above the commit LSN, whatever the object store does.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{Lsn, TimelineId};

use super::{archive_all, archiver, drain, options, primary};
use crate::WriterId;
use crate::catalog::LogCoverage;
use crate::catalog::end::archived_lsn;
use crate::error::Error;
use crate::owner::compare::compare_log;
use crate::repository::NEWEST_DATA_FORMAT;
use crate::repository::documents::TimelineCause;
use crate::restore::follow::ArchiveTail;
use crate::testing::{
    CLUSTER, FaultStore, Faults, History, MemoryLog, T1, WRITER, damage, names, range_of, remove, replace, repository,
    ts_of, whole_catalog,
};
use crate::upload::archive::{ArchiverOptions, ArchiverState, StepResult};
use crate::window::{LsnRange, Missing};

/// Asserts that the archive contains the records `1..=last`, and returns the ranges of its objects.
async fn contiguous(store: &Arc<FaultStore>, last: u64) -> Vec<(u64, u64)> {
    let catalog = whole_catalog(store).await;
    let LogCoverage { slices, missing } = catalog.archive(T1).cover(T1, Lsn(1), Lsn(last));
    assert_eq!(missing, []);
    slices.iter().map(|p| (p.from.0, p.to.0)).collect()
}

/// Returns the last LSN before the first gap.
async fn stored_through(store: &Arc<FaultStore>) -> u64 {
    let mut ranges: Vec<_> = names(store, "wal").await.iter().map(|n| range_of(n)).collect();
    ranges.sort_by_key(|r| *r.start());
    ranges.iter().fold(0, |at, r| if *r.start() <= at + 1 { at.max(*r.end()) } else { at })
}

#[tokio::test]
async fn objects_are_split_by_size_and_by_epoch() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 10).epoch(2, 5).epoch(4, 3);
    archive_all(&store, &history, primary(4), 500).await;
    let ranges = contiguous(&store, 18).await;
    assert!(ranges.iter().any(|r| r.1 == 10) && ranges.iter().any(|r| r.1 == 15) && ranges.len() == 4, "{ranges:?}");
    assert_eq!(names(&store, "fence").await.len(), 3);
}

#[tokio::test]
async fn an_object_is_filled_from_many_reads_of_the_log() {
    for (value_bytes, per_object) in [(50_000, 20), (300_000, 3)] {
        let store = FaultStore::new(1);
        let put =
            |history: History, n| history.write(1, |batch| _ = batch.put(b"k", &vec![n as u8; value_bytes]).unwrap());
        let history = (0..2 * per_object + 1).fold(History::new().epoch(1, 2), put);
        archive_all(&store, &history, WRITER, 1 << 20).await;
        let last = 2 * per_object + 3;
        assert_eq!(contiguous(&store, last).await, [(1, per_object + 2), (per_object + 3, last - 1), (last, last)]);
    }
}

#[tokio::test]
async fn objects_grow_while_the_archive_is_behind() {
    let store = FaultStore::new(1);
    let log = MemoryLog::new(&History::new().epoch(1, 400));
    let mut r = archiver(&store, &log, WRITER, Lsn(400), ArchiverOptions { object_bytes_max: 2000, ..options(500) });
    let mut sizes = Vec::new();
    while let StepResult::Archived(header) = r.archiver.step().await.unwrap() {
        assert_eq!(r.archived.get(), header.name.last);
        sizes.push(header.raw_bytes);
    }
    assert!(sizes[0] <= 500 && (1500..=2000).contains(sizes.iter().max().unwrap()), "{sizes:?}");
    contiguous(&store, 400).await;
}

#[tokio::test]
async fn faults_of_the_store_cause_no_gap_and_no_fork() {
    let seeds: u64 = if std::env::var_os("MAINSTAY_TEST_FULL").is_some() {
        40
    } else if cfg!(feature = "slow-tests") {
        10
    } else {
        4
    };
    for seed in 0..seeds {
        let store = FaultStore::new(seed);
        let dice = SeededRng::new(seed);
        // Retry only once, so that some errors reach the archiver.
        store.retries.store(1, Ordering::Relaxed);
        let history = History::new().epoch(1, 40).epoch(2, 20);
        let log = MemoryLog::new(&history);
        let mut object_bytes = 400;
        let mut r = archiver(&store, &log, primary(2), Lsn(1), options(object_bytes));
        store.set(Faults { unavailable: 20, lost_reply: 20, phantom_conflict: 10, ..Faults::default() });
        let mut before = Lsn::ZERO;
        let mut failures = 0;
        for _ in 0..400 {
            r.committed.raise(Lsn((r.committed.get().0 + dice.below(4)).min(60)));
            let result = r.archiver.step().await;
            failures += u32::from(result.is_err());
            assert!(result.as_ref().err().is_none_or(Error::is_transient), "seed {seed}: {result:?}");
            let at = r.archived.get();
            assert!(at >= before && at <= r.committed.get(), "seed {seed}");
            assert!(stored_through(&store).await >= at.0, "seed {seed}: {at} is reported as archived too early");
            before = at;
            // Sometimes restart with another object size.
            if dice.below(10) == 0 {
                object_bytes = 200 + dice.below(600) as usize;
                let committed = r.committed.get();
                r = archiver(&store, &log, primary(2), committed, options(object_bytes));
                before = Lsn::ZERO;
            }
        }
        assert!(failures > 10, "seed {seed}: only {failures} steps failed");
        store.set(Faults::default());
        r.committed.raise(Lsn(60));
        drain(&mut r.archiver).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!(r.archived.get(), Lsn(60), "seed {seed}");
        contiguous(&store, 60).await;
    }
}

#[tokio::test]
async fn a_restart_continues_exactly_where_the_archive_ends() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30);
    archive_all(&store, &history.cut(17), WRITER, 1 << 20).await;
    let log = MemoryLog::new(&history);
    let mut r = archiver(&store, &log, WRITER, Lsn(30), options(1 << 20));
    assert!(matches!(r.archiver.step().await.unwrap(), StepResult::Archived(h) if h.name.first == Lsn(18)));
    assert_eq!(contiguous(&store, 30).await, [(1, 17), (18, 30)]);
    let status = r.archiver.handle().status();
    assert_eq!((r.archived.get(), status.archived_ts), (Lsn(30), ts_of(30)));
    assert_eq!(status.state, ArchiverState::Running);
}

#[tokio::test]
async fn nothing_above_the_commit_lsn_is_archived() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30);
    let log = MemoryLog::new(&history);
    let mut r = archiver(&store, &log, WRITER, Lsn(12), options(1 << 20));
    drain(&mut r.archiver).await.unwrap();
    assert_eq!(r.archived.get(), Lsn(12));
    // If the log returns too many records, the archiver notices.
    log.overshoot.store(true, Ordering::Relaxed);
    r.committed.raise(Lsn(13));
    let error = r.archiver.step().await.unwrap_err();
    assert!(matches!(error, Error::AboveCommit { lsn: Lsn(14), committed: Lsn(13) }), "{error}");
    assert!(names(&store, "wal").await.iter().all(|n| *range_of(n).end() <= 12));
}

#[tokio::test]
async fn the_planted_bug_archives_uncommitted_records() {
    let store = FaultStore::new(1);
    let log = MemoryLog::new(&History::new().epoch(1, 30));
    let mut r = archiver(&store, &log, WRITER, Lsn(12), options(1 << 20));
    let _bug = mainstay_engine::fault::plant(mainstay_engine::fault::Bug::ArchiveAboveCommit);
    drain(&mut r.archiver).await.unwrap();
    assert_eq!(r.archived.get(), Lsn(30));
}

#[tokio::test]
async fn a_deposed_primary_stops_at_the_new_epoch_and_readers_ignore_what_it_wrote() {
    let store = FaultStore::new(1);
    let common = History::new().epoch(1, 20);
    let deposed_log = MemoryLog::new(&common.clone().fork(1, 10));
    let mut deposed = archiver(&store, &deposed_log, primary(1), Lsn(20), options(300));
    drain(&mut deposed.archiver).await.unwrap();
    // The new primary starts epoch 2 at LSN 21 and archives one record.
    let new = common.clone().epoch(2, 15);
    let new_log = MemoryLog::new(&new);
    let mut primary = archiver(&store, &new_log, primary(2), Lsn(21), options(300));
    drain(&mut primary.archiver).await.unwrap();
    // The deposed one finds the new epoch at its next step.
    deposed.committed.raise(Lsn(30));
    let error = deposed.archiver.step().await.unwrap_err();
    assert!(matches!(error, Error::NewerEpoch { .. }), "{error}");
    assert!(matches!(deposed.archiver.step().await, Err(Error::NewerEpoch { .. })));
    primary.committed.raise(Lsn(35));
    drain(&mut primary.archiver).await.unwrap();
    contiguous(&store, 35).await;
}

#[tokio::test]
async fn a_log_that_was_set_back_adds_nothing_to_the_archive() {
    let common = History::new().epoch(1, 20);
    let archived = common.clone().fork(1, 10);
    // The archive has one epoch, or the log repeats the number of the second one. The log may have more records than the archive.
    for (archived, epoch, records) in
        [(archived.clone(), 1, 3), (archived.epoch(2, 1), 2, 3), (common.clone().epoch(1, 1), 1, 15)]
    {
        let store = FaultStore::new(1);
        archive_all(&store, &archived, primary(epoch), 1 << 20).await;
        let before = (names(&store, "fence").await, names(&store, "wal").await);
        let own = common.clone().epoch(2, records);
        let start = ArchiverOptions { epoch_start: Some(common.position(20)), ..options(1 << 20) };
        let mut r = archiver(&store, &MemoryLog::new(&own), primary(2), own.end().lsn, start);
        let error = r.archiver.step().await.unwrap_err();
        assert!(matches!(error, Error::LogBehind { archived: lsn, .. } if lsn == archived.end().lsn), "{error}");
        assert_eq!(r.archived.get(), Lsn::ZERO, "no write of this log counts as archived");
        assert_eq!((names(&store, "fence").await, names(&store, "wal").await), before);
    }
}

#[tokio::test]
async fn a_base_backup_shows_that_a_log_was_set_back() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20);
    archive_all(&store, &history.cut(10), WRITER, 1 << 20).await;
    super::opaque_base(&store, history.position(15), WRITER).await;
    let compare = async |log: History| compare_log(&repository(&store), CLUSTER, T1, MemoryLog::new(&log)).await;
    assert!(matches!(compare(history.cut(12)).await, Err(Error::LogBehind { archived: Lsn(15), .. })));
    compare(history.from(17)).await.unwrap();
    compare(history).await.unwrap();
}

#[tokio::test]
async fn the_repository_states_the_format_of_its_data_and_older_readers_refuse_it() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20);
    archive_all(&store, &history, WRITER, 1 << 20).await;
    super::opaque_base(&store, history.position(5), WRITER).await;
    for (format, is_read) in [(NEWEST_DATA_FORMAT, true), (NEWEST_DATA_FORMAT + 2, false)] {
        let writer = repository(&store);
        writer.follow_data_format(Arc::new(format.into()));
        writer.state_format(&writer.access().await.unwrap()).await.unwrap();
        let planned = crate::plan(&repository(&store), crate::Target::Latest, None).await.map(drop);
        let followed = ArchiveTail::new(repository(&store), CLUSTER, T1).next(Lsn(5)).await.map(drop);
        for result in [planned, followed] {
            assert!(if is_read { result.is_ok() } else { matches!(result, Err(Error::NewerData(_))) }, "{result:?}");
        }
    }
}

/// The first record of a timeline comes before the `EpochStart` record, but has the same epoch.
#[tokio::test]
async fn an_epoch_that_starts_a_timeline_includes_the_first_record() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20);
    let log = MemoryLog::new(&history);
    let start = ArchiverOptions { epoch_start: Some(history.position(1)), ..options(1 << 20) };
    let mut primary = archiver(&store, &log, primary(1), Lsn(20), start);
    drain(&mut primary.archiver).await.unwrap();
    assert_eq!(contiguous(&store, 20).await, [(1, 20)]);
}

#[tokio::test]
async fn nodes_can_archive_the_same_records_but_not_different_ones() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20);
    // `late` finds an empty archive, `first` archives everything, and then `late` archives the same records.
    let log = MemoryLog::new(&history);
    let mut late = archiver(&store, &log, WRITER, Lsn(1), options(1 << 20));
    late.archiver.step().await.unwrap();
    let other = WriterId { node: 9, incarnation: 4, ..WRITER };
    let mut first = archiver(&store, &log, other, Lsn(20), options(1 << 20));
    drain(&mut first.archiver).await.unwrap();
    late.committed.raise(Lsn(20));
    drain(&mut late.archiver).await.unwrap();
    assert_eq!(late.archived.get(), Lsn(20));
    // Two nodes archive different records under the same name.
    let store = FaultStore::new(1);
    let a = MemoryLog::new(&History::new().epoch(1, 5).fork(1, 5));
    let b = MemoryLog::new(&History::new().epoch(1, 10));
    let mut first = archiver(&store, &a, WRITER, Lsn(5), options(1 << 20));
    drain(&mut first.archiver).await.unwrap();
    let mut second = archiver(&store, &b, other, Lsn(5), options(1 << 20));
    drain(&mut second.archiver).await.unwrap();
    first.committed.raise(Lsn(10));
    second.committed.raise(Lsn(10));
    drain(&mut first.archiver).await.unwrap();
    let error = drain(&mut second.archiver).await.unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
    assert!(second.archiver.handle().status().last_error.unwrap().contains("another node"));
    assert_eq!(second.archived.get(), Lsn(5));
}

#[tokio::test]
async fn a_log_with_another_history_stops_the_archiver() {
    let store = FaultStore::new(1);
    archive_all(&store, &History::new().epoch(1, 10).fork(1, 2), WRITER, 1 << 20).await;
    let log = MemoryLog::new(&History::new().epoch(1, 20));
    let mut r = archiver(&store, &log, WRITER, Lsn(20), options(1 << 20));
    assert!(matches!(r.archiver.step().await, Err(Error::LogBehind { archived: Lsn(12), .. })));
}

#[tokio::test]
async fn a_gap_stops_the_archiver_until_it_is_accepted() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30);
    archive_all(&store, &history.cut(10), WRITER, 1 << 20).await;
    let log = MemoryLog::new(&history.from(15));
    let mut r = archiver(&store, &log, WRITER, Lsn(30), options(1 << 20));
    let error = r.archiver.step().await.unwrap_err();
    assert!(error.to_string().contains("LSN 11-15 were never archived"), "{error}");
    let status = r.archiver.handle().status();
    assert_eq!((status.gap, r.archived.get()), (Some(LsnRange { first: Lsn(11), last: Lsn(15) }), Lsn(10)));
    assert_eq!(status.state, ArchiverState::AtGap);
    // Accepting a gap up to 14 is not enough, because the log starts after 15.
    for (after, is_enough) in [(14, false), (10, false), (20, true)] {
        let accepted = ArchiverOptions { accept_gap: Some(history.cut(after).end()), ..options(1 << 20) };
        let mut r = archiver(&store, &log, WRITER, Lsn(30), accepted);
        let drained = drain(&mut r.archiver).await;
        let status = r.archiver.handle().status();
        if is_enough {
            drained.unwrap();
            // The status still shows the gap.
            assert_eq!((r.archived.get(), status.gap), (Lsn(30), Some(LsnRange { first: Lsn(11), last: Lsn(20) })));
        } else {
            assert!(matches!(drained, Err(Error::LogGap { archived: Lsn(10), oldest: Lsn(16), .. })), "{drained:?}");
            assert_eq!((r.archived.get(), status.state), (Lsn(10), ArchiverState::AtGap));
        }
    }
    let archive = whole_catalog(&store).await.archive(T1).clone();
    assert_eq!(archive.cover(T1, Lsn(1), Lsn(30)).missing, [Missing { timeline: T1, first: Lsn(11), last: Lsn(20) }]);
}

#[tokio::test]
async fn a_gap_is_recorded_only_after_the_archive_continues() {
    for changes in 0.. {
        let store = FaultStore::new(1);
        store.retries.store(0, Ordering::Relaxed);
        let history = History::new().epoch(1, 30);
        archive_all(&store, &history.cut(10), WRITER, 1 << 20).await;
        store.die_after(changes);
        let accepted = ArchiverOptions { accept_gap: Some(history.cut(20).end()), ..options(1 << 20) };
        let mut r = archiver(&store, &MemoryLog::new(&history.from(15)), WRITER, Lsn(30), accepted);
        let result = drain(&mut r.archiver).await;
        let continues = names(&store, "wal").await.iter().any(|name| *range_of(name).start() == 21);
        let is_recorded = !names(&store, "gap").await.is_empty();
        assert!(continues || !is_recorded, "killed after {changes} changes");
        if result.is_ok() {
            assert!(is_recorded);
            return;
        }
    }
}

#[tokio::test]
async fn the_timeline_document_is_written_when_its_first_record_is_committed() {
    let store = FaultStore::new(1);
    let t2 = TimelineId(0x72);
    let history = History::new().epoch(1, 9).timeline(2, t2, T1, 1 << 32).epoch(2, 3).from(9);
    let log = MemoryLog::new(&history);
    let mut r = archiver(&store, &log, WriterId { timeline: t2, ..primary(2) }, Lsn::ZERO, options(1 << 20));
    assert_eq!(r.archiver.step().await.unwrap(), StepResult::CaughtUp);
    assert!(names(&store, "timeline").await.is_empty());
    r.committed.raise(history.end().lsn);
    drain(&mut r.archiver).await.unwrap();
    let doc = whole_catalog(&store).await.timelines.remove(&t2).unwrap();
    assert_eq!((doc.parent, doc.fork_lsn, doc.start_lsn), (T1, Lsn(9), Lsn(1 << 32)));
    assert_eq!((doc.cause, doc.fork_chain), (TimelineCause::Forked, Some(History::new().epoch(1, 9).end().chain)));
}

#[tokio::test]
async fn a_timeline_that_starts_in_the_middle_of_a_log_is_archived_from_its_start() {
    let store = FaultStore::new(1);
    archive_all(&store, &History::new().epoch(1, 9), WRITER, 300).await;
    let t2 = TimelineId(0x72);
    let history = History::new().epoch(1, 9).timeline(2, t2, T1, 1 << 32).epoch(2, 30);
    let log = MemoryLog::new(&history);
    let writer = WriterId { timeline: t2, ..primary(2) };
    let mut r = archiver(&store, &log, writer, history.end().lsn, options(300));
    assert!(matches!(r.archiver.step().await.unwrap(), StepResult::Archived(h) if h.name.first == Lsn(1 << 32)));
    // A new archiver continues at the same position.
    let mut r = archiver(&store, &log, writer, history.end().lsn, options(300));
    drain(&mut r.archiver).await.unwrap();
    let catalog = whole_catalog(&store).await;
    let doc = &catalog.timelines[&t2];
    assert_eq!((doc.parent, doc.fork_lsn, doc.cause), (T1, Lsn(9), TimelineCause::Forked));
    assert_eq!(catalog.archive(t2).cover(t2, Lsn(1 << 32), history.end().lsn).missing, []);
    super::opaque_base(&store, history.position(4), WRITER).await;
    let plan = crate::plan(&repository(&store), crate::Target::Latest, None).await.unwrap();
    assert_eq!((plan.timeline, plan.records), (t2, 5 + 31));
}

#[tokio::test]
async fn records_of_a_newer_epoch_are_not_archived_by_an_older_writer() {
    let store = FaultStore::new(1);
    let log = MemoryLog::new(&History::new().epoch(1, 5).epoch(2, 5));
    let mut r = archiver(&store, &log, primary(1), Lsn(10), options(1 << 20));
    assert!(matches!(r.archiver.step().await, Err(Error::NewerEpoch { .. })));
    assert!(names(&store, "wal").await.is_empty());
}

#[tokio::test]
async fn the_records_of_a_damaged_last_object_are_archived_again() {
    for is_empty in [false, true] {
        let store = FaultStore::new(1);
        let history = History::new().epoch(1, 10).epoch(2, 10);
        archive_all(&store, &history.cut(10), WRITER, 300).await;
        let name = names(&store, "wal").await.pop().unwrap();
        if is_empty {
            replace(&store, &name, b"").await
        } else {
            damage(&store, &name, 100).await
        }
        // Its name still shows that a log without these records was rolled back.
        let behind = MemoryLog::new(&history.cut(9));
        let refused = archiver(&store, &behind, WRITER, Lsn(9), options(300)).archiver.step().await;
        assert!(matches!(refused, Err(Error::LogBehind { .. })), "{refused:?}");
        archive_all(&store, &history, primary(2), 300).await;
        assert_eq!(crate::verify(&repository(&store), 1.0, |_, _| ()).await.unwrap().findings, []);
        assert_eq!(super::restore_latest(&repository(&store)).await.unwrap(), 20);
    }
}

#[tokio::test]
async fn the_archiver_follows_the_commit_lsn_and_archives_the_rest_when_it_stops() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30);
    let log = MemoryLog::new(&history.cut(10));
    let r = archiver(&store, &log, WRITER, Lsn(10), options(1 << 20));
    let handle = r.archiver.handle();
    let stop = tokio_util::sync::CancellationToken::new();
    let task = tokio::spawn(r.archiver.run(stop.clone()));
    assert_eq!(r.archived.reached(Lsn(10)).await, Ok(Lsn(10)));
    // While the store fails, the status shows its error.
    store.set(Faults { unavailable: 100, ..Faults::default() });
    log.set(&history);
    r.committed.raise(Lsn(20));
    while handle.status().last_error.is_none() {
        tokio::task::yield_now().await;
    }
    assert!(handle.status().last_error.unwrap().contains("memory://test: Generic fault error: 503"));
    store.set(Faults::default());
    assert_eq!(r.archived.reached(Lsn(20)).await, Ok(Lsn(20)));
    // The archiver also retries when the store rejects its credentials.
    while handle.status().last_error.is_some() {
        tokio::task::yield_now().await;
    }
    store.set(Faults { denied: true, ..Faults::default() });
    r.committed.raise(Lsn(25));
    while handle.status().last_error.is_none() {
        tokio::task::yield_now().await;
    }
    store.set(Faults::default());
    assert_eq!(r.archived.reached(Lsn(25)).await, Ok(Lsn(25)));
    r.committed.raise(Lsn(30));
    stop.cancel();
    task.await.unwrap().unwrap();
    assert_eq!(r.archived.get(), Lsn(30));
    assert_eq!(handle.status().state, ArchiverState::Stopped);
    contiguous(&store, 30).await;
}

#[tokio::test]
async fn a_repository_that_disappears_leaves_no_gap() {
    // The disk is unmounted between two uploads, or during one.
    for during_upload in [false, true] {
        let store = FaultStore::new(1);
        let log = MemoryLog::new(&History::new().epoch(1, 30));
        let mut r = archiver(&store, &log, WRITER, Lsn(10), options(1 << 20));
        drain(&mut r.archiver).await.unwrap();
        store.set(Faults { unmount_at_put: during_upload, ..Faults::default() });
        store.mount(during_upload);
        r.committed.raise(Lsn(20));
        for _ in 0..3 {
            let error = r.archiver.step().await.unwrap_err();
            assert!(matches!(error, Error::RepositoryGone(_)), "{error}");
            assert_eq!((r.archived.get(), r.archiver.handle().status().state), (Lsn(10), ArchiverState::NoRepository));
        }
        // A new archiver knows from its caller that there was a repository.
        let again = repository(&store);
        again.expect_existing();
        assert!(matches!(again.prepare_for(CLUSTER).await, Err(Error::RepositoryGone(_))));
        store.set(Faults::default());
        store.mount(true);
        r.committed.raise(Lsn(30));
        drain(&mut r.archiver).await.unwrap();
        contiguous(&store, 30).await;
    }
}

#[tokio::test]
async fn an_older_copy_of_the_repository_is_continued_from_its_own_end() {
    let store = FaultStore::new(1);
    let log = MemoryLog::new(&History::new().epoch(1, 30));
    let mut r = archiver(&store, &log, WRITER, Lsn(10), options(1 << 20));
    drain(&mut r.archiver).await.unwrap();
    r.committed.raise(Lsn(20));
    drain(&mut r.archiver).await.unwrap();
    store.mount(false);
    r.committed.raise(Lsn(30));
    assert!(r.archiver.step().await.is_err());
    remove(&store, names(&store, "wal").await.last().unwrap()).await;
    store.mount(true);
    drain(&mut r.archiver).await.unwrap();
    assert_eq!(contiguous(&store, 30).await, [(1, 10), (11, 30)]);
}

#[tokio::test]
async fn a_large_archive_is_never_listed_as_a_whole() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 3000);
    archive_all(&store, &history, WRITER, 1).await;
    assert_eq!(names(&store, "wal").await.len(), 3000);
    let cost = |store: &FaultStore| store.listed.swap(0, Ordering::Relaxed);
    cost(&store);
    // A replica knows the end from its last poll.
    let end = archived_lsn(&repository(&store), CLUSTER, T1, Lsn(2990)).await.unwrap();
    assert_eq!(end, Some(Lsn(3000)));
    assert!(cost(&store) < 20);
    // A new process starts at the newest base backup, and so does a restore.
    super::opaque_base(&store, history.position(10), WRITER).await;
    super::opaque_base(&store, history.position(2900), WRITER).await;
    cost(&store);
    assert_eq!(archived_lsn(&repository(&store), CLUSTER, T1, Lsn::ZERO).await.unwrap(), Some(Lsn(3000)));
    assert!(cost(&store) < 120);
    // A base backup can be newer than the end of the archive.
    let longer = history.clone().epoch(1, 50);
    super::opaque_base(&store, longer.position(3040), WRITER).await;
    cost(&store);
    assert_eq!(archived_lsn(&repository(&store), CLUSTER, T1, Lsn::ZERO).await.unwrap(), Some(Lsn(3000)));
    assert!(cost(&store) < 120);
    let p = crate::plan(&repository(&store), crate::Target::Lsn(Lsn(15)), None).await.unwrap();
    assert_eq!(p.records, 5);
    assert!(cost(&store) < 2200);
    // If nothing follows what is known, the end is found anyway.
    assert_eq!(archived_lsn(&repository(&store), CLUSTER, T1, Lsn(4000)).await.unwrap(), Some(Lsn(3000)));
}
