//! Every damaged, missing or swapped object is named by `verify`, and is never restored.

use std::sync::Arc;

use mainstay_engine::{Lsn, TimelineId};

use super::proof::{content, restore_in_memory};
use super::{archive_all, archiver, base, drain, options, primary};
use crate::catalog::inventory;
use crate::restore::plan::{Target, plan};
use crate::testing::{FaultStore, Faults, History, MemoryLog, T1, copy, damage, names, range_of, remove, repository};
use crate::upkeep::verify::{AcceptedGap, VerifyResult, verify};
use crate::upload::archive::ArchiverOptions;
use crate::{Error, WriterId};

const T2: TimelineId = TimelineId(0x72);

async fn verified(store: &Arc<FaultStore>, share: f64) -> VerifyResult {
    verify(&repository(store), share, |done, total| assert!(done <= total)).await.unwrap()
}

/// Returns the names of the objects that `verify` reports.
async fn found(store: &Arc<FaultStore>) -> Vec<String> {
    verified(store, 1.0).await.findings.into_iter().map(|f| f.object).collect()
}

/// A repository with two timelines, three epochs and two base backups. Also returns the histories of the timelines.
async fn archived() -> (Arc<FaultStore>, [History; 2]) {
    let store = FaultStore::new(1);
    let t1 = History::new().epoch(1, 20).epoch(2, 20);
    let fork = 1 << 32 | 30;
    let t2 = t1.cut(30).timeline(3, T2, T1, fork).epoch(3, 20);
    archive_all(&store, &t1, primary(2), 400).await;
    base(&repository(&store), &t1, 10, primary(1)).await;
    let second = WriterId { timeline: T2, ..primary(3) };
    archive_all(&store, &t2.from(30), second, 400).await;
    base(&repository(&store), &t2, fork + 5, second).await;
    inventory::record_log(&repository(&store), T2, t2.end().lsn).await.unwrap();
    (store, [t1, t2])
}

#[tokio::test]
async fn an_intact_repository_has_no_findings_and_a_sample_reads_a_part_of_it() {
    let (store, _) = archived().await;
    let all = verified(&store, 1.0).await;
    assert_eq!((all.findings.as_slice(), all.bases, all.objects_read), ([].as_slice(), 2, all.objects));
    let data = [names(&store, "wal").await, names(&store, "sst").await, names(&store, "manifest").await].concat();
    assert_eq!(all.objects, data.len() as u64);
    let none = verified(&store, 0.0).await;
    assert_eq!((none.objects, none.objects_read, none.bytes_read), (all.objects, 0, 0));
    let mut read = Vec::new();
    for _ in 0..50 {
        read.push(verified(&store, 0.5).await.objects_read);
    }
    let sum: u64 = read.iter().sum();
    assert!(sum > 10 * all.objects && sum < 40 * all.objects, "{read:?} of {}", all.objects);
}

/// Restores the newest state of both timelines. Each restore has the right content, or it fails.
async fn assert_never_wrong(store: &Arc<FaultStore>, histories: &[History; 2], what: &str) {
    for (timeline, history) in [T1, T2].into_iter().zip(histories) {
        for target in [Target::Latest, Target::Lsn(Lsn(25))] {
            let Ok(plan) = plan(&repository(store), target, Some(timeline)).await else { continue };
            let Ok((env, restored)) = restore_in_memory(store, &plan, 1).await else { continue };
            assert_eq!(content(&env), history.content(restored.lsn), "{what}: {target} on timeline {timeline}");
        }
    }
}

#[tokio::test]
async fn every_damaged_object_is_named_and_never_restored() {
    let (store, histories) = archived().await;
    for name in names(&store, "").await {
        let bytes = copy(&store, &name, &name).await;
        for at in [0, bytes / 3, bytes / 2, bytes - 1] {
            damage(&store, &name, at).await;
            let found = found(&store).await;
            assert!(found.contains(&name), "{name}, byte {at}: {found:?}");
            if at == bytes / 2 {
                assert_never_wrong(&store, &histories, &name).await;
            }
            damage(&store, &name, at).await;
        }
    }
    assert!(found(&store).await.is_empty());
}

