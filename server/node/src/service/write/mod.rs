//! The write path: admission, the log, the acknowledgement.
//!
//! This file has these steps from top to bottom. `admit` has all checks and waits that come before the log, `execute` the writes
//! that read first, `fetch` their waits for the disk, `acknowledge` the wait for the commit, and `archive` the waits for the
//! archive. If the outcome is unknown, the client gets an `Indeterminate` failure, never another one: it must not believe that a write
//! in the log was not executed \[I1\].
//!
//! The calls of `stamps` serve linked clusters, and change nothing in a cluster that never had a link. That module lists them.

mod ack_history;
mod acknowledge;
mod admit;
mod archive;
mod backlog;
mod execute;
mod fetch;
mod gaps;
mod prolong_sessions;
mod range_deletes;
mod ranges;
mod request;
mod session;
mod transaction;

use std::sync::Arc;

use mainstay_engine::store::WriteGroup;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use mainstay_replication::driver::Driver;
use tokio::time::Instant;

use super::{Failure, RetryClass, RoleChecks, Service};
use crate::config::Config;
use crate::events::EventLog;
pub(crate) use ack_history::AckHistory;
pub use acknowledge::{AckLevel, AcknowledgedWrite, UnacknowledgedWrites, WriteOutcome};
use acknowledge::{until_acknowledged, until_replicated};
pub(super) use admit::WritableStore;
pub use admit::{AdmissionRequest, WriteSource};
use admit::{AdmissionTicket, WriteLimits, WritePermits};
pub(super) use archive::ArchiveGate;
pub(crate) use archive::ArchiveState;
use fetch::{Attempts, KeysToFetch};
pub(super) use fetch::{FetchPool, attempt_within};
use range_deletes::RangeDeleteReporter;
pub use ranges::ScannedRange;
pub use request::{Ack, Operation, Precondition, Write, deadline, deadline_after};
use request::{AckTerms, OperationResults};
use session::{AttemptKind, RecentSessions};
pub(super) use transaction::decide_and_append;
pub use transaction::{Abort, TransactionResult, put_next_version};

/// What the writes of a node share.
#[derive(Debug)]
pub(super) struct WriteState {
    limits: WriteLimits,
    sessions: RecentSessions,
    fetch_pool: FetchPool,
    range_deletes: Arc<RangeDeleteReporter>,
}

impl WriteState {
    pub(super) fn new(config: &Config, driver: Arc<Driver>, events: EventLog) -> Self {
        Self {
            limits: WriteLimits::new(config),
            sessions: RecentSessions::default(),
            fetch_pool: FetchPool::default(),
            range_deletes: Arc::new(RangeDeleteReporter::new(driver, events)),
        }
    }
}

/// The record of a write, and what its operations return.
#[derive(Debug)]
struct ExecutedWrite {
    position: Position,
    results: OperationResults,
}

impl ExecutedWrite {
    fn without_results(position: Position) -> Self {
        Self { position, results: OperationResults::default() }
    }
}

/// A write that is in the log, but was not acknowledged yet.
#[derive(Debug)]
pub struct AppendedWrite {
    position: Position,
    /// The epoch in which this node was the primary. For a repeated write, the record may be older.
    epoch: Epoch,
    deadline: Instant,
    results: OperationResults,
    terms: AckTerms,
    permits: WritePermits,
}

impl AppendedWrite {
    fn new(ticket: AdmissionTicket<'_>, executed: ExecutedWrite, terms: AckTerms) -> Self {
        let AdmissionTicket { epoch, admission, permits, .. } = ticket;
        let ExecutedWrite { position, results } = executed;
        Self { position, epoch, deadline: admission.deadline, results, terms, permits }
    }

    /// Whether the write waits only for its commit. Then [`UnacknowledgedWrites`] can serve it together with others.
    #[must_use]
    pub fn waits_only_for_commit(&self) -> bool {
        self.terms.level() == AckLevel::Committed
    }
}

/// The reason why a write was not appended. [`Service::outcome`] returns it as soon as it is final.
#[derive(Debug)]
pub struct RejectedWrite {
    failure: Failure,
    /// The last record that may have caused the rejection, and the epoch in which this node read it.
    depends_on: Option<EpochLsn>,
}

/// An LSN in the log of one epoch. A later epoch may give that LSN to another record, so the order compares the epochs first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct EpochLsn {
    epoch: Epoch,
    lsn: Lsn,
}

impl From<Failure> for RejectedWrite {
    fn from(failure: Failure) -> Self {
        Self { failure, depends_on: None }
    }
}

impl Service {
    /// Returns the earliest possible commit timestamp of a write that starts now.
    #[must_use]
    pub fn now(&self) -> CommitTs {
        self.driver.cluster_time()
    }

    /// Executes a write and waits for the requested acknowledgement.
    ///
    /// # Errors
    /// The class of the failure is `Indeterminate` if the write may have been executed.
    pub async fn write(&self, write: Write) -> WriteOutcome {
        let appended = self.append_one(write).await;
        self.outcome(appended).await
    }

