//! Tests of audits: whatever a repository loses, the audit either repairs it or says so, and a base backup then helps.

use std::sync::Arc;

use mainstay_bucket::{Behavior, Bucket};
use mainstay_engine::{Lsn, TimelineId};

use super::copying::copy_all;
use super::{archive_into, base, in_bucket, primary, restore_latest};
use crate::error::Error;
use crate::repository::wal_object::WriterId;
use crate::repository::{Key, Repository};
use crate::testing::{FaultStore, Faults, History, MemoryLog, T1, damage, names, range_of, remove, repository};
use crate::upkeep::audit::{AuditResult, Auditor};
use crate::upkeep::verify::missing_end;
use crate::{create_base, verify};

const END: Lsn = Lsn(30);
const T2: TimelineId = TimelineId(0x72);

/// Fills a repository with two epochs and a base backup, and lets an auditor see it. The node's log starts after `released`.
async fn audited(repository: &Repository, released: u64) -> (Auditor, History) {
    let history = History::new().epoch(1, 20).epoch(2, 10);
    archive_into(repository, &history, primary(2)).await;
    base(repository, &history, 10, primary(2)).await;
    let mut auditor = Auditor::new(repository.clone(), primary(2), Some(MemoryLog::new(&history.from(released))));
    assert_eq!(findings(&auditor.run(END).await.unwrap()), (0, None));
    (auditor, history)
}

/// Returns the number of repairs, and the damage.
fn findings(audit: &AuditResult) -> (usize, Option<String>) {
    (audit.repaired.len(), audit.damage.as_ref().map(|damage| damage.what.clone()))
}

fn encrypted() -> Arc<FaultStore> {
    let store = FaultStore::new(1);
    *store.key.lock().unwrap() = Some(Key::generate().unwrap());
    store
}

#[tokio::test]
async fn each_lost_object_is_written_again_or_reported() {
    for released in [0, 30] {
        for index in 0.. {
            let store = encrypted();
            let node = repository(&store);
            let (mut auditor, history) = audited(&node, released).await;
            let Some(name) = names(&store, "").await.get(index).cloned() else { break };
            remove(&store, &name).await;
            let is_harmless = restore_latest(&repository(&store)).await.is_ok_and(|lsn| lsn == END.0);
            let audit = auditor.run(END).await.unwrap();
            assert!(is_harmless || findings(&audit) != (0, None), "{name}");
            if let Some(damage) = audit.damage {
                assert!(damage.needs_base && (released > 0 || !name.starts_with("wal/")), "{name}: {damage:?}");
                if let Some(last) = damage.restorable {
                    assert_eq!(last.lsn.0, (range_of(&name).start() - 1).max(10), "{name}");
                }
                base(&node, &history, 30, primary(2)).await;
                assert_eq!(findings(&auditor.run(END).await.unwrap()), (0, None), "{name}");
            }
            assert_eq!(restore_latest(&repository(&store)).await.unwrap(), END.0, "{name}");
        }
    }
}

#[tokio::test]
async fn a_timeline_without_a_base_backup_notices_each_loss_in_what_it_inherits() {
    let writer = WriterId { timeline: T2, ..primary(2) };
    for is_removed in [true, false] {
        for index in 0.. {
            let store = FaultStore::new(1);
            let node = repository(&store);
            let parent = History::new().epoch(1, 20);
            archive_into(&node, &parent.from(5), primary(1)).await;
            base(&node, &parent, 10, primary(1)).await;
            let restored = parent.timeline(2, T2, T1, 1000).from(20);
            archive_into(&node, &restored, writer).await;
            let end = restored.end().lsn;
            let mut auditor = Auditor::new(node.clone(), writer, None);
            assert_eq!(findings(&auditor.run(end).await.unwrap()), (0, None));

            let mut objects = names(&store, "").await;
            objects.retain(|name| ["wal/", "sst/", "manifest/", "base/"].iter().any(|kind| name.starts_with(kind)));
            let Some(name) = objects.get(index) else { break };
            if is_removed {
                remove(&store, name).await;
            } else {
                damage(&store, name, 30).await;
            }
            // The restore reports the damage that it meets.
            let is_harmless = restore_latest(&repository(&store)).await.is_ok_and(|lsn| lsn == end.0);
            let audit = auditor.run(end).await.unwrap();
            assert_eq!(audit.damage.is_none(), is_harmless, "{name}, removed: {is_removed}: {audit:?}");
        }
    }
}

