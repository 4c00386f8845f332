//! Pins keep the objects of a repository from being deleted while something uses them \[I10\].
//!
//! A backup and a restore create a pin before they look at any object, and so does a prune before it deletes any. Each
//! then looks for the pins of the other kind. So at least one of the two notices the other: a prune gives up, and
//! everything else waits for the prune to end. A pin whose owner has died expires by the clock of the object store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::Env;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};
use crate::repository::access::{Access, DELETE_TIMEOUT};
use crate::repository::documents::{Document, FORMAT, PinDoc};
use crate::repository::names::{Listing, ObjectName};
use crate::repository::{Repository, new_ulid, read_document};

/// Time after which others ignore a pin that is not renewed.
const EXPIRES_AFTER: Duration = Duration::from_secs(180);
/// Time after which its owner no longer relies on it. The difference allows for slow requests.
const VALID_FOR: Duration = Duration::from_secs(90);
const RENEW_INTERVAL: Duration = Duration::from_secs(20);
/// Number of objects to delete before looking whether a backup or restore waits.
const BATCH: usize = 10_000;
/// Time between two checks whether a running prune has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const _: () = assert!(EXPIRES_AFTER.as_secs() > VALID_FOR.as_secs() + DELETE_TIMEOUT.as_secs());

/// Keeps the objects of a repository from being deleted. It renews itself until it is released or dropped.
#[derive(Debug)]
pub struct Pin {
    held: Arc<Held>,
    renewing: JoinHandle<()>,
}

#[derive(Debug)]
struct Held {
    access: Access,
    env: Env,
    name: ObjectName,
    bytes: Bytes,
    /// Monotonic time at which the last successful renewal started.
    renewed: Mutex<Duration>,
}

impl Held {
    /// Writes the pin again. Its content stays the same, so this only changes its time in the store.
    async fn renew(&self) -> Result<()> {
        let started = self.env.clock.monotonic();
        self.access.put_content(&self.name, self.bytes.clone()).await?;
        *self.renewed.lock() = started;
        Ok(())
    }
}

impl Repository {
    /// Keeps all objects from being deleted until the pin is released. Waits for a prune that is running, usually a few
    /// seconds, and at most three minutes if the prune has died.
    ///
    /// `purpose` says who does what, for users whose prune has to wait: "node 2 creates a base backup".
    ///
    /// # Errors
    /// `NoRepository` or an error of the store, for example `Denied` if the credentials only allow reading. A restore may
    /// then continue without a pin: deleted objects cause an error, but never wrong data.
    pub async fn pin(&self, purpose: &str) -> Result<Pin> {
        let pin = self.create_pin(purpose, false).await?;
        while let Some(other) = pin.other(|doc| doc.deletes).await? {
            tracing::info!(purpose = other.purpose, "waiting until a prune of the repository ends");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(pin)
    }

    /// Creates the pin of a prune.
    ///
    /// # Errors
    /// `InUse` if anything else uses the repository, or an error of the store.
    pub(crate) async fn pin_to_delete(&self, purpose: &str) -> Result<Pin> {
        let pin = self.create_pin(purpose, true).await?;
        match pin.other(|_| true).await {
            Ok(None) => Ok(pin),
            Ok(Some(other)) => {
                pin.release().await;
                Err(Error::InUse { url: self.url().to_owned(), purpose: other.purpose })
            }
            Err(e) => {
                pin.release().await;
                Err(e)
            }
        }
    }

    async fn create_pin(&self, purpose: &str, deletes: bool) -> Result<Pin> {
        let access = self.access().await?;
        let env = self.env().clone();
        let doc = PinDoc {
            format: FORMAT,
            id: new_ulid(&env),
            deletes,
            purpose: purpose.to_owned(),
            created_us: env.clock.wall().0,
        };
        let name = ObjectName::Pin(doc.id);
        let bytes = Bytes::from(doc.encode(&name)?);
        let held = Arc::new(Held { access, env, name, bytes, renewed: Mutex::default() });
        held.renew().await?;
        let renewed = Arc::clone(&held);
        let renewing = tokio::spawn(async move {
            loop {
                tokio::time::sleep(RENEW_INTERVAL).await;
                if let Err(e) = renewed.renew().await {
                    tracing::warn!(error = %e, "cannot protect objects of the repository from deletion; trying again");
                }
            }
        });
        Ok(Pin { held, renewing })
    }
}

impl Pin {
    /// Checks that the pin still keeps others from deleting objects.
    ///
    /// # Errors
    /// `PinLost` if it could not be renewed for too long. Objects may have been deleted since.
    pub fn check(&self) -> Result<()> {
        let renewed = *self.held.renewed.lock();
        if self.held.env.clock.monotonic().saturating_sub(renewed) > VALID_FOR {
            return Err(Error::PinLost(self.held.access.url().to_owned()));
        }
        Ok(())
    }

