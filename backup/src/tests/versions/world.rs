//! A cluster that writes to a bucket with versions, and remembers when it sent and confirmed each write.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::limits::first_lsn_of_timeline;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::Identity;
use mainstay_engine::tree::{CheckpointFiles, Tree};
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Env, Lsn, Options, Position, TimelineId};

use super::store::VersionedStore;
use crate::owner::succession::OperatorDecision;
use crate::owner::{Claimant, ExpectedWrites, ForkPoint, WriterInfo, WriterLineage, WriterRole};
use crate::repository::access::RetryPolicy;
use crate::testing::{CLUSTER, History, MemoryLog, T1, WRITER};
use crate::tests::proof::{DIR, content};
use crate::tests::{drain, options};
use crate::upkeep::prune::prune;
use crate::{
    Archiver, ArchiverOptions, BaseSource, Key, Merger, Repository, RestoreOptions, Result, Target, WriterId,
    create_base, plan, restore,
};

pub(super) const DAY: u64 = 24 * 3600;

pub(super) struct World {
    pub(super) store: VersionedStore,
    pub(super) rng: SeededRng,
    /// The operator's keys, oldest first, each with the time of its first use.
    pub(super) keys: Vec<(CommitTs, Option<Key>)>,
    /// When each write was sent, and when it was confirmed as archived.
    pub(super) sent: BTreeMap<String, CommitTs>,
    pub(super) confirmed: BTreeMap<String, CommitTs>,
    /// The writes that a base backup had before the archive.
    pub(super) early: BTreeSet<String>,
    pub(super) story: Vec<String>,
    env: Env,
    timeline: TimelineId,
    lineage: WriterLineage,
    pub(super) history: History,
    /// The running primary: its log, its commit LSN, and its archiver.
    primary: Option<(Arc<MemoryLog>, Watermark, Archiver)>,
}

/// Restores the latest state to a simulated disk, and returns its keys.
pub(super) async fn restored_keys(repository: Repository) -> Result<BTreeSet<String>> {
    // With the seed of the cluster, new tables would get the IDs of its own.
    let env = Env::sim(SimFs::new(1), SimClock::new(CommitTs(1)), u64::MAX).0;
    let repository = repository.with_env(env.clone());
    let plan = plan(&repository, Target::Latest, None).await?;
    restore(&repository, &plan, Path::new(DIR), &RestoreOptions { engine: Options::tiny(), ..Default::default() })
        .await?;
    Ok(content(&env).into_keys().collect())
}

impl World {
    /// Starts a cluster, which archives its first record.
    pub(super) async fn new(seed: u64, is_rough: bool, is_encrypted: bool) -> Self {
        let store = VersionedStore::new(seed, is_rough);
        store.pass(100 * DAY).await;
        let mut world = Self {
            env: Env::sim(SimFs::new(seed), Arc::clone(&store.clock), seed).0,
            store,
            rng: SeededRng::new(seed + 1),
            keys: vec![(CommitTs(0), is_encrypted.then(|| Key::generate().unwrap()))],
            sent: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            early: BTreeSet::new(),
            story: Vec::new(),
            timeline: T1,
            lineage: WriterLineage::default(),
            history: History::new(),
            primary: None,
        };
        world.fail_over().await;
        world
    }

    pub(super) fn below(&self, n: usize) -> usize {
        self.rng.below(n as u64) as usize
    }

    pub(super) fn note(&mut self, what: impl std::fmt::Display) {
        self.story.push(format!("{} s, after LSN {}: {what}", self.store.now().0 / 1_000_000, self.history.end().lsn));
    }

    fn open_with(&self, key: Option<Key>) -> Repository {
        let policy =
            RetryPolicy { retries: 20, min_delay: Duration::from_millis(1), max_delay: Duration::from_millis(2) };
        let store = Arc::new(self.store.clone());
        Repository::in_store(store.clone(), "memory://test", self.env.clone(), policy, key).with_versions(store)
    }

    /// Opens the repository as it is now.
    pub(super) fn open(&self) -> Repository {
        self.open_with(self.keys.last().unwrap().1.clone())
    }

    /// Opens the repository as of a time, with the key of that time. During a change, the previous key may still be needed.
    pub(super) async fn open_at(&self, time: CommitTs) -> Repository {
        let mut keys = self.keys.iter().rev().filter(|(since, _)| *since < time).map(|(_, key)| key.clone());
        let open = |key| self.open_with(key).at(time).unwrap();
        let newest = keys.next().unwrap();
        let is_wrong = matches!(open(newest.clone()).access().await, Err(crate::Error::WrongKey { .. }));
        open(keys.next().filter(|_| is_wrong).unwrap_or(newest))
    }

    fn writer(&self) -> WriterId {
        WriterId { timeline: self.timeline, epoch: self.history.end().epoch, ..WRITER }
    }

    /// Appends a record at the time of the store.
    fn append(&mut self, add: impl FnOnce(History) -> History) {
        let pause = self.store.now().0.saturating_sub(self.history.end().ts.0.max(1_000_000) + 10);
        self.history = add(std::mem::take(&mut self.history).pause(Duration::from_micros(pause)));
    }

    pub(super) fn write(&mut self) {
        let key = format!("write {:03}", self.sent.len());
        let epoch = self.history.end().epoch.0;
        self.append(|history| history.write(epoch, |batch| _ = batch.put(key.as_bytes(), b"value").unwrap()));
        self.sent.insert(key, self.store.now());
    }