#[tokio::test]
async fn a_rule_that_deletes_by_age_is_survived_but_an_unmounted_disk_is_left_alone() {
    let store = encrypted();
    let node = repository(&store);
    let (mut auditor, history) = audited(&node, 25).await;
    store.mount(false);
    assert!(matches!(auditor.run(END).await, Err(Error::RepositoryGone(_))));
    assert!(matches!(repository(&store).verify_owner(None).await, Err(Error::NoRepository(_))));
    store.mount(true);
    let newest = names(&store, "wal").await.pop().unwrap();
    for name in names(&store, "").await.iter().filter(|name| **name != newest) {
        remove(&store, name).await;
    }
    let audit = auditor.run(END).await.unwrap();
    assert!(audit.repaired.contains(&"repo.json".to_owned()) && audit.damage.unwrap().needs_base);
    base(&node, &history, 28, primary(2)).await;
    assert_eq!(auditor.run(END).await.unwrap().damage, None);
    assert_eq!(restore_latest(&repository(&store)).await.unwrap(), END.0);
}

#[tokio::test]
async fn an_emptied_log_object_is_noticed_without_reading_it() {
    for released in [0, 30] {
        let store = FaultStore::new(1);
        let node = repository(&store);
        let (mut auditor, _) = audited(&node, released).await;
        let name = names(&store, "wal").await.into_iter().find(|name| range_of(name).contains(&25)).unwrap();
        crate::testing::replace(&store, &name, b"").await;
        let findings = verify(&node, 0.0, |_, _| ()).await.unwrap().findings;
        assert!(
            matches!(&findings[..], [one] if one.object == name && one.problem.contains("0 bytes")),
            "{findings:?}"
        );
        let audit = auditor.run(END).await.unwrap();
        assert_eq!((audit.repaired.len(), audit.damage.is_some()), if released == 0 { (1, false) } else { (0, true) });
        assert_eq!(restore_latest(&node).await.is_ok(), released == 0);
    }
}

#[tokio::test]
async fn a_lost_end_is_found_and_becomes_a_gap() {
    let store = FaultStore::new(1);
    let node = repository(&store);
    let (mut auditor, history) = audited(&node, 0).await;
    assert_eq!(missing_end(&node, T1, END).await.unwrap(), None);
    remove(&store, &names(&store, "wal").await.pop().unwrap()).await;
    assert!(missing_end(&node, T1, END).await.unwrap().unwrap().problem.contains("-30"));
    // Neither a repair that fails nor a lower end hides the loss.
    store.set(Faults { denied: true, ..Faults::default() });
    assert!(auditor.run(Lsn(10)).await.unwrap().damage.unwrap().what.contains("has lost LSN"));
    store.set(Faults::default());
    base(&node, &history, 30, primary(2)).await;
    auditor.run(END).await.unwrap();
    assert_eq!((missing_end(&node, T1, END).await.unwrap(), names(&store, "gap").await.len()), (None, 1));
}

/// Each reader is another process than the owner, so only the repository can connect them.
#[tokio::test]
async fn what_any_reader_finds_damaged_is_known_to_audits_and_replaced() {
    for (folder, reader) in
        ["sst", "manifest", "wal"].into_iter().flat_map(|f| ["restore", "verify", "copy"].map(|r| (f, r)))
    {
        let store = encrypted();
        let node = repository(&store);
        let history = History::new().epoch(1, 30);
        archive_into(&node, &history, primary(1)).await;
        let dir = tempfile::tempdir().unwrap();
        let source = history.checkpoint(dir.path(), 10);
        let writer = primary(1);
        let back_up = async || create_base(&repository(&store), &source, &writer, |_, _| ()).await.unwrap();
        back_up().await;
        let mut auditor = Auditor::new(node.clone(), writer, None);
        let name = names(&store, folder).await.pop().unwrap();
        damage(&store, &name, 40).await;
        let other = repository(&store);
        match reader {
            "restore" => assert!(restore_latest(&other).await.is_err()),
            "verify" => assert_eq!(verify(&other, 1.0, |_, _| ()).await.unwrap().findings[0].object, name),
            _ => assert!(copy_all(&store, &FaultStore::new(2)).await.is_err()),
        }
        assert!(auditor.has_new_reports().await.unwrap(), "{reader} of {name}");
        assert!(auditor.run(END).await.unwrap().damage.unwrap().what.contains(&format!("{name} is damaged")));
        assert!(!auditor.has_new_reports().await.unwrap());
        if folder == "wal" {
            base(&node, &history, 30, writer).await;
        } else {
            back_up().await;
        }
        assert_eq!(findings(&auditor.run(END).await.unwrap()), (0, None), "{reader} of {name}");
        assert_eq!(restore_latest(&node).await.unwrap(), END.0);
    }
}

