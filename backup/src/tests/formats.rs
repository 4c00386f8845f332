//! Repositories written by earlier versions: every later version must restore them.
//!
//! `backup/tests/fixtures` contains a repository for each format version. After changing a format, name the next one
//! in `NEWEST` and create it with `MAINSTAY_WRITE_FIXTURE=1 cargo test -p mainstay-backup formats`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::CheckpointFiles;
use mainstay_engine::value::Value;
use mainstay_engine::{Env, Epoch, Options, TimelineId};

use super::engine::archive;
use crate::repository::spelling::TextForm;
use crate::repository::{Key, Repository};
use crate::restore::plan::{Target, plan};
use crate::testing::{CLUSTER, T1, WRITER};
use crate::{BaseSource, RestoreOptions, create_base, execute};

/// The newest fixtures, which have the current formats. The second one is encrypted.
const NEWEST: [&str; 2] = ["repository-2", "repository-3-encrypted"];
/// The key of encrypted fixtures.
const KEY: &str = "5f0c7d8e9a1b2c3d4e5f60718293a4b5c6d7e8f90a1b2c3d4e5f60718293a4b5";

type Content = BTreeMap<String, String>;

fn put(store: &Store, keys: std::ops::Range<u32>, value: &str) {
    for key in keys {
        let mut batch = Batch::new();
        batch.put(format!("key {key:02}").as_bytes(), value.as_bytes()).unwrap();
        store.write(&batch, &[], Durability::Synced).unwrap();
    }
}

/// The content of the first timeline, and of the second one, which a restore started.
fn expected() -> [Content; 2] {
    let value = |key| match key {
        0..5 => "after the base backup",
        20..25 => "after a failover",
        _ => "in the base backup",
    };
    let mut first: Content = (0..25).map(|k| (format!("key {k:02}"), value(k).to_owned())).collect();
    first.remove("key 07");
    let mut second = first.clone();
    second.extend((30..32).map(|k| (format!("key {k:02}"), "after a restore".to_owned())));
    [first, second]
}

async fn restore(repository: &Repository, timeline: Option<TimelineId>, dir: &Path) -> Store {
    let plan = plan(repository, Target::Latest, timeline).await.unwrap();
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    execute(repository, &plan, dir, &options).await.unwrap();
    Store::open(Env::real(), dir, &Options::tiny()).unwrap()
}

/// Writes a repository with a base backup, two epochs and two timelines.
async fn write_repository(repository: &Repository, root: &Path) {
    let identity = Identity { cluster: CLUSTER, timeline: T1 };
    let store = Store::create(Env::real(), &root.join("a"), &Options::tiny(), identity).unwrap();
    let _slot = store.log().slot("archive", mainstay_engine::Lsn(0));
    put(&store, 0..20, "in the base backup");
    let cut = root.join("cut");
    let checkpoint = store.checkpoint(&cut).unwrap();
    create_base(repository, &BaseSource::new(CheckpointFiles::detached(&cut), checkpoint), &WRITER, |_, _| ())
        .await
        .unwrap();
    put(&store, 0..5, "after the base backup");
    let first = store.append_epoch_start(Epoch(5)).unwrap();
    store.log().sync_to(first.lsn).unwrap();
    put(&store, 20..25, "after a failover");
    let mut batch = Batch::new();
    batch.delete(b"key 07").unwrap();
    store.write(&batch, &[], Durability::Synced).unwrap();
    archive(repository, &store, store.log().last().epoch).await;
    let restored = restore(repository, None, &root.join("b")).await;
    put(&restored, 30..32, "after a restore");
    archive(repository, &restored, restored.log().last().epoch).await;
}

fn content(store: &Store) -> Content {
    let mut scan = store.view().scan_prefix(Keyspace::USER, b"", false);
    let mut out = Content::new();
    let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
    while let Some(entry) = scan.next_entry().unwrap() {
        out.insert(text(entry.key), text(Value::decode(entry.envelope).unwrap().data));
    }
    out
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Opens a copy of the fixture `name`.
fn open(dir: &Path, name: &str) -> Repository {
    let key = name.ends_with("encrypted").then(|| Key::from_text(KEY).unwrap());
    Repository::open_with(&format!("file://{}", dir.display()), key).unwrap()
}

fn copy(from: &Path, to: &Path) {
    let fs = Env::real().fs;
    fs.create_dir_all(to).unwrap();
    for name in fs.list(from).unwrap() {
        match mainstay_engine::fs::read_file(&*fs, &from.join(&name), 1 << 20) {
            Ok(bytes) => mainstay_engine::fs::write_atomic(&*fs, to, &name, &bytes).unwrap(),
            Err(_) => copy(&from.join(&name), &to.join(&name)),
        }
    }
}

#[tokio::test]
async fn repositories_of_earlier_versions_can_be_restored() {
    let root = tempfile::tempdir().unwrap();
    if std::env::var_os("MAINSTAY_WRITE_FIXTURE").is_some() {
        for name in NEWEST.into_iter().filter(|name| !fixtures().join(name).exists()) {
            write_repository(&open(&fixtures().join(name), name), &root.path().join("new").join(name)).await;
        }
    }
    let names = Env::real().fs.list(&fixtures()).unwrap();
    assert!(NEWEST.iter().all(|newest| names.iter().any(|n| n == newest)), "{names:?}");
    for name in names {
        // A restore may write into a repository, and the fixtures must not change.
        let dir = root.path().join(&name);
        copy(&fixtures().join(&name), &dir.join("repository"));
        let repository = open(&dir.join("repository"), &name);
        let [first, second] = expected();
        for (i, (timeline, expected)) in [(Some(T1), first), (None, second)].into_iter().enumerate() {
            let restored = restore(&repository, timeline, &dir.join(i.to_string())).await;
            assert_eq!(content(&restored), expected, "{name}, timeline {timeline:?}");
        }
    }
}

/// The repository that the program of the first release wrote. Its log objects are named after their first records.
#[tokio::test]
async fn a_repository_of_the_first_release_is_restored_to_its_last_write() {
    let root = tempfile::tempdir().unwrap();
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/first");
    copy(&stored, &root.path().join("repository"));
    let repository = open(&root.path().join("repository"), "first");
    let restored = restore(&repository, None, &root.path().join("data")).await;
    let mut expected: Content = (0..20).map(|k| (format!("key {k:02}"), "in the base backup".to_owned())).collect();
    expected.extend((0..5).map(|k| (format!("key {k}"), "after the base backup".to_owned())));
    expected.extend((20..25).map(|k| (format!("key {k}"), "after a restart".to_owned())));
    expected.remove("key 07");
    assert_eq!(content(&restored), expected);
    assert_eq!(crate::verify(&repository, 1.0, |_, _| ()).await.unwrap().findings, []);
}
