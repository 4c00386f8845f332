//! Links between clusters that all accept writes.
//!
//! A link only reads: the primary follows the log of the other cluster (`serve`), and writes what it finds into its own log
//! (`copy`). Every value has a stamp (`stamp`), and `merge` decides between two states of a key. If the log does not reach
//! back far enough, the clusters compare their keys (`compare`). The copies, what was seen, and the position in the other log
//! must always be in the same record.

mod admin;
mod compare;
mod conflicts;
mod copy;
mod item;
pub mod merge;
mod serve;
#[cfg(test)]
mod simulation;
mod stamp;
mod status;
mod stored;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mainstay_proto::v1::{FollowReport, LinkComparison, LinkPosition};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use admin::Joining;
pub use copy::Copier;
pub(super) use stamp::{Clock, add_part, mark_expired};
pub use stored::{Known, Link};

/// Version of the protocol between clusters.
const VERSION: u32 = 1;

/// What a node keeps in memory about the links of its cluster.
#[derive(Debug)]
pub(super) struct Links {
    mode: stamp::CachedMode,
    /// What is stored, as of a moment ago.
    known: watch::Sender<Arc<Known>>,
    /// Asks for `known` to be read again now.
    changed: Notify,
    /// The LSN at which the cluster was last found not to be joining, or 0 if it is.
    joined_at: AtomicU64,
    /// The LSN of the last record with which this node began to join. Until `joined_at` reaches it, reads look up the state.
    joins_at: AtomicU64,
    markers: AtomicU64,
    /// By the ID of the link.
    live: Mutex<BTreeMap<u64, Live>>,
}

/// The state of a link on the primary.
#[derive(Clone, Debug, Default)]
struct Live {
    /// How far this cluster has read. It can be ahead of the stored position, if nothing had to be written since.
    position: Option<LinkPosition>,
    /// Since when this cluster does not read, and why.
    down: Option<(Instant, String)>,
    caught_up: Option<Instant>,
    clock_difference_ms: Option<i64>,
    wants_comparison: bool,
    comparison: Option<LinkComparison>,
    copied: u64,
    conflicts: u64,
    /// How far the other cluster has read.
    report: Option<FollowReport>,
    /// Number of the newest call of the other cluster. Older calls end.
    call: u64,
    is_read: bool,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            mode: stamp::CachedMode::default(),
            known: watch::Sender::default(),
            changed: Notify::new(),
            joined_at: AtomicU64::new(0),
            joins_at: AtomicU64::new(1),
            markers: AtomicU64::new(0),
            live: Mutex::default(),
        }
    }
}

impl Links {
    fn may_be_joining(&self) -> bool {
        self.joined_at.load(Ordering::Relaxed) < self.joins_at.load(Ordering::Relaxed)
    }

    fn all_live<T>(&self, with: impl FnOnce(&mut BTreeMap<u64, Live>) -> T) -> T {
        with(&mut self.live.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn live<T>(&self, link: u64, with: impl FnOnce(&mut Live) -> T) -> T {
        self.all_live(|all| with(all.entry(link).or_default()))
    }
}
