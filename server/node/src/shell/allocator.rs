//! Decides when the node returns freed memory to the operating system.
//!
//! An arena shrinks only at its end, so it keeps what the cache, a memtable or a burst of large values has freed. Reusing that
//! memory is much faster than faulting it in again, so the node returns it only when there is much of it, and from time to time.

use std::sync::Arc;
use std::time::Duration;

use mainstay_replication::driver::Driver;
use mainstay_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::system::{resident_bytes, trim_memory};

/// Time between two looks at the memory.
const INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of looks between two trims. An idle node has returned its buffers after that.
const LOOKS_MAX: u32 = 20;
/// The memory outside the store may grow by 1/`GROWTH_DIVISOR` of the memory limit between two trims.
const GROWTH_DIVISOR: u64 = 8;

/// What the node has seen since its last trim.
#[derive(Clone, Copy, Debug, Default)]
struct SinceTrim {
    /// The least memory outside the store, in bytes.
    least_outside: u64,
    looks: u32,
}

impl SinceTrim {
    /// Notes how much resident memory the store does not use. Returns whether a trim is due.
    fn look(&mut self, outside: u64, memory_limit: u64) -> bool {
        self.looks += 1;
        self.least_outside = self.least_outside.min(outside);
        self.looks >= LOOKS_MAX || outside - self.least_outside > memory_limit / GROWTH_DIVISOR
    }
}

/// Returns free memory to the operating system whenever that is due, until the node stops.
pub(super) async fn return_freed_memory(driver: Arc<Driver>, memory_limit: u64, end: CancellationToken) {
    let mut seen = SinceTrim::default();
    while end.run_until_cancelled(mainstay_tasks::periodic::wait(INTERVAL)).await.is_some() {
        let Some(store) = driver.store().cloned() else { continue };
        let look = move || {
            // Without `/proc`, only the regular trims are left.
            let outside = || resident_bytes().unwrap_or(0).saturating_sub(store.stats().memory_bytes());
            if !seen.look(outside(), memory_limit) {
                return seen;
            }
            trim_memory();
            SinceTrim { least_outside: outside(), looks: 0 }
        };
        seen = spawn_blocking(look).await.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 800;

    /// Returns the number of the first look that asks for a trim.
    fn first_trim(after_last_trim: u64, outside: impl IntoIterator<Item = u64>) -> Option<usize> {
        let mut seen = SinceTrim { least_outside: after_last_trim, looks: 0 };
        outside.into_iter().position(|outside| seen.look(outside, LIMIT))
    }

    #[test]
    fn buffers_that_are_reused_stay_until_the_regular_trim() {
        assert_eq!(first_trim(500, std::iter::repeat_n(600, 99)), Some(LOOKS_MAX as usize - 1));
    }

    #[test]
    fn much_freed_memory_is_returned_at_once_also_after_a_busy_time() {
        assert_eq!(first_trim(500, [550, 601]), Some(1));
        assert_eq!(first_trim(500, [100, 150, 201]), Some(2));
    }
}
