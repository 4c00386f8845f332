//! Retains the log for the history window, so that a watch can start at a revision that a client has read minutes ago.
//!
//! This is the least important use of the disk: the log is released if it grows too long, or if other work needs the space.

use std::time::Duration;

use mainstay_engine::log::{Log, Slot};
use mainstay_engine::space::Room;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn};
use mainstay_replication::driver::Driver;
use mainstay_tasks::block_in_place;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::service::RoleChecks;

/// Time between two moves of the slot.
const INTERVAL: Duration = Duration::from_millis(250);

/// The slot that retains the log for watches that start in the past.
#[derive(Debug, Default)]
pub(in crate::service) struct LogRetention(Mutex<Option<Slot>>);

impl LogRetention {
    /// Retains the log of the last `window`, and releases what is older.
    pub(in crate::service) fn retain_window(&self, store: &Store, window: Duration) {
        let mut slot = self.0.lock();
        let at = last_unneeded(store, window);
        match &*slot {
            Some(slot) if !slot.lost() => slot.advance(at),
            _ => *slot = Some(store.log().slot("watches", at)),
        }
    }

    /// Repeats [`Self::retain_window`] until `end` is canceled.
    pub(in crate::service) async fn keep_retaining(&self, driver: &Driver, window: Duration, end: CancellationToken) {
        loop {
            if let Ok(store) = driver.require_store() {
                block_in_place(|| self.retain_window(store, window));
            }
            if tokio::time::timeout_at(mainstay_tasks::periodic::next(INTERVAL), end.cancelled()).await.is_ok() {
                return;
            }
        }
    }
}

/// Returns the LSN up to which the log may be released.
fn last_unneeded(store: &Store, window: Duration) -> Lsn {
    let applied = store.applied().get();
    let space = store.space();
    if space.room != Room::Enough {
        return applied;
    }
    let since = store.time().0.saturating_sub(u64::try_from(window.as_micros()).unwrap_or(u64::MAX));
    let old = store.view_at_time(CommitTs(since)).map_or_else(|_| store.tree().history_floor(), |view| view.lsn());
    // A slot that reaches the limit loses all its log at once, so stay clear of it.
    let by_slot = store.log().lag_bytes_max() / 4 * 3;
    let bytes_max = space.free_bytes.map_or(by_slot, |free| by_slot.min(free / 4));
    first_within(store.log(), old, applied, bytes_max)
}

/// Returns the first LSN from `low` to `high` after which the log has at most `bytes_max`.
fn first_within(log: &Log, mut low: Lsn, mut high: Lsn, bytes_max: u64) -> Lsn {
    while low < high {
        let middle = Lsn(low.0.midpoint(high.0));
        if log.lag_bytes(middle) <= bytes_max {
            high = middle;
        } else {
            low = middle.next();
        }
    }
    low
}
