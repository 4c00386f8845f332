//! Makes a database the owner of its repository whenever that is allowed, until the database closes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, EpochStart, Lsn};
use mainstay_tasks::{blocking, spawn_blocking};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::CheckedOptions;
use super::local::is_client_write;
use super::open::decide_late;
use super::status::{ProblemSource, SharedState};
use super::thread::OpenResult;
use crate::catalog::base::BaseInfo;
use crate::catalog::settings::{KEY, SettingsRecord};
use crate::error::{Error, Result};
use crate::evidence::recovery::Recovery;
use crate::owner::log_source::RecordSource;
use crate::owner::succession::{OperatorDecision, WaitReason};
use crate::owner::{Claimant, Fence, Verdict, WriterInfo, WriterRole};
use crate::repository::new_ulid;
use crate::repository::wal_object::WriterId;
use crate::supervisor::known_repository::{RepositoryRole, recall, remember};
use crate::supervisor::{
    ArchiveRetention, ArchiveSource, AuditEvent, AuditListener, StoreLog, Supervisor, SupervisorHost, UpkeepOptions,
    of_store,
};
use crate::upkeep::prune::PruneResult;
use crate::upload::archive::ArchiverOptions;

/// Time between two syncs of writes that were not synced. Only durable records are archived: after a power loss, the archive
/// would otherwise have more than the log.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after the first attempt to archive has failed or was refused. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// For how long the warnings of a restore are reported.
const WARNINGS_TIME: Duration = Duration::from_hours(24);
/// Size to which objects grow while the archive is behind.
const OBJECT_BYTES_MAX: usize = 16 << 20;
const TAKEN_OVER: &str =
    "another database has taken over the repository. Close this one; opening it again continues from the other";
const TAKING_OVER: &str = "it was restored, and waits until the previous database has closed or is silent";
const NOT_TAKEN_OVER: &str = "it was restored, and has not taken over the repository; open it again";

/// The work of a database's backup thread: claims the repository, and runs a supervisor as its owner.
#[derive(Debug)]
pub(super) struct BackupWorker {
    source: ArchiveSource,
    options: CheckedOptions,
    shared: Arc<SharedState>,
    closing: CancellationToken,
}

impl SupervisorHost for SharedState {
    fn base_taken(&self, result: std::result::Result<&BaseInfo, &Error>) {
        self.report(ProblemSource::Base, result.err().map(|e| format!("cannot create a base backup: {e}")));
    }

    fn pruned(&self, result: Result<PruneResult>) {
        let problem = result.err().filter(|e| !matches!(e, Error::InUse { .. }));
        self.report(ProblemSource::Prune, problem.map(|e| format!("cannot delete old backups: {e}")));
    }
}

impl BackupWorker {
    /// Creates a worker. `store` must have begun a new epoch for it.
    pub(super) fn new(
        store: &Arc<Store>,
        options: CheckedOptions,
        shared: Arc<SharedState>,
        closing: CancellationToken,
    ) -> Self {
        let log = StoreLog::new(store, || true);
        let retention = ArchiveRetention::default();
        retention.reset(store, Lsn::ZERO);
        shared.open(store);
        let source = ArchiveSource {
            store: Arc::clone(store),
            committed: store.durable().clone(),
            retention,
            repository: options.repository.clone(),
            writer: id_of(store, &log),
            log,
            options: ArchiverOptions {
                object_bytes_max: OBJECT_BYTES_MAX,
                hurry: Arc::clone(&shared.hurry),
                ..ArchiverOptions::default()
            },
        };
        Self { source, options, shared, closing }
    }

    /// Works until the database closes, and then makes a last attempt to upload everything.
    pub(super) async fn run(self, opened: Option<OpenResult>) {
        tokio::select! {
            () = self.work(opened) => {}
            _ = join(self.sync_regularly(), self.end_warnings()) => {}
        }
        self.shared.publish();
    }

