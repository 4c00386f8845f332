//! An object store in memory that always has one flaw, as a faulty server, cache or policy would.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use mainstay_engine::Env;
use mainstay_engine::rng::{Rng, SeededRng};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::repository::Repository;
use crate::repository::access::RetryPolicy;
use crate::testing::{FaultStore, unavailable};

type Objects = BoxStream<'static, Result<ObjectMeta>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// Refuses each request of this kind.
    Refuses(Request, Refusal),
    /// A create looks for the object, and writes it a moment later.
    CreateIsNotAtomic,
    /// Only creates that run at the same time exclude each other.
    LateCreateOverwrites,
    RejectedCreateOverwrites,
    HidesNewObjects,
    ChangesContent,
    IgnoresRanges,
    ListsNothing,
    ListsWrongSizes,
    ListsOnlyFirstPage,
    ListsOldestFirst,
    ListsNewestFirst,
    /// Has the seed of the order.
    ShufflesListings(u64),
    IgnoresStart,
    /// Lists the name after which a listing should start, as SeaweedFS does in a bucket with versions.
    IncludesStart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Create,
    /// A create of an object that exists.
    CreateAgain,
    Overwrite,
    UploadInParts,
    Read,
    ReadRange,
    List,
    ListDirectories,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Denied,
    Unsupported,
    Unavailable,
}

impl Flaw {
    /// Returns a repository in `store` that has this flaw.
    pub(super) fn repository(self, store: &Arc<FaultStore>) -> Repository {
        let store = FlawedStore { inner: Arc::clone(store), flaw: self, was_read: AtomicBool::new(false) };
        Repository::in_store(Arc::new(store), "memory://test", Env::real(), RetryPolicy::default(), None)
    }

    fn admit(self, request: Request) -> Result<()> {
        match self {
            Self::Refuses(refused, refusal) if refused == request => Err(match refusal {
                Refusal::Denied => Error::PermissionDenied { path: String::new(), source: "403".into() },
                Refusal::Unsupported => Error::NotSupported { source: "501".into() },
                Refusal::Unavailable => unavailable(),
            }),
            _ => Ok(()),
        }
    }

    fn distort(self, mut listed: Vec<ObjectMeta>) -> Result<Vec<ObjectMeta>> {
        self.admit(Request::List)?;
        // The store in memory numbers its writes.
        let write_number = |meta: &ObjectMeta| meta.e_tag.as_ref().unwrap().trim_matches('"').parse::<u64>().unwrap();
        match self {
            Self::ListsNothing => listed.clear(),
            Self::ListsWrongSizes => listed.iter_mut().for_each(|meta| meta.size += 1),
            Self::ListsOnlyFirstPage => listed.truncate(5),
            Self::ListsOldestFirst => listed.sort_by_key(write_number),
            Self::ListsNewestFirst => listed.sort_by_key(|meta| std::cmp::Reverse(write_number(meta))),
            Self::ShufflesListings(seed) => {
                let rng = SeededRng::new(seed);
                listed.sort_by_cached_key(|_| rng.next_u64());
            }
            _ => {}
        }
        Ok(listed)
    }
}

#[derive(Debug)]
struct FlawedStore {
    inner: Arc<FaultStore>,
    flaw: Flaw,
    /// A read shows that the racing creates have ended.
    was_read: AtomicBool,
}

impl FlawedStore {
    async fn create(&self, at: &Path, payload: PutPayload) -> Result<PutResult> {
        self.flaw.admit(Request::Create)?;
        let overwrites = match self.flaw {
            Flaw::CreateIsNotAtomic => self.inner.head(at).await.is_err(),
            Flaw::LateCreateOverwrites => self.was_read.load(Ordering::Relaxed),
            _ => false,
        };
        let mode = if overwrites { PutMode::Overwrite } else { PutMode::Create };
        let payload = if self.flaw == Flaw::ChangesContent { "other bytes".into() } else { payload };
        let created = self.inner.put_opts(at, payload.clone(), mode.into()).await;
        if created.is_err() {
            self.flaw.admit(Request::CreateAgain)?;
            if self.flaw == Flaw::RejectedCreateOverwrites {
                self.inner.put(at, payload).await?;
            }
        }
        created
    }

    fn distorted(&self, objects: Objects) -> Objects {
        let flaw = self.flaw;
        let listed = async move { flaw.distort(objects.try_collect().await?) };
        listed.map_ok(|listed| stream::iter(listed).map(Ok)).try_flatten_stream().boxed()
    }
}

impl fmt::Display for FlawedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FlawedStore")
    }
}

#[async_trait]
impl ObjectStore for FlawedStore {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if options.mode == PutMode::Create {
            return self.create(at, payload).await;
        }
        self.flaw.admit(Request::Overwrite)?;
        self.inner.put_opts(at, payload, options).await
    }

    async fn put_multipart_opts(&self, at: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.flaw.admit(Request::UploadInParts)?;
        self.inner.put_multipart_opts(at, options).await
    }

    async fn get_opts(&self, at: &Path, mut options: GetOptions) -> Result<GetResult> {
        let request = if options.range.is_some() { Request::ReadRange } else { Request::Read };
        self.flaw.admit(request)?;
        match self.flaw {
            Flaw::HidesNewObjects => return Err(Error::NotFound { path: at.to_string(), source: "404".into() }),
            Flaw::IgnoresRanges => options.range = None,
            _ => {}
        }
        let found = self.inner.get_opts(at, options).await?;
        self.was_read.store(true, Ordering::Relaxed);
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let flaw = self.flaw;
        let admitted = locations.map(move |location| flaw.admit(Request::Delete).and(location));
        self.inner.delete_stream(admitted.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> Objects {
        self.distorted(self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> Objects {
        match self.flaw {
            Flaw::IgnoresStart => self.inner.list(prefix),
            Flaw::IncludesStart => {
                let start = offset.clone();
                self.inner.list(prefix).try_filter(move |meta| std::future::ready(meta.location >= start)).boxed()
            }
            _ => self.distorted(self.inner.list_with_offset(prefix, offset)),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.flaw.admit(Request::ListDirectories)?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
