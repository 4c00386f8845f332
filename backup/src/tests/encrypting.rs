//! Tests of encrypted repositories: without the key, nobody can read them or change anything unnoticed.

use std::sync::Arc;

use mainstay_engine::Lsn;

use super::proof::{content, restore_in_memory};
use super::{archive_all, archiver, base, opaque_base, options, primary};
use crate::error::Error;
use crate::repository::{Key, Repository};
use crate::restore::plan::{Target, plan};
use crate::testing::{
    CLUSTER, FaultStore, History, MemoryLog, WRITER, contents, names, opaque_checkpoint, replace, repository,
};
use crate::upkeep::verify::verify;
use crate::upload::base::create_base;

const SECRET_KEY: &str = "credit-card";
/// A value without repetitions, so that compression leaves it as it is.
const SECRET_VALUE: &str = "5105 9371 0428 6652 7713";

fn new_key() -> Key {
    Key::generate().unwrap()
}

/// From now on, repositories in this store are opened with this key.
fn use_key(store: &FaultStore, key: Option<&Key>) {
    *store.key.lock().unwrap() = key.cloned();
}

/// Returns a store with 30 archived records and a base backup of the first ten. Both contain the secret.
async fn archived(key: Option<&Key>) -> (Arc<FaultStore>, History) {
    let store = FaultStore::new(1);
    use_key(&store, key);
    let secret = |batch: &mut mainstay_engine::batch::Batch| {
        batch.put(SECRET_KEY.as_bytes(), SECRET_VALUE.as_bytes()).unwrap();
    };
    let history = History::new().epoch(1, 5).write(1, secret).epoch(1, 14).epoch(2, 10);
    archive_all(&store, &history, primary(2), 400).await;
    base(&repository(&store), &history, 10, WRITER).await;
    (store, history)
}

/// Restores this record and everything before it, and compares the content.
async fn assert_restorable(store: &Arc<FaultStore>, history: &History, lsn: u64) {
    let plan = plan(&repository(store), Target::Lsn(Lsn(lsn)), None).await.unwrap();
    let (env, _) = restore_in_memory(store, &plan, 1).await.unwrap();
    assert_eq!(content(&env), history.content(Lsn(lsn)));
}

/// Returns the errors of everything that uses a repository.
async fn errors(store: &Arc<FaultStore>, history: &History) -> Vec<Option<Error>> {
    let root = tempfile::tempdir().unwrap();
    let open = || repository(store);
    let source = opaque_checkpoint(root.path(), history.end(), &[(1, b"table".to_vec())]);
    let mut archiver = archiver(store, &MemoryLog::new(history), primary(3), history.end().lsn, options(400)).archiver;
    vec![
        open().prepare_for(CLUSTER).await.err(),
        open().access().await.err(),
        open().test().await.err(),
        open().pin("a test uses the repository").await.err(),
        open().bases().await.err(),
        open().change_key(&new_key()).await.err(),
        create_base(&open(), &source, &WRITER, |_, _| ()).await.err(),
        plan(&open(), Target::Latest, None).await.err(),
        verify(&open(), 1.0, |_, _| ()).await.err(),
        archiver.step().await.err(),
    ]
}

#[tokio::test]
async fn a_missing_wrong_or_needless_key_is_refused_and_changes_nothing() {
    let right = new_key();
    let wrong = new_key();
    for (of, given) in [(Some(&right), None), (Some(&right), Some(&wrong)), (None, Some(&wrong))] {
        let (store, history) = archived(of).await;
        let before = contents(&store).await;
        use_key(&store, given);
        for (i, error) in errors(&store, &history).await.into_iter().enumerate() {
            let is_expected = match &error {
                Some(Error::NoKey(_)) => given.is_none(),
                Some(Error::WrongKey { given, needed, .. }) => (given, needed) == (&wrong.id(), &right.id()),
                Some(Error::NotEncrypted(_)) => of.is_none(),
                _ => false,
            };
            assert!(is_expected, "{i}: {error:?}");
            let text = error.map(|e| e.to_string()).unwrap_or_default();
            assert!(!text.contains(&right.secret_text()) && !text.contains(&wrong.secret_text()));
        }
        assert_eq!(contents(&store).await, before);
    }
}

#[tokio::test]
async fn the_provider_sees_no_content() {
    let contains = |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|w| w == text.as_bytes());
    let (plain, _) = archived(None).await;
    let plain = contents(&plain).await;
    assert!(plain.values().any(|bytes| contains(bytes, SECRET_VALUE)), "the secret is not where this test looks");
    let key = new_key();
    let (store, _) = archived(Some(&key)).await;
    for (name, bytes) in contents(&store).await {
        let is_readable = [SECRET_KEY, SECRET_VALUE, &key.secret_text()].iter().any(|text| contains(&bytes, text));
        assert!(!is_readable && (name == "repo.json" || bytes.starts_with(b"MSCRYPT\x01")), "{name}");
    }
}

#[tokio::test]
async fn an_encrypted_repository_can_be_verified_and_restored() {
    let (store, history) = archived(Some(&new_key())).await;
    let verified = verify(&repository(&store), 1.0, |_, _| ()).await.unwrap();
    assert!(verified.findings.is_empty() && verified.objects_read == verified.objects, "{verified:?}");
    for lsn in [10, 17, 30] {
        assert_restorable(&store, &history, lsn).await;
    }
    // The second base backup finds the tables of the first one.
    let second = async || opaque_base(&store, history.end(), WRITER).await.uploaded_bytes;
    assert!(second().await > 0);
    assert_eq!(second().await, 0);
    let root = tempfile::tempdir().unwrap();
    let url = format!("file://{}", root.path().join("repository").display());
    let in_directory = Repository::open_with(&url, Some(new_key())).unwrap();
    super::restoring::archive_back_up_and_restore(&in_directory).await;
}

