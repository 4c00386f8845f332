//! A model of who owns a repository. Up to three writers at a time are restored, copied, paused, killed and closed.
//!
//! It checks that no confirmed write goes missing unreported, that no restore is ambiguous, that a trial never ousts an owner that
//! writes, and that a lone healthy writer ends up archiving.

pub(super) mod network;
mod process;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::clock::Clock;
use mainstay_engine::limits::first_lsn_of_timeline;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{Lsn, TimelineId};
use mainstay_tasks::sim::seeds;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::catalog::log_transfer::fetch_object;
use crate::catalog::owners::{OwnerDoc, OwnershipState};
use crate::error::{Error, Result};
use crate::owner::succession::{OperatorDecision, QUIET_TIME};
use crate::owner::{Claimant, ExpectedWrites, ForkPoint, WriterInfo, WriterLineage, WriterRole};
use crate::repository::Repository;
use crate::repository::remembered::DocumentCache;
use crate::restore::plan::{RestorePlan, Target, plan};
use crate::sim::{OMITTED, OmittedRule};
use crate::testing::{CLUSTER, FaultStore, History, MemoryLog, T1, names, remove};
use network::{Network, PausedClock};
use process::{Disk, Ledger, Process, connect};

/// Number of histories that every run plays. It then tries new ones for `MAINSTAY_SIM_SECONDS`.
const HISTORIES: u64 = if cfg!(feature = "slow-tests") { 100 } else { 20 };
const STEPS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);

/// The result of a check. The error says which guarantee is violated.
type Checked<T = ()> = std::result::Result<T, String>;

struct Run {
    disk: usize,
    process: Arc<Process>,
    task: JoinHandle<()>,
    pause: mpsc::Sender<Duration>,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.process.tell("is gone");
        self.task.abort();
    }
}

struct World {
    network: Network,
    /// A repository that reads the store without delay.
    direct: Repository,
    ledger: Arc<Mutex<Ledger>>,
    disks: Vec<Disk>,
    runs: Vec<Run>,
    /// The disk of each process.
    started: BTreeMap<u128, usize>,
}

impl World {
    async fn new(seed: u64) -> Self {
        let store = FaultStore::new(seed);
        let rng = Arc::new(SeededRng::new(seed));
        let network = Network {
            store: Arc::clone(&store),
            time: PausedClock(Instant::now()),
            rng,
            has_faults: Arc::new(true.into()),
        };
        let direct = connect(&network, store);
        direct.prepare_for(CLUSTER).await.unwrap();
        let disk = Disk {
            log: MemoryLog::new(&History::new()),
            timeline: T1,
            lineage: WriterLineage::default(),
            decision: OperatorDecision::None,
        };
        Self { network, direct, ledger: Arc::default(), disks: vec![disk], runs: Vec::new(), started: BTreeMap::new() }
    }

    fn below(&self, n: usize) -> usize {
        self.network.rng.below(n.max(1) as u64) as usize
    }

    fn start_with(&mut self, disk: usize, network: Network, interval: Duration) {
        self.runs.retain(|run| run.disk != disk);
        if self.runs.len() == 3 {
            self.runs.remove(1 + self.below(2));
        }
        let process = Arc::new(Process::new(self.disks[disk].clone(), network, Arc::clone(&self.ledger), interval));
        process.tell(format!(
            "starts on disk {disk} at {} with {:?}",
            self.disks[disk].log.get().end().lsn,
            self.disks[disk].lineage
        ));
        self.started.insert(process.id, disk);
        let (pause, pauses) = mpsc::channel(1);
        self.runs.push(Run { disk, task: tokio::spawn(Arc::clone(&process).run(pauses)), process, pause });
    }

    fn start(&mut self, disk: usize) {
        self.start_with(disk, self.network.clone(), SECOND);
    }

    async fn owner(&self) -> OwnerDoc {
        let access = self.direct.access().await.unwrap();
        OwnershipState::read(&access, CLUSTER, &DocumentCache::default()).await.unwrap().owner.unwrap_or_default()
    }

