//! The write path: admission, the log, the acknowledgement.
//!
//! This file has these steps from top to bottom. `admit` has all checks and waits that come before the log, `execute` the writes
//! that read first, `fetch` their waits for the disk, and `acknowledge` the wait for the commit. If the outcome is unknown, the client
//! gets an `Indeterminate` failure, never another one \[I1\].

mod ack_history;
mod acknowledge;
mod admit;
mod backlog;
mod execute;
mod fetch;
mod gaps;
mod range_deletes;
mod ranges;
mod renew;
mod request;
mod session;
mod transaction;

use mainstay_engine::store::WriteGroup;
use mainstay_engine::tree::View;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use tokio::time::Instant;

use super::read::ON_WORKER;
use super::{Failure, RetryClass, Service};
pub(crate) use ack_history::AckHistory;
pub use acknowledge::{AcknowledgedWrite, UnacknowledgedWrites, WriteOutcome};
pub(crate) use admit::ArchiveState;
pub(super) use admit::WriteLimits;
pub use admit::{AdmissionRequest, WriteSource};
use admit::{AdmissionTicket, WritePermits};
pub(super) use fetch::{FetchPool, attempt_within};
pub(super) use range_deletes::RangeDeleteReporter;
pub use ranges::ScannedRange;
use request::OperationResults;
pub use request::{Ack, Operation, Precondition, Write, deadline, deadline_after};
use session::AttemptKind;
pub(super) use session::RecentSessions;
pub use transaction::{Abort, TransactionResult, put_next_version};

/// A write that is in the log, but was not acknowledged yet.
#[derive(Debug)]
pub struct AppendedWrite {
    position: Position,
    /// The epoch in which this node was the primary. For a repeated write, the record may be older.
    epoch: Epoch,
    deadline: Instant,
    results: OperationResults,
    ack: Ack,
    /// Whether mode `async` with `max_lag` may acknowledge the write before its commit.
    may_be_lost: bool,
    /// Whether the client waits until no failover can lose the write.
    waits_for_replicas: bool,
    permits: WritePermits,
}

impl AppendedWrite {
    /// Whether the write waits only for its commit. Then [`UnacknowledgedWrites`] can serve it together with others.
    #[must_use]
    pub fn waits_only_for_commit(&self) -> bool {
        self.ack == Ack::Committed && !self.waits_for_replicas
    }
}

