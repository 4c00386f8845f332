//! The archive of this node: archives the log while the node is the primary, and creates base backups.
//!
//! Every node, also a replica, retains the log that is not archived yet. So a new primary can continue the archive.
//! By default, writes never wait for the repository: while it is unavailable, the log grows up to its size limit. The
//! archive then continues after a gap and a new base backup.

mod backups;
mod copy;
mod evidence;
mod exposure;
mod ownership;
mod promotion;
mod retention;
mod settings;
mod standby;
mod succession;
mod term;
pub mod test_restore;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_backup::evidence::speed::Speed;
use mainstay_backup::owner::Verdict;
use mainstay_backup::repository::NEWEST_DATA_FORMAT;
use mainstay_backup::restore::remote::{Fetching, Remaining};
use mainstay_backup::supervisor::{Duty, Retained, of_store};
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{ArchiveStatus, ArchiverOptions, BaseInfo, Key, RemoteTables, Repository, WriterId};
use mainstay_engine::rng::{OsRng, Rng};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Env, Epoch, Lsn, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::configuration::NEWEST_FORMAT;
use mainstay_replication::driver::{Driver, RoleName};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Backups, Config};
use crate::events::{Kind, emit};
use crate::net::Channels;
use crate::service::{Class, Code, Failure, Service};
use copy::COPY_TIMEOUT;
use evidence::Evidence;
pub use exposure::Exposed;
pub use mainstay_backup::upkeep::due::Bases;
use ownership::{Claiming, Ownership};
use settings::{Active, Own};
use term::{Permit, Term};

pub use mainstay_backup::supervisor::Checked;
pub(crate) use ownership::ANSWER_TIMEOUT;
pub use settings::Stored as StoredSettings;
pub use standby::Standby;
pub(crate) use succession::{leave_record, unstored_record};

// A repository states the format of the cluster that writes it.
const _: () = assert!(NEWEST_DATA_FORMAT == NEWEST_FORMAT);