#[tokio::test]
async fn every_missing_object_is_named_and_never_skipped() {
    let (store, histories) = archived().await;
    let last_entry = names(&store, "inventory").await.pop();
    for name in names(&store, "").await.into_iter().filter(|name| Some(name) != last_entry.as_ref()) {
        copy(&store, &name, "kept").await;
        remove(&store, &name).await;
        let found = found(&store).await;
        assert!(found.contains(&name), "{name}: {found:?}");
        assert_never_wrong(&store, &histories, &name).await;
        copy(&store, "kept", &name).await;
    }
}

#[tokio::test]
async fn every_swapped_object_is_named_and_never_restored() {
    let (store, histories) = archived().await;
    let all = names(&store, "").await;
    let kind = |name: &str| name.split('/').next().unwrap().to_owned();
    let mut swapped = 0;
    for (i, name) in all.iter().enumerate() {
        // The next object of the same kind, or the first one.
        let Some(other) = all[i + 1..].iter().chain(&all[..i]).find(|n| kind(n) == kind(name)) else { continue };
        copy(&store, name, "kept").await;
        copy(&store, other, name).await;
        let found = found(&store).await;
        assert!(found.contains(name), "{other} as {name}: {found:?}");
        assert_never_wrong(&store, &histories, name).await;
        copy(&store, "kept", name).await;
        remove(&store, "kept").await;
        swapped += 1;
    }
    assert!(swapped > 15 && found(&store).await.is_empty());
}

#[tokio::test]
async fn an_unreachable_store_is_an_error_and_no_finding() {
    let (store, _) = archived().await;
    store.set(Faults { unavailable: 100, ..Faults::default() });
    assert!(verify(&repository(&store), 1.0, |_, _| ()).await.unwrap_err().is_transient());
    store.set(Faults::default());
    let empty = verify(&repository(&FaultStore::new(2)), 1.0, |_, _| ()).await;
    assert!(matches!(empty, Err(Error::NoRepository(_))), "{empty:?}");
}

#[tokio::test]
async fn an_accepted_gap_is_named_but_an_object_lost_beside_it_is_missing() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 40);
    archive_all(&store, &history.cut(10), primary(1), 300).await;
    base(&repository(&store), &history, 10, primary(1)).await;
    let accepted = ArchiverOptions { accept_gap: Some(history.cut(20).end()), ..options(300) };
    let mut r = archiver(&store, &MemoryLog::new(&history.from(15)), primary(1), Lsn(40), accepted);
    drain(&mut r.archiver).await.unwrap();
    let gap = AcceptedGap { timeline: T1, first_lsn: Lsn(11), last_lsn: Lsn(20) };
    let all = verified(&store, 1.0).await;
    assert_eq!((all.findings, all.accepted_gaps), (vec![], vec![gap]));
    let next = names(&store, "wal").await.into_iter().find(|name| *range_of(name).start() == 21).unwrap();
    remove(&store, &next).await;
    let all = verified(&store, 1.0).await;
    assert_eq!((all.findings.len(), &all.findings[0].object, all.accepted_gaps), (1, &next, vec![gap]));
}

#[tokio::test]
async fn a_gap_counts_only_if_a_second_listing_confirms_it() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 400);
    // The listings pretend that the log is being written, so the inventory must be older than the log.
    base(&repository(&store), &history, 1, primary(1)).await;
    archive_all(&store, &history, primary(1), 1).await;
    store.set(Faults { racing_list: true, ..Faults::default() });
    assert_eq!(found(&store).await, [""; 0]);
    let planned = plan(&repository(&store), Target::Latest, None).await.unwrap();
    assert!(planned.problems.is_empty() && planned.landing_lsn < Lsn(400), "{planned}");
    remove(&store, &names(&store, "wal").await[2]).await;
    assert_eq!(found(&store).await.len(), 1);
    plan(&repository(&store), Target::Latest, None).await.unwrap_err();
}
