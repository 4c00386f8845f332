//! Tests of copies: they can be restored at any moment, and nothing that happens to the source deletes anything in them.

use std::sync::Arc;

use mainstay_engine::{Epoch, Lsn, TimelineId};

use super::proof::restore_in_memory;
use super::{archive_into, base, primary, restore_latest};
use crate::catalog::inventory;
use crate::error::{Error, Result};
use crate::repository::Key;
use crate::testing::{FaultStore, History, T1, contents, damage, names, range_of, remove, repository};
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope, CopyStats};
use crate::upkeep::verify::accept_losses;
use crate::{Target, WriterId, plan, verify};

const T2: TimelineId = TimelineId(0x72);

async fn copy(from: &Arc<FaultStore>, to: &Arc<FaultStore>, scope: CopyScope) -> Result<CopyStats> {
    let progress = CopyProgress::default();
    let copier = Copier::start(&repository(from), &repository(to), None, scope, progress.clone()).await?;
    copier.copy_log().await?;
    copier.copy_bases().await?;
    copier.check().await?;
    Ok(progress.stats())
}

pub(super) async fn copy_all(from: &Arc<FaultStore>, to: &Arc<FaultStore>) -> Result<CopyStats> {
    copy(from, to, CopyScope::All).await
}

/// Returns the records of a history that can be restored.
async fn restorable(store: &Arc<FaultStore>, history: &History) -> Vec<u64> {
    let mut found = Vec::new();
    for lsn in history.lsns() {
        let Ok(planned) = plan(&repository(store), Target::Lsn(Lsn(lsn)), None).await else { continue };
        found.extend(restore_in_memory(store, &planned, 1).await.is_ok().then_some(lsn));
    }
    found
}

/// A repository with two epochs and two base backups.
async fn source() -> (Arc<FaultStore>, History) {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 20).epoch(2, 20);
    archive_into(&repository(&store), &history, primary(2)).await;
    for lsn in [10, 30] {
        base(&repository(&store), &history, lsn, primary(2)).await;
    }
    (store, history)
}

async fn assert_intact(store: &Arc<FaultStore>) {
    assert_eq!(verify(&repository(store), 1.0, |_, _| ()).await.unwrap().findings, []);
}

#[tokio::test]
async fn a_copy_can_be_restored_wherever_it_is_interrupted_and_then_continues() {
    let (from, history) = source().await;
    let restored = history.cut(35).timeline(3, T2, T1, 1000).epoch(3, 5);
    archive_into(&repository(&from), &restored.from(35), WriterId { timeline: T2, epoch: Epoch(3), ..primary(3) })
        .await;
    let mut was_restorable = false;
    let before = contents(&from).await;
    for changes in 1.. {
        let to = FaultStore::new(1);
        to.retries.store(0, std::sync::atomic::Ordering::Relaxed);
        to.die_after(changes);
        let is_done = copy(&from, &to, CopyScope::All).await.is_ok();
        to.die_after(usize::MAX);
        let restorable = restore_latest(&repository(&to)).await;
        assert!(restorable.is_ok() || !was_restorable, "after {changes} changes: {restorable:?}");
        was_restorable = restorable.is_ok();
        copy(&from, &to, CopyScope::All).await.unwrap();
        assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 1005, "after {changes} changes");
        assert_eq!(plan(&repository(&to), Target::Lsn(Lsn(15)), None).await.unwrap().landing_lsn, Lsn(15));
        assert_intact(&to).await;
        if is_done {
            assert_eq!(copy(&from, &to, CopyScope::All).await.unwrap(), CopyStats::default());
            assert_eq!(plan(&repository(&to), Target::Lsn(Lsn(2)), None).await.unwrap().landing_lsn, Lsn(2));
            break;
        }
    }
    assert_eq!(contents(&from).await, before);
}

