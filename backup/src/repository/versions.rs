//! Reads the old versions that a bucket keeps of overwritten and deleted objects.
//!
//! [`Repository::at`] shows a repository as it was at an earlier time. That lies below encryption and the catalog, so all readers work
//! as they do after a crash at that time. Only a restore to the end of the log needs more: see `restore::plan::past`.

mod past;
mod s3;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mainstay_engine::CommitTs;

use super::access::{Access, in_time, with_timeout};
use super::{Inner, Location, Repository};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::window::utc_seconds;
pub(crate) use past::{PastBucket, PastObjectState};
pub(super) use s3::S3Versions;

/// The remedy if the store denies a request for an earlier time.
pub(super) const RIGHTS: &str =
    "reading old versions needs s3:ListBucketVersions, s3:GetObjectVersion and s3:GetBucketVersioning";
/// Maximum time for a question whose answer only improves a message.
pub(crate) const HINT_TIMEOUT: Duration = Duration::from_secs(5);

/// A version of an object, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectVersion {
    /// The name of the object in the repository. It can be any text.
    pub(crate) name: String,
    pub(crate) id: String,
    /// When the store received it, by its own clock.
    pub(crate) written: CommitTs,
    /// Its size, or `None` for a delete marker.
    pub(crate) bytes: Option<u64>,
}

/// The position after which a page starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageMarker {
    pub(crate) name: String,
    /// The ID of one version of that name. Without it, the page starts after all of them.
    pub(crate) version: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct VersionQuery {
    pub(crate) prefix: String,
    /// Whether to list the directories under the prefix instead of their contents.
    pub(crate) by_directory: bool,
    pub(crate) after: Option<PageMarker>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VersionPage {
    /// In the order of their names, and for each name the newest first.
    pub(crate) versions: Vec<ObjectVersion>,
    pub(crate) directories: Vec<String>,
    /// Where the next page starts, unless this is the last one.
    pub(crate) next: Option<PageMarker>,
}

/// Whether a bucket keeps old versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versioning {
    /// It has never kept any.
    Off,
    /// It keeps them.
    Enabled,
    /// It still has those from the time before versioning was suspended.
    Suspended,
}

/// The requests about versions that the client of a store lacks. Names are relative to the repository.
#[async_trait]
pub(crate) trait VersionApi: Debug + Send + Sync {
    async fn page(&self, query: &VersionQuery) -> object_store::Result<VersionPage>;
    async fn versioning(&self) -> object_store::Result<Versioning>;
    /// Whether the store says that an object has a delete marker. That needs no right for versions, but not all stores say it.
    async fn is_marked(&self, name: ObjectName) -> object_store::Result<bool>;
    /// Returns when the lock of an object ends, if it has one.
    async fn lock_end(&self, name: ObjectName) -> object_store::Result<Option<CommitTs>>;
}

/// What protects the objects of a bucket. An error means that the answer is unknown.
#[derive(Debug)]
pub struct BucketProtection {
    /// Whether the bucket keeps old versions.
    pub versioning: Result<Versioning>,
    /// When the lock of `repo.json` ends, if it has one. No backup can be read without that object.
    pub lock_end: Result<Option<CommitTs>>,
}

/// How an object has lost its content, in a bucket that may still have that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectLoss {
    /// It was deleted. Without the right to list versions, the time is unknown.
    Deleted(Option<CommitTs>),
    /// It was overwritten at this time.
    Overwritten(CommitTs),
}

impl ObjectLoss {
    /// Returns its time, by the clock of the store.
    #[must_use]
    pub const fn time(self) -> Option<CommitTs> {
        match self {
            Self::Deleted(at) => at,
            Self::Overwritten(at) => Some(at),
        }
    }
}

/// Reads as the end of a sentence, after "was".
impl std::fmt::Display for ObjectLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Self::Deleted(_)) { "deleted" } else { "overwritten" })?;
        self.time().map_or(Ok(()), |at| write!(f, " at {}", utc_seconds(at)))
    }
}

