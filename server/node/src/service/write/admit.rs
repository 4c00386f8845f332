//! Admission: every check that comes before a write or a transaction, and every wait that holds it back.
//!
//! Admission comes before the log, so a failure here always means that nothing was written \[I1\]. To add a wait, add it to
//! [`Service::until_admissible`], and a check to [`Service::check_after_waits`]. Say in [`WriteSource`] whom it applies to.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_engine::store::{SizeClass, Store, WriteId};
use mainstay_replication::driver::{Driver, RoleName};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::archive::ArchiveGate;
use super::session;
use crate::config::Config;
use crate::limits::Limit;
use crate::net::{IncompleteRequests, MemoryReservation};
use crate::service::{Code, Failure, Leadership, RetryClass, RoleChecks, Service};

/// Minimum of the limit for the total size of unacknowledged writes, in bytes. Several large writes must fit. Further writes
/// are rejected, not queued.
const WRITES_BYTES_MIN: u64 = 64 << 20;
/// Minimum size with which a write counts, in KiB. So the memory limit also limits the number of writes.
const WRITE_KIB_MIN: usize = 16;
/// Maximum time that a write waits for another node to take over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that compaction, the replicas or the archive hold back a write. Clients wait longer by default, so they learn that
/// nothing was written.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(4);

/// Where a write comes from. This alone decides which checks apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSource {
    /// A client changes keys. All checks apply.
    Client,
    /// A link pulls keys from another cluster. That is how a joining cluster gets its data, and a link limits its own memory.
    Link,
    /// An operator changes users. This waits neither for compaction nor for the archive: it must always be possible to revoke a token.
    Users,
    /// A change of a lease, a link or a revision. It waits for its commit anyway, so nothing holds it back:
    /// a client must be able to release its lock.
    Control,
}

impl WriteSource {
    const fn waits_for_compaction(self) -> bool {
        matches!(self, Self::Client | Self::Link)
    }

    const fn waits_for_replicas(self) -> bool {
        !matches!(self, Self::Control)
    }

    const fn waits_for_archive(self) -> bool {
        matches!(self, Self::Client | Self::Link)
    }
}

/// The source, size, deadline and other facts that admission needs to know about a write.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRequest {
    source: WriteSource,
    bytes: usize,
    pub(super) deadline: Instant,
    /// Whether the client wants to wait until the write is archived.
    pub(super) needs_archive: bool,
    pub(super) is_empty: bool,
    /// Whether the write only deletes. Compaction may delay such a write, but never refuses it.
    pub(crate) only_deletes: bool,
    pub(super) id: WriteId,
}

impl AdmissionRequest {
    /// Describes a small write of [`WriteSource::Control`].
    #[must_use]
    pub fn control() -> Self {
        Self::new(WriteSource::Control, 0, super::deadline(None))
    }

    /// Describes a write of about this many bytes. It is not executed after the deadline.
    #[must_use]
    pub fn new(source: WriteSource, bytes: usize, deadline: Instant) -> Self {
        Self {
            source,
            bytes,
            deadline,
            needs_archive: false,
            is_empty: false,
            only_deletes: false,
            id: WriteId::default(),
        }
    }
}

/// The store of a primary that accepts writes, and its epoch.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) struct WritableStore<'a> {
    pub(in crate::service) store: &'a Store,
    pub(in crate::service) epoch: Epoch,
}

/// The permission to append a write now. If the holder waits first, it must call [`Service::confirm`].
#[derive(Debug)]
pub(crate) struct AdmissionTicket<'a> {
    pub(super) store: &'a Store,
    /// The epoch in which this node is the primary.
    pub(super) epoch: Epoch,
    pub(super) admission: AdmissionRequest,
    pub(super) permits: WritePermits,
}

/// A write counts toward the limits of the node as long as it holds these permits.
#[derive(Debug)]
pub(super) struct WritePermits {
    _memory: Option<OwnedSemaphorePermit>,
    _arrival: Option<MemoryReservation>,
    pub(super) archive_wait: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
pub(super) struct WriteLimits {
    /// One permit for each KiB of unacknowledged writes.
    memory: Arc<Semaphore>,
    /// The writes that wait for compaction, in the order of their arrival.
    queues: [tokio::sync::Mutex<()>; SizeClass::COUNT],
}

impl WriteLimits {
    /// Creates limits that let unacknowledged writes use as much memory as the store.
    pub(super) fn new(config: &Config) -> Self {
        let kib = usize::try_from(config.memory_limit.max(WRITES_BYTES_MIN) / 1024).unwrap_or(usize::MAX);
        Self { memory: Arc::new(Semaphore::new(kib.min(Semaphore::MAX_PERMITS))), queues: Default::default() }
    }

