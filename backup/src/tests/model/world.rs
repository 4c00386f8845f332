//! Plays a random history of a cluster into two repositories, and remembers every state of every timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::limits::first_lsn_of_timeline;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::Identity;
use mainstay_engine::tree::{CheckpointFiles, Tree};
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Env, Epoch, Lsn, Options, Position, TimelineId};

use super::remains::RemainingObjects;
use crate::testing::{CLUSTER, FaultStore, History, MemoryLog, WRITER, repository_with};
use crate::tests::{drain, options};
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope};
use crate::upkeep::prune::prune;
use crate::{Archiver, ArchiverOptions, BaseSource, Merger, Repository, Target, WriterId, create_base, plan};

pub(super) const SECOND: i64 = 1_000_000;
pub(super) const HOUR: i64 = 3600 * SECOND;
const DAY: i64 = 24 * HOUR;
/// The clocks of the stores start one second after 1970, and are advanced by this.
const START: i64 = 20_000 * DAY;

pub(super) const KEYS: [&str; 6] = ["a", "a/1", "a/2", "a/3", "b/1", "b/2"];
const RANGES: [(&str, &str); 5] = [("a/", "a0"), ("a", "b"), ("a/2", "b/2"), ("b/", "b0"), ("", "")];
/// Names of restore points. The last two differ only after the part that a namesake keeps.
pub(super) const POINTS: [&str; 3] =
    ["deploy", "before-the-migration-of-the-schema-1", "before-the-migration-of-the-schema-2"];

