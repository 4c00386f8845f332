//! The archive of this node: archives the log while the node is the primary, and creates base backups.
//!
//! Every node, also a replica, retains the log that is not archived yet. So a new primary can continue the archive.
//! By default, writes never wait for the repository: while it is unavailable, the log grows up to its size limit. The
//! archive continues after a gap only if the operator accepts the gap.

mod audit;
mod backups;
mod copy;
mod known_repository;
mod merging;
mod retention;
mod settings;
mod standby;
pub mod test_restore;
mod timelines;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_backup::archive::{ArchiverState, compare_log};
use mainstay_backup::remote::{Fetching, Remaining};
use mainstay_backup::repository::NEWEST_DATA_FORMAT;
use mainstay_backup::speed::Speed;
use mainstay_backup::{
    ArchiveStatus, Archiver, ArchiverHandle, ArchiverOptions, BaseInfo, BaseSource, Error, Key, LogSource,
    RemoteTables, Repository, WriterId, create_base,
};
use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Env, Epoch, Lsn, Position, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::configuration::NEWEST_FORMAT;
use mainstay_replication::driver::{Driver, RoleName, RoleView, SCRATCH_DIR};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::{Backups, Config};
use crate::events::{Kind, emit};
use crate::net::Channels;
use crate::service::{Class, Code, Failure, RoleChecks, Service};
use audit::Audits;
pub use audit::Checked;
use copy::{COPY_TIMEOUT, Copying};
pub(crate) use known_repository::IDLE_MAX;
use known_repository::{Known, recall, remember, show_life_when_idle};
pub use settings::Stored as StoredSettings;
use settings::{Active, Own};
pub use standby::Standby;
pub(crate) use timelines::ANSWER_TIMEOUT;
use timelines::Standing;

// A repository states the format of the cluster that writes it.
const _: () = assert!(NEWEST_DATA_FORMAT == NEWEST_FORMAT);

/// Maximum pause of the archiver if writes may be waiting for it.
const ENFORCING_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time until the archiver has uploaded its first object after an accepted gap.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a base backup waits for the first record of a new cluster.
const FIRST_RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known about the base backups in the repository.
#[derive(Clone, Debug, Default)]
pub enum Bases {
    /// The repository has not answered yet.
    #[default]
    Unknown,
    /// There is no base backup of this node's timeline, so it may not be possible to restore it.
    None,
    /// There is none of this node's timeline yet. But its archive continues that of an older timeline, which has this one.
    Inherited(BaseInfo),
    /// The newest one of this node's timeline.
    Newest(BaseInfo),
}

impl Bases {
    /// Returns the newest one of this node's timeline.
    const fn newest(&self) -> Option<&BaseInfo> {
        if let Self::Newest(base) = self { Some(base) } else { None }
    }

    /// Returns the commit timestamp of the base backup that a restore would start from, or zero if none is known.
    pub(crate) fn ts(&self) -> CommitTs {
        match self {
            Self::Newest(base) | Self::Inherited(base) => base.ts,
            Self::Unknown | Self::None => CommitTs(0),
        }
    }
}

/// A gap that the operator accepted at the primary of `epoch`. The archive continues after this position.
#[derive(Clone, Copy, Debug)]
struct AcceptedGap {
    epoch: Epoch,
    after: Position,
}

