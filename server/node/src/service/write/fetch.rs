//! Runs a write on its async worker, and continues it if it needs more than a worker may read.
//!
//! Threads then fetch the blocks of its keys side by side, and the write runs again with them. If that is not enough, as for
//! a range, it runs on a thread. An attempt that has exceeded its budget has appended nothing, so repeating it is safe.
//!
//! This loop keeps async workers from waiting for a disk. `Store::transact` has a loop of its own inside each attempt, which keeps
//! the lock that orders all writes from being held during a disk read.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::WriteGroup;
use mainstay_engine::table::{Overrun, Prefetch, ReadBudget};
use mainstay_engine::tree::View;
use mainstay_tasks::{block_in_place, blocking, spawn_blocking};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::admit::{AdmissionTicket, timed_out};
use crate::service::read::{DISK_READS_MAX, ON_WORKER, ReadThreadPermits, SHORT};
use crate::service::{Failure, Service, deadline};

/// Maximum number of threads that fetch for one write. Another write gets the others.
const THREADS_MAX: usize = DISK_READS_MAX / 2;
/// Maximum number of keys that a thread fetches before it serves another write.
const KEYS_PER_TURN: usize = 16;
/// Maximum size of the blocks that all writes keep, and of those for one key, in bytes. Further blocks are only in the caches.
const BYTES_MAX: usize = 32 << 20;
const BYTES_PER_KEY: usize = 32 << 10;
/// Maximum number of long transactions at a time. More would only wait for the lock that orders all writes.
const LONG_WRITES_MAX: usize = 2;

/// The threads and the memory for what writes read. Reads have their own, so neither can hold up the other.
#[derive(Debug)]
pub(in crate::service) struct FetchPool {
    threads: ReadThreadPermits,
    /// One permit for each byte.
    memory: Arc<Semaphore>,
}

impl Default for FetchPool {
    fn default() -> Self {
        Self { threads: ReadThreadPermits::new(LONG_WRITES_MAX), memory: Arc::new(Semaphore::new(BYTES_MAX)) }
    }
}

#[derive(Debug, Default)]
struct FetchedBlocks {
    prefetch: Prefetch,
    memory: Vec<OwnedSemaphorePermit>,
}

impl FetchPool {
    /// Reads the blocks of these keys of users, until the deadline at most. It ignores errors, because the write meets them again.
    async fn fetch(&self, view: View, mut keys: Vec<&[u8]>, deadline: Instant) -> FetchedBlocks {
        // Neighbors often share a block.
        keys.sort_unstable();
        keys.dedup();
        let turns = keys.chunks(keys.len().div_ceil(THREADS_MAX).clamp(1, KEYS_PER_TURN));
        let turns: Vec<_> = turns.map(|keys| self.fetch_on_thread(view.clone(), keys)).collect();
        let mut turns = stream::iter(turns).buffer_unordered(THREADS_MAX);
        let mut all = FetchedBlocks::default();
        while let Ok(Some(blocks)) = timeout_at(deadline, turns.next()).await {
            all.prefetch.extend(blocks.prefetch);
            all.memory.extend(blocks.memory);
        }
        all
    }

    /// Runs work that may read the disk on one of these threads.
    pub(in crate::service) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let thread = self.threads.short(0).await;
        blocking(move || {
            let _thread = thread;
            Ok(work())
        })
        .await
    }

    /// Fetches keys of users side by side, however long that takes. Then runs work that reads them on one of these threads.
    pub(in crate::service) async fn on_thread_with<T: Send + 'static>(
        &self,
        view: View,
        keys: &[Vec<u8>],
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let keys = keys.iter().map(Vec::as_slice).collect();
        let FetchedBlocks { mut prefetch, memory: _memory } =
            self.fetch(view, keys, deadline(Some(Duration::MAX))).await;
        self.on_thread(move || prefetch.serve(work)).await
    }

    async fn fetch_on_thread(&self, view: View, keys: &[&[u8]]) -> FetchedBlocks {
        let thread = self.threads.short(0).await;
        let keys: Vec<_> = keys.iter().map(|key| key.to_vec()).collect();
        let memory = Arc::clone(&self.memory).try_acquire_many_owned((keys.len() * BYTES_PER_KEY) as u32).ok();
        let fetched = spawn_blocking(move || {
            let _thread = thread;
            let get = |key: &Vec<u8>| drop(SHORT.run(|| view.get_with(Keyspace::USER, key, |_, _| ())));
            let bytes_max = memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
            let prefetch = Prefetch::record(bytes_max, || keys.iter().for_each(get));
            FetchedBlocks { memory: Vec::from_iter(memory.and_then(|mut all| all.split(prefetch.bytes()))), prefetch }
        });
        fetched.await.unwrap_or_default()
    }
}

/// Runs an attempt to append. Only one that has failed is ever discarded, so no write is appended twice.
pub(in crate::service) fn attempt_within<T, E>(
    budget: ReadBudget,
    attempt: impl FnOnce() -> Result<T, E>,
) -> Result<Result<T, E>, Overrun> {
    let mut has_succeeded = false;
    let result = budget.run(|| attempt().inspect(|_| has_succeeded = true));
    assert!(result.is_ok() || !has_succeeded, "a write has succeeded although it has exceeded its budget");
    result
}

/// The keys of users that some writes read, and how long their fetch may take.
pub(super) struct KeysToFetch<'a> {
    pub(super) keys: Vec<&'a [u8]>,
    pub(super) deadline: Instant,
}

/// Runs the attempts of writes that were admitted together: within the budget of this worker, or else again after a fetch.
pub(super) struct Attempts<'a> {
    service: &'a Service,
    /// Shared by the writes that need no fetch, so that they wake the log writer only once.
    group: Option<WriteGroup<'a>>,
    /// Set once a write has exceeded the budget. That one fetch also serves all later writes.
    fetched: Option<FetchedBlocks>,
}

