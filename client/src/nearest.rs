//! Measures how far the nodes are, so that reads from any node go to the nearest ones.
//!
//! The client measures in the background, and only while it makes such reads. A busy node answers some calls late, and a
//! distant node answers all of them late. So only the shortest round trip counts.
//!
//! Known limit: a node that knows no primary, such as a standby, seems 500 ms farther away than it is.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_proto::v1::FindPrimaryRequest;
use mainstay_proto::v1::kv_client::KvClient;
use tokio::time::Instant;

use crate::route::Router;
use crate::task::BackgroundTask;

/// Time between the starts of two measurements.
const INTERVAL: Duration = Duration::from_secs(60);
/// Number of calls to each node in one measurement.
const CALLS: u32 = 10;
/// Maximum number of calls to a node that may fail in one measurement.
const FAILURES_MAX: u32 = 2;
/// Pause before each call of a measurement.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum time to wait for an answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Nodes whose round trips differ by less are equally near, and share the reads.
const SAME: Duration = Duration::from_millis(5);

type RoundTrips = Arc<Mutex<BTreeMap<String, Duration>>>;

#[derive(Debug, Default)]
pub(crate) struct RoundTripTracker {
    round_trips: RoundTrips,
    /// The last measurement.
    measuring: Mutex<Option<Measurement>>,
}

#[derive(Debug)]
struct Measurement {
    began: Instant,
    _task: BackgroundTask,
}

impl RoundTripTracker {
    /// Starts a measurement if one is due.
    pub(crate) fn refresh(&self, route: &Arc<Router>, addrs: &[String]) {
        let mut measuring = self.measuring.lock().unwrap_or_else(PoisonError::into_inner);
        if addrs.len() < 2 || measuring.as_ref().is_some_and(|last| last.began.elapsed() < INTERVAL) {
            return;
        }
        let route = Arc::clone(route);
        let addrs = addrs.to_vec();
        let round_trips = Arc::clone(&self.round_trips);
        let task = BackgroundTask::spawn(async move {
            let all = futures::future::join_all(addrs.iter().map(|addr| measure(&route, addr))).await;
            let answered = addrs.into_iter().zip(all).filter_map(|(addr, took)| Some((addr, took?)));
            *round_trips.lock().unwrap_or_else(PoisonError::into_inner) = answered.collect();
        });
        *measuring = Some(Measurement { began: Instant::now(), _task: task });
    }

    /// Puts the nearest nodes first, beginning with the one whose `turn` it is. The others follow by their distance. A node
    /// that was not measured counts as near: its circuit decides whether it is asked.
    pub(crate) fn order(&self, addrs: &mut [String], turn: usize) {
        let round_trips = self.round_trips.lock().unwrap_or_else(PoisonError::into_inner);
        let shortest = addrs.iter().filter_map(|addr| round_trips.get(addr)).min().copied().unwrap_or_default();
        let far = |addr: &String| round_trips.get(addr).copied().filter(|took| *took >= shortest + SAME);
        addrs.sort_by_key(far);
        let near = addrs.partition_point(|addr| far(addr).is_none());
        addrs[..near].rotate_left(turn.checked_rem(near).unwrap_or(0));
    }
}

/// Returns the shortest round trip to a node, or `None` if too many calls fail.
async fn measure(route: &Router, addr: &str) -> Option<Duration> {
    let mut shortest = Duration::MAX;
    let mut may_fail = FAILURES_MAX;
    for _ in 0..CALLS {
        tokio::time::sleep(PAUSE).await;
        let mut kv = KvClient::new(route.pipeline(addr).ok()?.channel.clone());
        let began = Instant::now();
        match tokio::time::timeout(CALL_TIMEOUT, kv.find_primary(FindPrimaryRequest::default())).await {
            Ok(Ok(_)) => shortest = shortest.min(began.elapsed()),
            _ => may_fail = may_fail.checked_sub(1)?,
        }
    }
    Some(shortest)
}
