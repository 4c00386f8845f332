//! Lets the periodic checks of a node wake up together. Waking a thread costs more than most of these checks.

use std::time::Duration;

use tokio::time::Instant;

/// Returns when a check with this interval is due next: at most one interval from now, at a multiple of it.
#[must_use]
pub fn next(interval: Duration) -> Instant {
    let origin = crate::origin();
    let now = Instant::now();
    let passed = now.saturating_duration_since(origin).as_nanos() % interval.as_nanos();
    now + interval - Duration::from_nanos(passed as u64)
}

/// Waits until [`next`].
pub async fn wait(interval: Duration) {
    tokio::time::sleep_until(next(interval)).await;
}
