//! Executes the operations on keys, independently of the protocol.
//!
//! It relies on the replication driver to know whether this node is the primary.
//!
//! [`ServiceParts`] lists the parts, each of which owns its state. A method of [`Service`] is an entry for the modules above, or
//! combines several parts.

mod drop_history;
mod expiry;
mod failure;
mod history;
mod lease;
pub mod metadata;
mod read;
mod role;
pub(crate) mod stamps;
mod state;
pub mod system_keys;
#[cfg(test)]
pub(crate) mod testing;
pub mod traffic;
mod usage;
pub mod watch;
mod write;

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_engine::table::LargeReads;
use mainstay_engine::watermark::Watermark;
use mainstay_replication::driver::Driver;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::events::EventLog;
use crate::metrics::{Metrics, RequestKind};
use crate::net::{IncompleteRequests, ReplyBudget};
use traffic::{Execution, RequestCount};

pub(crate) use expiry::count_expiring;
pub use failure::{Code, CurrentValue, Failure, RetryClass};
pub use history::{HISTORY_VALUE_BYTES, HistoryQuery, KeyChange, KeyHistory};
pub use lease::{
    LEASE_TTL_MAX, Lease, LeaseOwner, LeaseState, RevokeResult, detach as detach_from_lease, exists as lease_exists,
};
pub use mainstay_backup::author::is_client_write;
pub(crate) use read::{DISK_READS_MAX, MaybeOverdue, not_arrived};
pub use read::{Entry, EntryArena, GetResult, ReadOptions, ReadView, ScanPage, ScanRange, check_range_not_torn};
pub(crate) use role::{Leadership, RoleChecks};
pub(crate) use state::AppliedView;
pub use watch::{ChangeOperation, RecordChange};
pub use write::{
    Abort, Ack, AckLevel, AcknowledgedWrite, AdmissionRequest, AppendedWrite, Operation, Precondition, RejectedWrite,
    ScannedRange, TransactionResult, UnacknowledgedWrites, Write, WriteOutcome, WriteSource, deadline, deadline_after,
    put_next_version,
};
pub(crate) use write::{AckHistory, ArchiveState};

/// Time that a client has to take an answer while others wait for memory.
const TAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client has to take the results of a scan or a watch, which a program may process slowly.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// One read at a time may load a large value for each this many bytes of the memory limit. It needs up to three copies.
const MEMORY_PER_LARGE_READ: u64 = 128 << 20;

/// Serves client operations on one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Service(Arc<ServiceParts>);

impl std::ops::Deref for Service {
    type Target = ServiceParts;

    fn deref(&self) -> &ServiceParts {
        &self.0
    }
}

/// What the clones of a [`Service`] share. The fields of each part are private to its module.
#[derive(Debug)]
pub struct ServiceParts {
    driver: Arc<Driver>,

    writes: write::WriteState,
    archive: write::ArchiveGate,
    pub(crate) acks: Arc<AckHistory>,
    stamps: stamps::StampState,

    reads: read::ReadState,
    /// Every long read runs within these permits.
    pub(crate) large_reads: LargeReads,
    feed: Arc<watch::WatchFeed>,
    log_retention: watch::LogRetention,

    leases: lease::LeaseKeeper,
    expiry: expiry::ExpiryWorker,

    arrivals: IncompleteRequests,
    reply_budget: ReplyBudget,
    streams: ReplyBudget,

    metrics: Metrics,
    traffic: traffic::TrafficMonitor,
    events: EventLog,
}

