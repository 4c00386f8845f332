//! An operator's requests: another configuration, a switchover, and a forced promotion.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_tasks::blocking;

use super::Driver;
use super::status::{ClusterView, RoleName};
use crate::core::{
    ChangeRefusal, Claim, ConfigurationChange, ELECTION_TIMEOUT_MAX, Event, ForcedPromotion, LogEnd, Timeouts,
};
use crate::rule::NodeId;

/// How long writes wait for a switchover in mode `async`. Clients wait longer by default.
pub const HAND_OVER_PATIENCE: Duration = Duration::from_secs(20);

/// Why an operator's request was not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// It was refused. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    /// It may still be done.
    #[error("{0}")]
    Unknown(&'static str),
}

/// The LSNs that other timelines are known to have used, from forced promotions. A new timeline begins far above them.
#[derive(Debug, Default)]
pub(super) struct UsedLsns(AtomicU64);

impl UsedLsns {
    pub(super) fn highest(&self) -> Lsn {
        Lsn(self.0.load(Ordering::Relaxed))
    }
}

impl Driver {
    /// Says whether this node's data is that of the cluster.
    pub fn set_claim(self: &Arc<Self>, claim: Claim) {
        // A claim is never refused. If this node must not lead, the next tick says why.
        let _ = self.step(Event::Claim(claim));
    }

    /// Says that the archive has this record, so that it was committed (R37).
    pub fn set_archived(self: &Arc<Self>, record: LogEnd) {
        if !self.has_seen_primary() {
            let _ = self.step(Event::Committed(record));
        }
    }

    /// Appends records from the archive, before an operator promotes this node (R5). Returns false if there is a primary.
    ///
    /// They were committed, and their chain hashes continue the log. So this is what the lost primary would have sent.
    ///
    /// # Errors
    /// They do not continue the log, or cannot be written.
    pub async fn append_archived(self: &Arc<Self>, records: Vec<u8>) -> mainstay_engine::Result<bool> {
        let timeouts = self.timeouts();
        let end = tokio::time::Instant::now() + 2 * timeouts.timeout;
        // The node may not have noticed yet that the primary is gone.
        while !self.inner().core.is_without_primary() && tokio::time::Instant::now() < end {
            tokio::time::sleep(timeouts.heartbeat).await;
        }
        let this = Arc::clone(self);
        blocking(move || {
            let _append_lock = this.append_lock();
            let Some(store) = this.store().filter(|_| this.inner().core.is_without_primary()) else { return Ok(false) };
            store.set_committed(store.append_replicated(&records)?.lsn);
            Ok(true)
        })
        .await
    }

    /// Whether this node has led or followed since its start.
    #[must_use]
    pub fn has_seen_primary(&self) -> bool {
        self.inner().core.has_seen_primary()
    }

