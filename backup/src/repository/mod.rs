//! Opens repositories and checks which cluster they belong to.
//!
//! A repository belongs to the cluster in its `repo.json`. The first writer creates that document, after testing the
//! object store. Readers never create anything.

pub mod access;
pub(crate) mod client;
mod credentials;
pub(crate) mod damage;
mod data_format;
mod directory;
pub mod documents;
mod encryption;
mod failure;
pub(crate) mod in_flight;
mod keys;
pub mod listing;
mod mount;
pub(crate) mod pace;
pub mod parts;
pub mod pin;
pub(crate) mod probe;
mod read_retry;
pub(crate) mod redact;
pub(crate) mod remembered;
pub mod scratch;
pub(crate) mod spelling;
pub mod table_copy;
pub(crate) mod table_upload;
mod upload_checksum;
mod url;
pub mod versions;
pub mod wal_object;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use mainstay_engine::{ClusterId, Env};
use mainstay_tasks::blocking;
use object_store::ObjectStore;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result, StoreKind};
use crate::names::{ListingScope, ObjectName};
use crate::repository::pace::RateLimiter;
use access::{Access, CreateResult, RetryPolicy};
pub use data_format::NEWEST_DATA_FORMAT;
use directory::DirectoryStore;
use documents::{DOCUMENT_BYTES_MAX, Document, ENCRYPTED_FORMAT, FORMAT, RepoDoc};
pub use encryption::Key;
pub(crate) use failure::is_full;
use failure::{full_text, kind_of, kind_of_local};
pub use mount::MountWarning;
pub use probe::StorePermissions;
pub(crate) use probe::new_ulid;
use read_retry::ReadRetrier;
pub use url::check_url;
use versions::{PastBucket, VersionApi};

/// Parts of the messages of S3, Google Cloud Storage and Azure that say that a bucket does not exist.
const NO_BUCKET: [&str; 3] = ["NoSuchBucket", "bucket does not exist", "ContainerNotFound"];

/// Start of the names of variables with the credentials for a copy, as in `MAINSTAY_COPY_AWS_ACCESS_KEY_ID`.
pub const COPY_VARIABLES: &str = "MAINSTAY_COPY_";

#[derive(Debug)]
enum Location {
    /// A directory. Only writers create it.
    Directory(PathBuf),
    Store(Arc<dyn ObjectStore>),
}

#[derive(Debug)]
struct Inner {
    location: Location,
    versions: Option<Arc<dyn VersionApi>>,
    /// Replaces the objects with those of an earlier time.
    past: Option<PastBucket>,
    /// What is wrong with the environment, but does not prevent its use.
    warnings: Vec<String>,
    /// The URL with its options.
    address: String,
    url: Arc<str>,
    policy: RetryPolicy,
    env: Env,
    /// The operator's key. A repository that is created with it is encrypted.
    key: Option<Key>,
    /// Set for a reader, which may use older data keys. It gets the warning about that.
    older_keys: Option<fn(&str)>,
    /// Access to the objects as they are stored.
    stored: OnceCell<Access>,
    /// Access that decrypts them, if they are encrypted.
    access: OnceCell<Access>,
    /// Maximum rate of downloads in bytes per second.
    max_rate: Option<u64>,
    retrier: Option<Arc<ReadRetrier>>,
    /// Applies to base backups only.
    uploads: RateLimiter,
    /// The repository was created earlier, so that writers must not create it again.
    exists: AtomicBool,
    /// The format of the cluster that writes here, and the newest one that the repository is known to state.
    data_format: OnceLock<Arc<AtomicU32>>,
    stated_format: AtomicU32,
    /// Whether damaged objects must not be reported.
    is_read_only: bool,
    /// Is notified regularly while a backup waits for a prune.
    waits_for_prune: tokio::sync::Notify,
}

impl Inner {
    fn new(
        location: Location,
        address: String,
        url: Arc<str>,
        env: Env,
        policy: RetryPolicy,
        key: Option<Key>,
    ) -> Self {
        Self {
            location,
            versions: None,
            past: None,
            warnings: Vec::new(),
            address,
            url,
            policy,
            env,
            key,
            older_keys: None,
            stored: OnceCell::new(),
            access: OnceCell::new(),
            max_rate: None,
            retrier: None,
            uploads: RateLimiter::new(0),
            exists: AtomicBool::new(false),
            data_format: OnceLock::new(),
            // Every program reads the first format.
            stated_format: AtomicU32::new(1),
            is_read_only: false,
            waits_for_prune: Default::default(),
        }
    }
}

/// A repository. Clones are cheap, and opening one does no I/O.
#[derive(Clone, Debug)]
pub struct Repository {
    inner: Arc<Inner>,
}

