//! How long the steps of an election may take (R41).
//!
//! A node stores each vote and each configuration with two syncs, and answers nothing meanwhile. So an election takes as long as
//! the disks need. The timeout decides only when nodes try again: read leases and the tally do not depend on it.

use std::time::Duration;

use super::{Core, Role};

/// The longest time for a sync at which a failover is promised. A node that stores a configuration is silent for two syncs, and
/// the others take it for gone after a second.
pub const SYNC_TIME_MAX: Duration = Duration::from_millis(400);
/// The upper limit of the election timeout.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The syncs that the timeout allows for. The longest step has seven: a voter stores its vote, and the winner begins a timeline.
const SYNCS: u32 = 8;

impl Core {
    /// Whether the disk of this node is too slow for an election.
    pub(super) fn is_slow(&self) -> bool {
        self.facts.sync_time > SYNC_TIME_MAX
    }

    /// The time for each step of the election for this node's epoch: the votes, the first heartbeat, and the confirmation.
    pub(super) fn election_timeout(&self) -> Duration {
        let elections = self.elections_without_commit();
        // If a planned election fails, another node than the chosen one may win the next. So it allows for slow disks at once.
        let is_planned = elections > 0 && self.planned_epoch == self.promise.epoch;
        self.timeout_after(elections.saturating_sub(1), if is_planned { SYNC_TIME_MAX } else { Duration::ZERO })
    }

    /// The time that a node leaves to a rival before it begins the next election (R19).
    pub(super) fn election_turn(&self) -> Duration {
        self.timeout_after(self.elections_without_commit(), Duration::ZERO) / 2
    }

    /// Counts the elections since the last commit by their epochs, so that all nodes agree, also after a restart.
    fn elections_without_commit(&self) -> u64 {
        // An epoch commits its first record together with its first confirmation.
        let confirmed = self.configuration().filter(|c| c.confirmed).map(|c| c.id.epoch).unwrap_or_default();
        self.promise.epoch.0.saturating_sub(self.committed.epoch.max(confirmed).0)
    }

    fn timeout_after(&self, failures: u64, sync_time_min: Duration) -> Duration {
        let for_own_disk = SYNCS * self.facts.sync_time.max(sync_time_min);
        (2 * self.timeouts().read_lease * (1 << failures.min(4))).max(for_own_disk).min(ELECTION_TIMEOUT_MAX)
    }

    /// The silence after which a replica gives up its primary (R16), and a primary its voters (R17). It is longer while nodes may
    /// be storing a configuration.
    pub(super) fn silence_timeout(&self) -> Duration {
        let is_stored = match self.role {
            Role::Primary(_) => self.is_change_complete(),
            _ => self.configuration().is_none_or(|c| c.confirmed),
        };
        if is_stored { self.timeouts().timeout } else { self.timeouts().timeout.max(self.election_timeout()) }
    }

    /// Notes that the driver has carried out a [`Save`](super::Effect::Save). A primary could neither ask nor listen
    /// meanwhile, so that time does not count against the other nodes.
    pub fn note_saved(&mut self, now: Duration) {
        let took = now.saturating_sub(self.facts.now);
        self.facts.now += took;
        if let Role::Primary(state) = &mut self.role {
            state.postpone_timeouts(took);
        }
    }

    /// The primary or the candidate that this node has voted for has ended or given up.
    pub(super) fn on_primary_gone(&mut self) {
        self.primary_heard_at = None;
        // The news can be about an earlier primary, so a candidate keeps the shortest timeout.
        self.pre_vote.wait_at_most_until(self.facts.now + 2 * self.timeouts().read_lease);
    }
}
