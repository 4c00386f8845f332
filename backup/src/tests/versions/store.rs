//! A [`FaultStore`] that keeps versions, with times in whole seconds. It also copies its objects whenever its clock advances.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use mainstay_engine::CommitTs;
use mainstay_engine::clock::{Clock, SimClock};
use mainstay_engine::rng::{Rng, SeededRng};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::names::ObjectName;
use crate::repository::listing::LIST_PAGE;
use crate::repository::versions::{ObjectVersion, PageMarker, VersionApi, VersionPage, VersionQuery, Versioning};
use crate::testing::{FaultStore, contents, unavailable};

pub(super) const SECOND: u64 = 1_000_000;

/// The objects from the last change until the clock has advanced.
pub(super) struct Copy {
    /// The first and the last time as of which the store must show them.
    pub(super) times: [CommitTs; 2],
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    pub(super) listing: Vec<ObjectMeta>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) current: Arc<FaultStore>,
    pub(super) clock: Arc<SimClock>,
    /// The versions of each name, oldest first. `contents` has their bytes.
    pub(super) versions: Mutex<BTreeMap<String, Vec<ObjectVersion>>>,
    contents: InMemory,
    last_id: AtomicU64,
    rng: SeededRng,
    /// Whether pages are tiny and fail at times, and a second may pass before each change.
    is_rough: bool,
    pub(super) copies: Mutex<Vec<Copy>>,
    pub(super) requests: AtomicUsize,
    /// Number of puts and deletes.
    pub(super) changes: AtomicUsize,
    /// Time for each page of versions.
    pub(super) page_time: Mutex<Duration>,
}

#[derive(Clone, Debug)]
pub(super) struct VersionedStore(Arc<Shared>);

impl std::ops::Deref for VersionedStore {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl VersionedStore {
    pub(super) fn new(seed: u64, is_rough: bool) -> Self {
        Self(Arc::new(Shared {
            current: FaultStore::new(seed),
            // The clock of a `FaultStore` starts there.
            clock: SimClock::new(CommitTs(SECOND)),
            versions: Mutex::default(),
            contents: InMemory::new(),
            last_id: AtomicU64::new(0),
            rng: SeededRng::new(seed),
            is_rough,
            copies: Mutex::default(),
            requests: AtomicUsize::new(0),
            changes: AtomicUsize::new(0),
            page_time: Mutex::default(),
        }))
    }

    pub(super) fn now(&self) -> CommitTs {
        CommitTs(self.clock.wall().0 / SECOND * SECOND)
    }

    /// Copies the objects, and advances the clock. Returns the new time.
    pub(super) async fn pass(&self, seconds: u64) -> CommitTs {
        let times = [1, seconds].map(|n| CommitTs(self.now().0 + n * SECOND));
        let listing = self.current.list(None).try_collect().await.unwrap();
        let objects = contents(&self.current).await;
        self.copies.lock().push(Copy { times, objects, listing });
        self.current.advance(Duration::from_secs(seconds));
        self.clock.set_wall(times[1]);
        times[1]
    }

    async fn before_change(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
        if self.is_rough && self.rng.below(5) == 0 {
            self.pass(1).await;
        }
    }

    /// Adds a version, or else a delete marker. The caller changes the current object.
    pub(super) async fn add(&self, name: &str, bytes: Option<Bytes>) {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed).to_string();
        let size = bytes.as_ref().map(|bytes| bytes.len() as u64);
        self.contents.put(&Path::from(id.as_str()), bytes.unwrap_or_default().into()).await.unwrap();
        let version = ObjectVersion { name: name.to_owned(), id, written: self.now(), bytes: size };
        self.versions.lock().entry(name.to_owned()).or_default().push(version);
    }

    fn count(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    fn in_pages(&self, names: BoxStream<'static, Result<ObjectMeta>>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count();
        let this = self.clone();
        let counted = names.enumerate().map(move |(n, name)| {
            if n > 0 && n.is_multiple_of(LIST_PAGE) {
                this.count();
            }
            name
        });
        counted.boxed()
    }
}

#[async_trait]
impl VersionApi for VersionedStore {
    async fn page(&self, VersionQuery { prefix, by_directory, after }: &VersionQuery) -> Result<VersionPage> {
        self.count();
        let time = *self.page_time.lock();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        if self.is_rough && self.rng.below(200) == 0 {
            return Err(unavailable());
        }
        let mut left = if self.is_rough { 1 + self.rng.below(3) as usize } else { LIST_PAGE };
        let mut page = VersionPage::default();
        let mut last = after.clone().map(|after| (after.name, after.version));
        let all = self.versions.lock();
        let from = after.as_ref().map_or(prefix, |after| (&after.name).max(prefix));
        for (name, versions) in all.range(from.clone()..).take_while(|(name, _)| name.starts_with(prefix)) {
            let directory =
                name[prefix.len()..].find('/').filter(|_| *by_directory).map(|n| &name[..=prefix.len() + n]);
            let mut newest_first: Vec<_> = versions.iter().rev().collect();
            match &last {
                Some((seen, _)) if Some(seen.as_str()) == directory => continue,
                Some((seen, id)) if seen == name => {
                    let place = newest_first.iter().position(|version| Some(&version.id) == id.as_ref());
                    newest_first.drain(..place.map_or(versions.len(), |place| place + 1));
                }
                _ => newest_first.truncate(if directory.is_some() { 1 } else { usize::MAX }),
            }
            for version in newest_first {
                if left == 0 {
                    return Ok(VersionPage { next: last.map(|(name, version)| PageMarker { name, version }), ..page });
                }
                left -= 1;
                last = Some(directory.map_or((name.clone(), Some(version.id.clone())), |dir| (dir.to_owned(), None)));
                match directory {
                    Some(directory) => page.directories.push(directory.to_owned()),
                    None => page.versions.push(version.clone()),
                }
            }
        }
        Ok(page)
    }

    async fn versioning(&self) -> Result<Versioning> {
        self.count();
        Ok(Versioning::Enabled)
    }

    async fn is_marked(&self, _: ObjectName) -> Result<bool> {
        Ok(false)
    }

    async fn lock_end(&self, _: ObjectName) -> Result<Option<CommitTs>> {
        Ok(None)
    }
}

#[async_trait]
impl ObjectStore for VersionedStore {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.count();
        self.before_change().await;
        let done = self.current.put_opts(at, payload.clone(), options).await?;
        self.add(at.as_ref(), Some(payload.into())).await;
        Ok(done)
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("all objects of these tests are small")
    }

    async fn get_opts(&self, at: &Path, mut options: GetOptions) -> Result<GetResult> {
        self.count();
        let Some(id) = options.version.take() else { return self.current.get_opts(at, options).await };
        let written = self.versions.lock()[at.as_ref()].iter().find(|version| version.id == id).unwrap().written;
        let mut found = self.contents.get_opts(&Path::from(id), options).await?;
        found.meta.last_modified = (std::time::UNIX_EPOCH + Duration::from_micros(written.0)).into();
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.count();
        let this = self.clone();
        let deleted = locations.and_then(move |at| {
            let this = this.clone();
            async move {
                this.before_change().await;
                this.current.delete(&at).await?;
                this.add(at.as_ref(), None).await;
                Ok(at)
            }
        });
        deleted.boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.in_pages(self.current.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.in_pages(self.current.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.count();
        self.current.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("a repository copies nothing")
    }
}

impl std::fmt::Debug for Copy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} objects as of {:?}", self.objects.len(), self.times)
    }
}

impl std::fmt::Display for VersionedStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VersionedStore")
    }
}
