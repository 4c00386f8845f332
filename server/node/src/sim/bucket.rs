//! Buckets in simulated time. Requests are late, fail, lose their answer, and outlive their sender.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstay_backup::Repository;
use mainstay_engine::Env;
use mainstay_tasks::sim;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::world::{World, now_us};
use super::{ms, secs};

pub(super) const FIRST: &str = "s3://first/db";
pub(super) const COPY: &str = "s3://second/db";
/// How long a machine that is cut off tries to connect.
const CONNECT_TIMEOUT: Duration = secs(5);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Behavior {
    /// A request takes from about half of this to all of it.
    pub(super) latency: Duration,
    /// The percentage of requests that fail, and also of those that lose their answer.
    pub(super) failures: u64,
    pub(super) is_down: bool,
    /// Uploads of objects with this prefix are denied.
    pub(super) denies: Option<&'static str>,
    pub(super) denies_deletes: bool,
    /// By how many seconds the bucket's clock is ahead.
    pub(super) ahead_s: i64,
}

#[derive(Debug, Default)]
pub(super) struct Bucket {
    objects: InMemory,
    /// When each object was written, also those that were deleted since.
    pub(super) written_us: Mutex<BTreeMap<Path, u64>>,
    pub(super) behavior: Mutex<Behavior>,
}

impl Bucket {
    /// Sets an object's modification time by the bucket's clock, in whole seconds like S3.
    fn dated(&self, mut meta: ObjectMeta) -> ObjectMeta {
        meta.last_modified = <_>::default();
        let seconds = self.written_us.lock()[&meta.location] / 1_000_000;
        meta.last_modified += secs(seconds.saturating_add_signed(self.behavior.lock().ahead_s));
        meta
    }

    /// The names of all objects with a prefix.
    pub(super) async fn names(&self, prefix: &str) -> Vec<Path> {
        self.objects.list(Some(&prefix.into())).map(|meta| meta.unwrap().location).collect().await
    }
}

impl World {
    pub(super) fn bucket(&self, url: &str) -> Arc<Bucket> {
        let new =
            || Bucket { behavior: Behavior { latency: ms(20), ..Behavior::default() }.into(), ..Bucket::default() };
        Arc::clone(self.buckets.lock().entry(url.to_owned()).or_insert_with(|| Arc::new(new())))
    }

    pub(super) fn set_down(&self, url: &str, is_down: bool) {
        self.tell(format!("{url} is {}", if is_down { "down" } else { "back" }));
        self.bucket(url).behavior.lock().is_down = is_down;
    }

    pub(super) async fn lose_objects(&self, url: &str, prefix: &str) {
        self.tell(format!("{url} loses {prefix}"));
        self.ledger.lock().is_damaged = true;
        for name in self.bucket(url).names(prefix).await {
            self.bucket(url).objects.delete(&name).await.unwrap();
        }
    }

    /// Opens a repository from a machine, or from that of the operator.
    pub(super) fn repository(self: &Arc<Self>, url: &str, from: Option<u64>, env: Env) -> Repository {
        Connection { world: Arc::clone(self), bucket: self.bucket(url), from }.open(url, env)
    }

    /// Opens what a repository has at this moment, without faults. Nothing that is done to it changes the real one.
    pub(super) fn frozen(self: &Arc<Self>, url: &str, env: Env) -> Repository {
        let real = self.bucket(url);
        let bucket = Bucket {
            objects: real.objects.fork(),
            written_us: real.written_us.lock().clone().into(),
            ..Bucket::default()
        };
        Connection { world: Arc::clone(self), bucket: Arc::new(bucket), from: None }.open(url, env)
    }
}

#[derive(Clone, Debug)]
struct Connection {
    world: Arc<World>,
    bucket: Arc<Bucket>,
    from: Option<u64>,
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated bucket")
    }
}

impl Connection {
    fn open(self, url: &str, env: Env) -> Repository {
        Repository::in_store(Arc::new(self), url, env, Default::default(), None)
    }

    /// Simulates one direction of a request, which is delayed and may fail.
    async fn travel(&self) -> Result<()> {
        let failed = |why: &str| Err(Error::Generic { store: "S3", source: why.into() });
        let Behavior { latency, failures, is_down, .. } = *self.bucket.behavior.lock();
        if self.from.is_some_and(|n| self.world.machine(n).is_cut_off) {
            sleep(CONNECT_TIMEOUT).await;
            return failed("cannot connect");
        }
        if !latency.is_zero() {
            sleep(ms(latency.as_millis() as u64 / 4) + sim::time_up_to((latency / 4).max(ms(1)))).await;
        }
        if is_down || sim::chance(failures) { failed("503 Service Unavailable") } else { Ok(()) }
    }

    async fn send<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.travel().await?;
        let answer = request.await;
        self.travel().await.and(answer)
    }

    /// Sends a request that arrives even if its sender has ended.
    async fn change<T: Send + 'static>(self, request: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        Arc::clone(&self.world.outside).spawn(async move { self.send(request).await }).await.unwrap()
    }
}

#[async_trait]
impl ObjectStore for Connection {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let bucket = Arc::clone(&self.bucket);
        let at = at.clone();
        let put = async move {
            if bucket.behavior.lock().denies.is_some_and(|prefix| at.as_ref().starts_with(prefix)) {
                return Err(Error::PermissionDenied { path: at.to_string(), source: "403 Access Denied".into() });
            }
            let done = bucket.objects.put_opts(&at, payload, options).await?;
            tracing::debug!("a bucket gets {at}");
            bucket.written_us.lock().insert(at, now_us());
            Ok(done)
        };
        self.clone().change(put).await
    }

    async fn put_multipart_opts(&self, at: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("{at} is too large for a story")
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        let found = self.send(self.bucket.objects.get_opts(at, options)).await?;
        Ok(GetResult { meta: self.bucket.dated(found.meta), ..found })
    }

    fn delete_stream(&self, names: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let deleted = async move {
            if this.bucket.behavior.lock().denies_deletes {
                return Err(Error::PermissionDenied { path: String::new(), source: "403 Access Denied".into() });
            }
            let objects = this.bucket.objects.clone();
            let names = names.collect::<Vec<_>>().await;
            this.change(async move { objects.delete_stream(stream::iter(names).boxed()).try_collect().await }).await
        };
        each(deleted)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let this = self.clone();
        let prefix = prefix.cloned();
        each(async move {
            let bucket = &this.bucket;
            this.send(async {
                bucket.objects.list(prefix.as_ref()).map_ok(|meta| bucket.dated(meta)).try_collect().await
            })
            .await
        })
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let listed = self.send(self.bucket.objects.list_with_delimiter(prefix)).await?;
        Ok(ListResult { objects: listed.objects.into_iter().map(|meta| self.bucket.dated(meta)).collect(), ..listed })
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("a repository never copies within a bucket")
    }
}

fn each<T: Send + 'static>(
    answer: impl Future<Output = Result<Vec<T>>> + Send + 'static,
) -> BoxStream<'static, Result<T>> {
    answer.into_stream().map_ok(|all| stream::iter(all).map(Ok)).try_flatten().boxed()
}
