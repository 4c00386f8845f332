//! A read-only store that shows a bucket as it was at an earlier time.
//!
//! Each name has its newest version from before that time, unless that is a delete marker. A bucket can have millions of versions, so
//! every request asks only for the names that its caller wants.
//!
//! A listing also has the directories that were empty at that time, as one of a disk has. Finding out would mean reading all their
//! versions. So readers must not take a directory for an object.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use backon::Retryable;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use mainstay_engine::CommitTs;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{ObjectLoss, ObjectVersion, PageMarker, VersionApi, VersionPage, VersionQuery};
use crate::error::StoreKind;
use crate::repository::access::{RetryPolicy, in_time};
use crate::repository::failure::kind_of;
use crate::sim::{OmittedRule, omits};
use crate::window::utc_seconds;

/// Maximum number of names whose versions are remembered. That is more than a week of log objects, in about 250 MB.
const LOOKUPS_MAX: usize = 1_000_000;
/// The usual size of a full page, which sets its timeout.
const PAGE_BYTES: u64 = 512 << 10;

/// The state of an object at the time that a `PastBucket` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PastObjectState {
    Present {
        version: ObjectVersion,
        /// What happened to the previous version, if there was one.
        replaced: Option<ObjectLoss>,
    },
    /// The object had been deleted, at this earlier time.
    Deleted(CommitTs),
    /// The object was deleted later, and only the delete marker is left. So it may have existed at the time.
    Expired,
    Unwritten,
}

/// The versions of one name that were seen so far.
struct History {
    name: String,
    /// The two newest versions from before the time of the `PastBucket`.
    before: Vec<ObjectVersion>,
    oldest: Option<OldestVersion>,
}

#[derive(Clone, Copy)]
struct OldestVersion {
    written: CommitTs,
    is_delete_marker: bool,
}

impl History {
    fn of(name: &str) -> Self {
        Self { name: name.to_owned(), before: Vec::new(), oldest: None }
    }

    /// Adds a version. Versions of the same second keep the order of the listing.
    fn add(&mut self, version: ObjectVersion, time: CommitTs) {
        if self.oldest.is_none_or(|oldest| version.written <= oldest.written) {
            self.oldest = Some(OldestVersion { written: version.written, is_delete_marker: version.bytes.is_none() });
        }
        if version.written < time && (version.bytes.is_some() || !omits(OmittedRule::DeleteMarkers)) {
            self.before.insert(self.before.partition_point(|newer| newer.written >= version.written), version);
            self.before.truncate(2);
        }
    }

    fn finish(self) -> (String, PastObjectState) {
        let mut before = self.before.into_iter();
        let state = match before.next() {
            Some(marker) if marker.bytes.is_none() => PastObjectState::Deleted(marker.written),
            Some(version) => {
                let loss = |older: ObjectVersion| match older.bytes {
                    Some(_) => ObjectLoss::Overwritten(version.written),
                    None => ObjectLoss::Deleted(Some(older.written)),
                };
                PastObjectState::Present { replaced: before.next().map(loss), version }
            }
            None if self.oldest.is_some_and(|oldest| oldest.is_delete_marker) => PastObjectState::Expired,
            None => PastObjectState::Unwritten,
        };
        (self.name, state)
    }
}

/// The names on one page of versions. The last name is left for the next page, which may have more versions of it.
struct ResolvedPage {
    names: Vec<(String, PastObjectState)>,
    directories: Vec<String>,
}

/// The ID of the version of a name, or why it has none. Concurrent reads of one object share a lookup.
type Lookup = Arc<OnceCell<std::result::Result<Box<str>, Box<str>>>>;

/// A bucket at an earlier time. Clones share what they have learned.
#[derive(Clone)]
pub(crate) struct PastBucket {
    present: Arc<dyn ObjectStore>,
    versions: Arc<dyn VersionApi>,
    time: CommitTs,
    policy: RetryPolicy,
    lookups: Arc<Mutex<HashMap<Path, Lookup>>>,
}

impl PastBucket {
    pub(super) fn new(
        present: Arc<dyn ObjectStore>,
        versions: Arc<dyn VersionApi>,
        time: CommitTs,
        policy: RetryPolicy,
    ) -> Self {
        Self { present, versions, time, policy, lookups: Arc::default() }
    }

    pub(super) const fn present(&self) -> &Arc<dyn ObjectStore> {
        &self.present
    }

    pub(super) const fn time(&self) -> CommitTs {
        self.time
    }

    pub(crate) async fn state(&self, path: &Path) -> Result<PastObjectState> {
        // The name sorts before all others that start with it.
        let first = self.names(VersionQuery { prefix: path.to_string(), ..VersionQuery::default() }).try_next().await?;
        Ok(first.filter(|(name, _)| name == path.as_ref()).map_or(PastObjectState::Unwritten, |(_, state)| state))
    }

