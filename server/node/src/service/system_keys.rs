//! The kinds of keys in the system keyspace. `server/node/FORMATS.md` describes their contents.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::author;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Error, Lsn};
use mainstay_replication::driver::Driver;
use mainstay_tasks::blocking;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Code, Failure, RetryClass, RoleChecks};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a key in the system keyspace belongs to. The number is the first byte of the key, and the compiler rejects a
/// number that is used twice. So a scan for one kind never finds another one.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum SystemKey {
    /// A repository that was created.
    Repository = mainstay_engine::db::REPOSITORY_KEY,
    /// The settings for backups that nodes without their own use.
    BackupSettings = mainstay_backup::catalog::settings::KEY[0],
    /// A value that lost against a write in a linked cluster.
    Conflict = b'c',
    /// The restore or the promotion that has begun the timeline.
    Decision = mainstay_backup::evidence::recovery::DECISION_KEY[0],
    /// A key that expires.
    Expiry = mainstay_engine::expiry::INDEX,
    /// What the last failovers in mode `async` have lost.
    FailoverLosses = b'f',
    /// The request to give up the history before this key's version.
    DropHistory = b'h',
    /// An invitation to link another cluster.
    Invitation = b'i',
    /// A key that is deleted with its lease.
    LeaseKey = b'k',
    /// A lease.
    Lease = author::LEASE,
    /// A lease that has ended, but whose keys are not deleted yet.
    EndedLease = author::ENDED_LEASE,
    /// A link to another cluster.
    Link = b'n',
    /// What a linked cluster knows about itself and its group.
    LinkState = author::LINK_STATE,
    /// The revision up to which a client of etcd has compacted.
    CompactRevision = b'p',
    /// How far a link has read.
    LinkPosition = b'q',
    /// The results of increments.
    Increments = b'r',
    /// The result of an exactly-once write. Only the engine uses it.
    Session = b's',
    /// A token of a user.
    Token = b't',
    /// A user.
    User = b'u',
    /// The result of the last test restore.
    TestRestore = b'v',
    /// The salt of a user's password.
    Salt = b'w',
    /// The records of the last recoveries.
    Recoveries = mainstay_backup::evidence::recovery::KEY[0],
    /// The history of the recovery objectives that release 0.5.0 had not uploaded.
    Objectives = b'y',
    /// The mode that an operator has chosen, which the cluster may lack after a promotion or a restore.
    IntendedMode = b'z',
}

/// Returns a value that the cluster has stored for itself. `None` if there is none, or if it cannot be decoded.
pub(crate) async fn read_json<T: DeserializeOwned>(
    store: &Arc<Store>,
    key: &'static [u8],
) -> Result<Option<T>, Failure> {
    let store = Arc::clone(store);
    let found = blocking(move || store.get(Keyspace::SYSTEM, key)).await?;
    Ok(found.and_then(|found| serde_json::from_slice(Value::decode(&found.envelope).ok()?.data).ok()))
}

/// Stores a system key as JSON, without admission or waiting for the commit. Only the primary of `epoch` succeeds.
pub(crate) async fn write_json(
    store: &Arc<Store>,
    epoch: Epoch,
    key: &'static [u8],
    value: &(impl Serialize + Sync),
) -> Result<Lsn, Failure> {
    let data = serde_json::to_vec(value).map_err(|e| Failure::bad(e.to_string()))?;
    let store = Arc::clone(store);
    blocking(move || {
        let mut batch = Batch::new();
        batch.put_with(Keyspace::SYSTEM, key, &Value::plain(&data)).map_err(Error::from)?;
        Ok(store.append(epoch, &batch, &[])?.lsn)
    })
    .await
}

/// Stores a setting like [`write_json`], and waits until it is committed.
pub(crate) async fn commit_json(
    driver: &Driver,
    store: &Arc<Store>,
    epoch: Epoch,
    key: &'static [u8],
    value: &(impl Serialize + Sync),
) -> Result<(), Failure> {
    let lsn = write_json(store, epoch, key, value).await?;
    tokio::select! {
        biased;
        () = driver.until_role_ends(epoch) => {}
        Ok(Ok(_)) = tokio::time::timeout(COMMIT_TIMEOUT, store.applied().reached(lsn)) => return Ok(()),
    }
    Err(Failure::new(Code::Indeterminate, RetryClass::Indeterminate, "the settings may not be stored; try again"))
}

/// Deletes a system key, without admission or waiting for the commit. Only the primary of `epoch` succeeds.
pub(crate) async fn delete(store: &Arc<Store>, epoch: Epoch, key: &'static [u8]) -> Result<(), Failure> {
    let store = Arc::clone(store);
    blocking(move || {
        let mut batch = Batch::new();
        batch.delete_in(Keyspace::SYSTEM, key).map_err(Error::from)?;
        Ok(store.append(epoch, &batch, &[]).map(drop)?)
    })
    .await
}
