//! Tests of retention against a model: nothing that is promised is ever deleted, and everything else goes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_engine::clock::{Clock, SimClock};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::Identity;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Env, Lsn, Position, TimelineId};

use super::refusing::{Call, DENIED, LOCKED, RefusingStore, SLOW_DOWN};
use crate::catalog::base::read_whole;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::testing::{
    CLUSTER, FaultStore, History, MemoryLog, T1, WRITER, names, opaque_checkpoint, range_of, repository_with,
};
use crate::upkeep::prune::{PruneResult, prune};
use crate::upload::archive::Archiver;
use crate::{BaseInfo, Merger, Target, WriterId, create_base, plan, verify};

const HOUR: Duration = Duration::from_secs(3600);
const DAY_US: u64 = 24 * 3600 * 1_000_000;

/// A cluster with a repository, both with a clock that the test controls.
struct World {
    store: Arc<FaultStore>,
    clock: Arc<SimClock>,
    repository: Repository,
    history: History,
    epoch: u64,
    /// Tables of the newest base backup.
    tables: Vec<(u128, Vec<u8>)>,
    bases: Vec<BaseInfo>,
    points: BTreeMap<String, u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        let store = FaultStore::new(seed);
        let clock = SimClock::new(CommitTs(1_000_000));
        let env = Env { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Env::real() };
        let repository = repository_with(&store, env);
        Self {
            store,
            clock,
            repository,
            history: History::new(),
            epoch: 1,
            tables: Default::default(),
            bases: Default::default(),
            points: Default::default(),
        }
    }

    fn pass(&mut self, by: Duration) {
        self.clock.advance(by);
        self.store.advance(by);
        self.history = std::mem::take(&mut self.history).pause(by);
    }

    async fn write(&mut self, n: u64) {
        self.history = std::mem::take(&mut self.history).epoch(self.epoch, n);
        self.archive(&self.history, super::primary(self.epoch)).await;
    }

    async fn archive(&self, history: &History, writer: WriterId) {
        let committed = Watermark::new(history.end().lsn);
        let log = MemoryLog::new(history);
        let repository = self.repository.clone();
        let options = super::options(300);
        let mut archiver = Archiver::new(repository, writer, log, committed, Watermark::default(), options);
        super::drain(&mut archiver).await.unwrap();
    }

    /// Takes a base backup that shares some tables with the one before.
    async fn back_up(&mut self, rng: &SeededRng) -> Result<()> {
        self.tables.retain(|_| rng.below(3) > 0);
        for _ in 0..=rng.below(2) {
            let id = u128::from(rng.next_u64());
            self.tables.push((id, id.to_le_bytes().to_vec()));
        }
        let dir = tempfile::tempdir().unwrap();
        let source = opaque_checkpoint(dir.path(), self.position(), &self.tables);
        self.bases.push(create_base(&self.repository, &source, &WRITER, |_, _| ()).await?);
        Ok(())
    }

    /// Sends all further requests through a store that can refuse them.
    fn refusing(&mut self) -> RefusingStore {
        let store = RefusingStore::new(&self.store);
        self.repository = store.repository(self.repository.env().clone());
        store
    }

    fn position(&self) -> Position {
        self.history.end()
    }

    async fn prune(&self, policy: &str) -> Result<PruneResult> {
        let own = Identity { cluster: CLUSTER, timeline: T1 };
        prune(&self.repository, Some(own), &policy.parse().unwrap(), false).await
    }

    /// Checks that every promise of `2d, 3 daily` is kept: any moment of two days, the last base backup of three days, and
    /// all restore points.
    async fn check(&self, rng: &SeededRng, what: &str) {
        let tables = names(&self.store, "sst").await;
        let found = self.repository.bases().await.unwrap();
        let mut days = BTreeMap::new();
        for base in &self.bases {
            days.insert(base.ts.0 / DAY_US, base.id);
        }
        for (_, id) in days.iter().rev().take(3) {
            assert!(found.iter().any(|b| b.id == *id), "{what}: base backup {id} is gone");
        }
        let verified = verify(&self.repository, 1.0, |_, _| ()).await.unwrap();
        assert_eq!(verified.findings, [], "{what}");
        let Some(first) = self.bases.first() else { return };
        let since = CommitTs(self.clock.wall().0.saturating_sub(2 * DAY_US));
        let lsns = self.history.lsns();
        let recent: Vec<_> =
            lsns.into_iter().filter(|l| *l >= first.lsn.0 && self.history.position(*l).ts >= since).collect();
        let some = (0..3).filter_map(|_| recent.get(rng.below(recent.len().max(1) as u64) as usize));
        let newest = self.position().lsn.0;
        for lsn in some.chain(self.points.values()).chain([&newest]) {
            let plan = plan(&self.repository, Target::Lsn(Lsn(*lsn)), None).await;
            let plan = plan.unwrap_or_else(|e| panic!("{what}: LSN {lsn} is gone: {e}"));
            for table in &plan.base.tables {
                let name = ObjectName::Table(table.blake3).to_string();
                assert!(tables.contains(&name), "{what}: {name} of {} is gone", plan.base.id);
            }
        }
    }

    /// Checks that the repository has nothing that no promise needs. There must be no restore points, and a base backup on
    /// each of the last days.
    async fn check_no_garbage(&self, what: &str) {
        let since = self.clock.wall().0 - 3 * DAY_US;
        let oldest = self.bases.iter().rev().find(|b| b.ts.0 <= since).unwrap();
        for base in self.repository.bases().await.unwrap() {
            assert!(base.ts >= oldest.ts, "{what}: {} is old", base.id);
        }
        for object in names(&self.store, "wal").await {
            assert!(*range_of(&object).end() >= oldest.lsn.0, "{what}: {object} is old");
        }
        let catalog = crate::Catalog::load(&self.repository).await.unwrap();
        let access = self.repository.access().await.unwrap();
        let docs: Vec<_> = read_whole(&access, catalog.bases).try_collect().await.unwrap();
        let needed: Vec<_> = docs.iter().flat_map(|b| &b.tables).map(|t| t.blake3).collect();
        for table in names(&self.store, "sst").await {
            assert!(needed.iter().any(|n| ObjectName::Table(*n).to_string() == table), "{what}: no one needs {table}");
        }
        assert!(names(&self.store, "pin").await.is_empty(), "{what}: there is an old pin");
    }
}

