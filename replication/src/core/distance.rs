//! The primary measures how far the voters are, and chooses the timeouts of the cluster (R34).
//!
//! A busy machine or a slow disk makes some round trips long; distance makes all of them long. So only the shortest of many
//! round trips counts.

use std::time::Duration;

use super::{Core, Role, omits};
use crate::policy::Distance;
use crate::rule::{DiskId, NodeId, Part};

/// A measurement takes at least this long.
const WINDOW: Duration = Duration::from_secs(5);
/// A measurement has at least this many round trips.
const SAMPLES: u32 = 20;
/// Round trips from which the timeouts for a continent, and for the world, are chosen.
const LONGER_FROM: [Duration; 2] = [Duration::from_millis(40), Duration::from_millis(150)];
/// Round trips below which shorter timeouts return. The gap keeps the timeouts steady for a network near a limit.
const SHORTER_BELOW: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(110)];

/// The round trips of the heartbeats to one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RoundTrips {
    /// The shortest round trip of the last complete measurement.
    measured: Option<Duration>,
    current: Option<Measurement>,
    samples: u32,
    /// When the last reply arrived that counted as a sample.
    counted_at: Duration,
}

/// A measurement that is not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Measurement {
    began: Duration,
    /// The shortest round trip so far. Longer ones show a busy node, and not the distance.
    shortest: Duration,
}

impl RoundTrips {
    fn note(&mut self, sent: Duration, now: Duration, omits_shortest: bool) {
        let took = now.saturating_sub(sent);
        let Measurement { began, shortest } = self.current.get_or_insert(Measurement { began: now, shortest: took });
        *shortest = if omits_shortest { took } else { took.min(*shortest) };
        // A node that was paused answers many old heartbeats at once. They are one sample.
        if sent >= self.counted_at {
            self.samples += 1;
            self.counted_at = now;
        }
        if self.samples >= SAMPLES && now.saturating_sub(*began) >= WINDOW {
            self.measured = Some(*shortest);
            self.current = None;
            self.samples = 0;
        }
    }
}

fn distance(round_trip: Duration, [continent, world]: [Duration; 2]) -> Distance {
    if round_trip >= world {
        Distance::World
    } else if round_trip >= continent {
        Distance::Continent
    } else {
        Distance::Site
    }
}

impl Core {
    /// Notes that a node has answered the heartbeat that was sent at `sent`.
    pub(super) fn note_round_trip(&mut self, disk: DiskId, sent: Duration) {
        let omits_shortest = omits!(self, ShortestRoundTrip);
        if let Role::Primary(state) = &mut self.role
            && let Some(peer) = state.peers.get_mut(&disk)
        {
            peer.round_trips.note(sent, self.facts.now, omits_shortest);
        }
    }

    /// The round trips that a primary has measured to the members.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return Vec::new() };
        rule.members.iter().filter_map(|m| Some((m.node, state.peers.get(&m.disk)?.round_trips.measured?))).collect()
    }

    /// Proposes the timeouts that fit the farthest voter.
    pub(super) fn adjust_timeouts(&mut self) {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.changeable_rule()) else { return };
        let voters = rule.members.iter().filter(|m| matches!(m.part, Part::Voter | Part::Witness));
        let others = voters.filter(|m| m.disk != self.me.disk);
        let round_trips = others.map(|m| state.peers.get(&m.disk).and_then(|p| p.round_trips.measured));
        let farthest = round_trips.clone().flatten().max().unwrap_or_default();
        // A voter that is down may be the far one.
        let knows_all = round_trips.clone().all(|measured| measured.is_some()) || omits!(self, AllRoundTrips);
        let limits = if omits!(self, SteadyTimeouts) { LONGER_FROM } else { SHORTER_BELOW };
        let at_most = if knows_all { distance(farthest, limits) } else { Distance::World };
        let fitting = rule.policy.distance.clamp(distance(farthest, LONGER_FROM), at_most);
        if fitting != rule.policy.distance {
            // If it is refused now, the next tick tries again.
            let _ = self.propose(|rule| rule.policy.distance = fitting);
        }
    }
}
