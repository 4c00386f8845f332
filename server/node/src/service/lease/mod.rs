//! Leases: keys that exist only as long as a client keeps their lease alive.
//!
//! The store has the leases and an index of their keys. Only the primary's memory says when they end, so keeping a lease
//! alive writes nothing, and every lease has its full time to live again after a failover.

mod ending;
mod stored;
#[cfg(test)]
mod tests;
mod timers;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_engine::store::Newest;
use mainstay_engine::{Epoch, Error, Lsn};
use mainstay_replication::driver::Driver;
use mainstay_tasks::block_in_place;

use super::read::{ON_WORKER, ReadThreadPermits};
use super::write::WritableStore;
use super::{
    Abort, AdmissionRequest, Code, Failure, ReadOptions, ReadView, RetryClass, RoleChecks, Service, TransactionResult,
};
use crate::limits::Limit;
use crate::net::MESSAGE_BYTES_MAX;
pub(super) use ending::end_due_leases;
use stored::{Grant, LeaseEntry, LiveLease};
pub(super) use stored::{attach, attachment, drop_replaced_entries, put};
pub use stored::{detach, exists};
use timers::{LEASES_MAX, LeaseTimer, LeaseTimers, TimersGuard};

/// Shortest time to live. With less, a busy machine could lose its leases.
const TTL_MIN: Duration = Duration::from_secs(1);
/// Longest time to live of a new lease in the native protocol.
const NATIVE_TTL_MAX: Duration = Duration::from_secs(86_400);
/// Longest time to live, as in etcd.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(9_000_000_000);
/// Time in which a new lease must be written.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);

/// The user who has created a lease, as a hash of its name, if that user is limited to prefixes.
pub type LeaseOwner = Option<NonZeroU64>;

/// A lease, as a client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The number that names the lease.
    pub id: u64,
    /// Time until the lease ends if nothing keeps it alive.
    pub ttl: Duration,
}

/// The details of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseState {
    /// The full time to live.
    pub ttl: Duration,
    /// Time until the lease ends if nothing keeps it alive.
    pub remaining: Duration,
    /// The keys of the lease, if they were asked for.
    pub keys: Vec<Vec<u8>>,
}

/// The result of revoking a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RevokeResult {
    /// The lease has ended, and its keys are deleted.
    Ended,
    /// The lease did not exist.
    Unknown,
    /// Nothing was changed, because the caller may not delete this key.
    Forbidden(Vec<u8>),
}

/// What the first transaction of a revocation has done.
struct FirstStep {
    result: RevokeResult,
    /// Whether no keys are left to delete.
    is_done: bool,
}

/// Returns the failure of a call that needs a lease that has ended.
pub(super) fn gone() -> Failure {
    let text = "the lease does not exist; it has ended, and its keys were deleted";
    Failure::new(Code::LeaseGone, RetryClass::NeverRetry, text)
}

/// The timers of a node's leases, and the reads that they need.
#[derive(Debug)]
pub(super) struct LeaseKeeper {
    driver: Arc<Driver>,
    timers: LeaseTimers,
    /// A lease could end while its renewal waits for one of the threads of other reads.
    renewal_threads: ReadThreadPermits,
}

impl LeaseKeeper {
    pub(super) fn new(driver: Arc<Driver>) -> Self {
        Self { driver, timers: LeaseTimers::default(), renewal_threads: ReadThreadPermits::new(0) }
    }

    fn timers(&self, epoch: Epoch) -> Result<TimersGuard<'_>, Failure> {
        self.timers.of(epoch).ok_or_else(Failure::epoch_ended)
    }

    /// Gives each lease in the store that has no timer its full time to live.
    fn start_timers(&self, epoch: Epoch) -> Result<(), Failure> {
        for lease in stored::all(&self.driver.require_store()?.view()) {
            let LeaseEntry { id, lsn: granted, grant } = lease?;
            let ends = grant.map(|grant| self.driver.now() + grant.ttl);
            let owner = grant.and_then(|grant| grant.owner);
            self.timers(epoch)?.get_or_start(id, LeaseTimer { granted, ends, owner });
        }
        Ok(())
    }

    /// Calls `with` with the time to live and the timer of a lease, if it exists.
    async fn with_timer<T>(
        &self,
        epoch: Epoch,
        id: u64,
        with: impl FnOnce(Duration, &mut LeaseTimer) -> T,
    ) -> Result<Option<T>, Failure> {
        // The timers are not locked during a read, because all leases would wait for the disk.
        let Some(LiveLease { granted, grant: Grant { ttl, owner } }) = self.find(id).await? else { return Ok(None) };
        let timer = LeaseTimer { granted, ends: Some(self.driver.now() + ttl), owner };
        let result = with(ttl, self.timers(epoch)?.get_or_start(id, timer));
        // The lease may have ended in between. A timer that has just started for it ends nothing.
        let still_exists = self.find(id).await?.is_some_and(|lease| lease.granted == granted);
        Ok(still_exists.then_some(result))
    }

    /// Returns a lease that has not ended.
    async fn find(&self, id: u64) -> Result<Option<LiveLease>, Failure> {
        let view = self.driver.require_store()?.view();
        let read = || stored::find(&view, id).map_err(Failure::of_read);
        if let Ok(found) = ON_WORKER.run(read) {
            return found;
        }
        let _thread = self.renewal_threads.short(0).await;
        block_in_place(read)
    }
}

