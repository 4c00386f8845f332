//! Keeps the recent slow requests.
//!
//! When a node stalls, thousands of requests are slow at once. They must not push out the request that has caused it. So each kind has its
//! own list, which takes only the slowest few of each period.

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{KeySummary, OperationKeys, RequestSender};

/// The duration from which a request is slow.
const SLOW: Duration = Duration::from_millis(10);
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of requests of one kind from one period, and from all periods.
const OF_PERIOD_MAX: usize = 4;
const KEPT_MAX: usize = 64;

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A read of single keys.
    Get,
    /// A write.
    Write,
    /// A read of a range.
    Scan,
    /// A read of the changes of keys.
    History,
}

const NAMES: [&str; 4] = ["get", "write", "scan", "history"];

/// What is kept of a slow request, besides its time.
#[derive(Debug, Default)]
pub struct SlowRequest {
    /// The sender of the request.
    pub sender: RequestSender,
    /// The first key or range of the request, and how many it had.
    pub keys: KeySummary,
    /// The number of entries that the request read, whether it returned them or not.
    pub examined: u64,
    /// The number of entries that the request returned.
    pub returned: u64,
    /// The error code, if the request failed.
    pub error: Option<&'static str>,
}

#[derive(Debug)]
struct KeptRequest {
    ended: Instant,
    took: Duration,
    request: SlowRequest,
}

#[derive(Debug, Default)]
struct List {
    /// The last `of_period` are from the current period.
    requests: VecDeque<KeptRequest>,
    of_period: usize,
    period_end: Option<Instant>,
    /// A request of the current period is kept only if it took longer than this.
    floor: Duration,
}

#[derive(Debug, Default)]
pub(super) struct SlowLog([Mutex<List>; NAMES.len()]);

impl List {
    #[cold]
    fn add(&mut self, now: Instant, took: Duration, request: SlowRequest) {
        if self.period_end <= Some(now) {
            self.period_end = Some(now + PERIOD);
            self.of_period = 0;
        }
        self.requests.push_back(KeptRequest { ended: now, took, request });
        self.of_period += 1;
        let first = self.requests.len() - self.of_period;
        let period = &mut self.requests.make_contiguous()[first..];
        period.sort_by_key(|kept| std::cmp::Reverse(kept.took));
        self.floor = period.get(OF_PERIOD_MAX - 1).map_or(Duration::ZERO, |kept| kept.took);
        if self.of_period > OF_PERIOD_MAX {
            self.of_period -= 1;
            self.requests.pop_back();
        } else if self.requests.len() > KEPT_MAX {
            self.requests.pop_front();
        }
    }
}

impl SlowLog {
    #[inline]
    pub(super) fn offer(&self, kind: Kind, now: Instant, took: Duration, describe: impl FnOnce() -> SlowRequest) {
        if took >= SLOW {
            let mut list = self.0[kind as usize].lock();
            if took > list.floor || list.period_end <= Some(now) {
                list.add(now, took, describe());
            }
        }
    }

    pub(super) fn list(&self, node_id: u64, now: Instant, now_us: u64) -> Vec<v1::SlowRequest> {
        let mut all = Vec::new();
        for (list, operation) in self.0.iter().zip(NAMES) {
            all.extend(list.lock().requests.iter().map(|KeptRequest { ended, took, request }| {
                let (key, end) = match request.keys.first() {
                    OperationKeys::Key(key) => (key, None),
                    OperationKeys::Range(range) => (range.start, Some(range.end.encoded().to_vec().into())),
                };
                v1::SlowRequest {
                    node_id,
                    time_us: now_us.saturating_sub((now - *ended).as_micros() as u64),
                    age_ms: (now - *ended).as_millis() as u64,
                    user: request.sender.user.clone(),
                    address: request.sender.address_text(),
                    operation: operation.to_owned(),
                    key: key.to_vec().into(),
                    end,
                    more_keys: request.keys.count.saturating_sub(1).into(),
                    duration_us: took.as_micros() as u64,
                    skipped: request.examined.saturating_sub(request.returned),
                    returned: request.returned,
                    error: request.error.unwrap_or_default().to_owned(),
                }
            }));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_slow_writes_keeps_its_slowest_and_the_scan_before_it() {
        let log = SlowLog::default();
        let start = Instant::now();
        let offer = |kind, second, ms| {
            log.offer(kind, start + Duration::from_secs(second), Duration::from_millis(ms), Default::default)
        };
        let kept = |operation| {
            let all = log.list(1, start + Duration::from_secs(9_999), 0).into_iter();
            Vec::from_iter(all.filter(|r| r.operation == operation).map(|r| r.duration_us / 1000))
        };
        offer(Kind::Get, 0, 9);
        offer(Kind::Scan, 0, 20);
        (0..1_000).for_each(|n| offer(Kind::Write, 1, n * 7 % 1_000));
        offer(Kind::Write, 11, 10);
        assert_eq!(kept("write"), [999, 998, 997, 996, 10]);
        (12..9_000).for_each(|second| offer(Kind::Write, second, 50));
        assert_eq!([kept("get"), kept("scan"), kept("write")], [vec![], vec![20], vec![50; KEPT_MAX]]);
    }
}
