//! A restore of the keys with a prefix is exact, and costs what those keys cost.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::Batch;
use mainstay_engine::exec::Progress;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::tree::{CheckpointFiles, Scan, Tree};
use mainstay_engine::value::Value;
use mainstay_engine::{Env, KeyRange, Lsn, Options, Position};

use super::{archive_all, primary};
use crate::restore::ArchivedKeys;
use crate::restore::plan::ArchiveReader;
use crate::testing::{FaultStore, History, contents, damage, names, remove, repository};
use crate::{BaseSource, RestoreOptions, RestorePlan, RestoredKeys, Target, create_base, plan_keys, restore_keys};

type Data = BTreeMap<String, String>;

pub(super) fn data_of(keys: &RestoredKeys) -> Data {
    data_in(keys.scan())
}

fn data_in(scan: Scan) -> Data {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let entries = scan.map(Result::unwrap);
    entries.map(|entry| (text(&entry.key), text(Value::decode(&entry.envelope).unwrap().data))).collect()
}

/// A history with the data after each write.
#[derive(Default)]
struct World {
    history: History,
    states: Vec<Data>,
    data: Data,
}

impl World {
    fn write(&mut self, fill: impl FnOnce(&mut Batch, &mut Data)) {
        self.history = std::mem::take(&mut self.history).write(1, |batch| fill(batch, &mut self.data));
        self.states.push(self.data.clone());
    }

    /// Puts values that cannot be compressed much.
    fn put(&mut self, rng: &SeededRng, keys: impl Iterator<Item = String>) {
        self.write(|batch, data| {
            for key in keys {
                let value = format!("{:x}{:x}{:x}", rng.next_u64(), rng.next_u64(), rng.next_u64());
                batch.put(key.as_bytes(), value.as_bytes()).unwrap();
                data.insert(key, value);
            }
        });
    }

    fn delete(&mut self, start: &str, end: &str) {
        self.write(|batch, data| {
            batch.delete_range(start.as_bytes(), end.as_bytes()).unwrap();
            data.retain(|key, _| !(start..end).contains(&key.as_str()));
        });
    }

    /// Takes a base backup of a tree that has flushed and merged as a node does.
    async fn back_up(&self, store: &Arc<FaultStore>, options: &Options) {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::create(Env::real(), dir.path(), options, Position::default()).unwrap();
        self.history.each_record(Lsn(1), Lsn::MAX, |record| {
            tree.apply(record).unwrap();
            tree.flush_step().unwrap();
            while tree.compact_step().unwrap() != Progress::Idle {}
        });
        let files = dir.path().join("checkpoint");
        let source = BaseSource::new(CheckpointFiles::detached(&files), tree.checkpoint(&files).unwrap());
        create_base(&repository(store), &source, &primary(1), |_, _| ()).await.unwrap();
    }
}

async fn restore(store: &Arc<FaultStore>, target: Target<'_>, prefix: &str, dir: &Path) -> (RestorePlan, RestoredKeys) {
    let repository = repository(store);
    let plan = plan_keys(&repository, target, None, Some(prefix)).await.unwrap();
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    let followed = restore_keys(&repository, &plan, dir, &options).await.unwrap();
    (followed.plan, followed.restored)
}

#[tokio::test]
async fn any_prefix_of_any_moment_is_exact_with_encryption() {
    let seed = mainstay_tasks::sim::seeds::one(1);
    let rng = SeededRng::new(seed);
    let store = FaultStore::new(seed);
    let mut world = World::default();
    *store.key.lock().unwrap() = Some(crate::Key::generate().unwrap());
    let key = || format!("{:03}", rng.below(1000));
    for step in 1..=400 {
        match rng.below(20) {
            0 => {
                let start = rng.below(950);
                world.delete(&format!("{start:03}"), &format!("{:03}", start + 1 + rng.below(49)));
            }
            1..=3 => world.write(|batch, data| {
                for key in (0..10).map(|_| key()) {
                    batch.delete(key.as_bytes()).unwrap();
                    data.remove(&key);
                }
            }),
            _ => world.put(&rng, (0..10).map(|_| key())),
        }
        if step == 150 || step == 300 {
            world.back_up(&store, &Options::tiny()).await;
        }
    }
    archive_all(&store, &world.history, primary(1), 20_000).await;
    let scratch = tempfile::tempdir().unwrap();
    for _ in 0..40 {
        let index = rng.below(400);
        let prefix = key().split_at(rng.below(4) as usize).0.to_owned();
        let (plan, keys) = restore(&store, Target::Lsn(Lsn(index + 1)), &prefix, &scratch.path().join("data")).await;
        let mut expected = world.states[index as usize].clone();
        expected.retain(|key, _| key.starts_with(&prefix));
        assert_eq!((data_of(&keys), plan.problems), (expected, vec![]), "{prefix:?} at LSN {}", index + 1);
        keys.remove().unwrap();
        assert_eq!(Env::real().fs.list(scratch.path()).unwrap(), [""; 0]);
    }
}

