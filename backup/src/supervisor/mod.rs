//! Does all that an owner does for its repository, for a node and for an embedded database alike.
//!
//! A [`Supervisor`] lives as long as one fence. It archives, sends heartbeats, takes base backups, audits, merges and prunes. The
//! next owner continues from the repository, so nothing that a supervisor knows outlives it.

mod audits;
mod duties;
mod failures;
pub mod known_repository;
mod log;
pub mod of_store;
mod split;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};
use mainstay_tasks::{blocking, spawn_blocking};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::catalog::base::BaseInfo;
use crate::catalog::inventory;
use crate::catalog::owners::BaseRef;
use crate::catalog::settings::{KEY, REPOSITORY, SettingsRecord};
use crate::error::{Error, Result};
use crate::evidence::speed::RestoreSize;
use crate::owner::Fence;
use crate::owner::log_source::RecordSource;
use crate::repository::Repository;
use crate::repository::wal_object::WriterId;
use crate::timers::scaled;
use crate::upkeep::due::{BaseBackupState, PredictedRecovery};
use crate::upkeep::merge::merge_regularly;
use crate::upkeep::prune::PruneResult;
use crate::upkeep::retention::RetentionPolicy;
use crate::upkeep::schedule::Schedule;
use crate::upload::archive::{ArchiveStatus, Archiver, ArchiverHandle, ArchiverOptions, UploadTotals};
pub use audits::{AuditEvent, AuditListener, AuditScheduler, AuditStatus, LossTimes};
use duties::DutyRunner;
pub use failures::Duty;
use failures::DutyFailures;
use known_repository::send_heartbeats;
pub use log::{ArchiveRetention, ArchiveRoom, LogPriority, StoreLog};

/// Pause after an error that has ended the archiver.
const RESTART_PAUSE: Duration = Duration::from_secs(10);
/// Maximum time for the last version of the owner's record, and the last entry of the inventory.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How much of its ten seconds a closing database may spend on a prune. It needs the rest to release the pin.
const LAST_PRUNE_TIME: Duration = Duration::from_secs(7);

/// What differs between a node and a database.
pub trait SupervisorHost: Sync {
    /// Gets the result of each base backup that the supervisor takes itself.
    fn base_taken(&self, result: std::result::Result<&BaseInfo, &Error>);

    /// Gets the result of each prune.
    fn pruned(&self, result: Result<PruneResult>);

    /// Returns the predicted time of a recovery.
    fn prediction(&self) -> Option<PredictedRecovery> {
        None
    }

    /// Lets a replica take a base backup. Returns `None` if none has.
    fn delegate_base(&self) -> BoxFuture<'_, Option<BaseInfo>> {
        Box::pin(async { None })
    }
}

/// One epoch of a store, and the repository that it goes to.
#[derive(Clone, Debug)]
pub struct ArchiveSource {
    /// The store whose log is archived.
    pub store: Arc<Store>,
    /// The log of the store.
    pub log: Arc<StoreLog>,
    /// The last record that may be archived.
    pub committed: Watermark,
    /// Retains the log until it is archived.
    pub retention: ArchiveRetention,
    /// The repository that receives the log.
    pub repository: Repository,
    /// The identity under which the archiver writes.
    pub writer: WriterId,
    /// The intervals and sizes of the archiver.
    pub options: ArchiverOptions,
}

impl ArchiveSource {
    async fn archiver(
        &self,
        uploaded: &Watermark,
        fence: Option<Arc<Fence>>,
        accept_gap: Option<Position>,
    ) -> Archiver {
        let first = self.log.epoch_start(self.writer.epoch).unwrap_or_default().lsn;
        let of_store::Beginnings { origin, epoch_start } = of_store::beginnings(&self.store, first).await;
        let options = ArchiverOptions { origin, epoch_start, accept_gap, fence, ..self.options.clone() };
        Archiver::new(
            self.repository.clone(),
            self.writer,
            Arc::clone(&self.log) as _,
            self.committed.clone(),
            uploaded.clone(),
            options,
        )
    }
}

/// When base backups are taken and deleted.
#[derive(Clone, Debug)]
pub struct UpkeepOptions {
    /// The schedule of base backups.
    pub schedule: Schedule,
    /// The retention policy. Without one, nothing is deleted.
    pub keep: Option<RetentionPolicy>,
    /// The objective `recovery.rto`.
    pub rto: Option<Duration>,
    /// Whether the owner is an embedded database, which may run for only a moment. Unlike a node, it relies on the
    /// audit of an earlier run, completes what is due when it closes, and then gives the repository up.
    pub is_embedded: bool,
    /// Receives the events of audits.
    pub listener: Arc<dyn AuditListener>,
}

