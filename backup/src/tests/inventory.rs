//! The inventory tells a prune from a loss, and `verify` names each loss until an operator accepts it.

use std::sync::Arc;

use mainstay_engine::Lsn;

use super::{archive_into, base, primary};
use crate::catalog::inventory;
use crate::error::Error;
use crate::names::{ENTRIES_PER_GROUP, ObjectName};
use crate::restore::plan::{Target, plan_with_versions};
use crate::testing::{FaultStore, History, T1, damage, names, range_of, remove, repository};
use crate::upkeep::verify::{VerifyResult, accept_losses, verify, verify_latest};

/// A repository with base backups at LSN 10, 20 and 30, and the name of the first one.
async fn archived() -> (Arc<FaultStore>, History, String) {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 40);
    archive_into(&repository(&store), &history, primary(1)).await;
    base(&repository(&store), &history, 10, primary(1)).await;
    let oldest = names(&store, "base").await.remove(0);
    for lsn in [20, 30] {
        base(&repository(&store), &history, lsn, primary(1)).await;
    }
    (store, history, oldest)
}

async fn verified(store: &Arc<FaultStore>) -> VerifyResult {
    verify(&repository(store), 1.0, |_, _| ()).await.unwrap()
}

async fn found(store: &Arc<FaultStore>) -> Vec<String> {
    verified(store).await.findings.into_iter().map(|f| format!("{} {}", f.object, f.problem)).collect()
}

async fn accept(store: &Arc<FaultStore>) -> crate::Result<usize> {
    Ok(accept_losses(&repository(store), &verified(store).await.findings).await?.len())
}

/// Deletes the oldest base backup and the log up to about `lsn`, as a prune does, but without an entry.
async fn lose_oldest(store: &Arc<FaultStore>, base: &str, lsn: u64) {
    remove(store, base).await;
    for name in names(store, "wal").await.iter().filter(|name| *range_of(name).end() < lsn) {
        remove(store, name).await;
    }
}

#[tokio::test]
async fn the_oldest_backups_are_missed_until_their_loss_is_accepted() {
    let (store, _, oldest) = archived().await;
    lose_oldest(&store, &oldest, 20).await;
    let lost = found(&store).await;
    assert!(lost.len() == 2 && lost[0].starts_with(&oldest) && lost[1].contains("LSN 1-"), "{lost:?}");
    assert_eq!(accept(&store).await.unwrap(), 0);
    let after = verified(&store).await;
    assert_eq!((after.findings, after.accepted_losses, after.accepted_gaps.len()), (vec![], vec![oldest], 1));
    let next = names(&store, "wal").await.remove(0);
    remove(&store, &next).await;
    assert!(matches!(&found(&store).await[..], [one] if one.starts_with(&next)));
}

#[tokio::test]
async fn a_restore_to_the_latest_state_misses_the_recorded_end_until_its_loss_is_accepted() {
    let (store, ..) = archived().await;
    let node = repository(&store);
    let problems = async || plan_with_versions(&node, Target::Latest, None, None).await.unwrap().problems;
    assert_eq!(problems().await, [""; 0]);
    let last = names(&store, "wal").await.pop().unwrap();
    remove(&store, &last).await;
    assert!(matches!(&problems().await[..], [one] if one.starts_with(&last)));
    let findings = verify_latest(&node, None, 1.0, |_, _| ()).await.unwrap().findings;
    assert!(matches!(&findings[..], [one] if one.object == last), "{findings:?}");
    assert_eq!(accept(&store).await.unwrap(), 0);
    assert_eq!(problems().await, [""; 0]);
}

#[tokio::test]
async fn a_check_of_the_latest_state_says_that_it_cannot_read_the_inventory() {
    let (store, ..) = archived().await;
    let unchecked = async || verify_latest(&repository(&store), None, 1.0, |_, _| ()).await.unwrap().unchecked;
    assert_eq!(unchecked().await, None);
    damage(&store, &names(&store, "inventory").await[0], 30).await;
    assert!(unchecked().await.unwrap().contains("the inventory cannot be read"));
}