impl<'a> Attempts<'a> {
    pub(super) const fn new(service: &'a Service) -> Self {
        Self { service, group: None, fetched: None }
    }

    /// Runs `attempt` until it ends within its budget. `to_fetch` returns the keys of this write and of all later ones.
    #[inline]
    pub(super) async fn run<'k, T, E: From<Failure>>(
        &mut self,
        ticket: &AdmissionTicket<'a>,
        to_fetch: impl FnOnce() -> KeysToFetch<'k>,
        mut attempt: impl FnMut(&mut WriteGroup<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        if self.fetched.is_none() {
            let group = self.group.get_or_insert_with(|| ticket.store.group());
            // This blocks only if the log's buffers are full.
            if let Ok(result) = attempt_within(ON_WORKER, || attempt(group)) {
                return result;
            }
            // The records before this write must not wait for its disk reads.
            group.release();
        }
        // In a box, because each write would otherwise need the memory for this rare wait.
        Box::pin(self.fetch_and_retry(ticket, to_fetch, attempt)).await
    }

    /// Fetches the keys unless an earlier write has done so. Then repeats the attempt with a growing budget, until that is enough.
    async fn fetch_and_retry<'k, T, E: From<Failure>>(
        &mut self,
        ticket: &AdmissionTicket<'a>,
        to_fetch: impl FnOnce() -> KeysToFetch<'k>,
        mut attempt: impl FnMut(&mut WriteGroup<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let service = self.service;
        let pool = &service.writes.fetch_pool;
        let blocks = match &mut self.fetched {
            Some(blocks) => blocks,
            unset @ None => {
                let KeysToFetch { keys, deadline } = to_fetch();
                unset.insert(pool.fetch(ticket.store.view(), keys, deadline).await)
            }
        };
        // Each attempt gets a group of its own, because a wait may follow it.
        let mut run = |budget| blocks.prefetch.serve(|| attempt_within(budget, || attempt(&mut ticket.store.group())));
        service.confirm(ticket).await?;
        let mut overrun = match run(ON_WORKER) {
            Ok(result) => return result,
            Err(overrun) => overrun,
        };
        loop {
            let thread = timeout_at(ticket.admission.deadline, pool.threads.after(overrun));
            let thread = thread.await.map_err(|_| timed_out())?;
            service.confirm(ticket).await?;
            match block_in_place(|| run(thread.budget)) {
                Ok(result) => return result,
                Err(next) => overrun = next,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::batch::{Condition, Expect};
    use mainstay_engine::fs::sim::OpClass;
    use mainstay_engine::store::WriteId;

    use super::*;
    use crate::service::testing::{HOT, TestService, cold, soon, until_held};
    use crate::service::{Ack, Operation, Precondition, ReadOptions, RetryClass, Write};

    fn rewrite(key: &String) -> Operation<'_> {
        Operation::Rewrite { key: key.as_bytes(), value: b"new", ttl: None, lease: 0, fields: b"" }
    }

    /// Returns a write that counts if a cold key exists.
    fn conditional(number: u64, timeout: Option<Duration>) -> Write {
        let exists = Condition { keyspace: Keyspace::USER, key: cold(number).into(), expect: Expect::Exists };
        let mut write =
            Write::new(vec![Precondition::Key(exists)], Ack::Committed, deadline(timeout), WriteId::default());
        write.add(Operation::Increment(b"sum", 1), Default::default()).unwrap();
        write
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_fetch_cold_keys_side_by_side_and_once_and_hold_up_no_other() {
        let node = TestService::start().await;
        let keys = Vec::from_iter((1..=74).map(cold));
        let reads = node.fs.class_count(OpClass::Read);
        let stall = node.fs.stall_reads();
        let mut writes = vec![node.write(keys[..64].iter().map(rewrite))];
        writes.extend(keys[64..].iter().map(|key| node.write([rewrite(key)])));
        until_held(&stall, THREADS_MAX + 10).await;
        soon("a write from memory", node.write([rewrite(&HOT.to_owned())])).await.unwrap().unwrap();
        drop(stall);
        assert!(futures::future::try_join_all(writes).await.unwrap().iter().all(Result::is_ok));
        assert_eq!(node.fs.class_count(OpClass::Read) - reads, 74);
        let found = node.service.get(&keys, ReadOptions::default()).await.unwrap().entries;
        assert_eq!(found.iter().filter(|entry| entry.value == "new").count(), 74);
        assert_eq!(node.service.writes.fetch_pool.memory.available_permits(), BYTES_MAX);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_that_arrive_together_keep_their_order_and_see_what_happens_during_the_fetch() {
        let node = TestService::start().await;
        let service = node.service.clone();
        let stall = node.fs.stall_reads();
        let appended =
            tokio::spawn(async move { service.append((0..5).map(|n| conditional(n, None)).collect()).await });
        until_held(&stall, 4).await;
        node.write([Operation::Delete(cold(2).as_bytes())]).await.unwrap().unwrap();
        drop(stall);
        let mut sums = Vec::new();
        for appended in appended.await.unwrap() {
            sums.push(node.service.outcome(appended).await.ok().map(|written| written.incremented[0]));
        }
        assert_eq!(sums, [Some(1), Some(2), None, Some(3), Some(4)]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_whose_keys_do_not_arrive_in_time_is_not_executed() {
        let node = TestService::start().await;
        let _stall = node.fs.stall_reads();
        let write = node.service.write(conditional(1, Some(Duration::from_millis(50))));
        assert_eq!(soon("a refusal", write).await.unwrap_err().class, RetryClass::NotExecuted);
    }
}
