//! One run of a writer: the real claimant and archiver, on a log in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_engine::clock::Clock;
use mainstay_engine::rng::Rng;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Env, Lsn, Position, TimelineId};
use object_store::ObjectStore;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use super::network::Network;
use crate::catalog::base::BaseInfo;
use crate::error::Result;
use crate::names::ObjectName;
use crate::owner::succession::{HEARTBEAT_INTERVAL, OperatorDecision};
use crate::owner::{Claimant, Fence, Verdict, WriterInfo, WriterLineage, WriterRole};
use crate::repository::access::RetryPolicy;
use crate::repository::documents::BaseDoc;
use crate::repository::wal_object::WriterId;
use crate::repository::{Repository, create_document, new_ulid};
use crate::testing::{CLUSTER, History, MemoryLog, WRITER};
use crate::upload::archive::{Archiver, ArchiverOptions};

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) log: Arc<MemoryLog>,
    pub(super) timeline: TimelineId,
    pub(super) lineage: WriterLineage,
    pub(super) decision: OperatorDecision,
}

/// The true history of a run, against which the checks compare the repository.
#[derive(Default)]
pub(super) struct Ledger {
    /// The writes of clients that were confirmed as archived, with their timelines.
    pub(super) confirmed: BTreeMap<String, TimelineId>,
    /// When each write was made.
    pub(super) written: BTreeMap<String, Duration>,
    /// When each timeline first had the owner.
    pub(super) owned: BTreeMap<TimelineId, Duration>,
    pub(super) bases: BTreeMap<Ulid, History>,
    pub(super) story: Vec<String>,
}

pub(super) struct Process {
    pub(super) id: u128,
    disk: Disk,
    pub(super) writer: WriterInfo,
    epoch_start: Position,
    network: Network,
    repository: Repository,
    ledger: Arc<Mutex<Ledger>>,
    committed: Watermark,
    interval: Duration,
    pub(super) closing: CancellationToken,
}

/// Returns a repository that does not retry by itself.
pub(super) fn connect(network: &Network, store: Arc<dyn ObjectStore>) -> Repository {
    let env = Env { clock: Arc::new(network.time), rng: Arc::clone(&network.rng) as _, ..Env::real() };
    Repository::in_store(store, "memory://test", env, RetryPolicy { retries: 0, ..RetryPolicy::default() }, None)
}

impl Process {
    /// Begins an epoch. Two copies of a disk can do that with the very same record.
    pub(super) fn new(disk: Disk, network: Network, ledger: Arc<Mutex<Ledger>>, interval: Duration) -> Self {
        let epoch_start = disk.log.get().end();
        let history =
            disk.log.get().pause(Duration::from_micros(network.rng.below(2))).epoch(epoch_start.epoch.0 + 1, 1);
        disk.log.set(&history);
        let Position { epoch, lsn, ts, .. } = history.end();
        let writer = WriterInfo {
            id: WriterId { timeline: disk.timeline, epoch, incarnation: ts.0, ..WRITER },
            role: WriterRole::Primary,
            log: Arc::clone(&disk.log) as _,
            lineage: Some(disk.lineage.clone()),
            decision: disk.decision,
            copy: None,
            is_embedded: true,
            is_client_write: |record| record.body.ends_with(b"client"),
        };
        let id = network.rng.next_u64().into();
        let repository = connect(&network, Arc::new(network.clone()));
        repository.expect_existing();
        let committed = Watermark::new(lsn);
        Self {
            id,
            disk,
            writer,
            epoch_start,
            network,
            repository,
            ledger,
            committed,
            interval,
            closing: CancellationToken::new(),
        }
    }

    fn append(&self, key: &str, value: &str) {
        let put = |batch: &mut Batch| _ = batch.put(key.as_bytes(), value.as_bytes()).unwrap();
        let history = self.disk.log.get().write(self.writer.id.epoch.0, put);
        self.disk.log.set(&history);
        self.committed.raise(history.end().lsn);
    }

