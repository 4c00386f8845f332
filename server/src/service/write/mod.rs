//! Appends writes to the log.
//!
//! `acknowledge.rs` then waits for their acknowledgements. If the outcome is unknown, the client gets an `Indeterminate`
//! failure, never another one \[I1\].

mod acknowledge;
pub(super) mod backlog;
mod execute;
mod request;
pub(super) mod session;
mod transaction;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::{Class, Code, Failure, RoleChecks, Service, WRITE_KIB_MIN};
use acknowledge::unknown;
pub use acknowledge::{Outcome, Unacknowledged, Written};
pub use execute::Rejected;
pub use request::{Ack, Operation, Write, deadline};
use request::{Results, check_deadline};
pub use transaction::{Abort, Decided, put_next_version};

/// A write that is in the log, but was not acknowledged yet.
#[derive(Debug)]
pub struct Appended {
    position: Position,
    /// The epoch in which this node was the primary. For a repeated write, the record may be older.
    epoch: Epoch,
    deadline: Instant,
    results: Results,
    /// See [`Write::may_be_lost`].
    may_be_lost: bool,
    _permit: OwnedSemaphorePermit,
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
        self.start(write).await?.await
    }

    /// Appends a write to the log. Returns a future that waits for the requested acknowledgement. It does not need the
    /// content of the write any more.
    ///
    /// # Errors
    /// The write was rejected.
    pub async fn start(&self, write: Write) -> Result<BoxFuture<'static, Outcome>, Failure> {
        let ack = write.ack;
        let deadline = write.deadline;
        let full = |_| {
            let text = "too many writes are waiting for the archive; try again later, or use another level";
            Failure::new(Code::Overloaded, Class::NotExecuted, text)
        };
        let place = || Arc::clone(&self.archive_waits).try_acquire_owned().map_err(full);
        let place = (write.ack == Ack::Archived).then(place).transpose()?;
        let permit = self.admit(&write)?;
        let (store, epoch) = self.until_ready(write.bytes()).await?;
        check_deadline(deadline, Instant::now())?;
        let appended = match self.append_one(store, epoch, &write) {
            Ok((position, results)) => {
                Appended { position, epoch, deadline, results, may_be_lost: write.may_be_lost, _permit: permit }
            }
            Err(rejected) => return Err(self.explain(rejected).await),
        };
        let service = self.clone();
        let acknowledged = async move {
            let written = service.until_acknowledged(appended, ack).await?;
            if place.is_some() {
                service.until_archived(&written.position, epoch, deadline).await?;
            }
            Ok(written)
        };
        Ok(acknowledged.boxed())
    }

    /// Waits until a committed write is archived.
    async fn until_archived(&self, position: &Position, epoch: Epoch, deadline: Instant) -> Result<(), Failure> {
        let why = tokio::select! {
            biased;
            reached = self.archived.reached(position.lsn) => match reached {
                Ok(_) => return Ok(()),
                Err(_) => "the node is stopping",
            },
            () = self.driver.until_role_ends(epoch) => "this node is no longer the primary",
            () = tokio::time::sleep_until(deadline) => "it was not archived in time",
        };
        Err(unknown(position, why))
    }

    /// Appends writes to the log, in their order. Returns a result for each. [`Service::explain`] returns the failure of a
    /// rejected write.
    pub async fn append(&self, writes: Vec<Write>) -> Vec<Result<Appended, Rejected>> {
        let admitted: Vec<_> = writes.into_iter().map(|w| self.admit(&w).map(|permit| (w, permit))).collect();
        let bytes = admitted.iter().flatten().map(|(write, _)| write.bytes()).sum();
        let ready = self.until_ready(bytes).await;
        let now = Instant::now();
        let append = |admitted: Result<(Write, _), Failure>| {
            let (write, permit) = admitted?;
            let (store, epoch) = ready.clone()?;
            check_deadline(write.deadline, now)?;
            // This rarely blocks: only if the log's buffers are full, or if a transaction reads tables.
            let (position, results) = self.append_one(store, epoch, &write)?;
            let Write { deadline, may_be_lost, .. } = write;
            Ok(Appended { position, epoch, deadline, results, may_be_lost, _permit: permit })
        };
        admitted.into_iter().map(append).collect()
    }

    /// Checks a write without looking at the data, and counts it as waiting.
    fn admit(&self, write: &Write) -> Result<OwnedSemaphorePermit, Failure> {
        if write.batch.is_empty() && !write.has_results() {
            return Err(Failure::bad("the write contains no operation"));
        }
        if write.ack == Ack::Archived && !self.archiving {
            return Err(Failure::new(
                Code::NoRepository,
                Class::NeverRetry,
                "the server has no repository, so it cannot acknowledge a write as archived; use another level",
            ));
        }
        self.reserve(write.bytes())
    }

    /// Counts a write of this size as waiting, until the permit is dropped.
    pub(super) fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Failure> {
        let full =
            |_| Failure::new(Code::Overloaded, Class::NotExecuted, "too many writes are waiting; try again shortly");
        let kib = (bytes / 1024 + 1).max(WRITE_KIB_MIN);
        let permit = Arc::clone(&self.writes).try_acquire_many_owned(u32::try_from(kib).unwrap_or(u32::MAX));
        permit.map_err(full)
    }

    /// Waits until this node can append writes of this size. Returns the store and the epoch.
    pub(crate) async fn until_ready(&self, bytes: usize) -> Result<(&Arc<Store>, Epoch), Failure> {
        let (store, epoch, _) = self.writable().await?;
        // If flush and compaction cannot keep up, delay all writes a little, so that none has to stop.
        let wait = store.pace(bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.until_replicas_allow(epoch, bytes).await?;
        self.until_archive_allows(store, epoch, bytes).await?;
        Ok((store, epoch))
    }

    /// Waits until everything that is acknowledged now is archived.
    ///
    /// # Errors
    /// There is no repository, this node is not the primary, or the wait takes longer than `timeout`.
    pub async fn wait_archived(&self, timeout: Duration) -> Result<Lsn, Failure> {
        if !self.archiving {
            return Err(Failure::new(Code::NoRepository, Class::NeverRetry, "no repository is configured"));
        }
        let (store, _, _) = self.driver.require_primary()?;
        let target = store.committed().get().max(self.driver.acknowledged().get());
        match tokio::time::timeout(timeout, self.archived.reached(target)).await {
            Ok(Ok(at)) => Ok(at),
            _ => Err(Failure::new(
                Code::Archive,
                Class::NotExecuted,
                format!("the archive has reached LSN {}, not yet {target}; see `mainstay status`", self.archived.get()),
            )),
        }
    }
}
