//! The one way of a write: admission, the log, the acknowledgement.
//!
//! This file has these steps from top to bottom. `admit` has all checks and waits that come before the log, `execute` the writes
//! that read first, and `acknowledge` the wait for the commit. If the outcome is unknown, the client gets an `Indeterminate`
//! failure, never another one \[I1\].

mod ack_history;
mod acknowledge;
mod admit;
mod backlog;
mod execute;
mod range_deletes;
mod renew;
mod request;
mod session;
mod transaction;

use mainstay_engine::store::{Store, WriteGroup};
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use tokio::time::Instant;

use super::{Class, Failure, Service};
pub(crate) use ack_history::AckHistory;
pub use acknowledge::{Outcome, Unacknowledged, Written};
pub(crate) use admit::Archiving;
pub(super) use admit::Limits;
use admit::{Admitted, Permits};
pub use admit::{Demand, Source};
pub(super) use range_deletes::RangeDeletes;
use request::Results;
pub use request::{Ack, Operation, Write, deadline, deadline_after};
use session::Attempt;
pub(super) use session::Sessions;
pub use transaction::{Abort, Decided, put_next_version};

/// A write that is in the log, but was not acknowledged yet.
#[derive(Debug)]
pub struct Appended {
    position: Position,
    /// The epoch in which this node was the primary. For a repeated write, the record may be older.
    epoch: Epoch,
    deadline: Instant,
    results: Results,
    ack: Ack,
    /// See [`Write::may_be_lost`].
    may_be_lost: bool,
    /// See [`Write::waits_for_replicas`].
    waits_for_replicas: bool,
    permits: Permits,
}

impl Appended {
    /// Whether the write waits only for its commit. Then [`Unacknowledged`] can serve it together with others.
    #[must_use]
    pub fn waits_only_for_commit(&self) -> bool {
        self.ack == Ack::Committed && !self.waits_for_replicas
    }
}

/// The reason why a write was not appended. [`Service::outcome`] returns it as soon as it is final.
#[derive(Debug)]
pub struct Rejected {
    failure: Failure,
    /// The last record that may have caused the rejection, and the epoch in which this node read it.
    depends_on: Option<(Epoch, Lsn)>,
}

impl From<Failure> for Rejected {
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
    pub async fn write(&self, write: Write) -> Outcome {
        let appended = self.append(vec![write]).await.remove(0);
        self.outcome(appended).await
    }

    /// Admits writes and appends them to the log, in their order. Returns a result for each.
    pub async fn append(&self, writes: Vec<Write>) -> Vec<Result<Appended, Rejected>> {
        let demands: Vec<_> = writes.iter().map(Write::demand).collect();
        let admitted = self.admit(&demands).await;
        let mut group = None;
        let append = |(write, admitted): (&Write, Result<_, Failure>)| {
            let Admitted { store, epoch, deadline, permits } = admitted?;
            // This rarely blocks: only if the log's buffers are full, or if a transaction reads tables.
            let group = group.get_or_insert_with(|| store.group());
            let append = |attempt| self.append_attempt(store, group, epoch, write, attempt);
            let (position, results) = self.sessions.append(epoch, write.id, append)?;
            if let Some(caller) = &write.range_deleter {
                self.report_range_delete_once_committed(caller, epoch, position.lsn);
            }
            let Write { ack, may_be_lost, waits_for_replicas, .. } = *write;
            Ok(Appended { position, epoch, deadline, results, ack, may_be_lost, waits_for_replicas, permits })
        };
        writes.iter().zip(admitted).map(append).collect()
    }

    /// Appends a write if its conditions are met, unless an earlier attempt has appended it.
    fn append_attempt(
        &self,
        store: &Store,
        group: &mut WriteGroup<'_>,
        epoch: Epoch,
        write: &Write,
        attempt: Attempt,
    ) -> Result<(Position, Results), Rejected> {
        // A plain put or delete reads nothing. Without links, its batch goes into the log as it is.
        if attempt == Attempt::First && write.conditions.is_empty() && !write.has_results() {
            let stamped = |now| self.stamps.stamp_blindly(epoch, &write.batch, now);
            if let Some(position) = group.append_at_time(write.id, epoch, stamped).map_err(|e| self.append_failed(e))? {
                return Ok((position, Results::default()));
            }
        }
        // A transaction may read the disk.
        group.release();
        self.append_as_transaction(store, epoch, write, attempt)
    }

    /// Waits until the outcome of a write is known and final.
    ///
    /// # Errors
    /// Those of [`Service::write`].
    pub async fn outcome(&self, appended: Result<Appended, Rejected>) -> Outcome {
        let mut write = match appended {
            Ok(write) => write,
            // An unknown outcome must not be replaced by a failure that says "not executed" [I1].
            Err(Rejected { failure, depends_on: Some((epoch, lsn)) }) if failure.class != Class::Indeterminate => {
                self.until_final(epoch, lsn).await?;
                return Err(failure);
            }
            Err(rejected) => return Err(rejected.failure),
        };
        let (epoch, deadline) = (write.epoch, write.deadline);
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
