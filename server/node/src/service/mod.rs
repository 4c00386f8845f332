//! Executes the operations on keys, independently of the protocol.
//!
//! It relies on the replication driver to know whether this node is the primary.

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
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_engine::log::Slot;
use mainstay_engine::table::LargeReads;
use mainstay_engine::watermark::{Closed, Watermark};
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::config::Config;
use crate::events::EventLog;
use crate::metrics::{Metrics, RequestKind};
use crate::net::{IncompleteRequests, ReplyBudget};
use traffic::{Execution, RequestCount};

pub use failure::{Code, CurrentValue, Failure, RetryClass};
pub use history::{HISTORY_VALUE_BYTES, HistoryQuery, KeyChange, KeyHistory};
pub use lease::{
    LEASE_TTL_MAX, Lease, LeaseOwner, LeaseState, RevokeResult, detach as detach_from_lease, exists as lease_exists,
};
pub use mainstay_backup::author::is_client_write;
pub use mainstay_engine::batch::prefix_end;
pub(crate) use read::{DISK_READS_MAX, MaybeOverdue, not_arrived};
pub use read::{Entry, EntryArena, ReadOptions, ScanPage, ScanRange};
pub(crate) use role::RoleChecks;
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
/// Maximum number of open scans. Each needs a thread while it waits for its client, and other work needs these threads, too.
const SCANS_MAX: usize = 256;
/// Maximum number of requests that read on a thread because they need too many steps for an async worker.
const LONG_READS_MAX: usize = 8;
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

/// What the clones of a [`Service`] share.
#[derive(Debug)]
pub struct ServiceParts {
    driver: Arc<Driver>,
    archived: Watermark,
    pub(crate) acks: Arc<AckHistory>,
    /// Ends the pause of the archiver when a request waits for it.
    upload_now: Arc<Notify>,
    limits: Arc<write::WriteLimits>,
    sessions: Arc<write::RecentSessions>,
    range_deletes: Mutex<write::RangeDeleteReporter>,
    leases: Arc<lease::LeaseTimers>,
    scans: Arc<Semaphore>,
    read_threads: read::ReadThreadPermits,
    stalled_reads: read::StalledReads,
    /// A lease could end while its renewal waits for one of the other threads.
    renewal_threads: read::ReadThreadPermits,
    /// Is notified when keys are due whose deletes must read the disk.
    due_on_disk: Notify,
    /// Every long read runs within these permits.
    pub(crate) large_reads: LargeReads,
    fetch_pool: write::FetchPool,
    arrivals: IncompleteRequests,
    reply_budget: ReplyBudget,
    streams: ReplyBudget,
    feed: Arc<watch::WatchFeed>,
    /// Retains the log for watches that start in the past.
    retained: Arc<Mutex<Option<Slot>>>,
    stamps: Arc<stamps::StampState>,
    /// Set on a standby that has never had all archived writes.
    refuses_stale_reads: Arc<AtomicBool>,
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
            driver,
            archived,
            acks: Arc::default(),
            upload_now: Arc::default(),
            limits: Arc::new(write::WriteLimits::new(config)),
            sessions: Arc::default(),
            range_deletes: Mutex::default(),
            leases: Arc::default(),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            read_threads: read::ReadThreadPermits::new(LONG_READS_MAX),
            stalled_reads: read::StalledReads::default(),
            renewal_threads: read::ReadThreadPermits::new(0),
            due_on_disk: Notify::new(),
            large_reads: LargeReads::new((memory_limit / MEMORY_PER_LARGE_READ).max(2)),
            fetch_pool: write::FetchPool::default(),
            arrivals: IncompleteRequests::new(memory_limit),
            reply_budget: ReplyBudget::new(memory_limit, TAKE_TIMEOUT),
            // Twice as much, because a program may keep several scans open while it does something else.
            streams: ReplyBudget::new(memory_limit.saturating_mul(2), STREAM_TIMEOUT),
            feed: Arc::default(),
            retained: Arc::default(),
            stamps: Arc::default(),
            refuses_stale_reads: Arc::default(),
            metrics: Metrics::default(),
            traffic: traffic::TrafficMonitor::default(),
            events,
        }))
    }

    /// What this node counts and times.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Is notified when a request waits for the archive.
    pub(crate) fn upload_now(&self) -> Arc<Notify> {
        Arc::clone(&self.upload_now)
    }

    /// Waits until a record is archived, and lets the archiver upload it at once.
    async fn until_uploaded(&self, lsn: Lsn) -> Result<Lsn, Closed> {
        if self.archived.get() < lsn {
            self.upload_now.notify_one();
        }
        self.archived.reached(lsn).await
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
