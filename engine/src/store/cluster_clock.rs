//! The clock of the cluster, which gives records their commit timestamps.
//!
//! It continues with the monotonic clock of whichever node is the primary, so that a failover neither ends locks and
//! sessions early nor lets them last longer. Wall clocks only steer it: it moves toward a target by at most 0.1 %. Only an
//! operator can let it run 10 % slow, until it is no longer ahead.
//!
//! The clock of a [`Db`](crate::Db) also follows its wall clock forward at once. It has no other node to ask, and a machine without
//! a battery starts in the past.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use super::Store;
use crate::clock::Clock;
use crate::lsn::{CommitTs, Position};

/// The clock runs faster or slower than the monotonic clock by at most 1/1000, until it agrees with its target.
const SLEW: u32 = 1000;
/// A clock that is being corrected runs slower by 1/10.
const SLOWDOWN: u32 = 10;
/// A store without a target from outside reads its wall clock this often.
const WALL_PERIOD: Duration = Duration::from_secs(1);

/// A time since the Unix epoch, and the reading of the monotonic clock at that moment.
#[derive(Clone, Copy, Debug)]
struct Reading {
    time: Duration,
    at: Duration,
}

impl Reading {
    fn new(time: CommitTs, at: Duration) -> Self {
        Self { time: Duration::from_micros(time.0), at }
    }

    /// Extrapolates the time to the monotonic reading `at`.
    fn later(&self, at: Duration) -> Duration {
        self.time.saturating_add(at.saturating_sub(self.at))
    }
}

/// The time of the cluster as this node knows it. All moments (`at`) are readings of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// `None` while the time of the cluster is not known.
    now: Option<Reading>,
    target: Option<Reading>,
    /// Whether the target came from outside, and not from this node's wall clock.
    is_steered: bool,
    /// Whether the clock is never behind this node's wall clock.
    follows_wall: bool,
    /// Whether the clock runs slow until it has reached its target.
    is_slowed: bool,
    /// The clock has not run slow after this time.
    slowed_until: Duration,
}

impl ClusterClock {
    /// Whether the target is this node's wall clock, and must be read again.
    fn needs_wall(&self, at: Duration) -> bool {
        !self.is_steered && self.target.is_none_or(|t| at.saturating_sub(t.at) >= WALL_PERIOD)
    }

    /// Sets the time to move toward.
    fn set_target(&mut self, target: CommitTs, at: Duration) {
        // Until now, the clock has moved toward the previous target.
        self.read(at);
        self.target = Some(Reading::new(target, at));
    }

    fn set(&mut self, time: CommitTs, at: Duration) {
        self.now = Some(Reading::new(time, at));
    }

    /// Records that the cluster has reached this time. It may have done so a while ago.
    fn reached(&mut self, time: CommitTs, at: Duration) {
        if self.read(at).is_none_or(|now| now < time) {
            self.set(time, at);
        }
    }

    /// Returns the time of a clock that follows the wall clock. While it is ahead, it runs slower by 0.1 %.
    fn follow(&mut self, clocks: &dyn Clock) -> CommitTs {
        // In this order, a delay between the two readings cannot put the clock ahead.
        let Reading { time: wall, at } = Reading::new(clocks.wall(), clocks.monotonic());
        let slowed = |now: Reading| now.later(at).saturating_sub(at.saturating_sub(now.at) / SLEW);
        let time = self.now.map_or(wall, slowed).max(wall);
        self.now = Some(Reading { time, at });
        micros(time)
    }

    /// Returns the time if it is known.
    fn read(&mut self, at: Duration) -> Option<CommitTs> {
        let now = self.now?;
        let free = now.later(at);
        let passed = at.saturating_sub(now.at);
        let aim = self.target.map_or(free, |t| t.later(at));
        let slower = passed / if self.is_slowed { SLOWDOWN } else { SLEW };
        let time = aim.clamp(free.saturating_sub(slower), free.saturating_add(passed / SLEW));
        if self.is_slowed {
            self.is_slowed = time > aim;
            self.slowed_until = time;
        }
        self.now = Some(Reading { time, at: at.max(now.at) });
        Some(micros(time))
    }
}

