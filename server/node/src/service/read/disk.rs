//! Moves reads off the async workers if they wait for the disk or take long.
//!
//! A worker serves many connections, so a read there has a small [`ReadBudget`]. If it exceeds that, it starts again on a thread. Long
//! reads have their own threads, so that short ones do not queue behind them.

use std::sync::Arc;

use mainstay_engine::table::{Overrun, ReadBudget};
use mainstay_tasks::blocking;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::service::{Failure, Service};

/// Maximum number of short reads that wait for the disk at the same time. Each needs a thread.
pub(crate) const DISK_READS_MAX: usize = 64;
/// A read takes one permit for each this many bytes that it has missed. That limits the memory for indexes and values.
const BYTES_PER_READ: usize = 512 << 10;
/// Maximum number of steps of a short read. They take about a millisecond, and allow a get of 1 MiB.
const STEPS_MAX: u64 = 8192;
/// The budget of a read on an async worker.
pub(in crate::service) const ON_WORKER: ReadBudget = ReadBudget::in_memory(STEPS_MAX);
/// The budget of a short read on a blocking thread.
pub(in crate::service) const SHORT: ReadBudget = ReadBudget::with_disk(STEPS_MAX);

/// Permits for the blocking threads that take over reads from the async workers.
#[derive(Debug)]
pub(in crate::service) struct ReadThreadPermits {
    short: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

impl ReadThreadPermits {
    pub(in crate::service) fn new(long_reads: usize) -> Self {
        Self { short: Arc::new(Semaphore::new(DISK_READS_MAX)), long: Arc::new(Semaphore::new(long_reads)) }
    }

    /// Waits for a thread for a short read of about this many bytes.
    pub(in crate::service) async fn short(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let weight = bytes.div_ceil(BYTES_PER_READ).clamp(1, DISK_READS_MAX / 2);
        Arc::clone(&self.short).acquire_many_owned(weight as u32).await.ok()
    }

    /// Waits for a thread for the next attempt of a read. A read needs at most two such attempts.
    pub(in crate::service) async fn after(&self, overrun: Overrun) -> ReadThread {
        match overrun {
            Overrun::Disk(missed) => ReadThread { _permit: self.short(missed.bytes).await, budget: SHORT },
            _ => {
                ReadThread { _permit: Arc::clone(&self.long).acquire_owned().await.ok(), budget: ReadBudget::UNLIMITED }
            }
        }
    }
}

/// The right to block a thread with one attempt of a read, until it is dropped.
#[derive(Debug)]
pub(in crate::service) struct ReadThread {
    _permit: Option<OwnedSemaphorePermit>,
    pub(in crate::service) budget: ReadBudget,
}

impl Service {
    /// Runs a read on this worker, or else on a thread. Only then is `input` cloned.
    pub(crate) async fn run_read<I: Clone + Send + 'static, T: Send + 'static>(
        &self,
        input: &I,
        read: impl Fn(&Self, &I) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let overrun = match ON_WORKER.run(|| read(self, input)) {
            Ok(result) => return Ok(result),
            Err(overrun) => overrun,
        };
        let input = input.clone();
        Box::pin(self.read_on_thread(overrun, move |service| read(service, &input))).await
    }

    /// Repeats a read that has exceeded its budget, as soon as a thread is free.
    pub(in crate::service) async fn read_on_thread<T: Send + 'static>(
        &self,
        mut overrun: Overrun,
        mut read: impl Fn(&Self) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        loop {
            let thread = self.reads.threads.after(overrun).await;
            let budget = thread.budget;
            let service = self.clone();
            let attempt = blocking(move || {
                // The read continues if the client cancels the call.
                let _thread = thread;
                let result = match budget {
                    ReadBudget::UNLIMITED => Ok(service.large_reads.run(|| read(&service))),
                    budget => budget.run(|| read(&service)),
                };
                Ok::<_, Failure>(result.map_err(|overrun| (overrun, read)))
            });
            match attempt.await? {
                Ok(result) => return Ok(result),
                Err(next) => (overrun, read) = next,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::KeyRange;
    use mainstay_engine::batch::Keyspace;

    use super::*;
    use crate::service::testing::{COLD_KEYS, HOT, TestService, cold, soon, until_held};
    use crate::service::{Operation, ReadOptions};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_limited_number_of_gets_wait_for_the_disk_together_and_hold_up_no_other() {
        let node = TestService::start().await;
        let stall = node.fs.stall_reads();
        let get = |key: String| {
            let service = node.service.clone();
            tokio::spawn(async move { service.get(&[key], ReadOptions::default()).await.unwrap().entries.len() })
        };
        let gets: Vec<_> = (1..COLD_KEYS).map(cold).map(get).collect();
        until_held(&stall, DISK_READS_MAX).await;
        assert_eq!(soon("a get from memory", get(HOT.to_owned())).await.unwrap(), 1);
        assert_eq!(stall.waiting() as usize, DISK_READS_MAX);
        drop(stall);
        for get in gets {
            assert_eq!(get.await.unwrap(), 1);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_walk_over_deleted_keys_leaves_the_worker_and_returns_everything() {
        let node = TestService::start().await;
        let keys = Vec::from_iter((0..STEPS_MAX + 1_000).map(|n| format!("gone/{n}")));
        node.write(keys.iter().map(|key| Operation::Delete(key.as_bytes()))).await.unwrap().unwrap();
        let view = node.service.view(ReadOptions::default()).await.unwrap().view;
        for (start, stays) in [(HOT, true), ("gone/", false)] {
            let read = node.service.run_read(&view, move |_, view| {
                let keys = view
                    .scan(Keyspace::USER, KeyRange::starting_at(start.as_bytes()), false)
                    .flatten()
                    .map(|entry| entry.key);
                (Vec::from_iter(keys), std::thread::current().id())
            });
            let (keys, thread) = read.await.unwrap();
            assert_eq!((keys, thread == std::thread::current().id()), (vec![HOT.into()], stays));
        }
    }
}
