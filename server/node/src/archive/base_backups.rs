//! Takes a base backup on request: of an operator, of the primary, or for the repair of the copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_backup::supervisor::of_store;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{BaseInfo, Repository, WriterId};
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, RoleName};
use tokio::sync::mpsc;

use super::owner_session::OwnerSessions;
use super::ownership::Ownership;
use super::settings::BackupSettings;
use super::writer_id;
use crate::events::{EventLog, Kind};
use crate::service::{Code, Failure, RetryClass};

/// Maximum time that a base backup waits for the first record of a new cluster.
const FIRST_RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time until the archiver has uploaded its first object after an accepted gap.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Takes base backups on this node, and reports their results as events.
#[derive(Debug)]
pub struct BaseBackups {
    settings: Arc<BackupSettings>,
    ownership: Arc<Ownership>,
    sessions: Arc<OwnerSessions>,
    events: EventLog,
    /// Whether the last base backup failed.
    is_failing: AtomicBool,
    /// Each requested backup holds a clone until it ends, however it ends.
    running: Arc<()>,
}

impl BaseBackups {
    pub(super) fn new(
        settings: Arc<BackupSettings>,
        ownership: Arc<Ownership>,
        sessions: Arc<OwnerSessions>,
        events: EventLog,
    ) -> Self {
        Self { settings, ownership, sessions, events, is_failing: AtomicBool::new(false), running: Arc::default() }
    }

    /// Whether this node is taking a base backup, on request or on its schedule.
    #[must_use]
    pub fn is_running(&self) -> bool {
        let is_scheduled = self.sessions.current().is_some_and(|session| session.supervisor.is_backing_up());
        is_scheduled || Arc::strong_count(&self.running) > 1
    }

    /// Creates a base backup of everything that is applied. The receiver gets the progress, and the result as its last
    /// message.
    ///
    /// If the request accepts a gap, the result follows when the first object after the gap is uploaded.
    ///
    /// # Errors
    /// There is no repository. With `accept_gap` also if this node is not the primary, or if the archive has no gap.
    pub async fn create(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        store: Arc<Store>,
        request: v1::CreateBackupRequest,
    ) -> Result<mpsc::Receiver<Result<v1::CreateBackupProgress, Failure>>, Failure> {
        let Some(repository) = self.settings.repository() else {
            let text = "no repository is configured; start the server with --repository URL";
            return Err(Failure::new(Code::NoRepository, RetryClass::NeverRetry, text));
        };
        if driver.role().borrow().role != RoleName::Primary {
            // Only the primary knows whether the repository existed before, so only the primary creates it.
            let present = repository.check_present(store.identity().cluster).await;
            present.map_err(|e| Failure::new(Code::Archive, RetryClass::NotExecuted, e.to_string()))?;
            repository.expect_existing();
        }
        let gap = if request.accept_gap { Some(self.gap_end(driver)?) } else { None };
        let writer = writer_id(driver, &store, store.log().last().epoch);
        let (tx, rx) = mpsc::channel(16);
        let this = Arc::clone(self);
        let driver = Arc::clone(driver);
        let running = Arc::clone(&self.running);
        mainstay_tasks::spawn(async move {
            // The timeout of the client ends with the answer to its call, and this may wait longer.
            if let Err(refusal) = this.ownership.check_own(&driver).await {
                return drop(tx.send(Err(refusal)).await);
            }
            // A new base backup would hide what the repository has lost.
            if let Some(session) = this.sessions.current() {
                session.supervisor.audit().await;
            }
            let made = run_base(&repository, &writer, store, &request.restore_point, &tx).await;
            this.report(made.as_ref());
            let result = match made {
                Ok(base) => {
                    let made = created(&base);
                    if let Some(session) = this.sessions.current() {
                        session.supervisor.add_base(&repository, base);
                        if session.supervisor.audits().needs_base() {
                            session.supervisor.audit().await;
                        }
                    }
                    match gap {
                        Some(gap) => this.until_continued(gap, made).await,
                        None => Ok(made),
                    }
                }
                Err(e) => Err(Failure::new(Code::Archive, RetryClass::NotExecuted, e.to_string())),
            };
            drop(running);
            let _ = tx.send(result).await;
        });
        Ok(rx)
    }

    /// Emits an event for a finished base backup. The node tries again and again, so only the first failure is an event.
    pub(super) fn report(&self, result: Result<&BaseInfo, impl std::fmt::Display>) {
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match result {
            Ok(base) => {
                let text = format!("created base backup {} with all writes up to LSN {}", base.id, base.lsn);
                self.events.emit(Kind::BackupCreated, text);
            }
            Err(e) if !was_failing => {
                self.events.emit(Kind::BackupFailed, format!("cannot create a base backup, and will try again: {e:#}"));
            }
            Err(_) => {}
        }
    }

    /// Returns the last record of the gap at which the archive has stopped.
    fn gap_end(&self, driver: &Driver) -> Result<Lsn, Failure> {
        if driver.role().borrow().role != RoleName::Primary {
            let text = "only the primary can accept a gap in the archive, and this node is not the primary";
            return Err(Failure::new(Code::NotPrimary, RetryClass::NotExecuted, text));
        }
        let gap = Some(self.sessions.status()).filter(|s| s.state == ArchiverState::AtGap).and_then(|s| s.gap);
        let text = "the archive has no gap to accept; create the backup without --accept-gap";
        gap.map(|gap| gap.last).ok_or_else(|| Failure::new(Code::BadRequest, RetryClass::NeverRetry, text))
    }

    /// Waits until the archive has continued after a gap, and adds the gap to the result of a base backup.
    async fn until_continued(
        &self,
        gap_end: Lsn,
        made: v1::CreateBackupProgress,
    ) -> Result<v1::CreateBackupProgress, Failure> {
        let continued = self.sessions.archived().reached(gap_end.next());
        let status = match tokio::time::timeout(CONTINUE_TIMEOUT, continued).await {
            Ok(Ok(_)) => self.sessions.status(),
            _ => {
                let why = self.sessions.status().last_error;
                let why = why.unwrap_or_else(|| "the upload is slow; `mainstay status` shows its progress".to_owned());
                let text =
                    format!("created base backup {}, but the archive has not continued yet: {why}", made.base_id);
                return Err(Failure::new(Code::Archive, RetryClass::Indeterminate, text));
            }
        };
        let gap = status.gap.unwrap_or_default();
        Ok(v1::CreateBackupProgress { gap_first: gap.first.0, gap_last: gap.last.0, ..made })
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
    let explain = async {
        repository.until_pin_waits().await;
        let waiting =
            "waiting for a prune of the repository to end; if that prune was killed, this takes up to about 3 minutes";
        let _ = tx.try_send(Ok(v1::CreateBackupProgress { waiting: waiting.to_owned(), ..Default::default() }));
        std::future::pending().await
    };
    let base = tokio::select! {
        made = of_store::create_base(repository, writer, &store, report) => made?,
        never = explain => never,
    };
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
