//! Decides how many transfers run at once.
//!
//! A distant store is only fast with many requests in flight. A limit on their number and on their bytes bounds the
//! memory. The limit on bytes starts low and grows while transfers are quick, because many transfers that share a slow
//! network would all time out.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::repository::access::{Access, time_limit};
use crate::repository::parts::CachedSupportTest;

/// Number of transfers that may always run, whatever their size. A local directory gets no more.
const REQUESTS_MIN: usize = 4;
/// Maximum number of transfers. At 30 ms each, this stays below the 5,500 reads a second that S3 allows for a prefix.
pub(crate) const REQUESTS_MAX: usize = 128;
/// Maximum total size of the transfers, including complete ones whose results wait to be returned in order.
pub(crate) const BYTES_MAX: u64 = 64 << 20;
const BYTES_AT_FIRST: u64 = 2 << 20;
/// Size of the ranges in which a large object is downloaded.
pub(crate) const RANGE_BYTES: u64 = 4 << 20;
/// Maximum number of tables in progress. Each counts once for every [`RANGE_BYTES`], but four always fit.
pub(crate) const TABLES_MAX: usize = 64;

pub(crate) fn ranges(bytes: u64) -> impl Iterator<Item = Range<u64>> {
    (0..bytes.div_ceil(RANGE_BYTES)).map(move |n| n * RANGE_BYTES..bytes.min((n + 1).saturating_mul(RANGE_BYTES)))
}

/// What all users of a repository in this process share.
#[derive(Debug)]
pub(crate) struct SharedTransferState {
    pub(crate) uploads: TransferLimiter,
    pub(crate) downloads: TransferLimiter,
    pub(crate) multipart_support: CachedSupportTest,
    /// Number of names in all listings so far.
    pub(crate) listed: AtomicU64,
    /// Whether the store has returned a name from before the start of a listing.
    pub(super) ignores_start: AtomicBool,
}

impl SharedTransferState {
    pub(crate) fn new(is_local: bool, max_rate: Option<u64>) -> Arc<Self> {
        let uploads = TransferLimiter::with(is_local, None);
        let downloads = TransferLimiter::with(is_local, max_rate);
        Arc::new(Self {
            uploads,
            downloads,
            multipart_support: CachedSupportTest::default(),
            listed: AtomicU64::new(0),
            ignores_start: AtomicBool::new(false),
        })
    }
}

/// Limits the concurrent transfers of one task, such as a restore. Clones share the limits.
#[derive(Clone, Debug)]
pub(crate) struct TransferLimiter(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bytes_max: u64,
    state: Mutex<State>,
    /// Serves callers in order, so that small transfers cannot starve a large one.
    queue: tokio::sync::Mutex<()>,
    changed: Notify,
    tables: Arc<Semaphore>,
}

#[derive(Debug)]
struct State {
    requests: usize,
    bytes: u64,
    /// The current limit for `bytes`.
    window: u64,
}

impl TransferLimiter {
    /// Returns separate limits for downloads from a repository.
    pub(crate) fn new(access: &Access) -> Self {
        Self::with(access.is_local(), access.max_rate())
    }

    fn with(is_local: bool, max_rate: Option<u64>) -> Self {
        // A download waits for the rate limit after its transfer, so the bytes in flight arrive as a burst.
        let burst = max_rate.map_or(BYTES_MAX, |rate| rate / 4);
        let bytes_max = if is_local { 0 } else { burst.min(BYTES_MAX) };
        Self(Arc::new(Shared {
            bytes_max,
            state: Mutex::new(State { requests: 0, bytes: 0, window: BYTES_AT_FIRST.min(bytes_max) }),
            queue: tokio::sync::Mutex::new(()),
            changed: Notify::new(),
            tables: Arc::new(Semaphore::new(TABLES_MAX)),
        }))
    }

    /// Whether the limit on bytes in flight has grown to at least three quarters of its maximum.
    pub(crate) fn is_wide(&self) -> bool {
        self.0.state.lock().window >= self.0.bytes_max / 4 * 3
    }

    /// Waits until another table of this size may start. Many small tables are in progress at once, but only a few large
    /// ones, because an interruption wastes those that are not complete.
    pub(crate) async fn admit_table(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let most = (TABLES_MAX / REQUESTS_MIN) as u64;
        let weight = if self.0.bytes_max == 0 { most } else { bytes.div_ceil(RANGE_BYTES).clamp(1, most) };
        // Nothing closes the semaphore.
        Arc::clone(&self.0.tables).acquire_many_owned(weight as u32).await.ok()
    }

    /// Waits until there is room for a transfer of this size.
    pub(crate) async fn reserve(&self, bytes: u64) -> TransferPermit {
        let bytes = bytes.clamp(1, BYTES_MAX);
        let _turn = self.0.queue.lock().await;
        while !self.try_add(bytes) {
            self.0.changed.notified().await;
        }
        TransferPermit { shared: Arc::clone(&self.0), bytes }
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
                let permit = limits.reserve(bytes).await;
                // In a task of its own, a download does not time out while the caller is busy.
                Some(AbortOnDropHandle::new(mainstay_tasks::spawn(async move { (permit.run(download).await, permit) })))
            }
        };
        // A result keeps its permit until it is returned, because it needs memory while an earlier download is slow.
        let started = stream::iter(downloads).filter_map(start);
        started
            .buffered(REQUESTS_MAX)
            .map(|done| {
                let (result, _permit) = done?;
                result
            })
            .boxed()
    }
}

#[derive(Debug)]
pub(crate) struct TransferPermit {
    shared: Arc<Shared>,
    bytes: u64,
}

impl TransferPermit {
    /// Runs the transfer, and adapts the limit to the time that it took.
    pub(crate) async fn run<T>(&self, transfer: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let result = transfer.await;
        let share = started.elapsed().div_duration_f64(time_limit(self.bytes));
        let mut state = self.shared.state.lock();
        // In one round of transfers, the window grows only so much that they stay within half of their timeouts.
        let growth = if share < 0.125 { 3 * self.bytes } else { self.bytes };
        state.window = if share < 0.25 {
            // A few small transfers do not show that the network can carry large ones.
            (state.window + growth).min(4 * state.bytes).max(state.window).min(self.shared.bytes_max)
        } else {
            state.window.saturating_sub(self.bytes / 2)
        };
        self.shared.changed.notify_one();
        result
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.requests -= 1;
        state.bytes -= self.bytes;
        self.shared.changed.notify_one();
    }
}
