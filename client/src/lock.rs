//! Locks: a key with a lease, which only one client at a time can create.

use std::ops::Range;
use std::time::Duration;

use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::{Changes, Condition, ErrorKind, Lease, Operation, Watch, Write};

/// The times to live that a node accepts, which gets them in whole milliseconds. A waiter must not learn of an invalid one only
/// when its turn comes.
const TTLS: Range<Duration> = Duration::from_secs(1)..Duration::from_millis(86_400_001);

/// Minimum time between two reads of a waiter whose turn has not come.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A lock that is held. Dropping it releases the lock in the background.
///
/// A holder can be paused, and then act after it has lost the lock. So whatever the lock protects must check
/// [`Lock::token`], and a write to the cluster must have [`Lock::condition`].
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct Lock {
    client: Client,
    key: Vec<u8>,
    token: u64,
    lease: Lease,
}

impl Lock {
    /// The fencing token. It is higher than that of every earlier holder in this cluster, so a resource can reject a request
    /// with a lower one than it has seen. It is the version of the lock's key.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The condition that this is still the holder when a write is executed.
    #[must_use]
    pub fn condition(&self) -> Condition {
        Condition::version(self.key.clone(), self.token)
    }

    /// Returns before the cluster can give the lock to another client, see [`Lease::lost`]. It does not notice if
    /// somebody deletes the key.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Returns how long the lock's lease certainly lasts, even if no further renewal succeeds. Use it to stop work in time that
    /// cannot stop at once. The client renews the lease when two thirds of the time to live are left.
    #[must_use]
    pub fn time_left(&self) -> Duration {
        self.lease.time_left()
    }

    /// Releases the lock, and waits until others can take it. Use this before the program ends.
    ///
    /// # Errors
    /// The same as [`Client::revoke`].
    pub async fn unlock(self) -> Result<()> {
        self.client.revoke(self.lease).await
    }
}

impl Client {
    /// Takes the lock with this key. If this client dies, the lock is free again after `ttl`, from one second to one day.
    ///
    /// This waits for as long as others hold it. The waiters of a client and its clones get the lock in the order in which they
    /// were first polled, and those of separate clients have no order. To give up, drop the future, as [`tokio::time::timeout`]
    /// does. If you keep it without polling it, it holds up the later waiters.
    ///
    /// # Errors
    /// Those of [`Client::lease`], [`Client::get`], [`Client::write`] and [`Client::watch_with`].
    pub async fn lock(&self, key: impl Into<Vec<u8>>, ttl: Duration) -> Result<Lock> {
        self.lock_with(key, b"", ttl).await
    }

    /// [`Client::lock`] with a value for the key, which can tell others who holds the lock.
    ///
    /// # Errors
    /// Those of [`Client::lock`].
    pub async fn lock_with(&self, key: impl Into<Vec<u8>>, value: &[u8], ttl: Duration) -> Result<Lock> {
        if !TTLS.contains(&ttl) {
            let text = "the time to live of a lock must be from one second to one day";
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text));
        }
        let key = key.into();
        let waiter = self.lock_queues().join(&key);
        let mut turn = tokio::select! {
            biased;
            turn = waiter.turn() => turn,
            error = self.until_unavailable(&key) => return Err(error),
        };
        // Only a waiter that has got the lock passes on its watch. Any other may have consumed the release.
        let mut changes = turn.take();
        let mut lease = self.lease(ttl).await?;
        if let Some(inherited) = changes {
            changes = until_deleted(inherited, &key).await;
        }
        loop {
            if !lease.is_alive() {
                lease = self.lease(ttl).await?;
            }
            match self.claim(&key, value, &lease).await {
                Ok(Some(token)) => {
                    *turn = changes;
                    return Ok(Lock { client: self.clone(), key, token, lease });
                }
                Ok(None) => {}
                Err(e) if e.kind() == ErrorKind::LeaseGone => {
                    lease = self.lease(ttl).await?;
                    continue;
                }
                Err(e) => return Err(e),
            }
            changes = match changes {
                // The holder may leave before the watch starts, so another claim follows.
                None => Some(self.watch_with(Watch::prefix(key.clone())).await?),
                Some(changes) => until_deleted(changes, &key).await,
            };
        }
    }

    /// Returns when a read fails. Without this, the waiters of an unavailable cluster would time out one after the other.
    async fn until_unavailable(&self, key: &[u8]) -> Error {
        loop {
            tokio::time::sleep(self.timeout().max(CHECK_INTERVAL_MIN)).await;
            if let Err(error) = self.get(key).await {
                return error;
            }
        }
    }

    /// [`Client::lock`] without waiting: returns `None` if another holds it. It can overtake waiters.
    ///
    /// # Errors
    /// Those of [`Client::lease`] and [`Client::write`].
    pub async fn try_lock(&self, key: impl Into<Vec<u8>>, ttl: Duration) -> Result<Option<Lock>> {
        self.try_lock_with(key, b"", ttl).await
    }

    /// [`Client::try_lock`] with a value for the key.
    ///
    /// # Errors
    /// Those of [`Client::try_lock`].
    pub async fn try_lock_with(&self, key: impl Into<Vec<u8>>, value: &[u8], ttl: Duration) -> Result<Option<Lock>> {
        let key = key.into();
        let lease = self.lease(ttl).await?;
        Ok(self.claim(&key, value, &lease).await?.map(|token| Lock { client: self.clone(), key, token, lease }))
    }

    /// Returns the token, or `None` if the key exists. After an error, the end of the lease deletes the key.
    async fn claim(&self, key: &[u8], value: &[u8], lease: &Lease) -> Result<Option<u64>> {
        // A failover must not lose the claim, also in mode `async`.
        match self
            .write(Write::new().put_leased(key, value, lease).condition(Condition::absent(key)).replicated())
            .await
        {
            Ok(written) => Ok(Some(written.lsn)),
            Err(e) if e.kind() == ErrorKind::ConditionFailed => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// Waits until `key` may have been deleted. Returns the watch, unless it has failed.
async fn until_deleted(mut changes: Changes, key: &[u8]) -> Option<Changes> {
    let deletes = |operation: &Operation| match operation {
        Operation::Put { .. } => false,
        Operation::Delete { key: deleted } => deleted == key,
        Operation::DeleteRange { .. } => true,
    };
    while !changes.next().await.ok()??.operations.iter().any(deletes) {}
    Some(changes)
}