    pub(super) async fn archive(&mut self) {
        let (log, committed, archiver) = self.primary.as_mut().unwrap();
        log.set(&self.history);
        committed.raise(self.history.end().lsn);
        drain(archiver).await.unwrap();
        for key in self.history.content(Lsn::MAX).into_keys() {
            self.confirmed.entry(key).or_insert(self.store.now());
        }
    }

    /// Starts a primary in the epoch of the last record, which fences the owner.
    async fn start(&mut self, epoch_start: Option<Position>) {
        let repository = self.open();
        let log = MemoryLog::new(&self.history);
        let id = self.writer();
        let writer = WriterInfo {
            id,
            role: WriterRole::Primary,
            log: Arc::clone(&log) as _,
            lineage: Some(self.lineage.clone()),
            decision: if self.timeline == T1 { OperatorDecision::None } else { OperatorDecision::TakeOver },
            copy: None,
            is_embedded: false,
            is_client_write: |record| record.body.ends_with(b"value"),
        };
        let mut claimant = Claimant::new(repository.clone(), self.rng.next_u64().into());
        let verdict = claimant.claim(&writer).await.unwrap();
        let fence = claimant.fence().unwrap_or_else(|| panic!("{verdict:?}\n{}", self.story.join("\n")));
        let options = ArchiverOptions { epoch_start, fence: Some(fence), ..options(400) };
        let committed = Watermark::default();
        let archiver =
            Archiver::new(repository, id, Arc::clone(&log) as _, committed.clone(), Watermark::default(), options);
        self.primary = Some((log, committed, archiver));
        self.archive().await;
    }

    pub(super) async fn fail_over(&mut self) {
        self.note("failover");
        let end = self.history.end();
        self.append(|history| history.epoch(end.epoch.0 + 1, 1));
        self.start(Some(end)).await;
    }

    /// Loses all nodes, and restores the latest state.
    pub(super) async fn take_over(&mut self) {
        let plan = plan(&self.open(), Target::Latest, None).await.unwrap();
        let parent = plan.landing_timeline;
        let lsn = plan.landing_lsn;
        // The order of the IDs says nothing.
        let timeline = TimelineId(self.rng.next_u64() | 1);
        self.note(format!("timeline {timeline} takes over"));
        self.timeline = timeline;
        self.history = self.history.cut(lsn.0);
        let first = first_lsn_of_timeline(lsn, plan.used_lsn).0;
        self.append(|history| history.timeline(plan.next_epoch.0, timeline, parent, first));
        let forks = vec![ForkPoint { parent, lsn, keeps: ExpectedWrites::All }];
        self.lineage = WriterLineage { parent, began_us: self.store.now().0, forks, ..WriterLineage::default() };
        self.start(None).await;
    }

    pub(super) async fn back_up(&mut self) {
        self.note("base backup");
        let dir = format!("/base{}", self.story.len());
        let data = Path::new(&dir).join("data");
        let checkpoint = Path::new(&dir).join("checkpoint");
        self.env.fs.create_dir_all(&data).unwrap();
        let tree = Tree::create(self.env.clone(), &data, &Options::tiny(), Position::default()).unwrap();
        self.history.each_record(Lsn(1), Lsn::MAX, |record| tree.apply(record).unwrap());
        self.early.extend(self.history.content(Lsn::MAX).into_keys().filter(|key| !self.confirmed.contains_key(key)));
        let source = BaseSource::new(CheckpointFiles::detached(&checkpoint), tree.checkpoint(&checkpoint).unwrap());
        create_base(&self.open(), &source, &self.writer(), |_, _| ()).await.unwrap();
    }

    /// Merges a group of small objects, and perhaps deletes them two days later.
    async fn merge(&mut self) {
        for _ in 0..10 {
            self.write();
            self.archive().await;
        }
        self.fail_over().await;
        for days in 0..=self.below(2) as u64 {
            self.store.pass(1 + 2 * days * DAY).await;
            let merged = Merger::new(self.open(), self.writer()).run().await.unwrap();
            self.note(format!("{merged:?}"));
        }
    }

    pub(super) async fn prune(&mut self) {
        self.store.pass(2 * DAY).await;
        let own = Identity { cluster: CLUSTER, timeline: self.timeline };
        let pruned = prune(&self.open(), Some(own), &"1h".parse().unwrap(), false).await.unwrap();
        self.note(format!("prune of {:?}", pruned.log));
    }

    async fn change_key(&mut self) {
        let old = self.open();
        let new = Key::generate().unwrap();
        if old.is_encrypted() {
            self.note("change of the key");
            self.keys.push((self.store.now(), Some(new.clone())));
            old.change_key(&new).await.unwrap();
            self.fail_over().await;
        }
    }

    pub(super) async fn step(&mut self) {
        match self.below(16) {
            0 | 1 => self.write(),
            2..=6 => {
                (0..=self.below(3)).for_each(|_| self.write());
                self.archive().await;
            }
            7..=9 => self.back_up().await,
            10 => self.merge().await,
            11 | 12 => self.prune().await,
            13 => self.change_key().await,
            14 => self.fail_over().await,
            _ => self.take_over().await,
        }
    }
}
