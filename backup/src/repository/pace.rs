//! Limits the rate of transfers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time that a transfer may catch up. Without it, late timers would keep small transfers far below the rate.
const SLACK: Duration = Duration::from_millis(20);

/// Limits a rate in bytes per second. Clones share the limit.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    /// When the limit allows the next transfer.
    free_at: Arc<Mutex<Instant>>,
}

impl RateLimiter {
    /// Creates a limit. 0 means no limit.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Arc::new(Mutex::new(Instant::now())) }
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.bytes_per_second).filter(|rate| *rate > 0)
    }

    /// Waits until `bytes` more bytes are within the limit.
    pub async fn wait(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let now = Instant::now();
        let until = {
            let mut free_at = self.free_at.lock();
            *free_at = (*free_at).max(now.checked_sub(SLACK).unwrap_or(now)) + cost;
            *free_at
        };
        if until > now {
            tokio::time::sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn small_transfers_reach_the_rate_together_and_save_nothing_while_idle() {
        let rate_limiter = RateLimiter::new(1_000_000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let start = Instant::now();
        let transfer = |rate_limiter: RateLimiter| async move {
            for _ in 0..10_000 {
                rate_limiter.wait(100).await;
            }
        };
        tokio::join!(transfer(rate_limiter.clone()), transfer(rate_limiter), transfer(RateLimiter::new(0)));
        assert!((1950..2050).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    }
}
