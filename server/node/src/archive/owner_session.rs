//! An owner session: the time for which this node owns its repository with one fence.
//!
//! Everything that holds only for that time is in one [`OwnerSession`], which is dropped at its end. The next primary continues the archive,
//! so a node that leads again must not rely on what it knew before.

use std::sync::Arc;

use mainstay_backup::ArchiveStatus;
use mainstay_backup::supervisor::{AuditStatus, LeftBehindNotice, Supervisor};
use mainstay_backup::upkeep::due::BaseBackupState;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Lsn};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::copy::CopyState;
use super::exposure::{OldestUnarchivedWrite, SearchProgress};
use super::ownership::Ownership;
use super::test_restore::TestRestoreResult;
use crate::service::{AckHistory, Service};

/// The state that exists only while this node owns its repository with one fence.
#[derive(Debug)]
pub(super) struct OwnerSession {
    pub(super) supervisor: Supervisor,
    pub(super) archived: Watermark,
    pub(super) acks: Arc<AckHistory>,
    /// The oldest moment that can be restored.
    pub(super) oldest: Mutex<Option<CommitTs>>,
    pub(super) pruned: Notify,
    pub(super) search: Mutex<SearchProgress>,
    /// The last test restore from the first repository.
    pub(super) last_test_restore: Mutex<Option<TestRestoreResult>>,
    /// Restore points of nodes that remain although no member has said that it needs one.
    pub(super) unused_points: Mutex<Vec<String>>,
    pub(super) copy_state: Option<Arc<CopyState>>,
}

impl OwnerSession {
    pub(super) fn bases(&self) -> BaseBackupState {
        self.supervisor.bases().borrow().clone()
    }
}

/// Holds the current owner session, if there is one, and answers questions about the state of the archive.
#[derive(Debug)]
pub struct OwnerSessions {
    ownership: Arc<Ownership>,
    archived: Watermark,
    current: Mutex<Option<Arc<OwnerSession>>>,
}

impl OwnerSessions {
    pub(super) fn new(ownership: Arc<Ownership>) -> Self {
        Self { ownership, archived: Watermark::default(), current: Mutex::default() }
    }

    pub(super) fn begin(
        &self,
        supervisor: Supervisor,
        copy_state: Option<Arc<CopyState>>,
        acks: Arc<AckHistory>,
    ) -> Arc<OwnerSession> {
        let session = OwnerSession {
            supervisor,
            archived: self.archived.clone(),
            acks,
            oldest: Default::default(),
            pruned: Default::default(),
            search: Default::default(),
            last_test_restore: Default::default(),
            unused_points: Default::default(),
            copy_state,
        };
        let mut current = self.current.lock();
        debug_assert!(current.is_none(), "an owner session ends before the next one begins");
        Arc::clone(current.insert(Arc::new(session)))
    }

    /// Ends the session, and forgets where the archive ends. If this node leads again, it would otherwise report
    /// everything since as not archived.
    pub(super) fn end(&self, service: &Service) {
        *self.current.lock() = None;
        service.set_has_base(false);
        self.archived.reset_after_truncation(Lsn::ZERO);
    }

    /// Returns the current session, if this node archives.
    pub(super) fn current(&self) -> Option<Arc<OwnerSession>> {
        self.current.lock().clone()
    }

    /// The last LSN in the archive.
    #[must_use]
    pub const fn archived(&self) -> &Watermark {
        &self.archived
    }

    /// The status of the archiver, or why there is none.
    pub(super) fn status(&self) -> ArchiveStatus {
        let mut status = self.ownership.explain(self.current().map(|session| session.supervisor.status()));
        if let (ArchiverState::AtGap, Some(error)) = (status.state, &mut status.last_error) {
            error.push_str("; this node takes a new base backup by itself, and then continues the archive after them");
        }
        status
    }

    /// What is known about the base backups. Only a node that archives knows anything.
    #[must_use]
    pub fn bases(&self) -> BaseBackupState {
        self.current().map_or(BaseBackupState::Unknown, |session| session.bases())
    }

    /// What the audits of the repository have found. `None` unless this node archives.
    #[must_use]
    pub fn audit_status(&self) -> Option<AuditStatus> {
        Some(self.current()?.supervisor.audits().status())
    }

    /// Returns a sentence for each background duty that keeps failing.
    pub(crate) fn failing(&self) -> Vec<String> {
        self.current().map(|session| session.supervisor.failing()).unwrap_or_default()
    }

    /// The restore points of nodes that remain although no member has said that it needs one.
    pub(crate) fn unused_points(&self) -> Vec<String> {
        self.current().map(|session| session.unused_points.lock().clone()).unwrap_or_default()
    }

    /// What the takeovers of the last day have left behind, by the timeline that lacks it. `None` unless this node archives.
    pub(crate) fn left_behind(&self) -> Option<Vec<LeftBehindNotice>> {
        Some(self.current()?.supervisor.left_behind())
    }

    /// The oldest moment that can be restored, or `None` if it is not known.
    #[must_use]
    pub fn oldest_moment(&self) -> Option<CommitTs> {
        *self.current()?.oldest.lock()
    }

    /// The last test restore from the first repository.
    #[must_use]
    pub fn test_results(&self) -> Option<TestRestoreResult> {
        self.current()?.last_test_restore.lock().clone()
    }

    /// Returns the oldest exposed write. Without `may_read`, this does not use the disk. `None` if it is not known.
    #[must_use]
    pub fn exposed(&self, store: &Store, may_read: bool) -> Option<OldestUnarchivedWrite> {
        self.current()?.exposed(store, may_read)
    }
}