    /// Whether a promotion would [decide](ForcedPromotion::decides) for the data of this node.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.inner().core.is_disputed()
    }

    /// Changes the configuration. Returns when a majority has stored that the change is in force.
    ///
    /// # Errors
    /// Why it was refused, or that the outcome is not known.
    pub async fn change(self: &Arc<Self>, change: ConfigurationChange) -> Result<(), RequestError> {
        let timeouts = self.timeouts();
        self.step(Event::Change(change))?;
        let confirmed = async {
            while !self.inner().core.is_change_complete() {
                tokio::time::sleep(Timeouts::SITE.heartbeat).await;
            }
        };
        let waited = tokio::time::timeout(10 * timeouts.timeout, confirmed).await;
        waited.map_err(|_| RequestError::Unknown("too few nodes have stored the change; it may still come into force"))
    }

    /// Gives the primary's role to another node. Returns when that node has committed a record.
    ///
    /// # Errors
    /// Why that did not happen, or that the outcome is not known.
    pub async fn switch_over(self: &Arc<Self>, to: Option<NodeId>) -> Result<NodeId, RequestError> {
        let epoch = self.status.role().epoch;
        let mut cluster = self.status.watch_cluster();
        self.hand_over(to, HAND_OVER_PATIENCE).await?;
        // A primary commits nothing until a configuration of its epoch is confirmed (R9), so that confirmation ends the switchover.
        let successor = |view: &ClusterView| {
            let rule = &view.configuration.as_ref().filter(|c| c.confirmed && c.id.epoch > epoch)?.rule;
            Some(rule.member(rule.primary)?.node)
        };
        let waited =
            tokio::time::timeout(ELECTION_TIMEOUT_MAX, cluster.wait_for(|view| successor(view).is_some())).await;
        match waited.ok().and_then(Result::ok).and_then(|view| successor(&view)) {
            Some(node) if to.map_or(node != self.me(), |to| node == to) => Ok(node),
            Some(node) => {
                Err(ChangeRefusal(format!("the chosen node did not win its election; node {node} is the primary"))
                    .into())
            }
            None => Err(RequestError::Unknown("no new primary has committed yet; `mainstay status` shows why")),
        }
    }

    /// Asks another node to take over. Returns when this node has voted for it, so its election can still fail. In mode `async`,
    /// writes wait for up to `patience` until it has caught up.
    ///
    /// # Errors
    /// Why that did not happen.
    pub async fn hand_over(self: &Arc<Self>, to: Option<NodeId>, patience: Duration) -> Result<NodeId, RequestError> {
        let timeouts = self.timeouts();
        let mut role = self.role();
        self.step(Event::HandOver { to, patience })?;
        let me = self.me();
        let acknowledged = self.store().map(|store| store.durable().get());
        let acknowledges_early = self.cluster().configuration.as_ref().is_some_and(|c| c.rule.max_lag().is_some());
        let _ = tokio::time::timeout(patience + 2 * timeouts.timeout, role.wait_for(|r| !r.is_handing_over)).await;
        // The next primary is asked only when everything is committed. One that was elected meanwhile may lack writes.
        let may_lose = acknowledges_early && self.store().map(|store| store.committed().get()) < acknowledged;
        let done = role.wait_for(|r| r.role == RoleName::Primary || r.primary.is_some_and(|p| p != me));
        match tokio::time::timeout(5 * timeouts.timeout, done).await {
            Ok(Ok(view)) if view.role != RoleName::Primary && may_lose => Err(RequestError::Unknown(
                "another node was elected before it had caught up, so acknowledged writes may be lost",
            )),
            Ok(Ok(view)) if view.role != RoleName::Primary => Ok(view.primary.unwrap_or_default()),
            Ok(_) => {
                let why = "the other node did not catch up in time; this node goes on as primary";
                Err(ChangeRefusal(why.into()).into())
            }
            Err(_) => Err(RequestError::Unknown("no other node took over yet; the cluster is electing a primary")),
        }
    }

    /// Makes this node primary although committed records may be missing. Returns when it leads. If a new timeline
    /// begins, it stays clear of the LSNs up to `used`.
    ///
    /// # Errors
    /// Why it cannot lead, or that the outcome is not known.
    pub async fn force(self: &Arc<Self>, force: ForcedPromotion, used: Lsn) -> Result<(), RequestError> {
        self.used_lsns.0.fetch_max(used.0, Ordering::Relaxed);
        let timeouts = self.timeouts();
        let mut role = self.role();
        let end = tokio::time::Instant::now() + 2 * timeouts.timeout;
        // The node may not have noticed yet that the others are gone, or which of them are back.
        while let Err(refused) = self.step(Event::Force(force.clone())) {
            if tokio::time::Instant::now() >= end {
                return Err(refused.into());
            }
            tokio::time::sleep(2 * timeouts.heartbeat).await;
        }
        let leads = tokio::time::timeout(5 * timeouts.timeout, role.wait_for(|r| r.role == RoleName::Primary));
        match leads.await {
            Ok(Ok(_)) => Ok(()),
            _ => {
                Err(RequestError::Unknown("too few voters answered in time; the cluster goes on looking for a primary"))
            }
        }
    }
}
