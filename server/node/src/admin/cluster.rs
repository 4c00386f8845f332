//! Operations on the cluster: failover, switchover, and changes of the mode and the members.

use std::sync::Arc;

use mainstay_engine::{Epoch, Lsn};
use mainstay_proto::v1;
use mainstay_replication::core::{ConfigurationChange, ForcedPromotion};
use mainstay_replication::driver::{Driver, RequestError};
use mainstay_replication::rule::{MEMBERS_MAX, NodeId};
use mainstay_status::max_lag::max_lag_of;

use super::mode_keeper::{ModeKeeper, NotedPromotion};
use crate::config::check_max_lag;
use crate::events::{EventDetails, EventLog, HandOverCause, Kind};
use crate::service::{Code, Failure, RetryClass};

/// Executes an operator's requests to change the cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClusterAdmin {
    pub(super) driver: Arc<Driver>,
    pub(super) events: EventLog,
    pub(super) mode: Arc<ModeKeeper>,
}

/// The result of a forced promotion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PromotionResult {
    /// The new epoch.
    pub epoch: Epoch,
    /// Whether acknowledged writes may be missing.
    pub lossy: bool,
    /// What else the operator should know.
    pub notes: Vec<String>,
}

pub(super) fn failure(why: RequestError) -> Failure {
    let (code, class) = match why {
        RequestError::Refused(_) => (Code::Refused, RetryClass::NotExecuted),
        RequestError::Unknown(_) => (Code::Indeterminate, RetryClass::Indeterminate),
    };
    Failure::new(code, class, why.to_string())
}

impl ClusterAdmin {
    /// Makes this node the primary. A new timeline stays clear of the LSNs up to `used`.
    ///
    /// # Errors
    /// The reason why this node cannot become the primary. If the class is `Indeterminate`, it may still become the primary.
    pub async fn force(&self, force: ForcedPromotion, used: Lsn) -> Result<PromotionResult, Failure> {
        let before = self.driver.store().map(|s| s.identity().timeline);
        let ForcedPromotion { accept_loss, decides, .. } = force;
        let NotedPromotion { done, note } = self.noting_mode(self.driver.force(force, used)).await;
        let lossy = self.driver.store().map(|s| s.identity().timeline) != before;
        if lossy || accept_loss && matches!(done, Err(RequestError::Unknown(_))) {
            let text = "an operator has made this node the primary by force; acknowledged writes may be missing";
            self.events.emit(Kind::PromotedWithLoss, text);
        }
        done.map_err(|why| Failure { code: Code::Refused, ..failure(why) })?;
        if decides && !lossy {
            let why = "another election came between, so no new timeline has begun; promote this node again";
            return Err(Failure::new(Code::Refused, RetryClass::NotExecuted, why));
        }
        Ok(PromotionResult { epoch: self.driver.role().borrow().epoch, lossy, notes: Vec::from_iter(note) })
    }

    /// Hands over to node `to`, or to the most suitable node if `to` is 0. Returns the new primary when it has committed.
    ///
    /// # Errors
    /// The reason why no other node has taken over.
    pub async fn switch_over(&self, to: u64) -> Result<NodeId, Failure> {
        let primary = self.driver.switch_over((to != 0).then_some(NodeId(to))).await.map_err(failure)?;
        let text = format!("handed over to node {primary}, as an operator requested");
        self.events.emit_with(Kind::HandedOver, text, EventDetails::of_hand_over(HandOverCause::Switchover));
        Ok(primary)
    }

    /// Changes the commit mode. Returns when the new mode is in effect.
    ///
    /// # Errors
    /// The mode is unknown, or the cluster rejected the change.
    pub async fn set_mode(&self, mode: &str, min_in_sync: u32) -> Result<(), Failure> {
        let mode = mode.parse().map_err(|e: mainstay_replication::rule::UnknownMode| Failure::bad(e.to_string()))?;
        let min_in_sync =
            u8::try_from(min_in_sync).map_err(|_| Failure::bad("the minimum number of in-sync nodes is too high"))?;
        let change = ConfigurationChange::Mode { mode, min_in_sync: min_in_sync.max(1) };
        self.choose_mode(change).await
    }

    /// Sets the zones in which the primary should run. Returns when the cluster has stored them.
    ///
    /// # Errors
    /// The reason why the cluster rejected the change.
    pub async fn prefer_zones(&self, zones: Vec<String>) -> Result<(), Failure> {
        if zones.len() > MEMBERS_MAX {
            return Err(Failure::bad(format!("a cluster has at most {MEMBERS_MAX} zones")));
        }
        self.choose_zones(zones).await
    }

    /// Changes the commit mode to `async` with a bound. Returns when that is in effect.
    ///
    /// # Errors
    /// The bound is invalid, or the cluster rejected the change.
    pub async fn set_bounded_mode(&self, mode: v1::BoundedModeChange) -> Result<(), Failure> {
        let max_lag = mode.max_lag.as_ref().and_then(max_lag_of);
        let max_lag = max_lag.ok_or_else(|| Failure::bad("max_lag must be either a time or a size"))?;
        let max_lag = check_max_lag(max_lag).map_err(Failure::bad)?;
        let change = ConfigurationChange::Bounded { max_lag, accepts_loss: mode.automatic };
        self.choose_mode(change).await
    }

    /// Makes a learner or a spare a voter.
    ///
    /// # Errors
    /// The reason why the cluster rejected the change.
    pub async fn add_voter(&self, node: u64) -> Result<(), Failure> {
        self.driver.change(ConfigurationChange::AddVoter(NodeId(node))).await.map_err(failure)
    }

    /// Gives the vote of node `old` to node `new`. Returns when the old node can be stopped.
    ///
    /// # Errors
    /// The reason why the cluster rejected the change.
    pub async fn replace(&self, old: u64, new: u64) -> Result<(), Failure> {
        self.driver.change(ConfigurationChange::Replace { old: NodeId(old), new: NodeId(new) }).await.map_err(failure)
    }

    /// Sets how long a voter must be gone before a spare takes its vote.
    ///
    /// # Errors
    /// The reason why the cluster rejected the change.
    pub async fn set_spare_after(&self, time: std::time::Duration) -> Result<(), Failure> {
        self.driver.change(ConfigurationChange::SpareAfter(time)).await.map_err(failure)
    }

    /// Removes a member. Returns when the node can be stopped.
    ///
    /// # Errors
    /// The reason why the cluster rejected the change.
    pub async fn remove(&self, node: u64) -> Result<(), Failure> {
        self.driver.change(ConfigurationChange::Remove(NodeId(node))).await.map_err(failure)
    }
}
