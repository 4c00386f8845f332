//! Remembers in the cluster's data that its repository was created.
//!
//! After a restart or a failover, a missing repository is then not created again. This happens when the disk of a
//! `file://` repository is not mounted. A new, empty repository would take the records that are missing in the old one.

use std::sync::Arc;

use mainstay_backup::Repository;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Result};

use crate::service::system_keys::SystemKey;

/// First byte of the keys in the system keyspace. The repository's URL follows.
const KEY: u8 = SystemKey::Repository as u8;

fn key(repository: &Repository) -> Vec<u8> {
    [&[KEY], repository.url().as_bytes()].concat()
}

/// Returns whether the cluster remembers this repository. May read from the disk.
fn is_known(store: &Store, repository: &Repository) -> Result<bool> {
    Ok(store.get(Keyspace::SYSTEM, &key(repository))?.is_some())
}

/// Tells writers not to create the repository if the cluster remembers it.
pub(super) async fn recall(store: &Arc<Store>, repository: &Repository) {
    let store = Arc::clone(store);
    let known = repository.clone();
    match tokio::task::spawn_blocking(move || is_known(&store, &known)).await {
        Ok(Ok(false)) => {}
        // If the record cannot be read, waiting for a repository is the safe choice.
        _ => repository.expect_existing(),
    }
}

/// Remembers the repository. Does nothing if the cluster remembers it already.
///
/// # Errors
/// Those of the engine, also if this node is no longer the primary of `epoch`.
pub(super) fn remember(store: &Store, epoch: Epoch, repository: &Repository) -> Result<()> {
    if is_known(store, repository)? { Ok(()) } else { touch(store, epoch, repository) }
}

/// Writes again that the cluster uses the repository.
///
/// # Errors
/// As [`remember`].
pub(super) fn touch(store: &Store, epoch: Epoch, repository: &Repository) -> Result<()> {
    let mut batch = Batch::new();
    batch.put_with(Keyspace::SYSTEM, &key(repository), &Value::plain(b""))?;
    store.append(epoch, &batch, &[]).map(drop)
}
