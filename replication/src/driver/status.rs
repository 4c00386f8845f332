//! What a node is and knows, for clients, `status` and the metrics. Reading it never waits for the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Driver, DriverState, Trouble};
use crate::configuration::Configuration;
use crate::core::{Core, Role, Timeouts};
use crate::rule::{CommitRule, NodeId, Part};
use crate::survival::SurvivalFacts;

/// Work that takes longer the more data a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowPhase {
    /// The node opens its data and replays its log.
    Opening,
    /// The node reads the tables that it has from an interrupted transfer.
    Verifying {
        /// Number of tables that it has read.
        done: usize,
        /// Number of tables to read.
        total: usize,
    },
    /// The node fetches the data of the primary.
    Transfer {
        /// Bytes that have arrived.
        done: u64,
        /// Size of the transfer in bytes.
        total: u64,
    },
}

/// What a node is, for clients and `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleView {
    /// The role.
    pub role: RoleName,
    /// The epoch that the node leads or follows.
    pub epoch: Epoch,
    /// On a primary: LSN of the epoch's first record. Reads wait until it is applied.
    pub epoch_start: Lsn,
    /// The primary, if one is known.
    pub primary: Option<NodeId>,
    /// Where the primary answers clients, if known.
    pub primary_client_addr: Option<String>,
    /// Whether new writes have to wait because another node is about to take over.
    pub is_handing_over: bool,
    /// Why the node cannot do its part.
    pub trouble: Option<Trouble>,
}

/// The roles as `status` names them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoleName {
    /// Has no data yet.
    #[default]
    Joining,
    /// Follows a primary.
    Replica,
    /// Collects votes.
    Candidate,
    /// Orders writes.
    Primary,
    /// Votes, and stores no data.
    Witness,
}

impl RoleName {
    /// Returns the name that `status` shows.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            RoleName::Joining => "joining",
            RoleName::Replica => "replica",
            RoleName::Candidate => "candidate",
            RoleName::Primary => "primary",
            RoleName::Witness => "witness",
        }
    }
}

/// What a node knows about its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The newest configuration that the node holds. An older release can return as long as it reads the format.
    pub configuration: Option<Configuration>,
    /// On a primary: the newest format that all members are known to read. The primary is about to raise the format of the
    /// configuration to it.
    pub members_read: u32,
    /// Whether writes currently have fewer copies than the commit mode intends.
    pub is_degraded: bool,
    /// On a primary: the shortest recent round trip to each member that was measured.
    pub round_trips: Vec<(NodeId, Duration)>,
    /// On a primary: the members that answer and, if they hold data, keep up with the log.
    pub caught_up: Vec<NodeId>,
    /// On a primary: the members that had tables in a repository when they last answered.
    pub with_remote_tables: Vec<NodeId>,
    /// Whether the primary is alive, as far as this node can tell. [`RoleView::primary`] names it until another one is elected.
    pub has_live_primary: bool,
}

/// What other tasks can read about this node without the core's lock, which is held during syncs.
#[derive(Debug, Default)]
pub(super) struct PublishedStatus {
    role: watch::Sender<RoleView>,
    /// What `status` and acknowledgements say about the cluster.
    cluster: watch::Sender<Arc<ClusterView>>,
    /// What the loss of members would cost. It changes with each acknowledgement, so it is not a part of `cluster`.
    survival: Mutex<Option<SurvivalFacts>>,
    /// The format of the cluster.
    format: Arc<AtomicU32>,
    slow_phase: Mutex<Option<SlowPhase>>,
}

impl PublishedStatus {
    pub(super) fn role(&self) -> watch::Ref<'_, RoleView> {
        self.role.borrow()
    }

    pub(super) fn watch_cluster(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.cluster.subscribe()
    }

    pub(super) fn set_slow_phase(&self, phase: Option<SlowPhase>) {
        *self.slow_phase.lock() = phase;
    }

    /// Counts bytes that have arrived. Returns the new sum, if a transfer is running.
    pub(super) fn add_transferred(&self, bytes: u64) -> Option<u64> {
        let Some(SlowPhase::Transfer { done, .. }) = &mut *self.slow_phase.lock() else { return None };
        *done += bytes;
        Some(*done)
    }

    pub(super) fn set_trouble(&self, trouble: Option<Trouble>) {
        self.role.send_if_modified(|view| {
            if view.trouble == trouble {
                return false;
            }
            if let Some(trouble) = &trouble {
                tracing::debug!(?trouble, "trouble");
            }
            view.trouble = trouble;
            true
        });
    }

    fn publish_cluster(&self, core: &Core) {
        self.format.store(core.configuration().map_or(0, |c| c.format), Ordering::Release);
        let stored = core.configuration().map(Configuration::stored);
        *self.survival.lock() = core.survival();
        let round_trips = core.round_trips();
        let members_read = core.members_read();
        let has_live_primary = core.primary_is_alive();
        let caught_up = core.caught_up();
        let with_remote_tables = core.with_remote_tables();
        self.cluster.send_if_modified(|view| {
            let is_same = view.configuration.as_ref().map(Configuration::stored) == stored
                && view.round_trips == round_trips
                && view.caught_up == caught_up
                && view.with_remote_tables == with_remote_tables
                && view.has_live_primary == has_live_primary;
            if is_same && view.members_read == members_read {
                return false;
            }
            let is_degraded = core.configuration().is_some_and(|c| c.active().any(CommitRule::is_degraded));
            let configuration = core.configuration().cloned();
            *view = Arc::new(ClusterView {
                configuration,
                members_read,
                caught_up,
                with_remote_tables,
                is_degraded,
                round_trips,
                has_live_primary,
            });
            true
        });
    }
}