impl Service {
    /// Returns a fresh view of the leases. Their changes are acknowledged only when they are committed. So in mode `async`, this does
    /// not wait for replicas that are behind, which could take longer than a lease lives.
    async fn lease_view(&self) -> Result<ReadView, Failure> {
        self.committed_view(ReadOptions::default(), Some(&[])).await
    }

    /// Creates a lease, with a random ID if `id` is 0. The result is `None` if the ID is in use.
    ///
    /// # Errors
    /// The time to live is too short or too long, there are too many leases, or the errors of [`Service::transact`].
    pub async fn grant_lease(
        &self,
        id: u64,
        ttl: Duration,
        owner: LeaseOwner,
    ) -> Result<TransactionResult<Option<Lease>>, Failure> {
        if !(TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) {
            return Err(Failure::bad("the time to live of a lease must be from 1 to 9 billion seconds"));
        }
        let WritableStore { store, epoch } = self.until_writable().await?;
        // The clients of etcd expect a positive i64.
        let id = if id == 0 { (store.env().rng.next_u64() >> 1).max(1) } else { id };
        // Count the lease before the write. Otherwise, many calls at once could exceed the limit.
        if !self.leases.timers(epoch)?.reserve(id, self.driver.now() + GRANT_TIMEOUT, owner) {
            let text = format!(
                "the cluster can have {LEASES_MAX} leases, and a user with prefixes half of what others leave; revoke some, \
                 or use one lease for several keys"
            );
            return Err(Failure::at_limit(Limit::Leases, text));
        }
        let grant = |newest: &Newest, batch: &mut Batch| -> Result<_, Abort> {
            let is_new = stored::grant(newest.view(), batch, id, Grant { ttl, owner })?;
            if is_new {
                // On a full disk, new leases must not use up the space for deletes.
                store.check_disk_space()?;
            }
            Ok(is_new.then_some(Lease { id, ttl }))
        };
        let granted = self.transact(AdmissionRequest::control(), grant).await;
        if let Some(mut timers) = self.leases.timers.of(granted.as_ref().map_or(epoch, |g| g.epoch)) {
            timers.remove(id, Lsn::ZERO);
            if let Ok(TransactionResult { result: Some(_), lsn, .. }) = granted {
                timers.get_or_start(id, LeaseTimer { granted: lsn, ends: Some(self.driver.now() + ttl), owner });
            }
        }
        granted
    }

    /// Creates a lease for a native client. If `id` is not 0 and that lease exists, keeps it alive instead.
    ///
    /// # Errors
    /// Those of [`Service::grant_lease`].
    pub async fn ensure_lease(&self, id: u64, ttl: Duration, owner: LeaseOwner) -> Result<Lease, Failure> {
        if id == 0 && !(TTL_MIN..=NATIVE_TTL_MAX).contains(&ttl) {
            return Err(Failure::bad("the time to live of a lease must be from one second to one day"));
        }
        if let Some(lease) = self.grant_lease(id, ttl, owner).await?.result {
            return Ok(lease);
        }
        let ending = || Failure::not_ready("the lease is just ending; try again shortly");
        self.renew_lease(id).await?.result.ok_or_else(ending)
    }

    /// Gives a lease its full time to live again.
    ///
    /// # Errors
    /// `LeaseGone` if the lease has ended, or this node is not the primary.
    pub async fn keep_lease_alive(&self, id: u64) -> Result<Lease, Failure> {
        self.renew_lease(id).await?.result.ok_or_else(gone)
    }