#[tokio::test]
async fn every_object_that_the_provider_changes_is_named() {
    let (store, _) = archived(Some(&new_key())).await;
    let all = contents(&store).await;
    let kind = |name: &str| name.split('/').next().unwrap().to_owned();
    for (name, bytes) in all.iter().filter(|(name, _)| *name != "repo.json") {
        let flipped = [3, 12, 20, bytes.len() / 2, bytes.len() - 1].map(|at| {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            bad
        });
        let mut changed = flipped.to_vec();
        changed.extend([bytes[..bytes.len() - 1].to_vec(), bytes[..40].to_vec(), Vec::new(), b"{}\n".to_vec()]);
        changed.extend(all.iter().find(|(n, _)| *n != name && kind(n) == kind(name)).map(|(_, other)| other.clone()));
        for (i, bad) in changed.iter().enumerate() {
            replace(&store, name, bad).await;
            match verify(&repository(&store), 1.0, |_, _| ()).await {
                Ok(verified) => {
                    let is_named = verified.findings.iter().any(|f| f.object == *name);
                    assert!(is_named, "change {i} of {name}: {:?}", verified.findings);
                }
                // Another id of the operator's key.
                Err(e) => assert!(matches!(e, Error::WrongKey { .. }) && kind(name) == "keys", "{name}: {e}"),
            }
        }
        replace(&store, name, bytes).await;
    }
    assert!(verify(&repository(&store), 1.0, |_, _| ()).await.unwrap().findings.is_empty());
}

#[tokio::test]
async fn a_changed_key_opens_old_and_new_objects_and_rewrites_none() {
    let old = new_key();
    let new = new_key();
    let (store, history) = archived(Some(&old)).await;
    let more = history.clone().epoch(2, 20);
    let before = contents(&store).await;
    let log = MemoryLog::new(&more);
    let mut running = archiver(&store, &log, primary(2), Lsn(35), options(400));
    running.archiver.step().await.unwrap();
    // The process dies before it has deleted the old data keys. The second attempt does that.
    store.die_after(1);
    assert!(repository(&store).change_key(&new).await.unwrap_err().is_transient());
    store.die_after(usize::MAX);
    assert_eq!(names(&store, "keys").await.len(), 2);
    repository(&store).change_key(&new).await.unwrap();
    assert_eq!(names(&store, "keys").await, ["keys/0000000000000002"]);
    // A running node continues.
    super::drain(&mut running.archiver).await.unwrap();
    assert_eq!(running.archived.get(), Lsn(35));
    let refused = repository(&store).access().await.unwrap_err();
    assert!(matches!(&refused, Error::WrongKey { needed, .. } if *needed == new.id()), "{refused}");

    use_key(&store, Some(&new));
    archive_all(&store, &more, primary(2), 400).await;
    base(&repository(&store), &more, 40, primary(2)).await;
    for lsn in [17, 33, 45] {
        assert_restorable(&store, &more, lsn).await;
    }
    let after = contents(&store).await;
    assert!(before.iter().all(|(name, bytes)| name.starts_with("keys/") || after[name] == *bytes));
    // New objects have a new data key.
    let key_of = |name: &String| after[name][8..16].to_vec();
    let log = names(&store, "wal").await;
    assert_ne!(key_of(&log[0]), key_of(log.last().unwrap()));
    assert!(verify(&repository(&store), 1.0, |_, _| ()).await.unwrap().findings.is_empty());
}

#[tokio::test]
async fn a_stray_document_with_keys_stops_writers_but_no_reader() {
    let (store, history) = archived(Some(&new_key())).await;
    let of_another_key = contents(&archived(Some(&new_key())).await.0).await.remove("keys/0000000000000001").unwrap();
    for stray in [b"garbage".to_vec(), of_another_key] {
        replace(&store, "keys/0000000000000002", &stray).await;
        let reader = repository(&store).with_older_keys(|_| ());
        let problems = plan(&reader, Target::Latest, None).await.unwrap().problems;
        assert!(matches!(&problems[..], [warning] if warning.contains("keys/0000000000000002")), "{problems:?}");
        assert_eq!(super::restore_latest(&reader).await.unwrap(), 30);
        let verified = verify(&reader, 1.0, |_, _| ()).await.unwrap();
        assert!(verified.findings.len() == 1 && verified.objects_read > 0, "{verified:?}");
        assert!(reader.change_key(&new_key()).await.is_err());
        let mut writer = archiver(&store, &MemoryLog::new(&history), primary(2), history.end().lsn, options(400));
        assert!(writer.archiver.step().await.is_err() && repository(&store).prepare_for(CLUSTER).await.is_err());
    }
}

#[tokio::test]
async fn older_keys_never_give_an_older_state() {
    let old = new_key();
    let new = new_key();
    let (store, history) = archived(Some(&old)).await;
    // The store keeps the old document, as one does that forbids deleting.
    store.die_after(1);
    repository(&store).change_key(&new).await.unwrap_err();
    store.die_after(usize::MAX);
    let more = history.epoch(2, 5);
    for newer in ["base backup", "log"] {
        use_key(&store, Some(&new));
        match newer {
            "log" => archive_all(&store, &more, primary(2), 400).await,
            _ => base(&repository(&store), &more, 35, primary(2)).await,
        }
        use_key(&store, Some(&old));
        let refused = plan(&repository(&store).with_older_keys(|_| ()), Target::Latest, None).await.unwrap_err();
        assert!(
            matches!(refused, Error::NewerKeys { .. }) && refused.to_string().contains(&new.id()),
            "{newer}: {refused}"
        );
        crate::testing::remove(&store, &names(&store, "base").await.pop().unwrap()).await;
    }
}
