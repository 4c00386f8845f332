//! Leases: keys that disappear when the client that wrote them is gone.
//!
//! The client must consider a lease lost before the cluster does. So it counts from the moment before it sent a request, and
//! the cluster from the moment when it received it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1;
use mainstay_proto::v1::operation::Op;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::clock;
use crate::error::{ErrorClass, Result};
use crate::leases::LeaseDeadline;
use crate::nodes::CallKind;
use crate::switch::ActivePeriod;
use crate::write::Write;

/// A lease that keeps itself alive until it is dropped. Its keys are then deleted in the background. Call
/// [`Client::revoke`] or [`Client::revoke_all`] before the program ends, because nothing works in the background after that.
///
/// If this client loses the connection to the cluster for longer than the time to live, the cluster deletes the keys. The
/// lease is lost then, and [`Lease::lost`] returns.
///
/// ```no_run
/// # async fn example(client: mainstay_client::Client) -> Result<(), mainstay_client::Error> {
/// use std::time::Duration;
///
/// use mainstay_client::Write;
///
/// // Others find this address for as long as this program runs.
/// let lease = client.lease(Duration::from_secs(10)).await?;
/// client.write(Write::new().put_leased("workers/7", "10.0.0.7:80", &lease)).await?;
/// lease.lost().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lease {
    id: u64,
    /// Until when the lease certainly exists, as time of [`clock::now`]. The background task ends when this is dropped.
    until: watch::Receiver<Duration>,
    /// When the lease was created. It ends when the client changes its cluster.
    period: ActivePeriod,
}

/// A lease's entry in the `LeaseRegistry`. It is removed on drop.
struct LeaseRegistration {
    client: Client,
    id: u64,
    until: LeaseDeadline,
}

impl LeaseRegistration {
    fn new(client: &Client, id: u64, until: watch::Sender<Duration>) -> Self {
        let until = Arc::new(until);
        client.leases().all().insert(id, Arc::clone(&until));
        Self { client: client.clone(), id, until }
    }
}

impl Drop for LeaseRegistration {
    fn drop(&mut self) {
        self.client.leases().all().remove(&self.id);
    }
}

impl Lease {
    /// Returns the number that names the lease in the cluster.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Whether the lease certainly still exists.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.time_left().is_zero()
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.until.borrow().saturating_sub(clock::now())
    }

    /// Waits until the lease may have ended. Another client may then write the keys. A lost lease never comes back: create a
    /// new one.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        loop {
            let end = *until.borrow_and_update();
            tokio::select! {
                biased;
                changed = until.changed() => match changed {
                    Ok(()) => {}
                    Err(_) => return,
                },
                () = clock::reached(end) => return,
            }
        }
    }
}

impl Write {
    /// Sets a key that is deleted when the lease ends, unless another write changes it before. If the lease has already
    /// ended, the write fails with `LEASE_GONE`.
    #[must_use]
    pub fn put_leased(mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, lease: &Lease) -> Self {
        let key = key.into().into();
        let value = value.into().into();
        self.lease = self.lease.into_iter().chain([lease.period]).min_by_key(|period| period.number);
        self.op(Op::Put(v1::Put { key, value, lease: lease.id, ..Default::default() }))
    }
}

