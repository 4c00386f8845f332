//! Tests of instant restores: the node reads from the repository what it has not fetched yet.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::fs::{Fs, OpenMode, read_file, write_atomic};
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::{CheckpointFiles, manifest_tables};
use mainstay_engine::{CommitTs, Env, Error, Lsn, Options};

use super::engine::{Model, archive, content, write};
use crate::catalog::base::fetch_manifest;
use crate::repository::Key;
use crate::restore::plan::{Target, plan};
use crate::restore::remote::{OfferedBase, RemoteTables};
use crate::supervisor::of_store;
use crate::testing::{CLUSTER, FaultStore, Faults, T1, WRITER, damage, names, remove, repository};
use crate::{BaseSource, RestoreOptions, WriterId, create_base, execute};

/// A data directory after an instant restore, and its expected content.
struct Restored {
    root: tempfile::TempDir,
    bucket: Arc<FaultStore>,
    model: Model,
}

impl Restored {
    /// Restores a base backup of several tables and a log of a few records.
    async fn new() -> Self {
        Self::of(FaultStore::new(1)).await
    }

    async fn of(bucket: Arc<FaultStore>) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut models = BTreeMap::new();
        let identity = Identity { cluster: CLUSTER, timeline: T1 };
        let store = Store::create(Env::real(), &root.path().join("a"), &Options::tiny(), identity).unwrap();
        let _slot = store.log().slot("archive", Lsn(1));
        write(&store, &mut models, 200);
        let cut = root.path().join("cut");
        let checkpoint = store.checkpoint(&cut).unwrap();
        assert!(checkpoint.tables.len() > 2, "{checkpoint:?}");
        create_base(
            &repository(&bucket),
            &BaseSource::new(CheckpointFiles::detached(&cut), checkpoint),
            &WRITER,
            |_, _| (),
        )
        .await
        .unwrap();
        write(&store, &mut models, 3);
        archive(&repository(&bucket), &store, store.log().last().epoch).await;
        let model = models.pop_last().unwrap().1;
        let this = Self { root, bucket, model };
        let p = plan(&repository(&this.bucket), Target::Latest, None).await.unwrap();
        let options = RestoreOptions { engine: Options::tiny(), instant: true, ..RestoreOptions::default() };
        let restored = execute(&repository(&this.bucket), &p, &this.dir(), &options).await.unwrap();
        assert_eq!(restored.remote_bytes, p.base.tables.iter().map(|t| t.bytes).sum::<u64>());
        this
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("restored")
    }

    fn remote(&self) -> RemoteTables {
        let connect = |address: &str| {
            assert_eq!(address, "memory://test");
            Ok(repository(&self.bucket))
        };
        RemoteTables::open(&Env::real(), &self.dir(), connect).unwrap().expect("all tables are local")
    }

    fn open(&self, remote: &RemoteTables) -> Store {
        let env = Env { fs: Arc::new(remote.clone()), ..Env::real() };
        Store::open_embedded(env, &self.dir(), &Options::tiny()).unwrap()
    }

    /// Waits until all tables are local.
    async fn until_fetched(&self) {
        while self.dir().join("tables").join("REMOTE").exists() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Asserts that the directory has all data without the repository.
    fn assert_complete(&self) {
        let store = Store::open_embedded(Env::real(), &self.dir(), &Options::tiny()).unwrap();
        assert_eq!(content(&store), self.model);
    }
}

#[tokio::test]
async fn a_store_reads_and_writes_before_its_tables_are_local() {
    let restored = Restored::new().await;
    let remote = restored.remote();
    let before = remote.remaining().unwrap();
    assert!(before.tables > 2 && before.bytes > 0, "{before:?}");
    let store = restored.open(&remote);
    assert_eq!(content(&store), restored.model);

    // Flushes and compactions work, but leave the remote tables alone.
    let mut models = [(Lsn(0), restored.model.clone())].into();
    write(&store, &mut models, 300);
    while store.maintain_step().unwrap() == Progress::Worked {}
    assert!(store.stats().tree.compactions > 0);
    assert_eq!(remote.remaining().unwrap(), before);
    // A checkpoint contains them too.
    let copy = restored.root.path().join("copy");
    let checkpoint = store.checkpoint(&copy).unwrap();
    for table in &checkpoint.tables {
        let path = copy.join("tables").join(format!("{:032x}.table", table.id));
        let bytes = read_file(&remote, &path, u64::MAX).unwrap();
        assert_eq!(*blake3::hash(&bytes).as_bytes(), table.blake3);
    }
    remote.remove_dir_all(&copy).unwrap();
    let model = models.pop_last().unwrap().1;
    assert_eq!(content(&store), model);

    let _fetching = remote.fetch();
    restored.until_fetched().await;
    assert_eq!((remote.remaining(), content(&store)), (None, model.clone()));
    // Compaction now takes all tables.
    while store.maintain_step().unwrap() == Progress::Worked {}
    drop(store);
    Restored { model, ..restored }.assert_complete();
}

