//! A new, random prefix in a store, for the repositories of a drill. Nothing here touches an object outside it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_tasks::blocking;
use object_store::ObjectMeta;
use object_store::path::Path;

use super::access::{Access, DELETE_TIMEOUT, with_timeout};
use super::{Location, Repository, new_ulid};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::probe::latency;

/// Maximum number of rounds of deletion. An upload of a killed process can arrive after the first listing.
const REMOVALS_MAX: usize = 3;

/// A prefix that only this process knows.
#[derive(Debug)]
pub struct ScratchPrefix(Repository);

/// Returns a URL with one more part in its path.
fn below(url: &str, name: &str) -> String {
    let (path, options) = url.split_at(url.find('?').unwrap_or(url.len()));
    format!("{}/{name}{options}", path.strip_suffix('/').unwrap_or(path))
}

/// The size of the archived log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveSize {
    /// Number of the log objects.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
}

/// What could not be deleted.
#[derive(Debug)]
pub struct Leftovers {
    /// Number of the objects that are left.
    pub objects: usize,
    /// Why the first one is left.
    pub refusal: Option<Error>,
}

impl ScratchPrefix {
    /// Chooses a prefix below `url`, without any I/O.
    ///
    /// # Errors
    /// Those of [`Repository::open`].
    pub fn below(url: &str) -> Result<Self> {
        let parent = Repository::open(url)?;
        let name = format!("mainstay-drill-{}", new_ulid(parent.env())).to_lowercase();
        Repository::open(&below(parent.address(), &name)).map(Self)
    }

    /// Returns the URL of the prefix, without options.
    #[must_use]
    pub fn url(&self) -> &str {
        self.0.url()
    }

    /// Returns the URL of a repository in the prefix.
    #[must_use]
    pub fn repository(&self, name: &str) -> String {
        below(self.0.address(), name)
    }

    /// Returns the median times of a lookup, and of the upload of a small object.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn latency(&self) -> Result<[Duration; 2]> {
        let access = self.0.stored(true).await?;
        let env = self.0.env();
        let mut uploads = [Duration::ZERO; 3];
        for time in &mut uploads {
            let started = env.clock.monotonic();
            access.create(&ObjectName::Probe(new_ulid(env)), Bytes::from_static(b"drill")).await?;
            *time = env.clock.monotonic().saturating_sub(started);
        }
        uploads.sort_unstable();
        let [_, upload, _] = uploads;
        Ok([latency(&access, env).await?, upload])
    }

    /// Returns the number and the size of the log objects in one of its repositories.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn log_size(&self, name: &str) -> Result<ArchiveSize> {
        let objects = list(&self.0.stored(false).await?, Some(&Path::from(name).join("wal"))).await?;
        Ok(ArchiveSize { objects: objects.len() as u64, bytes: objects.iter().map(|object| object.size).sum() })
    }

    /// Deletes everything in the prefix.
    ///
    /// # Errors
    /// The prefix cannot be listed, so it is not known what is left.
    pub async fn remove(&self) -> Result<Leftovers> {
        if let Location::Directory(dir) = &self.0.inner.location {
            let fs = Arc::clone(&self.0.env().fs);
            let dir = dir.clone();
            return blocking(move || match fs.remove_dir_all(&dir) {
                Err(e) if fs.exists(&dir).unwrap_or(true) => Err(Error::io("remove", &dir)(e)),
                _ => Ok(Leftovers { objects: 0, refusal: None }),
            })
            .await;
        }
        let access = self.0.stored(false).await?;
        let mut left = list(&access, None).await?;
        let mut refusal = None;
        for _ in 0..REMOVALS_MAX {
            let Some(first) = left.first().map(|object| object.location.clone()) else { break };
            let deleted = access.store().delete_stream(stream::iter(left).map(|object| Ok(object.location)).boxed());
            let all = deleted.fold(Ok(()), async |all: object_store::Result<()>, one| all.and(one.map(drop)));
            refusal = with_timeout(DELETE_TIMEOUT, all).await.err().map(|e| access.error("delete", first, &e));
            left = list(&access, None).await?;
        }
        Ok(Leftovers { objects: left.len(), refusal })
    }
}

async fn list(access: &Access, prefix: Option<&Path>) -> Result<Vec<ObjectMeta>> {
    access.read_small("list", "the prefix", || access.store().list(prefix).try_collect()).await
}
