//! Remembers in the cluster's data that its repository was created, and shows the repository that the cluster is alive.
//!
//! After a restart or a failover, a missing repository is then not created again. This happens when the disk of a
//! `file://` repository is not mounted. A new, empty repository would take the records that are missing in the old one.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::db::REPOSITORY_KEY as KEY;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Result};
use mainstay_tasks::spawn_blocking;

use crate::owner::succession::HEARTBEAT_INTERVAL;
use crate::repository::Repository;
use crate::timers::scaled;

/// Time between two polls for whether the repository was created.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Pause after the repository could not be remembered.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The parts of a URL that identify a repository. Other options, such as the region, only say how to reach it.
#[derive(Debug, PartialEq, Eq)]
pub struct RepositoryLocation<'a> {
    /// The URL without options.
    pub path: &'a str,
    endpoint: Option<String>,
}

impl<'a> RepositoryLocation<'a> {
    /// Returns the location that a URL names.
    #[must_use]
    pub fn of(url: &'a str) -> Self {
        let (path, options) = url.split_once('?').unwrap_or((url, ""));
        let endpoint = url::form_urlencoded::parse(options.as_bytes()).find(|(name, _)| name == "endpoint");
        Self { path: path.trim_end_matches('/'), endpoint: endpoint.map(|(_, at)| at.trim_end_matches('/').to_owned()) }
    }
}

/// A repository that the cluster may remember.
#[derive(Clone, Copy, Debug)]
pub enum RepositoryRole<'a> {
    /// The repository that receives the archive.
    First(&'a Repository),
    /// The second repository, which is filled from the first.
    Copy(&'a Repository),
}

impl RepositoryRole<'_> {
    const fn repository(&self) -> &Repository {
        let (Self::First(repository) | Self::Copy(repository)) = self;
        repository
    }

    /// The start of the repository's name in a system key. The URL with its options follows.
    const fn role(self) -> &'static str {
        match self {
            Self::First(_) => "first ",
            Self::Copy(_) => "copy ",
        }
    }

    /// The URL without options, which is all that 0.4.0 writes and reads for the first repository.
    fn short_name(self) -> Option<String> {
        matches!(self, Self::First(_)).then(|| self.repository().url().to_owned())
    }

    /// Looks for the repository among the `names` that the cluster remembers.
    fn find(self, names: &[String]) -> PriorUse {
        let own = RepositoryLocation::of(self.repository().address());
        let places = || names.iter().filter_map(|name| name.strip_prefix(self.role())).map(RepositoryLocation::of);
        if places().any(|location| location == own) {
            PriorUse::Certain
        } else if places().all(|location| location.path != own.path)
            && self.short_name().is_some_and(|n| names.contains(&n))
        {
            PriorUse::Possible
        } else {
            PriorUse::None
        }
    }

    async fn look_up(self, store: &Arc<Store>) -> PriorUse {
        let store = Arc::clone(store);
        match spawn_blocking(move || names(&store)).await {
            Ok(Ok(names)) => self.find(&names),
            _ => PriorUse::Possible,
        }
    }
}

/// Whether the cluster has used a repository before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PriorUse {
    None,
    /// The cluster remembers the repository's URL but no endpoint, or the records cannot be read.
    Possible,
    Certain,
}

/// Returns the names of all repositories that the cluster remembers. May read from the disk.
fn names(store: &Store) -> Result<Vec<String>> {
    let mut scan = store.view().scan_prefix(Keyspace::SYSTEM, &[KEY], false);
    let mut names = Vec::new();
    while let Some(entry) = scan.next_entry()? {
        names.push(String::from_utf8_lossy(entry.key.get(1..).unwrap_or_default()).into_owned());
    }
    Ok(names)
}

/// Whether the cluster has ever used a repository, or `None` if that cannot be read.
pub async fn remembers_any(store: &Arc<Store>) -> Option<bool> {
    let store = Arc::clone(store);
    Some(!spawn_blocking(move || names(&store)).await.ok()?.ok()?.is_empty())
}