    /// Checks a write without looking at the state of the node, and counts it as waiting.
    fn reserve(
        &self,
        admission: &AdmissionRequest,
        archive: &ArchiveGate,
        arrivals: &IncompleteRequests,
    ) -> Result<WritePermits, Failure> {
        if admission.is_empty {
            return Err(Failure::bad("the write contains no operation"));
        }
        let archive_wait = admission.needs_archive.then(|| archive.reserve_wait()).transpose()?;
        let kib = u32::try_from((admission.bytes / 1024 + 1).max(WRITE_KIB_MIN)).unwrap_or(u32::MAX);
        let memory =
            (admission.source != WriteSource::Link).then(|| Arc::clone(&self.memory).try_acquire_many_owned(kib));
        let memory = memory
            .transpose()
            .map_err(|_| Failure::at_limit(Limit::Writes, "too many writes are waiting; try again shortly"))?;
        let arrival = memory.as_ref().and_then(|_| arrivals.count_if_huge(admission.bytes));
        Ok(WritePermits { _memory: memory, _arrival: arrival, archive_wait })
    }

    /// Waits until flush and compaction have room for these writes. Refuses those that add data if that takes too long.
    async fn until_compaction_allows(
        &self,
        store: &Store,
        requests: &[AdmissionRequest],
        reserved: &mut [Result<WritePermits, Failure>],
    ) {
        let paced = requests.iter().zip(reserved).filter(|(d, r)| r.is_ok() && d.source.waits_for_compaction());
        let (deletes, puts): (Vec<_>, Vec<_>) = paced.partition(|(admission, _)| admission.only_deletes);
        let [deleted, bytes] =
            [&deletes, &puts].map(|writes| writes.iter().map(|(admission, _)| admission.bytes).sum());
        let end =
            puts.iter().map(|(admission, _)| admission.deadline).max().map(|last| last.min(Instant::now() + HOLD_MAX));
        let pause = async |delay: Duration| {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            delay
        };
        if deleted > 0 {
            pause(store.pace(deleted)).await;
        }
        let turn = async {
            let _first = self.queues[SizeClass::of(bytes).index()].lock().await;
            while !pause(store.try_pace(bytes)).await.is_zero() {}
        };
        if let Some(end) = end
            && timeout_at(end, turn).await.is_err()
        {
            let text =
                "clients write faster than this node can compact its tables; try again later, or write more slowly";
            puts.into_iter().for_each(|(_, permits)| *permits = Err(overloaded(text)));
        }
    }
}

pub(super) fn overloaded(text: &str) -> Failure {
    Failure::new(Code::Overloaded, RetryClass::NotExecuted, text)
}

pub(super) fn timed_out() -> Failure {
    Failure::not_ready("the client's timeout expired before this node could execute the write")
}

impl Service {
    /// Waits until this node can append a write.
    pub(crate) async fn admit(&self, request: AdmissionRequest) -> Result<AdmissionTicket<'_>, Failure> {
        let mut reserved = [Ok(self.reserve(&request)?)];
        let writable = self.until_admissible(&[request], &mut reserved).await;
        let [permits] = reserved;
        self.ticket(request, permits, &writable, Instant::now())
    }

