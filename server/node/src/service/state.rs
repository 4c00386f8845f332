//! What protocols may know about this node: its role, its members, and how far its data has come.
//!
//! They never get the driver or the store. With these, they could write without passing the admission.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Identity;
use mainstay_engine::tree::View;
use mainstay_engine::{CommitTs, Epoch, Lsn, TimelineId};
use mainstay_replication::driver::{ClusterView, RoleName, RoleView};
use mainstay_replication::rule::NodeId;
use tokio::sync::watch;

use super::{Failure, RoleChecks, Service};

/// Maximum time that [`Service::find_primary`] waits for the end of an election.
const FIND_PRIMARY_TIMEOUT: Duration = Duration::from_millis(500);

/// A view of whatever this node has applied.
pub(crate) struct AppliedView {
    pub(crate) view: View,
    /// The view has at least this record.
    pub(crate) applied: Lsn,
}

impl Service {
    /// The ID of this node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.driver.me()
    }

    /// The role of this node, as it changes.
    #[must_use]
    pub fn role(&self) -> watch::Receiver<RoleView> {
        self.driver.role()
    }

    /// The members and the mode of the cluster, as far as this node knows.
    #[must_use]
    pub fn cluster(&self) -> Arc<ClusterView> {
        self.driver.cluster()
    }

    /// The addresses at which the other members with data serve clients.
    #[must_use]
    pub fn other_client_addrs(&self) -> Vec<String> {
        let cluster = self.cluster();
        let members = cluster.configuration.iter().flat_map(|configuration| &configuration.rule.members);
        let others = members.filter(|member| member.node != self.node_id() && member.part.has_data());
        others.map(|member| member.client_addr.clone()).filter(|addr| !addr.is_empty()).collect()
    }

    /// An upper bound for the age of this node's data, if there is one.
    #[must_use]
    pub fn data_age(&self) -> Option<Duration> {
        self.driver.data_age()
    }

    /// The cluster and the timeline of this node's data, if it has any.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.driver.store().map(|store| store.identity())
    }

    /// The last LSN that this node knows to be committed.
    #[must_use]
    pub fn committed(&self) -> Lsn {
        self.driver.store().map_or(Lsn::ZERO, |store| store.committed().get())
    }

    /// The last LSN that this node has applied.
    #[must_use]
    pub fn applied(&self) -> Lsn {
        self.driver.applied_lsn()
    }

    /// Waits until this node has applied a record. Returns at once if it has no data.
    pub async fn until_applied(&self, lsn: Lsn) {
        if let Some(store) = self.driver.store() {
            let _ = store.applied().reached(lsn).await;
        }
    }

    /// Waits until the other nodes have confirmed that this one is still the primary. Never ends if it is not.
    pub async fn until_confirmed(&self) {
        self.driver.until_fresh(self.driver.now()).await;
    }

    /// Returns when the first epoch of the timeline started, or the time of the last record as an error if that epoch is not
    /// committed yet.
    ///
    /// The timeline itself starts with the record before. But nodes forget the time of that record, while they keep the times of
    /// all epochs.
    pub(crate) fn timeline_start(&self, timeline: TimelineId) -> Result<CommitTs, CommitTs> {
        let store = self.driver.store().ok_or(CommitTs(0))?;
        let timeline = store.tree().timeline().filter(|t| t.timeline == timeline);
        let start = timeline.and_then(|t| store.tree().epoch_start_after(t.fork));
        start.map(|start| start.ts).ok_or_else(|| store.log().last().ts)
    }

    /// Returns the value of a key in the system keyspace, as far as this node has applied the log.
    ///
    /// # Errors
    /// This node has no data, or reading failed.
    pub(crate) fn system_value(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        let found = self.driver.require_store()?.get(Keyspace::SYSTEM, key).map_err(Failure::of_read)?;
        Ok(found.map(|f| f.envelope))
    }

    /// Waits until this node has opened its data and has applied `lsn`. Returns a view, whatever
    /// the role of the node is. Returns `None` if the node has no data, or stops.
    pub(crate) async fn applied_view(&self, lsn: Lsn) -> Option<AppliedView> {
        self.driver.ready().wait_for(|is_ready| *is_ready).await.ok()?;
        let store = self.driver.store()?;
        let applied = store.applied().reached(lsn).await.ok()?;
        Some(AppliedView { view: store.view(), applied })
    }

    /// Returns the timeline of this node's data.
    ///
    /// # Errors
    /// This node has no data.
    pub(crate) fn timeline(&self) -> Result<TimelineId, Failure> {
        Ok(self.driver.require_store()?.identity().timeline)
    }

    /// Returns the role of this node as soon as it is the primary, or follows a primary of an epoch above `after`. Returns
    /// `None` if neither happens within half a second.
    pub async fn find_primary(&self, after: Epoch) -> Option<RoleView> {
        let mut role = self.driver.role();
        let found = role.wait_for(|r| match r.role {
            RoleName::Primary => true,
            RoleName::Candidate => false,
            _ => r.epoch > after && r.primary_client_addr.is_some(),
        });
        tokio::time::timeout(FIND_PRIMARY_TIMEOUT, found).await.ok()?.ok().map(|r| r.clone())
    }
}
