//! Returns the memory that the store has freed to the operating system.

use std::sync::Arc;
use std::time::Duration;

use mainstay_replication::driver::Driver;
use mainstay_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Time between two polls of the store's memory use.
const INTERVAL: Duration = Duration::from_millis(500);
/// The store must have freed 1/`FREED_PART` of its memory limit before memory is returned.
const FREED_PART: u64 = 8;

/// Returns free memory to the operating system whenever the store has freed much of it, as when a compaction empties the cache.
/// An arena shrinks only at its end, so each one would otherwise keep room for a whole cache.
pub(super) async fn return_freed_memory(driver: Arc<Driver>, memory_limit: u64, end: CancellationToken) {
    let mut peak = 0;
    while end.run_until_cancelled(mainstay_tasks::periodic::wait(INTERVAL)).await.is_some() {
        let Some(store) = driver.store().cloned() else { continue };
        let look = move || {
            let used = store.stats().memory_bytes();
            if used + memory_limit / FREED_PART > peak {
                return used.max(peak);
            }
            crate::system::trim_memory();
            used
        };
        peak = spawn_blocking(look).await.unwrap_or(0);
    }
}
