//! An object store in memory that is far away, for tests with paused time.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use mainstay_engine::Env;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::ownership::network::PausedClock;
use crate::repository::Repository;
use crate::repository::access::RetryPolicy;
use crate::repository::parts::is_conditional;

/// Time of each request.
pub(super) const DELAY: Duration = Duration::from_millis(30);
/// Bytes per second of one connection.
const RATE: f64 = 20e6;

/// An object store in memory with the delay and bandwidth of a distant one. Clones share all state.
#[derive(Clone, Debug, Default)]
pub(super) struct FarStore {
    pub(super) objects: Arc<InMemory>,
    /// Bytes per second that all connections share. 0 means no limit.
    pub(super) line: Arc<AtomicU64>,
    /// Reads of this object take ten seconds.
    pub(super) stuck: Arc<Mutex<Option<Path>>>,
    pub(super) bytes: Arc<AtomicU64>,
    /// Number of transfers that are running, and the highest number so far.
    running: Arc<AtomicU64>,
    pub(super) most: Arc<AtomicU64>,
}

impl FarStore {
    /// Returns a repository that does not retry, so that no timeout goes unnoticed.
    pub(super) fn repository(&self) -> Repository {
        let env = Env { clock: Arc::new(PausedClock(Instant::now())), ..Env::real() };
        let policy = RetryPolicy { retries: 0, ..RetryPolicy::default() };
        Repository::in_store(Arc::new(self.clone()), "memory://far", env, policy, None)
    }

    async fn transfer(&self, bytes: u64) {
        self.most.fetch_max(self.running.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        sleep(DELAY).await;
        let mut left = bytes as f64;
        while left > 0.0 {
            let share = self.line.load(Ordering::Relaxed) as f64 / self.running.load(Ordering::Relaxed) as f64;
            let rate = if share > 0.0 { share.min(RATE) } else { RATE };
            sleep(Duration::from_secs_f64((left / rate).min(0.5))).await;
            left -= rate * 0.5;
        }
        self.running.fetch_sub(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

fn in_pages(names: BoxStream<'static, Result<ObjectMeta>>) -> BoxStream<'static, Result<ObjectMeta>> {
    let delayed = |(n, name)| async move {
        if n % 1000 == 0 {
            sleep(DELAY).await;
        }
        name
    };
    names.enumerate().then(delayed).boxed()
}

impl fmt::Display for FarStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FarStore")
    }
}

#[async_trait]
impl ObjectStore for FarStore {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.transfer(payload.content_length() as u64).await;
        self.objects.put_opts(at, payload, options).await
    }

    async fn put_multipart_opts(&self, at: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        sleep(DELAY).await;
        let parts = self.objects.put_multipart_opts(at, options).await?;
        Ok(Box::new(FarUpload { store: self.clone(), at: at.clone(), parts }))
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        let has_body = !options.head;
        let found = self.objects.get_opts(at, options).await;
        if self.stuck.lock().as_ref() == Some(at) {
            sleep(Duration::from_secs(10)).await;
        }
        let bytes = found.as_ref().ok().filter(|_| has_body).map_or(0, |found| found.range.end - found.range.start);
        if bytes == 0 {
            self.transfer(0).await;
            return found;
        }
        // The body takes its time after the head of the response.
        let mut found = found?;
        let store = self.clone();
        let object_store::GetResultPayload::Stream(body) = found.payload else { unreachable!() };
        let body = async move { store.transfer(bytes).map(|()| body).await };
        found.payload = object_store::GetResultPayload::Stream(body.flatten_stream().boxed());
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.objects.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        in_pages(self.objects.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        in_pages(self.objects.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

#[derive(Debug)]
struct FarUpload {
    store: FarStore,
    at: Path,
    parts: Box<dyn MultipartUpload>,
}

#[async_trait]
impl MultipartUpload for FarUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let store = self.store.clone();
        let bytes = data.content_length() as u64;
        let added = self.parts.put_part(data);
        async move { store.transfer(bytes).then(|()| added).await }.boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        sleep(DELAY).await;
        if is_conditional() && self.store.objects.head(&self.at).await.is_ok() {
            return Err(object_store::Error::Precondition { path: self.at.to_string(), source: "412".into() });
        }
        self.parts.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        self.parts.abort().await
    }
}