impl Repository {
    /// Opens `file:///dir`, `s3://bucket/prefix[?endpoint=…&region=…]`, `gs://…` or `az://…`.
    ///
    /// Credentials come from the environment. For a bucket, this makes `ring` the crypto provider of rustls, unless the program
    /// has installed one.
    ///
    /// # Errors
    /// `Url` if the URL is not one of these.
    pub fn open(url: &str) -> Result<Self> {
        Self::open_with(url, None)
    }

    /// As [`Repository::open`], for an encrypted repository if there is a key. If the repository does not exist yet, the
    /// first writer creates it accordingly.
    ///
    /// # Errors
    /// As [`Repository::open`].
    pub fn open_with(url: &str, key: Option<Key>) -> Result<Self> {
        Self::with_variables(url, &[], key)
    }

    /// As [`Repository::open_with`], with the credentials in [`copy_variables`] if there are any.
    ///
    /// # Errors
    /// As [`Repository::open`].
    pub fn open_copy(url: &str, key: Option<Key>) -> Result<Self> {
        Self::with_variables(url, &copy_variables(), key)
    }

    /// If there are `variables` for the store, they replace all of the environment.
    pub(crate) fn with_variables(url: &str, variables: &client::EnvVariables, key: Option<Key>) -> Result<Self> {
        let url::RepositoryAddress { location: place, full, shown } = url::parse(url)?;
        let (location, versions, warnings) = match place {
            url::StorageLocation::Directory(dir) => (Location::Directory(dir), None, Vec::new()),
            url::StorageLocation::Bucket(url) => {
                let client::BucketClient { store, versions, warnings } = client::open(&url, variables)?;
                (Location::Store(store), versions, warnings)
            }
        };
        let inner = Inner::new(location, full, shown.into(), Env::real(), RetryPolicy::default(), key);
        Ok(Self { inner: Arc::new(Inner { versions, warnings, ..inner }) })
    }