#[tokio::test]
async fn the_loss_of_any_document_that_a_restore_does_without_can_be_accepted() {
    for kind in ["base", "point", "fence", "timeline"] {
        for is_removed in [true, false] {
            let (store, ..) = archived().await;
            let node = repository(&store);
            node.create_restore_point("point", node.bases().await.unwrap()[0].id).await.unwrap();
            let name = names(&store, kind).await.remove(0);
            if is_removed {
                remove(&store, &name).await;
            } else {
                damage(&store, &name, 30).await;
            }
            assert!(found(&store).await.iter().any(|finding| finding.starts_with(&name)), "{name}");
            assert_eq!(accept(&store).await.unwrap(), 0, "{name}");
            assert_eq!(found(&store).await, [""; 0], "{name}");
        }
    }
}

#[tokio::test]
async fn a_loss_that_prevents_the_latest_restore_cannot_be_accepted() {
    let (store, history, _) = archived().await;
    for name in names(&store, "sst").await {
        damage(&store, &name, 9).await;
    }
    remove(&store, &names(&store, "wal").await[0]).await;
    assert!(matches!(accept(&store).await, Err(Error::Unaccepted(_))));
    base(&repository(&store), &history, 40, primary(1)).await;
    assert_eq!(accept(&store).await.unwrap(), 0);
    let after = verified(&store).await;
    assert_eq!((after.findings, after.bases, after.accepted_losses.len()), (vec![], 1, 3));
}

#[tokio::test]
async fn a_restore_point_is_missed_unless_it_was_removed_on_purpose() {
    let (store, ..) = archived().await;
    let node = repository(&store);
    for name in ["lost", "removed"] {
        node.create_restore_point(name, node.bases().await.unwrap()[0].id).await.unwrap();
    }
    node.remove_restore_point("removed").await.unwrap();
    remove(&store, "point/lost.json").await;
    assert!(matches!(&found(&store).await[..], [one] if one.starts_with("point/lost.json is missing")));
}

#[tokio::test]
async fn it_starts_with_what_an_older_repository_has() {
    let (store, history, oldest) = archived().await;
    for name in names(&store, "inventory").await {
        remove(&store, &name).await;
    }
    lose_oldest(&store, &oldest, 20).await;
    let before = verified(&store).await;
    assert!(before.findings.is_empty() && before.unchecked.is_some(), "{before:?}");
    let second = names(&store, "base").await;
    base(&repository(&store), &history, 40, primary(1)).await;
    assert_eq!((found(&store).await, verified(&store).await.unchecked), (vec![], None));
    lose_oldest(&store, &second[0], 30).await;
    assert_eq!(found(&store).await.len(), 2);
    inventory::restart(&repository(&store)).await.unwrap();
    assert!(!found(&store).await.iter().any(|finding| finding.starts_with("base/")));
}

#[tokio::test]
async fn a_new_group_of_entries_needs_none_of_the_earlier_ones_and_forgets_no_loss() {
    let (store, _, oldest) = archived().await;
    lose_oldest(&store, &oldest, 20).await;
    let entry = ObjectName::Inventory(2).to_string();
    damage(&store, &entry, 9).await;
    let node = repository(&store);
    let lost = found(&store).await;
    assert!(lost.len() == 3 && lost[0].starts_with(&entry), "{lost:?}");
    // Several writers compete for each number.
    for _ in 0..ENTRIES_PER_GROUP / 4 {
        futures::future::try_join_all([(); 4].map(|()| inventory::record_log(&node, T1, Lsn(40)))).await.unwrap();
    }
    for number in 0..ENTRIES_PER_GROUP {
        remove(&store, &ObjectName::Inventory(number).to_string()).await;
    }
    assert_eq!(found(&store).await, lost);
    assert_eq!((accept(&store).await.unwrap(), found(&store).await), (0, vec![]));
}
