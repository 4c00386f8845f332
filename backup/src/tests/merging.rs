//! Merging small log objects never changes what can be restored, whatever interrupts it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::clock::SimClock;
use mainstay_engine::record::Record;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{CommitTs, Env, Lsn, Position};

use super::refusing::{Call, DENIED, LOCKED, RefusingStore};
use super::{archive_all, archiver, drain, opaque_base, options, primary};
use crate::error::Result;
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::restore::follow::ArchiveTail;
use crate::testing::{
    CLUSTER, FaultStore, Faults, History, MemoryLog, T1, WRITER, contents, copy, damage, names, range_of, remove,
    replace, repository, repository_with,
};
use crate::upkeep::merge::{MergeStats, Merger};
use crate::upload::archive::ArchiverOptions;
use crate::{Target, plan};

const HOUR: Duration = Duration::from_secs(3600);

/// An archive with one object for each record. Its store and its nodes have the same clock.
struct World {
    store: Arc<FaultStore>,
    clock: Arc<SimClock>,
    history: History,
    /// The record of the base backup.
    base: u64,
}

impl World {
    /// Three epochs. The primary of the first one archived five records that are not part of the history.
    async fn new() -> Self {
        let store = FaultStore::new(1);
        let clock = SimClock::new(CommitTs(1_000_000));
        let common = History::new().epoch(1, 25);
        archive_all(&store, &common.clone().fork(1, 5), primary(1), 1).await;
        // They arrive after the next epoch has begun. Otherwise its primary would not continue the archive.
        let mut late = contents(&store).await;
        late.retain(|name, _| name.starts_with("wal/") && *range_of(name).start() > 25);
        for name in late.keys() {
            remove(&store, name).await;
        }
        let history = common.clone().epoch(2, 30).epoch(3, 5);
        let start = ArchiverOptions { epoch_start: Some(common.end()), ..options(1) };
        let mut second = archiver(&store, &MemoryLog::new(&history), primary(2), Lsn(55), start);
        drain(&mut second.archiver).await.unwrap();
        archive_all(&store, &history, primary(3), 1).await;
        for (name, bytes) in &late {
            replace(&store, name, bytes).await;
        }
        opaque_base(&store, history.position(3), WRITER).await;
        Self { store, clock, history, base: 3 }
    }

    fn repository(&self) -> Repository {
        repository_with(&self.store, Env { clock: self.clock.clone(), ..Env::real() })
    }

    fn pass(&self, by: Duration) {
        self.clock.advance(by);
        self.store.advance(by);
    }

    async fn merge(&self) -> Result<MergeStats> {
        Merger::new(self.repository(), primary(3)).run().await
    }

    /// Checks that every 14th record can be restored by its LSN and by its time, and that the archive has all of them.
    async fn check(&self, seed: u64, what: &str) {
        self.check_records(what).await;
        let end = self.history.end();
        for lsn in (self.base..=end.lsn.0).filter(|lsn| lsn % 14 == seed % 14) {
            let Position { lsn, ts, .. } = self.history.position(lsn);
            let mut targets = vec![Target::Lsn(lsn), Target::Time(ts)];
            if lsn < end.lsn {
                targets.push(Target::Time(CommitTs(ts.0 + 5)));
            }
            for target in targets {
                let plan = plan(&self.repository(), target, None).await;
                let plan = plan.unwrap_or_else(|e| panic!("{what}: {target}: {e}"));
                assert_eq!((plan.landing_lsn, plan.landing_ts), (lsn, ts), "{what}: {target}");
            }
        }
    }

    /// Checks that the archive has exactly the records of the history.
    async fn check_records(&self, what: &str) {
        let mut tail = ArchiveTail::new(self.repository(), CLUSTER, T1);
        let mut at = self.history.position(self.base);
        loop {
            let records = tail.next(at.lsn).await.unwrap_or_else(|e| panic!("{what}, after {}: {e}", at.lsn));
            if records.is_empty() {
                break;
            }
            let mut rest = records.as_slice();
            while !rest.is_empty() {
                let record = Record::decode(rest).unwrap();
                record.follows(&at).unwrap();
                at = record.position();
                rest = &rest[record.bytes.len()..];
            }
        }
        assert_eq!(at, self.history.end(), "{what}");
    }

    async fn log_objects(&self) -> Vec<String> {
        names(&self.store, "wal").await
    }
}