#[tokio::test]
async fn after_a_whole_copy_it_can_restore_all_that_the_source_can() {
    for lack in ["latest", "gap", "base", "sst", "wal"] {
        let (from, history) = source().await;
        let to = FaultStore::new(1);
        copy(&from, &to, if lack == "latest" { CopyScope::Latest } else { CopyScope::All }).await.unwrap();
        let history = history.epoch(3, 20);
        archive_into(&repository(&from), &history, primary(3)).await;
        base(&repository(&from), &history, 55, primary(3)).await;
        if lack == "gap" {
            assert_eq!(copy(&from, &to, CopyScope::Latest).await.unwrap().gaps.len(), 1);
        } else if let Some(oldest) = names(&to, lack).await.first() {
            remove(&to, oldest).await;
        }
        assert_eq!(copy_all(&from, &to).await.unwrap().gaps, [], "{lack}");
        assert_eq!(restorable(&to, &history).await, history.lsns(), "{lack}");
        assert_eq!(names(&to, "base").await, names(&from, "base").await, "{lack}");
        assert_intact(&to).await;
        assert_eq!(copy_all(&from, &to).await.unwrap(), CopyStats::default(), "{lack}");
        // Neither the document of the gap nor the earlier start of the copy hides a loss.
        for name in names(&to, "wal").await.iter().filter(|name| *range_of(name).start() <= 41) {
            remove(&to, name).await;
        }
        let verified = verify(&repository(&to), 0.0, |_, _| ()).await.unwrap();
        assert!(verified.findings[0].problem.contains("LSN 1-") && verified.accepted_gaps.is_empty(), "{verified:?}");
    }
}

#[tokio::test]
async fn a_copy_that_lacks_an_older_timeline_fails_and_stays_usable() {
    let (from, history) = source().await;
    let writer = WriterId { timeline: T2, ..primary(3) };
    let restored = history.cut(35).timeline(3, T2, T1, 1000).epoch(3, 5);
    archive_into(&repository(&from), &restored.from(35), writer).await;
    base(&repository(&from), &restored, 1002, writer).await;
    let to = FaultStore::new(1);
    copy(&from, &to, CopyScope::Latest).await.unwrap();
    let refused = copy_all(&from, &to).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("lacks history of timeline {T1}")), "{refused}");
    copy(&from, &to, CopyScope::Newer).await.unwrap();
    assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 1005);
}

#[tokio::test]
async fn no_loss_in_the_source_passes_for_a_copy_and_each_can_be_accepted() {
    for is_removed in [true, false] {
        for index in 0.. {
            let (from, history) = source().await;
            let node = repository(&from);
            node.create_restore_point("oldest", node.bases().await.unwrap()[0].id).await.unwrap();
            inventory::record_log(&node, T1, Lsn(40)).await.unwrap();
            let mut objects = names(&from, "").await;
            objects
                .retain(|name| !name.starts_with("inventory/") && !name.starts_with("format/") && name != "repo.json");
            let Some(name) = objects.get(index) else { break };
            println!("{name}, removed: {is_removed}");
            if is_removed {
                remove(&from, name).await;
            } else {
                damage(&from, name, 30).await;
            }
            let newest = FaultStore::new(1);
            if copy(&from, &newest, CopyScope::Latest).await.is_ok() {
                assert_eq!(restore_latest(&repository(&newest)).await.ok(), restore_latest(&node).await.ok());
            }
            let to = FaultStore::new(1);
            copy_all(&from, &to).await.unwrap_err();

            // Only a restore does without these documents.
            if name.starts_with("fence/") || name.starts_with("timeline/") {
                continue;
            }
            base(&node, &history, 40, primary(2)).await;
            let findings = verify(&node, 1.0, |_, _| ()).await.unwrap().findings;
            assert_eq!(accept_losses(&node, &findings).await.unwrap(), []);
            copy_all(&from, &to).await.unwrap();
            let copied = restorable(&to, &history).await;
            assert!(restorable(&from, &history).await.iter().all(|lsn| copied.contains(lsn)), "{copied:?}");
        }
    }
}

#[tokio::test]
async fn damage_in_the_source_fails_a_whole_copy_until_it_is_accepted() {
    let (from, history) = source().await;
    let to = FaultStore::new(1);
    let log = names(&from, "wal").await;
    damage(&from, log.iter().find(|name| range_of(name).contains(&15)).unwrap(), 300).await;
    for _ in 0..2 {
        assert!(copy_all(&from, &to).await.unwrap_err().to_string().contains("--accept-loss"));
    }
    let findings = verify(&repository(&from), 1.0, |_, _| ()).await.unwrap().findings;
    assert_eq!(accept_losses(&repository(&from), &findings).await.unwrap(), []);
    copy_all(&from, &to).await.unwrap();
    assert_eq!(restorable(&to, &history).await, restorable(&from, &history).await);
}

