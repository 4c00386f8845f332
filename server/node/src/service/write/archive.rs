//! How writes wait for the archive: before the log with `recovery.enforce_rpo`, and after their commit with the level `archived`.
//!
//! The archiver is above the service, so it reports its state here and raises a watermark.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::store::Store;
use mainstay_engine::watermark::{Closed, Watermark};
use mainstay_engine::{Epoch, Lsn, Position};
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::AckHistory;
use super::acknowledge::indeterminate_failure;
use super::admit::{HOLD_MAX, overloaded};
use super::backlog::ArchiveBacklog;
use crate::limits::Limit;
use crate::service::{Code, Failure, Leadership, RetryClass, RoleChecks};

/// Maximum number of writes that wait for the archive. They are committed, so they must not keep others from writing.
const ARCHIVE_WAITS_MAX: usize = 4096;
/// Maximum time before its deadline at which a write stops waiting for an archive that cannot protect it yet.
const REASON_MARGIN_MAX: Duration = Duration::from_millis(250);

/// Whether this node can archive writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArchiveState {
    /// The node has no repository, or is a trial.
    Off,
    /// The node is restored, and does not archive yet. It may become the successor of its cluster.
    Undecided,
    /// The node archives while it is the primary.
    On,
    /// Another cluster has taken over the repository.
    Fenced,
}

impl ArchiveState {
    /// Why writes wait for the archive in vain, and what to do.
    const fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Off | Self::On => None,
            Self::Undecided => Some(
                "this restored node archives nothing until it is the successor of the old cluster. It waits until that cluster has been \
                 silent for a minute, and until it has seen the repository work for 15 s. If that cluster is gone, start this node with \
                 --take-over to skip the wait; `mainstay status` shows the state",
            ),
            Self::Fenced => Some("another cluster has taken over the repository; `mainstay status` says what to do"),
        }
    }
}

/// What writes know about the archive, and their waits for it.
#[derive(Debug)]
pub(in crate::service) struct ArchiveGate {
    archived: Watermark,
    /// Ends the pause of the archiver when a request waits for it.
    upload_now: Arc<Notify>,
    state: Mutex<ArchiveState>,
    /// Whether the repository has a base backup from which a restore reaches what this node archives.
    has_base: watch::Sender<bool>,
    /// One permit for each write that may wait for the archive.
    waits: Arc<Semaphore>,
    /// Set if writes wait for an archive that is behind.
    backlog: Mutex<Option<ArchiveBacklog>>,
    /// Whether `backlog` is set, so that writes need not lock it.
    has_backlog: AtomicBool,
}

impl ArchiveGate {
    /// `archived` is the archiver's watermark.
    pub(in crate::service) fn new(archived: Watermark) -> Self {
        Self {
            archived,
            upload_now: Arc::default(),
            state: Mutex::new(ArchiveState::Off),
            has_base: watch::Sender::new(false),
            waits: Arc::new(Semaphore::new(ARCHIVE_WAITS_MAX)),
            backlog: Mutex::default(),
            has_backlog: AtomicBool::new(false),
        }
    }

    fn state(&self) -> ArchiveState {
        *self.state.lock()
    }

    /// Sets whether this node archives, and how far writes may be ahead of the archive.
    pub(in crate::service) fn set_state(&self, archiving: ArchiveState, enforced_rpo: Option<Duration>) {
        let mut backlog = self.backlog.lock();
        if backlog.as_ref().map(ArchiveBacklog::rpo) != enforced_rpo {
            *backlog = enforced_rpo.map(ArchiveBacklog::new);
        }
        self.has_backlog.store(enforced_rpo.is_some(), Ordering::Relaxed);
        *self.state.lock() = archiving;
    }

    /// Sets whether the repository has a base backup from which a restore reaches what this node archives.
    pub(in crate::service) fn set_has_base(&self, has_base: bool) {
        self.has_base.send_replace(has_base);
    }

    /// Is notified when a request waits for the archive.
    pub(in crate::service) fn upload_now(&self) -> Arc<Notify> {
        Arc::clone(&self.upload_now)
    }

    /// Waits until a record is archived, and lets the archiver upload it at once.
    async fn until_uploaded(&self, lsn: Lsn) -> Result<Lsn, Closed> {
        if self.archived.get() < lsn {
            self.upload_now.notify_one();
        }
        self.archived.reached(lsn).await
    }

