//! Decides how many transfers run at once.
//!
//! A distant store is only fast with many requests in flight. A limit on their number and on their bytes bounds the
//! memory. The limit on bytes starts low and grows while transfers are quick, because many transfers that share a slow
//! line would all time out.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::repository::access::{Access, time_limit};

/// Number of transfers that may always run, whatever their size. A local directory gets no more.
pub(crate) const REQUESTS_MIN: usize = 4;
/// Maximum number of transfers. At 30 ms each, this stays below the 5,500 reads a second that S3 allows for a prefix.
pub(crate) const REQUESTS_MAX: usize = 128;
/// Maximum size of the transfers, with those that are complete and wait for their turn.
pub(crate) const BYTES_MAX: u64 = 64 << 20;
const BYTES_AT_FIRST: u64 = 2 << 20;

/// The transfers of one task, such as a restore. Clones share the limits.
#[derive(Clone, Debug)]
pub(crate) struct InFlight(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bytes_max: u64,
    state: Mutex<State>,
    /// Serves callers in order, so that small transfers cannot starve a large one.
    queue: tokio::sync::Mutex<()>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    requests: usize,
    bytes: u64,
    /// The current limit for `bytes`.
    window: u64,
}

impl InFlight {
    /// Returns the limits for transfers to or from a repository.
    pub(crate) fn new(access: &Access) -> Self {
        // A download waits for the rate limit after its transfer, so the bytes in flight arrive as a burst.
        let burst = access.max_rate().map_or(BYTES_MAX, |rate| rate / 4);
        let bytes_max = if access.is_local() { 0 } else { burst.min(BYTES_MAX) };
        let state = Mutex::new(State { requests: 0, bytes: 0, window: BYTES_AT_FIRST.min(bytes_max) });
        Self(Arc::new(Shared { bytes_max, state, queue: tokio::sync::Mutex::new(()), changed: Notify::new() }))
    }

    /// Waits until there is room for a transfer of this size.
    pub(crate) async fn reserve(&self, bytes: u64) -> Slot {
        let bytes = bytes.clamp(1, BYTES_MAX);
        let _turn = self.0.queue.lock().await;
        while !self.try_add(bytes) {
            self.0.changed.notified().await;
        }
        Slot { shared: Arc::clone(&self.0), bytes }
    }

    fn try_add(&self, bytes: u64) -> bool {
        let mut state = self.0.state.lock();
        let fits = state.requests < REQUESTS_MAX && state.bytes + bytes <= state.window;
        let has_room = fits || state.requests < REQUESTS_MIN;
        if has_room {
            state.requests += 1;
            state.bytes += bytes;
        }
        has_room
    }

    /// Runs downloads, each given with its size, and returns one result for each, in order. An error does not end the
    /// stream. Dropping the stream cancels the downloads.
    pub(crate) fn in_order<T, F>(
        &self,
        downloads: impl Iterator<Item = (u64, F)> + Send + 'static,
    ) -> BoxStream<'static, Result<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let limits = self.clone();
        let start = move |(bytes, download): (u64, F)| {
            let limits = limits.clone();
            async move {
                let slot = limits.reserve(bytes).await;
                // In a task of its own, a download does not time out while the caller is busy.
                let task = AbortOnDropHandle::new(tokio::spawn(async move { (slot.run(download).await, slot) }));
                async move { task.await?.0 }
            }
        };
        stream::iter(downloads).then(start).buffered(REQUESTS_MAX).boxed()
    }
}

/// Room for one transfer. Dropping it frees the room.
#[derive(Debug)]
pub(crate) struct Slot {
    shared: Arc<Shared>,
    bytes: u64,
}

impl Slot {
    /// Runs the transfer, and adapts the limit to the time that it took.
    pub(crate) async fn run<T>(&self, transfer: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let result = transfer.await;
        // The window at most doubles in a round of transfers, so they stay well within their timeouts.
        let is_quick = started.elapsed() < time_limit(self.bytes) / 4;
        let mut state = self.shared.state.lock();
        let window = if is_quick { state.window + self.bytes } else { state.window.saturating_sub(self.bytes / 2) };
        state.window = window.min(self.shared.bytes_max);
        self.shared.changed.notify_one();
        result
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.requests -= 1;
        state.bytes -= self.bytes;
        self.shared.changed.notify_one();
    }
}