impl Service {
    /// Creates the service of a node. `archived` is the archiver's watermark.
    #[must_use]
    pub fn new(config: &Config, driver: Arc<Driver>, archived: Watermark, events: EventLog) -> Self {
        let memory_limit = config.memory_limit;
        Self(Arc::new(ServiceParts {
            writes: write::WriteState::new(config, Arc::clone(&driver), events.clone()),
            archive: write::ArchiveGate::new(archived),
            acks: Arc::default(),
            stamps: stamps::StampState::default(),
            reads: read::ReadState::default(),
            large_reads: LargeReads::new((memory_limit / MEMORY_PER_LARGE_READ).max(2)),
            feed: Arc::default(),
            log_retention: watch::LogRetention::default(),
            leases: lease::LeaseKeeper::new(Arc::clone(&driver)),
            expiry: expiry::ExpiryWorker::new(Arc::clone(&driver)),
            arrivals: IncompleteRequests::new(memory_limit),
            reply_budget: ReplyBudget::new(memory_limit, TAKE_TIMEOUT),
            // Twice as much, because a program may keep several scans open while it does something else.
            streams: ReplyBudget::new(memory_limit.saturating_mul(2), STREAM_TIMEOUT),
            metrics: Metrics::default(),
            traffic: traffic::TrafficMonitor::default(),
            driver,
            events,
        }))
    }

    /// Deletes the expired keys that are in memory whenever this node is the primary, until `end` is canceled.
    pub async fn delete_expired_keys(self, end: CancellationToken) {
        self.expiry.delete_in_memory(end).await;
    }

    /// Deletes the keys that [`Self::delete_expired_keys`] has skipped, until `end` is canceled.
    pub async fn delete_expired_keys_on_disk(self, end: CancellationToken) {
        self.expiry.delete_on_disk(end).await;
    }

    /// Removes stale entries from the indexes whenever this node is the primary, until `end` is canceled.
    pub async fn sweep_indexes(self, end: CancellationToken) {
        self.expiry.sweep_indexes(end).await;
    }

    /// Ends leases that were not kept alive, whenever this node is the primary, until `end` is canceled.
    pub async fn end_due_leases(self, end: CancellationToken) {
        lease::end_due_leases(&self, end).await;
    }

    /// Retains the log of the last `window` for watches, and releases what is older.
    pub fn retain_window(&self, store: &Store, window: Duration) {
        self.log_retention.retain_window(store, window);
    }

    /// Repeats [`Self::retain_window`] until `end` is canceled.
    pub async fn retain_log(self, window: Duration, end: CancellationToken) {
        self.log_retention.keep_retaining(&self.driver, window, end).await;
    }

    /// Sets whether this node archives, and how far writes may be ahead of the archive.
    pub(crate) fn set_archive(&self, archiving: ArchiveState, enforced_rpo: Option<Duration>) {
        self.archive.set_state(archiving, enforced_rpo);
    }

    /// Sets whether the repository has a base backup from which a restore reaches what this node archives.
    pub(crate) fn set_has_base(&self, has_base: bool) {
        self.archive.set_has_base(has_base);
    }

    /// Is notified when a request waits for the archive.
    pub(crate) fn upload_now(&self) -> Arc<Notify> {
        self.archive.upload_now()
    }

    /// Waits until a restore could return everything that is acknowledged now.
    ///
    /// # Errors
    /// There is no repository, this node is not the primary, or the wait takes longer than `timeout`.
    pub async fn wait_archived(&self, timeout: Duration) -> Result<Lsn, Failure> {
        self.archive.until_all_archived(&self.driver, &self.acks, timeout).await
    }

    /// What this node counts and times.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// What reads and writes know about the links of the cluster.
    pub(crate) fn stamps(&self) -> &stamps::StampState {
        &self.stamps
    }

    /// The requests on all ports that have not arrived completely.
    #[must_use]
    pub fn arrivals(&self) -> &IncompleteRequests {
        &self.arrivals
    }

    /// The answers that clients have not taken yet, without those in [`Self::streams`].
    #[must_use]
    pub fn answers(&self) -> &ReplyBudget {
        &self.reply_budget
    }

    /// The results of scans and watches that clients have not taken yet.
    #[must_use]
    pub fn streams(&self) -> &ReplyBudget {
        &self.streams
    }

    /// Counts and times a request that has no [`traffic::RequestTrace`].
    ///
    /// # Errors
    /// Those of the request.
    pub async fn counted<T>(
        &self,
        request: RequestKind,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let began = self.driver.now();
        let result = work.await;
        let took = self.driver.now().saturating_sub(began);
        let failure = result.as_ref().err().map(Failure::counted_code);
        RequestCount::current(self, request).executed(Execution { kind: request, took, failure });
        result
    }
}
