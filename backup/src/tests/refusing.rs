//! An object store that refuses the requests that a test chooses, for tests with paused time.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use mainstay_engine::Env;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::repository::Repository;
use crate::repository::access::RetryPolicy;
use crate::testing::FaultStore;

pub(super) const SLOW_DOWN: &str = "status code: 503 Service Unavailable: SlowDown";
pub(super) const DENIED: &str = "status code: 403 Forbidden: AccessDenied";
/// How the client of Azure reports a blob that is too young to be deleted.
pub(super) const LOCKED: &str = "Bulk delete request failed for key k: The blob is immutable. (code: 409)";
/// Time of each request.
const DELAY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Read,
    List,
    /// A put, with the size of the object.
    Put(usize),
    Delete,
}

type Rule = Box<dyn FnMut(Call, &str) -> Option<&'static str> + Send>;

/// An object store that fails the requests that a test chooses. Clones share all state.
#[derive(Clone)]
pub(super) struct RefusingStore {
    inner: Arc<FaultStore>,
    rule: Arc<Mutex<Rule>>,
    running: Arc<AtomicUsize>,
    /// The highest number of requests that ran at once.
    pub(super) most: Arc<AtomicUsize>,
}

impl RefusingStore {
    pub(super) fn new(inner: &Arc<FaultStore>) -> Self {
        let rule: Rule = Box::new(|_, _| None);
        Self {
            inner: Arc::clone(inner),
            rule: Arc::new(Mutex::new(rule)),
            running: Default::default(),
            most: Default::default(),
        }
    }

    /// Fails each request for which `rule` returns a message. It gets the name of the object or the prefix.
    pub(super) fn refuse(&self, rule: impl FnMut(Call, &str) -> Option<&'static str> + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }

    pub(super) fn repository(&self, env: Env) -> Repository {
        Repository::in_store(Arc::new(self.clone()), "memory://test", env, RetryPolicy::default(), None)
    }

    async fn admit(&self, call: Call, at: &Path) -> Result<()> {
        self.most.fetch_max(self.running.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        tokio::time::sleep(DELAY).await;
        self.running.fetch_sub(1, Ordering::Relaxed);
        let refusal = (self.rule.lock())(call, at.as_ref());
        refusal.map_or(Ok(()), |text| Err(Error::Generic { store: "refusing", source: text.into() }))
    }

    fn listed(
        &self,
        prefix: Option<&Path>,
        names: BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let store = self.clone();
        let prefix = prefix.cloned().unwrap_or_default();
        let admitted = async move {
            store.admit(Call::List, &prefix).await.map_or_else(|e| stream::iter([Err(e)]).boxed(), |()| names)
        };
        admitted.flatten_stream().boxed()
    }
}

impl fmt::Debug for RefusingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RefusingStore")
    }
}

impl fmt::Display for RefusingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RefusingStore")
    }
}

#[async_trait]
impl ObjectStore for RefusingStore {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.admit(Call::Put(payload.content_length()), at).await?;
        self.inner.put_opts(at, payload, options).await
    }

    async fn put_multipart_opts(&self, at: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(at, options).await
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        self.admit(Call::Read, at).await?;
        self.inner.get_opts(at, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete = move |location: Result<Path>| {
            let store = store.clone();
            async move {
                let location = location?;
                // Only an object that exists can be locked.
                store.inner.head(&location).await?;
                store.admit(Call::Delete, &location).await?;
                store.inner.delete(&location).await.map(|()| location)
            }
        };
        locations.then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.listed(prefix, self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.listed(prefix, self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.admit(Call::List, &prefix.cloned().unwrap_or_default()).await?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
