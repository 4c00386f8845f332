//! Waits for the acknowledgements of writes that are in the log.
//!
//! One wait on a watermark serves many writes. If the outcome of a write is unknown, the client gets an `Indeterminate`
//! failure, never another one \[I1\].

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_engine::watermark::Closed;
use mainstay_engine::{Epoch, Lsn, Position};
use mainstay_proto::typed::Level;
use mainstay_tasks::block_in_place;
use tokio::time::{Instant, Sleep};

use super::admit::ArchiveState;
use super::request::OperationResults;
use crate::service::{Ack, AppendedWrite, Code, Failure, RetryClass, RoleChecks, Service};

/// Maximum time before its deadline at which a write stops waiting for an archive that cannot protect it yet.
const REASON_MARGIN_MAX: Duration = Duration::from_millis(250);

/// What a write has reached when it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckLevel {
    /// The primary's disk. A failover may lose the write.
    Local,
    /// What the mode of the cluster asks for.
    Committed,
    /// Enough nodes, so that no failover loses the write.
    Replicated,
    /// The repository.
    Archived,
}

impl AckLevel {
    /// The name in the protocols.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => Level::Local.as_str(),
            Self::Committed => Level::Committed.as_str(),
            Self::Replicated => Level::Replicated.as_str(),
            Self::Archived => Level::Archived.as_str(),
        }
    }
}

/// An acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcknowledgedWrite {
    /// Position of the record in the log.
    pub position: Position,
    /// What the write has reached. With `max_lag`, that can be less than the requested [`Ack`].
    pub level: AckLevel,
    /// The commit LSN at the time of the acknowledgement, but at most the LSN of this write.
    pub commit: Lsn,
    /// Whether the cluster runs with fewer copies than configured.
    pub degraded: bool,
    /// The results of the increments, in their order.
    pub incremented: Vec<i64>,
    /// The rewrites that were skipped because their lease has ended. The first rewrite has the number 0.
    pub skipped: Vec<u32>,
}

/// The outcome of a write that was in the log.
pub type WriteOutcome = Result<AcknowledgedWrite, Failure>;

/// Writes that wait for the same kind of acknowledgement. Each has a tag that tells the caller which write it is.
///
/// This does not wait for the archive. [`Service::outcome`] does that, after the write has released its memory permit.
#[derive(Debug)]
pub struct UnacknowledgedWrites<T> {
    service: Service,
    ack: Ack,
    /// Ordered by LSN.
    writes: VecDeque<(T, AppendedWrite)>,
    /// A lower bound for the deadlines of all writes.
    deadline: Instant,
    /// Kept between the waits, because starting and ending each of them takes a lock that all connections share.
    waits: Option<Waits>,
}

/// What ends the wait for a write without an acknowledgement.
struct Waits {
    epoch: Epoch,
    role_ends: BoxFuture<'static, ()>,
    deadline: Pin<Box<Sleep>>,
}

