//! The leases of a client, so that it can revoke all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

/// The end of a lease, as time of [`clock::now`](crate::clock::now).
pub(crate) type LeaseDeadline = Arc<watch::Sender<Duration>>;

/// The leases that a client keeps alive or revokes, by ID.
#[derive(Debug, Default)]
pub(crate) struct LeaseRegistry(Mutex<BTreeMap<u64, LeaseDeadline>>);

impl LeaseRegistry {
    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<u64, LeaseDeadline>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