    /// Gives a lease its full time to live again. Unlike [`Service::keep_lease_alive`], returns `None` if it has ended.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn renew_lease(&self, id: u64) -> Result<TransactionResult<Option<Lease>>, Failure> {
        // Make sure that no other primary can have ended the lease.
        let ReadView { view, epoch } = self.lease_view().await?;
        let renewed = self
            .leases
            .with_timer(epoch, id, |ttl, timer| {
                *timer.ends.as_mut()? = self.driver.now() + ttl;
                Some(Lease { id, ttl })
            })
            .await?;
        Ok(TransactionResult { result: renewed.flatten(), lsn: view.lsn(), epoch })
    }

    /// Describes a lease. The result is `None` if it has ended.
    ///
    /// # Errors
    /// This node is not the primary, reading failed, or the keys do not fit into a message.
    pub async fn lease_state(
        &self,
        id: u64,
        with_keys: bool,
    ) -> Result<TransactionResult<Option<LeaseState>>, Failure> {
        let ReadView { view, epoch } = if with_keys {
            self.committed_view(ReadOptions::default(), None).await?
        } else {
            self.lease_view().await?
        };
        let mut state = self
            .leases
            .with_timer(epoch, id, |ttl, timer| {
                let remaining = timer.ends.unwrap_or_default().saturating_sub(self.driver.now());
                LeaseState { ttl, remaining, keys: Vec::new() }
            })
            .await?;
        if let Some(state) = state.as_mut().filter(|_| with_keys) {
            let mut bytes = 0;
            let counted = |key: Result<Vec<u8>, Error>| {
                let key = key.map_err(Failure::of_read)?;
                bytes += key.len() + size_of::<Vec<u8>>();
                if bytes > MESSAGE_BYTES_MAX {
                    let text = "the keys of the lease do not fit into a message; ask without the keys";
                    return Err(Failure::limit_exceeded(text));
                }
                Ok(key)
            };
            state.keys = block_in_place(|| stored::keys(&view, id).map(counted).collect::<Result<_, _>>())?;
        }
        Ok(TransactionResult { result: state, lsn: view.lsn(), epoch })
    }

    /// Whether a lease belongs to `owner`, or has only keys that `allowed` accepts, as far as this node has applied the log. An
    /// empty lease of another owner is closed: a foreign key would keep that owner from revoking it.
    ///
    /// # Errors
    /// This node has no data, or reading failed.
    pub fn lease_is_open_to(
        &self,
        id: u64,
        owner: LeaseOwner,
        allowed: impl Fn(&[u8]) -> bool,
    ) -> Result<bool, Failure> {
        let view = self.local_view()?;
        let found = stored::find(&view, id).map_err(Failure::of_read)?;
        let Some(LiveLease { grant, .. }) = found.filter(|lease| lease.grant.owner != owner) else { return Ok(true) };
        block_in_place(|| {
            let mut is_open = grant.owner.is_none();
            for key in stored::keys(&view, id) {
                is_open = allowed(&key.map_err(Failure::of_read)?);
                if !is_open {
                    break;
                }
            }
            Ok(is_open)
        })
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn lease_ids(&self) -> Result<TransactionResult<Vec<u64>>, Failure> {
        let ReadView { view, epoch } = self.lease_view().await?;
        let ids = stored::all(&view).filter_map(|lease| lease.map(|entry| entry.grant.map(|_| entry.id)).transpose());
        let ids = block_in_place(|| ids.collect::<Result<_, _>>()).map_err(Failure::of_read)?;
        Ok(TransactionResult { result: ids, lsn: view.lsn(), epoch })
    }

    /// Ends a lease, and returns when its keys are deleted. If there is `allowed`, it must accept each of these keys.
    ///
    /// # Errors
    /// This node is not the primary, or the outcome is unknown. It is safe to repeat the call.
    pub async fn revoke_lease(
        &self,
        id: u64,
        allowed: Option<impl Fn(&[u8]) -> bool>,
    ) -> Result<TransactionResult<RevokeResult>, Failure> {
        let begin = |newest: &Newest, batch: &mut Batch| -> Result<_, Abort> {
            let view = newest.view();
            let revoked = if exists(view, id)? { RevokeResult::Ended } else { RevokeResult::Unknown };
            if let Some(allowed) = &allowed
                && let Some(key) = stored::keys(view, id).find(|key| !key.as_ref().is_ok_and(|key| allowed(key)))
            {
                return Ok(FirstStep { result: RevokeResult::Forbidden(key?), is_done: true });
            }
            Ok(FirstStep { result: revoked, is_done: stored::end(view, batch, id, Lsn::MAX)? })
        };
        let TransactionResult { result: FirstStep { result, mut is_done }, mut lsn, epoch } =
            self.transact(AdmissionRequest::control(), begin).await?;
        let ended = lsn;
        if !is_done && let Some(mut timers) = self.leases.timers.of(epoch) {
            // The deletion must continue if this call is dropped.
            timers.get_or_start(id, LeaseTimer { granted: ended, ends: None, owner: None });
        }
        while !is_done {
            let next = self.transact(AdmissionRequest::control(), |newest, batch| {
                Ok(stored::end(newest.view(), batch, id, ended)?)
            });
            let next = next.await.map_err(|e: Failure| {
                let text = format!("the lease has ended, but some of its keys may remain for a moment: {e}");
                Failure::new(Code::Indeterminate, RetryClass::Indeterminate, text)
            })?;
            is_done = next.result;
            lsn = next.lsn;
        }
        if result == RevokeResult::Ended
            && let Some(mut timers) = self.leases.timers.of(epoch)
        {
            timers.remove(id, ended);
        }
        Ok(TransactionResult { result, lsn, epoch })
    }
}