    /// Returns the records that a restore to the latest state gets.
    async fn read(&self, timeline: Option<TimelineId>) -> Result<(RestorePlan, History)> {
        let plan = plan(&self.direct, Target::Latest, timeline).await?;
        let access = self.direct.access().await?;
        let mut history = self.ledger.lock().bases.get(&plan.base.id).cloned().unwrap_or_default();
        for slice in &plan.slices {
            fetch_object(&access, &slice.name).await?.each(|record| {
                let fits = !(slice.from..=slice.to).contains(&record.header.lsn) || history.replay(record);
                fits.then_some(()).ok_or_else(|| Error::damaged(slice.name, "it belongs to another history"))
            })?;
        }
        Ok((plan, history))
    }

    /// Restores to a new disk, and returns that.
    async fn restore(&mut self, decision: OperatorDecision, keeps: ExpectedWrites) -> Option<usize> {
        let (plan, mut history) = self.read(None).await.ok()?;
        if keeps == ExpectedWrites::Target {
            history = history.cut(plan.slices.last()?.from.0);
        }
        let parent = plan.landing_timeline;
        let lsn = history.end().lsn;
        let timeline = TimelineId(self.network.rng.next_u64());
        let history =
            history.timeline(plan.next_epoch.0, timeline, parent, first_lsn_of_timeline(lsn, plan.used_lsn).0);
        let began_us = self.network.time.wall().0;
        let forks = vec![ForkPoint { parent, lsn, keeps }];
        let lineage = WriterLineage { parent, began_us, closed_fence: plan.closed_fence, forks, ..Default::default() };
        self.disks.push(Disk { log: MemoryLog::new(&history), timeline, lineage, decision });
        Some(self.disks.len() - 1)
    }

    async fn step(&mut self) {
        self.runs.retain(|run| !run.task.is_finished());
        // Most of what matters happens to the owner.
        let owner = self.started.get(&self.owner().await.fence.process.0).copied().unwrap_or(0);
        let run = self.below(self.runs.len());
        let disk = [owner, owner, self.below(self.disks.len())][self.below(3)];
        let new = match (self.below(16), self.runs.get(run)) {
            (0 | 1, _) | (_, None) => return self.start(disk),
            (2 | 3, _) => {
                self.disks.push(Disk { log: MemoryLog::new(&self.disks[disk].log.get()), ..self.disks[disk].clone() });
                Some(self.disks.len() - 1)
            }
            (4, _) => self.restore(OperatorDecision::None, ExpectedWrites::All).await,
            (5 | 6, _) => {
                self.restore(
                    OperatorDecision::TakeOver,
                    if self.below(5) == 0 { ExpectedWrites::Target } else { ExpectedWrites::All },
                )
                .await
            }
            (7, Some(_)) => return drop(self.runs.remove(run)),
            (8, Some(run)) => return run.process.closing.cancel(),
            (9, Some(run)) => return run.pause.try_send(SECOND * self.below(100) as u32).unwrap_or_default(),
            _ => return self.write(),
        };
        if let Some(disk) = new.filter(|_| self.below(4) > 0) {
            self.start(disk);
        }
        if self.below(2) == 0 {
            self.write();
        }
    }

    fn write(&self) {
        self.runs.iter().filter(|run| !run.process.closing.is_cancelled()).for_each(|run| _ = run.process.write());
    }

    /// Checks that each confirmed write is restored, or reported, or was dropped on purpose.
    async fn check_writes(&self) -> Checked {
        let owner = self.owner().await;
        let mut missing = self.ledger.lock().confirmed.clone();
        let is_rollback = |t| {
            self.disks
                .iter()
                .any(|d| d.timeline == t && d.lineage.forks.iter().any(|f| f.keeps == ExpectedWrites::Target))
        };
        let dropped: Vec<_> = owner.order().rev().skip_while(|timeline| !is_rollback(*timeline)).skip(1).collect();
        missing.retain(|_, timeline| !dropped.contains(timeline));
        for timeline in [None].into_iter().chain(owner.left_behind.iter().map(|left| Some(left.timeline))) {
            match self.read(timeline).await {
                Ok((_, history)) => history.content(Lsn::MAX).keys().for_each(|key| _ = missing.remove(key)),
                Err(e @ Error::Ambiguous(_)) => return Err(format!("a restore is ambiguous: {e}")),
                Err(_) if missing.is_empty() => {}
                Err(e) => return Err(format!("a restore of {timeline:?} fails: {e}")),
            }
        }
        missing.is_empty().then_some(()).ok_or(format!("confirmed writes are missing: {missing:?}"))
    }

