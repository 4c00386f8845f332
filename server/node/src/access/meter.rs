//! Counts the load of each caller on this node, and applies the quotas of users.
//!
//! All connections and protocols of a caller share one meter. Without a quota, a meter only adds to counters: it takes no
//! lock and reads no clock.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mainstay_proto::v1::Quota;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::time::Instant;

use super::quota::QuotaUsage;
use crate::metrics::{CallerCounters, CallerRegistry};
use crate::service::{Code, Failure, RetryClass};

/// Number of meters from which callers without a user share one. This bounds the memory and the series of the metrics.
const METERS_MAX: usize = 256;
/// Time between two removals of the meters that were not used meanwhile.
const IDLE: Duration = Duration::from_secs(600);

/// The identity under which the load of a caller is counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum CallerId {
    User(String),
    /// The name in a certificate that allows everything. A user can have the same name.
    Admin(String),
    /// A caller of a node without TLS.
    Address(IpAddr),
    Others,
}

impl CallerId {
    /// Returns the name for metrics. Names of users contain neither colons nor brackets.
    pub(super) fn label(&self) -> String {
        match self {
            Self::User(name) => name.clone(),
            Self::Admin(name) => {
                let plain = |c: char| if c.is_ascii_alphanumeric() || " .-_@".contains(c) { c } else { '?' };
                format!("admin:{}", name.chars().take(64).map(plain).collect::<String>())
            }
            Self::Address(ip) => ip.to_string(),
            Self::Others => "(others)".to_owned(),
        }
    }
}

#[derive(Debug)]
struct Meter {
    counters: Arc<CallerCounters>,
    is_limited: AtomicBool,
    quota_usage: Mutex<QuotaUsage>,
    /// The number of requests at the last removal of unused meters.
    requests_before: AtomicU64,
}

impl Meter {
    fn quota_usage(&self) -> MutexGuard<'_, QuotaUsage> {
        self.quota_usage.lock()
    }

    fn is_in_use(self: &Arc<Self>) -> bool {
        let requests = self.counters.requests.load(Relaxed);
        let had_requests = self.requests_before.swap(requests, Relaxed) != requests;
        had_requests || Arc::strong_count(self) > 1 || !self.quota_usage().charge(Instant::now(), 0).is_zero()
    }
}

#[derive(Debug)]
pub(super) struct CallerMeters {
    metrics: CallerRegistry,
    all: RwLock<MeterTable>,
}

#[derive(Debug)]
struct MeterTable {
    meters: HashMap<CallerId, Arc<Meter>>,
    /// When unused meters were last removed.
    cleaned: Instant,
}

impl CallerMeters {
    pub(super) fn new(metrics: CallerRegistry) -> Self {
        Self { metrics, all: RwLock::new(MeterTable { meters: HashMap::new(), cleaned: Instant::now() }) }
    }

    pub(super) fn open(&self, caller_id: &CallerId) -> MeterHandle {
        let known = self.all.read().meters.get(caller_id).cloned();
        MeterHandle { meter: known.unwrap_or_else(|| self.add(caller_id)), slots: 0 }
    }

    fn add(&self, caller_id: &CallerId) -> Arc<Meter> {
        let mut all = self.all.write();
        let MeterTable { meters, cleaned } = &mut *all;
        let now = Instant::now();
        if now - *cleaned >= IDLE {
            *cleaned = now;
            meters.retain(|_, meter| meter.is_in_use());
        }
        // A user needs a meter of its own for the quota. The number of users has a limit.
        let has_room =
            matches!(caller_id, CallerId::User(_)) || meters.len() < METERS_MAX || meters.contains_key(caller_id);
        let caller_id = if has_room { caller_id } else { &CallerId::Others };
        let new = || Meter {
            counters: self.metrics.usage(caller_id.label()),
            is_limited: AtomicBool::new(false),
            quota_usage: Mutex::new(QuotaUsage::new(now)),
            requests_before: AtomicU64::new(0),
        };
        Arc::clone(meters.entry(caller_id.clone()).or_insert_with(|| Arc::new(new())))
    }
}

/// Counts one call or stream on the meter of its caller. Dropping it releases its in-flight slots; a clone has none.
#[derive(Debug)]
pub(super) struct MeterHandle {
    meter: Arc<Meter>,
    slots: u64,
}

impl Clone for MeterHandle {
    fn clone(&self) -> Self {
        Self { meter: Arc::clone(&self.meter), slots: 0 }
    }
}