/// This node's archive. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Archive {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    own: Own,
    active: watch::Sender<Arc<Active>>,
    /// Held while the primary changes the stored settings.
    storing: tokio::sync::Mutex<()>,
    /// How the own settings differ from the stored ones.
    difference: Mutex<Option<String>>,
    /// On a replica: why it cannot use the repository.
    unreachable: Mutex<Option<String>>,
    /// Set when the log is retained.
    is_started: watch::Sender<bool>,
    /// File with the repository's key.
    key_file: Option<PathBuf>,
    copy_key_file: Option<PathBuf>,
    options: ArchiverOptions,
    archived: Watermark,
    handle: Mutex<Option<ArchiverHandle>>,
    node: u64,
    /// The error that ended the last archiver.
    ended: Mutex<Option<String>>,
    /// Retains the log that is not archived.
    slot: Mutex<Option<Slot>>,
    accepted: watch::Sender<Option<AcceptedGap>>,
    bases: Mutex<Bases>,
    /// Set if some tables of this node were in a repository when it started.
    remote: OnceLock<RemoteTables>,
    /// Set if this node is a standby.
    standby: OnceLock<Standby>,
    /// Time between two test restores; zero turns them off.
    test_interval: Duration,
    /// Set while this node archives.
    audits: Mutex<Option<Arc<Audits>>>,
    /// Set while this node archives, if there is a copy.
    copying: Mutex<Option<Arc<Copying>>>,
    /// The timelines in the copy, oldest first. `None` until the first look has ended.
    copy_timelines: watch::Sender<Option<Vec<TimelineId>>>,
    /// Whether the last base backup failed.
    backup_fails: AtomicBool,
    /// How fast this node restored a part of a backup.
    speed: Mutex<Option<Speed>>,
    /// The oldest moment that can be restored.
    oldest: Mutex<Option<CommitTs>>,
    /// Connections to the replicas, which take base backups for the primary.
    others: Channels,
    /// The timeline and the epoch in which this node may archive, once it has compared its log with the repository.
    may_archive: watch::Sender<Option<(TimelineId, Epoch)>>,
    /// What that comparison has found.
    standing: watch::Sender<Standing>,
    /// The operator says that the cluster from which this node was restored is gone.
    takes_over: bool,
    /// Another cluster that continues the same data. Empty if there is none.
    other_cluster: Mutex<String>,
    /// The same, as other nodes say it.
    other_peer: Mutex<String>,
}