#[tokio::test]
async fn an_encrypted_repository_needs_its_key_until_the_tables_are_local() {
    let bucket = FaultStore::new(1);
    let key = Key::generate().unwrap();
    *bucket.key.lock().unwrap() = Some(key.clone());
    let restored = Restored::of(bucket).await;
    *restored.bucket.key.lock().unwrap() = None;
    {
        let store = restored.open(&restored.remote());
        let read = |key: &Vec<u8>| store.get(Keyspace::USER, key).err().map(|e| e.to_string());
        let failed: Vec<String> = restored.model.keys().filter_map(read).collect();
        assert!(!failed.is_empty() && failed.iter().all(|e| e.contains("is encrypted")), "{failed:?}");
    }
    *restored.bucket.key.lock().unwrap() = Some(key);
    let remote = restored.remote();
    let store = restored.open(&remote);
    assert_eq!(content(&store), restored.model);
    let _fetching = remote.fetch();
    restored.until_fetched().await;
    drop(store);
    restored.assert_complete();
}

#[tokio::test]
async fn a_repository_that_does_not_answer_is_a_temporary_error_and_never_damage() {
    let restored = Restored::new().await;
    let remote = restored.remote();
    let down = Faults { unavailable: 100, ..Faults::default() };
    restored.bucket.set(down);
    // The store opens without the repository, and has the records that were restored from the log.
    let store = restored.open(&remote);
    let keys: Vec<&Vec<u8>> = restored.model.keys().collect();
    let read = |key: &[u8]| store.get(Keyspace::USER, key).map(|found| found.is_some());
    let failed: Vec<Error> = keys.iter().filter_map(|key| read(key).err()).collect();
    assert!(!failed.is_empty() && failed.len() < keys.len(), "{failed:?}");
    for error in &failed {
        let Error::Io { source, .. } = error else { panic!("{error}") };
        assert_eq!(source.kind(), ErrorKind::NotConnected, "{error}");
        assert!(error.to_string().contains("still in the repository"), "{error}");
        assert!(error.damaged_file().is_none() && !store.scrub_after(error), "{error}");
    }
    assert!(store.tree().damaged_tables().is_empty());
    while store.maintain_step().unwrap() == Progress::Worked {}

    // Fetching continues when the repository is back.
    let _fetching = remote.fetch();
    while remote.remaining().unwrap().error.is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    restored.bucket.set(Faults::default());
    restored.until_fetched().await;
    assert_eq!(content(&store), restored.model);
    drop(store);
    restored.assert_complete();
}

#[tokio::test]
async fn a_damaged_table_is_never_local_and_does_not_stop_the_others() {
    let restored = Restored::new().await;
    let before = restored.remote().remaining().unwrap();
    let name = names(&restored.bucket, "sst").await.pop().unwrap();
    damage(&restored.bucket, &name, 4).await;
    {
        let remote = restored.remote();
        let _fetching = remote.fetch();
        let left = || remote.remaining().unwrap();
        while left().tables > 1 || left().error.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(before.tables > 1 && left().error.unwrap().contains(&name));
    }
    // The next process continues with the remaining table.
    damage(&restored.bucket, &name, 4).await;
    let remote = restored.remote();
    assert_eq!(remote.remaining().unwrap().tables, 1);
    let _fetching = remote.fetch();
    restored.until_fetched().await;
    restored.assert_complete();
}

#[tokio::test]
async fn tables_that_the_engine_removes_or_replaces_are_not_fetched() {
    let restored = Restored::new().await;
    let remote = restored.remote();
    let tables = restored.dir().join("tables");
    let remote_names = || {
        let all = remote.list(&tables).unwrap().into_iter();
        all.filter(|n| n.ends_with(".table") && !tables.join(n).exists()).collect::<Vec<_>>()
    };
    let all = remote_names();
    let removed = tables.join(&all[0]);
    let replaced = tables.join(&all[1]);
    remote.remove_file(&removed).unwrap();
    assert!(!remote.exists(&removed).unwrap() && remote.exists(&replaced).unwrap());
    let copy = tables.join("copy");
    remote.open(&copy, OpenMode::CreateNew).unwrap().write_all_at(b"repaired", 0).unwrap();
    remote.rename(&copy, &replaced).unwrap();
    assert_eq!(remote_names(), all[2..]);
    let _fetching = remote.fetch();
    restored.until_fetched().await;
    assert!(!removed.exists());
    assert_eq!(read_file(&remote, &replaced, 100).unwrap(), b"repaired");
}