    /// Waits until this node can append some writes. They wait together, and each has its own result.
    pub(super) async fn admit_all(&self, requests: &[AdmissionRequest]) -> Vec<Result<AdmissionTicket<'_>, Failure>> {
        let mut reserved: Vec<_> = requests.iter().map(|request| self.reserve(request)).collect();
        if reserved.iter().all(Result::is_err) {
            return reserved.into_iter().filter_map(Result::err).map(Err).collect();
        }
        let writable = self.until_admissible(requests, &mut reserved).await;
        let now = Instant::now();
        requests.iter().zip(reserved).map(|(request, permits)| self.ticket(*request, permits, &writable, now)).collect()
    }

    fn reserve(&self, request: &AdmissionRequest) -> Result<WritePermits, Failure> {
        self.writes.limits.reserve(request, &self.archive, &self.arrivals)
    }

    /// Has all waits of the admission. A failure applies to all writes. Only compaction refuses single ones, in `reserved`.
    async fn until_admissible(
        &self,
        requests: &[AdmissionRequest],
        reserved: &mut [Result<WritePermits, Failure>],
    ) -> Result<WritableStore<'_>, Failure> {
        let WritableStore { store, mut epoch } = self.until_writable().await?;
        if requests.iter().any(|admission| admission.source == WriteSource::Client) {
            self.stamps.until_started(store).await?;
        }
        if store.is_pacing() {
            Box::pin(self.writes.limits.until_compaction_allows(store, requests, reserved)).await;
            // A switchover may have begun meanwhile.
            epoch = self.until_writable().await?.epoch;
        }
        let bytes = |applies: fn(WriteSource) -> bool| -> usize {
            let counted =
                requests.iter().zip(&*reserved).filter(|(request, permits)| permits.is_ok() && applies(request.source));
            counted.map(|(request, _)| request.bytes).sum()
        };
        until_replicas_allow(&self.driver, epoch, bytes(WriteSource::waits_for_replicas)).await?;
        self.archive.until_room(&self.driver, store, epoch, bytes(WriteSource::waits_for_archive)).await?;
        Ok(WritableStore { store, epoch })
    }

    /// Decides about one write after the waits. Its own failure comes before the one that all writes share.
    #[inline]
    fn ticket<'a>(
        &self,
        admission: AdmissionRequest,
        permits: Result<WritePermits, Failure>,
        writable: &Result<WritableStore<'a>, Failure>,
        now: Instant,
    ) -> Result<AdmissionTicket<'a>, Failure> {
        let permits = permits?;
        let WritableStore { store, epoch } = writable.clone()?;
        let ticket = AdmissionTicket { store, epoch, admission, permits };
        self.check_after_waits(&ticket, now)?;
        Ok(ticket)
    }

    /// Checks that a write may still be appended after it has waited for the disk. The append itself checks the epoch.
    pub(super) async fn confirm(&self, ticket: &AdmissionTicket<'_>) -> Result<(), Failure> {
        timeout_at(ticket.admission.deadline, self.until_writable()).await.map_err(|_| timed_out())??;
        self.check_after_waits(ticket, Instant::now())
    }

    fn check_after_waits(&self, ticket: &AdmissionTicket<'_>, now: Instant) -> Result<(), Failure> {
        let AdmissionTicket { store, epoch, admission, .. } = ticket;
        if admission.deadline <= now {
            return Err(timed_out());
        }
        // A cluster that joins a linked one has incomplete data. Even a write that changes nothing answers from that data, for
        // example when a condition fails. A repeated write may pass, because it only gets its first answer again.
        if admission.source == WriteSource::Client
            && let Err(joining) = self.stamps.check_joined(|| store.view())
            && !session::is_in_log(store, *epoch, admission.id)
        {
            return Err(joining);
        }
        Ok(())
    }

    /// Returns the store and the epoch if this node is the primary. Waits while it hands over to another node. The failure then
    /// names the new primary, so the client can send the write there.
    pub(in crate::service) async fn until_writable(&self) -> Result<WritableStore<'_>, Failure> {
        if self.driver.role().borrow().is_handing_over {
            let mut role = self.driver.role();
            let decided = role.wait_for(|r| !r.is_handing_over && r.role != RoleName::Candidate && r.primary.is_some());
            let _ = timeout(HAND_OVER_TIMEOUT, decided).await;
        }
        if self.driver.role().borrow().is_handing_over {
            // Otherwise the next primary might never catch up.
            return Err(Failure::not_ready("the primary waits until the next one has caught up; try again shortly"));
        }
        let Leadership { store, epoch, .. } = self.driver.require_primary()?;
        Ok(WritableStore { store, epoch })
    }
}

/// Waits while the replicas are `max_lag` behind.
async fn until_replicas_allow(driver: &Driver, epoch: Epoch, bytes: usize) -> Result<(), Failure> {
    if bytes == 0 || !driver.holds_writes() {
        return Ok(());
    }
    if timeout(HOLD_MAX, driver.until_writes_are_free()).await.is_err() {
        let text = "the replicas are behind, and max_lag holds back writes until they have caught up; try again later";
        return Err(overloaded(text));
    }
    let Leadership { epoch: now, .. } = driver.require_primary()?;
    if now == epoch { Ok(()) } else { Err(Failure::epoch_ended()) }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::Durability;
    use mainstay_engine::batch::Batch;
    use mainstay_engine::exec::Progress;

    use super::*;
    use crate::service::deadline;
    use crate::service::testing::TestService;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backlog_of_compaction_refuses_large_puts_but_no_delete_and_no_lease() {
        let mut node = TestService::start().await;
        node.workers.take();
        let store = node.driver.store().unwrap();
        for _ in 0..40 {
            store.write(Batch::new().put(b"k", b"v").unwrap(), &[], Durability::Synced).unwrap();
            store.tree().flush_all().unwrap();
        }
        let refusals = async |requests: &[AdmissionRequest]| {
            Vec::from_iter(
                node.service.admit_all(requests).await.into_iter().map(|a| a.err().map(|f| (f.code, f.class))),
            )
        };
        let [small, large] =
            [100, 16 << 20].map(|bytes| AdmissionRequest::new(WriteSource::Client, bytes, deadline(None)));
        assert_eq!(refusals(&[large]).await, [None]);
        let together = [large, AdmissionRequest { only_deletes: true, ..large }, AdmissionRequest::control()];
        assert_eq!(refusals(&together).await, [Some((Code::Overloaded, RetryClass::NotExecuted)), None, None]);
        assert_eq!(refusals(&[small]).await, [None]);
        while store.maintain_step().unwrap() == Progress::Worked {}
        assert_eq!(refusals(&[large]).await, [None]);
    }
}