/// Returns a repository with a log of 2 MB, and a base backup of it in one table.
async fn one_large_table() -> (Arc<FaultStore>, World) {
    let rng = SeededRng::new(1);
    let store = FaultStore::new(1);
    let mut world = World::default();
    for group in 0..4 {
        world.put(&rng, (0..10_000).map(|n| format!("{group}{n:04}")));
    }
    world.back_up(&store, &Options::default()).await;
    (store, world)
}

#[tokio::test]
async fn a_few_keys_need_a_few_blocks_and_the_search_ends_at_its_answer() {
    let (store, mut world) = one_large_table().await;
    world.delete("201", "202");
    archive_all(&store, &world.history, primary(1), 1 << 20).await;
    // Neither the search nor the restore may miss what they do not need.
    for name in names(&store, "wal").await.iter().filter(|name| name.ends_with(".wal")).take(1) {
        damage(&store, name, 1000).await;
    }
    let scratch = tempfile::tempdir().unwrap();
    let (plan, keys) = restore(&store, Target::Before("201"), "201", scratch.path()).await;
    assert_eq!((data_of(&keys).len(), &plan.problems, &plan.notes), (100, &vec![], &vec![]));
    assert!(keys.bytes < plan.fetch_bytes() / 40, "{} of {} bytes", keys.bytes, plan.fetch_bytes());
    let whole_search = plan_keys(&repository(&store), Target::Before("201"), None, None).await.unwrap();
    assert_ne!(whole_search.problems, [""; 0]);
}

#[tokio::test]
async fn a_damaged_block_is_replaced_by_the_log_and_others_do_not_matter() {
    let (store, world) = one_large_table().await;
    archive_all(&store, &world.history, primary(1), 1 << 20).await;
    let (table, bytes) = contents(&store).await.into_iter().find(|(name, _)| name.starts_with("sst")).unwrap();
    let check = async |prefix: &str, warnings| {
        let scratch = tempfile::tempdir().unwrap();
        let (plan, keys) = restore(&store, Target::Latest, prefix, scratch.path()).await;
        let mut expected = world.data.clone();
        expected.retain(|key, _| key.starts_with(prefix));
        assert_eq!((data_of(&keys), plan.problems.len()), (expected, warnings), "{prefix}: {plan}");
    };
    damage(&store, &table, bytes.len() / 8).await;
    check("0", 1).await;
    check("2", 0).await;
    remove(&store, &table).await;
    check("2", 1).await;
}

#[tokio::test]
async fn overwritten_values_do_not_fill_the_disk() {
    let rng = SeededRng::new(1);
    let store = FaultStore::new(1);
    let mut world = World::default();
    for step in 0..400 {
        world.put(&rng, (0..50).map(|n| format!("a/{}/{n}", step % 10)));
    }
    archive_all(&store, &world.history, primary(1), 1 << 20).await;
    let scratch = tempfile::tempdir().unwrap();
    let (_, keys) = restore(&store, Target::Latest, "a/", scratch.path()).await;
    assert_eq!(data_of(&keys), world.data);
    let fs = Env::real().fs;
    let tables = scratch.path().join("tables");
    let size = |name| fs.open(&tables.join(name), mainstay_engine::fs::OpenMode::Read).and_then(|file| file.len());
    let used: u64 = fs.list(&tables).unwrap().into_iter().filter_map(|name| size(name).ok()).sum();
    let result: usize = world.data.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert!(used < 5 * result as u64, "{used} bytes for {result}");
}

#[tokio::test]
async fn a_series_of_deletes_is_followed_across_a_base_backup() {
    for (is_separated, first) in [(false, Some(2)), (true, None)] {
        let rng = SeededRng::new(1);
        let store = FaultStore::new(1);
        let mut world = World::default();
        world.put(&rng, (0..400).map(|n| format!("a/{n:03}")));
        world.back_up(&store, &Options::default()).await;
        world.delete("a/0", "a/1");
        world.delete("a/1", "a/2");
        world.back_up(&store, &Options::default()).await;
        world.delete("a/2", "a/3");
        world.put(&rng, [if is_separated { "a/new" } else { "other" }.to_owned()].into_iter());
        world.delete("a/3", "a/4");
        archive_all(&store, &world.history, primary(1), 100).await;
        for prefix in [None, Some("a/")] {
            let plan = plan_keys(&repository(&store), Target::Before("a/"), None, prefix).await.unwrap();
            let began = plan.problems.first().and_then(|text| text.split("began at LSN ").nth(1)?[..1].parse().ok());
            assert_eq!((plan.landing_lsn, began), (Lsn(5), first), "{plan}");
        }
    }
}