    async fn work(&self, opened: Option<OpenResult>) {
        let ArchiveSource { store, repository, .. } = &self.source;
        let mounted = repository.clone();
        let warning = spawn_blocking(move || mounted.mount_warning()).await.ok().flatten();
        self.shared.report(ProblemSource::Mount, warning.map(|warning| warning.to_string()));
        recall(store, RepositoryRole::First(repository)).await;
        let writer = writer_of(store, WriterRole::Primary, self.options.decision).await;
        let mut is_alone = opened.as_ref().is_some_and(|opened| opened.is_alone);
        let (mut claimant, gate, base, first_verdict) = match opened {
            Some(OpenResult { mut claimant, gate, base, first_verdict, .. }) => {
                claimant.continue_early(&writer).await;
                (claimant, gate, base, Some(first_verdict))
            }
            // This gate belongs to no database.
            None => (Claimant::new(repository.clone(), new_ulid(store.env()).0), Arc::default(), None, None),
        };
        let tell = |verdict: &Verdict| first_verdict.iter().for_each(|first| drop(first.try_send(verdict.clone())));
        let set_fenced = |why: Option<String>| {
            self.shared.state.lock().is_fenced = why.is_some();
            gate.set(why);
        };
        let mut pause = PAUSE_MIN;
        loop {
            let is_last = self.closing.is_cancelled();
            let verdict = self.claim(&mut claimant, &writer, &mut is_alone).await;
            let why = match (verdict, claimant.fence()) {
                (Ok(verdict @ (Verdict::Current | Verdict::Disputed(_))), Some(fence)) => {
                    let supervisor = self.supervise(Arc::clone(&fence), base.clone());
                    set_fenced(None);
                    tell(&verdict);
                    let fenced = tokio::select! {
                        ended = self.own(&supervisor) => ended.err(),
                        () = self.watch(&mut claimant, &writer, verdict, &fence) => Some(fence.lose()),
                    };
                    let Some(fenced) = fenced else { return };
                    set_fenced(Some(fenced.to_string()));
                    self.shared.state.lock().supervisor = None;
                    self.shared.report(ProblemSource::Ownership, Some(fenced.to_string()));
                    // The other writer may withdraw, so this was not the last attempt.
                    sleep(SYNC_INTERVAL).await;
                    pause = PAUSE_MIN;
                    continue;
                }
                (Ok(verdict), _) => verdict,
                (Err(error), _) => Verdict::Unreadable(error.to_string()),
            };
            let text = self.explain(&why, first_verdict.is_some());
            // A repository that is out of reach says nothing about other writers.
            if !matches!(why, Verdict::Gone | Verdict::Unreadable(_)) {
                set_fenced(text.clone());
            }
            self.shared.report(ProblemSource::Ownership, text.map(|why| format!("nothing is backed up: {why}")));
            if why == Verdict::Contested {
                sleep(PAUSE_MIN).await;
                continue;
            }
            tell(&why);
            if is_last {
                return;
            }
            self.closing.run_until_cancelled(sleep(pause)).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    /// Claims the repository. If the database has opened alone, the first answer decides what opening could not.
    async fn claim(&self, claimant: &mut Claimant, writer: &WriterInfo, is_alone: &mut bool) -> Result<Verdict> {
        let verdict = claimant.claim(writer).await?;
        if !*is_alone || !matches!(verdict, Verdict::Waiting(_)) {
            return Ok(verdict);
        }
        self.shared.report(ProblemSource::Ownership, Some(format!("nothing is backed up: {TAKING_OVER}")));
        Box::pin(decide_late(&self.source.repository, claimant, writer, &verdict)).await?;
        *is_alone = false;
        claimant.claim(writer).await
    }

    /// Creates the supervisor for a newly won `fence`, and resets the archived LSN.
    fn supervise(&self, fence: Arc<Fence>, inherited: Option<BaseInfo>) -> Arc<Supervisor> {
        let archived = &self.shared.archived;
        // The repository may have come back as an older copy.
        archived.reset_after_truncation(Lsn::ZERO);
        let upkeep = UpkeepOptions {
            schedule: self.options.schedule.clone(),
            keep: self.options.keep.clone(),
            rto: None,
            is_embedded: true,
            listener: Arc::new(LogListener),
        };
        let supervisor = Arc::new(Supervisor::new(self.source.clone(), fence, archived.clone(), upkeep));
        inherited.into_iter().for_each(|base| supervisor.inherit(base));
        supervisor.left_behind().iter().for_each(|left| tracing::warn!("backups: {}", left.text));
        self.shared.state.lock().supervisor = Some(Arc::clone(&supervisor));
        self.shared.report(ProblemSource::Ownership, None);
        supervisor
    }

    /// Does the work of the owner until the database has closed, or is fenced.
    async fn own(&self, supervisor: &Supervisor) -> Result<()> {
        let ArchiveSource { store, repository, writer, .. } = &self.source;
        let archived = &self.shared.archived;
        let stop = CancellationToken::new();
        let last_records = async {
            remember(store, writer.epoch, RepositoryRole::First(repository)).await;
            self.store_settings().await;
            self.closing.cancelled().await;
            self.sync().await;
            stop.cancel();
            Ok(())
        };
        let publishing = async {
            let mut bases = supervisor.bases();
            loop {
                let next = archived.get().next();
                self.shared.publish();
                tokio::select! {
                    _ = archived.reached(next) => {}
                    _ = tokio::time::timeout(PAUSE_MIN, bases.changed()) => {}
                }
            }
        };
        tokio::select! {
            ended = async { tokio::try_join!(supervisor.run(&*self.shared, &stop), last_records) } => ended.map(drop),
            never = publishing => never,
        }
    }

    /// Reports other timelines that are written, until `fence` no longer holds.
    async fn watch(&self, claimant: &mut Claimant, writer: &WriterInfo, mut verdict: Verdict, fence: &Fence) {
        let began = Instant::now();
        while claimant.fence().as_deref() == Some(fence) {
            // Other answers say nothing about a timeline that was found before.
            if matches!(verdict, Verdict::Current | Verdict::Disputed(_)) {
                self.shared.report(ProblemSource::Rival, self.explain(&verdict, false));
            }
            sleep(claimant.pause_after(&verdict, began.elapsed())).await;
            verdict = claimant.claim(writer).await.unwrap_or(verdict);
        }
    }

    /// Says what is wrong, and what to do. A database that the backups have opened can be opened again.
    fn explain(&self, verdict: &Verdict, is_opened: bool) -> Option<String> {
        Some(match verdict {
            Verdict::Current => return None,
            Verdict::Waiting(_) if is_opened => NOT_TAKEN_OVER.to_owned(),
            Verdict::Behind(..) | Verdict::Fenced(..) | Verdict::Replaced(_) if is_opened => TAKEN_OVER.to_owned(),
            Verdict::Unreadable(why) | Verdict::Foreign(why) => why.clone(),
            Verdict::Gone => format!(
                "the repository {} has disappeared. Bring it back, or use another URL if it is lost forever",
                self.source.repository.url()
            ),
            Verdict::Contested | Verdict::Waiting(WaitReason::Answer) => "another writer is trying to take over the repository".to_owned(),
            Verdict::Behind(..) => "the repository has records that this directory lacks. So it is a clone, a clone of it has taken \
                 over, or its disk was rolled back. Continue with `mainstay restore --to-latest`, or give this directory another URL"
                .to_owned(),
            Verdict::Fenced(newer, _) | Verdict::Replaced(newer) => format!(
                "restored data has taken over the repository with timeline {newer}. To go on with this directory, \
                 give it another URL"
            ),
            Verdict::Disputed(which) => format!("two writers continue the same data: {which}. Give the right one another URL"),
            Verdict::Waiting(WaitReason::Decision(_)) => "another database has written since this one was restored. If this one is a \
                 trial, give it no repository or another one. If not, restore again, or stop the other one and use `take_over(true)`, \
                 which leaves its last writes behind"
                .to_owned(),
            Verdict::Waiting(WaitReason::Stop(_)) => "another database has written since this one was restored. This one takes over \
                 when the other one has been stopped for a minute, which leaves its last writes behind"
                .to_owned(),
            Verdict::Waiting(WaitReason::Quiet(_)) => "the database from which this one was restored has not been silent for a minute yet, \
                 or this run has not seen the repository work for 15 s. If it is gone, `take_over` ends the wait"
                .to_owned(),
        })
    }

    /// Stores the settings for a node that serves this directory, and for the command that a restore prints.
    async fn store_settings(&self) {
        let settings = SettingsRecord { timeline: self.source.writer.timeline.0, ..self.options.stored.clone() };
        let data = Arc::new(serde_json::to_vec(&settings).unwrap_or_default());
        loop {
            let store = Arc::clone(&self.source.store);
            let data = Arc::clone(&data);
            let epoch = self.source.writer.epoch;
            if blocking(move || write_settings(&store, epoch, &data)).await.is_ok() {
                return;
            }
            sleep(PAUSE_MAX).await;
        }
    }

    async fn sync(&self) {
        if self.source.store.durable().get() < self.source.store.appended().get() {
            let store = Arc::clone(&self.source.store);
            let synced = blocking(move || store.sync()).await;
            self.shared.report(ProblemSource::Disk, synced.err().map(|e| e.to_string()));
        }
    }

    async fn end_warnings(&self) {
        sleep(WARNINGS_TIME).await;
        self.shared.report(ProblemSource::Restore, None);
    }

    async fn sync_regularly(&self) {
        loop {
            sleep(SYNC_INTERVAL).await;
            self.sync().await;
        }
    }
}

fn id_of(store: &Store, log: &StoreLog) -> WriterId {
    let own = store.identity();
    let EpochStart { epoch, ts: began, .. } = log.epoch_start(store.log().last().epoch).unwrap_or_default();
    // Node 0 stands for a copy in a repository.
    WriterId { cluster: own.cluster, timeline: own.timeline, epoch, node: 1, incarnation: began.0 }
}

/// Describes a database in its last epoch.
pub(super) async fn writer_of(store: &Arc<Store>, role: WriterRole, decision: OperatorDecision) -> WriterInfo {
    let log = StoreLog::new(store, || true);
    let lineage = of_store::lineage(store).await;
    WriterInfo { id: id_of(store, &log), role, log, lineage, decision, copy: None, is_embedded: true, is_client_write }
}

fn write_settings(store: &Store, epoch: Epoch, data: &[u8]) -> mainstay_engine::Result<()> {
    // The recovery has ended here. A node that serves this directory some day must not count the time until then.
    Recovery::remove_from(&*store.env().fs, store.dir());
    let stored = store.get(Keyspace::SYSTEM, KEY)?;
    if !stored.is_some_and(|found| Value::decode(&found.envelope).is_ok_and(|value| value.data == data)) {
        store.append(epoch, Batch::new().put_with(Keyspace::SYSTEM, KEY, &Value::plain(data))?, &[])?;
    }
    Ok(())
}

#[derive(Debug)]
struct LogListener;

impl AuditListener for LogListener {
    fn on_event(&self, (AuditEvent::Damaged(text) | AuditEvent::Repaired(text)): AuditEvent) {
        tracing::warn!("backups: {text}");
    }
}
