//! A clock for promises that other machines rely on. It also advances while this machine is suspended, unlike the clock of
//! timers.

use std::time::Duration;

/// Maximum time until [`reached`] notices that the machine was suspended.
const STEP: Duration = Duration::from_millis(100);

/// Returns the time since a fixed moment.
pub(crate) fn now() -> Duration {
    #[cfg(test)]
    return crate::system::uptime() + tests::SUSPENDED.get();
    #[cfg(not(test))]
    crate::system::uptime()
}

/// Waits until [`now`] returns at least `end`.
pub(crate) async fn reached(end: Duration) {
    while let Some(left) = end.checked_sub(now()).filter(|left| !left.is_zero()) {
        tokio::time::sleep(left.min(STEP)).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        pub(super) static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    /// Advances the clock of this thread, as if the machine had been suspended.
    pub(crate) fn suspend(time: Duration) {
        SUSPENDED.set(SUSPENDED.get() + time);
    }
}