    /// Admits a write and appends it to the log.
    ///
    /// # Errors
    /// The write was not appended. [`Service::outcome`] says when that is final.
    pub async fn append_one(&self, write: Write) -> Result<AppendedWrite, RejectedWrite> {
        let ticket = self.admit(write.admission_request()).await?;
        let mut attempts = Attempts::new(self);
        let to_fetch = || keys_to_fetch(&write, &[], &[]);
        let executed = attempts.run(&ticket, to_fetch, |group| self.append_once(&ticket, group, &write)).await?;
        Ok(self.appended(&write, ticket, executed))
    }

    /// Admits writes together, and appends them to the log in their order. Returns a result for each.
    pub async fn append(&self, writes: Vec<Write>) -> Vec<Result<AppendedWrite, RejectedWrite>> {
        let requests: Vec<_> = writes.iter().map(Write::admission_request).collect();
        let mut tickets = self.admit_all(&requests).await.into_iter();
        let mut results = Vec::with_capacity(writes.len());
        let mut writes = writes.iter();
        let mut attempts = Attempts::new(self);
        while let Some(write) = writes.next()
            && let Some(ticket) = tickets.next()
        {
            let ticket = match ticket {
                Ok(ticket) => ticket,
                Err(failure) => {
                    results.push(Err(failure.into()));
                    continue;
                }
            };
            let to_fetch = || keys_to_fetch(write, writes.as_slice(), tickets.as_slice());
            let executed = attempts.run(&ticket, to_fetch, |group| self.append_once(&ticket, group, write)).await;
            results.push(executed.map(|executed| self.appended(write, ticket, executed)));
        }
        results
    }

    /// Appends a write if its conditions are met, unless an earlier attempt has appended it.
    fn append_once(
        &self,
        &AdmissionTicket { store, epoch, .. }: &AdmissionTicket<'_>,
        group: &mut WriteGroup<'_>,
        write: &Write,
    ) -> Result<ExecutedWrite, RejectedWrite> {
        self.writes.sessions.append(epoch, write.id, |attempt| {
            // A plain put or delete reads nothing. Without links, its batch goes into the log as it is.
            if attempt == AttemptKind::First && write.conditions.is_empty() && !write.has_results() {
                let stamped = |now| self.stamps.stamp_without_reading(epoch, &write.batch, now);
                let appended = group.append_at_time(write.id, epoch, stamped).map_err(Failure::of_append)?;
                if let Some(position) = appended {
                    return Ok(ExecutedWrite::without_results(position));
                }
            }
            // A transaction may take a while.
            group.release();
            execute::append_as_transaction(&self.stamps, store, epoch, write, attempt)
        })
    }

    fn appended(&self, write: &Write, ticket: AdmissionTicket<'_>, executed: ExecutedWrite) -> AppendedWrite {
        if let Some(caller) = &write.range_deleter {
            self.writes.range_deletes.report_once_committed(caller, ticket.epoch, executed.position.lsn);
        }
        AppendedWrite::new(ticket, executed, write.terms)
    }

    /// Waits until the outcome of a write is known and final.
    ///
    /// # Errors
    /// Those of [`Service::write`].
    pub async fn outcome(&self, appended: Result<AppendedWrite, RejectedWrite>) -> WriteOutcome {
        let mut write = match appended {
            Ok(write) => write,
            // A refusal reveals the records that have caused it, so it waits for their commit [I2]. That wait can fail with
            // "not executed", which must not replace an unknown outcome [I1].
            Err(RejectedWrite { failure, depends_on: Some(read) }) if failure.class != RetryClass::Indeterminate => {
                self.until_final(read.epoch, read.lsn).await?;
                return Err(failure);
            }
            Err(rejected) => return Err(rejected.failure),
        };
        let AppendedWrite { epoch, deadline, .. } = write;
        // The write gives back its memory with its commit, but counts as waiting until it is archived.
        let archive_wait = write.permits.archive_wait.take();
        if write.terms.waits_for_replicas {
            until_replicated(&self.driver, &write).await?;
        }
        let written = until_acknowledged(self, write).await?;
        if archive_wait.is_some() {
            self.archive.until_archived(&self.driver, &written.position, epoch, deadline).await?;
        }
        Ok(written)
    }

    /// Emits the event for a committed transaction that deletes a range. `caller` is the subject of its sentence.
    pub fn report_range_delete(&self, caller: &str, lsn: Lsn) {
        self.writes.range_deletes.report(caller, lsn);
    }
}

/// Returns the keys that a write reads, together with those of the later writes that have a ticket.
fn keys_to_fetch<'a>(
    first: &'a Write,
    later: &'a [Write],
    tickets: &[Result<AdmissionTicket<'_>, Failure>],
) -> KeysToFetch<'a> {
    let mut all = KeysToFetch { keys: first.read_keys().collect(), deadline: first.deadline };
    for (write, ticket) in later.iter().zip(tickets) {
        if ticket.is_ok() {
            all.keys.extend(write.read_keys());
            all.deadline = all.deadline.max(write.deadline);
        }
    }
    all
}