#[tokio::test(start_paused = true)]
async fn a_prune_deletes_everything_but_what_is_promised() {
    let mut merged = 0;
    for seed in 0..12 {
        let mut world = World::new(seed);
        let rng = SeededRng::new(seed);
        world.write(5).await;
        world.back_up(&rng).await.unwrap();
        for step in 0..40 {
            let what = format!("seed {seed}, step {step}");
            match rng.below(8) {
                0 | 1 => world.write(1 + rng.below(20)).await,
                2 => world.back_up(&rng).await.unwrap(),
                3 => world.pass(HOUR * (rng.below(60) as u32)),
                4 if rng.below(3) == 0 => {
                    let name = format!("point-{step}");
                    let base = world.bases.last().unwrap();
                    world.repository.create_restore_point(&name, base.id).await.unwrap();
                    world.points.insert(name, base.lsn.0);
                }
                // A failover.
                4 => world.epoch += 1,
                _ => {
                    // Sometimes the process dies.
                    if rng.below(2) == 0 {
                        world.store.die_after(rng.below(12) as usize);
                    }
                    if rng.below(2) == 0 {
                        let pruned = world.prune("2d, 3 daily").await;
                        assert!(pruned.is_ok() || world.store.is_dead(), "{what}: {pruned:?}");
                    } else {
                        let result = Merger::new(world.repository.clone(), super::primary(world.epoch)).run().await;
                        assert!(result.is_ok() || world.store.is_dead(), "{what}: {result:?}");
                        merged += result.map_or(0, |m| m.deleted);
                    }
                    world.store.die_after(usize::MAX);
                    world.check(&rng, &what).await;
                    // The pin of a dead process expires.
                    world.pass(HOUR);
                }
            }
        }
        for name in world.points.keys() {
            world.repository.remove_restore_point(name).await.unwrap();
        }
        world.points.clear();
        for _ in 0..5 {
            world.pass(HOUR * 24);
            world.write(3).await;
            world.back_up(&rng).await.unwrap();
        }
        world.pass(HOUR * 25);
        world.prune("2d, 3 daily").await.unwrap();
        world.check(&rng, &format!("seed {seed}, end")).await;
        world.check_no_garbage(&format!("seed {seed}")).await;
        if merged > 0 && !cfg!(feature = "slow-tests") {
            break;
        }
    }
    assert!(merged > 0, "no small log objects were merged");
}