/// The reason why a write was not appended. [`Service::outcome`] returns it as soon as it is final.
#[derive(Debug)]
pub struct RejectedWrite {
    failure: Failure,
    /// The last record that may have caused the rejection, and the epoch in which this node read it.
    depends_on: Option<(Epoch, Lsn)>,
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
        self.driver.store().map_or(CommitTs(0), |s| s.time())
    }

    /// Executes a write and waits for the requested acknowledgement.
    ///
    /// # Errors
    /// The class of the failure is `Indeterminate` if the write may have been executed.
    pub async fn write(&self, write: Write) -> WriteOutcome {
        let appended = self.append(vec![write]).await.remove(0);
        self.outcome(appended).await
    }

    /// Admits writes and appends them to the log, in their order. Returns a result for each.
    pub async fn append(&self, writes: Vec<Write>) -> Vec<Result<AppendedWrite, RejectedWrite>> {
        let requests: Vec<_> = writes.iter().map(Write::admission_request).collect();
        let mut left = writes.iter().zip(self.admit(&requests).await);
        let mut results = Vec::with_capacity(writes.len());
        let mut group = None;
        while let Some((write, ticket)) = left.next() {
            let ticket = match ticket {
                Ok(ticket) => ticket,
                Err(failure) => {
                    results.push(Err(failure.into()));
                    continue;
                }
            };
            // This blocks only if the log's buffers are full.
            let group = group.get_or_insert_with(|| ticket.store.group());
            match attempt_within(ON_WORKER, || self.append_once(&ticket, group, write)) {
                Ok(done) => results.push(done.map(|done| self.appended(write, ticket, done))),
                Err(_) => {
                    group.release();
                    let view = ticket.store.view();
                    let rest = std::iter::once((write, Ok(ticket))).chain(&mut left).collect();
                    results.extend(Box::pin(self.fetch_and_append(view, rest)).await);
                }
            }
        }
        results
    }

    /// Fetches the keys that some writes read, all together, and then appends the writes in their order.
    async fn fetch_and_append(
        &self,
        view: View,
        writes: Vec<(&Write, Result<AdmissionTicket<'_>, Failure>)>,
    ) -> Vec<Result<AppendedWrite, RejectedWrite>> {
        let mut keys = Vec::new();
        let mut deadline = Instant::now();
        for (write, ticket) in &writes {
            if let Ok(ticket) = ticket {
                keys.extend(write.read_keys());
                deadline = deadline.max(ticket.admission.deadline);
            }
        }
        let mut blocks = self.fetch_pool.fetch(view, keys, deadline).await;
        let mut results = Vec::with_capacity(writes.len());
        for (write, ticket) in writes {
            let append = async {
                let ticket = ticket?;
                let attempt = || self.append_once(&ticket, &mut ticket.store.group(), write);
                let done = self.attempt_with(&ticket, &mut blocks, attempt).await?;
                Ok(self.appended(write, ticket, done))
            };
            results.push(append.await);
        }
        results
    }

    /// Appends a write if its conditions are met, unless an earlier attempt has appended it.
    fn append_once(
        &self,
        &AdmissionTicket { store, epoch, .. }: &AdmissionTicket<'_>,
        group: &mut WriteGroup<'_>,
        write: &Write,
    ) -> Result<(Position, OperationResults), RejectedWrite> {
        self.sessions.append(epoch, write.id, |attempt| {
            // A plain put or delete reads nothing. Without links, its batch goes into the log as it is.
            if attempt == AttemptKind::First && write.conditions.is_empty() && !write.has_results() {
                let stamped = |now| self.stamps.stamp_without_reading(epoch, &write.batch, now);
                let appended = group.append_at_time(write.id, epoch, stamped).map_err(|e| self.append_failed(e))?;
                if let Some(position) = appended {
                    return Ok((position, OperationResults::default()));
                }
            }
            // A transaction may take a while.
            group.release();
            self.append_as_transaction(store, epoch, write, attempt)
        })
    }

    fn appended(
        &self,
        write: &Write,
        ticket: AdmissionTicket<'_>,
        (position, results): (Position, OperationResults),
    ) -> AppendedWrite {
        let AdmissionTicket { epoch, admission, permits, .. } = ticket;
        if let Some(caller) = &write.range_deleter {
            self.report_range_delete_once_committed(caller, epoch, position.lsn);
        }
        let Write { ack, may_be_lost, waits_for_replicas, .. } = *write;
        AppendedWrite {
            position,
            epoch,
            deadline: admission.deadline,
            results,
            ack,
            may_be_lost,
            waits_for_replicas,
            permits,
        }
    }

    /// Waits until the outcome of a write is known and final.
    ///
    /// # Errors
    /// Those of [`Service::write`].
    pub async fn outcome(&self, appended: Result<AppendedWrite, RejectedWrite>) -> WriteOutcome {
        let mut write = match appended {
            Ok(write) => write,
            // An unknown outcome must not be replaced by a failure that says "not executed" [I1].
            Err(RejectedWrite { failure, depends_on: Some((epoch, lsn)) })
                if failure.class != RetryClass::Indeterminate =>
            {
                self.until_final(epoch, lsn).await?;
                return Err(failure);
            }
            Err(rejected) => return Err(rejected.failure),
        };
        let epoch = write.epoch;
        let deadline = write.deadline;
        // The write gives back its memory with its commit, but counts as waiting until it is archived.
        let archive_wait = write.permits.archive_wait.take();
        let waits_for_replicas = write.waits_for_replicas;
        if waits_for_replicas {
            self.until_replicated(&write).await?;
        }
        let mut written = self.until_acknowledged(write).await?;
        if waits_for_replicas && archive_wait.is_none() {
            written.level = "replicated";
        }
        if archive_wait.is_some() {
            self.until_archived(&written.position, epoch, deadline).await?;
        }
        Ok(written)
    }
}