    /// Returns a sentence for each variable of the environment that is ignored, because its value is invalid.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.inner.warnings
    }

    /// Returns a repository in `store`, which messages call `label`. This is for simulations.
    #[must_use]
    pub fn in_store(store: Arc<dyn ObjectStore>, label: &str, env: Env, policy: RetryPolicy, key: Option<Key>) -> Self {
        Self { inner: Arc::new(Inner::new(Location::Store(store), label.into(), label.into(), env, policy, key)) }
    }

    /// Replaces the environment. Call this before the repository is cloned.
    pub(crate) fn with_env(mut self, env: Env) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.env = env;
        }
        self
    }

    /// Limits the rate of downloads, in bytes per second. Call this before the repository is used.
    #[must_use]
    pub fn with_max_rate(mut self, bytes_per_second: u64) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.max_rate = Some(bytes_per_second);
        }
        self
    }

    /// Lets reads from a bucket that has answered once wait out its failures, for up to 15 minutes or until `stop` is canceled.
    /// Meanwhile, `report` regularly gets the error and the time that is left. Call this before the repository is used.
    #[must_use]
    pub fn with_retries(
        mut self,
        stop: CancellationToken,
        report: impl Fn(&Error, Duration) + Send + Sync + 'static,
    ) -> Self {
        // The errors of a disk are rarely transient.
        if let Some(inner) = Arc::get_mut(&mut self.inner).filter(|i| matches!(i.location, Location::Store(_))) {
            inner.retrier = Some(Arc::new(ReadRetrier::new(stop, Box::new(report))));
        }
        self
    }

    /// Limits the rate at which base backups are uploaded, in bytes per second; 0 means no limit. The archive of the log
    /// never waits for it. Call this before the repository is used.
    #[must_use]
    pub fn with_upload_rate(mut self, bytes_per_second: u64) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.uploads = RateLimiter::new(bytes_per_second);
        }
        self
    }

    /// Keeps reads from reporting the damage that they find. Call this before the repository is used.
    #[must_use]
    pub fn without_damage_reports(mut self) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.is_read_only = true;
        }
        self
    }

    pub(crate) fn uploads(&self) -> &RateLimiter {
        &self.inner.uploads
    }

    /// Whether this repository was opened with a key.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.inner.key.is_some()
    }

    /// Returns the URL with which [`Repository::open`] opens this repository again. It contains no credentials.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.inner.address
    }

    /// Returns the URL without credentials.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.inner.url
    }

    /// Whether it is a directory in `dir`, or that one itself.
    pub(crate) fn is_within(&self, dir: &std::path::Path) -> bool {
        matches!(&self.inner.location, Location::Directory(own) if own.starts_with(dir))
    }

    pub(crate) fn env(&self) -> &Env {
        &self.inner.env
    }

    /// Returns access to the objects, without creating anything.
    ///
    /// # Errors
    /// `NoRepository` if the repository is a directory that does not exist; `NoKey`, `WrongKey` or `NotEncrypted`; or an
    /// error of the store.
    pub fn access(&self) -> BoxFuture<'_, Result<Access>> {
        Box::pin(async move {
            if let Some(access) = self.inner.access.get() {
                return Ok(access.clone());
            }
            let stored = self.stored(false).await?;
            let access = match (self.verify_owner(None).await, &self.inner.key) {
                (Ok(repo), Some(key)) => self.unlock(&stored, key, repo.cluster).await?,
                (Ok(_), None) => stored,
                // The caller finds out what is wrong. No writer gets here, because `prepare_for` fails.
                (Err(Error::NoRepository(_) | Error::Damaged { .. } | Error::NewerFormat { .. }), None) => {
                    return Ok(stored);
                }
                (Err(e), _) => return Err(e),
            };
            Ok(self.inner.access.get_or_init(|| async { access }).await.clone())
        })
    }

    /// Returns access to the objects as they are stored.
    pub(crate) async fn stored(&self, write: bool) -> Result<Access> {
        // No upload creates the directory, which may have been removed since it was opened.
        if let (true, Location::Directory(dir)) = (write && self.inner.stored.initialized(), &self.inner.location) {
            self.directory(dir.clone(), write).await?;
        }
        let make = || async {
            let (store, directory) = match &self.inner.location {
                Location::Store(store) => (Arc::clone(store), None),
                Location::Directory(dir) => (self.directory(dir.clone(), write).await?, Some(dir.as_path().into())),
            };
            let mut access = Access::new(store, Arc::clone(&self.inner.url), self.inner.policy, directory);
            access.env = Arc::new(self.inner.env.clone());
            access.retrier.clone_from(&self.inner.retrier);
            access.reporter.is_read_only.store(self.inner.is_read_only, Ordering::Relaxed);
            if let Some(past) = &self.inner.past {
                access = access.with_past(past.clone());
                Box::pin(self.check_versioning(&access)).await?;
            }
            Ok(access.with_max_rate(self.inner.max_rate))
        };
        self.inner.stored.get_or_try_init(make).await.cloned()
    }

    async fn directory(&self, dir: PathBuf, write: bool) -> Result<Arc<dyn ObjectStore>> {
        let env = self.inner.env.clone();
        let url = self.inner.url.to_string();
        blocking(move || {
            let failed = |action, text, kind| {
                let object = "the directory".to_owned();
                Error::Store { action, object, url: url.clone(), text, kind, remedy: None }
            };
            let failed_local = |action| move |e: std::io::Error| failed(action, e.to_string(), kind_of_local(&e));
            if write {
                env.fs.create_dir_all(&dir).map_err(failed_local("create"))?;
            } else if !env.fs.exists(&dir).map_err(failed_local("look up"))?
                && mount::is_root_missing(&dir).map_err(failed_local("look up"))?
            {
                return Err(Error::NoRepository(url));
            }
            let directory = DirectoryStore::open(&env, &dir).map_err(|e| failed("open", full_text(&e), kind_of(&e)))?;
            Ok(Arc::new(directory) as Arc<dyn ObjectStore>)
        })
        .await
    }

    /// Prepares the repository for writing. If it is not known to exist, this tests the object store and creates
    /// `repo.json`. Every call checks that the repository belongs to `cluster`.
    ///
    /// # Errors
    /// `Probe`, `ForeignCluster`, `NewerFormat`, `RepositoryGone`, `NoKey`, `WrongKey`, `NotEncrypted`, or one of
    /// [`Repository::check_empty`].
    pub async fn prepare_for(&self, cluster: ClusterId) -> Result<()> {
        if self.exists() {
            return self.check_present(cluster).await;
        }
        let stored = self.stored(true).await?;
        let exists = match self.verify_owner(Some(cluster)).await {
            // Write nothing into a repository that needs another key.
            Ok(_) => self.access().await.map(|_| true)?,
            Err(Error::NoRepository(_)) => self.check_empty().await.map(|()| false)?,
            Err(e) => return Err(e),
        };
        probe::probe(&stored, &self.inner.env).await?;
        if !exists {
            Box::pin(self.warn_if_deleted()).await;
            self.create(&stored, cluster).await?;
        }
        self.expect_existing();
        Ok(())
    }

    /// Checks that a location without `repo.json` has no backups. A new repository there would make them unreadable.
    ///
    /// # Errors
    /// `Damaged` if it has timelines, log or base backups; or an error of the store.
    pub async fn check_empty(&self) -> Result<()> {
        let stored = match self.stored(false).await {
            Err(Error::NoRepository(_)) => return Ok(()),
            stored => stored?,
        };
        // A directory stays when its files are deleted.
        let logs = stored.list_logs().await?.timelines.into_iter().map(ListingScope::Log);
        for what in [ListingScope::Timelines, ListingScope::Bases].into_iter().chain(logs).collect::<Vec<_>>() {
            // Another writer may have created the repository meanwhile.
            if !stored.find(what, listing::LIST_PAGE, |_| Some(true)).await?.is_empty()
                && stored.size(&ObjectName::Repo).await?.is_none()
            {
                let what = format!(
                    "it is missing, although {} has backups; bring it back from an older version in the bucket, or from a copy",
                    self.url()
                );
                return Err(Error::damaged(ObjectName::Repo, what));
            }
        }
        Ok(())
    }

    async fn create(&self, stored: &Access, cluster: ClusterId) -> Result<()> {
        // The data keys must exist before the document that says that everything is encrypted.
        let (format, cipher) = match &self.inner.key {
            Some(key) => {
                self.create_keys(stored, key, cluster).await?;
                (ENCRYPTED_FORMAT, Some(keys::CIPHER.to_owned()))
            }
            None => (FORMAT, None),
        };
        let created_us = self.inner.env.clock.wall().0;
        let doc = RepoDoc { format, cluster, created_us, hash: "blake3".into(), cipher };
        let found = create_document(stored, &ObjectName::Repo, &doc).await?;
        self.check_owner(&found.unwrap_or(doc), Some(cluster))
    }

    /// Whether the repository is known to exist, so that writers will not create it.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.inner.exists.load(Ordering::Relaxed)
    }

    /// Says that the repository was created earlier. If it is missing, writers then fail with `RepositoryGone`. A new
    /// repository in its place would leave a gap in the archive when the old one returns.
    pub fn expect_existing(&self) {
        self.inner.exists.store(true, Ordering::Relaxed);
    }

    /// Checks that a repository that existed is still there and belongs to `cluster`.
    ///
    /// # Errors
    /// `RepositoryGone`, `ForeignCluster`, or an error of the store.
    pub async fn check_present(&self, cluster: ClusterId) -> Result<()> {
        match self.verify_owner(Some(cluster)).await {
            Err(Error::NoRepository(url)) => Err(Error::RepositoryGone(url)),
            other => other.map(drop),
        }
    }

    /// Reads `repo.json`, and checks that the repository belongs to `cluster` unless that is `None`.
    ///
    /// # Errors
    /// `NoRepository`, `ForeignCluster`, `NewerFormat`, `NoKey`, `NotEncrypted`, `Damaged`, or an error of the store.
    pub async fn verify_owner(&self, cluster: Option<ClusterId>) -> Result<RepoDoc> {
        let access = self.stored(false).await?;
        let doc: RepoDoc = match read_document(&access, &ObjectName::Repo).await {
            // If the bucket itself is missing, keep the store's message, which says so.
            Err(Error::Store { text, kind: StoreKind::NotFound, .. })
                if !NO_BUCKET.iter().any(|message| text.contains(message)) =>
            {
                return Err(Error::NoRepository(self.url().to_owned()));
            }
            other => other?,
        };
        self.check_owner(&doc, cluster)?;
        Ok(doc)
    }

    fn check_owner(&self, doc: &RepoDoc, cluster: Option<ClusterId>) -> Result<()> {
        match cluster {
            Some(expected) if expected != doc.cluster => {
                Err(Error::ForeignCluster { url: self.url().to_owned(), found: doc.cluster, expected })
            }
            _ if doc.hash != "blake3" => {
                Err(Error::damaged(ObjectName::Repo, format!("unknown hash function {:?}", doc.hash)))
            }
            _ => self.check_key(doc),
        }
    }
}

/// Returns the variables whose names start with [`COPY_VARIABLES`], without that start.
#[must_use]
pub fn copy_variables() -> Vec<(String, String)> {
    let own = |(name, value): (String, String)| Some((name.strip_prefix(COPY_VARIABLES)?.to_owned(), value));
    client::environment().into_iter().filter_map(own).collect()
}

pub(crate) async fn read_document<D: Document>(access: &Access, name: &ObjectName) -> Result<D> {
    D::decode(name, &access.get(name, DOCUMENT_BYTES_MAX as u64).await?)
}

/// Creates a document. If a different one exists already under this name, returns that one.
pub(crate) async fn create_document<D: Document>(access: &Access, name: &ObjectName, doc: &D) -> Result<Option<D>> {
    match access.create(name, Bytes::from(doc.encode(name)?)).await? {
        CreateResult::Done => Ok(None),
        CreateResult::Exists(bytes) => D::decode(name, &bytes).map(Some),
    }
}
