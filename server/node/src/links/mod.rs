//! Links between clusters that all accept writes.
//!
//! A link only reads: the primary follows the log of the other cluster (`serve`), and writes what it finds into its own log
//! (`pull`, `record`). Every value has a stamp (`service::stamps`), and `decide` chooses between two states of a key. If the log does not reach
//! back far enough, the clusters compare their keys (`compare`). The changes, what was seen, and the position in the other log
//! must always be in the same record. A cluster that may have forgotten some of its writes draws a new origin (`origin`).

use parking_lot::Mutex;

mod admin;
mod compare;
mod conflicts;
mod decide;
mod held;
mod merge;
mod message;
mod origin;
mod pull;
mod readers;
mod record;
mod serve;
#[cfg(test)]
mod simulation;
mod status;
mod stored;
mod unstamped;
mod upkeep;
mod version_vectors;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mainstay_engine::Lsn;
use mainstay_engine::log::Slot;
use mainstay_proto::v1::{LinkComparison, LinkPosition, LinkState};
use mainstay_replication::driver::Driver;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::service::Service;
pub use admin::JoinPlan;
pub use pull::Puller;
pub use stored::{Link, StoredLinks};

/// Version of the protocol between clusters.
const VERSION: u32 = 1;

/// Creates, serves and maintains the links of a node's cluster.
#[derive(Debug)]
pub struct LinkManager {
    service: Service,
    driver: Arc<Driver>,
    /// The stored links, as of the last poll.
    known: watch::Sender<Arc<StoredLinks>>,
    /// Asks for `known` to be read again now.
    changed: Notify,
    tombstones: AtomicU64,
    /// The number of calls that other clusters have made.
    calls: AtomicU64,
    /// The progress of each link, by its ID.
    progress: Mutex<BTreeMap<u64, LinkProgress>>,
    /// The slots that retain the log which the other clusters have not read, by the ID of the link.
    slots: Mutex<BTreeMap<u64, Slot>>,
}

/// The state of a link on the primary.
#[derive(Clone, Debug, Default)]
struct LinkProgress {
    /// How far this cluster has read. It can be ahead of the stored position, if nothing had to be written since.
    position: Option<LinkPosition>,
    /// Set while this cluster is not pulling.
    down: Option<Outage>,
    caught_up: Option<Instant>,
    clock_difference_ms: Option<i64>,
    wants_comparison: bool,
    comparison: Option<LinkComparison>,
    pulled: u64,
    conflicts: u64,
    readers: readers::LinkReaders,
    /// The first record that may have replaced one which the other cluster has read, until that cluster has reported again.
    doubted_from: Option<Lsn>,
}

/// Since when a cluster has not been pulling, and why.
#[derive(Clone, Debug)]
struct Outage {
    since: Instant,
    why: String,
}

impl LinkProgress {
    /// The state of the other cluster, as far as this one has read.
    fn linked<'a>(&'a self, link: &'a Link) -> Option<&'a LinkState> {
        self.position.as_ref().unwrap_or(&link.position).state.as_ref()
    }

    /// The last call of the other cluster.
    fn reader(&self, link: &Link) -> Option<&readers::LinkReader> {
        self.readers.linked(self.linked(link))
    }
}

impl LinkManager {
    /// Creates a link manager. It does nothing until [`Self::watch_links`] and [`Self::while_primary`] run.
    #[must_use]
    pub fn new(service: Service, driver: Arc<Driver>) -> Self {
        Self {
            service,
            driver,
            slots: Mutex::default(),
            known: watch::Sender::default(),
            changed: Notify::new(),
            tombstones: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            progress: Mutex::default(),
        }
    }

    fn with_all_progress<T>(&self, with: impl FnOnce(&mut BTreeMap<u64, LinkProgress>) -> T) -> T {
        with(&mut self.progress.lock())
    }

    fn progress<T>(&self, link: u64, with: impl FnOnce(&mut LinkProgress) -> T) -> T {
        self.with_all_progress(|all| with(all.entry(link).or_default()))
    }
}