impl std::fmt::Debug for Waits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waits").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl<T> UnacknowledgedWrites<T> {
    /// Creates an empty set of writes.
    #[must_use]
    pub fn new(service: Service, ack: Ack) -> Self {
        Self { service, ack, writes: VecDeque::new(), deadline: Instant::now(), waits: None }
    }

    /// Adds a write.
    pub fn push(&mut self, tag: T, write: AppendedWrite) {
        self.deadline = if self.writes.is_empty() { write.deadline } else { self.deadline.min(write.deadline) };
        // A repeated write can have a lower LSN than those before it.
        let at = self.writes.partition_point(|(_, w)| w.position.lsn <= write.position.lsn);
        self.writes.insert(at, (tag, write));
    }

    /// Waits until the outcome of a write is known. Removes and returns all writes with a known outcome. Without any write,
    /// it waits forever. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Vec<(T, WriteOutcome)> {
        loop {
            let Some((_, first)) = self.writes.front() else { return std::future::pending().await };
            let epoch = first.epoch;
            // The watermark stays at zero in the other modes. Then waiting for it would only cost time.
            let early = self.service.driver.acknowledged();
            let may_be_early = first.terms.may_be_lost && early.get() > Lsn::ZERO;
            self.waits.take_if(|waits| waits.epoch != epoch);
            let waits = self.waits.get_or_insert_with(|| {
                let driver = Arc::clone(&self.service.driver);
                let role_ends = async move { driver.until_role_ends(epoch).await }.boxed();
                Waits { epoch, role_ends, deadline: Box::pin(tokio::time::sleep_until(self.deadline)) }
            });
            if waits.deadline.deadline() != self.deadline {
                waits.deadline.as_mut().reset(self.deadline);
            }
            let ended = tokio::select! {
                biased;
                reached = self.service.reached(self.ack, first.position.lsn) => {
                    reached.err().map(|Closed| "the node is stopping")
                }
                _ = early.reached(first.position.lsn), if may_be_early => None,
                () = &mut waits.role_ends => {
                    self.waits = None;
                    Some("this node is no longer the primary")
                }
                () = &mut waits.deadline => None,
            };
            let decided = self.take_decided(epoch, ended);
            if !decided.is_empty() {
                return decided;
            }
        }
    }

    /// Removes the writes with a known outcome. `ended` says why writes of `epoch` will not be acknowledged any more.
    fn take_decided(&mut self, epoch: Epoch, ended: Option<&str>) -> Vec<(T, WriteOutcome)> {
        let service = &self.service;
        let ack = self.ack;
        let now = Instant::now();
        let at = service.level(ack);
        let early = service.driver.acknowledged().get();
        let is_reached = |w: &AppendedWrite| w.position.lsn <= at || w.terms.may_be_lost && w.position.lsn <= early;
        let reached = self.writes.iter().take_while(|(_, w)| is_reached(w)).count();
        let acknowledged = self.writes.drain(..reached).map(|(tag, w)| {
            // An early acknowledgement must not name a level that the write has not reached [I1].
            let level = if w.position.lsn <= at { w.terms.level() } else { AckLevel::Local };
            (tag, service.acknowledged(w, level))
        });
        let mut decided: Vec<_> = acknowledged.collect();
        if ended.is_none() && now < self.deadline {
            return decided;
        }
        for (tag, write) in std::mem::take(&mut self.writes) {
            let why = match ended {
                Some(why) if write.epoch == epoch => why,
                _ if write.deadline <= now => "it was not acknowledged in time",
                _ => {
                    self.push(tag, write);
                    continue;
                }
            };
            decided.push((tag, Err(indeterminate_failure(&write.position, why))));
        }
        decided
    }
}

pub(super) fn indeterminate_failure(position: &Position, why: &str) -> Failure {
    let text = format!(
        "the outcome of the write at epoch {}, LSN {} is unknown: {why}; read the keys before you write them again",
        position.epoch, position.lsn
    );
    Failure::new(Code::Indeterminate, RetryClass::Indeterminate, text)
}

impl Service {
    pub(super) async fn until_acknowledged(&self, write: AppendedWrite) -> WriteOutcome {
        let mut waiting = UnacknowledgedWrites::new(self.clone(), write.terms.ack);
        waiting.push((), write);
        loop {
            if let Some(((), outcome)) = waiting.next().await.pop() {
                return outcome;
            }
        }
    }

    /// Waits until the commit of a write means that no failover loses it.
    pub(super) async fn until_replicated(&self, write: &AppendedWrite) -> Result<(), Failure> {
        let why = tokio::select! {
            biased;
            () = self.driver.until_role_ends(write.epoch) => "this node is no longer the primary",
            reached = self.driver.replicated().reached(write.position.lsn) => match reached {
                Ok(_) => return Ok(()),
                Err(Closed) => "the node is stopping",
            },
            () = tokio::time::sleep_until(write.deadline) => "too few replicas have stored it in time",
        };
        Err(indeterminate_failure(&write.position, why))
    }

    /// Waits until a restore could return a record. That takes a base backup, too. Returns the end of the archive.
    async fn until_restorable(&self, lsn: Lsn) -> Result<Lsn, Closed> {
        let end = self.until_uploaded(lsn).await?;
        self.limits.has_base.subscribe().wait_for(|has_base| *has_base).await.map_err(|_| Closed)?;
        Ok(end)
    }