fn micros(time: Duration) -> CommitTs {
    CommitTs(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}

impl Store {
    /// Returns the time of the cluster: the earliest commit timestamp of a record that is appended from now on. Times to
    /// live start here, and what has expired is decided here, never by a wall clock.
    #[must_use]
    pub fn time(&self) -> CommitTs {
        let last = self.log.last().ts;
        let mut clock = self.cluster_clock();
        let now = if clock.follows_wall {
            clock.follow(&*self.env.clock)
        } else {
            let at = self.env.clock.monotonic();
            let target = clock.target.map(|t| micros(t.later(at)));
            clock.read(at).or(target).unwrap_or_else(|| self.env.clock.wall())
        };
        now.max(CommitTs(last.0.saturating_add(1)))
    }

    /// Starts the clock of a database at its last record. From now on, it is never behind the wall clock.
    pub(crate) fn follow_wall_clock(&self) {
        let last = self.log.last().ts;
        let at = self.env.clock.monotonic();
        let mut clock = self.cluster_clock();
        clock.set(last, at);
        clock.follows_wall = true;
    }

    /// Sets the time toward which the clock of the cluster moves, by at most 0.1 %: the median of the wall clocks of all
    /// nodes. Call it regularly on every node, and before a node becomes the primary. Without it, the target is the wall
    /// clock of this node.
    pub fn set_time_target(&self, target: CommitTs) {
        let at = self.env.clock.monotonic();
        let mut clock = self.cluster_clock();
        clock.set_target(target, at);
        clock.is_steered = true;
    }

    /// Sets the clock of a replica to [`Store::time`] of its primary. Without it, a replica knows the time only from the
    /// records that it has received since its start.
    pub fn set_time(&self, primary: CommitTs) {
        let at = self.env.clock.monotonic();
        self.cluster_clock().set(primary, at);
    }

    /// Lets the clock run 10 % slow until it has reached its target, or ends that. It never goes back.
    pub fn slow_down_time(&self, is_slowed: bool) {
        let at = self.env.clock.monotonic();
        let mut clock = self.cluster_clock();
        // Until now, the clock has run as before.
        clock.read(at);
        clock.is_slowed = is_slowed;
    }

    /// Whether the clock runs slow because of [`Store::slow_down_time`].
    #[must_use]
    pub fn is_time_slowed(&self) -> bool {
        self.cluster_clock().is_slowed
    }

    /// Returns how long ago the cluster had this time, at most. More time has passed than a slowed clock shows.
    #[must_use]
    pub fn time_since(&self, ts: CommitTs) -> Duration {
        let now = self.time();
        let slowed = micros(self.cluster_clock().slowed_until).0.saturating_sub(ts.0);
        Duration::from_micros(now.0.saturating_sub(ts.0).saturating_add(slowed.div_ceil(u64::from(SLOWDOWN) - 1)))
    }

    /// Notes the commit timestamp of a record from the primary.
    pub(super) fn time_reached(&self, ts: CommitTs) {
        let at = self.env.clock.monotonic();
        self.cluster_clock().reached(ts, at);
    }

    /// The commit timestamp of a record that is appended now, after `last`. If this node does not know the time of the
    /// cluster, the clock starts at its target, but never before `last`.
    pub(super) fn next_ts(&self, last: &Position) -> CommitTs {
        let mut clock = self.cluster_clock();
        let earliest = CommitTs(last.ts.0.saturating_add(1));
        if clock.follows_wall {
            return clock.follow(&*self.env.clock).max(earliest);
        }
        let at = self.env.clock.monotonic();
        if clock.needs_wall(at) {
            clock.set_target(self.env.clock.wall(), at);
        }
        if clock.now.is_none() {
            clock.now = clock.target;
            clock.reached(last.ts, at);
        }
        clock.read(at).unwrap_or_default().max(earliest)
    }

    fn cluster_clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000_000;

    fn at(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn the_clock_reaches_its_target_slowly_and_then_stays_there() {
        for (start, late) in [(10 * HOUR, 0), (10 * HOUR - 2_000_000, 1), (10 * HOUR + 2_000_000, 1)] {
            let mut clock = ClusterClock::default();
            clock.set(CommitTs(start), at(0));
            clock.set_target(CommitTs(10 * HOUR), at(0));
            let after = |clock: &mut ClusterClock, us: u64| clock.read(at(us)).unwrap().0;
            let early = after(&mut clock, 1_000_000_000) - start;
            assert!(early.abs_diff(1_000_000_000) == late * 1_000_000, "{start}: {early}");
            assert_eq!(after(&mut clock, HOUR), 11 * HOUR, "{start}");
            assert_eq!(after(&mut clock, 3 * HOUR), 13 * HOUR, "{start}");
        }
    }

    #[test]
    fn reading_the_clock_often_does_not_stop_its_correction() {
        let mut clock = ClusterClock::default();
        clock.set(CommitTs(0), at(0));
        clock.set_target(CommitTs(HOUR), at(0));
        for us in 0..1_000_000 {
            clock.read(at(us));
        }
        assert_eq!(clock.read(at(1_000_000)), Some(CommitTs(1_001_000)));
    }

    #[test]
    fn a_slowed_clock_loses_a_tenth_until_it_has_reached_its_target() {
        let mut clock = ClusterClock::default();
        clock.set(CommitTs(2 * HOUR), at(0));
        clock.set_target(CommitTs(HOUR), at(0));
        clock.is_slowed = true;
        assert_eq!(clock.read(at(5 * HOUR)), Some(CommitTs(6 * HOUR + HOUR / 2)));
        assert!(clock.is_slowed);
        assert_eq!(clock.read(at(11 * HOUR)), Some(CommitTs(12 * HOUR)));
        assert!(!clock.is_slowed);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Target(u64),
        Reached(u64),
        Pass(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..4 * HOUR).prop_map(Step::Target),
            (0..4 * HOUR).prop_map(Step::Reached),
            (0..HOUR).prop_map(Step::Pass),
        ]
    }

    proptest! {
        #[test]
        fn the_clock_never_goes_back_and_its_speed_is_limited(steps in proptest::collection::vec(step(), 0..40)) {
            let mut clock = ClusterClock::default();
            clock.set(CommitTs(2 * HOUR), at(0));
            let mut moment = 0;
            let mut before = 2 * HOUR;
            for step in steps {
                let mut passed = 0;
                match step {
                    Step::Target(time) => clock.set_target(CommitTs(time), at(moment)),
                    Step::Reached(time) => {
                        clock.reached(CommitTs(time), at(moment));
                        before = before.max(time);
                    }
                    Step::Pass(time) => {
                        passed = time;
                        moment += time;
                    }
                }
                let now = clock.read(at(moment)).unwrap().0;
                let least = before + passed - passed / 1000 - 1;
                let most = before + passed + passed / 1000 + 1;
                prop_assert!(now >= before && (least..=most).contains(&now), "{before} + {passed} = {now}");
                before = now;
            }
        }
    }
}
