//! The timeouts of the protocol. The configuration chooses one of three sets, by the distance between the voters.
//!
//! While the set changes, nodes hold different ones. A voter grants a read lease, and waits after a restart, by the
//! configuration on its disk. So a primary may count on a long lease only if the voter has no other set on its disk until the
//! lease ends.

use std::time::Duration;

use super::{Core, Role};
use crate::configuration::Configuration;
use crate::policy::Distance;

/// The heartbeat interval and the timeouts, which depend on the distance between the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Interval between the messages of an idle primary.
    pub heartbeat: Duration,
    /// How long a voter promises not to vote for another candidate; also the unit of waiting in elections.
    pub read_lease: Duration,
    /// Time without messages after which a node counts as gone.
    pub timeout: Duration,
}

impl Timeouts {
    /// The shortest timeouts, for voters on one site. Every cluster starts with them.
    pub const SITE: Self = Self::millis(50, 250, 1000);
    /// The timeouts for voters on one continent.
    pub const CONTINENT: Self = Self::millis(100, 600, 2000);
    /// The longest timeouts, for voters on several continents.
    pub const WORLD: Self = Self::millis(150, 1500, 3000);

    const fn millis(heartbeat: u64, read_lease: u64, timeout: u64) -> Self {
        Self {
            heartbeat: Duration::from_millis(heartbeat),
            read_lease: Duration::from_millis(read_lease),
            timeout: Duration::from_millis(timeout),
        }
    }

    /// The timeouts of a node that holds this configuration.
    #[must_use]
    pub fn of(configuration: Option<&Configuration>) -> Self {
        match configuration.map(|c| c.rule.policy.distance) {
            None | Some(Distance::Site) => Self::SITE,
            Some(Distance::Continent) => Self::CONTINENT,
            Some(Distance::World) => Self::WORLD,
        }
    }
}

impl Core {
    /// The timeouts of the configuration that this node holds.
    #[must_use]
    pub fn timeouts(&self) -> Timeouts {
        Timeouts::of(self.configuration())
    }

    /// The time before which this node needs no [tick](super::Event::Tick). Any event can change it.
    ///
    /// Ticks pause only while all heartbeats and replies arrive on time, and nothing is in progress. So they have resumed long before
    /// a timeout ends.
    #[must_use]
    pub fn quiet_until(&self) -> Duration {
        let read_lease = self.timeouts().read_lease;
        let late_at = |heard: Option<Duration>| heard.map_or(Duration::ZERO, |at| at + read_lease);
        match (&self.role, self.configuration()) {
            (Role::Following, _) if self.deferred_vote.is_none() => late_at(self.primary_heard_at),
            // With `max_lag`, each tick proves that the next record is younger.
            (Role::Primary(state), Some(configuration))
                if configuration.confirmed
                    && !state.is_handing_over()
                    && !self.acknowledges_early()
                    && self.facts.sync_age < read_lease =>
            {
                let others = configuration.all_members().filter(|m| m.disk != self.me.disk);
                let heard = others.map(|m| state.peers.get(&m.disk).and_then(|peer| peer.last_heard_at));
                heard.map(late_at).fold(state.heartbeat_at, Duration::min)
            }
            _ => Duration::ZERO,
        }
    }
}