/// A repository in which a prune deletes objects of all kinds.
async fn old_backups(rng: &SeededRng) -> World {
    let mut world = World::new(1);
    for _ in 0..6 {
        world.write(8).await;
        world.back_up(rng).await.unwrap();
        world.pass(HOUR * 24);
    }
    world.pass(HOUR);
    world
}

#[tokio::test(start_paused = true)]
async fn a_prune_can_be_killed_at_every_change() {
    for changes in 0.. {
        let rng = SeededRng::new(7);
        let mut world = old_backups(&rng).await;
        world.store.die_after(changes);
        let result = world.prune("2d, 3 daily").await;
        let has_died = world.store.is_dead();
        world.store.die_after(usize::MAX);
        let what = format!("killed after {changes} changes");
        world.check(&rng, &what).await;
        world.pass(HOUR);
        world.prune("2d, 3 daily").await.unwrap();
        world.check(&rng, &what).await;
        if !has_died {
            let pruned = result.unwrap();
            let old = pruned.bases.iter().filter(|j| j.kept_for.is_empty()).count();
            assert!(old >= 2 && pruned.tables.objects > 0 && pruned.log.objects > 0, "{pruned:?}");
            assert!(changes > 10);
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_beside_a_prune_never_lacks_a_table() {
    for seed in 0..30 {
        let rng = SeededRng::new(seed);
        let mut world = old_backups(&rng).await;
        // The next backup contains all tables of the oldest one, which the prune deletes.
        let oldest = world.bases.remove(0);
        let catalog = crate::Catalog::load(&world.repository).await.unwrap();
        let base = catalog.bases.iter().find(|b| b.id == oldest.id).unwrap();
        let doc = base.read_whole(&world.repository.access().await.unwrap()).await.unwrap();
        let tables: Vec<_> = doc.tables.iter().map(|t| (t.id.0, t.id.0.to_le_bytes().to_vec())).collect();
        let dir = tempfile::tempdir().unwrap();
        let source = opaque_checkpoint(dir.path(), world.position(), &tables);
        let backup = async {
            for _ in 0..rng.below(60) {
                tokio::task::yield_now().await;
            }
            create_base(&world.repository, &source, &WRITER, |_, _| ()).await
        };
        let (pruned, made) = tokio::join!(world.prune("2d"), backup);
        assert!(matches!(pruned, Ok(_) | Err(Error::InUse { .. })), "seed {seed}: {pruned:?}");
        world.bases.push(made.unwrap());
        world.check(&rng, &format!("seed {seed}")).await;
    }
}

#[tokio::test]
async fn a_dry_run_explains_what_a_prune_would_do() {
    let rng = SeededRng::new(3);
    let mut world = old_backups(&rng).await;
    let pinned = world.bases[1].id;
    let taken = world.bases[2].id;
    world.repository.pin_base(&pinned.to_string()).await.unwrap();
    world.repository.create_restore_point("release-7", pinned).await.unwrap();
    let error = world.repository.create_restore_point("release-7", taken).await.unwrap_err();
    assert!(error.to_string().contains("already"), "{error}");
    let policy = "2d, 2 daily".parse().unwrap();
    let planned = prune(&world.repository, None, &policy, true).await.unwrap();
    let why: Vec<_> = planned.bases.iter().map(|j| j.kept_for.iter().cloned().collect::<Vec<_>>().join(", ")).collect();
    assert_eq!(
        why,
        ["", "pinned, restore point release-7", "", "any moment", "any moment, daily", "any moment, daily, newest"]
    );
    assert_eq!(world.repository.bases().await.unwrap().len(), 6);
    let done = prune(&world.repository, None, &policy, false).await.unwrap();
    assert_eq!(done, planned);
    assert_eq!(world.repository.bases().await.unwrap().len(), 4);
    world.repository.remove_restore_point("release-7").await.unwrap();
    world.repository.remove_restore_point(&pinned.to_string()).await.unwrap();
    assert!(world.repository.remove_restore_point("release-7").await.is_err());
    world.pass(HOUR);
    prune(&world.repository, None, &policy, false).await.unwrap();
    assert_eq!(world.repository.bases().await.unwrap().len(), 3);
}

#[tokio::test]
async fn the_pruned_start_of_a_timeline_is_not_missing_while_its_parent_stays() {
    let mut world = World::new(1);
    world.write(10).await;
    world.back_up(&SeededRng::new(1)).await.unwrap();
    let timeline = TimelineId(0x72);
    let fork = world.history.end().lsn.0;
    let child = world.history.clone().timeline(2, timeline, T1, fork + (1 << 32)).epoch(2, 20);
    let writer = WriterId { timeline, ..super::primary(2) };
    world.archive(&child.from(fork), writer).await;
    let dir = tempfile::tempdir().unwrap();
    let source = opaque_checkpoint(dir.path(), child.end(), &[(7, b"child".to_vec())]);
    create_base(&world.repository, &source, &writer, |_, _| ()).await.unwrap();
    world.pass(HOUR * 24 * 5);
    assert!(world.prune("2d").await.unwrap().log.objects > 0);
    assert_eq!(verify(&world.repository, 1.0, |_, _| ()).await.unwrap().findings, []);
}

/// Someone has restored the backups on trial, with a node that archived its new timeline into the same repository.
#[tokio::test]
async fn a_timeline_that_is_still_used_stays_without_new_base_backups() {
    let mut world = World::new(1);
    world.write(10).await;
    world.back_up(&SeededRng::new(1)).await.unwrap();
    let timeline = TimelineId(0x72);
    let fork = world.history.end().lsn.0;
    let trial = world.history.clone().timeline(2, timeline, T1, fork + (1 << 32)).epoch(2, 3);
    let writer = WriterId { timeline, ..super::primary(2) };
    world.archive(&trial.from(fork), writer).await;
    let dir = tempfile::tempdir().unwrap();
    let source = opaque_checkpoint(dir.path(), trial.end(), &[(7, b"trial".to_vec())]);
    create_base(&world.repository, &source, &writer, |_, _| ()).await.unwrap();
    let policy = "2d".parse().unwrap();
    let is_kept = async |world: &World| plan(&world.repository, Target::Latest, Some(T1)).await.is_ok();
    world.pass(HOUR * 24 * 50);
    world.write(3).await;
    prune(&world.repository, None, &policy, false).await.unwrap();
    assert!(is_kept(&world).await);
    // Only the running cluster knows that it is idle.
    world.pass(HOUR * 24 * 50);
    world.prune("2d").await.unwrap();
    assert!(is_kept(&world).await);
    prune(&world.repository, None, &policy, false).await.unwrap();
    assert_eq!(names(&world.store, &format!("wal/{T1}")).await, [""; 0]);
}

#[tokio::test]
async fn nothing_is_deleted_while_a_document_cannot_be_read() {
    let rng = SeededRng::new(3);
    let world = old_backups(&rng).await;
    let base = names(&world.store, "base").await.remove(0);
    crate::testing::damage(&world.store, &base, 30).await;
    let before = names(&world.store, "").await;
    let error = world.prune("1d").await.unwrap_err();
    assert!(matches!(&error, Error::Unreadable(what) if what.contains(&base)), "{error}");
    assert_eq!(names(&world.store, "").await, before);
}

#[tokio::test]
async fn a_wrong_clock_does_not_make_backups_old() {
    let rng = SeededRng::new(3);
    let world = old_backups(&rng).await;
    world.prune("30d").await.unwrap();
    let before = names(&world.store, "").await;
    // The clock of the store is right.
    world.clock.set_wall(CommitTs(1000 * DAY_US));
    world.prune("30d").await.unwrap();
    assert_eq!(names(&world.store, "").await, before);
}

#[tokio::test(start_paused = true)]
async fn a_refused_delete_keeps_only_that_object_and_what_it_needs() {
    for (kind, refusal) in [("base", LOCKED), ("base", DENIED), ("sst", LOCKED), ("wal", LOCKED), ("pin", LOCKED)] {
        let rng = SeededRng::new(7);
        let mut world = old_backups(&rng).await;
        let planned = prune(&world.repository, None, &"2d, 3 daily".parse().unwrap(), true).await.unwrap();
        drop(world.repository.pin("a test dies").await.unwrap());
        world.store.advance(HOUR * 24);
        let log = names(&world.store, "wal").await.len() as u64;
        let mut locked = None;
        let store = world.refusing();
        store.refuse(move |call, name| {
            let is_candidate = call == Call::Delete && name.starts_with(kind);
            (is_candidate && locked.get_or_insert_with(|| name.to_owned()) == name).then_some(refusal)
        });
        match world.prune("2d, 3 daily").await {
            Ok(_) => assert_eq!(kind, "pin"),
            Err(e) => assert!(kind != "pin" && e.to_string().contains("refuses to delete"), "{kind}: {e}"),
        }
        let kept = planned.bases.iter().filter(|j| !j.kept_for.is_empty()).count();
        assert_eq!(names(&world.store, "base").await.len(), kept + usize::from(kind == "base"), "{kind}");
        let left = names(&world.store, "wal").await.len() as u64;
        assert_eq!(left, log - planned.log.objects + u64::from(kind == "wal"), "{kind}");
        if kind == "wal" {
            // Until the lock ends, `verify` reports the gap after this object.
            store.refuse(|_, _| None);
            assert_eq!(world.prune("2d, 3 daily").await.unwrap().log.objects, 1);
        }
        world.check(&rng, kind).await;
    }
}

const NO_SPACE: &str = "No space left on device (os error 28)";

/// Refuses uploads of at least `bytes` until an object is deleted. A table or a manifest must not be deleted without a pin.
fn fill(store: &RefusingStore, bytes: usize, refusal: &'static str) {
    let mut is_full = true;
    let mut has_pin = false;
    store.refuse(move |call, name| {
        match call {
            Call::Put(size) if is_full && size >= bytes => return Some(refusal),
            Call::Put(_) => has_pin |= name.starts_with("pin/"),
            Call::Delete if name.starts_with("base/") || name.starts_with("wal/") => is_full = false,
            Call::Delete => assert!(has_pin || name.starts_with("probe/"), "{name} is deleted without a pin"),
            Call::Read | Call::List => {}
        }
        None
    });
}

#[tokio::test(start_paused = true)]
async fn a_full_repository_is_pruned() {
    // A full disk still takes an empty file, and a bucket at its quota takes nothing.
    for (bytes, refusal) in [(1, NO_SPACE), (0, "status code: 403 Forbidden: QuotaExceeded")] {
        let rng = SeededRng::new(7);
        let mut world = old_backups(&rng).await;
        let planned = prune(&world.repository, None, &"2d, 3 daily".parse().unwrap(), true).await.unwrap();
        fill(&world.refusing(), bytes, refusal);
        assert_eq!(world.prune("2d, 3 daily").await.unwrap(), planned, "{refusal}");
        world.check(&rng, refusal).await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_pin_a_prune_needs_a_full_store_and_respects_pins_and_the_clock_of_the_store() {
    for bytes in [0, 1] {
        let mut world = old_backups(&SeededRng::new(7)).await;
        let before = names(&world.store, "").await;
        let store = world.refusing();
        fill(&store, bytes, SLOW_DOWN);
        assert!(world.prune("2d").await.unwrap_err().is_transient());

        store.refuse(|_, _| None);
        let pin = world.repository.pin("a test restores").await.unwrap();
        fill(&store, bytes, NO_SPACE);
        assert!(matches!(world.prune("2d").await, Err(Error::InUse { .. })));
        store.refuse(|_, _| None);
        pin.release().await;
        assert_eq!(names(&world.store, "").await, before);

        fill(&store, bytes, NO_SPACE);
        world.clock.set_wall(CommitTs(1000 * DAY_US));
        // Nothing is old, so there is still no room for the pin.
        assert!(crate::repository::is_full(&world.prune("30d").await.unwrap_err()));
        assert_eq!(names(&world.store, "").await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_deletes_slowly_is_pruned() {
    let mut world = old_backups(&SeededRng::new(7)).await;
    // The store deletes 100 objects a second.
    for n in 0..7_000 {
        crate::testing::replace(&world.store, &ObjectName::Probe(ulid::Ulid(n)).to_string(), b"old").await;
    }
    world.refusing();
    world.prune("2d").await.unwrap();
    assert_eq!(names(&world.store, "probe").await, [""; 0]);
}
