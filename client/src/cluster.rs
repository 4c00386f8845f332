//! The cluster that a client belongs to.
//!
//! Each answer of a node names the node's cluster and timeline in a header. The client remembers the first cluster, and
//! follows its newest timeline. It sends the same header with each call, so that a node of another cluster or timeline
//! rejects the call. Nodes of the first releases know no such header.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::Status;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use crate::error::{Error, ErrorClass};

/// The header. Its value is `CLUSTER/TIMELINE/START`, where `START` is the time when the timeline began.
const HEADER: &str = "mainstay-cluster";
/// The code of an error that means that a node belongs to another cluster or timeline.
pub(crate) const WRONG_CLUSTER: &str = "WRONG_CLUSTER";

/// Orders the primaries of a cluster: first by the start of the timeline, then by the epoch. An older timeline may reach
/// higher epochs, if its nodes return after the cluster was restored elsewhere.
///
/// The upper half is the start of the timeline, and the lower half is the epoch.
pub(crate) type PrimaryRank = u128;

fn rank_in(timeline_start: u64, epoch: u64) -> PrimaryRank {
    PrimaryRank::from(timeline_start) << 64 | PrimaryRank::from(epoch)
}

/// Returns when the timeline of a primary began.
pub(crate) const fn timeline_start_of(rank: PrimaryRank) -> u64 {
    (rank >> 64) as u64
}

/// Returns the epoch of a primary.
pub(crate) const fn epoch_of(rank: PrimaryRank) -> u64 {
    rank as u64
}

/// Returns the rank of another epoch on the same timeline.
pub(crate) fn with_epoch(rank: PrimaryRank, epoch: u64) -> PrimaryRank {
    rank_in(timeline_start_of(rank), epoch)
}

/// Returns the cluster that an answer names.
pub(crate) fn cluster_of(answer: &MetadataMap) -> Option<String> {
    answer.get(HEADER).and_then(ClusterIdentity::parse).map(|node| node.id)
}

#[derive(Debug)]
struct ClusterIdentity {
    header: MetadataValue<Ascii>,
    id: String,
    timeline: String,
    start: u64,
}

impl ClusterIdentity {
    fn parse(header: &MetadataValue<Ascii>) -> Option<Self> {
        let mut parts = header.to_str().ok()?.split('/');
        let id = parts.next()?.to_owned();
        let timeline = parts.next()?.to_owned();
        let start = parts.next()?.parse().ok()?;
        Some(Self { header: header.clone(), id, timeline, start })
    }
}

/// The cluster and the timeline that a client uses, as soon as it knows them.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownCluster {
    known: Arc<Mutex<Option<ClusterIdentity>>>,
    /// Start of the known timeline, or 0.
    start: Arc<AtomicU64>,
    /// The addresses that the client knows only as those of members. Another timeline there may be a test restore.
    learned: Arc<Mutex<BTreeSet<String>>>,
}

impl KnownCluster {
    fn known(&self) -> MutexGuard<'_, Option<ClusterIdentity>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The addresses whose answers never change the cluster or the timeline.
    pub(crate) fn learned(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the start of the known timeline, or 0 if none is known.
    pub(crate) fn start(&self) -> u64 {
        self.start.load(Ordering::Acquire)
    }

    pub(crate) fn id(&self) -> Option<String> {
        self.known().as_ref().map(|known| known.id.clone())
    }

    /// Returns the value of the header, if the cluster is known.
    pub(crate) fn header(&self) -> Option<MetadataValue<Ascii>> {
        self.known().as_ref().map(|known| known.header.clone())
    }

    /// Adds the header to a call.
    pub(crate) fn name(&self, call: &mut MetadataMap) {
        if let Some(header) = self.header() {
            call.insert(HEADER, header);
        }
    }

    /// Learns from the header of an answer.
    ///
    /// # Errors
    /// The node belongs to another cluster, or to a timeline that the client does not follow.
    pub(crate) fn check(&self, addr: &str, answer: &MetadataMap) -> Result<(), Error> {
        let Some(node) = answer.get(HEADER).and_then(ClusterIdentity::parse) else { return Ok(()) };
        let mut known = self.known();
        let text = match &*known {
            // The start may differ while a timeline is new.
            Some(ours) if (&ours.id, &ours.timeline) == (&node.id, &node.timeline) => return Ok(()),
            Some(ours) if ours.id != node.id => {
                let ours = &ours.id;
                format!("{addr} belongs to cluster {}, but this client uses cluster {ours}", node.id)
            }
            Some(ours) if ours.start >= node.start => {
                format!("{addr} has an old timeline of this cluster, which was restored or promoted elsewhere")
            }
            _ if self.learned().contains(addr) => format!("{addr} is no longer a member of this client's cluster"),
            _ => {
                self.start.store(node.start, Ordering::Release);
                *known = Some(node);
                return Ok(());
            }
        };
        Err(Error::new(ErrorClass::NotExecuted, WRONG_CLUSTER, text))
    }

    /// Learns from the header of a failed call. A node that rejects it may have a newer timeline.
    pub(crate) fn learn(&self, addr: &str, failed: &Status) {
        let _ = self.check(addr, failed.metadata());
    }

    /// Returns the rank of the primary of `epoch` on the current timeline.
    pub(crate) fn rank(&self, epoch: u64) -> PrimaryRank {
        rank_in(self.start(), epoch)
    }

    /// Returns the lowest rank of the current timeline, if the answer names that timeline.
    pub(crate) fn rank_of(&self, answer: &MetadataMap) -> Option<PrimaryRank> {
        let node = answer.get(HEADER).and_then(ClusterIdentity::parse)?;
        self.known()
            .as_ref()
            .filter(|ours| ours.id == node.id && ours.timeline == node.timeline)
            .map(|ours| rank_in(ours.start, 0))
    }

    pub(crate) fn forget(&self) {
        let mut known = self.known();
        self.start.store(0, Ordering::Release);
        *known = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(value: &'static str) -> MetadataMap {
        let mut map = MetadataMap::new();
        map.insert(HEADER, MetadataValue::from_static(value));
        map
    }

    #[test]
    fn a_client_keeps_its_cluster_and_follows_the_newest_timeline() {
        let cluster = KnownCluster::default();
        let accepts = |value| cluster.check("node", &header(value)).is_ok();
        assert!(cluster.check("old node", &MetadataMap::new()).is_ok());
        assert!(accepts("a/1/10") && accepts("a/1/9") && accepts("a/1/11"));
        assert!(!accepts("b/1/10") && !accepts("b/2/99"), "another cluster");
        let before = cluster.rank(7);
        assert!(accepts("a/2/20"), "a newer timeline");
        assert!(!accepts("a/1/10"), "an older timeline");
        assert!(cluster.rank(1) > before);
        let mut call = MetadataMap::new();
        cluster.name(&mut call);
        assert_eq!(call.get(HEADER).unwrap(), "a/2/20");
        cluster.forget();
        assert!(accepts("b/1/10"));
    }
}
