//! What a node is and knows, for clients, `status` and the metrics. Reading it never waits for the disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};
use tokio::sync::watch;

use super::freshness::FreshnessTracker;
use super::planted::{Bug, planted};
use super::{Driver, DriverState, Trouble};
use crate::configuration::Configuration;
use crate::core::{Role, Timeouts};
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

/// What the primary knows about one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// Whether its stream is up.
    pub connected: bool,
    /// The last LSN on the replica's disk.
    pub durable: Lsn,
    /// The last LSN that is visible on the replica.
    pub applied: Lsn,
    /// The log after its last transfer of the data was released before it had caught up, so it must fetch again. This repeats
    /// until more log is retained, the transfer is faster, or clients write less.
    pub needs_another_transfer: bool,
}

impl Driver {
    /// The node's role, as it changes.
    #[must_use]
    pub fn role(&self) -> watch::Receiver<RoleView> {
        self.role.subscribe()
    }

    /// What this node knows about its cluster.
    #[must_use]
    pub fn cluster(&self) -> Arc<ClusterView> {
        Arc::clone(&self.cluster.borrow())
    }

    /// On a primary: what the loss of members would cost now.
    #[must_use]
    pub fn survival(&self) -> Option<SurvivalFacts> {
        self.survival.lock().clone()
    }

    /// The format of the cluster. It rises before any other part of the node learns of a new one.
    #[must_use]
    pub fn format(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.format)
    }

    pub(super) fn timeouts(&self) -> Timeouts {
        Timeouts::of(self.cluster.borrow().configuration.as_ref())
    }

    /// Address of a node that expects another disk at the address of this one. This node belongs to no cluster yet, so its
    /// data is gone.
    #[must_use]
    pub fn missed_by(&self) -> Option<String> {
        self.missed_by.borrow().clone()
    }

    /// If a replica still takes this node for its primary, waits until [`Driver::missed_by`] names a node. Such a replica sends its
    /// address only after its timeout.
    pub async fn until_missed_by_is_known(&self) {
        if self.is_missed.load(Ordering::Relaxed) {
            let mut missed_by = self.missed_by.subscribe();
            let _ = tokio::time::timeout(2 * Timeouts::WORLD.timeout, missed_by.wait_for(Option::is_some)).await;
        }
    }

    /// What a primary knows about its replicas.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerProgress> {
        let peers = self.peers.lock();
        peers.iter().map(|(node, streams)| (*node, streams.progress.clone())).collect()
    }

    pub(super) fn publish_leadership(&self, inner: &DriverState) {
        let leadership = inner.core.leadership();
        if *self.leadership.borrow() != leadership {
            self.led_until_us.store(u64::try_from(self.led_until().as_micros()).unwrap_or(0), Ordering::Relaxed);
            self.leadership.send_replace(leadership);
        }
    }

    /// Publishes the role and how long it is certain, where they changed.
    pub(super) fn publish(&self, inner: &DriverState) {
        let core = &inner.core;
        if let Some(store) = self.store() {
            store.set_full_replica(core.needed_full_replica().map(|node| node.0));
        }
        self.release_unneeded_log(core.configuration());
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
        self.publish_leadership(inner);
        self.publish_early_acks(core);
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
        self.role.send_if_modified(|view| {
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

    /// A moment that [`Driver::is_fresh`] refers to.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.env.clock.monotonic()
    }

    /// Whether no other primary can have existed when a read arrived at `arrived` (R21).
    #[must_use]
    pub fn is_fresh(&self, arrived: Duration) -> bool {
        let leadership = *self.leadership.borrow();
        leadership.proved >= arrived || self.has_read_lease(leadership.read_lease_until)
    }

    /// Whether this node is a primary that can answer reads, and enough nodes have answered a heartbeat that is younger than
    /// `age`. Read leases do not count.
    #[must_use]
    pub fn was_followed_within(&self, age: Duration) -> bool {
        let proved = self.leadership.borrow().proved;
        !proved.is_zero() && self.now().saturating_sub(proved) < age && self.data_age().is_some()
    }

    /// The last monotonic time at which this node is known to have been the only primary of its timeline. Zero if it never was.
    #[must_use]
    pub fn led_until(&self) -> Duration {
        let leadership = *self.leadership.borrow();
        let earlier = Duration::from_micros(self.led_until_us.load(Ordering::Relaxed));
        leadership.proved.max(leadership.read_lease_until).min(self.now()).max(earlier)
    }

    /// Whether the other nodes still keep their promise not to vote, which ends at `until`.
    fn has_read_lease(&self, until: Duration) -> bool {
        self.settings.read_leases && (self.env.clock.monotonic() < until || planted(Bug::EndlessReadLease))
    }

    /// Waits until [`Driver::is_fresh`] holds. With read leases that is at once; without them it takes one round of messages.
    pub async fn until_fresh(&self, arrived: Duration) {
        let mut leadership = self.leadership.subscribe();
        while !self.is_fresh(arrived) {
            if leadership.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Returns an upper bound for the age of the applied data: no write is missing that was acknowledged before. `None` if
    /// this node cannot prove any bound.
    #[must_use]
    pub fn data_age(&self) -> Option<Duration> {
        let applied = self.store()?.applied().get();
        let now = self.now();
        let (is_primary, epoch_start) = {
            let role = self.role.borrow();
            (role.role == RoleName::Primary, role.epoch_start)
        };
        if is_primary {
            // Before the first record of its epoch, a primary does not know what its predecessor committed.
            let leadership = *self.leadership.borrow();
            let until = if self.has_read_lease(leadership.read_lease_until) { now } else { leadership.proved };
            let until = until.min(self.applied_until(applied));
            return (applied >= epoch_start && !until.is_zero()).then(|| now.saturating_sub(until));
        }
        self.freshness(|f| f.current_at(applied)).map(|at| now.saturating_sub(at))
    }

    /// Returns the last time for which this node can prove that it followed a working primary. All writes that were
    /// acknowledged before are applied.
    #[must_use]
    pub fn followed_until(&self) -> Option<Duration> {
        let applied = self.store()?.applied().get();
        self.freshness(|f| f.current_at(applied))
    }

    pub(super) fn freshness<T>(&self, f: impl FnOnce(&mut FreshnessTracker) -> T) -> T {
        f(&mut self.freshness.lock())
    }
}