#[tokio::test]
async fn the_marker_of_a_directory_is_not_chosen() {
    let rng = SeededRng::new(1);
    let store = FaultStore::new(1);
    let mut world = World::default();
    world.put(&rng, ["a/", "a/1"].map(str::to_owned).into_iter());
    world.delete("a/", "a0");
    world.put(&rng, ["a/", "a/2"].map(str::to_owned).into_iter());
    archive_all(&store, &world.history, primary(1), 100).await;
    for (prefix, lsn) in [(Some("a/"), 1), (None, 2)] {
        let plan = plan_keys(&repository(&store), Target::Before("a/"), None, prefix).await.unwrap();
        assert_eq!(plan.landing_lsn, Lsn(lsn), "{plan}");
    }
}

#[tokio::test]
async fn a_later_delete_of_a_client_makes_before_name_the_targets() {
    let rng = SeededRng::new(1);
    let store = FaultStore::new(1);
    let mut world = World::default();
    world.put(&rng, ["a/1", "b/1"].map(str::to_owned).into_iter());
    world.delete("a/", "a0");
    world.put(&rng, ["a/2", "a/3", "a/4"].map(str::to_owned).into_iter());
    world.write(|batch, _| _ = batch.delete(b"a/2").unwrap().delete(b"b/1").unwrap());
    world.back_up(&store, &Options::tiny()).await;
    world.write(|batch, _| _ = batch.delete(b"a/3").unwrap());
    world.write(|batch, _| _ = batch.delete(b"a/4").unwrap());
    archive_all(&store, &world.history, primary(1), 100).await;
    for prefix in [None, Some("a/")] {
        let refusal = plan_keys(&repository(&store), Target::Before("a/"), None, prefix).await.unwrap_err().to_string();
        let targets: Vec<_> = refusal.split("--to-lsn ").skip(1).map(|rest| &rest[..1]).collect();
        assert!(targets == ["1", "3", "5"] && refusal.contains("in 3 writes"), "{refusal}");
    }
}

#[tokio::test]
async fn archived_keys_keep_each_moment_while_they_advance() {
    let seed = mainstay_tasks::sim::seeds::one(1);
    let rng = SeededRng::new(seed);
    let store = FaultStore::new(seed);
    let mut world = World::default();
    for step in 1..=200 {
        match rng.below(10) {
            0 => world.delete("a/1", "a/3"),
            _ => world.put(&rng, (0..20).map(|_| format!("{}/{}", ["a", "b"][rng.below(2) as usize], rng.below(50)))),
        }
        if step % 60 == 0 {
            world.back_up(&store, &Options::tiny()).await;
        }
    }
    archive_all(&store, &world.history, primary(1), 5000).await;
    let reader = ArchiveReader::open(&repository(&store), primary(1).timeline).await.unwrap();
    let end = reader.end().await.unwrap().lsn;
    let scratch = tempfile::tempdir().unwrap();
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    let mut lsn = Lsn(61 + rng.below(20));
    let mut keys = ArchivedKeys::restore(&reader, b"a/", lsn, scratch.path(), &options).await.unwrap();
    let mut scans = Vec::new();
    while lsn <= end {
        keys.advance(lsn, end).await.unwrap();
        scans.push((lsn, keys.scan(KeyRange::between(b"a/", b"a0"))));
        lsn = Lsn(lsn.0 + rng.below(30));
    }
    for (lsn, scan) in scans {
        let mut expected = world.states[lsn.0 as usize - 1].clone();
        expected.retain(|key, _| key.starts_with("a/"));
        assert_eq!(data_in(scan), expected, "LSN {lsn}");
    }
}

#[tokio::test]
async fn before_tells_clients_from_links() {
    let rng = SeededRng::new(1);
    let store = FaultStore::new(1);
    let mut world = World::default();
    let remove_two = |world: &mut World, first: u32, system: &dyn Fn(&mut Batch)| {
        world.write(|batch, _| {
            (first..first + 2).for_each(|n| _ = batch.delete(format!("a/{n}").as_bytes()).unwrap());
            system(batch);
        });
    };
    let system = mainstay_engine::batch::Keyspace::SYSTEM;
    world.put(&rng, (0..10).map(|n| format!("a/{n}")));
    world.delete("a/0", "a/1");
    world.back_up(&store, &Options::tiny()).await;
    remove_two(&mut world, 1, &|_| ());
    remove_two(&mut world, 3, &|batch| _ = batch.delete_in(system, &[crate::author::LEASE, 1]).unwrap());
    remove_two(&mut world, 1, &|_| ());
    remove_two(&mut world, 5, &|batch| {
        batch.put_with(system, &[crate::author::LINK_STATE], &Value::plain(b"")).unwrap();
    });
    archive_all(&store, &world.history, primary(1), 100).await;
    for prefix in [None, Some("a/")] {
        let plan = plan_keys(&repository(&store), Target::Before("a/"), None, prefix).await.unwrap();
        let says = |all: &[String], text: &str| matches!(all, [one] if one.contains(text));
        assert!(plan.target.contains("at LSN 3 ("), "{plan}");
        assert!(says(&plan.problems, "a link has removed several keys there at LSN 6"), "{plan}");
    }
}