/// Tells writers not to create the repository if the cluster may have used it. Returns whether that is so.
pub async fn recall(store: &Arc<Store>, role: RepositoryRole<'_>) -> bool {
    let is_known = role.look_up(store).await != PriorUse::None;
    if is_known {
        role.repository().expect_existing();
    }
    is_known
}

/// Remembers the repository as soon as it exists, unless the cluster remembers it already.
pub async fn remember(store: &Arc<Store>, epoch: Epoch, role: RepositoryRole<'_>) {
    let repository = role.repository();
    while !repository.exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        let is_there = match role.look_up(store).await {
            PriorUse::Certain => return,
            // The cluster may have used another endpoint. Writing a wrong one would make it forget the right one.
            PriorUse::Possible => repository.check_present(store.identity().cluster).await.is_ok(),
            PriorUse::None => true,
        };
        let names = [format!("{}{}", role.role(), repository.address())].into_iter().chain(role.short_name());
        let store = Arc::clone(store);
        if is_there && matches!(spawn_blocking(move || touch(&store, epoch, names)).await, Ok(Ok(()))) {
            return;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Writes that the cluster uses a repository. Fails if this node is no longer the primary of `epoch`.
fn touch(store: &Store, epoch: Epoch, names: impl IntoIterator<Item = String>) -> Result<()> {
    let mut batch = Batch::new();
    for name in names {
        batch.put_with(Keyspace::SYSTEM, &[&[KEY], name.as_bytes()].concat(), &Value::plain(b""))?;
    }
    store.append(epoch, &batch, &[]).map(drop)
}

/// Writes a record whenever everything is archived, and nothing was uploaded for a while. Its upload shows that the owner is alive.
pub(super) async fn send_heartbeats(store: &Arc<Store>, epoch: Epoch, repository: &Repository, archived: &Watermark) {
    loop {
        let at = archived.get();
        match tokio::time::timeout(scaled(HEARTBEAT_INTERVAL), archived.reached(at.next())).await {
            Ok(Err(_)) => return,
            Err(_) if at >= store.log().last().lsn => {}
            _ => continue,
        }
        let store = Arc::clone(store);
        let name = RepositoryRole::First(repository).short_name();
        if let Ok(Err(error)) = spawn_blocking(move || touch(&store, epoch, name)).await {
            tracing::debug!(%error, "cannot write a record for the archive");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_is_known_by_its_url_with_its_endpoint() {
        crate::repository::client::install_crypto_provider();
        let repository = Repository::open("s3://b/p?endpoint=http://127.0.0.1:1&region=eu").unwrap();
        let first = RepositoryRole::First(&repository);
        let copy = RepositoryRole::Copy(&repository);
        for (role, names, expected) in [
            (first, &[][..], PriorUse::None),
            (first, &["first s3://b/p?region=us&endpoint=http://127.0.0.1:1/", "s3://b/p"], PriorUse::Certain),
            (first, &["first s3://b/p?endpoint=http://127.0.0.1:2&region=eu", "s3://b/p"], PriorUse::None),
            (first, &["first s3://b/p", "s3://b/p"], PriorUse::None),
            (first, &["copy s3://b/p?endpoint=http://127.0.0.1:1&region=eu"], PriorUse::None),
            (copy, &["copy s3://b/p?endpoint=http://127.0.0.1:1&region=us"], PriorUse::Certain),
            (copy, &["copy s3://b/p?endpoint=http://127.0.0.1:2&region=eu"], PriorUse::None),
            // What 0.4.0 has written.
            (first, &["s3://b/p"], PriorUse::Possible),
            (first, &["s3://b/p", "first s3://b/p2", "s3://b/p2", "copy s3://b/p"], PriorUse::Possible),
            (first, &["s3://b/p2"], PriorUse::None),
            (copy, &["s3://b/p"], PriorUse::None),
        ] {
            let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
            assert_eq!(role.find(&names), expected, "{}{names:?}", role.role());
        }
    }
}