impl Repository {
    /// Returns this repository as it was before the second that contains `time`, by the clock of the store. The result cannot be
    /// written, and never shows the current objects instead. It does not inherit a limit on the rate, or the waiting for a store that fails.
    ///
    /// # Errors
    /// `NoVersions` unless the store is S3. Reads fail in the same way if the bucket has never kept versions.
    pub fn at(&self, time: CommitTs) -> Result<Self> {
        let past = self.past(CommitTs(time.0 - time.0 % 1_000_000)).ok_or_else(|| Error::NoVersions {
            url: self.url().to_owned(),
            what: "Mainstay reads them only from s3://. Bring the objects back with the tools of that store, such as a snapshot \
                   or soft delete, or restore from a copy of the repository",
        })?;
        let own = &*self.inner;
        let location = Location::Store(Arc::clone(past.present()));
        let inner = Inner::new(
            location,
            own.address.clone(),
            Arc::clone(&own.url),
            own.env.clone(),
            own.policy,
            own.key.clone(),
        );
        let inner = Inner { versions: own.versions.clone(), past: Some(past), older_keys: own.older_keys, ..inner };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the time of [`Repository::at`], or `None` for the repository as it is now.
    #[must_use]
    pub fn as_of(&self) -> Option<CommitTs> {
        self.inner.past.as_ref().map(PastBucket::time)
    }

    /// Whether the store is one that can keep versions.
    pub(crate) fn may_have_versions(&self) -> bool {
        self.inner.versions.is_some()
    }

    fn past(&self, time: CommitTs) -> Option<PastBucket> {
        let Location::Store(store) = &self.inner.location else { return None };
        Some(PastBucket::new(Arc::clone(store), Arc::clone(self.inner.versions.as_ref()?), time, self.inner.policy))
    }

    /// Gives a repository in a simulated store its versions. Call this before the repository is cloned.
    #[cfg(test)]
    pub(crate) fn with_versions(mut self, versions: Arc<dyn VersionApi>) -> Self {
        Arc::get_mut(&mut self.inner).unwrap().versions = Some(versions);
        self
    }

    /// Returns access that knows the versions up to the time of this repository, unless its store has none. It never waits for the store.
    pub(crate) async fn versions(&self) -> Option<Access> {
        let mut access =
            self.stored(false).await.ok()?.with_past(self.past(self.as_of().unwrap_or(CommitTs(u64::MAX)))?);
        access.retrier = None;
        Some(access)
    }

    /// Fails for a bucket without versions, which would list its current objects instead.
    pub(super) async fn check_versioning(&self, access: &Access) -> Result<()> {
        let Some(versions) = &self.inner.versions else { return Ok(()) };
        match access.with_retries("read", "the versioning", || in_time(0, versions.versioning())).await? {
            Versioning::Enabled | Versioning::Suspended => Ok(()),
            Versioning::Off => Err(Error::NoVersions {
                url: self.url().to_owned(),
                what: "its bucket has never kept any. If objects are lost, restore from a copy of the repository",
            }),
        }
    }

    /// Returns how an object was lost before the time of this repository, if the store tells that at once.
    pub async fn loss_of(&self, name: ObjectName) -> Option<ObjectLoss> {
        let past = self.past(self.as_of().unwrap_or(CommitTs(u64::MAX)))?;
        match with_timeout(HINT_TIMEOUT, past.state(&name.path())).await {
            Ok(PastObjectState::Deleted(at)) => Some(ObjectLoss::Deleted(Some(at))),
            Ok(PastObjectState::Present { replaced: Some(loss @ ObjectLoss::Overwritten(_)), .. }) => Some(loss),
            Err(_) if self.as_of().is_none() => {
                let is_marked = with_timeout(HINT_TIMEOUT, self.inner.versions.as_ref()?.is_marked(name)).await;
                is_marked.ok()?.then_some(ObjectLoss::Deleted(None))
            }
            _ => None,
        }
    }

    /// Warns if a new repository takes the place of a deleted one. That is no error, because scripts empty prefixes on purpose.
    pub(super) async fn warn_if_deleted(&self) {
        if let Some(loss @ ObjectLoss::Deleted(_)) = self.loss_of(ObjectName::Repo).await {
            tracing::warn!(
                "starting a new repository in {}, where an earlier one was {loss}. If that was an accident, `mainstay restore \
                 --repository-at TIME` can read it from the old versions in the bucket; see `mainstay runbook backups-deleted`",
                self.url()
            );
        }
    }

    /// Asks the bucket what protects its objects. Returns `None` unless the store is S3.
    pub async fn protection(&self) -> Option<BucketProtection> {
        let versions = self.inner.versions.as_ref()?;
        let access = self.stored(false).await.ok()?;
        let (versioning, lock_end) = futures::join!(
            with_timeout(HINT_TIMEOUT, versions.versioning()),
            with_timeout(HINT_TIMEOUT, versions.lock_end(ObjectName::Repo))
        );
        Some(BucketProtection {
            versioning: versioning.map_err(|e| access.error("get", "the versioning", &e)),
            lock_end: lock_end.map_err(|e| access.error("get the lock of", ObjectName::Repo, &e)),
        })
    }
}