#[tokio::test]
async fn a_copy_of_the_newest_backup_may_have_its_own_key() {
    let (from, _) = source().await;
    let to = FaultStore::new(1);
    *to.key.lock().unwrap() = Some(Key::generate().unwrap());
    let copied = copy(&from, &to, CopyScope::Latest).await.unwrap();
    assert_eq!((copied.bases, copied.records, copied.gaps), (1, 10, Vec::new()));
    assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 40);
    assert_intact(&to).await;
    *to.key.lock().unwrap() = None;
    assert!(matches!(restore_latest(&repository(&to)).await, Err(Error::NoKey(_))));
}

#[tokio::test]
async fn a_copy_that_falls_behind_continues_from_a_base_backup() {
    let (from, history) = source().await;
    let to = FaultStore::new(1);
    copy(&from, &to, CopyScope::Continue).await.unwrap();
    let had = names(&to, "").await;
    let history = history.epoch(2, 30);
    archive_into(&repository(&from), &history, primary(2)).await;
    for name in names(&from, "wal").await.iter().filter(|name| *range_of(name).end() < 55) {
        remove(&from, name).await;
    }
    assert!(matches!(copy(&from, &to, CopyScope::Continue).await, Err(Error::Gap { .. })));
    assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 40);
    base(&repository(&from), &history, 60, primary(2)).await;
    let gaps = copy(&from, &to, CopyScope::Continue).await.unwrap().gaps;
    assert_eq!(gaps.iter().map(|gap| (gap.first_lsn.0, gap.last_lsn.0)).collect::<Vec<_>>(), [(41, 60)]);
    assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 70);
    assert_intact(&to).await;
    let has = names(&to, "").await;
    assert!(had.iter().all(|name| has.contains(name)));
}

#[tokio::test]
async fn a_copy_that_has_lost_objects_gets_them_again() {
    let (from, _) = source().await;
    for lost in ["sst", "manifest", "wal", "fence"] {
        let to = FaultStore::new(1);
        copy(&from, &to, CopyScope::All).await.unwrap();
        for name in names(&to, lost).await {
            remove(&to, &name).await;
        }
        copy(&from, &to, CopyScope::All).await.unwrap();
        assert_eq!(restore_latest(&repository(&to)).await.unwrap(), 40, "{lost}");
    }
}

#[tokio::test]
async fn damage_in_the_source_does_not_stop_what_comes_after_it() {
    let (from, history) = source().await;
    let source = repository(&from);
    let to = FaultStore::new(1);
    copy(&from, &to, CopyScope::Continue).await.unwrap();
    let history = history.epoch(2, 30);
    archive_into(&source, &history, primary(2)).await;
    let log = names(&from, "wal").await;
    damage(&from, log.iter().find(|name| range_of(name).contains(&50)).unwrap(), 300).await;
    assert!(matches!(copy(&from, &to, CopyScope::Continue).await, Err(Error::Uncopied { .. })));
    source.create_restore_point("old", source.bases().await.unwrap()[0].id).await.unwrap();
    for name in names(&from, "manifest").await {
        remove(&from, &name).await;
    }
    for lsn in [60, 65] {
        base(&source, &history, lsn, primary(2)).await;
    }
    assert!(copy(&from, &to, CopyScope::Continue).await.unwrap_err().to_string().contains("restore point old"));
    assert_eq!((restore_latest(&repository(&to)).await.unwrap(), names(&to, "base").await.len()), (70, 3));
}

