//! Mode `async` with `max_lag`: reads wait for acknowledged writes.
//!
//! A write can be acknowledged before it is committed. It is never visible before, because a failover could still remove it
//! \[I2\]. So a fresh read has to wait for the commit of the acknowledged writes that it would otherwise miss.

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::Driver;

use crate::service::{Failure, ReadOptions, RoleChecks, Service};

/// Maximum number of keys for which a read checks whether it has to wait. Writes wait during the check.
const KEYS_MAX: usize = 256;

/// Returns the last acknowledged record that a read of these keys must see. `None` means that it may read any key.
pub(super) fn acknowledged_for(driver: &Driver, store: &Store, epoch: Epoch, keys: Option<&[&[u8]]>) -> Lsn {
    let acknowledged = driver.acknowledged().get();
    let Some(keys) = keys.filter(|keys| acknowledged > store.applied().get() && keys.len() <= KEYS_MAX) else {
        return acknowledged;
    };
    let looked = store.transact(WriteId::default(), epoch, |newest| {
        keys.iter().try_for_each(|key| newest.get_with(Keyspace::USER, key, |_, _| ()).map(drop))?;
        Ok((None::<Batch>, ()))
    });
    // The read reports any error that concerns its keys, so errors can be ignored here.
    looked.map_or(acknowledged, |looked| looked.depends_on.min(acknowledged))
}

impl Service {
    /// Whether passing the keys of a read to [`Service::view_for`] can shorten its wait.
    #[must_use]
    pub fn lists_keys(&self) -> bool {
        self.driver.acknowledged().get() > Lsn::ZERO
    }

    /// On a primary, waits until every write that was acknowledged so far is applied.
    ///
    /// # Errors
    /// Too few replicas have stored these writes in time.
    pub async fn until_acknowledged_is_applied(&self) -> Result<(), Failure> {
        if self.driver.acknowledged().get() > self.driver.require_store()?.applied().get() {
            self.view(ReadOptions::default()).await?;
        }
        Ok(())
    }
}
