//! Sends requests to the object store, with timeouts, retries and size limits.
//!
//! Objects are created and never overwritten \[I10\]. Only an unusable object that is named after its own content may be
//! replaced. If a name exists already, the existing object is read and compared: it may come from an earlier
//! attempt whose reply was lost.

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use backon::{BackoffBuilder, ExponentialBuilder, Retryable};
use bytes::Bytes;
use futures::{StreamExt, TryFutureExt};
use mainstay_engine::Env;
use mainstay_tasks::blocking;
use object_store::retry::{self, RetryFailure};
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload};

use super::damage::ReporterState;
use super::directory::is_listed;
use super::encryption::{Key, KeyRing, plain_size, stored_range};
use super::failure::{explain_denial, full_text, kind_of, remedy_of};
use super::keys::SkippedKeys;
use super::listing::ListedObject;
use super::read_retry::ReadRetrier;
use super::versions::{self, PastBucket};
use crate::error::{Error, Result, StoreKind, one_line};
use crate::names::ObjectName;
use crate::repository::in_flight::SharedTransferState;
use crate::repository::pace::RateLimiter;
use crate::repository::redact::redact;

/// Time for the answer to one attempt, without the time to transfer an object.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum speed of a transfer in bytes per second. Slower ones are canceled, because the connection is probably broken.
const SPEED_MIN: u64 = 64 << 10;
/// Maximum time to delete a number of objects. A [pin](crate::repository::pin) outlives such a request.
pub(crate) const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// The message for a frozen object. The stores' own messages do not say what to do.
const FROZEN: &str = "it is in cold storage; thaw it, or use a new URL";

/// How often and how fast to retry a request.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// Maximum number of retries.
    pub retries: usize,
    /// Pause before the first retry. It doubles each time, with jitter.
    pub min_delay: Duration,
    /// Maximum pause.
    pub max_delay: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { retries: 5, min_delay: Duration::from_millis(100), max_delay: Duration::from_secs(5) }
    }
}

impl RetryPolicy {
    /// Returns the pause before each retry.
    pub(super) fn pauses(self) -> impl Iterator<Item = Duration> + Send + Sync + Unpin {
        let pauses = ExponentialBuilder::default().with_jitter().with_max_times(self.retries);
        pauses.with_min_delay(self.min_delay).with_max_delay(self.max_delay).build()
    }
}

/// Retries single parts of an upload.
#[async_trait]
impl retry::RetryPolicy for RetryPolicy {
    async fn retry(&self, failed: retry::RetryContext) -> bool {
        let is_temporary = match failed.failure {
            RetryFailure::Status(status) => status.is_server_error() || [408, 429].contains(&status.as_u16()),
            _ => true,
        };
        let can_retry = is_temporary && failed.attempt <= self.retries;
        if can_retry {
            let doubled = u32::try_from(failed.attempt).map_or(u32::MAX, |n| 2u32.saturating_pow(n - 1));
            tokio::time::sleep(self.min_delay.saturating_mul(doubled).min(self.max_delay)).await;
        }
        can_retry
    }
}

/// The result of [`Access::create`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreateResult {
    /// The object exists with this content.
    Done,
    /// The object existed before, with the content returned here.
    Exists(Bytes),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectState {
    Missing,
    /// The object is in cold storage.
    Frozen,
    /// The object can be read, and has this size in bytes.
    Readable(u64),
}