#[tokio::test]
async fn a_copy_refuses_itself_another_history_and_a_newer_timeline() {
    let (from, history) = source().await;
    assert!(matches!(copy(&from, &from, CopyScope::All).await, Err(Error::NoCopy { .. })));
    let other = FaultStore::new(1);
    let to = FaultStore::new(1);
    let fork = history.cut(32).fork(2, 3);
    archive_into(&repository(&other), &fork, primary(2)).await;
    base(&repository(&other), &fork, 30, primary(2)).await;
    copy(&other, &to, CopyScope::All).await.unwrap();
    assert!(matches!(copy(&from, &to, CopyScope::All).await, Err(Error::Diverged { .. })));
    let restored = fork.timeline(3, T2, T1, 1000).from(35);
    archive_into(&repository(&to), &restored, WriterId { timeline: T2, ..primary(3) }).await;
    let refused = copy(&other, &to, CopyScope::All).await.unwrap_err();
    assert!(refused.to_string().contains("which is newer"), "{refused}");
}

#[tokio::test]
async fn a_copy_refuses_a_source_that_was_set_back() {
    let (from, history) = source().await;
    let set_back = FaultStore::new(1);
    let to = FaultStore::new(1);
    copy(&from, &to, CopyScope::All).await.unwrap();
    let had = contents(&to).await;
    // It has fewer records than the copy, then other ones, and then more.
    for log in [history.cut(32), history.cut(32).epoch(3, 8), history.cut(32).epoch(3, 12)] {
        archive_into(&repository(&set_back), &log, primary(3)).await;
        base(&repository(&set_back), &log, 32, primary(3)).await;
        assert!(matches!(copy(&set_back, &to, CopyScope::Continue).await, Err(Error::Diverged { .. })));
        assert_eq!(contents(&to).await, had);
    }
    // An operator accepts the loss. The new timeline does not continue the records of the copy.
    let promoted = history.cut(32).epoch(3, 12).timeline(4, T2, T1, 1 << 33).epoch(4, 2);
    let writer = WriterId { timeline: T2, ..primary(4) };
    archive_into(&repository(&set_back), &promoted.from(44), writer).await;
    base(&repository(&set_back), &promoted, 1 << 33, writer).await;
    copy(&set_back, &to, CopyScope::Continue).await.unwrap();
    assert_eq!(restore_latest(&repository(&to)).await.unwrap(), promoted.end().lsn.0);
}

#[tokio::test]
async fn a_copy_keeps_both_restore_points_if_a_name_is_used_again() {
    let (from, _) = source().await;
    let source = repository(&from);
    let to = FaultStore::new(1);
    for (base, scope) in source.bases().await.unwrap().into_iter().zip([CopyScope::All, CopyScope::Latest]) {
        source.create_restore_point("deploy", base.id).await.unwrap();
        copy(&from, &to, scope).await.unwrap();
        assert_eq!(copy(&from, &to, scope).await.unwrap(), CopyStats::default());
        source.remove_restore_point("deploy").await.unwrap();
    }
    let copy = repository(&to);
    let both = plan(&copy, Target::Point("deploy"), None).await.unwrap_err().to_string();
    assert!(both.contains("--to-lsn 10 ") && both.contains("--to-lsn 30 "), "{both}");
    assert_eq!(copy.restore_points().await.unwrap().len(), 2);
    copy.remove_restore_point("deploy").await.unwrap();
    assert_eq!(plan(&copy, Target::Point("deploy"), None).await.unwrap().landing_lsn, Lsn(30));
}

#[tokio::test]
async fn a_damaged_restore_point_hides_no_other_and_stops_no_base_backup() {
    for side in 0..2 {
        let (from, history) = source().await;
        let source = repository(&from);
        let to = FaultStore::new(1);
        for (name, base) in ["bad", "good"].into_iter().zip(source.bases().await.unwrap()) {
            source.create_restore_point(name, base.id).await.unwrap();
        }
        copy(&from, &to, CopyScope::All).await.unwrap();
        let store = [&from, &to][side];
        damage(store, "point/bad.json", 30).await;
        base(&source, &history, 40, primary(2)).await;
        assert!(copy(&from, &to, CopyScope::All).await.unwrap_err().to_string().contains("point/bad.json"));
        assert_eq!(names(&to, "base").await.len(), 3);
        assert_eq!(repository(store).restore_points().await.unwrap().into_keys().collect::<Vec<_>>(), ["good"]);
    }
}
