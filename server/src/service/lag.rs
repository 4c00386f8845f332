//! Mode `async` with `max_lag`: writes wait before the bound is exceeded, and reads wait for acknowledged writes.
//!
//! A write can be acknowledged before it is committed, but it is never visible before \[I2\]. So a fresh read has to wait for
//! the commit of the acknowledged writes that it would otherwise miss.

use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Lsn};
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, FailoverLoss};
use mainstay_replication::policy::MaxLag;

use super::{Class, Code, Failure, ReadAt, RoleChecks, Service};

/// Maximum wait of a write. Clients wait longer by default, so they learn that nothing was written.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum number of keys for which a read checks whether it has to wait. Writes wait during the check.
const KEYS_MAX: usize = 256;

/// Returns the bound as `status` and a change of the mode carry it.
#[must_use]
pub fn max_lag_message(max_lag: MaxLag) -> v1::MaxLag {
    match max_lag {
        MaxLag::Time(time) => v1::MaxLag { ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX), bytes: 0 },
        MaxLag::Bytes(bytes) => v1::MaxLag { ms: 0, bytes },
    }
}

/// Returns the bound in a message, unless it has both a time and a size, or neither.
#[must_use]
pub const fn max_lag_of(message: &v1::MaxLag) -> Option<MaxLag> {
    match (message.ms, message.bytes) {
        (ms @ 1.., 0) => Some(MaxLag::Time(Duration::from_millis(ms))),
        (0, bytes @ 1..) => Some(MaxLag::Bytes(bytes)),
        _ => None,
    }
}

/// Returns what a failover has lost, as `status` carries it.
#[must_use]
pub fn failover_message(loss: FailoverLoss) -> v1::FailoverLoss {
    let max_lag = Some(max_lag_message(loss.failover.max_lag));
    v1::FailoverLoss { node_id: loss.failover.from.node.0, max_lag, records: loss.records }
}

/// Adds the bound to the status of a node.
pub(super) fn add_to_status(driver: &Driver, out: &mut v1::StatusResponse) {
    out.acknowledged_lsn = driver.acknowledged().get().0;
    out.failover_loss = driver.failover_loss().borrow().map(failover_message);
    let cluster = driver.cluster();
    let Some(rule) = cluster.configuration.as_ref().map(|c| &c.rule) else { return };
    out.bounded_loss = rule.max_lag().map(|max_lag| v1::BoundedLoss {
        max_lag: Some(max_lag_message(max_lag)),
        automatic: rule.policy.accepts_loss,
        // The other number promises that nothing is lost.
        tolerated_failures: std::mem::take(&mut out.tolerated_failures),
        holds_writes: driver.holds_writes(),
    });
}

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