impl MeterHandle {
    /// Whether the caller has a quota.
    fn is_limited(&self) -> bool {
        self.meter.is_limited.load(Relaxed)
    }

    /// Applies the quota that was just read with the permissions of the caller.
    pub(super) fn set_quota(&self, quota: Quota) {
        let is_limited = quota != Quota::default();
        if is_limited || self.is_limited() {
            let mut allowance = self.meter.quota_usage();
            allowance.set(quota);
            self.meter.is_limited.store(is_limited, Relaxed);
        }
    }

    /// Counts a request of which `bytes` have arrived. Returns how long it has to wait, at most `patience`.
    ///
    /// # Errors
    /// `QuotaExceeded`. The request must not be executed.
    pub(super) fn admit(&mut self, bytes: usize, is_in_flight: bool, patience: Duration) -> Result<Duration, Failure> {
        let usage = &self.meter.counters;
        let mut wait = Duration::ZERO;
        if self.is_limited() {
            let places = u64::from(is_in_flight);
            let admitted = self.meter.quota_usage().admit(Instant::now(), bytes as u64, places, patience);
            wait = admitted.map_err(|quota| {
                usage.refused.fetch_add(1, Relaxed);
                let text = format!("the user {:?} has used up its quota of {quota}; try again shortly", usage.name);
                Failure::new(Code::QuotaExceeded, RetryClass::NotExecuted, text)
            })?;
            self.slots += places;
            usage.delayed.fetch_add(u64::from(!wait.is_zero()), Relaxed);
        }
        self.count(bytes);
        Ok(wait)
    }

    /// Counts a request without asking the quota.
    pub(super) fn count(&self, bytes: usize) {
        self.meter.counters.requests.fetch_add(1, Relaxed);
        self.meter.counters.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts bytes of admitted requests or of their answers. Returns the time until the caller is within its quota again.
    pub(super) fn charge(&self, bytes: usize) -> Duration {
        self.meter.counters.bytes.fetch_add(bytes as u64, Relaxed);
        if self.is_limited() { self.meter.quota_usage().charge(Instant::now(), bytes as u64) } else { Duration::ZERO }
    }

    /// Releases the in-flight slots of finished requests. `in_flight` is the number of unfinished ones.
    pub(super) fn release_finished(&mut self, in_flight: usize) {
        let finished = self.slots.saturating_sub(in_flight as u64);
        if finished > 0 {
            self.slots -= finished;
            self.meter.quota_usage().release(finished);
        }
    }
}

impl Drop for MeterHandle {
    fn drop(&mut self) {
        self.release_finished(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: usize) -> CallerId {
        CallerId::Address(std::net::Ipv4Addr::from_bits(u32::try_from(n).unwrap()).into())
    }

    #[tokio::test(start_paused = true)]
    async fn many_addresses_share_a_meter_until_unused_ones_are_removed() {
        let meters = CallerMeters::new(CallerRegistry::default());
        let name = |caller_id: &CallerId| meters.open(caller_id).meter.counters.name.clone();
        (0..METERS_MAX).for_each(|n| drop(meters.open(&address(n))));
        assert_eq!(name(&address(1000)), "(others)");
        assert_eq!(name(&CallerId::User("billing".into())), "billing");
        meters.open(&address(7)).count(0);
        tokio::time::advance(IDLE).await;
        assert_eq!(name(&address(1000)), "0.0.3.232");
        assert_eq!(meters.open(&address(7)).meter.counters.requests.load(Relaxed), 1);
    }

    #[test]
    fn a_user_shares_places_between_calls_but_not_with_an_administrator() {
        let meters = CallerMeters::new(CallerRegistry::default());
        let admit = |caller_id: CallerId, in_flight| {
            let mut meter = meters.open(&caller_id);
            meter.set_quota(Quota { in_flight, ..Quota::default() });
            meter.admit(0, true, Duration::ZERO).map(|_| meter).map_err(|f| (f.code, f.class))
        };
        let first = admit(CallerId::User("a".into()), 1).unwrap();
        assert!(admit(CallerId::Admin("a".into()), 0).is_ok());
        drop(first.clone());
        assert_eq!(admit(CallerId::User("a".into()), 1).unwrap_err(), (Code::QuotaExceeded, RetryClass::NotExecuted));
        drop(first);
        assert!(admit(CallerId::User("a".into()), 1).is_ok());
    }
}