impl Archive {
    /// Creates the archive for the repository in `config`, if there is one. Does not connect to it yet.
    ///
    /// # Errors
    /// The repository's URL is invalid, or its key file cannot be read.
    pub fn new(config: &Config, others: Channels) -> anyhow::Result<Self> {
        let own = Own::new(config)?;
        // An upload in parts takes about as long for any size, so the size decides how much the archive carries.
        let object_bytes_max = (config.archive_object_bytes * 8).min(config.memory_limit / 8);
        let options = ArchiverOptions {
            interval: Duration::from_millis(config.archive_interval_ms),
            object_bytes: usize::try_from(config.archive_object_bytes).unwrap_or(usize::MAX),
            object_bytes_max: usize::try_from(object_bytes_max).unwrap_or(usize::MAX),
            ..ArchiverOptions::default()
        };
        let inner = Inner {
            active: watch::Sender::new(Arc::new(own.alone())),
            own,
            storing: tokio::sync::Mutex::default(),
            difference: Mutex::default(),
            unreachable: Mutex::default(),
            is_started: watch::Sender::default(),
            key_file: config.key_file.clone(),
            copy_key_file: config.copy_key_file.clone().or_else(|| config.key_file.clone()),
            options,
            archived: Watermark::default(),
            handle: Mutex::default(),
            node: config.node_id,
            ended: Mutex::default(),
            slot: Mutex::default(),
            accepted: watch::Sender::default(),
            bases: Mutex::default(),
            remote: OnceLock::new(),
            standby: OnceLock::new(),
            test_interval: Duration::from_secs(config.test_restore_interval_s),
            audits: Mutex::default(),
            copying: Mutex::default(),
            copy_timelines: watch::Sender::default(),
            backup_fails: AtomicBool::new(false),
            speed: Mutex::default(),
            oldest: Mutex::default(),
            others,
            may_archive: watch::Sender::default(),
            standing: watch::Sender::default(),
            takes_over: config.take_over,
            other_cluster: Mutex::default(),
            other_peer: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The repository of this node or its cluster, if there is one.
    #[must_use]
    pub fn repository(&self) -> Option<Repository> {
        self.inner.active.borrow().repository.clone()
    }

    fn settings(&self) -> Backups {
        self.inner.active.borrow().backups.clone()
    }

    /// The last LSN in the archive.
    #[must_use]
    pub fn archived(&self) -> &Watermark {
        &self.inner.archived
    }

    /// The repository's URL without credentials, and the archiver's status.
    #[must_use]
    pub fn status(&self) -> Option<(String, ArchiveStatus)> {
        let url = self.repository()?.url().to_owned();
        let handle = self.inner.handle.lock().clone();
        let mut status = handle.map(|h| h.status()).unwrap_or_default();
        let obstacle = self.inner.standing.borrow().obstacle.clone();
        status.last_error = obstacle.or(status.last_error).or_else(|| self.inner.ended.lock().clone());
        if let (ArchiverState::AtGap, Some(error)) = (status.state, &mut status.last_error) {
            error.push_str("; this node takes a new base backup by itself, and then continues the archive after them");
        }
        Some((url, status))
    }

    /// What is known about the base backups.
    #[must_use]
    pub fn bases(&self) -> Bases {
        self.inner.bases.lock().clone()
    }

    /// Opens the tables that an instant restore left in its repository, and starts to fetch them. Returns the environment in
    /// which the store can read them.
    ///
    /// # Errors
    /// The list of these tables cannot be read.
    pub(crate) fn open_remote_tables(&self, env: Env, dir: &Path) -> anyhow::Result<(Env, Option<Fetching>)> {
        let key = self.inner.key_file.as_deref().map(Key::read).transpose()?;
        let Some(remote) = RemoteTables::open(&env, dir, key)? else { return Ok((env, None)) };
        let fetching = remote.fetch();
        let env = Env { fs: Arc::new(remote.clone()), ..env };
        let _ = self.inner.remote.set(remote);
        Ok((env, Some(fetching)))
    }

    /// Prepares the data directory if this node is a standby.
    ///
    /// # Errors
    /// Those of [`Standby::open`].
    pub(crate) async fn open_standby(
        &self,
        config: &Config,
        env: &Env,
        step: &watch::Sender<String>,
    ) -> anyhow::Result<()> {
        if let Some(standby) = Standby::open(config, env, self.inner.own.repository.as_ref(), step).await? {
            let _ = self.inner.standby.set(standby);
        }
        Ok(())
    }

    /// Returns the standby, if this node is one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        self.inner.standby.get()
    }

    /// What this node still has to fetch after an instant restore.
    #[must_use]
    pub fn remaining(&self) -> Option<Remaining> {
        self.inner.remote.get()?.remaining()
    }

    /// Does the work of the archive until `stop` is canceled. A standby follows the archive instead.
    pub async fn run(self, driver: Arc<Driver>, service: Service, stop: CancellationToken) {
        if let Some(standby) = self.standby() {
            return standby.follow_archive(&driver, &service, stop).await;
        }
        let started = async {
            let _ = self.inner.is_started.subscribe().wait_for(|is_started| *is_started).await;
            let store = driver.store()?;
            // The newest settings may be only in the log.
            let _ = store.applied().reached(store.committed().get()).await;
            self.load_settings(&driver, store, &service).await;
            Some(store)
        };
        if let Some(Some(store)) = stop.run_until_cancelled(started).await {
            let settings = stop.run_until_cancelled(self.follow_settings(&driver, store, &service));
            let patience = stop.run_until_cancelled(self.lead_without_answer(&driver));
            tokio::join!(settings, patience, self.work(&driver, store, &stop));
        }
        *self.inner.slot.lock() = None;
    }

    /// Works with the active settings, and starts again whenever they change.
    async fn work(&self, driver: &Arc<Driver>, store: &Arc<Store>, stop: &CancellationToken) {
        let mut active = self.inner.active.subscribe();
        while !stop.is_cancelled() {
            let repository = active.borrow_and_update().repository.clone();
            let end = stop.child_token();
            let changed = async {
                end.run_until_cancelled(active.changed()).await;
                end.cancel();
            };
            if let Some(repository) = &repository {
                repository.follow_data_format(driver.format());
                let comparing = end.run_until_cancelled(self.compare_timelines(driver, store, repository));
                let releasing = end.run_until_cancelled(self.release_log(driver, store, repository));
                let listing = end.run_until_cancelled(self.list_copy_timelines());
                tokio::join!(changed, listing, comparing, releasing, self.supervise(driver, store, repository, &end));
            } else {
                *self.inner.slot.lock() = None;
                self.lead_without_repository(driver);
                changed.await;
            }
            if !stop.is_cancelled() {
                self.forget_progress();
                self.inner.may_archive.send_replace(None);
                self.inner.copy_timelines.send_replace(None);
                *self.inner.bases.lock() = Bases::Unknown;
                *self.inner.unreachable.lock() = None;
            }
        }
    }

    /// Archives whenever this node is the primary and may do so, until `stop` is canceled.
    async fn supervise(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        stop: &CancellationToken,
    ) {
        let mut role = driver.role();
        let mut may_archive = self.inner.may_archive.subscribe();
        while !stop.is_cancelled() {
            let view = role.borrow_and_update().clone();
            let term = Some((store.identity().timeline, view.epoch));
            if view.role != RoleName::Primary || *may_archive.borrow_and_update() != term {
                tokio::select! {
                    _ = role.changed() => {}
                    _ = may_archive.changed(), if view.role == RoleName::Primary => {}
                    () = stop.cancelled() => {}
                }
                continue;
            }
            recall(store, Known::First(repository)).await;
            let (epoch, end) = (view.epoch, stop.child_token());
            let _tasks = self.start_tasks(driver, store, repository, epoch);
            let is_allowed = async {
                tokio::select! {
                    _ = may_archive.wait_for(|allowed| *allowed != term) => {}
                    () = driver.until_role_ends(epoch) => {}
                    () = end.cancelled() => {}
                }
                end.cancel();
            };
            tokio::join!(is_allowed, self.archive_epoch(repository, driver, store, &view, &end));
            if !stop.is_cancelled() {
                self.forget_progress();
            }
        }
    }

    /// Starts what a primary does besides archiving. Dropping the result ends it.
    fn start_tasks(
        &self,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        repository: &Repository,
        epoch: Epoch,
    ) -> JoinSet<()> {
        let writer = self.writer(driver, store, epoch);
        let log = Arc::new(LogSource::new(Arc::clone(store.log())));
        let audits = Arc::new(Audits::new(repository, store.env(), writer, Some(log)));
        let copying = self.copy().map(|copy| Arc::new(Copying::new(&copy, store, writer)));
        *self.inner.audits.lock() = Some(Arc::clone(&audits));
        self.inner.copying.lock().clone_from(&copying);
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().back_up(Arc::clone(driver), Arc::clone(store), repository.clone()));
        let (own, known) = (Arc::clone(store), repository.clone());
        tasks.spawn(async move { remember(&own, epoch, Known::First(&known)).await });
        tasks.spawn(self.clone().audit_regularly(Arc::clone(&audits)));
        tasks.spawn(self.clone().test_restores(Arc::clone(store), epoch, audits, copying.clone()));
        tasks.spawn(merging::merge_log(repository.clone(), writer));
        tasks.spawn(show_life_when_idle(Arc::clone(store), epoch, repository.clone(), self.archived().clone()));
        if let Some(copying) = copying {
            tasks.spawn(self.clone().keep_copy(Arc::clone(driver), Arc::clone(store), repository.clone(), copying));
        }
        tasks
    }

