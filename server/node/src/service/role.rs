//! What a request needs of the role of this node, and the failure that says why the node does not have it.

use std::sync::Arc;

use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Lsn};
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_status::problems::Problem;

use super::{Code, Failure, RetryClass};

/// What a node has while it is the primary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leadership<'a> {
    pub(crate) store: &'a Arc<Store>,
    pub(crate) epoch: Epoch,
    /// The LSN of the first record of the epoch.
    pub(crate) epoch_start: Lsn,
}

/// Adds the checks of requests to the replication driver.
pub(crate) trait RoleChecks {
    /// Returns the store if this node has data.
    fn require_store(&self) -> Result<&Arc<Store>, Failure>;

    /// Returns the store and the epoch if this node is the primary.
    fn require_primary(&self) -> Result<Leadership<'_>, Failure>;

    /// Returns the earliest possible commit timestamp of a write that starts now, or 0 if this node has no data.
    fn cluster_time(&self) -> CommitTs;

    /// Returns the last LSN that this node has applied, or 0 if it has no data.
    fn applied_lsn(&self) -> Lsn;

    /// Waits until this node is not the primary of `epoch`.
    fn until_role_ends(&self, epoch: Epoch) -> impl Future<Output = ()> + Send;
}

impl RoleChecks for Driver {
    fn require_store(&self) -> Result<&Arc<Store>, Failure> {
        self.store().ok_or_else(|| {
            let problem = self.role().borrow().trouble.as_ref().map(Problem::from);
            let why = problem.map_or_else(|| "the node is starting".into(), |problem| problem.to_string());
            Failure::not_ready(format!("this node has no data yet: {why}"))
        })
    }

    fn require_primary(&self) -> Result<Leadership<'_>, Failure> {
        let roles = self.role();
        let role = roles.borrow();
        if role.role == RoleName::Primary {
            let epoch = role.epoch;
            let epoch_start = role.epoch_start;
            drop(role);
            return Ok(Leadership { store: self.require_store()?, epoch, epoch_start });
        }
        let role = role.clone();
        let known = role.primary.map_or_else(String::new, |p| format!("; the primary is node {p}"));
        let trouble = role.trouble.map_or_else(String::new, |t| format!(" ({})", Problem::from(&t)));
        let mut f = Failure::new(
            Code::NotPrimary,
            RetryClass::NotExecuted,
            format!("this node is not the primary (its role is {}){known}{trouble}", role.role.as_str()),
        );
        f.primary = role.primary_client_addr.unwrap_or_default();
        f.is_redirect = !f.primary.is_empty();
        f.epoch = role.epoch.0;
        Err(f)
    }

    fn cluster_time(&self) -> CommitTs {
        self.store().map_or(CommitTs(0), |store| store.time())
    }

    fn applied_lsn(&self) -> Lsn {
        self.store().map_or(Lsn::ZERO, |store| store.applied().get())
    }

    async fn until_role_ends(&self, epoch: Epoch) {
        let mut role = self.role();
        let _ = role.wait_for(|r| r.role != RoleName::Primary || r.epoch != epoch).await;
    }
}