    /// Makes a write of a client, and returns its key.
    pub(super) fn write(&self) -> String {
        let key = format!("write {}", self.ledger.lock().written.len());
        self.ledger.lock().written.insert(key.clone(), self.network.time.monotonic());
        self.append(&key, "client");
        self.tell(format!("{key} at {}", self.committed.get()));
        key
    }

    pub(super) fn tell(&self, what: impl std::fmt::Display) {
        let now = self.network.time.monotonic();
        let WriterId { timeline, epoch, .. } = self.writer.id;
        self.ledger
            .lock()
            .story
            .push(format!("{now:?} process {:x} ({timeline}, epoch {epoch}): {what}", self.id % 4096));
    }

    /// Runs until it has closed. It stands still for each time that `pauses` delivers.
    pub(super) async fn run(self: Arc<Self>, mut pauses: mpsc::Receiver<Duration>) {
        let mut work = Box::pin(self.work());
        loop {
            tokio::select! {
                biased;
                Some(pause) = pauses.recv() => sleep(pause).await,
                () = &mut work => return,
            }
        }
    }

    async fn work(&self) {
        let mut claimant = Claimant::new(self.repository.clone(), self.id);
        let mut told = None;
        while !self.closing.is_cancelled() {
            let verdict = claimant.claim(&self.writer).await.ok();
            if verdict.is_some() && std::mem::replace(&mut told, verdict.clone()) != verdict {
                self.tell(format!("{verdict:?}"));
            }
            if let Some(fence) = claimant.fence() {
                self.tell(format!("owns fence {}", fence.record().fence.number));
                self.ledger.lock().owned.entry(self.disk.timeline).or_insert(self.network.time.monotonic());
                let ended = self.own(&fence).await;
                self.tell(format!("ends with {ended:?}"));
                fence.lose();
            }
            let is_refused = matches!(
                verdict,
                Some(Verdict::Behind(..) | Verdict::Fenced(..) | Verdict::Replaced(_) | Verdict::Waiting(_))
            );
            sleep(Duration::from_secs(if is_refused { 15 } else { 2 })).await;
        }
    }

    async fn own(&self, fence: &Arc<Fence>) -> Result<()> {
        let archived = Watermark::default();
        let log = Arc::clone(&self.writer.log);
        let options = ArchiverOptions {
            interval: self.interval,
            epoch_start: Some(self.epoch_start),
            fence: Some(Arc::clone(fence)),
            ..ArchiverOptions::default()
        };
        let archiver = Archiver::new(
            self.repository.clone(),
            self.writer.id,
            log,
            self.committed.clone(),
            archived.clone(),
            options,
        );
        let heartbeats = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                self.append("heartbeat", "");
            }
        };
        tokio::select! {
            biased;
            () = self.confirm(fence, &archived) => {}
            () = heartbeats => {}
            ended = archiver.run(self.closing.clone()) => ended?,
        }
        fence.record().is_closed = archived.get() == self.committed.get();
        fence.save(&self.repository).await
    }

    /// Tells clients what is archived, as soon as the timeline has a base backup.
    async fn confirm(&self, fence: &Fence, archived: &Watermark) {
        while fence.base().is_none() && self.take_base(fence).await.is_err() {}
        let mut at = Lsn::ZERO;
        while let Ok(reached) = archived.reached(at.next()).await {
            at = reached;
            self.tell(format!("confirms {at}"));
            for key in self.disk.log.get().content(at).into_keys().filter(|key| key != "heartbeat") {
                self.ledger.lock().confirmed.insert(key, self.disk.timeline);
            }
        }
    }

    async fn take_base(&self, fence: &Fence) -> Result<()> {
        let doc = self.upload_base().await?;
        fence.record().base = Some((&BaseInfo::from(&doc)).into());
        Ok(())
    }

    pub(super) async fn upload_base(&self) -> Result<BaseDoc> {
        let history = self.disk.log.get();
        let doc = BaseDoc {
            id: new_ulid(self.repository.env()),
            at: history.end().into(),
            ..BaseDoc::empty(CLUSTER, self.disk.timeline)
        };
        self.ledger.lock().bases.insert(doc.id, history);
        create_document(&self.repository.access().await?, &ObjectName::Base(doc.id), &doc).await?;
        Ok(doc)
    }
}
