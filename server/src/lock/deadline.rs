//! When the command must end because the lease runs out. The guard learns each new deadline, in case this process is paused.

use std::cell::Cell;
use std::time::Duration;

use mainstay_client::Lock;
use mainstay_engine::clock::{Clock, OsClock};
use tokio::time::sleep;

use super::CHECK_INTERVAL;
use super::guard::{GuardProcess, Order};

/// Maximum time that the lease has left when the command gets SIGTERM. With a short TTL, it is a quarter of the TTL.
const NOTICE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Deadline<'a> {
    lock: &'a Lock,
    guard: &'a GuardProcess,
    /// The time that the lease has left when the command gets SIGTERM. The last fifth is for finding and killing the processes.
    notice: Duration,
    /// The end of the lease as the guard knows it, by the monotonic clock.
    known_end: Cell<Duration>,
}

impl<'a> Deadline<'a> {
    pub(super) fn new(lock: &'a Lock, ttl: Duration, guard: &'a GuardProcess) -> Self {
        let deadline = Self { lock, guard, notice: NOTICE_MAX.min(ttl / 4), known_end: Cell::default() };
        deadline.tell_guard();
        deadline
    }

    /// Whether the command must end. A renewal that comes after the guard's deadline is too late, because the guard may have acted.
    pub(super) fn has_come(&self) -> bool {
        let known_left = self.known_end.get().saturating_sub(OsClock.monotonic());
        known_left.min(self.lock.time_left()) <= self.notice
    }

    /// Returns when the command must end. Until then, passes each renewal on to the guard.
    pub(super) async fn reached(&self) {
        while !self.has_come() {
            self.tell_guard();
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the time that processes have between SIGTERM and SIGKILL.
    pub(super) fn grace(&self) -> Duration {
        self.lock.time_left().min(self.notice).saturating_sub(self.notice / 5)
    }

    /// Tells the guard that this process ends the command. Many programs would skip their cleanup after a second SIGTERM.
    pub(super) fn take_over_from_guard(&self) {
        let kill_at = self.end().saturating_sub(self.notice / 10);
        self.guard.send(&Order::Deadline { terminate_at: kill_at, kill_at });
    }

    fn end(&self) -> Duration {
        // In this order, a pause between the two readings makes the result too early, and never too late.
        OsClock.monotonic() + self.lock.time_left()
    }

    fn tell_guard(&self) {
        let end = self.end();
        if end > self.known_end.get() + CHECK_INTERVAL {
            self.known_end.set(end);
            // The guard's SIGTERM is a little later, so that it comes only if this process has not acted.
            let terminate_at = end.saturating_sub(self.notice * 4 / 5);
            self.guard.send(&Order::Deadline { terminate_at, kill_at: end.saturating_sub(self.notice / 5) });
        }
    }
}
