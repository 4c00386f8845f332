//! Measures how long clients could not write when this node replaces another primary, or stays the primary through a pause.
//!
//! The result is an upper bound. It starts at the last moment for which this node can prove that there was a working
//! primary, and it ends when the first record of the new epoch is committed.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_status::format::size::millis_up;
use tokio_util::sync::CancellationToken;

use crate::events::{EventDetails, EventLog, Kind};

/// Time between two checks whether the primary works.
const INTERVAL: Duration = Duration::from_millis(250);
/// A longer time between two checks means that the process did not run.
const PAUSE_MIN: Duration = Duration::from_secs(3);

/// Reports every takeover until `end` is canceled.
pub(super) async fn measure(driver: Arc<Driver>, events: EventLog, end: CancellationToken) {
    tokio::select! {
        () = measure_all(&driver, &events) => {}
        () = end.cancelled() => {}
    }
}

async fn measure_all(driver: &Driver, events: &EventLog) {
    let mut role = driver.role();
    let mut worked = None;
    let mut epoch = Epoch(0);
    let mut paused_at = None;
    loop {
        let checked = driver.now();
        let _ = tokio::time::timeout_at(mainstay_tasks::periodic::next(INTERVAL), role.changed()).await;
        let view = role.borrow_and_update().clone();
        // If another node has taken over meanwhile, that one knows for how long clients have waited.
        paused_at = paused_at.or((driver.now() >= checked + PAUSE_MIN).then_some(checked));
        paused_at = paused_at.filter(|_| view.role == RoleName::Primary && view.epoch == epoch);
        if let Some(at) = paused_at.take_if(|_| driver.data_age().is_some_and(|age| age < PAUSE_MIN)) {
            let interrupted = driver.now().saturating_sub(at);
            let text = format!("this node did not run; writes had to wait for at most {}", millis_up(ms(interrupted)));
            events.emit_after(Kind::Resumed, text, interrupted);
        }
        if view.role == RoleName::Primary && view.epoch > epoch {
            let before = worked.max(driver.followed_until());
            let Some(store) = driver.store() else { continue };
            let committed = tokio::select! {
                committed = store.applied().reached(view.epoch_start) => committed.is_ok(),
                _ = role.wait_for(|r| r.role != RoleName::Primary || r.epoch != view.epoch) => false,
            };
            if !committed {
                continue;
            }
            epoch = view.epoch;
            // A node that has just started does not know when there was a primary before.
            if let Some(before) = before {
                let ms = ms(driver.now().saturating_sub(before));
                let text = format!("this node took over; writes had to wait for at most {}", millis_up(ms));
                let details =
                    EventDetails { interrupted_ms: Some(ms), epoch: Some(epoch.0), ..EventDetails::default() };
                events.emit_with(Kind::TookOver, text, details);
            }
        }
        worked = worked.max(driver.data_age().map(|age| driver.now().saturating_sub(age)));
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)
}