/// Access to the objects of a repository. Clones are cheap.
#[derive(Clone)]
pub struct Access {
    store: Arc<dyn ObjectStore>,
    url: Arc<str>,
    pub(super) policy: RetryPolicy,
    pub(super) env: Arc<Env>,
    /// Replaces `policy` for reads, once the store has answered.
    pub(super) retrier: Option<Arc<ReadRetrier>>,
    /// The directory of the repository, unless it is in a bucket.
    pub(super) directory: Option<Arc<Path>>,
    /// The store, if it shows the bucket as of an earlier time.
    pub(super) past: Option<Arc<PastBucket>>,
    /// Why the newest document with data keys is not used, if `keys` are from an older one.
    pub(super) skipped_keys: Option<Arc<SkippedKeys>>,
    pub(crate) reporter: Arc<ReporterState>,
    rate_limiter: Option<RateLimiter>,
    transfers: Arc<SharedTransferState>,
    /// Encrypts all objects, if the repository is encrypted.
    keys: Option<Arc<KeyRing>>,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Access {
    pub(crate) fn new(
        store: Arc<dyn ObjectStore>,
        url: Arc<str>,
        policy: RetryPolicy,
        directory: Option<Arc<Path>>,
    ) -> Self {
        Self {
            store,
            url,
            policy,
            env: Arc::new(Env::real()),
            retrier: None,
            transfers: SharedTransferState::new(directory.is_some(), None),
            directory,
            past: None,
            skipped_keys: None,
            reporter: Arc::default(),
            rate_limiter: None,
            keys: None,
        }
    }

    /// Returns access that encrypts all objects. The last key encrypts new ones.
    pub(super) fn with_keys(&self, keys: Vec<Key>) -> Self {
        Self { keys: Some(Arc::new(KeyRing(keys))), ..self.clone() }
    }

    pub(super) fn with_past(self, past: PastBucket) -> Self {
        let past = Arc::new(past);
        Self { store: Arc::clone(&past) as _, past: Some(past), ..self }
    }

    /// Returns the keys for an object, or `None` if it is not encrypted.
    pub(super) fn keys_of(&self, name: &ObjectName) -> Option<&Arc<KeyRing>> {
        // `repo.json` says whether the others are encrypted. Test objects contain only random numbers.
        self.keys.as_ref().filter(|_| !matches!(name, ObjectName::Repo | ObjectName::Probe(_)))
    }

    /// Returns the bytes to store for an object, encrypted if the repository requires that.
    async fn seal(&self, name: &ObjectName, plain: Bytes) -> Result<Bytes> {
        let Some(keys) = self.keys_of(name) else { return Ok(plain) };
        let mut encryptor = keys.encryptor(name)?;
        blocking(move || encryptor.seal(&plain, true).map(Bytes::from)).await
    }

    pub(super) fn content_size(&self, name: &ObjectName, stored: u64) -> u64 {
        if self.keys_of(name).is_some() { plain_size(stored) } else { stored }
    }

    /// Limits the rate of downloads, in bytes per second.
    pub(crate) fn with_max_rate(mut self, bytes_per_second: Option<u64>) -> Self {
        self.rate_limiter = bytes_per_second.map(RateLimiter::new);
        self.transfers = SharedTransferState::new(self.is_local(), self.max_rate());
        self
    }

    pub(crate) fn transfers(&self) -> &SharedTransferState {
        &self.transfers
    }

    /// Returns the limit on the rate of downloads, in bytes per second.
    pub(crate) fn max_rate(&self) -> Option<u64> {
        self.rate_limiter.as_ref().and_then(RateLimiter::limit)
    }

    async fn wait_for_rate_limit(&self, bytes: usize) {
        if let Some(rate_limiter) = &self.rate_limiter {
            rate_limiter.wait(bytes as u64).await;
        }
    }

    /// Returns the repository's URL without credentials.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    pub(crate) const fn is_local(&self) -> bool {
        self.directory.is_some()
    }

    pub(crate) fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    pub(crate) fn error(&self, action: &'static str, object: impl ToString, e: &object_store::Error) -> Error {
        match kind_of(e) {
            StoreKind::Frozen => self.error_text(action, object, FROZEN, StoreKind::Frozen),
            StoreKind::Denied if self.past.is_some() => {
                let remedy = remedy_of(e).or(Some(versions::RIGHTS));
                self.error_text(action, object, &full_text(e), StoreKind::Denied).or_remedy(remedy)
            }
            kind => {
                let is_denied_by_s3 = kind == StoreKind::Denied && self.url.starts_with("s3:");
                let text = if is_denied_by_s3 { explain_denial(action, full_text(e)) } else { full_text(e) };
                self.error_text(action, object, &text, kind).or_remedy(remedy_of(e))
            }
        }
    }

