//! Notices that other nodes expect another disk at the address of this one.
//!
//! An empty node that gets such messages has lost its data, so it must not create a second cluster (R0).

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

use super::Driver;
use crate::core::Timeouts;

/// The messages that this node has received for another disk.
#[derive(Debug, Default)]
pub(super) struct MissedDisk {
    /// Address of a node that sent such a message while this node belonged to no cluster.
    by: watch::Sender<Option<String>>,
    /// Whether a replica has asked for the log of another disk. A hello has no address.
    has_hello: AtomicBool,
}

impl MissedDisk {
    pub(super) fn note_message(&self, from_addr: &str) {
        self.by.send_replace(Some(from_addr.to_owned()));
    }

    pub(super) fn note_hello(&self) {
        self.has_hello.store(true, Ordering::Relaxed);
    }
}

impl Driver {
    /// Address of a node that expects another disk at the address of this one. This node belongs to no cluster yet, so its
    /// data is gone.
    #[must_use]
    pub fn missed_by(&self) -> Option<String> {
        self.missed.by.borrow().clone()
    }

    /// If a replica still takes this node for its primary, waits until [`Driver::missed_by`] names a node. Such a replica sends its
    /// address only after its timeout.
    pub async fn until_missed_by_is_known(&self) {
        if self.missed.has_hello.load(Ordering::Relaxed) {
            let mut missed_by = self.missed.by.subscribe();
            let _ = tokio::time::timeout(2 * Timeouts::WORLD.timeout, missed_by.wait_for(Option::is_some)).await;
        }
    }
}