/// The size of a restore that the last audit has found.
#[derive(Clone, Copy, Debug)]
struct AuditedSize {
    size: RestoreSize,
    /// What the archiver had uploaded before that audit. Later uploads add to the size.
    uploaded: UploadTotals,
}

/// Does an owner's work under one fence: archives, sends heartbeats, takes base backups, audits, merges and prunes.
#[derive(Debug)]
pub struct Supervisor {
    source: ArchiveSource,
    upkeep: UpkeepOptions,
    fence: Arc<Fence>,
    archived: Watermark,
    archiver: Mutex<ArchiverHandle>,
    bases: watch::Sender<BaseBackupState>,
    audits: Arc<AuditScheduler>,
    audited_size: Mutex<Option<AuditedSize>>,
    /// The last archived record that this supervisor has put into the inventory.
    recorded: Mutex<Lsn>,
    /// Whether an older release had pruned when this supervisor began.
    follows_unrecorded_prune: bool,
    failures: Mutex<DutyFailures>,
    /// Held during a base backup.
    backing_up: tokio::sync::Mutex<()>,
}

/// Says that a timeline lacks writes of the cluster that it has taken over from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftBehindNotice {
    /// The timeline that lacks the writes.
    pub successor: TimelineId,
    /// The description for the operator.
    pub text: String,
}

impl Supervisor {
    /// Creates a supervisor. It raises `archived`, which must be zero.
    #[must_use]
    pub fn new(source: ArchiveSource, fence: Arc<Fence>, archived: Watermark, upkeep: UpkeepOptions) -> Self {
        debug_assert_eq!(archived.get(), Lsn::ZERO, "what was archived under an earlier fence may be gone");
        let audits = Arc::new(AuditScheduler::new(
            &source.repository,
            source.writer,
            Some(StoreLog::new(&source.store, || false)),
            Arc::clone(&upkeep.listener),
        ));
        *audits.base.lock() = fence.base().map(BaseRef::from);
        let audited_us = fence.record().audited_us;
        audits.inherit(fence.base().map(|base| CommitTs(audited_us.max(base.created_us))));
        let bases =
            watch::Sender::new(BaseBackupState::of(fence.base().cloned(), source.repository.env().clock.wall()));
        let follows_unrecorded_prune = fence.record().has_unrecorded_prune();
        Self {
            source,
            upkeep,
            fence,
            archived,
            archiver: Mutex::default(),
            bases,
            audits,
            audited_size: Mutex::default(),
            recorded: Mutex::default(),
            follows_unrecorded_prune,
            failures: Mutex::default(),
            backing_up: Default::default(),
        }
    }

    /// The status of the archiver.
    #[must_use]
    pub fn status(&self) -> ArchiveStatus {
        self.archiver.lock().status()
    }

    /// What is known about the base backups.
    #[must_use]
    pub fn bases(&self) -> watch::Receiver<BaseBackupState> {
        self.bases.subscribe()
    }

    /// The audits of the repository.
    #[must_use]
    pub const fn audits(&self) -> &Arc<AuditScheduler> {
        &self.audits
    }

    /// Notes the result of a duty. While the archiver fails, only its error is reported, and other errors are ignored.
    pub fn note(&self, duty: Duty, error: Option<&Error>) {
        if error.is_none() || self.status().last_error.is_none() {
            self.failures.lock().note(duty, error);
        }
    }

    /// Returns a sentence for each duty that keeps failing.
    #[must_use]
    pub fn failing(&self) -> Vec<String> {
        self.failures.lock().texts()
    }

    /// Returns what the takeovers of the last day have left behind: for each, the timeline that lacks writes, and a text for users.
    #[must_use]
    pub fn left_behind(&self) -> Vec<LeftBehindNotice> {
        let all = self.fence.left_behind(self.now());
        all.iter()
            .map(|left| LeftBehindNotice { successor: left.successor, text: left.describe(&self.source.repository) })
            .collect()
    }

    /// Notes a new base backup, if it is one of this timeline in this repository. An audit and a prune are due after it.
    pub fn add_base(&self, repository: &Repository, base: BaseInfo) {
        if (base.timeline, repository.address()) == (self.source.writer.timeline, self.source.repository.address()) {
            *self.audits.base.lock() = Some(BaseRef::from(&base));
            let needs_prune = !self.is_new_database();
            let mut record = self.fence.record();
            record.base = Some(BaseRef::from(&base));
            record.audited_us = 0;
            record.pruned_us = if needs_prune { 0 } else { record.pruned_us };
            drop(record);
            self.note(Duty::Base, None);
            self.bases.send_replace(BaseBackupState::of(Some(base), self.now()));
        }
    }