/// Maximum time that a base backup waits for the first record of a new cluster.
const FIRST_RECORD_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// Set while this node archives.
    term: Mutex<Option<Arc<Term>>>,
    node: u64,
    /// Retains the log that is not archived.
    retained: Retained,
    /// Identifies this process in its fences. Copies of its directory must not have it.
    process: u128,
    /// Set if some tables of this node were in a repository when it started.
    remote: OnceLock<RemoteTables>,
    /// Set if this node is a standby.
    standby: OnceLock<Standby>,
    /// Time between two test restores; zero turns them off.
    test_interval: Duration,
    /// The timelines in the copy, oldest first. `None` until the first look has ended.
    copy_timelines: watch::Sender<Option<Vec<TimelineId>>>,
    /// Whether the last base backup failed.
    backup_fails: AtomicBool,
    /// How fast this node restored a part of a backup.
    speed: Mutex<Option<Speed>>,
    /// The history of the objectives that the repository lacks.
    evidence: Mutex<Evidence>,
    /// Connections to the replicas, which take base backups for the primary.
    others: Channels,
    /// What this node may upload, once it has compared its log with the repository.
    permit: watch::Sender<Option<(Epoch, Permit)>>,
    /// What that comparison has found.
    ownership: watch::Sender<Ownership>,
    /// The operator says that the cluster from which this node was restored is gone.
    takes_over: bool,
    /// Whether the hook holds back the event of a new primary.
    hook_is_held: AtomicBool,
    /// Another cluster that continues the same data, as other nodes say it. Empty if there is none.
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
            term: Mutex::default(),
            node: config.node_id,
            retained: Retained::default(),
            process: u128::from(OsRng.next_u64()) << 64 | u128::from(OsRng.next_u64()),
            remote: OnceLock::new(),
            standby: OnceLock::new(),
            test_interval: Duration::from_secs(config.test_restore_interval_s),
            copy_timelines: watch::Sender::default(),
            backup_fails: AtomicBool::new(false),
            speed: Mutex::default(),
            evidence: Mutex::default(),
            others,
            permit: watch::Sender::default(),
            ownership: watch::Sender::default(),
            takes_over: config.take_over,
            hook_is_held: AtomicBool::new(false),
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
        let Ownership { verdict, obstacle, .. } = self.inner.ownership.borrow().clone();
        let mut status = match self.term() {
            Some(term) => term.supervisor.status(),
            None if verdict == Some(Verdict::Gone) && obstacle.is_some() => {
                ArchiveStatus { state: ArchiverState::NoRepository, ..Default::default() }
            }
            None => ArchiveStatus::default(),
        };
        status.last_error = obstacle.or(status.last_error);
        if let (ArchiverState::AtGap, Some(error)) = (status.state, &mut status.last_error) {
            error.push_str("; this node takes a new base backup by itself, and then continues the archive after them");
        }
        Some((url, status))
    }

    /// What is known about the base backups. Only a node that archives knows anything.
    #[must_use]
    pub fn bases(&self) -> Bases {
        self.term().map_or(Bases::Unknown, |term| term.supervisor.bases().borrow().clone())
    }

    /// What the audits of the repository have found. `None` unless this node archives.
    #[must_use]
    pub fn checked(&self) -> Option<Checked> {
        Some(self.term()?.supervisor.audits().checked())
    }

    /// Notes the result of an attempt, if this node archives.
    fn note(&self, duty: Duty, error: Option<&mainstay_backup::Error>) {
        self.term().inspect(|term| term.supervisor.note(duty, error));
    }

    /// Returns a sentence for each background duty that keeps failing.
    pub(crate) fn failing(&self) -> Vec<String> {
        self.term().map(|term| term.supervisor.failing()).unwrap_or_default()
    }

    /// What the takeovers of the last day have left behind, by the timeline that lacks it. `None` unless this node archives.
    pub(crate) fn left_behind(&self) -> Option<Vec<(TimelineId, String)>> {
        Some(self.term()?.supervisor.left_behind())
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
            tokio::join!(settings, patience, self.work(&driver, store, &service, &stop));
        }
        self.inner.retained.clear();
    }

    /// Works with the active settings, and starts again whenever they change.
    async fn work(&self, driver: &Arc<Driver>, store: &Arc<Store>, service: &Service, stop: &CancellationToken) {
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
                self.begin_records(store, repository);
                let recording = end.run_until_cancelled(self.keep_records(driver, store, repository));
                let mut claiming = Claiming::new(self, driver, store, repository);
                let comparing = end.run_until_cancelled(claiming.repeat());
                let releasing = end.run_until_cancelled(self.release_log(driver, store, repository));
                let listing = end.run_until_cancelled(self.list_copy_timelines());
                let archiving = self.supervise(driver, store, service, repository, &end);
                let (.., archived) = tokio::join!(changed, listing, comparing, releasing, recording, archiving);
                if stop.is_cancelled()
                    && let Some((epoch, fence)) = claiming.finish(archived).await
                {
                    self.end_term(service);
                    self.own(driver, service, self.source(driver, store, repository, epoch), fence, stop).await;
                }
                self.finish_records(store, repository).await;
            } else {
                self.inner.retained.clear();
                self.lead_without_repository(driver);
                changed.await;
            }
            if !stop.is_cancelled() {
                self.end_term(service);
                self.inner.permit.send_replace(None);
                self.inner.copy_timelines.send_replace(None);
                *self.inner.unreachable.lock() = None;
            }
        }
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
    /// If the request accepts a gap, the result follows when the first object after the gap is uploaded.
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
        let gap = if request.accept_gap { Some(self.gap_end(driver)?) } else { None };
        let writer = self.writer(driver, &store, store.log().last().epoch);
        let (tx, rx) = mpsc::channel(16);
        let (this, driver) = (self.clone(), Arc::clone(driver));
        mainstay_tasks::spawn(async move {
            // The timeout of the client ends with the answer to its call, and this may wait longer.
            if let Err(refusal) = this.check_own(&driver).await {
                return drop(tx.send(Err(refusal)).await);
            }
            // A new base backup would hide what the repository has lost.
            if let Some(term) = this.term() {
                term.supervisor.audit().await;
            }
            let made = run_base(&repository, &writer, store, &request.restore_point, &tx).await;
            this.report_backup(made.as_ref());
            let result = match made {
                Ok(base) => {
                    let made = created(&base);
                    if let Some(term) = this.term() {
                        term.supervisor.add_base(&repository, base);
                        if term.supervisor.audits().needs_base() {
                            term.supervisor.audit().await;
                        }
                    }
                    match gap {
                        Some(gap) => this.until_continued(gap, made).await,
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
    fn report_backup(&self, result: Result<&BaseInfo, impl std::fmt::Display>) {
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
    let report = |done, total| {
        let progress = v1::CreateBackupProgress { bytes_done: done, bytes_total: total, ..Default::default() };
        // The backup does not wait for a slow receiver: a lost progress message does no harm.
        let _ = tx.try_send(Ok(progress));
    };
    let base = of_store::create_base(repository, writer, &store, report).await?;
    if !restore_point.is_empty() {
        repository.create_restore_point(restore_point, base.id).await?;
    }
    Ok(base)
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
