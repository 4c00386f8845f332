//! Decides whether a request is within the quota of its user. Everything here is a pure function of the time.
//!
//! A user earns requests and bytes at the rates of the quota, and may burst for one second. A request that comes too
//! early waits, so that a client that sends as fast as it can is slowed down without errors. The size of a response is
//! known only afterward, so bytes can become a debt, which later requests wait for.

use std::time::Duration;

use mainstay_proto::v1::Quota;
use mainstay_status::format::size;
use tokio::time::Instant;

/// Maximum time that a request waits for its quota. If it would have to wait longer, it is refused.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);

/// The part of a quota that refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaLimit {
    Requests(u64),
    Bytes(u64),
    InFlight(u64),
}

impl std::fmt::Display for QuotaLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Requests(n) => write!(f, "{n} requests a second"),
            Self::Bytes(n) => write!(f, "{} a second", size::bytes(*n)),
            Self::InFlight(n) => write!(f, "{n} requests in flight"),
        }
    }
}

#[derive(Debug)]
pub(super) struct QuotaUsage {
    quota: Quota,
    /// Used amounts that the rates have not made up for yet.
    requests: f64,
    bytes: f64,
    updated: Instant,
    in_flight: u64,
}

/// Returns the time until `used` is at most the amount of one second.
fn time_to_earn(used: f64, rate: u64) -> Duration {
    if rate == 0 {
        return Duration::ZERO;
    }
    Duration::try_from_secs_f64((used / rate as f64 - 1.0).max(0.0)).unwrap_or(Duration::MAX)
}

impl QuotaUsage {
    pub(super) fn new(now: Instant) -> Self {
        Self { quota: Quota::default(), requests: 0.0, bytes: 0.0, updated: now, in_flight: 0 }
    }

    fn advance(&mut self, now: Instant) {
        let seconds = now.saturating_duration_since(self.updated).as_secs_f64();
        self.updated = self.updated.max(now);
        let left = |used: f64, rate: u64| if rate == 0 { 0.0 } else { (used - seconds * rate as f64).max(0.0) };
        self.requests = left(self.requests, self.quota.requests_per_second);
        self.bytes = left(self.bytes, self.quota.bytes_per_second);
    }

    /// Applies another quota. It starts without debt, which could otherwise take very long at a lower rate.
    pub(super) fn set(&mut self, quota: Quota) {
        if quota != self.quota {
            self.quota = quota;
            self.requests = 0.0;
            self.bytes = 0.0;
        }
    }

    /// Counts a request of `bytes` that takes `places` in-flight slots. Returns how long it has to wait, at most
    /// `patience`. A refused request costs nothing.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        bytes: u64,
        places: u64,
        patience: Duration,
    ) -> Result<Duration, QuotaLimit> {
        self.advance(now);
        let Quota { requests_per_second, bytes_per_second, in_flight } = self.quota;
        if in_flight > 0 && places > 0 && self.in_flight + places > in_flight {
            return Err(QuotaLimit::InFlight(in_flight));
        }
        let for_request = time_to_earn(self.requests + 1.0, requests_per_second);
        // Without its own bytes, so that a request can be larger than the quota of one second.
        let for_bytes = time_to_earn(self.bytes, bytes_per_second);
        if for_request > patience {
            return Err(QuotaLimit::Requests(requests_per_second));
        }
        if for_bytes > patience {
            return Err(QuotaLimit::Bytes(bytes_per_second));
        }
        self.requests += 1.0;
        self.bytes += bytes as f64;
        self.in_flight += places;
        Ok(for_request.max(for_bytes))
    }

    /// Counts bytes that were transferred. Returns the time until the user has no debt.
    pub(super) fn charge(&mut self, now: Instant, bytes: u64) -> Duration {
        self.advance(now);
        self.bytes += bytes as f64;
        time_to_earn(self.bytes, self.quota.bytes_per_second)
    }

    pub(super) const fn release(&mut self, places: u64) {
        self.in_flight = self.in_flight.saturating_sub(places);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(requests_per_second: u64, bytes_per_second: u64, in_flight: u64) -> (QuotaUsage, Instant) {
        let now = Instant::now();
        let mut allowance = QuotaUsage::new(now);
        allowance.set(Quota { requests_per_second, bytes_per_second, in_flight });
        (allowance, now)
    }

    #[test]
    fn requests_beyond_the_rate_wait_and_are_then_refused() {
        let (mut a, now) = with(4, 0, 0);
        let mut burst = |at| (0..20).map_while(|_| a.admit(at, 9, 1, WAIT_MAX).ok()).map(|d| d.as_millis()).collect();
        let waits: Vec<_> = burst(now);
        assert_eq!(waits, [0, 0, 0, 0, 250, 500, 750, 1000]);
        assert_eq!(burst(now + Duration::from_millis(500)), [750, 1000], "refused requests cost nothing");
        assert_eq!(burst(now + Duration::from_secs(3600)), waits, "a user saves at most one second");
        let later = now + Duration::from_secs(3601);
        assert_eq!(a.admit(later, 0, 1, Duration::from_millis(100)), Err(QuotaLimit::Requests(4)));
    }

    #[test]
    fn large_requests_and_answers_become_a_debt() {
        let (mut a, now) = with(0, 1000, 0);
        let at = |seconds| now + Duration::from_secs(seconds);
        assert_eq!(a.admit(now, 5000, 1, WAIT_MAX), Ok(Duration::ZERO));
        assert_eq!(a.admit(at(2), 1, 1, WAIT_MAX), Err(QuotaLimit::Bytes(1000)));
        assert_eq!(a.admit(at(3), 0, 1, WAIT_MAX), Ok(WAIT_MAX));
        assert_eq!(a.charge(at(3), 8000), Duration::from_secs(9));
        a.set(Quota { bytes_per_second: 1000, ..Quota::default() });
        assert_eq!(a.charge(at(3), 0), Duration::from_secs(9), "the same quota keeps the debt");
        a.set(Quota { bytes_per_second: 10, ..Quota::default() });
        assert_eq!(a.admit(at(3), 0, 1, WAIT_MAX), Ok(Duration::ZERO));
    }

    #[test]
    fn only_requests_with_a_place_count_as_in_flight() {
        let (mut a, now) = with(0, 0, 2);
        assert!((0..2).all(|_| a.admit(now, 0, 1, WAIT_MAX).is_ok()));
        assert_eq!(a.admit(now, 0, 1, WAIT_MAX), Err(QuotaLimit::InFlight(2)));
        assert!(a.admit(now, 0, 0, WAIT_MAX).is_ok());
        a.release(1);
        assert!(a.admit(now, 0, 1, WAIT_MAX).is_ok());
    }
}
