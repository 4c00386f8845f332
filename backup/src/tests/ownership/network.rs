//! The simulated network from a writer to the store. Requests are late, fail, lose responses, and outlive their sender.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstay_engine::CommitTs;
use mainstay_engine::clock::Clock;
use mainstay_engine::rng::{Rng, SeededRng};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result,
};
use tokio::time::{Instant, sleep};

use crate::testing::{FaultStore, unavailable};

/// The paused clock of the runtime. Like that of the store, it starts one second after 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PausedClock(pub(crate) Instant);

impl Clock for PausedClock {
    fn wall(&self) -> CommitTs {
        CommitTs(1_000_000 + self.monotonic().as_micros() as u64)
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Network {
    pub(super) store: Arc<FaultStore>,
    pub(super) time: PausedClock,
    pub(super) rng: Arc<SeededRng>,
    pub(super) has_faults: Arc<AtomicBool>,
}

impl Network {
    /// Passes one way. In `odds` of 300 cases each, that is slow, takes longer than a timeout, or fails.
    async fn travel(&self, odds: u64) -> Result<()> {
        let fault = if self.has_faults.load(Ordering::Relaxed) { self.rng.below(300) / odds } else { u64::MAX };
        let longest_ms = match fault {
            0 => return Err(unavailable()),
            1 => 30_000,
            2..=4 => 6000,
            _ => 20,
        };
        sleep(Duration::from_millis(1 + self.rng.below(longest_ms))).await;
        self.store.set_time(self.time.monotonic());
        Ok(())
    }

    async fn send<T>(&self, odds: u64, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.travel(odds).await?;
        let answer = request.await;
        self.travel(odds.div_ceil(2)).await.and(answer)
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Network")
    }
}

#[async_trait]
impl ObjectStore for Network {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let this = self.clone();
        let at = at.clone();
        // The races that matter are those between the objects which stay.
        let odds = if at.as_ref().starts_with("probe") { 1 } else { 24 };
        tokio::spawn(async move { this.send(odds, this.store.put_opts(&at, payload, options)).await }).await.unwrap()
    }

    async fn put_multipart_opts(&self, at: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.send(1, self.store.put_multipart_opts(at, options)).await
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        self.send(1, self.store.get_opts(at, options)).await
    }

    fn delete_stream(&self, names: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.store.delete_stream(names)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let this = self.clone();
        let prefix = prefix.cloned();
        let page =
            async move { this.send(1, async { this.store.list(prefix.as_ref()).try_collect::<Vec<_>>().await }).await };
        page.into_stream().map_ok(|names| stream::iter(names).map(Ok)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.send(1, self.store.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.send(1, self.store.copy_opts(from, to, options)).await
    }
}
