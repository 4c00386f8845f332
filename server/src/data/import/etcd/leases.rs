//! Copies the leases of etcd with their IDs. Their owners still talk to etcd, so the import keeps the copies alive, also
//! while etcd is unreachable.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_client::Client;
use mainstay_status::format::time;

use super::source::EtcdSource;

/// Maximum number of requests for leases at the same time.
const PARALLEL: usize = 32;
/// Time between two searches for leases that need a renewal.
const RENEW_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
struct Lease {
    ttl: Duration,
    /// When the last successful renewal was sent. This is the wall clock, which also runs while the machine is suspended.
    renewed_us: u64,
}

impl Lease {
    fn age(self) -> Duration {
        Duration::from_micros(time::now_us().abs_diff(self.renewed_us))
    }
}

/// The leases that were copied from etcd. The cluster limits their number.
pub(super) struct CopiedLeases {
    client: Client,
    copied: RefCell<BTreeMap<i64, Lease>>,
    /// Whether a renewal came too late, so that the cluster may have deleted keys that etcd still has.
    pub(super) has_lapsed: Cell<bool>,
}

impl CopiedLeases {
    pub(super) fn new(client: Client) -> Self {
        Self { client, copied: RefCell::default(), has_lapsed: Cell::new(false) }
    }

    pub(super) fn count(&self) -> usize {
        self.copied.borrow().len()
    }

    /// Copies a lease unless it is known. Returns false if it has ended in etcd.
    pub(super) async fn ensure(&self, source: &EtcdSource, id: i64) -> anyhow::Result<bool> {
        if self.copied.borrow().contains_key(&id) {
            return Ok(true);
        }
        self.copy(source, id).await
    }

    /// Copies new leases, also those without keys, and revokes those that have ended in etcd.
    pub(super) async fn compare(&self, source: &EtcdSource) -> anyhow::Result<()> {
        let listed: BTreeSet<i64> = source.leases().await?.collect();
        let copied: BTreeSet<i64> = self.copied.borrow().keys().copied().collect();
        let copies = stream::iter(&listed ^ &copied).map(|id| self.copy(source, id));
        copies.buffer_unordered(PARALLEL).map_ok(drop).try_collect().await
    }

    async fn copy(&self, source: &EtcdSource, id: i64) -> anyhow::Result<bool> {
        let Some(ttl) = source.granted_ttl(id).await? else {
            if self.copied.borrow_mut().remove(&id).is_some() {
                self.client.revoke_id(id.cast_unsigned()).await?;
            }
            return Ok(false);
        };
        let renewed_us = time::now_us();
        self.client.ensure_lease(id.cast_unsigned(), ttl).await?;
        self.copied.borrow_mut().entry(id).or_insert(Lease { ttl, renewed_us });
        Ok(true)
    }

    /// Renews each lease after a third of its time to live.
    pub(super) async fn keep_alive(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            // A lease stays due after an error, and its next renewal notices whether it is too late.
            let _ = self.renew(|lease| lease.age() > lease.ttl / 3).await;
        }
    }

    /// Gives every lease its full time to live.
    pub(super) async fn renew_all(&self) -> anyhow::Result<()> {
        self.renew(|_| true).await
    }

    async fn renew(&self, is_due: impl Fn(Lease) -> bool) -> anyhow::Result<()> {
        let due: Vec<_> =
            self.copied.borrow().iter().filter(|(_, l)| is_due(**l)).map(|(id, l)| (*id, l.ttl)).collect();
        let renewals = stream::iter(due).map(|(id, ttl)| async move {
            let sent_us = time::now_us();
            self.client.ensure_lease(id.cast_unsigned(), ttl).await?;
            if let Some(lease) = self.copied.borrow_mut().get_mut(&id) {
                if lease.age() >= ttl {
                    self.has_lapsed.set(true);
                }
                lease.renewed_us = sent_us;
            }
            Ok(())
        });
        renewals.buffer_unordered(PARALLEL).try_collect().await
    }
}
