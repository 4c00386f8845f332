//! The calls of one client that wait for the same lock. Only the first one claims the key, so a release costs one claim for
//! each client, however many waiters it has.
//!
//! The queue only saves requests. The claim alone decides who holds the lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::Changes;
use crate::fork::process_id;

/// The right to claim a lock's key. It contains the watch of the previous waiter, if that waiter got the lock.
type Turn<'a> = tokio::sync::MutexGuard<'a, Option<Changes>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    /// A forked process must not wait for the calls of its parent.
    process: u32,
    /// The key of the lock.
    key: Vec<u8>,
}

/// A client's queues of lock waiters. Each queue exists for as long as it has waiters.
#[derive(Debug, Default)]
pub(crate) struct LockQueues(Mutex<BTreeMap<QueueId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    waiters: usize,
    /// Tokio's mutex serves its callers in order, and skips those that are dropped.
    turn: Arc<tokio::sync::Mutex<Option<Changes>>>,
}

/// A call that waits for a lock. It leaves the queue on drop.
pub(crate) struct Waiter<'a> {
    queues: &'a LockQueues,
    id: QueueId,
    turn: Arc<tokio::sync::Mutex<Option<Changes>>>,
}

impl LockQueues {
    pub(crate) fn join(&self, key: &[u8]) -> Waiter<'_> {
        let id = QueueId { process: process_id(), key: key.to_vec() };
        let mut all = self.all();
        let queue = all.entry(id.clone()).or_default();
        queue.waiters += 1;
        Waiter { queues: self, id, turn: Arc::clone(&queue.turn) }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<QueueId, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiter<'_> {
    /// Waits until each earlier waiter has got the lock or has given up.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        self.turn.lock().await
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut all = self.queues.all();
        let Some(queue) = all.get_mut(&self.id) else { return };
        queue.waiters -= 1;
        if queue.waiters == 0 {
            all.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_ends_with_its_last_waiter() {
        let queues = LockQueues::default();
        let first = queues.join(b"a");
        let second = queues.join(b"a");
        let other = queues.join(b"b");
        drop((first, other));
        assert!(queues.all().len() == 1 && Arc::ptr_eq(&second.turn, &queues.join(b"a").turn));
        drop(second);
        assert!(queues.all().is_empty());
    }
}