    /// Checks that each trial which has taken over found a minute of silence.
    async fn check_trials(&self) -> Checked {
        let order: Vec<_> = self.owner().await.order().collect();
        let Ledger { confirmed, written, owned, .. } = &*self.ledger.lock();
        for trial in self
            .disks
            .iter()
            .filter(|disk| disk.decision == OperatorDecision::None && disk.lineage.closed_fence.is_none())
        {
            let previous = order.iter().take_while(|timeline| **timeline != trial.timeline).last();
            let last =
                confirmed.iter().filter(|(_, timeline)| Some(*timeline) == previous).map(|(key, _)| written[key]).max();
            if owned.get(&trial.timeline).zip(last).is_some_and(|(since, last)| *since < last + QUIET_TIME) {
                return Err(format!("a trial has ousted an owner: {}", trial.timeline));
            }
        }
        Ok(())
    }

    /// Ends all faults and all writers but one, and checks that it archives.
    async fn check_progress(&mut self) -> Checked {
        self.network.has_faults.store(false, Ordering::Relaxed);
        let mut owner = 0;
        // The record of a writer that is killed here may still arrive.
        for _ in 0..2 {
            owner = self.owner().await.fence.process.0;
            self.runs.retain(|run| run.process.id == owner && !run.process.closing.is_cancelled());
            sleep(31 * SECOND).await;
        }
        if self.runs.is_empty() {
            let restored =
                if self.below(3) == 0 { self.restore(OperatorDecision::None, ExpectedWrites::All).await } else { None };
            self.start(restored.or(self.started.get(&owner).copied()).unwrap_or(0));
        }
        let key = self.runs[0].process.write();
        for _ in 0..300 {
            if self.ledger.lock().confirmed.contains_key(&key) {
                return Ok(());
            }
            sleep(SECOND).await;
        }
        Err("a lone healthy writer does not archive".to_owned())
    }

    async fn play_anything(&mut self) -> Checked {
        for _ in 0..STEPS / 4 + self.below(STEPS) {
            self.step().await;
            sleep(Duration::from_millis(self.below([300, 3000, 3000, 10_000, 50_000][self.below(5)]) as u64)).await;
            if self.below(4) == 0 {
                tokio::task::unconstrained(self.check_writes()).await?;
            }
        }
        self.check_progress().await?;
        self.check_trials().await?;
        tokio::task::unconstrained(self.check_writes()).await
    }

    /// Trials come and go beside a healthy owner with any interval.
    async fn play_trials(&mut self) -> Checked {
        self.start_with(
            0,
            Network { has_faults: Arc::default(), ..self.network.clone() },
            SECOND * [1, 29, 300][self.below(3)],
        );
        for _ in 0..4 {
            sleep(SECOND * self.below(100) as u32).await;
            self.write();
            if let Some(trial) = self.restore(OperatorDecision::None, ExpectedWrites::All).await {
                self.start(trial);
            }
        }
        (self.owner().await.fence.timeline == T1).then_some(()).ok_or("a trial has ousted an owner".to_owned())
    }
}

/// Plays one history. Returns the number of its fences, its takeovers, and those that left writes behind.
fn play(seed: u64) -> Checked<[usize; 3]> {
    let story = async {
        let mut world = World::new(seed).await;
        let played = if seed.is_multiple_of(10) { world.play_trials().await } else { world.play_anything().await };
        let owner = world.owner().await;
        if let Err(what) = played {
            let objects = names(&world.network.store, "").await.join("\n");
            return Err(format!(
                "{what}\nMAINSTAY_SEED={seed}\n{}\n{objects}\n{owner:?}",
                world.ledger.lock().story.join("\n")
            ));
        }
        Ok([owner.fence.number as usize, owner.earlier.len(), owner.left_behind.len()])
    };
    mainstay_tasks::sim::run(seed, story).unwrap_or_else(|why| panic!("{why}\nMAINSTAY_SEED={seed}"))
}

