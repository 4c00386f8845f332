//! Restores to random moments equal a model, and an interrupted restore continues.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::create_dir_synced;
use mainstay_engine::fs::sim::{FaultKind, SimFs};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Env, Lsn, Options, TimelineId};

use super::{archive_all, base, primary};
use crate::WriterId;
use crate::error::{Error, Result};
use crate::restore::plan::{RestorePlan, Target, plan};
use crate::restore::{RestoreOptions, RestoreResult, execute};
use crate::testing::{FaultStore, Faults, History, T1, repository, repository_with};

pub(super) const DIR: &str = "/here/data";

fn memory(fs: &Arc<SimFs>, seed: u64) -> Env {
    Env::sim(Arc::clone(fs), SimClock::new(CommitTs(1)), seed).0
}

async fn restore(store: &Arc<FaultStore>, plan: &RestorePlan, env: &Env) -> Result<RestoreResult> {
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    execute(&repository_with(store, env.clone()), plan, Path::new(DIR), &options).await
}

/// Restores to a simulated disk.
pub(super) async fn restore_in_memory(
    store: &Arc<FaultStore>,
    plan: &RestorePlan,
    seed: u64,
) -> Result<(Env, RestoreResult)> {
    let env = memory(&SimFs::new(seed), seed);
    let restored = restore(store, plan, &env).await?;
    Ok((env, restored))
}

/// Returns the keys and values of the restored store.
pub(super) fn content(env: &Env) -> BTreeMap<String, String> {
    let store = Store::open(env.clone(), Path::new(DIR), &Options::tiny()).unwrap();
    let mut scan = store.view().scan_prefix(Keyspace::USER, b"", false);
    let mut out = BTreeMap::new();
    let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
    while let Some(entry) = scan.next_entry().unwrap() {
        out.insert(text(entry.key), text(Value::decode(entry.envelope).unwrap().data));
    }
    out
}

/// A random history with failovers, timelines and base backups.
struct World {
    store: Arc<FaultStore>,
    rng: SeededRng,
    timelines: Vec<(TimelineId, History)>,
    epoch: u64,
}

impl World {
    async fn new(seed: u64) -> Self {
        let store = FaultStore::new(seed);
        let rng = SeededRng::new(seed);
        store.set(Faults { unavailable: 5, lost_reply: 5, phantom_conflict: 5, ..Faults::default() });
        let mut world = Self { store, rng, timelines: vec![(T1, History::new())], epoch: 0 };
        world.grow(0, Lsn::ZERO).await;
        for n in 1..4 {
            // A restore, or a failover that loses writes: the new timeline continues an older one from any record on.
            let (parent, history) = world.timelines[world.rng.below(n) as usize].clone();
            let lsns = history.lsns();
            let fork = lsns[lsns.len() / 3 + world.rng.below(lsns.len() as u64 / 2) as usize];
            let timeline = TimelineId(T1.0 + n);
            world.epoch += 1;
            let history = history.cut(fork).timeline(world.epoch, timeline, parent, fork + (1 << 32));
            world.timelines.push((timeline, history));
            world.grow(n as usize, Lsn(fork)).await;
        }
        world
    }

    /// Adds some epochs to a timeline, archives it, and takes base backups.
    async fn grow(&mut self, timeline: usize, fork: Lsn) {
        let (id, mut history) = self.timelines[timeline].clone();
        for _ in 0..3 {
            self.epoch += 1;
            history = history.epoch(self.epoch, 5 + self.rng.below(15));
            let writer = WriterId { timeline: id, ..primary(self.epoch) };
            archive_all(&self.store, &history.from(fork.0), writer, 200 + self.rng.below(600) as usize).await;
            if self.rng.below(2) == 0 {
                let new: Vec<u64> = history.lsns().into_iter().filter(|l| *l > fork.0).collect();
                let lsn = new[self.rng.below(new.len() as u64) as usize];
                base(&repository(&self.store), &history, lsn, writer).await;
            }
        }
        self.timelines[timeline].1 = history;
    }