impl Driver {
    /// What the node is doing to get its data, if anything.
    #[must_use]
    pub fn slow_phase(&self) -> Option<SlowPhase> {
        *self.status.slow_phase.lock()
    }

    /// Replaces or ends `old`, which the caller has reported before. Any other trouble takes precedence, and stays.
    pub fn replace_trouble(&self, old: Option<&Trouble>, new: Option<&Trouble>) {
        self.status.role.send_if_modified(|view| {
            let current = view.trouble.as_ref();
            let changes = current != new && (current.is_none() || current == old);
            if changes {
                view.trouble = new.cloned();
            }
            changes
        });
    }

    /// The node's role, as it changes.
    #[must_use]
    pub fn role(&self) -> watch::Receiver<RoleView> {
        self.status.role.subscribe()
    }

    /// What this node knows about its cluster.
    #[must_use]
    pub fn cluster(&self) -> Arc<ClusterView> {
        Arc::clone(&self.status.cluster.borrow())
    }

    /// On a primary: what the loss of members would cost now.
    #[must_use]
    pub fn survival(&self) -> Option<SurvivalFacts> {
        self.status.survival.lock().clone()
    }

    /// The format of the cluster. It rises before any other part of the node learns of a new one.
    #[must_use]
    pub fn format(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.status.format)
    }

    pub(super) fn timeouts(&self) -> Timeouts {
        Timeouts::of(self.status.cluster.borrow().configuration.as_ref())
    }

    /// Publishes the role and how long it is certain, where they changed.
    pub(super) fn publish(&self, inner: &DriverState) {
        let core = &inner.core;
        if let Some(store) = self.store() {
            store.set_full_replica(core.needed_full_replica().map(|node| node.0));
        }
        self.retention.release_unneeded(core.configuration(), self.now());
        self.status.publish_cluster(core);
        self.leadership.publish(core, &*self.env.clock);
        self.early_acks.publish(core, self.store(), &*self.env.clock);
        let (role, epoch_start, is_handing_over) = match core.role() {
            Role::Primary(state) if state.epoch_start() > Lsn::ZERO => {
                (RoleName::Primary, state.epoch_start(), state.is_handing_over())
            }
            Role::Primary(_) | Role::Candidate(_) => (RoleName::Candidate, Lsn::ZERO, false),
            Role::Following if self.settings.core_options.part == Part::Witness => {
                (RoleName::Witness, Lsn::ZERO, false)
            }
            Role::Following if self.store().is_some() => (RoleName::Replica, Lsn::ZERO, false),
            Role::Following => (RoleName::Joining, Lsn::ZERO, false),
        };
        let primary = if role == RoleName::Primary { core.myself() } else { core.follows().map(|(_, member)| member) };
        let primary_client_addr = primary.map(|m| m.client_addr.clone());
        let primary = primary.map(|m| m.node);
        let epoch = core.promise().epoch;
        // A replica can do its part when it has opened a stream. A witness has none.
        let is_well = match role {
            RoleName::Primary => true,
            RoleName::Witness => core.myself().is_some() && primary.is_some(),
            _ => false,
        };
        self.status.role.send_if_modified(|view| {
            let trouble = view.trouble.clone().filter(|_| !is_well);
            let new = RoleView { role, epoch, epoch_start, primary, primary_client_addr, is_handing_over, trouble };
            let changed = new != *view;
            if new.role != view.role || new.epoch != view.epoch {
                tracing::debug!(role = role.as_str(), epoch = epoch.0, primary = ?primary.map(|p| p.0), "role");
            }
            *view = new;
            changed
        });
    }
}