#[tokio::test]
async fn a_reader_that_may_not_write_works_all_the_same_and_a_wrong_report_does_no_harm() {
    let store = FaultStore::new(1);
    let (mut auditor, _) = audited(&repository(&store), 30).await;
    let table = names(&store, "sst").await.pop().unwrap();
    damage(&store, &table, 9).await;
    for (denied, reader) in [(true, repository(&store)), (false, repository(&store).without_damage_reports())] {
        store.set(Faults { denied, ..Faults::default() });
        assert_eq!(verify(&reader, 1.0, |_, _| ()).await.unwrap().findings[0].object, table);
        assert!(reader.access().await.unwrap().has_unreported_damage() && names(&store, "damage").await.is_empty());
    }
    restore_latest(&repository(&store)).await.unwrap_err();
    // The same change again takes the damage back.
    damage(&store, &table, 9).await;
    assert_eq!((names(&store, "damage").await.len(), findings(&auditor.run(END).await.unwrap())), (1, (0, None)));
}

#[tokio::test]
async fn frozen_objects_are_named_and_replaced_if_that_is_allowed() {
    let bucket = Bucket::start();
    let node = in_bucket(&bucket, "p");
    let history = History::new().epoch(1, 30);
    archive_into(&node, &history, primary(1)).await;
    let dir = tempfile::tempdir().unwrap();
    let source = history.checkpoint(dir.path(), 10);
    let writer = primary(1);
    let back_up = || create_base(&node, &source, &writer, |_, _| ());
    back_up().await.unwrap();
    let freeze =
        |prefix| bucket.edit(|all| all.iter_mut().for_each(|(name, o)| o.is_frozen = name.starts_with(prefix)));
    let mut auditor = Auditor::new(node.clone(), writer, None);
    for (prefix, needs_base) in [("p/wal", true), ("p/fence", false), ("p/repo", false), ("p/sst", true)] {
        freeze(prefix);
        let damage = auditor.run(END).await.unwrap().damage.unwrap();
        assert!(damage.what.contains("thaw it") && damage.needs_base == needs_base, "{prefix}: {damage:?}");
        match restore_latest(&node).await {
            // The log objects can take the place of these documents.
            Ok(lsn) => assert!(lsn == END.0 && prefix == "p/fence"),
            Err(e) => assert!(e.to_string().contains("thaw it") && prefix != "p/fence", "{prefix}: {e}"),
        }
    }
    for share in [0.0, 1.0] {
        assert!(verify(&node, share, |_, _| ()).await.unwrap().findings[0].problem.contains("cold storage"));
    }
    bucket.set(Behavior { no_overwrite: true, ..Behavior::default() });
    assert!(matches!(back_up().await, Err(Error::CannotReplace { .. })));
    bucket.set(Behavior::default());
    back_up().await.unwrap();
    assert_eq!(restore_latest(&node).await.unwrap(), END.0);
}

#[tokio::test(start_paused = true)]
async fn a_repository_that_disappears_during_an_audit_is_not_damaged() {
    for seconds in 0.. {
        let store = FaultStore::new(1);
        let (mut auditor, _) = audited(&repository(&store), 30).await;
        store.set(Faults { slow_list: 1, ..Faults::default() });
        let mut audit = auditor.run(END);
        if tokio::time::timeout(std::time::Duration::from_millis(seconds * 1000 + 500), &mut audit).await.is_ok() {
            return assert!(seconds > 1);
        }
        store.mount(false);
        assert_eq!(audit.await.ok().and_then(|audit| audit.damage), None, "after {seconds} s");
    }
}