    /// Counts a write that will wait for the archive, until the permit is dropped.
    pub(super) fn reserve_wait(&self) -> Result<OwnedSemaphorePermit, Failure> {
        if self.state() == ArchiveState::Off {
            let text = "the server has no repository of its own, so it cannot acknowledge a write as archived; use another level";
            return Err(Failure::new(Code::NoRepository, RetryClass::NeverRetry, text));
        }
        let text = "too many writes are waiting for the archive; try again later, or use another level";
        Arc::clone(&self.waits).try_acquire_owned().map_err(|_| Failure::at_limit(Limit::ArchiveWaits, text))
    }

    /// Waits until the archive has room for writes of this size, and counts them in its backlog.
    pub(super) async fn until_room(
        &self,
        driver: &Driver,
        store: &Store,
        epoch: Epoch,
        bytes: usize,
    ) -> Result<(), Failure> {
        if bytes == 0 || !self.has_backlog.load(Ordering::Relaxed) {
            return Ok(());
        }
        let end = Instant::now() + HOLD_MAX;
        loop {
            let archived = self.archived.get();
            let last = store.log().last().lsn;
            if self.backlog.lock().as_mut().is_none_or(|b| b.try_add(bytes, last, archived, Instant::now())) {
                return Ok(());
            }
            let progress = tokio::select! {
                progress = timeout_at(end, self.until_uploaded(archived.next())) => progress,
                () = driver.until_role_ends(epoch) => {
                    return Err(Failure::new(Code::NotPrimary, RetryClass::NotExecuted, "this node is no longer the primary"));
                }
            };
            if !matches!(progress, Ok(Ok(_))) {
                if let Some(why) = self.state().obstacle() {
                    return Err(Failure::not_ready(format!("recovery.enforce_rpo holds back writes, and {why}")));
                }
                let text = "the archive is behind, and recovery.enforce_rpo holds back writes until it has caught up; try again later";
                return Err(overloaded(text));
            }
        }
    }

    /// Waits until a restore could return a record. That takes a base backup, too. Returns the end of the archive.
    async fn until_restorable(&self, lsn: Lsn) -> Result<Lsn, Closed> {
        let end = self.until_uploaded(lsn).await?;
        self.has_base.subscribe().wait_for(|has_base| *has_base).await.map_err(|_| Closed)?;
        Ok(end)
    }

    /// Says why a restore could not return a record, unless the archive is only behind.
    fn obstacle(&self, lsn: Lsn) -> Option<&'static str> {
        if let Some(why) = self.state().obstacle() {
            return Some(why);
        }
        (self.archived.get() >= lsn).then_some("no restore is possible until the first base backup is complete")
    }

    /// Waits until a restore could return a committed write.
    pub(super) async fn until_archived(
        &self,
        driver: &Driver,
        position: &Position,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let too_late = async {
            // At the deadline, the client stops listening. So it must get the reason a little earlier.
            let margin = (deadline.saturating_duration_since(Instant::now()) / 10).min(REASON_MARGIN_MAX);
            tokio::time::sleep_until(deadline - margin).await;
            if let Some(obstacle) = self.obstacle(position.lsn) {
                return obstacle;
            }
            tokio::time::sleep_until(deadline).await;
            "it was not archived in time"
        };
        let why = tokio::select! {
            biased;
            reached = self.until_restorable(position.lsn) => match reached {
                Ok(_) => return Ok(()),
                Err(_) => "the node is stopping",
            },
            () = driver.until_role_ends(epoch) => "this node is no longer the primary",
            why = too_late => why,
        };
        Err(indeterminate_failure(position, why))
    }

    /// Waits until a restore could return everything that is acknowledged now.
    pub(in crate::service) async fn until_all_archived(
        &self,
        driver: &Driver,
        acks: &AckHistory,
        timeout: Duration,
    ) -> Result<Lsn, Failure> {
        if self.state() == ArchiveState::Off {
            return Err(Failure::new(Code::NoRepository, RetryClass::NeverRetry, "no repository is configured"));
        }
        let Leadership { store, .. } = driver.require_primary()?;
        let target = acks.last(store);
        if let Ok(Ok(at)) = tokio::time::timeout(timeout, self.until_restorable(target)).await {
            return Ok(at);
        }
        let behind =
            || format!("the archive has reached LSN {}, not yet {target}; see `mainstay status`", self.archived.get());
        let text = self.obstacle(target).map_or_else(behind, str::to_owned);
        Err(Failure::new(Code::Archive, RetryClass::NotExecuted, text))
    }
}