impl Client {
    /// Creates a lease. `ttl` is the time after which the cluster deletes its keys if this client is gone, from one second
    /// to one day.
    ///
    /// # Errors
    /// `BAD_REQUEST` if `ttl` is out of range, or no primary was found in time.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        let end = self.end();
        let Some(fallback) = self.fallback() else {
            return self.lease_in(self, ActivePeriod::default(), ttl, end).await;
        };
        // It is safe to repeat this at the other cluster, because a lease that nobody knows has no keys.
        Box::pin(fallback.repeat(end, |client, period| client.lease_in(self, period, ttl, end))).await
    }

    /// Creates a lease at this cluster. It ends when `owner` leaves the period.
    async fn lease_in(&self, owner: &Self, period: ActivePeriod, ttl: Duration, end: Instant) -> Result<Lease> {
        let request = v1::GrantLeaseRequest { id: 0, ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) };
        let (granted, sent) = self
            .at_primary_until(CallKind::Change, end, |a| async move {
                let sent = clock::now();
                Ok((a.kv().grant_lease(a.request(request)).await?.into_inner(), sent))
            })
            .await?;
        let (sender, until) = watch::channel(sent + ttl);
        tokio::spawn(keep_alive(LeaseRegistration::new(self, granted.id, sender), ttl, owner.clone(), period));
        Ok(Lease { id: granted.id, until, period })
    }

    /// Ends a lease and waits until its keys are deleted. Dropping a lease does the same in the background.
    ///
    /// # Errors
    /// No primary answered in time. The lease then ends after its time to live.
    pub async fn revoke(&self, lease: Lease) -> Result<()> {
        self.at_side(lease.period.side).revoke_id(lease.id).await
    }

    /// Ends all leases of this client and its clones, and waits until their keys are deleted. This includes leases that were
    /// dropped. Call it at the end of a program, so that others need not wait for the time to live.
    ///
    /// # Errors
    /// No primary answered in time. The leases then end after their times to live.
    pub async fn revoke_all(&self) -> Result<()> {
        let client = self.in_use();
        let leases: Vec<_> = client.leases().all().iter().map(|(id, until)| (*id, Arc::clone(until))).collect();
        let revoked = leases.into_iter().map(|(id, until)| {
            until.send_replace(clock::now());
            client.revoke_id(id)
        });
        futures::future::join_all(revoked).await.into_iter().collect()
    }

    /// Ends the lease with this ID, and waits until its keys are deleted.
    ///
    /// # Errors
    /// No primary answered in time, or the user may not write all keys of the lease.
    pub async fn revoke_id(&self, id: u64) -> Result<()> {
        let request = v1::RevokeLeaseRequest { id };
        let call = |a: Attempt| async move { a.kv().revoke_lease(a.request(request)).await };
        self.in_use().at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Returns the time before the successful request was sent.
    async fn renew(&self, id: u64) -> Result<Duration> {
        let request = v1::KeepLeaseAliveRequest { id };
        let call = |a: Attempt| async move {
            let sent = clock::now();
            a.kv().keep_lease_alive(a.request(request)).await.map(|_| sent)
        };
        self.at_primary(CallKind::Query, call).await
    }
}

/// Keeps a lease alive until its handle is dropped or the lease is lost. Then revokes it, so that others need not wait.
async fn keep_alive(lease: LeaseRegistration, ttl: Duration, owner: Client, period: ActivePeriod) {
    let LeaseRegistration { client, id, until } = &lease;
    let keep = async {
        let mut failures = 0;
        loop {
            let wait = if failures == 0 { ttl / 3 } else { client.retry().pause_before(failures) };
            tokio::time::sleep(wait).await;
            let end = *until.borrow();
            let left = end.saturating_sub(clock::now());
            let renewed = tokio::time::timeout(left, client.renew(*id)).await;
            // The program may already know that the lease is lost.
            if clock::now() >= end || matches!(&renewed, Ok(Err(e)) if e.class() == ErrorClass::NeverRetry) {
                return;
            }
            if let Ok(Ok(sent)) = renewed {
                failures = 0;
                until.send_if_modified(|known| {
                    // Otherwise, the lease was revoked meanwhile.
                    let is_kept = *known == end;
                    if is_kept {
                        *known = sent + ttl;
                    }
                    is_kept
                });
            } else {
                failures += 1;
            }
        }
    };
    tokio::select! {
        () = keep => drop(until.send_replace(Duration::ZERO)),
        // The other cluster does not have the keys of the lease, so another client can get the same lock there.
        () = owner.period_ended(period) => drop(until.send_replace(Duration::ZERO)),
        () = until.closed() => {}
    }
    // If this fails, the lease ends by itself.
    let _ = client.revoke_id(*id).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_is_lost_if_the_machine_was_suspended_for_too_long() {
        let (_sender, until) = watch::channel(clock::now() + Duration::from_secs(3600));
        let lease = Lease { id: 1, until, period: ActivePeriod::default() };
        clock::tests::suspend(Duration::from_secs(3000));
        assert!(lease.is_alive());
        let lost = lease.lost();
        let suspended = async {
            tokio::task::yield_now().await;
            clock::tests::suspend(Duration::from_secs(600));
        };
        tokio::time::timeout(Duration::from_secs(60), async { tokio::join!(lost, suspended) }).await.unwrap();
        assert!(!lease.is_alive());
    }
}