    /// Lists the names in a directory that have any version, also those that did not exist at the time.
    pub(crate) fn states(
        &self,
        dir: Option<&Path>,
        after: Option<&Path>,
    ) -> BoxStream<'static, Result<(String, PastObjectState)>> {
        let after = after.map(|name| PageMarker { name: name.to_string(), version: None });
        self.names(VersionQuery { prefix: prefix_of(dir), by_directory: false, after })
    }

    fn names(&self, query: VersionQuery) -> BoxStream<'static, Result<(String, PastObjectState)>> {
        self.pages(query).map_ok(|page| stream::iter(page.names).map(Ok)).try_flatten().boxed()
    }

    fn pages(&self, first: VersionQuery) -> BoxStream<'static, Result<ResolvedPage>> {
        let start = (self.clone(), Some(first), None::<History>, true);
        let pages = stream::try_unfold(start, |(this, query, mut open, is_first)| async move {
            let Some(query) = query else { return Ok(None) };
            let VersionPage { versions, directories, next } = this.page(&query, is_first).await?;
            let mut names = Vec::new();
            for version in versions {
                names.extend(open.take_if(|history| history.name != version.name).map(History::finish));
                open.get_or_insert_with(|| History::of(&version.name)).add(version, this.time);
            }
            if next.is_none() || omits(OmittedRule::NameAcrossPages) {
                names.extend(open.take().map(History::finish));
            }
            let query = next.map(|after| VersionQuery { after: Some(after), ..query });
            Ok(Some((ResolvedPage { names, directories }, (this, query, open, false))))
        });
        pages.boxed()
    }

    /// Fetches a page, and retries it unless it is the first. The caller restarts a failed listing, which is too slow
    /// after thousands of pages.
    async fn page(&self, query: &VersionQuery, is_first: bool) -> Result<VersionPage> {
        let once = || in_time(PAGE_BYTES, self.versions.page(query));
        let page = once.retry(self.policy.pauses()).when(|e| !is_first && kind_of(e) == StoreKind::Transient).await?;
        if page.next.is_some() && page.next == query.after {
            return Err(Error::NotSupported { source: "the store repeats a page of versions".into() });
        }
        Ok(page)
    }

    fn lookup(&self, path: &Path) -> Lookup {
        let mut remembered = self.lookups.lock();
        if remembered.len() >= LOOKUPS_MAX {
            remembered.clear();
        }
        Arc::clone(remembered.entry(path.clone()).or_default())
    }

    /// Returns the entry of a name in a listing, if the object existed. Remembers its version.
    fn show(&self, (name, state): (String, PastObjectState)) -> Option<ObjectMeta> {
        let PastObjectState::Present { version: ObjectVersion { id, written, bytes, .. }, .. } = state else {
            return None;
        };
        // Only another program can have written such a name.
        let location = Path::parse(name).ok()?;
        // Another listing may have found it already.
        let _ = self.lookup(&location).set(Ok(id.into()));
        let last_modified = (UNIX_EPOCH + Duration::from_micros(written.0)).into();
        Some(ObjectMeta { location, last_modified, size: bytes.unwrap_or(0), e_tag: None, version: None })
    }

    fn objects(&self, dir: Option<&Path>, after: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let this = self.clone();
        self.states(dir, after).try_filter_map(move |name| std::future::ready(Ok(this.show(name)))).boxed()
    }
}

fn prefix_of(dir: Option<&Path>) -> String {
    dir.filter(|dir| !dir.as_ref().is_empty()).map_or_else(String::new, |dir| format!("{dir}/"))
}

fn read_only() -> Error {
    Error::NotSupported { source: "an earlier state of a repository cannot be changed".into() }
}

impl fmt::Debug for PastBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for PastBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} as of {}", self.present, utc_seconds(self.time))
    }
}

#[async_trait]
impl ObjectStore for PastBucket {
    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        let look_up = || async {
            Ok::<_, Error>(match self.state(at).await? {
                PastObjectState::Present { version, .. } => Ok(version.id.into()),
                PastObjectState::Deleted(time) => Err(format!("it was deleted at {}", utc_seconds(time)).into()),
                PastObjectState::Expired => Err("its old versions have expired".into()),
                PastObjectState::Unwritten => {
                    Err(format!("it has no version from before {}", utc_seconds(self.time)).into())
                }
            })
        };
        match self.lookup(at).get_or_try_init(look_up).await? {
            Ok(id) => self.present.get_opts(at, GetOptions { version: Some(id.to_string()), ..options }).await,
            Err(why) => Err(Error::NotFound { path: at.to_string(), source: why.to_string().into() }),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects(prefix, None)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects(prefix, Some(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let mut listed =
            ListResult { common_prefixes: Vec::new(), objects: Vec::new(), extensions: Default::default() };
        let mut pages = self.pages(VersionQuery { prefix: prefix_of(prefix), by_directory: true, after: None });
        while let Some(ResolvedPage { names, directories }) = pages.try_next().await? {
            // A directory that somebody has added since must not cause an error, whatever its name is.
            listed.common_prefixes.extend(directories.iter().filter_map(|name| Path::parse(name).ok()));
            for name in names {
                listed.objects.extend(self.show(name));
            }
        }
        Ok(listed)
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        Err(read_only())
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(read_only())
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        locations.map(|_| Err(read_only())).boxed()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(read_only())
    }
}
