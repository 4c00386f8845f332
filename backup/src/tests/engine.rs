//! Tests a whole cycle with the engine: write, back up, archive, restore, and continue from there.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::CheckpointFiles;
use mainstay_engine::value::Value;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Env, Epoch, Lsn, Options};

use crate::repository::Repository;
use crate::restore::plan::{Target, plan};
use crate::testing::{CLUSTER, FaultStore, T1, WRITER, repository};
use crate::{Archiver, BaseSource, LogSource, RestoreOptions, WriterId, create_base, execute};

pub(super) type Model = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) fn write(store: &Store, models: &mut BTreeMap<Lsn, Model>, n: u32) {
    for i in 0..n {
        let mut model = models.last_key_value().map(|(_, m)| m.clone()).unwrap_or_default();
        let key = format!("key {:02}", i * 7 % 31).into_bytes();
        let value = format!("{i} {}", "v".repeat(50)).into_bytes();
        let mut batch = Batch::new();
        if i % 5 == 4 {
            batch.delete(&key).unwrap();
            model.remove(&key);
        } else {
            batch.put(&key, &value).unwrap();
            model.insert(key, value);
        }
        let at = store.write(&batch, &[], Durability::Synced).unwrap().position.lsn;
        models.insert(at, model);
    }
}

pub(super) fn content(store: &Store) -> Model {
    let view = store.view();
    let get = |i: u32| {
        let key = format!("key {i:02}").into_bytes();
        let found = view.get(Keyspace::USER, &key).unwrap()?;
        Some((key, Value::decode(&found.envelope).unwrap().data.to_vec()))
    };
    (0..31).filter_map(get).collect()
}

pub(super) async fn archive(repository: &Repository, store: &Store, epoch: Epoch) {
    let writer = WriterId { timeline: store.identity().timeline, epoch, ..WRITER };
    let committed = Watermark::new(store.log().last().lsn);
    let archived = Watermark::default();
    let source = Arc::new(LogSource::new(Arc::clone(store.log())));
    let mut archiver =
        Archiver::new(repository.clone(), writer, source, committed.clone(), archived.clone(), super::options(2000));
    super::drain(&mut archiver).await.unwrap();
    assert_eq!(archived.get(), committed.get());
}

async fn restore(bucket: &Arc<FaultStore>, target: Target<'_>, dir: &Path) -> crate::RestoreResult {
    let p = plan(&repository(bucket), target, None).await.unwrap();
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    execute(&repository(bucket), &p, dir, &options).await.unwrap()
}

#[tokio::test]
async fn a_restored_store_has_the_content_of_its_target_and_can_be_backed_up_again() {
    let root = tempfile::tempdir().unwrap();
    let bucket = FaultStore::new(1);
    let identity = Identity { cluster: CLUSTER, timeline: T1 };
    let store = Store::create(Env::real(), &root.path().join("a"), &Options::tiny(), identity).unwrap();
    let _slot = store.log().slot("archive", Lsn(1));
    let mut models = BTreeMap::new();
    write(&store, &mut models, 60);
    let cut = root.path().join("cut");
    let checkpoint = store.checkpoint(&cut).unwrap();
    create_base(
        &repository(&bucket),
        &BaseSource::new(CheckpointFiles::detached(&cut), checkpoint),
        &WRITER,
        |_, _| (),
    )
    .await
    .unwrap();
    write(&store, &mut models, 120);
    archive(&repository(&bucket), &store, store.log().last().epoch).await;

    for lsn in models.keys().skip(60).step_by(13).copied() {
        let dir = root.path().join(format!("lsn-{lsn}"));
        let restored = restore(&bucket, Target::Lsn(lsn), &dir).await;
        assert_eq!(restored.lsn, lsn);
        let opened = Store::open(Env::real(), &dir, &Options::tiny()).unwrap();
        assert_eq!(content(&opened), models[&lsn], "restored to {lsn}");
        assert_eq!(opened.identity(), Identity { cluster: CLUSTER, timeline: restored.timeline });
    }

    // The restored cluster archives its new timeline into the same repository, and can be restored again.
    let fork = *models.keys().nth(100).unwrap();
    let dir = root.path().join("b");
    let restored = restore(&bucket, Target::Lsn(fork), &dir).await;
    let second = Store::open(Env::real(), &dir, &Options::tiny()).unwrap();
    let mut models: BTreeMap<_, _> = [(restored.first_lsn, models[&fork].clone())].into();
    write(&second, &mut models, 40);
    archive(&repository(&bucket), &second, second.log().last().epoch).await;
    let again = restore(&bucket, Target::Latest, &root.path().join("c")).await;
    assert_eq!(again.lsn, second.log().last().lsn);
    let third = Store::open(Env::real(), &root.path().join("c"), &Options::tiny()).unwrap();
    assert_eq!(content(&third), *models.last_key_value().unwrap().1);
    assert_eq!(third.tree().timeline().unwrap().parent, restored.timeline);

    // It can also use a new repository, which does not have the timeline that it continues.
    let bucket = FaultStore::new(2);
    archive(&repository(&bucket), &second, second.log().last().epoch).await;
    let cut = root.path().join("second cut");
    let checkpoint = second.checkpoint(&cut).unwrap();
    let writer = WriterId { timeline: restored.timeline, ..WRITER };
    create_base(
        &repository(&bucket),
        &BaseSource::new(CheckpointFiles::detached(&cut), checkpoint),
        &writer,
        |_, _| (),
    )
    .await
    .unwrap();
    write(&second, &mut models, 10);
    archive(&repository(&bucket), &second, second.log().last().epoch).await;
    restore(&bucket, Target::Latest, &root.path().join("d")).await;
    let fourth = Store::open(Env::real(), &root.path().join("d"), &Options::tiny()).unwrap();
    assert_eq!(content(&fourth), *models.last_key_value().unwrap().1);
}