    /// The error for an object that exists with different content.
    pub(crate) fn conflict(&self, name: &ObjectName) -> Error {
        Error::Conflict { object: name.to_string(), url: self.url.to_string() }
    }

    pub(super) fn error_text(&self, action: &'static str, object: impl ToString, text: &str, kind: StoreKind) -> Error {
        Error::Store {
            action,
            object: object.to_string(),
            url: self.url.to_string(),
            text: one_line(&redact(text)),
            kind,
            remedy: None,
        }
    }

    /// Runs a read that transfers next to nothing, with a timeout. Retries it after transient errors.
    pub(super) async fn read_small<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        object: impl ToString,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        self.read(action, object, || in_time(0, attempt())).await
    }

    /// Runs a read that applies its own timeout. Retries it after transient errors.
    pub(super) async fn read<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        object: impl ToString,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let object = object.to_string();
        let Some(retrier) = self.retrier.as_ref().filter(|retrier| retrier.has_answered()) else {
            let answer = self.with_retries(action, object, attempt).await?;
            self.retrier.iter().for_each(|retrier| retrier.set_answered());
            return Ok(answer);
        };
        let once = || attempt().map_err(|e| self.error(action, &object, &e));
        let control = || async {
            let found = in_time(0, self.store.head(&ObjectName::Repo.path())).await;
            found.map(drop).map_err(|e| self.error("look up", ObjectName::Repo, &e))
        };
        // The box keeps the futures of all callers small.
        Box::pin(retrier.read(once, control)).await
    }

    /// Runs a request that applies its own timeout. Retries it a few times after transient errors.
    pub(super) async fn with_retries<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        object: impl ToString,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let object = object.to_string();
        let once = || attempt().map_err(|e| self.error(action, &object, &e));
        once.retry(self.policy.pauses()).when(Error::is_transient).await
    }

    /// Creates an object, and never overwrites an existing one.
    ///
    /// The result is correct even if a reply is lost, or if the store reports a conflict although no object exists.
    ///
    /// # Errors
    /// An error of the store, after all retries.
    pub async fn create(&self, name: &ObjectName, bytes: Bytes) -> Result<CreateResult> {
        let path = name.path();
        let max = bytes.len() as u64;
        let stored = self.seal(name, bytes.clone()).await?;
        let mut pauses = self.policy.pauses();
        loop {
            let put = self
                .with_retries("create", name, || {
                    let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
                    let payload = PutPayload::from(stored.clone());
                    in_time(payload.content_length() as u64, self.store.put_opts(&path, payload, options))
                })
                .await;
            match put {
                Ok(_) => return Ok(CreateResult::Done),
                Err(Error::Store { kind: StoreKind::AlreadyExists, .. }) => {}
                // Some stores check the right to overwrite before the condition.
                Err(e) if e.is_denied() && matches!(self.size(name).await, Ok(Some(_))) => {}
                Err(e) => return Err(e),
            }
            match self.get(name, max.max(super::documents::DOCUMENT_BYTES_MAX as u64 * 2)).await {
                Ok(found) if found == bytes => return Ok(CreateResult::Done),
                Ok(found) => return Ok(CreateResult::Exists(found)),
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(e),
            }
            // S3 also reports a conflict while another request for this name is in progress. Nothing was created, so try again.
            let Some(pause) = pauses.next() else { break };
            tokio::time::sleep(pause).await;
        }
        Err(self.error_text(
            "create",
            name,
            "the store reports that the object exists, and then that it does not",
            StoreKind::Transient,
        ))
    }

    /// Overwrites an object that is named after its content.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_content(&self, name: &ObjectName, bytes: Bytes) -> Result<()> {
        let path = name.path();
        let stored = self.seal(name, bytes).await?;
        let put = || in_time(stored.len() as u64, self.store.put(&path, PutPayload::from(stored.clone())));
        self.with_retries("write", name, put).await.map(drop)
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// An error of the store; `Damaged` if the object is larger than `max` bytes or cannot be decrypted.
    pub async fn get(&self, name: &ObjectName, max: u64) -> Result<Bytes> {
        let path = name.path();
        let read = self
            .read("read", name, || async {
                let found = in_time(0, self.store.get_opts(&path, GetOptions::default())).await?;
                let size = self.content_size(name, found.meta.size);
                if size > max { Ok(Err(size)) } else { in_time(found.meta.size, found.bytes()).await.map(Ok) }
            })
            .await?;
        let read =
            read.map_err(|size| Error::damaged(name, format!("it has {size} bytes, but at most {max} are allowed")))?;
        self.wait_for_rate_limit(read.len()).await;
        let total = read.len() as u64;
        self.open(name, read, total, 0..u64::MAX).await
    }

    /// Returns a range of an object with `total` bytes in the store, after decrypting it if necessary.
    async fn open(&self, name: &ObjectName, stored: Bytes, total: u64, range: Range<u64>) -> Result<Bytes> {
        let Some(keys) = self.keys_of(name).cloned() else { return Ok(stored) };
        // Readers do without a damaged object where they can. This one proves that the newest data keys are in use.
        if let Some(SkippedKeys { why, .. }) = self.skipped_keys.as_deref().filter(|_| keys.lack(&stored)) {
            return Err(Error::NewerKeys { object: name.to_string(), why: why.clone() });
        }
        let name = *name;
        blocking(move || keys.open(&name, stored.into(), total, &range)).await
    }

    /// Reads a range of an object. Returns fewer bytes if the object ends within the range.
    ///
    /// # Errors
    /// An error of the store; `Damaged` if the object ends before the range or cannot be decrypted.
    pub async fn get_range(&self, name: &ObjectName, range: Range<u64>) -> Result<Bytes> {
        let path = name.path();
        let stored = if self.keys_of(name).is_some() { stored_range(&range) } else { range.clone() };
        let read = self.read("read", name, || {
            let range = Some(GetRange::Bounded(stored.clone()));
            async {
                let options = GetOptions { range, ..GetOptions::default() };
                let found = in_time(0, self.store.get_opts(&path, options)).await?;
                let total = found.meta.size;
                let length = found.range.end.saturating_sub(found.range.start);
                Ok((in_time(length, found.bytes()).await?, total))
            }
        });
        let (read, total) = read.await.map_err(|e| match e {
            Error::Store { kind: StoreKind::OutOfRange, .. } => {
                Error::damaged(name, format!("it ends before byte {}", stored.start))
            }
            e => e,
        })?;
        self.wait_for_rate_limit(read.len()).await;
        self.open(name, read, total, range).await
    }

    /// Returns the size of an object in bytes, or `None` if it does not exist.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn size(&self, name: &ObjectName) -> Result<Option<u64>> {
        Ok(self.look_up(name).await?.map(|found| found.bytes))
    }

    /// Returns what a listing would say about an object, or `None` if it does not exist.
    pub(super) async fn look_up(&self, name: &ObjectName) -> Result<Option<ListedObject>> {
        let path = name.path();
        match self.read_small("look up", name, || self.store.head(&path)).await {
            Ok(meta) => Ok(Some(self.listed(*name, &meta))),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Whether an object exists that another machine may have created just now. In a directory, this reads the names of all its
    /// neighbors, and leaves no failed lookup in the cache of a network mount.
    pub(crate) async fn exists(&self, name: &ObjectName) -> Result<bool> {
        match &self.directory {
            Some(root) => self.read_small("look up", name, || is_listed(Arc::clone(root), name.path())).await,
            None => Ok(self.size(name).await?.is_some()),
        }
    }

    /// Finds out whether an object can be read, by reading one byte. Its size alone does not say that.
    pub(crate) async fn probe_state(&self, name: &ObjectName) -> Result<ObjectState> {
        let path = name.path();
        let read = self.read_small("read", name, || async {
            let options = GetOptions { range: Some(GetRange::Bounded(0..1)), ..GetOptions::default() };
            let found = self.store.get_opts(&path, options).await?;
            let size = found.meta.size;
            found.bytes().await.map(|_| size)
        });
        match read.await {
            Ok(size) => Ok(ObjectState::Readable(self.content_size(name, size))),
            Err(e) if e.is_not_found() => Ok(ObjectState::Missing),
            Err(e) if e.is_frozen() => Ok(ObjectState::Frozen),
            // An empty object has no first byte, and stores report that in different ways.
            Err(_) if matches!(self.size(name).await, Ok(Some(0))) => Ok(ObjectState::Readable(0)),
            Err(e) => Err(e),
        }
    }

    /// Deletes objects, without retries. It is no error if some do not exist.
    ///
    /// # Errors
    /// A transient error of the store ends the call. Any other is a refusal, which is returned after all objects were tried.
    pub(crate) async fn delete(&self, names: &[ObjectName]) -> Result<()> {
        let Some(first) = names.first() else { return Ok(()) };
        let paths: Vec<_> = names.iter().map(|name| Ok(name.path())).collect();
        let mut deleted = self.store.delete_stream(futures::stream::iter(paths).boxed());
        let all = async {
            let mut refusal = Ok(());
            while let Some(result) = deleted.next().await {
                match result.map_err(|e| self.error("delete", first, &e)) {
                    Err(e) if e.is_transient() => return Err(e),
                    Err(e) if !e.is_not_found() => refusal = refusal.and(Err(e)),
                    _ => {}
                }
            }
            refusal
        };
        let late = |_| self.error_text("delete", first, "the store took too long", StoreKind::Transient);
        tokio::time::timeout(DELETE_TIMEOUT, all).await.map_err(late)?
    }

    /// Tries to delete a test object.
    pub(crate) async fn discard(&self, name: &ObjectName) {
        if let Err(e) = in_time(0, self.store.delete(&name.path())).await {
            tracing::debug!(object = %name, error = %redact(&e.to_string()), "cannot delete a test object");
        }
    }
}

/// Cancels a request if it is too slow for transferring `bytes`.
pub(crate) async fn in_time<T>(
    bytes: u64,
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    with_timeout(time_limit(bytes), request).await
}

pub(crate) fn time_limit(bytes: u64) -> Duration {
    ANSWER_TIMEOUT + Duration::from_secs(bytes / SPEED_MIN)
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    answer: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    let late = |_| {
        let text = format!("no answer within {} s", limit.as_secs());
        object_store::Error::Generic { store: "repository", source: text.into() }
    };
    tokio::time::timeout(limit, answer).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_transfer_may_take_long_and_a_small_one_may_not() {
        let take = |seconds| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok(())
        };
        assert!(in_time(12 << 20, take(200)).await.is_ok());
        let late = in_time(0, take(16)).await.unwrap_err();
        assert!(late.to_string().contains("no answer within 15 s") && kind_of(&late) == StoreKind::Transient, "{late}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_store_does_not_hold_up_the_removal_of_a_test_object() {
        use object_store::throttle::{ThrottleConfig, ThrottledStore};
        let config = ThrottleConfig { wait_delete_per_call: 100 * ANSWER_TIMEOUT, ..ThrottleConfig::default() };
        let store = ThrottledStore::new(object_store::memory::InMemory::new(), config);
        let access = Access::new(Arc::new(store), "memory".into(), RetryPolicy::default(), None);
        let name = ObjectName::Probe(ulid::Ulid::nil());
        assert!(tokio::time::timeout(2 * ANSWER_TIMEOUT, access.discard(&name)).await.is_ok());
    }
}