    /// Forgets where the archive ends, because the next primary continues it. If this node leads again, it would otherwise
    /// report everything since as not archived.
    fn forget_progress(&self) {
        *self.inner.handle.lock() = None;
        *self.inner.audits.lock() = None;
        *self.inner.copying.lock() = None;
        *self.inner.ended.lock() = None;
        self.inner.archived.reset_after_truncation(Lsn::ZERO);
    }

    /// Archives until `stop` is canceled. Starts a new archiver after each gap that the operator accepts.
    async fn archive_epoch(
        &self,
        repository: &Repository,
        driver: &Driver,
        store: &Arc<Store>,
        view: &RoleView,
        stop: &CancellationToken,
    ) {
        let mut accepted = self.inner.accepted.subscribe();
        let mut gap_end: Option<Position> = None;
        loop {
            let end = CancellationToken::new();
            let archiver = self.archiver(repository, driver, store, view, gap_end).await;
            // In this order, `status` never shows the old error together with the state of the new archiver.
            *self.inner.ended.lock() = None;
            *self.inner.handle.lock() = Some(archiver.handle());
            let running = tokio::spawn(archiver.run(end.clone()));
            let ending = end.drop_guard();
            let at = gap_end.map_or(Lsn::ZERO, |end| end.lsn);
            let next = tokio::select! {
                () = stop.cancelled() => None,
                a = accepted.wait_for(|a| a.is_some_and(|a| a.epoch == view.epoch && a.after.lsn > at)) => {
                    a.ok().and_then(|a| *a)
                }
            };
            drop(ending);
            let why = match running.await {
                Ok(Ok(())) => None,
                Ok(Err(e)) => Some(e.to_string()),
                Err(e) => Some(e.to_string()),
            };
            if let Some(why) = &why {
                tracing::error!(error = %why, "the archiver stopped");
            }
            *self.inner.ended.lock() = why;
            let Some(next) = next else { return };
            gap_end = Some(next.after);
        }
    }

