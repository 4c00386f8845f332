//! What this node can prove about its reads: that it is still the only primary, or how old its data can be.
//!
//! Reads ask this without the core's lock, which is held during syncs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_engine::clock::Clock;
use tokio::sync::watch;

use super::planted::{Bug, planted};
use super::{Driver, RoleName};
use crate::core::{Core, LeadershipProof};

/// The core's newest proof that this node leads.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    proof: watch::Sender<LeadershipProof>,
    /// [`Driver::led_until`] at the last change of `proof`, in microseconds.
    led_until_us: AtomicU64,
}

impl Leadership {
    pub(super) fn publish(&self, core: &Core, clock: &dyn Clock) {
        let proof = core.leadership();
        if self.proof() != proof {
            self.led_until_us.store(u64::try_from(self.led_until(clock).as_micros()).unwrap_or(0), Ordering::Relaxed);
            self.proof.send_replace(proof);
        }
    }

    fn proof(&self) -> LeadershipProof {
        *self.proof.borrow()
    }

    fn led_until(&self, clock: &dyn Clock) -> Duration {
        let proof = self.proof();
        let earlier = Duration::from_micros(self.led_until_us.load(Ordering::Relaxed));
        proof.proved.max(proof.read_lease_until).min(clock.monotonic()).max(earlier)
    }
}

impl Driver {
    /// A moment that [`Driver::is_fresh`] refers to.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.env.clock.monotonic()
    }

    /// Whether no other primary can have existed when a read arrived at `arrived`. Every election needs one of the nodes that have
    /// answered a later heartbeat, or whose read leases still hold (R21).
    #[must_use]
    pub fn is_fresh(&self, arrived: Duration) -> bool {
        let proof = self.leadership.proof();
        proof.proved >= arrived || self.has_read_lease(proof.read_lease_until)
    }

    /// Whether this node is a primary that can answer reads, and enough nodes have answered a heartbeat that is younger than
    /// `age`. Read leases do not count.
    #[must_use]
    pub fn was_followed_within(&self, age: Duration) -> bool {
        let proved = self.leadership.proof().proved;
        !proved.is_zero() && self.now().saturating_sub(proved) < age && self.data_age().is_some()
    }

    /// The last monotonic time at which this node is known to have been the only primary of its timeline. Zero if it never was.
    #[must_use]
    pub fn led_until(&self) -> Duration {
        self.leadership.led_until(&*self.env.clock)
    }

    /// Whether the other nodes still keep their promise not to vote, which ends at `until`.
    fn has_read_lease(&self, until: Duration) -> bool {
        self.settings.read_leases && (self.env.clock.monotonic() < until || planted(Bug::EndlessReadLease))
    }

    /// Waits until [`Driver::is_fresh`] holds. With read leases that is at once; without them it takes one round of messages.
    pub async fn until_fresh(&self, arrived: Duration) {
        let mut proof = self.leadership.proof.subscribe();
        while !self.is_fresh(arrived) {
            if proof.changed().await.is_err() {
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
            let role = self.status.role();
            (role.role == RoleName::Primary, role.epoch_start)
        };
        if is_primary {
            let proof = self.leadership.proof();
            let led_until = if self.has_read_lease(proof.read_lease_until) { now } else { proof.proved };
            let until = self.early_acks.applied_until(applied, led_until);
            // Before the first record of its epoch, a primary does not know what its predecessor committed.
            return (applied >= epoch_start && !until.is_zero()).then(|| now.saturating_sub(until));
        }
        self.freshness.current_at(applied).map(|at| now.saturating_sub(at))
    }

    /// Returns the last time for which this node can prove that it followed a working primary. All writes that were
    /// acknowledged before are applied.
    #[must_use]
    pub fn followed_until(&self) -> Option<Duration> {
        let applied = self.store()?.applied().get();
        self.freshness.current_at(applied)
    }
}
