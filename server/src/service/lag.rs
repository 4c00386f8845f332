//! Mode `async` with `max_lag`: writes wait before the bound is exceeded, and reads wait for acknowledged writes.
//!
//! A write can be acknowledged before it is committed, but it is never visible before \[I2\]. So a fresh read has to wait for
//! the commit of the acknowledged writes that it would otherwise miss.

use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Lsn};

use super::{Class, Code, Failure, ReadAt, RoleChecks, Service};

/// Maximum wait of a write. Clients wait longer by default, so they learn that nothing was written.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum number of keys for which a read checks whether it has to wait. Writes wait during the check.
const KEYS_MAX: usize = 256;

impl Service {
    /// Waits while the replicas are `max_lag` behind.
    pub(super) async fn until_replicas_allow(&self, epoch: Epoch, bytes: usize) -> Result<(), Failure> {
        // Writes without a size grant and revoke leases. They wait for their commit anyway.
        if bytes == 0 || !self.driver.holds_writes() {
            return Ok(());
        }
        if tokio::time::timeout(WAIT_MAX, self.driver.until_writes_are_free()).await.is_err() {
            let text =
                "the replicas are behind, and max_lag holds back writes until they have caught up; try again later";
            return Err(Failure::new(Code::Overloaded, Class::NotExecuted, text));
        }
        let (_, now, _) = self.driver.require_primary()?;
        if now == epoch { Ok(()) } else { Err(Failure::epoch_ended()) }
    }

    /// Whether it can help to give [`Service::view_for`] the keys of a read.
    #[must_use]
    pub fn lists_keys(&self) -> bool {
        self.driver.acknowledged().get() > Lsn::ZERO
    }

    /// Returns the last acknowledged record that a read of these keys must see. `None` means that it may read any key.
    pub(super) fn acknowledged_for(&self, store: &Store, epoch: Epoch, keys: Option<&[&[u8]]>) -> Lsn {
        let acknowledged = self.driver.acknowledged().get();
        let Some(keys) = keys.filter(|keys| acknowledged > store.applied().get() && keys.len() <= KEYS_MAX) else {
            return acknowledged;
        };
        let looked = store.transact(WriteId::default(), epoch, |newest| {
            keys.iter().try_for_each(|key| newest.get_with(Keyspace::USER, key, |_, _| ()).map(drop))?;
            Ok((None::<Batch>, ()))
        });
        // The read itself reports an error that concerns it.
        looked.map_or(acknowledged, |looked| looked.depends_on.min(acknowledged))
    }

    /// On a primary, waits until every write that was acknowledged so far is applied.
    ///
    /// # Errors
    /// Too few replicas have stored these writes in time.
    pub async fn until_acknowledged_is_applied(&self) -> Result<(), Failure> {
        if self.driver.acknowledged().get() > self.driver.require_store()?.applied().get() {
            self.view(ReadAt::default()).await?;
        }
        Ok(())
    }
}