    async fn archiver(
        &self,
        repository: &Repository,
        driver: &Driver,
        store: &Arc<Store>,
        view: &RoleView,
        accept_gap: Option<Position>,
    ) -> Archiver {
        let from = Arc::clone(store);
        let before = view.epoch_start.prev();
        // Finding these positions in the log may read from the disk.
        let found = move || (origin(&from), from.log().position_at(before).ok().flatten());
        let (origin, epoch_start) = tokio::task::spawn_blocking(found).await.unwrap_or_default();
        let interval_max = if self.settings().enforce_rpo { ENFORCING_INTERVAL } else { Duration::MAX };
        let interval = self.inner.options.interval.min(interval_max);
        let options = ArchiverOptions { interval, origin, epoch_start, accept_gap, ..self.inner.options.clone() };
        Archiver::new(
            repository.clone(),
            self.writer(driver, store, view.epoch),
            Arc::new(LogSource::new(Arc::clone(store.log()))),
            store.committed().clone(),
            self.inner.archived.clone(),
            options,
        )
    }

    fn writer(&self, driver: &Driver, store: &Store, epoch: Epoch) -> WriterId {
        let identity = store.identity();
        WriterId {
            cluster: identity.cluster,
            timeline: identity.timeline,
            epoch,
            node: self.inner.node,
            incarnation: driver.starts(),
        }
    }