#[tokio::test(start_paused = true)]
async fn every_target_stays_while_a_merge_is_killed_at_any_change() {
    // Most of the later changes delete one object after another.
    for changes in (0..16).chain((16..).step_by(5)).step_by(if cfg!(feature = "slow-tests") { 1 } else { 3 }) {
        let world = World::new().await;
        let what = format!("killed after {changes} changes");
        world.store.die_after(changes);
        let mut has_died = false;
        // The first run creates the large objects, and the second one deletes the small ones.
        for _ in 0..4 {
            let result = world.merge().await;
            if world.store.is_dead() {
                has_died = true;
                world.store.die_after(usize::MAX);
            } else {
                result.unwrap();
            }
            world.check(changes as u64, &what).await;
            world.pass(HOUR * 25);
        }
        // Epoch 3 has too few objects.
        let left = world.log_objects().await.len();
        let cut_off = 5;
        assert_eq!(left, 2 + 5 + cut_off, "{what}: {:?}", world.log_objects().await);
        if !has_died {
            assert!(changes > 55, "only {changes} changes");
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_merge_the_same_objects_with_stale_listings_lose_nothing() {
    for seed in 0..8 {
        let world = World::new().await;
        let dice = SeededRng::new(seed);
        let faults = Faults { unavailable: 5, lost_reply: 5, phantom_conflict: 5, ..Faults::default() };
        let mut planned = Vec::new();
        for round in 0..6 {
            let what = format!("seed {seed}, round {round}");
            planned.push(plan(&world.repository(), Target::Latest, None).await.unwrap());
            world.store.set(Faults { stale_list: dice.below(2) * 20, ..faults });
            let late = async {
                for _ in 0..dice.below(300) {
                    tokio::task::yield_now().await;
                }
                world.merge().await
            };
            let (a, b) = tokio::join!(world.merge(), late);
            world.store.set(Faults::default());
            a.unwrap_or_else(|e| panic!("{what}: {e}"));
            b.unwrap_or_else(|e| panic!("{what}: {e}"));
            let left = world.log_objects().await;
            // A restore without a pin has a day to read what it planned to read. There are nine hours between two rounds.
            for slice in planned.iter().rev().take(3).flat_map(|p| &p.slices) {
                assert!(left.contains(&slice.name.to_string()), "{what}: {} is gone", slice.name);
            }
            world.check(seed + round, &what).await;
            world.pass(HOUR * 9);
        }
        for _ in 0..4 {
            world.pass(HOUR * 25);
            world.merge().await.unwrap();
        }
        assert!(world.log_objects().await.len() < 30, "seed {seed}: {:?}", world.log_objects().await);
    }
}

/// Merges all objects, and calls `disturb` when the small ones can be deleted. Returns how many of the 55 are.
async fn deleted_after(world: &World, disturb: impl AsyncFnOnce()) -> u64 {
    let first = world.merge().await.unwrap();
    assert_eq!(first, MergeStats { created: 2, deleted: 0 });
    world.pass(HOUR * 24);
    disturb().await;
    world.merge().await.unwrap().deleted
}

#[tokio::test(start_paused = true)]
async fn small_objects_stay_if_the_large_one_is_damaged_or_in_use() {
    let world = World::new().await;
    let damage_large = async || {
        let large = world.log_objects().await.into_iter().find(|name| range_of(name) == (1..=25)).unwrap();
        damage(&world.store, &large, 200).await;
    };
    assert_eq!(deleted_after(&world, damage_large).await, 30);
    let world = World::new().await;
    let mut pin = None;
    let restore = async || pin = Some(world.repository().pin("a test restores").await.unwrap());
    assert_eq!(deleted_after(&world, restore).await, 0);
    pin.unwrap().release().await;
    assert_eq!(world.merge().await.unwrap().deleted, 55);
}

/// This cannot happen while each epoch has only one primary. But a record that exists only once must not be deleted.
#[tokio::test(start_paused = true)]
async fn an_object_with_other_records_is_never_deleted() {
    let world = World::new().await;
    let other = FaultStore::new(2);
    archive_all(&other, &History::new().epoch(1, 10).fork(1, 5), primary(1), 1).await;
    let name = names(&other, "wal").await.into_iter().find(|name| range_of(name) == (12..=12)).unwrap();
    let replace = async || {
        let object = ObjectName::parse(&name).unwrap();
        let bytes = repository(&other).access().await.unwrap().get(&object, 1000).await.unwrap();
        remove(&world.store, &name).await;
        world.repository().access().await.unwrap().create(&object, bytes).await.unwrap();
    };
    assert_eq!(deleted_after(&world, replace).await, 54);
    assert!(world.log_objects().await.contains(&name));
}

#[tokio::test(start_paused = true)]
async fn a_long_archive_of_small_objects_becomes_short_while_the_epoch_continues() {
    let store = FaultStore::new(1);
    let clock = SimClock::new(CommitTs(1_000_000));
    let history = History::new().epoch(1, 1600);
    archive_all(&store, &history, WRITER, 1).await;
    opaque_base(&store, history.position(100), WRITER).await;
    opaque_base(&store, history.position(1590), WRITER).await;
    let world = World { store, clock, history, base: 100 };
    // The merger also deletes objects that were old when it merged them.
    world.pass(HOUR * 72);
    let mut merger = Merger::new(world.repository(), WRITER);
    assert_eq!(merger.run().await.unwrap().created, 3);
    // The objects that were merged still exist, but no new restore relies on them.
    for lsn in [101, 600, 1050, 1499] {
        let plan = plan(&repository(&world.store), Target::Lsn(Lsn(lsn)), None).await.unwrap();
        assert!(plan.slices.iter().all(|p| p.name.last.0 % 500 == 0), "{lsn}: {:?}", plan.slices);
    }
    world.pass(HOUR * 72);
    let pin = world.repository().pin("a test restores").await.unwrap();
    assert_eq!(merger.run().await.unwrap(), MergeStats::default());
    pin.release().await;
    assert_eq!(merger.run().await.unwrap(), MergeStats { created: 0, deleted: 1500 });
    assert_eq!(world.log_objects().await.len(), 103);
    // The unfinished group continues, even if its objects are old.
    world.pass(HOUR * 24 * 10);
    assert_eq!(merger.run().await.unwrap(), MergeStats::default());
    let history = world.history.clone().epoch(1, 450);
    archive_all(&world.store, &history, WRITER, 1).await;
    assert_eq!(merger.run().await.unwrap().created, 1);
    World { history, ..world }.check_records("at the end").await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_small_object_is_not_merged() {
    let world = World::new().await;
    let name = world.log_objects().await.into_iter().find(|name| range_of(name) == (40..=40)).unwrap();
    copy(&world.store, &name, "kept").await;
    damage(&world.store, &name, 200).await;
    assert_eq!(world.merge().await.unwrap().created, 1);
    copy(&world.store, "kept", &name).await;
    assert_eq!(world.merge().await.unwrap().created, 1);
}

#[tokio::test(start_paused = true)]
async fn a_standby_continues_after_the_objects_that_it_listed_were_deleted() {
    let world = World::new().await;
    let mut tail = ArchiveTail::new(world.repository(), CLUSTER, T1);
    assert!(!tail.next(Lsn(3)).await.unwrap().is_empty());
    assert_eq!(deleted_after(&world, async || ()).await, 55);
    for after in (4..world.history.end().lsn.0).map(Lsn) {
        // An object may have been downloaded ahead. If not, the standby reports the error and tries again.
        let records = match tail.next(after).await {
            Err(e) if e.is_not_found() => tail.next(after).await,
            other => other,
        };
        assert_eq!(Record::decode(&records.unwrap()).unwrap().header.lsn, after.next());
    }
}

#[tokio::test(start_paused = true)]
async fn merging_continues_while_the_store_refuses_to_delete() {
    for refusal in [DENIED, LOCKED] {
        let mut world = World::new().await;
        let store = RefusingStore::new(&world.store);
        store.refuse(move |call, _| (call == Call::Delete).then_some(refusal));
        let mut merger = Merger::new(store.repository(world.repository().env().clone()), primary(3));
        assert_eq!(merger.run().await.unwrap(), MergeStats { created: 2, deleted: 0 });
        world.pass(HOUR * 25);
        world.history = world.history.clone().epoch(3, 20).epoch(4, 1);
        archive_all(&world.store, &world.history.cut(80), primary(3), 1).await;
        archive_all(&world.store, &world.history, primary(4), 1).await;
        assert_eq!(merger.run().await.unwrap(), MergeStats { created: 1, deleted: 0 }, "{refusal}");
        // The pins that could not be deleted have ended.
        store.refuse(|_, _| None);
        assert_eq!(merger.run().await.unwrap(), MergeStats { created: 0, deleted: 55 }, "{refusal}");
        world.check(0, refusal).await;
    }
}
