//! Waits for the acknowledgements of writes that are in the log.
//!
//! One wait on a watermark serves many writes. A record in the log may still be committed after a timeout or a failover. So a wait
//! that ends early returns an `Indeterminate` failure, never another one \[I1\].

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_engine::watermark::Closed;
use mainstay_engine::{Epoch, Lsn, Position};
use mainstay_proto::typed::Level;
use mainstay_replication::driver::Driver;
use mainstay_tasks::block_in_place;
use tokio::time::{Instant, Sleep};

use super::AckHistory;
use super::request::OperationResults;
use crate::service::{Ack, AppendedWrite, Code, Failure, RetryClass, RoleChecks, Service};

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
                reached = until_reached(&self.service.driver, self.ack, first.position.lsn) => {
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
        let at = last_reached(&service.driver, ack);
        let early = service.driver.acknowledged().get();
        let is_reached = |w: &AppendedWrite| w.position.lsn <= at || w.terms.may_be_lost && w.position.lsn <= early;
        let reached = self.writes.iter().take_while(|(_, w)| is_reached(w)).count();
        let outcomes = self.writes.drain(..reached).map(|(tag, w)| {
            // An early acknowledgement must not name a level that the write has not reached [I1].
            let level = if w.position.lsn <= at { w.terms.level() } else { AckLevel::Local };
            (tag, acknowledged(&service.driver, &service.acks, w, level))
        });
        let mut decided: Vec<_> = outcomes.collect();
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

/// Waits for the acknowledgement of a single write.
pub(super) async fn until_acknowledged(service: &Service, write: AppendedWrite) -> WriteOutcome {
    let mut waiting = UnacknowledgedWrites::new(service.clone(), write.terms.ack);
    waiting.push((), write);
    loop {
        if let Some(((), outcome)) = waiting.next().await.pop() {
            return outcome;
        }
    }
}

/// Waits until the commit of a write means that no failover loses it.
pub(super) async fn until_replicated(driver: &Driver, write: &AppendedWrite) -> Result<(), Failure> {
    let why = tokio::select! {
        biased;
        () = driver.until_role_ends(write.epoch) => "this node is no longer the primary",
        reached = driver.replicated().reached(write.position.lsn) => match reached {
            Ok(_) => return Ok(()),
            Err(Closed) => "the node is stopping",
        },
        () = tokio::time::sleep_until(write.deadline) => "too few replicas have stored it in time",
    };
    Err(indeterminate_failure(&write.position, why))
}

/// Waits until a record fulfills the condition for an acknowledgement.
async fn until_reached(driver: &Driver, ack: Ack, lsn: Lsn) -> Result<(), Closed> {
    let Ok(store) = driver.require_store() else { return Err(Closed) };
    if ack == Ack::Local {
        return store.durable().reached(lsn).await.map(drop);
    }
    // Only committed records are applied. After the acknowledgement, the client must be able to read its write.
    store.applied().reached(lsn).await.map(drop)
}

/// The last LSN that fulfills the condition for an acknowledgement.
fn last_reached(driver: &Driver, ack: Ack) -> Lsn {
    let Ok(store) = driver.require_store() else { return Lsn::ZERO };
    match ack {
        Ack::Local => store.durable().get(),
        Ack::Committed | Ack::Archived => store.applied().get(),
    }
}

/// Returns the outcome of a write whose LSN has reached `level`.
fn acknowledged(driver: &Driver, acks: &AckHistory, write: AppendedWrite, level: AckLevel) -> WriteOutcome {
    let commit = last_reached(driver, Ack::Committed).min(write.position.lsn);
    if !is_in_log(driver, &write) {
        return Err(indeterminate_failure(&write.position, "another node became the primary"));
    }
    // A stopping node waits for the commit of its early acknowledgements, so it must give no further ones.
    if commit < write.position.lsn && !acks.allow_early(write.epoch, write.position.lsn) {
        return Err(indeterminate_failure(&write.position, "the node is stopping"));
    }
    let degraded = driver.cluster().is_degraded;
    let OperationResults { incremented, skipped } = write.results;
    Ok(AcknowledgedWrite { position: write.position, level, commit, degraded, incremented, skipped })
}

/// Checks that the log still contains this record. If another node became the primary, the watermark may have
/// reached this LSN with a different record.
fn is_in_log(driver: &Driver, write: &AppendedWrite) -> bool {
    if driver.require_primary().is_ok_and(|now| now.epoch == write.epoch) {
        return true;
    }
    let Ok(store) = driver.require_store() else { return false };
    let found = block_in_place(|| store.log().position_at(write.position.lsn));
    found.is_ok_and(|p| p.is_some_and(|p| p.epoch == write.position.epoch && p.chain == write.position.chain))
}