    /// Creates a base backup of everything that is applied. The receiver gets the progress, and the result as its last
    /// message.
    ///
    /// If the request accepts a gap, an archive that stopped at one continues after it. The result then follows when the
    /// first object after the gap is uploaded.
    ///
    /// # Errors
    /// There is no repository. With `accept_gap` also if this node is not the primary, or if the archive has no gap.
    pub async fn create_base(
        &self,
        driver: &Arc<Driver>,
        store: Arc<Store>,
        request: v1::CreateBackupRequest,
    ) -> Result<mpsc::Receiver<Result<v1::CreateBackupProgress, Failure>>, Failure> {
        let Some(repository) = self.repository() else {
            let text = "no repository is configured; start the server with --repository URL";
            return Err(Failure::new(Code::NoRepository, Class::NeverRetry, text));
        };
        if driver.role().borrow().role != RoleName::Primary {
            // Only the primary knows whether the repository existed before, so only the primary creates it.
            let present = repository.check_present(store.identity().cluster).await;
            present.map_err(|e| Failure::new(Code::Archive, Class::NotExecuted, e.to_string()))?;
            repository.expect_existing();
        }
        let gap = if request.accept_gap { Some(self.retain_after_gap(driver, &store).await?) } else { None };
        let writer = self.writer(driver, &store, store.log().last().epoch);
        let (tx, rx) = mpsc::channel(16);
        let this = self.clone();
        tokio::spawn(async move {
            // The timeout of the client ends with the answer to its call, and this may wait longer.
            if let Err(refusal) = this.check_own().await {
                return drop(tx.send(Err(refusal)).await);
            }
            // A new base backup would hide what the repository has lost.
            this.audit().await;
            let made = run_base(&repository, &writer, store, &request.restore_point, &tx).await;
            this.report_backup(&made);
            let result = match made {
                Ok(base) => {
                    let made = created(&base);
                    *this.inner.bases.lock() = Bases::Newest(base);
                    if this.is_damaged() {
                        this.audit().await;
                    }
                    match gap {
                        Some(gap) => this.continue_after(gap, made).await,
                        None => Ok(made),
                    }
                }
                Err(e) => Err(Failure::new(Code::Archive, Class::NotExecuted, e.to_string())),
            };
            let _ = tx.send(result).await;
        });
        Ok(rx)
    }

    /// Emits an event for a finished base backup. The node tries again and again, so only the first failure is an event.
    fn report_backup(&self, result: &anyhow::Result<BaseInfo>) {
        let was_failing = self.inner.backup_fails.swap(result.is_err(), Ordering::Relaxed);
        match result {
            Ok(base) => {
                let text = format!("created base backup {} with all writes up to LSN {}", base.id, base.lsn);
                emit(Kind::BackupCreated, text);
            }
            Err(e) if !was_failing => {
                emit(Kind::BackupFailed, format!("cannot create a base backup, and will try again: {e:#}"));
            }
            Err(_) => {}
        }
    }

    /// Chooses the position where the archive will continue, and retains the log from there on.
    async fn retain_after_gap(&self, driver: &Driver, store: &Arc<Store>) -> Result<AcceptedGap, Failure> {
        let role = driver.role().borrow().clone();
        if role.role != RoleName::Primary {
            let text = "only the primary can accept a gap in the archive, and this node is not the primary";
            return Err(Failure::new(Code::NotPrimary, Class::NotExecuted, text));
        }
        if self.status().is_none_or(|(_, s)| s.state != ArchiverState::AtGap) {
            let text = "the archive has no gap to accept; create the backup without --accept-gap";
            return Err(Failure::new(Code::BadRequest, Class::NeverRetry, text));
        }
        // Continue with the last applied record, so that the archiver can upload an object immediately. A later primary
        // continues after this object, so the gap need not be accepted again.
        let first = store.applied().get();
        *self.inner.slot.lock() = Some(store.log().slot("archiver", first.prev()));
        let from = Arc::clone(store);
        let found = tokio::task::spawn_blocking(move || from.log().position_at(first.prev()).ok().flatten()).await;
        let Ok(Some(after)) = found else {
            let text = "this node's log has no record with which the archive could continue; write a key and try again";
            return Err(Failure::new(Code::NotReady, Class::NotExecuted, text));
        };
        Ok(AcceptedGap { epoch: role.epoch, after })
    }

    /// Makes the archiver continue after the gap. The base backup for what follows must exist by now.
    async fn continue_after(
        &self,
        gap: AcceptedGap,
        made: v1::CreateBackupProgress,
    ) -> Result<v1::CreateBackupProgress, Failure> {
        self.inner.accepted.send_replace(Some(gap));
        let continued = self.inner.archived.reached(gap.after.lsn.next());
        let status = match tokio::time::timeout(CONTINUE_TIMEOUT, continued).await {
            Ok(Ok(_)) => self.status().map(|(_, s)| s).unwrap_or_default(),
            _ => {
                let why = self.status().and_then(|(_, s)| s.last_error);
                let why = why.unwrap_or_else(|| "the upload is slow; `mainstay status` shows its progress".to_owned());
                let text =
                    format!("created base backup {}, but the archive has not continued yet: {why}", made.base_id);
                return Err(Failure::new(Code::Archive, Class::Indeterminate, text));
            }
        };
        let (first, last) = status.gap.unwrap_or_default();
        Ok(v1::CreateBackupProgress { gap_first: first.0, gap_last: last.0, ..made })
    }
}

