//! Retains the log that is not archived yet, as long as there is room, so that this node can continue the archive if it becomes the
//! primary. A replica finds out on the way whether it could use the repository.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::end::archived_lsn_with;
use mainstay_backup::supervisor::{ArchiveRetention, ArchiveRoom, LogPriority};
use mainstay_backup::timers::scaled;
use mainstay_backup::{DocumentCache, Repository};
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_replication::driver::{Driver, RoleName};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::ownership::Ownership;

/// Time between two checks of a replica for what the primary has archived.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two checks of a replica after one has failed, and until the node has seen a primary.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// The log that this node keeps for the archive.
#[derive(Debug, Default)]
pub struct RetainedLog {
    /// The log slot, which an archiver also advances.
    pub(super) retention: ArchiveRetention,
    is_started: watch::Sender<bool>,
    unreachable: Mutex<Option<String>>,
}

impl RetainedLog {
    /// Retains the whole log until it is known whether the cluster has a repository, and where its archive ends. Call this before the
    /// store's workers start, because they delete old log.
    pub fn retain_log(&self, store: &Store) {
        // The stored settings may enforce the RPO, and records can arrive before they are read.
        self.retention.set_priority(LogPriority::AboveWrites);
        self.retention.reset(store, Lsn::ZERO);
        self.is_started.send_replace(true);
    }

    /// Returns how much more log can wait for the archive.
    pub(crate) fn room(&self, store: &Store) -> ArchiveRoom {
        self.retention.room(store)
    }

    /// Keeps the priority of the log up to date. `is_rpo_enforced` is the setting `recovery.enforce_rpo`.
    pub(super) async fn follow_priority(&self, ownership: &Ownership, driver: &Driver, is_rpo_enforced: bool) {
        let mut changes = ownership.subscribe();
        loop {
            self.retention.set_priority(match (ownership.runs_beside_old_cluster(driver), is_rpo_enforced) {
                // A test restore may never archive, and its log would fill the disk.
                (true, _) => LogPriority::Low,
                (false, false) => LogPriority::BelowWrites,
                (false, true) => LogPriority::AboveWrites,
            });
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn until_retained(&self) {
        let _ = self.is_started.subscribe().wait_for(|is_started| *is_started).await;
    }

    /// Returns why this replica cannot use the repository.
    pub(super) fn problem(&self) -> Option<String> {
        self.unreachable.lock().clone()
    }

    pub(super) fn forget_problem(&self) {
        *self.unreachable.lock() = None;
    }

    /// Releases the log that the primary has archived, whenever this node is not the primary.
    pub(super) async fn release_log(
        &self,
        driver: &Driver,
        store: &Arc<Store>,
        repository: &Repository,
        archived: &Watermark,
    ) {
        let mut at = Lsn::ZERO;
        let mut has_failed = false;
        let documents = DocumentCache::default();
        // The slot may be at the end of another repository's archive.
        self.retention.reset(store, at);
        loop {
            let own = store.identity();
            let leads = driver.role().borrow().role == RoleName::Primary;
            // A node that starts may be about to lead, and then its claim lists the log.
            let is_starting = !driver.has_seen_primary();
            at = at.max(archived.get());
            let listed = async {
                if leads {
                    return Ok(());
                }
                repository.check_present(own.cluster).await?;
                // A listing costs as much as twelve reads, and releases nothing before the log has begun another segment.
                if has_failed || !is_starting && (at == Lsn::ZERO || store.log().lag_bytes(at) > 0) {
                    at = at.max(
                        archived_lsn_with(repository, own.cluster, own.timeline, at, &documents)
                            .await?
                            .unwrap_or_default(),
                    );
                }
                Ok::<_, mainstay_backup::Error>(())
            };
            let error = listed.await.err().map(|e| format!("it cannot use the repository: {e}"));
            // The primary of a new cluster may be about to create the repository.
            let has_failed_before = std::mem::replace(&mut has_failed, error.is_some());
            *self.unreachable.lock() = error.filter(|_| has_failed_before);
            self.retention.advance(store, at);
            tokio::time::sleep(if has_failed || is_starting { RETRY_PAUSE } else { scaled(LIST_INTERVAL) }).await;
        }
    }
}