    /// Whether this is a database whose timeline has no base backup yet. That may be so at each of its starts, so it must not
    /// cause work that reads all timelines: an audit before the base backup, a search for a newer one, or a prune after it.
    fn is_new_database(&self) -> bool {
        self.upkeep.is_embedded && self.bases.borrow().newest().is_none()
    }

    /// Notes the base backup that the store was just restored from. Its log continues the archive after that one.
    pub(crate) fn inherit(&self, base: BaseInfo) {
        self.bases.send_if_modified(|bases| {
            let has_none = bases.start().is_none();
            if has_none {
                *bases = BaseBackupState::Inherited(base);
            }
            has_none
        });
    }

    /// Audits the repository now, unless this writer is fenced.
    pub async fn audit(&self) {
        let archived = self.archived.get();
        let uploaded = self.status().uploaded;
        if archived > Lsn::ZERO && !matches!(self.fence.check().await, Err(Error::Fenced(_))) {
            let before = self.audits.status().at;
            self.audits.run(archived).await;
            let AuditStatus { at, damage, size, .. } = self.audits.status();
            if at != before {
                *self.audited_size.lock() = size.map(|size| AuditedSize { size, uploaded });
            }
            self.fence.record().audited_us = at.filter(|_| damage.is_none()).unwrap_or_default().0;
            self.record_log().await;
        }
    }

    /// Tells the inventory where the archive ends. An entry for each upload would double the requests.
    async fn record_log(&self) {
        let objects = self.status().uploaded.objects;
        let archived = self.archived.get();
        if objects == 0 || archived <= *self.recorded.lock() {
            return;
        }
        let recorded = inventory::record_log(&self.source.repository, self.source.writer.timeline, archived).await;
        self.note(Duty::Inventory, recorded.as_ref().err());
        if recorded.is_ok() {
            *self.recorded.lock() = archived;
        }
    }

    /// Whether an owner of an older release had pruned when this supervisor began. That owner may have pruned the copy, too.
    #[must_use]
    pub const fn follows_unrecorded_prune(&self) -> bool {
        self.follows_unrecorded_prune
    }

    /// Whether the supervisor is taking a base backup of this store.
    #[must_use]
    pub fn is_backing_up(&self) -> bool {
        self.backing_up.try_lock().is_err()
    }

    /// What a restore to the newest write has to fetch. `None` until an audit has seen a base backup of this timeline.
    #[must_use]
    pub fn size(&self) -> Option<RestoreSize> {
        let AuditedSize { size, uploaded: before } = (*self.audited_size.lock())?;
        let now = self.status().uploaded;
        Some(size.with_log(now.bytes.saturating_sub(before.bytes), now.objects.saturating_sub(before.objects)))
    }

    fn now(&self) -> CommitTs {
        self.source.repository.env().clock.wall()
    }