fn origin(store: &Store) -> Option<mainstay_backup::timeline::Origin> {
    use mainstay_backup::timeline::{Cause, Origin};
    let t = store.tree().timeline()?;
    let first = t.parent == TimelineId(0);
    Some(Origin {
        parent: t.parent,
        fork_lsn: t.fork,
        fork_chain: store.log().position_at(t.fork).ok().flatten().map(|p| p.chain),
        start_lsn: if first { Lsn(1) } else { store.tree().first_lsn_after(t.fork) },
        cause: if first { Cause::Created } else { Cause::Restore },
    })
}

async fn run_base(
    repository: &Repository,
    writer: &WriterId,
    store: Arc<Store>,
    restore_point: &str,
    tx: &mpsc::Sender<Result<v1::CreateBackupProgress, Failure>>,
) -> anyhow::Result<BaseInfo> {
    if !restore_point.is_empty() {
        repository.check_new_restore_point(restore_point).await?;
    }
    // Before the first record there is no timeline, and no moment that the backup could restore.
    let first = tokio::time::timeout(FIRST_RECORD_TIMEOUT, store.applied().reached(Lsn(1))).await;
    anyhow::ensure!(matches!(first, Ok(Ok(_))), "this node has no committed record yet; try again");
    repository.prepare_for(writer.cluster).await?;
    // Restores would prefer this backup to the archived writes that it lacks. A damaged archive needs a new one, though.
    let log = Arc::new(LogSource::new(Arc::clone(store.log())));
    if let Err(e @ (Error::LogBehind { .. } | Error::Store { .. })) =
        compare_log(repository, writer.cluster, writer.timeline, log).await
    {
        return Err(e.into());
    }
    let dir = store.dir().join(SCRATCH_DIR).join(format!("base-{:016x}", store.env().rng.next_u64()));
    let from = Arc::clone(&store);
    let at = dir.clone();
    let checkpoint = tokio::task::spawn_blocking(move || {
        if let Some(parent) = at.parent() {
            from.env().fs.create_dir_all(parent)?;
        }
        anyhow::Ok(from.checkpoint(&at)?)
    })
    .await??;
    let source = BaseSource::new(&dir, checkpoint);
    let report = |done, total| {
        let progress = v1::CreateBackupProgress { bytes_done: done, bytes_total: total, ..Default::default() };
        // The backup does not wait for a slow receiver: a lost progress message does no harm.
        let _ = tx.try_send(Ok(progress));
    };
    // A forced failover may have started a new timeline since `writer` was created.
    let is_current = store.tree().timeline().is_none_or(|t| t.timeline == writer.timeline);
    let made = if is_current {
        create_base(repository, &source, writer, report).await.map_err(anyhow::Error::from)
    } else {
        Err(anyhow::anyhow!("a new timeline has started meanwhile; take the base backup again"))
    };
    let env = store.env().clone();
    let _ = tokio::task::spawn_blocking(move || env.fs.remove_dir_all(&dir)).await;
    if let (Ok(base), false) = (&made, restore_point.is_empty()) {
        repository.create_restore_point(restore_point, base.id).await?;
    }
    made
}

fn created(base: &BaseInfo) -> v1::CreateBackupProgress {
    v1::CreateBackupProgress {
        bytes_done: base.bytes,
        bytes_total: base.bytes,
        base_id: base.id.to_string(),
        lsn: base.lsn.0,
        commit_ts_us: base.ts.0,
        uploaded_bytes: base.uploaded_bytes,
        ..Default::default()
    }
}
