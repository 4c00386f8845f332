//! Remembers in the cluster's data that its repository was created, and shows the repository that the cluster is alive.
//!
//! After a restart or a failover, a missing repository is then not created again. This happens when the disk of a
//! `file://` repository is not mounted. A new, empty repository would take the records that are missing in the old one.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::Repository;
use mainstay_backup::timers::scaled;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, Result};

use crate::service::system_keys::SystemKey;

/// First byte of the keys in the system keyspace. The repository's URL follows.
const KEY: u8 = SystemKey::Repository as u8;
/// Time between two looks whether the repository was created.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time without a record. A restored copy takes a cluster for dead that has archived nothing for twice as long.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);

/// A repository that the cluster may remember.
#[derive(Clone, Copy)]
pub(super) enum Known<'a> {
    First(&'a Repository),
    Copy(&'a Repository),
}

impl Known<'_> {
    const fn repository(&self) -> &Repository {
        let (Self::First(repository) | Self::Copy(repository)) = self;
        repository
    }

    fn key(self) -> Vec<u8> {
        let name = match self {
            Self::First(first) => first.url().to_owned(),
            // It may differ from the first one only in its endpoint.
            Self::Copy(copy) => format!("copy {}", copy.address()),
        };
        [&[KEY], name.as_bytes()].concat()
    }
}

/// Returns whether the cluster has this key. May read from the disk.
fn is_known(store: &Store, key: &[u8]) -> Result<bool> {
    Ok(store.get(Keyspace::SYSTEM, key)?.is_some())
}

/// Tells writers not to create the repository if the cluster remembers it. Returns whether it does.
pub(super) async fn recall(store: &Arc<Store>, known: Known<'_>) -> bool {
    let (store, key) = (Arc::clone(store), known.key());
    // If the record cannot be read, waiting for a repository is the safe choice.
    let is_known = !matches!(tokio::task::spawn_blocking(move || is_known(&store, &key)).await, Ok(Ok(false)));
    if is_known {
        known.repository().expect_existing();
    }
    is_known
}

/// Remembers the repository as soon as it exists, unless the cluster remembers it already.
pub(super) async fn remember(store: &Arc<Store>, epoch: Epoch, known: Known<'_>) {
    loop {
        let (store, key) = (Arc::clone(store), known.key());
        let write = move || if is_known(&store, &key)? { Ok(()) } else { touch(&store, epoch, &key) };
        if known.repository().exists() && matches!(tokio::task::spawn_blocking(write).await, Ok(Ok(()))) {
            return;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Writes that the cluster uses a repository. Fails if this node is no longer the primary of `epoch`.
fn touch(store: &Store, epoch: Epoch, key: &[u8]) -> Result<()> {
    let mut batch = Batch::new();
    batch.put_with(Keyspace::SYSTEM, key, &Value::plain(b""))?;
    store.append(epoch, &batch, &[]).map(drop)
}

/// Writes a record, so that the archive shows that this cluster is running.
pub(super) async fn show_life(store: &Arc<Store>, epoch: Epoch, repository: &Repository) {
    let (store, key) = (Arc::clone(store), Known::First(repository).key());
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || touch(&store, epoch, &key)).await {
        tracing::debug!(%error, "cannot write a record for the archive");
    }
}

/// Does that whenever clients have written nothing for a while, and everything is archived.
pub(super) async fn show_life_when_idle(store: Arc<Store>, epoch: Epoch, repository: Repository, archived: Watermark) {
    let idle_max = scaled(IDLE_MAX);
    loop {
        let last = store.log().last();
        let idle = store.time_since(last.ts);
        if idle >= idle_max && archived.get() >= last.lsn && repository.exists() {
            show_life(&store, epoch, &repository).await;
        }
        tokio::time::sleep(idle_max.saturating_sub(idle).max(idle_max / 6)).await;
    }
}
