//! Measures how long clients could not write when this node replaces another primary.
//!
//! The result is an upper bound. It starts at the last moment for which this node can prove that there was a working
//! primary, and it ends when the first record of the new epoch is committed.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_replication::driver::{Driver, RoleName};
use tokio_util::sync::CancellationToken;

use crate::events::{Kind, emit_after};
use crate::format::size::millis;

/// Time between two checks whether the primary works.
const INTERVAL: Duration = Duration::from_millis(250);

/// Reports every takeover until `end` is canceled.
pub(super) async fn measure(driver: Arc<Driver>, end: CancellationToken) {
    tokio::select! {
        () = measure_all(&driver) => {}
        () = end.cancelled() => {}
    }
}

async fn measure_all(driver: &Driver) {
    let mut role = driver.role();
    let mut worked = None;
    let mut epoch = Epoch(0);
    loop {
        let _ = tokio::time::timeout(INTERVAL, role.changed()).await;
        let view = role.borrow_and_update().clone();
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
                let interrupted = driver.now().saturating_sub(before);
                let ms = u64::try_from(interrupted.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
                let text = format!("this node took over; writes had to wait for at most {}", millis(ms));
                emit_after(Kind::TookOver, text, interrupted);
            }
        }
        worked = worked.max(driver.data_age().map(|age| driver.now().saturating_sub(age)));
    }
}