#[tokio::test]
async fn each_node_has_its_own_restore_point_until_it_has_fetched_its_tables() {
    let restored = Restored::new().await;
    let repository = repository(&restored.bucket);
    let p = plan(&repository, Target::Latest, None).await.unwrap();
    for standby in ["b", "c"] {
        let options = RestoreOptions { engine: Options::tiny(), instant: true, standby: true, ..Default::default() };
        execute(&repository, &p, &restored.root.path().join(standby), &options).await.unwrap();
    }
    let before = repository.restore_points().await.unwrap();
    assert_eq!(before.len(), 3, "{before:?}");
    let remote = restored.remote();
    let _fetching = remote.fetch();
    while repository.restore_points().await.unwrap().len() == 3 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(repository.restore_points().await.unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_backup_in_another_repository_has_the_tables_that_are_not_local() {
    let restored = Restored::new().await;
    let store = Arc::new(restored.open(&restored.remote()));
    let other = FaultStore::new(2);
    let writer = WriterId { timeline: store.identity().timeline, ..WRITER };
    let base = of_store::create_base(&repository(&other), &writer, &store, |_, _| ()).await.unwrap();
    assert_eq!(base.uploaded_bytes, base.bytes);
    let before = names(&restored.bucket, "sst").await;
    let after = names(&other, "sst").await;
    assert!(before.iter().all(|table| after.contains(table)), "{before:?} {after:?}");
}

/// What an empty node needs to use the same base backup.
struct Newcomer {
    base: OfferedBase,
    dir: PathBuf,
    tables: Vec<TableFile>,
}

impl Newcomer {
    async fn of(restored: &Restored, disk: u64) -> Self {
        let repository = repository(&restored.bucket);
        let dir = restored.root.path().join(format!("node{disk}"));
        let base = plan(&repository, Target::Latest, None).await.unwrap().base;
        let manifest = fetch_manifest(&repository.access().await.unwrap(), &base).await.unwrap();
        Env::real().fs.create_dir_all(&dir.join("tables")).unwrap();
        let tables = manifest_tables(&manifest).unwrap().tables;
        Self { base: OfferedBase::new(repository, CLUSTER, base.id.0, disk), dir, tables }
    }

    async fn attach(&self) -> Result<RemoteTables, String> {
        self.base.attach(&Env::real(), &self.dir, &self.tables).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_has_one_restore_point_for_all_attempts() {
    let restored = Restored::new().await;
    let points = async || repository(&restored.bucket).node_points().await.unwrap().len();
    for (disk, expected) in [(2, 2), (2, 2), (3, 3)] {
        let node = Newcomer::of(&restored, disk).await;
        assert_eq!(node.base.tables().await.unwrap().len(), node.tables.len());
        assert_eq!(node.attach().await.unwrap().remaining().unwrap().tables, node.tables.len() as u64);
        assert_eq!(points().await, expected);
    }
    for _ in 0..2 {
        Newcomer::of(&restored, 2).await.base.into_point().remove().await;
        assert_eq!(points().await, 2);
    }
    assert!(names(&restored.bucket, "pin").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_lists_no_table_during_a_prune_or_if_the_repository_lacks_anything() {
    for says in ["a prune of memory://test is running", "is missing from the repository", "there is no base backup"] {
        let restored = Restored::new().await;
        let node = Newcomer::of(&restored, 2).await;
        match says.split(' ').next() {
            Some("a") => drop(repository(&restored.bucket).pin_to_delete("a prune").await.unwrap()),
            Some("is") => remove(&restored.bucket, &names(&restored.bucket, "sst").await[1]).await,
            _ => remove(&restored.bucket, &names(&restored.bucket, "base").await[0]).await,
        }
        let pins = names(&restored.bucket, "pin").await;
        let why = node.attach().await.unwrap_err();
        assert!(why.contains(says) && !node.dir.join("tables/REMOTE").exists(), "{why}");
        assert_eq!(names(&restored.bucket, "pin").await, pins);
    }
}

#[tokio::test]
async fn only_a_node_whose_fetching_fails_for_seconds_is_stalled() {
    let restored = Restored::new().await;
    let clock = SimClock::new(CommitTs(1));
    let env = Env { clock: clock.clone(), ..Env::real() };
    let remote = RemoteTables::open(&env, &restored.dir(), |_| Ok(repository(&restored.bucket))).unwrap().unwrap();
    clock.advance(Duration::from_secs(3600));
    assert!(!remote.is_stalled(), "it is only slow");
    let name = names(&restored.bucket, "sst").await.pop().unwrap();
    damage(&restored.bucket, &name, 4).await;
    let _fetching = remote.fetch();
    while remote.remaining().is_some_and(|left| left.tables > 1 || left.error.is_none()) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!remote.is_stalled(), "the other tables have just arrived");
    while !remote.is_stalled() {
        clock.advance(Duration::from_secs(5));
        tokio::task::yield_now().await;
    }
    damage(&restored.bucket, &name, 4).await;
    restored.until_fetched().await;
    assert!(remote.is_complete() && !remote.is_stalled());
}

#[tokio::test]
async fn the_reserved_space_goes_only_to_a_transfer() {
    let restored = Restored::new().await;
    let fs = SimFs::new(1);
    let clock = SimClock::new(CommitTs(1));
    let (env, _) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), 1);
    let tables = restored.dir().join("tables");
    fs.prepare_dir(&tables).unwrap();
    let list = read_file(&*Env::real().fs, &tables.join("REMOTE"), u64::MAX).unwrap();
    write_atomic(&*fs, &tables, "REMOTE", &list).unwrap();
    fs.set_room(&tables, 1 << 20);
    for name in names(&restored.bucket, "sst").await {
        remove(&restored.bucket, &name).await;
    }
    let remote = RemoteTables::open(&env, &restored.dir(), |_| Ok(repository(&restored.bucket))).unwrap().unwrap();
    let reserved = || (1 << 20) - remote.free_bytes(&tables).unwrap();
    let missing = remote.remaining().unwrap().bytes;
    let _fetching = remote.fetch();
    while !remote.is_stalled() {
        clock.advance(Duration::from_secs(5));
        tokio::task::yield_now().await;
    }
    assert_eq!(reserved(), missing);
    for (transferred, left) in [(100, missing - 100), (2 * missing, 0), (0, missing)] {
        remote.set_transferred_bytes(transferred);
        assert_eq!(reserved(), left);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_of_tables_does_not_return_after_its_restore_point_is_gone() {
    let restored = Restored::new().await;
    let repository = repository(&restored.bucket);
    let dir = Path::new("/data");
    for seed in 0..8 {
        let node = Newcomer::of(&restored, 2).await;
        let fs = SimFs::new(seed);
        fs.prepare_dir(&dir.join("tables")).unwrap();
        let remote = node.base.attach(&Env { fs: fs.clone(), ..Env::real() }, dir, &node.tables).await.unwrap();
        let _fetching = remote.fetch();
        while repository.node_points().await.unwrap().len() > 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        fs.crash();
        assert!(!fs.exists(&dir.join("tables/REMOTE")).unwrap(), "seed {seed}");
        assert_eq!(fs.list(&dir.join("tables")).unwrap().len(), node.tables.len(), "seed {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sync_of_the_list_of_tables_ends_the_process() {
    let restored = Restored::new().await;
    let node = Newcomer::of(&restored, 2).await;
    let fs = SimFs::new(1);
    let dir = Path::new("/data");
    fs.prepare_dir(&dir.join("tables")).unwrap();
    let (fatal, mut ends) = tokio::sync::mpsc::channel(1);
    let env =
        Env { fs: fs.clone(), fatal: Arc::new(move |why| fatal.try_send(why.to_owned()).unwrap()), ..Env::real() };
    fs.fail_next_sync();
    node.base.attach(&env, dir, &[]).await.unwrap_err();
    assert!(ends.try_recv().unwrap().contains("cannot sync"));

    // A failed sync is also fatal when the list of remote tables is removed.
    let remote = node.base.attach(&env, dir, &[]).await.unwrap();
    fs.fail_next_sync();
    let _fetching = remote.fetch();
    assert!(ends.recv().await.unwrap().contains("cannot sync"));
    assert_eq!(repository(&restored.bucket).node_points().await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_missing_table_fails_the_restore() {
    let restored = Restored::new().await;
    let p = plan(&repository(&restored.bucket), Target::Latest, None).await.unwrap();
    let name = names(&restored.bucket, "sst").await.pop().unwrap();
    remove(&restored.bucket, &name).await;
    let dir = restored.root.path().join("again");
    let options = RestoreOptions { engine: Options::tiny(), instant: true, ..RestoreOptions::default() };
    let error = execute(&repository(&restored.bucket), &p, &dir, &options).await.unwrap_err().to_string();
    assert!(error.contains(&name) && error.contains("missing") && !dir.exists(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn it_downloads_the_tables_instead_of_waiting_for_a_dead_prune() {
    let Restored { root, bucket, model } = Restored::new().await;
    let repository = repository(&bucket);
    let dir = root.path().join("again");
    drop(repository.pin_to_delete("a prune").await.unwrap());
    let options = RestoreOptions { engine: Options::tiny(), instant: true, ..RestoreOptions::default() };
    let latest = plan(&repository, Target::Latest, None).await.unwrap();
    assert_eq!(execute(&repository, &latest, &dir, &options).await.unwrap().remote_bytes, 0);
    assert_eq!(content(&Store::open_embedded(Env::real(), &dir, &Options::tiny()).unwrap()), model);
}
