//! Time: the wall clock for commit timestamps, and a monotonic clock for durations.
//!
//! Correctness must never depend on the wall clock. Expiry and history compare commit timestamps.

use std::fmt::Debug;
use std::time::Duration;

use crate::lsn::CommitTs;

/// A source of time.
pub trait Clock: Send + Sync + Debug {
    /// Wall-clock time, which may jump.
    fn wall(&self) -> CommitTs;
    /// Time since a fixed moment. Never decreases.
    fn monotonic(&self) -> Duration;
}

/// The operating system's clocks. The monotonic one also advances while the machine is suspended, where that is available.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsClock;

impl Clock for OsClock {
    #[expect(clippy::disallowed_methods, reason = "this is the clock seam")]
    fn wall(&self) -> CommitTs {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        CommitTs(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }

    fn monotonic(&self) -> Duration {
        let t = rustix::time::clock_gettime(crate::system::CLOCK);
        Duration::new(u64::try_from(t.tv_sec).unwrap_or(0), u32::try_from(t.tv_nsec).unwrap_or(0))
    }
}

/// A clock for tests. It advances only on request, except for 1 µs with each call of [`Clock::wall`].
#[cfg(feature = "sim")]
#[derive(Debug)]
pub struct SimClock {
    wall_micros: std::sync::atomic::AtomicU64,
    monotonic_nanos: std::sync::atomic::AtomicU64,
}

#[cfg(feature = "sim")]
impl SimClock {
    /// A clock at wall time `wall` and monotonic time 0.
    #[must_use]
    pub fn new(wall: CommitTs) -> std::sync::Arc<Self> {
        std::sync::Arc::new(Self { wall_micros: wall.0.into(), monotonic_nanos: 0.into() })
    }

    /// Advances both clocks. They saturate instead of overflowing.
    pub fn advance(&self, by: Duration) {
        add(&self.wall_micros, u64::try_from(by.as_micros()).unwrap_or(u64::MAX));
        add(&self.monotonic_nanos, u64::try_from(by.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Sets the wall clock only, forward or back.
    pub fn set_wall(&self, wall: CommitTs) {
        self.wall_micros.store(wall.0, std::sync::atomic::Ordering::SeqCst);
    }
}

/// Adds without overflow and returns the old value.
#[cfg(feature = "sim")]
fn add(to: &std::sync::atomic::AtomicU64, by: u64) -> u64 {
    use std::sync::atomic::Ordering::SeqCst;
    let sum = |now: u64| now.saturating_add(by);
    to.update(SeqCst, SeqCst, sum)
}

#[cfg(feature = "sim")]
impl Clock for SimClock {
    fn wall(&self) -> CommitTs {
        CommitTs(add(&self.wall_micros, 1))
    }

    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.monotonic_nanos.load(std::sync::atomic::Ordering::SeqCst))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;

    #[test]
    fn simulated_time_advances_only_on_request_and_wall_times_are_unique() {
        let clock = SimClock::new(CommitTs(1_000));
        assert_eq!((clock.wall(), clock.wall()), (CommitTs(1_000), CommitTs(1_001)));
        assert_eq!(clock.monotonic(), Duration::ZERO);
        clock.advance(Duration::from_millis(2));
        assert_eq!((clock.wall(), clock.monotonic()), (CommitTs(3_002), Duration::from_millis(2)));
        clock.set_wall(CommitTs(5));
        clock.advance(Duration::MAX);
        assert_eq!(clock.wall(), CommitTs(u64::MAX));
    }
}