    /// Works until `stop` is canceled, and then uploads the rest of the log.
    ///
    /// # Errors
    /// `Fenced` if the writer is no longer the owner. All its work has ended then.
    pub fn run<'a>(&'a self, host: &'a dyn SupervisorHost, stop: &'a CancellationToken) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let ArchiveSource { store, repository, writer, retention, committed, .. } = &self.source;
            let duties = DutyRunner::new(self, host);
            let archiving = async {
                self.archive(host, stop).await?;
                let is_complete = self.archived.get() >= committed.get();
                // A closed record lets the next database take over without waiting for silence, so it needs the whole log.
                self.fence.record().is_closed = is_complete && self.upkeep.is_embedded;
                let _ = timeout(SAVE_TIMEOUT, join(self.save(), self.record_log())).await;
                Ok(is_complete)
            };
            let work = async {
                let upkeep = async { Ok::<_, Error>(self.until_stopped(stop, duties.keep_up(stop)).await) };
                let (is_complete, _) = tokio::try_join!(archiving, upkeep)?;
                if is_complete && self.upkeep.is_embedded {
                    duties.finish().await;
                }
                Ok(())
            };
            let ending_prunes = async {
                stop.cancelled().await;
                self.until_stopped(stop, sleep(LAST_PRUNE_TIME)).await;
                duties.end_prunes().await;
                std::future::pending().await
            };
            let merged = |error: Option<&Error>| self.note(Duty::Merge, error);
            let ended = tokio::select! {
                ended = work => ended,
                never = ending_prunes => never,
                () = self.save_regularly() => Ok(()),
                () = retention.follow(store, &self.archived) => Ok(()),
                () = send_heartbeats(store, writer.epoch, repository, &self.archived) => Ok(()),
                () = merge_regularly(repository.clone(), *writer, Some(Arc::clone(&self.fence)), merged) => Ok(()),
            };
            duties.end_prunes().await;
            retention.advance(store, self.archived.get());
            ended
        })
    }

    /// Runs work that a node abandons when it stops, and that a database completes.
    async fn until_stopped<T>(&self, stop: &CancellationToken, work: impl Future<Output = T>) -> Option<T> {
        if self.upkeep.is_embedded { Some(work.await) } else { stop.run_until_cancelled(work).await }
    }

    /// Archives until `stop` is canceled. After a gap, it continues with a new base backup.
    async fn archive(&self, host: &dyn SupervisorHost, stop: &CancellationToken) -> Result<()> {
        let mut gap_end = None;
        loop {
            let archiver = self.source.archiver(&self.archived, Some(Arc::clone(&self.fence)), gap_end).await;
            let handle = self.archiver.lock().clone();
            match archiver.with_handle(handle).run(stop.clone()).await {
                Ok(()) => return Ok(()),
                // Each of these shows that another writer has continued the archive. Only a new claim can say what this one may do.
                Err(Error::Fenced(_) | Error::NewerEpoch { .. } | Error::LogBehind { .. }) => {
                    return Err(self.fence.lose());
                }
                Err(Error::LogGap { .. }) => {
                    if let Some(Some(after)) = self.until_stopped(stop, self.bridge_gap(host, gap_end)).await {
                        gap_end = Some(after);
                        *self.archiver.lock() = ArchiverHandle::default();
                        continue;
                    }
                }
                Err(error) => tracing::error!(%error, "the archiver stopped, and starts again"),
            }
            if stop.run_until_cancelled(sleep(scaled(RESTART_PAUSE))).await.is_none() {
                return Ok(());
            }
        }
    }

    /// Takes the base backup after a gap. Returns the position after which the archive continues, which is beyond `tried`.
    async fn bridge_gap(&self, host: &dyn SupervisorHost, tried: Option<Position>) -> Option<Position> {
        // Continue with the last applied record, so that the archiver can upload an object immediately. A later writer
        // continues after this object, so the gap need not be accepted again.
        let store = &self.source.store;
        let log = Arc::clone(self.source.store.log());
        let after = Some(store.applied().get().prev()).filter(|after| tried.is_none_or(|tried| tried.lsn < *after))?;
        self.source.retention.reset(store, after);
        let after = blocking(move || log.position_at(after)).await.ok()??;
        self.take_base(host).await.then_some(after)
    }

    /// Takes a base backup of this store. Returns false if that failed.
    async fn take_base(&self, host: &dyn SupervisorHost) -> bool {
        let _one = self.backing_up.lock().await;
        // A new base backup would hide what the repository has lost.
        if self.bases.borrow().newest().is_some() {
            self.audit().await;
        }
        let ArchiveSource { store, repository, writer, .. } = self.source.clone();
        let fence = Arc::clone(&self.fence);
        let is_compared = self.is_new_database();
        let made = detach(async move {
            fence.check().await?;
            if is_compared {
                return of_store::upload_checkpoint(&repository, &writer, &store, |_, _| ()).await;
            }
            of_store::create_base(&repository, &writer, &store, |_, _| ()).await
        })
        .await;
        host.base_taken(made.as_ref());
        self.note(Duty::Base, made.as_ref().err());
        let Ok(base) = made else { return false };
        self.add_base(&self.source.repository, base);
        if self.audits.needs_base() {
            self.audit().await;
        }
        true
    }

    /// Adds the stored settings to the owner's record, and uploads that if it has changed.
    async fn save(&self) {
        let store = Arc::clone(&self.source.store);
        let timeline = self.source.writer.timeline;
        let stored = spawn_blocking(move || of_store::system_value(&store, KEY)).await.ok().flatten();
        // Restored data has those of the moment that was restored, until its writer stores its own.
        let is_own = |s: SettingsRecord| s.timeline == timeline.0 && s.values.contains_key(REPOSITORY);
        if let Some(json) = stored.filter(|json| serde_json::from_str(json).is_ok_and(is_own)) {
            self.fence.record().settings = Some(json);
        }
        self.note(Duty::OwnerRecord, self.fence.save(&self.source.repository).await.as_ref().err());
    }

    /// Saves the owner's record after each upload.
    async fn save_regularly(&self) {
        let mut at = Lsn::ZERO;
        while let Ok(reached) = self.archived.reached(at.next()).await {
            at = reached;
            let _ = self.source.store.applied().reached(at).await;
            self.save().await;
        }
    }
}

/// Runs work that holds a pin. It goes on if the future is dropped, or its pin would block others until it expires.
async fn detach<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    mainstay_tasks::spawn(work).await?
}