    /// Says why a restore could not return a record, unless the archive is only behind.
    fn archive_obstacle(&self, lsn: Lsn) -> Option<&'static str> {
        if let Some(why) = self.limits.archive_state().obstacle() {
            return Some(why);
        }
        (self.archived.get() >= lsn).then_some("no restore is possible until the first base backup is complete")
    }

    /// Waits until a restore could return a committed write.
    pub(super) async fn until_archived(
        &self,
        position: &Position,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let too_late = async {
            // At the deadline, the client stops listening. So it must get the reason a little earlier.
            let margin = (deadline.saturating_duration_since(Instant::now()) / 10).min(REASON_MARGIN_MAX);
            tokio::time::sleep_until(deadline - margin).await;
            if let Some(obstacle) = self.archive_obstacle(position.lsn) {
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
            () = self.driver.until_role_ends(epoch) => "this node is no longer the primary",
            why = too_late => why,
        };
        Err(indeterminate_failure(position, why))
    }

    /// Waits until a restore could return everything that is acknowledged now.
    ///
    /// # Errors
    /// There is no repository, this node is not the primary, or the wait takes longer than `timeout`.
    pub async fn wait_archived(&self, timeout: Duration) -> Result<Lsn, Failure> {
        if self.limits.archive_state() == ArchiveState::Off {
            return Err(Failure::new(Code::NoRepository, RetryClass::NeverRetry, "no repository is configured"));
        }
        let (store, _, _) = self.driver.require_primary()?;
        let target = self.acks.last(store);
        if let Ok(Ok(at)) = tokio::time::timeout(timeout, self.until_restorable(target)).await {
            return Ok(at);
        }
        let behind =
            || format!("the archive has reached LSN {}, not yet {target}; see `mainstay status`", self.archived.get());
        let text = self.archive_obstacle(target).map_or_else(behind, str::to_owned);
        Err(Failure::new(Code::Archive, RetryClass::NotExecuted, text))
    }

    /// Waits until a record fulfills the condition for an acknowledgement.
    async fn reached(&self, ack: Ack, lsn: Lsn) -> Result<(), Closed> {
        let Ok(store) = self.driver.require_store() else { return Err(Closed) };
        if ack == Ack::Local {
            return store.durable().reached(lsn).await.map(drop);
        }
        // Only committed records are applied. After the acknowledgement, the client must be able to read its write.
        store.applied().reached(lsn).await.map(drop)
    }

    /// The last LSN that fulfills the condition for an acknowledgement.
    fn level(&self, ack: Ack) -> Lsn {
        let Ok(store) = self.driver.require_store() else { return Lsn::ZERO };
        match ack {
            Ack::Local => store.durable().get(),
            Ack::Committed | Ack::Archived => store.applied().get(),
        }
    }

    fn acknowledged(&self, write: AppendedWrite, level: AckLevel) -> WriteOutcome {
        let commit = self.level(Ack::Committed).min(write.position.lsn);
        if !self.is_in_log(&write) {
            return Err(indeterminate_failure(&write.position, "another node became the primary"));
        }
        if commit < write.position.lsn && !self.acks.allow_early(write.epoch, write.position.lsn) {
            return Err(indeterminate_failure(&write.position, "the node is stopping"));
        }
        let degraded = self.driver.cluster().is_degraded;
        let OperationResults { incremented, skipped } = write.results;
        Ok(AcknowledgedWrite { position: write.position, level, commit, degraded, incremented, skipped })
    }

    /// Checks that the log still contains this record. If another node became the primary, the watermark may have
    /// reached this LSN with a different record.
    fn is_in_log(&self, write: &AppendedWrite) -> bool {
        if self.driver.require_primary().is_ok_and(|(_, now, _)| now == write.epoch) {
            return true;
        }
        let Ok(store) = self.driver.require_store() else { return false };
        let found = block_in_place(|| store.log().position_at(write.position.lsn));
        found.is_ok_and(|p| p.is_some_and(|p| p.epoch == write.position.epoch && p.chain == write.position.chain))
    }
}