    /// Restores to a random record of a random timeline.
    async fn restore(&mut self, seed: u64) {
        let (timeline, history) = self.timelines[self.rng.below(4) as usize].clone();
        let lsns = history.lsns();
        let at = history.position(lsns[self.rng.below(lsns.len() as u64) as usize]);
        let target = match self.rng.below(3) {
            0 => Target::Lsn(at.lsn),
            1 => Target::Time(at.ts),
            // Two records are at least 10 µs apart.
            _ if at.lsn < history.end().lsn => Target::Time(CommitTs(at.ts.0 + self.rng.below(10))),
            _ => Target::Latest,
        };
        let plan = plan(&repository(&self.store), target, Some(timeline)).await;
        let plan = plan.unwrap_or_else(|e| panic!("seed {seed}, {target} on timeline {timeline}: {e}"));
        let (env, restored) = restore_in_memory(&self.store, &plan, seed).await.unwrap();
        assert_eq!(restored.lsn, at.lsn, "seed {seed}, {target} on timeline {timeline}");
        assert_eq!(content(&env), history.content(at.lsn), "seed {seed}, {target} on timeline {timeline}");
    }
}

#[tokio::test]
async fn restores_to_random_moments_equal_the_model() {
    for seed in 0..if cfg!(feature = "slow-tests") { 8 } else { 3 } {
        let mut world = World::new(seed).await;
        for _ in 0..25 {
            world.restore(seed).await;
        }
    }
}

#[test]
fn a_restore_that_was_killed_at_any_step_continues() {
    kill_at_every_step(false);
}

#[test]
fn a_restore_into_a_mount_point_that_was_killed_at_any_step_continues() {
    kill_at_every_step(true);
}

/// Ends the process, or cuts the power, at every access to the disk. The next restore always succeeds.
fn kill_at_every_step(is_mount_point: bool) {
    let dir = Path::new(DIR);
    let (store, history) = run_once(async {
        let store = FaultStore::new(1);
        let history = History::new().epoch(1, 40);
        archive_all(&store, &history, primary(1), 400).await;
        base(&repository(&store), &history, 20, primary(1)).await;
        (store, history)
    });
    let plan = run_once(async { plan(&repository(&store), Target::Lsn(Lsn(35)), None).await.unwrap() });
    let mut reused = 0;
    for step in 1.. {
        let fs = SimFs::new(step);
        let attempt = |seed| run_once(restore(&store, &plan, &memory(&fs, seed)));
        if is_mount_point {
            create_dir_synced(&*memory(&fs, 1).fs, &dir.join("lost+found")).unwrap();
        }
        fs.fail_at_io(fs.io_count() + step, FaultKind::CrashBefore);
        let first = attempt(1);
        if first.is_ok() && !fs.power_is_off() {
            assert!(step > 50 && reused > 0, "{step} steps, {reused} continued");
            return;
        }
        if step % 2 == 0 {
            fs.kill()
        } else {
            fs.crash()
        }
        let env = memory(&fs, 2);
        let proof_of_the_end = if is_mount_point { dir.join("IDENTITY") } else { dir.to_owned() };
        if !env.fs.exists(&proof_of_the_end).unwrap() {
            let restored = attempt(2).unwrap_or_else(|e| panic!("after step {step}: {e}"));
            reused += usize::from(restored.bytes < plan.fetch_bytes());
        }
        assert_eq!(content(&env), history.content(Lsn(35)), "after step {step}");
    }
}

/// Runs `work` like a process of its own: at the end, all its threads are gone.
fn run_once<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

#[tokio::test]
async fn the_last_change_of_a_key_is_found_in_the_archive() {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, 10).epoch(2, 10).write(2, |b| _ = b.put(b"key", b"good").unwrap());
    let history = history.epoch(2, 10).write(2, |b| _ = b.delete_range(b"ke", b"kf").unwrap()).epoch(3, 10);
    archive_all(&store, &history, primary(3), 400).await;
    base(&repository(&store), &history, 5, primary(1)).await;
    base(&repository(&store), &history, 40, primary(3)).await;
    let find = |key: &'static str| {
        let repository = repository(&store);
        async move { plan(&repository, Target::Before(key), None).await.map(|p| (p.landing_lsn.0, p.target)) }
    };
    for (key, landing, says) in [
        ("key", 31, "before the delete of key at LSN 32"),
        ("k", 31, "before the delete of keys under k at LSN 32"),
        ("15", 14, "before the change of 15 at LSN 15"),
        ("41", 40, "before the change of 41 at LSN 41"),
        // Before the oldest base backup.
        ("4", 3, "before the change of 4 at LSN 4"),
    ] {
        let (lsn, target) = find(key).await.unwrap();
        assert!(lsn == landing && target.starts_with(says), "{key}: {lsn}, {target}");
    }
    assert!(matches!(find("other").await, Err(Error::UnknownTarget(_))));
    let plan = plan(&repository(&store), Target::Lsn(Lsn(31)), None).await.unwrap();
    let (env, _) = restore_in_memory(&store, &plan, 1).await.unwrap();
    assert_eq!(content(&env)["key"], "good");
}