#[test]
fn a_repository_has_one_owner() {
    let checked = |seed| play(seed).unwrap_or_else(|story| panic!("{story}"));
    let mut all: Vec<_> = seeds::chosen(0..HISTORIES).map(checked).collect();
    // Few takeovers leave writes behind, and each change of the model moves them to other seeds.
    let mut more = HISTORIES..1000;
    while !seeds::is_given()
        && all.iter().all(|[_, _, left]| *left == 0)
        && let Some(seed) = more.next()
    {
        all.push(checked(seed));
    }
    let [fences, takeovers, left] = [0, 1, 2].map(|n| all.iter().map(|counts| counts[n]).sum::<usize>());
    println!(
        "{} histories with {fences} fences and {takeovers} takeovers, of which {left} left writes behind",
        all.len()
    );
    assert!(seeds::is_given() || (1..takeovers).contains(&left));
}

#[test]
fn a_takeover_reports_writes_that_only_a_base_backup_has() {
    let story = async {
        let mut world = World::new(0).await;
        world.network.has_faults.store(false, Ordering::Relaxed);
        world.start(0);
        world.write();
        sleep(30 * SECOND).await;
        let successor = world.restore(OperatorDecision::TakeOver, ExpectedWrites::All).await.unwrap();
        let shared = names(&world.network.store, "wal").await;
        world.write();
        sleep(30 * SECOND).await;
        world.runs[0].process.upload_base().await.unwrap();
        // The log of the second write is lost. Only heartbeats follow it.
        let log = names(&world.network.store, "wal").await;
        sleep(60 * SECOND).await;
        world.runs.clear();
        for name in log.into_iter().filter(|name| !shared.contains(name)) {
            remove(&world.network.store, &name).await;
        }
        world.start(successor);
        sleep(120 * SECOND).await;
        world.owner().await
    };
    let owner = mainstay_tasks::sim::run(0, story).unwrap();
    assert_eq!(owner.left_behind.iter().map(|left| left.timeline).collect::<Vec<_>>(), [T1], "{owner:?}");
}

#[tokio::test(start_paused = true)]
async fn a_former_primary_may_upload_until_the_next_one_has_fenced_it() {
    let world = World::new(0).await;
    let start = || {
        let process = Process::new(world.disks[0].clone(), world.network.clone(), Arc::clone(&world.ledger), SECOND);
        (Claimant::new(world.direct.clone(), process.id), process.writer)
    };
    let (mut old, writer) = start();
    old.claim(&writer).await.unwrap();
    let fence = old.fence().unwrap();
    old.claim(&WriterInfo { role: WriterRole::Replica, ..writer }).await.unwrap();
    assert!(old.fence().is_none() && fence.check().await.is_ok());
    let (mut new, writer) = start();
    new.claim(&writer).await.unwrap();
    assert!(matches!(fence.check().await, Err(Error::Fenced(_))));
}

#[test]
fn the_model_notices_each_rule_that_is_left_out() {
    for (rule, known, says) in [
        (OmittedRule::ReadAfterFence, 5, "confirmed writes are missing"),
        (OmittedRule::CheckAfterUpload, 8, "confirmed writes are missing"),
        (OmittedRule::ReportLeftBehind, 67, "confirmed writes are missing"),
        (OmittedRule::OrderByFences, 6, "a restore is ambiguous"),
        (OmittedRule::FenceTimeout, 1, "a lone healthy writer"),
        (OmittedRule::UploadInterval, 0, "a trial has ousted"),
    ] {
        OMITTED.set(Some(rule));
        // After a change of the model, the known seed may pass.
        let seed = (known..known + 1000).find(|seed| play(*seed).is_err_and(|what| what.starts_with(says)));
        println!("without {rule:?}: MAINSTAY_SEED={}", seed.unwrap_or_else(|| panic!("{rule:?} is not missed")));
    }
}