pub(super) type Data = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
enum Op {
    Put(&'static str, &'static str),
    Delete([&'static str; 3]),
    DeleteRange(&'static str, &'static str),
}

/// A record, and the data after it.
#[derive(Clone, Debug)]
pub(super) struct Moment {
    pub(super) at: Position,
    /// The index of the timeline that wrote it.
    pub(super) owner: usize,
    /// The true time of its commit.
    pub(super) true_us: i64,
    pub(super) data: Data,
    /// The keys that existed before this record, and that its range deletes contain.
    pub(super) removed: Vec<String>,
    /// The keys that existed before this record, and that it deletes individually.
    pub(super) deleted: BTreeSet<String>,
}

/// A timeline with its whole history.
#[derive(Clone, Debug)]
pub(super) struct Timeline {
    pub(super) id: TimelineId,
    pub(super) parent: Option<usize>,
    pub(super) moments: Vec<Moment>,
    /// The index of its first own moment.
    pub(super) first: usize,
    /// The timeline that was restored at the same time, so that both have the same first epoch.
    pub(super) twin: Option<usize>,
    /// By how much the clock of its machine was ahead when it began.
    pub(super) clock_us: i64,
    /// The true time of its last write to the first repository.
    pub(super) written_us: i64,
    log: History,
}

struct Cluster {
    line: usize,
    /// How far the cluster's time is ahead. `clock_us` is how far the clock of its machine is ahead.
    time_us: i64,
    clock_us: i64,
    tree: Tree,
    log: Arc<MemoryLog>,
    committed: Watermark,
    archiver: Option<Archiver>,
}

/// A restore point: the index of its timeline, and that of its moment.
pub(super) type Point = (usize, usize);

pub(super) struct World {
    pub(super) rng: SeededRng,
    pub(super) lines: Vec<Timeline>,
    /// The first repository and its copy.
    pub(super) stores: [Arc<FaultStore>; 2],
    /// The restore points that each name has stood for, oldest first.
    pub(super) points: BTreeMap<&'static str, Vec<Point>>,
    /// What the names stood for when they were last copied.
    pub(super) copied_points: BTreeMap<&'static str, Point>,
    /// What has happened, for the report of a failure.
    pub(super) story: Vec<String>,
    now_us: i64,
    clock: Arc<SimClock>,
    env: Env,
    repositories: [Repository; 2],
    cluster: Cluster,
    last_write: Vec<Op>,
}

fn duration(us: i64) -> Duration {
    Duration::from_micros(us.max(0).cast_unsigned())
}

impl Cluster {
    fn new(env: &Env, line: usize, time_us: i64, clock_us: i64) -> Self {
        let dir = format!("/node{}", env.rng.next_u64());
        env.fs.create_dir_all(Path::new(&dir)).unwrap();
        let tree = Tree::create(env.clone(), Path::new(&dir), &Options::tiny(), Position::default()).unwrap();
        let log = MemoryLog::new(&History::new());
        Self { line, time_us, clock_us, tree, log, committed: Watermark::default(), archiver: None }
    }
}

impl World {
    pub(super) async fn play(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let stores = [FaultStore::new(seed), FaultStore::new(seed)];
        stores.iter().for_each(|store| store.advance(duration(START)));
        stores[1].tick();
        let clock = SimClock::new(CommitTs(0));
        let env = Env::sim(SimFs::new(seed), Arc::clone(&clock), seed).0;
        let clock_us = if rng.below(4) == 0 { -10 * DAY } else { 0 };
        let mut world = Self {
            cluster: Cluster::new(&env, 0, clock_us, clock_us),
            repositories: stores.each_ref().map(|store| repository_with(store, env.clone())),
            lines: Vec::new(),
            points: BTreeMap::new(),
            copied_points: BTreeMap::new(),
            story: Vec::new(),
            now_us: START + SECOND,
            last_write: Vec::new(),
            rng,
            stores,
            clock,
            env,
        };
        world.begin(None, Epoch(1), Lsn::ZERO, clock_us).await;
        for _ in 0..4 + world.rng.below(20) {
            world.step().await;
        }
        if world.rng.below(3) > 0 {
            world.copy().await;
        }
        world
    }

    pub(super) fn pick<T: Copy>(&self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    pub(super) fn below(&self, n: usize) -> usize {
        self.rng.below(n as u64) as usize
    }

    async fn step(&mut self) {
        self.pass(self.pick(&[SECOND, SECOND, 300 * SECOND, 5 * HOUR, 2 * DAY]));
        match self.below(24) {
            0..=3 if self.cluster.time_us < 0 && self.line().moments.len() > 6 => self.correct_time().await,
            0..=7 => {
                (0..=self.below(3)).for_each(|_| self.write());
                self.archive().await;
            }
            8..=10 => _ = self.back_up().await,
            11 | 12 => self.name_point().await,
            13 => self.fail_over().await,
            14 => self.merge().await,
            15 | 16 => self.prune().await,
            17..=19 => self.restore().await,
            20 => self.promote().await,
            21 => self.correct_time().await,
            _ => self.copy().await,
        }
    }

    fn pass(&mut self, us: i64) {
        self.now_us += us;
        self.stores.iter().for_each(|store| store.advance(duration(us)));
        self.clock.set_wall(CommitTs((self.now_us + self.cluster.clock_us).cast_unsigned()));
    }

    fn line(&self) -> &Timeline {
        &self.lines[self.cluster.line]
    }

    fn writer(&self) -> WriterId {
        WriterId { timeline: self.line().id, epoch: self.line().log.end().epoch, ..WRITER }
    }

    fn note(&mut self, what: impl std::fmt::Display) {
        let end = self.line().log.end();
        let minutes = (self.now_us - START) / (60 * SECOND);
        self.story.push(format!("minute {minutes}, timeline {}, after LSN {}: {what}", self.line().id, end.lsn));
    }

    /// Commits the record that `add` appends.
    fn commit(
        &mut self,
        data: Data,
        (removed, deleted): (Vec<String>, BTreeSet<String>),
        add: impl FnOnce(History) -> History,
    ) {
        self.pass(1000);
        let Cluster { line: owner, time_us, .. } = self.cluster;
        let line = &mut self.lines[owner];
        let pause = self.now_us + time_us - line.log.end().ts.0.max(1_000_000).cast_signed() - 10;
        line.log = add(std::mem::take(&mut line.log).pause(duration(pause)));
        line.moments.push(Moment { at: line.log.end(), owner, true_us: self.now_us, data, removed, deleted });
    }

    fn data(&self) -> Data {
        self.line().moments.last().map(|moment| moment.data.clone()).unwrap_or_default()
    }

    fn write(&mut self) {
        let op = |_| match self.below(12) {
            0 => Op::Delete([self.pick(&KEYS); 3]),
            1 => Op::Delete([(); 3].map(|()| self.pick(&KEYS))),
            2 | 3 => {
                let (start, end) = self.pick(&RANGES);
                Op::DeleteRange(start, end)
            }
            // The first key is also a prefix, and should often never have existed.
            _ => Op::Put(self.pick(&KEYS[usize::from(self.below(3) > 0)..]), self.pick(&["x", "y"])),
        };
        if self.last_write.is_empty() || self.below(4) > 0 {
            self.last_write = (0..=self.below(4) / 3).map(op).collect();
        }
        let before = self.data();
        let mut batch = Batch::new();
        let mut data = before.clone();
        let mut removed = Vec::new();
        let mut deleted = BTreeSet::new();
        for op in &self.last_write {
            match *op {
                Op::Put(key, value) => {
                    batch.put(key.as_bytes(), value.as_bytes()).unwrap();
                    data.insert(key.to_owned(), value.to_owned());
                }
                Op::Delete(keys) => {
                    for key in keys {
                        batch.delete(key.as_bytes()).unwrap();
                        data.remove(key);
                        deleted.extend(before.contains_key(key).then(|| key.to_owned()));
                    }
                }
                Op::DeleteRange(start, end) => {
                    batch.delete_range(start.as_bytes(), end.as_bytes()).unwrap();
                    let contains = |key: &String| start <= key.as_str() && (end.is_empty() || key.as_str() < end);
                    data.retain(|key, _| !contains(key));
                    removed.extend(before.keys().filter(|key| contains(key)).cloned());
                }
            }
        }
        self.note(format!("{:?}", self.last_write));
        let epoch = self.writer().epoch.0;
        self.commit(data, (removed, deleted), |log| log.write(epoch, |empty| *empty = batch));
    }

    async fn archive(&mut self) {
        let writer = self.writer();
        let line = &mut self.lines[self.cluster.line];
        let Cluster { log, committed, archiver, .. } = &mut self.cluster;
        let fork = line.first.checked_sub(1).map_or(Lsn::ZERO, |fork| line.moments[fork].at.lsn);
        log.set(&line.log.from(fork.0));
        committed.raise(line.log.end().lsn);
        let archiver = archiver.get_or_insert_with(|| {
            let epoch_start = line.moments.iter().rfind(|moment| moment.at.epoch < writer.epoch);
            let epoch_start = epoch_start.map(|moment| moment.at).filter(|at| at.lsn > fork);
            let options = ArchiverOptions { epoch_start, epoch_check: Duration::from_secs(5), ..options(400) };
            let repository = self.repositories[0].clone();
            let log = Arc::clone(log);
            Archiver::new(repository, writer, log, committed.clone(), Watermark::default(), options)
        });
        drain(archiver).await.unwrap();
        line.written_us = self.now_us;
    }

    /// Takes a base backup, which may be ahead of the archive.
    async fn back_up(&mut self) -> ulid::Ulid {
        self.write();
        if self.below(4) > 0 {
            self.archive().await;
        }
        let tree = &self.cluster.tree;
        self.line().log.each_record(tree.applied().lsn.next(), Lsn::MAX, |record| tree.apply(record).unwrap());
        let dir = format!("/checkpoint{}", self.story.len());
        let source =
            BaseSource::new(CheckpointFiles::detached(Path::new(&dir)), tree.checkpoint(Path::new(&dir)).unwrap());
        let base = create_base(&self.repositories[0], &source, &self.writer(), |_, _| ()).await.unwrap();
        self.lines[self.cluster.line].written_us = self.now_us;
        self.note(format!("base backup {}", base.id));
        base.id
    }

    async fn name_point(&mut self) {
        let name = self.pick(&POINTS);
        let base = self.back_up().await;
        if self.points.contains_key(name) {
            self.repositories[0].remove_restore_point(name).await.unwrap();
        }
        self.repositories[0].create_restore_point(name, base).await.unwrap();
        let point = (self.cluster.line, self.line().moments.len() - 1);
        self.points.entry(name).or_default().push(point);
        self.note(format!("restore point {name}"));
    }

    async fn fail_over(&mut self) {
        let epoch = self.writer().epoch.0 + 1;
        self.note("failover");
        self.commit(self.data(), Default::default(), |log| log.epoch(epoch, 1));
        self.cluster.archiver = None;
        self.archive().await;
    }

    /// Merges a group of small objects, and perhaps deletes them later.
    async fn merge(&mut self) {
        for _ in 0..10 {
            self.write();
            self.archive().await;
        }
        self.fail_over().await;
        for _ in 0..=self.below(2) {
            self.pass(self.pick(&[HOUR, 2 * DAY]));
            self.write();
            self.archive().await;
            let merged = Merger::new(self.repositories[0].clone(), self.writer()).run().await.unwrap();
            self.note(format!("{merged:?}"));
        }
    }

    /// Prunes one of the repositories, which must keep every moment in the window.
    async fn prune(&mut self) {
        let side = self.below(2);
        let (policy, window_us) = self.pick(&[("1h", HOUR), ("3d, 2 daily", 3 * DAY)]);
        self.note(format!("prune of repository {side} to {policy}"));
        let before = RemainingObjects::read(&self.stores[side]).await;
        let own = Identity { cluster: CLUSTER, timeline: self.line().id };
        match prune(&self.repositories[side], Some(own), &policy.parse().unwrap(), false).await {
            Err(crate::Error::NoRepository(_)) => return,
            pruned => _ = pruned.unwrap(),
        }
        let after = RemainingObjects::read(&self.stores[side]).await;
        let line = self.cluster.line;
        for (index, moment) in self.line().moments.iter().enumerate() {
            let is_promised = moment.true_us >= self.now_us - window_us && before.suffice(&self.lines, line, index);
            let is_kept = after.suffice(&self.lines, line, index);
            assert!(!is_promised || is_kept, "LSN {} was pruned\n{}", moment.at.lsn, self.story.join("\n"));
        }
    }

    /// Begins a timeline after a moment, on a machine whose clock is ahead by `clock_us`.
    async fn begin(&mut self, fork: Option<Point>, epoch: Epoch, used: Lsn, clock_us: i64) -> Cluster {
        let (moments, log) = fork.map_or_else(Default::default, |(parent, index)| {
            let Timeline { moments, log, .. } = &self.lines[parent];
            (moments[..=index].to_vec(), log.cut(moments[index].at.lsn.0))
        });
        let end: Position = log.end();
        // The order of the IDs says nothing.
        let id = TimelineId(self.rng.next_u64() | 1);
        let parent = fork.map(|(parent, _)| parent);
        self.lines.push(Timeline {
            id,
            parent,
            first: moments.len(),
            moments,
            twin: None,
            clock_us,
            written_us: 0,
            log,
        });
        let time_us = clock_us.max(end.ts.0.cast_signed() - self.now_us);
        let old =
            std::mem::replace(&mut self.cluster, Cluster::new(&self.env, self.lines.len() - 1, time_us, clock_us));
        let (parent, lsn) =
            parent.map_or((TimelineId(0), Lsn(1)), |p| (self.lines[p].id, first_lsn_of_timeline(end.lsn, used)));
        self.note(format!(
            "begins in epoch {epoch} at LSN {lsn} from {parent}, with a clock {} h ahead",
            clock_us / HOUR
        ));
        self.commit(self.data(), Default::default(), |log| log.timeline(epoch.0, id, parent, lsn.0));
        self.archive().await;
        old
    }

    /// Restores any earlier moment. The node takes over, or is one of two that try to, or is a trial beside the cluster.
    async fn restore(&mut self) {
        let parent = self.below(self.lines.len());
        let index = self.below(self.lines[parent].moments.len());
        let Moment { at, owner, .. } = self.lines[parent].moments[index];
        let Ok(plan) = plan(&self.repositories[0], Target::Lsn(at.lsn), Some(self.lines[parent].id)).await else {
            return;
        };
        let clock_us = self.pick(&[0, 0, 0, -2 * HOUR, -400 * DAY, 400 * DAY]);
        let old = self.begin(Some((owner, index)), plan.next_epoch, plan.used_lsn, clock_us).await;
        match self.below(10) {
            0 => {
                self.cluster = old;
                self.pass(SECOND);
                self.write();
                self.archive().await;
            }
            1 => {
                let twin = self.cluster.line;
                self.pass(HOUR);
                self.begin(Some((owner, index)), plan.next_epoch, plan.used_lsn, 0).await;
                self.lines[self.cluster.line].twin = Some(twin);
            }
            _ => {}
        }
    }

    /// A promotion that accepts a loss continues the epochs of its own cluster.
    async fn promote(&mut self) {
        let fork = (self.cluster.line, self.line().moments.len() - 1);
        let used = self.repositories[0].used_lsn().await.unwrap();
        self.begin(Some(fork), self.writer().epoch.next(), used, self.cluster.clock_us).await;
    }

    /// The time of a cluster that is ahead never goes back, so it takes far longer than a history to correct that.
    async fn correct_time(&mut self) {
        self.cluster.clock_us = 0;
        self.cluster.time_us = self.cluster.time_us.max(0);
        self.note("correction of the time");
        self.write();
        self.archive().await;
        self.prune().await;
    }

    async fn copy(&mut self) {
        let [from, to] = &self.repositories;
        let scope = self.pick(&[CopyScope::All, CopyScope::All, CopyScope::Continue]);
        let copied = async {
            let copier = Copier::start(from, to, Some(self.line().id), scope, CopyProgress::default()).await?;
            copier.copy_log().await?;
            copier.copy_bases().await
        };
        let copied = copied.await;
        self.note(format!("copy of {scope:?}: {copied:?}"));
        match copied {
            Ok(()) => {
                let newest = self.points.iter().filter_map(|(name, all)| Some((*name, *all.last()?)));
                self.copied_points.extend(newest.filter(|(_, (line, _))| *line == self.cluster.line));
            }
            Err(crate::Error::NoBase { .. } | crate::Error::Gap { .. }) => {}
            Err(e) => panic!("{e}\n{}", self.story.join("\n")),
        }
        self.pass(SECOND);
    }
}
