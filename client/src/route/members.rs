//! The members of the cluster, which a client learns from its primary. So one endpoint is enough to survive a failover.
//!
//! The cluster's own addresses may be out of reach for the client, or lead to other nodes there, such as a test restore on the same
//! machine. So members are asked after the endpoints, count only with the client's cluster and timeline, and cause no errors.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataMap;

use super::{KnownNode, Router, SILENCE, plain};
use crate::cluster::{PrimaryRank, WRONG_CLUSTER, cluster_of};
use crate::error::{Error, ErrorClass, Result};

/// Maximum number of members that a client remembers.
const MEMBERS_MAX: usize = 32;
/// Time after which a client that makes calls asks its primary for the members again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Members {
    /// They get a connection only when the client looks for a primary. Most programs never do that twice.
    addrs: Mutex<Vec<String>>,
    created: Instant,
    /// Number of intervals from `created` to the last refresh.
    refreshes: AtomicU64,
}

impl Members {
    pub(super) fn new() -> Self {
        Self { addrs: Mutex::default(), created: Instant::now(), refreshes: AtomicU64::new(0) }
    }

    pub(super) fn addrs(&self) -> MutexGuard<'_, Vec<String>> {
        self.addrs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Router {
    /// Takes the other members from the answer of the primary at `addr`, unless the client knows a newer one.
    pub(super) fn set_members(&self, addr: &str, rank: PrimaryRank, others: &[String]) {
        if rank < self.primary.borrow().rank {
            return;
        }
        let all = std::iter::once(addr).chain(others.iter().map(String::as_str));
        *self.members.addrs() = all.take(MEMBERS_MAX).map(plain).collect();
    }

    /// Adds a primary that only a member has named. It has to say so itself.
    pub(super) fn add_member(self: &Arc<Self>, addr: &str) {
        let addr = plain(addr);
        let mut addrs = self.members.addrs();
        if addrs.len() < MEMBERS_MAX && !addrs.contains(&addr) {
            addrs.push(addr);
            drop(addrs);
            self.ask_all();
        }
    }

    /// Makes the known nodes agree with the list of members.
    pub(super) fn connect_members(&self) {
        let addrs = self.members.addrs().clone();
        let mut nodes = self.nodes();
        nodes.retain(|addr, node| !node.is_learned || addrs.contains(addr));
        for addr in addrs {
            if !nodes.contains_key(&addr)
                && let Ok(pipeline) = self.connect(&addr)
            {
                nodes.insert(addr, KnownNode { is_learned: true, ..KnownNode::new(pipeline, self.certificates()) });
            }
        }
        let learned = nodes.iter().filter(|(_, node)| node.is_learned).map(|(addr, _)| addr.clone());
        *self.cluster().learned() = learned.collect();
    }

    /// Lets a node count like an endpoint, because an endpoint has named it as the primary.
    pub(super) fn trust(&self, addr: &str) {
        if let Some(node) = self.nodes().get_mut(addr) {
            node.is_learned = false;
            self.cluster().learned().remove(addr);
        }
    }

    /// Asks the primary again from time to time. Otherwise, a client would miss the members that replace the ones that it knows.
    pub(crate) fn refresh_members(self: &Arc<Self>, primary: &str, now: Instant) {
        let due = now.saturating_duration_since(self.members.created).as_secs() / REFRESH_INTERVAL.as_secs();
        if self.members.refreshes.load(Ordering::Relaxed) < due {
            self.members.refreshes.store(due, Ordering::Relaxed);
            if let Some(node) = self.nodes().get_mut(primary) {
                self.start_asking(primary, node);
            }
        }
    }

    /// Whether the client knows this node only as a member.
    pub(super) fn is_learned(&self, addr: &str) -> bool {
        self.nodes().get(addr).is_none_or(|node| node.is_learned)
    }

    /// Gives the endpoints a head start over a member that has never answered. Returns whether to ask the node at all.
    pub(super) async fn wait_for_turn(&self, addr: &str) -> bool {
        if self.nodes().get(addr).is_some_and(KnownNode::counts) {
            return true;
        }
        let have_endpoints_failed = timeout(SILENCE, self.unreachable(1)).await.is_ok();
        have_endpoints_failed || self.is_awaited(addr)
    }

    /// Checks the cluster that an answer names. A member must name it, because a node without data could belong to any cluster.
    pub(super) fn check_cluster(&self, addr: &str, answer: &MetadataMap) -> Result<()> {
        if self.is_learned(addr) && cluster_of(answer).is_none() {
            return Err(Error::new(ErrorClass::NotExecuted, WRONG_CLUSTER, format!("{addr} has no data")));
        }
        self.cluster().check(addr, answer)
    }
}
