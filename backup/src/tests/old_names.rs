//! Tests of log objects whose names start with their first record, as the first release wrote them, and of names that
//! nothing understands.

use std::sync::Arc;

use mainstay_engine::Lsn;

use super::{archive_all, base, opaque_base, primary};
use crate::catalog::TimelineArchive;
use crate::error::Error;
use crate::names::ObjectName;
use crate::repository::documents::{Document, EpochDoc};
use crate::restore::follow::ArchiveTail;
use crate::restore::plan::{Target, plan};
use crate::testing::{
    CLUSTER, FaultStore, History, T1, WRITER, contents, copy, names, range_of, remove, replace, repository, ts_of,
};
use crate::upkeep::merge::Merger;
use crate::upkeep::prune::prune;
use crate::upkeep::verify::verify;

/// Gives all objects the names and the format that the first release wrote.
async fn make_old(store: &Arc<FaultStore>) {
    for (name, bytes) in contents(store).await {
        match ObjectName::parse(&name).unwrap() {
            ObjectName::Wal(_) => {
                let directory = name.rsplit_once('/').unwrap().0;
                let range = range_of(&name);
                copy(store, &name, "kept").await;
                remove(store, &name).await;
                copy(store, "kept", &format!("{directory}/{:016x}-{:016x}.wal", range.start(), range.end())).await;
                remove(store, "kept").await;
            }
            epoch @ ObjectName::Epoch(..) => {
                let old = EpochDoc { format: 1, ..EpochDoc::decode(&epoch, &bytes).unwrap() };
                replace(store, &name, &old.encode(&epoch).unwrap()).await;
            }
            _ => {}
        }
    }
}

#[tokio::test]
async fn log_objects_of_the_first_release_are_restored_to_any_record() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30).epoch(2, 30);
    archive_all(&store, &history.cut(50), primary(2), 400).await;
    opaque_base(&store, history.position(10), WRITER).await;
    make_old(&store).await;
    // The next release continues the archive in a new epoch.
    let history = history.cut(50).epoch(3, 20);
    archive_all(&store, &history, primary(3), 400).await;
    for lsn in 10..=70 {
        for target in [Target::Lsn(Lsn(lsn)), Target::Time(ts_of(lsn))] {
            let p = plan(&repository(&store), target, None).await.unwrap();
            assert_eq!((p.landing_lsn, p.records, p.problems), (Lsn(lsn), lsn - 10, vec![]));
        }
    }
    let latest = plan(&repository(&store), Target::Latest, None).await.unwrap();
    assert_eq!(latest.landing_lsn, Lsn(70));
    let text = serde_json::to_string(&latest).unwrap();
    assert_eq!(
        serde_json::from_str::<crate::RestorePlan>(&text).unwrap(),
        crate::RestorePlan { target_kind: Default::default(), ..latest }
    );
}

#[tokio::test]
async fn log_objects_of_the_first_release_are_verified_merged_and_pruned() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 60);
    archive_all(&store, &history, WRITER, 300).await;
    base(&repository(&store), &history, 40, WRITER).await;
    make_old(&store).await;
    assert_eq!(verify(&repository(&store), 1.0, |_, _| ()).await.unwrap().findings, []);
    let before = names(&store, "wal").await.len();
    let history = history.epoch(2, 5);
    archive_all(&store, &history, primary(2), 300).await;
    let merged = Merger::new(repository(&store), primary(2)).run().await.unwrap();
    assert!(merged.created > 0 && before > 10, "{merged:?} of {before}");
    let latest = plan(&repository(&store), Target::Latest, None).await.unwrap();
    assert_eq!(latest.landing_lsn, Lsn(65));
    let policy = "1 daily".parse().unwrap();
    store.advance(std::time::Duration::from_secs(2 * 24 * 3600));
    prune(&repository(&store), None, &policy, false).await.unwrap();
    let left = names(&store, "wal").await;
    assert!(left.iter().all(|name| *range_of(name).end() >= 40), "{left:?}");
    assert_eq!(plan(&repository(&store), Target::Latest, None).await.unwrap().landing_lsn, Lsn(65));
}

#[tokio::test]
async fn an_object_with_an_unknown_name_is_reported() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 30);
    archive_all(&store, &history, WRITER, 400).await;
    base(&repository(&store), &history, 10, WRITER).await;
    let last = names(&store, "wal").await.pop().unwrap();
    let unknown = last.replace(".wal", ".log2");
    copy(&store, &last, &unknown).await;
    remove(&store, &last).await;
    let p = plan(&repository(&store), Target::Latest, None).await.unwrap();
    assert!(p.to_string().contains(&unknown), "{p}");

    let mut archive =
        TimelineArchive::load(&repository(&store).access().await.unwrap(), CLUSTER, T1, Lsn(1), &Default::default())
            .await
            .unwrap();
    archive.list(&repository(&store).access().await.unwrap(), T1, Lsn(1), Lsn::MAX).await.unwrap();
    let mut tail = ArchiveTail::new(repository(&store), CLUSTER, T1);
    let stopped = tail.next(archive.last().unwrap().to).await.unwrap_err();
    assert!(matches!(&stopped, Error::UnknownNames(_)) && stopped.to_string().contains(&unknown), "{stopped}");

    copy(&store, &unknown, "wal/other/object").await;
    copy(&store, &unknown, "base/new-format").await;
    let verified = verify(&repository(&store), 1.0, |_, _| ()).await.unwrap();
    let found: Vec<_> = verified.findings.iter().map(|f| f.object.as_str()).collect();
    assert_eq!(found, ["base/new-format", "wal/other", unknown.as_str(), last.as_str()]);
}