    /// Deletes objects.
    ///
    /// # Errors
    /// `InUse` if a backup or restore waits, `PinLost`, or an error of the store. Some objects may be deleted then.
    pub(crate) async fn delete(&self, names: &[ObjectName]) -> Result<()> {
        for batch in names.chunks(BATCH) {
            if let Some(other) = self.other(|doc| !doc.deletes).await? {
                return Err(Error::InUse { url: self.held.access.url().to_owned(), purpose: other.purpose });
            }
            self.check()?;
            self.held.access.delete(batch).await?;
        }
        Ok(())
    }

    /// Ends the protection. A pin that is only dropped expires after three minutes, and until then nothing is deleted.
    pub async fn release(mut self) {
        self.renewing.abort();
        // Wait for the end of a renewal, which would create the pin again.
        let _ = (&mut self.renewing).await;
        if let Err(e) = self.held.access.delete(&[self.held.name]).await {
            tracing::debug!(error = %e, "cannot remove a pin; it expires");
        }
    }

    /// Returns another pin that `matters` and has not expired. Also deletes pins that expired long ago.
    pub(crate) async fn other(&self, matters: impl Fn(&PinDoc) -> bool) -> Result<Option<PinDoc>> {
        let (_, others) = self.now_and_others().await?;
        for name in others {
            match read_document::<PinDoc>(&self.held.access, &name).await {
                Ok(doc) if matters(&doc) => return Ok(Some(doc)),
                Ok(_) => {}
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }

    /// Returns the time of the store in microseconds since the Unix epoch.
    pub(crate) async fn store_time(&self) -> Result<u64> {
        Ok(self.now_and_others().await?.0)
    }

    /// Returns the time of the store, and all other pins that have not expired.
    async fn now_and_others(&self) -> Result<(u64, Vec<ObjectName>)> {
        let held = &self.held;
        held.renew().await?;
        let (listed, _) = held.access.list(Listing::Pins).await?;
        let own = listed.iter().find(|l| l.name == held.name);
        // If the listing lacks the pin, it may lack others, too.
        let now = own.ok_or_else(|| Error::PinLost(held.access.url().to_owned()))?.written_us;
        let is_live = |written_us: u64| now.saturating_sub(written_us) < EXPIRES_AFTER.as_micros() as u64;
        let others = listed.iter().filter(|l| l.name != held.name && is_live(l.written_us)).map(|l| l.name);
        Ok((now, others.collect()))
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{CLUSTER, FaultStore, names, repository};

    #[tokio::test]
    async fn a_prune_waits_for_a_pin_until_it_is_released_or_expires() {
        let store = FaultStore::new(1);
        let repository = repository(&store);
        repository.prepare_for(CLUSTER).await.unwrap();
        let pin = repository.pin("a test restores").await.unwrap();
        let in_use = repository.pin_to_delete("a test prunes").await.unwrap_err();
        assert!(in_use.to_string().contains("a test restores"), "{in_use}");
        pin.release().await;
        assert!(names(&store, "pin").await.is_empty());
        drop(repository.pin("a test dies").await.unwrap());
        store.advance(EXPIRES_AFTER - Duration::from_secs(1));
        assert!(matches!(repository.pin_to_delete("a test prunes").await, Err(Error::InUse { .. })));
        store.advance(Duration::from_secs(1));
        repository.pin_to_delete("a test prunes").await.unwrap().check().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_waits_for_the_end_of_a_prune() {
        let store = FaultStore::new(1);
        let repository = repository(&store);
        repository.prepare_for(CLUSTER).await.unwrap();
        let prune = repository.pin_to_delete("a test prunes").await.unwrap();
        let backup = repository.pin("a test takes a backup");
        tokio::pin!(backup);
        assert!(tokio::time::timeout(POLL_INTERVAL * 5, &mut backup).await.is_err());
        prune.release().await;
        backup.await.unwrap().check().unwrap();
    }
}
